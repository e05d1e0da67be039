//! The scheduler's index of cluster volumes and of the tasks that use them.
//!
//! A task uses its volumes from the decision that places it until it has stopped. Volumes and their
//! users are rebuilt from the store, so a new leader chooses as the old one would have.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use super::claims::{Cause, Claim, Obstacle, Refusal, User, check};
use super::owners::{self, Member};
use super::state;
use crate::api::admin::ClusterVolumeState;
use crate::api::types::volume_access_mode::Sharing;
use crate::api::types::{Node, NodeCsiInfo, Task, Volume, VolumeAttachment};
use crate::services::model::csi::full_name;
use crate::storage::{By, ReadTx, Source as _, StoreError};

/// The volumes, by ID and by the sources that name them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Reservations {
    volumes: HashMap<Arc<str>, Entry>,
    /// Volume IDs by name in lower case, as in the store.
    by_name: HashMap<String, Arc<str>>,
    by_group: HashMap<String, BTreeSet<Arc<str>>>,
    /// By replica, the members of groups that it owns.
    by_owner: HashMap<String, BTreeSet<Arc<str>>>,
    /// By node ID, the volumes that have a publish status or a user there.
    by_node: HashMap<String, BTreeSet<Arc<str>>>,
    /// The IDs of each task's volumes.
    by_task: HashMap<Arc<str>, Vec<Arc<str>>>,
    has_changed: bool,
}

#[derive(Debug, Clone, Default)]
struct Entry {
    volume: Arc<Volume>,
    /// By task ID.
    users: BTreeMap<Arc<str>, User>,
    /// The error of the last attempt to create the volume.
    error: String,
    /// As in the volume's record.
    owner: String,
    owner_target: String,
    /// Nodes on which its tasks keep failing, until it has been detached from them.
    shunned: BTreeSet<Arc<str>>,
}

impl Entry {
    fn has_user_on(&self, node_id: &str) -> bool {
        self.users.values().any(|user| &*user.node_id == node_id)
    }

    fn obstacle(&self, refusal: Refusal<'_>) -> Obstacle {
        Obstacle::new(&self.volume, refusal, &self.error)
    }
}

/// A volume that was chosen for an earlier claim of the same task.
type Pick<'a> = (&'a Entry, User);

impl Reservations {
    /// Reads the volumes. Their users are added by [`Reservations::observe_task`].
    pub(crate) fn read(view: &ReadTx) -> Result<Reservations, StoreError> {
        let mut reservations = Reservations::default();
        for volume in view.find::<Volume>(By::All)? {
            reservations.observe_volume(&volume);
            reservations.observe_record(&volume.id, view.record_or_default(&*volume.id)?);
        }
        Ok(reservations)
    }

    /// Returns true if a claim may have a different outcome than at the last
    /// [`Reservations::take_changed`].
    pub(crate) fn has_changed(&self) -> bool {
        self.has_changed
    }

    pub(crate) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    pub(crate) fn observe_volume(&mut self, volume: &Arc<Volume>) {
        let id: Arc<str> = volume.id.as_str().into();
        let spec = volume.spec();
        // Neither the name nor the group of a volume can change.
        if !self.volumes.contains_key(&id) {
            let name = spec.annotations().name.to_lowercase();
            self.by_name.insert(name, Arc::clone(&id));
            let group = self.by_group.entry(spec.group.clone()).or_default();
            group.insert(Arc::clone(&id));
        }
        let entry = self.volumes.entry(Arc::clone(&id)).or_default();
        let old = std::mem::replace(&mut entry.volume, Arc::clone(volume));
        let is_attached = |node_id: &Arc<str>| state::status(volume, node_id).is_some();
        entry.shunned.retain(is_attached);
        for node_id in node_ids(&old).symmetric_difference(&node_ids(volume)) {
            self.index(&id, node_id);
        }
        self.has_changed = true;
    }

    pub(crate) fn remove_volume(&mut self, id: &str) {
        let Some((id, entry)) = self.volumes.remove_entry(id) else {
            return;
        };
        let spec = entry.volume.spec();
        self.by_name.remove(&spec.annotations().name.to_lowercase());
        remove_member(&mut self.by_group, &spec.group, &id);
        remove_member(&mut self.by_owner, &entry.owner, &id);
        let with_users = entry.users.values().map(|user| &*user.node_id);
        for node_id in node_ids(&entry.volume).into_iter().chain(with_users) {
            remove_member(&mut self.by_node, node_id, &id);
        }
        self.has_changed = true;
    }

    /// Notes the error and the owner in a volume's record.
    pub(crate) fn observe_record(&mut self, volume_id: &str, record: ClusterVolumeState) {
        if let Some(entry) = self.volumes.get_mut(volume_id)
            && (entry.error != record.error
                || entry.owner != record.owner
                || entry.owner_target != record.owner_target)
        {
            // An owner is never replaced.
            if !record.owner.is_empty() {
                let owned = self.by_owner.entry(record.owner.clone()).or_default();
                owned.insert(volume_id.into());
            }
            entry.error = record.error;
            entry.owner = record.owner;
            entry.owner_target = record.owner_target;
            self.has_changed = true;
        }
    }

    /// Notes a task that is placed and has not stopped.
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
                is_writer: mounts.any(|(claim, it)| it.id == attachment.id && claim.is_writer),
                is_runnable: true,
            };
            self.add_user(task_id, &attachment.id, user);
        }
    }

    /// Ends a task's use of its volumes.
    pub(crate) fn forget(&mut self, task_id: &str) {
        for id in self.by_task.remove(task_id).unwrap_or_default() {
            let entry = self.volumes.get_mut(&id);
            if let Some(user) = entry.and_then(|entry| entry.users.remove(task_id)) {
                self.index(&id, &user.node_id);
                self.has_changed = true;
            }
        }
    }

    /// Keeps the volumes of a task from being used again on its node before they are detached. A
    /// replacement would otherwise always return to the node that still has them.
    pub(crate) fn shun_node_of(&mut self, task: &Task) {
        for attachment in &task.volumes {
            if let Some(entry) = self.volumes.get_mut(attachment.id.as_str())
                && state::status(&entry.volume, &task.node_id).is_some()
            {
                entry.shunned.insert(task.node_id.as_str().into());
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
            let id: Arc<str> = volume_id.into();
            self.index(&id, &user.node_id);
            self.by_task
                .entry(Arc::clone(task_id))
                .or_default()
                .push(id);
        }
    }

    /// Brings `by_node` up to date for one volume and node.
    fn index(&mut self, id: &Arc<str>, node_id: &str) {
        let is_on_node = self.volumes.get(id).is_some_and(|entry| {
            state::status(&entry.volume, node_id).is_some() || entry.has_user_on(node_id)
        });
        if is_on_node {
            let on_node = self.by_node.entry(node_id.to_owned()).or_default();
            on_node.insert(Arc::clone(id));
        } else {
            remove_member(&mut self.by_node, node_id, id);
        }
    }

    /// Chooses a volume for each claim of a task on the node.
    pub(crate) fn choose(
        &self,
        claims: &[Claim],
        node: &Node,
    ) -> Result<Vec<VolumeAttachment>, Obstacle> {
        self.choose_in_place_of(None, claims, node)
    }

    /// Returns the IDs of the tasks that must stop before a claim can be served on the node, or
    /// `None` if that would not help.
    pub(crate) fn rivals(&self, claim: &Claim, node: &Node) -> Option<Vec<&str>> {
        let Err(obstacle) = self.choose(std::slice::from_ref(claim), node) else {
            return Some(Vec::new());
        };
        let entry = self
            .volumes
            .get(self.by_name.get(&obstacle.volume.to_lowercase())?)?;
        let has_one_writer = entry.volume.spec().access_mode().sharing() == Sharing::OneWriter;
        let spares_readers = match obstacle.cause {
            Cause::InUse => has_one_writer,
            Cause::Attached => false,
            _ => return None,
        };
        let users = entry.users.iter();
        let rivals =
            users.filter(|(_, user)| user.is_runnable && (user.is_writer || !spares_readers));
        Some(rivals.map(|(id, _)| &**id).collect())
    }

    /// Like [`Reservations::choose`], for a task that starts only after the task `old_id` on the same
    /// node has stopped.
    pub(crate) fn choose_in_place_of(
        &self,
        old_id: Option<&str>,
        claims: &[Claim],
        node: &Node,
    ) -> Result<Vec<VolumeAttachment>, Obstacle> {
        let mut picks: Vec<Pick<'_>> = Vec::new();
        for claim in claims {
            let entry = match self.own_member(claim, claims) {
                Some(own) => {
                    let checked = self.check(own, claim, node, &picks, old_id);
                    checked.map_err(|refusal| own.obstacle(refusal))?;
                    own
                }
                None => self.choose_one(claim, node, &picks, old_id)?,
            };
            let user = User {
                node_id: node.id.as_str().into(),
                is_writer: claim.is_writer,
                is_runnable: true,
            };
            picks.push((entry, user));
        }
        let chosen = claims.iter().zip(picks);
        let chosen = chosen.map(|(claim, (entry, _))| VolumeAttachment {
            id: entry.volume.id.clone(),
            source: claim.source.clone(),
            target: claim.target.clone(),
        });
        Ok(chosen.collect())
    }

    /// Returns true if the replica of a task with these claims owns a member of a group.
    pub(crate) fn has_member(&self, claims: &[Claim]) -> bool {
        let mut replicas = claims.iter().filter_map(|claim| claim.replica.as_ref());
        replicas.any(|replica| self.by_owner.contains_key(replica))
    }

    /// Returns the member of a group that belongs to one of a task's `claims`.
    fn own_member(&self, claim: &Claim, claims: &[Claim]) -> Option<&Entry> {
        let ids = self.by_owner.get(claim.replica.as_ref()?)?;
        let entries = ids.iter().filter_map(|id| self.volumes.get(id));
        let owned = entries.map(|entry| Member {
            volume: Arc::clone(&entry.volume),
            target: entry.owner_target.clone(),
        });
        let volume = owners::select(claim, claims, owned.collect())?;
        self.volumes.get(volume.id.as_str())
    }

    /// Chooses the candidate with the fewest users. Among those, one without an owner comes first,
    /// then one that the node already has, and then the lowest ID.
    fn choose_one(
        &self,
        claim: &Claim,
        node: &Node,
        picks: &[Pick<'_>],
        old_id: Option<&str>,
    ) -> Result<&Entry, Obstacle> {
        let mut best: Option<(&Entry, (usize, bool, bool))> = None;
        let mut closest: Option<(&Entry, Refusal<'_>)> = None;
        let mut without_candidate = Cause::Missing;
        for entry in self.candidates(claim) {
            if owners::is_taken(&entry.volume, &entry.owner, claim) {
                without_candidate = Cause::Taken;
                continue;
            }
            match self.check(entry, claim, node, picks, old_id) {
                Ok(users) => {
                    let rank = (users, !entry.owner.is_empty(), !self.is_on(entry, node));
                    if best.is_none_or(|(_, best)| rank < best) {
                        best = Some((entry, rank));
                    }
                }
                Err(refusal) => {
                    let rank = refusal.0.rank_in_group();
                    if closest.is_none_or(|(_, other)| rank < other.0.rank_in_group()) {
                        closest = Some((entry, refusal));
                    }
                }
            }
        }
        match (best, closest) {
            (Some((entry, _)), _) => Ok(entry),
            (None, Some((entry, refusal))) => Err(entry.obstacle(refusal)),
            (None, None) => Err(Obstacle::without_candidate(without_candidate, claim)),
        }
    }

    /// Yields the volumes that a claim names, by ID.
    fn candidates(&self, claim: &Claim) -> impl Iterator<Item = &Entry> {
        let (members, named) = match claim.group() {
            Some(group) => (self.by_group.get(group), None),
            None => (None, self.by_name.get(&claim.source.to_lowercase())),
        };
        let ids = members.into_iter().flatten().chain(named);
        ids.filter_map(|id| self.volumes.get(id))
    }

    /// Checks one candidate, and returns its number of users.
    fn check<'a>(
        &self,
        entry: &'a Entry,
        claim: &Claim,
        node: &Node,
        picks: &'a [Pick<'_>],
        old_id: Option<&str>,
    ) -> Result<usize, Refusal<'a>> {
        let own = picks.iter().filter(|(it, _)| std::ptr::eq(*it, entry));
        let own_count = own.clone().count();
        let others = entry.users.iter().filter(|(id, _)| Some(&***id) != old_id);
        let users = others
            .map(|(_, user)| user)
            .chain(own.map(|(_, user)| user));
        let info = check(&entry.volume, users, claim.is_writer, node)?;
        if let Some(node_id) = entry.shunned.get(node.id.as_str())
            && !entry.has_user_on(node_id)
        {
            return Err((Cause::Attached, Some(node_id)));
        }
        if own_count == 0 && !self.is_on(entry, node) && self.is_full(node, info, picks) {
            return Err((Cause::Limit, None));
        }
        Ok(entry.users.len() + own_count)
    }

    fn is_on(&self, entry: &Entry, node: &Node) -> bool {
        let on_node = self.by_node.get(&node.id);
        on_node.is_some_and(|ids| ids.contains(entry.volume.id.as_str()))
    }

    /// Returns true if the node can attach no further volume of the driver that `info` describes.
    fn is_full(&self, node: &Node, info: &NodeCsiInfo, picks: &[Pick<'_>]) -> bool {
        let Ok(limit @ 1..) = usize::try_from(info.max_volumes_per_node) else {
            return false;
        };
        let on_node = self.by_node.get(&node.id);
        if on_node.map_or(0, BTreeSet::len) + picks.len() < limit {
            return false;
        }
        let driver = full_name(&info.plugin_name);
        let on_node = on_node.into_iter().flatten();
        let entries = on_node.filter_map(|id| self.volumes.get(id));
        let entries = entries.chain(picks.iter().map(|(entry, _)| *entry));
        let volumes = entries.map(|entry| &*entry.volume);
        let of_driver = volumes.filter(|volume| full_name(&volume.spec().driver().name) == driver);
        BTreeSet::from_iter(of_driver.map(|volume| &volume.id)).len() >= limit
    }

    /// Formats the users and the volumes of each node, for comparison with a recount.
    #[cfg(test)]
    pub(crate) fn counts(&self) -> impl Iterator<Item = String> {
        let volumes = self.volumes.iter();
        let users = volumes.map(|(id, it)| format!("volume {id} {}: {:?}", it.owner, it.users));
        let nodes = self.by_node.iter();
        users.chain(nodes.map(|(id, volumes)| format!("volumes on {id}: {volumes:?}")))
    }
}

fn node_ids(volume: &Volume) -> BTreeSet<&str> {
    let statuses = volume.publish_status.iter();
    statuses.map(|status| status.node_id.as_str()).collect()
}

fn remove_member(sets: &mut HashMap<String, BTreeSet<Arc<str>>>, key: &str, id: &str) {
    if let Some(set) = sets.get_mut(key) {
        set.remove(id);
        if set.is_empty() {
            sets.remove(key);
        }
    }
}
