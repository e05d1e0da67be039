//! Scheduling passes in memory, without a store: so many nodes, so many one-off tasks.
//!
//! The cases are those of the peer's own benchmarks, `…Constraints…` being those in
//! which every third node has the network plugin that the tasks need. A case learns of all nodes and tasks,
//! then passes are run until every task has a node; both are timed apart. The last column tells what a task
//! of the last tenth cost, compared with one of the first: it should not depend on what is placed already.
//!
//! Goals: 1k nodes × 10k tasks within 0.3 s (stretch 0.03), 100k × 1k within 1 s (0.1), 100k × 1M within
//! 120 s (15), and the last tenth within 1.5 times the first.
//!
//! An argument selects the cases whose name contains it.

use std::sync::Arc;
use std::time::{Duration, Instant};
use swarm_manager::api::types::node_spec::Availability;
use swarm_manager::api::types::{
    Driver, EngineDescription, Network, NetworkAttachment, Node, NodeDescription, NodeSpec,
    NodeStatus, PluginDescription, Resources, Task, TaskSpec, TaskState, TaskStatus, node_status,
};
use swarm_manager::services::scheduler::commit::CommitOutcome;
use swarm_manager::services::scheduler::state::State;

struct Case {
    name: &'static str,
    nodes: usize,
    tasks: usize,
    /// Tasks need a plugin that every third node has.
    constrained: bool,
}

const fn case(name: &'static str, nodes: usize, tasks: usize, constrained: bool) -> Case {
    Case {
        name,
        nodes,
        tasks,
        constrained,
    }
}

const CASES: [Case; 10] = [
    case("1kNodes1kTasks", 1_000, 1_000, false),
    case("1kNodes10kTasks", 1_000, 10_000, false),
    case("1kNodes100kTasks", 1_000, 100_000, false),
    case("100kNodes1kTasks", 100_000, 1_000, false),
    case("100kNodes100kTasks", 100_000, 100_000, false),
    case("100kNodes1MTasks", 100_000, 1_000_000, false),
    case("Constraints1kNodes1kTasks", 1_000, 1_000, true),
    case("Constraints1kNodes10kTasks", 1_000, 10_000, true),
    case("Constraints1kNodes100kTasks", 1_000, 100_000, true),
    case("Constraints5kNodes100kTasks", 5_000, 100_000, true),
];

/// A case is repeated for this long, [`RUNS_MAX`] times at most; the median counts.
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

fn task(number: usize, constrained: bool) -> Task {
    let network = NetworkAttachment {
        network: Some(Network {
            id: "network".to_owned(),
            driver_state: Some(Driver {
                name: DRIVER.to_owned(),
                ..Driver::default()
            }),
            ..Network::default()
        }),
        ..NetworkAttachment::default()
    };
    Task {
        id: format!("task{number:021}"),
        desired_state: TaskState::Running as i32,
        spec: Some(TaskSpec::default()),
        status: Some(TaskStatus {
            state: TaskState::Pending as i32,
            ..TaskStatus::default()
        }),
        networks: constrained.then_some(network).into_iter().collect(),
        ..Task::default()
    }
}

/// What one run took.
struct Run {
    learning: Duration,
    passes: Duration,
    /// The cost of a task of the last tenth as a multiple of one of the first; unknown after few passes.
    growth: Option<f64>,
}

fn run(case: &Case) -> Run {
    let now = tokio::time::Instant::now();
    let nodes: Vec<Arc<Node>> = (0..case.nodes)
        .map(|number| Arc::new(node(number)))
        .collect();
    let mut state = State::default();
    let mut learning = Duration::ZERO;
    let begin = Instant::now();
    for node in &nodes {
        state.observe_node(node, false);
    }
    learning += begin.elapsed();
    for number in 0..case.tasks {
        // Made one by one: a million of them are not the scheduler's memory.
        let task = task(number, case.constrained);
        let begin = Instant::now();
        state.observe_task(&task, now);
        learning += begin.elapsed();
    }

    // The time when a tenth, two tenths and so on were placed, by the passes that went past them.
    let mut placed = 0;
    let mut marks = vec![(0, Duration::ZERO)];
    let mut passes = Duration::ZERO;
    while placed < case.tasks {
        let begin = Instant::now();
        let (decisions, _) = state.pass(now);
        passes += begin.elapsed();
        let assigned = decisions
            .iter()
            .filter(|decision| matches!(decision.verdict, CommitOutcome::Assign(_)));
        let assigned = assigned.count();
        assert!(
            assigned > 0,
            "{}: {placed} of {} placed",
            case.name,
            case.tasks
        );
        placed += assigned;
        marks.push((placed, passes));
    }
    Run {
        learning,
        passes,
        growth: growth(&marks, case.tasks),
    }
}

/// Cost per task in the last tenth over that in the first, if there were passes enough to tell.
fn growth(marks: &[(usize, Duration)], tasks: usize) -> Option<f64> {
    if marks.len() <= 10 {
        return None;
    }
    let tenth = tasks / 10;
    let first = marks.iter().find(|(placed, _)| *placed >= tenth);
    let last = marks
        .iter()
        .rev()
        .find(|(placed, _)| *placed <= tasks - tenth);
    let (first, last, end) = (first?, last?, marks.last()?);
    let per_task = |(count, took): (usize, Duration)| took.as_secs_f64() / count as f64;
    Some(per_task((end.0 - last.0, end.1 - last.1)) / per_task(*first))
}

fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

fn main() {
    let wanted: Vec<String> = std::env::args()
        .skip(1)
        .filter(|arg| !arg.starts_with('-'))
        .collect();
    println!(
        "{:<30}{:>5}{:>12}{:>12}{:>14}{:>14}",
        "case", "runs", "learning s", "passes s", "tasks/s", "last/first"
    );
    for case in &CASES {
        if !wanted.is_empty() && !wanted.iter().any(|part| case.name.contains(part.as_str())) {
            continue;
        }
        let begin = Instant::now();
        let mut runs = vec![run(case)];
        while runs.len() < RUNS_MAX && begin.elapsed() < REPEAT_FOR {
            runs.push(run(case));
        }
        let seconds = |took: fn(&Run) -> Duration| {
            median(runs.iter().map(|run| took(run).as_secs_f64())).unwrap_or_default()
        };
        let passes = seconds(|run| run.passes);
        let growth = median(runs.iter().filter_map(|run| run.growth));
        println!(
            "{:<30}{:>5}{:>12.4}{:>12.4}{:>14.0}{:>14}",
            case.name,
            runs.len(),
            seconds(|run| run.learning),
            passes,
            case.tasks as f64 / passes,
            growth.map_or_else(|| "-".to_owned(), |growth| format!("{growth:.2}")),
        );
    }
}
