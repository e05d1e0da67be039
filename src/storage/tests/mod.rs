//! Store tests.

mod applied;
mod batches;
mod corruption;
mod costs;
mod derived;
mod directories;
mod model;
mod records;
mod rules;
mod selectors;
pub(super) mod support;
mod transactions;
mod watch;
