//! The `Health` gRPC service and detection of stalled components.
//!
//! Each listener has its own [`HealthService`], with `Raft` registered on the remote port and
//! `ControlAPI` on the control socket. Other managers check `Raft` before they admit or vote for
//! this manager, so a check must never block.
//!
//! A component can hang while raft heartbeats continue, so no election would replace the leader.
//! Two are watched: the raft thread watches the apply thread, and [`Liveness`] watches the lock
//! that serializes store transactions (the *writer lock*). Both transfer leadership on a stall. If
//! one of the leader's services fails, the manager is also unhealthy, until the backoff before the
//! next leadership term has passed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status};

use crate::api::admin::UnhealthyPart;
use crate::api::types::health_check_response::ServingStatus;
use crate::api::types::health_server::{Health, HealthServer};
use crate::api::types::{HealthCheckRequest, HealthCheckResponse};
use crate::raft::{Handle, TRANSFER_BACKOFF, wedge_timeout};
use crate::runtime::{TaskSet, sleep_aligned};
use crate::storage::Store;

/// The service name that other managers check.
pub(crate) const RAFT: &str = crate::raft::HEALTH_SERVICE;
/// The service name that control socket clients check.
pub(crate) const CONTROL_API: &str = "ControlAPI";

/// The health of the services of one listener. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct HealthService {
    /// Whether each service is serving.
    services: Arc<RwLock<BTreeMap<&'static str, bool>>>,
    /// While any component is unhealthy, all services report `NOT_SERVING`.
    liveness: Option<Liveness>,
}

impl HealthService {
    /// Creates a health service that also reflects `liveness`.
    pub(crate) fn with_liveness(liveness: Liveness) -> HealthService {
        HealthService {
            services: Arc::default(),
            liveness: Some(liveness),
        }
    }

    /// Registers a service or updates its status.
    pub(crate) fn set_serving(&self, service: &'static str, serving: bool) {
        self.services.write().insert(service, serving);
    }

    pub(crate) fn server(&self) -> HealthServer<HealthService> {
        HealthServer::new(self.clone())
    }

    /// Returns the status of a service. The empty name means the process, which is always serving.
    fn status(&self, service: &str) -> Option<ServingStatus> {
        if service.is_empty() {
            return Some(ServingStatus::Serving);
        }

        let serving = *self.services.read().get(service)?;
        let is_healthy = |liveness: &Liveness| liveness.unhealthy().is_empty();
        if serving && self.liveness.as_ref().is_none_or(is_healthy) {
            Some(ServingStatus::Serving)
        } else {
            Some(ServingStatus::NotServing)
        }
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let Some(status) = self.status(&request.into_inner().service) else {
            return Err(Status::not_found("unknown service"));
        };
        Ok(Response::new(HealthCheckResponse {
            status: status as i32,
        }))
    }
}

/// Interval between checks of the writer lock.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The health of one manager. Clones share it.
#[derive(Clone)]
pub(crate) struct Liveness {
    raft: Handle,
    /// Set while the writer lock is stuck.
    writer_failure: Arc<Mutex<Option<UnhealthyPart>>>,
    /// The leader service whose failure ended the last leadership term. Set during the backoff.
    service_failure: Arc<Mutex<Option<UnhealthyPart>>>,
}

impl Liveness {
    /// Starts watching the writer lock.
    pub(crate) fn start(raft: Handle, store: Store, tasks: &mut TaskSet) -> Liveness {
        let liveness = Liveness {
            raft,
            writer_failure: Arc::default(),
            service_failure: Arc::default(),
        };
        tasks.spawn_abortable("liveness", liveness.clone().watch_writer_lock(store));
        liveness
    }

    /// Returns the components that are currently unhealthy.
    pub(crate) fn unhealthy(&self) -> Vec<UnhealthyPart> {
        let apply = self.raft.status().wedged.then(|| UnhealthyPart {
            name: "apply".to_owned(),
            reason:
                "committed entries are not being applied: the disk or the object store is stalled"
                    .to_owned(),
        });
        let writer = self.writer_failure.lock().clone();
        let service = self.service_failure.lock().clone();
        [apply, writer, service].into_iter().flatten().collect()
    }

    /// Records or clears a leader service failure.
    pub(crate) fn set_service_failure(&self, failure: Option<UnhealthyPart>) {
        *self.service_failure.lock() = failure;
    }

    async fn watch_writer_lock(self, store: Store) {
        let threshold = wedge_timeout();
        let mut last_transfer: Option<Instant> = None;
        loop {
            sleep_aligned(POLL_INTERVAL.min(threshold)).await;

            let lock_free = store.wait_for_writer_unlocked();
            tokio::pin!(lock_free);
            let mut applied = store.applied();
            while timeout(threshold, &mut lock_free).await.is_err() {
                // Entries are still being applied, so the lock is contended, not stuck.
                if store.applied() != applied {
                    applied = store.applied();
                    continue;
                }

                self.report_stuck_writer();
                if last_transfer.is_none_or(|at| at.elapsed() >= TRANSFER_BACKOFF) {
                    last_transfer = Some(Instant::now());
                    self.step_down().await;
                }
            }

            if self.writer_failure.lock().take().is_some() {
                tracing::info!("store writer lock released");
            }
        }
    }

    fn report_stuck_writer(&self) {
        let failure = UnhealthyPart {
            name: "store".to_owned(),
            reason: "a stuck transaction holds the writer lock".to_owned(),
        };
        let previous = self.writer_failure.lock().replace(failure);
        if previous.is_none() {
            tracing::error!(
                "a stuck transaction holds the writer lock and blocks all writes; restart \
                 this manager"
            );
        }
    }

    async fn step_down(&self) {
        let is_leader = self.raft.leadership().borrow().term().is_some();
        if is_leader
            && !self.raft.is_sole_voter()
            && let Err(error) = self.raft.transfer_leadership().await
        {
            tracing::warn!(%error, "failed to transfer leadership");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn check(health: &HealthService, service: &str) -> Result<ServingStatus, Status> {
        let request = HealthCheckRequest {
            service: service.into(),
        };
        let response = health.check(Request::new(request)).await?;
        Ok(response.into_inner().status())
    }

    #[tokio::test]
    async fn reports_registered_services() {
        let health = HealthService::default();
        health.set_serving(RAFT, false);
        assert_eq!(check(&health, "").await.unwrap(), ServingStatus::Serving);
        assert_eq!(
            check(&health, RAFT).await.unwrap(),
            ServingStatus::NotServing
        );
        health.clone().set_serving(RAFT, true);
        assert_eq!(check(&health, RAFT).await.unwrap(), ServingStatus::Serving);
        let unknown = check(&health, CONTROL_API).await.unwrap_err();
        assert_eq!(unknown.code(), tonic::Code::NotFound);
        assert_eq!(unknown.message(), "unknown service");
    }
}
