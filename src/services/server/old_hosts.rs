//! Detection of a host that still runs after another has taken over its node by restoring a backup.
//!
//! `model::restore::host` records which keys were replaced. This module refuses calls with them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use crate::api::admin::ReplacedKeys;
use crate::api::types::Node;
use crate::identity::Caller;
use crate::identity::pki::cert::Certificate;
use crate::identity::tls::connect::Connection;
use crate::raft::transport::handshake::PeerDirectory;
use crate::services::model::engine_key;
use crate::storage::{Source, StoreError};

/// The time without a call after which an old host counts as off. An Engine retries within 8 s, but
/// may try several lost managers first.
const FORGET_AFTER: Duration = Duration::from_secs(60);
/// The time for which an answer of the old manager counts. A busy host may miss a probe, and is then
/// probed again only after several seconds.
const ANSWER_LASTS: Duration = Duration::from_secs(15);

const REPLACED: &str = "another host has taken over this node by restoring a backup; save this \
    host's data, and run `docker swarm leave --force` here";

/// The signs that one manager has of replaced hosts that still run. They are kept in memory, because
/// such a host keeps calling.
#[derive(Default)]
pub(crate) struct OldHosts {
    /// The node ID of this manager.
    manager_id: String,
    peers: Arc<PeerDirectory>,
    /// The source and the time of the latest refused call, by node ID.
    calls: Mutex<BTreeMap<String, (IpAddr, Instant)>>,
    /// The address of the old manager, and when it was last found answering.
    answer: Mutex<Option<(String, Instant)>>,
}

impl OldHosts {
    pub(crate) fn new(manager_id: String, peers: Arc<PeerDirectory>) -> OldHosts {
        OldHosts {
            manager_id,
            peers,
            calls: Mutex::default(),
            answer: Mutex::default(),
        }
    }

    /// Fails with `UNAVAILABLE` if the caller presents a replaced key, and remembers that call. An
    /// Engine keeps its containers after this error.
    pub(crate) fn check_key(
        &self,
        source: &impl Source,
        caller: &Caller,
        connection: &Connection,
    ) -> Result<(), Status> {
        let refused = self.refused_node(source, caller, connection);
        let refused = refused.map_err(|error| {
            Status::unavailable(format!("cannot check for a replaced key: {error}"))
        })?;
        let Some(node) = refused else {
            return Ok(());
        };

        // The new host itself calls with the old key if it has a copy of Docker's directory.
        if let Some(ip) = caller.remote_addr.map(|addr| addr.ip().to_canonical())
            && ip.to_string() != node.status().addr
        {
            let mut calls = self.calls.lock();
            calls.insert(node.id.clone(), (ip, Instant::now()));
        }
        Err(Status::unavailable(REPLACED))
    }

    /// Returns the caller's node if the call must be refused.
    fn refused_node(
        &self,
        source: &impl Source,
        caller: &Caller,
        connection: &Connection,
    ) -> Result<Option<Arc<Node>>, StoreError> {
        // A forwarded call has the certificate of the forwarding manager, which made this check.
        if caller.forwarded_by.is_none()
            && let Some(keys) = source.get_record::<ReplacedKeys>(&caller.node_id)?
            && let Some(node) = source.get::<Node>(&caller.node_id)?
            && !engine_key::is_local_call(&node, caller, &self.manager_id)
            && let Some(leaf) = connection.chain.first()
        {
            let certificate = Certificate::from_der(leaf).ok();
            if certificate.is_none_or(|certificate| keys.include(&node, &certificate)) {
                return Ok(Some(node));
            }
        }
        Ok(None)
    }

    /// Returns the IP addresses from which replaced keys were used in the last minute, by node ID.
    pub(crate) fn callers(&self) -> BTreeMap<String, String> {
        let mut calls = self.calls.lock();
        calls.retain(|_, (_, called_at)| called_at.elapsed() < FORGET_AFTER);
        let callers = calls.iter();
        callers
            .map(|(id, (ip, _))| (id.clone(), ip.to_string()))
            .collect()
    }

    /// Returns the address of an old host whose Engine calls, or whose manager answers. The Engine of
    /// a single server never calls, because it knows only the manager on its own host.
    pub(crate) fn running_at(&self) -> Option<String> {
        let answering = self.peers.split_brain();
        let mut answer = self.answer.lock();
        for former in &self.peers.epoch().former_members {
            if former.node_id == self.manager_id
                && answering.iter().any(|peer| peer.addr == former.addr)
            {
                *answer = Some((former.addr.clone(), Instant::now()));
            }
        }
        if let Some((addr, answered_at)) = &*answer
            && answered_at.elapsed() < ANSWER_LASTS
        {
            return Some(addr.clone());
        }
        self.callers().into_values().next()
    }
}
