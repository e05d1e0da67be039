//! The replicas and the data that must move together.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::refusal::{MoveError, Refusal};
use crate::api::admin::{LocalVolume, MovedData, MovedReplica};
use crate::api::naming::is_directory;
use crate::api::types::{Service, Task};
use crate::api::{release, task};
use crate::services::model::remedy::{NodeRef, Remedy};
use crate::services::model::volumes::class::DataUse;
use crate::services::model::volumes::class::names::{Scope, depends_on_node};
use crate::services::model::volumes::copy::home_of;
use crate::services::model::volumes::moves::Mounted;
use crate::services::model::volumes::spec::names_node;
use crate::services::model::volumes::stored;
use crate::storage::{By, Query, Source, StoreError};

/// Maximum number of replicas, and of volumes and directories, in one move. One transaction changes them all.
const ITEMS_MAX: usize = 64;

/// A replica on the source node.
pub(super) struct Member {
    pub replica: MovedReplica,
    pub service: Arc<Service>,
    /// Its tasks that have not been told to stop.
    pub tasks: Vec<Arc<Task>>,
    /// The mounts of its spec, and of those tasks, which may have an earlier one.
    pub mounts: Vec<Mounted>,
}

impl Member {
    fn read(source: &impl Source, service: Arc<Service>, slot: u64) -> Result<Member, StoreError> {
        let mut tasks = source.find::<Task>(By::Slot {
            service_id: service.id.clone(),
            slot,
        })?;
        tasks.retain(|it| task::is_runnable(it));

        let policy = stored::policy(source, &service)?;
        let scope = Scope::of_service(&service, slot);
        let mut mounts = Mounted::of_spec(scope, service.spec().task(), &policy);
        mounts.extend(tasks.iter().flat_map(|it| Mounted::of_task(it, &policy)));

        let replica = MovedReplica {
            service: scope.service.name.clone(),
            slot,
        };
        Ok(Member {
            replica,
            service,
            tasks,
            mounts,
        })
    }

    /// Returns the node of each home in the replica's mounts, with its hostname.
    pub(super) fn homes(
        &self,
        source: &impl Source,
    ) -> Result<BTreeMap<String, String>, StoreError> {
        let mut homes = BTreeMap::new();
        for mount in self.mounts.iter().filter(|it| it.is_written) {
            let volume = stored::get(source, &mount.name, self.replica.slot)?;
            if let Some(home) = home_of(&stored::copies_of(&volume, &self.replica.service)) {
                homes.insert(home.node_id.clone(), home.hostname.clone());
            }
        }
        Ok(homes)
    }

    /// Returns the node that has the replica's data.
    pub(super) fn home(&self, source: &impl Source) -> Result<NodeRef, MoveError> {
        let mut homes = self.homes(source)?;
        let (id, name) = homes.pop_first().ok_or(Refusal::NoHome)?;
        if !homes.is_empty() {
            return Err(Refusal::SeveralHomes(self.replica.service.clone()).into());
        }
        Ok(NodeRef { id, name })
    }
}

/// Finds a replica by its number or, if that is 0, the only one of its service.
pub(super) fn find_replica(
    source: &impl Source,
    name: &str,
    mut slot: u64,
) -> Result<Member, MoveError> {
    let service = source.find::<Service>(By::Name(name.to_owned()))?.pop();
    let service = service.ok_or_else(|| Refusal::NoService(name.to_owned()))?;
    if !task::is_replicated(&service) {
        return Err(Refusal::NotReplicated.into());
    }

    if slot == 0 {
        if task::replicas(&service) > 1 {
            return Err(Refusal::NoSlot(name.to_owned()).into());
        }
        // After a scale-down, the only replica may have any number.
        let tasks = source.find::<Task>(By::ServiceId(service.id.clone()))?;
        let running = tasks.iter().find(|it| task::is_runnable(it));
        let with_data = stored::slots_with_data(source, &service)?;
        let next = with_data.iter().min_by_key(|(_, data)| **data);
        slot = running
            .map(|it| it.slot)
            .or(next.map(|it| *it.0))
            .unwrap_or(1);
    }

    let member = Member::read(source, service, slot)?;
    check_mounts(&member)?;
    Ok(member)
}

/// Returns the records of a volume, or of a directory and the paths below it.
pub(super) fn records_within(
    source: &impl Source,
    name: &str,
) -> Result<Vec<LocalVolume>, StoreError> {
    let mut found = source.find_records(Query::volumes_named(name))?;
    if is_directory(name) {
        found.extend(source.find_records(Query::volumes_below(&format!("{name}/")))?);
    }
    Ok(found.into_iter().map(|stored| stored.record).collect())
}

/// Refuses a replica whose next task would not find the copy.
fn check_mounts(member: &Member) -> Result<(), MoveError> {
    let service = &member.service;
    if let Some(target) = DataUse::of(service.spec()).anonymous_database() {
        let remedy = Remedy::name_volume(service, target);
        return Err(Refusal::Anonymous(member.replica.service.clone(), remedy).into());
    }
    let mut local = member.mounts.iter().filter(|it| it.is_local);
    match local.find(|it| depends_on_node(&it.name)) {
        Some(mount) => Err(Refusal::NameByNode(mount.name.clone()).into()),
        None => Ok(()),
    }
}

/// A replica, those that share data with it on its node, those that share data with them, and so on.
#[derive(Default)]
pub(super) struct Group {
    /// The first is the replica that the operator has named.
    pub members: Vec<Member>,
    /// Sorted by name.
    pub data: Vec<MovedData>,
    /// The mounts of the jobs that will follow the data.
    job_mounts: Vec<Mounted>,
}

impl Group {
    /// Finds the group of `first`, whose home is `node_id`. `stopped` has the replicas that this move has
    /// stopped already, since a reader has then neither a task nor a home on that node.
    pub(super) fn of(
        source: &impl Source,
        first: Member,
        node_id: &str,
        stopped: &[MovedReplica],
    ) -> Result<Group, MoveError> {
        let mut residents =
            BTreeSet::from_iter(stopped.iter().map(|it| (it.service.clone(), it.slot)));
        for task in source.find::<Task>(By::NodeId(node_id.to_owned()))? {
            if task::is_runnable(&task) && !task.spec().container().mounts.is_empty() {
                residents.insert((task.service_annotations().name.clone(), task.slot));
            }
        }
        let users = users(source, first.replica.slot)?;

        let mut group = Group::default();
        let mut seen = BTreeSet::from([(first.replica.service.clone(), first.replica.slot)]);
        let mut joining = vec![first];
        let mut others = Vec::new();
        while !joining.is_empty() {
            for member in joining {
                check_mounts(&member)?;
                for mount in member.mounts.iter().filter(|it| it.is_local) {
                    residents.extend(group.add(source, mount, mount.is_written, node_id)?);
                }
                group.members.push(member);
            }
            group.check_size()?;

            // After a drain or a stop, only the home of its own data shows where a reader belongs.
            for (service, _) in users
                .iter()
                .filter(|(_, mounts)| group.is_shared_by(mounts))
            {
                let name = &service.spec().annotations().name;
                for volume in stored::of_service(source, name)? {
                    if home_of(&stored::copies_of(&volume, name))
                        .is_some_and(|it| it.node_id == node_id)
                    {
                        residents.insert((name.clone(), volume.slot));
                    }
                }
            }

            for (name, slot) in std::mem::take(&mut residents) {
                if seen.insert((name.clone(), slot))
                    && let Some(service) = source.find::<Service>(By::Name(name))?.pop()
                    && task::is_replicated(&service)
                    && !DataUse::of(service.spec()).is_command()
                {
                    others.push(Member::read(source, service, slot)?);
                }
            }
            (joining, others) = others
                .into_iter()
                .partition(|it| group.is_shared_by(&it.mounts));
        }

        group.add_jobs(source, users, node_id)?;
        group.check_size()?;
        group.data.sort_by(|a, b| a.name.cmp(&b.name));
        group.members[1..].sort_by_key(|it| it.replica.name());
        Ok(group)
    }

    fn is_shared_by(&self, mounts: &[Mounted]) -> bool {
        mounts
            .iter()
            .any(|it| self.data.iter().any(|data| it.shares(data)))
    }

    fn check_size(&self) -> Result<(), MoveError> {
        match self.members.len().max(self.data.len()) {
            count if count > ITEMS_MAX => Err(Refusal::TooMany(count, ITEMS_MAX).into()),
            _ => Ok(()),
        }
    }

    /// Adds the data of a mount. Returns the replicas that have a home in it on the node.
    fn add(
        &mut self,
        source: &impl Source,
        mount: &Mounted,
        is_written: bool,
        node_id: &str,
    ) -> Result<Vec<(String, u64)>, StoreError> {
        let mut owners = Vec::new();
        if let Some(known) = self.data.iter_mut().find(|it| it.name == mount.name) {
            known.is_written |= is_written;
            known.has_device |= mount.has_device;
            return Ok(owners);
        }

        let mut data = MovedData {
            name: mount.name.clone(),
            is_written,
            has_device: mount.has_device,
            ..Default::default()
        };
        for volume in records_within(source, &mount.name)? {
            for copy in volume
                .copies
                .iter()
                .filter(|it| it.is_home() && it.node_id == node_id)
            {
                data.has_home |= volume.name == mount.name;
                owners.push((copy.service.clone(), volume.slot));
            }
        }
        self.data.push(data);
        Ok(owners)
    }

    /// Adds the output of the jobs that will run again and follow the data, such as a directory of dumps. It
    /// is copied unless the target has its own, or a service that stays writes to it too.
    fn add_jobs(
        &mut self,
        source: &impl Source,
        users: Vec<User>,
        node_id: &str,
    ) -> Result<(), StoreError> {
        let follows = |(service, mounts): &User| {
            (task::schedule(service).is_some() || release::is_owned(service))
                && !task::is_global(service)
                && !names_node(service.spec().task())
                && self.is_shared_by(mounts)
        };
        let (jobs, others): (Vec<_>, Vec<_>) = users.into_iter().partition(follows);
        let staying = others.iter().filter(|(service, _)| !task::is_job(service));
        let written = staying
            .flat_map(|(_, mounts)| mounts)
            .filter(|it| it.is_written);
        let written = BTreeSet::from_iter(written.map(|it| &it.name));

        for mut mount in jobs.into_iter().flat_map(|(_, mounts)| mounts) {
            let is_listed = self.data.iter().any(|it| it.name == mount.name);
            mount.is_local &=
                is_listed || !(written.contains(&mount.name) || depends_on_node(&mount.name));
            if mount.is_local {
                self.add(source, &mount, false, node_id)?;
            }
            self.job_mounts.push(mount);
        }
        Ok(())
    }

    /// Iterates over the mounts of the replicas, and of the jobs that follow them.
    pub(super) fn mounts(&self) -> impl Iterator<Item = &Mounted> {
        self.members
            .iter()
            .flat_map(|it| &it.mounts)
            .chain(&self.job_mounts)
    }
}

/// A service, with the mounts of one of its slots.
type User = (Arc<Service>, Vec<Mounted>);

/// Returns all services that have mounts, with those of a slot. No index lists a service under each path
/// that overlaps with its own, so this reads all services.
fn users(source: &impl Source, slot: u64) -> Result<Vec<User>, StoreError> {
    let mut users = Vec::new();
    for service in source.find::<Service>(By::All)? {
        if !service.spec().task().container().mounts.is_empty() {
            let scope = Scope::of_service(&service, if task::is_job(&service) { 0 } else { slot });
            let mounts = Mounted::of_spec(
                scope,
                service.spec().task(),
                &stored::policy(source, &service)?,
            );
            users.push((service, mounts));
        }
    }
    Ok(users)
}
