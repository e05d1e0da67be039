//! Background rotation of this manager's data encryption key (DEK), independent of leadership.
//!
//! The node key file holds the new key as *pending* until all data has been re-encrypted. A
//! rotation is due if that file has a request flag, or a pending key left by an interrupted run. A
//! dedicated thread checks the file periodically and when woken, and retries failures.
//!
//! After the root CA key was re-encrypted or the history was purged, earlier log entries and
//! database files still hold what was replaced. On [`request_erasure`], the thread of every manager
//! drops those entries and then rotates, so that no copy that remains in a file can be decrypted.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::api::admin::RootKeyReencryption;
use crate::identity::KeyFile;
use crate::identity::keys::key_file::KeyFileError;
use crate::raft::Handle;
use crate::runtime::TaskSet;
use crate::storage::dek_rotation::{self, Phase, RotationError, RotationProgress};
use crate::storage::{Query, Source as _, Store, StoreError, Table, Tx};

/// Interval between checks, and between retries of a failed rotation.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_secs(1);
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Makes every manager erase what earlier transactions have replaced or deleted. A manager that is
/// away does so when it returns. The record is named for its first use, and version 0.9 follows it.
pub(crate) fn request_erasure(tx: &mut Tx) -> Result<(), StoreError> {
    tx.put_record(&RootKeyReencryption {}, ())?;
    Ok(())
}

/// Returns the last log index before the latest [`request_erasure`], if there was one.
pub(super) fn erasure_index(store: &Store) -> Option<u64> {
    let records = store.view(|view| view.find_records(Query::<RootKeyReencryption>::all()));
    Some(records.ok()?.pop()?.version)
}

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
            stop: tasks.stop_token(),
        });

        let thread_state = shared.clone();
        let spawned = thread::Builder::new()
            .name("rekey".into())
            .spawn(move || thread_state.run(&store, &raft));
        if let Err(error) = &spawned {
            tracing::error!(%error, "failed to start data key rotation thread");
        }
        let thread = spawned.ok().map(|handle| handle.thread().clone());
        let rotator = DekRotator { shared, thread };

        // A parked thread does not see the stop token, so wake it at shutdown.
        let waker = rotator.clone();
        tasks.spawn("data key rotation", |stop| async move {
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

    /// Subscribes to the progress of the current or last rotation.
    pub(crate) fn progress(&self) -> watch::Receiver<RotationProgress> {
        self.shared.progress.subscribe()
    }
}

impl Shared {
    fn run(&self, store: &Store, raft: &Handle) {
        let had_state = store.len(Table::Cluster) > 0;
        let mut known_index = erasure_index(store);
        while !self.stop.is_cancelled() {
            // A manager that learns of an erasure from a snapshot has no entries to drop, but its
            // log files still hold them.
            let index = erasure_index(store);
            let has_old_files = had_state && index > known_index;
            if has_old_files || index.is_some_and(|it| (1..=it).contains(&raft.status().first)) {
                // Persist the rotation request before dropping those entries. After a crash, they
                // would be the only other sign that a rotation is needed.
                match self.keys.request_rotation() {
                    Ok(()) => {
                        known_index = index;
                        raft.drop_applied_entries();
                    }
                    Err(error) => tracing::error!(%error, "cannot request data key rotation"),
                }
                thread::park_timeout(COMPACTION_POLL_INTERVAL);
                continue;
            }

            if !self.keys.deks().rotation_due() {
                thread::park_timeout(POLL_INTERVAL);
                continue;
            }

            match self.rotate(store, raft) {
                Ok(()) => {}
                Err(RotationError::Interrupted) if self.stop.is_cancelled() => {
                    tracing::info!("data key rotation interrupted; will resume at next start");
                }
                Err(error) => {
                    tracing::error!(%error, "data key rotation failed; will retry");
                    thread::park_timeout(POLL_INTERVAL);
                }
            }
        }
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
