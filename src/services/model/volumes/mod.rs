//! Volume affinity: a stateful task starts only on its *home*, the node that holds the data of its
//! local volumes. `docs/design/volumes.md` has the rules.
//!
//! - [`spec`]: the volumes and the affinity that a spec asks for.
//! - `stored`, `copy`, `pin`: the records.
//! - `decision`: the pure function that says where a task may run.
//! - `tasks`: the checks and edits that accompany a task's changes, in their transactions.
//! - `homes`: an in-memory index of the records and tasks, for the scheduler and for reports.
//! - `upkeep`: the scheduler's background edits.

pub(crate) mod copy;
pub(crate) mod decision;
pub(crate) mod homes;
pub(crate) mod pin;
pub mod spec;
pub(crate) mod stored;
pub(crate) mod tasks;
pub(crate) mod upkeep;
