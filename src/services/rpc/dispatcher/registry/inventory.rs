//! The collection of a node's [`Inventory`]: the tasks that it reports after a restore.
//!
//! An agent reports all its tasks at the start of a session, but does not mark the end of that
//! list. The list counts as complete once it has not changed for [`QUIET_TIME`]. A broken link is
//! quiet too, so the node must also have sent several heartbeats in that time.

use std::time::Duration;

use tokio::time::Instant;

use crate::api::admin::RestoredNode;
use crate::api::ids::is_valid_id;
use crate::api::task::{COMPLETE, RUNNING};
use crate::api::types::TaskStatus;
use crate::api::types::task_status::RuntimeStatus;
use crate::services::model::restore::{Inventory, TASKS_PER_NODE_MAX};

const QUIET_TIME: Duration = Duration::from_secs(10);
const QUIET_HEARTBEATS: u32 = 5;
/// The heartbeat period of a node whose inventory is still being collected.
const SHORT_PERIOD: Duration = Duration::from_secs(1);
const CONTAINER_ID_BYTES_MAX: usize = 64;

/// The inventory of one connection of an agent.
pub(crate) struct Collector {
    inventory: Inventory,
    has_reported: bool,
    has_sent_keys: bool,
    /// The time of the last change that is not stored yet, and the number of heartbeats since.
    news: Option<(Instant, u32)>,
}

impl Collector {
    pub(crate) fn new(stored: RestoredNode) -> Collector {
        Collector {
            has_reported: stored.has_reported,
            has_sent_keys: stored.has_keys,
            news: (!stored.has_reported).then(|| (Instant::now(), 0)),
            inventory: Inventory {
                unknown: stored.placeholders,
                ..Inventory::default()
            },
        }
    }

    /// Records a report on a task that the store has on this node.
    pub(crate) fn add_known(&mut self, task_id: &str) {
        if !self.has_reported && self.inventory.known.insert(task_id.to_owned()) {
            self.restart_wait();
        }
    }

    /// Records a report on a task that the store does not have on this node. Returns the inventory
    /// if it must be stored at once: the last unknown task has ended, which unblocks other tasks.
    pub(crate) fn add_unknown(
        &mut self,
        task_id: &str,
        status: &TaskStatus,
        is_paused: bool,
    ) -> Option<Inventory> {
        let has_assignments = self.has_reported && !is_paused;
        let has_ended = status.state > RUNNING;
        let has_completed = status.state == COMPLETE;

        // For a task that is already listed, only its end is news.
        let unknown = &mut self.inventory.unknown;
        if let Some(placeholder) = unknown.get_mut(task_id) {
            if placeholder.has_ended || !has_ended {
                return None;
            }
            placeholder.has_ended = true;
            placeholder.has_completed = has_completed;
            let was_last = unknown.values().all(|other| other.has_ended);
            self.restart_wait();
            return (was_last && has_assignments).then(|| self.inventory.clone());
        }

        // New tasks are listed only until the node gets its assignments.
        if has_assignments || !is_valid_id(task_id) {
            return None;
        }

        // Ended tasks may use only half of the limit, so that they cannot crowd out running tasks.
        let limit = if has_ended {
            TASKS_PER_NODE_MAX / 2
        } else {
            TASKS_PER_NODE_MAX
        };
        if unknown.len() < limit {
            let placeholder = unknown.entry(task_id.to_owned()).or_default();
            placeholder.container_id = container_id(status).unwrap_or_default().to_owned();
            placeholder.has_ended = has_ended;
            placeholder.has_completed = has_completed;
        } else {
            self.inventory.is_truncated = true;
        }
        self.restart_wait();
        None
    }

    /// Records that the session stream has sent the current network keys.
    pub(crate) fn record_keys(&mut self) {
        if !std::mem::replace(&mut self.has_sent_keys, true) {
            self.restart_wait();
        }
    }

    /// Records a heartbeat. Returns the inventory if it is now complete and must be stored.
    pub(crate) fn record_heartbeat(&mut self) -> Option<Inventory> {
        let (since, heartbeats) = self.news.as_mut()?;
        *heartbeats = heartbeats.saturating_add(1);
        if since.elapsed() < QUIET_TIME || *heartbeats < QUIET_HEARTBEATS {
            return None;
        }

        self.news = None;
        self.has_reported = true;
        self.inventory.has_keys = self.has_sent_keys;
        Some(self.inventory.clone())
    }

    /// Returns the time until the node's next heartbeat, given the cluster's `period`.
    pub(crate) fn heartbeat_period(&self, period: Duration) -> Duration {
        if self.news.is_some() {
            period.min(SHORT_PERIOD)
        } else {
            period
        }
    }

    fn restart_wait(&mut self) {
        self.news = Some((Instant::now(), 0));
    }
}

/// Returns the reported container ID, if it is safe to store and print.
fn container_id(status: &TaskStatus) -> Option<&str> {
    let RuntimeStatus::Container(container) = status.runtime_status.as_ref()?;
    let id = container.container_id.as_str();
    let is_plain = id.bytes().all(|byte| byte.is_ascii_alphanumeric());
    (is_plain && id.len() <= CONTAINER_ID_BYTES_MAX).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::ids::new_id;
    use crate::api::task::FAILED;

    fn report(collector: &mut Collector, task_id: &str, state: i32) {
        let status = TaskStatus {
            state,
            ..TaskStatus::default()
        };
        assert!(collector.add_unknown(task_id, &status, true).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_link_does_not_complete_the_list() {
        let mut collector = Collector::new(RestoredNode::default());
        tokio::time::advance(2 * QUIET_TIME).await;
        assert!(collector.record_heartbeat().is_none());
        report(&mut collector, &new_id(), RUNNING);
        for second in 1..=10 {
            tokio::time::advance(SHORT_PERIOD).await;
            assert_eq!(collector.record_heartbeat().is_some(), second == 10);
        }
    }

    #[test]
    fn invented_tasks_are_bounded() {
        let mut collector = Collector::new(RestoredNode::default());
        report(&mut collector, &"x".repeat(1 << 20), RUNNING);
        assert!(collector.inventory.unknown.is_empty());
        for (state, expected) in [
            (FAILED, TASKS_PER_NODE_MAX / 2),
            (RUNNING, TASKS_PER_NODE_MAX),
        ] {
            for _ in 0..TASKS_PER_NODE_MAX {
                report(&mut collector, &new_id(), state);
            }
            assert_eq!(collector.inventory.unknown.len(), expected);
        }
        assert!(collector.inventory.is_truncated);
    }
}
