//! The gRPC client of a plugin's controller.
//!
//! Each call has its own connection. A hung call thus holds up no other, and a failure to connect
//! proves that nothing was sent.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::io;
use std::sync::Arc;

use futures::future::BoxFuture;
use http::Uri;
use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use prost::Message;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use super::controller::{CallError, Capabilities, Connector, Controller};
use crate::api::csi;
use crate::api::csi::controller_service_capability::rpc::Type as RpcType;
use crate::api::csi::plugin_capability::service::Type as ServiceType;
use crate::services::plugins::{PluginType, Plugins};

/// Maximum size of a response, most of which is stored. CSI limits each map to 4 KiB.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

impl Connector for Plugins {
    fn connect(&self, driver: &str) -> BoxFuture<'static, Result<Arc<dyn Controller>, CallError>> {
        let mut client = Client {
            plugins: self.clone(),
            driver: driver.to_owned(),
            capabilities: Capabilities::default(),
        };
        Box::pin(async move {
            client.probe().await?;
            client.capabilities = client.ask_capabilities().await?;
            Ok(Arc::new(client) as Arc<dyn Controller>)
        })
    }
}

struct Client {
    plugins: Plugins,
    driver: String,
    capabilities: Capabilities,
}

impl Client {
    async fn probe(&self) -> Result<(), CallError> {
        let path = "/csi.v1.Identity/Probe";
        let response: csi::ProbeResponse = self.call(path, csi::ProbeRequest {}).await?;
        if response.ready.is_some_and(|ready| !ready.value) {
            let message = format!("plugin {:?} is not ready", self.driver);
            return Err(CallError::Unreachable(message));
        }
        Ok(())
    }

    async fn ask_capabilities(&self) -> Result<Capabilities, CallError> {
        let path = "/csi.v1.Identity/GetPluginCapabilities";
        let request = csi::GetPluginCapabilitiesRequest {};
        let response: csi::GetPluginCapabilitiesResponse = self.call(path, request).await?;
        let mut services = response
            .capabilities
            .iter()
            .filter_map(|capability| capability.service);
        if !services.any(|service| service.r#type() == ServiceType::ControllerService) {
            return Ok(Capabilities::default());
        }

        let path = "/csi.v1.Controller/ControllerGetCapabilities";
        let request = csi::ControllerGetCapabilitiesRequest {};
        let response: csi::ControllerGetCapabilitiesResponse = self.call(path, request).await?;

        let has = |wanted| {
            let mut rpcs = response
                .capabilities
                .iter()
                .filter_map(|capability| capability.rpc);
            rpcs.any(|rpc| rpc.r#type() == wanted)
        };
        Ok(Capabilities {
            creates: has(RpcType::CreateDeleteVolume),
            attaches: has(RpcType::PublishUnpublishVolume),
        })
    }

    async fn open(&self) -> anyhow::Result<Grpc<Channel>> {
        let kind = PluginType::CsiController;
        let mut stream = Some(self.plugins.connect(&self.driver, kind).await?);
        let connector = tower::service_fn(move |_: Uri| {
            let stream = stream.take().map(TokioIo::new);
            std::future::ready(stream.ok_or(io::Error::from(io::ErrorKind::NotConnected)))
        });

        let endpoint = Endpoint::from_static("http://localhost");
        let channel = endpoint.connect_with_connector(connector).await?;
        let mut grpc = Grpc::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        grpc.ready().await?;
        Ok(grpc)
    }

    /// Makes a unary call. It reads the response as a stream, because tonic would otherwise report
    /// a success that it cannot decode like an error of the plugin.
    async fn call<Q, R>(&self, path: &'static str, request: Q) -> Result<R, CallError>
    where
        Q: Message + 'static,
        R: Message + Default + 'static,
    {
        let mut grpc = self
            .open()
            .await
            .map_err(|error| CallError::Unreachable(format!("{error:#}")))?;

        let path = PathAndQuery::from_static(path);
        let response = grpc
            .server_streaming(Request::new(request), path, ProstCodec::default())
            .await;
        let mut messages = match response {
            Ok(response) => response.into_inner(),
            Err(status) if is_final(&status) => return Err(CallError::Refused(describe(&status))),
            Err(status) => return Err(CallError::Uncertain(describe(&status))),
        };

        // The plugin has begun to respond, so the call may have taken effect whatever fails now.
        let uncertain = |status| CallError::Uncertain(describe(&status));
        let message = messages.message().await.map_err(uncertain)?;
        messages.trailers().await.map_err(uncertain)?;
        message.ok_or_else(|| CallError::Uncertain("the plugin sent no response".to_owned()))
    }
}

/// Returns true if the plugin itself sent the status, and its code says that it has declined the
/// request. An internal or unknown error can follow the creation of a disk.
fn is_final(status: &Status) -> bool {
    let is_declined = matches!(
        status.code(),
        Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::ResourceExhausted
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented
            | Code::Unauthenticated
    );
    status.source().is_none() && is_declined
}

fn describe(status: &Status) -> String {
    format!("plugin failed ({:?}): {}", status.code(), status.message())
}

impl Controller for Client {
    fn capabilities(&self) -> Capabilities {
        self.capabilities
    }

    fn create(
        &self,
        request: csi::CreateVolumeRequest,
    ) -> BoxFuture<'_, Result<csi::Volume, CallError>> {
        Box::pin(async move {
            let path = "/csi.v1.Controller/CreateVolume";
            let response: csi::CreateVolumeResponse = self.call(path, request).await?;
            Ok(response.volume.unwrap_or_default())
        })
    }

    fn attach(
        &self,
        request: csi::ControllerPublishVolumeRequest,
    ) -> BoxFuture<'_, Result<BTreeMap<String, String>, CallError>> {
        Box::pin(async move {
            let path = "/csi.v1.Controller/ControllerPublishVolume";
            let response: csi::ControllerPublishVolumeResponse = self.call(path, request).await?;
            Ok(response.publish_context)
        })
    }

    fn detach(
        &self,
        request: csi::ControllerUnpublishVolumeRequest,
    ) -> BoxFuture<'_, Result<(), CallError>> {
        Box::pin(async move {
            let path = "/csi.v1.Controller/ControllerUnpublishVolume";
            let csi::ControllerUnpublishVolumeResponse {} = self.call(path, request).await?;
            Ok(())
        })
    }

    fn delete(&self, request: csi::DeleteVolumeRequest) -> BoxFuture<'_, Result<(), CallError>> {
        Box::pin(async move {
            let path = "/csi.v1.Controller/DeleteVolume";
            let csi::DeleteVolumeResponse {} = self.call(path, request).await?;
            Ok(())
        })
    }
}
