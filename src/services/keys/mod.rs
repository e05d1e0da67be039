//! Rotation of the unlock key, data key, root CA key encryption key and network keys.

pub mod dek_rotation;
pub mod kek_rotation;
pub mod network;
pub mod root_key;
