//! Background rotation of this manager's data encryption key (DEK), independent of leadership.
//!
//! The node key file holds the new key as *pending* until all data has been re-encrypted. A
//! rotation is due if that file has a request flag, or a pending key left by an interrupted run. A
//! dedicated thread checks the file periodically and when woken, and retries failures.
//!
//! The same thread carries out each [`erasure`]. It drops the applied log entries and then rotates,
//! so that no copy that remains in a file can be decrypted. Only then does it note the erasure in
//! the key file, so a crash at any step repeats it.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::api::admin::Erasure;
use crate::identity::KeyFile;
use crate::identity::keys::key_file::KeyFileError;
use crate::raft::Handle;
use crate::runtime::TaskSet;
use crate::services::model::history::erasure::{self, Duty};
use crate::storage::dek_rotation::{self, Phase, RotationError, RotationProgress};
use crate::storage::{Interest, RecordTable, RecvError, Store};

/// Interval between checks, and between retries of a failed rotation.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between checks while a purged service still has tasks.
const TASKS_POLL_INTERVAL: Duration = Duration::from_millis(500);
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_millis(250);
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(45);
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A handle to the DEK rotation thread. Cheap to clone.
#[derive(Clone)]
pub(crate) struct DekRotator {
    shared: Arc<Shared>,
    /// `None` if the thread could not be spawned.
    thread: Option<Thread>,
}

struct Shared {
    keys: Arc<KeyFile>,
    progress: watch::Sender<RotationProgress>,
    /// The error of the latest attempt to rotate or erase.
    error: Mutex<Option<RotationError>>,
    stop: CancellationToken,
}

impl DekRotator {
    /// Starts the thread. If it cannot be spawned, rotations wait until the next restart.
    ///
    /// The thread stops with `tasks`, after its current step, and an unfinished rotation resumes at
    /// the next start. Shutdown does not wait for it, because a compaction cannot be interrupted.
    pub(crate) fn start(
        keys: Arc<KeyFile>,
        store: Store,
        raft: Handle,
        tasks: &mut TaskSet,
    ) -> DekRotator {
        let shared = Arc::new(Shared {
            keys,
            progress: watch::Sender::default(),
            error: Mutex::default(),
            stop: tasks.stop_token(),
        });
        let watched = store.clone();

        let thread_state = shared.clone();
        let spawned = thread::Builder::new()
            .name("rekey".into())
            .spawn(move || thread_state.run(&store, &raft));
        if let Err(error) = &spawned {
            tracing::error!(%error, "failed to start data key rotation thread");
        }
        let thread = spawned.ok().map(|handle| handle.thread().clone());
        let rotator = DekRotator { shared, thread };

        // A parked thread does not see the stop token, so wake it at shutdown too.
        let waker = rotator.clone();
        tasks.spawn("data key rotation", |stop| async move {
            stop.run_until_cancelled(waker.wake_for_erasures(watched))
                .await;
            stop.cancelled().await;
            waker.wake();
        });
        rotator
    }

    /// Durably requests a rotation. If one is in progress, another follows it.
    pub(crate) fn request(&self) -> Result<(), KeyFileError> {
        self.shared.keys.request_rotation()?;
        self.wake();
        Ok(())
    }

    /// Wakes the thread after a change to the key file or the cluster object.
    pub(crate) fn wake(&self) {
        if let Some(thread) = &self.thread {
            thread.unpark();
        }
    }

    /// Wakes the thread for each request to erase, until the store is closed.
    async fn wake_for_erasures(&self, store: Store) {
        loop {
            // A snapshot ends the subscription, and may have brought a request too.
            let mut requests = store.watch(&[Interest::Records(RecordTable::RootKey)]);
            self.wake();
            if let Err(RecvError::Closed) = requests.recv().await {
                return;
            }
        }
    }

    /// Returns this manager's progress with the erasure that `store` calls for.
    pub(crate) fn erasure(&self, store: &Store) -> Erasure {
        let keys = self.shared.keys.deks();
        let mut status = store.view(|view| erasure::status(view, &keys));
        if !status.is_done
            && let Some(error) = &*self.shared.error.lock()
        {
            status.error = error.to_string();
        }
        status
    }

    /// Subscribes to the progress of the current or last rotation.
    pub(crate) fn progress(&self) -> watch::Receiver<RotationProgress> {
        self.shared.progress.subscribe()
    }
}

impl Shared {
    fn run(&self, store: &Store, raft: &Handle) {
        let mut first_duty = None;
        while !self.stop.is_cancelled() {
            let result = self.step(store, raft, &mut first_duty);
            *self.error.lock() = result.as_ref().err().cloned();
            match result {
                Ok(pause) => thread::park_timeout(pause),
                Err(_) if self.stop.is_cancelled() => {
                    tracing::info!("data key rotation interrupted; will resume at next start");
                }
                Err(error) => {
                    tracing::error!(%error, "data key rotation failed; will retry");
                    thread::park_timeout(POLL_INTERVAL);
                }
            }
        }
    }

    /// Erases or rotates if that is due. Returns the time until the next check.
    ///
    /// `first_duty` is the duty as an unfinished erasure first read it. A retry drops no later entries
    /// than that, or a peer that is catching up would need one snapshot after another.
    fn step(
        &self,
        store: &Store,
        raft: &Handle,
        first_duty: &mut Option<Duty>,
    ) -> Result<Duration, RotationError> {
        // An unreadable request must not block other rotations. The status reports it.
        let duty = store.view(Duty::read).ok().flatten();
        let keys = self.keys.deks();

        // A manager that joins again keeps its key, and may be sent entries that it once erased.
        let has_old_entries = |duty: &Duty| (1..=duty.version).contains(&raft.status().first);
        match duty {
            Some(duty) if !duty.is_done(&keys) || has_old_entries(&duty) => {
                first_duty.take_if(|first| first.mark() != duty.mark());
                self.erase(first_duty.get_or_insert(duty), store, raft)?;
                *first_duty = None;
            }
            _ if keys.rotation_due() => self.rotate(store, raft)?,
            Some(duty) if !duty.awaited_services.is_empty() => return Ok(TASKS_POLL_INTERVAL),
            _ => return Ok(POLL_INTERVAL),
        }
        Ok(Duration::ZERO)
    }

    fn erase(&self, duty: &Duty, store: &Store, raft: &Handle) -> Result<(), RotationError> {
        let key_file_error = |error: KeyFileError| RotationError::KeyFile(error.to_string());
        let keys = self.keys.deks();
        if keys.erased.is_some() || !keys.rotation_due() {
            self.keys.begin_erasure().map_err(key_file_error)?;
        }
        self.drop_entries(duty.through_index, raft)?;

        // The key of an interrupted rotation may have sealed those entries, so it must go too.
        if keys.pending.is_some() {
            self.rotate(store, raft)?;
        }
        self.rotate(store, raft)?;

        self.keys
            .finish_erasure(duty.mark())
            .map_err(key_file_error)?;
        tracing::info!(version = duty.version, "deleted values erased");
        Ok(())
    }

    /// Compacts the raft log up to and including `index`, which is applied.
    fn drop_entries(&self, index: u64, raft: &Handle) -> Result<(), RotationError> {
        fail::fail_point!("erasure::before_compact");
        let deadline = Instant::now() + COMPACTION_TIMEOUT;
        while raft.status().first <= index {
            if self.stop.is_cancelled() {
                return Err(RotationError::Interrupted);
            }
            if Instant::now() >= deadline {
                let cause = "it cannot be compacted; see `swarmctl doctor`";
                return Err(RotationError::Log(cause.to_owned()));
            }

            raft.drop_applied_entries();
            thread::sleep(COMPACTION_POLL_INTERVAL);
        }
        Ok(())
    }

    fn rotate(&self, store: &Store, raft: &Handle) -> Result<(), RotationError> {
        let started = Instant::now();
        let mut logged_at = started;
        let mut observe = |progress: &RotationProgress| {
            if progress.phase == Phase::Pending || logged_at.elapsed() >= PROGRESS_LOG_INTERVAL {
                logged_at = Instant::now();
                log_progress(progress);
            }

            self.progress.send_replace(progress.clone());
            if self.stop.is_cancelled() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };

        let summary = dek_rotation::rotate(&*self.keys, store, raft, &mut observe)?;
        tracing::info!(
            key = summary.key.map(tracing::field::display),
            rows = summary.rows_resealed,
            entries = summary.entries,
            corrupt = summary.corrupt,
            seconds = started.elapsed().as_secs_f32(),
            "data key rotated"
        );
        Ok(())
    }
}

fn log_progress(progress: &RotationProgress) {
    tracing::info!(
        phase = progress.phase.name(),
        key = progress.key.map(tracing::field::display),
        rows_seen = progress.rows_seen,
        objects = progress.rows_total,
        "rotating data key"
    );
}
