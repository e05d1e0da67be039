//! Delivery of task statuses to the managers.
//!
//! Only the latest status of each task is kept, and it is resent until acknowledged. A new session
//! resends all statuses. The reporter normally sends one status per call, like a Docker Engine, and
//! switches to batches when many are pending.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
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
use crate::services::rpc::dispatcher::FOREIGN_TASK;

/// Maximum statuses per call.
const BATCH_MAX: usize = 1024;
/// Maximum size of a batch, unless one status is larger. Managers reject calls over 4 MiB, and a
/// status can be large because its error may quote the task's spec.
const BATCH_BYTES_MAX: usize = 1024 * 1024;
/// Largest backlog that is sent one status at a time.
const UNBATCHED_BACKLOG_MAX: usize = 8;
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The unacknowledged statuses, and those acknowledged in this session, by task ID.
#[derive(Debug, Default)]
struct StatusQueue {
    unacked: BTreeMap<String, TaskStatus>,
    acked: BTreeMap<String, TaskStatus>,
    /// The ID of the last task sent. The next batch starts after it, so that no task starves.
    cursor: String,
}

impl StatusQueue {
    /// Queues a status unless it is a duplicate or has an earlier state than the task's latest.
    fn put(&mut self, id: &str, status: TaskStatus) {
        let newest = self.unacked.get(id).or_else(|| self.acked.get(id));
        if newest.is_some_and(|newest| newest.state > status.state || *newest == status) {
            return;
        }
        self.unacked.insert(id.to_owned(), status);
    }

    /// Queues `statuses` for a new session, discarding earlier acknowledgements.
    fn reset(&mut self, statuses: impl IntoIterator<Item = (String, TaskStatus)>) {
        self.acked.clear();
        for (id, status) in statuses {
            self.put(&id, status);
        }
    }

    /// Drops the state of a removed task.
    fn forget(&mut self, id: &str) {
        self.unacked.remove(id);
        self.acked.remove(id);
    }

    /// Returns the next batch, which is empty if nothing is pending. It starts after the cursor,
    /// wraps around and advances the cursor.
    fn next_batch(&mut self) -> Vec<(String, TaskStatus)> {
        let count = if self.unacked.len() > UNBATCHED_BACKLOG_MAX {
            BATCH_MAX
        } else {
            1
        };

        let after = self
            .unacked
            .range::<str, _>((Excluded(self.cursor.as_str()), Unbounded));
        let mut bytes = 0;
        let fits = |(id, status): &(&String, &TaskStatus)| {
            let is_first = bytes == 0;
            bytes += id.len() + status.encoded_len();
            is_first || bytes <= BATCH_BYTES_MAX
        };
        let batch: Vec<(String, TaskStatus)> = after
            .chain(self.unacked.iter())
            .take(count.min(self.unacked.len()))
            .take_while(fits)
            .map(|(id, status)| (id.clone(), status.clone()))
            .collect();

        if let Some((last, _)) = batch.last() {
            self.cursor.clone_from(last);
        }
        batch
    }

    /// Records the acknowledgement of a batch.
    fn acknowledge(&mut self, batch: Vec<(String, TaskStatus)>) {
        for (id, status) in batch {
            // The task may have been forgotten during the call. Recording it would leak the entry.
            let Some(latest) = self.unacked.get(&id) else {
                continue;
            };
            if *latest == status {
                self.unacked.remove(&id);
            }
            self.acked.insert(id, status);
        }
    }

    /// Drops statuses that the manager has rejected.
    fn discard(&mut self, batch: &[(String, TaskStatus)]) {
        for (id, status) in batch {
            if self.unacked.get(id) == Some(status) {
                self.unacked.remove(id);
            }
        }
    }
}

/// The session through which statuses are reported.
#[derive(Clone)]
pub(crate) struct ReportChannel {
    pub client: DispatcherClient<Channel>,
    pub session_id: String,
    /// Receives the error that ends the session.
    pub errors: tokio::sync::mpsc::Sender<Status>,
}

/// The sender of task statuses, which outlives individual sessions.
#[derive(Default)]
pub(crate) struct Reporter {
    pending: Mutex<StatusQueue>,
    wake: Notify,
    channel: watch::Sender<Option<ReportChannel>>,
}

impl Reporter {
    pub(crate) fn new() -> Arc<Reporter> {
        Arc::default()
    }

    /// Queues a status.
    pub(crate) fn put(&self, id: &str, status: &TaskStatus) {
        let mut status = status.clone();
        // These fields are set by managers.
        status.applied_by.clear();
        status.applied_at = None;
        self.pending.lock().put(id, status);
        self.wake.notify_one();
    }

    /// Drops the state of a removed task.
    pub(crate) fn forget(&self, id: &str) {
        self.pending.lock().forget(id);
    }

    /// Switches to a new session and resends `statuses`.
    pub(crate) fn session_started(
        &self,
        channel: ReportChannel,
        statuses: Vec<(String, TaskStatus)>,
    ) {
        self.pending.lock().reset(statuses);
        self.channel.send_replace(Some(channel));
        self.wake.notify_one();
    }

    /// Pauses reporting until the next session.
    pub(crate) fn session_ended(&self) {
        self.channel.send_replace(None);
    }

    /// Sends statuses until the future is dropped.
    pub(crate) async fn run(&self) {
        let mut channel = self.channel.subscribe();
        loop {
            let current = channel.borrow_and_update().clone();
            // `changed` cannot fail, because `self` owns the sender.
            tokio::select! {
                biased;
                _ = channel.changed() => {}
                () = self.send_all(current) => {}
            }
        }
    }

    /// Sends statuses through `channel`, if there is one, until a call fails. Then passes the error
    /// to the session. Never returns: `run` drops this future when the session changes.
    async fn send_all(&self, mut channel: Option<ReportChannel>) {
        while let Some(channel) = &mut channel {
            let batch = self.pending.lock().next_batch();
            if batch.is_empty() {
                self.wake.notified().await;
            } else if let Err(status) = self.send(channel, batch).await {
                // The session may be ending for another reason already.
                let _ = channel.errors.try_send(status);
                break;
            }
        }
        std::future::pending().await
    }

    /// Sends one batch. Returns only the errors that must end the session.
    async fn send(
        &self,
        channel: &mut ReportChannel,
        batch: Vec<(String, TaskStatus)>,
    ) -> Result<(), Status> {
        match report(channel, &batch).await {
            Ok(()) => self.pending.lock().acknowledge(batch),
            // The manager does not know this node. The next session resends all statuses.
            Err(status) if status.code() == Code::NotFound => self.pending.lock().discard(&batch),
            // Some task is not assigned to this node. Send the statuses one by one, so that only
            // the denied one is discarded.
            Err(status) if is_task_not_assigned(&status) && batch.len() > 1 => {
                for single in batch {
                    Box::pin(self.send(channel, vec![single])).await?;
                }
            }
            Err(status) if is_task_not_assigned(&status) => self.pending.lock().discard(&batch),
            Err(status) => return Err(status),
        }
        Ok(())
    }
}

/// Returns whether a report was denied because of one of its tasks, not because of the caller.
fn is_task_not_assigned(status: &Status) -> bool {
    status.code() == Code::PermissionDenied && status.message().contains(FOREIGN_TASK)
}

async fn report(channel: &mut ReportChannel, batch: &[(String, TaskStatus)]) -> Result<(), Status> {
    let updates = batch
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
        Ok(response) => response.map(|_| ()),
        Err(_) => Err(Status::deadline_exceeded("status report timed out")),
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};
    use tokio::sync::mpsc;

    use super::*;
    use crate::agent::testutil::{Behavior, Call, FakeManager};
    use crate::api::types::TaskState;

    const RUNNING: i32 = TaskState::Running as i32;
    const FAILED: i32 = TaskState::Failed as i32;

    fn status(state: TaskState) -> TaskStatus {
        TaskStatus {
            state: state as i32,
            ..Default::default()
        }
    }

    fn states(batch: &[(String, TaskStatus)]) -> Vec<(&str, i32)> {
        batch
            .iter()
            .map(|(id, status)| (id.as_str(), status.state))
            .collect()
    }

    #[test]
    fn only_latest_status_is_sent() {
        let mut pending = StatusQueue::default();
        pending.put("a", status(TaskState::Running));
        pending.put("a", status(TaskState::Starting));
        assert_eq!(states(&pending.next_batch()), [("a", RUNNING)]);
        pending.put("a", status(TaskState::Failed));
        let batch = pending.next_batch();
        assert_eq!(states(&batch), [("a", FAILED)]);
        pending.acknowledge(batch);
        assert!(pending.unacked.is_empty());
        pending.put("a", status(TaskState::Failed));
        assert!(pending.unacked.is_empty(), "already acknowledged");
        pending.reset([("a".to_owned(), status(TaskState::Failed))]);
        assert_eq!(states(&pending.next_batch()), [("a", FAILED)]);
        pending.forget("a");
        assert!(pending.unacked.is_empty());
    }

    #[test]
    fn task_forgotten_during_call_leaves_no_state() {
        let mut pending = StatusQueue::default();
        pending.put("a", status(TaskState::Failed));
        let batch = pending.next_batch();
        pending.forget("a");
        pending.acknowledge(batch);
        assert!(pending.acked.is_empty());
    }

    #[test]
    fn status_queued_during_call_is_sent() {
        let mut pending = StatusQueue::default();
        pending.put("a", status(TaskState::Running));
        let batch = pending.next_batch();
        pending.put("a", status(TaskState::Failed));
        pending.acknowledge(batch);
        assert_eq!(states(&pending.next_batch()), [("a", FAILED)]);
        pending.discard(&[("a".to_owned(), status(TaskState::Running))]);
        assert!(
            !pending.unacked.is_empty(),
            "only the older status was rejected"
        );
    }

    #[test]
    fn small_backlog_is_sent_singly_and_large_in_batches() {
        let mut pending = StatusQueue::default();
        for id in ["a", "b", "c"] {
            pending.put(id, status(TaskState::Running));
        }
        let order: Vec<String> = (0..4).map(|_| pending.next_batch()[0].0.clone()).collect();
        assert_eq!(order, ["a", "b", "c", "a"]);
        for n in 0..2000 {
            pending.put(&format!("t{n:04}"), status(TaskState::Running));
        }
        let batch = pending.next_batch();
        assert_eq!(batch.len(), BATCH_MAX);
        let distinct: std::collections::BTreeSet<&str> =
            batch.iter().map(|(id, _)| id.as_str()).collect();
        assert_eq!(distinct.len(), BATCH_MAX);
    }

    #[test]
    fn batches_respect_size_limit() {
        let mut pending = StatusQueue::default();
        for n in 0..100 {
            let rejected = TaskStatus {
                err: "x".repeat(100_000),
                ..status(TaskState::Rejected)
            };
            pending.put(&format!("t{n:02}"), rejected);
        }
        let mut acked = 0;
        while !pending.unacked.is_empty() {
            let batch = pending.next_batch();
            let bytes: usize = batch.iter().map(|(_, status)| status.err.len()).sum();
            assert!(bytes > 0 && bytes <= BATCH_BYTES_MAX, "{bytes}");
            acked += batch.len();
            pending.acknowledge(batch);
        }
        assert_eq!(acked, 100);
    }

    #[test]
    fn final_status_is_delivered_once_despite_failures() {
        let mut rng = StdRng::seed_from_u64(5);
        let mut pending = StatusQueue::default();
        let steps = [
            TaskState::Preparing,
            TaskState::Starting,
            TaskState::Running,
            TaskState::Complete,
        ];
        let mut acked: BTreeMap<String, Vec<i32>> = BTreeMap::new();
        // All 100 tasks take the first step, then all take the second, and so on.
        let mut queue = (0..steps.len()).flat_map(|step| (0..100).map(move |n| (step, n)));
        loop {
            // Queue a few transitions between calls; the number is arbitrary.
            for (step, n) in queue.by_ref().take(7) {
                pending.put(&format!("task-{n}"), status(steps[step]));
            }
            let batch = pending.next_batch();
            if batch.is_empty() {
                break;
            }
            // One call in ten fails, so its batch is not acknowledged.
            if rng.random_bool(0.1) {
                continue;
            }
            for (id, status) in &batch {
                acked.entry(id.clone()).or_default().push(status.state);
            }
            pending.acknowledge(batch);
        }
        assert_eq!(acked.len(), 100);
        for (id, states) in acked {
            assert_eq!(states.last(), Some(&(TaskState::Complete as i32)), "{id}");
            assert!(states.is_sorted_by(|a, b| a < b), "{id}: {states:?}");
        }
    }

    /// Returns a running reporter, a fake manager, the calls that the manager receives, a session
    /// with the manager, and the receiver of that session's errors.
    async fn start_reporter() -> (
        Arc<Reporter>,
        FakeManager,
        mpsc::UnboundedReceiver<Call>,
        ReportChannel,
        mpsc::Receiver<Status>,
    ) {
        let (manager, calls) = FakeManager::start();
        let (errors, failures) = mpsc::channel(1);
        let channel = ReportChannel {
            client: DispatcherClient::new(manager.channel().await),
            session_id: "s".to_owned(),
            errors,
        };
        let reporter = Reporter::new();
        let running = reporter.clone();
        tokio::spawn(async move { running.run().await });
        (reporter, manager, calls, channel, failures)
    }

    async fn next_report(calls: &mut mpsc::UnboundedReceiver<Call>) -> Vec<(String, i32)> {
        match calls.recv().await {
            Some(Call::Statuses(batch)) => batch
                .into_iter()
                .map(|(id, status)| (id, status.state))
                .collect(),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reports_wait_for_session() {
        let (reporter, _manager, mut calls, channel, _failures) = start_reporter().await;
        let mut stored = status(TaskState::Running);
        stored.applied_by = "manager".to_owned();
        stored.applied_at = Some(Default::default());
        reporter.put("a", &stored);
        tokio::task::yield_now().await;
        assert!(calls.try_recv().is_err());
        reporter.session_started(channel, vec![("b".to_owned(), status(TaskState::Failed))]);
        assert_eq!(next_report(&mut calls).await, [("a".to_owned(), RUNNING)]);
        assert_eq!(next_report(&mut calls).await, [("b".to_owned(), FAILED)]);
    }

    #[tokio::test(start_paused = true)]
    async fn not_found_drops_status_and_other_errors_end_session() {
        let (reporter, manager, mut calls, channel, mut failures) = start_reporter().await;
        manager.set_statuses_behavior(Behavior::Fail(Status::not_found("node not registered")));
        reporter.session_started(channel.clone(), Vec::new());
        reporter.put("a", &status(TaskState::Running));
        assert_eq!(next_report(&mut calls).await, [("a".to_owned(), RUNNING)]);

        manager.set_statuses_behavior(Behavior::Fail(Status::aborted("dispatcher is stopped")));
        reporter.put("b", &status(TaskState::Running));
        assert_eq!(next_report(&mut calls).await, [("b".to_owned(), RUNNING)]);
        assert_eq!(failures.recv().await.unwrap().code(), Code::Aborted);
        reporter.session_ended();

        manager.set_statuses_behavior(Behavior::Succeed);
        reporter.session_started(channel, Vec::new());
        assert_eq!(next_report(&mut calls).await, [("b".to_owned(), RUNNING)]);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(calls.try_recv().is_err(), "everything is acknowledged");
    }

    #[tokio::test(start_paused = true)]
    async fn denied_batch_is_retried_individually() {
        let (reporter, manager, mut calls, channel, mut failures) = start_reporter().await;
        manager.set_statuses_behavior(Behavior::Fail(Status::permission_denied(
            "cannot update a task not assigned this node",
        )));
        let all = (0..20).map(|n| (format!("t{n:02}"), status(TaskState::Running)));
        reporter.session_started(channel, all.collect());
        assert_eq!(next_report(&mut calls).await.len(), 20);
        for n in 0..20 {
            assert_eq!(
                next_report(&mut calls).await,
                [(format!("t{n:02}"), RUNNING)]
            );
        }
        assert!(failures.try_recv().is_err(), "the session continues");
    }

    #[tokio::test(start_paused = true)]
    async fn report_timeout_ends_session() {
        let (reporter, manager, mut calls, channel, mut failures) = start_reporter().await;
        manager.set_statuses_behavior(Behavior::Hang);
        reporter.session_started(channel, Vec::new());
        reporter.put("a", &status(TaskState::Running));
        next_report(&mut calls).await;
        assert_eq!(
            failures.recv().await.unwrap().code(),
            Code::DeadlineExceeded
        );
    }
}
