//! Writing a backup from a database checkpoint and the node's identity files.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use super::cipher::{Cipher, Passphrase};
use super::error::BackupError;
use super::files::{
    Content, Original, RESERVE_BYTES, RESERVE_BYTES_MIN, Writer, require_allowed, require_free,
};
use super::manifest::{self, BackupHeader, Digests, FileEntry, Manifest, Origin};
use super::name::BackupName;
use super::paths;
use super::progress::{Observer, ProgressMeter, Step};
use super::read::Backup;
use super::retention::PartialLock;
use crate::storage::crypto::seal::DekRing;
use crate::storage::db::{
    ColumnFamily, Db, DbError, DbOptions, ROCKSDB_VERSION, TableFile, active, remove_wal,
};
use crate::storage::dir::files;
use crate::storage::dir::space::Allowance;
use crate::storage::dir::state_dir::{self, BACKUP_FILE, FILE_MODE, StateDir};
use crate::storage::external;
use crate::storage::membership::GroupMember;
use crate::storage::store::summary;
use crate::storage::tables::{Table, rows};
use crate::storage::{AnyObject, StoreError};

/// Limits on the files outside the database, such as certificates, which are read into memory.
const SMALL_FILE_BYTES_MAX: u64 = 1 << 20;
const SMALL_FILES_MAX: usize = 64;
/// An allowance for everything in a backup but its table files.
const METADATA_BYTES: u64 = 1 << 20;
/// Block cache size for reading a checkpoint once.
const READ_CACHE_BYTES: usize = 8 << 20;

/// The directory to which a backup is written, with the options for writing there.
pub struct Destination<'a> {
    /// The parent directory, which several nodes may share.
    pub directory: &'a Path,
    pub passphrase: Option<&'a Passphrase>,
    /// The manager, if it is running.
    pub manager: Option<Reserve<'a>>,
    /// The blocks that the backup may use in `directory`.
    pub allowance: Allowance,
}

/// The free space that a running manager needs. A backup that would use it up is not begun.
#[derive(Debug, Clone, Copy)]
pub struct Reserve<'a> {
    pub state_dir: &'a Path,
    pub bytes: u64,
}

/// The identity and state of the member being backed up.
#[derive(Debug, Clone)]
pub struct SourceInfo {
    pub cluster_id: String,
    pub node_id: String,
    pub raft_id: u64,
    /// The ID of the recovery epoch (see `storage::dir::safety`).
    pub epoch: u64,
    pub state_dir: PathBuf,
    pub address: String,
    /// The applied index before the checkpoint was taken. The backup fails if it ends earlier.
    pub applied: u64,
    /// The hard state's term.
    pub term: u64,
    /// True if the node key is encrypted with the unlock key.
    pub locked: bool,
    /// The fingerprint of the unlock key, if known.
    pub unlock_key_fingerprint: Option<String>,
    pub digests: Digests,
    /// The time of this state, which becomes a part of the backup's name.
    pub created_at: jiff::Timestamp,
}

/// An in-memory copy of a small file from the state directory.
pub struct SmallFile {
    /// Relative to the state directory.
    pub path: String,
    pub bytes: zeroize::Zeroizing<Vec<u8>>,
    pub mode: u32,
}

/// Reads the certificates, `node.json`, `state.json` and `raft/FORMAT` of a stopped node.
pub(crate) fn read_small_files(state_dir: &Path) -> Result<Vec<SmallFile>, BackupError> {
    let mut small_files = Vec::new();
    let certificates = state_dir.join("certificates");
    let entries = fs::read_dir(&certificates).map_err(BackupError::io("list", &certificates))?;
    for entry in entries {
        let entry = entry.map_err(BackupError::io("list", &certificates))?;
        if let Some(name) = entry.file_name().to_str()
            && !name.starts_with(files::TEMP_PREFIX)
            && entry.file_type().is_ok_and(|kind| kind.is_file())
        {
            small_files.extend(read_small_file(state_dir, format!("certificates/{name}"))?);
        }
        if small_files.len() > SMALL_FILES_MAX {
            let error = io::Error::other("too many files");
            return Err(BackupError::io("back up", &certificates)(error));
        }
    }

    for name in [paths::SETTINGS, paths::MANAGER_LIST, paths::FORMAT] {
        small_files.extend(read_small_file(state_dir, name.to_owned())?);
    }
    small_files.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(small_files)
}

/// Reads a small file, or returns `None` if it does not exist.
fn read_small_file(state_dir: &Path, path: String) -> Result<Option<SmallFile>, BackupError> {
    let full_path = state_dir.join(&path);
    let read = || -> io::Result<SmallFile> {
        let metadata = fs::metadata(&full_path)?;
        if metadata.len() > SMALL_FILE_BYTES_MAX {
            return Err(io::Error::other("file is too large"));
        }
        Ok(SmallFile {
            bytes: zeroize::Zeroizing::new(fs::read(&full_path)?),
            mode: metadata.mode() & 0o777,
            path,
        })
    };
    files::if_exists(read()).map_err(BackupError::io("read", &full_path))
}

/// Writes and verifies a backup of the checkpoint `database`. `destination.directory` must exist.
/// An error or crash leaves at most a partial directory, which the next attempt removes.
///
/// The checkpoint is modified, so `database` must be a disposable copy.
///
/// `record` is called before the rename, with the paths of the verified partial backup and of its
/// final name. Whatever it stores thus exists whenever the backup does.
pub fn write(
    destination: &Destination<'_>,
    source: &SourceInfo,
    small_files: &[SmallFile],
    database: &Path,
    ring: &DekRing,
    observe: Observer<'_>,
    record: impl FnOnce(&Path, &Path) -> Result<(), BackupError>,
) -> Result<Backup, BackupError> {
    let name = BackupName::new(&source.node_id, source.created_at)?;
    let partial = destination.directory.join(name.partial().to_string());
    let path = destination.directory.join(name.to_string());
    let _partial_lock = PartialLock::acquire(&partial)?;

    let written = write_contents(
        destination,
        source,
        small_files,
        database,
        ring,
        &name,
        observe,
    )
    .and_then(|backup| {
        record(&partial, &path)?;
        fail::fail_point!("backup::before_rename");
        finalize(destination.directory, &partial, &path)?;
        fail::fail_point!("backup::after_rename");
        Ok(backup)
    });

    if written.is_err() {
        // Report the original error. The next attempt retries the removal.
        let _ = files::remove_directory(&partial);
    }
    written.map(|backup| Backup { path, ..backup })
}

/// Renames a finished backup to its final name.
fn finalize(directory: &Path, partial: &Path, path: &Path) -> Result<(), BackupError> {
    if path.exists() {
        return Err(BackupError::InvalidBackupDir {
            path: path.to_owned(),
            reason: "already has a backup with this timestamp",
        });
    }
    fs::rename(partial, path).map_err(BackupError::io("rename to", path))?;
    files::sync_directory(directory).map_err(BackupError::io("sync", directory))
}

/// Creates the backup directory with mode 0700, unless it exists.
pub fn prepare_directory(directory: &Path) -> Result<(), BackupError> {
    if directory.exists() && !directory.is_dir() {
        return Err(BackupError::InvalidBackupDir {
            path: directory.to_owned(),
            reason: "is not a directory",
        });
    }
    Ok(state_dir::create_dir(directory)?)
}

/// Writes and verifies the files and the manifest in the partial directory.
fn write_contents(
    destination: &Destination<'_>,
    source: &SourceInfo,
    small_files: &[SmallFile],
    database: &Path,
    ring: &DekRing,
    name: &BackupName,
    observe: Observer<'_>,
) -> Result<Backup, BackupError> {
    let partial = &destination.directory.join(name.partial().to_string());

    // Verify the checkpoint before copying it, so that a damaged database does not become a backup.
    let (applied, mut manifest) = verify_checkpoint(source, database, ring, observe)?;
    let reserve_bytes = destination
        .manager
        .map_or(RESERVE_BYTES, |manager| manager.bytes);
    let db_files = prepare_checkpoint(database, ring, applied, reserve_bytes)?;

    let cipher = destination.passphrase.map(Cipher::create).transpose()?;
    manifest.files = write_files(
        destination,
        partial,
        cipher.as_ref(),
        small_files,
        &db_files,
        observe,
    )?;

    let header = BackupHeader {
        product_version: env!("CARGO_PKG_VERSION").to_owned(),
        database_version: ROCKSDB_VERSION.to_owned(),
        cluster_id: source.cluster_id.clone(),
        node_id: source.node_id.clone(),
        created_unix_s: name.started_at.as_second(),
        applied,
        bytes: manifest.files.iter().map(|file| file.bytes).sum(),
        digests: source.digests.clone(),
    };
    let origin = Origin {
        host: manifest::host_name(),
        state_dir: Some(source.state_dir.to_string_lossy().into_owned()),
        epoch: source.epoch,
    };

    // The manifest comes last, because it makes the directory a backup. It does not list itself, so
    // it is read back here.
    fail::fail_point!("backup::before_manifest");
    let text = manifest::encode(&header, Some(&origin), &manifest, cipher.as_ref())?;
    let file = partial.join(BACKUP_FILE);
    external::file::replace(&file, &text, FILE_MODE).map_err(BackupError::io("write", &file))?;
    fail::fail_point!("backup::after_manifest");
    if external::file::read(&file).map_err(BackupError::io("read", &file))? != text {
        let reason = "contents differ from what was written";
        return Err(BackupError::corrupt(partial, BACKUP_FILE, reason));
    }

    Ok(Backup {
        path: partial.clone(),
        header,
        origin: Some(origin),
        manifest,
        cipher,
    })
}

/// Durably writes and verifies all files but the manifest in the directory `partial`, and lists them.
fn write_files(
    destination: &Destination<'_>,
    partial: &Path,
    cipher: Option<&Cipher>,
    small_files: &[SmallFile],
    db_files: &[PathBuf],
    observe: Observer<'_>,
) -> Result<Vec<FileEntry>, BackupError> {
    // Check that everything fits before writing anything.
    let active = active::active_text(active::FIRST_NUMBER);
    let mut total: u64 = small_files.iter().map(|file| file.bytes.len() as u64).sum();
    total += active.len() as u64;
    for file in db_files {
        total += fs::metadata(file)
            .map_err(BackupError::io("stat", file))?
            .len();
    }

    // Announce this step first, so that the observer blames a hang on the destination.
    ProgressMeter::new(observe, Step::Writing, total).advance(0)?;
    require_space(destination, partial, total)?;

    let db_dir = format!("raft/db/{}", active::FIRST_NUMBER);
    let directories = ["certificates", "raft", "raft/db", &db_dir];
    for directory in directories {
        state_dir::create_dir(&partial.join(directory))?;
    }

    // Lay the files out like a state directory, with this database as its first and active one.
    let original = |path: String, mode, content| Original {
        path,
        mode,
        content,
    };
    let mut originals = Vec::new();
    for file in small_files.iter().filter(|file| !file.bytes.is_empty()) {
        let content = Content::Bytes(&file.bytes);
        originals.push(original(file.path.clone(), file.mode, content));
    }
    for file in db_files {
        let name = file.file_name().unwrap_or_default();
        let path = format!("{db_dir}/{}", name.display());
        originals.push(original(path, FILE_MODE, Content::File(file)));
    }
    let content = Content::Bytes(active.as_bytes());
    originals.push(original("raft/db/ACTIVE".into(), FILE_MODE, content));

    let writer = Writer {
        root: partial,
        cipher,
        live_state_dir: destination.manager.map(|manager| manager.state_dir),
    };
    let entries = writer.write(&originals, total, observe)?;

    // Syncing a file does not make its name durable, so sync the directories too, children first.
    for directory in directories.iter().rev() {
        state_dir::sync_dir(&partial.join(directory))?;
    }
    Ok(entries)
}

/// Moves all data of a checkpoint into table files, and returns the files to back up. `applied` is
/// the checkpoint's applied index.
fn prepare_checkpoint(
    database: &Path,
    ring: &DekRing,
    applied: u64,
    reserve_bytes: u64,
) -> Result<Vec<PathBuf>, BackupError> {
    // A writable open flushes the WAL, which has the writes that raced with the checkpoint.
    let options = DbOptions {
        waits_for_write_back: true,
        separates_tables: true,
        ..DbOptions::default()
    };
    let db = Db::open(database, ring, &options)?;
    drop_deleted_secrets(&db, reserve_bytes)?;
    drop(db);

    // A restore will find no WAL, so check now that the database is complete without one.
    remove_wal(database)?;
    let db = open_checkpoint(database, ring)?;
    if db.applied()?.index != applied {
        return Err(DbError::LostWrites(database.display().to_string()).into());
    }

    Ok(db.files_to_back_up()?)
}

/// Rewrites the checkpoint's files of objects. RocksDB keeps a deleted or overwritten value until it
/// compacts that file, and a backup holds the key to it. Skipped if that could leave less than
/// `reserve_bytes` free.
fn drop_deleted_secrets(db: &Db, reserve_bytes: u64) -> Result<(), BackupError> {
    let tables = db.table_files()?;
    if let Err(error) = require_free(db.path(), reserve_bytes + object_bytes(&tables)) {
        tracing::warn!(%error, "backup may hold remains of deleted secrets");
        return Ok(());
    }

    const CONFIG: u8 = Table::Config as u8;
    let rewrite = |start: u8, end: u8| db.rewrite(ColumnFamily::Obj, &[start][..]..&[end][..]);
    rewrite(CONFIG + 1, u8::MAX)?;
    rewrite(0, CONFIG)?;

    // Configs can be most of the state. Their data never changes, so only a deletion leaves
    // something behind, and no other table has deletions any more.
    if db.may_have_deletions(ColumnFamily::Obj) {
        rewrite(CONFIG, CONFIG + 1)?;
    }
    Ok(())
}

/// Fails early if a backup of `bytes` cannot fit. Its checkpoint already exists.
fn require_space(
    destination: &Destination<'_>,
    partial: &Path,
    bytes: u64,
) -> Result<(), BackupError> {
    let needed = needed_space(destination.manager, partial, bytes, 0)?;
    require_allowed(destination.directory, needed, destination.allowance)
}

/// Returns the free space that `directory` needs for a backup, and for a checkpoint that has yet to
/// be taken. Fails if the manager is on another disk that is too full.
fn needed_space(
    manager: Option<Reserve<'_>>,
    directory: &Path,
    backup_bytes: u64,
    checkpoint_bytes: u64,
) -> Result<u64, BackupError> {
    let Some(manager) = manager else {
        return Ok(backup_bytes);
    };
    if device_of(manager.state_dir)? == device_of(directory)? {
        Ok(backup_bytes
            .saturating_add(checkpoint_bytes)
            .saturating_add(manager.bytes))
    } else {
        require_free(manager.state_dir, manager.bytes)?;
        Ok(backup_bytes)
    }
}

/// Estimates how many bytes must be freed in `directory` for a backup of the live database `db`.
/// Fails if that would not help, because the state directory is on another disk that is too full.
/// `mirror_device` is the device of Docker's swarm directory, if that gets a copy of the backup.
pub(crate) fn missing_space(
    db: Arc<Db>,
    dir: &StateDir,
    directory: &Path,
    mirror_device: Option<u64>,
    allowance: Allowance,
) -> Result<u64, BackupError> {
    let table_bytes: u64 = db.table_files()?.iter().map(|file| file.bytes).sum();
    let wal_bytes = files::total_file_bytes(db.path(), ".log");
    let backup_bytes = table_bytes + wal_bytes + METADATA_BYTES;
    // A directory that hangs must not keep the database open.
    drop(db);

    // A checkpoint begins as hard links, but can come to take as much space as the backup: it keeps
    // the files that the live database compacts away, and `drop_deleted_secrets` rewrites others.
    // That space is soon free again, so half of the reserve's headroom counts towards it. The other
    // half is left for writes.
    let checkpoint_bytes = backup_bytes.saturating_sub((RESERVE_BYTES - RESERVE_BYTES_MIN) / 2);
    let manager = Reserve {
        state_dir: dir.path(),
        bytes: RESERVE_BYTES,
    };
    let mut needed = needed_space(Some(manager), directory, backup_bytes, checkpoint_bytes)?;

    // The copy in Docker's directory is written once the checkpoint is gone.
    if mirror_device == Some(device_of(directory)?) {
        needed = needed.max(2 * backup_bytes + RESERVE_BYTES);
    }

    let free = state_dir::free_space(directory, allowance)?;
    Ok((needed + free.overdrawn_bytes).saturating_sub(free.usable_bytes()))
}

/// Returns the size of the table files that may hold secrets or history.
fn object_bytes(tables: &[TableFile]) -> u64 {
    tables
        .iter()
        .filter(|file| file.family == ColumnFamily::Obj)
        .map(|file| file.bytes)
        .sum()
}

fn device_of(path: &Path) -> Result<u64, BackupError> {
    let metadata = fs::metadata(path).map_err(BackupError::io("stat", path))?;
    Ok(metadata.dev())
}

/// Returns whether the PEM of the root CA key is marked as encrypted.
fn is_ca_key_encrypted(db: &Arc<Db>) -> Result<bool, StoreError> {
    let view = db.view();
    let mut clusters = rows::scan(&view, Table::Cluster);
    if let Some((key, sealed)) = clusters.next_row()?
        && let AnyObject::Cluster(cluster) = rows::open_object(db, key, sealed)?
        && let Some(root) = &cluster.root_ca
    {
        return Ok(String::from_utf8_lossy(&root.ca_key).contains("ENCRYPTED"));
    }
    Ok(false)
}

/// Verifies a checkpoint's table files. Returns its applied index, and a manifest that lists no
/// files yet. The manifest's hashes only show that a backup is a faithful copy, and a copy of
/// corrupt files would displace intact backups.
fn verify_checkpoint(
    source: &SourceInfo,
    database: &Path,
    ring: &DekRing,
    observe: Observer<'_>,
) -> Result<(u64, Manifest), BackupError> {
    let db = open_checkpoint(database, ring)?;
    let tables = db.table_files()?;
    let total = tables.iter().map(|table| table.bytes).sum();
    let mut meter = ProgressMeter::new(observe, Step::Checkpoint, total);
    for table in &tables {
        db.verify_table(table)?;
        meter.advance(table.bytes as usize)?;
    }

    // RocksDB can lose writes and still open cleanly.
    db.check_batches()?;
    let applied = db.applied()?;
    if applied.index < source.applied {
        return Err(BackupError::Db(DbError::Behind {
            path: database.display().to_string(),
            found: applied.index,
            expected: source.applied,
        }));
    }

    // Describe the checkpoint itself, since the live store may have moved on.
    let summary = summary::Summary::load(&db.view())?;
    let objects = Table::ALL.map(|table| (table.name().to_owned(), summary.count(table)));
    let manifest = Manifest {
        raft_id: source.raft_id,
        epoch: source.epoch,
        address: source.address.clone(),
        applied_term: applied.term,
        term: source.term.max(applied.term),
        members: GroupMember::list(&rows::read_membership(&db.view())?),
        objects: objects.into(),
        locked: source.locked,
        unlock_key_fingerprint: source.unlock_key_fingerprint.clone(),
        locked_unix_s: None,
        ca_key_encrypted: is_ca_key_encrypted(&db)?,
        files: Vec::new(),
    };
    Ok((applied.index, manifest))
}

/// Opens a checkpoint for reading, which also proves that `ring` decrypts it.
fn open_checkpoint(database: &Path, ring: &DekRing) -> Result<Arc<Db>, BackupError> {
    let options = DbOptions {
        block_cache_bytes: READ_CACHE_BYTES,
        ..DbOptions::default()
    };
    Ok(Arc::new(Db::open_read_only(database, ring, &options)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::testutil::{FullDisk, TestStore, ring};

    fn reserve(state_dir: &Path) -> Reserve<'_> {
        Reserve {
            state_dir,
            bytes: RESERVE_BYTES,
        }
    }

    #[test]
    fn checkpoint_that_lacks_a_write_is_not_backed_up() {
        let store = TestStore::new();
        let temp = tempfile::tempdir().unwrap();
        let checkpoint = temp.path().join("1");
        store.checkpoint(&checkpoint).unwrap();

        let error = prepare_checkpoint(&checkpoint, &ring(), store.applied() + 1, RESERVE_BYTES)
            .unwrap_err();
        assert!(
            matches!(error, BackupError::Db(DbError::LostWrites(_))),
            "{error}"
        );
    }

    #[test]
    fn backup_takes_no_name_that_is_in_use() {
        let temp = tempfile::tempdir().unwrap();
        let [partial, taken, file] = ["partial", "taken", "file"].map(|it| temp.path().join(it));
        fs::create_dir(&partial).unwrap();
        fs::create_dir(&taken).unwrap();
        fs::write(&file, "mine").unwrap();

        for result in [
            finalize(temp.path(), &partial, &taken),
            prepare_directory(&file),
        ] {
            assert!(
                matches!(result, Err(BackupError::InvalidBackupDir { .. })),
                "{result:?}"
            );
        }
        assert!(partial.exists());
    }

    #[test]
    fn small_files_exclude_links_and_temporary_files_and_are_bounded() {
        let temp = tempfile::tempdir().unwrap();
        let certificates = temp.path().join("certificates");
        fs::create_dir(&certificates).unwrap();
        for path in [
            paths::KEY,
            paths::SETTINGS,
            "certificates/.tmp-key",
            "foreign",
        ] {
            fs::write(temp.path().join(path), "content").unwrap();
        }
        std::os::unix::fs::symlink("../foreign", certificates.join("link")).unwrap();

        let found = read_small_files(temp.path()).unwrap();
        let found = Vec::from_iter(found.iter().map(|file| file.path.as_str()));
        assert_eq!(found, [paths::KEY, paths::SETTINGS]);

        // An excess fails the backup, which must not silently lack a file.
        let error = || read_small_files(temp.path()).err().unwrap().to_string();
        let settings = fs::File::create(temp.path().join(paths::SETTINGS)).unwrap();
        settings.set_len(SMALL_FILE_BYTES_MAX + 1).unwrap();
        assert!(error().contains("file is too large"), "{}", error());

        for number in 0..SMALL_FILES_MAX {
            fs::write(certificates.join(number.to_string()), "").unwrap();
        }
        assert!(error().contains("too many files"), "{}", error());
    }

    #[test]
    fn backup_to_another_disk_fails_if_that_of_the_manager_is_full() {
        let store = TestStore::on_tmpfs();
        let temp = tempfile::tempdir().unwrap();
        let directory = temp.path();
        let dir = StateDir::open(directory.join("state")).unwrap();
        let _full = FullDisk::at(dir.path());

        for (live_state_dir, is_refused) in [(None, false), (Some(dir.path()), true)] {
            let destination = Destination {
                directory,
                passphrase: None,
                manager: live_state_dir.map(reserve),
                allowance: Allowance::Privileged,
            };
            let before = require_space(&destination, directory, 1);
            assert_eq!(before.is_err_and(|error| error.is_disk_full()), is_refused);

            // The disk may also fill up while the files are written.
            let writer = Writer {
                root: directory,
                cipher: None,
                live_state_dir,
            };
            let original = Original {
                path: is_refused.to_string(),
                mode: FILE_MODE,
                content: Content::Bytes(b"x"),
            };
            let mut observe = |_| std::ops::ControlFlow::Continue(());
            let during = writer.write(&[original], 1, &mut observe);
            assert_eq!(during.is_err_and(|error| error.is_disk_full()), is_refused);
        }

        // Removing older backups would not help, so none is asked for.
        let missing = missing_space(store.db(), &dir, directory, None, Allowance::Privileged);
        assert!(missing.unwrap_err().is_disk_full());
    }

    #[test]
    fn backup_on_the_disk_of_the_manager_leaves_it_a_reserve() {
        let temp = tempfile::tempdir().unwrap();
        let directory = temp.path();
        let destination = Destination {
            directory,
            passphrase: None,
            manager: Some(reserve(directory)),
            allowance: Allowance::Privileged,
        };
        require_space(&destination, directory, 1).unwrap();

        // The free space changes while tests run, so compare only what the error asks for.
        let error = require_space(&destination, directory, 1 << 60).unwrap_err();
        let needed_mib = ((1_u64 << 60) + RESERVE_BYTES) >> 20;
        assert!(
            error.to_string().contains(&needed_mib.to_string()),
            "{error}"
        );
    }

    #[test]
    fn manifest_tells_whether_the_ca_key_needs_a_passphrase() {
        use prost::Message as _;
        let store = TestStore::on_tmpfs();
        let db = store.db();
        let key = crate::storage::tables::keys::row(Table::Cluster, "");

        for (pem, is_encrypted) in [("EC PRIVATE KEY", false), ("Proc-Type: 4,ENCRYPTED", true)] {
            let mut cluster = crate::api::types::Cluster::default();
            cluster.root_ca.get_or_insert_default().ca_key = pem.into();
            let mut changes = db.changes();
            rows::put(&mut changes, &key, 1, &cluster.encode_to_vec()).unwrap();
            changes.commit().unwrap();
            assert_eq!(is_ca_key_encrypted(&db).unwrap(), is_encrypted, "{pem}");
        }
    }
}
