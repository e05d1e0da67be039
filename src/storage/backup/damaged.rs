//! Copying the readable parts of a damaged backup, as the first step of its salvage.
//!
//! A restore stops at the first file that does not match the manifest. Here, every file is copied
//! as far as it can be read, and the damaged files are listed. The backup itself is only read.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write as _};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};
use serde::Deserialize as _;
use zeroize::Zeroizing;

use super::cipher::{
    CHUNK_BYTES, CHUNK_OVERHEAD_BYTES, ChunkPosition, Cipher, CipherParams, Passphrase,
};
use super::error::BackupError;
use super::files::{create, read_chunk};
use super::manifest::{BackupHeader, FileEntry, Manifest};
use super::paths;
use super::read::{Backup, NodeFiles, SMALL_FILE_BYTES_MAX};
use super::restore::check_rocksdb_version;
use crate::storage::db::active::FIRST_NUMBER;
use crate::storage::dir::files::{children, parent_of};
use crate::storage::dir::state_dir::{BACKUP_FILE, FILE_MODE, create_dir};
use crate::storage::failure::FailureKind;

/// The part of a damaged `BACKUP` file that is searched for the encryption parameters.
const HEADER_BYTES_MAX: u64 = 64 << 10;
/// The unit in which a read fails on a damaged disk.
const SECTOR_BYTES: u64 = 4096;

/// A backup of which any file may be damaged or missing.
pub(crate) struct DamagedBackup {
    path: PathBuf,
    /// The contents of the `BACKUP` file, unless that file is damaged.
    pub description: Option<(BackupHeader, Manifest)>,
    cipher: Option<Cipher>,
}

/// The result of [`DamagedBackup::extract`].
pub(crate) struct Extracted {
    pub node_files: NodeFiles,
    /// The relative paths of the files that are damaged or missing. The content of those files is
    /// not authenticated.
    pub damaged: Vec<String>,
}

#[derive(PartialEq)]
enum FileState {
    Intact,
    Damaged,
}

impl DamagedBackup {
    /// Opens a backup. `passphrase` is needed if the backup is encrypted.
    pub(crate) fn open(
        path: &Path,
        passphrase: Option<&Passphrase>,
    ) -> Result<DamagedBackup, BackupError> {
        let (description, cipher) = match Backup::open(path, passphrase) {
            Ok(backup) => {
                check_rocksdb_version(&backup)?;
                (Some((backup.header, backup.manifest)), backup.cipher)
            }
            Err(BackupError::Corrupt { .. } | BackupError::Incomplete { .. }) => {
                (None, recover_cipher(path, passphrase)?)
            }
            Err(error) => return Err(error),
        };
        Ok(DamagedBackup {
            path: path.to_owned(),
            description,
            cipher,
        })
    }

    pub(crate) fn is_sealed(&self) -> bool {
        self.cipher.is_some()
    }

    /// Writes the plaintext of the database to the new directory `target`. The node's files are
    /// only read into memory, because they hold the keys to that database.
    pub(crate) fn extract(&self, target: &Path) -> Result<Extracted, BackupError> {
        create_dir(target)?;
        let mut damaged = Vec::new();
        let mut node_files = NodeFiles::new();
        let files: Vec<(String, Option<&FileEntry>)> = match &self.description {
            Some((_, manifest)) => manifest
                .files
                .iter()
                .map(|entry| (entry.path.clone(), Some(entry)))
                .collect(),
            None => {
                damaged.push(BACKUP_FILE.to_owned());
                let names = list_files(&self.path).map_err(BackupError::io("list", &self.path))?;
                names.into_iter().map(|name| (name, None)).collect()
            }
        };

        // The cipher numbers the files from 1, because 0 is the manifest.
        for ((name, entry), number) in files.into_iter().zip(1..) {
            if entry.is_some_and(|entry| !entry.is_needed()) {
                continue;
            }
            let source = self.path.join(&name);
            let Some(input) = unless_damaged(File::open(&source), &source)? else {
                damaged.push(name);
                continue;
            };

            let state = if name.starts_with("raft/db/") {
                let path = target.join(&name);
                create_dir(parent_of(&path))?;
                let mut output = create(&path, FILE_MODE)?;
                self.read_file(input, &name, number, entry, |chunk| {
                    output
                        .write_all(chunk)
                        .map_err(BackupError::io("write", &path))
                })?
            } else {
                let mut content = Zeroizing::new(Vec::new());
                let state = self.read_file(input, &name, number, entry, |chunk| {
                    if (content.len() as u64) < SMALL_FILE_BYTES_MAX {
                        content.extend_from_slice(chunk);
                    }
                    Ok(())
                })?;
                if let Some(path) = paths::ALL.into_iter().find(|path| *path == name) {
                    node_files.insert(path, content);
                }
                state
            };
            if state == FileState::Damaged {
                damaged.push(name);
            }
        }
        Ok(Extracted {
            node_files,
            damaged,
        })
    }

    /// Streams the plaintext of a file to `sink`, including the parts that are damaged.
    fn read_file(
        &self,
        input: File,
        name: &str,
        number: u32,
        entry: Option<&FileEntry>,
        mut sink: impl FnMut(&[u8]) -> Result<(), BackupError>,
    ) -> Result<FileState, BackupError> {
        let source = self.path.join(name);
        let length = input
            .metadata()
            .map_err(BackupError::io("read", &source))?
            .len();
        let mut input = BufReader::new(SectorReader {
            file: input,
            offset: 0,
            length,
        });

        // Copy chunk by chunk. A chunk that fails authentication is decrypted anyway, since most of
        // its bytes may be intact.
        let stored_chunk_bytes = match self.cipher {
            Some(_) => CHUNK_BYTES + CHUNK_OVERHEAD_BYTES,
            None => CHUNK_BYTES,
        };
        let mut remaining = entry.map_or(usize::MAX, |entry| entry.bytes as usize);
        let mut hash = Context::new(&SHA256);
        let mut state = FileState::Intact;
        for chunk_index in 0.. {
            let (mut chunk, is_last) = read_chunk(&mut input, stored_chunk_bytes)
                .map_err(BackupError::io("read", &source))?;

            if let Some(cipher) = &self.cipher {
                let position = ChunkPosition {
                    file: number,
                    name,
                    chunk: chunk_index,
                    is_last,
                };
                // A failed authentication erases the chunk.
                let ciphertext = chunk.clone();
                if cipher.unseal(position, &mut chunk).is_none() {
                    state = FileState::Damaged;
                    chunk = ciphertext;
                    cipher.decrypt_unauthenticated(position, &mut chunk)?;
                }
            }

            // Ignore anything beyond the length that the manifest records.
            chunk.truncate(remaining);
            remaining -= chunk.len();
            hash.update(&chunk);
            sink(&chunk)?;
            if is_last || remaining == 0 {
                break;
            }
        }

        // The hash has the last word: if only an authentication tag is damaged, the content is
        // intact.
        Ok(match entry {
            Some(entry) if HEXLOWER.encode(hash.finish().as_ref()) == entry.sha256 => {
                FileState::Intact
            }
            Some(_) => FileState::Damaged,
            None => state,
        })
    }
}

/// A reader that returns zeros for a bad sector, so that the rest of the file is not lost with it.
struct SectorReader<F> {
    file: F,
    offset: u64,
    length: u64,
}

impl<F: FileExt> Read for SectorReader<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let sector_end = (self.offset + 1)
            .next_multiple_of(SECTOR_BYTES)
            .min(self.length);
        let wanted = buffer.len().min((sector_end - self.offset) as usize);
        let buffer = &mut buffer[..wanted];

        let count = match self.file.read_at(buffer, self.offset) {
            Err(error) if FailureKind::of_io(&error) == FailureKind::Corruption => {
                buffer.fill(0);
                wanted
            }
            result => result?,
        };
        self.offset += count as u64;
        Ok(count)
    }
}

/// Returns `None` for a missing file or a bad sector. Other errors, such as a lack of permission,
/// can be fixed and must not be taken for a loss.
fn unless_damaged<T>(result: io::Result<T>, path: &Path) -> Result<Option<T>, BackupError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if FailureKind::of_io(&error) == FailureKind::Corruption => Ok(None),
        Err(error) => Err(BackupError::io("read", path)(error)),
    }
}

/// Derives the cipher from a damaged `BACKUP` file. Returns `None` if the file has no readable
/// encryption parameters.
fn recover_cipher(
    backup: &Path,
    passphrase: Option<&Passphrase>,
) -> Result<Option<Cipher>, BackupError> {
    let path = backup.join(BACKUP_FILE);
    let mut content = Vec::new();
    let read =
        File::open(&path).and_then(|file| file.take(HEADER_BYTES_MAX).read_to_end(&mut content));
    unless_damaged(read, &path)?;

    let text = String::from_utf8_lossy(&content);
    let Some((_, json)) = text.split_once("\"sealing\":") else {
        return Ok(None);
    };
    let Ok(params) = CipherParams::deserialize(&mut serde_json::Deserializer::from_str(json))
    else {
        return Ok(None);
    };

    let passphrase = passphrase.ok_or_else(|| BackupError::NeedsPassphrase {
        path: backup.to_owned(),
    })?;
    Cipher::open(backup, &params, passphrase).map(Some)
}

/// Lists the files of a backup without its manifest. The order is the one in which a backup is
/// written, because a file's position is part of its nonce.
fn list_files(backup: &Path) -> io::Result<Vec<String>> {
    let sorted_files = |directory: &str| -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for path in children(&backup.join(directory))? {
            names.push(format!(
                "{directory}/{}",
                path.file_name().unwrap_or_default().display()
            ));
        }
        names.sort();
        Ok(names)
    };

    let mut names = sorted_files("certificates")?;
    names.extend(["node.json", "raft/FORMAT", "state.json"].map(String::from));
    names.extend(sorted_files(&format!("raft/db/{FIRST_NUMBER}"))?);
    names.push("raft/db/ACTIVE".to_owned());
    names.retain(|name| fs::metadata(backup.join(name)).is_ok_and(|file| file.is_file()));
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file of ones, whose second sector cannot be read.
    struct BadDisk;

    impl FileExt for BadDisk {
        fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
            if offset < 8192 && offset + buffer.len() as u64 > 4096 {
                return Err(io::Error::from_raw_os_error(libc::EIO));
            }
            buffer.fill(1);
            Ok(buffer.len())
        }

        fn write_at(&self, _buffer: &[u8], _offset: u64) -> io::Result<usize> {
            Err(io::ErrorKind::Unsupported.into())
        }
    }

    #[test]
    fn bad_sector_costs_only_its_own_bytes() {
        let mut reader = SectorReader {
            file: BadDisk,
            offset: 0,
            length: 10_000,
        };
        let mut content = Vec::new();
        reader.read_to_end(&mut content).unwrap();

        let mut expected = vec![1_u8; 10_000];
        expected[4096..8192].fill(0);
        assert!(content == expected);
    }

    #[test]
    fn error_that_can_be_fixed_is_not_taken_for_a_loss() {
        for (errno, is_loss) in [
            (libc::ENOENT, true),
            (libc::EIO, true),
            (libc::EACCES, false),
        ] {
            let result = Err::<(), _>(io::Error::from_raw_os_error(errno));
            let outcome = unless_damaged(result, Path::new("file"));
            assert_eq!(matches!(outcome, Ok(None)), is_loss, "{errno}");
        }
    }
}
