//! Runs of a story against the process of a manager, in real time. They need root.
//!
//! Each run has a thread with private network and mount namespaces, so runs cannot meet, and the
//! kernel removes all that is left of one. `machine.sh` starts the programs.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use backon::{ConstantBuilder, Retryable as _};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;

use super::super::agent::{Connection, Route};
use super::super::host::{Host, Power};
use super::super::{Hosts, SharedSite, Site, Trace, start_host};
use super::client::Api;
use super::engines::Engines;
use super::player::{Commands, Manager, RUN_TIMEOUT, play};
use super::story::Story;
use super::timeline::Timeline;
use super::workers::Workers;
use crate::api::types::ListClustersRequest;
use crate::api::types::control_client::ControlClient;
use crate::api::types::node_spec::Availability;
use crate::cli::connect::{control_socket, engine_control_socket};
use crate::identity::enroll::join::{JoinCredential, download_root, obtain_certificate};
use crate::identity::tls::connect::Address;
use crate::identity::{Clock, SecurityConfig};

const SCRIPT: &str = "tests/data/stories/machine.sh";
const MANAGER_ADDRESS: &str = "192.0.2.254:2377";
const CONTROL_SOCKET: &str = "/run/manager/exec/swarm/control.sock";

/// The niceness of a run and its processes, so that other work, such as our side, yields to them.
const NICENESS: i32 = -15;
const ATTEMPTS: usize = 4;
const UNTIL_LEADING: ConstantBuilder = ConstantBuilder::new()
    .with_delay(Duration::from_millis(200))
    .with_max_times(150);

/// Time between the starts of two runs. A run with model hosts takes just under a second of
/// processor time, so this keeps a recording to one core.
const START_INTERVAL: Duration = Duration::from_secs(1);
static START_TURN: Mutex<()> = Mutex::new(());

#[derive(Clone, Copy)]
pub(super) enum Program {
    Docker,
    /// The `swarmd` and `swarmctl` on `PATH`.
    Swarmd(Commands),
}

#[derive(Clone, Copy)]
pub(super) enum WorkerKind {
    Model,
    Engine,
}

/// Returns the lag above which a run is discarded. An overloaded machine would make Docker look
/// slow, and its recording would then excuse our faults.
fn lag_max(program: Program, kind: WorkerKind) -> Duration {
    match (program, kind) {
        (Program::Docker, WorkerKind::Model) => Duration::from_millis(300),
        // These runs are not recorded. They wait for the `docker` CLI, or for a debug build.
        _ => Duration::from_millis(750),
    }
}

/// Plays a story, and repeats a run that has lagged or could not be set up.
pub(super) fn run(story: &Story, program: Program, kind: WorkerKind) -> Result<Timeline> {
    for _ in 0..ATTEMPTS {
        let turn = START_TURN.lock();
        std::thread::sleep(START_INTERVAL);
        drop(turn);
        let attempt = || run_in_namespaces(story, program, kind);
        match std::thread::scope(|scope| scope.spawn(attempt).join()) {
            Ok(Ok(timeline)) => return Ok(timeline),
            Ok(Err(error)) => println!("discarding a run: {error:#}"),
            Err(_) => anyhow::bail!("the run has panicked"),
        }
    }
    anyhow::bail!("{ATTEMPTS} runs were discarded; if they lagged, lower JOBS")
}

fn run_in_namespaces(story: &Story, program: Program, kind: WorkerKind) -> Result<Timeline> {
    // SAFETY: these flags change neither the address space nor the descriptor table.
    let result = unsafe { libc::unshare(libc::CLONE_NEWNET | libc::CLONE_NEWNS) };
    ensure!(result == 0, "cannot create namespaces; run as root");
    // SAFETY: the call takes no pointer. If it fails, more runs are discarded for their lag.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, NICENESS) };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let run = Box::pin(set_up_and_play(story, program, kind));
    runtime.block_on(async { timeout(RUN_TIMEOUT, run).await })?
}

async fn set_up_and_play(story: &Story, program: Program, kind: WorkerKind) -> Result<Timeline> {
    script(&["lan"]).await?;
    let mut manager = ManagerProcess {
        program,
        machine: Some(program.boot()),
    };
    if matches!(program, Program::Docker) {
        script(&["init", "manager"]).await?;
    }
    let (control, token) = program.await_leadership().await?;

    let mut tasks = JoinSet::new();
    let workers: Box<dyn Workers> = match kind {
        WorkerKind::Model => Box::new(join_model_hosts(story, token, &mut tasks).await?),
        WorkerKind::Engine => Box::new(Engines::join(story, &token, program).await?),
    };

    let commands = match program {
        Program::Docker => Commands::Docker,
        Program::Swarmd(commands) => commands,
    };
    let api = Connection::Remote(control);
    let lag_max = lag_max(program, kind);
    let observer = play(story, commands, &mut manager, api, &*workers, lag_max).await;

    ensure!(tasks.try_join_next().is_none(), "a host has panicked");
    ensure!(observer.lag <= lag_max, "it lagged by {:.1?}", observer.lag);
    // The recording of a manager that has died would excuse anything.
    if manager.machine.is_some() {
        program.await_leadership().await?;
    }
    Ok(observer.timeline)
}

/// Returns a command for an action of `machine.sh`. Its process dies with this thread.
pub(super) fn script_command(args: &[&str]) -> Command {
    let mut command = Command::new("setpriv");
    command
        .args(["--pdeathsig", "KILL", SCRIPT])
        .args(args)
        .stdin(Stdio::null());
    command
}

/// Runs an action of `machine.sh`, and returns its output.
pub(super) async fn script(args: &[&str]) -> Result<String> {
    let output = tokio::process::Command::from(script_command(args))
        .output()
        .await?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{SCRIPT} {} failed: {errors}",
        args[0]
    );
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// The processes of a host. Dropping it kills them all, as a power cut does.
pub(super) struct Machine(Child);

impl Machine {
    pub(super) fn boot(name: &str, program: &str) -> Machine {
        Machine(
            script_command(&["boot", name, program])
                .spawn()
                .expect("run setpriv"),
        )
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Program {
    fn boot(self) -> Machine {
        match self {
            Program::Docker => Machine::boot("manager", "docker-manager"),
            Program::Swarmd(_) => Machine::boot("manager", "swarmd"),
        }
    }

    pub(super) async fn connect(self) -> Result<ControlClient<Channel>> {
        let socket = Path::new(CONTROL_SOCKET);
        Ok(ControlClient::new(match self {
            Program::Docker => engine_control_socket(socket).await?,
            Program::Swarmd(_) => control_socket(socket).await?,
        }))
    }

    /// Returns a client and the workers' join token, once the manager serves requests.
    async fn await_leadership(self) -> Result<(ControlClient<Channel>, String)> {
        let attempt = || async move {
            let mut control = self.connect().await?;
            let response = control
                .list_clusters(ListClustersRequest::default())
                .await?;
            let cluster = response.into_inner().clusters.pop();
            let tokens = cluster.and_then(|it| it.root_ca?.join_tokens);
            anyhow::Ok((control, tokens.context("no join tokens")?.worker))
        };
        attempt.retry(UNTIL_LEADING).await.with_context(|| {
            let log = std::fs::read_to_string("/run/manager/log").unwrap_or_default();
            format!("the manager does not answer, and has logged:\n{log}")
        })
    }
}

struct ManagerProcess {
    program: Program,
    machine: Option<Machine>,
}

impl Manager for ManagerProcess {
    async fn drain_and_wait(&self, node_id: &str) -> tonic::Result<()> {
        let output = script(&["drain", "manager", node_id]).await;
        output
            .map(drop)
            .map_err(|error| tonic::Status::aborted(error.to_string()))
    }

    async fn kill(&mut self) {
        self.machine = None;
    }

    async fn boot(&mut self, _ready_at: Instant) -> Option<Api> {
        self.machine = Some(self.program.boot());
        let (control, _) = self.program.await_leadership().await.ok()?;
        Some(Connection::Remote(control))
    }
}

/// Model hosts without the oracle, which would need the manager's store.
struct RemoteSite {
    hosts: Hosts,
    trace: Trace,
}

impl Site for RemoteSite {
    fn hosts(&mut self) -> &mut Hosts {
        &mut self.hosts
    }

    fn step_host(&mut self, id: &str) -> Option<Instant> {
        let host = self.hosts.get_mut(id).filter(|it| it.power == Power::On)?;
        while host.step(&mut self.trace).is_some() {}
        host.next_due()
    }
}

async fn join_model_hosts(
    story: &Story,
    token: String,
    tasks: &mut JoinSet<()>,
) -> Result<SharedSite> {
    let site: SharedSite = Arc::new(Mutex::new(RemoteSite {
        hosts: Hosts::new(),
        trace: Trace::new(),
    }));
    let (manager, clock) = (Address::tcp(MANAGER_ADDRESS), Clock::system());
    let root = download_root(&manager, None, &clock).await?;
    let credential = JoinCredential::Token {
        token,
        availability: Availability::Active as i32,
    };
    let mut routes = Vec::new();
    for name in story.host_names() {
        let issued = obtain_certificate(&manager, &root, &credential, &clock).await?;
        let security = SecurityConfig::in_memory(root.clone(), &issued.cert_and_key)?;
        routes.push((name, Route::Remote(Arc::new(security), MANAGER_ADDRESS)));
    }
    // The agents start together, so that their heartbeats fall as they do in virtual time.
    for (name, route) in routes {
        let mut host = Host::new(&name, &name);
        host.has_engine_delays = true;
        start_host(host, site.clone(), route, tasks);
    }
    Ok(site)
}
