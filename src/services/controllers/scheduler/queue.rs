//! The queue of pending tasks, grouped by service revision and requirements.
//!
//! Groups are scheduled in the order of their oldest task. A group that fits on no node is
//! *blocked* and caches the filter that rejected each node, so that after a node changes, the
//! filters need to run on only that node. The tasks of a blocked group get an *explanation* in
//! their status, such as "no suitable node (insufficient resources on 3 nodes)".

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::services::model::filters::nodes::{NodeIndex, Nodes};
use crate::services::model::filters::{Filter, FilterCounts, Requirements};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(u64);

/// A task's sequence number, which orders placement within its group.
pub(crate) type ArrivalNumber = u64;

/// The service ID and spec version by which pending tasks are grouped.
pub(crate) type GroupKey = (Arc<str>, Option<u64>);

/// Minimum interval between rewrites of the status error of a group of unschedulable tasks. Each
/// task adds [`REWRITE_INTERVAL_PER_TASK`], so that node churn does not rewrite a large group
/// repeatedly.
const REWRITE_INTERVAL_MIN: Duration = Duration::from_secs(1);
const REWRITE_INTERVAL_PER_TASK: Duration = Duration::from_millis(1);

/// Memory limit for the cached rejections of all groups. Groups over the limit are reevaluated on
/// all nodes in every pass.
const CACHE_BYTES_MAX: usize = 32 << 20;

/// Pending tasks with the same service revision and requirements, which are scheduled together.
#[derive(Debug)]
pub struct Group {
    pub key: GroupKey,
    pub requirements: Arc<Requirements>,
    /// The task IDs, oldest first.
    pub tasks: BTreeMap<ArrivalNumber, Arc<str>>,
    /// The reasons why no node fits, if these tasks were unschedulable at the last attempt.
    pub blocked: Option<Blocked>,
    explanation: WrittenExplanation,
}

/// The status error that was last written to a group of unschedulable tasks.
#[derive(Debug, Default)]
struct WrittenExplanation {
    /// The scheduling error, or an empty string if the tasks have different errors.
    text: String,
    /// The tasks whose status does not have the current scheduling error yet.
    unwritten: BTreeSet<ArrivalNumber>,
    /// The earliest time at which the rate limit allows the tasks' scheduling error to be
    /// rewritten.
    next_rewrite: Option<Instant>,
}

/// The reasons why a group fits on no node.
#[derive(Debug)]
pub struct Blocked {
    /// The cache: the filter that rejected each node, by node index. `None` if the cache was
    /// dropped to stay within [`CACHE_BYTES_MAX`].
    rejections: Option<Vec<Option<Filter>>>,
    filter_counts: FilterCounts,
    /// The error to show instead of the filter counts, if only a cluster volume rules out some
    /// node.
    pub volume_reason: Option<String>,
}

impl Blocked {
    /// Counts the nodes that each filter has rejected, given the rejecting filter for each node
    /// index.
    pub fn new(rejections: Vec<Option<Filter>>) -> Blocked {
        let mut filter_counts = FilterCounts::default();
        for filter in rejections.iter().flatten() {
            filter_counts.add(*filter);
        }
        Blocked {
            rejections: Some(rejections),
            filter_counts,
            volume_reason: None,
        }
    }

    /// Returns the error of the tasks.
    pub(super) fn reason(&self) -> String {
        match (&self.volume_reason, self.filter_counts.to_string()) {
            (Some(reason), _) => reason.clone(),
            (None, counts) if counts.is_empty() => "no suitable node".to_owned(),
            (None, counts) => format!("no suitable node ({counts})"),
        }
    }

    /// Returns true if `filter` is the first that rejects the node.
    pub(crate) fn is_rejected_by(&self, index: NodeIndex, filter: Filter) -> bool {
        let rejections = self.rejections.as_deref().unwrap_or_default();
        rejections.get(index.position()) == Some(&Some(filter))
    }

    fn bytes(&self) -> usize {
        self.rejections.as_ref().map_or(0, Vec::len)
    }

    /// Runs the filters on the changed nodes and updates the cache. Returns true if the group is
    /// still blocked, and false if it fits on one of them or has no cache.
    pub(crate) fn recheck(
        &mut self,
        nodes: &Nodes,
        changed_nodes: &BTreeSet<NodeIndex>,
        service: &str,
        requirements: &Requirements,
    ) -> bool {
        let Some(rejections) = &mut self.rejections else {
            return false;
        };

        rejections.resize(nodes.index_count(), None);
        for index in changed_nodes {
            let reason = match requirements.run_filters(nodes, *index, service) {
                Some((_, None)) => return false, // No filter rejects the node.
                Some((_, rejected)) => rejected,
                None => None, // The node was removed.
            };

            let before = std::mem::replace(&mut rejections[index.position()], reason);
            if let Some(before) = before {
                self.filter_counts.remove(before);
            }
            if let Some(reason) = reason {
                self.filter_counts.add(reason);
            }
        }
        true
    }
}

/// The status errors to write for a group of unschedulable tasks.
#[derive(Debug, Default)]
pub(crate) struct Explanations {
    /// The task ID and text of each scheduling error to write now.
    pub tasks: Vec<(Arc<str>, String)>,
    /// The time at which to write further scheduling errors, if a rate limit has delayed any.
    pub next_pass_at: Option<Instant>,
}

impl Group {
    /// Queues the group's error message for a task again, after that task had a message of its own.
    pub(crate) fn explain_again(&mut self, arrival: ArrivalNumber) {
        self.explanation.unwritten.insert(arrival);
    }

    /// Returns up to `limit` "no suitable node" messages to write, and marks them as written. New
    /// tasks get their message immediately, whereas rewrites are rate-limited.
    pub(crate) fn take_explanations(&mut self, now: Instant, limit: usize) -> Explanations {
        let mut explanations = Explanations::default();
        let Some(blocked) = &self.blocked else {
            return explanations;
        };
        let text = blocked.reason();

        // If the reason has changed, queue a rewrite of all tasks, as soon as the rate limit
        // allows.
        if text != self.explanation.text {
            match self.explanation.next_rewrite {
                Some(next_rewrite) if now < next_rewrite => {
                    explanations.next_pass_at = Some(next_rewrite)
                }
                _ => {
                    let tasks = u32::try_from(self.tasks.len()).unwrap_or(u32::MAX);
                    let interval =
                        REWRITE_INTERVAL_MIN + REWRITE_INTERVAL_PER_TASK.saturating_mul(tasks);
                    self.explanation.text.clone_from(&text);
                    self.explanation.unwritten = self.tasks.keys().copied().collect();
                    self.explanation.next_rewrite = Some(now + interval);
                }
            }
        }

        while explanations.tasks.len() < limit
            && let Some(arrival) = self.explanation.unwritten.pop_first()
        {
            if let Some(task_id) = self.tasks.get(&arrival) {
                explanations.tasks.push((Arc::clone(task_id), text.clone()));
            }
        }

        if !explanations.tasks.is_empty() && text != self.explanation.text {
            // New tasks got the new text while older ones still have the previous text. Clear the
            // recorded text so that all are rewritten later, even if the reason changes back.
            self.explanation.text.clear();
        }
        if !self.explanation.unwritten.is_empty() {
            explanations.next_pass_at = Some(now);
        }
        explanations
    }
}

/// The scheduler's queue of pending tasks, in groups of interchangeable ones.
#[derive(Debug, Default)]
pub struct Queue {
    groups: BTreeMap<GroupId, Group>,
    by_key: HashMap<GroupKey, Vec<GroupId>>,
    next_group: u64,
    next_arrival: ArrivalNumber,
    cache_bytes: usize,
}

impl Queue {
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Adds a task to the matching group, creating it if needed.
    pub fn push(
        &mut self,
        task_id: &Arc<str>,
        key: &GroupKey,
        requirements: Requirements,
    ) -> (GroupId, ArrivalNumber) {
        let mut same_key = self.by_key.get(key).into_iter().flatten().copied();
        let existing = same_key.find(|id| {
            let group = self.groups.get(id);
            group.is_some_and(|group| *group.requirements == requirements)
        });
        let id = existing.unwrap_or_else(|| self.create_group(key, requirements));

        let arrival = self.next_arrival;
        self.next_arrival += 1;
        if let Some(group) = self.groups.get_mut(&id) {
            group.tasks.insert(arrival, Arc::clone(task_id));
            group.explanation.unwritten.insert(arrival);
        }
        (id, arrival)
    }

    pub(super) fn get(&self, id: GroupId) -> Option<&Group> {
        self.groups.get(&id)
    }

    /// Removes a task from its group, and the group if it is now empty.
    pub fn remove(&mut self, id: GroupId, arrival: ArrivalNumber) {
        let Some(group) = self.groups.get_mut(&id) else {
            return;
        };
        group.tasks.remove(&arrival);
        group.explanation.unwritten.remove(&arrival);
        if group.tasks.is_empty() {
            self.take(id);
        }
    }

    /// Returns the groups, ordered by their oldest task.
    pub(crate) fn in_order(&self) -> Vec<GroupId> {
        let mut order: Vec<(ArrivalNumber, GroupId)> = self
            .groups
            .iter()
            .filter_map(|(id, group)| Some((*group.tasks.first_key_value()?.0, *id)))
            .collect();
        order.sort_unstable();
        order.into_iter().map(|(_, id)| id).collect()
    }

    /// Removes a group so that it can be scheduled. [`Queue::put_back`] reinserts the remainder.
    pub fn take(&mut self, id: GroupId) -> Option<Group> {
        let group = self.groups.remove(&id)?;
        self.cache_bytes -= group.blocked.as_ref().map_or(0, Blocked::bytes);

        if let Some(same_key) = self.by_key.get_mut(&group.key) {
            same_key.retain(|other| *other != id);
            if same_key.is_empty() {
                self.by_key.remove(&group.key);
            }
        }
        Some(group)
    }

    /// Reinserts a group unless it is empty. Drops its cached rejections if over the memory limit.
    pub(crate) fn put_back(&mut self, id: GroupId, mut group: Group) {
        if group.tasks.is_empty() {
            return;
        }

        if let Some(blocked) = &mut group.blocked {
            if self.cache_bytes + blocked.bytes() > CACHE_BYTES_MAX {
                blocked.rejections = None;
            }
            self.cache_bytes += blocked.bytes();
        }

        self.by_key.entry(group.key.clone()).or_default().push(id);
        self.groups.insert(id, group);
    }

    fn create_group(&mut self, key: &GroupKey, requirements: Requirements) -> GroupId {
        let id = GroupId(self.next_group);
        self.next_group += 1;

        let group = Group {
            key: key.clone(),
            requirements: Arc::new(requirements),
            tasks: BTreeMap::new(),
            blocked: None,
            explanation: WrittenExplanation::default(),
        };
        self.by_key.entry(key.clone()).or_default().push(id);
        self.groups.insert(id, group);
        id
    }
}
