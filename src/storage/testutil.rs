//! A test store with a temporary database and a fake raft group.
//!
//! The fake commits each proposal immediately unless [`TestStore::hold`] is active. Its index
//! advances by 3 per proposal, which exposes code that confuses an object's version with the index
//! of its entry.

use std::collections::VecDeque;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::crypto::seal::{Dek, DekRing};
use super::db::{Db, DbOptions};
use super::inspect::check::{Report, check_store};
use super::records::{Record, encoding};
use super::store::apply::{CommittedEntry, Payload};
use super::store::proposal::{HistoryError, Position, Proposal, Proposer};
use super::store::{Inner, Store};
use super::tables::counts::TaskCounts;
use super::{AnyObject, By, ProposeError, Source, StoreError, StoreObject};
use crate::api::types::Task;

/// The index increment per proposal.
pub(crate) const INDEX_STEP: u64 = 3;

const TMPFS_DIR: &str = "/dev/shm";
/// A container's default tmpfs has only 64 MiB.
const TMPFS_FREE_BYTES_MIN: u64 = 1 << 30;

/// A temporary store that dereferences to [`Store`].
pub(crate) struct TestStore {
    store: Store,
    proposer: Arc<TestProposer>,
    path: PathBuf,
    _dir: tempfile::TempDir,
}

impl TestStore {
    /// Creates an empty store that is the leader in term 1.
    pub(crate) fn new() -> TestStore {
        TestStore::without_proposer().into_leader()
    }

    /// Like [`TestStore::new`], but on a tmpfs if that has room. A simulation creates hundreds of
    /// databases, and would wait for the syncs of each.
    pub(crate) fn on_tmpfs() -> TestStore {
        if let Ok(stat) = rustix::fs::statvfs(TMPFS_DIR)
            && stat.f_bavail * stat.f_frsize >= TMPFS_FREE_BYTES_MIN
            && let Ok(dir) = tempfile::tempdir_in(TMPFS_DIR)
        {
            return TestStore::create_in(dir).into_leader();
        }
        TestStore::new()
    }

    fn into_leader(self) -> TestStore {
        self.proposer.lead(1);
        self.store.set_proposer(self.proposer.clone());
        self
    }

    /// Creates an empty store that applies transactions directly, without setting object versions.
    pub(crate) fn without_proposer() -> TestStore {
        TestStore::create_in(tempfile::tempdir().expect("temporary directory"))
    }

    fn create_in(dir: tempfile::TempDir) -> TestStore {
        let path = dir.path().join("db");
        let db = Db::create(&path, &ring(), &DbOptions::default()).expect("empty database");
        TestStore::with_db(db, path, dir, State::default())
    }

    fn with_db(db: Db, path: PathBuf, dir: tempfile::TempDir, state: State) -> TestStore {
        let store = Store::open(Arc::new(db)).expect("readable store");
        TestStore {
            proposer: Arc::new(TestProposer {
                store: Arc::downgrade(&store.inner),
                state: Mutex::new(state),
                proposal_held: Notify::new(),
            }),
            store,
            path,
            _dir: dir,
        }
    }

    /// Simulates a restart as leader of the next term. Held proposals are lost. All clones of the
    /// store must have been dropped.
    pub(crate) fn reopen(self) -> TestStore {
        let (last_index, history, term) = {
            let state = self.proposer.state.lock();
            let last_index = state.last_index - state.held.len() as u64 * INDEX_STEP;
            (last_index, state.history.clone(), state.term.unwrap_or(0))
        };
        let TestStore {
            store, path, _dir, ..
        } = self;
        store.close();
        drop(store);
        let db = Db::open(&path, &ring(), &DbOptions::default()).expect("intact database");
        let state = State {
            last_index,
            history,
            ..State::default()
        };
        let reopened = TestStore::with_db(db, path, _dir, state);
        reopened.proposer.lead(term + 1);
        reopened.store.set_proposer(reopened.proposer.clone());
        reopened
    }

    pub(crate) fn store(&self) -> Store {
        self.store.clone()
    }

    pub(crate) fn proposer(&self) -> &Arc<TestProposer> {
        &self.proposer
    }

    /// Checks the indexes and counts against the objects.
    pub(crate) fn check(&self) -> Result<Report, StoreError> {
        check_store(&self.store)
    }

    /// Returns the database directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Holds new proposals until [`TestStore::release`].
    pub(crate) fn hold(&self) {
        self.proposer.state.lock().is_holding = true;
    }

    /// Waits until a proposal is held.
    pub(crate) async fn wait_for_proposal(&self) {
        while self.proposer.held_count() == 0 {
            self.proposer.proposal_held.notified().await;
        }
    }

    /// Commits the held proposals as one batch and stops holding.
    pub(crate) fn release(&self) {
        self.proposer.release();
    }

    /// Steps down, fails the held proposals and returns them. A new leader could still commit them.
    pub(crate) fn lose_leadership(&self) -> Vec<CommittedEntry> {
        self.proposer.lose_leadership()
    }

    /// Becomes leader in `term`.
    pub(crate) fn lead(&self, term: u64) {
        self.proposer.lead(term);
    }
}

impl Default for TestStore {
    fn default() -> TestStore {
        TestStore::new()
    }
}

impl Deref for TestStore {
    type Target = Store;

    fn deref(&self) -> &Store {
        &self.store
    }
}

/// Returns the key ring of all test databases.
pub(crate) fn ring() -> DekRing {
    DekRing::single(Dek::from_bytes(&[7; 32]).expect("32 bytes"))
}

/// A fake raft group.
pub(crate) struct TestProposer {
    store: Weak<Inner>,
    state: Mutex<State>,
    proposal_held: Notify,
}

#[derive(Default)]
struct State {
    /// The current term, or `None` if this store is not the leader.
    term: Option<u64>,
    last_index: u64,
    is_holding: bool,
    /// Entries that are proposed but not yet committed.
    held: VecDeque<CommittedEntry>,
    /// The index and encoded request of every committed entry.
    history: Vec<(u64, Vec<u8>)>,
    /// The last compacted index.
    compacted: u64,
    rejection: Option<ProposeError>,
}

impl TestProposer {
    fn store(&self) -> Option<Store> {
        Some(Store {
            inner: self.store.upgrade()?,
        })
    }

    /// Rejects subsequent proposals with the given error, until called with `None`.
    pub(crate) fn refuse(&self, error: Option<ProposeError>) {
        self.state.lock().rejection = error;
    }

    pub(crate) fn held_count(&self) -> usize {
        self.state.lock().held.len()
    }

    /// Removes the held proposals and returns them as entries.
    pub(crate) fn take_held(&self) -> Vec<CommittedEntry> {
        std::mem::take(&mut self.state.lock().held).into()
    }

    /// Compacts the fake raft log up to and including `through`.
    pub(crate) fn compact(&self, through: u64) {
        self.state.lock().compacted = through;
    }

    /// Returns every committed request with its index.
    pub(crate) fn history(&self) -> Vec<(u64, Vec<u8>)> {
        self.state.lock().history.clone()
    }

    /// Adds another leader's entries to the history without applying them.
    pub(crate) fn add_to_history(&self, entries: Vec<CommittedEntry>) {
        let mut state = self.state.lock();
        for entry in entries {
            state.last_index = state.last_index.max(entry.index);
            if let Payload::Request(data) = entry.payload {
                state.history.push((entry.index, data.to_vec()));
            }
        }
    }

    fn lead(&self, term: u64) {
        self.state.lock().term = Some(term);
        if let Some(store) = self.store() {
            store.begin_term(term);
        }
    }

    fn lose_leadership(&self) -> Vec<CommittedEntry> {
        let lost = {
            let mut state = self.state.lock();
            state.term = None;
            state.is_holding = false;
            std::mem::take(&mut state.held).into()
        };
        if let Some(store) = self.store() {
            store.end_term(ProposeError::LostLeadership);
        }
        lost
    }

    fn release(&self) {
        let entries: Vec<CommittedEntry> = {
            let mut state = self.state.lock();
            state.is_holding = false;
            std::mem::take(&mut state.held).into()
        };
        self.commit(entries);
    }

    /// Applies entries, such as those that [`TestStore::lose_leadership`] has returned.
    pub(crate) fn commit(&self, entries: Vec<CommittedEntry>) {
        {
            let mut state = self.state.lock();
            for entry in &entries {
                if let Payload::Request(data) = &entry.payload {
                    state.history.push((entry.index, data.to_vec()));
                }
            }
        }
        if let Some(store) = self.store() {
            store.apply(entries).expect("entries can be applied");
        }
    }
}

impl Proposer for TestProposer {
    fn propose(&self, proposal: Proposal) -> Result<(), ProposeError> {
        let entry = {
            let mut state = self.state.lock();
            if let Some(error) = &state.rejection {
                return Err(error.clone());
            }
            if state.term != Some(proposal.term) {
                return Err(ProposeError::LostLeadership);
            }
            state.last_index += INDEX_STEP;
            let entry = CommittedEntry {
                index: state.last_index,
                term: proposal.term,
                payload: Payload::Request(proposal.data.into()),
            };
            if state.is_holding {
                state.held.push_back(entry);
                self.proposal_held.notify_one();
                return Ok(());
            }
            entry
        };
        self.commit(vec![entry]);
        Ok(())
    }

    fn position(&self) -> Option<Position> {
        let state = self.state.lock();
        let held = state.held.len() as u64 * INDEX_STEP;
        Some(Position {
            leader_term: state.term,
            commit: state.last_index - held,
            last: state.last_index,
            shortage: None,
        })
    }

    fn changes_between(&self, from: u64, to: u64) -> Result<Vec<(u64, Vec<u8>)>, HistoryError> {
        let state = self.state.lock();
        if from > to {
            return Err(HistoryError::OutOfOrder);
        }
        if state.history.is_empty() {
            return Err(HistoryError::Log("no history".into()));
        }
        if to > state.last_index {
            return Err(HistoryError::OutOfBounds);
        }
        if from < state.compacted {
            return Err(HistoryError::Compacted);
        }
        let in_range = |index: &u64| from < *index && *index <= to;
        Ok(state
            .history
            .iter()
            .filter(|(index, _)| in_range(index))
            .cloned()
            .collect())
    }
}

/// A list of objects, for tests of the rules that only read. It supports few selectors.
#[derive(Default)]
pub(crate) struct MemorySource(Vec<AnyObject>);

impl MemorySource {
    pub(crate) fn add<T: StoreObject>(&mut self, object: T) -> Arc<T> {
        let object = Arc::new(object);
        self.0.push(T::into_any(Arc::clone(&object)));
        object
    }

    pub(crate) fn add_record<R: Record>(&mut self, record: &R, key: R::Key<'_>) {
        self.add(encoding::row(record, R::id_of(key), None).unwrap());
    }
}

impl Source for MemorySource {
    fn get<T: StoreObject>(&self, id: &str) -> Result<Option<Arc<T>>, StoreError> {
        Ok(self
            .find::<T>(By::All)?
            .into_iter()
            .find(|it| it.id() == id))
    }

    fn count<T: StoreObject>(&self, by: By) -> Result<usize, StoreError> {
        Ok(self.find::<T>(by)?.len())
    }

    fn find<T: StoreObject>(&self, by: By) -> Result<Vec<Arc<T>>, StoreError> {
        let of_table = self.0.iter().filter(|it| it.table() == T::TABLE);
        let found = of_table.filter(|object| match (&by, object) {
            (By::All, _) => true,
            (By::Name(name), _) => object.name().as_deref() == Some(name.as_str()),
            (By::ServiceId(id), AnyObject::Task(task)) => task.service_id == *id,
            (By::Slot { service_id, slot }, AnyObject::Task(task)) => {
                task.service_id == *service_id && task.slot == *slot
            }
            _ => panic!("unsupported selector {by:?}"),
        });
        Ok(found.filter_map(T::from_any).cloned().collect())
    }

    fn any<T: StoreObject>(
        &self,
        by: By,
        mut test: impl FnMut(Arc<T>) -> Result<bool, StoreError>,
    ) -> Result<bool, StoreError> {
        let mut objects = self.find(by)?.into_iter();
        objects.try_fold(false, |is_found, object| Ok(is_found || test(object)?))
    }

    fn task_counts(&self, service_id: &str) -> TaskCounts {
        let mut counts = TaskCounts::default();
        for task in self.find::<Task>(By::ServiceId(service_id.into())).unwrap() {
            counts.add(&task);
        }
        counts
    }

    fn removed_service_ids(&self) -> impl Iterator<Item = &str> {
        std::iter::empty()
    }
}

/// A guard that makes a directory's file system look full. It replaces the directory with a link to
/// `/proc`, which has no free blocks. Open files stay usable.
pub(crate) struct FullDisk(PathBuf);

impl FullDisk {
    pub(crate) fn at(dir: &Path) -> FullDisk {
        std::fs::rename(dir, dir.with_extension("aside")).unwrap();
        std::os::unix::fs::symlink("/proc", dir).unwrap();
        FullDisk(dir.to_owned())
    }
}

impl Drop for FullDisk {
    fn drop(&mut self) {
        std::fs::remove_file(&self.0).unwrap();
        std::fs::rename(self.0.with_extension("aside"), &self.0).unwrap();
    }
}
