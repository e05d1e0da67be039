//! Quick tests of real `swarmd` processes, which need neither root nor Docker.
//!
//! They cover each item that the README lists under "How it is built". `demo` has the bootstrap, the
//! rotation of the KEK, the leader's services, both kinds of recovery and `swarm-db inspect`.

#![allow(clippy::unwrap_used)]

#[path = "../harness/mod.rs"]
mod harness;

#[path = "../../src/testutil/child.rs"]
mod child;
mod crash;
mod demo;
mod encryption;
mod events;
