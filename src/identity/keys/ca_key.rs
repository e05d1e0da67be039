//! The passphrases over the key of the root CA: the key that wraps the key which signs all certificates.
//!
//! The CA key lives in the replicated cluster object, so every copy of the state holds it: each manager, each
//! backup. With a passphrase it is encrypted in there, and only a manager that knows the passphrase can sign.
//! The form is OpenSSL's traditional one, AES-256-CBC: `openssl ec` opens it. That form
//! does not tell a wrong passphrase, so the one proof that a passphrase fits is that a private key comes out.
//!
//! There are two passphrases, the current and the previous one, so that they can be changed manager by manager
//! without a moment in which nobody can sign. Each comes from an environment variable or from a file that a
//! variable names; files are read again when nothing known opens a key, and before a new leader acts.
//!
//! Guarantees: passphrases and keys are wiped from memory when dropped, and appear in no text. Whoever writes a
//! CA key into the store passes it through [`CaPassphrases::protect`] first.

use std::fmt;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwap;
use zeroize::Zeroizing;

use super::key_cipher;
use crate::identity::files::{self, FileError};
use crate::identity::pki::pem::{self, Block};
use crate::identity::pki::private_key::{EC_PARAMETERS_LABEL, KeyError, PrivateKey};

/// Holds the passphrase that is to protect the CA key.
pub const CURRENT: &str = "SWARM_ROOT_CA_PASSPHRASE";
/// Holds the passphrase that protected it before.
pub const PREVIOUS: &str = "SWARM_ROOT_CA_PASSPHRASE_PREV";
/// With this at its end, a variable names the file that holds the passphrase.
const FILE_SUFFIX: &str = "_FILE";

/// Why a stored CA key cannot be used or changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CaKeyError {
    #[error("invalid PEM-encoded private key")]
    NotPem,
    #[error(
        "the key of the root CA is encrypted, and this manager's passphrases do not open it; start it with the \
         passphrase of the other managers in {CURRENT}"
    )]
    Locked,
    #[error("the key of the root CA: {0}")]
    Key(#[from] KeyError),
}

/// Why no passphrases could be taken from the environment.
#[derive(Debug, thiserror::Error)]
pub enum PassphraseError {
    #[error("{0} and {0}{FILE_SUFFIX} are both set; use one of them")]
    Twice(&'static str),
    #[error("the file that {variable}{FILE_SUFFIX} names: {error}")]
    File {
        variable: &'static str,
        error: FileError,
    },
}

/// How a stored CA key is protected, as far as one manager's passphrases tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protection {
    /// It is in clear.
    Plain,
    /// The current passphrase opens it.
    Current,
    /// Only the previous one does.
    Previous,
    /// Neither does.
    Unknown,
}

impl Protection {
    pub fn name(self) -> &'static str {
        match self {
            Protection::Plain => "plain",
            Protection::Current => "current",
            Protection::Previous => "previous",
            Protection::Unknown => "unknown",
        }
    }
}

type Secret = Option<Zeroizing<Vec<u8>>>;

/// The two passphrases at one moment.
#[derive(Default)]
struct Pair {
    current: Secret,
    previous: Secret,
}

/// Where a passphrase comes from.
enum Source {
    /// It never changes.
    Fixed(Secret),
    File {
        variable: &'static str,
        path: PathBuf,
    },
}

impl Source {
    fn from_env(variable: &'static str) -> Result<Source, PassphraseError> {
        let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
        match (set(variable), set(&format!("{variable}{FILE_SUFFIX}"))) {
            (Some(_), Some(_)) => Err(PassphraseError::Twice(variable)),
            (None, Some(path)) => Ok(Source::File {
                variable,
                path: path.into(),
            }),
            (value, None) => {
                let value = value.map(|value| Zeroizing::new(value.into_vec()));
                Ok(Source::Fixed(value))
            }
        }
    }

    fn read(&self) -> Result<Secret, PassphraseError> {
        match self {
            Source::Fixed(secret) => Ok(secret.clone()),
            Source::File { variable, path } => {
                let read = files::read_secret(path)
                    .map_err(|error| PassphraseError::File { variable, error })?;
                Ok(Some(read).filter(|secret| !secret.is_empty()))
            }
        }
    }
}

/// The passphrases of one manager; see the module's comment.
pub struct CaPassphrases {
    current: Source,
    previous: Source,
    now: ArcSwap<Pair>,
}

impl fmt::Debug for CaPassphrases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let now = self.now.load();
        f.debug_struct("CaPassphrases")
            .field("current", &now.current.is_some())
            .field("previous", &now.previous.is_some())
            .finish()
    }
}

impl Default for CaPassphrases {
    /// None: keys stay as they are.
    fn default() -> CaPassphrases {
        CaPassphrases::new(b"", b"")
    }
}

impl CaPassphrases {
    /// Passphrases with these bytes; empty bytes mean none.
    pub fn new(current: &[u8], previous: &[u8]) -> CaPassphrases {
        let secret = |bytes: &[u8]| match bytes {
            [] => None,
            bytes => Some(Zeroizing::new(bytes.to_vec())),
        };
        let pair = Pair {
            current: secret(current),
            previous: secret(previous),
        };
        CaPassphrases {
            current: Source::Fixed(pair.current.clone()),
            previous: Source::Fixed(pair.previous.clone()),
            now: ArcSwap::from_pointee(pair),
        }
    }

    /// What [`CURRENT`] and [`PREVIOUS`] say, or the files that these with `_FILE` at their end name.
    pub fn from_env() -> Result<CaPassphrases, PassphraseError> {
        let passphrases = CaPassphrases {
            current: Source::from_env(CURRENT)?,
            previous: Source::from_env(PREVIOUS)?,
            now: ArcSwap::default(),
        };
        passphrases.reload()?;
        Ok(passphrases)
    }

    /// Reads passphrases that come from files again. What is known stays if that fails.
    pub fn reload(&self) -> Result<(), PassphraseError> {
        let pair = Pair {
            current: self.current.read()?,
            previous: self.previous.read()?,
        };
        self.now.store(Arc::new(pair));
        Ok(())
    }

    /// Whether there is a current passphrase.
    pub fn is_set(&self) -> bool {
        self.now.load().current.is_some()
    }

    /// Whether a previous one is still given.
    pub fn has_previous(&self) -> bool {
        self.now.load().previous.is_some()
    }

    /// How a stored key is protected.
    pub fn protection(&self, stored: &[u8]) -> Result<Protection, CaKeyError> {
        let found = self.now.load().find(&key_block(stored)?)?;
        Ok(found.map_or(Protection::Unknown, |(protection, _)| protection))
    }

    /// A stored key in clear, as PEM. What is not an encrypted key comes back as it is.
    pub fn open(&self, stored: &[u8]) -> Result<Zeroizing<Vec<u8>>, CaKeyError> {
        let block = key_block(stored).ok().filter(key_cipher::is_encrypted);
        let Some(block) = block else {
            return Ok(Zeroizing::new(stored.to_vec()));
        };
        let mut found = self.now.load().find(&block)?;
        if found.is_none() && self.reload().is_ok() {
            found = self.now.load().find(&block)?;
        }
        let (_, key) = found.ok_or(CaKeyError::Locked)?;
        Ok(plain_pem(&key))
    }

    /// The same for a key that is new: one in clear goes under the current passphrase if there is one, everything
    /// else stays.
    pub fn protect_new(&self, key: &[u8]) -> Result<Zeroizing<Vec<u8>>, CaKeyError> {
        let in_clear = key_block(key).is_ok_and(|block| !key_cipher::is_encrypted(&block));
        match in_clear && self.is_set() {
            true => self.protect(key),
            false => Ok(Zeroizing::new(key.to_vec())),
        }
    }

    /// A key as it is to be stored: under the current passphrase if there is one. The table of spec 02 section
    /// 16: a key that only the previous passphrase opens goes over to the current one, or into clear if
    /// there is none; a key that nothing opens is an error.
    pub fn protect(&self, key: &[u8]) -> Result<Zeroizing<Vec<u8>>, CaKeyError> {
        let now = self.now.load();
        let as_it_is = || Ok(Zeroizing::new(key.to_vec()));
        if now.current.is_none() && now.previous.is_none() {
            return as_it_is();
        }
        let found = now.find(&key_block(key)?)?;
        let (protection, opened) = found.ok_or(CaKeyError::Locked)?;
        match (protection, &now.current) {
            (Protection::Current, _) | (Protection::Plain, None) => as_it_is(),
            (_, None) => Ok(plain_pem(&opened)),
            (_, Some(passphrase)) => {
                let block = key_cipher::encrypt(&opened.to_traditional()?, passphrase)?;
                Ok(Zeroizing::new(block.encode().as_bytes().to_vec()))
            }
        }
    }
}

impl Pair {
    /// What opens a key, and the key; nothing if no passphrase does.
    fn find(&self, block: &Block) -> Result<Option<(Protection, PrivateKey)>, CaKeyError> {
        if !key_cipher::is_encrypted(block) {
            let key = PrivateKey::from_der(&block.der)?;
            return Ok(Some((Protection::Plain, key)));
        }
        let candidates = [
            (Protection::Current, &self.current),
            (Protection::Previous, &self.previous),
        ];
        for (protection, passphrase) in candidates {
            let Some(passphrase) = passphrase else {
                continue;
            };
            match key_cipher::decrypt(block, Some(passphrase)) {
                Ok(key) => return Ok(Some((protection, key))),
                Err(KeyError::WrongPassword) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }
}

fn key_block(text: &[u8]) -> Result<Block, CaKeyError> {
    pem::blocks(text)
        .find(|block| block.label != EC_PARAMETERS_LABEL)
        .ok_or(CaKeyError::NotPem)
}

fn plain_pem(key: &PrivateKey) -> Zeroizing<Vec<u8>> {
    Zeroizing::new(key.to_block().encode().as_bytes().to_vec())
}

#[cfg(test)]
mod tests {
    //! Every row of the table, and what OpenSSL thinks of the result.

    use std::fs;

    use super::*;
    use crate::identity::testutil::{openssl, openssl_ok};

    fn key() -> PrivateKey {
        PrivateKey::generate().unwrap()
    }

    fn pem_of(key: &PrivateKey) -> Vec<u8> {
        key.to_block().encode().as_bytes().to_vec()
    }

    fn both(current: &str, previous: &str) -> CaPassphrases {
        CaPassphrases::new(current.as_bytes(), previous.as_bytes())
    }

    fn public(pem: &[u8]) -> Vec<u8> {
        let key = PrivateKey::from_pem(pem).unwrap();
        key.public_key_info().unwrap()
    }

    // 02-A36 03-A27: each row of the table.
    #[test]
    fn the_table_of_passphrases() {
        let plain = pem_of(&key().to_traditional().unwrap());
        let under = |passphrase: &str| both(passphrase, "").protect(&plain).unwrap().to_vec();
        let (a, b) = (under("a"), under("b"));
        // Current and previous passphrase, stored key, and what opens the result: nothing means that it is in
        // clear, an error that it stays as it is.
        type Row<'a> = (&'a str, &'a str, &'a [u8], Result<&'a str, CaKeyError>);
        let rows: [Row; 13] = [
            ("", "", &plain, Ok("")),
            ("", "", &a, Ok("a")),
            ("", "", b"garbage", Ok("garbage")),
            ("a", "", b"garbage", Err(CaKeyError::NotPem)),
            ("", "a", b"garbage", Err(CaKeyError::NotPem)),
            ("a", "", &plain, Ok("a")),
            ("a", "b", &plain, Ok("a")),
            ("", "a", &plain, Ok("")),
            ("a", "b", &a, Ok("a")),
            ("b", "a", &a, Ok("b")),
            ("", "a", &a, Ok("")),
            ("c", "a", &b, Err(CaKeyError::Locked)),
            ("", "a", &b, Err(CaKeyError::Locked)),
        ];
        for (at, (current, previous, stored, expected)) in rows.into_iter().enumerate() {
            let result = both(current, previous).protect(stored);
            let opener = match expected {
                Ok(opener) => opener,
                Err(error) => {
                    assert_eq!(result, Err(error), "row {at}");
                    continue;
                }
            };
            let result = result.unwrap();
            let changes = match (current, previous) {
                ("", "") => false,
                _ => {
                    both(opener, "").protection(stored).unwrap()
                        != both(opener, "").protection(&result).unwrap()
                }
            };
            assert_eq!(changes, result.as_slice() != stored, "row {at}");
            if opener == "garbage" {
                continue;
            }
            let expected = match opener {
                "" => Protection::Plain,
                _ => Protection::Current,
            };
            assert_eq!(
                both(opener, "").protection(&result),
                Ok(expected),
                "row {at}"
            );
            let opened = both(opener, "").open(&result).unwrap();
            assert_eq!(public(&opened), public(&plain), "row {at}");
            let nothing_else = both("x", "y").protection(&result).unwrap();
            assert_eq!(
                nothing_else == Protection::Plain,
                opener.is_empty(),
                "row {at}"
            );
        }
    }

    #[test]
    fn openssl_reads_a_protected_key() {
        let dir = tempfile::tempdir().unwrap();
        let rsa = openssl_ok(dir.path(), &["genrsa", "-traditional", "2048"]);
        let rsa = &rsa[rsa.find("-----BEGIN").unwrap()..];
        let modern = key();
        for (plain, label) in [
            (pem_of(&modern), "EC PRIVATE KEY"),
            (pem_of(&modern.to_traditional().unwrap()), "EC PRIVATE KEY"),
            (rsa.as_bytes().to_vec(), "RSA PRIVATE KEY"),
        ] {
            let stored = both("over the key", "").protect(&plain).unwrap();
            let text = String::from_utf8(stored.to_vec()).unwrap();
            let begin =
                format!("-----BEGIN {label}-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,");
            assert!(text.starts_with(&begin), "{text}");
            fs::write(dir.path().join("stored"), &stored).unwrap();
            let read = |passphrase| {
                let arguments = [
                    "pkey", "-in", "stored", "-passin", passphrase, "-pubout", "-outform", "DER",
                    "-out", "public",
                ];
                openssl(dir.path(), &arguments).1
            };
            assert!(read("pass:over the key"));
            assert_eq!(fs::read(dir.path().join("public")).unwrap(), public(&plain));
            assert!(!read("pass:another"));
            // And what OpenSSL has encrypted opens here.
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
            let theirs = fs::read(dir.path().join("theirs")).unwrap();
            assert_eq!(
                public(&both("", "theirs").open(&theirs).unwrap()),
                public(&plain)
            );
        }
    }

    // A key whose padding also fits under a wrong passphrase. Only what parses counts, so the wrong
    // passphrase in front does not hide the right one behind it.
    #[test]
    fn padding_that_fits_by_chance_proves_nothing() {
        let plain = pem_of(&key().to_traditional().unwrap());
        let mut seen = 0;
        while seen < 3 {
            let stored = both("right", "").protect(&plain).unwrap();
            let block = pem::first(&stored).unwrap();
            if !key_cipher::known::legacy_unpads(&block, b"wrong") {
                continue;
            }
            seen += 1;
            let passphrases = both("wrong", "right");
            assert_eq!(passphrases.protection(&stored), Ok(Protection::Previous));
            assert_eq!(public(&passphrases.open(&stored).unwrap()), public(&plain));
            let moved = passphrases.protect(&stored).unwrap();
            assert_eq!(
                both("wrong", "").protection(&moved),
                Ok(Protection::Current)
            );
            assert_eq!(both("wrong", "").protect(&stored), Err(CaKeyError::Locked));
        }
    }

    #[test]
    fn passphrases_out_of_files_follow_them() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("passphrase");
        let plain = pem_of(&key());
        fs::write(&path, "one\n").unwrap();
        let passphrases = CaPassphrases {
            current: Source::File {
                variable: CURRENT,
                path: path.clone(),
            },
            previous: Source::Fixed(None),
            now: ArcSwap::default(),
        };
        passphrases.reload().unwrap();
        let stored = passphrases.protect(&plain).unwrap();
        assert_eq!(both("one", "").protection(&stored), Ok(Protection::Current));

        fs::write(&path, "two").unwrap();
        let other = both("two", "").protect(&plain).unwrap();
        assert_eq!(public(&passphrases.open(&other).unwrap()), public(&plain));
        fs::remove_file(&path).unwrap();
        let error = passphrases.reload().unwrap_err().to_string();
        assert!(error.contains("SWARM_ROOT_CA_PASSPHRASE_FILE"), "{error}");
        assert!(passphrases.is_set(), "what was known stays");
    }

    #[test]
    fn nothing_is_printed() {
        let passphrases = both("needle", "noodle");
        let text = format!("{passphrases:?} {:?}", passphrases.open(b"needle"));
        assert!(
            !text.contains("needle") && !text.contains("noodle"),
            "{text}"
        );
    }
}
