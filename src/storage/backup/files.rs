//! Streaming copies of files into a backup, with encryption, and their verification.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;
use std::sync::mpsc;

use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};

use super::cipher::{CHUNK_BYTES, CHUNK_OVERHEAD_BYTES, ChunkPosition, Cipher};
use super::error::BackupError;
use super::manifest::FileEntry;
use super::progress::{Observer, ProgressMeter, Step};
use crate::storage::dir::files::{create_new, if_exists};
use crate::storage::dir::space::Allowance;
use crate::storage::dir::state_dir::{self, FILE_MODE, StateDirError};
use crate::storage::external::file::ExternalFile;

/// Free space to preserve on a running manager's disk: the manager's threshold for resuming writes
/// after a full disk, plus headroom for writes during a backup or a plan.
pub(crate) const RESERVE_BYTES: u64 = 256 << 20;
/// The part of [`RESERVE_BYTES`] without that headroom. A backup that has been found to fit goes on
/// until only this much is free.
pub(crate) const RESERVE_BYTES_MIN: u64 = 128 << 20;

/// The source of a backup file.
pub(crate) enum Content<'a> {
    Bytes(&'a [u8]),
    File(&'a Path),
}

impl Content<'_> {
    fn open(&self) -> io::Result<Box<dyn BufRead + '_>> {
        Ok(match self {
            Content::Bytes(bytes) => Box::new(*bytes),
            Content::File(path) => Box::new(BufReader::new(File::open(path)?)),
        })
    }
}

/// A file that a backup is to have.
pub(crate) struct Original<'a> {
    /// Relative to the backup.
    pub path: String,
    /// Only recorded, for the restore.
    pub mode: u32,
    pub content: Content<'a>,
}

impl Original<'_> {
    fn read_error(&self, error: io::Error) -> BackupError {
        let path = match self.content {
            Content::Bytes(_) => Path::new(&self.path),
            Content::File(path) => path,
        };
        BackupError::io("read", path)(error)
    }
}

/// A file in a backup.
pub(super) struct StoredFile<'a> {
    /// The backup's directory.
    pub root: &'a Path,
    pub cipher: Option<&'a Cipher>,
    /// Its position in the manifest.
    pub number: usize,
    pub path: &'a str,
}

impl StoredFile<'_> {
    pub(super) fn corrupt(&self, reason: impl ToString) -> BackupError {
        BackupError::corrupt(self.root, self.path, reason)
    }

    /// A chunk is sealed with its position, so that chunks cannot be reordered or cut off unnoticed.
    fn position(&self, chunk: u64, is_last: bool) -> ChunkPosition<'_> {
        ChunkPosition {
            // File 0 is the manifest.
            file: self.number as u32 + 1,
            name: self.path,
            chunk,
            is_last,
        }
    }

    /// Streams the plaintext to `sink`, and returns its SHA-256.
    pub(super) fn read(
        &self,
        mut sink: impl FnMut(&[u8]) -> Result<(), BackupError>,
    ) -> Result<String, BackupError> {
        let path = self.root.join(self.path);
        let file = if_exists(ExternalFile::open(&path)).map_err(BackupError::io("read", &path))?;
        let mut file = BufReader::new(file.ok_or_else(|| self.corrupt("file is missing"))?);

        let stored_chunk_bytes = match self.cipher {
            Some(_) => CHUNK_BYTES + CHUNK_OVERHEAD_BYTES,
            None => CHUNK_BYTES,
        };
        let mut hash = Context::new(&SHA256);
        for index in 0.. {
            let (mut chunk, is_last) = read_chunk(&mut file, stored_chunk_bytes)
                .map_err(BackupError::io("read", &path))?;
            if let Some(cipher) = self.cipher {
                let opened = cipher.unseal(self.position(index, is_last), &mut chunk);
                let reason = || format!("authentication failed for chunk {index}");
                opened.ok_or_else(|| self.corrupt(reason()))?;
            }

            hash.update(&chunk);
            sink(&chunk)?;
            if is_last {
                break;
            }
        }
        Ok(HEXLOWER.encode(hash.finish().as_ref()))
    }
}

/// A writer for the files of one backup.
pub(crate) struct Writer<'a> {
    /// The directory that is being written.
    pub root: &'a Path,
    pub cipher: Option<&'a Cipher>,
    /// The state directory of the running manager, if any.
    pub live_state_dir: Option<&'a Path>,
}

impl Writer<'_> {
    /// Durably writes and verifies files of `total_bytes`, and returns their entries for the manifest.
    ///
    /// A second thread reads each file back from the disk while the next ones are written.
    pub(crate) fn write(
        &self,
        originals: &[Original<'_>],
        total_bytes: u64,
        observe: Observer<'_>,
    ) -> Result<Vec<FileEntry>, BackupError> {
        std::thread::scope(|scope| {
            // If this thread fails, the other finds both channels closed.
            let (written, unverified) = mpsc::channel();
            let (report, reports) = mpsc::channel();
            let verify_all = move || -> Result<Vec<FileEntry>, BackupError> {
                let report = |bytes| report.send(bytes).map_err(|_| BackupError::Cancelled);
                let verify = |number: usize| self.verify(number, &originals[number], report);
                unverified.iter().map(verify).collect()
            };
            let verifier = std::thread::Builder::new().name("backup-verify".into());
            let verifier = verifier.spawn_scoped(scope, verify_all);
            let verifier = verifier.map_err(BackupError::io("verify", self.root))?;

            let mut meter = ProgressMeter::new(observe, Step::Writing, total_bytes);
            for (number, original) in originals.iter().enumerate() {
                self.copy(number, original, &mut meter)?;
                if let Content::File(_) = original.content {
                    fail::fail_point!("backup::after_file");
                }
                if written.send(number).is_err() {
                    break;
                }
            }
            drop(written);

            let mut meter = ProgressMeter::new(observe, Step::Verifying, total_bytes);
            meter.advance(reports.try_iter().sum())?;
            reports.iter().try_for_each(|bytes| meter.advance(bytes))?;
            let entries = verifier.join();
            entries.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    fn stored<'a>(&'a self, number: usize, original: &'a Original<'_>) -> StoredFile<'a> {
        StoredFile {
            root: self.root,
            cipher: self.cipher,
            number,
            path: &original.path,
        }
    }

    /// Durably writes one file, and drops it from the page cache.
    fn copy(
        &self,
        number: usize,
        original: &Original<'_>,
        meter: &mut ProgressMeter<'_>,
    ) -> Result<(), BackupError> {
        let unreadable = |error| original.read_error(error);
        let mut source = original.content.open().map_err(unreadable)?;
        let target = &self.root.join(&original.path);
        let mut file =
            ExternalFile::create(target, FILE_MODE).map_err(BackupError::io("create", target))?;
        fail::fail_point!("backup::file_open");

        let stored = self.stored(number, original);
        for index in 0.. {
            let (mut chunk, is_last) = read_chunk(&mut source, CHUNK_BYTES).map_err(unreadable)?;
            meter.advance(chunk.len())?;
            if let Some(cipher) = self.cipher {
                cipher.seal(stored.position(index, is_last), &mut chunk)?;
            }

            // The manager's disk can fill up even if the backup goes to another one, because
            // the backup's checkpoint pins SST files that would otherwise be deleted.
            if let Some(state_dir) = self.live_state_dir {
                require_free(state_dir, RESERVE_BYTES_MIN + chunk.len() as u64)?;
            }
            file.write_all(&chunk)
                .map_err(BackupError::io("write", target))?;
            if is_last {
                break;
            }

            // A sync of the raft log waits behind whatever the disk is writing, so sync each chunk.
            // That also keeps a slow share from seeming to hang.
            file.sync_data().map_err(BackupError::io("sync", target))?;
        }

        file.sync_and_evict()
            .map_err(BackupError::io("sync", target))
    }

    /// Reads a file as a restore would, compares it with its original, and returns its entry.
    fn verify(
        &self,
        number: usize,
        original: &Original<'_>,
        report: impl Fn(usize) -> Result<(), BackupError>,
    ) -> Result<FileEntry, BackupError> {
        let stored = self.stored(number, original);
        let differs = || stored.corrupt("contents differ from what was written");
        let unreadable = |error| original.read_error(error);
        let mut source = original.content.open().map_err(unreadable)?;

        let (mut bytes, mut is_whole) = (0, false);
        let sha256 = stored.read(|chunk| {
            let (expected, is_last) = read_chunk(&mut source, CHUNK_BYTES).map_err(unreadable)?;
            if chunk != expected {
                return Err(differs());
            }
            bytes += chunk.len() as u64;
            is_whole = is_last;
            report(chunk.len())
        })?;
        if !is_whole {
            return Err(differs());
        }

        Ok(FileEntry {
            path: original.path.clone(),
            bytes,
            sha256,
            mode: original.mode,
        })
    }
}

/// Fails unless `needed` bytes are available on the file system of `dir`.
pub(crate) fn require_free(dir: &Path, needed: u64) -> Result<(), BackupError> {
    require_allowed(dir, needed, Allowance::Privileged)
}

/// Fails unless `allowance` covers `needed` bytes on the file system of `dir`.
pub(super) fn require_allowed(
    dir: &Path,
    needed: u64,
    allowance: Allowance,
) -> Result<(), BackupError> {
    state_dir::require_allowed(dir, needed, allowance).map_err(|error| match error {
        StateDirError::NoSpace { .. } => BackupError::NoSpace(error),
        error => error.into(),
    })
}

/// Creates a file that must not exist yet.
pub(crate) fn create(path: &Path, mode: u32) -> Result<File, BackupError> {
    create_new(path, mode).map_err(BackupError::io("create", path))
}

/// Reads up to `bytes` bytes. Also returns whether they are the last ones.
pub(super) fn read_chunk(source: &mut impl BufRead, bytes: usize) -> io::Result<(Vec<u8>, bool)> {
    let mut chunk = Vec::with_capacity(bytes);
    source.take(bytes as u64).read_to_end(&mut chunk)?;
    Ok((chunk, source.fill_buf()?.is_empty()))
}
