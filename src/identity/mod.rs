//! Node identity: the CA, certificates, join tokens, mutual TLS, keys at rest and authorization.
//!
//! A node is identified by its X.509 certificate: CN is the node ID, O the cluster ID and OU the
//! role. It obtains the first certificate with a join token and renews it before expiry. Promotion
//! and demotion take effect through renewal. [`SecurityConfig`] holds the live credentials, and the
//! authorization layer turns each peer certificate into a [`Caller`].
//!
//! Each module depends only on those listed before it:
//!
//! - [`clock`], [`files`]: the clock for certificate validity checks, and atomic file writes.
//! - [`pki`]: PEM, private keys, certificate issuance and verification, cross-signing.
//! - [`keys`]: the node key file, the raft data key, the unlock key and the CA key passphrase.
//! - [`tls`]: replaceable credentials, rustls configuration and dialing.
//! - [`external_ca`]: the client for external CAs.
//! - [`auth`]: per-RPC authorization, forwarded callers and the audit log.
//! - [`enroll`]: creating or joining a cluster, and certificate renewal.
//!
//! Key material is zeroized on drop and never logged. Types validate on construction. This module
//! never reads the store; the server side of the CA is [`crate::services::rpc::ca`]. The threat
//! model is in `docs/design/security.md`.

pub(crate) mod auth;
pub(crate) mod clock;
pub mod enroll;
pub(crate) mod external_ca;
pub(crate) mod files;
pub mod keys;
pub mod origin;
pub mod pki;
#[cfg(test)]
mod tests;
#[cfg(test)]
pub(crate) mod testutil;
pub mod tls;

pub use auth::authorize::Caller;
pub use clock::Clock;
pub use enroll::token::JoinToken;
pub use keys::ca_key::CaPassphrases;
pub use keys::dek::{Dek, DekHeaders};
pub use keys::handover::KeyHandover;
pub use keys::key_file::{CertAndKey, Kek, KeyFile, ParsedKeyFile};
pub use keys::node_key::NodeKey;
pub use keys::unlock_key::UnlockKey;
pub use pki::private_key::PrivateKey;
pub use pki::root_ca::RootCa;
#[cfg(test)]
pub(crate) use pki::root_ca::RootCaParts;
pub(crate) use tls::{Credentials, SecurityConfig};
