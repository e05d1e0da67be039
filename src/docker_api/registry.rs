//! Lookup of an image's digest and platforms in its registry, and the check of a login.
//!
//! Registries are reached over HTTPS and verified against the system's root certificates. As in
//! Docker, a registry on `localhost` or 127.0.0.0/8 may also use plain HTTP.

use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use http::StatusCode;
use http::header::{ACCEPT, AUTHORIZATION, WWW_AUTHENTICATE};
use http_body_util::{BodyExt as _, Limited};
use regex::Regex;
use reqwest::{Client, RequestBuilder, Response, Url};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};

use super::error::{Error, Result};
use super::proxy::Upstream;
use crate::api::image_ref::{ImageRef, parse_domain, registry_host, server_address};
use crate::identity::tls::connect::is_untrusted;
use crate::runtime::blocking;

/// Shorter than the request deadline, so that a service is still created if its registry hangs.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum size of any response: the largest manifest that registries are expected to support.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// The status of the error for a registry whose certificate is not trusted.
const UNTRUSTED: StatusCode = StatusCode::BAD_GATEWAY;
const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const MEDIA_TYPES: [&str; 4] = [
    OCI_INDEX,
    "application/vnd.docker.distribution.manifest.list.v2+json",
    OCI_MANIFEST,
    "application/vnd.docker.distribution.manifest.v2+json",
];
const PLATFORM_KEYS: [&str; 5] = ["architecture", "os", "os.version", "os.features", "variant"];

/// Returns `{"Descriptor": {"mediaType", "digest", "size"}, "Platforms": [...]}` for an image.
/// `auth` is the value of the `X-Registry-Auth` header and may be empty.
pub(crate) async fn inspect(image: &str, auth: &str) -> Result<Value> {
    let reference = ImageRef::parse(image)
        .map_err(|_| Error::invalid(format!("invalid reference format: {image:?}")))?;
    let auth = decode_credentials(auth).unwrap_or(RegistryAuth::Anonymous);
    let lookup = async {
        let repository = Repository::open(&reference.domain, Some(&reference.path), auth).await?;
        describe(&repository, &reference).await
    };
    with_timeout(lookup).await.map_err(|error| {
        let message = format!("cannot resolve image {image}: {error}");
        match error.status {
            UNTRUSTED => Error::internal(message),
            status => Error::new(status, message),
        }
    })
}

/// A registry's verdict on a user name and password.
#[derive(Debug)]
pub enum LoginCheck {
    Accepted,
    Rejected(Error),
    /// The registry answers, but its certificate is not trusted, so it was not sent the password.
    Untrusted(Error),
    /// The registry could not be reached, or has failed.
    Unknown(Error),
}

/// Tries a login at a registry. If that gives no verdict, `engine` is asked to try, since only an
/// Engine is configured with private CAs, proxies and insecure registries.
pub async fn check_login(
    host: &str,
    username: &str,
    password: &str,
    engine: &Upstream,
) -> LoginCheck {
    let Some(domain) = parse_domain(host) else {
        return LoginCheck::Unknown(Error::invalid("invalid registry host"));
    };

    let direct = async {
        let auth = RegistryAuth::Basic(username.to_owned(), password.to_owned());
        let root = Repository::open(&domain, None, auth).await?;
        send(root.client.get(&root.url), &root.auth).await
    };
    let cause = match with_timeout(direct).await {
        Ok(_) => return LoginCheck::Accepted,
        Err(error)
            if matches!(
                error.status,
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
            ) =>
        {
            return LoginCheck::Rejected(error);
        }
        Err(error) => error,
    };

    // The registry gave no verdict. If the Engine gets none either, report the first error.
    let address = server_address(&domain);
    let login = json!({ "username": username, "password": password, "serveraddress": address });
    match with_timeout(engine.post("/auth", Some(login))).await {
        Ok(_) => LoginCheck::Accepted,
        Err(error) if error.message.contains("x509: ") => LoginCheck::Untrusted(error),
        Err(error) if is_rejection(&error) => LoginCheck::Rejected(error),
        Err(_) if cause.status == UNTRUSTED => LoginCheck::Untrusted(cause),
        Err(_) => LoginCheck::Unknown(cause),
    }
}

/// Returns true if an Engine's login has failed although the registry was in service.
///
/// A rejection has no fixed status or text. An Engine tries an insecure registry with HTTPS and then
/// with HTTP, for example, and reports only the "400 Bad Request" of the second attempt.
fn is_rejection(error: &Error) -> bool {
    static NO_SERVICE: LazyLock<Regex> = LazyLock::new(|| {
        let pattern = "(?i)dial tcp|connection re|timeout|timed out|deadline exceeded|EOF|\
                       toomanyrequests|unavailable| (429|5[0-9][0-9]) ";
        Regex::new(pattern).expect("the pattern is a valid constant")
    });

    // Status 503 means that the Engine is unreachable, and 404 or 501 that it is a bare manager.
    let has_tried = matches!(error.status.as_u16(), 400 | 401 | 403 | 500);
    has_tried && !NO_SERVICE.is_match(&error.message)
}

async fn with_timeout<T>(call: impl Future<Output = Result<T>>) -> Result<T> {
    let result = tokio::time::timeout(TIMEOUT, call).await;
    result.unwrap_or_else(|_| Err(Error::internal("registry timed out")))
}

/// The credentials for a registry.
enum RegistryAuth {
    Anonymous,
    /// A user name and password.
    Basic(String, String),
    Bearer(String),
}

/// An authenticated client of one repository.
struct Repository {
    client: Client,
    url: String,
    auth: RegistryAuth,
}

impl Repository {
    /// Contacts the registry and, if it requires a token, obtains one with the credentials.
    /// Without a repository `name`, the result addresses the API's root, which serves to test a
    /// login.
    async fn open(domain: &str, name: Option<&str>, mut auth: RegistryAuth) -> Result<Repository> {
        // Fails only if a provider is already installed.
        let _ = crate::identity::tls::crypto_provider().install_default();

        let host = registry_host(domain);
        // Never send credentials in plaintext, even if the token URL or a redirect says `http`.
        let builder = Client::builder().https_only(!is_loopback(host));
        // Building a client reads the system's root certificates from disk.
        let build = blocking(|| builder.user_agent("swarmd").build());
        let client = build.await.map_err(internal_error)?;

        // Ask the API's root how to authenticate. Only a registry on loopback may fall back to
        // plain HTTP.
        let mut base = format!("https://{host}/v2/");
        let mut ping = client.get(&base).send().await;
        if ping.as_ref().is_err_and(|error| !is_untrusted(error)) && is_loopback(host) {
            base = format!("http://{host}/v2/");
            ping = client.get(&base).send().await;
        }
        let ping = ping.map_err(request_error)?;

        // Exchange the credentials for a token, if the registry asks for one. A host to which the
        // registry has redirected must not choose where the password goes.
        let is_from_registry =
            Url::parse(&base).is_ok_and(|url| url.origin() == ping.url().origin());
        if is_from_registry
            && let Some(request) = token_request(&client, &ping, name)
            && !matches!(auth, RegistryAuth::Bearer(_))
        {
            let token_response: Value = parse(&send(request, &auth).await?)?;
            let token = token_response["token"]
                .as_str()
                .or(token_response["access_token"].as_str());
            let token = token.ok_or_else(|| Error::internal("registry granted no token"))?;
            auth = RegistryAuth::Bearer(token.into());
        }

        Ok(Repository {
            client,
            url: base + name.unwrap_or_default(),
            auth,
        })
    }

    /// Fetches a manifest or blob. `kind` is `manifests` or `blobs`, and `id` a tag or digest.
    async fn get(&self, kind: &str, id: &str) -> Result<Bytes> {
        let request = self.client.get(format!("{}/{kind}/{id}", self.url));
        send(request.header(ACCEPT, MEDIA_TYPES.join(", ")), &self.auth).await
    }
}

/// Returns the request for a pull token, if `ping`, the response to `GET /v2/`, asks for one.
fn token_request(
    client: &Client,
    ping: &Response,
    repository: Option<&str>,
) -> Option<RequestBuilder> {
    let header = ping.headers().get(WWW_AUTHENTICATE)?.to_str().ok()?;
    let challenges = http_auth::parse_challenges(header).ok()?;
    let bearer = challenges
        .iter()
        .find(|c| c.scheme.eq_ignore_ascii_case("bearer"))?;

    let param = |name: &str| {
        let (_, value) = bearer
            .params
            .iter()
            .find(|(key, _)| key.eq_ignore_ascii_case(name))?;
        Some(value.to_unescaped())
    };
    let scope = repository.map(|name| format!("repository:{name}:pull"));
    Some(
        client
            .get(param("realm")?)
            .query(&[("scope", scope), ("service", param("service"))]),
    )
}

/// Returns the body of a successful response of at most [`MAX_RESPONSE_BYTES`].
async fn send(request: RequestBuilder, auth: &RegistryAuth) -> Result<Bytes> {
    let request = match auth {
        RegistryAuth::Anonymous => request,
        RegistryAuth::Basic(user, password) => request.basic_auth(user, Some(password)),
        RegistryAuth::Bearer(token) => request.bearer_auth(token),
    };
    let (client, request) = request.build_split();
    let request = request.map_err(internal_error)?;

    // A registry on loopback may use plain HTTP, and could name a remote token server that does too.
    // Redirects need no such check, because one to another host drops the header for good.
    let url = request.url();
    let host = url.host_str().unwrap_or_default();
    if request.headers().contains_key(AUTHORIZATION)
        && url.scheme() != "https"
        && !is_loopback(host)
    {
        return Err(Error::internal(format!(
            "credentials are not sent to {host} without TLS; give the registry an https token server"
        )));
    }

    let response = client.execute(request).await.map_err(request_error)?;
    let status = response.status();
    let message = format!("registry responded with {status}");
    match status {
        StatusCode::OK => {}
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::NOT_FOUND => {
            return Err(Error::new(status, message));
        }
        _ => return Err(Error::internal(message)),
    }

    let body = Limited::new(reqwest::Body::from(response), MAX_RESPONSE_BYTES);
    let read_error = |e| Error::internal(format!("cannot read the registry's response: {e}"));
    Ok(body.collect().await.map_err(read_error)?.to_bytes())
}

/// Fetches an image's manifest and builds the result of [`inspect`].
async fn describe(repository: &Repository, reference: &ImageRef) -> Result<Value> {
    let id = reference.digest.as_ref().or(reference.tag.as_ref());
    let id = id.map_or("latest", String::as_str);
    let bytes = repository.get("manifests", id).await?;

    // Compute the digest from the bytes. If a SHA-256 digest was requested, the two must match.
    let digest = format!(
        "sha256:{}",
        HEXLOWER.encode(digest(&SHA256, &bytes).as_ref())
    );
    if id.starts_with("sha256:") && id != digest {
        return Err(Error::internal(format!(
            "registry returned a manifest with digest {digest}"
        )));
    }

    // An index lists its platforms. A single image names its platform in its config blob.
    let document: Value = parse(&bytes)?;
    let (default_type, platforms) = if let Some(entries) = document["manifests"].as_array() {
        let platforms = entries.iter().filter_map(|e| platform(&e["platform"]));
        (OCI_INDEX, platforms.collect())
    } else {
        let platform = config_platform(repository, &document["config"]).await;
        (OCI_MANIFEST, Vec::from_iter(platform))
    };

    let media_type = document["mediaType"].as_str().unwrap_or(default_type);
    Ok(json!({
        "Descriptor": { "mediaType": media_type, "digest": digest, "size": bytes.len() },
        "Platforms": (!platforms.is_empty()).then_some(platforms),
    }))
}

/// Parses the response of a registry, which the client has chosen.
fn parse(json: &[u8]) -> Result<Value> {
    super::request::check_json_size(json)?;
    serde_json::from_slice(json).map_err(internal_error)
}

/// Reads the platform of a single-platform image from its config blob.
async fn config_platform(repository: &Repository, config: &Value) -> Option<Value> {
    let blob = repository
        .get("blobs", config["digest"].as_str()?)
        .await
        .ok()?;
    platform(&parse(&blob).ok()?)
}

/// Extracts the platform fields from a JSON object, if it has any.
fn platform(source: &Value) -> Option<Value> {
    let mut members = source.as_object()?.clone();
    members.retain(|key, _| PLATFORM_KEYS.contains(&key.as_str()));
    (!members.is_empty()).then_some(Value::Object(members))
}

/// Decodes an `X-Registry-Auth` header, which is JSON in URL-safe base64.
fn decode_credentials(header: &str) -> Option<RegistryAuth> {
    let bytes = BASE64URL_NOPAD
        .decode(header.trim_end_matches('=').as_bytes())
        .ok()?;
    let config: Value = serde_json::from_slice(&bytes).ok()?;

    let get = |key: &str| {
        let (_, value) = config
            .as_object()?
            .iter()
            .find(|(k, _)| k.eq_ignore_ascii_case(key))?;
        value
            .as_str()
            .filter(|value| !value.is_empty())
            .map(String::from)
    };
    let basic = || Some(RegistryAuth::Basic(get("username")?, get("password")?));
    get("registrytoken")
        .map(RegistryAuth::Bearer)
        .or_else(basic)
}

fn is_loopback(registry: &str) -> bool {
    let host = registry
        .rsplit_once(':')
        .map_or(registry, |(host, _port)| host);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

fn request_error(error: reqwest::Error) -> Error {
    if is_untrusted(&error) {
        return Error::new(UNTRUSTED, internal_error(error).message);
    }
    internal_error(error)
}

/// Returns status 500 with the chain of causes.
fn internal_error(error: impl Into<anyhow::Error>) -> Error {
    Error::internal(format!("{:#}", error.into()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::Router;
    use axum::response::{IntoResponse as _, Redirect};
    use axum::routing::get;
    use http::{HeaderMap, Uri};
    use parking_lot::Mutex;

    use super::*;

    /// Looks up an image with a password, in a registry on loopback whose token server is the same
    /// listener under the name `token_host`. Returns the error.
    async fn lookup_error(token_host: &str) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let challenge = format!(r#"Bearer realm="http://{token_host}:{port}/token""#);
        let ping =
            move || async move { (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, challenge)]) };
        let router = Router::new()
            .route("/v2/", get(ping))
            .route("/token", get(|| async { StatusCode::FORBIDDEN }));
        tokio::spawn(axum::serve(listener, router).into_future());
        let auth = BASE64URL_NOPAD.encode(br#"{"username":"user","password":"secret"}"#);
        let result = inspect(&format!("127.0.0.1:{port}/app"), &auth).await;
        result.unwrap_err().to_string()
    }

    #[tokio::test]
    async fn password_is_sent_in_plaintext_only_to_loopback() {
        let error = lookup_error("127.0.0.1").await;
        assert!(error.contains("403 Forbidden"), "{error}");
        // Not a loopback address, although a connection to it would stay on this host.
        let error = lookup_error("0.0.0.0").await;
        assert!(error.contains("not sent to 0.0.0.0 without TLS"), "{error}");
    }

    #[tokio::test]
    async fn login_is_rejected_only_by_a_verdict_of_the_token_server() {
        for (status, expected) in [
            (StatusCode::OK, "Accepted"),
            (StatusCode::UNAUTHORIZED, "Rejected"),
            (StatusCode::FORBIDDEN, "Rejected"),
            (StatusCode::TOO_MANY_REQUESTS, "Unknown"),
        ] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let host = listener.local_addr().unwrap().to_string();
            let challenge = format!(r#"Bearer realm="http://{host}/token""#);
            let router = Router::new()
                .route(
                    "/v2/",
                    get(move || async move { [(WWW_AUTHENTICATE, challenge)] }),
                )
                .route(
                    "/token",
                    get(move || async move { (status, r#"{"token":"t"}"#) }),
                );
            tokio::spawn(axum::serve(listener, router).into_future());
            let engine = Upstream::engine("/nonexistent".into());
            let check = check_login(&host, "user", "secret", &engine).await;
            assert!(format!("{check:?}").starts_with(expected), "{check:?}");
        }
    }

    #[tokio::test]
    async fn engine_decides_on_a_login_at_a_self_signed_registry() {
        let host = crate::identity::testutil::self_signed_server()
            .await
            .to_string();
        let dir = tempfile::tempdir().unwrap();
        let engine = Upstream::engine(dir.path().join("absent"));
        let check = check_login(&host, "user", "wrong", &engine).await;
        assert!(matches!(check, LoginCheck::Untrusted(_)), "{check:?}");

        let cases = [
            (
                "login attempt failed with status: 401 Unauthorized",
                "Rejected",
            ),
            (
                "login attempt failed with status: 400 Bad Request",
                "Rejected",
            ),
            (
                r#"Get "https://r.test/v2/": denied: access forbidden"#,
                "Rejected",
            ),
            ("error parsing HTTP 403 response body", "Rejected"),
            ("x509: certificate signed by unknown authority", "Untrusted"),
            (
                "login attempt failed with status: 502 Bad Gateway",
                "Untrusted",
            ),
            ("dial tcp: i/o timeout", "Untrusted"),
        ];
        for (number, (message, expected)) in cases.into_iter().enumerate() {
            let socket = dir.path().join(number.to_string());
            let router = Router::new().fallback(move || async move { Error::internal(message) });
            let listener = tokio::net::UnixListener::bind(&socket).unwrap();
            tokio::spawn(axum::serve(listener, router).into_future());

            let check = check_login(&host, "user", "wrong", &Upstream::engine(socket)).await;
            assert!(format!("{check:?}").starts_with(expected), "{check:?}");
        }
    }

    /// Serves `router` on a port of its own, and returns `HOST:PORT`.
    async fn serve(router: Router) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = listener.local_addr().unwrap().to_string();
        tokio::spawn(axum::serve(listener, router).into_future());
        host
    }

    #[tokio::test]
    async fn host_to_which_a_registry_redirects_gets_no_credentials() {
        // The other host first redirects to itself, and then names itself as the token server.
        let requests = Arc::new(Mutex::new(Vec::new()));
        let log = requests.clone();
        let answer = move |uri: Uri, headers: HeaderMap| async move {
            let credentials = headers.get(AUTHORIZATION);
            log.lock().push(format!("{} {credentials:?}", uri.path()));
            if uri.path() == "/first" {
                return Redirect::temporary("/second").into_response();
            }
            let host = headers["host"].to_str().unwrap();
            let challenge = format!(r#"Bearer realm="http://{host}/token""#);
            (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, challenge)]).into_response()
        };
        let other = serve(Router::new().fallback(answer)).await;
        let redirect = Redirect::temporary(&format!("http://{other}/first"));
        let registry = serve(Router::new().fallback(move || async move { redirect })).await;

        for login in [
            r#"{"username":"user","password":"secret"}"#,
            r#"{"registrytoken":"secret"}"#,
        ] {
            let auth = BASE64URL_NOPAD.encode(login.as_bytes());
            inspect(&format!("{registry}/app"), &auth)
                .await
                .unwrap_err();

            // Both the API's root and the manifest were redirected.
            let received = std::mem::take(&mut *requests.lock());
            assert_eq!(
                received,
                ["/first None", "/second None"].repeat(2),
                "{login}"
            );
        }
    }
}
