//! An in-memory index of the volume records, and of the services and tasks that use them.
//!
//! The index gathers the inputs of [`decide`](super::decision::decide), and queues the maintenance that
//! the records need. It mirrors the store, except that it knows the scheduler's placements before they
//! are committed. This file loads the index and keeps it current, and the others query it.

mod apart;
mod lookup;
mod neighbors;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

pub(crate) use apart::{LeftData, MissedData};

use super::class::{Affinity, enclosing};
use super::copy::{DataCopy, home_of};
use super::decision::{Home, by_node};
use super::maintenance::{Key, MaintenanceOp};
use super::spec::{Policy, Replica};
use super::{stored, tasks};
use crate::api::admin::{LocalVolume, SharedDirectories, VolumePin};
use crate::api::pair;
use crate::api::task::{self, RUNNING};
use crate::api::types::{Cluster, Node, Service, Task};
use crate::services::model::cluster::default_cluster;
use crate::services::model::facts::TaskFacts;
use crate::storage::{By, Change, Query, ReadTx, Source as _, StoreError, Stored};

/// Number of recorded volume locations that are kept although no service uses them. Garbage
/// collection runs in batches, so the number may be exceeded by a tenth.
pub(crate) const UNUSED_MAX: usize = if cfg!(test) { 100 } else { 100_000 };

/// Maximum number of runnable tasks in a slot: an old task and its replacement.
const TASKS_PER_SLOT_MAX: usize = 2;

/// Maximum number of another service's slots that are examined for a volume, lowest first.
const FOLLOWED_SLOTS_MAX: usize = 256;

/// An index of which nodes hold the data of local volumes, and which tasks mount them.
#[derive(Debug, Default)]
pub(crate) struct Homes {
    cluster: Arc<Cluster>,
    nodes: BTreeMap<String, Arc<Node>>,
    /// The hostname and ID of each node that is not down.
    hostnames: BTreeSet<(String, String)>,
    /// All services, by name.
    services: HashMap<String, Owner>,
    /// The name of each volume to which a service's replica 1 writes, with that service's name.
    /// One-off commands are left out, since no task waits for them.
    writers: BTreeSet<(String, String)>,
    entries: BTreeMap<Key, Entry>,
    /// The service, slot and volume of each entry that has a home.
    by_replica: BTreeSet<(String, u64, String)>,
    /// For each runnable task with a database, the identity of its files on one node and its ID.
    databases: BTreeSet<(String, Arc<str>)>,
    /// The recorded constraints with which operators move services to one node, by service name.
    pins: HashMap<String, VolumePin>,
    /// The directories that are on network storage, by service name.
    shared_paths: HashMap<String, Vec<String>>,
    /// The runnable tasks that mount local volumes, by ID.
    users: HashMap<Arc<str>, User>,
    /// The IDs of the tasks that must run beside another service's data (jobs and read-only users),
    /// have a node, and have not been told to start.
    prepared: BTreeSet<Arc<str>>,
    /// Whether a volume's location has changed since the nodes of unstarted tasks were last
    /// checked.
    has_new_copies: bool,
    maintenance_ops: BTreeSet<MaintenanceOp>,
    /// The number of volume records added, and of constraint records written, since the last
    /// garbage collection.
    growth: usize,
}

/// A service, with its volume settings and those of its tasks that mount local volumes.
#[derive(Debug)]
struct Owner {
    id: String,
    policy: Policy,
    /// The service object, kept only if its current or previous spec has local volumes.
    service: Option<Box<Service>>,
    first_replica: Option<Replica>,
    task_ids: BTreeSet<Arc<str>>,
}

/// A service's use of a volume in one slot.
#[derive(Debug, Default)]
struct Entry {
    /// The nodes that have a copy of the volume's data, the current one first.
    copies: Vec<DataCopy>,
    /// The raft log index at which the volume's recorded locations last changed.
    version: u64,
    task_ids: Vec<Arc<str>>,
}

/// A task that mounts local volumes.
#[derive(Debug)]
struct User {
    service_id: String,
    replica: Replica,
    node_id: Option<String>,
    is_started: bool,
    /// The reason for waiting that was last written to the task's status.
    reported: Option<String>,
}

impl Homes {
    /// Reads all records, nodes and services, and the tasks of the services with local volumes.
    pub(crate) fn read(view: &ReadTx) -> Result<Homes, StoreError> {
        let mut homes = Homes::read_records(view)?;
        view.each::<Node>(By::All, |node| homes.observe_node(node))?;

        let mut service_ids = Vec::new();
        view.each::<Service>(By::All, |service| {
            if homes.observe_service(service) {
                service_ids.push(service.id.clone());
            }
        })?;
        for id in service_ids {
            view.each::<Task>(By::ServiceId(id), |task| homes.observe_task(task))?;
        }
        Ok(homes)
    }

    pub(crate) fn nodes(&self) -> &BTreeMap<String, Arc<Node>> {
        &self.nodes
    }

    /// Loads the cluster's settings and the volume records, but no nodes, services or tasks.
    pub(crate) fn read_records(view: &ReadTx) -> Result<Homes, StoreError> {
        let mut homes = Homes::default();
        homes.observe_cluster(&default_cluster(view)?.unwrap_or_default());
        view.each_record(Query::all(), |stored| {
            homes.observe_volume(None, Some(stored))
        })?;
        view.each_record(Query::all(), |stored| homes.observe_pin(stored.record))?;
        view.each_record(Query::all(), |stored| homes.observe_shared(stored.record))?;
        Ok(homes)
    }

    /// Loads only the part of the volume index that is needed to place these replicas, without
    /// tasks.
    pub(crate) fn read_for(
        view: &ReadTx,
        service: &Service,
        replicas: &[Replica],
    ) -> Result<Homes, StoreError> {
        let mut homes = Homes::default();
        homes.observe_cluster(&default_cluster(view)?.unwrap_or_default());

        let mut queries = vec![Query::volumes_of(&service.spec().annotations().name)];
        let policy = homes.policy(service);
        for name in BTreeSet::from_iter(replicas.iter().flat_map(Replica::mounted)) {
            queries.push(Query::volumes_named(name));
            if policy.follows_nested(name) {
                queries.extend(enclosing(name).map(Query::volumes_named));
                queries.push(Query::volumes_below(&format!("{name}/")));
            }
        }
        for query in queries {
            view.each_record(query, |stored| homes.observe_volume(None, Some(stored)))?;
        }
        if let Some(pin) = view.get_record::<VolumePin>(&service.spec().annotations().name)? {
            homes.observe_pin(pin);
        }

        // Load every service that has written to the same volumes, since the replicas may have to
        // run beside its data.
        let users = homes.entries.keys().map(|key| key.service.clone());
        let own_name = service.spec().annotations().name.clone();
        for name in users.chain([own_name]).collect::<BTreeSet<_>>() {
            if let Some(shared) = view.get_record::<SharedDirectories>(&name)? {
                homes.observe_shared(shared);
            }
            for other in view.find::<Service>(By::Name(name))? {
                homes.observe_service(&other);
            }
        }
        homes.observe_service(service);

        view.each::<Node>(By::All, |node| homes.observe_node(node))?;
        Ok(homes)
    }

    /// Updates the cluster's settings. Returns true if the default affinity has changed.
    pub(crate) fn observe_cluster(&mut self, cluster: &Arc<Cluster>) -> bool {
        let default = Affinity::of_cluster(cluster);
        let has_changed = default != Affinity::of_cluster(&self.cluster);
        self.cluster = Arc::clone(cluster);
        if has_changed {
            for owner in self.services.values_mut() {
                owner.policy.cluster_default = default;
            }
            self.check_recorded(self.users.keys().cloned().collect());
        }
        has_changed
    }

    pub(crate) fn observe_node(&mut self, node: &Arc<Node>) {
        self.remove_node(&node.id);
        if pair::engine_id(node).is_some() {
            return;
        }
        if !task::is_down(node) {
            let hostname = node.description().hostname.clone();
            self.hostnames.insert((hostname, node.id.clone()));
        }
        self.nodes.insert(node.id.clone(), Arc::clone(node));
    }

    pub(crate) fn remove_node(&mut self, id: &str) {
        if let Some(node) = self.nodes.remove(id) {
            let hostname = node.description().hostname.clone();
            self.hostnames.remove(&(hostname, node.id.clone()));
        }
    }

    /// Adds or updates a service. Returns true if the service has local volumes, or had them in its
    /// previous spec.
    pub(crate) fn observe_service(&mut self, service: &Service) -> bool {
        let name = &service.spec().annotations().name;
        let old = self.take_owner(name).filter(|old| old.id == service.id);
        let policy = self.policy(service);
        let has_new_policy = old.as_ref().is_some_and(|old| old.policy != policy);

        let first_replica = Replica::of_service(service, 1);
        let lasting = first_replica.iter().filter(|_| !policy.is_one_off);
        for volume in lasting.flat_map(|replica| &replica.writable) {
            self.writers.insert((volume.clone(), name.clone()));
        }

        let has_volumes = first_replica.is_some()
            || Replica::of_spec(&service.id, service.previous_spec(), 1).is_some();
        let owner = Owner {
            id: service.id.clone(),
            policy,
            service: has_volumes.then(|| Box::new(service.clone())),
            first_replica,
            task_ids: old.map(|old| old.task_ids).unwrap_or_default(),
        };

        // A new policy can make running tasks stateful, and their nodes must then be recorded.
        let mut affected = Vec::new();
        if has_new_policy {
            affected.extend(owner.task_ids.iter().cloned());
        }
        self.services.insert(name.clone(), owner);
        self.check_recorded(affected);
        has_volumes
    }

    /// Returns the volume settings of a service.
    pub(crate) fn policy(&self, service: &Service) -> Policy {
        let shared = self.shared_paths.get(&service.spec().annotations().name);
        let shared = shared.cloned().unwrap_or_default();
        Policy::new(service.spec(), &self.cluster, shared)
    }

    pub(super) fn policy_of(&self, service: &str) -> Option<&Policy> {
        Some(&self.services.get(service)?.policy)
    }

    pub(crate) fn remove_service(&mut self, service: &Service) {
        self.take_owner(&service.spec().annotations().name);
    }

    fn take_owner(&mut self, name: &str) -> Option<Owner> {
        let owner = self.services.remove(name)?;
        for volume in owner.first_replica.iter().flat_map(|it| &it.writable) {
            self.writers.remove(&(volume.clone(), name.to_owned()));
        }
        Some(owner)
    }

    /// Applies a store change to the index. Returns true if it concerns a volume's location, or a
    /// service's recorded constraints or shared directories.
    pub(crate) fn observe_record(&mut self, change: &Change) -> bool {
        let shared = change.records::<SharedDirectories>();
        match (shared, change.records::<VolumePin>(), change.records()) {
            ((_, Some(new)), _, _) => self.observe_shared(new.record),
            ((Some(old), None), _, _) => drop(self.shared_paths.remove(&old.record.service)),
            (_, (_, Some(new)), _) => self.observe_pin(new.record),
            (_, (Some(old), None), _) => drop(self.pins.remove(&old.record.service)),
            (_, _, (None, None)) => return false,
            (_, _, (old, new)) => self.observe_volume(old.map(|old| old.record), new),
        }
        true
    }

    pub(super) fn observe_shared(&mut self, shared: SharedDirectories) {
        if let Some(owner) = self.services.get_mut(&shared.service) {
            owner.policy.shared_paths.clone_from(&shared.paths);
        }
        self.shared_paths.insert(shared.service, shared.paths);
    }

    pub(super) fn observe_pin(&mut self, pin: VolumePin) {
        self.growth += 1;
        self.pins.insert(pin.service.clone(), pin);
    }

    pub(super) fn observe_volume(
        &mut self,
        old: Option<LocalVolume>,
        new: Option<Stored<LocalVolume>>,
    ) {
        let version = new.as_ref().map_or(0, |new| new.version);

        // Split the volume's locations by service. A service that is only in the old record gets an
        // empty list, which clears its locations in the index.
        let mut changes: BTreeMap<Key, Vec<DataCopy>> = BTreeMap::new();
        if let Some(old) = old {
            for service in stored::services(&old) {
                changes.insert(Key::new(&old.name, service, old.slot), Vec::new());
            }
        }
        if let Some(new) = new {
            let LocalVolume { name, slot, copies } = new.record;
            for copy in copies {
                changes
                    .entry(Key::new(&name, &copy.service, slot))
                    .or_default()
                    .push(copy.into());
            }
            if !new.is_indexed {
                self.maintenance_ops
                    .insert(MaintenanceOp::Upgrade { volume: name, slot });
            }
        }

        for (key, copies) in changes {
            let entry = self.entries.entry(key.clone()).or_default();
            if entry.copies != copies {
                self.growth += usize::from(entry.copies.is_empty());
                self.has_new_copies = true;
                let replica = (key.service.clone(), key.slot, key.volume.clone());
                if home_of(&copies).is_some() {
                    self.by_replica.insert(replica);
                } else {
                    self.by_replica.remove(&replica);
                }
                entry.copies = copies;
                // Save memory: most volumes are on one node, and stay in the index long after their
                // service is gone.
                entry.copies.shrink_to_fit();
                entry.version = version;
            }
            if entry.copies.is_empty() && entry.task_ids.is_empty() {
                self.entries.remove(&key);
            }
        }
    }

    pub(crate) fn observe_task(&mut self, task: &Task) {
        if !task::is_runnable(task)
            || task::observed_state(task) > RUNNING
            || TaskFacts::is_released(task)
        {
            return self.forget(&task.id);
        }
        if !self.tracks(&task.id) {
            self.track(task);
        }

        // An event without a node may predate an uncommitted placement, and must not erase it.
        if let Some(user) = self.users.get_mut(task.id.as_str())
            && task::is_placed(task)
            && !user.is_started
        {
            user.node_id = Some(task.node_id.clone());
            user.is_started = tasks::is_started(task);

            // Watch unstarted tasks that were placed beside another service's data, in case that
            // data moves. Any other task is checked against its own volume records when it starts.
            let is_follower = task.job_iteration.is_some() || user.replica.is_reader();
            if user.is_started {
                self.prepared.remove(task.id.as_str());
            } else if is_follower {
                self.prepared.insert(task.id.as_str().into());
            }

            self.check_recorded(vec![task.id.as_str().into()]);
            self.check_crowding(&task.id);
        }
    }

    fn track(&mut self, task: &Task) {
        let Some(replica) = Replica::of_task(task) else {
            return;
        };

        let task_id: Arc<str> = task.id.as_str().into();
        for volume in replica.volumes() {
            let key = Key::new(volume, &replica.service, replica.slot);
            self.entries
                .entry(key)
                .or_default()
                .task_ids
                .push(Arc::clone(&task_id));
        }
        if let Some(owner) = self.services.get_mut(&replica.service) {
            owner.task_ids.insert(Arc::clone(&task_id));
        }
        if let Some(files) = replica.any_database().and_then(|it| it.files.clone()) {
            self.databases.insert((files, Arc::clone(&task_id)));
        }

        let user = User {
            service_id: task.service_id.clone(),
            replica,
            node_id: None,
            is_started: false,
            reported: None,
        };
        self.users.insert(task_id, user);
    }

    /// Stops tracking a task. Rechecks the remaining tasks of its slot or service, whose nodes may
    /// now have to be recorded, as after a scale-down to one replica.
    pub(crate) fn forget(&mut self, task_id: &str) {
        let Some(User { replica, .. }) = self.users.remove(task_id) else {
            return;
        };
        self.prepared.remove(task_id);
        if let Some(files) = replica.any_database().and_then(|it| it.files.clone()) {
            self.databases.remove(&(files, Arc::from(task_id)));
        }

        let mut survivors = Vec::new();
        for volume in replica.volumes() {
            let key = Key::new(volume, &replica.service, replica.slot);
            if let Some(entry) = self.entries.get_mut(&key) {
                entry.task_ids.retain(|id| &**id != task_id);
                survivors.extend(entry.task_ids.iter().take(TASKS_PER_SLOT_MAX).cloned());
                if entry.copies.is_empty() && entry.task_ids.is_empty() {
                    self.entries.remove(&key);
                }
            }
        }

        if let Some(owner) = self.services.get_mut(&replica.service) {
            owner.task_ids.remove(task_id);
            if owner.task_ids.len() <= TASKS_PER_SLOT_MAX {
                survivors.extend(owner.task_ids.iter().cloned());
            }
        }

        self.check_recorded(survivors);
    }

    pub(crate) fn tracks(&self, task_id: &str) -> bool {
        self.users.contains_key(task_id)
    }

    /// Notes a placement that the scheduler has not committed yet. Returns the data that the task
    /// leaves behind on other nodes.
    pub(crate) fn place(&mut self, task_id: &str, node_id: &str) -> Vec<Home> {
        let Some(user) = self.users.get_mut(task_id) else {
            return Vec::new();
        };
        user.node_id = Some(node_id.to_owned());

        let facts = self
            .users
            .get(task_id)
            .and_then(|user| self.facts(&user.replica));
        let homes = facts.iter().flat_map(|facts| facts.homes());
        let left = homes.filter(|(_, copy)| copy.node_id != node_id);
        by_node(left.map(|(volume, copy)| Home::new(volume, copy)))
    }

    /// Remembers why a task cannot run on the node with its data. Returns true if that has changed.
    pub(crate) fn report(&mut self, task_id: &str, reason: Option<String>) -> bool {
        let Some(user) = self.users.get_mut(task_id) else {
            return false;
        };
        let has_changed = user.reported != reason;
        user.reported = reason;
        has_changed
    }
}
