//! End-to-end tests of `swarmd` processes and the command-line tools.

#[path = "../harness/mod.rs"]
mod harness;

mod addresses;
mod agent;
mod authorization;
mod autolock;
mod backup;
mod cli;
mod cli_services;
mod clocks;
mod corruption;
mod crash;
mod data_key_rotation;
mod disk_full;
mod doc_recipes;
mod docker_api;
mod expired;
mod explain;
mod failover;
#[cfg(feature = "failpoints")]
mod failpoints;
mod forced;
#[cfg(feature = "failpoints")]
mod forced_failpoints;
#[cfg(feature = "failpoints")]
mod hangs;
mod history_checker;
#[cfg(feature = "failpoints")]
mod joining;
mod kills;
#[cfg(feature = "failpoints")]
mod learners;
mod leave;
mod linearizability;
mod membership;
#[cfg(feature = "failpoints")]
mod monitoring;
mod networks;
mod nodes;
mod offline;
#[cfg(feature = "failpoints")]
mod old_versions;
mod orchestrate;
mod partitions;
mod process;
mod promotions;
mod random_credential_rotations;
mod recovery;
mod rejections;
mod rejoin;
mod roles;
mod root_rotation;
mod secrecy;
mod service_modes;
mod split_brain;
#[cfg(feature = "failpoints")]
mod streams;
mod systemd;
mod tech_stack;
#[cfg(feature = "failpoints")]
mod upgrade;
