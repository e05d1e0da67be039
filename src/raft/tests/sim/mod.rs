//! Deterministic simulation of a cluster, without threads, sockets, files or a real clock.
//!
//! The raft loop, the applier, the wire conversion, the handshake check, join planning, the choice
//! of start mode and the entries that a forced recovery appends are production code. Disks, the
//! network and the I/O around those decisions are simulated. See `docs/design/raft.md`.

mod cache;
mod cluster;
mod disk;
mod grey_failures;
mod guarantees;
mod random;
mod script;
mod stalls;
