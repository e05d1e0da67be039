//! Keys at rest: the node key file, data keys and key encryption keys.

pub mod ca_key;
pub mod dek;
pub mod key_cipher;
pub mod key_file;
pub(crate) mod quarantined;
pub mod unlock_key;
