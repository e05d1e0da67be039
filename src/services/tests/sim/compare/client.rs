//! The requests of the `docker` CLI, for either manager.
//!
//! Unlike the simulation's [`Operator`](super::super::operator::Operator), it learns about the
//! cluster only through SwarmKit's Control service.

use std::collections::{BTreeMap, BTreeSet};

use tonic::transport::Channel;
use tonic::{Result, Status};

use super::super::agent::{Connection, call};
use super::super::host::NEEDS_PREFIX;
use super::super::operator::{container_mut, request};
use super::super::script::{attach, edit_spec};
use crate::api::pair;
use crate::api::task::{is_down, is_serving};
use crate::api::types::control_client::ControlClient;
use crate::api::types::control_server::Control;
use crate::api::types::node_spec::Availability;
use crate::api::types::update_service_request::Rollback;
use crate::api::types::{
    Annotations, CreateNetworkRequest, CreateSecretRequest, CreateServiceRequest, FileTarget,
    IpamConfig, IpamOptions, ListNodesRequest, ListServiceStatusesRequest, ListServicesRequest,
    ListTasksRequest, NetworkSpec, Node, RemoveNetworkRequest, RemoveNodeRequest,
    RemoveSecretRequest, RemoveServiceRequest, SecretReference, SecretSpec, Service, ServiceSpec,
    Task, UpdateNodeRequest, UpdateServiceRequest, secret_reference,
};
use crate::services::rpc::control::ControlService;

pub(super) type Api = Connection<ControlService, ControlClient<Channel>>;

pub(super) struct Client {
    /// `None` while the manager is off.
    pub api: Option<Api>,
    /// The IDs of the secrets that exist, by name.
    secrets: BTreeMap<String, String>,
    /// The IDs of the networks that have been created, by name.
    networks: BTreeMap<String, String>,
}

pub(super) fn not_found(name: &str) -> Status {
    Status::not_found(format!("{name} not found"))
}

fn annotations(name: &str) -> Option<Annotations> {
    Some(Annotations {
        name: name.to_owned(),
        ..Default::default()
    })
}

impl Client {
    pub(super) fn new(api: Api) -> Client {
        Client {
            api: Some(api),
            secrets: BTreeMap::new(),
            networks: BTreeMap::new(),
        }
    }

    fn api(&self) -> Result<&Api> {
        self.api
            .as_ref()
            .ok_or_else(|| Status::unavailable("the manager is off"))
    }

    pub(super) async fn services(&self) -> Result<Vec<Service>> {
        let list = request(ListServicesRequest::default());
        Ok(call!(self.api()?, Control::list_services(list))?.services)
    }

    pub(super) async fn service(&self, name: &str) -> Result<Service> {
        let mut services = self.services().await?.into_iter();
        services
            .find(|it| it.spec().annotations().name == name)
            .ok_or_else(|| not_found(name))
    }

    /// Returns true if `docker service ls` shows all replicas of these services, such as `2/2`.
    pub(super) async fn shows_all_replicas(&self, service_ids: &[String]) -> Result<bool> {
        let services = service_ids.to_vec();
        // Our Docker API sends this flag, and Docker's manager ignores it.
        let list = pair::merged(request(ListServiceStatusesRequest { services }));
        let statuses = call!(self.api()?, Control::list_service_statuses(list))?.statuses;
        Ok(statuses
            .iter()
            .all(|it| it.running_tasks == it.desired_tasks))
    }

    pub(super) async fn tasks(&self) -> Result<Vec<Task>> {
        let list = pair::merged(request(ListTasksRequest::default()));
        Ok(call!(self.api()?, Control::list_tasks(list))?.tasks)
    }

    /// Returns a task that is listed as running and wanted although its node is down. A proxy would
    /// keep sending requests to it.
    pub(super) async fn dead_backend(&self) -> Result<Option<Task>> {
        let down_before = self.down_node_ids().await?;
        if down_before.is_empty() {
            return Ok(None);
        }
        let tasks = self.tasks().await?;

        // A node may have come back between the two requests.
        let down = &down_before & &self.down_node_ids().await?;
        Ok(tasks
            .into_iter()
            .find(|task| is_serving(task) && down.contains(&task.node_id)))
    }

    async fn down_node_ids(&self) -> Result<BTreeSet<String>> {
        let list = request(ListNodesRequest::default());
        let nodes = call!(self.api()?, Control::list_nodes(list))?.nodes;
        Ok(nodes
            .into_iter()
            .filter(is_down)
            .map(|node| node.id)
            .collect())
    }

    pub(super) async fn node(&self, hostname: &str) -> Result<Node> {
        let list = request(ListNodesRequest::default());
        let mut nodes = call!(self.api()?, Control::list_nodes(list))?
            .nodes
            .into_iter();
        nodes
            .find(|it| it.description().hostname == hostname)
            .ok_or_else(|| not_found(hostname))
    }

    /// Applies settings to a service's spec. `secret=NAME` creates that secret if need be.
    pub(super) async fn configure(
        &mut self,
        service: &mut Service,
        settings: &[(&str, String)],
    ) -> Result<()> {
        for (key, value) in settings {
            let (spec, name) = (service.spec.get_or_insert_default(), value.as_str());
            match *key {
                "secret" if name != "none" => {
                    container_mut(spec).secrets = vec![self.secret(name).await?]
                }
                "network" if name != "none" => attach(spec, self.network_id(name)?),
                "needs" => container_mut(spec).env = vec![format!("{NEEDS_PREFIX}{name}")],
                _ => edit_spec(service, key, value).expect("a valid setting"),
            }
        }
        // The CLI always sends these.
        let spec = service.spec.get_or_insert_default();
        spec.endpoint.get_or_insert_default();
        let task = spec.task.get_or_insert_default();
        task.placement.get_or_insert_default();
        task.resources
            .get_or_insert_default()
            .reservations
            .get_or_insert_default();
        Ok(())
    }

    pub(super) async fn create(&self, spec: Option<ServiceSpec>) -> Result<Service> {
        let creation = request(CreateServiceRequest { spec });
        Ok(call!(self.api()?, Control::create_service(creation))?
            .service
            .unwrap_or_default())
    }

    pub(super) async fn update(&self, service: Service, rollback: Rollback) -> Result<Service> {
        let update = request(UpdateServiceRequest {
            service_version: service.meta().version,
            service_id: service.id,
            spec: service.spec,
            rollback: rollback as i32,
        });
        Ok(call!(self.api()?, Control::update_service(update))?
            .service
            .unwrap_or_default())
    }

    pub(super) async fn remove(&self, name: &str) -> Result<()> {
        let service_id = self.service(name).await?.id;
        let removal = request(RemoveServiceRequest { service_id });
        call!(self.api()?, Control::remove_service(removal)).map(drop)
    }

    pub(super) async fn set_availability(
        &self,
        host: &str,
        availability: Availability,
    ) -> Result<()> {
        let mut node = self.node(host).await?;
        node.spec
            .get_or_insert_default()
            .set_availability(availability);
        let update = request(UpdateNodeRequest {
            node_version: node.meta().version,
            node_id: node.id,
            spec: node.spec,
        });
        call!(self.api()?, Control::update_node(update)).map(drop)
    }

    pub(super) async fn remove_node(&self, host: &str) -> Result<()> {
        let node_id = self.node(host).await?.id;
        let removal = request(RemoveNodeRequest {
            node_id,
            force: true,
        });
        call!(self.api()?, Control::remove_node(removal)).map(drop)
    }

    async fn secret(&mut self, name: &str) -> Result<SecretReference> {
        if !self.secrets.contains_key(name) {
            let spec = Some(SecretSpec {
                annotations: annotations(name),
                data: name.into(),
                ..Default::default()
            });
            let creation = request(CreateSecretRequest { spec });
            let secret = call!(self.api()?, Control::create_secret(creation))?.secret;
            self.secrets
                .insert(name.to_owned(), secret.unwrap_or_default().id);
        }
        Ok(SecretReference {
            secret_id: self.secrets[name].clone(),
            secret_name: name.to_owned(),
            target: Some(secret_reference::Target::File(FileTarget {
                name: "secret".to_owned(),
                uid: "0".to_owned(),
                gid: "0".to_owned(),
                mode: 0o444,
            })),
        })
    }

    fn network_id(&self, name: &str) -> Result<&String> {
        self.networks.get(name).ok_or_else(|| not_found(name))
    }

    /// Creates a network with a subnet of this prefix length, and returns its ID.
    pub(super) async fn create_network(&mut self, name: &str, prefix: &str) -> Result<String> {
        let subnet = format!("10.9.{}.0/{prefix}", self.networks.len());
        let spec = Some(NetworkSpec {
            annotations: annotations(name),
            ipam: Some(IpamOptions {
                configs: vec![IpamConfig {
                    subnet,
                    ..Default::default()
                }],
                driver: None,
            }),
            ..Default::default()
        });
        let creation = request(CreateNetworkRequest { spec });
        let network = call!(self.api()?, Control::create_network(creation))?.network;
        let id = network.unwrap_or_default().id;
        self.networks.insert(name.to_owned(), id.clone());
        Ok(id)
    }

    /// Removes a secret or a network.
    pub(super) async fn discard(&mut self, name: &str) -> Result<()> {
        if let Some(secret_id) = self.secrets.get(name).cloned() {
            let removal = request(RemoveSecretRequest { secret_id });
            call!(self.api()?, Control::remove_secret(removal))?;
            self.secrets.remove(name);
            return Ok(());
        }
        let removal = request(RemoveNetworkRequest {
            network_id: self.network_id(name)?.clone(),
            name: String::new(),
        });
        call!(self.api()?, Control::remove_network(removal)).map(drop)
    }
}
