//! The events during a plan that its end state does not show, such as a short outage.
//!
//! The action *targets* the services that its requests write, and those with a task on its nodes.
//! It *involves* these, and any other service whose tasks then change, unless they were doing so anyway.
//! For example, the update of another stack may be under way. It continues in the copy and competes
//! for room, but the plan neither waits for it nor reports it as an effect of the action.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use tokio::time::Instant;

use super::baseline::Baseline;
use crate::api::admin::{HistoryRecord, PlanVerb};
use crate::api::release::{is_owned, owner_id};
use crate::api::task;
use crate::api::types::{Node, Service, Task};
use crate::services::model::history::Verb;
use crate::services::model::progress::is_refused;
use crate::storage::{Action, By, Change, EventBatch, ReadTx, StoreError};

/// A replica among those of one service.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum ReplicaKey {
    Slot(u64),
    /// The node ID of a global service's task.
    Node(String),
}

impl ReplicaKey {
    pub(super) fn of(task: &Task) -> ReplicaKey {
        match task.slot {
            0 => ReplicaKey::Node(task.node_id.clone()),
            slot => ReplicaKey::Slot(slot),
        }
    }
}

/// Returns true if a task answers requests. A job's task never does.
pub(super) fn serves(view: &ReadTx, task: &Task) -> Result<bool, StoreError> {
    Ok(task::is_serving(task)
        && task.job_iteration.is_none()
        && view.down_node_ids()?.binary_search(&task.node_id).is_err())
}

/// The trace of one service.
#[derive(Default)]
pub(super) struct ServiceTrace {
    /// Whether a client has sent its spec, changed or not, or has removed it.
    pub is_requested: bool,
    is_involved: bool,
    /// The IDs of the serving tasks of each replica that has any.
    serving: HashMap<ReplicaKey, BTreeSet<String>>,
    pub serving_before: u64,
    pub fewest_serving: u64,
    /// Whether a task that served has stopped doing so.
    pub has_stopped_task: bool,
    /// The number of a job's tasks that were created and have completed.
    pub completions: u64,
    pub has_run_command: bool,
    /// The last error of the allocator or the scheduler. A rollback removes the task that had it.
    pub last_refusal: Option<String>,
}

impl ServiceTrace {
    /// Returns the number of replicas that serve now.
    pub(super) fn serving(&self) -> u64 {
        self.serving.len() as u64
    }

    fn set_serving(&mut self, task: &Task, is_serving: bool) {
        let key = ReplicaKey::of(task);
        if is_serving {
            self.serving.entry(key).or_default().insert(task.id.clone());
        } else if let Some(ids) = self.serving.get_mut(&key) {
            self.has_stopped_task |= ids.remove(&task.id);
            if ids.is_empty() {
                self.serving.remove(&key);
            }
        }
        self.fewest_serving = self.fewest_serving.min(self.serving());
    }
}

pub(super) struct Journal {
    baseline: Arc<Baseline>,
    /// By service ID. A service is added when it first changes.
    traces: BTreeMap<String, ServiceTrace>,
    /// The changes of networks, secrets and configs, by kind and name.
    objects: BTreeMap<(String, String), PlanVerb>,
    has_client: bool,
    /// The time of the last change of an involved service, and that service's name.
    last_change: (Instant, String),
}

impl Journal {
    pub(super) fn new(baseline: Arc<Baseline>) -> Journal {
        Journal {
            baseline,
            traces: BTreeMap::new(),
            objects: BTreeMap::new(),
            has_client: true,
            last_change: (Instant::now(), String::new()),
        }
    }

    /// Notes that the client has sent its last request. Any later spec is an automatic rollback.
    pub(super) fn end_requests(&mut self) {
        self.has_client = false;
    }

    /// Involves the services that had a task on the node.
    pub(super) fn target_node(&mut self, node_id: &str) -> Result<(), StoreError> {
        let on_node = By::NodeId(node_id.to_owned());
        for task in self.baseline.view.find::<Task>(on_node)? {
            if task::is_runnable(&task) && !task.service_id.is_empty() {
                let id = owner_id(task.service_annotations()).unwrap_or(&task.service_id);
                self.trace(id)?.is_involved = true;
            }
        }
        Ok(())
    }

    /// Yields the involved services by ID.
    pub(super) fn involved(&self) -> impl Iterator<Item = (&String, &ServiceTrace)> {
        self.traces.iter().filter(|(_, trace)| trace.is_involved)
    }

    pub(super) fn objects(&self) -> &BTreeMap<(String, String), PlanVerb> {
        &self.objects
    }

    pub(super) fn last_change(&self) -> (Instant, String) {
        self.last_change.clone()
    }

    /// Notes one committed entry. `view` is the state right after it.
    pub(super) fn observe(&mut self, batch: &EventBatch, view: &ReadTx) -> Result<(), StoreError> {
        for change in &batch.changes {
            if let Some(task) = change.get::<Task>() {
                self.observe_task(change, task, view)?;
            } else if let Some(service) = change.get::<Service>() {
                self.observe_service(change, service)?;
            } else if let Some(node) = change.get::<Node>() {
                self.observe_node(node, view)?;
            } else if let (None, Some(stored)) = change.records::<HistoryRecord>() {
                self.observe_record(stored.record);
            }
        }
        Ok(())
    }

    /// Records the effect of a task's change in the trace of its service.
    fn observe_task(
        &mut self,
        change: &Change,
        task: &Task,
        view: &ReadTx,
    ) -> Result<(), StoreError> {
        if task.service_id.is_empty() {
            return Ok(());
        }

        // Count a completion once, and only for a task that was created during the plan.
        let has_completed = task::is_completed_job_task(task)
            && change
                .old::<Task>()
                .is_some_and(|old| !task::is_terminal(old))
            && self.baseline.view.get::<Task>(&task.id)?.is_none();

        // A release command runs as a job of its own, but is reported under the service that owns
        // it.
        let owner = owner_id(task.service_annotations());
        let trace = self.trace(owner.unwrap_or(&task.service_id))?;
        if owner.is_some() {
            trace.has_run_command |= has_completed;
        } else {
            trace.completions += u64::from(has_completed);
            trace.set_serving(task, change.action != Action::Remove && serves(view, task)?);
        }
        if is_refused(task) {
            trace.last_refusal = Some(task.status().err.clone());
        }

        if trace.is_involved {
            self.last_change = (Instant::now(), task.service_annotations().name.clone());
        }
        Ok(())
    }

    fn observe_service(&mut self, change: &Change, service: &Service) -> Result<(), StoreError> {
        if is_owned(service) {
            return Ok(());
        }

        let old = change.old::<Service>();
        let is_request =
            self.has_client && old.is_none_or(|old| old.spec_version != service.spec_version);

        let trace = self.trace(&service.id)?;
        trace.is_requested |= is_request;
        trace.is_involved |= is_request;
        if trace.is_involved {
            self.last_change = (Instant::now(), service.spec().annotations().name.clone());
        }
        Ok(())
    }

    fn observe_node(&mut self, node: &Node, view: &ReadTx) -> Result<(), StoreError> {
        if !task::is_down(node) {
            return Ok(());
        }

        for task in view.find::<Task>(By::NodeId(node.id.clone()))? {
            if let Some(trace) = self.traces.get_mut(&task.service_id) {
                trace.set_serving(&task, false);
            }
        }
        Ok(())
    }

    /// Follows the history, which shows a new version of a secret as one change of one name.
    fn observe_record(&mut self, record: HistoryRecord) {
        if record.name.is_empty()
            || !matches!(record.kind.as_str(), "network" | "secret" | "config")
        {
            return;
        }

        let verb = match Verb::of(&record) {
            Verb::Create => PlanVerb::Create,
            Verb::Update => PlanVerb::Update,
            Verb::Remove => PlanVerb::Remove,
            _ => return,
        };
        self.objects
            .entry((record.kind, record.name))
            .or_insert(verb);
    }

    /// Returns the trace of a service, which begins with its tasks in the baseline.
    fn trace(&mut self, service_id: &str) -> Result<&mut ServiceTrace, StoreError> {
        let entry = match self.traces.entry(service_id.to_owned()) {
            Entry::Occupied(entry) => return Ok(entry.into_mut()),
            Entry::Vacant(entry) => entry,
        };

        let mut trace = ServiceTrace {
            is_involved: !self.baseline.unsettled_ids.contains(service_id),
            ..ServiceTrace::default()
        };
        let before = &self.baseline.view;
        for task in before.find::<Task>(By::ServiceId(service_id.to_owned()))? {
            trace.set_serving(&task, serves(before, &task)?);
        }
        trace.serving_before = trace.serving();
        trace.fewest_serving = trace.serving();
        Ok(entry.insert(trace))
    }
}
