//! A client of one node's Docker Engine. It keeps its connection, since each costs an ssh login.

use std::os::fd::OwnedFd;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use axum::body::Body;
use http::{Method, Request, Response, StatusCode, header};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::UnixStream;
use tokio::process::Child;
use tokio::time::timeout;

use super::access::{Access, Login};

/// Time for a call that streams no archive. It includes a login, at which ssh may ask a question.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
const JSON_BYTES_MAX: usize = 64 << 20;

/// An Engine's refusal of a request.
#[derive(Debug, thiserror::Error)]
#[error("the Engine of node {node} answered: {message}")]
pub struct Refused {
    status: StatusCode,
    node: String,
    message: String,
}

/// Turns a refusal with this status into `None`.
pub fn unless<T>(status: StatusCode, result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error)
            if error
                .downcast_ref::<Refused>()
                .is_some_and(|it| it.status == status) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}

pub struct Engine {
    /// The name of its node.
    pub node: String,
    pub access: Access,
    pub hostname: String,
    pub data_root: String,
    connection: Option<(SendRequest<Body>, Child)>,
    next_login: Login,
}

impl Engine {
    /// Connects to the Engine of a node. `flag` is the option with which the operator can give another
    /// address.
    pub async fn connect(
        access: Access,
        node_id: &str,
        node: &str,
        flag: &str,
    ) -> anyhow::Result<Engine> {
        let mut engine = Engine {
            node: node.to_owned(),
            access,
            hostname: String::new(),
            data_root: String::new(),
            connection: None,
            next_login: Login::First,
        };
        let remedy = format!(
            "name a user who may run docker on {node} with `{flag} ssh://USER@HOST`, or give that flag a \
             Docker context"
        );
        let info = engine
            .get("/info")
            .await
            .map_err(|error| anyhow!("{error}; {remedy}"))?;

        engine.next_login = Login::Later;
        engine.hostname = text(&info["Name"]);
        engine.data_root = text(&info["DockerRootDir"]);
        ensure!(
            info["Swarm"]["NodeID"] == node_id,
            "{} leads to the Engine of {}, which is not node {node}; {remedy}",
            engine.access,
            engine.hostname
        );
        Ok(engine)
    }

    /// Fails unless a further login needs no answer. A move logs in again while its replicas are stopped,
    /// and to clean up after a failure.
    pub async fn require_silent_login(mut self) -> anyhow::Result<Engine> {
        if matches!(self.access, Access::Ssh(_)) {
            self.disconnect();
            self.get("/_ping").await.map_err(|error| {
                anyhow!(
                    "{error}; a move needs a login that asks no question; run `ssh-copy-id` for that \
                     host, or `ssh-add` if your key has a passphrase"
                )
            })?;
        }
        Ok(self)
    }

    pub async fn get(&mut self, uri: &str) -> anyhow::Result<Value> {
        self.call(Method::GET, uri, Body::empty()).await
    }

    pub async fn post(&mut self, uri: &str, body: &Value) -> anyhow::Result<Value> {
        self.call(Method::POST, uri, body.to_string().into()).await
    }

    /// Deletes an object, if it exists.
    pub async fn delete(&mut self, uri: &str) -> anyhow::Result<()> {
        unless(
            StatusCode::NOT_FOUND,
            self.call(Method::DELETE, uri, Body::empty()).await,
        )
        .map(drop)
    }

    /// Sends a request, and reads the whole response. One that is not JSON becomes `null`.
    pub async fn call(&mut self, method: Method, uri: &str, body: Body) -> anyhow::Result<Value> {
        let call = async { read_json(self.send(method, uri, body).await?).await };
        match timeout(CALL_TIMEOUT, call).await {
            Ok(result) => result,
            Err(_) => bail!("the Engine of node {} does not answer", self.node),
        }
    }

    /// Sends a request, and returns a successful response as a stream. There is no timeout.
    pub async fn send(
        &mut self,
        method: Method,
        uri: &str,
        body: Body,
    ) -> anyhow::Result<Response<Body>> {
        let builder = Request::builder()
            .method(method)
            .uri(uri)
            .header(header::HOST, "docker");
        let request = builder
            .header(header::CONTENT_TYPE, "application/json")
            .body(body)?;

        // The connection is taken out meanwhile, so that it ends if this future is dropped.
        let mut connection = self.connection.take();
        if let Some((sender, _)) = &mut connection
            && sender.ready().await.is_err()
        {
            connection = None;
        }
        let (mut sender, child) = match connection {
            Some(connection) => connection,
            None => self.dial().await?,
        };
        let response = match sender.send_request(request).await {
            Ok(response) => response.map(Body::new),
            Err(error) if error.is_user() => bail!(
                "the archive for node {} was cut short at its source",
                self.node
            ),
            Err(error) => return Err(self.unreachable(child, error).await),
        };
        self.connection = Some((sender, child));

        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let message = read_json(response).await.unwrap_or_default()["message"].take();
        bail!(Refused {
            status,
            node: self.node.clone(),
            message: message.as_str().map_or(status.to_string(), str::to_owned),
        })
    }

    /// Drops the connection, whose last response may never end.
    pub fn disconnect(&mut self) {
        self.connection = None;
    }

    async fn dial(&self) -> anyhow::Result<(SendRequest<Body>, Child)> {
        // ssh makes its input non-blocking, which must not affect its output.
        let ((output, stdout), (input, stdin)) = (socket_pair()?, socket_pair()?);
        let mut command = self.access.dial(self.next_login);
        command.stdin(stdin).stdout(stdout);
        command.stderr(Stdio::piped()).kill_on_drop(true);
        let program = command.as_std().get_program().display().to_string();
        let child = command
            .spawn()
            .with_context(|| format!("cannot run {program}; install it"))?;

        let (sender, connection) = handshake(TokioIo::new(tokio::io::join(output, input))).await?;
        tokio::spawn(connection);
        Ok((sender, child))
    }

    /// Describes a broken connection, in the words of ssh or `docker` if they have said why.
    async fn unreachable(&self, child: Child, error: hyper::Error) -> anyhow::Error {
        let output = timeout(Duration::from_secs(2), child.wait_with_output()).await;
        let said = output
            .ok()
            .and_then(Result::ok)
            .map(|it| it.stderr)
            .unwrap_or_default();
        let said = String::from_utf8_lossy(&said);
        let cause = said
            .lines()
            .next_back()
            .map_or(error.to_string(), str::to_owned);
        let cause = cause.trim_end_matches(['.', '\r']);
        anyhow!(
            "cannot reach the Engine of node {} through {}: {cause}",
            self.node,
            self.access
        )
    }
}

/// Returns our end of a channel to a child, and the child's. A socket has a larger buffer than a pipe.
fn socket_pair() -> std::io::Result<(UnixStream, OwnedFd)> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    Ok((UnixStream::from_std(ours)?, theirs.into()))
}

async fn read_json(response: Response<Body>) -> anyhow::Result<Value> {
    let bytes = axum::body::to_bytes(response.into_body(), JSON_BYTES_MAX).await?;
    Ok(serde_json::from_slice(&bytes).unwrap_or_default())
}

pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

pub fn elements(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
