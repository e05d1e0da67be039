//! The executors, which describe a node and perform the steps of its tasks.

pub(super) mod output;
pub(super) mod process;
mod sim;

use std::sync::Arc;

use tokio::time::Instant;

use super::host;
use super::machine::{Step, TaskError};
use crate::api::types::{ContainerStatus, NodeDescription, Resources, Task};
use output::Output;
use process::{ProcessTask, Supervisors};
use sim::SimTask;

/// The plugins of the process executor, sorted by type and name. Without a `Log` entry, the
/// scheduler would allow any log driver.
const PROCESS_PLUGINS: &[(&str, &str)] = &[
    ("Executor", "process"),
    ("Log", "local"),
    ("Network", "host"),
];

/// The way in which a node runs tasks. The descriptions are the help of `swarmd --executor`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Executor {
    /// Run no tasks
    #[default]
    None,
    /// Run tasks whose image is `host` as child processes, without isolation
    Process,
    /// Simulate tasks
    Sim,
}

impl Executor {
    /// Describes a node with this executor, except for its TLS info.
    pub(crate) fn describe(&self) -> NodeDescription {
        match self {
            // This plugin makes the scheduler avoid the node.
            Executor::None => NodeDescription {
                resources: Some(Resources::default()),
                engine: Some(host::engine(&[("Executor", "none")])),
                ..host::describe()
            },
            Executor::Process => NodeDescription {
                engine: Some(host::engine(PROCESS_PLUGINS)),
                ..host::describe()
            },
            Executor::Sim => sim::describe(),
        }
    }

    /// Creates the runner of a newly assigned task.
    pub(super) fn runner(&self, task: &Task) -> Runner {
        let runner = match self {
            Executor::None => Err("this node runs no tasks".to_owned()),
            Executor::Process => ProcessTask::new(task).map(Runner::Process),
            Executor::Sim => SimTask::new(task).map(Runner::Sim),
        };
        runner.unwrap_or_else(Runner::Rejected)
    }
}

/// The progress of a step.
#[derive(Debug, PartialEq)]
pub(super) enum Progress {
    Done(Result<(), TaskError>),
    /// The step ends at this time.
    Until(Instant),
    /// The step waits for a process, or never ends.
    Waiting,
}

/// The executor's side of one task. Dropping it stops the task.
pub(super) enum Runner {
    /// A task that cannot run on this node, and the reason.
    Rejected(String),
    Process(ProcessTask),
    Sim(SimTask),
}

impl Runner {
    /// Begins `step`, or checks on it if it has begun. Never blocks.
    pub(super) fn poll(
        &mut self,
        step: Step,
        now: Instant,
        supervisors: &mut Supervisors,
    ) -> Progress {
        match self {
            Runner::Rejected(_) if step == Step::Shutdown => Progress::Done(Ok(())),
            Runner::Rejected(reason) => Progress::Done(Err(TaskError::Fatal(reason.clone()))),
            Runner::Process(process) => process.poll(step, supervisors),
            Runner::Sim(simulated) => simulated.poll(step, now),
        }
    }

    /// Returns the status of a started task's container, except for its exit code.
    pub(super) fn container(&self, task_id: &str) -> Option<ContainerStatus> {
        let (kind, pid) = match self {
            Runner::Rejected(_) => return None,
            Runner::Process(process) => ("process", process.pid()?),
            Runner::Sim(_) => ("sim", 0),
        };
        Some(ContainerStatus {
            container_id: format!("{kind}-{task_id}"),
            pid,
            exit_code: 0,
        })
    }

    pub(super) fn output(&self) -> Option<Arc<Output>> {
        match self {
            Runner::Process(process) => Some(process.output()),
            Runner::Rejected(_) | Runner::Sim(_) => None,
        }
    }
}
