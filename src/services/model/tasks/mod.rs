//! The lifecycle of tasks: how one is created, started, stopped and replaced within a transaction.
//!
//! A replacement is created with desired state READY, and is called *prepared* until [`start`] lets
//! it run, once its [`predecessors`] have stopped. A task that has ended gets one through
//! [`restart`], and a running task through [`replace`].

pub(crate) mod delay;
pub(crate) mod eligibility;
pub mod failures;
pub(crate) mod history;
pub mod lifecycle;
pub(crate) mod predecessors;
pub(crate) mod replace;
pub(crate) mod restart;
pub(crate) mod slots;
pub(crate) mod start;
pub(crate) mod suspend;
