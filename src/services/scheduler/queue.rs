//! The queue of pending tasks, grouped by service version and requirements.
//!
//! Groups are scheduled in the order of their oldest task. A group that fits on no node is
//! *blocked* and caches the filter that rejected each node, so a node change costs one evaluation.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::nodes::{NodeIndex, Nodes};
use super::requirements::{Filter, FilterCounts, Requirements};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(u64);

/// A task's sequence number, which orders placement within its group.
pub type ArrivalNumber = u64;

/// Service ID and index of the spec version.
pub type GroupKey = (Arc<str>, Option<u64>);

/// Minimum interval between rewrites of a group's explanation ("no suitable node ..."). It grows
/// with each task, so that node churn does not rewrite a large group repeatedly.
const REWRITE_INTERVAL_MIN: Duration = Duration::from_secs(1);
const REWRITE_INTERVAL_PER_TASK: Duration = Duration::from_millis(1);

/// Memory limit for the cached rejections of all groups. Groups over the limit are reevaluated on
/// all nodes in every pass.
const REASONS_BYTES_MAX: usize = 32 << 20;

/// Interchangeable tasks.
#[derive(Debug)]
pub struct Group {
    pub key: GroupKey,
    pub requirements: Arc<Requirements>,
    pub tasks: BTreeMap<ArrivalNumber, Arc<str>>,
    pub blocked: Option<Blocked>,
    explanation: WrittenExplanation,
}

/// The explanation last written to a blocked group's tasks.
#[derive(Debug, Default)]
struct WrittenExplanation {
    /// Empty if the tasks have different explanations.
    text: String,
    /// Tasks to which `text` has not been written yet.
    unwritten: BTreeSet<ArrivalNumber>,
    /// The earliest time at which `text` may change.
    next_rewrite: Option<Instant>,
}

/// The reasons why a group fits on no node.
#[derive(Debug)]
pub struct Blocked {
    /// The rejecting filter per node index, or `None` if over the memory limit.
    reasons: Option<Vec<Option<Filter>>>,
    filter_counts: FilterCounts,
}

impl Blocked {
    /// Counts `reasons`, which has one entry per node index.
    pub fn new(reasons: Vec<Option<Filter>>) -> Blocked {
        let mut filter_counts = FilterCounts::default();
        for filter in reasons.iter().flatten() {
            filter_counts.add(*filter);
        }
        Blocked {
            reasons: Some(reasons),
            filter_counts,
        }
    }

    fn bytes(&self) -> usize {
        self.reasons.as_ref().map_or(0, Vec::len)
    }

    /// Reevaluates the changed nodes. Returns false if one now fits or the cache was dropped.
    pub(crate) fn still_blocked(
        &mut self,
        nodes: &Nodes,
        changed_nodes: &BTreeSet<NodeIndex>,
        key: &GroupKey,
        requirements: &Requirements,
    ) -> bool {
        let Some(reasons) = &mut self.reasons else {
            return false;
        };
        reasons.resize(nodes.index_count(), None);
        for index in changed_nodes {
            let reason = match requirements.run_filters(nodes, *index, &key.0) {
                Some((_, None)) => return false, // No filter rejects the node.
                Some((_, rejected)) => rejected,
                None => None, // The node was removed.
            };
            let before = std::mem::replace(&mut reasons[index.position()], reason);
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

/// The explanations to write now, as (task ID, text), and when more are due.
#[derive(Debug, Default)]
pub struct Explanations {
    pub tasks: Vec<(Arc<str>, String)>,
    pub next_pass_at: Option<Instant>,
}

impl Group {
    /// Returns up to `limit` explanations to write. New tasks get theirs immediately, whereas
    /// rewrites are rate-limited.
    pub fn explain(&mut self, now: Instant, limit: usize) -> Explanations {
        let mut explanations = Explanations::default();
        let Some(blocked) = &self.blocked else {
            return explanations;
        };
        let text = match blocked.filter_counts.to_string() {
            none if none.is_empty() => "no suitable node".to_owned(),
            reasons => format!("no suitable node ({reasons})"),
        };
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
            // The tasks now have different explanations, so force a rewrite even if the reason
            // reverts.
            self.explanation.text.clear();
        }
        if !self.explanation.unwritten.is_empty() {
            explanations.next_pass_at = Some(now);
        }
        explanations
    }
}

/// The pending groups.
#[derive(Debug, Default)]
pub struct Queue {
    groups: BTreeMap<GroupId, Group>,
    by_key: HashMap<GroupKey, Vec<GroupId>>,
    next_group: u64,
    next_arrival: ArrivalNumber,
    reasons_bytes: usize,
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
    pub fn in_order(&self) -> Vec<GroupId> {
        let groups = self.groups.iter();
        let mut order: Vec<(ArrivalNumber, GroupId)> = groups
            .filter_map(|(id, group)| Some((*group.tasks.first_key_value()?.0, *id)))
            .collect();
        order.sort_unstable();
        order.into_iter().map(|(_, id)| id).collect()
    }

    /// Removes a group for processing; see [`Queue::put_back`].
    pub fn take(&mut self, id: GroupId) -> Option<Group> {
        let group = self.groups.remove(&id)?;
        self.reasons_bytes -= group.blocked.as_ref().map_or(0, Blocked::bytes);
        if let Some(same_key) = self.by_key.get_mut(&group.key) {
            same_key.retain(|other| *other != id);
            if same_key.is_empty() {
                self.by_key.remove(&group.key);
            }
        }
        Some(group)
    }

    /// Reinserts a group unless it is empty. Drops its cached rejections if over the memory limit.
    pub fn put_back(&mut self, id: GroupId, mut group: Group) {
        if group.tasks.is_empty() {
            return;
        }
        if let Some(blocked) = &mut group.blocked {
            if self.reasons_bytes + blocked.bytes() > REASONS_BYTES_MAX {
                blocked.reasons = None;
            }
            self.reasons_bytes += blocked.bytes();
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
