//! Clients' subscriptions to task logs, and the agents that serve them, for one leadership term.
//!
//! Each agent keeps a *listener* open: a `ListenSubscriptions` stream that tells it which
//! subscriptions to serve. For each of those it opens a *publisher*: a `PublishLogs` stream.

use std::collections::{BTreeSet, HashMap};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, interval_at};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::subscription::{PAUSED_CLIENTS_MAX, Subscription};
use crate::api::ids;
use crate::api::types::{
    LogContext, LogSelector, PublishLogsMessage, SubscribeLogsMessage, SubscribeLogsRequest,
    SubscriptionMessage, Task, TaskState,
};
use crate::services::leader::reconcile;
use crate::storage::{Action, By, Interest, ReadTx, RecvError, Store, StoreError, Table};

/// Maximum concurrent subscriptions, each with its own buffer.
const SUBSCRIPTIONS_MAX: usize = 1024;
/// Time for agents to find a new leader before they are reported as unavailable.
const RECONNECT_GRACE: Duration = Duration::from_secs(10);
/// Interval between checks for nodes that will not deliver their logs.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A subscription without `follow` stops waiting for nodes if its client has had nothing to read
/// for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum reasons listed in the final status, which has to fit into an HTTP/2 trailer.
const REASONS_MAX: usize = 20;
/// Size of each `PublishLogs` stream's cache of the tasks that it has been verified to speak for.
const KNOWN_TASKS_MAX: NonZeroUsize = NonZeroUsize::new(256).unwrap();

const INCOMPLETE: &str =
    "warning: incomplete log stream. some logs could not be retrieved for the following reasons";
const DISCONNECTED: &str = "disconnected unexpectedly";

/// Returns the status of calls outside a leadership term.
pub(crate) fn not_running() -> Status {
    Status::unavailable("broker is not running")
}

/// The log broker of one leadership term.
pub(crate) struct Broker {
    store: Store,
    cancel: CancellationToken,
    started_at: Instant,
    pauses: Arc<Semaphore>,
    subscriptions: Mutex<HashMap<String, Arc<Subscription>>>,
    /// Keyed by node ID. To hold both locks, take this one before `subscriptions`.
    listeners: Mutex<HashMap<String, Listeners>>,
}

/// The open listener streams of one node.
#[derive(Default)]
struct Listeners {
    count: usize,
    /// Signalled when a subscription is opened or closed for the node.
    wake: watch::Sender<()>,
}

impl Broker {
    /// Creates a broker whose streams end when `cancel` is cancelled.
    pub(crate) fn new(store: Store, cancel: CancellationToken) -> Arc<Broker> {
        Arc::new(Broker {
            store,
            cancel,
            started_at: Instant::now(),
            pauses: Arc::new(Semaphore::new(PAUSED_CLIENTS_MAX)),
            subscriptions: Mutex::default(),
            listeners: Mutex::default(),
        })
    }

    /// Starts a subscription and returns the client's stream.
    pub(crate) fn subscribe(
        self: Arc<Self>,
        request: SubscribeLogsRequest,
    ) -> Result<BoxStream<'static, Result<SubscribeLogsMessage, Status>>, Status> {
        let selector = request
            .selector
            .ok_or_else(|| Status::invalid_argument("log selector must be provided"))?;
        if selector == LogSelector::default() {
            return Err(Status::invalid_argument("log selector must not be empty"));
        }

        let id = ids::new_id();
        let message = SubscriptionMessage {
            id: id.clone(),
            selector: Some(selector.clone()),
            // Engines crash on absent options.
            options: Some(request.options.unwrap_or_default()),
            close: false,
        };
        let (subscription, stream) = Subscription::new(message, self.pauses.clone());

        // Check the limit and insert under one lock, so that concurrent calls cannot exceed it.
        let mut subscriptions = self.subscriptions.lock();
        if subscriptions.len() >= SUBSCRIPTIONS_MAX {
            return Err(Status::resource_exhausted(format!(
                "cannot subscribe to logs: {SUBSCRIPTIONS_MAX} subscriptions are already open"
            )));
        }
        subscriptions.insert(id, subscription.clone());
        drop(subscriptions);

        tokio::spawn(self.supervise(subscription, selector));
        Ok(stream)
    }

    /// Waits for a subscription to end, then tells its nodes to stop sending logs.
    async fn supervise(self: Arc<Self>, subscription: Arc<Subscription>, selector: LogSelector) {
        let follows = subscription.follows();
        let result = tokio::select! {
            biased;
            () = self.cancel.cancelled() => Err(not_running()),
            () = subscription.client_dropped() => Ok(()),
            () = subscription.ended.cancelled() => Ok(()),
            result = self.follow(&subscription, &selector), if follows => result,
            result = self.wait_for_nodes(&subscription, &selector), if !follows => result,
        };

        subscription.end(result);
        self.subscriptions.lock().remove(&subscription.message.id);
        for node_id in subscription.nodes() {
            self.wake_listeners(&node_id);
        }
    }

    /// Adds nodes to the subscription as matching tasks are scheduled.
    async fn follow(
        &self,
        subscription: &Subscription,
        selector: &LogSelector,
    ) -> Result<(), Status> {
        let mut interests = Vec::new();
        for id in &selector.service_ids {
            interests.push(Interest::TaskService(id.clone()));
        }
        for id in &selector.task_ids {
            interests.push(Interest::Object(Table::Task, id.clone()));
        }

        loop {
            // Subscribe before reading, so that no task is missed. Start over if events are lost.
            let mut events = self.store.watch(&interests);
            self.add_matching_nodes(subscription, selector).await?;

            loop {
                let batch = match events.recv().await {
                    Ok(batch) => batch,
                    Err(RecvError::Lagged(_)) => break,
                    Err(RecvError::Closed) => return Err(not_running()),
                };
                for change in batch.changes {
                    if let Some(task) = change.get::<Task>()
                        && change.action != Action::Remove
                    {
                        self.add_node(subscription, &task.node_id);
                    }
                }
            }
        }
    }

    /// Waits until every selected node has delivered its logs or failed.
    async fn wait_for_nodes(
        &self,
        subscription: &Subscription,
        selector: &LogSelector,
    ) -> Result<(), Status> {
        let unscheduled = self.add_matching_nodes(subscription, selector).await?;

        // Soon after an election, a node without a listener may just be reconnecting.
        let first_check = (Instant::now() + CHECK_INTERVAL).max(self.started_at + RECONNECT_GRACE);
        let mut checks = interval_at(first_check, CHECK_INTERVAL);
        let mut reasons = loop {
            if let Some(failures) = subscription.failures() {
                break failures;
            }
            tokio::select! {
                () = subscription.node_finished.notified() => {}
                _ = checks.tick() => self.fail_silent_nodes(subscription),
            }
        };

        // If any logs are missing, end the stream with an error that says which.
        for id in unscheduled {
            reasons.push(format!("task {id} has not been scheduled"));
        }
        if reasons.is_empty() {
            return Ok(());
        }

        if reasons.len() > REASONS_MAX {
            let omitted = reasons.split_off(REASONS_MAX).len();
            reasons.push(format!("and {omitted} more"));
        }
        Err(Status::unknown(format!(
            "{INCOMPLETE}: {}",
            reasons.join(", ")
        )))
    }

    /// Stops waiting for the nodes that have no listener, and for all nodes after [`IDLE_TIMEOUT`].
    fn fail_silent_nodes(&self, subscription: &Subscription) {
        for node_id in subscription.nodes() {
            if !self.listeners.lock().contains_key(&node_id) {
                subscription.finish_node(&node_id, Err("is not available"));
            } else if subscription.idle_time() >= IDLE_TIMEOUT {
                subscription.finish_node(&node_id, Err("did not respond"));
            }
        }
    }

    /// Adds the nodes that `selector` currently matches to the subscription. Returns the IDs of
    /// the explicitly selected tasks that have no node yet.
    async fn add_matching_nodes(
        &self,
        subscription: &Subscription,
        selector: &LogSelector,
    ) -> Result<BTreeSet<String>, Status> {
        let selector = selector.clone();
        let follow = subscription.follows();
        let selection = reconcile::read(&self.store, move |view| {
            Selection::read(view, selector, follow)
        })
        .await
        .map_err(|error| Status::internal(format!("cannot select tasks: {error}")))?;

        for node_id in &selection.nodes {
            self.add_node(subscription, node_id);
        }
        Ok(selection.unscheduled)
    }

    fn add_node(&self, subscription: &Subscription, node_id: &str) {
        if !node_id.is_empty() && subscription.add_node(node_id) {
            self.wake_listeners(node_id);
        }
    }

    fn wake_listeners(&self, node_id: &str) {
        if let Some(listeners) = self.listeners.lock().get(node_id) {
            listeners.wake.send_replace(());
        }
    }

    /// Returns the stream that opens and closes subscriptions on a node.
    pub(crate) fn listen(
        self: Arc<Self>,
        node_id: String,
    ) -> BoxStream<'static, Result<SubscriptionMessage, Status>> {
        let mut nodes = self.listeners.lock();
        let listeners = nodes.entry(node_id.clone()).or_default();
        listeners.count += 1;
        let wake = listeners.wake.subscribe();
        drop(nodes);

        let listener = Listener {
            broker: self,
            node_id,
            wake,
            open_ids: BTreeSet::new(),
        };
        let messages = stream::try_unfold(listener, |mut listener| async move {
            Ok(Some((listener.next().await?, listener)))
        });
        messages.boxed()
    }

    /// Forwards a node's batches of log messages to the subscription named in the first batch.
    pub(crate) async fn publish(
        &self,
        node_id: &str,
        mut batches: impl Stream<Item = Result<PublishLogsMessage, Status>> + Unpin,
    ) -> Result<(), Status> {
        let first = self.cancel.run_until_cancelled(batches.try_next()).await;
        let Some(first) = first.ok_or_else(not_running)?? else {
            return Ok(());
        };
        if first.subscription_id.is_empty() {
            return Err(Status::invalid_argument("missing subscription ID"));
        }

        // A node that was not asked for logs gets the same answer as for an unknown subscription.
        let subscription = self
            .subscriptions
            .lock()
            .get(&first.subscription_id)
            .cloned();
        let subscription = subscription
            .filter(|subscription| subscription.expects_logs_from(node_id))
            .ok_or_else(|| Status::not_found("unknown subscription ID"))?;

        // Forward all batches, including the one read above, until the subscription ends.
        let mut publisher = Publisher {
            store: &self.store,
            services: LruCache::new(KNOWN_TASKS_MAX),
            subscription: &subscription,
            node_id,
        };
        let forwarding = publisher.forward(stream::iter([Ok(first)]).chain(batches));
        subscription
            .ended
            .run_until_cancelled(forwarding)
            .await
            .unwrap_or(Ok(()))
    }
}

/// The IDs of the nodes and of the unscheduled tasks that a selector matches.
struct Selection {
    nodes: BTreeSet<String>,
    unscheduled: BTreeSet<String>,
}

impl Selection {
    /// Evaluates `selector`. A service's tasks that have not started have no logs, so they count
    /// only with `follow`.
    fn read(view: &ReadTx, selector: LogSelector, follow: bool) -> Result<Selection, StoreError> {
        let mut nodes: BTreeSet<String> = selector.node_ids.into_iter().collect();
        let mut unscheduled = BTreeSet::new();
        for id in selector.task_ids {
            let Some(task) = view.get::<Task>(&id)? else {
                continue;
            };
            if !task.node_id.is_empty() {
                nodes.insert(task.node_id.clone());
            } else if task.desired_state <= TaskState::Complete as i32 {
                unscheduled.insert(id);
            }
        }

        for id in selector.service_ids {
            view.each::<Task>(By::ServiceId(id), |task| {
                if follow || task.status().state >= TaskState::Running as i32 {
                    nodes.insert(task.node_id.clone());
                }
            })?;
        }
        Ok(Selection { nodes, unscheduled })
    }
}

/// A node's listener stream. It sends the difference between the open subscriptions and those
/// already sent, so a slow node needs no queue.
struct Listener {
    broker: Arc<Broker>,
    node_id: String,
    wake: watch::Receiver<()>,
    /// The IDs of the subscriptions that the node has been told to open, and not yet to close.
    open_ids: BTreeSet<String>,
}

impl Listener {
    async fn next(&mut self) -> Result<SubscriptionMessage, Status> {
        loop {
            if let Some(message) = self.next_change() {
                return Ok(message);
            }

            let woken = self
                .broker
                .cancel
                .run_until_cancelled(self.wake.changed())
                .await;
            woken.and_then(Result::ok).ok_or_else(not_running)?;
        }
    }

    fn next_change(&mut self) -> Option<SubscriptionMessage> {
        let subscriptions = self.broker.subscriptions.lock();
        let has_ended = |id: &String| !subscriptions.contains_key(id);
        if let Some(id) = self.open_ids.extract_if(.., has_ended).next() {
            return Some(SubscriptionMessage {
                id,
                close: true,
                ..Default::default()
            });
        }

        let (id, subscription) = subscriptions.iter().find(|(id, subscription)| {
            !self.open_ids.contains(*id) && subscription.expects_logs_from(&self.node_id)
        })?;
        self.open_ids.insert(id.clone());
        Some(subscription.message.clone())
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let mut nodes = self.broker.listeners.lock();
        let Some(listeners) = nodes.get_mut(&self.node_id) else {
            return;
        };

        listeners.count -= 1;
        if listeners.count == 0 {
            nodes.remove(&self.node_id);
            for subscription in self.broker.subscriptions.lock().values() {
                subscription.finish_node(&self.node_id, Err(DISCONNECTED));
            }
        }
    }
}

/// A node's publishing stream. If it is dropped before a batch with `close` set has arrived, the
/// node's logs are reported as incomplete.
struct Publisher<'a> {
    store: &'a Store,
    /// The service of each task that is known to be selected and on the node. The last lines of a
    /// task may arrive after it is deleted.
    services: LruCache<String, String>,
    subscription: &'a Subscription,
    node_id: &'a str,
}

impl Publisher<'_> {
    async fn forward(
        &mut self,
        mut batches: impl Stream<Item = Result<PublishLogsMessage, Status>> + Unpin,
    ) -> Result<(), Status> {
        let stream_id = self.subscription.positions.lock().open_stream();
        while let Some(mut batch) = batches.try_next().await? {
            self.validate(&batch)?;
            batch
                .messages
                .retain(|line| line.context.as_ref().is_some_and(|c| self.is_genuine(c)));

            // A node that reconnects sends its lines again, so drop those already delivered.
            if self.subscription.follows() {
                let mut positions = self.subscription.positions.lock();
                batch
                    .messages
                    .retain(|message| positions.record_if_new(stream_id, message));
            }

            if !batch.messages.is_empty() {
                self.subscription.publish(batch.messages).await;
            }

            // Only `close` proves that the logs are complete: a cancelled call also ends the
            // stream.
            if batch.close {
                self.subscription.finish_node(self.node_id, Ok(()));
                break;
            }
        }
        Ok(())
    }

    /// Returns whether a log line comes from a selected task on this node, and names that task's
    /// service. This keeps a node from forging the logs of other tasks.
    fn is_genuine(&mut self, context: &LogContext) -> bool {
        if !self.services.contains(&context.task_id)
            && let Ok(Some(task)) = self.store.view(|tx| tx.get::<Task>(&context.task_id))
            && let Some(selector) = &self.subscription.message.selector
            && task.node_id == self.node_id
            && (selector.service_ids.contains(&task.service_id)
                || selector.task_ids.contains(&task.id)
                || selector.node_ids.contains(&task.node_id))
        {
            self.services.put(task.id.clone(), task.service_id.clone());
        }
        self.services.get(&context.task_id) == Some(&context.service_id)
    }

    fn validate(&self, batch: &PublishLogsMessage) -> Result<(), Status> {
        if batch.subscription_id != self.subscription.message.id {
            return Err(Status::invalid_argument(
                "different subscription IDs in the same session",
            ));
        }

        for message in &batch.messages {
            let received = message.context.as_ref().map_or("", |c| &c.node_id);
            if received != self.node_id {
                return Err(Status::permission_denied(format!(
                    "invalid NodeID: expected={};received={received}",
                    self.node_id
                )));
            }
        }
        Ok(())
    }
}

impl Drop for Publisher<'_> {
    fn drop(&mut self) {
        self.subscription
            .finish_node(self.node_id, Err(DISCONNECTED));
    }
}
