//! The dispatcher: the leader's endpoint for agents.
//!
//! An agent opens a session, which marks its node ready, and keeps it alive with heartbeats. Within
//! the session it receives assignments and reports task statuses. A node that stops sending
//! heartbeats is marked down, and its tasks are eventually orphaned.
//!
//! All state belongs to one leadership term ([`Term`], "term" in this directory) and is held by
//! `active`. `rpc` has the gRPC handlers, `registry` tracks sessions and deadlines, `session` and
//! `assignments` produce the streams, `volumes` has the exchange that releases a cluster volume,
//! and `writer` batches store writes.
//!
//! Invariants:
//!
//! * No call is answered before the new leader has loaded its full state. Engines delete every
//!   container that is missing from a `COMPLETE` assignment message.
//! * After a [restore](crate::services::model::restore), a node gets no assignments until it has
//!   listed its tasks and the cluster has resumed.
//! * A session exists only after its node is committed as ready. It ends with all its streams when
//!   the node registers again, expires or is removed, or the term ends.
//! * A task's observed state never decreases, and its desired state is never changed here.
//! * Memory is bounded by the number of nodes and open streams.
//! * No session state outlives a term. The next leader starts from the store and the agents'
//!   reports. If two hosts use one node's identity, it learns that from the node's status message.

mod active;
pub(crate) mod assignments;
mod batching;
mod counters;
mod deadline;
mod driver_secrets;
mod error;
mod feed;
mod local_path;
mod reconnect_window;
mod registry;
mod rpc;
mod session;
pub(crate) mod settings;
mod task_stream;
#[cfg(test)]
mod tests;
mod volumes;
mod writer;
mod writes;

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use arc_swap::ArcSwapOption;
use futures::FutureExt as _;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tonic::service::Routes;

use crate::api::types::WeightedPeer;
use crate::api::types::dispatcher_server::{Dispatcher as _, DispatcherServer};
use crate::services::leader::scan::SharedScan;
use crate::services::leader::{LeaderService, Ready, Serving, Term};
use crate::services::server::{MESSAGE_BYTES_MAX, streaming};
use active::ActiveTerm;
use counters::Counters;
use error::DispatcherError;

pub(crate) use error::FOREIGN_TASK;
pub(crate) use registry::duplicate_node::Duplicate;
pub(crate) use settings::{ColdStart, Settings};
pub(crate) use writes::{NodeUpdate, TaskReport, Write};

/// The weight of each manager in session messages. Agents choose a manager at random in proportion
/// to its weight, so all are equally likely.
pub(crate) const MANAGER_WEIGHT: i64 = 10;

/// The `Dispatcher` gRPC service. Calls fail unless it is running as a [`LeaderService`]. Cheap to
/// clone.
#[derive(Clone)]
pub(crate) struct Dispatcher {
    settings: Arc<Settings>,
    managers: watch::Receiver<Vec<WeightedPeer>>,
    counters: Arc<Counters>,
    /// The state of the current term, or `None` while calls are rejected.
    active: Arc<ArcSwapOption<ActiveTerm>>,
    /// Notified when `active` is set.
    started: Arc<Notify>,
    /// Held for the duration of a term, so that two cannot overlap.
    running: Arc<tokio::sync::Mutex<()>>,
}

impl Dispatcher {
    /// Creates a stopped dispatcher. `managers` must list all managers with reachable addresses;
    /// sessions wait while it is empty.
    pub(crate) fn new(
        settings: Settings,
        managers: watch::Receiver<Vec<WeightedPeer>>,
    ) -> Dispatcher {
        std::sync::LazyLock::force(&counters::SCHEDULING_DELAY);
        Dispatcher {
            settings: Arc::new(settings),
            managers,
            counters: Arc::default(),
            active: Arc::default(),
            started: Arc::default(),
            running: Arc::default(),
        }
    }

    /// Adds the gRPC service to `routes`.
    pub(crate) fn add_routes(&self, routes: Routes) -> Routes {
        let server = DispatcherServer::new(self.clone());
        let routes = routes.add_service(server.max_decoding_message_size(MESSAGE_BYTES_MAX));

        let routes = streaming::route(
            routes,
            "/docker.swarmkit.v1.Dispatcher/Session",
            self.clone(),
            |dispatcher, request| async move { dispatcher.session(request).await },
        );
        streaming::route(
            routes,
            "/docker.swarmkit.v1.Dispatcher/Assignments",
            self.clone(),
            |dispatcher, request| async move { dispatcher.assignments(request).await },
        )
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns the number of nodes with a session, or `None` if the dispatcher is not running.
    pub(crate) fn registered_count(&self) -> Option<usize> {
        let active = self.active.load_full()?;
        Some(active.registry.lock().registered_count())
    }

    /// Keeps nodes from being marked down for the next `grace`, so that they have time to reconnect
    /// to another manager. Applies only to the current term.
    pub(crate) fn expect_reconnects(&self, grace: Duration) {
        if let Ok(active) = self.active() {
            *active.migration_until.lock() = Some(Instant::now() + grace);
        }
    }

    /// Ends a node's session if one of `manager_ids` forwards it to this leader, and gives the
    /// agent `grace` to choose a manager again. Returns true if the node has a session that none of
    /// those managers forwards. Callers repeat the call until it returns true.
    pub(crate) fn move_session_off(
        &self,
        node_id: &str,
        manager_ids: &[String],
        grace: Duration,
    ) -> bool {
        let Ok(active) = self.active() else {
            return false;
        };
        let mut registry = active.registry.lock();
        if !registry.is_connected(node_id) {
            return false;
        }

        let must_move = registry
            .forwarding_manager(node_id)
            .is_some_and(|id| manager_ids.contains(id));
        if must_move {
            registry.disconnect(node_id, Instant::now() + grace);
        }
        !must_move
    }

    fn active(&self) -> Result<Arc<ActiveTerm>, DispatcherError> {
        let active = self.active.load_full();
        active
            .filter(|active| !active.cancel.is_cancelled())
            .ok_or(DispatcherError::Stopped)
    }

    /// Waits up to [`settings::START_WAIT_MAX`] for calls to be accepted.
    async fn wait_for_start(&self) {
        let started = self.started.notified();
        if self.active().is_err() {
            let _ = tokio::time::timeout(settings::START_WAIT_MAX, started).await;
        }
    }

    async fn run_term(self, term: Term, ready: Ready) -> anyhow::Result<()> {
        let Ok(_running) = self.running.try_lock() else {
            bail!("dispatcher is already running");
        };
        let (active, events, nodes) = ActiveTerm::load(
            &term,
            self.settings.clone(),
            self.managers.clone(),
            Arc::clone(&self.counters),
        )?;

        // The guard also stops serving if this future is dropped or panics.
        let guard = ServingGuard {
            serving: &self.active,
            active: &active,
        };
        let start_serving = || {
            self.active.store(Some(Arc::clone(&active)));
            self.started.notify_waiters();
            ready.loaded();
        };
        let result = active.run(events, nodes, start_serving).await;

        drop(guard);
        active.wait_for_handlers().await;
        result
    }
}

/// A guard that rejects new calls, cancels pending ones and ends all sessions when dropped.
struct ServingGuard<'a> {
    /// The dispatcher's pointer to `active`, through which calls reach it.
    serving: &'a ArcSwapOption<ActiveTerm>,
    active: &'a ActiveTerm,
}

impl Drop for ServingGuard<'_> {
    fn drop(&mut self) {
        self.serving.store(None);
        self.active.cancel.cancel();
        self.active.registry.lock().end_all();
    }
}

impl LeaderService for Dispatcher {
    fn name(&self) -> &'static str {
        "dispatcher"
    }

    /// The dispatcher starts late, because an agent's session fails without the log broker, and
    /// because serving agents would slow down the other services' loads.
    fn waits_for_earlier(&self) -> bool {
        true
    }

    fn run(&self, term: Term, ready: Ready, _: &mut SharedScan) -> Serving {
        self.clone().run_term(term, ready).boxed()
    }
}
