//! `swarmd dev`: a temporary one-node cluster.

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Parser;
use tokio_util::sync::CancellationToken;

use crate::args::{Cli, NodeFlags};
use crate::settings::node_config;
use swarm_manager::agent::exec::Executor;
use swarm_manager::api::list;
use swarm_manager::api::types::ListClustersRequest;
use swarm_manager::docker_api::LocalNode;
use swarm_manager::node::addresses::DEFAULT_REMOTE_PORT;
use swarm_manager::node::daemon::{Daemon, DaemonConfig};

/// The preferred port of the status page.
const UI_PORT: u16 = 9324;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub async fn run(
    state_dir: Option<PathBuf>,
    socket: Option<PathBuf>,
    shutdown: CancellationToken,
) -> anyhow::Result<()> {
    let temporary;
    let state_dir = match state_dir {
        Some(dir) => std::path::absolute(dir)?,
        None => {
            temporary = tempfile::Builder::new().prefix("swarmd-dev-").tempdir()?;
            temporary.path().to_owned()
        }
    };
    let socket = socket.unwrap_or_else(|| state_dir.join("control.sock"));
    let mut flags: NodeFlags = Cli::parse_from(["swarmd"]).node;
    flags.state_dir = state_dir;
    flags.executor = Executor::Process;
    flags.listen_control_api = socket.clone();
    flags.listen_addr = format!("127.0.0.1:{}", free_port(DEFAULT_REMOTE_PORT)?);
    let ui = SocketAddr::from(([127, 0, 0, 1], free_port(UI_PORT)?));
    flags.listen_ui = Some(ui);
    let address = flags.listen_addr.clone();
    let daemon = Daemon::new(node_config(flags)?, DaemonConfig::default(), shutdown)?;
    let status = daemon.status();
    tokio::spawn(async move {
        let local_node = || status.borrow().clone();
        while print_welcome(local_node(), &address, &socket, ui)
            .await
            .is_err()
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    daemon.run(None, || Ok(Vec::new())).await
}

/// Returns `preferred` if it is free, or else any free port.
fn free_port(preferred: u16) -> anyhow::Result<u16> {
    let listener = TcpListener::bind(("127.0.0.1", preferred))
        .or_else(|_| TcpListener::bind(("127.0.0.1", 0)))
        .context("no port is free on 127.0.0.1")?;
    Ok(listener.local_addr()?.port())
}

/// Prints the join tokens and example commands. Fails until the node has registered.
async fn print_welcome(
    node: LocalNode,
    address: &str,
    socket: &Path,
    ui: SocketAddr,
) -> anyhow::Result<()> {
    anyhow::ensure!(!node.managers.is_empty(), "the node has not registered");
    let mut clusters = list::all(&node.state.channel()?, ListClustersRequest::default()).await?;
    let tokens = clusters
        .pop()
        .and_then(|cluster| cluster.root_ca?.join_tokens);
    let tokens = tokens.context("the cluster has no join tokens")?;
    println!(
        "A one-node cluster is running. Stop it with Ctrl-C.\n\n\
         Status page:    http://{ui}\n\
         Worker token:   {worker}\n\
         Manager token:  {manager}\n\n\
         A Docker Engine on this machine joins with:\n  \
           docker swarm join --token {worker} {address}\n\n\
         Try next:\n  \
           export SWARM_SOCKET={socket}\n  \
           swarmctl node ls\n  \
           swarmctl service create --name web --replicas 3 host sleep 1000\n  \
           swarmctl service ps web",
        worker = tokens.worker,
        manager = tokens.manager,
        socket = socket.display(),
    );
    Ok(())
}
