//! Background verification of the backups on this host.
//!
//! A backup is verified when it is written, but a cleanup job or a failing disk can damage it
//! later, and nothing reads it again until the day of a restore. The scrubber therefore verifies a
//! backup whenever the names, sizes or times of its files have changed, and otherwise once a day.
//! All functions but [`repeat`] block.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::runtime::sleep_aligned;
use crate::storage::backup::{Backup, BackupError, Passphrase};
use crate::storage::dir::files;
use crate::storage::external::workers::{Job, Worker, Workers};

/// Interval for noticing that the files of a backup have changed.
const SCRUB_INTERVAL: Duration = Duration::from_secs(10);
/// The time after which a backup is verified again, although its files seem unchanged.
const VERDICT_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// The time after which a pass begins no further verification.
const PASS_TIME_MAX: Duration = Duration::from_secs(1);
/// The time without verifications after a pass, as a multiple of the time that the pass took.
const IDLE_FACTOR: u32 = 10;
/// The pause after each read of at most 1 MiB, which leaves the disk to the raft log.
const READ_PAUSE: Duration = Duration::from_millis(10);

/// The size and the modification time of each file of a backup.
type FileStats = BTreeMap<PathBuf, (u64, Option<SystemTime>)>;

/// The result of verifying one backup.
struct Verdict {
    files: FileStats,
    verified_at: Instant,
    is_damaged: bool,
}

/// The latest verdicts, by the path of the backup.
#[derive(Default)]
pub(super) struct Scrubber {
    verdicts: BTreeMap<PathBuf, Verdict>,
    /// Until this time, a pass only forgets the backups that are gone.
    idle_until: Option<Instant>,
}

impl Scrubber {
    /// Verifies those of `backups` that are due, in order, as far as the time of one pass allows.
    /// Returns the backups that are known to be damaged.
    pub(super) fn run_pass(
        &mut self,
        backups: &[PathBuf],
        passphrase: Option<&Passphrase>,
        stop: &CancellationToken,
    ) -> Vec<PathBuf> {
        let started = Instant::now();
        self.verdicts.retain(|path, _| backups.contains(path));
        if self.idle_until.is_some_and(|until| started < until) {
            return self.damaged();
        }

        for path in backups {
            // A backup command that moves the files away may leave their directories behind.
            let files = stat_files(path);
            if files.is_empty() {
                self.verdicts.remove(path);
                continue;
            }

            let is_current = self.verdicts.get(path).is_some_and(|verdict| {
                verdict.files == files && verdict.verified_at.elapsed() < VERDICT_LIFETIME
            });
            if is_current || started.elapsed() > PASS_TIME_MAX {
                continue;
            }

            let result = verify_slowly(path, passphrase, stop);
            if let Some(error) = self.record(path, files, result) {
                tracing::warn!(%error, "backup is damaged");
            }
        }

        self.idle_until = Some(Instant::now() + IDLE_FACTOR * started.elapsed());
        self.damaged()
    }

    /// Stores the `result` of verifying a backup that had `files` beforehand. Returns the error if
    /// it proves damage.
    fn record(
        &mut self,
        path: &Path,
        files: FileStats,
        result: Result<(), BackupError>,
    ) -> Option<BackupError> {
        // Files that have changed meanwhile prove nothing: the backup may have been pruned.
        if stat_files(path) != files {
            return None;
        }

        let was_damaged = self
            .verdicts
            .get(path)
            .is_some_and(|verdict| verdict.is_damaged);
        let is_damaged = match &result {
            Ok(()) => false,
            Err(error) if error.is_damage() => true,
            // Another failure, such as an earlier passphrase, says nothing about the files.
            Err(_) => was_damaged,
        };
        let verdict = Verdict {
            files,
            verified_at: Instant::now(),
            is_damaged,
        };
        self.verdicts.insert(path.to_owned(), verdict);

        result.err().filter(BackupError::is_damage)
    }

    fn damaged(&self) -> Vec<PathBuf> {
        let damaged = self
            .verdicts
            .iter()
            .filter(|(_, verdict)| verdict.is_damaged);
        damaged.map(|(path, _)| path.clone()).collect()
    }
}

/// Calls `pass` at intervals, as a `job` in `directory`. Never returns. The status reports a pass
/// that hangs.
pub(super) async fn repeat(
    workers: &Workers,
    job: Job,
    directory: &Path,
    pass: impl Fn(&Worker, &mut Scrubber) + Clone + Send + 'static,
) {
    let scrubber = Arc::new(Mutex::new(Scrubber::default()));
    loop {
        sleep_aligned(SCRUB_INTERVAL).await;

        let pass = pass.clone();
        let scrubber = scrubber.clone();
        let work = move |worker: &Worker| pass(worker, &mut scrubber.lock());
        let _ = workers.run(job, directory, work).await;
    }
}

/// Verifies a backup, and pauses after each read.
fn verify_slowly(
    path: &Path,
    passphrase: Option<&Passphrase>,
    stop: &CancellationToken,
) -> Result<(), BackupError> {
    let mut pause = |_| {
        std::thread::sleep(READ_PAUSE);
        if stop.is_cancelled() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    };
    Backup::open(path, passphrase)?.verify(&mut pause)
}

/// Lists the files below `directory`. Those that cannot be listed are left out.
fn stat_files(directory: &Path) -> FileStats {
    let mut stats = FileStats::new();
    for path in files::children(directory).unwrap_or_default() {
        crate::runtime::Progress::report();
        let Ok(metadata) = path.symlink_metadata() else {
            continue;
        };
        if metadata.is_dir() {
            stats.append(&mut stat_files(&path));
        } else {
            stats.insert(path, (metadata.len(), metadata.modified().ok()));
        }
    }
    stats
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_that_is_removed_during_its_verification_is_not_damaged() {
        for is_removed in [false, true] {
            let backup = tempfile::tempdir().unwrap();
            std::fs::write(backup.path().join("BACKUP"), "nonsense").unwrap();
            let files = stat_files(backup.path());
            if is_removed {
                std::fs::remove_dir_all(backup.path()).unwrap();
            }

            let mut scrubber = Scrubber::default();
            let result = Backup::open(backup.path(), None).map(drop);
            let damage = scrubber.record(backup.path(), files, result);

            assert_eq!(damage.is_none(), is_removed, "{damage:?}");
            assert_eq!(scrubber.damaged().is_empty(), is_removed);
        }
    }
}
