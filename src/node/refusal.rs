//! The responses of a node that runs but cannot serve, because it is locked or its disk is full.
//!
//! With its ports closed, such a manager would look lost. Its peers would then advise a forced
//! recovery, which abandons the writes that only this manager holds.

use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt as _;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Status;
use tonic::service::Routes;

use crate::identity::tls::connect::NotServing;
use crate::services::server::{Listener, bind_remote};

/// The most connections to the remote port that are held at once.
const CONNECTIONS_MAX: usize = 64;
/// The time a client has to read the alert and disconnect.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Responds to every connection to `address` with the TLS alert for `reason`, until dropped.
/// Returns only if the address cannot be bound.
pub(super) async fn refuse_peers(address: SocketAddr, reason: NotServing) {
    let Ok(Listener::Remote(listener)) = bind_remote(address).await else {
        tracing::warn!(%address, "cannot listen on the remote port");
        return;
    };
    let refuse = |mut stream: TcpStream| async move {
        stream.write_all(&reason.alert()).await?;
        // Closing with unread data would reset the connection, and the alert could be lost.
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    TcpListenerStream::new(listener)
        .for_each_concurrent(CONNECTIONS_MAX, |accepted| async move {
            match accepted {
                Ok(stream) => drop(tokio::time::timeout(REFUSAL_TIMEOUT, refuse(stream)).await),
                // For example, out of file descriptors. Do not spin.
                Err(_) => tokio::time::sleep(REFUSAL_TIMEOUT).await,
            }
        })
        .await;
}

/// Returns routes that fail every gRPC call with `status`.
pub(super) fn refuse_calls(status: Status) -> Routes {
    let refuse = move || std::future::ready(status.clone().into_http::<axum::body::Body>());
    Routes::from(axum::Router::new().fallback(refuse))
}
