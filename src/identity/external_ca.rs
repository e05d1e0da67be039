//! A client for external CAs that speak the CFSSL protocol.
//!
//! Each certificate takes one HTTPS request, authenticated with the manager's certificate. The URLs
//! of a CA are tried in order until one signs. Responses are bounded in time and size, and
//! [`ExternalErrorKind::is_retryable`] separates transient from permanent failures. The caller must
//! verify the returned certificate.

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

use super::pki::cert::{Certificate, Roots};
use super::pki::cross_sign::CrossSignRequest;
use super::pki::issue::NodeNames;
use crate::identity::tls::connect::tls_error;
use crate::identity::tls::{SecurityConfig, TlsError};

/// Timeout per URL, from connecting to reading the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum response size. Real responses are a few KiB.
const RESPONSE_BYTES_MAX: usize = 256 * 1024;
/// Maximum length of the part of a response that an error quotes.
const EXCERPT_CHARS_MAX: usize = 300;
const DEFAULT_PORT: u16 = 443;
/// The CFSSL profile for CA certificates.
const CA_PROFILE: &str = "CA";
/// OID of the basic constraints extension, which CFSSL expects separately from the CSR.
const BASIC_CONSTRAINTS: &str = "2.5.29.19";

/// A failed request to one URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("external CA {url}: {kind}")]
pub(crate) struct ExternalError {
    pub url: String,
    pub kind: ExternalErrorKind,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ExternalErrorKind {
    #[error("not an https:// address")]
    InvalidUrl,
    #[error("cannot connect: {0}; check that it is running and reachable from every manager")]
    Connect(String),
    #[error(
        "TLS handshake failed: {0}; its server certificate must be issued by the CA it \
         signs for and match the host name, and it must accept manager certificates"
    )]
    Handshake(String),
    #[error("no response within 5 s")]
    Timeout,
    #[error("connection closed before the response: {0}")]
    ConnectionLost(String),
    #[error("unexpected status code in CSR response: {code} - {body}")]
    Status { code: u16, body: String },
    #[error("unable to parse JSON response: {0}")]
    Json(String),
    #[error("response errors: [{0}]")]
    Rejected(String),
    #[error("certificate signing request failed")]
    Failed,
    #[error("invalid result type")]
    InvalidResultType,
    #[error("invalid result certificate field type")]
    InvalidCertificateType,
}

impl ExternalErrorKind {
    /// Returns whether a retry may succeed. A failure is permanent only if the CA processed the
    /// request, that is, responded with status 200 and valid JSON.
    pub(crate) fn is_retryable(&self) -> bool {
        use ExternalErrorKind::{Failed, InvalidCertificateType, InvalidResultType, Rejected};
        !matches!(
            self,
            Rejected(_) | Failed | InvalidResultType | InvalidCertificateType
        )
    }
}

/// An external CA client. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ExternalCa {
    urls: Arc<[String]>,
    tls: Arc<rustls::ClientConfig>,
}

impl ExternalCa {
    /// Creates a client that verifies the servers at `urls` against `roots` and presents the
    /// manager's current certificate.
    pub(crate) fn new(
        security: &SecurityConfig,
        urls: Vec<String>,
        roots: &Roots,
    ) -> Result<ExternalCa, TlsError> {
        Ok(ExternalCa {
            urls: urls.into(),
            tls: Arc::new(security.external_ca_client_config(roots)?),
        })
    }

    /// Requests a node certificate. Returns the unverified PEM.
    pub(crate) async fn sign(
        &self,
        csr: &[u8],
        names: NodeNames<'_>,
    ) -> Result<Vec<u8>, ExternalError> {
        let request = json!({
            "hosts": names.dns_names(),
            "certificate_request": String::from_utf8_lossy(csr),
            "subject": {
                "CN": names.node_id,
                "names": [{ "OU": names.role.organizational_unit(), "O": names.organization }],
                "SerialNumber": "",
            },
            "profile": "",
        });
        self.submit(request).await
    }

    /// Requests a cross-signed certificate for `root`. Returns the unverified PEM.
    pub(crate) async fn cross_sign(
        &self,
        root: &Certificate,
        request: &CrossSignRequest,
    ) -> Result<Vec<u8>, ExternalError> {
        let request = json!({
            "certificate_request": String::from_utf8_lossy(&request.csr),
            "subject": subject_json(root),
            "profile": CA_PROFILE,
            "extensions": [{
                "id": BASIC_CONSTRAINTS,
                "critical": request.constraints_critical,
                "value": HEXLOWER.encode(&request.constraints),
            }],
        });
        self.submit(request).await
    }

    /// Checks that at least one URL completes a TLS handshake. Otherwise returns every failure.
    pub(crate) async fn probe(&self) -> Result<(), Vec<ExternalError>> {
        let mut failures = Vec::new();
        for url in self.urls.iter() {
            match with_timeout(async { self.connect(&Address::parse(url)?).await }).await {
                Ok(_) => return Ok(()),
                Err(kind) => failures.push(external_error(url, kind)),
            }
        }
        Err(failures)
    }

    /// Tries each URL until one signs. Returns the last error if none does.
    async fn submit(&self, request: Value) -> Result<Vec<u8>, ExternalError> {
        let body = Bytes::from(request.to_string());
        let mut failure = external_error("", ExternalErrorKind::InvalidUrl);
        for url in self.urls.iter() {
            match with_timeout(self.post(url, body.clone())).await {
                Ok(certificate) => return Ok(certificate),
                Err(kind) => failure = external_error(url, kind),
            }
            tracing::warn!(%failure, "external CA request failed");
        }
        Err(failure)
    }

    async fn connect(&self, address: &Address) -> Result<TlsStream<TcpStream>, ExternalErrorKind> {
        let name = ServerName::try_from(address.host.clone())
            .map_err(|_| ExternalErrorKind::InvalidUrl)?;
        let stream = TcpStream::connect((address.host.as_str(), address.port))
            .await
            .map_err(|error| ExternalErrorKind::Connect(error.to_string()))?;

        TlsConnector::from(self.tls.clone())
            .connect(name, stream)
            .await
            .map_err(|error| ExternalErrorKind::Handshake(error.to_string()))
    }

    async fn post(&self, url: &str, body: Bytes) -> Result<Vec<u8>, ExternalErrorKind> {
        let address = Address::parse(url)?;
        let stream = self.connect(&address).await?;

        let http_error = |error: hyper::Error| match tls_error(&error) {
            // With TLS 1.3, the rejection of a client certificate arrives after the handshake.
            Some(alert) => ExternalErrorKind::Handshake(alert.to_string()),
            None => ExternalErrorKind::ConnectionLost(error.to_string()),
        };
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(http_error)?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));

        let request = Request::builder()
            .method(Method::POST)
            .uri(address.path)
            .header(header::HOST, address.authority)
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::new(body))
            .map_err(|_| ExternalErrorKind::InvalidUrl)?;

        let response = sender.send_request(request).await.map_err(http_error)?;
        let status = response.status();
        let body = read_body(response.into_body()).await.map_err(http_error)?;

        if status != StatusCode::OK {
            return Err(ExternalErrorKind::Status {
                code: status.as_u16(),
                body: excerpt(&body),
            });
        }
        parse_response(&body)
    }
}

async fn with_timeout<T>(
    work: impl Future<Output = Result<T, ExternalErrorKind>>,
) -> Result<T, ExternalErrorKind> {
    let result = tokio::time::timeout(REQUEST_TIMEOUT, work).await;
    result.unwrap_or(Err(ExternalErrorKind::Timeout))
}

fn external_error(url: &str, kind: ExternalErrorKind) -> ExternalError {
    ExternalError {
        url: url.to_owned(),
        kind,
    }
}

/// A parsed CA URL.
struct Address {
    /// Value of the `Host` header.
    authority: String,
    /// Host without IPv6 brackets.
    host: String,
    port: u16,
    path: String,
}

impl Address {
    fn parse(url: &str) -> Result<Address, ExternalErrorKind> {
        let uri: Uri = url.parse().map_err(|_| ExternalErrorKind::InvalidUrl)?;
        let authority = uri.authority().ok_or(ExternalErrorKind::InvalidUrl)?;
        if uri.scheme() != Some(&Scheme::HTTPS) || authority.as_str().contains('@') {
            return Err(ExternalErrorKind::InvalidUrl);
        }

        let path = uri.path_and_query().map_or("/", |path| path.as_str());
        let host = authority.host();
        let host = host.trim_start_matches('[').trim_end_matches(']');
        Ok(Address {
            authority: authority.to_string(),
            host: host.to_owned(),
            port: authority.port_u16().unwrap_or(DEFAULT_PORT),
            path: path.to_owned(),
        })
    }
}

/// Returns whether `url` is an HTTPS URL without credentials.
pub(crate) fn is_usable_url(url: &str) -> bool {
    Address::parse(url).is_ok()
}

/// Reads at most [`RESPONSE_BYTES_MAX`] of a response body.
async fn read_body(mut body: Incoming) -> Result<Vec<u8>, hyper::Error> {
    let mut bytes = Vec::new();
    while bytes.len() < RESPONSE_BYTES_MAX
        && let Some(frame) = body.frame().await
    {
        bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    bytes.truncate(RESPONSE_BYTES_MAX);
    Ok(bytes)
}

fn excerpt(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    text.trim().chars().take(EXCERPT_CHARS_MAX).collect()
}

/// Extracts the certificate from a CFSSL response.
fn parse_response(body: &[u8]) -> Result<Vec<u8>, ExternalErrorKind> {
    let response: Value =
        serde_json::from_slice(body).map_err(|error| ExternalErrorKind::Json(error.to_string()))?;
    let result = &response["result"];
    if response["success"] != true || result.is_null() {
        let errors = response["errors"].as_array().map_or(&[][..], Vec::as_slice);
        if errors.is_empty() {
            return Err(ExternalErrorKind::Failed);
        }

        let texts = errors.iter().map(|error| {
            let message = error["message"].as_str().unwrap_or_default();
            format!("{} {message}", error["code"])
        });
        let text = texts.collect::<Vec<_>>().join("; ");
        return Err(ExternalErrorKind::Rejected(excerpt(text.as_bytes())));
    }

    let result = result
        .as_object()
        .ok_or(ExternalErrorKind::InvalidResultType)?;
    let certificate = result.get("certificate").and_then(Value::as_str);
    let certificate = certificate.ok_or(ExternalErrorKind::InvalidCertificateType)?;
    Ok(certificate.as_bytes().to_vec())
}

/// Encodes the subject of `root` as CFSSL JSON.
fn subject_json(root: &Certificate) -> Value {
    /// CFSSL attribute names and their OIDs.
    const ATTRIBUTES: [(&str, &str); 5] = [
        ("C", "2.5.4.6"),
        ("ST", "2.5.4.8"),
        ("L", "2.5.4.7"),
        ("O", "2.5.4.10"),
        ("OU", "2.5.4.11"),
    ];

    // An entry of `names` holds one value per attribute, so an attribute's nth value is in entry n.
    let mut names: Vec<serde_json::Map<String, Value>> = Vec::new();
    if let Ok((_, parsed)) = X509Certificate::from_der(&root.der) {
        for (attribute_name, oid) in ATTRIBUTES {
            let attributes = parsed.subject().iter_attributes();
            let values = attributes
                .filter(|attribute| attribute.attr_type().to_id_string() == oid)
                .filter_map(|attribute| attribute.as_str().ok());
            for (position, value) in values.enumerate() {
                if names.len() == position {
                    names.push(serde_json::Map::new());
                }
                names[position].insert(attribute_name.into(), value.into());
            }
        }
    }

    json!({ "CN": root.common_name, "names": names })
}

#[cfg(test)]
mod tests {

    use std::time::{Instant, SystemTime};

    use super::*;
    use crate::api::roles::Role;
    use crate::identity::RootCa;
    use crate::identity::pki::issue::signing_request;
    use crate::identity::pki::private_key::PrivateKey;
    use crate::identity::testutil::authority::{Behavior, TestAuthority};
    use crate::identity::testutil::{TestCluster, TestNode};

    struct Fixture {
        cluster: TestCluster,
        manager: TestNode,
        server: TestAuthority,
    }

    impl Fixture {
        async fn new() -> Fixture {
            let cluster = TestCluster::new();
            Fixture {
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

        async fn request_certificate(&self, client: &ExternalCa) -> Result<Vec<u8>, ExternalError> {
            let csr = signing_request(&PrivateKey::generate().unwrap()).unwrap();
            client.sign(&csr, self.names()).await
        }
    }

    #[tokio::test]
    async fn signs_node_certificate() {
        let fixture = Fixture::new().await;
        let client = fixture.client(&[&fixture.server.url]);
        let issued = fixture.request_certificate(&client).await.unwrap();
        let now = SystemTime::now();
        let verified = fixture.cluster.root.verify(&issued, now).unwrap();
        let leaf = verified.leaf();
        assert_eq!(
            leaf.dns_names,
            ["swarm-manager", "joiner", "swarm-ca"].map(str::to_owned)
        );
        let request = &fixture.server.requests()[0];
        assert_eq!(
            request["hosts"],
            json!(["swarm-manager", "joiner", "swarm-ca"])
        );
        assert_eq!(request["profile"], "");
        assert_eq!(request["subject"]["CN"], "joiner");
        let name = json!([{"OU": "swarm-manager", "O": fixture.cluster.id}]);
        assert_eq!(request["subject"]["names"], name);
        client.probe().await.unwrap();
    }

    #[tokio::test]
    async fn failures_are_classified_and_described() {
        let fixture = Fixture::new().await;
        let client = fixture.client(&[&fixture.server.url]);
        let body = |text: &str| Behavior::Returns(text.to_owned());
        for (behavior, retryable, text) in [
            (
                Behavior::Fails(500),
                true,
                "unexpected status code in CSR response: 500 - out of order",
            ),
            (
                Behavior::StreamsForever,
                true,
                "unable to parse JSON response",
            ),
            (body("<html>"), true, "unable to parse JSON response"),
            (
                body(r#"{"success":false,"result":null,"errors":[{"code":5,"message":"policy"}]}"#),
                false,
                "response errors: [5 policy]",
            ),
            (
                body(r#"{"success":true,"result":null,"errors":[]}"#),
                false,
                "certificate signing request failed",
            ),
            (
                body(r#"{"success":false,"result":{"certificate":"x"}}"#),
                false,
                "certificate signing request failed",
            ),
            (
                body(r#"{"success":true,"result":"x"}"#),
                false,
                "invalid result type",
            ),
            (
                body(r#"{"success":true,"result":{"certificate":1}}"#),
                false,
                "invalid result certificate field type",
            ),
        ] {
            fixture.server.set_behavior(behavior);
            let failure = fixture.request_certificate(&client).await.unwrap_err();
            assert_eq!(failure.kind.is_retryable(), retryable, "{failure}");
            let expected = format!("external CA {}: {text}", fixture.server.url);
            assert!(failure.to_string().starts_with(&expected), "{failure}");
        }
    }

    // An unresponsive server delays the request by one timeout.
    #[tokio::test]
    async fn fails_over_to_next_url() {
        let fixture = Fixture::new().await;
        let unresponsive = TestAuthority::start(&fixture.cluster.root).await;
        unresponsive.set_behavior(Behavior::Hangs);
        let closed_port = "https://localhost:1/sign";
        let not_https = "http://localhost/sign";
        let client = fixture.client(&[
            closed_port,
            not_https,
            &unresponsive.url,
            &fixture.server.url,
        ]);
        let start = Instant::now();
        fixture.request_certificate(&client).await.unwrap();
        assert!(start.elapsed() >= REQUEST_TIMEOUT);
        assert_eq!(unresponsive.requests().len(), 1);
        client.probe().await.unwrap();

        let client = fixture.client(&[not_https, closed_port]);
        let failure = fixture.request_certificate(&client).await.unwrap_err();
        assert!(
            matches!(failure.kind, ExternalErrorKind::Connect(_)),
            "{failure}"
        );
        let failures = client.probe().await.unwrap_err();
        let kinds: Vec<_> = failures.iter().map(|failure| &failure.kind).collect();
        assert!(
            matches!(
                kinds[..],
                [ExternalErrorKind::InvalidUrl, ExternalErrorKind::Connect(_)]
            ),
            "{kinds:?}"
        );
    }

    #[tokio::test]
    async fn both_sides_verify_certificates() {
        let fixture = Fixture::new().await;
        let other = TestCluster::new();
        // A server with another root.
        let foreign = TestAuthority::start(&other.root).await;
        let client = fixture.client(&[&foreign.url]);
        let failures = client.probe().await.unwrap_err();
        assert!(
            matches!(failures[0].kind, ExternalErrorKind::Handshake(_)),
            "{failures:?}"
        );
        // A client that trusts the server, but whose own certificate is from another cluster.
        let outsider = other.node("outsider", Role::Manager);
        let urls = vec![fixture.server.url.clone()];
        let client =
            ExternalCa::new(&outsider.security, urls, fixture.cluster.root.roots()).unwrap();
        let failure = fixture.request_certificate(&client).await.unwrap_err();
        assert!(
            matches!(failure.kind, ExternalErrorKind::Handshake(_)),
            "{failure}"
        );
        assert!(fixture.server.requests().is_empty());
    }

    #[tokio::test]
    async fn cross_signs_root() {
        let fixture = Fixture::new().await;
        let new_root = RootCa::generate(SystemTime::now()).unwrap();
        let certificate = &new_root.roots().certificates()[0];
        let request = new_root.cross_sign_request().unwrap();
        let client = fixture.client(&[&fixture.server.url]);
        let signed = client.cross_sign(certificate, &request).await.unwrap();
        let signed = Certificate::parse_bundle(&signed).unwrap().swap_remove(0);
        let old_root = &fixture.cluster.root.roots().certificates()[0];
        assert!(signed.is_ca && signed.is_signed_by(old_root) && !signed.is_signed_by(certificate));
        assert_eq!(signed.subject, certificate.subject);
        assert_eq!(signed.public_key_info, certificate.public_key_info);
        let request = &fixture.server.requests()[0];
        assert_eq!(request["profile"], "CA");
        assert_eq!(request["subject"], json!({"CN": "swarm-ca", "names": []}));
    }

    #[test]
    fn parses_urls() {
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
