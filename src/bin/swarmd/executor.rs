//! Which executor runs this node's tasks, from the flags.

use std::sync::Arc;

use anyhow::{Context as _, bail};

use crate::args::{ExecutorName, NodeFlags};
use swarm_manager::agent::exec::none::NoneExecutor;
use swarm_manager::agent::exec::process::{ProcessConfig, ProcessExecutor};
use swarm_manager::agent::exec::sim::{Capacity, Plan, SimExecutor};
use swarm_manager::api::generic;
use swarm_manager::node::{ExecutorMaker, ExecutorParts};

/// How to make the executor that the flags ask for.
pub fn maker(flags: &NodeFlags) -> anyhow::Result<ExecutorMaker> {
    match flags.executor {
        ExecutorName::Process => process(flags),
        ExecutorName::None => Ok(none()),
        ExecutorName::Docker => bail!("--executor docker is not available yet"),
        ExecutorName::Sim => sim(&flags.sim),
    }
}

fn sim(settings: &[String]) -> anyhow::Result<ExecutorMaker> {
    let executor = SimExecutor::new(Plan::with_settings(settings)?, Capacity::default());
    Ok(Box::new(|_| Ok(Arc::new(executor))))
}

fn none() -> ExecutorMaker {
    Box::new(|_| Ok(Arc::new(NoneExecutor)))
}

fn process(flags: &NodeFlags) -> anyhow::Result<ExecutorMaker> {
    let task_tmpfs = flags.task_tmpfs.clone();
    let generic_resources = match &flags.generic_node_resources {
        Some(text) => generic::parse(text).context("--generic-node-resources")?,
        None => Vec::new(),
    };
    Ok(Box::new(|parts: ExecutorParts| {
        let config = ProcessConfig {
            task_tmpfs,
            generic_resources,
            ..ProcessConfig::new(parts.node_id, parts.worker_dir)
        };
        let executor = ProcessExecutor::new(config, parts.worker_key, parts.dependencies)?;
        Ok(Arc::new(executor))
    }))
}
