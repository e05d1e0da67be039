//! The choice of cluster volumes for a task, and the scheduler's index of the volumes in use.
//!
//! Each cluster mount of a task is a [`Claim`], which names either one volume or a group of
//! volumes. The task fits a node only if [`Reservations::choose`] finds a volume for every claim
//! there.
//!
//! A task is a [`User`] of its volumes from the moment that the scheduler places the task, even
//! before that is committed. Otherwise two tasks of one pass could get the same unshared volume.
//! The use lasts until the task has stopped, because a database that was only told to stop may
//! still write. A new leader rebuilds the volumes and their users from the store.
//!
//! # The rules
//!
//! The examples use a service `db` whose replicas mount `group:disks`. Two rules give the
//! candidates:
//!
//! 1. **A replica that [owns](owners) a volume of the group gets no other.** If `db.1` has written
//!    to `disk-a`, which is still attached to a dead node, then `db.1` waits. On the free `disk-b`,
//!    the database would start empty.
//! 2. **An owned volume is kept for its owner,** unless the volume can be shared or the claim names
//!    it directly. So `db.2` cannot take `disk-a` while `db.1` restarts.
//!
//! A candidate must then pass three checks on the node:
//!
//! 3. **The volume's availability, topology and access mode allow the mount,** as [`check`]
//!    decides. The task's earlier claims count as users, so two mounts of the group get two
//!    unshared volumes. A predecessor that stops first does not count, or an update of `db.1` would
//!    wait for itself.
//! 4. **An unused volume is first detached from a node where its tasks keep failing.** While
//!    `disk-a` is attached to a node that cannot mount it, no other node qualifies, so every
//!    restart of `db.1` would return there. Only the current leader remembers such nodes.
//! 5. **The node stays within the driver's limit,** because the attach would fail otherwise. With a
//!    limit of 16, a node that has 16 of the driver's volumes can only serve further mounts of
//!    those.
//!
//! The last two rules choose among the results:
//!
//! 6. **The volume with the fewest users wins,** which spreads four replicas evenly over two shared
//!    volumes. A tie goes to a volume without an owner, then to a volume that the node need not
//!    attach, and then to the lowest ID, so that every leader makes the same choice.
//! 7. **If all candidates fail, we report the most useful refusal** ([`Cause::rank_in_group`]). If
//!    `disk-a` is in use and `disk-b` could not be created, the operator needs to hear about
//!    `disk-b`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ptr;
use std::sync::Arc;

use super::claims::{Cause, Claim, Obstacle, Refusal, User, check};
use super::owners::{self, Member};
use super::state;
use crate::api::admin::ClusterVolumeState;
use crate::api::types::volume_access_mode::Sharing;
use crate::api::types::{Node, NodeCsiInfo, Task, Volume, VolumeAttachment};
use crate::services::model::csi::full_name;
use crate::storage::{By, ReadTx, Source as _, StoreError};

/// An in-memory index of the cluster volumes and their users.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reservations {
    /// The volumes by ID.
    volumes: HashMap<Arc<str>, Entry>,
    /// Volume IDs by name in lower case, as in the store.
    by_name: HashMap<String, Arc<str>>,
    by_group: Index,
    by_owner: Index,
    /// The volumes that have a publish status or a user on a node, by node ID.
    by_node: Index,
    /// The volumes that a task uses, by task ID.
    by_task: Index,
    has_changed: bool,
}

/// A map from a key to a set of volume IDs. Empty sets are not stored.
#[derive(Debug, Clone, Default)]
struct Index(HashMap<String, BTreeSet<Arc<str>>>);

impl Index {
    fn get(&self, key: &str) -> &BTreeSet<Arc<str>> {
        static EMPTY: BTreeSet<Arc<str>> = BTreeSet::new();
        self.0.get(key).unwrap_or(&EMPTY)
    }

    fn insert(&mut self, key: &str, id: &str) {
        self.0.entry(key.to_owned()).or_default().insert(id.into());
    }

    fn remove(&mut self, key: &str, id: &str) {
        if let Some(ids) = self.0.get_mut(key) {
            ids.remove(id);
            if ids.is_empty() {
                self.0.remove(key);
            }
        }
    }
}

/// The scheduler's cached state of a cluster volume: its object, its owner and the tasks using it.
#[derive(Debug, Clone, Default)]
struct Entry {
    volume: Arc<Volume>,
    /// The tasks that use the volume, by task ID.
    users: BTreeMap<Arc<str>, User>,
    /// The error of the last attempt to create the volume.
    error: String,
    /// The replica that owns the volume, such as `db.1`. Empty if there is none.
    owner: String,
    /// The path at which the owner last mounted the volume.
    owner_target: String,
    /// The IDs of the nodes on which the volume's tasks keep failing. They are excluded until the
    /// volume has been detached from them (rule 4).
    faulty_nodes: BTreeSet<Arc<str>>,
}

impl Entry {
    fn has_user_on(&self, node_id: &str) -> bool {
        self.users.values().any(|user| &*user.node_id == node_id)
    }

    fn obstacle(&self, refusal: Refusal<'_>) -> Obstacle {
        Obstacle::new(&self.volume, refusal, &self.error)
    }
}

impl Reservations {
    /// Loads all cluster volumes from the store. The caller adds the tasks that use them
    /// afterwards.
    pub(crate) fn read(view: &ReadTx) -> Result<Reservations, StoreError> {
        let mut reservations = Reservations::default();
        for volume in view.find::<Volume>(By::All)? {
            reservations.observe_volume(&volume);
            reservations.observe_record(&volume.id, view.record_or_default(&*volume.id)?);
        }
        Ok(reservations)
    }

    /// Returns true if a volume or its use has changed since the flag was last reset, so that tasks
    /// which wait for a volume may now be schedulable.
    pub(crate) fn has_changed(&self) -> bool {
        self.has_changed
    }

    /// Returns whether a volume or its use has changed since the last call.
    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Adds or updates a volume.
    pub(crate) fn observe_volume(&mut self, volume: &Arc<Volume>) {
        let id = volume.id.as_str();
        // Neither the name nor the group of a volume can change.
        if !self.volumes.contains_key(id) {
            let name = volume.spec().annotations().name.to_lowercase();
            self.by_name.insert(name, id.into());
            self.by_group.insert(&volume.spec().group, id);
        }

        let entry = self.volumes.entry(id.into()).or_default();
        let old = std::mem::replace(&mut entry.volume, Arc::clone(volume));
        let published = published_nodes(volume);
        entry
            .faulty_nodes
            .retain(|node_id| published.contains(&**node_id));
        for node_id in published_nodes(&old).symmetric_difference(&published) {
            self.reindex(id, node_id);
        }
        self.has_changed = true;
    }

    /// Removes a volume, if it is known.
    pub(crate) fn remove_volume(&mut self, id: &str) {
        let Some(entry) = self.volumes.remove(id) else {
            return;
        };
        let spec = entry.volume.spec();
        self.by_name.remove(&spec.annotations().name.to_lowercase());
        self.by_group.remove(&spec.group, id);
        self.by_owner.remove(&entry.owner, id);
        let user_nodes = entry.users.values().map(|user| &*user.node_id);
        for node_id in published_nodes(&entry.volume).into_iter().chain(user_nodes) {
            self.by_node.remove(node_id, id);
        }
        self.has_changed = true;
    }

    /// Caches a volume's creation error and owning replica, from its stored record.
    pub(crate) fn observe_record(&mut self, volume_id: &str, record: ClusterVolumeState) {
        if let Some(entry) = self.volumes.get_mut(volume_id)
            && (entry.error != record.error
                || entry.owner != record.owner
                || entry.owner_target != record.owner_target)
        {
            // An owner is never replaced, so there is no old key to remove.
            if !record.owner.is_empty() {
                self.by_owner.insert(&record.owner, volume_id);
            }
            entry.error = record.error;
            entry.owner = record.owner;
            entry.owner_target = record.owner_target;
            self.has_changed = true;
        }
    }

    /// Records a task as a user of its volumes. The task must have a node, and must not have
    /// stopped.
    pub(crate) fn observe_task(&mut self, id: &Arc<str>, task: &Task) {
        for attachment in &task.volumes {
            self.add_user(id, &attachment.id, User::of(task, &attachment.id));
        }
    }

    /// Reserves the volumes that [`Reservations::choose`] has returned for `claims`.
    pub(crate) fn place(
        &mut self,
        task_id: &Arc<str>,
        node_id: &Arc<str>,
        claims: &[Claim],
        chosen: &[VolumeAttachment],
    ) {
        for attachment in chosen {
            let mut mounts = claims.iter().zip(chosen);
            let user = User {
                node_id: Arc::clone(node_id),
                is_writer: mounts
                    .any(|(claim, other)| other.id == attachment.id && claim.is_writer),
                is_runnable: true,
            };
            self.add_user(task_id, &attachment.id, user);
        }
    }

    /// Ends a task's use of its volumes.
    pub(crate) fn forget(&mut self, task_id: &str) {
        for id in self.by_task.0.remove(task_id).unwrap_or_default() {
            let entry = self.volumes.get_mut(&id);
            if let Some(user) = entry.and_then(|entry| entry.users.remove(task_id)) {
                self.reindex(&id, &user.node_id);
                self.has_changed = true;
            }
        }
    }

    /// Excludes a failed task's node for each of the task's volumes that is published there (rule
    /// 4).
    pub(crate) fn mark_node_faulty(&mut self, task: &Task) {
        for attachment in &task.volumes {
            if let Some(entry) = self.volumes.get_mut(attachment.id.as_str())
                && state::status(&entry.volume, &task.node_id).is_some()
            {
                entry.faulty_nodes.insert(task.node_id.as_str().into());
            }
        }
    }

    fn add_user(&mut self, task_id: &Arc<str>, volume_id: &str, user: User) {
        let Some(entry) = self.volumes.get_mut(volume_id) else {
            return;
        };
        let old = entry.users.insert(Arc::clone(task_id), user.clone());
        self.has_changed |= old.as_ref() != Some(&user);
        if old.is_none() {
            self.by_node.insert(&user.node_id, volume_id);
            self.by_task.insert(task_id, volume_id);
        }
    }

    /// Updates the index of volumes by node, which lists a volume while it has an attachment or a
    /// task on that node.
    fn reindex(&mut self, id: &str, node_id: &str) {
        if let Some(entry) = self.volumes.get(id)
            && (state::status(&entry.volume, node_id).is_some() || entry.has_user_on(node_id))
        {
            self.by_node.insert(node_id, id);
        } else {
            self.by_node.remove(node_id, id);
        }
    }

    /// Chooses a volume for each of a task's claims on the node, in order, and reserves nothing.
    /// Fails with the obstacle of the first claim that no volume can serve.
    pub(crate) fn choose(
        &self,
        claims: &[Claim],
        node: &Node,
    ) -> Result<Vec<VolumeAttachment>, Obstacle> {
        self.choose_in_place_of(None, claims, node)
    }

    /// Chooses a volume for each mount of a task, ignoring conflicts with a predecessor on the same
    /// node that will stop before the task starts.
    pub(crate) fn choose_in_place_of(
        &self,
        predecessor_id: Option<&str>,
        claims: &[Claim],
        node: &Node,
    ) -> Result<Vec<VolumeAttachment>, Obstacle> {
        let mut selection = Selection {
            reservations: self,
            node,
            predecessor_id,
            chosen: Vec::new(),
        };
        claims
            .iter()
            .map(|claim| selection.add(claim, claims))
            .collect()
    }

    /// Returns the IDs of the tasks that must stop before a claim can be served on the node, or
    /// `None` if stopping tasks would not help.
    pub(crate) fn rivals(&self, claim: &Claim, node: &Node) -> Option<Vec<&str>> {
        let Err(obstacle) = self.choose(std::slice::from_ref(claim), node) else {
            return Some(Vec::new());
        };
        let entry = self.find_by_name(&obstacle.volume)?;
        let readers_may_stay = match obstacle.cause {
            Cause::InUse => entry.volume.spec().access_mode().sharing() == Sharing::OneWriter,
            Cause::Attached => false,
            _ => return None,
        };

        let runnable = entry.users.iter().filter(|(_, user)| user.is_runnable);
        let rivals = runnable.filter(|(_, user)| user.is_writer || !readers_may_stay);
        Some(rivals.map(|(id, _)| &**id).collect())
    }

    /// Returns true if the replica that makes these claims owns a volume of any group.
    pub(crate) fn has_member(&self, claims: &[Claim]) -> bool {
        let mut replicas = claims.iter().filter_map(|claim| claim.replica.as_ref());
        replicas.any(|replica| !self.by_owner.get(replica).is_empty())
    }

    /// Returns the volume that the replica owns for `claim`, which is one of its task's `claims`.
    fn find_owned(&self, claim: &Claim, claims: &[Claim]) -> Option<&Entry> {
        let ids = self.by_owner.get(claim.replica.as_ref()?);
        let owned = self.entries(ids).map(|entry| Member {
            volume: Arc::clone(&entry.volume),
            target: entry.owner_target.clone(),
        });
        let volume = owners::select(claim, claims, owned.collect())?;
        self.volumes.get(volume.id.as_str())
    }

    fn find_by_name(&self, name: &str) -> Option<&Entry> {
        self.volumes.get(self.by_name.get(&name.to_lowercase())?)
    }

    /// Iterates over the volume or the group that a claim names, in ID order.
    fn candidates(&self, claim: &Claim) -> impl Iterator<Item = &Entry> {
        let (members, named) = match claim.group() {
            Some(group) => (Some(self.entries(self.by_group.get(group))), None),
            None => (None, self.find_by_name(&claim.source)),
        };
        members.into_iter().flatten().chain(named)
    }

    fn entries<'a>(&'a self, ids: &'a BTreeSet<Arc<str>>) -> impl Iterator<Item = &'a Entry> {
        ids.iter().filter_map(|id| self.volumes.get(id))
    }

    /// Formats the users and the volumes of each node, for comparison with a recount.
    #[cfg(test)]
    pub(crate) fn counts(&self) -> impl Iterator<Item = String> {
        let volumes = self.volumes.iter();
        let users = volumes.map(|(id, it)| format!("volume {id} {}: {:?}", it.owner, it.users));
        let nodes = self.by_node.0.iter();
        users.chain(nodes.map(|(id, volumes)| format!("volumes on {id}: {volumes:?}")))
    }
}

/// A choice in progress, of the volumes for one task on one node.
struct Selection<'a> {
    reservations: &'a Reservations,
    node: &'a Node,
    /// The ID of a task that will stop first, and so conflicts with no mount.
    predecessor_id: Option<&'a str>,
    /// The volumes chosen so far for the task's mounts, each with how the task will use it.
    chosen: Vec<(&'a Entry, User)>,
}

impl<'a> Selection<'a> {
    /// Chooses the volume for `claim`, which is the next of the task's `claims`.
    fn add(&mut self, claim: &Claim, claims: &[Claim]) -> Result<VolumeAttachment, Obstacle> {
        let entry = match self.reservations.find_owned(claim, claims) {
            // A replica that owns a volume of the group gets no other (rule 1).
            Some(owned) => {
                self.check(owned, claim)
                    .map_err(|refusal| owned.obstacle(refusal))?;
                owned
            }
            None => self.best_candidate(claim)?,
        };

        let user = User {
            node_id: self.node.id.as_str().into(),
            is_writer: claim.is_writer,
            is_runnable: true,
        };
        self.chosen.push((entry, user));
        Ok(VolumeAttachment {
            id: entry.volume.id.clone(),
            source: claim.source.clone(),
            target: claim.target.clone(),
        })
    }

    /// Chooses the least used volume that is not reserved for another replica, or else returns the
    /// most useful refusal (rules 2, 6 and 7).
    fn best_candidate(&self, claim: &Claim) -> Result<&'a Entry, Obstacle> {
        let mut candidates = self.reservations.candidates(claim).peekable();
        let has_candidates = candidates.peek().is_some();

        // `Ok` sorts before `Err`, and the first of several equal candidates wins.
        let best = candidates
            .filter(|entry| !owners::is_taken(&entry.volume, &entry.owner, claim))
            .map(|entry| (entry, self.check(entry, claim)))
            .min_by_key(|&(entry, result)| match result {
                Ok(users) => Ok((users, !entry.owner.is_empty(), !self.is_on_node(entry))),
                Err((cause, _)) => Err(cause.rank_in_group()),
            });

        match best {
            Some((entry, Ok(_))) => Ok(entry),
            Some((entry, Err(refusal))) => Err(entry.obstacle(refusal)),
            None if has_candidates => Err(Obstacle::without_candidate(Cause::Taken, claim)),
            None => Err(Obstacle::without_candidate(Cause::Missing, claim)),
        }
    }

    /// Checks that the volume can serve the claim on this node (rules 3 to 5). Returns the volume's
    /// number of users, including the task's earlier claims.
    fn check<'s>(&'s self, entry: &'s Entry, claim: &Claim) -> Result<usize, Refusal<'s>> {
        let own = self
            .chosen
            .iter()
            .filter(|(other, _)| ptr::eq(*other, entry));
        let own_count = own.clone().count();
        let users = entry
            .users
            .iter()
            .filter(|(id, _)| Some(&***id) != self.predecessor_id)
            .map(|(_, user)| user)
            .chain(own.map(|(_, user)| user));
        let info = check(&entry.volume, users, claim.is_writer, self.node)?;

        // Let an unused volume be detached from a node where its tasks keep failing (rule 4).
        if let Some(node_id) = entry.faulty_nodes.get(self.node.id.as_str())
            && !entry.has_user_on(node_id)
        {
            return Err((Cause::Attached, Some(node_id)));
        }

        // The driver's limit matters only if the node must attach one more volume (rule 5).
        if own_count == 0 && !self.is_on_node(entry) && self.is_at_limit(info) {
            return Err((Cause::Limit, None));
        }
        Ok(entry.users.len() + own_count)
    }

    fn is_on_node(&self, entry: &Entry) -> bool {
        let on_node = self.reservations.by_node.get(&self.node.id);
        on_node.contains(entry.volume.id.as_str())
    }

    /// Returns true if the node can attach no further volume of the driver that `info` describes.
    fn is_at_limit(&self, info: &NodeCsiInfo) -> bool {
        let Ok(limit @ 1..) = usize::try_from(info.max_volumes_per_node) else {
            return false;
        };

        let on_node = self.reservations.by_node.get(&self.node.id);
        // Most nodes are below the limit even with the volumes of all drivers.
        if on_node.len() + self.chosen.len() < limit {
            return false;
        }

        let driver = full_name(&info.plugin_name);
        let chosen = self.chosen.iter().map(|(entry, _)| *entry);
        let volume_ids: BTreeSet<_> = self
            .reservations
            .entries(on_node)
            .chain(chosen)
            .filter(|entry| full_name(&entry.volume.spec().driver().name) == driver)
            .map(|entry| &entry.volume.id)
            .collect();
        volume_ids.len() >= limit
    }
}

/// Returns the IDs of the nodes for which a volume has a publish status, in any state.
fn published_nodes(volume: &Volume) -> BTreeSet<&str> {
    let statuses = volume.publish_status.iter();
    statuses.map(|status| status.node_id.as_str()).collect()
}
