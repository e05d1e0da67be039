//! State hashes for detecting replica divergence.
//!
//! All replicas hold the same objects at the same index. To check this, the leader appends an
//! empty *marker* entry ([`Store::propose_hash_marker`]), and every member hashes its state at that
//! index in the background. The empty first entry of a raft term is not a marker, to avoid a full
//! scan right after an election.
//!
//! Objects are read from the database, bypassing the object cache. A read error counts as a
//! mismatch.
//!
//! The stored bytes of equal objects can differ. During a migration, one manager may get a service
//! from Docker's log and the next from Docker's snapshot, with the labels in another order. The
//! hash therefore covers a canonical encoding. A change of that encoding needs a new field in
//! `StateHashResponse`, or an upgrade would mark healthy managers as diverged.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use prost_reflect::MessageDescriptor;
use ring::digest;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::api::unknown::{DESCRIPTORS, canonical_encoding};
use crate::runtime::TaskSet;
use crate::storage::StoreError;
use crate::storage::backup::throttle;
use crate::storage::db::{ColumnFamily, View};
use crate::storage::store::Store;
use crate::storage::store::read::State;
use crate::storage::tables::rows;

/// SHA-256 over the keys and canonical encodings of all objects, in the order of their keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct StateHash(pub [u8; digest::SHA256_OUTPUT_LEN]);

impl fmt::Display for StateHash {
    /// Prints the first eight bytes, which is enough to compare a few members.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&data_encoding::HEXLOWER.encode(&self.0[..8]))
    }
}

/// Returns the protobuf message of the row with this key. Each table is named after its message.
fn message_of(key: &[u8]) -> Option<MessageDescriptor> {
    let table = rows::table_of(key)?;
    DESCRIPTORS.get_message_by_name(&format!("docker.swarmkit.v1.{table:?}"))
}

/// Hashes all objects. Returns `None` once `stop` is cancelled. Blocks on disk I/O.
fn hash_objects(view: &View, stop: &CancellationToken) -> Result<Option<StateHash>, StoreError> {
    let mut hash = digest::Context::new(&digest::SHA256);
    for family in [ColumnFamily::Obj, ColumnFamily::Task] {
        let mut cursor = view.all_rows(family);
        while let Some((key, sealed)) = cursor.next_row()? {
            if stop.is_cancelled() {
                return Ok(None);
            }

            // Hash the plaintext, because each member encrypts its rows with its own key.
            let mut payload = rows::open(view.db(), key, sealed)?.payload;
            if let Some(message) = message_of(key) {
                payload = canonical_encoding(&message, &payload);
            }

            for part in [key, &payload] {
                hash.update(&(part.len() as u64).to_be_bytes());
                hash.update(part);
            }
        }
    }

    let mut bytes = [0; digest::SHA256_OUTPUT_LEN];
    bytes.copy_from_slice(hash.finish().as_ref());
    Ok(Some(StateHash(bytes)))
}

/// A member's hash at one marker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HashResult {
    /// The marker's index.
    pub index: u64,
    /// The hash, or the read error.
    pub hash: Result<StateHash, String>,
}

/// The number of most recent results that [`StateHashes`] can return.
const RESULTS_KEPT: usize = 4;

/// A cheaply cloneable handle to the most recent state hashes.
#[derive(Clone)]
pub(crate) struct StateHashes {
    results: watch::Receiver<VecDeque<HashResult>>,
}

impl StateHashes {
    /// Starts hashing the store's state at each marker.
    pub(crate) fn start(store: &Store, tasks: &mut TaskSet) -> StateHashes {
        let (sender, results) = watch::channel(VecDeque::new());
        tasks.spawn("state hasher", |stop| {
            hash_loop(store.marker_states(), sender, stop)
        });
        StateHashes { results }
    }

    /// Returns the most recent result.
    #[cfg(test)]
    pub(crate) fn newest(&self) -> Option<HashResult> {
        self.results.borrow().back().cloned()
    }

    /// Waits up to `timeout` for the result of a marker after `index`.
    pub(crate) async fn after(&self, index: u64, timeout: Duration) -> Option<HashResult> {
        self.wait(timeout, |result| result.index > index).await
    }

    /// Waits up to `timeout` for the result at `index`. Returns `None` if it was not hashed.
    pub(crate) async fn at(&self, index: u64, timeout: Duration) -> Option<HashResult> {
        let result = self.wait(timeout, |result| result.index >= index).await;
        result.filter(|result| result.index == index)
    }

    async fn wait(
        &self,
        timeout: Duration,
        predicate: impl Fn(&HashResult) -> bool,
    ) -> Option<HashResult> {
        let mut results = self.results.clone();
        let waiting = results.wait_for(|results| results.iter().any(&predicate));
        let results = tokio::time::timeout(timeout, waiting).await.ok()?.ok()?;
        results.iter().find(|result| predicate(result)).cloned()
    }
}

async fn hash_loop(
    mut marker_states: mpsc::Receiver<Arc<State>>,
    results: watch::Sender<VecDeque<HashResult>>,
    stop: CancellationToken,
) {
    while let Some(Some(state)) = stop.run_until_cancelled(marker_states.recv()).await {
        let index = state.applied.index;
        let Some(hash) = hash_in_background(state, stop.clone()).await else {
            return;
        };
        if let Err(error) = &hash {
            tracing::error!(index, error, "cannot compute state hash");
        }
        results.send_modify(|history| {
            history.push_back(HashResult { index, hash });
            let excess = history.len().saturating_sub(RESULTS_KEPT);
            history.drain(..excess);
        });
    }
}

/// Hashes a state on a low-priority thread. Returns `None` if cancelled.
async fn hash_in_background(
    state: Arc<State>,
    stop: CancellationToken,
) -> Option<Result<StateHash, String>> {
    let thread = throttle::spawn_low_priority("fingerprint", move || {
        let result = hash_objects(&state.view, &stop);
        // Release the database before the result lets the task end.
        drop(state);
        result.map_err(|error| error.to_string()).transpose()
    });
    match thread {
        Ok(result) => result.await.ok()?,
        Err(error) => Some(Err(format!("cannot spawn hashing thread: {error}"))),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::api::types::Service;
    use crate::api::types::store_action::Target;
    use crate::storage::tests::support::{CREATE, create, entry, service};
    use crate::storage::testutil::TestStore;
    use crate::storage::{CommittedEntry, Payload, ProposeError};

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn empty_entry(index: u64) -> CommittedEntry {
        CommittedEntry {
            index,
            term: 9,
            payload: Payload::Empty,
        }
    }

    fn create_entry(index: u64, id: &str) -> CommittedEntry {
        entry(index, [(CREATE, Target::Service(service(id, id)))])
    }

    /// Returns a raft log: the term's empty first entry, two service creations, a marker at index 4
    /// and another creation.
    fn log() -> Vec<CommittedEntry> {
        vec![
            empty_entry(1),
            create_entry(2, "a"),
            create_entry(3, "b"),
            empty_entry(4),
            create_entry(5, "c"),
        ]
    }

    #[tokio::test]
    async fn hash_is_independent_of_apply_batching() {
        let mut results = Vec::new();
        for split in [1, 3, 4, 5] {
            let store = TestStore::without_proposer();
            let mut tasks = TaskSet::default();
            let hashes = StateHashes::start(&store, &mut tasks);
            let mut first = log();
            let second = first.split_off(split);
            store.apply(first).unwrap();
            store.apply(second).unwrap();
            assert_eq!(store.applied(), 5);
            results.push(hashes.after(0, TIMEOUT).await.unwrap());
            assert_eq!(hashes.at(4, TIMEOUT).await, hashes.newest());
            tasks.shutdown().await;
        }
        assert_eq!(
            results[0].index, 4,
            "the first entry of a term is not a marker"
        );
        assert!(results[0].hash.is_ok());
        assert!(results.iter().all(|one| *one == results[0]), "{results:?}");
    }

    #[tokio::test]
    async fn modified_or_corrupt_object_is_detected() {
        let hash_after = async |tamper: fn(&TestStore)| {
            let store = TestStore::without_proposer();
            let mut tasks = TaskSet::default();
            let hashes = StateHashes::start(&store, &mut tasks);
            store.apply(log()[..3].to_vec()).unwrap();
            tamper(&store);
            store.apply(log()[3..].to_vec()).unwrap();
            let result = hashes.at(4, TIMEOUT).await.unwrap();
            tasks.shutdown().await;
            result.hash
        };
        let intact = hash_after(|_| {}).await.unwrap();
        let other = hash_after(|store| rename_service_in_db(store, "b", "another")).await;
        assert_ne!(other.unwrap(), intact);
        let corrupt = hash_after(|store| {
            let key = crate::storage::tables::keys::row(crate::storage::Table::Service, "b");
            let db = store.db();
            let mut row = db.get(ColumnFamily::Obj, &key).unwrap().unwrap();
            *row.last_mut().unwrap() ^= 1;
            let mut changes = db.changes();
            changes.put(ColumnFamily::Obj, &key, &row);
            changes.commit().unwrap();
        });
        let error = corrupt.await.unwrap_err();
        assert!(error.contains("the row of service b"), "{error}");
    }

    /// Encodes a string or a sub-message that consists of `parts`.
    fn field(number: u32, parts: &[&[u8]]) -> Vec<u8> {
        let mut encoded = Vec::new();
        prost::encoding::bytes::encode(number, &parts.concat(), &mut encoded);
        encoded
    }

    /// Returns the hash of a state with one service, whose spec has these encoded fields.
    async fn hash_with_spec(spec: &[&[u8]]) -> StateHash {
        let store = TestStore::without_proposer();
        let mut tasks = TaskSet::default();
        let hashes = StateHashes::start(&store, &mut tasks);
        {
            let key = crate::storage::tables::keys::row(crate::storage::Table::Service, "a");
            let db = store.db();
            let mut changes = db.changes();
            rows::put(&mut changes, &key, 1, &field(3, spec)).unwrap();
            changes.commit().unwrap();
        }

        store.apply(vec![empty_entry(1), empty_entry(2)]).unwrap();
        let result = hashes.at(2, TIMEOUT).await.unwrap();
        tasks.shutdown().await;
        result.hash.unwrap()
    }

    #[tokio::test]
    async fn hash_depends_on_the_objects_and_not_on_their_encoding() {
        let tier = field(2, &[&field(1, &[b"tier"]), &field(2, &[b"web"])]);
        let flag = field(2, &[&field(1, &[b"flag"])]);
        let flag_with_empty_value = field(2, &[&field(1, &[b"flag"]), &field(2, &[])]);
        let labels = field(1, &[&flag, &tier]);
        let [front, back] = ["front", "back"].map(|id| field(7, &[&field(1, &[id.as_bytes()])]));
        let original = hash_with_spec(&[&labels, &front, &back]).await;

        // Docker encodes the same service again for its snapshot.
        let shuffled_labels = field(1, &[&tier, &flag_with_empty_value]);
        let empty_task = field(2, &[]);
        let encoded_again = hash_with_spec(&[&front, &back, &shuffled_labels, &empty_task]).await;
        assert_eq!(encoded_again, original);

        let others: [(&str, &[&[u8]]); 5] = [
            ("a lost label", &[&field(1, &[&tier]), &front, &back]),
            ("the order of a list", &[&labels, &back, &front]),
            ("the global mode", &[&labels, &front, &back, &field(4, &[])]),
            (
                "an unknown field",
                &[&labels, &front, &back, &field(99, &[b"x"])],
            ),
            ("malformed bytes", &[&labels, &front, &back, &[0xff]]),
        ];
        for (difference, spec) in others {
            assert_ne!(hash_with_spec(spec).await, original, "{difference}");
        }
    }

    #[test]
    fn every_table_has_a_message() {
        for table in crate::storage::Table::ALL {
            assert!(message_of(&[table as u8]).is_some(), "{table:?}");
        }
    }

    /// Renames a service directly in the database, bypassing the store.
    pub(crate) fn rename_service_in_db(store: &TestStore, id: &str, name: &str) {
        use prost::Message as _;
        let key = crate::storage::tables::keys::row(crate::storage::Table::Service, id);
        let db = store.db();
        let mut changes = db.changes();
        let payload = service(id, name).encode_to_vec();
        // 3 is the log index in the row's header, which is not hashed.
        rows::put(&mut changes, &key, 3, &payload).unwrap();
        changes.commit().unwrap();
    }

    #[tokio::test]
    async fn only_the_leader_proposes_markers() {
        let store = TestStore::new();
        let mut tasks = TaskSet::default();
        let hashes = StateHashes::start(&store, &mut tasks);
        create::<Service>(&store, service("a", "a")).await;
        store.propose_hash_marker().unwrap();
        let first = hashes.after(0, TIMEOUT).await.unwrap();
        assert_eq!(first.index, store.applied());
        create::<Service>(&store, service("b", "b")).await;
        store.propose_hash_marker().unwrap();
        let second = hashes.after(first.index, TIMEOUT).await.unwrap();
        assert_ne!(first.hash, second.hash);
        // Earlier results are kept, and an index without a marker has none.
        assert_eq!(hashes.at(first.index, TIMEOUT).await, Some(first.clone()));
        assert_eq!(hashes.at(first.index + 1, TIMEOUT).await, None);
        store.lose_leadership();
        assert_eq!(store.propose_hash_marker(), Err(ProposeError::NotLeader));
        tasks.shutdown().await;
        assert_eq!(hashes.after(second.index, TIMEOUT).await, None);
    }
}
