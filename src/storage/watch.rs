//! Subscriptions to committed changes.
//!
//! Each log entry with changes yields one [`EventBatch`] per interested subscriber, filtered to the
//! matching changes and delivered in log order. Queues are bounded in changes and in bytes: a slow
//! subscriber gets [`RecvError::Lagged`] and must resynchronize with `Store::view_and_watch`. So
//! must every subscriber when the store installs a snapshot.
//!
//! Subscribers are indexed by [`Interest`], so publishing a change takes a few lookups even with
//! thousands of per-node watchers.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use foldhash::fast::RandomState;
use parking_lot::Mutex;

use crate::api::types::{Task, Volume};
use crate::storage::records::{Record, RecordTable, Stored};
use crate::storage::tables::{Action, AnyObject, StoreObject, Table};

/// Maximum number of changes queued for one subscriber.
pub(crate) const QUEUE_CHANGES_MAX: usize = 10_000;
/// Maximum encoded size of the objects that are queued for one subscriber. Without it, 10,000
/// versions of one large object would take gigabytes.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Number of queued changes above which a subscriber delays bulk writes, if it has opted in with
/// [`Subscription::with_backpressure`].
const BACKPRESSURE_CHANGES: usize = 2_000;
/// Like [`BACKPRESSURE_CHANGES`], in encoded bytes.
const BACKPRESSURE_BYTES: usize = QUEUE_BYTES_MAX / 5;
/// Maximum delay per log entry, so that a stuck subscriber cannot stop bulk writes.
const BACKPRESSURE_DELAY_MAX: Duration = Duration::from_secs(1);
const BACKPRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// One change of one object. `old` is absent for creates, removals and updates replayed from
/// history. For a removal, `object` is the last stored object.
#[derive(Debug, Clone)]
pub struct Change {
    pub action: Action,
    pub object: AnyObject,
    pub old: Option<AnyObject>,
}

impl Change {
    /// Returns the object if it is a `T`.
    pub fn get<T: StoreObject>(&self) -> Option<&Arc<T>> {
        T::from_any(&self.object)
    }

    /// Returns the previous version if it is known and is a `T`.
    pub fn old<T: StoreObject>(&self) -> Option<&Arc<T>> {
        self.old.as_ref().and_then(T::from_any)
    }

    /// Returns the record before and after the change. Both are `None` unless it is an `R`.
    pub fn records<R: Record>(&self) -> (Option<Stored<R>>, Option<Stored<R>>) {
        let record = Stored::of(&self.object);
        match self.action {
            Action::Remove => (record, None),
            _ => (self.old.as_ref().and_then(Stored::of), record),
        }
    }

    /// Returns true if the change matches any of `interests`.
    pub fn matches(&self, interests: &[Interest]) -> bool {
        let is_wanted = |key| interests.iter().any(|interest| interest.key() == key);
        self.interest_keys().any(is_wanted)
    }

    /// Iterates over the [keys](Interest::key) of all interests that match this change.
    fn interest_keys(&self) -> impl Iterator<Item = (Scope, &str)> {
        let table = self.object.table();
        let object_keys = [
            (Scope::All, ""),
            (Scope::Table(table), ""),
            (Scope::Object(table), self.object.id()),
        ];

        let tasks = self.versions().filter_map(Task::from_any);
        let task_keys = tasks.flat_map(|task| {
            [
                (Scope::TaskNode, task.node_id.as_str()),
                (Scope::TaskService, task.service_id.as_str()),
            ]
        });

        let volumes = self.versions().filter_map(Volume::from_any);
        let statuses = volumes.flat_map(|volume| &volume.publish_status);
        let volume_keys = statuses.map(|status| (Scope::VolumeNode, status.node_id.as_str()));

        let record_key = RecordTable::of(&self.object).map(|table| (Scope::Records(table), ""));
        let keys = object_keys.into_iter().chain(record_key);
        keys.chain(task_keys).chain(volume_keys)
    }

    /// Iterates over the object and, if it is known, its previous version.
    pub(crate) fn versions(&self) -> impl Iterator<Item = &AnyObject> {
        std::iter::once(&self.object).chain(&self.old)
    }
}

/// The matching changes of one committed entry, in transaction order.
#[derive(Debug, Clone)]
pub struct EventBatch {
    /// The index of the log entry.
    pub index: u64,
    pub changes: Vec<Arc<Change>>,
}

/// A subscription filter. A change matches if its old or new object does.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Interest {
    /// Every change of every table.
    All,
    Table(Table),
    Records(RecordTable),
    Object(Table, String),
    /// Tasks assigned to this node.
    TaskNode(String),
    /// Tasks of this service.
    TaskService(String),
    /// Volumes with a publish status for this node.
    VolumeNode(String),
}

/// An [`Interest`] without its ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    All,
    Table(Table),
    Records(RecordTable),
    Object(Table),
    TaskNode,
    TaskService,
    VolumeNode,
}

impl Interest {
    /// Selects the record with this key.
    pub(crate) fn record<R: Record>(key: R::Key<'_>) -> Interest {
        Interest::Object(Table::Resource, R::id_of(key))
    }

    /// Returns the scope and ID under which subscribers are indexed. The ID may be empty.
    fn key(&self) -> (Scope, &str) {
        match self {
            Interest::All => (Scope::All, ""),
            Interest::Table(table) => (Scope::Table(*table), ""),
            Interest::Records(table) => (Scope::Records(*table), ""),
            Interest::Object(table, id) => (Scope::Object(*table), id),
            Interest::TaskNode(id) => (Scope::TaskNode, id),
            Interest::TaskService(id) => (Scope::TaskService, id),
            Interest::VolumeNode(id) => (Scope::VolumeNode, id),
        }
    }
}

/// The reason a subscription ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecvError {
    /// The subscriber has missed changes.
    #[error(transparent)]
    Lagged(Gap),
    #[error("the store is closed")]
    Closed,
}

/// The reason why a subscriber has missed changes, with the log index at which that happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Gap {
    #[error("the subscriber fell behind at index {0}")]
    Overflow(u64),
    #[error("the store installed a snapshot at index {0}")]
    Snapshot(u64),
}

/// The queue between the publisher and one subscriber.
#[derive(Default)]
struct Queue {
    /// The batches, each with the encoded size of its objects.
    batches: VecDeque<(EventBatch, usize)>,
    /// Total number of queued changes.
    changes: usize,
    /// Total encoded size of the queued objects.
    bytes: usize,
    /// Batches up to this index are dropped, because the subscriber's view includes them.
    skip_through: u64,
    close_reason: Option<RecvError>,
    waker: Option<Waker>,
}

impl Queue {
    /// Ends the subscription and discards queued batches.
    fn close(&mut self, reason: RecvError) {
        self.batches = VecDeque::new();
        self.changes = 0;
        self.bytes = 0;
        self.close_reason = Some(reason);
        self.wake();
    }

    /// Takes the oldest batch. Fails if there is none and the subscription has ended.
    fn pop(&mut self) -> Result<Option<EventBatch>, RecvError> {
        let Some((batch, bytes)) = self.batches.pop_front() else {
            return self.close_reason.map_or(Ok(None), Err);
        };
        self.changes -= batch.changes.len();
        self.bytes -= bytes;
        Ok(Some(batch))
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

type SharedQueue = Arc<Mutex<Queue>>;

/// All subscriptions of a store.
#[derive(Default)]
pub(crate) struct Registry {
    next_subscriber_id: AtomicU64,
    subscribers: Mutex<Subscribers>,
}

#[derive(Default)]
struct Subscribers {
    closed: bool,
    queues: HashMap<u64, SharedQueue, RandomState>,
    by_interest: ByInterest,
    with_backpressure: SubscriberIds,
}

type SubscriberIds = BTreeSet<u64>;

/// An index of subscribers by [`Interest::key`].
#[derive(Default)]
struct ByInterest(BTreeMap<Scope, HashMap<String, SubscriberIds, RandomState>>);

impl ByInterest {
    fn add(&mut self, interest: &Interest, subscriber_id: u64) {
        let (scope, id) = interest.key();
        let by_id = self.0.entry(scope).or_default();
        by_id.entry(id.into()).or_default().insert(subscriber_id);
    }

    fn remove(&mut self, interest: &Interest, subscriber_id: u64) {
        let (scope, id) = interest.key();
        if let Some(by_id) = self.0.get_mut(&scope)
            && let Some(subscribers) = by_id.get_mut(id)
        {
            subscribers.remove(&subscriber_id);
            if subscribers.is_empty() {
                by_id.remove(id);
            }
        }
    }

    /// Iterates over the subscribers that match a change, once for each matching interest.
    fn matching(&self, change: &Change) -> impl Iterator<Item = u64> {
        let keys = change.interest_keys();
        let subscribers = keys.filter_map(|(scope, id)| self.0.get(&scope)?.get(id));
        subscribers.flatten().copied()
    }
}

impl Registry {
    /// Subscribes to changes published from now on.
    pub(crate) fn subscribe(self: &Arc<Self>, interests: &[Interest]) -> Subscription {
        let subscriber_id = self.next_subscriber_id.fetch_add(1, Ordering::Relaxed);
        let queue = SharedQueue::default();
        let interests = interests.to_vec();

        let mut subscribers = self.subscribers.lock();
        if subscribers.closed {
            queue.lock().close(RecvError::Closed);
        } else {
            subscribers.queues.insert(subscriber_id, queue.clone());
            for interest in &interests {
                subscribers.by_interest.add(interest, subscriber_id);
            }
        }
        drop(subscribers);

        Subscription {
            registry: self.clone(),
            subscriber_id,
            interests,
            queue,
        }
    }

    /// Delivers an entry's changes to the matching subscribers. Each change comes with the encoded
    /// size of its object.
    pub(crate) fn publish<'a>(
        &self,
        index: u64,
        changes: impl Iterator<Item = (&'a Arc<Change>, usize)>,
    ) {
        let mut subscribers = self.subscribers.lock();
        if subscribers.queues.is_empty() {
            return;
        }

        // Group the changes, so that each subscriber gets the entry as one batch.
        let mut by_subscriber: BTreeMap<u64, (Vec<Arc<Change>>, usize)> = BTreeMap::new();
        for (change, change_bytes) in changes {
            for subscriber_id in subscribers.by_interest.matching(change) {
                let (changes, bytes) = by_subscriber.entry(subscriber_id).or_default();
                // A change may match several interests of one subscriber.
                if !changes.last().is_some_and(|last| Arc::ptr_eq(last, change)) {
                    changes.push(change.clone());
                    *bytes += change_bytes;
                }
            }
        }

        // Queue the batches. A subscriber that has fallen too far behind is dropped, since the
        // applier must never wait for one.
        for (subscriber_id, (changes, bytes)) in by_subscriber {
            let Some(queue) = subscribers.queues.get(&subscriber_id).cloned() else {
                continue;
            };
            let mut queue = queue.lock();
            if index <= queue.skip_through {
                continue;
            }

            // An empty queue accepts any batch; the maximum size of a log entry bounds it.
            let is_full = queue.changes + changes.len() > QUEUE_CHANGES_MAX
                || queue.bytes + bytes > QUEUE_BYTES_MAX;
            if queue.changes > 0 && is_full {
                queue.close(RecvError::Lagged(Gap::Overflow(index)));
                subscribers.queues.remove(&subscriber_id);
                continue;
            }

            queue.changes += changes.len();
            queue.bytes += bytes;
            queue
                .batches
                .push_back((EventBatch { index, changes }, bytes));
            queue.wake();
        }
    }

    /// Waits, for a limited time, while a subscriber with backpressure has a long queue.
    pub(crate) async fn wait_for_subscribers(&self) {
        let deadline = tokio::time::Instant::now() + BACKPRESSURE_DELAY_MAX;
        while self.has_backlog() && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(BACKPRESSURE_POLL_INTERVAL).await;
        }
    }

    fn has_backlog(&self) -> bool {
        let subscribers = self.subscribers.lock();
        let ids = subscribers.with_backpressure.iter();
        ids.filter_map(|id| subscribers.queues.get(id))
            .map(|queue| queue.lock())
            .any(|queue| queue.changes > BACKPRESSURE_CHANGES || queue.bytes > BACKPRESSURE_BYTES)
    }

    /// Ends all subscriptions as lagged, because the store has installed a snapshot at `index`.
    pub(crate) fn end_at_snapshot(&self, index: u64) {
        for (_, queue) in self.subscribers.lock().queues.drain() {
            queue.lock().close(RecvError::Lagged(Gap::Snapshot(index)));
        }
    }

    /// Ends all current and future subscriptions.
    pub(crate) fn close(&self) {
        let mut subscribers = self.subscribers.lock();
        subscribers.closed = true;
        subscribers.by_interest = ByInterest::default();
        for (_, queue) in subscribers.queues.drain() {
            queue.lock().close(RecvError::Closed);
        }
    }
}

/// A stream of [`EventBatch`]es; dropping it unsubscribes.
pub struct Subscription {
    registry: Arc<Registry>,
    subscriber_id: u64,
    interests: Vec<Interest>,
    queue: SharedQueue,
}

impl Subscription {
    /// Makes bulk writes (`Store::batch`) slow down while this subscriber is behind. Only for
    /// subscribers that never wait for a client and are expensive to resynchronize.
    pub(crate) fn with_backpressure(self) -> Subscription {
        let mut subscribers = self.registry.subscribers.lock();
        subscribers.with_backpressure.insert(self.subscriber_id);
        drop(subscribers);
        self
    }

    /// Waits for the next batch. An error ends the subscription.
    pub async fn recv(&mut self) -> Result<EventBatch, RecvError> {
        poll_fn(|context| {
            let mut queue = self.queue.lock();
            let result = queue.pop().transpose();
            if result.is_none() {
                queue.waker = Some(context.waker().clone());
            }
            result.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Returns the next batch if one is queued.
    pub fn try_recv(&mut self) -> Result<Option<EventBatch>, RecvError> {
        self.queue.lock().pop()
    }

    /// Discards current and future batches up to and including `index`.
    pub(crate) fn skip_through(&mut self, index: u64) {
        let mut queue = self.queue.lock();
        queue.skip_through = index;
        while let Some((batch, bytes)) = queue
            .batches
            .pop_front_if(|(batch, _)| batch.index <= index)
        {
            queue.changes -= batch.changes.len();
            queue.bytes -= bytes;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut subscribers = self.registry.subscribers.lock();
        subscribers.queues.remove(&self.subscriber_id);
        subscribers.with_backpressure.remove(&self.subscriber_id);
        for interest in &self.interests {
            subscribers.by_interest.remove(interest, self.subscriber_id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A change may be published before or after the subscriber takes a view that includes it.
    #[test]
    fn changes_in_the_view_of_a_subscriber_are_not_delivered() {
        let registry = Arc::new(Registry::default());
        let change = Arc::new(Change {
            action: Action::Create,
            object: AnyObject::Task(Arc::default()),
            old: None,
        });
        let publish = |index| registry.publish(index, std::iter::once((&change, 0)));
        let [mut early, mut late] = [(); 2].map(|()| registry.subscribe(&[Interest::All]));

        early.skip_through(2);
        (1..=3).for_each(publish);
        late.skip_through(2);

        for mut events in [early, late] {
            assert_eq!(events.try_recv().unwrap().unwrap().index, 3);
        }
    }

    #[test]
    fn unread_queue_holds_a_bounded_number_of_bytes() {
        let registry = Arc::new(Registry::default());
        let change = Arc::new(Change {
            action: Action::Create,
            object: AnyObject::Cluster(Arc::default()),
            old: None,
        });
        let [mut read, mut unread] = [(); 2].map(|()| registry.subscribe(&[Interest::All]));

        for index in 1..=100 {
            registry.publish(index, std::iter::once((&change, QUEUE_BYTES_MAX / 64)));
            assert_eq!(read.try_recv().unwrap().unwrap().index, index);
        }

        assert_eq!(Arc::strong_count(&change), 1);
        assert_eq!(
            unread.try_recv().unwrap_err(),
            RecvError::Lagged(Gap::Overflow(65))
        );
    }
}
