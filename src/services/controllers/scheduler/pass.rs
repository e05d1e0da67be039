//! One scheduling pass over the [`State`], without I/O.
//!
//! Tasks that were created with a node (*preassigned*) are checked against that node first. Then
//! the queued tasks that must run on the node with their volumes are placed, and then the rest, one
//! group of interchangeable tasks at a time. Each decision sees the node usage of earlier ones. A
//! pass makes a bounded number of decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::Instant;

use super::commit::{Decision, DecisionKind, Placement};
use super::placement::{Candidates, SortKeyInputs};
use super::queue::{ArrivalNumber, Blocked, Group};
use super::state::State;
use super::volumes::{Target, cluster_waiting_reason, is_tied, target, waiting_reason};
use crate::api::naming::describe_volumes;
use crate::services::model::facts::Order;
use crate::services::model::filters::nodes::{NodeIndex, Nodes};
use crate::services::model::filters::{Filter, Requirements};
use crate::services::model::volumes::decision::list;

/// Maximum placements per pass, which keeps a pass and its commit to a fraction of a second. A
/// cluster with more nodes uses its node count instead, to amortize sorting the nodes.
const PLACEMENTS_MAX: usize = 10_000;
/// Maximum number of queued tasks whose "no suitable node" message is written in one pass.
const EXPLANATIONS_MAX: usize = 2_000;

/// The decisions of a scheduling round so far, and how many more it may make.
pub(super) struct PassState {
    pub now: Instant,
    decisions: Vec<Decision>,
    placements_left: usize,
    explanations_left: usize,
    /// The time of the next pass, if work remains.
    next_pass_at: Option<Instant>,
}

impl PassState {
    pub(super) fn is_exhausted(&self) -> bool {
        self.placements_left == 0
    }

    pub(super) fn decide(&mut self, task_id: Arc<str>, kind: DecisionKind) {
        self.decisions.push(Decision { task_id, kind });
    }

    pub(super) fn request_pass_at(&mut self, at: Instant) {
        self.next_pass_at = Some(self.next_pass_at.map_or(at, |earlier| earlier.min(at)));
    }
}

impl State {
    /// Runs one scheduling round. Returns its decisions and, if work remains, the time of the next.
    pub fn pass(&mut self, now: Instant) -> (Vec<Decision>, Option<Instant>) {
        let changed_nodes = self.nodes.take_changed();
        let mut pass = PassState {
            now,
            decisions: Vec::new(),
            placements_left: PLACEMENTS_MAX.max(self.nodes.index_count()),
            explanations_left: EXPLANATIONS_MAX,
            next_pass_at: None,
        };

        let have_volumes_changed = self.nodes.reservations.take_changed();
        if have_volumes_changed {
            self.unconfirmed.recheck_claims();
        }
        self.separate_owners();
        self.shut_down_outdated(&mut pass);

        // Tasks that can run on only one node go first, before other tasks use up its capacity.
        self.confirm_preassigned(&mut pass);
        for id in self.queue.in_order() {
            if let Some(mut group) = self.queue.take(id) {
                self.place_on_homes(&mut group, &mut pass);
                self.queue.put_back(id, group);
            }
        }

        for id in self.queue.in_order() {
            if let Some(mut group) = self.queue.take(id) {
                if have_volumes_changed && !group.requirements.claims.is_empty() {
                    group.blocked = None;
                }

                // Tasks that wait for one particular node leave the group while the rest is
                // scheduled.
                let held = self.place_successors(&mut group, &mut pass);
                let waiting = self.return_to_volumes(&mut group, &mut pass);
                self.schedule_group(&mut group, &changed_nodes, &mut pass);
                group.tasks.extend(waiting.into_iter().chain(held));
                self.queue.put_back(id, group);
            }
        }

        // Only now is it known which replacements fit nowhere while the old tasks still run.
        self.unblock_successors(&mut pass);
        (pass.decisions, pass.next_pass_at)
    }

    /// Shuts down tasks of old revisions that were told to stop before they got a node. No
    /// agent has them, so they would stay pending forever.
    fn shut_down_outdated(&mut self, pass: &mut PassState) {
        let mut outdated: Vec<Arc<str>> = Vec::new();
        for (service, tasks) in &self.withdrawn {
            for (task_id, version) in tasks {
                if self.is_outdated(service, *version) {
                    outdated.push(Arc::clone(task_id));
                }
            }
        }

        for task_id in outdated {
            self.forget(&task_id);
            pass.decide(task_id, DecisionKind::ShutDown);
        }
    }

    /// Checks that tasks created with a node, such as those of global services, fit on it.
    fn confirm_preassigned(&mut self, pass: &mut PassState) {
        while let Some(task_id) = self.unconfirmed.to_check.pop_first() {
            if pass.placements_left == 0 {
                self.unconfirmed.to_check.insert(task_id);
                pass.request_pass_at(pass.now);
                return;
            }

            pass.placements_left -= 1;
            if let Some(kind) = self.confirm_one(&task_id) {
                pass.decide(task_id, kind);
            }
        }
    }

    /// Checks one preassigned task. Returns `None` if there is nothing to write: its node is
    /// unknown, or rejects it for the same reason as before.
    fn confirm_one(&mut self, task_id: &Arc<str>) -> Option<DecisionKind> {
        let preassigned = self.unconfirmed.get(task_id)?;
        let index = self.nodes.find(&preassigned.node_id)?;
        let service = &preassigned.service;
        let requirements = &preassigned.requirements;
        let usage = requirements.usage(service);

        // A stop-first replacement may use the ports and resources of the task that it replaces.
        let attempt = if let Some((succession, _)) = self.partner_of(task_id)
            && succession.order != Order::StartFirst
            && let Some(placement) = self.try_in_place(task_id, service, requirements)
        {
            Ok(placement)
        } else {
            try_node(&self.nodes, index, service, requirements)
        };

        let placement = match attempt {
            Ok(placement) => placement,
            Err(filter) => {
                let reason = match filter? {
                    Filter::ClusterVolume => {
                        cluster_waiting_reason(&self.nodes, std::iter::once(index), requirements)?
                    }
                    filter => filter.describe(1),
                };

                // Write the reason to the task's status only if it has changed.
                let preassigned = self.unconfirmed.get_mut(task_id)?;
                let node_id = preassigned.node_id.clone();
                let reported = preassigned.reported_rejection.replace(reason.clone());
                let is_new = reported.as_ref() != Some(&reason);
                return is_new.then_some(DecisionKind::KeepPending { node_id, reason });
            }
        };

        self.place_tentatively(task_id, index, usage, &placement);
        Some(DecisionKind::Confirm(placement))
    }

    /// Places as many tasks of a group as possible and records why the rest stay pending. If the
    /// service was removed, the rest leave the queue instead.
    fn schedule_group(
        &mut self,
        group: &mut Group,
        changed_nodes: &BTreeSet<NodeIndex>,
        pass: &mut PassState,
    ) {
        // A group that was unschedulable needs a full search only if it fits on a changed node.
        let (service, _) = group.key.clone();
        let still_blocked = group.blocked.as_mut().is_some_and(|blocked| {
            blocked.recheck(&self.nodes, changed_nodes, &service, &group.requirements)
        });
        if !still_blocked {
            group.blocked = None;
            self.place_group(group, pass);
        }
        let Some(blocked) = &mut group.blocked else {
            return;
        };

        // If only a cluster volume rules out some node, name that volume in the tasks' error.
        if !group.requirements.claims.is_empty() {
            let nodes = self.nodes.ranking();
            let rejected = nodes.filter(|at| blocked.is_rejected_by(*at, Filter::ClusterVolume));
            blocked.volume_reason =
                cluster_waiting_reason(&self.nodes, rejected, &group.requirements);
        }

        if !service.is_empty() && !self.spec_versions.contains_key(&service) {
            for task_id in std::mem::take(&mut group.tasks).into_values() {
                self.forget(&task_id);
            }
            return;
        }

        let explanations = group.take_explanations(pass.now, pass.explanations_left);
        pass.explanations_left -= explanations.tasks.len();
        if let Some(next_pass_at) = explanations.next_pass_at {
            pass.request_pass_at(next_pass_at);
        }
        for (task_id, reason) in explanations.tasks {
            let node_id = String::new();
            pass.decide(task_id, DecisionKind::KeepPending { node_id, reason });
        }
    }

    /// Places a group's tasks until none is left, the pass has made its maximum number of
    /// placements, or no node fits. In the last case, marks the group as blocked.
    fn place_group(&mut self, group: &mut Group, pass: &mut PassState) {
        let (service, version) = &group.key;
        let key_inputs = self.sort_key_inputs(service, version.unwrap_or(0), pass.now);

        // Use the tasks' preferred nodes for as long as the tasks fit there.
        while !pass.is_exhausted()
            && let Some((index, placement)) = self.best_preferred(&key_inputs, &group.requirements)
            && let Some((_, task_id)) = group.tasks.pop_first()
        {
            self.assign(task_id, service, index, placement, pass);
        }

        // Place the other tasks on the best nodes, and remember why each node was rejected.
        let mut candidates = Candidates::new(key_inputs, &group.requirements.spread, &self.nodes);
        let mut rejections: Vec<Option<Filter>> = vec![None; self.nodes.index_count()];
        while !group.tasks.is_empty() {
            if pass.placements_left == 0 {
                pass.request_pass_at(pass.now);
                return;
            }

            let best = self.best_node(
                &mut candidates,
                service,
                &group.requirements,
                &mut rejections,
            );
            let Some((index, placement)) = best else {
                group.blocked = Some(Blocked::new(rejections));
                return;
            };

            let Some((_, task_id)) = group.tasks.pop_first() else {
                return;
            };
            self.assign(task_id, service, index, placement, pass);
            candidates.requeue(&self.nodes, index);
        }
    }

    /// Returns the highest-ranked of a task's preferred nodes on which the task fits.
    fn best_preferred(
        &self,
        inputs: &SortKeyInputs,
        requirements: &Arc<Requirements>,
    ) -> Option<(NodeIndex, Placement)> {
        let preferred = inputs.sort(&self.nodes, &requirements.preferred_nodes);
        preferred.into_iter().find_map(|index| {
            let placement = try_node(&self.nodes, index, &inputs.service, requirements);
            Some((index, placement.ok()?))
        })
    }

    /// Places the tasks that fit on the node with their local volumes. The other tasks stay queued,
    /// because a later placement in this round can still decide where a shared volume will be.
    fn place_on_homes(&mut self, group: &mut Group, pass: &mut PassState) {
        if !self.has_volumes(group) {
            return;
        }

        let service = &group.key.0;
        let requirements = &group.requirements;
        let inputs = self.sort_key_inputs(service, group.key.1.unwrap_or(0), pass.now);
        group.tasks.retain(|_, task_id| {
            if pass.placements_left > 0
                && let Some(decision) = self.volumes.decide_tracked(task_id)
                && let Target::Home(home) = target(self, task_id, &decision, requirements, &inputs)
                && let Some(index) = self.nodes.find(&home.node_id)
                && let Ok(placement) = try_node(&self.nodes, index, service, requirements)
            {
                self.assign(Arc::clone(task_id), service, index, placement, pass);
                return false;
            }
            true
        });
    }

    /// Returns true if the tasks of a group, which have the same mounts, use local volumes.
    fn has_volumes(&self, group: &Group) -> bool {
        let first = group.tasks.values().next();
        first.is_some_and(|task_id| self.volumes.tracks(task_id))
    }

    /// Removes the tasks that a local volume binds to one node from the group. Places those that
    /// fit on that node, and returns those that must wait for it.
    fn return_to_volumes(
        &mut self,
        group: &mut Group,
        pass: &mut PassState,
    ) -> BTreeMap<ArrivalNumber, Arc<str>> {
        let mut waiting = BTreeMap::new();
        if !self.has_volumes(group) {
            return waiting;
        }

        let service = Arc::clone(&group.key.0);
        let requirements = Arc::clone(&group.requirements);
        let inputs = self.sort_key_inputs(&service, group.key.1.unwrap_or(0), pass.now);
        let mut tied = Vec::new();
        for (arrival, task_id) in std::mem::take(&mut group.tasks) {
            if pass.placements_left == 0 {
                pass.request_pass_at(pass.now);
                waiting.insert(arrival, task_id);
                continue;
            }

            let Some(decision) = self.volumes.decide_tracked(&task_id) else {
                // The service is gone, and the orchestrator is about to delete the task.
                waiting.insert(arrival, task_id);
                continue;
            };

            let attempt = match target(self, &task_id, &decision, &requirements, &inputs) {
                Target::Home(home) => {
                    self.try_required_node(&home.node_id, &service, &requirements, |filter| {
                        waiting_reason(self, home, filter)
                    })
                }
                Target::Pin(node_id) => {
                    self.try_required_node(node_id, &service, &requirements, |filter| {
                        let cause = filter.unwrap_or(Filter::Ready).describe(/* count */ 1);
                        format!("no suitable node ({cause})")
                    })
                }
                Target::Without { volume, node_ids } => {
                    let ties = decision.ties().iter().filter(|id| !node_ids.contains(*id));
                    let mut ties = ties.filter_map(|id| self.nodes.find(id));
                    let tie = ties.find_map(|index| {
                        let placement = try_node(&self.nodes, index, &service, &requirements);
                        Some((index, placement.ok()?))
                    });
                    match tie {
                        Some(tie) => Ok(tie),
                        None => self.try_other_nodes(&volume, &node_ids, &requirements, &inputs),
                    }
                }
                Target::None { reason, .. } => Err(reason),
                Target::Any(ties) => {
                    // The task can run anywhere, so it stays in the group.
                    let ties = ties.iter().filter_map(|id| self.nodes.find(id));
                    tied.extend(ties.map(|index| (arrival, index)));
                    if self.volumes.report(&task_id, None) {
                        group.explain_again(arrival);
                    }
                    group.tasks.insert(arrival, task_id);
                    continue;
                }
            };

            // Assign the task, or leave it waiting. The reason is written only if it has changed.
            match attempt {
                Ok((index, placement)) => self.assign(task_id, &service, index, placement, pass),
                Err(reason) => {
                    if self.volumes.report(&task_id, Some(reason.clone())) {
                        pass.placements_left -= 1;
                        let node_id = String::new();
                        let kind = DecisionKind::KeepPending { node_id, reason };
                        pass.decide(Arc::clone(&task_id), kind);
                    }
                    waiting.insert(arrival, task_id);
                }
            }
        }

        if !tied.is_empty() {
            self.place_ties(group, tied, &inputs, pass);
        }
        waiting
    }

    /// Tries the only node that a task may use. Fails with the task's error message, which
    /// `describe` builds from the rejecting filter unless a cluster volume is the cause.
    fn try_required_node(
        &self,
        node_id: &str,
        service: &str,
        requirements: &Arc<Requirements>,
        describe: impl FnOnce(Option<Filter>) -> String,
    ) -> Result<(NodeIndex, Placement), String> {
        let Some(index) = self.nodes.find(node_id) else {
            return Err(describe(None));
        };
        let filter = match try_node(&self.nodes, index, service, requirements) {
            Ok(placement) => return Ok((index, placement)),
            Err(filter) => filter,
        };

        if filter == Some(Filter::ClusterVolume)
            && let Some(reason) =
                cluster_waiting_reason(&self.nodes, std::iter::once(index), requirements)
        {
            return Err(reason);
        }
        Err(describe(filter))
    }

    /// Finds the best node for a database, other than the `taken` ones, on which another database has
    /// its files in `volume`. Fails with the task's error message.
    fn try_other_nodes(
        &self,
        volume: &str,
        taken: &BTreeSet<String>,
        requirements: &Arc<Requirements>,
        inputs: &SortKeyInputs,
    ) -> Result<(NodeIndex, Placement), String> {
        let mut candidates = Candidates::new(inputs.clone(), &requirements.spread, &self.nodes);
        let mut rejections = vec![None; self.nodes.index_count()];
        let mut would_fit = false;
        while let Some((index, placement)) = self.best_node(
            &mut candidates,
            &inputs.service,
            requirements,
            &mut rejections,
        ) {
            if !taken.contains(&*placement.node_id) {
                return Ok((index, placement));
            }
            would_fit = true;
        }

        if !would_fit {
            return Err(Blocked::new(rejections).reason());
        }
        Err(format!(
            "no suitable node (another database has {} on each); each replica needs its own, with \
             {{{{.Task.Slot}}}} in the name; copy existing data to the new names first",
            describe_volumes(&[volume])
        ))
    }

    /// Uses volumes as a tie-breaker: places a task on a node that has its volume, if that spreads
    /// the service as well as the best node would. `tied` pairs each task with such nodes.
    fn place_ties(
        &mut self,
        group: &mut Group,
        tied: Vec<(ArrivalNumber, NodeIndex)>,
        inputs: &SortKeyInputs,
        pass: &mut PassState,
    ) {
        let service = &inputs.service;
        let requirements = &group.requirements;
        let mut candidates = Candidates::new(inputs.clone(), &requirements.spread, &self.nodes);
        let mut rejections = vec![None; self.nodes.index_count()];
        let Some((best, _)) =
            self.best_node(&mut candidates, service, requirements, &mut rejections)
        else {
            return;
        };

        let best = (best, self.nodes.service_tasks(service, best));
        for (arrival, index) in tied {
            if pass.placements_left > 0
                && is_tied(self, index, best, requirements, inputs)
                && let Ok(placement) = try_node(&self.nodes, index, service, requirements)
                && let Some(task_id) = group.tasks.remove(&arrival)
            {
                self.assign(task_id, service, index, placement, pass);
                if !requirements.spread.is_empty() {
                    // The placement has changed the counts, so another zone or rack may now be
                    // best.
                    return;
                }
            }
        }
    }

    pub(super) fn assign(
        &mut self,
        task_id: Arc<str>,
        service: &Arc<str>,
        index: NodeIndex,
        mut placement: Placement,
        pass: &mut PassState,
    ) {
        pass.placements_left -= 1;
        let usage = placement.requirements.usage(service);
        self.place_tentatively(&task_id, index, usage, &placement);

        let left = self.volumes.place(&task_id, &placement.node_id);
        placement.volume_note =
            (!left.is_empty()).then(|| format!("left the data of {}", list(&left)));
        pass.decide(task_id, DecisionKind::Assign(placement));
    }

    /// Returns the inputs for ranking nodes for one revision of a service.
    pub(crate) fn sort_key_inputs(
        &self,
        service: &Arc<str>,
        version: u64,
        now: Instant,
    ) -> SortKeyInputs {
        let version = (Arc::clone(service), version);
        let faulty = self.failures.faulty_nodes(&version, now).into_iter();
        let faulty = faulty.filter_map(|(node_id, count)| {
            let index = self.nodes.find(&node_id)?;
            self.nodes.node_and_info(index).map(|_| (index, count))
        });

        SortKeyInputs {
            service: Arc::clone(service),
            faulty: faulty.collect(),
        }
    }

    /// Returns the best node for a task of the service. For each candidate that is rejected on the
    /// way, stores the filter in `rejections` at the node's index.
    pub(super) fn best_node(
        &self,
        candidates: &mut Candidates,
        service: &str,
        requirements: &Arc<Requirements>,
        rejections: &mut [Option<Filter>],
    ) -> Option<(NodeIndex, Placement)> {
        while let Some(index) = candidates.next(&self.nodes) {
            match try_node(&self.nodes, index, service, requirements) {
                Ok(placement) => return Some((index, placement)),
                Err(filter) => rejections[index.position()] = filter,
            }
        }
        None
    }
}

/// Returns the placement of a task of the service on one node. Fails with the filter that rejects
/// the node, or with `None` if the node was removed or has not been seen yet.
pub(super) fn try_node(
    nodes: &Nodes,
    index: NodeIndex,
    service: &str,
    requirements: &Arc<Requirements>,
) -> Result<Placement, Option<Filter>> {
    let info = match requirements.run_filters(nodes, index, service) {
        Some((info, None)) => info,
        rejected => return Err(rejected.and_then(|(_, filter)| filter)),
    };

    let generic = info.select_generic(&requirements.generic);
    let (node, _) = nodes.node_and_info(index).ok_or(None)?;
    let volumes = nodes.reservations.choose(&requirements.claims, node);
    Ok(Placement {
        node_id: Arc::clone(&info.id),
        requirements: Arc::clone(requirements),
        generic: generic.ok_or(Some(Filter::Resource))?,
        volumes: volumes.or(Err(Some(Filter::ClusterVolume)))?,
        volume_note: None,
        in_place_of: None,
    })
}
