//! Autolock: a manager whose keys are encrypted with the unlock key.
//!
//! A wrong key at startup is an error. Without a key the node waits: the remote port refuses TLS,
//! health reports NOT_SERVING, the metrics report the lock, and the control socket serves only
//! `Admin.Status`, `Admin.Unlock` and `Monitoring`. `--force-new-cluster` acts after
//! unlocking.
//!
//! A forced leave needs no key and quarantines the encrypted state: it is moved aside, not deleted.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Instant;

use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use zeroize::Zeroizing;

use super::config::NodeConfig;
use super::error::{NodeError, WrongKey};
use super::interim::{refuse_calls, refuse_peers, serve_control_socket};
use crate::agent::remotes;
use crate::api::admin::admin_server::{Admin, AdminServer};
use crate::api::admin::*;
use crate::identity::enroll::start::{certificates_dir, has_certificate, read_subject};
use crate::identity::keys::key_file::NoMatchingKey;
use crate::identity::tls::connect::NotServing;
use crate::identity::{Kek, KeyFile, ParsedKeyFile, UnlockKey};
use crate::runtime::blocking;
use crate::services::monitor::Collector;
use crate::services::monitor::http::Listeners;
use crate::services::server::InterimServer;
use crate::services::server::health::{self, HealthService};
use crate::storage::dir::files::disk_usage;
use crate::storage::dir::state_dir::StateDir;

const LOCKED_MESSAGE: &str =
    "node is locked, and needs a valid unlock key; give it with `swarmctl unlock`";

/// Returns whether the directory holds a node's certificate, key or raft data. A key may exist
/// without its certificate after a crash.
pub(super) fn has_node(dir: &StateDir) -> bool {
    has_certificate(dir.path()) || key_path(dir.path()).exists() || dir.has_raft_data()
}

/// Returns whether the node key is encrypted. This is unrelated to the directory's file lock.
pub(super) fn is_locked(dir: &StateDir) -> bool {
    find_kek(dir.path(), &[]).is_err()
}

/// Sets the unlock key in `config`. Calls `provide` only for a locked node whose previous process
/// has not handed over the key, or a new cluster with autolock.
/// Fails if keys are provided and none unlocks the node.
pub(super) fn resolve_key(
    config: &mut NodeConfig,
    dir: &StateDir,
    provide: impl FnOnce() -> anyhow::Result<Vec<UnlockKey>>,
) -> Result<(), NodeError> {
    let handed_over = config
        .keys
        .handover
        .as_ref()
        .map(|handover| handover.keys());

    if let Some(key) = handed_over.and_then(|keys| select_key(dir.path(), &keys).ok()) {
        tracing::info!("unlocked by the previous process");
        config.keys.unlock_key = Some(key);
    } else if is_locked(dir) {
        let keys = provide().map_err(NodeError::UnlockKey)?;
        if !keys.is_empty() {
            config.keys.unlock_key = Some(select_key(dir.path(), &keys)?);
        }
    } else if config.keys.autolock && !has_node(dir) {
        config.keys.unlock_key = provide().map_err(NodeError::UnlockKey)?.into_iter().next();
    }
    Ok(())
}

/// Returns the key that unlocks the node.
pub(super) fn select_key(dir: &Path, keys: &[UnlockKey]) -> Result<UnlockKey, WrongKey> {
    let key = find_kek(dir, keys)
        .ok()
        .and_then(|kek| kek.key().and_then(UnlockKey::from_bytes));
    key.ok_or_else(|| {
        let written_at = key_path(dir).metadata().and_then(|file| file.modified());
        let written_at = written_at.map(|time| humantime::format_rfc3339_seconds(time).to_string());
        WrongKey {
            written_at: written_at.unwrap_or_else(|_| "an unknown time".to_owned()),
        }
    })
}

fn key_path(dir: &Path) -> PathBuf {
    KeyFile::new(&certificates_dir(dir), Kek::default()).key_path()
}

/// Returns the key encryption key that opens the node key. A missing or corrupt file counts as
/// unlocked, so that startup reports the actual problem.
fn find_kek(dir: &Path, keys: &[UnlockKey]) -> Result<Kek, NoMatchingKey> {
    let content = Zeroizing::new(std::fs::read(key_path(dir)).unwrap_or_default());
    match ParsedKeyFile::parse(&content) {
        Some(key_file) => key_file.find_kek(keys),
        None => Ok(Kek::default()),
    }
}

/// The control socket, remote port and monitoring ports of a locked node.
pub(super) struct LockedServer {
    keys: mpsc::Receiver<UnlockKey>,
    control: InterimServer,
    monitoring: JoinHandle<()>,
    notifications: JoinHandle<Option<()>>,
    remote: JoinHandle<Option<()>>,
}

impl LockedServer {
    pub(crate) fn start(
        config: &NodeConfig,
        remote: SocketAddr,
        dir: &StateDir,
    ) -> Result<LockedServer, NodeError> {
        // The store is unreadable while locked, so the status comes from plaintext files only.
        let (sender, keys) = mpsc::channel(1);
        let peers = remotes::load(&dir.state_json()).unwrap_or_default();
        let peers = peers.into_iter().map(|peer| peer.addr).collect();
        let collector =
            Collector::locked(static_status(dir.path()), peers, config.notifier.clone());

        // The control socket accepts the unlock key.
        let routes = routes(LockedAdmin {
            dir: dir.path().to_owned(),
            started: Instant::now(),
            keys: sender,
        });
        let control = serve_control_socket(config, routes.add_service(collector.server()))?;

        // Tell peers and monitoring that this manager is locked, so that it is not taken for lost.
        let binding = Listeners::bind(config.metrics, config.ui);
        let cancel = control.stopping.clone();
        let remote = tokio::spawn(
            cancel
                .clone()
                .run_until_cancelled_owned(refuse_peers(remote, NotServing::Locked)),
        );
        let notify = collector.clone().notify();
        let notifications = tokio::spawn(cancel.clone().run_until_cancelled_owned(notify));
        let monitoring = tokio::spawn(async move {
            binding.await.serve(collector, cancel).await;
        });

        tracing::warn!(
            socket = %config.control_socket.display(),
            "node is locked, and needs a valid unlock key: run `swarmctl unlock`, or start it with \
             --unlock-key-file"
        );
        Ok(LockedServer {
            keys,
            control,
            monitoring,
            notifications,
            remote,
        })
    }

    /// Waits for a client to send the correct key.
    pub(crate) async fn wait_for_key(&mut self) -> Option<UnlockKey> {
        self.keys.recv().await
    }

    /// Releases the socket and the ports, which the manager binds next.
    pub(crate) async fn stop(self) {
        self.control.stop().await;
        let _ = self.monitoring.await;
        let _ = self.notifications.await;
        let _ = self.remote.await;
    }
}

fn routes(locked: LockedAdmin) -> Routes {
    let health = HealthService::default();
    health.set_serving(health::CONTROL_API, false);
    health.set_serving(health::RAFT, false);
    refuse_calls(locked_error())
        .add_service(health.server())
        .add_service(AdminServer::new(locked))
}

fn locked_error() -> Status {
    Status::failed_precondition(LOCKED_MESSAGE)
}

/// Returns the part of a locked node's status that does not change.
fn static_status(dir: &Path) -> StatusResponse {
    let (node_id, cluster_id) = read_subject(dir).map_or_else(Default::default, |subject| {
        (subject.node_id, subject.organization)
    });
    StatusResponse {
        host_id: node_id.clone(),
        node_id,
        cluster_id,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        locked: true,
        ..Default::default()
    }
}

/// The `Admin` service of a locked node.
struct LockedAdmin {
    dir: PathBuf,
    started: Instant,
    keys: mpsc::Sender<UnlockKey>,
}

#[tonic::async_trait]
impl Admin for LockedAdmin {
    type CreateBackupStream = ReceiverStream<Result<CreateBackupResponse, Status>>;

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        Ok(Response::new(StatusResponse {
            uptime_seconds: self.started.elapsed().as_secs(),
            data_dir_bytes: disk_usage(&self.dir),
            ..static_status(&self.dir)
        }))
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let text = Zeroizing::new(request.into_inner().unlock_key);
        let keys = UnlockKey::parse_all(&text);
        let keys = keys.map_err(|error| Status::invalid_argument(error.to_string()))?;

        let dir = self.dir.clone();
        let key = blocking(move || select_key(&dir, &keys)).await;
        let key = key.map_err(|error| {
            tracing::warn!("rejected wrong unlock key");
            Status::permission_denied(error.to_string())
        })?;

        // If the channel is full, a concurrent request has already unlocked the node.
        let _ = self.keys.try_send(key);
        Ok(Response::new(UnlockResponse {}))
    }

    async fn rotate_data_key(
        &self,
        _: Request<RotateDataKeyRequest>,
    ) -> Result<Response<RotateDataKeyResponse>, Status> {
        Err(locked_error())
    }

    async fn create_backup(
        &self,
        _: Request<CreateBackupRequest>,
    ) -> Result<Response<Self::CreateBackupStream>, Status> {
        Err(locked_error())
    }

    async fn list_backups(
        &self,
        _: Request<ListBackupsRequest>,
    ) -> Result<Response<ListBackupsResponse>, Status> {
        Err(locked_error())
    }
}

#[cfg(test)]
#[cfg(feature = "failpoints")]
mod tests {
    //! Crash consistency of the node key file.

    use std::panic::{AssertUnwindSafe, catch_unwind};

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use crate::api::roles::Role;
    use crate::identity::testutil::TestCluster;
    use crate::identity::{CertAndKey, DekHeaders, Kek, KeyFile, ParsedKeyFile, UnlockKey};

    /// The number of random sequences, and of changes in each.
    const SEQUENCES: u64 = 10;
    const CHANGES: usize = 6;

    /// An operation that rewrites a key file.
    #[derive(Debug, Clone, Copy)]
    enum Change {
        /// The unlock key is rotated or removed.
        UnlockKey,
        BeginDekRotation,
        FinishDekRotation,
        RequestDekRotation,
        Certificate,
    }

    struct KeyFiles {
        dir: tempfile::TempDir,
        cluster: TestCluster,
        /// The newest unlock key of the cluster, and its version.
        kek: Kek,
    }

    impl KeyFiles {
        fn new() -> KeyFiles {
            let dir = tempfile::tempdir().unwrap();
            let cluster = TestCluster::new();
            let key_file = KeyFile::new(dir.path(), Kek::default());
            let pair = cluster.cert_and_key("node", Role::Manager);
            key_file
                .write(&pair.certificate_pem, &pair.key, None)
                .unwrap();
            key_file.ensure_dek().unwrap();
            KeyFiles {
                dir,
                cluster,
                kek: Kek::default(),
            }
        }

        /// Opens the file with whichever key fits, as a starting node does.
        fn start(&self, keks: [&Kek; 2]) -> KeyFile {
            let content = std::fs::read(self.dir.path().join("swarm-node.key")).unwrap();
            let keys: Vec<UnlockKey> = keks
                .iter()
                .filter_map(|kek| UnlockKey::from_bytes(kek.key()?))
                .collect();
            let kek = ParsedKeyFile::parse(&content)
                .unwrap()
                .find_kek(&keys)
                .unwrap();
            let key_file = KeyFile::new(self.dir.path(), kek);
            key_file.read().unwrap();
            key_file
        }

        fn change(&self, key_file: &KeyFile, change: Change, pair: &CertAndKey) {
            match change {
                Change::UnlockKey => drop(key_file.follow_kek(self.kek.clone()).unwrap()),
                Change::BeginDekRotation => key_file
                    .update_deks(|deks| {
                        deks.begin_rotation().unwrap();
                        Ok(())
                    })
                    .unwrap(),
                Change::FinishDekRotation => key_file
                    .update_deks(|deks| {
                        deks.finish_rotation();
                        Ok(())
                    })
                    .unwrap(),
                Change::RequestDekRotation => key_file.request_rotation().unwrap(),
                Change::Certificate => {
                    let kek = Some(self.kek.clone()).filter(|kek| kek.version > 0);
                    key_file
                        .write(&pair.certificate_pem, &pair.key, kek)
                        .unwrap();
                }
            }
        }
    }

    /// Returns whether the stored data keys are those from before or after a change. Either set
    /// decrypts the data, because a pending key is stored next to the current one. After a crash,
    /// `after` is `None` and any keys match.
    fn matches_before_or_after(
        stored: &DekHeaders,
        before: &DekHeaders,
        after: Option<&DekHeaders>,
    ) -> bool {
        let same =
            |other: &DekHeaders| stored.current == other.current && stored.pending == other.pending;
        same(before) || after.is_none_or(same)
    }

    // After any sequence of changes and crashes, one of the last two unlock keys opens the file.
    #[test]
    fn key_files_stay_readable_across_crashes() {
        if crate::testutil::child::passed_in_own_process() {
            return;
        }
        let scenario = fail::FailScenario::setup();
        for seed in 0..SEQUENCES {
            let mut random = StdRng::seed_from_u64(seed);
            let mut files = KeyFiles::new();
            let mut previous = files.kek.clone();
            let mut history = Vec::new();
            for step in 1..=CHANGES as u64 {
                let change = match random.random_range(0..8) {
                    0..=3 => Change::UnlockKey,
                    4 => Change::BeginDekRotation,
                    5 => Change::FinishDekRotation,
                    6 => Change::RequestDekRotation,
                    _ => Change::Certificate,
                };
                let key_file = files.start([&previous, &files.kek]);
                if let Change::UnlockKey = change {
                    // The cluster rotates its key even if this node's last change was interrupted.
                    previous = key_file.kek();
                    let key = format!("key {step}");
                    // An empty key turns autolock off.
                    let key = if random.random_bool(0.3) { "" } else { &key };
                    files.kek = Kek::new(key.as_bytes(), step);
                }
                let crash_point = [None, Some("kek::before_key"), Some("kek::after_key")];
                let crash_point = crash_point[random.random_range(0..crash_point.len())];
                history.push((change, crash_point));
                let before = key_file.deks();
                let pair = files.cluster.cert_and_key("node", Role::Manager);
                if let Some(point) = crash_point {
                    fail::cfg(point, "panic").unwrap();
                }
                let result =
                    catch_unwind(AssertUnwindSafe(|| files.change(&key_file, change, &pair)));
                if let Some(point) = crash_point {
                    fail::remove(point);
                }
                let after = result.is_ok().then(|| key_file.deks());
                drop(key_file);
                let started = files.start([&previous, &files.kek]);
                let stored = started.deks();
                assert!(
                    matches_before_or_after(&stored, &before, after.as_ref()),
                    "{seed}: {history:?}"
                );
                if result.is_ok() && matches!(change, Change::UnlockKey) {
                    assert_eq!(started.kek().key(), files.kek.key(), "{seed}: {history:?}");
                }
            }
        }
        scenario.teardown();
    }
}
