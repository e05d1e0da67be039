//! The check of the end state: once faults end, every service returns to full scale.

use std::time::Duration;

use super::host::{BAD_IMAGES, Host, Phase, Power};
use super::operator::{Operator, container_mut};
use super::oracle::{is_current, is_wanted, meets_constraints, replicas};
use super::{Model, REACTION_TIME, Rule, Simulation, live_containers};
use crate::api::types::node_spec::Availability;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Service, Task, TaskState};

/// Number of times that the check waits for [`REACTION_TIME`] before it gives up.
const ROUNDS_MAX: usize = 60;

/// Ends all faults and checks that the services recover, that a new leader finds nothing to do, and
/// that a further update reaches every slot. Returns the remedies that were needed.
pub(super) async fn check(sim: &mut Simulation) -> String {
    end_faults(sim).await;
    converge(sim).await;
    if sim.verdict().is_ok() {
        check_new_leader(sim).await;
        for service in Operator(sim).services() {
            if service.job_status.is_none() {
                let name = &service.spec().annotations().name;
                Operator(sim)
                    .force_update(name)
                    .await
                    .expect("update the service");
            }
        }
        converge(sim).await;
    }
    let report = sim.managers.store.check().expect("check the store");
    if !report.is_clean() {
        sim.violate(Rule::MatchesStore, format!("{:?}", report.faults));
    }
    String::new()
}

/// Repairs the hosts that still exist. Writes nothing to the store: that would wake the leader
/// loops, and could hide that they have missed an event.
async fn end_faults(sim: &Simulation) {
    for host in sim.model.lock().hosts.values_mut() {
        host.boot();
        host.plug_in();
        host.resize(Host::CPUS);
        host.foreign_ports.clear();
    }
}

/// Replaces the images that cannot run. A rollback can bring one back at any time.
async fn fix_images(operator: Operator<'_>) {
    for service in operator.services() {
        if BAD_IMAGES.contains(&service.spec().task().container().image.as_str()) {
            let name = &service.spec().annotations().name;
            operator.0.log(format!("update {name} image=fixed"));
            let fixed =
                operator.update(name, |spec| container_mut(spec).image = "fixed".to_owned());
            fixed.await.expect("update the service");
        }
    }
}

async fn converge(sim: &Simulation) {
    let mut shortfalls = Vec::new();
    for _ in 0..ROUNDS_MAX {
        fix_images(Operator(sim)).await;
        sim.wait(REACTION_TIME).await;
        shortfalls = find_shortfalls(&sim.model.lock());
        if shortfalls.is_empty() {
            return;
        }
    }
    sim.violate(Rule::Recovers, format!("{shortfalls:?}"));
}

/// Returns the name of each service that is not as specified, with the difference.
fn find_shortfalls(model: &Model) -> Vec<(String, String)> {
    let facts = &model.oracle.facts;
    let services = facts.services.iter();
    let mut found: Vec<(String, String)> = services
        .filter_map(|(name, service)| Some((name.clone(), shortfall(service, model)?)))
        .collect();
    for container in live_containers(&model.hosts) {
        let task = &container.task;
        if facts.nodes.contains_key(&task.node_id)
            && !facts
                .services
                .values()
                .any(|service| service.id == task.service_id)
        {
            found.push((
                task.service_annotations().name.clone(),
                "runs after its removal".to_owned(),
            ));
        }
    }
    found
}

fn shortfall(service: &Service, model: &Model) -> Option<String> {
    let facts = &model.oracle.facts;
    let tasks = facts.tasks.values().map(|task| &**task);
    let tasks: Vec<&Task> = tasks
        .filter(|task| task.service_id == service.id && is_wanted(task))
        .collect();
    if let Some(task) = tasks
        .iter()
        .find(|task| task.status().state() < TaskState::Running)
    {
        return Some(format!(
            "slot {} does not start: {}",
            task.slot,
            task.status().err
        ));
    }
    if service.job_status.is_some() {
        return None;
    }
    // A removed node keeps its containers, and a paused one its tasks of global services.
    let counts = |node_id: &str| {
        facts.nodes.get(node_id).is_some_and(|node| {
            replicas(service).is_some() || node.spec().availability() != Availability::Pause
        })
    };
    let containers: Vec<_> = live_containers(&model.hosts)
        .filter(|it| it.task.service_id == service.id && counts(&it.task.node_id))
        .collect();
    let eligible_nodes = facts.nodes.values().filter(|node| {
        model.hosts[&node.id].power == Power::On
            && node.spec().availability() == Availability::Active
            && meets_constraints(node, service)
    });
    let desired = replicas(service).unwrap_or(eligible_nodes.count() as u64);
    if containers.len() as u64 != desired || containers.iter().any(|it| it.phase != Phase::Running)
    {
        return Some(format!("has {} of {desired} containers", containers.len()));
    }
    match service.update_status().state() {
        UpdateState::Updating | UpdateState::RollbackStarted => {
            Some("its update does not end".to_owned())
        }
        UpdateState::Paused | UpdateState::RollbackPaused => None,
        _ if containers.iter().all(|it| is_current(&it.task, service)) => None,
        _ => Some("has an outdated container".to_owned()),
    }
}

/// Checks that the leader has left no work undone, which its successor would find.
async fn check_new_leader(sim: &mut Simulation) {
    let states = |sim: &Simulation| -> Vec<(String, i32)> {
        let model = sim.model.lock();
        let tasks = model
            .oracle
            .facts
            .tasks
            .values()
            .filter(|task| task.job_iteration.is_none());
        tasks
            .map(|task| (super::host::task_name(task), task.desired_state))
            .collect()
    };
    sim.wait(REACTION_TIME).await;
    let before = states(sim);
    sim.log("fail-over");
    sim.managers.fail_over(Duration::ZERO).await;
    sim.wait(REACTION_TIME).await;
    let after = states(sim);
    if before != after {
        sim.violate(
            Rule::MatchesStore,
            format!("a new leader changed {before:?} to {after:?}"),
        );
    }
}
