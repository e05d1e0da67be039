//! Root rotation, both step by step and with real clients.

use std::time::SystemTime;

use super::joining::ListeningCa;
use super::*;
use crate::api::types::{NodeDescription, NodeTlsInfo, RootRotation};
use crate::identity::enroll::join;
use crate::identity::enroll::renewal::Renewer;
use crate::identity::tls::connect::{Address, TransportSecurity, connect};
use crate::identity::{JoinToken, RootCa};
use crate::services::leader::reconcile::{Now, Reconciler};
use crate::services::rpc::ca::change::plan_root_change;
use crate::services::rpc::ca::progress::Progress;
use crate::services::rpc::ca::rotation::RotationLoop;
use crate::services::server::bind_remote;
use crate::storage::{By, Subscription};

/// A manually stepped rotation reconciler.
pub(super) struct RotationStepper<'a> {
    fixture: &'a CaFixture,
    reconciler: RotationLoop,
    events: Subscription,
}

impl<'a> RotationStepper<'a> {
    /// Creates a reconciler whose interval is so long that it runs only one batch per target root.
    pub(super) fn new(fixture: &'a CaFixture) -> RotationStepper<'a> {
        RotationStepper::with_clock(fixture, Clock::system())
    }

    fn with_clock(fixture: &'a CaFixture, clock: Clock) -> RotationStepper<'a> {
        let interval = Duration::from_secs(100 * 3600);
        let mut reconciler = RotationLoop::new(fixture.cluster.id.clone(), clock, interval);
        let store = fixture.store.store();
        let interests = reconciler.interests();
        let (loaded, events) =
            store.view_and_watch(&interests, |view| reconciler.load(view, Now::system()));
        loaded.unwrap();
        RotationStepper {
            fixture,
            reconciler,
            events,
        }
    }

    /// Delivers pending events and performs due work. Returns whether any work was performed.
    pub(super) async fn step(&mut self) -> bool {
        while let Some(batch) = self.events.try_recv().unwrap() {
            self.reconciler.observe(&batch, Now::system());
        }
        let deadline = self.reconciler.next_due();
        if deadline.is_none_or(|deadline| deadline > tokio::time::Instant::now()) {
            return false;
        }
        let Some(work) = self.reconciler.plan(Now::system()) else {
            return false;
        };
        let store = self.fixture.store.store();
        RotationLoop::perform(store, work).await.unwrap();
        true
    }
}

impl CaFixture {
    pub(super) fn stored_root(&self) -> StoredRoot {
        let id = &self.cluster.id;
        let cluster = self.store.view(|view| view.get::<Cluster>(id));
        cluster.unwrap().unwrap().root_ca.clone().unwrap()
    }

    /// Starts a rotation to a new root, as `UpdateCluster` does.
    pub(super) async fn start_rotation(&self) -> RootRotation {
        let id = &self.cluster.id;
        let cluster = self.store.view(|view| view.get::<Cluster>(id));
        let cluster = cluster.unwrap().unwrap();
        let config = CaConfig {
            force_rotate: self.stored_root().last_forced_rotation + 1,
            ..Default::default()
        };
        let root = plan_root_change(&cluster, &config, &self.manager.security).await;
        let root = root.unwrap().unwrap();
        let next = root.root_rotation.clone().unwrap();
        self.change_cluster(|cluster| cluster.root_ca = Some(root))
            .await;
        next
    }

    /// Counts the nodes whose certificate is in `state`.
    fn count_certificates(&self, state: State) -> usize {
        let nodes = self.store.view(|view| view.find::<Node>(By::All)).unwrap();
        let in_state = |node: &&Arc<Node>| certificate_state(node) == state;
        nodes.iter().filter(in_state).count()
    }

    /// Reports `root` as the issuer of the node's certificate, and sets its state to `Issued`.
    async fn report_issuer(&self, node_id: &str, root: &[u8]) {
        let root = X509::parse_bundle(root).unwrap().swap_remove(0);
        let info = NodeTlsInfo {
            cert_issuer_subject: root.subject,
            cert_issuer_public_key: root.public_key_info,
            ..Default::default()
        };
        self.report_tls_info(node_id, info).await;
    }

    async fn report_tls_info(&self, node_id: &str, info: NodeTlsInfo) {
        let change = |node: &mut Node| {
            node.description = Some(NodeDescription {
                tls_info: Some(info),
                ..Default::default()
            });
            node.certificate.get_or_insert_default().status = issuance_status(State::Issued);
        };
        self.change_node(node_id, change).await;
    }
}

fn certificate_state(node: &Node) -> State {
    let certificate = node.certificate.clone().unwrap_or_default();
    certificate.status.unwrap_or_default().state()
}

/// Stores the 63 nodes `node00` to `node62`, and returns their IDs. The first three are busy: they
/// already await a certificate. The others make two batches of 30.
async fn create_many_nodes(fixture: &CaFixture) -> Vec<String> {
    let ids: Vec<String> = (0..63).map(|number| format!("node{number:02}")).collect();
    for (number, id) in ids.iter().enumerate() {
        let busy = [State::Renew, State::Pending, State::Rotate];
        let state = busy.get(number).copied().unwrap_or(State::Issued);
        let node = Node {
            id: id.clone(),
            certificate: Some(crate::api::types::Certificate {
                status: issuance_status(state),
                ..Default::default()
            }),
            ..Default::default()
        };
        fixture.store.update(|tx| tx.create(node)).await.unwrap();
    }
    ids
}

/// A root rotation asks nodes to renew by setting their certificate's state to `Rotate`. It asks
/// only 30 at a time.
#[tokio::test]
async fn renews_thirty_nodes_per_batch() {
    // Store node00 to node62. The first three are busy: their certificates are already in the
    // states `Renew`, `Pending` and `Rotate`. No loop runs in the background.
    let fixture = CaFixture::stopped().await;
    let ids = create_many_nodes(&fixture).await;
    let busy_nodes: Vec<_> = ids[..3].iter().map(|id| fixture.node(id)).collect();

    // A rotation begins with one batch. `step` returns whether it had work to do.
    let mut stepper = RotationStepper::new(&fixture);
    assert!(!stepper.step().await, "there is no rotation");
    let first = fixture.start_rotation().await;
    assert!(stepper.step().await);
    assert!(!stepper.step().await, "one batch per interval");

    // node02 was in `Rotate` from the start; the batch adds node03 to node32.
    assert_eq!(fixture.count_certificates(State::Rotate), 1 + 30);
    for (id, before) in ids.iter().zip(&busy_nodes) {
        assert_eq!(fixture.node(id), *before, "busy nodes are untouched");
    }

    // node00 to node30 finish rotating: they report a certificate from the new root, and return to
    // `Issued`. A rotation to yet another root makes them renew again, and its first batch does not
    // wait for the interval.
    for id in &ids[..31] {
        fixture.report_issuer(id, &first.ca_cert).await;
    }
    fixture.start_rotation().await;
    assert!(stepper.step().await);

    // The new batch is node00 to node29. node31 and node32 are still in `Rotate` from the first.
    assert_eq!(fixture.count_certificates(State::Rotate), 2 + 30);
    let states = ids[..30]
        .iter()
        .map(|id| certificate_state(&fixture.node(id)));
    assert!(states.into_iter().all(|state| state == State::Rotate));
}

#[tokio::test]
async fn rotation_ends_when_its_last_pending_node_is_removed() {
    // A second rotation replaces the first, and asks its first batch of nodes to renew.
    let fixture = CaFixture::stopped().await;
    let ids = create_many_nodes(&fixture).await;
    let mut stepper = RotationStepper::new(&fixture);
    let first = fixture.start_rotation().await;
    fixture.report_issuer(&ids[0], &first.ca_cert).await;
    let second = fixture.start_rotation().await;
    assert!(stepper.step().await);

    // All nodes but node00 rotate. That node has been asked, so there is nothing left to do.
    for id in &ids[1..] {
        fixture.report_issuer(id, &second.ca_cert).await;
    }
    assert!(!stepper.step().await);

    // A new leader also just waits for node00.
    let mut stepper = RotationStepper::new(&fixture);
    assert!(!stepper.step().await, "renewal already requested");
    assert_eq!(certificate_state(&fixture.node(&ids[0])), State::Rotate);
    assert!(fixture.stored_root().root_rotation.is_some());
    let (cluster, nodes) = cluster_and_nodes(&fixture);
    let progress = Progress::of(&cluster, &nodes).unwrap();
    assert_eq!(progress.nodes, ids.len());
    assert_eq!(progress.rotated(), ids.len() - 1);
    assert_eq!(progress.pending[0].node_id, ids[0]);

    // Removing that node completes the rotation at once, and the second root becomes the cluster's.
    let last = ids[0].clone();
    fixture
        .store
        .update(move |tx| tx.delete::<Node>(&last))
        .await
        .unwrap();
    assert!(stepper.step().await);
    let root = fixture.stored_root();
    assert_eq!(
        (&root.ca_cert, &root.ca_key),
        (&second.ca_cert, &second.ca_key)
    );
    assert_eq!(root.root_rotation, None);
    assert_eq!(root.last_forced_rotation, 2, "two rotations were started");
    assert!(!stepper.step().await);
}

#[tokio::test]
async fn warns_before_root_expires() {
    let fixture = CaFixture::stopped().await;
    let at = |days: i64| Clock::with_offset(days * 24 * 3600);
    // A generated root is valid for 7,300 days. On day 7,220 just under 80 are left, which is
    // rounded down. With 100 days left there is no warning yet.
    for (days, days_left) in [(0, None), (7200, None), (7220, Some(79)), (7310, Some(-10))] {
        let stepper = RotationStepper::with_clock(&fixture, at(days));
        assert_eq!(
            stepper.reconciler.days_left_if_expiring(),
            days_left,
            "day {days}"
        );
    }
    fixture.start_rotation().await;
    let stepper = RotationStepper::with_clock(&fixture, at(7220));
    assert_eq!(
        stepper.reconciler.days_left_if_expiring(),
        None,
        "rotation in progress"
    );
}

fn cluster_and_nodes(fixture: &CaFixture) -> (Cluster, Vec<Node>) {
    let read = fixture.store.view(|view| {
        let cluster = view.get::<Cluster>(&fixture.cluster.id)?;
        Ok::<_, StoreError>((cluster, view.find::<Node>(By::All)?))
    });
    let (cluster, nodes) = read.unwrap();
    let nodes = nodes.iter().map(|node| Node::clone(node)).collect();
    (Cluster::clone(&cluster.unwrap()), nodes)
}

/// The progress of a root rotation tells the operator why each node has no new certificate yet.
#[tokio::test]
async fn progress_explains_pending_nodes() {
    use crate::api::types::{NodeStatus, node_status::State as Status};
    let fixture = CaFixture::stopped().await;

    // A node that has registered describes itself. Only an old Engine omits its TLS information.
    let old_engine = || Some(NodeDescription::default());
    let registered = || {
        Some(NodeDescription {
            tls_info: Some(NodeTlsInfo::default()),
            ..Default::default()
        })
    };

    // Store one node for each reason in `expected` below. The columns are the node's ID, its
    // description, its status, and the state of its certificate.
    for (id, description, status, certificate) in [
        ("a", None, Status::Unknown, State::Issued),
        ("b", registered(), Status::Down, State::Rotate),
        ("c", old_engine(), Status::Ready, State::Rotate),
        ("d", registered(), Status::Ready, State::Rotate),
        ("e", registered(), Status::Ready, State::Renew),
        ("f", registered(), Status::Ready, State::Issued),
    ] {
        let node = Node {
            id: id.into(),
            description,
            status: Some(NodeStatus {
                state: status as i32,
                ..Default::default()
            }),
            certificate: Some(crate::api::types::Certificate {
                status: issuance_status(certificate),
                ..Default::default()
            }),
            ..Default::default()
        };
        fixture.store.update(|tx| tx.create(node)).await.unwrap();
    }

    // There is no progress to report without a rotation.
    let (cluster, nodes) = cluster_and_nodes(&fixture);
    assert_eq!(Progress::of(&cluster, &nodes), None);

    // During a rotation, each node is listed with what holds it up.
    fixture.start_rotation().await;
    let (cluster, nodes) = cluster_and_nodes(&fixture);
    let pending = Progress::of(&cluster, &nodes).unwrap().pending;
    let expected = [
        ("a", "has never registered"),
        ("b", "is DOWN; start it, or remove it"),
        ("c", "its engine is too old"),
        ("d", "was asked to renew"),
        ("e", "is waiting for its certificate"),
        ("f", "is queued for renewal"),
    ];
    for (node, (id, reason)) in pending.iter().zip(expected) {
        assert_eq!(node.node_id, id);
        assert!(node.reason.contains(reason), "{id}: {}", node.reason);
    }
    assert_eq!(pending.len(), expected.len());
}

/// A node with a certificate from the CA under test.
struct JoinedNode {
    security: Arc<SecurityConfig>,
    dir: tempfile::TempDir,
}

impl JoinedNode {
    async fn join(server: &ListeningCa, token: &str) -> JoinedNode {
        let dir = tempfile::tempdir().unwrap();
        JoinedNode {
            security: server.join(dir.path(), token).await.unwrap(),
            dir,
        }
    }

    /// Registers the CA's own manager as a node.
    async fn register_ca_manager(fixture: &CaFixture) -> JoinedNode {
        let security = fixture.manager.security.clone();
        let node = Node {
            id: security.current().node_id().to_owned(),
            role: NodeRole::Manager as i32,
            ..Default::default()
        };
        fixture.store.update(|tx| tx.create(node)).await.unwrap();
        JoinedNode {
            security,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    /// Renews until the new root has issued the certificate, then verifies it under both roots.
    async fn renew_under_new_root(&self, server: &ListeningCa, roots: [&Vec<u8>; 2]) {
        // The signer reloads asynchronously, so the first renewals may still use the old root.
        // A chain from the new root has a second certificate: the cross-signed intermediate.
        let reissued = async {
            while X509::parse_bundle(&self.chain()).unwrap().len() < 2 {
                self.renew(server).await.unwrap();
            }
        };
        tokio::time::timeout(TIMEOUT, reissued).await.unwrap();
        let now = SystemTime::now();
        for root in roots {
            let root = RootCa::from_roots(root, now).unwrap();
            root.verify(&self.chain(), now).unwrap();
        }
    }

    /// Renews the certificate and records its issuer in the node, as a dispatcher session would.
    async fn renew(&self, server: &ListeningCa) -> Result<(), String> {
        let managers = Arc::new(Address::tcp(&server.address));
        let renewer = Renewer::new(self.security.clone(), managers);
        let mut outcome = renewer.status();
        let cancel = CancellationToken::new();
        renewer.trigger().request();
        let running = tokio::spawn(renewer.run(cancel.clone()));
        let attempt = outcome.wait_for(|outcome| outcome.renewed + u64::from(outcome.failures) > 0);
        let attempt = tokio::time::timeout(TIMEOUT * 3, attempt).await.unwrap();
        let error = attempt.unwrap().error.clone();
        cancel.cancel();
        running.await.unwrap();
        if let Some(error) = error {
            return Err(error.to_string());
        }
        let credentials = self.security.current();
        let fixture = &server.fixture;
        fixture
            .report_tls_info(credentials.node_id(), credentials.tls_info())
            .await;
        Ok(())
    }

    fn chain(&self) -> Vec<u8> {
        self.security.key_file().read().unwrap().certificate_pem
    }

    fn root_file(&self) -> Vec<u8> {
        std::fs::read(self.dir.path().join("certificates/swarm-root-ca.crt")).unwrap()
    }
}

async fn served_root(server: &ListeningCa) -> Vec<u8> {
    let request = Request::new(Default::default());
    let response = server.fixture.service.get_root_ca_certificate(request);
    response.await.unwrap().into_inner().certificate
}

/// Completes the rotation in progress, by renewing the certificates of `nodes` and then that of the
/// CA's own manager. `roots` are the old root and the new one.
async fn finish_rotation(server: &ListeningCa, nodes: &[&JoinedNode], roots: [&Vec<u8>; 2]) {
    let ca_manager = JoinedNode::register_ca_manager(&server.fixture).await;
    for node in nodes {
        node.renew_under_new_root(server, roots).await;
    }

    // Only the CA's own manager still has to be asked.
    let mut stepper = RotationStepper::new(&server.fixture);
    assert!(stepper.step().await);
    assert_eq!(server.fixture.count_certificates(State::Rotate), 1);
    ca_manager.renew_under_new_root(server, roots).await;
    assert!(stepper.step().await);
}

/// Waits until the CA signs with the new root alone. It reloads its signer some time after the end
/// of a rotation, and from then on appends no cross-signed intermediate to a certificate.
async fn wait_for_new_signer(fixture: &CaFixture, manager: &JoinedNode) {
    let signer_reloaded = async {
        let csr = new_csr();
        loop {
            let caller = node_caller(manager.security.current().node_id(), NodeRole::Manager);
            let id = fixture.issue(caller, &csr, "").await.unwrap().node_id;
            let response = fixture.status(&id).await.unwrap();
            let bundle = response.certificate.unwrap().certificate;
            if X509::parse_bundle(&bundle).unwrap().len() == 1 {
                return;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, signer_reloaded)
        .await
        .unwrap();
}

#[tokio::test]
async fn served_root_and_join_tokens_change_only_when_a_rotation_ends() {
    let server = ListeningCa::new().await;
    let fixture = &server.fixture;

    // The start of a rotation changes neither the served root nor the join tokens.
    let old = fixture.stored_root();
    let next = fixture.start_rotation().await;
    let during = fixture.stored_root();
    assert_eq!(during.join_tokens, old.join_tokens);
    assert_eq!(served_root(&server).await, old.ca_cert);

    // Its end replaces both.
    finish_rotation(&server, &[], [&old.ca_cert, &next.ca_cert]).await;
    let new = fixture.stored_root();
    assert_eq!(served_root(&server).await, next.ca_cert);
    let (old_tokens, tokens) = (old.join_tokens.unwrap(), new.join_tokens.unwrap());
    assert!(tokens.worker != old_tokens.worker && tokens.manager != old_tokens.manager);

    // A token has the digest of the root, by which a joining node recognizes the cluster.
    let digest = crate::identity::pki::cert::sha256(&next.ca_cert);
    assert_eq!(JoinToken::parse(&tokens.worker).unwrap().digest, digest);
}

/// A node that has not learned of the end of a rotation still trusts only the old root. It must
/// keep its connections, accept its peers, and be able to catch up.
#[tokio::test]
async fn nodes_that_miss_end_of_rotation_keep_access() {
    // A worker and a manager join, and a rotation begins.
    let server = ListeningCa::new().await;
    let fixture = &server.fixture;
    let worker = JoinedNode::join(&server, &server.worker_token).await;
    let manager = JoinedNode::join(&server, &server.manager_token).await;
    let old = fixture.stored_root();
    let next = fixture.start_rotation().await;

    // The worker opens a connection, which must survive the rotation.
    let address = Address::tcp(&server.address);
    let client = connect(&address, TransportSecurity::node(&worker.security));
    let mut client = crate::api::types::ca_client::CaClient::new(client.await.unwrap());

    // Both nodes renew during the rotation, and get chains with the cross-signed intermediate. The
    // rotation then ends, but neither node is given the new root. Wait until the CA signs without
    // the intermediate, which the helper probes with requests in the manager's name.
    finish_rotation(&server, &[&worker, &manager], [&old.ca_cert, &next.ca_cert]).await;
    wait_for_new_signer(fixture, &manager).await;

    // Neither node can verify its next certificate. The worker's renewal reacts by fetching the new
    // root, and so succeeds. Its chain is then a single certificate, without the intermediate.
    worker.renew(&server).await.unwrap();
    assert_eq!(worker.root_file(), next.ca_cert);
    assert_eq!(X509::parse_bundle(&worker.chain()).unwrap().len(), 1);

    // The manager cannot renew yet, because it learns the root only through raft.
    let error = manager.renew(&server).await.unwrap_err();
    assert!(error.contains("unknown authority"), "{error}");
    assert_eq!(manager.root_file(), old.ca_cert);

    // Serve the CA with the manager's stale TLS credentials. They have only the old root, and the
    // worker no longer sends the intermediate. The manager still accepts the worker, because it
    // trusts the intermediate in its own chain.
    let listener = bind_remote("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let stale_manager = Address::tcp(&listener.local_addr().unwrap().to_string());
    let stop = CancellationToken::new();
    fixture.listen_as(&manager.security, listener, stop.clone());
    connect(&stale_manager, TransportSecurity::node(&worker.security))
        .await
        .unwrap();

    // A call succeeds too. It returns the new root, because only the TLS credentials are stale: the
    // answer comes from the fixture's store, in which the rotation has ended.
    let trusted = join::fetch_current_root(&stale_manager, &worker.security)
        .await
        .unwrap();
    assert_eq!(trusted.roots_pem(), next.ca_cert);

    // After learning the new root, the manager renews. It keeps the cross-signed intermediate in
    // its chain, so a node that has only the old root can still verify it.
    let new_root = RootCa::from_roots(&next.ca_cert, SystemTime::now()).unwrap();
    manager.security.replace_root(new_root).unwrap();
    manager.renew(&server).await.unwrap();
    let old_root = RootCa::from_roots(&old.ca_cert, SystemTime::now()).unwrap();
    old_root
        .verify(&manager.chain(), SystemTime::now())
        .unwrap();
    stop.cancel();

    // The original connection still works.
    client
        .get_root_ca_certificate(Request::new(Default::default()))
        .await
        .unwrap();
}

#[tokio::test]
async fn old_certificates_are_rejected_after_rotation() {
    let server = ListeningCa::new().await;
    let fixture = &server.fixture;
    let outdated = JoinedNode::join(&server, &server.worker_token).await;
    let ca_manager = &fixture.manager.security;
    let next = fixture.start_rotation().await;
    let signer = crate::identity::RootCaParts {
        roots: &next.ca_cert,
        signing: Some((&next.ca_cert, &next.ca_key)),
        ..Default::default()
    };
    let new_root = RootCa::new(signer, SystemTime::now()).unwrap();
    assert!(
        ca_manager.replace_root(new_root.clone()).is_err(),
        "it would lock itself out"
    );
    let cluster = TestCluster {
        root: new_root.clone(),
        id: fixture.cluster.id.clone(),
    };
    let both = [fixture.cluster.root.roots_pem(), new_root.roots_pem()].concat();
    let both = RootCa::from_roots(&both, SystemTime::now()).unwrap();
    let address = Address::tcp(&server.address);
    let call = |security: Arc<SecurityConfig>| {
        let address = address.clone();
        async move { join::fetch_current_root(&address, &security).await }
    };
    outdated.security.replace_root(both.clone()).unwrap();
    call(outdated.security.clone()).await.unwrap();

    // Root and certificate are swapped while the port stays open.
    ca_manager.replace_root(both).unwrap();
    let cert_and_key = cluster.cert_and_key("manager", Role::Manager);
    ca_manager.replace_certificate(&cert_and_key).unwrap();
    ca_manager.replace_root(new_root.without_signer()).unwrap();
    let error = call(outdated.security.clone()).await;
    assert!(error.is_err());
    let fresh = cluster.node("fresh", Role::Worker);
    call(fresh.security.clone()).await.unwrap();
}
