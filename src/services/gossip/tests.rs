//! Tests of the SWIM membership protocol on a simulated network, and of the wire format.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;

use super::swim::{Swim, TICK};
use super::wire::{self, Ack, Alive, Event, Message, Ping, WireError};
use super::*;
use crate::services::controllers::network_keys::{ensure_network_keys, rotate};
use crate::services::testutil::scaled;

fn addr(host: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, host], PORT))
}

/// Returns the keyrings of a cluster after zero, one and two rotations.
fn keyrings() -> [Keyring; 3] {
    let mut cluster = Cluster::default();
    ensure_network_keys(&mut cluster);
    std::array::from_fn(|_| {
        let keyring = Keyring::new(&cluster.network_bootstrap_keys);
        rotate(&mut cluster);
        keyring
    })
}

fn all_links_cut(_: SocketAddr, _: SocketAddr) -> bool {
    true
}

fn no_link_cut(_: SocketAddr, _: SocketAddr) -> bool {
    false
}

fn checksummed(message: &[u8]) -> Vec<u8> {
    [
        &[wire::CHECKSUMMED][..],
        &crc32fast::hash(message).to_be_bytes(),
        message,
    ]
    .concat()
}

/// A simulated network whose members all joined through host 1.
struct Sim {
    members: BTreeMap<SocketAddr, Swim>,
    now: Instant,
}

impl Sim {
    fn new(hosts: u8) -> Sim {
        let now = Instant::now();
        let members = (1..=hosts)
            .map(|host| (addr(host), Swim::new(addr(host), now)))
            .collect();
        let mut sim = Sim { members, now };
        // The second round tells early joiners about later ones.
        for _ in 0..2 {
            (2..=hosts).for_each(|host| sim.push_pull(host, 1));
        }
        sim
    }

    fn host(&mut self, host: u8) -> &mut Swim {
        self.members.get_mut(&addr(host)).unwrap()
    }

    fn push_pull(&mut self, from: u8, to: u8) {
        for (from, to) in [(from, to), (to, from)] {
            let (state, now) = (self.host(from).state(), self.now);
            self.host(to).merge(state, now);
        }
    }

    /// Runs for `seconds`. Drops the packets between two hosts if `is_cut` is true for either
    /// direction.
    fn run(&mut self, seconds: u64, is_cut: impl Fn(SocketAddr, SocketAddr) -> bool) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.now += TICK;
            self.members
                .values_mut()
                .for_each(|member| member.tick(self.now));
            let mut senders: Vec<_> = self.members.keys().copied().collect();
            while let Some(from) = senders.pop() {
                for (to, packet) in self.members.get_mut(&from).unwrap().take_packets() {
                    if is_cut(from, to) || is_cut(to, from) {
                        continue;
                    }
                    for message in wire::decode_packet(&packet).unwrap() {
                        self.members
                            .get_mut(&to)
                            .unwrap()
                            .receive(from, message, self.now);
                    }
                    senders.push(to);
                }
            }
        }
    }

    fn peer_counts(&self) -> Vec<usize> {
        self.members
            .values()
            .map(|member| member.peers().count())
            .collect()
    }

    /// Tells host 1 that host 2 has joined or left the overlay network "net".
    fn deliver_overlay_event(&mut self, kind: i32, lamport_time: u64) {
        let (node_name, now) = (self.host(2).state().networks.node_name, self.now);
        let event = Event {
            kind,
            lamport_time,
            node_name,
            network_id: "net".into(),
        };
        self.host(1).receive(addr(2), Message::Event(event), now);
    }
}

#[test]
fn broken_link_is_bridged_by_indirect_probes() {
    let mut sim = Sim::new(4);
    sim.run(120, |a, b| (a, b) == (addr(2), addr(3)));
    assert_eq!(sim.peer_counts(), [3; 4]);
    assert!(
        sim.host(1)
            .state()
            .members
            .iter()
            .all(|(alive, _)| alive.incarnation == 1)
    );
}

#[test]
fn suspected_member_refutes_with_higher_incarnation() {
    let mut sim = Sim::new(2);
    sim.run(3, all_links_cut);
    sim.push_pull(1, 2);
    sim.run(60, no_link_cut);
    assert_eq!(sim.peer_counts(), [1, 1]);
    assert!(
        sim.host(1)
            .state()
            .members
            .iter()
            .all(|(alive, _)| alive.incarnation > 1)
    );
}

#[test]
fn dead_member_is_forgotten_and_can_rejoin() {
    let mut sim = Sim::new(4);
    sim.deliver_overlay_event(wire::EVENT_JOIN, 5);
    sim.run(180, |from, _| from == addr(2));
    assert_eq!(sim.peer_counts(), [2, 0, 2, 2]);
    let state = sim.host(3).state();
    assert_eq!((state.members.len(), state.networks.entries.len()), (3, 0));
    sim.push_pull(2, 1);
    sim.run(2, no_link_cut);
    assert_eq!(sim.peer_counts(), [3; 4]);
}

#[test]
fn latest_overlay_join_or_leave_is_relayed() {
    let mut sim = Sim::new(3);
    for (kind, time, leaving) in [
        (wire::EVENT_JOIN, 5, false),
        (wire::EVENT_LEAVE, 7, true),
        // Ignored, because its Lamport time is before that of the leave.
        (wire::EVENT_JOIN, 6, true),
    ] {
        sim.deliver_overlay_event(kind, time);
        sim.run(2, no_link_cut);
        assert_eq!(sim.host(3).state().networks.entries[0].leaving, leaving);
    }
}

#[test]
fn ping_with_raw_address_is_acknowledged_to_its_source() {
    // A MessagePack ping with sequence number 7, source 192.0.2.9:7946 and an unknown field `New`.
    // The IP address is four raw bytes, tagged as a MessagePack string (0xa4) instead of as binary.
    // The ack must go to that source, `addr(9)`, and not to the packet's sender, `addr(2)`.
    let packet =
        b"\0\x84\xa5SeqNo\x07\xaaSourceAddr\xa4\xc0\0\x02\x09\xaaSourcePort\xcd\x1f\x0a\xa3New\xc0";
    let now = Instant::now();
    let mut member = Swim::new(addr(1), now);
    member.receive(addr(2), wire::decode_packet(packet).unwrap().remove(0), now);
    // A ping addressed to another node gets no response.
    member.receive(
        addr(2),
        Message::Ping(Ping {
            node: "other".into(),
            ..Default::default()
        }),
        now,
    );
    assert_eq!(
        member.take_packets(),
        [(addr(9), Message::Ack(Ack { seq_no: 7 }).encode())]
    );
}

#[test]
fn checksummed_compressed_and_compound_packets_decode() {
    let state = Message::PushPull(Sim::new(80).host(1).state());
    let plain = state.encode();
    let compressed = wire::compress(&plain).unwrap();
    let bundled = wire::compound(&[checksummed(&compressed)]);
    for packet in [checksummed(&plain), plain, compressed, bundled] {
        assert_eq!(wire::decode_packet(&packet), Ok(vec![state.clone()]));
    }
}

#[test]
fn keyrings_interoperate_up_to_one_rotation_apart() {
    let keyrings = keyrings();
    for (sender_rotations, sender) in keyrings.iter().enumerate() {
        let packet = sender.seal(&[], b"hello".to_vec()).unwrap();
        for (receiver_rotations, receiver) in keyrings.iter().enumerate() {
            assert_eq!(
                receiver.open(&[], &packet).is_ok(),
                sender_rotations.abs_diff(receiver_rotations) <= 1
            );
        }
    }
}

#[test]
fn legacy_padding_is_accepted_and_plaintext_is_not() {
    let [keys, ..] = keyrings();
    let mut packet = keys
        .seal(&[], b"thirteen byte\x03\x03\x03".to_vec())
        .unwrap();
    // Encryption version 0 pads the plaintext with PKCS#7.
    packet[0] = 0;
    assert_eq!(keys.open(&[], &packet).unwrap(), b"thirteen byte");
    let ping = Message::Ping(Ping::default()).encode();
    assert_eq!(keys.open(&[], &ping), Err(WireError::Unauthenticated));
}

#[test]
fn oversized_input_is_rejected() {
    assert_eq!(
        // A frame header that announces 16 MiB.
        wire::frame_length([wire::ENCRYPTED, 1, 0, 0, 0]),
        Err(WireError::Oversized)
    );
    let ack = Message::Ack(Ack { seq_no: 1 }).encode();
    let nested = (0..100).fold(ack.clone(), |inner, _| checksummed(&inner));
    assert_eq!(wire::decode_packet(&nested), Err(WireError::Oversized));
    // A small packet that would decompress to 25 MB.
    let inflating = wire::compress(&[ack, vec![0; 100_000]].concat()).unwrap();
    assert_eq!(
        wire::decode_packet(&wire::compound(&vec![inflating; 255])),
        Err(WireError::Oversized)
    );
    // A ping with a field of 60,000 nested arrays.
    let deep_value = [&b"\0\x81\xa1X"[..], &[0x91; 60_000]].concat();
    assert_eq!(wire::decode_packet(&deep_value), Err(WireError::Malformed));
}

#[test]
fn small_input_cannot_decode_to_many_objects() {
    // Each part is a ping without fields: type 0 and an empty MessagePack map.
    let pings = wire::compound(&vec![b"\0\x80".to_vec(); 255]);
    assert_eq!(wire::decode_packet(&pings).unwrap().len(), 255);
    assert_eq!(wire::decode_frame(&pings), Err(WireError::Oversized));
    assert_eq!(
        wire::decode_packet(&wire::compound(&vec![pings; 5])),
        Err(WireError::Oversized)
    );
    for (entries, accepted) in [(100, true), (wire::NETWORK_ENTRIES_MAX + 1, false)] {
        let mut state = Sim::new(1).host(1).state();
        state.networks.entries = vec![Default::default(); entries];
        let frame = wire::compress(&Message::PushPull(state).encode()).unwrap();
        assert_eq!(wire::decode_frame(&frame).is_ok(), accepted);
    }
}

#[test]
fn key_holder_cannot_inflate_the_state_that_is_sent() {
    let now = Instant::now();
    let mut member = Swim::new(addr(1), now);
    // The largest announcements that are accepted are among these.
    for (number, padding) in (0..12_000).zip([0, 48, 64, 1200].into_iter().cycle()) {
        let node_name = format!("{number:032}");
        let alive = Alive {
            incarnation: u32::MAX,
            node: node_name.clone(),
            addr: wire::ip_bytes(addr(2).ip()),
            meta: Some(vec![0; padding].into()),
            ..Default::default()
        };
        member.receive(addr(2), Message::Alive(alive), now);
        for (network, width) in [(1, 32), (2, 32), (3, 32), (4, 128)] {
            let event = Event {
                kind: wire::EVENT_JOIN,
                lamport_time: u64::MAX,
                node_name: node_name.clone(),
                network_id: format!("{network:0width$}"),
            };
            member.receive(addr(2), Message::Event(event), now);
        }
    }
    let state = member.state();
    assert_eq!(
        (state.members.len(), state.networks.entries.len()),
        (5_001, 20_000)
    );
    assert!(Message::PushPull(state).encode().len() < 3_000_000);
}

/// The input is a decrypted packet or frame, as a holder of the gossip key can send it.
#[test]
fn fuzz_gossip() {
    let mut sim = Sim::new(3);
    sim.deliver_overlay_event(wire::EVENT_JOIN, 5);
    let now = sim.now;
    let member = sim.host(1);
    let known = member.state();
    let state = Message::PushPull(known.clone()).encode();
    let mut seeds = vec![wire::compress(&state).unwrap(), checksummed(&state), state];
    (0..10).for_each(|tick| member.tick(now + TICK * tick));
    seeds.extend(member.take_packets().into_iter().map(|(_, packet)| packet));
    let [keys, ..] = keyrings();
    crate::testutil::fuzz::run("gossip", seeds, move |plain| {
        assert!(keys.open(&[], plain).is_err());
        let mut member = Swim::new(addr(1), now);
        member.merge(known.clone(), now);
        for message in wire::decode_packet(plain).unwrap_or_default() {
            member.receive(addr(2), message, now);
        }
        if let Ok(Some(request)) = wire::decode_frame(plain) {
            member.respond(request, now);
        }
        member.tick(now + Duration::from_secs(60));
        let state = Message::PushPull(member.state());
        assert_eq!(wire::decode_frame(&state.encode()), Ok(Some(state)));
    });
}

mod counted {
    use super::*;

    #[test]
    fn mutated_packets_never_panic() {
        let mut sim = Sim::new(3);
        sim.deliver_overlay_event(wire::EVENT_JOIN, 5);
        let now = sim.now;
        let member = sim.host(1);
        let state = Message::PushPull(member.state()).encode();
        let mut corpus = vec![wire::compress(&state).unwrap(), state];
        (0..10).for_each(|tick| member.tick(now + TICK * tick));
        corpus.extend(member.take_packets().into_iter().map(|(_, packet)| packet));
        let mut rng = StdRng::seed_from_u64(0);
        for mut packet in corpus.iter().cycle().take(scaled(1_000_000)).cloned() {
            for _ in 0..rng.random_range(1..4) {
                let at = rng.random_range(0..packet.len());
                packet[at] = rng.random();
            }
            packet.truncate(rng.random_range(0..4 * packet.len()));
            for message in wire::decode_packet(&packet).unwrap_or_default() {
                match message {
                    Message::PushPull(state) => member.merge(state, now),
                    message => member.receive(addr(2), message, now),
                }
            }
            member.take_packets();
        }
        // Whatever the member has received, its packets must fit memberlist's 1400-byte UDP limit.
        member.tick(now + Duration::from_secs(60));
        assert!(
            member
                .take_packets()
                .iter()
                .all(|(_, packet)| packet.len() < 1400)
        );
    }
}
