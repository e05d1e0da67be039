//! The scheduler's in-memory model of tasks and nodes.
//!
//! Every task with an observed state from `PENDING` to `RUNNING` is in one [`Stage`]. A task is
//! *preassigned* if it was created with its node set, as for a global service. It is *withdrawn* if
//! it was told to stop while still pending.
//!
//! A placement counts against its node as soon as it is decided, and is *tentative* until the store
//! event of its commit arrives. Until then, older events for that task are ignored.
//!
//! A successor is a task that replaces a running task, its predecessor. With the order stop-first,
//! the two never run together. On the same node, the successor is therefore charged only for the
//! resources that it needs beyond its predecessor's. Any other successor is charged in full, and
//! its predecessor no longer counts when nodes are ranked by load.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::Instant;

use super::commit::Placement;
use super::debounce::Debounce;
use super::failures::{RecentFailures, THRESHOLD};
use super::queue::{ArrivalNumber, Group, GroupId, GroupKey, Queue};
use crate::api::generic;
use crate::api::release::is_attempt;
use crate::api::task::{self, PENDING, READY, REJECTED, RUNNING};
use crate::api::types::{GenericResource, Node, Service, Task};
use crate::services::model::csi::claims::{self, Claim};
use crate::services::model::facts::{Order, Succession, TaskFacts, Trigger};
use crate::services::model::filters::Requirements;
use crate::services::model::filters::nodes::{HashMap, NodeIndex, Nodes, TaskUsage};
use crate::services::model::volumes::homes::Homes;
use crate::storage::{Action, AnyObject, Change, Stored};

/// Maximum number of tasks that [`State::usage_matches_recount`] recounts.
const RECOUNT_MAX: usize = 1000;

/// The scheduler's model of the cluster.
#[derive(Debug, Default)]
pub struct State {
    /// Whether the initial load has completed.
    pub loaded: bool,
    pub nodes: Nodes,
    pub queue: Queue,
    pub failures: RecentFailures,
    pub debounce: Debounce,
    pub(super) volumes: Homes,
    tasks: HashMap<Arc<str>, TrackedTask>,
    /// The per-replica volume claims of the queued tasks that mount a group of cluster volumes, by
    /// task ID. Until its replica owns a volume of the group, such a task can take any free volume,
    /// so it is queued together with the service's other tasks.
    without_member: BTreeMap<Arc<str>, Vec<Claim>>,
    /// The current spec version by service ID. Every service has an entry.
    pub spec_versions: HashMap<Arc<str>, Option<u64>>,
    pub unconfirmed: Unconfirmed,
    /// The spec versions of the tasks that were told to stop before they got a node, by service ID
    /// and task ID.
    pub withdrawn: HashMap<Arc<str>, BTreeMap<Arc<str>, u64>>,
    /// The tasks that replace a running one and have not been told to start, by ID.
    successors: BTreeMap<Arc<str>, Successor>,
    /// The IDs of the replacement tasks that have not been told to start, by the old task's ID.
    successor_ids: HashMap<String, Arc<str>>,
    /// The IDs of the start-first successors that have been told to start, by the ID of their
    /// predecessor. An entry lasts until that predecessor ends.
    started_ids: HashMap<String, Arc<str>>,
    /// The old node of each replica whose replacement is scheduled, by service ID and new task ID.
    vacated: BTreeMap<(Arc<str>, Arc<str>), NodeIndex>,
    /// The IDs of the placed tasks that have been told to stop, by node.
    stopping: HashMap<NodeIndex, BTreeSet<Arc<str>>>,
}

#[derive(Debug)]
struct Successor {
    succession: Succession<'static>,
    /// The task's whole usage and generic resources, including what its predecessor holds.
    usage: TaskUsage,
    generic: Vec<GenericResource>,
    /// The ID of the service whose update must free resources for this task, as stored on the task.
    room_holder_id: Option<String>,
}

#[derive(Debug)]
struct TrackedTask {
    stage: Stage,
    preassigned: bool,
}

#[derive(Debug)]
enum Stage {
    /// The task waits in the scheduling queue for a node.
    Queued(GroupId, ArrivalNumber),
    /// Waiting for the scheduler to confirm that its preassigned node passes the filters.
    Unconfirmed,
    /// The task was told to stop while still pending. The value is its service's ID.
    Withdrawn(Arc<str>),
    /// The task uses resources on the node `index`.
    Placed {
        index: NodeIndex,
        usage: TaskUsage,
        /// Whether the scheduler has chosen the node, but has not yet seen that assignment
        /// committed.
        tentative: bool,
        is_running: bool,
    },
}

/// The tasks that were created with a node, and that the scheduler has yet to confirm fit there.
#[derive(Debug, Default)]
pub struct Unconfirmed {
    tasks: HashMap<Arc<str>, Preassigned>,
    by_node: HashMap<String, BTreeSet<Arc<str>>>,
    /// IDs of the tasks to check against their node in the next pass.
    pub to_check: BTreeSet<Arc<str>>,
}

/// A task that was created with a node, as for a global service, and is not yet known to fit there.
#[derive(Debug)]
pub(crate) struct Preassigned {
    pub node_id: String,
    pub service: Arc<str>,
    pub requirements: Arc<Requirements>,
    /// The reason that was last written to the task's status, to avoid writing it again.
    pub reported_rejection: Option<String>,
}

impl Unconfirmed {
    pub(crate) fn get(&self, task_id: &str) -> Option<&Preassigned> {
        self.tasks.get(task_id)
    }

    pub(crate) fn get_mut(&mut self, task_id: &str) -> Option<&mut Preassigned> {
        self.tasks.get_mut(task_id)
    }

    /// Schedules the tasks of a changed node for reevaluation. Returns whether there are any.
    pub(crate) fn recheck_node(&mut self, node_id: &str) -> bool {
        let Some(on_node) = self.by_node.get(node_id) else {
            return false;
        };
        self.to_check.extend(on_node.iter().cloned());
        true
    }

    /// Schedules the tasks that mount cluster volumes for reevaluation.
    pub(crate) fn recheck_claims(&mut self) {
        for (id, task) in &self.tasks {
            if !task.requirements.claims.is_empty() {
                self.to_check.insert(Arc::clone(id));
            }
        }
    }

    fn insert(&mut self, task_id: &Arc<str>, task: Preassigned) {
        let on_node = self.by_node.entry(task.node_id.clone()).or_default();
        on_node.insert(Arc::clone(task_id));
        self.to_check.insert(Arc::clone(task_id));
        self.tasks.insert(Arc::clone(task_id), task);
    }

    fn remove(&mut self, task_id: &str) {
        let Some(task) = self.tasks.remove(task_id) else {
            return;
        };
        self.to_check.remove(task_id);
        if let Some(on_node) = self.by_node.get_mut(&task.node_id) {
            on_node.remove(task_id);
            if on_node.is_empty() {
                self.by_node.remove(&task.node_id);
            }
        }
    }
}

impl State {
    /// Creates a state with these nodes and failures, and no tasks or services.
    pub(super) fn new(nodes: Nodes, failures: RecentFailures) -> State {
        State {
            nodes,
            failures,
            ..State::default()
        }
    }

    /// Ends the initial load.
    pub(super) fn finish_load(&mut self) {
        self.started_ids
            .retain(|old_id, _| self.tasks.contains_key(old_id.as_str()));
        self.started_ids.shrink_to_fit();
        self.loaded = true;
    }

    /// Applies one store change. Schedules a pass if the change may affect a pending task.
    pub fn observe(&mut self, change: &Change, now: Instant) {
        let removed = change.action == Action::Remove;
        let needs_pass = match &change.object {
            AnyObject::Task(task) if removed => {
                self.volumes.forget(&task.id);
                self.forget(&task.id)
            }
            AnyObject::Task(task) => self.observe_task(task, now),
            AnyObject::Node(node) if removed => self.remove_node(&node.id),
            AnyObject::Node(node) => self.observe_node(node),
            AnyObject::Service(service) if removed => {
                self.volumes.remove_service(service);
                self.remove_service(&service.id)
            }
            AnyObject::Service(service) => self.observe_service(service),
            AnyObject::Cluster(cluster) => self.volumes.observe_cluster(cluster),
            AnyObject::Volume(volume) => {
                if removed {
                    self.nodes.reservations.remove_volume(&volume.id);
                } else {
                    self.nodes.reservations.observe_volume(volume);
                }
                false
            }
            _ => {
                if let (_, Some(Stored { id, record, .. })) = change.records() {
                    self.nodes.reservations.observe_record(&id, record);
                }
                self.volumes.observe_record(change) && !self.queue.is_empty()
            }
        };

        let has_waiting_tasks = !self.queue.is_empty() || !self.unconfirmed.tasks.is_empty();
        if needs_pass || (has_waiting_tasks && self.nodes.reservations.has_changed()) {
            self.debounce.record_change(now);
        }
    }

    pub fn observe_node(&mut self, node: &Arc<Node>) -> bool {
        self.volumes.observe_node(node);

        // A `swarmd` that is paired with a Docker Engine is hidden from clients, so it must not
        // appear in the node counts of "no suitable node" errors.
        if crate::api::pair::engine_id(node).is_some() {
            self.nodes.remove_node(&node.id);
        } else {
            self.nodes.set_node(node);
        }
        self.unconfirmed.recheck_node(&node.id) || !self.queue.is_empty()
    }

    fn remove_node(&mut self, id: &str) -> bool {
        self.nodes.remove_node(id);
        self.volumes.remove_node(id);
        // The "no suitable node" errors of pending tasks include node counts.
        !self.queue.is_empty()
    }

    pub(super) fn observe_service(&mut self, service: &Service) -> bool {
        let id = service.id.as_str();
        let version = service.spec_version.map(|version| version.index);
        self.spec_versions.insert(id.into(), version);
        let has_volumes = self.volumes.observe_service(service);
        (has_volumes && !self.queue.is_empty()) || self.withdrawn.contains_key(id)
    }

    pub(super) fn remove_service(&mut self, id: &str) -> bool {
        self.spec_versions.remove(id);
        self.withdrawn.remove(id);
        !self.queue.is_empty()
    }

    pub fn observe_task(&mut self, task: &Task, now: Instant) -> bool {
        let needs_pass = self.update_stage(task, now);
        if task.desired_state == READY || !self.successors.is_empty() {
            self.observe_succession(task);
        }

        // Remember which task a started start-first replacement will take over from. During the
        // initial load, that old task may not have been read yet; `finish_load` prunes the extras.
        if task.desired_state == RUNNING
            && let Some(link) = Succession::of(task)
            && link.order == Order::StartFirst
            && (!self.loaded || self.placed(&link.predecessor_id).is_some())
        {
            let id = intern(&self.tasks, &task.id);
            self.started_ids
                .insert(link.predecessor_id.into_owned(), id);
        }

        if !task::is_runnable(task)
            && let Some((index, _)) = self.placed(&task.id)
        {
            let id = intern(&self.tasks, &task.id);
            self.stopping.entry(index).or_default().insert(id);
        }
        needs_pass
    }

    /// Updates the resource accounting after a change to a task that may be either side of a
    /// replacement.
    fn observe_succession(&mut self, task: &Task) {
        if !self.tasks.contains_key(task.id.as_str()) || self.is_tentative(&task.id) {
            return;
        }

        let id = intern(&self.tasks, &task.id);
        let usage = TaskUsage::of(intern(&self.spec_versions, &task.service_id), task);
        let generic = task.assigned_generic_resources.clone();

        // A replacement may share the old task's resources only while it waits to start.
        if task.desired_state == READY
            && let Some(succession) = Succession::of(task).map(Succession::into_owned)
        {
            // Drop any earlier entry, because the task may have been replacing a different task.
            self.forget_successor(&id);
            self.successor_ids
                .insert(succession.predecessor_id.to_string(), Arc::clone(&id));
            self.successors.insert(
                Arc::clone(&id),
                Successor {
                    succession,
                    usage,
                    generic,
                    room_holder_id: TaskFacts::room_holder_id(task).map(String::from),
                },
            );
            self.charge_successor(&id);
        } else if self.forget_successor(&id) {
            self.charge(&id, usage, &generic);
        }

        self.charge_successor_of(&id);
    }

    /// Stops tracking a task as a replacement. Returns false if it was not tracked as one.
    fn forget_successor(&mut self, task_id: &str) -> bool {
        let Some((id, successor)) = self.successors.remove_entry(task_id) else {
            return false;
        };
        self.set_vacated(&successor.usage.service, &id, None);

        let succession = successor.succession;
        let newest = self.successor_ids.get(&*succession.predecessor_id);
        if newest.is_some_and(|id| **id == *task_id) {
            self.successor_ids.remove(&*succession.predecessor_id);
        }
        true
    }

    fn charge_successor_of(&mut self, predecessor_id: &str) {
        if let Some(id) = self.successor_ids.get(predecessor_id).cloned() {
            self.charge_successor(&id);
        }
    }

    /// Recomputes the resources that a scheduled replacement uses on its node.
    fn charge_successor(&mut self, id: &Arc<str>) {
        let (Some(successor), Some((index, _))) = (self.successors.get(id), self.placed(id)) else {
            return;
        };

        // With stop-first on the same node, the two tasks never run together and share resources.
        let mut usage = successor.usage.clone();
        let mut assigned = successor.generic.clone();
        let old_id = &successor.succession.predecessor_id;
        if successor.succession.order != Order::StartFirst
            && let Some((_, old)) = self.placed(old_id).filter(|(at, _)| *at == index)
            && let Some(info) = self.nodes.info(index)
        {
            usage = usage.beyond(old);
            generic::consume(&mut assigned, info.generic_of(old_id));
        }

        // A replica counts towards the load of only one node, so discount the node that it leaves.
        let vacated = if usage.active {
            self.predecessor_of(id).map(|(_, from)| from)
        } else {
            None
        };
        self.set_vacated(&usage.service, id, vacated);
        self.charge(id, usage, &assigned);
    }

    fn set_vacated(&mut self, service: &Arc<str>, id: &Arc<str>, from: Option<NodeIndex>) {
        let key = (Arc::clone(service), Arc::clone(id));
        if let Some(index) = self.vacated.remove(&key) {
            self.nodes.add_leaving(index, -1);
        }
        if let Some(index) = from {
            self.nodes.add_leaving(index, 1);
            self.vacated.insert(key, index);
        }
    }

    /// Iterates over the nodes that replicas of a service are leaving, once for each replica.
    pub(super) fn vacated_by(&self, service: &Arc<str>) -> impl Iterator<Item = NodeIndex> {
        let first = (Arc::clone(service), Arc::<str>::default());
        self.vacated
            .range(first..)
            .take_while(move |(key, _)| key.0 == *service)
            .map(|(_, index)| *index)
    }

    /// Replaces the resource usage that is counted for a scheduled task on its node.
    fn charge(&mut self, id: &Arc<str>, new: TaskUsage, generic: &[GenericResource]) {
        if let Some(tracked) = self.tasks.get_mut(id)
            && let Stage::Placed { index, usage, .. } = &mut tracked.stage
            && let Some(node_id) = self.nodes.info(*index).map(|info| Arc::clone(&info.id))
        {
            self.nodes.remove_task(*index, id, usage);
            *index = self.nodes.find_or_allocate(&node_id);
            *usage = new;
            self.nodes.add_task(*index, id, usage, generic);
        }
    }

    /// Returns a scheduled task's node, and the resource usage that is counted for it there.
    pub(super) fn placed(&self, task_id: &str) -> Option<(NodeIndex, &TaskUsage)> {
        match &self.tasks.get(task_id)?.stage {
            Stage::Placed { index, usage, .. } => Some((*index, usage)),
            _ => None,
        }
    }

    /// Iterates over the IDs of the replacement tasks that have not been told to start.
    pub(super) fn successors(&self) -> impl Iterator<Item = &Arc<str>> {
        self.successors.keys()
    }

    /// Returns which task a replacement replaces, and that old task's node. Returns `None` once the
    /// old task has been told to stop.
    pub(super) fn predecessor_of(
        &self,
        task_id: &str,
    ) -> Option<(&Succession<'static>, NodeIndex)> {
        let succession = &self.successors.get(task_id)?.succession;
        let (index, usage) = self.placed(&succession.predecessor_id)?;
        usage.active.then_some((succession, index))
    }

    /// Returns the task whose resources this task may share, and that task's node. Normally that is
    /// the task which it replaces.
    ///
    /// The roles are reversed if an old task crashes while its replacement is pulling the image.
    /// The restarted old task is then scheduled second. With stop-first the two still never run
    /// together, so it may use the resources that are reserved for the replacement.
    pub(super) fn partner_of(&self, task_id: &str) -> Option<(Succession<'static>, NodeIndex)> {
        if let Some((succession, index)) = self.predecessor_of(task_id) {
            return Some((succession.clone(), index));
        }

        let successor_id = self.successor_ids.get(task_id)?;
        let order = self.successors.get(successor_id)?.succession.order;
        let (index, _) = self.placed(successor_id)?;
        let reversed = Succession::new(successor_id.to_string(), Trigger::Update, order);
        (order != Order::StartFirst).then_some((reversed, index))
    }

    /// Iterates over the IDs of the tasks that were told to stop and still hold resources on a
    /// node.
    pub(super) fn stopping_on(&self, index: NodeIndex) -> impl Iterator<Item = &str> {
        self.stopping
            .get(&index)
            .into_iter()
            .flatten()
            .map(|id| &**id)
    }

    /// Returns, by node, the sorted IDs of the tasks that will free resources when their scheduled
    /// replacements take over. Omits the tasks that have already been told to stop.
    pub(super) fn leaving_by_node(&self) -> BTreeMap<NodeIndex, Vec<&str>> {
        let mut leaving = BTreeMap::<NodeIndex, Vec<&str>>::new();
        for (old_id, new_id) in self.successor_ids.iter().chain(&self.started_ids) {
            let Some(((from, old), (to, new))) = self.placed(old_id).zip(self.placed(new_id))
            else {
                continue;
            };

            let frees_room = match self.successors.get(new_id) {
                // A stop-first replacement on the same node frees resources only if it reserves
                // less.
                Some(Successor {
                    succession, usage, ..
                }) if to == from && succession.order != Order::StartFirst => {
                    usage.nano_cpus < old.nano_cpus || usage.memory_bytes < old.memory_bytes
                }
                _ => new.active,
            };
            if old.active && frees_room {
                leaving.entry(from).or_default().push(old_id);
            }
        }

        for ids in leaving.values_mut() {
            ids.sort_unstable();
            ids.dedup();
        }
        leaving
    }

    /// Returns the ID of the service whose update must free resources for this replacement, as last
    /// stored on the task.
    pub(super) fn awaited_service(&self, task_id: &str) -> Option<&str> {
        self.successors.get(task_id)?.room_holder_id.as_deref()
    }

    pub(super) fn is_running(&self, task_id: &str) -> bool {
        let stage = self.tasks.get(task_id).map(|tracked| &tracked.stage);
        matches!(stage, Some(Stage::Placed { is_running, .. }) if *is_running)
    }

    /// Returns true if a global task's replacement may be waiting for another update to free
    /// resources. A task failure on any node can end that wait, so it must trigger a pass.
    fn may_have_global_successor(&self) -> bool {
        !self.unconfirmed.tasks.is_empty() && !self.successors.is_empty()
    }

    pub(super) fn group_of(&self, task_id: &str) -> Option<&Group> {
        match self.tasks.get(task_id)?.stage {
            Stage::Queued(group, _) => self.queue.get(group),
            _ => None,
        }
    }

    /// Takes a task that is about to be placed out of the scheduling queue.
    pub(super) fn dequeue(&mut self, task_id: &str) {
        if let Some(&Stage::Queued(group, arrival)) =
            self.tasks.get(task_id).map(|tracked| &tracked.stage)
        {
            self.queue.remove(group, arrival);
        }
    }

    /// Moves a task to the [`Stage`] that its stored state implies. Returns true if a pass is
    /// needed.
    fn update_stage(&mut self, task: &Task, now: Instant) -> bool {
        let state = task::observed_state(task);
        if state < PENDING {
            return false;
        }

        self.volumes.observe_task(task);
        if state > RUNNING {
            // Do not count a rejected replacement against the node: its retry already avoids that
            // node. Otherwise a mistyped image could drive a task away from the node with its data.
            let is_rejected_successor = state == REJECTED && Succession::of(task).is_some();
            if task::has_failed(task) && !is_rejected_successor {
                self.record_failure(task, now);
            }
            return self.forget(&task.id);
        }

        // This event predates the commit of our own placement, and must not undo it.
        if self.is_tentative(&task.id) && (state == PENDING || task.node_id.is_empty()) {
            return false;
        }

        let id = intern(&self.tasks, &task.id);
        if state == PENDING && !task::is_runnable(task) {
            return self.withdraw(&id, task);
        }

        match (state, task.node_id.as_str()) {
            (PENDING, "") => self.enqueue(&id, task),
            (PENDING, _) => self.await_confirmation(&id, task),
            // A task without a node holds no resources.
            (_, "") => self.forget(&id),
            _ => {
                let needs_pass = self.track_assigned(&id, task);
                self.nodes.reservations.observe_task(&id, task);
                needs_pass
            }
        }
    }

    /// Stops tracking a task and releases its resources. Returns whether that may unblock others.
    pub fn forget(&mut self, task_id: &str) -> bool {
        let Some(tracked) = self.tasks.remove(task_id) else {
            return false;
        };
        self.forget_successor(task_id);

        match tracked.stage {
            Stage::Queued(group, arrival) => self.queue.remove(group, arrival),
            Stage::Unconfirmed => self.unconfirmed.remove(task_id),
            Stage::Withdrawn(service) => {
                if let Some(tasks) = self.withdrawn.get_mut(&service) {
                    tasks.remove(task_id);
                    if tasks.is_empty() {
                        self.withdrawn.remove(&service);
                    }
                }
            }
            Stage::Placed { index, usage, .. } => {
                let node = self.nodes.info(index).map(|info| Arc::clone(&info.id));
                self.nodes.remove_task(index, task_id, &usage);
                self.nodes.reservations.forget(task_id);

                if let Some(stopping) = self.stopping.get_mut(&index) {
                    stopping.remove(task_id);
                }
                self.started_ids.remove(task_id);
                self.charge_successor_of(task_id);

                let has_unconfirmed = node.is_some_and(|node| self.unconfirmed.recheck_node(&node));
                return has_unconfirmed
                    || !self.queue.is_empty()
                    || self.may_have_global_successor();
            }
        }
        false
    }

    /// Checks node usage against a recount, for assertions. Always true above `RECOUNT_MAX` tasks.
    pub(crate) fn usage_matches_recount(&self) -> bool {
        if self.tasks.len() > RECOUNT_MAX {
            return true;
        }

        let mut on_nodes: BTreeMap<NodeIndex, Vec<&TaskUsage>> = BTreeMap::new();
        for tracked in self.tasks.values() {
            if let Stage::Placed { index, usage, .. } = &tracked.stage {
                on_nodes.entry(*index).or_default().push(usage);
            }
        }

        on_nodes.iter().all(|(index, usages)| {
            let info = self.nodes.info(*index);
            info.is_some_and(|info| info.is_sum_of(usages))
        })
    }

    /// Reserves a task's resources and cluster volumes on the chosen node, before the decision is
    /// committed. This is what kube-scheduler calls assuming a pod.
    pub(crate) fn place_tentatively(
        &mut self,
        task_id: &Arc<str>,
        index: NodeIndex,
        usage: TaskUsage,
        placement: &Placement,
    ) {
        self.nodes
            .add_task(index, task_id, &usage, &placement.generic);
        let claims = &placement.requirements.claims;
        self.nodes
            .reservations
            .place(task_id, &placement.node_id, claims, &placement.volumes);

        let stage = Stage::Placed {
            index,
            usage,
            tentative: true,
            is_running: false,
        };
        let preassigned = self.tasks.get(task_id).is_some_and(|task| task.preassigned);
        self.unconfirmed.remove(task_id);
        self.insert(task_id, stage, preassigned);

        // If the task is either side of a replacement, the two may now share resources.
        if let Some(successor) = self.successors.get_mut(task_id) {
            successor.generic.clone_from(&placement.generic);
            if placement.in_place_of.is_some() {
                successor.succession.order = Order::StopFirst;
            }
            self.charge_successor(task_id);
        }
        self.charge_successor_of(task_id);
    }

    /// Rolls back a rejected decision. `task` is the task as stored, or `None` if it is gone.
    pub(crate) fn undo_decision(&mut self, task_id: &str, task: Option<&Task>, now: Instant) {
        if !self.is_tentative(task_id) {
            return;
        }

        self.forget(task_id);
        self.volumes.forget(task_id);
        if let Some(task) = task {
            self.observe_task(task, now);
        }
        self.debounce.record_change(now);
    }

    fn is_tentative(&self, task_id: &str) -> bool {
        let stage = self.tasks.get(task_id).map(|tracked| &tracked.stage);
        matches!(stage, Some(Stage::Placed { tentative, .. }) if *tentative)
    }

    fn enqueue(&mut self, id: &Arc<str>, task: &Task) -> bool {
        if let Some(Stage::Queued(..)) = self.tasks.get(id).map(|tracked| &tracked.stage) {
            return false;
        }
        self.forget(id);

        let mut requirements = Requirements::of(task);
        if requirements
            .claims
            .iter()
            .any(|claim| claim.replica.is_some())
        {
            let own = std::mem::replace(&mut requirements.claims, claims::claims(task.spec()));
            self.without_member.insert(Arc::clone(id), own);
        }
        self.push(id, &group_key(task), requirements);
        true
    }

    fn push(&mut self, id: &Arc<str>, key: &GroupKey, requirements: Requirements) {
        let (group, arrival) = self.queue.push(id, key, requirements);
        let stage = Stage::Queued(group, arrival);
        self.insert(id, stage, /* preassigned */ false);
    }

    /// Requeues a task separately once its replica owns a volume in a group of cluster volumes. The
    /// task needs that very volume, so it is no longer interchangeable with the others.
    pub(super) fn separate_owners(&mut self) {
        for (id, own) in std::mem::take(&mut self.without_member) {
            let stage = self.tasks.get(&id).map(|tracked| &tracked.stage);
            let Some(&Stage::Queued(group_id, arrival)) = stage else {
                continue;
            };

            if !self.nodes.reservations.has_member(&own) {
                self.without_member.insert(id, own);
            } else if let Some(group) = self.queue.get(group_id) {
                let key = group.key.clone();
                let mut requirements = Requirements::clone(&group.requirements);
                requirements.claims = own;
                self.queue.remove(group_id, arrival);
                self.push(&id, &key, requirements);
            }
        }
    }

    fn await_confirmation(&mut self, id: &Arc<str>, task: &Task) -> bool {
        if self.unconfirmed.tasks.contains_key(id) {
            return false;
        }
        self.forget(id);

        let preassigned = Preassigned {
            node_id: task.node_id.clone(),
            service: task.service_id.as_str().into(),
            requirements: Arc::new(Requirements::of(task)),
            reported_rejection: None,
        };
        self.unconfirmed.insert(id, preassigned);
        self.insert(id, Stage::Unconfirmed, /* preassigned */ true);
        true
    }

    /// Tracks a task that was told to stop while pending. A pass marks it as shut down if it has no
    /// node and belongs to an old revision.
    fn withdraw(&mut self, id: &Arc<str>, task: &Task) -> bool {
        self.forget(id);
        let (service, version) = group_key(task);
        let preassigned = !task.node_id.is_empty();
        self.insert(id, Stage::Withdrawn(Arc::clone(&service)), preassigned);

        if preassigned {
            return false;
        }
        let Some(version) = version else {
            return false;
        };

        let tasks = self.withdrawn.entry(Arc::clone(&service)).or_default();
        tasks.insert(Arc::clone(id), version);
        self.is_outdated(&service, version)
    }

    /// Returns whether the service has a spec version newer than `version`.
    pub(crate) fn is_outdated(&self, service: &str, version: u64) -> bool {
        let current = self.spec_versions.get(service).copied().flatten();
        current.is_some_and(|current| current > version)
    }

    /// Tracks a task that the store shows on a node, which confirms a tentative placement there.
    fn track_assigned(&mut self, id: &Arc<str>, task: &Task) -> bool {
        let node_index = self.nodes.find_or_allocate(&task.node_id);

        // The common case: the task is already counted on this node.
        if let Some(tracked) = self.tasks.get_mut(id)
            && let Stage::Placed {
                index,
                usage,
                tentative,
                is_running,
            } = &mut tracked.stage
            && *index == node_index
        {
            *tentative = false;
            *is_running = task::observed_state(task) == RUNNING;
            let deactivated = self
                .nodes
                .set_desired_state(node_index, usage, task.desired_state);
            // A task that is told to stop no longer counts towards the limit of replicas per node.
            return deactivated && (!self.queue.is_empty() || self.may_have_global_successor());
        }

        let preassigned = self.tasks.get(id).is_some_and(|task| task.preassigned);
        // Forgetting the task may release the node's index, so look it up again.
        self.forget(id);
        let index = self.nodes.find_or_allocate(&task.node_id);
        let usage = TaskUsage::of(intern(&self.spec_versions, &task.service_id), task);
        self.nodes
            .add_task(index, id, &usage, &task.assigned_generic_resources);

        let stage = Stage::Placed {
            index,
            usage,
            tentative: false,
            is_running: task::observed_state(task) == RUNNING,
        };
        self.insert(id, stage, preassigned);
        false
    }

    /// Counts a failure against the task's node, unless the task was preassigned to it.
    fn record_failure(&mut self, task: &Task, now: Instant) {
        if let Some(tracked) = self.tasks.get(task.id.as_str())
            && !tracked.preassigned
            && let Stage::Placed { index, usage, .. } = &tracked.stage
            && let Some(info) = self.nodes.info(*index)
        {
            let version = task.spec_version.map_or(0, |version| version.index);
            let service_version = (Arc::clone(&usage.service), version);

            // A release command is retried too few times to reach the threshold, so one rejection
            // is enough. Otherwise a node with a full disk could reject every attempt of every
            // deploy.
            let is_decisive = is_attempt(task) && task::observed_state(task) == REJECTED;
            let weight = if is_decisive { THRESHOLD } else { 1 };
            for _ in 0..weight {
                self.failures.record(service_version.clone(), &info.id, now);
            }

            if !task.volumes.is_empty() {
                let faulty = self.failures.faulty_nodes(&service_version, now);
                if faulty.iter().any(|(id, _)| **id == task.node_id) {
                    self.nodes.reservations.mark_node_faulty(task);
                }
            }
        }
    }

    fn insert(&mut self, id: &Arc<str>, stage: Stage, preassigned: bool) {
        self.tasks
            .insert(Arc::clone(id), TrackedTask { stage, preassigned });
    }
}

/// Returns `id`, sharing the allocation of an equal key of `map` if there is one.
fn intern<V>(map: &HashMap<Arc<str>, V>, id: &str) -> Arc<str> {
    let entry = map.get_key_value(id);
    entry.map_or_else(|| id.into(), |(id, _)| Arc::clone(id))
}

fn group_key(task: &Task) -> GroupKey {
    let version = task.spec_version.map(|version| version.index);
    (task.service_id.as_str().into(), version)
}
