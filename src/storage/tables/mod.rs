//! Table schemas and the stored form of objects.
//!
//! [`AnyObject::index_keys`] is the single definition of what each index contains. Transactions,
//! snapshot installs, checks and tools all use it, so they cannot disagree.

pub(super) mod auxiliary;
pub(crate) mod counts;
pub(super) mod diff;
pub(super) mod intern;
pub(crate) mod keys;
mod object;
pub(super) mod rows;
mod schemas;
mod selector;
mod table;

pub use object::{Action, AnyObject, StoreObject};
pub(crate) use schemas::{Schema, service_name};
pub use selector::By;
pub(super) use selector::{check_selector, is_unindexed, task_matches};
pub use table::Table;
