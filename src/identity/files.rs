//! Atomic, durable file operations for keys and certificates.
//!
//! Readers see either the old or the new content, including after a power loss.

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

use crate::storage::dir::files;

pub(crate) const PRIVATE_DIR_MODE: u32 = 0o700;
pub(crate) const PUBLIC_DIR_MODE: u32 = 0o755;
pub(crate) const PRIVATE_FILE_MODE: u32 = 0o600;
pub(crate) const PUBLIC_FILE_MODE: u32 = 0o644;

/// Maximum size of a passphrase or unlock key file.
const SECRET_BYTES_MAX: u64 = 4096;

/// A failed file operation.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {path}: {source}", path = path.display())]
pub struct FileError {
    pub action: &'static str,
    pub path: PathBuf,
    pub source: io::Error,
}

impl FileError {
    pub(crate) fn is_missing(&self) -> bool {
        self.source.kind() == io::ErrorKind::NotFound
    }
}

fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FileError {
    let path = path.to_owned();
    move |source| FileError {
        action,
        path,
        source,
    }
}

/// Replaces a file atomically and durably.
pub(crate) fn write_atomic(path: &Path, content: &[u8], mode: u32) -> Result<(), FileError> {
    files::replace(path, content, mode).map_err(file_error("replace", path))
}

/// Renames a file within its directory and syncs the directory.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), FileError> {
    fs::rename(from, to).map_err(file_error("rename to", to))?;
    let dir = files::parent_of(to);
    files::sync_directory(dir).map_err(file_error("sync directory", dir))
}

/// Removes a file if it exists.
pub(crate) fn remove(path: &Path) -> Result<(), FileError> {
    files::if_exists(fs::remove_file(path)).map_err(file_error("remove", path))?;
    Ok(())
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, FileError> {
    fs::read(path).map_err(file_error("read", path))
}

/// Reads a small secret, such as a passphrase.
pub(crate) fn read_secret(path: &Path) -> Result<Zeroizing<Vec<u8>>, FileError> {
    let mut secret = Zeroizing::new(Vec::with_capacity(SECRET_BYTES_MAX as usize + 1));
    fs::File::open(path)
        .and_then(|file| file.take(SECRET_BYTES_MAX + 1).read_to_end(&mut secret))
        .map_err(file_error("read", path))?;
    if secret.len() as u64 > SECRET_BYTES_MAX {
        let error = io::Error::other(format!("file exceeds {SECRET_BYTES_MAX} bytes"));
        return Err(file_error("use", path)(error));
    }
    Ok(secret)
}

pub(crate) fn read_if_present(path: &Path) -> Result<Option<Vec<u8>>, FileError> {
    files::if_exists(fs::read(path)).map_err(file_error("read", path))
}

/// Creates a directory and its missing parents with `mode`. Existing ones are unchanged.
pub(crate) fn ensure_dir(path: &Path, mode: u32) -> Result<(), FileError> {
    files::create_directory(path, mode).map_err(file_error("create directory", path))
}

/// Removes temporary files left by interrupted writes.
pub(crate) fn remove_temp_files(dir: &Path) {
    let Ok(entries) = fs::read_dir(dir) else {
        return;
    };
    for entry in entries.flatten() {
        let name = entry.file_name();
        if name.to_string_lossy().starts_with(files::TEMP_PREFIX) {
            // Best effort: leftovers are harmless.
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Returns whether the file has any group or world permissions.
pub(crate) fn is_accessible_to_others(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & 0o077 != 0)
}
