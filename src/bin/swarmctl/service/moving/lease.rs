//! This command's ownership of the stored move.

use std::convert::Infallible;
use std::time::Duration;

use tonic::transport::Channel;

use crate::errors::{is_transient, retry_transient};
use crate::service::wait::POLL_INTERVAL;
use swarm_manager::api::admin::nodes_client::NodesClient;
use swarm_manager::api::admin::step_move_request::Step;
use swarm_manager::api::admin::{ServiceMove, StepMoveRequest, StepMoveResponse};
use swarm_manager::api::ids::new_id;

/// Time for which a step is repeated, which covers an election and the return of the nodes.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct Lease {
    client: NodesClient<Channel>,
    pub plan: ServiceMove,
}

impl Lease {
    pub fn new(client: NodesClient<Channel>, plan: ServiceMove) -> Lease {
        let owner = new_id();
        let plan = ServiceMove { owner, ..plan };
        Lease { client, plan }
    }

    pub async fn step(&self, step: Step) -> anyhow::Result<StepMoveResponse> {
        let request = StepMoveRequest {
            step: step.into(),
            plan: Some(self.plan.clone()),
        };
        let attempt = async || Ok(self.client.clone().step_move(request.clone()).await?);
        Ok(retry_transient(STEP_TIMEOUT, attempt).await?.into_inner())
    }

    /// Waits until the source has reported the end of all tasks that move.
    pub async fn until_stopped(&self) -> anyhow::Result<()> {
        while self.step(Step::Renew).await?.is_stopping {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Renews the lease until it is lost. The copy goes on while there is no leader.
    pub async fn keep(&self) -> anyhow::Result<Infallible> {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            match self.step(Step::Renew).await {
                Err(error) if !is_transient(&error) => return Err(error),
                _ => {}
            }
        }
    }
}
