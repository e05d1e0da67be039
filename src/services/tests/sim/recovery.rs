//! The check of the end state: once faults end, every service returns to full scale, or doctor
//! names it and the first remedy works. If the only copy of its data is gone, the last one does.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::doctor::{self, constraints_mut};
use super::host::{BAD_IMAGES, Host, Phase, Power, task_name};
use super::managers::SURVEY_INTERVAL;
use super::operator::{Operator, container_mut};
use super::oracle::{
    dependencies, fits, has_platform, is_current, is_paused, is_wanted, meets_constraints, replicas,
};
use super::{Model, REACTION_TIME, Rule, Simulation, live_containers};
use crate::api::labels::{self, AFTER_LABEL, RELEASE_COMMAND_LABEL, UPDATE_DEADLINE_LABEL};
use crate::api::release::{command, is_attempt, is_owned};
use crate::api::task::is_job;
use crate::api::time;
use crate::api::types::node_spec::Availability;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Node, Service, Task, TaskState};
use crate::services::model::remedy::{Remedy, Retry, TaskRemedy};
use crate::services::monitor::Problem;
use crate::services::testutil::{is_held, is_stopped};

/// Number of times that the check waits for [`REACTION_TIME`] before it gives up.
const ROUNDS_MAX: usize = 80;

/// Number of rounds without progress after which the operator asks doctor.
const PATIENCE: usize = 4;

/// Time for which a service may be below its scale without a finding.
const NEGLECT: Duration = Duration::from_secs(10 * 60);

/// Number of new containers after which the hosts of a neglected cluster become slow. A crash loop
/// without a restart delay would otherwise create thousands, and cost as much as 30 other seeds.
const OVERLOAD_CONTAINERS: usize = 30;

/// Ends all faults and checks that the services recover, that a new leader finds nothing to do, and
/// that a further update reaches every slot. Returns the remedies that were needed.
pub(super) async fn check(sim: &mut Simulation) -> String {
    end_faults(sim);
    let mut remedies = converge(sim).await;
    if sim.verdict().is_ok() {
        await_backlog(sim).await;
        check_new_leader(sim).await;
        for service in Operator(sim).services() {
            if !is_job(&service) {
                let name = &service.spec().annotations().name;
                Operator(sim)
                    .force_update(name)
                    .await
                    .expect("update the service");
            }
        }
        remedies += &converge(sim).await;
        await_backlog(sim).await;
    }
    let report = sim.managers.store.check().expect("check the store");
    if !report.is_clean() {
        sim.violate(Rule::MatchesStore, format!("{:?}", report.faults));
    }
    remedies
}

/// Leaves the cluster and its faults alone for ten minutes. Doctor must then report each service
/// that was below its scale throughout. Returns early once there is no such service.
pub(super) async fn neglect(sim: &Simulation) {
    let mut services = Operator(sim).services();
    let overload_at = created_containers(sim) + OVERLOAD_CONTAINERS;
    for _ in 0..NEGLECT.as_secs() / REACTION_TIME.as_secs() {
        set_overloaded(sim, created_containers(sim) > overload_at);
        sim.wait(REACTION_TIME).await;
        // A rollback may have changed the scale.
        let current = Operator(sim).services().into_iter();
        let short = current.filter(|it| is_below_scale(it, &sim.model.lock()));
        services = short
            .filter(|it| services.iter().any(|old| old.id == it.id))
            .collect();
        if services.is_empty() {
            break;
        }
    }
    set_overloaded(sim, false);
    for service in services {
        let name = &service.spec().annotations().name;
        if doctor::consult_on_tasks(sim, name).is_empty() {
            sim.violate(Rule::ReportsShortfall, name);
        }
    }
}

fn created_containers(sim: &Simulation) -> usize {
    let model = sim.model.lock();
    model.hosts.values().map(|host| host.processes.len()).sum()
}

fn set_overloaded(sim: &Simulation, is_overloaded: bool) {
    for host in sim.model.lock().hosts.values_mut() {
        host.is_overloaded = is_overloaded;
    }
}

/// Returns true if the hosts run fewer containers of a service than its spec asks for.
fn is_below_scale(service: &Service, model: &Model) -> bool {
    // Doctor reports a lost node of a global service as such.
    let nodes = eligible_nodes(service, model).filter(|node| !crate::api::task::is_down(node));
    let desired = replicas(service).unwrap_or(nodes.count() as u64);
    let running = live_containers(&model.hosts)
        .filter(|it| it.task.service_id == service.id && it.phase == Phase::Running);
    // Under another restart condition than `any`, a task that exits with 0 has done its work.
    let finished = model.oracle.facts.tasks.values().filter(|task| {
        task.service_id == service.id
            && task.status().state() == TaskState::Complete
            && task
                .spec()
                .restart
                .is_some_and(|it| it.condition() != RestartCondition::Any)
    });
    !is_job(service)
        && !is_stopped(service)
        && ((running.count() + finished.count()) as u64) < desired
}

/// Waits until the leader has done the work that is now undone, or is overdue with it.
async fn await_backlog(sim: &mut Simulation) {
    let now = Instant::now();
    while sim.verdict().is_ok() && sim.model.lock().oracle.backlog.has_item_from(now) {
        sim.wait(SURVEY_INTERVAL).await;
    }
}

/// Repairs the hosts that still exist. Writes nothing to the store: that would wake the leader
/// loops, and could hide that they have missed an event.
fn end_faults(sim: &Simulation) {
    sim.model.lock().disks.faults.clear();
    for host in sim.model.lock().hosts.values_mut() {
        host.set_plugins(Some(0));
        host.boot();
        host.plug_in();
        host.resize(Host::CPUS);
        host.foreign_ports.clear();
        host.reaches_registry = true;
    }
}

/// Replaces the images that cannot run, and the restart conditions under which a service may stay
/// below its scale. A rollback can bring either back at any time.
async fn fix_specs(operator: Operator<'_>) {
    for service in operator.services() {
        if BAD_IMAGES.contains(&service.spec().task().container().image.as_str()) {
            let name = &service.spec().annotations().name;
            operator.0.log(format!("update {name} image=fixed"));
            let fixed =
                operator.update(name, |spec| container_mut(spec).image = "fixed".to_owned());
            fixed.await.expect("update the service");
            // Otherwise each rollback could bring the image back before doctor has given its advice.
            if service.update_status().state() == UpdateState::RollbackStarted {
                remove_short_deadline(operator, name)
                    .await
                    .expect("update the service");
            }
        }
        let policy = service.spec().task().restart;
        if policy.is_some_and(|policy| policy.condition() != RestartCondition::Any) {
            let name = &service.spec().annotations().name;
            operator
                .0
                .log(format!("remove the restart policy of {name}"));
            let fixed = operator.update(name, |spec| {
                spec.task.get_or_insert_default().restart = None
            });
            fixed.await.expect("update the service");
        }
    }
}

/// Starts the stopped services, corrects the release commands that cannot succeed, and drops the
/// dependencies on services that are not meant to have a task.
async fn fix_stack(operator: Operator<'_>) -> tonic::Result<()> {
    let hangs = |task: &Task| is_attempt(task) && task.spec().container().args == ["hangs"];
    for host in operator.0.model.lock().hosts.values_mut() {
        host.kill(TaskState::Failed, hangs);
    }
    for service in operator.services() {
        operator.set_stopped(&service, false).await?;
        let name = &service.spec().annotations().name;
        let is_broken = command(service.spec()).is_some_and(|it| BAD_IMAGES.contains(&it.as_str()));
        let waits_in_vain = waits_in_vain(&service, &operator.0.model.lock());
        if is_broken || waits_in_vain {
            operator.0.log(format!("correct the labels of {name}"));
            let corrected = operator.update(name, |spec| {
                let labels = &mut spec.annotations.get_or_insert_default().labels;
                if is_broken {
                    labels.insert(RELEASE_COMMAND_LABEL.to_owned(), "fixed".to_owned());
                } else {
                    labels.remove(AFTER_LABEL);
                }
            });
            corrected.await?;
        }
    }
    Ok(())
}

fn waits_in_vain(service: &Service, model: &Model) -> bool {
    let facts = &model.oracle.facts;
    dependencies(service, facts).any(|name| {
        facts
            .services
            .get(name)
            .is_none_or(|it| scale(it, model) == 0)
    })
}

fn scale(service: &Service, model: &Model) -> u64 {
    replicas(service).unwrap_or(eligible_nodes(service, model).count() as u64)
}

/// Waits until all services are as specified. Returns the remedies that were needed.
async fn converge(sim: &mut Simulation) -> String {
    let mut remedies = String::new();
    let mut stuck_rounds: BTreeMap<(String, String), usize> = BTreeMap::new();
    for _ in 0..ROUNDS_MAX {
        fix_specs(Operator(sim)).await;
        fix_stack(Operator(sim)).await.expect("update the service");
        sim.wait(REACTION_TIME).await;
        let shortfalls = find_shortfalls(&sim.model.lock());
        if shortfalls.is_empty() || sim.verdict().is_err() {
            return remedies;
        }

        // Ask doctor only about a shortfall that has stayed the same for several rounds.
        stuck_rounds.retain(|shortfall, _| shortfalls.contains(shortfall));
        for shortfall in shortfalls {
            let name = shortfall.0.clone();
            let rounds = stuck_rounds.entry(shortfall).or_default();
            *rounds += 1;
            if rounds.is_multiple_of(PATIENCE) {
                match treat(sim, &name).await {
                    Ok(remedy) => remedies += &remedy,
                    Err(status) => sim.violate(
                        Rule::Recovers,
                        format!("the remedy for {name} failed: {}", status.message()),
                    ),
                }
            }
        }
    }

    sim.violate(Rule::Recovers, format!("{:?}", stuck_rounds.keys()));
    remedies
}

/// Acts on doctor's findings about a service, if there are any. Returns the remedy.
async fn treat(sim: &mut Simulation, name: &str) -> tonic::Result<String> {
    // A removed service may still be stopping, and another one's remedy may have removed it.
    let Ok(service) = Operator(sim).service(name) else {
        return Ok(String::new());
    };

    let findings = doctor::consult(sim, name);
    if let Some(problem) = findings
        .iter()
        .find(|problem| problem.finding.check == "volume_unavailable")
    {
        // A pin can give one home to several replicas that need the same host port.
        if let [Remedy::Task(TaskRemedy::FreeHostPort { .. }), ..] = problem.remedies.as_slice()
            && replicas(&service) > Some(1)
        {
            Operator(sim)
                .update(name, |spec| spec.endpoint = None)
                .await?;
        }
        return doctor::follow(sim, problem).await;
    }

    // A job or a release command waits for a node that is down, until an operator drains that node.
    let waits_for_node =
        |it: &&Problem| matches!(it.remedies.last(), Some(Remedy::GiveUpTasks { .. }));
    if let Some(problem) = findings.iter().find(waits_for_node) {
        return doctor::follow(sim, problem).await;
    }

    let has_finding = |check: &str| findings.iter().any(|it| it.finding.check == check);
    if has_finding("restarts_exhausted") && !has_exited(name, &sim.model.lock()) {
        sim.violate(Rule::KeepsAttempts, name);
    }

    // A paused update leaves slots empty or, with start-first, filled twice.
    let is_paused = is_paused(&service);
    // An update that has tolerated a failure leaves an old task once the attempts are used up.
    // Without a limit on them, the leader must get there unaided.
    let has_limited_attempts = service.spec().task().restart().max_attempts > 0;
    let advises_retry = findings.iter().any(|problem| {
        matches!(
            problem.remedies.first(),
            Some(Remedy::Investigate {
                then: Retry::Restart,
                ..
            })
        )
    });

    if has_finding("restarts_exhausted")
        || (has_limited_attempts && advises_retry)
        || (is_paused && has_finding("update_blocked") && !has_finding("tasks_pending"))
    {
        remove_short_deadline(Operator(sim), name).await?;
        sim.log(format!("force {name}"));
        Operator(sim).force_update(name).await?;
        return Ok(format!("force {name}\n"));
    }

    // The advice for a task that no node can take is to add a node or relax the constraints.
    let Some(problem) = findings
        .iter()
        .find(|it| !it.finding.check.starts_with("volume_"))
    else {
        return Ok(String::new());
    };
    let paused = paused_node_of_pending_task(&service, &sim.model.lock());
    if let Some(id) = paused {
        Operator(sim)
            .update_node(&id, |spec| spec.set_availability(Availability::Active))
            .await?;
        return Ok(format!("{}: activate {id}\n", problem.finding.check));
    }

    if has_room(&service, &sim.model.lock()) {
        return Ok(String::new());
    }
    let remedy = if service.spec().task().placement().constraints.is_empty() {
        let id = format!("spare{}", sim.model.lock().hosts.len());
        sim.join(&id, &id).await;
        "add a node"
    } else {
        remove_short_deadline(Operator(sim), name).await?;
        Operator(sim)
            .update(name, |spec| constraints_mut(spec).clear())
            .await?;
        "remove the constraints"
    };
    sim.log(remedy);
    Ok(format!("{}: {remedy}\n", problem.finding.check))
}

/// Removes an update deadline that would end every further attempt too: it does not allow for an old
/// task to stop, or for doctor to report why a task is pending.
async fn remove_short_deadline(operator: Operator<'_>, name: &str) -> tonic::Result<()> {
    let service = operator.service(name)?;
    let spec = service.spec();
    let stop_time = time::to_std_or_zero(spec.task().container().stop_grace_period.as_ref());
    let deadline = labels::deadline(spec.annotations(), UPDATE_DEADLINE_LABEL);
    let is_pending = pending_tasks(&service, &operator.0.model.lock())
        .next()
        .is_some();
    if deadline.is_some_and(|deadline| is_pending || deadline <= stop_time) {
        operator.0.log(format!("remove the deadline of {name}"));
        let removed = operator.update(name, |spec| {
            let annotations = spec.annotations.get_or_insert_default();
            annotations.labels.remove(UPDATE_DEADLINE_LABEL);
        });
        removed.await?;
    }
    Ok(())
}

fn has_exited(service: &str, model: &Model) -> bool {
    let mut hosts = model.hosts.values();
    hosts.any(|host| host.exited_services.contains(service))
}

fn pending_tasks<'a>(service: &'a Service, model: &'a Model) -> impl Iterator<Item = &'a Task> {
    let tasks = model.oracle.facts.tasks_for(service);
    tasks.filter(|task| task.status().state() == TaskState::Pending)
}

/// Returns a node that was paused between the creation and the assignment of a global task.
fn paused_node_of_pending_task(service: &Service, model: &Model) -> Option<String> {
    pending_tasks(service, model)
        .filter_map(|task| model.oracle.facts.nodes.get(&task.node_id))
        .find(|node| node.spec().availability() == Availability::Pause)
        .map(|node| node.id.clone())
}

fn eligible_nodes<'a>(service: &'a Service, model: &'a Model) -> impl Iterator<Item = &'a Node> {
    let nodes = model.oracle.facts.nodes.values().map(|node| &**node);
    nodes.filter(move |node| {
        model.hosts[&node.id].power == Power::On
            && node.spec().availability() == Availability::Active
            && meets_constraints(node, service)
            && has_platform(node, service)
    })
}

/// Returns true if a host could run one more task of the service.
fn has_room(service: &Service, model: &Model) -> bool {
    let is_in_other_zone =
        |task: &Task| task.service_id == service.id && task.status().err.contains("not accessible");
    let mut tasks = model.oracle.facts.tasks.values();
    if tasks.any(|task| is_wanted(task) && is_in_other_zone(task)) {
        return false;
    }
    eligible_nodes(service, model).any(|node| {
        let mut pending = pending_tasks(service, model).filter(|task| is_wanted(task));
        pending.all(|task| fits(node, task, &model.oracle.facts))
    })
}

/// Returns the name of each service that is not as specified, with the difference.
fn find_shortfalls(model: &Model) -> Vec<(String, String)> {
    let facts = &model.oracle.facts;
    let services = facts.services.iter().filter(|(_, it)| !is_owned(it));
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
        // The slots of a global service share a number, but the wait for each is counted anew.
        let slot = match task.slot {
            0 => format!("the slot on {}", task.node_id),
            number => format!("slot {number}"),
        };
        return Some(format!("{slot} does not start: {}", task.status().err));
    }

    if is_held(service) {
        return Some("is held".to_owned());
    }
    if is_job(service) {
        return None;
    }

    // A removed node keeps its containers, and a paused one its tasks of global services. So does
    // every node while none has the platform.
    let can_run = eligible_nodes(service, model).next().is_some();
    let counts = |node_id: &str| {
        facts.nodes.get(node_id).is_some_and(|node| {
            let is_paused = node.spec().availability() == Availability::Pause;
            replicas(service).is_some() || (!is_paused && (can_run || has_platform(node, service)))
        })
    };
    let containers: Vec<_> = live_containers(&model.hosts)
        .filter(|it| it.task.service_id == service.id && counts(&it.task.node_id))
        .collect();

    let desired = scale(service, model);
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
    // The reaper may leave the trimming of a slot's history to its next pass, and keeps the failed
    // tasks of a removed slot for a while.
    let is_history = |task: &Task| {
        let has_failed = crate::api::task::has_failed(task);
        task.desired_state == TaskState::Shutdown as i32 || (has_failed && !is_wanted(task))
    };

    let states = |sim: &Simulation| -> Vec<(String, i32)> {
        let model = sim.model.lock();
        let tasks = model
            .oracle
            .facts
            .tasks
            .values()
            .filter(|task| task.job_iteration.is_none() && !is_history(task));
        tasks
            .map(|task| (task_name(task), task.desired_state))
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
