//! Join tokens beside the two of the cluster: drawing, listing and revoking them. What they are and how they
//! are used is told in [`tokens`].

use std::sync::Arc;

use tonic::{Request, Response, Status};

use super::cluster::load_root_ca;
use super::error::{ControlError, ControlResult};
use super::{ControlService, fetch_mut, required};
use crate::api::admin::join_tokens_server::{JoinTokens, JoinTokensServer};
use crate::api::admin::*;
use crate::api::types::{Cluster, Resource};
use crate::identity::JoinToken as TokenText;
use crate::identity::enroll::token::id_of;
use crate::services::ca::tokens::{self, State};
use crate::services::records;
use crate::storage::{By, Tx};

/// Longest life of a token.
const LIFETIME_SECONDS_MAX: u64 = 365 * 86_400;
/// How long a token that has ended is still listed.
const KEPT_SECONDS: i64 = 7 * 86_400;
/// Tokens of a cluster, ended ones too.
const TOKENS_MAX: usize = 1000;
/// Old tokens that go when a new one is made: few enough for one transaction.
const REMOVED_MAX: usize = 50;
/// Labels that a token may give its nodes, and their bytes together.
const LABELS_MAX: usize = 64;
const LABEL_BYTES_MAX: usize = 4096;

#[tonic::async_trait]
impl JoinTokens for ControlService {
    async fn create_join_token(
        &self,
        request: Request<CreateJoinTokenRequest>,
    ) -> Result<Response<CreateJoinTokenResponse>, Status> {
        let wish = request.into_inner();
        check(&wish)?;
        let (store, now) = (self.store.clone(), self.security.clock().unix_secs());
        let cluster_id = self.security.current().cluster_id().to_owned();
        let create = move |tx: &mut Tx| create(tx, &cluster_id, wish, now);
        let answer = self.write(async move { store.update(create).await }).await;
        let answer = answer?;
        if let Some(token) = &answer.token {
            tracing::info!(token = token.id, role = token.role, "a join token was made");
        }
        Ok(Response::new(answer))
    }

    async fn list_join_tokens(
        &self,
        _request: Request<ListJoinTokensRequest>,
    ) -> Result<Response<ListJoinTokensResponse>, Status> {
        let now = self.security.clock().unix_secs();
        let cluster_id = self.security.current().cluster_id().to_owned();
        let listed = self.list(move |tx| {
            let cluster = tx.get::<Cluster>(&cluster_id)?.unwrap_or_default();
            let root = tokens::root_of(&cluster);
            let all = tx.find::<Resource>(By::Kind(tokens::KIND.to_owned()))?;
            let stored = all.iter().filter_map(|resource| tokens::read(resource));
            let mut tokens: Vec<JoinToken> = stored.map(|one| shown(&one, root, now)).collect();
            tokens.sort_by(|a, b| age_order(a).cmp(&age_order(b)));
            Ok(ListJoinTokensResponse { tokens })
        });
        Ok(listed.await?)
    }

    async fn revoke_join_token(
        &self,
        request: Request<RevokeJoinTokenRequest>,
    ) -> Result<Response<RevokeJoinTokenResponse>, Status> {
        let given = request.into_inner().token;
        let id = match TokenText::parse(required(&given)?) {
            Ok(token) => id_of(&token.secret_digest()),
            Err(_) => given,
        };
        let (store, now) = (self.store.clone(), self.security.clock().unix_secs());
        let cluster_id = self.security.current().cluster_id().to_owned();
        let revoke = move |tx: &mut Tx| revoke(tx, &cluster_id, &id, now);
        let token = self
            .write(async move { store.update(revoke).await })
            .await?;
        tracing::info!(token = token.id, "a join token was revoked");
        Ok(Response::new(RevokeJoinTokenResponse {
            token: Some(token),
        }))
    }
}

impl ControlService {
    /// The gRPC service for join tokens.
    pub fn join_tokens_server(&self) -> JoinTokensServer<ControlService> {
        JoinTokensServer::new(self.clone())
    }
}

fn check(wish: &CreateJoinTokenRequest) -> ControlResult<()> {
    if !matches!(wish.role.as_str(), "worker" | "manager") {
        return Err(ControlError::invalid(format!(
            "role: {:?} is neither worker nor manager",
            wish.role
        )));
    }
    if !(1..=LIFETIME_SECONDS_MAX).contains(&wish.lifetime_seconds) {
        return Err(ControlError::invalid(
            "lifetime: a join token lives between one second and 365 days",
        ));
    }
    let labels = wish.labels.iter();
    let bytes: usize = labels.map(|(key, value)| key.len() + value.len()).sum();
    if wish.labels.len() > LABELS_MAX || bytes > LABEL_BYTES_MAX {
        return Err(ControlError::invalid(format!(
            "labels: at most {LABELS_MAX} with {LABEL_BYTES_MAX} bytes together can be given"
        )));
    }
    if wish.labels.contains_key("") {
        return Err(ControlError::invalid("labels: one has no name"));
    }
    Ok(())
}

fn create(
    tx: &mut Tx,
    cluster_id: &str,
    wish: CreateJoinTokenRequest,
    now: i64,
) -> ControlResult<CreateJoinTokenResponse> {
    let cluster = fetch_mut::<Cluster>(tx, "cluster", cluster_id)?;
    let failed = |error: &dyn std::fmt::Display| ControlError::Internal(error.to_string());
    let trusted = load_root_ca(&cluster)?;
    let text =
        TokenText::generate(trusted.digest(), cluster.fips).map_err(|error| failed(&error))?;
    let secret = text.secret_digest();
    let lifetime = i64::try_from(wish.lifetime_seconds).map_err(|error| failed(&error))?;
    let stored = StoredJoinToken {
        token: Some(JoinToken {
            id: id_of(&secret),
            role: wish.role,
            created_unix_seconds: now,
            expires_unix_seconds: now.saturating_add(lifetime),
            uses_max: wish.uses_max,
            labels: wish.labels,
            ..Default::default()
        }),
        secret_sha256: secret.to_vec(),
        root: tokens::root_of(&cluster).to_owned(),
    };
    make_room(tx, &stored.root, now)?;
    records::ensure_kind::<StoredJoinToken>(tx)?;
    tx.create(tokens::resource(&stored))?;
    Ok(CreateJoinTokenResponse {
        token: Some(shown(&stored, &stored.root, now)),
        text: text.as_str().to_owned(),
    })
}

/// Removes tokens that ended long ago, and younger ones if there are too many.
fn make_room(tx: &mut Tx, root: &str, now: i64) -> ControlResult<()> {
    let all = tx.find::<Resource>(By::Kind(tokens::KIND.to_owned()))?;
    let mut ended: Vec<(i64, &Arc<Resource>)> = Vec::new();
    for resource in &all {
        match tokens::read(resource) {
            Some(stored) if State::of(&stored, root, now) != State::Usable => {
                ended.push((ended_at(&stored), resource));
            }
            Some(_) => {}
            // Whatever it is, it lets nobody in.
            None => ended.push((0, resource)),
        }
    }
    ended.sort_by_key(|(at, _)| *at);
    let mut left = all.len();
    for (at, resource) in ended.into_iter().take(REMOVED_MAX) {
        if left < TOKENS_MAX && now.saturating_sub(at) < KEPT_SECONDS {
            break;
        }
        tx.delete::<Resource>(&resource.id)?;
        left -= 1;
    }
    if left >= TOKENS_MAX {
        return Err(ControlError::ResourceExhausted(format!(
            "there are {left} join tokens that can be used; revoke some (swarmctl token revoke)"
        )));
    }
    Ok(())
}

/// When a token that is no longer usable ended, at the latest.
fn ended_at(stored: &StoredJoinToken) -> i64 {
    let token = stored.token.clone().unwrap_or_default();
    let last_use = token.joined.last().map(|node| node.joined_unix_seconds);
    match (token.revoked_unix_seconds, last_use) {
        (0, Some(at)) if token.uses_max != 0 && token.uses >= token.uses_max => at,
        (0, _) => token.expires_unix_seconds,
        (at, _) => at,
    }
}

fn revoke(tx: &mut Tx, cluster_id: &str, id: &str, now: i64) -> ControlResult<JoinToken> {
    let cluster = fetch_mut::<Cluster>(tx, "cluster", cluster_id)?;
    let unknown = || ControlError::not_found("join token", id);
    let resource = tx.get::<Resource>(id)?.ok_or_else(unknown)?;
    let mut stored = tokens::read(&resource).ok_or_else(unknown)?;
    let token = stored.token.get_or_insert_default();
    if token.revoked_unix_seconds == 0 {
        token.revoked_unix_seconds = now;
        let mut resource = Resource::clone(&resource);
        resource.payload = tokens::payload(&stored);
        tx.update(resource)?;
    }
    Ok(shown(&stored, tokens::root_of(&cluster), now))
}

/// A token as people see it.
fn shown(stored: &StoredJoinToken, root: &str, now: i64) -> JoinToken {
    let state = State::of(stored, root, now).name().to_owned();
    let token = stored.token.clone().unwrap_or_default();
    JoinToken { state, ..token }
}

fn age_order(token: &JoinToken) -> (i64, &str) {
    (token.created_unix_seconds, &token.id)
}
