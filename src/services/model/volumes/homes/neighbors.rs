//! The search for the other services that use a replica's volumes.

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound::{Excluded, Unbounded};

use super::{Entry, FOLLOWED_SLOTS_MAX, Homes, Owner};
use crate::api::naming::node_display_name;
use crate::api::{release, task};
use crate::services::model::volumes::class::{Affinity, enclosing, image_name};
use crate::services::model::volumes::copy::DataCopy;
use crate::services::model::volumes::decision::{
    Decision, Facts, Home, Neighbor, NeighborData, NeighborHome,
};
use crate::services::model::volumes::maintenance::Key;
use crate::services::model::volumes::spec::{Policy, Replica, Scale};
use crate::services::model::volumes::stored::SlotData;
use crate::services::model::workload::Workload;

/// The slot of a job's first task. Services count from 1, so a record in this slot is known to come
/// from a job even after the job's removal.
const FIRST_JOB_SLOT: u64 = 0;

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

impl Homes {
    /// Returns the uses of a replica's volumes by other services. For a service with one replica,
    /// the result also includes the service's own data in other slots.
    pub(super) fn neighbors(&self, facts: &Facts<'_>) -> Vec<Neighbor> {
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
                // Only a job waits for data to come. A new replica would find itself here.
                NeighborData::Pending => {
                    policy.scale == Scale::Job && (path == own || is_same_stack)
                }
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
    /// of a directory include the paths above and below it, and the volume that it lies in.
    fn overlapping<'a>(&'a self, volume: &'a str, policy: &Policy) -> BTreeSet<&'a str> {
        let mut names = BTreeSet::from([volume]);
        if !policy.follows_nested(volume) {
            return names;
        }
        names.extend(enclosing(volume));

        let below = format!("{volume}/");
        let written = self.writers.range((below.clone(), String::new())..);
        let written = written.map(|(name, _)| name.as_str());
        names.extend(written.take_while(|name| name.starts_with(&below)));
        let recorded = self.entries.range(Key::new(&below, "", 0)..);
        let recorded = recorded.map(|(key, _)| key.volume.as_str());
        names.extend(recorded.take_while(|name| name.starts_with(&below)));
        names
    }

    /// Returns the names of the services that use or have used a volume, without visiting each
    /// slot.
    fn services_using(&self, volume: &str) -> BTreeSet<&str> {
        let writers = self.writers.range((volume.to_owned(), String::new())..);
        let writers = writers.take_while(|(name, _)| name == volume);
        let mut services: BTreeSet<&str> = writers.map(|(_, service)| service.as_str()).collect();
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
                is_alike: writer.is_some_and(|it| it.read_only == facts.replica.read_only),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::service_spec::Mode;
    use crate::api::types::task_spec::Runtime;
    use crate::api::types::{ContainerSpec, Mount, ReplicatedService, Service, mount};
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
