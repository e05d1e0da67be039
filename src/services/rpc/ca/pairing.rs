//! Pairing of a swarmd worker with the Docker Engine on its host, so that they appear as one node.
//!
//! A worker must not choose an existing node as its partner, because promoting that node would
//! promote the worker. Instead the worker exchanges its join token for a secret, single-use
//! *pairing token*, and the node that joins with that token is created as the worker's partner. The
//! join token is checked when that node joins, so a pairing token admits nothing that the join
//! token would not. Pairing tokens exist only in the leader's memory.

use std::collections::VecDeque;

use parking_lot::Mutex;

use crate::api::pair;
use crate::api::types::{Node, NodeRole};
use crate::identity::JoinToken;
use crate::identity::enroll::token::{TokenError, same_token};
use crate::storage::{StoreError, Tx};

/// Maximum number of pairing tokens. Beyond it the oldest is dropped, and its worker requests a new
/// one.
const TOKENS_MAX: usize = 1024;
/// Length at which a worker's join token is truncated, to bound memory. Valid tokens are shorter.
const TOKEN_BYTES_MAX: usize = 256;

/// The unused pairing tokens, newest first and at most one per worker.
#[derive(Default)]
pub(super) struct PairingTokens(Mutex<VecDeque<Entry>>);

struct Entry {
    worker_id: String,
    pairing_token: JoinToken,
    join_token: JoinToken,
}

impl PairingTokens {
    /// Returns a pairing token for the join token `token`. Drops the worker's old pairing token.
    pub(crate) fn create(&self, worker_id: String, token: &str) -> Result<JoinToken, TokenError> {
        let join_token = JoinToken::parse(token.get(..TOKEN_BYTES_MAX).unwrap_or(token))?;
        let pairing_token = JoinToken::generate(&join_token.digest, join_token.fips)?;

        let mut entries = self.0.lock();
        entries.retain(|entry| entry.worker_id != worker_id);
        entries.truncate(TOKENS_MAX - 1);
        entries.push_front(Entry {
            worker_id,
            pairing_token: pairing_token.clone(),
            join_token,
        });
        Ok(pairing_token)
    }

    /// If `token` is a pairing token, consumes it, sets `token` to the join token that it stands
    /// for, and returns the ID of the worker that requested it.
    pub(crate) fn redeem(&self, token: &mut String) -> Option<String> {
        let mut entries = self.0.lock();
        let index = entries
            .iter()
            .position(|entry| same_token(token, entry.pairing_token.as_str()))?;
        let entry = entries.remove(index)?;
        entry.join_token.as_str().clone_into(token);
        Some(entry.worker_id)
    }
}

/// Pairs two nodes if both are unpaired workers.
pub(super) fn link(tx: &mut Tx, worker_id: &str, engine_id: &str) -> Result<(), StoreError> {
    let is_eligible = |node: &Node| {
        node.role() == NodeRole::Worker && pair::engine_id(node).or(pair::swarmd_id(node)).is_none()
    };

    if let (Some(swarmd), Some(engine)) = (tx.get::<Node>(worker_id)?, tx.get::<Node>(engine_id)?)
        && is_eligible(&swarmd)
        && is_eligible(&engine)
    {
        let mut swarmd = Node::clone(&swarmd);
        let mut engine = Node::clone(&engine);
        pair::link(&mut swarmd, &mut engine);
        tx.update(swarmd)?;
        tx.update(engine)?;
    }
    Ok(())
}
