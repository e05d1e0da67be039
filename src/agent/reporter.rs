//! Tells the managers what became of the tasks.
//!
//! For each task only the newest status counts; it is sent until a manager has taken it. What was taken is
//! not sent again, except after a new registration, when the worker hands over the status of every task
//! anew. One status per call, as Docker Engines do it; when many wait, several per call.
//!
//! [`Pending`] is the pure part; [`Reporter`] sends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{Notify, watch};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::api::types::dispatcher_client::DispatcherClient;
use crate::api::types::update_task_status_request::TaskStatusUpdate;
use crate::api::types::{TaskStatus, UpdateTaskStatusRequest};

/// Statuses per call at most (spec 08, "Do better" 25).
const BATCH_MAX: usize = 1024;
/// Bytes of the statuses of one call at most, unless a single one has more. Managers refuse calls of more than 4 MiB,
/// and the reason why a task failed may quote its spec.
const BATCH_BYTES_MAX: usize = 1024 * 1024;
/// Up to this many waiting statuses go one by one, as Docker Engines send them.
const SINGLE_MAX: usize = 8;
/// A manager that has not taken a report by then has failed.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The statuses that wait to be sent, and those that were taken in this session.
#[derive(Debug, Default)]
pub struct Pending {
    waiting: BTreeMap<String, TaskStatus>,
    taken: BTreeMap<String, TaskStatus>,
    /// Task after which the next call begins, so that no task starves.
    cursor: String,
}

impl Pending {
    /// Takes a status in, unless it says nothing new or is behind a newer one.
    pub fn put(&mut self, id: &str, status: TaskStatus) {
        let newest = self.waiting.get(id).or_else(|| self.taken.get(id));
        if newest.is_some_and(|newest| newest.state > status.state || *newest == status) {
            return;
        }
        self.waiting.insert(id.to_owned(), status);
    }

    /// A new registration: everything is worth sending again.
    pub fn start_over(&mut self, statuses: impl IntoIterator<Item = (String, TaskStatus)>) {
        self.taken.clear();
        for (id, status) in statuses {
            self.put(&id, status);
        }
    }

    /// Forgets a task that is gone.
    pub fn forget(&mut self, id: &str) {
        self.waiting.remove(id);
        self.taken.remove(id);
    }

    /// What the next call carries; empty if nothing waits.
    pub fn next_call(&mut self) -> Vec<(String, TaskStatus)> {
        let count = if self.waiting.len() > SINGLE_MAX {
            BATCH_MAX
        } else {
            1
        };
        self.next(count)
    }

    /// Up to `count` waiting statuses that fit into one call, beginning after those that went last.
    fn next(&mut self, count: usize) -> Vec<(String, TaskStatus)> {
        use std::ops::Bound::{Excluded, Unbounded};
        let after = self
            .waiting
            .range::<str, _>((Excluded(self.cursor.as_str()), Unbounded));
        let mut bytes = 0;
        let fits = |(id, status): &(&String, &TaskStatus)| {
            let is_first = bytes == 0;
            bytes += id.len() + status.encoded_len();
            is_first || bytes <= BATCH_BYTES_MAX
        };
        let call: Vec<(String, TaskStatus)> = after
            .chain(self.waiting.iter())
            .take(count.min(self.waiting.len()))
            .take_while(fits)
            .map(|(id, status)| (id.clone(), status.clone()))
            .collect();
        if let Some((last, _)) = call.last() {
            self.cursor.clone_from(last);
        }
        call
    }

    /// A manager took these.
    pub fn taken(&mut self, call: Vec<(String, TaskStatus)>) {
        for (id, status) in call {
            if self.waiting.get(&id) == Some(&status) {
                self.waiting.remove(&id);
            }
            self.taken.insert(id, status);
        }
    }

    /// The managers do not want to hear of these.
    pub fn unwanted(&mut self, call: &[(String, TaskStatus)]) {
        for (id, status) in call {
            if self.waiting.get(id) == Some(status) {
                self.waiting.remove(id);
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

/// One registration to report through.
#[derive(Clone)]
pub struct ReportChannel {
    pub client: DispatcherClient<Channel>,
    pub session_id: String,
    /// Told why reports fail, which ends the session.
    pub failed: tokio::sync::mpsc::Sender<Status>,
}

/// Sends statuses through whatever session there is.
pub struct Reporter {
    pending: Mutex<Pending>,
    wake: Notify,
    channel: watch::Sender<Option<ReportChannel>>,
}

impl Reporter {
    pub fn new() -> Arc<Reporter> {
        Arc::new(Reporter {
            pending: Mutex::default(),
            wake: Notify::new(),
            channel: watch::Sender::new(None),
        })
    }

    /// A task has a new status.
    pub fn put(&self, id: &str, status: &TaskStatus) {
        let mut status = status.clone();
        // Only managers fill these in.
        status.applied_by.clear();
        status.applied_at = None;
        self.pending.lock().put(id, status);
        self.wake.notify_one();
    }

    /// A task is gone from this node.
    pub fn forget(&self, id: &str) {
        self.pending.lock().forget(id);
    }

    /// A registration succeeded: report everything through it.
    pub fn session_started(&self, channel: ReportChannel, statuses: Vec<(String, TaskStatus)>) {
        self.pending.lock().start_over(statuses);
        self.channel.send_replace(Some(channel));
        self.wake.notify_one();
    }

    /// The session ended; reports wait for the next one.
    pub fn session_ended(&self) {
        self.channel.send_replace(None);
    }

    /// Sends for ever.
    pub async fn run(&self) {
        let mut channel = self.channel.subscribe();
        loop {
            let Some(current) = channel.borrow_and_update().clone() else {
                if channel.changed().await.is_err() {
                    return;
                }
                continue;
            };
            tokio::select! {
                biased;
                changed = channel.changed() => if changed.is_err() { return },
                () = self.send_all(current) => {}
            }
        }
    }

    /// Sends until the session fails.
    async fn send_all(&self, mut channel: ReportChannel) {
        loop {
            let call = self.pending.lock().next_call();
            if call.is_empty() {
                self.wake.notified().await;
                continue;
            }
            if let Err(status) = self.send(&mut channel, call).await {
                // The session may be ending for another reason already.
                let _ = channel.failed.try_send(status);
                return std::future::pending().await;
            }
        }
    }

    /// Makes one call. An error is one that ends the session.
    async fn send(
        &self,
        channel: &mut ReportChannel,
        call: Vec<(String, TaskStatus)>,
    ) -> Result<(), Status> {
        match report(channel, &call).await {
            Ok(()) => self.pending.lock().taken(call),
            Err(status) if status.code() == Code::NotFound => self.pending.lock().unwanted(&call),
            // One of the tasks is not ours in the managers' eyes. Find out which, so that it does not
            // keep the others from being reported.
            Err(status) if status.code() == Code::PermissionDenied && call.len() > 1 => {
                for single in call {
                    Box::pin(self.send(channel, vec![single])).await?;
                }
            }
            Err(status) => {
                if status.code() == Code::PermissionDenied {
                    self.pending.lock().unwanted(&call);
                }
                return Err(status);
            }
        }
        Ok(())
    }
}

async fn report(channel: &mut ReportChannel, call: &[(String, TaskStatus)]) -> Result<(), Status> {
    let updates = call
        .iter()
        .map(|(id, status)| TaskStatusUpdate {
            task_id: id.clone(),
            status: Some(status.clone()),
        })
        .collect();
    let request = UpdateTaskStatusRequest {
        session_id: channel.session_id.clone(),
        updates,
    };
    match tokio::time::timeout(REPORT_TIMEOUT, channel.client.update_task_status(request)).await {
        Ok(answer) => answer.map(|_| ()),
        Err(_) => Err(Status::deadline_exceeded(
            "the manager did not take a status report in time",
        )),
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};
    use tokio::sync::mpsc;

    use super::*;
    use crate::agent::testutil::{Asked, FakeManager, Mood};
    use crate::api::types::TaskState;

    fn status(state: TaskState) -> TaskStatus {
        TaskStatus {
            state: state as i32,
            ..Default::default()
        }
    }

    fn states(call: &[(String, TaskStatus)]) -> Vec<(&str, i32)> {
        call.iter()
            .map(|(id, status)| (id.as_str(), status.state))
            .collect()
    }

    #[test]
    fn only_the_newest_status_counts() {
        let mut pending = Pending::default();
        pending.put("a", status(TaskState::Running));
        pending.put("a", status(TaskState::Starting));
        assert_eq!(states(&pending.next_call()), [("a", 512)]);
        pending.put("a", status(TaskState::Failed));
        let call = pending.next_call();
        assert_eq!(states(&call), [("a", 704)]);
        pending.taken(call);
        assert!(pending.is_empty());
        pending.put("a", status(TaskState::Failed));
        assert!(pending.is_empty(), "it was taken already");
        pending.start_over([("a".to_owned(), status(TaskState::Failed))]);
        assert_eq!(states(&pending.next_call()), [("a", 704)]);
        pending.forget("a");
        assert!(pending.is_empty());
    }

    #[test]
    fn a_status_that_came_during_a_call_is_sent_too() {
        let mut pending = Pending::default();
        pending.put("a", status(TaskState::Running));
        let call = pending.next_call();
        pending.put("a", status(TaskState::Failed));
        pending.taken(call);
        assert_eq!(states(&pending.next_call()), [("a", 704)]);
        pending.unwanted(&[("a".to_owned(), status(TaskState::Running))]);
        assert!(!pending.is_empty(), "another one is unwanted");
    }

    #[test]
    fn few_go_one_by_one_in_turn_and_many_together() {
        let mut pending = Pending::default();
        for id in ["a", "b", "c"] {
            pending.put(id, status(TaskState::Running));
        }
        let turns: Vec<String> = (0..4).map(|_| pending.next_call()[0].0.clone()).collect();
        assert_eq!(turns, ["a", "b", "c", "a"]);
        for n in 0..2000 {
            pending.put(&format!("t{n:04}"), status(TaskState::Running));
        }
        let call = pending.next_call();
        assert_eq!(call.len(), BATCH_MAX);
        let distinct: std::collections::BTreeSet<&str> =
            call.iter().map(|(id, _)| id.as_str()).collect();
        assert_eq!(distinct.len(), BATCH_MAX);
    }

    #[test]
    fn long_reasons_are_spread_over_several_calls() {
        let mut pending = Pending::default();
        for n in 0..100 {
            let rejected = TaskStatus {
                err: "x".repeat(100_000),
                ..status(TaskState::Rejected)
            };
            pending.put(&format!("t{n:02}"), rejected);
        }
        let mut taken = 0;
        while !pending.is_empty() {
            let call = pending.next_call();
            let bytes: usize = call.iter().map(|(_, status)| status.err.len()).sum();
            assert!(bytes > 0 && bytes <= BATCH_BYTES_MAX, "{bytes}");
            taken += call.len();
            pending.taken(call);
        }
        assert_eq!(taken, 100);
    }

    #[test]
    fn every_final_status_is_taken_once_however_often_calls_fail() {
        let mut random = StdRng::seed_from_u64(5);
        let mut pending = Pending::default();
        let steps = [
            TaskState::Preparing,
            TaskState::Starting,
            TaskState::Running,
            TaskState::Complete,
        ];
        let mut taken: BTreeMap<String, Vec<i32>> = BTreeMap::new();
        let mut moves: Vec<(usize, usize)> =
            (0..100).flat_map(|n| (0..4).map(move |s| (s, n))).collect();
        moves.sort_by_key(|(step, _)| *step);
        let mut queue = moves.into_iter();
        loop {
            for (step, n) in queue.by_ref().take(7) {
                pending.put(&format!("task-{n}"), status(steps[step]));
            }
            let call = pending.next_call();
            if call.is_empty() {
                break;
            }
            if random.random_bool(0.1) {
                continue;
            }
            for (id, status) in &call {
                taken.entry(id.clone()).or_default().push(status.state);
            }
            pending.taken(call);
        }
        assert_eq!(taken.len(), 100);
        for (id, states) in taken {
            assert_eq!(states.last(), Some(&(TaskState::Complete as i32)), "{id}");
            assert!(states.is_sorted_by(|a, b| a < b), "{id}: {states:?}");
        }
    }

    async fn connected() -> (
        Arc<Reporter>,
        FakeManager,
        mpsc::UnboundedReceiver<Asked>,
        ReportChannel,
        mpsc::Receiver<Status>,
    ) {
        let (manager, asked) = FakeManager::start();
        let (failed, failures) = mpsc::channel(1);
        let channel = ReportChannel {
            client: DispatcherClient::new(manager.channel().await),
            session_id: "s".to_owned(),
            failed,
        };
        let reporter = Reporter::new();
        let running = reporter.clone();
        tokio::spawn(async move { running.run().await });
        (reporter, manager, asked, channel, failures)
    }

    async fn next_report(asked: &mut mpsc::UnboundedReceiver<Asked>) -> Vec<(String, i32)> {
        match asked.recv().await {
            Some(Asked::Statuses(call)) => call
                .into_iter()
                .map(|(id, status)| (id, status.state))
                .collect(),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reports_wait_for_a_session_and_carry_nothing_of_the_managers() {
        let (reporter, _manager, mut asked, channel, _failures) = connected().await;
        let mut stored = status(TaskState::Running);
        stored.applied_by = "manager".to_owned();
        stored.applied_at = Some(Default::default());
        reporter.put("a", &stored);
        tokio::task::yield_now().await;
        assert!(asked.try_recv().is_err());
        reporter.session_started(channel, vec![("b".to_owned(), status(TaskState::Failed))]);
        assert_eq!(next_report(&mut asked).await, [("a".to_owned(), 512)]);
        assert_eq!(next_report(&mut asked).await, [("b".to_owned(), 704)]);
    }

    #[tokio::test(start_paused = true)]
    async fn unknown_tasks_are_forgotten_and_other_errors_end_the_session() {
        let (reporter, manager, mut asked, channel, mut failures) = connected().await;
        manager.set_statuses(Mood::Bad(Status::not_found("node not registered")));
        reporter.session_started(channel.clone(), Vec::new());
        reporter.put("a", &status(TaskState::Running));
        assert_eq!(next_report(&mut asked).await, [("a".to_owned(), 512)]);

        manager.set_statuses(Mood::Bad(Status::aborted("dispatcher is stopped")));
        reporter.put("b", &status(TaskState::Running));
        assert_eq!(next_report(&mut asked).await, [("b".to_owned(), 512)]);
        assert_eq!(failures.recv().await.unwrap().code(), Code::Aborted);
        reporter.session_ended();

        manager.set_statuses(Mood::Well);
        reporter.session_started(channel, Vec::new());
        assert_eq!(next_report(&mut asked).await, [("b".to_owned(), 512)]);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(asked.try_recv().is_err(), "everything is taken");
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_of_another_node_does_not_hold_up_the_others() {
        let (reporter, manager, mut asked, channel, mut failures) = connected().await;
        manager.set_statuses(Mood::Bad(Status::permission_denied(
            "cannot update a task not assigned this node",
        )));
        let all = (0..20).map(|n| (format!("t{n:02}"), status(TaskState::Running)));
        reporter.session_started(channel, all.collect());
        assert_eq!(next_report(&mut asked).await.len(), 20);
        assert_eq!(next_report(&mut asked).await, [("t00".to_owned(), 512)]);
        assert_eq!(
            failures.recv().await.unwrap().code(),
            Code::PermissionDenied
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_manager_that_does_not_answer_ends_the_session() {
        let (reporter, manager, mut asked, channel, mut failures) = connected().await;
        manager.set_statuses(Mood::Silent);
        reporter.session_started(channel, Vec::new());
        reporter.put("a", &status(TaskState::Running));
        next_report(&mut asked).await;
        assert_eq!(
            failures.recv().await.unwrap().code(),
            Code::DeadlineExceeded
        );
    }
}
