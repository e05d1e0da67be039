//! Object names, name comparison, and simple predicates on images and nodes.
//!
//! Tasks usually have no name of their own and derive one from their service, slot and ID. Names
//! are compared case-insensitively using [`lower`].

use super::ids::is_valid_id;
use super::types::task_spec::Runtime;
use super::types::{Node, NodeRole, Task, TaskSpec};

/// The label by which the Docker CLI groups the objects of a stack.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

/// The start of the ID of every `Resource` that holds history. There can be millions, so the store
/// neither indexes nor caches them. They hold secrets, so the `Resource` APIs do not show them.
pub const HISTORY_ID_PREFIX: &str = "history/";

/// Returns true for the pseudo-image `host`, with which a task runs as a plain process on the node.
/// The Docker CLI turns that name into `host:latest`.
pub fn is_host_image(image: &str) -> bool {
    matches!(image, "host" | "host:latest")
}

/// Returns true if the name of a local volume is the path of a host directory.
pub fn is_directory(volume: &str) -> bool {
    volume.starts_with('/')
}

/// Names local volumes in a message, as in "volumes a, b and directory /srv/db".
pub fn describe_volumes(names: &[impl AsRef<str>]) -> String {
    let names = names.iter().map(AsRef::as_ref);
    let (paths, volumes): (Vec<&str>, Vec<&str>) = names.partition(|name| is_directory(name));
    let kinds = [
        (volumes, "volume", "volumes"),
        (paths, "directory", "directories"),
    ];

    let mut phrases = Vec::new();
    for (names, singular, plural) in kinds {
        match names.as_slice() {
            [] => {}
            [name] => phrases.push(format!("{singular} {name}")),
            _ => phrases.push(format!("{plural} {}", names.join(", "))),
        }
    }
    phrases.join(" and ")
}

/// Returns the task's explicit name, or else `<service>.<slot>.<task id>`. Tasks of global services
/// use the node ID in place of the slot.
pub(crate) fn task_name(task: &Task) -> String {
    if !task.annotations().name.is_empty() {
        return task.annotations().name.clone();
    }
    let service = task.service_annotations().name.as_str();
    if task.slot == 0 {
        format!("{service}.{}.{}", task.node_id, task.id)
    } else {
        format!("{service}.{}.{}", task.slot, task.id)
    }
}

/// Returns the task's name without the ID suffix.
pub fn short_task_name(task: &Task) -> String {
    let full = task_name(task);
    let short = full.strip_suffix(&format!(".{}", task.id));
    // The task of a job has neither a slot nor a node while it waits.
    short.unwrap_or(&full).trim_end_matches('.').to_owned()
}

/// Returns the lower-case name of a spec's runtime.
pub(crate) fn runtime_name(spec: &TaskSpec) -> Option<String> {
    Some(match spec.runtime.as_ref()? {
        Runtime::Attachment(_) => "attachment".to_owned(),
        Runtime::Container(_) => "container".to_owned(),
        Runtime::Generic(generic) => lower(&generic.kind),
    })
}

/// Returns the node's user-assigned name, or else its hostname.
pub fn node_name(node: &Node) -> String {
    let name = node.spec().annotations().name.as_str();
    if name.is_empty() {
        node.description().hostname.clone()
    } else {
        name.to_string()
    }
}

/// Returns a node's name for messages. A node chooses its own hostname, and operators paste the
/// commands that messages suggest. The ID is therefore returned unless the name is one short word
/// that neither a shell nor a command reads as something else.
pub fn node_display_name(node: &Node) -> String {
    const BYTES_MAX: usize = 255;
    let name = node_name(node);
    let is_word = name.starts_with(char::is_alphanumeric)
        && name
            .chars()
            .all(|c| c.is_alphanumeric() || "._-".contains(c));
    if is_word && name.len() <= BYTES_MAX && name != "self" && !is_valid_id(&name) {
        return name;
    }
    node.id.clone()
}

/// Returns whether a character can start a terminal escape, break a line or reorder its text.
pub(crate) fn is_unprintable(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Lower-cases a name one character at a time.
///
/// Unlike [`str::to_lowercase`], this ignores context (such as a final Greek sigma) and never
/// expands one character into two.
pub fn lower(name: &str) -> String {
    if name.is_ascii() {
        return name.to_ascii_lowercase();
    }
    name.chars()
        .map(|c| c.to_lowercase().next().unwrap_or(c))
        .collect()
}

/// The engine version with which this version of `swarmd` describes its node.
pub const ENGINE_VERSION: &str = concat!("swarmd/", env!("CARGO_PKG_VERSION"));

/// Reports whether a node has registered as a Docker Engine rather than as `swarmd`.
pub fn is_docker_engine(node: &Node) -> bool {
    let version = node.description().engine().engine_version.as_str();
    !version.is_empty() && !version.starts_with("swarmd/")
}

/// Returns the major and minor version with which a `swarmd` node has last registered.
pub(crate) fn swarmd_release(node: &Node) -> Option<[u64; 2]> {
    let version = &node.description().engine().engine_version;
    let mut numbers = version.strip_prefix("swarmd/")?.split('.');
    Some([numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?])
}

/// Returns whether a node's spec asks for the manager role.
pub fn is_desired_manager(node: &Node) -> bool {
    node.spec().desired_role() == NodeRole::Manager
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::Annotations;

    fn named(name: &str) -> Option<Annotations> {
        Some(Annotations {
            name: name.to_owned(),
            ..Default::default()
        })
    }

    fn task(annotations: Option<Annotations>, slot: u64, node_id: &str) -> Task {
        Task {
            id: "taskID".to_owned(),
            annotations,
            service_annotations: named("theservice").map(crate::api::types::Shared::new),
            slot,
            node_id: node_id.to_owned(),
            ..Default::default()
        }
    }

    #[test]
    fn hostname_cannot_change_a_suggested_command() {
        let shown = |hostname: &str| {
            let mut node = Node::default();
            node.description.get_or_insert_default().hostname = hostname.into();
            node.id = "id".into();
            node_display_name(&node)
        };
        for plain in ["db", "Web_1.example-a.test", "0123456789ab", "büro"] {
            assert_eq!(shown(plain), plain);
        }
        let (long, other_id) = ("h".repeat(256), crate::api::ids::new_id());
        for hostile in [
            "", "a;sh", "a$(sh)", "a b", "--all", "self", &long, &other_id,
        ] {
            assert_eq!(shown(hostile), "id", "{hostile}");
        }
    }

    #[test]
    fn task_name_is_explicit_or_derived_from_service_and_slot() {
        assert_eq!(
            task_name(&task(None, 10, "thenodeID")),
            "theservice.10.taskID"
        );
        assert_eq!(
            task_name(&task(named(""), 0, "thenodeID")),
            "theservice.thenodeID.taskID"
        );
        assert_eq!(task_name(&task(named("thetask"), 10, "")), "thetask");
        assert_eq!(task_name(&Task::default()), "..");
    }

    #[test]
    fn lower_casing_is_per_character() {
        assert_eq!(lower("WebServer-1"), "webserver-1");
        assert_eq!(lower("ΟΔΟΣ"), "οδοσ");
        assert_eq!(lower("İX"), "ix");
    }
}
