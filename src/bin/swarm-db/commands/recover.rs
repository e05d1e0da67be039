//! `swarm-db rejoin` and `swarm-db salvage`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use tempfile::TempDir;

use super::Outcome;
use crate::directory::{is_inside, reject_docker};
use swarm_manager::cli::output::print_line;
use swarm_manager::cli::passphrase::{PassphraseArgs, warn_if_ca_passphrase_missing};
use swarm_manager::cli::unlock::UnlockArgs;
use swarm_manager::identity::CaPassphrases;
use swarm_manager::node::daemon::{adopt_address, start_remedy};
use swarm_manager::node::offline;
use swarm_manager::storage::dir::remedy::{PACKAGED_DIR, Remedy};
use swarm_manager::storage::dir::state_dir::is_backup;

#[derive(clap::Args)]
#[command(after_help = "\
The data is moved to the quarantine directory. The next start joins and receives the cluster's data,
which needs a quorum of the other managers. `swarm-db salvage` brings the old data back.")]
pub struct RejoinArgs {
    /// State directory of a stopped manager
    dir: PathBuf,
    /// Manager to join through, as HOST or HOST:PORT (default: any that this manager knows)
    #[arg(long)]
    join_addr: Option<String>,
}

#[derive(clap::Args)]
#[command(after_help = "\
Use this only if no other manager is left. The result starts like a restored backup, and the
original is kept in the quarantine directory. A node that has given up its data is rebuilt from its
newest quarantined copy.

A damaged backup is never changed. Its readable parts are restored to TARGET. Without TARGET, the
command works in $TMPDIR, and only reports what would be lost.")]
pub struct SalvageArgs {
    /// State directory of a stopped node, or a damaged backup
    dir: PathBuf,
    /// For a backup: state directory to create; must be empty or absent
    target: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseArgs,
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
    ensure!(
        args.target.is_none(),
        "{} is not a backup; to salvage a state directory in place, name no target",
        args.dir.display()
    );

    let keys = args.unlock.read()?;
    let passphrases = CaPassphrases::from_env()?;
    let salvage = offline::salvage(&args.dir, &keys, &passphrases).context("cannot salvage")?;
    print_line(format!(
        "{}\n{}\nThe original is kept in {}.\nRun `swarm-db rejoin` on each former manager before \
         it starts: without the raft log, it may not be fenced.\nNext, {}.",
        salvage.report,
        salvage.preview,
        salvage.original.display(),
        Remedy::StartRestored.advice(&args.dir)
    ))?;
    Ok(Outcome::Success)
}

/// Salvages a backup into the target. Without a target, only reports the losses.
fn salvage_backup(args: &SalvageArgs) -> anyhow::Result<Outcome> {
    let Some(target) = &args.target else {
        let scratch =
            TempDir::with_prefix("swarm-db-").context("cannot create a directory in $TMPDIR")?;
        let salvaged = stage_backup(args, scratch.path())?;
        print_line(format!(
            "{}\n{}\nNothing was written. To restore this data, repeat the command with an empty \
             state directory, such as {PACKAGED_DIR}, as its last argument.",
            salvaged.report, salvaged.preview
        ))?;
        return Ok(Outcome::Success);
    };

    let salvaged = stage_backup(args, target)?;
    if let Some(manifest) = &salvaged.manifest {
        warn_if_ca_passphrase_missing(manifest);
    }

    // Adapt the addresses to this host before the staged directory is moved into place.
    let adopted = adopt_address(salvaged.staging.path(), &salvaged.managers)?;
    let mut addresses: Vec<String> = salvaged.managers.iter().map(ToString::to_string).collect();
    addresses.sort();
    addresses.dedup();
    let advice = adopted.advice_for_cluster(
        salvaged.staging.path(),
        salvaged.preview.node_count(),
        &addresses,
    )?;
    let next = start_remedy(salvaged.staging.path())?;
    salvaged.staging.commit()?;

    print_line(format!(
        "{}\n{}\n{}The backup is unchanged.\nNext, {}.",
        salvaged.report,
        salvaged.preview,
        advice,
        next.advice(target)
    ))?;
    Ok(Outcome::Success)
}

/// Builds the salvaged state inside `target`, without committing it.
fn stage_backup(args: &SalvageArgs, target: &Path) -> anyhow::Result<offline::SalvagedBackup> {
    ensure!(
        !is_inside(target, &args.dir)?,
        "{} is inside the backup; choose another directory",
        target.display()
    );

    offline::salvage_backup(
        &args.dir,
        args.passphrase.read()?.as_ref(),
        target,
        &args.unlock.read()?,
        &CaPassphrases::from_env()?,
    )
}
