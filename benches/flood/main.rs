//! A manager under attack from four anonymous addresses and one worker, on loopback.
//!
//! Floods a leader and then a follower for 60 s each. Goals: no manager grows by more than 100 MB,
//! the memory is returned, no write fails, no node goes down, and a new node joins.

#[path = "../../tests/harness/mod.rs"]
mod harness;
mod scenario;

fn main() {
    scenario::run();
}
