//! The identity of the host on which a pair's backup is restored.
//!
//! Constraints, labels and homes name a host by the node ID of its Engine. A new server has a new
//! Engine, and if that joined as a new node, every database would wait for the lost one. A backup
//! lacks the Engine's key, but needs none, because the CA chooses the ID of a joining node. So the
//! restored manager calls [`replace`], and has its Engine join with a single-use token that stands
//! for the old ID. No other token does.
//!
//! The old host may still be running, with a valid certificate for the same ID. It would get the
//! same tasks and secrets, so its keys are refused, and [`OldHosts`] tells the operator about it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use crate::api::admin::{ReplacedKeys, RestoredNode};
use crate::api::naming::node_display_name;
use crate::api::time;
use crate::api::types::Node;
use crate::identity::Caller;
use crate::identity::enroll::token::same_digest;
use crate::identity::pki::cert::{Certificate, sha256};
use crate::identity::pki::root_ca::DEFAULT_NODE_LIFETIME;
use crate::identity::tls::connect::Connection;
use crate::raft::transport::handshake::PeerDirectory;
use crate::services::model::cluster::default_cluster;
use crate::services::model::engine_key::{self, fingerprint, issued_certificate};
use crate::storage::{Query, Source, StoreError, Tx};

/// Maximum number of a node's keys that are remembered by their hash.
const FINGERPRINTS_MAX: usize = 8;
/// The time without a call after which an old host counts as off. An Engine retries within 8 s, but
/// may try several lost managers first.
const FORGET_AFTER: Duration = Duration::from_secs(60);
/// The time for which an answer of the old manager counts. A busy host may miss a probe, and is then
/// probed again only after several seconds.
const ANSWER_LASTS: Duration = Duration::from_secs(15);

const REPLACED: &str = "another host has taken over this node by restoring a backup; save this \
    host's data, and run `docker swarm leave --force` here";

/// Returns true if another Engine may take over the node, because the restored cluster has not
/// given it any assignments yet.
pub(crate) fn is_replaceable(source: &impl Source, node_id: &str) -> Result<bool, StoreError> {
    let Some(restored) = source.get_record::<RestoredNode>(node_id)? else {
        return Ok(false);
    };
    Ok(super::Gate::of(super::phase(source)?, Some(&restored)) == super::Gate::Closed)
}

/// Refuses the keys that `engine` has had so far, and reserves its ID for the Engine that joins with
/// `token`. A second call withdraws the token of the first.
pub(crate) fn replace(tx: &mut Tx, engine: &Node, token: &str) -> Result<(), StoreError> {
    let mut keys = tx.record_or_default::<ReplacedKeys>(&engine.id)?;
    let mut lifetime_secs = DEFAULT_NODE_LIFETIME.as_secs() as i64;
    if let Some(certificate) = issued_certificate(engine) {
        lifetime_secs = certificate.not_after.saturating_sub(certificate.not_before);
        keys.fingerprints.insert(0, fingerprint(&certificate));
        keys.fingerprints.dedup();
        keys.fingerprints.truncate(FINGERPRINTS_MAX);
    }
    // The old host may have renewed its certificate at any time since the backup.
    keys.before_unix_seconds = engine_key::next_not_before();
    // Only `check-downgrade` of version 0.6 reads the expiry and the root, after a downgrade.
    keys.expires_unix_seconds = time::now().seconds.saturating_add(lifetime_secs);
    keys.root_hash = root_hash(&*tx)?;
    keys.node_id = engine.id.clone();
    keys.token_sha256 = sha256(token.as_bytes()).to_vec();
    tx.put_record(&keys, &engine.id)?;
    await_new_engine(tx, engine)
}

/// Consumes `token` if it is one from [`replace`], and returns the node that it stands for.
pub(crate) fn redeem(tx: &mut Tx, token: &str) -> Result<Option<Arc<Node>>, StoreError> {
    let digest = sha256(token.as_bytes());
    for stored in tx.find_records(Query::<ReplacedKeys>::all())? {
        let mut keys = stored.record;
        if same_digest(&digest, &keys.token_sha256)
            && is_replaceable(&*tx, &keys.node_id)?
            && let Some(engine) = tx.get::<Node>(&keys.node_id)?
        {
            keys.token_sha256.clear();
            tx.put_record(&keys, &engine.id)?;
            await_new_engine(tx, &engine)?;
            return Ok(Some(engine));
        }
    }
    Ok(None)
}

/// Forgets what the node has reported. If the old Engine was quicker to connect, its tasks would
/// otherwise count as running on the new host.
fn await_new_engine(tx: &mut Tx, engine: &Node) -> Result<(), StoreError> {
    super::edit_node(tx, &engine.id, |restored| {
        let former_name = restored.former_name.take();
        *restored = RestoredNode {
            node_id: engine.id.clone(),
            former_name: former_name.or_else(|| Some(node_display_name(engine))),
            ..RestoredNode::default()
        };
    })
}

fn root_hash(source: &impl Source) -> Result<String, StoreError> {
    let cluster = default_cluster(source)?.unwrap_or_default();
    Ok(cluster.root_ca().ca_cert_hash.clone())
}

impl ReplacedKeys {
    /// Returns true if `certificate` is one that `node` had before its host was replaced.
    fn include(&self, node: &Node, certificate: &Certificate) -> bool {
        if self.fingerprints.contains(&fingerprint(certificate)) {
            return true;
        }
        // An external CA may date the new certificate further back than ours does.
        certificate.not_before < self.before_unix_seconds
            && issued_certificate(node)
                .is_none_or(|current| current.public_key_info != certificate.public_key_info)
    }
}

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
