//! Rotation of the unlock key, the data key, the root CA key's passphrase and the network keys.

pub mod dek_rotation;
pub mod kek_rotation;
pub mod network;
pub mod root_key;
