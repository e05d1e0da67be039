//! Manager selection and dialing for certificate renewal and agent sessions.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tonic::transport::Channel;

use super::supervisor::RunningManager;
use crate::agent::connect::{DialError, Dialer};
use crate::agent::remotes::{SUCCESS_WEIGHT, SharedRemotes};
use crate::identity::SecurityConfig;
use crate::identity::enroll::join::{Managers, Scope};
use crate::identity::tls::connect::{Address, TransportSecurity, connect};

/// The managers that can renew this node's certificate. The local one is preferred.
pub(crate) struct NodeManagers {
    pub node_id: String,
    pub remotes: SharedRemotes,
    pub local: watch::Receiver<Option<RunningManager>>,
    pub local_socket: PathBuf,
}

impl NodeManagers {
    /// Returns the managers for a node that has no ID and no local manager yet.
    pub(crate) fn remote_only(remotes: SharedRemotes) -> NodeManagers {
        let (_, no_local_manager) = watch::channel(None);
        NodeManagers {
            node_id: String::new(),
            remotes,
            local: no_local_manager,
            local_socket: PathBuf::new(),
        }
    }

    /// Moves the selection weight of the remote manager at `address` towards `weight`.
    fn observe(&self, address: &Address, weight: i64) {
        for remote in self.remotes.list() {
            if matches!(address, Address::Tcp(addr) if *addr == remote.addr) {
                self.remotes.observe_if_exists(&remote, weight);
            }
        }
    }
}

impl Managers for NodeManagers {
    fn pick(&self, scope: Scope) -> Option<Address> {
        if scope == Scope::Any && self.local.borrow().is_some() {
            return Some(Address::Unix(self.local_socket.clone()));
        }
        // Prefer other nodes: this one may still be listed after its manager has stopped.
        let other_manager = self.remotes.select(&[&self.node_id]);
        let remote = other_manager.or_else(|_| self.remotes.select(&[])).ok()?;
        Some(Address::tcp(&remote.addr))
    }

    fn record_success(&self, address: &Address) {
        self.observe(address, SUCCESS_WEIGHT);
    }

    fn record_failure(&self, address: &Address) {
        self.observe(address, -SUCCESS_WEIGHT);
    }
}

/// Dials managers with this node's certificate.
pub(crate) struct NodeDialer {
    pub security: Arc<SecurityConfig>,
    /// The address from which a simulated node reaches managers on loopback.
    pub loopback_source: Option<Ipv4Addr>,
}

impl Dialer for NodeDialer {
    fn epoch(&self) -> Option<u64> {
        self.security.epoch()
    }

    fn dial(&self, addr: &str) -> BoxFuture<'static, Result<Channel, DialError>> {
        let address = match (addr.parse::<SocketAddrV4>(), self.loopback_source) {
            (Ok(addr), Some(source)) if addr.ip().is_loopback() => Address::TcpFrom(addr, source),
            _ => Address::tcp(addr),
        };
        let transport = TransportSecurity::node(&self.security);
        Box::pin(async move {
            connect(&address, transport).await.map_err(|error| {
                if error.is_untrusted() {
                    DialError::Untrusted(error.to_string())
                } else {
                    DialError::Failed(error.to_string())
                }
            })
        })
    }
}
