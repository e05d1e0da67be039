//! In-memory scheduler benchmarks, with the same cases as SwarmKit's.
//!
//! Each case loads all nodes and tasks, then runs scheduling passes until every task is assigned;
//! the two phases are timed separately. In the `Constraints` cases only every third node has the
//! required network plugin. The last column divides the time to place the last tenth of the tasks
//! by that of the first tenth. Ideally it is 1.
//!
//! Goals (stretch goals in parentheses): 1k nodes × 10k tasks in 0.3 s (0.03), 100k × 1k in 1 s
//! (0.1), 100k × 1M in 120 s (15), and a last/first ratio below 1.5.
//!
//! Arguments filter cases by name.

#[path = "../src/bin/swarmd/jemalloc.rs"]
mod jemalloc;

use std::sync::Arc;
use std::time::{Duration, Instant};
use swarm_manager::api::types::node_spec::Availability;
use swarm_manager::api::types::{
    Driver, EngineDescription, Network, NetworkAttachment, Node, NodeDescription, NodeSpec,
    NodeStatus, PluginDescription, Resources, Shared, Task, TaskSpec, TaskState, TaskStatus,
    node_status,
};
use swarm_manager::services::controllers::scheduler::commit::DecisionKind;
use swarm_manager::services::controllers::scheduler::state::State;

struct Case {
    name: &'static str,
    nodes: usize,
    tasks: usize,
    /// Whether the tasks need the network plugin that only every third node has.
    needs_plugin: bool,
}

impl Case {
    const fn new(name: &'static str, nodes: usize, tasks: usize) -> Case {
        Case {
            name,
            nodes,
            tasks,
            needs_plugin: false,
        }
    }

    const fn constrained(self) -> Case {
        Case {
            needs_plugin: true,
            ..self
        }
    }
}

const CASES: [Case; 10] = [
    Case::new("1kNodes1kTasks", 1_000, 1_000),
    Case::new("1kNodes10kTasks", 1_000, 10_000),
    Case::new("1kNodes100kTasks", 1_000, 100_000),
    Case::new("100kNodes1kTasks", 100_000, 1_000),
    Case::new("100kNodes100kTasks", 100_000, 100_000),
    Case::new("100kNodes1MTasks", 100_000, 1_000_000),
    Case::new("Constraints1kNodes1kTasks", 1_000, 1_000).constrained(),
    Case::new("Constraints1kNodes10kTasks", 1_000, 10_000).constrained(),
    Case::new("Constraints1kNodes100kTasks", 1_000, 100_000).constrained(),
    Case::new("Constraints5kNodes100kTasks", 5_000, 100_000).constrained(),
];

/// Each case repeats for this long, up to [`RUNS_MAX`] times. The median is reported.
const REPEAT_FOR: Duration = Duration::from_secs(4);
const RUNS_MAX: usize = 15;

const DRIVER: &str = "network-driver";

fn node(number: usize) -> Node {
    let plugins = match number % 3 {
        0 => vec![PluginDescription {
            r#type: "Network".to_owned(),
            name: DRIVER.to_owned(),
        }],
        _ => Vec::new(),
    };
    Node {
        id: format!("node{number:021}"),
        spec: Some(NodeSpec {
            availability: Availability::Active as i32,
            ..NodeSpec::default()
        }),
        description: Some(NodeDescription {
            resources: Some(Resources {
                nano_cpus: 64_000_000_000,
                memory_bytes: 256 << 30,
                ..Resources::default()
            }),
            engine: Some(EngineDescription {
                plugins,
                ..EngineDescription::default()
            }),
            ..NodeDescription::default()
        }),
        status: Some(NodeStatus {
            state: node_status::State::Ready as i32,
            ..NodeStatus::default()
        }),
        ..Node::default()
    }
}

fn task(number: usize, needs_plugin: bool) -> Task {
    let network = NetworkAttachment {
        network: Some(Shared::new(Network {
            id: "network".to_owned(),
            driver_state: Some(Driver {
                name: DRIVER.to_owned(),
                ..Driver::default()
            }),
            ..Network::default()
        })),
        ..NetworkAttachment::default()
    };
    Task {
        id: format!("task{number:021}"),
        desired_state: TaskState::Running as i32,
        spec: Some(Shared::new(TaskSpec::default())),
        status: Some(TaskStatus {
            state: TaskState::Pending as i32,
            ..TaskStatus::default()
        }),
        networks: needs_plugin.then_some(network).into_iter().collect(),
        ..Task::default()
    }
}

/// Timings of one run.
struct Run {
    loading: Duration,
    scheduling: Duration,
    /// Per-task cost of the last tenth relative to the first. `None` with too few passes.
    cost_growth: Option<f64>,
}

fn run(case: &Case) -> Run {
    let now = tokio::time::Instant::now();
    let nodes: Vec<Arc<Node>> = (0..case.nodes)
        .map(|number| Arc::new(node(number)))
        .collect();
    let mut state = State::default();
    let mut loading = Duration::ZERO;
    let start = Instant::now();
    for node in &nodes {
        state.observe_node(node);
    }
    loading += start.elapsed();
    for number in 0..case.tasks {
        // Create tasks lazily so that they do not inflate memory use.
        let task = task(number, case.needs_plugin);
        let start = Instant::now();
        state.observe_task(&task, now);
        loading += start.elapsed();
    }

    // Record the cumulative task count and time after each pass.
    let mut placed = 0;
    let mut samples = vec![(0, Duration::ZERO)];
    let mut scheduling = Duration::ZERO;
    while placed < case.tasks {
        let start = Instant::now();
        let (decisions, _) = state.pass(now);
        scheduling += start.elapsed();
        let assigned = decisions
            .iter()
            .filter(|decision| matches!(decision.kind, DecisionKind::Assign(_)));
        let assigned = assigned.count();
        assert!(
            assigned > 0,
            "{}: {placed} of {} placed",
            case.name,
            case.tasks
        );
        placed += assigned;
        samples.push((placed, scheduling));
    }
    Run {
        loading,
        scheduling,
        cost_growth: cost_growth(&samples, case.tasks),
    }
}

/// Computes [`Run::cost_growth`] from the cumulative task count and time after each pass.
fn cost_growth(samples: &[(usize, Duration)], tasks: usize) -> Option<f64> {
    if samples.len() <= 10 {
        return None;
    }
    let tenth = tasks / 10;
    let first = samples.iter().find(|(placed, _)| *placed >= tenth);
    let last = samples
        .iter()
        .rev()
        .find(|(placed, _)| *placed <= tasks - tenth);
    let (first_tasks, first_time) = *first?;
    let (tasks_before_last, time_before_last) = *last?;
    let (total_tasks, total_time) = *samples.last()?;
    let per_task = |count: usize, time: Duration| time.as_secs_f64() / count as f64;
    let last_cost = per_task(
        total_tasks - tasks_before_last,
        total_time - time_before_last,
    );
    Some(last_cost / per_task(first_tasks, first_time))
}

fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

fn main() {
    let filters: Vec<String> = std::env::args()
        .skip(1)
        .filter(|arg| !arg.starts_with('-'))
        .collect();
    println!(
        "{:<30}{:>5}{:>12}{:>12}{:>14}{:>14}",
        "case", "runs", "loading s", "passes s", "tasks/s", "last/first"
    );
    for case in &CASES {
        if !filters.is_empty() && !filters.iter().any(|part| case.name.contains(part.as_str())) {
            continue;
        }
        let start = Instant::now();
        let mut runs = vec![run(case)];
        while runs.len() < RUNS_MAX && start.elapsed() < REPEAT_FOR {
            runs.push(run(case));
        }
        let seconds = |phase: fn(&Run) -> Duration| {
            median(runs.iter().map(|run| phase(run).as_secs_f64())).unwrap_or_default()
        };
        let scheduling = seconds(|run| run.scheduling);
        let cost_growth = median(runs.iter().filter_map(|run| run.cost_growth));
        println!(
            "{:<30}{:>5}{:>12.4}{:>12.4}{:>14.0}{:>14}",
            case.name,
            runs.len(),
            seconds(|run| run.loading),
            scheduling,
            case.tasks as f64 / scheduling,
            cost_growth.map_or_else(|| "-".to_owned(), |cost_growth| format!("{cost_growth:.2}")),
        );
    }
}
