//! The recovery commands that work on a node's files: a dry run, `swarm-db rejoin` and `swarm-db
//! salvage`.
//!
//! None deletes the data that it replaces, and each can be repeated after an interruption. All
//! functions block.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context as _, bail, ensure};

use super::{addresses, preflight};
use crate::agent::remotes;
use crate::api::roles::Role;
use crate::api::types::Cluster;
use crate::identity::enroll::start::read_subject;
use crate::identity::pki::cert::Subject;
use crate::identity::{CaPassphrases, Clock, NodeKey, UnlockKey, tls};
use crate::manager::offline_renewal::renew_certificate;
use crate::manager::recovery::{Preview, last_write};
use crate::raft::membership::epoch::{Epoch, new_epoch_id};
use crate::raft::{is_incomplete, replay_until};
use crate::services::backups::{OfflineBackupOptions, back_up_stopped};
use crate::storage::backup::Passphrase;
use crate::storage::backup::damaged::DamagedBackup;
use crate::storage::crypto::seal::DekRing;
use crate::storage::dir::files::{if_exists, remove_directory};
use crate::storage::dir::quarantine::{self, Scope};
use crate::storage::dir::remedy::Remedy;
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::{FILE_MODE, StateDir, create_dir, write_atomic};
use crate::storage::inspect::Inspection;
use crate::storage::log::{Identity, LogPosition, WatermarkFile};
use crate::storage::recovery::salvage::{self, Contents, Report};
use crate::storage::recovery::{RaftStoreOptions, ReadOnlyStores};
use crate::storage::tables::counts::TableCounts;
use crate::storage::{By, Table};

/// The directory in `quarantine/` in which salvaged data is built.
const STAGING_DIR: &str = ".salvaging";
/// The path of the node key in a backup.
const KEY_FILE: &str = "certificates/swarm-node.key";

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

    // The empty log of a join that never received an entry must not displace a quarantined copy.
    let watermark = WatermarkFile::read(&dir.raft_watermark());
    if Marker::JoinPending.is_set(&dir)? && watermark.is_ok_and(|mark| mark.last.index == 0) {
        quarantine::erase_raft_data(&dir)?;
    }

    // Set the marker first, so that a crash never leaves the node with neither data nor marker.
    Marker::JoinPending.set(&dir, &join_addr.unwrap_or_default())?;
    let copy = dir
        .has_raft_data()
        .then(|| quarantine::create(&dir, Scope::RaftData));
    Ok(Rejoin {
        copy: copy.transpose()?,
        managers,
    })
}

/// The outcome of [`salvage()`].
pub struct Salvage {
    /// The directory that was read. It is unchanged, and now in `quarantine/`.
    pub original: PathBuf,
    pub report: Report,
    pub preview: Preview,
}

/// Replaces a node's raft data with what is readable of it, as if restored from a backup. A node
/// that has given up its data, or has not caught up since, uses its newest quarantined copy.
pub fn salvage(
    path: &Path,
    keys: &[UnlockKey],
    passphrases: &CaPassphrases,
) -> anyhow::Result<Salvage> {
    let (dir, own) = open(path)?;
    let mut copy = None;
    if !has_whole_history(&dir, keys)? {
        copy = Some(newest_copy(&dir, own.as_ref(), keys)?);
    } else if own.is_some_and(|own| own.role == Some(Role::Manager)) && is_intact(&dir, keys) {
        bail!("the raft data is intact, so there is nothing to salvage; start swarmd");
    }

    // Build and verify the result in a staging directory before it replaces any data.
    let staging = dir.quarantine().join(STAGING_DIR);
    let remove_staging = || remove_directory(&staging).context("cannot remove partial data");
    remove_staging()?;
    let result =
        rebuild(copy.as_ref().unwrap_or(&dir), &staging, keys, passphrases).and_then(|report| {
            let salvaged = StateDir::open(&staging)?;
            verify(&salvaged, keys)?;
            let preview = preview(&salvaged, keys)?;

            // The salvaged data needs a forced recovery, even if that flag has been used before.
            Marker::ForceFlagUsed.clear(&dir)?;
            let replaced = quarantine::replace(&dir, &salvaged)?;
            let original = copy
                .as_ref()
                .map(|copy| copy.path().to_owned())
                .or(replaced);
            Ok(Salvage {
                original: original.unwrap_or_default(),
                report,
                preview,
            })
        });

    remove_staging()?;
    result
}

/// The outcome of [`salvage_backup`].
pub struct SalvagedBackup {
    /// The path of the new backup.
    pub backup: PathBuf,
    pub report: Report,
    pub preview: Preview,
}

/// Makes a new backup of the readable parts of the backup at `path`, with the same time and
/// encryption. `target` is an empty directory for it. The damaged backup is only read.
pub fn salvage_backup(
    path: &Path,
    passphrase: Option<&Passphrase>,
    target: &Path,
    keys: &[UnlockKey],
    ca_passphrases: &CaPassphrases,
) -> anyhow::Result<SalvagedBackup> {
    let backup = DamagedBackup::open(path, passphrase)?;
    let staging = tempfile::tempdir_in(target).context("cannot create a temporary directory")?;
    let dir = StateDir::open(staging.path())?;

    let extracted = dir.path().join("backup");
    let damaged = backup.extract(&extracted)?;
    let source = StateDir::open_shared(&extracted)?;
    let name_backup =
        |text: &str| text.replace(&*extracted.to_string_lossy(), &path.to_string_lossy());

    // Rebuild the state from those files. Messages name the backup, not its temporary copy.
    let mut report = rebuild_backup(&backup, &source, &dir, keys).map_err(|error| {
        // A damaged key file can look like a wrong unlock key, so always name the damage too.
        let cause = name_backup(&format!("{error:#}"));
        if damaged.is_empty() {
            return anyhow::anyhow!(cause);
        }
        anyhow::anyhow!("{cause} (damaged or missing: {})", damaged.join(", "))
    })?;
    copy_node_files(&source, &dir, &damaged, &mut report)?;
    drop(dir);

    // RocksDB's errors only repeat what the manifest has shown about a file.
    report
        .faults
        .retain(|fault| !damaged.iter().any(|name| fault.contains(name)));
    report.faults = damaged
        .iter()
        .map(|name| format!("{} is damaged or missing", path.join(name).display()))
        .chain(report.faults.iter().map(|fault| name_backup(fault)))
        .collect();

    repair_certificates(staging.path(), &damaged, keys, ca_passphrases, &mut report)?;

    let dir = StateDir::open(staging.path())?;
    verify(&dir, keys)?;
    let preview = preview(&dir, keys)?;

    // A recovery must show the age of the data, not that of the salvage.
    let created_at = match &backup.description {
        Some((header, _)) => jiff::Timestamp::from_second(header.created_unix_s)?,
        None => jiff::Timestamp::now(),
    };
    let key = NodeKey::read(&dir, keys)?;
    let options = OfflineBackupOptions {
        directory: target,
        passphrase: if backup.is_sealed() { passphrase } else { None },
        locked: key.kek.key().is_some(),
        created_at,
    };
    let mut ignore_progress = |_| ControlFlow::Continue(());
    let result = back_up_stopped(&dir, &key.ring()?, &options, &mut ignore_progress)?;
    Ok(SalvagedBackup {
        backup: result.written.path,
        report,
        preview,
    })
}

/// Replaces the certificates and the node key in the state directory `path`, if they are among the
/// `damaged` files.
fn repair_certificates(
    path: &Path,
    damaged: &[String],
    keys: &[UnlockKey],
    ca_passphrases: &CaPassphrases,
    report: &mut Report,
) -> anyhow::Result<()> {
    // The database also holds the root CA, so damaged certificates can be made again.
    let is_damaged = |file: &str| damaged.iter().any(|name| name == file);
    if is_damaged("certificates/swarm-root-ca.crt") {
        restore_root_certificate(path, keys)?;
    }

    // Signing may need a passphrase or an external CA. The data is worth keeping even then, since a
    // certificate can be added later. A damaged key must be replaced now.
    if (is_damaged(KEY_FILE) || is_damaged("certificates/swarm-node.crt"))
        && let Err(error) = renew_certificate(path, None, keys, ca_passphrases, &Clock::system())
    {
        if is_damaged(KEY_FILE) {
            return Err(error.context("cannot replace the damaged node key"));
        }
        report.doubts.push(format!(
            "cannot replace the node's certificate ({error:#}); before you start swarmd, run \
             `swarm-db renew-certs` on the restored state directory, or copy the certificate there"
        ));
    }
    Ok(())
}

/// Writes the root certificates of the stored cluster object to the state directory at `path`.
fn restore_root_certificate(path: &Path, keys: &[UnlockKey]) -> anyhow::Result<()> {
    let dir = StateDir::open(path)?;
    let inspection = Inspection::open(
        dir.view(),
        &data_keys(&dir, keys)?,
        &RaftStoreOptions::default(),
    )?;
    let clusters = inspection
        .store()?
        .view(|view| view.find::<Cluster>(By::All))?;
    let cluster = clusters.first().context("the cluster object is lost")?;
    Ok(tls::save_root(
        &dir.certificates(),
        &cluster.root_ca().ca_cert,
    )?)
}

/// Builds raft data in `target` from the files of `backup`, which were extracted to `source`.
fn rebuild_backup(
    backup: &DamagedBackup,
    source: &StateDir,
    target: &StateDir,
    keys: &[UnlockKey],
) -> anyhow::Result<Report> {
    let ring = data_keys(source, keys)?;

    // Without a manifest, only the certificate tells whose backup this is.
    let Some((header, manifest)) = &backup.description else {
        let own = read_subject(source.path())
            .context("both the manifest and the certificate are damaged; restore another backup")?;
        let identity = Identity::new(0, &own.node_id, &own.organization, "");
        // The epoch is unknown. A random one matches no running manager.
        let member = (identity, Epoch::new(new_epoch_id()));
        let mut report = salvage::salvage_backup(source, target, &ring, member, None)?;
        report
            .losses
            .push("the time of the backup, so the data is older than shown".to_owned());
        return Ok(report);
    };

    let mut identity = Identity::new(
        manifest.raft_id,
        &header.node_id,
        &header.cluster_id,
        &manifest.address,
    );
    identity.created_unix_s = u64::try_from(header.created_unix_s).unwrap_or_default();
    let member = (identity, Epoch::new(manifest.epoch));

    // The manifest says what the database should contain, which lets the salvage count its losses.
    let mut counts = TableCounts::default();
    for table in Table::ALL {
        *counts.of_mut(table) = manifest.objects.get(table.name()).copied().unwrap_or(0);
    }
    let applied = LogPosition {
        index: header.applied,
        term: manifest.applied_term,
    };
    Ok(salvage::salvage_backup(
        source,
        target,
        &ring,
        member,
        Some(Contents { applied, counts }),
    )?)
}

/// Copies the certificates and settings of an extracted backup, except those that are `damaged`.
/// A damaged node key is still copied, because it holds the data keys.
fn copy_node_files(
    source: &StateDir,
    target: &StateDir,
    damaged: &[String],
    report: &mut Report,
) -> anyhow::Result<()> {
    for name in damaged {
        if name != KEY_FILE {
            if_exists(fs::remove_file(source.path().join(name)))
                .with_context(|| format!("cannot remove the copy of {name}"))?;
        }
        // The other files are created again from the cluster's state.
        if name == "node.json" {
            report.losses.push(
                "this host's saved addresses, and the record of its paired Engine".to_owned(),
            );
        }
    }

    quarantine::copy_files(&source.certificates(), &target.certificates())
        .context("cannot copy the certificates")?;
    for name in ["node.json", "state.json"] {
        let content = if_exists(fs::read(source.path().join(name)))
            .with_context(|| format!("cannot read the copy of {name}"))?;
        if let Some(content) = content {
            write_atomic(&target.path().join(name), &content, FILE_MODE)?;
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

/// Returns whether `dir` has raft data, corrupt or not, that is more than the start of a join.
fn has_whole_history(dir: &StateDir, keys: &[UnlockKey]) -> anyhow::Result<bool> {
    if !dir.has_raft_data() {
        return Ok(false);
    }

    let ring = data_keys(dir, keys)?;
    let options = RaftStoreOptions::default();
    // A corrupt log may open as a shorter one.
    if !ReadOnlyStores::open(dir, &ring, &options).is_ok_and(|stores| stores.status.is_ok()) {
        return Ok(true);
    }
    let inspection = Inspection::open(dir.view(), &ring, &options);
    Ok(!inspection.is_ok_and(|inspection| is_incomplete(&inspection)))
}

/// Returns the newest quarantined copy that this node made of its cluster's history.
fn newest_copy(
    dir: &StateDir,
    own: Option<&Subject>,
    keys: &[UnlockKey],
) -> anyhow::Result<StateDir> {
    for path in quarantine::list(&dir.quarantine())? {
        let node = read_subject(&path).map(|subject| subject.node_id);
        let copy = StateDir::open_shared(&path)?;
        if own.is_none_or(|own| node.as_ref() == Some(&own.node_id))
            && has_whole_history(&copy, keys)?
        {
            return Ok(copy);
        }
    }
    bail!(
        "{} holds no complete raft data, in place or quarantined; use another manager, or restore \
         a backup with `swarm-db restore`",
        dir.path().display()
    )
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
