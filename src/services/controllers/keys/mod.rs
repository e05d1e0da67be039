//! Rotation of the cluster's encryption keys.
//!
//! - [`autolock`]: the unlock key, which encrypts a manager's key file under autolock.
//! - [`dek_rotation`]: the data encryption key, which encrypts a manager's raft log and store.
//! - [`network`]: the keys that encrypt gossip and overlay traffic.
//! - [`root_key`]: the passphrase that encrypts the root CA key.

pub(crate) mod autolock;
pub(crate) mod dek_rotation;
pub(crate) mod network;
pub(crate) mod root_key;
