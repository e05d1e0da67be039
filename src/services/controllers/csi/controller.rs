//! The interface of a CSI plugin's controller.
//!
//! Every call is idempotent. The caller sets the time limits, and cancels a call by dropping it.
//! Requests hold secrets and must not be logged.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::BoxFuture;

use crate::api::csi;

/// The failure of a call to a CSI plugin, classified by whether the call may have taken effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CallError {
    /// The request was not sent.
    #[error("{0}")]
    Unreachable(String),
    /// The call has ended without an effect.
    #[error("{0}")]
    Refused(String),
    /// The call may have taken effect.
    #[error("{0}")]
    Uncertain(String),
}

/// The calls that a driver supports.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Capabilities {
    /// Whether the CSI driver can create and delete volumes.
    pub creates: bool,
    /// Whether the CSI driver can attach volumes to nodes and detach them.
    pub attaches: bool,
}

/// Access to the CSI controller plugins on this host.
pub(crate) trait Connector: Send + Sync {
    /// Checks that a driver is ready, and fetches its capabilities. `driver` includes the plugin's
    /// tag, such as `:latest`.
    fn connect(&self, driver: &str) -> BoxFuture<'static, Result<Arc<dyn Controller>, CallError>>;
}

/// The controller of one driver.
pub(crate) trait Controller: Send + Sync {
    fn capabilities(&self) -> Capabilities;

    fn create(
        &self,
        request: csi::CreateVolumeRequest,
    ) -> BoxFuture<'_, Result<csi::Volume, CallError>>;

    /// Attaches a volume to a node, and returns the publish context.
    fn attach(
        &self,
        request: csi::ControllerPublishVolumeRequest,
    ) -> BoxFuture<'_, Result<BTreeMap<String, String>, CallError>>;

    fn detach(
        &self,
        request: csi::ControllerUnpublishVolumeRequest,
    ) -> BoxFuture<'_, Result<(), CallError>>;

    fn delete(&self, request: csi::DeleteVolumeRequest) -> BoxFuture<'_, Result<(), CallError>>;
}
