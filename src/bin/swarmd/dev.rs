//! `swarmd dev`: a temporary one-node cluster.
//!
//! It serves the Docker API on a socket of its own, and prints the commands that run a stack file
//! on this machine's Engine. It never changes that Engine itself, which may be in another swarm.

use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;
use tokio_util::sync::CancellationToken;

use crate::args::{Cli, NodeFlags};
use crate::settings::{api_socket, node_config};
use swarm_manager::agent::exec::Executor;
use swarm_manager::api::list;
use swarm_manager::api::types::{JoinTokens, ListClustersRequest};
use swarm_manager::docker_api::LocalNode;
use swarm_manager::node::addresses::DEFAULT_REMOTE_PORT;
use swarm_manager::node::daemon::{Daemon, DaemonConfig};
use swarm_manager::storage::dir::remedy::shell_word;

/// The preferred port of the status page.
const UI_PORT: u16 = 9324;
/// The name of the manager's node. The local Engine joins under the machine's hostname.
const HOSTNAME: &str = "swarmd-dev";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The addresses on which the manager listens.
struct Endpoints {
    remote: SocketAddr,
    ui: SocketAddr,
    control_socket: PathBuf,
    docker_socket: PathBuf,
}

/// Runs the cluster until `shutdown`.
pub async fn run(
    state_dir: Option<PathBuf>,
    socket: Option<PathBuf>,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    // Declared out here, because dropping it deletes the directory.
    let temporary;
    let state_dir = match state_dir {
        Some(dir) => std::path::absolute(dir)?,
        None => {
            temporary = tempfile::Builder::new().prefix("swarmd-dev-").tempdir()?;
            temporary.path().to_owned()
        }
    };
    let socket = socket.unwrap_or_else(|| state_dir.join("control.sock"));
    let endpoints = Endpoints {
        remote: free_address(DEFAULT_REMOTE_PORT)?,
        ui: free_address(UI_PORT)?,
        control_socket: std::path::absolute(socket)?,
        // Only its owner can enter the state directory, which keeps this socket private.
        docker_socket: state_dir.join("docker.sock"),
    };

    // Start from the defaults of an ordinary node.
    let mut flags: NodeFlags = Cli::parse_from(["swarmd"]).node;
    flags.state_dir = state_dir;
    flags.hostname = Some(HOSTNAME.to_owned());
    flags.executor = Executor::Process;
    flags.listen_control_api = endpoints.control_socket.clone();
    flags.listen_addr = endpoints.remote.to_string();
    flags.listen_ui = Some(endpoints.ui);
    let config = DaemonConfig {
        api_sockets: vec![api_socket(endpoints.docker_socket.clone().into(), None)?],
        ..DaemonConfig::default()
    };
    let daemon = Daemon::new(node_config(flags)?, config, shutdown)?;

    // Print the instructions once the manager is ready to give out its join tokens.
    let status = daemon.status();
    tokio::spawn(async move {
        loop {
            let node = status.borrow().clone();
            match join_tokens(node).await {
                Ok(tokens) => return print_welcome(&endpoints, &tokens),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    });
    daemon.run(None, || Ok(Vec::new())).await?;

    // An Engine stays in its swarm, and runs its containers, even if the manager is gone for good.
    println!("Stopped. If an Engine is still in this cluster, take it out: docker swarm leave");
    Ok(())
}

/// Returns a loopback address with the port `preferred` if it is free, or else with any free port.
fn free_address(preferred: u16) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind(("127.0.0.1", preferred))
        .or_else(|_| TcpListener::bind(("127.0.0.1", 0)))
        .context("no port is free on 127.0.0.1")?;
    Ok(listener.local_addr()?)
}

/// Returns the cluster's join tokens. Fails until the node has registered.
async fn join_tokens(node: LocalNode) -> anyhow::Result<JoinTokens> {
    anyhow::ensure!(!node.managers.is_empty(), "the node has not registered");
    let mut clusters = list::all(&node.state.channel()?, ListClustersRequest::default()).await?;
    let tokens = clusters
        .pop()
        .and_then(|cluster| cluster.root_ca?.join_tokens);
    tokens.context("the cluster has no join tokens")
}

/// Prints the commands to try. Each names its socket, because an exported `DOCKER_HOST` would send
/// `docker swarm leave` and `docker ps` to this manager instead of the Engine.
fn print_welcome(endpoints: &Endpoints, tokens: &JoinTokens) {
    let docker_host = format!("unix://{}", endpoints.docker_socket.display());
    let docker = format!("docker -H {}", shell_word(&docker_host));
    let swarmctl = format!(
        "{} --socket {}",
        shell_word(&swarmctl_path().to_string_lossy()),
        shell_word(&endpoints.control_socket.to_string_lossy())
    );

    println!(
        "\
A one-node cluster is running. Its status page is at http://{ui}

In another terminal, add this machine's Docker Engine as a worker. It must be
in no swarm, and be neither Docker Desktop nor rootless Docker:
  docker swarm join --token {worker_token} {remote}

Preview and deploy a stack file, without any `node.role == manager` in it:
  {swarmctl} plan stack deploy -c stack.yml app
  {docker} stack deploy -c stack.yml app
  {docker} stack ps app

When you are done, take the Engine out again. This stops the stack's containers:
  docker swarm leave

Without Docker, the image `host` runs a command as a plain process:
  {swarmctl} service create --name sleeper host sleep 1000

Stop the cluster with Ctrl-C.",
        ui = endpoints.ui,
        remote = endpoints.remote,
        worker_token = tokens.worker,
    );
}

/// Returns the `swarmctl` beside this program, because a build directory is rarely on `PATH`.
fn swarmctl_path() -> PathBuf {
    std::env::current_exe()
        .ok()
        .map(|swarmd| swarmd.with_file_name("swarmctl"))
        .filter(|path| path.exists())
        .unwrap_or_else(|| "swarmctl".into())
}
