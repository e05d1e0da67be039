//! Runs one health check.

use std::io;
use std::process::Child;
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions};

use super::record::{ProcessHandle, is_shortage};
use super::spawn::Spawn;

/// Whether the check ended in time with code 0. An error says that none can be run now, whatever the task does.
pub(crate) async fn run(spawn: Spawn, timeout: Duration) -> io::Result<bool> {
    match try_run(spawn, timeout).await {
        Err(error) if is_shortage(&error) => Err(error),
        success => Ok(success.unwrap_or(false)),
    }
}

async fn try_run(spawn: Spawn, timeout: Duration) -> io::Result<bool> {
    let mut running = Running(spawn.start()?);
    match tokio::time::timeout(timeout, running.ended()).await {
        Ok(ended) => ended?,
        Err(_) => return Ok(false),
    }
    Ok(running.0.wait()?.success())
}

/// A check that does not outlive our interest in it.
struct Running(Child);

impl Running {
    async fn ended(&mut self) -> io::Result<()> {
        let pid = Pid::from_child(&self.0);
        ProcessHandle(rustix::process::pidfd_open(pid, PidfdFlags::empty())?)
            .ended()
            .await
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(Some(_))) {
            return;
        }
        // Not reaped yet, so its group cannot mean anything else.
        let pid = Pid::from_child(&self.0);
        let _ = rustix::process::kill_process_group(pid, Signal::KILL);
        // Beside: one that hangs in the kernel, say on a dead disk, ends when that lets go of it. If there is no
        // thread to be had, a zombie is left.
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

    /// Set for a process of this test executable that is to be a check which cannot be killed.
    const STUBBORN_VARIABLE: &str = "SWARM_TEST_STUBBORN";

    fn shell(script: &str) -> Spawn {
        Spawn {
            args: vec!["-c".into(), script.into()],
            env: vec![("PATH".into(), "/usr/bin:/bin".into())],
            ..Spawn::new("sh")
        }
    }

    #[tokio::test]
    async fn results() {
        let long = Duration::from_secs(60);
        let short = Duration::from_millis(50);
        assert!(run(shell("exit 0"), long).await.unwrap());
        assert!(!run(shell("exit 1"), long).await.unwrap());
        assert!(!run(Spawn::new("/no/such/check"), long).await.unwrap());
        assert!(!run(shell("sleep 60"), short).await.unwrap());
    }

    /// Leaves the process group that is killed, and ends when its input does.
    fn be_stubborn() {
        let parent = rustix::process::getppid().unwrap();
        let group = rustix::process::getpgid(Some(parent)).unwrap();
        rustix::process::setpgid(None, Some(group)).unwrap();
        let input = std::io::stdin().as_fd().try_clone_to_owned().unwrap();
        let mut socket = UnixStream::from(input);
        socket.write_all(b"!").unwrap();
        assert_eq!(socket.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn nobody_waits_for_a_check_that_does_not_die() {
        if std::env::var_os(STUBBORN_VARIABLE).is_some() {
            return be_stubborn();
        }
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let name = "nobody_waits_for_a_check_that_does_not_die";
        let spawn = Spawn {
            args: vec![
                format!("agent::exec::process::check::tests::{name}").into(),
                "--exact".into(),
            ],
            env: vec![(STUBBORN_VARIABLE.into(), "1".into())],
            stdin: Stdio::from(OwnedFd::from(theirs)),
            ..Spawn::new("/proc/self/exe")
        };
        let running = Running(spawn.start().unwrap());
        ours.read_exact(&mut [0]).unwrap();
        let (done, dropped) = mpsc::channel();
        std::thread::spawn(move || {
            drop(running);
            let _ = done.send(());
        });
        let result = dropped.recv_timeout(Duration::from_secs(30));
        // Only now does the check end.
        drop(ours);
        result.unwrap();
    }
}
