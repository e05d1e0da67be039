//! Code shared by the command-line tools.
//!
//! These modules parse arguments ([`units`]), read credentials ([`passphrase`],
//! [`unlock`]), connect to a manager ([`connect`]) and render results ([`output`], [`text`],
//! [`explain`], [`layout`]). Results go to standard output and [`progress`] to standard error, so
//! output can be piped. [`mistakes`] names the right command for a wrong one, and [`calibrate`]
//! measures the disk for the benchmarks.

pub mod calibrate;
pub mod connect;
pub mod explain;
pub mod history;
pub mod layout;
pub mod mistakes;
pub mod output;
pub mod passphrase;
pub mod progress;
pub mod restore;
pub mod source;
pub mod text;
pub mod units;
pub mod unlock;
pub mod verdict;
