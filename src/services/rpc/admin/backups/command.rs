//! The `--backup-command`, which typically copies a backup off the host.

use std::io;
use std::path::Path;
use std::time::Duration;

use crate::spawn::{self, ProcessGroup};

/// Bounds the delay of the next scheduled backup.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// Runs `script` with the backup's path in `$BACKUP`. Its output goes to this process's log.
pub(crate) async fn run(script: &str, backup: &Path) -> io::Result<()> {
    let mut shell = ProcessGroup(spawn::shell(script).env("BACKUP", backup).spawn()?);
    let status = tokio::time::timeout(TIMEOUT, shell.0.wait()).await??;
    if status.success() {
        Ok(())
    } else {
        Err(io::Error::other(status.to_string()))
    }
}
