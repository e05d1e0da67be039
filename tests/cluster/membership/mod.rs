//! Joins, role changes, failover and partitions.

pub mod addresses;
pub mod changes;
pub mod clocks;
pub mod failover;
pub mod grey_failures;
pub mod handovers;
pub mod hangs;
pub mod history_checker;
pub mod joining;
pub mod kills;
pub mod learners;
pub mod leave;
pub mod linearizability;
pub mod nodes;
pub mod partitions;
pub mod promotions;
pub mod roles;
pub mod upgrade;
