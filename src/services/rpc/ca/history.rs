//! The record of replaced certificates and join tokens. It determines how long a removed node must
//! stay revoked, and lets the CA tell a joining node that its token has been rotated.

use crate::api::time;
use crate::api::types::issuance_status::State;
use crate::api::types::{Node, Resource};
use crate::identity::enroll::token::same_digest;
use crate::identity::pki::cert::{Certificate, sha256};
use crate::identity::pki::pem;
use crate::identity::pki::root_ca::DEFAULT_NODE_LIFETIME;
use crate::services::model::records::{self, Record};
use crate::storage::{StoreError, Tx};

/// The ID of the only [`History`] record.
const RECORD_ID: &str = "0000000000000000cahistory";
/// Maximum number of rotated join tokens that are remembered.
const TOKENS_MAX: usize = 16;

/// Facts about credentials that the cluster and node objects no longer hold.
#[derive(Clone, PartialEq, prost::Message)]
pub struct History {
    /// The latest expiry of any certificate that a renewal replaced, in Unix seconds. A replaced
    /// certificate stays valid, and may outlive its successor if the lifetime was shortened.
    #[prost(int64, tag = "1")]
    pub latest_replaced_expiry: i64,
    /// Hashes of the join tokens that rotations have replaced, oldest first.
    #[prost(message, repeated, tag = "2")]
    tokens: Vec<RotatedToken>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RotatedToken {
    #[prost(bytes = "vec", tag = "1")]
    sha256: Vec<u8>,
    #[prost(int64, tag = "2")]
    rotated_unix_seconds: i64,
}

impl Record for History {
    const KIND: &'static str = "swarmmanager.ca-history";
    const TYPE_URL: &'static str = "type.googleapis.com/swarmmanager.v1.CaHistory";
    const DESCRIPTION: &'static str = "replaced certificates and join tokens";
}

impl History {
    /// Reads the record, which is empty until something is replaced.
    pub fn load(tx: &Tx) -> Result<History, StoreError> {
        let resource = tx.get::<Resource>(RECORD_ID)?;
        Ok(resource
            .and_then(|resource| records::read(&resource))
            .unwrap_or_default())
    }

    /// Records that the certificate of `node` is being replaced.
    pub(crate) fn record_replaced_certificate(tx: &mut Tx, node: &Node) -> Result<(), StoreError> {
        let mut history = History::load(tx)?;
        let expiry = certificate_not_after(node).unwrap_or_default();
        if expiry <= history.latest_replaced_expiry {
            return Ok(());
        }
        history.latest_replaced_expiry = expiry;
        records::put(tx, RECORD_ID, &history)
    }

    /// Records that a join token is being rotated.
    pub(crate) fn record_rotated_token(tx: &mut Tx, token: &str) -> Result<(), StoreError> {
        let mut history = History::load(tx)?;
        if history.tokens.len() >= TOKENS_MAX {
            history.tokens.remove(0);
        }
        history.tokens.push(RotatedToken {
            sha256: sha256(token.as_bytes()).to_vec(),
            rotated_unix_seconds: time::now().seconds,
        });
        records::put(tx, RECORD_ID, &history)
    }

    /// Returns the time at which `token` was rotated, in Unix seconds, if it is remembered.
    pub(crate) fn rotated_at(&self, token: &str) -> Option<i64> {
        let digest = sha256(token.as_bytes());
        let rotated = self
            .tokens
            .iter()
            .find(|old| same_digest(&digest, &old.sha256))?;
        Some(rotated.rotated_unix_seconds)
    }
}

/// Returns the expiry of a node's certificate in Unix seconds, if known.
pub fn certificate_not_after(node: &Node) -> Option<i64> {
    let stored = node.certificate.as_ref()?;
    if stored.certificate.is_empty() && stored.status.as_ref()?.state() == State::Issued {
        // The first manager issued its own certificate, so its node object has no copy. That
        // happened just before the object was created.
        let created = node.meta().created_at?.seconds;
        return Some(created.saturating_add_unsigned(DEFAULT_NODE_LIFETIME.as_secs()));
    }
    let block = pem::first(&stored.certificate)?;
    Some(Certificate::from_der(&block.der).ok()?.not_after)
}
