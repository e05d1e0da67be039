//! Authentication and authorization of requests.

pub(super) mod audit;
pub mod authorize;
pub mod forwarded;
