//! The backup passphrase. It comes from a file or the environment, because command lines are
//! visible to every process on the host.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use zeroize::Zeroizing;

use crate::identity::CaPassphrases;
use crate::note;
use crate::services::backups::read_existing_passphrase;
use crate::storage::backup::{Backup, BackupError, Manifest, Passphrase};
use crate::storage::dir::state_dir::is_backup;

/// The environment variable with the passphrase.
pub const PASSPHRASE_ENV: &str = "SWARM_BACKUP_PASSPHRASE";

/// Passphrase options.
#[derive(Debug, Default, clap::Args)]
pub struct PassphraseArgs {
    /// File with the passphrase of an encrypted backup (default: $SWARM_BACKUP_PASSPHRASE)
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
}

impl PassphraseArgs {
    /// Reads the passphrase from the file if one was given, or else from the environment.
    pub fn read(&self) -> anyhow::Result<Option<Passphrase>> {
        match &self.passphrase_file {
            Some(path) => Ok(Some(read_existing_passphrase(path)?)),
            None => from_env(),
        }
    }

    /// Opens the encrypted backup at `path` if a passphrase was given, and refuses any other source.
    /// Returns `None` without a passphrase.
    ///
    /// Only the passphrase shows who made a backup. The host that stores it could otherwise swap it
    /// for a plain backup of another cluster, whose services would run as root after a restore.
    pub fn open_sealed(&self, path: &Path) -> anyhow::Result<Option<Backup>> {
        let Some(passphrase) = self.read()? else {
            return Ok(None);
        };
        if path.is_dir() && !is_backup(path) {
            return Err(self.refusal(path));
        }

        let backup = Backup::open(path, Some(&passphrase))?;
        if !backup.is_sealed() {
            return Err(self.refusal(path));
        }
        Ok(Some(backup))
    }

    /// Refuses the flag for the state directory `path`, which no passphrase protects. The variable
    /// only gets a warning, because it may be set for all commands on a manager's host.
    pub fn check_state_dir(&self, path: &Path) -> anyhow::Result<()> {
        if self.passphrase_file.is_some() {
            return Err(self.refusal(path));
        }
        if env_value().is_some() {
            note!(
                "warning: ignoring ${PASSPHRASE_ENV}: {} is not a backup, so no passphrase protects it",
                path.display()
            );
        }
        Ok(())
    }

    /// Returns the error for a source that the given passphrase does not protect.
    pub fn refusal(&self, path: &Path) -> anyhow::Error {
        let mut steps = Vec::new();
        if self.passphrase_file.is_some() {
            steps.push("omit --passphrase-file".to_owned());
        }
        if env_value().is_some() {
            steps.push(format!("run `unset {PASSPHRASE_ENV}`"));
        }

        let error = BackupError::NotSealed {
            path: path.to_owned(),
        };
        anyhow!(
            "{error} or, if you trust this source, {}",
            steps.join(" and ")
        )
    }
}

/// Returns the value of [`PASSPHRASE_ENV`]. An empty variable counts as unset.
fn env_value() -> Option<OsString> {
    std::env::var_os(PASSPHRASE_ENV).filter(|value| !value.is_empty())
}

/// Reads the passphrase from the environment, if it is set.
fn from_env() -> anyhow::Result<Option<Passphrase>> {
    let Some(value) = env_value() else {
        return Ok(None);
    };
    let bytes = Zeroizing::new(value.into_vec());
    let passphrase = Passphrase::of_existing_backup(&bytes)
        .with_context(|| format!("cannot use ${PASSPHRASE_ENV}"));
    passphrase.map(Some)
}

/// Warns on standard error if a backup needs a root CA passphrase and none is set.
pub fn warn_if_ca_passphrase_missing(manifest: &Manifest) {
    if manifest.ca_key_encrypted
        && !CaPassphrases::from_env().is_ok_and(|passphrases| passphrases.is_set())
    {
        note!(
            "Warning: the root CA key in this backup is encrypted, and the backup does not hold its \
             passphrase (the KEK). Before you start swarmd, check that /etc/default/swarmd sets \
             SWARM_ROOT_CA_PASSPHRASE_FILE to the passphrase of the backup's time. Without it, no \
             node can renew its certificate or join, not even the Docker Engine of a new host."
        );
    }
}
