//! Moving and erasing the contents of a state directory.
//!
//! State that a node gives up is not deleted, but moved to `quarantine/<kind>-<time>/`. Such a
//! directory is called a *copy* and is laid out like a state directory. It has the suffix
//! `.partial` until it is complete, and [`resume`] finishes an interrupted move.
//!
//! Operators put parts of the state on other disks, so any directory may be a mount point or a
//! symbolic link. Such a directory stays in place and only its contents move. Entries of `raft/`
//! that this program did not create are left alone. All functions block.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags};

use super::files::{self, children};
use super::safety::EpochHistory;
use super::state_dir::{StateDir, StateDirError, create_dir, sync_dir};

/// The limit on copies of one kind. Only `evict_oldest` enforces it, leaving room for one new copy.
pub const COPIES_MAX: usize = 3;
/// The suffix of a copy that is still being filled.
const PARTIAL_SUFFIX: &str = ".partial";
/// The name prefix of the raft log copies that `--accept-log-loss` leaves in `raft/`.
pub(in crate::storage) const CORRUPT_LOG_PREFIX: &str = "log-damaged-";
/// The other entries of `raft/` that this program creates.
const RAFT_ENTRIES: [&str; 6] = ["log", "db", "incoming", "backup", "MARK", "FORMAT"];

/// The contents of a quarantined copy. Every kind includes the keys that open its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Raft data whose writes a quorum also holds. It is erased when the node becomes a worker.
    Superseded,
    /// Raft data that may hold the only copy of a write.
    Raft,
    /// The identity and raft data of a removed node. The agent keeps its task records.
    Removed,
    /// All state of a node, including its task records. Used for a manager that was forced to
    /// leave, and for a locked node that left or was removed.
    Node,
}

impl Kind {
    pub(crate) const ALL: [Kind; 4] = [Kind::Superseded, Kind::Raft, Kind::Removed, Kind::Node];

    fn prefix(self) -> &'static str {
        match self {
            Kind::Superseded => "superseded-",
            Kind::Raft => "raft-",
            Kind::Removed => "removed-",
            Kind::Node => "node-",
        }
    }

    /// Returns the time in the name of a copy of this kind, or `None` for any other name.
    fn time_of(self, path: &Path) -> Option<&str> {
        let time = path.file_name()?.to_str()?.strip_prefix(self.prefix())?;
        // The time is in UTC, so the name of a complete copy ends in `Z`.
        let is_time = time.starts_with(|first: char| first.is_ascii_digit())
            && (time.ends_with('Z') || time.ends_with(PARTIAL_SUFFIX));
        is_time.then_some(time)
    }
}

/// Erases the oldest copies of `kind` to make room for one more. Every kind but `Superseded` may
/// hold the only copy of a write, so only an operator's command on this node may evict those.
pub(crate) fn evict_oldest(dir: &StateDir, kind: Kind) -> Result<(), StateDirError> {
    resume(dir)?;
    for path in list(dir, kind)?.iter().rev().skip(COPIES_MAX - 1) {
        tracing::warn!(path = %path.display(), "removing oldest quarantined copy");
        erase(path)?;
    }
    Ok(())
}

/// Moves state into a new copy and returns its path. Evicts old copies only for `Superseded`.
pub fn create(dir: &StateDir, kind: Kind) -> Result<PathBuf, StateDirError> {
    resume(dir)?;
    if kind == Kind::Superseded {
        evict_oldest(dir, kind)?;
    }
    let time = humantime::format_rfc3339_micros(SystemTime::now()).to_string();
    let name = format!("{}{}{PARTIAL_SUFFIX}", kind.prefix(), time.replace(':', ""));
    let partial = dir.quarantine().join(name);
    create_dir(&partial)?;
    finish_move(dir, kind, &partial)
}

/// Turns a `Raft` copy into a `Superseded` one, and evicts old copies of that kind.
pub(crate) fn supersede(dir: &StateDir, copy: &Path) -> Result<(), StateDirError> {
    let Some(time) = Kind::Raft.time_of(copy) else {
        return Ok(());
    };
    evict_oldest(dir, Kind::Superseded)?;
    let target = copy.with_file_name(format!("{}{time}", Kind::Superseded.prefix()));
    fs::rename(copy, &target).map_err(|error| StateDirError::io("rename", copy, error))?;
    tracing::info!(path = %target.display(), "quarantined copy is superseded");
    sync_dir(&dir.quarantine())
}

/// Finishes interrupted moves. Must run before the state is opened.
pub fn resume(dir: &StateDir) -> Result<(), StateDirError> {
    for kind in Kind::ALL {
        for path in list(dir, kind)? {
            if path.to_string_lossy().ends_with(PARTIAL_SUFFIX) {
                finish_move(dir, kind, &path)?;
            }
        }
    }
    Ok(())
}

/// Returns the copies of one kind, oldest first.
pub fn list(dir: &StateDir, kind: Kind) -> Result<Vec<PathBuf>, StateDirError> {
    list_in(&dir.quarantine(), kind)
}

/// Returns the copies of every kind, newest first.
pub fn quarantined_copies(dir: &StateDir) -> Result<Vec<PathBuf>, StateDirError> {
    let mut copies = Vec::new();
    for kind in Kind::ALL {
        let with_time = |copy: PathBuf| (kind.time_of(&copy).map(str::to_owned), copy);
        copies.extend(list(dir, kind)?.into_iter().map(with_time));
    }
    copies.sort();
    Ok(copies.into_iter().rev().map(|(_, copy)| copy).collect())
}

/// Returns whether the directory at `path` is named like a copy, which its node may erase.
pub fn is_quarantined_copy(path: &Path) -> bool {
    let path = fs::canonicalize(path).unwrap_or_default();
    Kind::ALL.iter().any(|kind| kind.time_of(&path).is_some())
}

/// Returns the copies of one kind in the quarantine directory `root`, oldest first.
pub(crate) fn list_in(root: &Path, kind: Kind) -> Result<Vec<PathBuf>, StateDirError> {
    let mut copies = children(root).map_err(|error| StateDirError::read(root, error))?;
    copies.retain(|path| kind.time_of(path).is_some());
    copies.sort();
    Ok(copies)
}

/// Erases the `Superseded` copies, whose writes a quorum is known to hold.
pub fn erase_superseded(dir: &StateDir) -> Result<(), StateDirError> {
    for path in list(dir, Kind::Superseded)? {
        erase(&path)?;
    }
    remove_if_empty(&dir.quarantine());
    Ok(())
}

/// Erases the state of a node that leaves its cluster. The data is erased before the certificates,
/// so an interrupted run can be repeated. Quarantined copies are kept, except `Superseded` ones.
pub fn erase_node(dir: &StateDir) -> Result<(), StateDirError> {
    resume(dir)?;
    erase_superseded(dir)?;
    for path in raft_entries(dir) {
        erase(&path)?;
    }
    remove_if_empty(&dir.raft());
    for path in [
        dir.worker(),
        dir.state_json(),
        dir.certificates(),
        dir.node_json(),
        dir.join_pending(),
    ] {
        erase(&path)?;
    }
    // The records of used one-shot flags stay in `safety/`, because the flags may still be in the
    // systemd unit file.
    EpochHistory::erase(dir)?;
    remove_if_empty(&dir.safety());
    sync_dir(dir.path())
}

/// Returns the entries of `raft/` that this program did not create.
pub fn foreign_entries(dir: &StateDir) -> Vec<PathBuf> {
    let mut entries = children(&dir.raft()).unwrap_or_default();
    let own = raft_entries(dir);
    entries.retain(|path| !own.contains(path));
    entries
}

/// Returns the entries of `raft/` that this program may have created, with `FORMAT` last.
fn raft_entries(dir: &StateDir) -> Vec<PathBuf> {
    let mut entries = children(&dir.raft()).unwrap_or_default();
    entries.retain(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(CORRUPT_LOG_PREFIX)
    });
    entries.extend(RAFT_ENTRIES.map(|name| dir.raft().join(name)));
    entries
}

/// Fills the partial copy and gives it its final name.
fn finish_move(dir: &StateDir, kind: Kind, partial: &Path) -> Result<PathBuf, StateDirError> {
    let target = partial.with_extension("");
    move_state(dir, kind, partial)
        .and_then(|()| fs::rename(partial, &target))
        .map_err(|error| StateDirError::io("move state to", partial, error))?;
    sync_dir(&dir.quarantine())?;
    tracing::warn!(path = %target.display(), "state quarantined");
    Ok(target)
}

fn move_state(dir: &StateDir, kind: Kind, target: &Path) -> io::Result<()> {
    match kind {
        Kind::Superseded | Kind::Raft => {
            let entries = children(&dir.certificates())?;
            for file in entries.iter().filter(|path| path.is_file()) {
                copy_file(file, &prepare_target(&target.join("certificates"), file)?)?;
            }
        }
        Kind::Removed | Kind::Node => {
            move_into(&dir.certificates(), target)?;
            move_into(&dir.state_json(), target)?;
            EpochHistory::erase(dir).map_err(io::Error::other)?;
        }
    }
    if kind == Kind::Node {
        move_into(&dir.worker(), target)?;
        move_into(&dir.node_json(), target)?;
    }
    for path in raft_entries(dir) {
        move_into(&path, &target.join("raft"))?;
    }
    remove_if_empty(&dir.raft());
    Ok(())
}

/// Durably moves `path` into the directory `parent`. Can be repeated after an interruption.
fn move_into(path: &Path, parent: &Path) -> io::Result<()> {
    if !path.try_exists()? {
        return Ok(());
    }
    let target = prepare_target(parent, path)?;
    let renamed = !has_link_or_mount(path)? && fs::rename(path, &target).is_ok();
    if renamed {
        files::sync_directory(parent)?;
    } else if path.is_dir() {
        for child in children(path)? {
            move_into(&child, &target)?;
        }
        remove_if_empty(path);
    } else {
        if path.is_file() {
            copy_file(path, &target)?;
        }
        fs::remove_file(path)?;
    }
    files::sync_directory(files::parent_of(path))
}

/// Creates the directory `parent` and returns `parent/<file name of path>`.
fn prepare_target(parent: &Path, path: &Path) -> io::Result<PathBuf> {
    create_dir(parent).map_err(io::Error::other)?;
    Ok(parent.join(path.file_name().unwrap_or_default()))
}

fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    fs::copy(from, to)?;
    File::open(to)?.sync_all()?;
    files::sync_directory(files::parent_of(to))
}

/// Returns whether `path` is or contains a symbolic link or a mount point.
fn has_link_or_mount(path: &Path) -> io::Result<bool> {
    if path.is_symlink() || is_mount_point(path)? {
        return Ok(true);
    }
    for child in children(path)? {
        if has_link_or_mount(&child)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_mount_point(path: &Path) -> io::Result<bool> {
    // Only statx (Linux 5.8) recognises a bind mount within one file system.
    let stat = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    if stat.is_ok_and(|stat| stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)) {
        return Ok(true);
    }
    Ok(path.is_dir() && path.metadata()?.dev() != files::parent_of(path).metadata()?.dev())
}

/// Erases `path`. If it is a link to a directory, that directory is emptied. Links below it are
/// not followed.
fn erase(path: &Path) -> Result<(), StateDirError> {
    let remove_error = |error| StateDirError::io("remove", path, error);
    if !path.is_dir() {
        let removed = files::if_exists(fs::remove_file(path));
        return removed.map(drop).map_err(remove_error);
    }
    for child in children(path).map_err(remove_error)? {
        if child.is_symlink() {
            fs::remove_file(&child).map_err(remove_error)?;
        } else {
            erase(&child)?;
        }
    }
    remove_if_empty(path);
    Ok(())
}

/// Removes a directory unless it has entries, or is a link or a mount point.
fn remove_if_empty(path: &Path) {
    let _ = fs::remove_dir(path);
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const FILES: [&str; 5] = [
        "raft/FORMAT",
        "raft/log-damaged-1/1",
        "raft/log/1",
        "raft/db/1/CURRENT",
        "certificates/key",
    ];

    fn populate(dir: &StateDir) {
        for name in FILES {
            let path = dir.path().join(name);
            fs::create_dir_all(files::parent_of(&path)).unwrap();
            fs::write(path, name).unwrap();
        }
    }

    fn assert_complete(copy: &Path) {
        for name in FILES {
            assert_eq!(fs::read_to_string(copy.join(name)).unwrap(), name);
        }
    }

    #[test]
    fn superseded_copies_do_not_evict_unique_data() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let quarantine = |kind| {
            populate(&dir);
            create(&dir, kind).unwrap()
        };
        let unique = quarantine(Kind::Raft);
        let copies = [Kind::Superseded; 5].map(quarantine);
        assert_eq!(
            list(&dir, Kind::Superseded).unwrap(),
            copies[5 - COPIES_MAX..]
        );
        assert_complete(&copies[4]);
        erase_node(&dir).unwrap();
        assert!(list(&dir, Kind::Superseded).unwrap().is_empty());
        assert_complete(&unique);
    }

    #[test]
    fn unique_data_is_evicted_only_on_request() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let copies = [Kind::Raft; COPIES_MAX + 1].map(|kind| create(&dir, kind).unwrap());
        assert_eq!(list(&dir, Kind::Raft).unwrap(), copies);
        evict_oldest(&dir, Kind::Raft).unwrap();
        // Two copies go: the one over the limit, and one to make room for a new copy.
        assert_eq!(list(&dir, Kind::Raft).unwrap(), copies[2..]);
    }

    #[test]
    fn interrupted_move_is_resumed() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        populate(&dir);
        let partial = dir.quarantine().join("raft-1.0Z.partial");
        move_into(&dir.raft_log(), &partial.join("raft")).unwrap();
        resume(&dir).unwrap();
        assert_complete(&dir.quarantine().join("raft-1.0Z"));
        assert!(!dir.raft().exists());
    }

    #[test]
    fn links_to_other_disks_and_foreign_files_stay() {
        for linked in ["raft", "raft/log", "raft/db", "certificates", "quarantine"] {
            let temp = tempfile::tempdir().unwrap();
            let disk = tempfile::tempdir_in("/dev/shm").unwrap();
            let dir = StateDir::open(temp.path()).unwrap();
            let link = dir.path().join(linked);
            fs::create_dir_all(files::parent_of(&link)).unwrap();
            symlink(disk.path(), &link).unwrap();
            populate(&dir);
            fs::write(dir.raft().join("notes"), "").unwrap();
            let is_cleared = || FILES.iter().all(|name| !dir.path().join(name).exists());

            let copy = create(&dir, Kind::Node).unwrap();
            assert!(is_cleared(), "{linked}");
            populate(&dir);
            erase_node(&dir).unwrap();
            assert!(is_cleared() && link.is_symlink(), "{linked}");
            assert_complete(&copy);
            assert_eq!(foreign_entries(&dir), [dir.raft().join("notes")]);
        }
    }
}
