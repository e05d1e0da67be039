//! One number for all objects, to compare the states of several members.
//!
//! Members apply the same entries and hold the same objects, byte for byte. To notice when that is not so, the
//! leader *marks* the log with an empty entry ([`Store::mark`]). Every member that applies it keeps a view of
//! the state right after it for as long as it takes to read all objects, and knows their fingerprint then. The
//! first entry of a term is empty as well; it marks nothing, because the time after an election is a bad one for
//! reading everything.
//!
//! What counts is what stands on the disk: objects are read from the database and not from memory. One that
//! cannot be read is an answer, too: that state is unlike any other.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use ring::digest;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::storage::StoreError;
use crate::storage::backup::throttle;
use crate::storage::db::{ColumnFamily, rows};
use crate::storage::store::Store;
use crate::storage::store::proposal::{Proposal, ProposeError};
use crate::storage::store::read::State;

/// SHA-256 over keys and payloads of all objects, in the order of their keys.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct StateHash(pub [u8; digest::SHA256_OUTPUT_LEN]);

impl fmt::Display for StateHash {
    /// The first eight bytes: enough to tell a few members apart.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..8]
            .iter()
            .try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for StateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({self})")
    }
}

/// The state right after a mark.
pub struct Marked(pub(crate) Arc<State>);

impl Marked {
    /// The marked entry.
    pub fn index(&self) -> u64 {
        self.0.applied
    }

    /// Reads all objects, unless `go_on` says no; then there is none. Blocks on the disk.
    pub fn fingerprint(&self, go_on: &dyn Fn() -> bool) -> Result<Option<StateHash>, StoreError> {
        let view = &self.0.view;
        let mut hash = digest::Context::new(&digest::SHA256);
        for family in [ColumnFamily::Obj, ColumnFamily::Task] {
            let mut found = view.all_rows(family)?;
            while let Some((key, sealed)) = found.next_row()? {
                if !go_on() {
                    return Ok(None);
                }
                let payload = rows::open(view.db(), key, sealed)?.payload;
                for part in [key, &payload] {
                    hash.update(&(part.len() as u64).to_be_bytes());
                    hash.update(part);
                }
            }
        }
        let mut fingerprint = [0; digest::SHA256_OUTPUT_LEN];
        fingerprint.copy_from_slice(hash.finish().as_ref());
        Ok(Some(StateHash(fingerprint)))
    }
}

impl Store {
    /// Has an entry written after which every member takes the fingerprint of its state. Only the leader can.
    pub fn mark(&self) -> Result<(), ProposeError> {
        let proposer = self.inner.proposer.read().clone();
        let proposer = proposer.ok_or(ProposeError::Stopped)?;
        let term = self.inner.head.lock().term;
        proposer.propose(Proposal {
            request_id: 0,
            data: Vec::new(),
            term: term.ok_or(ProposeError::NotLeader)?,
        })
    }

    /// The states after the marks from now on. While one waits here, later ones are left out. A later call takes
    /// them away from an earlier one.
    pub fn marked_states(&self) -> mpsc::Receiver<Marked> {
        let (sender, receiver) = mpsc::channel(1);
        *self.inner.marks.lock() = Some(sender);
        receiver
    }

    /// Hands out the present state, which a mark was applied to.
    pub(crate) fn marked(&self) {
        if let Some(marks) = &*self.inner.marks.lock() {
            // Nobody listens, or the one before is still being read: then this one is not compared.
            let _ = marks.try_send(Marked(self.inner.state.load_full()));
        }
    }
}

/// What a member found after a mark.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// The marked entry.
    pub index: u64,
    /// Why the objects cannot be read, if they cannot.
    pub fingerprint: Result<StateHash, String>,
}

/// Fingerprints that are remembered.
const REMEMBERED: usize = 4;

/// Takes the fingerprint after every mark, and remembers the last ones. Cheap to clone.
#[derive(Clone)]
pub struct Fingerprints {
    found: watch::Receiver<VecDeque<Found>>,
}

/// The work behind [`Fingerprints`].
pub struct FingerprintTaker {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Fingerprints {
    pub fn start(store: &Store) -> (Fingerprints, FingerprintTaker) {
        let (sender, found) = watch::channel(VecDeque::new());
        let stop = CancellationToken::new();
        let task = tokio::spawn(take(store.marked_states(), sender, stop.clone()));
        (Fingerprints { found }, FingerprintTaker { stop, task })
    }

    /// The newest one.
    pub fn newest(&self) -> Option<Found> {
        self.found.borrow().back().cloned()
    }

    /// Waits until there is one after the entry `index`, or `timeout` has passed.
    pub async fn after(&self, index: u64, timeout: Duration) -> Option<Found> {
        self.wait(timeout, |found| found.index > index).await
    }

    /// The one of the entry `index`. Waits while it may still come, but not longer than `timeout`.
    pub async fn at(&self, index: u64, timeout: Duration) -> Option<Found> {
        let found = self.wait(timeout, |found| found.index >= index).await;
        found.filter(|found| found.index == index)
    }

    async fn wait(&self, timeout: Duration, wanted: impl Fn(&Found) -> bool) -> Option<Found> {
        let mut found = self.found.clone();
        let waiting = found.wait_for(|found| found.iter().any(&wanted));
        let found = tokio::time::timeout(timeout, waiting).await.ok()?.ok()?;
        found.iter().find(|found| wanted(found)).cloned()
    }
}

impl FingerprintTaker {
    /// Gives up what is under way. Nothing holds on to the store afterwards.
    pub async fn stop(self) {
        self.stop.cancel();
        if let Err(error) = self.task.await {
            tracing::error!(%error, "the taker of fingerprints ended badly");
        }
    }
}

async fn take(
    mut marks: mpsc::Receiver<Marked>,
    results: watch::Sender<VecDeque<Found>>,
    stop: CancellationToken,
) {
    while let Some(Some(marked)) = stop.run_until_cancelled(marks.recv()).await {
        let index = marked.index();
        let Some(fingerprint) = read(marked, stop.clone()).await else {
            return;
        };
        if let Err(error) = &fingerprint {
            tracing::error!(index, error, "not all objects of this manager can be read");
        }
        results.send_modify(|found| {
            found.push_back(Found { index, fingerprint });
            let excess = found.len().saturating_sub(REMEMBERED);
            found.drain(..excess);
        });
    }
}

/// Reads everything on a thread that gives way to the others. Nothing if it was given up.
async fn read(marked: Marked, stop: CancellationToken) -> Option<Result<StateHash, String>> {
    let reading = throttle::run("fingerprint", move || {
        let found = marked.fingerprint(&|| !stop.is_cancelled());
        drop(marked);
        found.map_err(|error| error.to_string()).transpose()
    });
    match reading {
        Ok(result) => result.await.ok()?,
        Err(error) => Some(Err(format!("no thread to read them: {error}"))),
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::api::types::Service;
    use crate::api::types::store_action::Target;
    use crate::storage::tests::support::{CREATE, create, entry, service};
    use crate::storage::testutil::TestStore;
    use crate::storage::{CommittedEntry, Payload};

    const LONG: Duration = Duration::from_secs(60);

    fn empty(index: u64) -> CommittedEntry {
        CommittedEntry {
            index,
            term: 9,
            payload: Payload::Empty,
        }
    }

    fn created(index: u64, id: &str) -> CommittedEntry {
        entry(index, [(CREATE, Target::Service(service(id, id)))])
    }

    /// The first entry of a term, two services, a mark, one more service.
    fn log() -> Vec<CommittedEntry> {
        vec![
            empty(1),
            created(2, "a"),
            created(3, "b"),
            empty(4),
            created(5, "c"),
        ]
    }

    #[tokio::test]
    async fn members_that_apply_the_same_log_agree_however_they_cut_it() {
        let mut found = Vec::new();
        for cut in [1, 3, 4, 5] {
            let store = TestStore::without_proposer();
            let (fingerprints, taker) = Fingerprints::start(&store);
            let mut first = log();
            let second = first.split_off(cut);
            store.apply(first).unwrap();
            store.apply(second).unwrap();
            assert_eq!(store.applied(), 5);
            found.push(fingerprints.after(0, LONG).await.unwrap());
            assert_eq!(fingerprints.at(4, LONG).await, fingerprints.newest());
            taker.stop().await;
        }
        assert_eq!(found[0].index, 4, "the first entry of a term marks nothing");
        assert!(found[0].fingerprint.is_ok());
        assert!(found.iter().all(|one| *one == found[0]), "{found:?}");
    }

    #[tokio::test]
    async fn one_object_that_is_another_or_damaged_shows() {
        let fingerprint = async |spoil: fn(&TestStore)| {
            let store = TestStore::without_proposer();
            let (fingerprints, taker) = Fingerprints::start(&store);
            store.apply(log()[..3].to_vec()).unwrap();
            spoil(&store);
            store.apply(log()[3..].to_vec()).unwrap();
            let found = fingerprints.at(4, LONG).await.unwrap();
            taker.stop().await;
            found.fingerprint
        };
        let whole = fingerprint(|_| {}).await.unwrap();
        let other = fingerprint(|store| overwrite(store, "b", "another")).await;
        assert_ne!(other.unwrap(), whole);
        let damaged = fingerprint(|store| {
            let key = crate::storage::db::keys::row(crate::storage::Table::Service, "b");
            let db = store.db();
            let mut row = db.get(ColumnFamily::Obj, &key).unwrap().unwrap();
            *row.last_mut().unwrap() ^= 1;
            let mut changes = db.changes();
            changes.put(ColumnFamily::Obj, &key, &row);
            changes.commit().unwrap();
        });
        let error = damaged.await.unwrap_err();
        assert!(error.contains("the row of service b"), "{error}");
    }

    /// Gives a service another name behind the back of everything that watches over it.
    pub fn overwrite(store: &TestStore, id: &str, name: &str) {
        use prost::Message as _;
        let key = crate::storage::db::keys::row(crate::storage::Table::Service, id);
        let db = store.db();
        let mut changes = db.changes();
        let payload = service(id, name).encode_to_vec();
        rows::put(&mut changes, &db, &key, 3, &payload).unwrap();
        changes.commit().unwrap();
    }

    #[tokio::test]
    async fn the_leader_marks_the_log() {
        let store = TestStore::new();
        let (fingerprints, taker) = Fingerprints::start(&store);
        create::<Service>(&store, service("a", "a")).await;
        store.mark().unwrap();
        let first = fingerprints.after(0, LONG).await.unwrap();
        assert_eq!(first.index, store.applied());
        create::<Service>(&store, service("b", "b")).await;
        store.mark().unwrap();
        let second = fingerprints.after(first.index, LONG).await.unwrap();
        assert_ne!(first.fingerprint, second.fingerprint);
        // What is past is still known; what was never marked never is.
        assert_eq!(
            fingerprints.at(first.index, LONG).await,
            Some(first.clone())
        );
        assert_eq!(fingerprints.at(first.index + 1, LONG).await, None);
        store.lose_leadership();
        assert_eq!(store.mark(), Err(ProposeError::NotLeader));
        taker.stop().await;
        assert_eq!(fingerprints.after(second.index, LONG).await, None);
    }
}
