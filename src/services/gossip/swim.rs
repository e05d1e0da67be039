//! The SWIM membership protocol as a state machine without I/O.
//!
//! The caller feeds [`Swim`] with messages and ticks and sends the packets that it queues. Besides
//! the members, it tracks and relays the overlay networks that each has joined: Engines exchange
//! endpoints directly with the other members of a network.
//!
//! The terms are those of HashiCorp's memberlist. A member raises its *incarnation* number to
//! refute reports that it has failed, and a *push/pull* is an exchange of the full state over TCP.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use rand::seq::IteratorRandom as _;
use tokio::time::Instant;

use super::wire::{
    self, Ack, Alive, Event, Failure, Health, MEMBERS_MAX, Message, NETWORK_ENTRIES_MAX,
    NetworkEntry, NetworkState, Ping, PushPull,
};

/// Interval between calls of [`Swim::tick`]. The timings match the Engine's.
pub(crate) const TICK: Duration = Duration::from_millis(200);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a probe is retried through other members.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);
/// Time until a suspect member is declared dead. It is multiplied by `member_count_digits`.
const SUSPICION_TIMEOUT: Duration = Duration::from_secs(6);
/// Time for which a dead member is remembered, so that stale announcements cannot revive it.
const DEAD_RETENTION: Duration = Duration::from_secs(30);
/// Time for which a member's departure from a network is remembered.
const LEAVE_RETENTION: Duration = Duration::from_secs(30 * 60);
/// Members contacted per gossip round and per indirect probe.
const FANOUT: usize = 3;
/// Number of times that a broadcast is sent. It is multiplied by `member_count_digits`.
const RETRANSMITS: u32 = 4;
/// Payload of a packet that fits an Ethernet frame after encryption.
const PACKET_BYTES_MAX: usize = 1350;
/// Overhead of each message in a compound packet.
const LENGTH_PREFIX_BYTES: usize = 2;
/// The minimum, maximum and current version of memberlist's protocol, then of the application's.
/// The values match the Engine's.
const VERSIONS: [u8; 6] = [1, 5, 2, 0, 0, 0];

// Limits on the memory that a malicious member can make this one use.
const BROADCASTS_MAX: usize = 4096;
const RELAYS_MAX: usize = 1024;
/// Engines have names of 12 characters, and networks IDs of 25.
const NAME_BYTES_MAX: usize = 32;
const ALIVE_BYTES_MAX: usize = 160;
/// The most members and network entries in the state that is sent, which keep it below 3 MB. A
/// larger state is sampled; later exchanges add the rest.
const SENT_MEMBERS_MAX: usize = 5_000;
const SENT_ENTRIES_MAX: usize = 20_000;

struct Member {
    /// The member's latest announcement.
    alive: Alive,
    addr: SocketAddr,
    health: Health,
    /// The time at which `health` was last set.
    changed_at: Instant,
    /// Lamport time of the member's latest event about joining or leaving the cluster.
    event_time: u64,
}

/// A member's presence in one overlay network.
struct Participation {
    lamport_time: u64,
    /// When the member's departure became known, or `None` while it is in the network.
    left_at: Option<Instant>,
}

/// The topic of a broadcast. A newer broadcast replaces an older one on the same topic.
#[derive(PartialEq, Eq, Hash)]
enum Topic {
    /// The health of the member with this name.
    Health(String),
    /// A member's joins and departures, by member name and network ID. An empty network ID stands
    /// for the cluster itself.
    Event((String, String)),
}

/// An encoded message that is being spread by gossip.
struct Broadcast {
    message: Vec<u8>,
    /// The number of times that it has been sent.
    transmits: u32,
}

/// A ping that awaits its ack. If none arrives by the next probe, the target becomes suspect.
struct Probe {
    ping: Ping,
    /// The target's incarnation when the ping was sent.
    incarnation: u32,
    /// The time to retry through other members; `None` once that is done.
    indirect_at: Option<Instant>,
}

/// A probe sent on behalf of another member.
struct Relay {
    requester: SocketAddr,
    /// The sequence number of the requester's ping.
    seq_no: u32,
    wants_nack: bool,
    deadline: Instant,
}

/// One member's view of the gossip cluster.
pub(crate) struct Swim {
    /// This member's own announcement.
    local: Alive,
    /// The other members, by name.
    members: BTreeMap<String, Member>,
    /// Keyed by member name and network ID.
    networks: BTreeMap<(String, String), Participation>,
    lamport_time: u64,
    broadcasts: HashMap<Topic, Broadcast>,
    /// The sequence number of the last ping sent.
    seq_no: u32,
    probe: Option<Probe>,
    /// Keyed by the sequence number of the ping that this member sent.
    relays: HashMap<u32, Relay>,
    next_probe: Instant,
    next_reap: Instant,
    /// Unencrypted packets to send, with their destinations.
    packets: Vec<(SocketAddr, Vec<u8>)>,
}

impl Swim {
    /// Creates a member with a random name that is reachable at `addr`.
    pub(crate) fn new(addr: SocketAddr, now: Instant) -> Swim {
        Swim {
            local: Alive {
                incarnation: 1,
                node: data_encoding::HEXLOWER.encode(&rand::random::<[u8; 6]>()),
                addr: wire::ip_bytes(addr.ip()),
                port: addr.port(),
                meta: None,
                vsn: Some(VERSIONS.to_vec().into()),
            },
            members: BTreeMap::new(),
            networks: BTreeMap::new(),
            lamport_time: 1,
            broadcasts: HashMap::new(),
            seq_no: 0,
            probe: None,
            relays: HashMap::new(),
            next_probe: now,
            next_reap: now,
            packets: Vec::new(),
        }
    }

    /// Returns the addresses of the other members that are not dead.
    pub(crate) fn peers(&self) -> impl Iterator<Item = SocketAddr> {
        self.live_members().map(|member| member.addr)
    }

    /// Takes the unencrypted packets queued since the last call.
    pub(crate) fn take_packets(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        std::mem::take(&mut self.packets)
    }

    /// Returns the state for a push/pull exchange.
    pub(crate) fn state(&self) -> PushPull {
        // Send random samples, which bounds the message. Repeated exchanges cover the rest.
        let members = self
            .members
            .values()
            .sample(&mut rand::rng(), SENT_MEMBERS_MAX)
            .into_iter()
            .map(|member| (member.alive.clone(), member.health));

        let entries = self
            .networks
            .iter()
            .sample(&mut rand::rng(), SENT_ENTRIES_MAX)
            .into_iter()
            .map(|((node, network), entry)| NetworkEntry {
                network_id: network.clone(),
                lamport_time: entry.lamport_time,
                node_name: node.clone(),
                leaving: entry.left_at.is_some(),
            });

        PushPull {
            members: members
                .chain([(self.local.clone(), Health::Alive)])
                .collect(),
            networks: NetworkState {
                lamport_time: self.lamport_time,
                entries: entries.collect(),
                node_name: self.local.node.clone(),
            },
        }
    }

    /// Merges another member's full state.
    pub(crate) fn merge(&mut self, state: PushPull, now: Instant) {
        for (alive, health) in state.members {
            if health == Health::Alive {
                self.on_alive(alive, now);
            } else {
                // The sender may have been partitioned, so members that it reports as dead only
                // become suspect here.
                self.report_failure(alive.node, alive.incarnation, Health::Suspect, now);
            }
        }

        self.lamport_time = self.lamport_time.max(state.networks.lamport_time);
        for entry in state.networks.entries {
            let event = Event {
                kind: if entry.leaving {
                    wire::EVENT_LEAVE
                } else {
                    wire::EVENT_JOIN
                },
                lamport_time: entry.lamport_time,
                node_name: entry.node_name,
                network_id: entry.network_id,
            };
            self.on_event(event, now);
        }
    }

    /// Handles a request that arrived over TCP and returns the response.
    pub(crate) fn respond(&mut self, request: Message, now: Instant) -> Option<Message> {
        match request {
            Message::Ping(ping) => self.ack_for(&ping),
            Message::PushPull(state) => {
                self.merge(state, now);
                Some(Message::PushPull(self.state()))
            }
            _ => None,
        }
    }

    /// Handles a message that arrived over UDP.
    pub(crate) fn receive(&mut self, from: SocketAddr, message: Message, now: Instant) {
        let source =
            |ping: &Ping| wire::socket_addr(&ping.source_addr, ping.source_port).unwrap_or(from);

        match message {
            Message::Ping(ping) => {
                if let Some(ack) = self.ack_for(&ping) {
                    self.send(source(&ping), &ack);
                }
            }
            Message::IndirectPing(ping) => self.relay(source(&ping), ping, now),
            Message::Ack(ack) => {
                self.probe.take_if(|probe| probe.ping.seq_no == ack.seq_no);
                if let Some(relay) = self.relays.remove(&ack.seq_no) {
                    let seq_no = relay.seq_no;
                    self.send(relay.requester, &Message::Ack(Ack { seq_no }));
                }
            }
            Message::Alive(alive) => self.on_alive(alive, now),
            Message::Suspect(failure) => self.on_failure(failure, Health::Suspect, now),
            Message::Dead(failure) => self.on_failure(failure, Health::Dead, now),
            Message::Event(event) => self.on_event(event, now),
            Message::Nack(_) | Message::PushPull(_) => {}
        }
    }

    /// Advances probes and timeouts and gossips pending broadcasts.
    pub(crate) fn tick(&mut self, now: Instant) {
        // Expire the pings that were sent on behalf of other members.
        for (_, relay) in self.relays.extract_if(|_, relay| relay.deadline <= now) {
            if relay.wants_nack {
                let nack = Message::Nack(Ack {
                    seq_no: relay.seq_no,
                });
                self.packets.push((relay.requester, nack.encode()));
            }
        }

        // A probe without an ack is retried through other members before its target becomes
        // suspect.
        if let Some(probe) = &mut self.probe
            && probe.indirect_at.take_if(|at| *at <= now).is_some()
        {
            let request = Message::IndirectPing(probe.ping.clone());
            for helper in self.random_peers() {
                self.send(helper, &request);
            }
        } else if self.next_probe <= now {
            self.next_probe = now + PROBE_INTERVAL;
            self.expire_suspects(now);
            self.start_probe(now);
        }

        if self.next_reap <= now {
            self.next_reap = now + DEAD_RETENTION;
            self.reap(now);
        }

        if !self.broadcasts.is_empty() {
            for peer in self.random_peers() {
                self.gossip_to(peer);
            }
        }
    }

    fn live_members(&self) -> impl Iterator<Item = &Member> {
        self.members
            .values()
            .filter(|member| member.health != Health::Dead)
    }

    fn random_peers(&self) -> Vec<SocketAddr> {
        self.peers().sample(&mut rand::rng(), FANOUT)
    }

    /// Returns the number of decimal digits in the cluster size. Timeouts and retransmissions scale
    /// with it, because gossip needs a logarithmic number of rounds to reach all members.
    fn member_count_digits(&self) -> u32 {
        (self.members.len() + 1).ilog10() + 1
    }

    fn send(&mut self, to: SocketAddr, message: &Message) {
        self.packets.push((to, message.encode()));
    }

    /// Returns the ack for a ping, unless the ping is meant for an earlier process at this address.
    fn ack_for(&self, ping: &Ping) -> Option<Message> {
        let ack = Message::Ack(Ack {
            seq_no: ping.seq_no,
        });
        (ping.node.is_empty() || ping.node == self.local.node).then_some(ack)
    }

    fn send_ping(&mut self, node: String, addr: SocketAddr) -> Ping {
        self.seq_no = self.seq_no.wrapping_add(1);
        let ping = Ping {
            seq_no: self.seq_no,
            node,
            target: wire::ip_bytes(addr.ip()),
            port: addr.port(),
            ..Default::default()
        };
        self.send(addr, &Message::Ping(ping.clone()));
        ping
    }

    fn relay(&mut self, requester: SocketAddr, request: Ping, now: Instant) {
        if let Some(target) = wire::socket_addr(&request.target, request.port)
            && self.relays.len() < RELAYS_MAX
        {
            let ping = self.send_ping(request.node, target);
            let relay = Relay {
                requester,
                seq_no: request.seq_no,
                wants_nack: request.nack,
                deadline: now + PROBE_TIMEOUT,
            };
            self.relays.insert(ping.seq_no, relay);
        }
    }

    fn start_probe(&mut self, now: Instant) {
        // The previous probe is still pending only if it received no ack.
        if let Some(probe) = self.probe.take() {
            self.report_failure(probe.ping.node, probe.incarnation, Health::Suspect, now);
        }

        let Some(member) = self.live_members().choose(&mut rand::rng()) else {
            return;
        };
        self.probe = Some(Probe {
            incarnation: member.alive.incarnation,
            ping: self.send_ping(member.alive.node.clone(), member.addr),
            indirect_at: Some(now + PROBE_TIMEOUT),
        });
    }

    fn expire_suspects(&mut self, now: Instant) {
        let timeout = SUSPICION_TIMEOUT * self.member_count_digits();
        let expired: Vec<Alive> = self
            .live_members()
            .filter(|member| member.health == Health::Suspect && member.changed_at + timeout <= now)
            .map(|member| member.alive.clone())
            .collect();
        for alive in expired {
            self.report_failure(alive.node, alive.incarnation, Health::Dead, now);
        }
    }

    /// Forgets dead members and departures from networks once their retention time has passed.
    fn reap(&mut self, now: Instant) {
        self.members.retain(|_, member| {
            member.health != Health::Dead || now < member.changed_at + DEAD_RETENTION
        });
        self.networks.retain(|(node, _), entry| {
            self.members.contains_key(node)
                && entry.left_at.is_none_or(|at| now < at + LEAVE_RETENTION)
        });
    }

    fn on_alive(&mut self, alive: Alive, now: Instant) {
        // Only this member may speak for itself, so outbid any newer claim about it.
        if alive.node == self.local.node {
            if alive.incarnation > self.local.incarnation {
                self.refute(alive.incarnation);
            }
            return;
        }

        // Accept a newer incarnation of a known member, or a new member if there is room.
        let event_time = match self.members.get(&alive.node) {
            Some(existing) if existing.alive.incarnation < alive.incarnation => existing.event_time,
            None if self.members.len() < MEMBERS_MAX => 0,
            _ => return,
        };

        // The message is stored and passed on, so its size must be bounded.
        let message = Message::Alive(alive.clone());
        if let Some(addr) = wire::socket_addr(&alive.addr, alive.port)
            && alive.node.len() <= NAME_BYTES_MAX
            && message.encode().len() <= ALIVE_BYTES_MAX
        {
            self.broadcast(Topic::Health(alive.node.clone()), &message);
            let member = Member {
                alive,
                addr,
                health: Health::Alive,
                changed_at: now,
                event_time,
            };
            self.members.insert(member.alive.node.clone(), member);
        }
    }

    fn report_failure(&mut self, node: String, incarnation: u32, health: Health, now: Instant) {
        let failure = Failure {
            incarnation,
            node,
            from: self.local.node.clone(),
        };
        self.on_failure(failure, health, now);
    }

    fn on_failure(&mut self, failure: Failure, health: Health, now: Instant) {
        if failure.node == self.local.node {
            return self.refute(failure.incarnation);
        }

        let Some(member) = self.members.get_mut(&failure.node) else {
            return;
        };
        if failure.incarnation < member.alive.incarnation || health <= member.health {
            return;
        }

        member.alive.incarnation = failure.incarnation;
        member.health = health;
        member.changed_at = now;

        let addr = member.addr;
        let topic = Topic::Health(failure.node.clone());
        let message = if health == Health::Dead {
            Message::Dead(failure)
        } else {
            Message::Suspect(failure)
        };

        // Tell the member directly, so that it can refute at once.
        self.send(addr, &message);
        self.broadcast(topic, &message);
    }

    /// Announces that this member is alive, with an incarnation that overrides the given one.
    fn refute(&mut self, incarnation: u32) {
        self.local.incarnation = self.local.incarnation.max(incarnation.saturating_add(1));
        let message = Message::Alive(self.local.clone());
        self.broadcast(Topic::Health(self.local.node.clone()), &message);
    }

    /// Records that a member joined or left the cluster or an overlay network, and broadcasts the
    /// event if it is new.
    fn on_event(&mut self, event: Event, now: Instant) {
        let Some(member) = self.members.get_mut(&event.node_name) else {
            return;
        };
        let lamport_time = event.lamport_time;
        self.lamport_time = self.lamport_time.max(lamport_time);

        // An event without a network concerns the cluster. Either kind is new only if its Lamport
        // time is later than the recorded one.
        let key = (event.node_name.clone(), event.network_id.clone());
        if event.network_id.is_empty() {
            if lamport_time <= member.event_time {
                return;
            }
            member.event_time = lamport_time;
        } else {
            let left_at = (event.kind == wire::EVENT_LEAVE).then_some(now);
            let is_new = match self.networks.get(&key) {
                Some(existing) => existing.lamport_time < lamport_time,
                // A departure from a network that the member is not known to be in is ignored.
                // Otherwise members would keep sending each other departures that they had already
                // forgotten.
                None => left_at.is_none() && self.networks.len() < NETWORK_ENTRIES_MAX,
            };
            if !is_new || event.network_id.len() > NAME_BYTES_MAX {
                return;
            }

            let participation = Participation {
                lamport_time,
                left_at,
            };
            self.networks.insert(key.clone(), participation);
        }

        self.broadcast(Topic::Event(key), &Message::Event(event));
    }

    /// Queues a broadcast. One that is dropped here still spreads by push/pull.
    fn broadcast(&mut self, topic: Topic, message: &Message) {
        let message = message.encode();
        self.broadcasts.remove(&topic);
        if self.broadcasts.len() < BROADCASTS_MAX
            && message.len() + LENGTH_PREFIX_BYTES <= PACKET_BYTES_MAX
        {
            let broadcast = Broadcast {
                message,
                transmits: 0,
            };
            self.broadcasts.insert(topic, broadcast);
        }
    }

    /// Sends one packet of broadcasts. Health broadcasts come first, because the receiver ignores
    /// the events of members that it does not know yet.
    fn gossip_to(&mut self, peer: SocketAddr) {
        let limit = RETRANSMITS * self.member_count_digits();
        let mut queue: Vec<_> = self.broadcasts.iter_mut().collect();
        queue.sort_by_key(|(topic, broadcast)| {
            (matches!(topic, Topic::Event(_)), broadcast.transmits)
        });

        let mut parts = Vec::new();
        let mut bytes = 0;
        for (_, broadcast) in queue {
            bytes += LENGTH_PREFIX_BYTES + broadcast.message.len();
            if bytes > PACKET_BYTES_MAX {
                break;
            }
            broadcast.transmits += 1;
            parts.push(broadcast.message.clone());
        }

        self.broadcasts
            .retain(|_, broadcast| broadcast.transmits < limit);
        if !parts.is_empty() {
            self.packets.push((peer, wire::compound(&parts)));
        }
    }
}
