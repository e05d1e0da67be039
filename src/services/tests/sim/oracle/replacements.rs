//! The rules of a replacement: a serving container stops only for a successor that exists.

use std::collections::BTreeMap;

use tokio::time::Instant;

use super::super::host::{Host, Phase, host_ports, named_volumes, task_name};
use super::super::{Hosts, Rule, Trace, process_of};
use super::facts::{
    COMMIT_TIME_MAX, Facts, Revision, is_active, is_open, is_serving, is_wanted, replicas, runs_on,
    satisfies,
};
use super::networks::may_have_lost_port;
use super::placement::fits;
use crate::api::stack;
use crate::api::types::node_spec::Availability;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::{Node, Task, TaskSpec, TaskState, mount};
use crate::services::model::facts::reason_of;
use crate::storage::{Action, AnyObject, Change, StoreObject as _};

#[derive(Default)]
pub(super) struct Replacements {
    /// When each node was last drained, and the commit that did it.
    drains: BTreeMap<String, (Instant, u64)>,
}

impl Replacements {
    pub(super) fn judge(
        &mut self,
        change: &Change,
        facts: &Facts,
        hosts: &Hosts,
        trace: &mut Trace,
    ) {
        let is_drained = |node: &Node| node.spec().availability() == Availability::Drain;
        match &change.object {
            _ if change.action == Action::Remove => {}
            AnyObject::Node(node)
                if is_drained(node) && change.old::<Node>().is_some_and(|old| !is_drained(old)) =>
            {
                self.drains
                    .insert(node.id.clone(), (Instant::now(), facts.now));
            }

            // A job's task gets no successor, which would do its work a second time.
            AnyObject::Task(task)
                if change.old::<Task>().is_some_and(|old| is_serving(old))
                    && !is_wanted(task)
                    && task.job_iteration.is_none() =>
            {
                let detail = format!("{}: {:?}", task_name(task), reason_of(task));
                if !self.may_stop(task, facts, hosts) {
                    trace.violate(Rule::PreparesFirst, detail);
                } else if self.is_given_up_early(task, facts) {
                    trace.violate(Rule::KeepsWhatCannotMove, detail);
                }
            }
            _ => {}
        }
    }

    /// Returns true if a serving task that has just been told to stop had nothing left to wait for.
    /// `docs/rollouts.md` gives users the same exceptions.
    fn may_stop(&self, old: &Task, facts: &Facts, hosts: &Hosts) -> bool {
        // Only a replacement waits for a successor. `slots::judge_stop` checks the other reasons.
        let is_drain = match reason_of(old) {
            Some(("update" | "rollback" | "rebalance", _)) => false,
            Some(("node-drained", _)) => true,
            _ => return true,
        };

        // The operator has asked for an empty node, so a drain also stops what it cannot move.
        if is_drain && (self.is_exempt_from_drain(old, facts) || waits_in_vain(old, facts)) {
            return true;
        }

        // A one-off command that has already succeeded is a successor too.
        let mut successors = facts.slot_of(old).iter().filter(|it| {
            let is_later = facts.created(it) > facts.created(old);
            is_wanted(it) || (is_later && it.status().state() == TaskState::Complete)
        });
        successors.any(|new| self.may_stop_for(old, new, facts, hosts))
    }

    /// Returns true if the successor `new` justifies the stop of `old`.
    fn may_stop_for(&self, old: &Task, new: &Task, facts: &Facts, hosts: &Hosts) -> bool {
        let is_update = matches!(reason_of(old), Some(("update" | "rollback", _)));
        let is_drain = matches!(reason_of(old), Some(("node-drained", _)));

        // With `pull-first=false`, the operator has accepted the outage.
        let mut revisions = facts.revisions_of(new).iter();
        if is_update && revisions.any(Revision::skips_preparation) {
            return true;
        }

        // A script may be about to copy this data, or to give it to another service.
        if loses_mount(old, new.spec()) {
            return true;
        }

        // A drain moves all replicas at once, and must not take the whole service down.
        if is_drain && self.is_drain_move(old, new, facts) && must_outlast(old, new, facts) {
            return false;
        }

        // This is the ordinary case: the image is pulled and the container exists.
        if process_of(hosts, new).was_prepared {
            return true;
        }

        // The service that now has the port must not wait for this update, which may fail.
        if may_have_lost_port(old, facts) {
            return true;
        }

        // Engines would no longer resolve the name of a service that had tasks in both modes.
        if new.endpoint().spec().mode != old.endpoint().spec().mode {
            return true;
        }

        // Preparing a task mounts its volumes, and each may be a disk that only one host can hold.
        if new.status().state() >= TaskState::Assigned {
            return new.node_id != old.node_id && named_volumes(new).next().is_some();
        }

        // The successor has no node. A drain stops a replica that no other node can take.
        if is_drain {
            return !has_other_node(new, facts);
        }

        // A spec that fits no node must cost nothing. But if a waiting task needs what the old one
        // holds, such as the last address of a subnet, each could wait for the other forever.
        let mut tasks = facts.tasks.values();
        let is_waiting = |it: &Task| is_wanted(it) && it.status().state() < TaskState::Assigned;
        holds_something(old) && tasks.any(|it| is_waiting(it) && may_use_room(it, facts))
    }

    /// Returns true if a drain has stopped a replica whose successor has no node, although the drain
    /// is start-first or another replica has yet to hand over.
    fn is_given_up_early(&self, old: &Task, facts: &Facts) -> bool {
        let has_successor_in = |task: &Task, state: TaskState| {
            facts.slot_of(task).iter().any(|new| {
                is_wanted(new)
                    && new.status().state() == state
                    && self.is_drain_move(task, new, facts)
            })
        };

        // A task that loses a mount stops at once, because a script may be about to use that data.
        let gives_up_mount = facts
            .slot_of(old)
            .iter()
            .any(|new| is_wanted(new) && loses_mount(old, new.spec()));
        if !matches!(reason_of(old), Some(("node-drained", _)))
            || !has_successor_in(old, TaskState::Pending)
            || gives_up_mount
        {
            return false;
        }

        // A start-first drain fails rather than cause an outage. Only a replica with a cluster
        // volume has to stop, since its successor gets no node until the volume is free.
        let drain = facts.preparing_drains.get(&old.node_id);
        if drain.is_some_and(|it| it.start_first && !it.force) && old.volumes.is_empty() {
            return true;
        }

        // Otherwise it stops with the last replica that moves, so that a database serves while the
        // image of its web server is pulled. A failed move or a lost port ends that wait.
        //
        // Here a replica moves only while its successor is being prepared or is starting. The
        // managers are stricter: `draining::keeps_stranded` waits until that replica is told to stop,
        // also while its successor is `Ready` or `Running`. The oracle does not check that last
        // part of the wait. The script `drain_with_database` checks the wait during a pull.
        let is_moving = |task: &Task| {
            let states = [
                TaskState::Assigned,
                TaskState::Preparing,
                TaskState::Starting,
            ];
            is_serving(task)
                && states
                    .into_iter()
                    .any(|state| has_successor_in(task, state))
        };
        !waits_in_vain(old, facts)
            && !may_have_lost_port(old, facts)
            && facts.active_on(&old.node_id).any(is_moving)
    }

    /// Checks that a drain never lets a replica write to its mounts on two nodes at once, unless the
    /// operator has asked for start-first.
    pub(super) fn judge_start(&self, new: &Task, facts: &Facts, trace: &mut Trace) {
        for old in facts.slot_of(new) {
            // A socket, such as Docker's, holds no data.
            if is_serving(old)
                && facts.is_still_active(old)
                && self.is_drain_move(old, new, facts)
                && old
                    .spec()
                    .container()
                    .mounts
                    .iter()
                    .any(|it| !it.readonly && !it.source.ends_with(".sock"))
                && !facts
                    .preparing_drains
                    .get(&old.node_id)
                    .is_some_and(|it| it.start_first)
            {
                let detail = format!("{} moves beside {}", task_name(new), task_name(old));
                trace.violate(Rule::NoOverlap, detail);
            }
        }
    }

    /// Returns true if `new` was created to take over from `old` in the drain that is in progress.
    fn is_drain_move(&self, old: &Task, new: &Task, facts: &Facts) -> bool {
        let drain = self.drains.get(&old.node_id);
        old.node_id != new.node_id
            && drain.is_some_and(|(_, index)| *index < facts.created(new))
            && !self.is_exempt_from_drain(old, facts)
            && facts.nodes[&old.node_id].spec().availability() == Availability::Drain
    }

    /// Returns true if a drain may stop the task without preparing a successor.
    fn is_exempt_from_drain(&self, task: &Task, facts: &Facts) -> bool {
        // The conditions below count from the commit that drained the node. If the oracle has seen
        // no such commit, it knows of no time for which the task had to be kept.
        let Some((since, index)) = self.drains.get(&task.node_id) else {
            return true;
        };

        // At its deadline a drain stops whatever still runs. A drain through the Docker API has a
        // deadline of zero, because scripts rely on its timing. The leader's count can be two
        // seconds ahead of the oracle's: it begins before the commit, and is rounded down to a
        // whole second.
        //
        // A drain also ends when its node goes down, and does not resume if the node returns.
        if since.elapsed() + 2 * COMMIT_TIME_MAX >= facts.drain_deadline(&task.node_id)
            || facts.was_lost(&task.node_id, *index)
        {
            return true;
        }

        // A global task cannot move, so it has no successor to wait for. But it must stop after the
        // node's replicas, since it may be their proxy.
        if task.slot == 0 {
            return !facts
                .active_on(&task.node_id)
                .any(|it| it.slot != 0 && is_serving(it));
        }

        // A replica with the restart condition `none` gets no successor, so waiting gains nothing.
        task.spec()
            .restart
            .is_some_and(|it| it.condition() == RestartCondition::None)
    }
}

/// Returns true if a successor of `old` has failed, lacks a secret, or may await a service that is down.
fn waits_in_vain(old: &Task, facts: &Facts) -> bool {
    let mut later = facts
        .slot_of(old)
        .iter()
        .filter(|it| facts.created(it) > facts.created(old));
    later.any(|it| matches!(reason_of(it), Some(("ended", _))))
        || facts.needs_removed_secret(old.spec())
        || facts.service_of(old).is_some_and(|service| {
            stack::dependency_candidates(service.spec())
                .into_iter()
                .any(|names| {
                    let dependency = names.iter().find_map(|name| facts.services.get(name));
                    let serves =
                        |task: &Task| is_serving(task) && facts.is_reporting(&task.node_id);
                    dependency.is_none_or(|it| !facts.tasks_of(it).any(serves))
                })
        })
}

/// Returns true if a drain must keep `old` although its successor is prepared: because the service
/// starts first, or because `old` is the only replica that serves while another one is about to.
fn must_outlast(old: &Task, new: &Task, facts: &Facts) -> bool {
    let tasks = facts.tasks.values();
    let mut others = tasks.filter(|it| it.service_id == old.service_id && it.slot != old.slot);
    // An update whose parallelism allows it may stop the others later in the same commit.
    let has_served = |it: &Task| {
        let is_updated = matches!(reason_of(it), Some(("update" | "rollback", _)))
            && it.status().state() == TaskState::Running;
        is_serving(it) || (is_updated && it.version() >= old.version())
    };
    let is_last =
        !others.clone().any(|it| has_served(it)) && others.any(|it| is_wanted(it) && is_active(it));
    let mut revisions = facts.revisions_of(old).iter();
    new.status().state() == TaskState::Ready
        && (is_last || revisions.all(Revision::always_starts_first))
}

/// Returns true if `new` lacks a writable mount of the task, which another service may then be
/// given. A cluster volume does not count, because the scheduler limits its writers.
pub(super) fn loses_mount(task: &Task, new: &TaskSpec) -> bool {
    let mut mounts = task.spec().container().mounts.iter();
    mounts.any(|it| {
        !it.readonly && it.r#type() != mount::Type::Cluster && !new.container().mounts.contains(it)
    })
}

/// Returns true if a task has something that another task may be waiting for.
fn holds_something(task: &Task) -> bool {
    host_ports(task).next().is_some()
        || task.spec().resources.is_some()
        || task.spec().placement().max_replicas > 0
        || !task.networks.is_empty()
        || !task.volumes.is_empty()
}

/// Returns false if freeing room cannot help a waiting task, as after a mistyped constraint. A task
/// that is still new may be waiting for an address.
fn may_use_room(task: &Task, facts: &Facts) -> bool {
    task.status().state() == TaskState::New
        || facts
            .nodes
            .values()
            .any(|node| satisfies(node, task.spec()))
}

/// Returns true if the scheduler must have known a node for the task. A task that is still new has
/// not reached the scheduler, a mount may tie a task to its old node, and the scheduler may not
/// have seen a node that has only just changed.
fn has_other_node(task: &Task, facts: &Facts) -> bool {
    task.status().state() == TaskState::Pending
        && task.spec().container().mounts.is_empty()
        && facts.nodes.values().any(|node| {
            facts.node_changed_at[&node.id].elapsed() > COMMIT_TIME_MAX
                && is_open(node)
                && satisfies(node, task.spec())
                && runs_on(node, task.spec())
                && fits(node, task, facts)
        })
}

/// Checks that a host, which mounts volumes as it prepares a task, takes none from a replica that
/// still serves on another host. Any of them but a share may be a disk that moves between hosts. A
/// host directory is mounted only when the container starts.
pub(super) fn judge_mounts(host: &Host, facts: &Facts, trace: &mut Trace) {
    let preparing = host
        .containers
        .iter()
        .filter(|it| it.phase == Phase::Preparing && !it.must_stop());
    for new in preparing
        .filter_map(|it| facts.tasks.get(&it.task.id))
        .filter(|it| is_wanted(it))
    {
        for mount in named_volumes(new).filter(|it| it.is_local) {
            // Start-first, or several replicas with one volume, already mount it on several hosts.
            let is_exclusive = |it: &Revision| {
                !it.has_start_first() && (mount.is_per_slot || replicas(&it.service) == Some(1))
            };
            let holds = |old: &Task| {
                is_serving(old)
                    && old.node_id != new.node_id
                    && named_volumes(old).any(|it| it.name == mount.name)
            };

            // A job's task is never paired with a predecessor that it has to replace.
            if new.job_iteration.is_none()
                && facts
                    .slot_of(new)
                    .iter()
                    .filter_map(|it| facts.tasks.get(&it.id))
                    .any(|old| holds(old))
                && facts.revisions_of(new).iter().all(is_exclusive)
            {
                let detail = format!("{} mounts {} too early", task_name(new), mount.name);
                trace.violate(Rule::PreparesFirst, detail);
            }
        }
    }
}
