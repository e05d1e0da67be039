//! Tests with real processes and shims (per-task supervisor processes). The test binary acts as the
//! shim through [`shim_entry`].

mod files;

use std::time::Duration;

use rustix::process::Signal;

use super::*;
use crate::agent::exec::TaskError;
use crate::api::types::container_spec::Ulimit;
use crate::api::types::task_spec::Runtime;
use crate::api::types::{
    ContainerSpec, Endpoint, HealthConfig, LogStream, PortConfig, ResourceRequirements, Resources,
    TaskSpec,
};

/// Makes the test binary act as a shim.
const SHIM_VARIABLE: &str = "SWARM_TEST_SHIM";

/// The entry point of shim processes. Does nothing in a normal test run.
#[test]
fn shim_entry() {
    if std::env::var_os(SHIM_VARIABLE).is_some() {
        let code = shim_main();
        std::process::exit(i32::from(code != std::process::ExitCode::SUCCESS));
    }
}

/// A shim command that enters [`shim_entry`].
pub(crate) fn test_shim() -> ShimCommand {
    ShimCommand {
        program: PathBuf::from("/proc/self/exe"),
        args: [
            "agent::exec::process::tests::shim_entry",
            "--exact",
            "--nocapture",
        ]
        .map(str::to_owned)
        .to_vec(),
        env: vec![(SHIM_VARIABLE.into(), "1".into())],
    }
}

/// A node directory. Each executor created on it simulates an agent restart.
struct Host {
    dir: tempfile::TempDir,
    dependencies: Arc<Dependencies>,
}

impl Host {
    fn new() -> Host {
        Host {
            dir: tempfile::tempdir().unwrap(),
            dependencies: Dependencies::new(),
        }
    }

    fn config(&self) -> ProcessConfig {
        ProcessConfig {
            shim: test_shim(),
            ..ProcessConfig::new("node", self.dir.path().join("worker"))
        }
    }

    /// Creates an executor that treats its task directory as a tmpfs.
    fn executor_with(&self, config: ProcessConfig) -> ProcessExecutor {
        let key =
            WorkerKey::open_or_create(&self.dir.path().join("key"), &Default::default()).unwrap();
        let mut executor = ProcessExecutor::new(config, key, self.dependencies.clone()).unwrap();
        let shared = Arc::get_mut(&mut executor.shared).unwrap();
        shared.roots.tasks = self.dir.path().join("tasks");
        shared.roots.on_tmpfs = true;
        executor
    }

    fn executor(&self) -> ProcessExecutor {
        self.executor_with(self.config())
    }

    /// Creates a controller on a new executor, as a restarted agent would.
    async fn controller(&self, task: Task) -> Arc<dyn Controller> {
        self.executor().controller(Arc::new(task)).await.unwrap()
    }

    fn control_dir(&self) -> PathBuf {
        self.dir.path().join("worker/run/t")
    }

    fn task_dir(&self) -> PathBuf {
        self.dir.path().join("tasks/t")
    }

    fn log_lines(&self, stream: LogStream) -> Vec<String> {
        let entries = self.executor().log("t").unwrap().read().unwrap();
        entries
            .into_iter()
            .filter(|entry| entry.stream == stream)
            .map(|entry| String::from_utf8(entry.text).unwrap())
            .collect()
    }
}

/// Polls until the condition holds.
async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(std::time::Instant::now() < deadline, "{description}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn shell(script: &str) -> ContainerSpec {
    ContainerSpec {
        image: super::plan::HOST_IMAGE.to_owned(),
        command: ["/bin/sh", "-c", script].map(str::to_owned).to_vec(),
        ..Default::default()
    }
}

/// Builds the task with ID `t`, in slot 3 of the service `web`.
fn task(spec: ContainerSpec) -> Task {
    Task {
        id: "t".to_owned(),
        node_id: "node".to_owned(),
        slot: 3,
        service_annotations: Some(crate::api::types::Annotations {
            name: "web".to_owned(),
            ..Default::default()
        }),
        spec: Some(TaskSpec {
            runtime: Some(Runtime::Container(spec)),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Builds an exit error. After a signal, `code` is 128 plus its number: 137 for SIGKILL (9).
fn exit_error(code: i32, signal: Option<i32>) -> TaskError {
    TaskError::Exit {
        code,
        cause: signal.map(|signal| format!("killed by signal {signal}")),
    }
}

async fn run(controller: &dyn Controller) -> Result<(), TaskError> {
    controller.prepare().await?;
    controller.start().await?;
    controller.wait().await
}

#[tokio::test]
async fn exit_code_and_output_are_recorded() {
    let host = Host::new();
    let controller = host
        .controller(task(shell("echo out; echo err >&2; exit 3")))
        .await;
    assert_eq!(run(&*controller).await, Err(exit_error(3, None)));
    assert_eq!(host.log_lines(LogStream::Stdout), ["out"]);
    assert_eq!(host.log_lines(LogStream::Stderr), ["err"]);
    let status = controller.container_status().await.unwrap();
    assert_eq!((status.container_id.as_str(), status.exit_code), ("t", 3));
    assert_eq!(controller.start().await, Err(TaskError::AlreadyStarted));
    assert_eq!(controller.prepare().await, Err(TaskError::AlreadyPrepared));

    controller.remove().await.unwrap();
    assert!(!host.control_dir().exists() && !host.task_dir().exists());
    assert_eq!(controller.container_status().await, None);
    controller.close().await;
    assert_eq!(controller.start().await, Err(TaskError::Closed));

    let controller = host.controller(task(shell("exit 0"))).await;
    assert_eq!(run(&*controller).await, Ok(()));
    controller.remove().await.unwrap();

    let controller = host.controller(task(shell("kill -9 $$"))).await;
    assert_eq!(run(&*controller).await, Err(exit_error(137, Some(9))));
}

#[tokio::test]
async fn start_failure_reports_reason() {
    let host = Host::new();
    let mut spec = shell("");
    spec.command = vec!["/no/such/program".to_owned()];
    let controller = host.controller(task(spec)).await;
    let error = TaskError::fatal(
        "process executor: cannot run \"/no/such/program\": No such file or directory (os error 2)",
    );
    assert_eq!(run(&*controller).await, Err(error.clone()));
    // The next agent learns of the failure from the task's record on disk.
    let controller = host.controller(task(shell(""))).await;
    assert_eq!(controller.start().await, Err(TaskError::AlreadyStarted));
    assert!(matches!(controller.wait().await, Err(TaskError::Fatal(_))));
}

#[tokio::test]
async fn shutdown_is_graceful_then_forced() {
    let host = Host::new();
    let graceful = "trap 'echo bye; exit 0' TERM; echo up; while :; do sleep 0.01; done";
    let controller = host.controller(task(shell(graceful))).await;
    controller.prepare().await.unwrap();
    controller.start().await.unwrap();
    eventually("the task is up", || {
        host.log_lines(LogStream::Stdout) == ["up"]
    })
    .await;
    controller.shutdown().await.unwrap();
    assert_eq!(host.log_lines(LogStream::Stdout), ["up", "bye"]);
    assert_eq!(controller.wait().await, Ok(()));
    assert_eq!(
        controller.shutdown().await,
        Ok(()),
        "shutdown is idempotent"
    );
    controller.remove().await.unwrap();

    // A task that ignores the stop signal is killed after the grace period.
    let mut ignores_signals = shell("trap '' TERM USR1; echo up; while :; do sleep 0.01; done");
    ignores_signals.stop_grace_period = Some(prost_types::Duration {
        seconds: 0,
        nanos: 50_000_000,
    });
    let controller = host.controller(task(ignores_signals.clone())).await;
    controller.prepare().await.unwrap();
    controller.start().await.unwrap();
    eventually("the task is up", || {
        host.log_lines(LogStream::Stdout) == ["up"]
    })
    .await;
    controller.shutdown().await.unwrap();
    assert_eq!(controller.wait().await, Err(exit_error(137, Some(9))));
    controller.remove().await.unwrap();

    // `terminate` kills without a grace period.
    ignores_signals.stop_grace_period = None;
    ignores_signals.stop_signal = "SIGUSR1".to_owned();
    let controller = host.controller(task(ignores_signals)).await;
    controller.prepare().await.unwrap();
    controller.start().await.unwrap();
    controller.terminate().await.unwrap();
    assert_eq!(controller.wait().await, Err(exit_error(137, Some(9))));
    controller.remove().await.unwrap();
}

/// Descendants are killed even if they have left the process group and session.
#[tokio::test]
async fn descendants_are_killed_on_exit() {
    let host = Host::new();
    let script = "setsid sh -c 'echo $$ > pid; exec sleep 300' & \
                  while ! [ -s pid ]; do sleep 0.01; done; exit 0";
    let controller = host.controller(task(shell(script))).await;
    assert_eq!(run(&*controller).await, Ok(()));
    let pid = std::fs::read_to_string(host.task_dir().join("pid")).unwrap();
    assert!(
        record::ProcessId::of(pid.trim().parse().unwrap()).is_err(),
        "the descendant is gone"
    );
}

#[tokio::test]
async fn restarted_agent_reattaches_to_task() {
    let host = Host::new();
    let script = "echo started; while ! [ -e go ]; do sleep 0.01; done; exit 7";
    let first = host.controller(task(shell(script))).await;
    first.prepare().await.unwrap();
    first.start().await.unwrap();
    let pid = first.container_status().await.unwrap().pid;
    assert!(pid > 0);
    drop(first);

    let second = host.controller(task(shell(script))).await;
    assert_eq!(second.prepare().await, Err(TaskError::AlreadyPrepared));
    assert_eq!(second.start().await, Err(TaskError::AlreadyStarted));
    assert_eq!(second.container_status().await.unwrap().pid, pid);
    std::fs::write(host.task_dir().join("go"), "").unwrap();
    assert_eq!(second.wait().await, Err(exit_error(7, None)));
    drop(second);

    // The exit status is available to later agents too.
    let third = host.controller(task(shell(script))).await;
    assert_eq!(third.start().await, Err(TaskError::AlreadyStarted));
    assert_eq!(third.wait().await, Err(exit_error(7, None)));
    assert_eq!(
        host.log_lines(LogStream::Stdout),
        ["started"],
        "started once"
    );
}

#[tokio::test]
async fn concurrent_starts_launch_task_once() {
    let host = Host::new();
    let script = "echo started; while ! [ -e go ]; do sleep 0.01; done";
    let controllers: Vec<Arc<dyn Controller>> = {
        let mut all = Vec::new();
        for _ in 0..4 {
            all.push(host.controller(task(shell(script))).await);
        }
        all
    };
    controllers[0].prepare().await.unwrap();
    let starts = controllers.iter().map(|controller| controller.start());
    let results = futures::future::join_all(starts).await;
    let successes = results.iter().filter(|result| result.is_ok()).count();
    assert_eq!(successes, 1, "{results:?}");
    std::fs::write(host.task_dir().join("go"), "").unwrap();
    for controller in &controllers {
        assert_eq!(controller.wait().await, Ok(()));
    }
    assert_eq!(host.log_lines(LogStream::Stdout), ["started"]);
}

/// An agent was killed during a start, and the next agent retries the start before the shim has
/// written its record.
#[tokio::test]
async fn start_in_progress_is_temporary_error() {
    let host = Host::new();
    let controller = host.controller(task(shell("exit 5"))).await;
    controller.prepare().await.unwrap();
    let workspace = host.executor().shared.roots.workspace("t").unwrap();
    let shim_lock = workspace.control.lock().unwrap().unwrap();
    let early = controller.start().await;
    assert!(matches!(early, Err(TaskError::Temporary(_))), "{early:?}");
    drop(shim_lock);
    while let Err(error) = controller.start().await {
        // A child that another test has just forked inherits the lock, and holds it until `exec`.
        assert!(matches!(error, TaskError::Temporary(_)), "{error}");
    }
    assert_eq!(controller.wait().await, Err(exit_error(5, None)));
}

#[tokio::test]
async fn cancelled_start_is_stopped_reliably() {
    // The timeouts cancel the start at different points of its progress.
    for timeout_us in [0, 100, 1000, 5000, 20_000] {
        let host = Host::new();
        let controller = host.controller(task(shell("exec sleep 300"))).await;
        controller.prepare().await.unwrap();
        let start = controller.start();
        let start_result = tokio::time::timeout(Duration::from_micros(timeout_us), start).await;
        controller.shutdown().await.unwrap();
        let workspace = host.executor().shared.roots.workspace("t").unwrap();
        // The task is cancelled or has exited, and can never run again.
        match workspace.phase().unwrap() {
            workspace::Phase::NotStarted => {
                assert!(workspace.control.is_cancelled(), "{start_result:?}")
            }
            // Signal 15 is SIGTERM.
            workspace::Phase::Exited(exit) => assert_eq!(exit.signal, Some(15)),
            other => panic!("{other:?}"),
        }
        assert!(controller.start().await.is_err());
    }
}

/// A cancelled preparation must not recreate files after a removal.
#[tokio::test]
async fn cancelled_prepare_leaves_no_files() {
    for timeout_us in [0, 50, 200, 1000] {
        let host = Host::new();
        let controller = host.controller(task(shell("exit 0"))).await;
        let timeout = Duration::from_micros(timeout_us);
        let _ = tokio::time::timeout(timeout, controller.prepare()).await;
        controller.remove().await.unwrap();
        // Give a preparation that is wrongly still running the time to create files.
        tokio::time::sleep(Duration::from_millis(50)).await;
        assert!(!host.control_dir().exists() && !host.task_dir().exists());
    }
}

#[tokio::test]
async fn killing_shim_kills_task() {
    let host = Host::new();
    let controller = host.controller(task(shell("exec sleep 300"))).await;
    controller.prepare().await.unwrap();
    controller.start().await.unwrap();
    let workspace = host.executor().shared.roots.workspace("t").unwrap();
    let shim_record = workspace.control.read_shim().unwrap().unwrap();
    let shim_handle = shim_record.shim.open().unwrap().unwrap();
    shim_handle.signal(Signal::KILL).unwrap();
    let error = controller.wait().await.unwrap_err().to_string();
    assert!(error.contains("shim was killed"), "{error}");
    let program = shim_record.program.unwrap();
    eventually("the program dies", || program.open().unwrap().is_none()).await;
    controller.remove().await.unwrap();
}

/// The agent and the shim were both killed, and the task's program is already gone.
#[tokio::test]
async fn orphans_of_killed_shim_are_cleaned_up() {
    let host = Host::new();
    let script = "sleep 300 & echo $!; wait";
    let controller = host.controller(task(shell(script))).await;
    controller.prepare().await.unwrap();
    controller.start().await.unwrap();
    eventually("the task is up", || {
        host.log_lines(LogStream::Stdout).len() == 1
    })
    .await;
    let pid = host.log_lines(LogStream::Stdout)[0].parse().unwrap();
    let orphan = record::ProcessId::of(pid).unwrap();
    let workspace = host.executor().shared.roots.workspace("t").unwrap();
    let shim_record = workspace.control.read_shim().unwrap().unwrap();
    let shim_handle = shim_record.shim.open().unwrap().unwrap();
    shim_handle.signal(Signal::KILL).unwrap();
    let program = shim_record.program.unwrap();
    eventually("the program dies", || program.open().unwrap().is_none()).await;
    assert!(orphan.open().unwrap().is_some());

    let controller = host.controller(task(shell(script))).await;
    let error = controller.wait().await.unwrap_err().to_string();
    assert!(error.contains("shim was killed"), "{error}");
    eventually("its child dies", || orphan.open().unwrap().is_none()).await;
    controller.remove().await.unwrap();
}

#[tokio::test]
async fn environment_matches_spec() {
    let host = Host::new();
    let mut spec = shell("env | grep -v ^PATH= | grep -v ^PWD= | sort; pwd");
    // Templates are expanded, the executor's own variables cannot be overridden, and a name without
    // a value stays unset.
    spec.env = vec![
        "NAME={{.Task.Name}}".to_owned(),
        "SLOT={{.Task.Slot}}".to_owned(),
        "SWARM_TASK_ID=forged".to_owned(),
        "UNSET".to_owned(),
    ];
    let mut task = task(spec);
    task.endpoint = Some(Endpoint {
        // For published port 0, the executor picks a free port.
        ports: [(80, 8080), (81, 0)]
            .map(|(target_port, published_port)| PortConfig {
                target_port,
                published_port,
                publish_mode: crate::api::types::port_config::PublishMode::Host as i32,
                ..Default::default()
            })
            .to_vec(),
        ..Default::default()
    });
    let controller = host.controller(task).await;
    controller.prepare().await.unwrap();
    controller.start().await.unwrap();
    controller.wait().await.unwrap();
    let lines = host.log_lines(LogStream::Stdout);
    let dir = host.task_dir();
    let dir = dir.display();
    let free_port = lines
        .iter()
        .find(|line| line.starts_with("SWARM_PORT_81="))
        .unwrap()
        .clone();
    assert!(free_port["SWARM_PORT_81=".len()..].parse::<u16>().unwrap() > 0);
    let mut expected = vec![
        "NAME=web.3.t".to_owned(),
        "SLOT=3".to_owned(),
        "SWARM_NODE_ID=node".to_owned(),
        free_port,
        "SWARM_PORT_80=8080".to_owned(),
        format!("SWARM_SECRETS_DIR={dir}/secrets"),
        "SWARM_SERVICE_NAME=web".to_owned(),
        format!("SWARM_TASK_DIR={dir}"),
        "SWARM_TASK_ID=t".to_owned(),
        "SWARM_TASK_NAME=web.3.t".to_owned(),
        dir.to_string(),
    ];
    let mut lines: Vec<String> = lines
        .into_iter()
        .filter(|line| !line.starts_with("SHLVL=") && !line.starts_with("_="))
        .collect();
    lines.sort();
    expected.sort();
    assert_eq!(lines, expected);
}

#[tokio::test]
async fn health_check_gates_start_and_fails_task() {
    let host = Host::new();
    let from_millis = |millis: i32| {
        Some(prost_types::Duration {
            seconds: 0,
            nanos: millis * 1_000_000,
        })
    };
    let mut spec = shell("exec sleep 300");
    spec.healthcheck = Some(HealthConfig {
        test: vec!["CMD-SHELL".to_owned(), "test -e healthy".to_owned()],
        interval: from_millis(10),
        retries: 2,
        start_period: Some(prost_types::Duration {
            seconds: 300,
            nanos: 0,
        }),
        ..Default::default()
    });
    let controller = host.controller(task(spec.clone())).await;
    controller.prepare().await.unwrap();
    {
        let start = controller.start();
        tokio::pin!(start);
        let early = tokio::time::timeout(Duration::from_millis(100), &mut start).await;
        assert!(early.is_err(), "not healthy yet: {early:?}");
        std::fs::write(host.task_dir().join("healthy"), "").unwrap();
        assert_eq!(start.await, Ok(()));
    }
    std::fs::remove_file(host.task_dir().join("healthy")).unwrap();
    let reason = TaskError::fatal("unhealthy: 2 health checks failed in a row");
    assert_eq!(controller.wait().await, Err(reason));
    assert!(matches!(
        host.executor().shared.roots.workspace("t").unwrap().phase(),
        Ok(workspace::Phase::Exited(_))
    ));
    controller.remove().await.unwrap();

    // Exiting before the first success fails the start.
    spec.command = ["/bin/sh", "-c", "exit 4"].map(str::to_owned).to_vec();
    let controller = host.controller(task(spec)).await;
    controller.prepare().await.unwrap();
    assert_eq!(controller.start().await, Err(exit_error(4, None)));
}

#[tokio::test]
async fn limits_are_applied() {
    let host = Host::new();
    let mut spec = shell("ulimit -n; id -u; exit 0");
    spec.ulimits = vec![Ulimit {
        name: "nofile".to_owned(),
        soft: 99,
        hard: 99,
    }];
    let is_root = rustix::process::geteuid().is_root();
    if is_root {
        // The user `nobody`.
        spec.user = "65534:65534".to_owned();
    }
    // Cgroups are host-wide, so the task ID must be unique.
    let id = crate::api::ids::new_id();
    let mut task = task(spec);
    task.id.clone_from(&id);
    if let Some(spec) = &mut task.spec {
        spec.resources = Some(ResourceRequirements {
            limits: Some(Resources {
                memory_bytes: 256 << 20,
                nano_cpus: 500_000_000,
                ..Default::default()
            }),
            ..Default::default()
        });
    }
    let controller = host.controller(task).await;
    assert_eq!(run(&*controller).await, Ok(()));
    let own_uid = rustix::process::geteuid().as_raw().to_string();
    let uid = if is_root { "65534" } else { own_uid.as_str() };
    let entries = host.executor().log(&id).unwrap().read().unwrap();
    let lines: Vec<&[u8]> = entries.iter().map(|entry| entry.text.as_slice()).collect();
    assert_eq!(lines, [b"99", uid.as_bytes()]);
    // Limits are either enforced or reported in a warning.
    let enforced = !cgroup::task_cgroups(&id).is_empty();
    assert_ne!(enforced, controller.warning().is_some());
    controller.remove().await.unwrap();
    assert!(cgroup::task_cgroups(&id).is_empty());
}

#[tokio::test]
async fn unassigned_tasks_are_removed() {
    let host = Host::new();
    let controller = host.controller(task(shell("exec sleep 300"))).await;
    controller.prepare().await.unwrap();
    controller.start().await.unwrap();
    drop(controller);
    let executor = host.executor();
    executor.retain(BTreeSet::from(["t".to_owned()])).await;
    assert!(host.control_dir().exists());
    executor.retain(BTreeSet::new()).await;
    eventually("the task is removed", || !host.control_dir().exists()).await;
    assert!(!host.task_dir().exists());
}

#[tokio::test]
async fn describes_node() {
    let host = Host::new();
    let description = host.executor().describe().await.unwrap();
    let engine = description.engine.unwrap();
    let plugins: Vec<(&str, &str)> = engine
        .plugins
        .iter()
        .map(|plugin| (plugin.r#type.as_str(), plugin.name.as_str()))
        .collect();
    assert_eq!(
        plugins,
        [
            ("Executor", "process"),
            ("Log", "local"),
            ("Network", "host")
        ]
    );
    assert_eq!(
        engine.engine_version,
        format!("swarmd/{}", env!("CARGO_PKG_VERSION"))
    );
    let resources = description.resources.unwrap();
    assert!(resources.nano_cpus >= 1_000_000_000 && resources.memory_bytes > 1 << 20);
    assert_eq!(description.platform.unwrap().os, "linux");
    assert!(!description.hostname.is_empty());
}

#[tokio::test]
async fn task_tmpfs_must_be_a_tmpfs() {
    let host = Host::new();
    let key = WorkerKey::open_or_create(&host.dir.path().join("key"), &Default::default()).unwrap();
    let result = ProcessExecutor::new(
        ProcessConfig {
            task_tmpfs: Some(host.dir.path().join("disk")),
            ..host.config()
        },
        key,
        Dependencies::new(),
    );
    if !is_tmpfs(host.dir.path()).unwrap() {
        assert!(
            result
                .err()
                .unwrap()
                .to_string()
                .contains("is not on a tmpfs")
        );
    }
}
