//! The loop that runs the leader services once per leadership term.
//!
//! A term here is one run of the leader services; a raft term may contain several. A term starts
//! only after all services of the previous one have stopped. If a term fails and this member
//! remains leader, the next term starts after an exponential backoff.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::api::admin::UnhealthyPart;
use crate::identity::SecurityConfig;
use crate::identity::enroll::start::remove_pending_ca_key;
use crate::raft::{Handle, Leadership};
use crate::runtime::{Backoff, blocking};
use crate::services::bootstrap::{self, BootstrapConfig};
use crate::services::keys::root_key::RootKeyService;
use crate::services::leader::{LeaderService, Term, TermEnd, run_term};
use crate::services::model::volumes::{claims, shares};
use crate::services::server::health::Liveness;
use crate::storage::Store;
use crate::storage::external::network;

/// The initial backoff after a failed term.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
/// The timeout of each setup step before the services start. Only a stalled store exceeds it.
const SETUP_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum backoff, so that a persistent failure is logged at least this often.
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// A term that lasts this long resets the backoff.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);

/// The state shared by all terms of a manager.
pub(crate) struct LeaderTermContext {
    pub member: Handle,
    pub store: Store,
    pub security: Arc<SecurityConfig>,
    pub root_key: RootKeyService,
    /// The settings of a new cluster. Each term replaces the credentials with the current ones.
    pub bootstrap: BootstrapConfig,
    /// The leader services, in start order.
    pub services: Vec<Arc<dyn LeaderService>>,
    pub state_dir: PathBuf,
    pub liveness: Liveness,
}

/// Runs terms until `stop` fires.
pub(crate) async fn run(terms: LeaderTermContext, stop: CancellationToken) {
    let mut leadership = terms.member.leadership();
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    while let Some(raft_term) = await_leadership(&mut leadership, &stop).await {
        let cancel = stop.child_token();
        let start = tokio::time::Instant::now();
        let term_future = terms.run_one(raft_term, cancel.clone());
        let outcome = while_leading(term_future, &mut leadership, raft_term, &cancel).await;

        match outcome {
            TermEnd::Cancelled => tracing::info!(term = raft_term, "leadership ended"),
            TermEnd::Failed { service, reason } => {
                // Only failures in quick succession lengthen the backoff.
                if start.elapsed() >= BACKOFF_RESET_AFTER {
                    backoff.reset();
                }

                let backoff = backoff.next_delay();
                tracing::error!(
                    term = raft_term,
                    service,
                    reason,
                    ?backoff,
                    "leader service failed; transferring leadership"
                );

                let failure = UnhealthyPart {
                    name: service.to_owned(),
                    reason,
                };
                terms.back_off(failure, backoff, &stop).await;
            }
        }
    }
}

impl LeaderTermContext {
    /// Waits for at least `delay` after a failed term, and meanwhile tries to transfer leadership.
    /// Health checks report `failure` during the wait.
    async fn back_off(&self, failure: UnhealthyPart, delay: Duration, stop: &CancellationToken) {
        self.liveness.set_service_failure(Some(failure));

        let wait = async {
            tokio::join!(tokio::time::sleep(delay), transfer_leadership(&self.member));
        };
        tokio::select! {
            () = wait => {}
            () = stop.cancelled() => {}
        }

        self.liveness.set_service_failure(None);
    }

    /// Runs one term: bootstraps the cluster objects, then runs the services until they stop.
    async fn run_one(&self, raft_term: u64, cancel: CancellationToken) -> TermEnd {
        let credentials = self.security.current();
        let bootstrap_config = BootstrapConfig {
            credentials: credentials.clone(),
            ..self.bootstrap.clone()
        };

        let setup = self.set_up(raft_term, &bootstrap_config);
        tokio::select! {
            biased;
            () = cancel.cancelled() => return TermEnd::Cancelled,
            result = setup => if let Err(reason) = result {
                return TermEnd::Failed { service: "bootstrap", reason };
            },
        }

        let term = Term {
            raft_term,
            store: self.store.clone(),
            cluster_id: credentials.cluster_id().to_owned(),
            node_id: credentials.node_id().to_owned(),
            cancel,
        };
        run_term(&term, &self.services).await
    }

    /// Creates the objects and records that a cluster must have, and re-encrypts the root CA key if this
    /// manager's passphrase has changed.
    async fn set_up(&self, raft_term: u64, config: &BootstrapConfig) -> Result<(), String> {
        let objects = bootstrap::ensure_initial_objects(&self.store, config);
        let new_cluster = tokio::time::timeout(SETUP_TIMEOUT, objects)
            .await
            .map_err(|_| format!("timed out after {} s", SETUP_TIMEOUT.as_secs()))?
            .map_err(|error| error.to_string())?;
        tracing::info!(term = raft_term, new_cluster, "leadership term started");

        // The scheduler must know the shared directories before it gives homes to running tasks.
        if blocking(network::is_mounted).await {
            let recorded = shares::record_all(&self.store, shares::THIS_HOST);
            recorded.await.map_err(|error| error.to_string())?;
        }
        let recorded = claims::record_all(&self.store);
        recorded.await.map_err(|error| error.to_string())?;

        // A new cluster keeps its CA key in a file until the cluster object is stored.
        if let Err(error) = remove_pending_ca_key(&self.state_dir) {
            tracing::warn!(%error, "failed to remove the pending CA key file");
        }

        // A failure here does not end the term: a manager that cannot sign certificates can still
        // lead.
        match tokio::time::timeout(SETUP_TIMEOUT, self.root_key.protect()).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::error!(%error, "failed to re-encrypt the root CA key"),
            Err(_) => tracing::error!("re-encrypting the root CA key timed out"),
        }
        Ok(())
    }
}

/// Transfers leadership if this member leads and there is another voter.
pub(super) async fn transfer_leadership(member: &Handle) {
    if member.leadership().borrow().term().is_none() || member.is_sole_voter() {
        return;
    }
    match member.transfer_leadership_urgently().await {
        Ok(()) => tracing::info!("leadership transferred"),
        Err(error) => tracing::warn!(%error, "leadership transfer failed"),
    }
}

/// Waits for leadership and returns the raft term, or `None` on shutdown.
async fn await_leadership(
    leadership: &mut watch::Receiver<Leadership>,
    stop: &CancellationToken,
) -> Option<u64> {
    tokio::select! {
        biased;
        () = stop.cancelled() => None,
        state = leadership.wait_for(|state| state.term().is_some()) => state.ok()?.term(),
    }
}

/// Runs a term while this member leads in `raft_term`. Errors caused by losing leadership count as
/// cancellation, so they do not delay the next term.
async fn while_leading(
    term_future: impl Future<Output = TermEnd>,
    leadership: &mut watch::Receiver<Leadership>,
    raft_term: u64,
    cancel: &CancellationToken,
) -> TermEnd {
    tokio::pin!(term_future);
    tokio::select! {
        biased;
        () = await_leadership_loss(leadership, raft_term) => {
            cancel.cancel();
            term_future.await;
            TermEnd::Cancelled
        }
        outcome = &mut term_future => outcome,
    }
}

/// Waits until this member no longer leads in `raft_term`.
async fn await_leadership_loss(leadership: &mut watch::Receiver<Leadership>, raft_term: u64) {
    // An error means that the member has stopped.
    let _ = leadership
        .wait_for(|state| state.term() != Some(raft_term))
        .await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn error_after_leadership_loss_counts_as_cancellation() {
        let failed = || async {
            TermEnd::Failed {
                service: "bootstrap",
                reason: "node lost leader status".to_owned(),
            }
        };
        let (sender, mut leadership) = watch::channel(Leadership::Leader { term: 5 });
        let cancel = CancellationToken::new();
        let outcome = while_leading(failed(), &mut leadership, 5, &cancel).await;
        assert!(matches!(outcome, TermEnd::Failed { .. }));
        assert!(!cancel.is_cancelled());
        sender.send_replace(Leadership::Follower { leader: None });
        // Both branches are ready, so an unbiased select would fail at random.
        for _ in 0..100 {
            let outcome = while_leading(failed(), &mut leadership, 5, &cancel).await;
            assert!(matches!(outcome, TermEnd::Cancelled));
        }
        assert!(cancel.is_cancelled());
    }

    #[tokio::test(start_paused = true)]
    async fn term_begins_only_on_a_leader() {
        let (sender, mut leadership) = watch::channel(Leadership::Follower { leader: Some(2) });
        let stop = CancellationToken::new();
        let waiting = await_leadership(&mut leadership, &stop);
        assert!(tokio::time::timeout(BACKOFF_MAX, waiting).await.is_err());

        sender.send_replace(Leadership::Leader { term: 5 });
        assert_eq!(await_leadership(&mut leadership, &stop).await, Some(5));

        stop.cancel();
        assert_eq!(await_leadership(&mut leadership, &stop).await, None);
    }

    // Another manager may have led in between, so the services must load their state again.
    #[tokio::test(start_paused = true)]
    async fn reelection_stops_the_services_and_waits_for_them() {
        let (sender, mut leadership) = watch::channel(Leadership::Leader { term: 5 });
        let cancel = CancellationToken::new();
        let mut has_stopped = false;
        let services = async {
            sender.send_replace(Leadership::Leader { term: 7 });
            cancel.cancelled().await;
            has_stopped = true;
            TermEnd::Cancelled
        };

        let term = while_leading(services, &mut leadership, 5, &cancel);
        assert!(tokio::time::timeout(BACKOFF_MAX, term).await.is_ok());
        assert!(has_stopped);
    }
}
