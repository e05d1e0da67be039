//! Subscriptions to committed changes.
//!
//! Every committed entry with at least one change yields one immutable [`EventBatch`]; a subscriber
//! receives, in log order, the batches that touch what it registered for, reduced to the matching
//! changes. Its queue is bounded: a subscriber that falls behind is told so and resynchronises through
//! `Store::view_and_watch`.
//!
//! Subscribers are registered under keys, so that ten thousand watchers of single nodes are not each
//! offered every task: a change is looked up under the few keys of its old and its new object.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::future::poll_fn;
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, Waker};

use parking_lot::Mutex;

use crate::storage::tables::object::{Action, AnyObject, StoreObject, Table};

/// Changes that may wait in one subscriber's queue.
pub const QUEUE_CHANGES_MAX: usize = 10_000;

/// One change of one object. `old` is absent for creates and for updates replayed from history;
/// for a removal `object` is the last stored object.
#[derive(Debug, Clone)]
pub struct Change {
    pub action: Action,
    pub object: AnyObject,
    pub old: Option<AnyObject>,
}

impl Change {
    /// The object, if it is of kind `T`.
    pub fn get<T: StoreObject>(&self) -> Option<&Arc<T>> {
        T::from_any(&self.object)
    }
    /// The previous object, if it is known and of kind `T`.
    pub fn old<T: StoreObject>(&self) -> Option<&Arc<T>> {
        self.old.as_ref().and_then(T::from_any)
    }

    /// Whether somebody with these interests is told of it.
    pub fn matches(&self, interests: &[Interest]) -> bool {
        let own = Interest::of_change(self);
        own.iter().any(|interest| interests.contains(interest))
    }
}

/// The matching changes of one committed entry, in call order. Its end is the commit.
#[derive(Debug, Clone)]
pub struct EventBatch {
    /// Index of the log entry (of the snapshot after a restore).
    pub index: u64,
    pub changes: Vec<Arc<Change>>,
}

/// What a subscriber wants to hear of. A change matches if its new or its old object does.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Interest {
    /// Every change of every table.
    All,
    Table(Table),
    Object(Table, String),
    /// Tasks assigned to this node.
    TaskNode(String),
    /// Tasks of this service.
    TaskService(String),
}

impl Interest {
    /// The interests that a change matches, some perhaps twice.
    fn of_change(change: &Change) -> Vec<Interest> {
        let table = change.object.table();
        let mut interests = Vec::with_capacity(8);
        interests.push(Interest::All);
        interests.push(Interest::Table(table));
        interests.push(Interest::Object(table, change.object.id().to_owned()));
        for object in std::iter::once(&change.object).chain(&change.old) {
            if let AnyObject::Task(task) = object {
                interests.push(Interest::TaskNode(task.node_id.clone()));
                interests.push(Interest::TaskService(task.service_id.clone()));
            }
        }
        interests
    }
}

/// Why nothing more arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecvError {
    #[error("the subscriber fell behind at index {0}")]
    Lagged(u64),
    #[error("the store is closed")]
    Closed,
}

/// The queue between the publisher and one subscriber.
#[derive(Default)]
struct Queue {
    batches: VecDeque<EventBatch>,
    /// Changes in all of them.
    changes: usize,
    /// Batches up to this entry are part of what the subscriber has already seen.
    skip_through: u64,
    end: Option<RecvError>,
    waker: Option<Waker>,
}

impl Queue {
    /// Ends the subscription; what is queued is lost.
    fn end(&mut self, why: RecvError) {
        self.batches = VecDeque::new();
        self.changes = 0;
        self.end = Some(why);
        self.wake();
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

type SharedQueue = Arc<Mutex<Queue>>;

/// All subscriptions of a store.
pub(crate) struct Registry {
    next: AtomicU64,
    subscribers: Mutex<Subscribers>,
}

#[derive(Default)]
struct Subscribers {
    closed: bool,
    queues: HashMap<u64, SharedQueue>,
    by_interest: ByInterest,
}

/// Numbers of subscribers.
type Numbers = BTreeSet<u64>;

/// Who is interested in what.
#[derive(Default)]
struct ByInterest {
    all: Numbers,
    tables: HashMap<Table, Numbers>,
    objects: HashMap<Table, HashMap<String, Numbers>>,
    nodes: HashMap<String, Numbers>,
    services: HashMap<String, Numbers>,
}

impl ByInterest {
    fn add(&mut self, interest: &Interest, number: u64) {
        let numbers = match interest {
            Interest::All => &mut self.all,
            Interest::Table(table) => self.tables.entry(*table).or_default(),
            Interest::Object(table, id) => {
                let objects = self.objects.entry(*table).or_default();
                objects.entry(id.clone()).or_default()
            }
            Interest::TaskNode(id) => self.nodes.entry(id.clone()).or_default(),
            Interest::TaskService(id) => self.services.entry(id.clone()).or_default(),
        };
        numbers.insert(number);
    }

    fn remove(&mut self, interest: &Interest, number: u64) {
        match interest {
            Interest::All => {
                self.all.remove(&number);
            }
            Interest::Table(table) => remove(&mut self.tables, table, number),
            Interest::Object(table, id) => {
                if let Some(objects) = self.objects.get_mut(table) {
                    remove(objects, id, number);
                    if objects.is_empty() {
                        self.objects.remove(table);
                    }
                }
            }
            Interest::TaskNode(id) => remove(&mut self.nodes, id, number),
            Interest::TaskService(id) => remove(&mut self.services, id, number),
        }
    }

    /// Calls `f` with everybody interested in a change, with some perhaps twice.
    fn each(&self, change: &Change, mut f: impl FnMut(u64)) {
        let table = change.object.table();
        let mut tell = |numbers: &Numbers| numbers.iter().for_each(|number| f(*number));
        tell(&self.all);
        self.tables.get(&table).map(&mut tell);
        if let Some(objects) = self.objects.get(&table) {
            objects.get(change.object.id()).map(&mut tell);
        }
        for object in std::iter::once(&change.object).chain(&change.old) {
            if let AnyObject::Task(task) = object {
                self.nodes.get(&task.node_id).map(&mut tell);
                self.services.get(&task.service_id).map(&mut tell);
            }
        }
    }
}

/// Takes a subscriber out, and its interest if nobody else has it.
fn remove<K: Eq + Hash>(map: &mut HashMap<K, Numbers>, key: &K, number: u64) {
    if let Some(numbers) = map.get_mut(key) {
        numbers.remove(&number);
        if numbers.is_empty() {
            map.remove(key);
        }
    }
}

impl Registry {
    pub fn new() -> Arc<Registry> {
        Arc::new(Registry {
            next: AtomicU64::new(0),
            subscribers: Mutex::default(),
        })
    }

    /// Registers a subscriber that hears of everything published from now on.
    pub fn subscribe(self: &Arc<Self>, interests: &[Interest]) -> Subscription {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let queue = SharedQueue::default();
        let mut interests = interests.to_vec();
        interests.sort_by_cached_key(|interest| format!("{interest:?}"));
        interests.dedup();
        let mut subscribers = self.subscribers.lock();
        if subscribers.closed {
            queue.lock().end(RecvError::Closed);
        } else {
            subscribers.queues.insert(number, queue.clone());
            for interest in &interests {
                subscribers.by_interest.add(interest, number);
            }
        }
        drop(subscribers);
        Subscription {
            registry: self.clone(),
            number,
            interests,
            queue,
        }
    }

    /// Hands the changes of one entry to everybody who asked for them.
    pub fn publish<'a>(&self, index: u64, changes: impl Iterator<Item = &'a Arc<Change>>) {
        let mut subscribers = self.subscribers.lock();
        if subscribers.queues.is_empty() {
            return;
        }
        let mut wanted: BTreeMap<u64, Vec<Arc<Change>>> = BTreeMap::new();
        for change in changes {
            subscribers.by_interest.each(change, |number| {
                let matching = wanted.entry(number).or_default();
                // A subscriber may have asked for one change under several keys.
                if !matching
                    .last()
                    .is_some_and(|last| Arc::ptr_eq(last, change))
                {
                    matching.push(change.clone());
                }
            });
        }
        for (number, changes) in wanted {
            let Some(queue) = subscribers.queues.get(&number).cloned() else {
                continue;
            };
            let mut queue = queue.lock();
            if index <= queue.skip_through {
                continue;
            }
            // One entry alone always fits: its size is bounded where it is proposed.
            if queue.changes > 0 && queue.changes + changes.len() > QUEUE_CHANGES_MAX {
                queue.end(RecvError::Lagged(index));
                subscribers.queues.remove(&number);
                continue;
            }
            queue.changes += changes.len();
            queue.batches.push_back(EventBatch { index, changes });
            queue.wake();
        }
    }

    /// Tells everybody to look anew: what happened is more than can be told.
    pub fn lose_track(&self, index: u64) {
        for (_, queue) in self.subscribers.lock().queues.drain() {
            queue.lock().end(RecvError::Lagged(index));
        }
    }

    /// Ends all subscriptions, and those that are still to come.
    pub fn close(&self) {
        let mut subscribers = self.subscribers.lock();
        subscribers.closed = true;
        subscribers.by_interest = ByInterest::default();
        for (_, queue) in subscribers.queues.drain() {
            queue.lock().end(RecvError::Closed);
        }
    }

    fn unsubscribe(&self, number: u64, interests: &[Interest]) {
        let mut subscribers = self.subscribers.lock();
        subscribers.queues.remove(&number);
        for interest in interests {
            subscribers.by_interest.remove(interest, number);
        }
    }
}

/// A stream of [`EventBatch`]es; dropping it unsubscribes.
pub struct Subscription {
    registry: Arc<Registry>,
    number: u64,
    interests: Vec<Interest>,
    queue: SharedQueue,
}

impl Subscription {
    /// The next batch. After an error the subscription is over.
    pub async fn recv(&mut self) -> Result<EventBatch, RecvError> {
        poll_fn(|context| {
            let mut queue = self.queue.lock();
            match take(&mut queue) {
                Ok(Some(batch)) => Poll::Ready(Ok(batch)),
                Err(ended) => Poll::Ready(Err(ended)),
                Ok(None) => {
                    queue.waker = Some(context.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }

    /// The next batch if one is queued.
    pub fn try_recv(&mut self) -> Result<Option<EventBatch>, RecvError> {
        take(&mut self.queue.lock())
    }

    /// Drops what the subscriber has seen already: batches up to entry `index`.
    pub(crate) fn skip_through(&mut self, index: u64) {
        let mut queue = self.queue.lock();
        queue.skip_through = index;
        while let Some(batch) = queue.batches.front()
            && batch.index <= index
        {
            queue.changes -= batch.changes.len();
            queue.batches.pop_front();
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.registry.unsubscribe(self.number, &self.interests);
    }
}

fn take(queue: &mut Queue) -> Result<Option<EventBatch>, RecvError> {
    match queue.batches.pop_front() {
        Some(batch) => {
            queue.changes -= batch.changes.len();
            Ok(Some(batch))
        }
        None => queue.end.map_or(Ok(None), Err),
    }
}
