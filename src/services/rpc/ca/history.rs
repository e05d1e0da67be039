//! The record of replaced certificates and join tokens. It determines how long a removed node must
//! stay revoked, and lets the CA tell a joining node that its token has been rotated.

use crate::api::admin::{CaHistory, RotatedToken};
use crate::api::time;
use crate::api::types::Node;
use crate::api::types::issuance_status::State;
use crate::identity::enroll::token::same_digest;
use crate::identity::pki::cert::{Certificate, sha256};
use crate::identity::pki::pem;
use crate::identity::pki::root_ca::DEFAULT_NODE_LIFETIME;
use crate::storage::{Source as _, StoreError, Tx};

/// Maximum number of rotated join tokens that are remembered.
const TOKENS_MAX: usize = 16;

impl CaHistory {
    /// Records that the certificate of `node` is being replaced.
    pub(crate) fn record_replaced_certificate(tx: &mut Tx, node: &Node) -> Result<(), StoreError> {
        let mut history = tx.record_or_default::<CaHistory>(())?;
        let expiry = certificate_not_after(node).unwrap_or_default();
        if expiry <= history.latest_replaced_expiry {
            return Ok(());
        }

        history.latest_replaced_expiry = expiry;
        tx.put_record(&history, ())
    }

    /// Records that a join token is being rotated.
    pub(crate) fn record_rotated_token(tx: &mut Tx, token: &str) -> Result<(), StoreError> {
        let mut history = tx.record_or_default::<CaHistory>(())?;
        if history.tokens.len() >= TOKENS_MAX {
            history.tokens.remove(0);
        }
        history.tokens.push(RotatedToken {
            secret_sha256: sha256(token.as_bytes()).to_vec(),
            rotated_unix_seconds: time::now().seconds,
        });
        tx.put_record(&history, ())
    }

    /// Returns the time at which `token` was rotated, in Unix seconds, if it is remembered.
    pub(crate) fn rotated_at(&self, token: &str) -> Option<i64> {
        let digest = sha256(token.as_bytes());
        let rotated = self
            .tokens
            .iter()
            .find(|old| same_digest(&digest, &old.secret_sha256))?;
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
