//! Notifications for systemd, and the descriptors that it passes, as described in sd_notify(3) and
//! sd_listen_fds(3).

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, FromRawFd as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram, UnixListener};
use std::time::Duration;

use anyhow::Context as _;
use rustix::io::FdFlags;
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use tokio::sync::watch;

use swarm_manager::docker_api::{LocalNode, NodeState};
use swarm_manager::identity::KeyHandover;

/// The name of the unlock key's memory in the unit's file descriptor store.
const KEY_FD_NAME: &str = "unlock-key";
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// The status text is truncated to this length, because systemd discards messages over 4 KiB.
const STATUS_CHARS_MAX: usize = 500;

/// The descriptors that systemd has passed to this process.
#[derive(Default)]
pub struct Inherited {
    pub socket: Option<UnixListener>,
    pub key_memory: Option<File>,
}

impl Inherited {
    /// Must run before any thread is started, because it modifies the environment.
    pub fn take() -> anyhow::Result<Inherited> {
        let names = std::env::var("LISTEN_FDNAMES").unwrap_or_default();
        let mut fds = listenfd::ListenFd::from_env();
        let mut inherited = Inherited::default();

        if let Some(position) = names.split(':').position(|name| name == KEY_FD_NAME)
            && let Some(fd) = fds.take_raw_fd(position)?
        {
            // SAFETY: the descriptor was passed to this process, and `fds` gives it out only once.
            let memory = unsafe { File::from_raw_fd(fd) };
            rustix::io::fcntl_setfd(&memory, FdFlags::CLOEXEC)?;
            inherited.key_memory = Some(memory);
        }

        // Sockets come before stored descriptors.
        inherited.socket = fds
            .take_unix_listener(0)
            .context("cannot use the inherited socket")?;
        Ok(inherited)
    }
}

/// Returns a handover through the unit's file descriptor store, if systemd runs this process.
pub fn key_handover(inherited: Option<File>) -> Option<KeyHandover> {
    std::env::var_os("NOTIFY_SOCKET").map(|_| KeyHandover::new(inherited, store_key_memory))
}

fn store_key_memory(memory: BorrowedFd<'_>) -> io::Result<()> {
    let socket = connect(&std::env::var_os("NOTIFY_SOCKET").unwrap_or_default())?;
    let fds = [memory];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&fds));

    let message = format!("FDSTORE=1\nFDNAME={KEY_FD_NAME}");
    let data = [IoSlice::new(message.as_bytes())];
    rustix::net::sendmsg(&socket, &data, &mut ancillary, SendFlags::empty())?;
    Ok(())
}

/// Reports each state of the node to systemd, if `NOTIFY_SOCKET` is set. Never returns.
///
/// The process is ready once it serves requests. Readiness requires neither a quorum nor an unlock
/// key; otherwise booting this host would wait for other hosts or for an operator.
pub async fn report(mut node: watch::Receiver<LocalNode>) -> ! {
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

fn send(name: &OsStr, message: &str) -> io::Result<()> {
    connect(name)?.send(message.as_bytes()).map(drop)
}

/// Connects to the socket `name`, which is a path or, with a leading `@`, an abstract address.
fn connect(name: &OsStr) -> io::Result<UnixDatagram> {
    let address = match name.as_encoded_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    socket.connect_addr(&address)?;
    Ok(socket)
}
