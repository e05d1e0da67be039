//! Who may do what: CA, certificates, join tokens, TLS, the node key file, caller authorization.
//!
//! A node is its certificate: the common name is its ID, the organization is the cluster, the
//! organizational unit is its role. From the bottom up:
//!
//! - [`clock`], [`files`], [`pki::pem`]: time, atomic files, PEM with headers
//! - [`pki::private_key`], [`keys::key_cipher`], [`keys::dek`], [`keys::dek`]: keys, and keys that encrypt keys
//! - [`pki::cert`], [`pki::issue`], [`pki::root_ca`], [`enroll::token`]: certificates, their issue, the CA, join tokens
//! - [`keys::ca_key`]: the passphrases over the CA's key
//! - [`keys::unlock_key`], [`keys::key_file`], [`keys::key_file`], [`tls`], [`tls`]: the node's own pair on disk and in use
//! - [`enroll::start`], [`enroll::join`], [`enroll::join`], [`enroll::renewal`]: how a node gets its identity and keeps it
//! - [`tls::connect`]: dialling managers; [`pki::external_ca`]: asking a certificate authority outside of the cluster
//! - [`tls::connect`], [`auth::forwarded`], [`auth::authorize`], [`auth::authorize`]: who is behind a request, and may it pass;
//!   [`auth::audit`]: who was refused
//!
//! Guarantees: key material is wiped when dropped and never printed or logged; files are replaced
//! atomically; a value that exists has been checked. This room never looks into the store.

pub mod auth;
pub mod clock;
pub mod enroll;
pub mod files;
#[cfg(test)]
mod fuzz;
pub mod keys;
pub mod pki;
#[cfg(test)]
pub mod testutil;
pub mod tls;

pub use auth::authorize::Caller;
pub use clock::Clock;
pub use enroll::token::JoinToken;
pub use keys::ca_key::CaPassphrases;
pub use keys::dek::{Dek, DekHeaders};
pub use keys::key_file::{Kek, KeyFile, KeyText, NodePair};
pub use keys::unlock_key::UnlockKey;
pub use pki::private_key::PrivateKey;
pub use pki::root_ca::{RootCa, RootCaParts};
pub use tls::{Credentials, SecurityConfig};
