//! The refusals of a plan, and the removal of its copy of the cluster.

use std::sync::Arc;

use tonic::{Code, Status};

use super::{Host, in_own_process, stop, wait_until};
use crate::api::admin::plans_client::PlansClient;
use crate::api::admin::{
    PlanAction, PlanLoss, PlanRequest, RestorePhase, plan_action, plan_request,
};
use crate::api::roles::Role;
use crate::identity::testutil::TestCluster;
use crate::identity::tls::connect::control_channel;
use crate::manager::{Manager, PlanOptions};
use crate::plan::runner::{ClusterCopy, PlanError, PlanRunner};
use crate::services::model::restore;
use crate::storage::testutil::TestStore;

/// Requests a plan, and returns its error.
async fn plan_error(host: &Host, kind: Option<plan_action::Kind>) -> Status {
    let action = PlanAction {
        kind,
        show_values: false,
    };
    let step = Some(plan_request::Step::Start(action));
    let mut client = PlansClient::new(control_channel(&host.config().control_socket));
    match client
        .plan(futures::stream::iter([PlanRequest { step }]))
        .await
    {
        Ok(responses) => responses.into_inner().message().await.unwrap_err(),
        Err(status) => status,
    }
}

#[test]
fn no_copy_of_the_cluster_outlasts_a_crash_or_a_failed_plan() {
    in_own_process(async {
        let host = Host::new().await;
        host.write_group(&[]);
        let copy = host.dir.raft().join("plan");
        std::fs::create_dir(&copy).unwrap();

        let mut config = host.config();
        config.plans = Some(PlanOptions {
            engine_socket: None,
            engine_unit: None,
        });
        let manager = Box::pin(Manager::start(config, None)).await.unwrap();
        let leadership = manager.member().leadership();
        wait_until("the manager leads", || leadership.borrow().term().is_some()).await;
        wait_until("the old copy is removed", || !copy.exists()).await;

        // The child process is the test program, which fails to make a plan.
        let loss = || Some(plan_action::Kind::Lose(PlanLoss::default()));
        let error = plan_error(&host, loss()).await;
        assert_eq!(error.code(), Code::Internal, "{error}");
        assert!(!copy.exists());

        assert_eq!(plan_error(&host, None).await.code(), Code::InvalidArgument);

        let pause = manager.store().update(|tx| restore::hold(tx, 1));
        pause.await.unwrap();
        let error = plan_error(&host, loss()).await;
        assert!(error.message().contains(restore::PAUSED), "{error}");
        stop(manager).await;
    });
}

#[tokio::test]
async fn copy_of_a_paused_cluster_is_not_run() {
    let store = TestStore::new();
    let pause = store.update(|tx| restore::set_phase(tx, RestorePhase::Comparing));
    pause.await.unwrap();

    let node = TestCluster::new().node("own", Role::Manager);
    let copy = ClusterCopy {
        store: store.store(),
        security: Arc::clone(&node.security),
        members: Vec::new(),
        host_subnets: Vec::new(),
    };
    assert!(matches!(
        PlanRunner::start(copy).await,
        Err(PlanError::Paused)
    ));
}
