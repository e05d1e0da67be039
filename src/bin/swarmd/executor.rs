//! Selection of the task executor.

use std::sync::Arc;

use anyhow::Context as _;

use crate::args::{ExecutorName, NodeFlags};
use swarm_manager::agent::exec::none::NoneExecutor;
use swarm_manager::agent::exec::process::{ProcessConfig, ProcessExecutor};
use swarm_manager::agent::exec::sim::{Capacity, Plan, SimExecutor};
use swarm_manager::api::generic;
use swarm_manager::node::{ExecutorFactory, ExecutorParts};

/// Returns a factory for the executor that the flags select. With `--pair-engine`, the Docker
/// Engine runs the tasks and `swarmd` runs none.
pub fn factory(flags: &NodeFlags) -> anyhow::Result<ExecutorFactory> {
    match flags.executor {
        _ if flags.pair_engine.is_some() => Ok(none_factory()),
        ExecutorName::Process => process_factory(flags),
        ExecutorName::None => Ok(none_factory()),
        ExecutorName::Sim => sim_factory(&flags.sim),
    }
}

fn sim_factory(settings: &[String]) -> anyhow::Result<ExecutorFactory> {
    let executor = SimExecutor::new(Plan::with_settings(settings)?, Capacity::default());
    let executor = Arc::new(executor);
    Ok(Arc::new(move |_| Ok(executor.clone())))
}

fn none_factory() -> ExecutorFactory {
    Arc::new(|_| Ok(Arc::new(NoneExecutor)))
}

fn process_factory(flags: &NodeFlags) -> anyhow::Result<ExecutorFactory> {
    let hostname = flags.hostname.clone().filter(|name| !name.is_empty());
    let task_tmpfs = flags.task_tmpfs.clone();
    let generic_resources = match &flags.generic_node_resources {
        Some(text) => generic::parse(text).context("--generic-node-resources")?,
        None => Vec::new(),
    };
    Ok(Arc::new(move |parts: ExecutorParts| {
        let config = ProcessConfig {
            hostname: hostname.clone(),
            task_tmpfs: task_tmpfs.clone(),
            generic_resources: generic_resources.clone(),
            ..ProcessConfig::new(parts.node_id, parts.worker_dir)
        };
        let executor = ProcessExecutor::new(config, parts.worker_key, parts.dependencies)?;
        Ok(Arc::new(executor))
    }))
}
