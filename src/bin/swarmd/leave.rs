//! `swarmd leave`: makes the local node leave its cluster. The cluster still lists the node.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};

use swarm_manager::api::admin::LeaveNodeRequest;
use swarm_manager::api::admin::node_client::NodeClient;
use swarm_manager::cli::connect;
use swarm_manager::cli::output::print_line;
use swarm_manager::node::disposal::{self, Cause};
use swarm_manager::node::leave::socket_path;
use swarm_manager::note;
use swarm_manager::storage::dir::state_dir::StateDir;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

pub async fn run(state_dir: &Path, force: bool) -> anyhow::Result<()> {
    let socket = socket_path(state_dir);
    let channel = match connect::control_socket(&socket).await {
        Ok(channel) => channel,
        Err(error) if !force => bail!(
            "no node is running in {} ({error}); start it first, or use --force to erase \
             its state",
            state_dir.display()
        ),
        Err(_) => return leave_offline(state_dir),
    };

    let mut client = NodeClient::new(channel);
    let response = tokio::select! {
        response = client.leave(LeaveNodeRequest { force }) => response,
        never = report_progress() => match never {},
    };
    let response = response
        .map_err(|status| anyhow::anyhow!("{}", status.message()))?
        .into_inner();

    print_line(format!(
        "Node {id} left the cluster. To remove it from the node list, run `swarmctl node rm \
         {id}` on a manager.",
        id = response.node_id
    ))?;
    let quarantine = state_dir.join("quarantine");
    if quarantine.exists() {
        print_line(format!(
            "Cluster state that may be the last copy is kept in {}.",
            quarantine.display()
        ))?;
    }
    Ok(())
}

async fn report_progress() -> ! {
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        note!(
            "Waiting for the node to leave: a manager is first demoted (see `swarmctl cluster \
             status`)."
        );
    }
}

/// Erases the state of a stopped node. If the node has raft data or is locked, its state may be the
/// cluster's last copy, and is moved to `quarantine/` instead.
fn leave_offline(state_dir: &Path) -> anyhow::Result<()> {
    if !state_dir.is_dir() {
        bail!("there is no state directory at {}", state_dir.display());
    }

    let state_dir = StateDir::open(state_dir).context("cannot erase the node")?;
    let outcome = match disposal::give_up(&state_dir, Cause::Left { is_forced: true })? {
        Some(path) => format!("The node's state was moved to {}", path.display()),
        None => "Erased the node's state".to_owned(),
    };
    print_line(format!("{outcome}."))?;
    Ok(())
}
