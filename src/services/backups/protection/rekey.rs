//! The change of earlier backups' unlock key, to the one that the state has.
//!
//! Without it, a backup from before autolock would give away the secrets that autolock protects, and
//! a backup from before a rotation would need a key that the operator has discarded.
//!
//! Each backup changes in one step; see [`lock`]. The keys that open the others are stored until a
//! round has reached them all; see [`EarlierKeys`]. A kill thus leaves each backup whole, with its
//! old key or the new one, and the next start finishes the work.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::ensure;

use super::directories;
use crate::identity::keys::earlier::EarlierKeys;
use crate::identity::{Kek, NodeKey, UnlockKey};
use crate::runtime::blocking;
use crate::services::backups::context::Context;
use crate::storage::backup::lock::{self, NewKey};
use crate::storage::backup::{Backup, ListedBackup, mirror};
use crate::storage::external::workers::{Job, Worker};

/// The backups of a local directory that follow the state's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// All of the node's backups, as in `backup-dir`.
    All,
    /// Only the scheduled ones. The operator has chosen this place for the others, and may have
    /// stored the key of their time with them.
    Scheduled,
}

impl Scope {
    pub(super) fn of(directory: &Path, configured: Option<&Path>) -> Scope {
        if configured == Some(directory) {
            Scope::All
        } else {
            Scope::Scheduled
        }
    }

    pub(super) fn covers(self, backup: &ListedBackup) -> bool {
        self == Scope::All || backup.is_scheduled
    }
}

/// The result of a round. It is ordered from best to worst, so `max` combines several results.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::services::backups) enum Outcome {
    Done,
    /// A backup or its directory is in use, so the round must be repeated.
    Postponed,
    Failed,
}

/// The facts of one round.
#[derive(Clone)]
struct Round {
    node_id: String,
    /// The key of the state.
    kek: Kek,
    /// That key, and the earlier ones.
    known: Vec<UnlockKey>,
}

/// Gives this node's local backups the key `kek`, as far as the known keys open them. `in_use`
/// returns the backups that the backup command needs, which could copy a mixture of both forms.
pub(in crate::services::backups) async fn run_round(
    context: &Arc<Context>,
    kek: &Kek,
    in_use: impl Fn() -> Vec<PathBuf> + Clone + Send + 'static,
) -> Outcome {
    let dir = context.parts.state_dir.view();
    let configured = context.options().directory.clone();
    let (state_kek, default) = (kek.clone(), configured.clone());
    let (mut known, paths) = blocking(move || {
        let earlier = EarlierKeys::new(&dir).read(&state_kek);
        (earlier, directories::own_local(&dir, default))
    })
    .await;

    known.extend(kek.unlock_key());
    if known.is_empty() {
        return Outcome::Done;
    }
    let round = Round {
        node_id: context.parts.node_id.clone(),
        kek: kek.clone(),
        known,
    };

    // Each job counts as a backup, so that none is written, pruned or mirrored meanwhile.
    let mut outcome = Outcome::Done;
    for path in paths {
        let scope = Scope::of(&path, configured.as_deref());
        let author = context.author();
        let covers = move |it: &ListedBackup| author.has_written(it) && scope.covers(it);
        let (round, in_use) = (round.clone(), in_use.clone());
        let change = move |worker: &Worker| round.change_all(worker.directory(), covers, &in_use());
        let changed = context.workers.run(Job::Backup, &path, change).await;
        outcome = outcome.max(changed.unwrap_or(Outcome::Postponed));
    }

    if let Some(path) = configured.filter(|_| context.options().is_paired) {
        let shared = context.clone();
        let change = move |_: &Worker| round.change_mirror(&shared);
        let changed = context.workers.run(Job::Backup, &path, change).await;
        outcome = outcome.max(changed.unwrap_or(Outcome::Postponed));
    }
    outcome
}

impl Round {
    /// Changes the copy in Docker's directory. Without a schedule, no newer backup replaces it.
    /// Blocks.
    fn change_mirror(self, context: &Context) -> Outcome {
        let dir = &context.parts.state_dir;
        let Ok(Some(swarm_dir)) = mirror::swarm_dir(dir) else {
            return Outcome::Done;
        };

        let change = move |worker: &Worker| {
            let directory = swarm_dir.join(mirror::DIRECTORY);
            worker.enter(&directory);
            self.change_all(&directory, |_| true, &[])
        };
        let changed = context
            .workers
            .run_blocking(Job::Mirror, dir.path(), change);
        changed.unwrap_or(Outcome::Postponed)
    }

    /// Changes the backups in one directory that `covers` selects, except those `in_use`. Blocks,
    /// and may hang.
    fn change_all(
        &self,
        directory: &Path,
        covers: impl Fn(&ListedBackup) -> bool,
        in_use: &[PathBuf],
    ) -> Outcome {
        let mut backups = match directories::list_local(directory, &self.node_id) {
            Ok(backups) => backups,
            Err(error) => {
                tracing::warn!(%error, "cannot change the key of earlier backups");
                return Outcome::Failed;
            }
        };
        backups.retain(|backup| covers(backup) && self.is_due(backup));

        let outcomes = backups.iter().map(|backup| {
            let path = backup.path.display();
            if in_use.contains(&backup.path) {
                Outcome::Postponed
            } else if let Err(error) = self.change(backup) {
                let error = format!("{error:#}");
                tracing::warn!(%path, error, "cannot change the key of an earlier backup");
                Outcome::Failed
            } else {
                let locked = self.kek.key().is_some();
                tracing::info!(%path, locked, "changed the key of an earlier backup");
                Outcome::Done
            }
        });
        outcomes.max().unwrap_or(Outcome::Done)
    }

    /// Returns whether `backup` has another key than the state, and can be opened. Blocks.
    fn is_due(&self, backup: &ListedBackup) -> bool {
        // A backup that the operator has asked for never expires. To unlock it would expose the
        // secrets of its time for good, including those that have since been removed.
        if self.kek.key().is_none() && !backup.is_scheduled {
            return false;
        }

        let old = directories::key_file(backup).and_then(|file| file.find_kek(&self.known).ok());
        old.is_some_and(|old| old.key() != self.kek.key())
    }

    fn change(&self, listed: &ListedBackup) -> anyhow::Result<()> {
        let backup = Backup::open(&listed.path, None)?;
        let mut key = NodeKey::of_backup(&backup, &self.known)?;
        ensure!(key.private_key.is_some(), "its private key is damaged");

        // As in the state, a data key that has been on the disk in plaintext is to be replaced.
        key.deks.needs_rotation |= key.kek.key().is_none();

        // The backup's own cluster has never had this key, so the key has no version there. A
        // restore then gives it to that cluster; see `keys::autolock::keep_key_of_backup`.
        let content = key.encode(&Kek::new(self.kek.key().unwrap_or_default(), 0))?;
        let new = NewKey {
            content: content.as_bytes(),
            fingerprint: self.kek.fingerprint(),
        };
        Ok(lock::replace_key(&backup, &listed.name, new)?)
    }
}
