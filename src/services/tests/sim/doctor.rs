//! An operator who follows doctor's advice.

use std::time::Duration;

use tonic::{Code, Result, Status};

use super::Simulation;
use super::host::Power;
use super::operator::{Operator, request};
use super::oracle::AFFINITY;
use super::volumes::default_spec;
use crate::api::findings::format_remedies;
use crate::api::time;
use crate::api::types::control_server::Control as _;
use crate::api::types::node_spec::Availability;
use crate::api::types::service_spec::Mode;
use crate::api::types::volume_spec::VolumeAvailability;
use crate::api::types::{ListTasksRequest, ReplicatedService, ServiceSpec};
use crate::services::model::remedy::Remedy;
use crate::services::monitor::{Problem, diagnose_store, page_detail};

/// Time that the operator gives the tasks of a service to stop.
const SCALE_DOWN_TIME: Duration = Duration::from_secs(60);

/// Time for which the guides let a drained host be down before it counts as lost.
const REBOOT_TIME: Duration = Duration::from_secs(15 * 60);

/// Returns doctor's findings about a service.
pub(super) fn consult(sim: &Simulation, service: &str) -> Vec<Problem> {
    let store = &sim.managers.store;
    let mut problems = store.view(|view| diagnose_store(view, time::now().seconds));
    problems.retain(|problem| problem.finding.subject == service);
    for Problem { finding, .. } in &problems {
        sim.log(format!("doctor: {}: {}", finding.check, finding.message));
    }
    problems
}

/// Returns doctor's findings about a service's tasks, without those about its settings.
pub(super) fn consult_on_tasks(sim: &Simulation, service: &str) -> Vec<Problem> {
    let about_settings = [
        "volume_shared",
        "volume_missed",
        "volume_left_behind",
        "dependency_ignored",
    ];
    let mut problems = consult(sim, service);
    problems.retain(|it| !about_settings.contains(&it.finding.check.as_str()));
    problems
}

/// Returns what doctor, the list of tasks and the status page say about a service's waits.
pub(super) async fn why(sim: &Simulation, service: &str) -> Result<String> {
    let mut lines = Vec::new();
    for Problem { finding, .. } in consult(sim, service) {
        let fix = format_remedies(finding.fix.lines().map(str::to_owned));
        lines.push(format!("{}: {}{fix}", finding.check, finding.message));
    }
    let id = Operator(sim).service(service)?.id.clone();
    let request = request(ListTasksRequest::default());
    let response = sim.managers.control.list_tasks(request).await?;
    let mut tasks = response.into_inner().tasks;
    tasks.sort_by_key(|task| task.status().state);
    for task in tasks {
        if task.service_id == id && super::oracle::is_wanted(&task) {
            lines.push(format!(
                "ps: {:?} {:?}",
                task.status().state(),
                task.status().err
            ));
        }
    }
    let page = sim.managers.store.view(|view| page_detail(view, &id));
    lines.push(format!("page: {}", page.unwrap()["tasks"][0]["wait"]));
    Ok(lines.join("\n"))
}

/// Runs the first remedy or, if the host is gone, one without it. Returns the text of that remedy.
pub(super) async fn follow(sim: &Simulation, problem: &Problem) -> Result<String> {
    let remedy = match problem.remedies.as_slice() {
        [] => return Err(Status::internal("there is no remedy")),
        [Remedy::ReleaseVolumes { .. } | Remedy::Prefer { .. }, ..] => {
            return Err(Status::internal("the first remedy gives up data"));
        }
        [.., last @ Remedy::ReleaseVolumes { node, .. }] if is_destroyed(sim, &node.id) => last,
        [_, removal @ Remedy::RemoveNode { node }, ..] if is_destroyed(sim, &node.id) => removal,
        [_, drain @ Remedy::GiveUpTasks { node }] if is_destroyed(sim, &node.id) => drain,
        // Doctor does not offer to give up the data of a host that may only be rebooting.
        [Remedy::StartNode { node }, ..]
            if is_destroyed(sim, &node.id) && is_drained(sim, &node.id) =>
        {
            sim.wait(REBOOT_TIME).await;
            return Ok(format!("wait for drained node {}\n", node.id));
        }
        [first, ..] => first,
    };
    sim.log(remedy);
    if let Remedy::CopyVolumes { .. } = remedy {
        run_at_scale_zero(sim, &problem.finding.subject, remedy).await?;
    } else {
        run(sim, remedy).await?;
    }
    Ok(format!("{}: {remedy}\n", problem.finding.check))
}

/// Runs a remedy that begins with "scale the service to 0", and then restores the scale.
async fn run_at_scale_zero(sim: &Simulation, name: &str, remedy: &Remedy) -> Result<()> {
    let operator = Operator(sim);
    let mode = operator.service(name)?.spec().mode;
    if !matches!(mode, Some(Mode::Replicated(_))) {
        return run(sim, remedy).await;
    }
    let zero = Mode::Replicated(ReplicatedService { replicas: 0 });
    operator.update(name, |spec| spec.mode = Some(zero)).await?;
    sim.wait(SCALE_DOWN_TIME).await;
    run(sim, remedy).await?;
    operator.update(name, |spec| spec.mode = mode).await?;
    Ok(())
}

fn is_destroyed(sim: &Simulation, node_id: &str) -> bool {
    sim.model.lock().host(node_id).power == Power::Destroyed
}

fn is_drained(sim: &Simulation, node_id: &str) -> bool {
    let model = sim.model.lock();
    let node = model.oracle.facts.nodes.get(node_id);
    node.is_some_and(|node| node.spec().availability() == Availability::Drain)
}

async fn run(sim: &Simulation, remedy: &Remedy) -> Result<()> {
    let operator = Operator(sim);
    match remedy {
        Remedy::StartNode { node } => start(sim, &node.id),
        Remedy::RestoreNode { node } => {
            operator.restore_node(&node.id).await?;
            start(sim, &node.id);
        }
        Remedy::ActivateNode { node } => {
            operator
                .update_node(&node.id, |spec| spec.set_availability(Availability::Active))
                .await?;
        }
        Remedy::GiveUpTasks { node } => {
            operator
                .update_node(&node.id, |spec| spec.set_availability(Availability::Drain))
                .await?;
        }
        Remedy::ReplaceNode {
            old,
            new: Some(new),
        } => {
            let volumes: Vec<String> = sim
                .model
                .lock()
                .host(&old.id)
                .volumes
                .keys()
                .cloned()
                .collect();
            copy(sim, &volumes, &old.id, &new.id);
            operator.replace_node(&old.id, &new.id).await?;
        }
        Remedy::Pin {
            service,
            node,
            unmet,
        } => {
            let pin = |spec: &mut ServiceSpec| {
                constraints_mut(spec).retain(|constraint| !unmet.contains(constraint));
                constraints_mut(spec).push(format!("node.id=={}", node.id));
            };
            operator.update(service, pin).await?;
        }
        Remedy::RemoveConstraints {
            service,
            constraints,
        } => {
            let remove = |spec: &mut ServiceSpec| {
                constraints_mut(spec).retain(|it| !constraints.contains(it))
            };
            operator.update(service, remove).await?;
        }
        Remedy::Restart { service } | Remedy::ResumeSchedule { service } => {
            operator.force_update(service).await?;
        }
        Remedy::CopyVolumes { volumes, from, to } => {
            copy(sim, volumes, &from.id, &to.id);
            for volume in volumes {
                operator.release(volume, Some(&from.id)).await?;
            }
        }
        Remedy::MoveAway { services, node } => {
            for service in services {
                let avoid = |spec: &mut ServiceSpec| {
                    constraints_mut(spec).push(format!("node.id!={}", node.id))
                };
                operator.update(service, avoid).await?;
            }
        }
        Remedy::Require { service } => {
            let add_label = |spec: &mut ServiceSpec| {
                let labels = &mut spec.annotations.get_or_insert_default().labels;
                labels.insert(AFFINITY.to_owned(), "require".to_owned());
            };
            operator.update(service, add_label).await?;
        }
        Remedy::ReleaseVolumes { volumes, node } => {
            for volume in volumes {
                operator.release(volume, Some(&node.id)).await?;
            }
        }
        Remedy::CreateVolume { volume } => match operator.create_volume(default_spec(volume)).await
        {
            // A volume of that name is still being removed.
            Err(status) if status.code() == Code::AlreadyExists => {}
            result => result?,
        },
        Remedy::AddToGroup { group } => {
            let mut spec = default_spec(&format!("{group}{}", sim.managers.store.applied()));
            spec.group.clone_from(group);
            operator.create_volume(spec).await?;
        }
        Remedy::ActivateVolume { volume } => {
            let active = VolumeAvailability::Active;
            operator.set_availability(volume, active).await?;
        }
        Remedy::StopRival { task, .. } => {
            let service = task.split('.').next().unwrap_or_default();
            operator.remove(service).await?;
        }
        Remedy::RemoveNode { node } => operator.remove_node(&node.id).await?,
        // The cause is a fault that has ended, or a service with a finding of its own.
        Remedy::Explain { .. }
        | Remedy::Task(_)
        | Remedy::RepairDriver { .. }
        | Remedy::ReadEngineLog { .. } => {}
        _ => return Err(Status::unimplemented(format!("cannot simulate: {remedy}"))),
    }
    Ok(())
}

pub(super) fn constraints_mut(spec: &mut ServiceSpec) -> &mut Vec<String> {
    let task = spec.task.get_or_insert_default();
    &mut task.placement.get_or_insert_default().constraints
}

fn start(sim: &Simulation, node_id: &str) {
    let mut model = sim.model.lock();
    model.host(node_id).boot();
    model.host(node_id).plug_in();
}

fn copy(sim: &Simulation, volumes: &[String], from: &str, to: &str) {
    let mut model = sim.model.lock();
    for volume in volumes {
        let rows = model
            .host(from)
            .volumes
            .get(volume)
            .cloned()
            .unwrap_or_default();
        model
            .host(to)
            .volumes
            .entry(volume.clone())
            .or_default()
            .extend(rows);
    }
}
