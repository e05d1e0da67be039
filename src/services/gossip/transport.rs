//! The sockets and timers that drive a [`Swim`] member.

use std::collections::HashSet;
use std::io;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use prometheus::{IntCounterVec, IntGauge};
use rand::seq::IteratorRandom as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tracing::debug;

use super::swim::{Swim, TICK};
use super::wire::{self, Keyring, Message, WireError};
use crate::storage::metrics::registered;

/// Inbound TCP connections served at a time. Others wait in the listen backlog.
const CONNECTIONS_MAX: usize = 32;
/// Inbound connections per IP address, so that one host cannot occupy all of them.
const CONNECTIONS_PER_IP_MAX: usize = 4;
/// Time limit of one TCP exchange.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between attempts to contact seeds (expected members) that are not live peers.
const JOIN_INTERVAL: Duration = Duration::from_secs(5);
/// Seeds contacted per attempt.
const JOIN_FANOUT: usize = 3;
/// Interval between full state exchanges with a random member.
const SYNC_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) static DROPPED: LazyLock<Option<IntCounterVec>> = LazyLock::new(|| {
    registered(prometheus::register_int_counter_vec!(
        "swarm_gossip_dropped_total",
        "Gossip packets and frames that were dropped",
        &["reason"]
    ))
});

pub(crate) static PEERS: LazyLock<Option<IntGauge>> = LazyLock::new(|| {
    registered(prometheus::register_int_gauge!(
        "swarm_gossip_peers",
        "Live gossip members known to this manager, excluding itself"
    ))
});

/// A source of the cluster state that a member depends on. Results may change between calls.
pub(crate) trait Directory: Sync {
    /// Returns the current gossip keys.
    fn keys(&self) -> Keyring;
    /// Returns the addresses at which other members are expected, called seeds.
    fn seeds(&self) -> Vec<SocketAddr>;
}

/// A gossip member with bound sockets. Dropping it frees the port at once.
pub(crate) struct Transport<'a> {
    udp: UdpSocket,
    tcp: TcpListener,
    swim: Mutex<Swim>,
    directory: &'a dyn Directory,
}

impl<'a> Transport<'a> {
    pub(crate) async fn bind(
        listen: SocketAddr,
        advertise: SocketAddr,
        directory: &'a dyn Directory,
    ) -> io::Result<Transport<'a>> {
        Ok(Transport {
            tcp: TcpListener::bind(listen).await?,
            udp: UdpSocket::bind(listen).await?,
            swim: Mutex::new(Swim::new(advertise, Instant::now())),
            directory,
        })
    }

    /// Runs the member until the future is dropped.
    pub(crate) async fn run(&self) {
        tokio::join!(self.serve_udp(), self.serve_tcp(), self.sync_loop());
    }

    async fn serve_udp(&self) {
        let mut buffer = vec![0; usize::from(u16::MAX)];
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut keys = self.directory.keys();

        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    keys = self.directory.keys();
                    self.swim.lock().tick(Instant::now());
                }
                Ok((length, from)) = self.udp.recv_from(&mut buffer) => {
                    let plain = keys.open(&[], &buffer[..length]);
                    let messages = plain.and_then(|plain| wire::decode_packet(&plain));
                    for message in messages.inspect_err(count_dropped).unwrap_or_default() {
                        self.swim.lock().receive(from, message, Instant::now());
                    }
                }
            }

            // The protocol only queues packets. Send them here, without holding its lock.
            let packets = self.swim.lock().take_packets();
            for (to, message) in packets {
                if let Ok(packet) = keys.seal(&[], message)
                    && let Err(error) = self.udp.send_to(&packet, to).await
                {
                    debug!(%to, %error, "cannot send gossip packet");
                }
            }
        }
    }

    /// Serves inbound exchanges with [`CONNECTIONS_MAX`] concurrent accept loops.
    async fn serve_tcp(&self) {
        let clients = Mutex::new(HashSet::<SocketAddr>::new());
        let try_admit = |from: SocketAddr| {
            let mut clients = clients.lock();
            let open = clients.iter().filter(|client| client.ip() == from.ip());
            open.count() < CONNECTIONS_PER_IP_MAX && clients.insert(from)
        };

        let worker = |_| async {
            loop {
                match self.tcp.accept().await {
                    Ok((stream, from)) if try_admit(from) => {
                        run_exchange(from, self.respond(stream)).await;
                        clients.lock().remove(&from);
                    }
                    Ok((_, from)) => debug!(%from, "too many gossip connections"),
                    // Out of file descriptors, for example.
                    Err(_) => sleep(JOIN_INTERVAL).await,
                }
            }
        };
        let _: Vec<()> = join_all((0..CONNECTIONS_MAX).map(worker)).await;
    }

    async fn respond(&self, mut stream: TcpStream) -> anyhow::Result<()> {
        let request = self.read(&mut stream).await?;
        let response =
            request.and_then(|request| self.swim.lock().respond(request, Instant::now()));
        if let Some(response) = response {
            self.write(&mut stream, &response).await?;
        }
        Ok(())
    }

    /// Exchanges state with random peers, to repair lost broadcasts, and with seeds that are not
    /// live peers, to heal partitions. Waiting for an Engine to reconnect would be slower: it
    /// retries its own seeds only once a minute.
    async fn sync_loop(&self) {
        let mut synced_at = Instant::now();
        loop {
            let peers: HashSet<SocketAddr> = self.swim.lock().peers().collect();
            set_peers_gauge(peers.len());

            let mut seeds = self.directory.seeds();
            seeds.retain(|seed| !peers.contains(seed));
            let mut targets = seeds.into_iter().sample(&mut rand::rng(), JOIN_FANOUT);
            if synced_at.elapsed() >= SYNC_INTERVAL {
                synced_at = Instant::now();
                targets.extend(peers.into_iter().choose(&mut rand::rng()));
            }

            join_all(
                targets
                    .into_iter()
                    .map(|to| run_exchange(to, self.push_pull(to))),
            )
            .await;
            sleep(JOIN_INTERVAL).await;
        }
    }

    async fn push_pull(&self, to: SocketAddr) -> anyhow::Result<()> {
        let mut stream = TcpStream::connect(to).await?;
        let request = Message::PushPull(self.swim.lock().state());
        self.write(&mut stream, &request).await?;

        if let Some(Message::PushPull(state)) = self.read(&mut stream).await? {
            self.swim.lock().merge(state, Instant::now());
        }
        Ok(())
    }

    async fn read(&self, stream: &mut TcpStream) -> anyhow::Result<Option<Message>> {
        let mut header = [0; wire::HEADER_BYTES];
        stream.read_exact(&mut header).await?;
        let length = wire::frame_length(header).inspect_err(count_dropped)?;
        let mut packet = Vec::new();
        stream.take(length).read_to_end(&mut packet).await?;

        let plain = self.directory.keys().open(&header, &packet);
        let message = plain.and_then(|plain| wire::decode_frame(&plain));
        Ok(message.inspect_err(count_dropped)?)
    }

    async fn write(&self, stream: &mut TcpStream, message: &Message) -> anyhow::Result<()> {
        let frame = self.directory.keys().seal_frame(&message.encode())?;
        Ok(stream.write_all(&frame).await?)
    }
}

impl Drop for Transport<'_> {
    fn drop(&mut self) {
        set_peers_gauge(0);
    }
}

async fn run_exchange(peer: SocketAddr, work: impl Future<Output = anyhow::Result<()>>) {
    let result = timeout(EXCHANGE_TIMEOUT, work).await;
    if let Err(error) = result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        debug!(%peer, %error, "gossip exchange failed");
    }
}

fn count_dropped(error: &WireError) {
    if let Some(dropped) = &*DROPPED {
        dropped.with_label_values(&[&error.to_string()]).inc();
    }
}

fn set_peers_gauge(count: usize) {
    if let Some(peers) = &*PEERS {
        peers.set(count as i64);
    }
}
