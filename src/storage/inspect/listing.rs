//! One-line summaries of objects. They contain IDs, names and states, but never secrets.

use serde::Serialize;

use crate::api::time::rfc3339_secs;
use crate::api::types::service_spec::Mode;
use crate::api::types::{NodeRole, Service, Task, TaskState, Volume};
use crate::storage::AnyObject;

/// An object in a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ObjectLine {
    pub id: String,
    /// Empty if the object has no name.
    pub name: String,
    /// A short description of the object's state.
    pub detail: String,
    /// The version for optimistic concurrency control.
    pub version: u64,
    /// The time of the last update, in RFC 3339. Empty if unknown.
    pub updated: String,
}

/// Summarizes an object for a listing.
pub fn line(object: &AnyObject) -> ObjectLine {
    let meta = object.meta().copied().unwrap_or_default();
    let updated = meta.updated_at.map(|time| rfc3339_secs(time.seconds));
    ObjectLine {
        id: object.id().to_owned(),
        name: object.name().unwrap_or_default().into_owned(),
        detail: detail(object),
        version: meta.version.unwrap_or_default().index,
        updated: updated.unwrap_or_default(),
    }
}

/// Describes an object's state in a few words.
fn detail(object: &AnyObject) -> String {
    match object {
        AnyObject::Node(node) => {
            let role = NodeRole::try_from(node.role).map_or("unknown", |role| role.as_str_name());
            let status = node.status.as_ref();
            let state = status.map_or("unknown", |status| status.state().as_str_name());
            let address = status.map_or("", |status| status.addr.as_str());
            format!("{role} {state} {address}").trim_end().to_owned()
        }
        AnyObject::Task(task) => task_detail(task),
        AnyObject::Service(service) => service_detail(service),
        AnyObject::Secret(secret) => format!("{} bytes", secret.spec().data.len()),
        AnyObject::Config(config) => format!("{} bytes", config.spec().data.len()),
        AnyObject::Resource(resource) => resource.kind.clone(),
        AnyObject::Network(network) => network.driver_state().name.clone(),
        AnyObject::Volume(volume) => {
            let driver = &volume.spec().driver().name;
            let availability = volume.spec().availability();
            format!(
                "{driver} {}, {}",
                availability.as_str_name(),
                volume_state(volume)
            )
        }
        AnyObject::Cluster(_) | AnyObject::Extension(_) => String::new(),
    }
}

fn task_detail(task: &Task) -> String {
    let name = |state| TaskState::try_from(state).map_or("unknown", |state| state.as_str_name());
    let status = task.status();
    let mut detail = format!(
        "{}, desired {}",
        name(status.state),
        name(task.desired_state)
    );
    if !task.node_id.is_empty() {
        detail += &format!(" on {}", task.node_id);
    }

    // Until a task is assigned, its error comes from the manager. A later error comes from a node,
    // and may quote a command line with a secret.
    if status.state <= TaskState::Pending as i32 && !status.err.is_empty() {
        detail += &format!(": {}", status.err);
    }
    detail
}

fn service_detail(service: &Service) -> String {
    let mode = match &service.spec().mode {
        Some(Mode::Replicated(replicated)) => format!("replicated {}", replicated.replicas),
        Some(Mode::Global(_)) => "global".into(),
        Some(Mode::ReplicatedJob(job)) => format!("replicated job {}", job.total_completions),
        Some(Mode::GlobalJob(_)) => "global job".into(),
        None => String::new(),
    };

    // Like `docker service ls`, leave out the digest.
    let image = service.spec().task().container().image.as_str();
    let image = image.split_once('@').map_or(image, |(name, _)| name);
    if image.is_empty() {
        return mode;
    }
    format!("{mode}, {image}")
}

fn volume_state(volume: &Volume) -> String {
    match volume.publish_status.as_slice() {
        [] if volume.pending_delete => "to be deleted".into(),
        [] if volume.volume_info().volume_id.is_empty() => "not created".into(),
        [] => "unused".into(),
        [only] => format!("{} on {}", only.state().as_str_name(), only.node_id),
        several => format!("on {} nodes", several.len()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::api::types::{Node, NodeStatus, Secret, SecretSpec, TaskStatus};

    fn any_object<T: crate::storage::StoreObject>(object: T) -> AnyObject {
        T::into_any(Arc::new(object))
    }

    #[test]
    fn detail_shows_state_but_no_secret_data_or_error_text() {
        let task = Task {
            id: "t1".into(),
            node_id: "n1".into(),
            desired_state: TaskState::Running as i32,
            status: Some(TaskStatus {
                state: TaskState::Failed as i32,
                err: "needle".into(),
                ..TaskStatus::default()
            }),
            ..Task::default()
        };
        assert_eq!(
            line(&any_object(task)).detail,
            "FAILED, desired RUNNING on n1"
        );
        let secret = Secret {
            spec: Some(SecretSpec {
                data: b"needle".to_vec(),
                ..SecretSpec::default()
            }),
            ..Secret::default()
        };
        assert_eq!(line(&any_object(secret)).detail, "6 bytes");
        let node = Node {
            role: NodeRole::Manager as i32,
            status: Some(NodeStatus {
                addr: "10.0.0.1".into(),
                ..NodeStatus::default()
            }),
            ..Node::default()
        };
        assert_eq!(line(&any_object(node)).detail, "MANAGER UNKNOWN 10.0.0.1");
        // 77 is not a valid role, and the status is missing.
        let node = Node {
            role: 77,
            ..Node::default()
        };
        assert_eq!(line(&any_object(node)).detail, "unknown unknown");
    }

    #[test]
    fn error_is_shown_only_until_a_task_is_assigned() {
        for (state, is_shown) in [(TaskState::Pending, true), (TaskState::Assigned, false)] {
            let task = Task {
                status: Some(TaskStatus {
                    state: state as i32,
                    err: "needle".into(),
                    ..TaskStatus::default()
                }),
                ..Task::default()
            };
            assert_eq!(task_detail(&task).contains("needle"), is_shown, "{state:?}");
        }
    }
}
