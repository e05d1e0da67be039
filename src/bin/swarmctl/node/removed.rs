//! `swarmctl node rm`, `removed`, `restore`, `replace` and `renew`.
//!
//! The managers keep a record of each removed node, in order to reject its certificate. `restore`
//! recreates the node from that record.

use std::collections::{BTreeSet, HashSet};
use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};

use super::role::demote_for_removal;
use super::spec::update_and_print;
use crate::cluster::restore::await_check;
use crate::context::Context;
use crate::prompt;
use crate::resolve::{self, Names};
use swarm_manager::api::admin::{
    ListRemovedNodesRequest, RemovedNode, RenewNodeCertificateRequest, RestoreNodeRequest,
    TransferVolumesRequest,
};
use swarm_manager::api::findings::format_remedies;
use swarm_manager::api::naming::{describe_volumes, node_display_name};
use swarm_manager::api::pair;
use swarm_manager::api::time;
use swarm_manager::api::types::raft_member_status::Reachability;
use swarm_manager::api::types::{Node, NodeRole, RemoveNodeRequest, node_status};
use swarm_manager::cells;
use swarm_manager::cli::output::{Format, Row, eprint_text, print_line, print_rows, sanitize};
use swarm_manager::cli::restore::awaited_volumes;
use swarm_manager::note;
use swarm_manager::services::model::remedy::{NodeRef, Remedy};

/// The time that a manager gets to pair with an Engine that was joined by hand.
const PAIRING_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(clap::Args)]
pub struct ReplaceArgs {
    /// The old node. If it was already removed, the new node gets only its volume records
    former: String,
    /// The new node, which gets the old one's labels, name, availability and volume records
    node: String,
}

#[derive(serde::Serialize)]
struct RemovedRow {
    id: String,
    name: String,
    /// The time of removal; empty if it was not recorded.
    removed: String,
    removed_by: String,
    /// Certificate expiry; empty if unknown.
    expires: String,
}

impl Row for RemovedRow {
    const COLUMNS: &'static [&'static str] = &["ID", "NAME", "REMOVED", "BY", "EXPIRES"];
    fn cells(&self) -> Vec<String> {
        cells![
            self.id,
            self.name,
            self.removed,
            self.removed_by,
            self.expires
        ]
    }
}

fn row(node: &RemovedNode, names: &Names) -> RemovedRow {
    let time = |seconds| match seconds {
        0 => String::new(),
        seconds => time::rfc3339_secs(seconds),
    };
    RemovedRow {
        id: node.node_id.clone(),
        name: node.name.clone(),
        removed: time(node.removed_unix_seconds),
        removed_by: names.node(&node.removed_by),
        expires: time(node.certificate_expires_unix_seconds),
    }
}

pub async fn remove(
    context: &mut Context,
    references: &[String],
    force: bool,
) -> anyhow::Result<()> {
    for name in references {
        let node = resolve::node(context, name).await?;
        let homes = crate::volume::homes_on(context, &node.id).await?;

        // Demote a manager first, unless we are connected to it: that would close our socket.
        if force
            && node.manager_status.is_some()
            && node.id != resolve::node(context, "self").await?.id
        {
            demote_for_removal(context, &node.id).await?;
        }

        let request = RemoveNodeRequest {
            node_id: node.id.clone(),
            force,
        };
        context
            .control
            .remove_node(resolve::merged(request))
            .await?;

        print_line(&node.id)?;
        warn_of_homes(
            NodeRef::from(&node),
            homes.into_values().flatten().collect(),
        );
    }
    Ok(())
}

/// Says what becomes of the volumes of a node that was just removed.
fn warn_of_homes(node: NodeRef, volumes: BTreeSet<String>) {
    if volumes.is_empty() {
        return;
    }

    let volumes = Vec::from_iter(volumes);
    let warning = format!(
        "node {} has the data of {}, and tasks that require it keep waiting",
        node.name,
        volumes.join(", ")
    );

    let remedies = [
        Remedy::RestoreNode { node: node.clone() },
        Remedy::ReplaceNode {
            old: node.clone(),
            new: None,
        },
        Remedy::ReleaseVolumes { volumes, node },
    ];
    let fix = format_remedies(remedies.iter().map(Remedy::to_string));
    eprint_text(&format!("Warning: {}{fix}\n", sanitize(&warning)));
}

async fn removed_nodes(context: &mut Context) -> anyhow::Result<Vec<RemovedNode>> {
    let response = context.nodes.list_removed_nodes(ListRemovedNodesRequest {});
    Ok(response.await?.into_inner().nodes)
}

pub async fn list(context: &mut Context) -> anyhow::Result<()> {
    let names = match context.format {
        Format::Table => Names::load(context).await?,
        Format::Json => Names::default(),
    };
    let nodes = removed_nodes(context).await?;
    let ids: HashSet<&String> = nodes.iter().map(|node| &node.node_id).collect();
    let hosts = nodes.iter().filter(|node| !ids.contains(&node.engine_id));
    let rows: Vec<RemovedRow> = hosts.map(|node| row(node, &names)).collect();
    print_rows(context.format, &rows)
}

pub async fn restore(context: &mut Context, references: &[String]) -> anyhow::Result<()> {
    for reference in references {
        let nodes = removed_nodes(context).await?;
        let id = resolve_removed_id(&nodes, reference)?;
        let swarmd = nodes.into_iter().find(|node| node.engine_id == id);
        for node_id in [id.clone()]
            .into_iter()
            .chain(swarmd.map(|node| node.node_id))
        {
            let request = RestoreNodeRequest { node_id };
            context.nodes.restore_node(request).await?;
        }
        print_line(id)?;
    }
    Ok(())
}

/// Finds a removed node by ID or unique name.
fn resolve_removed_id(nodes: &[RemovedNode], reference: &str) -> anyhow::Result<String> {
    if let Some(node) = nodes.iter().find(|node| node.node_id == reference) {
        return Ok(node.node_id.clone());
    }
    let by_name = nodes.iter().filter(|node| node.name == reference);
    match by_name.collect::<Vec<_>>()[..] {
        [node] => Ok(node.node_id.clone()),
        [] => bail!("no removed node {reference}; `swarmctl node removed` lists them"),
        ref several => bail!(
            "{} removed nodes are named {reference}; use an ID",
            several.len()
        ),
    }
}

pub async fn replace(context: &mut Context, args: ReplaceArgs) -> anyhow::Result<()> {
    let new_node = resolve::node(context, &args.node).await?;

    // If the old node has been removed already, only its volume records are left to transfer.
    let existing = resolve::nodes(context).await?;
    let mut holders = crate::volume::holders(context, &args.former).await?;
    holders.remove(&new_node.id);
    match Vec::from_iter(holders).as_slice() {
        [id] if existing.iter().all(|node| node.id != *id) => {
            confirm_data(context, id, &new_node).await?;
            transfer_volumes(context, id, &new_node).await?;
            print_line(&new_node.id)?;
            return require_data(context, &new_node.id).await;
        }
        [] | [_] => {}
        ids => bail!(
            "several nodes are named {}; use an ID: {}",
            args.former,
            ids.join(", ")
        ),
    }

    let old_node = resolve::node(context, &args.former).await?;
    if old_node.id == new_node.id {
        bail!("cannot replace node {} with itself", old_node.id);
    }
    let old_node = wait_for_new_pair(context, old_node, &new_node).await?;
    ensure_gone(&old_node)?;
    confirm_data(context, &old_node.id, &new_node).await?;

    // The host may have returned while the operator was asked.
    let old_node = resolve::node(context, &old_node.id).await?;
    ensure_gone(&old_node)?;
    let old_spec = old_node.spec.clone().unwrap_or_default();

    // Remove the old node last, so that an interrupted command can be repeated.
    transfer_volumes(context, &old_node.id, &new_node).await?;
    let is_already_copied = new_node.spec.as_ref().is_some_and(|spec| {
        spec.annotations == old_spec.annotations && spec.availability == old_spec.availability
    });
    if !is_already_copied {
        update_and_print(context, &new_node.id, |spec| {
            spec.annotations.clone_from(&old_spec.annotations);
            spec.availability = old_spec.availability;
        })
        .await?;
    }

    // Force demotes the manager, and ignores a session of its `swarmd` that has yet to expire.
    let is_manager = old_node.manager_status.is_some();
    remove(context, &[old_node.id], /* force */ is_manager).await?;
    if is_manager {
        note!(
            "The old node was a manager. To have as many managers as before, promote another node."
        );
    }
    require_data(context, &new_node.id).await
}

/// Fails if the old node may still vote, or write to its volumes.
fn ensure_gone(node: &Node) -> anyhow::Result<()> {
    use node_status::State::{Down, Ready};

    let (name, state) = (node_display_name(node), node.status().state());
    let is_manager = node.spec().desired_role() == NodeRole::Manager;
    ensure!(
        !pair::is_locked_out(node),
        "cannot replace node {name}: its manager is locked or stopped, and its containers still \
         run; unlock it, or turn its host off and try again in two minutes"
    );
    ensure!(
        state == Down || (state != Ready && !is_manager),
        "cannot replace node {name}: it is not down; unless its host has joined again as the new \
         node, turn it off, and try again once `swarmctl node ls` shows it as down"
    );
    ensure!(
        !is_manager || node.manager_status().reachability() == Reachability::Unreachable,
        "cannot replace node {name}: it is still a manager; demote it with `swarmctl node demote \
         --wait {}`, turn its host off, and try again in a minute",
        node.id
    );
    Ok(())
}

/// Fails if a manager's host lacks the data of its homes, and a service mounts them. That includes the
/// homes which its pairing has just passed on.
async fn require_data(context: &mut Context, node_id: &str) -> anyhow::Result<()> {
    let node = &resolve::node(context, node_id).await?;
    let homes = crate::volume::homes_on(context, node_id).await?;
    if homes.is_empty() || !pair::is_host_of_manager(node) {
        return Ok(());
    }
    let report = await_check(context, &Vec::from_iter(homes.into_values().flatten())).await?;
    eprint_text(&awaited_volumes(&report));
    ensure!(
        report
            .awaited_volumes
            .iter()
            .all(|volume| volume.service.is_empty()),
        "node {} has replaced the old node, but lacks some of its data",
        node_display_name(node)
    );
    Ok(())
}

/// Waits for up to [`PAIRING_TIMEOUT`] if `new_node` seems to be the Engine of the pair `old_node`,
/// which has just been joined by hand. For a few more seconds, the old node then still counts as a
/// manager, and perhaps as ready. Returns the old node's latest state.
async fn wait_for_new_pair(
    context: &mut Context,
    mut old_node: Node,
    new_node: &Node,
) -> anyhow::Result<Node> {
    let is_pair = pair::swarmd_id(&old_node).is_some() || pair::swarmd_id(new_node).is_some();
    if !is_pair || old_node.description().hostname != new_node.description().hostname {
        return Ok(old_node);
    }

    let is_in_use = |node: &Node| {
        node.spec().desired_role() == NodeRole::Manager
            || node.status().state() == node_status::State::Ready
    };
    let started = Instant::now();
    while is_in_use(&old_node) && started.elapsed() < PAIRING_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        old_node = resolve::node(context, &old_node.id).await?;
    }
    Ok(old_node)
}

/// Asks an operator at a terminal whether a worker has the data of the old node. The managers cannot look
/// at a worker.
async fn confirm_data(context: &mut Context, from: &str, to: &Node) -> anyhow::Result<()> {
    let homes = crate::volume::homes_on(context, from).await?;
    if !homes.is_empty() && !pair::is_host_of_manager(to) && std::io::stdin().is_terminal() {
        let name = node_display_name(to);
        note!("Node {name} must have the data of each replica that you still need:");
        for ((service, slot), volumes) in &homes {
            note!("  {service}.{slot}: {}", describe_volumes(volumes));
        }
        ensure!(
            prompt::ask("Does it have that data?")?,
            "nothing was changed; copy the data first"
        );
    }
    Ok(())
}

/// Gives a node the homes of another.
async fn transfer_volumes(context: &mut Context, from: &str, to: &Node) -> anyhow::Result<()> {
    let request = TransferVolumesRequest {
        from_node_id: from.to_owned(),
        to_node_id: to.id.clone(),
    };
    let response = context.nodes.transfer_volumes(request).await?.into_inner();

    for volume in &response.transferred {
        for copy in volume.copies.iter().filter(|copy| copy.is_home()) {
            note!(
                "{}.{} now uses {} on the new node. The data on the old node is not copied.",
                copy.service,
                volume.slot,
                describe_volumes(&[&volume.name])
            );
        }
    }
    Ok(())
}

pub async fn renew(context: &mut Context, references: &[String]) -> anyhow::Result<()> {
    for reference in references {
        let node = resolve::node(context, reference).await?;
        for id in [node.id.as_str()].into_iter().chain(pair::swarmd_id(&node)) {
            let request = RenewNodeCertificateRequest { node_id: id.into() };
            context.nodes.renew_node_certificate(request).await?;
        }
        print_line(node.id)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_gone_only_if_it_neither_votes_nor_runs_containers() {
        use NodeRole::{Manager, Worker};
        use Reachability::{Reachable, Unreachable};
        use node_status::State::{Disconnected, Down, Ready, Unknown};

        const LOCKED: &str =
            "its manager is locked or stopped, and its containers are still running";
        for (role, reachability, state, message, remedy) in [
            (Manager, Unreachable, Down, "", None),
            (Manager, Unreachable, Down, LOCKED, Some("unlock it")),
            (Manager, Unreachable, Unknown, "", Some("shows it as down")),
            (Manager, Unreachable, Disconnected, "", Some("as down")),
            (Manager, Reachable, Down, "", Some("demote it")),
            (Manager, Reachability::Unknown, Down, "", Some("demote it")),
            (Worker, Reachability::Unknown, Down, "", None),
            (Worker, Reachability::Unknown, Down, LOCKED, Some("unlock")),
            (Worker, Reachability::Unknown, Ready, "", Some("as down")),
        ] {
            let mut node = Node::default();
            node.spec.get_or_insert_default().desired_role = role as i32;
            node.manager_status.get_or_insert_default().reachability = reachability as i32;
            let status = node.status.get_or_insert_default();
            (status.state, status.message) = (state as i32, message.to_owned());

            match (ensure_gone(&node), remedy) {
                (Ok(()), None) => {}
                (Err(error), Some(remedy)) if error.to_string().contains(remedy) => {}
                (result, _) => panic!("{result:?} for {node:?}"),
            }
        }
    }

    #[test]
    fn removed_node_is_found_by_id_or_unique_name() {
        let node = |id: &str, name: &str| RemovedNode {
            node_id: id.into(),
            name: name.into(),
            ..Default::default()
        };
        let nodes = [
            node("a", "db"),
            node("b", "web"),
            node("c", "web"),
            node("web", "x"),
        ];
        assert_eq!(resolve_removed_id(&nodes, "db").unwrap(), "a");
        assert_eq!(
            resolve_removed_id(&nodes, "web").unwrap(),
            "web",
            "an ID takes precedence over a name"
        );
        let error = resolve_removed_id(&nodes[..3], "web")
            .unwrap_err()
            .to_string();
        assert!(error.starts_with("2 removed nodes"), "{error}");
        assert!(resolve_removed_id(&nodes, "nobody").is_err());
    }
}
