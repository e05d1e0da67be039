//! The servers of a node whose manager cannot run: while it is locked, and while it waits to retry
//! a failed start, for example on a full disk.
//!
//! With its ports closed, such a manager would look lost. Its peers would then advise a forced
//! recovery, which abandons the writes that only this manager holds.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Status;
use tonic::service::Routes;

use super::config::NodeConfig;
use super::error::NodeError;
use crate::api::ids::new_id;
use crate::api::roles::Role;
use crate::identity::pki::issue::NodeNames;
use crate::identity::tls::connect::NotServing;
use crate::identity::{CertAndKey, Clock, RootCa, SecurityConfig};
use crate::services::server::control_socket::ControlSocket;
use crate::services::server::{InterimServer, Listener, bind_remote};
use crate::storage::dir::ballast;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::open::OPEN_BYTES_MIN;

/// The most connections to the remote port that are held at once.
const CONNECTIONS_MAX: usize = 64;
/// The time a client has to read the alert and disconnect.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// A failure after which a node or its manager is started again.
#[derive(Clone)]
pub(super) struct StartFailure {
    pub message: String,
    /// Whether the start may succeed once disk space is freed.
    pub is_disk_full: bool,
    /// Whether the state directory was restored, and has yet to be recovered.
    pub awaits_recovery: bool,
    /// Whether this host is a copy of a running manager.
    is_copy: bool,
    has_raft_data: bool,
}

impl StartFailure {
    pub(crate) fn new(error: &anyhow::Error, dir: &StateDir) -> StartFailure {
        let is_disk_full =
            matches!(error.downcast_ref(), Some(NodeError::Manager(error)) if error.is_disk_full());
        StartFailure {
            message: error.to_string(),
            is_disk_full: is_disk_full || ballast::lacks_space(dir, OPEN_BYTES_MIN),
            awaits_recovery: matches!(error.downcast_ref(), Some(NodeError::Manager(error)) if error.awaits_recovery()),
            is_copy: matches!(error.downcast_ref(), Some(NodeError::Manager(error)) if error.is_copy()),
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
        } else if self.is_copy {
            // A retry would take over the node as soon as the original reboots.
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
        let status = if self.is_disk_full {
            Status::resource_exhausted(format!("{}: {}", NotServing::DiskFull, self.message))
        } else {
            Status::failed_precondition(format!("the manager is not running: {}", self.message))
        };
        serve_control_socket(config, refuse_calls(status)).ok()
    }
}

/// Responds to every connection to `address` with the TLS alert for `reason`, until dropped.
/// Returns only if the address cannot be bound.
pub(super) async fn refuse_peers(address: SocketAddr, reason: NotServing) {
    let Ok(Listener::Remote(listener)) = bind_remote(address).await else {
        tracing::warn!(%address, "cannot listen on the remote port");
        return;
    };

    let refuse = |mut stream: TcpStream| async move {
        stream.write_all(&reason.alert()).await?;
        // Closing with unread data would reset the connection, and the alert could be lost.
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    TcpListenerStream::new(listener)
        .for_each_concurrent(CONNECTIONS_MAX, |accepted| async move {
            match accepted {
                Ok(stream) => drop(tokio::time::timeout(REFUSAL_TIMEOUT, refuse(stream)).await),
                // For example, out of file descriptors. Do not spin.
                Err(_) => tokio::time::sleep(REFUSAL_TIMEOUT).await,
            }
        })
        .await;
}

/// Returns routes that fail every gRPC call with `status`.
pub(super) fn refuse_calls(status: Status) -> Routes {
    let refuse = move || std::future::ready(status.clone().into_http::<axum::body::Body>());
    Routes::from(axum::Router::new().fallback(refuse))
}

/// Generates in-memory credentials for a server on a Unix socket, which must work while the node's
/// key is locked or missing.
pub(crate) fn ephemeral_credentials() -> anyhow::Result<Arc<SecurityConfig>> {
    let now = Clock::system().now();
    let root = RootCa::generate(now)?;
    let names = NodeNames {
        node_id: &new_id(),
        role: Role::Worker,
        organization: &new_id(),
    };
    let pair = CertAndKey::generate(&root, names, now)?;
    Ok(SecurityConfig::in_memory(root.without_signer(), &pair)?.into())
}

/// Serves `routes` on the control socket.
pub(super) fn serve_control_socket(
    config: &NodeConfig,
    routes: Routes,
) -> Result<InterimServer, NodeError> {
    let security = ephemeral_credentials().map_err(NodeError::EphemeralCredentials)?;
    let socket = ControlSocket::bind(&config.control_socket, config.control_group)
        .map_err(|error| NodeError::Manager(error.into()))?;
    let listener = Listener::Control(socket);
    Ok(InterimServer::start(listener, security, |_| routes))
}
