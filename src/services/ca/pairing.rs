//! Pairing of a swarmd worker with the Docker Engine on its host, so that they appear as one node.
//!
//! A worker must not choose an existing node as its partner, because promoting that node would
//! promote the worker. Instead the worker exchanges its join token for a secret, single-use alias,
//! and the node that joins with the alias is created as its partner. The original token is checked
//! at that point, so an alias admits nothing that the token would not. Aliases exist only in the
//! leader's memory.

use std::collections::VecDeque;

use parking_lot::Mutex;

use crate::api::pair;
use crate::api::types::{Node, NodeRole};
use crate::identity::JoinToken;
use crate::identity::enroll::token::{TokenError, same_token};
use crate::storage::{StoreError, Tx};

/// Maximum number of aliases. Beyond it the oldest is dropped, and its worker requests a new one.
const ALIASES_MAX: usize = 1024;
/// Length at which a token is truncated, to bound memory. Every valid token is shorter.
const TOKEN_BYTES_MAX: usize = 256;

/// Unused aliases, at most one per worker.
#[derive(Default)]
pub(super) struct Aliases(Mutex<VecDeque<Alias>>);

struct Alias {
    worker_id: String,
    alias: JoinToken,
    original: JoinToken,
}

impl Aliases {
    /// Returns a new alias of `token`, which replaces the worker's previous alias.
    pub fn create(&self, worker_id: String, token: &str) -> Result<JoinToken, TokenError> {
        let original = JoinToken::parse(token.get(..TOKEN_BYTES_MAX).unwrap_or(token))?;
        let alias = JoinToken::generate(&original.digest, original.fips)?;
        let mut entries = self.0.lock();
        entries.retain(|entry| entry.worker_id != worker_id);
        entries.truncate(ALIASES_MAX - 1);
        entries.push_front(Alias {
            worker_id,
            alias: alias.clone(),
            original,
        });
        Ok(alias)
    }

    /// If `token` is an alias, consumes it, sets `token` to the original and returns the worker ID.
    pub fn redeem(&self, token: &mut String) -> Option<String> {
        let mut entries = self.0.lock();
        let index = entries
            .iter()
            .position(|entry| same_token(token, entry.alias.as_str()))?;
        let entry = entries.remove(index)?;
        entry.original.as_str().clone_into(token);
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
        let (mut swarmd, mut engine) = (Node::clone(&swarmd), Node::clone(&engine));
        pair::link(&mut swarmd, &mut engine);
        tx.update(swarmd)?;
        tx.update(engine)?;
    }
    Ok(())
}
