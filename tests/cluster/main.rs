//! End-to-end tests of `swarmd` processes and the command-line tools.

#![allow(clippy::unwrap_used)]

#[path = "../harness/mod.rs"]
mod harness;

mod api;
mod cli;
#[path = "../../src/testutil/golden.rs"]
mod golden;
mod membership;
mod recovery;
mod security;
