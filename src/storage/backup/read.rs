//! Listing, opening and verifying backups.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use zeroize::Zeroizing;

use super::cipher::{Cipher, Passphrase};
use super::error::BackupError;
use super::files::StoredFile;
use super::manifest::{BackupHeader, FileEntry, Manifest, ManifestFile, Origin, host_name};
use super::name::BackupName;
use super::paths;
use super::progress::{Observer, ProgressMeter, Step};
use crate::storage::dir::files::if_exists;
use crate::storage::dir::remedy::PACKAGED_DIR;

/// A marker file in each backup that the schedule has made. It is not a field of the header,
/// because earlier versions could not decrypt a backup whose header has a field unknown to them.
pub(super) const SCHEDULED_FILE: &str = "SCHEDULED";
/// Maximum number of backups in a listed directory.
const LISTED_MAX: usize = 10_000;
/// Largest file that is read into memory.
pub(super) const SMALL_FILE_BYTES_MAX: u64 = 1 << 20;

/// The contents of the files outside the database, by their [`paths`].
pub(crate) type NodeFiles = BTreeMap<&'static str, Zeroizing<Vec<u8>>>;

/// A backup with a validated manifest. Use [`Backup::verify`] to check its files.
#[derive(Debug)]
pub struct Backup {
    pub path: PathBuf,
    pub header: BackupHeader,
    pub origin: Option<Origin>,
    pub manifest: Manifest,
    pub(super) cipher: Option<Cipher>,
}

impl Backup {
    /// Opens a finished backup. `passphrase` is needed if the backup is encrypted.
    pub fn open(path: &Path, passphrase: Option<&Passphrase>) -> Result<Backup, BackupError> {
        if !path.is_dir() {
            return Err(BackupError::Incomplete {
                path: path.to_owned(),
                reason: "there is no such directory".to_owned(),
            });
        }

        let file = ManifestFile::read(path)?;
        let origin = file.origin();
        let (header, manifest, cipher) = file.open(path, passphrase)?;
        Ok(Backup {
            path: path.to_owned(),
            header,
            origin,
            manifest,
            cipher,
        })
    }

    /// Returns whether the backup is encrypted with a passphrase.
    pub fn is_sealed(&self) -> bool {
        self.cipher.is_some()
    }

    /// Checks every file that a restore needs against the manifest.
    pub fn verify(&self, observe: Observer<'_>) -> Result<(), BackupError> {
        let mut meter = ProgressMeter::new(observe, Step::Verifying, self.manifest.needed_bytes());
        for (number, _) in self.manifest.needed_files() {
            self.read(number, &mut meter, |_| Ok(()))?;
        }
        Ok(())
    }

    /// Streams the plaintext of `manifest.files[number]` to `sink`, and checks it against that
    /// entry. Do not trust the data until this returns `Ok`.
    pub(super) fn read(
        &self,
        number: usize,
        meter: &mut ProgressMeter<'_>,
        mut sink: impl FnMut(&[u8]) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let entry = &self.manifest.files[number];
        let file = StoredFile {
            root: &self.path,
            cipher: self.cipher.as_ref(),
            number,
            path: &entry.path,
        };

        let mut bytes = 0;
        let sha256 = file.read(|chunk| {
            // Stop at the recorded length, so that an oversized file cannot flood the sink.
            bytes += chunk.len() as u64;
            if bytes > entry.bytes {
                return Err(file.corrupt(format!("file is longer than {} bytes", entry.bytes)));
            }
            sink(chunk)?;
            meter.advance(chunk.len())
        })?;

        if bytes != entry.bytes {
            let reason = format!("file has {bytes} bytes instead of {}", entry.bytes);
            return Err(file.corrupt(reason));
        }
        if sha256 != entry.sha256 {
            return Err(file.corrupt("SHA-256 mismatch"));
        }
        Ok(())
    }

    /// Reads the files outside the database into memory.
    pub(crate) fn read_node_files(&self) -> Result<NodeFiles, BackupError> {
        let mut files = NodeFiles::new();
        for path in paths::ALL {
            if self
                .manifest
                .needed_files()
                .any(|(_, entry)| entry.path == path)
            {
                files.insert(path, self.read_small_file(path)?);
            }
        }
        Ok(files)
    }

    /// Reads a small file, such as the node key, into memory.
    pub fn read_small_file(&self, path: &str) -> Result<Zeroizing<Vec<u8>>, BackupError> {
        let matches = |entry: &FileEntry| entry.path == path && entry.bytes <= SMALL_FILE_BYTES_MAX;
        let Some(number) = self.manifest.files.iter().position(matches) else {
            let reason = "not in the manifest";
            return Err(BackupError::corrupt(&self.path, path, reason));
        };

        let mut content = Zeroizing::new(Vec::new());
        let mut ignore_progress = |_| std::ops::ControlFlow::Continue(());
        let mut meter = ProgressMeter::new(&mut ignore_progress, Step::Verifying, 0);
        self.read(number, &mut meter, |chunk| {
            content.extend_from_slice(chunk);
            Ok(())
        })?;
        Ok(content)
    }
}

/// An entry in a backup listing.
#[derive(Debug, Clone)]
pub struct ListedBackup {
    pub path: PathBuf,
    pub name: BackupName,
    pub status: BackupStatus,
    /// Whether the schedule has made it. Only such a backup is ever deleted.
    pub is_scheduled: bool,
}

/// A backup's status, judging by its directory name and its manifest file (`BACKUP`).
#[derive(Debug, Clone)]
pub enum BackupStatus {
    /// Finished. `manifest` is `None` if the backup is encrypted.
    Complete {
        header: Box<BackupHeader>,
        origin: Option<Origin>,
        manifest: Option<Box<Manifest>>,
    },
    /// In progress or interrupted.
    Partial,
    /// Corrupt or incompatible, with the reason.
    Unusable(String),
}

impl ListedBackup {
    pub(crate) fn is_complete(&self) -> bool {
        matches!(self.status, BackupStatus::Complete { .. })
    }
}

/// A manager, as the author of backups. It changes and deletes only those that it has written.
///
/// A backup's name does not say that, because a restored manager keeps the node ID. It may run
/// beside the original, as in a drill, and be given the same directory. But a restore starts a new
/// epoch, and two managers cannot have the same state directory on one host. A manager whose state
/// has moved thus keeps its backups, and so does one that was recovered or restored in place.
#[derive(Debug, Clone)]
pub struct Author {
    pub(crate) node_id: String,
    host: String,
    state_dir: String,
    /// `None` if it is unknown.
    epoch: Option<u64>,
}

impl Author {
    /// Describes the manager with `state_dir` on this host.
    pub(crate) fn new(node_id: &str, state_dir: &Path, epoch: Option<u64>) -> Author {
        Author {
            node_id: node_id.to_owned(),
            host: host_name(),
            state_dir: state_dir.to_string_lossy().into_owned(),
            epoch,
        }
    }

    /// Returns whether this manager has written the finished `backup`. Without a readable origin,
    /// the name decides, or a damaged backup would never expire.
    pub(crate) fn has_written(&self, backup: &ListedBackup) -> bool {
        let may_be_own = match &backup.status {
            BackupStatus::Complete { origin, .. } => {
                origin.as_ref().is_none_or(|origin| self.has_origin(origin))
            }
            BackupStatus::Unusable(_) => true,
            BackupStatus::Partial => false,
        };
        may_be_own && backup.name.node_id == self.node_id
    }

    fn has_origin(&self, origin: &Origin) -> bool {
        // Earlier versions did not record the state directory, which few hosts change.
        let has_same_dir = || match &origin.state_dir {
            Some(recorded) => *recorded == self.state_dir,
            None => {
                let packaged = Path::new(PACKAGED_DIR);
                let resolved = packaged.canonicalize().unwrap_or(packaged.to_owned());
                [packaged, resolved.as_path()].contains(&Path::new(&self.state_dir))
            }
        };
        self.epoch == Some(origin.epoch) || (origin.host == self.host && has_same_dir())
    }
}

/// Lists the backups in a directory, oldest first. A missing directory counts as empty.
pub fn list(directory: &Path) -> Result<Vec<ListedBackup>, BackupError> {
    let mut backups = Vec::new();
    for (name, path) in list_names(directory)? {
        crate::runtime::Progress::report();
        let status = read_status(&name, &path);
        let is_scheduled = path.join(SCHEDULED_FILE).exists();
        backups.push(ListedBackup {
            path,
            name,
            status,
            is_scheduled,
        });
    }
    Ok(backups)
}

/// Returns the names and paths of the backups that [`list`] returns, without reading their files.
pub(crate) fn list_names(directory: &Path) -> Result<Vec<(BackupName, PathBuf)>, BackupError> {
    let entries = if_exists(fs::read_dir(directory)).map_err(BackupError::io("list", directory))?;
    let mut backups = Vec::new();
    for entry in entries.into_iter().flatten() {
        let entry = entry.map_err(BackupError::io("list", directory))?;
        if let Some(name) = BackupName::parse(&entry.file_name().to_string_lossy())
            && entry.file_type().is_ok_and(|kind| kind.is_dir())
        {
            backups.push((name, entry.path()));
        }
        if backups.len() > LISTED_MAX {
            return Err(BackupError::InvalidBackupDir {
                path: directory.to_owned(),
                reason: "holds too many backups",
            });
        }
    }

    backups.sort_by(|(a, _), (b, _)| (a.started_at, &a.node_id).cmp(&(b.started_at, &b.node_id)));
    Ok(backups)
}

fn read_status(name: &BackupName, path: &Path) -> BackupStatus {
    if name.partial {
        return BackupStatus::Partial;
    }
    match ManifestFile::read(path) {
        Ok(manifest_file) => BackupStatus::Complete {
            origin: manifest_file.origin(),
            manifest: manifest_file.manifest.map(Box::new),
            header: Box::new(manifest_file.header),
        },
        Err(error) => BackupStatus::Unusable(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_of_another_epoch_belongs_only_to_the_manager_in_its_place() {
        let here = &*host_name();
        for (name, own_dir, host, state_dir, epoch, expected) in [
            ("moved to another host", "/a", "other", Some("/b"), 1, true),
            ("recovered in place", "/a", here, Some("/a"), 2, true),
            ("drill on this host", "/a", here, Some("/b"), 2, false),
            ("drill on another host", "/a", "other", Some("/a"), 2, false),
            ("upgraded", "/a", here, None, 1, true),
            ("upgraded and recovered", PACKAGED_DIR, here, None, 2, true),
            (
                "drill beside an earlier version",
                "/a",
                here,
                None,
                2,
                false,
            ),
        ] {
            let origin = Origin {
                host: host.to_owned(),
                state_dir: state_dir.map(str::to_owned),
                epoch,
            };
            let author = Author::new("node", Path::new(own_dir), Some(1));
            assert_eq!(author.has_origin(&origin), expected, "{name}");
        }
    }
}
