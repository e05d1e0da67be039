//! `swarmctl node`: list, change availability, label, promote, remove.

mod capacity;
mod drain;
mod prune;
mod removed;

use std::time::Duration;

use anyhow::bail;
use clap::Subcommand;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;

use crate::resolve::{self, Names, node_name, version};
use crate::{Context, task};
use swarm_manager::api::admin::StatusRequest;
use swarm_manager::api::time::rfc3339_secs;
use swarm_manager::api::types::node_spec::Availability;
use swarm_manager::api::types::*;
use swarm_manager::cli::output::{Format, Row, message_json, print_json, print_rows, print_text};
use swarm_manager::services::ca::history::certificate_not_after;
use swarm_manager::services::control::{METADATA_APPLIED_INDEX, METADATA_FORCE, METADATA_READ};
use swarm_manager::services::server::proxy::READ_LOCAL;

/// Interval for polling a node's role.
const POLL: Duration = Duration::from_millis(200);

#[derive(Subcommand)]
pub enum Command {
    /// List nodes
    Ls {
        /// Only IDs
        #[arg(short, long)]
        quiet: bool,
        /// Read this manager's possibly stale copy; works without a leader
        #[arg(long)]
        stale: bool,
    },
    /// Show a node and its tasks (`self` is this manager's node)
    Inspect {
        node: String,
        /// Also tasks that should no longer run
        #[arg(short, long)]
        all: bool,
    },
    /// Tasks may be placed on the node
    Activate { node: String },
    /// No new tasks for the node; running ones stay
    Pause { node: String },
    /// Move all tasks away from the node
    #[command(after_help = "Example:\n  swarmctl node drain worker-1 --wait --timeout 10m")]
    Drain(drain::DrainArgs),
    /// Make nodes managers
    #[command(after_help = "Example:\n  swarmctl node promote --wait worker-1 worker-2")]
    Promote(RoleArgs),
    /// Make nodes workers; refused if too few managers would be left
    Demote(DemoteArgs),
    /// Change the labels or the name of a node
    #[command(
        after_help = "Examples:\n  swarmctl node update 7fk2 --name db-1\n  swarmctl node update db-1 --label zone=a --label disk=ssd"
    )]
    Update {
        node: String,
        /// KEY=VALUE; all labels together replace the present ones
        #[arg(long, required_unless_present = "name")]
        label: Vec<String>,
        /// Name of the node; empty to use its hostname
        #[arg(long)]
        name: Option<String>,
    },
    /// Remove a node that has left
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Also a node that is not down
        #[arg(short, long)]
        force: bool,
    },
    /// List removed nodes, whose certificates are rejected
    #[command(
        after_help = "They are listed until their certificates have been expired for a week. `swarmctl node restore` takes one back."
    )]
    Removed,
    /// Restore a removed node with its certificate, name and labels
    #[command(after_help = "Example:\n  swarmctl node restore 8hv1pmogexqz5lpu3whxqv1kn")]
    Restore {
        /// IDs or names, as `swarmctl node removed` shows them
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Transfer the name and labels of an old node to the rejoined one, and remove the old node
    #[command(after_help = "Example:\n  swarmctl node replace 8hv1pmo k3x9t2a")]
    Replace(removed::ReplaceArgs),
    /// Renew node certificates now, for example before a long shutdown
    #[command(after_help = "Example:\n  swarmctl node renew $(swarmctl node ls --quiet)")]
    Renew {
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Remove the records of workers that are gone and have no tasks
    #[command(
        after_help = "Examples:\n  swarmctl node prune --dry-run\n  swarmctl node prune --down-for 1h"
    )]
    Prune(prune::PruneArgs),
}

#[derive(clap::Args)]
pub struct RoleArgs {
    #[arg(required = true)]
    nodes: Vec<String>,
    /// Wait until the nodes have taken the role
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
    /// Demote even if this loses the quorum, which blocks all changes until it is restored
    #[arg(short, long)]
    force: bool,
}

#[derive(serde::Serialize)]
struct NodeRow {
    id: String,
    name: String,
    membership: String,
    status: String,
    availability: String,
    manager_status: String,
    leader: bool,
    address: String,
    engine: String,
    certificate_expires: Option<String>,
    message: String,
}

impl Row for NodeRow {
    const COLUMNS: &'static [&'static str] = &[
        "ID",
        "NAME",
        "MEMBERSHIP",
        "STATUS",
        "AVAILABILITY",
        "MANAGER STATUS",
        "ENGINE",
        "CERT EXPIRES",
    ];
    fn cells(&self) -> Vec<String> {
        vec![
            self.id.clone(),
            self.name.clone(),
            self.membership.clone(),
            self.status.clone(),
            self.availability.clone(),
            format!(
                "{}{}",
                self.manager_status,
                if self.leader { " *" } else { "" }
            ),
            self.engine.clone(),
            self.certificate_expires
                .as_deref()
                .and_then(|time| time.split('T').next())
                .unwrap_or_default()
                .to_owned(),
        ]
    }
}

pub async fn run(context: &mut Context, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Ls { quiet, stale } => list(context, quiet, stale).await,
        Command::Inspect { node, all } => inspect(context, &node, all).await,
        Command::Activate { node } => availability(context, &node, Availability::Active).await,
        Command::Pause { node } => availability(context, &node, Availability::Pause).await,
        Command::Drain(args) => drain::run(context, args).await,
        Command::Promote(args) => roles(context, args, NodeRole::Manager, false).await,
        Command::Demote(args) => roles(context, args.roles, NodeRole::Worker, args.force).await,
        Command::Update { node, label, name } => {
            let labels = crate::service::flags::pairs(&label)?;
            change(context, &node, |spec| {
                let annotations = spec.annotations.get_or_insert_default();
                if !label.is_empty() {
                    annotations.labels = labels.clone();
                }
                if let Some(name) = &name {
                    annotations.name.clone_from(name);
                }
            })
            .await
        }
        Command::Rm { nodes, force } => remove(context, &nodes, force).await,
        Command::Removed => removed::list(context).await,
        Command::Restore { nodes } => removed::restore(context, &nodes).await,
        Command::Replace(args) => removed::replace(context, args).await,
        Command::Renew { nodes } => removed::renew(context, &nodes).await,
        Command::Prune(args) => prune::run(context, args).await,
    }
}

async fn list(context: &mut Context, quiet: bool, stale: bool) -> anyhow::Result<()> {
    let mut request = tonic::Request::new(ListNodesRequest::default());
    if stale {
        let local = MetadataValue::from_static(READ_LOCAL);
        request.metadata_mut().insert(METADATA_READ, local);
    }
    let response = context.control.list_nodes(request).await?;
    if stale && !quiet {
        let applied = response.metadata().get(METADATA_APPLIED_INDEX);
        let applied = applied.and_then(|index| index.to_str().ok());
        eprintln!(
            "From this manager's own copy at log index {}; it may be old.",
            applied.unwrap_or("unknown")
        );
    }
    let nodes = response.into_inner().nodes;
    if quiet {
        let ids: String = nodes.iter().map(|node| format!("{}\n", node.id)).collect();
        print_text(&ids)?;
        return Ok(());
    }
    let rows: Vec<NodeRow> = nodes.iter().map(row).collect();
    print_rows(context.format, &rows)?;
    let down = nodes.iter().filter(|node| {
        node.status
            .as_ref()
            .is_some_and(|status| status.state() == node_status::State::Down)
    });
    if let Some(first) = first_expiry(down)
        && context.format == Format::Table
    {
        eprintln!(
            "Warning: nodes that are down cannot renew their certificates; the first expires at {first}."
        );
    }
    let duplicate_names = prune::duplicate_names(&nodes);
    if duplicate_names > 0 && context.format == Format::Table {
        eprintln!(
            "{duplicate_names} down nodes share a hostname with another node and may be left from a \
             rejoin; see `swarmctl node prune --dry-run`."
        );
    }
    Ok(())
}

/// Returns the earliest certificate expiry of `nodes`, with the name of its node.
pub fn first_expiry<'a>(nodes: impl Iterator<Item = &'a Node>) -> Option<String> {
    let (expiry, name) = nodes
        .filter_map(|node| Some((certificate_not_after(node)?, node_name(node))))
        .min()?;
    Some(format!("{} ({name})", rfc3339_secs(expiry)))
}

fn row(node: &Node) -> NodeRow {
    let spec = node.spec.clone().unwrap_or_default();
    let status = node.status.clone().unwrap_or_default();
    let manager = node.manager_status.clone();
    let is_manager = manager.is_some() || spec.desired_role() == NodeRole::Manager;
    NodeRow {
        id: node.id.clone(),
        name: node_name(node),
        membership: spec.membership().as_str_name().to_string(),
        status: status.state().as_str_name().to_string(),
        availability: spec.availability().as_str_name().to_string(),
        manager_status: match &manager {
            Some(manager) => manager.reachability().as_str_name().to_string(),
            None if is_manager => "UNKNOWN".to_string(),
            None => String::new(),
        },
        leader: manager.as_ref().is_some_and(|manager| manager.leader),
        address: status.addr,
        engine: node
            .description
            .as_ref()
            .and_then(|description| description.engine.as_ref())
            .map(|engine| engine.engine_version.clone())
            .unwrap_or_default(),
        message: status.message,
        certificate_expires: certificate_not_after(node).map(rfc3339_secs),
    }
}

async fn inspect(context: &mut Context, reference: &str, all: bool) -> anyhow::Result<()> {
    let node = resolve::node(context, reference).await?;
    let json = message_json("docker.swarmkit.v1.Node", &node)?;
    print_json(&json)?;
    if context.format == Format::Table {
        let filters = list_tasks_request::Filters {
            node_ids: vec![node.id.clone()],
            ..Default::default()
        };
        let tasks = resolve::tasks(context, filters).await?;
        let names = Names::load(context).await?;
        if let Some(expiry) = certificate_not_after(&node) {
            print_text(&format!(
                "\nCertificate expires: {}\n",
                rfc3339_secs(expiry)
            ))?;
        }
        print_text(&format!("\n{}\n", capacity::text(&node, &tasks)))?;
        task::print(context, &names, tasks, all, false)?;
    }
    Ok(())
}

pub async fn availability(
    context: &mut Context,
    reference: &str,
    to: Availability,
) -> anyhow::Result<()> {
    change(context, reference, |spec| spec.set_availability(to)).await
}

async fn roles(
    context: &mut Context,
    args: RoleArgs,
    to: NodeRole,
    force: bool,
) -> anyhow::Result<()> {
    let mut alive = Vec::new();
    for node in &args.nodes {
        alive.push(is_alive(&resolve::node(context, node).await?));
        update_spec(context, node, force, |spec| spec.set_desired_role(to)).await?;
    }
    if args.wait {
        let deadline = Instant::now() + args.timeout;
        for (node, is_alive) in args.nodes.iter().zip(alive) {
            await_role(context, node, is_alive, to, deadline).await?;
        }
    }
    Ok(())
}

/// Waits until a promoted node is a reachable raft member, or a demoted one has left the group. A
/// live node must also have its new certificate, so that its role can be changed again.
async fn await_role(
    context: &mut Context,
    reference: &str,
    was_alive: bool,
    to: NodeRole,
    deadline: Instant,
) -> anyhow::Result<()> {
    let status = context.admin.status(StatusRequest::default()).await?;
    let own_id = status.into_inner().node_id;
    let mut is_own = reference == "self";
    loop {
        let node = match resolve::node(context, reference).await {
            Ok(node) => node,
            // A demoted manager closes its control socket.
            Err(_) if is_own && to == NodeRole::Worker => return Ok(()),
            Err(error) => return Err(error),
        };
        is_own = node.id == own_id;
        let member = node.manager_status.as_ref();
        let reached = node.role == to as i32
            && match to {
                NodeRole::Manager => member.is_some_and(|member| {
                    member.reachability == raft_member_status::Reachability::Reachable as i32
                }),
                NodeRole::Worker => {
                    let must_renew = was_alive && is_ready(&node);
                    member.is_none() && (!must_renew || has_certificate(&node, to))
                }
            };
        if reached {
            return Ok(());
        }
        if Instant::now() >= deadline {
            bail!(
                "node {reference} has not become a {} yet: {}; it keeps retrying, see its log",
                to.as_str_name().to_lowercase(),
                waits_for(&node, to)
            );
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Describes the step that a role change is waiting for.
fn waits_for(node: &Node, to: NodeRole) -> &'static str {
    let is_member = node.manager_status.is_some();
    match (to, has_certificate(node, to)) {
        (NodeRole::Worker, _) if is_member => "it is still a member of the raft group",
        (_, false) if !is_ready(node) => "it is offline and cannot renew its certificate",
        (_, false) => "it has no certificate for that role yet",
        (NodeRole::Manager, true) if is_member => {
            "it is unreachable or still catching up (see `swarmctl cluster status`)"
        }
        (NodeRole::Manager, true) => {
            "it is not a member of the raft group: the other managers have to reach it at its address"
        }
        (NodeRole::Worker, true) => "its role is being updated",
    }
}

fn is_ready(node: &Node) -> bool {
    let status = node.status.as_ref();
    status.is_some_and(|status| status.state == node_status::State::Ready as i32)
}

/// Returns true for a reachable manager. Raft notices a crash sooner than the dispatcher does.
fn is_alive(node: &Node) -> bool {
    let reachable = raft_member_status::Reachability::Reachable as i32;
    let member = node.manager_status.as_ref();
    is_ready(node) && member.is_some_and(|member| member.reachability == reachable)
}

/// Returns true if the node's latest certificate was issued for `role`.
fn has_certificate(node: &Node, role: NodeRole) -> bool {
    let certificate = node.certificate.as_ref();
    certificate.is_some_and(|certificate| {
        let status = certificate.status.as_ref();
        let state = status.map_or(0, |status| status.state);
        certificate.role == role as i32 && state == issuance_status::State::Issued as i32
    })
}

/// Applies `edit` to the node's spec, retrying on version conflicts. Succeeds if nothing changes.
pub async fn change(
    context: &mut Context,
    reference: &str,
    edit: impl Fn(&mut NodeSpec),
) -> anyhow::Result<()> {
    update_spec(context, reference, false, edit).await
}

/// Like [`change`]. With `force`, overrides safety checks and sends even an unchanged spec.
async fn update_spec(
    context: &mut Context,
    reference: &str,
    force: bool,
    edit: impl Fn(&mut NodeSpec),
) -> anyhow::Result<()> {
    let mut attempt = 0;
    loop {
        attempt += 1;
        let node = resolve::node(context, reference).await?;
        let mut spec = node.spec.clone().unwrap_or_default();
        edit(&mut spec);
        if Some(&spec) == node.spec.as_ref() && !force {
            return Ok(print_text(&format!("{}\n", node.id))?);
        }
        let mut request = tonic::Request::new(UpdateNodeRequest {
            node_id: node.id.clone(),
            node_version: version(&node.meta),
            spec: Some(spec),
        });
        if force {
            let yes = MetadataValue::from_static("true");
            request.metadata_mut().insert(METADATA_FORCE, yes);
        }
        match context.control.update_node(request).await {
            Ok(_) => return Ok(print_text(&format!("{}\n", node.id))?),
            Err(status) if attempt < crate::ATTEMPTS && crate::stale_update(&status).is_some() => {}
            Err(status) => return Err(status.into()),
        }
    }
}

pub async fn remove(
    context: &mut Context,
    reference: &[String],
    force: bool,
) -> anyhow::Result<()> {
    for name in reference {
        let node = resolve::node(context, name).await?;
        let request = RemoveNodeRequest {
            node_id: node.id.clone(),
            force,
        };
        context.control.remove_node(request).await?;
        print_text(&format!("{}\n", node.id))?;
    }
    Ok(())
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
        let mut record = |node: &Node| steps.push(waits_for(node, NodeRole::Manager));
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
        let demoted = waits_for(&node, NodeRole::Worker);
        assert!(demoted.contains("still a member"), "{demoted}");
    }
}
