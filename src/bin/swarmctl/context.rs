//! The connection to the manager, and the global options.

use std::path::PathBuf;

use tonic::metadata::MetadataValue;
use tonic::transport::Channel;

use swarm_manager::api::admin::admin_client::AdminClient;
use swarm_manager::api::admin::join_tokens_client::JoinTokensClient;
use swarm_manager::api::admin::nodes_client::NodesClient;
use swarm_manager::api::admin::orchestration_client::OrchestrationClient;
use swarm_manager::api::admin::{StatusRequest, StatusResponse};
use swarm_manager::api::list::{self, ListRequest, Pages};
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::cli::connect::control_socket;
use swarm_manager::cli::output::Format;

/// Maximum response size. Lists of a large cluster exceed gRPC's default.
pub const RESPONSE_BYTES_MAX: usize = 1 << 30;

/// The clients and output options shared by all commands.
pub struct Context {
    pub socket: PathBuf,
    pub channel: Channel,
    pub control: ControlClient<Channel>,
    pub admin: AdminClient<Channel>,
    pub orchestration: OrchestrationClient<Channel>,
    pub tokens: JoinTokensClient<Channel>,
    pub nodes: NodesClient<Channel>,
    pub format: Format,
    /// The value of `--format` if it is a template.
    pub template: Option<String>,
    /// Whether to show IDs instead of looking up names.
    pub no_resolve: bool,
}

impl Context {
    pub async fn connect(
        socket: PathBuf,
        format: Format,
        template: Option<String>,
        no_resolve: bool,
    ) -> anyhow::Result<Context> {
        let channel = control_socket(&socket).await?;
        Ok(Context {
            socket,
            control: ControlClient::new(channel.clone())
                .max_decoding_message_size(RESPONSE_BYTES_MAX),
            admin: AdminClient::new(channel.clone()),
            orchestration: OrchestrationClient::new(channel.clone()),
            tokens: JoinTokensClient::new(channel.clone()),
            nodes: NodesClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX),
            channel,
            format,
            template,
            no_resolve,
        })
    }

    /// Returns the status of the manager that swarmctl is connected to.
    pub async fn status(&mut self) -> anyhow::Result<StatusResponse> {
        Ok(self.admin.status(StatusRequest {}).await?.into_inner())
    }

    /// Returns all objects of a list, which the manager sends in pages.
    pub async fn list<R: ListRequest>(&self, request: R) -> tonic::Result<Vec<R::Object>> {
        list::all(&self.channel, request).await
    }

    /// Sends a list request whose response the caller reads page by page.
    pub async fn pages<R: ListRequest>(
        &self,
        request: tonic::Request<R>,
    ) -> tonic::Result<Pages<R::Object>> {
        Ok(list::pages(&self.channel, request).await?.into_inner())
    }
}

/// Returns a request whose gRPC metadata sets the key `flag`, if there is one, to `true`.
pub fn request_with_flag<T>(message: T, flag: Option<&'static str>) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    if let Some(flag) = flag {
        request
            .metadata_mut()
            .insert(flag, MetadataValue::from_static("true"));
    }
    request
}
