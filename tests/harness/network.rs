//! A fault-injecting network between local managers that needs no privileges.
//!
//! Each manager advertises a proxy in the test process, which identifies the dialling manager by
//! the owner of its socket. A lost link behaves like packet loss: connections stay open and
//! buffered data arrives if the link recovers in time.

use std::io;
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
const CHUNKS: usize = 256;
const CHUNK_BYTES: usize = 16 * 1024;

/// The state of a directed link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    Open,
    /// Data is delayed.
    Slow(Duration),
    /// Nothing arrives.
    Lost,
    /// Existing and new connections are closed.
    Cut,
}

type Links = [[Link; MEMBERS_MAX]; MEMBERS_MAX];

/// The members' state directories, which identify their processes.
type Members = Arc<Mutex<Vec<PathBuf>>>;

pub struct Network {
    links: watch::Sender<Links>,
    members: Members,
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
            runtime: Some(runtime.expect("a runtime")),
        }
    }

    /// Adds a proxy for the member listening at `target` and returns the address to advertise.
    pub fn add(&self, state_dir: &Path, target: SocketAddr) -> SocketAddr {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        listener.set_nonblocking(true).expect("a listener");
        let mut members = self.members.lock().expect("members");
        let number = members.len();
        assert!(number < MEMBERS_MAX, "too many members");
        members.push(state_dir.to_owned());
        let proxy = Proxy {
            number,
            target,
            links: self.links.clone(),
            members: self.members.clone(),
        };
        let runtime = self.runtime.as_ref().expect("a runtime");
        runtime.spawn(async move {
            let listener = TcpListener::from_std(listener).expect("a listener");
            while let Ok((stream, from)) = listener.accept().await {
                tokio::spawn(proxy.clone().serve(stream, from));
            }
        });
        address
    }

    pub fn set(&self, from: usize, to: usize, link: Link) {
        self.links.send_modify(|links| links[from][to] = link);
    }

    /// Sets both directions between two members.
    pub fn between(&self, one: usize, other: usize, link: Link) {
        self.set(one, other, link);
        self.set(other, one, link);
    }

    /// Sets all links to and from a member.
    pub fn around(&self, member: usize, link: Link) {
        for other in (0..MEMBERS_MAX).filter(|other| *other != member) {
            self.between(member, other, link);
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
        // A runtime may not be dropped where another one is running.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// The proxy for one member.
#[derive(Clone)]
struct Proxy {
    number: usize,
    target: SocketAddr,
    links: watch::Sender<Links>,
    members: Members,
}

impl Proxy {
    async fn serve(self, dialled: TcpStream, from: SocketAddr) {
        let members = self.members.lock().expect("members").clone();
        let to = dialled.local_addr().expect("an address");
        let owner = tokio::task::spawn_blocking(move || owner(&members, from, to)).await;
        // Closed connections and those from the test itself have no owner.
        let from = owner.expect("a look-up").unwrap_or(self.number);
        let Ok(target) = TcpStream::connect(self.target).await else {
            return;
        };
        for stream in [&dialled, &target] {
            let _ = stream.set_nodelay(true);
        }
        let (dialled_in, dialled_out) = dialled.into_split();
        let (target_in, target_out) = target.into_split();
        let there = Direction::new(&self.links, from, self.number);
        let back = Direction::new(&self.links, self.number, from);
        let cut = self.cut(from);
        let carried = async {
            tokio::join!(
                there.forward(dialled_in, target_out),
                back.forward(target_in, dialled_out)
            )
        };
        tokio::select! {
            _ = carried => {}
            () = cut => {}
        }
    }

    /// Returns when the link to another member is cut.
    async fn cut(&self, from: usize) {
        let mut links = self.links.subscribe();
        let cut = links.wait_for(|links| links[from][self.number] == Link::Cut);
        // The network outlives its members.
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
        let (sender, chunks) = mpsc::channel(CHUNKS);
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
        while let Some((sent, chunk)) = chunks.recv().await {
            if let Some(delay) = self.passable().await {
                tokio::time::sleep_until(sent + delay).await;
            }
            if to.write_all(&chunk).await.is_err() {
                return;
            }
        }
        self.passable().await;
        let _ = to.shutdown().await;
    }

    /// Waits until the link is up and returns its delay, if any.
    async fn passable(&mut self) -> Option<Duration> {
        let (from, to) = (self.from, self.to);
        let links = self.links.wait_for(|links| links[from][to] != Link::Lost);
        match links.await.map(|links| links[from][to]) {
            Ok(Link::Slow(delay)) => Some(delay),
            _ => None,
        }
    }
}

/// Finds the member that dialled a connection.
fn owner(members: &[PathBuf], from: SocketAddr, to: SocketAddr) -> Option<usize> {
    // The table is not a snapshot: a read can skip a socket while others are closed. A connection
    // without an owner would bypass every partition.
    let lookup = |_| inode(&std::fs::read_to_string("/proc/net/tcp").ok()?, from, to);
    let inode = (0..5).find_map(lookup)?;
    let expected = format!("socket:[{inode}]");
    let processes = std::fs::read_dir("/proc").ok()?;
    processes.flatten().find_map(|process| {
        let command = std::fs::read(process.path().join("cmdline")).ok()?;
        let number = members.iter().position(|state_dir| {
            let state_dir = state_dir.as_os_str().as_encoded_bytes();
            command.split(|byte| *byte == 0).any(|arg| arg == state_dir)
        })?;
        holds(&process.path(), &expected).ok()?.then_some(number)
    })
}

fn holds(process: &Path, expected: &str) -> io::Result<bool> {
    let descriptors = std::fs::read_dir(process.join("fd"))?.flatten();
    Ok(descriptors
        .filter_map(|descriptor| std::fs::read_link(descriptor.path()).ok())
        .any(|target| target.as_os_str() == expected))
}

/// Finds a socket's inode in the kernel's TCP table.
fn inode(table: &str, from: SocketAddr, to: SocketAddr) -> Option<String> {
    const INODE_COLUMN: usize = 9;
    // Addresses are in the byte order of the machine; loopback ones need only their ports compared.
    let ends = [from, to].map(|address| format!(":{:04X}", address.port()));
    table.lines().find_map(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let is_it = columns.get(1)?.ends_with(&ends[0]) && columns.get(2)?.ends_with(&ends[1]);
        is_it.then(|| columns.get(INODE_COLUMN).map(|text| text.to_string()))?
    })
}
