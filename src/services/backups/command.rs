//! The `--backup-command`, which typically copies a backup off the host.
//!
//! The command runs for one backup at a time, in a task of its own, so that an unreachable server
//! does not prevent local backups. It is retried until it succeeds or a newer backup is queued.
//! After a night without the server, for example, only the newest backup is copied.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use crate::api::time;
use crate::runtime::{Backoff, blocking};
use crate::spawn::{self, ProcessGroup};
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::StateDir;

/// The bounds of the time after which a command is killed; see [`next_time_limit`].
const TIME_LIMIT_MIN: Duration = Duration::from_secs(10 * 60);
const TIME_LIMIT_MAX: Duration = Duration::from_secs(3600);
/// The delay after a failure. It doubles with each further one, up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_secs(10);
const RETRY_MAX: Duration = Duration::from_secs(10 * 60);
/// Time for which a client waits for the commands of earlier backups. It also bounds the queue,
/// which keeps only the newest backup and those with a waiting client.
const TURN_TIMEOUT: Duration = Duration::from_secs(30);

/// A backup whose command has not succeeded.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CommandError {
    #[error(
        "{path} was written, but --backup-command failed: {reason}; `journalctl -u swarmd` has \
         its output"
    )]
    Failed { path: PathBuf, reason: String },
    #[error(
        "{0} was written, but --backup-command is still running for an earlier backup; \
         `journalctl -u swarmd` has its output"
    )]
    Busy(PathBuf),
}

enum Stage {
    Queued,
    Running,
    Ended(Result<(), CommandError>),
}

struct Job {
    backup: PathBuf,
    stage: watch::Sender<Stage>,
}

/// A handle by which a client waits for the command of its backup.
pub(super) struct Ticket {
    backup: PathBuf,
    stage: watch::Receiver<Stage>,
}

impl Ticket {
    /// Waits for the first run of the command.
    pub(super) async fn wait(mut self) -> Result<(), CommandError> {
        let started = self.stage.wait_for(|stage| !matches!(stage, Stage::Queued));
        if timeout(TURN_TIMEOUT, started).await.is_err() {
            return Err(CommandError::Busy(self.backup));
        }

        let ended = self
            .stage
            .wait_for(|stage| matches!(stage, Stage::Ended(_)));
        match ended.await.as_deref() {
            Ok(Stage::Ended(result)) => result.clone(),
            _ => Err(CommandError::Failed {
                path: self.backup,
                reason: "the manager has stopped".to_owned(),
            }),
        }
    }
}

#[derive(Default)]
struct State {
    queue: VecDeque<Job>,
    /// The backup whose command runs or is about to be repeated.
    current: Option<PathBuf>,
    /// Error and Unix time of the last run, if it failed.
    error: Option<(String, i64)>,
}

/// The runner of a manager's command.
pub(super) struct CommandRunner {
    script: String,
    /// Locked while [`Marker::BackupCommand`] is changed.
    state_dir: Arc<Mutex<StateDir>>,
    state: Mutex<State>,
    submitted: Notify,
}

impl CommandRunner {
    pub(super) fn new(script: String, state_dir: &StateDir) -> CommandRunner {
        CommandRunner {
            script,
            state_dir: Arc::new(Mutex::new(state_dir.view())),
            state: Mutex::default(),
            submitted: Notify::new(),
        }
    }

    /// Returns the error and Unix time of the last run, if it failed.
    pub(super) fn error(&self) -> Option<(String, i64)> {
        self.state.lock().error.clone()
    }

    /// Returns the backups that the command may be reading, or may read later.
    pub(super) fn backups_in_use(&self) -> Vec<PathBuf> {
        let state = self.state.lock();
        let queued = state.queue.iter().map(|job| &job.backup);
        queued.chain(&state.current).cloned().collect()
    }

    /// Records that `backup` needs the command, in case the manager stops first. Blocks.
    pub(super) fn remember(&self, backup: &Path) {
        // On a full disk, copying the backup matters more than the marker.
        let _ = Marker::BackupCommand.set(&self.state_dir.lock(), &backup.to_string_lossy());
    }

    /// Returns the backup whose command had not succeeded when the manager stopped. Blocks.
    pub(super) fn remembered(&self) -> Option<PathBuf> {
        let marker = Marker::BackupCommand.read(&self.state_dir.lock());
        marker.ok()?.map(PathBuf::from)
    }

    /// Queues that backup, unless a newer one has been submitted since.
    pub(super) fn resume(&self, backup: &Path) {
        if self.backups_in_use().is_empty() {
            self.submit(backup);
        }
    }

    /// Records that `backup` no longer needs the command.
    pub(super) async fn forget(&self, backup: &Path) {
        let state_dir = self.state_dir.clone();
        let backup = backup.to_string_lossy().into_owned();
        blocking(move || {
            let dir = state_dir.lock();
            // The marker may already name a newer backup.
            if Marker::BackupCommand
                .read(&dir)
                .is_ok_and(|text| text == Some(backup))
            {
                let _ = Marker::BackupCommand.clear(&dir);
            }
        })
        .await;
    }

    /// Queues a backup. It replaces the queued backups whose tickets have been dropped.
    pub(super) fn submit(&self, backup: &Path) -> Ticket {
        let (sender, receiver) = watch::channel(Stage::Queued);
        let mut state = self.state.lock();
        state.queue.retain(|job| !job.stage.is_closed());
        state.queue.push_back(Job {
            backup: backup.to_owned(),
            stage: sender,
        });
        self.submitted.notify_one();
        Ticket {
            backup: backup.to_owned(),
            stage: receiver,
        }
    }

    /// Runs the command for the queued backups. Never returns; dropping it kills the command.
    pub(super) async fn run(&self) {
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        let mut time_limit = TIME_LIMIT_MIN;
        let mut job = self.next_job().await;
        loop {
            job.stage.send_replace(Stage::Running);
            let started = Instant::now();
            let result = run_script(&self.script, &job.backup, time_limit).await;
            time_limit = next_time_limit(started.elapsed());

            if let Err(error) = result {
                self.record_failure(&job, &error);
                if let Ok(newer) = timeout(backoff.next_delay(), self.next_job()).await {
                    job = newer;
                }
            } else {
                self.record_success(&job).await;
                backoff.reset();
                job = self.next_job().await;
            }
        }
    }

    async fn next_job(&self) -> Job {
        loop {
            if let Some(job) = self.take_job() {
                return job;
            }
            self.submitted.notified().await;
        }
    }

    fn take_job(&self) -> Option<Job> {
        let mut state = self.state.lock();
        let job = state.queue.pop_front()?;
        state.current = Some(job.backup.clone());
        Some(job)
    }

    fn record_failure(&self, job: &Job, error: &io::Error) {
        tracing::error!(%error, "backup command failed; will retry");
        let failure = CommandError::Failed {
            path: job.backup.clone(),
            reason: error.to_string(),
        };
        self.state.lock().error = Some((failure.to_string(), time::now().seconds));
        job.stage.send_replace(Stage::Ended(Err(failure)));
    }

    async fn record_success(&self, job: &Job) {
        self.forget(&job.backup).await;

        let mut state = self.state.lock();
        state.current = None;
        state.error = None;
        job.stage.send_replace(Stage::Ended(Ok(())));
    }
}

/// Returns the time limit of a run, given the duration of the previous one. An upload that normally
/// takes seconds is thus found to hang after ten minutes, but one that needs 20 minutes gets them
/// at its second attempt.
fn next_time_limit(previous: Duration) -> Duration {
    previous
        .saturating_mul(3)
        .clamp(TIME_LIMIT_MIN, TIME_LIMIT_MAX)
}

/// Runs `script` with the backup's path in `$BACKUP`. Its output goes to this process's log.
async fn run_script(script: &str, backup: &Path, time_limit: Duration) -> io::Result<()> {
    let mut command = spawn::shell(script);
    command.env("BACKUP", backup);
    let run = async {
        let mut shell = ProcessGroup::spawn(command).await?;
        shell.0.wait().await
    };
    let Ok(status) = timeout(time_limit, run).await else {
        let minutes = time_limit.as_secs() / 60;
        return Err(io::Error::other(format!("killed after {minutes} minutes")));
    };

    let status = status?;
    if status.success() {
        Ok(())
    } else {
        Err(io::Error::other(status.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hanging_command_is_killed_and_the_newest_backup_is_next() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let runner = CommandRunner::new("sleep 1000".to_owned(), &dir);
        let scenario = async {
            let first = runner.submit(Path::new("first"));
            let second = runner.submit(Path::new("second")).wait().await;
            assert!(matches!(second, Err(CommandError::Busy(_))), "{second:?}");
            let third = runner.submit(Path::new("third"));
            assert_eq!(
                runner.backups_in_use(),
                ["third", "first"].map(PathBuf::from)
            );
            for (ticket, limit) in [(first, "10 minutes"), (third, "30 minutes")] {
                let error = ticket.wait().await.unwrap_err().to_string();
                assert!(error.contains(limit), "{error}");
                assert_eq!(runner.error().unwrap().0, error);
            }
        };
        tokio::select! {
            () = runner.run() => unreachable!(),
            () = scenario => {}
        }
    }
}
