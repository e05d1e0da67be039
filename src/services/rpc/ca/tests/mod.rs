//! Tests of the CA service against a real store.

mod external;
mod joining;
mod pairing;
mod removed;
mod restored_host;
mod rotation;
mod signer;
mod tokens;

use std::net::SocketAddr;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::Code;

use super::*;
use crate::api::roles::Role;
use crate::api::types::node_spec::{Availability, Membership};
use crate::api::types::{
    CaConfig, ClusterSpec, EncryptionConfig, EncryptionKey, IssuanceStatus, JoinTokens, NodeRole,
    NodeSpec, RootCa as StoredRoot,
};
use crate::identity::pki::cert::Certificate as X509;
use crate::identity::pki::issue::signing_request;
use crate::identity::testutil::{TestCluster, TestNode};
use crate::identity::{Clock, PrivateKey};
use crate::storage::testutil::TestStore;

const WORKER_TOKEN: &str = "SWMTKN-1-worker";
const MANAGER_TOKEN: &str = "SWMTKN-1-manager";
/// A generous timeout, for loaded machines.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A CA service with its store, the cluster's root and the credentials of its manager.
struct CaFixture {
    service: CaService,
    cluster: TestCluster,
    store: TestStore,
    manager: TestNode,
    signing_task: Option<SigningTaskHandle>,
}

struct SigningTaskHandle {
    cancel: CancellationToken,
    task: JoinHandle<anyhow::Result<()>>,
}

impl CaFixture {
    /// Creates a fixture with a stored cluster object. Does not start the signing loop.
    async fn stopped() -> CaFixture {
        let cluster = TestCluster::new();
        let node = cluster.node("manager", Role::Manager);
        let store = TestStore::new();
        let service = CaService::new(store.store(), node.security.clone());
        let ca = CaFixture {
            service,
            store,
            manager: node,
            signing_task: None,
            cluster,
        };
        let object = ca.cluster_object();
        ca.store.update(|tx| tx.create(object)).await.unwrap();
        ca
    }

    async fn running() -> CaFixture {
        let mut ca = CaFixture::stopped().await;
        ca.start().await;
        ca
    }

    async fn start(&mut self) {
        let cancel = CancellationToken::new();
        let (loaded, ready) = oneshot::channel();
        let term = Term {
            raft_term: 1,
            store: self.store.store(),
            cluster_id: self.cluster.id.clone(),
            node_id: "manager".into(),
            cancel: cancel.clone(),
        };
        let task = tokio::spawn(
            self.service
                .run(term, Ready(loaded), &mut Default::default()),
        );
        ready.await.unwrap();
        self.signing_task = Some(SigningTaskHandle { cancel, task });
    }

    async fn stop(&mut self) {
        let handle = self.signing_task.take().unwrap();
        handle.cancel.cancel();
        handle.task.await.unwrap().unwrap();
    }

    fn cluster_object(&self) -> Cluster {
        let (certificate, key) = self.cluster.root.signing_pem().unwrap();
        Cluster {
            id: self.cluster.id.clone(),
            spec: Some(ClusterSpec {
                annotations: Some(crate::api::types::Annotations {
                    name: "default".into(),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            root_ca: Some(StoredRoot {
                ca_cert: certificate.to_vec(),
                ca_key: key.to_vec(),
                ca_cert_hash: self.cluster.root.digest_text(),
                join_tokens: Some(JoinTokens {
                    worker: WORKER_TOKEN.into(),
                    manager: MANAGER_TOKEN.into(),
                }),
                ..Default::default()
            }),
            vxlanudp_port: 4789,
            ..Default::default()
        }
    }

    async fn change_cluster(&self, change: impl FnOnce(&mut Cluster) + Send) {
        let id = self.cluster.id.clone();
        let update = self.store.update(move |tx| {
            let mut cluster = Cluster::clone(&*tx.get::<Cluster>(&id)?.unwrap());
            change(&mut cluster);
            tx.update(cluster).map(drop)
        });
        update.await.unwrap();
    }

    async fn change_node(&self, node_id: &str, change: impl FnOnce(&mut Node) + Send) {
        let id = node_id.to_owned();
        let update = self.store.update(move |tx| {
            let mut node = Node::clone(&*tx.get::<Node>(&id)?.unwrap());
            change(&mut node);
            tx.update(node).map(drop)
        });
        update.await.unwrap();
    }

    /// Requests a certificate, with availability `Drain`. Does not wait for it to be signed.
    async fn issue(
        &self,
        caller: Caller,
        csr: &[u8],
        token: &str,
    ) -> Result<IssueNodeCertificateResponse, Status> {
        let mut request = Request::new(IssueNodeCertificateRequest {
            // The CA must ignore the requested role.
            role: NodeRole::Manager as i32,
            csr: csr.to_vec(),
            token: token.to_owned(),
            availability: Availability::Drain as i32,
        });
        request.extensions_mut().insert(caller);
        let response = self.service.issue_node_certificate(request).await?;
        Ok(response.into_inner())
    }

    /// Calls `NodeCertificateStatus`, which blocks while the certificate is pending.
    async fn status(&self, node_id: &str) -> Result<NodeCertificateStatusResponse, Status> {
        let request = Request::new(NodeCertificateStatusRequest {
            node_id: node_id.to_owned(),
        });
        let response = self.service.node_certificate_status(request);
        let response = tokio::time::timeout(TIMEOUT, response)
            .await
            .expect("status call returns in time");
        Ok(response?.into_inner())
    }

    /// Joins a node and returns its ID and certificate.
    async fn join(&self, token: &str) -> (String, X509) {
        let csr = new_csr();
        let node_id = self.issue(anonymous(), &csr, token).await.unwrap().node_id;
        (
            node_id.clone(),
            self.wait_for_certificate(&node_id, &csr).await,
        )
    }

    async fn wait_for_certificate(&self, node_id: &str, csr: &[u8]) -> X509 {
        let response = self.status(node_id).await.unwrap();
        assert_eq!(response.status.unwrap().state(), State::Issued);
        let record = response.certificate.unwrap();
        assert_eq!(record.csr, csr);
        let now = Clock::system().now();
        let verified = self.cluster.root.verify(&record.certificate, now).unwrap();
        verified.leaf().clone()
    }

    fn node(&self, node_id: &str) -> Arc<Node> {
        self.store
            .view(|view| view.get::<Node>(node_id))
            .unwrap()
            .unwrap()
    }
}

fn new_csr() -> Vec<u8> {
    signing_request(&PrivateKey::generate().unwrap()).unwrap()
}

/// Returns a caller without a certificate, such as a joining node.
fn anonymous() -> Caller {
    anonymous_at("192.0.2.1:5000")
}

fn anonymous_at(address: &str) -> Caller {
    Caller {
        node_id: String::new(),
        organization: String::new(),
        role: None,
        remote_addr: Some(address.parse::<SocketAddr>().unwrap()),
        forwarded_by: None,
        local: false,
    }
}

/// Returns a caller that is authenticated as this node.
fn node_caller(node_id: &str, role: NodeRole) -> Caller {
    Caller {
        node_id: node_id.into(),
        role: Some(role),
        ..anonymous()
    }
}

fn issuance_status(state: State) -> Option<IssuanceStatus> {
    Some(IssuanceStatus {
        state: state as i32,
        err: String::new(),
    })
}

#[tokio::test]
async fn token_determines_role() {
    let ca = CaFixture::running().await;
    for (token, role, org_unit) in [
        (WORKER_TOKEN, NodeRole::Worker, "swarm-worker"),
        (MANAGER_TOKEN, NodeRole::Manager, "swarm-manager"),
    ] {
        let (node_id, certificate) = ca.join(token).await;
        assert_eq!(certificate.common_name, node_id);
        assert_eq!(certificate.units, [org_unit]);
        assert_eq!(certificate.organizations.join(","), ca.cluster.id);
        let node = ca.node(&node_id);
        assert_eq!(node.role(), role);
        assert_eq!(node.vxlanudp_port, 4789);
        let spec = node.spec.as_ref().unwrap();
        assert_eq!(spec.desired_role(), role);
        assert_eq!(spec.membership(), Membership::Accepted);
        assert_eq!(spec.availability(), Availability::Drain);
        assert_eq!(node.certificate.as_ref().unwrap().cn, node_id);
    }
}

#[tokio::test]
async fn invalid_requests_are_rejected() {
    let ca = CaFixture::running().await;
    let before = ca.store.len(Table::Node);
    for (csr, token, text) in [
        (Vec::new(), WORKER_TOKEN, "request is missing"),
        (
            new_csr(),
            "",
            "A valid join token is necessary to join this cluster",
        ),
        (
            new_csr(),
            "SWMTKN-1-other",
            "A valid join token is necessary to join this cluster",
        ),
    ] {
        let error = ca.issue(anonymous(), &csr, token).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
        assert!(error.message().contains(text), "{error:?}");
    }
    assert_eq!(ca.store.len(Table::Node), before);
}

#[tokio::test]
async fn renewal_uses_stored_role() {
    let ca = CaFixture::running().await;
    let (node_id, _) = ca.join(WORKER_TOKEN).await;
    let csr = new_csr();
    let caller = node_caller(&node_id, NodeRole::Worker);
    let response = ca.issue(caller.clone(), &csr, "").await.unwrap();
    assert_eq!(response.node_id, node_id);
    assert_eq!(response.node_membership, Membership::Accepted as i32);
    assert_eq!(
        ca.wait_for_certificate(&node_id, &csr).await.units,
        ["swarm-worker"]
    );

    // Only `Node.role` counts: not the desired role, the token or the old certificate's role.
    let request_promotion = |node: &mut Node| {
        node.spec.get_or_insert_default().desired_role = NodeRole::Manager as i32;
    };
    ca.change_node(&node_id, request_promotion).await;
    ca.issue(caller.clone(), &csr, MANAGER_TOKEN).await.unwrap();
    assert_eq!(
        ca.wait_for_certificate(&node_id, &csr).await.units,
        ["swarm-worker"]
    );
    let complete_promotion = |node: &mut Node| node.role = NodeRole::Manager as i32;
    ca.change_node(&node_id, complete_promotion).await;
    ca.issue(caller.clone(), &csr, "").await.unwrap();
    assert_eq!(
        ca.wait_for_certificate(&node_id, &csr).await.units,
        ["swarm-manager"]
    );

    let id = node_id.clone();
    ca.store
        .update(move |tx| tx.delete::<Node>(&id))
        .await
        .unwrap();
    let error = ca.issue(caller, &csr, "").await.unwrap_err();
    assert_eq!(error.code(), Code::NotFound);
    let text = format!("node {node_id} not found when attempting to renew certificate");
    assert_eq!(error.message(), text);
}

#[tokio::test]
async fn malformed_csr_fails_asynchronously() {
    let ca = CaFixture::running().await;
    let accepted = ca
        .issue(anonymous(), b"random garbage", WORKER_TOKEN)
        .await
        .unwrap();
    let response = ca.status(&accepted.node_id).await.unwrap();
    let status = response.status.unwrap();
    assert_eq!(status.state(), State::Failed);
    assert!(status.err.contains("CSR Decode failed"), "{}", status.err);
    assert!(response.certificate.unwrap().certificate.is_empty());
    // The node may retry after a failure.
    let csr = new_csr();
    let caller = node_caller(&accepted.node_id, NodeRole::Worker);
    ca.issue(caller, &csr, "").await.unwrap();
    ca.wait_for_certificate(&accepted.node_id, &csr).await;
}

fn root_mut(cluster: &mut Cluster) -> &mut StoredRoot {
    cluster.root_ca.get_or_insert_default()
}

#[tokio::test]
async fn status_call_waits_for_final_state() {
    let ca = CaFixture::running().await;
    let error = ca.status("").await.unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    let error = ca.status("nobody").await.unwrap_err();
    assert_eq!(error.code(), Code::NotFound);

    // A node that is not accepted stays pending.
    let node = Node {
        id: "waiting".into(),
        certificate: Some(crate::api::types::Certificate {
            csr: new_csr(),
            cn: "waiting".into(),
            status: issuance_status(State::Pending),
            ..Default::default()
        }),
        spec: Some(NodeSpec::default()),
        ..Default::default()
    };
    ca.store.update(|tx| tx.create(node)).await.unwrap();
    let service = ca.service.clone();
    let waiting = tokio::spawn(async move {
        let request = NodeCertificateStatusRequest {
            node_id: "waiting".into(),
        };
        let response = service.node_certificate_status(Request::new(request)).await;
        response.map(|response| (response.into_inner(), std::time::Instant::now()))
    });
    // An unrelated change does not end the wait.
    let unrelated_change = |node: &mut Node| node.vxlanudp_port = 1;
    ca.change_node("waiting", unrelated_change).await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(!waiting.is_finished());
    let accept = |node: &mut Node| {
        node.spec.get_or_insert_default().membership = Membership::Accepted as i32;
    };
    let accepted_at = std::time::Instant::now();
    ca.change_node("waiting", accept).await;
    let response = tokio::time::timeout(TIMEOUT, waiting)
        .await
        .unwrap()
        .unwrap();
    let (response, returned_at) = response.unwrap();
    assert_eq!(response.status.unwrap().state(), State::Issued);
    // The call should return within 100 ms of the change. Allow more on a loaded machine.
    assert!(returned_at - accepted_at < Duration::from_secs(1));

    // ROTATE asks the node to renew. The existing certificate is still returned.
    let before = response.certificate.unwrap().certificate;
    let rotate = |node: &mut Node| {
        node.certificate.get_or_insert_default().status = issuance_status(State::Rotate);
    };
    ca.change_node("waiting", rotate).await;
    let response = ca.status("waiting").await.unwrap();
    assert_eq!(response.status.unwrap().state(), State::Rotate);
    assert_eq!(response.certificate.unwrap().certificate, before);
}

#[tokio::test]
async fn rotated_token_is_rejected_immediately() {
    let ca = CaFixture::running().await;
    let replace = |cluster: &mut Cluster| {
        root_mut(cluster).join_tokens.get_or_insert_default().worker = "SWMTKN-1-new".into();
    };
    ca.change_cluster(replace).await;
    let error = ca
        .issue(anonymous(), &new_csr(), WORKER_TOKEN)
        .await
        .unwrap_err();
    assert_eq!(error.code(), Code::InvalidArgument);
    ca.join("SWMTKN-1-new").await;
    ca.join(MANAGER_TOKEN).await;
}

#[tokio::test]
async fn requests_without_a_token_do_not_count_as_guesses() {
    let ca = CaFixture::running().await;
    let csr = new_csr();
    for _ in 0..=GUESSES_MAX {
        let error = ca.issue(anonymous(), &csr, "").await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
    }
    ca.join(WORKER_TOKEN).await;
}

#[tokio::test]
async fn token_guessing_is_rate_limited() {
    let ca = CaFixture::running().await;
    let csr = new_csr();
    for _ in 0..GUESSES_MAX {
        let error = ca.issue(anonymous(), &csr, "guess").await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidArgument);
    }
    for token in ["guess", WORKER_TOKEN] {
        let error = ca.issue(anonymous(), &csr, token).await.unwrap_err();
        assert_eq!(error.code(), Code::ResourceExhausted);
    }
    let elsewhere = anonymous_at("192.0.2.2:5000");
    ca.issue(elsewhere, &csr, WORKER_TOKEN).await.unwrap();
}

#[tokio::test]
async fn renewals_of_a_worker_are_rate_limited() {
    let (ca, csr) = (CaFixture::running().await, new_csr());
    let admit = async || Caller {
        node_id: ca
            .issue(anonymous(), &new_csr(), WORKER_TOKEN)
            .await
            .unwrap()
            .node_id,
        role: Some(NodeRole::Worker),
        ..Caller::default()
    };
    let (greedy, other) = (admit().await, admit().await);
    for _ in 0..RENEWALS_MAX {
        ca.issue(greedy.clone(), &csr, "").await.unwrap();
    }
    let error = ca.issue(greedy, &csr, "").await.unwrap_err();
    assert_eq!(error.code(), Code::ResourceExhausted);
    ca.issue(other, &csr, "").await.unwrap();
}

#[tokio::test]
async fn unlock_key_is_returned_only_with_autolock() {
    let ca = CaFixture::running().await;
    let key_and_version = || async {
        let response = ca
            .service
            .get_unlock_key(Request::new(Default::default()))
            .await;
        let response = response.unwrap().into_inner();
        (response.unlock_key, response.version.unwrap().index)
    };
    let version = || {
        let id = ca.cluster.id.clone();
        ca.store
            .view(|view| view.get::<Cluster>(&id))
            .unwrap()
            .unwrap()
            .version()
    };
    assert_eq!(key_and_version().await, (Vec::new(), version()));
    let key = |subsystem: &str, key: u8| EncryptionKey {
        subsystem: subsystem.into(),
        key: vec![key; 32],
        ..Default::default()
    };
    let keys = vec![key("other", 1), key("swarm-manager", 2)];
    ca.change_cluster(|cluster| cluster.unlock_keys = keys)
        .await;
    assert_eq!(key_and_version().await, (Vec::new(), version()));
    let lock = |cluster: &mut Cluster| {
        let spec = cluster.spec.get_or_insert_default();
        spec.encryption_config = Some(EncryptionConfig {
            auto_lock_managers: true,
        });
    };
    ca.change_cluster(lock).await;
    assert_eq!(key_and_version().await, (vec![2; 32], version()));
}

#[test]
fn parses_grpc_timeout() {
    for (text, expected) in [
        ("5S", Some(Duration::from_secs(5))),
        ("4999713u", Some(Duration::from_micros(4_999_713))),
        ("250m", Some(Duration::from_millis(250))),
        ("1H", Some(Duration::from_secs(3600))),
        ("2M", Some(Duration::from_secs(120))),
        ("99999999n", Some(Duration::from_nanos(99_999_999))),
        ("", None),
        ("S", None),
        ("-1S", None),
        ("123456789S", None), // gRPC allows at most 8 digits.
        ("1x", None),
        ("1µ", None),
    ] {
        assert_eq!(parse_timeout(text), expected, "{text}");
    }
}
