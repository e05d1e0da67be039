//! Probing other managers for their leader, their epoch (the ID of their raft history) and whether
//! they have removed this manager.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;

use crate::api::admin::CapabilitiesRequest;
use crate::api::admin::peer_client::PeerClient;
use crate::identity::SecurityConfig;
use crate::identity::auth::authorize::removal_epoch;
use crate::identity::tls::connect::connect_manager;
use crate::raft::membership::epoch::Epoch;
use crate::raft::membership::start_mode::{PeerReport, Removal};
use crate::raft::transport::handshake::{self, Hello};
use crate::storage::log::LogPosition;

/// The most addresses taken from one peer's response.
const PEER_ADDRS_MAX: usize = 64;

/// Probes `addrs` concurrently, and returns the members that respond within `timeout`.
pub async fn probe_all(
    security: &SecurityConfig,
    hello: &Hello,
    addrs: &BTreeSet<String>,
    timeout: Duration,
) -> Vec<PeerReport> {
    let probes = addrs.iter().map(|addr| probe(security, hello, addr));
    collect_within(timeout, probes.collect()).await
}

/// Returns those of `addrs` at which a Docker Engine manager responds within `timeout`.
pub async fn find_engines(
    security: &SecurityConfig,
    addrs: &BTreeSet<String>,
    timeout: Duration,
) -> Vec<String> {
    let probes = addrs.iter().map(|addr| async move {
        let channel = connect_manager(security, addr).await.ok()?;
        let capabilities = handshake::fetch_capabilities(channel).await.ok()?;
        capabilities.is_none().then(|| addr.clone())
    });
    collect_within(timeout, probes.collect()).await
}

/// Runs `probes` concurrently, and returns the `Some` results that arrive within `timeout`.
pub async fn collect_within<T>(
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

async fn probe(security: &SecurityConfig, hello: &Hello, addr: &str) -> Option<PeerReport> {
    if addr.is_empty() {
        return None;
    }
    let mut client = PeerClient::new(connect_manager(security, addr).await.ok()?);
    let peer = match client
        .capabilities(hello.request(CapabilitiesRequest {}))
        .await
    {
        Ok(response) => response.into_inner(),
        // An error yields a report only if it says that this node was removed from the cluster.
        Err(status) => {
            return Some(PeerReport {
                addr: addr.to_owned(),
                epoch: Epoch::new(removal_epoch(&status)?),
                removal: Removal::Node,
                ..PeerReport::default()
            });
        }
    };
    // A joining manager has no history yet, and an old address may lead back to this process.
    if peer.last_index == 0 || peer.instance == handshake::instance_id() {
        return None;
    }
    Some(PeerReport {
        addr: addr.to_owned(),
        epoch: peer.epoch.unwrap_or_default(),
        raft_id: peer.raft_id,
        last: LogPosition {
            index: peer.last_index,
            term: peer.last_term,
        },
        peer_addrs: peer.peer_addrs.into_iter().take(PEER_ADDRS_MAX).collect(),
        leader: (peer.leader != 0).then_some(peer.leader),
        removal: if peer.caller_removed {
            Removal::Member(peer.term_starts)
        } else {
            Removal::None
        },
    })
}
