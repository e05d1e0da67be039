//! Reads of only those volume records that a report needs.
//!
//! The records of removed services are kept, up to [`UNUSED_MAX`](super::homes::UNUSED_MAX) of them,
//! so in an old cluster most records concern no task.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use super::class::enclosing;
use super::homes::Homes;
use super::spec::Replica;
use crate::api::admin::{LocalVolume, SharedDirectories, VolumePin};
use crate::api::naming::is_directory;
use crate::api::types::{Node, Service, Task};
use crate::api::{pair, release, task};
use crate::services::model::cluster::default_cluster;
use crate::services::model::remedy::NodeNames;
use crate::storage::{
    AnyObject, By, Derived, Keyed, Lookup, Query, ReadTx, RecordTable, Source as _, StoreError,
    Stored, Subject,
};

/// Number of a service's slots for which [`ByVolume`] expands the names of its volumes. A higher
/// slot is found through its volume record, once its task has started.
const INDEXED_SLOTS_MAX: u64 = 256;

/// An index of services by the volumes that their current or previous spec mounts, and by the files of
/// their databases. A service with `/srv/db` is also listed under `/srv/`.
pub(crate) struct ByVolume;

impl Keyed for ByVolume {
    type Object = Service;

    fn keys(service: &Service) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        let last_slot = task::replicas(service).clamp(1, INDEXED_SLOTS_MAX);
        for spec in [service.spec(), service.previous_spec()] {
            let mut previous = Vec::new();
            for slot in 0..=last_slot {
                let replica = Replica::of_spec(&service.id, spec, slot);
                let volumes = replica.as_ref().map(keys_of).unwrap_or_default();
                // Most names do not depend on the slot.
                if slot > 0 && volumes == previous {
                    break;
                }
                names.extend(volumes.iter().cloned());
                previous = volumes;
            }
        }
        names
    }
}

fn keys_of(replica: &Replica) -> Vec<String> {
    let database = replica.any_database().into_iter();
    let files = database.flat_map(|it| it.files.iter().chain(&it.shared_files));
    let directories = replica.writable.iter().filter(|name| is_directory(name));
    let parents = directories.flat_map(|name| Path::new(name).ancestors().skip(1));
    let names = replica.mounted().chain(files).cloned();
    names
        .chain(parents.map(|it| format!("{}/", it.display())))
        .collect()
}

/// A [`Homes`] that grows with the replicas that it is asked about. It reads each volume, service
/// and node at most once.
pub(crate) struct Loader<'a> {
    view: &'a ReadTx,
    homes: Homes,
    volumes: HashSet<String>,
    service_names: HashSet<String>,
    /// The names of the services whose records have all been read.
    with_former_homes: HashSet<String>,
    /// The ID and recorded hostname of each node that has been looked up.
    hosts: HashSet<(String, String)>,
}

impl<'a> Loader<'a> {
    pub(crate) fn new(view: &'a ReadTx) -> Loader<'a> {
        Loader {
            view,
            homes: Homes::default(),
            volumes: HashSet::new(),
            service_names: HashSet::new(),
            with_former_homes: HashSet::new(),
            hosts: HashSet::new(),
        }
    }

    /// Returns what has been loaded so far.
    pub(crate) fn homes(&self) -> &Homes {
        &self.homes
    }

    /// Loads all nodes and services, and the records that say where the data of those services is.
    pub(crate) fn read_in_use(view: &ReadTx) -> Result<Homes, StoreError> {
        let mut loader = Loader::new(view);
        loader.load_cluster()?;
        view.each::<Node>(By::All, |node| loader.homes.observe_node(node))?;

        for service in view.find::<Service>(By::All)? {
            let query = Query::volumes_of(&service.spec().annotations().name);
            view.each_record(query, |stored| {
                loader.homes.observe_volume(None, Some(stored))
            })?;
            loader.load_service(&service)?;

            // A scheduled job is also checked against the data of removed services.
            if task::schedule(&service).is_some()
                && let Some(replica) = Replica::of_service(&service, 0)
            {
                loader.load_for(&replica)?;
            }
        }
        Ok(loader.homes)
    }

    /// Loads all that [`Homes::decide_for`] reads for a replica.
    pub(crate) fn load_for(&mut self, replica: &Replica) -> Result<(), StoreError> {
        if self.service_names.is_empty() {
            self.load_cluster()?;
        }
        self.load_service_named(&replica.service)?;
        for volume in replica.mounted() {
            self.load_volume(volume)?;
        }

        // Its former homes may decide too, and so may the paths above and below its directories.
        if self.with_former_homes.insert(replica.service.clone()) {
            for stored in self
                .view
                .find_records(Query::volumes_of(&replica.service))?
            {
                for copy in stored
                    .record
                    .copies
                    .iter()
                    .filter(|it| it.service == replica.service)
                {
                    self.load_host(&copy.node_id, &copy.hostname)?;
                }
                self.homes.observe_volume(None, Some(stored));
            }
        }
        let policy = self.homes.policy_of(&replica.service).cloned();
        let follows_nested =
            |name: &&String| policy.as_ref().is_some_and(|it| it.follows_nested(name));
        for path in replica.volumes().filter(follows_nested) {
            for parent in enclosing(path) {
                self.load_volume(parent)?;
            }
            self.load_volume(&format!("{path}/"))?;
        }

        // A release command runs where the next revision of its service will.
        if let Some(owner) = release::owner_name(&replica.service)
            && let Some(owner) = self.view.find::<Service>(By::Name(owner.to_owned()))?.pop()
            && let Some(replica) = Replica::of_service(&owner, 1)
        {
            self.load_for(&replica)?;
        }
        Ok(())
    }

    /// Loads a node that has data. If it is down or removed, also loads the nodes with its hostname,
    /// since the host may have joined again.
    pub(crate) fn load_host(&mut self, node_id: &str, hostname: &str) -> Result<(), StoreError> {
        if !self.hosts.insert((node_id.to_owned(), hostname.to_owned())) {
            return Ok(());
        }
        if let Some(node) = self.view.get::<Node>(node_id)? {
            self.homes.observe_node(&node);
        }

        let hostname = match self.homes.nodes().get(node_id) {
            Some(node) if !task::is_down(node) => return Ok(()),
            Some(node) => node.description().hostname.clone(),
            None => hostname.to_owned(),
        };
        if hostname.is_empty() {
            return Ok(());
        }
        let homes = &mut self.homes;
        self.view
            .each::<Node>(By::Name(hostname), |node| homes.observe_node(node))
    }

    fn load_cluster(&mut self) -> Result<(), StoreError> {
        let cluster = default_cluster(self.view)?.unwrap_or_default();
        self.homes.observe_cluster(&cluster);
        Ok(())
    }

    /// Loads the records of a volume, and every service that has written to it or mounts it. A name
    /// that ends in a slash stands for all paths below it.
    fn load_volume(&mut self, name: &str) -> Result<(), StoreError> {
        if !self.volumes.insert(name.to_owned()) {
            return Ok(());
        }

        let query = if name.len() > 1 && name.ends_with('/') {
            Query::volumes_below(name)
        } else {
            Query::volumes_named(name)
        };
        for stored in self.view.find_records(query)? {
            for copy in &stored.record.copies {
                self.load_host(&copy.node_id, &copy.hostname)?;
                self.load_service_named(&copy.service)?;
            }
            self.homes.observe_volume(None, Some(stored));
        }
        for id in Lookup::<ByVolume>::read(self.view, |index| index.ids(name))? {
            if let Some(service) = self.view.get::<Service>(&id)? {
                self.load_service(&service)?;
            }
        }
        Ok(())
    }

    fn load_service_named(&mut self, name: &str) -> Result<(), StoreError> {
        if !self.service_names.contains(name)
            && let Some(service) = self.view.find::<Service>(By::Name(name.to_owned()))?.pop()
        {
            self.load_service(&service)?;
        }
        Ok(())
    }

    /// Loads a service and, if it has local volumes, its settings, its tasks and their nodes.
    fn load_service(&mut self, service: &Service) -> Result<(), StoreError> {
        let name = &service.spec().annotations().name;
        if !self.service_names.insert(name.clone()) || !self.homes.observe_service(service) {
            return Ok(());
        }

        if let Some(shared) = self.view.get_record::<SharedDirectories>(name)? {
            self.homes.observe_shared(shared);
        }
        if let Some(pin) = self.view.get_record::<VolumePin>(name)? {
            self.load_host(&pin.node_id, "")?;
            self.homes.observe_pin(pin);
        }

        let view = self.view;
        view.try_each(By::ServiceId(service.id.clone()), |task: Arc<Task>| {
            self.homes.observe_task(&task);
            if self.homes.tracks(&task.id) {
                self.load_host(&task.node_id, "")?;
            }
            Ok(())
        })
    }
}

/// The node ID and hostname under which a copy of a volume is recorded.
type Host = Arc<(String, String)>;

/// The hosts that the volume records name.
#[derive(Default)]
struct RecordedHosts {
    by_record: HashMap<String, Box<[Host]>>,
    /// The number of copies on each host.
    counts: BTreeMap<Host, usize>,
}

impl Derived for RecordedHosts {
    const SUBJECTS: &'static [Subject] = &[Subject::Records(RecordTable::LocalVolume)];

    fn observe(&mut self, _: Subject, id: &str, object: Option<&AnyObject>) {
        for host in self.by_record.remove(id).unwrap_or_default() {
            if let Some(count) = self.counts.remove(&host).filter(|count| *count > 1) {
                self.counts.insert(host, count - 1);
            }
        }

        let Some(stored) = object.and_then(Stored::<LocalVolume>::of) else {
            return;
        };
        let hosts = stored.record.copies.into_iter().map(|copy| {
            // Records share the key of the map, since thousands may name one host.
            let entry = self.counts.entry(Arc::new((copy.node_id, copy.hostname)));
            let host = Arc::clone(entry.key());
            *entry.or_default() += 1;
            host
        });
        self.by_record.insert(id.to_owned(), hosts.collect());
    }
}

/// Returns the words by which commands name the nodes. A name is ambiguous if a removed node that
/// still holds data had it too.
pub(crate) fn node_names(view: &ReadTx) -> Result<NodeNames, StoreError> {
    let stored = view.find::<Node>(By::All)?;
    let shown = stored.iter().filter(|node| pair::engine_id(node).is_none());
    let nodes: Vec<&Node> = shown.map(|node| &**node).collect();
    let ids: HashSet<&str> = nodes.iter().map(|node| node.id.as_str()).collect();

    RecordedHosts::read(view, |hosts| {
        let removed = hosts
            .counts
            .keys()
            .filter(|host| !ids.contains(host.0.as_str()));
        NodeNames::new(&nodes, removed.map(|host| host.1.as_str()))
    })
}
