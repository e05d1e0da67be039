//! The search for a backup that has later writes than a quarantined copy.
//!
//! A copy may be months old: a manager that has rejoined once keeps it, and a salvage finds it when
//! that manager later loses its `raft/` directory. Last night's backup is then the better choice.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::ensure;

use crate::identity::enroll::start::read_subject;
use crate::manager::recovery::last_write;
use crate::services::backups::protection::directories;
use crate::services::backups::require_mounted;
use crate::storage::backup::{self, BackupStatus, ListedBackup, mirror};
use crate::storage::crypto::seal::DekRing;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::external::workers::{Job, Worker, Workers};
use crate::storage::log::WatermarkFile;
use crate::storage::open::{RaftStoreOptions, ReadOnlyStores};

/// The end of the history that a copy or a backup holds. Damage may hide a part of it.
#[derive(Debug, Clone, Copy)]
struct Position {
    epoch: Option<u64>,
    index: u64,
    /// The time of a copy's last write, or the time at which a backup was taken.
    time: Option<SystemTime>,
}

impl Position {
    fn of_copy(copy: &StateDir, ring: &DekRing) -> Position {
        let watermark = WatermarkFile::read(&copy.raft_watermark());
        let mut position = Position {
            epoch: None,
            index: watermark.map_or(0, |watermark| watermark.last.index),
            time: last_write(copy),
        };

        // The watermark lags behind the stores by up to a second.
        let Ok(stores) = ReadOnlyStores::open(copy, ring, &RaftStoreOptions::default()) else {
            return position;
        };
        if let Ok(log) = &stores.log {
            position.epoch = log.epoch().ok().map(|epoch| epoch.id);
            position.index = position.index.max(log.last_index());
        }
        if let Some(applied) = stores.db.as_ref().ok().and_then(|db| db.applied().ok()) {
            position.index = position.index.max(applied.index);
        }
        position
    }

    /// Returns the position of `backup`, if that is a complete backup of this cluster.
    fn of_backup(backup: &ListedBackup, cluster_id: &str) -> Option<Position> {
        let BackupStatus::Complete { header, origin, .. } = &backup.status else {
            return None;
        };
        let since_1970 = Duration::try_from(backup.name.started_at.as_duration()).ok()?;
        (header.cluster_id == cluster_id).then(|| Position {
            epoch: origin.as_ref().map(|origin| origin.epoch),
            index: header.applied,
            time: SystemTime::UNIX_EPOCH.checked_add(since_1970),
        })
    }

    /// Returns whether a backup at this position has writes that `copy` lacks.
    fn is_newer_than(self, copy: Position) -> bool {
        match self.epoch.zip(copy.epoch) {
            // Within an epoch the indexes decide, and no clock is needed.
            Some((own, other)) if own == other => self.index > copy.index,
            Some(_) => self.time > copy.time,
            // An idle cluster's backup is taken after its last write, but has nothing more.
            None => self.time > copy.time && self.index != copy.index,
        }
    }
}

/// The result of [`find`].
#[derive(Default)]
pub(super) struct Search {
    /// The newest of the backups that are newer than the copy.
    pub backup: Option<ListedBackup>,
    /// A description of each directory that could not be searched.
    pub failures: Vec<String>,
}

/// Looks for backups that are newer than `copy`, wherever the node in `dir` has written any. `ring`
/// opens the copy. A directory that hangs counts as a failure.
pub(super) fn find(dir: &StateDir, copy: &StateDir, ring: &DekRing) -> Search {
    let mut search = Search::default();
    let Some(subject) = read_subject(copy.path()) else {
        return search;
    };
    let end = Position::of_copy(copy, ring);
    let is_newer = |backup: &ListedBackup| {
        Position::of_backup(backup, &subject.organization).is_some_and(|it| it.is_newer_than(end))
    };

    let mut backups = Vec::new();
    for directory in directories(dir) {
        match list(dir, &directory) {
            Ok(listed) => backups.extend(listed.into_iter().filter(is_newer)),
            Err(error) => search.failures.push(format!(
                "{} may have a newer backup, but cannot be searched: {error}",
                directory.display()
            )),
        }
    }
    search.backup = backups.into_iter().max_by_key(|it| it.name.started_at);
    search
}

/// Returns the directories with the node's backups. The mirror comes first, so that the original of
/// the same age is preferred.
fn directories(dir: &StateDir) -> Vec<PathBuf> {
    let swarm_dir = mirror::swarm_dir(dir).ok().flatten();
    let mirror = swarm_dir.map(|swarm_dir| swarm_dir.join(mirror::DIRECTORY));
    let others = directories::all(dir, /* configured */ None);
    mirror.into_iter().chain(others).collect()
}

fn list(dir: &StateDir, directory: &Path) -> anyhow::Result<Vec<ListedBackup>> {
    let dir = dir.view();
    let list = move |worker: &Worker| -> anyhow::Result<Vec<ListedBackup>> {
        let is_mounted = require_mounted(&dir, worker.directory()).is_ok();
        ensure!(is_mounted, "its share or disk is not mounted");
        Ok(backup::list(worker.directory())?)
    };
    Workers::new().run_blocking(Job::List, directory, list)?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(epoch: Option<u64>, index: u64, unix_s: u64) -> Position {
        let time = Some(SystemTime::UNIX_EPOCH + Duration::from_secs(unix_s));
        Position { epoch, index, time }
    }

    #[test]
    fn backup_is_newer_only_if_it_has_later_writes() {
        let copy = at(Some(1), 50, 100);
        for (case, backup, is_newer) in [
            ("later write", at(Some(1), 51, 200), true),
            ("clock was set back", at(Some(1), 51, 10), true),
            ("idle cluster", at(Some(1), 50, 200), false),
            ("after a recovery", at(Some(2), 20, 200), true),
            ("before a recovery", at(Some(2), 90, 10), false),
            ("unknown epoch, later write", at(None, 51, 200), true),
            ("unknown epoch, idle cluster", at(None, 50, 200), false),
            ("unknown epoch, earlier", at(None, 90, 10), false),
        ] {
            assert_eq!(backup.is_newer_than(copy), is_newer, "{case}");
        }
    }
}
