//! The differences that the installation of a snapshot has made.
//!
//! A snapshot does not contain the changes that led to it, so it ends all watches. Docker reports
//! the differences between the old and the new state as events instead. They are kept here until the
//! Docker API fetches them. A manager may install a snapshot before it serves any client.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::read::State;
use crate::storage::StoreError;
use crate::storage::tables::diff::{Difference, diff_table};
use crate::storage::tables::{Action, AnyObject, Table};
use crate::storage::watch::Change;

/// The tables of the objects that Docker has events for.
const TABLES: [Table; 5] = [
    Table::Node,
    Table::Service,
    Table::Network,
    Table::Secret,
    Table::Config,
];

/// Maximum number of differences that are kept. The Docker API keeps no more events.
const CHANGES_MAX: usize = 1024;

/// The effect of one or more snapshots.
pub(crate) struct CatchUp {
    /// The applied index before the first snapshot. It is 0 if the store was empty.
    pub from_index: u64,
    /// The index of the last snapshot.
    pub to_index: u64,
    /// For each snapshot, its removals and then its other changes, oldest first. Secrets and configs
    /// have no data.
    pub changes: Vec<Change>,
}

/// The changes to keep. If there are too many, removals and recent changes are preferred.
#[derive(Default)]
pub(in crate::storage) struct KeptChanges(BTreeMap<(bool, u64, String), Change>);

impl KeptChanges {
    /// Notes an object of a snapshot as new, which it is to an empty store.
    pub(super) fn add_created(&mut self, object: AnyObject) {
        if TABLES.contains(&object.table()) {
            self.add(Difference::Added(object));
        }
    }

    fn add(&mut self, difference: Difference) {
        if let Some(change) = to_change(difference) {
            let version = change.object.meta().and_then(|meta| meta.version);
            let index = version.unwrap_or_default().index;
            let id = change.object.id().to_owned();
            self.0
                .insert((change.action == Action::Remove, index, id), change);
        }
        if self.0.len() > CHANGES_MAX {
            self.0.pop_first();
        }
    }
}

impl CatchUp {
    /// Compares two states. `created` has the objects of `new`, and saves a manager that joins from
    /// reading them again.
    pub(super) fn between(
        old: &State,
        new: &State,
        created: KeptChanges,
    ) -> Result<CatchUp, StoreError> {
        let mut kept = created;
        if old.applied.index > 0 {
            kept = KeptChanges::default();
            for table in TABLES {
                diff_table(table, &old.view, &new.view, &mut |_, difference| {
                    kept.add(difference);
                    ControlFlow::Continue(())
                })?;
            }
        }

        // A new object may have the name of a removed one, so removals come first.
        let mut changes = Vec::from_iter(kept.0.into_values());
        changes.sort_by_key(|change| change.action != Action::Remove);
        Ok(CatchUp {
            from_index: old.applied.index,
            to_index: new.applied.index,
            changes,
        })
    }

    /// Puts the effect of an `earlier` snapshot in front.
    pub(super) fn after(mut self, earlier: Option<CatchUp>) -> CatchUp {
        if let Some(mut earlier) = earlier {
            earlier.changes.truncate(CHANGES_MAX - self.changes.len());
            self.changes.splice(..0, earlier.changes);
            self.from_index = earlier.from_index;
        }
        self
    }
}

fn to_change(difference: Difference) -> Option<Change> {
    let (action, object, old) = match difference {
        Difference::Added(object) => (Action::Create, object, None),
        Difference::Removed(object) => (Action::Remove, object, None),
        Difference::Changed { old, new } => (Action::Update, new, Some(old)),
        Difference::Unreadable { .. } => return None,
    };
    Some(Change {
        action,
        object: without_data(object),
        old: old.map(without_data),
    })
}

fn without_data(mut object: AnyObject) -> AnyObject {
    if let Some(data) = object.data_mut() {
        *data = Vec::new();
    }
    object
}
