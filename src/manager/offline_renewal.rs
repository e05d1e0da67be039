//! Offline certificate renewal for a stopped manager.
//!
//! If the certificates of all managers have expired, none can renew online. Each manager's store
//! holds the root CA key, however, so it can issue its own certificate. This is allowed only for
//! the node that owns the directory, and only if the store lists it as a manager. The node ID, data
//! keys and unlock key do not change.
//!
//! The certificate of the Docker Engine on the same host has then expired too. Joining again would
//! give the host a new node ID, so the Engine gets a new certificate for its existing key.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};

use crate::api::pair;
use crate::api::roles::Role;
use crate::api::time::to_std_or_zero;
use crate::api::types::{Cluster, Node, NodeRole};
use crate::identity::files;
use crate::identity::keys::key_file::KeyFileError;
use crate::identity::keys::node_key::LOST_KEY_ADVICE;
use crate::identity::pki::cert::Certificate;
use crate::identity::pki::issue::NodeNames;
use crate::identity::pki::root_ca::{RootCa, RootCaError};
use crate::identity::{CaPassphrases, Clock, KeyFile, NodeKey, PrivateKey, UnlockKey, tls};
use crate::services::rpc::ca::signer::load_local_signer;
use crate::storage::Store;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::external;
use crate::storage::open::{RaftStoreOptions, ReadOnlyStores};

/// The result of an offline renewal. Validity periods are `(not_before, not_after)` in Unix
/// seconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Renewal {
    pub node_id: String,
    /// The validity of the old certificate, if it was readable.
    pub before: Option<(i64, i64)>,
    pub after: (i64, i64),
    /// Whether the paired Engine has a new certificate too.
    pub includes_engine: bool,
}

/// The certificate file of a Docker Engine, which has expired or is not valid yet.
pub struct InvalidEngineCertificate {
    path: PathBuf,
    certificate: Certificate,
}

impl InvalidEngineCertificate {
    /// Looks into an Engine's data root. Returns `None` if the certificate is valid or unreadable.
    pub fn find(data_root: &Path, clock: &Clock) -> Option<InvalidEngineCertificate> {
        let path = data_root.join("swarm/certificates/swarm-node.crt");
        let chain = Certificate::parse_bundle(&external::file::read(&path).ok()?).ok()?;
        let certificate = chain.into_iter().next()?;
        let is_invalid = certificate.check_validity(0, clock.now()).is_err();
        is_invalid.then_some(InvalidEngineCertificate { path, certificate })
    }

    fn renew(&self, signer: &RootCa, cluster_id: &str, clock: &Clock) -> anyhow::Result<()> {
        let names = NodeNames {
            node_id: &self.certificate.common_name,
            role: Role::Worker,
            organization: cluster_id,
        };
        let issued = signer.issue_for_key(&self.certificate.public_key_info, names, clock.now())?;
        Ok(files::write_atomic(
            &self.path,
            &issued,
            files::PUBLIC_FILE_MODE,
        )?)
    }

    /// Returns whether this is a worker's certificate for the Engine that is paired with `manager`.
    fn is_paired_with(&self, manager: &Node) -> bool {
        self.certificate.node_subject().is_ok_and(|subject| {
            subject.role == Some(Role::Worker)
                && pair::engine_id(manager) == Some(subject.node_id.as_str())
        })
    }
}

/// Issues a new key and certificate to a stopped manager. If the manager is locked, `unlock_keys`
/// must include its unlock key. Also renews the certificate `engine`, if it belongs to the
/// manager's paired Engine. Performs blocking I/O.
pub fn renew_certificate(
    dir: &Path,
    engine: Option<InvalidEngineCertificate>,
    unlock_keys: &[UnlockKey],
    passphrases: &CaPassphrases,
    clock: &Clock,
) -> anyhow::Result<Renewal> {
    // Read the old certificate, which may be damaged. If it is readable, it can rule out a worker
    // early.
    let dir = StateDir::open_existing(dir)?;
    let node_key = NodeKey::read(&dir, unlock_keys)?;
    let key_file = KeyFile::new(&dir.certificates(), node_key.kek.clone());
    let old = read_certificate(&key_file)?;
    let subject = old.as_ref().and_then(|old| old.node_subject().ok());
    if let Some(subject) = &subject {
        ensure!(
            subject.role == Some(Role::Manager) || dir.has_raft_data(),
            "node {} is a worker and has no root CA key; join with an empty state directory and a \
             join token, then run `swarmctl node replace`",
            subject.node_id
        );
    }

    let stores = ReadOnlyStores::open(&dir, &node_key.ring()?, &RaftStoreOptions::default())?;

    // Prefer the log's identity, which has a checksum. A bad bit may have changed the names in the
    // certificate, which is why it needs renewing.
    let logged = stores.log.map(|log| log.identity().cloned());
    let (node_id, cluster_id) = match (logged, subject) {
        (Ok(Some(identity)), _) => (identity.node_id, identity.cluster_id),
        (_, Some(subject)) => (subject.node_id, subject.organization),
        (Ok(None), None) => bail!("the raft log has no identity"),
        (Err(error), None) => return Err(error.into()),
    };

    // Check against the store that the node is still a manager, and that the Engine is its partner.
    let store = Store::open(stores.db?)?;
    let cluster = store.view(|view| view.get::<Cluster>(&cluster_id))?;
    let cluster =
        cluster.with_context(|| format!("cluster {cluster_id} not found in the store"))?;
    let node = store.view(|view| view.get::<Node>(&node_id))?;
    let engine = engine.filter(|engine| {
        node.as_ref()
            .is_some_and(|node| engine.is_paired_with(node))
    });
    ensure!(
        node.is_some_and(|node| node.role == NodeRole::Manager as i32),
        "node {node_id} was demoted or removed; join with an empty state directory and a join token"
    );

    // Sign a new key with the stored root CA and the configured lifetime, as the leader would.
    let cluster = Cluster::clone(&cluster);
    let root = cluster.root_ca.unwrap_or_default();
    let config = cluster.spec.and_then(|spec| spec.ca_config);
    let lifetime = config.and_then(|config| config.node_cert_expiry);
    let lifetime = to_std_or_zero(lifetime.as_ref());
    let signer = load_local_signer(&root, passphrases, lifetime, clock.now())
        .context("cannot use the stored root CA")?;

    let key = PrivateKey::generate()?;
    let names = NodeNames {
        node_id: &node_id,
        role: Role::Manager,
        organization: &cluster.id,
    };
    let issued = signer.issue_for_key(&key.public_key_info()?, names, clock.now());
    let issued = issued.map_err(|error| match error {
        RootCaError::NoSigner => {
            anyhow!("the cluster uses an external CA, which must issue the certificate")
        }
        error => anyhow!("cannot use the stored root CA: {error}"),
    })?;
    let verified = signer.verify(&issued, clock.now())?;
    let leaf = verified.leaf();

    // Save the root certificate first, in case the node's file predates a root CA rotation.
    tls::save_root(&dir.certificates(), &root.ca_cert)?;
    key_file.write(&issued, &key, None)?;
    if let Some(engine) = &engine {
        engine
            .renew(&signer, &cluster.id, clock)
            .context("renewed the manager's certificate, but not that of its Docker Engine")?;
    }

    Ok(Renewal {
        includes_engine: engine.is_some(),
        before: old.map(|old| (old.not_before, old.not_after)),
        after: (leaf.not_before, leaf.not_after),
        node_id,
    })
}

/// Returns the current certificate, or `None` if it is missing, corrupt or for another key. The key
/// file must be readable, because it holds the data keys.
fn read_certificate(key_file: &KeyFile) -> anyhow::Result<Option<Certificate>> {
    match key_file.read() {
        Ok(pair) => Ok(Certificate::parse_bundle(&pair.certificate_pem)?
            .into_iter()
            .next()),
        Err(KeyFileError::Mismatch(_)) => Ok(None),
        Err(error) if error.is_missing() => Ok(None),
        Err(error @ KeyFileError::Key { .. }) => Err(anyhow!("{error}; {LOST_KEY_ADVICE}")),
        Err(error) => Err(error.into()),
    }
}
