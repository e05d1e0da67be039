//! The wait after a failed start, which the daemon and the supervisor share.

use std::net::SocketAddr;
use std::time::Duration;

use tonic::Status;

use super::config::NodeConfig;
use super::ephemeral::ephemeral_credentials;
use super::error::NodeError;
use super::refusal::{refuse_calls, refuse_peers};
use crate::identity::tls::connect::NotServing;
use crate::services::server::control_socket::ControlSocket;
use crate::services::server::{InterimServer, Listener};
use crate::storage::dir::remedy::is_systemd_unit;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::recovery::OPEN_BYTES_MIN;

/// A failure after which a node or its manager is started again.
#[derive(Clone)]
pub(super) struct StartFailure {
    pub message: String,
    /// Whether the start may succeed once disk space is freed.
    pub is_disk_full: bool,
    /// Whether systemd has started a restored state directory. A unit cannot be given
    /// `--force-new-cluster` for one start, so it waits for `swarmctl cluster recover` instead.
    pub awaits_recovery: bool,
    has_raft_data: bool,
}

impl StartFailure {
    pub(crate) fn new(error: &anyhow::Error, dir: &StateDir) -> StartFailure {
        let is_disk_full =
            matches!(error.downcast_ref(), Some(NodeError::Manager(error)) if error.is_disk_full());
        StartFailure {
            message: error.to_string(),
            is_disk_full: is_disk_full || dir.free_bytes().is_ok_and(|free| free < OPEN_BYTES_MIN),
            awaits_recovery: is_systemd_unit(dir.path())
                && matches!(error.downcast_ref(), Some(NodeError::Manager(error)) if error.awaits_recovery()),
            has_raft_data: dir.has_raft_data(),
        }
    }

    /// Waits for `delay`, or returns the output of `interrupt` if it comes first. Meanwhile, calls
    /// to the control socket get the failure, and peers learn of a full disk on the port `remote`.
    pub(crate) async fn wait_to_retry<T>(
        &self,
        config: &NodeConfig,
        remote: SocketAddr,
        mut delay: Duration,
        interrupt: impl Future<Output = T>,
    ) -> Option<T> {
        if self.awaits_recovery {
            // A retry cannot help, and would reject the command while it runs.
            delay = Duration::MAX;
        } else if self.is_disk_full {
            tracing::warn!(retry_in = ?delay, "waiting for disk space");
        }
        let wait = tokio::time::timeout(delay, interrupt);
        let control = self.refuse_control_calls(config);
        let refusing = async {
            if self.is_disk_full && self.has_raft_data {
                refuse_peers(remote, NotServing::DiskFull).await;
            }
            std::future::pending().await
        };
        let output = tokio::select! {
            output = wait => output.ok(),
            never = refusing => never,
        };
        if let Some(control) = control {
            control.stop().await;
        }
        output
    }

    /// Returns `None` if the socket cannot be served, as when it is on the full disk too.
    fn refuse_control_calls(&self, config: &NodeConfig) -> Option<InterimServer> {
        let security = ephemeral_credentials().ok()?;
        let socket = ControlSocket::bind(&config.control_socket, config.control_group).ok()?;
        let status = if self.is_disk_full {
            Status::resource_exhausted(format!("{}: {}", NotServing::DiskFull, self.message))
        } else {
            Status::failed_precondition(format!("the manager is not running: {}", self.message))
        };
        let (listener, routes) = (Listener::Control(socket), refuse_calls(status));
        Some(InterimServer::start(listener, security, |_| routes))
    }
}
