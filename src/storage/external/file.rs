//! Files outside the state directory. Those on a share are opened by a [`Helper`], and all others
//! directly. All functions block.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use serde_bytes::ByteBuf;

use super::helper::{Call, Helper};
use crate::storage::dir::files;

/// An open file that may be on a share.
pub(crate) struct ExternalFile(Handle);

enum Handle {
    Local(File),
    Shared(Helper),
}

impl ExternalFile {
    /// Opens a file for reading.
    pub(crate) fn open(path: &Path) -> io::Result<ExternalFile> {
        let Some(mut helper) = Helper::for_path(path)? else {
            return Ok(ExternalFile(Handle::Local(File::open(path)?)));
        };
        helper.call(&Call::Open(path.into()))?;
        Ok(ExternalFile(Handle::Shared(helper)))
    }

    /// Creates a file like [`files::create_new`].
    pub(crate) fn create(path: &Path, mode: u32) -> io::Result<ExternalFile> {
        let Some(mut helper) = Helper::for_path(path)? else {
            return Ok(ExternalFile(Handle::Local(files::create_new(path, mode)?)));
        };
        helper.call(&Call::Create(path.into(), mode))?;
        Ok(ExternalFile(Handle::Shared(helper)))
    }

    pub(crate) fn sync_data(&mut self) -> io::Result<()> {
        match &mut self.0 {
            Handle::Local(file) => file.sync_data(),
            Handle::Shared(helper) => helper.call(&Call::SyncData).map(drop),
        }
    }

    /// Syncs the file like [`files::sync_and_evict`].
    pub(crate) fn sync_and_evict(&mut self) -> io::Result<()> {
        match &mut self.0 {
            Handle::Local(file) => files::sync_and_evict(file),
            Handle::Shared(helper) => helper.call(&Call::SyncAndEvict).map(drop),
        }
    }
}

impl Read for ExternalFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.0 {
            Handle::Local(file) => file.read(buffer),
            Handle::Shared(helper) => {
                let bytes = helper.call(&Call::Read(buffer.len()))?;
                bytes.as_slice().read(buffer)
            }
        }
    }
}

impl Write for ExternalFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.0 {
            Handle::Local(file) => file.write(bytes),
            Handle::Shared(helper) => {
                helper.call(&Call::Write(ByteBuf::from(bytes)))?;
                Ok(bytes.len())
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a whole file.
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    ExternalFile::open(path)?.read_to_end(&mut content)?;
    Ok(content)
}

/// Replaces a file like [`files::replace`].
pub(crate) fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let Some(mut helper) = Helper::for_path(path)? else {
        return files::replace(path, content, mode);
    };
    let call = Call::Replace(path.into(), ByteBuf::from(content), mode);
    helper.call(&call).map(drop)
}

/// Writes a file like [`files::write_synced`].
pub(crate) fn write_synced(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let Some(mut helper) = Helper::for_path(path)? else {
        return files::write_synced(path, content, mode);
    };
    let call = Call::WriteSynced(path.into(), ByteBuf::from(content), mode);
    helper.call(&call).map(drop)
}

/// Returns once the share of `path` has responded, or at once if `path` is not on a share.
pub(super) fn wait_for_share(path: &Path) {
    // The call that needs a helper reports a failure to start one.
    if let Ok(Some(mut helper)) = Helper::for_path(path) {
        let _ = helper.call(&Call::Probe(path.into()));
    }
}
