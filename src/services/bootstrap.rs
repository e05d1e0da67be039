//! The initial objects of a cluster: the cluster object with its overlay network keys, the first
//! manager's node, and the `ingress`, `bridge` and `host` networks.
//!
//! Every leader runs [`ensure_initial_objects`] at the start of its leadership term. It creates the
//! missing objects in one transaction, and a failure ends the term.

use std::sync::Arc;
use std::time::Duration;

use crate::api::ids::new_id;
use crate::api::labels::AFFINITY_LABEL;
use crate::api::network::{INGRESS_NAME, NetworkConfig, PREDEFINED_LABEL};
use crate::api::time;
use crate::api::types::issuance_status::State as IssuanceState;
use crate::api::types::node_spec::{Availability, Membership};
use crate::api::types::*;
use crate::identity::enroll::token::TokenError;
use crate::identity::keys::ca_key::CaKeyError;
use crate::identity::pki::root_ca::DEFAULT_NODE_LIFETIME;
use crate::identity::{CaPassphrases, Credentials, JoinToken, UnlockKey};
use crate::services::controllers::network_keys;
use crate::services::model::cluster::DEFAULT_CLUSTER;
use crate::storage::{By, Store, StoreError, Tx};

/// Finished tasks kept per slot.
const TASK_HISTORY_LIMIT: i64 = 5;
/// Interval between the heartbeats that a node sends to the dispatcher.
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(5);
/// Raft log entries between compactions.
const SNAPSHOT_INTERVAL: u64 = 10_000;
/// Raft log entries that a compaction keeps, so that a slow follower needs no snapshot.
const LOG_ENTRIES_FOR_SLOW_FOLLOWERS: u64 = 500;

/// The settings of a new cluster.
#[derive(Clone)]
pub(crate) struct BootstrapConfig {
    /// This node's credentials, which include the CA key on the first manager.
    pub credentials: Arc<Credentials>,
    /// The initial availability of this node.
    pub availability: Availability,
    pub network: NetworkConfig,
    /// The raft heartbeat interval and election timeout, in ticks.
    pub heartbeat_ticks: u32,
    pub election_ticks: u32,
    /// Passphrases that encrypt the CA key in the store.
    pub ca_passphrases: Arc<CaPassphrases>,
    /// Enables autolock with this key.
    pub unlock_key: Option<UnlockKey>,
}

/// An error creating the initial objects.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BootstrapError {
    #[error("cannot create the initial cluster objects: {0}")]
    Store(#[from] StoreError),
    #[error("cannot generate join tokens: {0}")]
    Token(#[from] TokenError),
    #[error("cannot encrypt the root CA key: {0}")]
    CaKey(#[from] CaKeyError),
}

/// Creates the cluster object, its network keys, this node and the `bridge` and `host` networks if
/// they are missing. Only a new cluster gets an ingress network. Returns whether the cluster is
/// new.
pub(crate) async fn ensure_initial_objects(
    store: &Store,
    config: &BootstrapConfig,
) -> Result<bool, BootstrapError> {
    store.update(|tx| config.create_missing_objects(tx)).await
}

impl BootstrapConfig {
    fn create_missing_objects(&self, tx: &mut Tx) -> Result<bool, BootstrapError> {
        let is_new = self.ensure_cluster(tx)?;
        if is_new {
            tx.create(ingress_network(&self.network))?;
        }
        ensure_predefined_networks(tx)?;
        self.ensure_node(tx)?;
        Ok(is_new)
    }

    /// Creates the cluster object or its missing network keys. Returns whether the cluster is new.
    fn ensure_cluster(&self, tx: &mut Tx) -> Result<bool, BootstrapError> {
        let existing = tx.find::<Cluster>(By::Name(DEFAULT_CLUSTER.to_owned()))?;
        if let Some(cluster) = existing.first() {
            let mut cluster = Cluster::clone(cluster);
            if network_keys::ensure_network_keys(&mut cluster) {
                tx.update(cluster)?;
            }
            return Ok(false);
        }

        let mut cluster = Cluster {
            id: self.credentials.cluster_id().to_owned(),
            spec: Some(self.cluster_spec()),
            root_ca: Some(self.root_ca()?),
            default_address_pool: self
                .network
                .pools()
                .iter()
                .map(ToString::to_string)
                .collect(),
            subnet_size: self.network.prefix_len(),
            vxlanudp_port: self.network.data_path_port,
            unlock_keys: self
                .unlock_key
                .iter()
                .map(UnlockKey::cluster_entry)
                .collect(),
            ..Default::default()
        };
        network_keys::ensure_network_keys(&mut cluster);
        tx.create(cluster)?;
        Ok(true)
    }

    fn cluster_spec(&self) -> ClusterSpec {
        ClusterSpec {
            annotations: Some(Annotations {
                name: DEFAULT_CLUSTER.to_owned(),
                labels: [(AFFINITY_LABEL.to_owned(), "require".to_owned())].into(),
                ..Default::default()
            }),
            orchestration: Some(OrchestrationConfig {
                task_history_retention_limit: TASK_HISTORY_LIMIT,
            }),
            raft: Some(RaftConfig {
                snapshot_interval: SNAPSHOT_INTERVAL,
                keep_old_snapshots: 0,
                log_entries_for_slow_followers: LOG_ENTRIES_FOR_SLOW_FOLLOWERS,
                heartbeat_tick: self.heartbeat_ticks,
                election_tick: self.election_ticks,
            }),
            dispatcher: Some(DispatcherConfig {
                heartbeat_period: Some(time::from_std(HEARTBEAT_PERIOD)),
            }),
            ca_config: Some(CaConfig {
                node_cert_expiry: Some(time::from_std(DEFAULT_NODE_LIFETIME)),
                ..Default::default()
            }),
            encryption_config: Some(EncryptionConfig {
                auto_lock_managers: self.unlock_key.is_some(),
            }),
            ..Default::default()
        }
    }

    fn root_ca(&self) -> Result<RootCa, BootstrapError> {
        let root = self.credentials.root();
        let token = || {
            JoinToken::generate(root.digest(), /* fips */ false)
                .map(|token| token.as_str().to_owned())
        };
        let ca_key = match root.signing_pem() {
            Some((_, key)) => self.ca_passphrases.protect_new(key)?.to_vec(),
            None => Vec::new(),
        };

        Ok(RootCa {
            ca_key,
            ca_cert: root.roots_pem().to_vec(),
            ca_cert_hash: root.digest_text(),
            join_tokens: Some(JoinTokens {
                worker: token()?,
                manager: token()?,
            }),
            ..Default::default()
        })
    }

    /// Creates this node with both `desired_role` and `role` set to manager. Certificates follow
    /// `role`, so an early renewal would otherwise yield a worker certificate.
    fn ensure_node(&self, tx: &mut Tx) -> Result<(), BootstrapError> {
        let node_id = self.credentials.node_id();
        if tx.get::<Node>(node_id)?.is_some() {
            return Ok(());
        }

        let cluster = tx.find::<Cluster>(By::All)?.pop();
        tx.create(Node {
            id: node_id.to_owned(),
            vxlanudp_port: cluster.map_or(0, |cluster| cluster.vxlanudp_port),
            certificate: Some(Certificate {
                role: NodeRole::Manager as i32,
                status: Some(IssuanceStatus {
                    state: IssuanceState::Issued as i32,
                    ..Default::default()
                }),
                cn: node_id.to_owned(),
                ..Default::default()
            }),
            spec: Some(NodeSpec {
                desired_role: NodeRole::Manager as i32,
                membership: Membership::Accepted as i32,
                availability: self.availability as i32,
                ..Default::default()
            }),
            role: NodeRole::Manager as i32,
            ..Default::default()
        })?;
        Ok(())
    }
}

/// Creates the `bridge` and `host` networks, which stand for each node's networks of those names.
fn ensure_predefined_networks(tx: &mut Tx) -> Result<(), StoreError> {
    for name in ["bridge", "host"] {
        if tx.count::<Network>(By::Name(name.to_owned()))? > 0 {
            continue;
        }

        tx.create(Network {
            id: new_id(),
            spec: Some(NetworkSpec {
                annotations: Some(Annotations {
                    name: name.to_owned(),
                    labels: [(PREDEFINED_LABEL.to_owned(), "true".to_owned())].into(),
                    ..Default::default()
                }),
                driver_config: Some(Driver {
                    name: name.to_owned(),
                    ..Default::default()
                }),
                ..Default::default()
            }),
            ..Default::default()
        })?;
    }
    Ok(())
}

fn ingress_network(config: &NetworkConfig) -> Network {
    let subnet = config.ingress_subnet.map(|subnet| IpamConfig {
        subnet: subnet.to_string(),
        ..Default::default()
    });

    Network {
        id: new_id(),
        spec: Some(NetworkSpec {
            annotations: Some(Annotations {
                name: INGRESS_NAME.to_owned(),
                ..Default::default()
            }),
            driver_config: Some(Driver::default()),
            ipam: Some(IpamOptions {
                driver: Some(Driver::default()),
                configs: subnet.into_iter().collect(),
            }),
            ingress: true,
            ..Default::default()
        }),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::roles::Role;
    use crate::identity::keys::ca_key::is_encrypted;
    use crate::identity::testutil::TestCluster;
    use crate::services::keys::autolock;
    use crate::storage::By;
    use crate::storage::testutil::TestStore;

    /// Every new leader makes sure that the cluster's initial objects exist. Only the first creates
    /// them.
    #[tokio::test]
    async fn bootstrap_is_idempotent() {
        let cluster = TestCluster::new();
        let store = TestStore::new();
        let key = UnlockKey::generate().unwrap();
        let config = |node_id: &str| BootstrapConfig {
            credentials: cluster.node(node_id, Role::Manager).security.current(),
            availability: Availability::Active,
            network: Default::default(),
            heartbeat_ticks: 1,
            election_ticks: 10,
            ca_passphrases: Arc::default(),
            unlock_key: Some(key.clone()),
        };

        // Bootstraps as the manager `leader`, and returns whether that has created the cluster.
        let creates_cluster = async |leader: &str| {
            let (store, config) = (store.store(), config(leader));
            ensure_initial_objects(&store, &config).await.unwrap()
        };

        // Returns the stored clusters, networks and nodes.
        let objects = || {
            let read = store.store().view(|tx| -> Result<_, StoreError> {
                let clusters = tx.find::<Cluster>(By::All)?;
                let networks = tx.find::<Network>(By::All)?;
                Ok((clusters, networks, tx.find::<Node>(By::All)?))
            });
            read.unwrap()
        };

        // The first leader creates the cluster, the default networks and its own node.
        assert!(creates_cluster("first").await);
        let (clusters, networks, nodes) = objects();
        assert_eq!(clusters.len(), 1);
        assert_eq!(networks.len(), ["ingress", "bridge", "host"].len());
        assert_eq!(nodes.len(), 1);
        assert_eq!(nodes[0].role, NodeRole::Manager as i32);

        // The cluster has the unlock key with which that manager was started.
        let [entry] = clusters[0].unlock_keys.as_slice() else {
            panic!("{:?}", clusters[0].unlock_keys.len());
        };
        assert_eq!(entry.subsystem, "swarm-manager");
        assert_eq!(entry.key, key.as_bytes());
        assert_eq!(
            autolock::current_unlock_key(&clusters[0]),
            Some(key.clone())
        );

        // A later leadership term of the same manager writes nothing.
        let applied = store.store().applied();
        assert!(!creates_cluster("first").await);
        assert_eq!(objects(), (clusters.clone(), networks.clone(), nodes));
        assert_eq!(store.store().applied(), applied);

        // Another leader adds only its own node, as a manager.
        assert!(!creates_cluster("second").await);
        let (clusters_now, networks_now, nodes) = objects();
        assert_eq!((clusters_now, networks_now), (clusters, networks));
        assert_eq!(nodes.len(), 2);
        assert!(
            nodes
                .iter()
                .all(|node| node.role == NodeRole::Manager as i32)
        );
    }

    #[tokio::test]
    async fn ca_key_is_never_stored_in_plaintext_and_later_changes_are_kept() {
        let store = TestStore::new();
        let node = TestCluster::new().node("first", Role::Manager);
        let config = BootstrapConfig {
            credentials: node.security.current(),
            availability: Availability::Active,
            network: Default::default(),
            heartbeat_ticks: 1,
            election_ticks: 10,
            ca_passphrases: Arc::new(CaPassphrases::new(b"passphrase", b"")),
            unlock_key: None,
        };
        ensure_initial_objects(&store, &config).await.unwrap();
        let clusters = store.view(|view| view.find::<Cluster>(By::All)).unwrap();
        assert!(is_encrypted(&clusters[0].root_ca().ca_key));

        // An operator changes a setting, drains the manager and removes the ingress network.
        let change = |tx: &mut Tx| -> Result<(), StoreError> {
            let mut cluster = Cluster::clone(&clusters[0]);
            cluster.spec.get_or_insert_default().orchestration = Some(OrchestrationConfig {
                task_history_retention_limit: 42,
            });
            tx.update(cluster)?;

            let mut node = Node::clone(&tx.get::<Node>("first")?.unwrap());
            node.spec.get_or_insert_default().availability = Availability::Drain as i32;
            tx.update(node)?;

            let ingress = tx.find::<Network>(By::Name(INGRESS_NAME.to_owned()))?;
            tx.delete::<Network>(&ingress[0].id)?;
            Ok(())
        };
        store.update(change).await.unwrap();
        let applied = store.applied();

        ensure_initial_objects(&store, &config).await.unwrap();
        assert_eq!(store.applied(), applied);
    }
}
