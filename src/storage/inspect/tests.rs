//! Tests of object listings.

use super::*;
use crate::api::types::{Node, NodeStatus, Secret, SecretSpec, Task, TaskStatus};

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
