//! The unlock key, with which autolock encrypts each manager's key file.
//!
//! Its text form is `SWMKEY-1-` followed by unpadded base64. An `--unlock-key-file` may list
//! several keys. During a rotation each manager needs either the old or the new one, so listing
//! both always works.

use std::fmt;

use data_encoding::BASE64_NOPAD;
use zeroize::Zeroizing;

use crate::api::types::EncryptionKey;
use crate::identity::pki::private_key::fill_random;

/// Subsystem of the manager entry in `Cluster.unlock_keys`. Other entries are left untouched.
pub(crate) const SUBSYSTEM: &str = "swarm-manager";

const PREFIX: &str = "SWMKEY-1-";
/// Length of a new key.
const KEY_BYTES: usize = 32;

/// An error parsing or generating an unlock key. It never includes the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnlockKeyError {
    #[error(
        "invalid key string: an unlock key begins with {PREFIX}, and `swarmctl unlock-key` \
         prints it"
    )]
    Malformed,
    #[error("no unlock key given")]
    Missing,
    #[error("cannot generate unlock key: system random number generator failed")]
    Random,
}

/// An unlock key. Zeroized on drop and redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct UnlockKey(Zeroizing<Vec<u8>>);

impl fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UnlockKey(..)")
    }
}

impl UnlockKey {
    /// Returns the first 8 hex digits of the SHA-256 of the key's text form.
    pub fn fingerprint(&self) -> String {
        let digest = ring::digest::digest(&ring::digest::SHA256, self.text().as_bytes());
        data_encoding::HEXLOWER.encode(&digest.as_ref()[..4])
    }

    pub fn generate() -> Result<UnlockKey, UnlockKeyError> {
        let mut key = Zeroizing::new(vec![0u8; KEY_BYTES]);
        fill_random(&mut key).map_err(|_| UnlockKeyError::Random)?;
        Ok(UnlockKey(key))
    }

    /// Wraps raw bytes. Returns `None` if they are empty.
    pub fn from_bytes(bytes: &[u8]) -> Option<UnlockKey> {
        (!bytes.is_empty()).then(|| UnlockKey(Zeroizing::new(bytes.to_vec())))
    }

    /// Parses one `SWMKEY-1-` string.
    pub fn parse(text: &str) -> Result<UnlockKey, UnlockKeyError> {
        let encoded = text.strip_prefix(PREFIX);
        let encoded = encoded.ok_or(UnlockKeyError::Malformed)?;
        let key = BASE64_NOPAD.decode(encoded.as_bytes()).map(Zeroizing::new);
        let key = key.map_err(|_| UnlockKeyError::Malformed)?;
        UnlockKey::from_bytes(&key).ok_or(UnlockKeyError::Malformed)
    }

    /// Parses one or more keys separated by whitespace.
    pub(crate) fn parse_all(text: &str) -> Result<Vec<UnlockKey>, UnlockKeyError> {
        let keys = text.split_whitespace();
        let keys: Vec<UnlockKey> = keys.map(UnlockKey::parse).collect::<Result<_, _>>()?;
        if keys.is_empty() {
            Err(UnlockKeyError::Missing)
        } else {
            Ok(keys)
        }
    }

    /// Returns the `SWMKEY-1-` string.
    pub fn text(&self) -> Zeroizing<String> {
        let encoded = Zeroizing::new(BASE64_NOPAD.encode(&self.0));
        let mut text = Zeroizing::new(String::with_capacity(PREFIX.len() + encoded.len()));
        text.push_str(PREFIX);
        text.push_str(&encoded);
        text
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Builds this key's entry in `Cluster.unlock_keys`.
    pub(crate) fn cluster_entry(&self) -> EncryptionKey {
        EncryptionKey {
            subsystem: SUBSYSTEM.to_owned(),
            key: self.as_bytes().to_vec(),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_form_is_strict() {
        let text = "SWMKEY-1-AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8";
        let bytes: Vec<u8> = (0..32).collect();
        let key = UnlockKey::parse(text).unwrap();
        assert_eq!(key.as_bytes(), bytes);
        assert_eq!(key.text().as_str(), text);
        assert_eq!(format!("{key:?}"), "UnlockKey(..)");
        for bad in [
            "",
            "AAEC",
            "SWMKEY-1-",
            "SWMKEY-1-AA=",
            "SWMKEY-1-*",
            " SWMKEY-1-AAAA",
        ] {
            let error = UnlockKey::parse(bad).unwrap_err().to_string();
            assert!(error.starts_with("invalid key string"), "{error}");
        }
        assert_eq!(UnlockKey::generate().unwrap().as_bytes().len(), KEY_BYTES);
    }

    #[test]
    fn parses_multiple_keys() {
        let (a, b) = (
            UnlockKey::generate().unwrap(),
            UnlockKey::generate().unwrap(),
        );
        let text = format!("{}\n\n  {}\r\n", a.text().as_str(), b.text().as_str());
        assert_eq!(UnlockKey::parse_all(&text), Ok(vec![a, b]));
        assert_eq!(UnlockKey::parse_all(" \n"), Err(UnlockKeyError::Missing));
        let mixed = format!("{text}garbage");
        assert_eq!(UnlockKey::parse_all(&mixed), Err(UnlockKeyError::Malformed));
    }

    #[test]
    fn fingerprint_is_the_start_of_what_sha256sum_prints() {
        let key = UnlockKey::parse("SWMKEY-1-AAEC").unwrap();
        assert_eq!(key.fingerprint(), "1d2ea5df");
    }
}
