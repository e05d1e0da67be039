//! `swarm-db restore`: creates a state directory from a backup.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use super::Outcome;
use crate::restore_source::Source;
use swarm_manager::cli::output::print_text;
use swarm_manager::cli::passphrase::{PassphraseArgs, warn_if_ca_passphrase_missing};
use swarm_manager::cli::progress::ByteProgress;
use swarm_manager::cli::source;
use swarm_manager::cli::unlock::UnlockArgs;
use swarm_manager::identity::NodeKey;
use swarm_manager::node::daemon::{Adopted, adopt_address, start_remedy};
use swarm_manager::node::offline::node_files;
use swarm_manager::note;
use swarm_manager::storage::backup::{self, Backup};
use swarm_manager::storage::dir::remedy::{Remedy, shell_word};

#[derive(clap::Args)]
#[command(after_help = "\
Example:
  swarm-db restore /var/backups/swarmd/backup-abc-20260101T020000-000 \\
    /var/lib/swarmd
  swarmd --state-dir /var/lib/swarmd --force-new-cluster

The result is a single-manager cluster with the backup's objects, keys and
tokens. Workers reconnect at the address they know; other managers must rejoin.
The cluster starts paused, and waits for `swarmctl cluster resume` if the nodes'
containers differ from the backup.")]
pub struct Args {
    /// A backup, a copy of a state directory, or a paired host's /var/lib/docker/swarm
    backup: PathBuf,
    /// State directory to create; must be empty or absent
    dir: PathBuf,
    #[command(flatten)]
    passphrase: PassphraseArgs,
    #[command(flatten)]
    unlock: UnlockArgs,
}

/// Restores the backup and prints the command that starts the manager.
pub fn run(args: &Args) -> anyhow::Result<Outcome> {
    let keys = args.unlock.read()?;
    let Source {
        backup,
        scratch: _scratch,
    } = Source::open(&args.backup, &args.passphrase, &keys)?;
    let key = NodeKey::of_backup(&backup, &keys)?;
    let ring = key.ring()?;

    match node_files::check(&backup, Some(&key)) {
        Err(error) if node_files::lacks_only_certificate(&backup, &error) => note!(
            "Warning: the backup has no node certificate. Before you start swarmd, run `swarm-db \
             renew-certs {}`.",
            shell_word(&args.dir.to_string_lossy())
        ),
        result => result?,
    }
    warn_if_ca_passphrase_missing(&backup.manifest);

    // Finish every step in the staging directory, so that a failure leaves the target empty.
    let staging =
        ByteProgress::track(|observer| backup::restore(&backup, &args.dir, &ring, observer))?;
    let addresses = backup.manifest.addresses();
    let adopted = adopt_address(staging.path(), &addresses)?;
    let advice = adopted.advice(staging.path(), &backup.manifest)?;
    let next = start_remedy(staging.path())?;
    staging.commit()?;

    // The restored state is right, so a wrong KEK must only be replaced before the start.
    if backup.manifest.ca_key_encrypted
        && let Ok(restored) = source::Source::open(&args.dir, &keys, None)
        && let Err(error) = restored.check_kek()
    {
        note!("Warning: {error:#}.");
    }

    let _ = print_text(&report(&backup, adopted, &advice, next, &args.dir));
    Ok(Outcome::Success)
}

fn report(backup: &Backup, adopted: Adopted, advice: &str, next: Remedy<'_>, dir: &Path) -> String {
    let header = &backup.header;
    let manifest = &backup.manifest;
    let objects = manifest.object_count();
    let mut text = format!(
        "restored {objects} objects of cluster {} as of entry {} into {}\n",
        header.cluster_id,
        header.applied,
        dir.display()
    );

    let origin = &manifest.address;
    if let Adopted::Known(own) = adopted
        && own.to_string() != *origin
    {
        let _ = writeln!(
            text,
            "this host takes the place of the manager at {origin}, but stays at {own}; that manager \
             can return only as a new node"
        );
    }
    text.push_str(advice);

    if manifest.members.len() > 1 {
        let others = manifest.members.len() - 1;
        let _ = writeln!(
            text,
            "the cluster had {others} other managers; they must rejoin the restored cluster"
        );
    }
    if manifest.locked {
        text.push_str("the node is locked: it needs the unlock key that opens the backup\n");
    }

    let _ = writeln!(text, "next, {}", next.advice(dir));
    text
}
