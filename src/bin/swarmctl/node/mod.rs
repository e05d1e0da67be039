//! `swarmctl node`: list, change availability, label, promote, remove.

mod capacity;
mod drain;
mod prune;
mod removed;
mod role;
mod spec;

use std::collections::BTreeMap;

use clap::{Subcommand, ValueEnum};
use futures::TryStreamExt as _;
use tonic::metadata::MetadataValue;

use crate::context::Context;
use crate::key_value;
use crate::resolve::{self, node_name};
use crate::service::flags::merge_map;
use crate::task;
use crate::view::{InspectArgs, ListArgs, ListRow, capitalize};
use spec::{set_availability, update_and_print};
use swarm_manager::api::pair;
use swarm_manager::api::task::is_down;
use swarm_manager::api::time::rfc3339_secs;
use swarm_manager::api::types::node_spec::Availability;
use swarm_manager::api::types::*;
use swarm_manager::cells;
use swarm_manager::cli::output::{Format, Row, print_text};
use swarm_manager::note;
use swarm_manager::services::rpc::ca::history::certificate_not_after;
use swarm_manager::services::rpc::control::{METADATA_APPLIED_INDEX, METADATA_READ};
use swarm_manager::services::server::proxy::READ_LOCAL;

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
    Promote(role::RoleArgs),
    /// Make nodes workers; refused if too few managers would be left
    Demote(role::DemoteArgs),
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
    #[command(after_help = "\
They are listed until their certificates have been expired for a week.
`swarmctl node restore` readmits one.")]
    Removed,
    /// Restore a removed node with its certificate, name and labels
    #[command(after_help = "Example:\n  swarmctl node restore 8hv1pmogexqz5lpu3whxqv1kn")]
    Restore {
        /// IDs or names, as `swarmctl node removed` shows them
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Remove an old node and give its name, labels, availability and volume records to a new one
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
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value::parse)]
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
        cells![
            format!("{}{}", self.id, if self.is_self { " *" } else { "" }),
            self.name,
            capitalize(&self.status),
            capitalize(&self.availability),
            capitalize(if self.leader {
                "leader"
            } else {
                &self.manager_status
            }),
            self.engine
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
                let node = resolve::node(context, &name).await?;
                filters.node_ids.push(node.id);
            }
            task::list(context, filters, list).await
        }
        Command::Activate { node } => set_availability(context, &node, Availability::Active).await,
        Command::Pause { node } => set_availability(context, &node, Availability::Pause).await,
        Command::Drain(args) => drain::run(context, args).await,
        Command::Promote(args) => role::promote(context, args).await,
        Command::Demote(args) => role::demote(context, args).await,
        Command::Update(args) => {
            update_and_print(context, &args.node, |spec| args.apply(spec)).await
        }
        Command::Rm { nodes, force } => removed::remove(context, &nodes, force).await,
        Command::Removed => removed::list(context).await,
        Command::Restore { nodes } => removed::restore(context, &nodes).await,
        Command::Replace(args) => removed::replace(context, args).await,
        Command::Renew { nodes } => removed::renew(context, &nodes).await,
        Command::Prune(args) => prune::run(context, args).await,
    }
}

async fn list(context: &mut Context, args: &ListArgs, stale: bool) -> anyhow::Result<()> {
    let mut request = resolve::merged(ListNodesRequest::default());
    if stale {
        let local = MetadataValue::from_static(READ_LOCAL);
        request.metadata_mut().insert(METADATA_READ, local);
    }

    let response = swarm_manager::api::list::pages(&context.channel, request).await?;
    if stale && !args.quiet {
        let applied = response.metadata().get(METADATA_APPLIED_INDEX);
        let applied = applied.and_then(|index| index.to_str().ok());
        note!(
            "Read from this manager's local store at log index {}; the data may be stale.",
            applied.unwrap_or("unknown")
        );
    }

    let nodes = response.into_inner().try_concat().await?;
    let connected_id = context.status().await?.node_id;
    let mut rows: Vec<_> = nodes.iter().map(|node| row(node, &connected_id)).collect();
    rows.sort_by(|a, b| a.name.cmp(&b.name));
    args.print(context, rows)?;
    if args.quiet || context.format != Format::Table {
        return Ok(());
    }

    if let Some(first) = earliest_expiry_text(nodes.iter().filter(|node| is_down(node))) {
        note!(
            "Warning: nodes that are down cannot renew their certificates; the first expires at {first}."
        );
    }

    let duplicate_names = prune::count_duplicate_names(&nodes);
    if duplicate_names > 0 {
        note!(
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
        is_self: node.id == connected_id || pair::swarmd_id(node) == Some(connected_id),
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
        // The ID of a pair's `swarmd` selects that half for `--raw`.
        let half = pair::swarmd_id(&node).filter(|id| id == reference);
        let stored = resolve::stored_node(context, half.unwrap_or(&node.id)).await?;

        let document = args.document(&stored, &node)?;
        if !args.pretty {
            documents.push(document);
            continue;
        }

        args.print(context, &[document])?;
        if let Some(expiry) = certificate_not_after(&node) {
            print_text(&format!("Certificate expires: {}\n", rfc3339_secs(expiry)))?;
        }
        let tasks = resolve::tasks(context, resolve::node_filter(&node.id)).await?;
        print_text(&capacity::summary(&node, &tasks))?;
    }
    args.print(context, &documents)
}
