//! Taking a request for a certificate: renewals, and new nodes by token.

use tokio::time::Instant;
use tonic::Status;

use super::history::History;
use super::{Shared, store_status, tokens};
use crate::api::ids::new_id;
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

/// IDs that are tried for a new node before the store's error is returned.
const ID_ATTEMPTS: usize = 4;
/// SwarmKit's error text for a wrong token.
const INVALID_TOKEN: &str = "A valid join token is necessary to join this cluster";

/// Why a request was not taken.
pub(super) enum AdmissionError {
    Store(StoreError),
    UnknownNode,
    WrongToken,
    /// The token was a right one once. What is told about it.
    EndedToken(String),
    NoCluster,
}

impl From<StoreError> for AdmissionError {
    fn from(error: StoreError) -> AdmissionError {
        AdmissionError::Store(error)
    }
}

impl Shared {
    /// A member's request for a new certificate. Its role is the one the cluster has on record, whatever
    /// the request says.
    pub(super) async fn renew(
        &self,
        node_id: String,
        csr: Vec<u8>,
    ) -> Result<IssueNodeCertificateResponse, Status> {
        let id = node_id.clone();
        let renewal = self.store.update(move |tx| renew(tx, &id, csr)).await;
        match renewal {
            Ok(node_membership) => Ok(IssueNodeCertificateResponse {
                node_id,
                node_membership,
            }),
            Err(refusal) => Err(refusal_status(refusal, &node_id)),
        }
    }

    /// A stranger's request: creates a node if the token is right.
    pub(super) async fn admit(
        &self,
        caller: &Caller,
        request: IssueNodeCertificateRequest,
    ) -> Result<IssueNodeCertificateResponse, Status> {
        let address = caller.remote_addr.map(|address| address.ip());
        if !self.attempts.lock().allowed(address, Instant::now()) {
            return Err(Status::resource_exhausted(
                "too many wrong join tokens from this address; wait a minute",
            ));
        }
        let cluster_id = self.cluster_id();
        let now = self.security.clock().unix_secs();
        let admission = self
            .store
            .update(move |tx| admit(tx, &cluster_id, request, address, now))
            .await;
        match admission {
            Ok((node_id, token)) => {
                let token = token.as_deref().unwrap_or("of the cluster");
                tracing::info!(node_id, token, from = ?caller.remote_addr, "a node joins");
                Ok(IssueNodeCertificateResponse {
                    node_id,
                    node_membership: Membership::Accepted as i32,
                })
            }
            Err(refusal) => {
                match &refusal {
                    AdmissionError::WrongToken => {
                        self.attempts.lock().failed(address, Instant::now());
                        tracing::warn!(from = ?caller.remote_addr, "a wrong join token was refused");
                    }
                    // Whoever knows a secret does not guess.
                    AdmissionError::EndedToken(text) => {
                        tracing::info!(from = ?caller.remote_addr, "refused to join: {text}");
                    }
                    _ => {}
                }
                Err(refusal_status(refusal, ""))
            }
        }
    }
}

fn refusal_status(refusal: AdmissionError, node_id: &str) -> Status {
    match refusal {
        AdmissionError::Store(error) => store_status(error),
        AdmissionError::UnknownNode => Status::not_found(format!(
            "node {node_id} not found when attempting to renew certificate"
        )),
        AdmissionError::WrongToken => Status::invalid_argument(INVALID_TOKEN),
        AdmissionError::EndedToken(text) => Status::invalid_argument(text),
        AdmissionError::NoCluster => Status::unavailable("the cluster is not known yet"),
    }
}

fn renew(tx: &mut Tx, node_id: &str, csr: Vec<u8>) -> Result<i32, AdmissionError> {
    let stored = tx
        .get::<Node>(node_id)?
        .ok_or(AdmissionError::UnknownNode)?;
    History::replace_certificate(tx, &stored)?;
    let mut node = Node::clone(&stored);
    node.certificate = Some(Certificate {
        csr,
        cn: node.id.clone(),
        role: node.role,
        status: status(State::Renew),
        certificate: Vec::new(),
    });
    let membership = node.spec.as_ref().map_or(0, |spec| spec.membership);
    tx.update(node)?;
    Ok(membership)
}

/// Creates a node; returns its ID, and that of the token if it was not one of the cluster's own.
fn admit(
    tx: &mut Tx,
    cluster_id: &str,
    request: IssueNodeCertificateRequest,
    address: Option<std::net::IpAddr>,
    now_unix_s: i64,
) -> Result<(String, Option<String>), AdmissionError> {
    let cluster = tx
        .get::<Cluster>(cluster_id)?
        .ok_or(AdmissionError::NoCluster)?;
    let (role, token) = match role_of_token(&cluster, &request.token) {
        Some(role) => (role, None),
        None => {
            if let Some(at) = History::load(tx)?.rotated_at(&request.token) {
                return Err(AdmissionError::EndedToken(format!(
                    "{INVALID_TOKEN}: this one was replaced at {}; see `swarmctl cluster tokens`",
                    time::rfc3339_secs(at)
                )));
            }
            let token = tokens::find(tx, &cluster, &request.token, now_unix_s)?;
            (token.role(), Some(token))
        }
    };
    let spec = NodeSpec {
        annotations: token.as_ref().map(tokens::Found::annotations),
        desired_role: role as i32,
        membership: Membership::Accepted as i32,
        availability: request.availability,
    };
    let mut node = Node {
        spec: Some(spec),
        role: role as i32,
        // Lets a manager on the same host release the gossip port before an Engine binds it.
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
            Err(StoreError::Exist) if attempt < ID_ATTEMPTS => {}
            Err(error) => return Err(error.into()),
        }
    }
    let token = token.map(|token| token.take(tx, &node.id, now_unix_s));
    Ok((node.id, token.transpose()?))
}

/// The role that a token admits to. Both tokens are always compared, so that the time taken tells
/// nothing.
fn role_of_token(cluster: &Cluster, token: &str) -> Option<NodeRole> {
    let tokens = cluster.root_ca.as_ref()?.join_tokens.as_ref()?;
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
