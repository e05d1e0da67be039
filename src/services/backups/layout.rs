//! The *layout* of a cluster: the part of its state that must agree with the hosts.
//!
//! If a backup lacks a deploy, the operator repeats it. A change of the layout is worse to lose. If a
//! database has moved since the backup, the restored cluster starts it on its old copy. A node that
//! has joined since is rejected, and one that was removed, or a join token that was rotated, is
//! admitted again. Outdated network keys split the overlays. So each change of the layout makes a
//! backup due at once.

use std::fmt::Debug;

use ring::digest::{Context, SHA256};

use crate::api::admin::LocalVolume;
use crate::api::pair;
use crate::api::types::{Node, Volume};
use crate::services::model::cluster::default_cluster;
use crate::storage::{By, Query, Source as _, Store, StoreError};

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
        view.each_record(Query::<LocalVolume>::all(), |volume| {
            for copy in volume.record.copies.iter().filter(|copy| !copy.is_hint) {
                add(&(&volume.id, &copy.service, &copy.node_id));
            }
        })?;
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
    use crate::api::types::Cluster;
    use crate::services::controllers::network_keys::rotate;
    use crate::services::model::cluster::DEFAULT_CLUSTER;
    use crate::storage::testutil::TestStore;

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
