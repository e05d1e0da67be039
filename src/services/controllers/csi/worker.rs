//! The background task that reconciles one cluster volume with its spec, tasks and nodes.
//!
//! A worker commits its intent, makes one call, and commits the result. It keeps only timers in
//! memory, so the worker of a new leader carries on where it stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use super::calls::{self, Call, Intent};
use super::controller::{CallError, Connector, Controller};
use super::transitions::{Facts, Stored, Transition};
use crate::identity::auth::audit::warn_limited;
use crate::runtime::{Backoff, sleep_until};
use crate::services::leader::reconcile::read;
use crate::services::model::csi::state;
use crate::storage::{Store, StoreError, Tx};

/// Time for which an unused volume stays attached to a node. A task that is restarted or updated on
/// the same node is assigned within this time, which saves a detach and an attach.
pub(super) const LINGER: Duration = Duration::from_secs(2);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit of a CSI call. It is long, because a driver may abandon its work when the call is
/// cancelled.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_MIN: Duration = Duration::from_millis(500);
pub(super) const RETRY_MAX: Duration = Duration::from_secs(30);
const CALLS_PER_DRIVER_MAX: usize = 64;

type Connection = Shared<BoxFuture<'static, Result<Arc<dyn Controller>, CallError>>>;

/// The state that the workers of one driver share.
pub(super) struct Driver {
    name: String,
    connector: Arc<dyn Connector>,
    /// The last attempt to connect, which may be in progress.
    connection: Mutex<Option<Connection>>,
    call_permits: Semaphore,
}

impl Driver {
    pub(super) fn new(name: String, connector: Arc<dyn Connector>) -> Driver {
        Driver {
            name,
            connector,
            connection: Mutex::new(None),
            call_permits: Semaphore::new(CALLS_PER_DRIVER_MAX),
        }
    }

    /// Connects to the controller. Concurrent callers share one attempt, and only success is
    /// cached.
    fn controller(&self) -> Connection {
        let mut connection = self.connection.lock();
        connection.take_if(|attempt| attempt.peek().is_some_and(Result::is_err));
        connection
            .get_or_insert_with(|| {
                let connecting = self.connector.connect(&self.name);
                within(CONNECT_TIMEOUT, connecting).boxed().shared()
            })
            .clone()
    }

    /// Drops the cached controller, so that the next call fetches the capabilities again. The
    /// plugin may have been replaced.
    fn disconnect(&self) {
        let mut connection = self.connection.lock();
        connection.take_if(|attempt| attempt.peek().is_some());
    }
}

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    tokio::time::timeout(limit, call)
        .await
        .map_err(|_| CallError::Uncertain(format!("plugin did not respond within {limit:?}")))?
}

/// The retry schedule of a failed call.
struct Retry {
    due: Instant,
    backoff: Backoff,
}

/// The time at which a volume is next reconciled.
enum Next {
    Now,
    /// Reconcile the volume again after a relevant change, or at this time if one is given.
    Later(Option<Instant>),
}

pub(super) struct Worker {
    store: Store,
    volume_id: String,
    driver: Arc<Driver>,
    /// Limits how many blocking threads all workers together use for store reads.
    read_permits: Arc<Semaphore>,
    /// The time at which to unpublish the volume from each node that no longer uses it, by node ID.
    linger_ends: BTreeMap<String, Instant>,
    retries: BTreeMap<Call, Retry>,
}

impl Worker {
    pub(super) fn new(
        store: Store,
        volume_id: String,
        driver: Arc<Driver>,
        read_permits: Arc<Semaphore>,
    ) -> Worker {
        Worker {
            store,
            volume_id,
            driver,
            read_permits,
            linger_ends: BTreeMap::new(),
            retries: BTreeMap::new(),
        }
    }

    /// Runs until it is dropped. `changed` signals a change that concerns the volume.
    pub(super) async fn run(mut self, changed: Arc<Notify>) {
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        loop {
            // Box the future, so that an idle worker does not hold the memory that a step needs.
            match Box::pin(self.step()).await {
                Ok(Next::Now) => {}
                Ok(Next::Later(due)) => {
                    backoff.reset();
                    tokio::select! {
                        biased;
                        () = changed.notified() => {}
                        () = sleep_until(due) => {}
                    }
                }
                Err(error) => {
                    let id = &self.volume_id;
                    warn_limited!(id, volume = id, %error, "cannot update volume; will retry");
                    tokio::time::sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    /// Makes one state change in the store, or else one call to the plugin, if either is due.
    async fn step(&mut self) -> Result<Next, StoreError> {
        let Some(facts) = self.read_facts().await? else {
            return Ok(Next::Later(None));
        };

        let now = Instant::now();
        let lingering = self.lingering_nodes(&facts, now);
        if !matches!(facts.transition(&lingering), Transition::None) {
            let id = &self.volume_id;
            self.store
                .update(|tx| apply_transition(tx, id, &lingering))
                .await?;
            return Ok(Next::Now);
        }

        let retry_at = match self.next_call(&facts.stored) {
            Some((call, due)) if due.is_none_or(|due| due <= now) => {
                drop(facts);
                self.attempt(call).await?;
                return Ok(Next::Now);
            }
            Some((_, due)) => due,
            None => None,
        };

        let linger_ends = self.linger_ends.values().copied().filter(|end| *end > now);
        Ok(Next::Later(linger_ends.chain(retry_at).min()))
    }

    /// Reads the volume with its tasks and nodes. The result is boxed to keep the future of
    /// [`Worker::step`] small while it waits for a plugin call.
    async fn read_facts(&self) -> Result<Option<Box<Facts>>, StoreError> {
        let _permit = self.read_permits.acquire().await;
        let id = self.volume_id.clone();
        read(&self.store, move |view| {
            Ok(Facts::read(view, &id)?.map(Box::new))
        })
        .await
    }

    /// Returns the IDs of the nodes that stopped using the volume so recently that it stays
    /// attached.
    fn lingering_nodes(&mut self, facts: &Facts, now: Instant) -> BTreeSet<String> {
        let known = std::mem::take(&mut self.linger_ends);
        let mut lingering = BTreeSet::new();
        for id in facts.idle_nodes() {
            let end = known.get(id).copied().unwrap_or(now + LINGER);
            self.linger_ends.insert(id.clone(), end);
            if end > now {
                lingering.insert(id.clone());
            }
        }
        lingering
    }

    /// Returns the next call to make, with its retry time if it has failed before. Calls that have
    /// not failed go first, so that one failing node does not block the others.
    fn next_call(&mut self, stored: &Stored) -> Option<(Call, Option<Instant>)> {
        let needed = calls::needed(stored);
        self.retries.retain(|call, _| needed.contains(call));

        needed
            .into_iter()
            .map(|call| {
                let due = self.retries.get(&call).map(|retry| retry.due);
                (call, due)
            })
            .min_by_key(|(_, due)| *due)
    }

    /// Waits for the driver's controller and for a permit, and makes a call.
    async fn attempt(&mut self, call: Call) -> Result<(), StoreError> {
        let driver = self.driver.clone();
        let controller = match driver.controller().await {
            Ok(controller) => controller,
            Err(error) => return self.fail(call, &error, None).await,
        };

        // The semaphore is never closed.
        let permit = driver.call_permits.acquire().await.ok();
        // Box the future, so that only the workers with a permit hold the memory that a call needs.
        Box::pin(self.call(call, controller, permit)).await
    }

    /// Makes a call and stores its outcome.
    async fn call(
        &mut self,
        call: Call,
        controller: Arc<dyn Controller>,
        permit: Option<SemaphorePermit<'_>>,
    ) -> Result<(), StoreError> {
        let store = &self.store;
        let id = &self.volume_id;
        let intent = store
            .update(|tx| calls::begin(tx, id, &call, controller.capabilities()))
            .await?;
        let Some(intent) = intent else {
            return Ok(());
        };

        let result = within(CALL_TIMEOUT, intent.perform(controller.as_ref())).await;
        drop(permit);

        match result {
            Ok(done) => store.update(|tx| call.complete(tx, id, done)).await,
            Err(error) => {
                if !matches!(error, CallError::Refused(_)) {
                    self.driver.disconnect();
                }
                self.fail(call, &error, Some(&intent)).await
            }
        }
    }

    /// Stores the error of a call, and schedules its next attempt.
    async fn fail(
        &mut self,
        call: Call,
        error: &CallError,
        intent: Option<&Intent>,
    ) -> Result<(), StoreError> {
        let id = &self.volume_id;
        if let Some(error) = self
            .store
            .update(|tx| call.fail(tx, id, error, intent))
            .await?
        {
            let driver = &self.driver.name;
            warn_limited!(driver, driver, error, "volume plugin call failed");
        }

        let retry = self.retries.entry(call).or_insert_with(|| Retry {
            due: Instant::now(),
            backoff: Backoff::new(RETRY_MIN, RETRY_MAX),
        });
        retry.due = Instant::now() + retry.backoff.next_delay();
        Ok(())
    }
}

fn apply_transition(tx: &mut Tx, id: &str, lingering: &BTreeSet<String>) -> Result<(), StoreError> {
    let Some(facts) = Facts::read(&*tx, id)? else {
        return Ok(());
    };
    match facts.transition(lingering) {
        Transition::None => Ok(()),
        Transition::Update(next) => next.write(tx, &facts.stored),
        Transition::Delete => state::delete(tx, id),
    }
}
