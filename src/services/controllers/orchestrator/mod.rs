//! Orchestration: turning services into tasks.
//!
//! Orchestrators run on the leader. They create and delete tasks and advance desired states; the
//! scheduler assigns nodes and agents report observed states. A task is never modified to run a new
//! spec or moved to another node. Instead it is replaced by a new task in the same *slot*, which is
//! a replica number or, for global services, a node.
//!
//! There is one [`reconciler::Orchestrator`] each for [`replicated`] services, replicated [`jobs`]
//! and [`global`] services. Each queues the objects affected by store events, and then processes
//! the queue in one round of transactions, called a [`pass`].
//!
//! Tasks are replaced when they terminate or lose their node, and by the [`updater`] when the spec
//! changes. The orchestrators decide when to look at a slot, and [`crate::services::model::slot`]
//! decides what happens there.
//!
//! The [`enforcer`] evicts tasks that no longer fit their node; the [`reaper`] deletes old tasks.
//!
//! All of this is level-triggered (see [`crate::services::leader::reconcile`]): every transaction
//! rereads the objects it depends on, and a new leader continues from the store alone ([`resume`]).

pub(crate) mod drain_timer;
pub(crate) mod enforcer;
pub(crate) mod global;
pub mod jobs;
mod mode;
mod pass;
pub mod reaper;
mod reconciler;
pub(crate) mod replicated;
mod resume;
mod status_check;
mod steady;
pub(crate) mod updater;
mod wakeups;
