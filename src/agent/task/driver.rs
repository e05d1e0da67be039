//! The per-task loop that runs state machine steps on a controller and publishes the status.
//!
//! Each Swarm task has a driver: a tokio task that owns the task's [`Controller`]. A task update or
//! a stop request cancels the running step, and an update reaches the controller before the next
//! step. A driver ends on [`TaskHandle::close`], which leaves the task's process running, or on
//! [`TaskHandle::remove`], which stops that process.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::agent::exec::{Controller, Executor, TaskError};
use crate::agent::machine::{self, Retry, Step};
use crate::api::time;
use crate::api::types::task_status::RuntimeStatus;
use crate::api::types::{Task, TaskState, TaskStatus};

/// Initial retry delay of a failed step. It doubles up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// A callback that receives the task ID and each new status. It must not block.
pub type StatusSink = Box<dyn Fn(&str, TaskStatus) + Send + Sync>;

/// A request to stop a driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StopMode {
    /// Leave the task's process running.
    Close,
    /// Stop the task's process and free its resources.
    Remove,
}

/// A running driver. Dropping the handle stops it and leaves the task's process running.
pub struct TaskHandle {
    task: watch::Sender<Arc<Task>>,
    stop: watch::Sender<Option<StopMode>>,
    status: watch::Receiver<TaskStatus>,
}

impl TaskHandle {
    /// Spawns a driver that resumes from the task's status.
    pub fn spawn(
        task: Arc<Task>,
        executor: Arc<dyn Executor>,
        sink: StatusSink,
    ) -> (TaskHandle, JoinHandle<()>) {
        let status = watch::Sender::new(task.status.clone().unwrap_or_default());
        let handle = TaskHandle {
            task: watch::Sender::new(task.clone()),
            stop: watch::Sender::new(None),
            status: status.subscribe(),
        };
        let driver = Driver {
            current: task,
            updates: handle.task.subscribe(),
            stop: handle.stop.subscribe(),
            status,
            executor,
            sink,
            consecutive_failures: 0,
        };
        (handle, tokio::spawn(driver.run()))
    }

    /// Returns the latest accepted version of the task. Its status is stale; use [`Self::status`].
    pub fn task(&self) -> Arc<Task> {
        self.task.borrow().clone()
    }

    pub fn status(&self) -> TaskStatus {
        self.status.borrow().clone()
    }

    /// Submits a new version of the task. Ignores it and returns false if it lowers the desired
    /// state, or changes only the metadata and status.
    pub fn update(&self, update: Arc<Task>) -> bool {
        self.task.send_if_modified(|current| {
            let is_change = machine::should_apply(current, &update);
            if is_change {
                *current = update;
            }
            is_change
        })
    }

    /// Stops the driver and leaves the task's process running.
    pub fn close(&self) {
        self.stop.send_modify(|stop| {
            stop.get_or_insert(StopMode::Close);
        });
    }

    /// Stops the task's process, frees its resources and then stops the driver.
    pub fn remove(&self) {
        self.stop.send_replace(Some(StopMode::Remove));
    }
}

struct Driver {
    /// The version of the task that the controller has.
    current: Arc<Task>,
    updates: watch::Receiver<Arc<Task>>,
    stop: watch::Receiver<Option<StopMode>>,
    status: watch::Sender<TaskStatus>,
    executor: Arc<dyn Executor>,
    sink: StatusSink,
    /// Temporary failures since the last completed step or task update.
    consecutive_failures: u32,
}

impl Driver {
    async fn run(mut self) {
        let mut stop = self.stop.clone();
        let controller = tokio::select! {
            biased;
            () = stop_requested(&mut stop) => None,
            controller = self.create_controller() => controller,
        };
        match &controller {
            Some(controller) => tokio::select! {
                biased;
                () = stop_requested(&mut stop) => {}
                () = self.run_steps(&**controller) => {}
            },
            None => stop_requested(&mut stop).await,
        }
        self.finish(controller).await;
    }

    /// Creates the controller. On a permanent failure, publishes the reason and returns `None`.
    async fn create_controller(&mut self) -> Option<Arc<dyn Controller>> {
        loop {
            match self.executor.controller(self.current.clone()).await {
                Ok(controller) => {
                    let accepted = machine::accepted_status(&self.status.borrow());
                    if let Some(status) = accepted {
                        self.publish(status);
                    }
                    return Some(controller);
                }
                Err(TaskError::Temporary(reason)) => {
                    let mut status = self.status.borrow().clone();
                    status.err = reason;
                    self.publish(status);
                    tokio::time::sleep(self.record_failure()).await;
                }
                Err(error) => {
                    let status =
                        machine::controller_failed(&self.status.borrow(), &error.to_string());
                    if let Some(status) = status {
                        self.publish(status);
                    }
                    return None;
                }
            }
        }
    }

    /// Runs steps until the future is dropped.
    async fn run_steps(&mut self, controller: &dyn Controller) {
        loop {
            self.apply_update(controller).await;
            let step = machine::next_step(self.current.desired_state, self.status.borrow().state);
            let mut updates = self.updates.clone();
            if step == Step::Pause {
                next_update(&mut updates).await;
                continue;
            }
            let retry_after = tokio::select! {
                biased;
                () = next_update(&mut updates) => None,
                result = perform(step, controller) => self.record_result(step, result, controller).await,
            };
            let Some(delay) = retry_after else { continue };
            tokio::select! {
                biased;
                () = next_update(&mut updates) => {}
                () = tokio::time::sleep(delay) => {}
            }
        }
    }

    /// Passes a pending task update to the controller.
    async fn apply_update(&mut self, controller: &dyn Controller) {
        let newest = self.updates.borrow_and_update().clone();
        if Arc::ptr_eq(&newest, &self.current) {
            return;
        }
        self.current = newest;
        self.consecutive_failures = 0;
        if let Err(error) = controller.update(self.current.clone()).await {
            tracing::warn!(task = %self.current.id, %error, "controller rejected task update");
        }
    }

    /// Publishes the status after a step. Returns the delay if the step must be retried.
    async fn record_result(
        &mut self,
        step: Step,
        result: Result<(), TaskError>,
        controller: &dyn Controller,
    ) -> Option<Duration> {
        let exit_code = match &result {
            Err(TaskError::Exit { code, .. }) => Some(*code),
            _ => None,
        };
        let before = self.status.borrow().clone();
        let outcome = machine::apply_result(step, &before, result, self.consecutive_failures);
        let mut status = outcome.status;
        if status.state >= TaskState::Starting as i32 {
            add_runtime_status(&mut status, controller, exit_code).await;
        }
        if status.state == TaskState::Running as i32
            && before.state < status.state
            && let Some(warning) = controller.warning()
        {
            status.message = format!("{} (warning: {warning})", status.message);
        }
        self.publish(status);
        match outcome.retry {
            None => {
                self.consecutive_failures = 0;
                None
            }
            Some(Retry::Cancelled) => Some(RETRY_DELAY_MIN),
            Some(Retry::Temporary) => Some(self.record_failure()),
        }
    }

    /// Counts a temporary failure and returns the delay before the retry.
    fn record_failure(&mut self) -> Duration {
        let delay = retry_delay(self.consecutive_failures);
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
        delay
    }

    fn publish(&self, status: TaskStatus) {
        let new_status = machine::timestamp_if_changed(&self.status.borrow(), status, time::now());
        if let Some(status) = new_status {
            self.status.send_replace(status.clone());
            (self.sink)(&self.current.id, status);
        }
    }

    /// Removes the task if that was requested, and closes the controller.
    async fn finish(self, controller: Option<Arc<dyn Controller>>) {
        let should_remove = *self.stop.borrow() == Some(StopMode::Remove);
        let controller = match controller {
            // This driver has no controller, but a previous agent process may have left resources
            // behind. Removing them takes a controller.
            None if should_remove => self.executor.controller(self.current.clone()).await.ok(),
            existing => existing,
        };
        let Some(controller) = controller else { return };
        if should_remove {
            self.remove(&*controller).await;
        }
        controller.close().await;
    }

    /// Retries the removal until it succeeds or the controller is closed.
    async fn remove(&self, controller: &dyn Controller) {
        let mut attempt = 0;
        while let Err(error) = controller.remove().await {
            if error == TaskError::Closed {
                return;
            }
            tracing::warn!(task = %self.current.id, %error, "failed to remove task; will retry");
            tokio::time::sleep(retry_delay(attempt)).await;
            attempt = attempt.saturating_add(1);
        }
    }
}

async fn perform(step: Step, controller: &dyn Controller) -> Result<(), TaskError> {
    match step {
        Step::Pause | Step::Advance(..) => Ok(()),
        Step::Prepare => controller.prepare().await,
        Step::Start => controller.start().await,
        Step::Wait => controller.wait().await,
        Step::Shutdown => controller.shutdown().await,
    }
}

async fn add_runtime_status(
    status: &mut TaskStatus,
    controller: &dyn Controller,
    exit_code: Option<i32>,
) {
    let mut container = controller.container_status().await;
    if let Some(code) = exit_code {
        container.get_or_insert_default().exit_code = code;
    }
    if let Some(container) = container {
        status.runtime_status = Some(RuntimeStatus::Container(container));
    }
    status.port_status = controller.port_status().await;
}

/// Waits until a stop is requested or the handle is dropped.
async fn stop_requested(stop: &mut watch::Receiver<Option<StopMode>>) {
    let _ = stop.wait_for(Option::is_some).await;
}

/// Waits for the next task update, or forever if the handle is dropped.
async fn next_update(updates: &mut watch::Receiver<Arc<Task>>) {
    if updates.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Returns the delay for the zero-based `attempt`: exponential, with 25% jitter.
fn retry_delay(attempt: u32) -> Duration {
    let base = RETRY_DELAY_MIN.saturating_mul(2u32.saturating_pow(attempt));
    let jitter = rand::random_range(0.75..1.25);
    base.min(RETRY_DELAY_MAX).mul_f64(jitter)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, VecDeque};

    use parking_lot::Mutex;
    use tokio::sync::mpsc;

    use super::*;
    use crate::agent::exec::ExecutorError;
    use crate::api::types::{ContainerStatus, NodeDescription};

    /// The behavior of a scripted step.
    #[derive(Clone)]
    enum Behavior {
        Return(Result<(), TaskError>),
        Hang,
    }

    /// The behavior and call log of a fake controller and executor. Unscripted calls succeed.
    #[derive(Default)]
    struct Script {
        behaviors: Mutex<BTreeMap<&'static str, VecDeque<Behavior>>>,
        calls: Mutex<Vec<&'static str>>,
        creation_error: Option<TaskError>,
        warning: Option<String>,
    }

    impl Script {
        fn new(behaviors: &[(&'static str, Behavior)]) -> Script {
            let script = Script::default();
            for (call, behavior) in behaviors {
                let mut scripted = script.behaviors.lock();
                scripted
                    .entry(call)
                    .or_default()
                    .push_back(behavior.clone());
            }
            script
        }

        async fn call(&self, name: &'static str) -> Result<(), TaskError> {
            self.calls.lock().push(name);
            let behavior = self
                .behaviors
                .lock()
                .get_mut(name)
                .and_then(VecDeque::pop_front);
            match behavior {
                None => Ok(()),
                Some(Behavior::Return(result)) => result,
                Some(Behavior::Hang) => std::future::pending().await,
            }
        }

        fn calls(&self) -> Vec<&'static str> {
            self.calls.lock().clone()
        }
    }

    struct ScriptedController(Arc<Script>);

    #[tonic::async_trait]
    impl Controller for ScriptedController {
        async fn update(&self, _task: Arc<Task>) -> Result<(), TaskError> {
            self.0.call("update").await
        }
        async fn prepare(&self) -> Result<(), TaskError> {
            self.0.call("prepare").await
        }
        async fn start(&self) -> Result<(), TaskError> {
            self.0.call("start").await
        }
        async fn wait(&self) -> Result<(), TaskError> {
            self.0.call("wait").await
        }
        async fn shutdown(&self) -> Result<(), TaskError> {
            self.0.call("shutdown").await
        }
        async fn terminate(&self) -> Result<(), TaskError> {
            self.0.call("terminate").await
        }
        async fn remove(&self) -> Result<(), TaskError> {
            self.0.call("remove").await
        }
        async fn close(&self) {
            self.0.calls.lock().push("close");
        }
        async fn container_status(&self) -> Option<ContainerStatus> {
            Some(ContainerStatus {
                container_id: "c".to_owned(),
                pid: 7,
                exit_code: 0,
            })
        }
        fn warning(&self) -> Option<String> {
            self.0.warning.clone()
        }
    }

    struct ScriptedExecutor(Arc<Script>);

    #[tonic::async_trait]
    impl Executor for ScriptedExecutor {
        async fn describe(&self) -> Result<NodeDescription, ExecutorError> {
            Ok(NodeDescription::default())
        }
        async fn controller(&self, _task: Arc<Task>) -> Result<Arc<dyn Controller>, TaskError> {
            match &self.0.creation_error {
                Some(error) => Err(error.clone()),
                None => Ok(Arc::new(ScriptedController(self.0.clone()))),
            }
        }
    }

    /// A task under test.
    struct Fixture {
        script: Arc<Script>,
        handle: TaskHandle,
        driver: JoinHandle<()>,
        statuses: mpsc::UnboundedReceiver<TaskStatus>,
    }

    fn task(desired: TaskState, state: TaskState) -> Task {
        Task {
            id: "t".to_owned(),
            desired_state: desired as i32,
            status: Some(TaskStatus {
                state: state as i32,
                message: "as assigned".to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    impl Fixture {
        fn new(script: Script, task: Task) -> Fixture {
            let script = Arc::new(script);
            let (sender, statuses) = mpsc::unbounded_channel();
            let (handle, driver) = TaskHandle::spawn(
                Arc::new(task),
                Arc::new(ScriptedExecutor(script.clone())),
                Box::new(move |_, status| drop(sender.send(status))),
            );
            Fixture {
                script,
                handle,
                driver,
                statuses,
            }
        }

        /// Returns the state and message of the next status.
        async fn next(&mut self) -> (TaskState, String) {
            let status = self.statuses.recv().await.unwrap();
            (
                TaskState::try_from(status.state).unwrap(),
                status.message.clone(),
            )
        }

        async fn expect(&mut self, expected: &[(TaskState, &str)]) {
            for (state, message) in expected {
                assert_eq!(self.next().await, (*state, (*message).to_owned()));
            }
        }

        /// Asserts that nothing happens for an hour of virtual time.
        async fn expect_idle(&mut self) {
            let before = self.script.calls();
            tokio::time::sleep(Duration::from_secs(3600)).await;
            assert!(self.statuses.try_recv().is_err());
            assert_eq!(self.script.calls(), before);
        }
    }

    /// The state and message of each status of a task that runs to completion.
    const LIFECYCLE: [(TaskState, &str); 6] = [
        (TaskState::Accepted, "accepted"),
        (TaskState::Preparing, "preparing"),
        (TaskState::Ready, "prepared"),
        (TaskState::Starting, "starting"),
        (TaskState::Running, "started"),
        (TaskState::Complete, "finished"),
    ];

    #[tokio::test(start_paused = true)]
    async fn task_runs_to_completion() {
        let mut fixture = Fixture::new(
            Script::default(),
            task(TaskState::Running, TaskState::Assigned),
        );
        fixture.expect(&LIFECYCLE).await;
        fixture.expect_idle().await;
        assert_eq!(fixture.script.calls(), ["prepare", "start", "wait"]);
        fixture.handle.close();
        fixture.driver.await.unwrap();
        assert_eq!(fixture.script.calls().last(), Some(&"close"));
    }

    #[tokio::test(start_paused = true)]
    async fn ready_task_waits_for_desired_running() {
        let script = Script::new(&[("wait", Behavior::Hang)]);
        let mut fixture = Fixture::new(script, task(TaskState::Ready, TaskState::Assigned));
        fixture.expect(&LIFECYCLE[..3]).await;
        fixture.expect_idle().await;
        assert!(
            fixture
                .handle
                .update(Arc::new(task(TaskState::Running, TaskState::Assigned)))
        );
        fixture.expect(&LIFECYCLE[3..5]).await;
        fixture.expect_idle().await;
        assert_eq!(
            fixture.script.calls(),
            ["prepare", "update", "start", "wait"]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn failed_prepare_rejects_task_and_nonzero_exit_fails_it() {
        let fatal = Behavior::Return(Err(TaskError::fatal("no such user")));
        let mut fixture = Fixture::new(
            Script::new(&[("prepare", fatal)]),
            task(TaskState::Running, TaskState::Assigned),
        );
        fixture.expect(&LIFECYCLE[..2]).await;
        let status = fixture.statuses.recv().await.unwrap();
        assert_eq!(status.state, TaskState::Rejected as i32);
        assert_eq!(status.message, "preparing");
        assert_eq!(status.err, "no such user");
        fixture.expect_idle().await;
        assert_eq!(fixture.script.calls(), ["prepare"]);

        let exit = Behavior::Return(Err(TaskError::Exit {
            code: 1,
            cause: None,
        }));
        let mut fixture = Fixture::new(
            Script::new(&[("wait", exit)]),
            task(TaskState::Running, TaskState::Assigned),
        );
        fixture.expect(&LIFECYCLE[..5]).await;
        let status = fixture.statuses.recv().await.unwrap();
        assert_eq!(status.state, TaskState::Failed as i32);
        assert_eq!(status.message, "started");
        assert_eq!(status.err, "task: non-zero exit (1)");
        let Some(RuntimeStatus::Container(container)) = status.runtime_status else {
            panic!("a failed task must have a container status");
        };
        assert_eq!(
            (
                container.container_id.as_str(),
                container.pid,
                container.exit_code
            ),
            ("c", 7, 1)
        );
        fixture.expect_idle().await;
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_and_temporary_failures_are_retried() {
        let script = Script::new(&[
            (
                "prepare",
                Behavior::Return(Err(TaskError::temporary("registry is down"))),
            ),
            (
                "prepare",
                Behavior::Return(Err(TaskError::temporary("registry is down"))),
            ),
            ("wait", Behavior::Return(Err(TaskError::Cancelled))),
        ]);
        let mut fixture = Fixture::new(script, task(TaskState::Running, TaskState::Assigned));
        fixture.expect(&LIFECYCLE[..2]).await;
        let started_at = tokio::time::Instant::now();
        fixture
            .expect(&[
                (TaskState::Preparing, "preparing (attempt 1)"),
                (TaskState::Preparing, "preparing (attempt 2)"),
                (TaskState::Ready, "prepared"),
            ])
            .await;
        let waited = started_at.elapsed().as_secs_f64();
        assert!((2.25..3.75).contains(&waited), "1 s + 2 s, ±25%: {waited}");
        fixture.expect(&LIFECYCLE[3..]).await;
        assert_eq!(
            fixture.script.calls(),
            ["prepare", "prepare", "prepare", "start", "wait", "wait"]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn desired_remove_shuts_down_once() {
        let script = Script::new(&[("wait", Behavior::Hang)]);
        let mut fixture = Fixture::new(script, task(TaskState::Running, TaskState::Assigned));
        fixture.expect(&LIFECYCLE[..5]).await;
        fixture
            .handle
            .update(Arc::new(task(TaskState::Remove, TaskState::Running)));
        fixture.expect(&[(TaskState::Shutdown, "shutdown")]).await;
        fixture.expect_idle().await;
        assert_eq!(
            fixture.script.calls(),
            ["prepare", "start", "wait", "update", "shutdown"]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn terminal_tasks_are_untouched() {
        for state in [
            TaskState::Complete,
            TaskState::Shutdown,
            TaskState::Failed,
            TaskState::Rejected,
            TaskState::Orphaned,
        ] {
            for desired in [TaskState::Running, TaskState::Shutdown, TaskState::Remove] {
                let mut fixture = Fixture::new(Script::default(), task(desired, state));
                fixture.expect_idle().await;
                assert!(fixture.script.calls().is_empty(), "{state:?} {desired:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn driver_resumes_from_stored_state() {
        let script = Script::new(&[("start", Behavior::Return(Err(TaskError::AlreadyStarted)))]);
        let mut fixture = Fixture::new(script, task(TaskState::Running, TaskState::Starting));
        fixture.expect(&LIFECYCLE[4..]).await;
        assert_eq!(fixture.script.calls(), ["start", "wait"]);
    }

    #[tokio::test(start_paused = true)]
    async fn task_without_controller_is_rejected_and_removable() {
        let script = Script {
            creation_error: Some(TaskError::fatal("not on this node")),
            ..Default::default()
        };
        let mut fixture = Fixture::new(script, task(TaskState::Running, TaskState::Assigned));
        let status = fixture.statuses.recv().await.unwrap();
        assert_eq!(status.state, TaskState::Rejected as i32);
        assert_eq!(status.message, "resolving controller failed");
        assert_eq!(status.err, "not on this node");
        fixture.expect_idle().await;
        fixture.handle.remove();
        fixture.driver.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn removal_interrupts_step_and_is_retried() {
        let script = Script::new(&[
            ("start", Behavior::Hang),
            ("remove", Behavior::Return(Err(TaskError::fatal("busy")))),
        ]);
        let mut fixture = Fixture::new(script, task(TaskState::Running, TaskState::Assigned));
        fixture.expect(&LIFECYCLE[..4]).await;
        fixture.handle.remove();
        fixture.driver.await.unwrap();
        assert_eq!(
            fixture.script.calls(),
            ["prepare", "start", "remove", "remove", "close"]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn warning_is_appended_to_message() {
        let script = Script {
            warning: Some("memory limit not enforced".to_owned()),
            ..Script::new(&[("wait", Behavior::Hang)])
        };
        let mut fixture = Fixture::new(script, task(TaskState::Running, TaskState::Starting));
        fixture
            .expect(&[(
                TaskState::Running,
                "started (warning: memory limit not enforced)",
            )])
            .await;
    }

    #[test]
    fn retry_delays_grow_and_are_bounded() {
        for (attempt, seconds) in [(0, 1.0), (1, 2.0), (4, 16.0), (5, 30.0), (1000, 30.0)] {
            let delay = retry_delay(attempt).as_secs_f64();
            assert!((seconds * 0.75..seconds * 1.25).contains(&delay), "{delay}");
        }
    }
}
