//! File system implementations for raft-engine.
//!
//! [`Disk`] uses real files (mode 0600, close-on-exec, `fdatasync`) and has failpoints for disk
//! faults. [`Overlay`] keeps all writes in memory, so that a raft log can be opened read-only.

use std::fs::{self, File, OpenOptions};
use std::io::{Error, ErrorKind, Read, Result, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fail::fail_point;
use parking_lot::RwLock;
use raft_engine::env::{FileSystem, Handle, Permission, WriteExt};

use crate::storage::dir::state_dir::FILE_MODE;

/// The block of zeros with which preallocated space is filled.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The real file system.
pub struct Disk;

/// A real, open log file.
pub struct DiskFile {
    file: File,
    path: PathBuf,
}

impl DiskFile {
    fn open(path: &Path, options: &OpenOptions) -> Result<DiskFile> {
        Ok(DiskFile {
            file: options.open(path)?,
            path: path.to_owned(),
        })
    }

    fn sync_data(&self) -> Result<()> {
        fail_point!("log::sync", |_| Err(Error::other("injected sync error")));
        self.file.sync_data()
    }
}

impl FileSystem for Disk {
    type Handle = DiskFile;
    type Reader = Cursor<DiskFile>;
    type Writer = Cursor<DiskFile>;

    fn create<P: AsRef<Path>>(&self, path: P) -> Result<DiskFile> {
        fail_point!("log::create", |_| Err(no_space()));
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        DiskFile::open(path.as_ref(), options.mode(FILE_MODE))
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> Result<DiskFile> {
        let writable = permission == Permission::ReadWrite;
        DiskFile::open(path.as_ref(), OpenOptions::new().read(true).write(writable))
    }

    fn delete<P: AsRef<Path>>(&self, path: P) -> Result<()> {
        fs::remove_file(path)
    }

    fn rename<P: AsRef<Path>>(&self, from: P, to: P) -> Result<()> {
        fs::rename(from, to)
    }

    fn new_reader(&self, handle: Arc<DiskFile>) -> Result<Cursor<DiskFile>> {
        Ok(Cursor { handle, offset: 0 })
    }

    fn new_writer(&self, handle: Arc<DiskFile>) -> Result<Cursor<DiskFile>> {
        Ok(Cursor { handle, offset: 0 })
    }
}

/// A file with positional reads and writes.
pub(crate) trait RandomAccess: Handle {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize>;
    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<usize>;
    fn preallocate(&self, offset: u64, bytes: u64) -> Result<()>;
}

impl RandomAccess for DiskFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        fail_point!("log::read", |_| Err(Error::other("injected read error")));
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<usize> {
        fail_point!("log::write::no_space", |_| Err(no_space()));
        fail_point!(
            "log::write::quota",
            |_| Err(rustix::io::Errno::DQUOT.into())
        );
        fail_point!("log::write::short", |_| {
            // Half of the bytes get through before the disk is full.
            self.file.write_all_at(&bytes[..bytes.len() / 2], offset)?;
            Err(no_space())
        });
        self.file.write_at(bytes, offset)
    }

    fn preallocate(&self, offset: u64, bytes: u64) -> Result<()> {
        let mode = rustix::fs::FallocateFlags::empty();
        match rustix::fs::fallocate(&self.file, mode, offset, bytes) {
            Err(rustix::io::Errno::OPNOTSUPP) => return Ok(()),
            result => result?,
        }
        // The first write to a fallocated extent updates metadata, which would make each sync wait
        // for the file system journal. Write zeros up front instead.
        let end = offset + bytes;
        let mut at = offset;
        while at < end {
            let zeros = &ZEROS[..ZEROS.len().min((end - at) as usize)];
            self.file.write_all_at(zeros, at)?;
            at += zeros.len() as u64;
        }
        Ok(())
    }
}

impl Handle for DiskFile {
    fn truncate(&self, size: usize) -> Result<()> {
        self.file.set_len(size as u64)
    }

    fn file_size(&self) -> Result<usize> {
        Ok(self.file.metadata()?.len() as usize)
    }

    fn sync(&self) -> Result<()> {
        // raft-engine would panic on the error too, but without naming the file or a remedy.
        if let Err(error) = self.sync_data() {
            panic!(
                "cannot sync the raft log file {}: {error}; check the disk, then start the \
                 manager again",
                self.path.display()
            );
        }
        Ok(())
    }
}

#[cfg(feature = "failpoints")]
fn no_space() -> Error {
    Error::from(rustix::io::Errno::NOSPC)
}

/// A position in an open file.
pub struct Cursor<H> {
    handle: Arc<H>,
    offset: u64,
}

impl<H: RandomAccess> Read for Cursor<H> {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let read = self.handle.read_at(buffer, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

impl<H: RandomAccess> Write for Cursor<H> {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        let written = self.handle.write_at(bytes, self.offset)?;
        self.offset += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }
}

impl<H: RandomAccess> Seek for Cursor<H> {
    fn seek(&mut self, to: SeekFrom) -> Result<u64> {
        let target = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::Current(delta) => self.offset.checked_add_signed(delta),
            SeekFrom::End(delta) => (self.handle.file_size()? as u64).checked_add_signed(delta),
        };
        self.offset = target.ok_or_else(|| Error::from(ErrorKind::InvalidInput))?;
        Ok(self.offset)
    }
}

impl<H: RandomAccess> WriteExt for Cursor<H> {
    fn truncate(&mut self, offset: usize) -> Result<()> {
        self.handle.truncate(offset)?;
        self.offset = offset as u64;
        Ok(())
    }

    fn allocate(&mut self, offset: usize, size: usize) -> Result<()> {
        self.handle.preallocate(offset as u64, size as u64)
    }
}

/// Files that are read from disk and changed in memory only.
pub struct Overlay;

/// A file of an [`Overlay`].
pub enum OverlayFile {
    /// Opened for reading, so reads go to the real file.
    Disk(File),
    /// Created, or opened for writing: its content was read into memory.
    Memory(RwLock<Vec<u8>>),
}

impl FileSystem for Overlay {
    type Handle = OverlayFile;
    type Reader = Cursor<OverlayFile>;
    type Writer = Cursor<OverlayFile>;

    fn create<P: AsRef<Path>>(&self, _path: P) -> Result<OverlayFile> {
        Ok(OverlayFile::Memory(RwLock::new(Vec::new())))
    }

    fn open<P: AsRef<Path>>(&self, path: P, permission: Permission) -> Result<OverlayFile> {
        match permission {
            Permission::ReadOnly => File::open(path).map(OverlayFile::Disk),
            Permission::ReadWrite => {
                fs::read(path).map(|content| OverlayFile::Memory(RwLock::new(content)))
            }
        }
    }

    fn delete<P: AsRef<Path>>(&self, _path: P) -> Result<()> {
        Ok(())
    }

    fn rename<P: AsRef<Path>>(&self, _from: P, _to: P) -> Result<()> {
        Ok(())
    }

    fn new_reader(&self, handle: Arc<OverlayFile>) -> Result<Cursor<OverlayFile>> {
        Ok(Cursor { handle, offset: 0 })
    }

    fn new_writer(&self, handle: Arc<OverlayFile>) -> Result<Cursor<OverlayFile>> {
        Ok(Cursor { handle, offset: 0 })
    }
}

impl RandomAccess for OverlayFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        match self {
            OverlayFile::Disk(file) => file.read_at(buffer, offset),
            OverlayFile::Memory(content) => {
                let content = content.read();
                let mut rest = content.get(offset as usize..).unwrap_or_default();
                rest.read(buffer)
            }
        }
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> Result<usize> {
        let OverlayFile::Memory(content) = self else {
            return Err(Error::from(ErrorKind::PermissionDenied));
        };
        let mut content = content.write();
        let mut cursor = std::io::Cursor::new(&mut *content);
        cursor.set_position(offset);
        cursor.write(bytes)
    }

    fn preallocate(&self, _offset: u64, _bytes: u64) -> Result<()> {
        Ok(())
    }
}

impl Handle for OverlayFile {
    fn truncate(&self, size: usize) -> Result<()> {
        // raft-engine also truncates read-only files when it finds corruption.
        if let OverlayFile::Memory(content) = self {
            content.write().resize(size, 0);
        }
        Ok(())
    }

    fn file_size(&self) -> Result<usize> {
        match self {
            OverlayFile::Disk(file) => Ok(file.metadata()?.len() as usize),
            OverlayFile::Memory(content) => Ok(content.read().len()),
        }
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlay_changes_nothing_on_the_disk() {
        let temp = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| temp.path().join(name));
        fs::write(&old, "content").unwrap();

        for (permission, is_writable) in
            [(Permission::ReadOnly, false), (Permission::ReadWrite, true)]
        {
            let file = Overlay.open(&old, permission).unwrap();
            assert_eq!(file.write_at(b"changed", 0).is_ok(), is_writable);
            file.truncate(0).unwrap();
        }
        Overlay.create(&new).unwrap().write_at(b"new", 0).unwrap();
        Overlay.rename(&old, &new).unwrap();
        Overlay.delete(&old).unwrap();

        assert_eq!(fs::read(old).unwrap(), b"content");
        assert!(!new.exists());
    }
}
