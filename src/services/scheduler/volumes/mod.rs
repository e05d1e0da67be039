//! Volume affinity: a replica returns to the node that holds its local volumes.
//!
//! When a task runs, its node is recorded for each of its volumes and its slot. The task's *home*
//! is the node where its own service last used such a volume or else, so that services which share
//! a volume land together, where another one did or has just been placed. Records outlive services,
//! as volumes do. No data is ever copied.
//!
//! Recording is level-triggered: a running task restores its record after a release, and seeds it
//! in a cluster that had none. Edits take effect in the model at once, and are stored after a pass.

pub mod spec;
pub(crate) mod stored;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::nodes::{NodeIndex, Nodes};
use super::requirements::{Filter, Requirements};
use crate::api::admin::{LocalVolume, VolumeCopy};
use crate::api::naming::node_display_name;
use crate::api::task::{self, RUNNING};
use crate::api::types::{Annotations, Node, Resource, Task};
use crate::services::records;
use crate::storage::StoreObject as _;
use spec::{Affinity, local_volumes};
use stored::{Edit, VolumeSlot, Write};

/// Number of records above which the oldest that no task uses are dropped, until a tenth is free.
pub(crate) const RECORDS_MAX: usize = if cfg!(test) { 10 } else { 100_000 };

/// The key of the cluster's default among the IDs of services.
pub(super) const CLUSTER: &str = "";

/// The scheduler's model of volume records and of the tasks that use them.
#[derive(Debug, Default)]
pub(crate) struct Volumes {
    /// The explicit settings, by service ID or [`CLUSTER`].
    affinities: HashMap<String, Affinity>,
    /// The copies of each record, and the log index at which they were last stored.
    records: HashMap<VolumeSlot, (Vec<VolumeCopy>, u64)>,
    /// The runnable tasks that have local volumes, by ID.
    tasks: HashMap<Arc<str>, User>,
    /// The IDs of those tasks, by volume.
    users: HashMap<VolumeSlot, BTreeSet<Arc<str>>>,
    /// The edits that are not stored yet.
    writes: Vec<Write>,
    /// Whether records may name a removed node or exceed [`RECORDS_MAX`].
    pub needs_sweep: bool,
}

/// A task that has local volumes.
#[derive(Debug, Clone, Default)]
struct User {
    service_id: String,
    volumes: Vec<VolumeSlot>,
    /// The service's name and the task's node, which is empty until the task is placed.
    copy: VolumeCopy,
    is_running: bool,
    /// The reason for waiting that was last written to the task's status.
    reported: Option<String>,
}

/// The name of a task's volume, and a node that holds it.
pub(super) type Home<'a> = (&'a str, NodeIndex, &'a Arc<Node>);

impl Volumes {
    /// Notes the affinity of a service or of [`CLUSTER`]. Returns true if it has changed.
    pub(super) fn observe_labels(&mut self, id: &str, annotations: &Annotations) -> bool {
        let new = Affinity::of(annotations);
        let old = match new {
            Some(affinity) => self.affinities.insert(id.to_owned(), affinity),
            None => self.affinities.remove(id),
        };
        if old != new {
            let users = self.tasks.values();
            let affected = users.filter(|user| id == CLUSTER || id == user.service_id);
            self.record(affected.cloned().collect());
        }
        old != new
    }

    pub(super) fn remove_service(&mut self, id: &str) {
        self.affinities.remove(id);
    }

    /// Notes a stored or removed resource. Returns true if it is a volume's record.
    pub(super) fn observe_record(&mut self, resource: &Resource, is_removed: bool) -> bool {
        let Some(LocalVolume { name, slot, copies }) = records::read(resource) else {
            return false;
        };
        let volume = (name, slot);
        if is_removed {
            self.records.remove(&volume);
            self.record(self.users_of(&volume).cloned().collect());
        } else {
            self.records.insert(volume, (copies, resource.version()));
            self.needs_sweep |= self.records.len() > RECORDS_MAX;
        }
        true
    }

    pub(super) fn observe_task(&mut self, task: &Task) {
        if !task::is_runnable(task) || task::is_terminal(task) {
            return self.forget(&task.id);
        }
        if !self.tracks(&task.id) {
            for name in local_volumes(task) {
                let (task_id, volume) = (Arc::<str>::from(task.id.as_str()), (name, task.slot));
                let user = self.tasks.entry(task_id.clone()).or_default();
                user.service_id.clone_from(&task.service_id);
                user.copy.service = task.service_annotations().name.clone();
                user.volumes.push(volume.clone());
                self.users.entry(volume).or_default().insert(task_id);
            }
        }
        // An event that predates a tentative placement has no node.
        if let Some(user) = self.tasks.get_mut(task.id.as_str())
            && !task.node_id.is_empty()
        {
            user.copy.node_id.clone_from(&task.node_id);
            user.is_running = task::observed_state(task) == RUNNING;
            let user = user.clone();
            self.record(vec![user]);
        }
    }

    /// Stops tracking a task. If its slot has a second task, as in a start-first update, that one
    /// has the current copy from now on.
    pub(super) fn forget(&mut self, task_id: &str) {
        let Some(user) = self.tasks.remove(task_id) else {
            return;
        };
        for volume in &user.volumes {
            if let Some(users) = self.users.get_mut(volume)
                && users.remove(task_id)
                && users.is_empty()
            {
                self.users.remove(volume);
            }
            let others = self.users_of(volume);
            let in_slot = others.filter(|other| other.service_id == user.service_id);
            self.record(in_slot.cloned().collect());
        }
    }

    pub(super) fn tracks(&self, task_id: &str) -> bool {
        self.tasks.contains_key(task_id)
    }

    /// Returns the only node that may take a task now, or `None` if any node may.
    ///
    /// With [`Affinity::Prefer`], a task also waits for an obstacle that is about to end: a node
    /// that is neither ready nor down, as after a leader change, or ports and resources that a
    /// stopping task still holds, as its own predecessor does in a stop-first update.
    pub(super) fn home<'a>(
        &'a self,
        task_id: &str,
        requirements: &Requirements,
        nodes: &'a Nodes,
    ) -> Option<Home<'a>> {
        let user = self.tasks.get(task_id)?;
        self.homes(user, nodes).find(|&(_, index, node)| {
            let is_closed = task::is_down(node) || task::is_drained(node) || task::is_paused(node);
            match requirements.run_filters(nodes, index, &user.service_id) {
                _ if self.affinity(user) == Affinity::Require => true,
                Some((_, Some(Filter::Ready))) => !is_closed,
                Some((info, Some(Filter::Resource | Filter::HostPort))) => info.has_stopping_task(),
                other => matches!(other, Some((_, None))),
            }
        })
    }

    /// Notes a tentative placement. Returns a note for the task's status if it leaves its home.
    pub(super) fn place(&mut self, task_id: &str, node_id: &str, nodes: &Nodes) -> Option<String> {
        let home = self.homes(self.tasks.get(task_id)?, nodes).next();
        let left = home.filter(|(_, _, node)| node.id != node_id);
        let note = left.map(|(volume, _, node)| {
            let node = node_display_name(node);
            format!("left the data of volume {volume} on node {node}")
        });
        self.tasks.get_mut(task_id)?.copy.node_id = node_id.to_owned();
        note
    }

    /// Notes why a task waits for its home, if it does. Returns true if the reason has changed.
    pub(super) fn report(&mut self, task_id: &str, reason: Option<String>) -> bool {
        let user = self.tasks.get_mut(task_id);
        user.is_some_and(|user| std::mem::replace(&mut user.reported, reason) != user.reported)
    }

    pub(super) fn has_writes(&self) -> bool {
        self.needs_sweep || !self.writes.is_empty()
    }

    /// Returns the edits to store, including those for removed nodes and excess records.
    pub(super) fn take_writes(&mut self, nodes: &Nodes) -> Vec<Write> {
        if std::mem::take(&mut self.needs_sweep) {
            let is_removed = |id: &str| nodes.find(id).and_then(|at| nodes.rank_of(at)).is_none();
            let mut unused = Vec::new();
            for (volume, (copies, version)) in &self.records {
                for copy in copies.iter().filter(|copy| is_removed(&copy.node_id)) {
                    let edit = Edit::RemoveNode(copy.node_id.clone());
                    self.writes.push(Write(volume.clone(), edit));
                }
                if self.records.len() > RECORDS_MAX && !self.users.contains_key(volume) {
                    unused.push((*version, volume));
                }
            }
            unused.sort_unstable();
            unused.truncate(self.records.len().saturating_sub(RECORDS_MAX / 10 * 9));
            for (_, volume) in unused {
                self.writes.push(Write(volume.clone(), Edit::Release));
            }
        }
        std::mem::take(&mut self.writes)
    }

    /// Yields the known nodes that hold or are about to hold the task's volumes, best first.
    fn homes<'a>(&'a self, user: &'a User, nodes: &'a Nodes) -> impl Iterator<Item = Home<'a>> {
        let has_affinity = self.affinity(user) != Affinity::None;
        let volumes = user.volumes.iter().filter(move |_| has_affinity);
        let recorded = volumes.clone().filter_map(move |volume| {
            let (copies, _) = self.records.get(volume)?;
            let own = copies.iter().find(|copy| copy.service == user.copy.service);
            Some((volume, own.or(copies.first())?))
        });
        let users = move |volume: &'a VolumeSlot| {
            self.users_of(volume).map(move |user| (volume, &user.copy))
        };
        let placed = volumes.flat_map(users);
        recorded.chain(placed).filter_map(move |(volume, copy)| {
            let index = nodes.find(&copy.node_id)?;
            Some((volume.0.as_str(), index, nodes.node_and_info(index)?.0))
        })
    }

    fn users_of<'a>(&'a self, volume: &VolumeSlot) -> impl Iterator<Item = &'a User> + use<'a> {
        let task_ids = self.users.get(volume).into_iter().flatten();
        task_ids.filter_map(move |id| self.tasks.get(id))
    }

    fn affinity(&self, user: &User) -> Affinity {
        let own = self.affinities.get(&user.service_id);
        let affinity = own.or(self.affinities.get(CLUSTER));
        affinity.copied().unwrap_or_default()
    }

    /// Records the nodes of those tasks that are running.
    fn record(&mut self, mut users: Vec<User>) {
        users.retain(|user| user.is_running && self.affinity(user) != Affinity::None);
        for user in users {
            let edit = Edit::Use(user.copy);
            for volume in user.volumes {
                let (copies, _) = self.records.entry(volume.clone()).or_default();
                let edited = edit.apply(copies.clone());
                if std::mem::replace(copies, edited) != *copies {
                    self.writes.push(Write(volume, edit.clone()));
                }
            }
        }
    }
}
