//! The key manager: the keys with which Engines encrypt gossip and overlay traffic.
//!
//! Engines receive the keys in every session message. They require exactly [`KEYS_PER_SUBSYSTEM`]
//! keys per subsystem, unique Lamport times (sequence numbers from a counter in the cluster
//! object), and at most one new key per subsystem in each update. They silently reject any other
//! set, so keys are created and rotated only here.
//!
//! The first keys are written together with the cluster object. The time of each rotation is
//! committed with the new keys, so leader changes neither postpone nor repeat it.
//!
//! A removed node knows all current keys, so its removal triggers enough rotations to replace them
//! all. An Engine that misses two rotations cannot catch up. Rotations are therefore spaced out,
//! and each waits a limited time for Engines that have missed the previous rotation.

use std::time::Duration;

use prost_types::Timestamp;
use ring::hmac;
use tokio::time::Instant;

use crate::api::admin::NetworkKeyRotation;
use crate::api::naming::is_docker_engine;
use crate::api::time;
use crate::api::types::encryption_key::Algorithm;
use crate::api::types::{Cluster, EncryptionKey, Node, node_status};
use crate::services::leader::Term;
use crate::services::leader::reconcile::read;
use crate::services::model::cluster::update_keeping_spec;
use crate::storage::{By, ReadTx, Source as _, Store, StoreError, Tx};

/// Subsystem of the keys that encrypt gossip.
pub(crate) const SUBSYSTEM_GOSSIP: &str = "networking:gossip";
/// Subsystem of the keys that encrypt overlay traffic.
const SUBSYSTEM_IPSEC: &str = "networking:ipsec";
/// Keys per subsystem. Engines encrypt with the second newest and decrypt with any, so a node that
/// has missed one rotation can still communicate.
const KEYS_PER_SUBSYSTEM: usize = 3;
const KEY_BYTES: usize = 16;
/// The gap between the sequence numbers (Lamport times) of the temporary keys that are sent to
/// Engines after a restore. It equals 40 years of rotations.
const INTERIM_KEY_GAP: u64 = 1 << 16;

const ROTATION_PERIOD: Duration = Duration::from_secs(12 * 3600);
/// Minimum time between two rotations. By then an Engine has the new keys or is no longer ready.
const ROTATION_GAP_MIN: Duration = Duration::from_secs(60);
/// Maximum time for which a disconnected Engine delays replacing the keys that a removed node
/// knows.
const ABSENCE_MAX: Duration = Duration::from_secs(3600);
/// Interval between checks. A new leader also waits this long before its first check, so that
/// nodes can reconnect before a rotation.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Creates a cluster's first keys unless it has some. Returns whether the cluster changed.
///
/// The Lamport clock starts at a random value, so that an Engine that moves between clusters does
/// not confuse their keys.
pub(crate) fn ensure_network_keys(cluster: &mut Cluster) -> bool {
    if !cluster.network_bootstrap_keys.is_empty() {
        return false;
    }
    cluster.encryption_key_lamport_clock = rand::random::<u16>().into();
    create_keys(cluster);
    true
}

fn create_keys(cluster: &mut Cluster) {
    cluster.network_bootstrap_keys.clear();
    for subsystem in [SUBSYSTEM_GOSSIP, SUBSYSTEM_IPSEC] {
        for _ in 0..KEYS_PER_SUBSYSTEM {
            add_key(cluster, subsystem);
        }
    }
}

/// Replaces all keys of a restored cluster.
///
/// An Engine tells keys apart only by their Lamport times, and the lost cluster has gone on issuing
/// keys since the backup. So has any earlier restore of the same backup. The clock therefore jumps
/// to the Unix time in microseconds, which none of them has reached.
pub(crate) fn replace_after_restore(cluster: &mut Cluster, now: Timestamp) {
    let micros = u64::try_from(time::timestamp_nanos(&now) / 1000).unwrap_or(0);
    let clock = &mut cluster.encryption_key_lamport_clock;
    // Leave unused Lamport times below the new keys, for the temporary keys that Engines get first.
    *clock = micros.max(*clock).saturating_add(8 * INTERIM_KEY_GAP);
    create_keys(cluster);
}

/// Returns the intermediate key sets to send to a running Engine before `keys`, whatever keys it
/// has now. `keys` must come from [`replace_after_restore`].
///
/// Of the new keys in a message, an Engine installs only the last of each subsystem. So each of the
/// final keys `a`, `b` and `c` needs a message of its own. A set must have three entries and two
/// distinct keys, so the interim keys `x` and `y` fill the first sets.
///
/// The key `x` is never installed. If it were the newest IPsec key that a message drops, the Engine
/// would reset its encrypted overlays. It is therefore dropped together with `y`, and the interim
/// keys for IPsec have the lowest times.
pub(crate) fn transition(keys: &[EncryptionKey]) -> [Vec<EncryptionKey>; 3] {
    let mut sets: [Vec<EncryptionKey>; 3] = Default::default();
    for (subsystem, gaps) in [(SUBSYSTEM_IPSEC, [4, 3]), (SUBSYSTEM_GOSSIP, [2, 1])] {
        let mut own: Vec<_> = keys
            .iter()
            .filter(|key| key.subsystem == subsystem)
            .collect();
        own.sort_by_key(|key| key.lamport_time);
        let [a, b, _] = own[..] else { continue };

        let [x, y] = &gaps.map(|gaps| interim_key(a, gaps));
        for (set, entries) in sets.iter_mut().zip([[x, y, y], [x, y, a], [a, b, b]]) {
            set.extend(entries.map(EncryptionKey::clone));
        }
    }
    sets
}

/// Derives a temporary key with an earlier Lamport time than `base`. The derivation is
/// deterministic, so that every leader sends the same key for that time.
fn interim_key(base: &EncryptionKey, gaps: u8) -> EncryptionKey {
    let secret = hmac::Key::new(hmac::HMAC_SHA256, &base.key);
    EncryptionKey {
        key: hmac::sign(&secret, &[gaps]).as_ref()[..KEY_BYTES].to_vec(),
        lamport_time: base
            .lamport_time
            .saturating_sub(u64::from(gaps) * INTERIM_KEY_GAP),
        ..base.clone()
    }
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
        key: rand::random::<[u8; KEY_BYTES]>().to_vec(),
        lamport_time: cluster.encryption_key_lamport_clock,
    });
}

/// Schedules the replacement of all current keys.
pub(crate) fn request_replacement(tx: &mut Tx) -> Result<(), StoreError> {
    let mut rotation = tx.record_or_default::<NetworkKeyRotation>(())?;
    rotation.exposed_keys = KEYS_PER_SUBSYSTEM as u32;
    tx.put_record(&rotation, ())
}

/// Returns whether keys that a removed node knows should be rotated early, at Unix time `now`. That
/// rotation waits while a recently disconnected Engine may have missed the previous rotation.
fn may_replace_exposed(view: &ReadTx, now: i64) -> Result<bool, StoreError> {
    let rotation = view.record_or_default::<NetworkKeyRotation>(())?;
    if rotation.exposed_keys == 0 {
        return Ok(false);
    }

    let earliest = now.saturating_sub_unsigned(ABSENCE_MAX.as_secs());
    let rotated_at = rotation.unix_seconds;
    let latest = rotated_at.saturating_add_unsigned(ROTATION_GAP_MIN.as_secs());
    Ok(!view.find::<Node>(By::All)?.iter().any(|node| {
        let away_since = node.meta().updated_at.unwrap_or_default().seconds;
        is_docker_engine(node)
            && node.status().state() != node_status::State::Ready
            && (earliest..latest).contains(&away_since)
    }))
}

/// Rotates the keys if they are due at Unix time `now`. Returns the new Lamport clock, or `None` if
/// they are not due. `waited` is the monotonic time since this leader last rotated, or took over.
pub(crate) async fn rotate_if_due(
    store: &Store,
    cluster_id: &str,
    now: i64,
    waited: Duration,
) -> Result<Option<u64>, StoreError> {
    // This reads all nodes, so do it outside the transaction, where it would block other writers.
    let may_replace = read(store, move |view| may_replace_exposed(view, now)).await?;

    // A wrong clock may have stored a time in the future. `waited` then triggers the rotation
    // instead.
    let age = |since: i64| {
        Duration::from_secs(u64::try_from(now.saturating_sub(since)).unwrap_or(0)).max(waited)
    };

    store
        .update(|tx| {
            let cluster = tx.get::<Cluster>(cluster_id)?.ok_or(StoreError::NotExist)?;
            let mut rotation = tx.record_or_default::<NetworkKeyRotation>(())?;
            let period_start = match rotation.unix_seconds {
                0 => cluster.meta().created_at.unwrap_or_default().seconds,
                rotated_at => rotated_at,
            };
            let is_due = age(period_start) >= ROTATION_PERIOD
                || (may_replace && age(rotation.unix_seconds) >= ROTATION_GAP_MIN);
            if !is_due {
                return Ok(None);
            }

            rotation.unix_seconds = now;
            rotation.exposed_keys = rotation.exposed_keys.saturating_sub(1);
            tx.put_record(&rotation, ())?;

            let mut cluster = Cluster::clone(&cluster);
            rotate(&mut cluster);
            let cluster = update_keeping_spec(tx, cluster)?;
            Ok(Some(cluster.encryption_key_lamport_clock))
        })
        .await
}

/// Rotates the network keys every 12 hours and after removals. Runs on the leader.
pub(crate) async fn rotate_periodically(term: Term) {
    let mut last_rotation = Instant::now();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let now = time::now().seconds;
        let waited = last_rotation.elapsed();
        match rotate_if_due(&term.store, &term.cluster_id, now, waited).await {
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
            let rotated = rotate_if_due(&test, "c", created + hour * 3600, Duration::ZERO).await;
            rotations.extend(rotated.unwrap().map(|_| hour));
        }
        assert_eq!(rotations, [13, 25, 9000]);
        // The recorded rotation is now in the future, so only monotonic time can trigger the next.
        let overdue = rotate_if_due(&test, "c", created, ROTATION_PERIOD);
        assert!(overdue.await.unwrap().is_some());
    }

    /// Returns the seconds after `start` at which a check every ten seconds rotates, for 30 minutes.
    async fn rotations_from(store: &TestStore, start: i64) -> Vec<i64> {
        let mut rotations = Vec::new();
        for seconds in (0..1800).step_by(10) {
            let rotated = rotate_if_due(store, "c", start + seconds, Duration::ZERO);
            rotations.extend(rotated.await.unwrap().map(|_| seconds));
        }
        rotations
    }

    #[tokio::test]
    async fn removal_replaces_every_key_that_the_node_knew() {
        let store = TestStore::new();
        let known = store.update(|tx| tx.create(cluster())).await.unwrap();
        store.update(request_replacement).await.unwrap();
        assert_eq!(
            rotations_from(&store, time::now().seconds).await,
            [0, 60, 120]
        );
        let current = store.view(|tx| tx.get::<Cluster>("c")).unwrap().unwrap();
        let mut keys = current.network_bootstrap_keys.iter();
        assert!(keys.all(|key| !known.network_bootstrap_keys.contains(key)));
    }

    /// Returns a store with exposed keys, and an Engine that has just gone away.
    async fn store_with_absent_engine() -> (TestStore, Node) {
        let store = TestStore::new();
        store.update(|tx| tx.create(cluster())).await.unwrap();
        let mut engine = Node {
            id: "n1".into(),
            ..Default::default()
        };
        let description = engine.description.get_or_insert_default();
        description.engine.get_or_insert_default().engine_version = "28.0.0".into();
        let engine = store.update(|tx| tx.create(engine)).await.unwrap();
        store.update(request_replacement).await.unwrap();
        (store, Node::clone(&engine))
    }

    #[tokio::test]
    async fn absent_engine_delays_the_replacement_by_an_hour() {
        let (store, engine) = store_with_absent_engine().await;
        let left = engine.meta().updated_at.unwrap().seconds;
        assert_eq!(rotations_from(&store, left).await, [0]);
        assert_eq!(rotations_from(&store, left + 3000).await, [610, 670]);
    }

    #[tokio::test]
    async fn replacement_waits_for_an_engine_that_missed_a_rotation() {
        let (store, mut engine) = store_with_absent_engine().await;
        let now = time::now().seconds;
        assert_eq!(rotations_from(&store, now).await, [0]);

        engine
            .status
            .get_or_insert_default()
            .set_state(node_status::State::Ready);
        store.update(|tx| tx.update(engine)).await.unwrap();
        assert_eq!(rotations_from(&store, now + 1800).await, [0, 60]);
    }

    #[test]
    fn restores_of_one_backup_never_reuse_a_lamport_time() {
        let mut backup = Cluster::default();
        ensure_network_keys(&mut backup);
        let mut issued = std::collections::BTreeMap::new();
        for (is_restored, seconds) in [(false, 0), (true, 1000), (true, 1001)] {
            let mut cluster = backup.clone();
            if is_restored {
                replace_after_restore(&mut cluster, Timestamp { seconds, nanos: 0 });
            }
            for _ in 0..4 {
                let mut keys = cluster.network_bootstrap_keys.clone();
                if is_restored {
                    keys.extend(transition(&keys).concat());
                }
                for key in keys {
                    assert_eq!(*issued.entry(key.lamport_time).or_insert(key.clone()), key);
                }
                rotate(&mut cluster);
            }
        }
    }
}
