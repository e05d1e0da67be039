//! Small files that a running node also keeps in memory, and their repair.
//!
//! Files such as `node.json` have no checksum, and a node rarely reads them after its start. A bad
//! bit in an address would reach every later backup, and show only at the next start. A backup
//! therefore takes these files from memory, and rewrites those that differ on the disk. All
//! functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Map, Value};

use super::files;
use crate::storage::failure::FailureKind;

/// The mode of a [`CachedFile`].
const MODE: u32 = 0o600;

/// A private file, with the content that this process has last loaded or written. Clones share
/// that content.
#[derive(Debug, Clone)]
pub struct CachedFile {
    path: PathBuf,
    content: Arc<Mutex<Option<Vec<u8>>>>,
}

impl CachedFile {
    /// Creates a handle that has no content yet. Does no I/O.
    pub(crate) fn new(path: PathBuf) -> CachedFile {
        CachedFile {
            path,
            content: Arc::default(),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Accepts the file as it is on the disk. An unreadable file counts as absent.
    pub(crate) fn load(&self) {
        let mut cached = self.content.lock();
        *cached = fs::read(&self.path).ok();
    }

    /// Returns the content in memory or, without any, that on the disk. `None` means no file.
    pub(crate) fn read(&self) -> io::Result<Option<Vec<u8>>> {
        let cached = self.content.lock().clone();
        match cached {
            Some(content) => Ok(Some(content)),
            None => files::if_exists(fs::read(&self.path)),
        }
    }

    /// Replaces the file atomically and durably, unless it already has this content.
    pub(crate) fn write(&self, content: Vec<u8>) -> io::Result<()> {
        self.write_locked(&mut self.content.lock(), content)
    }

    /// Sets the keys that `part` serializes in a file that holds a JSON object, and keeps all other
    /// keys. Each owner of some keys can thus save them without undoing another's change. Content
    /// that is no JSON object is replaced.
    pub(crate) fn merge(&self, part: &impl Serialize) -> io::Result<()> {
        let part: Map<String, Value> = serde_json::from_value(serde_json::to_value(part)?)?;

        let mut cached = self.content.lock();
        let old = cached.clone().or_else(|| fs::read(&self.path).ok());
        let mut object: Map<String, Value> =
            serde_json::from_slice(&old.unwrap_or_default()).unwrap_or_default();
        object.extend(part);
        self.write_locked(&mut cached, serde_json::to_vec_pretty(&object)?)
    }

    fn write_locked(&self, cached: &mut Option<Vec<u8>>, content: Vec<u8>) -> io::Result<()> {
        if !has_content(&self.path, &content).unwrap_or(false) {
            files::replace(&self.path, &content, MODE)?;
        }
        *cached = Some(content);
        Ok(())
    }

    /// Returns the content in memory, if any, and repairs the file if it differs.
    pub(crate) fn repair(&self, repairs: &mut Repairs) -> Option<Vec<u8>> {
        let cached = self.content.lock();
        repairs.repair(&self.path, cached.as_ref()?, MODE);
        cached.clone()
    }
}

/// The files that were found to be damaged or missing.
#[derive(Debug, Clone, Default)]
pub(crate) struct Repairs {
    /// The files that were rewritten.
    pub repaired: BTreeSet<PathBuf>,
    /// The files that are still damaged, each with the error of the attempt to rewrite it.
    pub failed: BTreeMap<PathBuf, String>,
}

impl Repairs {
    /// Adds the result of a later check of the same files.
    pub(crate) fn update(&mut self, later: Repairs) {
        self.repaired.extend(later.repaired);
        self.failed = later.failed;
    }

    /// Rewrites the file at `path` unless it has `content`. The caller must keep the file's other
    /// writers out.
    pub(crate) fn repair(&mut self, path: &Path, content: &[u8], mode: u32) {
        match has_content(path, content) {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) if FailureKind::of_io(&error) == FailureKind::Corruption => {}
            // Other errors, such as a lack of file descriptors, say nothing about the file.
            Err(_) => return,
        }

        match files::replace(path, content, mode) {
            Ok(()) => {
                tracing::warn!(path = %path.display(), "rewrote damaged file from memory");
                self.repaired.insert(path.to_owned());
            }
            Err(error) => {
                tracing::error!(path = %path.display(), %error, "cannot rewrite damaged file");
                self.failed.insert(path.to_owned(), error.to_string());
            }
        }
    }
}

fn has_content(path: &Path, content: &[u8]) -> io::Result<bool> {
    if !fs::metadata(path)?.is_file() {
        return Ok(false);
    }

    let mut stored = Vec::new();
    let limit = content.len() as u64 + 1;
    File::open(path)?.take(limit).read_to_end(&mut stored)?;
    Ok(stored == content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_merges_keep_each_others_keys() {
        let temp = tempfile::tempdir().unwrap();
        let file = CachedFile::new(temp.path().join("node.json"));
        fs::write(file.path(), r#"{"untouched": true}"#).unwrap();

        std::thread::scope(|scope| {
            for key in ["a", "b"] {
                let file = file.clone();
                scope.spawn(move || {
                    for count in 1..=10 {
                        file.merge(&BTreeMap::from([(key, count)])).unwrap();
                    }
                });
            }
        });

        let stored: Value = serde_json::from_slice(&fs::read(file.path()).unwrap()).unwrap();
        assert_eq!(
            stored,
            serde_json::json!({"a": 10, "b": 10, "untouched": true})
        );
    }

    #[test]
    fn failed_repair_returns_the_content_and_is_tried_again() {
        let temp = tempfile::tempdir().unwrap();
        let file = CachedFile::new(temp.path().join("node.json"));
        let mut repairs = Repairs::default();
        file.write(b"{}".to_vec()).unwrap();
        file.repair(&mut repairs);
        assert!(repairs.repaired.is_empty(), "{repairs:?}");

        // A file cannot be renamed over a directory.
        fs::remove_file(file.path()).unwrap();
        fs::create_dir(file.path()).unwrap();
        assert_eq!(file.repair(&mut repairs).unwrap(), b"{}");
        assert!(repairs.failed.contains_key(file.path()));

        fs::remove_dir(file.path()).unwrap();
        let mut later = Repairs::default();
        file.repair(&mut later);
        repairs.update(later);
        assert!(repairs.failed.is_empty() && repairs.repaired.contains(file.path()));
        assert_eq!(fs::read(file.path()).unwrap(), b"{}");
    }

    #[test]
    fn memory_overrides_a_damaged_or_missing_file() {
        let temp = tempfile::tempdir().unwrap();
        let file = CachedFile::new(temp.path().join("node.json"));
        assert_eq!(file.read().unwrap(), None);
        file.write(b"{}".to_vec()).unwrap();

        for damage in [Some("{]"), Some("{"), Some("{}\0"), None] {
            match damage {
                Some(content) => fs::write(file.path(), content).unwrap(),
                None => fs::remove_file(file.path()).unwrap(),
            }
            assert_eq!(file.read().unwrap().unwrap(), b"{}", "{damage:?}");
            file.repair(&mut Repairs::default());
            assert_eq!(fs::read(file.path()).unwrap(), b"{}", "{damage:?}");
        }
    }

    #[test]
    fn inaccessible_file_is_replaced_by_a_write_but_not_by_a_repair() {
        let temp = tempfile::tempdir().unwrap();
        let file = CachedFile::new(temp.path().join("node.json"));
        std::os::unix::fs::symlink(file.path(), file.path()).unwrap();

        Repairs::default().repair(file.path(), b"{}", MODE);
        assert!(file.path().is_symlink());

        file.write(b"{}".to_vec()).unwrap();
        assert_eq!(fs::read(file.path()).unwrap(), b"{}");
        let mode = std::os::unix::fs::MetadataExt::mode(&file.path().metadata().unwrap());
        assert_eq!(mode & 0o777, 0o600);
    }
}
