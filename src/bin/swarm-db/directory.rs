//! The directory that a read-only command works on.

use std::ops::Deref;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};

use crate::docker::{self, Mode, OnCorruption, TempConversion, is_docker_directory};
use crate::print::Format;
use swarm_manager::cli::passphrase::PassphraseArgs;
use swarm_manager::cli::source::Source;
use swarm_manager::cli::unlock::UnlockArgs;
use swarm_manager::cli::verdict::reject_archive;
use swarm_manager::identity::UnlockKey;
use swarm_manager::note;
use swarm_manager::raft::{is_diverged, is_incomplete};
use swarm_manager::storage::backup::{Passphrase, list};
use swarm_manager::storage::dir::state_dir::is_backup;
use swarm_manager::storage::inspect::Inspection;

/// The arguments that the read-only commands share.
#[derive(clap::Args)]
pub struct ReadArgs {
    /// State directory of a stopped node, or a backup
    pub dir: PathBuf,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
    #[command(flatten)]
    pub unlock: UnlockArgs,
    #[command(flatten)]
    pub passphrase: PassphraseArgs,
}

impl ReadArgs {
    pub fn open(&self) -> anyhow::Result<Directory> {
        self.open_with(&self.unlock.read()?)
    }

    /// Opens the directory with unlock keys that have already been read.
    pub fn open_with(&self, keys: &[UnlockKey]) -> anyhow::Result<Directory> {
        let passphrase = self.passphrase.read()?;
        let directory = Directory::open(&self.dir, keys, passphrase.as_ref())?;
        if passphrase.is_some()
            && is_backup(&self.dir)
            && directory.source.sealed_backup().is_none()
        {
            note!("warning: this backup is not encrypted, so the passphrase does not protect it");
        }
        Ok(directory)
    }
}

/// An open state directory. A Docker Engine's swarm directory is first converted to a temporary
/// `swarmd` state directory, so that the commands need to read only one format.
pub struct Directory {
    pub source: Source,
    /// The temporary conversion; `None` for a `swarmd` state directory.
    pub docker: Option<TempConversion>,
}

impl Directory {
    /// Opens a directory read-only, using whichever unlock key matches.
    pub fn open(
        path: &Path,
        keys: &[UnlockKey],
        passphrase: Option<&Passphrase>,
    ) -> anyhow::Result<Directory> {
        reject_archive(path)?;

        // Docker's format is read by converting it into a temporary state directory.
        if is_docker_directory(path) {
            let mut source = docker::Source::open(path, keys, OnCorruption::Fail)?;
            let (inspection, conversion) = TempConversion::create(&mut source, Mode::InPlace)?;
            for warning in &conversion.summary.warnings {
                note!("warning: {warning}");
            }
            return Ok(Directory {
                source: Source::from(inspection),
                docker: Some(conversion),
            });
        }

        let source = Source::open(path, keys, passphrase);
        if source.is_err() {
            reject_backup_collection(path)?;
        }
        source.map(Directory::from)
    }

    /// Prints the warnings for a command that shows the objects, which may not be the latest.
    pub fn warn_if_outdated(&self) {
        self.warn_if_unreliable();
        // The conversion of Docker's directory has applied all committed entries.
        if self.docker.is_none()
            && let Some(warning) = self.describe_lag()
        {
            note!("warning: {warning}");
        }
    }

    /// Prints a warning if the directory differs from its group's state, or holds only the start of
    /// its history.
    pub fn warn_if_unreliable(&self) {
        if is_diverged(self) {
            note!(
                "warning: this manager's data differed from that of the majority; prefer the data \
                 or a backup of another manager"
            );
        }
        if is_incomplete(self) {
            note!(
                "warning: this manager had not caught up after joining, so it lacks acknowledged \
                 writes; `swarm-db salvage` brings back the data that it had before"
            );
        }
    }
}

impl Deref for Directory {
    type Target = Inspection;

    fn deref(&self) -> &Inspection {
        &self.source.inspection
    }
}

impl From<Source> for Directory {
    fn from(source: Source) -> Directory {
        Directory {
            source,
            docker: None,
        }
    }
}

/// Fails for a Docker Engine's directory. Used by commands that support only `swarmd`'s format.
pub fn reject_docker(path: &Path) -> anyhow::Result<()> {
    ensure!(
        !is_docker_directory(path),
        "{} belongs to a Docker Engine; convert it with `swarm-db import-docker` first",
        path.display()
    );
    Ok(())
}

/// Fails for a directory that holds backups instead of being one, and names the newest.
pub fn reject_backup_collection(path: &Path) -> anyhow::Result<()> {
    let inside = list(path).unwrap_or_default();
    if !path.join("BACKUP").exists()
        && let Some(newest) = inside.iter().rfind(|backup| !backup.name.partial)
    {
        bail!(
            "{} is a directory of backups; name one of them, such as the newest: {}",
            path.display(),
            newest.path.display()
        );
    }
    Ok(())
}

/// Returns whether `target`, which need not exist yet, is inside the directory `source`.
pub fn is_inside(target: &Path, source: &Path) -> std::io::Result<bool> {
    let source = source.canonicalize()?;
    let existing_ancestor = std::path::absolute(target)?
        .ancestors()
        .find_map(|dir| dir.canonicalize().ok());
    Ok(existing_ancestor.is_some_and(|dir| dir.starts_with(source)))
}
