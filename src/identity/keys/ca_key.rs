//! Passphrase encryption of the root CA key. The passphrase is its key encryption key (KEK).
//!
//! The CA key is in the replicated cluster object, so every manager and backup has a copy. With a
//! passphrase it is stored encrypted, and only managers that know the passphrase can sign. The
//! format is OpenSSL's traditional AES-256-CBC PEM. It is unauthenticated, so a passphrase counts
//! as correct only if the plaintext parses as a private key.
//!
//! A manager has a current and a previous passphrase, which allows a rolling change without
//! interrupting signing. Each comes from an environment variable or a file. Files are reread when
//! [`CaPassphrases::open`] fails, and whenever the leader starts its services. The status always
//! describes the files, because the operator uses it to decide when to delete the old passphrase.
//!
//! Passphrases and keys are zeroized on drop and never printed. Every CA key must pass through
//! [`CaPassphrases::protect`] or `protect_new` before it is stored.

use std::fmt;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwap;
use zeroize::Zeroizing;

use super::key_cipher;
use crate::identity::files::{self, FileError};
use crate::identity::pki::pem::Block;
use crate::identity::pki::private_key::{self, KeyError, PrivateKey};
use crate::storage::external::text::Spellings;

const CURRENT_VAR: &str = "SWARM_ROOT_CA_PASSPHRASE";
const PREVIOUS_VAR: &str = "SWARM_ROOT_CA_PASSPHRASE_PREV";
/// Suffix of the variables that name a passphrase file instead.
const FILE_SUFFIX: &str = "_FILE";

/// An error decrypting or re-encrypting the CA key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CaKeyError {
    #[error("invalid PEM-encoded private key")]
    NotPem,
    #[error(
        "cannot decrypt the root CA key with this manager's passphrases; set {CURRENT_VAR} or \
         {CURRENT_VAR}{FILE_SUFFIX} to the cluster's root CA passphrase (its KEK)"
    )]
    Locked,
    #[error("invalid root CA key: {0}")]
    Key(#[from] KeyError),
}

/// An error reading the passphrases.
#[derive(Debug, thiserror::Error)]
pub enum PassphraseError {
    #[error("{0} and {0}{FILE_SUFFIX} are both set; use one of them")]
    BothSet(&'static str),
    #[error("invalid {variable}{FILE_SUFFIX}: {error}")]
    File {
        variable: &'static str,
        error: FileError,
    },
}

/// The encryption state of a stored CA key, relative to this manager's passphrases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Protection {
    /// Not encrypted.
    Plain,
    /// Encrypted with the current passphrase.
    Current,
    /// Encrypted with the previous passphrase, or by a version before 0.10 with the raw bytes of an
    /// untidy file.
    Previous,
    /// Encrypted with a passphrase that this manager does not have.
    Unknown,
}

impl Protection {
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The passphrases as they were last read. An empty one is unset.
#[derive(Default)]
struct LoadedPassphrases {
    current: Spellings,
    previous: Spellings,
}

/// The origin of a passphrase.
enum Source {
    Fixed(Spellings),
    File {
        /// The environment variable, without [`FILE_SUFFIX`], for error messages.
        variable: &'static str,
        path: PathBuf,
    },
}

impl Source {
    fn from_env(variable: &'static str) -> Result<Source, PassphraseError> {
        let non_empty_var = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
        let path = non_empty_var(&format!("{variable}{FILE_SUFFIX}"));
        match (non_empty_var(variable), path) {
            (Some(_), Some(_)) => Err(PassphraseError::BothSet(variable)),
            (None, Some(path)) => Ok(Source::File {
                variable,
                path: path.into(),
            }),
            (value, None) => {
                let value = Zeroizing::new(value.unwrap_or_default().into_vec());
                Ok(Source::Fixed(Spellings::of_variable(&value)))
            }
        }
    }

    fn read(&self) -> Result<Spellings, PassphraseError> {
        match self {
            Source::Fixed(secret) => Ok(secret.clone()),
            Source::File { variable, path } => {
                let secret = files::read_secret(path)
                    .map_err(|error| PassphraseError::File { variable, error })?;
                Ok(Spellings::new(&secret))
            }
        }
    }
}

/// The current and previous CA key passphrases of a manager.
pub struct CaPassphrases {
    current: Source,
    previous: Source,
    loaded: ArcSwap<LoadedPassphrases>,
}

impl fmt::Debug for CaPassphrases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CaPassphrases")
            .field("current", &self.has_current())
            .field("previous", &self.has_previous())
            .finish()
    }
}

impl Default for CaPassphrases {
    /// Sets neither passphrase, so keys are stored as they are.
    fn default() -> CaPassphrases {
        CaPassphrases::new(b"", b"")
    }
}

impl CaPassphrases {
    /// Creates fixed passphrases. An empty slice means unset.
    pub fn new(current: &[u8], previous: &[u8]) -> CaPassphrases {
        CaPassphrases::fixed(LoadedPassphrases {
            current: Spellings::new(current),
            previous: Spellings::new(previous),
        })
    }

    fn fixed(loaded: LoadedPassphrases) -> CaPassphrases {
        CaPassphrases {
            current: Source::Fixed(loaded.current.clone()),
            previous: Source::Fixed(loaded.previous.clone()),
            loaded: ArcSwap::from_pointee(loaded),
        }
    }

    /// Reads [`CURRENT_VAR`] and [`PREVIOUS_VAR`], or the files named by their `_FILE` variants.
    pub fn from_env() -> Result<CaPassphrases, PassphraseError> {
        let passphrases = CaPassphrases {
            current: Source::from_env(CURRENT_VAR)?,
            previous: Source::from_env(PREVIOUS_VAR)?,
            loaded: ArcSwap::default(),
        };
        passphrases.reload()?;
        Ok(passphrases)
    }

    /// Rereads the passphrase files. On error, keeps the old values.
    pub(crate) fn reload(&self) -> Result<(), PassphraseError> {
        self.loaded.store(Arc::new(self.read()?));
        Ok(())
    }

    /// Like [`CaPassphrases::reload`], but keeps the old values if only they open the key `stored`.
    pub(crate) fn reload_for(&self, stored: &[u8]) -> Result<(), PassphraseError> {
        let files = self.read()?;
        if files.opener(stored).is_some() || self.loaded.load().opener(stored).is_none() {
            self.loaded.store(Arc::new(files));
        }
        Ok(())
    }

    /// Like [`CaPassphrases::reload_for`], before a rotation that the operator has asked for. If the
    /// passphrase of the key `stored` was discarded too early and the files have a new one, the copy
    /// in memory serves as the previous passphrase.
    pub(crate) fn reload_to_rotate(&self, stored: &[u8]) -> Result<(), PassphraseError> {
        let mut files = self.read()?;
        if files.opener(stored).is_none()
            && let Some(cached) = self.loaded.load().opener(stored)
        {
            if files.current.tidy.is_empty() {
                return Ok(());
            }
            files.previous = cached.clone();
        }
        self.loaded.store(Arc::new(files));
        Ok(())
    }

    /// Returns the passphrases that the next start would read, or none if a file is unreadable.
    /// Those in memory stay, because they may be the last that open the key. Blocks.
    pub(crate) fn at_next_start(&self) -> CaPassphrases {
        CaPassphrases::fixed(self.read().unwrap_or_default())
    }

    fn read(&self) -> Result<LoadedPassphrases, PassphraseError> {
        Ok(LoadedPassphrases {
            current: self.current.read()?,
            previous: self.previous.read()?,
        })
    }

    /// Returns true if the current passphrase comes from a file, even an empty one.
    pub(crate) fn has_file(&self) -> bool {
        matches!(self.current, Source::File { .. })
    }

    pub(crate) fn has_current(&self) -> bool {
        !self.loaded.load().current.tidy.is_empty()
    }

    pub(crate) fn has_previous(&self) -> bool {
        !self.loaded.load().previous.tidy.is_empty()
    }

    /// Returns whether either passphrase is set.
    pub(crate) fn is_set(&self) -> bool {
        self.has_current() || self.has_previous()
    }

    /// Returns the encryption state of a stored key.
    pub fn protection(&self, stored: &[u8]) -> Result<Protection, CaKeyError> {
        let decrypted = self.loaded.load().decrypt(&key_block(stored)?)?;
        Ok(decrypted.map_or(Protection::Unknown, |(protection, _)| protection))
    }

    /// Decrypts a stored key to PEM. Anything but an encrypted key is returned unchanged.
    pub fn open(&self, stored: &[u8]) -> Result<Zeroizing<Vec<u8>>, CaKeyError> {
        let block = key_block(stored).ok().filter(key_cipher::is_encrypted);
        let Some(block) = block else {
            return Ok(Zeroizing::new(stored.to_vec()));
        };

        // If no passphrase fits, the operator may have updated a passphrase file since it was read.
        let mut decrypted = self.loaded.load().decrypt(&block)?;
        if decrypted.is_none() && self.reload().is_ok() {
            decrypted = self.loaded.load().decrypt(&block)?;
        }
        let (_, key) = decrypted.ok_or(CaKeyError::Locked)?;
        Ok(plain_pem(&key))
    }

    /// Encrypts a new plaintext key with the current passphrase. Returns `key` unchanged if it is
    /// not a plaintext key, or if no current passphrase is set.
    pub(crate) fn protect_new(&self, key: &[u8]) -> Result<Zeroizing<Vec<u8>>, CaKeyError> {
        let is_plaintext = key_block(key).is_ok_and(|block| !key_cipher::is_encrypted(&block));
        if is_plaintext && self.has_current() {
            self.protect(key)
        } else {
            Ok(Zeroizing::new(key.to_vec()))
        }
    }

    /// Re-encrypts a key with the current passphrase, or decrypts it if only the previous
    /// passphrase is set. Fails if neither passphrase opens the key. With no passphrases at all,
    /// returns the key unchanged.
    pub fn protect(&self, key: &[u8]) -> Result<Zeroizing<Vec<u8>>, CaKeyError> {
        let loaded = self.loaded.load();
        let unchanged = || Ok(Zeroizing::new(key.to_vec()));
        if loaded.current.tidy.is_empty() && loaded.previous.tidy.is_empty() {
            return unchanged();
        }

        let decrypted = loaded.decrypt(&key_block(key)?)?;
        let (protection, private_key) = decrypted.ok_or(CaKeyError::Locked)?;
        match (protection, loaded.current.tidy.as_slice()) {
            (Protection::Current, _) | (Protection::Plain, []) => unchanged(),
            (_, []) => Ok(plain_pem(&private_key)),
            (_, passphrase) => {
                let block = key_cipher::encrypt(&private_key.to_traditional()?, passphrase)?;
                Ok(Zeroizing::new(block.encode().as_bytes().to_vec()))
            }
        }
    }
}

impl LoadedPassphrases {
    /// Returns the passphrase that opens the key `stored`, if that is encrypted.
    fn opener(&self, stored: &[u8]) -> Option<&Spellings> {
        let block = key_block(stored).ok().filter(key_cipher::is_encrypted)?;
        let opens = |bytes: &[u8]| key_cipher::decrypt(&block, Some(bytes)).is_ok();
        [&self.current, &self.previous]
            .into_iter()
            .find(|spellings| spellings.all().any(opens))
    }

    /// Returns the key and how it was encrypted, or `None` if neither passphrase decrypts it.
    fn decrypt(&self, block: &Block) -> Result<Option<(Protection, PrivateKey)>, CaKeyError> {
        if !key_cipher::is_encrypted(block) {
            let key = PrivateKey::from_der(&block.der)?;
            return Ok(Some((Protection::Plain, key)));
        }

        for passphrase in self.current.all().chain(self.previous.all()) {
            match key_cipher::decrypt(block, Some(passphrase)) {
                Ok(key) if passphrase == self.current.tidy.as_slice() => {
                    return Ok(Some((Protection::Current, key)));
                }
                Ok(key) => return Ok(Some((Protection::Previous, key))),
                Err(KeyError::WrongPassword) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }
}

fn key_block(text: &[u8]) -> Result<Block, CaKeyError> {
    private_key::find_key_block(text).ok_or(CaKeyError::NotPem)
}

fn plain_pem(key: &PrivateKey) -> Zeroizing<Vec<u8>> {
    Zeroizing::new(key.to_block().encode().as_bytes().to_vec())
}

/// Returns whether a stored CA key is encrypted.
pub(crate) fn is_encrypted(stored: &[u8]) -> bool {
    key_block(stored).is_ok_and(|block| key_cipher::is_encrypted(&block))
}

#[cfg(test)]
mod tests {

    use std::fs;

    use super::*;
    use crate::identity::pki::pem;
    use crate::identity::testutil::{openssl, openssl_ok};
    use crate::testutil::child::rerun_test;

    fn key() -> PrivateKey {
        PrivateKey::generate().unwrap()
    }

    fn pem_of(key: &PrivateKey) -> Vec<u8> {
        key.to_block().encode().as_bytes().to_vec()
    }

    fn with_passphrases(current: &str, previous: &str) -> CaPassphrases {
        CaPassphrases::new(current.as_bytes(), previous.as_bytes())
    }

    fn public_key_of(pem: &[u8]) -> Vec<u8> {
        let key = PrivateKey::from_pem(pem).unwrap();
        key.public_key_info().unwrap()
    }

    #[test]
    fn protect_rejects_a_malformed_key_only_if_a_passphrase_is_set() {
        let malformed: &[u8] = b"garbage";
        let unchanged = with_passphrases("", "").protect(malformed).unwrap();
        assert_eq!(unchanged.as_slice(), malformed);

        for (current, previous) in [("a", ""), ("", "a")] {
            let result = with_passphrases(current, previous).protect(malformed);
            assert_eq!(result, Err(CaKeyError::NotPem), "{current:?}, {previous:?}");
        }
    }

    /// `protect` encrypts the stored CA key with the current passphrase. The previous passphrase
    /// only opens a key, so setting it alone removes the encryption. With neither, the key is left
    /// as it is.
    #[test]
    fn protect_handles_every_passphrase_combination() {
        // The same key in three forms: plain, and encrypted with the passphrases "a" and "b".
        // `with_passphrases` takes the current passphrase and the previous one. An empty one is
        // unset.
        let plain = pem_of(&key().to_traditional().unwrap());
        let encrypted_with = |passphrase: &str| {
            with_passphrases(passphrase, "")
                .protect(&plain)
                .unwrap()
                .to_vec()
        };
        let (a, b) = (encrypted_with("a"), encrypted_with("b"));

        // Columns: name, current passphrase, previous passphrase, stored key, and the passphrase
        // that encrypts the result.
        type Outcome<'a> = Result<&'a str, CaKeyError>;
        type Row<'a> = (&'a str, &'a str, &'a str, &'a [u8], Outcome<'a>);
        const UNSET: &str = "";
        let locked = || Err(CaKeyError::Locked);
        let rows: [Row; 10] = [
            ("no passphrases, plain key", UNSET, UNSET, &plain, Ok(UNSET)),
            ("no passphrases, encrypted key", UNSET, UNSET, &a, Ok("a")),
            ("encrypt", "a", UNSET, &plain, Ok("a")),
            ("encrypt during a rotation", "a", "b", &plain, Ok("a")),
            ("already decrypted", UNSET, "a", &plain, Ok(UNSET)),
            ("already rotated", "a", "b", &a, Ok("a")),
            ("rotate", "b", "a", &a, Ok("b")),
            ("decrypt", UNSET, "a", &a, Ok(UNSET)),
            ("rotate with wrong passphrases", "c", "a", &b, locked()),
            ("decrypt with a wrong passphrase", UNSET, "a", &b, locked()),
        ];

        for (row, current, previous, stored, expected) in rows {
            // A key that neither passphrase opens is an error, and there is no result to check.
            let result = with_passphrases(current, previous).protect(stored);
            let result_passphrase = match expected {
                Ok(result_passphrase) => result_passphrase,
                Err(error) => {
                    assert_eq!(result, Err(error), "{row}");
                    continue;
                }
            };
            let result = result.unwrap();
            let reader = with_passphrases(result_passphrase, UNSET);

            // The stored bytes change exactly if their protection does, that is, whether and with
            // which passphrase they are encrypted. With neither passphrase set, nothing may change.
            let protection_changed = match (current, previous) {
                (UNSET, UNSET) => false,
                _ => reader.protection(stored).unwrap() != reader.protection(&result).unwrap(),
            };
            assert_eq!(protection_changed, result.as_slice() != stored, "{row}");

            // The expected passphrase opens the result, which is still the same key.
            let expected = match result_passphrase {
                UNSET => Protection::Plain,
                _ => Protection::Current,
            };
            assert_eq!(reader.protection(&result), Ok(expected), "{row}");
            let opened = reader.open(&result).unwrap();
            assert_eq!(public_key_of(&opened), public_key_of(&plain), "{row}");

            // Other passphrases can read it only if it is not encrypted.
            let with_wrong_passphrases = with_passphrases("x", "y").protection(&result).unwrap();
            assert_eq!(
                with_wrong_passphrases == Protection::Plain,
                result_passphrase.is_empty(),
                "{row}"
            );
        }
    }

    #[test]
    fn protected_key_interoperates_with_openssl() {
        let dir = tempfile::tempdir().unwrap();
        let rsa = openssl_ok(dir.path(), &["genrsa", "-traditional", "2048"]);
        let rsa = &rsa[rsa.find("-----BEGIN").unwrap()..];
        let pkcs8 = key();
        for (plain, label) in [
            (pem_of(&pkcs8), "EC PRIVATE KEY"),
            (pem_of(&pkcs8.to_traditional().unwrap()), "EC PRIVATE KEY"),
            (rsa.as_bytes().to_vec(), "RSA PRIVATE KEY"),
        ] {
            let stored = with_passphrases("correct horse", "")
                .protect(&plain)
                .unwrap();
            let text = String::from_utf8(stored.to_vec()).unwrap();
            let begin =
                format!("-----BEGIN {label}-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,");
            assert!(text.starts_with(&begin), "{text}");
            fs::write(dir.path().join("stored"), &stored).unwrap();
            let openssl_decrypts = |passphrase| {
                let arguments = [
                    "pkey", "-in", "stored", "-passin", passphrase, "-pubout", "-outform", "DER",
                    "-out", "public",
                ];
                let (_, succeeded) = openssl(dir.path(), &arguments);
                succeeded
            };
            assert!(openssl_decrypts("pass:correct horse"));
            assert_eq!(
                fs::read(dir.path().join("public")).unwrap(),
                public_key_of(&plain)
            );
            assert!(!openssl_decrypts("pass:another"));
            // We can decrypt a key that OpenSSL encrypted.
            fs::write(dir.path().join("plain"), &plain).unwrap();
            let arguments = [
                "pkey",
                "-in",
                "plain",
                "-traditional",
                "-aes256",
                "-passout",
                "pass:theirs",
                "-out",
                "theirs",
            ];
            openssl_ok(dir.path(), &arguments);
            let openssl_key = fs::read(dir.path().join("theirs")).unwrap();
            assert_eq!(
                public_key_of(&with_passphrases("", "theirs").open(&openssl_key).unwrap()),
                public_key_of(&plain)
            );
        }
    }

    // A wrong current passphrase that happens to yield valid padding must not hide the correct
    // previous one.
    #[test]
    fn accidentally_valid_padding_is_not_accepted() {
        let plain = pem_of(&key().to_traditional().unwrap());
        let mut false_positives = 0;
        // Encrypt until the wrong passphrase yields valid padding, about once in 255 attempts.
        while false_positives < 3 {
            let stored = with_passphrases("right", "").protect(&plain).unwrap();
            let block = pem::first(&stored).unwrap();
            if !key_cipher::testutil::has_valid_legacy_padding(&block, b"wrong") {
                continue;
            }
            false_positives += 1;
            let passphrases = with_passphrases("wrong", "right");
            assert_eq!(passphrases.protection(&stored), Ok(Protection::Previous));
            assert_eq!(
                public_key_of(&passphrases.open(&stored).unwrap()),
                public_key_of(&plain)
            );
            let reencrypted = passphrases.protect(&stored).unwrap();
            assert_eq!(
                with_passphrases("wrong", "").protection(&reencrypted),
                Ok(Protection::Current)
            );
            assert_eq!(
                with_passphrases("wrong", "").protect(&stored),
                Err(CaKeyError::Locked)
            );
        }
    }

    #[test]
    fn passphrase_files_are_reloaded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("passphrase");
        let plain = pem_of(&key());
        fs::write(&path, "one\n").unwrap();
        let passphrases = CaPassphrases {
            current: Source::File {
                variable: CURRENT_VAR,
                path: path.clone(),
            },
            previous: Source::Fixed(Spellings::default()),
            loaded: ArcSwap::default(),
        };
        passphrases.reload().unwrap();
        let stored = passphrases.protect(&plain).unwrap();
        assert_eq!(
            with_passphrases("one", "").protection(&stored),
            Ok(Protection::Current)
        );

        fs::write(&path, "two").unwrap();
        let other = with_passphrases("two", "").protect(&plain).unwrap();
        assert_eq!(
            public_key_of(&passphrases.open(&other).unwrap()),
            public_key_of(&plain)
        );
        fs::remove_file(&path).unwrap();
        let error = passphrases.reload().unwrap_err().to_string();
        assert!(error.contains("SWARM_ROOT_CA_PASSPHRASE_FILE"), "{error}");
        assert!(
            passphrases.has_current(),
            "a failed reload keeps the old value"
        );
    }

    #[test]
    fn debug_output_hides_secrets() {
        let passphrases = with_passphrases("needle", "noodle");
        let text = format!("{passphrases:?} {:?}", passphrases.open(b"needle"));
        assert!(
            !text.contains("needle") && !text.contains("noodle"),
            "{text}"
        );
    }

    #[test]
    fn protect_new_encrypts_only_a_plaintext_key() {
        let plain = pem_of(&key());
        let passphrases = with_passphrases("new", "old");
        let stored = passphrases.protect_new(&plain).unwrap();
        assert_eq!(passphrases.protection(&stored), Ok(Protection::Current));
        assert!(is_encrypted(&stored) && !is_encrypted(&plain));

        let encrypted = with_passphrases("old", "").protect(&plain).unwrap();
        for (row, current, key) in [
            ("no current passphrase", "", plain.as_slice()),
            ("encrypted", "new", encrypted.as_slice()),
            ("no key", "new", b"".as_slice()),
        ] {
            let stored = with_passphrases(current, "old").protect_new(key).unwrap();
            assert_eq!(stored.as_slice(), key, "{row}");
        }
    }

    #[test]
    fn damaged_key_is_not_blamed_on_the_passphrase() {
        let stored = with_passphrases("right", "")
            .protect(&pem_of(&key()))
            .unwrap();
        assert_eq!(
            with_passphrases("wrong", "").open(&stored),
            Err(CaKeyError::Locked)
        );

        let damaged = String::from_utf8_lossy(&stored).replace("-CBC,", "-CBC ");
        let opened = with_passphrases("right", "").open(damaged.as_bytes());
        assert_eq!(opened, Err(CaKeyError::Key(KeyError::Malformed)));
    }

    #[test]
    fn passphrase_comes_from_either_a_variable_or_a_file() {
        // Changing the environment would affect the other tests, so a child process reads it.
        if std::env::var_os("TEST_BOTH").is_none() {
            let dir = tempfile::tempdir().unwrap();
            let (file, blank) = (dir.path().join("file"), dir.path().join("blank"));
            fs::write(&file, "in file\r\n").unwrap();
            fs::write(&blank, "\n").unwrap();

            let mut child = rerun_test();
            child.envs([
                ("TEST_BOTH", "x"),
                (CURRENT_VAR, "in variable"),
                (PREVIOUS_VAR, ""),
            ]);
            child
                .env("TEST_BOTH_FILE", &file)
                .env("TEST_BLANK_FILE", &blank);
            child.env(format!("{PREVIOUS_VAR}{FILE_SUFFIX}"), &file);
            let output = child.output().unwrap();
            assert!(output.status.success(), "{output:?}");
            return;
        }

        let loaded = CaPassphrases::from_env().unwrap().loaded.load_full();
        assert_eq!(*loaded.current.tidy, b"in variable");
        assert_eq!(*loaded.previous.tidy, b"in file");

        let blank = Source::from_env("TEST_BLANK").unwrap().read().unwrap();
        assert_eq!(blank.all().count(), 0);
        assert!(matches!(
            Source::from_env("TEST_BOTH"),
            Err(PassphraseError::BothSet(_))
        ));
    }

    #[test]
    fn key_under_the_raw_bytes_of_an_untidy_file_opens_and_moves_to_its_text() {
        let key = key().to_traditional().unwrap();
        let block = key_cipher::encrypt(&key, "\u{feff}kek ".as_bytes()).unwrap();
        let stored = block.encode().as_bytes().to_vec();

        for (current, previous) in [("\u{feff}kek \n", ""), ("kek", "\u{feff}kek \n")] {
            let passphrases = with_passphrases(current, previous);
            assert_eq!(*passphrases.open(&stored).unwrap(), pem_of(&key));

            let moved = passphrases.protect(&stored).unwrap();
            let protection = with_passphrases("kek", "").protection(&moved);
            assert_eq!(protection, Ok(Protection::Current));
        }
    }
}
