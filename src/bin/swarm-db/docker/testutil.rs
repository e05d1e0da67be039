//! Test fixtures: swarm directories recorded from real Docker Engines, and a writer of etcd's file
//! formats for states that an Engine does not produce on demand. `tests/store/docker.rs` and
//! `benches/import.rs` include this file too, and each uses only a part of it.
#![allow(dead_code)]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use cbc::cipher::{BlockModeEncrypt as _, KeyIvInit as _, block_padding::Pkcs7};
use prost::Message;
use ring::hmac;
use tempfile::TempDir;

use swarm_manager::api::types::maybe_encrypted_record::Algorithm;
use swarm_manager::api::types::store_action::Target;
use swarm_manager::api::types::{
    Annotations, ClusterSnapshot, Config, ConfigSpec, InternalRaftRequest, MaybeEncryptedRecord,
    RaftMember, Snapshot, StoreAction, StoreActionKind, StoreSnapshot,
};
use swarm_manager::api::{raftpb, snappb, walpb};
use swarm_manager::identity::keys::dek;
use swarm_manager::identity::pki::cert::Certificate;
use swarm_manager::identity::{Dek, Kek, KeyFile};

/// Record types of etcd's write-ahead log.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CRC: i64 = 4;
const SNAPSHOT_MARKER: i64 = 5;

/// Unpacks a directory recorded from a real Engine by `tests/data/docker-swarm/record`.
pub fn unpack(name: &str) -> TempDir {
    let dir = TempDir::new().unwrap();
    let archive = format!("tests/data/docker-swarm/{name}.tar.gz");
    let tar = Command::new("tar")
        .args(["-xzf", &archive, "-C"])
        .arg(dir.path())
        .status();
    assert!(tar.unwrap().success());
    dir
}

/// Returns a config that is larger than a disk sector.
pub fn config(id: &str) -> Config {
    let annotations = Some(Annotations {
        name: id.into(),
        ..Default::default()
    });
    let spec = Some(ConfigSpec {
        annotations,
        data: vec![b'x'; 600],
        ..Default::default()
    });
    Config {
        id: id.into(),
        spec,
        ..Default::default()
    }
}

/// Encodes a transaction that applies one kind of action to all `targets`.
pub fn request(kind: StoreActionKind, targets: impl IntoIterator<Item = Target>) -> Vec<u8> {
    let action = |target| StoreAction {
        action: kind.into(),
        target: Some(target),
    };
    InternalRaftRequest {
        id: 1,
        action: targets.into_iter().map(action).collect(),
    }
    .encode_to_vec()
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Cipher {
    Secretbox,
    /// The cipher of FIPS mode.
    Fernet,
    /// The layout from before encryption at rest.
    Plain,
}

/// A swarm directory with recorded certificates and synthetic raft data.
pub struct Writer {
    pub dir: TempDir,
    pub key: Dek,
    /// The members that snapshots list. The first one is the manager whose directory this is.
    pub members: Vec<RaftMember>,
    /// The contents of the last WAL segment, which [`Writer::flush`] writes.
    pub segment: Vec<u8>,
    segment_path: PathBuf,
    sequence: u64,
    cipher: Cipher,
    /// The checksum of all records so far.
    pub crc: u32,
}

impl Writer {
    pub fn new(cipher: Cipher) -> Writer {
        let dir = unpack("engine-20.10");
        fs::remove_dir_all(dir.path().join("swarm/raft")).unwrap();
        let key_file = KeyFile::new(&dir.path().join("swarm/certificates"), Kek::default());
        let chain = Certificate::parse_bundle(&key_file.read().unwrap().certificate_pem).unwrap();
        let node_id = chain[0].node_subject().unwrap().node_id;
        let mut writer = Writer {
            dir,
            key: key_file.dek().unwrap(),
            members: vec![RaftMember {
                raft_id: 1,
                node_id,
                addr: "127.0.0.1:9377".into(),
                status: None,
            }],
            segment: Vec::new(),
            segment_path: PathBuf::new(),
            sequence: 0,
            cipher,
            crc: 0,
        };
        writer.begin_segment(0);
        writer
    }

    /// Returns the path of the swarm directory.
    pub fn source(&self) -> PathBuf {
        self.dir.path().join("swarm")
    }

    /// Appends a framed and checksummed record to the last segment.
    pub fn record(&mut self, kind: i64, message: &impl Message) {
        self.raw_record(kind, message.encode_to_vec());
    }

    /// Appends a record whose data need not be a valid message.
    pub fn raw_record(&mut self, kind: i64, data: Vec<u8>) {
        self.crc = crc32c::crc32c_append(self.crc, &data);
        let record = walpb::Record {
            r#type: Some(kind),
            crc: Some(self.crc),
            data: Some(data),
        }
        .encode_to_vec();
        let padding = record.len().next_multiple_of(8) - record.len();
        let mut length_field = (record.len() as u64).to_le_bytes();
        if padding > 0 {
            // etcd stores a padding flag and the padding length in the top byte.
            length_field[7] = 0x80 | padding as u8;
        }
        self.segment
            .extend([&length_field[..], &record, &[0; 8][..padding]].concat());
    }

    /// Encrypts and appends a normal entry.
    pub fn entry(&mut self, index: u64, term: u64, data: &[u8]) {
        let data = Some(self.encrypt(data));
        self.record(
            ENTRY,
            &raftpb::Entry {
                index: Some(index),
                term: Some(term),
                r#type: Some(0),
                data,
            },
        );
    }

    /// Appends an entry that creates the config `id`.
    pub fn create_config(&mut self, index: u64, term: u64, id: &str) {
        self.entry(
            index,
            term,
            &request(
                StoreActionKind::StoreActionCreate,
                [Target::Config(config(id))],
            ),
        );
    }

    /// Appends a hard state that commits `index` and votes for raft ID 1.
    pub fn commit(&mut self, index: u64, term: u64) {
        self.record(
            HARD_STATE,
            &raftpb::HardState {
                term: Some(term),
                vote: Some(1),
                commit: Some(index),
            },
        );
    }

    /// Writes the last segment with a little preallocated space.
    pub fn flush(&self) -> &Path {
        fs::write(&self.segment_path, [&self.segment[..], &[0; 2048]].concat()).unwrap();
        &self.segment_path
    }

    /// Starts a new segment at `index`, and returns the path of the previous one.
    pub fn start_segment(&mut self, index: u64) -> PathBuf {
        let path = self.segment_path.clone();
        fs::write(&path, std::mem::take(&mut self.segment)).unwrap();
        self.sequence += 1;
        self.begin_segment(index);
        path
    }

    /// Writes a snapshot that holds the configs `ids`, and returns its path.
    pub fn snapshot(&mut self, index: u64, term: u64, ids: &[&str]) -> PathBuf {
        let configs = ids.iter().copied().map(config).collect();
        let store = Some(StoreSnapshot {
            configs,
            ..Default::default()
        });
        self.raw_snapshot(
            index,
            term,
            Snapshot {
                store,
                ..Default::default()
            }
            .encode_to_vec(),
        )
    }

    /// Adds the membership to an encoded `Snapshot` and writes it.
    pub fn raw_snapshot(&mut self, index: u64, term: u64, mut data: Vec<u8>) -> PathBuf {
        let path = self.file("snap", term, index);
        let (index, term) = (Some(index), Some(term));
        self.record(
            SNAPSHOT_MARKER,
            &walpb::Snapshot {
                index,
                term,
                conf_state: None,
            },
        );

        let membership = Some(ClusterSnapshot {
            members: self.members.clone(),
            removed: Vec::new(),
        });
        // Concatenated protobuf messages decode as one merged message.
        data.extend(
            Snapshot {
                membership,
                ..Default::default()
            }
            .encode_to_vec(),
        );

        let voters = self.members.iter().map(|member| member.raft_id).collect();
        let conf_state = Some(raftpb::ConfState {
            voters,
            ..Default::default()
        });
        let metadata = Some(raftpb::SnapshotMetadata {
            index,
            term,
            conf_state,
        });
        let data = raftpb::Snapshot {
            data: Some(self.encrypt(&data)),
            metadata,
        }
        .encode_to_vec();

        let file = snappb::Snapshot {
            crc: Some(crc32c::crc32c(&data)),
            data: Some(data),
        };
        fs::write(&path, file.encode_to_vec()).unwrap();
        path
    }

    fn begin_segment(&mut self, index: u64) {
        self.segment_path = self.file("wal", self.sequence, index);
        self.record(CRC, &());
        self.record(METADATA, &self.members[0].clone());
    }

    /// Returns the path of a `wal` or `snap` file, and creates its directory.
    fn file(&self, kind: &str, sequence_or_term: u64, index: u64) -> PathBuf {
        let layout = if self.cipher == Cipher::Plain {
            "v3"
        } else {
            "v3-encrypted"
        };
        let dir = self.source().join(format!("raft/{kind}-{layout}"));
        fs::create_dir_all(&dir).unwrap();
        dir.join(format!("{sequence_or_term:016x}-{index:016x}.{kind}"))
    }

    fn encrypt(&self, plain: &[u8]) -> Vec<u8> {
        let key = self.key.as_bytes();
        match self.cipher {
            Cipher::Plain => plain.to_vec(),
            Cipher::Secretbox => dek::seal(plain, Some(key)).unwrap(),
            Cipher::Fernet => {
                let cipher = cbc::Encryptor::<aes::Aes128>::new_from_slices(&key[16..], &[0; 16]);
                // A Fernet token starts with a version byte, an 8-byte time and a 16-byte IV.
                let mut token = [&[0x80][..], &[0; 24]].concat();
                token.extend(cipher.unwrap().encrypt_padded_vec::<Pkcs7>(plain));
                let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key[..16]), &token);
                token.extend(tag.as_ref());
                let data = data_encoding::BASE64URL.encode(&token).into();
                MaybeEncryptedRecord {
                    algorithm: Algorithm::FernetAes128Cbc.into(),
                    data,
                    nonce: Vec::new(),
                }
                .encode_to_vec()
            }
        }
    }
}
