//! The takeover of a lost host's node ID by the new host on which its backup is restored.
//!
//! Constraints, labels and homes name a host by the node ID of its Engine. A new server has a new
//! Engine, and if that joined as a new node, every database would wait for the lost one. A backup
//! lacks the Engine's key, but needs none, because the CA chooses the ID of a joining node. So the
//! restored manager calls [`replace`], and has its Engine join with a single-use token that stands
//! for the old ID. No other token does.
//!
//! The old host may still be running, with a valid certificate for the same ID. It would get the
//! same tasks and secrets, so `server::old_hosts` refuses its keys and tells the operator about it.

use std::sync::Arc;

use crate::api::admin::{ReplacedKeys, RestoredNode};
use crate::api::naming::node_display_name;
use crate::api::types::Node;
use crate::identity::enroll::token::same_digest;
use crate::identity::pki::cert::{Certificate, sha256};
use crate::services::model::engine_key::{self, fingerprint, issued_certificate};
use crate::storage::{Query, Source, StoreError, Tx};

/// Maximum number of a node's keys that are remembered by their hash.
const FINGERPRINTS_MAX: usize = 8;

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
    if let Some(certificate) = issued_certificate(engine) {
        keys.fingerprints.insert(0, fingerprint(&certificate));
        keys.fingerprints.dedup();
        keys.fingerprints.truncate(FINGERPRINTS_MAX);
    }
    // The old host may have renewed its certificate at any time since the backup.
    keys.before_unix_seconds = engine_key::next_not_before();
    keys.node_id = engine.id.clone();
    keys.token_sha256 = sha256(token.as_bytes()).to_vec();
    tx.put_record(&keys, &engine.id)?;
    await_new_engine(tx, engine)
}

/// If `token` is a single-use join token with which a new host takes over a lost host's node ID,
/// consumes the token and returns that node.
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

impl ReplacedKeys {
    /// Returns true if `certificate` is one that `node` had before its host was replaced.
    pub(crate) fn include(&self, node: &Node, certificate: &Certificate) -> bool {
        if self.fingerprints.contains(&fingerprint(certificate)) {
            return true;
        }
        // An external CA may date the new certificate further back than ours does.
        certificate.not_before < self.before_unix_seconds
            && issued_certificate(node)
                .is_none_or(|current| current.public_key_info != certificate.public_key_info)
    }
}
