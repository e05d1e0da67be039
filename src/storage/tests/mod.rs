//! Tests of the store: rules, selectors, transactions, batches, the log, events, damage.

mod applied;
mod batches;
mod corruption;
mod costs;
mod measure;
mod model;
mod rules;
mod selectors;
pub(super) mod support;
mod transactions;
mod watch;
