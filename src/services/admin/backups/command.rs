//! The `--backup-command`, which typically copies a backup off the host.

use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};

use crate::spawn;

/// Bounds the delay of the next scheduled backup.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// A shell that is killed on drop, with the processes that it has started.
struct Shell(Child);

impl Drop for Shell {
    fn drop(&mut self) {
        // There is no ID once the shell has been waited for.
        let pid = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        if let Some(pid) = pid {
            let _ = kill_process_group(pid, Signal::KILL);
        }
    }
}

/// Runs `script` with the backup's path in `$BACKUP`. Its output goes to this process's log.
pub(crate) async fn run(script: &str, backup: &Path) -> io::Result<()> {
    let mut command = Command::from(spawn::command("/bin/sh"));
    // Our own variables hold join tokens, unlock keys and passphrases.
    let env =
        std::env::vars_os().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"SWARM_"));
    command.args(["-c", script]).envs(env).env("BACKUP", backup);
    let mut shell = Shell(command.spawn()?);
    let status = tokio::time::timeout(TIMEOUT, shell.0.wait()).await??;
    if status.success() {
        Ok(())
    } else {
        Err(io::Error::other(status.to_string()))
    }
}
