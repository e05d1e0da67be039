//! The wire format of HashiCorp's memberlist and of NetworkDB, which Engines run on top of it.
//!
//! ```text
//! UDP packet   version | nonce (12) | AES-128-GCM(message) | tag (16)
//! TCP frame    0x0a | length (u32, big endian) | packet, with the first 5 bytes as associated data
//! message      type (1) | MessagePack map, or a wrapper around further messages
//! ```
//!
//! Sizes are in bytes. A wrapper bundles, compresses or checksums its content. NetworkDB's messages
//! are protobuf. They travel as memberlist's `USER` messages or as the user state of a push/pull,
//! in which two members exchange their full state over TCP.

use std::net::{IpAddr, SocketAddr};

use prost::Message as _;
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use weezl::{BitOrder, LzwStatus};

use crate::api::types::EncryptionKey;
use crate::services::controllers::network_keys::SUBSYSTEM_GOSSIP;

// Message types of memberlist.
const PING: u8 = 0;
const INDIRECT_PING: u8 = 1;
const ACK: u8 = 2;
const SUSPECT: u8 = 3;
const ALIVE: u8 = 4;
const DEAD: u8 = 5;
const PUSH_PULL: u8 = 6;
const COMPOUND: u8 = 7;
const USER: u8 = 8;
const COMPRESSED: u8 = 9;
pub(crate) const ENCRYPTED: u8 = 10;
const NACK: u8 = 11;
pub(crate) const CHECKSUMMED: u8 = 12;
const ERROR: u8 = 13;

// Message types of NetworkDB, as in `Envelope::kind`.
const NETWORK_EVENT: i32 = 1;
const NETWORK_STATE: i32 = 3;
const NODE_EVENT: i32 = 6;

/// The [`Event::kind`] of a node that joins a network or the cluster.
pub(crate) const EVENT_JOIN: i32 = 1;
/// The [`Event::kind`] of a node that leaves a network or the cluster.
pub(crate) const EVENT_LEAVE: i32 = 2;

/// Length of a TCP frame's header.
pub(crate) const HEADER_BYTES: usize = 5;
/// Maximum size of a TCP frame, which must be buffered whole before it can be authenticated.
const FRAME_BYTES_MAX: usize = 4 << 20;
/// Maximum number of bytes that a TCP frame may decompress to.
const FRAME_INFLATED_BYTES_MAX: usize = 20 << 20;
/// Maximum number of bytes that a UDP packet may decompress to.
const PACKET_INFLATED_BYTES_MAX: usize = 64 << 10;
/// Maximum number of messages, including wrappers, in a UDP packet.
const MESSAGES_MAX: usize = 1024;
/// Maximum number of members in a push/pull state, besides its sender.
pub(crate) const MEMBERS_MAX: usize = 20_000;
/// Maximum number of network entries in a push/pull state.
pub(crate) const NETWORK_ENTRIES_MAX: usize = 250_000;
/// Deepest nesting of wrappers, and of MessagePack values. Engines use four levels.
const DEPTH_MAX: usize = 8;

/// The reason why a packet or frame was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WireError {
    #[error("unauthenticated")]
    Unauthenticated,
    #[error("malformed")]
    Malformed,
    #[error("oversized")]
    Oversized,
}

type Result<T> = std::result::Result<T, WireError>;

/// The cluster's gossip keys, oldest first. As in the Engine, the second one encrypts and any may
/// decrypt.
pub(crate) struct Keyring(Vec<LessSafeKey>);

impl Keyring {
    pub(crate) fn new(keys: &[EncryptionKey]) -> Keyring {
        let mut keys: Vec<_> = keys
            .iter()
            .filter(|key| key.subsystem == SUBSYSTEM_GOSSIP)
            .collect();
        keys.sort_by_key(|key| key.lamport_time);

        let keys = keys
            .iter()
            .filter_map(|key| UnboundKey::new(&AES_128_GCM, &key.key).ok());
        Keyring(keys.map(LessSafeKey::new).collect())
    }

    /// Encrypts a message and prefixes it with `header`, which is empty for UDP.
    pub(crate) fn seal(&self, header: &[u8], mut message: Vec<u8>) -> Result<Vec<u8>> {
        const ENCRYPTION_VERSION: u8 = 1;
        let key = self.0.get(1).ok_or(WireError::Unauthenticated)?;
        let nonce: [u8; NONCE_LEN] = rand::random();
        key.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(header),
            &mut message,
        )
        .map_err(|_| WireError::Oversized)?;
        Ok([header, &[ENCRYPTION_VERSION], &nonce, &message].concat())
    }

    /// Compresses and encrypts a message into a TCP frame.
    pub(crate) fn seal_frame(&self, message: &[u8]) -> Result<Vec<u8>> {
        let message = compress(message)?;
        let length = 1 + NONCE_LEN + message.len() + AES_128_GCM.tag_len();
        let [a, b, c, d] = u32::try_from(length)
            .map_err(|_| WireError::Oversized)?
            .to_be_bytes();
        self.seal(&[ENCRYPTED, a, b, c, d], message)
    }

    /// Decrypts the packet that follows `header`.
    pub(crate) fn open(&self, header: &[u8], packet: &[u8]) -> Result<Vec<u8>> {
        let [version @ (0 | 1), rest @ ..] = packet else {
            return Err(WireError::Unauthenticated);
        };
        let (nonce, sealed) = rest.split_first_chunk().ok_or(WireError::Unauthenticated)?;

        for key in &self.0 {
            let mut buffer = sealed.to_vec();
            let nonce = Nonce::assume_unique_for_key(*nonce);
            if let Ok(plain) = key.open_in_place(nonce, Aad::from(header), &mut buffer) {
                // Version 0 has PKCS#7 padding.
                let padding = match plain.last() {
                    Some(&length) if *version == 0 => usize::from(length),
                    _ => 0,
                };
                let length = plain.len().checked_sub(padding);
                buffer.truncate(length.ok_or(WireError::Malformed)?);
                return Ok(buffer);
            }
        }
        Err(WireError::Unauthenticated)
    }
}

/// Returns the number of bytes that follow a TCP frame's header.
pub(crate) fn frame_length(header: [u8; HEADER_BYTES]) -> Result<u64> {
    let [ENCRYPTED, length @ ..] = header else {
        return Err(WireError::Unauthenticated);
    };
    let length = u32::from_be_bytes(length);
    if length as usize > FRAME_BYTES_MAX {
        return Err(WireError::Oversized);
    }
    Ok(length.into())
}

/// A byte string. Go encodes an empty one as nil.
pub(crate) type Bytes = Option<ByteBuf>;

/// Decodes an address of 4 or 16 bytes.
pub(crate) fn socket_addr(ip: &Bytes, port: u16) -> Option<SocketAddr> {
    let ip = ip.as_ref()?.as_slice();
    let v4 = <[u8; 4]>::try_from(ip).map(IpAddr::from);
    let ip = v4.or_else(|_| <[u8; 16]>::try_from(ip).map(IpAddr::from));
    Some(SocketAddr::new(ip.ok()?.to_canonical(), port))
}

pub(crate) fn ip_bytes(ip: IpAddr) -> Bytes {
    Some(match ip {
        IpAddr::V4(ip) => ByteBuf::from(ip.octets()),
        IpAddr::V6(ip) => ByteBuf::from(ip.octets()),
    })
}

/// A probe of `node`. In an indirect ping, `target` and `port` are that node's address.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Ping {
    pub seq_no: u32,
    pub node: String,
    pub target: Bytes,
    pub port: u16,
    /// Requests a nack if the target does not respond.
    pub nack: bool,
    pub source_addr: Bytes,
    pub source_port: u16,
}

/// The response to a probe.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Ack {
    pub seq_no: u32,
}

/// A report by `from` that `node` is suspect or dead.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Failure {
    pub incarnation: u32,
    pub node: String,
    pub from: String,
}

/// A member's announcement of itself. `node` is its name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Alive {
    pub incarnation: u32,
    pub node: String,
    pub addr: Bytes,
    pub port: u16,
    pub meta: Bytes,
    /// Minimum, maximum and current version of the protocol, then of the application.
    pub vsn: Bytes,
}

/// A member's health. Of two reports with the same incarnation, the one with the worse health wins.
/// The incarnation is a counter that a member raises to refute reports of its failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Health {
    Alive = 0,
    Suspect = 1,
    Dead = 2,
}

/// A member's view of all members and their networks, exchanged over TCP.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct PushPull {
    pub members: Vec<(Alive, Health)>,
    pub networks: NetworkState,
}

/// The overlay networks that each member has joined, as known to `node_name`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct NetworkState {
    #[prost(uint64, tag = "1")]
    pub lamport_time: u64,
    #[prost(message, repeated, tag = "2")]
    pub entries: Vec<NetworkEntry>,
    #[prost(string, tag = "3")]
    pub node_name: String,
}

/// One member's participation in one network.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct NetworkEntry {
    #[prost(string, tag = "1")]
    pub network_id: String,
    #[prost(uint64, tag = "2")]
    pub lamport_time: u64,
    #[prost(string, tag = "3")]
    pub node_name: String,
    #[prost(bool, tag = "4")]
    pub leaving: bool,
}

/// A member joining or leaving an overlay network, or the cluster if `network_id` is empty.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Event {
    #[prost(int32, tag = "1")]
    pub kind: i32,
    #[prost(uint64, tag = "2")]
    pub lamport_time: u64,
    #[prost(string, tag = "3")]
    pub node_name: String,
    #[prost(string, tag = "4")]
    pub network_id: String,
}

/// A [`NetworkState`] whose entries are counted without being allocated.
#[derive(prost::Message)]
struct EntryCount {
    #[prost(message, repeated, tag = "2")]
    entries: Vec<()>,
}

/// A NetworkDB message with its type.
#[derive(prost::Message)]
struct Envelope {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(bytes = "vec", tag = "2")]
    data: Vec<u8>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct PushPullHeader {
    nodes: usize,
    user_state_len: usize,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PushPullMember {
    name: String,
    addr: Bytes,
    port: u16,
    meta: Bytes,
    incarnation: u32,
    state: u8,
    vsn: Bytes,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Compressed {
    algo: u8,
    buf: ByteBuf,
}

/// A message with all wrappers removed.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Message {
    Ping(Ping),
    IndirectPing(Ping),
    Ack(Ack),
    Nack(Ack),
    Alive(Alive),
    Suspect(Failure),
    Dead(Failure),
    Event(Event),
    PushPull(PushPull),
}

impl Message {
    pub(crate) fn encode(&self) -> Vec<u8> {
        match self {
            Message::Ping(ping) => pack(vec![PING], ping),
            Message::IndirectPing(ping) => pack(vec![INDIRECT_PING], ping),
            Message::Ack(ack) => pack(vec![ACK], ack),
            Message::Nack(ack) => pack(vec![NACK], ack),
            Message::Alive(alive) => pack(vec![ALIVE], alive),
            Message::Suspect(failure) => pack(vec![SUSPECT], failure),
            Message::Dead(failure) => pack(vec![DEAD], failure),
            Message::Event(event) => {
                let kind = if event.network_id.is_empty() {
                    NODE_EVENT
                } else {
                    NETWORK_EVENT
                };
                let data = event.encode_to_vec();
                [vec![USER], Envelope { kind, data }.encode_to_vec()].concat()
            }
            Message::PushPull(state) => state.encode(),
        }
    }
}

impl PushPull {
    fn encode(&self) -> Vec<u8> {
        let data = self.networks.encode_to_vec();
        let user_state = Envelope {
            kind: NETWORK_STATE,
            data,
        }
        .encode_to_vec();

        let header = PushPullHeader {
            nodes: self.members.len(),
            user_state_len: user_state.len(),
        };
        let mut out = pack(vec![PUSH_PULL], &header);
        for (alive, health) in self.members.iter().cloned() {
            let member = PushPullMember {
                name: alive.node,
                addr: alive.addr,
                port: alive.port,
                meta: alive.meta,
                incarnation: alive.incarnation,
                state: health as u8,
                vsn: alive.vsn,
            };
            out = pack(out, &member);
        }
        out.extend(user_state);
        out
    }

    fn decode(mut body: &[u8]) -> Result<PushPull> {
        let header: PushPullHeader = unpack(&mut body)?;
        if header.nodes > MEMBERS_MAX + 1 {
            return Err(WireError::Oversized);
        }

        let mut members = Vec::new();
        for _ in 0..header.nodes {
            let member: PushPullMember = unpack(&mut body)?;
            let health = match member.state {
                0 => Health::Alive,
                1 => Health::Suspect,
                _ => Health::Dead,
            };
            let alive = Alive {
                incarnation: member.incarnation,
                node: member.name,
                addr: member.addr,
                port: member.port,
                meta: member.meta,
                vsn: member.vsn,
            };
            members.push((alive, health));
        }

        // Count the entries before decoding them, so that an oversized state allocates none.
        let envelope: Envelope = decode_proto(take(&mut body, header.user_state_len)?)?;
        if decode_proto::<EntryCount>(&envelope.data)?.entries.len() > NETWORK_ENTRIES_MAX {
            return Err(WireError::Oversized);
        }
        Ok(PushPull {
            members,
            networks: decode_proto(&envelope.data)?,
        })
    }
}

/// Bundles up to 255 encoded messages that together fit into one packet.
pub(crate) fn compound(parts: &[Vec<u8>]) -> Vec<u8> {
    let mut out = vec![COMPOUND, parts.len() as u8];
    for part in parts {
        out.extend((part.len() as u16).to_be_bytes());
    }
    out.extend(parts.iter().flatten());
    out
}

/// Wraps an encoded message in LZW compression.
pub(crate) fn compress(message: &[u8]) -> Result<Vec<u8>> {
    let buf = weezl::encode::Encoder::new(BitOrder::Lsb, 8).encode(message);
    let buf = ByteBuf::from(buf.map_err(|_| WireError::Malformed)?);
    Ok(pack(vec![COMPRESSED], &Compressed { algo: 0, buf }))
}

/// Decodes a decrypted UDP packet. Skips updates to endpoint tables, which only Engines keep.
pub(crate) fn decode_packet(plain: &[u8]) -> Result<Vec<Message>> {
    Decoder::run(plain, PACKET_INFLATED_BYTES_MAX, MESSAGES_MAX)
}

/// Decodes a decrypted TCP frame, which holds one message and at most one (compression) wrapper.
pub(crate) fn decode_frame(plain: &[u8]) -> Result<Option<Message>> {
    Ok(Decoder::run(plain, FRAME_INFLATED_BYTES_MAX, 2)?.pop())
}

/// A decoder of nested messages that limits the memory which one packet or frame can take.
struct Decoder {
    messages: Vec<Message>,
    /// The number of bytes that decompression may still produce.
    bytes_left: usize,
    /// The number of messages, including wrappers, that may still be decoded.
    messages_left: usize,
}

impl Decoder {
    fn run(plain: &[u8], bytes_left: usize, messages_left: usize) -> Result<Vec<Message>> {
        let mut decoder = Decoder {
            messages: Vec::new(),
            bytes_left,
            messages_left,
        };
        decoder.decode(plain, 0)?;
        Ok(decoder.messages)
    }

    /// Decodes one message into `self.messages`. Compound, compressed and checksummed messages wrap
    /// others, so both the depth and the count are bounded.
    fn decode(&mut self, plain: &[u8], depth: usize) -> Result<()> {
        let (kind, mut body) = plain.split_first().ok_or(WireError::Malformed)?;
        if depth > DEPTH_MAX || self.messages_left == 0 {
            return Err(WireError::Oversized);
        }
        self.messages_left -= 1;

        let message = match *kind {
            PING => Message::Ping(unpack(&mut body)?),
            INDIRECT_PING => Message::IndirectPing(unpack(&mut body)?),
            ACK => Message::Ack(unpack(&mut body)?),
            NACK => Message::Nack(unpack(&mut body)?),
            ALIVE => Message::Alive(unpack(&mut body)?),
            SUSPECT => Message::Suspect(unpack(&mut body)?),
            DEAD => Message::Dead(unpack(&mut body)?),
            PUSH_PULL => Message::PushPull(PushPull::decode(body)?),
            USER => match decode_proto(body)? {
                Envelope {
                    kind: NETWORK_EVENT | NODE_EVENT,
                    data,
                } => Message::Event(decode_proto(&data)?),
                _ => return Ok(()),
            },
            COMPOUND => {
                // The body is a one-byte count, a two-byte length for each part, and then the
                // parts.
                let count = usize::from(take(&mut body, 1)?[0]);
                for length in take(&mut body, 2 * count)?.as_chunks().0 {
                    let part = take(&mut body, u16::from_be_bytes(*length).into())?;
                    self.decode(part, depth + 1)?;
                }
                return Ok(());
            }
            COMPRESSED => {
                let inner = self.inflate(&unpack::<Compressed>(&mut body)?.buf)?;
                return self.decode(&inner, depth + 1);
            }
            CHECKSUMMED => {
                if take(&mut body, 4)? != crc32fast::hash(body).to_be_bytes() {
                    return Err(WireError::Malformed);
                }
                return self.decode(body, depth + 1);
            }
            ERROR => return Ok(()),
            _ => return Err(WireError::Malformed),
        };
        self.messages.push(message);
        Ok(())
    }

    fn inflate(&mut self, mut input: &[u8]) -> Result<Vec<u8>> {
        let mut lzw = weezl::decode::Decoder::new(BitOrder::Lsb, 8);
        let mut out = Vec::new();
        let mut chunk = [0; 4096];

        while self.bytes_left > 0 {
            let step = lzw.decode_bytes(input, &mut chunk);
            input = &input[step.consumed_in..];
            out.extend_from_slice(&chunk[..step.consumed_out]);
            self.bytes_left = self.bytes_left.saturating_sub(step.consumed_out);
            match step.status {
                Ok(LzwStatus::Ok) => {}
                Ok(LzwStatus::Done) => return Ok(out),
                Ok(LzwStatus::NoProgress) | Err(_) => return Err(WireError::Malformed),
            }
        }
        Err(WireError::Oversized)
    }
}

/// Appends `value` to `out` as a MessagePack map.
fn pack(mut out: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
    rmp_serde::encode::write_named(&mut out, value).expect("plain structs encode into a vector");
    out
}

/// Reads one MessagePack value from the front of `input`.
fn unpack<T: DeserializeOwned>(input: &mut &[u8]) -> Result<T> {
    let mut deserializer = rmp_serde::Deserializer::new(input);
    deserializer.set_max_depth(DEPTH_MAX);
    T::deserialize(&mut deserializer).map_err(|_| WireError::Malformed)
}

fn decode_proto<T: prost::Message + Default>(bytes: &[u8]) -> Result<T> {
    T::decode(bytes).map_err(|_| WireError::Malformed)
}

fn take<'a>(input: &mut &'a [u8], count: usize) -> Result<&'a [u8]> {
    input.split_off(..count).ok_or(WireError::Malformed)
}
