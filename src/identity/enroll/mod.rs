//! Obtaining and renewing the certificate of a node.

pub mod join;
pub mod renewal;
pub mod start;
pub mod token;
