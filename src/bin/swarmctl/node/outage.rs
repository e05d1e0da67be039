//! The replicas that a drain takes down, and the question before it does.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;

use anyhow::ensure;

use crate::context::Context;
use crate::prompt::ask;
use crate::resolve;
use swarm_manager::api::constraint::Constraint;
use swarm_manager::api::naming::{node_display_name, short_task_name};
use swarm_manager::api::stack::dependency_candidates;
use swarm_manager::api::task::{is_down, is_runnable};
use swarm_manager::api::types::node_spec::Availability;
use swarm_manager::api::types::{Node, Service, Task};
use swarm_manager::cli::output::sanitize;

/// The reason why a replica cannot leave its node.
#[derive(Clone, Copy, PartialEq)]
pub enum Reason {
    OwnsData,
    ReadsData,
    /// No other node of the cluster meets its constraints.
    Constraints,
    /// Other nodes meet its constraints, but they are down, drained or paused.
    OthersUnavailable,
}

impl Reason {
    fn text(self) -> &'static str {
        match self {
            Reason::OwnsData => "its data is on this node",
            Reason::ReadsData => "it reads data that is on this node",
            Reason::Constraints | Reason::OthersUnavailable => {
                "no other active node meets its constraints"
            }
        }
    }
}

/// Returns the replicas among `tasks` that cannot leave `node`, each with the reason. `homes` has the
/// volumes on the node by service and slot, and the replicas in `staying` wait for theirs.
pub async fn stranded<'a>(
    context: &mut Context,
    node: &Node,
    tasks: &'a [Task],
    homes: &BTreeMap<(String, u64), Vec<String>>,
    staying: &BTreeSet<(String, u64)>,
) -> anyhow::Result<Vec<(&'a Task, Reason)>> {
    let mut others = resolve::nodes(context).await?;
    others.retain(|other| other.id != node.id);
    let is_available = |it: &Node| !is_down(it) && it.spec().availability() == Availability::Active;
    let volumes = BTreeSet::from_iter(staying.iter().filter_map(|it| homes.get(it)).flatten());
    let is_replica =
        |task: &&Task| is_runnable(task) && task.slot != 0 && task.job_iteration.is_none();
    let mut stranded = Vec::new();
    for task in tasks.iter().filter(is_replica) {
        let mut mounts = task.spec().container().mounts.iter();
        let mut suitable = others.iter().filter(|other| meets_constraints(other, task));
        let reason = if staying.contains(&(task.service_annotations().name.clone(), task.slot)) {
            Reason::OwnsData
        } else if mounts.any(|mount| mount.readonly && volumes.contains(&mount.source)) {
            Reason::ReadsData
        } else if suitable.clone().next().is_none() {
            Reason::Constraints
        } else if !suitable.any(is_available) {
            Reason::OthersUnavailable
        } else {
            continue;
        };
        stranded.push((task, reason));
    }
    Ok(stranded)
}

/// Names the [`stranded`] replicas, if there are any. Fails unless the operator accepts their outage,
/// with `--yes` or at the prompt.
pub fn confirm(node: &Node, stranded: &[(&Task, Reason)], yes: bool) -> anyhow::Result<()> {
    if stranded.is_empty() {
        return Ok(());
    }
    let lines = stranded.iter().map(|(task, reason)| {
        let name = sanitize(&short_task_name(task));
        format!("  {name}: {}\n", reason.text())
    });
    let lines = String::from_iter(BTreeSet::from_iter(lines));
    let name = sanitize(&node_display_name(node));
    eprint!("These tasks will be down until node {name} is active again:\n{lines}");
    if !yes {
        ensure!(
            can_ask(),
            "node {name} was not drained; to stop these tasks, add --yes"
        );
        ensure!(ask("Drain the node?")?, "cancelled; nothing was changed");
    }
    Ok(())
}

/// Returns true if an operator can see and answer a question.
pub fn can_ask() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Returns the given names of services, and those of all services that start after them.
pub fn with_dependents(services: &[Service], mut names: BTreeSet<String>) -> BTreeSet<String> {
    loop {
        let count = names.len();
        for spec in services.iter().map(Service::spec) {
            let mut dependencies = dependency_candidates(spec).into_iter().flatten();
            if dependencies.any(|name| names.contains(&name)) {
                names.insert(spec.annotations().name.clone());
            }
        }
        if names.len() == count {
            return names;
        }
    }
}

fn meets_constraints(node: &Node, task: &Task) -> bool {
    let texts = task.spec().placement().constraints.iter();
    let mut constraints = texts.flat_map(|text| Constraint::parse(text));
    constraints.all(|constraint| constraint.matches(node))
}
