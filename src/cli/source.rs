//! A state directory or backup that a command reads, and the verification of a backup, which
//! `swarm-db verify` and `swarmctl backup verify` share.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use indicatif::{ProgressBar, ProgressStyle};
use tempfile::TempDir;

use super::output::error_chain;
use super::progress::ByteProgress;
use crate::identity::keys::ca_key::CaKeyError;
use crate::identity::{CaPassphrases, NodeKey, UnlockKey};
use crate::node::offline::node_files;
use crate::services::model::cluster::default_cluster;
use crate::storage::RaftStoreOptions;
use crate::storage::backup::{Backup, BackupError, Passphrase, restore};
use crate::storage::dir::state_dir::{StateDir, is_backup};
use crate::storage::inspect::Inspection;
use crate::storage::inspect::verify::{Part, PartSummary, Verification};

/// A state directory or backup that is open for reading.
pub struct Source {
    pub inspection: Inspection,
    /// An encrypted backup, and the temporary copy of its database. The key to the rows of that
    /// copy exists only in memory.
    sealed: Option<(Backup, TempDir)>,
}

impl From<Inspection> for Source {
    fn from(inspection: Inspection) -> Source {
        Source {
            inspection,
            sealed: None,
        }
    }
}

impl Source {
    /// Opens a directory with whichever unlock key matches. An unneeded `passphrase` is ignored.
    pub fn open(
        path: &Path,
        keys: &[UnlockKey],
        passphrase: Option<&Passphrase>,
    ) -> anyhow::Result<Source> {
        // The objects of an unencrypted backup are readable even if its manifest is damaged.
        if let Err(BackupError::NeedsPassphrase { .. }) = Backup::open(path, None) {
            return Source::unseal(Backup::open(path, passphrase)?, keys);
        }

        // If a damaged backup does not open, these checks tell best which file is to blame.
        let inspection = open_inspection(path, keys);
        if inspection.is_err() && is_backup(path) {
            let backup = Backup::open(path, None)?;
            check_without_key(&backup)?;
            NodeKey::of_backup(&backup, keys)?;
        }
        Ok(Source::from(inspection?))
    }

    /// Opens an encrypted backup through a copy in a private temporary directory.
    pub fn unseal(backup: Backup, keys: &[UnlockKey]) -> anyhow::Result<Source> {
        let ring = NodeKey::of_backup(&backup, keys)?.ring()?;
        let copy = tempfile::Builder::new()
            .prefix("swarm-db-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
            .context("cannot create a directory in $TMPDIR")?;
        ByteProgress::track(|observer| restore::unseal(&backup, copy.path(), observer))
            .context("cannot decrypt the backup into $TMPDIR")?;

        let dir = StateDir::open_to_read(copy.path())?;
        let inspection = Inspection::open(dir, &ring, &RaftStoreOptions::default());
        if inspection.is_err() {
            node_files::check(&backup, None)?;
        }
        Ok(Source {
            inspection: inspection.context("cannot read the decrypted copy of the backup")?,
            sealed: Some((backup, copy)),
        })
    }

    /// Returns the backup, if it is encrypted.
    pub fn sealed_backup(&self) -> Option<&Backup> {
        self.sealed.as_ref().map(|(backup, _)| backup)
    }

    /// Verifies every checksum and authentication tag, and does [`Source::check_backup`] for a
    /// backup. `path` is the path that was opened.
    pub fn verify(&self, path: &Path, keys: &[UnlockKey]) -> anyhow::Result<Verification> {
        let style = ProgressStyle::with_template("{msg:20} {bytes} of {total_bytes}")?;
        let bar = ProgressBar::new(0).with_style(style);
        let mut verification = self
            .inspection
            .verify(&mut |part, done_bytes, total_bytes| {
                bar.set_message(part.name_and_unit().0);
                bar.set_length(total_bytes);
                bar.set_position(done_bytes);
            })?;
        bar.finish_and_clear();

        if is_backup(path) {
            match self.check_backup(keys) {
                Ok(summary) => verification.parts.push(summary),
                Err(error) => {
                    verification.add_fault(Part::BackupFiles, path, None, error_chain(&error))
                }
            }
        }
        Ok(verification)
    }

    /// Fails if the environment has a KEK, and the root CA key needs another one. The verification
    /// reports a cluster object that is unreadable.
    pub fn check_kek(&self) -> anyhow::Result<()> {
        let store = self.inspection.store();
        let Ok(Some(cluster)) = store.and_then(|store| store.view(default_cluster)) else {
            return Ok(());
        };

        let root = cluster.root_ca();
        let is_locked = |passphrases: &CaPassphrases| {
            let mut keys = [&root.ca_key, &root.root_rotation().ca_key].into_iter();
            keys.any(|key| matches!(passphrases.open(key), Err(CaKeyError::Locked)))
        };
        if !is_locked(&CaPassphrases::default()) {
            return Ok(());
        }

        let passphrases = CaPassphrases::from_env()?;
        let is_given = passphrases.is_set() || passphrases.has_file();
        ensure!(
            !is_given || !is_locked(&passphrases),
            "the given KEK does not open the root CA key, without which no node can join or renew \
             its certificate; set SWARM_ROOT_CA_PASSPHRASE_FILE to a file with the passphrase that \
             the cluster had when this state was saved"
        );
        Ok(())
    }

    /// Checks a backup as a restore does.
    pub fn check_backup(&self, keys: &[UnlockKey]) -> anyhow::Result<PartSummary> {
        // The hashes of an encrypted backup were checked when it was copied.
        let plain;
        let backup = match self.sealed_backup() {
            Some(backup) => backup,
            None => {
                plain = Backup::open(self.inspection.dir().path(), None)?;
                ByteProgress::track(|observer| restore::check(&plain, observer))?;
                &plain
            }
        };

        node_files::check(backup, Some(&NodeKey::of_backup(backup, keys)?))?;
        // The inspection itself reports a database that does not open.
        if let Some(applied) = self.inspection.applied() {
            restore::check_position(backup, applied)?;
        }

        Ok(PartSummary {
            part: Part::BackupFiles,
            verified: backup.manifest.needed_files().count() as u64,
            bytes: backup.header.bytes,
        })
    }
}

fn open_inspection(path: &Path, keys: &[UnlockKey]) -> anyhow::Result<Inspection> {
    let dir = StateDir::open_to_read(path)?;
    let ring = NodeKey::read(&dir, keys)?.ring()?;
    Ok(Inspection::open(dir, &ring, &RaftStoreOptions::default())?)
}

/// Runs those checks of a backup that need no unlock key.
pub fn check_without_key(backup: &Backup) -> Result<(), BackupError> {
    ByteProgress::track(|observer| restore::check(backup, observer))?;
    node_files::check(backup, None)
}
