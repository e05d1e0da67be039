//! The peer handshake, and the capability and health probes.
//!
//! Raft traffic between swarmd managers carries a [`Hello`] with the caller's epoch, raft ID and
//! advertised address. An epoch is one branch of the cluster's history; each forced recovery
//! (`--force-new-cluster`) starts a new one. A caller that passes [`check_hello`] gets responses at
//! its advertised address even if the local member list is out of date. Otherwise a member that
//! missed a configuration change might be unable to answer the leader, and would never catch up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::api::admin::peer_client::PeerClient;
use crate::api::admin::{CapabilitiesRequest, Epoch, SplitBrainPeer};
use crate::api::types::HealthCheckRequest;
use crate::api::types::health_check_response::ServingStatus;
use crate::api::types::health_client::HealthClient;
use crate::raft::error::RaftError;
use crate::raft::membership::Members;
use crate::raft::membership::start_mode::OpaquePeer;

pub(crate) use crate::api::admin::{CapabilitiesResponse as Capabilities, Hello};

/// The name of the raft member in the health service.
pub(crate) const HEALTH_SERVICE: &str = "Raft";
/// The error text for a manager whose raft member is unhealthy.
pub(crate) const NOT_SERVING: &str = "its raft member does not serve";

/// The metadata key of the encoded [`Hello`].
const METADATA_HELLO: &str = "swarm-hello-bin";
/// Maximum number of addresses remembered from handshakes; far above any real group size.
const ADDRESSES_MAX: usize = 64;

impl Hello {
    /// Wraps `message` in a request that carries this handshake.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let value = MetadataValue::from_bytes(&self.encode_to_vec());
        request.metadata_mut().insert_bin(METADATA_HELLO, value);
        request
    }

    /// Returns the handshake of a request. Docker Engines send none, and a joining manager sends
    /// only the epoch.
    pub(crate) fn from_request<T>(request: &Request<T>) -> Result<Option<Hello>, Status> {
        let Some(value) = request.metadata().get_bin(METADATA_HELLO) else {
            return Ok(None);
        };
        let hello = value
            .to_bytes()
            .ok()
            .and_then(|bytes| Hello::decode(bytes).ok());
        hello
            .map(Some)
            .ok_or_else(|| Status::invalid_argument("malformed peer handshake"))
    }
}

/// The reason for rejecting a handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    /// The caller belongs to another epoch.
    OtherEpoch,
    /// The caller's raft ID was removed from the group.
    Removed,
    /// The raft ID belongs to a node other than the one in the caller's certificate.
    WrongNode,
}

impl From<Rejection> for Status {
    fn from(rejection: Rejection) -> Status {
        match rejection {
            Rejection::OtherEpoch => Status::failed_precondition("recovery epoch mismatch"),
            Rejection::Removed => Status::not_found(RaftError::MemberRemoved.to_string()),
            Rejection::WrongNode => Status::permission_denied("raft ID belongs to another node"),
        }
    }
}

/// Decides whether to accept raft messages from the authenticated manager `node_id`.
///
/// The epoch is checked first. A forced recovery lists all former members as removed, and they
/// would give up their data if they were told so.
pub(crate) fn check_hello(
    epoch: u64,
    members: &Members,
    hello: &Hello,
    node_id: &str,
) -> Result<(), Rejection> {
    if hello.epoch != epoch {
        return Err(Rejection::OtherEpoch);
    }
    if members.is_removed(hello.raft_id) {
        return Err(Rejection::Removed);
    }
    match members.member(hello.raft_id) {
        Some(member) if member.node_id != node_id => Err(Rejection::WrongNode),
        _ => Ok(()),
    }
}

/// A member's own side of the handshake, and the peers that it has met in handshakes.
#[derive(Debug, Default)]
pub(crate) struct PeerDirectory {
    epoch: Epoch,
    hello: Hello,
    /// Advertised addresses of peers in this epoch, by raft ID.
    announced: Mutex<BTreeMap<u64, String>>,
    /// Addresses of callers from other epochs that have not been probed yet.
    other_epoch_addrs: Mutex<BTreeSet<String>>,
    split_brain: Mutex<Vec<SplitBrainPeer>>,
    last_write_unix_s: Mutex<Option<i64>>,
    opaque_peers: Mutex<BTreeMap<String, OpaquePeer>>,
}

impl PeerDirectory {
    /// Creates the directory of member `raft_id`, which advertises `addr`.
    pub(crate) fn new(epoch: Epoch, raft_id: u64, addr: String) -> PeerDirectory {
        PeerDirectory {
            hello: Hello {
                epoch: epoch.id,
                raft_id,
                addr,
            },
            epoch,
            ..PeerDirectory::default()
        }
    }

    /// Returns the local epoch.
    pub(crate) fn epoch(&self) -> &Epoch {
        &self.epoch
    }

    /// Returns the local handshake.
    pub(crate) fn hello(&self) -> &Hello {
        &self.hello
    }

    /// Wraps `message` in a request that carries the local handshake.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        self.hello.request(message)
    }

    /// Returns the handshake to assume for a Docker Engine, which sends none. The Engine counts as
    /// part of this epoch unless a forced recovery removed it and it has not joined since.
    pub(crate) fn engine_hello(&self, members: &Members, node_id: &str) -> Hello {
        let is_former = self
            .epoch
            .former_members
            .iter()
            .any(|member| member.node_id == node_id)
            && members.members().all(|member| member.node_id != node_id);
        Hello {
            // An epoch created by a recovery is never 0, so 0 is rejected as another epoch.
            epoch: if is_former { 0 } else { self.epoch.id },
            ..Hello::default()
        }
    }

    /// Checks a handshake with [`check_hello`] and remembers the caller's address.
    pub(crate) fn accept(
        &self,
        members: &Members,
        hello: &Hello,
        node_id: &str,
    ) -> Result<(), Rejection> {
        let result = check_hello(self.epoch.id, members, hello, node_id);
        match result {
            Ok(()) => self.record_address(hello.raft_id, &hello.addr),
            Err(Rejection::OtherEpoch) => {
                let mut other_epoch_addrs = self.other_epoch_addrs.lock();
                if other_epoch_addrs.len() < ADDRESSES_MAX {
                    other_epoch_addrs.insert(hello.addr.clone());
                }
            }
            Err(Rejection::Removed | Rejection::WrongNode) => {}
        }
        result
    }

    /// Records the address of a peer in this epoch.
    pub(crate) fn record_address(&self, raft_id: u64, addr: &str) {
        if raft_id == 0 || raft_id == self.hello.raft_id || addr.is_empty() {
            return;
        }
        let mut announced = self.announced.lock();
        if announced.len() < ADDRESSES_MAX || announced.contains_key(&raft_id) {
            announced.insert(raft_id, addr.to_owned());
        }
    }

    /// Returns the address that a peer last announced.
    pub(crate) fn announced_addr(&self, raft_id: u64) -> Option<String> {
        self.announced.lock().get(&raft_id).cloned()
    }

    /// Returns all announced addresses. Peers fetch them, so that two members that have both
    /// changed address can find each other.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.announced.lock().values().cloned().collect()
    }

    /// Forgets the addresses of removed members.
    pub(crate) fn prune(&self, members: &Members) {
        self.announced
            .lock()
            .retain(|id, _| !members.is_removed(*id));
    }

    /// Returns and clears the addresses of callers from other epochs.
    pub(crate) fn take_other_epoch_addrs(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.other_epoch_addrs.lock())
    }

    /// Returns the managers that the last probe found running but whose log is unknown, by address.
    pub(crate) fn opaque_peers(&self) -> BTreeMap<String, OpaquePeer> {
        self.opaque_peers.lock().clone()
    }

    pub(crate) fn set_opaque_peers(&self, peers: BTreeMap<String, OpaquePeer>) {
        *self.opaque_peers.lock() = peers;
    }

    /// Returns the approximate time of the last local log entry.
    pub(crate) fn last_write_unix_s(&self) -> Option<i64> {
        *self.last_write_unix_s.lock()
    }

    pub(crate) fn set_last_write_unix_s(&self, time: Option<i64>) {
        *self.last_write_unix_s.lock() = time;
    }

    /// Returns the managers that are known to run in another epoch.
    pub(crate) fn split_brain(&self) -> Vec<SplitBrainPeer> {
        self.split_brain.lock().clone()
    }

    /// Raises the split-brain alarm, or clears it if `peers` is empty.
    pub(crate) fn set_split_brain(&self, peers: Vec<SplitBrainPeer>) {
        *self.split_brain.lock() = peers;
    }
}

/// Returns the version of the running program. Upgrade tests override it.
pub(crate) fn running_version() -> String {
    #[cfg(feature = "failpoints")]
    if let Ok(other) = std::env::var("SWARM_TEST_RELEASE") {
        return other;
    }
    env!("CARGO_PKG_VERSION").to_owned()
}

/// Returns the random ID of this process, which distinguishes copies of one state directory.
pub(crate) fn instance_id() -> u64 {
    static INSTANCE: OnceLock<u64> = OnceLock::new();
    *INSTANCE.get_or_init(rand::random)
}

/// Returns this manager's capabilities, without the fields that need a running member.
pub(crate) fn local_capabilities(
    node_id: &str,
    raft_id: u64,
    last_index: u64,
    tick: Duration,
) -> Capabilities {
    Capabilities {
        raft_tick_ms: u64::try_from(tick.as_millis()).unwrap_or(u64::MAX),
        version: running_version(),
        node_id: node_id.to_owned(),
        raft_id,
        last_index,
        instance: instance_id(),
        ..Capabilities::default()
    }
}

/// Fetches a manager's capabilities. Returns `None` for a Docker Engine, which lacks the RPC.
pub(crate) async fn fetch_capabilities(channel: Channel) -> Result<Option<Capabilities>, Status> {
    match PeerClient::new(channel)
        .capabilities(CapabilitiesRequest::default())
        .await
    {
        Ok(response) => Ok(Some(response.into_inner())),
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        Err(status) => Err(status),
    }
}

/// Returns whether a manager's raft member is healthy.
pub(crate) async fn is_serving(channel: Channel) -> Result<bool, Status> {
    let request = HealthCheckRequest {
        service: HEALTH_SERVICE.to_owned(),
    };
    let response = HealthClient::new(channel).check(request).await?;
    Ok(response.into_inner().status() == ServingStatus::Serving)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::RaftMember;

    #[test]
    fn engine_left_behind_by_a_recovery_is_in_another_epoch() {
        let mut epoch = Epoch::new(7);
        for node_id in ["left-behind", "rejoined"] {
            epoch.former_members.push(crate::api::admin::FormerMember {
                node_id: node_id.into(),
                ..Default::default()
            });
        }
        let rejoined = RaftMember {
            raft_id: 2,
            node_id: "rejoined".into(),
            ..Default::default()
        };
        let members = Members::new(vec![rejoined], Vec::new());
        let directory = PeerDirectory::new(epoch, 1, "one:1".into());
        let epochs =
            ["left-behind", "rejoined", "new"].map(|id| directory.engine_hello(&members, id).epoch);
        assert_eq!(epochs, [0, 7, 7]);
    }

    #[test]
    fn only_accepted_handshakes_announce_an_address() {
        let member = RaftMember {
            raft_id: 2,
            node_id: "two".into(),
            ..Default::default()
        };
        // Raft ID 3 was removed, 4 is not known yet, and the local epoch is 7.
        let members = Members::new(vec![member], vec![3]);
        for (epoch, raft_id, node_id, expected) in [
            (7, 2, "two", Ok(())),
            (7, 4, "unknown", Ok(())),
            (7, 2, "other", Err(Rejection::WrongNode)),
            (7, 3, "three", Err(Rejection::Removed)),
            (8, 2, "two", Err(Rejection::OtherEpoch)),
            (8, 3, "three", Err(Rejection::OtherEpoch)),
        ] {
            let directory = PeerDirectory::new(Epoch::new(7), 1, "one:1".into());
            let sent = Hello {
                epoch,
                raft_id,
                addr: "new:1".into(),
            };
            let hello = Hello::from_request(&sent.request(())).unwrap().unwrap();
            assert_eq!(directory.accept(&members, &hello, node_id), expected);
            assert_eq!(
                directory.announced_addr(raft_id).is_some(),
                expected.is_ok()
            );
        }
    }

    /// A caller without a handshake may be taken for a Docker Engine of the local epoch.
    #[test]
    fn malformed_handshake_is_not_taken_for_a_missing_one() {
        let mut request = Request::new(());
        assert_eq!(Hello::from_request(&request).unwrap(), None);

        let value = MetadataValue::from_bytes(&[0xff]);
        request.metadata_mut().insert_bin(METADATA_HELLO, value);
        let error = Hello::from_request(&request).unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
    }

    #[test]
    fn directory_keeps_only_usable_addresses_of_other_members() {
        let directory = PeerDirectory::new(Epoch::new(7), 1, "own".into());
        for (raft_id, addr) in [(0, "none"), (1, "own"), (2, "two"), (2, ""), (3, "removed")] {
            directory.record_address(raft_id, addr);
        }
        directory.prune(&Members::new(Vec::new(), vec![3]));
        assert_eq!(directory.addresses(), ["two"]);

        // A full directory still follows a known peer that moves.
        for raft_id in 100..200 {
            directory.record_address(raft_id, "other");
        }
        directory.record_address(2, "moved");
        assert_eq!(directory.addresses().len(), ADDRESSES_MAX);
        assert_eq!(directory.announced_addr(2).unwrap(), "moved");
    }
}
