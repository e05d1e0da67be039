//! The admission of a restored host's Engine under its old node ID; see `model::restore::host`.

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use super::*;
use crate::api::admin::nodes_server::Nodes;
use crate::api::admin::{ReplaceEngineRequest, ReplacedKeys, RestorePhase, RestoredNode};
use crate::api::pair;
use crate::identity::tls::connect::Connection;
use crate::services::model::restore;
use crate::services::rpc::control::{ControlOptions, ControlService};
use crate::services::server::old_hosts::OldHosts;
use crate::services::testutil::group::FakeGroup;
use crate::storage::{Source as _, Tx};

/// A paused cluster with one pair.
struct Restored {
    ca: CaFixture,
    manager_id: String,
    engine_id: String,
}

impl Restored {
    async fn new() -> Restored {
        let ca = CaFixture::running().await;
        let (manager_id, _) = ca.join(MANAGER_TOKEN).await;
        let (engine_id, _) = ca.join(WORKER_TOKEN).await;
        let mut manager = Node::clone(&ca.node(&manager_id));
        let mut engine = Node::clone(&ca.node(&engine_id));
        pair::link(&mut manager, &mut engine);
        let record = RestoredNode {
            node_id: engine_id.clone(),
            has_reported: true,
            ..RestoredNode::default()
        };
        let pause = move |tx: &mut Tx| {
            tx.update(manager)?;
            tx.update(engine)?;
            tx.put_record(&record, &record.node_id)?;
            restore::set_phase(tx, RestorePhase::Comparing)
        };
        ca.store.update(pause).await.unwrap();
        Restored {
            ca,
            manager_id,
            engine_id,
        }
    }

    /// Calls `ReplaceEngine` as the pair's manager, through the control socket if `local`.
    async fn token(&self, local: bool) -> Result<String, Code> {
        let security = self.ca.manager.security.clone();
        let options = ControlOptions::default();
        let control =
            ControlService::new(self.ca.store.store(), security, FakeGroup::new(1), options);
        let mut request = Request::new(ReplaceEngineRequest::default());
        let caller = node_caller(&self.manager_id, NodeRole::Manager);
        request.extensions_mut().insert(Caller { local, ..caller });
        match control.replace_engine(request).await {
            Ok(response) => Ok(response.into_inner().token),
            Err(status) => Err(status.code()),
        }
    }

    async fn is_refused(&self, token: &str) -> bool {
        self.ca.issue(anonymous(), &new_csr(), token).await.is_err()
    }

    fn certificate(&self) -> Vec<u8> {
        self.ca
            .node(&self.engine_id)
            .certificate()
            .certificate
            .clone()
    }

    /// Returns whether another host may call as the Engine with the certificate `pem`.
    fn accepts(&self, old_hosts: &OldHosts, pem: &[u8]) -> bool {
        let from: SocketAddr = "192.0.2.9:1".parse().unwrap();
        let chain = [CertificateDer::from_pem_slice(pem).unwrap()];
        let connection = Connection::remote(from, &chain, Default::default()).unwrap();
        let caller = Caller {
            remote_addr: Some(from),
            ..node_caller(&self.engine_id, NodeRole::Worker)
        };
        let checked = self
            .ca
            .store
            .view(|view| old_hosts.check_key(view, &caller, &connection));
        checked.is_ok()
    }
}

#[tokio::test]
async fn old_id_is_kept_if_a_salvage_has_lost_the_record_of_the_manager() {
    let restored = Restored::new().await;
    let ca = &restored.ca;
    let mut manager = Node::clone(&ca.node(&restored.manager_id));
    manager.spec.as_mut().unwrap().annotations = None;
    assert_eq!(pair::engine_id(&manager), None);
    ca.store.update(|tx| tx.update(manager)).await.unwrap();

    let token = restored.token(true).await.unwrap();
    assert_eq!(ca.join(&token).await.0, restored.engine_id);
}

#[tokio::test]
async fn only_the_latest_token_of_the_restored_manager_gives_the_old_id() {
    let restored = Restored::new().await;
    let ca = &restored.ca;
    let id = &restored.engine_id;
    assert_eq!(restored.token(false).await, Err(Code::FailedPrecondition));

    let withdrawn = restored.token(true).await.unwrap();
    let token = restored.token(true).await.unwrap();
    assert!(restored.is_refused(&withdrawn).await);
    assert_ne!(ca.join(WORKER_TOKEN).await.0, *id);
    assert_ne!(ca.join(MANAGER_TOKEN).await.0, *id);
    assert_eq!(ca.join(&token).await.0, *id);
    assert!(restored.is_refused(&token).await);
    let record = ca.store.view(|view| view.get_record::<RestoredNode>(id));
    assert!(!record.unwrap().unwrap().has_reported);

    // Once the node is served, its ID is out of reach.
    let unused = restored.token(true).await.unwrap();
    let resume = |tx: &mut Tx| {
        restore::edit_node(tx, id, |node| node.has_reported = true)?;
        restore::set_phase(tx, RestorePhase::Running)
    };
    ca.store.update(resume).await.unwrap();
    assert!(restored.is_refused(&unused).await);
    assert_eq!(restored.token(true).await, Err(Code::FailedPrecondition));
}

#[tokio::test]
async fn replaced_keys_are_refused_and_their_use_is_reported() {
    let restored = Restored::new().await;
    let ca = &restored.ca;
    let id = &restored.engine_id;
    let old_hosts = OldHosts::default();
    let in_backup = restored.certificate();
    let renewed = ca
        .cluster
        .cert_and_key(id, Role::Worker)
        .certificate_pem
        .clone();
    assert!(restored.accepts(&old_hosts, &in_backup));

    ca.join(&restored.token(true).await.unwrap()).await;
    assert!(restored.accepts(&old_hosts, &restored.certificate()));
    assert_eq!(old_hosts.running_at(), None);
    assert!(!restored.accepts(&old_hosts, &in_backup));
    assert_eq!(old_hosts.running_at().as_deref(), Some("192.0.2.9"));

    // A key that is newer than the backup is known only by its certificate's start.
    let restore_an_hour_later = |tx: &mut Tx| {
        let mut keys = tx.record_or_default::<ReplacedKeys>(id)?;
        keys.before_unix_seconds += 3600;
        tx.put_record(&keys, id)
    };
    ca.store.update(restore_an_hour_later).await.unwrap();
    assert!(!restored.accepts(&old_hosts, &renewed));
    assert!(restored.accepts(&old_hosts, &restored.certificate()));

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(61)).await;
    assert_eq!(old_hosts.running_at(), None);
}
