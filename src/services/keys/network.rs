//! The key manager: the keys with which Engines encrypt gossip and overlay traffic.
//!
//! Engines receive the keys in every session message. They require exactly [`KEYS_PER_SUBSYSTEM`]
//! keys per subsystem, unique Lamport times (sequence numbers from a counter in the cluster
//! object), and at most one new key per subsystem in each update. They silently reject any other
//! set, so keys are created and rotated only here.
//!
//! The first keys are written together with the cluster object. The time of each rotation is
//! committed with the new keys, so leader changes neither postpone nor repeat it.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::api::time;
use crate::api::types::encryption_key::Algorithm;
use crate::api::types::{Cluster, EncryptionKey, Resource};
use crate::services::leader::{LeaderService, Ready, Term};
use crate::services::records::{self, Record};
use crate::storage::{StoreError, Tx};

/// Subsystem of the keys that encrypt gossip.
pub(crate) const SUBSYSTEM_GOSSIP: &str = "networking:gossip";
/// Subsystem of the keys that encrypt overlay traffic.
const SUBSYSTEM_IPSEC: &str = "networking:ipsec";
/// Keys per subsystem. Engines encrypt with the second newest and decrypt with any, so a node that
/// has missed one rotation can still communicate.
const KEYS_PER_SUBSYSTEM: usize = 3;

const ROTATION_PERIOD: Duration = Duration::from_secs(12 * 3600);
/// Minimum time between two rotations by the same leader, even if its clock jumps.
const ROTATION_GAP_MIN: Duration = Duration::from_secs(3600);
/// Interval between checks. A new leader also waits this long before its first check, so that
/// nodes can reconnect before a rotation.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const RECORD_ID: &str = "network-key-rotation";

/// The record of the latest rotation.
#[derive(prost::Message)]
struct Rotation {
    #[prost(int64, tag = "1")]
    unix_seconds: i64,
}

impl Record for Rotation {
    const KIND: &'static str = "swarmmanager.network-keys";
    const TYPE_URL: &'static str = "type.googleapis.com/google.protobuf.Timestamp";
    const DESCRIPTION: &'static str = "Time of the latest rotation of the network keys";
}

/// Creates a cluster's first keys unless it has some. Returns whether the cluster changed.
///
/// The Lamport clock starts at a random value, so that an Engine that moves between clusters does
/// not confuse their keys.
pub(crate) fn ensure_network_keys(cluster: &mut Cluster) -> bool {
    if !cluster.network_bootstrap_keys.is_empty() {
        return false;
    }
    cluster.encryption_key_lamport_clock = rand::random::<u16>().into();
    for subsystem in [SUBSYSTEM_GOSSIP, SUBSYSTEM_IPSEC] {
        for _ in 0..KEYS_PER_SUBSYSTEM {
            add_key(cluster, subsystem);
        }
    }
    true
}

/// Replaces the oldest key of each subsystem.
pub(crate) fn rotate(cluster: &mut Cluster) {
    for subsystem in [SUBSYSTEM_GOSSIP, SUBSYSTEM_IPSEC] {
        let keys = &mut cluster.network_bootstrap_keys;
        let times = keys
            .iter()
            .filter(|key| key.subsystem == subsystem)
            .map(|key| key.lamport_time);
        if times.clone().count() >= KEYS_PER_SUBSYSTEM {
            let oldest = times.min();
            keys.retain(|key| Some(key.lamport_time) != oldest);
        }
        add_key(cluster, subsystem);
    }
}

fn add_key(cluster: &mut Cluster, subsystem: &str) {
    cluster.encryption_key_lamport_clock += 1;
    cluster.network_bootstrap_keys.push(EncryptionKey {
        subsystem: subsystem.to_owned(),
        algorithm: Algorithm::Aes128Gcm.into(),
        key: rand::random::<[u8; 16]>().to_vec(),
        lamport_time: cluster.encryption_key_lamport_clock,
    });
}

/// Rotates the keys if they are due at Unix time `now`. Returns the new Lamport clock, or `None` if
/// they are not due. `waited` is the monotonic time since this leader last rotated, or took over.
fn rotate_if_due(
    tx: &mut Tx,
    cluster_id: &str,
    now: i64,
    waited: Duration,
) -> Result<Option<u64>, StoreError> {
    let cluster = tx.get::<Cluster>(cluster_id)?.ok_or(StoreError::NotExist)?;
    let stored = tx.get::<Resource>(RECORD_ID)?;
    let rotated_at = match stored.as_deref().and_then(records::read::<Rotation>) {
        Some(rotation) => rotation.unix_seconds,
        None => cluster.meta().created_at.unwrap_or_default().seconds,
    };
    // A wrong clock may have stored a `rotated_at` in the future. `waited` then triggers the
    // rotation instead.
    let age = u64::try_from(now.saturating_sub(rotated_at)).unwrap_or(0);
    if Duration::from_secs(age).max(waited) < ROTATION_PERIOD {
        return Ok(None);
    }
    records::put(tx, RECORD_ID, &Rotation { unix_seconds: now })?;
    let mut cluster = Cluster::clone(&cluster);
    rotate(&mut cluster);
    Ok(Some(tx.update(cluster)?.encryption_key_lamport_clock))
}

/// The leader service that rotates the network keys every 12 hours.
pub(crate) struct KeyManager;

impl LeaderService for KeyManager {
    fn name(&self) -> &'static str {
        "key-manager"
    }

    fn run(&self, term: Term, ready: Ready) -> BoxFuture<'static, anyhow::Result<()>> {
        Box::pin(async move {
            ready.loaded();
            term.cancel
                .run_until_cancelled(rotate_periodically(&term))
                .await;
            Ok(())
        })
    }
}

async fn rotate_periodically(term: &Term) {
    let mut last_rotation = Instant::now();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let now = time::now().seconds;
        let waited = last_rotation.elapsed();
        let rotate = |tx: &mut Tx| rotate_if_due(tx, &term.cluster_id, now, waited);
        match term.store.update(rotate).await {
            Ok(Some(lamport_clock)) => {
                tracing::info!(lamport_clock, "rotated network keys");
                last_rotation = Instant::now();
                tokio::time::sleep(ROTATION_GAP_MIN).await;
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, "cannot rotate network keys"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::testutil::TestStore;

    fn cluster() -> Cluster {
        let mut cluster = Cluster {
            id: "c".into(),
            ..Default::default()
        };
        assert!(ensure_network_keys(&mut cluster));
        cluster
    }

    /// Lists the keys as their subsystem and their distance from the Lamport clock.
    fn ages(cluster: &Cluster) -> String {
        let age = |key: &EncryptionKey| {
            format!(
                "{}-{} ",
                key.subsystem,
                cluster.encryption_key_lamport_clock - key.lamport_time
            )
        };
        let ages: String = cluster.network_bootstrap_keys.iter().map(age).collect();
        ages.trim().replace("networking:", "")
    }

    #[test]
    fn first_keys_are_created_once() {
        let mut cluster = cluster();
        assert_eq!(
            ages(&cluster),
            "gossip-5 gossip-4 gossip-3 ipsec-2 ipsec-1 ipsec-0"
        );
        let before = cluster.clone();
        assert!(!ensure_network_keys(&mut cluster));
        assert_eq!(cluster, before);
    }

    #[test]
    fn rotation_replaces_the_oldest_key_of_each_subsystem() {
        let mut cluster = cluster();
        let before = cluster.network_bootstrap_keys.clone();
        rotate(&mut cluster);
        assert_eq!(
            ages(&cluster),
            "gossip-6 gossip-5 ipsec-3 ipsec-2 gossip-1 ipsec-0"
        );
        let (retained, added) = cluster.network_bootstrap_keys.split_at(4);
        assert!(retained.iter().all(|key| before.contains(key)));
        assert!(
            added
                .iter()
                .all(|new| before.iter().all(|old| old.key != new.key))
        );
    }

    #[tokio::test]
    async fn schedule_survives_leader_changes_and_clock_skew() {
        let test = TestStore::new();
        let store = test.store();
        store.update(|tx| tx.create(cluster())).await.unwrap();
        let created = time::now().seconds;
        // The hours count from the cluster's creation, and no monotonic time passes, as if each
        // check ran on a new leader. The clock jumps to 9000, is corrected to 26, and jumps to
        // 9001.
        let mut rotations = Vec::new();
        for hour in [0, 11, 13, 13, 24, 25, 9000, 26, 9001] {
            let rotated = store
                .update(|tx| rotate_if_due(tx, "c", created + hour * 3600, Duration::ZERO))
                .await;
            rotations.extend(rotated.unwrap().map(|_| hour));
        }
        assert_eq!(rotations, [13, 25, 9000]);
        // The recorded rotation is now in the future, so only monotonic time can trigger the next.
        let overdue = store.update(|tx| rotate_if_due(tx, "c", created, ROTATION_PERIOD));
        assert!(overdue.await.unwrap().is_some());
    }
}
