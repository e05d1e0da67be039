//! TLS configurations: versions, verification, and credentials that can be replaced while running.
//!
//! Facts of spec 01 section 6 and spec 02 section 8: TLS 1.2 and 1.3, ALPN `h2` always selected, no
//! session resumption (a resumed session would skip the current roots), an empty list of acceptable
//! CA names (a Go client then always sends its certificate), client certificates optional but, if
//! presented, verified.
//!
//! A node's credentials while it runs: trusted roots, own certificate, and their replacement.
//!
//! Root pool and certificate are held together and swapped as one. New TLS handshakes use the new
//! values, existing connections are left alone. The TLS configurations handed
//! out here look up the current credentials at each handshake, so they never need to be rebuilt.

pub mod connect;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::Arc;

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
    ClientConfig, DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio::sync::watch;

use super::clock::Clock;
use super::files::{self, FileError};
use super::keys::ca_key::CaPassphrases;
use super::keys::key_file::{KeyFile, KeyFileError, NodePair};
use super::pki::cert::{CertError, Certificate, Roots, Subject, Verified};
use super::pki::pem;
use super::pki::private_key::{KeyForm, PrivateKey};
use super::pki::root_ca::RootCa;
use crate::api::roles::Role;
use crate::api::types::{NodeRole, NodeTlsInfo};

/// The only protocol spoken over TLS between nodes: HTTP/2.
pub const ALPN: &[u8] = b"h2";
/// What external certificate authorities are spoken to with.
const HTTP1: &[u8] = b"http/1.1";

/// A TLS configuration that could not be made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("TLS cannot be set up: {0}")]
pub struct TlsError(String);

fn broken(error: impl std::fmt::Display) -> TlsError {
    TlsError(error.to_string())
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// What the handshakes of one set of credentials need.
#[derive(Clone, Debug)]
pub struct Handshake {
    key: Arc<CertifiedKey>,
    clients: Arc<dyn ClientCertVerifier>,
    servers: Arc<WebPkiServerVerifier>,
}

impl Handshake {
    /// Prepares a root pool and an own certificate with its key.
    pub fn new(
        root: &RootCa,
        verified: &Verified,
        key: PrivateKeyDer<'static>,
    ) -> Result<Handshake, TlsError> {
        let chain = verified
            .bundle
            .iter()
            .map(|certificate| CertificateDer::from(certificate.der.clone()))
            .collect();
        let key = CertifiedKey::from_der(chain, key, &provider()).map_err(broken)?;
        let (clients, servers) = verifiers(root, verified)?;
        Ok(Handshake {
            key: Arc::new(key),
            clients,
            servers,
        })
    }

    /// The same certificate with another root pool.
    pub fn with_root(&self, root: &RootCa, own: &Verified) -> Result<Handshake, TlsError> {
        let (clients, servers) = verifiers(root, own)?;
        Ok(Handshake {
            key: self.key.clone(),
            clients,
            servers,
        })
    }
}

type Verifiers = (Arc<dyn ClientCertVerifier>, Arc<WebPkiServerVerifier>);

/// Others are trusted if their certificates come from the roots, or from an authority in the own chain that the
/// roots vouch for. The latter is the next root while one replaces another: a node that was away when that ended
/// still knows the old root only, and others no longer show by whom the new one was vouched for.
fn verifiers(root: &RootCa, own: &Verified) -> Result<Verifiers, TlsError> {
    let authorities = own.bundle.get(1..).unwrap_or_default();
    let vouched_for = authorities
        .iter()
        .filter(|authority| authority.is_ca && root.roots().reaches(authority, authorities));
    let trusted = root.roots().certificates().iter().chain(vouched_for);
    let trusted = Roots::new(trusted.cloned().collect()).map_err(broken)?;
    let store = Arc::new(trusted.to_store());
    let clients = WebPkiClientVerifier::builder_with_provider(store.clone(), provider())
        .allow_unauthenticated()
        .clear_root_hint_subjects()
        .build()
        .map_err(broken)?;
    let servers = WebPkiServerVerifier::builder_with_provider(store, provider())
        .build()
        .map_err(broken)?;
    Ok((clients, servers))
}

/// The credentials of this moment, asked at each handshake.
#[derive(Clone, Debug)]
struct Current(Arc<ArcSwap<Credentials>>);

impl Current {
    fn key(&self) -> Arc<CertifiedKey> {
        self.0.load().handshake.key.clone()
    }
}

impl ResolvesServerCert for Current {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.key())
    }
}

impl ResolvesClientCert for Current {
    fn resolve(
        &self,
        _root_hint_subjects: &[&[u8]],
        _schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(self.key())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for Current {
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
        let clients = self.0.load().handshake.clients.clone();
        clients.verify_client_cert(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let clients = self.0.load().handshake.clients.clone();
        clients.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let clients = self.0.load().handshake.clients.clone();
        clients.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.load().handshake.clients.supported_verify_schemes()
    }
}

impl ServerCertVerifier for Current {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let servers = self.0.load().handshake.servers.clone();
        servers.verify_server_cert(end_entity, intermediates, server_name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let servers = self.0.load().handshake.servers.clone();
        servers.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let servers = self.0.load().handshake.servers.clone();
        servers.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.load().handshake.servers.supported_verify_schemes()
    }
}

/// Accepts any server certificate, but still checks that the server holds its key. For the download of
/// the root certificates, whose digest is checked instead, and for local sockets.
#[derive(Debug)]
struct AnyServer(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyServer {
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

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, cert, dss, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, dss, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

/// The server side of a manager, for the remote port and the control socket.
pub(super) fn server_config(
    credentials: Arc<ArcSwap<Credentials>>,
    clock: &Clock,
) -> Result<ServerConfig, TlsError> {
    let current = Arc::new(Current(credentials));
    let mut config = ServerConfig::builder_with_details(provider(), Arc::new(clock.clone()))
        .with_safe_default_protocol_versions()
        .map_err(broken)?
        .with_client_cert_verifier(current.clone())
        .with_cert_resolver(current);
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// The client side of a node with a certificate.
pub(super) fn node_client_config(
    credentials: Arc<ArcSwap<Credentials>>,
    clock: &Clock,
) -> Result<ClientConfig, TlsError> {
    let current = Arc::new(Current(credentials));
    let config = ClientConfig::builder_with_details(provider(), Arc::new(clock.clone()))
        .with_safe_default_protocol_versions()
        .map_err(broken)?
        .dangerous()
        .with_custom_certificate_verifier(current.clone())
        .with_client_cert_resolver(current);
    Ok(finish(config))
}

/// The client side of a manager towards an external certificate authority: own certificate of that moment,
/// servers verified against these roots and the name that is dialled.
pub(super) fn outside_client_config(
    credentials: Arc<ArcSwap<Credentials>>,
    roots: &Roots,
    clock: &Clock,
) -> Result<ClientConfig, TlsError> {
    let config = ClientConfig::builder_with_details(provider(), Arc::new(clock.clone()))
        .with_safe_default_protocol_versions()
        .map_err(broken)?
        .with_root_certificates(roots.to_store())
        .with_client_cert_resolver(Arc::new(Current(credentials)));
    let mut config = finish(config);
    config.alpn_protocols = vec![HTTP1.to_vec()];
    Ok(config)
}

/// A client that trusts these roots and shows no certificate: for the first certificate of a node.
pub fn anonymous_client_config(root: &RootCa, clock: &Clock) -> Result<ClientConfig, TlsError> {
    let config = ClientConfig::builder_with_details(provider(), Arc::new(clock.clone()))
        .with_safe_default_protocol_versions()
        .map_err(broken)?
        .with_root_certificates(root.roots().to_store())
        .with_no_client_auth();
    Ok(finish(config))
}

/// A client that trusts these roots and shows this certificate bundle.
pub fn client_config_with(
    root: &RootCa,
    certificates: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    clock: &Clock,
) -> Result<ClientConfig, TlsError> {
    let config = ClientConfig::builder_with_details(provider(), Arc::new(clock.clone()))
        .with_safe_default_protocol_versions()
        .map_err(broken)?
        .with_root_certificates(root.roots().to_store())
        .with_client_auth_cert(certificates, key)
        .map_err(broken)?;
    Ok(finish(config))
}

/// A client that verifies nothing and shows no certificate.
pub fn unverified_client_config(clock: &Clock) -> Result<ClientConfig, TlsError> {
    let config = ClientConfig::builder_with_details(provider(), Arc::new(clock.clone()))
        .with_safe_default_protocol_versions()
        .map_err(broken)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServer(provider())))
        .with_no_client_auth();
    Ok(finish(config))
}

fn finish(mut config: ClientConfig) -> ClientConfig {
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    config
}

/// Name of the trusted bundle in a state directory's `certificates/`.
const ROOT_NAME: &str = "swarm-root-ca.crt";

/// Why credentials cannot be used or replaced.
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

/// Trusted roots and own certificate at one moment. Immutable.
#[derive(Debug)]
pub struct Credentials {
    root: Arc<RootCa>,
    verified: Verified,
    subject: Subject,
    pub(super) handshake: Handshake,
}

impl Credentials {
    /// Checks a pair against a root and prepares both for TLS.
    fn new(
        root: Arc<RootCa>,
        pair: &NodePair,
        clock: &Clock,
        allow_expired: bool,
    ) -> Result<Credentials, SecurityError> {
        let verified = root
            .verify(&pair.certificate_pem, clock.now(), allow_expired)
            .map_err(SecurityError::Certificate)?;
        let handshake = Handshake::new(&root, &verified, private_key(&pair.key)?)?;
        Credentials::assemble(root, verified, handshake)
    }

    fn assemble(
        root: Arc<RootCa>,
        verified: Verified,
        handshake: Handshake,
    ) -> Result<Credentials, SecurityError> {
        let leaf = verified.leaf().ok_or(CertError::NoCertificates);
        let subject = leaf
            .and_then(|leaf| leaf.node_subject())
            .map_err(SecurityError::Subject)?;
        Ok(Credentials {
            root,
            verified,
            subject,
            handshake,
        })
    }

    /// The trusted roots, and the signer if this node knows it.
    pub fn root(&self) -> &Arc<RootCa> {
        &self.root
    }

    pub fn node_id(&self) -> &str {
        &self.subject.node_id
    }

    /// The organization in the certificate.
    pub fn cluster_id(&self) -> &str {
        &self.subject.organization
    }

    /// The role in the certificate; a certificate with another unit counts as a worker's.
    pub fn role(&self) -> Role {
        self.subject.role.unwrap_or(Role::Worker)
    }

    /// The role as the API's enum.
    pub fn node_role(&self) -> NodeRole {
        match self.role() {
            Role::Worker => NodeRole::Worker,
            Role::Manager => NodeRole::Manager,
        }
    }

    /// A renewed certificate as this node is to show it, PEM. If the old root vouched for the issuer in the present
    /// bundle and does not in the new one, it is made to: whoever was away when the old root was given up
    /// still finds this node trustworthy.
    pub fn with_voucher(&self, renewed_pem: &[u8]) -> Vec<u8> {
        let mut bundle = pem::normalize_bundle(renewed_pem);
        if let Ok([leaf]) = Certificate::parse_bundle(&bundle).as_deref()
            && let Some(issuer) = self.verified.bundle.get(1)
            && leaf.is_signed_by(issuer)
        {
            let vouchers = self.verified.bundle.iter().skip(1);
            bundle.extend(pem::encode_certificates(
                vouchers.map(|voucher| voucher.der.as_slice()),
            ));
        }
        bundle
    }

    /// Validity of the own certificate, seconds since 1970.
    pub fn validity(&self) -> (i64, i64) {
        self.verified
            .leaf()
            .map_or((0, 0), |leaf| (leaf.not_before, leaf.not_after))
    }

    /// What the node tells the cluster about its trust and the issuer of its certificate.
    pub fn tls_info(&self) -> NodeTlsInfo {
        NodeTlsInfo {
            trust_root: self.root.roots_pem().to_vec(),
            cert_issuer_subject: self.verified.issuer_subject.clone(),
            cert_issuer_public_key: self.verified.issuer_public_key.clone(),
        }
    }
}

fn private_key(key: &PrivateKey) -> Result<PrivateKeyDer<'static>, SecurityError> {
    let der = key.der().to_vec();
    Ok(match key.form() {
        KeyForm::Pkcs8 => PrivateKeyDer::Pkcs8(der.into()),
        KeyForm::Sec1 => PrivateKeyDer::Sec1(der.into()),
        KeyForm::Pkcs1 => PrivateKeyDer::Pkcs1(der.into()),
    })
}

/// The credentials of a running node, and the files they come from.
pub struct SecurityConfig {
    current: Arc<ArcSwap<Credentials>>,
    /// Serialises replacements.
    replacing: Mutex<()>,
    changes: watch::Sender<Arc<Credentials>>,
    key_file: Arc<KeyFile>,
    dir: PathBuf,
    clock: Clock,
    ca_passphrases: Arc<CaPassphrases>,
    server: Arc<rustls::ServerConfig>,
    client: Arc<rustls::ClientConfig>,
}

impl std::fmt::Debug for SecurityConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SecurityConfig")
            .field("subject", &self.current().subject)
            .finish_non_exhaustive()
    }
}

impl SecurityConfig {
    /// Credentials from a pair that has been read or written through `key_file`. `dir` is the state
    /// directory's `certificates/`.
    pub fn new(
        dir: &Path,
        key_file: Arc<KeyFile>,
        root: RootCa,
        pair: &NodePair,
        clock: Clock,
        allow_expired: bool,
    ) -> Result<SecurityConfig, SecurityError> {
        let first = Credentials::new(Arc::new(root), pair, &clock, allow_expired)?;
        let first = Arc::new(first);
        let current = Arc::new(ArcSwap::new(first.clone()));
        Ok(SecurityConfig {
            server: Arc::new(server_config(current.clone(), &clock)?),
            client: Arc::new(node_client_config(current.clone(), &clock)?),
            current,
            replacing: Mutex::new(()),
            changes: watch::Sender::new(first),
            key_file,
            dir: dir.to_owned(),
            clock,
            ca_passphrases: Arc::default(),
        })
    }

    /// The same with passphrases over the CA key in the cluster object.
    pub fn with_ca_passphrases(self, ca_passphrases: Arc<CaPassphrases>) -> SecurityConfig {
        SecurityConfig {
            ca_passphrases,
            ..self
        }
    }

    /// What opens and protects the CA key in the cluster object.
    pub fn ca_passphrases(&self) -> &Arc<CaPassphrases> {
        &self.ca_passphrases
    }

    /// The credentials now.
    pub fn current(&self) -> Arc<Credentials> {
        self.current.load_full()
    }

    /// Shows the current credentials and every replacement.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Credentials>> {
        self.changes.subscribe()
    }

    pub fn key_file(&self) -> &Arc<KeyFile> {
        &self.key_file
    }

    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// TLS for accepting connections: own certificate, optional client certificates, ALPN `h2`.
    pub fn server_config(&self) -> Arc<rustls::ServerConfig> {
        self.server.clone()
    }

    /// TLS for dialling managers: own certificate, trusted roots, ALPN `h2`.
    pub fn client_config(&self) -> Arc<rustls::ClientConfig> {
        self.client.clone()
    }

    /// TLS for dialling an external certificate authority: own certificate, its roots.
    pub fn outside_client_config(&self, roots: &Roots) -> Result<rustls::ClientConfig, TlsError> {
        outside_client_config(self.current.clone(), roots, &self.clock)
    }

    /// Trusts other roots from now on and saves them. Refused unless the own certificate verifies
    /// under them.
    pub fn replace_root(&self, root: RootCa) -> Result<(), SecurityError> {
        let _alone = self.replacing.lock();
        let now = self.current();
        let verified = root
            .roots()
            .verify_bundle(now.verified.bundle.clone(), self.clock.now(), false)
            .map_err(SecurityError::RootMismatch)?;
        let handshake = now.handshake.with_root(&root, &verified)?;
        save_root(&self.dir, root.roots_pem())?;
        let next = Credentials::assemble(Arc::new(root), verified, handshake)?;
        self.publish(next);
        Ok(())
    }

    /// Uses a new certificate and key from now on. They have been verified and written before.
    pub fn replace_certificate(&self, pair: &NodePair) -> Result<(), SecurityError> {
        let _alone = self.replacing.lock();
        let root = self.current().root.clone();
        let next = Credentials::new(root, pair, &self.clock, false)?;
        self.publish(next);
        Ok(())
    }

    fn publish(&self, next: Credentials) {
        let next = Arc::new(next);
        self.current.store(next.clone());
        self.changes.send_replace(next);
    }
}

/// Path of the trusted bundle.
pub fn root_path(dir: &Path) -> PathBuf {
    dir.join(ROOT_NAME)
}

/// Writes the trusted bundle, byte for byte.
pub fn save_root(dir: &Path, roots_pem: &[u8]) -> Result<(), FileError> {
    files::ensure_dir(dir, files::PUBLIC_DIR)?;
    files::write_atomic(&root_path(dir), roots_pem, files::PUBLIC_FILE)
}
