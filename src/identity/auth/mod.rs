//! Authentication and authorization of requests.

pub(crate) mod actor;
pub(crate) mod audit;
pub(crate) mod authorize;
pub(crate) mod epoch;
pub(crate) mod forwarded;
mod recheck;
