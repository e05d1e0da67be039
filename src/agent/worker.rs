//! Turns assignments into running task drivers.
//!
//! One actor owns the set of tasks. Each assignment message is applied in this order: dependencies, then
//! the database (one synced write), then the drivers. Nothing begins by a message that is not on the disk; what is
//! to end does so all the same, since it may be what fills the disk.
//! Removals run beside everything else; a task is forgotten only after nothing of it is left, so that an
//! agent killed in the middle goes on removing when it is back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::{AbortHandle, JoinHandle, JoinSet};

use super::db::{Assignments, DbError, StoredTask, TaskDb};
use super::dependencies::Dependencies;
use super::exec::Executor;
use super::reporter::Reporter;
use super::task::driver::{StatusSink, TaskHandle};
use crate::api::types::assignment::Item;
use crate::api::types::assignment_change::AssignmentAction;
use crate::api::types::{Assignment, AssignmentChange, Task, TaskState, TaskStatus};

/// Requests waiting for the actor; sessions make one at a time.
const REQUESTS_MAX: usize = 16;

/// A driver that panics once more than this is not started again before the agent is.
const PANICS_MAX: u32 = 2;

/// Whether a list is everything or a difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListKind {
    Complete,
    Incremental,
}

/// The worker is gone or could not store what it was given.
#[derive(Debug, Clone, thiserror::Error)]
pub enum WorkerError {
    #[error("the worker has stopped")]
    Stopped,
    #[error("cannot take assignments: {0}")]
    Db(#[from] DbError),
}

/// What leaving achieved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Left {
    /// Nothing of any task is left on this node.
    Clean,
    /// This many tasks could not be removed in time.
    Remaining(usize),
}

/// What a session asks of whatever carries out a node's assignments.
pub(crate) enum Request {
    Assign {
        kind: ListKind,
        changes: Vec<AssignmentChange>,
        reply: oneshot::Sender<Result<(), WorkerError>>,
    },
    Statuses(oneshot::Sender<Vec<(String, TaskStatus)>>),
    Tasks(oneshot::Sender<Vec<Arc<Task>>>),
    Leave {
        timeout: Duration,
        reply: oneshot::Sender<Left>,
    },
    Stop(oneshot::Sender<()>),
}

/// Talks to the actor.
#[derive(Clone)]
pub struct Worker {
    requests: mpsc::Sender<Request>,
}

impl Worker {
    /// Starts the tasks of an earlier run and then waits for assignments.
    pub fn start(
        db: TaskDb,
        stored: Vec<StoredTask>,
        executor: Arc<dyn Executor>,
        dependencies: Arc<Dependencies>,
        reporter: Arc<Reporter>,
    ) -> (Worker, JoinHandle<()>) {
        let (worker, inbox) = Worker::channel();
        let db = Arc::new(db);
        let mut actor = Actor {
            sink: Arc::new(DbSink(db.clone())),
            db,
            executor,
            dependencies,
            reporter,
            tasks: BTreeMap::new(),
            ended: JoinSet::new(),
            leaving: false,
        };
        let join = tokio::spawn(async move {
            actor.resume(stored);
            actor.run(inbox).await;
            // Closing the database waits for the disk.
            let closed = tokio::task::spawn_blocking(move || drop(actor)).await;
            if closed.is_err() {
                tracing::error!("closing the task database panicked");
            }
        });
        (worker, join)
    }

    /// A worker whose requests are answered by whoever reads them.
    pub(crate) fn channel() -> (Worker, mpsc::Receiver<Request>) {
        let (requests, inbox) = mpsc::channel(REQUESTS_MAX);
        (Worker { requests }, inbox)
    }

    /// Applies a list. Dropping the future does not stop a list halfway.
    pub async fn assign(
        &self,
        kind: ListKind,
        changes: Vec<AssignmentChange>,
    ) -> Result<(), WorkerError> {
        let request = |reply| Request::Assign {
            kind,
            changes,
            reply,
        };
        self.ask(request).await?
    }

    /// The current status of every task.
    pub async fn statuses(&self) -> Result<Vec<(String, TaskStatus)>, WorkerError> {
        self.ask(Request::Statuses).await
    }

    /// Returns the tasks that may have logs on this node.
    pub async fn tasks(&self) -> Result<Vec<Arc<Task>>, WorkerError> {
        self.ask(Request::Tasks).await
    }

    /// Removes all tasks, and waits for that at most this long.
    pub async fn leave(&self, timeout: Duration) -> Result<Left, WorkerError> {
        self.ask(|reply| Request::Leave { timeout, reply }).await
    }

    /// Ends all drivers, leaves the workloads running, and ends the actor.
    pub async fn stop(&self) -> Result<(), WorkerError> {
        self.ask(Request::Stop).await
    }

    async fn ask<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> Request,
    ) -> Result<T, WorkerError> {
        let (reply, answer) = oneshot::channel();
        self.requests
            .send(request(reply))
            .await
            .map_err(|_| WorkerError::Stopped)?;
        answer.await.map_err(|_| WorkerError::Stopped)
    }
}

/// Statuses go to the database first, which hands them to the reporter.
struct DbSink(Arc<TaskDb>);

impl StatusSink for DbSink {
    fn put(&self, task_id: &str, status: TaskStatus) {
        self.0.put_status(task_id, status);
    }
}

struct Entry {
    handle: TaskHandle,
    driver: AbortHandle,
    /// How often the driver has panicked.
    panics: u32,
    /// The task is being removed; if it is assigned again meanwhile, it starts anew afterwards.
    removing: bool,
    next: Option<Arc<Task>>,
}

struct Actor {
    db: Arc<TaskDb>,
    sink: Arc<dyn StatusSink>,
    executor: Arc<dyn Executor>,
    dependencies: Arc<Dependencies>,
    reporter: Arc<Reporter>,
    tasks: BTreeMap<String, Entry>,
    /// Drivers; yields the ID of each that has ended, and whether it panicked.
    ended: JoinSet<(String, bool)>,
    /// The node leaves: no assignment counts any more.
    leaving: bool,
}

impl Actor {
    /// Goes on with what an earlier run left.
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
                Some(ended) = self.ended.join_next() => self.driver_ended(ended).await,
                request = inbox.recv() => match request {
                    None => return self.close_all().await,
                    Some(Request::Stop(reply)) => {
                        self.close_all().await;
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
        kind: ListKind,
        changes: Vec<AssignmentChange>,
    ) -> Result<(), WorkerError> {
        if self.leaving {
            return Err(WorkerError::Stopped);
        }
        match kind {
            ListKind::Complete => self.dependencies.replace(&changes),
            ListKind::Incremental => self.dependencies.update(&changes),
        }
        let (updates, mut removals) = split(changes);
        if kind == ListKind::Complete {
            let unlisted = self.tasks.keys().filter(|id| !updates.contains_key(*id));
            removals.extend(unlisted.cloned());
        }
        removals.retain(|id| self.tasks.get(id).is_some_and(|entry| !entry.removing));
        let put: Vec<Arc<Task>> = updates
            .into_values()
            .filter(|task| self.says_something(task))
            .collect();
        let stored = self.db.assign(Assignments {
            put: put.clone(),
            unassign: removals.iter().cloned().collect(),
        });
        if let Err(error) = stored.await {
            self.refuse(&put, &error);
            self.stop_unstored(&put, &removals);
            return Err(error.into());
        }
        for task in put {
            self.put(task);
        }
        for id in &removals {
            self.start_removal(id);
        }
        if kind == ListKind::Complete {
            let ids: BTreeSet<String> = self.tasks.keys().cloned().collect();
            self.executor.retain(ids).await;
        }
        Ok(())
    }

    /// Gives new tasks back that cannot be stored. Without a word of them the managers would wait for ever.
    fn refuse(&self, tasks: &[Arc<Task>], error: &DbError) {
        for task in tasks {
            let status = task.status.clone().unwrap_or_default();
            if self.tasks.contains_key(&task.id) || status.state > TaskState::Assigned as i32 {
                continue;
            }
            let refused = TaskStatus {
                state: TaskState::Rejected as i32,
                message: "not taken by this node".to_owned(),
                err: error.to_string(),
                timestamp: Some(crate::api::time::now()),
                ..status
            };
            self.reporter.put(&task.id, &refused);
        }
    }

    /// Stops what is to end although that cannot be stored. What is left of a removed task goes with the first list
    /// that can be; an agent that starts again before finds that the program has ended.
    fn stop_unstored(&self, updates: &[Arc<Task>], removals: &BTreeSet<String>) {
        let shutdown = TaskState::Shutdown as i32;
        for task in updates.iter().filter(|task| task.desired_state >= shutdown) {
            if let Some(entry) = self.tasks.get(&task.id) {
                entry.handle.update(task.clone());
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

    /// Whether a listed task is unknown here or differs from what is known.
    fn says_something(&self, task: &Task) -> bool {
        match self.tasks.get(&task.id) {
            Some(entry) if !entry.removing => {
                super::task::machine::is_update(&entry.handle.task(), task)
            }
            _ => true,
        }
    }

    fn put(&mut self, task: Arc<Task>) {
        match self.tasks.get_mut(&task.id) {
            Some(entry) if entry.removing => entry.next = Some(task),
            Some(entry) => {
                entry.handle.update(task);
            }
            None => {
                // It may have been refused before, and that not been told yet.
                self.reporter.forget(&task.id);
                self.spawn(task);
            }
        }
    }

    fn spawn(&mut self, task: Arc<Task>) {
        let id = task.id.clone();
        let (handle, join) = TaskHandle::spawn(task, self.executor.clone(), self.sink.clone());
        let entry = Entry {
            handle,
            driver: join.abort_handle(),
            panics: 0,
            removing: false,
            next: None,
        };
        self.tasks.insert(id.clone(), entry);
        self.ended.spawn(async move {
            let panicked = join.await.is_err_and(|error| error.is_panic());
            (id, panicked)
        });
    }

    fn start_removal(&mut self, id: &str) {
        if let Some(entry) = self.tasks.get_mut(id) {
            entry.removing = true;
            entry.next = None;
            entry.handle.remove();
        }
        self.reporter.forget(id);
    }

    /// A driver ended: its task is removed, or it panicked.
    async fn driver_ended(&mut self, ended: Result<(String, bool), tokio::task::JoinError>) {
        let Ok((id, panicked)) = ended else { return };
        let Some(entry) = self.tasks.remove(&id) else {
            return;
        };
        if panicked {
            self.restart_after_panic(&id, entry);
            return;
        }
        if !entry.removing {
            return;
        }
        if let Err(error) = self.db.delete(vec![id.clone()]).await {
            // The next start removes it again, which is harmless.
            tracing::warn!(task = %id, %error, "cannot forget a removed task");
        }
        self.reporter.forget(&id);
        if let Some(task) = entry.next {
            let again = Assignments {
                put: vec![task.clone()],
                unassign: Vec::new(),
            };
            match self.db.assign(again).await {
                Ok(()) => self.spawn(task),
                Err(error) => {
                    tracing::error!(task = %id, %error, "cannot store a task that came back")
                }
            }
        }
    }

    /// A panic in a driver is a bug; the task fails for it and the node goes on.
    fn restart_after_panic(&mut self, id: &str, entry: Entry) {
        tracing::error!(task = %id, "the driver of a task panicked; the task counts as failed");
        let mut task = Task::clone(&entry.handle.task());
        let mut status = entry.handle.status();
        if status.state <= TaskState::Running as i32 {
            status.state = TaskState::Failed as i32;
            status.err = "internal error of the agent".to_owned();
            status.timestamp = Some(crate::api::time::now());
            self.db.put_status(id, status.clone());
        }
        task.status = Some(status);
        if entry.panics >= PANICS_MAX {
            return;
        }
        self.spawn(Arc::new(task));
        if let Some(again) = self.tasks.get_mut(id) {
            again.panics = entry.panics + 1;
        }
        if entry.removing {
            self.start_removal(id);
        }
    }

    fn statuses(&self) -> Vec<(String, TaskStatus)> {
        self.tasks
            .iter()
            .filter(|(_, entry)| !entry.removing)
            .map(|(id, entry)| (id.clone(), entry.handle.status()))
            .collect()
    }

    async fn leave(&mut self, timeout: Duration) -> Left {
        if let Err(error) = self.assign(ListKind::Complete, Vec::new()).await {
            tracing::warn!(%error, "cannot store that all tasks go");
            let ids: Vec<String> = self.tasks.keys().cloned().collect();
            ids.iter().for_each(|id| self.start_removal(id));
        }
        self.leaving = true;
        let all_gone = async {
            while !self.tasks.is_empty() {
                match self.ended.join_next().await {
                    Some(ended) => self.driver_ended(ended).await,
                    None => return,
                }
            }
        };
        // What is left then is counted below.
        let _ = tokio::time::timeout(timeout, all_gone).await;
        match self.tasks.len() {
            0 => Left::Clean,
            remaining => Left::Remaining(remaining),
        }
    }

    /// Ends all drivers; those that are removing a task go on with it after the next start.
    async fn close_all(&mut self) {
        for entry in self.tasks.values() {
            if entry.removing {
                entry.driver.abort();
            } else {
                entry.handle.close();
            }
        }
        while self.ended.join_next().await.is_some() {}
        self.tasks.clear();
    }
}

/// Tasks to have (by ID, the last one wins) and tasks to remove.
pub(crate) fn split(
    changes: Vec<AssignmentChange>,
) -> (BTreeMap<String, Arc<Task>>, BTreeSet<String>) {
    let mut updates = BTreeMap::new();
    let mut removals = BTreeSet::new();
    for change in changes {
        let Some(Assignment {
            item: Some(Item::Task(task)),
        }) = change.assignment
        else {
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

    use super::*;
    use crate::agent::key::WorkerKey;
    use crate::agent::testutil::{Shared, TestExecutor, change, put, remove, task};
    use crate::api::types::{Config, Secret};

    /// A worker on a directory that outlives it.
    struct Bench {
        dir: PathBuf,
        executor: Arc<TestExecutor>,
        dependencies: Arc<Dependencies>,
        worker: Worker,
        actor: JoinHandle<()>,
    }

    impl Bench {
        fn start(dir: &std::path::Path) -> Bench {
            Bench::start_with(dir, TestExecutor::new())
        }

        fn start_with(dir: &std::path::Path, executor: Arc<TestExecutor>) -> Bench {
            let (db, stored) = open_db(dir);
            let dependencies = Dependencies::new();
            let (worker, actor) = Worker::start(
                db,
                stored,
                Arc::new(Shared(executor.clone())),
                dependencies.clone(),
                Reporter::new(),
            );
            Bench {
                dir: dir.to_owned(),
                executor,
                dependencies,
                worker,
                actor,
            }
        }

        async fn complete(&self, changes: Vec<AssignmentChange>) {
            self.worker
                .assign(ListKind::Complete, changes)
                .await
                .unwrap();
        }

        async fn incremental(&self, changes: Vec<AssignmentChange>) {
            self.worker
                .assign(ListKind::Incremental, changes)
                .await
                .unwrap();
        }

        /// `id state` of every task, once they are as expected.
        async fn expect(&self, expected: &[&str]) {
            let deadline = std::time::Instant::now() + Duration::from_secs(30);
            loop {
                let statuses = self.worker.statuses().await.unwrap();
                let seen: Vec<String> = statuses
                    .iter()
                    .map(|(id, status)| format!("{id} {}", status.state))
                    .collect();
                if seen == expected {
                    return;
                }
                assert!(
                    std::time::Instant::now() < deadline,
                    "{seen:?}, not {expected:?}"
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

    /// What is on the disk: `id state assigned` per task.
    fn on_disk(dir: &std::path::Path) -> Vec<String> {
        let (_, stored) = open_db(dir);
        stored
            .iter()
            .map(|stored| {
                let state = stored.task.status.as_ref().unwrap().state;
                format!("{} {state} {}", stored.task.id, stored.assigned)
            })
            .collect()
    }

    fn runs(id: &str) -> AssignmentChange {
        put(task(id, TaskState::Running, TaskState::Assigned))
    }

    fn secret(id: &str, update: bool) -> AssignmentChange {
        change(
            Item::Secret(Secret {
                id: id.to_owned(),
                ..Default::default()
            }),
            update,
        )
    }

    fn config(id: &str, update: bool) -> AssignmentChange {
        change(
            Item::Config(Config {
                id: id.to_owned(),
                ..Default::default()
            }),
            update,
        )
    }

    #[tokio::test]
    async fn complete_lists_replace_everything() {
        let dir = tempfile::tempdir().unwrap();
        let bench = Bench::start(dir.path());
        bench
            .complete(vec![
                runs("a"),
                runs("b"),
                secret("s1", true),
                config("c1", true),
            ])
            .await;
        bench.expect(&["a 512", "b 512"]).await;
        bench
            .complete(vec![runs("b"), runs("c"), secret("s2", true)])
            .await;
        bench.expect(&["b 512", "c 512"]).await;
        let (secrets, configs, _) = bench.dependencies.ids();
        assert_eq!((secrets, configs), (vec!["s2".to_owned()], vec![]));
        let log = bench.executor.taken_log();
        assert!(log.contains(&"remove a".to_owned()), "{log:?}");
        assert!(
            !log.contains(&"update b".to_owned()),
            "nothing new for b: {log:?}"
        );
        // Empty, and with changes that say nothing.
        bench.complete(vec![AssignmentChange::default()]).await;
        bench.expect(&[]).await;
        let dir_path = bench.stop().await;
        assert!(on_disk(&dir_path).is_empty());
    }

    #[tokio::test]
    async fn differences_add_and_remove() {
        let dir = tempfile::tempdir().unwrap();
        let bench = Bench::start(dir.path());
        bench.complete(vec![]).await;
        bench
            .incremental(vec![
                runs("a"),
                runs("b"),
                remove("unknown"),
                secret("s1", true),
                secret("unknown", false),
            ])
            .await;
        bench.expect(&["a 512", "b 512"]).await;
        bench
            .incremental(vec![
                put(task("a", TaskState::Shutdown, TaskState::Running)),
                remove("b"),
                // Within a list the last change wins.
                remove("c"),
                runs("c"),
                runs("d"),
                remove("d"),
                secret("s1", false),
                config("c1", true),
            ])
            .await;
        bench.expect(&["a 640", "c 512"]).await;
        let (secrets, configs, _) = bench.dependencies.ids();
        assert_eq!((secrets, configs), (vec![], vec!["c1".to_owned()]));
        // A desired state never goes back.
        bench
            .incremental(vec![put(task(
                "a",
                TaskState::Running,
                TaskState::Assigned,
            ))])
            .await;
        bench.expect(&["a 640", "c 512"]).await;
        let dir_path = bench.stop().await;
        assert_eq!(on_disk(&dir_path), ["a 640 true", "c 512 true"]);
    }

    #[tokio::test]
    async fn tasks_go_on_with_their_stored_status() {
        let dir = tempfile::tempdir().unwrap();
        let bench = Bench::start(dir.path());
        bench.complete(vec![runs("a"), runs("b")]).await;
        bench.expect(&["a 512", "b 512"]).await;
        bench.executor.exit("b");
        bench.expect(&["a 512", "b 576"]).await;
        bench.stop().await;

        let bench = Bench::start(dir.path());
        bench.expect(&["a 512", "b 576"]).await;
        assert!(
            bench.executor.taken_log().is_empty(),
            "nothing is started twice"
        );
        bench.complete(vec![runs("a"), runs("b")]).await;
        bench.executor.exit("a");
        bench.expect(&["a 576", "b 576"]).await;
        assert_eq!(bench.executor.taken_log(), ["retain a b"]);
        bench.stop().await;
    }

    /// A removal that was under way is finished after a restart, and the task may come back meanwhile.
    #[tokio::test]
    async fn removals_survive_a_restart_and_tasks_may_come_back() {
        let dir = tempfile::tempdir().unwrap();
        let bench = Bench::start(dir.path());
        bench.complete(vec![runs("a")]).await;
        bench.expect(&["a 512"]).await;
        bench.executor.stuck.store(true, Ordering::Release);
        bench.complete(vec![]).await;
        bench.expect(&[]).await;
        let path = bench.stop().await;
        assert_eq!(on_disk(&path), ["a 512 false"]);

        let executor = TestExecutor::new();
        executor.stuck.store(true, Ordering::Release);
        let bench = Bench::start_with(dir.path(), executor);
        bench.expect(&[]).await;
        bench.complete(vec![runs("a")]).await;
        assert_eq!(bench.executor.taken_log(), ["retain a"]);
        let path = bench.stop().await;
        assert_eq!(
            on_disk(&path),
            ["a 512 true"],
            "assigned again, not yet removed"
        );

        let bench = Bench::start(dir.path());
        bench.complete(vec![]).await;
        bench.expect(&[]).await;
        bench.complete(vec![runs("a")]).await;
        bench.expect(&["a 512"]).await;
        bench.stop().await;
    }

    #[tokio::test]
    async fn leaving_removes_everything() {
        let dir = tempfile::tempdir().unwrap();
        let bench = Bench::start(dir.path());
        bench.complete(vec![runs("a"), runs("b")]).await;
        bench.expect(&["a 512", "b 512"]).await;
        let left = bench.worker.leave(Duration::from_secs(60)).await.unwrap();
        assert_eq!(left, Left::Clean);
        let refused = bench
            .worker
            .assign(ListKind::Complete, vec![runs("c")])
            .await;
        assert!(refused.is_err(), "a node that leaves takes nothing more");
        bench.stop().await;
    }

    #[tokio::test(start_paused = true)]
    async fn leaving_does_not_wait_for_ever() {
        let dir = tempfile::tempdir().unwrap();
        let bench = Bench::start(dir.path());
        bench.complete(vec![runs("a"), runs("b")]).await;
        bench.expect(&["a 512", "b 512"]).await;
        bench.executor.stuck.store(true, Ordering::Release);
        let left = bench.worker.leave(Duration::from_secs(60)).await.unwrap();
        assert_eq!(left, Left::Remaining(2));
        bench.stop().await;
    }

    #[tokio::test]
    async fn a_panic_fails_its_task_only() {
        let dir = tempfile::tempdir().unwrap();
        let executor = TestExecutor::new();
        *executor.panicking.lock() = Some("bad".to_owned());
        let bench = Bench::start_with(dir.path(), executor);
        bench.complete(vec![runs("bad"), runs("good")]).await;
        // Tried a few times, then left out until the next start.
        bench.expect(&["good 512"]).await;
        let path = bench.stop().await;
        assert_eq!(on_disk(&path), ["bad 704 true", "good 512 true"]);
    }

    #[cfg(feature = "failpoints")]
    mod failpoints {
        use super::*;

        #[tokio::test]
        async fn what_is_to_end_ends_although_the_disk_is_full() {
            let scenario = fail::FailScenario::setup();
            let dir = tempfile::tempdir().unwrap();
            let bench = Bench::start(dir.path());
            bench.complete(vec![runs("a"), runs("b"), runs("c")]).await;
            bench.expect(&["a 512", "b 512", "c 512"]).await;
            fail::cfg("tasks::write", "return").unwrap();
            let stopped = put(task("a", TaskState::Shutdown, TaskState::Running));
            let changes = vec![stopped, remove("b"), runs("d")];
            let taken = bench.worker.assign(ListKind::Incremental, changes).await;
            assert!(matches!(taken, Err(WorkerError::Db(_))));
            bench.expect(&["a 640", "b 640", "c 512"]).await;

            fail::remove("tasks::write");
            let stopped = put(task("a", TaskState::Shutdown, TaskState::Running));
            bench.complete(vec![stopped, runs("c")]).await;
            bench.expect(&["a 640", "c 512"]).await;
            bench.stop().await;
            scenario.teardown();
        }
    }
}
