//! The making of a plan, which does an action to a copy of the cluster and reports its effects.
//!
//! All of this runs in a child process of the manager, so that it cannot change the cluster.
//! `manager::plan` takes the checkpoint and starts that process. There, `process` opens the
//! checkpoint and serves its Docker API, and `runner` runs the real controllers on it.

mod process;
pub(crate) mod runner;

pub use process::run;
