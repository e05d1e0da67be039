//! gRPC channels to the control socket of a `swarmd` or Engine manager.

use crate::identity::Clock;
use crate::identity::tls::connect::{Address, TransportSecurity, connect};
use crate::runtime::STALL_TIMEOUT;
use hyper_util::rt::TokioIo;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint, Uri};

/// Default control socket path. A flag or `SWARM_SOCKET` overrides it.
pub const DEFAULT_SOCKET: &str = "/var/run/swarmd.sock";

/// A call or stream fails if the manager is silent for this long and then ignores an HTTP/2 ping
/// for [`STALL_TIMEOUT`].
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// Time that a manager which answers pings may take to begin its response. The slowest calls read or
/// rewrite the whole store.
const CALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Connects to the control socket of a `swarmd`.
pub async fn control_socket(path: &Path) -> anyhow::Result<Channel> {
    // Make a trial connection first, because tonic would hide the OS error.
    if let Err(error) = UnixStream::connect(path).await {
        let remedy = match error.kind() {
            ErrorKind::PermissionDenied => {
                // sudo drops the user's variables, so a plan would misread the stack file. Its flag
                // -E is no remedy, because sudo-rs ignores it.
                "use sudo, and pass on any variables that a stack file needs, as in `sudo env \
                 TAG=\"$TAG\" swarmctl ...`; or, to give a group such as docker full control, set \
                 control-group in swarmd's settings"
            }
            _ => "`docker info` and `systemctl status swarmd` show why no manager runs here",
        };
        anyhow::bail!(
            "cannot reach the manager at {}: {error}; {remedy}",
            path.display()
        );
    }

    // tonic requires a URI, but the connector ignores it.
    let target: PathBuf = path.to_path_buf();
    let channel = Endpoint::from_static("http://localhost")
        .connect_timeout(STALL_TIMEOUT)
        .timeout(CALL_TIMEOUT)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(STALL_TIMEOUT)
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
