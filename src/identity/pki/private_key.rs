//! Private keys in PKCS#8, SEC1 and PKCS#1 format: parsing, conversion and signing.
//!
//! The format is detected from the content, never from the PEM label. The original bytes are kept,
//! so a key is written back unchanged. Keys are zeroized on drop and never printed.

use std::fmt;

use aws_lc_rs::agreement;
use const_oid::ObjectIdentifier;
use const_oid::db::rfc5912;
use der::asn1::{BitStringRef, OctetStringRef};
use der::{Decode, Encode, Sequence};
use pkcs8::{AlgorithmIdentifierRef, PrivateKeyInfoRef, SubjectPublicKeyInfoRef};
use ring::rand::{SecureRandom as _, SystemRandom};
use ring::signature::{
    self, EcdsaKeyPair, KeyPair, RSA_PKCS1_SHA256, RSA_PKCS1_SHA384, RSA_PKCS1_SHA512, RsaKeyPair,
};
use zeroize::Zeroizing;

use super::pem::{self, Block};

/// The remedy for a user's key file that has a password.
pub(crate) const DECRYPT_ADVICE: &str =
    "remove its password with `openssl pkey -in FILE -out NEW_FILE`";
/// The first byte of a point whose coordinates are both given (SEC 1, section 2.3.3).
const UNCOMPRESSED_POINT: u8 = 4;

/// Returns a key's PEM block. Some tools write the key's curve or its certificate before it.
pub(crate) fn find_key_block(text: &[u8]) -> Option<Block> {
    pem::blocks(text)
        .find(|block| block.label != "EC PARAMETERS" && block.label != pem::CERTIFICATE)
}

/// An invalid or unusable private key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("invalid pem bytes")]
    NotPem,
    #[error("invalid private key")]
    Malformed,
    #[error("unsupported private key: {0}")]
    Unsupported(String),
    /// Encrypted, and no password was given.
    #[error("the private key is encrypted")]
    Encrypted,
    /// Decryption failed or did not yield a key.
    #[error("cannot decrypt the private key: wrong password")]
    WrongPassword,
    #[error("key generation or signing failed")]
    Crypto,
}

impl From<der::Error> for KeyError {
    fn from(_: der::Error) -> KeyError {
        KeyError::Malformed
    }
}

/// Fills `bytes` from the operating system's secure random number generator.
pub(crate) fn fill_random(bytes: &mut [u8]) -> Result<(), KeyError> {
    SystemRandom::new()
        .fill(bytes)
        .map_err(|_| KeyError::Crypto)
}

/// The encoding of a private key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyForm {
    Pkcs8,
    Sec1,
    Pkcs1,
}

impl KeyForm {
    /// Returns the PEM label.
    pub(crate) fn label(self) -> &'static str {
        match self {
            KeyForm::Pkcs8 => "PRIVATE KEY",
            KeyForm::Sec1 => "EC PRIVATE KEY",
            KeyForm::Pkcs1 => "RSA PRIVATE KEY",
        }
    }
}

/// ECPrivateKey of RFC 5915.
#[derive(Sequence)]
struct EcPrivateKey<'a> {
    version: u8,
    private_key: &'a OctetStringRef,
    #[asn1(context_specific = "0", tag_mode = "EXPLICIT", optional = "true")]
    curve: Option<ObjectIdentifier>,
    #[asn1(context_specific = "1", tag_mode = "EXPLICIT", optional = "true")]
    public_key: Option<BitStringRef<'a>>,
}

/// A private key in its original encoding.
#[derive(Clone, PartialEq, Eq)]
pub struct PrivateKey {
    form: KeyForm,
    der: Zeroizing<Vec<u8>>,
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PrivateKey({:?})", self.form)
    }
}

/// The format-independent components of a key.
enum Material<'a> {
    Ec {
        curve: ObjectIdentifier,
        private: &'a [u8],
        /// `None` if the key lacks this optional part, or has it in a compressed form.
        public: Option<&'a [u8]>,
    },
    Rsa {
        pkcs1: &'a [u8],
    },
}

impl Material<'_> {
    fn algorithm(&self) -> AlgorithmIdentifierRef<'_> {
        let (oid, parameters) = match self {
            Material::Ec { curve, .. } => (rfc5912::ID_EC_PUBLIC_KEY, Some(curve.into())),
            Material::Rsa { .. } => (rfc5912::RSA_ENCRYPTION, Some(der::AnyRef::NULL)),
        };
        AlgorithmIdentifierRef { oid, parameters }
    }
}

impl PrivateKey {
    /// Generates a P-256 key in PKCS#8 format.
    pub fn generate() -> Result<PrivateKey, KeyError> {
        let algorithm = &signature::ECDSA_P256_SHA256_ASN1_SIGNING;
        let document = EcdsaKeyPair::generate_pkcs8(algorithm, &SystemRandom::new())
            .map_err(|_| KeyError::Crypto)?;
        PrivateKey::from_der(document.as_ref())
    }

    /// Parses an unencrypted key in any supported format.
    pub fn from_der(der: &[u8]) -> Result<PrivateKey, KeyError> {
        let form = if PrivateKeyInfoRef::from_der(der).is_ok() {
            KeyForm::Pkcs8
        } else if EcPrivateKey::from_der(der).is_ok_and(|key| key.version == 1) {
            KeyForm::Sec1
        } else if RsaKeyPair::from_der(der).is_ok() {
            KeyForm::Pkcs1
        } else {
            return Err(KeyError::Malformed);
        };

        let key = PrivateKey {
            form,
            der: Zeroizing::new(der.to_vec()),
        };
        key.material()?;
        Ok(key)
    }

    /// Parses an unencrypted PEM key.
    pub(crate) fn from_pem(text: &[u8]) -> Result<PrivateKey, KeyError> {
        let block = find_key_block(text).ok_or(KeyError::NotPem)?;
        let is_encrypted =
            block.label.starts_with("ENCRYPTED") || block.header("DEK-Info").is_some();
        match PrivateKey::from_der(&block.der) {
            Err(_) if is_encrypted => Err(KeyError::Encrypted),
            result => result,
        }
    }

    pub(crate) fn form(&self) -> KeyForm {
        self.form
    }

    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// Returns the key as a PEM block without headers.
    pub(crate) fn to_block(&self) -> Block {
        Block::new(self.form.label(), self.der.to_vec())
    }

    /// Converts the key to PKCS#8.
    pub fn to_pkcs8(&self) -> Result<PrivateKey, KeyError> {
        let material = self.material()?;
        if self.form == KeyForm::Pkcs8 {
            return Ok(self.clone());
        }

        let inner = match material {
            Material::Ec { .. } => {
                let mut key = EcPrivateKey::from_der(&self.der)?;
                key.curve = None;
                Zeroizing::new(key.to_der()?)
            }
            Material::Rsa { pkcs1 } => Zeroizing::new(pkcs1.to_vec()),
        };

        let info = PrivateKeyInfoRef::new(material.algorithm(), OctetStringRef::new(&inner)?);
        let der = Zeroizing::new(info.to_der()?);
        Ok(PrivateKey {
            form: KeyForm::Pkcs8,
            der,
        })
    }

    /// Converts the key to OpenSSL's "traditional" format: SEC1 for EC, PKCS#1 for RSA.
    pub(crate) fn to_traditional(&self) -> Result<PrivateKey, KeyError> {
        if self.form != KeyForm::Pkcs8 {
            return Ok(self.clone());
        }

        let info = PrivateKeyInfoRef::from_der(&self.der)?;
        let (form, der) = match self.material()? {
            Material::Rsa { pkcs1 } => (KeyForm::Pkcs1, Zeroizing::new(pkcs1.to_vec())),
            Material::Ec { curve, .. } => {
                let mut key = EcPrivateKey::from_der(info.private_key.as_bytes())?;
                key.curve = Some(curve);
                (KeyForm::Sec1, Zeroizing::new(key.to_der()?))
            }
        };
        Ok(PrivateKey { form, der })
    }

    /// Returns the public key as a DER SubjectPublicKeyInfo.
    pub fn public_key_info(&self) -> Result<Vec<u8>, KeyError> {
        let material = self.material()?;
        let public = match material {
            Material::Ec {
                public: Some(public),
                ..
            } => public.to_vec(),
            Material::Ec { curve, private, .. } => derive_public(curve, private)?,
            Material::Rsa { pkcs1 } => {
                let pair = RsaKeyPair::from_der(pkcs1).map_err(|_| KeyError::Malformed)?;
                pair.public_key().as_ref().to_vec()
            }
        };

        let info = SubjectPublicKeyInfoRef {
            algorithm: material.algorithm(),
            subject_public_key: BitStringRef::from_bytes(&public)?,
        };
        Ok(info.to_der()?)
    }

    /// Checks that the key can sign, which requires its private and public parts to match.
    pub fn validate(&self) -> Result<(), KeyError> {
        self.signer().map(drop)
    }

    /// Prepares the key for signing. Fails for unsupported curves and key sizes.
    pub(crate) fn signer(&self) -> Result<SigningKey, KeyError> {
        match self.material()? {
            Material::Ec {
                curve,
                private,
                public: Some(public),
            } => SigningKey::ec(curve, private, public),
            Material::Ec { curve, private, .. } => {
                SigningKey::ec(curve, private, &derive_public(curve, private)?)
            }
            Material::Rsa { pkcs1 } => SigningKey::rsa(pkcs1),
        }
    }

    /// Extracts the key's components from any of its encodings.
    fn material(&self) -> Result<Material<'_>, KeyError> {
        // PKCS #8 wraps either of the other two forms. An RSA key needs no further parsing.
        let (ec, curve) = match self.form {
            KeyForm::Pkcs1 => return Ok(Material::Rsa { pkcs1: &self.der }),
            KeyForm::Sec1 => (self.der.as_slice(), None),
            KeyForm::Pkcs8 => {
                let info = PrivateKeyInfoRef::from_der(&self.der)?;
                if info.algorithm.oid == rfc5912::RSA_ENCRYPTION {
                    return Ok(Material::Rsa {
                        pkcs1: info.private_key.as_bytes(),
                    });
                }
                if info.algorithm.oid != rfc5912::ID_EC_PUBLIC_KEY {
                    let oid = info.algorithm.oid;
                    return Err(KeyError::Unsupported(format!("algorithm {oid}")));
                }
                let curve = info.algorithm.parameters_oid();
                (info.private_key.as_bytes(), curve.ok())
            }
        };

        // The curve may be named by the wrapper or by the key itself.
        let key = EcPrivateKey::from_der(ec)?;
        let curve = curve.or(key.curve).ok_or(KeyError::Malformed)?;
        let public = key
            .public_key
            .and_then(|bits| bits.as_bytes())
            .filter(|point| point.first() == Some(&UNCOMPRESSED_POINT));
        Ok(Material::Ec {
            curve,
            private: key.private_key.as_bytes(),
            public,
        })
    }
}

/// Computes the public point of an EC key. Java's keytool, for one, does not save it.
fn derive_public(curve: ObjectIdentifier, private: &[u8]) -> Result<Vec<u8>, KeyError> {
    let algorithm = match curve {
        rfc5912::SECP_256_R_1 => &agreement::ECDH_P256,
        rfc5912::SECP_384_R_1 => &agreement::ECDH_P384,
        other => return Err(unsupported_curve(other)),
    };
    let key = agreement::PrivateKey::from_private_key(algorithm, &full_scalar(curve, private))
        .map_err(|_| KeyError::Malformed)?;
    let public = key.compute_public_key().map_err(|_| KeyError::Crypto)?;
    Ok(public.as_ref().to_vec())
}

/// Returns the private part of an EC key with the length of its curve. Some tools write it as a
/// number, which may lack leading zeros or have one more.
fn full_scalar(curve: ObjectIdentifier, private: &[u8]) -> Zeroizing<Vec<u8>> {
    let length: usize = match curve {
        rfc5912::SECP_384_R_1 => 48,
        _ => 32,
    };
    let zeros = private.iter().take_while(|byte| **byte == 0).count();
    let digits = &private[zeros..];
    let padding = vec![0; length.saturating_sub(digits.len())];
    Zeroizing::new([padding.as_slice(), digits].concat())
}

fn unsupported_curve(curve: ObjectIdentifier) -> KeyError {
    KeyError::Unsupported(format!("curve {}; use P-256 or P-384", curve_name(curve)))
}

/// Returns the NIST name of a curve, or its OID.
pub(super) fn curve_name(curve: ObjectIdentifier) -> String {
    match curve {
        rfc5912::SECP_256_R_1 => "P-256".into(),
        rfc5912::SECP_384_R_1 => "P-384".into(),
        rfc5912::SECP_521_R_1 => "P-521".into(),
        other => other.to_string(),
    }
}

/// A key that signs certificates and signing requests. Larger keys use a larger hash function.
pub struct SigningKey {
    pair: SigningPair,
    algorithm: ObjectIdentifier,
}

enum SigningPair {
    Ec(EcdsaKeyPair),
    Rsa(RsaKeyPair, &'static dyn signature::RsaEncoding),
}

impl SigningKey {
    fn ec(curve: ObjectIdentifier, private: &[u8], public: &[u8]) -> Result<Self, KeyError> {
        let (ring_algorithm, algorithm) = match curve {
            rfc5912::SECP_256_R_1 => (
                &signature::ECDSA_P256_SHA256_ASN1_SIGNING,
                rfc5912::ECDSA_WITH_SHA_256,
            ),
            rfc5912::SECP_384_R_1 => (
                &signature::ECDSA_P384_SHA384_ASN1_SIGNING,
                rfc5912::ECDSA_WITH_SHA_384,
            ),
            other => return Err(unsupported_curve(other)),
        };

        let private = full_scalar(curve, private);
        let random = SystemRandom::new();
        let pair = EcdsaKeyPair::from_private_key_and_public_key(
            ring_algorithm,
            &private,
            public,
            &random,
        )
        .map_err(|_| KeyError::Malformed)?;
        Ok(SigningKey {
            pair: SigningPair::Ec(pair),
            algorithm,
        })
    }

    fn rsa(pkcs1: &[u8]) -> Result<Self, KeyError> {
        let pair = RsaKeyPair::from_der(pkcs1)
            .map_err(|error| KeyError::Unsupported(error.to_string()))?;

        let bits = pair.public().modulus_len() * 8;
        let (padding, algorithm): (&'static dyn signature::RsaEncoding, _) = match bits {
            4096.. => (&RSA_PKCS1_SHA512, rfc5912::SHA_512_WITH_RSA_ENCRYPTION),
            3072.. => (&RSA_PKCS1_SHA384, rfc5912::SHA_384_WITH_RSA_ENCRYPTION),
            _ => (&RSA_PKCS1_SHA256, rfc5912::SHA_256_WITH_RSA_ENCRYPTION),
        };
        Ok(SigningKey {
            pair: SigningPair::Rsa(pair, padding),
            algorithm,
        })
    }

    /// Returns the X.509 algorithm identifier: NULL parameters for RSA, none for ECDSA.
    pub(crate) fn algorithm_identifier(&self) -> AlgorithmIdentifierRef<'static> {
        AlgorithmIdentifierRef {
            oid: self.algorithm,
            parameters: match self.pair {
                SigningPair::Ec(_) => None,
                SigningPair::Rsa(..) => Some(der::AnyRef::NULL),
            },
        }
    }

    /// Signs a message. ECDSA signatures are ASN.1-encoded.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, KeyError> {
        let random = SystemRandom::new();
        match &self.pair {
            SigningPair::Ec(pair) => {
                let signature = pair.sign(&random, message).map_err(|_| KeyError::Crypto)?;
                Ok(signature.as_ref().to_vec())
            }
            SigningPair::Rsa(pair, padding) => {
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(*padding, &random, message, &mut signature)
                    .map_err(|_| KeyError::Crypto)?;
                Ok(signature)
            }
        }
    }
}

#[cfg(test)]
mod tests {

    use std::fs;

    use data_encoding::HEXLOWER;

    use super::*;
    use crate::identity::keys::key_cipher::{self, ENCRYPTED_LABEL};
    use crate::identity::testutil::{openssl, openssl_ok};

    const KEK: &str = "kek";

    fn read(dir: &std::path::Path, name: &str) -> Vec<u8> {
        fs::read(dir.join(name)).unwrap()
    }

    #[test]
    fn generated_key_matches_swarmkit_encoding() {
        let key = PrivateKey::generate().unwrap();
        assert_eq!(key.form(), KeyForm::Pkcs8);
        let info = PrivateKeyInfoRef::from_der(key.der()).unwrap();
        assert_eq!(info.algorithm.oid, rfc5912::ID_EC_PUBLIC_KEY);
        assert_eq!(info.algorithm.parameters_oid(), Ok(rfc5912::SECP_256_R_1));
        assert!(info.public_key.is_none());
        let inner = EcPrivateKey::from_der(info.private_key.as_bytes()).unwrap();
        assert_eq!(inner.version, 1);
        assert_eq!(inner.curve, None);
        assert!(inner.public_key.is_some());
    }

    #[test]
    fn conversions_are_lossless() {
        let key = PrivateKey::generate().unwrap();
        let sec1 = key.to_traditional().unwrap();
        assert_eq!(sec1.form(), KeyForm::Sec1);
        let inner = EcPrivateKey::from_der(sec1.der()).unwrap();
        assert_eq!(inner.curve, Some(rfc5912::SECP_256_R_1));
        assert_eq!(sec1.to_pkcs8().unwrap(), key);
        assert_eq!(sec1.public_key_info(), key.public_key_info());
        assert!(
            sec1.to_block()
                .encode()
                .starts_with("-----BEGIN EC PRIVATE KEY-----\n")
        );
        // A comma would mean that `Debug` prints the list of key bytes.
        assert!(!format!("{key:?}").contains(','));
    }

    #[test]
    fn reads_openssl_keys() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        openssl_ok(
            path,
            &["ecparam", "-name", "prime256v1", "-genkey", "-out", "p256"],
        );
        openssl_ok(
            path,
            &["ecparam", "-name", "secp384r1", "-genkey", "-out", "p384"],
        );
        openssl_ok(
            path,
            &["ecparam", "-name", "secp521r1", "-genkey", "-out", "p521"],
        );
        openssl_ok(path, &["genrsa", "-traditional", "-out", "rsa", "2048"]);
        openssl_ok(
            path,
            &["pkcs8", "-topk8", "-nocrypt", "-in", "rsa", "-out", "rsa8"],
        );
        for (name, form, algorithm) in [
            ("p256", KeyForm::Sec1, rfc5912::ECDSA_WITH_SHA_256),
            ("p384", KeyForm::Sec1, rfc5912::ECDSA_WITH_SHA_384),
            ("rsa", KeyForm::Pkcs1, rfc5912::SHA_256_WITH_RSA_ENCRYPTION),
            ("rsa8", KeyForm::Pkcs8, rfc5912::SHA_256_WITH_RSA_ENCRYPTION),
        ] {
            let key = PrivateKey::from_pem(&read(path, name)).unwrap();
            assert_eq!(key.form(), form, "{name}");
            assert_eq!(key.signer().unwrap().algorithm, algorithm, "{name}");
            let round_tripped = key.to_pkcs8().unwrap().to_traditional().unwrap();
            assert_eq!(round_tripped, key.to_traditional().unwrap(), "{name}");
            openssl_ok(
                path,
                &[
                    "pkey", "-in", name, "-pubout", "-outform", "DER", "-out", "pub",
                ],
            );
            assert_eq!(key.public_key_info().unwrap(), read(path, "pub"), "{name}");
        }
        let p521 = PrivateKey::from_pem(&read(path, "p521")).unwrap();
        let error = p521.signer().err().unwrap().to_string();
        assert!(error.contains("P-521"), "{error}");
    }

    #[test]
    fn malformed_keys_are_rejected() {
        assert_eq!(PrivateKey::from_pem(b"nothing"), Err(KeyError::NotPem));
        for der in [&b""[..], b"\x30\x03\x02\x01\x01", &[0xff; 64]] {
            assert_eq!(PrivateKey::from_der(der), Err(KeyError::Malformed));
        }
        let mut truncated = PrivateKey::generate().unwrap().der().to_vec();
        truncated.pop();
        assert_eq!(PrivateKey::from_der(&truncated), Err(KeyError::Malformed));
    }

    #[test]
    fn openssl_decrypts_our_keys() {
        let dir = tempfile::tempdir().unwrap();
        let pkcs8 = PrivateKey::generate().unwrap();
        let pass = format!("pass:{KEK}");
        for key in [pkcs8.clone(), pkcs8.to_traditional().unwrap()] {
            let block = key_cipher::encrypt(&key, KEK.as_bytes()).unwrap();
            let label = match key.form() {
                KeyForm::Pkcs8 => ENCRYPTED_LABEL,
                _ => "EC PRIVATE KEY",
            };
            assert_eq!(block.label, label);
            assert!(key_cipher::is_encrypted(&block));
            fs::write(dir.path().join("key"), block.encode().as_bytes()).unwrap();
            let arguments = [
                "pkey", "-in", "key", "-passin", &pass, "-outform", "DER", "-out", "out",
            ];
            openssl_ok(dir.path(), &arguments);
            let decrypted = PrivateKey::from_der(&read(dir.path(), "out")).unwrap();
            assert_eq!(decrypted.public_key_info(), pkcs8.public_key_info());
            let (_, opens_with_wrong_password) =
                openssl(dir.path(), &["pkey", "-in", "key", "-passin", "pass:other"]);
            assert!(!opens_with_wrong_password);
        }
    }

    #[test]
    fn decrypts_openssl_keys() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        let plain = PrivateKey::generate().unwrap().to_traditional().unwrap();
        fs::write(path.join("plain"), plain.to_block().encode().as_bytes()).unwrap();
        let pass = format!("pass:{KEK}");
        let pkcs8 = [
            "pkcs8",
            "-topk8",
            "-v2",
            "aes-256-cbc",
            "-v2prf",
            "hmacWithSHA1",
            "-iter",
            "2048",
            "-in",
            "plain",
            "-passout",
            &pass,
            "-out",
            "pkcs8",
        ];
        openssl_ok(path, &pkcs8);
        let mut files = vec!["pkcs8".to_owned()];
        for cipher in ["aes256", "aes192", "aes128", "des3"] {
            let option = format!("-{cipher}");
            openssl_ok(
                path,
                &[
                    "ec", "-in", "plain", &option, "-passout", &pass, "-out", cipher,
                ],
            );
            files.push(cipher.to_owned());
        }
        for file in files {
            let block = pem::first(&read(path, &file)).unwrap();
            assert!(key_cipher::is_encrypted(&block), "{file}");
            let decrypted = key_cipher::decrypt(&block, Some(KEK.as_bytes())).unwrap();
            assert_eq!(
                decrypted.public_key_info(),
                plain.public_key_info(),
                "{file}"
            );
            let wrong = key_cipher::decrypt(&block, Some(b"wrong"));
            assert_eq!(wrong, Err(KeyError::WrongPassword), "{file}");
            assert_eq!(
                key_cipher::decrypt(&block, None),
                Err(KeyError::Encrypted),
                "{file}"
            );
            let empty = key_cipher::decrypt(&block, Some(b""));
            assert_eq!(empty, Err(KeyError::Encrypted), "{file}");
        }
    }

    #[test]
    fn plaintext_key_ignores_password() {
        let key = PrivateKey::generate().unwrap();
        let mut block = key.to_block();
        // The label is ignored.
        block.label = ENCRYPTED_LABEL.to_owned();
        assert!(!key_cipher::is_encrypted(&block));
        assert_eq!(key_cipher::decrypt(&block, Some(b"any")), Ok(key));
    }

    // About one in 255 wrong passwords yields valid padding in the legacy format.
    #[test]
    fn legacy_padding_false_positive_is_rejected() {
        let key = PrivateKey::generate().unwrap().to_traditional().unwrap();
        // Enough attempts for about 20 cases of valid padding.
        for _ in 0..5000 {
            let block = key_cipher::encrypt(&key, b"real").unwrap();
            let decrypted = key_cipher::decrypt(&block, Some(b"wrong"));
            assert_eq!(decrypted, Err(KeyError::WrongPassword));
        }
    }

    #[test]
    fn key_derivation_test_vectors() {
        let iv: [u8; 16] = std::array::from_fn(|at| at as u8);
        let (key, ciphertext) = key_cipher::testutil::legacy(b"swarm", KEK.as_bytes(), &iv);
        assert_eq!(
            (HEXLOWER.encode(&key), HEXLOWER.encode(&ciphertext)),
            (
                "543c280a99162e6d356f7dfea5688a5ad05a1ea86b0f73098112cb66ed2b0151".into(),
                "ca351dfedcb43edc19e069aa4a8fd2a2".into()
            )
        );
        let salt = std::array::from_fn(|at| at as u8);
        let pbes2 = key_cipher::testutil::pbes2(b"swarm", KEK.as_bytes(), &salt, &iv);
        assert_eq!(HEXLOWER.encode(&pbes2), "a2621fd21aa78f02d54d374000c8aec0");
    }

    #[test]
    fn incomplete_or_unknown_key_is_rejected() {
        let sec1 = PrivateKey::generate().unwrap().to_traditional().unwrap();
        let intact = || EcPrivateKey::from_der(sec1.der()).unwrap();
        for (row, key, expected) in [
            (
                "version",
                EcPrivateKey {
                    version: 2,
                    ..intact()
                },
                KeyError::Malformed,
            ),
            (
                "curve",
                EcPrivateKey {
                    curve: None,
                    ..intact()
                },
                KeyError::Malformed,
            ),
        ] {
            assert_eq!(
                PrivateKey::from_der(&key.to_der().unwrap()),
                Err(expected),
                "{row}"
            );
        }

        let dsa = AlgorithmIdentifierRef {
            oid: rfc5912::ID_DSA,
            parameters: None,
        };
        let inner = OctetStringRef::new(sec1.der()).unwrap();
        let der = PrivateKeyInfoRef::new(dsa, inner).to_der().unwrap();
        assert!(matches!(
            PrivateKey::from_der(&der),
            Err(KeyError::Unsupported(_))
        ));
    }

    #[test]
    fn public_part_is_derived_if_it_is_missing_or_compressed() {
        let dir = tempfile::tempdir().unwrap();
        let run = |line: &str| openssl_ok(dir.path(), &Vec::from_iter(line.split(' ')));
        for curve in ["prime256v1", "secp384r1"] {
            run(&format!("ecparam -name {curve} -genkey -out whole"));
            run("ec -in whole -no_public -out bare");
            run("ec -in whole -conv_form compressed -out compressed");
            let key = |name| PrivateKey::from_pem(&read(dir.path(), name)).unwrap();

            let expected = key("whole").public_key_info().unwrap();
            for key in [
                key("bare"),
                key("bare").to_pkcs8().unwrap(),
                key("compressed"),
            ] {
                assert_eq!(key.public_key_info().unwrap(), expected, "{curve}");
                key.validate().unwrap();
            }
        }
    }

    #[test]
    fn private_part_may_be_written_as_a_number() {
        let public_key = |scalar: &[u8]| {
            let key = EcPrivateKey {
                version: 1,
                private_key: OctetStringRef::new(scalar).unwrap(),
                curve: Some(rfc5912::SECP_256_R_1),
                public_key: None,
            };
            let key = PrivateKey::from_der(&key.to_der().unwrap()).unwrap();
            key.validate().unwrap();
            key.public_key_info().unwrap()
        };
        let scalar = [&[0, 0][..], &[7; 31]].concat();
        assert_eq!(public_key(&scalar), public_key(&scalar[1..]));
        assert_eq!(public_key(&scalar[2..]), public_key(&scalar[1..]));
    }

    #[test]
    fn key_with_a_password_is_not_called_malformed() {
        let pkcs8 = PrivateKey::generate().unwrap();
        for key in [pkcs8.to_traditional().unwrap(), pkcs8] {
            let pem = key_cipher::encrypt(&key, KEK.as_bytes()).unwrap().encode();
            assert_eq!(
                PrivateKey::from_pem(pem.as_bytes()),
                Err(KeyError::Encrypted)
            );
        }
    }

    #[test]
    fn certificate_tells_whether_its_key_can_sign() {
        use crate::identity::pki::cert::Certificate;

        let dir = tempfile::tempdir().unwrap();
        for (key, can_sign) in [
            ("ec -pkeyopt ec_paramgen_curve:P-384", true),
            ("ec -pkeyopt ec_paramgen_curve:P-521", false),
            ("rsa:2048", true),
            ("rsa:2048 -pkeyopt rsa_keygen_pubexp:3", false),
            ("rsa:2304", false),
        ] {
            let line = format!("req -x509 -nodes -subj /CN=ca -keyout key -out cert -newkey {key}");
            openssl_ok(dir.path(), &Vec::from_iter(line.split(' ')));

            let bundle = Certificate::parse_bundle(&read(dir.path(), "cert")).unwrap();
            assert_eq!(bundle[0].check_signing_key().is_ok(), can_sign, "{key}");
            let signer = PrivateKey::from_pem(&read(dir.path(), "key")).and_then(|it| it.signer());
            assert_eq!(signer.is_ok(), can_sign, "{key}");
        }
    }
}
