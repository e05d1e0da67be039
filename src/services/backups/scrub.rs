//! Background verification of the backups on this host.
//!
//! A backup is verified when it is written, but a cleanup job or a failing disk can damage it
//! later, and nothing reads it again until the day of a restore. The scrubber therefore verifies a
//! backup whenever the names, sizes or times of its files have changed, and otherwise once a day.
//! All functions block.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use tokio_util::sync::CancellationToken;

use crate::storage::backup::{Backup, BackupError, Passphrase};
use crate::storage::dir::files;
use crate::storage::failure::FailureKind;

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

            // Files that have changed meanwhile prove nothing: the backup may have been pruned.
            let is_damaged = is_damaged(path, passphrase, stop);
            if stat_files(path) == files {
                let verdict = Verdict {
                    files,
                    verified_at: Instant::now(),
                    is_damaged,
                };
                self.verdicts.insert(path.clone(), verdict);
            }
        }

        self.idle_until = Some(Instant::now() + IDLE_FACTOR * started.elapsed());
        self.damaged()
    }

    fn damaged(&self) -> Vec<PathBuf> {
        let damaged = self
            .verdicts
            .iter()
            .filter(|(_, verdict)| verdict.is_damaged);
        damaged.map(|(path, _)| path.clone()).collect()
    }
}

/// Returns whether a file of the backup is damaged or missing. A backup that cannot be read for
/// another reason, such as an earlier passphrase, does not count as damaged.
fn is_damaged(path: &Path, passphrase: Option<&Passphrase>, stop: &CancellationToken) -> bool {
    let mut pause = |_| {
        std::thread::sleep(READ_PAUSE);
        if stop.is_cancelled() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    };
    let verified = Backup::open(path, passphrase).and_then(|backup| backup.verify(&mut pause));
    let Err(error) = verified else {
        return false;
    };

    let is_damaged = match &error {
        BackupError::Corrupt { .. } | BackupError::Incomplete { .. } => true,
        BackupError::StateDir(error) => error.kind() == FailureKind::Corruption,
        _ => false,
    };
    if is_damaged {
        tracing::warn!(%error, "backup is damaged");
    }
    is_damaged
}

/// Lists the files below `directory`. Those that cannot be listed are left out.
fn stat_files(directory: &Path) -> FileStats {
    let mut stats = FileStats::new();
    for path in files::children(directory).unwrap_or_default() {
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
