//! Offline certificate renewal for a stopped manager.
//!
//! If the certificates of all managers have expired, none can renew online. Each manager's store
//! holds the root CA key, however, so it can issue its own certificate. This is allowed only for
//! the node that owns the directory, and only if the store lists it as a manager. The node ID, data
//! keys and unlock key do not change.

use std::path::Path;

use super::ManagerError;
use super::recovery::read_node_key;
use crate::api::roles::Role;
use crate::api::time::to_std_or_zero;
use crate::api::types::{Cluster, Node, NodeRole};
use crate::identity::files::FileError;
use crate::identity::keys::key_file::KeyFileError;
use crate::identity::pki::cert::{CertError, Certificate};
use crate::identity::pki::issue::NodeNames;
use crate::identity::pki::private_key::KeyError;
use crate::identity::pki::root_ca::RootCaError;
use crate::identity::{CaPassphrases, Clock, KeyFile, PrivateKey, UnlockKey, tls};
use crate::services::ca::signer::{LoadError, load_local_signer};
use crate::storage::dir::state_dir::{StateDir, StateDirError};
use crate::storage::recovery::{RaftStoreOptions, ReadOnlyStores};
use crate::storage::{Store, StoreError};

/// The result of an offline renewal. Validity periods are `(not_before, not_after)` in Unix
/// seconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renewal {
    pub node_id: String,
    /// The validity of the old certificate, if it was readable.
    pub before: Option<(i64, i64)>,
    pub after: (i64, i64),
}

/// A failed offline renewal.
#[derive(Debug, thiserror::Error)]
pub enum RenewalError {
    #[error(transparent)]
    StateDir(#[from] StateDirError),
    #[error(transparent)]
    Manager(#[from] ManagerError),
    #[error(transparent)]
    KeyFile(#[from] KeyFileError),
    #[error("cannot read the certificate: {0}")]
    Certificate(#[from] CertError),
    #[error(
        "node {0} is a worker and has no root CA key; join with an empty state directory \
         and a join token, then run `swarmctl node replace`"
    )]
    Worker(String),
    #[error("node {0} was demoted or removed; join with an empty state directory and a join token")]
    NotManager(String),
    #[error("the raft log has no identity")]
    NoIdentity,
    #[error("cluster {0} not found in the store")]
    NoCluster(String),
    #[error("the cluster uses an external CA, which must issue the certificate")]
    ExternalCa,
    #[error("cannot use the stored root CA: {0}")]
    Root(LoadError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    File(#[from] FileError),
}

/// Issues a new key and certificate to a stopped manager. If it is locked, `unlock_keys` must
/// include its unlock key. Performs blocking I/O.
pub fn renew_certificate(
    dir: &Path,
    unlock_keys: &[UnlockKey],
    passphrases: &CaPassphrases,
    clock: &Clock,
) -> Result<Renewal, RenewalError> {
    let dir = StateDir::open_existing(dir)?;
    let (_, kek) = read_node_key(&dir, unlock_keys)?;
    let key_file = KeyFile::new(&dir.certificates(), kek);
    let old = read_certificate(&key_file)?;
    let subject = old.as_ref().map(|old| old.node_subject()).transpose()?;
    if let Some(worker) = subject
        .as_ref()
        .filter(|subject| subject.role != Some(Role::Manager) && !dir.has_raft_data())
    {
        return Err(RenewalError::Worker(worker.node_id.clone()));
    }
    let stores = open_raft_data(&dir, &key_file)?;
    let (node_id, cluster_id) = match subject {
        Some(subject) => (subject.node_id, subject.organization),
        None => {
            let log = stores.log.map_err(ManagerError::from)?;
            let identity = log.identity().ok_or(RenewalError::NoIdentity)?;
            (identity.node_id.clone(), identity.cluster_id.clone())
        }
    };
    let store = Store::open(stores.db.map_err(ManagerError::from)?).map_err(ManagerError::from)?;
    let (cluster, node) = read_cluster_and_node(&store, &cluster_id, &node_id)?;
    let cluster = cluster.ok_or(RenewalError::NoCluster(cluster_id))?;
    if node.is_none_or(|node| node.role != NodeRole::Manager as i32) {
        return Err(RenewalError::NotManager(node_id));
    }

    let root = cluster.root_ca.unwrap_or_default();
    let config = cluster.spec.and_then(|spec| spec.ca_config);
    let lifetime = config.and_then(|config| config.node_cert_expiry);
    let lifetime = to_std_or_zero(lifetime.as_ref());
    let signer =
        load_local_signer(&root, passphrases, lifetime, clock.now()).map_err(RenewalError::Root)?;
    let key = PrivateKey::generate()?;
    let names = NodeNames {
        node_id: &node_id,
        role: Role::Manager,
        organization: &cluster.id,
    };
    let issued = signer.issue_for_key(&key.public_key_info()?, names, clock.now());
    let issued = issued.map_err(|error| match error {
        RootCaError::NoSigner => RenewalError::ExternalCa,
        error => RenewalError::Root(error.into()),
    })?;
    let verified = signer.verify(&issued, clock.now())?;
    let leaf = verified.leaf();
    // Save the root certificate first, in case the node's file predates a root CA rotation.
    tls::save_root(&dir.certificates(), &root.ca_cert)?;
    key_file.write(&issued, &key, None)?;
    Ok(Renewal {
        before: old.map(|old| (old.not_before, old.not_after)),
        after: (leaf.not_before, leaf.not_after),
        node_id,
    })
}

/// Returns the current certificate, or `None` if it is missing, corrupt or for another key. The key
/// file must be readable, because it holds the data keys.
fn read_certificate(key_file: &KeyFile) -> Result<Option<Certificate>, RenewalError> {
    match key_file.read() {
        Ok(pair) => Ok(Certificate::parse_bundle(&pair.certificate_pem)?
            .into_iter()
            .next()),
        Err(KeyFileError::Mismatch(_)) => Ok(None),
        Err(error) if error.is_missing() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn open_raft_data(dir: &StateDir, key_file: &KeyFile) -> Result<ReadOnlyStores, ManagerError> {
    let ring = key_file.deks().ring().map_err(ManagerError::key)?;
    let options = RaftStoreOptions::default();
    Ok(ReadOnlyStores::open(dir, &ring, &options)?)
}

fn read_cluster_and_node(
    store: &Store,
    cluster_id: &str,
    node_id: &str,
) -> Result<(Option<Cluster>, Option<Node>), ManagerError> {
    let objects = store.view(|view| -> Result<_, StoreError> {
        let cluster = view.get::<Cluster>(cluster_id)?;
        Ok((cluster, view.get::<Node>(node_id)?))
    });
    let (cluster, node) = objects?;
    Ok((
        cluster.map(|cluster| Cluster::clone(&cluster)),
        node.map(|node| Node::clone(&node)),
    ))
}
