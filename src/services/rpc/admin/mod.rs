//! The `swarmmanager.v1.Admin` service: status, backups and data key rotation of one manager.
//!
//! It is served only on the control socket. `Status` needs no quorum and does not wait for the raft
//! thread, so it works during an outage.
//!
//! The `Backups` service, which all nodes may call, is here too.

pub(crate) mod consistency;
pub(crate) mod diagnostics;
pub(crate) mod reclaim;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};
use zeroize::Zeroizing;

use crate::api::admin::admin_server::{Admin, AdminServer};
use crate::api::admin::backups_server::{Backups as BackupsApi, BackupsServer};
use crate::api::admin::create_backup_response::Event;
use crate::api::admin::{
    BackupInfo, BackupProgress, BackupSchedule, CreateBackupRequest, CreateBackupResponse,
    DataKeyRotation, FindNewestBackupRequest, ListBackupsRequest, ListBackupsResponse,
    NewestBackup, RotateDataKeyRequest, RotateDataKeyResponse, StatusRequest, StatusResponse,
    UnlockRequest, UnlockResponse,
};
use crate::identity::Caller;
use crate::raft::transport::handshake;
use crate::raft::{QuorumStatus, contact};
use crate::runtime::blocking;
use crate::services::backups::{BackupFailure, Backups};
use crate::services::keys::dek_rotation::DekRotator;
use crate::services::keys::root_key::RootKeyService;
use crate::services::model::restore;
use crate::services::server::health::Liveness;
use crate::services::server::proxy::LeaderLookup;
use crate::storage::backup::{
    BackupError, BackupHeader, BackupStatus, ListedBackup, Manifest, Origin, Passphrase,
};
use crate::storage::dek_rotation::RotationProgress;
use crate::storage::dir::files::disk_usage;
use crate::storage::external::workers::WorkerError;
use crate::storage::{Store, Table};
use consistency::ConsistencyCheck;
use diagnostics::Diagnostics;

/// The time after a start in which `Status` waits for the peers, which is enough on a healthy
/// network. It is short because other commands, such as `swarmctl unlock`, call `Status` too.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(2);
const FIRST_CONTACT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The `Admin` service of a running manager.
#[derive(Clone)]
pub(crate) struct AdminService {
    pub node_id: String,
    pub cluster_id: String,
    pub state_dir: PathBuf,
    pub store: Store,
    pub dek_rotator: DekRotator,
    pub backups: Arc<Backups>,
    pub root_key: RootKeyService,
    pub consistency: ConsistencyCheck,
    pub liveness: Liveness,
    pub diagnostics: Diagnostics,
    pub leader_lookup: LeaderLookup,
}

impl AdminService {
    pub(crate) fn server(&self) -> AdminServer<AdminService> {
        AdminServer::new(self.clone())
    }

    pub(crate) fn backups_server(&self) -> BackupsServer<AdminService> {
        BackupsServer::new(self.clone())
    }

    /// Returns the status, with `data_dir_bytes` 0 because measuring it takes a directory walk.
    pub(crate) fn local_status(&self) -> StatusResponse {
        let group = self.diagnostics.status();
        let own = group
            .members
            .iter()
            .find(|member| member.node_id == self.node_id);

        StatusResponse {
            host_id: own.map_or(&self.node_id, |own| &own.host_id).clone(),
            node_id: self.node_id.clone(),
            cluster_id: self.cluster_id.clone(),
            version: handshake::running_version(),
            // From the store, because raft's applied index can lag behind acknowledged writes.
            applied_index: self.store.applied(),
            paused: self.store.view(restore::is_paused),
            object_counts: Table::ALL
                .into_iter()
                .map(|table| (table.name().to_owned(), self.store.len(table)))
                .collect(),
            leaderless_seconds: self.leader_lookup.leaderless_for().as_secs(),
            data_key_rotation: Some(data_key_rotation(&self.dek_rotator.progress().borrow())),
            erasure: Some(self.dek_rotator.erasure(&self.store)),
            backups: Some(backup_schedule(&self.backups)),
            root_key: Some(self.root_key.state()),
            consistency: self.consistency.report(),
            unhealthy: self.liveness.unhealthy(),
            ..group
        }
    }

    /// Waits until a manager that has just started has heard from its peers and their leader, so
    /// that `systemctl reload swarmd; swarmctl cluster status` shows the cluster as it is.
    async fn await_first_contact(&self) {
        while self.diagnostics.started.elapsed() < FIRST_CONTACT_TIMEOUT {
            let diagnostics = self.diagnostics.clone();
            let status = blocking(move || diagnostics.status()).await;
            let expects_leader =
                status.leader_raft_id == 0 && QuorumStatus::from(&status).has_quorum();
            if !contact::is_starting(&status) && !expects_leader {
                return;
            }
            tokio::time::sleep(FIRST_CONTACT_POLL_INTERVAL).await;
        }
    }
}

/// Backup events buffered for a slow client. Progress events beyond this are dropped.
const BACKUP_EVENTS_MAX: usize = 16;

#[tonic::async_trait]
impl Admin for AdminService {
    type CreateBackupStream = ReceiverStream<Result<CreateBackupResponse, Status>>;

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        require_control_socket(&request)?;
        self.await_first_contact().await;

        let admin = self.clone();
        let response = blocking(move || StatusResponse {
            data_dir_bytes: disk_usage(&admin.state_dir),
            ..admin.local_status()
        });
        Ok(Response::new(response.await))
    }

    async fn rotate_data_key(
        &self,
        request: Request<RotateDataKeyRequest>,
    ) -> Result<Response<RotateDataKeyResponse>, Status> {
        require_control_socket(&request)?;
        let dek_rotator = self.dek_rotator.clone();
        let result = blocking(move || dek_rotator.request()).await;
        result.map_err(|error| {
            Status::internal(format!("cannot request data key rotation: {error}"))
        })?;
        Ok(Response::new(RotateDataKeyResponse {}))
    }

    /// Always fails, as this manager is unlocked. A locked node runs another implementation of
    /// this service.
    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        require_control_socket(&request)?;
        drop(Zeroizing::new(request.into_inner().unlock_key));
        Err(Status::failed_precondition(
            "this manager is not locked; it needs no unlock key",
        ))
    }

    async fn create_backup(
        &self,
        request: Request<CreateBackupRequest>,
    ) -> Result<Response<Self::CreateBackupStream>, Status> {
        require_control_socket(&request)?;

        let request = request.into_inner();
        let passphrase = Some(&request.passphrase).filter(|bytes| !bytes.is_empty());
        let passphrase = passphrase.map(|bytes| Passphrase::new(bytes)).transpose();
        let passphrase =
            passphrase.map_err(|error| Status::invalid_argument(format!("passphrase: {error}")))?;
        let directory = requested_directory(request.directory);
        // Reject an invalid request before opening the stream.
        self.backups.directory(directory.clone())?;

        // Write the backup in a task that streams its progress. Progress events are dropped if the
        // channel is full, so that a slow client cannot stall the backup.
        let (sender, receiver) = mpsc::channel(BACKUP_EVENTS_MAX);
        let backups = self.backups.clone();
        tokio::spawn(async move {
            let progress_sender = sender.clone();
            let observe = move |progress: crate::storage::backup::Progress| {
                let event = Event::Progress(BackupProgress {
                    step: progress.step.name().to_owned(),
                    bytes_done: progress.bytes_done,
                    bytes_total: progress.bytes_total,
                });
                let _ = progress_sender.try_send(Ok(CreateBackupResponse { event: Some(event) }));
            };
            let result = tokio::select! {
                // The client has disconnected.
                () = sender.closed() => return,
                result = backups.create(directory, passphrase, observe) => result,
            };

            // End the stream with the result. The manifest of a sealed backup is not disclosed.
            let final_event = match result {
                Ok(written) => {
                    let manifest = (!written.is_sealed()).then_some(&written.manifest);
                    let info = complete_backup_info(
                        &written.path,
                        &written.header,
                        written.origin.as_ref(),
                        manifest,
                    );
                    Ok(CreateBackupResponse {
                        event: Some(Event::Finished(info)),
                    })
                }
                Err(error) => {
                    tracing::error!(%error, "requested backup failed");
                    Err(error.into())
                }
            };
            let _ = sender.send(final_event).await;
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn list_backups(
        &self,
        request: Request<ListBackupsRequest>,
    ) -> Result<Response<ListBackupsResponse>, Status> {
        require_control_socket(&request)?;
        let backups = &self.backups;
        let requested = requested_directory(request.into_inner().directory);
        let directory = backups.directory(requested)?;
        let listed = backups.list(&directory).await?;
        Ok(Response::new(ListBackupsResponse {
            directory: directory.display().to_string(),
            backups: listed.iter().map(to_backup_info).collect(),
            schedule: Some(backup_schedule(backups)),
        }))
    }
}

#[tonic::async_trait]
impl BackupsApi for AdminService {
    async fn find_newest_backup(
        &self,
        _: Request<FindNewestBackupRequest>,
    ) -> Result<Response<NewestBackup>, Status> {
        // The error names paths of this host, which are not for a worker.
        let newest = self.backups.find_newest().await;
        let newest = newest.map_err(|_| Status::unavailable("cannot list the backups"))?;
        Ok(Response::new(newest))
    }
}

/// Returns `None` for an empty field, which selects the configured backup directory.
fn requested_directory(text: String) -> Option<PathBuf> {
    (!text.is_empty()).then(|| PathBuf::from(text))
}

impl From<BackupFailure> for Status {
    fn from(error: BackupFailure) -> Status {
        use BackupFailure::{
            Backup, InStateDir, NoDirectory, NoState, NotMounted, PassphraseMissing, Relative,
            Worker,
        };
        let code = match &error {
            Relative(_) | InStateDir(_) => Code::InvalidArgument,
            Worker(WorkerError::Busy | WorkerError::Hung(_))
            | NoDirectory
            | NoState
            | NotMounted { .. }
            | PassphraseMissing(_) => Code::FailedPrecondition,
            Backup(BackupError::Cancelled) => Code::Cancelled,
            Backup(error) if error.is_disk_full() => Code::ResourceExhausted,
            _ => Code::Internal,
        };
        Status::new(code, error.to_string())
    }
}

/// Describes a complete backup. `manifest` is `None` if it is sealed with a passphrase.
fn complete_backup_info(
    path: &Path,
    header: &BackupHeader,
    origin: Option<&Origin>,
    manifest: Option<&Manifest>,
) -> BackupInfo {
    BackupInfo {
        path: path.display().to_string(),
        state: "complete".to_owned(),
        reason: String::new(),
        node_id: header.node_id.clone(),
        created_unix_seconds: header.created_unix_s,
        cluster_id: header.cluster_id.clone(),
        host: origin.map(|origin| origin.host.clone()).unwrap_or_default(),
        epoch: origin
            .map(|origin| format!("{:x}", origin.epoch))
            .unwrap_or_default(),
        applied_index: header.applied,
        bytes: header.bytes,
        sealed: manifest.is_none(),
        locked: manifest.is_some_and(|manifest| manifest.locked),
        version: header.product_version.clone(),
        object_counts: manifest
            .map(|manifest| manifest.objects.clone())
            .unwrap_or_default(),
        scheduled: false,
    }
}

/// Converts a backup directory entry to its API form. Also used for offline listing.
pub fn to_backup_info(listed: &ListedBackup) -> BackupInfo {
    let (state, reason) = match &listed.status {
        BackupStatus::Complete {
            header,
            origin,
            manifest,
        } => {
            return BackupInfo {
                scheduled: listed.is_scheduled,
                ..complete_backup_info(&listed.path, header, origin.as_ref(), manifest.as_deref())
            };
        }
        BackupStatus::Partial => ("partial", String::new()),
        BackupStatus::Unusable(reason) => ("unusable", reason.clone()),
    };

    BackupInfo {
        path: listed.path.display().to_string(),
        state: state.to_owned(),
        reason,
        node_id: listed.name.node_id.clone(),
        created_unix_seconds: listed.name.started_at.as_second(),
        scheduled: listed.is_scheduled,
        ..BackupInfo::default()
    }
}

fn backup_schedule(backups: &Backups) -> BackupSchedule {
    let options = backups.options();
    let state = backups.state();
    let writer = state.writer;
    let existing = state.directory;
    let directory = options.directory.as_ref();
    let (error, error_unix_seconds) = state.error.unwrap_or_default();
    BackupSchedule {
        directory: directory.map_or_else(String::new, |path| path.display().to_string()),
        interval_seconds: options.interval.map_or(0, |interval| interval.as_secs()),
        keep: match options.interval {
            Some(_) => u32::try_from(options.keep).unwrap_or(u32::MAX),
            None => 0,
        },
        running: writer.running > 0,
        last_unix_seconds: existing.newest.as_ref().map_or(0, |b| b.created_unix_s),
        last_bytes: existing.newest.as_ref().map_or(0, |b| b.bytes),
        error,
        error_unix_seconds,
        next_unix_seconds: state.next_unix_s.unwrap_or_default(),
        unprotected: existing.unprotected,
        with_old_key: existing.with_old_key,
        has_passphrase: Some(options.passphrase_file.is_some()),
        stays_on_host: existing.stays_on_host,
        leaves_host: existing.leaves_host,
        mirror_error: state.mirror_error.unwrap_or_default(),
        pruned_for_space: writer.pruned_for_space,
        damaged: existing
            .damaged
            .iter()
            .map(|path| path.display().to_string())
            .collect(),
        repaired_files: writer
            .repairs
            .repaired
            .iter()
            .map(|path| path.display().to_string())
            .collect(),
        unrepaired_files: writer
            .repairs
            .failed
            .into_iter()
            .map(|(path, error)| (path.display().to_string(), error))
            .collect(),
        paused: backups.is_paused(),
        outdated: backups.is_outdated(),
        unsaved_since_unix_seconds: backups.unsaved_since().unwrap_or_default(),
    }
}

fn require_control_socket<T>(request: &Request<T>) -> Result<(), Status> {
    if Caller::of(request)?.local {
        Ok(())
    } else {
        Err(Status::permission_denied(
            "this call is only served on the manager's control socket",
        ))
    }
}

fn data_key_rotation(progress: &RotationProgress) -> DataKeyRotation {
    DataKeyRotation {
        phase: progress.phase.name().to_owned(),
        key_id: progress.key.map(|key| key.to_string()).unwrap_or_default(),
        objects: progress.rows_total,
        rows_seen: progress.rows_seen,
        rows_resealed: progress.rows_resealed,
        entries: progress.entries,
        corrupt: progress.corrupt,
        corrupt_objects: progress.corrupt_objects.clone(),
    }
}
