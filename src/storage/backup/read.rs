//! Looking at backups: which there are, what one holds, whether it is whole.

use std::path::{Path, PathBuf};
use std::{fs, io};

use zeroize::Zeroizing;

use super::cipher::{Cipher, Passphrase};
use super::files::{self, Meter};
use super::manifest::{FileEntry, Head, Label, Manifest};
use super::name::BackupName;
use super::{BackupError, Observer, Progress, Step};

/// Backups of a directory that are looked at; whoever keeps more does not use this list.
const LISTED_MAX: usize = 10_000;
/// Largest file that is read into memory.
const SMALL_BYTES_MAX: u64 = 1 << 20;

/// A backup whose list of files has been read. Its files are looked at by [`Backup::verify`].
pub struct Backup {
    path: PathBuf,
    label: Label,
    manifest: Manifest,
    cipher: Option<Cipher>,
}

impl Backup {
    /// Opens a finished backup. `passphrase` is needed if it is sealed.
    pub fn open(path: &Path, passphrase: Option<&Passphrase>) -> Result<Backup, BackupError> {
        if !path.is_dir() {
            return Err(BackupError::Incomplete {
                path: path.to_owned(),
                reason: "there is no such directory".to_owned(),
            });
        }
        let (label, manifest, cipher) = Head::read(path)?.open(path, passphrase)?;
        Ok(Backup::of_parts(path, label, manifest, cipher))
    }

    pub(super) fn of_parts(
        path: &Path,
        label: Label,
        manifest: Manifest,
        cipher: Option<Cipher>,
    ) -> Backup {
        Backup {
            path: path.to_owned(),
            label,
            manifest,
            cipher,
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn label(&self) -> &Label {
        &self.label
    }

    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Reads every file and compares it with the list.
    pub fn verify(&self, observe: Observer<'_>) -> Result<(), BackupError> {
        let mut meter = Meter {
            observe,
            progress: Progress {
                step: Step::Verifying,
                bytes_done: 0,
                bytes_total: self.label.bytes,
            },
        };
        for number in 0..self.manifest.files.len() {
            self.read(number, &mut meter, |_| Ok(()))?;
        }
        Ok(())
    }

    /// Reads one file, by its place in the list; what `take` got is right only if there was no error.
    pub(super) fn read(
        &self,
        number: usize,
        meter: &mut Meter<'_>,
        take: impl FnMut(&[u8]) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let Some(entry) = self.manifest.files.get(number) else {
            return Ok(());
        };
        let cipher = self.cipher.as_ref();
        files::read(&self.path, number as u32 + 1, entry, cipher, meter, take)
    }

    /// The content of a small file, such as the node key.
    pub fn small_file(&self, path: &str) -> Result<Zeroizing<Vec<u8>>, BackupError> {
        let is_it = |entry: &FileEntry| entry.path == path && entry.bytes <= SMALL_BYTES_MAX;
        let Some(number) = self.manifest.files.iter().position(is_it) else {
            return Err(BackupError::damaged(&self.path, path, "it is not listed"));
        };
        let mut content = Zeroizing::new(Vec::new());
        let mut meter = Meter {
            observe: &mut |_| std::ops::ControlFlow::Continue(()),
            progress: Progress {
                step: Step::Verifying,
                bytes_done: 0,
                bytes_total: 0,
            },
        };
        self.read(number, &mut meter, |piece| {
            content.extend_from_slice(piece);
            Ok(())
        })?;
        Ok(content)
    }
}

/// A directory that bears the name of a backup.
#[derive(Debug, Clone)]
pub struct Listed {
    pub path: PathBuf,
    pub name: BackupName,
    pub seen: Seen,
}

/// What a look into it shows, without reading its files.
#[derive(Debug, Clone)]
pub enum Seen {
    /// It is finished. The manifest is missing if it is sealed.
    Complete {
        label: Box<Label>,
        manifest: Option<Box<Manifest>>,
    },
    /// It is being written, or was never finished.
    Partial,
    /// It cannot be used, and why.
    Unusable(String),
}

impl Listed {
    pub fn is_complete(&self) -> bool {
        matches!(self.seen, Seen::Complete { .. })
    }
}

/// The backups in a directory, oldest first. A missing directory has none; what bears another name is left out.
pub fn list(directory: &Path) -> Result<Vec<Listed>, BackupError> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other.map_err(BackupError::io("list", directory))?,
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.map_err(BackupError::io("list", directory))?;
        let name = BackupName::parse(&entry.file_name().to_string_lossy());
        let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
        if let (Some(name), true) = (name, is_dir) {
            names.push((name, entry.path()));
        }
        if names.len() > LISTED_MAX {
            return Err(BackupError::Directory {
                path: directory.to_owned(),
                reason: "holds too many backups",
            });
        }
    }
    names.sort_by(|(a, _), (b, _)| (a.begun, &a.node_id).cmp(&(b.begun, &b.node_id)));
    Ok(names
        .into_iter()
        .map(|(name, path)| Listed {
            seen: match name.partial {
                true => Seen::Partial,
                false => look(&path),
            },
            name,
            path,
        })
        .collect())
}

fn look(path: &Path) -> Seen {
    match Head::read(path) {
        Ok(head) => Seen::Complete {
            manifest: head.plain_manifest().cloned().map(Box::new),
            label: Box::new(head.label),
        },
        Err(error) => Seen::Unusable(error.to_string()),
    }
}
