//! Rotation of the root CA's key encryption key (KEK): the passphrase that encrypts the CA key in
//! the cluster object.
//!
//! KEK rotation runs at the start of each leadership term and on `RootKey.Protect`. A single
//! transaction reads the key, applies [`CaPassphrases::protect`] and writes it back, so it cannot
//! undo a concurrent root change. During a root CA rotation, it re-encrypts both CA keys.
//!
//! Earlier log entries and database files still hold the key as it was. The transaction therefore
//! leaves a record, from which each manager learns to erase them ([`erasure::request`]).
//!
//! A Docker Engine leader cannot sign with an encrypted key, so a plaintext key is not encrypted
//! while an Engine is a manager. Engines are recognized by their node description.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tonic::{Request, Response, Status};

use crate::api::admin::monitoring_client::MonitoringClient;
use crate::api::admin::root_key_server::{RootKey, RootKeyServer};
use crate::api::admin::{
    Actor, DescribeRequest, ProtectRootKeyRequest, RootKeyState, StatusResponse,
};
use crate::api::types::{Cluster, ClusterSpec, Node, NodeRole, RootCa};
use crate::identity::auth::actor;
use crate::identity::keys::ca_key::{CaKeyError, CaPassphrases, PassphraseError, Protection};
use crate::identity::tls::connect::connect_manager;
use crate::identity::{Caller, SecurityConfig};
use crate::services::members::find_engine_manager;
use crate::services::model::cluster::update_keeping_spec;
use crate::services::model::history::{self, ClusterEvent, erasure};
use crate::services::server::store_status;
use crate::storage::{By, Store, StoreError, StoreObject as _, Tx};

/// The longest that an unresponsive manager delays a rotation that changes nothing.
const PEER_TIMEOUT: Duration = Duration::from_secs(4);

/// An error re-encrypting the CA key, which is left unchanged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RootKeyError {
    #[error("cluster not found: {0}")]
    NoCluster(String),
    #[error("{source} inside of cluster {cluster_id}")]
    Key {
        cluster_id: String,
        source: CaKeyError,
    },
    #[error(
        "manager {0} is a Docker Engine, which cannot sign with an encrypted key; demote \
         it, then run `swarmctl cluster rotate-kek`"
    )]
    Engine(String),
    #[error("cannot rotate the KEK: {0}")]
    Passphrase(#[from] PassphraseError),
    #[error(
        "cannot rotate the KEK: the passphrase files of the leader, {0}, do not open the root CA \
         key; put its passphrase back into them, and try again"
    )]
    LeaderLacksPassphrase(String),
    #[error(
        "cannot rotate the KEK (root CA key unchanged): manager {other} has other passphrases than \
         the leader, {leader}; give every manager the same passphrase files, and try again"
    )]
    OtherPassphrase { leader: String, other: String },
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The `RootKey` gRPC service. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RootKeyService {
    store: Store,
    security: Arc<SecurityConfig>,
}

impl RootKeyService {
    pub(crate) fn new(store: Store, security: Arc<SecurityConfig>) -> RootKeyService {
        RootKeyService { store, security }
    }

    pub(crate) fn server(&self) -> RootKeyServer<RootKeyService> {
        RootKeyServer::new(self.clone())
    }

    /// Applies this manager's passphrases at the start of its term as the leader. Returns whether
    /// the stored key changed.
    pub(crate) async fn protect(&self) -> Result<bool, RootKeyError> {
        let passphrases = self.security.ca_passphrases();
        let cluster = self.cluster();
        let key = &cluster.root_ca().ca_key;
        if let Err(error) = passphrases.reload_for(key) {
            tracing::warn!(%error, "failed to reload passphrases; using the cached ones");
        }
        self.reencrypt(None).await
    }

    /// Applies the passphrases in this manager's files, and returns whether the stored key changed.
    /// After a success the operator deletes the previous passphrase, so this fails if a reachable
    /// manager has other passphrases.
    async fn rotate(&self, actor: Actor) -> Result<bool, RootKeyError> {
        let passphrases = self.security.ca_passphrases();
        passphrases.reload_to_rotate(&self.cluster().root_ca().ca_key)?;
        if self.reencrypt(Some(actor)).await? {
            return Ok(true);
        }

        let leader = self.security.current().node_id().to_owned();
        if self.state().protection == Protection::Unknown.name() {
            return Err(RootKeyError::LeaderLacksPassphrase(leader));
        }
        match self.find_manager_with_other_passphrase().await {
            Some(other) => Err(RootKeyError::OtherPassphrase { leader, other }),
            None => Ok(false),
        }
    }

    /// Returns the node ID of a reachable manager that would re-encrypt the key if it led, or whose
    /// passphrase does not open the key.
    async fn find_manager_with_other_passphrase(&self) -> Option<String> {
        let version = self.cluster().version();
        let own_id = self.security.current().node_id().to_owned();
        let mut members = self.store.membership().members;
        members.retain(|member| member.node_id != own_id);

        let statuses = join_all(members.iter().map(|member| self.status_of(&member.addr))).await;
        statuses
            .into_iter()
            .flatten()
            // A manager that lags describes an earlier form of the key.
            .filter(|status| status.applied_index > version)
            .filter_map(|status| status.root_key)
            .find(has_other_passphrase)
            .map(|state| state.node_id)
    }

    /// Returns the status of the manager at `addr`, unless it does not respond.
    async fn status_of(&self, addr: &str) -> Option<StatusResponse> {
        let request = async {
            let channel = connect_manager(&self.security, addr).await.ok()?;
            let mut client = MonitoringClient::new(channel);
            let facts = client.describe(DescribeRequest {}).await.ok()?;
            facts.into_inner().status
        };
        tokio::time::timeout(PEER_TIMEOUT, request).await.ok()?
    }

    /// Returns the cluster object, or an empty one if it is missing or unreadable.
    fn cluster(&self) -> Arc<Cluster> {
        let credentials = self.security.current();
        let cluster = self
            .store
            .view(|view| view.get::<Cluster>(credentials.cluster_id()));
        cluster.ok().flatten().unwrap_or_default()
    }

    /// Re-encrypts the key with the current passphrase, or decrypts it if only a previous one is
    /// set. Returns whether the stored key changed, for which the history then names `actor`. Must
    /// run on the leader.
    async fn reencrypt(&self, actor: Option<Actor>) -> Result<bool, RootKeyError> {
        let passphrases = self.security.ca_passphrases().clone();
        if !passphrases.is_set() {
            return Ok(false);
        }

        let cluster_id = self.security.current().cluster_id().to_owned();
        let changed = self
            .store
            .update(move |tx| reencrypt_keys(tx, &cluster_id, &passphrases, actor))
            .await?;
        if changed {
            let protection = self.state().protection;
            tracing::info!(protection, "re-encrypted root CA key");
        }
        Ok(changed)
    }

    /// Returns the key's encryption state, relative to the passphrases that this manager's next
    /// start would read.
    pub(crate) fn state(&self) -> RootKeyState {
        let credentials = self.security.current();
        let passphrases = self.security.ca_passphrases().at_next_start();
        let cluster = self.cluster();
        let key = cluster.root_ca().ca_key.as_slice();

        let protection = match key {
            [] => "none",
            key => passphrases
                .protection(key)
                .map_or("unusable", Protection::name),
        };
        RootKeyState {
            protection: protection.to_owned(),
            passphrase: passphrases.has_current(),
            previous_passphrase: passphrases.has_previous(),
            changed: false,
            node_id: credentials.node_id().to_owned(),
        }
    }
}

/// Returns whether a manager was given passphrases that the key's encryption does not follow.
fn has_other_passphrase(state: &RootKeyState) -> bool {
    let is = |protection: Protection| state.protection == protection.name();
    is(Protection::Previous)
        || (state.passphrase && (is(Protection::Plain) || is(Protection::Unknown)))
}

#[tonic::async_trait]
impl RootKey for RootKeyService {
    async fn protect(
        &self,
        request: Request<ProtectRootKeyRequest>,
    ) -> Result<Response<RootKeyState>, Status> {
        let caller = Caller::of(&request)?;
        tracing::info!(by = caller.node_id, "root CA KEK rotation requested");

        let actor = actor::of(&request)?;
        let changed = self.rotate(actor).await.map_err(|error| match error {
            RootKeyError::Store(error) => store_status(error),
            error => Status::failed_precondition(error.to_string()),
        })?;
        Ok(Response::new(RootKeyState {
            changed,
            ..self.state()
        }))
    }
}

/// Re-encrypts the current CA key and, during a root rotation, the new one. Returns whether the
/// cluster object changed.
fn reencrypt_keys(
    tx: &mut Tx,
    cluster_id: &str,
    passphrases: &CaPassphrases,
    actor: Option<Actor>,
) -> Result<bool, RootKeyError> {
    let key_error = |source| RootKeyError::Key {
        cluster_id: cluster_id.to_owned(),
        source,
    };

    let stored = tx.get::<Cluster>(cluster_id)?;
    let stored = stored.ok_or_else(|| RootKeyError::NoCluster(cluster_id.to_owned()))?;
    let mut cluster = Cluster::clone(&stored);
    let root = cluster.root_ca.get_or_insert_default();
    if root.ca_key.is_empty() {
        tracing::warn!("root CA passphrase is set, but the CA is external");
    }

    let mut changed = false;
    let mut was_plain = false;
    for key in ca_keys_mut(root).filter(|key| !key.is_empty()) {
        let protected = passphrases.protect(key).map_err(key_error)?;
        if protected.as_slice() != key.as_slice() {
            was_plain |= passphrases.protection(key).map_err(key_error)? == Protection::Plain;
            changed = true;
            *key = protected.to_vec();
        }
    }

    // After `docker swarm ca --rotate --ca-key`, Docker's manager leaves a plaintext copy of that key
    // in the spec. No client is shown the copy, so to clients the spec stays the same.
    if !cluster.spec().ca_config().signing_ca_key.is_empty() {
        cluster.spec = cluster.spec.map(without_signing_ca);
        changed = true;
    }
    if !changed {
        return Ok(false);
    }

    // Only a plaintext key needs this check: an encrypted one is unusable to an Engine either way.
    if was_plain
        && let Some(node_id) = find_engine_manager(&tx.find::<Node>(By::Role(NodeRole::Manager))?)
    {
        return Err(RootKeyError::Engine(node_id));
    }

    history::record_event(tx, ClusterEvent::KekRotation, actor)?;

    // The record tells every manager to erase the key's previous form from its log and database.
    update_keeping_spec(tx, cluster)?;
    erasure::request(tx)?;
    Ok(true)
}

/// Returns the current CA key and, during a root CA rotation, the new one.
pub(crate) fn ca_keys_mut(root: &mut RootCa) -> impl Iterator<Item = &mut Vec<u8>> {
    let next = root.root_rotation.as_mut().map(|next| &mut next.ca_key);
    [Some(&mut root.ca_key), next].into_iter().flatten()
}

/// Strips the signing certificate and key from a spec. They are stored in `Cluster.root_ca`, and
/// the key must not be stored twice.
pub(crate) fn without_signing_ca(mut spec: ClusterSpec) -> ClusterSpec {
    if let Some(ca_config) = &mut spec.ca_config {
        ca_config.signing_ca_cert.clear();
        ca_config.signing_ca_key.clear();
    }
    spec
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::api::roles::Role;
    use crate::api::types::{EngineDescription, NodeDescription, RootRotation};
    use crate::identity::testutil::{TestCluster, TestNode};
    use crate::storage::testutil::TestStore;

    struct Fixture {
        cluster: TestCluster,
        node: TestNode,
        store: TestStore,
    }

    impl Fixture {
        async fn new() -> Fixture {
            let cluster = TestCluster::new();
            let fixture = Fixture {
                node: cluster.node("manager", Role::Manager),
                cluster,
                store: TestStore::new(),
            };
            let cluster_object = Cluster {
                id: fixture.cluster.id.clone(),
                root_ca: Some(RootCa {
                    ca_cert: fixture.cluster.root.roots_pem().to_vec(),
                    ca_key: fixture.key(),
                    ..Default::default()
                }),
                ..Default::default()
            };
            fixture
                .store
                .update(|tx| tx.create(cluster_object))
                .await
                .unwrap();
            fixture
        }

        /// Returns the plaintext CA key.
        fn key(&self) -> Vec<u8> {
            self.cluster.root.signing_pem().unwrap().1.to_vec()
        }

        fn root(&self) -> RootCa {
            let stored = self.store.store();
            let cluster = stored.view(|view| view.get::<Cluster>(&self.cluster.id));
            cluster.unwrap().unwrap().root_ca.clone().unwrap()
        }

        async fn update_root(&self, change: impl FnOnce(&mut RootCa) + Send + 'static) {
            let id = self.cluster.id.clone();
            let update = move |tx: &mut Tx| -> Result<(), StoreError> {
                let mut cluster = Cluster::clone(&tx.get::<Cluster>(&id)?.unwrap());
                change(cluster.root_ca.as_mut().unwrap());
                tx.update(cluster).map(drop)
            };
            self.store.update(update).await.unwrap();
        }

        /// Creates the service of a manager with these passphrases.
        fn service(&self, current: &str, previous: &str) -> RootKeyService {
            let passphrases = CaPassphrases::new(current.as_bytes(), previous.as_bytes());
            let cert_and_key = self.node.security.key_file().read().unwrap();
            let security = SecurityConfig::new(
                self.node.security.key_file().clone(),
                self.cluster.root.clone(),
                &cert_and_key,
                Default::default(),
                crate::identity::pki::cert::Expiry::Enforce,
            );
            let security = security.unwrap().with_ca_passphrases(Arc::new(passphrases));
            RootKeyService::new(self.store.store(), Arc::new(security))
        }
    }

    #[tokio::test]
    async fn each_leader_applies_its_passphrases() {
        let fixture = Fixture::new().await;
        // One row per successive leader: its current and previous passphrase ("" if unset), whether
        // it rewrites the key, and the key's protection afterwards.
        for (current, previous, changes, protection) in [
            ("", "", false, "plain"),
            ("a", "", true, "current"),
            ("a", "", false, "current"),
            ("b", "a", true, "current"),
            ("b", "", false, "current"),
            ("", "b", true, "plain"),
            ("", "b", false, "plain"),
        ] {
            let service = fixture.service(current, previous);
            let before = fixture.root();
            assert_eq!(
                service.protect().await.unwrap(),
                changes,
                "{current:?} {previous:?}"
            );
            assert_eq!(fixture.root() != before, changes);
            assert_eq!(service.state().protection, protection);
            let opened = service
                .security
                .ca_passphrases()
                .open(&fixture.root().ca_key)
                .unwrap();
            assert_eq!(opened.as_slice(), fixture.key());
        }
    }

    #[tokio::test]
    async fn copy_of_the_key_that_docker_left_in_the_spec_is_erased() {
        let fixture = Fixture::new().await;
        let store = fixture.store.store();
        let read = || {
            let stored = store.view(|view| view.get::<Cluster>(&fixture.cluster.id));
            Cluster::clone(&stored.unwrap().unwrap())
        };
        let service = fixture.service("a", "");
        let key = fixture.key();

        // Version 0.7 encrypted the key and left the copy, which is the state of the second round.
        for protection in ["plain", "current"] {
            assert_eq!(service.state().protection, protection);
            let mut cluster = read();
            let config = cluster
                .spec
                .get_or_insert_default()
                .ca_config
                .get_or_insert_default();
            config.signing_ca_key.clone_from(&key);
            fixture.store.update(|tx| tx.update(cluster)).await.unwrap();
            let requested = || {
                store
                    .view(erasure::Duty::read)
                    .unwrap()
                    .map(|it| it.version)
            };
            let requested_before = requested();

            assert!(service.protect().await.unwrap());
            let encoded = read().encode_to_vec();
            assert!(!encoded.windows(key.len()).any(|bytes| bytes == key));
            assert!(requested() > requested_before);
            assert!(!service.protect().await.unwrap());
        }
    }

    #[tokio::test]
    async fn undecryptable_key_is_left_unchanged() {
        let fixture = Fixture::new().await;
        fixture.service("a", "").protect().await.unwrap();
        let before = fixture.root();
        let service = fixture.service("x", "y");
        let error = service.protect().await.unwrap_err().to_string();
        assert!(error.contains("cannot decrypt the root CA key"), "{error}");
        assert_eq!(service.state().protection, "unknown");
        assert_eq!(fixture.service("", "").state().protection, "unknown");
        assert_eq!(fixture.root(), before);

        fixture
            .update_root(|root| root.ca_key = b"garbage".to_vec())
            .await;
        let error = service.protect().await.unwrap_err().to_string();
        let id = &fixture.cluster.id;
        let expected = format!("invalid PEM-encoded private key inside of cluster {id}");
        assert_eq!(error, expected);
        assert_eq!(service.state().protection, "unusable");
        fixture.update_root(|root| root.ca_key.clear()).await;
        assert!(!service.protect().await.unwrap());
        assert_eq!(service.state().protection, "none");
        let id = fixture.cluster.id.clone();
        let delete = move |tx: &mut Tx| tx.delete::<Cluster>(&id);
        fixture.store.update(delete).await.unwrap();
        let error = service.protect().await.unwrap_err().to_string();
        assert_eq!(error, format!("cluster not found: {}", fixture.cluster.id));
    }

    #[tokio::test]
    async fn current_and_rotation_keys_change_atomically() {
        let fixture = Fixture::new().await;
        let key = fixture.key();
        let rotation = RootRotation {
            ca_key: key.clone(),
            ..Default::default()
        };
        fixture
            .update_root(|root| root.root_rotation = Some(rotation))
            .await;
        let service = fixture.service("a", "");
        assert!(service.protect().await.unwrap());
        let next = fixture.root().root_rotation.unwrap().ca_key;
        let passphrases = service.security.ca_passphrases();
        assert_eq!(passphrases.protection(&next), Ok(Protection::Current));

        fixture
            .update_root(|root| root.root_rotation.as_mut().unwrap().ca_key = b"garbage".to_vec())
            .await;
        let before = fixture.root();
        assert!(fixture.service("b", "a").protect().await.is_err());
        assert_eq!(fixture.root(), before);
    }

    #[tokio::test]
    async fn encryption_is_rejected_while_engine_is_manager() {
        let fixture = Fixture::new().await;
        let node = |id: &str, role: NodeRole, version: &str| Node {
            id: id.into(),
            role: role as i32,
            description: Some(NodeDescription {
                engine: Some(EngineDescription {
                    engine_version: version.into(),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            ..Default::default()
        };
        // None of these is an Engine manager. "new" has not reported its version yet.
        let nodes = [
            node("swarmd", NodeRole::Manager, "swarmd/0.1.0"),
            node("worker", NodeRole::Worker, "20.10.24"),
            node("new", NodeRole::Manager, ""),
        ];
        let create = |tx: &mut Tx| {
            nodes
                .into_iter()
                .try_for_each(|node| tx.create(node).map(drop))
        };
        fixture.store.update(create).await.unwrap();
        let service = fixture.service("a", "");
        assert!(service.protect().await.unwrap());
        assert!(fixture.service("", "a").protect().await.unwrap());

        let engine = node("theirs", NodeRole::Manager, "20.10.24");
        fixture.store.update(|tx| tx.create(engine)).await.unwrap();
        let before = fixture.root();
        let error = service.protect().await.unwrap_err().to_string();
        assert!(
            error.contains("manager theirs is a Docker Engine"),
            "{error}"
        );
        assert_eq!(fixture.root(), before);
    }
}
