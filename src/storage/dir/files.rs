//! File system helpers, including atomic and durable file replacement.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, fadvise};

/// Name prefix of temporary files. The next `replace` overwrites a file left by a crash.
pub(crate) const TEMP_PREFIX: &str = ".tmp-";

/// Replaces a file atomically and durably: readers and crash recovery see either the old or the new
/// content. Must not be called concurrently for the same path.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let temp_path = temp_path(path)?;
    let result =
        write_synced(&temp_path, content, mode).and_then(|()| fs::rename(&temp_path, path));
    if let Err(error) = result {
        // Clean up now, since the next attempt may be much later.
        let _ = fs::remove_file(&temp_path);
        return Err(error);
    }
    sync_directory(parent_of(path))
}

fn temp_path(path: &Path) -> io::Result<PathBuf> {
    let name = path.file_name().ok_or_else(|| {
        let message = format!("{} does not name a file", path.display());
        io::Error::new(io::ErrorKind::InvalidInput, message)
    })?;
    let mut temp_path = std::ffi::OsString::from(TEMP_PREFIX);
    temp_path.push(name);
    Ok(path.with_file_name(temp_path))
}

/// Creates or overwrites a file in place and syncs it. No other handle to it may be open.
pub(crate) fn write_synced(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(path)?;
    // The creation mode is subject to the umask and does not affect an existing file.
    file.set_permissions(fs::Permissions::from_mode(mode))?;
    file.write_all(content)?;
    file.sync_all()
}

/// Creates a file that must not exist yet.
pub(in crate::storage) fn create_new(path: &Path, mode: u32) -> io::Result<File> {
    let mut options = OpenOptions::new();
    let file = options.write(true).create_new(true).mode(mode).open(path)?;
    // The creation mode is subject to the umask.
    file.set_permissions(fs::Permissions::from_mode(mode))?;
    Ok(file)
}

/// Syncs a file and evicts it from the page cache, so that the next read comes from the disk.
pub(in crate::storage) fn sync_and_evict(file: &File) -> io::Result<()> {
    file.sync_all()?;
    // Has no effect on tmpfs.
    let _ = fadvise(file, 0, None, Advice::DontNeed);
    Ok(())
}

/// Makes renames and new names in a directory durable.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    fail::fail_point!("dir::sync");
    File::open(directory)?.sync_all()
}

/// Lists a directory without `lost+found`. The list is empty if `path` is not a directory.
pub(crate) fn children(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(Vec::new());
    }
    let entries = fs::read_dir(path)?.map(|entry| Ok(entry?.path()));
    let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
    paths.retain(|path| !path.ends_with("lost+found"));
    Ok(paths)
}

/// Maps a "not found" error to `None`.
pub(crate) fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Removes a directory tree, if it exists.
pub fn remove_directory(path: &Path) -> io::Result<()> {
    if_exists(fs::remove_dir_all(path)).map(drop)
}

/// Returns the parent directory, or `.` for a bare file name.
pub fn parent_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// Creates a directory and its parents, and gives the directory itself `mode` regardless of the
/// umask. An existing directory keeps its mode.
pub(crate) fn create_directory(path: &Path, mode: u32) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    fs::DirBuilder::new()
        .recursive(true)
        .mode(mode)
        .create(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

/// Returns the total length of the files directly in `dir` whose names end with `suffix`, which may
/// be empty. Skips any that are unreadable.
pub(in crate::storage) fn total_file_bytes(dir: &Path, suffix: &str) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let matching = entries.filter(|entry| entry.file_name().to_string_lossy().ends_with(suffix));
    let metadata = matching.filter_map(|entry| entry.metadata().ok().filter(fs::Metadata::is_file));
    metadata.map(|metadata| metadata.len()).sum()
}

/// Returns the allocated size of the files under `dir`, skipping any that vanish or are unreadable.
pub fn disk_usage(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).into_iter().flatten();
    let sizes = entries.flatten().map(|entry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => disk_usage(&entry.path()),
        // `st_blocks` is always in 512-byte units.
        Ok(kind) if kind.is_file() => entry.metadata().map_or(0, |m| m.blocks() * 512),
        _ => 0,
    });
    sizes.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_usage_counts_all_levels() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("a/b");
        std::fs::create_dir_all(&deep).unwrap();
        std::fs::write(deep.join("file"), vec![1; 10_000]).unwrap();
        assert!(disk_usage(dir.path()) >= 10_000);
        assert_eq!(disk_usage(&dir.path().join("missing")), 0);
    }

    #[test]
    fn replace_sets_content_and_mode_and_leaves_no_temp_file() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("file");
        replace(&path, b"one", 0o600).unwrap();
        // A temporary file left by a crash is overwritten.
        fs::write(temp.path().join(".tmp-file"), "half of something long").unwrap();
        replace(&path, b"two", 0o640).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o640);
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 1);

        // Renaming over a directory fails, and the temporary file is removed.
        let occupied = temp.path().join("taken");
        create_directory(&occupied.join("deep"), 0o711).unwrap();
        assert!(replace(&occupied, b"three", 0o600).is_err());
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 2);
        assert!(replace(Path::new("/"), b"", 0o600).is_err());
    }

    #[test]
    fn new_files_and_directories_get_their_mode_and_existing_ones_are_kept() {
        let temp = tempfile::tempdir().unwrap();
        let [file, directory] = ["file", "directory"].map(|name| temp.path().join(name));

        // Any usual umask would narrow these modes.
        create_new(&file, 0o666).unwrap();
        create_directory(&directory, 0o777).unwrap();
        assert!(create_new(&file, 0o600).is_err());
        create_directory(&directory, 0o700).unwrap();

        let modes = [file, directory].map(|path| path.metadata().unwrap().mode() & 0o777);
        assert_eq!(modes, [0o666, 0o777]);
    }

    #[test]
    fn inaccessible_file_does_not_count_as_missing() {
        let failure = |kind: io::ErrorKind| if_exists::<()>(Err(kind.into()));
        assert_eq!(failure(io::ErrorKind::NotFound).unwrap(), None);
        assert!(failure(io::ErrorKind::PermissionDenied).is_err());
    }
}
