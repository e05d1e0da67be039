//! A fake external CA: a CFSSL-compatible HTTPS server with injectable faults.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use parking_lot::Mutex;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::task::AbortOnDropHandle;

use super::openssl_ok;
use crate::api::roles::Role;
use crate::identity::RootCa;
use crate::identity::pki::issue::NodeNames;
use crate::identity::pki::pem;
use crate::identity::pki::private_key::PrivateKey;

/// The server's response behavior.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Behavior {
    /// Signs the request.
    Signs,
    /// Returns this HTTP status.
    Fails(u16),
    /// Returns this body with status 200.
    Returns(String),
    /// Streams an endless body.
    StreamsForever,
    /// Never responds.
    Hangs,
}

/// A running external CA. It stops on drop.
pub(crate) struct TestAuthority {
    pub url: String,
    shared: Arc<Shared>,
    _serving: AbortOnDropHandle<()>,
}

struct Shared {
    root: RootCa,
    behavior: Mutex<Behavior>,
    requests: Mutex<Vec<Value>>,
}

impl TestAuthority {
    /// Starts a CA that signs with `root` and requires client certificates issued by `root`.
    pub(crate) async fn start(root: &RootCa) -> TestAuthority {
        TestAuthority::start_trusting(root, root).await
    }

    /// Starts a CA that signs with `root` and requires client certificates issued by `client_ca`.
    pub(crate) async fn start_trusting(root: &RootCa, client_ca: &RootCa) -> TestAuthority {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let listener = TlsListener {
            listener,
            acceptor: acceptor(root, client_ca),
        };
        let shared = Arc::new(Shared {
            root: root.clone(),
            behavior: Mutex::new(Behavior::Signs),
            requests: Mutex::default(),
        });
        let router = Router::new()
            .route("/api/v1/cfssl/sign", post(handle))
            .with_state(shared.clone());
        let serving = tokio::spawn(async move {
            axum::serve(listener, router).await.unwrap();
        });
        TestAuthority {
            url: format!("https://localhost:{port}/api/v1/cfssl/sign"),
            shared,
            _serving: AbortOnDropHandle::new(serving),
        }
    }

    pub(crate) fn set_behavior(&self, behavior: Behavior) {
        *self.shared.behavior.lock() = behavior;
    }

    /// Returns the requests received so far.
    pub(crate) fn requests(&self) -> Vec<Value> {
        self.shared.requests.lock().clone()
    }
}

/// Builds a mutual TLS acceptor for `localhost`.
fn acceptor(root: &RootCa, client_ca: &RootCa) -> TlsAcceptor {
    let key = PrivateKey::generate().unwrap();
    let names = NodeNames {
        node_id: "localhost",
        role: Role::Worker,
        organization: "authority",
    };
    let public = key.public_key_info().unwrap();
    let issued = root.issue_for_key(&public, names, SystemTime::now());
    let issued = issued.unwrap();
    let chain = pem::blocks(&issued).map(|block| CertificateDer::from(block.der.to_vec()));
    let provider = Arc::new(crate::identity::tls::crypto_provider());
    let client_roots = Arc::new(client_ca.roots().to_store());
    let verifier = WebPkiClientVerifier::builder_with_provider(client_roots, provider.clone())
        .build()
        .unwrap();
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier)
        .with_single_cert(
            chain.collect(),
            PrivateKeyDer::Pkcs8(key.der().to_vec().into()),
        );
    TlsAcceptor::from(Arc::new(config.unwrap()))
}

struct TlsListener {
    listener: TcpListener,
    acceptor: TlsAcceptor,
}

impl axum::serve::Listener for TlsListener {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        loop {
            if let Ok((stream, address)) = self.listener.accept().await
                && let Ok(stream) = self.acceptor.accept(stream).await
            {
                return (stream, address);
            }
        }
    }

    fn local_addr(&self) -> io::Result<Self::Addr> {
        self.listener.local_addr()
    }
}

async fn handle(State(shared): State<Arc<Shared>>, body: Bytes) -> Response {
    let request: Value = serde_json::from_slice(&body).unwrap();
    shared.requests.lock().push(request.clone());
    let behavior = shared.behavior.lock().clone();
    match behavior {
        Behavior::Signs => sign_response(&shared.root, &request).into_response(),
        Behavior::Fails(code) => {
            let code = StatusCode::from_u16(code).unwrap();
            (code, "out of order").into_response()
        }
        Behavior::Returns(text) => text.into_response(),
        Behavior::StreamsForever => {
            let chunk = || Ok::<_, io::Error>(Bytes::from_static(&[b' '; 4096]));
            Body::from_stream(futures::stream::repeat_with(chunk)).into_response()
        }
        Behavior::Hangs => {
            tokio::time::sleep(Duration::from_secs(3600)).await;
            StatusCode::OK.into_response()
        }
    }
}

fn sign_response(root: &RootCa, request: &Value) -> String {
    let csr = request["certificate_request"].as_str().unwrap();
    let certificate = match request["profile"].as_str().unwrap() {
        "CA" => sign_ca(root, csr, &request["extensions"][0]),
        _ => sign_node(root, csr, &request["subject"]),
    };
    let certificate = String::from_utf8(certificate).unwrap();
    json!({"success": true, "result": {"certificate": certificate}, "errors": [], "messages": []})
        .to_string()
}

fn sign_node(root: &RootCa, csr: &str, subject: &Value) -> Vec<u8> {
    let name = &subject["names"][0];
    let names = NodeNames {
        node_id: subject["CN"].as_str().unwrap(),
        role: Role::from_organizational_unit(name["OU"].as_str().unwrap()).unwrap(),
        organization: name["O"].as_str().unwrap(),
    };
    root.issue(csr.as_bytes(), names, SystemTime::now())
        .unwrap()
}

/// Cross-signs a root with OpenSSL. The basic constraints (OID 2.5.29.19) come from `constraints`,
/// and the other extensions from the CSR.
fn sign_ca(root: &RootCa, csr: &str, constraints: &Value) -> Vec<u8> {
    assert_eq!(constraints["id"], "2.5.29.19");
    assert_eq!(constraints["critical"], true);
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, content: &[u8]| std::fs::write(dir.path().join(name), content);
    let (certificate, key) = root.signing_pem().unwrap();
    write("ca.crt", certificate).unwrap();
    write("ca.key", key).unwrap();
    write("csr", csr.as_bytes()).unwrap();
    let value = constraints["value"].as_str().unwrap();
    let constraints = format!("2.5.29.19=critical,DER:{value}\nauthorityKeyIdentifier=keyid\n");
    write("extensions", constraints.as_bytes()).unwrap();
    let arguments = "x509 -req -in csr -CA ca.crt -CAkey ca.key -days 500 -copy_extensions copy \
                     -extfile extensions -out signed";
    let arguments: Vec<&str> = arguments.split_whitespace().collect();
    openssl_ok(dir.path(), &arguments);
    std::fs::read(dir.path().join("signed")).unwrap()
}
