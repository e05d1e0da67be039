//! The machinery of the comparison. A [`Case`] is one Control API call, which is sent to two
//! [`Side`]s: an Engine's manager and ours. Each side has its own IDs and versions, so a case
//! builds its request from the objects that the side returned earlier ([`LastObjects`]).

use super::summary;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::health_client::HealthClient;
use swarm_manager::api::types::*;
use tonic::Status;
use tonic::transport::Channel;

const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for results that depend on a manager's background services.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum retries of an update that races with background services.
const RETRIES_MAX: usize = 100;

/// The suffix of a version conflict error.
const VERSION_CONFLICT: &str = "update out of sequence";

/// A well-formed ID that does not exist.
pub const MISSING_ID: &str = "0000000000000000000000000";

/// The objects last returned by one side, by name.
#[derive(Default)]
pub struct LastObjects {
    pub services: BTreeMap<String, Service>,
    pub secrets: BTreeMap<String, Secret>,
    pub configs: BTreeMap<String, Config>,
    pub networks: BTreeMap<String, Network>,
    pub extensions: BTreeMap<String, Extension>,
    pub tasks: Vec<Task>,
    pub cluster: Cluster,
    pub node: Node,
}

impl LastObjects {
    /// Returns a service by name, or a placeholder with a nonexistent ID.
    pub fn service(&self, name: &str) -> Service {
        self.services.get(name).cloned().unwrap_or_else(|| Service {
            id: MISSING_ID.into(),
            ..Default::default()
        })
    }

    pub fn secret(&self, name: &str) -> Secret {
        self.secrets.get(name).cloned().unwrap_or_else(|| Secret {
            id: MISSING_ID.into(),
            ..Default::default()
        })
    }

    pub fn config(&self, name: &str) -> Config {
        self.configs.get(name).cloned().unwrap_or_else(|| Config {
            id: MISSING_ID.into(),
            ..Default::default()
        })
    }

    pub fn network(&self, name: &str) -> Network {
        self.networks.get(name).cloned().unwrap_or_else(|| Network {
            id: MISSING_ID.into(),
            ..Default::default()
        })
    }
}

/// One of the two compared managers: the Engine's or ours.
#[derive(Clone)]
pub struct Side {
    channel: Channel,
    objects: Arc<Mutex<LastObjects>>,
}

impl Side {
    pub fn new(channel: Channel) -> Side {
        Side {
            channel,
            objects: Arc::default(),
        }
    }

    fn with_objects<R>(&self, f: impl FnOnce(&mut LastObjects) -> R) -> R {
        f(&mut self.objects.lock().expect("not poisoned"))
    }

    async fn call<Q: Request>(&self, request: Q) -> Result<String, Status> {
        let response = tokio::time::timeout(CALL_TIMEOUT, request.send(self.channel.clone()))
            .await
            .expect("a response in time")?;
        Ok(self.with_objects(|objects| Q::summarize(response, objects)))
    }

    /// Reloads the versions of all updatable objects.
    pub async fn refresh(&self) -> Result<(), Status> {
        self.call(ListServicesRequest::default()).await?;
        self.call(ListSecretsRequest::default()).await?;
        self.call(ListConfigsRequest::default()).await?;
        self.call(ListNetworksRequest::default()).await?;
        self.call(ListClustersRequest::default()).await?;
        self.call(ListNodesRequest::default()).await?;
        Ok(())
    }
}

/// A request that can be sent to either side.
pub trait Request: Sized + Send + 'static {
    type Response: Send;

    fn send(self, channel: Channel) -> BoxFuture<'static, Result<Self::Response, Status>>;

    /// Records the returned objects and returns a summary that must match on both sides.
    fn summarize(response: Self::Response, objects: &mut LastObjects) -> String;
}

/// Implements [`Request`] for each `Client method: Request => Response, summarize_function;` entry.
macro_rules! requests {
    ($($client:ident $method:ident: $request:ty => $response:ty, $summarize:expr;)+) => {$(
        impl Request for $request {
            type Response = $response;

            fn send(self, channel: Channel) -> BoxFuture<'static, Result<$response, Status>> {
                let mut client = $client::new(channel).max_decoding_message_size(usize::MAX);
                Box::pin(async move { Ok(client.$method(self).await?.into_inner()) })
            }

            fn summarize(response: $response, objects: &mut LastObjects) -> String {
                let summarize: fn($response, &mut LastObjects) -> String = $summarize;
                summarize(response, objects)
            }
        }
    )+};
}

fn ignore_response<T>(_response: T, _objects: &mut LastObjects) -> String {
    String::new()
}

requests! {
    ControlClient get_node: GetNodeRequest => GetNodeResponse,
        |response, objects| summary::node(response.node, objects);
    ControlClient list_nodes: ListNodesRequest => ListNodesResponse,
        |response, objects| summary::nodes(response.nodes, objects);
    ControlClient update_node: UpdateNodeRequest => UpdateNodeResponse,
        |response, objects| summary::node(response.node, objects);
    ControlClient remove_node: RemoveNodeRequest => RemoveNodeResponse, ignore_response;
    ControlClient get_task: GetTaskRequest => GetTaskResponse,
        |response, objects| summary::tasks(response.task.into_iter().collect(), objects);
    ControlClient list_tasks: ListTasksRequest => ListTasksResponse,
        |response, objects| summary::tasks(response.tasks, objects);
    ControlClient remove_task: RemoveTaskRequest => RemoveTaskResponse, ignore_response;
    ControlClient get_service: GetServiceRequest => GetServiceResponse,
        |response, objects| summary::service(response.service, objects);
    ControlClient list_services: ListServicesRequest => ListServicesResponse,
        |response, objects| summary::services(response.services, objects);
    ControlClient create_service: CreateServiceRequest => CreateServiceResponse,
        |response, objects| summary::service(response.service, objects);
    ControlClient update_service: UpdateServiceRequest => UpdateServiceResponse,
        |response, objects| summary::service(response.service, objects);
    ControlClient remove_service: RemoveServiceRequest => RemoveServiceResponse, ignore_response;
    ControlClient list_service_statuses: ListServiceStatusesRequest => ListServiceStatusesResponse,
        |response, _| summary::statuses(&response.statuses);
    ControlClient get_network: GetNetworkRequest => GetNetworkResponse,
        |response, objects| summary::networks(response.network.into_iter().collect(), objects);
    ControlClient list_networks: ListNetworksRequest => ListNetworksResponse,
        |response, objects| summary::networks(response.networks, objects);
    ControlClient create_network: CreateNetworkRequest => CreateNetworkResponse,
        |response, objects| summary::networks(response.network.into_iter().collect(), objects);
    ControlClient remove_network: RemoveNetworkRequest => RemoveNetworkResponse, ignore_response;
    ControlClient get_cluster: GetClusterRequest => GetClusterResponse,
        |response, objects| summary::clusters(response.cluster.into_iter().collect(), objects);
    ControlClient list_clusters: ListClustersRequest => ListClustersResponse,
        |response, objects| summary::clusters(response.clusters, objects);
    ControlClient update_cluster: UpdateClusterRequest => UpdateClusterResponse,
        |response, objects| summary::clusters(response.cluster.into_iter().collect(), objects);
    ControlClient get_secret: GetSecretRequest => GetSecretResponse,
        |response, objects| summary::secrets(response.secret.into_iter().collect(), objects);
    ControlClient list_secrets: ListSecretsRequest => ListSecretsResponse,
        |response, objects| summary::secrets(response.secrets, objects);
    ControlClient create_secret: CreateSecretRequest => CreateSecretResponse,
        |response, objects| summary::secrets(response.secret.into_iter().collect(), objects);
    ControlClient update_secret: UpdateSecretRequest => UpdateSecretResponse,
        |response, objects| summary::secrets(response.secret.into_iter().collect(), objects);
    ControlClient remove_secret: RemoveSecretRequest => RemoveSecretResponse, ignore_response;
    ControlClient get_config: GetConfigRequest => GetConfigResponse,
        |response, objects| summary::configs(response.config.into_iter().collect(), objects);
    ControlClient list_configs: ListConfigsRequest => ListConfigsResponse,
        |response, objects| summary::configs(response.configs, objects);
    ControlClient create_config: CreateConfigRequest => CreateConfigResponse,
        |response, objects| summary::configs(response.config.into_iter().collect(), objects);
    ControlClient update_config: UpdateConfigRequest => UpdateConfigResponse,
        |response, objects| summary::configs(response.config.into_iter().collect(), objects);
    ControlClient remove_config: RemoveConfigRequest => RemoveConfigResponse, ignore_response;
    ControlClient get_extension: GetExtensionRequest => GetExtensionResponse, ignore_response;
    ControlClient create_extension: CreateExtensionRequest => CreateExtensionResponse,
        |response, objects| summary::extension(response.extension, objects);
    ControlClient remove_extension: RemoveExtensionRequest => RemoveExtensionResponse, ignore_response;
    ControlClient get_resource: GetResourceRequest => GetResourceResponse, ignore_response;
    ControlClient create_resource: CreateResourceRequest => CreateResourceResponse, ignore_response;
    ControlClient list_resources: ListResourcesRequest => ListResourcesResponse,
        |response, _| response.resources.len().to_string();
    ControlClient create_volume: CreateVolumeRequest => CreateVolumeResponse, ignore_response;
    ControlClient list_volumes: ListVolumesRequest => ListVolumesResponse, ignore_response;
    HealthClient check: HealthCheckRequest => HealthCheckResponse,
        |response, _| format!("{:?}", response.status());
}

/// A function that sends a case's request to one side and returns the response's summary.
type Run = dyn Fn(Side) -> BoxFuture<'static, Result<String, Status>>;

/// One call whose result must be the same on both sides.
pub struct Case {
    pub name: &'static str,
    run: Box<Run>,
    /// A substring required in both sides' errors. With `None`, error messages are not compared,
    /// and the call may succeed or fail as long as both sides agree.
    pub expected_error: Option<&'static str>,
    /// True if version conflicts are retried, because the manager's control loops can cause them.
    retries_conflicts: bool,
    /// If set, the call is repeated until its response has this summary.
    awaited_summary: Option<&'static str>,
}

/// Creates a case. `build` makes its request from the objects that a side last returned.
pub fn case<Q: Request>(name: &'static str, build: impl Fn(&LastObjects) -> Q + 'static) -> Case {
    let run = move |side: Side| -> BoxFuture<'static, Result<String, Status>> {
        let request = side.with_objects(|objects| build(objects));
        Box::pin(async move { side.call(request).await })
    };
    Case {
        name,
        run: Box::new(run),
        expected_error: None,
        retries_conflicts: false,
        awaited_summary: None,
    }
}

impl Case {
    pub fn expect_error(mut self, expected_error: &'static str) -> Case {
        self.expected_error = Some(expected_error);
        self
    }

    pub fn retry_conflicts(mut self) -> Case {
        self.retries_conflicts = true;
        self
    }

    /// Repeats the call until its response has this summary, for at most `SETTLE_TIMEOUT`.
    pub fn until(mut self, summary: &'static str) -> Case {
        self.awaited_summary = Some(summary);
        self
    }

    /// Makes the call, with the configured retries, and returns the response's summary.
    pub async fn run(&self, side: &Side) -> Result<String, Status> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let mut retries = 0;
        loop {
            let result = (self.run)(side.clone()).await;
            match (&result, self.awaited_summary) {
                (Ok(summary), Some(expected))
                    if summary != expected && Instant::now() < deadline =>
                {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                (Err(status), _)
                    if self.retries_conflicts
                        && status.message().ends_with(VERSION_CONFLICT)
                        && retries < RETRIES_MAX =>
                {
                    retries += 1;
                    side.refresh().await?;
                }
                _ => return result,
            }
        }
    }
}
