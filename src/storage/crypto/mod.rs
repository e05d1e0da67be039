//! Encryption at rest. Data key rotation is in [`super::dek_rotation`].

pub mod seal;
