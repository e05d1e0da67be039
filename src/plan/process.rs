//! The child process of a plan, `swarmd run-plan`. `manager::plan` starts and supervises it.
//!
//! It opens a checkpoint and runs the controllers on it. For a deploy it first serves the Docker API of
//! that copy, until the client's CLI has exited. It writes no log, because its lines would look like
//! events of the real cluster.

use std::io;
use std::sync::Arc;

use anyhow::Context as _;
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use prost::Message as _;
use tokio::io::DuplexStream;
use tokio::sync::{Notify, watch};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint};

use super::runner::{ClusterCopy, PlanRunner, use_virtual_time};
use crate::api::admin::{Actor, PlanAction, PlanResult, plan_action};
use crate::api::ids::new_id;
use crate::api::image_ref::ImageRef;
use crate::api::roles::Role;
use crate::docker_api::lifecycle::Lifecycle;
use crate::docker_api::plan::{self as copy_api, DeployLog};
use crate::docker_api::{Api, Listener, LocalNode, NodeState, Upstream};
use crate::identity::pki::issue::NodeNames;
use crate::identity::{CertAndKey, Clock, RootCa, SecurityConfig};
use crate::manager::plan::failed;
use crate::manager::plan::files::PlanFiles;
use crate::manager::plan::pipe::{Member, Reply, Setup, read_frame};
use crate::services::plugins::Plugins;
use crate::services::rpc::control::{ControlService, DirectReader};
use crate::services::server::control_socket::ControlSocket;
use crate::storage::Store;
use crate::storage::backup::throttle::NICE;
use crate::storage::crypto::seal::DekRing;
use crate::storage::db::Db;

/// The buffer of the connection between the Docker API and the Control service.
const CONNECTION_BUFFER_BYTES: usize = 256 << 10;

/// Makes the plan that the standard input describes. Call it before the process starts a thread.
pub fn run() -> anyhow::Result<()> {
    give_way_to_manager();
    let (setup, keys) = read_setup().context("cannot read the plan from the manager")?;
    let command_exited = Arc::new(Notify::new());
    watch_manager(setup.files.clone(), command_exited.clone())?;

    // Time can be virtual only on a runtime with one thread.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;

    let reply = match runtime.block_on(make_plan(&setup, &keys, &command_exited)) {
        Ok(result) => Reply::Finished(result.encode_to_vec()),
        Err(status) => Reply::Failed {
            code: status.code().into(),
            message: status.message().to_owned(),
        },
    };
    Ok(reply.write_to(io::stdout())?)
}

/// Lowers the priority of this process, and makes it the first to be killed if memory runs out. A
/// plan works without either, so failures are ignored.
fn give_way_to_manager() {
    let _ = rustix::process::nice(NICE);
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    // `top` and the kernel's log would otherwise call this process "exe".
    let _ = std::fs::write("/proc/self/comm", "swarmd-plan");
}

fn read_setup() -> anyhow::Result<(Setup, DekRing)> {
    let setup = rmp_serde::from_slice(&read_frame(io::stdin())?)?;
    let keys = DekRing::from_bytes(&read_frame(io::stdin())?)?;
    Ok((setup, keys))
}

/// Reads the rest of the standard input on a thread. The input ends if the manager dies, and the
/// thread then removes the files and ends this process, however busy the plan is.
fn watch_manager(files: PlanFiles, command_exited: Arc<Notify>) -> io::Result<()> {
    let watch = move || {
        while read_frame(io::stdin()).is_ok() {
            command_exited.notify_one();
        }
        files.remove();
        // `exit` would run RocksDB's static destructors while other threads use the database.
        let _ =
            rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
    };
    std::thread::Builder::new().spawn(watch).map(drop)
}

async fn make_plan(
    setup: &Setup,
    keys: &DekRing,
    command_exited: &Notify,
) -> Result<PlanResult, Status> {
    let action = PlanAction::decode(&setup.action[..]).map_err(failed)?;
    let copy = open_copy(setup, keys).map_err(failed)?;
    let runner = PlanRunner::start(copy).await?;

    let mut log = DeployLog::default();
    let is_deploy = matches!(action.kind, Some(plan_action::Kind::Deploy(_)));
    if is_deploy {
        log = serve_docker_api(setup, runner.control(), command_exited)
            .await
            .map_err(failed)?;
    }

    // The report names a missing image under its service, so its failed lookup would only repeat
    // that.
    let missing_images = runner.new_images(&log.missing_images)?;
    log.failed_lookups.retain(|lookup| {
        !ImageRef::parse(&lookup.subject).is_ok_and(|image| missing_images.contains(&image))
    });

    // No real client is involved from here on, so delays and timeouts can be skipped.
    use_virtual_time();
    let mut report = runner.finish(&action, &missing_images).await?;

    // The CLI sends the services in a random order, which must not show in the report.
    report.warnings.extend(log.warnings);
    report.warnings.sort();

    // A warning may say how to undo the deploy. The prefix makes clear that there is nothing to undo.
    if is_deploy {
        for warning in &mut report.warnings {
            warning.insert_str(0, "after this deploy: ");
        }
    }
    Ok(PlanResult {
        report: Some(report),
        failed_lookups: log.failed_lookups,
        refused_requests: log.refused_writes,
    })
}

fn open_copy(setup: &Setup, keys: &DekRing) -> anyhow::Result<ClusterCopy> {
    let db = Db::open_scratch(&setup.files.database(), keys)?;
    let host_subnets = setup.host_subnets.iter().map(|subnet| subnet.parse());
    Ok(ClusterCopy {
        store: Store::open(Arc::new(db))?,
        security: Arc::new(untrusted_credentials(setup)?),
        members: setup.members.iter().map(Member::view).collect(),
        host_subnets: host_subnets.collect::<Result<Vec<ipnet::IpNet>, _>>()?,
    })
}

/// Returns credentials with the manager's names from a new CA, which no node trusts.
fn untrusted_credentials(setup: &Setup) -> anyhow::Result<SecurityConfig> {
    let now = Clock::system().now();
    let root = RootCa::generate(now)?;
    let names = NodeNames {
        node_id: &setup.node_id,
        role: Role::Manager,
        organization: &setup.cluster_id,
    };
    let pair = CertAndKey::generate(&root, names, now)?;
    Ok(SecurityConfig::in_memory(root, &pair)?)
}

/// Serves the Docker API of the copy until the client's command has exited.
async fn serve_docker_api(
    setup: &Setup,
    mut control: ControlService,
    command_exited: &Notify,
) -> anyhow::Result<DeployLog> {
    let engine = setup.engine_socket.clone().map(|socket| {
        Upstream::engine(socket)
            .without_starting(setup.engine_unit.clone())
            .read_only_for_plan()
    });
    if let Some(engine) = &engine {
        // The Control service checks that the driver of a secret is installed, but never calls it.
        control = control.with_plugins(Plugins::default().with_engine(Arc::new(engine.clone())));
    }

    // Present the copy as a running manager, and allow only the requests of a deploy.
    let actor = Actor {
        node_id: setup.node_id.clone(),
        ..Default::default()
    };
    let reader = DirectReader::without_raft(control.clone());
    let node = watch::Sender::new(LocalNode {
        state: NodeState::Manager(channel_to(control.routes(), actor)),
        id: setup.node_id.clone(),
        reader: Arc::downgrade(&reader),
        ..Default::default()
    });
    let (lifecycle, _) = Lifecycle::channel();
    let api = Api::new(node.subscribe(), lifecycle);
    let (router, log) = copy_api::restrict(api.router(engine.clone(), None), engine);

    // The name is new each time, so that a CLI which has outlived its plan cannot write to the next.
    let path = std::path::absolute(setup.files.socket_dir.join(format!("{:.8}", new_id())))?;
    let listener = Listener::from(ControlSocket::bind(&path, setup.control_group)?);
    Reply::Listening(path.display().to_string()).write_to(io::stdout())?;
    listener
        .serve_until("plan".to_owned(), router, command_exited.notified())
        .await;
    Ok(std::mem::take(&mut *log.lock()))
}

/// Returns a channel to gRPC services of this process, whose calls are made in the name of `actor`.
fn channel_to(routes: Routes, actor: Actor) -> Channel {
    let dial = move |_: http::Uri| {
        let (client, server) = tokio::io::duplex(CONNECTION_BUFFER_BYTES);
        spawn_server(server, routes.clone(), actor.clone());
        std::future::ready(io::Result::Ok(TokioIo::new(client)))
    };
    Endpoint::from_static("http://localhost").connect_with_connector_lazy(tower::service_fn(dial))
}

/// Serves one connection until its client closes it.
fn spawn_server(stream: DuplexStream, routes: Routes, actor: Actor) {
    let routes = TowerToHyperService::new(routes.prepare());
    let service = hyper::service::service_fn(move |mut request: http::Request<Incoming>| {
        request.extensions_mut().insert(actor.clone());
        hyper::service::Service::call(&routes, request.map(Body::new))
    });
    let server = http2::Builder::new(TokioExecutor::new());
    tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
}
