//! The dispatcher's state and background tasks for one leadership term.
//!
//! RPCs are accepted only after two steps: all nodes are added to the [`Registry`], and those that
//! are not down are marked `UNKNOWN` in the store. When the term ends, so do all sessions, pending
//! calls, queues and timers.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{info, warn};

use super::batching::Pacer;
use super::counters::Counters;
use super::deadline::{LOCKOUT_GRACE, NodeFacts, Since, deadline};
use super::reconnect_window::ReconnectWindow;
use super::registry::duplicate_node::Duplicate;
use super::registry::{Expiry, MESSAGE_LATE, MESSAGE_TIMEOUT, Registry};
use super::settings::{
    AGENT_TIMEOUT, NODE_CHANGES_MAX, PeriodInUse, STATUS_REWRITES_MAX, Settings, WRITE_PERIOD,
    grace_from_label, jittered_period, registration_time,
};
use super::writer::Writer;
use super::writes::NodeUpdate;
use crate::api::task::is_down;
use crate::api::types::node_status::State as NodeState;
use crate::api::types::{Cluster, EncryptionKey, Node, Peer, WeightedPeer};
use crate::api::{pair, time};
use crate::runtime::{BlockingQueue, processors};
use crate::services::leader::Term;
use crate::services::model::cluster::heartbeat_period;
use crate::services::server::quota::RateLimiter;
use crate::storage::{
    Action, AnyObject, By, Change, Interest, RecvError, Store, StoreError, Subscription, Table,
};

/// Node status message after a leadership change.
pub(crate) const MESSAGE_UNKNOWN: &str =
    r#"Node moved to "unknown" state due to leadership change in cluster"#;

/// How long to wait for handlers and streams at the end of a term. Any that remain cannot write.
const STOP_WAIT_MAX: Duration = Duration::from_secs(2);

/// Maximum number of concurrent registrations. Each is followed by the node's complete assignments
/// and a report on each of its tasks. That work slows the next registrations down, so the limit
/// keeps it from piling up in front of heartbeats and raft messages when all nodes reconnect.
pub(crate) const REGISTRATIONS_MAX: usize = 128;

/// The fields of the cluster object that sessions use.
#[derive(Clone, PartialEq)]
pub(crate) struct ClusterInfo {
    pub heartbeat_period: Duration,
    pub network_keys: Vec<EncryptionKey>,
    /// Passed through unchanged, because agents compare the bytes.
    pub root_ca: Vec<u8>,
    pub autolock: bool,
}

impl ClusterInfo {
    fn of(cluster: &Cluster) -> ClusterInfo {
        ClusterInfo {
            heartbeat_period: heartbeat_period(cluster),
            network_keys: cluster.network_bootstrap_keys.clone(),
            root_ca: cluster.root_ca().ca_cert.clone(),
            autolock: cluster.spec().encryption_config().auto_lock_managers,
        }
    }
}

/// The state shared by all RPCs of a term.
pub(crate) struct ActiveTerm {
    pub store: Store,
    pub settings: Arc<Settings>,
    pub registry: Arc<Mutex<Registry>>,
    pub writer: Writer,
    pub cluster_info: watch::Sender<Arc<ClusterInfo>>,
    pub managers: watch::Receiver<Vec<WeightedPeer>>,
    pub counters: Arc<Counters>,
    /// Rate limiter shared by all assignment streams.
    pub pacer: Pacer,
    /// Limits how often each node may rewrite a task's status without advancing the task's state.
    pub status_rewrites: RateLimiter,
    /// Limits how often each node may change its description or address by resuming its session.
    pub node_changes: RateLimiter,
    /// Limits concurrent registrations.
    pub registration_permits: Arc<Semaphore>,
    /// Limits the assignment streams that read their node's tasks at the same time, so that half of
    /// the processors remain for registrations and heartbeats. A node's reports read the same
    /// tasks, so a load that keeps pace with the registrations finds them in the store's cache.
    pub assignment_loads: BlockingQueue,
    /// Cancelled when the term ends, before teardown.
    pub cancel: CancellationToken,
    /// Tracks streams, registrations and pending calls.
    pub tracker: TaskTracker,
    /// The end of the grace period in which nodes reconnect during a migration from or to Docker.
    pub migration_until: Mutex<Option<Instant>>,
    /// The nodes that have registered with an earlier leader since the whole cluster restarted.
    /// They have finished booting, and so get no extra grace period for that.
    booted_nodes: HashSet<String>,
    pub(super) reconnect_window: Mutex<ReconnectWindow>,
    /// This manager's node ID.
    pub node_id: String,
    cluster_id: String,
    /// Wakes `run_timers` when the registry's next deadline has moved earlier.
    reset_timer: Notify,
}

impl ActiveTerm {
    /// Builds the state from the store. Also returns the subscription and nodes that `run` needs.
    pub(crate) fn load(
        term: &Term,
        settings: Arc<Settings>,
        managers: watch::Receiver<Vec<WeightedPeer>>,
        counters: Arc<Counters>,
    ) -> anyhow::Result<(Arc<ActiveTerm>, Subscription, Vec<Arc<Node>>)> {
        let (loaded, events) = read_and_watch(&term.store, &term.cluster_id);
        let (cluster, nodes) = loaded.context("cannot read cluster and nodes")?;
        let cluster = cluster.with_context(|| format!("cluster {} not found", term.cluster_id))?;

        let registry = Arc::new(Mutex::new(Registry::default()));
        let writer = Writer::new(term, Arc::clone(&registry), settings.queued_reports_max);

        // Note the nodes that have already registered since a cold start of the cluster.
        let booted = nodes
            .iter()
            .filter(|node| settings.cold_start.has_registered(node));
        let booted_nodes = booted.map(|node| node.id.clone()).collect();

        let active = ActiveTerm {
            store: term.store.clone(),
            assignment_loads: BlockingQueue::new(processors().div_ceil(2)),
            registration_permits: Arc::new(Semaphore::new(REGISTRATIONS_MAX)),
            pacer: Pacer::new(writer.backlogged()),
            status_rewrites: RateLimiter::new(STATUS_REWRITES_MAX, WRITE_PERIOD),
            node_changes: RateLimiter::new(NODE_CHANGES_MAX, WRITE_PERIOD),
            settings,
            registry,
            writer,
            cluster_info: watch::Sender::new(Arc::new(ClusterInfo::of(&cluster))),
            managers,
            counters,
            cancel: term.cancel.child_token(),
            tracker: TaskTracker::new(),
            migration_until: Mutex::default(),
            booted_nodes,
            reconnect_window: Mutex::new(ReconnectWindow::new(Instant::now(), Duration::ZERO)),
            node_id: term.node_id.clone(),
            cluster_id: term.cluster_id.clone(),
            reset_timer: Notify::new(),
        };
        Ok((Arc::new(active), events, nodes))
    }

    /// Runs until the term ends or a background task fails. Calls `start_serving` once RPCs can be
    /// accepted.
    pub(crate) async fn run(
        self: &Arc<ActiveTerm>,
        events: Subscription,
        nodes: Vec<Arc<Node>>,
        start_serving: impl FnOnce(),
    ) -> anyhow::Result<()> {
        self.fill_registry(&nodes);

        // Start the writer and the store watcher first, because marking the nodes below needs the
        // writer.
        let mut tasks = JoinSet::new();
        let active = Arc::clone(self);
        tasks.spawn(async move {
            let flushing = active.cancel.run_until_cancelled(active.writer.run());
            flushing.await.unwrap_or(Ok(()))
        });
        let active = Arc::clone(self);
        tasks.spawn(async move { active.watch_store(events).await });

        let serve = async {
            self.mark_nodes_unknown(nodes).await;

            // That write may have been slow, and no node could register meanwhile, so start the
            // nodes' deadlines only now.
            let deadline = self.reconnect_deadline();
            self.registry.lock().extend_deadlines(deadline);
            *self.reconnect_window.lock() =
                ReconnectWindow::new(Instant::now(), registration_time(&self.store));
            start_serving();
            tokio::try_join!(self.run_timers(), self.watch_manager_hosts()).map(drop)
        };

        let result = tokio::select! {
            biased;
            () = self.cancel.cancelled() => Ok(()),
            Some(ended) = tasks.join_next() => ended.context("dispatcher task failed").flatten(),
            result = serve => result,
        };
        tasks.shutdown().await;
        result
    }

    /// Waits for the calls and streams of the ended term.
    pub(crate) async fn wait_for_handlers(&self) {
        self.tracker.close();
        if timeout(STOP_WAIT_MAX, self.tracker.wait()).await.is_err() {
            let remaining = self.tracker.len();
            warn!(remaining, "timed out waiting for agent RPCs to finish");
        }
    }

    /// Returns the cluster's heartbeat period with new random jitter.
    pub(crate) fn jittered_period(&self) -> Duration {
        jittered_period(self.cluster_info.borrow().heartbeat_period)
    }

    /// Returns the deadline for a node that just sent a heartbeat, if the next is due in `period`.
    pub(crate) fn heartbeat_deadline(&self, period: Duration) -> Instant {
        let since = Since::Heartbeat(Instant::now().max(self.reconnect_window.lock().end()));
        deadline(&NodeFacts::ordinary(since, period)).0
    }

    /// Returns the deadline for registering again, if all nodes have just lost their sessions.
    fn reconnect_deadline(&self) -> Instant {
        let since = Since::NewLeader(Instant::now() + registration_time(&self.store));
        deadline(&NodeFacts::ordinary(since, self.jittered_period())).0
    }

    /// Calls `work` with the registry locked, and wakes the timer if the next deadline moved
    /// earlier.
    pub(crate) fn with_registry<R>(&self, work: impl FnOnce(&mut Registry) -> R) -> R {
        let mut registry = self.registry.lock();
        let result = work(&mut registry);
        if registry.take_deadline_moved_earlier() {
            self.reset_timer.notify_one();
        }
        result
    }

    fn fill_registry(&self, nodes: &[Arc<Node>]) {
        let deadline = self.reconnect_deadline();
        let now = Instant::now();
        self.with_registry(|registry| {
            for node in nodes {
                if is_down(node) {
                    registry.add_down(&node.id, now + self.time_until_orphaning(node));
                } else {
                    registry.add_unknown(&node.id, deadline);
                }

                if pair::is_locked_out(node) {
                    registry.lock_out(&node.id, deadline + LOCKOUT_GRACE);
                }
                if let Some(duplicate) = Duplicate::of(node) {
                    registry.add_duplicate(&node.id, duplicate, now);
                }
            }
        });
    }

    /// Returns the time until a down node's tasks are orphaned. It counts from the last update of
    /// the node object, so leadership changes do not reset it.
    fn time_until_orphaning(&self, node: &Node) -> Duration {
        let updated_at = node.meta().updated_at.as_ref();
        let down_for = updated_at
            .and_then(time::to_system)
            .and_then(|updated_at| time::system_now().duration_since(updated_at).ok())
            .unwrap_or_default();
        self.settings.orphan_tasks_after.saturating_sub(down_for)
    }

    /// Marks all nodes that are not down as unknown, and waits for the commit.
    async fn mark_nodes_unknown(&self, nodes: Vec<Arc<Node>>) {
        let mut acks = Vec::new();
        for node in nodes.iter().filter(|node| !is_down(node)) {
            let update = NodeUpdate::new(NodeState::Unknown, MESSAGE_UNKNOWN);
            acks.push(self.writer.update_node_with_ack(&node.id, update));
        }

        // Errors for nodes removed in the meantime are irrelevant.
        join_all(acks).await;
    }

    /// Applies cluster updates, and ends the sessions of nodes that are removed or retired.
    async fn watch_store(&self, mut events: Subscription) -> anyhow::Result<()> {
        loop {
            match events.recv().await {
                Ok(batch) => self.handle_changes(&batch.changes),
                Err(RecvError::Lagged(_)) => events = self.resync()?,
                Err(RecvError::Closed) if self.cancel.is_cancelled() => return Ok(()),
                Err(error) => bail!("cannot watch nodes: {error}"),
            }
        }
    }

    fn handle_changes(&self, changes: &[Arc<Change>]) {
        for change in changes {
            match (&change.object, change.action) {
                (AnyObject::Cluster(cluster), Action::Create | Action::Update) => {
                    self.set_cluster_info(cluster)
                }
                (AnyObject::Node(node), Action::Remove) => self.registry.lock().remove(&node.id),
                (AnyObject::Node(node), Action::Update) if pair::is_retired(node) => {
                    let deadline = Instant::now() + self.time_until_orphaning(node);
                    self.with_registry(|registry| registry.add_down(&node.id, deadline));
                }
                _ => {}
            }
        }
    }

    fn set_cluster_info(&self, cluster: &Cluster) {
        let cluster_info = Arc::new(ClusterInfo::of(cluster));
        self.cluster_info.send_if_modified(|current| {
            let changed = *current != cluster_info;
            *current = cluster_info;
            changed
        });
    }

    /// Reloads the cluster and nodes after missed events, and returns a new subscription.
    fn resync(&self) -> anyhow::Result<Subscription> {
        let (loaded, events) = read_and_watch(&self.store, &self.cluster_id);
        let (cluster, nodes) = loaded.context("cannot reload cluster and nodes")?;
        if let Some(cluster) = cluster {
            self.set_cluster_info(&cluster);
        }

        let present: HashSet<&str> = nodes.iter().map(|node| node.id.as_str()).collect();
        // A node may have joined and registered since `nodes` was read. Before removing a node
        // from the registry, look it up in the store again, with the registry locked.
        let exists = |id: &str| {
            present.contains(id) || !matches!(self.store.view(|tx| tx.get::<Node>(id)), Ok(None))
        };
        self.registry.lock().retain(exists);
        Ok(events)
    }

    /// Marks silent nodes as disconnected, then as down, and finally orphans their tasks.
    ///
    /// Also wakes four times a heartbeat period to detect that this process was suspended or
    /// starved, in which case missed deadlines are not the nodes' fault. A pause of about one
    /// period may go undetected, which is harmless because a node expires only after three.
    async fn run_timers(&self) -> anyhow::Result<()> {
        let configured = self.cluster_info.borrow().heartbeat_period;
        let mut period_in_use = PeriodInUse::new(configured, Instant::now());
        loop {
            // Sleep until the next deadline, but for at most a quarter of a period.
            let period = self.jittered_period();
            let next = self.registry.lock().next_deadline();
            let tick = Instant::now() + period / 4;
            let wake = next.map_or(tick, |next| next.min(tick));
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(wake) => {}
                () = self.reset_timer.notified() => continue,
            }

            // Waking more than a period late means that this process could not receive heartbeats.
            let overslept = wake.elapsed();
            if overslept > period {
                warn!(
                    ?overslept,
                    "manager was stalled; extending heartbeat deadlines"
                );
                // After `AGENT_TIMEOUT`, agents have abandoned their sessions and must reconnect.
                let deadline = if overslept < AGENT_TIMEOUT {
                    self.heartbeat_deadline(period)
                } else {
                    self.reconnect_deadline()
                };
                self.registry.lock().extend_deadlines(deadline);
            }

            // A leader whose own link fails stays leader for longer than a node's deadline. If it
            // marked the nodes down meanwhile, those writes could commit when the link returns.
            if self.settings.is_cut_off() {
                let deadline = self.reconnect_deadline();
                self.registry.lock().extend_deadlines(deadline);
            }

            // Continuing registrations may have extended the reconnect window since the deadlines
            // were set.
            if Instant::now() < self.reconnect_window.lock().end() {
                let deadline = self.heartbeat_deadline(period);
                self.registry.lock().extend_deadlines(deadline);
            }

            self.handle_deadlines();

            // Look for late nodes only if the timer was on time. After a stall, their heartbeats
            // may be waiting to be processed.
            if overslept < period / 5 {
                self.mark_late_nodes(&mut period_in_use);
            }
        }
    }

    /// Marks nodes that missed one heartbeat as disconnected, about one period before they expire.
    /// They receive no new tasks, and tasks they have not accepted are rescheduled.
    fn mark_late_nodes(&self, period_in_use: &mut PeriodInUse) {
        let configured = self.cluster_info.borrow().heartbeat_period;
        let now = Instant::now();
        let period = period_in_use.update(configured, now);

        // The deadline is 2.7 to 3.3 periods after the last heartbeat, depending on the jitter. If
        // at most 1.2 periods remain, the node has been silent for at least 1.5.
        let limit = now + period * 6 / 5;
        self.with_registry(|registry| {
            for node_id in registry.mark_late(limit) {
                self.queue_node_state(&node_id, NodeState::Disconnected, MESSAGE_LATE);
            }
        });
    }

    /// Records that autolock has refused a session to an Engine whose containers are still running.
    pub(super) fn lock_out(&self, node_id: &str) {
        self.with_registry(|registry| {
            if registry.lock_out(node_id, Instant::now() + LOCKOUT_GRACE) {
                let message = pair::DownReason::LockedOut.encode();
                self.queue_node_state(&node_id.into(), NodeState::Down, message);
            }
        });
    }

    /// Queues a write of the node's state. The caller must hold the registry lock: otherwise the
    /// node could register in between, and this write would overwrite its `READY` state.
    fn queue_node_state(&self, node_id: &Arc<str>, state: NodeState, message: &'static str) {
        let update = NodeUpdate::new(state, message);
        self.writer.update_node(Arc::clone(node_id), update);
    }

    /// Collects the facts that may extend a node's heartbeat deadline. This reads the store, so it
    /// is not done for nodes whose heartbeats arrive on time.
    fn facts(&self, registry: &Registry, node_id: &str, since: Since) -> NodeFacts {
        let period = self.cluster_info.borrow().heartbeat_period;
        let node = self.store.view(|tx| tx.get::<Node>(node_id)).ok().flatten();
        let labelled_grace = node.as_deref().map(grace_from_label).unwrap_or_default();
        let is_lost = node.is_some_and(|node| self.settings.cold_start.is_lost(&node));
        let may_be_booting =
            !is_lost && registry.is_absent(node_id) && !self.booted_nodes.contains(node_id);

        NodeFacts {
            since,
            period,
            has_lost_forwarder: registry.has_lost_forwarder(node_id, Instant::now(), period),
            is_host_dead: false,
            was_turned_away: registry.was_turned_away(node_id),
            labelled_grace: labelled_grace.min(self.settings.orphan_tasks_after),
            migration_until: *self.migration_until.lock(),
            cold_start_at: if may_be_booting {
                self.settings.cold_start.elected_at()
            } else {
                None
            },
        }
    }

    /// Detects dead manager hosts, so that the Docker Engines on them are marked down sooner.
    ///
    /// A node gets extra time after an election or the failure of a follower, because it may be
    /// looking for another manager. For an Engine whose host has died, that would only delay the
    /// replacement of its tasks.
    async fn watch_manager_hosts(&self) -> anyhow::Result<()> {
        let mut changes = self.managers.clone();
        loop {
            // With a single manager, there is no other host to watch.
            let _ = changes.wait_for(|managers| managers.len() > 1).await;
            tokio::time::sleep(self.jittered_period() / 10).await;

            let serving_at = self.reconnect_window.lock().end();
            let managers = self.managers.borrow().clone();
            let peers = managers.iter().map(WeightedPeer::peer);
            join_all(peers.map(|manager| self.check_host(manager, serving_at))).await;
        }
    }

    /// Makes the Engine of `manager` expire if both miss their heartbeats and their host is dead.
    /// `serving_at` is the time from which this leader could have served the Engine.
    async fn check_host(&self, manager: &Peer, serving_at: Instant) {
        let node = self.store.view(|tx| tx.get::<Node>(&manager.node_id));
        let node = node.ok().flatten();
        let Some(engine_id) = node.as_deref().and_then(pair::engine_id) else {
            return;
        };

        // A probe is worthwhile only if both nodes are silent, and a dead host's deadline has
        // already passed.
        let is_suspect = |registry: &Registry| {
            let now = Instant::now();
            // The Engine is silent if it is in its extra grace period, or has never called this
            // leader.
            let since = if registry.is_overdue(engine_id) {
                Since::Overdue(now)
            } else if registry.is_absent(engine_id) {
                Since::NewLeader(serving_at)
            } else {
                return false;
            };

            // A dead host gets an earlier deadline. Assume one, and see whether that has passed.
            let facts_if_host_dead = NodeFacts {
                is_host_dead: true,
                ..self.facts(registry, engine_id, since)
            };
            registry.is_missing(&manager.node_id) && deadline(&facts_if_host_dead).0 <= now
        };

        let should_probe = is_suspect(&self.registry.lock());
        if should_probe
            && (self.settings.is_host_dead)(manager.addr.clone()).await
            && !self.settings.is_cut_off()
        {
            self.with_registry(|registry| {
                // The probe takes seconds, during which the Engine may have reconnected.
                if is_suspect(registry) {
                    info!(addr = manager.addr, "manager and its Engine do not answer");
                    registry.end_grace(engine_id, Instant::now());
                }
            });
        }
    }

    /// Handles the expired deadlines. A silent node gets a grace period if one applies, and is
    /// otherwise marked down. A node that has been down for too long has its tasks orphaned.
    fn handle_deadlines(&self) {
        // Queue the state changes under the registry's lock, so that they stay in order with
        // concurrent registrations.
        let expiries = self.with_registry(|registry| {
            let now = Instant::now();
            let extended = |registry: &Registry, node_id: &str| {
                deadline(&self.facts(registry, node_id, Since::Overdue(now)))
            };
            for node_id in registry.grant_extra_grace(now, extended) {
                self.queue_node_state(&node_id, NodeState::Disconnected, MESSAGE_LATE);
            }

            for node_id in registry.end_lockouts(now) {
                self.queue_node_state(&node_id, NodeState::Down, MESSAGE_TIMEOUT);
            }

            let expiries = registry.expire(now, self.settings.orphan_tasks_after);
            for expiry in &expiries {
                if let Expiry::HeartbeatTimeout { node_id, message } = expiry {
                    self.queue_node_state(node_id, NodeState::Down, message);
                }
            }
            expiries
        });

        for expiry in expiries {
            match expiry {
                Expiry::HeartbeatTimeout { node_id, message } => {
                    info!(node = %node_id, message, "node is down");
                    self.counters.heartbeat_timeouts.add(1);
                }
                Expiry::DownTooLong { node_id } => {
                    info!(node = %node_id, "node was down too long; orphaning its tasks");
                    self.writer.orphan_tasks_of(node_id);
                }
            }
        }
    }
}

type ClusterAndNodes = (Option<Arc<Cluster>>, Vec<Arc<Node>>);

fn read_and_watch(
    store: &Store,
    cluster_id: &str,
) -> (Result<ClusterAndNodes, StoreError>, Subscription) {
    let interests = [
        Interest::Object(Table::Cluster, cluster_id.to_owned()),
        Interest::Table(Table::Node),
    ];
    store.view_and_watch(&interests, |tx| {
        Ok((tx.get::<Cluster>(cluster_id)?, tx.find::<Node>(By::All)?))
    })
}
