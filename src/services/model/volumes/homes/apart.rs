//! The tasks that run apart from some data, for doctor and for the warnings of a deploy.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::{Entry, FOLLOWED_SLOTS_MAX, Homes, User};
use crate::api::naming::is_directory;
use crate::services::model::volumes::class::Affinity;
use crate::services::model::volumes::copy::{DataCopy, Role, Since};
use crate::services::model::volumes::decision::{Home, by_node};
use crate::services::model::volumes::spec::{Policy, Replica, Scale};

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
        if self.node_ids.contains(node_id)
            || left.is_some_and(|(copy, _)| !copy.is_left_on_request())
        {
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

impl Homes {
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
        let facts = self.facts(replica);
        let Some((facts, pin)) = facts
            .as_ref()
            .and_then(|it| Some((it, it.pin_to_follow()?)))
        else {
            return Vec::new();
        };

        let left = facts.copies.iter().filter_map(|(volume, copies)| {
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
            let copy = copies.get(1).filter(|copy| copy.role == Role::LeftByPin)?;
            let has_node = self.nodes.contains_key(&copy.node_id);
            has_node.then(|| Home::new(volume, copy))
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
                            copy.node_id != *node_id && copy.is_left_on_request() == by_pin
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
}
