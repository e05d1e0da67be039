//! The `process` executor, a development tool that runs tasks as child processes.
//!
//! A task has the image `host`, a command, an environment, a stop signal and a grace period. A spec
//! that needs more is rejected. There is no isolation: the process runs as the user of `swarmd`.
//!
//! Each task has its own process group, led by a watchdog: a shell that kills the group when its
//! standard input closes. Only `swarmd` holds that pipe, so a task and its descendants end with
//! `swarmd`, even if that is killed.

use std::io;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustix::process::{Pid, Signal};
use tokio::process::{Child, Command};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::Progress;
use super::output::Output;
use crate::agent::machine::{Step, TaskError};
use crate::api::task::has_health_check;
use crate::api::types::{LogContext, LogStream, Task};
use crate::api::{naming, time};
use crate::runtime::blocking;
use crate::spawn;

/// The watchdog's script. It ignores the signals that a task may send to its own group.
const WATCHDOG: &str = "trap '' HUP INT QUIT TERM; read -r line; kill -s KILL 0";
/// Default time between the stop signal and `SIGKILL`.
const DEFAULT_GRACE: Duration = Duration::from_secs(10);
/// Time to read the last output. A descendant that left the group may keep the pipes open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The accepted stop signals.
const SIGNALS: [(&str, Signal); 8] = [
    ("HUP", Signal::HUP),
    ("INT", Signal::INT),
    ("QUIT", Signal::QUIT),
    ("KILL", Signal::KILL),
    ("USR1", Signal::USR1),
    ("USR2", Signal::USR2),
    ("TERM", Signal::TERM),
    ("WINCH", Signal::WINCH),
];

/// The tokio tasks that wait for a node's processes. Dropping them kills the processes.
#[derive(Default)]
pub(in crate::agent) struct Supervisors {
    running: JoinSet<()>,
    /// Notified when a process has started or ended.
    pub(in crate::agent) changed: Arc<Notify>,
}

impl Supervisors {
    /// Waits until all processes have ended.
    pub(in crate::agent) async fn join(mut self) {
        while self.running.join_next().await.is_some() {}
    }

    fn spawn(&mut self, process: Arc<Process>) {
        // The set keeps finished tasks until they are joined.
        while self.running.try_join_next().is_some() {}

        let changed = self.changed.clone();
        self.running.spawn(async move {
            let result = match process.clone().supervise(&changed).await {
                Ok(status) => TaskError::check_exit(exit_code(status)),
                Err(error) => {
                    let program = &process.spec.program;
                    Err(TaskError::Fatal(format!("cannot run {program:?}: {error}")))
                }
            };
            process.result.get_or_init(|| result);
            changed.notify_one();
        });
    }
}

/// A task of the process executor. Dropping it stops the process gracefully.
pub(in crate::agent) struct ProcessTask {
    process: Arc<Process>,
    is_supervised: bool,
}

impl ProcessTask {
    /// Accepts a task, or returns the reason why it cannot run as a process.
    pub(super) fn new(task: &Task) -> Result<ProcessTask, String> {
        let process = Process {
            spec: Spec::of(task)?,
            output: Arc::new(Output::new(LogContext {
                service_id: task.service_id.clone(),
                node_id: task.node_id.clone(),
                task_id: task.id.clone(),
            })),
            stop: CancellationToken::new(),
            pid: OnceLock::new(),
            result: OnceLock::new(),
        };
        Ok(ProcessTask {
            process: Arc::new(process),
            is_supervised: false,
        })
    }

    pub(super) fn poll(&mut self, step: Step, supervisors: &mut Supervisors) -> Progress {
        let result = self.process.result.get().cloned();
        match step {
            Step::Start if !self.is_supervised => {
                self.is_supervised = true;
                supervisors.spawn(self.process.clone());
                Progress::Waiting
            }
            Step::Wait if !self.is_supervised => {
                let reason = "the process ended with the swarmd that started it";
                Progress::Done(Err(TaskError::Fatal(reason.to_owned())))
            }
            Step::Start if self.pid().is_some() => Progress::Done(Ok(())),
            Step::Start | Step::Wait => result.map_or(Progress::Waiting, Progress::Done),
            Step::Shutdown if self.is_supervised && result.is_none() => {
                self.process.stop.cancel();
                Progress::Waiting
            }
            Step::Prepare | Step::Shutdown => Progress::Done(Ok(())),
        }
    }

    pub(super) fn pid(&self) -> Option<i32> {
        self.process.pid.get().map(|pid| pid.as_raw_nonzero().get())
    }

    pub(super) fn output(&self) -> Arc<Output> {
        self.process.output.clone()
    }
}

impl Drop for ProcessTask {
    fn drop(&mut self) {
        self.process.stop.cancel();
    }
}

/// The state that a task shares with its supervisor.
struct Process {
    spec: Spec,
    output: Arc<Output>,
    stop: CancellationToken,
    pid: OnceLock<Pid>,
    result: OnceLock<Result<(), TaskError>>,
}

impl Process {
    /// Starts the process, notifies `started`, and waits until the process has ended.
    async fn supervise(self: Arc<Self>, started: &Notify) -> io::Result<ExitStatus> {
        let process = self.clone();
        let (watchdog, mut child) = blocking(move || process.spec.spawn()).await?;
        let pid = pid_of(&child)?;
        self.pid.get_or_init(|| pid);
        started.notify_one();

        let output = self.output.clone();
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        let collecting = AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::join!(
                output.collect(LogStream::Stdout, stdout),
                output.collect(LogStream::Stderr, stderr),
            )
        }));

        // On a stop, send the stop signal, and kill the process if it outlasts its grace period.
        if self.stop.run_until_cancelled(child.wait()).await.is_none() {
            // The child has not been reaped, so its ID cannot have been reused.
            rustix::process::kill_process(pid, self.spec.stop_signal)?;
            let exit = tokio::time::timeout(self.spec.grace, child.wait()).await;
            if exit.is_err() {
                child.start_kill()?;
            }
        }
        let status = child.wait().await?;

        // This closes the watchdog's pipe, and so kills any descendants.
        drop(watchdog);
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, collecting).await;
        Ok(status)
    }
}

fn pid_of(child: &Child) -> io::Result<Pid> {
    let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    pid.ok_or_else(|| io::Error::other("the process has no ID"))
}

/// Returns the exit code. As in Docker, death by signal `n` is `128 + n`.
fn exit_code(status: ExitStatus) -> i32 {
    let by_signal = || 128 + status.signal().unwrap_or_default();
    status.code().unwrap_or_else(by_signal)
}

/// The supported part of a task's spec.
struct Spec {
    program: String,
    args: Vec<String>,
    env: Vec<String>,
    stop_signal: Signal,
    /// Time between the stop signal and `SIGKILL`.
    grace: Duration,
}

impl Spec {
    fn of(task: &Task) -> Result<Spec, String> {
        let container = task.spec().container();
        if !naming::is_host_image(&container.image) {
            return Err(format!("image {:?} needs a Docker Engine", container.image));
        }
        if let Some(feature) = unsupported_feature(task) {
            return Err(format!(
                "the process executor does not support {feature}; use a Docker Engine"
            ));
        }

        let mut argv = container.command.iter().chain(&container.args).cloned();
        Ok(Spec {
            program: argv.next().ok_or("the image \"host\" needs a command")?,
            args: argv.collect(),
            env: container.env.clone(),
            stop_signal: stop_signal(&container.stop_signal)?,
            grace: match &container.stop_grace_period {
                None => DEFAULT_GRACE,
                grace => time::to_std_or_zero(grace.as_ref()),
            },
        })
    }

    /// Starts the watchdog, and the process in the watchdog's group. Returns both, in this order.
    fn spawn(&self) -> io::Result<(Child, Child)> {
        let watchdog = Command::from(spawn::command("/bin/sh"))
            .args(["-c", WATCHDOG])
            .stdin(Stdio::piped())
            .spawn()?;

        let mut command = spawn::command(&self.program);
        command
            .args(&self.args)
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            // Docker uses an entry without `=` to unset a variable.
            .envs(self.env.iter().filter_map(|entry| entry.split_once('=')))
            .current_dir("/")
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(pid_of(&watchdog)?.as_raw_nonzero().get());
        Ok((watchdog, Command::from(command).spawn()?))
    }
}

/// Returns the first feature that the task needs and a plain process lacks.
fn unsupported_feature(task: &Task) -> Option<&'static str> {
    fn is_set<T: Default + PartialEq>(field: &Option<T>) -> bool {
        field.as_ref().is_some_and(|value| *value != T::default())
    }

    let spec = task.spec().container();
    let resources = task.spec().resources();
    let mut networks = task.networks.iter().map(|attachment| attachment.network());
    let has_network = networks.any(|network| network.spec().annotations().name != "host");
    let has_template = spec.env.iter().any(|entry| entry.contains("{{"));
    let has_health_check = is_set(&spec.healthcheck) && has_health_check(task);
    let has_swap_limit = resources.swap_bytes.is_some() || resources.memory_swappiness.is_some();

    let features = [
        ("secrets", !spec.secrets.is_empty()),
        ("configs", !spec.configs.is_empty()),
        ("mounts", !spec.mounts.is_empty()),
        ("networks", has_network),
        ("published ports", !task.endpoint().ports.is_empty()),
        ("health checks", has_health_check),
        ("templates", has_template),
        ("a working directory", !spec.dir.is_empty()),
        ("a user", !spec.user.is_empty()),
        ("groups", !spec.groups.is_empty()),
        ("resource limits", is_set(&resources.limits)),
        ("swap limits", has_swap_limit),
        ("a process limit", spec.pids_limit != 0),
        ("ulimits", !spec.ulimits.is_empty()),
        ("a terminal", spec.tty),
        ("an open standard input", spec.open_stdin),
        ("a read-only root file system", spec.read_only),
        ("privileges", is_set(&spec.privileges)),
        ("capabilities", !spec.capability_add.is_empty()),
        ("capabilities", !spec.capability_drop.is_empty()),
        ("sysctls", !spec.sysctls.is_empty()),
        ("a hosts file", !spec.hosts.is_empty()),
        ("a DNS configuration", is_set(&spec.dns_config)),
        ("a host name", !spec.hostname.is_empty()),
        ("an init process", is_set(&spec.init)),
        ("isolation", spec.isolation != 0),
        ("an OOM score", spec.oom_score_adj != 0),
    ];
    let mut features = features.into_iter();
    features.find_map(|(name, is_needed)| is_needed.then_some(name))
}

/// Parses a signal name (`SIG` is optional) or number. Defaults to `SIGTERM`.
fn stop_signal(text: &str) -> Result<Signal, String> {
    if text.is_empty() {
        return Ok(Signal::TERM);
    }

    let name = text.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    SIGNALS
        .into_iter()
        .find(|(candidate, signal)| *candidate == name || signal.as_raw().to_string() == text)
        .map(|(_, signal)| signal)
        .ok_or_else(|| format!("unknown stop signal {text:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::task_spec::Runtime;
    use crate::api::types::{ContainerSpec, HealthConfig, Shared, TaskSpec};

    fn accept(script: &str, edit: fn(&mut ContainerSpec)) -> Result<ProcessTask, String> {
        let mut container = ContainerSpec {
            image: "host".to_owned(),
            command: vec!["sh".to_owned()],
            args: vec!["-c".to_owned(), script.to_owned()],
            ..Default::default()
        };
        edit(&mut container);
        ProcessTask::new(&Task {
            spec: Some(Shared::new(TaskSpec {
                runtime: Some(Runtime::Container(container)),
                ..Default::default()
            })),
            ..Default::default()
        })
    }

    struct Fixture {
        task: ProcessTask,
        supervisors: Supervisors,
    }

    impl Fixture {
        fn new(script: &str, edit: fn(&mut ContainerSpec)) -> Fixture {
            Fixture {
                task: accept(script, edit).unwrap(),
                supervisors: Supervisors::default(),
            }
        }

        async fn perform(&mut self, step: Step) -> Result<(), TaskError> {
            loop {
                if let Progress::Done(result) = self.task.poll(step, &mut self.supervisors) {
                    return result;
                }
                self.supervisors.changed.notified().await;
            }
        }

        fn text(&self, stream: LogStream) -> String {
            let lines = self.task.output().read(&mut 0).into_iter();
            let lines = lines.filter(|line| line.stream() == stream);
            String::from_utf8(lines.flat_map(|line| line.data).collect()).unwrap()
        }

        /// Starts the task and returns the first line that it prints.
        async fn start(&mut self) -> String {
            self.perform(Step::Start).await.unwrap();
            wait_until(|| !self.text(LogStream::Stdout).is_empty()).await;
            self.text(LogStream::Stdout).trim().to_owned()
        }
    }

    async fn wait_until(condition: impl Fn() -> bool) {
        let poll = async {
            while !condition() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let timeout = Duration::from_secs(60);
        tokio::time::timeout(timeout, poll).await.unwrap();
    }

    /// Returns whether a process is gone or a zombie, which has no command line.
    fn has_ended(pid: &str) -> bool {
        let command_line = std::fs::read(format!("/proc/{pid}/cmdline"));
        command_line.unwrap_or_default().is_empty()
    }

    #[tokio::test]
    async fn exit_code_and_output_are_recorded() {
        let script = "echo $GREETING; echo oops >&2; exit 3";
        let mut fixture = Fixture::new(script, |spec| spec.env.push("GREETING=a=b".to_owned()));
        fixture.perform(Step::Start).await.unwrap();
        assert_eq!(fixture.perform(Step::Wait).await, Err(TaskError::Exit(3)));
        assert_eq!(fixture.text(LogStream::Stdout), "a=b\n");
        assert_eq!(fixture.text(LogStream::Stderr), "oops\n");

        let mut fixture = Fixture::new("kill -9 $$", |_| {});
        fixture.perform(Step::Start).await.unwrap();
        assert_eq!(fixture.perform(Step::Wait).await, Err(TaskError::Exit(137)));
    }

    #[tokio::test]
    async fn start_failure_reports_reason() {
        let mut fixture = Fixture::new("", |spec| spec.command[0] = "/missing".to_owned());
        let error = fixture.perform(Step::Start).await.unwrap_err().to_string();
        assert!(error.starts_with("cannot run \"/missing\": No such file"));
    }

    #[tokio::test]
    async fn shutdown_is_graceful_then_forced() {
        let script = "trap 'echo bye; exit' USR1; echo up; sleep 1000 & wait";
        let mut fixture = Fixture::new(script, |spec| spec.stop_signal = "SIGUSR1".to_owned());
        fixture.start().await;
        fixture.perform(Step::Shutdown).await.unwrap();
        assert_eq!(fixture.text(LogStream::Stdout), "up\nbye\n");

        let mut fixture = Fixture::new("trap '' TERM; echo $$; exec sleep 1000", |spec| {
            spec.stop_grace_period = Some(time::from_std(Duration::from_millis(10)));
        });
        let pid = fixture.start().await;
        fixture.perform(Step::Shutdown).await.unwrap();
        assert!(has_ended(&pid));
    }

    #[tokio::test]
    async fn descendants_end_with_the_task() {
        let mut fixture = Fixture::new("sleep 1000 & echo $!", |_| {});
        let descendant = fixture.start().await;
        fixture.perform(Step::Wait).await.unwrap();
        wait_until(|| has_ended(&descendant)).await;
    }

    #[test]
    fn specs_that_need_more_are_rejected_with_the_reason() {
        let reason = |edit| accept("true", edit).map(drop).unwrap_err();
        assert!(reason(|spec| spec.image = "nginx".to_owned()).contains("needs a Docker Engine"));
        assert!(reason(|spec| spec.secrets.push(Default::default())).contains("secrets"));
        assert!(reason(|spec| spec.user = "nobody".to_owned()).contains("a user"));
        assert!(reason(|spec| spec.env.push("A={{.Task.ID}}".to_owned())).contains("templates"));
        assert!(reason(|spec| spec.stop_signal = "HALT".to_owned()).contains("unknown stop"));
        assert!(reason(|spec| (spec.command, spec.args) = Default::default()).contains("command"));
        // Clients send empty messages for options that were not given.
        let empty = |spec: &mut ContainerSpec| spec.healthcheck = Some(HealthConfig::default());
        assert!(accept("true", empty).is_ok());
    }

    /// The job of a release command has a disabled health check.
    #[test]
    fn health_check_is_accepted_only_if_disabled() {
        fn set_test(spec: &mut ContainerSpec, test: &[&str]) {
            spec.healthcheck = Some(HealthConfig {
                test: test.iter().map(|word| word.to_string()).collect(),
                ..Default::default()
            });
        }
        assert!(accept("true", |spec| set_test(spec, &["NONE"])).is_ok());
        let enabled = accept("true", |spec| set_test(spec, &["CMD", "true"]));
        assert!(enabled.map(drop).unwrap_err().contains("health checks"));
    }
}
