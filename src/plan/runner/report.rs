//! The report of a plan: the differences between the baseline and the copy at rest.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::baseline::{Baseline, with_names};
use super::journal::{Journal, ReplicaKey, ServiceTrace, serves};
use super::{changes, data};
use crate::api::admin::{ObjectPlan, PlanReport, PlanVerb, ServicePlan, UnplacedReplicas};
use crate::api::image_ref::ImageRef;
use crate::api::types::{Service, Task, Volume};
use crate::api::{task, time};
use crate::services::model::finder::Waits;
use crate::services::model::progress::{Nodes, Progress, is_active};
use crate::services::model::remedy::Remedy;
use crate::services::model::rollout::dependencies::{Awaited, RESTART_WAIT_MAX, Readiness};
use crate::services::model::rollout::earlier::EarlierReplicas;
use crate::services::model::volumes::spec::local_volumes;
use crate::services::model::wait::Stage;
use crate::services::model::workload::{Goal, Phase, Workload, iteration};
use crate::storage::{By, ReadTx, StoreError};

/// Maximum number of groups of waiting tasks that are explained for one service. Each may need a
/// scan of all nodes.
const GROUPS_MAX: usize = 20;

/// The states of the copy that a report compares.
#[derive(Clone, Copy)]
pub(super) struct States<'a> {
    pub baseline: &'a Baseline,
    /// The state after the client's last request, with the specs that a rollback may later undo.
    pub requested: &'a ReadTx,
    /// The final state, once the controllers have nothing left to do.
    pub after: &'a ReadTx,
}

/// Fills in the services, objects and verdict of `report`. The caller has already set the refusal of
/// a drain, or the quorum after the loss of a node.
pub(super) fn complete(
    report: &mut PlanReport,
    states: States<'_>,
    journal: &Journal,
    missing_images: &[ImageRef],
    show_values: bool,
) -> Result<(), StoreError> {
    let comparison = Comparison {
        states,
        nodes: Nodes::read(states.after)?,
        waits: Waits::new(states.after, time::now()),
        has_quorum: report.quorum.is_none_or(|quorum| quorum.is_kept),
        missing_images,
        show_values,
    };

    report.fails = !report.refusal.is_empty() || !comparison.has_quorum;
    for (id, trace) in journal.involved() {
        let mut plan = comparison.service(id, trace)?;
        if let Some(failure) = comparison.failure(id, trace)? {
            plan.warnings.insert(0, failure);
            report.fails = true;
        }

        // Running with fewer replicas is the expected result of losing a host, and no failure.
        let is_node_loss = report.quorum.is_some();
        report.fails |= if is_node_loss {
            stays_down(&plan)
        } else {
            !plan.unplaced.is_empty()
        };

        // List the services to which something happens. Those that were deployed unchanged are only
        // counted.
        if plan.verb() != PlanVerb::Keep || !plan.effects.is_empty() || !plan.warnings.is_empty() {
            report.services.push(plan);
        } else if trace.is_requested {
            report.unchanged_services += 1;
        }
    }
    report.services.sort_by(|a, b| a.name.cmp(&b.name));

    for ((kind, name), verb) in journal.objects() {
        report.objects.push(ObjectPlan {
            kind: kind.clone(),
            name: name.clone(),
            verb: *verb as i32,
        });
    }
    report
        .existing_problems
        .clone_from(&states.baseline.problems);

    // State what the simulation takes for granted.
    let mut assumptions = vec![
        "images exist",
        "programs start",
        "jobs and release commands succeed",
    ];
    if states.after.count::<Volume>(By::All)? > 0 {
        assumptions.push("storage plugins work");
    }
    report.assumptions = assumptions.into_iter().map(str::to_owned).collect();
    Ok(())
}

struct Comparison<'a> {
    states: States<'a>,
    /// The nodes and the waits of the copy at rest.
    nodes: Nodes,
    waits: Waits<'a>,
    has_quorum: bool,
    missing_images: &'a [ImageRef],
    show_values: bool,
}

impl Comparison<'_> {
    /// Describes what happens to one service.
    fn service(&self, id: &str, trace: &ServiceTrace) -> Result<ServicePlan, StoreError> {
        let States {
            baseline,
            requested,
            after,
        } = self.states;
        let old = baseline.view.get::<Service>(id)?;
        let new = requested.get::<Service>(id)?;
        // The tasks of a service that was removed earlier may still have been stopping.
        let Some(named) = new.as_ref().or(old.as_ref()) else {
            return Ok(ServicePlan::default());
        };

        // What the client asked for follows from the specs before and after its requests.
        let mut plan = ServicePlan {
            name: named.spec().annotations().name.clone(),
            serving_before: trace.serving_before,
            fewest_serving: trace.fewest_serving,
            serving_after: trace.serving(),
            ..ServicePlan::default()
        };
        match (&old, &new) {
            (None, _) => plan.set_verb(PlanVerb::Create),
            (_, None) => plan.set_verb(PlanVerb::Remove),
            (Some(old), Some(new)) => {
                if old.spec != new.spec {
                    plan.changes = changes::describe(requested, old, new, self.show_values)?;
                }
                if !plan.changes.is_empty() {
                    plan.set_verb(PlanVerb::Update);
                }
            }
        }

        // What that leads to follows from the state in which the controllers have settled.
        if let Some(service) = after.get::<Service>(id)? {
            let progress = Progress::of(after, &service, &self.nodes)?;
            let tasks = after.find::<Task>(By::ServiceId(service.id.clone()))?;
            plan.replicas = progress.desired;
            self.count_replacements(&mut plan, id, &tasks)?;
            plan.unplaced = self.waiting_replicas(&service, &tasks)?;
            plan.unplaced
                .extend(self.unfilled_replicas(old.as_deref(), &service, progress)?);

            if self.is_unaffected(&plan, old.as_deref(), &service, trace) {
                plan.replaced = 0;
                plan.moved = 0;
            } else {
                plan.effects = effects(&plan, &service, trace);
            }
            plan.warnings = self.warnings(&plan, &service, progress)?;
        }

        data::describe(&mut plan, id, &baseline.view, after)?;
        Ok(plan)
    }

    /// Returns true if a service was sent unchanged, and its tasks have only finished what they had
    /// begun. For example, a crashing, rejected or periodic task is restarted in the copy and keeps
    /// running there, but that is no effect of the deploy.
    fn is_unaffected(
        &self,
        plan: &ServicePlan,
        old: Option<&Service>,
        service: &Service,
        trace: &ServiceTrace,
    ) -> bool {
        let was_sent_unchanged = trace.is_requested && plan.verb() == PlanVerb::Keep;
        let was_unsettled = self.states.baseline.unsettled_ids.contains(&service.id);
        let has_run_again =
            trace.has_run_command || old.is_some_and(|old| iteration(old) != iteration(service));
        was_sent_unchanged && was_unsettled && !has_run_again && !trace.has_stopped_task
    }

    /// Counts the replicas that had a task, and are now served by a new one.
    fn count_replacements(
        &self,
        plan: &mut ServicePlan,
        id: &str,
        tasks: &[Arc<Task>],
    ) -> Result<(), StoreError> {
        let before = &self.states.baseline.view;
        let mut old_tasks = before.find::<Task>(By::ServiceId(id.to_owned()))?;
        old_tasks.retain(|task| task::is_runnable(task));

        // A replica has two tasks during a replacement. The serving task sorts last, so the map
        // keeps that one.
        old_tasks.sort_by_key(|task| task::is_serving(task));
        let by_replica: HashMap<_, _> = old_tasks
            .iter()
            .map(|task| (ReplicaKey::of(task), task))
            .collect();

        for task in tasks {
            if serves(self.states.after, task)?
                && let Some(old) = by_replica.get(&ReplicaKey::of(task))
                && old.id != task.id
            {
                plan.replaced += 1;
                plan.moved += u64::from(task::is_placed(old) && old.node_id != task.node_id);
            }
        }
        Ok(())
    }

    /// Returns true if a task does not run, unless it was already stuck at the same stage.
    fn is_newly_waiting(&self, task: &Task) -> Result<bool, StoreError> {
        let stage = Stage::of(task, self.nodes.of_task(task));
        if stage == Stage::Running {
            return Ok(false);
        }

        let baseline = self.states.baseline;
        let old = baseline.view.get::<Task>(&task.id)?;
        Ok(old.is_none_or(|old| Stage::of(&old, baseline.nodes.of_task(&old)) != stage))
    }

    /// Explains the tasks that the action leaves waiting. The controllers have finished, so these
    /// tasks would wait until an operator steps in.
    fn waiting_replicas(
        &self,
        service: &Service,
        tasks: &[Arc<Task>],
    ) -> Result<Vec<UnplacedReplicas>, StoreError> {
        // Explaining a task may scan all nodes, so group the tasks that wait for the same reason.
        let mut groups = BTreeMap::new();
        for task in tasks {
            // A global service needs no replica on a node that is lost.
            let is_spare =
                task::is_global(service) && self.nodes.of_task(task).is_some_and(task::is_down);
            if is_active(task, service) && !is_spare && self.is_newly_waiting(task)? {
                let stage = Stage::of(task, self.nodes.of_task(task));
                let lost_node = (stage == Stage::UnreachableNode).then_some(&task.node_id);
                let key = (
                    task.status().state,
                    &task.status().err,
                    lost_node,
                    local_volumes(task),
                );
                groups.entry(key).or_insert((0u64, task)).0 += 1;
            }
        }

        // Explain one task per group, up to a limit, and merge the groups with the same
        // explanation.
        let mut by_reason = BTreeMap::<String, u64>::new();
        for (position, (count, task)) in groups.into_values().enumerate() {
            let reason = if !self.has_quorum {
                "the managers have no quorum".to_owned()
            } else if position < GROUPS_MAX
                && let Some(wait) = self.waits.of(task)?
            {
                let mut reason = with_names(self.states.after, &wait.to_string())?;
                let mut remedies = wait.remedies.iter();
                if let Some(remedy) = remedies.find(|it| matches!(it, Remedy::Move { .. })) {
                    reason += &format!("; {remedy}");
                }
                reason
            } else {
                "other reasons".to_owned()
            };
            *by_reason.entry(reason).or_default() += count;
        }

        let groups = by_reason.into_iter();
        Ok(groups
            .map(|(reason, replicas)| UnplacedReplicas { replicas, reason })
            .collect())
    }

    /// Explains the replicas that the action leaves without any task.
    fn unfilled_replicas(
        &self,
        old: Option<&Service>,
        service: &Service,
        progress: Progress,
    ) -> Result<Option<UnplacedReplicas>, StoreError> {
        // The action is not to blame for slots that were already empty.
        let mut replicas = progress.unfilled();
        if let Some(old) = old {
            let baseline = self.states.baseline;
            let earlier = Progress::of(&baseline.view, old, &baseline.nodes)?;
            replicas = replicas.saturating_sub(earlier.unfilled());
        }
        if replicas == 0 {
            return Ok(None);
        }

        let reason = if Workload::of(service).goal == Goal::Held {
            "the release command has not succeeded"
        } else {
            "the restart policy allows no new task"
        };
        Ok(Some(UnplacedReplicas {
            replicas,
            reason: reason.to_owned(),
        }))
    }

    fn warnings(
        &self,
        plan: &ServicePlan,
        service: &Service,
        progress: Progress,
    ) -> Result<Vec<String>, StoreError> {
        let mut warnings = Vec::new();
        for UnplacedReplicas { replicas, reason } in &plan.unplaced {
            warnings.push(format!("{replicas} cannot start: {reason}"));
        }

        // A moved replica may wait for a dependency.
        if plan.moved > 0
            && let Some(dependency) = self.missing_dependency(service)?
        {
            warnings.push(format!(
                "waits up to {} minutes for {}, and then starts without it",
                RESTART_WAIT_MAX.as_secs() / 60,
                dependency.name
            ));
        }

        // The remaining warnings concern a new spec.
        if plan.verb() == PlanVerb::Keep {
            return Ok(warnings);
        }
        if task::is_global(service) && progress.slots == 0 {
            warnings
                .push("no active node satisfies its constraints and can run its image".to_owned());
        }
        if let Some(earlier) = EarlierReplicas::read(self.states.after, service)? {
            warnings.push(format!("still {earlier}"));
        }
        Ok(warnings)
    }

    /// Returns a dependency without which the service runs once the copy is at rest.
    ///
    /// The service need not have waited for that dependency in the copy. Simulated containers stop
    /// at once, so a moved replica can start just before its database stops.
    fn missing_dependency(&self, service: &Service) -> Result<Option<Awaited>, StoreError> {
        let after = self.states.after;
        let tasks = after.find::<Task>(By::ServiceId(service.id.clone()))?;
        let Some(serving) = tasks.iter().find(|task| task::is_serving(task)) else {
            return Ok(None);
        };
        // A restart gives up waiting after a while, but a task whose predecessor still serves never
        // does. Asking as such a task therefore finds the dependency however much time has passed.
        Readiness::at(time::now())
            .awaited_by(after, service, serving, /* old_can_serve */ true)
    }

    /// Returns true if the deploy gives a service a new image that does not exist.
    fn gets_missing_image(&self, sent: &Service) -> bool {
        let mut missing_images = self.missing_images.iter();
        missing_images.any(|missing| has_image(sent, missing))
    }

    /// Says why the spec that a client has sent is not rolled out, if it is not.
    fn failure(&self, id: &str, trace: &ServiceTrace) -> Result<Option<String>, StoreError> {
        let after = self.states.after;
        let Some(sent) = self.states.requested.get::<Service>(id)? else {
            return Ok(None);
        };
        let Some(service) = after.get::<Service>(id)? else {
            return Ok(None);
        };
        if !trace.is_requested {
            return Ok(None);
        }

        // First look for what keeps the rollout from starting.
        if self.gets_missing_image(&sent) {
            let image = &sent.spec().task().container().image;
            return Ok(Some(format!(
                "image {image} is neither in its registry nor on this host"
            )));
        }
        if let Some(wait) = self.waits.of_held(&service)? {
            return with_names(after, &format!("the release command cannot start: {wait}"))
                .map(Some);
        }

        // Otherwise see how it ended. If the spec is no longer the one sent, it was rolled back.
        let phase = Phase::of(&service);
        let outcome = if service.spec != sent.spec {
            "the update fails and is rolled back"
        } else if phase == Phase::of(&sent) {
            return Ok(None);
        } else if phase.is_paused() {
            "the update fails and is paused"
        } else if phase == Phase::Failed {
            "the run fails"
        } else {
            return Ok(None);
        };
        Ok(Some(match &trace.last_refusal {
            Some(error) => with_names(after, &format!("{outcome}: {error}"))?,
            None => outcome.to_owned(),
        }))
    }
}

/// Returns true if a service has this image: its digest if `image` has one, and otherwise its tag.
/// For example, `shop:41` matches the `shop:41@sha256:…` that an earlier deploy has stored.
pub(super) fn has_image(service: &Service, image: &ImageRef) -> bool {
    let Ok(other) = ImageRef::parse(&service.spec().task().container().image) else {
        return false;
    };
    if image.domain != other.domain || image.path != other.path {
        return false;
    }
    if image.digest.is_some() {
        return image.digest == other.digest;
    }
    image.tag.as_deref().unwrap_or("latest") == other.tag.as_deref().unwrap_or("latest")
}

/// Puts the numbers of a plan into words.
fn effects(plan: &ServicePlan, service: &Service, trace: &ServiceTrace) -> Vec<String> {
    let mut effects = Vec::new();
    if task::is_job(service) {
        if trace.completions > 0 {
            effects.push(format!(
                "runs {}",
                counted(trace.completions, "task", "tasks")
            ));
        } else if plan.verb() != PlanVerb::Keep && task::schedule(service).is_some() {
            effects.push("waits for its schedule".to_owned());
        }
        return effects;
    }

    if trace.has_run_command {
        effects.push("the release command runs first".to_owned());
    }
    if plan.verb() == PlanVerb::Create {
        effects.push(counted(plan.replicas, "replica", "replicas"));
        return effects;
    }

    // An update often picks among equally good nodes, so moves are only reported for a drain or a
    // lost node.
    let is_single_restart =
        plan.serving_before == 1 && plan.fewest_serving == 0 && plan.replaced == 1;
    if plan.verb() == PlanVerb::Keep && plan.moved > 0 && !trace.is_requested {
        effects.push(counted(plan.moved, "replica moves", "replicas move"));
    } else if plan.replaced > 0 && !is_single_restart {
        effects.push(counted(
            plan.replaced,
            "replica is replaced",
            "replicas are replaced",
        ));
    }

    // Describe the worst moment, if availability dips on the way.
    let is_disturbed =
        plan.replaced > 0 || plan.fewest_serving < plan.serving_before.min(plan.serving_after);
    if is_disturbed && plan.fewest_serving > 0 {
        effects.push(format!(
            "at least {} throughout",
            counted(plan.fewest_serving, "serves", "serve")
        ));
    } else if is_disturbed && plan.serving_before > 0 {
        effects.push("down for one restart".to_owned());
    }

    // Describe the final state, if it differs from the first.
    if stays_down(plan) {
        effects.push("stays down".to_owned());
    } else if plan.serving_after != plan.serving_before {
        let serving = counted(plan.serving_after, "replica serves", "replicas serve");
        effects.push(format!(
            "{serving} afterwards instead of {}",
            plan.serving_before
        ));
    }

    if effects.is_empty() && plan.verb() == PlanVerb::Update {
        effects.push("no replica is replaced".to_owned());
    }
    effects
}

fn stays_down(plan: &ServicePlan) -> bool {
    plan.serving_before > 0 && plan.serving_after == 0
}

fn counted(count: u64, singular: &str, plural: &str) -> String {
    format!("{count} {}", if count == 1 { singular } else { plural })
}
