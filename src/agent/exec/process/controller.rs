//! The controller of a task that runs as a host process.
//!
//! The controller starts and signals the task's *shim*, a supervisor process (see `shim`). It reads
//! the task's state from the task's [`Workspace`] on disk, so it can take over after a restart.

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fs, io};

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use rustix::process::Signal;
use tokio::time::Instant;

use super::error::{fatal, io_error, temporary};
use super::health::{HealthCheck, HealthState, HealthTracker};
use super::launch::resolve_user;
use super::payload::{self, Payload};
use super::plan::{FileKind, Plan, Strictness};
use super::record::{ExitRecord, FailedStep, HostPort};
use super::shim::LaunchResponse;
use super::spawn::Spawn;
use super::workspace::{Exit, Phase, Workspace};
use super::{ExecutorState, cgroup, check, launch};
use crate::agent::exec::{Controller, TaskError};
use crate::api::types::port_config::PublishMode;
use crate::api::types::{ContainerStatus, PortConfig, PortStatus, Task};
use crate::runtime::blocking;
use crate::storage::dir::files;

/// Background work that continues even if its caller is cancelled.
type InFlight<T> = Shared<BoxFuture<'static, Result<T, TaskError>>>;

pub(crate) struct ProcessController {
    executor: Arc<ExecutorState>,
    task: Arc<Task>,
    workspace: Workspace,
    /// The launch parameters, or the reason why the task cannot run here. Such a task may still
    /// need to be stopped and removed.
    plan: Result<Plan, TaskError>,
    /// The in-flight preparation, which yields warnings.
    preparation: Mutex<Option<InFlight<Vec<String>>>>,
    launch: Mutex<Option<InFlight<LaunchResponse>>>,
    /// Set by `start`. It stays unset if the task had finished starting before the agent restarted.
    started_at: OnceLock<Instant>,
    preparation_warnings: Mutex<Vec<String>>,
    /// Set when the process was stopped for failing its health check.
    unhealthy_reason: Mutex<Option<String>>,
    closed: AtomicBool,
}

impl ProcessController {
    pub(crate) fn new(
        executor: Arc<ExecutorState>,
        task: Arc<Task>,
        workspace: Workspace,
        plan: Result<Plan, TaskError>,
    ) -> ProcessController {
        ProcessController {
            executor,
            task,
            workspace,
            plan,
            preparation: Mutex::new(None),
            launch: Mutex::new(None),
            started_at: OnceLock::new(),
            preparation_warnings: Mutex::default(),
            unhealthy_reason: Mutex::new(None),
            closed: AtomicBool::new(false),
        }
    }

    fn plan(&self) -> Result<&Plan, TaskError> {
        self.plan.as_ref().map_err(Clone::clone)
    }

    fn check_not_closed(&self) -> Result<(), TaskError> {
        if self.closed.load(Ordering::Acquire) {
            return Err(TaskError::Closed);
        }
        Ok(())
    }

    /// Starts the process through a shim. Fails with `AlreadyStarted` if another shim has done so.
    async fn launch(&self) -> Result<(), TaskError> {
        let response = self.join_or_spawn_launch()?.await;
        *self.launch.lock() = None;
        match response? {
            LaunchResponse::Started => Ok(()),
            LaunchResponse::AlreadyClaimed => match self.workspace.phase()? {
                // The other shim may have been spawned before the agent restarted.
                Phase::NotStarted => Err(temporary("another shim is starting the task")),
                _ => Err(TaskError::AlreadyStarted),
            },
            LaunchResponse::Cancelled => Err(fatal("the task was stopped before it was started")),
            LaunchResponse::Failed(step, errno) => Err(self.start_error(step, errno)),
            LaunchResponse::SetupFailed(reason) => Err(temporary(format!("shim failed: {reason}"))),
        }
    }

    /// Returns the launch that an earlier, cancelled `start` left in flight, or else spawns one.
    fn join_or_spawn_launch(&self) -> Result<InFlight<LaunchResponse>, TaskError> {
        let plan = self.plan()?.clone();
        let (executor, task) = (self.executor.clone(), self.task.clone());
        let workspace = self.workspace.clone();
        let work = move || launch::launch(&executor, &workspace, &task, &plan);
        let mut launch = self.launch.lock();
        Ok(launch.get_or_insert_with(|| spawn_in_flight(work)).clone())
    }

    /// Signals the shim and waits for the exit. `SIGTERM` stops the task; `SIGUSR1` kills it.
    async fn stop(&self, signal: Signal) -> Result<(), TaskError> {
        self.check_not_closed()?;
        wait_for_in_flight(&self.preparation).await;
        wait_for_in_flight(&self.launch).await;
        self.workspace.stop(signal).await.map(|_| ())
    }

    /// Maps the exit of the process to the task's result.
    fn exit_result(&self, exit_state: Exit) -> Result<(), TaskError> {
        if let Some(reason) = self.unhealthy_reason.lock().clone() {
            return Err(TaskError::Fatal(reason));
        }
        match exit_state {
            Exit::Recorded(ExitRecord {
                failed: Some((step, errno)),
                ..
            }) => Err(self.start_error(step, errno)),
            Exit::Recorded(ExitRecord { code: 0, .. }) => Ok(()),
            Exit::Recorded(exit) => Err(TaskError::Exit {
                code: exit.code,
                cause: exit
                    .signal
                    .map(|signal| format!("killed by signal {signal}")),
            }),
            Exit::Lost => Err(fatal(
                "the task's shim was killed, which also killed the task",
            )),
            Exit::NeverStarted => Err(fatal("no record of the task's process")),
        }
    }

    fn start_error(&self, step: FailedStep, errno: i32) -> TaskError {
        let error = io::Error::from_raw_os_error(errno);
        let action = match step {
            FailedStep::Log => "open the task log".to_owned(),
            FailedStep::Cgroup => "join the task's cgroups".to_owned(),
            FailedStep::Program => {
                let program = self.plan.as_ref().ok().and_then(|plan| plan.argv.first());
                format!("run {:?}", program.map_or("", String::as_str))
            }
        };
        fatal(format!("cannot {action}: {error}"))
    }

    /// Runs health checks until the task's health is no longer `initial`. Stops the task and fails
    /// if it becomes unhealthy.
    async fn run_health_checks(
        &self,
        health: &HealthCheck,
        initial: HealthState,
    ) -> Result<(), TaskError> {
        let mut tracker = HealthTracker::new(health);
        if initial == HealthState::Healthy {
            // Replay the success that made the task healthy.
            tracker.observe(true, Duration::ZERO);
        }
        // If the start time is unknown, the health check's start period counts as over.
        let started_at = self.started_at.get();
        let uptime = || started_at.map_or(Duration::MAX, Instant::elapsed);
        loop {
            tokio::time::sleep(tracker.next_delay(uptime())).await;
            let uptime_at_check = uptime();
            let command = self.health_check_command(health)?;
            let success = match check::run(command, health.timeout).await {
                Ok(success) => success,
                Err(error) => {
                    tracing::warn!(task = %self.workspace.id, %error, "failed to run health check");
                    continue;
                }
            };
            let state = tracker.observe(success, uptime_at_check);
            if state == HealthState::Unhealthy {
                let failures = tracker.failures();
                let reason = format!("unhealthy: {failures} health checks failed in a row");
                *self.unhealthy_reason.lock() = Some(reason.clone());
                self.workspace.stop(Signal::TERM).await?;
                return Err(TaskError::Fatal(reason));
            }
            if state != initial {
                return Ok(());
            }
        }
    }

    /// Builds the health check command, with the task's environment, user and cgroups.
    fn health_check_command(&self, health: &HealthCheck) -> Result<Spawn, TaskError> {
        let plan = self.plan()?;
        let (program, args) = health
            .test
            .split_first()
            .ok_or_else(|| fatal("empty health check"))?;
        let ports = self.ports();
        let env = launch::environment(&self.executor, &self.workspace, &self.task, plan, &ports);
        Ok(Spawn {
            dir: Some(launch::working_dir(&self.workspace, plan)),
            ids: resolve_user(plan)?,
            cgroups: cgroup::task_cgroups(&self.workspace.id)
                .iter()
                .filter_map(|group| cgroup::open_procs(group).ok())
                .collect(),
            ..Spawn::with_args_and_env(program, args, &env)
        })
    }

    fn ports(&self) -> Vec<HostPort> {
        match self.workspace.phase() {
            Ok(Phase::Running(shim, _) | Phase::Lost(shim)) => shim.ports,
            _ => Vec::new(),
        }
    }
}

/// Creates the task's directories, files and cgroups. Returns warnings.
fn prepare_workspace(
    workspace: &Workspace,
    plan: &Plan,
    payloads: &[Payload],
    strictness: Strictness,
) -> Result<Vec<String>, TaskError> {
    let user_ids = resolve_user(plan)?;
    workspace
        .control
        .create()
        .map_err(io_error("create the task's control directory"))?;
    make_task_dir(workspace).map_err(io_error("create the task's directory"))?;
    for payload in payloads {
        let action = format!("write {} {}", payload.file.kind, payload.file.id);
        write_payload(workspace, payload).map_err(io_error(&action))?;
    }
    // Change the owner only after the writes above, which may run as root. Another process of the
    // task's user could otherwise redirect them with a symbolic link.
    if let Some(user_ids) = user_ids {
        std::os::unix::fs::chown(&workspace.dir, Some(user_ids.uid), Some(user_ids.gid))
            .map_err(io_error("change the owner of the task's directory"))?;
    }
    if !plan.cgroup_limits.any_set() {
        return Ok(Vec::new());
    }
    match cgroup::create(&workspace.id, &plan.cgroup_limits) {
        Ok(_) => Ok(Vec::new()),
        Err(error) if strictness.strict_limits => {
            Err(fatal(format!("cannot enforce limits: {error}")))
        }
        Err(error) => Ok(vec![format!("limits are not enforced: {error}")]),
    }
}

/// Returns whether the task's files exist. On a tmpfs, they do not survive a reboot.
fn is_prepared(workspace: &Workspace, plan: &Plan) -> bool {
    let mut files = plan.files.iter();
    workspace.dir.exists()
        && files.all(|file| files_dir(workspace, file.kind).join(&file.path).exists())
}

/// Returns the task's `secrets` or `configs` directory.
fn files_dir(workspace: &Workspace, kind: FileKind) -> PathBuf {
    workspace.dir.join(format!("{kind}s"))
}

/// Creates an empty task directory that only its owner can access. One left by an earlier
/// preparation is removed, because the task's user may have changed its contents.
fn make_task_dir(workspace: &Workspace) -> io::Result<()> {
    files::remove_directory(&workspace.dir)?;
    files::create_directory(&workspace.dir, 0o700)?;
    for kind in [FileKind::Secret, FileKind::Config] {
        let files = files_dir(workspace, kind);
        files::create_directory(&files, 0o755)?;
        fs::set_permissions(&files, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

fn write_payload(workspace: &Workspace, payload: &Payload) -> io::Result<()> {
    let file = &payload.file;
    let mut dir = files_dir(workspace, file.kind);
    let path = dir.join(&file.path);
    // Create each level with an explicit mode, so the task's user can traverse it under any umask.
    for name in file.path.parent().into_iter().flatten() {
        dir.push(name);
        files::create_directory(&dir, 0o755)?;
    }
    files::replace(&path, &payload.data, 0o600)?;
    // Only root can chown. Otherwise the task runs as the agent's user anyway.
    if rustix::process::geteuid().is_root() {
        std::os::unix::fs::chown(&path, file.uid, file.gid)?;
    }
    fs::set_permissions(&path, fs::Permissions::from_mode(file.mode))
}

/// Spawns blocking work that continues even if the returned future is dropped.
fn spawn_in_flight<T: Clone + Send + Sync + 'static>(
    work: impl FnOnce() -> Result<T, TaskError> + Send + 'static,
) -> InFlight<T> {
    let in_flight = tokio::spawn(blocking(work));
    let result = async move { in_flight.await.unwrap_or(Err(TaskError::Cancelled)) };
    result.boxed().shared()
}

async fn wait_for_in_flight<T: Clone>(work: &Mutex<Option<InFlight<T>>>) {
    let in_flight = work.lock().clone();
    if let Some(in_flight) = in_flight {
        // The result is not needed: callers read the task's state from the disk.
        let _ = in_flight.await;
        *work.lock() = None;
    }
}

#[tonic::async_trait]
impl Controller for ProcessController {
    /// Does nothing: only the desired state of a task can change.
    async fn update(&self, _task: Arc<Task>) -> Result<(), TaskError> {
        self.check_not_closed()
    }

    async fn prepare(&self) -> Result<(), TaskError> {
        self.check_not_closed()?;
        // Concurrent preparations would write the same files.
        wait_for_in_flight(&self.preparation).await;
        if !matches!(self.workspace.phase()?, Phase::NotStarted) {
            return Err(TaskError::AlreadyPrepared);
        }
        let plan = self.plan()?.clone();
        let dependencies = self.executor.dependencies.for_task(self.task.clone());
        let payloads = payload::payloads(&plan, &dependencies)?;
        if payloads.iter().any(|payload| payload.sensitive) && !self.executor.roots.on_tmpfs {
            return Err(fatal(
                "secrets require a tmpfs for task files (--task-tmpfs)",
            ));
        }
        let workspace = self.workspace.clone();
        let strictness = self.executor.config.strictness;
        let preparation =
            spawn_in_flight(move || prepare_workspace(&workspace, &plan, &payloads, strictness));
        *self.preparation.lock() = Some(preparation.clone());
        let warnings = preparation.await?;
        *self.preparation_warnings.lock() = warnings;
        Ok(())
    }

    async fn start(&self) -> Result<(), TaskError> {
        self.check_not_closed()?;
        let launch_result = match self.workspace.phase()? {
            Phase::NotStarted => {
                wait_for_in_flight(&self.preparation).await;
                if !is_prepared(&self.workspace, self.plan()?) {
                    self.prepare().await?;
                }
                self.launch().await
            }
            Phase::Running(..) => Err(TaskError::AlreadyStarted),
            Phase::Exited(_) | Phase::Lost(_) => return Err(TaskError::AlreadyStarted),
        };
        if !matches!(launch_result, Ok(()) | Err(TaskError::AlreadyStarted)) {
            return launch_result;
        }
        self.started_at.get_or_init(Instant::now);
        if let Some(health) = &self.plan()?.health {
            tokio::select! {
                biased;
                exit_state = self.workspace.exited() => return self.exit_result(exit_state?),
                result = self.run_health_checks(health, HealthState::Starting) => result?,
            }
        }
        launch_result
    }

    async fn wait(&self) -> Result<(), TaskError> {
        self.check_not_closed()?;
        let health = self.plan().ok().and_then(|plan| plan.health.as_ref());
        let exit_state = match health {
            None => self.workspace.exited().await?,
            Some(health) => tokio::select! {
                biased;
                exit_state = self.workspace.exited() => exit_state?,
                // `start` has already waited for a successful check.
                result = self.run_health_checks(health, HealthState::Healthy) => return result,
            },
        };
        self.exit_result(exit_state)
    }

    async fn shutdown(&self) -> Result<(), TaskError> {
        self.stop(Signal::TERM).await
    }

    async fn terminate(&self) -> Result<(), TaskError> {
        self.stop(Signal::USR1).await
    }

    async fn remove(&self) -> Result<(), TaskError> {
        self.stop(Signal::TERM).await?;
        let workspace = self.workspace.clone();
        blocking(move || workspace.delete()).await
    }

    async fn close(&self) {
        self.closed.store(true, Ordering::Release);
    }

    async fn container_status(&self) -> Option<ContainerStatus> {
        let shim = self.workspace.control.read_shim().ok()??;
        let exit = self.workspace.control.read_exit().ok().flatten();
        Some(ContainerStatus {
            container_id: self.workspace.id.clone(),
            pid: match &exit {
                Some(_) => 0,
                None => shim.program.map_or(0, |program| program.pid),
            },
            exit_code: exit.map_or(0, |exit| exit.code),
        })
    }

    async fn port_status(&self) -> Option<PortStatus> {
        let configs = self.ports().into_iter().map(|port| PortConfig {
            name: String::new(),
            protocol: port.protocol,
            target_port: port.target,
            published_port: port.published,
            publish_mode: PublishMode::Host as i32,
        });
        let ports: Vec<PortConfig> = configs.collect();
        (!ports.is_empty()).then_some(PortStatus { ports })
    }

    fn warning(&self) -> Option<String> {
        let mut warnings = self.plan().ok()?.warnings.clone();
        warnings.extend_from_slice(&self.preparation_warnings.lock());
        (!warnings.is_empty()).then(|| warnings.join("; "))
    }
}
