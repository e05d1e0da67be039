//! Sealing a backup with a passphrase.
//!
//! The key comes from the passphrase and a random salt of this backup by PBKDF2-HMAC-SHA-256.
//! Every file is cut into pieces of 1 MiB; each is sealed with AES-256-GCM and bound to the name of its file,
//! its number, and whether it is the last one. A piece that was changed, left out, moved within its file or
//! into another one does not open. The list of files is sealed in the same way, together with what stands in
//! clear beside it, so that no file can be exchanged or left out either.
//!
//! Nonces are the file's number and the piece's number: each is used once under a key, which belongs to one
//! backup.

use std::num::NonZeroU32;
use std::path::Path;

use data_encoding::HEXLOWER;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use ring::{hkdf, pbkdf2};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::BackupError;

/// Rounds of the key derivation.
const ROUNDS: u32 = 600_000;
/// Bounds of what is accepted from a backup: fewer would be weak, more would keep a restore busy for hours.
const ROUNDS_MAX: u32 = 20_000_000;
const SALT_BYTES: usize = 16;
const KEY_BYTES: usize = 32;
/// Bytes that tell a wrong passphrase from a damaged backup.
const CHECK_BYTES: usize = 8;
/// Plain bytes of every piece but the last.
pub const PIECE_BYTES: usize = 1 << 20;
/// What sealing adds to a piece.
pub const PIECE_OVERHEAD_BYTES: usize = MAX_TAG_LEN;
/// Shortest and longest passphrase, in bytes. Short ones are guessed however slow the derivation is.
const PASSPHRASE_BYTES_MIN: usize = 8;
const PASSPHRASE_BYTES_MAX: usize = 1024;
const ALGORITHM: &str = "pbkdf2-hmac-sha256, aes-256-gcm in pieces";

/// What protects a sealed backup. Wiped when dropped, never printed.
#[derive(Clone)]
pub struct Passphrase(Zeroizing<Vec<u8>>);

/// Why a text is no passphrase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PassphraseError {
    #[error("a passphrase has at least {PASSPHRASE_BYTES_MIN} bytes")]
    Short,
    #[error("a passphrase has at most {PASSPHRASE_BYTES_MAX} bytes")]
    Long,
}

impl Passphrase {
    /// The bytes, without the line end that a file usually has.
    pub fn new(bytes: &[u8]) -> Result<Passphrase, PassphraseError> {
        let bytes = bytes.strip_suffix(b"\n").unwrap_or(bytes);
        let bytes = bytes.strip_suffix(b"\r").unwrap_or(bytes);
        match bytes.len() {
            ..PASSPHRASE_BYTES_MIN => Err(PassphraseError::Short),
            PASSPHRASE_BYTES_MIN..=PASSPHRASE_BYTES_MAX => {
                Ok(Passphrase(Zeroizing::new(bytes.to_vec())))
            }
            _ => Err(PassphraseError::Long),
        }
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl std::fmt::Debug for Passphrase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Passphrase(..)")
    }
}

/// How a backup is sealed, as it stands in clear.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sealing {
    pub algorithm: String,
    pub rounds: u32,
    /// Hexadecimal.
    pub salt: String,
    /// Derived beside the key: tells a wrong passphrase. Hexadecimal.
    pub check: String,
}

/// Where a piece belongs.
#[derive(Debug, Clone, Copy)]
pub struct Place<'a> {
    /// 0 is the list of files, the others are counted from 1 in its order.
    pub file: u32,
    pub name: &'a str,
    pub piece: u64,
    pub is_last: bool,
}

/// Seals and opens the pieces of one backup.
pub struct Cipher(LessSafeKey);

impl Cipher {
    /// For a new backup.
    pub fn create(passphrase: &Passphrase) -> Result<(Cipher, Sealing), BackupError> {
        let mut salt = [0; SALT_BYTES];
        SystemRandom::new()
            .fill(&mut salt)
            .map_err(|_| BackupError::Crypto("draw a salt"))?;
        let (cipher, check) = derive(passphrase, &salt, ROUNDS)?;
        let sealing = Sealing {
            algorithm: ALGORITHM.to_owned(),
            rounds: ROUNDS,
            salt: HEXLOWER.encode(&salt),
            check: HEXLOWER.encode(&check),
        };
        Ok((cipher, sealing))
    }

    /// For a backup that is there.
    pub fn open(
        backup: &Path,
        sealing: &Sealing,
        passphrase: &Passphrase,
    ) -> Result<Cipher, BackupError> {
        let damaged = |reason| BackupError::damaged(backup, super::BACKUP_FILE, reason);
        if sealing.algorithm != ALGORITHM || !(ROUNDS..=ROUNDS_MAX).contains(&sealing.rounds) {
            return Err(damaged("it is sealed in an unknown way"));
        }
        let salt = HEXLOWER.decode(sealing.salt.as_bytes()).unwrap_or_default();
        if salt.len() != SALT_BYTES {
            return Err(damaged("its salt is not one"));
        }
        let (cipher, check) = derive(passphrase, &salt, sealing.rounds)?;
        match HEXLOWER.encode(&check) == sealing.check {
            true => Ok(cipher),
            false => Err(BackupError::WrongPassphrase {
                path: backup.to_owned(),
            }),
        }
    }

    /// Seals a piece where it lies; it grows by [`PIECE_OVERHEAD_BYTES`].
    pub fn seal(&self, place: Place<'_>, piece: &mut Vec<u8>) -> Result<(), BackupError> {
        self.0
            .seal_in_place_append_tag(nonce(place), Aad::from(context(place)), piece)
            .map_err(|_| BackupError::Crypto("seal a backup"))
    }

    /// Opens a piece where it lies. `None` if it was changed or belongs elsewhere.
    pub fn unseal(&self, place: Place<'_>, piece: &mut Vec<u8>) -> Option<()> {
        let plain = self
            .0
            .open_in_place(nonce(place), Aad::from(context(place)), piece)
            .ok()?
            .len();
        piece.truncate(plain);
        Some(())
    }
}

fn nonce(place: Place<'_>) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[..4].copy_from_slice(&place.file.to_be_bytes());
    bytes[4..].copy_from_slice(&place.piece.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

fn context(place: Place<'_>) -> Vec<u8> {
    let last = [u8::from(place.is_last)];
    [b"swarm-manager backup", &last[..], place.name.as_bytes()].concat()
}

/// The key, and beside it what tells a wrong passphrase.
fn derive(
    passphrase: &Passphrase,
    salt: &[u8],
    rounds: u32,
) -> Result<(Cipher, [u8; CHECK_BYTES]), BackupError> {
    const FAILED: BackupError = BackupError::Crypto("derive a key from the passphrase");
    let rounds = NonZeroU32::new(rounds).ok_or(FAILED)?;
    let mut root = Zeroizing::new([0; KEY_BYTES]);
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        rounds,
        salt,
        passphrase.as_bytes(),
        &mut root[..],
    );
    let root = hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, &root[..]);
    let mut key = Zeroizing::new([0; KEY_BYTES]);
    let mut check = [0; CHECK_BYTES];
    expand(&root, b"pieces", &mut key[..]).ok_or(FAILED)?;
    expand(&root, b"check", &mut check).ok_or(FAILED)?;
    let key = UnboundKey::new(&AES_256_GCM, &key[..]).map_err(|_| FAILED)?;
    Ok((Cipher(LessSafeKey::new(key)), check))
}

fn expand(root: &hkdf::Prk, purpose: &[u8], into: &mut [u8]) -> Option<()> {
    struct Length(usize);
    impl hkdf::KeyType for Length {
        fn len(&self) -> usize {
            self.0
        }
    }
    let purpose = [purpose];
    let derived = root.expand(&purpose, Length(into.len())).ok()?;
    derived.fill(into).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(file: u32, name: &str, piece: u64, is_last: bool) -> Place<'_> {
        Place {
            file,
            name,
            piece,
            is_last,
        }
    }

    #[test]
    fn a_piece_opens_only_where_it_belongs() {
        let passphrase = Passphrase::new(b"correct horse\n").unwrap();
        let (cipher, sealing) = Cipher::create(&passphrase).unwrap();
        let mut sealed = b"some bytes".to_vec();
        let home = place(3, "a/b", 2, false);
        cipher.seal(home, &mut sealed).unwrap();
        assert_eq!(sealed.len(), 10 + PIECE_OVERHEAD_BYTES);
        let again = Cipher::open(Path::new("b"), &sealing, &passphrase).unwrap();
        let mut opened = sealed.clone();
        again.unseal(home, &mut opened).unwrap();
        assert_eq!(opened, b"some bytes");
        for elsewhere in [
            place(4, "a/b", 2, false),
            place(3, "a/c", 2, false),
            place(3, "a/b", 1, false),
            place(3, "a/b", 2, true),
        ] {
            assert!(again.unseal(elsewhere, &mut sealed.clone()).is_none());
        }
        sealed[4] ^= 1;
        assert!(again.unseal(home, &mut sealed).is_none());
    }

    #[test]
    fn a_wrong_passphrase_and_a_weak_derivation_are_refused() {
        let passphrase = Passphrase::new(b"correct horse").unwrap();
        let (_, sealing) = Cipher::create(&passphrase).unwrap();
        let wrong = Passphrase::new(b"battery staple").unwrap();
        assert!(matches!(
            Cipher::open(Path::new("b"), &sealing, &wrong),
            Err(BackupError::WrongPassphrase { .. })
        ));
        for rounds in [1, ROUNDS - 1, u32::MAX] {
            let other = Sealing {
                rounds,
                ..sealing.clone()
            };
            assert!(matches!(
                Cipher::open(Path::new("b"), &other, &passphrase),
                Err(BackupError::Damaged { .. })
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
}
