//! Mutual TLS with credentials that can be replaced at runtime.
//!
//! The trusted roots and the node certificate are swapped atomically. The rustls configurations
//! look them up on each handshake, so they never need rebuilding; established connections are
//! unaffected.
//!
//! Nodes use TLS 1.2 or 1.3 with ALPN `h2`. Session resumption is disabled because it would
//! skip verification against the current roots. Client certificates are optional but verified if
//! present. The server does not list the CAs that it accepts, because a Go client withholds its
//! certificate if the issuer is not on that list.

pub mod connect;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{
    ClientHello, NoServerSessionStorage, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::{
    ClientConfig, ConfigBuilder, DigitallySignedStruct, DistinguishedName, ServerConfig,
    SignatureScheme, WantsVerifier,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio::sync::watch;

use super::clock::Clock;
use super::files::{self, FileError};
use super::keys::ca_key::CaPassphrases;
use super::keys::key_file::{CertAndKey, Kek, KeyFile, KeyFileError};
use super::pki::cert::{CertError, Certificate, Expiry, Roots, Subject, VerifiedChain};
use super::pki::pem;
use super::pki::private_key::{KeyForm, PrivateKey};
use super::pki::root_ca::RootCa;
use crate::api::roles::Role;
use crate::api::types::{NodeRole, NodeTlsInfo};
use crate::storage::dir::cached::Repairs;

/// The only protocol spoken over TLS between nodes: HTTP/2.
pub(crate) const ALPN: &[u8] = b"h2";
/// HTTP/2 on a connection that carries only raft messages. A manager offers it beside [`ALPN`],
/// which a Docker Engine selects.
pub(crate) const RAFT_ALPN: &[u8] = b"swarm-raft";
const EXTERNAL_CA_ALPN: &[u8] = b"http/1.1";

/// An error building a TLS configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot configure TLS: {0}")]
pub struct TlsError(String);

fn config_error(error: impl std::fmt::Display) -> TlsError {
    TlsError(error.to_string())
}

/// Returns the algorithms of every TLS connection.
///
/// The key exchanges are rustls's defaults, from aws-lc-rs. The first is the post-quantum hybrid
/// X25519MLKEM768 (draft-ietf-tls-ecdhe-mlkem), so that traffic which is recorded today cannot be
/// opened by a quantum computer later. A peer that lacks the hybrid gets a classical exchange.
/// Signatures and ciphers are ring's.
#[expect(
    deprecated,
    reason = "ring's provider is deprecated for its key exchanges, which are replaced here"
)]
pub fn crypto_provider() -> CryptoProvider {
    CryptoProvider {
        kx_groups: rustls::crypto::aws_lc_rs::DEFAULT_KX_GROUPS.to_vec(),
        ..rustls::crypto::ring::default_provider()
    }
}

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(crypto_provider()));

/// Implements the handshake signature checks, which are the same for every certificate verifier.
macro_rules! signature_verification {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            let algorithms = &PROVIDER.signature_verification_algorithms;
            rustls::crypto::verify_tls12_signature(message, cert, dss, algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            let algorithms = &PROVIDER.signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            PROVIDER
                .signature_verification_algorithms
                .supported_schemes()
        }
    };
}

/// A rustls resolver and verifier that delegates to the current credentials.
#[derive(Debug)]
struct CurrentCredentials(ArcSwap<Credentials>);

impl ResolvesServerCert for CurrentCredentials {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.load().key.clone())
    }
}

impl ResolvesClientCert for CurrentCredentials {
    fn resolve(
        &self,
        _root_hint_subjects: &[&[u8]],
        _schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(self.0.load().key.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for CurrentCredentials {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let client_verifier = self.0.load().client_verifier.clone();
        client_verifier.verify_client_cert(end_entity, intermediates, now)
    }

    signature_verification!();
}

impl ServerCertVerifier for CurrentCredentials {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let server_verifier = self.0.load().server_verifier.clone();
        server_verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp, now)
    }

    signature_verification!();
}

/// A verifier that accepts any certificate but checks possession of its key. Used for local sockets
/// and to download the root CA certificate, which is checked against the join token instead.
#[derive(Debug)]
struct AcceptAnyServer;

impl ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    signature_verification!();
}

/// Builds the server configuration for the remote API and the control socket.
fn server_config(
    current: Arc<CurrentCredentials>,
    clock: &Clock,
) -> Result<ServerConfig, TlsError> {
    let mut config = ServerConfig::builder_with_details(PROVIDER.clone(), Arc::new(clock.clone()))
        .with_safe_default_protocol_versions()
        .map_err(config_error)?
        .with_client_cert_verifier(current.clone())
        .with_cert_resolver(current);

    config.alpn_protocols = vec![RAFT_ALPN.to_vec(), ALPN.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Builds the client configuration of a node that has a certificate.
fn node_client_config(
    current: Arc<CurrentCredentials>,
    clock: &Clock,
) -> Result<ClientConfig, TlsError> {
    let config = client_builder(clock)?
        .dangerous()
        .with_custom_certificate_verifier(current.clone())
        .with_client_cert_resolver(current);
    Ok(with_client_defaults(config))
}

/// Builds a client configuration without a certificate, for a node that is joining.
pub(crate) fn anonymous_client_config(
    root: &RootCa,
    clock: &Clock,
) -> Result<ClientConfig, TlsError> {
    let config = client_builder(clock)?
        .with_root_certificates(root.roots().to_store())
        .with_no_client_auth();
    Ok(with_client_defaults(config))
}

/// Builds a client configuration with a fixed certificate.
pub(crate) fn fixed_client_config(
    root: &RootCa,
    certificates: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    clock: &Clock,
) -> Result<ClientConfig, TlsError> {
    let config = client_builder(clock)?
        .with_root_certificates(root.roots().to_store())
        .with_client_auth_cert(certificates, key)
        .map_err(config_error)?;
    Ok(with_client_defaults(config))
}

/// Builds a client configuration without server verification or a certificate.
pub(crate) fn unverified_client_config(clock: &Clock) -> Result<ClientConfig, TlsError> {
    let config = client_builder(clock)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyServer))
        .with_no_client_auth();
    Ok(with_client_defaults(config))
}

fn client_builder(clock: &Clock) -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, TlsError> {
    ClientConfig::builder_with_details(PROVIDER.clone(), Arc::new(clock.clone()))
        .with_safe_default_protocol_versions()
        .map_err(config_error)
}

fn with_client_defaults(mut config: ClientConfig) -> ClientConfig {
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    config
}

/// Name of the trusted bundle in a state directory's `certificates/`.
const ROOT_FILE_NAME: &str = "swarm-root-ca.crt";

/// An error loading or replacing credentials.
#[derive(Debug, thiserror::Error)]
pub enum SecurityError {
    #[error("no valid certificates found for TLS configuration: {0}")]
    Certificate(CertError),
    #[error("new root CA does not match existing TLS credentials: {0}")]
    RootMismatch(CertError),
    #[error(transparent)]
    Subject(CertError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    KeyFile(#[from] KeyFileError),
    #[error(transparent)]
    File(#[from] FileError),
}

/// An immutable snapshot of the trusted roots and the node certificate.
#[derive(Debug)]
pub struct Credentials {
    root: Arc<RootCa>,
    /// The node certificate and its intermediates, verified against `root`.
    node_chain: VerifiedChain,
    subject: Subject,
    key: Arc<CertifiedKey>,
    client_verifier: Arc<dyn ClientCertVerifier>,
    server_verifier: Arc<WebPkiServerVerifier>,
}

impl Credentials {
    /// Verifies a certificate against `root`, and prepares it and its key for TLS.
    fn new(
        root: Arc<RootCa>,
        pair: &CertAndKey,
        clock: &Clock,
        expiry: Expiry,
    ) -> Result<Credentials, SecurityError> {
        let node_chain = root
            .verify_with(&pair.certificate_pem, clock.now(), expiry)
            .map_err(SecurityError::Certificate)?;

        let bundle = node_chain.bundle.iter();
        let chain = bundle.map(|certificate| certificate.der.clone().into());
        let key = CertifiedKey::from_der(chain.collect(), to_rustls_key(&pair.key), &PROVIDER)
            .map_err(config_error)?;
        Credentials::from_verified(root, node_chain, Arc::new(key))
    }

    /// Builds credentials that trust the roots, and also any intermediate in `node_chain` that the
    /// roots certify.
    ///
    /// Such an intermediate is the cross-signed new root during a rotation. Trusting it lets a node
    /// that missed the end of the rotation, and so has only the old root, verify peers that no
    /// longer send the intermediate.
    fn from_verified(
        root: Arc<RootCa>,
        node_chain: VerifiedChain,
        key: Arc<CertifiedKey>,
    ) -> Result<Credentials, SecurityError> {
        let authorities = node_chain.intermediates();
        let cross_signed = authorities
            .iter()
            .filter(|authority| authority.is_ca && root.roots().trusts_ca(authority, authorities));
        let trusted = root.roots().certificates().iter().chain(cross_signed);
        let trusted = Roots::new(trusted.cloned().collect()).map_err(config_error)?;

        let store = Arc::new(trusted.to_store());
        let client = WebPkiClientVerifier::builder_with_provider(store.clone(), PROVIDER.clone())
            .allow_unauthenticated()
            .clear_root_hint_subjects();
        let server = WebPkiServerVerifier::builder_with_provider(store, PROVIDER.clone());

        let subject = node_chain.leaf().node_subject();
        Ok(Credentials {
            root,
            node_chain,
            subject: subject.map_err(SecurityError::Subject)?,
            key,
            client_verifier: client.build().map_err(config_error)?,
            server_verifier: server.build().map_err(config_error)?,
        })
    }

    /// Returns the trusted roots, with the CA's signing key if this node has it.
    pub fn root(&self) -> &Arc<RootCa> {
        &self.root
    }

    pub fn node_id(&self) -> &str {
        &self.subject.node_id
    }

    /// Returns the cluster ID, which the certificate stores as its organization.
    pub fn cluster_id(&self) -> &str {
        &self.subject.organization
    }

    /// Returns the certificate's role. An unknown OU counts as a worker.
    pub fn role(&self) -> Role {
        self.subject.role.unwrap_or(Role::Worker)
    }

    /// Returns the role as the protobuf enum.
    pub(crate) fn node_role(&self) -> NodeRole {
        match self.role() {
            Role::Worker => NodeRole::Worker,
            Role::Manager => NodeRole::Manager,
        }
    }

    /// Appends the current certificate's intermediates to a renewed PEM certificate that has the
    /// same issuer but no intermediates. A node that missed the end of a root rotation trusts only
    /// the old root, and needs the cross-signed intermediate to verify this node.
    pub(crate) fn with_intermediates(&self, renewed_pem: &[u8]) -> Vec<u8> {
        let mut bundle = pem::normalize_bundle(renewed_pem);
        if let Ok([leaf]) = Certificate::parse_bundle(&bundle).as_deref()
            && let Some(issuer) = self.node_chain.bundle.get(1)
            && leaf.is_signed_by(issuer)
        {
            let intermediates = self.node_chain.intermediates().iter();
            let ders = intermediates.map(|certificate| certificate.der.as_slice());
            bundle.extend(pem::encode_certificates(ders));
        }
        bundle
    }

    /// Returns `(not_before, not_after)` of the node certificate, in Unix seconds.
    pub(crate) fn validity(&self) -> (i64, i64) {
        let leaf = self.node_chain.leaf();
        (leaf.not_before, leaf.not_after)
    }

    /// Returns the trust root and issuer that the node reports in its description.
    pub(crate) fn tls_info(&self) -> NodeTlsInfo {
        NodeTlsInfo {
            trust_root: self.root.roots_pem().to_vec(),
            cert_issuer_subject: self.node_chain.issuer_subject.clone(),
            cert_issuer_public_key: self.node_chain.issuer_public_key.clone(),
        }
    }
}

fn to_rustls_key(key: &PrivateKey) -> PrivateKeyDer<'static> {
    let der = key.der().to_vec();
    match key.form() {
        KeyForm::Pkcs8 => PrivateKeyDer::Pkcs8(der.into()),
        KeyForm::Sec1 => PrivateKeyDer::Sec1(der.into()),
        KeyForm::Pkcs1 => PrivateKeyDer::Pkcs1(der.into()),
    }
}

/// The credentials of a running node, and the files they come from.
pub struct SecurityConfig {
    current: Arc<CurrentCredentials>,
    /// Serializes replacements of `current`.
    replace_lock: Mutex<()>,
    changes: watch::Sender<Arc<Credentials>>,
    key_file: Arc<KeyFile>,
    clock: Clock,
    ca_passphrases: Arc<CaPassphrases>,
    server: Arc<rustls::ServerConfig>,
    client: Arc<rustls::ClientConfig>,
    epoch: Mutex<Option<u64>>,
}

impl std::fmt::Debug for SecurityConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SecurityConfig")
            .field("subject", &self.current().subject)
            .finish_non_exhaustive()
    }
}

impl SecurityConfig {
    /// Verifies `pair`, which must match the content of `key_file`, against `root`.
    pub fn new(
        key_file: Arc<KeyFile>,
        root: RootCa,
        pair: &CertAndKey,
        clock: Clock,
        expiry: Expiry,
    ) -> Result<SecurityConfig, SecurityError> {
        let initial = Arc::new(Credentials::new(Arc::new(root), pair, &clock, expiry)?);
        let current = Arc::new(CurrentCredentials(ArcSwap::new(initial.clone())));
        Ok(SecurityConfig {
            server: Arc::new(server_config(current.clone(), &clock)?),
            client: Arc::new(node_client_config(current.clone(), &clock)?),
            current,
            replace_lock: Mutex::new(()),
            changes: watch::Sender::new(initial),
            key_file,
            clock,
            ca_passphrases: Arc::default(),
            epoch: Mutex::default(),
        })
    }

    /// Creates a configuration that has no files. Its credentials must not be replaced, because a
    /// replacement writes to disk.
    pub(crate) fn in_memory(root: RootCa, pair: &CertAndKey) -> Result<Self, SecurityError> {
        let key_file = Arc::new(KeyFile::new(Path::new(""), Kek::default()));
        SecurityConfig::new(key_file, root, pair, Clock::system(), Expiry::Enforce)
    }

    /// Sets the passphrases for the CA key in the cluster object.
    pub(crate) fn with_ca_passphrases(self, ca_passphrases: Arc<CaPassphrases>) -> SecurityConfig {
        SecurityConfig {
            ca_passphrases,
            ..self
        }
    }

    /// Returns the passphrases for the CA key in the cluster object.
    pub(crate) fn ca_passphrases(&self) -> &Arc<CaPassphrases> {
        &self.ca_passphrases
    }

    /// Returns the recovery epoch of this node's raft data. Returns `None` if the node has no raft
    /// data; it then accepts managers of any epoch. See [`crate::identity::auth::epoch`].
    pub(crate) fn epoch(&self) -> Option<u64> {
        *self.epoch.lock()
    }

    pub(crate) fn set_epoch(&self, epoch: Option<u64>) {
        *self.epoch.lock() = epoch;
    }

    /// Returns the current credentials.
    pub fn current(&self) -> Arc<Credentials> {
        self.current.0.load_full()
    }

    /// Subscribes to credential changes.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Credentials>> {
        self.changes.subscribe()
    }

    pub(crate) fn key_file(&self) -> &Arc<KeyFile> {
        &self.key_file
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Returns the TLS configuration for accepting connections.
    pub(crate) fn server_config(&self) -> Arc<rustls::ServerConfig> {
        self.server.clone()
    }

    /// Returns the TLS configuration for dialing managers.
    pub(crate) fn client_config(&self) -> Arc<rustls::ClientConfig> {
        self.client.clone()
    }

    /// Builds a client configuration that verifies an external CA's host name against `roots`.
    pub(crate) fn external_ca_client_config(
        &self,
        roots: &Roots,
    ) -> Result<rustls::ClientConfig, TlsError> {
        let config = client_builder(&self.clock)?
            .with_root_certificates(roots.to_store())
            .with_client_cert_resolver(self.current.clone());
        let mut config = with_client_defaults(config);
        config.alpn_protocols = vec![EXTERNAL_CA_ALPN.to_vec()];
        Ok(config)
    }

    /// Persists and switches to new roots. Fails if they do not verify the node certificate.
    pub(crate) fn replace_root(&self, root: RootCa) -> Result<(), SecurityError> {
        let _guard = self.replace_lock.lock();
        let current = self.current();
        let bundle = current.node_chain.bundle.clone();
        let node_chain = root
            .roots()
            .verify_bundle(bundle, self.clock.now(), Expiry::Enforce)
            .map_err(SecurityError::RootMismatch)?;
        let next = Credentials::from_verified(Arc::new(root), node_chain, current.key.clone())?;

        save_root(self.key_file.dir(), next.root.roots_pem())?;
        self.publish(next);
        Ok(())
    }

    /// Returns the root bundle in use, and repairs its file if that differs. Blocks.
    pub(crate) fn repair_root(&self, repairs: &mut Repairs) -> Vec<u8> {
        let _guard = self.replace_lock.lock();
        let roots_pem = self.current().root.roots_pem().to_vec();
        repairs.repair(
            &root_path(self.key_file.dir()),
            &roots_pem,
            files::PUBLIC_FILE_MODE,
        );
        roots_pem
    }

    /// Switches to a new certificate and key, which the caller has already persisted.
    pub(crate) fn replace_certificate(&self, pair: &CertAndKey) -> Result<(), SecurityError> {
        let _guard = self.replace_lock.lock();
        let root = self.current().root.clone();
        let next = Credentials::new(root, pair, &self.clock, Expiry::Enforce)?;
        self.publish(next);
        Ok(())
    }

    fn publish(&self, next: Credentials) {
        let next = Arc::new(next);
        self.current.0.store(next.clone());
        self.changes.send_replace(next);
    }
}

pub fn root_path(dir: &Path) -> PathBuf {
    dir.join(ROOT_FILE_NAME)
}

/// Writes the root bundle verbatim.
pub fn save_root(dir: &Path, roots_pem: &[u8]) -> Result<(), FileError> {
    files::ensure_dir(dir, files::PUBLIC_DIR_MODE)?;
    files::write_atomic(&root_path(dir), roots_pem, files::PUBLIC_FILE_MODE)
}
