//! The worker's data key, which seals (encrypts and authenticates) everything that the agent stores
//! about tasks.
//!
//! The key is stored as JSON in `worker/key` (mode 0600). It is in plaintext (wrapping `none`), or
//! encrypted with the node's key encryption key, or KEK (wrapping `kek`). The KEK is the autolock
//! unlock key. While the KEK changes, the file holds one copy for the old KEK and one for the new,
//! so after a crash the KEK that opens the node's TLS key also opens this file. An unreadable file
//! is never overwritten.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use data_encoding::BASE64;
use ring::hmac;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize as _, Zeroizing};

use crate::identity::files::FileError;
use crate::identity::keys::dek;
use crate::identity::keys::key_file::{Kek, KekListener};
use crate::storage::crypto::seal::{Dek, DekRing, SealError, Sealer};
use crate::storage::dir::files;

/// Version of the file format.
const VERSION: u32 = 1;
const WRAPPING_NONE: &str = "none";
const WRAPPING_KEK: &str = "kek";

/// An error loading or creating the worker key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("cannot {action} the worker key {}: {error}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    #[error(
        "invalid worker key {}: {reason}; move its directory aside to discard this node's task \
         records", path.display()
    )]
    Invalid { path: PathBuf, reason: String },
    #[error("worker key: {0}")]
    Seal(#[from] SealError),
    #[error(
        "worker key {} uses a different unlock key than the node key, so it was probably \
         copied from another node; move its directory aside to discard this node's task \
         records", .0.display()
    )]
    Locked(PathBuf),
}

/// The contents of the key file.
#[derive(Serialize, Deserialize)]
struct KeyRecord {
    version: u32,
    #[serde(flatten)]
    first: WrappedKey,
    /// The same key wrapped for other KEKs. Empty except while the KEK changes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    more: Vec<WrappedKey>,
}

#[derive(Serialize, Deserialize)]
struct WrappedKey {
    /// [`WRAPPING_NONE`] or [`WRAPPING_KEK`].
    wrapping: String,
    /// The key in base64.
    key: String,
}

impl Drop for WrappedKey {
    fn drop(&mut self) {
        self.key.zeroize();
    }
}

/// The agent's data encryption key.
#[derive(Debug, Clone)]
pub struct WorkerKey(Dek);

impl WorkerKey {
    /// Loads the key, or creates it if the file is missing. Leaves it wrapped with `kek` only.
    pub(crate) fn open_or_create(path: &Path, kek: &Kek) -> Result<WorkerKey, KeyError> {
        let content = files::if_exists(std::fs::read(path).map(Zeroizing::new));
        let Some(bytes) = content.map_err(|error| io_error("read", path, error))? else {
            let key = WorkerKey(Dek::generate()?);
            key.write(path, &[kek])?;
            return Ok(key);
        };
        let record = parse(path, &bytes)?;
        let key = WorkerKey(record.open(path, kek)?);
        let is_wrapped = record.first.wrapping == WRAPPING_KEK;
        if !record.more.is_empty() || is_wrapped != kek.key().is_some() {
            // Finish an interrupted change of the unlock key.
            key.write(path, &[kek])?;
        }
        Ok(key)
    }

    /// Checks that `kek` opens the key at `path`, without writing.
    pub fn verify(path: &Path, kek: &Kek) -> Result<(), KeyError> {
        let bytes =
            Zeroizing::new(std::fs::read(path).map_err(|error| io_error("read", path, error))?);
        parse(path, &bytes)?.open(path, kek).map(drop)
    }

    /// Returns a [`KekListener`] that rewraps the key at `path` when the node's KEK changes.
    pub fn kek_listener(&self, path: &Path) -> Arc<dyn KekListener> {
        Arc::new(Rewrapper {
            path: path.to_owned(),
            key: self.clone(),
        })
    }

    /// Replaces the file with one that holds a copy of the key for each KEK.
    fn write(&self, path: &Path, keks: &[&Kek]) -> Result<(), KeyError> {
        KeyRecord::encode(&self.0, keks)
            .and_then(|text| files::replace(path, &text, 0o600))
            .map_err(|error| io_error("write", path, error))
    }

    /// Returns a sealer for the rows of the task database.
    pub(crate) fn row_sealer(&self, salt: &[u8]) -> Result<Sealer, SealError> {
        Sealer::new(DekRing::single(self.0.clone()), salt, "worker rows")
    }

    /// Derives the key of one task's output log. That key opens nothing else, so it is safe to give
    /// to the task's supervisor process.
    pub(crate) fn log_key(&self, task_id: &str) -> Result<Dek, SealError> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.0.expose());
        let mut context = hmac::Context::with_key(&key);
        context.update(b"task log\0");
        context.update(task_id.as_bytes());
        Dek::from_bytes(context.sign().as_ref())
    }
}

/// The listener that rewrites the key file when the KEK changes.
struct Rewrapper {
    path: PathBuf,
    key: WorkerKey,
}

impl KekListener for Rewrapper {
    fn wrap_for(&self, keks: &[&Kek]) -> Result<(), FileError> {
        self.key.write(&self.path, keks).map_err(|error| FileError {
            action: "rewrap",
            path: self.path.clone(),
            source: io::Error::other(error),
        })
    }
}

impl KeyRecord {
    fn encode(key: &Dek, keks: &[&Kek]) -> io::Result<Zeroizing<Vec<u8>>> {
        let copies = keks.iter().map(|kek| WrappedKey::wrap(key, kek));
        let mut more = copies.collect::<io::Result<Vec<_>>>()?;
        let record = KeyRecord {
            version: VERSION,
            first: more.pop().ok_or_else(|| io::Error::other("no KEK given"))?,
            more,
        };
        Ok(Zeroizing::new(serde_json::to_vec(&record)?))
    }

    /// Unwraps any copy of the key that `kek` opens. `path` is for the error message.
    fn open(&self, path: &Path, kek: &Kek) -> Result<Dek, KeyError> {
        let mut copies = self.more.iter().chain([&self.first]);
        let key = copies.find_map(|copy| copy.open(kek));
        key.ok_or_else(|| KeyError::Locked(path.to_owned()))
    }
}

impl WrappedKey {
    fn wrap(key: &Dek, kek: &Kek) -> io::Result<WrappedKey> {
        let (wrapping, wrapped) = match kek.key() {
            None => (WRAPPING_NONE, Zeroizing::new(key.expose().to_vec())),
            Some(kek) => {
                let sealed = dek::seal(key.expose(), Some(kek)).map_err(io::Error::other)?;
                (WRAPPING_KEK, Zeroizing::new(sealed))
            }
        };
        Ok(WrappedKey {
            wrapping: wrapping.to_owned(),
            key: BASE64.encode(&wrapped),
        })
    }

    /// Unwraps the key, if it is in plaintext or sealed with `kek`.
    fn open(&self, kek: &Kek) -> Option<Dek> {
        let wrapped = Zeroizing::new(BASE64.decode(self.key.as_bytes()).ok()?);
        let opened = match self.wrapping.as_str() {
            WRAPPING_NONE => wrapped,
            WRAPPING_KEK => dek::open(&wrapped, Some(kek.key()?)).ok()?,
            _ => return None,
        };
        Dek::from_bytes(&opened).ok()
    }
}

/// Parses the file and checks that its version and wrapping are supported.
fn parse(path: &Path, bytes: &[u8]) -> Result<KeyRecord, KeyError> {
    let invalid = |reason: String| KeyError::Invalid {
        path: path.to_owned(),
        reason,
    };
    let record: KeyRecord =
        serde_json::from_slice(bytes).map_err(|error| invalid(error.to_string()))?;
    let is_supported = [WRAPPING_NONE, WRAPPING_KEK].contains(&record.first.wrapping.as_str());
    if record.version != VERSION || !is_supported {
        return Err(invalid(format!(
            "version {} with wrapping {:?} requires a newer release",
            record.version, record.first.wrapping
        )));
    }
    if record.first.wrapping == WRAPPING_NONE {
        let key = BASE64
            .decode(record.first.key.as_bytes())
            .map(Zeroizing::new);
        Dek::from_bytes(&key.map_err(|error| invalid(error.to_string()))?)?;
    }
    Ok(record)
}

fn io_error(action: &'static str, path: &Path, error: io::Error) -> KeyError {
    KeyError::Io {
        action,
        path: path.to_owned(),
        error,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn key_is_created_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let no_kek = Kek::default();
        let created = WorkerKey::open_or_create(&path, &no_kek).unwrap();
        let reopened = WorkerKey::open_or_create(&path, &no_kek).unwrap();
        assert_eq!(created.0.expose(), reopened.0.expose());
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_ne!(
            created.log_key("a").unwrap().expose(),
            created.log_key("b").unwrap().expose()
        );
    }

    #[test]
    fn invalid_file_is_rejected_and_preserved() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        // Not JSON, not sealed with this KEK, an unknown wrapping, and a key that is too short.
        for content in [
            "",
            r#"{"version":1,"wrapping":"kek","key":"AAAA"}"#,
            r#"{"version":1,"wrapping":"other","key":"AAAA"}"#,
            r#"{"version":1,"wrapping":"none","key":"AAAA"}"#,
        ] {
            std::fs::write(&path, content).unwrap();
            let opened = WorkerKey::open_or_create(&path, &Kek::new(b"kek", 1));
            assert!(opened.is_err(), "{content}");
            assert_eq!(std::fs::read_to_string(&path).unwrap(), content);
        }
    }

    #[test]
    fn both_keks_open_file_during_rewrap() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let (no_kek, old, new) = (Kek::default(), Kek::new(b"old", 1), Kek::new(b"new", 2));
        let key = WorkerKey::open_or_create(&path, &no_kek).unwrap();
        let kek_listener = key.kek_listener(&path);
        let opens = |kek: &Kek| {
            // Opening rewrites the file, so restore it afterwards.
            let content = std::fs::read(&path).unwrap();
            let opened = WorkerKey::open_or_create(&path, kek);
            std::fs::write(&path, content).unwrap();
            opened.is_ok_and(|opened| opened.0.expose() == key.0.expose())
        };
        for (from, to) in [(&no_kek, &old), (&old, &new), (&new, &no_kek)] {
            kek_listener.wrap_for(&[from, to]).unwrap();
            assert!(opens(from) && opens(to));
            kek_listener.wrap_for(&[to]).unwrap();
            assert!(opens(to));
            // A plaintext key opens with any KEK.
            assert_eq!(opens(from), to.key().is_none());
            let text = std::fs::read_to_string(&path).unwrap();
            let is_plaintext = text.contains(&BASE64.encode(key.0.expose()));
            assert_eq!(is_plaintext, to.key().is_none());
        }
        // The next start completes an interrupted change.
        kek_listener.wrap_for(&[&old, &new]).unwrap();
        WorkerKey::open_or_create(&path, &new).unwrap();
        assert!(opens(&new) && !opens(&old));
        assert!(matches!(
            WorkerKey::open_or_create(&path, &old),
            Err(KeyError::Locked(_))
        ));
    }
}
