//! Replacement of a backup's node key by one that another unlock key encrypts, or none.
//!
//! The key file and the manifest with its hash must change together. The new form is therefore built
//! as a partial backup next to the old one, with hard links to the other files, and the two
//! directories are exchanged in one step. A crash leaves the backup whole in either form, and a
//! partial one that [`remove_partials`](super::remove_partials) removes.

use std::fs;
use std::path::Path;

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::error::BackupError;
use super::name::BackupName;
use super::read::Backup;
use super::retention::PartialLock;
use super::{manifest, paths};
use crate::storage::dir::files;
use crate::storage::dir::state_dir::{self, BACKUP_FILE, FILE_MODE};

/// The new form of a node key file.
pub(crate) struct NewKey<'a> {
    pub content: &'a [u8],
    /// The fingerprint of the unlock key that encrypts it, if one does.
    pub fingerprint: Option<String>,
}

/// Replaces the node key of `backup`, which has the given `name`. The backup must be on a local disk,
/// and must not be sealed. Blocks.
pub(crate) fn replace_key(
    backup: &Backup,
    name: &BackupName,
    key: NewKey<'_>,
) -> Result<(), BackupError> {
    let directory = files::parent_of(&backup.path);
    let partial = directory.join(name.partial().to_string());
    let _partial_lock = PartialLock::acquire(&partial)?;

    let exchanged = write_new_form(backup, &partial, key).and_then(|()| {
        fail::fail_point!("backup::before_exchange");
        renameat_with(CWD, &partial, CWD, &backup.path, RenameFlags::EXCHANGE)
            .map_err(|error| BackupError::io("replace", &backup.path)(error.into()))
    });
    if exchanged.is_ok() {
        // The old form must stay whole until the exchange is durable.
        state_dir::sync_dir(directory)?;
        fail::fail_point!("backup::after_exchange");
    }

    let removed = files::remove_directory(&partial).map_err(BackupError::io("remove", &partial));
    exchanged.and(removed)
}

/// Durably writes the new form of `backup` to the directory `target`.
fn write_new_form(backup: &Backup, target: &Path, key: NewKey<'_>) -> Result<(), BackupError> {
    link_files(&backup.path, target)?;
    fail::fail_point!("backup::after_links");

    let mut manifest = backup.manifest.clone();
    manifest.locked = key.fingerprint.is_some();
    manifest.unlock_key_fingerprint = key.fingerprint;
    manifest.locked_unix_s = manifest.locked.then(|| jiff::Timestamp::now().as_second());
    if let Some(entry) = manifest.files.iter_mut().find(|it| it.path == paths::KEY) {
        entry.bytes = key.content.len() as u64;
        entry.sha256 = HEXLOWER.encode(digest(&SHA256, key.content).as_ref());
    }

    let mut header = backup.header.clone();
    let sizes = manifest.files.iter().map(|file| file.bytes);
    header.bytes = sizes.fold(0, u64::saturating_add);
    let text = manifest::encode(&header, backup.origin.as_ref(), &manifest, None)?;

    // A replacement drops the link, and so leaves the file of the old form as it is.
    for (path, content) in [(paths::KEY, key.content), (BACKUP_FILE, text.as_slice())] {
        let path = target.join(path);
        files::replace(&path, content, FILE_MODE).map_err(BackupError::io("write", &path))?;
    }
    Ok(())
}

/// Durably recreates the directories of `from` in `to`, with hard links to their files.
fn link_files(from: &Path, to: &Path) -> Result<(), BackupError> {
    state_dir::create_dir(to)?;
    for entry in fs::read_dir(from).map_err(BackupError::io("list", from))? {
        crate::runtime::Progress::report();
        let entry = entry.map_err(BackupError::io("list", from))?;
        let target = to.join(entry.file_name());
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            link_files(&entry.path(), &target)?;
        } else {
            fs::hard_link(entry.path(), &target).map_err(BackupError::io("create", &target))?;
        }
    }
    Ok(state_dir::sync_dir(to)?)
}
