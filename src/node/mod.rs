//! A cluster node and the process around it.
//!
//! Every [`Node`] runs an agent. It also runs a manager for as long as its certificate has the
//! manager role: [`changes`] renews the certificate when the desired role changes, and
//! [`supervisor`] starts or stops the manager to match. A manager's agent connects through the
//! local control socket; other agents connect to remote managers.
//!
//! The [`daemon`] owns the node. It serves the Docker API, handles the phases in which no node runs
//! (before `init`, while [`locked`], after [`leave`]) and pairs with the host's Docker Engine, so
//! that clients see the two as one node. Only [`disposal`] erases or quarantines a node's state.

pub mod addresses;
mod changes;
mod config;
mod control;
pub mod daemon;
pub mod disposal;
mod error;
mod interim;
pub mod leave;
pub mod locked;
pub mod offline;
mod preflight;
mod remotes;
mod running;
pub mod simulated;
mod supervisor;

pub use config::{NodeConfig, NodeKeys};
pub use error::{NodeError, PreflightError};
pub use running::Node;
