//! A fault-injecting network between local managers that needs no privileges.
//!
//! Each member of the network advertises the address of a TCP proxy that runs in the test process.
//! To learn which link a connection uses, the proxy looks up in `/proc` which member's process owns
//! the other end. It then forwards, delays or closes the connection as that [`Link`] requires.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

const MEMBERS_MAX: usize = 7;
/// Chunks buffered per direction. Further data waits in the sender's socket.
const BUFFERED_CHUNKS_MAX: usize = 256;
const CHUNK_BYTES: usize = 16 * 1024;
/// The largest chunk on a [`Link::SmallPacketsOnly`]. It lets a TLS handshake pass.
const SMALL_CHUNK_BYTES_MAX: usize = 3000;

/// The state of a directed link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    Open,
    /// Data is delayed.
    Slow(Duration),
    /// Like packet loss: connections stay open, but data is held back until the link recovers.
    Lost,
    /// Like an MTU below 1,280: a large chunk blocks its connection until the link recovers.
    SmallPacketsOnly,
    /// The connections that the sender has dialled are closed, and so are new ones.
    Cut,
}

/// The link states, indexed by sender and then receiver.
type Links = [[Link; MEMBERS_MAX]; MEMBERS_MAX];

/// The members' state directories, which identify their processes.
type Members = Arc<Mutex<Vec<PathBuf>>>;

pub struct Network {
    links: watch::Sender<Links>,
    members: Members,
    owners: Arc<SocketOwners>,
    /// Runs the proxies. `None` only during drop.
    runtime: Option<tokio::runtime::Runtime>,
}

impl Network {
    pub fn new() -> Network {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        Network {
            links: watch::Sender::new([[Link::Open; MEMBERS_MAX]; MEMBERS_MAX]),
            members: Members::default(),
            owners: Arc::default(),
            runtime: Some(runtime.expect("build the runtime")),
        }
    }

    /// Adds a proxy for the member listening at `target` and returns the address to advertise.
    pub fn add(&self, state_dir: &Path, target: SocketAddr) -> SocketAddr {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bind the proxy");
        let address = listener.local_addr().expect("socket is bound");
        listener
            .set_nonblocking(true)
            .expect("set non-blocking mode");
        let mut members = self.members.lock().expect("lock is not poisoned");
        let member_index = members.len();
        assert!(member_index < MEMBERS_MAX, "too many members");
        members.push(state_dir.to_owned());
        let proxy = Proxy {
            member_index,
            target,
            links: self.links.clone(),
            members: self.members.clone(),
            owners: self.owners.clone(),
        };
        let runtime = self.runtime.as_ref().expect("runtime exists until drop");
        runtime.spawn(async move {
            let listener = TcpListener::from_std(listener).expect("register the listener");
            while let Ok((stream, from)) = listener.accept().await {
                tokio::spawn(proxy.clone().serve(stream, from));
            }
        });
        address
    }

    /// Sets one direction. Members are numbered from 0, in the order in which they were added.
    pub fn set(&self, from: usize, to: usize, link: Link) {
        self.links.send_modify(|links| links[from][to] = link);
    }

    /// Sets both directions between two members.
    pub fn set_both_ways(&self, one: usize, other: usize, link: Link) {
        self.set(one, other, link);
        self.set(other, one, link);
    }

    /// Sets all links to and from a member.
    pub fn set_links_of(&self, member: usize, link: Link) {
        for other in (0..MEMBERS_MAX).filter(|other| *other != member) {
            self.set_both_ways(member, other, link);
        }
    }

    /// Restores all links.
    pub fn heal(&self) {
        let open = [[Link::Open; MEMBERS_MAX]; MEMBERS_MAX];
        self.links.send_modify(|links| *links = open);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // A plain drop of a runtime blocks, which panics in an async test.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// The proxy for one member.
#[derive(Clone)]
struct Proxy {
    member_index: usize,
    target: SocketAddr,
    links: watch::Sender<Links>,
    members: Members,
    owners: Arc<SocketOwners>,
}

impl Proxy {
    async fn serve(self, client: TcpStream, source: SocketAddr) {
        let proxy_addr = client.local_addr().expect("socket is bound");
        let owner = self
            .owners
            .find(&self.members, (source.port(), proxy_addr.port()))
            .await;
        // Closed connections and those from the test itself have no owner. They use the member's
        // link to itself, which stays open.
        let from = owner.unwrap_or(self.member_index);

        let Ok(target) = TcpStream::connect(self.target).await else {
            return;
        };
        for stream in [&client, &target] {
            let _ = stream.set_nodelay(true);
        }

        let (client_in, client_out) = client.into_split();
        let (target_in, target_out) = target.into_split();
        let outbound = Direction::new(&self.links, from, self.member_index);
        let inbound = Direction::new(&self.links, self.member_index, from);
        let cut = self.wait_until_cut(from);
        let forwarding = async {
            tokio::join!(
                outbound.forward(client_in, target_out),
                inbound.forward(target_in, client_out)
            )
        };
        tokio::select! {
            _ = forwarding => {}
            () = cut => {}
        }
    }

    /// Waits until the link from member `from` to this proxy's member is cut.
    async fn wait_until_cut(&self, from: usize) {
        let mut links = self.links.subscribe();
        let cut = links.wait_for(|links| links[from][self.member_index] == Link::Cut);
        // This cannot fail, because `self` holds a sender.
        let _ = cut.await;
    }
}

/// One direction of one connection.
struct Direction {
    links: watch::Receiver<Links>,
    from: usize,
    to: usize,
}

impl Direction {
    fn new(links: &watch::Sender<Links>, from: usize, to: usize) -> Direction {
        Direction {
            links: links.subscribe(),
            from,
            to,
        }
    }

    async fn forward(self, mut from: OwnedReadHalf, to: OwnedWriteHalf) {
        let (sender, chunks) = mpsc::channel(BUFFERED_CHUNKS_MAX);
        let read = async move {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok(count @ 1..) = from.read(&mut buffer).await {
                let chunk = (Instant::now(), buffer[..count].to_vec());
                if sender.send(chunk).await.is_err() {
                    return;
                }
            }
        };
        tokio::join!(read, self.deliver(chunks, to));
    }

    /// Delivers chunks in order, then closes the stream.
    async fn deliver(
        mut self,
        mut chunks: mpsc::Receiver<(Instant, Vec<u8>)>,
        mut to: OwnedWriteHalf,
    ) {
        while let Some((sent_at, chunk)) = chunks.recv().await {
            if let Some(delay) = self.wait_while_lost(chunk.len()).await {
                tokio::time::sleep_until(sent_at + delay).await;
            }
            if to.write_all(&chunk).await.is_err() {
                return;
            }
        }
        self.wait_while_lost(0).await;
        let _ = to.shutdown().await;
    }

    /// Waits until the link carries a chunk of `bytes`, and returns its delay, if any.
    async fn wait_while_lost(&mut self, bytes: usize) -> Option<Duration> {
        let (from, to) = (self.from, self.to);
        let links = self.links.wait_for(|links| match links[from][to] {
            Link::Lost => false,
            Link::SmallPacketsOnly => bytes <= SMALL_CHUNK_BYTES_MAX,
            Link::Open | Link::Slow(_) | Link::Cut => true,
        });
        match links.await.map(|links| links[from][to]) {
            Ok(Link::Slow(delay)) => Some(delay),
            _ => None,
        }
    }
}

/// The local and remote port of a loopback connection.
type Ports = (u16, u16);

/// A cache of which member owns which connection, filled by scanning `/proc`.
///
/// All connections that arrive during one scan share the next scan. With a scan per connection, a
/// slow machine would exceed the managers' dial timeout, and their retries would then queue up
/// scans faster than it completes them.
#[derive(Default)]
struct SocketOwners(tokio::sync::Mutex<Scan>);

#[derive(Default)]
struct Scan {
    /// `None` before the first scan.
    started: Option<Instant>,
    /// The index of the member that owns each connection.
    owners: HashMap<Ports, usize>,
}

impl SocketOwners {
    /// Returns the member that dialled an established connection.
    async fn find(&self, members: &Members, ports: Ports) -> Option<usize> {
        // Retry, because a read of `/proc/net/tcp` may skip a line while other sockets close, and a
        // connection without an owner would bypass every partition.
        for _ in 0..5 {
            let requested_at = Some(Instant::now());
            let mut last_scan = self.0.lock().await;
            if last_scan.started < requested_at {
                last_scan.started = Some(Instant::now());
                let members = members.lock().expect("lock is not poisoned").clone();
                last_scan.owners = tokio::task::spawn_blocking(move || scan(&members))
                    .await
                    .ok()?;
            }
            if let Some(owner) = last_scan.owners.get(&ports) {
                return Some(*owner);
            }
        }
        None
    }
}

/// Matches the kernel's TCP table with the members' open sockets.
fn scan(members: &[PathBuf]) -> HashMap<Ports, usize> {
    let mut by_inode = HashMap::new();
    for (member_index, state_dir) in members.iter().enumerate() {
        by_inode.extend(
            socket_inodes(state_dir)
                .into_iter()
                .map(|inode| (inode, member_index)),
        );
    }
    let port = |address: &str| u16::from_str_radix(address.split_once(':')?.1, 16).ok();
    let parse = |line: &str| {
        let mut columns = line.split_ascii_whitespace();
        let (local, remote, inode) = (columns.nth(1)?, columns.next()?, columns.nth(6)?);
        let owner = *by_inode.get(inode)?;
        Some(((port(local)?, port(remote)?), owner))
    };
    let table = std::fs::read_to_string("/proc/net/tcp").expect("read the TCP table");
    // Skip sockets in state 06 (TIME_WAIT), which make up most of the table.
    let open = table.lines().filter(|line| !line.contains(" 06 "));
    open.filter_map(parse).collect()
}

/// Returns the socket inodes of the process that has locked a state directory.
fn socket_inodes(state_dir: &Path) -> Vec<String> {
    let pid = std::fs::read_to_string(state_dir.join("LOCK")).unwrap_or_default();
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", pid.trim()));
    let inode = |descriptor: std::fs::DirEntry| {
        let target = std::fs::read_link(descriptor.path()).ok()?;
        Some(
            target
                .to_str()?
                .strip_prefix("socket:[")?
                .strip_suffix(']')?
                .to_owned(),
        )
    };
    descriptors
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(inode)
        .collect()
}
