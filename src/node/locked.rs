//! A manager that cannot read its own keys yet: it stays up and waits for the unlock key.
//!
//! Before anything else is started, [`open`] looks whether the node key is locked. A key that was given and fits
//! opens it; one that does not fit ends the start with the reason. Without any, the node waits, and says so
//! wherever it is asked: on the control socket every call is answered with the reason but `Status` and
//! `Unlock` of `Admin`, health says NOT_SERVING, the metrics page has a gauge, and the remote port is closed.
//! What the start was asked for, such as `--force-new-cluster`, is done once it is unlocked.
//!
//! Leaving is possible without the key, when it is forced: what the node keeps is moved aside, sealed as it is.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use zeroize::Zeroizing;

use super::leave::{LeaveAsk, LeaveError, NodeSocket};
use super::{NodeConfig, NodeError};
use crate::api::admin::admin_server::{Admin, AdminServer};
use crate::api::admin::*;
use crate::api::ids::new_id;
use crate::api::roles::Role;
use crate::api::time;
use crate::identity::auth::authorize::Authorizer;
use crate::identity::enroll::start::{certificates_dir, has_certificate};
use crate::identity::keys::key_file::NoKeyFits;
use crate::identity::pki::cert::{Certificate, Subject};
use crate::identity::pki::issue::NodeNames;
use crate::identity::{
    Clock, Kek, KeyFile, KeyText, NodePair, PrivateKey, RootCa, SecurityConfig, UnlockKey,
};
use crate::services::admin::disk_usage;
use crate::services::server::control_socket::ControlSocket;
use crate::services::server::health::{self, HealthService};
use crate::services::server::metrics::{self, Metrics};
use crate::services::server::{self, Listener};
use crate::storage::state_dir::{self, StateDir, StateDirError};

/// What everybody is told who wants something from a locked node.
const REFUSAL: &str =
    "node is locked, and needs a valid unlock key; give it with `swarmctl unlock`";
/// How long the last answers may take to get out.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// None of the keys that were given opens the node.
#[derive(Debug, thiserror::Error)]
#[error(
    "the unlock key is wrong: this manager needs the one that was valid at {written}, when it last wrote its own \
     keys. `swarmctl unlock-key` on a manager that runs shows the present one"
)]
pub struct WrongKey {
    written: String,
}

/// How the wait has ended.
#[derive(Debug, PartialEq, Eq)]
pub enum Opened {
    /// The node can be started. The key that opens it, if it needs one, is in its configuration.
    Ready,
    /// It was to leave its cluster, and has.
    Left,
}

/// Finds the key for a node that is locked; see the module's comment. `given` is asked only if a key is needed. An
/// error of it is the result: whoever starts the node again will try it again.
pub async fn open(
    config: &mut NodeConfig,
    given: impl FnOnce() -> anyhow::Result<Vec<UnlockKey>>,
) -> Result<Opened, NodeError> {
    let place = Place(config.state_dir.clone());
    // A key may be there without its certificate: the node was killed between the two, or has lost it.
    if !has_certificate(&place.0) && !place.key_path().exists() {
        if config.keys.autolock {
            config.keys.unlock_key = given().map_err(NodeError::UnlockKey)?.into_iter().next();
        }
        return Ok(Opened::Ready);
    }
    if place.fitting(&[]).is_ok() {
        return Ok(Opened::Ready);
    }
    let keys = given().map_err(NodeError::UnlockKey)?;
    if !keys.is_empty() {
        config.keys.unlock_key = Some(place.opened_by(&keys)?);
        return Ok(Opened::Ready);
    }
    wait(config, place).await
}

/// Serves until somebody unlocks the node, or has it leave.
async fn wait(config: &mut NodeConfig, place: Place) -> Result<Opened, NodeError> {
    let state_dir = StateDir::open(&place.0)?;
    let security = nobody(&place)?;
    let control = ControlSocket::bind(&config.control_socket, config.control_group)
        .map_err(|error| NodeError::Manager(error.into()))?;
    let (sender, mut keys) = mpsc::channel(1);
    let stop = CancellationToken::new();
    let serving = tokio::spawn(server::serve(
        Listener::Control(control),
        security.clone(),
        Arc::new(Authorizer::new(security.clone(), |_| false)),
        None,
        routes(Locked {
            place: Arc::new(place),
            started: Instant::now(),
            keys: sender,
        }),
        stop.clone(),
    ));
    let metrics = tokio::spawn(show_metrics(config.metrics, stop.clone()));
    let socket = NodeSocket::start(&state_dir, &security);
    tracing::warn!(
        socket = %config.control_socket.display(),
        "node is locked, and needs a valid unlock key: run `swarmctl unlock`, or start it with \
         --unlock-key-file. It does nothing until then"
    );
    let opened = loop {
        tokio::select! {
            key = keys.recv() => {
                config.keys.unlock_key = key;
                break Opened::Ready;
            }
            Some(ask) = async { Some(socket.as_ref()?.asked().await) } => {
                if leave(&state_dir, ask).await {
                    break Opened::Left;
                }
            }
        }
    };
    server::end(serving, &stop, ANSWER_TIMEOUT).await;
    // It ends with the token, and must have let its port go.
    let _ = metrics.await;
    if let Some(socket) = socket {
        socket.stop().await;
    }
    if opened == Opened::Ready {
        tracing::info!("the node is unlocked");
    }
    Ok(opened)
}

/// Moves everything aside if that is forced; says whether the node has left.
async fn leave(state_dir: &StateDir, ask: LeaveAsk) -> bool {
    if !ask.force {
        ask.refuse(&LeaveError::Locked);
        return false;
    }
    let node_id = Place(state_dir.path().to_owned())
        .subject()
        .map_or_else(String::new, |subject| subject.node_id);
    match move_aside(state_dir) {
        Ok(path) => {
            tracing::warn!(
                path = %path.display(),
                "this node has left its cluster; what it kept is there, sealed as it was"
            );
            ask.grant(LeaveNodeResponse {
                node_id,
                tasks_left: 0,
            });
            true
        }
        Err(error) => {
            ask.refuse(&LeaveError::Aside(error));
            false
        }
    }
}

/// Moves aside what a node keeps that does not run, if it is locked: its unlock key may be found. Says where it is
/// then. Blocks.
pub fn set_aside(state_dir: &StateDir) -> Result<Option<PathBuf>, StateDirError> {
    match Place(state_dir.path().to_owned()).fitting(&[]) {
        Ok(_) => Ok(None),
        Err(_) => move_aside(state_dir).map(Some),
    }
}

fn move_aside(state_dir: &StateDir) -> Result<PathBuf, StateDirError> {
    let now = time::to_system(&time::now()).unwrap_or_else(SystemTime::now);
    state_dir::set_node_aside(state_dir, now)
}

/// The state directory of a locked node.
struct Place(PathBuf);

impl Place {
    fn key_path(&self) -> PathBuf {
        KeyFile::new(&certificates_dir(&self.0), Kek::default()).key_path()
    }

    /// The KEK that opens the node key, if one of these does. A file that is missing or damaged is not locked: the
    /// start says what is wrong with it.
    fn fitting(&self, keys: &[UnlockKey]) -> Result<Kek, NoKeyFits> {
        let content = std::fs::read(self.key_path()).map(Zeroizing::new);
        match content.ok().and_then(|content| KeyText::parse(&content)) {
            Some(text) => text.fitting(keys),
            None => Ok(Kek::default()),
        }
    }

    /// The one of some keys that opens the node.
    fn opened_by(&self, keys: &[UnlockKey]) -> Result<UnlockKey, WrongKey> {
        let kek = self.fitting(keys).ok();
        let key = kek.and_then(|kek| kek.key().and_then(UnlockKey::from_bytes));
        key.ok_or_else(|| {
            let written = std::fs::metadata(self.key_path()).and_then(|found| found.modified());
            let written = written.map(|time| humantime::format_rfc3339_seconds(time).to_string());
            WrongKey {
                written: written.unwrap_or_else(|_| "a time that is not known".to_owned()),
            }
        })
    }

    /// Who the node is, by its certificate, which is never encrypted.
    fn subject(&self) -> Option<Subject> {
        let path = KeyFile::new(&certificates_dir(&self.0), Kek::default()).certificate_path();
        let bundle = Certificate::parse_bundle(&std::fs::read(path).ok()?).ok()?;
        bundle.first()?.node_subject().ok()
    }
}

/// Credentials for serving a socket without the node's own: a certificate of nobody.
fn nobody(place: &Place) -> Result<Arc<SecurityConfig>, NodeError> {
    let clock = Clock::system();
    let failed = |error: &dyn std::fmt::Display| NodeError::Locked(error.to_string());
    let root = RootCa::generate(clock.now()).map_err(|error| failed(&error))?;
    let key = PrivateKey::generate().map_err(|error| failed(&error))?;
    let public = key.public_key_info().map_err(|error| failed(&error))?;
    let (node_id, organization) = (new_id(), new_id());
    let names = NodeNames {
        node_id: &node_id,
        role: Role::Worker,
        organization: &organization,
    };
    let certificate_pem = root
        .issue_for_key(&public, names, clock.now())
        .map_err(|error| failed(&error))?;
    let pair = NodePair {
        certificate_pem,
        key,
    };
    let dir = certificates_dir(&place.0);
    let key_file = Arc::new(KeyFile::new(&dir, Kek::default()));
    let security = SecurityConfig::new(&dir, key_file, root.without_signer(), &pair, clock, false);
    security.map(Arc::new).map_err(|error| failed(&error))
}

fn routes(locked: Locked) -> Routes {
    let health = HealthService::default();
    health.set_serving(health::CONTROL_API, false);
    health.set_serving(health::RAFT, false);
    let refuse = async || refusal().into_http::<axum::body::Body>();
    Routes::from(axum::Router::new().fallback(refuse))
        .add_service(health.server())
        .add_service(AdminServer::new(locked))
}

fn refusal() -> Status {
    Status::failed_precondition(REFUSAL)
}

/// Shows on the metrics page that the node waits, if there is a page.
async fn show_metrics(address: Option<std::net::SocketAddr>, stop: CancellationToken) {
    let Ok(metrics) = Metrics::of_process() else {
        return;
    };
    metrics.locked.set(1);
    let served = async {
        let Some(address) = address else {
            stop.cancelled().await;
            return Ok(());
        };
        let listener = TcpListener::bind(address).await?;
        metrics::serve(listener, metrics.clone(), None, stop.clone()).await
    };
    if let Err(error) = served.await {
        tracing::warn!(%error, "the metrics page does not show that the node is locked");
    }
    metrics.locked.set(0);
}

/// `Admin` of a locked node.
struct Locked {
    place: Arc<Place>,
    started: Instant,
    keys: mpsc::Sender<UnlockKey>,
}

#[tonic::async_trait]
impl Admin for Locked {
    type CreateBackupStream = ReceiverStream<Result<CreateBackupResponse, Status>>;

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let subject = self.place.subject();
        let (node_id, cluster_id) = subject.map_or_else(Default::default, |subject| {
            (subject.node_id, subject.organization)
        });
        Ok(Response::new(StatusResponse {
            node_id,
            cluster_id,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            uptime_seconds: self.started.elapsed().as_secs(),
            locked: true,
            data_dir_bytes: disk_usage(&self.place.0),
            ..Default::default()
        }))
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let text = Zeroizing::new(request.into_inner().unlock_key);
        let keys = UnlockKey::parse_all(&text);
        let keys = keys.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let place = self.place.clone();
        let key = tokio::task::spawn_blocking(move || place.opened_by(&keys)).await;
        let key = key
            .map_err(|_| Status::aborted("the node is stopping"))?
            .map_err(|error| {
                tracing::warn!("a wrong unlock key was refused");
                Status::permission_denied(error.to_string())
            })?;
        // Whoever was first has unlocked it already.
        let _ = self.keys.try_send(key);
        Ok(Response::new(UnlockResponse {}))
    }

    async fn rotate_data_key(
        &self,
        _: Request<RotateDataKeyRequest>,
    ) -> Result<Response<RotateDataKeyResponse>, Status> {
        Err(refusal())
    }

    async fn create_backup(
        &self,
        _: Request<CreateBackupRequest>,
    ) -> Result<Response<Self::CreateBackupStream>, Status> {
        Err(refusal())
    }

    async fn list_backups(
        &self,
        _: Request<ListBackupsRequest>,
    ) -> Result<Response<ListBackupsResponse>, Status> {
        Err(refusal())
    }
}

#[cfg(all(test, feature = "failpoints"))]
mod tests {
    //! The two files that hang on the unlock key, through every order of changes and kills.

    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::path::PathBuf;

    use rand::rngs::StdRng;
    use rand::{Rng as _, SeedableRng as _};

    use crate::agent::key::WorkerKey;
    use crate::api::roles::Role;
    use crate::identity::testutil::TestCluster;
    use crate::identity::{DekHeaders, Kek, KeyFile, KeyText, NodePair, UnlockKey};

    /// Orders that are tried, and changes in each.
    const ORDERS: u64 = 10;
    const CHANGES: usize = 6;

    /// What can change the files of a manager.
    #[derive(Debug, Clone, Copy)]
    enum Change {
        /// The cluster has another unlock key, or none.
        UnlockKey,
        BeginDataKey,
        FinishDataKey,
        RequestDataKey,
        Certificate,
    }

    struct Disk {
        dir: tempfile::TempDir,
        cluster: TestCluster,
        worker_key: WorkerKey,
        /// The newest unlock key of the cluster, and its version.
        kek: Kek,
    }

    impl Disk {
        fn new() -> Disk {
            let dir = tempfile::tempdir().unwrap();
            let cluster = TestCluster::new();
            let key_file = KeyFile::new(dir.path(), Kek::default());
            let pair = cluster.pair("node", Role::Manager);
            key_file
                .write(&pair.certificate_pem, &pair.key, None)
                .unwrap();
            key_file.ensure_dek().unwrap();
            let worker_key = WorkerKey::open_or_create(&dir.path().join("key"), &Kek::default());
            Disk {
                worker_key: worker_key.unwrap(),
                dir,
                cluster,
                kek: Kek::default(),
            }
        }

        fn worker_path(&self) -> PathBuf {
            self.dir.path().join("key")
        }

        /// Starts the node: with whichever of these keys fits.
        fn start(&self, keks: [&Kek; 2]) -> KeyFile {
            let content = std::fs::read(self.dir.path().join("swarm-node.key")).unwrap();
            let keys: Vec<UnlockKey> = keks
                .iter()
                .filter_map(|kek| UnlockKey::from_bytes(kek.key()?))
                .collect();
            let kek = KeyText::parse(&content).unwrap().fitting(&keys).unwrap();
            let key_file = KeyFile::new(self.dir.path(), kek);
            key_file.read().unwrap();
            let worker_key =
                WorkerKey::open_or_create(&self.worker_path(), &key_file.kek()).unwrap();
            assert_eq!(
                worker_key.log_key("task").unwrap().expose(),
                self.worker_key.log_key("task").unwrap().expose()
            );
            key_file.set_follower(worker_key.follower(&self.worker_path()));
            key_file
        }

        fn change(&self, key_file: &KeyFile, change: Change, pair: &NodePair) {
            match change {
                Change::UnlockKey => drop(key_file.follow_kek(self.kek.clone()).unwrap()),
                Change::BeginDataKey => key_file
                    .update_deks(|deks| {
                        deks.begin_rotation().unwrap();
                        Ok(())
                    })
                    .unwrap(),
                Change::FinishDataKey => key_file
                    .update_deks(|deks| {
                        deks.finish_rotation();
                        Ok(())
                    })
                    .unwrap(),
                Change::RequestDataKey => key_file.request_rotation().unwrap(),
                Change::Certificate => {
                    let kek = Some(self.kek.clone()).filter(|kek| kek.version > 0);
                    key_file
                        .write(&pair.certificate_pem, &pair.key, kek)
                        .unwrap();
                }
            }
        }
    }

    /// Whether the keys on the disk are those from before or from after a change; the data that they seal can be
    /// read with either, since a pending key stands beside the current one.
    fn is_one_of(found: &DekHeaders, before: &DekHeaders, after: Option<&DekHeaders>) -> bool {
        let same =
            |other: &DekHeaders| found.current == other.current && found.pending == other.pending;
        same(before) || after.is_none_or(same)
    }

    // 02-A26, with autolock: unlock key, data key and certificate change in any order, with a kill at any step, and
    // one of the two latest unlock keys opens everything.
    #[test]
    fn no_order_of_changes_and_kills_locks_anybody_out() {
        let scenario = fail::FailScenario::setup();
        for seed in 0..ORDERS {
            let mut random = StdRng::seed_from_u64(seed);
            let mut disk = Disk::new();
            let mut former = disk.kek.clone();
            let mut story = Vec::new();
            for step in 1..=CHANGES as u64 {
                let change = match random.random_range(0..8) {
                    0..=3 => Change::UnlockKey,
                    4 => Change::BeginDataKey,
                    5 => Change::FinishDataKey,
                    6 => Change::RequestDataKey,
                    _ => Change::Certificate,
                };
                let key_file = disk.start([&former, &disk.kek]);
                if let Change::UnlockKey = change {
                    // The change before may have been cut off; the cluster goes on all the same.
                    former = key_file.kek();
                    let key = format!("key {step}");
                    let key = if random.random_bool(0.3) { "" } else { &key };
                    disk.kek = Kek::new(key.as_bytes(), step);
                }
                let kill = [None, Some("kek::before_key"), Some("kek::after_key")];
                let kill = kill[random.random_range(0..kill.len())];
                story.push((change, kill));
                let before = key_file.deks();
                let pair = disk.cluster.pair("node", Role::Manager);
                if let Some(point) = kill {
                    fail::cfg(point, "panic").unwrap();
                }
                let done = catch_unwind(AssertUnwindSafe(|| disk.change(&key_file, change, &pair)));
                if let Some(point) = kill {
                    fail::remove(point);
                }
                let after = done.is_ok().then(|| key_file.deks());
                drop(key_file);
                let started = disk.start([&former, &disk.kek]);
                let found = started.deks();
                assert!(
                    is_one_of(&found, &before, after.as_ref()),
                    "{seed}: {story:?}"
                );
                if done.is_ok() && matches!(change, Change::UnlockKey) {
                    assert_eq!(started.kek().key(), disk.kek.key(), "{seed}: {story:?}");
                }
            }
        }
        scenario.teardown();
    }
}
