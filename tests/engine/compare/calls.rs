//! Test cases that run against both managers, and the state carried between them.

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
const SETTLE_PAUSE: Duration = Duration::from_millis(50);
/// Maximum attempts at an update that races with background services.
const UPDATES_MAX: usize = 100;

/// The suffix of a version conflict error.
const CONFLICT: &str = "update out of sequence";

/// A well-formed ID that does not exist.
pub const MISSING: &str = "0000000000000000000000000";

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
            id: MISSING.into(),
            ..Default::default()
        })
    }

    pub fn secret(&self, name: &str) -> Secret {
        self.secrets.get(name).cloned().unwrap_or_else(|| Secret {
            id: MISSING.into(),
            ..Default::default()
        })
    }

    pub fn config(&self, name: &str) -> Config {
        self.configs.get(name).cloned().unwrap_or_else(|| Config {
            id: MISSING.into(),
            ..Default::default()
        })
    }

    pub fn network(&self, name: &str) -> Network {
        self.networks.get(name).cloned().unwrap_or_else(|| Network {
            id: MISSING.into(),
            ..Default::default()
        })
    }
}

/// One of the two managers.
#[derive(Clone)]
pub struct Side {
    channel: Channel,
    known: Arc<Mutex<LastObjects>>,
}

impl Side {
    pub fn new(channel: Channel) -> Side {
        Side {
            channel,
            known: Arc::default(),
        }
    }

    fn known<R>(&self, f: impl FnOnce(&mut LastObjects) -> R) -> R {
        f(&mut self.known.lock().expect("not poisoned"))
    }

    async fn call<Q: Request>(&self, request: Q) -> Result<String, Status> {
        let response = tokio::time::timeout(CALL_TIMEOUT, request.send(self.channel.clone()))
            .await
            .expect("a response in time")?;
        Ok(self.known(|known| Q::summarize(response, known)))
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

    /// Records the response and returns a summary that must match on both sides.
    fn summarize(response: Self::Response, known: &mut LastObjects) -> String;
}

macro_rules! requests {
    ($($client:ident $method:ident: $request:ty => $response:ty, $summarize:expr;)+) => {$(
        impl Request for $request {
            type Response = $response;

            fn send(self, channel: Channel) -> BoxFuture<'static, Result<$response, Status>> {
                let mut client = $client::new(channel).max_decoding_message_size(usize::MAX);
                Box::pin(async move { Ok(client.$method(self).await?.into_inner()) })
            }

            fn summarize(response: $response, known: &mut LastObjects) -> String {
                let summarize: fn($response, &mut LastObjects) -> String = $summarize;
                summarize(response, known)
            }
        }
    )+};
}

fn ignore_response<T>(_response: T, _known: &mut LastObjects) -> String {
    String::new()
}

requests! {
    ControlClient get_node: GetNodeRequest => GetNodeResponse,
        |response, known| summary::node(response.node, known);
    ControlClient list_nodes: ListNodesRequest => ListNodesResponse,
        |response, known| summary::nodes(response.nodes, known);
    ControlClient update_node: UpdateNodeRequest => UpdateNodeResponse,
        |response, known| summary::node(response.node, known);
    ControlClient remove_node: RemoveNodeRequest => RemoveNodeResponse, ignore_response;
    ControlClient get_task: GetTaskRequest => GetTaskResponse,
        |response, known| summary::tasks(response.task.into_iter().collect(), known);
    ControlClient list_tasks: ListTasksRequest => ListTasksResponse,
        |response, known| summary::tasks(response.tasks, known);
    ControlClient remove_task: RemoveTaskRequest => RemoveTaskResponse, ignore_response;
    ControlClient get_service: GetServiceRequest => GetServiceResponse,
        |response, known| summary::service(response.service, known);
    ControlClient list_services: ListServicesRequest => ListServicesResponse,
        |response, known| summary::services(response.services, known);
    ControlClient create_service: CreateServiceRequest => CreateServiceResponse,
        |response, known| summary::service(response.service, known);
    ControlClient update_service: UpdateServiceRequest => UpdateServiceResponse,
        |response, known| summary::service(response.service, known);
    ControlClient remove_service: RemoveServiceRequest => RemoveServiceResponse, ignore_response;
    ControlClient list_service_statuses: ListServiceStatusesRequest => ListServiceStatusesResponse,
        |response, _| summary::statuses(&response.statuses);
    ControlClient get_network: GetNetworkRequest => GetNetworkResponse,
        |response, known| summary::networks(response.network.into_iter().collect(), known);
    ControlClient list_networks: ListNetworksRequest => ListNetworksResponse,
        |response, known| summary::networks(response.networks, known);
    ControlClient create_network: CreateNetworkRequest => CreateNetworkResponse,
        |response, known| summary::networks(response.network.into_iter().collect(), known);
    ControlClient remove_network: RemoveNetworkRequest => RemoveNetworkResponse, ignore_response;
    ControlClient get_cluster: GetClusterRequest => GetClusterResponse,
        |response, known| summary::clusters(response.cluster.into_iter().collect(), known);
    ControlClient list_clusters: ListClustersRequest => ListClustersResponse,
        |response, known| summary::clusters(response.clusters, known);
    ControlClient update_cluster: UpdateClusterRequest => UpdateClusterResponse,
        |response, known| summary::clusters(response.cluster.into_iter().collect(), known);
    ControlClient get_secret: GetSecretRequest => GetSecretResponse,
        |response, known| summary::secrets(response.secret.into_iter().collect(), known);
    ControlClient list_secrets: ListSecretsRequest => ListSecretsResponse,
        |response, known| summary::secrets(response.secrets, known);
    ControlClient create_secret: CreateSecretRequest => CreateSecretResponse,
        |response, known| summary::secrets(response.secret.into_iter().collect(), known);
    ControlClient update_secret: UpdateSecretRequest => UpdateSecretResponse,
        |response, known| summary::secrets(response.secret.into_iter().collect(), known);
    ControlClient remove_secret: RemoveSecretRequest => RemoveSecretResponse, ignore_response;
    ControlClient get_config: GetConfigRequest => GetConfigResponse,
        |response, known| summary::configs(response.config.into_iter().collect(), known);
    ControlClient list_configs: ListConfigsRequest => ListConfigsResponse,
        |response, known| summary::configs(response.configs, known);
    ControlClient create_config: CreateConfigRequest => CreateConfigResponse,
        |response, known| summary::configs(response.config.into_iter().collect(), known);
    ControlClient update_config: UpdateConfigRequest => UpdateConfigResponse,
        |response, known| summary::configs(response.config.into_iter().collect(), known);
    ControlClient remove_config: RemoveConfigRequest => RemoveConfigResponse, ignore_response;
    ControlClient get_extension: GetExtensionRequest => GetExtensionResponse, ignore_response;
    ControlClient create_extension: CreateExtensionRequest => CreateExtensionResponse,
        |response, known| summary::extension(response.extension, known);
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

type Run = dyn Fn(Side) -> BoxFuture<'static, Result<String, Status>>;

/// One test case.
pub struct Row {
    pub name: &'static str,
    run: Box<Run>,
    /// A substring required in both sides' errors.
    pub text: Option<&'static str>,
    /// True if version conflicts come from background services and should be retried.
    is_fresh: bool,
    /// A summary to poll for.
    settled: Option<&'static str>,
}

/// Creates a case whose request is built from the side's known objects.
pub fn row<Q: Request>(name: &'static str, make: impl Fn(&LastObjects) -> Q + 'static) -> Row {
    let run = move |side: Side| -> BoxFuture<'static, Result<String, Status>> {
        let request = side.known(|known| make(known));
        Box::pin(async move { side.call(request).await })
    };
    Row {
        name,
        run: Box::new(run),
        text: None,
        is_fresh: false,
        settled: None,
    }
}

impl Row {
    pub fn expect_error(mut self, text: &'static str) -> Row {
        self.text = Some(text);
        self
    }

    pub fn fresh(mut self) -> Row {
        self.is_fresh = true;
        self
    }

    pub fn until(mut self, summary: &'static str) -> Row {
        self.settled = Some(summary);
        self
    }

    /// Makes the call.
    pub async fn run(&self, side: &Side) -> Result<String, Status> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let mut updates = 0;
        loop {
            let result = (self.run)(side.clone()).await;
            match (&result, self.settled) {
                (Ok(summary), Some(expected))
                    if summary != expected && Instant::now() < deadline =>
                {
                    tokio::time::sleep(SETTLE_PAUSE).await;
                }
                (Err(status), _)
                    if self.is_fresh
                        && status.message().ends_with(CONFLICT)
                        && updates < UPDATES_MAX =>
                {
                    updates += 1;
                    side.refresh().await?;
                }
                _ => return result,
            }
        }
    }
}
