//! The commands of `swarmctl node drain`.

use std::time::Duration;

use tokio::time::Instant;
use tonic::{Result, Status};

use super::operator::{Operator, request};
use super::{Rule, Simulation};
use crate::api::admin::drain_status::State;
use crate::api::admin::nodes_server::Nodes;
use crate::api::admin::{DrainNodeRequest, GetDrainRequest};
use crate::api::types::node_spec::Availability;

/// The default timeout of `swarmctl node drain --wait`.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Asks for a drain once. A refusal is an error, even one that may pass.
pub(super) async fn begin(sim: &Simulation, drain: DrainNodeRequest) -> Result<()> {
    let id = drain.node_id.clone();
    let is_drained = || -> Result<bool> {
        Ok(Operator(sim).node(&id)?.spec().availability() == Availability::Drain)
    };

    // Tell the oracle first, because it judges the drain's commit before the call returns.
    let was_drained = is_drained()?;
    {
        let drains = &mut sim.model.lock().oracle.facts.preparing_drains;
        if !was_drained {
            drains.insert(id.clone(), drain.clone());
        } else if let Some(running) = drains.get_mut(&id) {
            running.force |= drain.force;
        }
    }

    let response = Nodes::drain_node(&sim.managers.control, request(drain.clone())).await?;
    let Some(refusal) = response.into_inner().refusal else {
        if drain.start_first {
            let facts = &mut sim.model.lock().oracle.facts;
            let on_node = facts.tasks.values().filter(|task| task.node_id == id);
            facts
                .drained_start_first
                .extend(on_node.map(|task| task.id.clone()));
        }
        return Ok(());
    };

    // A forced drain is never refused, and a refusal leaves the node as it was.
    if drain.force || is_drained()? {
        sim.violate(Rule::ReportsDrain, &refusal.reason);
    }
    let message = format!("{}; {}", refusal.reason, refusal.remedy);
    Err(Status::failed_precondition(message))
}

/// Waits for the end of a node's drain, and describes its status.
pub(super) async fn wait(sim: &mut Simulation, node_id: &str) -> Result<String> {
    let started = Instant::now();
    let status = loop {
        let node_id = node_id.to_owned();
        let answer = Nodes::get_drain(&sim.managers.control, request(GetDrainRequest { node_id }));
        let status = answer.await?.into_inner();
        if status.state() != State::Running || started.elapsed() >= TIMEOUT {
            break status;
        }
        sim.wait(Duration::from_secs(1)).await;
    };
    let line = |subject: String, detail: &str| match detail {
        "" => format!("{subject}\n"),
        _ => format!("{subject}: {detail}\n"),
    };
    let seconds = started.elapsed().as_secs();
    let mut text = line(
        format!("{:?} within {seconds} s", status.state()),
        &status.message,
    );
    for replica in &status.replicas {
        text += &line(
            format!("{} {:?}", replica.name, replica.fate()),
            &replica.cause,
        );
    }
    Ok(text)
}
