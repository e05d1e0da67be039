//! A task's resources on this node: its directories, shim (supervisor process) and cgroups.
//!
//! A [`Workspace`] needs only the task ID and reads all state from the disk and the kernel. It is
//! therefore accurate after a restart and works for tasks that the agent no longer knows.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::Signal;

use super::cgroup;
use super::error::{io_error, temporary};
use super::record::{ControlDir, ExitRecord, ProcessHandle, ShimRecord};
use crate::agent::exec::TaskError;
use crate::runtime::blocking;
use crate::storage::dir::files;

/// Poll interval while a shim holds the task's lock but has not written its record yet.
const SHIM_START_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum polls of such a shim: 10 s in total.
const SHIM_START_POLLS_MAX: u32 = 500;
const TASK_ID_BYTES_MAX: usize = 128;

/// The parent directories of all tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RootDirs {
    /// The parent of the control directories, which hold the shims' records and logs on disk.
    pub(crate) control: PathBuf,
    /// The parent of the tasks' default working directories.
    pub(crate) tasks: PathBuf,
    /// Whether `tasks` is in memory, and may therefore hold secrets.
    pub(crate) on_tmpfs: bool,
}

/// The directories of one task.
#[derive(Debug, Clone)]
pub(crate) struct Workspace {
    /// The task ID.
    pub(crate) id: String,
    pub(crate) control: ControlDir,
    /// The default working directory, which holds the secrets and configs.
    pub(crate) dir: PathBuf,
}

/// The state of a task's process.
#[derive(Debug)]
pub(crate) enum Phase {
    NotStarted,
    /// The handle refers to the shim, not to the task's process.
    Running(ShimRecord, ProcessHandle),
    Exited(ExitRecord),
    /// The shim was killed, so the exit status is unknown.
    Lost(ShimRecord),
}

/// The final state of a task's process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Exit {
    NeverStarted,
    Recorded(ExitRecord),
    /// The shim was killed, so the exit status is unknown.
    Lost,
}

impl RootDirs {
    /// Returns the directories of a task, or `None` if `id` is not a safe file name.
    pub(crate) fn workspace(&self, id: &str) -> Option<Workspace> {
        let is_safe = !id.is_empty()
            && !id.starts_with('.')
            && id.len() <= TASK_ID_BYTES_MAX
            && id
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        is_safe.then(|| Workspace {
            id: id.to_owned(),
            control: ControlDir(self.control.join(id)),
            dir: self.tasks.join(id),
        })
    }

    /// Lists the tasks that have a directory on this node.
    pub(crate) fn all(&self) -> Vec<Workspace> {
        let names = |dir: &Path| -> Vec<String> {
            let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
            entries
                .filter_map(|entry| entry.file_name().into_string().ok())
                .collect()
        };
        let mut ids = names(&self.control);
        ids.extend(names(&self.tasks));
        ids.sort_unstable();
        ids.dedup();
        ids.iter().filter_map(|id| self.workspace(id)).collect()
    }
}

impl Workspace {
    /// Reads the current state of the process.
    pub(crate) fn phase(&self) -> Result<Phase, TaskError> {
        let read_error = io_error("read the task's records");
        if let Some(exit) = self.control.read_exit().map_err(&read_error)? {
            return Ok(Phase::Exited(exit));
        }
        let Some(shim) = self.control.read_shim().map_err(&read_error)? else {
            return Ok(Phase::NotStarted);
        };
        if let Some(handle) = shim.shim.open().map_err(&read_error)? {
            return Ok(Phase::Running(shim, handle));
        }
        // The shim may have written the exit record and exited since the first read.
        match self.control.read_exit().map_err(&read_error)? {
            Some(exit) => Ok(Phase::Exited(exit)),
            None => Ok(Phase::Lost(shim)),
        }
    }

    /// Waits for the process to exit, if it has started. If the shim was killed, also kills the
    /// task's remaining processes.
    pub(crate) async fn exited(&self) -> Result<Exit, TaskError> {
        loop {
            match self.phase()? {
                Phase::NotStarted => return Ok(Exit::NeverStarted),
                Phase::Exited(exit) => return Ok(Exit::Recorded(exit)),
                Phase::Lost(shim) => {
                    blocking(move || kill_orphans(&shim)).await?;
                    return Ok(Exit::Lost);
                }
                Phase::Running(_, handle) => handle
                    .exited()
                    .await
                    .map_err(io_error("wait for the shim"))?,
            }
        }
    }

    /// Signals the shim and waits for the exit. If the task has not started, prevents its start
    /// instead.
    pub(crate) async fn stop(&self, signal: Signal) -> Result<Exit, TaskError> {
        for _ in 0..SHIM_START_POLLS_MAX {
            match self.phase()? {
                Phase::NotStarted => {
                    if self.cancel_start()? {
                        return Ok(Exit::NeverStarted);
                    }
                    // A shim holds the lock and is about to write its record.
                    tokio::time::sleep(SHIM_START_POLL_INTERVAL).await;
                }
                Phase::Running(_, handle) => {
                    handle.signal(signal).map_err(io_error("signal the shim"))?;
                    return self.exited().await;
                }
                Phase::Exited(_) | Phase::Lost(_) => return self.exited().await,
            }
        }
        Err(temporary("timed out waiting for the task to start"))
    }

    /// Prevents any future start. Returns false if a shim is starting the task or has started it.
    fn cancel_start(&self) -> Result<bool, TaskError> {
        let cancel_error = io_error("mark the task as stopped");
        let lock = match self.control.lock() {
            Ok(lock) => lock,
            // The task was never prepared, and no shim can start it without the control directory.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
            Err(error) => return Err(cancel_error(error)),
        };
        let Some(_lock) = lock else { return Ok(false) };
        if self.control.read_shim().map_err(&cancel_error)?.is_some() {
            return Ok(false);
        }
        self.control.cancel_start().map_err(&cancel_error)?;
        Ok(true)
    }

    /// Frees the resources of an exited task. The control directory is removed last, so that a
    /// restarted agent can finish an interrupted removal.
    pub(crate) fn delete(&self) -> Result<(), TaskError> {
        for group in cgroup::task_cgroups(&self.id) {
            cgroup::kill_all(&group);
            cgroup::remove(&group);
        }
        files::remove_directory(&self.dir)
            .and_then(|()| files::remove_directory(&self.control.0))
            .map_err(io_error("remove the task's files"))
    }
}

/// Kills the descendants of a task whose shim was killed. Only the main process dies with the shim.
fn kill_orphans(shim: &ShimRecord) -> Result<(), TaskError> {
    let group = shim
        .live_group()
        .map_err(io_error("find the task's remaining processes"))?;
    if let Some(group) = group {
        // The group may have exited by now.
        let _ = rustix::process::kill_process_group(group, Signal::KILL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    use super::*;
    use crate::agent::exec::process::record::ProcessId;
    use crate::agent::exec::process::spawn::Spawn;

    /// Marks the child process that runs with no file descriptors available.
    const NO_FDS_VARIABLE: &str = "SWARM_TEST_NO_FDS";

    fn roots_in(dir: &Path) -> RootDirs {
        RootDirs {
            control: dir.join("run"),
            tasks: dir.join("tasks"),
            on_tmpfs: false,
        }
    }

    #[test]
    fn unsafe_task_ids_are_rejected() {
        let roots = RootDirs {
            control: PathBuf::from("/c"),
            tasks: PathBuf::from("/t"),
            on_tmpfs: false,
        };
        assert_eq!(
            roots.workspace("abc123").unwrap().dir,
            Path::new("/t/abc123")
        );
        let long = "x".repeat(TASK_ID_BYTES_MAX + 1);
        for id in ["", "..", ".", "a/b", "../x", "a\0b", long.as_str()] {
            assert!(roots.workspace(id).is_none(), "{id:?}");
        }
    }

    #[test]
    fn full_disk_is_temporary_and_permission_error_fatal() {
        let full = io::Error::from_raw_os_error(libc::ENOSPC);
        assert!(matches!(io_error("x")(full), TaskError::Temporary(_)));
        let denied = io::Error::from_raw_os_error(libc::EACCES);
        assert!(matches!(io_error("x")(denied), TaskError::Fatal(_)));
    }

    #[tokio::test]
    async fn stop_before_start_cancels_the_start() {
        let dir = tempfile::tempdir().unwrap();
        let roots = roots_in(dir.path());
        let workspace = roots.workspace("t").unwrap();
        assert_eq!(workspace.stop(Signal::TERM).await, Ok(Exit::NeverStarted));
        assert!(!workspace.control.is_cancelled(), "nothing was prepared");
        workspace.control.create().unwrap();
        assert_eq!(workspace.stop(Signal::TERM).await, Ok(Exit::NeverStarted));
        assert!(workspace.control.is_cancelled());
        workspace.delete().unwrap();
        assert!(roots.all().is_empty());
    }

    #[test]
    fn descriptor_exhaustion_is_not_mistaken_for_exit() {
        if std::env::var_os(NO_FDS_VARIABLE).is_none() {
            // Resource limits are process-wide, so run in a child.
            let name = "descriptor_exhaustion_is_not_mistaken_for_exit";
            let mut child = Spawn {
                args: vec![
                    format!("agent::exec::process::workspace::tests::{name}").into(),
                    "--exact".into(),
                ],
                env: vec![(NO_FDS_VARIABLE.into(), "1".into())],
                ..Spawn::new("/proc/self/exe")
            }
            .start()
            .unwrap();
            assert!(child.wait().unwrap().success());
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let roots = roots_in(dir.path());
        let workspace = roots.workspace("t").unwrap();
        workspace.control.create().unwrap();
        let shim = ProcessId::of(std::process::id() as i32).unwrap();
        let record = ShimRecord {
            shim: shim.clone(),
            program: None,
            ports: Vec::new(),
        };
        workspace.control.write_shim(&record).unwrap();

        let limit = getrlimit(Resource::Nofile);
        let no_fds = Rlimit {
            current: Some(0),
            maximum: limit.maximum,
        };
        setrlimit(Resource::Nofile, no_fds).unwrap();
        let (phase, handle) = (workspace.phase(), shim.open());
        setrlimit(Resource::Nofile, limit).unwrap();
        assert!(matches!(phase, Err(TaskError::Temporary(_))), "{phase:?}");
        assert!(handle.is_err(), "{handle:?}");
        assert!(matches!(workspace.phase(), Ok(Phase::Running(..))));
    }
}
