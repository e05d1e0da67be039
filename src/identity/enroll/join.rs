//! The joining side of the certificate authority: downloading the root, obtaining a certificate.
//!
//! A node that has nothing but a token downloads the root certificates over an unverified connection
//! and compares them with the digest in the token; then it asks for a certificate with the token, over
//! a verified connection, and waits until it is issued. A node with a certificate renews it the same
//! way, showing the old one instead of a token.
//!
//! Every wait here is bounded; the whole ends when the caller drops it. A request that the manager
//! declares failed ends with the manager's reason.
//!
//! The stages in which a node gets into a cluster as a manager. Whoever waits or fails says in which one.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use rand::Rng;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use zeroize::Zeroizing;

use super::token::{Digest, sha256};
use crate::api::roles::Role;
use crate::api::types::ca_client::CaClient;
use crate::api::types::issuance_status::State;
use crate::api::types::node_ca_client::NodeCaClient;
use crate::api::types::{
    GetRootCaCertificateRequest, GetUnlockKeyRequest, IssueNodeCertificateRequest,
    NodeCertificateStatusRequest, NodeCertificateStatusResponse,
};
use crate::identity::clock::Clock;
use crate::identity::keys::key_file::{Kek, KeyFileError, NodePair};
use crate::identity::pki::cert::{CertError, Certificate};
use crate::identity::pki::issue::{self, IssueError};
use crate::identity::pki::private_key::{KeyError, PrivateKey};
use crate::identity::pki::root_ca::{RootCa, RootCaError};
use crate::identity::tls::connect::{self, Address, ConnectError, PeerName, Protection};
use crate::identity::tls::{self, SecurityConfig, TlsError};

/// Longest wait for the answer to one call.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// Attempts at a download or a certificate.
const ATTEMPTS: u32 = 5;
/// Pause between attempts of a node that joins.
pub const JOIN_PAUSE: Duration = Duration::from_secs(2);
/// Polling the status: base, step and limit of the random wait.
const POLL: Backoff = Backoff {
    base: Duration::from_secs(1),
    factor: Duration::from_secs(1),
    max: Duration::from_secs(30),
};

/// Why a node did not get its root or certificate.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("no manager is known that could be asked for a certificate")]
    NoManager,
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("{address} refused the call {call}: {status}", status = .status.message())]
    Call {
        address: Address,
        call: &'static str,
        status: Box<Status>,
    },
    #[error(
        "remote CA does not match fingerprint. Expected: {}, the manager has {}; the token is of another \
         cluster, or was replaced", HEXLOWER.encode(.expected), HEXLOWER.encode(.found)
    )]
    Fingerprint { expected: Digest, found: Digest },
    #[error("the root certificates that were downloaded cannot be used: {0}")]
    Root(#[from] RootCaError),
    #[error("no certificate in CertificateStatus response")]
    NoCertificate,
    #[error("the manager did not issue a certificate: {0}")]
    Failed(String),
    #[error("the certificate that was issued cannot be used: {0}")]
    Certificate(CertError),
    /// The managers sign with a root that this node has not heard of.
    #[error(
        "the certificate that was issued cannot be used: {error}", error = CertError::UnknownAuthority
    )]
    UnknownAuthority {
        /// Of the certificate.
        role: Role,
    },
    #[error("the certificate that was issued is not for the key of this node")]
    ForeignKey,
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
    /// Whether a joining node would fare the same at every further attempt: one side does not trust the other, or
    /// a clock is wrong.
    fn is_final(&self) -> bool {
        match self {
            JoinError::Fingerprint { .. } | JoinError::Root(_) | JoinError::Failed(_) => true,
            JoinError::Connect(error) => error.is_untrusted(),
            // The token is wrong or has ended, or the node was removed before it had a certificate.
            JoinError::Call { status, .. } => {
                matches!(status.code(), Code::InvalidArgument | Code::NotFound)
            }
            _ => false,
        }
    }
}

/// Where managers can be found. Implemented by what keeps the node's list of managers.
pub trait Managers: Send + Sync {
    /// A manager to ask next; with `remote_only` never this node's own. `None` if none is known.
    fn pick(&self, remote_only: bool) -> Option<Address>;
    /// Tells how it went, so that bad managers are picked less often.
    fn observe(&self, address: &Address, good: bool);
}

/// A single manager, as named on the command line.
impl Managers for Address {
    fn pick(&self, _remote_only: bool) -> Option<Address> {
        Some(self.clone())
    }

    fn observe(&self, _address: &Address, _good: bool) {}
}

/// A growing random wait: with n failures, anything below min(max, base + factor * 2^(n-1)).
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    pub base: Duration,
    pub factor: Duration,
    pub max: Duration,
}

impl Backoff {
    /// The wait after this many consecutive failures; none after none.
    pub fn wait(&self, failures: u32) -> Duration {
        if failures == 0 {
            return Duration::ZERO;
        }
        let doubled = self.factor.saturating_mul(1 << (failures - 1).min(20));
        let limit = self.base.saturating_add(doubled).min(self.max);
        limit.mul_f64(rand::rng().random_range(0.0..1.0))
    }
}

/// Downloads the trusted roots from a manager. Without a digest the first answer is trusted.
pub async fn download_root(
    managers: &dyn Managers,
    digest: Option<&Digest>,
    clock: &Clock,
) -> Result<RootCa, JoinError> {
    let mut attempt = 1;
    loop {
        match download_root_once(managers, digest, clock).await {
            Ok(root) => return Ok(root),
            Err(error) if attempt >= ATTEMPTS || error.is_final() => return Err(error),
            Err(error) => tracing::warn!(%error, attempt, "downloading the root CA failed"),
        }
        attempt += 1;
        tokio::time::sleep(JOIN_PAUSE).await;
    }
}

async fn download_root_once(
    managers: &dyn Managers,
    digest: Option<&Digest>,
    clock: &Clock,
) -> Result<RootCa, JoinError> {
    let address = managers.pick(true).ok_or(JoinError::NoManager)?;
    let protection = Protection::unverified(clock)?;
    let channel = connect::connect(&address, protection).await;
    let channel = channel.inspect_err(|_| managers.observe(&address, false))?;
    let roots = ask_for_root(&address, channel).await?;
    let found = sha256(&roots);
    if let Some(expected) = digest.copied()
        && found != expected
    {
        return Err(JoinError::Fingerprint { expected, found });
    }
    Ok(RootCa::trusting(&roots, clock.now())?)
}

/// By what a node proves that it may have a certificate.
#[derive(Clone)]
pub enum JoinCredential {
    /// A new node.
    Token {
        token: String,
        /// Availability that the new node asks for, as the API's enum value.
        availability: i32,
    },
    /// A member, with its present certificate.
    Member(Arc<SecurityConfig>),
}

/// A certificate that was issued, and the key-encryption key that goes with its role.
#[derive(Debug)]
pub struct Obtained {
    pub pair: NodePair,
    /// The role in the certificate.
    pub role: Role,
    pub kek: Kek,
}

/// Obtains a certificate from the managers. Nothing is written.
pub async fn obtain_certificate(
    managers: &dyn Managers,
    root: &RootCa,
    applicant: &JoinCredential,
    clock: &Clock,
) -> Result<Obtained, JoinError> {
    let key = PrivateKey::generate()?;
    let csr = issue::signing_request(&key)?;
    let certificate_pem = request_certificate(managers, root, applicant, &csr, clock).await?;
    let verified = root
        .verify(&certificate_pem, clock.now(), false)
        .map_err(|error| refusal(error, &certificate_pem))?;
    let leaf = verified.leaf().ok_or(JoinError::NoCertificate)?;
    if !leaf.matches_key(&key.public_key_info()?) {
        return Err(JoinError::ForeignKey);
    }
    let subject = leaf.node_subject().map_err(JoinError::Certificate)?;
    let pair = NodePair {
        certificate_pem,
        key,
    };
    let kek = match subject.role {
        Some(Role::Manager) => fetch_kek(managers, root, &pair, clock).await?,
        _ => Kek::default(),
    };
    Ok(Obtained {
        pair,
        role: subject.role.unwrap_or(Role::Worker),
        kek,
    })
}

/// Why a certificate cannot be used.
fn refusal(error: CertError, certificate_pem: &[u8]) -> JoinError {
    let bundle = Certificate::parse_bundle(certificate_pem).unwrap_or_default();
    let subject = bundle.first().and_then(|leaf| leaf.node_subject().ok());
    match (error, subject.and_then(|subject| subject.role)) {
        (CertError::UnknownAuthority, Some(role)) => JoinError::UnknownAuthority { role },
        (error, _) => JoinError::Certificate(error),
    }
}

/// The root certificates that the managers have now, over a connection that is verified with those that are
/// known here.
pub async fn present_root(
    managers: &dyn Managers,
    security: &SecurityConfig,
) -> Result<RootCa, JoinError> {
    let address = managers.pick(true).ok_or(JoinError::NoManager)?;
    let channel = connect::connect(&address, Protection::node(security)).await;
    let channel = channel.inspect_err(|_| managers.observe(&address, false))?;
    let roots = ask_for_root(&address, channel).await?;
    Ok(RootCa::trusting(&roots, security.clock().now())?)
}

async fn ask_for_root(address: &Address, channel: Channel) -> Result<Vec<u8>, JoinError> {
    let answer = CaClient::new(channel)
        .get_root_ca_certificate(bounded(GetRootCaCertificateRequest {}))
        .await;
    let answer = answer.map_err(|status| refused(address, "GetRootCACertificate", status))?;
    Ok(answer.into_inner().certificate)
}

async fn request_certificate(
    managers: &dyn Managers,
    root: &RootCa,
    applicant: &JoinCredential,
    csr: &[u8],
    clock: &Clock,
) -> Result<Vec<u8>, JoinError> {
    let is_new = matches!(applicant, JoinCredential::Token { .. });
    // A token makes another node each time it is shown, and may be good for one only.
    let mut admitted = None;
    let mut attempt = 1;
    loop {
        // The own manager is asked first; if it cannot help, others are.
        let remote_only = attempt > 1;
        let asked = Asked {
            managers,
            protection: protection_for(root, applicant, clock)?,
            csr,
        };
        match asked.once(applicant, remote_only, &mut admitted).await {
            Ok(certificate) => return Ok(certificate),
            Err(error @ JoinError::Failed(_)) => return Err(error),
            Err(error) if attempt >= ATTEMPTS || (is_new && error.is_final()) => return Err(error),
            Err(error) => tracing::warn!(%error, attempt, "obtaining a certificate failed"),
        }
        attempt += 1;
        if let JoinCredential::Token { .. } = applicant {
            tokio::time::sleep(JOIN_PAUSE).await;
        }
    }
}

fn protection_for(
    root: &RootCa,
    applicant: &JoinCredential,
    clock: &Clock,
) -> Result<Protection, JoinError> {
    Ok(match applicant {
        JoinCredential::Member(security) => Protection::node(security),
        JoinCredential::Token { .. } => {
            let config = tls::anonymous_client_config(root, clock)?;
            Protection::Tls(Arc::new(config), PeerName::Ca)
        }
    })
}

/// One request on its way: who can be asked, how, and for what.
struct Asked<'a> {
    managers: &'a dyn Managers,
    protection: Protection,
    csr: &'a [u8],
}

impl Asked<'_> {
    async fn connect(&self, remote_only: bool) -> Result<(Address, Channel), JoinError> {
        let address = self
            .managers
            .pick(remote_only)
            .ok_or(JoinError::NoManager)?;
        let protection = match &address {
            // The own control socket knows who is asking.
            Address::Unix(_) => Protection::Plain,
            Address::Tcp(_) => self.protection.clone(),
        };
        match connect::connect(&address, protection).await {
            Ok(channel) => Ok((address, channel)),
            Err(error) => {
                self.managers.observe(&address, false);
                Err(error.into())
            }
        }
    }

    /// `admitted` has the ID of a new node as soon as it has one; nothing is asked for a second time then.
    async fn once(
        &self,
        applicant: &JoinCredential,
        remote_only: bool,
        admitted: &mut Option<String>,
    ) -> Result<Vec<u8>, JoinError> {
        let (address, channel) = self.connect(remote_only).await?;
        if let Some(node_id) = admitted {
            return self.wait_until_issued(node_id, address, channel).await;
        }
        let (token, availability) = match applicant {
            JoinCredential::Token {
                token,
                availability,
            } => (token.clone(), *availability),
            JoinCredential::Member(_) => (String::new(), 0),
        };
        let request = IssueNodeCertificateRequest {
            csr: self.csr.to_vec(),
            token,
            availability,
            ..Default::default()
        };
        let node_id = NodeCaClient::new(channel.clone())
            .issue_node_certificate(bounded(request))
            .await
            .map_err(|status| {
                self.managers.observe(&address, false);
                refused(&address, "IssueNodeCertificate", status)
            })?
            .into_inner()
            .node_id;
        self.managers.observe(&address, true);
        if let JoinCredential::Token { .. } = applicant {
            *admitted = Some(node_id.clone());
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
            tokio::time::sleep(POLL.wait(polls)).await;
            polls += 1;
            let request = bounded(NodeCertificateStatusRequest {
                node_id: node_id.to_owned(),
            });
            let answer = NodeCaClient::new(channel.clone())
                .node_certificate_status(request)
                .await;
            match answer {
                Ok(answer) => {
                    if let Some(issued) = self.judge(answer.into_inner())? {
                        return Ok(issued);
                    }
                }
                // Our own limit on a call that waits for the state to change.
                Err(status) if is_timeout(&status) => {}
                // It was removed, and will not come back.
                Err(status) if status.code() == Code::NotFound => {
                    return Err(refused(&address, "NodeCertificateStatus", status));
                }
                Err(status) => {
                    tracing::debug!(node_id, error = status.message(), "asking another manager");
                    (address, channel) = self.connect(true).await?;
                }
            }
        }
    }

    /// The certificate, if the answer is about our request and has one; an error if it failed.
    fn judge(&self, answer: NodeCertificateStatusResponse) -> Result<Option<Vec<u8>>, JoinError> {
        let status = answer.status.unwrap_or_default();
        let certificate = answer.certificate.ok_or(JoinError::NoCertificate)?;
        if certificate.csr != self.csr {
            return Ok(None);
        }
        match status.state() {
            State::Issued | State::Rotate if certificate.certificate.is_empty() => {
                Err(JoinError::NoCertificate)
            }
            State::Issued | State::Rotate => Ok(Some(certificate.certificate)),
            State::Failed => Err(JoinError::Failed(status.err)),
            _ => Ok(None),
        }
    }
}

/// Asks for the key-encryption key of managers with the new certificate, so that the key file of a
/// manager of a locked cluster is never written in clear.
async fn fetch_kek(
    managers: &dyn Managers,
    root: &RootCa,
    pair: &NodePair,
    clock: &Clock,
) -> Result<Kek, JoinError> {
    let mut attempt = 1;
    loop {
        match fetch_kek_once(managers, root, pair, clock).await {
            Ok(kek) => return Ok(kek),
            Err(error) if attempt >= ATTEMPTS => return Err(error),
            Err(error) => tracing::warn!(%error, attempt, "asking for the unlock key failed"),
        }
        attempt += 1;
        tokio::time::sleep(JOIN_PAUSE).await;
    }
}

async fn fetch_kek_once(
    managers: &dyn Managers,
    root: &RootCa,
    pair: &NodePair,
    clock: &Clock,
) -> Result<Kek, JoinError> {
    let address = managers.pick(false).ok_or(JoinError::NoManager)?;
    let protection = match &address {
        Address::Unix(_) => Protection::Plain,
        Address::Tcp(_) => {
            let chain = crate::identity::pki::pem::blocks(&pair.certificate_pem)
                .map(|block| CertificateDer::from(block.der.to_vec()))
                .collect();
            let key = PrivateKeyDer::Pkcs8(pair.key.to_pkcs8()?.der().to_vec().into());
            let config = tls::client_config_with(root, chain, key, clock)?;
            Protection::Tls(Arc::new(config), PeerName::Ca)
        }
    };
    let channel = connect::connect(&address, protection).await;
    let channel = channel.inspect_err(|_| managers.observe(&address, false))?;
    match ask_kek(channel, RPC_TIMEOUT).await {
        Err(status) if status.code() == Code::Unimplemented => Ok(Kek::default()),
        answer => answer.map_err(|status| refused(&address, "GetUnlockKey", status)),
    }
}

/// The key over the key files of managers, from the manager at the other end. Waits for the answer as long as
/// given.
pub async fn ask_kek(channel: Channel, patience: Duration) -> Result<Kek, Status> {
    let mut request = Request::new(GetUnlockKeyRequest {});
    request.set_timeout(patience);
    let answer = CaClient::new(channel).get_unlock_key(request).await?;
    let answer = answer.into_inner();
    let key = Zeroizing::new(answer.unlock_key);
    let version = answer.version.map_or(0, |version| version.index);
    Ok(Kek::new(&key, version))
}

fn bounded<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(RPC_TIMEOUT);
    request
}

/// Whether a call ended because of its deadline: ours (reported as cancelled) or the server's.
fn is_timeout(status: &Status) -> bool {
    matches!(status.code(), Code::DeadlineExceeded)
        || (status.code() == Code::Cancelled && status.message().contains("Timeout expired"))
}

fn refused(address: &Address, call: &'static str, status: Status) -> JoinError {
    JoinError::Call {
        address: address.clone(),
        call,
        status: Box::new(status),
    }
}

/// One stage; they come in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinStage {
    /// The root certificates of the cluster are downloaded.
    Ca,
    /// A certificate is asked for with the join token.
    Certificate,
    /// The leader is asked to let the node into the raft group.
    RaftJoin,
    /// The state of the group comes in.
    Snapshot,
    /// The leader counts the node as a manager that is ready.
    Promotion,
}

impl JoinStage {
    const fn name(self) -> &'static str {
        match self {
            JoinStage::Ca => "CA",
            JoinStage::Certificate => "certificate",
            JoinStage::RaftJoin => "raft join",
            JoinStage::Snapshot => "snapshot",
            JoinStage::Promotion => "promotion",
        }
    }

    /// Says that this stage begins.
    pub fn begin(self) {
        let waits_for = match self {
            JoinStage::Ca => "the root certificates of the cluster",
            JoinStage::Certificate => "a certificate",
            JoinStage::RaftJoin => "the leader to let this manager into the raft group",
            JoinStage::Snapshot => "the state of the group",
            JoinStage::Promotion => "the leader to register this manager",
        };
        tracing::info!("joining, stage {self}: waiting for {waits_for}");
        fail::fail_point!(&format!("join::{self:?}"));
    }
}

impl fmt::Display for JoinStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
