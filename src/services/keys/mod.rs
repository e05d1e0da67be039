//! Rotation of the unlock key, data key, root CA key encryption key and network keys.

pub mod autolock;
pub mod network;
pub mod rekey;
pub mod root_key;
