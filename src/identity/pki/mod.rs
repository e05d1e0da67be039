//! Certificates, private keys and certificate authorities.

pub mod cert;
pub mod cross_sign;
pub mod issue;
pub mod pem;
pub mod private_key;
pub mod root_ca;
