//! Join tokens, which authenticate a new node and the cluster to each other.
//!
//! A token holds the digest of the root certificates, which the node checks after downloading them,
//! and a secret, which the manager checks. The two tokens in the cluster object, for workers and
//! for managers, are compared as opaque strings. Further tokens from `swarmctl token create` are
//! objects of their own, which store only a digest of the secret.

use std::fmt;

use subtle::ConstantTimeEq;

use crate::api::ids::to_base36;
use crate::identity::pki::cert::{Digest, sha256};
use crate::identity::pki::private_key::fill_random;

const PREFIX: &str = "SWMTKN";
/// Digits of a 256-bit number in base 36.
const DIGEST_LEN: usize = 50;
/// Digits of a 128-bit number in base 36.
const SECRET_LEN: usize = 25;
const SECRET_BYTES: usize = 16;

/// An error parsing or generating a join token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    #[error("invalid join token")]
    Invalid,
    #[error("invalid join token: root certificate digest is out of range")]
    Digest,
    #[error("cannot generate join token: system random number generator failed")]
    Random,
}

/// A parsed join token: `SWMTKN-1-<digest>-<secret>` or `SWMTKN-2-<fips>-<digest>-<secret>`.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// SHA-256 of the root certificate bundle.
    pub digest: Digest,
    /// Whether the cluster requires FIPS mode.
    pub fips: bool,
    text: String,
}

impl fmt::Debug for JoinToken {
    /// Omits the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken")
            .field("fips", &self.fips)
            .finish_non_exhaustive()
    }
}

impl JoinToken {
    /// Generates a token for the root certificates with this digest.
    pub fn generate(digest: &Digest, fips: bool) -> Result<JoinToken, TokenError> {
        let mut secret = [0u8; SECRET_BYTES];
        fill_random(&mut secret).map_err(|_| TokenError::Random)?;
        Ok(JoinToken::from_secret(digest, fips, secret))
    }

    fn from_secret(digest: &Digest, fips: bool, secret: [u8; SECRET_BYTES]) -> JoinToken {
        let version = if fips { "2-1" } else { "1" };
        let digest_text = to_base36(digest, DIGEST_LEN);
        let secret_text = to_base36(&secret, SECRET_LEN);
        JoinToken {
            digest: *digest,
            fips,
            text: format!("{PREFIX}-{version}-{digest_text}-{secret_text}"),
        }
    }

    pub fn parse(text: &str) -> Result<JoinToken, TokenError> {
        let parts: Vec<&str> = text.split('-').collect();
        let (fips, digest, secret) = match parts.as_slice() {
            [PREFIX, "1", digest, secret] => (false, digest, secret),
            [PREFIX, "2", "0", digest, secret] => (false, digest, secret),
            [PREFIX, "2", "1", digest, secret] => (true, digest, secret),
            _ => return Err(TokenError::Invalid),
        };
        if digest.len() != DIGEST_LEN || secret.len() != SECRET_LEN {
            return Err(TokenError::Invalid);
        }

        Ok(JoinToken {
            digest: from_base36(digest).ok_or(TokenError::Digest)?,
            fips,
            text: text.to_owned(),
        })
    }

    /// Returns the full token, including the secret.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the SHA-256 of the secret.
    pub(crate) fn secret_digest(&self) -> Digest {
        let secret = self.text.rsplit('-').next().unwrap_or_default();
        sha256(secret.as_bytes())
    }
}

/// Derives a stored token's object ID from its secret's digest, so that a lookup needs no scan.
pub(crate) fn token_id(digest: &Digest) -> String {
    // An object ID has the same size and encoding as a secret.
    to_base36(&digest[..SECRET_BYTES], SECRET_LEN)
}

/// Compares two digests in constant time.
pub(crate) fn same_digest(one: &Digest, other: &[u8]) -> bool {
    bool::from(one[..].ct_eq(other))
}

/// Compares two tokens in constant time. An empty stored token matches nothing.
pub(crate) fn same_token(presented: &str, stored: &str) -> bool {
    !stored.is_empty() && bool::from(presented.as_bytes().ct_eq(stored.as_bytes()))
}

/// Decodes base 36, ignoring case. Returns `None` on an invalid digit or overflow.
fn from_base36(text: &str) -> Option<Digest> {
    let mut number = [0u8; 32];
    for digit in text.chars() {
        let mut carry = digit.to_digit(36)?;
        for byte in number.iter_mut().rev() {
            let value = u32::from(*byte) * 36 + carry;
            *byte = (value & 0xff) as u8;
            carry = value >> 8;
        }
        if carry != 0 {
            return None;
        }
    }
    Some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sequential_secret() -> [u8; SECRET_BYTES] {
        std::array::from_fn(|at| at as u8)
    }

    #[test]
    fn token_test_vectors() {
        let digest = sha256(b"abc");
        let plain = JoinToken::from_secret(&digest, false, sequential_secret());
        assert_eq!(
            plain.as_str(),
            "SWMTKN-1-4nb7oofka9ml8nasnokxxc1unhmtpr1wxsuwhpd9km3vt5as31-000avh9he7dy896m08s18udxr"
        );
        let fips = JoinToken::from_secret(&digest, true, sequential_secret());
        assert!(fips.as_str().starts_with("SWMTKN-2-1-4nb7oofka9"));
        for token in [plain, fips] {
            assert_eq!(JoinToken::parse(token.as_str()), Ok(token));
        }
    }

    #[test]
    fn base36_test_vectors() {
        assert_eq!(
            to_base36(&[0xff; 32], 50),
            "6dp5qcb22im238nr3wvp0ic7q99w035jmy2iw7i6n43d37jtof"
        );
        assert_eq!(to_base36(&[0xff; 16], 25), "f5lxx1zz5pnorynqglhzmsp33");
        assert_eq!(from_base36(&to_base36(&[0xff; 32], 50)), Some([0xff; 32]));
    }

    #[test]
    fn new_tokens_differ() {
        let digest = sha256(b"");
        let one = JoinToken::generate(&digest, false).unwrap();
        let two = JoinToken::generate(&digest, false).unwrap();
        assert_ne!(one.as_str(), two.as_str());
        assert_eq!(JoinToken::parse(one.as_str()).unwrap().digest, digest);
        assert!(!format!("{one:?}").contains(one.as_str()));
    }

    #[test]
    fn malformed_tokens_are_rejected() {
        let digest = "4nb7oofka9ml8nasnokxxc1unhmtpr1wxsuwhpd9km3vt5as31";
        let secret = "000avh9he7dy896m08s18udxr";
        for text in [
            "invalidtoken".to_owned(),
            String::new(),
            format!("SWMTKN-1-{}-{secret}", &digest[1..]),
            format!("SWMTKN-1-{digest}-{}", &secret[1..]),
            format!("SWMTKN-0-{digest}-{secret}"),
            format!("SWMTKN-3-{digest}-{secret}"),
            format!("SWMTKN-2-{digest}-{secret}"),
            format!("SWMTKN-2-2-{digest}-{secret}"),
            format!("SWMTKN-1-1-{digest}-{secret}"),
            format!("swmtkn-1-{digest}-{secret}"),
        ] {
            assert_eq!(JoinToken::parse(&text), Err(TokenError::Invalid), "{text}");
        }
        let too_large = format!("SWMTKN-1-{}-{secret}", "z".repeat(50));
        assert_eq!(JoinToken::parse(&too_large), Err(TokenError::Digest));
        assert!(JoinToken::parse(&format!("SWMTKN-2-0-{digest}-{secret}")).is_ok());
    }

    #[test]
    fn secret_digest_identifies_token() {
        let digest = sha256(b"abc");
        let tokens =
            [true, false].map(|fips| JoinToken::from_secret(&digest, fips, sequential_secret()));
        let stored = sha256(b"000avh9he7dy896m08s18udxr");
        assert!(tokens.iter().all(|token| token.secret_digest() == stored));
        assert!(crate::api::ids::is_valid_id(&token_id(&stored)));
        assert_ne!(token_id(&stored), token_id(&digest));
        assert!(same_digest(&stored, &stored) && !same_digest(&stored, &digest));
        assert!(!same_digest(&stored, &[]));
    }

    #[test]
    fn only_equal_non_empty_tokens_match() {
        assert!(same_token("SWMTKN-1-a-b", "SWMTKN-1-a-b"));
        assert!(!same_token("SWMTKN-1-a-b", "SWMTKN-1-a-c"));
        assert!(!same_token("", ""));
    }

    proptest::proptest! {
        #[test]
        fn base36_round_trips(number: [u8; 32]) {
            proptest::prop_assert_eq!(from_base36(&to_base36(&number, DIGEST_LEN)), Some(number));
        }
    }
}
