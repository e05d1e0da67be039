//! Consensus: one member of the raft group that replicates the store's transactions.
//!
//! ```text
//!   Store ── propose ──▶ inbox ──▶ raft thread ──▶ log (one batch and fsync per iteration)
//!                        ▲   ▲          │  │
//!   peers ─── step ──────┘   │          │  └──▶ outbox ──▶ peers
//!                            │          ▼
//!                            └───── apply thread ──▶ Store
//! ```
//!
//! Both threads are plain threads because their I/O blocks. Only the raft thread calls raft-rs and
//! the log, and only the apply thread writes the store. Neither waits for the other: when the
//! applier is behind, committed entries stay in the log.
//!
//! Guarantees:
//!
//! * Nothing is acknowledged to a client or peer before it is durable in the log.
//! * Entries are applied in log order, exactly once.
//! * Leadership is announced only after all earlier entries are applied. Its loss is announced
//!   before the pending transactions are failed.
//! * If either thread fails, the process aborts.
//!
//! Services use a member through its [`Handle`]. See `docs/design/raft.md` for the design.

mod apply;
mod config;
pub mod convert;
mod error;
mod handle;
mod inbox;
mod logging;
pub(crate) mod membership;
pub(crate) mod metrics;
mod node;
mod storage;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod testutil;
pub(super) mod transport;
mod watchdog;

pub use apply::replay;
pub(crate) use apply::replay_until;
pub use config::Config;
pub(crate) use config::{Verify, VerifyScope, wedge_timeout};
pub(crate) use error::RaftError;
pub use handle::{Handle, Status};
pub(crate) use handle::{Leadership, MemberView};
pub use membership::bootstrap::bootstrap;
pub(crate) use membership::bootstrap::new_raft_id;
pub use membership::contact;
pub(crate) use membership::recovery::ForceError;
pub use membership::recovery::{ForcePlan, is_diverged, is_incomplete};
pub use membership::start_mode::RecoveryRequest;
pub(crate) use membership::{QuorumShortage, Voter, check_removal};
pub use membership::{QuorumStatus, failure_tolerance, is_healthy, quorum};
pub(crate) use node::recent::RECENT_MINUTES;
pub use node::start::start;
pub use transport::NoPeers;
#[cfg(test)]
pub(crate) use transport::Outbox;
pub(crate) use transport::Transport;
pub(crate) use transport::handshake::HEALTH_SERVICE;
pub(crate) use watchdog::TRANSFER_BACKOFF;
