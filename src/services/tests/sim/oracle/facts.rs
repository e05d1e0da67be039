//! The committed nodes, services and tasks, and every spec that a service name has had.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::Instant;

use super::super::Trace;
use super::super::host::{VolumeMount, service_name, task_name};
use crate::api::types::node_status::State;
use crate::api::types::service_spec::Mode;
use crate::api::types::update_config::UpdateOrder;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{ContainerSpec, Node, Service, Task, TaskSpec, TaskState};
use crate::services::testutil::format_states;
use crate::storage::{Action, AnyObject, EventBatch};

pub(crate) const AFFINITY: &str = "swarmmanager.volume-affinity";

/// A log index, which serves as the oracle's clock.
pub(crate) type Index = u64;

/// A spec of a service. It applies until the next one of that name, even after a removal.
pub(super) struct Revision {
    pub from: Index,
    pub time: Instant,
    pub service: Arc<Service>,
    /// The only node that met the constraints when an operator last changed them.
    pub pin: Option<String>,
    /// Whether this drops a pin whose update had not completed.
    pub undoes_pin: bool,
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

    /// Returns true if `mount` makes a task of this service stateful.
    pub(super) fn is_state(&self, mount: &VolumeMount) -> bool {
        let Some(replicas) = replicas(&self.service) else {
            return false;
        };
        mount.is_writable
            && match self.affinity() {
                None => replicas <= 1 || mount.is_per_slot,
                Some(label) => label != "none",
            }
    }

    pub(super) fn names_host(&self) -> bool {
        constraints(&self.service)
            .iter()
            .any(|constraint| constraint.starts_with("node.hostname=="))
    }

    pub(super) fn has_start_first(&self) -> bool {
        let spec = self.service.spec();
        [spec.update().order(), spec.rollback().order()].contains(&UpdateOrder::StartFirst)
    }
}

#[derive(Default)]
pub(crate) struct Facts {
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
    revisions: BTreeMap<String, Vec<Revision>>,
    /// By task ID, also for tasks that are gone.
    created: BTreeMap<String, Index>,
    /// When each node last stopped being down or removed.
    returned: BTreeMap<String, Index>,
    /// When each node was last removed.
    pub(super) removed: BTreeMap<String, Index>,
    pub(super) node_changed_at: BTreeMap<String, Instant>,
}

impl Facts {
    pub(super) fn created(&self, task: &Task) -> Index {
        self.created[&task.id]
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
        self.services
            .get(service_name(task))
            .is_some_and(|service| service.id == task.service_id)
            && self.tasks.values().any(|other| {
                share_slot(task, other) && is_wanted(other) && other.node_id.is_empty()
            })
    }

    fn is_lost(&self, node_id: &str) -> bool {
        self.nodes
            .get(node_id)
            .is_none_or(|node| node.status().state() == State::Down)
    }

    pub(super) fn observe(&mut self, batch: &EventBatch, trace: &mut Trace) {
        self.now = batch.index;
        for change in &batch.changes {
            match (&change.object, change.action) {
                (AnyObject::Node(node), Action::Remove) => {
                    self.nodes.remove(&node.id);
                    self.removed.insert(node.id.clone(), self.now);
                }
                (AnyObject::Node(node), _) => self.observe_node(node, trace),
                (AnyObject::Service(service), Action::Remove) => {
                    self.services.remove(&service.spec().annotations().name);
                }
                (AnyObject::Service(service), _) => self.observe_service(service, trace),
                (AnyObject::Task(task), Action::Remove) => {
                    trace.log(format_args!("  task {} deleted", task_name(task)));
                    self.tasks.remove(&task.id);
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
                    self.created.entry(task.id.clone()).or_insert(self.now);
                    self.tasks.insert(task.id.clone(), task.clone());
                    if task.status().state() == TaskState::Orphaned {
                        self.orphaned.insert(task.id.clone());
                    }
                }
                _ => {}
            }
        }
    }

    fn observe_node(&mut self, node: &Arc<Node>, trace: &mut Trace) {
        if self.is_lost(&node.id) {
            self.returned.insert(node.id.clone(), self.now);
        }
        self.node_changed_at.insert(node.id.clone(), Instant::now());
        let state = node.status().state();
        let old = self.nodes.insert(node.id.clone(), node.clone());
        if old.is_some_and(|old| old.status().state() != state) {
            trace.log(format_args!("  node {} {state:?}", node.id));
        }
    }

    fn observe_service(&mut self, service: &Arc<Service>, trace: &mut Trace) {
        let name = &service.spec().annotations().name;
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
        if old.as_ref().is_some_and(|old| old.spec == service.spec) {
            return;
        }
        let revisions = self.revisions.entry(name.clone()).or_default();
        let undoes_pin = old.as_ref().is_some_and(|old| {
            let state = old.update_status().state();
            let is_its_pin =
                |it: &Revision| it.pin.is_some() && constraints(&it.service) == constraints(old);
            matches!(state, UpdateState::Updating | UpdateState::Paused)
                && revisions.iter().any(is_its_pin)
                && constraints(old) != constraints(service)
        });
        let pin = if old.is_some_and(|old| constraints(&old) == constraints(service)) {
            revisions.last().and_then(|last| last.pin.clone())
        } else if is_automatic_rollback(service) || constraints(service).is_empty() {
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
        });
    }
}

pub(super) fn is_automatic_rollback(service: &Service) -> bool {
    let status = service.update_status();
    status.state() == UpdateState::RollbackStarted && !status.message.starts_with("manually")
}

/// Returns true if the service's image exists for the node's architecture.
pub(crate) fn has_platform(node: &Node, service: &Service) -> bool {
    let architecture = match node.description().platform().architecture.as_str() {
        "x86_64" => "amd64",
        "armv7l" => "arm",
        other => other,
    };
    let mut platforms = service.spec().task().placement().platforms.iter();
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

/// Returns true if the task runs the container that its service specifies, with any credential.
pub(crate) fn is_current(task: &Task, service: &Service) -> bool {
    let (actual, wanted) = (task.spec(), service.spec().task());
    let container = |spec: &TaskSpec| ContainerSpec {
        pull_options: None,
        ..spec.container().clone()
    };
    container(actual) == container(wanted) && actual.force_update == wanted.force_update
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

/// Evaluates the kinds of constraint that scripts use.
pub(crate) fn meets_constraints(node: &Node, service: &Service) -> bool {
    let value_of = |key: &str| match key {
        "node.id" => Some(node.id.as_str()),
        "node.hostname" => Some(node.description().hostname.as_str()),
        _ => {
            let label = key.strip_prefix("node.labels.")?;
            node.spec()
                .annotations()
                .labels
                .get(label)
                .map(String::as_str)
        }
    };
    constraints(service).iter().all(|constraint| {
        if let Some((key, value)) = constraint.split_once("!=") {
            return value_of(key) != Some(value);
        }
        constraint
            .split_once("==")
            .is_some_and(|(key, value)| value_of(key) == Some(value))
    })
}
