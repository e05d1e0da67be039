//! Startup checks of the recovery flags and the join token against the node's identity.
//!
//! The checks against the raft data are in [`crate::raft::membership::start_mode`].

use std::path::PathBuf;
use std::time::Duration;

use crate::api::roles::Role;
use crate::api::types::HeartbeatRequest;
use crate::api::types::dispatcher_client::DispatcherClient;
use crate::identity::auth::authorize::removal_epoch;
use crate::identity::enroll::join::download_root;
use crate::identity::tls::connect::{Address, connect_manager};
use crate::identity::{JoinToken, SecurityConfig};
use crate::storage::EngineOptions;
use crate::storage::quarantine::{self, Kind};
use crate::storage::recovery::ReadOnlyEngines;
use crate::storage::safety::OneShotFlag;
use crate::storage::state_dir::{StateDir, StateDirError};

/// The longest that a silent `--join-addr` delays a node that has already joined.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A flag that contradicts the node's identity.
#[derive(Debug, thiserror::Error)]
pub enum PreflightError {
    #[error(transparent)]
    StateDir(#[from] StateDirError),
    #[error(
        "cannot use {flag}: nothing to recover in {dir}; check --state-dir and its mount, or start \
         without the flag (with --join-addr and --join-token to join as a new node)",
        dir = dir.display()
    )]
    NoIdentity { flag: OneShotFlag, dir: PathBuf },
    #[error("cannot use {0}: this node is a worker; start without the flag")]
    Worker(OneShotFlag),
    #[error(
        "cannot join the cluster at {addr}: this node belongs to another cluster, {cluster_id}; run \
         `swarmd leave` first, or start without --join-addr and --join-token"
    )]
    OtherCluster { addr: String, cluster_id: String },
}

/// The state of a node's identity after [`check_token`].
#[derive(Debug, PartialEq, Eq)]
pub enum IdentityState {
    /// The node keeps its identity.
    Kept,
    /// The node was removed from the cluster and must join with the token.
    Quarantined,
}

/// Returns a given flag that has not acted yet.
pub fn pending_flag(
    dir: &StateDir,
    flags: [(OneShotFlag, bool); 3],
) -> Result<Option<OneShotFlag>, StateDirError> {
    let mut pending = None;
    for (flag, given) in flags {
        if !given {
            continue;
        }
        if flag.is_used(dir)? {
            tracing::warn!(%flag, "flag was already used; start once without it to use it again");
        } else {
            pending = pending.or(Some(flag));
        }
    }
    Ok(pending)
}

/// Checks the join flags of a node that already has an identity.
///
/// These flags stay in unit files for years, so an unreachable address or an outdated token is
/// not an error. With `may_replace`, the identity of a removed node is quarantined.
pub async fn check_token(
    dir: &StateDir,
    security: &SecurityConfig,
    addr: &str,
    token: &JoinToken,
    may_replace: bool,
) -> Result<IdentityState, PreflightError> {
    let credentials = security.current();
    match tokio::time::timeout(PROBE_TIMEOUT, probe(security, addr, token)).await {
        Ok(Some(Conflict::OtherCluster)) => Err(PreflightError::OtherCluster {
            addr: addr.to_owned(),
            cluster_id: credentials.cluster_id().to_owned(),
        }),
        // The other side of a split brain cannot remove a manager from this side.
        Ok(Some(Conflict::Removed { epoch }))
            if may_replace && local_epoch(dir, security).is_none_or(|local| local == epoch) =>
        {
            tracing::warn!(
                node_id = credentials.node_id(),
                "node was removed from the cluster; joining as a new node"
            );
            // The new identity could not open task records under the old unlock key.
            let locked = security.key_file().kek().key().is_some();
            quarantine::create(dir, if locked { Kind::Node } else { Kind::Removed })?;
            Ok(IdentityState::Quarantined)
        }
        _ => {
            tracing::info!(
                role = credentials.role().unit(),
                "join token not used: node has already joined; change its role with `swarmctl node \
                 promote` or `demote`"
            );
            Ok(IdentityState::Kept)
        }
    }
}

/// A conflict between the local identity and the cluster that the join flags name.
enum Conflict {
    OtherCluster,
    Removed { epoch: u64 },
}

async fn probe(security: &SecurityConfig, addr: &str, token: &JoinToken) -> Option<Conflict> {
    let same_root = token.digest == *security.current().root().digest();
    match connect_manager(security, addr).await {
        Ok(channel) if same_root => {
            // Both roles may send a heartbeat, and without a session it has no effect.
            let response = DispatcherClient::new(channel)
                .heartbeat(HeartbeatRequest::default())
                .await;
            removal_epoch(&response.err()?).map(|epoch| Conflict::Removed { epoch })
        }
        Err(error) if error.is_untrusted() && !same_root => {
            download_root(&Address::tcp(addr), Some(&token.digest), security.clock())
                .await
                .ok()?;
            Some(Conflict::OtherCluster)
        }
        _ => None,
    }
}

/// Returns the epoch of a manager's raft data, if it is readable.
fn local_epoch(dir: &StateDir, security: &SecurityConfig) -> Option<u64> {
    if security.current().role() != Role::Manager {
        return None;
    }
    let ring = security.key_file().deks().ring().ok()?;
    let engines = ReadOnlyEngines::open(dir, &ring, &EngineOptions::default()).ok()?;
    let log = engines
        .log
        .as_ref()
        .ok()
        .filter(|log| log.last_index() > 0)?;
    Some(log.epoch().ok()?.id)
}
