//! The `sim` executor, which simulates tasks for load tests and experiments.
//!
//! It starts no processes and stores nothing. A [`Plan`] sets the duration and failure rate of each
//! step, and a task can override it with `sim.*` container labels. Outcomes are derived from the
//! task ID, so runs are reproducible.
//!
//! [`SimExecutor`] is a regular executor with one controller per task. To fit thousands of nodes in
//! one process, [`crate::agent::Agent::start_simulated`] uses a lightweight worker instead.

pub(crate) mod controller;
pub(crate) mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{Controller, Executor, ExecutorError, TaskError};
use crate::agent::host;
use crate::api::types::{NodeDescription, Platform, Resources, Task};
use controller::SimController;

pub use plan::Plan;
use plan::PlanError;

/// Prefix of the container labels that override a task's plan.
const LABEL_PREFIX: &str = "sim.";
/// The engine label whose value [`SimExecutor::change_description`] increments.
const RECONNECTS_LABEL: &str = "sim.round";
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

/// An executor of simulated tasks.
pub struct SimExecutor {
    pub(crate) plan: Plan,
    capacity: Capacity,
    /// The number of `change_description` calls, which is the value of `RECONNECTS_LABEL`.
    reconnects: AtomicU64,
}

impl SimExecutor {
    pub fn new(plan: Plan, capacity: Capacity) -> SimExecutor {
        SimExecutor {
            plan,
            capacity,
            reconnects: AtomicU64::new(0),
        }
    }

    /// Changes the description of the node, which makes its agent open a new session.
    pub(crate) fn change_description(&self) {
        self.reconnects.fetch_add(1, Ordering::Relaxed);
    }
}

/// Applies a task's `sim.*` labels to the node's plan.
pub(crate) fn plan_for_task(task: &Task, base: &Plan) -> Result<Plan, PlanError> {
    let mut plan = base.clone();
    for (label, value) in &task.spec().container().labels {
        if let Some(key) = label.strip_prefix(LABEL_PREFIX) {
            plan.set(key, value)?;
        }
    }
    Ok(plan)
}

#[tonic::async_trait]
impl Executor for SimExecutor {
    async fn describe(&self) -> Result<NodeDescription, ExecutorError> {
        let reconnects = self.reconnects.load(Ordering::Relaxed);
        let mut engine = host::engine(PLUGINS);
        if reconnects > 0 {
            engine.labels = [(RECONNECTS_LABEL.to_owned(), reconnects.to_string())].into();
        }
        Ok(NodeDescription {
            hostname: "sim".to_owned(),
            platform: Some(Platform {
                architecture: std::env::consts::ARCH.to_owned(),
                os: "linux".to_owned(),
            }),
            resources: Some(Resources {
                nano_cpus: i64::from(self.capacity.cpus) * 1_000_000_000,
                memory_bytes: self.capacity.memory_bytes,
                generic: Vec::new(),
            }),
            engine: Some(engine),
            ..Default::default()
        })
    }

    async fn controller(&self, task: Arc<Task>) -> Result<Arc<dyn Controller>, TaskError> {
        let plan = plan_for_task(&task, &self.plan)
            .map_err(|error| TaskError::fatal(error.to_string()))?;
        Ok(Arc::new(SimController::new(&plan, &task.id)))
    }
}
