//! A gRPC server on a Unix socket. It does not need the node's TLS key, so it can serve unlock and
//! leave requests while that key is locked or missing.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::api::ids::new_id;
use crate::api::roles::Role;
use crate::identity::auth::authorize::Authorizer;
use crate::identity::pki::issue::NodeNames;
use crate::identity::{CertAndKey, Clock, RootCa, SecurityConfig};
use crate::services::server::control_socket::ControlSocket;
use crate::services::server::{self, Listener};

/// The time allowed for in-flight responses at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct LocalServer {
    /// Cancelled by [`LocalServer::stop`].
    pub stopping: CancellationToken,
    serving: JoinHandle<()>,
}

impl LocalServer {
    pub(crate) fn start(
        socket: ControlSocket,
        security: Arc<SecurityConfig>,
        routes: Routes,
    ) -> Self {
        let stopping = CancellationToken::new();
        let serving = tokio::spawn(server::serve(
            Listener::Control(socket),
            security.clone(),
            Arc::new(Authorizer::new(security, |_| Ok(false))),
            None,
            routes,
            stopping.clone(),
        ));
        LocalServer { stopping, serving }
    }

    /// Finishes in-flight responses and stops.
    pub(crate) async fn stop(self) {
        server::shutdown(self.serving, &self.stopping, DRAIN_TIMEOUT).await;
    }
}

/// Generates in-memory credentials for a [`LocalServer`].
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
