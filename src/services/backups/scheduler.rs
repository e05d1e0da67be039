//! The loop that gathers the facts for the [`Schedule`], and makes the backups that it calls for.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::context::{Context, Live};
use super::directory::Directory;
use super::schedule::{Action, Deploy, Facts, Now, Outcome, Schedule};
use super::writer::{Trigger, Writer};
use super::{BackupFailure, POLL_INTERVAL, unix_now};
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
/// The free space that a backup after a deploy must leave. Doctor warns of a disk that has less.
const SPARE_BYTES_MIN: u64 = 1 << 30;

/// The progress of the search for changes of the layout.
#[derive(Default)]
struct LayoutSearch {
    /// The applied index at which the layout was last found in the newest backup, with the Unix
    /// time of that backup.
    matched: Option<(u64, i64)>,
    paused_until: Option<Instant>,
}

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
        let watch_history = async {
            while !self.has_joined(live) || self.context.is_paused() {
                sleep(POLL_INTERVAL).await;
            }
            self.directory.watch_history(live).await;
        };
        tokio::join!(watch_history, self.repeat(live, path, interval));
    }

    /// Makes a backup whenever one is due. Returns if the state has diverged.
    async fn repeat(&self, live: &Live, path: &Path, interval: Duration) {
        let mut schedule = Schedule::new(interval);
        let mut search = LayoutSearch::default();
        let mut listings = self.directory.subscribe();
        let mut has_joined = false;
        let mut is_paused = false;
        loop {
            // A restore begins before the manager starts, so the cluster cannot pause later. An idle
            // manager therefore need not read the store every second.
            if !has_joined || is_paused {
                has_joined = self.has_joined(live);
                is_paused = self.context.is_paused();
            }
            if has_joined && !is_paused {
                self.search_layout(&mut search, live, path).await;
            }

            let deploy = self.deploy(path).await;

            // One mount may replace another between two rounds, and the schedule must notice that.
            let is_mounted = {
                let is_listed = listings.borrow_and_update();
                *is_listed && !is_listed.has_changed()
            };
            let facts = Facts {
                has_joined,
                is_paused,
                is_mounted,
                has_diverged: self.context.has_diverged(),
                newest_unix_s: self.directory.newest().map(|newest| newest.created_unix_s),
                have_keys_changed: self.directory.is_outdated(),
                has_layout_changed: self.directory.has_layout_changed(),
                deploy,
            };
            let now = Now {
                instant: Instant::now().into_std(),
                unix_s: unix_now(),
            };
            let action = schedule.next(&facts, now);
            *self.next_unix_s.lock() = schedule.next_unix_s();

            match action {
                Action::BackUp(cause) => {
                    tracing::debug!(?cause, "scheduled backup is due");
                    schedule.record(self.back_up(path, interval).await);
                }
                Action::Wait(reason, time) => {
                    tracing::trace!(?reason, "scheduled backup waits");
                    let _ = timeout(time, sleep_aligned(POLL_INTERVAL)).await;
                }
                Action::Stop => {
                    tracing::warn!("scheduled backups stopped: state differs from the majority");
                    return;
                }
            }
        }
    }

    /// Makes one attempt at a scheduled backup.
    async fn back_up(&self, path: &Path, interval: Duration) -> Outcome {
        let trigger = Trigger::Schedule(interval);
        match self.writer.back_up(trigger, path, None, |_| {}).await {
            Ok(_) => Outcome::Written,
            Err(BackupFailure::Worker(WorkerError::Busy)) => {
                sleep(POLL_INTERVAL).await;
                Outcome::Postponed
            }
            // The directory reports the mount, and the schedule now waits for it.
            Err(BackupFailure::NotMounted { .. }) => Outcome::Postponed,
            Err(error) => {
                if !self.context.stop.is_cancelled() {
                    tracing::error!(%error, "scheduled backup failed; will retry");
                }
                Outcome::Failed
            }
        }
    }

    /// Returns whether this manager has caught up with the cluster and, with autolock, has encrypted
    /// its key.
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

    /// Compares the layout with that in the newest backup, if either may have changed, and tells the
    /// directory of a difference.
    async fn search_layout(&self, search: &mut LayoutSearch, live: &Live, path: &Path) {
        // A backup in progress may already have the change.
        if self.context.workers.is_running(Job::Backup, path) {
            return;
        }
        let Some(newest) = self.directory.newest() else {
            return;
        };

        let started = Instant::now();
        let subject = Some((live.store.applied(), newest.created_unix_s));
        let is_known = search.matched == subject
            || self.directory.has_layout_changed()
            || self.directory.is_outdated();
        if is_known || search.paused_until.is_some_and(|until| started < until) {
            return;
        }

        let context = self.context.clone();
        let current = blocking(move || context.digests().ok()).await;
        if current == Some(newest.digests) {
            search.matched = subject;
            let pause = PAUSE_MAX.min(PAUSE_FACTOR * started.elapsed());
            search.paused_until = Some(Instant::now() + pause);
        } else {
            self.directory.mark_layout_changed();
        }
    }

    /// Returns whether clients' changes call for a backup, and whether the disks allow one.
    async fn deploy(&self, path: &Path) -> Deploy {
        if !self.directory.is_listed() || !self.directory.is_deploy_due() {
            Deploy::NotDue
        } else if self.has_spare_space(path).await {
            Deploy::Due
        } else {
            Deploy::ShortOfSpace
        }
    }

    /// Returns false if a disk is known to be short. The backup itself reports any other problem.
    async fn has_spare_space(&self, directory: &Path) -> bool {
        let bytes = self.directory.newest().map_or(0, |newest| newest.bytes);
        let state_dir = self.context.parts.state_dir.path().to_owned();
        let needed = bytes.saturating_add(SPARE_BYTES_MIN);
        let measure = move |worker: &Worker| {
            let target = require_allowed(worker.directory(), needed, Allowance::Unprivileged);
            let source = backup::require_free(&state_dir, backup::RESERVE_BYTES);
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
