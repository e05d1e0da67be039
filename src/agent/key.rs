//! The worker's own data key: seals everything the agent writes about its tasks.
//!
//! The key is random and lies in `worker/key`, mode 0600, as a small JSON record that names how the key
//! is wrapped: `none`, the key in clear, on a node that is not locked, and `kek`, sealed with the unlock key, on
//! one that is. While the unlock key changes the record holds one copy for each, so that the file opens with
//! whatever the node key file opens with. A record that cannot be opened is refused, never overwritten.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::hmac;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize as _, Zeroizing};

use crate::identity::files::FileError;
use crate::identity::keys::dek;
use crate::identity::keys::key_file::{Kek, KekFollower};
use crate::storage::crypto::seal::{Dek, DekRing, SealError, Sealer};
use crate::storage::files;

/// Version of the record.
const VERSION: u32 = 1;
/// The key in clear.
const WRAPPING_NONE: &str = "none";
/// The key sealed with the unlock key.
const WRAPPING_KEK: &str = "kek";

/// The key could not be read or made.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("cannot {attempt} the worker key {}: {error}", path.display())]
    Io {
        attempt: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    #[error("the worker key {} is not usable: {reason}", path.display())]
    Form { path: PathBuf, reason: String },
    #[error("worker key: {0}")]
    Seal(#[from] SealError),
    #[error(
        "the worker key {} is under another unlock key than the node key: it was copied from elsewhere. Move the \
         directory it lies in aside; the node then forgets the tasks that it ran", .0.display()
    )]
    Locked(PathBuf),
}

#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    #[serde(flatten)]
    first: Copy,
    /// More copies of the same key.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    more: Vec<Copy>,
}

/// The key, wrapped in one way.
#[derive(Serialize, Deserialize)]
struct Copy {
    wrapping: String,
    key: String,
}

impl Drop for Copy {
    fn drop(&mut self) {
        self.key.zeroize();
    }
}

/// The data key of this node's worker half.
#[derive(Debug, Clone)]
pub struct WorkerKey(Dek);

impl WorkerKey {
    /// Reads the key of a node whose key file is under this KEK, or makes a new one if there is no file.
    pub fn open_or_create(path: &Path, kek: &Kek) -> Result<WorkerKey, KeyError> {
        let bytes = match std::fs::read(path) {
            Ok(bytes) => Zeroizing::new(bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let key = WorkerKey(Dek::generate()?);
                key.write(path, &[kek])?;
                return Ok(key);
            }
            Err(error) => return Err(io_error("read", path, error)),
        };
        let record = parse(path, &bytes)?;
        let copies = record.more.iter().chain([&record.first]);
        let opened = copies.filter_map(|copy| copy.open(kek)).next();
        let key = WorkerKey(opened.ok_or_else(|| KeyError::Locked(path.to_owned()))?);
        let wanted = match kek.key() {
            None => WRAPPING_NONE,
            Some(_) => WRAPPING_KEK,
        };
        if !record.more.is_empty() || record.first.wrapping != wanted {
            // A change of the unlock key was interrupted.
            key.write(path, &[kek])?;
        }
        Ok(key)
    }

    /// Checks that `kek` opens the key at `path`, without writing.
    pub fn verify(path: &Path, kek: &Kek) -> Result<(), KeyError> {
        let bytes =
            Zeroizing::new(std::fs::read(path).map_err(|error| io_error("read", path, error))?);
        let record = parse(path, &bytes)?;
        let key = record
            .more
            .iter()
            .chain([&record.first])
            .find_map(|copy| copy.open(kek));
        key.map(drop)
            .ok_or_else(|| KeyError::Locked(path.to_owned()))
    }

    /// What changes the wrapping of this key, which lies at `path`, together with the node key.
    pub fn follower(&self, path: &Path) -> Arc<dyn KekFollower> {
        Arc::new(Follower {
            path: path.to_owned(),
            key: self.clone(),
        })
    }

    /// Writes one copy for each KEK.
    fn write(&self, path: &Path, keks: &[&Kek]) -> Result<(), KeyError> {
        let copies = keks.iter().map(|kek| Copy::wrap(&self.0, kek));
        let mut copies = copies.collect::<io::Result<Vec<Copy>>>();
        let first = copies.as_mut().ok().and_then(Vec::pop);
        let record = copies.and_then(|more| {
            let first = first.ok_or_else(|| io::Error::other("no wrapping was asked for"))?;
            let record = Record {
                version: VERSION,
                first,
                more,
            };
            Ok(Zeroizing::new(serde_json::to_vec(&record)?))
        });
        record
            .and_then(|text| files::replace(path, &text, 0o600))
            .map_err(|error| io_error("write", path, error))
    }

    /// A sealer for the rows of the task database with this salt.
    pub(crate) fn row_sealer(&self, salt: &[u8]) -> Result<Sealer, SealError> {
        Sealer::new(DekRing::single(self.0.clone()), salt, "worker rows")
    }

    /// The key for the log of one task. It opens nothing but that log, so that it can be given to the
    /// process that writes it.
    pub(crate) fn log_key(&self, task_id: &str) -> Result<Dek, SealError> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.0.expose());
        let mut context = hmac::Context::with_key(&key);
        context.update(b"task log\0");
        context.update(task_id.as_bytes());
        Dek::from_bytes(context.sign().as_ref())
    }
}

struct Follower {
    path: PathBuf,
    key: WorkerKey,
}

impl KekFollower for Follower {
    fn wrap_for(&self, keks: &[&Kek]) -> Result<(), FileError> {
        self.key.write(&self.path, keks).map_err(|error| FileError {
            action: "wrap anew",
            path: self.path.clone(),
            source: io::Error::other(error),
        })
    }
}

impl Copy {
    fn wrap(key: &Dek, kek: &Kek) -> io::Result<Copy> {
        let (wrapping, wrapped) = match kek.key() {
            None => (WRAPPING_NONE, Zeroizing::new(key.expose().to_vec())),
            Some(kek) => {
                let sealed = dek::seal(key.expose(), Some(kek)).map_err(io::Error::other)?;
                (WRAPPING_KEK, Zeroizing::new(sealed))
            }
        };
        Ok(Copy {
            wrapping: wrapping.to_owned(),
            key: BASE64.encode(&wrapped),
        })
    }

    /// The key, if it is in clear or this KEK opens it.
    fn open(&self, kek: &Kek) -> Option<Dek> {
        let wrapped = Zeroizing::new(BASE64.decode(&self.key).ok()?);
        let opened = match self.wrapping.as_str() {
            WRAPPING_NONE => wrapped,
            WRAPPING_KEK => dek::open(&wrapped, Some(kek.key()?)).ok()?,
            _ => return None,
        };
        Dek::from_bytes(&opened).ok()
    }
}

/// Reads a record, as far as this release knows its form.
fn parse(path: &Path, bytes: &[u8]) -> Result<Record, KeyError> {
    let form = |reason: String| KeyError::Form {
        path: path.to_owned(),
        reason,
    };
    let record: Record = serde_json::from_slice(bytes).map_err(|error| form(error.to_string()))?;
    let is_known = |copy: &Copy| [WRAPPING_NONE, WRAPPING_KEK].contains(&copy.wrapping.as_str());
    if record.version != VERSION || !is_known(&record.first) {
        return Err(form(format!(
            "version {} with wrapping {:?}; a newer release wrote it, use that",
            record.version, record.first.wrapping
        )));
    }
    if record.first.wrapping == WRAPPING_NONE {
        let key = BASE64.decode(&record.first.key).map(Zeroizing::new);
        Dek::from_bytes(&key.map_err(|error| form(error.to_string()))?)?;
    }
    Ok(record)
}

fn io_error(attempt: &'static str, path: &Path, error: io::Error) -> KeyError {
    KeyError::Io {
        attempt,
        path: path.to_owned(),
        error,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn made_once_and_read_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let clear = Kek::default();
        let made = WorkerKey::open_or_create(&path, &clear).unwrap();
        let read = WorkerKey::open_or_create(&path, &clear).unwrap();
        assert_eq!(made.0.expose(), read.0.expose());
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_ne!(
            made.log_key("a").unwrap().expose(),
            made.log_key("b").unwrap().expose()
        );
    }

    #[test]
    fn unknown_forms_are_refused_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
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

    // Whatever the wrapping is changed from and to, it opens with both while it changes.
    #[test]
    fn the_wrapping_follows_the_unlock_key() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let (clear, old, new) = (Kek::default(), Kek::new(b"old", 1), Kek::new(b"new", 2));
        let key = WorkerKey::open_or_create(&path, &clear).unwrap();
        let follower = key.follower(&path);
        let opens = |kek: &Kek| {
            // Opening tidies up.
            let content = std::fs::read(&path).unwrap();
            let opened = WorkerKey::open_or_create(&path, kek);
            std::fs::write(&path, content).unwrap();
            opened.is_ok_and(|opened| opened.0.expose() == key.0.expose())
        };
        for (from, to) in [(&clear, &old), (&old, &new), (&new, &clear)] {
            follower.wrap_for(&[from, to]).unwrap();
            assert!(opens(from) && opens(to));
            follower.wrap_for(&[to]).unwrap();
            assert!(opens(to));
            assert_eq!(opens(from), to.key().is_none());
            let text = std::fs::read_to_string(&path).unwrap();
            let in_clear = text.contains(&BASE64.encode(key.0.expose()));
            assert_eq!(in_clear, to.key().is_none());
        }
        // What an interrupted change has left is settled at the next start.
        follower.wrap_for(&[&old, &new]).unwrap();
        WorkerKey::open_or_create(&path, &new).unwrap();
        assert!(opens(&new) && !opens(&old));
        assert!(matches!(
            WorkerKey::open_or_create(&path, &old),
            Err(KeyError::Locked(_))
        ));
    }
}
