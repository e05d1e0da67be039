//! Test credentials: a throwaway root CA and nodes with certificates from it.

pub(crate) mod authority;
pub(super) mod scripted_ca;

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use tempfile::TempDir;

use super::clock::Clock;
use super::enroll::start::certificates_dir;
use super::keys::key_file::{CertAndKey, Kek, KeyFile};
use super::pki::cert::Expiry;
use super::pki::issue::NodeNames;
use super::pki::private_key::PrivateKey;
use super::pki::root_ca::RootCa;
use super::tls::{self, SecurityConfig};
use crate::api::ids::new_id;
use crate::api::roles::Role;
use crate::storage::dir::files::TEMP_PREFIX;

/// A cluster that consists of a root CA and an ID.
pub(crate) struct TestCluster {
    pub root: RootCa,
    pub id: String,
}

/// A node's credentials and state directory.
pub(crate) struct TestNode {
    pub security: Arc<SecurityConfig>,
    pub dir: TempDir,
}

impl Default for TestCluster {
    fn default() -> TestCluster {
        TestCluster::new()
    }
}

impl TestCluster {
    pub(crate) fn new() -> TestCluster {
        TestCluster {
            root: RootCa::generate(Clock::system().now()).unwrap(),
            id: new_id(),
        }
    }

    /// Issues a certificate and key.
    pub(crate) fn cert_and_key(&self, node_id: &str, role: Role) -> CertAndKey {
        self.cert_and_key_in_organization(node_id, role, &self.id)
    }

    /// Issues a manager's certificate with a SEC1 key, which is much faster to encrypt than PKCS#8.
    pub(super) fn cert_and_sec1_key(&self) -> CertAndKey {
        let mut pair = self.cert_and_key("node", Role::Manager);
        pair.key = pair.key.to_traditional().unwrap();
        pair
    }

    /// Issues a certificate and key with `organization` in place of this cluster's ID.
    pub(crate) fn cert_and_key_in_organization(
        &self,
        node_id: &str,
        role: Role,
        organization: &str,
    ) -> CertAndKey {
        let names = NodeNames {
            node_id,
            role,
            organization,
        };
        CertAndKey::generate(&self.root, names, Clock::system().now()).unwrap()
    }

    /// Creates a node of this cluster.
    pub(crate) fn node(&self, node_id: &str, role: Role) -> TestNode {
        self.node_with(&self.cert_and_key(node_id, role), Clock::system())
    }

    /// Creates a node with the given credentials and clock. The certificate may have expired.
    pub(crate) fn node_with(&self, cert_and_key: &CertAndKey, clock: Clock) -> TestNode {
        let dir = tempfile::tempdir().unwrap();
        let certificates = certificates_dir(dir.path());
        tls::save_root(&certificates, self.root.roots_pem()).unwrap();
        let key_file = Arc::new(KeyFile::new(&certificates, Kek::default()));
        key_file
            .write(&cert_and_key.certificate_pem, &cert_and_key.key, None)
            .unwrap();
        let root = self.root.clone();
        let security =
            SecurityConfig::new(key_file, root, cert_and_key, clock, Expiry::Ignore).unwrap();
        TestNode {
            security: Arc::new(security),
            dir,
        }
    }
}

/// Returns a P-256 key with a flipped bit in its private half. It still matches its certificate.
pub(super) fn damaged(key: &PrivateKey) -> PrivateKey {
    /// An offset within the private half, in both PKCS#8 and SEC1.
    const OFFSET: usize = 37;
    let mut der = key.der().to_vec();
    der[OFFSET] ^= 1;
    PrivateKey::from_der(&der).unwrap()
}

/// Makes every replacement of a file fail, even for root, by occupying its temporary name.
pub(super) fn block_writes(path: &Path) {
    let name = format!("{TEMP_PREFIX}{}", path.file_name().unwrap().display());
    std::fs::create_dir(path.with_file_name(name)).unwrap();
}

/// Runs the `openssl` tool in a directory; returns its output and whether it succeeded.
pub(crate) fn openssl(dir: &Path, arguments: &[&str]) -> (String, bool) {
    let output = Command::new("openssl")
        .args(arguments)
        .current_dir(dir)
        .stdin(std::process::Stdio::null())
        .output()
        .expect("these tests need the openssl command line tool");
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.push_str(&String::from_utf8_lossy(&output.stderr));
    (text, output.status.success())
}

/// Runs `openssl` and expects success.
pub(crate) fn openssl_ok(dir: &Path, arguments: &[&str]) -> String {
    let (text, success) = openssl(dir, arguments);
    assert!(success, "openssl {arguments:?}: {text}");
    text
}

/// Starts a server on loopback that offers a self-signed certificate, and returns its address.
pub(crate) async fn self_signed_server() -> std::net::SocketAddr {
    use rustls_pki_types::pem::PemObject as _;
    use rustls_pki_types::{CertificateDer, PrivateKeyDer};

    let dir = tempfile::tempdir().unwrap();
    let request = "req -x509 -nodes -newkey ed25519 -subj /CN=a -keyout key -out cert";
    openssl_ok(dir.path(), &Vec::from_iter(request.split(' ')));
    let cert = CertificateDer::from_pem_file(dir.path().join("cert")).unwrap();
    let key = PrivateKeyDer::from_pem_file(dir.path().join("key")).unwrap();
    let provider = std::sync::Arc::new(super::tls::crypto_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![cert], key)
        .unwrap();

    let acceptor = tokio_rustls::TlsAcceptor::from(std::sync::Arc::new(config));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let _ = acceptor.accept(stream).await;
        }
    });
    address
}
