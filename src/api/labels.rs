//! The `swarmmanager.*` labels, which hold what SwarmKit's objects have no field for.
//!
//! One table gives each label's name, objects, type and default. The Control API validates labels
//! against it, and `docs/reference/labels.md` is generated from it.

use std::time::Duration;

use super::time::DURATION_SECONDS_MAX;
use super::types::Annotations;

/// The prefix of all labels in the table.
pub(crate) const PREFIX: &str = "swarmmanager.";

/// A kind of object that has labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum_macros::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Object {
    Cluster,
    Node,
    Service,
    /// The container spec of a service.
    Container,
    Task,
    #[strum(serialize = "secret, config")]
    SecretOrConfig,
}

/// The values that a client may give a label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Type {
    Choice(&'static [&'static str]),
    /// A duration such as `10m`. An empty value selects the default.
    Duration,
    Number,
    /// A cron expression.
    Schedule,
    Text,
    /// None: only managers set the label.
    Internal,
}

/// A row of the table.
pub(crate) struct Label {
    pub name: &'static str,
    pub value: Type,
    objects: &'static [Object],
    default: Option<&'static str>,
    #[cfg(test)]
    description: &'static str,
}

/// Defines a constant for each name, and [`TABLE`]. A label's doc is its text in the reference.
macro_rules! table {
    ($(
        $(#[doc = $doc:literal])+
        $constant:ident = $name:literal, [$($object:ident),+], $value:expr, $default:expr;
    )+) => {
        $($(#[doc = $doc])+ pub const $constant: &str = $name;)+

        const TABLE: &[Label] = &[$(Label {
            name: $name,
            value: $value,
            objects: &[$(Object::$object),+],
            default: $default,
            #[cfg(test)]
            description: concat!($($doc),+),
        }),+];
    };
}

table! {
    /// The times at which a job runs, such as `CRON_TZ=Europe/Berlin 0 3 * * *`, or `never`.
    SCHEDULE_LABEL = "swarmmanager.schedule", [Service], Type::Schedule, None;

    /// The time after which a job's run is stopped and has failed. `0s` sets no limit. It also
    /// applies to a release command, for which the default is `1h`.
    RUN_DEADLINE_LABEL = "swarmmanager.run-deadline", [Service], Type::Duration, None;

    /// The time without progress after which an update has failed. `0s` sets no limit.
    UPDATE_DEADLINE_LABEL = "swarmmanager.update-deadline", [Service], Type::Duration, None;

    /// A command that must succeed once before a new task template is rolled out, such as
    /// `./manage.py migrate`. It is split into words, which replace the container's arguments.
    RELEASE_COMMAND_LABEL = "swarmmanager.release-command", [Service], Type::Text, None;

    /// Up to 16 services of the same stack, such as `db,cache`, that must be ready before a task
    /// starts.
    AFTER_LABEL = "swarmmanager.after", [Service], Type::Text, None;

    /// Whether the service has no tasks, as after `swarmctl stack stop`.
    STOPPED_LABEL = "swarmmanager.stopped",
        [Service], Type::Choice(&["true", "false"]), Some("false");

    /// The limit up to which the restart delay doubles after each failure.
    DELAY_MAX_LABEL = "swarmmanager.restart-delay-max", [Service], Type::Duration, None;

    /// The tie between a task and the node with its local volumes. The cluster's label is the
    /// default for services, and a service's label overrides that of its containers.
    AFFINITY_LABEL = "swarmmanager.volume-affinity",
        [Service, Container, Cluster], Type::Choice(&["prefer", "require", "none"]), None;

    /// Extra time before a node on an unreliable link is marked down.
    HEARTBEAT_GRACE_LABEL = "swarmmanager.heartbeat-grace", [Node], Type::Duration, None;

    /// During a rotation, the ID of the last version that worked, which is then not deleted.
    FALLBACK_LABEL = "swarmmanager.fallback", [SecretOrConfig], Type::Text, None;

    /// The highest replica count or job concurrency of a service.
    MAX_REPLICAS_LABEL = "swarmmanager.max-replicas", [Cluster], Type::Number, Some("100000");

    /// Whether the secrets and configs of stacks are immutable, as with Docker.
    IMMUTABLE_STACK_DATA_LABEL = "swarmmanager.immutable-stack-data",
        [Cluster], Type::Choice(&["true", "false"]), Some("false");

    /// The time for which the failed tasks of removed slots are kept.
    FAILED_TASK_RETENTION_LABEL = "swarmmanager.failed-task-retention",
        [Cluster], Type::Duration, Some("5m");

    /// The time for which `swarmctl node drain` keeps running tasks whose replacements are not
    /// ready. `0s` stops them at once, as Docker does.
    DRAIN_DEADLINE_LABEL = "swarmmanager.drain-deadline", [Cluster], Type::Duration, Some("2m");

    /// The time after which a down worker without runnable tasks is removed. `0s` removes none.
    DOWN_NODE_RETENTION_LABEL = "swarmmanager.down-node-retention",
        [Cluster], Type::Duration, Some("0s");

    /// The number of specs that the history keeps per object.
    HISTORY_SPECS_LABEL = "swarmmanager.history-specs", [Cluster], Type::Number, Some("50");

    /// The size limit of the history, in bytes.
    HISTORY_BYTES_LABEL = "swarmmanager.history-bytes", [Cluster], Type::Number, Some("134217728");

    /// The time for which a removed object stays in the history.
    HISTORY_RETENTION_LABEL = "swarmmanager.history-retention",
        [Cluster], Type::Duration, Some("720h");

    /// The time for which the value of a removed secret is kept. `0s` keeps none.
    HISTORY_SECRET_RETENTION_LABEL = "swarmmanager.history-secret-retention",
        [Cluster], Type::Duration, Some("24h");

    /// On the job that runs a release command, the ID of the service that owns it.
    RELEASE_OF_LABEL = "swarmmanager.release-of", [Service], Type::Internal, None;

    /// On an old version, the name that it had. Also the key of the index of old versions.
    VERSION_OF_LABEL = "swarmmanager.version-of", [SecretOrConfig], Type::Internal, None;

    /// On an old version that was removed, but that a rollback needs. Clients do not see it.
    REMOVED_LABEL = "swarmmanager.removed", [SecretOrConfig], Type::Internal, None;

    /// The number of consecutive failures among the task's predecessors.
    FAILURES_LABEL = "swarmmanager.failures", [Task], Type::Internal, None;

    /// The error of the last of these failures.
    LAST_ERROR_LABEL = "swarmmanager.last-error", [Task], Type::Internal, None;

    /// The longest time for which the task, or one that it replaced during an update, was running.
    LONGEST_RUN_LABEL = "swarmmanager.longest-run", [Task], Type::Internal, None;

    /// On a task with the restart condition `on-failure` whose predecessor exited with code 0.
    ONE_SHOT_LABEL = "swarmmanager.one-shot", [Task], Type::Internal, None;

    /// On a task that got the last good spec, because no task of a later one had been ready, or
    /// its predecessor's spec, because the service's was waiting for its release command.
    LAST_GOOD_LABEL = "swarmmanager.last-good-spec", [Task], Type::Internal, None;

    /// On the first task of a slot, for as long as it waits for its service's dependencies.
    FIRST_TASK_LABEL = "swarmmanager.first-task", [Task], Type::Internal, None;

    /// On a task of an update that gets no address and no node until the dependencies are ready.
    DEFERRED_LABEL = "swarmmanager.deferred", [Task], Type::Internal, None;

    /// On a task that held its slot when its service was stopped. A start fills that slot again.
    SUSPENDED_LABEL = "swarmmanager.suspended", [Task], Type::Internal, None;

    /// On a task whose container was lost, as in a restart of its Engine. The value is
    /// `unstarted` if the task had not been running.
    INTERRUPTED_LABEL = "swarmmanager.interrupted", [Task], Type::Internal, None;

    /// A warning from the scheduler. While the task runs, it is shown as the error, which is the
    /// only text of a status that `docker service ps` prints.
    NOTE_LABEL = "swarmmanager.note", [Task], Type::Internal, None;

    /// The thing that the allocator lacks for the task, as a code such as `free-address`.
    LACK_LABEL = "swarmmanager.lacks", [Task], Type::Internal, None;

    /// The restart delay of one replacement task, instead of the policy's: a backoff, or what is
    /// left of the delay when a node is marked down.
    DELAY_LABEL = "swarmmanager.restart-delay", [Task], Type::Internal, None;

    /// On a task that must be replaced, because its volumes were released or given to another node.
    RELEASED_LABEL = "swarmmanager.volumes-released", [Task], Type::Internal, None;

    /// On a task that was created while its predecessor ran: that task's ID, the cause, the order,
    /// and the IDs of the nodes that rejected earlier attempts.
    REPLACES_LABEL = "swarmmanager.replaces", [Task], Type::Internal, None;

    /// On a task that release 0.3 created for a move, the ID of the task that it replaces.
    MOVED_TASK_LABEL = "swarmmanager.moved-task", [Task], Type::Internal, None;

    /// On a task that release 0.3 created for a move, the ID of the replaced task's node.
    MOVED_NODE_LABEL = "swarmmanager.moved-node", [Task], Type::Internal, None;

    /// The reason for which a manager stopped the task, as a code such as `update`.
    STOP_REASON_LABEL = "swarmmanager.stop-reason", [Task], Type::Internal, None;

    /// The same reason, as a clause that completes "stopped because".
    STOP_DETAIL_LABEL = "swarmmanager.stop-detail", [Task], Type::Internal, None;
}

fn find(name: &str) -> Option<&'static Label> {
    TABLE.iter().find(|label| label.name == name)
}

/// Returns the labels that clients may set on a kind of object.
pub(crate) fn settings(object: Object) -> impl Iterator<Item = &'static Label> + Clone {
    TABLE
        .iter()
        .filter(move |label| label.value != Type::Internal && label.objects.contains(&object))
}

/// Returns whether only managers set the label.
pub fn is_internal(name: &str) -> bool {
    find(name).is_some_and(|label| label.value == Type::Internal)
}

/// Parses the value of a label, or its default if the value is missing or invalid.
fn read<T>(annotations: &Annotations, name: &str, parse: fn(&str) -> Option<T>) -> Option<T> {
    let value = annotations.labels.get(name).and_then(|text| parse(text));
    value.or_else(|| parse(find(name)?.default?))
}

/// Parses a value of [`Type::Duration`].
pub(crate) fn parse_duration(text: &str) -> Option<Duration> {
    let duration = humantime::parse_duration(text).ok()?;
    (duration.as_secs() <= DURATION_SECONDS_MAX as u64).then_some(duration)
}

/// Returns the duration in a label, or the label's default.
pub(crate) fn duration(annotations: &Annotations, name: &str) -> Option<Duration> {
    read(annotations, name, parse_duration)
}

/// Returns the time limit in a label, or `None` if it is missing or zero.
pub(crate) fn deadline(annotations: &Annotations, name: &str) -> Option<Duration> {
    duration(annotations, name).filter(|limit| !limit.is_zero())
}

/// Returns the number in a label, or the label's default, or zero.
pub(crate) fn number(annotations: &Annotations, name: &str) -> u64 {
    read(annotations, name, |text| text.parse::<u64>().ok()).unwrap_or(0)
}

/// Returns whether a label, or else its default, is `true`.
pub(crate) fn is_true(annotations: &Annotations, name: &str) -> bool {
    read(annotations, name, |text| text.parse::<bool>().ok()).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reference::{self, code_list};

    #[test]
    fn names_are_unique_and_defaults_are_valid() {
        for label in TABLE {
            let name = label.name;
            assert!(name.starts_with(PREFIX), "{name}");
            assert_eq!(TABLE.iter().filter(|other| other.name == name).count(), 1);
            let is_valid = |default: &str| match label.value {
                Type::Choice(choices) => choices.contains(&default),
                Type::Duration => parse_duration(default).is_some(),
                Type::Number => default.parse::<u64>().is_ok(),
                Type::Schedule | Type::Text | Type::Internal => false,
            };
            assert!(label.default.is_none_or(is_valid), "{name}");
        }
    }

    #[test]
    fn missing_or_invalid_value_reads_as_the_default() {
        let mut annotations = Annotations::default();
        assert_eq!(number(&annotations, HISTORY_BYTES_LABEL), 128 << 20);
        assert_eq!(duration(&annotations, DELAY_MAX_LABEL), None);
        for (text, seconds) in [("1m", 60), ("", 300), ("soon", 300), ("300y", 300)] {
            annotations.labels = [(FAILED_TASK_RETENTION_LABEL.into(), text.into())].into();
            let read = duration(&annotations, FAILED_TASK_RETENTION_LABEL);
            assert_eq!(read, Some(Duration::from_secs(seconds)), "{text}");
        }
    }

    fn reference_row(label: &Label) -> [String; 5] {
        let objects: Vec<_> = label.objects.iter().map(Object::to_string).collect();
        let value = match label.value {
            Type::Choice(choices) => code_list(choices),
            other => format!("{other:?}").to_lowercase(),
        };
        [
            format!("`{}`", label.name),
            objects.join(", "),
            value,
            code_list(label.default),
            label.description.to_owned(),
        ]
    }

    #[test]
    fn reference_is_current() {
        let header = ["Label", "On", "Value", "Default", "Meaning"];
        let rows = TABLE.iter().map(reference_row);
        reference::check("labels", &reference::table(header, rows));
    }
}
