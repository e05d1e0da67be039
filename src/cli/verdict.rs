//! The remedies that `inspect`, `verify` and `restore` give for an unusable directory.

use std::path::Path;

use super::output::error_chain;
use super::passphrase::PASSPHRASE_ENV;
use crate::storage::OpenError;
use crate::storage::backup::{Backup, BackupError};
use crate::storage::dir::remedy::{Remedy, shell_word};
use crate::storage::dir::state_dir::is_backup;

/// Fails if `path` is a file, which is most likely the archive of a backup that was copied away.
pub fn reject_archive(path: &Path) -> anyhow::Result<()> {
    anyhow::ensure!(
        !path.is_file(),
        "cannot open {}: it is a file, and a backup is a directory; if it is an archive, unpack it \
         with `mkdir -m 700 unpacked && tar -C unpacked -xf {}`, and name the backup or the swarm \
         directory that it holds",
        path.display(),
        shell_word(&path.to_string_lossy())
    );
    Ok(())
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

/// Returns the command that salvages an encrypted backup. It asks for the passphrase.
pub fn salvage_sealed_command(backup: &Path) -> String {
    format!(
        "IFS= read -rsp 'Passphrase: ' typed && {PASSPHRASE_ENV}=$typed {}",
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
