//! Another certificate for a stopped manager, made from what lies on its own disk.
//!
//! Nobody talks to a node whose certificate has expired. When all managers were off for too long, or their clocks were
//! wrong, there is nobody who could renew one. But every manager keeps the cluster object, and the key of the root CA in
//! it: whoever has its state directory can issue its certificate. Only that is done here, for the node that the directory
//! belongs to, and only if it is a manager by the state that it keeps. ID, data keys and unlock key stay.

use std::path::Path;

use super::ManagerError;
use super::recovery::opened_key;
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
use crate::services::ca::signing::signer_of;
use crate::storage::recovery::{EngineOptions, ReadOnlyEngines};
use crate::storage::state_dir::{StateDir, StateDirError};
use crate::storage::{Store, StoreError};

/// A certificate that was replaced. Times are in seconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recertified {
    pub node_id: String,
    /// Life of the old certificate, if there was one that could be read, and of the new one.
    pub before: Option<(i64, i64)>,
    pub after: (i64, i64),
}

/// Why there is no other certificate. Nothing has changed.
#[derive(Debug, thiserror::Error)]
pub enum RecertifyError {
    #[error(transparent)]
    StateDir(#[from] StateDirError),
    #[error(transparent)]
    Manager(#[from] ManagerError),
    #[error(transparent)]
    KeyFile(#[from] KeyFileError),
    #[error("the certificate cannot be read: {0}")]
    Certificate(#[from] CertError),
    #[error(
        "node {0} is a worker, which keeps no key of the root CA: start it with an empty state directory and a join \
         token, then let it take the place of its former record (swarmctl node replace)"
    )]
    Worker(String),
    #[error(
        "node {0} is no manager by the state that it keeps: it was demoted or removed. Start it with an empty state \
         directory and a join token"
    )]
    NoManager(String),
    #[error("its raft log does not say which node it belongs to")]
    Nameless,
    #[error("its state holds no cluster {0}")]
    NoCluster(String),
    #[error(
        "the key of the root CA is not in the state of the cluster: an authority outside of it signs, and has to issue \
         the certificate"
    )]
    SignedOutside,
    #[error("the root CA in the state of the cluster cannot be used: {0}")]
    Root(RootCaError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    File(#[from] FileError),
}

/// Gives a stopped manager a new key and a certificate for it. One of the unlock keys has to fit if it is locked. Blocks.
pub fn recertify(
    dir: &Path,
    keys: &[UnlockKey],
    passphrases: &CaPassphrases,
    clock: &Clock,
) -> Result<Recertified, RecertifyError> {
    // Opening it for writing would create it.
    drop(StateDir::open_shared(dir)?);
    let dir = StateDir::open(dir)?;
    let (_, kek) = opened_key(&dir, keys)?;
    let key_file = KeyFile::new(&dir.certificates(), kek);
    let old = present(&key_file)?;
    let subject = old.as_ref().map(|old| old.node_subject()).transpose()?;
    if let Some(worker) = subject
        .as_ref()
        .filter(|one| one.role != Some(Role::Manager))
    {
        return Err(RecertifyError::Worker(worker.node_id.clone()));
    }
    let engines = raft_data(&dir, &key_file)?;
    let (node_id, cluster_id) = match subject {
        Some(subject) => (subject.node_id, subject.organization),
        None => {
            let log = engines.log.map_err(ManagerError::from)?;
            let own = log.identity().ok_or(RecertifyError::Nameless)?;
            (own.node_id.clone(), own.cluster_id.clone())
        }
    };
    let store = Store::open(engines.db.map_err(ManagerError::from)?).map_err(ManagerError::from)?;
    let (cluster, node) = stored(&store, &cluster_id, &node_id)?;
    let cluster = cluster.ok_or(RecertifyError::NoCluster(cluster_id))?;
    if node.is_none_or(|node| node.role != NodeRole::Manager as i32) {
        return Err(RecertifyError::NoManager(node_id));
    }

    let root = cluster.root_ca.unwrap_or_default();
    let config = cluster.spec.and_then(|spec| spec.ca_config);
    let life = config.and_then(|config| config.node_cert_expiry);
    let life = to_std_or_zero(life.as_ref());
    let signer = signer_of(&root, passphrases, life, clock.now()).map_err(RecertifyError::Root)?;
    let key = PrivateKey::generate()?;
    let names = NodeNames {
        node_id: &node_id,
        role: Role::Manager,
        organization: &cluster.id,
    };
    let issued = signer.issue_for_key(&key.public_key_info()?, names, clock.now());
    let issued = issued.map_err(|error| match error {
        RootCaError::NoSigner => RecertifyError::SignedOutside,
        error => RecertifyError::Root(error),
    })?;
    let verified = signer.verify(&issued, clock.now(), false)?;
    let leaf = verified.leaf().ok_or(CertError::NoCertificates)?;
    // The root first: it may have been replaced, and the node not have heard of it.
    tls::save_root(&dir.certificates(), &root.ca_cert)?;
    key_file.write(&issued, &key, None)?;
    Ok(Recertified {
        before: old.map(|old| (old.not_before, old.not_after)),
        after: (leaf.not_before, leaf.not_after),
        node_id,
    })
}

/// The certificate that is there, unless it is lost or damaged. The key is needed in any case: it carries the data keys.
fn present(key_file: &KeyFile) -> Result<Option<Certificate>, RecertifyError> {
    match key_file.read() {
        Ok(pair) => Ok(Certificate::parse_bundle(&pair.certificate_pem)?
            .into_iter()
            .next()),
        Err(KeyFileError::Mismatch(_)) => Ok(None),
        Err(error) if error.is_missing() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn raft_data(dir: &StateDir, key_file: &KeyFile) -> Result<ReadOnlyEngines, ManagerError> {
    let ring = key_file.deks().ring();
    let ring = ring.map_err(|error| ManagerError::Key(error.to_string()))?;
    let options = EngineOptions::default();
    Ok(ReadOnlyEngines::open(dir, &ring, &options)?)
}

/// The cluster and the node as this manager has them.
fn stored(
    store: &Store,
    cluster_id: &str,
    node_id: &str,
) -> Result<(Option<Cluster>, Option<Node>), ManagerError> {
    let found = store.view(|view| -> Result<_, StoreError> {
        let cluster = view.get::<Cluster>(cluster_id)?;
        Ok((cluster, view.get::<Node>(node_id)?))
    });
    let (cluster, node) = found?;
    Ok((
        cluster.map(|cluster| Cluster::clone(&cluster)),
        node.map(|node| Node::clone(&node)),
    ))
}
