//! Authentication and authorization of requests.

pub(super) mod audit;
pub mod authorize;
pub(crate) mod epoch;
pub mod forwarded;
