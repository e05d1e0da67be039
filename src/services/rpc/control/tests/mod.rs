//! Control API tests. They call the gRPC trait and assert the code and text that a client receives.

mod clusters;
mod costs;
mod history;
mod hostile;
mod limits;
mod lists;
mod networks;
mod node_gc;
mod nodes;
mod pairs;
mod ports;
mod reads;
mod references;
mod releases;
mod resources;
mod root_ca;
mod secrets;
mod service_specs;
mod service_updates;
mod services;
mod stacks;
mod statuses;
pub(super) mod variables;
mod volumes;
mod warnings;

use std::sync::Arc;

use tonic::{Request, Response, Status};

use super::*;
use crate::api::roles::Role;
use crate::identity::testutil::TestCluster;
use crate::services::controllers::version_gc::VersionGc;
use crate::services::testutil::group::{FakeGroup, member};
use crate::storage::testutil::TestStore;
use crate::storage::{By, ProposeError, StoreError, StoreObject, Tx};

pub(super) use crate::api::types::control_server::Control;
pub(super) use crate::api::types::*;

/// A Control service with a real store and a fake raft group.
pub(super) struct Fixture {
    pub store: TestStore,
    pub control: ControlService,
    pub group: Arc<FakeGroup>,
    /// The issuer of the manager's certificate.
    pub issuer: TestCluster,
}

impl Fixture {
    pub(crate) fn new() -> Fixture {
        Fixture::with_options(ControlOptions::default())
    }

    pub(crate) fn with_options(options: ControlOptions) -> Fixture {
        let store = TestStore::new();
        let group = FakeGroup::new(1);
        let issuer = TestCluster::new();
        let security = issuer.node("manager", Role::Manager).security;
        let control = ControlService::new(store.store(), security, group.clone(), options);
        Fixture {
            store,
            control,
            group,
            issuer,
        }
    }

    /// Stores objects without validation.
    pub(crate) async fn put<T: StoreObject>(&self, objects: impl IntoIterator<Item = T>) {
        for object in objects {
            let stored: Result<_, StoreError> =
                self.store.update(|tx: &mut Tx| tx.create(object)).await;
            stored.expect("object can be stored");
        }
    }

    pub(crate) fn get<T: StoreObject>(&self, id: &str) -> Option<Arc<T>> {
        self.store.view(|tx| tx.get::<T>(id)).expect("readable")
    }

    /// Stores the job of a service's release command, as the leader would.
    pub(crate) async fn put_owned_job(&self, owner: &Service) -> Service {
        let job = Service {
            id: "job".into(),
            spec: Some(crate::services::model::release::spec::for_run(owner)),
            ..Default::default()
        };
        self.put([job.clone()]).await;
        job
    }

    pub(crate) fn all<T: StoreObject>(&self) -> Vec<Arc<T>> {
        self.store
            .view(|tx| tx.find::<T>(By::All))
            .expect("readable")
    }

    /// Creates a service and returns it.
    pub(crate) async fn create(&self, spec: ServiceSpec) -> Service {
        let request = Request::new(CreateServiceRequest { spec: Some(spec) });
        let response = Control::create_service(&self.control, request).await;
        response
            .expect("service can be created")
            .into_inner()
            .service
            .expect("service in the response")
    }

    /// Tries to create a service and returns the status text.
    pub(crate) async fn try_create(&self, spec: ServiceSpec) -> String {
        let request = Request::new(CreateServiceRequest { spec: Some(spec) });
        status_text(&Control::create_service(&self.control, request).await)
    }
}

/// Formats a result as `OK` or `<code>: <message>`.
pub(super) fn status_text<T>(result: &Result<Response<T>, Status>) -> String {
    match result {
        Ok(_) => "OK".to_owned(),
        Err(status) => format!("{:?}: {}", status.code(), status.message()),
    }
}

/// Unwraps a successful response.
pub(super) fn ok<T>(result: Result<Response<T>, Status>) -> T {
    result.expect("the call succeeds").into_inner()
}

pub(super) fn named(name: &str) -> Option<Annotations> {
    Some(Annotations {
        name: name.into(),
        ..Default::default()
    })
}

pub(super) fn default_cluster() -> Cluster {
    Cluster {
        id: "cluster".into(),
        spec: Some(ClusterSpec {
            annotations: named("default"),
            ..Default::default()
        }),
        ..Default::default()
    }
}

pub(super) fn labelled(name: &str, labels: &[(&str, &str)]) -> Option<Annotations> {
    Some(Annotations {
        name: name.into(),
        labels: map(labels),
        ..Default::default()
    })
}

pub(super) fn map(entries: &[(&str, &str)]) -> std::collections::BTreeMap<String, String> {
    let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
    entries.iter().map(owned).collect()
}

pub(super) fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

/// Returns a spec with one `busybox` replica.
pub(super) fn replicated_spec(name: &str) -> ServiceSpec {
    ServiceSpec {
        annotations: named(name),
        task: Some(Shared::new(TaskSpec {
            runtime: Some(task_spec::Runtime::Container(ContainerSpec {
                image: "busybox".into(),
                ..Default::default()
            })),
            ..Default::default()
        })),
        mode: Some(service_spec::Mode::Replicated(ReplicatedService {
            replicas: 1,
        })),
        ..Default::default()
    }
}

pub(super) fn task_mut(spec: &mut ServiceSpec) -> &mut TaskSpec {
    spec.task.get_or_insert_default()
}

pub(super) fn container_mut(spec: &mut ServiceSpec) -> &mut ContainerSpec {
    match &mut task_mut(spec).runtime {
        Some(task_spec::Runtime::Container(container)) => container,
        other => panic!("not a container: {other:?}"),
    }
}

/// Returns the spec of a replicated job.
pub(super) fn job(name: &str) -> ServiceSpec {
    ServiceSpec {
        mode: Some(service_spec::Mode::ReplicatedJob(ReplicatedJob {
            max_concurrent: 2,
            total_completions: 8,
        })),
        ..replicated_spec(name)
    }
}

pub(super) fn port(published: u32, mode: port_config::PublishMode) -> PortConfig {
    PortConfig {
        target_port: 80,
        published_port: published,
        publish_mode: mode as i32,
        ..Default::default()
    }
}

/// Returns a service spec that publishes `ports`.
pub(super) fn spec_with_ports(name: &str, ports: &[PortConfig]) -> ServiceSpec {
    ServiceSpec {
        endpoint: Some(EndpointSpec {
            ports: ports.to_vec(),
            ..Default::default()
        }),
        ..replicated_spec(name)
    }
}

pub(super) fn ingress_network() -> Network {
    Network {
        id: "ingressid".into(),
        spec: Some(NetworkSpec {
            annotations: named("ingress"),
            ingress: true,
            ..Default::default()
        }),
        ..Default::default()
    }
}

pub(super) fn node(id: &str, role: NodeRole, state: node_status::State) -> Node {
    Node {
        id: id.into(),
        role: role as i32,
        spec: Some(NodeSpec {
            desired_role: role as i32,
            membership: node_spec::Membership::Accepted as i32,
            ..Default::default()
        }),
        status: Some(NodeStatus {
            state: state as i32,
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Returns a Docker Engine that is a manager, as during a migration.
pub(super) fn engine_manager() -> Node {
    let mut manager = node("docker", NodeRole::Manager, node_status::State::Ready);
    let description = manager.description.get_or_insert_default();
    description.engine.get_or_insert_default().engine_version = "28.5.2".into();
    manager
}

/// Returns a task in the observed `state` whose desired state is RUNNING.
pub(super) fn task(id: &str, service: &str, node: &str, state: TaskState) -> Task {
    Task {
        id: id.into(),
        service_id: service.into(),
        node_id: node.into(),
        desired_state: TaskState::Running as i32,
        status: Some(TaskStatus {
            state: state as i32,
            ..Default::default()
        }),
        ..Default::default()
    }
}

pub(super) fn version_of(meta: &Option<Meta>) -> Option<Version> {
    meta.as_ref().and_then(|meta| meta.version)
}
