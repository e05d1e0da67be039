//! The directories that `swarm-db restore` accepts.

use std::path::Path;

use anyhow::{Context as _, ensure};
use tempfile::TempDir;

use crate::directory::{Directory, reject_backup_collection, reject_docker};
use swarm_manager::api::time;
use swarm_manager::cli::passphrase::PassphraseArgs;
use swarm_manager::cli::progress::ByteProgress;
use swarm_manager::cli::verdict::reject_archive;
use swarm_manager::identity::{NodeKey, UnlockKey};
use swarm_manager::manager::recovery::last_write;
use swarm_manager::raft::is_incomplete;
use swarm_manager::services::backups::{OfflineBackupOptions, back_up_stopped};
use swarm_manager::storage::backup::{Backup, mirror};
use swarm_manager::storage::dir::state_dir::is_backup;

/// The backup to restore.
pub struct Source {
    pub backup: Backup,
    /// Holds the backup, if it was made from a state directory.
    pub scratch: Option<TempDir>,
}

impl Source {
    /// Opens a backup, a state directory or a pair's swarm directory. Does not change `path`.
    pub fn open(
        path: &Path,
        passphrase: &PassphraseArgs,
        keys: &[UnlockKey],
    ) -> anyhow::Result<Source> {
        reject_archive(path)?;

        // The swarm directory of a paired Engine holds a copy of the manager's newest backup. A
        // backup must not lead to another, because that is not the one that was verified.
        let mirror = mirror::find(path)?.filter(|_| !is_backup(path));
        let path = mirror.as_ref().map_or(path, |mirror| mirror.path.as_path());

        reject_backup_collection(path)?;
        if let Some(backup) = passphrase.open_sealed(path)? {
            return Ok(Source {
                backup,
                scratch: None,
            });
        }

        // A backup has neither of these, so a half-copied one does not pass for a state directory.
        if path.join("raft/log").exists() || path.join("raft/MARK").exists() {
            return Source::from_state_directory(path, keys)
                .with_context(|| format!("cannot restore the state directory {}", path.display()));
        }

        reject_docker(path)?;
        Ok(Source {
            backup: Backup::open(path, None)?,
            scratch: None,
        })
    }

    /// Makes a temporary backup of a state directory, which verifies its data and applies its log.
    fn from_state_directory(path: &Path, keys: &[UnlockKey]) -> anyhow::Result<Source> {
        let state = Directory::open(path, keys, None)?;
        ensure!(
            !is_incomplete(&state),
            "its manager had not caught up after joining; use a backup, or another manager's copy"
        );

        state.warn_if_unreliable();
        crate::node_files::check_for_backup(&state, keys)?;

        let key = NodeKey::read(state.dir(), keys)?;
        let ring = key.ring()?;
        let scratch =
            TempDir::with_prefix("swarm-db-").context("cannot create a directory in $TMPDIR")?;
        let options = OfflineBackupOptions {
            directory: scratch.path(),
            passphrase: None,
            locked: key.kek.key().is_some(),
            key_file: None,
            created_at: jiff::Timestamp::now(),
        };
        let result = ByteProgress::track(|observer| {
            back_up_stopped(state.dir(), &ring, &options, observer)
        })?;
        let mut backup = result.written;

        // `swarmctl cluster recover` must show the age of the data, not that of this backup.
        if let Some(written_at) = last_write(state.dir()) {
            backup.header.created_unix_s = time::from_system(written_at).seconds;
        }
        Ok(Source {
            backup,
            scratch: Some(scratch),
        })
    }
}
