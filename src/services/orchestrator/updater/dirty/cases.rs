//! Table tests of [`is_dirty`].

use super::is_dirty;
use crate::api::types::container_spec::PullOptions;
use crate::api::types::{
    ContainerSpec, Endpoint, EndpointSpec, Node, Placement, Service, ServiceSpec, Task, TaskSpec,
    TaskState, TaskStatus, Version, task_spec,
};

fn container(image: &str, auth: Option<&str>) -> TaskSpec {
    TaskSpec {
        runtime: Some(task_spec::Runtime::Container(ContainerSpec {
            image: image.into(),
            pull_options: auth.map(|auth| PullOptions {
                registry_auth: auth.into(),
            }),
            ..Default::default()
        })),
        ..Default::default()
    }
}

fn constrained(constraint: &str) -> TaskSpec {
    TaskSpec {
        placement: Some(Placement {
            constraints: vec![constraint.into()],
            ..Default::default()
        }),
        ..container("v1", None)
    }
}

fn service(task: TaskSpec) -> Service {
    Service {
        spec: Some(ServiceSpec {
            task: Some(task),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn task(spec: TaskSpec, desired: TaskState, state: TaskState) -> Task {
    Task {
        spec: Some(spec),
        desired_state: desired as i32,
        status: Some(TaskStatus {
            state: state as i32,
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn running(spec: TaskSpec) -> Task {
    task(spec, TaskState::Running, TaskState::Running)
}

#[test]
fn different_image_is_dirty() {
    let service = service(container("v1", None));
    assert!(!is_dirty(&service, &running(container("v1", None)), None));
    assert!(is_dirty(&service, &running(container("v2", None)), None));
}

#[test]
fn equal_spec_versions_skip_the_comparison() {
    let (mut service, mut task) = (
        service(container("v1", None)),
        running(container("v2", None)),
    );
    assert!(is_dirty(&service, &task, None));
    service.spec_version = Some(Version { index: 7 });
    assert!(is_dirty(&service, &task, None));
    task.spec_version = Some(Version { index: 7 });
    assert!(!is_dirty(&service, &task, None));
}

#[test]
fn new_constraints_keep_tasks_on_matching_nodes() {
    let node = Node {
        id: "node1".into(),
        ..Default::default()
    };
    let task = running(container("v1", None));
    for (constraint, dirty) in [
        ("node=node1", false), // Unparsable constraints are ignored.
        ("node!=node1", true), // An unknown key matches no node.
        ("node.id==node1", false),
        ("node.id!=node1", true),
    ] {
        let service = service(constrained(constraint));
        assert_eq!(
            is_dirty(&service, &task, Some(&node)),
            dirty,
            "{constraint}"
        );
        assert!(
            is_dirty(&service, &task, None),
            "{constraint} without a node"
        );
    }
    let other_image = running(container("v0", None));
    let service = service(constrained("node.id==node1"));
    assert!(
        is_dirty(&service, &other_image, Some(&node)),
        "the image differs too"
    );
}

#[test]
fn new_credentials_keep_tasks_that_have_pulled() {
    let service = service(container("v1", Some("new")));
    for (desired, state, dirty) in [
        (TaskState::Running, TaskState::Running, false),
        (TaskState::Ready, TaskState::Ready, false),
        (TaskState::Running, TaskState::Preparing, true),
        (TaskState::Running, TaskState::Failed, true),
        (TaskState::Shutdown, TaskState::Running, true),
    ] {
        let task = task(container("v1", Some("old")), desired, state);
        assert_eq!(
            is_dirty(&service, &task, None),
            dirty,
            "{desired:?} {state:?}"
        );
    }
}

#[test]
fn different_endpoint_is_dirty_once_allocated() {
    // Mode 0 is VIP, and mode 1 is DNS round-robin.
    let endpoint = |mode| EndpointSpec {
        mode,
        ..Default::default()
    };
    let mut service = service(container("v1", None));
    service.spec.as_mut().unwrap().endpoint = Some(endpoint(1));
    let mut task = running(container("v1", None));
    assert!(!is_dirty(&service, &task, None), "no endpoint allocated");
    task.endpoint = Some(Endpoint {
        spec: Some(endpoint(1)),
        ..Default::default()
    });
    assert!(!is_dirty(&service, &task, None));
    task.endpoint = Some(Endpoint {
        spec: Some(endpoint(0)),
        ..Default::default()
    });
    assert!(is_dirty(&service, &task, None));
}
