//! The changes of a service's spec, in words.
//!
//! The history decides which parts of two specs differ, and this module adds their values. Those of
//! variables, labels and commands often hold passwords, so they are shown only on request. Registry
//! credentials and the options of drivers are never shown.

use std::collections::{BTreeMap, BTreeSet};

use prost::{Message as _, Name as _};
use prost_reflect::DynamicMessage;

use crate::api::change::ChangeKind;
use crate::api::labels::{RELEASE_COMMAND_LABEL, STOPPED_LABEL};
use crate::api::types::mount::Type as MountType;
use crate::api::types::port_config::PublishMode;
use crate::api::types::{ContainerSpec, Network, Service, ServiceSpec};
use crate::api::unknown::DESCRIPTORS;
use crate::api::{release, stack, task};
use crate::services::model::filters::rejection::Resource;
use crate::services::model::filters::text::{amount, port_text};
use crate::services::model::history::{SpecPart, changed_parts, references};
use crate::storage::{ReadTx, StoreError};

/// Maximum number of items that a phrase lists.
const ITEMS_MAX: usize = 5;
/// Maximum number of phrases for one service, and of characters in a value.
const PHRASES_MAX: usize = 100;
const VALUE_CHARS_MAX: usize = 200;

/// The labels that only repeat what another phrase says.
const IMPLIED_LABELS: [&str; 3] = [
    "com.docker.stack.image",
    RELEASE_COMMAND_LABEL,
    STOPPED_LABEL,
];

/// The fields of a container's spec that have phrases of their own.
const DESCRIBED_FIELDS: [&str; 10] = [
    "args",
    "command",
    "configs",
    "env",
    "healthcheck",
    "image",
    "labels",
    "mounts",
    "pull_options",
    "secrets",
];

/// Values by the name of their setting, such as "variable PORT", and for a mount by its target too.
type Settings = BTreeMap<(String, Option<String>), String>;

/// Joins the first few items with commas, and counts the others.
pub(super) fn list(items: impl IntoIterator<Item = String>) -> String {
    let mut items = items.into_iter();
    let shown: Vec<String> = items.by_ref().take(ITEMS_MAX).collect();
    let text = shown.join(", ");
    match items.count() {
        0 => text,
        others => format!("{text} and {others} more"),
    }
}

/// Returns a phrase for each difference between two specs. `view` has the networks of both.
pub(super) fn describe(
    view: &ReadTx,
    old: &Service,
    new: &Service,
    show_values: bool,
) -> Result<Vec<String>, StoreError> {
    let old_task = old.spec().task();
    let new_task = new.spec().task();

    // The most important changes come first, since the list is cut off at the end.
    let mut phrases = Vec::new();
    phrases.extend(describe_image(
        &old_task.container().image,
        &new_task.container().image,
    ));
    if task::replicas(old) != task::replicas(new) {
        phrases.push(format!(
            "replicas {} -> {}",
            task::replicas(old),
            task::replicas(new)
        ));
    } else if old.spec().mode != new.spec().mode {
        phrases.push("the size of the job changes".to_owned());
    }
    match (stack::is_stopped(old.spec()), stack::is_stopped(new.spec())) {
        (true, false) => phrases.push("stopped -> started".to_owned()),
        (false, true) => phrases.push("started -> stopped".to_owned()),
        _ => {}
    }
    phrases.extend(compare(&files(old), &files(new), false));

    // A part whose main settings are unchanged differs in some detail, and is only named.
    let mut others = Vec::new();
    for part in changed_parts(old.spec(), new.spec()) {
        // Other parts, such as the environment, may contain passwords. Their values are shown only
        // on request.
        let is_public = matches!(
            part,
            SpecPart::Mounts
                | SpecPart::Ports
                | SpecPart::Networks
                | SpecPart::Resources
                | SpecPart::Placement
        );
        let old_settings = settings(view, old.spec(), part)?;
        let new_settings = settings(view, new.spec(), part)?;
        if old_settings != new_settings {
            phrases.extend(compare(
                &old_settings,
                &new_settings,
                is_public || show_values,
            ));
        } else if !matches!(part, SpecPart::Labels) {
            others.push(part.to_string());
        }
    }

    others.extend(other_fields(old_task.container(), new_task.container()));
    if old_task.log_driver != new_task.log_driver {
        others.push("logging".to_owned());
    }
    if !others.is_empty() {
        phrases.push(format!("changes to {}", others.join(", ")));
    }

    if old_task.force_update != new_task.force_update {
        phrases.push("forced restart".to_owned());
    }
    if phrases.is_empty() && ChangeKind::of(old.spec(), new.spec()) != ChangeKind::None {
        phrases.push("changes to other settings".to_owned());
    }

    if phrases.len() > PHRASES_MAX {
        let omitted = phrases.split_off(PHRASES_MAX).len();
        phrases.push(format!("and {omitted} more"));
    }
    Ok(phrases)
}

/// Shows digests only if the tag is the same, and then only their beginnings.
fn describe_image(old: &str, new: &str) -> Option<String> {
    if old == new {
        return None;
    }

    let (old_tag, old_digest) = old.split_once('@').unwrap_or((old, "no digest"));
    let (new_tag, new_digest) = new.split_once('@').unwrap_or((new, "no digest"));
    if old_tag == new_tag {
        return Some(format!(
            "image {new_tag} ({old_digest:.19} -> {new_digest:.19})"
        ));
    }
    Some(format!("image {old_tag} -> {new_tag}"))
}

/// Returns the IDs of a service's secrets and configs. An ID changes with the data, so comparing IDs
/// finds a new value without reading it.
fn files(service: &Service) -> Settings {
    references(service)
        .map(|(kind, name, id)| ((format!("{kind} {name}"), None), id.clone()))
        .collect()
}

/// Returns the main settings in one part of a spec.
fn settings(view: &ReadTx, spec: &ServiceSpec, part: SpecPart) -> Result<Settings, StoreError> {
    let container = spec.task().container();
    let mut settings = Settings::new();
    let mut set = |name: String, value: &str| {
        settings.insert((name, None), value.to_owned());
    };

    // Flatten the part into named values. A port, for example, is wholly in the name, so it shows
    // as added or removed, never as changed.
    match part {
        SpecPart::Command => {
            let words = [container.command.as_slice(), container.args.as_slice()].concat();
            if !words.is_empty() {
                set(part.to_string(), &words.join(" "));
            }
        }
        SpecPart::ReleaseCommand => {
            if let Some(command) = release::command(spec) {
                set(part.to_string(), command);
            }
        }
        SpecPart::Environment => {
            for entry in &container.env {
                let (name, value) = entry.split_once('=').unwrap_or((entry.as_str(), ""));
                set(format!("variable {name}"), value);
            }
        }
        SpecPart::Labels => {
            for (name, value) in &spec.annotations().labels {
                if !IMPLIED_LABELS.contains(&name.as_str()) {
                    set(format!("label {name}"), value);
                }
            }
        }
        SpecPart::ContainerLabels => {
            for (name, value) in &container.labels {
                set(format!("container label {name}"), value);
            }
        }
        SpecPart::Mounts => {
            for mount in &container.mounts {
                let kind = match mount.r#type() {
                    MountType::Volume | MountType::Cluster => "volume",
                    _ => "mount",
                };
                let access = if mount.readonly { ":ro" } else { "" };

                // A mount is identified by its target, so a new source shows as a change.
                let key = (kind.to_owned(), Some(mount.target.clone()));
                settings.insert(key, format!("{}{access}", mount.source));
            }
        }
        SpecPart::Ports => {
            set(
                "endpoint mode".to_owned(),
                &spec.endpoint().mode().as_str_name().to_lowercase(),
            );
            for port in &spec.endpoint().ports {
                let kind = match port.publish_mode() {
                    PublishMode::Host => "host port",
                    PublishMode::Ingress => "port",
                };
                let target = port_text(&(port.protocol, port.target_port));
                set(format!("{kind} {}:{target}", port.published_port), "");
            }
        }
        SpecPart::Networks => {
            for attachment in &spec.task().networks {
                if let Some(network) = view.get::<Network>(&attachment.target)? {
                    set(format!("network {}", network.spec().annotations().name), "");
                }
            }
        }
        SpecPart::Resources => {
            let resources = spec.task().resources();
            for (kind, amounts) in [
                ("limit", resources.limits()),
                ("reservation", resources.reservations()),
            ] {
                if amounts.nano_cpus != 0 {
                    set(
                        format!("CPU {kind}"),
                        &amount(&Resource::Cpu, amounts.nano_cpus.into()),
                    );
                }
                if amounts.memory_bytes != 0 {
                    set(
                        format!("memory {kind}"),
                        &amount(&Resource::Memory, amounts.memory_bytes.into()),
                    );
                }
            }
        }
        SpecPart::Placement => {
            let placement = spec.task().placement();
            for constraint in &placement.constraints {
                set(format!("constraint {constraint}"), "");
            }
            if placement.max_replicas != 0 {
                set(
                    "replicas per node".to_owned(),
                    &placement.max_replicas.to_string(),
                );
            }
        }
        SpecPart::HealthCheck
        | SpecPart::RestartPolicy
        | SpecPart::UpdatePolicy
        | SpecPart::RollbackPolicy
        | SpecPart::Credentials => {}
    }
    Ok(settings)
}

/// Returns a phrase for each setting that is added, removed or changed.
fn compare(old: &Settings, new: &Settings, show_values: bool) -> Vec<String> {
    let mut phrases = Vec::new();
    for key @ (name, target) in BTreeSet::from_iter(old.keys().chain(new.keys())) {
        let with_value = |value: &str| {
            if show_values && !value.is_empty() {
                format!("{name} {value:.VALUE_CHARS_MAX$}")
            } else {
                name.clone()
            }
        };
        let place = match target {
            Some(target) => format!(" at {target:.VALUE_CHARS_MAX$}"),
            None => String::new(),
        };

        match (old.get(key), new.get(key)) {
            (Some(old), Some(new)) if old != new => {
                if show_values {
                    phrases.push(format!("{} -> {new:.VALUE_CHARS_MAX$}", with_value(old)));
                } else {
                    phrases.push(format!("{name} changes"));
                }
            }
            (Some(old), None) => phrases.push(format!("{}{place} is removed", with_value(old))),
            (None, Some(new)) => phrases.push(format!("{}{place} is added", with_value(new))),
            _ => {}
        }
    }
    phrases
}

/// Names the remaining fields in which two containers differ, such as "stop grace period".
fn other_fields(old: &ContainerSpec, new: &ContainerSpec) -> Vec<String> {
    let Some(descriptor) = DESCRIPTORS.get_message_by_name(&ContainerSpec::full_name()) else {
        return Vec::new();
    };
    let reflect = |spec: &ContainerSpec| {
        DynamicMessage::decode(descriptor.clone(), spec.encode_to_vec().as_slice())
    };
    let (Ok(old), Ok(new)) = (reflect(old), reflect(new)) else {
        return Vec::new();
    };

    let mut names = Vec::new();
    for field in descriptor.fields() {
        if !DESCRIBED_FIELDS.contains(&field.name())
            && old.get_field(&field) != new.get_field(&field)
        {
            names.push(field.name().replace('_', " "));
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::Mount;
    use crate::api::types::task_spec::Runtime;
    use crate::storage::testutil::TestStore;

    fn database(version: &str) -> Service {
        let container = ContainerSpec {
            image: format!("db:16@sha256:{}", version.repeat(64)),
            args: vec![format!("--password={version}")],
            user: version.to_owned(),
            mounts: vec![Mount {
                r#type: MountType::Volume as i32,
                source: format!("data{version}"),
                target: "/data".to_owned(),
                ..Mount::default()
            }],
            ..ContainerSpec::default()
        };
        let mut service = Service::default();
        let task = service
            .spec
            .get_or_insert_default()
            .task
            .get_or_insert_default();
        task.runtime = Some(Runtime::Container(container));
        service
    }

    #[test]
    fn renamed_volume_and_new_digest_are_shown_but_a_command_is_not() {
        let store = TestStore::new();
        let phrases = store.view(|view| describe(view, &database("1"), &database("2"), false));
        let expected = [
            "image db:16 (sha256:111111111111 -> sha256:222222222222)",
            "command changes",
            "volume data1 -> data2",
            "changes to user",
        ];
        assert_eq!(phrases.unwrap(), expected);
    }

    #[test]
    fn values_that_may_be_passwords_are_shown_only_on_request() {
        let service = |password: &str| {
            let labels = |name: &str| [(name.to_owned(), password.to_owned())];
            let container = ContainerSpec {
                env: vec![format!("PASSWORD={password}")],
                labels: labels("auth").into(),
                ..ContainerSpec::default()
            };
            let mut service = Service::default();
            let spec = service.spec.get_or_insert_default();
            spec.task.get_or_insert_default().runtime = Some(Runtime::Container(container));
            let annotations = spec.annotations.get_or_insert_default();
            annotations.labels.extend(labels("auth"));
            annotations.labels.extend(labels(RELEASE_COMMAND_LABEL));
            service
        };

        let store = TestStore::new();
        for show_values in [false, true] {
            let old = service("secret1");
            let new = service("secret2");
            let phrases = store
                .view(|view| describe(view, &old, &new, show_values))
                .unwrap();
            assert_eq!(phrases.len(), 4, "{phrases:?}");
            for phrase in phrases {
                assert_eq!(phrase.contains("secret"), show_values, "{phrase}");
            }
        }
    }
}
