//! Tests of the leader service with a scripted controller, and of the gRPC client.

mod client;
mod fixture;
mod service;
