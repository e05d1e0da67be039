//! `swarmctl cluster recover`: forced recovery of a running manager.

use std::io::IsTerminal as _;
use std::path::Path;
use std::time::Duration;

use anyhow::bail;

use super::restore;
use super::unlock::{is_locked, send_key};
use crate::context::Context;
use swarm_manager::api::admin::admin_client::AdminClient;
use swarm_manager::api::admin::node_client::NodeClient;
use swarm_manager::api::admin::{RecoverRequest, RestorePhase, StatusRequest};
use swarm_manager::cli::connect::control_socket;
use swarm_manager::cli::output::{Format, print_line, print_text};
use swarm_manager::cli::unlock::UnlockArgs;
use swarm_manager::node::leave::socket_beside;

/// A manager needs up to 3.5 s to notice that its peers are gone.
const QUORUM_POLLS: u32 = 40;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
pub struct Args {
    /// Change nothing; show the data that this manager has, to compare it with other survivors
    #[arg(long)]
    dry_run: bool,
    /// After a restore, resume the cluster without asking, even if that stops containers
    #[arg(short, long, conflicts_with = "dry_run")]
    yes: bool,
    #[command(flatten)]
    unlock: UnlockArgs,
}

pub async fn run(socket: &Path, args: &Args) -> anyhow::Result<()> {
    // A manager that was just restored or rebooted is locked, if the cluster has autolock.
    if let Ok(mut admin) = control_socket(socket).await.map(AdminClient::new)
        && is_locked(&mut admin).await.unwrap_or(false)
    {
        send_key(&mut admin, &args.unlock).await?;
    }

    // Ask the node's own socket, which answers even if the manager cannot start.
    let mut node = NodeClient::new(control_socket(&socket_beside(socket)).await?);
    let response = node.recover(RecoverRequest { dry_run: true }).await?;
    print_text(&response.into_inner().preview)?;
    if args.dry_run {
        return Ok(());
    }

    if keeps_quorum(socket).await {
        bail!(
            "the managers have a quorum, so there is nothing to recover from; remove a lost \
             manager with `swarmctl node demote`"
        );
    }
    node.recover(RecoverRequest { dry_run: false }).await?;
    print_line("\nThe manager has been recovered.\n")?;

    // A cluster that was recovered from a backup starts paused.
    let context = Context::connect(socket.to_owned(), Format::Table, None, false).await?;
    if restore::fetch(&context).await?.phase() == RestorePhase::Running {
        return Ok(());
    }

    // Without a terminal nobody can confirm, so the cluster resumes only with `--yes`.
    let resume_args = restore::Args {
        yes: args.yes,
        dry_run: !std::io::stdin().is_terminal(),
    };
    restore::resume(&context, &resume_args).await
}

/// Returns whether the manager keeps reporting a leader and other managers. A manager that could not
/// start has neither.
async fn keeps_quorum(socket: &Path) -> bool {
    let Ok(channel) = control_socket(socket).await else {
        return false;
    };

    let mut admin = AdminClient::new(channel);
    for _ in 0..QUORUM_POLLS {
        let Ok(status) = admin.status(StatusRequest {}).await else {
            return false;
        };
        let members = &status.get_ref().members;
        let reachable_voters = members
            .iter()
            .filter(|member| member.reachable && !member.learner);
        if status.get_ref().leader_raft_id == 0 || reachable_voters.count() < 2 {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}
