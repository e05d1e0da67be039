//! Passphrase encryption of backups.
//!
//! The key is derived with PBKDF2-HMAC-SHA-256 and a per-backup salt. Files are split into 1 MiB
//! chunks, each sealed with AES-256-GCM and bound to its file name, index and last-chunk flag,
//! which detects modification, reordering and truncation. The manifest is sealed the same way and
//! bound to the backup's plaintext metadata, so files cannot be swapped or dropped.
//!
//! The nonce is the file number and chunk index. It is unique because each backup has its own key.

use std::num::NonZeroU32;
use std::path::Path;

use data_encoding::HEXLOWER;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use ring::{hkdf, pbkdf2};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::error::BackupError;
use crate::storage::crypto::seal::KeyLength;
use crate::storage::dir::state_dir::BACKUP_FILE;
use crate::storage::external::text::Spellings;

/// PBKDF2 iterations, and the minimum accepted from a backup.
#[cfg(not(test))]
const ROUNDS: u32 = 600_000;
/// The unit tests derive dozens of keys. The tests of the programs use the real number.
#[cfg(test)]
const ROUNDS: u32 = 1_000;
/// Maximum accepted iterations, which bounds the time that a hostile backup can waste.
const ROUNDS_MAX: u32 = 20_000_000;
const SALT_BYTES: usize = 16;
const KEY_BYTES: usize = 32;
/// Size of the check value that distinguishes a wrong passphrase from corruption.
const CHECK_BYTES: usize = 8;
/// Plaintext size of every chunk but the last.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;
/// Bytes that sealing adds to a chunk.
pub(crate) const CHUNK_OVERHEAD_BYTES: usize = MAX_TAG_LEN;
/// Minimum length. Even a slow key derivation cannot protect a shorter passphrase from guessing.
const PASSPHRASE_BYTES_MIN: usize = 8;
const PASSPHRASE_BYTES_MAX: usize = 1024;
/// The value of [`CipherParams::algorithm`]. The stored format calls chunks "pieces".
const ALGORITHM: &str = "pbkdf2-hmac-sha256, aes-256-gcm in pieces";

/// A backup passphrase. Zeroized on drop and never printed.
#[derive(Clone)]
pub struct Passphrase(Spellings);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PassphraseError {
    #[error("passphrase must be at least {PASSPHRASE_BYTES_MIN} bytes")]
    Short,
    #[error("passphrase must be at most {PASSPHRASE_BYTES_MAX} bytes")]
    Long,
}

impl Passphrase {
    /// Creates the passphrase for new backups from the content of a file or a variable.
    pub fn new(content: &[u8]) -> Result<Passphrase, PassphraseError> {
        Passphrase::from_spellings(Spellings::new(content))
    }

    fn from_spellings(spellings: Spellings) -> Result<Passphrase, PassphraseError> {
        check_length(&spellings.tidy)?;
        Ok(Passphrase(spellings))
    }

    /// Like [`Passphrase::new`], but also accepts content that is long enough only with its white
    /// space or in its encoding, because an existing backup may have been encrypted with that.
    pub(crate) fn of_existing_backup(content: &[u8]) -> Result<Passphrase, PassphraseError> {
        let mut spellings = Spellings::new(content);
        if check_length(&spellings.tidy).is_err()
            && let Some(raw) = spellings.earlier.first()
        {
            spellings.tidy = raw.clone();
        }
        Passphrase::from_spellings(spellings)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0.tidy
    }
}

fn check_length(passphrase: &[u8]) -> Result<(), PassphraseError> {
    match passphrase.len() {
        ..PASSPHRASE_BYTES_MIN => Err(PassphraseError::Short),
        PASSPHRASE_BYTES_MIN..=PASSPHRASE_BYTES_MAX => Ok(()),
        _ => Err(PassphraseError::Long),
    }
}

impl std::fmt::Debug for Passphrase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Passphrase(..)")
    }
}

/// The encryption parameters, stored in plaintext.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CipherParams {
    pub algorithm: String,
    pub rounds: u32,
    /// Hexadecimal.
    pub salt: String,
    /// The passphrase check value, in hexadecimal.
    pub check: String,
}

/// The position that a sealed chunk is bound to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChunkPosition<'a> {
    /// 0 for the manifest; files are numbered from 1 in manifest order.
    pub file: u32,
    /// The file's path or, for the manifest, the backup's plaintext metadata.
    pub name: &'a str,
    /// The chunk's number within the file, from 0.
    pub chunk: u64,
    pub is_last: bool,
}

/// The cipher for one backup's chunks.
#[derive(Debug)]
pub(crate) struct Cipher {
    key: LessSafeKey,
    params: CipherParams,
}

impl Cipher {
    /// Creates a cipher with a fresh salt.
    pub(crate) fn create(passphrase: &Passphrase) -> Result<Cipher, BackupError> {
        let mut salt = [0; SALT_BYTES];
        SystemRandom::new()
            .fill(&mut salt)
            .map_err(|_| BackupError::Crypto("generate a salt"))?;
        derive(passphrase.as_bytes(), &salt, ROUNDS)
    }

    pub(crate) fn params(&self) -> &CipherParams {
        &self.params
    }

    /// Derives the cipher of an existing backup and checks the passphrase.
    pub(crate) fn open(
        backup: &Path,
        params: &CipherParams,
        passphrase: &Passphrase,
    ) -> Result<Cipher, BackupError> {
        let corrupt = |reason| BackupError::corrupt(backup, BACKUP_FILE, reason);
        if params.algorithm != ALGORITHM || !(ROUNDS..=ROUNDS_MAX).contains(&params.rounds) {
            return Err(corrupt("unsupported encryption parameters"));
        }
        let salt = HEXLOWER.decode(params.salt.as_bytes()).unwrap_or_default();
        if salt.len() != SALT_BYTES {
            return Err(corrupt("invalid salt"));
        }

        for spelling in passphrase.0.all() {
            let cipher = derive(spelling, &salt, params.rounds)?;
            if cipher.params.check == params.check {
                return Ok(cipher);
            }
        }
        let path = backup.to_owned();
        Err(BackupError::WrongPassphrase { path })
    }

    /// Seals a chunk in place, appending [`CHUNK_OVERHEAD_BYTES`].
    pub(crate) fn seal(
        &self,
        position: ChunkPosition<'_>,
        chunk: &mut Vec<u8>,
    ) -> Result<(), BackupError> {
        self.key
            .seal_in_place_append_tag(nonce(position), Aad::from(associated_data(position)), chunk)
            .map_err(|_| BackupError::Crypto("seal a backup"))
    }

    /// Opens a chunk in place. Returns `None` if it was modified or moved.
    pub(crate) fn unseal(&self, position: ChunkPosition<'_>, chunk: &mut Vec<u8>) -> Option<()> {
        let aad = Aad::from(associated_data(position));
        let plaintext = self.key.open_in_place(nonce(position), aad, chunk);
        let plaintext_len = plaintext.ok()?.len();
        chunk.truncate(plaintext_len);
        Some(())
    }

    /// Decrypts a damaged chunk in place, without authenticating it. The caller must not trust the
    /// result, which may end in garbage where the tag was.
    ///
    /// GCM is a stream cipher, so encrypting the ciphertext again yields the plaintext, and a
    /// flipped bit stays one flipped bit. The new tag is discarded, because it reuses a nonce.
    pub(crate) fn decrypt_unauthenticated(
        &self,
        position: ChunkPosition<'_>,
        chunk: &mut Vec<u8>,
    ) -> Result<(), BackupError> {
        let plaintext_len = chunk.len().min(CHUNK_BYTES);
        self.seal(position, chunk)?;
        chunk.truncate(plaintext_len);
        Ok(())
    }
}

fn nonce(position: ChunkPosition<'_>) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[..4].copy_from_slice(&position.file.to_be_bytes());
    bytes[4..].copy_from_slice(&position.chunk.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

fn associated_data(position: ChunkPosition<'_>) -> Vec<u8> {
    let last = [u8::from(position.is_last)];
    [b"swarm-manager backup", &last[..], position.name.as_bytes()].concat()
}

/// Derives the key and the passphrase check value.
fn derive(passphrase: &[u8], salt: &[u8], rounds: u32) -> Result<Cipher, BackupError> {
    const FAILED: BackupError = BackupError::Crypto("derive a key from the passphrase");
    let mut root = Zeroizing::new([0; KEY_BYTES]);
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        NonZeroU32::new(rounds).ok_or(FAILED)?,
        salt,
        passphrase,
        &mut root[..],
    );

    let root = hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, &root[..]);
    let expand = |purpose: &[u8], into: &mut [u8]| {
        root.expand(&[purpose], KeyLength(into.len()))?.fill(into)
    };
    let mut key = Zeroizing::new([0; KEY_BYTES]);
    let mut check = [0; CHECK_BYTES];
    expand(b"pieces", &mut key[..]).map_err(|_| FAILED)?;
    expand(b"check", &mut check).map_err(|_| FAILED)?;

    let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key[..]).map_err(|_| FAILED)?);
    let params = CipherParams {
        algorithm: ALGORITHM.to_owned(),
        rounds,
        salt: HEXLOWER.encode(salt),
        check: HEXLOWER.encode(&check),
    };
    Ok(Cipher { key, params })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn position(file: u32, name: &str, chunk: u64, is_last: bool) -> ChunkPosition<'_> {
        ChunkPosition {
            file,
            name,
            chunk,
            is_last,
        }
    }

    #[test]
    fn chunk_opens_only_at_its_position() {
        let passphrase = Passphrase::new(b"correct horse\n").unwrap();
        let cipher = Cipher::create(&passphrase).unwrap();
        let mut sealed = b"some bytes".to_vec();
        let original = position(3, "a/b", 2, false);
        cipher.seal(original, &mut sealed).unwrap();
        assert_eq!(sealed.len(), 10 + CHUNK_OVERHEAD_BYTES);
        let again = Cipher::open(Path::new("b"), cipher.params(), &passphrase).unwrap();
        let mut opened = sealed.clone();
        again.unseal(original, &mut opened).unwrap();
        assert_eq!(opened, b"some bytes");
        for elsewhere in [
            position(4, "a/b", 2, false),
            position(3, "a/c", 2, false),
            position(3, "a/b", 1, false),
            position(3, "a/b", 2, true),
        ] {
            assert!(again.unseal(elsewhere, &mut sealed.clone()).is_none());
        }
        sealed[4] ^= 1;
        assert!(again.unseal(original, &mut sealed).is_none());
    }

    #[test]
    fn bad_passphrase_or_iteration_count_is_rejected() {
        let passphrase = Passphrase::new(b"correct horse").unwrap();
        let params = Cipher::create(&passphrase).unwrap().params;
        let wrong = Passphrase::new(b"battery staple").unwrap();
        assert!(matches!(
            Cipher::open(Path::new("b"), &params, &wrong),
            Err(BackupError::WrongPassphrase { .. })
        ));
        for rounds in [1, ROUNDS - 1, u32::MAX] {
            let other = CipherParams {
                rounds,
                ..params.clone()
            };
            assert!(matches!(
                Cipher::open(Path::new("b"), &other, &passphrase),
                Err(BackupError::Corrupt { .. })
            ));
        }
        assert_eq!(
            Passphrase::new(b"short\n").unwrap_err(),
            PassphraseError::Short
        );
        assert_eq!(
            Passphrase::new(&[b'x'; 2000]).unwrap_err(),
            PassphraseError::Long
        );
    }

    /// The operator must not be sent to look for another passphrase.
    #[test]
    fn unknown_algorithm_or_invalid_salt_is_corruption() {
        let passphrase = Passphrase::new(b"correct horse").unwrap();
        let params = Cipher::create(&passphrase).unwrap().params;

        for (algorithm, salt) in [
            ("rot13", &*params.salt),
            (ALGORITHM, "00"),
            (ALGORITHM, "?"),
        ] {
            let other = CipherParams {
                algorithm: algorithm.to_owned(),
                salt: salt.to_owned(),
                ..params.clone()
            };
            let opened = Cipher::open(Path::new("b"), &other, &passphrase);
            assert!(
                matches!(opened, Err(BackupError::Corrupt { .. })),
                "{other:?}"
            );
        }
    }

    #[test]
    fn passphrase_is_never_printed() {
        let passphrase = Passphrase::new(b"correct horse").unwrap();
        assert_eq!(format!("{passphrase:?}"), "Passphrase(..)");
    }

    #[test]
    fn untidy_file_opens_both_new_backups_and_those_under_its_raw_bytes() {
        let opens = |cipher: &Cipher, content: &[u8]| {
            let passphrase = Passphrase::of_existing_backup(content).unwrap();
            Cipher::open(Path::new("b"), cipher.params(), &passphrase).is_ok()
        };

        let untidy = "\u{feff}correct horse \r\n".as_bytes();
        let new = Cipher::create(&Passphrase::new(untidy).unwrap()).unwrap();
        assert!(opens(&new, untidy) && opens(&new, b"correct horse"));

        // Columns: the content of the file, and the bytes that version 0.9 took from it.
        for (content, raw) in [
            ("\u{feff}correct horse \r\n", "\u{feff}correct horse "),
            ("correct horse \n\n", "correct horse \n"),
            ("correct horse \n\n", "correct horse "),
            ("\u{feff}horse\n", "\u{feff}horse"),
        ] {
            let old = derive(raw.as_bytes(), &[0; SALT_BYTES], ROUNDS).unwrap();
            assert!(opens(&old, content.as_bytes()), "{content:?}");
        }
        let padded = Passphrase::new("\u{feff}horse\n".as_bytes());
        assert_eq!(padded.unwrap_err(), PassphraseError::Short);
    }
}
