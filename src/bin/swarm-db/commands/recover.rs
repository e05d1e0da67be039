//! `swarm-db rejoin` and `swarm-db salvage`.

use std::path::PathBuf;

use anyhow::{Context as _, anyhow};
use tempfile::TempDir;

use super::Outcome;
use crate::directory::reject_docker;
use swarm_manager::cli::output::print_line;
use swarm_manager::cli::passphrase::PassphraseArgs;
use swarm_manager::cli::unlock::UnlockArgs;
use swarm_manager::cli::verdict::salvage_sealed_command;
use swarm_manager::identity::CaPassphrases;
use swarm_manager::node::offline;
use swarm_manager::storage::backup::BackupError;
use swarm_manager::storage::dir::remedy::{Remedy, shell_word};
use swarm_manager::storage::dir::state_dir::is_backup;

#[derive(clap::Args)]
#[command(after_help = "\
The data is moved to the quarantine directory. The next start joins and receives
the cluster's data, which needs a quorum of the other managers.
`swarm-db salvage` brings the old data back.")]
pub struct RejoinArgs {
    /// State directory of a stopped manager
    dir: PathBuf,
    /// Manager to join through, as HOST or HOST:PORT (default: any that this manager knows)
    #[arg(long)]
    join_addr: Option<String>,
}

#[derive(clap::Args)]
#[command(after_help = "\
Use this only if no other manager is left. The result starts like a restored
backup, and the original is kept in the quarantine directory. A node that has
given up its data is rebuilt from its newest quarantined copy. If a backup is
newer than that copy, nothing changes unless DIR is the copy.

A damaged backup is never changed. Its readable parts become a new backup in
$TMPDIR, which needs four times its size. An encrypted backup needs its
passphrase in $SWARM_BACKUP_PASSPHRASE.")]
pub struct SalvageArgs {
    /// State directory of a stopped node, or a damaged backup
    dir: PathBuf,
    #[command(flatten)]
    unlock: UnlockArgs,
}

pub fn rejoin(args: &RejoinArgs) -> anyhow::Result<Outcome> {
    reject_docker(&args.dir)?;
    let rejoin = offline::rejoin(&args.dir, args.join_addr.as_deref()).context("cannot rejoin")?;
    if let Some(copy) = rejoin.copy {
        print_line(format!("The raft data was moved to {}.", copy.display()))?;
    }
    print_line(format!(
        "Start swarmd as usual. It joins through {}, which needs a quorum without this manager.",
        rejoin.managers.join(" or ")
    ))?;
    Ok(Outcome::Success)
}

pub fn salvage(args: &SalvageArgs) -> anyhow::Result<Outcome> {
    reject_docker(&args.dir)?;
    if is_backup(&args.dir) {
        return salvage_backup(args)
            .with_context(|| format!("cannot salvage the backup {}", args.dir.display()));
    }

    PassphraseArgs::default().check_state_dir(&args.dir)?;
    let keys = args.unlock.read()?;
    let passphrases = CaPassphrases::from_env()?;
    let salvage = offline::salvage(&args.dir, &keys, &passphrases).context("cannot salvage")?;
    print_line(format!(
        "{}\n{}\nThe original is kept in {}.\nRun `swarm-db rejoin` on each former manager before \
         it starts: without the raft log, it may not be fenced.\nNext, {}.",
        salvage.report,
        salvage.preview,
        salvage.original.display(),
        Remedy::StartRestored.advice(&salvage.state_dir)
    ))?;
    Ok(Outcome::Success)
}

/// Makes a new backup of the readable parts of a damaged one, and reports the losses.
fn salvage_backup(args: &SalvageArgs) -> anyhow::Result<Outcome> {
    let output = TempDir::with_prefix("swarm-db-salvaged-")
        .context("cannot create a directory in $TMPDIR")?;
    let passphrase = PassphraseArgs::default();
    let salvaged = offline::backup::salvage_backup(
        &args.dir,
        passphrase.read()?.as_ref(),
        output.path(),
        &args.unlock.read()?,
        &CaPassphrases::from_env()?,
    );
    let salvaged = salvaged.map_err(|error| match error.downcast_ref::<BackupError>() {
        Some(BackupError::NeedsPassphrase { .. }) => {
            anyhow!(
                "it is encrypted; run `{}`",
                salvage_sealed_command(&args.dir)
            )
        }
        Some(BackupError::NotSealed { path }) => passphrase.refusal(path),
        _ => error,
    })?;

    let output = output.keep();
    print_line(format!(
        "{}\n{}\nThe damaged backup is unchanged. Its readable parts are now the backup {}\nNext, \
         restore that backup as usual, with the same passphrase and unlock key, if any. It holds \
         the cluster's keys, so delete it afterwards: `rm -r {}`",
        salvaged.report,
        salvaged.preview,
        salvaged.backup.display(),
        shell_word(&output.to_string_lossy()),
    ))?;
    Ok(Outcome::Success)
}
