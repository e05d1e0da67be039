//! From services to tasks: how many there should be, which are replaced, which are forgotten.
//!
//! Orchestrators run only on the leader and steer agents in one way alone: they create tasks and raise
//! the desired state of existing ones. Where a task runs is the scheduler's matter, what it is
//! doing is the agents'.
//!
//! - [`task`]: what a task is; the one way to change one
//! - [`history`]: how often the tasks of a slot were restarted, and whether they may be once more
//! - [`delays`]: replacements that wait for a delay or for their predecessor to stop
//! - [`restart`]: replacing one task
//! - [`slots`]: which slots of a replicated service count, and which go first
//! - [`rebalance`]: a task that runs gets a better node, on request
//! - [`stop`]: why tasks are told to stop
//! - [`repair`]: what a new leader puts right before anything else
//! - [`mode`]: the machine that the orchestrators of all modes share, and [`pass`], what it does
//! - [`replicated`]: replicated services
//! - [`jobs`]: replicated jobs
//! - [`global`]: services and jobs with one task on every node that suits
//! - [`updater`]: replaces the tasks of services that have changed, a few at a time
//! - [`enforcer`]: takes tasks off nodes that no longer offer what the tasks need
//! - [`reaper`]: deletes tasks that nobody needs any more
//!
//! Everything here is level-triggered; see [`super::leader::reconcile`].

pub mod delays;
pub mod enforcer;
pub mod global;
pub mod history;
pub mod jobs;
pub mod mode;
pub mod pass;
pub mod reaper;
pub mod rebalance;
pub mod repair;
pub mod replicated;
pub mod restart;
pub mod slots;
pub mod stop;
pub mod task;
pub mod updater;
