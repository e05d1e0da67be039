//! The loop that begins and ends leadership terms.
//!
//! One term at a time: the next begins only after every service of the last one has ended. A term that
//! failed while this member still leads begins anew after a pause that grows with each failure.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::api::network::NetworkConfig;
use crate::api::types::node_spec::Availability;
use crate::identity::enroll::start::cluster_is_stored;
use crate::identity::{SecurityConfig, UnlockKey};
use crate::raft::{Handle, Leadership};
use crate::services::keys::root_key::RootKeyService;
use crate::services::leader::bootstrap::{self, Founder};
use crate::services::leader::{LeaderService, Term, TermEnd, run_term};
use crate::services::server::health::{Liveness, Unhealthy};
use crate::services::server::metrics::Metrics;
use crate::storage::Store;

/// Pause after the first failure of a term; doubled by each further one.
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// How long founding may take: it is one transaction. Beyond that the store hangs.
const FOUNDING_TIMEOUT: Duration = Duration::from_secs(20);
/// Longest pause: an operator who looks sees the reason in the log every half minute.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// A term that ran this long was healthy: the next failure counts as the first again.
const HEALTHY: Duration = Duration::from_secs(60);

/// What the terms of one manager share.
pub struct Terms {
    pub member: Handle,
    pub store: Store,
    pub security: Arc<SecurityConfig>,
    pub root_key: RootKeyService,
    /// A new cluster locks its managers with this key.
    pub unlock_key: Option<UnlockKey>,
    /// In the order in which they start.
    pub services: Vec<Arc<dyn LeaderService>>,
    pub availability: Availability,
    pub network: NetworkConfig,
    pub heartbeat_ticks: u32,
    pub election_ticks: u32,
    pub state_dir: PathBuf,
    pub metrics: Option<Arc<Metrics>>,
    pub liveness: Liveness,
}

/// Runs terms until `stop` fires.
pub async fn run(terms: Terms, stop: CancellationToken) {
    let mut leadership = terms.member.leadership();
    let mut pause = PAUSE_MIN;
    while let Some(raft_term) = won(&mut leadership, &stop).await {
        terms.show_leader(true);
        let cancel = stop.child_token();
        let begin = tokio::time::Instant::now();
        let running = terms.run_one(raft_term, cancel.clone());
        let end = while_leading(running, &mut leadership, raft_term, &cancel).await;
        terms.show_leader(false);
        match end {
            TermEnd::Cancelled => tracing::info!(term = raft_term, "leadership ended"),
            TermEnd::Failed { service, reason } => {
                if begin.elapsed() >= HEALTHY {
                    pause = PAUSE_MIN;
                }
                tracing::error!(
                    term = raft_term,
                    service,
                    reason,
                    ?pause,
                    "the term failed; leadership goes to another manager, this one starts afresh"
                );
                terms.liveness.set_service(Some(Unhealthy {
                    part: service,
                    reason,
                }));
                let afresh = async {
                    tokio::join!(tokio::time::sleep(pause), hand_over(&terms.member));
                };
                tokio::select! {
                    () = afresh => {}
                    () = stop.cancelled() => {}
                }
                terms.liveness.set_service(None);
                pause = (pause * 2).min(PAUSE_MAX);
            }
        }
    }
}

impl Terms {
    /// One term: founding, then all services.
    async fn run_one(&self, raft_term: u64, cancel: CancellationToken) -> TermEnd {
        let credentials = self.security.current();
        let founder = Founder {
            credentials: credentials.clone(),
            availability: self.availability,
            network: self.network.clone(),
            heartbeat_ticks: self.heartbeat_ticks,
            election_ticks: self.election_ticks,
            ca_passphrases: self.security.ca_passphrases().clone(),
            unlock_key: self.unlock_key.clone(),
        };
        let founded = tokio::select! {
            biased;
            () = cancel.cancelled() => return TermEnd::Cancelled,
            founded = tokio::time::timeout(
                FOUNDING_TIMEOUT,
                bootstrap::found(&self.store, &founder),
            ) => founded,
        };
        let Ok(founded) = founded else {
            return TermEnd::Failed {
                service: "founding",
                reason: format!("not done within {} s", FOUNDING_TIMEOUT.as_secs()),
            };
        };
        match founded {
            Ok(is_new) => {
                tracing::info!(term = raft_term, new_cluster = is_new, "this manager leads");
                if let Err(error) = cluster_is_stored(&self.state_dir) {
                    tracing::warn!(%error, "the sealed copy of the CA key could not be removed; it is not needed any more");
                }
            }
            Err(error) => {
                return TermEnd::Failed {
                    service: "founding",
                    reason: error.to_string(),
                };
            }
        }
        self.protect_root_key(&cancel).await;
        let term = Term {
            raft_term,
            store: self.store.clone(),
            cluster_id: credentials.cluster_id().to_owned(),
            node_id: credentials.node_id().to_owned(),
            cancel,
        };
        run_term(&term, &self.services).await
    }

    /// Brings the CA key in the cluster object under the passphrase of this manager. A failure is logged: who
    /// cannot sign can still lead.
    async fn protect_root_key(&self, cancel: &CancellationToken) {
        let protecting = self.root_key.protect();
        let protected = tokio::select! {
            biased;
            () = cancel.cancelled() => return,
            protected = tokio::time::timeout(FOUNDING_TIMEOUT, protecting) => protected,
        };
        match protected {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::error!(%error, "the key of the root CA stays as it is"),
            Err(_) => tracing::error!("the key of the root CA stays as it is: the store hangs"),
        }
    }

    fn show_leader(&self, leads: bool) {
        if let Some(metrics) = &self.metrics {
            metrics.leader.set(leads.into());
        }
    }
}

/// Hands leadership over, if this member still has it and there is anybody else.
async fn hand_over(member: &Handle) {
    let leads = member.leadership().borrow().term().is_some();
    if leads
        && !member.is_sole_voter()
        && let Err(error) = member.transfer_leadership().await
    {
        tracing::warn!(%error, "leadership could not be handed over");
    }
}

/// Waits until this member leads; `None` when the loop should end.
async fn won(
    leadership: &mut watch::Receiver<Leadership>,
    stop: &CancellationToken,
) -> Option<u64> {
    tokio::select! {
        biased;
        () = stop.cancelled() => None,
        state = leadership.wait_for(|state| state.term().is_some()) => state.ok()?.term(),
    }
}

/// Runs a term for as long as this member leads in `raft_term`. Whatever fails because it leads no longer is no failure
/// of the term: after one the next term would have to wait.
async fn while_leading(
    running: impl Future<Output = TermEnd>,
    leadership: &mut watch::Receiver<Leadership>,
    raft_term: u64,
    cancel: &CancellationToken,
) -> TermEnd {
    tokio::pin!(running);
    tokio::select! {
        biased;
        () = lost(leadership, raft_term) => {
            cancel.cancel();
            running.await;
            TermEnd::Cancelled
        }
        end = &mut running => end,
    }
}

/// Waits until this member no longer leads in `raft_term`.
async fn lost(leadership: &mut watch::Receiver<Leadership>, raft_term: u64) {
    // An error means that the member is gone, and with it the leadership.
    let _ = leadership
        .wait_for(|state| state.term() != Some(raft_term))
        .await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_fails_with_the_end_of_leadership_is_no_failure_of_the_term() {
        let failed = || async {
            TermEnd::Failed {
                service: "founding",
                reason: "node lost leader status".to_owned(),
            }
        };
        let (leads, mut leadership) = watch::channel(Leadership::Leader { term: 5 });
        let cancel = CancellationToken::new();
        let end = while_leading(failed(), &mut leadership, 5, &cancel).await;
        assert!(matches!(end, TermEnd::Failed { .. }));
        assert!(!cancel.is_cancelled());
        leads.send_replace(Leadership::Follower { leader: None });
        // Both are known at once; which one is looked at first may not be left to chance.
        for _ in 0..100 {
            let end = while_leading(failed(), &mut leadership, 5, &cancel).await;
            assert!(matches!(end, TermEnd::Cancelled));
        }
        assert!(cancel.is_cancelled());
    }
}
