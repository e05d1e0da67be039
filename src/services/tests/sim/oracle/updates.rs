//! The pace of an update, and its response to failures.
//!
//! What these settings demand is clear only for an *orderly* update: all replicas ran an older spec
//! when it began, and no request, node or old task has interfered since. Changes of leader, and any
//! fate of the new tasks, leave an update orderly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::super::host::{BAD_IMAGES, host_ports, task_name};
use super::super::{Hosts, Rule, Trace, process_of};
use super::backlog::{Backlog, PROMPTLY};
use super::facts::{
    COMMIT_TIME_MAX, Facts, Index, Slot, has_platform, is_automatic_rollback, is_current, is_open,
    is_serving, is_unfinished, is_wanted, replicas,
};
use crate::api::labels::{self, UPDATE_DEADLINE_LABEL};
use crate::api::release::command;
use crate::api::task::is_job;
use crate::api::types::update_config::{FailureAction, UpdateOrder};
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Service, Task, TaskState, UpdateConfig};
use crate::api::{defaults, time};
use crate::services::model::facts::{reason_of, was_interrupted};
use crate::services::testutil::{is_held, is_stopped};

/// The number of nodes that may reject a slot's tasks before the slot has failed.
const REJECTIONS_MAX: usize = 3;

/// The updates that began in an orderly way, by service ID.
#[derive(Default)]
pub(super) struct Updates(BTreeMap<String, Update>);

struct Update {
    service: Arc<Service>,
    config: UpdateConfig,
    from: Index,
    started_at: Instant,
    slots: BTreeSet<Slot>,
    /// The slots whose old task was told to stop, or whose new task has started.
    begun: BTreeSet<Slot>,
}

impl Updates {
    /// Judges the leader's verdict on an update, and notes when an update begins or ends.
    pub(super) fn judge_service(
        &mut self,
        old: &Service,
        new: &Arc<Service>,
        facts: &Facts,
        hosts: &Hosts,
        trace: &mut Trace,
    ) {
        let state = new.update_status().state();
        let has_new_state = state != old.update_status().state();
        let has_new_spec = old.spec_version != new.spec_version;

        // An update that changes nothing retries a paused rollback. That is the client's decision.
        let is_retry = old.update_status().state() == UpdateState::RollbackPaused;
        let is_verdict =
            has_new_state && (!has_new_spec || (is_automatic_rollback(new) && !is_retry));
        if is_verdict
            && let Some(update) = self.orderly(&new.id, facts)
            && let Some(mistake) = update.find_mistake(old, new, facts, hosts)
        {
            let name = &new.spec().annotations().name;
            trace.violate(Rule::FailsAsAsked, format!("{name} is {state:?} {mistake}"));
        }

        if has_new_spec || (has_new_state && !is_unfinished(new)) {
            self.0.remove(&new.id);
        }
        // The update to a held spec begins only when its release command has succeeded.
        if ((has_new_spec && !is_unfinished(old)) || (is_held(old) && !has_new_spec))
            && let Some(update) = Update::new(new, facts)
        {
            self.0.insert(new.id.clone(), update);
        }
    }

    /// Judges a task that has ceased to serve.
    pub(super) fn judge_stop(
        &mut self,
        task: &Task,
        facts: &Facts,
        hosts: &Hosts,
        trace: &mut Trace,
    ) {
        let Some(update) = self.orderly(&task.service_id, facts) else {
            return;
        };

        // Whatever happens to a new task, the update stays orderly.
        if facts.created(task) > update.from {
            return;
        }

        // An old task that stops for any other reason has interfered with the update.
        if matches!(reason_of(task), Some(("update" | "rollback", _))) {
            update.begin_slot(task, UpdateOrder::StopFirst, facts, hosts, trace);
        } else {
            self.0.remove(&task.service_id);
        }
    }

    pub(super) fn judge_start(
        &mut self,
        task: &Task,
        facts: &Facts,
        hosts: &Hosts,
        trace: &mut Trace,
    ) {
        if let Some(update) = self.orderly(&task.service_id, facts)
            && facts.created(task) > update.from
        {
            update.begin_slot(task, UpdateOrder::StartFirst, facts, hosts, trace);
        }
    }

    pub(super) fn survey(&mut self, facts: &Facts, hosts: &Hosts, backlog: &mut Backlog) {
        for (name, service) in &facts.services {
            let state = service.update_status().state();
            if matches!(state, UpdateState::Updating | UpdateState::RollbackStarted)
                && let Some(update) = self.orderly(&service.id, facts)
                && update.must_stop_at(facts, hosts).is_some()
            {
                let text = format!("{name} is {state:?} after failures since {}", update.from);
                backlog.add(Rule::FailsAsAsked, PROMPTLY, text);
            }
        }
    }

    fn orderly(&mut self, service_id: &str, facts: &Facts) -> Option<&mut Update> {
        self.0.get_mut(service_id).filter(|it| it.is_orderly(facts))
    }
}

impl Update {
    /// Returns the update that the service begins now, if it is orderly.
    fn new(service: &Arc<Service>, facts: &Facts) -> Option<Update> {
        let tasks = Vec::from_iter(facts.tasks_of(service).filter(|task| is_wanted(task)));
        let slots = BTreeSet::from_iter(tasks.iter().map(|task| facts.life(task).slot.clone()));
        let scale = replicas(service).map_or(facts.nodes.len(), |scale| scale as usize);
        let is_orderly = !is_job(service)
            && !is_held(service)
            && !is_stopped(service)
            && [tasks.len(), slots.len()] == [scale; 2]
            && tasks
                .iter()
                .all(|task| is_serving(task) && !is_current(task, service))
            && facts
                .nodes
                .values()
                .all(|node| is_open(node) && has_platform(node, service));

        let config = match service.update_status().state() {
            UpdateState::RollbackStarted => service.spec().rollback,
            _ => service.spec().update,
        };
        is_orderly.then(|| Update {
            service: service.clone(),
            config: config.unwrap_or_else(defaults::update_config),
            from: facts.now,
            started_at: Instant::now(),
            slots,
            begun: BTreeSet::new(),
        })
    }

    fn is_orderly(&self, facts: &Facts) -> bool {
        let deadline = labels::deadline(self.service.spec().annotations(), UPDATE_DEADLINE_LABEL);
        let mut new_tasks = self
            .slots
            .iter()
            .flat_map(|slot| self.new_tasks(slot, facts));

        // After the deadline, a slot may fail without any task having ended. A node that changes,
        // or a new task that is stopped from outside, can make the leader replace tasks out of
        // turn.
        deadline.is_none_or(|deadline| self.started_at.elapsed() < deadline)
            && facts.disturbed.values().all(|at| *at < self.from)
            && facts.paused.values().all(|at| *at < self.from)
            && new_tasks.all(|task| matches!(reason_of(task), None | Some(("ended", _))))
    }

    fn new_tasks<'a>(&self, slot: &Slot, facts: &'a Facts) -> &'a [Arc<Task>] {
        let tasks = &facts.slots[slot];
        &tasks[tasks.partition_point(|task| facts.created(task) < self.from)..]
    }

    /// Checks that the slot of `task` may begin now, and in this order, unless it has begun.
    fn begin_slot(
        &mut self,
        task: &Task,
        order: UpdateOrder,
        facts: &Facts,
        hosts: &Hosts,
        trace: &mut Trace,
    ) {
        let slot = &facts.life(task).slot;
        if self.begun.contains(slot) {
            return;
        }
        let mut violate = |rule, what: &str| {
            trace.violate(
                rule,
                format!("the slot of {} begins {what}", task_name(task)),
            )
        };

        // A slot must wait while as many others are busy as the parallelism allows, where 0 means
        // no limit.
        //
        // A slot that already has several new tasks is exempt. Its earlier ones have ended without
        // starting, as when a node rejects them. Their retry is a restart, which does not ask the
        // update for another turn.
        let busy = self
            .begun
            .iter()
            .filter(|slot| self.is_busy(slot, facts, hosts));
        let new_tasks = self.new_tasks(slot, facts);
        if new_tasks.len() <= 1 && (1..=busy.count() as u64).contains(&self.config.parallelism) {
            violate(Rule::KeepsPace, "before its turn");
        }

        // The slot follows the order of the update. Stop-first may stand in for start-first if the
        // two tasks cannot run together, but never the other way round.
        let is_excused = order == UpdateOrder::StopFirst && self.cannot_start_first(task, facts);
        if order != self.config.order() && !is_excused {
            violate(Rule::KeepsPace, &format!("with {order:?}"));
        }

        // Too many failures pause the update or roll it back. That only keeps further slots from
        // getting a task, so a slot that already had one may go on. A task that the leader had
        // decided on before the failure may be committed just after it.
        if let (Some(first), Some(at)) = (new_tasks.first(), self.must_stop_at(facts, hosts))
            && facts.life(first).created_at > at + COMMIT_TIME_MAX
        {
            violate(Rule::FailsAsAsked, "after too many failures");
        }

        self.begun.insert(slot.clone());
    }

    /// Returns true if `old` may have to stop first although the update is start-first.
    fn cannot_start_first(&self, old: &Task, facts: &Facts) -> bool {
        // Two tasks of a database must never write to the volume at once.
        let revision = &facts.revisions(&self.service.spec().annotations().name, self.from)[0];
        if revision.has_one_writer() {
            return true;
        }

        // A new task that needs the old one's host port, reservation, cluster volume or place under
        // the limit of replicas per node would otherwise wait forever.
        let holds_room = host_ports(old).next().is_some()
            || old.spec().resources.is_some()
            || !old.volumes.is_empty()
            || self.service.spec().task().placement().max_replicas > 0;
        let mut new_tasks = self.new_tasks(&facts.life(old).slot, facts).iter();
        holds_room && new_tasks.any(|new| new.status().state() < TaskState::Running)
    }

    /// Returns true until a new task of the slot is healthy or has ended, and for the delay after
    /// that. As with Docker, a new leader does not know of a delay.
    fn is_busy(&self, slot: &Slot, facts: &Facts, hosts: &Hosts) -> bool {
        let tasks = self.new_tasks(slot, facts).iter();
        let times = tasks.filter_map(|task| {
            process_of(hosts, task)
                .healthy_at
                .or(facts.life(task).ended_at)
        });
        let delay = time::to_std_or_zero(self.config.delay.as_ref());
        times
            .min()
            .is_none_or(|at| at.elapsed() < delay && Some(at) > facts.elected_at)
    }

    /// Returns when the managers learned of a failure within the slot's monitor period.
    fn failed_at(&self, slot: &Slot, facts: &Facts, hosts: &Hosts) -> Option<Instant> {
        let tasks = self.new_tasks(slot, facts);

        // A rejected task is retried on other nodes before its slot has failed.
        let mut rejected = tasks
            .iter()
            .take_while(|it| it.status().state() == TaskState::Rejected);
        if let Some(last) = rejected.nth(REJECTIONS_MAX - 1) {
            return facts.life(last).ended_at;
        }

        let first = tasks.first()?;
        let (process, ended_at) = (process_of(hosts, first), facts.life(first).ended_at?);
        let run = process
            .healthy_at
            .map_or(Duration::ZERO, |at| ended_at - at);

        // A new leader cannot count a tolerated failure from which the slot has recovered. A slot
        // with a bad image never recovers.
        let is_remembered = Some(ended_at) > facts.elected_at
            || BAD_IMAGES.contains(&first.spec().container().image.as_str());
        // Under a restart policy, exit code 0 may be the success of a one-off command.
        let may_have_succeeded =
            first.status().state() == TaskState::Complete && first.spec().restart.is_some();

        // A restart of the Engine or host is not the task's failure. An exit at the very end of the
        // monitor period may reach the updater after the slot has passed.
        let has_failed = process.exited_at.is_some()
            && !was_interrupted(first)
            && !may_have_succeeded
            && run + COMMIT_TIME_MAX < time::to_std_or_zero(self.config.monitor.as_ref());
        (has_failed && is_remembered).then_some(ended_at)
    }

    fn tolerated_failures(&self) -> usize {
        (self.config.max_failure_ratio * self.slots.len() as f32) as usize
    }

    /// Returns the time from which the update had to pause or roll back.
    fn must_stop_at(&self, facts: &Facts, hosts: &Hosts) -> Option<Instant> {
        let slots = self.slots.iter();
        let mut times = Vec::from_iter(slots.filter_map(|slot| self.failed_at(slot, facts, hosts)));
        times.sort();
        let time = times.get(self.tolerated_failures()).copied();
        time.filter(|_| self.config.failure_action() != FailureAction::Continue)
    }

    /// Returns what is wrong with a status that the leader has written.
    fn find_mistake(
        &self,
        old: &Service,
        new: &Service,
        facts: &Facts,
        hosts: &Hosts,
    ) -> Option<&'static str> {
        use UpdateState::{Completed, Paused, RollbackCompleted, RollbackPaused, RollbackStarted};
        let slots = || self.slots.iter().map(|slot| self.new_tasks(slot, facts));
        let failed = slots().filter(|tasks| {
            let ended = tasks.iter().filter(|it| facts.life(it).ended_at.is_some());
            ended.count() > usize::from(tasks.first().is_some_and(|it| deserves_retry(it)))
        });
        let is_tolerable = failed.count() <= self.tolerated_failures();
        let was_paused = matches!(old.update_status().state(), Paused | RollbackPaused);

        let mut networks = old.previous_spec().task().networks.iter();
        // The update pauses instead if the previous spec may be unable to run: another service may
        // have taken its port, its secret or network is gone, or its command may not have succeeded.
        let can_roll_back = old.previous_spec().endpoint == old.spec().endpoint
            && !facts.needs_removed_secret(old.previous_spec().task())
            && networks.all(|it| {
                facts
                    .networks
                    .get(&it.target)
                    .is_some_and(|it| !it.pending_delete)
            })
            && command(old.previous_spec()).is_none();

        match (new.update_status().state(), self.config.failure_action()) {
            // A paused update completes after all if every slot recovers.
            (Completed | RollbackCompleted, _) if !was_paused => self
                .must_stop_at(facts, hosts)
                .map(|_| "after too many failures"),
            (Paused | RollbackPaused | RollbackStarted, _) if is_tolerable => {
                Some("without enough failures")
            }
            (Paused, FailureAction::Rollback) if can_roll_back => Some("instead of rolling back"),
            (Paused | RollbackPaused, FailureAction::Continue) => Some("instead of continuing"),
            (RollbackStarted, FailureAction::Pause | FailureAction::Continue) => Some("unasked"),
            _ => None,
        }
    }
}

/// Returns true for a rejected task that another node might have been able to prepare. A global
/// task has no other node, and a mount may tie a task to its node.
fn deserves_retry(task: &Task) -> bool {
    task.status().state() == TaskState::Rejected
        && task.slot > 0
        && task.spec().container().mounts.is_empty()
}
