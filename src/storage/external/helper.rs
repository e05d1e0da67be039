//! The *helper*: a child process that uses a share for the manager.
//!
//! A process ends only when all of its threads have, and even SIGKILL does not interrupt these
//! calls to a share that hangs:
//!
//! * Closing a file on FUSE, and syncing or closing a written file on NFS. A process closes its
//!   files when it exits, and a child closes its copies of them when it starts a program.
//! * Any call that a FUSE process has received, as when `sshfs` waits for the network.
//!
//! The manager therefore never opens a file on a share itself, and a worker first has a helper
//! check that the share responds. A helper holds none of the manager's locks or sockets, so one
//! that hangs delays neither a stop nor the next start. It is killed when the manager exits.
//!
//! Workers still list, create and rename directories themselves. NFS and a stopped FUSE process let
//! a signal end such a call. One gap remains: a FUSE process may pass the check, and then receive
//! one of these calls and never answer it.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufReader, Read as _, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::share::is_on_share;
use crate::spawn;
use crate::storage::dir::files;

/// The most helpers that wait for their next use. Starting one forks the manager, which is too slow
/// to be done for each file.
const IDLE_HELPERS_MAX: usize = 2;

static IS_ENABLED: AtomicBool = AtomicBool::new(false);
static IDLE_HELPERS: Mutex<Vec<Process>> = Mutex::new(Vec::new());

/// Makes this process use helpers. Its program must call [`run`] for the subcommand `run-helper`.
pub fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

/// A call that a helper makes. The ones without a path apply to the file that it has open.
#[derive(Serialize, Deserialize)]
pub(super) enum Call {
    /// Waits until the file system of the path responds.
    Probe(OsString),
    /// [`files::replace`], with its path, content and mode.
    Replace(OsString, ByteBuf, u32),
    /// [`files::write_synced`], with its path, content and mode.
    WriteSynced(OsString, ByteBuf, u32),
    Open(OsString),
    /// [`files::create_new`], with its path and mode.
    Create(OsString, u32),
    /// Returns at most this many bytes.
    Read(usize),
    Write(ByteBuf),
    SyncData,
    SyncAndEvict,
    Close,
}

/// The bytes that a call has read, or its error number.
type Reply = Result<ByteBuf, i32>;

/// The exclusive use of a helper. Dropping it closes the helper's file, and blocks.
pub(super) struct Helper {
    /// `None` once the process has failed.
    process: Option<Process>,
}

impl Helper {
    /// Returns a helper if `path` needs one. Blocks.
    pub(super) fn for_path(path: &Path) -> io::Result<Option<Helper>> {
        if !IS_ENABLED.load(Ordering::Relaxed) || !is_on_share(path) {
            return Ok(None);
        }

        let idle = {
            let mut helpers = IDLE_HELPERS.lock();
            helpers.retain_mut(|process| matches!(process.child.try_wait(), Ok(None)));
            helpers.pop()
        };
        let process = idle.map_or_else(Process::start, Ok).map_err(helper_error)?;
        Ok(Some(Helper {
            process: Some(process),
        }))
    }

    /// Makes a call, and returns the bytes that it has read. Blocks for as long as the share hangs.
    pub(super) fn call(&mut self, call: &Call) -> io::Result<Vec<u8>> {
        let mut process = self
            .process
            .take()
            .ok_or_else(|| helper_error("it has ended"))?;
        send(process.socket.get_ref(), call).map_err(helper_error)?;
        let reply: Reply = rmp_serde::from_read(&mut process.socket).map_err(helper_error)?;
        self.process = Some(process);

        reply
            .map(ByteBuf::into_vec)
            .map_err(io::Error::from_raw_os_error)
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let _ = self.call(&Call::Close);

        let mut helpers = IDLE_HELPERS.lock();
        if helpers.len() < IDLE_HELPERS_MAX {
            helpers.extend(self.process.take());
        }
    }
}

/// Describes a failure of the helper itself. It has no error number, so that it cannot be taken for
/// a missing or damaged file.
fn helper_error(cause: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("the helper process for shares failed: {cause}"))
}

/// A running `swarmd run-helper`. It is killed on drop.
struct Process {
    child: Child,
    socket: BufReader<UnixStream>,
    /// Keeps the thread that started the child alive.
    _parent: mpsc::Sender<()>,
}

impl Process {
    fn start() -> io::Result<Process> {
        let (socket, other_end) = UnixStream::pair()?;
        let mut command = spawn::own_program("run-helper");
        command.stdin(OwnedFd::from(other_end));
        // A program that reads the manager's output would wait for a helper that shares it.
        command.stdout(Stdio::null()).stderr(Stdio::null());

        // A call that hangs may hold the kernel's lock on a directory. No signal ends a worker's
        // wait for that lock, so the manager could not exit unless the helper is killed with it.
        spawn::kill_with_parent_thread(&mut command);
        let (parent, released) = mpsc::channel();
        Ok(Process {
            child: spawn_from_idle_thread(command, released)?,
            socket: BufReader::new(socket),
            _parent: parent,
        })
    }
}

/// Starts `command` from a new thread, which then only waits until `released` is closed.
///
/// The kernel kills a helper when the thread that started it ends. A worker would end too early,
/// or never if it hangs. This thread ends as soon as the manager begins to exit.
fn spawn_from_idle_thread(mut command: Command, released: mpsc::Receiver<()>) -> io::Result<Child> {
    let (started, child) = mpsc::channel();
    let thread = std::thread::Builder::new().name("helper-parent".into());
    thread.spawn(move || {
        let _ = started.send(command.spawn());

        // The command holds the helper's end of the socket, which would hide the helper's exit.
        drop(command);
        let _ = released.recv();
    })?;
    child.recv().map_err(io::Error::other)?
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn send(mut socket: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    socket.write_all(&rmp_serde::to_vec(message).map_err(io::Error::other)?)
}

/// Runs a helper, whose standard input is its socket, until the manager closes that socket.
pub fn run() -> io::Result<()> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut calls = BufReader::new(&socket);
    let mut file = None;
    while let Ok(call) = rmp_serde::from_read(&mut calls) {
        let reply: Reply = execute(call, &mut file)
            .map(ByteBuf::from)
            .map_err(|error| error.raw_os_error().unwrap_or(libc::EINVAL));
        send(&socket, &reply)?;
    }
    Ok(())
}

fn execute(call: Call, file: &mut Option<File>) -> io::Result<Vec<u8>> {
    let open_file = file.as_ref().ok_or(io::ErrorKind::InvalidInput);
    let mut bytes = Vec::new();
    match call {
        Call::Probe(path) => {
            // Unlike `stat`, this call is never answered from a cache. The path need not exist.
            let mut ancestors = Path::new(&path).ancestors();
            let _ = ancestors.find(|path| rustix::fs::statfs(*path).is_ok());
        }
        Call::Replace(path, content, mode) => files::replace(path.as_ref(), &content, mode)?,
        Call::WriteSynced(path, content, mode) => {
            files::write_synced(path.as_ref(), &content, mode)?;
        }
        Call::Open(path) => *file = Some(File::open(path)?),
        Call::Create(path, mode) => *file = Some(files::create_new(path.as_ref(), mode)?),
        Call::Read(limit) => {
            bytes.resize(limit, 0);
            let count = open_file?.read(&mut bytes)?;
            bytes.truncate(count);
        }
        Call::Write(content) => open_file?.write_all(&content)?,
        Call::SyncData => open_file?.sync_data()?,
        Call::SyncAndEvict => files::sync_and_evict(open_file?)?,
        Call::Close => *file = None,
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::storage::failure::FailureKind;
    use crate::testutil::syncs::assert_syncs;

    #[test]
    fn helper_writes_private_files_durably_and_creates_none_twice() {
        let temp = tempfile::TempDir::with_suffix("-share").unwrap();
        let path = |name: &str| temp.path().join(name).into_os_string();
        let content = || ByteBuf::from(*b"content");
        let mut file = None;
        let mut call = |call| execute(call, &mut file);

        // Write a file in each of the three ways.
        call(Call::Create(path("created"), 0o600)).unwrap();
        call(Call::Write(content())).unwrap();
        assert_syncs(&["created"], || call(Call::SyncData)).unwrap();
        assert_syncs(&["created"], || call(Call::SyncAndEvict)).unwrap();
        let write = Call::WriteSynced(path("written"), content(), 0o600);
        assert_syncs(&["written"], || call(write)).unwrap();
        let replace = Call::Replace(path("replaced"), content(), 0o600);
        assert_syncs(&[".tmp-replaced", "-share"], || call(replace)).unwrap();

        // The next user of this helper cannot reach the previous one's file.
        call(Call::Close).unwrap();
        call(Call::Write(content())).unwrap_err();

        for name in ["created", "written", "replaced"] {
            call(Call::Create(path(name), 0o600)).unwrap_err();
            call(Call::Open(path(name))).unwrap();
            assert_eq!(call(Call::Read(100)).unwrap(), b"content", "{name}");
            let mode = fs::metadata(path(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{name}");
        }
    }

    /// A backup that seems damaged no longer counts for retention, and is salvaged with losses.
    #[test]
    fn failed_helper_is_not_taken_for_a_damaged_file() {
        let (socket, other_end) = UnixStream::pair().unwrap();
        let process = Process {
            child: Command::new("true").spawn().unwrap(),
            socket: BufReader::new(socket),
            _parent: mpsc::channel().0,
        };
        let mut helper = Helper {
            process: Some(process),
        };

        // The helper reports a missing file, and then ends.
        send(&other_end, &Reply::Err(libc::ENOENT)).unwrap();
        other_end.shutdown(std::net::Shutdown::Write).unwrap();

        for (case, kind) in [
            ("its own report", FailureKind::Corruption),
            ("no reply", FailureKind::Inaccessible),
            ("after its end", FailureKind::Inaccessible),
        ] {
            let error = helper.call(&Call::Read(1)).unwrap_err();
            assert_eq!(FailureKind::of_io(&error), kind, "{case}");
        }
    }
}
