//! Notifications of findings and automatic rollbacks; see `docs/monitoring.md`.
//!
//! A manager with a receiver observes the cluster every [`POLL_INTERVAL`]. The pure [`Decider`]
//! turns the observations into events, and an [`Outbox`] per receiver delivers them. No message
//! depends on a write and nothing waits for a delivery, so notifications work without a quorum
//! and a receiver delays nothing.

pub(crate) mod decide;
pub(crate) mod event;
mod outbox;
mod receiver;
pub(crate) mod stored;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tonic::Status;

use super::facts::Facts;
use super::kinds::Kind;
use super::{Collector, checks};
use crate::api::admin::{Finding, NotifyStatus};
use crate::api::time;
use crate::api::types::node_spec::Availability;
use crate::raft::contact;
use crate::runtime::blocking;
use crate::services::leader::reconcile::Now;
use crate::storage::Store;
use decide::{Decider, Observation, Role};
use event::{Event, Rollback};
use outbox::Outbox;
pub use receiver::Receivers;

pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(5);
const DELIVERY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum events in one message, which keeps it below the size that chat services take.
const EVENTS_PER_MESSAGE_MAX: usize = 20;

/// The notifications of one process. They outlast an unlock and a restart of its manager.
pub struct Notifier {
    /// The name of this host in messages.
    host: String,
    decider: Mutex<Decider>,
    outboxes: Vec<Outbox>,
}

impl Notifier {
    /// Returns `None` if there is no receiver.
    pub fn new(host: String, receivers: Receivers) -> Option<Arc<Notifier>> {
        let outboxes: Vec<Outbox> = receivers.0.into_iter().map(Outbox::new).collect();
        if outboxes.is_empty() {
            return None;
        }
        Some(Arc::new(Notifier {
            host,
            decider: Mutex::new(Decider::new(Now::system())),
            outboxes,
        }))
    }

    pub(super) fn status(&self) -> NotifyStatus {
        NotifyStatus {
            errors: self.outboxes.iter().filter_map(Outbox::error).collect(),
        }
    }

    /// Sends a test message to each receiver, once and ahead of the queue.
    pub(super) async fn test(&self) -> Result<(), Status> {
        let message = event::message(&self.host, time::now().seconds, &[Event::Test]);
        let results = join_all(self.outboxes.iter().map(|outbox| outbox.send(&message))).await;

        let errors = results.into_iter().filter_map(Result::err);
        let errors: Vec<String> = errors.map(|error| format!("{error:#}")).collect();
        if errors.is_empty() {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "cannot send a notification: {}",
            errors.join("; ")
        )))
    }

    /// Observes and delivers until the future is dropped.
    pub(super) async fn run(&self, collector: &Collector) {
        let deliveries = join_all(self.outboxes.iter().map(Outbox::run));
        tokio::join!(self.poll(collector), deliveries);
    }

    async fn poll(&self, collector: &Collector) {
        loop {
            let observation = self.observe(collector).await;
            let now = Now::system();
            let role = observation.role;
            let events = self.decider.lock().step(observation, now);

            for events in events.chunks(EVENTS_PER_MESSAGE_MAX) {
                let message: Arc<str> = event::message(&self.host, now.wall.seconds, events).into();
                for outbox in &self.outboxes {
                    outbox.push(message.clone());
                }
            }

            let next_poll = now.instant + POLL_INTERVAL;
            if role == Role::Leader
                && let Some(sources) = collector.sources()
            {
                // After a timeout, the next poll tries again.
                let _ = tokio::time::timeout_at(next_poll, self.record(&sources.admin.store)).await;
            }
            tokio::time::sleep_until(next_poll).await;
        }
    }

    /// Records the open findings once all messages are delivered. A message that is still queued
    /// dies with this process, so the next leader must send it.
    async fn record(&self, store: &Store) {
        while !self.outboxes.iter().all(Outbox::is_empty) {
            tokio::time::sleep(DELIVERY_POLL_INTERVAL).await;
        }
        let open = self.decider.lock().open_findings();
        stored::write(store, open).await;
    }

    async fn observe(&self, collector: &Collector) -> Observation {
        // Most followers have nothing to do, and are spared the scan of the store.
        let local = Facts::from(collector.manager_facts().await.status.unwrap_or_default());
        if role(&local) == Role::Follower && !self.decider.lock().has_open_findings() {
            return Observation::new(Role::Follower);
        }

        let mut observation = observe_findings(collector.cluster_facts().await);
        let Some(sources) = collector.sources() else {
            // A locked manager cannot read whether its host is drained for maintenance. An unlocked
            // peer can, so leave it to that peer to report this manager.
            if collector.has_unlocked_peer().await {
                observation.in_maintenance.append(&mut observation.findings);
            }
            return observation;
        };

        observation.recorded = sources.admin.store.view(stored::read);
        if observation.role == Role::Leader {
            let since = self.decider.lock().rollbacks_since();
            let read = move || sources.admin.store.view(|view| Rollback::read(view, since));
            // A read error is ignored here, because the workload scan reports it.
            observation.rollbacks = blocking(read).await.unwrap_or_default();
        }
        observation
    }
}

fn role(facts: &Facts) -> Role {
    if !facts.has_quorum() {
        Role::WithoutQuorum
    } else if facts.local.status.is_leader {
        Role::Leader
    } else {
        Role::Follower
    }
}

/// Returns an observation without rollbacks.
fn observe_findings(mut facts: Facts) -> Observation {
    let role = role(&facts);
    if role == Role::WithoutQuorum {
        // Without a quorum no task's status is stored, so starting tasks would seem to be stuck.
        facts.workload = Arc::default();
    }

    let members = facts.raft_status().members.iter();
    let unchecked =
        members.filter(|member| !member.engine && facts.manager(&member.node_id).is_none());
    let findings = checks::evaluate(&facts).into_iter();

    // A join may take minutes in a large cluster, and the leader reports what is wrong meanwhile.
    let is_joining = contact::is_joining(&facts.local.status);
    let (in_maintenance, findings) =
        findings.partition(|finding| is_joining || is_maintenance(&facts, finding));
    Observation {
        findings,
        in_maintenance,
        unchecked: unchecked.map(|member| member.name.clone()).collect(),
        is_partial: role == Role::WithoutQuorum
            || facts.leader().is_none()
            || facts.store_error.is_some(),
        ..Observation::new(role)
    }
}

/// Returns true if a finding only says that a drained manager, or its Engine, is away. A lost quorum
/// and a service that is down have findings of their own.
fn is_maintenance(facts: &Facts, finding: &Finding) -> bool {
    let kinds = [
        Kind::ManagerUnreachable,
        Kind::PairingFailed,
        Kind::PluginMissing,
    ];
    let members = facts.raft_status().members.iter();
    let named = members.filter(|member| member.name == finding.subject);
    let mut hosts = named.filter_map(|member| facts.workload.nodes.get(&member.host_id));
    kinds.iter().any(|kind| kind.check() == finding.check)
        && hosts.any(|host| host.availability == Availability::Drain)
}
