//! Puts a received state in the place of the one that a running store shows.
//!
//! Readers keep the state that they hold; the database below it is removed when the last of them has gone.
//! Subscribers get the difference between both as the changes of one entry. If those are more than a
//! subscriber's queue takes, everybody is told to look anew instead.

use std::ops::ControlFlow;
use std::sync::Arc;

use super::{SnapshotError, build_accepted, clear, unless_damaged};
use crate::storage::db::{ColumnFamily, meta, rows};
use crate::storage::inspect::{Difference, diff_table};
use crate::storage::state_dir::StateDir;
use crate::storage::store::proposal::ProposeError;
use crate::storage::store::read::State;
use crate::storage::tables::object::{Action, Table};
use crate::storage::watch::events::{Change, QUEUE_CHANGES_MAX};
use crate::storage::{Membership, Store, StoreError, recovery};

impl Store {
    /// Makes the accepted snapshot the state that everybody sees, durably; returns the membership in it.
    /// `None` if it cannot be used: then nothing has changed, and it is forgotten. To be called by the applier
    /// only. Blocks for as long as it takes to write the whole state, unless `go_on` says no.
    ///
    /// The log has to follow, and then [`Store::forget_installation`]; if the process ends before that, the
    /// next opening makes the log follow.
    pub(super) fn exchange(
        &self,
        dir: &StateDir,
        go_on: &dyn Fn() -> bool,
    ) -> Result<Option<Membership>, SnapshotError> {
        let _applier = self.inner.applier.lock();
        let old = self.inner.state.load_full();
        let number = recovery::active_number(dir).map_err(super::damaged)?;
        let old_db = old.view.db();
        let built = build_accepted(
            dir,
            number.unwrap_or(recovery::FIRST_NUMBER),
            old_db.sealer(),
            &old_db.sealer().keys(),
            old_db.options(),
            go_on,
        );
        let Some(db) = unless_damaged(built, &dir.raft_incoming())? else {
            return Ok(None);
        };
        let new = Arc::new(State::load(&db, self.inner.cache_bytes)?);
        let membership = rows::read_membership(&new.view)?;
        // A member that takes in somebody else's state leads nothing.
        self.fail_pending(ProposeError::LostLeadership, None);
        *self.inner.membership.write() = membership.clone();
        self.inner.state.store(new.clone());
        match difference(&old, &new) {
            Ok(Some(changes)) => self.inner.events.publish(new.applied, changes.iter()),
            Ok(None) => self.inner.events.lose_track(new.applied),
            Err(error) => {
                tracing::warn!(%error, "the state that was replaced cannot be read in full");
                self.inner.events.lose_track(new.applied);
            }
        }
        old_db.remove_when_closed();
        clear(&dir.raft_incoming())?;
        Ok(Some(membership))
    }

    /// The log begins behind the installed state now, durably.
    pub fn forget_installation(&self) -> Result<(), StoreError> {
        let state = self.inner.state.load_full();
        let mut changes = state.view.db().changes();
        changes.delete(ColumnFamily::Meta, meta::INSTALLING);
        Ok(changes.commit_synced()?)
    }
}

/// What leads from one state to another: table by table the updates, the creates, the removals. `None` if it is
/// more than a subscriber's queue takes.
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
            match count > QUEUE_CHANGES_MAX {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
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
