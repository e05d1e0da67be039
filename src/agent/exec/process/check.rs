//! Execution of a single health check.

use std::io;
use std::process::Child;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions};

use super::record::{ProcessHandle, is_resource_exhaustion};
use super::spawn::Spawn;

/// Runs a health check and returns whether it exited with code 0 in time. A check that cannot be
/// started counts as failed, unless the agent is out of file descriptors or memory. That case is an
/// error, because it says nothing about the task's health.
pub(crate) async fn run(spawn: Spawn, timeout: Duration) -> io::Result<bool> {
    match try_run(spawn, timeout).await {
        Err(error) if is_resource_exhaustion(&error) => Err(error),
        result => Ok(result.unwrap_or(false)),
    }
}

async fn try_run(spawn: Spawn, timeout: Duration) -> io::Result<bool> {
    let mut process = CheckProcess(spawn.start()?);
    match tokio::time::timeout(timeout, ProcessHandle::of_child(&process.0)?.exited()).await {
        Ok(result) => result?,
        Err(_) => return Ok(false),
    }
    Ok(process.0.wait()?.success())
}

/// A health check's process. If it is still running on drop, its process group is killed.
struct CheckProcess(Child);

impl Drop for CheckProcess {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(Some(_))) {
            return;
        }
        // The child is not reaped yet, so its process group ID cannot have been reused.
        let pid = Pid::from_child(&self.0);
        let _ = rustix::process::kill_process_group(pid, Signal::KILL);
        // Reap on another thread, since the process may be stuck in the kernel, for example on a
        // dead disk. If no thread can be spawned, a zombie remains.
        let reap = move || rustix::process::waitpid(Some(pid), WaitOptions::empty());
        let _ = std::thread::Builder::new()
            .name("reap-check".to_owned())
            .spawn(reap);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::os::fd::{AsFd as _, OwnedFd};
    use std::os::unix::net::UnixStream;
    use std::process::Stdio;
    use std::sync::mpsc;

    use super::*;

    /// Makes the test binary act as a check that survives the kill.
    const UNKILLABLE_VARIABLE: &str = "SWARM_TEST_UNKILLABLE";

    fn shell(script: &str) -> Spawn {
        Spawn {
            args: vec!["-c".into(), script.into()],
            env: vec![("PATH".into(), "/usr/bin:/bin".into())],
            ..Spawn::new("sh")
        }
    }

    #[tokio::test]
    async fn only_timely_zero_exit_is_healthy() {
        let long = Duration::from_secs(60);
        let short = Duration::from_millis(50);
        assert!(run(shell("exit 0"), long).await.unwrap());
        assert!(!run(shell("exit 1"), long).await.unwrap());
        assert!(!run(Spawn::new("/no/such/check"), long).await.unwrap());
        assert!(!run(shell("sleep 60"), short).await.unwrap());
    }

    /// Leaves the process group that gets killed, and exits when stdin closes.
    fn run_unkillable() {
        let parent = rustix::process::getppid().unwrap();
        let group = rustix::process::getpgid(Some(parent)).unwrap();
        rustix::process::setpgid(None, Some(group)).unwrap();
        let input = std::io::stdin().as_fd().try_clone_to_owned().unwrap();
        let mut socket = UnixStream::from(input);
        socket.write_all(b"!").unwrap();
        assert_eq!(socket.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn drop_does_not_wait_for_unkillable_check() {
        if std::env::var_os(UNKILLABLE_VARIABLE).is_some() {
            return run_unkillable();
        }
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let name = "drop_does_not_wait_for_unkillable_check";
        let spawn = Spawn {
            args: vec![
                format!("agent::exec::process::check::tests::{name}").into(),
                "--exact".into(),
            ],
            env: vec![(UNKILLABLE_VARIABLE.into(), "1".into())],
            stdin: Stdio::from(OwnedFd::from(theirs)),
            ..Spawn::new("/proc/self/exe")
        };
        let process = CheckProcess(spawn.start().unwrap());
        // Wait until the check has left its process group.
        ours.read_exact(&mut [0]).unwrap();
        let (done_sender, done) = mpsc::channel();
        std::thread::spawn(move || {
            drop(process);
            let _ = done_sender.send(());
        });
        let result = done.recv_timeout(Duration::from_secs(30));
        // Let the check exit.
        drop(ours);
        result.unwrap();
    }
}
