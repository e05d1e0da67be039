//! The certificate authority: the `CA` and `NodeCA` gRPC services and the signing loop.
//!
//! Issuance is asynchronous. The RPC records the request in the node object and returns the node
//! ID. The leader's signing loop then issues the certificate while the node polls for it. Pending
//! requests are in the store, so a new leader resumes them.
//!
//! - `issue`, `pairing`: joins and renewals, and pairing a worker with its Docker Engine.
//! - [`signing`], [`signer`]: the signing loop, and the local or external signer.
//! - [`change`], [`rotation`], [`progress`]: starting, running and reporting a root rotation.
//! - [`tokens`]: join tokens with an expiry.
//! - [`history`]: replaced certificates and join tokens.
//!
//! A join token is checked in the transaction that creates the node, so a token rotation takes
//! effect immediately. Only the public key of a CSR is trusted. Tokens and keys are never logged.
//! The services accept unauthenticated clients, so an address that guesses tokens is blocked.

pub(crate) mod change;
pub mod history;
mod issue;
mod pairing;
pub mod progress;
pub(crate) mod rotation;
pub(crate) mod signer;
mod signing;
#[cfg(test)]
mod tests;
pub(crate) mod tokens;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use crate::api::pair::METADATA_ENGINE_TOKEN;
use crate::api::types::ca_server::{Ca, CaServer};
use crate::api::types::issuance_status::State;
use crate::api::types::node_ca_server::{NodeCa, NodeCaServer};
use crate::api::types::{
    Cluster, GetRootCaCertificateRequest, GetRootCaCertificateResponse, GetUnlockKeyRequest,
    GetUnlockKeyResponse, IssueNodeCertificateRequest, IssueNodeCertificateResponse, Node,
    NodeCertificateStatusRequest, NodeCertificateStatusResponse, Version,
};
use crate::identity::{Caller, SecurityConfig};
use crate::runtime::sleep_until;
use crate::services::keys::autolock;
use crate::services::leader::reconcile::drive;
use crate::services::leader::scan::SharedScan;
use crate::services::leader::{LeaderService, Ready, Serving, Term};
use crate::services::server::quota::RateLimiter;
use crate::services::server::{MESSAGE_BYTES_MAX, store_status};
use crate::storage::{Interest, RecvError, Store, StoreError, StoreObject, Table};

/// After this many invalid tokens, an address is blocked until a minute has passed since the first.
const GUESSES_MAX: usize = 10;
/// Maximum renewals of one worker in a minute. Each writes the whole node twice.
const RENEWALS_MAX: usize = 20;
/// `NodeCertificateStatus`, a long poll, returns this long before the client's deadline, so that
/// the client gets an explanation instead of a bare timeout.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);

/// The CA service of a manager. Clones share their state.
#[derive(Clone)]
pub(crate) struct CaService {
    store: Store,
    security: Arc<SecurityConfig>,
    /// Set while this manager runs the signing loop.
    signing_term: Arc<ArcSwapOption<SigningTerm>>,
    guesses: Arc<RateLimiter>,
    renewals: Arc<RateLimiter>,
    pairing_tokens: Arc<pairing::PairingTokens>,
    admissions: Arc<issue::RecentAdmissions>,
}

/// The state of the signing loop for one leadership term.
#[derive(Default)]
struct SigningTerm {
    /// Cancelled when the loop stops.
    ended: CancellationToken,
    /// The result of loading the signer from the cluster object. `None` before the first attempt.
    signer_status: Mutex<Option<Result<(), String>>>,
}

impl CaService {
    /// Creates the service. It signs only while it runs as a [`LeaderService`].
    pub(crate) fn new(store: Store, security: Arc<SecurityConfig>) -> CaService {
        CaService {
            store,
            security,
            signing_term: Arc::default(),
            guesses: Arc::new(RateLimiter::new(GUESSES_MAX, Duration::from_secs(60))),
            renewals: Arc::new(RateLimiter::new(RENEWALS_MAX, Duration::from_secs(60))),
            pairing_tokens: Arc::default(),
            admissions: Arc::default(),
        }
    }

    pub(crate) fn ca_server(&self) -> CaServer<CaService> {
        CaServer::new(self.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    pub(crate) fn node_ca_server(&self) -> NodeCaServer<CaService> {
        NodeCaServer::new(self.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn cluster_id(&self) -> String {
        self.security.current().cluster_id().to_owned()
    }

    fn cluster(&self) -> Result<Option<Arc<Cluster>>, Status> {
        let cluster = self.store.view(|view| view.get(&self.cluster_id()));
        cluster.map_err(store_status)
    }

    fn signing_term(&self) -> Result<Arc<SigningTerm>, Status> {
        self.signing_term
            .load_full()
            .ok_or_else(|| Status::aborted("CA signer is stopped"))
    }

    /// Waits until the node's certificate request is no longer pending. The read and the watch
    /// start at the same log index, so no change is missed.
    async fn wait_for_final_status(
        &self,
        node_id: &str,
    ) -> Result<NodeCertificateStatusResponse, Status> {
        let not_found = || Status::not_found(format!("node {node_id} not found"));
        let interests = [Interest::Object(Table::Node, node_id.to_owned())];
        loop {
            let (node, mut changes) = self.store.view_and_watch(&interests, |tx| tx.get(node_id));
            let node: Arc<Node> = node.map_err(store_status)?.ok_or_else(not_found)?;
            let certificate = node.certificate();
            if let State::Issued | State::Failed | State::Rotate = certificate.status().state() {
                return Ok(NodeCertificateStatusResponse {
                    status: certificate.status.clone(),
                    certificate: Some(certificate.clone()),
                });
            }

            if let Err(RecvError::Closed) = changes.recv().await {
                return Err(store_status(StoreError::Closed));
            }
        }
    }

    /// Fails unless the signer is loaded.
    fn check_ready(&self) -> Result<(), Status> {
        match &*self.signing_term()?.signer_status.lock() {
            None => Err(Status::aborted("CA signer is still starting")),
            Some(Ok(())) => Ok(()),
            Some(Err(reason)) => Err(Status::unavailable(format!(
                "cluster root CA is unusable: {reason}"
            ))),
        }
    }
}

#[tonic::async_trait]
impl Ca for CaService {
    /// Returns the trusted roots, on leaders and followers alike.
    async fn get_root_ca_certificate(
        &self,
        _request: Request<GetRootCaCertificateRequest>,
    ) -> Result<Response<GetRootCaCertificateResponse>, Status> {
        let cluster = self.cluster()?.unwrap_or_default();
        let certificate = match &cluster.root_ca {
            Some(root) if !root.ca_cert.is_empty() => root.ca_cert.clone(),
            _ => self.security.current().root().roots_pem().to_vec(),
        };
        Ok(Response::new(GetRootCaCertificateResponse { certificate }))
    }

    /// Returns the managers' unlock key, which is empty without autolock. It is read from the store
    /// on each call, because a joining manager needs the latest key.
    async fn get_unlock_key(
        &self,
        _request: Request<GetUnlockKeyRequest>,
    ) -> Result<Response<GetUnlockKeyResponse>, Status> {
        let cluster = self
            .cluster()?
            .ok_or_else(|| Status::unavailable("cluster is not initialized yet; retry shortly"))?;
        let key = autolock::current_unlock_key(&cluster);
        Ok(Response::new(GetUnlockKeyResponse {
            unlock_key: key.map_or_else(Vec::new, |key| key.as_bytes().to_vec()),
            version: Some(Version {
                index: cluster.version(),
            }),
        }))
    }
}

#[tonic::async_trait]
impl NodeCa for CaService {
    /// Records a renewal for an existing node, or creates a node for a join token. An existing node
    /// may instead request a join token for its paired Engine.
    async fn issue_node_certificate(
        &self,
        request: Request<IssueNodeCertificateRequest>,
    ) -> Result<Response<IssueNodeCertificateResponse>, Status> {
        let caller = Caller::of(&request)?;
        if caller.role.is_some() && request.metadata().contains_key(METADATA_ENGINE_TOKEN) {
            return self.issue_pairing_token(caller.node_id, &request.get_ref().token);
        }

        let request = request.into_inner();
        if request.csr.is_empty() {
            return Err(Status::invalid_argument(
                "certificate signing request is missing",
            ));
        }
        self.check_ready()?;

        // A caller with a valid certificate is renewing it. Any other caller needs a join token.
        let response = if caller.role.is_some() {
            self.renew(caller, request.csr).await
        } else {
            self.admit(&caller, request).await
        };
        response.map(Response::new)
    }

    /// Waits until the node's certificate request reaches a final state.
    async fn node_certificate_status(
        &self,
        request: Request<NodeCertificateStatusRequest>,
    ) -> Result<Response<NodeCertificateStatusResponse>, Status> {
        let deadline = long_poll_deadline(&request);
        let node_id = request.into_inner().node_id;
        if node_id.is_empty() {
            return Err(Status::invalid_argument("node ID is missing"));
        }

        let term = self.signing_term()?;
        tokio::select! {
            response = self.wait_for_final_status(&node_id) => response.map(Response::new),
            () = term.ended.cancelled() => Err(Status::cancelled("CA signer is stopped")),
            () = sleep_until(deadline) => Err(Status::deadline_exceeded(format!(
                "certificate of node {node_id} has not been issued yet"
            ))),
        }
    }
}

impl LeaderService for CaService {
    fn name(&self) -> &'static str {
        signing::NAME
    }

    fn run(&self, term: Term, ready: Ready, _: &mut SharedScan) -> Serving {
        let service = self.clone();
        Box::pin(async move {
            let guard = SigningGuard::start(service)?;
            let reconciler = signing::SigningLoop::new(guard.service.clone(), guard.term.clone());
            drive(term, ready, reconciler).await
        })
    }
}

/// A guard that marks the signing loop as running.
struct SigningGuard {
    service: CaService,
    term: Arc<SigningTerm>,
}

impl SigningGuard {
    fn start(service: CaService) -> anyhow::Result<SigningGuard> {
        let term = Arc::new(SigningTerm::default());
        let stopped: Option<Arc<SigningTerm>> = None;
        let previous = service
            .signing_term
            .compare_and_swap(&stopped, Some(term.clone()));
        anyhow::ensure!(previous.is_none(), "CA signer is already running");
        Ok(SigningGuard { service, term })
    }
}

impl Drop for SigningGuard {
    fn drop(&mut self) {
        self.service.signing_term.store(None);
        self.term.ended.cancel();
    }
}

/// Returns the request's deadline minus [`DEADLINE_MARGIN`], if it has one.
fn long_poll_deadline<T>(request: &Request<T>) -> Option<tokio::time::Instant> {
    let text = request.metadata().get("grpc-timeout")?.to_str().ok()?;
    let timeout = parse_timeout(text)?;
    let remaining = timeout.checked_sub(DEADLINE_MARGIN)?;
    tokio::time::Instant::now().checked_add(remaining)
}

/// Parses a `grpc-timeout` header: up to eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let unit_start = text.len().checked_sub(1)?;
    let (digits, unit) = text.split_at_checked(unit_start)?;
    if digits.is_empty() || digits.len() > 8 {
        return None;
    }

    let count: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count * 3600)),
        "M" => Some(Duration::from_secs(count * 60)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}
