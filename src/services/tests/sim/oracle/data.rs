//! The rule that a stateful task never starts without its data unless an operator has said so.
//!
//! Every process writes a row to each of its volumes as soon as it starts. The last row of a
//! stateful task is a *claim*: the next task in its slot must find that row on its own host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::super::host::{Phase, Row, VolumeMount, service_name, task_name, volume_mounts};
use super::super::{Hosts, Rule, Trace, live_containers};
use super::facts::{Facts, Index, Revision, has_ended, is_wanted, replicas};
use crate::api::task::is_global;
use crate::api::types::{Service, Task, TaskState};

/// An act by which an operator gives up data. Pins are part of a [`Revision`].
pub(crate) enum Consent {
    /// `swarmctl volume release`, for one node or all.
    Release {
        volume: String,
        node_id: Option<String>,
    },
    /// `swarmctl node replace`.
    Replace { old: String, new: String },
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Owner {
    service: String,
    slot: u64,
    volume: String,
}

impl Owner {
    fn of(task: &Task, mount: &VolumeMount) -> Owner {
        Owner {
            service: service_name(task).to_owned(),
            slot: task.slot,
            volume: mount.name.clone(),
        }
    }
}

struct Claim {
    row: Row,
    node_id: String,
    /// The creation of the task that wrote the row.
    writer: Index,
    /// The time from which an operator's acts concern this claim.
    since: Index,
    /// The time of the first of the owner's consecutive claims on this node.
    arrived: Index,
}

#[derive(Default)]
pub(super) struct Data {
    claims: BTreeMap<Owner, Claim>,
    consents: Vec<(Index, Consent)>,
    /// When each service was last seen at full scale, and with which slots.
    last_slots: BTreeMap<String, (Index, BTreeSet<u64>)>,
}

impl Data {
    pub(super) fn consent(&mut self, at: Index, consent: Consent) {
        self.consents.push((at, consent));
    }

    pub(super) fn judge_start(
        &mut self,
        task: &Task,
        facts: &Facts,
        hosts: &mut Hosts,
        trace: &mut Trace,
    ) {
        for mount in volume_mounts(task.spec(), task.slot) {
            if task.job_iteration.is_some() {
                self.judge_job(task, &mount, facts, hosts, trace);
            }

            // A task that is older than the claim was placed before that row existed.
            let owner = Owner::of(task, &mount);
            if let Some(claim) = self.claims.get(&owner)
                && mount.is_writable
                && claim.writer <= facts.created(task)
                && (!self.may_start_on(&task.node_id, &owner, facts, hosts)
                    || (!self.has_given_up_home(&owner) && leaves_needlessly(task, claim, facts)))
            {
                let detail = format!(
                    "{} started on {} without its rows in {}, which it wrote on {}",
                    task_name(task),
                    task.node_id,
                    mount.name,
                    claim.node_id
                );
                trace.violate(Rule::StartsWithData, detail);
            }

            self.write(task, &mount, facts.created(task), facts, hosts);
        }
    }

    /// Checks that a job finds the rows of a service that has used the volume all along.
    fn judge_job(
        &self,
        task: &Task,
        mount: &VolumeMount,
        facts: &Facts,
        hosts: &Hosts,
        trace: &mut Trace,
    ) {
        // A global job runs on every node, whatever it mounts. With a pin, a hostname or the label
        // `prefer` or `none`, the operator has allowed the job to run away from the data.
        let is_exempt = |job: &Revision| {
            is_global(&job.service) || job.pin.is_some() || job.names_host() || !job.requires_data()
        };
        if facts.revisions_of(task).iter().any(is_exempt) {
            return;
        }

        // If a host directory has several homes, any of them will do.
        let is_home = |owner: &Owner| {
            owner.volume == mount.name && self.may_start_on(&task.node_id, owner, facts, hosts)
        };
        if mount.is_directory && self.claims.keys().any(is_home) {
            return;
        }

        let created = facts.created(task);
        for (owner, claim) in &self.claims {
            let Some(service) = facts.services.get(&owner.service) else {
                continue;
            };
            let uses_volume = |revision: &Revision| {
                let mounts = volume_mounts(revision.service.spec().task(), owner.slot);
                revision.service.id == service.id
                    && replicas(&revision.service) >= Some(owner.slot)
                    && mounts
                        .iter()
                        .any(|it| it.name == mount.name && revision.is_state(it))
            };

            // The scheduler can only have followed data that was there before the job's task.
            if owner.volume == mount.name
                && claim.arrived < created
                && facts
                    .revisions(&owner.service, created)
                    .iter()
                    .all(uses_volume)
                && !self.may_start_on(&task.node_id, owner, facts, hosts)
            {
                let detail = format!(
                    "{} started on {} without the rows in {} that {} wrote on {}",
                    task_name(task),
                    task.node_id,
                    mount.name,
                    owner.service,
                    claim.node_id
                );
                trace.violate(Rule::JobSeesData, detail);
            }
        }
    }

    /// Returns true if a node has the row that `owner` claims, or an operator has accepted that it
    /// does not.
    fn may_start_on(&self, node_id: &str, owner: &Owner, facts: &Facts, hosts: &Hosts) -> bool {
        let claim = &self.claims[owner];
        let revisions = facts.revisions(&owner.service, claim.since);
        if hosts[node_id].has_row(&owner.volume, &claim.row) {
            return true;
        }

        // The operator has taken back a move to another node before it had completed. The task then
        // returns to its old home, and leaves behind the rows that it wrote on the new one. The
        // oracle keeps only the latest claim and so no longer knows the old home. It accepts any
        // node.
        let undoes_claim = |it: &Revision| it.undoes_pin && it.from >= claim.since;
        if revisions.iter().any(undoes_claim) {
            return true;
        }

        // With the affinity `prefer` or `none`, the operator has put availability before the data.
        // One such spec since the claim is enough, because the task may have been placed under that
        // spec.
        if !revisions.iter().all(Revision::requires_data) {
            return true;
        }

        // Otherwise the operator must have sent the task to this node, by a pin or by replacing its
        // home. A volume that the operator has released has no home, so its task may start
        // anywhere.
        self.homes(owner, facts)
            .is_none_or(|homes| homes.contains(node_id))
    }

    /// Returns the node of a claim, and those to which an operator has since moved its home by a
    /// pin or a replaced node. Returns `None` if the volume was released on any of them. These acts
    /// can follow each other before any task has started.
    fn homes<'a>(&'a self, owner: &Owner, facts: &'a Facts) -> Option<BTreeSet<&'a str>> {
        let claim = &self.claims[owner];
        let revisions = facts.revisions(&owner.service, claim.since);
        let mut homes = BTreeSet::from([claim.node_id.as_str()]);
        homes.extend(
            revisions
                .iter()
                .filter_map(|revision| revision.pin.as_deref()),
        );
        for (_, consent) in self.consents.iter().filter(|(at, _)| *at >= claim.since) {
            match consent {
                Consent::Release { volume, node_id } => {
                    if *volume == owner.volume
                        && node_id.as_deref().is_none_or(|id| homes.contains(id))
                    {
                        return None;
                    }
                }
                Consent::Replace { old, new } => {
                    if homes.contains(old.as_str()) {
                        homes.insert(new.as_str());
                    }
                }
            }
        }
        Some(homes)
    }

    /// Returns true if an operator has released the volume on the node of a claim, or has replaced
    /// that node, and so given the task a reason to leave it.
    fn has_given_up_home(&self, owner: &Owner) -> bool {
        let claim = &self.claims[owner];
        let mut consents = self.consents.iter().filter(|(at, _)| *at >= claim.since);
        consents.any(|(_, consent)| match consent {
            Consent::Release { volume, node_id } => {
                *volume == owner.volume && node_id.as_ref().is_none_or(|id| *id == claim.node_id)
            }
            Consent::Replace { old, .. } => *old == claim.node_id,
        })
    }

    /// Writes a row. Claims it if the slot has a claim, or the task has been stateful `since` then.
    fn write(
        &mut self,
        task: &Task,
        mount: &VolumeMount,
        since: Index,
        facts: &Facts,
        hosts: &mut Hosts,
    ) {
        if !mount.is_writable {
            return;
        }
        let host = hosts.get_mut(&task.node_id).expect("the host exists");
        host.volumes
            .entry(mount.name.clone())
            .or_default()
            .insert(task.id.clone());

        let owner = Owner::of(task, mount);
        let writer = facts.created(task);
        let old = self.claims.get(&owner);
        if old.is_some_and(|old| old.writer > writer && !outlives(task, old, facts)) {
            // The task has been replaced while its host was cut off.
            return;
        }

        let revisions = facts.revisions(&owner.service, since);
        let old = old.filter(|old| old.node_id == task.node_id);
        let since = if revisions.iter().all(|revision| revision.is_state(mount)) {
            since
        } else if let Some(old) = old {
            // A slot keeps its home at every scale, but gets no new one.
            old.since
        } else {
            self.claims.remove(&owner);
            return;
        };

        let claim = Claim {
            row: task.id.clone(),
            node_id: task.node_id.clone(),
            writer,
            since,
            arrived: old.map_or(facts.now, |old| old.arrived),
        };
        self.claims.insert(owner, claim);
    }

    /// Returns each claim to the old task of a start-first update whose new task was withdrawn. The
    /// old one has never stopped writing.
    pub(super) fn let_survivors_write(&mut self, facts: &Facts, hosts: &mut Hosts) {
        let tasks: Vec<Arc<Task>> = live_containers(hosts).map(|it| it.task.clone()).collect();
        for task in &tasks {
            for mount in volume_mounts(task.spec(), task.slot) {
                let claim = self.claims.get(&Owner::of(task, &mount));
                if claim.is_some_and(|claim| outlives(task, claim, facts)) {
                    self.write(task, &mount, facts.created(task), facts, hosts);
                }
            }
        }
    }

    /// Lets the services that are at full scale write again. That ends earlier consents, and covers
    /// the tasks that have become stateful while they were running.
    pub(super) fn judge_steady_state(
        &mut self,
        facts: &Facts,
        hosts: &mut Hosts,
        trace: &mut Trace,
    ) {
        for (name, service) in &facts.services {
            let Some(tasks) = steady_tasks(service, facts, hosts) else {
                continue;
            };
            self.judge_slots(name, &tasks, facts, hosts, trace);
            for task in &tasks {
                for mount in volume_mounts(task.spec(), task.slot) {
                    self.write(task, &mount, facts.now, facts, hosts);
                }
            }
        }
    }

    /// Checks that no other slot has taken the place of one that has data.
    fn judge_slots(
        &mut self,
        name: &str,
        tasks: &[Arc<Task>],
        facts: &Facts,
        hosts: &Hosts,
        trace: &mut Trace,
    ) {
        let slots: BTreeSet<u64> = tasks.iter().map(|task| task.slot).collect();
        let Some((then, before)) = self
            .last_slots
            .insert(name.to_owned(), (facts.now, slots.clone()))
        else {
            return;
        };

        let revisions = facts.revisions(name, then);
        // Without a new slot number, the service has at most been scaled down. Scaling up and down
        // again may retire any of the higher slots.
        let has_grown =
            |revision: &Revision| replicas(&revision.service) > Some(before.len() as u64);
        if slots.is_subset(&before) || revisions.iter().any(has_grown) {
            return;
        }

        for owner in self.claims.keys().filter(|owner| owner.service == name) {
            let is_state = |revision: &Revision| {
                let mounts = volume_mounts(revision.service.spec().task(), owner.slot);
                revision.requires_data()
                    && mounts
                        .iter()
                        .any(|it| it.name == owner.volume && revision.is_state(it))
            };
            let takes_over = |task: &Arc<Task>| {
                volume_mounts(task.spec(), task.slot)
                    .iter()
                    .any(|mount| mount.name == owner.volume)
                    && self.may_start_on(&task.node_id, owner, facts, hosts)
            };
            let is_released = self.homes(owner, facts).is_none();

            // A slot with data may go if another slot has its rows now, or they were released.
            if before.contains(&owner.slot)
                && !slots.contains(&owner.slot)
                && revisions.iter().all(is_state)
                && !tasks.iter().any(takes_over)
                && !is_released
            {
                let detail = format!(
                    "slots {before:?} of {name} returned as {slots:?}, without {}",
                    owner.volume
                );
                trace.violate(Rule::SlotsReturn, detail);
            }
        }
    }
}

/// Returns true if a task that only prefers its data has left a node with which nothing was wrong.
fn leaves_needlessly(task: &Task, claim: &Claim, facts: &Facts) -> bool {
    // A port, a reservation, a constraint or another volume could rule the old node out.
    let fits_anywhere = |it: &Revision| {
        let spec = it.service.spec();
        it.affinity() == Some("prefer")
            && it.service.id == task.service_id
            && spec.endpoint.is_none()
            && spec.task().resources.is_none()
            && spec.task().placement().constraints.is_empty()
            && spec.task().container().mounts.len() == 1
            && spec.task().container().mounts == task.spec().container().mounts
    };

    // `prefer` also leaves a home that is down, drained or paused, or where the task keeps failing.
    let slot = facts.slot_of(task).iter();
    let failures = slot.filter(|it| has_ended(it) && it.status().state() != TaskState::Shutdown);
    let mut revisions = facts.revisions(service_name(task), claim.writer).iter();
    task.node_id != claim.node_id
        && !facts.was_disturbed(&claim.node_id, claim.writer)
        && facts.paused.get(&claim.node_id) < Some(&claim.writer)
        && failures.count() <= 1
        && revisions.all(fits_anywhere)
}

/// Returns true if `task` is to run on, and the newer task that made `claim` is not.
fn outlives(task: &Task, claim: &Claim, facts: &Facts) -> bool {
    let is_to_run = |id: &str| facts.tasks.get(id).is_some_and(|task| is_wanted(task));
    claim.writer > facts.created(task) && is_to_run(&task.id) && !is_to_run(&claim.row)
}

/// Returns a service's tasks if each replica has one, and hosts and managers agree that it runs.
fn steady_tasks(service: &Service, facts: &Facts, hosts: &Hosts) -> Option<Vec<Arc<Task>>> {
    let tasks = facts
        .tasks
        .values()
        .filter(|task| task.service_id == service.id && is_wanted(task));
    let tasks: Vec<Arc<Task>> = tasks.cloned().collect();
    let runs = |task: &Arc<Task>| {
        task.status().state() == TaskState::Running
            && hosts[&task.node_id].is_online()
            && live_containers(hosts).any(|it| it.task.id == task.id && it.phase == Phase::Running)
    };
    let is_steady =
        !tasks.is_empty() && tasks.len() as u64 == replicas(service)? && tasks.iter().all(runs);
    is_steady.then_some(tasks)
}
