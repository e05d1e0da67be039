//! `IssueNodeCertificate`: renewals by existing nodes, and admission of new nodes by join token.

use tokio::time::Instant;
use tonic::{Response, Status};

use super::history::History;
use super::tokens::AdmissionError;
use super::{Shared, pairing, store_status, tokens};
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
use crate::storage::{StoreError, Tx};

const NEW_ID_ATTEMPTS_MAX: usize = 4;
/// SwarmKit's error text for a wrong token.
const INVALID_TOKEN: &str = "A valid join token is necessary to join this cluster";

impl Shared {
    /// Records a node's renewal request. The role comes from the store, not from the request.
    pub(super) async fn renew(
        &self,
        node_id: String,
        csr: Vec<u8>,
    ) -> Result<IssueNodeCertificateResponse, Status> {
        let id = node_id.clone();
        let renewal = self.store.update(move |tx| renew_in_tx(tx, &id, csr)).await;
        match renewal {
            Ok(node_membership) => Ok(IssueNodeCertificateResponse {
                node_id,
                node_membership,
            }),
            Err(error) => Err(admission_status(error, &node_id)),
        }
    }

    /// Responds with a single-use alias of `token` for the Engine of `node_id`; see [`pairing`].
    pub(super) fn issue_pairing_token(
        &self,
        node_id: String,
        token: &str,
    ) -> Result<Response<IssueNodeCertificateResponse>, Status> {
        let alias = self.token_aliases.create(node_id, token).ok();
        let alias = alias.and_then(|alias| alias.as_str().parse().ok());
        let alias = alias.ok_or_else(|| Status::invalid_argument(INVALID_TOKEN))?;
        let mut response = Response::new(IssueNodeCertificateResponse::default());
        response.metadata_mut().insert(METADATA_ENGINE_TOKEN, alias);
        Ok(response)
    }

    /// Creates a node for an unauthenticated caller with a valid token.
    pub(super) async fn admit(
        &self,
        caller: &Caller,
        mut request: IssueNodeCertificateRequest,
    ) -> Result<IssueNodeCertificateResponse, Status> {
        // The renewals of a removed node arrive without a token, and do not count as guessing.
        if request.token.is_empty() {
            return Err(admission_status(AdmissionError::InvalidToken, ""));
        }
        let address = caller.remote_addr.map(|address| address.ip());
        if !self.rate_limiter.lock().is_allowed(address, Instant::now()) {
            return Err(Status::resource_exhausted(
                "too many invalid join tokens from this address; retry in a minute",
            ));
        }
        let cluster_id = self.cluster_id();
        let now = self.security.clock().unix_secs();
        let paired_worker_id = self.token_aliases.redeem(&mut request.token);
        let admission = self
            .store
            .update(move |tx| admit_in_tx(tx, &cluster_id, request, paired_worker_id, address, now))
            .await;
        match admission {
            Ok((node_id, scoped_token_id)) => {
                let token = scoped_token_id.as_deref().unwrap_or("cluster");
                tracing::info!(node_id, token, from = ?caller.remote_addr, "admitted new node");
                Ok(IssueNodeCertificateResponse {
                    node_id,
                    node_membership: Membership::Accepted as i32,
                })
            }
            Err(error) => {
                match &error {
                    AdmissionError::InvalidToken => {
                        self.rate_limiter
                            .lock()
                            .record_failure(address, Instant::now());
                        tracing::warn!(from = ?caller.remote_addr, "rejected invalid join token");
                    }
                    // The caller knew a real secret, so this does not count as guessing.
                    AdmissionError::UnusableToken(text) => {
                        tracing::info!(from = ?caller.remote_addr, "rejected join: {text}");
                    }
                    _ => {}
                }
                Err(admission_status(error, ""))
            }
        }
    }
}

fn admission_status(error: AdmissionError, node_id: &str) -> Status {
    match error {
        AdmissionError::Store(error) => store_status(error),
        AdmissionError::UnknownNode => Status::not_found(format!(
            "node {node_id} not found when attempting to renew certificate"
        )),
        AdmissionError::InvalidToken => Status::invalid_argument(INVALID_TOKEN),
        AdmissionError::UnusableToken(text) => Status::invalid_argument(text),
        AdmissionError::NoCluster => Status::unavailable("cluster is not initialized yet"),
    }
}

/// Stores a renewal request and returns the node's `Membership` (pending or accepted).
fn renew_in_tx(tx: &mut Tx, node_id: &str, csr: Vec<u8>) -> Result<i32, AdmissionError> {
    let stored = tx
        .get::<Node>(node_id)?
        .ok_or(AdmissionError::UnknownNode)?;
    History::record_replaced_certificate(tx, &stored)?;
    let mut node = Node::clone(&stored);
    node.certificate = Some(Certificate {
        csr,
        cn: node.id.clone(),
        role: node.role,
        status: status(State::Renew),
        certificate: Vec::new(),
    });
    let membership = node.spec().membership;
    tx.update(node)?;
    Ok(membership)
}

/// Creates a node. Returns its ID, and the token's ID if it came from `swarmctl token create`.
fn admit_in_tx(
    tx: &mut Tx,
    cluster_id: &str,
    request: IssueNodeCertificateRequest,
    paired_worker_id: Option<String>,
    address: Option<std::net::IpAddr>,
    now_unix_s: i64,
) -> Result<(String, Option<String>), AdmissionError> {
    let cluster = tx
        .get::<Cluster>(cluster_id)?
        .ok_or(AdmissionError::NoCluster)?;
    let (role, token) = match role_of_token(&cluster, &request.token) {
        Some(role) => (role, None),
        None => {
            if let Some(rotated_at) = History::load(tx)?.rotated_at(&request.token) {
                return Err(AdmissionError::UnusableToken(format!(
                    "{INVALID_TOKEN}: this one was replaced at {}; see `swarmctl cluster tokens`",
                    time::rfc3339_secs(rotated_at)
                )));
            }
            let token = tokens::find(tx, &cluster, &request.token, now_unix_s)?;
            (token.role(), Some(token))
        }
    };
    let spec = NodeSpec {
        annotations: token.as_ref().map(tokens::ValidToken::annotations),
        desired_role: role as i32,
        membership: Membership::Accepted as i32,
        availability: request.availability,
    };
    let mut node = Node {
        spec: Some(spec),
        role: role as i32,
        // Record the address now, so that a manager on the same host can release the gossip port
        // before the joining Engine binds it.
        status: address.map(|address| NodeStatus {
            addr: address.to_canonical().to_string(),
            ..Default::default()
        }),
        vxlanudp_port: cluster.vxlanudp_port,
        ..Default::default()
    };
    for attempt in 1.. {
        node.id = new_id();
        node.certificate = Some(Certificate {
            csr: request.csr.clone(),
            cn: node.id.clone(),
            role: role as i32,
            status: status(State::Pending),
            certificate: Vec::new(),
        });
        match tx.create(node.clone()) {
            Ok(_) => break,
            Err(StoreError::Exist) if attempt < NEW_ID_ATTEMPTS_MAX => {}
            Err(error) => return Err(error.into()),
        }
    }
    if let Some(worker_id) = paired_worker_id {
        pairing::link(tx, &worker_id, &node.id)?;
    }
    let token = token.map(|token| token.consume(tx, &node.id, now_unix_s));
    Ok((node.id, token.transpose()?))
}

/// Returns the role that a cluster token grants. Compares both tokens to avoid a timing leak.
fn role_of_token(cluster: &Cluster, token: &str) -> Option<NodeRole> {
    let tokens = cluster.root_ca().join_tokens.as_ref()?;
    let manager = same_token(token, &tokens.manager);
    let worker = same_token(token, &tokens.worker);
    if manager {
        Some(NodeRole::Manager)
    } else if worker {
        Some(NodeRole::Worker)
    } else {
        None
    }
}

fn status(state: State) -> Option<IssuanceStatus> {
    Some(IssuanceStatus {
        state: state as i32,
        err: String::new(),
    })
}
