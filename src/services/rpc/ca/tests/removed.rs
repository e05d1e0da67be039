//! Node removal, restoration and forced certificate renewal.

use super::joining::ListeningCa;
use super::tokens::control;
use super::*;
use crate::api::admin::nodes_server::Nodes as _;
use crate::api::admin::{
    ListRemovedNodesRequest, RemovedNode, RenewNodeCertificateRequest, RestoreNodeRequest,
};
use crate::api::types::control_server::Control as _;
use crate::api::types::{RemoveNodeRequest, node_status};
use crate::identity::enroll::join::{self, JoinCredential};
use crate::identity::tls::connect::Address;
use crate::services::rpc::control::ControlService;

async fn list_removed(control: &ControlService) -> Vec<RemovedNode> {
    let request = Request::new(ListRemovedNodesRequest {});
    let listed = control.list_removed_nodes(request).await;
    listed.unwrap().into_inner().nodes
}

async fn remove(control: &ControlService, node_id: &str) {
    let mut request = Request::new(RemoveNodeRequest {
        node_id: node_id.to_owned(),
        force: false,
    });
    request
        .extensions_mut()
        .insert(node_caller("operator", NodeRole::Manager));
    control.remove_node(request).await.unwrap();
}

async fn restore(control: &ControlService, node_id: &str) -> Result<RemovedNode, Status> {
    let node_id = node_id.to_owned();
    let response = control.restore_node(Request::new(RestoreNodeRequest { node_id }));
    Ok(response.await?.into_inner().node.unwrap())
}

/// The removal of a node can be undone, and the node then goes on with its old certificate.
#[tokio::test]
async fn removed_node_is_listed_and_restored() {
    // A worker joins.
    let server = ListeningCa::new().await;
    let fixture = &server.fixture;
    let control = control(fixture);
    let dir = tempfile::tempdir().unwrap();
    let security = server.join(dir.path(), &server.worker_token).await.unwrap();
    let credentials = security.current();
    let id = credentials.node_id().to_owned();

    // Asks for a new certificate with the current one, as the worker would.
    let renew = || async {
        let managers = Address::tcp(&server.address);
        let (root, credential) = (
            credentials.root().clone(),
            JoinCredential::Certificate(security.clone()),
        );
        join::obtain_certificate(&managers, &root, &credential, security.clock()).await
    };

    // Give the node a name and a label. As a member, it can renew its certificate.
    fixture
        .change_node(&id, |node| {
            let spec = node.spec.get_or_insert_default();
            let annotations = spec.annotations.get_or_insert_default();
            annotations.name = "db-1".into();
            annotations.labels.insert("zone".into(), "a".into());
        })
        .await;
    renew().await.unwrap();

    // Once it is removed, the node is listed with its name and the user who has removed it.
    // `remove` calls the API as "operator".
    let before = Clock::system().unix_secs();
    remove(&control, &id).await;
    let listed = list_removed(&control).await;
    let [removed] = listed.as_slice() else {
        panic!("{listed:?}");
    };
    assert_eq!(removed.node_id, id);
    assert_eq!(removed.name, "db-1");
    assert_eq!(removed.removed_by, "operator");

    // The list also has the time of the removal and the expiry of the certificate. Each may be off
    // by a minute in a slow run.
    assert!((before..before + 60).contains(&removed.removed_unix_seconds));
    let (_, valid_until) = credentials.validity();
    let expires = removed.certificate_expires_unix_seconds;
    assert!((expires - valid_until).abs() <= 60, "{removed:?}");

    // A removed node cannot renew. Its certificate no longer counts, so the error asks for a join
    // token.
    let error = renew().await.unwrap_err().to_string();
    assert!(error.contains("join token"), "{error}");

    // A restored node keeps its labels, is down until it connects, and can renew again.
    restore(&control, &id).await.unwrap();
    assert!(list_removed(&control).await.is_empty());
    let node = fixture.node(&id);
    let annotations = node.spec.as_ref().unwrap().annotations.as_ref().unwrap();
    assert_eq!(annotations.labels["zone"], "a");
    assert_eq!(
        node.status.as_ref().unwrap().state(),
        node_status::State::Down
    );
    let renewed = renew().await.unwrap();
    assert_eq!(renewed.role, Role::Worker);

    // It can be restored only once.
    let again = restore(&control, &id).await.unwrap_err();
    assert_eq!(again.code(), Code::NotFound);
}

#[tokio::test]
async fn removed_node_with_an_expired_certificate_cannot_be_restored() {
    // A worker joins. Its first removal is undone, and its second is not.
    let server = ListeningCa::new().await;
    let control = control(&server.fixture);
    let dir = tempfile::tempdir().unwrap();
    let security = server.join(dir.path(), &server.worker_token).await.unwrap();
    let id = security.current().node_id().to_owned();
    remove(&control, &id).await;
    restore(&control, &id).await.unwrap();
    remove(&control, &id).await;

    // Certificates last 90 days. After 100, the restore is refused and the node stays listed.
    let clock = server.fixture.manager.security.clock();
    clock.set_offset(100 * 86_400);
    let error = restore(&control, &id).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition);
    assert!(error.message().contains("expired"), "{error}");
    assert_eq!(list_removed(&control).await.len(), 1);
}

#[tokio::test]
async fn requested_renewal_sets_rotate_and_keeps_the_certificate() {
    let fixture = CaFixture::running().await;
    let control = control(&fixture);
    let (id, _) = fixture.join(WORKER_TOKEN).await;
    let issued = fixture.node(&id).certificate.clone().unwrap();
    let request_renewal = |node_id: &str| {
        let node_id = node_id.to_owned();
        control.renew_node_certificate(Request::new(RenewNodeCertificateRequest { node_id }))
    };
    request_renewal(&id).await.unwrap();
    let updated = fixture.node(&id).certificate.clone().unwrap();
    assert_eq!(updated.status.unwrap().state(), State::Rotate);
    assert_eq!(updated.certificate, issued.certificate);
    let unknown = request_renewal("nobody").await.unwrap_err();
    assert_eq!(unknown.code(), Code::NotFound);
}
