//! The replicas that a drain takes down, and the question before it does.

use std::collections::{BTreeMap, BTreeSet};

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

/// Returns the replicas among `tasks` that cannot leave `node`, each with the reason. `homes` has the
/// volumes on the node by service and slot, and the replicas in `staying` wait for theirs.
pub async fn stranded<'a>(
    context: &mut Context,
    node: &Node,
    tasks: &'a [Task],
    homes: &BTreeMap<(String, u64), Vec<String>>,
    staying: &BTreeSet<(String, u64)>,
) -> anyhow::Result<Vec<(&'a Task, &'static str)>> {
    let mut others = resolve::nodes(context).await?;
    others.retain(|other| {
        other.id != node.id
            && !is_down(other)
            && other.spec().availability() == Availability::Active
    });
    let volumes = BTreeSet::from_iter(staying.iter().filter_map(|it| homes.get(it)).flatten());
    let is_replica =
        |task: &&Task| is_runnable(task) && task.slot != 0 && task.job_iteration.is_none();
    let mut stranded = Vec::new();
    for task in tasks.iter().filter(is_replica) {
        let mut mounts = task.spec().container().mounts.iter();
        let reason = if staying.contains(&(task.service_annotations().name.clone(), task.slot)) {
            "its data is on this node"
        } else if mounts.any(|mount| mount.readonly && volumes.contains(&mount.source)) {
            "it reads data that is on this node"
        } else if !others.iter().any(|other| meets_constraints(other, task)) {
            "no other active node meets its constraints"
        } else {
            continue;
        };
        stranded.push((task, reason));
    }
    Ok(stranded)
}

/// Names the [`stranded`] replicas, if there are any, and fails unless the operator accepts that.
pub fn confirm(node: &Node, stranded: &[(&Task, &str)], can_ask: bool) -> anyhow::Result<()> {
    let lines = stranded
        .iter()
        .map(|(task, reason)| format!("  {}: {reason}\n", sanitize(&short_task_name(task))));
    let lines = BTreeSet::from_iter(lines);
    if !lines.is_empty() {
        let (name, lines) = (sanitize(&node_display_name(node)), String::from_iter(lines));
        eprint!("These tasks will be down until node {name} is active again:\n{lines}");
        ensure!(
            can_ask,
            "node {name} was not drained; to stop these tasks, add --yes"
        );
        ensure!(ask("Drain the node?")?, "cancelled; nothing was changed");
    }
    Ok(())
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
