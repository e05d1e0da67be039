//! RPCs for scoped join tokens, which have an expiry, a use limit and node labels, unlike the
//! cluster's worker and manager tokens. `rpc::ca::tokens` describes how they are checked.

use tonic::{Request, Response, Status};

use super::error::{ControlError, ControlResult};
use super::lookup::load_root_ca;
use super::{ControlService, fetch, required};
use crate::api::admin::join_tokens_server::JoinTokens;
use crate::api::admin::*;
use crate::api::types::{Cluster, NodeRole};
use crate::identity::JoinToken as TokenText;
use crate::identity::enroll::token::token_id;
use crate::services::members;
use crate::services::rpc::ca::tokens::State;
use crate::storage::{By, Query, Source as _, Tx};

/// Maximum lifetime of a token.
const LIFETIME_SECONDS_MAX: u64 = 365 * 86_400;
/// Time after which an unusable token, such as an expired or revoked one, may be deleted.
const RETENTION_SECONDS: i64 = 7 * 86_400;
/// Maximum number of tokens per cluster, including unusable ones.
const TOKENS_MAX: usize = 1000;
/// Maximum number of old tokens to delete when a token is created, to bound the transaction.
const PURGED_MAX: usize = 50;
/// Maximum number and total size of the labels that a token applies to nodes.
const LABELS_MAX: usize = 64;
const LABEL_BYTES_MAX: usize = 4096;

#[tonic::async_trait]
impl JoinTokens for ControlService {
    async fn create_join_token(
        &self,
        request: Request<CreateJoinTokenRequest>,
    ) -> Result<Response<CreateJoinTokenResponse>, Status> {
        let control = self.acting_for(&request)?;
        let request = request.into_inner();
        validate(&request)?;

        let now = self.security.clock().unix_secs();
        let cluster_id = self.security.current().cluster_id().to_owned();
        let create = move |tx: &mut Tx| create(tx, &cluster_id, request, now);
        let response = control.finish("create_join_token", control.update(create).await)?;
        if let Some(token) = &response.token {
            tracing::info!(token = token.id, role = token.role, "created join token");
        }
        Ok(Response::new(response))
    }

    async fn list_join_tokens(
        &self,
        _request: Request<ListJoinTokensRequest>,
    ) -> Result<Response<ListJoinTokensResponse>, Status> {
        let now = self.security.clock().unix_secs();
        let cluster_id = self.security.current().cluster_id().to_owned();
        let response = self.list(move |tx| {
            let cluster = tx.get::<Cluster>(&cluster_id)?.unwrap_or_default();
            let root_hash = &cluster.root_ca().ca_cert_hash;
            let mut stored = tx.find_records(Query::<StoredJoinToken>::all())?;
            stored.retain(|row| row.record.token.is_some());
            let mut tokens: Vec<JoinToken> = stored
                .iter()
                .map(|row| describe(&row.record, root_hash, now))
                .collect();
            tokens.sort_by_cached_key(|token| (token.created_unix_seconds, token.id.clone()));
            Ok(ListJoinTokensResponse { tokens })
        });
        Ok(response.await?)
    }

    async fn revoke_join_token(
        &self,
        request: Request<RevokeJoinTokenRequest>,
    ) -> Result<Response<RevokeJoinTokenResponse>, Status> {
        let control = self.acting_for(&request)?;
        let id_or_text = request.into_inner().token;
        let id = match TokenText::parse(required(&id_or_text)?) {
            Ok(token) => token_id(&token.secret_digest()),
            Err(_) => id_or_text,
        };

        let now = self.security.clock().unix_secs();
        let cluster_id = self.security.current().cluster_id().to_owned();
        let revoke = move |tx: &mut Tx| revoke(tx, &cluster_id, &id, now);
        let token = control.finish("revoke_join_token", control.update(revoke).await)?;
        tracing::info!(token = token.id, "revoked join token");
        let token = Some(token);
        Ok(Response::new(RevokeJoinTokenResponse { token }))
    }
}

fn validate(request: &CreateJoinTokenRequest) -> ControlResult<()> {
    if !matches!(request.role.as_str(), "worker" | "manager") {
        return Err(ControlError::invalid(format!(
            "role: {:?} is neither worker nor manager",
            request.role
        )));
    }
    if !(1..=LIFETIME_SECONDS_MAX).contains(&request.lifetime_seconds) {
        return Err(ControlError::invalid(
            "lifetime: must be between one second and 365 days",
        ));
    }

    let labels = request.labels.iter();
    let bytes: usize = labels.map(|(key, value)| key.len() + value.len()).sum();
    if request.labels.len() > LABELS_MAX || bytes > LABEL_BYTES_MAX {
        return Err(ControlError::invalid(format!(
            "labels: at most {LABELS_MAX} labels and {LABEL_BYTES_MAX} bytes in total are \
             allowed"
        )));
    }
    if request.labels.contains_key("") {
        return Err(ControlError::invalid("labels: key must not be empty"));
    }
    Ok(())
}

/// Stores a new token. Here and below, `now` is in Unix seconds and `root_hash` identifies the
/// current root CA certificate.
fn create(
    tx: &mut Tx,
    cluster_id: &str,
    request: CreateJoinTokenRequest,
    now: i64,
) -> ControlResult<CreateJoinTokenResponse> {
    if let Some(id) = members::find_engine_manager(&tx.find(By::Role(NodeRole::Manager))?) {
        return Err(ControlError::precondition(format!(
            "cannot create join token: manager {id} is a Docker Engine, which would reject it; \
             finish the migration first"
        )));
    }

    // Only the digest of the secret is stored, so the response has the only copy of the token.
    let cluster = fetch::<Cluster>(tx, cluster_id)?;
    let root_ca = load_root_ca(&cluster)?;
    let text =
        TokenText::generate(root_ca.digest(), cluster.fips).map_err(ControlError::internal)?;
    let secret_digest = text.secret_digest();
    let id = token_id(&secret_digest);
    let stored = StoredJoinToken {
        token: Some(JoinToken {
            id: id.clone(),
            role: request.role,
            created_unix_seconds: now,
            expires_unix_seconds: now.saturating_add_unsigned(request.lifetime_seconds),
            uses_max: request.uses_max,
            labels: request.labels,
            ..Default::default()
        }),
        secret_sha256: secret_digest.to_vec(),
        root: cluster.root_ca().ca_cert_hash.clone(),
    };

    purge_unusable(tx, &stored.root, now)?;
    tx.put_record(&stored, &id)?;
    Ok(CreateJoinTokenResponse {
        token: Some(describe(&stored, &stored.root, now)),
        text: text.as_str().to_owned(),
    })
}

/// Deletes unusable tokens after their retention, or earlier if the cluster has `TOKENS_MAX`
/// tokens. Fails if there is still no space for a new token.
fn purge_unusable(tx: &mut Tx, root_hash: &str, now: i64) -> ControlResult<()> {
    let mut tokens = tx.find_records(Query::<StoredJoinToken>::all())?;
    let mut remaining = tokens.len();
    tokens.retain(|token| State::of(&token.record, root_hash, now) != State::Usable);
    tokens.sort_by_cached_key(|token| unusable_since(&token.record));

    for token in tokens.iter().take(PURGED_MAX) {
        let since = unusable_since(&token.record);
        if remaining < TOKENS_MAX && now.saturating_sub(since) < RETENTION_SECONDS {
            break;
        }
        tx.delete_record::<StoredJoinToken>(&token.id)?;
        remaining -= 1;
    }

    if remaining >= TOKENS_MAX {
        return Err(ControlError::ResourceExhausted(format!(
            "cannot create join token: {remaining} usable tokens exist; revoke some (swarmctl \
             token revoke)"
        )));
    }
    Ok(())
}

/// Returns when a token was revoked or used up. Otherwise returns its expiry time, even if a root
/// CA rotation made it unusable earlier.
fn unusable_since(stored: &StoredJoinToken) -> i64 {
    let token = stored.token.clone().unwrap_or_default();
    if token.revoked_unix_seconds != 0 {
        return token.revoked_unix_seconds;
    }

    let last_use = token.joined.last().map(|node| node.joined_unix_seconds);
    let is_used_up = token.uses_max != 0 && token.uses >= token.uses_max;
    match last_use {
        Some(last_use) if is_used_up => last_use,
        _ => token.expires_unix_seconds,
    }
}

fn revoke(tx: &mut Tx, cluster_id: &str, id: &str, now: i64) -> ControlResult<JoinToken> {
    let cluster = fetch::<Cluster>(tx, cluster_id)?;
    let not_found = || ControlError::not_found("join token", id);
    let mut stored = tx.record_or_default::<StoredJoinToken>(id)?;
    let token = stored.token.as_mut().ok_or_else(not_found)?;
    if token.revoked_unix_seconds == 0 {
        token.revoked_unix_seconds = now;
        tx.put_record(&stored, id)?;
    }
    Ok(describe(&stored, &cluster.root_ca().ca_cert_hash, now))
}

/// Returns the token's public fields with its current state.
fn describe(stored: &StoredJoinToken, root_hash: &str, now: i64) -> JoinToken {
    let state = State::of(stored, root_hash, now).name().to_owned();
    let token = stored.token.clone().unwrap_or_default();
    JoinToken { state, ..token }
}
