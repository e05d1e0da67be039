//! Encryption at rest. Data key rotation is in [`super::rotation`].

pub mod seal;
