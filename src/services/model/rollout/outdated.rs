//! Detection of outdated tasks, which SwarmKit calls *dirty*.
//!
//! Only the task template and the endpoint are compared. Service labels, replica counts, update
//! policies, cluster defaults, registry credentials and the order of mounts are not.

use crate::api::change::normalize;
use crate::api::constraint;
use crate::api::types::{Endpoint, Node, Service, Task, TaskSpec};

/// Returns true if the task differs from the service's spec. `node` is the task's node, if known.
/// If only the placement has changed and that node meets the new constraints, the task can stay.
pub(crate) fn differs(service: &Service, task: &Task, node: Option<&Node>) -> bool {
    if let (Some(desired), Some(actual)) = (&service.spec_version, &task.spec_version)
        && desired.index == actual.index
    {
        return false;
    }

    let endpoint = task.endpoint.as_ref();
    if endpoint.is_some_and(|endpoint| endpoint.spec != service.spec().endpoint) {
        return true;
    }

    let desired = service.spec().task.as_ref();
    if desired == task.spec.as_ref() {
        return false;
    }
    let (Some(desired), Some(actual)) = (desired, &task.spec) else {
        return true;
    };

    // Fast path: most updates change one of these two fields, and need no copy of the specs.
    if desired.force_update != actual.force_update
        || desired.container().image != actual.container().image
    {
        return true;
    }

    // Ignore registry credentials, because the dispatcher sends the newest ones with every task.
    let mut desired = desired.clone();
    let mut actual = actual.clone();
    normalize(&mut desired);
    normalize(&mut actual);
    actual != desired
        && !(only_placement_differs(&desired, &actual) && satisfies_constraints(&desired, node))
}

/// Returns true if the task [`differs`] even when the placement is ignored. The result
/// thus does not depend on its node.
pub(crate) fn differs_on_any_node(service: &Service, task: &Task) -> bool {
    let mut task = task.clone();
    if let (Some(actual), Some(desired)) = (&mut task.spec, &service.spec().task) {
        actual.placement.clone_from(&desired.placement);
    }
    differs(service, &task, None)
}

fn only_placement_differs(desired: &TaskSpec, actual: &TaskSpec) -> bool {
    let without_placement = |spec: &TaskSpec| TaskSpec {
        placement: None,
        ..spec.clone()
    };
    desired.placement != actual.placement && without_placement(desired) == without_placement(actual)
}

/// Returns true if the node is known and the constraints either match it or do not parse.
fn satisfies_constraints(desired: &TaskSpec, node: Option<&Node>) -> bool {
    node.is_some_and(|node| constraint::matches_all(&constraint::from_spec(Some(desired)), node))
}

/// Builds a dummy task with the previous spec's template and endpoint, for use with [`differs`].
pub(super) fn task_of_previous_spec(service: &Service) -> Task {
    let previous = service.previous_spec();
    Task {
        spec: previous.task.clone(),
        endpoint: Some(Endpoint {
            spec: previous.endpoint.clone(),
            ..Endpoint::default()
        }),
        ..Task::default()
    }
}

/// Returns true if the spec has another task template or endpoint than the previous one.
pub(super) fn has_new_template(service: &Service) -> bool {
    service.previous_spec.is_some() && differs(service, &task_of_previous_spec(service), None)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::task::RUNNING;
    use crate::api::types::Shared;
    use crate::api::types::container_spec::PullOptions;
    use crate::api::types::task_spec::Runtime;
    use crate::api::types::{
        Annotations, ContainerSpec, EndpointSpec, Mount, Placement, ServiceSpec, TaskState,
        TaskStatus, Version,
    };
    use crate::services::model::tasks::lifecycle::{IdSource, TaskFactory};
    use crate::services::testutil::objects;

    /// A service, a running task of it, and the node of that task.
    fn service_with_running_task() -> (Service, Task, Node) {
        let service = objects::service("web");
        let factory = TaskFactory {
            cluster: None,
            ids: IdSource::default(),
            now: prost_types::Timestamp::default(),
        };
        let mut task = factory.new_task(&service, 1, "node1");
        task.status.get_or_insert_default().state = RUNNING;
        (service, task, objects::node("node1"))
    }

    fn spec(service: &mut Service) -> &mut TaskSpec {
        service
            .spec
            .get_or_insert_default()
            .task
            .get_or_insert_default()
    }

    fn container(service: &mut Service) -> &mut ContainerSpec {
        match &mut spec(service).runtime {
            Some(Runtime::Container(container)) => container,
            _ => panic!("no container"),
        }
    }

    fn container_spec(image: &str, auth: Option<&str>) -> TaskSpec {
        TaskSpec {
            runtime: Some(Runtime::Container(ContainerSpec {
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
            ..container_spec("v1", None)
        }
    }

    fn service(task: TaskSpec) -> Service {
        Service {
            spec: Some(ServiceSpec {
                task: Some(Shared::new(task)),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn task(spec: TaskSpec, desired: TaskState, state: TaskState) -> Task {
        Task {
            spec: Some(Shared::new(spec)),
            desired_state: desired as i32,
            status: Some(TaskStatus {
                state: state as i32,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn running_task(spec: TaskSpec) -> Task {
        task(spec, TaskState::Running, TaskState::Running)
    }

    #[test]
    fn only_the_template_and_the_endpoint_count() {
        let (service, task, node) = service_with_running_task();
        assert!(!differs(&service, &task, Some(&node)));

        let mut other_metadata = service.clone();
        let spec_of_service = other_metadata.spec.get_or_insert_default();
        spec_of_service.annotations = Some(Annotations::default());
        spec_of_service.update = Some(Default::default());
        assert!(!differs(&other_metadata, &task, Some(&node)));

        let mut other_image = service.clone();
        container(&mut other_image).image = "other".to_owned();
        assert!(differs(&other_image, &task, Some(&node)));
        // With equal spec versions, the specs are not compared.
        other_image.spec_version = Some(Version { index: 3 });
        let mut same_version = task.clone();
        same_version.spec_version = Some(Version { index: 3 });
        assert!(!differs(&other_image, &same_version, Some(&node)));

        let mut forced = service.clone();
        spec(&mut forced).force_update += 1;
        assert!(differs(&forced, &task, Some(&node)));

        let mut published = service.clone();
        published.spec.get_or_insert_default().endpoint = Some(EndpointSpec::default());
        assert!(differs(&published, &task, Some(&node)));
        let without_endpoint = Task {
            endpoint: None,
            ..task
        };
        assert!(!differs(&published, &without_endpoint, Some(&node)));
    }

    #[test]
    fn a_task_may_stay_where_new_constraints_allow_it() {
        let (service, task, node) = service_with_running_task();
        let constrained = |expression: &str| {
            let mut service = service.clone();
            let placement = spec(&mut service).placement.get_or_insert_default();
            placement.constraints = vec![expression.to_owned()];
            service
        };
        // An unparsable constraint is ignored, whereas one with an unknown key matches no node.
        assert!(!differs(&constrained("node=node1"), &task, Some(&node)));
        assert!(differs(&constrained("node!=node1"), &task, Some(&node)));
        let fits = constrained("node.id==node1");
        assert!(!differs(&fits, &task, Some(&node)));
        assert!(differs(&fits, &task, None));
        assert!(differs(&constrained("node.id==other"), &task, Some(&node)));

        // Any additional change makes the task outdated.
        let mut published = fits.clone();
        published.spec.get_or_insert_default().endpoint = Some(EndpointSpec::default());
        assert!(differs(&published, &task, Some(&node)));
        let mut forced = fits;
        spec(&mut forced).force_update += 1;
        assert!(differs(&forced, &task, Some(&node)));
    }

    #[test]
    fn different_image_is_outdated() {
        let service = service(container_spec("v1", None));
        assert!(!differs(
            &service,
            &running_task(container_spec("v1", None)),
            None
        ));
        assert!(differs(
            &service,
            &running_task(container_spec("v2", None)),
            None
        ));
    }

    #[test]
    fn equal_spec_versions_skip_the_comparison() {
        let (mut service, mut task) = (
            service(container_spec("v1", None)),
            running_task(container_spec("v2", None)),
        );
        assert!(differs(&service, &task, None));
        service.spec_version = Some(Version { index: 7 });
        assert!(differs(&service, &task, None));
        task.spec_version = Some(Version { index: 7 });
        assert!(!differs(&service, &task, None));
    }

    #[test]
    fn new_constraints_keep_tasks_on_matching_nodes() {
        let node = Node {
            id: "node1".into(),
            ..Default::default()
        };
        let task = running_task(container_spec("v1", None));
        for (constraint, outdated) in [
            ("node=node1", false), // Unparsable constraints are ignored.
            ("node!=node1", true), // An unknown key matches no node.
            ("node.id==node1", false),
            ("node.id!=node1", true),
        ] {
            let service = service(constrained(constraint));
            assert_eq!(
                differs(&service, &task, Some(&node)),
                outdated,
                "{constraint}"
            );
            assert!(
                differs(&service, &task, None),
                "{constraint} without a node"
            );
        }
        let other_image = running_task(container_spec("v0", None));
        let service = service(constrained("node.id==node1"));
        assert!(
            differs(&service, &other_image, Some(&node)),
            "the image differs too"
        );
    }

    #[test]
    fn new_credentials_outdate_no_task() {
        let service = service(container_spec("v1", Some("new")));
        for state in [TaskState::Pending, TaskState::Running, TaskState::Failed] {
            for auth in [None, Some("old")] {
                let task = task(container_spec("v1", auth), TaskState::Running, state);
                assert!(!differs(&service, &task, None), "{state:?}");
            }
        }
    }

    #[test]
    fn order_of_mounts_outdates_no_task() {
        let mut service = service(container_spec("v1", None));
        let mounts = ["/z", "/a"].map(|target| Mount {
            target: target.to_owned(),
            ..Default::default()
        });
        container(&mut service).mounts = mounts.into();
        let task = running_task(spec(&mut service).clone());
        container(&mut service).mounts.reverse();
        assert!(!differs(&service, &task, None));
        container(&mut service).mounts[0].readonly = true;
        assert!(differs(&service, &task, None));
    }

    #[test]
    fn different_endpoint_is_outdated_once_allocated() {
        // Mode 0 is VIP, and mode 1 is DNS round-robin.
        let endpoint = |mode| EndpointSpec {
            mode,
            ..Default::default()
        };
        let mut service = service(container_spec("v1", None));
        service.spec.as_mut().unwrap().endpoint = Some(endpoint(1));
        let mut task = running_task(container_spec("v1", None));
        assert!(!differs(&service, &task, None), "no endpoint allocated");
        task.endpoint = Some(Endpoint {
            spec: Some(endpoint(1)),
            ..Default::default()
        });
        assert!(!differs(&service, &task, None));
        task.endpoint = Some(Endpoint {
            spec: Some(endpoint(0)),
            ..Default::default()
        });
        assert!(differs(&service, &task, None));
    }
}
