//! The actor that turns assignments into task drivers, the per-task loops of `task::driver`.
//!
//! An assignment message is applied to the dependencies (secrets, configs, volumes), then to the
//! database in one synced write, and then to the drivers. If the write fails, no task starts. Tasks
//! that should stop still do, since they may be what fills the disk.
//!
//! Tasks are removed concurrently. Deleting a task's database rows is the last step of its removal,
//! so a restarted agent resumes an interrupted one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinHandle, JoinSet};

use super::db::{Assignments, DbError, StoredTask, TaskDb};
use super::exec::Executor;
use super::exec::dependencies::Dependencies;
use super::reporter::Reporter;
use super::task::driver::TaskHandle;
use crate::api::types::assignment::Item;
use crate::api::types::assignment_change::AssignmentAction;
use crate::api::types::{AssignmentChange, Task, TaskState, TaskStatus};
use crate::runtime::blocking;

/// Capacity of the request queue. Sessions send one request at a time.
const REQUESTS_MAX: usize = 16;

/// Maximum restarts of one task's driver after panics. The count is not persisted.
const RESTARTS_MAX: u32 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AssignmentKind {
    /// The message lists all of the node's assignments, so unlisted ones are removed.
    Complete,
    Incremental,
}

#[derive(Debug, Clone, thiserror::Error)]
pub enum WorkerError {
    #[error("the worker has stopped")]
    Stopped,
    #[error("cannot store assignments: {0}")]
    Db(#[from] DbError),
}

/// A request to a real or simulated worker. See the [`Worker`] method of the same name.
pub(crate) enum Request {
    Assign {
        kind: AssignmentKind,
        changes: Vec<AssignmentChange>,
        reply: oneshot::Sender<Result<(), WorkerError>>,
    },
    Statuses(oneshot::Sender<Vec<(String, TaskStatus)>>),
    Tasks(oneshot::Sender<Vec<Arc<Task>>>),
    Leave {
        timeout: Duration,
        reply: oneshot::Sender<usize>,
    },
    Stop(oneshot::Sender<()>),
}

/// A handle to the worker actor.
#[derive(Clone)]
pub struct Worker {
    requests: mpsc::Sender<Request>,
}

impl Worker {
    /// Resumes the stored tasks and starts the actor.
    pub fn start(
        db: TaskDb,
        stored: Vec<StoredTask>,
        executor: Arc<dyn Executor>,
        dependencies: Arc<Dependencies>,
        reporter: Arc<Reporter>,
    ) -> (Worker, JoinHandle<()>) {
        let (worker, inbox) = Worker::channel();
        let mut actor = Actor {
            db: Arc::new(db),
            executor,
            dependencies,
            reporter,
            tasks: BTreeMap::new(),
            driver_exits: JoinSet::new(),
            leaving: false,
        };
        let join_handle = tokio::spawn(async move {
            actor.resume(stored);
            actor.run(inbox).await;
            // Closing the database waits for the disk.
            blocking(move || drop(actor)).await;
        });
        (worker, join_handle)
    }

    /// Creates a handle and the receiver of its requests.
    pub(crate) fn channel() -> (Worker, mpsc::Receiver<Request>) {
        let (requests, inbox) = mpsc::channel(REQUESTS_MAX);
        (Worker { requests }, inbox)
    }

    /// Applies an assignment message. Dropping the future does not interrupt the work.
    pub(crate) async fn assign(
        &self,
        kind: AssignmentKind,
        changes: Vec<AssignmentChange>,
    ) -> Result<(), WorkerError> {
        let request = |reply| Request::Assign {
            kind,
            changes,
            reply,
        };
        self.call(request).await?
    }

    /// Returns the ID and status of each task that is not being removed.
    pub async fn statuses(&self) -> Result<Vec<(String, TaskStatus)>, WorkerError> {
        self.call(Request::Statuses).await
    }

    /// Returns all tasks, including those being removed, which may still have logs on this node.
    pub async fn tasks(&self) -> Result<Vec<Arc<Task>>, WorkerError> {
        self.call(Request::Tasks).await
    }

    /// Removes all tasks, waiting up to `timeout`. Returns the number of tasks that remain.
    pub async fn leave(&self, timeout: Duration) -> Result<usize, WorkerError> {
        self.call(|reply| Request::Leave { timeout, reply }).await
    }

    /// Stops the drivers and the actor. The tasks' processes keep running.
    pub async fn stop(&self) -> Result<(), WorkerError> {
        self.call(Request::Stop).await
    }

    async fn call<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> Request,
    ) -> Result<T, WorkerError> {
        let (reply, response) = oneshot::channel();
        let result = self.requests.send(request(reply)).await;
        result.map_err(|_| WorkerError::Stopped)?;
        response.await.map_err(|_| WorkerError::Stopped)
    }
}

/// A task on this node and its driver.
struct TaskEntry {
    handle: TaskHandle,
    driver: AbortHandle,
    panic_count: u32,
    /// Whether the driver has a newer version of the task than the database.
    has_unstored_update: bool,
    removing: bool,
    /// The task, if it was assigned again during its removal. It starts once the removal completes.
    reassignment: Option<Arc<Task>>,
}

struct Actor {
    db: Arc<TaskDb>,
    executor: Arc<dyn Executor>,
    dependencies: Arc<Dependencies>,
    reporter: Arc<Reporter>,
    tasks: BTreeMap<String, TaskEntry>,
    /// Yields the task ID of each driver that exits, and whether it panicked.
    driver_exits: JoinSet<(String, bool)>,
    /// Set once the node is leaving. Further assignments are rejected.
    leaving: bool,
}

impl Actor {
    /// Restarts the drivers and removals of stored tasks.
    fn resume(&mut self, stored: Vec<StoredTask>) {
        for StoredTask { task, assigned } in stored {
            let id = task.id.clone();
            self.spawn(Arc::new(task));
            if !assigned {
                self.start_removal(&id);
            }
        }
    }

    async fn run(&mut self, mut inbox: mpsc::Receiver<Request>) {
        loop {
            tokio::select! {
                Some(exit) = self.driver_exits.join_next() => self.on_driver_exit(exit).await,
                request = inbox.recv() => match request {
                    None => return self.stop_drivers().await,
                    Some(Request::Stop(reply)) => {
                        self.stop_drivers().await;
                        // The caller may have given up waiting.
                        let _ = reply.send(());
                        return;
                    }
                    Some(Request::Assign { kind, changes, reply }) => {
                        let _ = reply.send(self.assign(kind, changes).await);
                    }
                    Some(Request::Statuses(reply)) => {
                        let _ = reply.send(self.statuses());
                    }
                    Some(Request::Tasks(reply)) => {
                        let tasks = self.tasks.values().map(|entry| entry.handle.task());
                        let _ = reply.send(tasks.collect());
                    }
                    Some(Request::Leave { timeout, reply }) => {
                        let _ = reply.send(self.leave(timeout).await);
                    }
                }
            }
        }
    }

    async fn assign(
        &mut self,
        kind: AssignmentKind,
        changes: Vec<AssignmentChange>,
    ) -> Result<(), WorkerError> {
        if self.leaving {
            return Err(WorkerError::Stopped);
        }
        match kind {
            AssignmentKind::Complete => self.dependencies.replace(&changes),
            AssignmentKind::Incremental => self.dependencies.update(&changes),
        }
        let (updates, mut removals) = split_changes(changes);
        if kind == AssignmentKind::Complete {
            let unlisted = self.tasks.keys().filter(|id| !updates.contains_key(*id));
            removals.extend(unlisted.cloned());
        }
        // Skip unknown tasks and removals in progress, unless there is a reassignment to cancel.
        removals.retain(|id| {
            self.tasks
                .get(id)
                .is_some_and(|entry| !entry.removing || entry.reassignment.is_some())
        });
        let changed_tasks: Vec<Arc<Task>> = updates
            .into_values()
            .filter(|task| self.is_new_or_changed(task))
            .collect();
        let write = self.db.assign(Assignments {
            put: changed_tasks.clone(),
            unassign: removals.iter().cloned().collect(),
        });
        if let Err(error) = write.await {
            self.reject_new_tasks(&changed_tasks, &error);
            self.stop_without_storing(&changed_tasks, &removals);
            return Err(error.into());
        }
        for task in changed_tasks {
            self.start_or_update(task);
        }
        for id in &removals {
            self.start_removal(id);
        }
        if kind == AssignmentKind::Complete {
            let ids = self.tasks.keys().cloned().collect();
            self.executor.retain(ids).await;
        }
        Ok(())
    }

    /// Reports new tasks that could not be stored as rejected, so the managers reschedule them.
    fn reject_new_tasks(&self, tasks: &[Arc<Task>], error: &DbError) {
        for task in tasks {
            let status = task.status.clone().unwrap_or_default();
            if self.tasks.contains_key(&task.id) || status.state > TaskState::Assigned as i32 {
                continue;
            }
            let rejected = TaskStatus {
                state: TaskState::Rejected as i32,
                message: "rejected by the node".to_owned(),
                err: error.to_string(),
                timestamp: Some(crate::api::time::now()),
                ..status
            };
            self.reporter.put(&task.id, &rejected);
        }
    }

    /// Stops the tasks that an assignment message stops or removes, after its database write has
    /// failed. The tasks are removed only once a later write succeeds. If the agent restarts before
    /// then, it loads them as still assigned and finds that they have exited.
    fn stop_without_storing(&mut self, updates: &[Arc<Task>], removals: &BTreeSet<String>) {
        let shutdown = TaskState::Shutdown as i32;
        for task in updates.iter().filter(|task| task.desired_state >= shutdown) {
            if let Some(entry) = self.tasks.get_mut(&task.id) {
                entry.has_unstored_update |= entry.handle.update(task.clone());
            }
        }
        for entry in removals.iter().filter_map(|id| self.tasks.get(id)) {
            let task = Task {
                desired_state: shutdown,
                ..Task::clone(&entry.handle.task())
            };
            entry.handle.update(Arc::new(task));
        }
    }

    fn is_new_or_changed(&self, task: &Task) -> bool {
        match self.tasks.get(&task.id) {
            Some(entry) if !entry.removing && !entry.has_unstored_update => {
                super::machine::should_apply(&entry.handle.task(), task)
            }
            _ => true,
        }
    }

    fn start_or_update(&mut self, task: Arc<Task>) {
        match self.tasks.get_mut(&task.id) {
            Some(entry) if entry.removing => entry.reassignment = Some(task),
            Some(entry) => {
                entry.handle.update(task);
                entry.has_unstored_update = false;
            }
            None => {
                // If an earlier write of this task failed, drop its unsent REJECTED status.
                self.reporter.forget(&task.id);
                self.spawn(task);
            }
        }
    }

    fn spawn(&mut self, task: Arc<Task>) {
        let id = task.id.clone();
        // The database passes each status to the reporter after storing it.
        let db = self.db.clone();
        let sink = Box::new(move |id: &str, status| db.put_status(id, status));
        let (handle, join_handle) = TaskHandle::spawn(task, self.executor.clone(), sink);
        let entry = TaskEntry {
            handle,
            driver: join_handle.abort_handle(),
            panic_count: 0,
            has_unstored_update: false,
            removing: false,
            reassignment: None,
        };
        self.tasks.insert(id.clone(), entry);
        self.driver_exits.spawn(async move {
            let panicked = join_handle.await.is_err_and(|error| error.is_panic());
            (id, panicked)
        });
    }

    fn start_removal(&mut self, id: &str) {
        if let Some(entry) = self.tasks.get_mut(id) {
            entry.removing = true;
            entry.reassignment = None;
            entry.handle.remove();
        }
        self.reporter.forget(id);
    }

    /// Handles a driver that finished its removal or panicked.
    async fn on_driver_exit(&mut self, exit: Result<(String, bool), tokio::task::JoinError>) {
        let Ok((id, panicked)) = exit else { return };
        let Some(entry) = self.tasks.remove(&id) else {
            return;
        };
        if panicked {
            return self.restart_after_panic(&id, entry);
        }
        if !entry.removing {
            return;
        }
        if let Err(error) = self.db.delete(vec![id.clone()]).await {
            // The next agent start removes the task again, which is harmless.
            tracing::warn!(task = %id, %error, "failed to delete removed task");
        }
        self.reporter.forget(&id);
        if let Some(task) = entry.reassignment {
            let assignments = Assignments {
                put: vec![task.clone()],
                unassign: Vec::new(),
            };
            match self.db.assign(assignments).await {
                Ok(()) => self.spawn(task),
                Err(error) => {
                    tracing::error!(task = %id, %error, "failed to store reassigned task")
                }
            }
        }
    }

    /// Marks the task of a panicked driver as failed, unless it has already terminated. Restarts
    /// the driver, up to `RESTARTS_MAX` times, so that the task can still be removed.
    fn restart_after_panic(&mut self, id: &str, entry: TaskEntry) {
        tracing::error!(task = %id, "task driver panicked; marking the task as failed");
        let mut task = Task::clone(&entry.handle.task());
        let mut status = entry.handle.status();
        if status.state <= TaskState::Running as i32 {
            status.state = TaskState::Failed as i32;
            status.err = "internal agent error".to_owned();
            status.timestamp = Some(crate::api::time::now());
            self.db.put_status(id, status.clone());
        }
        task.status = Some(status);
        if entry.panic_count >= RESTARTS_MAX {
            return;
        }
        self.spawn(Arc::new(task));
        if entry.removing {
            self.start_removal(id);
        }
        if let Some(restarted) = self.tasks.get_mut(id) {
            restarted.panic_count = entry.panic_count + 1;
            restarted.has_unstored_update = entry.has_unstored_update;
            restarted.reassignment = entry.reassignment;
        }
    }

    fn statuses(&self) -> Vec<(String, TaskStatus)> {
        self.tasks
            .iter()
            .filter(|(_, entry)| !entry.removing)
            .map(|(id, entry)| (id.clone(), entry.handle.status()))
            .collect()
    }

    async fn leave(&mut self, timeout: Duration) -> usize {
        if let Err(error) = self.assign(AssignmentKind::Complete, Vec::new()).await {
            tracing::warn!(%error, "failed to store task removals");
            let ids: Vec<String> = self.tasks.keys().cloned().collect();
            ids.iter().for_each(|id| self.start_removal(id));
        }
        self.leaving = true;
        let removals_done = async {
            while !self.tasks.is_empty()
                && let Some(exit) = self.driver_exits.join_next().await
            {
                self.on_driver_exit(exit).await;
            }
        };
        // Tasks that remain after the timeout are counted below.
        let _ = tokio::time::timeout(timeout, removals_done).await;
        self.tasks.len()
    }

    /// Stops all drivers. Removals in progress resume at the next start.
    async fn stop_drivers(&mut self) {
        for entry in self.tasks.values() {
            if entry.removing {
                entry.driver.abort();
            } else {
                entry.handle.close();
            }
        }
        while self.driver_exits.join_next().await.is_some() {}
        self.tasks.clear();
    }
}

/// Returns the updated tasks by ID, and the IDs of the removed ones. The last change to a task
/// wins. Changes to secrets, configs and volumes are ignored.
pub(crate) fn split_changes(
    changes: Vec<AssignmentChange>,
) -> (BTreeMap<String, Arc<Task>>, BTreeSet<String>) {
    let mut updates = BTreeMap::new();
    let mut removals = BTreeSet::new();
    for change in changes {
        let item = change.assignment.and_then(|assignment| assignment.item);
        let Some(Item::Task(task)) = item else {
            continue;
        };
        if change.action == AssignmentAction::Update as i32 {
            removals.remove(&task.id);
            updates.insert(task.id.clone(), Arc::new(task));
        } else {
            updates.remove(&task.id);
            removals.insert(task.id);
        }
    }
    (updates, removals)
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::sync::atomic::Ordering;

    use super::AssignmentAction::{Remove, Update};
    use super::*;
    use crate::agent::key::WorkerKey;
    use crate::agent::testutil::{SharedExecutor, TestExecutor, change, put, remove, task};
    use crate::api::types::{Config, Secret};

    /// A worker on a directory that outlives it.
    struct Fixture {
        dir: PathBuf,
        executor: Arc<TestExecutor>,
        dependencies: Arc<Dependencies>,
        worker: Worker,
        actor: JoinHandle<()>,
    }

    impl Fixture {
        fn start(dir: &std::path::Path) -> Fixture {
            Fixture::start_with(dir, TestExecutor::new())
        }

        fn start_with(dir: &std::path::Path, executor: Arc<TestExecutor>) -> Fixture {
            let (db, stored) = open_db(dir);
            let dependencies = Dependencies::new();
            let (worker, actor) = Worker::start(
                db,
                stored,
                Arc::new(SharedExecutor(executor.clone())),
                dependencies.clone(),
                Reporter::new(),
            );
            Fixture {
                dir: dir.to_owned(),
                executor,
                dependencies,
                worker,
                actor,
            }
        }

        async fn assign_complete(&self, changes: Vec<AssignmentChange>) {
            self.worker
                .assign(AssignmentKind::Complete, changes)
                .await
                .unwrap();
        }

        async fn assign_incremental(&self, changes: Vec<AssignmentChange>) {
            self.worker
                .assign(AssignmentKind::Incremental, changes)
                .await
                .unwrap();
        }

        /// Waits until the tasks, formatted as `id state`, equal `expected`.
        async fn wait_for_states(&self, expected: &[&str]) {
            let deadline = std::time::Instant::now() + Duration::from_secs(30);
            loop {
                let statuses = self.worker.statuses().await.unwrap();
                let actual: Vec<String> = statuses
                    .iter()
                    .map(|(id, status)| format!("{id} {:?}", status.state()))
                    .collect();
                if actual == expected {
                    return;
                }
                assert!(
                    std::time::Instant::now() < deadline,
                    "{actual:?}, not {expected:?}"
                );
                tokio::task::yield_now().await;
            }
        }

        async fn stop(self) -> PathBuf {
            self.worker.stop().await.unwrap();
            self.actor.await.unwrap();
            self.dir
        }
    }

    fn open_db(dir: &std::path::Path) -> (TaskDb, Vec<StoredTask>) {
        let key = WorkerKey::open_or_create(&dir.join("key"), &Default::default()).unwrap();
        TaskDb::open(&dir.join("tasks"), &key, Arc::new(|_, _| {})).unwrap()
    }

    /// Returns `id state assigned` for each stored task.
    fn on_disk(dir: &std::path::Path) -> Vec<String> {
        let (_, stored) = open_db(dir);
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

    /// Returns a change that assigns a new task with desired state RUNNING.
    fn put_running(id: &str) -> AssignmentChange {
        put(task(id, TaskState::Running, TaskState::Assigned))
    }

    fn secret(id: &str, action: AssignmentAction) -> AssignmentChange {
        change(
            Item::Secret(Secret {
                id: id.to_owned(),
                ..Default::default()
            }),
            action,
        )
    }

    fn config(id: &str, action: AssignmentAction) -> AssignmentChange {
        change(
            Item::Config(Config {
                id: id.to_owned(),
                ..Default::default()
            }),
            action,
        )
    }

    #[tokio::test]
    async fn complete_set_replaces_all_assignments() {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Fixture::start(dir.path());
        fixture
            .assign_complete(vec![
                put_running("a"),
                put_running("b"),
                secret("s1", Update),
                config("c1", Update),
            ])
            .await;
        fixture.wait_for_states(&["a Running", "b Running"]).await;
        fixture
            .assign_complete(vec![
                put_running("b"),
                put_running("c"),
                secret("s2", Update),
            ])
            .await;
        fixture.wait_for_states(&["b Running", "c Running"]).await;
        let (secrets, configs, _) = fixture.dependencies.ids();
        assert_eq!((secrets, configs), (vec!["s2".to_owned()], vec![]));
        let log = fixture.executor.take_log();
        assert!(log.contains(&"remove a".to_owned()), "{log:?}");
        assert!(
            !log.contains(&"update b".to_owned()),
            "nothing new for b: {log:?}"
        );
        // A change without an item is ignored, so this set removes everything.
        fixture
            .assign_complete(vec![AssignmentChange::default()])
            .await;
        fixture.wait_for_states(&[]).await;
        let dir_path = fixture.stop().await;
        assert!(on_disk(&dir_path).is_empty());
    }

    #[tokio::test]
    async fn incremental_sets_add_and_remove() {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Fixture::start(dir.path());
        fixture.assign_complete(vec![]).await;
        fixture
            .assign_incremental(vec![
                put_running("a"),
                put_running("b"),
                remove("unknown"),
                secret("s1", Update),
                secret("unknown", Remove),
            ])
            .await;
        fixture.wait_for_states(&["a Running", "b Running"]).await;
        fixture
            .assign_incremental(vec![
                put(task("a", TaskState::Shutdown, TaskState::Running)),
                remove("b"),
                // Within a list the last change wins.
                remove("c"),
                put_running("c"),
                put_running("d"),
                remove("d"),
                secret("s1", Remove),
                config("c1", Update),
            ])
            .await;
        fixture.wait_for_states(&["a Shutdown", "c Running"]).await;
        let (secrets, configs, _) = fixture.dependencies.ids();
        assert_eq!((secrets, configs), (vec![], vec!["c1".to_owned()]));
        // The desired state never moves backwards.
        fixture
            .assign_incremental(vec![put(task(
                "a",
                TaskState::Running,
                TaskState::Assigned,
            ))])
            .await;
        fixture.wait_for_states(&["a Shutdown", "c Running"]).await;
        let dir_path = fixture.stop().await;
        assert_eq!(
            on_disk(&dir_path),
            ["a Shutdown assigned", "c Running assigned"]
        );
    }

    #[tokio::test]
    async fn tasks_resume_with_stored_status() {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Fixture::start(dir.path());
        fixture
            .assign_complete(vec![put_running("a"), put_running("b")])
            .await;
        fixture.wait_for_states(&["a Running", "b Running"]).await;
        fixture.executor.exit("b");
        fixture.wait_for_states(&["a Running", "b Complete"]).await;
        fixture.stop().await;

        let fixture = Fixture::start(dir.path());
        fixture.wait_for_states(&["a Running", "b Complete"]).await;
        assert!(
            fixture.executor.take_log().is_empty(),
            "nothing is started twice"
        );
        fixture
            .assign_complete(vec![put_running("a"), put_running("b")])
            .await;
        fixture.executor.exit("a");
        fixture.wait_for_states(&["a Complete", "b Complete"]).await;
        // The only executor call is `retain`, which follows every complete set.
        assert_eq!(fixture.executor.take_log(), ["retain a b"]);
        fixture.stop().await;
    }

    #[tokio::test]
    async fn removal_survives_restart_and_reassignment() {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Fixture::start(dir.path());
        fixture.assign_complete(vec![put_running("a")]).await;
        fixture.wait_for_states(&["a Running"]).await;
        fixture
            .executor
            .removals_hang
            .store(true, Ordering::Release);
        fixture.assign_complete(vec![]).await;
        fixture.wait_for_states(&[]).await;
        let path = fixture.stop().await;
        assert_eq!(on_disk(&path), ["a Running unassigned"]);

        // A restarted agent resumes the removal. The task is assigned again before that ends.
        let executor = TestExecutor::new();
        executor.removals_hang.store(true, Ordering::Release);
        let fixture = Fixture::start_with(dir.path(), executor);
        fixture.wait_for_states(&[]).await;
        fixture.assign_complete(vec![put_running("a")]).await;
        assert_eq!(fixture.executor.take_log(), ["retain a"]);
        let path = fixture.stop().await;
        assert_eq!(
            on_disk(&path),
            ["a Running assigned"],
            "assigned again, not yet removed"
        );

        // If removals complete, a reassigned task starts again.
        let fixture = Fixture::start(dir.path());
        fixture.assign_complete(vec![]).await;
        fixture.wait_for_states(&[]).await;
        fixture.assign_complete(vec![put_running("a")]).await;
        fixture.wait_for_states(&["a Running"]).await;
        fixture.stop().await;
    }

    #[tokio::test]
    async fn leaving_removes_everything() {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Fixture::start(dir.path());
        fixture
            .assign_complete(vec![put_running("a"), put_running("b")])
            .await;
        fixture.wait_for_states(&["a Running", "b Running"]).await;
        let tasks_left = fixture.worker.leave(Duration::from_secs(60)).await.unwrap();
        assert_eq!(tasks_left, 0);
        let rejected = fixture
            .worker
            .assign(AssignmentKind::Complete, vec![put_running("c")])
            .await;
        assert!(rejected.is_err(), "a leaving node accepts no assignments");
        fixture.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn leave_times_out() {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Fixture::start(dir.path());
        fixture
            .assign_complete(vec![put_running("a"), put_running("b")])
            .await;
        fixture.wait_for_states(&["a Running", "b Running"]).await;
        fixture
            .executor
            .removals_hang
            .store(true, Ordering::Release);
        let tasks_left = fixture.worker.leave(Duration::from_secs(60)).await.unwrap();
        assert_eq!(tasks_left, 2);
        fixture.stop().await;
    }

    #[tokio::test]
    async fn driver_panic_fails_only_its_task() {
        let dir = tempfile::tempdir().unwrap();
        let executor = TestExecutor::new();
        *executor.panicking_task.lock() = Some("bad".to_owned());
        let fixture = Fixture::start_with(dir.path(), executor);
        fixture
            .assign_complete(vec![put_running("bad"), put_running("good")])
            .await;
        // The driver is restarted a few times and then dropped.
        fixture.wait_for_states(&["good Running"]).await;
        let path = fixture.stop().await;
        assert_eq!(
            on_disk(&path),
            ["bad Failed assigned", "good Running assigned"]
        );
    }

    #[cfg(feature = "failpoints")]
    mod failpoints {
        use super::*;

        #[tokio::test]
        async fn tasks_stop_even_if_disk_is_full() {
            let scenario = fail::FailScenario::setup();
            let dir = tempfile::tempdir().unwrap();
            let fixture = Fixture::start(dir.path());
            fixture
                .assign_complete(vec![put_running("a"), put_running("b"), put_running("c")])
                .await;
            fixture
                .wait_for_states(&["a Running", "b Running", "c Running"])
                .await;
            fail::cfg("tasks::write", "return").unwrap();
            let stopped = put(task("a", TaskState::Shutdown, TaskState::Running));
            let changes = vec![stopped, remove("b"), put_running("d")];
            let result = fixture
                .worker
                .assign(AssignmentKind::Incremental, changes)
                .await;
            assert!(matches!(result, Err(WorkerError::Db(_))));
            fixture
                .wait_for_states(&["a Shutdown", "b Shutdown", "c Running"])
                .await;

            fail::remove("tasks::write");
            let stopped = put(task("a", TaskState::Shutdown, TaskState::Running));
            fixture
                .assign_complete(vec![stopped, put_running("c")])
                .await;
            fixture.wait_for_states(&["a Shutdown", "c Running"]).await;
            let (_, stored) = open_db(&fixture.stop().await);
            let stopped = stored.iter().find(|stored| stored.task.id == "a").unwrap();
            assert_eq!(stopped.task.desired_state(), TaskState::Shutdown);
            scenario.teardown();
        }
    }
}
