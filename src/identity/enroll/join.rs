//! The client side of the CA: downloading the root and requesting a node certificate.
//!
//! A new node downloads the root certificates over an unverified connection and checks them against
//! the digest in its join token. It then sends the token and a certificate signing request (CSR)
//! over a verified connection and polls until the certificate is issued. Renewal works the same
//! way, with the current certificate in place of the token.
//!
//! Every RPC has a timeout. Polling continues until the CA signs or rejects the request, or the
//! future is dropped.

use std::sync::Arc;
use std::time::Duration;

use backon::{ConstantBuilder, Retryable};
use data_encoding::HEXLOWER;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use zeroize::Zeroizing;

use crate::api::roles::Role;
use crate::api::types::ca_client::CaClient;
use crate::api::types::issuance_status::State;
use crate::api::types::node_ca_client::NodeCaClient;
use crate::api::types::{
    GetRootCaCertificateRequest, GetUnlockKeyRequest, IssueNodeCertificateRequest,
    NodeCertificateStatusRequest, NodeCertificateStatusResponse,
};
use crate::identity::auth::epoch;
use crate::identity::clock::Clock;
use crate::identity::keys::key_file::{CertAndKey, Kek, KeyFileError};
use crate::identity::pki::cert::{CertError, Certificate, Digest, sha256};
use crate::identity::pki::issue::{self, IssueError};
use crate::identity::pki::pem;
use crate::identity::pki::private_key::{KeyError, PrivateKey};
use crate::identity::pki::root_ca::{RootCa, RootCaError};
use crate::identity::tls::connect::{self, Address, ConnectError, PeerName, TransportSecurity};
use crate::identity::tls::{self, SecurityConfig, TlsError};

const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum attempts for each step of a join or renewal.
const ATTEMPTS_MAX: u32 = 5;
/// Delay between the attempts of a joining node.
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(2);
const RETRY: ConstantBuilder = ConstantBuilder::new()
    .with_delay(JOIN_RETRY_DELAY)
    .with_max_times(ATTEMPTS_MAX as usize - 1);
/// Backoff between certificate status polls.
const POLL_BACKOFF: JitteredBackoff = JitteredBackoff {
    base: Duration::from_secs(1),
    max: Duration::from_secs(30),
};

/// An error obtaining the root CA or a node certificate.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("cannot request a certificate: no known managers")]
    NoManager,
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("{call} on {address} failed: {status}", status = .status.message())]
    Call {
        address: Address,
        call: &'static str,
        status: Box<Status>,
    },
    #[error(
        "remote CA does not match fingerprint. Expected: {}, got: {}; the token belongs to \
         another cluster or is outdated", HEXLOWER.encode(.expected), HEXLOWER.encode(.actual)
    )]
    Fingerprint { expected: Digest, actual: Digest },
    #[error("invalid downloaded root CA: {0}")]
    Root(#[from] RootCaError),
    #[error("no certificate in CertificateStatus response")]
    NoCertificate,
    #[error("certificate issuance failed: {0}")]
    IssuanceFailed(String),
    #[error("invalid issued certificate: {0}")]
    Certificate(CertError),
    /// The certificate chains to a root that this node does not trust yet.
    #[error("invalid issued certificate: {error}", error = CertError::UnknownAuthority)]
    UnknownAuthority {
        /// Role in the issued certificate.
        role: Role,
    },
    #[error("issued certificate does not match the node key")]
    KeyMismatch,
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Issue(#[from] IssueError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    KeyFile(#[from] KeyFileError),
}

impl JoinError {
    /// Returns whether retrying a join is pointless, as after a trust failure or clock skew.
    pub(crate) fn is_permanent(&self) -> bool {
        match self {
            JoinError::Fingerprint { .. } | JoinError::Root(_) | JoinError::IssuanceFailed(_) => {
                true
            }
            JoinError::Connect(error) => error.is_untrusted(),
            // The token is invalid or expired, or the node was removed before issuance.
            JoinError::Call { status, .. } => {
                matches!(status.code(), Code::InvalidArgument | Code::NotFound)
            }
            _ => false,
        }
    }
}

/// The managers that a call may go to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    Any,
    /// All but the local manager.
    Remote,
}

/// A source of manager addresses.
pub(crate) trait Managers: Send + Sync {
    /// Picks the next manager to try, if any is known.
    fn pick(&self, scope: Scope) -> Option<Address>;

    /// Makes a manager more likely to be picked.
    fn record_success(&self, _address: &Address) {}

    /// Makes a manager less likely to be picked.
    fn record_failure(&self, _address: &Address) {}
}

/// A single manager, as named on the command line.
impl Managers for Address {
    fn pick(&self, _scope: Scope) -> Option<Address> {
        Some(self.clone())
    }
}

/// Exponential backoff with full jitter, as in SwarmKit. After `n` failures the delay is uniform
/// below `min(max, base + base * 2^(n-1))`. Unlike [`crate::runtime::Backoff`], it keeps many nodes
/// from retrying at the same time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JitteredBackoff {
    pub base: Duration,
    pub max: Duration,
}

impl JitteredBackoff {
    /// Returns a random delay after `failures` consecutive failures.
    pub(crate) fn delay(&self, failures: u32) -> Duration {
        if failures == 0 {
            return Duration::ZERO;
        }

        // The exponent is capped so that the shift cannot overflow.
        let doubled = self.base.saturating_mul(1 << (failures - 1).min(20));
        let ceiling = self.base.saturating_add(doubled).min(self.max);
        ceiling.mul_f64(rand::random())
    }
}

/// Downloads the root certificates from a manager and checks them against `digest`, which comes
/// from the join token. Without a digest, trusts the first response.
pub(crate) async fn download_root(
    managers: &dyn Managers,
    digest: Option<&Digest>,
    clock: &Clock,
) -> Result<RootCa, JoinError> {
    let transport = TransportSecurity::unverified(clock)?;
    let roots = (|| request_root(managers, transport.clone(), None))
        .retry(RETRY)
        .when(|error| !error.is_permanent())
        .notify(|error, _| tracing::warn!(%error, "failed to download root CA"))
        .await?;

    // The connection was not verified, so only the token's digest authenticates these roots.
    let actual = sha256(&roots);
    if let Some(expected) = digest.copied()
        && actual != expected
    {
        return Err(JoinError::Fingerprint { expected, actual });
    }
    Ok(RootCa::from_roots(&roots, clock.now())?)
}

/// The credential that authorizes a certificate request.
#[derive(Clone)]
pub(crate) enum JoinCredential {
    /// A new node.
    Token {
        token: String,
        /// Requested availability, as the protobuf enum value.
        availability: i32,
    },
    /// A node that has already joined, authenticated by its current certificate.
    Certificate(Arc<SecurityConfig>),
}

impl JoinCredential {
    /// Returns the recovery epoch that requests must name; see [`mod@epoch`].
    fn epoch(&self) -> Option<u64> {
        match self {
            JoinCredential::Token { .. } => None,
            JoinCredential::Certificate(security) => security.epoch(),
        }
    }
}

/// A newly issued certificate with its key, and the key encryption key (KEK) under which to store
/// that key. A worker's KEK is empty.
#[derive(Debug)]
pub(crate) struct IssuedCertificate {
    pub cert_and_key: CertAndKey,
    /// The role in the certificate.
    pub role: Role,
    pub kek: Kek,
}

/// Generates a key and obtains a certificate for it. Writes nothing to disk.
pub(crate) async fn obtain_certificate(
    managers: &dyn Managers,
    root: &RootCa,
    credential: &JoinCredential,
    clock: &Clock,
) -> Result<IssuedCertificate, JoinError> {
    // A renewal authenticates with the current certificate. A joiner has none, and only verifies
    // the server.
    let key = PrivateKey::generate()?;
    let request = CertificateRequest {
        managers,
        credential,
        transport: match credential {
            JoinCredential::Certificate(security) => TransportSecurity::node(security),
            JoinCredential::Token { .. } => {
                let config = tls::anonymous_client_config(root, clock)?;
                TransportSecurity::Tls(Arc::new(config), PeerName::Ca)
            }
        },
        csr: issue::signing_request(&key)?,
        assigned_node_id: None,
    };
    let certificate_pem = request.run().await?;

    // Check that the certificate chains to the root and is for the new key.
    let chain = root
        .verify(&certificate_pem, clock.now())
        .map_err(|error| certificate_error(error, &certificate_pem))?;
    let leaf = chain.leaf();
    if !leaf.matches_key(&key.public_key_info()?) {
        return Err(JoinError::KeyMismatch);
    }
    let subject = leaf.node_subject().map_err(JoinError::Certificate)?;
    let cert_and_key = CertAndKey {
        certificate_pem,
        key,
    };

    // A manager needs the cluster's unlock key now, so that its key is never written unencrypted
    // under autolock.
    let kek = match subject.role {
        Some(Role::Manager) => {
            fetch_kek(managers, root, &cert_and_key, credential.epoch(), clock).await?
        }
        _ => Kek::default(),
    };

    Ok(IssuedCertificate {
        cert_and_key,
        role: subject.role.unwrap_or(Role::Worker),
        kek,
    })
}

/// Converts a verification error. If the root is unknown, adds the certificate's role, because only
/// a worker fetches the current roots when its renewal fails in this way.
fn certificate_error(error: CertError, certificate_pem: &[u8]) -> JoinError {
    let bundle = Certificate::parse_bundle(certificate_pem).unwrap_or_default();
    let subject = bundle.first().and_then(|leaf| leaf.node_subject().ok());
    match (error, subject.and_then(|subject| subject.role)) {
        (CertError::UnknownAuthority, Some(role)) => JoinError::UnknownAuthority { role },
        (error, _) => JoinError::Certificate(error),
    }
}

/// Fetches the cluster's current roots over a connection verified with the locally trusted roots.
pub(crate) async fn fetch_current_root(
    managers: &dyn Managers,
    security: &SecurityConfig,
) -> Result<RootCa, JoinError> {
    let transport = TransportSecurity::node(security);
    let roots = request_root(managers, transport, security.epoch()).await?;
    Ok(RootCa::from_roots(&roots, security.clock().now())?)
}

async fn request_root(
    managers: &dyn Managers,
    transport: TransportSecurity,
    epoch: Option<u64>,
) -> Result<Vec<u8>, JoinError> {
    let (address, channel) = connect_any(managers, Scope::Remote, &transport).await?;
    let response = CaClient::new(channel)
        .get_root_ca_certificate(ca_request(GetRootCaCertificateRequest {}, epoch))
        .await
        .map_err(|status| call_error(&address, "GetRootCACertificate", status))?;
    Ok(response.into_inner().certificate)
}

/// Picks a manager and connects to it.
async fn connect_any(
    managers: &dyn Managers,
    scope: Scope,
    transport: &TransportSecurity,
) -> Result<(Address, Channel), JoinError> {
    let address = managers.pick(scope).ok_or(JoinError::NoManager)?;
    let transport = match &address {
        // The control socket authenticates the local node without TLS.
        Address::Unix(_) => TransportSecurity::Plain,
        Address::Tcp(_) | Address::TcpFrom(..) => transport.clone(),
    };

    let channel = connect::connect(&address, transport).await;
    let channel = channel.inspect_err(|_| managers.record_failure(&address))?;
    Ok((address, channel))
}

/// An in-flight certificate request.
struct CertificateRequest<'a> {
    managers: &'a dyn Managers,
    transport: TransportSecurity,
    credential: &'a JoinCredential,
    csr: Vec<u8>,
    /// The ID that a new node was given. Each use of a token creates a node, and the token may be
    /// single-use, so retries poll for this ID instead of sending the token again.
    assigned_node_id: Option<String>,
}

impl CertificateRequest<'_> {
    /// Sends the request, with retries, and returns the certificate.
    async fn run(mut self) -> Result<Vec<u8>, JoinError> {
        let is_new_node = matches!(self.credential, JoinCredential::Token { .. });
        let mut result = self.attempt(Scope::Any).await;
        for attempt in 1..ATTEMPTS_MAX {
            match &result {
                Ok(_) | Err(JoinError::IssuanceFailed(_)) => break,
                Err(error) if is_new_node && error.is_permanent() => break,
                Err(error) if is_new_node => {
                    tracing::warn!(%error, attempt, "failed to obtain certificate")
                }
                // A demoted node first asks its own manager, which is stopping. The renewer logs an
                // error if all attempts fail.
                Err(error) => tracing::info!(%error, attempt, "retrying certificate request"),
            }

            if is_new_node {
                tokio::time::sleep(JOIN_RETRY_DELAY).await;
            }
            // The first attempt may have failed on the local manager, so retry on the others.
            result = self.attempt(Scope::Remote).await;
        }
        result
    }

    async fn attempt(&mut self, scope: Scope) -> Result<Vec<u8>, JoinError> {
        let (address, channel) = connect_any(self.managers, scope, &self.transport).await?;
        if let Some(node_id) = &self.assigned_node_id {
            return self.wait_until_issued(node_id, address, channel).await;
        }

        let mut request = IssueNodeCertificateRequest {
            csr: self.csr.clone(),
            ..Default::default()
        };
        if let JoinCredential::Token {
            token,
            availability,
        } = self.credential
        {
            request.token = token.clone();
            request.availability = *availability;
        }

        let node_id = NodeCaClient::new(channel.clone())
            .issue_node_certificate(ca_request(request, self.credential.epoch()))
            .await
            .map_err(|status| {
                self.managers.record_failure(&address);
                call_error(&address, "IssueNodeCertificate", status)
            })?
            .into_inner()
            .node_id;
        self.managers.record_success(&address);

        // A token request creates a node. Remember it, so that a retry only polls and creates no
        // second one.
        if let JoinCredential::Token { .. } = self.credential {
            self.assigned_node_id = Some(node_id.clone());
        }
        self.wait_until_issued(&node_id, address, channel).await
    }

    async fn wait_until_issued(
        &self,
        node_id: &str,
        mut address: Address,
        mut channel: Channel,
    ) -> Result<Vec<u8>, JoinError> {
        let mut polls = 0;
        loop {
            tokio::time::sleep(POLL_BACKOFF.delay(polls)).await;
            polls += 1;

            let request = NodeCertificateStatusRequest {
                node_id: node_id.to_owned(),
            };
            let response = NodeCaClient::new(channel.clone())
                .node_certificate_status(ca_request(request, self.credential.epoch()))
                .await;

            match response {
                Ok(response) => {
                    if let Some(pem) = self.issued_certificate(response.into_inner())? {
                        return Ok(pem);
                    }
                }
                // The CA holds the call open while the request is pending, so it may time out.
                Err(status) if is_timeout(&status) => {}
                // The node was removed.
                Err(status) if status.code() == Code::NotFound => {
                    return Err(call_error(&address, "NodeCertificateStatus", status));
                }
                Err(status) => {
                    tracing::debug!(node_id, error = status.message(), "trying another manager");
                    (address, channel) =
                        connect_any(self.managers, Scope::Remote, &self.transport).await?;
                }
            }
        }
    }

    /// Returns the certificate if it was issued for this CSR, or `None` if it is still pending.
    fn issued_certificate(
        &self,
        response: NodeCertificateStatusResponse,
    ) -> Result<Option<Vec<u8>>, JoinError> {
        let status = response.status.unwrap_or_default();
        let certificate = response.certificate.ok_or(JoinError::NoCertificate)?;
        if certificate.csr != self.csr {
            return Ok(None);
        }

        match status.state() {
            State::Issued | State::Rotate if certificate.certificate.is_empty() => {
                Err(JoinError::NoCertificate)
            }
            State::Issued | State::Rotate => Ok(Some(certificate.certificate)),
            State::Failed => Err(JoinError::IssuanceFailed(status.err)),
            _ => Ok(None),
        }
    }
}

/// Fetches the managers' KEK, authenticating with the new certificate. This precedes saving the new
/// key, so that an autolocked manager never writes its key file unencrypted.
async fn fetch_kek(
    managers: &dyn Managers,
    root: &RootCa,
    cert_and_key: &CertAndKey,
    epoch: Option<u64>,
    clock: &Clock,
) -> Result<Kek, JoinError> {
    let chain = pem::blocks(&cert_and_key.certificate_pem)
        .map(|block| CertificateDer::from(block.der.to_vec()))
        .collect();
    let key = PrivateKeyDer::Pkcs8(cert_and_key.key.to_pkcs8()?.der().to_vec().into());
    let config = tls::fixed_client_config(root, chain, key, clock)?;
    let transport = TransportSecurity::Tls(Arc::new(config), PeerName::Ca);

    let fetch = || async {
        let (address, channel) = connect_any(managers, Scope::Any, &transport).await?;
        match request_kek(channel, epoch, RPC_TIMEOUT).await {
            // The manager does not support autolock.
            Err(status) if status.code() == Code::Unimplemented => Ok(Kek::default()),
            response => response.map_err(|status| call_error(&address, "GetUnlockKey", status)),
        }
    };

    // One failure is routine: a node that is being demoted may ask its own manager as that stops.
    // If all attempts fail, the caller reports the error.
    fetch
        .retry(RETRY)
        .notify(|error, _| tracing::info!(%error, "retrying request for the unlock key"))
        .await
}

/// Asks a manager for the cluster's unlock key. The result is empty if autolock is off.
pub(crate) async fn request_kek(
    channel: Channel,
    epoch: Option<u64>,
    timeout: Duration,
) -> Result<Kek, Status> {
    let mut request = epoch::request(GetUnlockKeyRequest {}, epoch);
    request.set_timeout(timeout);
    let response = CaClient::new(channel).get_unlock_key(request).await?;

    let response = response.into_inner();
    let key = Zeroizing::new(response.unlock_key);
    let version = response.version.map_or(0, |version| version.index);
    Ok(Kek::new(&key, version))
}

fn ca_request<T>(message: T, epoch: Option<u64>) -> Request<T> {
    let mut request = epoch::request(message, epoch);
    request.set_timeout(RPC_TIMEOUT);
    request
}

/// Returns whether a deadline expired. tonic reports a client-side timeout as `CANCELLED`.
fn is_timeout(status: &Status) -> bool {
    matches!(status.code(), Code::DeadlineExceeded)
        || (status.code() == Code::Cancelled && status.message().contains("Timeout expired"))
}

fn call_error(address: &Address, call: &'static str, status: Status) -> JoinError {
    JoinError::Call {
        address: address.clone(),
        call,
        status: Box::new(status),
    }
}

/// The stages of joining as a manager, in order. They appear in progress logs and errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum_macros::Display)]
#[strum(serialize_all = "lowercase")]
pub enum JoinStage {
    /// Downloading the root certificates.
    #[strum(serialize = "CA")]
    Ca,
    /// Requesting a certificate with the join token.
    Certificate,
    /// Asking the leader to add the node to the raft group.
    #[strum(serialize = "raft join")]
    RaftJoin,
    /// Receiving the replicated state.
    Snapshot,
    /// Waiting for the leader to register the node as a ready manager.
    Promotion,
}

impl JoinStage {
    /// Logs the start of this stage and triggers its failpoint, such as `join::Snapshot`.
    pub fn begin(self) {
        let waits_for = match self {
            JoinStage::Ca => "the cluster's root certificates",
            JoinStage::Certificate => "a certificate",
            JoinStage::RaftJoin => "the leader to add this manager to the raft group",
            JoinStage::Snapshot => "the replicated state",
            JoinStage::Promotion => "the leader to register this manager",
        };
        tracing::info!("joining, stage {self}: waiting for {waits_for}");
        fail::fail_point!(&format!("join::{self:?}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::testutil::TestCluster;
    use crate::identity::testutil::scripted_ca::{Script, ScriptedCa, UNLOCK_KEY, status_response};

    fn token() -> JoinCredential {
        JoinCredential::Token {
            token: "token".into(),
            availability: 0,
        }
    }

    async fn join(cluster: &TestCluster, ca: &ScriptedCa) -> Result<IssuedCertificate, JoinError> {
        obtain_certificate(&ca.address, &cluster.root, &token(), &Clock::system()).await
    }

    #[tokio::test(start_paused = true)]
    async fn certificate_must_be_from_the_root_and_for_the_new_key() {
        let (cluster, foreign) = (TestCluster::new(), TestCluster::new());
        let issued_by = |ca: &TestCluster| ca.cert_and_key("node", Role::Manager).certificate_pem;

        for (certificate, expected) in [
            (issued_by(&cluster), "does not match the node key"),
            (issued_by(&foreign), "signed by unknown authority"),
            (b"garbage".to_vec(), "Failed to decode certificate"),
        ] {
            let ca = ScriptedCa::start(Script {
                certificate: Some(certificate),
                ..Script::new(&cluster, Role::Manager)
            });
            let error = join(&cluster, &ca).await.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn manager_goes_without_an_unlock_key_only_if_autolock_is_unsupported() {
        let cluster = TestCluster::new();
        let (locked, unlocked) = (Some(Kek::new(UNLOCK_KEY, 1)), Some(Kek::default()));

        // `None` expects the join to fail.
        for (row, role, unlock_key, expected) in [
            ("manager", Role::Manager, Ok(UNLOCK_KEY), &locked),
            ("worker", Role::Worker, Ok(UNLOCK_KEY), &unlocked),
            (
                "unsupported",
                Role::Manager,
                Err(Code::Unimplemented),
                &unlocked,
            ),
            ("unavailable", Role::Manager, Err(Code::Unavailable), &None),
        ] {
            let ca = ScriptedCa::start(Script {
                unlock_key,
                ..Script::new(&cluster, role)
            });
            let kek = join(&cluster, &ca).await.ok().map(|issued| issued.kek);
            assert_eq!(&kek, expected, "{row}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn member_names_its_epoch_in_every_call() {
        let cluster = TestCluster::new();
        let node = cluster.node("node", Role::Manager);
        node.security.set_epoch(Some(7));
        let ca = ScriptedCa::start(Script::new(&cluster, Role::Manager));

        let credential = JoinCredential::Certificate(node.security.clone());
        obtain_certificate(&ca.address, &cluster.root, &credential, &Clock::system())
            .await
            .unwrap();
        fetch_current_root(&ca.address, &node.security)
            .await
            .unwrap();

        let calls = ["issue", "status", "unlock key", "root"];
        assert_eq!(ca.calls(), calls.map(|call| format!("{call} in epoch 7")));
    }

    #[tokio::test(start_paused = true)]
    async fn refused_renewal_is_not_repeated() {
        let cluster = TestCluster::new();
        let node = cluster.node("node", Role::Worker);
        let ca = ScriptedCa::start(Script {
            state: State::Failed,
            ..Script::new(&cluster, Role::Worker)
        });

        let credential = JoinCredential::Certificate(node.security.clone());
        let result =
            obtain_certificate(&ca.address, &cluster.root, &credential, &Clock::system()).await;
        assert!(matches!(result, Err(JoinError::IssuanceFailed(_))));
        assert_eq!(ca.calls(), ["issue", "status"]);
    }

    #[test]
    fn only_a_finished_answer_to_the_own_request_is_taken() {
        let request = CertificateRequest {
            managers: &Address::tcp("manager"),
            transport: TransportSecurity::Plain,
            credential: &token(),
            csr: b"own".to_vec(),
            assigned_node_id: None,
        };

        for (state, csr, certificate, expected) in [
            (State::Issued, "own", "pem", "taken"),
            (State::Rotate, "own", "pem", "taken"),
            (State::Pending, "own", "pem", "pending"),
            (State::Issued, "earlier", "pem", "pending"),
            (State::Failed, "earlier", "pem", "pending"),
            (State::Issued, "own", "", "error"),
            (State::Failed, "own", "pem", "error"),
        ] {
            let response = status_response(state, csr.as_bytes(), certificate.as_bytes());
            let outcome = match request.issued_certificate(response) {
                Ok(Some(_)) => "taken",
                Ok(None) => "pending",
                Err(_) => "error",
            };
            assert_eq!(outcome, expected, "{state:?}, {csr}, {certificate:?}");
        }
    }

    #[test]
    fn refusal_is_permanent_and_an_outage_is_not() {
        let call = |code| call_error(&Address::tcp("manager"), "call", Status::new(code, ""));
        let (expected, actual) = ([0; 32], [1; 32]);
        for (error, is_permanent) in [
            (JoinError::Fingerprint { expected, actual }, true),
            (JoinError::Root(RootCaError::NoRoots), true),
            (JoinError::IssuanceFailed(String::new()), true),
            (call(Code::InvalidArgument), true),
            (call(Code::NotFound), true),
            (call(Code::Unavailable), false),
            (JoinError::NoManager, false),
        ] {
            assert_eq!(error.is_permanent(), is_permanent, "{error:?}");
        }
    }
}
