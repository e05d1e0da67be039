//! The facts that managers record about a task, beyond the fields of SwarmKit's `Task`.
//!
//! Each fact is stored as a label of the task, because Docker's managers must replicate it during a
//! migration. Only this module knows the names and formats of those labels. The rules read all
//! facts with `TaskFacts::of` or just one, as with `TaskFacts::origin`, and use `TaskFacts::edit`
//! to write.
//!
//! A later version may add labels or values. An edit therefore writes only the labels of the facts
//! that it changes, and all others stay as they are. [`unreadable_labels`] lists those that this
//! version does not understand.

use std::borrow::Cow;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use strum_macros::{Display, EnumDiscriminants, EnumString};

use crate::api::labels::{PREFIX, parse_duration};
use crate::api::task::{self, READY, REJECTED};
use crate::api::types::Task;

/// Number of times that a rejected successor is tried again before its slot has failed.
const RETRIES_MAX: usize = 2;

/// Status message with which SwarmKit and version 0.2 mark an evicted task as REJECTED.
pub(crate) const EVICTED_MESSAGE: &str = "task rejected by constraint enforcer";

const STOP_LABEL: &str = "swarmmanager.stop-reason";

/// Defines the struct of the metadata that is stored in task labels. Each row gives a field, its
/// label, a function that decodes the label's value, and a function that encodes the field (`None`
/// for no label).
macro_rules! facts {
    ($(
        $(#[doc = $doc:literal])+
        $field:ident: $type:ty = $label:expr, $decode:expr, $encode:expr;
    )+) => {
        /// The metadata that managers keep in a task's labels, decoded. The default value
        /// corresponds to a task without labels.
        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        pub(crate) struct TaskFacts<'a> {
            $($(#[doc = $doc])+ pub $field: $type,)+
        }

        const LABELS: &[&str] = &[$($label),+];

        impl<'a> TaskFacts<'a> {
            /// Decodes all of the manager's labels on a task, borrowing texts instead of
            /// allocating.
            pub(crate) fn of(task: &'a Task) -> Self {
                Self { $($field: Self::$field(task)),+ }
            }

            $(
                /// Decodes only the task label for this field, at the cost of one map lookup.
                pub(crate) fn $field(task: &'a Task) -> $type {
                    let value = task.annotations().labels.get($label);
                    value.map(String::as_str).map($decode).unwrap_or_default()
                }
            )+

            /// Returns the task label and its new value for each field that differs from `old`.
            fn changes_since(&self, old: &Self) -> Vec<(&'static str, Option<String>)> {
                let mut changes = Vec::new();
                $(if self.$field != old.$field {
                    let encode: fn(&$type) -> Option<String> = $encode;
                    changes.push(($label, encode(&self.$field)));
                })+
                changes
            }
        }
    };
}

facts! {
    /// The number of consecutive failures among the task's predecessors.
    failures: Option<u64> = "swarmmanager.failures", parse, display;

    /// The error of the last of these failures.
    last_error: Option<Cow<'a, str>> = "swarmmanager.last-error", borrow, display;

    /// The longest time for which the task, or one that it replaced during an update, was running.
    longest_run: Duration = "swarmmanager.longest-run",
        |text| parse_duration(text).unwrap_or_default(), |run| format_duration(&Some(*run));

    /// On a task with the restart condition `on-failure` whose predecessor exited with code 0.
    is_one_shot: bool = "swarmmanager.one-shot", |_| true, mark;

    /// On a task that got the last good spec, because no task of a later one had been ready, or
    /// its predecessor's spec, because the service's was waiting for its release command.
    origin: Origin = "swarmmanager.last-good-spec",
        |_| Origin::EarlierSpec, |origin| mark(&(*origin == Origin::EarlierSpec));

    /// On a task whose creation time is not the latest in its slot, as after the clock was set
    /// back: a number that replaces that time, in Unix nanoseconds, when the tasks are ordered.
    order: Option<i128> = task::ORDER_LABEL, parse, display;

    /// On the first task of a slot, for as long as it waits for its service's dependencies.
    is_first: bool = "swarmmanager.first-task", |_| true, mark;

    /// On a successor that gets no address and no node until the dependencies are ready, and
    /// enough other replicas are available.
    is_deferred: bool = "swarmmanager.deferred", |_| true, mark;

    /// On a task that held its slot when its service was stopped. A start fills that slot again.
    is_suspended: bool = "swarmmanager.suspended", |_| true, mark;

    /// On a task whose container was lost, as in a restart of its Engine. The value is
    /// `unstarted` if the task had not been running.
    interruption: Option<Interruption> = "swarmmanager.interrupted",
        |text| parse(text).or(Some(Interruption::WhileRunning)), display;

    /// A warning from the scheduler. While the task runs, it is shown as the error, which is the
    /// only text of a status that `docker service ps` prints.
    note: Option<Cow<'a, str>> = "swarmmanager.note", borrow, display;

    /// The thing that the allocator lacks for the task, as a code such as `free-address`.
    lack: Option<AllocationFailure> = "swarmmanager.lacks", parse, display;

    /// The IDs of the nodes to try first: the replica's last node after another has rejected it, or
    /// the nodes that have an address in a subnet which has none left.
    preferred_nodes: Option<Cow<'a, str>> = "swarmmanager.preferred-nodes", borrow, display;

    /// On a start-first successor without a node, the ID of the service whose old task will free the
    /// room that it waits for.
    room_holder_id: Option<Cow<'a, str>> = "swarmmanager.room-holder", borrow, display;

    /// The time from the creation of a prepared task until it may start: zero, the policy's restart
    /// delay, a backoff, or what is left of the delay when a node is marked down.
    own_delay: Option<Duration> = "swarmmanager.restart-delay", parse_duration, format_duration;

    /// On a task that must be replaced, because its volumes were released or given to another node.
    is_released: bool = "swarmmanager.volumes-released", |_| true, |it| it.then(|| it.to_string());

    /// On a task that was created while its predecessor ran: that task's ID, the cause, the order,
    /// and the IDs of the nodes that rejected earlier attempts.
    succession: Option<Succession<'a>> = "swarmmanager.replaces",
        Succession::decode, |it| it.as_ref().map(Succession::encode);

    /// On a task that version 0.3 created for a move, the ID of the task that it replaces.
    moved_task: Option<Cow<'a, str>> = "swarmmanager.moved-task", borrow, display;

    /// On a task that version 0.3 created for a move, the ID of the replaced task's node.
    moved_node: Option<Cow<'a, str>> = "swarmmanager.moved-node", borrow, display;

    /// The reason for which a manager stopped the task, as a code such as `update`.
    stop: Option<StopKind> = STOP_LABEL, parse, display;

    /// The same reason, as a clause that completes "stopped because".
    stop_detail: Option<Cow<'a, str>> = "swarmmanager.stop-detail", borrow, display;
}

impl TaskFacts<'_> {
    /// Lets `change` edit the metadata in a task's labels. Returns true if anything has changed.
    pub(crate) fn edit(task: &mut Task, change: impl FnOnce(&mut TaskFacts<'_>)) -> bool {
        let old = TaskFacts::of(task);
        let mut new = old.clone();
        change(&mut new);
        let is_changed = new != old;

        for (name, value) in new.changes_since(&old) {
            let labels = &mut task.annotations.get_or_insert_default().labels;
            match value {
                Some(value) => labels.insert(name.to_owned(), value),
                None => labels.remove(name),
            };
        }
        is_changed
    }
}

fn parse<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok()
}

fn borrow(text: &str) -> Option<Cow<'_, str>> {
    Some(text.into())
}

fn display<T: ToString>(value: &Option<T>) -> Option<String> {
    value.as_ref().map(T::to_string)
}

fn format_duration(duration: &Option<Duration>) -> Option<String> {
    display(&duration.map(humantime::format_duration))
}

/// Encodes a boolean: true as a label with an empty value, and false as no label.
fn mark(is_set: &bool) -> Option<String> {
    is_set.then(String::new)
}

/// Returns the names of the task's `swarmmanager.*` labels that this version does not know, or
/// whose values it cannot fully decode.
pub fn unreadable_labels(task: &Task) -> impl Iterator<Item = &str> {
    let known = TaskFacts::of(task).changes_since(&TaskFacts::default());
    let labels = task.annotations().labels.iter();
    labels.filter_map(move |(name, value)| {
        let is_known = known.contains(&(name, Some(value.clone())));
        (name.starts_with(PREFIX) && !is_known).then_some(name.as_str())
    })
}

/// Returns true if managers use the task label with this name for their own metadata.
pub(crate) fn is_internal(name: &str) -> bool {
    LABELS.contains(&name)
}

/// Removes the manager's own labels before a task is sent to its node. An Engine puts a task's
/// labels on the container, and these labels can quote a failed command.
pub(crate) fn without_internal_labels(mut task: Arc<Task>) -> Arc<Task> {
    if task.annotations().labels.keys().any(|key| is_internal(key)) {
        let annotations = Arc::make_mut(&mut task).annotations.get_or_insert_default();
        annotations.labels.retain(|key, _| !is_internal(key));
    }
    task
}

/// The spec from which a task was created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The task was created from the spec that its service had at the time.
    #[default]
    ServiceSpec,
    /// The task was created from the last spec known to work or, while the service's update waited
    /// for its release command, from the spec of the task that it replaced.
    EarlierSpec,
}

/// The time at which a task lost its container, as in a restart of its Engine or host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, EnumString)]
pub(crate) enum Interruption {
    #[strum(serialize = "")]
    WhileRunning,
    /// The container vanished before it ran, as with `docker container prune`, or the Engine
    /// cancelled its creation.
    #[strum(serialize = "unstarted")]
    BeforeStart,
}

/// The resource that the allocator could not allocate for a task. The allocator's state exists only
/// in the leader's memory, so the cause is recorded on the task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, EnumString)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum AllocationFailure {
    FreeAddress,
    RequestedAddress,
    Port,
    Ingress,
    Network,
}

/// The operation for which a running task is being replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, EnumString)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Trigger {
    /// An update or a rollback.
    Update,
    Drain,
    Rebalance,
}

/// The point at which the old task is told to stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, EnumString)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Order {
    /// The old task stops once its replacement runs and has had time to settle.
    StartFirst,
    /// The old task stops once its replacement is ready to start.
    StopFirst,
    /// The old task stops as soon as its replacement is assigned to another node, because they have
    /// a volume that perhaps only one host can mount, and preparing a task mounts it. On the same
    /// node, the old task stops once the replacement is ready to start.
    Exclusive,
}

/// The link from a task to the running task that it is to [replace](super::slot).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Succession<'a> {
    pub predecessor_id: Cow<'a, str>,
    pub trigger: Trigger,
    pub order: Order,
    /// The IDs of the nodes that rejected the last successors of the same task, newest first.
    pub rejected_on: [Option<Cow<'a, str>>; RETRIES_MAX],
}

impl<'a> Succession<'a> {
    /// Builds the reference from a replacement task to the task that it replaces, with an empty
    /// list of nodes that rejected earlier attempts.
    pub(crate) fn new(
        predecessor_id: impl Into<Cow<'a, str>>,
        trigger: Trigger,
        order: Order,
    ) -> Self {
        Succession {
            predecessor_id: predecessor_id.into(),
            trigger,
            order,
            rejected_on: Default::default(),
        }
    }

    /// Returns the task's link to its predecessor, if it has one.
    pub(crate) fn of(task: &'a Task) -> Option<Self> {
        if let Some(link) = TaskFacts::succession(task) {
            return Some(link);
        }

        // State that version 0.3 wrote during a move has another label, without the order.
        let predecessor_id = TaskFacts::moved_task(task)?;
        let order = match task.desired_state {
            READY => Order::StopFirst,
            _ => Order::StartFirst,
        };
        Some(Self::new(predecessor_id, Trigger::Rebalance, order))
    }

    /// Stores the link on the successor, and returns true if that has changed the task.
    pub(super) fn record(self, task: &mut Task) -> bool {
        TaskFacts::edit(task, |facts| facts.succession = Some(self.into_owned()))
    }

    pub(crate) fn into_owned(self) -> Succession<'static> {
        Succession {
            rejected_on: self.rejected_on.map(|id| Some(id?.into_owned().into())),
            ..Succession::new(self.predecessor_id.into_owned(), self.trigger, self.order)
        }
    }

    /// Returns true if a node has rejected an earlier successor of the same task.
    pub(crate) fn is_retry(&self) -> bool {
        self.rejected_on[0].is_some()
    }

    fn decode(text: &'a str) -> Option<Self> {
        let mut words = text.split(' ');
        let mut link = Self::new(words.next()?, parse(words.next()?)?, parse(words.next()?)?);
        link.rejected_on.fill_with(|| words.next().map(Cow::from));
        Some(link)
    }

    fn encode(&self) -> String {
        let mut text = format!("{} {} {}", self.predecessor_id, self.trigger, self.order);
        text.extend(self.rejected_on.iter().flatten().flat_map(|id| [" ", id]));
        text
    }
}

/// The reason why the manager stops a task. It appears in `inspect` and in watch events, as a
/// [`StopKind`] and a text. It is recorded with the change of the desired state, except that an
/// evicted or stuck task gets its reason beforehand.
#[derive(Debug, Clone, PartialEq, Eq, EnumDiscriminants)]
#[strum_discriminants(name(StopKind), derive(Display, EnumString))]
#[strum_discriminants(strum(serialize_all = "kebab-case"))]
pub(crate) enum StopReason {
    Update,
    Rollback,
    Scale,
    ServiceRemoved,
    /// The task's service was stopped.
    Stopped,
    /// A job began another iteration.
    NextIteration,
    /// The run of a job has exceeded its deadline.
    Deadline,
    /// A release command that had not started is no longer needed.
    Cancelled,
    /// Another task already serves as the same replica.
    Surplus,
    /// The task is moving to another node.
    Rebalance,
    /// The task's local volumes were released, or are now recorded on another node.
    Volume,
    /// A client removed the task itself.
    TaskRemoved,
    /// The task ended by itself, or could not be run.
    #[strum_discriminants(strum(serialize = "ended"))]
    Terminated,
    /// The task's node has kept reporting an error while it prepared the task.
    Stuck,
    /// The task's node is down. The value is a text such as "NODE_ID is down since TIME", whereas
    /// the next four variants have only the node ID.
    NodeDown(String),
    NodeDrained(String),
    NodeRemoved(String),
    /// The node misses heartbeats and has not accepted the task.
    #[strum_discriminants(strum(serialize = "node-silent"))]
    NodeDisconnected(String),
    /// The node no longer offers what the task needs.
    Constraint(String),
    /// The task must give up a cluster volume. Holds a text such as "NAME is drained".
    ClusterVolume(String),
}

impl StopReason {
    /// Returns a clause that completes "stopped because".
    fn detail(&self) -> String {
        match self {
            StopReason::Update => "its service was updated".to_owned(),
            StopReason::Rollback => "its service was rolled back".to_owned(),
            StopReason::Scale => "its service was scaled down".to_owned(),
            StopReason::ServiceRemoved => "its service was removed".to_owned(),
            StopReason::Stopped => "its service was stopped".to_owned(),
            StopReason::NextIteration => "its job was restarted".to_owned(),
            StopReason::Deadline => "its run exceeded the deadline".to_owned(),
            StopReason::Cancelled => "its release command was no longer needed".to_owned(),
            StopReason::Surplus => "another task has its slot".to_owned(),
            StopReason::Rebalance => "it was moved to another node".to_owned(),
            StopReason::Volume => "its volumes were released or are on another node".to_owned(),
            StopReason::TaskRemoved => "it was removed".to_owned(),
            StopReason::Terminated => "it terminated".to_owned(),
            StopReason::Stuck => "its node kept failing to prepare it".to_owned(),
            StopReason::NodeDown(outage) => format!("node {outage}"),
            StopReason::NodeDrained(node) => format!("node {node} is drained"),
            StopReason::NodeRemoved(node) => format!("node {node} was removed"),
            StopReason::NodeDisconnected(node) => {
                format!("node {node} missed heartbeats before accepting it")
            }
            StopReason::Constraint(node) => format!("node {node} no longer meets its requirements"),
            StopReason::ClusterVolume(loss) => format!("volume {loss}"),
        }
    }

    /// Records the reason and returns true. If the task already has a stop reason, even of an
    /// unknown kind, keeps that and returns false.
    pub(crate) fn record(&self, task: &mut Task) -> bool {
        if task.annotations().labels.contains_key(STOP_LABEL) {
            return false;
        }
        TaskFacts::edit(task, |facts| {
            facts.stop = Some(self.into());
            facts.stop_detail = Some(self.detail().into());
        })
    }
}

/// Returns true for a rejected successor that is tried again at once. The fault may be its node's,
/// such as a full disk, so it uses no restart attempt and fails no update yet.
pub(crate) fn has_retry_left(task: &Task) -> bool {
    task::observed_state(task) == REJECTED
        && Succession::of(task).is_some_and(|link| link.rejected_on.contains(&None))
}

/// Returns true if the task was evicted because it no longer fits its node, or must give up a
/// cluster volume. An eviction does not count as a failure.
pub(crate) fn was_evicted(task: &Task) -> bool {
    let stop = TaskFacts::stop(task);
    matches!(stop, Some(StopKind::Constraint | StopKind::ClusterVolume))
        || (task::observed_state(task) == REJECTED && task.status().message == EVICTED_MESSAGE)
}

/// Returns true if the task ended because its Engine or host restarted, whatever its exit code.
pub(crate) fn was_interrupted(task: &Task) -> bool {
    TaskFacts::interruption(task).is_some()
}

/// Records on the task that its replica has run for `run`, rounded down to milliseconds, unless a
/// longer time is recorded. Any leader can thus tell whether the replica has outlasted the monitor
/// period of an update.
pub(crate) fn record_run(task: &mut Task, run: Duration) {
    let run = Duration::new(run.as_secs(), run.subsec_millis() * 1_000_000);
    TaskFacts::edit(task, |facts| facts.longest_run = facts.longest_run.max(run));
}

/// Returns the delay before this replacement task starts.
pub(crate) fn start_delay(task: &Task) -> Duration {
    TaskFacts::own_delay(task).unwrap_or_else(|| task::restart_delay(task))
}

/// Returns the code and the detail of the task's stop reason, as clients see them.
#[cfg(test)]
pub(crate) fn reason_of(task: &Task) -> Option<(&str, &str)> {
    let label = |name: &str| task.annotations().labels.get(name).map(String::as_str);
    label(STOP_LABEL).zip(label("swarmmanager.stop-detail"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labelled(labels: &[(&str, &str)]) -> Task {
        let mut task = Task::default();
        let labels = labels
            .iter()
            .map(|(name, value)| (format!("{PREFIX}{name}"), value.to_string()));
        task.annotations.get_or_insert_default().labels = labels.collect();
        task
    }

    #[test]
    fn facts_have_the_labels_of_earlier_releases() {
        let stored = labelled(&[
            ("failures", "3"),
            ("last-error", "exit 1"),
            ("longest-run", "1m 1s 500ms"),
            ("one-shot", ""),
            ("last-good-spec", ""),
            ("order", "7"),
            ("first-task", ""),
            ("deferred", ""),
            ("suspended", ""),
            ("interrupted", ""),
            ("note", "left its data"),
            ("lacks", "free-address"),
            ("preferred-nodes", "n1 n2"),
            ("room-holder", "s1"),
            ("restart-delay", "0s"),
            ("volumes-released", "true"),
            ("replaces", "t1 drain stop-first n2 n1"),
            ("moved-task", "t0"),
            ("moved-node", "n0"),
            ("stop-reason", "node-silent"),
            ("stop-detail", "it was late"),
        ]);
        let facts = TaskFacts {
            failures: Some(3),
            last_error: Some("exit 1".into()),
            longest_run: Duration::from_millis(61_500),
            is_one_shot: true,
            origin: Origin::EarlierSpec,
            order: Some(7),
            is_first: true,
            is_deferred: true,
            is_suspended: true,
            interruption: Some(Interruption::WhileRunning),
            note: Some("left its data".into()),
            lack: Some(AllocationFailure::FreeAddress),
            preferred_nodes: Some("n1 n2".into()),
            room_holder_id: Some("s1".into()),
            own_delay: Some(Duration::ZERO),
            is_released: true,
            succession: Some(Succession {
                rejected_on: [Some("n2".into()), Some("n1".into())],
                ..Succession::new("t1", Trigger::Drain, Order::StopFirst)
            }),
            moved_task: Some("t0".into()),
            moved_node: Some("n0".into()),
            stop: Some(StopKind::NodeDisconnected),
            stop_detail: Some("it was late".into()),
        };
        assert_eq!(TaskFacts::of(&stored), facts);
        assert_eq!(unreadable_labels(&stored).count(), 0);
        let mut written = Task::default();
        assert!(TaskFacts::edit(&mut written, |it| *it = facts));
        assert_eq!(written, stored);
    }

    #[test]
    fn edit_without_a_change_writes_nothing() {
        let mut task = Task::default();
        assert!(!TaskFacts::edit(&mut task, |it| it.is_first = false));
        assert_eq!(task, Task::default());
    }

    #[test]
    fn labels_of_a_later_release_are_reported_and_survive_edits() {
        let stop = ("stop-reason", "window");
        for label in [
            ("window", "night"),
            ("failures", "-1"),
            ("longest-run", "ages"),
            ("restart-delay", "999999999999y"),
            ("interrupted", "paused"),
            ("suspended", "twice"),
            ("lacks", "luck"),
            ("replaces", ""),
            ("replaces", "t1 canary stop-first"),
            ("replaces", "t1 update stop-first n3 n2 n1"),
        ] {
            let mut task = labelled(&[label, stop, ("deferred", "")]);
            let unreadable = Vec::from_iter(unreadable_labels(&task));
            let mut expected = [label.0, stop.0].map(|name| format!("{PREFIX}{name}"));
            expected.sort();
            assert_eq!(unreadable, expected);
            TaskFacts::edit(&mut task, |it| (it.is_deferred, it.lack) = (false, None));
            record_run(&mut task, Duration::ZERO);
            StopReason::Scale.record(&mut task);
            assert_eq!(task, labelled(&[label, stop]));
        }
    }
}
