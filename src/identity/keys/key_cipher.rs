//! Password encryption of private keys: PBES2 for PKCS#8, RFC 1423 for the legacy formats.
//!
//! Encryption uses the only parameters that SwarmKit reads: PBES2 derives its key with 2048 rounds
//! of PBKDF2-HMAC-SHA-1, and RFC 1423 with MD5. Both are too weak for a human-chosen password, but
//! the unlock key is 32 random bytes. Neither format is authenticated, so a password counts as
//! correct if the plaintext parses as a key. A manager's key file has a stronger check: its headers
//! hold a data encryption key under authenticated encryption with the same password (see `dek`).

use cbc::cipher::block_padding::Pkcs7;
use cbc::cipher::{BlockModeDecrypt, BlockModeEncrypt, KeyIvInit};
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use der::asn1::OctetStringRef;
use der::{Decode, Encode};
use md5::{Digest as _, Md5};
use pkcs8::EncryptedPrivateKeyInfoRef;
use pkcs8::pkcs5::EncryptionScheme;
use pkcs8::pkcs5::pbes2::{self, Kdf, Pbkdf2Params, Pbkdf2Prf, Salt};
use zeroize::Zeroizing;

use crate::identity::pki::pem::Block;
use crate::identity::pki::private_key::{KeyError, KeyForm, PrivateKey, fill_random};

/// PEM label of an encrypted PKCS#8 key.
pub(crate) const ENCRYPTED_LABEL: &str = "ENCRYPTED PRIVATE KEY";

/// SwarmKit's iteration count.
const PBKDF2_ROUNDS: u32 = 2048;
const PBKDF2_SALT_BYTES: usize = 8;
/// Maximum accepted iteration count, so that a corrupt file cannot stall startup.
const PBKDF2_ROUNDS_MAX: u32 = 10_000_000;
const IV_BYTES: usize = 16;
const AES_256_KEY_BYTES: usize = 32;
/// RFC 1423 derivation takes this much of the IV as its salt.
const LEGACY_SALT_BYTES: usize = 8;

const PROC_TYPE: &str = "Proc-Type";
const PROC_TYPE_VALUE: &str = "4,ENCRYPTED";
/// RFC 1423's header for the cipher and IV. It is unrelated to the raft data encryption key.
const DEK_INFO: &str = "DEK-Info";

/// Returns whether `name` is an RFC 1423 encryption header, ignoring case.
pub(crate) fn is_encryption_header(name: &str) -> bool {
    let name = name.trim();
    name.eq_ignore_ascii_case(PROC_TYPE) || name.eq_ignore_ascii_case(DEK_INFO)
}

/// Returns whether a PEM block holds an encrypted key, regardless of its label.
pub(crate) fn is_encrypted(block: &Block) -> bool {
    dek_info(block).is_some() || EncryptedPrivateKeyInfoRef::from_der(&block.der).is_ok()
}

/// Encrypts a key, preserving its format. The PEM block has no headers but those of RFC 1423.
pub(crate) fn encrypt(key: &PrivateKey, password: &[u8]) -> Result<Block, KeyError> {
    let mut iv = [0u8; IV_BYTES];
    let mut salt = [0u8; PBKDF2_SALT_BYTES];
    fill_random(&mut iv)?;
    fill_random(&mut salt)?;

    match key.form() {
        KeyForm::Pkcs8 => encrypt_pbes2(key.der(), password, &salt, &iv),
        form @ (KeyForm::Sec1 | KeyForm::Pkcs1) => {
            encrypt_legacy(key.der(), form.label(), password, &iv)
        }
    }
}

/// Parses a key, decrypting it if needed. The password is ignored for a plaintext key.
pub(crate) fn decrypt(block: &Block, password: Option<&[u8]>) -> Result<PrivateKey, KeyError> {
    if !is_encrypted(block) {
        return PrivateKey::from_der(&block.der);
    }

    let password = password
        .filter(|password| !password.is_empty())
        .ok_or(KeyError::Encrypted)?;
    let plain = match dek_info(block) {
        Some(info) => decrypt_legacy(&block.der, info, password)?,
        None => decrypt_pbes2(&block.der, password)?,
    };
    PrivateKey::from_der(&plain).map_err(|_| KeyError::WrongPassword)
}

fn dek_info(block: &Block) -> Option<&str> {
    let mut headers = block.headers.iter();
    let (_, value) = headers.find(|(name, _)| name.trim().eq_ignore_ascii_case(DEK_INFO))?;
    Some(value)
}

fn encrypt_pbes2(
    der: &[u8],
    password: &[u8],
    salt: &[u8; PBKDF2_SALT_BYTES],
    iv: &[u8; IV_BYTES],
) -> Result<Block, KeyError> {
    let parameters = pbes2::Parameters {
        kdf: Kdf::Pbkdf2(Pbkdf2Params {
            salt: Salt::new(salt)?,
            iteration_count: PBKDF2_ROUNDS,
            key_length: None,
            prf: Pbkdf2Prf::HmacWithSha1,
        }),
        encryption: pbes2::EncryptionScheme::Aes256Cbc { iv: *iv },
    };
    let encrypted = parameters
        .encrypt(password, der)
        .map_err(|_| KeyError::Crypto)?;

    let info = EncryptedPrivateKeyInfoRef {
        encryption_algorithm: EncryptionScheme::Pbes2(parameters),
        encrypted_data: OctetStringRef::new(&encrypted)?,
    };
    let der = info.to_der().map_err(|_| KeyError::Crypto)?;
    Ok(Block::new(ENCRYPTED_LABEL, der))
}

fn decrypt_pbes2(der: &[u8], password: &[u8]) -> Result<Zeroizing<Vec<u8>>, KeyError> {
    let info = EncryptedPrivateKeyInfoRef::from_der(der).map_err(|_| KeyError::Malformed)?;
    let EncryptionScheme::Pbes2(parameters) = &info.encryption_algorithm else {
        return Err(KeyError::Unsupported("only PBES2 supported".into()));
    };
    match &parameters.kdf {
        Kdf::Pbkdf2(kdf) if kdf.iteration_count <= PBKDF2_ROUNDS_MAX => {}
        Kdf::Pbkdf2(_) => return Err(KeyError::Unsupported("too many PBKDF2 rounds".into())),
        _ => return Err(KeyError::Unsupported("only PBKDF2 supported".into())),
    }

    parameters
        .decrypt(password, info.encrypted_data.as_bytes())
        .map(Zeroizing::new)
        .map_err(|_| KeyError::WrongPassword)
}

fn encrypt_legacy(
    der: &[u8],
    label: &str,
    password: &[u8],
    iv: &[u8; IV_BYTES],
) -> Result<Block, KeyError> {
    let key = legacy_key(password, iv, AES_256_KEY_BYTES);
    let cipher =
        cbc::Encryptor::<aes::Aes256>::new_from_slices(&key, iv).map_err(|_| KeyError::Crypto)?;

    let mut block = Block::new(label, cipher.encrypt_padded_vec::<Pkcs7>(der));
    let info = format!("AES-256-CBC,{}", HEXLOWER.encode(iv));
    block.headers = vec![
        (PROC_TYPE.to_owned(), PROC_TYPE_VALUE.to_owned()),
        (DEK_INFO.to_owned(), info),
    ];
    Ok(block)
}

fn decrypt_legacy(
    der: &[u8],
    dek_info: &str,
    password: &[u8],
) -> Result<Zeroizing<Vec<u8>>, KeyError> {
    let (cipher, iv) = dek_info.split_once(',').ok_or(KeyError::Malformed)?;
    let iv = HEXLOWER_PERMISSIVE
        .decode(iv.trim().as_bytes())
        .map_err(|_| KeyError::Malformed)?;

    match cipher.trim() {
        "AES-256-CBC" => decrypt_cbc::<aes::Aes256>(der, password, &iv),
        "AES-192-CBC" => decrypt_cbc::<aes::Aes192>(der, password, &iv),
        "AES-128-CBC" => decrypt_cbc::<aes::Aes128>(der, password, &iv),
        "DES-EDE3-CBC" => decrypt_cbc::<des::TdesEde3>(der, password, &iv),
        other => Err(KeyError::Unsupported(format!("cipher {other}"))),
    }
}

fn decrypt_cbc<C>(der: &[u8], password: &[u8], iv: &[u8]) -> Result<Zeroizing<Vec<u8>>, KeyError>
where
    C: cbc::cipher::BlockCipherDecrypt + cbc::cipher::KeyInit,
{
    if iv.len() < LEGACY_SALT_BYTES {
        return Err(KeyError::Malformed);
    }

    let key = legacy_key(password, iv, C::key_size());
    let cipher = cbc::Decryptor::<C>::new_from_slices(&key, iv).map_err(|_| KeyError::Malformed)?;
    cipher
        .decrypt_padded_vec::<Pkcs7>(der)
        .map(Zeroizing::new)
        .map_err(|_| KeyError::WrongPassword)
}

/// Derives an RFC 1423 key: one round of chained MD5 over password and salt.
fn legacy_key(password: &[u8], iv: &[u8], key_bytes: usize) -> Zeroizing<Vec<u8>> {
    let salt = &iv[..LEGACY_SALT_BYTES.min(iv.len())];
    // Reserve enough up front: a reallocation would leave a copy that is not zeroized.
    let mut key = Zeroizing::new(Vec::with_capacity(key_bytes + Md5::output_size()));
    while key.len() < key_bytes {
        let previous_digest = &key[key.len().saturating_sub(Md5::output_size())..];
        let hash = Md5::new_with_prefix(previous_digest).chain_update(password);
        key.extend_from_slice(&hash.chain_update(salt).finalize());
    }

    key.truncate(key_bytes);
    key
}

/// Access to the ciphers for tests.
#[cfg(test)]
pub(crate) mod testutil {
    use super::*;

    /// Returns whether legacy decryption with `password` yields valid padding.
    pub(crate) fn has_valid_legacy_padding(block: &Block, password: &[u8]) -> bool {
        let info = dek_info(block).unwrap();
        decrypt_legacy(&block.der, info, password).is_ok()
    }

    /// Returns the RFC 1423 derived key and ciphertext.
    pub(crate) fn legacy(plain: &[u8], password: &[u8], iv: &[u8; IV_BYTES]) -> (Vec<u8>, Vec<u8>) {
        let block = encrypt_legacy(plain, KeyForm::Sec1.label(), password, iv).unwrap();
        (
            legacy_key(password, iv, AES_256_KEY_BYTES).to_vec(),
            block.der.to_vec(),
        )
    }

    /// Returns the PBES2 ciphertext.
    pub(crate) fn pbes2(
        plain: &[u8],
        password: &[u8],
        salt: &[u8; PBKDF2_SALT_BYTES],
        iv: &[u8; IV_BYTES],
    ) -> Vec<u8> {
        let block = encrypt_pbes2(plain, password, salt, iv).unwrap();
        let info = EncryptedPrivateKeyInfoRef::from_der(&block.der).unwrap();
        info.encrypted_data.as_bytes().to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWORD: &[u8] = b"password";

    #[test]
    fn costly_key_derivation_is_refused() {
        let (salt, iv) = (Salt::new([0; PBKDF2_SALT_BYTES]).unwrap(), [0; IV_BYTES]);
        let too_many_rounds = Kdf::Pbkdf2(Pbkdf2Params {
            salt,
            iteration_count: PBKDF2_ROUNDS_MAX + 1,
            key_length: None,
            prf: Pbkdf2Prf::HmacWithSha1,
        });
        let scrypt = Kdf::Scrypt(pbes2::ScryptParams {
            salt,
            cost_parameter: 2,
            block_size: 1,
            parallelization: 1,
            key_length: None,
        });

        for (kdf, expected) in [
            (too_many_rounds, "too many PBKDF2 rounds"),
            (scrypt, "only PBKDF2 supported"),
        ] {
            let encryption = pbes2::EncryptionScheme::Aes256Cbc { iv };
            let info = EncryptedPrivateKeyInfoRef {
                encryption_algorithm: EncryptionScheme::Pbes2(pbes2::Parameters {
                    kdf,
                    encryption,
                }),
                encrypted_data: OctetStringRef::new(&[0; 16]).unwrap(),
            };
            let block = Block::new(ENCRYPTED_LABEL, info.to_der().unwrap());
            let expected = KeyError::Unsupported(expected.into());
            assert_eq!(decrypt(&block, Some(PASSWORD)), Err(expected));
        }
    }

    #[test]
    fn damaged_legacy_header_is_not_taken_for_a_wrong_password() {
        for (info, expected) in [
            ("AES-256-CBC", KeyError::Malformed),
            ("AES-256-CBC,not hex", KeyError::Malformed),
            ("AES-256-CBC,0011", KeyError::Malformed),
            ("AES-256-CBC,0011223344556677", KeyError::Malformed),
            (
                "RC2-CBC,0011223344556677",
                KeyError::Unsupported("cipher RC2-CBC".into()),
            ),
        ] {
            let mut block = Block::new(KeyForm::Sec1.label(), [0; 16]);
            block.headers.push((DEK_INFO.into(), info.into()));
            assert_eq!(decrypt(&block, Some(PASSWORD)), Err(expected), "{info}");
        }
    }

    #[test]
    fn each_encryption_has_a_new_iv() {
        let key = PrivateKey::generate().unwrap().to_traditional().unwrap();
        let [first, second] = [(); 2].map(|()| encrypt(&key, PASSWORD).unwrap().der);
        assert_ne!(first, second);
    }
}
