//! An in-memory index of the volume records, and of the services and tasks that use them.
//!
//! The index gathers the inputs of [`decide`], and queues the maintenance that the records need. It
//! mirrors the store, except that it knows the scheduler's placements before they are committed.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound::{Excluded, Unbounded};
use std::path::Path;
use std::sync::Arc;

use super::class::{Affinity, Place, image_name};
use super::copy::{DataCopy, Since, home_of};
use super::decision::{
    Decision, Facts, Home, Neighbor, NeighborData, NeighborHome, by_node, decide,
};
use super::maintenance::{Key, MaintenanceOp, choose_evictions};
use super::spec::{Policy, Replica, Scale};
use super::stored::{self, SlotData};
use super::{pin, tasks};
use crate::api::admin::{LocalVolume, SharedDirectories, VolumePin};
use crate::api::naming::{is_directory, node_display_name};
use crate::api::pair;
use crate::api::release;
use crate::api::task::{self, RUNNING};
use crate::api::types::{Cluster, Node, Service, Task};
use crate::services::model::cluster::default_cluster;
use crate::services::model::facts::TaskFacts;
use crate::services::model::workload::Workload;
use crate::storage::{By, Change, Query, ReadTx, Source as _, StoreError, Stored};

/// Number of recorded volume locations that are kept although no service uses them. Garbage
/// collection runs in batches, so the number may be exceeded by a tenth.
pub(crate) const UNUSED_MAX: usize = if cfg!(test) { 100 } else { 100_000 };

/// Maximum number of runnable tasks in a slot: an old task and its replacement.
const TASKS_PER_SLOT_MAX: usize = 2;

/// Maximum number of another service's slots that are examined for a volume, lowest first.
const FOLLOWED_SLOTS_MAX: usize = 256;

/// The slot of a job's first task. Services count from 1, so a record in this slot is known to come
/// from a job even after the job's removal.
const FIRST_JOB_SLOT: u64 = 0;

/// An index of which nodes hold the data of local volumes, and which tasks mount them.
#[derive(Debug, Default)]
pub(crate) struct Homes {
    cluster: Arc<Cluster>,
    nodes: BTreeMap<String, Arc<Node>>,
    /// The hostname and ID of each node that is not down.
    hostnames: BTreeSet<(String, String)>,
    /// All services, by name.
    services: HashMap<String, Owner>,
    /// The names of the services whose replica 1 writes to a volume, by volume name. One-off
    /// commands are left out, since no task waits for them.
    writers: BTreeMap<String, BTreeSet<String>>,
    entries: BTreeMap<Key, Entry>,
    /// The service, slot and volume of each entry that has a home.
    by_replica: BTreeSet<(String, u64, String)>,
    /// The IDs of the runnable tasks that have a database, by the identity of its files on one node.
    databases: HashMap<String, BTreeSet<Arc<str>>>,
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

/// A cache of expanded volume names for one search, by service name and slot. Without the cache, a
/// service that shares 16 volumes would have all their name templates expanded 16 times.
#[derive(Default)]
struct Expansions<'a>(HashMap<(&'a str, u64), Option<Replica>>);

impl<'a> Expansions<'a> {
    /// Returns a service's replica in a slot, if that replica writes to the volume.
    fn writer(&mut self, owner: Option<&'a Owner>, slot: u64, volume: &str) -> Option<&Replica> {
        let service = owner?.service.as_deref()?;
        let entry = self
            .0
            .entry((service.spec().annotations().name.as_str(), slot));
        let replica = entry.or_insert_with(|| Replica::of_service(service, slot));
        replica.as_ref().filter(|replica| replica.writes(volume))
    }
}

/// The data that a running task has left on another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LeftData {
    pub task_id: String,
    pub service_id: String,
    pub slot: u64,
    /// The node on which the task runs.
    pub node_id: String,
    pub data: Home,
    /// Whether an operator asked for the move.
    pub by_pin: bool,
}

/// The data that a running task mounts read-only, and that is being written on another node.
#[derive(Debug)]
pub(crate) struct MissedData {
    pub data: Home,
    /// Whether a new task would be scheduled on the node with the data, if its constraints allow.
    pub is_followed: bool,
}

/// A running task that writes to a volume on the node that is recorded as having its data.
struct Writer<'a> {
    replica: &'a Replica,
    policy: &'a Policy,
    home: &'a DataCopy,
}

/// The running writers of one volume.
#[derive(Default)]
struct Writers<'a> {
    all: Vec<Writer<'a>>,
    node_ids: BTreeSet<&'a str>,
    /// The volume's stale copies on nodes that a writing task has moved away from, by node ID, each
    /// with the copy that the task uses now.
    left: HashMap<&'a str, (&'a DataCopy, &'a DataCopy)>,
}

impl Writers<'_> {
    /// Returns the data that a read-only task on the node cannot see, because it is written
    /// elsewhere. A writer counts only if it is in the reader's stack, writes to all the reader's
    /// volumes, or used to run on the reader's node. Any other may just happen to use the same
    /// volume name.
    fn missed_by(
        &self,
        volume: &str,
        reader: &Replica,
        policy: &Policy,
        node_id: &str,
    ) -> Option<MissedData> {
        let left = self.left.get(node_id);
        // If the writing task left this node without an operator asking for that, the reading task
        // has the better copy of the data, and it is the writer that gets reported.
        if self.node_ids.contains(node_id) || left.is_some_and(|(copy, _)| !copy.is_left_by_pin()) {
            return None;
        }

        let followed = self.all.iter().take(FOLLOWED_SLOTS_MAX).find(|writer| {
            let is_same_stack = policy.stack.is_some() && policy.stack == writer.policy.stack;
            let mut named = reader.volumes().filter(|name| !is_directory(name));
            is_same_stack || (!is_directory(volume) && named.all(|it| writer.replica.writes(it)))
        });
        let home = match followed {
            Some(writer) => writer.home,
            None => left?.1,
        };

        (home.service != reader.service).then(|| MissedData {
            data: Home::new(volume, home),
            is_followed: followed.is_some() && reader.local_writable(policy).next().is_none(),
        })
    }
}

/// The methods that load the volume index from the store, and update it from watch events.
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

        let volumes = replicas.iter().flat_map(Replica::mounted);
        let named = BTreeSet::from_iter(volumes).into_iter();
        let own = Query::volumes_of(&service.spec().annotations().name);
        for query in named.map(|name| Query::volumes_named(name)).chain([own]) {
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
            self.writers
                .entry(volume.clone())
                .or_default()
                .insert(name.clone());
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
        for volume in owner
            .first_replica
            .iter()
            .flat_map(|replica| &replica.writable)
        {
            if let Some(writers) = self.writers.get_mut(volume)
                && writers.remove(name)
                && writers.is_empty()
            {
                self.writers.remove(volume);
            }
        }
        Some(owner)
    }

    /// Applies a store change to the index. Returns true if it concerns a volume's location, or a
    /// service's recorded constraints or shared directories.
    pub(crate) fn observe_record(&mut self, change: &Change) -> bool {
        match change.records::<SharedDirectories>() {
            (_, Some(shared)) => self.observe_shared(shared.record),
            (Some(removed), None) => drop(self.shared_paths.remove(&removed.record.service)),
            (None, None) => return self.observe_pin_or_volume(change),
        }
        true
    }

    pub(super) fn observe_shared(&mut self, shared: SharedDirectories) {
        if let Some(owner) = self.services.get_mut(&shared.service) {
            owner.policy.shared_paths.clone_from(&shared.paths);
        }
        self.shared_paths.insert(shared.service, shared.paths);
    }

    fn observe_pin_or_volume(&mut self, change: &Change) -> bool {
        match (change.records::<VolumePin>(), change.records()) {
            ((_, Some(pin)), _) => self.observe_pin(pin.record),
            ((Some(removed), None), _) => drop(self.pins.remove(&removed.record.service)),
            (_, (None, None)) => return false,
            (_, (old, new)) => self.observe_volume(old.map(|old| old.record), new),
        }
        true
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
            self.databases
                .entry(files)
                .or_default()
                .insert(Arc::clone(&task_id));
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
        if let Some(files) = replica.any_database().and_then(|it| it.files.as_ref())
            && let Some(task_ids) = self.databases.get_mut(files)
            && task_ids.remove(task_id)
            && task_ids.is_empty()
        {
            self.databases.remove(files);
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

/// The methods that look up where volume data is, and where tasks may therefore run.
impl Homes {
    /// Decides where a task, or its replacement, may run.
    pub(crate) fn decide(&self, task: &Task) -> Decision {
        Replica::of_task(task).map_or(Decision::ANYWHERE, |replica| self.decide_for(&replica))
    }

    /// Decides where a task in the index may run. Returns `None` if its service was removed.
    pub(crate) fn decide_tracked(&self, task_id: &str) -> Option<Decision> {
        let Some(user) = self.users.get(task_id) else {
            return Some(Decision::ANYWHERE);
        };
        self.owner_of(user)?;
        Some(self.decide_for(&user.replica))
    }

    pub(crate) fn decide_for(&self, replica: &Replica) -> Decision {
        match self.facts(replica) {
            Some(facts) => decide(&facts, || self.neighbors(&facts)),
            None => Decision::ANYWHERE,
        }
    }

    /// Returns the nodes on which other services keep the data of a replica's volumes.
    pub(crate) fn foreign_homes(&self, replica: &Replica) -> Vec<Home> {
        let Some(facts) = self.facts(replica) else {
            return Vec::new();
        };
        let mut neighbors = self.neighbors(&facts);
        neighbors.retain(|neighbor| neighbor.service != replica.service);
        let homes = neighbors.iter().filter_map(Neighbor::home);
        homes.map(|it| it.home.clone()).collect()
    }

    /// Returns the nodes on which another replica has the files of a task's database, with the name of
    /// the volume that holds them. A task that may choose its node keeps off these.
    pub(crate) fn taken_nodes(&self, task_id: &str) -> Option<(String, BTreeSet<String>)> {
        let (volume, others) = self.same_files(self.users.get(task_id)?)?;
        let node_ids = others.filter_map(|(_, other)| {
            let key = Key::new(volume, &other.replica.service, other.replica.slot);
            let home = self.entries.get(&key).and_then(|it| home_of(&it.copies));
            other
                .node_id
                .as_ref()
                .or(home.map(|it| &it.node_id))
                .cloned()
        });
        Some((volume.to_owned(), BTreeSet::from_iter(node_ids))).filter(|(_, ids)| !ids.is_empty())
    }

    /// Returns the volume with a task's database, and the tasks of other replicas that would have the
    /// same files on the same node. On a share, the node makes no difference.
    fn same_files<'a>(
        &'a self,
        user: &'a User,
    ) -> Option<(&'a str, impl Iterator<Item = (&'a Arc<str>, &'a User)>)> {
        let database_of = |user: &'a User| {
            let policy = &self.owner_of(user)?.policy;
            let database = user.replica.database(policy)?;
            let is_local = user.replica.shared_files(policy).is_none();
            (is_local && database.place != Place::Managed).then_some(database)
        };
        let database = database_of(user)?;
        let task_ids = self.databases.get(database.files.as_ref()?)?;
        let others = task_ids.iter().filter_map(move |id| {
            let other = self.users.get(id)?;
            let is_own =
                (&other.service_id, other.replica.slot) == (&user.service_id, user.replica.slot);
            (!is_own && database_of(other).is_some()).then_some((id, other))
        });
        Some((&database.volume, others))
    }

    /// Returns the names of all volumes, mounted or not, in which a replica has a home on a node.
    pub(crate) fn volumes_on(&self, service: &str, slot: u64, node_id: &str) -> Vec<String> {
        let homes = self.homes_of(service, slot);
        let here = homes.filter(|(_, copy)| copy.node_id == node_id);
        here.map(|(volume, _)| volume.to_owned()).collect()
    }

    fn homes_of(&self, service: &str, slot: u64) -> impl Iterator<Item = (&str, &DataCopy)> {
        let from = self
            .by_replica
            .range((service.to_owned(), slot, String::new())..);
        let own = from.take_while(move |it| it.0 == service && it.1 == slot);
        own.filter_map(|(service, slot, volume)| {
            let entry = self.entries.get(&Key::new(volume, service, *slot))?;
            Some((volume.as_str(), home_of(&entry.copies)?))
        })
    }

    /// Returns the node with the data of a volume that a job mounts, if the job's constraints name
    /// another node and it therefore runs without that data.
    pub(crate) fn missed_by_job(&self, replica: &Replica) -> Option<Home> {
        let facts = self.facts(replica)?;
        let follows_data = facts.policy.affinity() != Affinity::None;
        if facts.policy.scale != Scale::Job || !follows_data || !replica.names_node() {
            return None;
        }

        // Several nodes can have data in a volume of this name. The job misses the data only if its
        // constraints exclude them all.
        let neighbors = self.neighbors(&facts);
        let homes = neighbors
            .iter()
            .filter_map(|it| Some((&it.volume, it.home()?)));
        let (missed, reachable): (Vec<_>, Vec<_>) = homes
            .filter(|(_, it)| it.is_current)
            .partition(|(_, it)| it.is_excluded);
        let mut missed = missed.into_iter();
        let (_, found) = missed.find(|(volume, _)| reachable.iter().all(|it| it.0 != *volume))?;
        Some(found.home.clone())
    }

    /// Returns the data that a replica leaves behind because its service was pinned to another node
    /// at `version`. The result is the same just before and just after the move.
    pub(crate) fn left_by_pin(&self, replica: &Replica, version: u64) -> Vec<Home> {
        let Some(Facts {
            copies,
            pin: Some(pin),
            ..
        }) = self.facts(replica)
        else {
            return Vec::new();
        };

        let left = copies.iter().filter_map(|(volume, copies)| {
            let copy = copies
                .iter()
                .find(|copy| copy.since <= Since::Version(version))?;
            let is_left = pin.since == version && !copy.is_hint() && copy.node_id != pin.node_id;
            is_left.then(|| Home::new(volume, copy))
        });
        left.collect()
    }

    /// Returns the node that had a replica's data before an operator moved the replica with a
    /// constraint, unless that node was removed.
    pub(crate) fn home_before_pin(&self, replica: &Replica) -> Option<Home> {
        let facts = self.facts(replica)?;
        facts.copies.iter().find_map(|(volume, copies)| {
            let copy = copies.get(1).filter(|copy| copy.is_left_by_pin())?;
            let has_node = self.nodes.contains_key(&copy.node_id);
            has_node.then(|| Home::new(volume, copy))
        })
    }

    /// Returns true if the node exists and fails the replica's constraints.
    pub(crate) fn excludes(&self, replica: &Replica, node_id: &str) -> bool {
        let node = self.nodes.get(node_id);
        node.is_some_and(|node| !pin::admits(&replica.constraints, node))
    }

    /// If the node with a volume's data is down or removed, returns a live node with the same
    /// hostname. It may be the same host, after it has joined again.
    pub(crate) fn successor_of(&self, home: &Home) -> Option<&Arc<Node>> {
        let old = self.nodes.get(&home.node_id);
        if old.is_some_and(|node| !task::is_down(node)) {
            return None;
        }

        let hostname = old.map_or(&home.hostname, |node| &node.description().hostname);
        let first = (hostname.clone(), String::new());
        let (found, id) = self.hostnames.range(first..).next()?;
        if hostname.is_empty() || found != hostname {
            return None;
        }
        self.nodes.get(id)
    }

    /// Returns where existing services keep their volume data, each with its service's affinity.
    pub(crate) fn current(&self) -> impl Iterator<Item = (&DataCopy, Affinity)> {
        self.entries.values().filter_map(|entry| {
            let home = home_of(&entry.copies)?;
            let policy = self.policy_of(&home.service)?;
            policy.is_recorded().then(|| (home, policy.affinity()))
        })
    }

    /// Returns the data that running tasks have left behind, each task's newest first.
    pub(crate) fn left_behind(&self) -> Vec<LeftData> {
        let mut left = Vec::new();
        for (task_id, user) in self.users.iter().filter(|(_, user)| user.is_started) {
            let (Some(node_id), Some(facts)) = (&user.node_id, self.facts(&user.replica)) else {
                continue;
            };
            // Skip jobs, which are meant to move along with the services whose volumes they mount.
            if facts.policy.scale == Scale::Job {
                continue;
            }

            // Report the moves that an operator has asked for separately from the others.
            for by_pin in [false, true] {
                let homes = facts.copies.iter().flat_map(|(volume, copies)| {
                    copies
                        .iter()
                        .skip(1)
                        .filter(move |copy| {
                            copy.node_id != *node_id && copy.is_left_by_pin() == by_pin
                        })
                        .map(move |copy| Home::new(volume, copy))
                });
                left.extend(by_node(homes).into_iter().map(|data| LeftData {
                    task_id: task_id.to_string(),
                    service_id: user.service_id.clone(),
                    slot: user.replica.slot,
                    node_id: node_id.clone(),
                    data,
                    by_pin,
                }));
            }
        }

        left.sort_by_cached_key(|left| {
            (left.data.service.clone(), left.slot, left.task_id.clone())
        });
        left
    }

    /// Returns, by service ID, the volumes that a running task mounts read-only while they are
    /// written on another node. That happens when the writer moves, since running readers stay.
    pub(crate) fn missed_by_readers(&self) -> BTreeMap<&str, MissedData> {
        let writers = self.running_writers();
        let mut missed = BTreeMap::new();
        for (key, entry) in &self.entries {
            let Some(of_volume) = writers.get(key.volume.as_str()) else {
                continue;
            };
            for (user, policy, node_id) in self.running_users(entry) {
                let replica = &user.replica;
                // Several replicas are meant to spread if they write to volumes of their own, or
                // only read a directory.
                if !replica.writes(&key.volume)
                    && policy.is_local(&key.volume)
                    && (policy.is_single() || (replica.is_reader() && !is_directory(&key.volume)))
                    && let Some(data) = of_volume.missed_by(&key.volume, replica, policy, node_id)
                {
                    missed.entry(user.service_id.as_str()).or_insert(data);
                }
            }
        }
        missed
    }

    /// Returns, by volume, the running tasks that write to it on the node recorded for their data.
    fn running_writers(&self) -> HashMap<&str, Writers<'_>> {
        let mut by_volume: HashMap<&str, Writers<'_>> = HashMap::new();
        for (key, entry) in &self.entries {
            let Some((home, older)) = entry.copies.split_first() else {
                continue;
            };
            let found = self.running_users(entry).find(|(user, _, node_id)| {
                !home.is_hint() && home.node_id == *node_id && user.replica.writes(&key.volume)
            });
            let Some((user, policy, node_id)) = found else {
                continue;
            };

            let writers = by_volume.entry(key.volume.as_str()).or_default();
            writers.all.push(Writer {
                replica: &user.replica,
                policy,
                home,
            });
            writers.node_ids.insert(node_id);
            for copy in older {
                writers.left.insert(copy.node_id.as_str(), (copy, home));
            }
        }
        by_volume
    }

    /// Returns one replica's started tasks that mount a volume, with their affinity settings and
    /// node ID. Leaves out jobs, global services, and services without volume affinity.
    fn running_users<'a>(
        &'a self,
        entry: &'a Entry,
    ) -> impl Iterator<Item = (&'a User, &'a Policy, &'a str)> {
        entry.task_ids.iter().filter_map(move |id| {
            let user = self.users.get(id).filter(|user| user.is_started)?;
            let policy = &self.owner_of(user)?.policy;
            let node_id = user.node_id.as_deref()?;
            (policy.is_recorded() && policy.scale != Scale::Job).then_some((user, policy, node_id))
        })
    }

    fn owner_of(&self, user: &User) -> Option<&Owner> {
        let owner = self.services.get(&user.replica.service);
        owner.filter(|owner| owner.id == user.service_id)
    }

    /// Gathers the inputs of a placement decision. Returns `None` if the service does not exist.
    fn facts<'a>(&'a self, replica: &'a Replica) -> Option<Facts<'a>> {
        let policy = self.policy_of(&replica.service)?;

        let mut copies = Vec::new();
        if policy.is_recorded() {
            for volume in replica.recorded(policy) {
                let key = Key::new(volume, &replica.service, replica.slot);
                if let Some(entry) = self.entries.get(&key)
                    && (replica.keeps(volume, policy) || home_of(&entry.copies).is_some())
                {
                    copies.push((volume.as_str(), Cow::Borrowed(entry.copies.as_slice())));
                }
            }
        }

        let former = self.homes_of(&replica.service, replica.slot);
        let former = former.filter(|(volume, _)| replica.written().all(|it| it != volume));
        let former = former
            .map(|(volume, copy)| (volume, copy.clone()))
            .collect();

        let pin = self.pins.get(&replica.service).filter(|pin| {
            let node = self.nodes.get(&pin.node_id);
            node.is_some_and(|node| pin::applies(pin, replica, node))
        });

        Some(Facts {
            replica,
            policy,
            copies,
            former,
            pin,
        })
    }

    /// Returns the uses of a replica's volumes by other services. For a service with one replica,
    /// the result also includes the service's own data in other slots.
    fn neighbors(&self, facts: &Facts<'_>) -> Vec<Neighbor> {
        let mut neighbors = Vec::new();
        let mut expansions = Expansions::default();
        let volumes = facts.replica.volumes();
        for own in volumes.filter(|name| facts.policy.is_local(name)) {
            let mut found = Vec::new();
            for volume in self.overlapping(own, facts.policy) {
                for service in self.services_using(volume) {
                    if service != facts.replica.service || facts.policy.is_single() {
                        let uses = self.uses_by(service, volume, own, facts, &mut expansions);
                        found.extend(uses.into_iter().map(|it| (volume, it)));
                    }
                }
            }
            neighbors.extend(self.closest(found, own, facts.policy));
        }
        neighbors
    }

    /// Chooses among the uses of the path `own` and of those above and below it, each with its path.
    ///
    /// The same path says the most, so a renamed database returns to `/srv/app/db` although a file
    /// manager has `/srv/app` on another node. Next comes the replica's own stack, and then a path below
    /// before one above. Another path is no reason to wait for a removed node, or for another stack.
    fn closest(&self, found: Vec<(&str, Neighbor)>, own: &str, policy: &Policy) -> Vec<Neighbor> {
        let distance = |path: &str, it: &Neighbor| {
            let is_same_stack = it.stack.is_some() && it.stack == policy.stack;
            let counts = match &it.data {
                NeighborData::Home(NeighborHome { home, .. }) | NeighborData::Filled(home) => {
                    path == own || self.nodes.contains_key(&home.node_id)
                }
                NeighborData::Pending => path == own || is_same_stack,
                NeighborData::Hint(_) => false,
            };
            let is_followed = is_same_stack || policy.scale == Scale::Job;
            (counts && is_followed).then_some((path != own, !is_same_stack, path.len() < own.len()))
        };
        let best = found
            .iter()
            .filter_map(|(path, it)| distance(path, it))
            .min();
        let is_kept = |(path, it): &(&str, Neighbor)| {
            *path == own || (best.is_some() && distance(path, it) == best)
        };
        found
            .into_iter()
            .filter(is_kept)
            .map(|(_, it)| it)
            .collect()
    }

    /// Returns the names that stand for the same data as `volume`. Within a stack, and for a job, those
    /// of a directory include the paths above and below it.
    fn overlapping<'a>(&'a self, volume: &'a str, policy: &Policy) -> BTreeSet<&'a str> {
        let mut names = BTreeSet::from([volume]);
        if !policy.follows_nested(volume) {
            return names;
        }
        names.extend(Path::new(volume).ancestors().filter_map(Path::to_str));
        names.remove("/");

        let below = format!("{volume}/");
        let written = self
            .writers
            .range(below.clone()..)
            .map(|(name, _)| name.as_str());
        names.extend(written.take_while(|name| name.starts_with(&below)));
        let recorded = self.entries.range(Key::new(&below, "", 0)..);
        let recorded = recorded.map(|(key, _)| key.volume.as_str());
        names.extend(recorded.take_while(|name| name.starts_with(&below)));
        names
    }

    /// Returns the names of the services that use or have used a volume, without visiting each
    /// slot.
    fn services_using(&self, volume: &str) -> BTreeSet<&str> {
        let writers = self.writers.get(volume).into_iter().flatten();
        let mut services: BTreeSet<&str> = writers.map(String::as_str).collect();
        let mut after = Key::new(volume, "", u64::MAX);
        while let Some((key, _)) = self.entries.range((Excluded(after), Unbounded)).next()
            && key.volume == volume
        {
            services.insert(&key.service);
            after = Key::new(volume, &key.service, u64::MAX);
        }
        services
    }

    /// Returns where `service` keeps the data of a volume. Only as many slots count as the service
    /// has replicas (at least one), in the order in which they would be filled. `own` is the name under
    /// which the replica being scheduled mounts that data.
    fn uses_by<'a>(
        &'a self,
        service: &str,
        volume: &str,
        own: &str,
        facts: &Facts<'_>,
        expansions: &mut Expansions<'a>,
    ) -> Vec<Neighbor> {
        let owner = self.services.get(service);
        if owner.is_some_and(|owner| !owner.policy.is_recorded() || !owner.policy.is_local(volume))
        {
            return Vec::new();
        }

        // Find the nodes on which the service's relevant replicas have the volume.
        let replicas = match owner.map(|owner| owner.policy.scale) {
            Some(Scale::Replicas(count)) => usize::try_from(count).unwrap_or(usize::MAX),
            _ => 0,
        };
        let entries = self.entries_to_follow(service, volume, facts);
        let mut copies: Vec<(u64, DataCopy)> = entries
            .iter()
            .filter_map(|(key, entry)| Some((key.slot, self.copy_to_follow(key, entry, facts)?)))
            .collect();
        copies.sort_by_key(|(slot, copy)| (SlotData::of(copy), *slot));
        copies.truncate(replicas.max(1));

        // If the new revision constrains its service to another node, the release command runs
        // there, and not on the node with the old data.
        if release::owner_name(&facts.replica.service) == Some(service)
            && let Some(replica) = owner.and_then(|owner| owner.first_replica.as_ref())
            && matches!(self.decide_for(replica), Decision::Pinned { .. })
        {
            return Vec::new();
        }

        let neighbor = |recorded_stack: &str, data| Neighbor {
            volume: own.to_owned(),
            service: service.to_owned(),
            stack: match owner {
                Some(owner) => owner.policy.stack.clone(),
                None => Some(recorded_stack.to_owned()).filter(|stack| !stack.is_empty()),
            },
            data,
        };
        let is_stateful =
            |replica: &Replica| owner.is_some_and(|owner| replica.is_stateful(&owner.policy));

        // The service has no data yet. Report whether it is going to, so that a job can wait.
        if copies.is_empty() {
            let slot = entries.first().map_or(1, |(key, _)| key.slot);
            // A release command must not wait for the data of a service that itself awaits a
            // release command. That service later starts on the node where its command ran.
            let follows_command = release::owner_name(&facts.replica.service).is_some()
                && owner
                    .and_then(|owner| owner.service.as_deref())
                    .is_some_and(|service| Workload::of(service).hold.is_some());
            let is_pending = replicas > 0
                && owner.is_some_and(|owner| !owner.policy.is_one_off)
                && !follows_command
                && expansions
                    .writer(owner, slot, volume)
                    .is_some_and(is_stateful);
            if is_pending {
                return vec![neighbor("", NeighborData::Pending)];
            }
            return Vec::new();
        }

        // Classify each location as a stateful service's data, a job's output, or a mere hint.
        let uses = copies.into_iter().map(|(slot, copy)| {
            let writer = expansions.writer(owner, slot, volume);
            let is_current = writer.is_some();
            let is_unbound = copy.is_hint()
                && (service == facts.replica.service || !writer.is_some_and(is_stateful));
            let is_job = owner.is_some_and(|owner| owner.policy.scale == Scale::Job);
            let is_one_off = service != facts.replica.service
                && owner.map_or(copy.is_one_off, |owner| owner.policy.is_one_off);
            if is_unbound || is_job || is_one_off {
                // One-off commands do not follow each other, or all runs of a pipeline would be
                // tied to the node of the first.
                let has_filled = if is_one_off {
                    !is_unbound && !facts.policy.is_one_off
                } else {
                    slot == FIRST_JOB_SLOT
                };
                let is_followed = has_filled && !self.excludes(facts.replica, &copy.node_id);
                let data = if is_followed {
                    NeighborData::Filled(Home::new(volume, &copy))
                } else {
                    NeighborData::Hint(copy.node_id.clone())
                };
                return neighbor(&copy.stack, data);
            }

            let node = self.nodes.get(&copy.node_id);
            let is_given_up = !is_current || replicas == 0;
            let is_offered = is_given_up || self.is_canary_of(facts, owner);

            let entry = self.entries.get(&Key::new(volume, service, slot));
            let copies = entry.into_iter().flat_map(|it| &it.copies);
            let left = copies.filter(|it| it.node_id != copy.node_id && !it.is_hint());

            let data = NeighborHome {
                home: Home::new(volume, &copy),
                since: copy.since,
                is_current,
                is_strict: owner.is_some_and(|it| it.policy.affinity() == Affinity::Require),
                is_offered: is_offered && volume == own && node.is_some(),
                is_excluded: service != facts.replica.service
                    && self.excludes(facts.replica, &copy.node_id),
                is_available: node.is_some_and(|node| {
                    !task::is_down_drained_or_removed(Some(node)) && !task::is_paused(node)
                }),
                left_node_ids: left.map(|it| it.node_id.clone()).collect(),
            };
            neighbor(&copy.stack, NeighborData::Home(data))
        });
        uses.collect()
    }

    /// Returns true if the replica being scheduled has the label `prefer` and the image of `other`, as a
    /// second version of a site has.
    fn is_canary_of(&self, facts: &Facts<'_>, other: Option<&Owner>) -> bool {
        fn image(owner: Option<&Owner>) -> Option<&str> {
            Some(image_name(
                owner?.service.as_ref()?.spec().task().container(),
            ))
        }
        facts.policy.label == Some(Affinity::Prefer)
            && image(other) == image(self.services.get(&facts.replica.service))
    }

    /// Returns the volume records of those replicas of `service` that the replica being scheduled
    /// may have to share a node with. Normally replica N pairs only with replica N. All replicas
    /// count if the one being scheduled is its service's only one or a job, or if it only reads and
    /// `service` has one replica, is a job or was removed.
    fn entries_to_follow(
        &self,
        service: &str,
        volume: &str,
        facts: &Facts<'_>,
    ) -> Vec<(&Key, &Entry)> {
        let key = |slot| Key::new(volume, service, slot);
        let is_sole = |policy: &Policy| policy.is_single() || policy.scale == Scale::Job;
        let has_one_writer = self
            .services
            .get(service)
            .is_none_or(|owner| is_sole(&owner.policy));

        if is_sole(facts.policy) || (has_one_writer && !facts.replica.writes(volume)) {
            let all = self.entries.range(key(0)..=key(u64::MAX));
            return all.take(FOLLOWED_SLOTS_MAX).collect();
        }
        self.entries
            .get_key_value(&key(facts.replica.slot))
            .into_iter()
            .collect()
    }

    /// Returns where a replica has a volume's data or, if its task has a node, is about to have it.
    /// Services that are scheduled at the same time thus land together. When a job is being
    /// scheduled, the recorded location takes precedence.
    fn copy_to_follow(&self, key: &Key, entry: &Entry, facts: &Facts<'_>) -> Option<DataCopy> {
        let recorded = entry.copies.first();
        let mut users = entry
            .task_ids
            .iter()
            .rev()
            .filter_map(|id| self.users.get(id));
        let Some(node) = users.find_map(|user| self.nodes.get(user.node_id.as_ref()?)) else {
            return recorded.cloned();
        };
        if recorded.is_some() && facts.policy.scale == Scale::Job {
            return recorded.cloned();
        }

        Some(DataCopy {
            service: key.service.clone(),
            node_id: node.id.clone(),
            hostname: node_display_name(node),
            ..recorded.cloned().unwrap_or_default()
        })
    }
}

/// The methods that work out which volume records must be added, repaired or garbage-collected.
impl Homes {
    pub(crate) fn needs_maintenance(&self) -> bool {
        !self.maintenance_ops.is_empty()
            || self.growth > UNUSED_MAX / 10
            || (self.has_new_copies && !self.prepared.is_empty())
    }

    pub(crate) fn take_maintenance(&mut self) -> Vec<MaintenanceOp> {
        let mut maintenance_ops: Vec<MaintenanceOp> = std::mem::take(&mut self.maintenance_ops)
            .into_iter()
            .collect();
        if self.growth > UNUSED_MAX / 10 {
            self.growth = 0;
            maintenance_ops.extend(self.evictions());
        }
        if std::mem::take(&mut self.has_new_copies) {
            let misplaced = self.prepared.iter().filter(|id| self.is_misplaced(id));
            maintenance_ops.extend(misplaced.cloned().map(MaintenanceOp::Replace));
        }
        maintenance_ops
    }

    fn is_misplaced(&self, task_id: &str) -> bool {
        self.users.get(task_id).is_some_and(|user| {
            let node_id = user.node_id.as_deref();
            node_id.is_some_and(|id| !self.decide_for(&user.replica).allows(id))
        })
    }

    /// Queues a write for each of these tasks that runs on a node which its volume records lack.
    fn check_recorded(&mut self, mut task_ids: Vec<Arc<str>>) {
        task_ids.retain(|id| {
            self.users
                .get(id)
                .is_some_and(|user| self.needs_adoption(user))
        });
        self.maintenance_ops
            .extend(task_ids.into_iter().map(MaintenanceOp::Adopt));
    }

    /// Queues the displacement of the higher slot, if a task of a database has a node on which another
    /// slot of its service has the same files. Two slots that both run already are left alone.
    fn check_crowding(&mut self, task_id: &str) {
        let Some((own_id, user)) = self.users.get_key_value(task_id) else {
            return;
        };
        let others = self
            .same_files(user)
            .into_iter()
            .flat_map(|(_, others)| others);
        let crowding = others.filter(|(_, other)| {
            (&other.service_id, &other.node_id) == (&user.service_id, &user.node_id)
                && !(other.is_started && user.is_started)
        });
        let higher: Vec<Arc<str>> = crowding
            .map(|(id, other)| {
                if other.replica.slot > user.replica.slot {
                    id
                } else {
                    own_id
                }
            })
            .cloned()
            .collect();
        self.maintenance_ops
            .extend(higher.into_iter().map(MaintenanceOp::Displace));
    }

    fn needs_adoption(&self, user: &User) -> bool {
        let (Some(node_id), Some(owner)) = (&user.node_id, self.owner_of(user)) else {
            return false;
        };
        let is_scaling_down = owner.policy.is_single() && owner.task_ids.len() > TASKS_PER_SLOT_MAX;
        user.is_started
            && owner.policy.is_recorded()
            && !is_scaling_down
            && self
                .facts(&user.replica)
                .is_some_and(|facts| !tasks::is_recorded(&facts, node_id))
    }

    /// Returns the deletions that bring the number of unused records within [`UNUSED_MAX`].
    fn evictions(&self) -> Vec<MaintenanceOp> {
        if self.entries.len() + self.pins.len() <= UNUSED_MAX {
            return Vec::new();
        }

        // Group the unused volume locations by stack. A service's recorded constraints are stale
        // once both the service and its volume locations are gone.
        let mut unused: BTreeMap<&str, Vec<(u64, &Key)>> = BTreeMap::new();
        let mut stale_pins: BTreeSet<&String> = self.pins.keys().collect();
        stale_pins.retain(|name| !self.services.contains_key(*name));
        for (key, entry) in &self.entries {
            stale_pins.remove(&key.service);
            let owner = self.services.get(&key.service);
            let service = owner.and_then(|owner| owner.service.as_deref());
            if let Some(copy) = entry.copies.first()
                && entry.task_ids.is_empty()
                && !service.is_some_and(|service| key.is_used_by(service))
            {
                unused
                    .entry(&copy.stack)
                    .or_default()
                    .push((entry.version, key));
            }
        }

        let entries = choose_evictions(unused, UNUSED_MAX)
            .into_iter()
            .map(MaintenanceOp::Evict);
        entries
            .chain(stale_pins.into_iter().cloned().map(MaintenanceOp::DropPin))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::service_spec::Mode;
    use crate::api::types::task_spec::Runtime;
    use crate::api::types::{ContainerSpec, Mount, ReplicatedService, mount};
    use crate::services::model::volumes::spec::EXPANDED_REPLICAS;

    /// Each pass of the scheduler decides for all pending tasks, so this cost delays every stack.
    #[test]
    fn decision_expands_each_neighbor_once() {
        let volume = |number: u8| Mount {
            r#type: mount::Type::Volume as i32,
            source: format!("data{number}"),
            ..Default::default()
        };
        let (mut homes, mut service) = (Homes::default(), Service::default());
        for name in ["a", "b", "c", "d"] {
            let spec = service.spec.get_or_insert_default();
            spec.annotations.get_or_insert_default().name = name.to_owned();
            spec.mode = Some(Mode::Replicated(ReplicatedService { replicas: 2 }));
            spec.task.get_or_insert_default().runtime = Some(Runtime::Container(ContainerSpec {
                mounts: (0..16).map(volume).collect(),
                ..Default::default()
            }));
            homes.observe_service(&service);
        }
        let replica = Replica::of_service(&service, 2).unwrap();
        EXPANDED_REPLICAS.set(0);
        assert_eq!(homes.decide_for(&replica), Decision::ANYWHERE);
        assert_eq!(EXPANDED_REPLICAS.get(), 3);
    }
}
