//! A test CA that can issue arbitrary certificates, and TLS clients that present them.

use rustls::{AlertDescription, ClientConfig, SupportedProtocolVersion};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use swarm_manager::api::ids::new_id;
use swarm_manager::api::roles::Role;
use swarm_manager::identity::enroll::start::certificates_dir;
use swarm_manager::identity::pki::issue::NodeNames;
use swarm_manager::identity::pki::pem;
use swarm_manager::identity::pki::private_key::PrivateKey;
use swarm_manager::identity::tls::connect::{Address, PeerName, TransportSecurity, connect};
use swarm_manager::identity::{Kek, KeyFile, RootCa, tls};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::Channel;

/// The file from which the first manager imports a CA key.
const ROOT_KEY_NAME: &str = "swarm-root-ca.key";
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);

/// A root CA, and the cluster it is for.
pub struct Authority {
    root: RootCa,
    pub cluster_id: String,
}

/// A node certificate with its key.
pub struct Identity {
    certificates_pem: Vec<u8>,
    key: PrivateKey,
}

impl Authority {
    pub fn new() -> Authority {
        Authority {
            root: RootCa::generate(SystemTime::now()).expect("generate a root CA"),
            cluster_id: new_id(),
        }
    }

    /// Issues a certificate for a new node of this cluster.
    pub fn issue(&self, role: Role) -> Identity {
        self.issue_for(role, &new_id(), &self.cluster_id, SystemTime::now())
    }

    /// Issues a certificate as if the time were `now`. `organization` holds the cluster ID.
    pub fn issue_for(
        &self,
        role: Role,
        node_id: &str,
        organization: &str,
        now: SystemTime,
    ) -> Identity {
        let key = PrivateKey::generate().expect("generate a key");
        let names = NodeNames {
            node_id,
            role,
            organization,
        };
        let public_key = key.public_key_info().expect("encode the public key");
        let certificates_pem = self.root.issue_for_key(&public_key, names, now);
        Identity {
            certificates_pem: certificates_pem.expect("issue a certificate"),
            key,
        }
    }

    /// Writes the root certificate, the CA key and a manager's certificate and key to a state
    /// directory. A `swarmd` that starts there creates a cluster with this CA.
    pub fn install(&self, state_dir: &Path) {
        let dir = certificates_dir(state_dir);
        std::fs::create_dir_all(&dir).expect("create the directory");
        tls::save_root(&dir, self.root.roots_pem()).expect("write the root certificate");
        let (_, key) = self.root.signing_pem().expect("the root has a key");
        std::fs::write(dir.join(ROOT_KEY_NAME), key).expect("write the CA key");
        let manager = self.issue(Role::Manager);
        KeyFile::new(&dir, Kek::default())
            .write(&manager.certificates_pem, &manager.key, None)
            .expect("write the certificate and key");
    }

    /// Creates a TLS client configuration that trusts this CA.
    pub fn client_config(
        &self,
        identity: Option<&Identity>,
        options: &TlsOptions,
    ) -> Arc<ClientConfig> {
        let provider = Arc::new(swarm_manager::identity::tls::crypto_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(options.versions)
            .expect("TLS versions")
            .with_root_certificates(self.root.roots().to_store());
        let mut config = match identity {
            None => builder.with_no_client_auth(),
            Some(identity) => builder
                .with_client_auth_cert(identity.chain(), identity.key())
                .expect("the key matches the certificate"),
        };
        config.alpn_protocols = vec![options.protocol.as_bytes().to_vec()];
        Arc::new(config)
    }

    /// Connects to the remote (TCP) port of a manager of this cluster. With `None`, the client
    /// presents no certificate.
    pub async fn dial(&self, remote: &str, identity: Option<&Identity>) -> Channel {
        let config = self.client_config(identity, &TlsOptions::default());
        let security = TransportSecurity::Tls(config, PeerName::Manager);
        let channel = connect(&Address::tcp(remote), security).await;
        channel.expect("the remote port accepts the connection")
    }
}

impl Identity {
    fn chain(&self) -> Vec<CertificateDer<'static>> {
        let blocks = pem::blocks(&self.certificates_pem);
        blocks
            .map(|block| CertificateDer::from(block.der.to_vec()))
            .collect()
    }

    fn key(&self) -> PrivateKeyDer<'static> {
        let key = self.key.to_pkcs8().expect("convert the key to PKCS#8");
        PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.der().to_vec()))
    }
}

/// The protocols that a TLS client offers.
pub struct TlsOptions {
    pub versions: &'static [&'static SupportedProtocolVersion],
    /// Protocol inside TLS (ALPN).
    pub protocol: &'static str,
}

impl Default for TlsOptions {
    fn default() -> TlsOptions {
        TlsOptions {
            versions: rustls::ALL_VERSIONS,
            protocol: "h2",
        }
    }
}

/// Connects and waits for the server's first byte or TLS alert.
pub async fn handshake(remote: &str, config: Arc<ClientConfig>) -> Result<(), AlertDescription> {
    let connecting = async {
        let stream = TcpStream::connect(remote).await.expect("connect");
        let name = ServerName::try_from("swarm-manager").expect("a valid server name");
        let mut stream = TlsConnector::from(config).connect(name, stream).await?;
        // In TLS 1.3 the client finishes before the server has verified the client certificate, so
        // only a read reveals a rejection.
        stream.read_u8().await
    };
    let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await;
    match result.expect("the server responds in time") {
        Ok(_) => Ok(()),
        Err(error) => {
            let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
            match inner {
                Some(rustls::Error::AlertReceived(alert)) => Err(*alert),
                _ => panic!("neither served nor refused with an alert: {error}"),
            }
        }
    }
}
