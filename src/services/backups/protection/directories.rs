//! The directories in which a node may have written backups. All functions block.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use zeroize::Zeroizing;

use crate::identity::ParsedKeyFile;
use crate::storage::backup::{self, BackupError, ListedBackup, paths};
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::external::share::is_on_share;

/// The most directories that are remembered. The least recently used are dropped.
const DIRECTORIES_MAX: usize = 32;

fn remembered(dir: &StateDir, list: Marker) -> String {
    list.read(dir).ok().flatten().unwrap_or_default()
}

/// Remembers that a backup was written to `directory`, and whether that is the `backup-dir`.
pub(in crate::services::backups) fn remember(dir: &StateDir, directory: &Path, is_own: bool) {
    let directory = directory.to_string_lossy();
    let own = is_own.then_some(Marker::OwnBackupDirectories);
    for list in own.into_iter().chain([Marker::BackupDirectories]) {
        let text = remembered(dir, list);
        let mut lines = vec![&*directory];
        lines.extend(text.lines().filter(|line| *line != directory));
        lines.truncate(DIRECTORIES_MAX);
        if let Err(error) = list.set(dir, &lines.join("\n")) {
            tracing::warn!(%error, "cannot remember the backup directory");
        }
    }
}

/// Returns all directories in which this node may have written backups. Reads only `dir`.
pub(crate) fn all(dir: &StateDir, configured: Option<PathBuf>) -> BTreeSet<PathBuf> {
    let mut directories = BTreeSet::from_iter(configured);
    // Version 0.2.0 did not remember where it wrote backups.
    directories.extend(
        remembered(dir, Marker::BackupDirectories)
            .lines()
            .chain([backup::PACKAGED_BACKUP_DIR])
            .map(PathBuf::from),
    );
    directories
}

/// Returns the directories whose backups this node may change or delete: its present and earlier
/// `backup-dir`, unless they are on a mounted share. Any other may hold an operator's copies, or the
/// backups of the manager from which this one was restored.
pub(super) fn own_local(dir: &StateDir, configured: Option<PathBuf>) -> Vec<PathBuf> {
    let earlier = remembered(dir, Marker::OwnBackupDirectories);
    let own = BTreeSet::from_iter(earlier.lines().map(PathBuf::from).chain(configured));
    own.into_iter().filter(|path| !is_on_share(path)).collect()
}

/// Lists a node's finished backups in `directory`, oldest first, after removing what an interrupted
/// change has left of others. Does neither if the directory turns out to be on a share. May hang.
pub(super) fn list_local(
    directory: &Path,
    node_id: &str,
) -> Result<Vec<ListedBackup>, BackupError> {
    // The default directory may be unreadable if `swarmd` does not run as root.
    if fs::read_dir(directory).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
        return Ok(Vec::new());
    }

    // The mount table comes second, because the listing makes an automounter act.
    let mut backups = backup::list(directory)?;
    if is_on_share(directory) {
        return Ok(Vec::new());
    }

    backup::remove_partials(directory, node_id)?;
    backups.retain(|backup| !backup.name.partial && backup.name.node_id == node_id);
    Ok(backups)
}

/// Returns the key file of a local backup, unless a passphrase encrypts it. It is read past the
/// manifest, because it gives away the secrets even if that is damaged.
pub(super) fn key_file(backup: &ListedBackup) -> Option<ParsedKeyFile> {
    let content = Zeroizing::new(fs::read(backup.path.join(paths::KEY)).ok()?);
    ParsedKeyFile::parse(&content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_present_or_earlier_backup_dir_may_be_changed() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        remember(&dir, Path::new("/earlier"), /* is_own */ true);
        remember(&dir, Path::new("/copies"), /* is_own */ false);

        let present = Some(PathBuf::from("/present"));
        let own = own_local(&dir, present.clone());
        assert_eq!(own, ["/earlier", "/present"].map(PathBuf::from));
        assert!(all(&dir, present).contains(Path::new("/copies")));
    }
}
