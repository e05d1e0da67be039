//! Keeps the key of the root CA in the cluster object under the passphrase that the managers were given.
//!
//! Every new leader does it before its services start, and `RootKey.Protect` does it by hand: one transaction
//! reads the key, applies the table of spec 02 section 16 ([`CaPassphrases::protect`]) and writes the key
//! back, so that a change of the root that happens at the same time is never undone. The key of a root that is
//! about to replace the present one is covered too.
//!
//! A Docker Engine that is a manager could not sign with an encrypted key when it leads. So a key in clear is
//! left in clear while one is a member. A node shows what it is in its description; admission lets in our own
//! managers only, so one that has not described itself yet is ours.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use crate::api::admin::root_key_server::{RootKey, RootKeyServer};
use crate::api::admin::{ProtectRootKeyRequest, RootKeyState};
use crate::api::naming::is_docker_engine;
use crate::api::types::{Cluster, Node, NodeRole};
use crate::identity::keys::ca_key::{CaKeyError, CaPassphrases, Protection};
use crate::identity::{Caller, SecurityConfig};
use crate::services::ca::signer::keys_of;
use crate::services::ca::store_status;
use crate::storage::{By, Store, StoreError, Tx};

/// Why the key stays as it is.
#[derive(Debug, thiserror::Error)]
pub enum RootKeyError {
    #[error("cluster not found: {0}")]
    NoCluster(String),
    #[error("{source} inside of cluster {cluster_id}")]
    Key {
        cluster_id: String,
        source: CaKeyError,
    },
    #[error(
        "manager {0} is a Docker Engine, which could not sign with an encrypted key when it leads; demote it, \
         then run `swarmctl cluster rotate-kek`"
    )]
    Engine(String),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Looks after the key of the root CA. Cheap to clone.
#[derive(Clone)]
pub struct RootKeyService {
    store: Store,
    security: Arc<SecurityConfig>,
}

impl RootKeyService {
    pub fn new(store: Store, security: Arc<SecurityConfig>) -> RootKeyService {
        RootKeyService { store, security }
    }

    pub fn server(&self) -> RootKeyServer<RootKeyService> {
        RootKeyServer::new(self.clone())
    }

    /// Brings the key under this manager's passphrases; says whether that changed it. Only the leader can.
    pub async fn protect(&self) -> Result<bool, RootKeyError> {
        let passphrases = self.security.ca_passphrases().clone();
        if let Err(error) = passphrases.reload() {
            tracing::warn!(%error, "going on with the passphrases that are known");
        }
        if !passphrases.is_set() && !passphrases.has_previous() {
            return Ok(false);
        }
        let cluster_id = self.security.current().cluster_id().to_owned();
        let change = move |tx: &mut Tx| protect(tx, &cluster_id, &passphrases);
        let changed = self.store.update(change).await?;
        if changed {
            let protection = self.state().protection;
            tracing::info!(protection, "the key of the root CA was encrypted anew");
        }
        Ok(changed)
    }

    /// How this manager sees the key.
    pub fn state(&self) -> RootKeyState {
        let credentials = self.security.current();
        let passphrases = self.security.ca_passphrases();
        let cluster = self
            .store
            .view(|view| view.get::<Cluster>(credentials.cluster_id()));
        let root = cluster.ok().flatten();
        let key = root.as_ref().and_then(|cluster| cluster.root_ca.as_ref());
        let protection = match key.map_or(&[][..], |root| &root.ca_key) {
            [] => "none",
            key => passphrases
                .protection(key)
                .map_or("unusable", Protection::name),
        };
        RootKeyState {
            protection: protection.to_owned(),
            passphrase: passphrases.is_set(),
            previous_passphrase: passphrases.has_previous(),
            changed: false,
            node_id: credentials.node_id().to_owned(),
        }
    }
}

#[tonic::async_trait]
impl RootKey for RootKeyService {
    async fn protect(
        &self,
        request: Request<ProtectRootKeyRequest>,
    ) -> Result<Response<RootKeyState>, Status> {
        let caller = Caller::of(&request)?;
        tracing::info!(
            by = caller.node_id,
            "the key of the root CA is to be protected"
        );
        let changed = RootKeyService::protect(self)
            .await
            .map_err(|error| match error {
                RootKeyError::Store(error) => store_status(error),
                error => Status::failed_precondition(error.to_string()),
            })?;
        Ok(Response::new(RootKeyState {
            changed,
            ..self.state()
        }))
    }
}

/// The transaction: both keys of the root, or none.
fn protect(
    tx: &mut Tx,
    cluster_id: &str,
    passphrases: &CaPassphrases,
) -> Result<bool, RootKeyError> {
    let unusable = |source| RootKeyError::Key {
        cluster_id: cluster_id.to_owned(),
        source,
    };
    let stored = tx.get::<Cluster>(cluster_id)?;
    let stored = stored.ok_or_else(|| RootKeyError::NoCluster(cluster_id.to_owned()))?;
    let mut cluster = Cluster::clone(&stored);
    let root = cluster.root_ca.get_or_insert_default();
    if root.ca_key.is_empty() {
        tracing::warn!("there is a passphrase for the key of the root CA, but the CA is external");
    }
    let (mut changed, mut was_plain) = (false, false);
    for key in keys_of(root).filter(|key| !key.is_empty()) {
        let protected = passphrases.protect(key).map_err(unusable)?;
        if protected.as_slice() != key.as_slice() {
            was_plain |= passphrases.protection(key).map_err(unusable)? == Protection::Plain;
            changed = true;
            *key = protected.to_vec();
        }
    }
    if !changed {
        return Ok(false);
    }
    if was_plain && let Some(node_id) = engine_among_managers(tx)? {
        return Err(RootKeyError::Engine(node_id));
    }
    tx.update(cluster)?;
    Ok(true)
}

/// A manager that is a Docker Engine, if there is one.
fn engine_among_managers(tx: &Tx) -> Result<Option<String>, StoreError> {
    let managers = tx.find::<Node>(By::Role(NodeRole::Manager))?;
    let found = managers.iter().find(|node| is_docker_engine(node));
    Ok(found.map(|node| node.id.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::roles::Role;
    use crate::api::types::{EngineDescription, NodeDescription, RootCa, RootRotation};
    use crate::identity::testutil::{TestCluster, TestNode};
    use crate::storage::testutil::TestStore;

    struct Bed {
        cluster: TestCluster,
        node: TestNode,
        store: TestStore,
    }

    impl Bed {
        async fn new() -> Bed {
            let bed = Bed {
                cluster: TestCluster::new(),
                node: TestCluster::new().node("unused", Role::Worker),
                store: TestStore::new(),
            };
            let node = bed.cluster.node("manager", Role::Manager);
            let object = Cluster {
                id: bed.cluster.id.clone(),
                root_ca: Some(RootCa {
                    ca_cert: bed.cluster.root.roots_pem().to_vec(),
                    ca_key: bed.key(),
                    ..Default::default()
                }),
                ..Default::default()
            };
            bed.store.update(|tx| tx.create(object)).await.unwrap();
            Bed { node, ..bed }
        }

        /// The key in clear.
        fn key(&self) -> Vec<u8> {
            self.cluster.root.signing_pem().unwrap().1.to_vec()
        }

        fn root(&self) -> RootCa {
            let stored = self.store.store();
            let cluster = stored.view(|view| view.get::<Cluster>(&self.cluster.id));
            cluster.unwrap().unwrap().root_ca.clone().unwrap()
        }

        async fn change(&self, change: impl FnOnce(&mut RootCa) + Send + 'static) {
            let id = self.cluster.id.clone();
            let update = move |tx: &mut Tx| -> Result<(), StoreError> {
                let mut cluster = Cluster::clone(&tx.get::<Cluster>(&id)?.unwrap());
                change(cluster.root_ca.as_mut().unwrap());
                tx.update(cluster).map(drop)
            };
            self.store.update(update).await.unwrap();
        }

        /// A manager with these passphrases.
        fn service(&self, current: &str, previous: &str) -> RootKeyService {
            let passphrases = CaPassphrases::new(current.as_bytes(), previous.as_bytes());
            let pair = self.node.security.key_file().read().unwrap();
            let security = SecurityConfig::new(
                self.node.dir.path(),
                self.node.security.key_file().clone(),
                self.cluster.root.clone(),
                &pair,
                Default::default(),
                false,
            );
            let security = security.unwrap().with_ca_passphrases(Arc::new(passphrases));
            RootKeyService::new(self.store.store(), Arc::new(security))
        }
    }

    // One leader after the other, each with other passphrases.
    #[tokio::test]
    async fn each_leader_applies_its_passphrases() {
        let bed = Bed::new().await;
        for (current, previous, changes, protection) in [
            ("", "", false, "plain"),
            ("a", "", true, "current"),
            ("a", "", false, "current"),
            ("b", "a", true, "current"),
            ("b", "", false, "current"),
            ("", "b", true, "plain"),
            ("", "b", false, "plain"),
        ] {
            let service = bed.service(current, previous);
            let before = bed.root();
            assert_eq!(
                service.protect().await.unwrap(),
                changes,
                "{current:?} {previous:?}"
            );
            assert_eq!(bed.root() != before, changes);
            assert_eq!(service.state().protection, protection);
            let opened = service
                .security
                .ca_passphrases()
                .open(&bed.root().ca_key)
                .unwrap();
            assert_eq!(opened.as_slice(), bed.key());
        }
    }

    // Neither is right.
    #[tokio::test]
    async fn a_key_that_nothing_opens_stays() {
        let bed = Bed::new().await;
        bed.service("a", "").protect().await.unwrap();
        let before = bed.root();
        let stranger = bed.service("x", "y");
        let error = stranger.protect().await.unwrap_err().to_string();
        assert!(error.contains("passphrases do not open it"), "{error}");
        assert_eq!(stranger.state().protection, "unknown");
        assert_eq!(bed.service("", "").state().protection, "unknown");
        assert_eq!(bed.root(), before);

        bed.change(|root| root.ca_key = b"garbage".to_vec()).await;
        let error = stranger.protect().await.unwrap_err().to_string();
        let id = &bed.cluster.id;
        let expected = format!("invalid PEM-encoded private key inside of cluster {id}");
        assert_eq!(error, expected);
        assert_eq!(stranger.state().protection, "unusable");
        bed.change(|root| root.ca_key.clear()).await;
        assert!(!stranger.protect().await.unwrap());
        assert_eq!(stranger.state().protection, "none");
        let id = bed.cluster.id.clone();
        let delete = move |tx: &mut Tx| tx.delete::<Cluster>(&id);
        bed.store.update(delete).await.unwrap();
        let error = stranger.protect().await.unwrap_err().to_string();
        assert_eq!(error, format!("cluster not found: {}", bed.cluster.id));
    }

    #[tokio::test]
    async fn the_key_of_the_next_root_is_covered_or_none_is() {
        let bed = Bed::new().await;
        let key = bed.key();
        let rotation = RootRotation {
            ca_key: key.clone(),
            ..Default::default()
        };
        bed.change(|root| root.root_rotation = Some(rotation)).await;
        let service = bed.service("a", "");
        assert!(service.protect().await.unwrap());
        let next = bed.root().root_rotation.unwrap().ca_key;
        let passphrases = service.security.ca_passphrases();
        assert_eq!(passphrases.protection(&next), Ok(Protection::Current));

        bed.change(|root| root.root_rotation.as_mut().unwrap().ca_key = b"garbage".to_vec())
            .await;
        let before = bed.root();
        assert!(bed.service("b", "a").protect().await.is_err());
        assert_eq!(bed.root(), before);
    }

    #[tokio::test]
    async fn refused_while_a_docker_engine_is_a_manager() {
        let bed = Bed::new().await;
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
        let nodes = [
            node("ours", NodeRole::Manager, "swarmd/0.1.0"),
            node("worker", NodeRole::Worker, "20.10.24"),
            node("new", NodeRole::Manager, ""),
        ];
        let create = |tx: &mut Tx| {
            nodes
                .into_iter()
                .try_for_each(|node| tx.create(node).map(drop))
        };
        bed.store.update(create).await.unwrap();
        let service = bed.service("a", "");
        assert!(service.protect().await.unwrap());
        assert!(bed.service("", "a").protect().await.unwrap());

        let engine = node("theirs", NodeRole::Manager, "20.10.24");
        bed.store.update(|tx| tx.create(engine)).await.unwrap();
        let before = bed.root();
        let error = service.protect().await.unwrap_err().to_string();
        assert!(
            error.contains("manager theirs is a Docker Engine"),
            "{error}"
        );
        assert_eq!(bed.root(), before);
    }
}
