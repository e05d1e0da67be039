//! The parts of an Engine's objects and events that the roles `view` and `deploy` see.

use std::future::ready;

use axum::body::Body;
use futures::TryStreamExt as _;
use serde_json::Value;

use crate::docker_api::proxy::event_lines;
use crate::docker_api::redact::blank_env;
use crate::services::model::facts::is_internal;

/// The members of a JSON object that are shown.
pub(super) struct Shown {
    whole: &'static [&'static str],
    in_part: &'static [(&'static str, Shown)],
}

/// The allow-list for containers, images, volumes and plugins.
pub(super) const ENGINE_FIELDS: Shown = Shown {
    whole: &[
        "Id",
        "Name",
        "Names",
        "Created",
        "CreatedAt",
        "Labels",
        "Driver",
        "Platform",
        "Os",
        "Architecture",
        "Enabled",
        "Image",
        "ImageID",
        "Ports",
        "Status",
        "RestartCount",
        "Mounts",
        "NetworkSettings",
        "RepoTags",
        "RepoDigests",
        "ParentId",
        "Size",
        "SharedSize",
        "VirtualSize",
        "Containers",
        "Scope",
        "Mountpoint",
        "Warnings",
    ],
    in_part: &[
        ("State", STATE),
        ("Config", CONFIG),
        ("HostConfig", HOST_CONFIG),
        ("Volumes", VOLUME),
        ("ClusterVolume", CLUSTER_VOLUME),
    ],
};
const STATE: Shown = Shown {
    whole: &[
        "Status",
        "Running",
        "Paused",
        "Restarting",
        "OOMKilled",
        "Dead",
        "Pid",
        "ExitCode",
        "StartedAt",
        "FinishedAt",
    ],
    in_part: &[("Health", HEALTH)],
};
const HEALTH: Shown = Shown {
    whole: &["Status", "FailingStreak"],
    in_part: &[],
};
const CONFIG: Shown = Shown {
    whole: &[
        "Hostname",
        "Domainname",
        "User",
        "Image",
        "Labels",
        "ExposedPorts",
        "Tty",
        "Env",
    ],
    in_part: &[],
};
const HOST_CONFIG: Shown = Shown {
    whole: &["NetworkMode", "PortBindings", "RestartPolicy"],
    in_part: &[],
};
const VOLUME: Shown = Shown {
    whole: &[
        "Name",
        "Driver",
        "Labels",
        "Scope",
        "Mountpoint",
        "CreatedAt",
    ],
    in_part: &[("ClusterVolume", CLUSTER_VOLUME)],
};
/// Leaves out mount flags and the driver's contexts, which may hold credentials.
const CLUSTER_VOLUME: Shown = Shown {
    whole: &["ID", "Version", "CreatedAt", "UpdatedAt"],
    in_part: &[
        ("Spec", VOLUME_SPEC),
        ("PublishStatus", Shown::only(&["NodeID", "State"])),
        (
            "Info",
            Shown::only(&["CapacityBytes", "AccessibleTopology"]),
        ),
    ],
};
const VOLUME_SPEC: Shown = Shown {
    whole: &[
        "Group",
        "AccessibilityRequirements",
        "CapacityRange",
        "Secrets",
        "Availability",
    ],
    in_part: &[("AccessMode", ACCESS_MODE)],
};
const ACCESS_MODE: Shown = Shown {
    whole: &["Scope", "Sharing", "BlockVolume"],
    in_part: &[("MountVolume", Shown::only(&["FsType"]))],
};

impl Shown {
    const fn only(whole: &'static [&'static str]) -> Shown {
        Shown {
            whole,
            in_part: &[],
        }
    }

    /// Removes all other members from an object, or from each object of an array.
    pub(super) fn apply(&self, value: &mut Value) {
        match value {
            Value::Array(items) => items.iter_mut().for_each(|item| self.apply(item)),
            Value::Object(members) => members.retain(|key, member| {
                if let Some((_, part)) = self.in_part.iter().find(|(name, _)| name == key) {
                    part.apply(member);
                    return true;
                }
                match key.as_str() {
                    "Env" => blank_variables(member),
                    "Labels" => remove_internal_labels(member),
                    _ => {}
                }
                self.whole.contains(&key.as_str())
            }),
            _ => {}
        }
    }
}

fn blank_variables(env: &mut Value) {
    for entry in env.as_array_mut().into_iter().flatten() {
        if let Value::String(variable) = entry {
            blank_env(variable);
        }
    }
}

/// Removes the labels, such as a predecessor's error, that version 0.2 put on its containers.
fn remove_internal_labels(labels: &mut Value) {
    if let Value::Object(labels) = labels {
        labels.retain(|key, _| !is_internal(key));
    }
}

/// Returns a stream of events without those of `exec`, which quote its command.
pub(super) fn shown_events(body: Body) -> Body {
    let shown = event_lines(body).try_filter_map(|line| ready(Ok(shown_event(&line))));
    Body::from_stream(shown.map_ok(|event| format!("{event}\n")))
}

fn shown_event(line: &str) -> Option<Value> {
    let mut event: Value = serde_json::from_str(line).ok()?;
    if event["Action"].as_str()?.starts_with("exec_") {
        return None;
    }
    if let Some(labels) = event.pointer_mut("/Actor/Attributes") {
        remove_internal_labels(labels);
    }
    Some(event)
}
