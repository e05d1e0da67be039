//! Wire compatibility tests.
//!
//! `proto/swarmkit-wire.json` records every message, field, enum value, method and required
//! role of SwarmKit's API. Our protobuf definitions must match it exactly.

#![allow(clippy::unwrap_used)]

mod bytes;
mod schema;
