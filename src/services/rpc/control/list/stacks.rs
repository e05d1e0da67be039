//! The selection of a stack's objects without a scan of their table.
//!
//! `docker stack deploy` and `docker stack rm` list services, networks, secrets and configs by the
//! stack's label, and the latter lists the stack's tasks in a tight loop.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;

use crate::api::naming::STACK_LABEL;
use crate::api::types::Service;
use crate::storage::{By, Derived as _, Keyed, Lookup, ReadTx, StoreError, StoreObject};

/// The approximate number of rows that a scan reads in the time of one lookup by ID prefix.
const SCAN_ROWS_PER_LOOKUP: usize = 4;

/// An index of objects by stack. Those without a stack are listed under the empty name.
struct ByStack<T>(PhantomData<T>);

impl<T: StoreObject> Keyed for ByStack<T> {
    type Object = T;

    fn keys(object: &T) -> BTreeSet<String> {
        let stack = object
            .annotations()
            .and_then(|own| own.labels.get(STACK_LABEL));
        BTreeSet::from([stack.cloned().unwrap_or_default()])
    }
}

/// Returns `by`, unless it selects a whole table and the label filters name a stack that is a small
/// part of it. The caller must still apply the filters.
pub(in crate::services::rpc::control) fn narrow<T: StoreObject>(
    view: &ReadTx,
    by: By,
    labels: &BTreeMap<String, String>,
) -> Result<By, StoreError> {
    let stack = labels.get(STACK_LABEL);
    let Some(stack) = stack.filter(|stack| by == By::All && !stack.is_empty()) else {
        return Ok(by);
    };

    let ids = Lookup::<ByStack<T>>::read(view, |index| index.ids(stack))?;
    if ids.len() * SCAN_ROWS_PER_LOOKUP > view.count::<T>(By::All)? {
        return Ok(By::All);
    }
    Ok(By::Or(ids.into_iter().map(By::IdPrefix).collect()))
}

/// Selects the tasks of a stack's services. Also selects the tasks of all removed services, since
/// any of those services may have belonged to the stack.
pub(in crate::services::rpc::control) fn tasks_of(
    view: &ReadTx,
    stack: &str,
) -> Result<By, StoreError> {
    Lookup::<ByStack<Service>>::read(view, |index| {
        let may_belong = |id: &&str| index.keys_of(id).iter().all(|name| name == stack);
        let ids = view.task_service_ids().filter(may_belong);
        By::Or(ids.map(|id| By::ServiceId(id.into())).collect())
    })
}
