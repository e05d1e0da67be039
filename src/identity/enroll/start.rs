//! What a node does about its identity when it starts: load it, create a cluster, or join one.
//!
//! The decisions are those of spec 02 section 7. Creating a cluster writes the CA key nowhere in
//! clear; its home is the cluster object in the replicated store. Between the first files and the
//! first commit a crash would lose it, and with it the ability to ever issue a certificate, so it
//! waits in a file sealed with the node's data key until [`cluster_is_stored`] is called.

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
use crate::identity::keys::key_file::{Kek, KeyFile, KeyFileError, NodePair};
use crate::identity::keys::unlock_key::UnlockKey;
use crate::identity::pki::cert::CertError;
use crate::identity::pki::issue::NodeNames;
use crate::identity::pki::private_key::{KeyError, PrivateKey};
use crate::identity::pki::root_ca::{RootCa, RootCaError, RootCaParts};
use crate::identity::tls::connect::Address;
use crate::identity::tls::{self, SecurityConfig, SecurityError};

/// Subdirectory of the state directory for everything public about the node, and its key.
const CERTIFICATES: &str = "certificates";
/// A CA key left by very old versions, or put there by an operator.
const ROOT_KEY_NAME: &str = "swarm-root-ca.key";
/// The sealed CA key of a cluster whose object is not yet stored.
const PENDING_ROOT_KEY_NAME: &str = ".swarm-root-ca.pending";
/// Exists as soon as a manager has kept raft data.
const RAFT_FORMAT: &str = "raft/FORMAT";
/// Prefix of the IDs of clusters that only take nodes in FIPS mode.
const FIPS_PREFIX: &str = "FIPS.";

/// Why a node has no usable identity.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("node is locked, and needs a valid unlock key")]
    Locked,
    #[error(
        "error while loading TLS certificate in {path}: {source}{}", way_out(.source), path = path.display()
    )]
    Load {
        path: PathBuf,
        source: SecurityError,
    },
    #[error("the root CA in {path} cannot be used: {source}", path = path.display())]
    Root { path: PathBuf, source: RootCaError },
    #[error(
        "{dir} holds raft data of a cluster, but the certificate of the node is missing; `swarm-db renew-certs` makes \
         another one if the key is still there. Else restore a backup with `swarm-db restore` into an empty \
         directory, or start with an empty one",
        dir = .0.display()
    )]
    RaftWithoutIdentity(PathBuf),
    #[error("node is not FIPS-enabled but cluster requires FIPS")]
    FipsRequired,
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error("joining failed at stage {stage}: {source}")]
    Join { stage: JoinStage, source: JoinError },
    #[error("a new root CA could not be created: {0}")]
    Create(RootCaError),
    #[error("a new key could not be created: {0}")]
    Key(#[from] KeyError),
    #[error(transparent)]
    KeyFile(KeyFileError),
    #[error(transparent)]
    Security(#[from] SecurityError),
    #[error(transparent)]
    File(#[from] FileError),
}

/// What helps a node that was off for longer than its certificate lasts.
fn way_out(error: &SecurityError) -> &'static str {
    match error {
        SecurityError::Certificate(error) if error.is_expired() => {
            ". A stopped manager gets another one with `swarm-db renew-certs` and its state directory, and starts as \
             usual then; the last manager that is left may be started with --force-new-cluster instead. A worker joins \
             anew, with a token and an empty state directory"
        }
        SecurityError::Certificate(CertError::NotYetValid { .. }) => {
            ". If the clock here is right, the certificate was issued when one was wrong: a stopped manager gets another \
             one with `swarm-db renew-certs` and its state directory"
        }
        SecurityError::KeyFile(KeyFileError::Mismatch(_)) => {
            ". A stopped manager gets another one with `swarm-db renew-certs` and its state directory"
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

/// What decides about the identity of a node that starts.
#[derive(Clone, Debug)]
pub struct StartOptions {
    pub state_dir: PathBuf,
    /// A manager of the cluster to join; without it, a node without identity creates a cluster.
    pub join_addr: Option<String>,
    pub join_token: Option<String>,
    /// Availability a joining node asks for, as the API's enum value.
    pub availability: i32,
    /// Opens the key file of a locked manager.
    pub unlock_key: Option<UnlockKey>,
    /// A new cluster is locked, with the unlock key if there is one.
    pub autolock: bool,
    /// Accepts certificates whose time is past.
    pub force_new_cluster: bool,
    /// Over the CA key in the cluster object.
    pub ca_passphrases: Arc<CaPassphrases>,
    pub clock: Clock,
}

impl StartOptions {
    /// The unlock key, if there is one.
    fn kek(&self) -> Kek {
        let key = self.unlock_key.as_ref();
        Kek::new(key.map_or(&[], |key| key.as_bytes()), 0)
    }

    /// A node in this state directory that joins nobody.
    pub fn new(state_dir: &Path) -> StartOptions {
        StartOptions {
            state_dir: state_dir.to_owned(),
            join_addr: None,
            join_token: None,
            availability: 0,
            unlock_key: None,
            autolock: false,
            force_new_cluster: false,
            ca_passphrases: Arc::default(),
            clock: Clock::system(),
        }
    }
}

/// The `certificates` directory of a state directory.
pub fn certificates_dir(state_dir: &Path) -> PathBuf {
    state_dir.join(CERTIFICATES)
}

/// Whether the node has been given a certificate at some time.
pub fn has_certificate(state_dir: &Path) -> bool {
    let dir = certificates_dir(state_dir);
    KeyFile::new(&dir, Kek::default())
        .certificate_path()
        .exists()
}

/// Loads the node's identity, or creates a cluster, or joins one.
pub async fn load_or_create(options: &StartOptions) -> Result<Arc<SecurityConfig>, StartError> {
    let security = load_or_obtain(options).await?;
    let passphrases = options.ca_passphrases.clone();
    Ok(Arc::new(security.with_ca_passphrases(passphrases)))
}

async fn load_or_obtain(options: &StartOptions) -> Result<SecurityConfig, StartError> {
    files::ensure_dir(&options.state_dir, files::PRIVATE_DIR)?;
    let dir = certificates_dir(&options.state_dir);
    let key_file = Arc::new(KeyFile::new(&dir, options.kek()));
    key_file.migrate()?;

    let root = load_root(&dir, &options.clock)?;
    let pair = key_file.read();
    if let (Some(root), Ok(pair)) = (&root, &pair) {
        return load(options, key_file, root.clone(), pair);
    }
    match pair {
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
    if options.state_dir.join(RAFT_FORMAT).exists() {
        return Err(StartError::RaftWithoutIdentity(options.state_dir.clone()));
    }
    match &options.join_addr {
        Some(address) => join_cluster(options, key_file, root, address).await,
        None => create_cluster(options, &dir),
    }
}

/// To be called once the cluster object, and with it the CA key, is safely stored: removes the sealed
/// copy of the key.
pub fn cluster_is_stored(state_dir: &Path) -> Result<(), FileError> {
    files::remove(&certificates_dir(state_dir).join(PENDING_ROOT_KEY_NAME))
}

fn load_root(dir: &Path, clock: &Clock) -> Result<Option<RootCa>, StartError> {
    let path = tls::root_path(dir);
    let Some(roots) = files::read_if_present(&path)? else {
        return Ok(None);
    };
    let key_path = dir.join(ROOT_KEY_NAME);
    let key = files::read_if_present(&key_path)?.map(Zeroizing::new);
    let parts = RootCaParts {
        roots: &roots,
        signing: key.as_ref().map(|key| (roots.as_slice(), key.as_slice())),
        ..RootCaParts::default()
    };
    let root = match RootCa::new(parts, clock.now()) {
        // The root may have been replaced since the key was put there. Only who founds a cluster needs it.
        Err(RootCaError::KeyMismatch) => {
            let path = key_path.display();
            tracing::warn!(%path, "ignoring the key of another root CA; no cluster can be founded with it");
            RootCa::trusting(&roots, clock.now())
        }
        root => root,
    };
    root.map(Some)
        .map_err(|source| StartError::Root { path, source })
}

fn load(
    options: &StartOptions,
    key_file: Arc<KeyFile>,
    root: RootCa,
    pair: &NodePair,
) -> Result<SecurityConfig, StartError> {
    let dir = certificates_dir(&options.state_dir);
    let path = key_file.certificate_path();
    let dek = key_file.dek();
    let root = match dek {
        Some(dek) if !root.can_sign() => with_pending_key(&dir, root, &dek, &options.clock)?,
        _ => root,
    };
    let clock = options.clock.clone();
    let allow_expired = options.force_new_cluster;
    let security = SecurityConfig::new(&dir, key_file, root, pair, clock, allow_expired)
        .map_err(|source| StartError::Load { path, source })?;
    if security.current().cluster_id().starts_with(FIPS_PREFIX) {
        return Err(StartError::FipsRequired);
    }
    Ok(security)
}

/// Adds the CA key of a cluster whose object may not have been stored before the last stop.
fn with_pending_key(
    dir: &Path,
    root: RootCa,
    dek: &Dek,
    clock: &Clock,
) -> Result<RootCa, FileError> {
    let path = dir.join(PENDING_ROOT_KEY_NAME);
    let Some(sealed) = files::read_if_present(&path)? else {
        return Ok(root);
    };
    let opened = dek::open(&sealed, Some(dek.as_bytes())).map_err(|error| error.to_string());
    let with_key = opened.and_then(|key| {
        let parts = RootCaParts {
            roots: root.roots_pem(),
            signing: Some((root.roots_pem(), &key)),
            ..RootCaParts::default()
        };
        RootCa::new(parts, clock.now()).map_err(|error| error.to_string())
    });
    Ok(with_key.unwrap_or_else(|error| {
        tracing::warn!(path = %path.display(), error, "ignoring a sealed CA key");
        root
    }))
}

/// Makes a root CA, a cluster ID and the first manager's certificate.
fn create_cluster(options: &StartOptions, dir: &Path) -> Result<SecurityConfig, StartError> {
    let now = options.clock.now();
    let root = RootCa::generate(now).map_err(StartError::Create)?;
    let key = PrivateKey::generate()?;
    let (node_id, cluster_id) = (new_id(), new_id());
    let names = NodeNames {
        node_id: &node_id,
        role: Role::Manager,
        organization: &cluster_id,
    };
    let certificate_pem = root
        .issue_for_key(&key.public_key_info()?, names, now)
        .map_err(StartError::Create)?;
    let pair = NodePair {
        certificate_pem,
        key,
    };

    // A key that was given for another reason locks nothing. Without one, the manager locks itself as soon as the
    // key it makes is stored.
    let kek = match options.autolock {
        true => options.kek(),
        false => Kek::default(),
    };
    let key_file = Arc::new(KeyFile::new(dir, kek));
    let dek = Dek::generate().map_err(KeyFileError::Headers)?;
    files::ensure_dir(dir, files::PUBLIC_DIR)?;
    seal_pending_key(dir, &root, &dek)?;
    tls::save_root(dir, root.roots_pem())?;
    key_file.set_initial_dek(dek);
    key_file.write(&pair.certificate_pem, &pair.key, None)?;
    tracing::info!(%cluster_id, %node_id, "created a new cluster");
    let clock = options.clock.clone();
    Ok(SecurityConfig::new(
        dir, key_file, root, &pair, clock, false,
    )?)
}

fn seal_pending_key(dir: &Path, root: &RootCa, dek: &Dek) -> Result<(), StartError> {
    let Some((_, key)) = root.signing_pem() else {
        return Ok(());
    };
    let sealed = dek::seal(key, Some(dek.as_bytes()))
        .map_err(|_| StartError::Create(RootCaError::NoSigner))?;
    let path = dir.join(PENDING_ROOT_KEY_NAME);
    Ok(files::write_atomic(&path, &sealed, files::PRIVATE_FILE)?)
}

async fn join_cluster(
    options: &StartOptions,
    key_file: Arc<KeyFile>,
    root: Option<RootCa>,
    address: &str,
) -> Result<SecurityConfig, StartError> {
    let dir = certificates_dir(&options.state_dir);
    let managers = Address::tcp(address);
    let failed = |stage| move |source| StartError::Join { stage, source };
    // What is no token at all is told before anybody is asked.
    let token = options.join_token.as_deref().map(JoinToken::parse);
    let token = token.transpose()?;
    // An earlier attempt may have left the root of another cluster: the token says which one is meant.
    let is_meant = |root: &RootCa| match &token {
        Some(token) => token.digest == *root.digest(),
        None => true,
    };
    let root = match root.filter(is_meant) {
        Some(root) => root,
        None => {
            if token.as_ref().is_some_and(|token| token.fips) {
                return Err(StartError::FipsRequired);
            }
            let digest = token.as_ref().map(|token| &token.digest);
            JoinStage::Ca.begin();
            let root = join::download_root(&managers, digest, &options.clock)
                .await
                .map_err(failed(JoinStage::Ca))?;
            tls::save_root(&dir, root.roots_pem())?;
            root
        }
    };
    let applicant = JoinCredential::Token {
        token: options.join_token.clone().unwrap_or_default(),
        availability: options.availability,
    };
    JoinStage::Certificate.begin();
    let obtained = join::obtain_certificate(&managers, &root, &applicant, &options.clock)
        .await
        .map_err(failed(JoinStage::Certificate))?;
    let pair = obtained.pair;
    key_file.write(&pair.certificate_pem, &pair.key, Some(obtained.kek))?;
    let clock = options.clock.clone();
    let security = SecurityConfig::new(&dir, key_file, root, &pair, clock, false)?;
    let credentials = security.current();
    tracing::info!(
        cluster_id = credentials.cluster_id(),
        node_id = credentials.node_id(),
        "joined"
    );
    Ok(security)
}

#[cfg(test)]
mod tests {
    //! Starting with nothing, with an identity, and with damaged ones.

    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::time::Duration;

    use tempfile::TempDir;

    use super::*;
    use crate::identity::pki::pem;
    use crate::identity::testutil::TestCluster;

    async fn start(dir: &TempDir) -> Result<Arc<SecurityConfig>, StartError> {
        load_or_create(&StartOptions::new(dir.path())).await
    }

    fn path(dir: &TempDir, name: &str) -> PathBuf {
        certificates_dir(dir.path()).join(name)
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o7777
    }

    /// Every file below a directory.
    fn files(dir: &Path) -> Vec<PathBuf> {
        let mut found = Vec::new();
        for entry in fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                found.extend(files(&path));
            } else {
                found.push(path);
            }
        }
        found
    }

    #[tokio::test]
    async fn a_new_cluster() {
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
        cluster_is_stored(&dir).unwrap();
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
        cluster_is_stored(&dir).unwrap();
    }

    #[tokio::test]
    async fn a_restart_keeps_the_identity() {
        let dir = tempfile::tempdir().unwrap();
        let first = start(&dir).await.unwrap();
        let key = first
            .current()
            .root()
            .signing_pem()
            .map(|pair| pair.1.to_vec());
        // Before the cluster is stored, the CA key survives a crash.
        let second = start(&dir).await.unwrap();
        assert_eq!(second.current().node_id(), first.current().node_id());
        assert_eq!(second.current().cluster_id(), first.current().cluster_id());
        assert_eq!(second.key_file().dek(), first.key_file().dek());
        assert_eq!(
            second
                .current()
                .root()
                .signing_pem()
                .map(|pair| pair.1.to_vec()),
            key
        );
        cluster_is_stored(dir.path()).unwrap();
        let third = start(&dir).await.unwrap();
        assert!(!third.current().root().can_sign());
        assert_eq!(third.current().tls_info(), first.current().tls_info());
    }

    #[tokio::test]
    async fn a_crash_while_creating_starts_afresh() {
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
        // A manager that has kept raft data does not forget who it was.
        fs::create_dir(dir.path().join("raft")).unwrap();
        fs::write(dir.path().join(RAFT_FORMAT), "1").unwrap();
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
    async fn a_locked_node_needs_its_key() {
        let dir = tempfile::tempdir().unwrap();
        let first = start(&dir).await.unwrap();
        let pair = first.key_file().read().unwrap();
        let kek = Kek::new(b"unlock", 5);
        first
            .key_file()
            .write(&pair.certificate_pem, &pair.key, Some(kek))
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
        // The encrypted key also stops a start without root certificate from creating a cluster.
        fs::remove_file(path(&dir, "swarm-root-ca.crt")).unwrap();
        assert!(matches!(start(&dir).await, Err(StartError::Locked)));
    }

    #[tokio::test]
    async fn certificates_that_cannot_be_used() {
        let dir = tempfile::tempdir().unwrap();
        let security = start(&dir).await.unwrap();
        let day = 24 * 3600;
        let at = |days: i64, force_new_cluster| StartOptions {
            clock: Clock::with_offset(days * day),
            force_new_cluster,
            ..StartOptions::new(dir.path())
        };
        let error = load_or_create(&at(100, false))
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("error while loading TLS certificate in"),
            "{error}"
        );
        assert!(error.contains("expired"), "{error}");
        assert!(error.contains("--force-new-cluster"), "{error}");
        assert!(load_or_create(&at(100, true)).await.is_ok());
        let error = load_or_create(&at(-1, true)).await.unwrap_err().to_string();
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

    // The key that an operator gave to the first manager stays where it is when the root CA is replaced.
    #[tokio::test]
    async fn the_key_of_a_former_root_is_not_in_the_way() {
        let (cluster, former) = (TestCluster::new(), TestCluster::new());
        let node = cluster.node("manager", Role::Manager);
        for (key_of, can_sign) in [(&cluster, true), (&former, false)] {
            let (_, key) = key_of.root.signing_pem().unwrap();
            fs::write(path(&node.dir, ROOT_KEY_NAME), key).unwrap();
            let security = start(&node.dir).await.unwrap();
            assert_eq!(security.current().node_id(), "manager");
            assert_eq!(security.current().root().can_sign(), can_sign);
        }
    }

    #[tokio::test]
    async fn clusters_that_demand_fips_mode() {
        let cluster = TestCluster::new();
        let pair = cluster.pair_of("node", Role::Worker, "FIPS.cluster");
        let node = cluster.node_with(&pair, Clock::system());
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
    async fn a_bad_token_stops_at_once() {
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
    async fn nobody_answers_a_joining_node() {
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
            "four pauses of 2 s"
        );
        assert!(!path(&empty, "swarm-root-ca.crt").exists());
    }
}
