//! One task on this node: the loop that drives it ([`driver`]).

pub mod driver;
