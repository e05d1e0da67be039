//! Scoped join tokens: tokens with an expiry, a use limit and node labels.
//!
//! A token's text has the standard `SWMTKN` format, so unmodified nodes can join with it. Its
//! [`StoredJoinToken`] record keeps a hash of the secret, and the token's ID derives from that
//! hash, so checking a token is one lookup.
//!
//! A use is counted in the transaction that creates the node, so the limit is exact. Tokens become
//! invalid when the root CA is rotated. A token's secret is never stored or logged.

use crate::api::admin::{JoinToken as TokenInfo, JoinedNode, StoredJoinToken};
use crate::api::time;
use crate::api::types::{Annotations, Cluster, NodeRole};
use crate::identity::JoinToken;
use crate::identity::enroll::token::{same_digest, token_id};
use crate::services::leader::reconcile::update_in_batches;
use crate::storage::{Query, Source as _, Store, StoreError, Tx};

/// Number of most recently joined nodes that a token records.
const JOINED_MAX: usize = 50;

/// A rejected certificate request. `Display` is the wire message, which follows SwarmKit's.
#[derive(Debug, thiserror::Error)]
pub(super) enum AdmissionError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("node {0} not found when attempting to renew certificate")]
    UnknownNode(String),
    #[error("A valid join token is necessary to join this cluster")]
    InvalidToken,
    /// The token was once valid, but has expired or been used up, revoked or replaced.
    #[error("{0}")]
    UnusableToken(String),
    #[error("cluster is not initialized yet")]
    NoCluster,
}

/// The validity of a scoped token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Usable,
    UsedUp,
    Expired,
    Revoked,
    /// The root CA has been rotated since the token was created.
    RootRotated,
}

impl State {
    /// Returns the token's state, given the hash of the current root CA.
    pub(crate) fn of(stored: &StoredJoinToken, root_hash: &str, now_unix_s: i64) -> State {
        let info = stored.token.clone().unwrap_or_default();
        if info.revoked_unix_seconds != 0 {
            State::Revoked
        } else if stored.root != root_hash {
            State::RootRotated
        } else if now_unix_s >= info.expires_unix_seconds {
            State::Expired
        } else if info.uses_max != 0 && info.uses >= info.uses_max {
            State::UsedUp
        } else {
            State::Usable
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            State::Usable => "usable",
            State::UsedUp => "used up",
            State::Expired => "expired",
            State::Revoked | State::RootRotated => "revoked",
        }
    }
}

/// A presented token that is currently valid.
pub(super) struct ValidToken {
    info: TokenInfo,
    stored: StoredJoinToken,
}

impl ValidToken {
    pub(crate) fn role(&self) -> NodeRole {
        match self.info.role.as_str() {
            "manager" => NodeRole::Manager,
            _ => NodeRole::Worker,
        }
    }

    /// Returns the annotations for the joining node.
    pub(crate) fn annotations(&self) -> Annotations {
        Annotations {
            labels: self.info.labels.clone(),
            ..Default::default()
        }
    }

    /// Records one use by `node_id` and returns the token's ID.
    pub(crate) fn consume(
        mut self,
        tx: &mut Tx,
        node_id: &str,
        now_unix_s: i64,
    ) -> Result<String, StoreError> {
        let info = self.stored.token.get_or_insert_default();
        info.uses = info.uses.saturating_add(1);
        if info.joined.len() >= JOINED_MAX {
            info.joined.remove(0);
        }
        info.joined.push(JoinedNode {
            node_id: node_id.to_owned(),
            joined_unix_seconds: now_unix_s,
        });

        tx.put_record(&self.stored, &self.info.id)?;
        Ok(self.info.id)
    }
}

/// Looks up a token by its text. Fails unless it exists and is usable.
pub(super) fn find(
    tx: &Tx,
    cluster: &Cluster,
    text: &str,
    now_unix_s: i64,
) -> Result<ValidToken, AdmissionError> {
    let token = JoinToken::parse(text).map_err(|_| AdmissionError::InvalidToken)?;
    let digest = token.secret_digest();
    let stored = tx
        .get_record::<StoredJoinToken>(&token_id(&digest))?
        .filter(|stored| same_digest(&digest, &stored.secret_sha256))
        .ok_or(AdmissionError::InvalidToken)?;

    let info = stored.token.clone().unwrap_or_default();
    let rfc3339 = time::rfc3339_secs;
    let reason = match State::of(&stored, &cluster.root_ca().ca_cert_hash, now_unix_s) {
        State::Usable => return Ok(ValidToken { info, stored }),
        State::UsedUp => format!("is used up: {} nodes have joined with it", info.uses),
        State::Expired => format!("expired at {}", rfc3339(info.expires_unix_seconds)),
        State::Revoked => format!("was revoked at {}", rfc3339(info.revoked_unix_seconds)),
        State::RootRotated => "was invalidated by a root CA rotation".to_owned(),
    };
    Err(AdmissionError::UnusableToken(format!(
        "the join token {reason}; create a new one with `swarmctl token create`"
    )))
}

/// Deletes the tokens created under a root CA other than `root_hash`. A rotation back to their root
/// CA would otherwise make them valid again.
pub(super) async fn delete_stale(store: &Store, root_hash: &str) -> Result<(), StoreError> {
    let mut stale = store.view(|view| view.find_records(Query::<StoredJoinToken>::all()))?;
    stale.retain(|token| token.record.root != root_hash);

    let ids = stale.into_iter().map(|token| token.id).collect();
    update_in_batches(store, ids, "remove stale join token", |tx, id: &String| {
        tx.delete_record::<StoredJoinToken>(id)
    })
    .await?;
    Ok(())
}
