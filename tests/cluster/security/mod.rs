//! Authorization, autolock and the rotation of keys and certificates.

pub mod authorization;
pub mod autolock;
pub mod data_key_rotation;
pub mod expired;
pub mod flood;
mod kek;
pub mod purge;
pub mod random_credential_rotations;
mod random_purges;
pub mod rejections;
mod remains;
pub mod roles;
mod root_rotation;
pub mod secrecy;
