//! Lifecycle, failures and reconfiguration of the signing loop.

use super::*;
use crate::services::leader::reconcile::{Now, Reconciler};
use crate::services::rpc::ca::signing::SigningLoop;

#[tokio::test]
async fn status_call_ends_on_deadline_or_stop() {
    let mut ca = CaFixture::stopped().await;
    // Without a CA key, the request stays pending and status calls block.
    ca.change_cluster(|cluster| root_mut(cluster).ca_key.clear())
        .await;
    ca.start().await;
    let joined = ca
        .issue(anonymous(), &new_csr(), WORKER_TOKEN)
        .await
        .unwrap();
    let call = |timeout: Option<Duration>| {
        let service = ca.service.clone();
        let mut request = Request::new(NodeCertificateStatusRequest {
            node_id: joined.node_id.clone(),
        });
        if let Some(timeout) = timeout {
            request.set_timeout(timeout);
        }
        tokio::spawn(async move { service.node_certificate_status(request).await })
    };
    let error = call(Some(Duration::from_millis(300)))
        .await
        .unwrap()
        .unwrap_err();
    assert_eq!(error.code(), Code::DeadlineExceeded);

    let waiting = call(None);
    let second_waiter = call(None);
    tokio::task::yield_now().await;
    ca.stop().await;
    let error = waiting.await.unwrap().unwrap_err();
    // The status code depends on whether the call started before the stop.
    assert!(
        matches!(error.code(), Code::Cancelled | Code::Aborted),
        "{error:?}"
    );
    assert!(second_waiter.await.unwrap().is_err());
}

#[tokio::test]
async fn requests_are_served_only_while_the_signing_loop_runs() {
    let mut ca = CaFixture::stopped().await;
    let error = ca
        .issue(anonymous(), &new_csr(), WORKER_TOKEN)
        .await
        .unwrap_err();
    assert_eq!(
        (error.code(), error.message()),
        (Code::Aborted, "CA signer is stopped")
    );
    assert_eq!(ca.status("any").await.unwrap_err().code(), Code::Aborted);
    // The root certificate is served even while the signer is stopped.
    let root = ca
        .service
        .get_root_ca_certificate(Request::new(Default::default()))
        .await
        .unwrap();
    assert_eq!(root.into_inner().certificate, ca.cluster.root.roots_pem());

    for _ in 0..2 {
        ca.start().await;
        let second_start = SigningGuard::start(ca.service.clone()).err().unwrap();
        assert_eq!(second_start.to_string(), "CA signer is already running");
        ca.join(WORKER_TOKEN).await;
        ca.stop().await;
    }
}

#[tokio::test]
async fn pending_request_survives_leader_change() {
    let mut ca = CaFixture::running().await;
    let csr = new_csr();
    ca.change_cluster(|cluster| root_mut(cluster).ca_key.clear())
        .await;
    let joined = ca.issue(anonymous(), &csr, WORKER_TOKEN).await.unwrap();
    ca.stop().await;
    assert_eq!(
        ca.node(&joined.node_id)
            .certificate
            .as_ref()
            .unwrap()
            .status,
        issuance_status(State::Pending)
    );
    // The next leader has the key and signs immediately.
    let key = ca.cluster.root.signing_pem().unwrap().1.to_vec();
    ca.change_cluster(|cluster| root_mut(cluster).ca_key = key)
        .await;
    ca.start().await;
    ca.wait_for_certificate(&joined.node_id, &csr).await;
}

#[tokio::test]
async fn pending_request_is_signed_when_key_appears() {
    let mut ca = CaFixture::stopped().await;
    ca.change_cluster(|cluster| root_mut(cluster).ca_key.clear())
        .await;
    ca.start().await;
    let csr = new_csr();
    let joined = ca.issue(anonymous(), &csr, WORKER_TOKEN).await.unwrap();
    let key = ca.cluster.root.signing_pem().unwrap().1.to_vec();
    ca.change_cluster(|cluster| root_mut(cluster).ca_key = key)
        .await;
    ca.wait_for_certificate(&joined.node_id, &csr).await;
}

#[tokio::test]
async fn unusable_root_makes_ca_unavailable() {
    let mut ca = CaFixture::stopped().await;
    ca.change_cluster(|cluster| root_mut(cluster).ca_key = b"garbage".to_vec())
        .await;
    ca.start().await;
    let error = ca
        .issue(anonymous(), &new_csr(), WORKER_TOKEN)
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::Unavailable);
    assert!(
        error.message().contains("malformed private key"),
        "{error:?}"
    );
    let key = ca.cluster.root.signing_pem().unwrap().1.to_vec();
    ca.change_cluster(|cluster| root_mut(cluster).ca_key = key)
        .await;
    let mut result = ca.issue(anonymous(), &new_csr(), WORKER_TOKEN).await;
    while result.is_err() {
        tokio::time::sleep(Duration::from_millis(10)).await;
        result = ca.issue(anonymous(), &new_csr(), WORKER_TOKEN).await;
    }
    // If the key becomes invalid again, the CA keeps signing with the one it has loaded.
    ca.change_cluster(|cluster| root_mut(cluster).ca_key = b"garbage".to_vec())
        .await;
    ca.join(WORKER_TOKEN).await;
}

// The load fails because the clock is wrong. Correcting it causes no event, so a timer must retry.
#[tokio::test]
async fn failed_signer_load_is_retried() {
    let ca = CaFixture::stopped().await;
    let service = ca.service.clone();
    let guard = SigningGuard::start(service.clone()).unwrap();
    let mut signing = SigningLoop::new(service, guard.term.clone());
    let clock = ca.manager.security.clock();
    clock.set_offset(-24 * 3600);
    let start = Now::system();
    let store = ca.store.store();
    store.view(|view| signing.load(view, start)).unwrap();
    let call = || async { ca.issue(anonymous(), &new_csr(), WORKER_TOKEN).await };
    let error = call().await.unwrap_err();
    assert_eq!(error.code(), Code::Unavailable);
    assert!(error.message().contains("not valid before"), "{error:?}");

    clock.set_offset(0);
    assert!(signing.plan(start).is_none());
    call().await.unwrap_err();
    let retry_at = signing.next_due().expect("a retry is scheduled");
    let later = Now {
        instant: retry_at,
        ..start
    };
    assert!(signing.plan(later).is_none());
    call().await.unwrap();
    assert_eq!(signing.next_due(), None);
}

#[tokio::test]
async fn lifetime_change_applies_without_a_restart() {
    let ca = CaFixture::running().await;
    let lifetime_hours = |certificate: X509| {
        // The CA sets `not_before` one hour in the past; subtract that hour.
        (certificate.not_after - certificate.not_before) / 3600 - 1
    };
    assert_eq!(lifetime_hours(ca.join(WORKER_TOKEN).await.1), 2160);
    // A lifetime below the minimum of one hour falls back to the default of 2160 hours.
    for (seconds, expected) in [(7200, 2), (60, 2160)] {
        let change = move |cluster: &mut Cluster| {
            let spec = cluster.spec.get_or_insert_default();
            spec.ca_config = Some(CaConfig {
                node_cert_expiry: Some(prost_types::Duration { seconds, nanos: 0 }),
                ..Default::default()
            });
        };
        ca.change_cluster(change).await;
        // The signer reloads asynchronously.
        let reloaded = async {
            while lifetime_hours(ca.join(WORKER_TOKEN).await.1) != expected {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, reloaded).await.unwrap();
    }
}

#[tokio::test]
async fn signs_more_than_one_batch() {
    let mut ca = CaFixture::stopped().await;
    let csr = new_csr();
    // More than twice `LOCAL_BATCH_MAX`.
    let count = 150;
    for number in 0..count {
        let id = format!("node{number}");
        let node = Node {
            certificate: Some(crate::api::types::Certificate {
                csr: csr.clone(),
                cn: id.clone(),
                status: issuance_status(if number % 2 == 0 {
                    State::Renew
                } else {
                    State::Pending
                }),
                ..Default::default()
            }),
            spec: Some(NodeSpec {
                membership: Membership::Accepted as i32,
                ..Default::default()
            }),
            id,
            ..Default::default()
        };
        ca.store.update(|tx| tx.create(node)).await.unwrap();
    }
    ca.start().await;
    for number in 0..count {
        ca.wait_for_certificate(&format!("node{number}"), &csr)
            .await;
    }
}
