//! Code shared by the command-line tools.
//!
//! The tools are thin clients: they parse arguments ([`units`]), read credentials ([`passphrase`],
//! [`unlock`]), call a manager ([`connect`]) and render the response ([`output`], [`explain`]).
//! Results go to standard output and [`progress`] to standard error, so output can be piped. All
//! cluster logic stays in the manager. [`calibrate`] measures the disk for the benchmarks.

pub mod calibrate;
pub mod connect;
pub mod explain;
pub mod output;
pub mod passphrase;
pub mod progress;
pub mod units;
pub mod unlock;
