//! The agent's task database: a small RocksDB in `worker/tasks` that survives restarts.
//!
//! | Column family | Key | Value |
//! |---|---|---|
//! | `meta` | `version`, `salt` | `1`, salt for deriving the encryption key |
//! | `task` | task ID | sealed protobuf `Task` without status |
//! | `status` | task ID | sealed protobuf `TaskStatus` |
//! | `assigned` | task ID | `0xFF` |
//!
//! Each assignment message is one synced write, completed before the agent acts on it. Statuses are
//! synced in batches and then reported. If a batch fails, it is retried and its statuses are
//! reported anyway, so a full disk does not hide task states from the managers. Task IDs are stored
//! in plaintext; tasks and statuses are sealed (encrypted and authenticated).
//!
//! The database is a cache: the managers can resend everything in it. A dedicated thread performs
//! all writes, since each waits for an fsync.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rocksdb::{
    ColumnFamily, ColumnFamilyDescriptor, DB, IteratorMode, Options, WriteBatch, WriteOptions,
};
use tokio::sync::oneshot;

use super::key::WorkerKey;
use crate::api::types::{Task, TaskStatus};
use crate::storage::crypto::seal::{SealError, Sealer, new_salt};
use crate::storage::failure::FailureKind;

const META: &str = "meta";
const TASK: &str = "task";
const STATUS: &str = "status";
const ASSIGNED: &str = "assigned";
const VERSION: &[u8] = b"1";
const ASSIGNED_MARK: &[u8] = &[0xff];

/// Memtable size per column family. Rows are few and small.
const WRITE_BUFFER_BYTES: usize = 1 << 20;
/// Size of RocksDB's WAL that triggers a memtable flush.
const WAL_BYTES_MAX: u64 = 4 << 20;
const MANIFEST_PREALLOCATION_BYTES: usize = 64 << 10;
/// The database is compacted when deletions exceed both this and the number of live tasks.
const COMPACT_AFTER_DELETES: usize = 1000;
/// Delay before retrying a failed status write.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Limit of the write queue. It stays short, because assignment messages are handled serially.
const QUEUED_CHANGES_MAX: usize = 64;

#[derive(Debug, Clone, thiserror::Error)]
pub enum DbError {
    #[error("cannot {action} the task database {}: {reason}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        reason: String,
    },
    /// A row is corrupt or sealed with another key.
    #[error("cannot read the {family} row of task {id}: {reason}")]
    CorruptRow {
        family: &'static str,
        id: String,
        reason: String,
    },
    #[error("task database {} is corrupt: {reason}", path.display())]
    Corrupt { path: PathBuf, reason: String },
    #[error("unsupported task database format {found:?} (expected \"1\")")]
    Version { found: String },
    #[error("the task database is closed")]
    Closed,
    #[error("task database is busy: {QUEUED_CHANGES_MAX} changes are queued")]
    Busy,
    #[error("task database: {0}")]
    Seal(#[from] SealError),
}

impl DbError {
    /// Returns whether the data is permanently unreadable.
    fn is_corruption(&self) -> bool {
        matches!(self, DbError::Corrupt { .. } | DbError::CorruptRow { .. })
    }
}

/// The effect of one assignment message.
#[derive(Debug, Clone, Default)]
pub struct Assignments {
    /// New and updated tasks. An update keeps the stored status, which only the agent changes.
    pub put: Vec<Arc<Task>>,
    /// IDs of tasks that are no longer assigned. Their rows stay until `TaskDb::delete`.
    pub unassign: Vec<String>,
}

/// A task loaded from disk, with its last status.
#[derive(Debug, Clone, PartialEq)]
pub struct StoredTask {
    pub task: Task,
    /// False if the task was being removed.
    pub assigned: bool,
}

enum Change {
    Assign(Assignments),
    /// Deletes all rows of these tasks.
    Delete(Vec<String>),
}

type Reply = oneshot::Sender<Result<(), DbError>>;

#[derive(Default)]
struct Queue {
    changes: VecDeque<(Change, Reply)>,
    /// The latest unwritten status of each task.
    statuses: BTreeMap<String, TaskStatus>,
    closing: bool,
}

/// A callback that receives the task ID and status after each write attempt, even a failed one.
/// The agent uses it to report the status to the managers.
pub type OnStatus = Arc<dyn Fn(&str, &TaskStatus) + Send + Sync>;

/// The state that [`TaskDb`] shares with its writer thread.
#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    wake: Condvar,
}

/// The open task database. Dropping it flushes queued writes.
pub struct TaskDb {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl TaskDb {
    /// Opens the database like [`TaskDb::open`], but renames a corrupt one to `*.damaged` and
    /// starts empty. The managers resend the assignments, and the executor finds the running tasks.
    pub fn open_or_quarantine(
        path: &Path,
        key: &WorkerKey,
        on_status: OnStatus,
    ) -> Result<(TaskDb, Vec<StoredTask>), DbError> {
        match TaskDb::open(path, key, on_status.clone()) {
            Err(error) if error.is_corruption() => {
                let quarantine = path.with_extension("damaged");
                let moved_to = quarantine.display();
                tracing::error!(
                    %error, %moved_to, "task database is corrupt; starting with an empty one"
                );
                crate::storage::dir::files::remove_directory(&quarantine)
                    .and_then(|()| std::fs::rename(path, &quarantine))
                    .map_err(|error| io_error("quarantine", path, &error))?;
                TaskDb::open(path, key, on_status)
            }
            result => result,
        }
    }

    /// Opens or creates the database and loads all tasks.
    pub fn open(
        path: &Path,
        key: &WorkerKey,
        on_status: OnStatus,
    ) -> Result<(TaskDb, Vec<StoredTask>), DbError> {
        let disk = Disk::open(path, key)?;
        let stored = disk.read_all()?;
        let shared = Arc::new(Shared::default());
        let writer = Writer {
            stored_ids: stored.iter().map(|stored| stored.task.id.clone()).collect(),
            deletes_since_compaction: 0,
            disk,
            shared: shared.clone(),
            on_status,
        };
        let thread = std::thread::Builder::new()
            .name("task-db".to_owned())
            .spawn(move || writer.run())
            .map_err(|error| io_error("start the thread of", path, &error))?;
        let db = TaskDb {
            shared,
            thread: Some(thread),
        };
        Ok((db, stored))
    }

    /// Durably stores the changes of an assignment message.
    pub async fn assign(&self, assignments: Assignments) -> Result<(), DbError> {
        self.submit(Change::Assign(assignments)).await
    }

    pub async fn delete(&self, ids: Vec<String>) -> Result<(), DbError> {
        self.submit(Change::Delete(ids)).await
    }

    /// Queues a status write. Statuses of unknown tasks are dropped.
    pub fn put_status(&self, id: &str, status: TaskStatus) {
        let mut queue = self.shared.queue.lock();
        queue.statuses.insert(id.to_owned(), status);
        self.shared.wake.notify_one();
    }

    async fn submit(&self, change: Change) -> Result<(), DbError> {
        let (reply, done) = oneshot::channel();
        {
            let mut queue = self.shared.queue.lock();
            if queue.changes.len() >= QUEUED_CHANGES_MAX {
                return Err(DbError::Busy);
            }
            queue.changes.push_back((change, reply));
            self.shared.wake.notify_one();
        }
        done.await.map_err(|_| DbError::Closed)?
    }
}

impl Drop for TaskDb {
    fn drop(&mut self) {
        self.shared.queue.lock().closing = true;
        self.shared.wake.notify_one();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("task database writer panicked");
        }
    }
}

/// The state of the writer thread.
struct Writer {
    disk: Disk,
    shared: Arc<Shared>,
    on_status: OnStatus,
    stored_ids: HashSet<String>,
    deletes_since_compaction: usize,
}

impl Writer {
    fn run(mut self) {
        while let Some(work) = self.next_work() {
            for (change, reply) in work.changes {
                let result = self.apply(change);
                // The caller may have been cancelled. The change applies regardless.
                let _ = reply.send(result);
            }
            self.write_statuses(work.statuses);
            self.compact_if_due();
        }
        if let Err(error) = self.disk.db.flush_wal(true) {
            tracing::warn!(%error, "failed to sync task database on close");
        }
    }

    /// Waits for work and drains the queue. Returns `None` once it is closed and empty.
    fn next_work(&self) -> Option<Queue> {
        let mut queue = self.shared.queue.lock();
        while queue.changes.is_empty() && queue.statuses.is_empty() {
            if queue.closing {
                return None;
            }
            self.shared.wake.wait(&mut queue);
        }
        let work = std::mem::take(&mut *queue);
        // `take` has also reset this flag.
        queue.closing = work.closing;
        Some(work)
    }

    fn apply(&mut self, change: Change) -> Result<(), DbError> {
        let mut batch = WriteBatch::default();
        match change {
            Change::Assign(assignments) => {
                for task in &assignments.put {
                    self.disk.put_task(&mut batch, task)?;
                    if !self.stored_ids.contains(&task.id) {
                        self.disk.put(&mut batch, STATUS, &task.id, task.status())?;
                    }
                }
                for id in &assignments.unassign {
                    batch.delete_cf(self.disk.family(ASSIGNED)?, id);
                }
                self.disk.write(batch)?;
                let ids = assignments.put.iter().map(|task| task.id.clone());
                self.stored_ids.extend(ids);
            }
            Change::Delete(ids) => {
                for id in &ids {
                    self.disk.delete(&mut batch, id)?;
                }
                self.disk.write(batch)?;
                self.deletes_since_compaction += ids.len();
                for id in &ids {
                    self.stored_ids.remove(id);
                }
            }
        }
        Ok(())
    }

    /// Writes the statuses in one batch and passes them to the callback.
    fn write_statuses(&mut self, mut statuses: BTreeMap<String, TaskStatus>) {
        statuses.retain(|id, _| self.stored_ids.contains(id));
        if statuses.is_empty() {
            return;
        }
        let mut batch = WriteBatch::default();
        let result = statuses
            .iter()
            .try_for_each(|(id, status)| self.disk.put(&mut batch, STATUS, id, status))
            .and_then(|()| self.disk.write(batch));
        for (id, status) in &statuses {
            (self.on_status)(id, status);
        }
        if let Err(error) = result {
            let tasks = statuses.len();
            tracing::warn!(%error, tasks, "failed to store task statuses; will retry");
            self.requeue_after_delay(statuses);
        }
    }

    /// Waits for the retry delay or new work, then requeues the statuses that are not superseded.
    /// Drops them instead if the database is closing.
    fn requeue_after_delay(&mut self, statuses: BTreeMap<String, TaskStatus>) {
        let mut queue = self.shared.queue.lock();
        if queue.closing {
            return;
        }
        if queue.changes.is_empty() {
            self.shared.wake.wait_for(&mut queue, RETRY_DELAY);
        }
        for (id, status) in statuses {
            queue.statuses.entry(id).or_insert(status);
        }
    }

    fn compact_if_due(&mut self) {
        if self.deletes_since_compaction > COMPACT_AFTER_DELETES.max(self.stored_ids.len()) {
            self.disk.compact();
            self.deletes_since_compaction = 0;
        }
    }
}

/// The RocksDB instance and its row encryption.
struct Disk {
    db: DB,
    sealer: Sealer,
    path: PathBuf,
}

impl Disk {
    fn open(path: &Path, key: &WorkerKey) -> Result<Disk, DbError> {
        let families = [META, TASK, STATUS, ASSIGNED]
            .map(|name| ColumnFamilyDescriptor::new(name, family_options()));
        let mut options = family_options();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_max_total_wal_size(WAL_BYTES_MAX);
        options.set_max_open_files(64);
        options.set_keep_log_file_num(2);
        // RocksDB 7.8 with assertions aborts if its info log hits a full disk.
        options.set_log_level(rocksdb::LogLevel::Header);
        options.set_manifest_preallocation_size(MANIFEST_PREALLOCATION_BYTES);
        options.set_max_background_jobs(2);
        let db = DB::open_cf_descriptors(&options, path, families)
            .map_err(|error| rocks_error("open", path, &error))?;
        let salt = load_or_init_meta(&db, path)?;
        Ok(Disk {
            db,
            sealer: key.row_sealer(&salt)?,
            path: path.to_owned(),
        })
    }

    fn read_all(&self) -> Result<Vec<StoredTask>, DbError> {
        let mut stored = Vec::new();
        let tasks = self.family(TASK)?;
        for row in self.db.iterator_cf(tasks, IteratorMode::Start) {
            let (key, value) = row.map_err(|error| rocks_error("read", &self.path, &error))?;
            let id = String::from_utf8_lossy(&key).into_owned();
            let mut task: Task = self.decode(TASK, &id, &value)?;
            let status = self.get(STATUS, &id)?;
            task.status = status
                .map(|row| self.decode(STATUS, &id, &row))
                .transpose()?;
            let assigned = self.get(ASSIGNED, &id)?.is_some();
            stored.push(StoredTask { task, assigned });
        }
        Ok(stored)
    }

    /// Adds the task's `task` and `assigned` rows to `batch`.
    fn put_task(&self, batch: &mut WriteBatch, task: &Task) -> Result<(), DbError> {
        let without_status = Task {
            status: None,
            ..task.clone()
        };
        self.put(batch, TASK, &task.id, &without_status)?;
        batch.put_cf(self.family(ASSIGNED)?, &task.id, ASSIGNED_MARK);
        Ok(())
    }

    fn delete(&self, batch: &mut WriteBatch, id: &str) -> Result<(), DbError> {
        for family in [TASK, STATUS, ASSIGNED] {
            batch.delete_cf(self.family(family)?, id);
        }
        Ok(())
    }

    fn write(&self, batch: WriteBatch) -> Result<(), DbError> {
        fail::fail_point!("tasks::write", |_| Err(io_error(
            "write to",
            &self.path,
            &"injected failure"
        )));
        write_synced(&self.db, batch, &self.path)
    }

    fn compact(&self) {
        for name in [TASK, STATUS, ASSIGNED] {
            if let Ok(family) = self.family(name) {
                self.db
                    .compact_range_cf(family, None::<&[u8]>, None::<&[u8]>);
            }
        }
    }

    fn family(&self, name: &'static str) -> Result<&ColumnFamily, DbError> {
        family(&self.db, name, &self.path)
    }

    fn get(&self, family: &'static str, id: &str) -> Result<Option<Vec<u8>>, DbError> {
        self.db
            .get_cf(self.family(family)?, id)
            .map_err(|error| rocks_error("read", &self.path, &error))
    }

    /// Seals a row and adds it to `batch`. The seal binds it to its column family and task ID.
    fn put(
        &self,
        batch: &mut WriteBatch,
        family: &'static str,
        id: &str,
        row: &impl prost::Message,
    ) -> Result<(), DbError> {
        let aad = [family.as_bytes(), id.as_bytes()];
        let sealed = self.sealer.seal(&aad, &[], &row.encode_to_vec())?;
        batch.put_cf(self.family(family)?, id, sealed);
        Ok(())
    }

    fn decode<M: prost::Message + Default>(
        &self,
        family: &'static str,
        id: &str,
        sealed: &[u8],
    ) -> Result<M, DbError> {
        let corrupt = |reason: String| DbError::CorruptRow {
            family,
            id: id.to_owned(),
            reason,
        };
        let plaintext = self
            .sealer
            .open(&[family.as_bytes(), id.as_bytes()], 0, sealed)
            .map_err(|error| corrupt(error.to_string()))?;
        M::decode(plaintext.body.as_slice()).map_err(|error| corrupt(error.to_string()))
    }
}

fn family<'a>(db: &'a DB, name: &str, path: &Path) -> Result<&'a ColumnFamily, DbError> {
    db.cf_handle(name)
        .ok_or_else(|| io_error("find a column family of", path, &name))
}

/// Checks the format version and returns the salt, initializing both in a new database.
fn load_or_init_meta(db: &DB, path: &Path) -> Result<Vec<u8>, DbError> {
    let meta = family(db, META, path)?;
    let read = |key: &str| {
        db.get_cf(meta, key)
            .map_err(|error| rocks_error("read", path, &error))
    };
    if let Some(version) = read("version")?
        && version != VERSION
    {
        return Err(DbError::Version {
            found: String::from_utf8_lossy(&version).into_owned(),
        });
    }
    if let Some(salt) = read("salt")? {
        return Ok(salt);
    }
    let salt = new_salt()?.to_vec();
    let mut batch = WriteBatch::default();
    batch.put_cf(meta, "version", VERSION);
    batch.put_cf(meta, "salt", &salt);
    write_synced(db, batch, path)?;
    Ok(salt)
}

fn write_synced(db: &DB, batch: WriteBatch, path: &Path) -> Result<(), DbError> {
    let mut options = WriteOptions::default();
    options.set_sync(true);
    db.write_opt(batch, &options)
        .map_err(|error| rocks_error("write to", path, &error))
}

fn family_options() -> Options {
    let mut options = Options::default();
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_write_buffer_number(2);
    options.set_paranoid_checks(true);
    let mut table = rocksdb::BlockBasedOptions::default();
    // All rows are read once, at startup.
    table.disable_cache();
    options.set_block_based_table_factory(&table);
    options
}

fn rocks_error(action: &'static str, path: &Path, error: &rocksdb::Error) -> DbError {
    match FailureKind::of_rocksdb(error) {
        FailureKind::Corruption => DbError::Corrupt {
            path: path.to_owned(),
            reason: error.to_string(),
        },
        _ => io_error(action, path, error),
    }
}

fn io_error(action: &'static str, path: &Path, error: &dyn std::fmt::Display) -> DbError {
    DbError::Io {
        action,
        path: path.to_owned(),
        reason: error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::agent::testutil::task;
    use crate::api::types::{Annotations, TaskState};

    /// A database directory and the statuses reported from it.
    struct Fixture {
        dir: tempfile::TempDir,
        key: WorkerKey,
        reported: mpsc::UnboundedReceiver<(String, i32)>,
        on_status: OnStatus,
    }

    impl Fixture {
        fn new() -> Fixture {
            let dir = tempfile::tempdir().unwrap();
            let key =
                WorkerKey::open_or_create(&dir.path().join("key"), &Default::default()).unwrap();
            let (sender, reported) = mpsc::unbounded_channel();
            Fixture {
                dir,
                key,
                reported,
                on_status: Arc::new(move |id, status| {
                    let _ = sender.send((id.to_owned(), status.state));
                }),
            }
        }

        fn path(&self) -> PathBuf {
            self.dir.path().join("tasks")
        }

        fn open(&self) -> (TaskDb, Vec<StoredTask>) {
            TaskDb::open(&self.path(), &self.key, self.on_status.clone()).unwrap()
        }

        /// Reopens the database and returns `<ID> <task state> <assigned|unassigned>` for each
        /// task.
        fn stored_summaries(&self) -> Vec<String> {
            let (_, stored) = self.open();
            stored
                .iter()
                .map(|stored| {
                    let state = stored.task.status().state();
                    let assigned = if stored.assigned {
                        "assigned"
                    } else {
                        "unassigned"
                    };
                    format!("{} {state:?} {assigned}", stored.task.id)
                })
                .collect()
        }
    }

    fn assigned_task(id: &str) -> Arc<Task> {
        let mut task = task(id, TaskState::Running, TaskState::Assigned);
        task.service_annotations = Some(Annotations {
            name: "canary-service".to_owned(),
            ..Default::default()
        });
        Arc::new(task)
    }

    fn running_status() -> TaskStatus {
        TaskStatus {
            state: TaskState::Running as i32,
            message: "canary-message".to_owned(),
            ..Default::default()
        }
    }

    fn assignments(put: &[&str], unassign: &[&str]) -> Assignments {
        Assignments {
            put: put.iter().map(|id| assigned_task(id)).collect(),
            unassign: unassign.iter().map(|id| (*id).to_owned()).collect(),
        }
    }

    #[tokio::test]
    async fn tasks_and_statuses_survive_reopen() {
        let mut fixture = Fixture::new();
        {
            let (db, stored) = fixture.open();
            assert!(stored.is_empty());
            db.assign(assignments(&["a", "b", "c"], &[])).await.unwrap();
            db.put_status("a", running_status());
            assert_eq!(
                fixture.reported.recv().await,
                Some(("a".to_owned(), TaskState::Running as i32))
            );
            // Updating a known task keeps the agent's status.
            db.assign(assignments(&["a"], &["b"])).await.unwrap();
            db.delete(vec!["c".to_owned()]).await.unwrap();
        }
        assert_eq!(
            fixture.stored_summaries(),
            ["a Running assigned", "b Assigned unassigned"]
        );
        let (_, stored) = fixture.open();
        let service = stored[0].task.service_annotations.as_ref().unwrap();
        assert_eq!(service.name, "canary-service");
    }

    #[tokio::test]
    async fn status_of_unknown_task_is_dropped() {
        let mut fixture = Fixture::new();
        {
            let (db, _) = fixture.open();
            db.put_status("ghost", running_status());
            db.assign(assignments(&["a"], &[])).await.unwrap();
            db.delete(vec!["a".to_owned()]).await.unwrap();
            db.put_status("a", running_status());
            db.assign(assignments(&["b"], &[])).await.unwrap();
        }
        assert!(fixture.reported.try_recv().is_err());
        assert_eq!(fixture.stored_summaries(), ["b Assigned assigned"]);
    }

    #[tokio::test]
    async fn close_flushes_queued_statuses() {
        let mut fixture = Fixture::new();
        {
            let (db, _) = fixture.open();
            db.assign(assignments(&["a"], &[])).await.unwrap();
            for _ in 0..100 {
                db.put_status("a", running_status());
            }
        }
        assert_eq!(fixture.stored_summaries(), ["a Running assigned"]);
        assert!(fixture.reported.recv().await.is_some());
    }

    #[tokio::test]
    async fn only_task_ids_are_plaintext() {
        let fixture = Fixture::new();
        {
            let (db, _) = fixture.open();
            db.assign(assignments(&["task-id-1"], &[])).await.unwrap();
            db.put_status("task-id-1", running_status());
        }
        let mut file_bytes = Vec::new();
        for entry in std::fs::read_dir(fixture.path()).unwrap() {
            file_bytes.extend(std::fs::read(entry.unwrap().path()).unwrap());
        }
        let contains = |word: &str| file_bytes.windows(word.len()).any(|w| w == word.as_bytes());
        assert!(contains("task-id-1"));
        // The service name and the status message both contain this word.
        assert!(!contains("canary"));
    }

    #[tokio::test]
    async fn corrupt_database_is_quarantined() {
        let fixture = Fixture::new();
        {
            let (db, _) = fixture.open();
            db.assign(assignments(&["a"], &[])).await.unwrap();
        }
        // Rows that are sealed with another key count as corrupt.
        let other_key =
            WorkerKey::open_or_create(&fixture.dir.path().join("other"), &Default::default())
                .unwrap();
        let error = TaskDb::open(&fixture.path(), &other_key, fixture.on_status.clone())
            .err()
            .unwrap();
        assert!(error.is_corruption(), "{error}");
        let (db, stored) =
            TaskDb::open_or_quarantine(&fixture.path(), &other_key, fixture.on_status.clone())
                .unwrap();
        assert!(stored.is_empty());
        assert!(fixture.dir.path().join("tasks.damaged").exists());
        db.assign(assignments(&["b"], &[])).await.unwrap();
    }

    #[tokio::test]
    async fn database_without_manifest_is_quarantined() {
        let fixture = Fixture::new();
        drop(fixture.open());
        let path = fixture.path();
        let manifest = std::fs::read_to_string(path.join("CURRENT")).unwrap();
        std::fs::remove_file(path.join(manifest.trim_end())).unwrap();
        TaskDb::open_or_quarantine(&path, &fixture.key, fixture.on_status.clone()).unwrap();
        assert!(path.with_extension("damaged").exists());
    }

    #[tokio::test]
    async fn newer_format_is_rejected() {
        let fixture = Fixture::new();
        {
            let (db, _) = fixture.open();
            drop(db);
            let names = [META, TASK, STATUS, ASSIGNED];
            let raw = DB::open_cf(&Options::default(), fixture.path(), names).unwrap();
            let meta = raw.cf_handle(META).unwrap();
            raw.put_cf(meta, "version", "2").unwrap();
        }
        let error =
            TaskDb::open_or_quarantine(&fixture.path(), &fixture.key, fixture.on_status.clone())
                .err()
                .unwrap();
        assert!(matches!(error, DbError::Version { .. }), "{error}");
    }

    #[tokio::test]
    async fn deleted_tasks_are_compacted() {
        let fixture = Fixture::new();
        {
            let (db, _) = fixture.open();
            // 2,400 deletions exceed `COMPACT_AFTER_DELETES` twice.
            for round in 0..4 {
                let ids: Vec<String> = (0..600).map(|n| format!("{round}-{n}")).collect();
                let names: Vec<&str> = ids.iter().map(String::as_str).collect();
                db.assign(assignments(&names, &[])).await.unwrap();
                db.delete(ids).await.unwrap();
            }
            db.assign(assignments(&["last"], &[])).await.unwrap();
        }
        assert_eq!(fixture.stored_summaries(), ["last Assigned assigned"]);
        let sst_bytes: u64 = std::fs::read_dir(fixture.path())
            .unwrap()
            .map(|entry| entry.unwrap())
            .filter(|entry| entry.path().extension().is_some_and(|ext| ext == "sst"))
            .map(|entry| entry.metadata().unwrap().len())
            .sum();
        // A loose bound: about 80 bytes for each of the 2,400 deleted tasks.
        assert!(sst_bytes < 200_000, "{sst_bytes} bytes");
    }
}
