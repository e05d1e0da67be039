//! gRPC channels to the control socket of a `swarmd` or Engine manager.

use crate::identity::Clock;
use crate::identity::tls::connect::{Address, TransportSecurity, connect};
use hyper_util::rt::TokioIo;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint, Uri};

/// Default control socket path. A flag or `SWARM_SOCKET` overrides it.
pub const DEFAULT_SOCKET: &str = "/var/run/swarmd.sock";

/// Short, because a local socket accepts immediately or not at all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects to the control socket of a `swarmd`.
pub async fn control_socket(path: &Path) -> anyhow::Result<Channel> {
    // Make a trial connection first, because tonic would hide the OS error.
    if let Err(error) = UnixStream::connect(path).await {
        anyhow::bail!(
            "cannot reach the manager at {}: {error}; is swarmd running, and does --socket match \
             its --listen-control-api?",
            path.display()
        );
    }
    let target: PathBuf = path.to_path_buf();
    let channel = Endpoint::from_static("http://localhost")
        .connect_timeout(CONNECT_TIMEOUT)
        .connect_with_connector(tower::service_fn(move |_: Uri| {
            let target = target.clone();
            async move { UnixStream::connect(target).await.map(TokioIo::new) }
        }))
        .await?;
    Ok(channel)
}

/// Connects to the control socket of a Docker Engine manager, which requires TLS.
pub async fn engine_control_socket(path: &Path) -> anyhow::Result<Channel> {
    let security = TransportSecurity::unverified(&Clock::system())?;
    Ok(connect(&Address::Unix(path.to_owned()), security).await?)
}
