//! The choice of the raft data that `swarm-db salvage` reads.
//!
//! The data in place is the newest, so it comes first, however damaged it is. The quarantined copies
//! follow, from the newest to the oldest. Only three kinds of data are passed over:
//!
//! - Stores that hold no entry, as a refused start leaves them.
//! - The remains of a salvage that was interrupted while it moved its result into place.
//! - The log of a join that has not caught up.
//!
//! For example, an operator runs `swarm-db rejoin`, loses the other managers, and tries
//! `--force-new-cluster`. That start creates empty stores and is refused. The salvage then reads the
//! copy that `rejoin` has made.
//!
//! Data that cannot be read is never passed over. Going back to an older copy loses writes, so only
//! the operator decides that.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};

use crate::identity::enroll::start::read_subject;
use crate::identity::pki::cert::Subject;
use crate::identity::{NodeKey, UnlockKey};
use crate::manager::recovery::last_write;
use crate::raft::is_incomplete;
use crate::services::backups::protection::directories;
use crate::storage::dir::files::children;
use crate::storage::dir::quarantine;
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::inspect::Inspection;
use crate::storage::open::{RaftStoreOptions, ReadOnlyStores, holds_no_entry};

/// The raft data that a salvage reads.
pub(super) enum Source {
    InPlace,
    Quarantined(StateDir),
}

/// Chooses the data to salvage for the node in `dir`, whose certificate has the subject `own`. Fails
/// if there is none, or if `keys` do not unlock the newest.
pub(super) fn choose(
    dir: &StateDir,
    own: Option<&Subject>,
    keys: &[UnlockKey],
) -> anyhow::Result<Source> {
    // A salvage sets this marker while it moves data. Without the marker, a log or a database that
    // lacks the small files beside it is damaged, and not a part of a move.
    let may_be_moving = Marker::JoinPending.is_set(dir)?;
    let has_stores = !may_be_moving && (has_files(&dir.raft_log())? || has_files(&dir.raft_db())?);
    if (has_last_files(dir)? || has_stores) && has_history(dir, keys)? {
        return Ok(Source::InPlace);
    }

    match next_copy(dir, own, keys, None)? {
        Some(copy) => Ok(Source::Quarantined(copy)),
        None => bail!(
            "{} holds no complete raft data, in place or quarantined; use another manager, or \
             restore a backup with `swarm-db restore`{}",
            dir.path().display(),
            describe_backups(dir)
        ),
    }
}

/// Describes what else the operator can use, now that `source` has proved unusable. The text
/// continues a message that advises a restore.
pub(super) fn describe_alternatives(
    dir: &StateDir,
    own: Option<&Subject>,
    keys: &[UnlockKey],
    source: &Source,
) -> String {
    let (unusable, older) = match source {
        Source::InPlace => (dir.raft(), next_copy(dir, own, keys, None)),
        Source::Quarantined(copy) => {
            let older = next_copy(dir, own, keys, Some(copy.path()));
            (copy.path().to_owned(), older)
        }
    };

    let backups = describe_backups(dir);
    match older {
        Ok(Some(copy)) => format!(
            "{backups}. There is also the older quarantined copy {}{}. To salvage that copy, \
             which lacks all later writes, move {} out of the state directory and run this command \
             again",
            copy.path().display(),
            describe_age(&copy),
            unusable.display()
        ),
        Ok(None) => backups,
        Err(error) => format!(
            "{backups}. An older copy in {} cannot be read: {error:#}",
            dir.quarantine().display()
        ),
    }
}

fn describe_backups(dir: &StateDir) -> String {
    let directories = directories::all(dir, /* configured */ None);
    let names = Vec::from_iter(directories.iter().map(|path| path.display().to_string()));
    format!(" (look for backups in {})", names.join(", "))
}

pub(super) fn describe_age(copy: &StateDir) -> String {
    let Some(age) = last_write(copy).and_then(|time| time.elapsed().ok()) else {
        return ", of unknown age".to_owned();
    };
    let age = humantime::format_duration(Duration::from_secs(age.as_secs()));
    format!(", last written about {age} ago")
}

/// Returns the newest quarantined copy that this node made of its cluster's history. With `after`,
/// only the copies that are older than that one count.
fn next_copy(
    dir: &StateDir,
    own: Option<&Subject>,
    keys: &[UnlockKey],
    after: Option<&Path>,
) -> anyhow::Result<Option<StateDir>> {
    // `after` is canonical, and `quarantine` may be a link, so compare the names.
    let mut paths = quarantine::list(&dir.quarantine())?;
    let after = after.and_then(Path::file_name);
    if let Some(position) = paths.iter().position(|path| path.file_name() == after) {
        paths.drain(..=position);
    }

    for path in paths {
        let copy = StateDir::open_shared(&path)?;
        if !has_last_files(&copy)? {
            continue;
        }

        let unreadable = || {
            format!(
                "cannot read the quarantined copy {} (to give up its writes, move it out of the \
                 state directory)",
                path.display()
            )
        };
        let subject = read_subject(&path).context("its node certificate is unreadable");
        let node_id = subject.with_context(unreadable)?.node_id;
        if own.is_none_or(|own| own.node_id == node_id) && has_history(&copy, keys)? {
            return Ok(Some(copy));
        }
    }
    Ok(None)
}

/// Returns whether `dir` has one of the two files that a move brings last. The log and the database
/// have then arrived in full.
fn has_last_files(dir: &StateDir) -> anyhow::Result<bool> {
    Ok(exists(&dir.raft_watermark())? || exists(&dir.raft_format())?)
}

/// Returns whether `directory` has any entry. A mount point stays when its data has moved away.
fn has_files(directory: &Path) -> anyhow::Result<bool> {
    let list =
        || children(directory).with_context(|| format!("cannot list {}", directory.display()));
    Ok(exists(directory)? && !list()?.is_empty())
}

fn exists(path: &Path) -> anyhow::Result<bool> {
    path.try_exists()
        .with_context(|| format!("cannot read {}", path.display()))
}

/// Returns whether the stores of `dir`, corrupt or not, hold more than the start of a join.
fn has_history(dir: &StateDir, keys: &[UnlockKey]) -> anyhow::Result<bool> {
    let ring = NodeKey::read(dir, keys)?.ring()?;
    if holds_no_entry(dir, &ring) {
        return Ok(false);
    }

    // A corrupt log may open as a shorter one, so only sound stores can show an unfinished join.
    let options = RaftStoreOptions::default();
    if !ReadOnlyStores::open(dir, &ring, &options).is_ok_and(|stores| stores.status.is_ok()) {
        return Ok(true);
    }
    let inspection = Inspection::open(dir.view(), &ring, &options);
    Ok(!inspection.is_ok_and(|inspection| is_incomplete(&inspection)))
}
