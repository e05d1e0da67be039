//! The rules of release commands: each runs before its spec, once, and alone in its stack.
//!
//! The oracle decides from the requests which specs need a command, and from the hosts whether that
//! has succeeded. A hold that the managers forget or invent therefore breaks a rule here, and the
//! other rules can trust the stored holds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::super::host::{service_name, task_name, written_env};
use super::super::{Hosts, Rule, Trace, live_containers, process_of};
use super::backlog::{Backlog, PROMPTLY};
use super::facts::{Facts, has_ended, is_active, is_paused, is_serving, is_to_run, is_wanted};
use super::revisions::settings;
use crate::api::change::ChangeKind;
use crate::api::naming::STACK_LABEL;
use crate::api::release::{command, is_attempt, owner_name};
use crate::api::types::update_status::UpdateState;
use crate::api::types::{Service, Task, TaskSpec, TaskState, Version};
use crate::services::model::facts::{reason_of, was_interrupted};
use crate::services::testutil::{is_held, is_stopped};
use crate::storage::{Action, AnyObject, Change};

/// A service ID, and a version of its spec or the number of one of its runs.
type Key = (String, u64);

fn key(service_id: &str, version: Option<Version>) -> Key {
    (service_id.to_owned(), version.unwrap_or_default().index)
}

/// A task template and its command, if it has one. Scaling, for example, continues a revision.
struct Revision {
    service: Arc<Service>,
    /// The tasks in which the command has started.
    attempts: Vec<Task>,
}

#[derive(Default)]
pub(super) struct Commands {
    revisions: Vec<Revision>,
    /// The position in `revisions` of each spec, and of each run of an owned job.
    positions: BTreeMap<Key, usize>,
    /// The specs for which a run has begun, or that have inherited a failed one.
    attempted: BTreeSet<Key>,
}

impl Commands {
    pub(super) fn judge(&mut self, change: &Change, facts: &Facts, trace: &mut Trace) {
        match &change.object {
            _ if change.action == Action::Remove => {}
            AnyObject::Service(service) => match owner_name(&service.spec().annotations().name) {
                Some(owner) => self.judge_run(service, owner, facts, trace),
                None => self.observe_spec(change.old::<Service>().map(|it| &**it), service),
            },
            // Only the stop of a started task is judged. One that has ended or was only prepared
            // loses no work.
            AnyObject::Task(task) if !is_wanted(task) && !has_ended(task) => {
                if let Some(old) = change.old::<Task>().filter(|old| is_to_run(old)) {
                    judge_stop(old, task, facts, trace);
                }
            }
            _ => {}
        }
    }

    fn observe_spec(&mut self, old: Option<&Service>, new: &Arc<Service>) {
        let revision = |it: &Service| (settings(it.spec()).task, command(it.spec()).cloned());
        let is_rollback = |old: &Service| {
            new.update_status().state() == UpdateState::RollbackStarted
                && old.previous_spec_version != new.previous_spec_version
        };

        // A rollback returns to an earlier revision, whose command may have succeeded already.
        let position = match old {
            Some(old) if old.spec_version == new.spec_version => return,
            Some(old) if is_rollback(old) => {
                self.positions[&key(&new.id, old.previous_spec_version)]
            }
            Some(old) if revision(old) == revision(new) => {
                // Scaling or stopping during an incident must not repeat a migration that failed.
                let change = ChangeKind::of(old.spec(), new.spec());
                if is_paused(old) && matches!(change, ChangeKind::Stop | ChangeKind::Scale) {
                    self.attempted.insert(key(&new.id, new.spec_version));
                }
                self.positions[&key(&new.id, old.spec_version)]
            }
            _ => {
                self.revisions.push(Revision {
                    service: new.clone(),
                    attempts: Vec::new(),
                });
                self.revisions.len() - 1
            }
        };
        self.positions
            .insert(key(&new.id, new.spec_version), position);
    }

    /// Checks that each run answers a request of its own. A run that has failed is not repeated
    /// until the operator deploys again.
    fn judge_run(&mut self, job: &Service, owner: &str, facts: &Facts, trace: &mut Trace) {
        let run = key(&job.id, job.job_status().job_iteration);
        if self.positions.contains_key(&run) {
            return;
        }
        let service = &facts.services[owner];
        let spec = key(&service.id, service.spec_version);
        self.positions.insert(run, self.positions[&spec]);
        if !self.attempted.insert(spec) {
            trace.violate(Rule::MigratesOnce, format!("{owner} has a second run"));
        }
    }

    pub(super) fn judge_start(
        &mut self,
        task: &Task,
        facts: &Facts,
        hosts: &Hosts,
        trace: &mut Trace,
    ) {
        if is_attempt(task) {
            let position = self.positions[&key(&task.service_id, task.job_iteration)];
            self.revisions[position].judge_attempt(task, facts, hosts, trace);
            judge_turn(task, facts, hosts, trace);
        } else if task.job_iteration.is_none() {
            let revision =
                &self.revisions[self.positions[&key(&task.service_id, task.spec_version)]];
            if !revision.allows(task, hosts) {
                let detail = format!("{} started before its command", task_name(task));
                trace.violate(Rule::MigratesFirst, detail);
            }
        }
    }
}

impl Revision {
    fn allows(&self, task: &Task, hosts: &Hosts) -> bool {
        let (spec, mut attempts) = (self.service.spec(), self.attempts.iter());
        have_same_program(task.spec(), spec.task())
            && (command(spec).is_none() || attempts.any(|it| process_of(hosts, it).has_succeeded))
    }

    fn judge_attempt(&mut self, task: &Task, facts: &Facts, hosts: &Hosts, trace: &mut Trace) {
        let spec = self.service.spec();
        // A command that had the service's ports would get its traffic.
        if !have_same_program(task.spec(), spec.task())
            || task.spec().container().args.first() != command(spec)
            || !task.endpoint().ports.is_empty()
        {
            let detail = format!("{} has the wrong spec", task_name(task));
            trace.violate(Rule::MigratesFirst, detail);
        }

        // A command that has succeeded runs again only if the managers could not know that. An
        // attempt that was given up may start late, after its replacement has succeeded.
        for earlier in &self.attempts {
            if process_of(hosts, earlier).has_succeeded
                && !is_result_lost(earlier, facts)
                && !is_given_up(task, facts)
            {
                let detail = format!("{} repeats {}", task_name(task), task_name(earlier));
                trace.violate(Rule::MigratesOnce, detail);
            }
        }
        self.attempts.push(task.clone());
    }
}

fn have_same_program(a: &TaskSpec, b: &TaskSpec) -> bool {
    let (first, second) = (a.container(), b.container());
    a.force_update == b.force_update
        && first.image == second.image
        && written_env(a) == written_env(b)
        && first.mounts == second.mounts
        && first.secrets == second.secrets
}

fn has_lost_node(task: &Task, facts: &Facts) -> bool {
    facts.was_lost(&task.node_id, facts.created(task))
}

/// Returns true if the managers no longer wait for an attempt on a lost node. The loss alone is not
/// enough: they must have stopped the attempt, which [`super::jobs::judge_stop`] judges.
fn is_given_up(attempt: &Task, facts: &Facts) -> bool {
    let stored = facts.tasks.get(&attempt.id);
    has_lost_node(attempt, facts)
        && (stored.is_none_or(|it| !is_wanted(it)) || facts.orphaned.contains(&attempt.id))
}

/// Returns true if the managers could not learn of an attempt's success in time: they removed or
/// drained its node, its host rebooted before it had reported, or its deadline passed.
fn is_result_lost(attempt: &Task, facts: &Facts) -> bool {
    let stored = facts.slot_of(attempt).iter().find(|it| it.id == attempt.id);
    let stored = stored.expect("the task is known");
    let is_reported = stored.status().state() == TaskState::Complete;
    match reason_of(stored) {
        // A drain, like the deadline, stops an attempt whose result the managers have not acted on.
        // The command may succeed before the stop reaches its host.
        Some(("deadline" | "node-drained", _)) => true,
        Some(("node-down" | "node-removed", _)) => has_lost_node(stored, facts),
        _ => !is_reported && (was_interrupted(stored) || is_given_up(stored, facts)),
    }
}

/// Checks that no other command of the stack runs, unless the managers have given it up. If `task`
/// itself was given up, it may start late, after the managers have passed its turn on.
fn judge_turn(task: &Task, facts: &Facts, hosts: &Hosts, trace: &mut Trace) {
    let stack = |it: &Task| it.service_annotations().labels.get(STACK_LABEL).cloned();
    for other in live_containers(hosts).map(|it| &*it.task) {
        let is_rival = service_name(other) == service_name(task)
            || (is_attempt(other) && stack(task).is_some() && stack(other) == stack(task));
        if other.id != task.id
            && is_rival
            && !is_given_up(other, facts)
            && !is_given_up(task, facts)
        {
            let detail = format!("{} started beside {}", task_name(task), task_name(other));
            trace.violate(Rule::MigratesAlone, detail);
        }
    }
}

/// Checks that no update, rollback or stop kills a command, and that a held spec costs no replica.
fn judge_stop(old: &Task, task: &Task, facts: &Facts, trace: &mut Trace) {
    let Some(owner) = facts.owner_of(task) else {
        return;
    };

    // A drain or the loss of its node stops any task. So may new labels or a new description of the
    // node, by a constraint or a reservation.
    if facts.was_disturbed(&task.node_id, facts.created(task)) {
        return;
    }

    let reason = reason_of(task).map_or("", |(code, _)| code);
    let detail = format!("{} was stopped: {reason}", task_name(task));

    // Only its deadline may end a command. During a hold, a replica stops only if an operator has
    // scaled or stopped the service, or removed the task.
    if is_attempt(task) {
        if reason != "deadline" {
            trace.violate(Rule::MigratesOnce, detail);
        }
    } else if is_held(owner)
        && is_serving(old)
        && !matches!(reason, "scale" | "stopped" | "task-removed")
        // An earlier update may complete the replacement that it has begun.
        && !facts.slot_of(task).iter().any(|it| is_wanted(it))
    {
        trace.violate(Rule::MigratesFirst, detail);
    }
}

/// Lists the holds that no attempt is about to end, and the jobs that have lost their owner.
pub(super) fn survey(facts: &Facts, backlog: &mut Backlog) {
    for (name, service) in &facts.services {
        if owner_name(name).is_some_and(|owner| !facts.services.contains_key(owner)) {
            backlog.add(Rule::CleansUp, PROMPTLY, format!("{name} has no owner"));
        }

        // A hold may last while the service is stopped, or after its command has failed for good.
        if !is_held(service) || is_stopped(service) || is_paused(service) {
            continue;
        }

        // Otherwise an attempt must be waiting to run, or be running on a node that can report its
        // end.
        let mut attempts = facts.tasks_for(service).filter(|it| is_attempt(it));
        if !attempts.any(|it| {
            (is_wanted(it) && it.status().state() != TaskState::Complete)
                || (is_active(it) && !facts.is_lost(&it.node_id))
        }) {
            let text = format!("{name} is held in {:?}", service.spec_version);
            backlog.add(Rule::EndsOrSaysWhy, PROMPTLY, text);
        }
    }
}
