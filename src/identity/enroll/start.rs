//! Node identity at startup: load it from disk, create a cluster, or join one.
//!
//! The CA key of a new cluster belongs in the replicated cluster object and is never written in
//! plaintext. A crash before the first commit would lose it for good, so it is kept in a file
//! sealed with the node's data encryption key (DEK) until [`remove_pending_ca_key`] is called.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use zeroize::Zeroizing;

use super::join::{self, JoinCredential, JoinError, JoinStage};
use super::token::{JoinToken, TokenError};
use crate::api::ids::new_id;
use crate::api::roles::Role;
use crate::identity::clock::Clock;
use crate::identity::files::{self, FileError};
use crate::identity::keys::ca_key::CaPassphrases;
use crate::identity::keys::dek::{self, Dek};
use crate::identity::keys::key_file::{CertAndKey, Kek, KeyFile, KeyFileError};
use crate::identity::keys::unlock_key::UnlockKey;
use crate::identity::pki::cert::{CertError, Certificate, Expiry, Subject};
use crate::identity::pki::issue::NodeNames;
use crate::identity::pki::root_ca::{RootCa, RootCaError};
use crate::identity::tls::connect::Address;
use crate::identity::tls::{self, SecurityConfig, SecurityError};

/// Subdirectory of the state directory that holds the certificates and the node key.
const CERTIFICATES_DIR: &str = "certificates";
/// A CA key left by an early SwarmKit version or supplied by an operator.
const ROOT_KEY_NAME: &str = "swarm-root-ca.key";
/// The sealed CA key of a new cluster, kept until the cluster object is stored.
const PENDING_ROOT_KEY_NAME: &str = ".swarm-root-ca.pending";
/// A file that exists once the manager has raft data.
const RAFT_FORMAT_FILE: &str = "raft/FORMAT";
/// ID prefix of clusters that require FIPS mode.
const FIPS_PREFIX: &str = "FIPS.";

/// An error loading or creating the node's identity.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("node is locked, and needs a valid unlock key")]
    Locked,
    #[error(
        "error while loading TLS certificate in {path}: {source}{}", remedy(.source), path = path.display()
    )]
    Load {
        path: PathBuf,
        source: SecurityError,
    },
    #[error(
        "invalid root CA in {path}: {source}; copy the file from another node or, on a manager, \
         run `swarm-db renew-certs` on the state directory"
    )]
    Root { path: PathBuf, source: RootCaError },
    #[error(
        "{dir} holds raft data, but the node or root CA certificate is missing; if the node key \
         still exists, run `swarm-db renew-certs`. Otherwise restore a backup into an empty \
         directory with `swarm-db restore`, or start with an empty one",
        dir = .0.display()
    )]
    RaftWithoutIdentity(PathBuf),
    #[error("node is not FIPS-enabled but cluster requires FIPS")]
    FipsRequired,
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error("joining failed at stage {stage}: {source}")]
    Join { stage: JoinStage, source: JoinError },
    #[error("cannot create root CA: {0}")]
    Create(RootCaError),
    #[error(transparent)]
    KeyFile(KeyFileError),
    #[error(transparent)]
    Security(#[from] SecurityError),
    #[error(transparent)]
    File(#[from] FileError),
}

/// Returns the advice to append to a certificate load error.
fn remedy(error: &SecurityError) -> &'static str {
    match error {
        SecurityError::Certificate(error) if error.is_expired() => {
            ". On a manager, run `swarm-db renew-certs` on the state directory and restart, \
             or start the last remaining manager with --force-new-cluster. A worker must \
             rejoin with a token and an empty state directory"
        }
        SecurityError::Certificate(CertError::NotYetValid { .. }) => {
            ". If the local clock is correct, the certificate was issued under a wrong \
             clock: on a manager, run `swarm-db renew-certs` on the state directory"
        }
        SecurityError::Certificate(_) | SecurityError::Tls(_) => {
            ". This file, swarm-node.key or swarm-root-ca.crt may be corrupt: on a manager, run \
             `swarm-db renew-certs` on the state directory"
        }
        SecurityError::KeyFile(KeyFileError::Mismatch(_)) => {
            ". On a manager, run `swarm-db renew-certs` on the state directory"
        }
        SecurityError::KeyFile(KeyFileError::Key { .. }) => {
            ". Restore the file from a copy, or run `swarmd leave --force` and join again with a \
             token. A sole manager has to restore a backup"
        }
        _ => "",
    }
}

impl From<KeyFileError> for StartError {
    fn from(error: KeyFileError) -> StartError {
        match error {
            KeyFileError::InvalidKek(_) => StartError::Locked,
            error => StartError::KeyFile(error),
        }
    }
}

/// Options for [`load_or_create`].
#[derive(Clone, Debug, Default)]
pub(crate) struct StartOptions {
    pub state_dir: PathBuf,
    /// Address of a manager to join. If unset, a node with no identity creates a cluster.
    pub join_addr: Option<String>,
    pub join_token: Option<String>,
    /// Availability requested when joining, as the protobuf enum value.
    pub availability: i32,
    /// Key that decrypts the key file of a locked manager.
    pub unlock_key: Option<UnlockKey>,
    /// Whether a new cluster has autolock enabled, using `unlock_key` if set.
    pub autolock: bool,
    /// Whether `--force-new-cluster` is set, in which case an expired node certificate is accepted.
    pub force_new_cluster: bool,
    /// Passphrases for the CA key in the cluster object.
    pub ca_passphrases: Arc<CaPassphrases>,
    pub clock: Clock,
}

impl StartOptions {
    /// Returns the unlock key as a key encryption key (KEK). Its [`Kek::version`] is 0 (unknown).
    fn kek(&self) -> Kek {
        let key = self.unlock_key.as_ref();
        Kek::new(key.map_or(&[], |key| key.as_bytes()), 0)
    }

    /// Returns default options, which create a cluster in an empty `state_dir`.
    pub(crate) fn new(state_dir: &Path) -> StartOptions {
        StartOptions {
            state_dir: state_dir.to_owned(),
            ..StartOptions::default()
        }
    }
}

pub fn certificates_dir(state_dir: &Path) -> PathBuf {
    state_dir.join(CERTIFICATES_DIR)
}

/// Reads the node's identity from its certificate, which is never encrypted.
pub fn read_subject(state_dir: &Path) -> Option<Subject> {
    let path = KeyFile::new(&certificates_dir(state_dir), Kek::default()).certificate_path();
    let bundle = Certificate::parse_bundle(&std::fs::read(path).ok()?).ok()?;
    bundle.first()?.node_subject().ok()
}

/// Returns whether a node certificate exists, valid or not.
pub(crate) fn has_certificate(state_dir: &Path) -> bool {
    let key_file = KeyFile::new(&certificates_dir(state_dir), Kek::default());
    key_file.certificate_path().exists()
}

/// Loads the node's identity, or creates a cluster, or joins one.
pub(crate) async fn load_or_create(
    options: &StartOptions,
) -> Result<Arc<SecurityConfig>, StartError> {
    let security = load_create_or_join(options).await?;
    let passphrases = options.ca_passphrases.clone();
    Ok(Arc::new(security.with_ca_passphrases(passphrases)))
}

async fn load_create_or_join(options: &StartOptions) -> Result<SecurityConfig, StartError> {
    files::ensure_dir(&options.state_dir, files::PRIVATE_DIR_MODE)?;
    let dir = certificates_dir(&options.state_dir);
    let key_file = Arc::new(KeyFile::new(&dir, options.kek()));
    key_file.migrate_legacy_key()?;

    let root = load_root(&dir, &options.clock)?;
    let cert_and_key = key_file.read();
    if let (Some(root), Ok(cert_and_key)) = (&root, &cert_and_key) {
        return load(options, key_file, root.clone(), cert_and_key);
    }

    // A key that exists but cannot be read is an error, and no reason to create a new identity.
    match cert_and_key {
        Err(KeyFileError::InvalidKek(_)) => return Err(StartError::Locked),
        Err(error) if root.is_some() && !error.is_missing() => {
            return Err(StartError::Load {
                path: key_file.certificate_path(),
                source: error.into(),
            });
        }
        _ => {}
    }

    // A new identity would overwrite the key that opens the raft data.
    if options.state_dir.join(RAFT_FORMAT_FILE).exists() {
        return Err(StartError::RaftWithoutIdentity(options.state_dir.clone()));
    }

    match &options.join_addr {
        Some(address) => join_cluster(options, key_file, root, address).await,
        None => create_cluster(options, &dir),
    }
}

/// Removes the sealed copy of the CA key. Call it once the cluster object is durable.
pub(crate) fn remove_pending_ca_key(state_dir: &Path) -> Result<(), FileError> {
    files::remove(&certificates_dir(state_dir).join(PENDING_ROOT_KEY_NAME))
}

fn load_root(dir: &Path, clock: &Clock) -> Result<Option<RootCa>, StartError> {
    let path = tls::root_path(dir);
    let Some(roots) = files::read_if_present(&path)? else {
        return Ok(None);
    };

    let key_path = dir.join(ROOT_KEY_NAME);
    let key = files::read_if_present(&key_path)?.map(Zeroizing::new);
    let root = match key.map(|key| RootCa::with_key(&roots, &key, clock.now())) {
        None => RootCa::from_roots(&roots, clock.now()),
        // The root may have been rotated since the key was written. That is no error, because the
        // key is needed only to create the cluster object.
        Some(Err(RootCaError::KeyMismatch)) => {
            let path = key_path.display();
            tracing::warn!(%path, "ignoring CA key that does not match the root certificate");
            RootCa::from_roots(&roots, clock.now())
        }
        Some(root) => root,
    };

    root.map(Some)
        .map_err(|source| StartError::Root { path, source })
}

fn load(
    options: &StartOptions,
    key_file: Arc<KeyFile>,
    root: RootCa,
    cert_and_key: &CertAndKey,
) -> Result<SecurityConfig, StartError> {
    let dir = certificates_dir(&options.state_dir);
    let path = key_file.certificate_path();
    let root = match key_file.dek() {
        Some(dek) if !root.can_sign() => with_pending_ca_key(&dir, root, &dek, &options.clock)?,
        _ => root,
    };

    let clock = options.clock.clone();
    let expiry = Expiry::ignore_if(options.force_new_cluster);
    let security = SecurityConfig::new(key_file, root, cert_and_key, clock, expiry)
        .map_err(|source| StartError::Load { path, source })?;

    if security.current().cluster_id().starts_with(FIPS_PREFIX) {
        return Err(StartError::FipsRequired);
    }
    Ok(security)
}

/// Adds the sealed CA key to `root`, in case the node stopped before storing the cluster object.
fn with_pending_ca_key(
    dir: &Path,
    root: RootCa,
    dek: &Dek,
    clock: &Clock,
) -> Result<RootCa, FileError> {
    let path = dir.join(PENDING_ROOT_KEY_NAME);
    let Some(sealed) = files::read_if_present(&path)? else {
        return Ok(root);
    };

    let key = dek::open(&sealed, Some(dek.as_bytes())).map_err(|error| error.to_string());
    let signing_root = key.and_then(|key| {
        RootCa::with_key(root.roots_pem(), &key, clock.now()).map_err(|error| error.to_string())
    });
    Ok(signing_root.unwrap_or_else(|error| {
        tracing::warn!(path = %path.display(), error, "ignoring unusable pending CA key");
        root
    }))
}

/// Generates a root CA, a cluster ID and the first manager's certificate.
fn create_cluster(options: &StartOptions, dir: &Path) -> Result<SecurityConfig, StartError> {
    let now = options.clock.now();
    let root = RootCa::generate(now).map_err(StartError::Create)?;
    let node_id = new_id();
    let cluster_id = new_id();
    let names = NodeNames {
        node_id: &node_id,
        role: Role::Manager,
        organization: &cluster_id,
    };
    let pair = CertAndKey::generate(&root, names, now).map_err(StartError::Create)?;

    // An unlock key alone does not enable autolock. With autolock but no unlock key, the manager
    // later generates one, and encrypts its key file once the cluster object holds that key.
    let kek = if options.autolock {
        options.kek()
    } else {
        Kek::default()
    };
    let key_file = Arc::new(KeyFile::new(dir, kek));
    let dek = Dek::generate().map_err(KeyFileError::Headers)?;

    // Write the node's key and certificate last. Until they exist, a restart creates the cluster
    // again from the beginning.
    files::ensure_dir(dir, files::PUBLIC_DIR_MODE)?;
    save_pending_ca_key(dir, &root, &dek)?;
    tls::save_root(dir, root.roots_pem())?;
    key_file.set_initial_dek(dek);
    key_file.write(&pair.certificate_pem, &pair.key, None)?;
    tracing::info!(%cluster_id, %node_id, "created a new cluster");

    let clock = options.clock.clone();
    let security = SecurityConfig::new(key_file, root, &pair, clock, Expiry::Enforce)?;
    Ok(security)
}

fn save_pending_ca_key(dir: &Path, root: &RootCa, dek: &Dek) -> Result<(), StartError> {
    let Some((_, key)) = root.signing_pem() else {
        return Ok(());
    };
    let sealed = dek::seal(key, Some(dek.as_bytes()))
        .map_err(|_| StartError::Create(RootCaError::NoSigner))?;
    let path = dir.join(PENDING_ROOT_KEY_NAME);
    files::write_atomic(&path, &sealed, files::PRIVATE_FILE_MODE)?;
    Ok(())
}

async fn join_cluster(
    options: &StartOptions,
    key_file: Arc<KeyFile>,
    root: Option<RootCa>,
    address: &str,
) -> Result<SecurityConfig, StartError> {
    let dir = certificates_dir(&options.state_dir);
    let managers = Address::tcp(address);
    let join_error = |stage| move |source| StartError::Join { stage, source };

    // Reject a malformed token before contacting a manager.
    let token = options.join_token.as_deref().map(JoinToken::parse);
    let token = token.transpose()?;
    let digest = token.as_ref().map(|token| &token.digest);

    // An earlier attempt may have left the root of another cluster.
    let matches_token = |root: &RootCa| digest.is_none_or(|digest| digest == root.digest());
    let root = match root.filter(matches_token) {
        Some(root) => root,
        None => {
            if token.as_ref().is_some_and(|token| token.fips) {
                return Err(StartError::FipsRequired);
            }
            JoinStage::Ca.begin();
            let root = join::download_root(&managers, digest, &options.clock)
                .await
                .map_err(join_error(JoinStage::Ca))?;
            tls::save_root(&dir, root.roots_pem())?;
            root
        }
    };

    // With the root to verify the manager, it is safe to send the token.
    let credential = JoinCredential::Token {
        token: options.join_token.clone().unwrap_or_default(),
        availability: options.availability,
    };
    JoinStage::Certificate.begin();
    let issued = join::obtain_certificate(&managers, &root, &credential, &options.clock)
        .await
        .map_err(join_error(JoinStage::Certificate))?;

    let pair = issued.cert_and_key;
    key_file.write(&pair.certificate_pem, &pair.key, Some(issued.kek))?;
    let clock = options.clock.clone();
    let security = SecurityConfig::new(key_file, root, &pair, clock, Expiry::Enforce)?;

    let credentials = security.current();
    tracing::info!(
        cluster_id = credentials.cluster_id(),
        node_id = credentials.node_id(),
        "obtained node certificate"
    );
    Ok(security)
}

#[cfg(test)]
mod tests {

    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::time::Duration;

    use tempfile::TempDir;

    use super::*;
    use crate::identity::pki::pem;
    use crate::identity::testutil::TestCluster;
    use crate::testutil::syncs::assert_syncs;

    async fn start(dir: &TempDir) -> Result<Arc<SecurityConfig>, StartError> {
        load_or_create(&StartOptions::new(dir.path())).await
    }

    fn path(dir: &TempDir, name: &str) -> PathBuf {
        certificates_dir(dir.path()).join(name)
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o7777
    }

    /// Lists the files under `dir` recursively.
    fn files(dir: &Path) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                paths.extend(files(&path));
            } else {
                paths.push(path);
            }
        }
        paths
    }

    #[tokio::test]
    async fn new_cluster_keeps_ca_key_sealed() {
        let outer = tempfile::tempdir().unwrap();
        let dir = outer.path().join("deep/state");
        let security = load_or_create(&StartOptions::new(&dir)).await.unwrap();
        let credentials = security.current();
        assert_eq!(credentials.role(), Role::Manager);
        assert!(crate::api::ids::is_valid_id(credentials.node_id()));
        assert!(crate::api::ids::is_valid_id(credentials.cluster_id()));
        assert!(credentials.root().can_sign());
        assert_eq!(security.key_file().dek().unwrap().as_bytes().len(), 32);
        let (certificate, key) = credentials.root().signing_pem().unwrap();
        assert_eq!(certificate, credentials.root().roots_pem());

        assert_eq!(mode(&dir), 0o700);
        for file in files(&dir) {
            let expected = match file.extension() {
                Some(extension) if extension == "crt" => 0o644,
                _ => 0o600,
            };
            assert_eq!(mode(&file), expected, "{}", file.display());
            let content = fs::read(&file).unwrap();
            let key = pem::first(key).unwrap();
            let position = content
                .windows(key.der.len())
                .position(|part| part == key.der.as_slice());
            assert_eq!(position, None, "the CA key is in {}", file.display());
        }
        remove_pending_ca_key(&dir).unwrap();
        let certificates = certificates_dir(&dir);
        let mut names: Vec<_> = files(&certificates)
            .iter()
            .map(|file| {
                file.strip_prefix(&certificates)
                    .unwrap()
                    .display()
                    .to_string()
            })
            .collect();
        names.sort();
        assert_eq!(
            names,
            ["swarm-node.crt", "swarm-node.key", "swarm-root-ca.crt"]
        );
        // The removal is idempotent.
        remove_pending_ca_key(&dir).unwrap();
    }

    #[tokio::test]
    async fn restart_keeps_identity() {
        let dir = tempfile::tempdir().unwrap();
        let first = start(&dir).await.unwrap();
        let key = first
            .current()
            .root()
            .signing_pem()
            .map(|(_, key)| key.to_vec());
        // Until the cluster object is stored, the CA key survives a restart in the pending file.
        let second = start(&dir).await.unwrap();
        assert_eq!(second.current().node_id(), first.current().node_id());
        assert_eq!(second.current().cluster_id(), first.current().cluster_id());
        assert_eq!(second.key_file().dek(), first.key_file().dek());
        assert_eq!(
            second
                .current()
                .root()
                .signing_pem()
                .map(|(_, key)| key.to_vec()),
            key
        );
        remove_pending_ca_key(dir.path()).unwrap();
        let third = start(&dir).await.unwrap();
        assert!(!third.current().root().can_sign());
        assert_eq!(third.current().tls_info(), first.current().tls_info());
    }

    #[tokio::test]
    async fn interrupted_creation_starts_over() {
        let dir = tempfile::tempdir().unwrap();
        let first = start(&dir).await.unwrap();
        for missing in ["swarm-node.crt", "swarm-node.key", "swarm-root-ca.crt"] {
            fs::remove_file(path(&dir, missing)).unwrap();
            let next = start(&dir).await.unwrap();
            assert_ne!(
                next.current().cluster_id(),
                first.current().cluster_id(),
                "{missing}"
            );
            assert!(next.current().root().can_sign());
        }
        // A manager with raft data must never get a new identity.
        fs::create_dir(dir.path().join("raft")).unwrap();
        fs::write(dir.path().join(RAFT_FORMAT_FILE), "1").unwrap();
        start(&dir).await.unwrap();
        fs::remove_file(path(&dir, "swarm-node.crt")).unwrap();
        let error = start(&dir).await.unwrap_err();
        assert!(
            matches!(error, StartError::RaftWithoutIdentity(_)),
            "{error}"
        );
        assert!(path(&dir, "swarm-node.key").exists());
    }

    #[tokio::test]
    async fn locked_node_requires_unlock_key() {
        let dir = tempfile::tempdir().unwrap();
        let first = start(&dir).await.unwrap();
        let cert_and_key = first.key_file().read().unwrap();
        let kek = Kek::new(b"unlock", 5);
        first
            .key_file()
            .write(&cert_and_key.certificate_pem, &cert_and_key.key, Some(kek))
            .unwrap();
        for unlock_key in [None, UnlockKey::from_bytes(b"wrong")] {
            let options = StartOptions {
                unlock_key,
                ..StartOptions::new(dir.path())
            };
            let error = load_or_create(&options).await.unwrap_err();
            assert_eq!(
                error.to_string(),
                "node is locked, and needs a valid unlock key"
            );
        }
        let options = StartOptions {
            unlock_key: UnlockKey::from_bytes(b"unlock"),
            ..StartOptions::new(dir.path())
        };
        let unlocked = load_or_create(&options).await.unwrap();
        assert_eq!(unlocked.current().node_id(), first.current().node_id());
        assert_eq!(unlocked.key_file().dek(), first.key_file().dek());
        // Even without its root certificate, a locked node does not create a new cluster.
        fs::remove_file(path(&dir, "swarm-root-ca.crt")).unwrap();
        assert!(matches!(start(&dir).await, Err(StartError::Locked)));
    }

    #[tokio::test]
    async fn invalid_certificates_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let security = start(&dir).await.unwrap();
        let day = 24 * 3600;
        let options_after_days = |days: i64, force_new_cluster| StartOptions {
            clock: Clock::with_offset(days * day),
            force_new_cluster,
            ..StartOptions::new(dir.path())
        };
        // The certificate expires after 90 days. `force_new_cluster` accepts an expired one,
        // but still rejects one from the future.
        let error = load_or_create(&options_after_days(100, false))
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("error while loading TLS certificate in"),
            "{error}"
        );
        assert!(error.contains("expired"), "{error}");
        assert!(error.contains("--force-new-cluster"), "{error}");
        assert!(load_or_create(&options_after_days(100, true)).await.is_ok());
        let error = load_or_create(&options_after_days(-1, true))
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("not valid before"), "{error}");

        let other = TestCluster::new();
        fs::write(path(&dir, "swarm-root-ca.crt"), other.root.roots_pem()).unwrap();
        let error = start(&dir).await.unwrap_err().to_string();
        assert!(error.contains("unknown authority"), "{error}");
        fs::write(path(&dir, "swarm-root-ca.crt"), "garbage").unwrap();
        let error = start(&dir).await.unwrap_err().to_string();
        assert!(error.contains("swarm-root-ca.crt"), "{error}");
        drop(security);
    }

    // An operator-supplied CA key stays on disk after a root rotation.
    #[tokio::test]
    async fn key_of_previous_root_is_ignored() {
        let (cluster, previous) = (TestCluster::new(), TestCluster::new());
        let node = cluster.node("manager", Role::Manager);
        for (key_owner, can_sign) in [(&cluster, true), (&previous, false)] {
            let (_, key) = key_owner.root.signing_pem().unwrap();
            fs::write(path(&node.dir, ROOT_KEY_NAME), key).unwrap();
            let security = start(&node.dir).await.unwrap();
            assert_eq!(security.current().node_id(), "manager");
            assert_eq!(security.current().root().can_sign(), can_sign);
        }
    }

    #[tokio::test]
    async fn fips_clusters_are_rejected() {
        let cluster = TestCluster::new();
        let cert_and_key =
            cluster.cert_and_key_in_organization("node", Role::Worker, "FIPS.cluster");
        let node = cluster.node_with(&cert_and_key, Clock::system());
        let error = start(&node.dir).await.unwrap_err();
        assert_eq!(
            error.to_string(),
            "node is not FIPS-enabled but cluster requires FIPS"
        );

        let empty = tempfile::tempdir().unwrap();
        let token = JoinToken::generate(cluster.root.digest(), true).unwrap();
        let options = StartOptions {
            join_addr: Some("127.0.0.1:1".into()),
            join_token: Some(token.as_str().to_owned()),
            ..StartOptions::new(empty.path())
        };
        let error = load_or_create(&options).await.unwrap_err();
        assert!(matches!(error, StartError::FipsRequired), "{error}");
    }

    #[tokio::test]
    async fn malformed_token_fails_immediately() {
        let empty = tempfile::tempdir().unwrap();
        let options = StartOptions {
            join_addr: Some("127.0.0.1:1".into()),
            join_token: Some("invalidtoken".into()),
            ..StartOptions::new(empty.path())
        };
        let error = load_or_create(&options).await.unwrap_err();
        assert_eq!(error.to_string(), "invalid join token");
    }

    #[tokio::test(start_paused = true)]
    async fn join_fails_when_manager_is_unreachable() {
        let empty = tempfile::tempdir().unwrap();
        let token = JoinToken::generate(TestCluster::new().root.digest(), false).unwrap();
        let options = StartOptions {
            join_addr: Some("127.0.0.1:1".into()),
            join_token: Some(token.as_str().to_owned()),
            ..StartOptions::new(empty.path())
        };
        let started = tokio::time::Instant::now();
        let error = load_or_create(&options).await.unwrap_err().to_string();
        assert!(error.contains("127.0.0.1:1"), "{error}");
        assert!(
            started.elapsed() >= Duration::from_secs(8),
            "four retries, 2 s apart"
        );
        assert!(!path(&empty, "swarm-root-ca.crt").exists());
    }

    #[test]
    fn ca_key_and_root_are_durable_before_the_node_key() {
        let dir = tempfile::tempdir().unwrap();
        let order = [
            PENDING_ROOT_KEY_NAME,
            "swarm-root-ca.crt",
            "swarm-node.key",
            CERTIFICATES_DIR,
        ];
        let options = StartOptions::new(dir.path());
        assert_syncs(&order, || {
            create_cluster(&options, &certificates_dir(dir.path()))
        })
        .unwrap();
    }

    #[tokio::test]
    async fn new_cluster_is_locked_only_with_autolock_and_a_key() {
        for (autolock, key, is_locked) in [
            (true, "key", true),
            (false, "key", false),
            (true, "", false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let options = StartOptions {
                autolock,
                unlock_key: UnlockKey::from_bytes(key.as_bytes()),
                ..StartOptions::new(dir.path())
            };
            load_or_create(&options).await.unwrap();

            let needs_key = matches!(start(&dir).await, Err(StartError::Locked));
            assert_eq!(needs_key, is_locked, "autolock {autolock}, key {key:?}");
        }
    }

    #[tokio::test]
    async fn damaged_file_is_no_reason_for_a_new_identity() {
        let cluster = TestCluster::new();
        for (name, expected) in [
            ("swarm-node.key", "invalid node key"),
            ("swarm-node.crt", "does not match the node key"),
            ("swarm-root-ca.crt", "invalid root certificates"),
            (ROOT_KEY_NAME, "malformed private key"),
        ] {
            let node = cluster.node("node", Role::Manager);
            fs::write(path(&node.dir, name), "garbage").unwrap();
            let paths = files(node.dir.path());
            let contents = || Vec::from_iter(paths.iter().map(|path| fs::read(path).unwrap()));
            let before = contents();

            let error = start(&node.dir).await.unwrap_err().to_string();
            assert!(error.contains(expected), "{name}: {error}");
            assert_eq!(contents(), before, "{name}");
        }
    }

    #[tokio::test]
    async fn damaged_or_foreign_pending_ca_key_is_ignored() {
        let (cluster, foreign) = (TestCluster::new(), TestCluster::new());
        let node = cluster.node("node", Role::Manager);
        let dek = node.security.key_file().ensure_dek().unwrap();
        let other_dek = Dek::generate().unwrap();

        for (row, root, dek, can_sign) in [
            ("intact", &cluster.root, &dek, true),
            ("other data key", &cluster.root, &other_dek, false),
            ("other root", &foreign.root, &dek, false),
        ] {
            save_pending_ca_key(&certificates_dir(node.dir.path()), root, dek).unwrap();
            let security = start(&node.dir).await.unwrap();
            assert_eq!(security.current().root().can_sign(), can_sign, "{row}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stored_root_is_used_unless_the_token_names_another() {
        let (stored, other) = (TestCluster::new().root, TestCluster::new().root);
        let token = |root: &RootCa| JoinToken::generate(root.digest(), false).unwrap();

        // The manager is unreachable, so the join fails at the first stage that it does not skip.
        for (row, token, expected) in [
            ("same root", Some(token(&stored)), JoinStage::Certificate),
            ("no token", None, JoinStage::Certificate),
            ("other root", Some(token(&other)), JoinStage::Ca),
        ] {
            let dir = tempfile::tempdir().unwrap();
            tls::save_root(&certificates_dir(dir.path()), stored.roots_pem()).unwrap();
            let options = StartOptions {
                join_addr: Some("127.0.0.1:1".into()),
                join_token: token.map(|token| token.as_str().to_owned()),
                ..StartOptions::new(dir.path())
            };
            let error = load_or_create(&options).await.unwrap_err();
            let is_expected = matches!(error, StartError::Join { stage, .. } if stage == expected);
            assert!(is_expected, "{row}: {error}");
        }
    }
}
