//! A test member that writes to the raft log and the store directly, without running raft.

use prost::Message;
use raft::eraftpb::{Entry, HardState};
use std::collections::BTreeMap;
use std::io::BufRead;
use std::path::{Path, PathBuf};
use swarm_manager::api::raftpb::ConfState;
use swarm_manager::api::roles::Role;
use swarm_manager::api::types::store_action::Target;
use swarm_manager::api::types::{
    Annotations, InternalRaftRequest, Meta, RaftMember, Service, ServiceSpec, StoreAction,
    StoreActionKind, Version,
};
use swarm_manager::identity::pki::issue::NodeNames;
use swarm_manager::identity::pki::private_key::PrivateKey;
use swarm_manager::identity::{Kek, KeyFile, RootCa, tls};
use swarm_manager::storage::crypto::seal::{Dek, DekRing};
use swarm_manager::storage::dir::state_dir::StateDir;
use swarm_manager::storage::log::{Identity, RaftLog};
use swarm_manager::storage::{
    CommittedEntry, Membership, Payload, RaftStoreOptions, RaftStores, Store,
};

/// Creates a node's certificates and key file, and returns its data key. With a `kek` (key
/// encryption key), the key file is locked as under autolock.
pub fn create_node_key(dir: &StateDir, kek: Option<&[u8]>) -> DekRing {
    let file = KeyFile::new(&dir.certificates(), Kek::default());
    let key = PrivateKey::generate().expect("a key");
    let kek = kek.map(|key| Kek::new(key, 1));
    let now = std::time::SystemTime::now();
    let root = RootCa::generate(now).unwrap();
    tls::save_root(&dir.certificates(), root.roots_pem()).unwrap();
    let names = NodeNames {
        node_id: "node1",
        role: Role::Manager,
        organization: "cluster1",
    };
    let certificate = root
        .issue_for_key(&key.public_key_info().unwrap(), names, now)
        .unwrap();
    file.write(&certificate, &key, kek).expect("a key file");
    let dek = file.ensure_dek().expect("a data key");
    DekRing::single(Dek::from_bytes(dek.as_bytes()).expect("32 bytes"))
}

/// Returns the name of the service that entry `index` creates. Tests search for "needle" to detect
/// plaintext in files and output.
pub fn service_name(index: u64) -> String {
    format!("needle-service-{index}")
}

/// Returns the service that entry `index` creates.
pub fn service(index: u64) -> Service {
    Service {
        id: format!("{index:025}"),
        meta: Some(Meta {
            version: Some(Version { index: index - 1 }),
            ..Meta::default()
        }),
        spec: Some(ServiceSpec {
            annotations: Some(Annotations {
                name: service_name(index),
                ..Annotations::default()
            }),
            ..ServiceSpec::default()
        }),
        ..Service::default()
    }
}

/// Encodes the request that creates the service of entry `index`.
pub fn request(index: u64) -> Vec<u8> {
    InternalRaftRequest {
        id: index,
        action: vec![StoreAction {
            action: StoreActionKind::StoreActionCreate as i32,
            target: Some(Target::Service(service(index))),
        }],
    }
    .encode_to_vec()
}

/// A member's open log, store and state directory.
pub struct Member {
    pub stores: RaftStores,
    pub store: Store,
    pub dir: StateDir,
}

impl Member {
    /// Opens the member, or creates it if the directory is empty.
    pub fn open(dir: StateDir, ring: &DekRing) -> Member {
        Member::open_with(dir, ring, &RaftStoreOptions::default())
    }

    pub fn open_with(dir: StateDir, ring: &DekRing, options: &RaftStoreOptions) -> Member {
        let mut stores = RaftStores::open(&dir, ring, options).expect("the stores open");
        let store = Store::open(stores.db.clone()).expect("the store opens");
        if stores.log.identity().is_none() {
            let identity = Identity {
                raft_id: 0xabc,
                node_id: "node1".into(),
                cluster_id: "cluster1".into(),
                address: "127.0.0.1:2377".into(),
                created_unix_s: 1_700_000_000,
            };
            let state = HardState {
                term: 1,
                vote: 0xabc,
                ..HardState::default()
            };
            stores
                .log
                .claim(identity, &state, &[])
                .expect("initialize the log");
        }
        let mut member = Member { stores, store, dir };
        member.catch_up();
        member
    }

    /// Applies the unapplied log entries.
    fn catch_up(&mut self) {
        let last = self.stores.log.last_index();
        for index in self.store.applied() + 1..=last {
            let entries = self
                .stores
                .log
                .entries(index, index + 1, 0)
                .expect("an entry");
            self.apply(index, entries[0].data.to_vec());
        }
    }

    /// Appends and applies the next entry, and returns its index. Every entry but the first creates
    /// a service.
    pub fn create_service(&mut self) -> u64 {
        let index = self.append();
        self.apply(index, request(index));
        index
    }

    /// Appends an entry that creates a service, without applying it. Returns its index.
    pub fn append(&mut self) -> u64 {
        append_to(&mut self.stores.log)
    }

    fn apply(&self, index: u64, data: Vec<u8>) {
        apply_to(&self.store, index, data);
    }
}

/// Appends an entry that creates a service, without applying it. Returns its index.
pub fn append_to(log: &mut RaftLog) -> u64 {
    let data = request(log.last_index() + 1);
    append_request(log, data).expect("append the entry")
}

/// Appends an entry with this request, and returns its index.
pub fn append_request(log: &mut RaftLog, data: Vec<u8>) -> Result<u64, String> {
    let index = log.last_index() + 1;
    let entry = Entry {
        index,
        term: 1,
        data: data.into(),
        ..Entry::default()
    };
    log.append(&[entry], None)
        .map_err(|error| error.to_string())?;
    Ok(index)
}

/// Applies the request `data` as entry `index`. For entry 1, applies the initial membership
/// instead, so the first service is number 2.
pub fn apply_to(store: &Store, index: u64, data: Vec<u8>) {
    let payload = if index == 1 {
        Payload::Membership(Membership {
            conf_state: ConfState {
                voters: vec![0xabc],
                ..ConfState::default()
            },
            members: vec![RaftMember {
                raft_id: 0xabc,
                node_id: "node1".into(),
                addr: "127.0.0.1:2377".into(),
                ..RaftMember::default()
            }],
            removed: vec![0xdead],
        })
    } else {
        Payload::Request(data.into())
    };
    let entry = CommittedEntry {
        index,
        term: 1,
        payload,
    };
    store.apply(vec![entry]).expect("apply the entry");
}

/// Reads every file under a directory.
pub fn read_files(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for item in std::fs::read_dir(path).expect("a directory") {
        let path = item.expect("an entry").path();
        if path.is_dir() {
            files.append(&mut read_files(&path));
        } else {
            let content = std::fs::read(&path).expect("a file");
            files.insert(path, content);
        }
    }
    files
}

/// Lists the files under a directory that contain `needle`.
pub fn files_containing(path: &Path, needle: &[u8]) -> Vec<PathBuf> {
    let matching_files = read_files(path)
        .into_iter()
        .filter(|(_, content)| contains(content, needle));
    matching_files.map(|(path, _)| path).collect()
}

/// Returns true if `content` contains `needle`. The files are large and tests are built without
/// optimization, so this skips from one occurrence of the needle's last byte to the next with
/// `skip_until`, which is optimized in the standard library.
fn contains(content: &[u8], needle: &[u8]) -> bool {
    let Some(last) = needle.last() else {
        return true;
    };
    let (mut rest, mut end) = (content, 0);
    while let Ok(skipped @ 1..) = rest.skip_until(*last) {
        end += skipped;
        if content[..end].ends_with(needle) {
            return true;
        }
    }
    false
}
