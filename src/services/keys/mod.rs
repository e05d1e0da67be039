//! Rotation of the keys that encrypt a manager's data at rest. Every manager runs these services.
//!
//! - [`autolock`]: the unlock key, which encrypts a manager's key file under autolock.
//! - [`dek_rotation`]: the data encryption key, which encrypts a manager's raft log and store.
//! - [`root_key`]: the passphrase that encrypts the root CA key. Only the leader rewrites it.
//!
//! The keys for gossip and overlay traffic are in [`super::controllers::network_keys`].

pub(crate) mod autolock;
pub(crate) mod dek_rotation;
pub(crate) mod root_key;
