//! The CPU and memory summary of `node inspect`.

use std::cmp::Reverse;

use swarm_manager::api::naming::short_task_name;
use swarm_manager::api::task::reservations;
use swarm_manager::api::types::{Node, Resources, Task, TaskState};
use swarm_manager::services::model::filters::rejection::Resource;
use swarm_manager::services::model::filters::text::amount;

/// Maximum number of tasks listed, largest reservation first.
const TASKS_SHOWN: usize = 5;

/// Formats the CPU and memory reservations of `tasks` on their node.
pub fn summary(node: &Node, tasks: &[Task]) -> String {
    let cpus = usage_line(node, tasks, Resource::Cpu, |r| r.nano_cpus);
    let memory = usage_line(node, tasks, Resource::Memory, |r| r.memory_bytes);
    format!("CPUs:    {cpus}\nMemory:  {memory}\n")
}

fn usage_line(
    node: &Node,
    tasks: &[Task],
    resource: Resource,
    amount_of: fn(&Resources) -> i64,
) -> String {
    let show = |value: i128| amount(&resource, value);

    // A task holds its reservation from its assignment until it stops.
    let mut reserving_tasks: Vec<(i64, &Task)> = Vec::new();
    for task in tasks {
        let reserved = amount_of(reservations(task));
        let is_live = (TaskState::Assigned..=TaskState::Running).contains(&task.status().state());
        if is_live && reserved > 0 {
            reserving_tasks.push((reserved, task));
        }
    }
    reserving_tasks.sort_by_key(|(reserved, _)| Reverse(*reserved));

    let reserved: i128 = reserving_tasks
        .iter()
        .map(|(value, _)| i128::from(*value))
        .sum();
    let total = node.description().resources.as_ref();
    let total = i128::from(total.map_or(0, amount_of));
    let mut text = format!(
        "{} free of {}, {} reserved",
        show(total - reserved),
        show(total),
        show(reserved)
    );

    let largest = reserving_tasks.iter().take(TASKS_SHOWN);
    let largest = largest.map(|(value, task)| {
        let value = show(i128::from(*value));
        format!("{} {value}", short_task_name(task))
    });
    let mut largest: Vec<String> = largest.collect();
    if reserving_tasks.len() > TASKS_SHOWN {
        largest.push(format!("{} more", reserving_tasks.len() - TASKS_SHOWN));
    }
    if !largest.is_empty() {
        text.push_str(&format!(" ({})", largest.join(", ")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use swarm_manager::api::types::{
        Annotations, NodeDescription, ResourceRequirements, Shared, TaskSpec, TaskStatus,
    };

    const GIB: i64 = 1 << 30;

    fn resources(cpus: i64, memory_bytes: i64) -> Option<Resources> {
        Some(Resources {
            nano_cpus: cpus * 1_000_000_000,
            memory_bytes,
            ..Default::default()
        })
    }

    fn task(slot: u64, state: TaskState, memory_bytes: i64) -> Task {
        Task {
            id: format!("id{slot}"),
            slot,
            service_annotations: Some(Shared::new(Annotations {
                name: "db".into(),
                ..Default::default()
            })),
            spec: Some(Shared::new(TaskSpec {
                resources: Some(ResourceRequirements {
                    reservations: resources(0, memory_bytes),
                    ..Default::default()
                }),
                ..Default::default()
            })),
            status: Some(TaskStatus {
                state: state as i32,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn reservations_are_listed_by_task() {
        let node = Node {
            description: Some(NodeDescription {
                resources: resources(4, 4 * GIB),
                ..Default::default()
            }),
            ..Default::default()
        };
        let tasks = [
            task(1, TaskState::Running, GIB),
            task(2, TaskState::Assigned, 2 * GIB),
            task(3, TaskState::Failed, GIB),
        ];
        let expected = "CPUs:    4 free of 4, 0 reserved\n\
                        Memory:  1 GiB free of 4 GiB, 3 GiB reserved (db.2 2 GiB, db.1 1 GiB)\n";
        assert_eq!(summary(&node, &tasks), expected);
        // A node that loses memory can be overcommitted.
        let overcommitted = [tasks[1].clone(), task(4, TaskState::Running, 3 * GIB)];
        assert!(summary(&node, &overcommitted).contains("-1 GiB free"));
    }
}
