//! The backup passphrase. It comes from a file or the environment, because command lines are
//! visible to every process on the host.

use super::progress::ByteProgress;
use crate::identity::CaPassphrases;
use crate::services::backups::read_passphrase;
use crate::storage::backup::{self, Backup, BackupError, Manifest, Passphrase};
use anyhow::Context as _;
use std::fs::Permissions;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use tempfile::TempDir;
use zeroize::Zeroizing;

/// The environment variable with the passphrase.
pub const PASSPHRASE_ENV: &str = "SWARM_BACKUP_PASSPHRASE";

/// Passphrase options.
#[derive(Debug, clap::Args)]
pub struct PassphraseArgs {
    /// File with the passphrase of an encrypted backup (default: $SWARM_BACKUP_PASSPHRASE)
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
}

impl PassphraseArgs {
    /// Reads the passphrase from the file if one was given, or else from the environment.
    pub fn read(&self) -> anyhow::Result<Option<Passphrase>> {
        match &self.passphrase_file {
            Some(path) => Ok(Some(read_passphrase(path)?)),
            None => from_env(),
        }
    }
}

/// Reads the passphrase from the environment, if it is set.
pub fn from_env() -> anyhow::Result<Option<Passphrase>> {
    let Some(value) = std::env::var_os(PASSPHRASE_ENV).filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    let bytes = Zeroizing::new(value.into_vec());
    let passphrase =
        Passphrase::new(&bytes).with_context(|| format!("cannot use ${PASSPHRASE_ENV}"));
    passphrase.map(Some)
}

/// Decrypts the backup at `path` into a private temporary directory. Returns `None` if `path` is not
/// an encrypted backup.
pub fn unseal(path: &Path, passphrase: Option<&Passphrase>) -> anyhow::Result<Option<TempDir>> {
    // The objects of an unencrypted backup are readable even if its manifest is damaged.
    if !matches!(
        Backup::open(path, None),
        Err(BackupError::NeedsPassphrase { .. })
    ) {
        return Ok(None);
    }

    let backup = Backup::open(path, passphrase)?;
    let copy = tempfile::Builder::new()
        .prefix("swarm-db-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir()
        .context("cannot create a directory in $TMPDIR")?;
    ByteProgress::track(|observer| backup::restore::unseal(&backup, copy.path(), observer))
        .context("cannot decrypt the backup into $TMPDIR")?;
    Ok(Some(copy))
}

/// Warns on standard error if a backup needs a root CA passphrase and none is set.
pub fn warn_if_ca_passphrase_missing(manifest: &Manifest) {
    if manifest.ca_key_encrypted
        && !CaPassphrases::from_env().is_ok_and(|passphrases| passphrases.has_current())
    {
        eprintln!(
            "Warning: the root CA key in this backup is encrypted, and the backup does not hold its \
             passphrase (the KEK). Before you start swarmd, check that /etc/default/swarmd sets \
             SWARM_ROOT_CA_PASSPHRASE_FILE to the passphrase of the backup's time. Without it, no \
             node can renew its certificate or join, not even the Docker Engine of a new host."
        );
    }
}
