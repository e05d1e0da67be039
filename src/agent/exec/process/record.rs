//! The files through which the agent and a task's shim (its supervisor process) communicate.
//!
//! They are in the task's control directory, `worker/run/<task ID>/`:
//!
//! | File | Writer | Meaning |
//! |---|---|---|
//! | `lock` | shim, held for its lifetime | at most one shim per task |
//! | `shim.json` | shim, before and after starting the task | the shim's and the task's process |
//! | `exit.json` | shim, once | exit status |
//! | `void` | agent | the task must never be started |
//!
//! None of them contains user data. `exit.json` is preallocated as `exit.json.new` before the task
//! starts, then overwritten and renamed, so a full disk cannot lose an exit code.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};

use rustix::process::{Pid, PidfdFlags, Signal};
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::storage::dir::files;

/// Preallocated size of `exit.json`, which is padded with spaces.
const EXIT_BYTES: usize = 512;
const RECORD_BYTES_MAX: u64 = 64 << 10;

/// A process identity that is safe against PID reuse.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProcessId {
    pub(crate) pid: i32,
    /// Start time in clock ticks since boot.
    pub(crate) start: u64,
    /// The kernel's boot ID.
    pub(crate) boot: String,
}

impl ProcessId {
    /// Identifies the process that currently has `pid`.
    pub(crate) fn of(pid: i32) -> io::Result<ProcessId> {
        Ok(ProcessId {
            pid,
            start: Stat::read(pid)?.start,
            boot: boot_id()?,
        })
    }

    /// Opens a pidfd if the process is still running. Fails only if the agent is out of file
    /// descriptors or memory.
    pub(crate) fn open(&self) -> io::Result<Option<ProcessHandle>> {
        match self.try_open() {
            Err(error) if is_resource_exhaustion(&error) => Err(error),
            result => Ok(result.ok()),
        }
    }

    fn try_open(&self) -> io::Result<ProcessHandle> {
        let exited = || io::Error::from(io::ErrorKind::NotFound);
        let pid = Pid::from_raw(self.pid).ok_or_else(exited)?;
        let descriptor = rustix::process::pidfd_open(pid, PidfdFlags::empty())?;
        // Check the identity after opening the pidfd. If it were checked first, the PID could be
        // reused in between.
        let stat = Stat::read(self.pid)?;
        let is_same_process = stat.start == self.start && boot_id()? == self.boot;
        if is_same_process && stat.alive {
            Ok(ProcessHandle(descriptor))
        } else {
            Err(exited())
        }
    }
}

/// Returns whether an error is due to a lack of file descriptors or memory.
pub(crate) fn is_resource_exhaustion(error: &io::Error) -> bool {
    let errno = error.raw_os_error();
    matches!(errno, Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM))
}

/// A pidfd. It becomes readable when the process exits.
#[derive(Debug)]
pub(crate) struct ProcessHandle(OwnedFd);

impl ProcessHandle {
    pub(crate) fn of_child(child: &Child) -> io::Result<ProcessHandle> {
        let pidfd = rustix::process::pidfd_open(Pid::from_child(child), PidfdFlags::empty())?;
        Ok(ProcessHandle(pidfd))
    }

    /// Sends a signal, unless the process has exited.
    pub(crate) fn signal(&self, signal: Signal) -> io::Result<()> {
        match rustix::process::pidfd_send_signal(&self.0, signal) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits for the process to exit.
    pub(crate) async fn exited(self) -> io::Result<()> {
        // SAFETY: the `AsyncFd` owns the `OwnedFd`, so the descriptor stays open and unchanged.
        let descriptor = unsafe {
            AsyncFd::register_with_interest(self.0, Interest::READABLE).map_err(io::Error::from)?
        };
        descriptor.readable().await?.retain_ready();
        Ok(())
    }
}

/// Fields of `/proc/<pid>/stat`.
struct Stat {
    group: i32,
    session: i32,
    /// Start time in clock ticks since boot.
    start: u64,
    /// False for a zombie.
    alive: bool,
}

impl Stat {
    fn read(pid: i32) -> io::Result<Stat> {
        let text = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
        // Fields are numbered as in proc(5). Field 2, the parenthesized name, may contain spaces
        // and parentheses, so parsing starts after it, with field 3.
        let parsed = text.rsplit_once(')').and_then(|(_, rest)| {
            let fields: Vec<&str> = rest.split_whitespace().collect();
            let field = |number: usize| fields.get(number - 3).copied();
            Some(Stat {
                alive: !matches!(field(3)?, "Z" | "X"),
                group: field(5)?.parse().ok()?,
                session: field(6)?.parse().ok()?,
                start: field(22)?.parse().ok()?,
            })
        });
        parsed
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "cannot parse /proc/*/stat"))
    }
}

fn boot_id() -> io::Result<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Ok(id.trim().to_owned())
}

/// A host port of a task. The task's process binds it, not the agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostPort {
    /// The target port in the spec. The task finds its host port in `SWARM_PORT_<target>`.
    pub(crate) target: u32,
    /// The port on the host. Before the launch, 0 means that a free port is to be chosen.
    pub(crate) published: u32,
    /// A `port_config::Protocol` value.
    pub(crate) protocol: i32,
}

/// The contents of `shim.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShimRecord {
    pub(crate) shim: ProcessId,
    /// The task's main process, once it is started.
    pub(crate) program: Option<ProcessId>,
    pub(crate) ports: Vec<HostPort>,
}

impl ShimRecord {
    /// Returns the task's process group if it has live members, even if the main process is gone.
    pub(crate) fn live_group(&self) -> io::Result<Option<Pid>> {
        let Some(program) = &self.program else {
            return Ok(None);
        };
        if program.boot != boot_id()? {
            return Ok(None);
        }
        for entry in std::fs::read_dir("/proc")? {
            let name = entry?.file_name();
            let Some(pid) = name.to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };
            // The program's PID is the group ID and the shim's PID is the session ID. The kernel
            // reuses neither while the group or session has members.
            let is_member = Stat::read(pid).is_ok_and(|stat| {
                stat.alive && (stat.group, stat.session) == (program.pid, self.shim.pid)
            });
            if is_member {
                return Ok(Pid::from_raw(program.pid));
            }
        }
        Ok(None)
    }
}

/// The step at which a start failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum FailedStep {
    /// Opening the task's log.
    Log,
    /// Joining the task's cgroups.
    Cgroup,
    /// Executing the task's program.
    Program,
}

/// The contents of `exit.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ExitRecord {
    /// Exit code: `128 + n` for signal `n`, and 0 if the process never started.
    pub(crate) code: i32,
    pub(crate) signal: Option<i32>,
    /// The step and errno of a failed start.
    pub(crate) failed: Option<(FailedStep, i32)>,
    /// Unix time of the exit, as seconds and nanoseconds.
    pub(crate) time: (i64, i32),
}

impl ExitRecord {
    pub(crate) fn of(status: ExitStatus) -> ExitRecord {
        let now = crate::api::time::now();
        let signal = status.signal();
        let code = status.code().or(signal.map(|signal| 128 + signal));
        ExitRecord {
            code: code.unwrap_or(-1),
            signal,
            failed: None,
            time: (now.seconds, now.nanos),
        }
    }

    pub(crate) fn not_started(step: FailedStep, errno: i32) -> ExitRecord {
        ExitRecord {
            failed: Some((step, errno)),
            ..ExitRecord::of(ExitStatus::default())
        }
    }
}

/// The control directory of one task.
#[derive(Debug, Clone)]
pub(crate) struct ControlDir(pub(crate) PathBuf);

impl ControlDir {
    pub(crate) fn create(&self) -> io::Result<()> {
        files::create_directory(&self.0, 0o700)
    }

    /// Takes the task's lock. Returns `None` if another process holds it.
    pub(crate) fn lock(&self) -> io::Result<Option<File>> {
        let file = open_or_create(&self.0.join("lock"))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    pub(crate) fn read_shim(&self) -> io::Result<Option<ShimRecord>> {
        read(&self.0.join("shim.json"))
    }

    pub(crate) fn write_shim(&self, record: &ShimRecord) -> io::Result<()> {
        let text = serde_json::to_vec(record)?;
        files::replace(&self.0.join("shim.json"), &text, 0o600)
    }

    pub(crate) fn read_exit(&self) -> io::Result<Option<ExitRecord>> {
        read(&self.0.join("exit.json"))
    }

    /// Creates `exit.json.new` at its full size.
    pub(crate) fn preallocate_exit(&self) -> io::Result<()> {
        files::write_synced(&self.preallocated_exit_path(), &[b' '; EXIT_BYTES], 0o600)
    }

    /// Overwrites the preallocated file and renames it to `exit.json`.
    pub(crate) fn write_exit(&self, record: &ExitRecord) -> io::Result<()> {
        let mut text = serde_json::to_vec(record)?;
        text.resize(text.len().max(EXIT_BYTES), b' ');
        let mut file = open_or_create(&self.preallocated_exit_path())?;
        file.write_all(&text)?;
        file.sync_all()?;
        std::fs::rename(self.preallocated_exit_path(), self.0.join("exit.json"))?;
        files::sync_directory(&self.0)
    }

    fn preallocated_exit_path(&self) -> PathBuf {
        self.0.join("exit.json.new")
    }

    /// Returns whether the task's start has been cancelled.
    pub(crate) fn is_cancelled(&self) -> bool {
        self.0.join("void").exists()
    }

    /// Permanently cancels the task's start. The caller must hold the lock.
    pub(crate) fn cancel_start(&self) -> io::Result<()> {
        files::write_synced(&self.0.join("void"), b"", 0o600)?;
        files::sync_directory(&self.0)
    }

    pub(crate) fn log_dir(&self) -> PathBuf {
        self.0.join("log")
    }
}

/// Opens a file for writing and keeps its content.
fn open_or_create(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.create(true).truncate(false).write(true).open(path)
}

fn read<T: serde::de::DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    use std::io::Read as _;
    let Some(file) = files::if_exists(File::open(path))? else {
        return Ok(None);
    };
    let mut bytes = Vec::new();
    file.take(RECORD_BYTES_MAX).read_to_end(&mut bytes)?;
    let record = serde_json::from_slice(&bytes).map_err(|error| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("{} is corrupt: {error}", path.display()),
        )
    })?;
    Ok(Some(record))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_pid_is_not_mistaken_for_process() {
        let own_pid = std::process::id() as i32;
        let id = ProcessId::of(own_pid).unwrap();
        assert!(id.open().unwrap().is_some());
        let earlier = ProcessId {
            start: id.start - 1,
            ..id.clone()
        };
        assert!(earlier.open().unwrap().is_none());
        let other_boot = ProcessId {
            boot: "other".to_owned(),
            ..id
        };
        assert!(other_boot.open().unwrap().is_none());
    }

    #[test]
    fn exit_record_fits_preallocated_file() {
        let dir = tempfile::tempdir().unwrap();
        let control = ControlDir(dir.path().to_owned());
        assert_eq!(control.read_exit().unwrap(), None);
        control.preallocate_exit().unwrap();
        assert_eq!(control.read_exit().unwrap(), None, "only preallocated");
        let record = ExitRecord {
            // Extreme values, to make the JSON long.
            code: i32::MIN,
            signal: Some(i32::MAX),
            failed: Some((FailedStep::Program, i32::MAX)),
            time: (i64::MIN, i32::MAX),
        };
        assert!(serde_json::to_vec(&record).unwrap().len() <= EXIT_BYTES);
        control.write_exit(&record).unwrap();
        assert_eq!(control.read_exit().unwrap(), Some(record));
        assert!(!dir.path().join("exit.json.new").exists());
    }

    #[test]
    fn lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let control = ControlDir(dir.path().to_owned());
        let guard = control.lock().unwrap();
        assert!(guard.is_some());
        assert!(control.lock().unwrap().is_none());
        drop(guard);
        assert!(control.lock().unwrap().is_some());
    }
}
