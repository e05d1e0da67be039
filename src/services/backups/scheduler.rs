//! The loop that makes the scheduled backups.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::context::{Context, Live};
use super::directory::Directory;
use super::writer::{Trigger, Writer};
use super::{BackupFailure, POLL_INTERVAL, schedule, unix_now};
use crate::runtime::{blocking, sleep_aligned};
use crate::services::model::cluster::default_cluster;
use crate::storage::backup::{self, BackupError};
use crate::storage::dir::space::Allowance;
use crate::storage::dir::state_dir::{StateDirError, require_allowed};
use crate::storage::external::workers::{Job, Worker, WorkerError};

/// The pause after a search for changes, as a multiple of the time that the search took. In a large
/// cluster it thus takes about 2% of a core.
const PAUSE_FACTOR: u32 = 50;
/// The longest such pause, for a search that met a stalled disk.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// The shortest pause between scheduled backups. If they take longer than their interval, a
/// requested backup would otherwise never get its turn.
const SCHEDULE_GAP_MIN: Duration = Duration::from_millis(250);
/// Time between a change and its backup. One act, such as a join, consists of several changes.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// The free space that a backup after a deploy must leave. Doctor warns of a disk that has less.
const SPARE_BYTES_MIN: u64 = 1 << 30;

/// The owner of the scheduled backups.
pub(super) struct Scheduler {
    context: Arc<Context>,
    directory: Arc<Directory>,
    writer: Arc<Writer>,
    next_unix_s: Mutex<Option<i64>>,
}

impl Scheduler {
    pub(super) fn new(
        context: Arc<Context>,
        directory: Arc<Directory>,
        writer: Arc<Writer>,
    ) -> Scheduler {
        Scheduler {
            context,
            directory,
            writer,
            next_unix_s: Mutex::default(),
        }
    }

    /// Returns the Unix time of the next scheduled backup, unless a change brings it forward.
    pub(super) fn next_unix_s(&self) -> Option<i64> {
        *self.next_unix_s.lock()
    }

    /// Makes the scheduled backups in the default directory, which is at `path`.
    pub(super) async fn run(&self, live: &Arc<Live>, path: &Path, interval: Duration) {
        // A restore begins before the manager starts, so the cluster cannot pause later.
        while !self.has_joined(live) || self.context.is_paused() {
            sleep(POLL_INTERVAL).await;
        }
        futures::future::join(
            self.directory.watch_history(live),
            self.repeat(live, path.to_owned(), interval),
        )
        .await;
    }

    /// Makes a backup whenever one is due.
    async fn repeat(&self, live: &Live, directory: PathBuf, interval: Duration) {
        let mut failures = 0;
        // With a shared budget, a busy CI would delay the backup after a database has moved.
        let mut layout_budget = schedule::Budget::default();
        let mut deploy_budget = schedule::Budget::default();
        loop {
            let now = unix_now();
            let started = Instant::now();
            let newest = self.directory.newest().map(|newest| newest.created_unix_s);
            let mut delay = schedule::due_in(newest, now, interval, failures);
            if newest.is_some() {
                delay = delay.max(SCHEDULE_GAP_MIN);
            }
            let next = now.saturating_add_unsigned(delay.as_secs());
            *self.next_unix_s.lock() = Some(next);

            // Either clock ends the wait, so a backward jump of the wall clock does not extend it.
            let due = async {
                while started.elapsed() < delay && unix_now() <= next {
                    let left = delay.saturating_sub(started.elapsed());
                    let _ = tokio::time::timeout(left, sleep_aligned(POLL_INTERVAL)).await;
                }
            };
            // An operator's backup shows that the cause of the failures is gone.
            let repaired = async {
                while self.directory.newest().map(|newest| newest.created_unix_s) == newest {
                    sleep(POLL_INTERVAL).await;
                }
            };

            // A change of the layout or a deploy brings the backup forward, except while backing
            // off after a failure.
            tokio::select! {
                biased;
                () = due => {}
                () = repaired, if failures > 0 => {
                    failures = 0;
                    continue;
                }
                () = self.wait_for_change(live, &mut layout_budget, &directory), if failures == 0 => {}
                () = self.wait_for_deploy(&mut deploy_budget, &directory), if failures == 0 => {}
            }

            // Backups of a wrong state would displace the good ones. Both a rejoin and a forced
            // recovery start a new schedule.
            if self.context.has_diverged() {
                tracing::warn!("scheduled backups stopped: state differs from the majority");
                *self.next_unix_s.lock() = None;
                return;
            }

            let trigger = Trigger::Schedule(interval);
            match self.writer.back_up(trigger, &directory, None, |_| {}).await {
                Ok(_) => failures = 0,
                // Check again shortly: the backup in progress may make this one unnecessary.
                Err(BackupFailure::Worker(WorkerError::Busy)) => sleep(POLL_INTERVAL).await,
                Err(_) if self.context.stop.is_cancelled() => return,
                Err(error) => {
                    failures += 1;
                    tracing::error!(%error, failures, "scheduled backup failed; will retry");
                }
            }
        }
    }

    /// Returns whether this manager has caught up with the cluster and, with autolock, has encrypted
    /// its key. An earlier backup would lack objects, or give away the secrets.
    fn has_joined(&self, live: &Live) -> bool {
        let Live { store, member } = live;
        let Ok(Some(cluster)) = store.view(default_cluster) else {
            return false;
        };
        let has_autolock = cluster.spec().encryption_config().auto_lock_managers;
        let voters = store.membership().conf_state.voters;
        voters.contains(&member.raft_id())
            && (!has_autolock || self.context.unlock_key_fingerprint().is_some())
    }

    /// Waits until the keys or the layout differ from those in the latest backup, and `budget`
    /// allows another backup.
    async fn wait_for_change(&self, live: &Live, budget: &mut schedule::Budget, directory: &Path) {
        let mut searched_index = 0;
        while !self.directory.is_outdated() {
            // A backup in progress may already have the change.
            let index = live.store.applied();
            if index != searched_index && !self.context.workers.is_running(Job::Backup, directory) {
                let context = self.context.clone();
                let started = Instant::now();
                let current = blocking(move || context.fingerprint().ok()).await;
                if current != self.directory.newest().map(|newest| newest.credentials) {
                    self.directory.mark_layout_changed();
                    break;
                }
                searched_index = index;
                sleep(PAUSE_MAX.min(PAUSE_FACTOR * started.elapsed())).await;
            }
            sleep_aligned(POLL_INTERVAL).await;
        }

        // A key rotation bypasses the budget: only an operator causes one, and doctor warns until
        // its backup is made.
        while !self.directory.is_outdated() && !budget.try_spend(Instant::now()) {
            sleep(POLL_INTERVAL).await;
        }
        sleep(SETTLE_TIME).await;
    }

    /// Waits until clients' changes call for a backup, and both the disk and `budget` allow one.
    async fn wait_for_deploy(&self, budget: &mut schedule::Budget, directory: &Path) {
        loop {
            sleep_aligned(POLL_INTERVAL).await;
            let is_due = self.directory.is_deploy_due();
            if is_due && self.has_spare_space(directory).await && budget.try_spend(Instant::now()) {
                return;
            }
        }
    }

    /// Returns false if a disk is known to be short. The backup itself reports any other problem.
    async fn has_spare_space(&self, directory: &Path) -> bool {
        let bytes = self.directory.newest().map_or(0, |newest| newest.bytes);
        let state_dir = self.context.parts.state_dir.path().to_owned();
        let needed = bytes.saturating_add(SPARE_BYTES_MIN);
        let measure = move |worker: &Worker| {
            let target = require_allowed(worker.directory(), needed, Allowance::Unprivileged);
            let source = backup::require_reserve(&state_dir, 0);
            !matches!(target, Err(StateDirError::NoSpace { .. }))
                && !matches!(source, Err(BackupError::NoSpace(_)))
        };
        self.context
            .workers
            .run(Job::List, directory, measure)
            .await
            .unwrap_or(true)
    }
}
