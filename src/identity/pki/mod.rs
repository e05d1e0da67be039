//! Certificates, private keys and certificate authorities.

pub mod cert;
pub(crate) mod cross_sign;
pub mod issue;
pub mod pem;
pub mod private_key;
pub(crate) mod root_ca;
#[cfg(test)]
mod tests;
