//! The *layout* of a cluster: the part of its state that must agree with the hosts.
//!
//! If a backup lacks a deploy, the operator repeats it. A change of the layout is worse to lose. If a
//! database has moved since the backup, the restored cluster starts it on its old copy. A node that
//! has joined since is rejected, and one that was removed, or a join token that was rotated, is
//! admitted again. Outdated network keys split the overlays. So each change of the layout makes a
//! backup due at once.

use std::collections::HashMap;
use std::fmt::Debug;

use ring::digest::{Context, SHA256};

use crate::api::admin::LocalVolume;
use crate::api::pair;
use crate::api::types::{Node, Volume};
use crate::services::model::cluster::default_cluster;
use crate::storage::{AnyObject, By, Derived, RecordTable, Store, StoreError, Stored, Subject};

/// A digest of where the data of local volumes is. An old cluster has tens of thousands of these
/// records, and the layout is checked after every write, so each record is hashed on its own.
#[derive(Default)]
struct VolumeDigest {
    by_record: HashMap<Box<str>, u64>,
    /// The exclusive or of all values in `by_record`.
    combined: u64,
}

impl Derived for VolumeDigest {
    const SUBJECTS: &'static [Subject] = &[Subject::Records(RecordTable::LocalVolume)];

    fn observe(&mut self, _: Subject, id: &str, object: Option<&AnyObject>) {
        self.combined ^= self.by_record.remove(id).unwrap_or(0);

        let stored = object.and_then(Stored::<LocalVolume>::of);
        let copies = stored.iter().flat_map(|stored| &stored.record.copies);
        let copies = copies.filter(|copy| !copy.is_hint);
        let places = Vec::from_iter(copies.map(|copy| (&copy.service, &copy.node_id)));
        if places.is_empty() {
            return;
        }

        let hash = ring::digest::digest(&SHA256, format!("{id}{places:?}").as_bytes());
        let hash = u64::from_be_bytes(hash.as_ref().first_chunk().copied().unwrap_or_default());
        self.by_record.insert(id.into(), hash);
        self.combined ^= hash;
    }
}

/// Returns a digest of the layout. Blocks.
pub(super) fn digest(store: &Store) -> Result<String, StoreError> {
    let mut hash = Context::new(&SHA256);
    // If another version formats a value differently, that costs one backup.
    let mut add = |value: &dyn Debug| hash.update(format!("{value:?}").as_bytes());

    // Hash where things are: the managers, the nodes, and the nodes of each volume.
    for member in store.membership().members {
        add(&(member.raft_id, member.addr));
    }

    let cluster = store.view(|view| {
        view.each::<Node>(By::All, |node| {
            add(&(&node.id, node.role, pair::engine_id(node)));
        })?;
        add(&VolumeDigest::read(view, |volumes| volumes.combined)?);
        view.each::<Volume>(By::All, |volume| {
            let nodes = volume.publish_status.iter().map(|status| &status.node_id);
            add(&(&volume.id, nodes.collect::<Vec<_>>()));
        })?;
        default_cluster(view)
    })?;

    // Add the keys and tokens, whose rotation also makes a backup outdated.
    let cluster = cluster.unwrap_or_default();
    add(&cluster.encryption_key_lamport_clock);
    let root = cluster.root_ca();
    let tokens = root.join_tokens();
    // The stored key changes with its passphrase, which the operator may then discard.
    hash.update(&root.ca_key);
    hash.update(tokens.worker.as_bytes());
    hash.update(tokens.manager.as_bytes());

    Ok(data_encoding::HEXLOWER.encode(hash.finish().as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::admin::VolumeCopy;
    use crate::api::types::Cluster;
    use crate::services::controllers::network_keys::rotate;
    use crate::services::model::cluster::DEFAULT_CLUSTER;
    use crate::services::model::volumes::stored;
    use crate::storage::testutil::TestStore;

    #[tokio::test]
    async fn move_of_a_volume_changes_the_layout_and_reads_only_its_record() {
        let store = TestStore::new();
        let put = async |slot, node_id: &str| {
            let copy = VolumeCopy {
                node_id: node_id.to_owned(),
                ..Default::default()
            };
            let volume = LocalVolume {
                name: "data".to_owned(),
                slot,
                copies: vec![copy],
            };
            store.update(|tx| stored::put(tx, &volume)).await.unwrap();
        };
        for slot in 1..=20 {
            put(slot, "n1").await;
        }
        let before = digest(&store).unwrap();

        put(1, "n2").await;
        let reads = store.object_reads();
        assert_ne!(digest(&store).unwrap(), before);
        assert_eq!(store.object_reads() - reads, 1);

        put(1, "n1").await;
        assert_eq!(digest(&store).unwrap(), before);
    }

    #[tokio::test]
    async fn rotation_of_the_network_keys_changes_the_layout() {
        let store = TestStore::new();
        let mut cluster = Cluster {
            id: "c".into(),
            ..Default::default()
        };
        let spec = cluster.spec.get_or_insert_default();
        spec.annotations.get_or_insert_default().name = DEFAULT_CLUSTER.into();
        let stored = store.update(|tx| tx.create(cluster)).await.unwrap();
        let before = digest(&store).unwrap();
        let mut cluster = Cluster::clone(&stored);
        rotate(&mut cluster);
        store.update(|tx| tx.update(cluster)).await.unwrap();
        assert_ne!(digest(&store).unwrap(), before);
    }
}
