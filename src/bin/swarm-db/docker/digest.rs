//! A stand-in for the object store that keeps only a hash per object. An import is verified
//! against it. It has its own code to load snapshots and apply entries, so that a bug in the real
//! store cannot cancel itself out.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use prost::Message;
use twox_hash::XxHash3_64;

use swarm_manager::storage::store::proposal;
use swarm_manager::storage::{Action, Table};

/// A `Snapshot` whose objects stay encoded.
#[derive(Message)]
struct RawSnapshot {
    #[prost(message, required, tag = "3")]
    store: RawStore,
}

#[derive(Message)]
struct RawStore {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    nodes: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    services: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "3")]
    networks: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "4")]
    tasks: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "5")]
    clusters: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "6")]
    secrets: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "7")]
    resources: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "8")]
    extensions: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "9")]
    configs: Vec<Bytes>,
    #[prost(bytes = "bytes", repeated, tag = "10")]
    volumes: Vec<Bytes>,
}

/// The first field of every object.
#[derive(Message)]
struct ObjectId {
    #[prost(string, tag = "1")]
    id: String,
}

/// The size and hash of an object's encoding.
#[derive(PartialEq)]
struct Digest {
    bytes: u64,
    hash: u64,
}

fn digest(object: &[u8]) -> Digest {
    Digest {
        bytes: object.len() as u64,
        hash: XxHash3_64::oneshot(object),
    }
}

/// The digest of each object, by table and ID.
#[derive(Default)]
pub(super) struct Digests(BTreeMap<(Table, String), Digest>);

impl Digests {
    /// Adds the objects of an encoded snapshot.
    pub fn add_snapshot(&mut self, data: Bytes) -> anyhow::Result<()> {
        let store = RawSnapshot::decode(data)?.store;
        for (table, objects) in [
            (Table::Node, store.nodes),
            (Table::Service, store.services),
            (Table::Network, store.networks),
            (Table::Task, store.tasks),
            (Table::Cluster, store.clusters),
            (Table::Secret, store.secrets),
            (Table::Resource, store.resources),
            (Table::Extension, store.extensions),
            (Table::Config, store.configs),
            (Table::Volume, store.volumes),
        ] {
            for object in objects {
                let key = (table, ObjectId::decode(&*object)?.id);
                self.0.insert(key, digest(&object));
            }
        }
        Ok(())
    }

    /// Applies a transaction. As in an Engine, the entire transaction is skipped if it creates an
    /// existing object, or updates or removes a missing one.
    pub fn apply(&mut self, request: Bytes) -> anyhow::Result<()> {
        // The new digest of each object that the transaction touches; `None` for a removal.
        let mut changes = BTreeMap::new();
        for change in proposal::decode(request)?.actions {
            let (action, (table, object)) = change
                .action
                .zip(change.target)
                .context("unknown action or object kind")?;
            let key = (table, ObjectId::decode(&*object)?.id);

            let exists = changes
                .get(&key)
                .map_or(self.0.contains_key(&key), Option::is_some);
            let must_exist = action != Action::Create;
            if exists != must_exist {
                return Ok(());
            }
            changes.insert(key, (action != Action::Remove).then(|| digest(&object)));
        }

        for (key, digest) in changes {
            match digest {
                Some(digest) => self.0.insert(key, digest),
                None => self.0.remove(&key),
            };
        }
        Ok(())
    }

    /// Fails with the first object that differs.
    pub fn check_equal(&self, other: &Digests) -> anyhow::Result<()> {
        let mut keys = self.0.keys().chain(other.0.keys());
        match keys.find(|key| self.0.get(key) != other.0.get(key)) {
            Some((table, id)) => bail!("{} {id} differs after the conversion", table.name()),
            None => Ok(()),
        }
    }

    /// Returns the total size of the objects.
    pub fn bytes(&self) -> u64 {
        self.0.values().map(|digest| digest.bytes).sum()
    }

    /// Returns the number of objects in each table that has any.
    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        let mut counts = BTreeMap::new();
        for (table, _) in self.0.keys() {
            *counts.entry(table.name()).or_default() += 1;
        }
        counts
    }
}
