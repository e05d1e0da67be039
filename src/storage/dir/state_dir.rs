//! Layout and locking of a node's state directory.
//!
//! ```text
//! LOCK                       lock file with the process ID of the last writer
//! certificates/              root CA certificate, node certificate, node key
//! state.json                 known managers
//! node.json                  node settings given through the Docker API, and the mount of backups
//! raft/FORMAT                format version of everything under raft/
//! raft/MARK                  watermark: how far the log is known to be durable
//! raft/BALLAST               disk space held for a start on a full disk
//! raft/log/                  raft log
//! raft/db/ACTIVE             number of the active database
//! raft/db/<n>/               RocksDB database
//! raft/db/incoming.*         a snapshot being received
//! raft/backup/               checkpoints of the backups in progress
//! raft/plan/                 checkpoint of a plan in progress
//! worker/                    unused; left by earlier builds and erased with the node
//! safety/                    markers that outlive the raft data; see `safety`
//! quarantine/raft-<time>/    state that the node gave up; see `quarantine`
//! ```
//!
//! The node and all writing tools take `LOCK` exclusively before anything else. Read-only tools
//! take it shared if it exists and never create it. The kernel releases it when the process exits.
//! The directory has mode 0700, which protects every file below it.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};

use super::cached::CachedFile;
use super::files;
use super::remedy::{PACKAGED_DIR, shell_word};
use super::space::{Allowance, FreeSpace, Unit};
use crate::storage::failure::FailureKind;

const DIR_MODE: u32 = 0o700;
/// Default mode of created files.
pub const FILE_MODE: u32 = 0o600;
/// Name of the file that makes a directory a backup.
pub(crate) const BACKUP_FILE: &str = "BACKUP";
/// Names of the subdirectories in which a restore and an import build the state; see `staging`.
pub(crate) const RESTORE_STAGING: &str = ".restoring";
pub const IMPORT_STAGING: &str = ".importing";
/// Time to wait for the lock. A killed process may still hold it when its successor starts.
const LOCK_TIMEOUT: Duration = Duration::from_millis(500);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Read limit for `LOCK`, which holds only a process ID.
const LOCK_TEXT_BYTES_MAX: u64 = 32;
/// Entries allowed in a directory that is used as a state directory for the first time.
const KNOWN_NAMES: [&str; 10] = [
    "LOCK",
    "node.sock",
    "certificates",
    "state.json",
    "node.json",
    "raft",
    "worker",
    "quarantine",
    "safety",
    "lost+found",
];

/// A state directory error.
#[derive(Debug, thiserror::Error)]
pub enum StateDirError {
    #[error("{0} is a symbolic link to a missing directory; mount or restore its target")]
    DanglingLink(String),
    #[error(
        "the state directory {path} is in use by {lock_holder}; stop that process first, or choose \
         another directory"
    )]
    InUse { path: String, lock_holder: String },
    #[error(
        "the state directory {path} is in use by {lock_holder}; to read the state of a running \
         manager, run `swarmctl backup create --dir DIR`, and name the new backup instead"
    )]
    Running { path: String, lock_holder: String },
    #[error("there is no state directory at {path}; check the path")]
    Missing { path: String },
    #[error("{path} {reason}; choose another state directory")]
    Unsuitable { path: String, reason: String },
    /// Holds the path, quoted for a shell.
    #[error(
        "{0} is a backup, not a state directory; create one from it with `swarm-db restore {0} \
         {PACKAGED_DIR}`"
    )]
    Backup(String),
    #[error(
        "{path} is not empty (it contains {entry}); to replace its state, stop swarmd and move the \
         directory aside"
    )]
    NotEmpty { path: String, entry: String },
    #[error("{0} is left from an interrupted restore or import; run that command again")]
    Interrupted(String),
    #[error("{path} belongs to user {uid}; run the command as that user (sudo -u '#{uid}')")]
    OtherOwner { path: String, uid: u32 },
    #[error(
        "{free} {unit} are free at {path} and {needed} {unit} are needed; {remedy}",
        remedy = unit.remedy()
    )]
    NoSpace {
        path: String,
        free: u64,
        needed: u64,
        unit: Unit,
    },
    #[error("cannot {operation} {path}: {error}{advice}")]
    Io {
        operation: &'static str,
        path: String,
        error: io::Error,
        /// The remedy, prefixed with "; ", or empty.
        advice: &'static str,
    },
}

impl StateDirError {
    pub(crate) fn kind(&self) -> FailureKind {
        match self {
            StateDirError::Io { error, .. } => FailureKind::of_io(error),
            StateDirError::NoSpace { .. } => FailureKind::NoSpace,
            _ => FailureKind::Inaccessible,
        }
    }

    pub(in crate::storage) fn read(path: &Path, error: io::Error) -> StateDirError {
        StateDirError::io("read", path, error)
    }

    pub(in crate::storage) fn unsuitable(path: &Path, reason: String) -> StateDirError {
        let path = path.display().to_string();
        StateDirError::Unsuitable { path, reason }
    }

    pub(crate) fn io(operation: &'static str, path: &Path, error: io::Error) -> StateDirError {
        let advice = match error.kind() {
            io::ErrorKind::PermissionDenied => "; run as the user who owns the state directory",
            _ if FailureKind::of_io(&error) == FailureKind::NoSpace => {
                "; free space on this file system, and check its inodes and quota"
            }
            io::ErrorKind::ReadOnlyFilesystem => "; mount the file system writable",
            _ => "",
        };
        StateDirError::Io {
            operation,
            path: path.display().to_string(),
            error,
            advice,
        }
    }
}

/// The lock mode of an open state directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Read-write.
    Exclusive,
    /// Read-only.
    Shared,
}

/// An open state directory. The lock is held until this is dropped.
#[derive(Debug)]
pub struct StateDir {
    path: PathBuf,
    access: Access,
    settings: CachedFile,
    manager_list: CachedFile,
    _lock: Option<File>,
}

impl StateDir {
    fn new(path: PathBuf, access: Access, lock: Option<File>) -> StateDir {
        StateDir {
            settings: CachedFile::new(path.join("node.json")),
            manager_list: CachedFile::new(path.join("state.json")),
            path,
            access,
            _lock: lock,
        }
    }

    /// Opens the directory exclusively, creating it if needed. Waits up to 500 ms for the lock.
    pub fn open(path: impl AsRef<Path>) -> Result<StateDir, StateDirError> {
        let path = path.as_ref();
        prepare_root(path, rustix::process::geteuid().as_raw())?;
        let path = canonical(path)?;

        let lock_path = path.join("LOCK");
        let mut lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(FILE_MODE)
            .open(&lock_path)
            .map_err(|error| StateDirError::io("open", &lock_path, error))?;
        take_lock(&path, &mut lock, FlockOperation::NonBlockingLockExclusive)?;
        // The process ID only improves an error message, so a full disk must not fail the open.
        let _ = write_pid(&lock);

        let dir = StateDir::new(path, Access::Exclusive, Some(lock));
        dir.check_links()?;
        Ok(dir)
    }

    /// Like [`StateDir::open`], but fails instead of creating a mistyped directory.
    pub(crate) fn open_existing(path: &Path) -> Result<StateDir, StateDirError> {
        drop(StateDir::open_shared(path)?);
        if is_backup(path) {
            return Err(StateDirError::Backup(shell_word(&path.to_string_lossy())));
        }
        StateDir::open(path)
    }

    /// Fails if a subdirectory is a symbolic link to nothing, as when its disk is not mounted.
    pub fn check_links(&self) -> Result<(), StateDirError> {
        let subdirs = [
            self.certificates(),
            self.safety(),
            self.raft(),
            self.raft_log(),
            self.raft_db(),
        ];
        let is_dangling = |path: &&PathBuf| path.is_symlink() && !path.exists();
        match subdirs.iter().find(is_dangling) {
            Some(link) => Err(StateDirError::DanglingLink(link.display().to_string())),
            None => Ok(()),
        }
    }

    /// Opens an existing directory read-only, with a shared lock.
    pub fn open_shared(path: impl AsRef<Path>) -> Result<StateDir, StateDirError> {
        let path = path.as_ref();
        if !path.is_dir() {
            return Err(StateDirError::Missing {
                path: path.display().to_string(),
            });
        }

        let path = canonical(path)?;
        let lock_path = path.join("LOCK");
        let mut lock = files::if_exists(File::open(&lock_path))
            .map_err(|error| StateDirError::io("open", &lock_path, error))?;
        if let Some(lock) = &mut lock {
            take_lock(&path, lock, FlockOperation::NonBlockingLockShared)?;
        }

        Ok(StateDir::new(path, Access::Shared, lock))
    }

    /// Like [`StateDir::open_shared`], for a tool that can read a backup just as well. Its error
    /// does not advise stopping a running manager, because that could cost the cluster its quorum.
    pub fn open_to_read(path: &Path) -> Result<StateDir, StateDirError> {
        StateDir::open_shared(path).map_err(|error| match error {
            StateDirError::InUse { path, lock_holder } => {
                StateDirError::Running { path, lock_holder }
            }
            error => error,
        })
    }

    /// Returns a read-only handle that relies on this one's lock.
    pub(crate) fn view(&self) -> StateDir {
        StateDir {
            path: self.path.clone(),
            access: Access::Shared,
            settings: self.settings.clone(),
            manager_list: self.manager_list.clone(),
            _lock: None,
        }
    }

    pub(crate) fn access(&self) -> Access {
        self.access
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn certificates(&self) -> PathBuf {
        self.path.join("certificates")
    }

    pub fn state_json(&self) -> PathBuf {
        self.manager_list.path().to_owned()
    }

    pub(crate) fn node_json(&self) -> PathBuf {
        self.settings.path().to_owned()
    }

    /// Returns the handle through which `state.json` must be written.
    pub(crate) fn manager_list(&self) -> &CachedFile {
        &self.manager_list
    }

    /// Returns the handle through which `node.json` must be written.
    pub(crate) fn settings(&self) -> &CachedFile {
        &self.settings
    }

    pub(super) fn worker(&self) -> PathBuf {
        self.path.join("worker")
    }

    /// Returns the directory of [quarantined](super::quarantine) state.
    pub(crate) fn quarantine(&self) -> PathBuf {
        self.path.join("quarantine")
    }

    /// Returns the directory of the [safety state](super::safety).
    pub(crate) fn safety(&self) -> PathBuf {
        self.path.join("safety")
    }

    /// Returns whether a manager has stored raft data here.
    pub(crate) fn has_raft_data(&self) -> bool {
        self.raft_format().exists() || self.raft_watermark().exists()
    }

    pub fn raft(&self) -> PathBuf {
        self.path.join("raft")
    }

    pub(crate) fn raft_format(&self) -> PathBuf {
        self.raft().join("FORMAT")
    }

    pub(crate) fn raft_watermark(&self) -> PathBuf {
        self.raft().join("MARK")
    }

    pub(crate) fn raft_log(&self) -> PathBuf {
        self.raft().join("log")
    }

    pub(crate) fn raft_db(&self) -> PathBuf {
        self.raft().join("db")
    }

    /// Returns the path of the file that names the active database.
    pub(crate) fn raft_active(&self) -> PathBuf {
        self.raft_db().join("ACTIVE")
    }

    /// Returns the bytes available on the directory's file system.
    pub(crate) fn free_bytes(&self) -> Result<u64, StateDirError> {
        free_bytes(&self.path)
    }
}

/// Returns whether `path` is a backup, even if the backup has lost its manifest. A state directory
/// differs in having a lock file, a raft log and a watermark.
pub fn is_backup(path: &Path) -> bool {
    let has = |name: &str| path.join(name).exists();
    has(BACKUP_FILE) || (has("raft/db") && !has("LOCK") && !has("raft/log") && !has("raft/MARK"))
}

/// Returns the [usable bytes](FreeSpace::usable_bytes) that this process has on the file system of
/// `path`.
pub(crate) fn free_bytes(path: &Path) -> Result<u64, StateDirError> {
    Ok(free_space(path, Allowance::Privileged)?.usable_bytes())
}

/// Measures the file system of `path`.
pub(crate) fn free_space(path: &Path, allowance: Allowance) -> Result<FreeSpace, StateDirError> {
    FreeSpace::of(path, allowance)
        .map_err(|error| StateDirError::io("query the free space of", path, error))
}

/// Fails unless this process can write `needed` bytes to the file system of `path`.
pub(crate) fn require_free(path: &Path, needed: u64) -> Result<(), StateDirError> {
    require_allowed(path, needed, Allowance::Privileged)
}

/// Fails unless `allowance` covers `needed` bytes on the file system of `path`.
pub(crate) fn require_allowed(
    path: &Path,
    needed: u64,
    allowance: Allowance,
) -> Result<(), StateDirError> {
    let free = free_space(path, allowance)?;
    if free.usable_bytes() < needed {
        return Err(StateDirError::NoSpace {
            path: path.display().to_string(),
            free: free.usable_bytes() >> 20,
            needed: needed.div_ceil(1 << 20),
            unit: free.unit(),
        });
    }
    Ok(())
}

/// Creates the state directory, or validates an existing one and sets its mode to 0700.
fn prepare_root(path: &Path, own_uid: u32) -> Result<(), StateDirError> {
    let metadata = files::if_exists(fs::metadata(path));
    let Some(metadata) = metadata.map_err(|error| StateDirError::io("stat", path, error))? else {
        return create_dir(path);
    };

    // Refuse what is not a usable state directory: a backup, an unfinished restore or import, or a
    // directory with someone else's files.
    if !metadata.is_dir() {
        return Err(StateDirError::unsuitable(path, "is not a directory".into()));
    }
    if path.join(BACKUP_FILE).exists() {
        return Err(StateDirError::Backup(shell_word(&path.to_string_lossy())));
    }
    for staging in [RESTORE_STAGING, IMPORT_STAGING].map(|name| path.join(name)) {
        if staging.exists() {
            return Err(StateDirError::Interrupted(staging.display().to_string()));
        }
    }
    if !path.join("LOCK").exists() {
        reject_unrelated_contents(path)?;
    }

    // The directory holds private keys, so only this user may have access.
    if metadata.uid() != own_uid {
        return Err(StateDirError::OtherOwner {
            path: path.display().to_string(),
            uid: metadata.uid(),
        });
    }
    if metadata.mode() & 0o777 != DIR_MODE {
        fs::set_permissions(path, fs::Permissions::from_mode(DIR_MODE))
            .map_err(|error| StateDirError::io("restrict the mode of", path, error))?;
    }
    Ok(())
}

/// Rejects a directory with unrelated contents, before it is locked or its mode is changed.
fn reject_unrelated_contents(path: &Path) -> Result<(), StateDirError> {
    let list_error = |error| StateDirError::io("list", path, error);
    for entry in fs::read_dir(path).map_err(list_error)? {
        let name = entry.map_err(list_error)?.file_name();
        if !KNOWN_NAMES.iter().any(|known| name == *known) {
            let name = name.display();
            let reason = format!("is not empty and not a state directory (it contains {name})");
            return Err(StateDirError::unsuitable(path, reason));
        }
    }
    Ok(())
}

fn canonical(path: &Path) -> Result<PathBuf, StateDirError> {
    fs::canonicalize(path).map_err(|error| StateDirError::io("resolve", path, error))
}

fn take_lock(path: &Path, lock: &mut File, operation: FlockOperation) -> Result<(), StateDirError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match flock(&*lock, operation) {
            Ok(()) => return Ok(()),
            Err(rustix::io::Errno::INTR) => {}
            Err(rustix::io::Errno::WOULDBLOCK) if Instant::now() < deadline => {
                std::thread::sleep(LOCK_RETRY_INTERVAL);
            }
            Err(rustix::io::Errno::WOULDBLOCK) => {
                return Err(StateDirError::InUse {
                    path: path.display().to_string(),
                    lock_holder: lock_holder(lock),
                });
            }
            Err(error) => return Err(StateDirError::io("lock", path, error.into())),
        }
    }
}

/// Waits up to [`LOCK_TIMEOUT`] until nobody has locked the file or directory `path`. The caller's
/// own attempt to lock it reports any failure.
///
/// A child process shares the locks of its parent until it has started its program. If another
/// thread runs a command just then, a lock outlasts the file that took it.
pub(crate) fn wait_until_unlocked(path: &Path) {
    let Ok(mut file) = File::open(path) else {
        return;
    };

    if take_lock(path, &mut file, FlockOperation::NonBlockingLockExclusive).is_ok() {
        // Unlike closing the file, this also releases the lock for a child that shares it.
        let _ = file.unlock();
    }
}

/// Describes the holder of a contended lock.
fn lock_holder(lock: &mut File) -> String {
    // If a shared lock succeeds, the holder is a reader and the process ID in `LOCK` is stale.
    if flock(&*lock, FlockOperation::NonBlockingLockShared).is_ok() {
        return "a program that reads it, such as swarm-db".into();
    }
    let mut text = String::new();
    let read = lock.take(LOCK_TEXT_BYTES_MAX).read_to_string(&mut text);
    match (read, text.trim().parse::<u32>()) {
        (Ok(_), Ok(pid)) => format!("process {pid}"),
        _ => "another process".into(),
    }
}

fn write_pid(mut lock: &File) -> io::Result<()> {
    lock.set_len(0)?;
    lock.write_all(format!("{}\n", std::process::id()).as_bytes())
}

/// Durably creates a directory and its parents with mode 0700, unless it exists.
pub fn create_dir(path: &Path) -> Result<(), StateDirError> {
    if path.is_dir() {
        return Ok(());
    }
    let parent = files::parent_of(path);
    create_dir(parent)?;
    match DirBuilder::new().mode(DIR_MODE).create(path) {
        Ok(()) => sync_dir(parent),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(StateDirError::io("create", path, error)),
    }
}

/// Creates a directory in an existing one. It is durable only after a [`sync_dir`] of its parent.
pub(crate) fn create_dir_unsynced(path: &Path) -> Result<(), StateDirError> {
    let created = DirBuilder::new().mode(DIR_MODE).create(path);
    created.map_err(|error| StateDirError::io("create", path, error))
}

/// Makes the names inside a directory durable.
pub(crate) fn sync_dir(path: &Path) -> Result<(), StateDirError> {
    files::sync_directory(path).map_err(|error| StateDirError::io("sync", path, error))
}

/// Replaces a file atomically and durably; see [`files::replace`].
pub fn write_atomic(path: &Path, content: &[u8], mode: u32) -> Result<(), StateDirError> {
    files::replace(path, content, mode).map_err(|error| StateDirError::io("write", path, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn dangling_link_is_rejected() {
        let temp = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("unmounted", temp.path().join("raft")).unwrap();
        let error = StateDir::open(temp.path()).unwrap_err();
        assert!(matches!(error, StateDirError::DanglingLink(_)), "{error}");
    }

    #[test]
    fn permissions_are_owner_only() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().join("a/state");
        let dir = StateDir::open(&root).unwrap();
        assert_eq!(mode(&temp.path().join("a")), 0o700);
        assert_eq!(mode(&root), 0o700);
        assert_eq!(mode(&root.join("LOCK")), 0o600);

        create_dir(&dir.raft_log()).unwrap();
        assert_eq!(mode(&dir.raft()), 0o700);
        write_atomic(&dir.raft_format(), b"1", FILE_MODE).unwrap();
        assert_eq!(mode(&dir.raft_format()), 0o600);
        write_atomic(&dir.raft_format(), b"2", FILE_MODE).unwrap();
        assert_eq!(fs::read(dir.raft_format()).unwrap(), b"2");
        // Only `log` and `FORMAT`: no temporary file is left.
        assert_eq!(fs::read_dir(dir.raft()).unwrap().count(), 2);
    }

    #[test]
    fn existing_empty_directory_is_restricted() {
        let temp = tempfile::tempdir().unwrap();
        fs::set_permissions(temp.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let _dir = StateDir::open(temp.path()).unwrap();
        assert_eq!(mode(temp.path()), 0o700);
    }

    #[test]
    fn foreign_directory_is_rejected_unchanged() {
        let temp = tempfile::tempdir().unwrap();
        fs::set_permissions(temp.path(), fs::Permissions::from_mode(0o755)).unwrap();
        fs::write(temp.path().join("docker-state.json"), "{}").unwrap();
        let error = StateDir::open(temp.path()).unwrap_err().to_string();
        assert!(error.contains("docker-state.json"), "{error}");
        assert_eq!(mode(temp.path()), 0o755);
        assert!(!temp.path().join("LOCK").exists());
        let file = temp.path().join("docker-state.json");
        let error = StateDir::open(&file).unwrap_err().to_string();
        assert!(error.contains("is not a directory"), "{error}");
    }

    #[test]
    fn directory_of_another_user_is_rejected() {
        let temp = tempfile::tempdir().unwrap();
        let owner = fs::metadata(temp.path()).unwrap().uid();

        let error = prepare_root(temp.path(), owner + 1).unwrap_err();
        assert!(matches!(error, StateDirError::OtherOwner { .. }), "{error}");
    }

    #[test]
    fn lock_conflict_names_the_holder() {
        let temp = tempfile::tempdir().unwrap();
        let first = StateDir::open(temp.path()).unwrap();
        type Attempt = fn(&Path) -> Result<StateDir, StateDirError>;
        let attempts: [Attempt; 2] = [
            |path| StateDir::open(path),
            |path| StateDir::open_shared(path),
        ];
        for attempt in attempts {
            let start = Instant::now();
            let error = attempt(temp.path()).unwrap_err();
            assert!(start.elapsed() < 10 * LOCK_TIMEOUT);
            let text = error.to_string();
            assert!(matches!(error, StateDirError::InUse { .. }), "{text}");
            assert!(
                text.contains(&format!("process {}", std::process::id())),
                "{text}"
            );
        }
        drop(first);
        StateDir::open(temp.path()).unwrap();
    }

    #[test]
    fn readers_share_and_keep_writers_out() {
        let temp = tempfile::tempdir().unwrap();
        drop(StateDir::open(temp.path()).unwrap());
        let one = StateDir::open_shared(temp.path()).unwrap();
        let two = StateDir::open_shared(temp.path()).unwrap();
        assert_eq!(one.access(), Access::Shared);
        // The error must not blame the previous writer.
        let error = StateDir::open(temp.path()).unwrap_err().to_string();
        assert!(error.contains("in use by a program that reads"), "{error}");
        drop((one, two));
        StateDir::open(temp.path()).unwrap();
    }

    #[test]
    fn reader_creates_nothing() {
        let temp = tempfile::tempdir().unwrap();
        let _dir = StateDir::open_shared(temp.path()).unwrap();
        assert_eq!(fs::read_dir(temp.path()).unwrap().count(), 0);
        let missing = temp.path().join("missing");
        assert!(matches!(
            StateDir::open_shared(&missing),
            Err(StateDirError::Missing { .. })
        ));
        assert!(!missing.exists());
    }

    #[test]
    fn every_subdirectory_is_checked_for_a_dangling_link() {
        for name in ["certificates", "safety", "raft/log", "raft/db"] {
            let temp = tempfile::tempdir().unwrap();
            let dir = StateDir::open(temp.path()).unwrap();
            fs::create_dir(dir.raft()).unwrap();
            let disk = temp.path().join("disk");
            std::os::unix::fs::symlink(&disk, temp.path().join(name)).unwrap();
            assert!(dir.check_links().is_err(), "{name}");

            fs::create_dir(disk).unwrap();
            dir.check_links().unwrap();
        }
    }

    #[test]
    fn one_entry_is_enough_to_recognize_raft_data_or_to_rule_out_a_backup() {
        for (name, backup, raft_data) in [
            ("raft/FORMAT", true, true),
            ("raft/MARK", false, true),
            ("raft/log", false, false),
            ("LOCK", false, false),
        ] {
            let temp = tempfile::tempdir().unwrap();
            let dir = StateDir::open_shared(temp.path()).unwrap();
            assert!(!is_backup(dir.path()));
            fs::create_dir_all(dir.raft_db()).unwrap();
            fs::write(dir.path().join(name), "").unwrap();

            assert_eq!(is_backup(dir.path()), backup, "{name}");
            assert_eq!(dir.has_raft_data(), raft_data, "{name}");
        }
    }

    #[test]
    fn mistyped_directory_is_not_created() {
        let temp = tempfile::tempdir().unwrap();
        let missing = temp.path().join("missing");
        assert!(StateDir::open_existing(&missing).is_err());
        assert!(!missing.exists());
    }
}
