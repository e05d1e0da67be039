//! The *mirror*: a copy of a pair's newest backup in the swarm directory of its Docker Engine.
//!
//! Docker's manual has operators archive `/var/lib/docker/swarm`. After a migration, such a job
//! goes on succeeding, although the Engine is now a worker and has none of the cluster's state. The
//! mirror puts that state back into the archive:
//!
//! ```text
//! swarm/swarmd-backup/backup-<node ID>-<time>/
//! ```
//!
//! The files are copied as they are, so the mirror of an encrypted backup is encrypted. They are
//! not hard links: `tar` fails if a link count changes while it reads, and an archive that is copied
//! over the directory must not write to the live database. All functions block.

use std::fs;
use std::io::{BufReader, Write as _};
use std::path::{Path, PathBuf};

use super::cipher::{CHUNK_BYTES, Passphrase};
use super::error::BackupError;
use super::files::{RESERVE_BYTES, read_chunk, require_allowed};
use super::progress::{Observer, ProgressMeter, Step};
use super::read::{Backup, ListedBackup, list};
use super::retention::remove_finished;
use crate::storage::dir::files;
use crate::storage::dir::safety::Marker;
use crate::storage::dir::space::Allowance;
use crate::storage::dir::state_dir::{self, BACKUP_FILE, FILE_MODE, StateDir};
use crate::storage::external::file::{self, ExternalFile};
use crate::storage::external::workers::{Job, Worker, Workers};

/// The name of the mirror's parent in the swarm directory. The package's `postrm` has it too.
pub(crate) const DIRECTORY: &str = "swarmd-backup";

/// Returns the mirror in a swarm directory, which may be damaged. If archives were unpacked on top
/// of each other, returns the newest.
pub fn find(swarm_dir: &Path) -> Result<Option<ListedBackup>, BackupError> {
    let directory = swarm_dir.join(DIRECTORY);
    if !directory.is_dir() {
        return Ok(None);
    }
    Ok(list(&directory)?
        .into_iter()
        .rfind(|backup| !backup.name.partial))
}

/// Records the swarm directory of the Engine that the manager in `dir` is paired with.
pub(crate) fn set_swarm_dir(dir: &StateDir, swarm_dir: &Path) -> Result<(), BackupError> {
    if self::swarm_dir(dir)?.as_deref() != Some(swarm_dir) {
        Marker::BackupMirror.set(dir, &swarm_dir.to_string_lossy())?;
    }
    Ok(())
}

/// Returns the directory from [`set_swarm_dir`].
pub(crate) fn swarm_dir(dir: &StateDir) -> Result<Option<PathBuf>, BackupError> {
    Ok(Marker::BackupMirror.read(dir)?.map(PathBuf::from))
}

/// Returns whether `swarm_dir` lacks the state of an Engine, as when Docker's disk is not mounted.
pub(crate) fn is_unused(swarm_dir: &Path) -> bool {
    let has_state = swarm_dir.join("docker-state.json").try_exists();
    matches!(has_state, Ok(false))
}

/// Makes the backup at `backup` the mirror. The previous mirror stays until this one is complete
/// and verified, for which an encrypted backup needs its `passphrase`.
pub(crate) fn update(
    swarm_dir: &Path,
    backup: &Path,
    passphrase: Option<&Passphrase>,
    observe: Observer<'_>,
) -> Result<(), BackupError> {
    let directory = swarm_dir.join(DIRECTORY);
    let target = directory.join(backup.file_name().unwrap_or_default());
    if !target.is_dir() {
        let partial = target.with_extension("partial");
        let remove_partial = || files::remove_directory(&partial);
        // This also fails if the swarm directory is missing, which only the Engine may create.
        let needed = RESERVE_BYTES.saturating_add(files::disk_usage(backup));
        require_allowed(swarm_dir, needed, Allowance::Unprivileged)?;
        state_dir::create_dir(&directory)?;
        remove_partial().map_err(BackupError::io("write to", &directory))?;

        // Copy under a temporary name, so that a crash cannot leave a partial mirror that looks
        // complete.
        if let Err(error) = copy_and_verify(backup, &partial, passphrase, observe) {
            let _ = remove_partial();
            return Err(error);
        }

        fs::rename(&partial, &target).map_err(BackupError::io("rename to", &target))?;
        state_dir::sync_dir(&directory)?;
    }

    // The new mirror is durable, so the older ones can go.
    let mut others = list(&directory)?;
    others.retain(|other| other.path != target);
    let (partial, finished): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|other| other.name.partial);
    for other in partial {
        files::remove_directory(&other.path).map_err(BackupError::io("remove", &other.path))?;
    }
    remove_finished(&directory, finished)?;
    Ok(())
}

/// Removes the mirror of a node that is no longer a manager. A worker's disk must not hold the
/// cluster's keys, and a mirror that is no longer updated would restore ever older state.
///
/// A failure is only logged, because it must not keep a node from leaving or being demoted.
pub(crate) fn remove(dir: &StateDir) {
    if let Err(error) = remove_on_worker(dir) {
        tracing::warn!(%error, "cannot remove the backup in Docker's swarm directory");
    }
}

fn remove_on_worker(dir: &StateDir) -> anyhow::Result<()> {
    let Some(swarm_dir) = swarm_dir(dir)? else {
        return Ok(());
    };
    let dir = dir.view();
    let remove = move |worker: &Worker| remove_from(&dir, worker.directory());
    Ok(Workers::new().run_blocking(Job::RemoveMirror, &swarm_dir, remove)??)
}

/// Removes the mirror from `swarm_dir`, and then the record of its place.
pub(super) fn remove_from(dir: &StateDir, swarm_dir: &Path) -> Result<(), BackupError> {
    let directory = swarm_dir.join(DIRECTORY);
    if directory.is_dir() {
        files::remove_directory(&directory).map_err(BackupError::io("remove", &directory))?;
        state_dir::sync_dir(swarm_dir)?;
    }
    Ok(Marker::BackupMirror.clear(dir)?)
}

/// Durably copies the backup at `from`, and reads the copy back. That reveals both a failed write
/// and damage that the original has suffered since it was made.
fn copy_and_verify(
    from: &Path,
    to: &Path,
    passphrase: Option<&Passphrase>,
    observe: Observer<'_>,
) -> Result<(), BackupError> {
    let original = Backup::open(from, passphrase)?;
    let mut meter = ProgressMeter::new(observe, Step::Writing, files::disk_usage(from));
    copy_directory(from, to, &mut meter)?;

    // The manifest does not list itself.
    let read_manifest = |backup: &Path| {
        let path = backup.join(BACKUP_FILE);
        file::read(&path).map_err(BackupError::io("read", &path))
    };
    if read_manifest(to)? != read_manifest(from)? {
        let reason = "contents differ from what was written";
        return Err(BackupError::corrupt(to, BACKUP_FILE, reason));
    }

    let copy = Backup {
        path: to.to_owned(),
        ..original
    };
    copy.verify(observe)
}

/// Durably copies the subdirectories and regular files of `from`.
fn copy_directory(
    from: &Path,
    to: &Path,
    meter: &mut ProgressMeter<'_>,
) -> Result<(), BackupError> {
    state_dir::create_dir(to)?;
    for entry in fs::read_dir(from).map_err(BackupError::io("list", from))? {
        let entry = entry.map_err(BackupError::io("list", from))?;
        let kind = entry.file_type().map_err(BackupError::io("list", from))?;
        let target = to.join(entry.file_name());
        if kind.is_dir() {
            copy_directory(&entry.path(), &target, meter)?;
        } else if kind.is_file() {
            copy_file(&entry.path(), &target, meter)?;
        }
    }
    Ok(state_dir::sync_dir(to)?)
}

fn copy_file(from: &Path, to: &Path, meter: &mut ProgressMeter<'_>) -> Result<(), BackupError> {
    let source = ExternalFile::open(from).map_err(BackupError::io("read", from))?;
    let mut source = BufReader::new(source);
    let mut target = ExternalFile::create(to, FILE_MODE).map_err(BackupError::io("create", to))?;
    loop {
        let (chunk, is_last) =
            read_chunk(&mut source, CHUNK_BYTES).map_err(BackupError::io("read", from))?;
        target
            .write_all(&chunk)
            .map_err(BackupError::io("write", to))?;
        meter.advance(chunk.len())?;
        if is_last {
            return target.sync_and_evict().map_err(BackupError::io("sync", to));
        }

        // As in the backup itself, a larger sync would delay those of the raft log.
        target.sync_data().map_err(BackupError::io("sync", to))?;
    }
}
