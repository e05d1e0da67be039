//! `swarmctl node prune`: removes workers that have been down for a long time.
//!
//! A machine gets a new node ID each time it joins the swarm, which leaves old nodes behind.
//! Managers and nodes with runnable tasks are never pruned.

use std::collections::HashSet;
use std::time::Duration;

use futures::TryStreamExt as _;
use tonic::Request;

use crate::context::Context;
use crate::resolve::{self, node_name};
use swarm_manager::api::time;
use swarm_manager::api::types::node_spec::Membership;
use swarm_manager::api::types::node_status::State;
use swarm_manager::api::types::*;
use swarm_manager::cells;
use swarm_manager::cli::output::{Row, print_rows};
use swarm_manager::cli::units::age;

const CONCURRENT_REMOVALS_MAX: usize = 64;

#[derive(clap::Args)]
pub struct PruneArgs {
    /// Only nodes that have been down, or have never registered, for at least this long
    #[arg(long, default_value = "24h", value_parser = humantime::parse_duration)]
    down_for: Duration,
    /// Show what would be removed, and remove nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(serde::Serialize)]
struct PrunedRow {
    id: String,
    name: String,
    status: String,
    /// The time from [`down_since`], in RFC 3339 format. `age` is its form for tables.
    since: String,
    removed: bool,
    #[serde(skip)]
    age: String,
}

impl Row for PrunedRow {
    const COLUMNS: &'static [&'static str] = &["ID", "NAME", "STATUS", "SINCE", "REMOVED"];
    fn cells(&self) -> Vec<String> {
        cells![
            self.id,
            self.name,
            self.status,
            self.age,
            if self.removed { "yes" } else { "no" }
        ]
    }
}

pub async fn run(context: &mut Context, args: PruneArgs) -> anyhow::Result<()> {
    let mut nodes = resolve::nodes(context).await?;

    // Spare the nodes that still have tasks which are meant to run.
    let mut nodes_with_tasks = HashSet::new();
    let mut pages = context
        .pages(Request::new(ListTasksRequest::default()))
        .await?;
    while let Some(mut tasks) = pages.try_next().await? {
        tasks.retain(|task| task.desired_state <= TaskState::Running as i32);
        nodes_with_tasks.extend(tasks.into_iter().map(|task| task.node_id));
    }

    let now = time::now();
    let is_old_enough = |since: prost_types::Timestamp| {
        let seconds = u64::try_from(now.seconds.saturating_sub(since.seconds));
        // A time in the future proves no age, but `--down-for 0s` asks for none.
        seconds.unwrap_or(0) >= args.down_for.as_secs()
    };

    nodes.retain(|node| !nodes_with_tasks.contains(&node.id));
    let mut rows = Vec::new();
    for node in &nodes {
        if let Some(since) = down_since(node).filter(|since| is_old_enough(*since)) {
            rows.push(PrunedRow {
                id: node.id.clone(),
                name: node_name(node),
                status: node.status().state().as_str_name().to_string(),
                since: time::rfc3339_nano(&since),
                removed: false,
                age: age(Some(&since), &now),
            });
        }
    }

    // A failed removal does not stop the others. Its error is returned after the table.
    let mut result = Ok(());
    if !args.dry_run {
        for chunk in rows.chunks_mut(CONCURRENT_REMOVALS_MAX) {
            let removals = chunk.iter().map(async |row| {
                // Without force, the manager refuses to remove a node that has just reconnected.
                let request = RemoveNodeRequest {
                    node_id: row.id.clone(),
                    force: false,
                };
                context
                    .control
                    .clone()
                    .remove_node(resolve::merged(request))
                    .await
            });

            let responses = futures::future::join_all(removals).await;
            for (row, response) in chunk.iter_mut().zip(responses) {
                match response {
                    Ok(_) => row.removed = true,
                    Err(status) => result = Err(status.into()),
                }
            }
        }
    }

    print_rows(context.format, &rows)?;
    result
}

/// Returns the last update time of a down worker, or the creation time of one that never
/// registered. Returns `None` for other nodes.
fn down_since(node: &Node) -> Option<prost_types::Timestamp> {
    let spec = node.spec.as_ref()?;
    let is_worker = spec.desired_role() == NodeRole::Worker && node.manager_status.is_none();
    if !is_worker || spec.membership() == Membership::Pending {
        return None;
    }
    let meta = node.meta.as_ref()?;
    match node.status().state() {
        State::Down => meta.updated_at,
        State::Unknown if node.description.is_none() => meta.created_at,
        _ => None,
    }
}

/// Counts the down workers that share a name with another node. If all nodes with that name are
/// down, one of them is not counted.
pub fn count_duplicate_names(nodes: &[Node]) -> usize {
    let is_down = |node: &&Node| node.status().state() == State::Down;
    let (down, others): (Vec<_>, Vec<_>) = nodes.iter().partition(is_down);
    let mut names: HashSet<_> = others.into_iter().map(node_name).collect();
    let down = down.into_iter().filter(|node| down_since(node).is_some());
    down.filter(|node| !names.insert(node_name(node))).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: &str, hostname: &str, state: State, role: NodeRole) -> Node {
        let stamp = |seconds| Some(prost_types::Timestamp { seconds, nanos: 0 });
        let mut node = Node {
            id: id.to_string(),
            meta: Some(Meta {
                created_at: stamp(1),
                updated_at: stamp(5),
                ..Default::default()
            }),
            spec: Some(NodeSpec::default()),
            status: Some(NodeStatus::default()),
            ..Default::default()
        };
        node.set_role(role);
        let spec = node.spec.get_or_insert_default();
        spec.set_desired_role(role);
        spec.set_membership(Membership::Accepted);
        node.status.get_or_insert_default().set_state(state);
        if !hostname.is_empty() {
            node.description = Some(NodeDescription {
                hostname: hostname.to_string(),
                ..Default::default()
            });
        }
        node
    }

    #[test]
    fn only_workers_that_are_gone_are_pruned() {
        // `node` sets the creation time to 1 and the last update time to 5.
        let since = |node: &Node| down_since(node).map(|stamp| stamp.seconds);
        let worker = NodeRole::Worker;
        assert_eq!(since(&node("a", "h", State::Down, worker)), Some(5));
        assert_eq!(since(&node("a", "", State::Unknown, worker)), Some(1));
        // A new leader marks all nodes as unknown until they reconnect.
        assert_eq!(since(&node("a", "h", State::Unknown, worker)), None);
        assert_eq!(since(&node("a", "h", State::Ready, worker)), None);
        assert_eq!(since(&node("a", "h", State::Down, NodeRole::Manager)), None);
        let mut promoted = node("a", "h", State::Down, worker);
        let spec = promoted.spec.get_or_insert_default();
        spec.set_desired_role(NodeRole::Manager);
        assert_eq!(since(&promoted), None);
    }

    #[test]
    fn down_nodes_with_duplicate_names_are_counted() {
        let worker = NodeRole::Worker;
        let down = |id| node(id, "x", State::Down, worker);
        let ready = |id, host| node(id, host, State::Ready, worker);
        assert_eq!(
            count_duplicate_names(&[ready("a", "x"), down("b"), down("c")]),
            2
        );
        assert_eq!(
            count_duplicate_names(&[down("b"), down("c"), ready("a", "y")]),
            1
        );
        assert_eq!(
            count_duplicate_names(&[ready("a", "x"), ready("b", "x")]),
            0
        );
    }
}
