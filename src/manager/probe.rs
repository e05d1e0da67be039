//! Probing other managers for their leader, their epoch (the ID of their raft history) and whether
//! they have removed this manager.

use std::collections::BTreeSet;
use std::error::Error as _;
use std::time::Duration;

use futures::future::join_all;
use tonic::Code;

use crate::api::admin::peer_client::PeerClient;
use crate::api::admin::{CapabilitiesRequest, LogEnd};
use crate::identity::SecurityConfig;
use crate::identity::auth::authorize::removal_epoch;
use crate::identity::tls::connect::{NotServing, claimed_subject, connect_manager};
use crate::raft::membership::epoch::Epoch;
use crate::raft::membership::start_mode::{OpaquePeer, PeerReport, Removal, Responses};
use crate::raft::transport::handshake::{self, Hello};
use crate::storage::log::LogPosition;

/// The most addresses taken from one peer's response.
const PEER_ADDRS_MAX: usize = 64;

enum Response {
    Report(PeerReport),
    /// A manager that is forcing a recovery too.
    Rival(PeerReport),
    /// A manager that runs, but whose log is unknown, such as a locked manager or a Docker Engine.
    Opaque(OpaquePeer),
}

/// Probes `addrs` concurrently, and returns the managers that respond within `timeout`.
pub(crate) async fn probe_all(
    security: &SecurityConfig,
    hello: &Hello,
    addrs: &BTreeSet<String>,
    timeout: Duration,
) -> Responses {
    let probes = addrs
        .iter()
        .map(|addr| async move { Some((addr.clone(), probe(security, hello, addr).await?)) });

    let mut responses = Responses::default();
    for (addr, response) in collect_within(timeout, probes.collect()).await {
        match response {
            Response::Report(report) => responses.peers.push(report),
            Response::Rival(report) => responses.rivals.push(report),
            Response::Opaque(peer) => {
                responses.opaque.insert(addr, peer);
            }
        }
    }
    responses
}

/// Runs `probes` concurrently, and returns the `Some` results that arrive within `timeout`.
pub(crate) async fn collect_within<T>(
    timeout: Duration,
    probes: Vec<impl Future<Output = Option<T>>>,
) -> Vec<T> {
    let results = join_all(
        probes
            .into_iter()
            .map(|probe| tokio::time::timeout(timeout, probe)),
    )
    .await;
    results.into_iter().flatten().flatten().collect()
}

/// Asks the manager at `addr` about its log and epoch. Returns `None` if nothing there bears on
/// this manager's decisions.
async fn probe(security: &SecurityConfig, hello: &Hello, addr: &str) -> Option<Response> {
    if addr.is_empty() {
        return None;
    }

    // A manager that fails the handshake may still be running, for example while it is locked.
    let mut client = match connect_manager(security, addr).await {
        Ok(channel) => PeerClient::new(channel),
        Err(error) if error.is_refused() => return None,
        Err(_) => return probe_unverified(security, addr).await,
    };

    let peer = match client
        .capabilities(hello.request(CapabilitiesRequest::default()))
        .await
    {
        Ok(response) => response.into_inner(),
        Err(status) if status.code() == Code::Unimplemented => {
            return Some(Response::Opaque(OpaquePeer::Engine));
        }
        // In TLS 1.3, a rejected client certificate shows as a transport error of the first call.
        Err(status) if status.source().is_some() => return probe_unverified(security, addr).await,
        // An error yields a report only if it says that this node was removed from the cluster.
        Err(status) => {
            return Some(Response::Report(PeerReport {
                addr: addr.to_owned(),
                epoch: Epoch::new(removal_epoch(&status)?),
                removal: Removal::Node,
                ..PeerReport::default()
            }));
        }
    };

    // An old address may lead back to this process.
    if peer.instance == handshake::instance_id() {
        return None;
    }

    // A peer that is attempting a forced recovery reports only the end of its log.
    if let Some(LogEnd { term, index }) = peer.recovering {
        return Some(Response::Rival(PeerReport {
            addr: addr.to_owned(),
            raft_id: peer.raft_id,
            last: LogPosition { index, term },
            ..PeerReport::default()
        }));
    }

    // A joining manager has no history yet.
    if peer.last_index == 0 {
        return None;
    }

    Some(Response::Report(PeerReport {
        addr: addr.to_owned(),
        epoch: peer.epoch.unwrap_or_default(),
        is_same_node: peer.node_id == security.current().node_id(),
        raft_id: peer.raft_id,
        last: LogPosition {
            index: peer.last_index,
            term: peer.last_term,
        },
        last_write_unix_s: peer.last_write_unix_s,
        peer_addrs: peer.peer_addrs.into_iter().take(PEER_ADDRS_MAX).collect(),
        leader: (peer.leader != 0).then_some(peer.leader),
        removal: if peer.caller_removed {
            Removal::Member
        } else {
            Removal::None
        },
    }))
}

/// Checks whether a manager runs at an address where mutual TLS has failed. The address may have
/// been reused by another cluster or program. So the peer counts as a manager only if it sends a
/// reason for not serving, such as being locked, or if its certificate names this cluster.
async fn probe_unverified(security: &SecurityConfig, addr: &str) -> Option<Response> {
    let subject = match claimed_subject(addr).await {
        Ok(subject) => subject,
        Err(error) => {
            return Some(Response::Opaque(match error.not_serving()? {
                NotServing::Locked => OpaquePeer::Locked,
                NotServing::DiskFull => OpaquePeer::DiskFull,
            }));
        }
    };

    let is_own_cluster = subject.organization == security.current().cluster_id();
    is_own_cluster.then_some(Response::Opaque(OpaquePeer::Untrusted))
}
