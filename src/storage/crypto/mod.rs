//! Encryption at rest and rotation of the data encryption key.

pub mod rotation;
pub mod seal;
