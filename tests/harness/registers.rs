//! Configs and services as *registers*, with the same operations through gRPC and the Docker API.
//! A register's state is a pair of numbers in its labels.

use super::history::Observed;
use super::swarmd::Swarmd;
use axum::body::Body;
use http::{Request, Response};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use swarm_manager::api::list::ListRequest as _;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::{
    Annotations, ConfigSpec, ContainerSpec, CreateConfigRequest, CreateServiceRequest,
    GetConfigRequest, GetServiceRequest, ListConfigsRequest, ListServicesRequest,
    RemoveConfigRequest, RemoveServiceRequest, ReplicatedService, ServiceSpec, Shared, TaskSpec,
    UpdateConfigRequest, UpdateServiceRequest, Version, service_spec, task_spec,
};
use swarm_manager::storage::StoreObject;
use tokio::net::UnixStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

const INCARNATION_LABEL: &str = "incarnation";
const VALUE_LABEL: &str = "value";
const IMAGE: &str = "register:1";
const VERSION_CONFLICT: &str = "update out of sequence";

#[derive(Clone, Copy)]
pub enum Kind {
    Config,
    Service,
}

/// An object that may or may not exist.
pub struct Register {
    pub kind: Kind,
    pub name: String,
}

impl Register {
    fn annotations(&self, state: Observed) -> Annotations {
        let labels = [
            (INCARNATION_LABEL, state.incarnation),
            (VALUE_LABEL, state.value),
        ];
        Annotations {
            name: self.name.clone(),
            labels: labels
                .map(|(label, value)| (label.to_owned(), value.to_string()))
                .into(),
            ..Default::default()
        }
    }

    fn config_spec(&self, state: Observed) -> ConfigSpec {
        ConfigSpec {
            annotations: Some(self.annotations(state)),
            data: b"x".to_vec(),
            ..Default::default()
        }
    }

    fn service_spec(&self, state: Observed) -> ServiceSpec {
        let container = ContainerSpec {
            image: IMAGE.to_owned(),
            ..Default::default()
        };
        ServiceSpec {
            annotations: Some(self.annotations(state)),
            task: Some(Shared::new(TaskSpec {
                runtime: Some(task_spec::Runtime::Container(container)),
                ..Default::default()
            })),
            mode: Some(service_spec::Mode::Replicated(ReplicatedService {
                replicas: 0,
            })),
            ..Default::default()
        }
    }

    fn docker_spec(&self, state: Observed) -> Value {
        let labels = self.annotations(state).labels;
        match self.kind {
            Kind::Config => json!({ "Name": self.name, "Labels": labels, "Data": "eA==" }),
            Kind::Service => json!({
                "Name": self.name,
                "Labels": labels,
                "TaskTemplate": { "ContainerSpec": { "Image": IMAGE } },
                "Mode": { "Replicated": { "Replicas": 0 } },
            }),
        }
    }

    fn docker_uri(&self, rest: &str) -> String {
        match self.kind {
            Kind::Config => format!("/configs/{rest}"),
            Kind::Service => format!("/services/{rest}"),
        }
    }
}

/// A register as a manager has returned it.
#[derive(Clone)]
pub struct Stored {
    pub state: Observed,
    pub id: String,
    pub version: u64,
}

impl Stored {
    /// Decodes an object, which must be a register.
    pub fn of(object: impl StoreObject) -> Stored {
        let labels = &object.annotations().unwrap().labels;
        let number = |label: &str| labels[label].parse().unwrap();
        Stored {
            state: Observed {
                incarnation: number(INCARNATION_LABEL),
                value: number(VALUE_LABEL),
            },
            id: object.id().to_owned(),
            version: object.meta().unwrap().version.unwrap().index,
        }
    }

    fn of_json(object: Value) -> Stored {
        let labels = &object["Spec"]["Labels"];
        let number = |label: &str| labels[label].as_str().unwrap().parse().unwrap();
        Stored {
            state: Observed {
                incarnation: number(INCARNATION_LABEL),
                value: number(VALUE_LABEL),
            },
            id: object["ID"].as_str().unwrap().to_owned(),
            version: object["Version"]["Index"].as_u64().unwrap(),
        }
    }
}

/// The reason why a call did not succeed.
#[derive(Debug)]
pub enum Failure {
    NotFound,
    /// The name is taken, or the object has changed.
    Conflict,
    /// Any other error. A write may have taken effect, or may later.
    Unknown,
}

impl From<Status> for Failure {
    fn from(status: Status) -> Failure {
        match status.code() {
            Code::NotFound => Failure::NotFound,
            Code::AlreadyExists => Failure::Conflict,
            Code::Unknown if status.message().contains(VERSION_CONFLICT) => Failure::Conflict,
            Code::InvalidArgument => panic!("invalid request: {status}"),
            _ => Failure::Unknown,
        }
    }
}

/// A socket of a manager.
#[derive(Clone)]
pub enum Endpoint {
    Grpc(PathBuf),
    Docker(PathBuf),
}

impl Endpoint {
    /// Returns the control socket of a running manager, and its Docker API if it has one.
    pub fn all_of(node: &Swarmd) -> Vec<Endpoint> {
        let mut endpoints = vec![Endpoint::Grpc(node.socket())];
        if node.docker_api_socket().exists() {
            endpoints.push(Endpoint::Docker(node.docker_api_socket()));
        }
        endpoints
    }

    /// Returns a client, unless the manager is down.
    pub async fn connect(&self) -> Option<Client> {
        match self {
            Endpoint::Grpc(socket) => {
                let channel = swarm_manager::cli::connect::control_socket(socket).await;
                Some(Client::Grpc(ControlClient::new(channel.ok()?)))
            }
            Endpoint::Docker(socket) => {
                UnixStream::connect(socket).await.ok()?;
                Some(Client::Docker(socket.clone()))
            }
        }
    }
}

/// A client of one endpoint. Cheap to clone.
#[derive(Clone)]
pub enum Client {
    Grpc(ControlClient<Channel>),
    Docker(PathBuf),
}

impl Client {
    /// Creates an object, and returns its ID.
    pub async fn create(self, register: Register, value: u64) -> Result<String, Failure> {
        let state = Observed {
            incarnation: value,
            value,
        };
        match (self, register.kind) {
            (Client::Grpc(mut control), Kind::Config) => {
                let spec = Some(register.config_spec(state));
                let response = control.create_config(CreateConfigRequest { spec }).await?;
                Ok(response.into_inner().config.unwrap().id)
            }
            (Client::Grpc(mut control), Kind::Service) => {
                let spec = Some(register.service_spec(state));
                let response = control
                    .create_service(CreateServiceRequest { spec })
                    .await?;
                Ok(response.into_inner().service.unwrap().id)
            }
            (Client::Docker(socket), _) => {
                let uri = register.docker_uri("create");
                let spec = Some(register.docker_spec(state));
                let response = docker_call(&socket, "POST", &uri, spec).await?;
                Ok(response["ID"].as_str().unwrap().to_owned())
            }
        }
    }

    /// Replaces the value of `old`. Returns the new object, which only gRPC responds with.
    pub async fn update(
        self,
        register: Register,
        old: Stored,
        value: u64,
    ) -> Result<Option<Stored>, Failure> {
        let state = Observed { value, ..old.state };
        let version = Some(Version { index: old.version });

        match (self, register.kind) {
            (Client::Grpc(mut control), Kind::Config) => {
                let request = UpdateConfigRequest {
                    config_id: old.id,
                    config_version: version,
                    spec: Some(register.config_spec(state)),
                };
                let response = control.update_config(request).await?;
                Ok(response.into_inner().config.map(Stored::of))
            }
            (Client::Grpc(mut control), Kind::Service) => {
                let request = UpdateServiceRequest {
                    service_id: old.id,
                    service_version: version,
                    spec: Some(register.service_spec(state)),
                    ..Default::default()
                };
                let response = control.update_service(request).await?;
                Ok(response.into_inner().service.map(Stored::of))
            }
            (Client::Docker(socket), _) => {
                let uri =
                    register.docker_uri(&format!("{}/update?version={}", old.id, old.version));
                docker_call(&socket, "POST", &uri, Some(register.docker_spec(state))).await?;
                Ok(None)
            }
        }
    }

    pub async fn remove(self, register: Register, id: String) -> Result<(), Failure> {
        match (self, register.kind) {
            (Client::Grpc(mut control), Kind::Config) => {
                let request = RemoveConfigRequest { config_id: id };
                control.remove_config(request).await?;
            }
            (Client::Grpc(mut control), Kind::Service) => {
                let request = RemoveServiceRequest { service_id: id };
                control.remove_service(request).await?;
            }
            (Client::Docker(socket), _) => {
                docker_call(&socket, "DELETE", &register.docker_uri(&id), None).await?;
            }
        }
        Ok(())
    }

    /// Reads an object by its ID.
    pub async fn get(self, register: Register, id: String) -> Result<Option<Stored>, Failure> {
        match self.inspect(register, id).await {
            Err(Failure::NotFound) => Ok(None),
            result => result.map(Some),
        }
    }

    async fn inspect(self, register: Register, id: String) -> Result<Stored, Failure> {
        match (self, register.kind) {
            (Client::Grpc(mut control), Kind::Config) => {
                let response = control
                    .get_config(GetConfigRequest { config_id: id })
                    .await?;
                Ok(Stored::of(response.into_inner().config.unwrap()))
            }
            (Client::Grpc(mut control), Kind::Service) => {
                let request = GetServiceRequest {
                    service_id: id,
                    ..Default::default()
                };
                let response = control.get_service(request).await?;
                Ok(Stored::of(response.into_inner().service.unwrap()))
            }
            (Client::Docker(socket), _) => {
                let response = docker_call(&socket, "GET", &register.docker_uri(&id), None).await?;
                Ok(Stored::of_json(response))
            }
        }
    }

    /// Reads an object by its name.
    pub async fn find(self, register: Register) -> Result<Option<Stored>, Failure> {
        let name = register.name.clone();
        let mut found: Vec<Stored> = match (self, register.kind) {
            (Client::Grpc(mut control), Kind::Config) => {
                let request = ListConfigsRequest::matching(vec![name], Vec::new());
                let configs = control.list_configs(request).await?.into_inner().configs;
                configs.into_iter().map(Stored::of).collect()
            }
            (Client::Grpc(mut control), Kind::Service) => {
                let request = ListServicesRequest::matching(vec![name], Vec::new());
                let services = control.list_services(request).await?.into_inner().services;
                services.into_iter().map(Stored::of).collect()
            }
            (client @ Client::Docker(_), _) => return client.get(register, name).await,
        };
        assert!(found.len() < 2, "two objects are named {}", register.name);
        Ok(found.pop())
    }
}

/// Sends a request to the Docker API, and returns the response with its body unread.
pub async fn docker_request(
    socket: &Path,
    method: &str,
    uri: &str,
    body: Option<Value>,
) -> anyhow::Result<Response<Incoming>> {
    let stream = TokioIo::new(UnixStream::connect(socket).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake::<_, Body>(stream).await?;
    tokio::spawn(connection);
    let request = Request::builder()
        .method(method)
        .uri(uri)
        .header("host", "docker")
        .header("content-type", "application/json")
        .body(body.map_or_else(Body::empty, |body| body.to_string().into()))?;
    Ok(sender.send_request(request).await?)
}

/// Calls the Docker API. An empty response is `null`.
async fn docker_call(
    socket: &Path,
    method: &str,
    uri: &str,
    body: Option<Value>,
) -> Result<Value, Failure> {
    let response = docker_request(socket, method, uri, body).await;
    let (head, body) = response.map_err(|_| Failure::Unknown)?.into_parts();
    let bytes = body
        .collect()
        .await
        .map_err(|_| Failure::Unknown)?
        .to_bytes();
    let text = String::from_utf8_lossy(&bytes);
    match head.status.as_u16() {
        200..300 => Ok(serde_json::from_str(&text).unwrap_or_default()),
        400 => panic!("{method} {uri}: {text}"),
        404 => Err(Failure::NotFound),
        409 => Err(Failure::Conflict),
        500 if text.contains(VERSION_CONFLICT) => Err(Failure::Conflict),
        _ => Err(Failure::Unknown),
    }
}
