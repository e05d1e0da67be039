//! The salvage of a damaged backup.
//!
//! The state is rebuilt in a temporary state directory. Its key file is locked with a random unlock
//! key that exists only in memory, so a killed process leaves nothing readable. All functions block.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, ensure};

use super::node_files::find_damage;
use super::{data_keys, preview, reject_links, verify};
use crate::api::types::Cluster;
use crate::identity::enroll::start::read_subject;
use crate::identity::keys::node_key::LOST_KEY_ADVICE;
use crate::identity::{CaPassphrases, Clock, Kek, NodeKey, UnlockKey, tls};
use crate::manager::offline_renewal::renew_certificate;
use crate::manager::recovery::Preview;
use crate::raft::membership::epoch::{Epoch, new_epoch_id};
use crate::services::backups::{OfflineBackupOptions, back_up_stopped};
use crate::storage::backup::damaged::{DamagedBackup, Extracted};
use crate::storage::backup::{BackupError, BackupHeader, NodeFiles, Passphrase, paths};
use crate::storage::dir::files::if_exists;
use crate::storage::dir::state_dir::{FILE_MODE, StateDir, create_dir, write_atomic};
use crate::storage::inspect::Inspection;
use crate::storage::log::{Identity, LogPosition};
use crate::storage::open::RaftStoreOptions;
use crate::storage::salvage::{self, Contents, Report};
use crate::storage::tables::counts::TableCounts;
use crate::storage::{By, Table};

/// The outcome of [`salvage_backup`].
pub struct SalvagedBackup {
    /// The path of the new backup.
    pub backup: PathBuf,
    pub report: Report,
    pub preview: Preview,
}

/// Makes a new backup of the readable parts of the backup at `path`, with the same time and
/// encryption. `target` is an empty directory for it. The damaged backup is only read.
///
/// Fails with [`BackupError::NotSealed`] if a `passphrase` is given that does not protect it.
pub fn salvage_backup(
    path: &Path,
    passphrase: Option<&Passphrase>,
    target: &Path,
    keys: &[UnlockKey],
    ca_passphrases: &CaPassphrases,
) -> anyhow::Result<SalvagedBackup> {
    reject_links(path)?;
    let backup = DamagedBackup::open(path, passphrase)?;
    if passphrase.is_some() && !backup.is_sealed() {
        return Err(BackupError::NotSealed {
            path: path.to_owned(),
        }
        .into());
    }
    let header = backup.description.as_ref().map(|(header, _)| header);

    // Messages name the backup, not its temporary copy. A damaged key file can look like a wrong
    // unlock key, so errors always name the damage too.
    let staging = tempfile::tempdir_in(target).context("cannot create a temporary directory")?;
    let dir = StateDir::open(staging.path())?;
    let copy = dir.path().join("backup");
    let name_backup = |text: &str| text.replace(&*copy.to_string_lossy(), &path.to_string_lossy());
    let explain = |error: anyhow::Error, damaged: &[String]| {
        let cause = name_backup(&format!("{error:#}"));
        if damaged.is_empty() {
            return anyhow!(cause);
        }
        anyhow!("{cause} (damaged or missing: {})", damaged.join(", "))
    };

    let mut extracted = backup.extract(&copy)?;
    let key = read_key(path, &backup, &extracted, keys)
        .map_err(|error| explain(error, &extracted.damaged))?;
    drop_damaged_files(&mut extracted, header, &key);
    let Extracted {
        node_files,
        damaged,
    } = extracted;

    // Rebuild the state from what is left.
    let staging_keys = [write_node_files(&dir, &node_files, &key)?];
    let mut report = rebuild(&backup, &StateDir::open_shared(&copy)?, &dir, &staging_keys)
        .map_err(|error| explain(error, &damaged))?;
    drop(dir);
    repair_certificates(
        staging.path(),
        node_files,
        header,
        &staging_keys,
        ca_passphrases,
        &mut report,
    )?;

    // RocksDB's errors only repeat what the manifest has shown about a file.
    report
        .faults
        .retain(|fault| !damaged.iter().any(|name| fault.contains(name)));
    report.faults = damaged
        .iter()
        .map(|name| format!("{} is damaged or missing", path.join(name).display()))
        .chain(report.faults.iter().map(|fault| name_backup(fault)))
        .collect();
    if damaged.iter().any(|name| name == paths::SETTINGS) {
        let loss = "this host's saved addresses, and the record of its paired Engine";
        report.losses.push(loss.to_owned());
    }

    let dir = StateDir::open(staging.path())?;
    verify(&dir, &staging_keys)?;
    let preview = preview(&dir, &staging_keys)?;

    // A recovery must show the age of the data, not that of the salvage.
    let created_at = match header {
        Some(header) => jiff::Timestamp::from_second(header.created_unix_s)?,
        None => jiff::Timestamp::now(),
    };
    let key_file = NodeKey::read(&dir, &staging_keys)?.encode(&key.kek)?;
    let options = OfflineBackupOptions {
        directory: target,
        passphrase,
        locked: key.kek.key().is_some(),
        key_file: Some(key_file.as_bytes()),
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

/// Unlocks the key file of the backup at `path`. Even a damaged file may still have the data keys.
fn read_key(
    path: &Path,
    backup: &DamagedBackup,
    extracted: &Extracted,
    keys: &[UnlockKey],
) -> anyhow::Result<NodeKey> {
    let name = path.join(paths::KEY).display().to_string();
    let content = extracted
        .node_files
        .get(paths::KEY)
        .with_context(|| format!("the node key {name} is missing; {LOST_KEY_ADVICE}"))?;

    // The encryption parameters are public. Without the manifest, only an authentic key file shows
    // that the backup was made with the passphrase.
    ensure!(
        backup.description.is_some() || !extracted.damaged.iter().any(|name| name == paths::KEY),
        "neither the manifest nor the node key is authentic; {LOST_KEY_ADVICE}"
    );

    NodeKey::parse(content, &name, "when the backup was made", keys)
}

/// Drops the node files that differ from the manifest, or were already damaged when the backup was
/// made, and lists the latter as damaged too.
fn drop_damaged_files(extracted: &mut Extracted, header: Option<&BackupHeader>, key: &NodeKey) {
    let Extracted {
        node_files,
        damaged,
    } = extracted;
    node_files.retain(|path, _| !damaged.iter().any(|name| name == path));

    for (path, _) in find_damage(node_files, header, Some(key)) {
        if !damaged.iter().any(|name| name == path) {
            damaged.push(path.to_owned());
        }

        // The root may be to blame for a certificate that does not verify, and needs no signing key
        // to be replaced. `repair_certificates` then checks the certificate again.
        if path == paths::CERTIFICATE {
            node_files.remove(paths::ROOT);
        } else {
            node_files.remove(path);
        }
    }
}

/// Writes the certificates, the settings and the key to `dir`. Returns the new key file's random
/// unlock key.
fn write_node_files(dir: &StateDir, files: &NodeFiles, key: &NodeKey) -> anyhow::Result<UnlockKey> {
    create_dir(&dir.certificates())?;
    for (path, content) in files {
        if ![paths::KEY, paths::FORMAT].contains(path) {
            write_atomic(&dir.path().join(path), content, FILE_MODE)?;
        }
    }

    let unlock_key = UnlockKey::generate()?;
    let content = key.encode(&Kek::new(unlock_key.as_bytes(), key.kek.version))?;
    write_atomic(&dir.path().join(paths::KEY), content.as_bytes(), FILE_MODE)?;
    Ok(unlock_key)
}

/// Replaces the missing or unusable certificates of the state directory `path`, which has `files`.
/// That is possible because the database also holds the root CA.
fn repair_certificates(
    path: &Path,
    mut files: NodeFiles,
    header: Option<&BackupHeader>,
    keys: &[UnlockKey],
    ca_passphrases: &CaPassphrases,
    report: &mut Report,
) -> anyhow::Result<()> {
    let dir = StateDir::open(path)?;
    let key = NodeKey::read(&dir, keys)?;
    if !files.contains_key(paths::ROOT) {
        let roots_pem = read_stored_roots(&dir, &key)?;
        tls::save_root(&dir.certificates(), &roots_pem)?;
        files.insert(paths::ROOT, roots_pem.into());
    }
    drop(dir);

    let damage = find_damage(&files, header, Some(&key));
    if damage.iter().all(|(file, _)| *file != paths::CERTIFICATE) {
        return Ok(());
    }

    // Signing may need a passphrase or an external CA. The data is worth keeping even then, since a
    // certificate can be added later.
    if_exists(fs::remove_file(path.join(paths::CERTIFICATE)))
        .context("cannot remove the copy of the certificate")?;
    if let Err(error) = renew_certificate(path, None, keys, ca_passphrases, &Clock::system()) {
        report.doubts.push(format!(
            "cannot replace the node's certificate ({error:#}); before you start swarmd, run \
             `swarm-db renew-certs` on the restored state directory, or copy the certificate there"
        ));
    }
    Ok(())
}

/// Returns the root certificates of the stored cluster object, as PEM.
fn read_stored_roots(dir: &StateDir, key: &NodeKey) -> anyhow::Result<Vec<u8>> {
    let inspection = Inspection::open(dir.view(), &key.ring()?, &RaftStoreOptions::default())?;
    let clusters = inspection
        .store()?
        .view(|view| view.find::<Cluster>(By::All))?;
    let cluster = clusters.first().context("the cluster object is lost")?;
    Ok(cluster.root_ca().ca_cert.to_vec())
}

/// Builds raft data in `target` from the database of `backup`, which was extracted to `source`.
fn rebuild(
    backup: &DamagedBackup,
    source: &StateDir,
    target: &StateDir,
    keys: &[UnlockKey],
) -> anyhow::Result<Report> {
    let ring = data_keys(target, keys)?;

    // Without a manifest, only the certificate tells whose backup this is.
    let Some((header, manifest)) = &backup.description else {
        let own = read_subject(target.path())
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
