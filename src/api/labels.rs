//! The `swarmmanager.*` labels, which hold what SwarmKit's objects have no field for.
//!
//! One table gives each label's name, objects, type and default. The Control API validates labels
//! against it, and `docs/reference/labels.md` is generated from it. The names of internal labels are
//! private to `api`. Those of tasks are in [`crate::services::model::facts`].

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
        $vis:vis $constant:ident = $name:literal, [$($object:ident),+], $value:expr, $default:expr;
    )+) => {
        $($(#[doc = $doc])+ $vis const $constant: &str = $name;)+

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
    pub SCHEDULE_LABEL = "swarmmanager.schedule", [Service], Type::Schedule, None;

    /// The time after which a job's run is stopped and has failed. `0s` sets no limit. It also
    /// applies to a release command, for which the default is `1h`.
    pub RUN_DEADLINE_LABEL = "swarmmanager.run-deadline", [Service], Type::Duration, None;

    /// The time without progress after which an update has failed. `0s` sets no limit.
    pub UPDATE_DEADLINE_LABEL = "swarmmanager.update-deadline", [Service], Type::Duration, None;

    /// Whether a stop-first update or rollback keeps the old task until the new image has been pulled.
    /// With `false`, the old task stops before the pull, as with Docker.
    pub PULL_FIRST_LABEL = "swarmmanager.pull-first",
        [Service], Type::Choice(&["true", "false"]), Some("true");

    /// A command that must succeed once before a new task template is rolled out, such as
    /// `./manage.py migrate`. It is split into words, which replace the container's arguments.
    pub RELEASE_COMMAND_LABEL = "swarmmanager.release-command", [Service], Type::Text, None;

    /// Up to 16 services of the same stack, such as `db,cache`, that must be ready before a task
    /// starts.
    pub AFTER_LABEL = "swarmmanager.after", [Service], Type::Text, None;

    /// The number of replicas that may be unavailable at once, at least 1. Updates, rebalancing and
    /// `swarmctl node drain` wait rather than exceed it.
    pub MAX_UNAVAILABLE_LABEL = "swarmmanager.max-unavailable", [Service], Type::Number, None;

    /// With `true`, the service runs no tasks. `swarmctl stack stop` sets this label.
    pub STOPPED_LABEL = "swarmmanager.stopped",
        [Service], Type::Choice(&["true", "false"]), Some("false");

    /// If set, the restart delay doubles after each failure, up to this limit.
    pub DELAY_MAX_LABEL = "swarmmanager.restart-delay-max", [Service], Type::Duration, None;

    /// Whether a task waits for the node that has its local volumes. The cluster's label is the
    /// default for services, and a service's label overrides that of its containers.
    pub AFFINITY_LABEL = "swarmmanager.volume-affinity",
        [Service, Container, Cluster], Type::Choice(&["prefer", "require", "none"]), None;

    /// Extra time before a node on an unreliable link is marked down.
    pub HEARTBEAT_GRACE_LABEL = "swarmmanager.heartbeat-grace", [Node], Type::Duration, None;

    /// During a rotation, the ID of the last version that worked, which is then not deleted.
    pub FALLBACK_LABEL = "swarmmanager.fallback", [SecretOrConfig], Type::Text, None;

    /// The highest replica count or job concurrency of a service.
    pub MAX_REPLICAS_LABEL = "swarmmanager.max-replicas", [Cluster], Type::Number, Some("100000");

    /// Whether the secrets and configs of stacks are immutable, as with Docker.
    pub IMMUTABLE_STACK_DATA_LABEL = "swarmmanager.immutable-stack-data",
        [Cluster], Type::Choice(&["true", "false"]), Some("false");

    /// The time for which a replica's failed tasks stay listed after scaling down has removed it.
    pub FAILED_TASK_RETENTION_LABEL = "swarmmanager.failed-task-retention",
        [Cluster], Type::Duration, Some("5m");

    /// The time for which `swarmctl node drain` keeps running tasks whose replacements are not
    /// ready. `0s` stops them at once, as Docker does.
    pub DRAIN_DEADLINE_LABEL = "swarmmanager.drain-deadline", [Cluster], Type::Duration, Some("2m");

    /// The time after which a worker that is down and has no tasks is removed. `0s` removes none.
    pub DOWN_NODE_RETENTION_LABEL = "swarmmanager.down-node-retention",
        [Cluster], Type::Duration, Some("0s");

    /// The number of specs that the history keeps per object.
    pub HISTORY_SPECS_LABEL = "swarmmanager.history-specs", [Cluster], Type::Number, Some("50");

    /// The size limit of the history, in bytes.
    pub HISTORY_BYTES_LABEL = "swarmmanager.history-bytes",
        [Cluster], Type::Number, Some("134217728");

    /// The time for which a removed object stays in the history.
    pub HISTORY_RETENTION_LABEL = "swarmmanager.history-retention",
        [Cluster], Type::Duration, Some("720h");

    /// The time for which the value of a removed secret is kept. `0s` keeps none.
    pub HISTORY_SECRET_RETENTION_LABEL = "swarmmanager.history-secret-retention",
        [Cluster], Type::Duration, Some("24h");

    /// On the job that runs a release command, the ID of the service that owns it.
    pub(super) RELEASE_OF_LABEL = "swarmmanager.release-of", [Service], Type::Internal, None;

    /// On an old version of a secret or config, its original name.
    pub(super) VERSION_OF_LABEL = "swarmmanager.version-of", [SecretOrConfig], Type::Internal, None;

    /// Marks a removed version that is kept for a rollback, and hidden from clients.
    pub(super) REMOVED_LABEL = "swarmmanager.removed", [SecretOrConfig], Type::Internal, None;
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
pub fn deadline(annotations: &Annotations, name: &str) -> Option<Duration> {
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
    use crate::testutil::reference::{self, code_list};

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
