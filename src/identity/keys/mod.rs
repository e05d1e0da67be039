//! Keys at rest: the node key file, data keys and key encryption keys.

pub(crate) mod ca_key;
pub mod dek;
pub(crate) mod earlier;
pub(crate) mod handover;
pub(crate) mod key_cipher;
pub(crate) mod key_file;
pub(crate) mod node_key;
pub(crate) mod quarantined;
pub(crate) mod unlock_key;
