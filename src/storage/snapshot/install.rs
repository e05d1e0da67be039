//! Snapshot install on a running store.
//!
//! Existing views keep the old database, which is removed when the last one is dropped. Subscribers
//! receive the difference as one event batch, or are told to resynchronize if it exceeds their
//! queue limit.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::{SnapshotError, build_accepted, clear, discard_if_corrupt};
use crate::storage::db::{ColumnFamily, active, meta};
use crate::storage::state_dir::StateDir;
use crate::storage::store::read::State;
use crate::storage::tables::diff::{Difference, diff_table};
use crate::storage::tables::object::{Action, Table};
use crate::storage::tables::rows;
use crate::storage::watch::events::{Change, QUEUE_CHANGES_MAX};
use crate::storage::{Membership, ProposeError, Store, StoreError};

impl Store {
    /// Durably installs the accepted snapshot and returns its membership. A corrupt snapshot is
    /// discarded and yields `None`. Only the applier may call this. Blocks until done or until
    /// `should_continue` returns false.
    ///
    /// The caller must then reset the log and call [`Store::finish_install`]. After a crash,
    /// startup recovery does both.
    pub(super) fn install_snapshot(
        &self,
        dir: &StateDir,
        should_continue: &dyn Fn() -> bool,
    ) -> Result<Option<Membership>, SnapshotError> {
        let _applier = self.inner.applier.lock();
        let old = self.inner.state.load_full();
        let number = active::read_active(dir).map_err(super::corrupt)?;
        let old_db = old.view.db();
        let built = build_accepted(
            dir,
            number.unwrap_or(active::FIRST_NUMBER),
            old_db.sealer(),
            &old_db.sealer().keys(),
            old_db.options(),
            should_continue,
        );
        let Some(db) = discard_if_corrupt(built, &dir.raft_incoming())? else {
            return Ok(None);
        };
        let new = Arc::new(State::load(&db, self.inner.cache_bytes)?);
        let membership = rows::read_membership(&new.view)?;
        // Only followers install snapshots.
        self.fail_pending(ProposeError::LostLeadership, None);
        *self.inner.membership.write() = membership.clone();
        self.inner.state.store(new.clone());
        match difference(&old, &new) {
            Ok(Some(changes)) => self.inner.events.publish(new.applied, changes.iter()),
            Ok(None) => self.inner.events.lose_track(new.applied),
            Err(error) => {
                tracing::warn!(%error, "cannot diff snapshot against previous state");
                self.inner.events.lose_track(new.applied);
            }
        }
        old_db.remove_when_closed();
        clear(&dir.raft_incoming())?;
        Ok(Some(membership))
    }

    /// Clears the install marker. Call it once the log has been durably reset.
    pub fn finish_install(&self) -> Result<(), StoreError> {
        let state = self.inner.state.load_full();
        let mut changes = state.view.db().changes();
        changes.delete(ColumnFamily::Meta, meta::INSTALLING);
        Ok(changes.commit_synced()?)
    }
}

/// Computes the changes between two states: per table, updates, then creates, then removals.
/// Returns `None` if they exceed a subscriber's queue limit.
fn difference(old: &State, new: &State) -> Result<Option<Vec<Arc<Change>>>, StoreError> {
    let mut found = Vec::new();
    for table in Table::ALL {
        let (mut updated, mut created, mut removed) = (Vec::new(), Vec::new(), Vec::new());
        let mut unreadable = None;
        let walked = diff_table(table, &old.view, &new.view, &mut |_, difference| {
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
            let count = found.len() + updated.len() + created.len() + removed.len();
            if count > QUEUE_CHANGES_MAX {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;
        if let Some(reason) = unreadable {
            return Err(StoreError::Disk(reason));
        }
        if walked.is_none() {
            return Ok(None);
        }
        found.extend(updated.into_iter().chain(created).chain(removed));
    }
    Ok(Some(found))
}
