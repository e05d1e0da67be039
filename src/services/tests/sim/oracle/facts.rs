//! The committed objects, every spec that a service name has had, and every task of each slot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::super::Trace;
use super::super::host::{VolumeMount, service_name, task_name, volume_mounts, written_env};
use crate::api::admin::DrainNodeRequest;
use crate::api::labels::{self, DRAIN_DEADLINE_LABEL};
use crate::api::release::owner_id;
use crate::api::types::node_spec::Availability;
use crate::api::types::node_status::State;
use crate::api::types::service_spec::Mode;
use crate::api::types::update_config::UpdateOrder;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{
    Annotations, ContainerSpec, Network, Node, NodeRole, Service, Task, TaskSpec, TaskState, Volume,
};
use crate::api::versions::is_hidden;
use crate::services::testutil::format_states;
use crate::storage::{Action, AnyObject, EventBatch};

pub(crate) const AFFINITY: &str = "swarmmanager.volume-affinity";

/// The longest time from a decision or request to its commit.
pub(super) const COMMIT_TIME_MAX: Duration = Duration::from_secs(1);

/// A log index, which serves as the oracle's clock.
pub(crate) type Index = u64;

/// A spec of a service. It applies until the next one of that name, even after a removal.
pub(super) struct Revision {
    pub from: Index,
    pub time: Instant,
    pub service: Arc<Service>,
    /// The node that an operator has named by its ID or hostname in the constraints.
    pub pin: Option<String>,
    /// Whether this drops a pin whose update had not completed.
    pub undoes_pin: bool,
    /// When the service was removed, if this was its last spec.
    pub removed: Option<(Index, Instant)>,
}

impl Revision {
    pub(super) fn affinity(&self) -> Option<&str> {
        let spec = self.service.spec();
        let label = spec.annotations().labels.get(AFFINITY);
        label
            .or(spec.task().container().labels.get(AFFINITY))
            .map(String::as_str)
    }

    /// Returns true unless the service has opted out of waiting for its data.
    pub(super) fn requires_data(&self) -> bool {
        matches!(self.affinity(), None | Some("require"))
    }

    /// Returns true if `mount` makes a task of this service stateful. Without a label, that holds
    /// for a sole replica, a replica with a volume per slot, and a database. Several replicas of any
    /// other program with one volume name are taken to be interchangeable.
    pub(super) fn is_state(&self, mount: &VolumeMount) -> bool {
        let Some(replicas) = replicas(&self.service) else {
            return false;
        };
        mount.is_writable
            && mount.is_local
            && match self.affinity() {
                None => replicas <= 1 || mount.is_per_slot || mount.is_database,
                Some(label) => label != "none",
            }
    }

    /// Returns true if the service's old task must stop before a new one starts on its data. That
    /// holds for the label `require`, and for a database without the label `none`.
    pub(super) fn has_one_writer(&self) -> bool {
        let mounts = volume_mounts(self.service.spec().task(), 1);
        match self.affinity() {
            Some("require") => true,
            Some("none") => false,
            _ => mounts.iter().any(|mount| mount.is_database),
        }
    }

    pub(super) fn names_host(&self) -> bool {
        constraints(&self.service)
            .iter()
            .any(|constraint| constraint.starts_with("node.hostname=="))
    }

    /// Returns true if neither a setting nor a mount can make a replacement stop first.
    pub(super) fn always_starts_first(&self) -> bool {
        let spec = self.service.spec();
        [spec.update().order(), spec.rollback().order()] == [UpdateOrder::StartFirst; 2]
            && spec.task().container().mounts.is_empty()
            && self.affinity() != Some("require")
    }

    /// Returns true if an update or rollback may stop a task before its successor is prepared. The
    /// label has no effect on start-first.
    pub(super) fn skips_preparation(&self) -> bool {
        let labels = &self.service.spec().annotations().labels;
        labels
            .get(labels::PULL_FIRST_LABEL)
            .is_some_and(|value| value == "false")
            && !self.always_starts_first()
    }

    pub(super) fn has_start_first(&self) -> bool {
        let spec = self.service.spec();
        [spec.update().order(), spec.rollback().order()].contains(&UpdateOrder::StartFirst)
    }
}

/// A replica of a service, or a completion of a job.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Slot {
    service_id: String,
    number: u64,
    /// Empty unless the service is global.
    pub node_id: String,
}

/// The commits that have shaped a task.
pub(super) struct Life {
    pub slot: Slot,
    created: Index,
    pub created_at: Instant,
    /// Zero until the task has a node.
    pub assigned: Index,
    pub assigned_at: Option<Instant>,
    /// When the task ceased to be wanted.
    pub stop_requested_at: Option<Instant>,
    pub ended_at: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct Facts {
    /// The latest time that the leader's clock showed before any of its steps, in Unix seconds.
    pub clock_reached: i64,
    pub now: Index,
    /// By ID.
    pub nodes: BTreeMap<String, Arc<Node>>,
    /// By name.
    pub services: BTreeMap<String, Arc<Service>>,
    /// By ID.
    pub tasks: BTreeMap<String, Arc<Task>>,
    /// The IDs of the tasks that an operator has deleted.
    pub deleted_tasks: BTreeSet<String>,
    /// The IDs of the tasks that have been orphaned.
    pub(super) orphaned: BTreeSet<String>,
    /// The IDs of the tasks that were deleted with their service or slot, or after their slot had
    /// gone to another node.
    pub(super) superseded: BTreeSet<String>,
    /// By service name, oldest first.
    pub(super) revisions: BTreeMap<String, Vec<Revision>>,
    /// By task ID, also for tasks that are gone.
    lives: BTreeMap<String, Life>,
    /// The last version of every task that a slot has had, oldest first.
    pub(super) slots: BTreeMap<Slot, Vec<Arc<Task>>>,
    /// When a task last ended or was deleted.
    pub(super) last_end_at: Option<Instant>,
    /// By ID.
    pub(super) networks: BTreeMap<String, Arc<Network>>,
    /// By ID.
    pub(super) volumes: BTreeMap<String, Arc<Volume>>,
    /// The names and labels of the *files*, which are the secrets and configs, by ID.
    pub(super) files: BTreeMap<String, Annotations>,
    /// By ID, also for files that are gone.
    pub(super) file_data: BTreeMap<String, Vec<u8>>,
    /// When each secret was removed, by ID.
    pub(super) removed_secrets: BTreeMap<String, (Index, Instant)>,
    /// By ID, also for networks that are gone.
    pub(super) network_names: BTreeMap<String, String>,
    /// The commits that have created a file, a network or a revision.
    pub(super) edits: BTreeSet<Index>,
    /// The end of the last restore that was allowed to remove services.
    pub last_pruning: Index,
    /// The last commit before an operator last asked for a rebalance.
    pub last_rebalance: Index,
    drain_deadline: Duration,
    /// The request for the latest drain of each node, if it came from `swarmctl node drain`.
    pub preparing_drains: BTreeMap<String, DrainNodeRequest>,
    /// The IDs of the tasks that a start-first drain has found on its node.
    pub drained_start_first: BTreeSet<String>,
    /// The number of tasks that a slot keeps.
    pub(super) history_limit: u64,
    pub(super) elected_at: Option<Instant>,
    /// Whether the disk service had a fault at the last survey that can keep a disk attached.
    pub is_detach_faulty: bool,
    /// The first election after the last power cut.
    pub cold_start_at: Option<Instant>,
    /// When each node last changed in a way that can cost it tasks, or recovered from that.
    pub(super) disturbed: BTreeMap<String, Index>,
    /// When each node was last written while it was paused.
    pub(super) paused: BTreeMap<String, Index>,
    /// Since when each node has been down without having been ready.
    pub(super) down_since: BTreeMap<String, Instant>,
    /// When each node last stopped being down or removed.
    returned: BTreeMap<String, Index>,
    /// When each node was last removed.
    pub(super) removed: BTreeMap<String, Index>,
    pub(super) node_changed_at: BTreeMap<String, Instant>,
}

impl Facts {
    pub(super) fn created(&self, task: &Task) -> Index {
        self.life(task).created
    }

    pub(super) fn life(&self, task: &Task) -> &Life {
        &self.lives[&task.id]
    }

    pub(super) fn needs_removed_secret(&self, spec: &TaskSpec) -> bool {
        file_ids(spec).any(|id| self.removed_secrets.contains_key(id))
    }

    pub(super) fn term_length(&self) -> Duration {
        self.elected_at.map_or(Duration::ZERO, |at| at.elapsed())
    }

    pub(super) fn service_of(&self, task: &Task) -> Option<&Service> {
        let service = self.services.get(service_name(task))?;
        (service.id == task.service_id).then_some(&**service)
    }

    /// Returns the service of a task, or the one whose release command it runs.
    pub(crate) fn owner_of(&self, task: &Task) -> Option<&Service> {
        let mut services = self.services.values().map(|service| &**service);
        services.find(|service| works_for(task, service))
    }

    /// Yields the tasks of a service and of its release command.
    pub(crate) fn tasks_for<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a Task> {
        let tasks = self.tasks.values().map(|task| &**task);
        tasks.filter(|task| works_for(task, service))
    }

    /// Returns true if the managers no longer expect a report about a task: its node was removed,
    /// or it has no writable mount and its node has been down for long. A task with such a mount
    /// may still be writing, so its successor waits for its real end.
    pub(crate) fn is_abandoned(&self, task: &Task) -> bool {
        let mut mounts = task.spec().container().mounts.iter();
        self.removed.get(&task.node_id) > Some(&self.created(task))
            || (self.orphaned.contains(&task.id) && mounts.all(|mount| mount.readonly))
    }

    pub(super) fn tasks_of<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a Task> {
        let tasks = self.tasks.values().map(|task| &**task);
        tasks.filter(|task| task.service_id == service.id)
    }

    pub(super) fn active_on<'a>(&'a self, node_id: &'a str) -> impl Iterator<Item = &'a Task> {
        let tasks = self.tasks.values().map(|task| &**task);
        tasks.filter(move |task| task.node_id == node_id && is_active(task))
    }

    /// Returns true if the managers have never given up a task that a host has.
    pub(super) fn is_still_active(&self, task: &Task) -> bool {
        self.tasks
            .get(&task.id)
            .is_some_and(|stored| is_active(stored))
            && !self.orphaned.contains(&task.id)
    }

    pub(super) fn slot_of(&self, task: &Task) -> &[Arc<Task>] {
        &self.slots[&self.life(task).slot]
    }

    pub(super) fn slots_of<'a>(
        &'a self,
        service_id: &'a str,
    ) -> impl Iterator<Item = (&'a Slot, &'a Vec<Arc<Task>>)> {
        self.slots
            .iter()
            .filter(move |(slot, _)| slot.service_id == service_id)
    }

    /// Yields every task that a service has had, including the deleted ones.
    pub(crate) fn all_tasks_of<'a>(
        &'a self,
        service_id: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Task>> {
        self.slots_of(service_id).flat_map(|(_, tasks)| tasks)
    }

    /// Returns true if a node may have had to give up tasks at `since` or later.
    pub(super) fn was_disturbed(&self, node_id: &str, since: Index) -> bool {
        self.is_lost(node_id) || self.disturbed.get(node_id) >= Some(&since)
    }

    /// Returns the specs that have applied to a service name at `since` or later.
    pub(super) fn revisions(&self, name: &str, since: Index) -> &[Revision] {
        let all = &self.revisions[name];
        let first = all.iter().rposition(|revision| revision.from <= since);
        &all[first.unwrap_or(0)..]
    }

    /// Returns the specs on which a decision about `task` may have been based.
    pub(super) fn revisions_of(&self, task: &Task) -> &[Revision] {
        self.revisions(service_name(task), self.created(task))
    }

    /// Returns true if a node was down or removed at `since` or later.
    pub(super) fn was_lost(&self, node_id: &str, since: Index) -> bool {
        self.is_lost(node_id) || self.returned.get(node_id).is_some_and(|at| *at >= since)
    }

    fn has_waiting_successor(&self, task: &Task) -> bool {
        self.service_of(task).is_some()
            && self.tasks.values().any(|other| {
                share_slot(task, other) && is_wanted(other) && other.node_id.is_empty()
            })
    }

    /// Returns true if the leader can be sure that a node is withholding no exit of a task.
    pub(super) fn is_reporting(&self, node_id: &str) -> bool {
        self.nodes.get(node_id).is_some_and(|node| {
            node.status().state() == State::Ready
                && self.node_changed_at[node_id].elapsed() > COMMIT_TIME_MAX
        })
    }

    pub(super) fn is_lost(&self, node_id: &str) -> bool {
        self.nodes
            .get(node_id)
            .is_none_or(|node| node.status().state() == State::Down)
    }

    /// Records the changes of a commit. The rules then judge each change against the state after
    /// the whole commit.
    pub(super) fn observe(&mut self, batch: &EventBatch, trace: &mut Trace) {
        self.now = batch.index;
        for change in &batch.changes {
            // A removed secret stays as a hidden version while a rollback could need it. For the
            // operator it is gone all the same.
            if let AnyObject::Secret(secret) = &change.object {
                if change.action == Action::Remove || is_hidden(&secret.spec().annotations().labels)
                {
                    self.removed_secrets
                        .entry(secret.id.clone())
                        .or_insert((self.now, Instant::now()));
                } else {
                    self.removed_secrets.remove(&secret.id);
                }
            }

            match (&change.object, change.action) {
                (AnyObject::Node(node), Action::Remove) => {
                    self.nodes.remove(&node.id);
                    self.disturbed.insert(node.id.clone(), self.now);
                    self.removed.insert(node.id.clone(), self.now);
                }
                (AnyObject::Node(node), _) => self.observe_node(node, trace),
                (AnyObject::Service(service), Action::Remove) => {
                    let name = &service.spec().annotations().name;
                    self.services.remove(name);
                    let last = self.revisions.get_mut(name).and_then(|all| all.last_mut());
                    last.expect("a revision").removed = Some((self.now, Instant::now()));
                }
                (AnyObject::Service(service), _) => self.observe_service(service, trace),
                (AnyObject::Task(task), Action::Remove) => {
                    trace.log(format_args!("  task {} deleted", task_name(task)));
                    self.tasks.remove(&task.id);
                    self.last_end_at = Some(Instant::now());
                    if task.desired_state == TaskState::Remove as i32
                        || !self.has_waiting_successor(task)
                    {
                        self.superseded.insert(task.id.clone());
                    }
                }
                (AnyObject::Task(task), _) => {
                    let (name, states) = (task_name(task), format_states(task));
                    trace.log(format_args!(
                        "  task {name} {states} {} {}",
                        task.node_id,
                        task.status().err
                    ));
                    self.observe_life(task);
                    self.tasks.insert(task.id.clone(), task.clone());
                    if task.status().state() == TaskState::Orphaned {
                        self.orphaned.insert(task.id.clone());
                    }
                }
                (object, Action::Remove) => {
                    self.networks.remove(object.id());
                    self.volumes.remove(object.id());
                    self.files.remove(object.id());
                }
                (AnyObject::Network(network), action) => {
                    let name = network.spec().annotations().name.clone();
                    self.network_names.insert(network.id.clone(), name);
                    self.networks.insert(network.id.clone(), network.clone());
                    self.edits
                        .extend((action == Action::Create).then_some(self.now));
                }
                (AnyObject::Volume(volume), _) => {
                    self.volumes.insert(volume.id.clone(), volume.clone());
                }
                (AnyObject::Secret(it), _) => {
                    self.observe_file(&it.id, it.spec().annotations(), &it.spec().data)
                }
                (AnyObject::Config(it), _) => {
                    self.observe_file(&it.id, it.spec().annotations(), &it.spec().data)
                }
                (AnyObject::Cluster(cluster), _) => {
                    self.history_limit =
                        cluster.spec().orchestration().task_history_retention_limit as u64;
                    let deadline =
                        labels::duration(cluster.spec().annotations(), DRAIN_DEADLINE_LABEL);
                    self.drain_deadline = deadline.unwrap_or_default();
                }
                _ => {}
            }
        }
    }

    /// Returns the time after which a node's drain stops whatever still runs.
    pub(super) fn drain_deadline(&self, node_id: &str) -> Duration {
        if self.preparing_drains.contains_key(node_id) {
            self.drain_deadline
        } else {
            Duration::ZERO
        }
    }

    fn observe_file(&mut self, id: &str, annotations: &Annotations, data: &[u8]) {
        self.files.insert(id.to_owned(), annotations.clone());
        // Engines cache files by ID, so the first data is the only valid one.
        self.file_data
            .entry(id.to_owned())
            .or_insert_with(|| data.to_vec());
        self.edits.insert(self.now);
    }

    fn observe_life(&mut self, task: &Arc<Task>) {
        let life = self.lives.entry(task.id.clone()).or_insert_with(|| Life {
            slot: Slot {
                service_id: task.service_id.clone(),
                number: task.slot,
                node_id: if task.slot == 0 {
                    task.node_id.clone()
                } else {
                    String::new()
                },
            },
            created: self.now,
            created_at: Instant::now(),
            assigned: 0,
            assigned_at: None,
            stop_requested_at: None,
            ended_at: None,
        });

        // Keep the first time of each step.
        if is_active(task) && life.assigned == 0 {
            life.assigned = self.now;
            life.assigned_at = Some(Instant::now());
        }
        if !is_wanted(task) && life.stop_requested_at.is_none() {
            life.stop_requested_at = Some(Instant::now());
        }
        if has_ended(task) && life.ended_at.is_none() {
            life.ended_at = Some(Instant::now());
            self.last_end_at = life.ended_at;
        }

        let tasks = self.slots.entry(life.slot.clone()).or_default();
        match tasks.iter_mut().rfind(|it| it.id == task.id) {
            Some(known) => *known = task.clone(),
            None => tasks.push(task.clone()),
        }
    }

    fn observe_node(&mut self, node: &Arc<Node>, trace: &mut Trace) {
        if self.is_lost(&node.id) {
            self.returned.insert(node.id.clone(), self.now);
        }
        self.node_changed_at.insert(node.id.clone(), Instant::now());
        let state = node.status().state();
        let old = self.nodes.insert(node.id.clone(), node.clone());

        let is_leaving = |node: &Node| {
            node.spec().availability() == Availability::Drain
                || matches!(node.status().state(), State::Down | State::Disconnected)
        };
        // New labels, a new role or a new description can evict tasks too, by a constraint or a
        // reservation.
        if old.as_ref().is_none_or(|old| {
            is_leaving(old)
                || is_leaving(node)
                || old.role != node.role
                || old.description != node.description
                || old.spec().annotations != node.spec().annotations
        }) {
            self.disturbed.insert(node.id.clone(), self.now);
        }

        if node.spec().availability() == Availability::Pause {
            self.paused.insert(node.id.clone(), self.now);
        }
        if state == State::Down {
            self.down_since
                .entry(node.id.clone())
                .or_insert_with(Instant::now);
        } else if state == State::Ready {
            self.down_since.remove(&node.id);
        }

        if old.is_some_and(|old| old.status().state() != state) {
            trace.log(format_args!("  node {} {state:?}", node.id));
        }
    }

    fn observe_service(&mut self, service: &Arc<Service>, trace: &mut Trace) {
        let name = &service.spec().annotations().name;
        trace.service_names.insert(name.clone());
        let status = service.update_status();
        let old = self.services.insert(name.clone(), service.clone());
        if old
            .as_ref()
            .is_some_and(|old| old.update_status() != status)
        {
            trace.log(format_args!(
                "  service {name} {:?} {}",
                status.state(),
                status.message
            ));
        }

        // Only a new spec makes a revision.
        if old.as_ref().is_some_and(|old| old.spec == service.spec) {
            return;
        }
        self.edits.insert(self.now);
        let revisions = self.revisions.entry(name.clone()).or_default();

        // A move to another node is taken back if its constraints are dropped before it completes.
        let undoes_pin = old.as_ref().is_some_and(|old| {
            let state = old.update_status().state();
            let is_its_pin = |it: &Revision| it.pin.is_some() && naming(&it.service) == naming(old);
            matches!(state, UpdateState::Updating | UpdateState::Paused)
                && revisions.iter().any(is_its_pin)
                && naming(old) != naming(service)
        });

        // A pin is an operator's change of the constraints that name a node. An automatic rollback
        // is not an operator's act, and neither is a later change of the nodes.
        let pin = if old.is_some_and(|old| naming(&old) == naming(service)) {
            revisions.last().and_then(|last| last.pin.clone())
        } else if is_automatic_rollback(service) || naming(service).is_empty() {
            None
        } else {
            let mut nodes = self
                .nodes
                .values()
                .filter(|node| meets_constraints(node, service));
            nodes
                .next()
                .filter(|_| nodes.next().is_none())
                .map(|node| node.id.clone())
        };

        revisions.push(Revision {
            from: self.now,
            time: Instant::now(),
            service: service.clone(),
            pin,
            undoes_pin,
            removed: None,
        });
    }
}

fn works_for(task: &Task, service: &Service) -> bool {
    owner_id(task.service_annotations()).unwrap_or(&task.service_id) == service.id
}

pub(crate) fn is_paused(service: &Service) -> bool {
    matches!(
        service.update_status().state(),
        UpdateState::Paused | UpdateState::RollbackPaused
    )
}

pub(super) fn is_automatic_rollback(service: &Service) -> bool {
    let status = service.update_status();
    status.state() == UpdateState::RollbackStarted && !status.message.starts_with("manually")
}

/// Returns true if the service's image exists for the node's architecture.
pub(crate) fn has_platform(node: &Node, service: &Service) -> bool {
    runs_on(node, service.spec().task())
}

pub(super) fn runs_on(node: &Node, spec: &TaskSpec) -> bool {
    let architecture = match node.description().platform().architecture.as_str() {
        "x86_64" => "amd64",
        "armv7l" => "arm",
        other => other,
    };
    let mut platforms = spec.placement().platforms.iter();
    platforms.len() == 0 || platforms.any(|platform| platform.architecture == architecture)
}

/// Returns the scale of a replicated service that is not a job.
pub(crate) fn replicas(service: &Service) -> Option<u64> {
    match &service.spec().mode {
        Some(Mode::Replicated(mode)) => Some(mode.replicas),
        _ => None,
    }
}

/// Returns true if the task has not been told to stop.
pub(crate) fn is_wanted(task: &Task) -> bool {
    task.desired_state < TaskState::Shutdown as i32
}

/// Returns true if the task has been told to start, and not yet to stop.
pub(super) fn is_to_run(task: &Task) -> bool {
    is_wanted(task) && task.desired_state >= TaskState::Running as i32
}

/// Returns true from a task's assignment to its end.
pub(super) fn is_active(task: &Task) -> bool {
    (TaskState::Assigned as i32..=TaskState::Running as i32).contains(&task.status().state)
}

pub(super) fn has_ended(task: &Task) -> bool {
    task.status().state > TaskState::Running as i32
}

pub(super) fn is_serving(task: &Task) -> bool {
    is_wanted(task) && task.status().state() == TaskState::Running
}

/// Returns true if the node takes new tasks.
pub(super) fn is_open(node: &Node) -> bool {
    node.status().state() == State::Ready && node.spec().availability() == Availability::Active
}

/// Returns true if an update or rollback is in progress or paused.
pub(super) fn is_unfinished(service: &Service) -> bool {
    use UpdateState::{Paused, RollbackPaused, RollbackStarted, Updating};
    matches!(
        service.update_status().state(),
        Updating | Paused | RollbackStarted | RollbackPaused
    )
}

pub(super) fn file_ids(spec: &TaskSpec) -> impl Iterator<Item = &String> {
    let secrets = spec.container().secrets.iter().map(|it| &it.secret_id);
    secrets.chain(spec.container().configs.iter().map(|it| &it.config_id))
}

pub(super) fn credential(spec: &TaskSpec) -> &str {
    &spec.container().pull_options().registry_auth
}

/// Returns true if the task runs the container that its service specifies, with any credential.
pub(crate) fn is_current(task: &Task, service: &Service) -> bool {
    let (actual, wanted) = (task.spec(), service.spec().task());
    let container = |spec: &TaskSpec| ContainerSpec {
        pull_options: None,
        env: written_env(spec),
        ..spec.container().clone()
    };
    container(actual) == container(wanted)
        && actual.force_update == wanted.force_update
        && actual.networks == wanted.networks
        && actual.resources == wanted.resources
        && actual.restart == wanted.restart
        && task.endpoint().spec == service.spec().endpoint
}

/// Returns true if two tasks stand for the same replica of a service name.
pub(super) fn share_slot(a: &Task, b: &Task) -> bool {
    a.slot == b.slot
        && service_name(a) == service_name(b)
        && (a.slot != 0 || a.node_id == b.node_id)
}

fn constraints(service: &Service) -> &[String] {
    &service.spec().task().placement().constraints
}

/// Returns the constraints that name a node.
fn naming(service: &Service) -> Vec<&String> {
    let names_node =
        |it: &&String| it.starts_with("node.id==") || it.starts_with("node.hostname==");
    constraints(service).iter().filter(names_node).collect()
}

pub(crate) fn meets_constraints(node: &Node, service: &Service) -> bool {
    satisfies(node, service.spec().task())
}

/// Evaluates the kinds of constraint that scripts use.
pub(super) fn satisfies(node: &Node, spec: &TaskSpec) -> bool {
    let value_of = |key: &str| match key {
        "node.id" => Some(node.id.as_str()),
        "node.hostname" => Some(node.description().hostname.as_str()),
        "node.role" if node.role() == NodeRole::Manager => Some("manager"),
        "node.role" => Some("worker"),
        _ => {
            let label = key.strip_prefix("node.labels.")?;
            node.spec()
                .annotations()
                .labels
                .get(label)
                .map(String::as_str)
        }
    };

    spec.placement().constraints.iter().all(|constraint| {
        if let Some((key, value)) = constraint.split_once("!=") {
            return value_of(key) != Some(value);
        }
        constraint
            .split_once("==")
            .is_some_and(|(key, value)| value_of(key) == Some(value))
    })
}
