//! The node side of cluster volumes in a model Engine.
//!
//! Like the real one, it keeps a volume that a complete set lacks, obeys a removal whatever uses the
//! volume, unstages only an ID that it does not know, and crashes on a removal that has only the ID.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use super::disks::ATTACHING_DRIVER;
use super::host::task_name;
use super::{Model, Rule};
use crate::api::types::VolumeAssignment;
use crate::api::types::assignment_change::AssignmentAction;
use crate::api::types::volume_access_mode::Scope;

const NODE_CALL_TIME: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct Mounts {
    /// The changes that the Engine has yet to make, each with the time at which it is done.
    queue: VecDeque<(Instant, AssignmentAction, VolumeAssignment)>,
    /// By volume ID.
    published: BTreeMap<String, VolumeAssignment>,
    /// The names of the disks that are staged.
    staged: BTreeSet<String>,
    /// Those of them that another node has mounted since. This node's cache lacks those writes.
    stale: BTreeSet<String>,
    /// The IDs that the agent has yet to report as unpublished.
    pub reports: Vec<String>,
}

impl Mounts {
    /// Queues a change, in place of any earlier one for that ID.
    pub(super) fn assign(&mut self, action: AssignmentAction, volume: VolumeAssignment) {
        self.queue.retain(|(_, _, queued)| queued.id != volume.id);
        let start = self.queue.back().map_or_else(Instant::now, |last| last.0);
        self.queue
            .push_back((start + NODE_CALL_TIME, action, volume));
    }

    pub(super) fn published(&self, id: &str) -> Option<&VolumeAssignment> {
        self.published.get(id)
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.queue.front().map(|(due, _, _)| *due)
    }

    /// Forgets a disk that has been detached. Returns true if it was mounted.
    pub(super) fn lose(&mut self, disk: &str) -> bool {
        self.published.retain(|_, volume| volume.volume_id != disk);
        self.forget_staged(disk)
    }

    /// Returns true if the disk was staged.
    pub(super) fn forget_staged(&mut self, disk: &str) -> bool {
        self.stale.remove(disk);
        self.staged.remove(disk)
    }

    /// Adds the mount that an earlier manager has left when it moved the disk to another node.
    pub(super) fn leave_staged(&mut self, disk: &str) {
        if self.staged.insert(disk.to_owned()) {
            self.stale.insert(disk.to_owned());
        }
    }
}

impl Model {
    /// Makes the node calls of a host that are due.
    pub(super) fn step_mounts(&mut self, node_id: &str) {
        while let Some((_, action, volume)) = self
            .host(node_id)
            .mounts
            .queue
            .pop_front_if(|(due, _, _)| *due <= Instant::now())
        {
            if volume.driver.is_none() || volume.access_mode.is_none() {
                let detail = format!("{node_id} got an incomplete volume");
                self.trace.violate(Rule::NoCrash, detail);
            }
            match action {
                AssignmentAction::Update => self.publish(node_id, volume),
                AssignmentAction::Remove => self.unpublish(node_id, volume),
            }
        }
    }

    fn publish(&mut self, node_id: &str, volume: VolumeAssignment) {
        let disk = volume.volume_id.clone();
        if volume.driver.as_ref().map(|it| it.name.as_str()) == Some(ATTACHING_DRIVER) {
            let is_for_node = volume.publish_context.values().eq([node_id]);
            if !is_for_node || !self.disks.is_attached(&disk, node_id) {
                let detail = format!("{node_id} mounts {disk}, which is not attached there");
                if !self.disks.abandoned.contains(&disk) {
                    self.trace.violate(Rule::CallsInOrder, detail);
                }
                return;
            }
        }
        let scope = volume.access_mode.as_ref().map(|mode| mode.scope());
        let mounts = &mut self.host(node_id).mounts;
        mounts.staged.insert(disk.clone());
        if mounts.published.insert(volume.id.clone(), volume).is_none() {
            let call = format!("{node_id} publishes {disk}");
            self.disks.log(call, &mut self.trace);
            if scope == Some(Scope::SingleNode) && !self.disks.abandoned.contains(&disk) {
                self.take_over(node_id, &disk);
            }
        }
    }

    /// Checks that a node which begins to use a disk sees all writes, and outdates the other mounts.
    fn take_over(&mut self, node_id: &str, disk: &str) {
        if self.hosts[node_id].mounts.stale.contains(disk) {
            let detail = format!("{node_id} reuses its old mount of {disk}");
            self.trace.violate(Rule::MountsAfresh, detail);
        }
        for (id, host) in &mut self.hosts {
            if id != node_id && host.mounts.staged.contains(disk) {
                host.mounts.stale.insert(disk.to_owned());
            }
        }
    }

    fn unpublish(&mut self, node_id: &str, volume: VolumeAssignment) {
        let (id, disk) = (volume.id.trim_end_matches('/'), &volume.volume_id);
        for container in self.hosts[node_id].live_containers() {
            let task = &container.task;
            if task.volumes.iter().any(|used| used.id == id)
                && !self.disks.given_up_tasks.contains(&task.id)
            {
                let detail = format!("{disk} is unmounted under {}", task_name(task));
                self.trace.violate(Rule::CallsInOrder, detail);
            }
        }
        let host = self.host(node_id);
        let is_known = host.mounts.published.contains_key(&volume.id);
        host.mounts.published.remove(id);
        let is_unstaged = !is_known && host.mounts.forget_staged(disk);
        host.mounts.reports.push(volume.id.clone());
        host.wake_agent.notify_one();
        if is_known || is_unstaged {
            let verb = if is_known { "unpublishes" } else { "unstages" };
            let call = format!("{node_id} {verb} {disk}");
            self.disks.log(call, &mut self.trace);
        }
    }
}
