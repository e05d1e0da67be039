//! Crashes, corruption, backups and forced recovery.

pub mod backup;
pub mod backup_mounts;
pub mod corruption;
pub mod disk_full;
pub mod doc_recipes;
pub mod every_file;
pub mod failpoints;
pub mod fixture;
pub mod forced;
pub mod forced_failpoints;
pub mod host_faults;
pub mod interrupted;
pub mod lost_writes;
pub mod mistakes;
pub mod offline;
pub mod operators;
pub mod post_mortem;
pub mod rejoin;
pub mod split_brain;
