//! Joins, role changes, failover and partitions.

pub mod addresses;
pub mod changes;
pub mod clocks;
pub mod failover;
#[cfg(feature = "failpoints")]
pub mod hangs;
pub mod history_checker;
#[cfg(feature = "failpoints")]
pub mod joining;
pub mod kills;
#[cfg(feature = "failpoints")]
pub mod learners;
pub mod leave;
pub mod linearizability;
pub mod nodes;
pub mod partitions;
pub mod promotions;
pub mod roles;
#[cfg(feature = "failpoints")]
pub mod upgrade;
