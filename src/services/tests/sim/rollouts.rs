//! The status of updates and runs as a client sees it, and the check that they end.

use std::fmt::Write as _;
use std::time::Duration;

use tonic::{Request, Result};

use super::operator::{Operator, request};
use super::oracle::replicas;
use super::{REACTION_TIME, Rule, Simulation, doctor};
use crate::api::admin::orchestration_server::Orchestration as _;
use crate::api::admin::{ExplainServiceRequest, GetProgressRequest};
use crate::api::labels::{self, RUN_DEADLINE_LABEL, UPDATE_DEADLINE_LABEL};
use crate::api::pair;
use crate::api::release::job_name;
use crate::api::types::control_server::Control;
use crate::api::types::update_config::FailureAction;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{ListServiceStatusesRequest, Service};
use crate::services::rpc::control::METADATA_PROGRESS;
use crate::services::testutil::is_held;

/// Time without a change after which an update is blocked. It exceeds every delay and monitor period.
const BLOCKED_AFTER: Duration = Duration::from_secs(30);

/// Checks that no update or run has outlasted its deadline, and that a blocked update is explained.
pub(super) async fn check(sim: &Simulation) {
    let (updates, runs) = {
        let oracle = &sim.model.lock().oracle;
        (
            oracle.revisions.updates(&oracle.facts),
            oracle.revisions.runs(&oracle.facts),
        )
    };

    // Give each leader the whole deadline, since a new one starts an update's time again.
    let term_length = sim.managers.elected_at.elapsed();
    let is_overdue = |service: &Service, label: &str, time: Duration| {
        let deadline = labels::deadline(service.spec().annotations(), label);
        deadline.is_some_and(|deadline| time.min(term_length) > deadline + REACTION_TIME)
    };

    for (job, time) in runs {
        if is_overdue(&job, RUN_DEADLINE_LABEL, time) {
            let name = &job.spec().annotations().name;
            sim.violate(Rule::EndsOrSaysWhy, format!("the run of {name} is overdue"));
        }
    }

    for (service, time) in updates {
        let name = &service.spec().annotations().name;
        // The time for which a release command runs, or awaits its turn, does not count.
        if !is_held(&service)
            && is_overdue(
                &service,
                UPDATE_DEADLINE_LABEL,
                time / deadlines_max(sim, &service),
            )
        {
            sim.violate(
                Rule::EndsOrSaysWhy,
                format!("the update of {name} is overdue"),
            );
        } else if time.min(term_length) > BLOCKED_AFTER {
            let service_id = service.id.clone();
            let request = Request::new(ExplainServiceRequest { service_id });
            let response = sim.managers.explainer().explain_service(request).await;
            let explanation = response.expect("explain the service").into_inner();
            let names_command = explanation.summary.contains(&job_name(name));
            if explanation.waiting.is_empty() && !names_command {
                let detail = format!("the update of {name} is blocked: {}", explanation.summary);
                sim.violate(Rule::EndsOrSaysWhy, detail);
            }
        }
    }
}

pub(super) async fn explain(sim: &Simulation, name: &str) -> Result<String> {
    let service_id = Operator(sim).service(name)?.id.clone();
    let request = Request::new(ExplainServiceRequest { service_id });
    let response = sim.managers.explainer().explain_service(request).await?;
    Ok(response.into_inner().summary)
}

/// Lets time pass, and returns a line for each change in the replicas that `service ls` shows.
pub(super) async fn follow_counts(
    sim: &Simulation,
    name: &str,
    duration: Duration,
) -> Result<String> {
    const INTERVAL: Duration = Duration::from_millis(100);
    let service_id = Operator(sim).service(name)?.id.clone();
    let count = async |flag: &'static str| -> Result<String> {
        let services = vec![service_id.clone()];
        let mut request = request(ListServiceStatusesRequest { services });
        request.metadata_mut().insert(flag, 1.into());
        let response = Control::list_service_statuses(&sim.managers.control, request).await?;
        let status = &response.get_ref().statuses[0];
        Ok(format!("{}/{}", status.running_tasks, status.desired_tasks))
    };
    let mut lines = Vec::new();
    for _ in 0..duration.as_millis() / INTERVAL.as_millis() {
        sim.wait(INTERVAL).await;
        let docker = count(pair::METADATA_MERGE).await?;
        let swarmctl = count(METADATA_PROGRESS).await?;
        lines.push(format!("docker {docker}, swarmctl {swarmctl}"));
    }
    lines.dedup();
    Ok(lines.join("\n"))
}

/// Describes a service's progress, its update or run, and doctor's findings about it.
pub(super) async fn status(sim: &Simulation, name: &str) -> Result<String> {
    let service = Operator(sim).service(name)?;
    let service_id = service.id.clone();
    let request = Request::new(GetProgressRequest { service_id });
    let progress = sim
        .managers
        .explainer()
        .get_progress(request)
        .await?
        .into_inner();

    let image = &service.spec().task().container().image;
    let mut text = format!(
        "{image}: {:?} {}/{}\n",
        progress.phase(),
        progress.done,
        progress.total
    );
    for node in &progress.skipped_nodes {
        writeln!(text, "skips {node}").unwrap();
    }
    if let Some(iteration) = service.job_status().job_iteration {
        writeln!(text, "run {}", iteration.index).unwrap();
    }

    // Hide task IDs, which would change with every write that is added to a leader service.
    if let Some(status) = &service.update_status {
        let words = status.message.split(' ');
        let is_id = |word: &str| crate::api::ids::is_valid_id(word.trim_end_matches(';'));
        let words: Vec<&str> = words
            .map(|word| if is_id(word) { "ID" } else { word })
            .collect();
        writeln!(text, "{:?}: {}", status.state(), words.join(" ")).unwrap();
    }

    for problem in doctor::consult(sim, name) {
        writeln!(text, "doctor: {}", problem.finding.check).unwrap();
    }
    Ok(text)
}

/// Returns how many deadlines can pass without a change. With the failure action `continue`, each
/// slot can use up one on a task that a restart has already created.
fn deadlines_max(sim: &Simulation, service: &Service) -> u32 {
    let config = match service.update_status().state() {
        UpdateState::RollbackStarted => &service.spec().rollback,
        _ => &service.spec().update,
    };
    if config
        .as_ref()
        .is_none_or(|config| config.failure_action() != FailureAction::Continue)
    {
        return 1;
    }
    let slots = replicas(service).unwrap_or(sim.model.lock().hosts.len() as u64);
    slots.max(1) as u32
}
