//! Raft data encryption keys (DEKs), stored in the PEM headers of the node key file.
//!
//! The current DEK encrypts all of a manager's raft data. Each header value is a SwarmKit
//! `MaybeEncryptedRecord`, sealed with the node's key encryption key (KEK) if it has one. Unlike
//! the encryption of the private key, the seal is authenticated, so opening these headers reliably
//! detects a wrong KEK.
//!
//! Records are written as NaCl secretbox and read as secretbox or Fernet.

use std::fmt;

use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockModeDecrypt, KeyIvInit};
use crypto_secretbox::aead::{Aead, KeyInit};
use crypto_secretbox::{Key, Nonce, XSalsa20Poly1305};
use data_encoding::{BASE64, BASE64URL};
use prost::Message;
use ring::hmac;
use zeroize::Zeroizing;

use crate::api::types::MaybeEncryptedRecord;
use crate::api::types::maybe_encrypted_record::Algorithm;
use crate::identity::pki::private_key::fill_random;

/// Length of a generated DEK.
pub(crate) const DEK_BYTES: usize = 32;

const CURRENT_HEADER: &str = "raft-dek";
const PENDING_HEADER: &str = "raft-dek-pending";
const NEEDS_ROTATION_HEADER: &str = "raft-dek-needs-rotation";
const ERASED_HEADER: &str = "raft-dek-erased";

/// An error reading or writing the DEK headers.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DekError {
    /// The KEK is wrong or missing.
    #[error("invalid KEK: {0}")]
    InvalidKek(RecordError),
    #[error("there is a pending DEK, but no current DEK")]
    PendingWithoutCurrent,
    #[error("header {0} is not base64")]
    NotBase64(&'static str),
    #[error("cannot generate data key: system random number generator failed")]
    Random,
}

/// A data encryption key. Zeroized on drop and never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Dek(Zeroizing<Vec<u8>>);

impl Dek {
    /// Generates a random key of [`DEK_BYTES`].
    pub fn generate() -> Result<Dek, DekError> {
        let mut key = Zeroizing::new(vec![0u8; DEK_BYTES]);
        fill_random(&mut key).map_err(|_| DekError::Random)?;
        Ok(Dek(key))
    }

    pub fn from_bytes(bytes: &[u8]) -> Dek {
        Dek(Zeroizing::new(bytes.to_vec()))
    }

    /// Returns the raw key, normally [`DEK_BYTES`] long.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Dek {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Dek(..)")
    }
}

/// The data keys of a node. Empty on a worker.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DekHeaders {
    /// The key in use.
    pub current: Option<Dek>,
    /// The next key, during a rotation.
    pub pending: Option<Dek>,
    /// Whether a rotation has been requested that has not begun yet.
    pub needs_rotation: bool,
    /// Identifies the latest erasure that was carried out: these keys open nothing that it covers.
    pub erased: Option<String>,
}

impl DekHeaders {
    /// Reads the keys from PEM headers; other headers are ignored.
    pub(crate) fn from_headers(
        headers: &[(String, String)],
        kek: Option<&[u8]>,
    ) -> Result<DekHeaders, DekError> {
        let find = |header| headers.iter().find(|(name, _)| name == header);
        let key = |header| find(header).map(|(_, value)| open_header(header, value, kek));
        let deks = DekHeaders {
            current: key(CURRENT_HEADER).transpose()?,
            pending: key(PENDING_HEADER).transpose()?,
            needs_rotation: find(NEEDS_ROTATION_HEADER).is_some(),
            erased: find(ERASED_HEADER).map(|(_, value)| value.clone()),
        };

        if deks.pending.is_some() && deks.current.is_none() {
            return Err(DekError::PendingWithoutCurrent);
        }
        Ok(deks)
    }

    /// Encodes the keys as PEM headers, sealed with `kek` if given.
    pub(crate) fn to_headers(&self, kek: Option<&[u8]>) -> Result<Vec<(String, String)>, DekError> {
        let mut headers = Vec::new();
        for (name, key) in [
            (CURRENT_HEADER, &self.current),
            (PENDING_HEADER, &self.pending),
        ] {
            if let Some(key) = key {
                let sealed = seal(key.as_bytes(), kek).map_err(|_| DekError::Random)?;
                headers.push((name.to_owned(), BASE64.encode(&sealed)));
            }
        }

        if self.needs_rotation {
            headers.push((NEEDS_ROTATION_HEADER.to_owned(), "true".to_owned()));
        }
        if let Some(erased) = &self.erased {
            headers.push((ERASED_HEADER.to_owned(), erased.clone()));
        }
        Ok(headers)
    }

    /// Generates a pending key and clears `needs_rotation`. If a key is already pending, that
    /// rotation resumes and the flag stays set for the next one.
    pub(crate) fn begin_rotation(&mut self) -> Result<(), DekError> {
        if self.pending.is_none() {
            self.pending = Some(Dek::generate()?);
            self.needs_rotation = false;
        }
        Ok(())
    }

    /// Makes the pending key current.
    pub(crate) fn finish_rotation(&mut self) {
        if let Some(pending) = self.pending.take() {
            self.current = Some(pending);
        }
    }

    /// Returns whether a rotation is in progress or requested.
    pub fn rotation_due(&self) -> bool {
        self.needs_rotation || self.pending.is_some()
    }
}

fn open_header(name: &'static str, value: &str, kek: Option<&[u8]>) -> Result<Dek, DekError> {
    let sealed = BASE64
        .decode(value.as_bytes())
        .map_err(|_| DekError::NotBase64(name))?;
    let key = open(&sealed, kek).map_err(DekError::InvalidKek)?;
    Ok(Dek(key))
}

/// Length to which the key that seals a record is padded or truncated.
const RECORD_KEY_BYTES: usize = 32;
const NONCE_BYTES: usize = 24;

/// An error sealing or opening a record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    #[error("cannot decrypt: not an encrypted record")]
    NotARecord,
    #[error("cannot decrypt: record is encrypted")]
    Encrypted,
    #[error("cannot decrypt: record is not encrypted")]
    NotEncrypted,
    #[error("cannot decrypt record encrypted using the unknown algorithm {0}")]
    UnknownAlgorithm(i32),
    #[error("cannot decrypt: invalid nonce size {0}, expected {NONCE_BYTES}")]
    NonceSize(usize),
    #[error("cannot decrypt: wrong key or corrupt record")]
    WrongKeyOrCorrupt,
    #[error("cannot encrypt: system random number generator failed")]
    Random,
}

/// Encodes a `MaybeEncryptedRecord`, encrypted with secretbox if `key` is given.
pub fn seal(plain: &[u8], key: Option<&[u8]>) -> Result<Vec<u8>, RecordError> {
    let record = match key.filter(|key| !key.is_empty()) {
        None => MaybeEncryptedRecord {
            algorithm: Algorithm::None as i32,
            data: plain.to_vec(),
            nonce: Vec::new(),
        },
        Some(key) => {
            let mut nonce = [0u8; NONCE_BYTES];
            fill_random(&mut nonce).map_err(|_| RecordError::Random)?;
            seal_secretbox(plain, key, nonce)?
        }
    };
    Ok(record.encode_to_vec())
}

fn seal_secretbox(
    plain: &[u8],
    key: &[u8],
    nonce: [u8; NONCE_BYTES],
) -> Result<MaybeEncryptedRecord, RecordError> {
    let data = secretbox(key)
        .encrypt(&Nonce::from(nonce), plain)
        .map_err(|_| RecordError::WrongKeyOrCorrupt)?;
    Ok(MaybeEncryptedRecord {
        algorithm: Algorithm::SecretboxSalsa20Poly1305 as i32,
        data,
        nonce: nonce.to_vec(),
    })
}

/// Opens a record. With a key, only encrypted records are accepted; without one, only plain ones.
pub fn open(record: &[u8], key: Option<&[u8]>) -> Result<Zeroizing<Vec<u8>>, RecordError> {
    let record = MaybeEncryptedRecord::decode(record).map_err(|_| RecordError::NotARecord)?;
    let algorithm = Algorithm::try_from(record.algorithm)
        .map_err(|_| RecordError::UnknownAlgorithm(record.algorithm))?;

    match (algorithm, key.filter(|key| !key.is_empty())) {
        (Algorithm::None, None) => Ok(Zeroizing::new(record.data)),
        (Algorithm::None, Some(_)) => Err(RecordError::NotEncrypted),
        (_, None) => Err(RecordError::Encrypted),
        (Algorithm::SecretboxSalsa20Poly1305, Some(key)) => open_secretbox(&record, key),
        (Algorithm::FernetAes128Cbc, Some(key)) => {
            open_fernet(&record.data, key).ok_or(RecordError::WrongKeyOrCorrupt)
        }
    }
}

fn open_secretbox(
    record: &MaybeEncryptedRecord,
    key: &[u8],
) -> Result<Zeroizing<Vec<u8>>, RecordError> {
    let nonce = <[u8; NONCE_BYTES]>::try_from(record.nonce.as_slice())
        .map_err(|_| RecordError::NonceSize(record.nonce.len()))?;
    secretbox(key)
        .decrypt(&Nonce::from(nonce), record.data.as_slice())
        .map(Zeroizing::new)
        .map_err(|_| RecordError::WrongKeyOrCorrupt)
}

/// Opens a Fernet token: version, time, IV, AES-128-CBC ciphertext, HMAC over all before it. The
/// first half of the key signs, the second encrypts. The token's age is not checked.
fn open_fernet(token: &[u8], key: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    const VERSION: u8 = 0x80;
    // The version and the time.
    const HEADER_BYTES: usize = 1 + 8;
    const IV_BYTES: usize = 16;
    const MAC_BYTES: usize = 32;

    let token = BASE64URL.decode(token).ok()?;
    if token.len() < HEADER_BYTES + IV_BYTES + MAC_BYTES || token[0] != VERSION {
        return None;
    }

    let key = padded(key);
    let (signed, mac) = token.split_at(token.len() - MAC_BYTES);
    let (signing_key, encryption_key) = key.split_at(RECORD_KEY_BYTES / 2);
    hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, signing_key), signed, mac).ok()?;

    let (iv, ciphertext) = signed[HEADER_BYTES..].split_at(IV_BYTES);
    let cipher = cbc::Decryptor::<aes::Aes128>::new_from_slices(encryption_key, iv).ok()?;
    let plain = cipher.decrypt_padded_vec::<Pkcs7>(ciphertext).ok()?;
    Some(Zeroizing::new(plain))
}

fn secretbox(key: &[u8]) -> XSalsa20Poly1305 {
    XSalsa20Poly1305::new(Key::from_slice(padded(key).as_slice()))
}

/// Zero-pads or truncates a key to 32 bytes.
fn padded(key: &[u8]) -> Zeroizing<[u8; RECORD_KEY_BYTES]> {
    let mut out = Zeroizing::new([0u8; RECORD_KEY_BYTES]);
    let length = key.len().min(RECORD_KEY_BYTES);
    out[..length].copy_from_slice(&key[..length]);
    out
}

#[cfg(test)]
mod tests {
    use data_encoding::{BASE64, HEXLOWER};

    use super::*;

    fn rotating_deks() -> DekHeaders {
        DekHeaders {
            current: Some(Dek::generate().unwrap()),
            pending: Some(Dek::generate().unwrap()),
            needs_rotation: true,
            erased: None,
        }
    }

    #[test]
    fn round_trip_with_and_without_kek() {
        for kek in [None, Some(b"kek".as_slice())] {
            let original = rotating_deks();
            let headers = original.to_headers(kek).unwrap();
            let names: Vec<&str> = headers.iter().map(|(name, _)| name.as_str()).collect();
            assert_eq!(
                names,
                [CURRENT_HEADER, PENDING_HEADER, NEEDS_ROTATION_HEADER]
            );
            let deks = DekHeaders::from_headers(&headers, kek).unwrap();
            assert_eq!(deks, original);
            assert!(deks.rotation_due());
        }
        assert_eq!(DekHeaders::default().to_headers(None).unwrap(), []);
        assert!(!DekHeaders::from_headers(&[], None).unwrap().rotation_due());
    }

    #[test]
    fn wrong_kek_is_detected() {
        let sealed = rotating_deks().to_headers(Some(b"right")).unwrap();
        let plain = rotating_deks().to_headers(None).unwrap();
        for (headers, kek) in [
            (&sealed, Some(b"wrong".as_slice())),
            (&sealed, None),
            (&plain, Some(b"right")),
        ] {
            let deks = DekHeaders::from_headers(headers, kek);
            assert!(matches!(deks, Err(DekError::InvalidKek(_))), "{deks:?}");
        }
    }

    #[test]
    fn rotation_promotes_pending_key() {
        let mut deks = DekHeaders {
            pending: None,
            ..rotating_deks()
        };
        let old = deks.current.clone();
        deks.begin_rotation().unwrap();
        assert!(!deks.needs_rotation);
        let pending = deks.pending.clone();
        assert!(pending.is_some() && deks.current == old);
        // A request during a rotation is deferred.
        deks.needs_rotation = true;
        deks.begin_rotation().unwrap();
        assert_eq!(deks.pending, pending);
        deks.finish_rotation();
        assert_eq!((&deks.current, &deks.pending), (&pending, &None));
        assert!(deks.needs_rotation);
        deks.finish_rotation();
        assert_eq!(deks.current, pending);
    }

    #[test]
    fn malformed_headers_are_rejected() {
        // Drop the first header, which holds the current key.
        let pending_only: Vec<_> = rotating_deks().to_headers(None).unwrap().split_off(1);
        assert_eq!(
            DekHeaders::from_headers(&pending_only, None),
            Err(DekError::PendingWithoutCurrent)
        );
        let garbage = [(CURRENT_HEADER.to_owned(), "***".to_owned())];
        assert_eq!(
            DekHeaders::from_headers(&garbage, None),
            Err(DekError::NotBase64(CURRENT_HEADER))
        );
    }

    fn key() -> Vec<u8> {
        (0..32).collect()
    }

    #[test]
    fn secretbox_test_vector() {
        let nonce = std::array::from_fn(|at| at as u8);
        let record = seal_secretbox(b"swarm", &key(), nonce).unwrap();
        assert_eq!(
            HEXLOWER.encode(&record.data),
            "85376939cb692f3e6af412c8b1b57e222d88593daa"
        );
        let encoded = record.encode_to_vec();
        assert_eq!(
            BASE64.encode(&encoded),
            "CAESFYU3aTnLaS8+avQSyLG1fiItiFk9qhoYAAECAwQFBgcICQoLDA0ODxAREhMUFRYX"
        );
        assert_eq!(open(&encoded, Some(&key())).unwrap().as_slice(), b"swarm");
        assert_eq!(
            open(&encoded, Some(b"other")),
            Err(RecordError::WrongKeyOrCorrupt)
        );
        assert_eq!(open(&encoded, None), Err(RecordError::Encrypted));
    }

    #[test]
    fn fernet_test_vector() {
        let token = "gAAAAABlU_EAAAECAwQFBgcICQoLDA0ODzJY8giarVq3fGtfSm-jZ6DVsiqZrXoum-8SGlC34Aw3keScdvKYo4wA2NkFiDVOPw==";
        let record = |data: &str| {
            MaybeEncryptedRecord {
                algorithm: Algorithm::FernetAes128Cbc as i32,
                data: data.as_bytes().to_vec(),
                nonce: vec![1],
            }
            .encode_to_vec()
        };
        let opened = open(&record(token), Some(&key())).unwrap();
        assert_eq!(opened.as_slice(), b"swarm");
        for corrupt in ["", "!", "gAAAAA==", &token.replace("AAEC", "AAED")] {
            assert_eq!(
                open(&record(corrupt), Some(&key())),
                Err(RecordError::WrongKeyOrCorrupt)
            );
        }
    }

    #[test]
    fn plaintext_record_is_rejected_when_key_is_set() {
        let plain = seal(&key(), None).unwrap();
        assert_eq!(
            BASE64.encode(&plain),
            "EiAAAQIDBAUGBwgJCgsMDQ4PEBESExQVFhcYGRobHB0eHw=="
        );
        assert_eq!(open(&plain, None).unwrap().as_slice(), key());
        assert_eq!(open(&plain, Some(&[])).unwrap().as_slice(), key());
        assert_eq!(open(&plain, Some(&key())), Err(RecordError::NotEncrypted));
        let sealed = seal(&key(), Some(&key())).unwrap();
        // The prefix encodes the algorithm (secretbox) and the start of the `data` field.
        assert!(BASE64.encode(&sealed).starts_with("CAESM"));
    }

    #[test]
    fn malformed_records_are_rejected() {
        assert_eq!(open(&[0xff], None), Err(RecordError::NotARecord));
        let record = MaybeEncryptedRecord {
            algorithm: Algorithm::SecretboxSalsa20Poly1305 as i32,
            data: vec![0; 40],
            nonce: vec![0; 20],
        };
        let error = open(&record.encode_to_vec(), Some(&key())).unwrap_err();
        assert_eq!(error, RecordError::NonceSize(20));
        assert!(error.to_string().contains("invalid nonce size 20"));
        let unknown = MaybeEncryptedRecord {
            algorithm: 9,
            ..Default::default()
        };
        let opened = open(&unknown.encode_to_vec(), Some(&key()));
        assert!(matches!(opened, Err(RecordError::UnknownAlgorithm(_))));
    }

    #[test]
    fn each_record_has_a_new_nonce() {
        let [first, second] = [(); 2].map(|()| seal(b"swarm", Some(&key())).unwrap());
        assert_ne!(first, second);
    }

    #[test]
    fn rotation_is_due_while_requested_or_unfinished() {
        let requested = DekHeaders {
            pending: None,
            ..rotating_deks()
        };
        let unfinished = DekHeaders {
            needs_rotation: false,
            ..rotating_deks()
        };
        assert!(requested.rotation_due());
        assert!(unfinished.rotation_due());
    }
}
