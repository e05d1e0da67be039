//! Single files on their way into a backup and out of it: hashed, sealed and opened as they pass.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};
use rustix::fs::{Advice, fadvise};

use super::cipher::{Cipher, PIECE_BYTES, PIECE_OVERHEAD_BYTES, Place};
use super::manifest::FileEntry;
use super::{BackupError, Observer, Progress, tell};
use crate::storage::state_dir::FILE_MODE;

/// Free space that stays on the file system of a manager at work: what it keeps for itself before it refuses
/// writes, the quarter more that it wants before it takes them again, and as much once more for the writes of
/// the meantime.
const RESERVE_BYTES: u64 = 256 << 20;

/// What goes into a file of a backup.
pub enum Content<'a> {
    Bytes(&'a [u8]),
    /// A file that nobody will ever write to: a second name for it does as well as a copy.
    Frozen(&'a Path),
}

/// Counts bytes and tells how far the work is.
pub struct Meter<'a> {
    pub observe: Observer<'a>,
    pub progress: Progress,
}

impl Meter<'_> {
    pub fn pass(&mut self, bytes: usize) -> Result<(), BackupError> {
        self.progress.bytes_done += bytes as u64;
        tell(self.observe, self.progress)
    }
}

/// Writes the files of one backup.
pub struct Writer<'a> {
    /// The directory that is being written.
    pub root: &'a Path,
    pub cipher: Option<&'a Cipher>,
    /// State directory of a manager at work.
    pub at_work: Option<&'a Path>,
    pub files: Vec<FileEntry>,
}

impl Writer<'_> {
    /// Writes one file, durably, and lists it.
    pub fn add(
        &mut self,
        path: &str,
        mode: u32,
        content: Content<'_>,
        meter: &mut Meter<'_>,
    ) -> Result<(), BackupError> {
        let target = self.root.join(path);
        let linked = match (&content, self.cipher) {
            (Content::Frozen(source), None) => fs::hard_link(source, &target).is_ok(),
            _ => false,
        };
        let (bytes, sha256) = match content {
            Content::Frozen(source) => {
                let file = File::open(source).map_err(BackupError::io("read", source))?;
                self.pass(path, &target, file, linked, meter)?
            }
            Content::Bytes(bytes) => self.pass(path, &target, bytes, false, meter)?,
        };
        self.files.push(FileEntry {
            path: path.to_owned(),
            bytes,
            sha256,
            mode,
        });
        Ok(())
    }

    /// Hashes what is read, and writes it unless it is there already. Returns length and hash.
    fn pass(
        &self,
        path: &str,
        target: &Path,
        mut source: impl Read,
        is_there: bool,
        meter: &mut Meter<'_>,
    ) -> Result<(u64, String), BackupError> {
        let mut file = match is_there {
            true => File::open(target).map_err(BackupError::io("read", target))?,
            false => create(target, FILE_MODE)?,
        };
        let mut hash = Context::new(&SHA256);
        let (mut bytes, mut number) = (0, 0);
        let mut piece = read_piece(&mut source, target)?;
        loop {
            let next = match piece.len() {
                PIECE_BYTES => read_piece(&mut source, target)?,
                _ => Vec::new(),
            };
            hash.update(&piece);
            bytes += piece.len() as u64;
            meter.pass(piece.len())?;
            if let (Some(cipher), false) = (self.cipher, is_there) {
                let place = Place {
                    file: self.files.len() as u32 + 1,
                    name: path,
                    piece: number,
                    is_last: next.is_empty(),
                };
                cipher.seal(place, &mut piece)?;
            }
            if !is_there {
                self.require_space(piece.len() as u64)?;
                file.write_all(&piece)
                    .map_err(BackupError::io("write", target))?;
            }
            number += 1;
            if next.is_empty() {
                break;
            }
            piece = next;
        }
        sync(&file).map_err(BackupError::io("sync", target))?;
        Ok((bytes, HEXLOWER.encode(hash.finish().as_ref())))
    }

    /// The manager must not run out of space because of its backup: its file system may be the one that is
    /// written to, and it cannot remove what the backup still reads.
    fn require_space(&self, bytes: u64) -> Result<(), BackupError> {
        match self.at_work {
            Some(state_dir) => require_reserve(state_dir, bytes),
            None => Ok(()),
        }
    }
}

/// Refuses if fewer than the reserve and `more` bytes are free beside a manager at work.
pub fn require_reserve(state_dir: &Path, more: u64) -> Result<(), BackupError> {
    let (free, needed) = (free_bytes(state_dir)?, RESERVE_BYTES.saturating_add(more));
    match free < needed {
        true => Err(no_space(state_dir, free, needed)),
        false => Ok(()),
    }
}

/// Not enough room in a directory.
pub fn no_space(dir: &Path, free: u64, needed: u64) -> BackupError {
    BackupError::NoSpace {
        dir: dir.display().to_string(),
        free_mib: free >> 20,
        needed_mib: needed.div_ceil(1 << 20),
    }
}

/// Bytes that this user may still write beside a path.
pub fn free_bytes(path: &Path) -> Result<u64, BackupError> {
    crate::storage::files::free_bytes(path)
        .map_err(BackupError::io("ask for the free space of", path))
}

/// Creates a file that is not there yet.
pub fn create(path: &Path, mode: u32) -> Result<File, BackupError> {
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)
        .map_err(BackupError::io("create", path))?;
    // The mode given at creation passes through the umask.
    file.set_permissions(fs::Permissions::from_mode(mode))
        .map_err(BackupError::io("set the mode of", path))?;
    Ok(file)
}

/// Makes a file durable, and has it read from the disk the next time.
pub fn sync(file: &File) -> io::Result<()> {
    file.sync_all()?;
    // Without effect on file systems that live in memory.
    let _ = fadvise(file, 0, None, Advice::DontNeed);
    Ok(())
}

/// Up to [`PIECE_BYTES`]; fewer at the end only.
fn read_piece(source: &mut impl Read, of: &Path) -> Result<Vec<u8>, BackupError> {
    read_up_to(source, PIECE_BYTES).map_err(BackupError::io("read", of))
}

fn read_up_to(source: &mut impl Read, bytes: usize) -> io::Result<Vec<u8>> {
    let mut piece = Vec::with_capacity(bytes);
    source.take(bytes as u64).read_to_end(&mut piece)?;
    Ok(piece)
}

/// Reads a file of a backup piece by piece, opened, and compares it with what the list says of it. `number`
/// counts from 1. Nothing that `take` got may be used before this has returned without an error.
pub fn read(
    backup: &Path,
    number: u32,
    entry: &FileEntry,
    cipher: Option<&Cipher>,
    meter: &mut Meter<'_>,
    mut take: impl FnMut(&[u8]) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let damaged = |reason: String| BackupError::damaged(backup, &entry.path, reason);
    let path = backup.join(&entry.path);
    let mut file = match File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(damaged("it is missing".into()));
        }
        other => other.map_err(BackupError::io("read", &path))?,
    };
    let step = match cipher {
        Some(_) => PIECE_BYTES + PIECE_OVERHEAD_BYTES,
        None => PIECE_BYTES,
    };
    let read = |file: &mut File| read_up_to(file, step).map_err(BackupError::io("read", &path));
    let mut hash = Context::new(&SHA256);
    let (mut bytes, mut piece_number) = (0, 0);
    let mut piece = read(&mut file)?;
    loop {
        let next = match piece.len() == step {
            true => read(&mut file)?,
            false => Vec::new(),
        };
        if let Some(cipher) = cipher {
            let place = Place {
                file: number,
                name: &entry.path,
                piece: piece_number,
                is_last: next.is_empty(),
            };
            cipher
                .unseal(place, &mut piece)
                .ok_or_else(|| damaged(format!("the seal of piece {piece_number} is broken")))?;
        }
        hash.update(&piece);
        bytes += piece.len() as u64;
        if bytes > entry.bytes {
            return Err(damaged(format!("it is longer than {} bytes", entry.bytes)));
        }
        take(&piece)?;
        meter.pass(piece.len())?;
        piece_number += 1;
        if next.is_empty() {
            break;
        }
        piece = next;
    }
    if bytes != entry.bytes {
        return Err(damaged(format!(
            "it has {bytes} bytes instead of {}",
            entry.bytes
        )));
    }
    match HEXLOWER.encode(hash.finish().as_ref()) == entry.sha256 {
        true => Ok(()),
        false => Err(damaged("its SHA-256 is not the listed one".into())),
    }
}
