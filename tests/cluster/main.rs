//! End-to-end tests of `swarmd` processes and the command-line tools.

#[path = "../harness/mod.rs"]
mod harness;

mod api;
mod cli;
mod membership;
mod recovery;
mod security;
