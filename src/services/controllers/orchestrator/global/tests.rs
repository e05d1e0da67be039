//! Node eligibility. See also the golden scripts `services/tests/scripts/global*`.

use crate::api::types::node_spec::Availability;
use crate::api::types::service_spec::Mode;
use crate::api::types::task_spec::Runtime;
use crate::api::types::{
    ContainerSpec, GlobalJob, GlobalService, Node, PluginDescription, Service, node_status,
};
use crate::services::model::tasks::eligibility::{Eligibility, NodeRequirements};
use crate::services::testutil::objects;

fn node(state: node_status::State, availability: Availability) -> Node {
    let mut node = objects::node("n1");
    node.status.get_or_insert_default().state = state as i32;
    node.spec.get_or_insert_default().availability = availability as i32;
    node
}

fn service(mode: Mode) -> Service {
    let mut service = objects::service("global");
    service.spec.get_or_insert_default().mode = Some(mode);
    service
}

#[test]
fn jobs_need_ready_nodes_but_services_accept_any_that_are_not_down() {
    use node_status::State::{Disconnected, Down, Ready, Unknown};
    let service = NodeRequirements::of(&service(Mode::Global(GlobalService {})));
    let job = NodeRequirements::of(&self::service(Mode::GlobalJob(GlobalJob {})));
    for state in [Ready, Unknown, Disconnected, Down] {
        for availability in [
            Availability::Active,
            Availability::Pause,
            Availability::Drain,
        ] {
            let node = node(state, availability);
            let active = availability == Availability::Active;
            assert_eq!(service.can_create_on(&node), active && state != Down);
            assert_eq!(job.can_create_on(&node), active && state == Ready);
        }
    }
    let paused = node(Ready, Availability::Pause);
    assert_eq!(service.eligibility(&paused), Eligibility::Paused);
}

#[test]
fn a_node_needs_an_executor_for_the_image() {
    let mut global = service(Mode::Global(GlobalService {}));
    let container_service = NodeRequirements::of(&global);
    let task = global
        .spec
        .get_or_insert_default()
        .task
        .get_or_insert_default();
    // The image `host` selects a host process instead of a container.
    task.runtime = Some(Runtime::Container(ContainerSpec {
        image: "host".to_owned(),
        ..ContainerSpec::default()
    }));
    let process_service = NodeRequirements::of(&global);
    // A node that advertises no executor runs containers.
    let docker_node = node(node_status::State::Ready, Availability::Active);
    let mut process_node = docker_node.clone();
    let description = process_node.description.get_or_insert_default();
    description.engine.get_or_insert_default().plugins = vec![PluginDescription {
        r#type: "Executor".to_owned(),
        name: "process".to_owned(),
    }];
    assert!(
        container_service.can_create_on(&docker_node)
            && !container_service.can_create_on(&process_node)
    );
    assert!(
        process_service.can_create_on(&process_node)
            && !process_service.can_create_on(&docker_node)
    );
}
