//! `swarmctl node`: list, change availability, label, promote, remove.

mod capacity;
mod drain;
mod prune;
mod removed;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use clap::{Subcommand, ValueEnum};
use futures::TryStreamExt as _;
use tokio::net::UnixStream;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;

use crate::resolve::{self, node_name, version};
use crate::service::flags::merge_map;
use crate::view::{InspectArgs, ListArgs, ListRow, capitalize, pair};
use crate::{ConflictBackoff, Context, task};
use swarm_manager::api::time::rfc3339_secs;
use swarm_manager::api::types::node_spec::Availability;
use swarm_manager::api::types::*;
use swarm_manager::cli::output::{Format, Row, print_text};
use swarm_manager::services::ca::history::certificate_not_after;
use swarm_manager::services::control::{METADATA_APPLIED_INDEX, METADATA_FORCE, METADATA_READ};
use swarm_manager::services::server::proxy::READ_LOCAL;

/// Interval for polling a node's role.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Time that `node rm --force` waits for a manager to leave the raft group.
const DEMOTION_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Subcommand)]
pub enum Command {
    /// List nodes
    #[command(alias = "list")]
    Ls {
        #[command(flatten)]
        args: ListArgs,
        /// Read this manager's possibly stale copy; works without a leader
        #[arg(long)]
        stale: bool,
    },
    /// Show nodes (`self` is this manager's node); --pretty adds free resources
    Inspect(InspectArgs),
    /// List the current and past tasks of nodes
    Ps {
        #[arg(default_value = "self")]
        nodes: Vec<String>,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Allow new tasks on the node
    Activate { node: String },
    /// Stop placing tasks on the node; running ones stay
    Pause { node: String },
    /// Move all tasks away from the node
    #[command(after_help = "Example:\n  swarmctl node drain worker-1 --wait --timeout 10m")]
    Drain(drain::DrainArgs),
    /// Make nodes managers
    #[command(after_help = "Example:\n  swarmctl node promote --wait worker-1 worker-2")]
    Promote(RoleArgs),
    /// Make nodes workers; refused if too few managers would be left
    Demote(DemoteArgs),
    /// Change the availability, role, labels or name of a node
    #[command(after_help = "Example:\n  swarmctl node update --label-add zone=a db-1")]
    Update(UpdateArgs),
    /// Remove nodes that are down
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Also remove a node that is not down, and demote a manager first
        #[arg(short, long)]
        force: bool,
    },
    /// List removed nodes, whose certificates are rejected
    #[command(
        after_help = "They are listed until their certificates have been expired for a week. `swarmctl node restore` readmits one."
    )]
    Removed,
    /// Restore a removed node with its certificate, name and labels
    #[command(after_help = "Example:\n  swarmctl node restore 8hv1pmogexqz5lpu3whxqv1kn")]
    Restore {
        /// IDs or names, as `swarmctl node removed` shows them
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Remove an old node and give its name, labels and availability to a new one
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
pub struct UpdateArgs {
    node: String,
    /// Whether the node takes new tasks and keeps its current ones
    #[arg(long, value_enum)]
    availability: Option<AvailabilityName>,
    /// Role of the node
    #[arg(long, value_enum)]
    role: Option<RoleName>,
    /// Label to add or change
    #[arg(long, value_name = "KEY=VALUE", value_parser = pair)]
    label_add: Vec<(String, String)>,
    /// Label to remove
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    /// Name of the node; empty to use its hostname
    #[arg(long)]
    name: Option<String>,
}

impl UpdateArgs {
    fn apply(&self, spec: &mut NodeSpec) {
        spec.availability = self
            .availability
            .map_or(spec.availability, |target| target as i32);
        spec.desired_role = self.role.map_or(spec.desired_role, |target| target as i32);
        let annotations = spec.annotations.get_or_insert_default();
        merge_map(&mut annotations.labels, &self.label_add, &self.label_rm);
        if let Some(name) = &self.name {
            annotations.name.clone_from(name);
        }
    }
}

#[derive(Clone, Copy, ValueEnum)]
enum AvailabilityName {
    Active = Availability::Active as isize,
    Pause = Availability::Pause as isize,
    Drain = Availability::Drain as isize,
}

#[derive(Clone, Copy, ValueEnum)]
enum RoleName {
    Worker = NodeRole::Worker as isize,
    Manager = NodeRole::Manager as isize,
}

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
    /// Whether this is the manager that swarmctl is connected to.
    #[serde(rename = "self")]
    is_self: bool,
    role: &'static str,
    labels: BTreeMap<String, String>,
    engine_labels: BTreeMap<String, String>,
    address: String,
    engine: String,
    certificate_expires: Option<String>,
    message: String,
}

impl Row for NodeRow {
    const COLUMNS: &'static [&'static str] = &[
        "ID",
        "HOSTNAME",
        "STATUS",
        "AVAILABILITY",
        "MANAGER STATUS",
        "ENGINE VERSION",
    ];
    fn cells(&self) -> Vec<String> {
        vec![
            format!("{}{}", self.id, if self.is_self { " *" } else { "" }),
            self.name.clone(),
            capitalize(&self.status),
            capitalize(&self.availability),
            capitalize(if self.leader {
                "leader"
            } else {
                &self.manager_status
            }),
            self.engine.clone(),
        ]
    }
}

impl ListRow for NodeRow {
    const FILTERS: &'static [(&'static str, &'static str)] = &[
        ("label", "engine_labels"),
        ("membership", "membership"),
        ("node.label", "labels"),
        ("role", "role"),
    ];
    fn id(&self) -> &str {
        &self.id
    }
    fn extend_fields(&self, fields: &mut serde_json::Value) {
        fields["ID"] = self.id().into();
        fields["Self"] = self.is_self.into();
    }
}

pub async fn run(context: &mut Context, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Ls { args, stale } => list(context, &args, stale).await,
        Command::Inspect(args) => inspect(context, &args).await,
        Command::Ps { nodes, list } => {
            let mut filters = list_tasks_request::Filters::default();
            for name in nodes {
                filters
                    .node_ids
                    .push(resolve::node(context, &name).await?.id);
            }
            task::list(context, filters, list).await
        }
        Command::Activate { node } => set_availability(context, &node, Availability::Active).await,
        Command::Pause { node } => set_availability(context, &node, Availability::Pause).await,
        Command::Drain(args) => drain::run(context, args).await,
        Command::Promote(args) => set_roles(context, args, NodeRole::Manager, false).await,
        Command::Demote(args) => set_roles(context, args.roles, NodeRole::Worker, args.force).await,
        Command::Update(args) => {
            update_and_print(context, &args.node, |spec| args.apply(spec)).await
        }
        Command::Rm { nodes, force } => remove(context, &nodes, force).await,
        Command::Removed => removed::list(context).await,
        Command::Restore { nodes } => removed::restore(context, &nodes).await,
        Command::Replace(args) => removed::replace(context, args).await,
        Command::Renew { nodes } => removed::renew(context, &nodes).await,
        Command::Prune(args) => prune::run(context, args).await,
    }
}

async fn list(context: &mut Context, args: &ListArgs, stale: bool) -> anyhow::Result<()> {
    let mut request = tonic::Request::new(ListNodesRequest::default());
    if stale {
        let local = MetadataValue::from_static(READ_LOCAL);
        request.metadata_mut().insert(METADATA_READ, local);
    }
    let response = swarm_manager::api::list::pages(&context.channel, request).await?;
    if stale && !args.quiet {
        let applied = response.metadata().get(METADATA_APPLIED_INDEX);
        let applied = applied.and_then(|index| index.to_str().ok());
        eprintln!(
            "Read from this manager's local store at log index {}; the data may be stale.",
            applied.unwrap_or("unknown")
        );
    }
    let nodes = response.into_inner().try_concat().await?;
    let connected_id = context.status().await?.node_id;
    let mut rows: Vec<_> = nodes.iter().map(|node| row(node, &connected_id)).collect();
    rows.sort_by(|a, b| a.name.cmp(&b.name));
    args.print(context, rows)?;
    if args.quiet {
        return Ok(());
    }
    let down = nodes
        .iter()
        .filter(|node| node.status().state() == node_status::State::Down);
    if let Some(first) = earliest_expiry_text(down)
        && context.format == Format::Table
    {
        eprintln!(
            "Warning: nodes that are down cannot renew their certificates; the first expires at {first}."
        );
    }
    let duplicate_names = prune::count_duplicate_names(&nodes);
    if duplicate_names > 0 && context.format == Format::Table {
        eprintln!(
            "{duplicate_names} down nodes share a hostname with another node, probably because their \
             hosts left and joined again; see `swarmctl node prune --dry-run`."
        );
    }
    Ok(())
}

/// Returns the earliest certificate expiry of `nodes`, with the name of its node.
pub fn earliest_expiry_text<'a>(nodes: impl Iterator<Item = &'a Node>) -> Option<String> {
    let (expiry, name) = nodes
        .filter_map(|node| Some((certificate_not_after(node)?, node_name(node))))
        .min()?;
    Some(format!("{} ({name})", rfc3339_secs(expiry)))
}

fn row(node: &Node, connected_id: &str) -> NodeRow {
    let engine = node.description().engine.clone().unwrap_or_default();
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
        is_self: node.id == connected_id,
        role: spec.desired_role().as_str_name(),
        labels: spec.annotations.unwrap_or_default().labels,
        engine_labels: engine.labels,
        engine: engine.engine_version,
        message: status.message,
        certificate_expires: certificate_not_after(node).map(rfc3339_secs),
    }
}

async fn inspect(context: &mut Context, args: &InspectArgs) -> anyhow::Result<()> {
    let mut documents = Vec::new();
    for reference in &args.references {
        let node = resolve::node(context, reference).await?;
        let document = args.document("Node", &node, &node)?;
        if !args.pretty {
            documents.push(document);
            continue;
        }
        args.print(context, &[document])?;
        if let Some(expiry) = certificate_not_after(&node) {
            print_text(&format!("Certificate expires: {}\n", rfc3339_secs(expiry)))?;
        }
        let filters = list_tasks_request::Filters {
            node_ids: vec![node.id.clone()],
            ..Default::default()
        };
        let tasks = resolve::tasks(context, filters).await?;
        print_text(&capacity::summary(&node, &tasks))?;
    }
    args.print(context, &documents)
}

pub async fn set_availability(
    context: &mut Context,
    reference: &str,
    target: Availability,
) -> anyhow::Result<()> {
    update_and_print(context, reference, |spec| spec.set_availability(target)).await
}

async fn set_roles(
    context: &mut Context,
    args: RoleArgs,
    target: NodeRole,
    force: bool,
) -> anyhow::Result<()> {
    let mut nodes = Vec::new();
    for reference in &args.nodes {
        nodes.push(resolve::node(context, reference).await?);
    }
    // A demoted manager closes its control socket, so the connected one changes last.
    let connected_id = context.status().await?.node_id;
    let closes_socket = |node: &Node| node.id == connected_id && target == NodeRole::Worker;
    let (connected, others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(closes_socket);
    let deadline = Instant::now() + args.timeout;
    for group in [others, connected] {
        for node in &group {
            update_spec(context, &node.id, force, |spec| {
                spec.set_desired_role(target)
            })
            .await?;
            print_text(&format!("{}\n", node.id))?;
        }
        for node in group.iter().filter(|_| args.wait) {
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
    loop {
        let node = resolve::node(context, id).await?;
        if is_done(&node) {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "node {id} has not become a {} yet: {}; it keeps retrying, see its log",
            target.as_str_name().to_lowercase(),
            pending_step(&node, target)
        );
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
        (NodeRole::Worker, _) if is_member => "it is still a member of the raft group",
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

fn is_ready(node: &Node) -> bool {
    node.status().state == node_status::State::Ready as i32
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

/// Calls [`update_spec`] without force and prints the node's ID.
pub async fn update_and_print(
    context: &mut Context,
    reference: &str,
    edit: impl Fn(&mut NodeSpec),
) -> anyhow::Result<()> {
    let id = update_spec(context, reference, false, edit).await?;
    Ok(print_text(&format!("{id}\n"))?)
}

/// Applies `edit` to the node's spec, retrying on version conflicts, and returns the node's ID.
/// `force` overrides safety checks and sends even an unchanged spec.
async fn update_spec(
    context: &mut Context,
    reference: &str,
    force: bool,
    edit: impl Fn(&mut NodeSpec),
) -> anyhow::Result<String> {
    let mut conflicts = ConflictBackoff::default();
    loop {
        let node = resolve::node(context, reference).await?;
        let mut spec = node.spec.clone().unwrap_or_default();
        edit(&mut spec);
        if Some(&spec) == node.spec.as_ref() && !force {
            return Ok(node.id);
        }
        let mut request = tonic::Request::new(UpdateNodeRequest {
            node_id: node.id.clone(),
            node_version: version(&node.meta),
            spec: Some(spec),
        });
        if force {
            let value = MetadataValue::from_static("true");
            request.metadata_mut().insert(METADATA_FORCE, value);
        }
        match context.control.update_node(request).await {
            Ok(_) => return Ok(node.id),
            Err(status) => conflicts.back_off(status).await?,
        }
    }
}

pub async fn remove(
    context: &mut Context,
    references: &[String],
    force: bool,
) -> anyhow::Result<()> {
    for name in references {
        let node = resolve::node(context, name).await?;
        // Demote a manager first, except the connected one: demotion would close its socket.
        if force && node.manager_status.is_some() && node.id != context.status().await?.node_id {
            let worker = NodeRole::Worker;
            update_spec(context, &node.id, false, |spec| {
                spec.set_desired_role(worker)
            })
            .await?;
            let deadline = Instant::now() + DEMOTION_TIMEOUT;
            let is_done = |node: &Node| has_role(node, worker);
            wait_for_role(context, &node.id, worker, deadline, is_done).await?;
        }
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
