//! Selection of a manager to connect to.
//!
//! The agent on a manager node uses the local control socket once that manager is serving. Other
//! agents pick a known manager at random, preferring those that have not failed (see `remotes`).
//! TLS is hidden behind [`Dialer`].

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tonic::transport::Channel;

use super::remotes::{NoRemotes, Remote, SUCCESS_WEIGHT, SharedRemotes};

/// Timeout for connecting, including the TLS handshake.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum DialError {
    /// The manager's certificate is untrusted. This is fatal for a joining node, because it means
    /// that the node was given the address of another cluster.
    #[error("{0}")]
    Untrusted(String),
    /// Any other failure. It may be retried.
    #[error("{0}")]
    Failed(String),
}

/// A factory of authenticated connections to remote managers.
pub(crate) trait Dialer: Send + Sync + 'static {
    /// Connects to `addr` (`host:port`) now, not on the channel's first request.
    fn dial(&self, addr: &str) -> BoxFuture<'static, Result<Channel, DialError>>;

    /// Returns the recovery epoch that a remote manager must belong to, or `None` if any will do.
    /// See [`crate::identity::auth::epoch`].
    fn epoch(&self) -> Option<u64> {
        None
    }
}

/// An error obtaining a manager connection.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error(transparent)]
    NoRemotes(#[from] NoRemotes),
    #[error("cannot connect to manager {0}: {1}")]
    Dial(String, DialError),
}

/// The connection broker, which selects and dials managers.
#[derive(Clone)]
pub(crate) struct Broker {
    remotes: SharedRemotes,
    dialer: Arc<dyn Dialer>,
    local: watch::Receiver<Option<Channel>>,
}

impl Broker {
    /// Creates a broker. `local` holds the control socket channel while the local manager serves.
    pub(crate) fn new(
        remotes: SharedRemotes,
        dialer: Arc<dyn Dialer>,
        local: watch::Receiver<Option<Channel>>,
    ) -> Broker {
        Broker {
            remotes,
            dialer,
            local,
        }
    }

    /// Creates a broker for a node that is never a manager.
    pub(crate) fn remote_only(remotes: SharedRemotes, dialer: Arc<dyn Dialer>) -> Broker {
        Broker::new(remotes, dialer, watch::Sender::new(None).subscribe())
    }

    pub(crate) fn remotes(&self) -> &SharedRemotes {
        &self.remotes
    }

    /// Connects to the local manager if it is serving, and otherwise to a remote one. Tries each
    /// remote manager once: with a backoff after every dead one, a node could miss the only
    /// survivor of a recovery until it is marked down.
    pub(crate) async fn connect(&self) -> Result<Connection, ConnectError> {
        let local = self.local.borrow().clone();
        if let Some(channel) = local {
            return Ok(Connection {
                channel,
                remote: None,
                epoch: None,
            });
        }

        let mut remote = self.remotes.select(&[])?;
        let mut failed = Vec::new();
        loop {
            let error = match self.dial(remote.clone()).await {
                Ok(connection) => return Ok(connection),
                Err(error) => error,
            };

            failed.push(remote.addr);
            let excludes: Vec<&str> = failed.iter().map(String::as_str).collect();
            match self.remotes.select(&excludes) {
                Ok(next) if self.local.borrow().is_none() => remote = next,
                _ => return Err(error),
            }
        }
    }

    async fn dial(&self, remote: Remote) -> Result<Connection, ConnectError> {
        let channel = tokio::time::timeout(DIAL_TIMEOUT, self.dialer.dial(&remote.addr))
            .await
            .unwrap_or_else(|_| {
                Err(DialError::Failed(format!(
                    "timed out after {DIAL_TIMEOUT:?}"
                )))
            })
            .inspect_err(|_| self.remotes.observe_if_exists(&remote, -SUCCESS_WEIGHT))
            .map_err(|error| ConnectError::Dial(remote.addr.clone(), error))?;
        Ok(Connection {
            channel,
            remote: Some(remote),
            epoch: self.dialer.epoch(),
        })
    }

    /// Waits until the local manager starts serving. If it is already serving, waits for its next
    /// start.
    pub(crate) async fn wait_for_local_manager(&self) {
        let mut local = self.local.clone();
        local.mark_unchanged();
        while local.changed().await.is_ok() {
            if local.borrow_and_update().is_some() {
                return;
            }
        }
        std::future::pending().await
    }
}

/// An open connection. It closes when all clones of its channel are gone.
pub(crate) struct Connection {
    pub channel: Channel,
    /// `None` for the local control socket.
    pub remote: Option<Remote>,
    /// The recovery epoch to name in requests; see [`Dialer::epoch`].
    pub epoch: Option<u64>,
}

impl Connection {
    /// Describes the remote end for log messages.
    pub(crate) fn target(&self) -> &str {
        match &self.remote {
            Some(remote) => &remote.addr,
            None => "the local control socket",
        }
    }

    /// Makes this connection's manager less likely to be selected again.
    pub(crate) fn record_failure(&self, remotes: &SharedRemotes) {
        if let Some(remote) = &self.remote {
            remotes.observe_if_exists(remote, -SUCCESS_WEIGHT);
        }
    }
}
