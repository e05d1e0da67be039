//! Scenarios that run the leader services together in virtual time.

mod large_update;
mod layout;
mod leader_change;
mod many_tasks;
mod node_recovery;
mod predecessors;
mod rebalance;
mod release_commands;
mod schedules;
pub(super) mod script;
mod sim;
pub(super) mod update_leader_change;
mod volumes;
