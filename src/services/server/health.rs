//! `Health.Check`: is a part of this manager serving?
//!
//! Each listener has its own instance and registers what callers of that listener ask for: `Raft` on the
//! remote port, `ControlAPI` on the control socket. A joining member and a voter ask
//! before they rely on a manager, so the answer never waits for anything.
//!
//! Whether the parts of this manager make progress, for everybody who asks for its health.
//!
//! Some can hang while the heartbeats go on, so that nobody would depose a leader that does nothing any more. The
//! applier is watched by the raft thread, which gives leadership away; the writer lock of the store, which one
//! transaction holds at a time, is watched here. A leader service that could not go on is told as well, until the
//! next term may begin.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use crate::api::types::health_check_response::ServingStatus;
use crate::api::types::health_server::{Health, HealthServer};
use crate::api::types::{HealthCheckRequest, HealthCheckResponse};
use crate::raft::{HAND_OVER_PAUSE, Handle, wedged_after};
use crate::storage::Store;

/// The name that other managers ask for.
pub const RAFT: &str = crate::raft::HEALTH_SERVICE;
/// The name that users of the control socket ask for.
pub const CONTROL_API: &str = "ControlAPI";

/// The health of the services of one listener. Clones share it.
#[derive(Clone, Default)]
pub struct HealthService {
    services: Arc<RwLock<BTreeMap<&'static str, ServingStatus>>>,
    /// Nothing of a manager serves while a part of it hangs.
    liveness: Option<Liveness>,
}

impl HealthService {
    /// The services of a manager, which serve for as long as it is healthy.
    pub fn of(liveness: Liveness) -> HealthService {
        HealthService {
            services: Arc::default(),
            liveness: Some(liveness),
        }
    }

    /// Registers a service, or changes whether it serves.
    pub fn set_serving(&self, service: &'static str, serving: bool) {
        let status = match serving {
            true => ServingStatus::Serving,
            false => ServingStatus::NotServing,
        };
        self.services.write().insert(service, status);
    }

    pub fn server(&self) -> HealthServer<HealthService> {
        HealthServer::new(self.clone())
    }

    /// No name asks for the process as a whole, which serves if it answers.
    fn status(&self, service: &str) -> Option<ServingStatus> {
        match service {
            "" => Some(ServingStatus::Serving),
            name => {
                let status = self.services.read().get(name).copied()?;
                Some(match self.hangs() {
                    true => ServingStatus::NotServing,
                    false => status,
                })
            }
        }
    }

    fn hangs(&self) -> bool {
        let liveness = self.liveness.as_ref();
        liveness.is_some_and(|liveness| !liveness.unhealthy().is_empty())
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let status = self.status(&request.into_inner().service);
        let status = status.ok_or_else(|| Status::not_found("unknown service"))?;
        Ok(Response::new(HealthCheckResponse {
            status: status as i32,
        }))
    }
}

/// Time between two looks at the writer lock.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A part that does not do its work, and what is known of the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unhealthy {
    pub part: &'static str,
    pub reason: String,
}

/// The health of one manager. Clones share it.
#[derive(Clone)]
pub struct Liveness {
    member: Handle,
    /// The writer lock, while it is not let go of.
    writer: Arc<Mutex<Option<Unhealthy>>>,
    /// The service that has ended the last term.
    service: Arc<Mutex<Option<Unhealthy>>>,
}

impl Liveness {
    /// Watches until `stop` fires.
    pub fn start(member: Handle, store: Store, stop: CancellationToken) -> Liveness {
        let liveness = Liveness {
            member,
            writer: Arc::default(),
            service: Arc::default(),
        };
        let watching = liveness.clone();
        tokio::spawn(async move { stop.run_until_cancelled(watching.watch(store)).await });
        liveness
    }

    /// The parts that do not do their work; none in a healthy manager.
    pub fn unhealthy(&self) -> Vec<Unhealthy> {
        let apply = self.member.status().wedged.then(|| Unhealthy {
            part: "apply",
            reason: "committed entries are not being applied: the disk or the object store hangs"
                .to_owned(),
        });
        let others = [self.writer.lock().clone(), self.service.lock().clone()];
        apply
            .into_iter()
            .chain(others.into_iter().flatten())
            .collect()
    }

    /// A leader service could not go on, or may be tried again.
    pub fn set_service(&self, failed: Option<Unhealthy>) {
        *self.service.lock() = failed;
    }

    async fn watch(self, store: Store) {
        let threshold = wedged_after();
        let mut handed_over: Option<Instant> = None;
        loop {
            tokio::time::sleep(LOOK_EVERY.min(threshold)).await;
            let free = store.writer_free();
            tokio::pin!(free);
            let mut applied = store.applied();
            while tokio::time::timeout(threshold, &mut free).await.is_err() {
                // Others have had it: there is much to write.
                if store.applied() != applied {
                    applied = store.applied();
                    continue;
                }
                self.tell_writer();
                if handed_over.is_none_or(|at| at.elapsed() >= HAND_OVER_PAUSE) {
                    handed_over = Some(Instant::now());
                    self.hand_over().await;
                }
            }
            if self.writer.lock().take().is_some() {
                tracing::info!("the object store can be written again");
            }
        }
    }

    fn tell_writer(&self) {
        let held = Unhealthy {
            part: "store",
            reason: "a transaction holds the writer lock and does not end".to_owned(),
        };
        let before = self.writer.lock().replace(held);
        if before.is_none() {
            tracing::error!(
                "a transaction holds the writer lock of the object store and does not end: nothing can be written \
                 here. If this manager leads, another one takes over; restart this one"
            );
        }
    }

    async fn hand_over(&self) {
        let leads = self.member.leadership().borrow().term().is_some();
        if leads
            && !self.member.is_sole_voter()
            && let Err(error) = self.member.transfer_leadership().await
        {
            tracing::warn!(%error, "leadership could not be handed over");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn check(health: &HealthService, service: &str) -> Result<i32, Status> {
        let request = HealthCheckRequest {
            service: service.into(),
        };
        let answer = health.check(Request::new(request)).await?;
        Ok(answer.into_inner().status)
    }

    #[tokio::test]
    async fn answers() {
        let health = HealthService::default();
        health.set_serving(RAFT, false);
        assert_eq!(check(&health, "").await.unwrap(), 1);
        assert_eq!(check(&health, RAFT).await.unwrap(), 2);
        health.clone().set_serving(RAFT, true);
        assert_eq!(check(&health, RAFT).await.unwrap(), 1);
        let unknown = check(&health, CONTROL_API).await.unwrap_err();
        assert_eq!(unknown.code(), tonic::Code::NotFound);
        assert_eq!(unknown.message(), "unknown service");
    }
}
