//! Startup checks of the recovery flags and the join token against the node's identity.
//!
//! The checks against the raft data are in [`crate::raft::membership::start_mode`]. The glossary in
//! `ARCHITECTURE.md` defines epoch, one-shot flag and quarantine.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::config::NodeConfig;
use crate::api::roles::Role;
use crate::api::types::dispatcher_client::DispatcherClient;
use crate::api::types::node_ca_client::NodeCaClient;
use crate::api::types::{HeartbeatRequest, NodeCertificateStatusRequest};
use crate::identity::auth::authorize::removal_epoch;
use crate::identity::enroll::join::download_root;
use crate::identity::tls::connect::{Address, connect_manager};
use crate::identity::{JoinToken, SecurityConfig};
use crate::manager::ManagerError;
use crate::storage::RaftStoreOptions;
use crate::storage::dir::quarantine::{self, Kind};
use crate::storage::dir::safety::{FlagState, OneShotFlag};
use crate::storage::dir::state_dir::{
    FILE_MODE, StateDir, StateDirError, create_dir, write_atomic,
};
use crate::storage::log::{LogError, Overlay, RaftLog};
use crate::storage::recovery::ReadOnlyStores;

/// The timeout for probing `--join-addr` at the startup of an already joined node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The same timeout with `--rejoin`. It is longer, because a rejoin cannot proceed without the
/// manager at `--join-addr`.
const REJOIN_PROBE_TIMEOUT: Duration = Duration::from_secs(10);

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
    #[error(
        "cannot start in {}: it is a quarantined copy, which its node may erase; copy it elsewhere \
         under another name with `cp -a`, and start there",
        .0.display()
    )]
    QuarantinedCopy(PathBuf),
    #[error("cannot use {0}: this node is a worker; start without the flag")]
    Worker(OneShotFlag),
    #[error(
        "cannot use {flag} (raft data unchanged): it was already used or refused on this node, or \
         its start was interrupted; start without the flag, or run `{rearm}` to let it act"
    )]
    AlreadyUsed { flag: OneShotFlag, rearm: String },
    #[error(
        "cannot join the cluster at {addr}: this node belongs to another cluster, {cluster_id}; \
         run `swarmd leave` first, or start without --join-addr and --join-token"
    )]
    OtherCluster { addr: String, cluster_id: String },
    #[error(
        "cannot create a cluster: this node was removed from its cluster and has not joined again; \
         give --join-addr and a current --join-token, or run `swarmd leave --force` first"
    )]
    JoinPending,
    #[error(
        "cannot check this node's removal against its raft data (use --rejoin to join as a new \
         node anyway): {0}"
    )]
    UnreadableLog(Box<ManagerError>),
}

/// The state of a node's identity after [`check_join_flags`].
#[derive(Debug, PartialEq, Eq)]
pub enum IdentityState {
    Kept,
    /// The node was removed from the cluster and must join with the token.
    Quarantined,
}

/// Locks the state directory of a node that is about to start. Refuses a quarantined copy: the node
/// that made it would erase it, and every write since, when it leaves or is demoted.
pub fn open_state_dir(path: &Path) -> Result<StateDir, PreflightError> {
    if quarantine::is_quarantined_copy(path) {
        return Err(PreflightError::QuarantinedCopy(path.to_owned()));
    }
    Ok(StateDir::open(path)?)
}

/// Returns the one-shot flag that acts in this start: [`NodeConfig::claimed_flag`], or else the
/// first given flag that has not acted yet. Fails if a given flag is [`FlagState::Withdrawn`], for
/// example because it has acted, was omitted in a later start and is now given again.
pub fn pending_flag(
    dir: &StateDir,
    config: &NodeConfig,
) -> Result<Option<OneShotFlag>, PreflightError> {
    let mut pending = config.claimed_flag;
    for (flag, given) in config.one_shot_flags() {
        if !given || config.claimed_flag == Some(flag) {
            continue;
        }
        let rearm = flag.rearm_command(dir.path());
        match flag.state(dir)? {
            FlagState::Armed => pending = pending.or(Some(flag)),
            FlagState::Used => tracing::warn!(%flag, rearm, "flag was already used; ignoring it"),
            FlagState::Withdrawn => return Err(PreflightError::AlreadyUsed { flag, rearm }),
        }
    }
    Ok(pending)
}

/// Checks the join flags of a node that already has an identity.
///
/// These flags stay in unit files for years, so an unreachable address or an outdated token is
/// not an error. If the cluster has removed this node, its identity is quarantined so that it can
/// join as a new node. `pending` is the one-shot flag that acts in this start. With `--rejoin`, a
/// node that the cluster does not know is quarantined too. With any other flag, none is.
pub async fn check_join_flags(
    dir: &StateDir,
    security: &SecurityConfig,
    addr: &str,
    token: &JoinToken,
    pending: Option<OneShotFlag>,
) -> Result<IdentityState, PreflightError> {
    let credentials = security.current();
    let is_rejoin = pending == Some(OneShotFlag::Rejoin);
    let timeout = if is_rejoin {
        REJOIN_PROBE_TIMEOUT
    } else {
        PROBE_TIMEOUT
    };
    // Without `--rejoin`, ignore a removal in another epoch: it was made by the other side of a
    // split brain.
    let is_removed_in_own_epoch = |conflict: &Conflict| match conflict {
        Conflict::Removed { epoch } => {
            local_epoch(dir, security).map(|local| local.is_none_or(|local| local == *epoch))
        }
        _ => Ok(false),
    };
    match tokio::time::timeout(timeout, probe(security, addr, token, is_rejoin)).await {
        Ok(Some(Conflict::OtherCluster)) => Err(PreflightError::OtherCluster {
            addr: addr.to_owned(),
            cluster_id: credentials.cluster_id().to_owned(),
        }),
        Ok(Some(conflict))
            if is_rejoin || (pending.is_none() && is_removed_in_own_epoch(&conflict)?) =>
        {
            tracing::warn!(
                node_id = credentials.node_id(),
                "node was removed from the cluster; joining as a new node"
            );
            create_dir(&dir.safety())?;
            write_atomic(&dir.join_pending(), b"", FILE_MODE)?;
            // A locked node's task records are quarantined too (`Kind::Node`): the new identity
            // lacks the unlock key that opens them.
            let locked = security.key_file().kek().key().is_some();
            quarantine::create(dir, if locked { Kind::Node } else { Kind::Removed })?;
            if is_rejoin {
                OneShotFlag::Rejoin.mark_used(dir)?;
            }
            Ok(IdentityState::Quarantined)
        }
        _ => {
            tracing::info!(
                role = credentials.role().organizational_unit(),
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
    Removed {
        epoch: u64,
    },
    /// The cluster was recovered to a state from before this node joined.
    UnknownNode,
}

/// Asks the manager at `addr` about this node. Returns `None` unless the response proves a
/// conflict. Checks for [`Conflict::UnknownNode`] only if `is_rejoin`.
async fn probe(
    security: &SecurityConfig,
    addr: &str,
    token: &JoinToken,
    is_rejoin: bool,
) -> Option<Conflict> {
    let same_root = token.digest == *security.current().root().digest();
    match connect_manager(security, addr).await {
        Ok(channel) if same_root => {
            // Both roles may send a heartbeat, and without a session it has no effect.
            let response = DispatcherClient::new(channel.clone())
                .heartbeat(HeartbeatRequest::default())
                .await;
            if let Some(epoch) = removal_epoch(&response.err()?) {
                return Some(Conflict::Removed { epoch });
            }
            if !is_rejoin {
                return None;
            }
            let node_id = security.current().node_id().to_owned();
            let response = NodeCaClient::new(channel)
                .node_certificate_status(NodeCertificateStatusRequest { node_id })
                .await;
            (response.err()?.code() == tonic::Code::NotFound).then_some(Conflict::UnknownNode)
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

/// Returns the epoch of the node's raft data, or `None` for a worker or an absent or empty log.
fn local_epoch(dir: &StateDir, security: &SecurityConfig) -> Result<Option<u64>, PreflightError> {
    let is_absent = |path: PathBuf| matches!(path.try_exists(), Ok(false));
    if security.current().role() != Role::Manager
        || (is_absent(dir.raft_format()) && is_absent(dir.raft_watermark()))
    {
        return Ok(None);
    }
    read_log(dir, security, |log| {
        Ok((log.last_index() > 0).then_some(log.epoch()?.id))
    })
    .map_err(|error| PreflightError::UnreadableLog(error.into()))
}

/// Calls `read` with the raft log of a stopped manager. Does blocking I/O.
pub(super) fn read_log<T>(
    dir: &StateDir,
    security: &SecurityConfig,
    read: impl FnOnce(&RaftLog<Overlay>) -> Result<T, LogError>,
) -> Result<T, ManagerError> {
    let ring = security
        .key_file()
        .deks()
        .ring()
        .map_err(ManagerError::key)?;
    let raft_store = ReadOnlyStores::open(dir, &ring, &RaftStoreOptions::default())?;
    let log = raft_store.log?;
    Ok(read(&log)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::testutil::TestCluster;

    #[tokio::test]
    async fn unreadable_raft_data_does_not_count_as_absent() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let node = TestCluster::new().node("node", Role::Manager);
        assert_eq!(local_epoch(&dir, &node.security).unwrap(), None);
        std::fs::create_dir_all(dir.raft_format()).unwrap();
        assert!(local_epoch(&dir, &node.security).is_err());
    }
}
