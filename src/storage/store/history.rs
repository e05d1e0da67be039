//! Watches that resume from a past version: history from the raft log, then live events, without
//! gaps or duplicates.
//!
//! History reaches back only as far as the retained log, and is read in chunks on demand. The live
//! subscription starts only when little is left to replay. A long replay would overflow its queue.
//!
//! Entries that the store discarded as invalid are skipped. The log does not contain previous
//! object versions, so replayed updates have no old object and match an interest only through the
//! new object.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::runtime::blocking;
use crate::storage::StoreError;
use crate::storage::store::Store;
use crate::storage::store::proposal::{self, HistoryError};
use crate::storage::tables::AnyObject;
use crate::storage::watch::{Change, EventBatch, Interest, RecvError, Subscription};

/// Entries per read. Even at maximum size they fit the log's 64 MiB read limit.
const CHUNK_ENTRIES: u64 = 32;
/// The live subscription starts once at most this many entries remain to be replayed.
const SUBSCRIBE_LAG_MAX: u64 = 1024;

/// An error starting or continuing a resumed watch.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum ResumeError {
    #[error(transparent)]
    History(#[from] HistoryError),
    #[error(transparent)]
    Live(#[from] RecvError),
}

impl From<StoreError> for ResumeError {
    fn from(error: StoreError) -> ResumeError {
        HistoryError::Log(error.to_string()).into()
    }
}

/// A stream of [`EventBatch`]es that begins in the past; dropping it unsubscribes.
pub(crate) struct ResumedWatch {
    store: Store,
    interests: Vec<Interest>,
    /// Batches read from the log but not yet delivered.
    replayed: VecDeque<EventBatch>,
    /// Everything up to this entry has been read from the log.
    last_read: u64,
    /// `None` while the watch is too far behind to subscribe.
    live: Option<Live>,
}

/// The subscription to the changes after index `start`. Those up to `start` come from the log.
struct Live {
    start: u64,
    subscription: Subscription,
}

impl ResumedWatch {
    /// Implements [`Store::watch_from`].
    pub(super) async fn start(
        store: &Store,
        version: u64,
        interests: &[Interest],
    ) -> Result<ResumedWatch, ResumeError> {
        let proposer = store.proposer().ok_or(HistoryError::NoVersioning)?;
        let position = proposer.position().ok_or(HistoryError::NoVersion)?;
        if version > position.commit.max(store.applied()) {
            return Err(HistoryError::OutOfBounds.into());
        }

        let mut watch = ResumedWatch {
            store: store.clone(),
            interests: interests.to_vec(),
            replayed: VecDeque::new(),
            last_read: version,
            live: None,
        };
        watch.subscribe_if_near();

        // Read the first chunk now, to fail early if the version is compacted.
        watch.read_chunk().await?;
        Ok(watch)
    }

    /// Waits for the next batch. An error ends the subscription.
    pub(crate) async fn recv(&mut self) -> Result<EventBatch, ResumeError> {
        loop {
            if let Some(batch) = self.replayed.pop_front() {
                return Ok(batch);
            }
            if let Some(live) = &mut self.live
                && self.last_read >= live.start
            {
                return Ok(live.subscription.recv().await?);
            }
            self.read_chunk().await?;
        }
    }

    /// Returns true once all history has been delivered.
    #[cfg(test)]
    pub(crate) fn is_live(&self) -> bool {
        self.replayed.is_empty() && matches!(&self.live, Some(live) if self.last_read >= live.start)
    }

    /// Starts the live subscription once few entries remain to be replayed.
    fn subscribe_if_near(&mut self) {
        let lag = self.store.applied().saturating_sub(self.last_read);
        if self.live.is_none() && lag <= SUBSCRIBE_LAG_MAX {
            let (start, mut subscription) = self
                .store
                .view_and_watch(&self.interests, |tx| tx.applied());
            // `last_read` exceeds `start` if the watch began at a version that is committed, but
            // not yet applied on this manager.
            subscription.skip_through(start.max(self.last_read));
            self.live = Some(Live {
                start,
                subscription,
            });
        }
    }

    /// Reads the next chunk of history, if any.
    async fn read_chunk(&mut self) -> Result<(), ResumeError> {
        let end = match &self.live {
            Some(live) => live.start,
            None => self.store.applied(),
        };
        let from = self.last_read;
        let to = end.min(from + CHUNK_ENTRIES);
        if from >= to {
            return Ok(());
        }

        let store = self.store.clone();
        let interests = self.interests.clone();
        let batches = blocking(move || read_batches(&store, from, to, &interests)).await?;

        self.replayed.extend(batches);
        self.last_read = to;
        self.subscribe_if_near();
        Ok(())
    }
}

/// Reads the matching changes of the entries in `(from, to]`. Blocks on disk I/O.
fn read_batches(
    store: &Store,
    from: u64,
    to: u64,
    interests: &[Interest],
) -> Result<Vec<EventBatch>, ResumeError> {
    let proposer = store.proposer().ok_or(HistoryError::NoVersioning)?;
    let requests = proposer.changes_between(from, to)?;
    let discarded = store.discarded_indexes()?;

    let mut batches = Vec::new();
    for (index, data) in requests {
        if discarded.contains(&index) {
            continue;
        }
        let mut changes = decode_changes(index, data)?;
        changes.retain(|change| change.matches(interests));
        if !changes.is_empty() {
            batches.push(EventBatch { index, changes });
        }
    }
    Ok(batches)
}

fn decode_changes(index: u64, data: Vec<u8>) -> Result<Vec<Arc<Change>>, HistoryError> {
    let entry_error =
        |reason: String| HistoryError::Log(format!("cannot read log entry {index}: {reason}"));
    let request = proposal::decode(data.into()).map_err(|error| entry_error(error.to_string()))?;

    let changes = request.actions.into_iter().map(|action| {
        let (Some(action), Some((table, payload))) = (action.action, action.target) else {
            return Err(entry_error("unrecognized action type".into()));
        };
        let object = AnyObject::decode(table, &payload);
        Ok(Arc::new(Change {
            action,
            object: object.map_err(|error| entry_error(error.to_string()))?,
            old: None,
        }))
    });
    changes.collect()
}
