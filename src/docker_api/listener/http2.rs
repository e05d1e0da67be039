//! Connections that begin with the HTTP/2 preface.
//!
//! Engine 29 serves gRPC over plain HTTP/2 on its socket, and BuildKit's clients try that first.
//! Such a connection is passed to the Engine unread. That Engine serves the rest of its API over
//! HTTP/2 too, so a swarm request on such a connection gets the answer of a worker. The `docker` CLI
//! sends those with HTTP/1.1.
//!
//! A listener that must not reach the Engine in this way answers with an HTTP/1.1 error, as an older
//! Engine does. The client then falls back to HTTP/1.1, where the listener checks each request.

use std::io::{self, Cursor};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::docker_api::proxy::{Upstream, relay};

/// The first bytes from an HTTP/2 client (RFC 9113, section 3.4).
pub(super) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Time for a refused client to read the answer and to close its connection.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// The protocol of a connection.
pub(super) enum Protocol {
    Http1,
    Http2,
}

/// Reads until the protocol of a connection is known. Returns the protocol, and a stream that
/// yields the bytes that were read once more.
pub(super) async fn detect<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
) -> io::Result<(Protocol, impl AsyncRead + AsyncWrite + Unpin + use<S>)> {
    // A request of HTTP/1.1 may be shorter than the preface, so stop at the first difference.
    let mut start = [0; PREFACE.len()];
    let mut length = 0;
    while length < PREFACE.len() && PREFACE.starts_with(&start[..length]) {
        match stream.read(&mut start[length..]).await? {
            0 => break,
            count => length += count,
        }
    }

    let start = start[..length].to_vec();
    let protocol = if start == PREFACE {
        Protocol::Http2
    } else {
        Protocol::Http1
    };

    let (rest, writer) = tokio::io::split(stream);
    Ok((
        protocol,
        tokio::io::join(Cursor::new(start).chain(rest), writer),
    ))
}

/// Passes an HTTP/2 connection to `engine` or, without one, refuses it.
pub(super) async fn serve(
    client: impl AsyncRead + AsyncWrite + Unpin,
    engine: Option<&Upstream>,
) -> io::Result<()> {
    let Some(engine) = engine else {
        let reason = "this listener serves only HTTP/1.1";
        return refuse(client, "505 HTTP Version Not Supported", reason).await;
    };

    match engine.connect().await {
        Ok(engine) => relay(client, engine).await,
        Err(error) => refuse(client, "503 Service Unavailable", &error.to_string()).await,
    }
}

/// Answers with an HTTP/1.1 error, and closes the connection.
async fn refuse(
    mut client: impl AsyncRead + AsyncWrite + Unpin,
    status: &str,
    reason: &str,
) -> io::Result<()> {
    let response = format!("HTTP/1.1 {status}\r\nConnection: close\r\n\r\n{reason}\n");
    let refusal = async {
        client.write_all(response.as_bytes()).await?;
        client.shutdown().await?;

        // Closing with unread input would reset the connection, and could discard the answer.
        tokio::io::copy(&mut client, &mut tokio::io::sink())
            .await
            .map(drop)
    };
    tokio::time::timeout(REFUSAL_TIMEOUT, refusal).await?
}
