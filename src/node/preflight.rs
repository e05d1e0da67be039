//! Startup checks of a recovery request and the join token against the node's identity.
//!
//! The checks against the raft data are in [`crate::raft::membership::start_mode`].
//! `docs/glossary.md` defines epoch and quarantine.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::disposal::{self, Cause};
use super::error::PreflightError;
use crate::api::roles::Role;
use crate::api::types::HeartbeatRequest;
use crate::api::types::dispatcher_client::DispatcherClient;
use crate::identity::auth::authorize::removal_epoch;
use crate::identity::auth::epoch::METADATA_EPOCH;
use crate::identity::enroll::join::download_root;
use crate::identity::enroll::start::read_subject;
use crate::identity::tls::connect::{Address, connect_manager};
use crate::identity::{JoinToken, SecurityConfig};
use crate::manager::ManagerError;
use crate::services::backups::protection::disposal::{LastBackup, delete_earlier};
use crate::storage::RaftStoreOptions;
use crate::storage::backup::Author;
use crate::storage::dir::quarantine;
use crate::storage::dir::remedy::Remedy;
use crate::storage::dir::safety::PendingJoin;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::open::ReadOnlyStores;

/// The timeout for probing `--join-addr` at the startup of an already joined node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of a node's identity after [`check_join_flags`].
#[derive(Debug)]
pub(crate) enum IdentityState {
    Kept,
    /// The node was removed from the cluster and must join with the token. It may have one of its
    /// scheduled backups left.
    Quarantined(Option<Box<LastBackup>>),
}

/// Locks the state directory of a node that is about to start. Refuses a quarantined copy, because
/// the node that made the copy garbage-collects it, along with anything written there since.
pub(crate) fn open_state_dir(path: &Path) -> Result<StateDir, PreflightError> {
    if quarantine::is_quarantined_copy(path) {
        return Err(PreflightError::QuarantinedCopy(path.to_owned()));
    }
    Ok(StateDir::open(path)?)
}

/// Fails unless the node is a manager, which alone can be recovered.
pub(crate) fn check_recoverable(dir: &StateDir) -> Result<(), PreflightError> {
    let has_copy = dir.has_raft_data() || !quarantine::list(&dir.quarantine())?.is_empty();
    match read_subject(dir.path()) {
        None if !dir.has_raft_data() => Err(PreflightError::NoIdentity(dir.path().to_owned())),
        Some(subject) if subject.role == Some(Role::Worker) => {
            Err(PreflightError::Worker(if has_copy {
                Remedy::Salvage.advice(dir.path())
            } else {
                "recover a manager instead".to_owned()
            }))
        }
        _ => Ok(()),
    }
}

/// Checks the join flags of a node that already has an identity.
///
/// These flags stay in unit files for years, so an unreachable address or an outdated token is
/// not an error. If the cluster has removed this node, its identity is quarantined so that it can
/// join as a new node.
pub(crate) async fn check_join_flags(
    dir: &StateDir,
    backup_dir: Option<PathBuf>,
    security: &SecurityConfig,
    addr: &str,
    token: &JoinToken,
) -> Result<IdentityState, PreflightError> {
    let credentials = security.current();

    // Ask the manager whether the stored identity conflicts with its cluster. Without a clear
    // answer, the identity is kept.
    match tokio::time::timeout(PROBE_TIMEOUT, probe(security, addr, token)).await {
        Ok(Some(Conflict::OtherCluster)) => Err(PreflightError::OtherCluster {
            addr: addr.to_owned(),
            cluster_id: credentials.cluster_id().to_owned(),
        }),
        // A removal in another epoch was made by the other side of a split brain.
        Ok(Some(Conflict::Removed {
            epoch,
            is_by_swarmd,
        })) if local_epoch(dir, security)?.is_none_or(|local| local == epoch) => {
            tracing::warn!(
                node_id = credentials.node_id(),
                "node was removed from the cluster; joining as a new node"
            );
            // After a revert, Docker's managers make no backups, so these may be the last ones.
            let last_backup = if is_by_swarmd {
                let author = Author::new(credentials.node_id(), dir.path(), Some(epoch));
                delete_earlier(dir, backup_dir, author).await
            } else {
                None
            };

            PendingJoin::default().write(dir)?;
            disposal::give_up(dir, Cause::NodeRemoved)?;
            Ok(IdentityState::Quarantined(last_backup.map(Box::new)))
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
    Removed { epoch: u64, is_by_swarmd: bool },
}

/// Asks the manager at `addr` about this node. Returns `None` unless the response proves a
/// conflict.
async fn probe(security: &SecurityConfig, addr: &str, token: &JoinToken) -> Option<Conflict> {
    let same_root = token.digest == *security.current().root().digest();
    match connect_manager(security, addr).await {
        Ok(channel) if same_root => {
            // Both roles may send a heartbeat, and without a session it has no effect.
            let response = DispatcherClient::new(channel)
                .heartbeat(HeartbeatRequest::default())
                .await;
            let status = response.err()?;
            Some(Conflict::Removed {
                epoch: removal_epoch(&status)?,
                is_by_swarmd: status.metadata().contains_key(METADATA_EPOCH),
            })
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

    let read = || -> Result<_, ManagerError> {
        let ring = security.key_file().deks().ring();
        let ring = ring.map_err(ManagerError::key)?;
        let log = ReadOnlyStores::open(dir, &ring, &RaftStoreOptions::default())?.log?;
        Ok((log.last_index() > 0).then_some(log.epoch()?.id))
    };
    read().map_err(|error| {
        PreflightError::UnreadableLog(error.advise(Remedy::Rejoin(None), dir.path()).into())
    })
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
