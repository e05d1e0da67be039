//! The link from a task to the running task that it is to [replace](super::replace).

use strum_macros::{Display, EnumString};

use crate::api::labels::{MOVED_TASK_LABEL, REPLACES_LABEL};
use crate::api::task::{self, READY, REJECTED};
use crate::api::types::Task;

/// Number of times that a rejected successor is tried again before its slot has failed.
const RETRIES_MAX: usize = 2;

/// The occasion on which a successor was created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, EnumString)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Cause {
    /// An update or a rollback.
    Update,
    Drain,
    Rebalance,
}

/// The point at which the old task is told to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, EnumString)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Order {
    /// Once the successor runs and has settled.
    StartFirst,
    /// Once the successor is ready to start.
    StopFirst,
    /// Like `StopFirst` on the old task's node, but as soon as the successor gets another node. The
    /// two have a volume that perhaps only one host can mount, and preparing a task mounts it.
    Exclusive,
}

/// The value of a successor's [`REPLACES_LABEL`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Succession {
    pub predecessor_id: String,
    pub cause: Cause,
    pub order: Order,
    /// The IDs of the nodes that rejected the last successors of the same task, newest first.
    pub rejected_on: Vec<String>,
}

impl Succession {
    pub(crate) fn of(task: &Task) -> Option<Succession> {
        let labels = &task.annotations.as_ref()?.labels;
        let Some(text) = labels.get(REPLACES_LABEL) else {
            // A leader of release 0.3 may have begun a move.
            return Some(Succession {
                predecessor_id: labels.get(MOVED_TASK_LABEL)?.clone(),
                cause: Cause::Rebalance,
                order: match task.desired_state {
                    READY => Order::StopFirst,
                    _ => Order::StartFirst,
                },
                rejected_on: Vec::new(),
            });
        };
        let mut words = text.split(' ');
        Some(Succession {
            predecessor_id: words.next()?.to_owned(),
            cause: words.next()?.parse().ok()?,
            order: words.next()?.parse().ok()?,
            rejected_on: words.map(str::to_owned).collect(),
        })
    }

    pub(super) fn record(&self, task: &mut Task) {
        let mut text = format!("{} {} {}", self.predecessor_id, self.cause, self.order);
        for node_id in self.rejected_on.iter().take(RETRIES_MAX) {
            text.extend([" ", node_id]);
        }
        let labels = &mut task.annotations.get_or_insert_default().labels;
        labels.insert(REPLACES_LABEL.to_owned(), text);
    }
}

/// Returns true for a rejected successor that is tried again at once. The fault may be its node's,
/// such as a full disk, so it uses no restart attempt and fails no update yet.
pub(crate) fn has_retry_left(task: &Task) -> bool {
    task::observed_state(task) == REJECTED
        && Succession::of(task).is_some_and(|it| it.rejected_on.len() < RETRIES_MAX)
}
