//! `swarmctl node promote` and `demote`.
//!
//! A role change takes several steps after the spec is updated: the node obtains a certificate for
//! its new role, and joins or leaves the raft group. `--wait` polls until all of them are done.

use std::time::Duration;

use anyhow::ensure;
use tokio::net::UnixStream;
use tokio::time::Instant;

use super::spec::update_spec;
use crate::context::Context;
use crate::errors::retry_transient;
use crate::resolve;
use swarm_manager::api::task::is_ready;
use swarm_manager::api::types::*;
use swarm_manager::cli::output::print_line;
use swarm_manager::note;
use swarm_manager::services::rpc::control::METADATA_FORCE;

/// Interval for polling a node's role.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between progress lines while waiting.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Time that `node rm --force` waits for a manager to leave the raft group.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub struct RoleArgs {
    #[arg(required = true)]
    nodes: Vec<String>,
    /// Wait until the nodes have the new role
    #[arg(short, long)]
    wait: bool,
    /// Stop waiting after this time
    #[arg(long, default_value = "60s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

#[derive(clap::Args)]
pub struct DemoteArgs {
    #[command(flatten)]
    roles: RoleArgs,
    /// Demote even if this loses the quorum or the last intact copy of the cluster's state
    #[arg(short, long)]
    force: bool,
}

pub async fn promote(context: &mut Context, args: RoleArgs) -> anyhow::Result<()> {
    set_roles(context, args, NodeRole::Manager, /* force */ false).await
}

pub async fn demote(context: &mut Context, args: DemoteArgs) -> anyhow::Result<()> {
    set_roles(context, args.roles, NodeRole::Worker, args.force).await
}

/// Demotes a manager and waits until it has left the raft group, so that it can be removed.
pub async fn demote_for_removal(context: &mut Context, id: &str) -> anyhow::Result<()> {
    let edit = |spec: &mut NodeSpec| spec.set_desired_role(NodeRole::Worker);
    update_spec(context, id, /* flag */ None, edit).await?;
    let deadline = Instant::now() + DEMOTION_TIMEOUT;
    let is_done = |node: &Node| has_role(node, NodeRole::Worker);
    wait_for_role(context, id, NodeRole::Worker, deadline, is_done).await
}

async fn set_roles(
    context: &mut Context,
    args: RoleArgs,
    target: NodeRole,
    force: bool,
) -> anyhow::Result<()> {
    // Resolve all names before changing anything. A pair's role is held by its `swarmd` node.
    let mut nodes = Vec::new();
    for reference in &args.nodes {
        let id = resolve::node(context, reference).await?.id;
        nodes.push(resolve::role_holder(context, &id).await?);
    }

    // A demoted manager closes its control socket, so demote the one we are connected to last.
    let connected_id = context.status().await?.node_id;
    let closes_socket = |node: &Node| node.id == connected_id && target == NodeRole::Worker;
    let (connected, others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(closes_socket);

    let deadline = Instant::now() + args.timeout;
    for group in [others, connected] {
        for node in &group {
            let edit = |spec: &mut NodeSpec| spec.set_desired_role(target);
            print_line(
                update_spec(context, &node.id, force.then_some(METADATA_FORCE), edit).await?,
            )?;
        }
        if !args.wait {
            continue;
        }

        for node in &group {
            if closes_socket(node) {
                wait_for_disconnect(context, deadline).await?;
            } else {
                let is_done = |current: &Node| {
                    has_role(current, target) && !awaits_worker_certificate(node, current)
                };
                wait_for_role(context, &node.id, target, deadline, is_done).await?;
            }
        }
    }
    Ok(())
}

/// Waits until the connected manager has stopped after its demotion.
async fn wait_for_disconnect(context: &Context, deadline: Instant) -> anyhow::Result<()> {
    while UnixStream::connect(&context.socket).await.is_ok() {
        ensure!(
            Instant::now() < deadline,
            "this manager has not become a worker yet; see `swarmctl cluster status`"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Polls a node until `is_done` returns true for it. `target` is the role that it is changing to.
async fn wait_for_role(
    context: &mut Context,
    id: &str,
    target: NodeRole,
    deadline: Instant,
    is_done: impl Fn(&Node) -> bool,
) -> anyhow::Result<()> {
    let mut next_progress = Instant::now() + PROGRESS_INTERVAL;
    loop {
        // A leader that is demoted hands over its leadership, which fails the calls in progress.
        let left = deadline.saturating_duration_since(Instant::now());
        let node = retry_transient(left, async || resolve::role_holder(context, id).await).await?;
        if is_done(&node) {
            return Ok(());
        }

        ensure!(
            Instant::now() < deadline,
            "node {id} has not become a {} yet: {}; it keeps retrying, see its log",
            target.as_str_name().to_lowercase(),
            pending_step(&node, target)
        );
        if Instant::now() >= next_progress {
            next_progress += PROGRESS_INTERVAL;
            note!("Waiting for node {id}: {}.", pending_step(&node, target));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns true once a promoted node is a reachable raft member, or a demoted one has left.
fn has_role(node: &Node, role: NodeRole) -> bool {
    node.role() == role
        && match role {
            NodeRole::Manager => is_reachable(node),
            NodeRole::Worker => node.manager_status.is_none(),
        }
}

/// Returns true if a demoted manager has yet to receive its worker certificate, without which it
/// cannot be promoted again. Returns false for a manager that is down, which cannot renew. `before`
/// is the node before the demotion.
fn awaits_worker_certificate(before: &Node, current: &Node) -> bool {
    // Check raft reachability too, because a crashed node stays ready until its heartbeat expires.
    let is_live = is_reachable(before) && is_ready(before) && is_ready(current);
    is_live && current.role() == NodeRole::Worker && !has_certificate_for(current, NodeRole::Worker)
}

/// Describes the step that a role change is waiting for.
fn pending_step(node: &Node, target: NodeRole) -> &'static str {
    let is_member = node.manager_status.is_some();
    match (target, has_certificate_for(node, target)) {
        (NodeRole::Worker, _) if is_member => {
            "it is still a member of the raft group (see `swarmctl cluster status`)"
        }
        (_, false) if !is_ready(node) => "it is offline and cannot renew its certificate",
        (_, false) => "it has no certificate for that role yet",
        (NodeRole::Manager, true) if is_member => {
            "it is unreachable or still catching up (see `swarmctl cluster status`)"
        }
        (NodeRole::Manager, true) => {
            "it is not a member of the raft group; check that the managers can reach its address"
        }
        (NodeRole::Worker, true) => "its role is being updated",
    }
}

fn is_reachable(node: &Node) -> bool {
    node.manager_status().reachability() == raft_member_status::Reachability::Reachable
}

/// Returns true if the node's latest certificate was issued for `role`.
fn has_certificate_for(node: &Node, role: NodeRole) -> bool {
    let certificate = node.certificate();
    certificate.role == role as i32
        && certificate.status().state() == issuance_status::State::Issued
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_change_reports_its_current_step() {
        let mut node = Node {
            status: Some(NodeStatus::default()),
            ..Default::default()
        };
        let mut steps = Vec::new();
        let mut record = |node: &Node| steps.push(pending_step(node, NodeRole::Manager));
        record(&node);
        node.status.get_or_insert_default().state = node_status::State::Ready as i32;
        record(&node);
        node.certificate = Some(Certificate {
            role: NodeRole::Manager as i32,
            status: Some(IssuanceStatus {
                state: issuance_status::State::Issued as i32,
                ..Default::default()
            }),
            ..Default::default()
        });
        record(&node);
        node.manager_status = Some(ManagerStatus::default());
        record(&node);
        let stages = ["offline", "certificate for", "not a member", "catching up"];
        for (text, stage) in steps.iter().zip(stages) {
            assert!(text.contains(stage), "{text}");
        }
        let demoted = pending_step(&node, NodeRole::Worker);
        assert!(demoted.contains("still a member"), "{demoted}");
    }
}
