//! Obtaining and renewing the certificate of a node.

pub(crate) mod join;
pub(crate) mod renewal;
pub mod start;
pub(crate) mod token;
