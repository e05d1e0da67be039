//! The changes of a volume that follow from its tasks and nodes, and need no call to the plugin.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::api::admin::ClusterVolumeState;
use crate::api::task::is_down_drained_or_removed;
use crate::api::types::volume_publish_status::State;
use crate::api::types::volume_spec::VolumeAvailability;
use crate::api::types::{Node, NodeRole, Task, Volume};
use crate::services::members::find_engine_manager;
use crate::services::model::csi::claims::{self, Claim};
use crate::services::model::csi::{owners, state, stored};
use crate::storage::{By, Source, StoreError, Tx};

/// A volume object, and the additional state that is stored for it in a separate record.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Stored {
    pub volume: Volume,
    pub record: ClusterVolumeState,
}

impl Stored {
    pub(super) fn read(source: &impl Source, id: &str) -> Result<Option<Stored>, StoreError> {
        let Some(volume) = source.get::<Volume>(id)? else {
            return Ok(None);
        };
        Ok(Some(Stored {
            volume: Arc::unwrap_or_clone(volume),
            record: stored::get(source, id)?,
        }))
    }

    /// Writes the parts that differ from `old`. A needless write of the volume would make a
    /// client's update fail with a stale version.
    pub(super) fn write(self, tx: &mut Tx, old: &Stored) -> Result<(), StoreError> {
        if self.record != old.record {
            tx.put_record(&self.record, &self.volume.id)?;
        }
        if self.volume != old.volume {
            tx.update(self.volume)?;
        }
        Ok(())
    }
}

/// The next change to a volume's stored state that needs no call to its CSI plugin.
pub(super) enum Transition {
    None,
    Update(Box<Stored>),
    /// The volume is to be removed and has no disk.
    Delete,
}

/// The stored state from which a volume's next attach or detach is decided.
pub(super) struct Facts {
    pub stored: Stored,
    /// The IDs of the nodes on which a task uses the volume, or may yet use it.
    held_on: BTreeSet<String>,
    /// The existing nodes on which the volume is in use or published, by ID.
    nodes: BTreeMap<String, Arc<Node>>,
    /// The mount by which a task writes to this volume through its group, so that the volume should
    /// be reserved for the task's replica. It is derived from the tasks, because a SwarmKit leader
    /// does not record such reservations.
    owning_claim: Option<Claim>,
    /// Whether a Docker Engine is a manager, as during a migration. That Engine may have been the
    /// leader, and moved the volume without updating our record.
    has_engine_manager: bool,
}

impl Facts {
    pub(super) fn read(source: &impl Source, id: &str) -> Result<Option<Facts>, StoreError> {
        let Some(stored) = Stored::read(source, id)? else {
            return Ok(None);
        };

        let holders = state::holders(source, &stored.volume)?;
        let held_on: BTreeSet<String> = holders.iter().map(|task| task.node_id.clone()).collect();

        let published_on = stored
            .volume
            .publish_status
            .iter()
            .map(|status| &status.node_id);
        let node_ids: BTreeSet<&String> = published_on.chain(&held_on).collect();
        let mut nodes = BTreeMap::new();
        for node_id in node_ids {
            if let Some(node) = source.get::<Node>(node_id)? {
                nodes.insert(node_id.clone(), node);
            }
        }

        let managers = source.find::<Node>(By::Role(NodeRole::Manager))?;
        Ok(Some(Facts {
            stored,
            held_on,
            nodes,
            owning_claim: holders.iter().find_map(|task| owning_claim(task, id)),
            has_engine_manager: find_engine_manager(&managers).is_some(),
        }))
    }

    /// Returns the IDs of the nodes that have the volume without using it, and could use it again.
    pub(super) fn idle_nodes(&self) -> impl Iterator<Item = &String> {
        let volume = &self.stored.volume;
        let is_active = volume.spec().availability() == VolumeAvailability::Active;
        let statuses = volume.publish_status.iter();
        let published = statuses.filter(|status| status.state() == State::Published);
        published.map(|status| &status.node_id).filter(move |id| {
            let node = self.nodes.get(*id).map(Arc::as_ref);
            is_active && !self.held_on.contains(*id) && !is_down_drained_or_removed(node)
        })
    }

    /// Decides the volume's next state change. It stays attached to the nodes in `lingering` even
    /// if no task uses it there.
    pub(super) fn transition(&self, lingering: &BTreeSet<String>) -> Transition {
        let Stored { volume, record } = &self.stored;
        if volume.pending_delete && !state::is_created(volume) && !record.may_exist {
            return Transition::Delete;
        }

        let mut next = self.stored.clone();
        if self.has_engine_manager {
            next.record.is_always_unstaged = false;
        }

        // A removed node can be restored later, so remember that it may still have the volume
        // mounted.
        for status in &volume.publish_status {
            if !self.nodes.contains_key(&status.node_id) {
                state::note_stale_mount(&mut next.record, status);
            }
        }

        // Stop asking a removed node to unmount the volume. Its tasks are no longer tracked, so we
        // cannot tell when their containers have stopped using it.
        let released = &mut next.record.released_node_ids;
        released.retain(|id| self.nodes.contains_key(id));

        self.retire_statuses(&mut next.volume, lingering);
        self.add_missing_statuses(&mut next.volume);
        self.record_node_ids(&mut next);
        if let Some(claim) = &self.owning_claim {
            owners::take_ownership(&mut next.record, claim);
        }

        if next == self.stored {
            Transition::None
        } else {
            Transition::Update(Box::new(next))
        }
    }

    /// Begins unpublishing the volume from the nodes that are removed or no longer need it.
    fn retire_statuses(&self, volume: &mut Volume, lingering: &BTreeSet<String>) {
        for status in &mut volume.publish_status {
            let id = &status.node_id;
            // A removed node cannot report an unmount, so go straight to the detach.
            if !self.nodes.contains_key(id) {
                state::enter(status, State::PendingUnpublish);
                continue;
            }

            let is_needed = self.held_on.contains(id) || lingering.contains(id);
            let next = match status.state() {
                // An attach that has failed may still have taken effect.
                State::PendingPublish if !is_needed => State::PendingUnpublish,
                State::Published if !is_needed => State::PendingNodeUnpublish,
                current => current,
            };
            state::enter(status, next);
        }
    }

    /// Publishes the volume again for tasks that were assigned to a node while it was being
    /// detached from that node.
    fn add_missing_statuses(&self, volume: &mut Volume) {
        for id in &self.held_on {
            if self.nodes.contains_key(id)
                && state::status(volume, id).is_none()
                && state::can_publish(volume, id).is_ok()
            {
                volume.publish_status.push(state::pending_status(id));
            }
        }
    }

    /// Records the CSI node ID for each publish status that lacks one, as those written by SwarmKit
    /// do. A recorded ID never changes, since the volume may be attached under that ID.
    fn record_node_ids(&self, Stored { volume, record }: &mut Stored) {
        let mut recorded = std::mem::take(&mut record.csi_node_ids);
        for status in &volume.publish_status {
            let id = &status.node_id;
            let reported = || {
                let info = state::node_info(self.nodes.get(id)?, &volume.spec().driver().name)?;
                Some(info.node_id.clone())
            };
            if let Some(csi_id) = recorded.remove(id).or_else(reported) {
                record.csi_node_ids.insert(id.clone(), csi_id);
            }
        }
    }
}

/// Returns the task's claim on this volume, if the task mounts it writably through a volume group.
fn owning_claim(task: &Task, volume_id: &str) -> Option<Claim> {
    let attachment = task
        .volumes
        .iter()
        .find(|attachment| attachment.id == volume_id)?;
    claims::of_task(task).into_iter().find(|claim| {
        claim.target == attachment.target && claim.is_writer && claim.replica.is_some()
    })
}
