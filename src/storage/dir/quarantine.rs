//! Moving and erasing the contents of a state directory.
//!
//! `node::disposal` decides whether the state that a node gives up is erased, or moved to
//! `quarantine/raft-<time>/`. Such a directory is called a *copy*. It is laid out like a state
//! directory, and includes the keys that open its data. It has the suffix `.partial` until it is
//! complete, and [`resume`] finishes an interrupted move.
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

use super::ballast;
use super::files::{self, children};
use super::safety::{Marker, PendingJoin};
use super::state_dir::{StateDir, StateDirError, create_dir, sync_dir};

/// The number of copies that are kept. A new one displaces the oldest.
pub(crate) const COPIES_MAX: usize = 3;
/// The suffix of a copy that is still being filled.
const PARTIAL_SUFFIX: &str = ".partial";
/// The name of a copy that is being erased, so that its remains are not taken for a copy.
const ERASING: &str = ".erasing";
/// The entries of `raft/` that this program creates.
const RAFT_ENTRIES: [&str; 7] = ["log", "db", "incoming", "backup", "plan", "MARK", "FORMAT"];

/// The part of its state that a node gives up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The raft data. The node keeps its identity.
    RaftData,
    /// The identity as well.
    Node,
}

/// The prefix of a complete copy, and of a partial one with [`Scope::RaftData`].
const RAFT_PREFIX: &str = "raft-";
/// The prefix of a partial copy with [`Scope::Node`].
const NODE_PREFIX: &str = "node-";

/// Returns the time in the name of a copy, or `None` for any other name. Earlier builds had more
/// prefixes.
fn time_of(path: &Path) -> Option<&str> {
    let (prefix, time) = path.file_name()?.to_str()?.split_once('-')?;
    // The time is in UTC, so the name of a complete copy ends in `Z`.
    let is_time = time.starts_with(|first: char| first.is_ascii_digit())
        && (time.ends_with('Z') || time.ends_with(PARTIAL_SUFFIX));
    (is_time && ["raft", "node", "removed", "superseded"].contains(&prefix)).then_some(time)
}

/// Moves state into a new copy and returns its path. Erases the oldest copies beyond the limit.
pub(crate) fn create(dir: &StateDir, scope: Scope) -> Result<PathBuf, StateDirError> {
    let copy = move_aside(dir, scope)?;
    tracing::warn!(path = %copy.display(), "state quarantined");

    // The clock may have been set back, so the new copy need not sort first.
    let others = list(&dir.quarantine())?.into_iter();
    for path in others.filter(|path| *path != copy).skip(COPIES_MAX - 1) {
        tracing::warn!(path = %path.display(), "removing oldest quarantined copy");
        erase_copy(dir, &path)?;
    }
    Ok(copy)
}

/// Erases raft data whose writes a quorum is known to hold. The data is moved first, so that an
/// interruption leaves no part of it in place.
pub(crate) fn erase_raft_data(dir: &StateDir) -> Result<(), StateDirError> {
    erase_copy(dir, &move_aside(dir, Scope::RaftData)?)?;
    remove_if_empty(&dir.quarantine());
    tracing::info!("raft data erased");
    Ok(())
}

fn erase_copy(dir: &StateDir, copy: &Path) -> Result<(), StateDirError> {
    let doomed = dir.quarantine().join(ERASING);
    fs::rename(copy, &doomed).map_err(|error| StateDirError::io("remove", copy, error))?;
    sync_dir(&dir.quarantine())?;
    erase(&doomed)
}

/// Moves state into a new copy and returns its path. Unlike [`create`], erases no older copy.
pub(crate) fn move_aside(dir: &StateDir, scope: Scope) -> Result<PathBuf, StateDirError> {
    resume(dir)?;
    ballast::release(dir);

    let prefix = match scope {
        Scope::RaftData => RAFT_PREFIX,
        Scope::Node => NODE_PREFIX,
    };
    let time = humantime::format_rfc3339_micros(SystemTime::now()).to_string();
    let name = format!("{prefix}{}{PARTIAL_SUFFIX}", time.replace(':', ""));
    let partial = dir.quarantine().join(name);
    create_dir(&partial)?;
    finish_move(dir, &partial)
}

/// Finishes interrupted moves. Must run before the state is opened.
pub(crate) fn resume(dir: &StateDir) -> Result<(), StateDirError> {
    let doomed = dir.quarantine().join(ERASING);
    if doomed.exists() {
        erase(&doomed)?;
    }
    for path in list(&dir.quarantine())? {
        if path.to_string_lossy().ends_with(PARTIAL_SUFFIX) {
            finish_move(dir, &path)?;
        }
    }
    Ok(())
}

/// Returns whether the directory at `path` is named like a copy, which its node may erase.
pub(crate) fn is_quarantined_copy(path: &Path) -> bool {
    time_of(&fs::canonicalize(path).unwrap_or_default()).is_some()
}

/// Returns the state directory that has the copy at `path`, or `None` if `path` is no copy in a
/// quarantine directory. Follows no link, because that directory may be one.
pub(crate) fn node_of_copy(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let parent = path.parent().filter(|it| it.ends_with("quarantine"))?;
    time_of(&path).and(parent.parent()).map(Path::to_owned)
}

/// Returns the copies in the quarantine directory `root`, newest first.
pub(crate) fn list(root: &Path) -> Result<Vec<PathBuf>, StateDirError> {
    let mut copies = children(root).map_err(|error| StateDirError::read(root, error))?;
    copies.retain(|path| time_of(path).is_some());
    copies.sort_by(|a, b| time_of(b).cmp(&time_of(a)));
    Ok(copies)
}

/// Replaces the node's raft data and certificates with those of the state directory `source`, which
/// is consumed. The previous data is quarantined, and the path of that copy is returned.
pub(crate) fn replace(dir: &StateDir, source: &StateDir) -> Result<Option<PathBuf>, StateDirError> {
    // Until the last file has arrived, the node must not take itself for a new one.
    PendingJoin::default().write(dir)?;

    let has_state = raft_entries(dir).any(|path| path.exists());
    // Unlike `create`, this erases no older copy, because `source` may have been built from one.
    let copy = has_state
        .then(|| move_aside(dir, Scope::RaftData))
        .transpose()?;

    let move_in = || {
        for path in children(&source.certificates())? {
            move_into(&path, &dir.certificates())?;
        }
        raft_entries(source).try_for_each(|path| move_into(&path, &dir.raft()))
    };
    move_in().map_err(|error| StateDirError::io("move state to", dir.path(), error))?;

    Marker::JoinPending.clear(dir)?;
    Ok(copy)
}

/// Erases the state of a node that leaves its cluster. The data is erased before the certificates,
/// so an interrupted run can be repeated. Quarantined copies are kept, and so is
/// [`Marker::ForceFlagUsed`], because the flag may still be in the unit file.
pub(crate) fn erase_node(dir: &StateDir) -> Result<(), StateDirError> {
    resume(dir)?;
    ballast::release(dir);

    for path in raft_entries(dir) {
        erase(&path)?;
    }
    remove_if_empty(&dir.raft());
    for path in [
        dir.worker(),
        dir.state_json(),
        dir.certificates(),
        dir.node_json(),
    ] {
        erase(&path)?;
    }

    // Drop the copies in memory too.
    dir.settings().load();
    dir.manager_list().load();

    Marker::JoinPending.clear(dir)?;
    Marker::Aborted.clear(dir)?;
    Marker::BackupCommand.clear(dir)?;
    Marker::BackupDirectories.clear(dir)?;
    Marker::OwnBackupDirectories.clear(dir)?;
    Marker::BackupMirror.clear(dir)?;
    Marker::EarlierUnlockKeys.clear(dir)?;
    Marker::SealBackups.clear(dir)?;
    Marker::Fence.clear(dir)?;
    remove_if_empty(&dir.safety());
    sync_dir(dir.path())
}

/// Returns the entries of `raft/` that this program did not create.
pub(crate) fn foreign_entries(dir: &StateDir) -> Vec<PathBuf> {
    let mut entries = children(&dir.raft()).unwrap_or_default();
    let is_own = |path: &Path| RAFT_ENTRIES.iter().any(|name| path.ends_with(name));
    entries.retain(|path| !is_own(path) && !path.ends_with(ballast::FILE_NAME));
    entries
}

/// Returns the entries of `raft/` that this program may have created, with `FORMAT` last.
fn raft_entries(dir: &StateDir) -> impl Iterator<Item = PathBuf> {
    RAFT_ENTRIES.into_iter().map(|name| dir.raft().join(name))
}

/// Fills the partial copy and gives it its final name.
fn finish_move(dir: &StateDir, partial: &Path) -> Result<PathBuf, StateDirError> {
    let name = format!("{RAFT_PREFIX}{}", time_of(partial).unwrap_or_default());
    let target = partial.with_file_name(name).with_extension("");
    move_state(dir, partial)
        .and_then(|()| fs::rename(partial, &target))
        .map_err(|error| StateDirError::io("move state to", partial, error))?;
    sync_dir(&dir.quarantine())?;
    Ok(target)
}

fn move_state(dir: &StateDir, partial: &Path) -> io::Result<()> {
    let name = partial.file_name().unwrap_or_default().to_string_lossy();
    if name.starts_with(NODE_PREFIX) {
        move_into(&dir.certificates(), partial)?;
        move_into(&dir.state_json(), partial)?;
    } else {
        copy_files(&dir.certificates(), &partial.join("certificates"))?;
    }

    for path in raft_entries(dir) {
        move_into(&path, &partial.join("raft"))?;
    }
    remove_if_empty(&dir.raft());
    Ok(())
}

/// Durably copies the files, but not the subdirectories, of the directory `from` into `to`.
pub(crate) fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    for file in children(from)?.iter().filter(|path| path.is_file()) {
        copy_file(file, &prepare_target(to, file)?)?;
    }
    Ok(())
}

/// Durably moves `path` into the directory `parent`. Can be repeated after an interruption.
fn move_into(path: &Path, parent: &Path) -> io::Result<()> {
    if !path.try_exists()? {
        return Ok(());
    }

    let target = prepare_target(parent, path)?;
    if is_hard_link(path, &target) {
        // On btrfs, a power cut during a move can leave the file with both names. A rename would
        // then do nothing, and a copy would empty the file.
        files::sync_directory(parent)?;
        fs::remove_file(path)?;
    } else if !has_link_or_mount(path)? && fs::rename(path, &target).is_ok() {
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

/// Returns whether `a` and `b` are two names of one file.
fn is_hard_link(a: &Path, b: &Path) -> bool {
    let (Ok(a), Ok(b)) = (a.symlink_metadata(), b.symlink_metadata()) else {
        return false;
    };
    a.is_file() && a.nlink() > 1 && (a.dev(), a.ino()) == (b.dev(), b.ino())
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

    const FILES: [&str; 4] = [
        "raft/FORMAT",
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
    fn newest_copies_are_kept_and_erased_data_displaces_none() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        create_dir(&dir.quarantine().join("superseded-2001-01-01T000000.0Z")).unwrap();
        let mut copies =
            [Scope::Node, Scope::RaftData, Scope::Node, Scope::RaftData].map(|scope| {
                populate(&dir);
                create(&dir, scope).unwrap()
            });
        populate(&dir);
        erase_raft_data(&dir).unwrap();
        assert!(!dir.has_raft_data());
        erase_node(&dir).unwrap();
        copies.reverse();
        assert_eq!(list(&dir.quarantine()).unwrap(), copies[..COPIES_MAX]);
        copies[..COPIES_MAX]
            .iter()
            .for_each(|copy| assert_complete(copy));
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
    fn move_that_has_left_files_with_both_names_is_resumed() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        populate(&dir);
        let partial = dir.quarantine().join("node-1.0Z.partial");
        for name in FILES {
            let target = partial.join(name);
            fs::create_dir_all(files::parent_of(&target)).unwrap();
            fs::hard_link(dir.path().join(name), target).unwrap();
        }

        resume(&dir).unwrap();
        assert_complete(&dir.quarantine().join("raft-1.0Z"));
        assert!(!dir.raft().exists() && !dir.certificates().exists());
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

            let copy = create(&dir, Scope::Node).unwrap();
            assert!(is_cleared(), "{linked}");
            populate(&dir);
            erase_node(&dir).unwrap();
            assert!(is_cleared() && link.is_symlink(), "{linked}");
            assert_complete(&copy);
            assert_eq!(foreign_entries(&dir), [dir.raft().join("notes")]);
        }
    }

    #[test]
    fn only_names_of_copies_may_be_erased() {
        for (name, is_copy) in [
            ("raft-2001-01-01T000000.0Z", true),
            ("node-2001-01-01T000000.0Z.partial", true),
            ("removed-2001-01-01T000000.0Z", true),
            ("mine-2001-01-01T000000.0Z", false),
            ("raft-2001-01-01T000000.0Z.keep", false),
            ("raft-XYZ", false),
            (ERASING, false),
        ] {
            assert_eq!(time_of(Path::new(name)).is_some(), is_copy, "{name}");
        }
    }

    #[test]
    fn new_copy_is_kept_after_the_clock_was_set_back() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let [newest, newer, oldest] =
            ["raft-9003Z", "raft-9002Z", "raft-9001Z"].map(|name| dir.quarantine().join(name));
        for copy in [&newest, &newer, &oldest] {
            create_dir(copy).unwrap();
        }

        populate(&dir);
        let copy = create(&dir, Scope::RaftData).unwrap();
        assert_eq!(list(&dir.quarantine()).unwrap(), [newest, newer, copy]);
        assert!(dir.certificates().join("key").exists());
    }

    #[test]
    fn interrupted_erasure_is_finished_without_following_links() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        populate(&dir);
        let doomed = dir.quarantine().join(ERASING);
        create_dir(&doomed).unwrap();
        symlink(dir.raft(), doomed.join("link")).unwrap();

        resume(&dir).unwrap();
        assert!(!doomed.exists());
        assert_complete(dir.path());
    }

    #[test]
    fn interrupted_move_is_finished_before_the_node_is_erased_or_moved_again() {
        type Step = fn(&StateDir) -> Result<(), StateDirError>;
        for step in [erase_node as Step, erase_raft_data] {
            let temp = tempfile::tempdir().unwrap();
            let dir = StateDir::open(temp.path()).unwrap();
            populate(&dir);
            create_dir(&dir.quarantine().join("raft-1.0Z.partial")).unwrap();

            step(&dir).unwrap();
            assert_complete(&dir.quarantine().join("raft-1.0Z"));
        }
    }

    #[test]
    fn erased_node_keeps_nothing_for_its_next_cluster() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        populate(&dir);
        create_dir(&dir.worker()).unwrap();
        fs::write(dir.raft().join(ballast::FILE_NAME), "").unwrap();
        let cached = [dir.settings(), dir.manager_list()];
        for file in cached {
            file.write(b"{}".to_vec()).unwrap();
        }
        create_dir(&dir.safety()).unwrap();
        for marker in [
            Marker::JoinPending,
            Marker::Aborted,
            Marker::BackupCommand,
            Marker::BackupDirectories,
            Marker::OwnBackupDirectories,
            Marker::BackupMirror,
            Marker::SealBackups,
            Marker::Fence,
        ] {
            fs::write(marker.path(&dir), "").unwrap();
        }

        erase_node(&dir).unwrap();
        assert_eq!(children(dir.path()).unwrap(), [dir.path().join("LOCK")]);
        assert_eq!(cached.map(|file| file.read().unwrap()), [None, None]);
    }

    /// A link that moved with its directory would leave the data outside the copy.
    #[test]
    fn data_behind_a_nested_link_is_moved_into_the_copy() {
        let [temp, disk] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let dir = StateDir::open(temp.path()).unwrap();
        create_dir(&dir.raft_db()).unwrap();
        symlink(disk.path(), dir.raft_db().join("1")).unwrap();
        populate(&dir);

        let copy = create(&dir, Scope::RaftData).unwrap();
        assert_eq!(fs::read_dir(&disk).unwrap().count(), 0);
        assert_complete(&copy);
    }
}
