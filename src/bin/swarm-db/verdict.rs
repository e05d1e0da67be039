//! The checks and remedies that `inspect`, `verify` and `restore` share, so that they agree on
//! whether a directory is usable.

use std::path::Path;

use swarm_manager::cli::output::error_chain;
use swarm_manager::cli::passphrase::PASSPHRASE_ENV;
use swarm_manager::cli::progress::ByteProgress;
use swarm_manager::storage::OpenError;
use swarm_manager::storage::backup::{Backup, BackupError, restore};
use swarm_manager::storage::dir::remedy::{Remedy, shell_word};
use swarm_manager::storage::dir::state_dir::is_backup;

/// Checks an unencrypted backup as a restore does.
pub fn check_backup(path: &Path) -> Result<Backup, BackupError> {
    let backup = Backup::open(path, None)?;
    ByteProgress::track(|observer| restore::check(&backup, observer))?;
    Ok(backup)
}

/// Returns the remedy for corrupt data in the state directory or backup at `path`.
pub fn remedy(path: &Path) -> String {
    if is_backup(path) {
        return format!("restore another backup, or {}", salvage_advice(path));
    }
    format!(
        "{}; or, {}",
        Remedy::Rejoin(None).advice(path),
        Remedy::Salvage.advice(path)
    )
}

fn salvage_advice(backup: &Path) -> String {
    let command = match Backup::open(backup, None) {
        Err(BackupError::NeedsPassphrase { .. }) => salvage_sealed_command(backup),
        _ => salvage_command(backup),
    };
    format!("see what is left with `{command}`")
}

fn salvage_command(backup: &Path) -> String {
    format!("swarm-db salvage {}", shell_word(&backup.to_string_lossy()))
}

/// Returns the command that salvages an encrypted backup. `FILE` stands for its passphrase file.
pub fn salvage_sealed_command(backup: &Path) -> String {
    format!(
        "{PASSPHRASE_ENV}=\"$(cat FILE)\" {}",
        salvage_command(backup)
    )
}

/// Describes an error with its remedy, if the error means that a backup or raft data was refused.
pub fn describe_refusal(error: &anyhow::Error) -> Option<String> {
    if let Some(error @ (BackupError::Corrupt { path, .. } | BackupError::Incomplete { path, .. })) =
        error.downcast_ref::<BackupError>()
        && is_backup(path)
    {
        return Some(format!("{error}, or {}", salvage_advice(path)));
    }

    let refusal @ OpenError::Refused { dir: raft_dir, .. } = error.downcast_ref::<OpenError>()?
    else {
        return None;
    };
    let mut text = error_chain(error);
    if refusal.is_corruption() {
        text += &format!("; {}", remedy(Path::new(raft_dir).parent()?));
    }
    Some(text)
}
