//! The control socket file.
//!
//! Any process that can open the socket acts as this node, so the file mode is the only access
//! control: 0600, or 0660 with a group. Missing parent directories get mode 0700, and existing
//! ones are left unchanged. An existing socket is replaced only if no process is listening on it.

use std::fs::{Metadata, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use tokio::net::{UnixListener, UnixStream};

use crate::identity::files::{self, FileError};
use crate::storage::dir::files::{if_exists, parent_of};

/// Maximum length of a Unix socket path on Linux.
const PATH_BYTES_MAX: usize = 107;

#[derive(Debug, thiserror::Error)]
pub enum ControlSocketError {
    #[error("control socket {0} is in use by another process")]
    InUse(PathBuf),
    #[error("{0} exists and is not a socket; choose another path for the control socket")]
    NotASocket(PathBuf),
    #[error(
        "control socket path {path} is too long ({len} bytes, at most {PATH_BYTES_MAX}); \
         choose a shorter one"
    )]
    TooLong { path: PathBuf, len: usize },
    #[error("cannot {action} the control socket {path}: {source}")]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error(transparent)]
    File(#[from] FileError),
}

/// A bound control socket. Its file is removed when this is dropped.
#[derive(Debug)]
pub struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
    /// Device and inode of our file, so that `drop` does not remove a socket that replaced it.
    file_id: (u64, u64),
}

impl ControlSocket {
    /// Binds the socket and grants access to the numeric `group`, if given.
    pub fn bind(path: &Path, group: Option<u32>) -> Result<ControlSocket, ControlSocketError> {
        let directory = parent_of(path);
        files::ensure_dir(directory, files::PRIVATE_DIR_MODE)?;

        let io_error = |action| {
            let path = path.to_owned();
            move |source| ControlSocketError::Io {
                action,
                path,
                source,
            }
        };
        if let Some(existing) = if_exists(path.symlink_metadata()).map_err(io_error("stat"))? {
            ensure_unused(path, &existing)?;
        }

        // Bind and chmod in a private directory, then rename. The socket is thus never reachable
        // with the umask's permissions, and replaces a stale one atomically.
        let staging_dir = tempfile::Builder::new()
            .prefix(".s")
            .tempdir_in(directory)
            .map_err(io_error("prepare"))?;
        let staging = staging_dir.path().join("s");
        check_length(path, &staging)?;

        let listener = UnixListener::bind(&staging).map_err(io_error("bind"))?;
        let file_id = restrict_access(&staging, group)
            .and_then(|()| std::fs::symlink_metadata(&staging))
            .and_then(|metadata| {
                std::fs::rename(&staging, path).map(|()| (metadata.dev(), metadata.ino()))
            })
            .map_err(io_error("rename"))?;

        Ok(ControlSocket {
            file_id,
            listener,
            path: path.to_owned(),
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub async fn accept(&self) -> io::Result<UnixStream> {
        let (stream, _) = self.listener.accept().await?;
        Ok(stream)
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        let is_our_file = std::fs::symlink_metadata(&self.path)
            .is_ok_and(|metadata| (metadata.dev(), metadata.ino()) == self.file_id);
        if is_our_file {
            // Best effort: the next start detects a stale socket.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

fn ensure_unused(path: &Path, metadata: &Metadata) -> Result<(), ControlSocketError> {
    if !metadata.file_type().is_socket() {
        return Err(ControlSocketError::NotASocket(path.to_owned()));
    }

    match connect_nonblocking(path) {
        Err(Errno::CONNREFUSED | Errno::NOENT) => Ok(()),
        // Any other result, such as a full backlog, may mean that a process is listening.
        _ => Err(ControlSocketError::InUse(path.to_owned())),
    }
}

fn connect_nonblocking(path: &Path) -> Result<(), Errno> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    net::connect(&socket, &SocketAddrUnix::new(path)?)
}

fn check_length(path: &Path, staging: &Path) -> Result<(), ControlSocketError> {
    let len = path.as_os_str().len().max(staging.as_os_str().len());
    if len > PATH_BYTES_MAX {
        let path = path.to_owned();
        return Err(ControlSocketError::TooLong { path, len });
    }
    Ok(())
}

/// Sets mode and group. Group access is granted only after the group is set.
fn restrict_access(path: &Path, group: Option<u32>) -> io::Result<()> {
    std::fs::set_permissions(path, Permissions::from_mode(0o600))?;
    if let Some(group) = group {
        std::os::unix::fs::chown(path, None, Some(group))?;
        std::fs::set_permissions(path, Permissions::from_mode(0o660))?;
    }
    Ok(())
}
