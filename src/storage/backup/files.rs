//! Streaming copies of files into a backup, with hashing and encryption.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;

use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};

use super::cipher::{CHUNK_BYTES, ChunkPosition, Cipher};
use super::error::BackupError;
use super::manifest::FileEntry;
use super::progress::ProgressMeter;
use crate::storage::dir::files::create_new;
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

/// A writer for the files of one backup.
pub(crate) struct Writer<'a> {
    /// The directory that is being written.
    pub root: &'a Path,
    pub cipher: Option<&'a Cipher>,
    /// The state directory of the running manager, if any.
    pub live_state_dir: Option<&'a Path>,
    /// The files written so far.
    pub files: Vec<FileEntry>,
}

impl Writer<'_> {
    /// Durably writes one file and lists it in `files`. `mode` is only recorded, for the restore.
    pub(crate) fn add(
        &mut self,
        path: &str,
        mode: u32,
        content: Content<'_>,
        meter: &mut ProgressMeter<'_>,
    ) -> Result<(), BackupError> {
        let target = self.root.join(path);
        let (bytes, sha256) = match content {
            Content::File(source) => {
                let file = File::open(source).map_err(BackupError::io("read", source))?;
                self.copy(path, source, BufReader::new(file), meter)?
            }
            Content::Bytes(bytes) => self.copy(path, &target, bytes, meter)?,
        };
        self.files.push(FileEntry {
            path: path.to_owned(),
            bytes,
            sha256,
            mode,
        });
        Ok(())
    }

    /// Copies `source` to `path` in the backup. Returns the length and hash of the plaintext.
    fn copy(
        &self,
        path: &str,
        source_path: &Path,
        mut source: impl BufRead,
        meter: &mut ProgressMeter<'_>,
    ) -> Result<(u64, String), BackupError> {
        let target = &self.root.join(path);
        let mut file =
            ExternalFile::create(target, FILE_MODE).map_err(BackupError::io("create", target))?;
        fail::fail_point!("backup::file_open");

        let mut hash = Context::new(&SHA256);
        let mut bytes: u64 = 0;
        for chunk_index in 0.. {
            let (mut chunk, is_last) = read_chunk(&mut source, CHUNK_BYTES)
                .map_err(BackupError::io("read", source_path))?;
            hash.update(&chunk);
            bytes += chunk.len() as u64;
            meter.advance(chunk.len())?;

            // Seal the chunk with its position, so that chunks cannot be reordered or cut off
            // unnoticed. File 0 is the manifest.
            if let Some(cipher) = self.cipher {
                let position = ChunkPosition {
                    file: self.files.len() as u32 + 1,
                    name: path,
                    chunk: chunk_index,
                    is_last,
                };
                cipher.seal(position, &mut chunk)?;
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
            .map_err(BackupError::io("sync", target))?;
        Ok((bytes, HEXLOWER.encode(hash.finish().as_ref())))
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
