//! An index of the names and quotas that each stack uses, so that authorizing a write of the role
//! `deploy` reads no other service.
//!
//! The index is loaded for the first such write, and then follows the store's events. Each of those
//! writes locks the index until it is applied, so it sees all earlier ones. The index can lack a
//! write of `admin` that is still in flight. The result is then as if that write had come second.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Bound;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMappedMutexGuard, OwnedMutexGuard};

use super::names::{self, Namespace, Pattern, stack_of};
use super::totals::{self, Tasks, Total};
use crate::api::admin::VolumesWithOptions;
use crate::api::task::{COMPLETE, RUNNING};
use crate::api::types::{Config, Network, Secret, Service};
use crate::runtime::blocking;
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::storage::{
    Action, AnyObject, By, Change, Interest, Query, ReadTx, RecordTable, RecvError, Source as _,
    Store, StoreError, StoreObject, Stored, Subscription, Table, Tx,
};

const LOCK_TIMEOUT: Duration = Duration::from_secs(15);
/// The period in which events are applied between writes, so that they do not accumulate.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// The lock on the index.
pub(crate) type IndexGuard = OwnedMappedMutexGuard<Option<Index>, Index>;

/// The index of one manager; `None` until it is needed, and after it has lost events.
#[derive(Clone, Default)]
pub(crate) struct SharedIndex(Arc<Mutex<Option<Index>>>);

impl SharedIndex {
    /// Locks the index, which waits for earlier limited writes, and brings it up to date.
    pub(crate) async fn lock(&self, store: &Store) -> ControlResult<IndexGuard> {
        let guard = tokio::time::timeout(LOCK_TIMEOUT, self.0.clone().lock_owned()).await;
        let mut guard = guard.map_err(|_| busy())?;

        let store = store.clone();
        let shared = Arc::downgrade(&self.0);
        blocking(move || -> ControlResult<IndexGuard> {
            if let Some(index) = &mut *guard {
                if index.apply_events().is_err() {
                    *index = Index::load(&store)?;
                }
            } else {
                *guard = Some(Index::load(&store)?);
                tokio::spawn(follow(shared));
            }
            OwnedMutexGuard::try_map(guard, Option::as_mut).map_err(|_| busy())
        })
        .await
    }
}

pub(super) fn busy() -> ControlError {
    ControlError::Throttled("too many writes are in progress".into())
}

/// Applies events until the manager stops, or drops the index if some are lost.
async fn follow(shared: Weak<Mutex<Option<Index>>>) {
    loop {
        tokio::time::sleep(FOLLOW_INTERVAL).await;
        let Some(shared) = shared.upgrade() else {
            return;
        };

        let mut guard = shared.lock_owned().await;
        let dropped = blocking(move || {
            guard.iter_mut().for_each(Index::forget_removed);
            guard.take_if(|index| index.apply_events().is_err())
        });
        if dropped.await.is_some() {
            return;
        }
    }
}

/// The direction in which an object changes the index.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Sign {
    Add = 1,
    Subtract = -1,
}

/// Yields the objects that a change takes out of the store and puts into it.
pub(super) fn signed(change: &Change) -> impl Iterator<Item = (Sign, &AnyObject)> {
    let sign = match change.action {
        Action::Remove => Sign::Subtract,
        Action::Create | Action::Update => Sign::Add,
    };
    let old = change.old.iter().map(|old| (Sign::Subtract, old));
    old.chain([(sign, &change.object)])
}

/// The IDs of the objects that have taken one name, by their stack.
type Users = BTreeMap<Option<String>, BTreeSet<String>>;

/// The taken names of one [`Namespace`].
#[derive(Default)]
struct Taken {
    exact: BTreeMap<String, Users>,
    prefixes: BTreeMap<String, Users>,
}

/// The largest sizes that a service has had since the index was loaded.
#[derive(Default, Clone, Copy)]
struct Peak {
    task_bytes: usize,
    all_tasks_bytes: usize,
}

pub(crate) struct Index {
    store: Store,
    events: Subscription,
    taken: HashMap<Namespace, Taken>,
    totals: BTreeMap<(String, Total), i128>,
    /// By stack and service ID.
    peaks: HashMap<String, HashMap<String, Peak>>,
    /// The stacks and IDs of the removed services that are still in `peaks`.
    removed: BTreeSet<(String, String)>,
}

impl Index {
    fn load(store: &Store) -> Result<Index, StoreError> {
        let tables = [Table::Service, Table::Network, Table::Secret, Table::Config];
        let mut interests = Vec::from(tables.map(Interest::Table));
        interests.push(Interest::Records(RecordTable::VolumesWithOptions));
        let (view, events) = store.view_and_watch(&interests, ReadTx::clone);

        let mut index = Index {
            store: store.clone(),
            events,
            peaks: HashMap::new(),
            removed: BTreeSet::new(),
            taken: HashMap::new(),
            totals: BTreeMap::new(),
        };

        index.add_all::<Service>(&view)?;
        index.add_all::<Network>(&view)?;
        index.add_all::<Secret>(&view)?;
        index.add_all::<Config>(&view)?;
        view.each_record(Query::all(), |stored| {
            index.apply_volumes(Sign::Add, &stored)
        })?;
        Ok(index)
    }

    fn add_all<T: StoreObject>(&mut self, view: &ReadTx) -> Result<(), StoreError> {
        view.each::<T>(By::All, |object| {
            self.apply(Sign::Add, &T::into_any(object.clone()))
        })
    }

    pub(super) fn apply_events(&mut self) -> Result<(), RecvError> {
        while let Some(batch) = self.events.try_recv()? {
            for (sign, object) in batch.changes.iter().flat_map(|change| signed(change)) {
                self.apply(sign, object);
            }
        }
        Ok(())
    }

    /// Adds an object to the index, or subtracts it.
    fn apply(&mut self, sign: Sign, object: &AnyObject) {
        // Update the quota usage of the object's stack. Zero totals are dropped, so that a removed
        // stack leaves nothing behind.
        let stack = object.annotations().and_then(stack_of);
        if let Some(stack) = stack {
            for (total, amount) in totals::amounts(object) {
                let key = (stack.clone(), total);
                let sum = self.totals.remove(&key).unwrap_or(0) + sign as i128 * amount;
                if sum != 0 {
                    self.totals.insert(key, sum);
                }
            }
        }

        // Update the names that are taken, either by a service or by a record of volumes.
        match object {
            AnyObject::Service(service) => {
                self.apply_tasks(sign, service);
                for (namespace, pattern) in names::taken_by(service) {
                    self.apply_name(sign, &namespace, &pattern, &service.id, stack.cloned());
                }
            }
            _ => {
                if let Some(volumes) = Stored::of(object) {
                    self.apply_volumes(sign, &volumes);
                }
            }
        }
    }

    fn apply_volumes(&mut self, sign: Sign, volumes: &Stored<VolumesWithOptions>) {
        let namespace = Namespace::VolumesWithOptions;
        for name in &volumes.record.names {
            self.apply_name(sign, &namespace, &Pattern::parse(name), &volumes.id, None);
        }
    }

    fn apply_tasks(&mut self, sign: Sign, service: &Service) {
        let Some(stack) = stack_of(service.spec().annotations()) else {
            return;
        };
        let key = (stack.clone(), service.id.clone());
        if sign == Sign::Subtract {
            self.removed.insert(key);
            return;
        }

        self.removed.remove(&key);
        let services = self.peaks.entry(key.0).or_default();
        let peak = services.entry(key.1).or_default();

        let filled = self.store.view(|view| Tasks::filled(view, service.spec()));
        // All stacks share this index, so one unreadable secret must not fail it.
        let tasks = filled.unwrap_or_else(|error| {
            tracing::warn!(service = %service.id, %error, "counting variables as unfilled");
            Tasks::of(service.spec())
        });
        peak.task_bytes = peak.task_bytes.max(tasks.bytes_each);
        peak.all_tasks_bytes = peak.all_tasks_bytes.max(tasks.bytes());
    }

    /// Forgets the removed services whose tasks are gone.
    fn forget_removed(&mut self) {
        let view = self.store.view(ReadTx::clone);
        let has_no_tasks =
            |(_, id): &(String, String)| view.task_counts_of_service(id).sum(|_, _| true) == 0;
        for (stack, id) in self.removed.extract_if(.., has_no_tasks) {
            if let Some(services) = self.peaks.get_mut(&stack) {
                services.remove(&id);
                if services.is_empty() {
                    self.peaks.remove(&stack);
                }
            }
        }
    }

    /// Returns the number and the size of a stack's tasks that were told to stop and have not yet.
    pub(super) fn stopping_tasks(&self, tx: &Tx, stack: &str) -> [(Total, usize); 2] {
        let is_stopping = |desired: i32, observed: i32| desired > COMPLETE && observed <= RUNNING;
        let mut count = 0;
        let mut bytes = 0;
        for (id, peak) in self.peaks.get(stack).into_iter().flatten() {
            let tasks = tx.applied_task_counts(id).sum(is_stopping) as usize;
            count += tasks;
            bytes += tasks * peak.task_bytes;
        }
        [(Total::Tasks, count), (Total::TaskBytes, bytes)]
    }

    /// Returns the largest size that the tasks of each of a stack's services have had, by its ID.
    pub(super) fn peak_bytes(&self, stack: &str) -> HashMap<&String, usize> {
        let mut sizes = HashMap::new();
        for (id, peak) in self.peaks.get(stack).into_iter().flatten() {
            if !self.removed.contains(&(stack.to_owned(), id.clone())) {
                sizes.insert(id, peak.all_tasks_bytes);
            }
        }
        sizes
    }

    /// Records that the object `user_id` of `stack` has started or stopped using a name.
    fn apply_name(
        &mut self,
        sign: Sign,
        namespace: &Namespace,
        pattern: &Pattern,
        user_id: &str,
        stack: Option<String>,
    ) {
        let taken = self.taken.entry(namespace.clone()).or_default();
        let names = match pattern {
            Pattern::Exact(_) => &mut taken.exact,
            Pattern::Prefix(_) => &mut taken.prefixes,
        };
        let users = names.entry(pattern.start().to_owned()).or_default();
        let ids = users.entry(stack.clone()).or_default();
        match sign {
            Sign::Add => ids.insert(user_id.to_owned()),
            Sign::Subtract => ids.remove(user_id),
        };

        // Prune empty entries from the inside out, so that the index holds only names in use.
        if ids.is_empty() {
            users.remove(&stack);
        }
        if users.is_empty() {
            names.remove(pattern.start());
        }
        if taken.exact.is_empty() && taken.prefixes.is_empty() {
            self.taken.remove(namespace);
        }
    }

    /// Returns the stack and ID of an object whose name may equal `pattern`, among the stacks that
    /// are `relevant`.
    pub(super) fn find_user(
        &self,
        namespace: &Namespace,
        pattern: &Pattern,
        relevant: impl Fn(Option<&String>) -> bool,
    ) -> Option<(Option<&String>, &String)> {
        let mut users = self.users(namespace, pattern).into_iter().flatten();
        let (stack, ids) = users.find(|(stack, _)| relevant(stack.as_ref()))?;
        Some((stack.as_ref(), ids.first()?))
    }

    /// Counts the objects whose names may equal `pattern`.
    pub(super) fn count_users(&self, namespace: &Namespace, pattern: &Pattern) -> usize {
        let users = self.users(namespace, pattern).into_iter();
        let ids: HashSet<&String> = users.flat_map(Users::values).flatten().collect();
        ids.len()
    }

    /// Returns the users of each name that may equal `pattern`. A stored pattern with an empty
    /// prefix is assumed to match no other name.
    fn users(&self, namespace: &Namespace, pattern: &Pattern) -> Vec<&Users> {
        let Some(taken) = self.taken.get(namespace) else {
            return Vec::new();
        };

        let start = pattern.start();
        let beginnings = (1..=start.len()).filter_map(|end| start.get(..end));
        let mut matches: Vec<&Users> = beginnings
            .filter_map(|prefix| taken.prefixes.get(prefix))
            .collect();
        match pattern {
            Pattern::Exact(name) => matches.extend(taken.exact.get(name)),
            Pattern::Prefix(_) => {
                for names in [&taken.exact, &taken.prefixes] {
                    let following =
                        names.range::<str, _>((Bound::Included(start), Bound::Unbounded));
                    let longer = following.take_while(|(name, _)| name.starts_with(start));
                    matches.extend(longer.map(|(_, users)| users));
                }
            }
        }
        matches
    }

    pub(super) fn total(&self, stack: &str, total: Total) -> i128 {
        self.totals
            .get(&(stack.to_owned(), total))
            .copied()
            .unwrap_or(0)
    }
}
