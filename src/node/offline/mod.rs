//! The recovery commands that work on a node's files: a dry run, `swarm-db rejoin` and `swarm-db
//! salvage`.
//!
//! None deletes the data that it replaces, and each can be repeated after an interruption. All
//! functions block.

pub mod backup;
mod newer_backup;
pub mod node_files;
mod source;

use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, anyhow, bail, ensure};

use super::disposal::{self, Cause};
use super::{addresses, preflight};
use crate::agent::remotes;
use crate::api::roles::Role;
use crate::identity::enroll::start::read_subject;
use crate::identity::pki::cert::Subject;
use crate::identity::{CaPassphrases, Clock, NodeKey, UnlockKey};
use crate::manager::offline_renewal::renew_certificate;
use crate::manager::recovery::{Preview, last_write};
use crate::raft::membership::epoch::{Epoch, new_epoch_id};
use crate::raft::replay_until;
use crate::storage::crypto::seal::DekRing;
use crate::storage::dir::files::{children, remove_directory};
use crate::storage::dir::quarantine;
use crate::storage::dir::remedy::{PACKAGED_DIR, Remedy, shell_word};
use crate::storage::dir::safety::{Marker, PendingJoin};
use crate::storage::dir::state_dir::{StateDir, create_dir};
use crate::storage::inspect::Inspection;
use crate::storage::log::Identity;
use crate::storage::open::RaftStoreOptions;
use crate::storage::salvage::{self, Report, SalvageError};
use source::Source;

/// The directory in `quarantine/` in which salvaged data is built.
const STAGING_DIR: &str = ".salvaging";

/// Describes the data that a forced recovery would keep, or fails if there is none.
pub fn preview(dir: &StateDir, keys: &[UnlockKey]) -> anyhow::Result<Preview> {
    preflight::check_recoverable(dir)?;
    Ok(Preview::read(dir, &data_keys(dir, keys)?)?)
}

/// The outcome of [`rejoin`].
pub struct Rejoin {
    /// The quarantined raft data, unless an earlier call has moved it.
    pub copy: Option<PathBuf>,
    /// The managers through which the next start joins.
    pub managers: Vec<String>,
}

/// Quarantines a manager's raft data, so that its next start joins under a new raft ID: through
/// `join_addr`, or else through any manager that it knows. Needs no unlock key.
pub fn rejoin(path: &Path, join_addr: Option<&str>) -> anyhow::Result<Rejoin> {
    let (dir, own) = open(path)?;
    let own = own.with_context(|| format!("{} holds no node", path.display()))?;
    ensure!(
        own.role == Some(Role::Manager),
        "this node is a worker, and has no raft data to give up"
    );
    // Without data, only the manager to join through can be changed.
    ensure!(
        dir.has_raft_data() || join_addr.is_some(),
        "this manager has no raft data, and already joins at its next start"
    );

    // Make sure that there is another manager to join through, before any data is given up.
    let join_addr = join_addr.map(addresses::with_default_port);
    let known = remotes::load(&dir.state_json()).unwrap_or_default();
    let (itself, others): (Vec<_>, Vec<_>) = known
        .into_iter()
        .partition(|remote| remote.node_id == own.node_id);
    let mut managers: Vec<String> = others.into_iter().map(|remote| remote.addr).collect();
    if let Some(addr) = &join_addr {
        let authority = addr.parse::<http::uri::Authority>();
        ensure!(
            authority.is_ok_and(|addr| !addr.host().is_empty() && addr.port().is_some()),
            "invalid --join-addr {addr:?}; give HOST[:PORT]"
        );
        ensure!(
            itself.iter().all(|remote| remote.addr != *addr),
            "{addr} is this manager's own address; name another manager"
        );
        managers = vec![addr.clone()];
    }

    ensure!(
        !managers.is_empty(),
        "this manager knows no other, so its data may be the only copy; name one with \
         --join-addr, or, {}",
        Remedy::Salvage.advice(dir.path())
    );

    // Set the marker first, so that a crash never leaves the node with neither data nor marker.
    let was_joining = Marker::JoinPending.is_set(&dir)?;
    PendingJoin { addr: join_addr }.write(&dir)?;
    let copy = disposal::give_up(&dir, Cause::Rejoin { was_joining })?;
    Ok(Rejoin { copy, managers })
}

/// The outcome of [`salvage()`].
pub struct Salvage {
    /// The node's state directory.
    pub state_dir: PathBuf,
    /// The directory that was read. It is unchanged, and now in `quarantine/`.
    pub original: PathBuf,
    pub report: Report,
    pub preview: Preview,
}

/// Replaces a node's raft data with what is readable of it, as if restored from a backup. A node
/// that has given up its data, or has not caught up since, uses its newest quarantined copy. The
/// module `source` has the rules.
///
/// If a backup is newer than that copy, the salvage is refused, unless `path` names the copy itself
/// instead of the state directory.
pub fn salvage(
    path: &Path,
    keys: &[UnlockKey],
    passphrases: &CaPassphrases,
) -> anyhow::Result<Salvage> {
    let node_of_copy = quarantine::node_of_copy(path);
    let named_copy = node_of_copy.is_some().then_some(path);
    let path = node_of_copy.as_deref().unwrap_or(path);

    reject_links(path)?;
    let (dir, own) = open(path)?;
    let source = source::choose(&dir, own.as_ref(), keys)?;
    let copy = match &source {
        Source::InPlace => None,
        Source::Quarantined(copy) => Some(copy),
    };
    if let Some(named) = named_copy {
        ensure!(
            copy.is_some_and(|copy| copy.path().file_name() == named.file_name()),
            "{} is a quarantined copy, and not the newest data of its node; name the state \
             directory, {}",
            named.display(),
            path.display()
        );
    }

    let is_manager = own
        .as_ref()
        .is_some_and(|own| own.role == Some(Role::Manager));
    if copy.is_none() && is_manager && is_intact(&dir, keys) {
        bail!("the raft data is intact, so there is nothing to salvage; start swarmd");
    }

    let mut doubts = Vec::new();
    if let Some(copy) = copy.filter(|_| named_copy.is_none()) {
        let search = newer_backup::find(&dir, copy, &data_keys(copy, keys)?);
        if let Some(backup) = search.backup {
            bail!(advise_restore(path, &dir, copy, &backup.path));
        }
        doubts = search.failures;
    }

    // Build and verify the result in a staging directory before it replaces any data.
    let staging = dir.quarantine().join(STAGING_DIR);
    let remove_staging = || remove_directory(&staging).context("cannot remove partial data");
    remove_staging()?;
    let result =
        rebuild(copy.unwrap_or(&dir), &staging, keys, passphrases).and_then(|mut report| {
            report.doubts.extend(doubts);
            report.losses.extend(copy.map(|copy| {
                format!(
                    "any writes after those in the quarantined copy{}",
                    source::describe_age(copy)
                )
            }));

            let salvaged = StateDir::open(&staging)?;
            verify(&salvaged, keys)?;
            let preview = preview(&salvaged, keys)?;

            // The salvaged data needs a forced recovery, even if that flag has been used before.
            Marker::ForceFlagUsed.clear(&dir)?;
            let replaced = quarantine::replace(&dir, &salvaged)?;
            let original = copy.map(|copy| copy.path().to_owned()).or(replaced);
            Ok(Salvage {
                state_dir: path.to_owned(),
                original: original.unwrap_or_default(),
                report,
                preview,
            })
        });

    remove_staging()?;

    // Name the older data only if this data is beyond repair, and not if the disk is merely full.
    result.map_err(|error| {
        if !matches!(error.downcast_ref(), Some(SalvageError::Unusable(_))) {
            return error;
        }
        let alternatives = source::describe_alternatives(&dir, own.as_ref(), keys, &source);
        anyhow!("{error}{alternatives}")
    })
}

/// Tells how to restore `backup`, and how to take the older `copy` all the same. `path` is the
/// operator's name for `dir`.
fn advise_restore(path: &Path, dir: &StateDir, copy: &StateDir, backup: &Path) -> String {
    let word = |path: &Path| shell_word(&path.to_string_lossy());
    let name = copy.path().file_name().unwrap_or_default();
    let copy_path = path.join("quarantine").join(name);
    let mut aside = dir.path().as_os_str().to_owned();
    aside.push(".before-restore");

    format!(
        "this node has only a quarantined copy{age}, and the backup {shown} is newer (raft data \
         unchanged). To restore that backup, move the state directory aside with `mv -T {state} \
         {aside}` (of a mount point, move the contents), and run `swarm-db restore {backup} \
         {state}`. To take the copy all the same, and lose the later writes, run `swarm-db salvage \
         {copy}`",
        age = source::describe_age(copy),
        shown = backup.display(),
        state = word(dir.path()),
        aside = word(Path::new(&aside)),
        backup = word(backup),
        copy = word(&copy_path),
    )
}

/// Fails if `root` contains a symbolic link or a special file. A salvage reads, moves and overwrites
/// files as root, and a link in an unpacked archive can lead to any file on this host.
///
/// Links to directories are allowed in the packaged state directory, where operators use them for
/// other disks. `swarmd` follows those links anyway.
fn reject_links(root: &Path) -> anyhow::Result<()> {
    let is_packaged = root.canonicalize().ok() == Path::new(PACKAGED_DIR).canonicalize().ok();
    // An interrupted salvage leaves its own links here, and the next one removes them unread.
    let staging = root.join("quarantine").join(STAGING_DIR);

    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        let paths =
            children(&directory).with_context(|| format!("cannot list {}", directory.display()))?;
        for path in paths {
            // A damaged inode leads nowhere, and must not stop the salvage.
            let Ok(kind) = path.symlink_metadata().map(|metadata| metadata.file_type()) else {
                continue;
            };

            if kind.is_symlink() {
                ensure!(
                    is_packaged && path.is_dir(),
                    "{} is a symbolic link, which may lead to any file on this host; remove it \
                     or, if you made it, put a copy or a bind mount of its target in its place",
                    path.display()
                );
            } else if !kind.is_dir() {
                ensure!(
                    kind.is_file() || kind.is_socket(),
                    "{} is a device or a pipe; remove it",
                    path.display()
                );
            } else if path != staging {
                directories.push(path);
            }
        }
    }
    Ok(())
}

/// Checks every checksum and index of salvaged data.
fn verify(dir: &StateDir, keys: &[UnlockKey]) -> anyhow::Result<()> {
    let options = RaftStoreOptions::default();
    let inspection = Inspection::open(dir.view(), &data_keys(dir, keys)?, &options)?;
    ensure!(
        inspection.verify(&mut |_, _, _| {})?.is_clean() && inspection.check()?.is_clean(),
        "the salvaged data fails verification (raft data unchanged); copy the state directory to \
         another disk, and salvage it there"
    );
    Ok(())
}

/// Returns whether the raft data can be recovered as it is, and all its rows are readable.
fn is_intact(dir: &StateDir, keys: &[UnlockKey]) -> bool {
    let check_rows = || -> anyhow::Result<_> {
        let inspection = Inspection::open(
            dir.view(),
            &data_keys(dir, keys)?,
            &RaftStoreOptions::default(),
        )?;
        Ok(inspection.check()?)
    };
    preview(dir, keys).is_ok() && check_rows().is_ok_and(|report| report.is_clean())
}

fn data_keys(dir: &StateDir, keys: &[UnlockKey]) -> anyhow::Result<DekRing> {
    NodeKey::read(dir, keys)?.ring()
}

/// Locks a node's state directory, and returns it with the subject of its certificate.
fn open(path: &Path) -> anyhow::Result<(StateDir, Option<Subject>)> {
    ensure!(
        !quarantine::is_quarantined_copy(path),
        "{} is a quarantined copy; name the state directory of its node",
        path.display()
    );
    let dir = StateDir::open_existing(path)?;
    quarantine::resume(&dir)?;
    Ok((dir, read_subject(path)))
}

/// Builds a manager's state directory at `staging` from `source`, and returns the losses.
fn rebuild(
    source: &StateDir,
    staging: &Path,
    keys: &[UnlockKey],
    passphrases: &CaPassphrases,
) -> anyhow::Result<Report> {
    let own = read_subject(source.path())
        .context("cannot read the node's certificate; run `swarm-db renew-certs` first")?;
    let ring = data_keys(source, keys)?;

    create_dir(staging)?;
    let target = StateDir::open(staging)?;
    quarantine::copy_files(&source.certificates(), &target.certificates())
        .context("cannot copy the certificates")?;

    // Build an identity in case the log's is unreadable. Its time is shown as the age of the data.
    let written = last_write(source).and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok());
    let mut identity = Identity::new(0, &own.node_id, &own.organization, "");
    identity.created_unix_s = written.map_or(identity.created_unix_s, |age| age.as_secs());
    // Without a log the epoch is unknown. A random one matches no running manager.
    let fallback = (identity, Epoch::new(new_epoch_id()));
    let report = salvage::salvage(source, &target, &ring, fallback, |log, store, end| {
        replay_until(log, store, end).map_err(|error| error.to_string())
    })?;
    drop(target);

    // A demoted node has a worker's certificate, but needs a manager's to start with this data.
    if own.role != Some(Role::Manager) {
        renew_certificate(staging, None, keys, passphrases, &Clock::system())?;
    }
    Ok(report)
}
