//! Certificate authorities outside of the cluster, asked over the CFSSL protocol.
//!
//! One HTTPS request per certificate: the manager shows its own certificate, the authority answers with a
//! signed one. Several addresses stand for the same authority; they are asked in their order until one signs.
//!
//! Guarantees: an answer is bounded in time and size; a failure says what to look at, and whether it may pass
//! by itself ([`Problem::may_pass`]). Never does: judge the certificate that comes back.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use http::uri::Scheme;
use http::{Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::task::AbortOnDropHandle;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::cert::{Certificate, Roots};
use super::cross_sign::CaRequest;
use super::issue::{CA_NAME, NodeNames};
use crate::api::roles::Role;
use crate::identity::tls::connect::tls_error;
use crate::identity::tls::{SecurityConfig, TlsError};

/// Longest wait for one address: connection, request and answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// What is read of an answer at most. A real one has a few KiB.
const ANSWER_BYTES_MAX: usize = 256 * 1024;
/// What is shown of an answer that is not understood.
const SHOWN_CHARS_MAX: usize = 300;
const DEFAULT_PORT: u16 = 443;
/// The profile that signs certificates of authorities.
const CA_PROFILE: &str = "CA";
/// Object identifier of basic constraints, which the protocol wants beside the request.
const BASIC_CONSTRAINTS: &str = "2.5.29.19";

/// A failure at one address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("external CA {url}: {problem}")]
pub struct ExternalError {
    pub url: String,
    pub problem: Problem,
}

/// What went wrong, and what to do about it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    #[error("not an https:// address")]
    Address,
    #[error("no connection: {0}; see that it runs and that every manager can reach it")]
    Connect(String),
    #[error(
        "TLS was refused: {0}; its own certificate must come from the CA it signs for and name this host, \
         and it must accept the certificates of managers"
    )]
    Handshake(String),
    #[error("no answer within 5 s; see what it is waiting for")]
    Timeout,
    #[error("the connection ended before the answer: {0}")]
    Broken(String),
    #[error("unexpected status code in CSR response: {code} - {body}")]
    Status { code: u16, body: String },
    #[error("unable to parse JSON response: {0}")]
    Json(String),
    #[error("response errors: [{0}]")]
    Refused(String),
    #[error("certificate signing request failed")]
    Failed,
    #[error("invalid result type")]
    ResultType,
    #[error("invalid result certificate field type")]
    CertificateType,
}

impl Problem {
    /// Whether the same request may succeed later: the authority was not reached, or did not understand or
    /// decide. A refusal is final.
    pub fn may_pass(&self) -> bool {
        match self {
            Problem::Address
            | Problem::Connect(_)
            | Problem::Handshake(_)
            | Problem::Timeout
            | Problem::Broken(_)
            | Problem::Status { .. }
            | Problem::Json(_) => true,
            Problem::Refused(_)
            | Problem::Failed
            | Problem::ResultType
            | Problem::CertificateType => false,
        }
    }
}

/// An authority and its addresses. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ExternalCa {
    urls: Arc<[String]>,
    tls: Arc<rustls::ClientConfig>,
}

impl ExternalCa {
    /// The authority at these addresses, whose own certificates come from these roots. It is shown the
    /// certificate that the manager has at the time.
    pub fn new(
        security: &SecurityConfig,
        urls: Vec<String>,
        roots: &Roots,
    ) -> Result<ExternalCa, TlsError> {
        Ok(ExternalCa {
            urls: urls.into(),
            tls: Arc::new(security.outside_client_config(roots)?),
        })
    }

    /// Has a node's request signed. Returns what the authority answered, PEM.
    pub async fn sign(&self, csr: &[u8], names: NodeNames<'_>) -> Result<Vec<u8>, ExternalError> {
        let mut hosts = vec![names.role.unit(), names.node_id];
        if names.role == Role::Manager {
            hosts.push(CA_NAME);
        }
        let request = json!({
            "hosts": hosts,
            "certificate_request": String::from_utf8_lossy(csr),
            "subject": {
                "CN": names.node_id,
                "names": [{ "OU": names.role.unit(), "O": names.organization }],
                "SerialNumber": "",
            },
            "profile": "",
        });
        self.ask(request).await
    }

    /// Has a root signed, so that this authority vouches for it. Returns what it answered, PEM.
    pub async fn sign_root(
        &self,
        root: &Certificate,
        request: &CaRequest,
    ) -> Result<Vec<u8>, ExternalError> {
        let (critical, constraints) = &request.constraints;
        let request = json!({
            "certificate_request": String::from_utf8_lossy(&request.csr),
            "subject": subject_of(root),
            "profile": CA_PROFILE,
            "extensions": [{
                "id": BASIC_CONSTRAINTS,
                "critical": critical,
                "value": HEXLOWER.encode(constraints),
            }],
        });
        self.ask(request).await
    }

    /// Whether one of the addresses can be reached, its certificate included. The reasons if none can.
    pub async fn reach(&self) -> Result<(), Vec<ExternalError>> {
        let mut failures = Vec::new();
        for url in self.urls.iter() {
            let connected = bounded(async {
                let address = Address::parse(url)?;
                self.connect(&address).await.map(drop)
            });
            match connected.await {
                Ok(()) => return Ok(()),
                Err(problem) => failures.push(failure(url, problem)),
            }
        }
        Err(failures)
    }

    /// Sends a request to one address after the other until one signs. The last failure counts.
    async fn ask(&self, request: Value) -> Result<Vec<u8>, ExternalError> {
        let body = Bytes::from(request.to_string());
        let mut last = None;
        for url in self.urls.iter() {
            match bounded(self.post(url, body.clone())).await {
                Ok(certificate) => return Ok(certificate),
                Err(problem) => {
                    let failure = failure(url, problem);
                    tracing::warn!(%failure, "a certificate was not signed");
                    last = Some(failure);
                }
            }
        }
        Err(last.unwrap_or_else(|| failure("", Problem::Address)))
    }

    async fn connect(&self, address: &Address) -> Result<TlsStream<TcpStream>, Problem> {
        let name = ServerName::try_from(address.host.clone()).map_err(|_| Problem::Address)?;
        let stream = TcpStream::connect((address.host.as_str(), address.port))
            .await
            .map_err(|error| Problem::Connect(error.to_string()))?;
        TlsConnector::from(self.tls.clone())
            .connect(name, stream)
            .await
            .map_err(|error| Problem::Handshake(error.to_string()))
    }

    async fn post(&self, url: &str, body: Bytes) -> Result<Vec<u8>, Problem> {
        let address = Address::parse(url)?;
        let stream = self.connect(&address).await?;
        let broken = |error: hyper::Error| match tls_error(&error) {
            // With TLS 1.3 a server refuses a client's certificate only after the handshake.
            Some(refusal) => Problem::Handshake(refusal.to_string()),
            None => Problem::Broken(error.to_string()),
        };
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(broken)?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
        let request = Request::builder()
            .method(Method::POST)
            .uri(address.path)
            .header(header::HOST, address.authority)
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))
            .map_err(|_| Problem::Address)?;
        let answer = sender.send_request(request).await.map_err(broken)?;
        let status = answer.status();
        let body = read(answer.into_body()).await.map_err(broken)?;
        if status != StatusCode::OK {
            return Err(Problem::Status {
                code: status.as_u16(),
                body: shown(&body),
            });
        }
        certificate_of(&body)
    }
}

async fn bounded<T>(work: impl Future<Output = Result<T, Problem>>) -> Result<T, Problem> {
    let result = tokio::time::timeout(REQUEST_TIMEOUT, work).await;
    result.unwrap_or(Err(Problem::Timeout))
}

fn failure(url: &str, problem: Problem) -> ExternalError {
    ExternalError {
        url: url.to_owned(),
        problem,
    }
}

/// Where a request goes.
struct Address {
    /// As in the address, for the `Host` header.
    authority: String,
    /// Without the brackets of IPv6.
    host: String,
    port: u16,
    path: String,
}

impl Address {
    fn parse(url: &str) -> Result<Address, Problem> {
        let uri: Uri = url.parse().map_err(|_| Problem::Address)?;
        let authority = uri.authority().ok_or(Problem::Address)?;
        if uri.scheme() != Some(&Scheme::HTTPS) || authority.as_str().contains('@') {
            return Err(Problem::Address);
        }
        let host = authority.host();
        let host = host.trim_start_matches('[').trim_end_matches(']');
        Ok(Address {
            authority: authority.to_string(),
            host: host.to_owned(),
            port: authority.port_u16().unwrap_or(DEFAULT_PORT),
            path: uri
                .path_and_query()
                .map_or("/", |path| path.as_str())
                .to_owned(),
        })
    }
}

/// Whether an address could be one of an authority.
pub fn is_usable_url(url: &str) -> bool {
    Address::parse(url).is_ok()
}

/// The beginning of an answer; what goes beyond the limit is not read.
async fn read(mut body: Incoming) -> Result<Vec<u8>, hyper::Error> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        if let Ok(data) = frame?.into_data() {
            let room = ANSWER_BYTES_MAX - bytes.len();
            bytes.extend_from_slice(&data[..data.len().min(room)]);
            if bytes.len() == ANSWER_BYTES_MAX {
                break;
            }
        }
    }
    Ok(bytes)
}

fn shown(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    text.trim().chars().take(SHOWN_CHARS_MAX).collect()
}

/// The certificate in an answer.
fn certificate_of(body: &[u8]) -> Result<Vec<u8>, Problem> {
    let answer: Value =
        serde_json::from_slice(body).map_err(|error| Problem::Json(error.to_string()))?;
    let result = &answer["result"];
    if answer["success"] != true || result.is_null() {
        let errors = answer["errors"].as_array().map_or(&[][..], Vec::as_slice);
        if errors.is_empty() {
            return Err(Problem::Failed);
        }
        let texts = errors.iter().map(|error| {
            let message = error["message"].as_str().unwrap_or_default();
            format!("{} {message}", error["code"])
        });
        let texts: Vec<String> = texts.collect();
        return Err(Problem::Refused(shown(texts.join("; ").as_bytes())));
    }
    let result = result.as_object().ok_or(Problem::ResultType)?;
    let certificate = result.get("certificate").and_then(Value::as_str);
    let certificate = certificate.ok_or(Problem::CertificateType)?;
    Ok(certificate.as_bytes().to_vec())
}

/// The name of a root in the form of the protocol.
fn subject_of(root: &Certificate) -> Value {
    /// Attribute types by their names in the protocol.
    const PARTS: [(&str, &str); 5] = [
        ("C", "2.5.4.6"),
        ("ST", "2.5.4.8"),
        ("L", "2.5.4.7"),
        ("O", "2.5.4.10"),
        ("OU", "2.5.4.11"),
    ];
    let mut names: Vec<serde_json::Map<String, Value>> = Vec::new();
    if let Ok((_, parsed)) = X509Certificate::from_der(&root.der) {
        for (part, oid) in PARTS {
            let values = parsed.subject().iter_attributes().filter(|attribute| {
                attribute.attr_type().to_id_string() == oid && attribute.as_str().is_ok()
            });
            for (at, value) in values.enumerate() {
                if names.len() == at {
                    names.push(serde_json::Map::new());
                }
                names[at].insert(part.into(), value.as_str().unwrap_or_default().into());
            }
        }
    }
    json!({ "CN": root.common_name, "names": names })
}

#[cfg(test)]
mod tests {
    //! A real HTTPS server, in all its moods.

    use std::time::{Instant, SystemTime};

    use super::*;
    use crate::identity::RootCa;
    use crate::identity::pki::issue::signing_request;
    use crate::identity::pki::private_key::PrivateKey;
    use crate::identity::testutil::authority::{Mood, TestAuthority};
    use crate::identity::testutil::{TestCluster, TestNode};

    struct Bed {
        cluster: TestCluster,
        manager: TestNode,
        server: TestAuthority,
    }

    impl Bed {
        async fn new() -> Bed {
            let cluster = TestCluster::new();
            Bed {
                manager: cluster.node("manager", Role::Manager),
                server: TestAuthority::start(&cluster.root).await,
                cluster,
            }
        }

        fn client(&self, urls: &[&str]) -> ExternalCa {
            let urls = urls.iter().map(|url| (*url).to_owned()).collect();
            ExternalCa::new(&self.manager.security, urls, self.cluster.root.roots()).unwrap()
        }

        fn names(&self) -> NodeNames<'_> {
            NodeNames {
                node_id: "joiner",
                role: Role::Manager,
                organization: &self.cluster.id,
            }
        }

        async fn ask(&self, client: &ExternalCa) -> Result<Vec<u8>, ExternalError> {
            let csr = signing_request(&PrivateKey::generate().unwrap()).unwrap();
            client.sign(&csr, self.names()).await
        }
    }

    #[tokio::test]
    async fn a_node_is_signed_for() {
        let bed = Bed::new().await;
        let client = bed.client(&[&bed.server.url]);
        let issued = bed.ask(&client).await.unwrap();
        let now = SystemTime::now();
        let verified = bed.cluster.root.verify(&issued, now, false).unwrap();
        let leaf = verified.leaf().unwrap();
        assert_eq!(
            leaf.dns_names,
            ["swarm-manager", "joiner", "swarm-ca"].map(str::to_owned)
        );
        let request = &bed.server.requests()[0];
        assert_eq!(
            request["hosts"],
            json!(["swarm-manager", "joiner", "swarm-ca"])
        );
        assert_eq!(request["profile"], "");
        assert_eq!(request["subject"]["CN"], "joiner");
        let name = json!([{"OU": "swarm-manager", "O": bed.cluster.id}]);
        assert_eq!(request["subject"]["names"], name);
        client.reach().await.unwrap();
    }

    // What may pass is tried again later, what is refused is not; each says what happened.
    #[tokio::test]
    async fn every_failure_has_its_reason() {
        let bed = Bed::new().await;
        let client = bed.client(&[&bed.server.url]);
        let says = |text: &str| Mood::Says(text.to_owned());
        for (mood, may_pass, text) in [
            (
                Mood::Fails(500),
                true,
                "unexpected status code in CSR response: 500 - out of order",
            ),
            (Mood::Babbles, true, "unable to parse JSON response"),
            (says("<html>"), true, "unable to parse JSON response"),
            (
                says(r#"{"success":false,"result":null,"errors":[{"code":5,"message":"policy"}]}"#),
                false,
                "response errors: [5 policy]",
            ),
            (
                says(r#"{"success":true,"result":null,"errors":[]}"#),
                false,
                "certificate signing request failed",
            ),
            (
                says(r#"{"success":true,"result":"x"}"#),
                false,
                "invalid result type",
            ),
            (
                says(r#"{"success":true,"result":{"certificate":1}}"#),
                false,
                "invalid result certificate field type",
            ),
        ] {
            bed.server.set(mood);
            let failure = bed.ask(&client).await.unwrap_err();
            assert_eq!(failure.problem.may_pass(), may_pass, "{failure}");
            let expected = format!("external CA {}: {text}", bed.server.url);
            assert!(failure.to_string().starts_with(&expected), "{failure}");
        }
    }

    // Silence costs five seconds; then the next address is asked.
    #[tokio::test]
    async fn another_address_takes_over() {
        let bed = Bed::new().await;
        let silent = TestAuthority::start(&bed.cluster.root).await;
        silent.set(Mood::Hangs);
        let nobody = "https://localhost:1/sign";
        let plain = "http://localhost/sign";
        let client = bed.client(&[nobody, plain, &silent.url, &bed.server.url]);
        let begin = Instant::now();
        bed.ask(&client).await.unwrap();
        assert!(begin.elapsed() >= REQUEST_TIMEOUT);
        assert_eq!(silent.requests().len(), 1);
        client.reach().await.unwrap();

        let client = bed.client(&[plain, nobody]);
        let failure = bed.ask(&client).await.unwrap_err();
        assert!(matches!(failure.problem, Problem::Connect(_)), "{failure}");
        let failures = client.reach().await.unwrap_err();
        let problems: Vec<_> = failures.iter().map(|failure| &failure.problem).collect();
        assert!(
            matches!(problems[..], [Problem::Address, Problem::Connect(_)]),
            "{problems:?}"
        );
    }

    #[tokio::test]
    async fn both_sides_want_certificates_of_the_cluster() {
        let bed = Bed::new().await;
        let other = TestCluster::new();
        // A server of another authority.
        let foreign = TestAuthority::start(&other.root).await;
        let client = bed.client(&[&foreign.url]);
        let failures = client.reach().await.unwrap_err();
        assert!(
            matches!(failures[0].problem, Problem::Handshake(_)),
            "{failures:?}"
        );
        // A manager of another cluster, who knows where the server belongs.
        let stranger = other.node("stranger", Role::Manager);
        let urls = vec![bed.server.url.clone()];
        let client = ExternalCa::new(&stranger.security, urls, bed.cluster.root.roots()).unwrap();
        let failure = bed.ask(&client).await.unwrap_err();
        assert!(
            matches!(failure.problem, Problem::Handshake(_)),
            "{failure}"
        );
        assert!(bed.server.requests().is_empty());
    }

    // The authority of the old root vouches for the new one.
    #[tokio::test]
    async fn a_root_is_signed_for() {
        let bed = Bed::new().await;
        let new_root = RootCa::generate(SystemTime::now()).unwrap();
        let certificate = &new_root.roots().certificates()[0];
        let request = new_root.ca_request().unwrap();
        let client = bed.client(&[&bed.server.url]);
        let made = client.sign_root(certificate, &request).await.unwrap();
        let made = Certificate::parse_bundle(&made).unwrap().swap_remove(0);
        let old_root = &bed.cluster.root.roots().certificates()[0];
        assert!(made.is_ca && made.is_signed_by(old_root) && !made.is_signed_by(certificate));
        assert_eq!(made.subject, certificate.subject);
        assert_eq!(made.public_key_info, certificate.public_key_info);
        let request = &bed.server.requests()[0];
        assert_eq!(request["profile"], "CA");
        assert_eq!(request["subject"], json!({"CN": "swarm-ca", "names": []}));
    }

    #[test]
    fn addresses() {
        let parts = |url: &str| {
            let address = Address::parse(url).ok()?;
            Some((address.host, address.port, address.path))
        };
        let some = |host: &str, port, path: &str| Some((host.to_owned(), port, path.to_owned()));
        for (url, expected) in [
            ("https://ca/sign", some("ca", 443, "/sign")),
            ("https://10.0.0.1:8888", some("10.0.0.1", 8888, "/")),
            ("https://[fd00::1]:1/a?b=c", some("fd00::1", 1, "/a?b=c")),
            ("http://ca/sign", None),
            ("ca/sign", None),
            ("https://user:word@ca/", None),
            ("", None),
        ] {
            assert_eq!(parts(url), expected, "{url}");
            assert_eq!(is_usable_url(url), expected.is_some());
        }
    }
}
