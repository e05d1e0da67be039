//! Readiness, status and watchdog notifications for systemd, as described in sd_notify(3).

use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use tokio::sync::watch;

use swarm_manager::docker_api::{LocalNode, NodeState};

const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// The status text is truncated to this length, because systemd discards messages over 4 KiB.
const STATUS_CHARS_MAX: usize = 500;

/// Reports each state of the node to systemd, if `NOTIFY_SOCKET` is set. Never returns.
///
/// The process is ready once it serves requests. Readiness requires neither a quorum nor an unlock
/// key; otherwise booting this host would wait for other hosts or for an operator.
pub async fn report(mut node: watch::Receiver<LocalNode>) -> Infallible {
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET") {
        tokio::spawn(feed_watchdog(socket.clone()));
        node.mark_changed();
        while node.changed().await.is_ok() {
            let message = notification(&node.borrow_and_update().state);
            if let Err(error) = send(&socket, &message) {
                tracing::warn!(%error, "cannot notify the service manager");
            }
        }
    }
    std::future::pending().await
}

/// Tells systemd that the runtime still runs tasks, if the unit has a watchdog.
async fn feed_watchdog(socket: OsString) {
    let timeout = std::env::var("WATCHDOG_USEC").ok();
    let Some(micros) = timeout.and_then(|text| text.parse().ok()) else {
        return;
    };
    loop {
        if let Err(error) = send(&socket, "WATCHDOG=1") {
            tracing::warn!(%error, "cannot notify the service manager");
        }
        tokio::time::sleep(Duration::from_micros(micros) / 4).await;
    }
}

fn notification(state: &NodeState) -> String {
    let status = match state {
        NodeState::Pending => return "STATUS=Pending".to_owned(),
        NodeState::Inactive => "Waiting for `docker swarm init` or `docker swarm join`",
        NodeState::Locked => "Locked; run `swarmctl unlock`",
        NodeState::Failed(error) => &format!("Failed: {}", error.replace('\n', " ")),
        NodeState::Worker => "Running as a worker",
        NodeState::Manager(_) => "Running as a manager",
    };
    format!("READY=1\nSTATUS={status:.STATUS_CHARS_MAX$}")
}

/// Sends to the socket `name`, which is a path or, with a leading `@`, an abstract address.
fn send(name: &OsStr, message: &str) -> io::Result<()> {
    let address = match name.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    socket.send_to_addr(message.as_bytes(), &address).map(drop)
}
