//! `swarm-db backup`: a backup of a stopped node.

use std::io::{self, Write as _};
use std::ops::ControlFlow;
use std::path::PathBuf;

use crate::keys::Unlock;
use swarm_manager::cli::passphrase::PassphraseArgs;
use swarm_manager::cli::progress::ByteProgress;
use swarm_manager::services::admin::backups::{StoppedPlan, back_up_stopped};
use swarm_manager::storage::state_dir::StateDir;

#[derive(clap::Args)]
#[command(
    after_help = "Example:\n  swarm-db backup /var/lib/swarmd /var/backups/swarmd\n\nA running manager is backed up with `swarmctl backup create`."
)]
pub struct Arguments {
    /// State directory of a stopped node; nothing in it is changed
    dir: PathBuf,
    /// Directory of backups, created if it is missing
    to: PathBuf,
    #[command(flatten)]
    passphrase: PassphraseArgs,
    #[command(flatten)]
    unlock: Unlock,
    /// Do without a raft log that cannot be read; writes that only it holds are lost
    #[arg(long)]
    without_log: bool,
}

/// Prints where the backup is.
pub fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    // Files of a backup are their owner's only.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    let dir = StateDir::open_shared(&arguments.dir)?;
    let keys = arguments.unlock.keys(&dir)?;
    let passphrase = arguments.passphrase.read()?;
    let plan = StoppedPlan {
        directory: &arguments.to,
        passphrase: passphrase.as_ref(),
        locked: keys.locked,
        without_log: arguments.without_log,
    };
    let progress = ByteProgress::start();
    let done = back_up_stopped(&dir, &keys.ring, &plan, &mut |now| {
        progress.show(now.step.name(), now.bytes_done, now.bytes_total);
        ControlFlow::Continue(())
    });
    progress.finish();
    let done = done?;
    if done.applied_entries > 0 {
        eprintln!(
            "{} entries of the log were added to the tables, {} of them of unknown outcome",
            done.applied_entries, done.uncertain_entries
        );
    }
    if done.written.manifest.log_left_out {
        eprintln!("the log is left out: writes that only it holds are not in this backup");
    }
    let _ = writeln!(io::stdout(), "{}", done.written.path.display());
    Ok(true)
}
