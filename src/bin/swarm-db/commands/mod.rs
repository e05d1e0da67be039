//! The subcommands.

pub mod backup;
pub mod check;
pub mod diff;
pub mod export;
pub mod import;
pub mod inspect;
pub mod log;
pub mod objects;
pub mod rearm;
pub mod recover;
pub mod renew_certs;
pub mod restore;
pub mod stats;
pub mod verify;
