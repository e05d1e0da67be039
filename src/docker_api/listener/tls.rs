//! TLS with client certificates, from the PEM files that `dockerd --tlsverify` takes.
//!
//! The files are read for every connection, so a replaced certificate or CA takes effect at once.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context as _;
use parking_lot::Mutex;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use rustls_pki_types::pem::{self, PemObject as _};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::identity::pki::cert::Certificate;
use crate::identity::pki::private_key::{DECRYPT_ADVICE, KeyError, PrivateKey};
use crate::identity::tls::connect::{enable_keepalive, tls_error};
use crate::runtime::{blocking, processors};
use crate::services::server::accept::{HANDSHAKE_TIMEOUT, acquire, handshake_quota};
use crate::services::server::quota::{Holder, Quota};
use crate::services::server::turn::{Admission, in_turns};
use crate::storage::external::text;

/// The files of a TLS listener.
#[derive(Clone, Debug, PartialEq)]
pub struct TlsFiles {
    /// The authorities whose client certificates are accepted.
    pub(super) cacert: PathBuf,
    /// The server's certificate, followed by any intermediates.
    pub(super) cert: PathBuf,
    pub(super) key: PathBuf,
}

/// The contents of [`TlsFiles`] in the order of its fields, or the reason why one is unreadable.
type Contents = Result<[Vec<u8>; 3], String>;

impl TlsFiles {
    /// Fails if a file is unreadable or invalid, or the key is not the certificate's.
    pub fn check(&self) -> anyhow::Result<()> {
        self.server_config(&self.read()).map(drop)
    }

    fn read(&self) -> Contents {
        let read = |path: &PathBuf| match text::read(path) {
            Ok(text) => Ok(text.as_bytes().to_vec()),
            Err(error) => Err(format!("cannot read {}: {error}", path.display())),
        };
        Ok([read(&self.cacert)?, read(&self.cert)?, read(&self.key)?])
    }

    fn server_config(&self, contents: &Contents) -> anyhow::Result<Arc<ServerConfig>> {
        let [cacert, cert, key] = contents.clone().map_err(anyhow::Error::msg)?;
        let invalid = |path: &PathBuf| format!("cannot use {}", path.display());
        let provider = Arc::new(crate::identity::tls::crypto_provider());
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            certificates(&cacert).with_context(|| invalid(&self.cacert))?,
        );
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
        let verifier = verifier.build().with_context(|| invalid(&self.cacert))?;
        let chain = certificates(&cert).with_context(|| invalid(&self.cert))?;
        if let Err(error @ KeyError::Encrypted) = PrivateKey::from_pem(&key) {
            anyhow::bail!("{}: {error}; {DECRYPT_ADVICE}", invalid(&self.key));
        }
        let key = PrivateKeyDer::from_pem_slice(&key).with_context(|| invalid(&self.key))?;
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key)
            .with_context(|| format!("{} with {}", invalid(&self.cert), self.key.display()))?;
        Ok(Arc::new(config))
    }
}

fn certificates(text: &[u8]) -> Result<Vec<CertificateDer<'static>>, pem::Error> {
    CertificateDer::pem_slice_iter(text).collect()
}

/// Returns the remedy for a handshake that has failed because of the client's certificate.
///
/// `dockerd` accepts some certificates that we refuse, so such a client may have worked before. One
/// whose key we do not support sends no certificate at all.
pub(super) fn remedy(error: &io::Error) -> Option<&'static str> {
    use rustls::CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    match tls_error(error)? {
        rustls::Error::InvalidCertificate(
            Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. },
        ) => Some("renew the client's certificate, or correct the clock"),
        rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented => Some(
            "give the client an X.509 version 3 certificate from the listener's CA, with \
             extendedKeyUsage=clientAuth; its key and the CA's must be RSA of 2048 bits or more, \
             P-256, P-384 or Ed25519",
        ),
        _ => None,
    }
}

/// The server side of TLS handshakes, with the limits of the remote port on their number and rate.
pub(super) struct Acceptor {
    files: TlsFiles,
    /// The contents that were last read, and the configuration from the last valid ones.
    loaded: Mutex<(Contents, Arc<ServerConfig>)>,
    handshakes: Arc<Quota>,
    admission: Admission,
}

impl Acceptor {
    /// Loads the files. Fails in the cases of [`TlsFiles::check`].
    pub(super) fn new(files: TlsFiles) -> anyhow::Result<Acceptor> {
        let contents = files.read();
        let config = files.server_config(&contents)?;
        let loaded = Mutex::new((contents, config));
        Ok(Acceptor {
            files,
            loaded,
            handshakes: handshake_quota(),
            admission: Admission::new(processors()),
        })
    }

    /// Completes a handshake, and returns the stream with the common name of the client.
    pub(super) async fn accept(
        self: Arc<Self>,
        stream: TcpStream,
    ) -> io::Result<(TlsStream<TcpStream>, String)> {
        let client = Holder::address(stream.peer_addr()?.ip());
        let permit = acquire(&self.handshakes, Some(&client))?;
        let turns = permit.turns().unwrap_or_default();
        stream.set_nodelay(true)?;
        enable_keepalive(&stream)?;

        let handshake = async {
            // A handshake costs CPU only once the client has sent something, so a silent
            // connection does not queue for admission.
            stream.peek(&mut [0]).await?;
            if !self.admission.admit(&turns).await {
                return Err(io::Error::other("too many handshakes are waiting"));
            }
            let config = blocking(move || self.reload()).await;
            in_turns(Some(turns), TlsAcceptor::from(config).accept(stream)).await
        };
        let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, Box::pin(handshake)).await??;

        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let leaf = chain.first().ok_or(io::ErrorKind::PermissionDenied)?;
        let leaf = Certificate::from_der(leaf).map_err(io::Error::other)?;
        Ok((stream, leaf.common_name))
    }

    /// Returns the configuration for a new connection. Keeps the previous one while the files are
    /// invalid, as they are between the replacements of a certificate and its key.
    fn reload(&self) -> Arc<ServerConfig> {
        let contents = self.files.read();
        let mut loaded = self.loaded.lock();
        if contents != loaded.0 {
            match self.files.server_config(&contents) {
                Ok(config) => loaded.1 = config,
                Err(error) => tracing::warn!(
                    error = format!("{error:#}"),
                    "keeping the previous certificates of the Docker API"
                ),
            }
            loaded.0 = contents;
        }
        loaded.1.clone()
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;
    use crate::identity::testutil::{openssl, openssl_ok};

    #[tokio::test]
    async fn one_address_has_a_limited_number_of_handshakes() {
        let dir = tempfile::tempdir().unwrap();
        let request = "req -x509 -nodes -newkey ed25519 -subj /CN=a -keyout key -out cert";
        openssl_ok(dir.path(), &Vec::from_iter(request.split(' ')));
        let [cacert, cert, key] = ["cert", "cert", "key"].map(|name| dir.path().join(name));
        let acceptor = Arc::new(Acceptor::new(TlsFiles { cacert, cert, key }).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut silent = Vec::new();
        for from in ["127.0.0.1:0"; 140].into_iter().chain(["127.0.0.2:0"]) {
            let client = TcpSocket::new_v4().unwrap();
            client.bind(from.parse().unwrap()).unwrap();
            let client = client.connect(listener.local_addr().unwrap()).await;
            let (stream, _) = listener.accept().await.unwrap();
            let mut handshake = Box::pin(acceptor.clone().accept(stream));
            if futures::poll!(&mut handshake).is_pending() {
                silent.push((client, handshake));
            }
        }
        assert_eq!(silent.len(), 128 + 1);
    }

    #[tokio::test]
    async fn client_with_an_unsupported_key_gets_a_remedy() {
        let dir = tempfile::tempdir().unwrap();
        for request in [
            "req -x509 -nodes -newkey ed25519 -subj /CN=ca -keyout key -out cert",
            "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-521 -subj /CN=a \
             -keyout client.key -out client.crt",
        ] {
            openssl_ok(dir.path(), &Vec::from_iter(request.split_whitespace()));
        }
        let [cacert, cert, key] = ["cert", "cert", "key"].map(|name| dir.path().join(name));
        let acceptor = Arc::new(Acceptor::new(TlsFiles { cacert, cert, key }).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();

        let command = format!("s_client -connect {address} -key client.key -cert client.crt");
        let client = blocking(move || openssl(dir.path(), &Vec::from_iter(command.split(' '))));
        let server = async { acceptor.accept(listener.accept().await.unwrap().0).await };
        let (_, result) = tokio::join!(client, server);
        let error = result.unwrap_err();
        let cause = tls_error(&error);
        assert_eq!(cause, Some(&rustls::Error::NoCertificatesPresented));
        assert!(remedy(&error).unwrap().contains("P-384"));

        // A port scan needs no action.
        assert_eq!(remedy(&io::ErrorKind::UnexpectedEof.into()), None);
    }
}
