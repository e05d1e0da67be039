//! An HTTP client for a Docker API socket on this host.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::response::Response;
use http::header::{CONTENT_TYPE, HOST};
use http::{HeaderValue, Method, StatusCode};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio_util::task::TaskTracker;

use super::engine_config::EngineConfig;
use crate::docker_api::error::{Error, Result};

/// Timeout of `get` and `post`; streams have none. The Engine's `swarm join` may take 20 s.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_JSON_BYTES: usize = 64 << 20;

/// The Docker Engine or the manager of this host. Each request uses a new connection, so a restart
/// leaves no stale state. All methods fail with status 503 if the server is unreachable.
#[derive(Clone, Debug)]
pub struct Upstream {
    name: &'static str,
    socket: PathBuf,
    /// See [`Upstream::without_starting`].
    unit: Option<String>,
    /// The error with which every write is refused. It cannot be unset.
    refusal: Option<String>,
}

impl Upstream {
    /// Creates a client of a Docker Engine, without connecting.
    pub fn engine(socket: PathBuf) -> Upstream {
        Upstream {
            name: "the Docker Engine",
            socket,
            unit: None,
            refusal: None,
        }
    }

    /// Creates a client of a `swarmd`, without connecting.
    pub fn manager(socket: PathBuf) -> Upstream {
        Upstream {
            name: "swarmd",
            ..Upstream::engine(socket)
        }
    }

    /// Makes requests fail while the server's systemd `unit` is stopped or stopping. A connection
    /// to its socket would start it again, which only a client's request may do.
    pub(crate) fn without_starting(self, unit: Option<String>) -> Upstream {
        Upstream { unit, ..self }
    }

    /// Makes writes fail with status 403 if a `role` is given, which the error then names.
    pub(crate) fn read_only(self, role: Option<&'static str>) -> Upstream {
        let Some(role) = role else {
            return self;
        };
        let refusal = Some(format!(
            "role {role} may not change the objects of {}",
            self.name
        ));
        Upstream { refusal, ..self }
    }

    /// Makes writes fail with status 403, because they come from a plan. A deploy writes to the
    /// Engine only to create a local network, such as one with `driver: bridge`.
    pub(crate) fn read_only_for_plan(self) -> Upstream {
        let message = "a plan creates no network that is local to a host, and no service could \
                       join one; use the driver overlay";
        let refusal = Some(message.to_owned());
        Upstream { refusal, ..self }
    }

    async fn check_started(&self, unit: &str) -> Result<()> {
        let mut systemctl = tokio::process::Command::from(crate::spawn::command("systemctl"));
        systemctl.args(["is-active", "--", unit]).kill_on_drop(true);
        systemctl.envs(std::env::vars_os().filter(|(name, _)| name != "NOTIFY_SOCKET"));
        let output = tokio::time::timeout(CALL_TIMEOUT, systemctl.output()).await;
        let output = output.map_err(io::Error::from).flatten();
        let output = output.map_err(|error| self.unreachable(format!("systemctl: {error}")))?;
        match output.stdout.trim_ascii() {
            b"inactive" | b"deactivating" | b"failed" => {
                Err(self.unreachable(format!("it is stopped; run `systemctl start {unit}`")))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn socket(&self) -> &Path {
        &self.socket
    }

    /// Reads the Engine's settings. That takes a connection, which must not start it either.
    pub(super) async fn config(&self) -> Option<EngineConfig> {
        if let Some(unit) = &self.unit {
            self.check_started(unit).await.ok()?;
        }
        EngineConfig::read(&self.socket).await
    }

    /// Sends a GET request and decodes the response.
    pub async fn get(&self, uri: &str) -> Result<Value> {
        self.call(request(Method::GET, uri, Body::empty())?).await
    }

    /// Sends a POST request and decodes the response. An empty response is `null`.
    pub async fn post(&self, uri: &str, body: Option<Value>) -> Result<Value> {
        let body = body.map_or_else(Body::empty, |body| body.to_string().into());
        self.call(request(Method::POST, uri, body)?).await
    }

    /// Sends a GET request and returns the response as a stream.
    pub(crate) async fn stream(&self, uri: &str) -> Result<Response> {
        self.forward(request(Method::GET, uri, Body::empty())?)
            .await
    }

    /// Forwards a request, streaming both bodies. A protocol upgrade becomes a byte tunnel.
    pub(super) async fn forward(&self, mut request: Request) -> Result<Response> {
        if let Some(refusal) = &self.refusal
            && !request.method().is_safe()
        {
            return Err(Error::forbidden(refusal.clone()));
        }

        // Each request gets its own connection, since it may turn into a tunnel.
        let stream = self.connect().await?;
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
        let (mut sender, connection) = handshake.await.map_err(|e| self.unreachable(e))?;
        tokio::spawn(connection.with_upgrades());

        // Take the client's side of a possible upgrade before the request is given away.
        let tunnels: TaskTracker = request.extensions_mut().remove().unwrap_or_default();
        let client = hyper::upgrade::on(&mut request);
        // Older clients send the socket path as `Host`, which the Engine's HTTP server rejects.
        request
            .headers_mut()
            .insert(HOST, HeaderValue::from_static("docker"));
        let mut response = sender
            .send_request(request)
            .await
            .map_err(|e| self.unreachable(e))?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            tunnels.spawn(tunnel(client, hyper::upgrade::on(&mut response)));
        }
        Ok(response.map(Body::new))
    }

    /// Opens a connection. Its user must itself respect [`Upstream::read_only`].
    pub(crate) async fn connect(&self) -> Result<UnixStream> {
        if let Some(unit) = &self.unit {
            self.check_started(unit).await?;
        }
        let stream = UnixStream::connect(&self.socket).await;
        stream.map_err(|error| self.unreachable(error))
    }

    async fn call(&self, request: Request) -> Result<Value> {
        let call = async { decode(self.forward(request).await?).await };
        tokio::time::timeout(CALL_TIMEOUT, call)
            .await
            .map_err(|e| self.unreachable(e))?
    }

    pub(super) fn unreachable(&self, cause: impl Display) -> Error {
        let name = self.name;
        let socket = self.socket.display();
        Error::unavailable(format!("cannot reach {name} at {socket}: {cause}"))
    }
}

/// Connects a client to the Engine once both connections have been upgraded.
async fn tunnel(client: OnUpgrade, engine: OnUpgrade) -> io::Result<()> {
    let (client, engine) = tokio::try_join!(client, engine).map_err(io::Error::other)?;
    relay(TokioIo::new(client), TokioIo::new(engine)).await
}

/// Copies bytes in both directions, propagating half-close.
pub(crate) async fn relay(
    client: impl AsyncRead + AsyncWrite,
    engine: impl AsyncRead + AsyncWrite,
) -> io::Result<()> {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_engine, mut to_engine) = tokio::io::split(engine);
    let input = async {
        // A process may exit without reading all of its input; its output must still arrive.
        let _ = tokio::io::copy(&mut from_client, &mut to_engine).await;
        let _ = to_engine.shutdown().await;
        Ok(())
    };
    let output = async {
        tokio::io::copy(&mut from_engine, &mut to_client).await?;
        to_client.shutdown().await
    };
    tokio::try_join!(input, output).map(drop)
}

/// Builds a request with a JSON content type.
pub(super) fn request(method: Method, uri: &str, body: Body) -> Result<Request> {
    let builder = http::Request::builder().method(method).uri(uri);
    let request = builder.header(CONTENT_TYPE, "application/json").body(body);
    request.map_err(|error| Error::invalid(format!("invalid request: {error}")))
}

async fn read_body(body: Body) -> Result<Bytes> {
    let bytes = axum::body::to_bytes(body, MAX_JSON_BYTES).await;
    bytes.map_err(|error| Error::unavailable(format!("cannot read response: {error}")))
}

/// Decodes a JSON response. A status other than 2xx becomes an error.
pub(crate) async fn decode(response: Response) -> Result<Value> {
    let status = response.status();
    let body = read_body(response.into_body()).await?;
    let value = serde_json::from_slice::<Value>(&body);
    if !status.is_success() {
        let value = value.unwrap_or_default();
        let text = String::from_utf8_lossy(&body);
        return Err(Error::new(
            status,
            value["message"].as_str().unwrap_or(text.trim()),
        ));
    }
    if body.is_empty() {
        return Ok(Value::Null);
    }
    value.map_err(|error| Error::internal(format!("cannot decode response: {error}")))
}
