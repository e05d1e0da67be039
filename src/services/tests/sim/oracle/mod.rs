//! The judge of a simulation.
//!
//! It knows what operators have asked for and what happens on the hosts. It reads no volume record
//! and calls none of the managers' decisions, so that it cannot share their mistakes.
//!
//! What must never happen is judged at each commit and at each start of a container. What must
//! happen soon is listed by a periodic survey; see [`backlog`].

mod backlog;
mod backups;
mod budgets;
mod commands;
mod data;
mod drains;
mod facts;
mod fallbacks;
mod files;
mod jobs;
mod networks;
mod nodes;
mod order;
mod overlap;
mod placement;
mod references;
mod replacements;
mod restores;
mod revisions;
mod rollouts;
mod slots;
mod updates;

use tokio::time::Instant;

use super::files::Files;
use super::host::Host;
use super::{Hosts, Trace};
use crate::api::types::node_status::State;
use crate::api::types::{Node, Service, Task, TaskState};
use crate::services::controllers::allocator::Allocator;
use crate::storage::{Action, AnyObject, Change, Interest, Store, Subscription};
use backlog::Backlog;
pub(super) use backups::Restored;
use commands::Commands;
pub(super) use data::Consent;
use data::Data;
use drains::Drains;
pub(super) use facts::{
    AFFINITY, has_platform, is_current, is_paused, is_wanted, meets_constraints, replicas,
};
use facts::{Facts, is_active, is_serving};
pub(super) use networks::addresses;
use order::Order;
pub(super) use order::dependencies;
pub(super) use placement::fits;
use replacements::Replacements;
pub(super) use restores::Restore;
use revisions::Revisions;
use rollouts::Rollouts;
use slots::Restarts;
use updates::Updates;

pub(super) struct Oracle {
    commits: Subscription,
    pub facts: Facts,
    pub revisions: Revisions,
    pub backlog: Backlog,
    /// Replaces the other judges once a backup has been restored.
    pub restored: Option<Restored>,
    commands: Commands,
    data: Data,
    drains: Drains,
    order: Order,
    orders: files::Orders,
    replacements: Replacements,
    restarts: Restarts,
    updates: Updates,
    rollouts: Rollouts,
}

impl Oracle {
    pub(super) fn new(store: &Store) -> Oracle {
        Oracle {
            commits: store.watch(&[Interest::All]),
            facts: Facts::default(),
            revisions: Revisions::default(),
            backlog: Backlog::default(),
            restored: None,
            commands: Commands::default(),
            data: Data::default(),
            drains: Drains::default(),
            order: Order::default(),
            orders: files::Orders::default(),
            replacements: Replacements::default(),
            restarts: Restarts::default(),
            updates: Updates::default(),
            rollouts: Rollouts::default(),
        }
    }

    pub(super) fn judge_commits(&mut self, hosts: &Hosts, trace: &mut Trace) {
        while let Some(batch) = self.commits.try_recv().expect("receive commits") {
            self.facts.observe(&batch, trace);
            if let Some(restored) = &mut self.restored {
                restored.judge_commit(&batch, hosts, trace);
                continue;
            }

            self.orders.observe_nodes(&self.facts);
            self.rollouts.judge(&batch, &self.facts, trace);
            self.revisions.judge(&batch, &self.facts, hosts, trace);
            self.order.judge(&batch, &self.facts, hosts, trace);
            for change in &batch.changes {
                self.commands.judge(change, &self.facts, trace);
                self.drains.judge(change, &self.facts, trace);
                self.judge_change(change, hosts, trace);
                self.replacements.judge(change, &self.facts, hosts, trace);
            }

            references::judge(&self.facts, trace);
            if batch.changes.iter().any(|change| may_allocate(change)) {
                networks::judge_allocations(&self.facts, trace);
            }
        }
    }

    fn judge_change(&mut self, change: &Change, hosts: &Hosts, trace: &mut Trace) {
        let facts = &self.facts;
        match (&change.object, change.action) {
            (AnyObject::Task(task), Action::Create) => {
                fallbacks::judge_creation(task, facts, hosts, trace);
                self.restarts.judge_creation(task, facts, hosts, trace);
                if task.job_iteration.is_some() {
                    jobs::judge_creation(task, facts, trace);
                }
            }
            (AnyObject::Task(task), Action::Update) => {
                let old = change.old::<Task>().expect("the old task");
                self.judge_task_update(old, task, hosts, trace);
            }
            (AnyObject::Task(task), Action::Remove) if is_serving(task) => {
                slots::judge_stop(task, facts, trace);
                self.updates.judge_stop(task, facts, hosts, trace);
            }
            (AnyObject::Service(new), Action::Update) => {
                let old = change.old::<Service>().expect("the old service");
                networks::judge_endpoint(old, new, trace);
                self.updates.judge_service(old, new, facts, hosts, trace);
                if old.job_status().job_iteration != new.job_status().job_iteration {
                    jobs::judge_run(old, new, facts, trace);
                }
            }
            (AnyObject::Node(node), Action::Update) if node.status().state() == State::Down => {
                let old = change.old::<Node>().expect("the old node");
                if old.status().state() != State::Down {
                    nodes::judge_down(&hosts[&node.id], facts, trace);
                }
            }
            (AnyObject::Network(it), Action::Remove) => {
                networks::judge_deletion(&it.id, facts, trace)
            }
            (AnyObject::Secret(it), Action::Remove) => {
                references::judge_deletion(&it.id, it.spec().annotations(), facts, trace)
            }
            (AnyObject::Config(it), Action::Remove) => {
                references::judge_deletion(&it.id, it.spec().annotations(), facts, trace)
            }
            _ => {}
        }
    }

    fn judge_task_update(&mut self, old: &Task, task: &Task, hosts: &Hosts, trace: &mut Trace) {
        let facts = &self.facts;
        nodes::judge_change(old, task, facts, trace);
        if old.status().state() < TaskState::Assigned && is_active(task) {
            placement::judge_assignment(task, facts, trace);
        }

        if is_serving(old) && !is_serving(task) {
            self.updates.judge_stop(task, facts, hosts, trace);
        }
        if is_wanted(old) && !is_wanted(task) {
            fallbacks::judge_stop(task, facts, trace);
            if task.job_iteration.is_some() {
                jobs::judge_stop(old, task, facts, trace);
            } else if is_serving(old) {
                budgets::judge_stop(task, facts, hosts, trace);
                slots::judge_stop(task, facts, trace);
            }
        }
    }

    pub(super) fn observe_election(&mut self) {
        self.facts.elected_at = Some(Instant::now());
        self.backlog = Backlog::default();
    }

    /// Lists the work that the leader has yet to do, and judges its age.
    pub(super) fn survey(&mut self, hosts: &Hosts, allocator: &Allocator, trace: &mut Trace) {
        if self.restored.is_some() {
            return;
        }

        let (facts, backlog) = (&self.facts, &mut self.backlog);
        commands::survey(facts, backlog);
        self.order.survey(facts, hosts, backlog);
        self.drains.survey(facts, backlog);
        jobs::survey(facts, backlog);
        networks::survey(facts, hosts, allocator, backlog);
        nodes::survey(facts, hosts, backlog);
        placement::survey(facts, backlog);
        references::survey(facts, hosts, backlog);
        rollouts::survey(facts, backlog);
        slots::survey(facts, backlog);
        self.updates.survey(facts, hosts, backlog);
        backlog.end_survey(trace);
    }

    /// Judges the assignments on which a host is about to act.
    pub(super) fn judge_assignments(&self, host: &Host, trace: &mut Trace) {
        if let Some(restored) = &self.restored {
            return restored.judge_assignments(host, trace);
        }
        placement::judge_ports(host, &self.facts, trace);
        replacements::judge_mounts(host, &self.facts, trace);
    }

    /// Judges a task whose process has just started, and then lets it write.
    pub(super) fn judge_start(&mut self, task: &Task, hosts: &mut Hosts, trace: &mut Trace) {
        if let Some(restored) = &self.restored {
            return restored.judge_start(task, &self.facts, hosts, trace);
        }
        self.data.judge_start(task, &self.facts, hosts, trace);
        self.commands.judge_start(task, &self.facts, hosts, trace);
        overlap::judge_start(task, &self.facts, hosts, trace);
        self.replacements.judge_start(task, &self.facts, trace);
        references::judge_start(task, &self.facts, trace);
        jobs::judge_start(task, &self.facts, hosts, trace);
        nodes::judge_start(task, &self.facts, hosts, trace);
        placement::judge_start(task, &self.facts, hosts, trace);
        self.updates.judge_start(task, &self.facts, hosts, trace);
        networks::judge_start(task, &self.facts, trace);
        networks::judge_neighbors(task, &self.facts, hosts, trace);
        self.restarts.judge_start(task, &self.facts, trace);
    }

    /// Judges the files that a process has found at its start, and then lets it append a row.
    pub(super) fn judge_files(
        &self,
        task: &Task,
        hosts: &Hosts,
        files: &mut Files,
        trace: &mut Trace,
    ) {
        // A restored cluster does not know the writers of the newest rows.
        if self.restored.is_some() {
            return;
        }
        let start = files::Start {
            task,
            facts: &self.facts,
            orders: &self.orders,
            hosts,
            files,
        };
        if let Some(row) = start.judge(trace) {
            files.append(row);
        }
    }

    /// Notes that containers may have ended.
    pub(super) fn observe_hosts(&mut self, hosts: &mut Hosts) {
        if self.restored.is_none() {
            self.data.let_survivors_write(&self.facts, hosts);
        }
    }

    /// Judges the running containers, some time after the last request.
    pub(super) fn judge_steady_state(&mut self, hosts: &mut Hosts, trace: &mut Trace) {
        self.data.judge_steady_state(&self.facts, hosts, trace);
    }

    /// Notes that an operator has given up data.
    pub(super) fn consent(&mut self, consent: Consent) {
        self.orders.observe_consent(&consent, &self.facts);
        self.data.consent(self.facts.now, consent);
    }
}

/// Returns false for the many changes that cannot take an address or a port.
fn may_allocate(change: &Change) -> bool {
    match &change.object {
        AnyObject::Task(task) => {
            !task.networks.is_empty() && task.status().state() == TaskState::Pending
        }
        AnyObject::Node(node) => change
            .old::<Node>()
            .is_none_or(|old| old.attachments != node.attachments),
        AnyObject::Service(service) => {
            service.endpoint.is_some() || service.spec().endpoint.is_some()
        }
        AnyObject::Network(_) => true,
        _ => false,
    }
}
