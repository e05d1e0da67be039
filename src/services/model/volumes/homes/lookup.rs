//! Where the data of a replica is, and where its tasks may therefore run.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Homes, Owner, User};
use crate::api::task;
use crate::api::types::{Node, Task};
use crate::services::model::volumes::class::Affinity;
use crate::services::model::volumes::copy::{DataCopy, home_of};
use crate::services::model::volumes::decision::{Decision, Facts, Home, Neighbor, decide};
use crate::services::model::volumes::maintenance::Key;
use crate::services::model::volumes::pin;
use crate::services::model::volumes::spec::Replica;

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
    /// the volume that holds them. A task that may choose its node keeps off these. Returns `None` if no
    /// other replica has those files, on a node or while it waits for one.
    pub(crate) fn taken_nodes(&self, task_id: &str) -> Option<(String, BTreeSet<String>)> {
        let (volume, others) = self.same_files(self.users.get(task_id)?)?;
        let mut others = others.peekable();
        others.peek()?;
        let node_ids = others.filter_map(|(_, other)| {
            let key = Key::new(volume, &other.replica.service, other.replica.slot);
            let home = self.entries.get(&key).and_then(|it| home_of(&it.copies));
            other
                .node_id
                .as_ref()
                .or(home.map(|it| &it.node_id))
                .cloned()
        });
        Some((volume.to_owned(), BTreeSet::from_iter(node_ids)))
    }

    /// Returns the volume with a task's database, and the tasks of other replicas that would have the
    /// same files on the same node. On a share, the node makes no difference.
    pub(super) fn same_files<'a>(
        &'a self,
        user: &'a User,
    ) -> Option<(&'a str, impl Iterator<Item = (&'a Arc<str>, &'a User)>)> {
        let database_of = |user: &'a User| {
            let policy = &self.owner_of(user)?.policy;
            let database = user.replica.database(policy)?;
            let is_local = user.replica.shared_files(policy).is_none();
            (is_local && user.replica.local_files(policy).is_some()).then_some(database)
        };
        let database = database_of(user)?;
        let files = database.files.as_ref()?;
        let first = (files.clone(), Arc::<str>::from(""));
        let same = self
            .databases
            .range(first..)
            .take_while(move |it| it.0 == *files);
        let others = same.filter_map(move |(_, id)| {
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

    pub(super) fn owner_of(&self, user: &User) -> Option<&Owner> {
        let owner = self.services.get(&user.replica.service);
        owner.filter(|owner| owner.id == user.service_id)
    }

    /// Gathers the inputs of a placement decision. Returns `None` if the service does not exist.
    pub(super) fn facts<'a>(&'a self, replica: &'a Replica) -> Option<Facts<'a>> {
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
}
