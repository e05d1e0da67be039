//! The processes and files of a plan. However a plan ends, it changes nothing and leaves nothing.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Instant;

use rustix::process::{Pid, Signal, getpriority_process, kill_process};
use serde_json::{Value, json};
use swarm_manager::api::admin::plans_client::PlansClient;
use swarm_manager::api::admin::{
    PlanAction, PlanCommandExited, PlanDeploy, PlanRequest, PlanResponse, PlanResult, plan_action,
    plan_request, plan_response,
};
use swarm_manager::api::types::{
    ListConfigsRequest, ListNodesRequest, ListSecretsRequest, ListServicesRequest, ListTasksRequest,
};
use swarm_manager::docker_api::Upstream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::harness::group::Group;
use crate::harness::pair::answer_to_http2;
use crate::harness::plugin::SOCKETS_DIR;
use crate::harness::process::Process;
use crate::harness::swarmd::Swarmd;
use crate::harness::{
    TIMEOUT, assert_contains, cleanup, eventually, free_port, isolation_available, output_text,
    wait_for,
};
use crate::recovery::mistakes::join;
use crate::security::autolock::enable_autolock;

/// A plan of a deploy, for which the test acts as the Docker CLI. Dropping it cancels the call.
struct Deploy {
    socket: PathBuf,
    api: Upstream,
    requests: mpsc::Sender<PlanRequest>,
    responses: Streaming<PlanResponse>,
}

impl Deploy {
    async fn start(node: &Swarmd) -> Result<Deploy, Status> {
        let (requests, receiver) = mpsc::channel(2);
        let step = Some(plan_request::Step::Start(PlanAction {
            kind: Some(plan_action::Kind::Deploy(PlanDeploy::default())),
            ..Default::default()
        }));
        requests.send(PlanRequest { step }).await.unwrap();
        let mut client = PlansClient::new(node.channel().await);
        let responses = client.plan(ReceiverStream::new(receiver)).await?;
        let mut responses = responses.into_inner();
        let step = responses.message().await?.unwrap().step;
        let Some(plan_response::Step::DockerSocket(socket)) = step else {
            panic!("expected a socket: {step:?}");
        };
        Ok(Deploy {
            api: Upstream::manager(PathBuf::from(&socket)),
            socket: socket.into(),
            requests,
            responses,
        })
    }

    /// Creates an object in the copy, and returns its ID.
    async fn create(&self, kind: &str, spec: Value) -> Value {
        let path = format!("/{kind}/create");
        self.api.post(&path, Some(spec)).await.unwrap()["ID"].clone()
    }

    async fn finish(mut self) -> PlanResult {
        let step = Some(plan_request::Step::CommandExited(PlanCommandExited {}));
        self.requests.send(PlanRequest { step }).await.unwrap();
        match self.responses.message().await.unwrap().unwrap().step {
            Some(plan_response::Step::Result(result)) => result,
            step => panic!("expected a result: {step:?}"),
        }
    }
}

/// Asserts that a manager refuses a plan, and returns the error.
pub async fn refusal(node: &Swarmd) -> Status {
    match Deploy::start(node).await {
        Ok(_) => panic!("the plan was not refused"),
        Err(status) => status,
    }
}

fn service(name: &str) -> Value {
    let container = json!({ "Image": "shop" });
    json!({ "Name": name, "TaskTemplate": { "ContainerSpec": container } })
}

/// Describes the objects that the plans of these tests change in their copies.
async fn objects(node: &Swarmd) -> String {
    let mut control = node.control().await;
    let services = control.list_services(ListServicesRequest::default()).await;
    let tasks = control.list_tasks(ListTasksRequest::default()).await;
    let configs = control.list_configs(ListConfigsRequest::default()).await;
    let secrets = control.list_secrets(ListSecretsRequest::default()).await;
    let nodes = control.list_nodes(ListNodesRequest::default()).await;
    let services = services.unwrap().into_inner().services.into_iter();
    let nodes = nodes.unwrap().into_inner().nodes.into_iter();
    format!(
        "{:?}\n{:?}\n{:?}\n{:?}\n{:?}",
        Vec::from_iter(services.map(|service| service.spec)),
        tasks.unwrap().into_inner(),
        configs.unwrap().into_inner(),
        secrets.unwrap().into_inner(),
        Vec::from_iter(nodes.map(|node| node.spec)),
    )
}

/// Returns the state and the parent's ID of a process, if it is the child of a plan.
fn plan_process(pid: Pid) -> Option<(String, u32)> {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
    let mut fields = stat.split_once("(swarmd-plan) ")?.1.split(' ');
    Some((fields.next()?.to_owned(), fields.next()?.parse().ok()?))
}

fn child_of(node: &Swarmd) -> Option<Pid> {
    let entries = fs::read_dir("/proc").unwrap().flatten();
    entries
        .filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
        .find(|pid| plan_process(*pid).is_some_and(|(_, parent)| parent == node.pid()))
}

fn plan_files(node: &Swarmd) -> Vec<PathBuf> {
    let mut paths = vec![
        node.state_dir().join("raft/plan"),
        node.socket().with_added_extension("plan"),
    ];
    paths.retain(|path| path.exists());
    paths
}

#[track_caller]
fn wait_until_nothing_is_left(node: &Swarmd) {
    wait_for("the plan's child and files are gone", TIMEOUT, || {
        let files = plan_files(node);
        let child = child_of(node);
        if files.is_empty() && child.is_none() {
            return Ok(());
        }
        Err(format!("{files:?}, {child:?}"))
    });
}

/// Starts the manager `host`, which runs the service `web`.
async fn start_with_service(mut node: Swarmd) -> Swarmd {
    let api = node.docker_api_socket();
    node.flags.extend([
        "--hostname=host".to_owned(),
        "--executor=sim".to_owned(),
        format!("--listen-docker-api={}", api.display()),
    ]);
    node.start_and_wait_ready();
    let api = &Upstream::manager(api);
    eventually("the service is created", || async move {
        let created = api.post("/services/create", Some(service("web"))).await;
        created.map_err(|error| error.message)
    })
    .await;
    eventually("its task runs", || async move {
        let tasks = api.get("/tasks").await.unwrap();
        if tasks[0]["Status"]["State"] == "running" {
            return Ok(());
        }
        Err(tasks.to_string())
    })
    .await;
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_under_autolock_plans_on_a_current_and_encrypted_copy() {
    let group = Group::start_with_docker_api(3).await;
    enable_autolock(&group.nodes);
    let leader = group.wait_converged().await;
    let follower = &group.nodes[(leader + 1) % 3];
    let real = Upstream::manager(group.nodes[leader].docker_api_socket());
    let config = json!({ "Name": "recent", "Data": "eA==" });
    real.post("/configs/create", Some(config)).await.unwrap();

    let deploy = Deploy::start(follower).await.unwrap();
    deploy.api.get("/configs/recent").await.unwrap();
    let before = objects(follower).await;
    assert_eq!(deploy.socket.metadata().unwrap().mode() & 0o777, 0o600);
    assert_eq!(answer_to_http2(&deploy.socket), "HTTP/1.1 505");
    let second = refusal(follower).await;
    assert_eq!(second.code(), Code::Aborted, "{second}");

    deploy.create("services", service("needle")).await;
    for file in fs::read_dir(follower.state_dir().join("raft/plan/tables")).unwrap() {
        let path = file.unwrap().path();
        let bytes = fs::read(&path).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        assert!(!text.contains("needle"), "{path:?}");
    }
    let duplicate = deploy.api.post("/services/create", Some(service("needle")));
    assert_eq!(duplicate.await.unwrap_err().status, 409);
    let image = format!("127.0.0.1:{}/shop:42", free_port());
    let lookup = format!("/distribution/{image}/json");
    deploy.api.get(&lookup).await.unwrap_err();
    deploy.api.get("/secrets/missing").await.unwrap_err();

    let result = deploy.finish().await;
    assert_eq!(plan_files(follower), Vec::<PathBuf>::new());
    assert_eq!(child_of(follower), None);
    let failures = result.failed_lookups.iter().chain(&result.refused_requests);
    let subjects = Vec::from_iter(failures.map(|failure| failure.subject.as_str()));
    assert_eq!(subjects, [image.as_str(), "POST /services/create"]);
    assert_eq!(result.report.unwrap().services[0].name, "needle");
    assert_eq!(objects(follower).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_refuses_a_twin_and_gives_no_advice_on_affinity() {
    let node = start_with_service(Swarmd::prepare(&[])).await;
    let database = |name: &str| {
        let mut spec = service(name);
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
            json!([{ "Type": "volume", "Source": "data", "Target": "/data" }]);
        spec
    };
    let api = &Upstream::manager(node.docker_api_socket());
    api.post("/services/create", Some(database("db")))
        .await
        .unwrap();
    eventually("both services run", || async move {
        let tasks = api.get("/tasks").await.unwrap();
        if (0..2).all(|index: usize| tasks[index]["Status"]["State"] == "running") {
            return Ok(());
        }
        Err(tasks.to_string())
    })
    .await;

    // The advice is only ever given in a cluster of several nodes.
    let _worker = join(&node, "worker");
    let deploy = Deploy::start(&node).await.unwrap();
    let twin = deploy
        .api
        .post("/services/create", Some(database("renamed")))
        .await;
    assert_contains(
        &twin.unwrap_err().to_string(),
        "service db runs the same program",
    );

    let mut worker = database("worker");
    worker["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["QUEUE=mail"]);
    deploy.create("services", worker).await;
    assert_eq!(deploy.finish().await.report.unwrap().warnings, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_names_a_missing_image_once() {
    // A router without routes is a registry without images.
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let image = format!("{}/shop:24", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, axum::Router::new()).into_future());
    let node = start_with_service(Swarmd::prepare(&[])).await;

    let deploy = Deploy::start(&node).await.unwrap();
    let lookup = format!("/distribution/{image}/json");
    deploy.api.get(&lookup).await.unwrap_err();
    let mut spec = service("typo");
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image);
    deploy.create("services", spec).await;

    let result = format!("{:#?}", deploy.finish().await);
    assert_contains(&result, "neither in its registry nor on this host");
    assert_eq!(result.matches(&image).count(), 1, "{result}");
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_calls_no_plugin_and_sends_no_notification() {
    if !isolation_available() {
        return;
    }
    let driver = "vault";
    let plugin = UnixListener::bind(format!("{SOCKETS_DIR}/{driver}.sock")).unwrap();
    plugin.set_nonblocking(true).unwrap();
    let mut node = Swarmd::prepare(&[]);
    let events = node.dir.path().join("events");
    let flag = format!("--notify-command=cat >>{}", events.display());
    node.flags.push(flag);
    let node = start_with_service(node).await;
    let before = objects(&node).await;

    let deploy = Deploy::start(&node).await.unwrap();
    let secret = json!({ "Name": "key", "Driver": { "Name": driver } });
    let mut reader = service("reader");
    reader["TaskTemplate"]["ContainerSpec"]["Secrets"] = json!([{
        "SecretID": deploy.create("secrets", secret).await,
        "SecretName": "key",
        "File": { "Name": "key", "UID": "0", "GID": "0", "Mode": 0o400 },
    }]);
    deploy.create("services", reader).await;
    let mut unplaced = service("needle");
    unplaced["TaskTemplate"]["Placement"] = json!({ "Constraints": ["node.hostname==other"] });
    deploy.create("services", unplaced).await;
    let report = deploy.finish().await.report.unwrap();
    let serving = Vec::from_iter(report.services.iter().map(|plan| plan.serving_after));
    assert_eq!(serving, [0, 1], "{report:#?}");

    assert_eq!(plugin.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    let events = fs::read_to_string(events).unwrap_or_default();
    assert!(!events.contains("needle"), "{events}");
    assert_eq!(objects(&node).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn command_or_child_killed_at_random_leaves_nothing() {
    const LOSE: [&str; 4] = ["plan", "node", "lose", "host"];
    const DRAIN: [&str; 4] = ["plan", "node", "drain", "host"];
    let node = start_with_service(Swarmd::prepare(&[])).await;
    let before = objects(&node).await;
    let started_at = Instant::now();
    assert_contains(&output_text(&node.ctl_output(&LOSE)), "web");
    let duration = started_at.elapsed();

    for args in [LOSE, DRAIN].repeat(8) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_swarmctl"));
        command.arg("--socket").arg(node.socket()).args(args);
        let mut command = Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()));
        tokio::time::sleep(duration.mul_f64(rand::random())).await;
        if rand::random::<bool>()
            && let Some(child) = child_of(&node)
        {
            let _ = kill_process(child, Signal::KILL);
            command.0.wait().unwrap();
        }
        drop(command);
        wait_until_nothing_is_left(&node);
    }
    assert_eq!(objects(&node).await, before);
    wait_for("another plan is made", TIMEOUT, || {
        let output = output_text(&node.ctl_output(&LOSE));
        if output.contains("web") {
            return Ok(());
        }
        Err(output)
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn deploy_ends_with_its_child_client_or_manager() {
    let mut node = Swarmd::start(&[]);
    let before = objects(&node).await;
    let start = async |node: &Swarmd| {
        let deploy = Deploy::start(node).await.unwrap();
        deploy.create("services", service("web")).await;
        (deploy, child_of(node).unwrap())
    };

    let (mut deploy, child) = start(&node).await;
    let own_nice = getpriority_process(None).unwrap();
    let child_nice = getpriority_process(Some(child)).unwrap();
    assert_eq!(child_nice, (own_nice + 10).min(19));
    kill_process(child, Signal::KILL).unwrap();
    let error = deploy.responses.message().await.unwrap_err();
    assert_contains(error.message(), "SIGKILL");
    wait_until_nothing_is_left(&node);

    drop(start(&node).await);
    wait_until_nothing_is_left(&node);

    // The child cleans up after a manager that does not return.
    let (_deploy, child) = start(&node).await;
    node.kill();
    wait_for("the child exits", TIMEOUT, || match plan_process(child) {
        Some((state, _)) if state != "Z" => Err(state),
        _ => Ok(()),
    });
    assert_eq!(plan_files(&node), Vec::<PathBuf>::new());
    node.start_and_wait_ready();

    // Both die at once, as in a power loss.
    let (_deploy, child) = start(&node).await;
    node.freeze();
    kill_process(child, Signal::KILL).unwrap();
    node.kill();
    node.start_and_wait_ready();
    wait_until_nothing_is_left(&node);
    assert_eq!(objects(&node).await, before);

    let (mut deploy, _) = start(&node).await;
    assert!(node.stop().0.success());
    let error = deploy.responses.message().await.unwrap_err();
    assert_contains(error.message(), "the manager is stopping");
    assert_eq!(plan_files(&node), Vec::<PathBuf>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn control_group_can_plan_after_an_upgrade_has_replaced_the_program() {
    let group = rustix::process::getegid().as_raw();
    let mut node = Swarmd::prepare(&["--control-group", &group.to_string()]);
    let dir = cleanup::directory_on_disk();
    let program = dir.path().join("swarmd");
    if fs::hard_link(&node.program, &program).is_err() {
        // If this process wrote the copy, another test's child could inherit the open file. Running
        // the copy would then fail with "Text file busy".
        let copied = Command::new("cp").arg(&node.program).arg(&program).status();
        assert!(copied.unwrap().success());
    }
    node.program = program;
    node.start_and_wait_ready();
    drop(dir);

    let deploy = Deploy::start(&node).await.unwrap();
    let socket = deploy.socket.metadata().unwrap();
    assert_eq!((socket.mode() & 0o777, socket.gid()), (0o660, group));
    let socket_dir = deploy.socket.parent().unwrap().metadata().unwrap();
    assert_eq!(socket_dir.mode() & 0o777, 0o711);
    deploy.finish().await;
}

#[test]
fn user_without_access_is_told_how_to_keep_their_variables() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("control");
    let _listener = UnixListener::bind(&socket).unwrap();
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o000)).unwrap();

    // Root ignores the mode of a file only as long as it has its capabilities.
    let mut command = Command::new("setpriv");
    if rustix::process::geteuid().is_root() {
        command.args(["--bounding-set=-all", "--inh-caps=-all"]);
    }
    command.arg(env!("CARGO_BIN_EXE_swarmctl"));
    command.args(["plan", "stack", "deploy", "-c", "shop.yml", "shop"]);
    let output = command.env("SWARM_SOCKET", &socket).output().unwrap();

    assert_contains(&output_text(&output), "set control-group");
    assert_contains(&output_text(&output), "sudo env");
}
