//! File names and encryption of an Engine's raft directory.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use swarm_manager::identity::DekHeaders;
use swarm_manager::identity::keys::dek::{self, Dek, RecordError};

/// The suffixes that successive Docker versions gave the `wal` and `snap` directories, newest
/// first. Only the newest layout is encrypted.
const LAYOUT_SUFFIXES: [&str; 3] = ["-v3-encrypted", "-v3", ""];
/// The maximum size of a protobuf message, and so of a snapshot file.
const FILE_BYTES_MAX: u64 = 2 << 30;

/// Invalid or missing raft data.
#[derive(Debug, thiserror::Error)]
#[error(
    "{} is corrupt{}: {reason}; stop the Engine and copy the directory again, or use that of \
     another manager",
    .file.display(),
    .offset.map_or_else(String::new, |offset| format!(" at offset {offset}"))
)]
pub struct Corruption {
    pub file: PathBuf,
    pub offset: Option<u64>,
    pub reason: String,
}

impl Corruption {
    pub(super) fn new(file: &Path, reason: impl ToString) -> Corruption {
        Corruption {
            file: file.to_owned(),
            offset: None,
            reason: reason.to_string(),
        }
    }

    pub(super) fn at(file: &Path, offset: usize, reason: impl ToString) -> Corruption {
        Corruption {
            offset: Some(offset as u64),
            ..Corruption::new(file, reason)
        }
    }
}

/// Returns whether a Docker Engine or SwarmKit wrote this directory. Only `swarmd` writes
/// `raft/FORMAT`.
pub fn is_docker_directory(dir: &Path) -> bool {
    (has_log(dir) || dir.join("docker-state.json").exists()) && !dir.join("raft/FORMAT").exists()
}

/// Returns whether an Engine's swarm directory has a raft log, as that of a manager does.
pub(super) fn has_log(dir: &Path) -> bool {
    LAYOUT_SUFFIXES
        .iter()
        .any(|layout| dir.join(format!("raft/wal{layout}")).is_dir())
}

/// A directory of raft log segments or snapshots.
pub(super) struct RaftFiles {
    pub dir: PathBuf,
    /// `(sequence number, raft index, path)` for segments, or `(term, raft index, path)` for
    /// snapshots, in ascending order.
    pub files: Vec<(u64, u64, PathBuf)>,
    /// The data encryption keys, or `None` in an unencrypted layout.
    keys: Option<Vec<Dek>>,
}

impl RaftFiles {
    /// Lists the files of `kind`, which is `wal` or `snap`. A missing directory counts as empty.
    pub fn list(root: &Path, kind: &str, deks: &DekHeaders) -> anyhow::Result<RaftFiles> {
        let dirs = LAYOUT_SUFFIXES.map(|layout| root.join(format!("raft/{kind}{layout}")));
        let layout = dirs.iter().position(|dir| dir.exists()).unwrap_or(0);
        let dir = dirs[layout].clone();

        let context = || format!("cannot list {}", dir.display());
        let mut files = Vec::new();
        if dir.try_exists().with_context(context)? {
            for entry in fs::read_dir(&dir).with_context(context)? {
                files.extend(parse_name(entry.with_context(context)?.path(), kind));
            }
        }
        files.sort();

        let keys =
            (layout == 0).then(|| deks.current.iter().chain(&deks.pending).cloned().collect());
        Ok(RaftFiles { dir, files, keys })
    }

    /// Decrypts the data of an entry or snapshot. During a key rotation either key may apply.
    pub fn decrypt(&self, data: Vec<u8>) -> Result<Vec<u8>, RecordError> {
        let Some(keys) = &self.keys else {
            return Ok(data);
        };
        let plain = keys
            .iter()
            .find_map(|key| dek::open(&data, Some(key.as_bytes())).ok());
        plain
            .map(|mut plain| std::mem::take(&mut *plain))
            .ok_or(RecordError::WrongKeyOrCorrupt)
    }
}

/// Splits a name of the form `HEX-HEX.extension` into its numbers.
fn parse_name(path: PathBuf, extension: &str) -> Option<(u64, u64, PathBuf)> {
    let name = path.file_name()?.to_str()?;
    let stem = name.strip_suffix(extension)?.strip_suffix('.')?;
    let (first, second) = stem.split_once('-')?;
    let [first, second] = [first, second].map(|number| u64::from_str_radix(number, 16).ok());
    Some((first?, second?, path))
}

/// Returns the size of a file. Fails unless it is a regular file of at most `FILE_BYTES_MAX`.
pub(super) fn checked_size(path: &Path) -> anyhow::Result<usize> {
    let metadata = fs::metadata(path).with_context(|| format!("cannot read {}", path.display()))?;
    ensure!(
        metadata.is_file() && metadata.len() <= FILE_BYTES_MAX,
        Corruption::new(path, "not a regular file of at most 2 GiB")
    );
    Ok(usize::try_from(metadata.len())?)
}

pub(super) fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    checked_size(path)?;
    fs::read(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Rejects an index or term that no cluster can reach, so that adding to it cannot overflow.
pub(super) fn check_index_or_term(value: u64) -> anyhow::Result<u64> {
    ensure!(value < 1 << 62, "index or term {value} is out of range");
    Ok(value)
}
