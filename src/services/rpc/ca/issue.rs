//! `IssueNodeCertificate`: renewals by existing nodes, and admission of new nodes by join token.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tonic::{Response, Status};

use super::tokens::AdmissionError;
use super::{CaService, pairing, store_status, tokens};
use crate::api::admin::CaHistory;
use crate::api::ids::new_id;
use crate::api::pair::METADATA_ENGINE_TOKEN;
use crate::api::time;
use crate::api::types::issuance_status::State;
use crate::api::types::node_spec::Membership;
use crate::api::types::{
    Certificate, Cluster, IssuanceStatus, IssueNodeCertificateRequest,
    IssueNodeCertificateResponse, Node, NodeRole, NodeSpec, NodeStatus,
};
use crate::identity::Caller;
use crate::identity::enroll::token::same_token;
use crate::identity::pki::cert::{Digest, sha256};
use crate::services::model::restore::host;
use crate::services::server::quota::Holder;
use crate::storage::{Source as _, Tx};

/// The number of admissions that are remembered.
const ADMISSIONS_MAX: usize = 1024;
/// The time for which a request may be repeated, even if its token is no longer valid.
const REPEAT_SECS_MAX: u64 = 60;

/// The outcome of a request with a valid join token.
#[derive(Clone)]
struct Admission {
    node_id: String,
    /// The token's ID, if it is one from `swarmctl token create` ([`tokens`]).
    scoped_token_id: Option<String>,
    time_unix_s: i64,
    /// Whether an earlier request has created the node.
    is_repeat: bool,
}

/// The digests of a request's token and CSR.
type RequestKey = (Digest, Digest);

/// The latest admissions by this manager, newest first.
///
/// A joining node repeats its request after 5 s, as when the leader's disk stalls. The first
/// request still commits, so the second must get the same answer. Otherwise it would create another
/// node, or find its single-use token used up.
#[derive(Default)]
pub(super) struct RecentAdmissions(Mutex<VecDeque<(RequestKey, Admission)>>);

impl RecentAdmissions {
    fn find(&self, key: &RequestKey, now_unix_s: i64) -> Option<Admission> {
        let entries = self.0.lock();
        let (_, admission) = entries.iter().find(|(other, _)| other == key)?;
        let is_recent = admission.time_unix_s.abs_diff(now_unix_s) <= REPEAT_SECS_MAX;
        is_recent.then(|| Admission {
            is_repeat: true,
            ..admission.clone()
        })
    }

    fn record(&self, key: RequestKey, admission: Admission) {
        let mut entries = self.0.lock();
        entries.truncate(ADMISSIONS_MAX - 1);
        entries.push_front((key, admission));
    }
}

impl CaService {
    /// Records a node's renewal request. The role comes from the store, not from the request.
    pub(super) async fn renew(
        &self,
        caller: Caller,
        csr: Vec<u8>,
    ) -> Result<IssueNodeCertificateResponse, Status> {
        // Each renewal costs raft writes, so workers are rate-limited.
        let worker = Holder::untrusted(&caller);
        let node_id = caller.node_id;
        if self.renewals.blocked_until(&worker).is_some() {
            return Err(Status::resource_exhausted(
                "too many certificate renewals by this node; retry in a minute",
            ));
        }
        self.renewals.charge(&worker, worker.is_some().into());

        // Only store the request. It is signed in the background, while the node polls for the
        // result.
        let node = self
            .store
            .update(|tx| -> Result<_, AdmissionError> {
                let stored = tx.get::<Node>(&node_id)?;
                let stored = stored.ok_or_else(|| AdmissionError::UnknownNode(node_id.clone()))?;
                CaHistory::record_replaced_certificate(tx, &stored)?;

                let mut node = Node::clone(&stored);
                request_certificate(&mut node, csr, State::Renew);
                Ok(tx.update(node)?)
            })
            .await?;

        Ok(IssueNodeCertificateResponse {
            node_id,
            node_membership: node.spec().membership,
        })
    }

    /// Exchanges a join token for a single-use one for the Engine of `node_id`; see [`pairing`].
    pub(super) fn issue_pairing_token(
        &self,
        node_id: String,
        token: &str,
    ) -> Result<Response<IssueNodeCertificateResponse>, Status> {
        let pairing_token = self.pairing_tokens.create(node_id, token).ok();
        let value = pairing_token.and_then(|token| token.as_str().parse().ok());
        let value = value.ok_or(AdmissionError::InvalidToken)?;

        let mut response = Response::new(IssueNodeCertificateResponse::default());
        response.metadata_mut().insert(METADATA_ENGINE_TOKEN, value);
        Ok(response)
    }

    /// Creates a node for an unauthenticated caller with a valid token.
    pub(super) async fn admit(
        &self,
        caller: &Caller,
        mut request: IssueNodeCertificateRequest,
    ) -> Result<IssueNodeCertificateResponse, Status> {
        // A removed node is no longer authenticated, so its renewals arrive here without a token.
        // They must not count as guesses, which would block its address.
        if request.token.is_empty() {
            return Err(AdmissionError::InvalidToken.into());
        }

        // Limit the guessing of tokens by source address.
        let address = caller.remote_addr.map(|address| address.ip());
        let guesser = address.map(Holder::address);
        if self.guesses.blocked_until(&guesser).is_some() {
            return Err(Status::resource_exhausted(
                "too many invalid join tokens from this address; retry in a minute",
            ));
        }

        // Create the node. The hashes of the token and the CSR identify a repeated request.
        let cluster_id = self.cluster_id();
        let now = self.security.clock().unix_secs();
        let key = (sha256(request.token.as_bytes()), sha256(&request.csr));
        let admission = self
            .store
            .update(move |tx| -> Result<Admission, AdmissionError> {
                // Answer a retry with the node that the first request created, if that has
                // committed.
                if let Some(earlier) = self.admissions.find(&key, now)
                    && tx.get::<Node>(&earlier.node_id)?.is_some()
                {
                    return Ok(earlier);
                }

                let paired_worker_id = self.pairing_tokens.redeem(&mut request.token);
                let admission =
                    admit_in_tx(tx, &cluster_id, request, paired_worker_id, address, now)?;
                self.admissions.record(key, admission.clone());
                Ok(admission)
            })
            .await;

        // An expired or replaced token does not count as a guess: the caller knew a real secret.
        if let Err(AdmissionError::InvalidToken) = admission {
            self.guesses.charge(&guesser, 1);
        }

        let Admission {
            node_id,
            scoped_token_id,
            is_repeat,
            ..
        } = admission?;
        let token = scoped_token_id.as_deref().unwrap_or("cluster");
        if is_repeat {
            tracing::info!(node_id, from = ?caller.remote_addr, "answered a repeated join request");
        } else {
            tracing::info!(node_id, token, from = ?caller.remote_addr, "admitted new node");
        }
        Ok(IssueNodeCertificateResponse {
            node_id,
            node_membership: Membership::Accepted as i32,
        })
    }
}

impl From<AdmissionError> for Status {
    fn from(error: AdmissionError) -> Status {
        match error {
            AdmissionError::Store(error) => store_status(error),
            AdmissionError::UnknownNode(_) => Status::not_found(error.to_string()),
            AdmissionError::InvalidToken => Status::invalid_argument(error.to_string()),
            AdmissionError::UnusableToken(text) => Status::invalid_argument(text),
            AdmissionError::NoCluster => Status::unavailable(error.to_string()),
        }
    }
}

/// Creates a node for a join request. The token of a restored [`host`] instead gives the caller the
/// existing node of the host that it replaces. `paired_worker_id` is the worker to pair the node
/// with, if the caller used a pairing token.
fn admit_in_tx(
    tx: &mut Tx,
    cluster_id: &str,
    request: IssueNodeCertificateRequest,
    paired_worker_id: Option<String>,
    address: Option<std::net::IpAddr>,
    now_unix_s: i64,
) -> Result<Admission, AdmissionError> {
    if let Some(stored) = host::redeem(tx, &request.token)? {
        CaHistory::record_replaced_certificate(tx, &stored)?;
        let mut node = Node::clone(&stored);
        request_certificate(&mut node, request.csr, State::Pending);
        tx.update(node)?;
        return Ok(Admission {
            node_id: stored.id.clone(),
            scoped_token_id: None,
            time_unix_s: now_unix_s,
            is_repeat: false,
        });
    }

    // Any other token admits a new node, and determines its role.
    let cluster = tx
        .get::<Cluster>(cluster_id)?
        .ok_or(AdmissionError::NoCluster)?;
    let (role, token) = check_token(tx, &cluster, &request.token, now_unix_s)?;

    let spec = NodeSpec {
        annotations: token.as_ref().map(tokens::ValidToken::annotations),
        desired_role: role as i32,
        membership: Membership::Accepted as i32,
        // An unknown value would make later updates of the spec invalid.
        availability: request.availability().into(),
    };
    let mut node = Node {
        id: new_id(),
        spec: Some(spec),
        role: role as i32,
        // Record the address now, so that a manager on the same host notices the joining Engine and
        // releases the gossip port before that Engine binds it.
        status: address.map(|address| NodeStatus {
            addr: address.to_canonical().to_string(),
            ..Default::default()
        }),
        vxlanudp_port: cluster.vxlanudp_port,
        ..Default::default()
    };
    request_certificate(&mut node, request.csr, State::Pending);
    let node = tx.create(node)?;

    // Pair the node and count the token's use in the same transaction, so that concurrent joins
    // cannot exceed the token's limit.
    if let Some(worker_id) = paired_worker_id {
        pairing::link(tx, &worker_id, &node.id)?;
    }
    let scoped_token_id = match token {
        Some(token) => Some(token.consume(tx, &node.id, now_unix_s)?),
        None => None,
    };
    Ok(Admission {
        node_id: node.id.clone(),
        scoped_token_id,
        time_unix_s: now_unix_s,
        is_repeat: false,
    })
}

/// Returns the role that a join token grants. Also returns the token's record, unless it is one of
/// the cluster's two standard tokens.
fn check_token(
    tx: &Tx,
    cluster: &Cluster,
    text: &str,
    now_unix_s: i64,
) -> Result<(NodeRole, Option<tokens::ValidToken>), AdmissionError> {
    if let Some(role) = role_of_token(cluster, text) {
        return Ok((role, None));
    }

    let history = tx.record_or_default::<CaHistory>(())?;
    if let Some(rotated_at) = history.rotated_at(text) {
        return Err(AdmissionError::UnusableToken(format!(
            "{}: this one was replaced at {}; see `swarmctl cluster tokens`",
            AdmissionError::InvalidToken,
            time::rfc3339_secs(rotated_at)
        )));
    }

    let token = tokens::find(tx, cluster, text, now_unix_s)?;
    Ok((token.role(), Some(token)))
}

/// Returns the role that `token` grants if it is the cluster's manager or worker token. Always
/// compares it with both, to avoid a timing leak.
fn role_of_token(cluster: &Cluster, token: &str) -> Option<NodeRole> {
    let tokens = cluster.root_ca().join_tokens.as_ref()?;
    let manager = same_token(token, &tokens.manager).then_some(NodeRole::Manager);
    let worker = same_token(token, &tokens.worker).then_some(NodeRole::Worker);
    manager.or(worker)
}

/// Replaces the node's certificate with a request for a new one.
fn request_certificate(node: &mut Node, csr: Vec<u8>, state: State) {
    node.certificate = Some(Certificate {
        csr,
        cn: node.id.clone(),
        role: node.role,
        status: Some(IssuanceStatus {
            state: state as i32,
            err: String::new(),
        }),
        certificate: Vec::new(),
    });
}
