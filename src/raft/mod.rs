//! Consensus: one member of the raft group that replicates the store's transactions.
//!
//! ```text
//!   Store ── propose ──▶ inbox ──▶ raft thread ──▶ log (one batch, one fsync per turn)
//!                          ▲            │  │
//!   other members ─ step ──┘            │  └──▶ outbox ──▶ other members
//!                          ▲            ▼
//!                          └─ report ─ apply thread ──▶ Store (one batch per run of entries)
//! ```
//!
//! Two plain threads, because their I/O blocks. The *raft thread* (`node.rs`) alone calls the consensus
//! library and the log. The *apply thread* (`applier.rs`) alone writes the tables. They share no locks
//! but the inbox, and neither ever waits for the other: when the applier is behind, committed entries
//! stay in the log.
//!
//! Guarantees:
//!
//! * nothing is acknowledged, to a caller or to another member, before it is durable in the log;
//! * entries are applied in log order, each exactly once per state;
//! * leadership is announced only when everything before it is applied, and its end is announced
//!   before the transactions that it fails;
//! * a thread that ends unexpectedly takes the process with it.
//!
//! This room knows nothing of services: it offers a [`Handle`] and hands entries to a state machine.

pub(super) mod apply;
pub mod convert;
mod error;
mod handle;
mod logging;
pub mod membership;
mod metrics;
mod node;
mod storage;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod testutil;
pub(super) mod transport;

pub use apply::{ReplayError, replay};
pub use error::RaftError;
pub use handle::{End, Handle, Leadership, MemberView, Status};
pub use membership::bootstrap::new_raft_id;
pub use membership::recovery::{
    ForceError, ForceOptions, ForcePlan, Forced, PlanError, RecoveryPlan, Survivor,
    force_new_cluster, plan_force,
};
pub use membership::{QuorumStatus, Shortage, check_removal, quorum};
pub use node::start::{Config, OnDeath};
pub use node::watchdog::{HAND_OVER_PAUSE, wedged_after};
pub use storage::bootstrap;
pub use transport::handshake::HEALTH_SERVICE;
pub use transport::{NoPeers, Outbox, Transport};
