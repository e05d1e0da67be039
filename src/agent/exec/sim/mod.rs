//! The `sim` executor, which simulates tasks for load tests and experiments.
//!
//! It starts no processes and stores nothing. A [`Plan`] sets the duration and failure rate of each
//! step, and a task can override it with `sim.*` container labels. Outcomes are derived from the
//! task ID, so runs are reproducible.

mod plan;

use tokio::time::Instant;

use super::Progress;
use crate::agent::host;
use crate::agent::machine::{Step, TaskError};
use crate::api::types::{NodeDescription, Platform, Resources, Task};

pub use plan::Plan;
use plan::{PlanError, Stage, Timeline};

/// Prefix of the container labels that override a task's plan.
const LABEL_PREFIX: &str = "sim.";
/// The advertised plugins as (type, name), so that services with the usual drivers can be placed.
const PLUGINS: &[(&str, &str)] = &[
    ("Log", "json-file"),
    ("Network", "bridge"),
    ("Network", "host"),
    ("Network", "overlay"),
    ("Volume", "local"),
];

/// The advertised resources of a simulated node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capacity {
    pub cpus: u32,
    pub memory_bytes: i64,
}

impl Default for Capacity {
    fn default() -> Capacity {
        Capacity {
            cpus: 64,
            memory_bytes: 256 << 30,
        }
    }
}

/// Describes a simulated node. It advertises no executor, so it is given container tasks.
pub(crate) fn describe(capacity: Capacity) -> NodeDescription {
    NodeDescription {
        hostname: "sim".to_owned(),
        platform: Some(Platform {
            architecture: std::env::consts::ARCH.to_owned(),
            os: "linux".to_owned(),
        }),
        resources: Some(Resources {
            nano_cpus: i64::from(capacity.cpus) * 1_000_000_000,
            memory_bytes: capacity.memory_bytes,
            generic: Vec::new(),
        }),
        engine: Some(host::engine(PLUGINS)),
        ..Default::default()
    }
}

/// A simulated task.
pub(in crate::agent) struct SimTask {
    timeline: Timeline,
    /// The latest step and its deadline.
    current: Option<(Step, Instant)>,
}

impl SimTask {
    /// Applies the task's `sim.*` labels to the node's plan, and samples the result.
    pub(super) fn new(task: &Task, node_plan: &Plan) -> Result<SimTask, PlanError> {
        let mut plan = node_plan.clone();
        for (label, value) in &task.spec().container().labels {
            if let Some(key) = label.strip_prefix(LABEL_PREFIX) {
                plan.set(key, value)?;
            }
        }
        Ok(SimTask {
            timeline: plan.timeline(&task.id),
            current: None,
        })
    }

    pub(super) fn poll(&mut self, step: Step, now: Instant) -> Progress {
        let timeline = &self.timeline;
        let duration = match (step, timeline.run) {
            (Step::Prepare, _) => timeline.prepare.duration,
            (Step::Start, _) => timeline.start.duration,
            (Step::Wait, Some(run)) => run,
            (Step::Wait, None) => return Progress::Waiting,
            (Step::Shutdown, _) => timeline.stop,
        };
        let deadline = match self.current {
            Some((current, deadline)) if current == step => deadline,
            _ => now + duration,
        };
        self.current = Some((step, deadline));
        if deadline > now {
            return Progress::Until(deadline);
        }
        Progress::Done(match step {
            Step::Prepare => stage_result(timeline.prepare, "prepare"),
            Step::Start => stage_result(timeline.start, "start"),
            Step::Wait => TaskError::check_exit(timeline.exit),
            Step::Shutdown => Ok(()),
        })
    }
}

/// Returns the result of preparing or starting a task. `action` names the step in the error.
fn stage_result(stage: Stage, action: &str) -> Result<(), TaskError> {
    if stage.fails {
        Err(TaskError::Fatal(format!("simulated failure to {action}")))
    } else {
        Ok(())
    }
}
