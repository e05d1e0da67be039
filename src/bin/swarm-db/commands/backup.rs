//! `swarm-db backup`: a backup of a stopped node.

use std::io::{self, Write as _};
use std::path::PathBuf;

use super::Outcome;
use swarm_manager::cli::passphrase::PassphraseArgs;
use swarm_manager::cli::progress::ByteProgress;
use swarm_manager::cli::unlock::UnlockArgs;
use swarm_manager::identity::NodeKey;
use swarm_manager::node::offline::node_files;
use swarm_manager::note;
use swarm_manager::services::backups::{OfflineBackupOptions, back_up_stopped, require_mounted};
use swarm_manager::storage::dir::remedy::shell_word;
use swarm_manager::storage::dir::state_dir::StateDir;

#[derive(clap::Args)]
#[command(
    after_help = "Example:\n  swarm-db backup /var/lib/swarmd /var/backups/swarmd\n\nA running \
     manager is backed up with `swarmctl backup create`."
)]
pub struct Args {
    /// State directory of a stopped node; not modified
    dir: PathBuf,
    /// Parent directory for the backup; created if missing
    to: PathBuf,
    #[command(flatten)]
    passphrase: PassphraseArgs,
    #[command(flatten)]
    unlock: UnlockArgs,
}

/// Writes the backup and prints its path.
pub fn run(args: &Args) -> anyhow::Result<Outcome> {
    crate::directory::reject_docker(&args.dir)?;
    let dir = StateDir::open_to_read(&args.dir)?;
    require_mounted(&dir, &args.to)?;
    let unlock_keys = args.unlock.read()?;
    let key = NodeKey::read(&dir, &unlock_keys)?;
    let ring = key.ring()?;
    if let Ok(source) = crate::directory::Directory::open(&args.dir, &unlock_keys, None) {
        source.warn_if_unreliable();
    }

    let passphrase = args.passphrase.read()?;
    let options = OfflineBackupOptions {
        directory: &args.to,
        passphrase: passphrase.as_ref(),
        locked: key.kek.key().is_some(),
        key_file: None,
        created_at: jiff::Timestamp::now(),
    };
    let result = ByteProgress::track(|observer| back_up_stopped(&dir, &ring, &options, observer))?;

    if result.replayed_entries > 0 {
        note!(
            "applied {} log entries to the backup, {} of them not known to be committed",
            result.replayed_entries,
            result.uncertain_entries
        );
    }
    let _ = writeln!(io::stdout(), "{}", result.written.path.display());

    // A backup with a damaged certificate or setting is kept, because its data can be salvaged.
    node_files::check(&result.written, Some(&key)).inspect_err(|_| {
        let dir = shell_word(&args.dir.to_string_lossy());
        note!("The node's own file is damaged too; `swarm-db verify {dir}` names the remedy.");
    })?;
    Ok(Outcome::Success)
}
