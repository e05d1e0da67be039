//! Join tokens beside the two of the cluster: for a time, for a number of nodes, with labels for them.
//!
//! Each is a resource of a kind of its own, so Docker Engines among the managers replicate it like anything
//! else; its payload is a [`StoredJoinToken`]. The text has the usual form, because to a joining
//! node only the digest in it means something. The cluster keeps a digest of the secret, from which the ID
//! follows as well, so a wrong token costs one look-up however many there are.
//!
//! Guarantees: a use is taken in the transaction that creates the node, so no more nodes join than may; a
//! token ends with the root CA that its text names. Never does: store or log a secret.

use std::sync::Arc;

use prost_types::Any;

use super::issue::AdmissionError;
use crate::api::admin::{JoinToken as About, JoinedNode, StoredJoinToken};
use crate::api::time;
use crate::api::types::{Annotations, Cluster, NodeRole, Resource};
use crate::identity::JoinToken;
use crate::identity::enroll::token::{id_of, same_digest};
use crate::services::leader::reconcile::each_in_batches;
use crate::services::records::{self, Record};
use crate::storage::{By, Store, StoreError, Tx};

/// The extension that all of them belong to. Reserved for this.
pub const KIND: &str = "swarmmanager.join-token";
/// Nodes that a token remembers by name.
const JOINED_MAX: usize = 50;

impl Record for StoredJoinToken {
    const KIND: &'static str = KIND;
    const TYPE_URL: &'static str = "type.googleapis.com/swarmmanager.v1.StoredJoinToken";
    const DESCRIPTION: &'static str = "join tokens with an end, a number of uses and labels";
}

/// Whether a token is good for something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Usable,
    UsedUp,
    Expired,
    Revoked,
    /// The root CA that it names is not in force any more.
    Outlived,
}

impl State {
    /// The state of a token in a cluster with this root CA.
    pub fn of(stored: &StoredJoinToken, root: &str, now_unix_s: i64) -> State {
        let about = stored.token.clone().unwrap_or_default();
        if about.revoked_unix_seconds != 0 {
            State::Revoked
        } else if stored.root != root {
            State::Outlived
        } else if now_unix_s >= about.expires_unix_seconds {
            State::Expired
        } else if about.uses_max != 0 && about.uses >= about.uses_max {
            State::UsedUp
        } else {
            State::Usable
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            State::Usable => "usable",
            State::UsedUp => "used up",
            State::Expired => "expired",
            State::Revoked | State::Outlived => "revoked",
        }
    }

    /// What is told to whoever comes with a token that has ended.
    fn refusal(self, about: &About) -> String {
        let at = time::rfc3339_secs;
        let reason = match self {
            State::Usable => return String::new(),
            State::UsedUp => format!("is used up: {} nodes have joined with it", about.uses),
            State::Expired => format!("expired at {}", at(about.expires_unix_seconds)),
            State::Revoked => format!("was revoked at {}", at(about.revoked_unix_seconds)),
            State::Outlived => "ended with the root CA that it names".to_owned(),
        };
        format!("the join token {reason}; ask for another one (swarmctl token create)")
    }
}

/// The token in a resource, if there is one in it.
pub fn read(resource: &Resource) -> Option<StoredJoinToken> {
    records::read(resource).filter(|stored: &StoredJoinToken| stored.token.is_some())
}

/// A resource for a new token.
pub fn resource(stored: &StoredJoinToken) -> Resource {
    let id = stored.token.as_ref().map_or("", |token| &token.id);
    records::resource(id, stored)
}

/// What a resource holds of a token.
pub fn payload(stored: &StoredJoinToken) -> Option<Any> {
    records::payload(stored)
}

/// The root CA of a cluster, as tokens remember it.
pub fn root_of(cluster: &Cluster) -> &str {
    let root = cluster.root_ca.as_ref();
    root.map_or("", |root| &root.ca_cert_hash)
}

/// A token that somebody came with and that may be used now.
pub(super) struct Found {
    resource: Arc<Resource>,
    stored: StoredJoinToken,
}

impl Found {
    pub fn role(&self) -> NodeRole {
        match self.about().role.as_str() {
            "manager" => NodeRole::Manager,
            _ => NodeRole::Worker,
        }
    }

    /// For the node that comes with it.
    pub fn annotations(&self) -> Annotations {
        Annotations {
            labels: self.about().labels,
            ..Default::default()
        }
    }

    fn about(&self) -> About {
        self.stored.token.clone().unwrap_or_default()
    }

    /// Takes one use of it for a node; returns the token's ID.
    pub fn take(
        mut self,
        tx: &mut Tx,
        node_id: &str,
        now_unix_s: i64,
    ) -> Result<String, AdmissionError> {
        let about = self.stored.token.get_or_insert_default();
        about.uses = about.uses.saturating_add(1);
        if about.joined.len() >= JOINED_MAX {
            about.joined.remove(0);
        }
        about.joined.push(JoinedNode {
            node_id: node_id.to_owned(),
            joined_unix_seconds: now_unix_s,
        });
        let mut resource = Resource::clone(&self.resource);
        resource.payload = payload(&self.stored);
        Ok(tx.update(resource)?.id.clone())
    }
}

/// The token with this text, if it exists and has not ended.
pub(super) fn find(
    tx: &Tx,
    cluster: &Cluster,
    text: &str,
    now_unix_s: i64,
) -> Result<Found, AdmissionError> {
    let token = JoinToken::parse(text).map_err(|_| AdmissionError::WrongToken)?;
    let digest = token.secret_digest();
    let resource = tx.get::<Resource>(&id_of(&digest))?;
    let found = resource.and_then(|resource| Some((read(&resource)?, resource)));
    let Some((stored, resource)) =
        found.filter(|(stored, _)| same_digest(&digest, &stored.secret_sha256))
    else {
        return Err(AdmissionError::WrongToken);
    };
    match State::of(&stored, root_of(cluster), now_unix_s) {
        State::Usable => Ok(Found { resource, stored }),
        state => {
            let about = stored.token.unwrap_or_default();
            Err(AdmissionError::EndedToken(state.refusal(&about)))
        }
    }
}

/// Removes the tokens of all roots but the present one. A root that was replaced may come back one day; they
/// must not.
pub(super) async fn forget_outlived(store: &Store, root: &str) -> Result<(), StoreError> {
    let all = store.view(|view| view.find::<Resource>(By::Kind(KIND.to_owned())))?;
    let outlived =
        |resource: &&Arc<Resource>| read(resource).is_none_or(|token| token.root != root);
    let ids = all.iter().filter(outlived).map(|one| one.id.clone());
    let removed = each_in_batches(
        store,
        ids.collect(),
        "remove an old join token",
        |tx, id| match tx.delete::<Resource>(id) {
            Err(StoreError::NotExist) => Ok(()),
            result => result,
        },
    );
    removed.await.map(drop)
}
