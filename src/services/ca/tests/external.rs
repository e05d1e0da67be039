//! An authority outside of the cluster signs: a real server, and what becomes of the nodes when it fails.

use super::*;
use crate::api::types::ExternalCa;
use crate::identity::RootCa;
use crate::identity::testutil::authority::{Mood, TestAuthority};
use crate::services::ca::change::decide;
use crate::services::ca::signing::SigningLoop;
use crate::services::leader::reconcile::{Now, Reconciler};

/// A cluster that does not sign yet, and an authority that stands for its root.
async fn outside() -> (Authority, TestAuthority) {
    let authority = Authority::stopped().await;
    let server = TestAuthority::start(&authority.cluster.root).await;
    let listed = ExternalCa {
        url: server.url.clone(),
        ..Default::default()
    };
    let change = |cluster: &mut Cluster| {
        let spec = cluster.spec.get_or_insert_default();
        spec.ca_config.get_or_insert_default().external_cas = vec![listed];
    };
    authority.change_cluster(change).await;
    (authority, server)
}

#[tokio::test]
async fn nodes_are_signed_for_outside() {
    // The cluster's own key is not used while there is an authority outside.
    let (mut authority, server) = outside().await;
    authority.start().await;
    let (node_id, certificate) = authority.join(MANAGER_TOKEN).await;
    assert_eq!(certificate.common_name, node_id);
    assert_eq!(certificate.units, ["swarm-manager"]);
    let requests = server.requests();
    assert_eq!(requests.len(), 1);
    let name = &requests[0]["subject"]["names"][0];
    assert_eq!(name["O"], authority.cluster.id.as_str());

    // What it refuses, and what nobody could sign, fails with the reason.
    let refusal = r#"{"success":false,"result":null,"errors":[{"code":7,"message":"no"}]}"#;
    server.set(Mood::Says(refusal.to_owned()));
    for (csr, text) in [
        (request(), "[7 no]"),
        (b"garbage".to_vec(), "CSR Decode failed"),
    ] {
        let taken = authority.issue(stranger(), &csr, WORKER_TOKEN).await;
        let answer = authority.status(&taken.unwrap().node_id).await.unwrap();
        let status = answer.status.unwrap();
        assert_eq!(status.state(), State::Failed);
        assert!(status.err.contains(text), "{}", status.err);
    }
    assert_eq!(server.requests().len(), 2);
}

// A failure that may pass leaves the request as it is; it is tried again with the next tick.
#[tokio::test]
async fn requests_wait_for_an_authority() {
    let (authority, server) = outside().await;
    for number in 0..20 {
        let id = format!("node{number:02}");
        let node = Node {
            certificate: Some(crate::api::types::Certificate {
                csr: request(),
                cn: id.clone(),
                status: state(State::Renew),
                ..Default::default()
            }),
            id,
            ..Default::default()
        };
        authority.store.update(|tx| tx.create(node)).await.unwrap();
    }
    let shared = authority.service.shared.clone();
    let run = Run::start(shared.clone()).unwrap();
    let mut signing = SigningLoop::new(shared, run.running.clone());
    let store = authority.store.store();
    store
        .view(|view| signing.load(view, Now::system()))
        .unwrap();
    let issued = || {
        let is_issued = |number: &usize| {
            let node = authority.node(&format!("node{number:02}"));
            let status = node.certificate.as_ref().unwrap().status.as_ref().unwrap();
            assert!(matches!(status.state(), State::Renew | State::Issued));
            status.state() == State::Issued
        };
        (0..20).filter(is_issued).collect::<Vec<_>>()
    };

    server.set(Mood::Fails(500));
    let begin = Now::system();
    let work = signing.plan(begin).unwrap();
    let outcome = SigningLoop::perform(store.clone(), work).await.unwrap();
    signing.settle(outcome, begin);
    // Nobody else is tried before the tick: the authority is spared.
    assert_eq!((issued().len(), server.requests().len()), (0, 16));
    assert!(signing.plan(Now::system()).is_none());
    let tick = signing.next_due().unwrap();
    assert_eq!(tick - begin.instant, Duration::from_secs(10));

    server.set(Mood::Signs);
    let later = Now {
        instant: tick,
        ..begin
    };
    let work = signing.plan(later).unwrap();
    let outcome = SigningLoop::perform(store.clone(), work).await.unwrap();
    signing.settle(outcome, later);
    // Those who had no turn come first.
    assert!(issued().ends_with(&[16, 17, 18, 19]));
    let work = signing.plan(later).unwrap();
    SigningLoop::perform(store.clone(), work).await.unwrap();
    assert_eq!(issued().len(), 20);
}

// 02-A30, spec 02 section 12.3: from a key of the cluster's own to one that is elsewhere.
#[tokio::test]
async fn the_root_may_move_outside() {
    let mut authority = Authority::stopped().await;
    let now = Clock::system().now();
    let other = RootCa::generate(now).unwrap();
    let both = [authority.cluster.root.roots_pem(), other.roots_pem()].concat();
    let both = RootCa::trusting(&both, now).unwrap();
    let server = TestAuthority::start_for(&other, &both).await;
    let wanted = CaConfig {
        signing_ca_cert: other.roots_pem().to_vec(),
        external_cas: vec![ExternalCa {
            url: server.url.clone(),
            ca_cert: other.roots_pem().to_vec(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let cluster = authority.cluster_object();
    let root = decide(&cluster, &wanted, &authority._node.security).await;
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
            ..wanted
        });
    };
    authority.change_cluster(change).await;
    authority.start().await;
    // Good under the old root, which vouches for the new one, and under the new one.
    let (node_id, _) = authority.join(WORKER_TOKEN).await;
    assert_eq!(server.requests().len(), 1);
    let chain = authority.node(&node_id).certificate.clone().unwrap();
    other.verify(&chain.certificate, now, false).unwrap();
    assert_eq!(Parsed::parse_bundle(&chain.certificate).unwrap().len(), 2);
}

// A certificate that its node would refuse is not handed on; the node waits until the authority is set right.
#[tokio::test]
async fn unfit_certificates_are_held_back() {
    let (mut authority, server) = outside().await;
    let foreign = TestCluster::new();
    let csr = request();
    let names = crate::identity::pki::issue::NodeNames {
        node_id: "x",
        role: Role::Worker,
        organization: "y",
    };
    let now = Clock::system().now();
    let made = foreign.root.issue(&csr, names, now).unwrap();
    let made = String::from_utf8(made).unwrap();
    let answer = serde_json::json!({"success": true, "result": {"certificate": made}});
    server.set(Mood::Says(answer.to_string()));
    authority.start().await;
    let taken = authority.issue(stranger(), &csr, WORKER_TOKEN).await;
    let node_id = taken.unwrap().node_id;
    let asked = async {
        while server.requests().is_empty() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(SOON, asked).await.unwrap();
    server.set(Mood::Signs);
    let state = authority.node(&node_id).certificate.clone().unwrap().status;
    assert_eq!(state.unwrap().state(), State::Pending);
    // Another life of certificates makes another signer, which tries at once.
    let expiry = |cluster: &mut Cluster| {
        let spec = cluster.spec.get_or_insert_default();
        let config = spec.ca_config.get_or_insert_default();
        config.node_cert_expiry = Some(prost_types::Duration {
            seconds: 7200,
            nanos: 0,
        });
    };
    authority.change_cluster(expiry).await;
    authority.issued(&node_id, &csr).await;
}
