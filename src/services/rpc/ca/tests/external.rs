//! Signing through an external CA, including its failures.

use super::*;
use crate::api::types::ExternalCa;
use crate::identity::RootCa;
use crate::identity::testutil::authority::{Behavior, TestAuthority};
use crate::services::leader::reconcile::{Now, Reconciler};
use crate::services::rpc::ca::change::plan_root_change;
use crate::services::rpc::ca::signing::SigningLoop;

/// Creates a stopped CA service and an external CA for its root.
async fn with_external_ca() -> (CaFixture, TestAuthority) {
    let fixture = CaFixture::stopped().await;
    let external = TestAuthority::start(&fixture.cluster.root).await;
    let external_ca = ExternalCa {
        url: external.url.clone(),
        ..Default::default()
    };
    let change = |cluster: &mut Cluster| {
        let spec = cluster.spec.get_or_insert_default();
        spec.ca_config.get_or_insert_default().external_cas = vec![external_ca];
    };
    fixture.change_cluster(change).await;
    (fixture, external)
}

#[tokio::test]
async fn external_ca_signs_node_certificates() {
    // An external CA takes precedence over the cluster's key.
    let (mut fixture, external) = with_external_ca().await;
    fixture.start().await;
    let (node_id, certificate) = fixture.join(MANAGER_TOKEN).await;
    assert_eq!(certificate.common_name, node_id);
    assert_eq!(certificate.units, ["swarm-manager"]);
    let requests = external.requests();
    assert_eq!(requests.len(), 1);
    let name = &requests[0]["subject"]["names"][0];
    assert_eq!(name["O"], fixture.cluster.id.as_str());

    // Rejected and malformed requests fail with the reason.
    let rejection = r#"{"success":false,"result":null,"errors":[{"code":7,"message":"no"}]}"#;
    external.set_behavior(Behavior::Returns(rejection.to_owned()));
    for (csr, text) in [
        (new_csr(), "[7 no]"),
        (b"garbage".to_vec(), "CSR Decode failed"),
    ] {
        let accepted = fixture.issue(anonymous(), &csr, WORKER_TOKEN).await;
        let response = fixture.status(&accepted.unwrap().node_id).await.unwrap();
        let status = response.status.unwrap();
        assert_eq!(status.state(), State::Failed);
        assert!(status.err.contains(text), "{}", status.err);
    }
    assert_eq!(external.requests().len(), 2);
}

/// If an external CA fails for a while, the nodes' requests stay pending and are signed later.
#[tokio::test]
async fn transient_failures_are_retried() {
    // The cluster has its certificates signed by `external`. Its signing loop is not running.
    let (fixture, external) = with_external_ca().await;

    // Twenty nodes ask for a renewal, four more than the 16 that fit into one batch.
    for number in 0..20 {
        let id = format!("node{number:02}");
        let node = Node {
            certificate: Some(crate::api::types::Certificate {
                csr: new_csr(),
                cn: id.clone(),
                status: issuance_status(State::Renew),
                ..Default::default()
            }),
            id,
            ..Default::default()
        };
        fixture.store.update(|tx| tx.create(node)).await.unwrap();
    }

    // Step the signing loop by hand, so that the test controls the time. A step plans a batch,
    // performs it, and settles its outcome. `plan` returns `None` if no request is due.
    let service = fixture.service.clone();
    let guard = SigningGuard::start(service.clone()).unwrap();
    let mut signing = SigningLoop::new(service, guard.term.clone());
    let store = fixture.store.store();
    store
        .view(|view| signing.load(view, Now::system()))
        .unwrap();

    // Lists the nodes that have their certificate. The others must still be waiting, and not have
    // failed.
    let issued_node_numbers = || {
        let is_issued = |number: &usize| {
            let node = fixture.node(&format!("node{number:02}"));
            let status = node.certificate.as_ref().unwrap().status.as_ref().unwrap();
            assert!(matches!(status.state(), State::Renew | State::Issued));
            status.state() == State::Issued
        };
        (0..20).filter(is_issued).collect::<Vec<_>>()
    };

    // The external CA answers the first batch with an HTTP error.
    external.set_behavior(Behavior::Fails(500));
    let start = Now::system();
    let work = signing.plan(start).unwrap();
    let outcome = SigningLoop::perform(store.clone(), work).await.unwrap();
    signing.settle(outcome, start);

    // The CA has seen one batch, and signed nothing. All requests now wait for 10 s, even the four
    // that were not tried, to spare the CA.
    assert_eq!(issued_node_numbers().len(), 0);
    assert_eq!(external.requests().len(), 16);
    assert!(signing.plan(Now::system()).is_none());
    let retry_at = signing.next_due().unwrap();
    assert_eq!(retry_at - start.instant, Duration::from_secs(10));

    // The external CA has recovered by the time of the retry.
    external.set_behavior(Behavior::Signs);
    let later = Now {
        instant: retry_at,
        ..start
    };
    let work = signing.plan(later).unwrap();
    let outcome = SigningLoop::perform(store.clone(), work).await.unwrap();
    signing.settle(outcome, later);

    // The nodes take turns, so this batch has begun with the four that were not tried.
    assert!(issued_node_numbers().ends_with(&[16, 17, 18, 19]));

    // The next batch finishes the rest.
    let work = signing.plan(later).unwrap();
    SigningLoop::perform(store.clone(), work).await.unwrap();
    assert_eq!(issued_node_numbers().len(), 20);
}

#[tokio::test]
async fn root_rotates_to_external_ca() {
    let mut fixture = CaFixture::stopped().await;
    let now = Clock::system().now();
    let new_root = RootCa::generate(now).unwrap();
    let both_roots = [fixture.cluster.root.roots_pem(), new_root.roots_pem()].concat();
    let both_roots = RootCa::from_roots(&both_roots, now).unwrap();
    let external = TestAuthority::start_trusting(&new_root, &both_roots).await;
    let config = CaConfig {
        signing_ca_cert: new_root.roots_pem().to_vec(),
        external_cas: vec![ExternalCa {
            url: external.url.clone(),
            ca_cert: new_root.roots_pem().to_vec(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let cluster = fixture.cluster_object();
    let root = plan_root_change(&cluster, &config, &fixture.manager.security).await;
    let root = root.unwrap().unwrap();
    assert!(root.root_rotation.as_ref().unwrap().ca_key.is_empty());
    let change = |cluster: &mut Cluster| {
        cluster.root_ca = Some(StoredRoot {
            join_tokens: cluster.root_ca.take().unwrap().join_tokens,
            ..root
        });
        let spec = cluster.spec.get_or_insert_default();
        spec.ca_config = Some(CaConfig {
            signing_ca_cert: Vec::new(),
            ..config
        });
    };
    fixture.change_cluster(change).await;
    fixture.start().await;
    // The certificate verifies under both the old root (checked by `join`) and the new one.
    let (node_id, _) = fixture.join(WORKER_TOKEN).await;
    assert_eq!(external.requests().len(), 1);
    let chain = fixture.node(&node_id).certificate.clone().unwrap();
    new_root.verify(&chain.certificate, now).unwrap();
    assert_eq!(X509::parse_bundle(&chain.certificate).unwrap().len(), 2);
}

// The request stays pending until the external CA is fixed.
#[tokio::test]
async fn invalid_external_certificate_is_not_stored() {
    let (mut fixture, external) = with_external_ca().await;
    let foreign = TestCluster::new();
    let csr = new_csr();
    let names = crate::identity::pki::issue::NodeNames {
        node_id: "x",
        role: Role::Worker,
        organization: "y",
    };
    let now = Clock::system().now();
    let certificate = foreign.root.issue(&csr, names, now).unwrap();
    let certificate = String::from_utf8(certificate).unwrap();
    let response = serde_json::json!({"success": true, "result": {"certificate": certificate}});
    external.set_behavior(Behavior::Returns(response.to_string()));
    fixture.start().await;
    let accepted = fixture.issue(anonymous(), &csr, WORKER_TOKEN).await;
    let node_id = accepted.unwrap().node_id;
    let requested = async {
        while external.requests().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, requested).await.unwrap();
    external.set_behavior(Behavior::Signs);
    let state = fixture.node(&node_id).certificate.clone().unwrap().status;
    assert_eq!(state.unwrap().state(), State::Pending);
    // Changing the certificate lifetime reloads the signer, which retries immediately.
    let set_lifetime = |cluster: &mut Cluster| {
        let spec = cluster.spec.get_or_insert_default();
        let config = spec.ca_config.get_or_insert_default();
        config.node_cert_expiry = Some(prost_types::Duration {
            seconds: 7200,
            nanos: 0,
        });
    };
    fixture.change_cluster(set_lifetime).await;
    fixture.wait_for_certificate(&node_id, &csr).await;
}
