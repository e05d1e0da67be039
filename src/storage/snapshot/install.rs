//! Snapshot install on a running store.
//!
//! Existing views keep the old database, which is removed when the last one is dropped. Subscribers
//! receive the difference as one event batch, or are told to resynchronize if it exceeds their
//! queue limit.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::{SnapshotError, build_accepted, clear_spool, discard_if_corrupt};
use crate::storage::db::active;
use crate::storage::state_dir::StateDir;
use crate::storage::store::read::State;
use crate::storage::tables::diff::{Difference, diff_table};
use crate::storage::tables::object::{Action, Table};
use crate::storage::tables::rows;
use crate::storage::watch::events::{Change, QUEUE_CHANGES_MAX};
use crate::storage::{Membership, ProposeError, Store, StoreError};

/// Durably installs the accepted snapshot and returns its membership. A corrupt snapshot is
/// discarded and yields `None`. Only the apply thread may call this. Blocks until done or until
/// `should_continue` returns false.
///
/// The caller must then reset the raft log and call [`Store::finish_install`]. After a crash,
/// startup recovery does both.
pub(super) fn install_online(
    store: &Store,
    dir: &StateDir,
    should_continue: &dyn Fn() -> bool,
) -> Result<Option<Membership>, SnapshotError> {
    let _applier = store.inner.applier.lock();
    let old = store.inner.state.load_full();
    let active_number = active::read_active(dir).map_err(super::corrupt)?;
    let old_db = old.view.db();
    let built = build_accepted(
        dir,
        active_number.unwrap_or(active::FIRST_NUMBER),
        old_db.sealer(),
        old_db.options(),
        should_continue,
    );
    let Some(db) = discard_if_corrupt(built, &dir.raft_incoming())? else {
        return Ok(None);
    };
    let new = Arc::new(State::load(&db, store.inner.cache_bytes)?);
    let membership = rows::read_membership(&new.view)?;
    // Only followers install snapshots, so any pending transaction has lost its leader.
    store.fail_pending(ProposeError::LostLeadership, None);
    *store.inner.membership.write() = membership.clone();
    store.inner.state.store(new.clone());
    match changes_between(&old, &new) {
        Ok(Some(changes)) => store.inner.events.publish(new.applied, changes.iter()),
        Ok(None) => store.inner.events.force_resync(new.applied),
        Err(error) => {
            tracing::warn!(%error, "cannot diff snapshot against previous state");
            store.inner.events.force_resync(new.applied);
        }
    }
    old_db.remove_when_closed();
    clear_spool(&dir.raft_incoming())?;
    Ok(Some(membership))
}

/// Computes the changes between two states. Each table lists updates, then creates, then removals.
/// Returns `None` if they exceed a subscriber's queue limit.
fn changes_between(old: &State, new: &State) -> Result<Option<Vec<Arc<Change>>>, StoreError> {
    let mut all_changes = Vec::new();
    for table in Table::ALL {
        let (mut updated, mut created, mut removed) = (Vec::new(), Vec::new(), Vec::new());
        let mut unreadable = None;
        let summary = diff_table(table, &old.view, &new.view, &mut |_, difference| {
            let (changes, action, object, old) = match difference {
                Difference::Changed { old, new } => (&mut updated, Action::Update, new, Some(old)),
                Difference::Added(object) => (&mut created, Action::Create, object, None),
                Difference::Removed(object) => (&mut removed, Action::Remove, object, None),
                Difference::Unreadable { reason, .. } => {
                    unreadable = Some(reason);
                    return ControlFlow::Break(());
                }
            };
            changes.push(Arc::new(Change {
                action,
                object,
                old,
            }));
            let count = all_changes.len() + updated.len() + created.len() + removed.len();
            if count > QUEUE_CHANGES_MAX {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;
        if let Some(reason) = unreadable {
            return Err(StoreError::corrupt(reason));
        }
        if summary.is_none() {
            return Ok(None);
        }
        all_changes.extend(updated.into_iter().chain(created).chain(removed));
    }
    Ok(Some(all_changes))
}
