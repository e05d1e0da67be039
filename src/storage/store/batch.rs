//! Batches: many small transactions packed into few raft log entries.
//!
//! The changes of one [`Batch::update`] call stay in one entry. Calls accumulate in an open
//! transaction, called a *part*, which is proposed when it is full, when the batch commits or when
//! another writer needs to go next; no lock is held between calls. One proposed part may be in
//! flight while the next is filled.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::pipeline::{Origin, Outcome, TxStart};
use super::proposal::MAX_REQUEST_BYTES;
use super::tx::Tx;
use super::{Store, Writer};
use crate::storage::{ProposeError, StoreError, metrics};

/// Number of changes at which the open part is proposed.
pub const BATCH_CHANGES_MAX: usize = 200;
/// Encoded size at which the open part is proposed.
const BATCH_BYTES_MAX: usize = MAX_REQUEST_BYTES / 4 * 3;
/// Maximum number of parts in flight when the next call begins.
const PARTS_IN_FLIGHT_MAX: usize = 1;

/// Time after which [`Batch::update_each`] releases the store's writer lock between two items.
/// Enough for dozens of changes, yet small compared with a commit.
const LOCK_HOLD_MAX: Duration = Duration::from_micros(500);

/// A long series of small changes, split into log entries. An entry ends with the call that reaches
/// `BATCH_CHANGES_MAX` or `BATCH_BYTES_MAX`.
pub struct Batch {
    store: Store,
    status: Arc<Mutex<BatchStatus>>,
    in_flight: VecDeque<Outcome>,
    started_at: Instant,
}

/// State shared between a batch and other writers, which may propose its open part.
#[derive(Default)]
struct BatchStatus {
    /// Proposed parts that the batch has not yet moved to its `in_flight` queue.
    proposed: VecDeque<Outcome>,
    /// The first failure of a part, which fails the whole batch.
    error: Option<StoreError>,
    /// True if the batch was dropped, so its open part must be discarded.
    dropped: bool,
}

/// The unproposed part of a batch. Guarded by the writer lock.
pub(crate) struct OpenPart {
    owner: Arc<Mutex<BatchStatus>>,
    tx: Tx,
    tx_start: TxStart,
}

impl Batch {
    pub(super) fn new(store: Store) -> Batch {
        Batch {
            store,
            status: Arc::default(),
            in_flight: VecDeque::new(),
            started_at: Instant::now(),
        }
    }

    /// Runs `f` atomically within the batch, and proposes the open part if it is full.
    ///
    /// Other transactions may run between calls, so `f` must re-read what it depends on. Once a
    /// part fails to commit, every later call returns that error.
    ///
    /// If the changes of `f` do not fit into the open part, they are undone, that part is proposed,
    /// and `f` runs again in a new one. Any effect of `f` outside the transaction must allow that.
    pub async fn update<R, E>(
        &mut self,
        f: impl FnMut(&mut Tx) -> Result<R, E> + Send,
    ) -> Result<R, E>
    where
        R: Send,
        E: From<StoreError> + Send,
    {
        self.wait_in_flight(PARTS_IN_FLIGHT_MAX).await?;
        let store = self.store.clone();
        store
            .with_writer(|writer| self.run_update(writer, f))
            .await?
    }

    /// Runs [`Batch::update`] for each item in order. Holds the writer lock across several items,
    /// because alternating with other writers would put each change in its own entry.
    pub(crate) async fn update_each<I, R, E>(
        &mut self,
        items: &[I],
        mut f: impl FnMut(&mut Tx, &I) -> Result<R, E> + Send,
    ) -> Result<Vec<Result<R, E>>, StoreError>
    where
        I: Sync,
        R: Send,
        E: From<StoreError> + Send,
    {
        let store = self.store.clone();
        let mut results = Vec::with_capacity(items.len());
        while results.len() < items.len() {
            self.wait_in_flight(PARTS_IN_FLIGHT_MAX).await?;
            let run_items = |writer: &mut Writer| {
                let started_at = Instant::now();
                for item in &items[results.len()..] {
                    results.push(self.run_update(writer, |tx| f(tx, item)));
                    if started_at.elapsed() > LOCK_HOLD_MAX || self.has_proposal_or_error() {
                        break;
                    }
                }
            };
            store.with_writer(run_items).await?;
        }
        Ok(results)
    }

    fn has_proposal_or_error(&self) -> bool {
        let status = self.status.lock();
        status.error.is_some() || !status.proposed.is_empty()
    }

    /// Runs `f` in the open part, undoing its changes on error. The caller holds the writer lock.
    fn run_update<R, E>(
        &self,
        writer: &mut Writer,
        mut f: impl FnMut(&mut Tx) -> Result<R, E>,
    ) -> Result<R, E>
    where
        E: From<StoreError>,
    {
        // Only one part can be open at a time, so another batch's part is proposed first.
        let store = &self.store;
        if !writer.open.as_ref().is_some_and(|open| self.owns(open)) {
            store.propose_open_part(writer);
        }

        // This runs at most twice, because the second part starts empty.
        loop {
            self.check_error()?;
            let (mut tx, tx_start) = match writer.open.take() {
                Some(open) => (open.tx, open.tx_start),
                None => store.begin(),
            };
            let has_earlier_calls = !tx.changes().is_empty();

            // A panic in `f` loses the open transaction, so poison the batch until `f` returns.
            self.status.lock().error = Some(StoreError::Rule("a batch update panicked"));
            let savepoint = tx.savepoint();
            let mut result = f(&mut tx);
            self.status.lock().error = None;

            let overflows = result.is_ok() && tx.request_bytes() > MAX_REQUEST_BYTES;
            if overflows {
                result = Err(E::from(ProposeError::TooLarge(tx.request_bytes()).into()));
            }
            if result.is_err() {
                tx.roll_back(&savepoint);
            }

            // Hand the transaction back for the next update, and propose it once it is full.
            let must_repeat = overflows && has_earlier_calls;
            let is_full =
                tx.changes().len() >= BATCH_CHANGES_MAX || tx.request_bytes() >= BATCH_BYTES_MAX;
            writer.open = Some(OpenPart {
                owner: self.status.clone(),
                tx,
                tx_start,
            });
            if is_full || must_repeat {
                store.propose_open_part(writer);
            }
            if !must_repeat {
                return result;
            }
        }
    }

    fn owns(&self, part: &OpenPart) -> bool {
        Arc::ptr_eq(&part.owner, &self.status)
    }

    /// Commits the open part and waits for all parts. Dropping the batch discards the open part.
    pub async fn commit(mut self) -> Result<(), StoreError> {
        let store = self.store.clone();
        store
            .with_writer(|writer| store.propose_open_part(writer))
            .await?;
        self.wait_in_flight(0).await?;
        metrics::observe(&metrics::BATCHES, self.started_at.elapsed());
        Ok(())
    }

    /// Waits until at most `limit` parts are unapplied. Returns the first error.
    async fn wait_in_flight(&mut self, limit: usize) -> Result<(), StoreError> {
        self.in_flight.append(&mut self.status.lock().proposed);
        self.check_error()?;

        while self.in_flight.len() > limit
            && let Some(oldest) = self.in_flight.front_mut()
        {
            let outcome = oldest.wait().await;
            self.in_flight.pop_front();
            if let Err(error) = outcome {
                self.status.lock().error = Some(error);
                break;
            }
            self.store.inner.events.wait_for_subscribers().await;
        }
        self.check_error()
    }

    fn check_error(&self) -> Result<(), StoreError> {
        self.status.lock().error.clone().map_or(Ok(()), Err)
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.status.lock().dropped = true;
        // If the lock is busy, another writer discards the open part when it sees `dropped`.
        if let Some(mut writer) = self.store.inner.writer.try_lock() {
            writer.open.take_if(|open| self.owns(open));
        }
    }
}

impl OpenPart {
    /// Proposes the part and reports the outcome to its batch. Discards the part if the batch has
    /// failed or was dropped. The caller holds the writer lock.
    pub(super) fn propose(self, store: &Store) {
        let mut status = self.owner.lock();
        if status.dropped || status.error.is_some() {
            return;
        }
        match store.submit(self.tx, self.tx_start, Origin::Batch) {
            Ok(outcome) => status.proposed.push_back(outcome),
            Err(error) => status.error = Some(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Table;
    use crate::storage::tests::support::{create, service};
    use crate::storage::testutil::TestStore;

    #[tokio::test]
    async fn open_part_of_a_dropped_or_failed_batch_is_not_proposed_by_the_next_writer() {
        let store = TestStore::new();
        let create_in = async |batch: &mut Batch| {
            batch
                .update(|tx| tx.create(service("a", "a")))
                .await
                .unwrap();
        };

        // While the writer lock is busy, a batch cannot discard its part itself.
        let mut dropped = store.batch();
        create_in(&mut dropped).await;
        {
            let _writer = store.inner.writer.lock();
            drop(dropped);
        }
        create(&store, service("b", "b")).await;
        assert_eq!(store.len(Table::Service), 1);

        let mut failed = store.batch();
        create_in(&mut failed).await;
        failed.status.lock().error = Some(StoreError::Closed);
        create(&store, service("c", "c")).await;
        assert_eq!(store.len(Table::Service), 2);
    }
}
