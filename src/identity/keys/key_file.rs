//! The node's private key and certificate on disk.
//!
//! A [`KeyFile`] serializes all access to `swarm-node.key` and `swarm-node.crt`. With autolock, a
//! key encryption key (KEK) encrypts the key file. The KEK's version and the raft data encryption
//! keys (DEKs) are PEM headers of that file, so all of them change atomically.
//!
//! Replacing the pair of key and certificate is crash-safe: write the new certificate under a
//! temporary name, replace the key, then rename the certificate. A reader that finds a mismatched
//! pair completes the rename.
//!
//! KEK rotation ([`KeyFile::follow_kek`]) is a single write of the key file, and never goes back to
//! an older KEK. Other files that the KEK encrypts ([`KekListener`]) are re-encrypted first.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use zeroize::Zeroizing;

use super::dek::{Dek, DekError, DekHeaders};
use super::key_cipher;
use super::unlock_key::UnlockKey;
use crate::identity::files::{self, FileError};
use crate::identity::pki::cert::Certificate;
use crate::identity::pki::issue::{IssueError, NodeNames};
use crate::identity::pki::pem::{self, Block};
use crate::identity::pki::private_key::{KeyError, PrivateKey};
use crate::identity::pki::root_ca::{RootCa, RootCaError};
use crate::storage::crypto::seal::{self, DekRing, SealError};
use crate::storage::dek_rotation::{KeyHolder, RotationError};

const KEY_NAME: &str = "swarm-node.key";
const CERT_NAME: &str = "swarm-node.crt";
/// The new certificate while the key and certificate are being replaced.
const PENDING_CERT_NAME: &str = ".swarm-node.crt";
/// A temporary key that early SwarmKit versions may have left.
const LEGACY_KEY_NAME: &str = ".swarm-node.key";

const KEK_VERSION_HEADER: &str = "kek-version";

/// An error reading or writing the node key file.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    #[error(transparent)]
    File(#[from] FileError),
    /// The key is encrypted, and the KEK is absent or wrong.
    #[error("node key {path} is locked: missing or wrong unlock key", path = .0.display())]
    InvalidKek(PathBuf),
    #[error("unable to read TLS key headers: {0}")]
    Headers(DekError),
    #[error("invalid node key {path}: {error}", path = path.display())]
    Key { path: PathBuf, error: KeyError },
    #[error("certificate {path} does not match the node key", path = .0.display())]
    Mismatch(PathBuf),
    #[error("node key {path} no longer holds the data keys in use", path = .0.display())]
    DekMismatch(PathBuf),
    #[error("node key {path} no longer holds the private key in use", path = .0.display())]
    OtherKey(PathBuf),
    #[error("two different unlock keys have version {0} (node key unchanged)")]
    KekConflict(u64),
}

impl KeyFileError {
    /// Returns whether the key or the certificate does not exist.
    pub(crate) fn is_missing(&self) -> bool {
        matches!(self, KeyFileError::File(error) if error.is_missing())
    }
}

/// A key encryption key and its version. An empty key means no encryption.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Kek {
    key: Zeroizing<Vec<u8>>,
    /// The version of the cluster object that the key came from; 0 if never locked.
    pub version: u64,
}

impl Kek {
    pub fn new(key: &[u8], version: u64) -> Kek {
        Kek {
            key: Zeroizing::new(key.to_vec()),
            version,
        }
    }

    /// Returns the key, unless it is empty.
    pub fn key(&self) -> Option<&[u8]> {
        Some(self.key.as_slice()).filter(|key| !key.is_empty())
    }

    pub(crate) fn unlock_key(&self) -> Option<UnlockKey> {
        UnlockKey::from_bytes(&self.key)
    }

    /// Returns the fingerprint of the unlock key, if there is one.
    pub(crate) fn fingerprint(&self) -> Option<String> {
        Some(self.unlock_key()?.fingerprint())
    }
}

impl std::fmt::Debug for Kek {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let set = self.key().is_some();
        write!(f, "Kek {{ set: {set}, version: {} }}", self.version)
    }
}

/// The owner of other local files that hold a key encrypted with the KEK.
pub(crate) trait KekListener: std::fmt::Debug + Send + Sync {
    /// Re-encrypts the files. A KEK change calls this before it writes the node key file.
    fn rewrap_all(&self, old: &Kek, new: &Kek);
}

/// The result of [`KeyFile::follow_kek`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KekChange {
    /// The file was not written.
    Unchanged,
    /// The file is now encrypted, and the DEK is marked for rotation.
    Locked,
    /// The file was re-encrypted with the new KEK.
    Replaced,
    /// The file is no longer encrypted.
    Unlocked,
}

/// A node's certificate bundle and private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertAndKey {
    /// Leaf first, then intermediates.
    pub certificate_pem: Vec<u8>,
    pub key: PrivateKey,
}

impl CertAndKey {
    /// Generates a key and has `root` issue its certificate.
    pub(crate) fn generate(
        root: &RootCa,
        names: NodeNames<'_>,
        now: SystemTime,
    ) -> Result<CertAndKey, RootCaError> {
        let key = PrivateKey::generate().map_err(IssueError::from)?;
        let public_key = key.public_key_info().map_err(IssueError::from)?;
        Ok(CertAndKey {
            certificate_pem: root.issue_for_key(&public_key, names, now)?,
            key,
        })
    }
}

/// The owner of the node key and certificate files.
#[derive(Debug)]
pub struct KeyFile {
    dir: PathBuf,
    state: Mutex<State>,
    kek_listeners: Mutex<Vec<Arc<dyn KekListener>>>,
}

/// The KEK, the DEKs and the certificate as last read or written.
#[derive(Debug)]
struct State {
    kek: Kek,
    deks: DekHeaders,
    certificate_pem: Vec<u8>,
}

/// A verified key file and its certificate; see [`KeyFile::with_verified_key`].
pub(crate) struct VerifiedKey<'a> {
    /// The content of the key file.
    pub key_pem: &'a [u8],
    /// The certificate in memory. Its file may be damaged.
    pub certificate_pem: &'a [u8],
    pub deks: &'a DekHeaders,
    /// The KEK that encrypts the key file.
    pub kek: &'a Kek,
}

impl KeyFile {
    /// Creates a handle for the files in `dir`, a state directory's `certificates/`. Does no I/O.
    pub fn new(dir: &Path, kek: Kek) -> KeyFile {
        let deks = DekHeaders::default();
        KeyFile {
            dir: dir.to_owned(),
            state: Mutex::new(State {
                kek,
                deks,
                certificate_pem: Vec::new(),
            }),
            kek_listeners: Mutex::default(),
        }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn key_path(&self) -> PathBuf {
        self.dir.join(KEY_NAME)
    }

    pub fn certificate_path(&self) -> PathBuf {
        self.dir.join(CERT_NAME)
    }

    /// Registers a file to rewrap on KEK changes.
    pub(crate) fn add_kek_listener(&self, kek_listener: Arc<dyn KekListener>) {
        self.kek_listeners.lock().push(kek_listener);
    }

    /// Returns the KEK that encrypts the file.
    pub fn kek(&self) -> Kek {
        self.state.lock().kek.clone()
    }

    /// Returns the DEKs as last read or written.
    pub fn deks(&self) -> DekHeaders {
        self.state.lock().deks.clone()
    }

    /// Returns the current DEK, if any.
    pub fn dek(&self) -> Option<Dek> {
        self.state.lock().deks.current.clone()
    }

    /// Installs a legacy temporary key if it matches the certificate, and removes it otherwise.
    pub(crate) fn migrate_legacy_key(&self) -> Result<(), KeyFileError> {
        let _state = self.state.lock();
        let legacy_path = self.dir.join(LEGACY_KEY_NAME);
        let Some(content) = files::read_if_present(&legacy_path)? else {
            return Ok(());
        };

        let certificate = files::read_if_present(&self.certificate_path())?;
        if let (Ok(key), Some(certificate)) = (PrivateKey::from_pem(&content), certificate)
            && key_matches_certificate(&certificate, &key)
        {
            files::rename(&legacy_path, &self.key_path())?;
        } else {
            files::remove(&legacy_path)?;
        }
        Ok(())
    }

    /// Reads the key and certificate, completing an interrupted replacement. A plaintext key is
    /// accepted with any KEK. The DEKs are cached even if the certificate is missing, so that the
    /// next write preserves them.
    pub fn read(&self) -> Result<CertAndKey, KeyFileError> {
        let mut state = self.state.lock();
        let (block, key) = self.read_key(&state.kek)?;
        let file = ParsedKeyFile { block };
        if !file.is_locked() {
            // An unneeded unlock key is ignored.
            state.kek = Kek::default();
        }

        state.deks = file.deks(&state.kek).map_err(|error| match error {
            DekError::InvalidKek(_) => KeyFileError::InvalidKek(self.key_path()),
            error => KeyFileError::Headers(error),
        })?;
        state.kek.version = file.kek_version().unwrap_or(state.kek.version);

        let certificate_pem = self.read_certificate(&key)?;
        state.certificate_pem.clone_from(&certificate_pem);
        files::remove_temp_files(&self.dir);
        if files::is_accessible_to_others(&self.key_path()) {
            let path = self.key_path().display().to_string();
            tracing::warn!(%path, "node key is accessible to other users; chmod 600 it");
        }

        Ok(CertAndKey {
            certificate_pem,
            key,
        })
    }

    /// Replaces the certificate and key, and switches to `new_kek` unless it is older than the
    /// current KEK. A KEK with version 0, such as a worker's empty one, always applies.
    pub fn write(
        &self,
        certificate_pem: &[u8],
        key: &PrivateKey,
        new_kek: Option<Kek>,
    ) -> Result<(), KeyFileError> {
        let mut state = self.state.lock();
        let new_kek = new_kek.filter(|new| new.version == 0 || new.version >= state.kek.version);
        let kek = new_kek.unwrap_or_else(|| state.kek.clone());

        // Two files cannot be replaced atomically. Stage the certificate first, so that a reader
        // can complete the rename if we crash after replacing the key.
        files::ensure_dir(&self.dir, files::PUBLIC_DIR_MODE)?;
        let pending_path = self.dir.join(PENDING_CERT_NAME);
        let bundle = pem::normalize_bundle(certificate_pem);
        files::write_atomic(&pending_path, &bundle, files::PUBLIC_FILE_MODE)?;
        self.write_with_kek(&mut state, key, kek)?;
        state.certificate_pem = bundle;
        files::rename(&pending_path, &self.certificate_path())?;
        Ok(())
    }

    /// Re-encrypts the file with the cluster's KEK if that is newer and different. A failed write
    /// leaves the cached state unchanged.
    pub(crate) fn follow_kek(&self, new: Kek) -> Result<KekChange, KeyFileError> {
        let mut state = self.state.lock();
        let is_same = new.key() == state.kek.key();
        if new.version == state.kek.version && !is_same {
            return Err(KeyFileError::KekConflict(new.version));
        }
        if new.version <= state.kek.version || is_same {
            return Ok(KekChange::Unchanged);
        }

        let change = match (state.kek.key(), new.key()) {
            (None, _) => KekChange::Locked,
            (_, None) => KekChange::Unlocked,
            _ => KekChange::Replaced,
        };

        let (_, key) = self.read_key(&state.kek)?;
        self.write_with_kek(&mut state, &key, new)?;
        Ok(change)
    }

    /// Switches to `new` regardless of its version. A rejoining manager needs this: its cluster may
    /// have been restored from a backup, whose KEK has a lower version.
    pub(crate) fn adopt_kek(&self, new: Kek) -> Result<(), KeyFileError> {
        let mut state = self.state.lock();
        if new == state.kek {
            return Ok(());
        }
        let (_, key) = self.read_key(&state.kek)?;
        self.write_with_kek(&mut state, &key, new)
    }

    /// Rewrites the file unencrypted and without DEKs, for a manager that has been demoted.
    pub(crate) fn clear_manager_keys(&self) -> Result<(), KeyFileError> {
        let mut state = self.state.lock();
        let (_, key) = self.read_key(&state.kek)?;
        let deks = std::mem::take(&mut state.deks);
        self.write_with_kek(&mut state, &key, Kek::default())
            .inspect_err(|_| state.deks = deks)
    }

    /// Writes the key, encrypted with `kek`. If that locks an unlocked file, marks the DEK for
    /// rotation, because the DEK has been on disk in plaintext.
    fn write_with_kek(
        &self,
        state: &mut State,
        key: &PrivateKey,
        kek: Kek,
    ) -> Result<(), KeyFileError> {
        let kek_changed = kek.key() != state.kek.key();
        let mut deks = state.deks.clone();
        deks.needs_rotation |= state.kek.key().is_none() && kek_changed && deks.current.is_some();

        let block = match kek.key() {
            Some(password) => key_cipher::encrypt(key, password),
            None => Ok(key.to_block()),
        };
        let block = block.map_err(|error| self.key_error(error))?;

        // Rewrap the other files that this KEK protects, while the old KEK is still known.
        if kek_changed {
            let kek_listeners = self.kek_listeners.lock().clone();
            for kek_listener in kek_listeners {
                kek_listener.rewrap_all(&state.kek, &kek);
            }
            fail::fail_point!("kek::before_key");
        }

        // Adopt the new keys in memory only once they are on disk.
        self.write_key(block, &deks, &kek)?;
        fail::fail_point!("kek::after_key");
        state.kek = kek;
        state.deks = deks;
        Ok(())
    }

    /// Updates the DEK headers without re-encrypting the private key. A failed write leaves the
    /// cached state unchanged.
    pub fn update_deks<R>(
        &self,
        change: impl FnOnce(&mut DekHeaders) -> Result<R, KeyFileError>,
    ) -> Result<R, KeyFileError> {
        let mut state = self.state.lock();
        let mut deks = state.deks.clone();
        let result = change(&mut deks)?;

        let block = self.read_block()?;
        self.write_key(block, &deks, &state.kek)?;
        state.deks = deks;
        Ok(result)
    }

    /// Runs `f` while blocking writes, passing the DEKs. `f` must not call methods that take the
    /// lock.
    pub(crate) fn with_lock<R>(&self, f: impl FnOnce(&DekHeaders) -> R) -> R {
        let state = self.state.lock();
        f(&state.deks)
    }

    /// Like [`KeyFile::with_lock`], passing the KEK.
    pub(crate) fn with_kek<R>(&self, f: impl FnOnce(&Kek) -> R) -> R {
        f(&self.state.lock().kek)
    }

    /// Returns the current DEK, generating and persisting one if needed.
    pub fn ensure_dek(&self) -> Result<Dek, KeyFileError> {
        if let Some(current) = self.dek() {
            return Ok(current);
        }
        let new_dek = Dek::generate().map_err(KeyFileError::Headers)?;
        self.update_deks(|deks| Ok(deks.current.get_or_insert(new_dek).clone()))
    }

    /// Returns the key ring for the storage layer, generating and persisting a DEK if needed.
    pub fn data_keys(&self) -> Result<DekRing, DataKeyError> {
        self.ensure_dek()?;
        self.deks().ring()
    }

    /// Durably marks the DEK for rotation, which the manager then performs.
    pub fn request_rotation(&self) -> Result<(), KeyFileError> {
        self.update_deks(|deks| {
            deks.needs_rotation = true;
            Ok(())
        })
    }

    /// Durably notes that the DEK opens deleted values, and marks it for rotation.
    pub(crate) fn begin_erasure(&self) -> Result<(), KeyFileError> {
        self.update_deks(|deks| {
            deks.erased = None;
            deks.needs_rotation = true;
            Ok(())
        })
    }

    /// Durably notes that the erasure with this `mark` has been carried out.
    pub(crate) fn finish_erasure(&self, mark: String) -> Result<(), KeyFileError> {
        self.update_deks(|deks| {
            deks.erased = Some(mark);
            Ok(())
        })
    }

    /// Sets the DEK for the first write of a new file.
    pub(crate) fn set_initial_dek(&self, dek: Dek) {
        self.state.lock().deks.current.get_or_insert(dek);
    }

    fn read_block(&self) -> Result<Block, KeyFileError> {
        let content = Zeroizing::new(files::read(&self.key_path())?);
        pem::first(&content).ok_or_else(|| self.key_error(KeyError::NotPem))
    }

    fn read_key(&self, kek: &Kek) -> Result<(Block, PrivateKey), KeyFileError> {
        let block = self.read_block()?;
        let key = self.decrypt(&block, kek)?;
        Ok((block, key))
    }

    fn decrypt(&self, block: &Block, kek: &Kek) -> Result<PrivateKey, KeyFileError> {
        key_cipher::decrypt(block, kek.key()).map_err(|error| match error {
            KeyError::Encrypted | KeyError::WrongPassword => {
                KeyFileError::InvalidKek(self.key_path())
            }
            error => self.key_error(error),
        })
    }

    /// Reads the certificate that matches `key`. If that is the pending one, renames it into place.
    fn read_certificate(&self, key: &PrivateKey) -> Result<Vec<u8>, KeyFileError> {
        let path = self.certificate_path();
        let error = match files::read(&path) {
            Ok(certificate) if key_matches_certificate(&certificate, key) => {
                return Ok(certificate);
            }
            Ok(_) => KeyFileError::Mismatch(path.clone()),
            Err(error) => KeyFileError::File(error),
        };

        let pending_path = self.dir.join(PENDING_CERT_NAME);
        match files::read_if_present(&pending_path)? {
            Some(certificate) if key_matches_certificate(&certificate, key) => {
                files::rename(&pending_path, &path)?;
                Ok(certificate)
            }
            Some(_) => {
                files::remove(&pending_path)?;
                Err(error)
            }
            None => Err(error),
        }
    }

    /// Reads the key and certificate like [`KeyFile::read`], but changes no files or cached state.
    pub fn peek(&self) -> Result<CertAndKey, KeyFileError> {
        let (_, key) = self.read_key(&self.kek())?;
        self.peek_certificate(key)
    }

    fn peek_certificate(&self, key: PrivateKey) -> Result<CertAndKey, KeyFileError> {
        let pending = files::read_if_present(&self.dir.join(PENDING_CERT_NAME))?;
        let certificate_pem = match pending.filter(|pem| key_matches_certificate(pem, &key)) {
            Some(pem) => pem,
            None => files::read(&self.certificate_path())?,
        };

        if !key_matches_certificate(&certificate_pem, &key) {
            return Err(KeyFileError::Mismatch(self.certificate_path()));
        }
        Ok(CertAndKey {
            certificate_pem,
            key,
        })
    }

    /// Checks that the files still hold a readable key, its certificate and the cached DEKs.
    pub(crate) fn verify(&self) -> Result<(), KeyFileError> {
        let state = self.state.lock();
        let (block, key) = self.read_key(&state.kek)?;
        self.peek_certificate(key)?;
        self.verify_deks(block, &state)
    }

    /// Checks that the key file holds the private key and the DEKs in use, and runs `f` while
    /// blocking writes. `f` must not call methods that take the lock.
    pub(crate) fn with_verified_key<R>(
        &self,
        f: impl FnOnce(VerifiedKey<'_>) -> R,
    ) -> Result<R, KeyFileError> {
        let state = self.state.lock();
        let content = Zeroizing::new(files::read(&self.key_path())?);
        let block = pem::first(&content).ok_or_else(|| self.key_error(KeyError::NotPem))?;

        let key = self.decrypt(&block, &state.kek)?;
        key.validate().map_err(|error| self.key_error(error))?;
        if !key_matches_certificate(&state.certificate_pem, &key) {
            return Err(KeyFileError::OtherKey(self.key_path()));
        }
        self.verify_deks(block, &state)?;

        Ok(f(VerifiedKey {
            key_pem: &content,
            certificate_pem: &state.certificate_pem,
            deks: &state.deks,
            kek: &state.kek,
        }))
    }

    fn verify_deks(&self, block: Block, state: &State) -> Result<(), KeyFileError> {
        let stored = ParsedKeyFile { block }.deks(&state.kek);
        let stored = stored.map_err(KeyFileError::Headers)?;
        if (&stored.current, &stored.pending) != (&state.deks.current, &state.deks.pending) {
            return Err(KeyFileError::DekMismatch(self.key_path()));
        }
        Ok(())
    }

    /// Writes the key file with new headers. `kek` must be the KEK that encrypts `block`.
    fn write_key(&self, block: Block, deks: &DekHeaders, kek: &Kek) -> Result<(), KeyFileError> {
        let pem = encode_with_headers(block, deks, kek).map_err(KeyFileError::Headers)?;
        files::write_atomic(&self.key_path(), pem.as_bytes(), files::PRIVATE_FILE_MODE)?;
        Ok(())
    }

    fn key_error(&self, error: KeyError) -> KeyFileError {
        KeyFileError::Key {
            path: self.key_path(),
            error,
        }
    }
}

/// Returns the content of a key file. `kek` must be the KEK that encrypts `block`.
pub(super) fn encode_with_headers(
    mut block: Block,
    deks: &DekHeaders,
    kek: &Kek,
) -> Result<Zeroizing<String>, DekError> {
    let headers = &mut block.headers;
    headers.retain(|(name, _)| key_cipher::is_encryption_header(name));
    headers.extend(deks.to_headers(kek.key())?);
    headers.push((KEK_VERSION_HEADER.to_owned(), kek.version.to_string()));
    Ok(block.encode())
}

/// Returns whether the first certificate of a bundle matches `key`.
pub(crate) fn key_matches_certificate(certificate_pem: &[u8], key: &PrivateKey) -> bool {
    let Some(block) = pem::first(certificate_pem) else {
        return false;
    };
    match (Certificate::from_der(&block.der), key.public_key_info()) {
        (Ok(certificate), Ok(public)) => certificate.matches_key(&public),
        _ => false,
    }
}

/// A read-only view of a node key file, for offline tools and locked nodes.
pub struct ParsedKeyFile {
    block: Block,
}

/// The error returned when none of the given unlock keys opens the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("node is locked, and needs a valid unlock key")]
pub struct NoMatchingKey;

impl ParsedKeyFile {
    /// Parses a key file. Returns `None` if it has no PEM block.
    pub fn parse(content: &[u8]) -> Option<ParsedKeyFile> {
        pem::first(content).map(|block| ParsedKeyFile { block })
    }

    fn kek_version(&self) -> Option<u64> {
        self.block.header(KEK_VERSION_HEADER)?.parse().ok()
    }

    /// Returns whether the private key or the DEKs are encrypted.
    pub fn is_locked(&self) -> bool {
        key_cipher::is_encrypted(&self.block)
            || matches!(self.deks(&Kek::default()), Err(DekError::InvalidKek(_)))
    }

    /// Returns the first of `keys` that opens the file, or an empty KEK if it is not locked.
    pub fn find_kek(&self, keys: &[UnlockKey]) -> Result<Kek, NoMatchingKey> {
        let version = self.kek_version().unwrap_or_default();
        if !self.is_locked() {
            return Ok(Kek::new(&[], version));
        }

        keys.iter()
            .map(|key| Kek::new(key.as_bytes(), version))
            .find(|kek| {
                self.deks(kek).is_ok() && key_cipher::decrypt(&self.block, kek.key()).is_ok()
            })
            .ok_or(NoMatchingKey)
    }

    /// Decrypts and validates the private key.
    pub(super) fn private_key(&self, kek: &Kek) -> Result<PrivateKey, KeyError> {
        let key = key_cipher::decrypt(&self.block, kek.key())?;
        key.validate()?;
        Ok(key)
    }

    /// Decrypts the DEK headers.
    pub fn deks(&self, kek: &Kek) -> Result<DekHeaders, DekError> {
        DekHeaders::from_headers(&self.block.headers, kek.key())
    }
}

/// An error loading the data keys for the storage layer.
#[derive(Debug, thiserror::Error)]
pub enum DataKeyError {
    #[error(transparent)]
    File(#[from] KeyFileError),
    #[error("invalid data key in the node key file: {0}")]
    Key(#[from] SealError),
    #[error("the node key file holds no data key")]
    Missing,
}

impl DekHeaders {
    /// Returns the key ring. During a rotation, new data is written with the pending key.
    pub fn ring(&self) -> Result<DekRing, DataKeyError> {
        let current = storage_key(self.current.as_ref().ok_or(DataKeyError::Missing)?)?;
        Ok(match &self.pending {
            Some(pending) => DekRing::new(storage_key(pending)?, vec![current]),
            None => DekRing::single(current),
        })
    }
}

fn storage_key(dek: &Dek) -> Result<seal::Dek, SealError> {
    seal::Dek::from_bytes(dek.as_bytes())
}

impl KeyHolder for KeyFile {
    fn begin(&self) -> Result<DekRing, RotationError> {
        self.update_deks(|deks| deks.begin_rotation().map_err(KeyFileError::Headers))
            .map_err(rotation_error)?;
        self.data_keys().map_err(rotation_error)
    }

    fn finish(&self) -> Result<(), RotationError> {
        self.update_deks(|deks| {
            deks.finish_rotation();
            Ok(())
        })
        .map_err(rotation_error)
    }
}

fn rotation_error(error: impl ToString) -> RotationError {
    RotationError::KeyFile(error.to_string())
}

#[cfg(test)]
mod tests {

    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use tempfile::TempDir;

    use super::*;
    use crate::api::roles::Role;
    use crate::identity::testutil::{TestCluster, block_writes, damaged, openssl_ok};

    struct Fixture {
        dir: TempDir,
        cluster: TestCluster,
    }

    impl Fixture {
        fn new() -> Fixture {
            Fixture {
                dir: tempfile::tempdir().unwrap(),
                cluster: TestCluster::new(),
            }
        }

        fn certificates(&self) -> PathBuf {
            self.dir.path().join("certificates")
        }

        fn file(&self, kek: Kek) -> KeyFile {
            KeyFile::new(&self.certificates(), kek)
        }

        fn new_cert_and_key(&self) -> CertAndKey {
            self.cluster.cert_and_key("node", Role::Manager)
        }

        fn file_names(&self) -> Vec<String> {
            let entries = fs::read_dir(self.certificates()).unwrap();
            let mut names: Vec<String> = entries
                .map(|entry| entry.unwrap().file_name().into_string().unwrap())
                .collect();
            names.sort();
            names
        }

        fn mode(&self, name: &str) -> u32 {
            let metadata = fs::metadata(self.certificates().join(name)).unwrap();
            metadata.permissions().mode() & 0o7777
        }
    }

    fn write(file: &KeyFile, pair: &CertAndKey, kek: Option<Kek>) {
        file.write(&pair.certificate_pem, &pair.key, kek).unwrap();
    }

    #[test]
    fn unlocked_file_holds_plaintext_key_and_dek() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::default());
        let pair = fixture.new_cert_and_key();
        write(&file, &pair, None);
        let dek = file.ensure_dek().unwrap();
        assert_eq!(file.ensure_dek().unwrap(), dek);

        let text = fs::read_to_string(file.key_path()).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "-----BEGIN PRIVATE KEY-----");
        assert_eq!(lines[1], "kek-version: 0");
        // The base64 of a plaintext record starts with "Ei".
        assert!(lines[2].starts_with("raft-dek: Ei"), "{}", lines[2]);
        assert_eq!(lines[3], "");
        assert!(lines[4..].iter().all(|line| !line.contains(':')));
        assert_eq!(fixture.mode(KEY_NAME), 0o600);
        assert_eq!(fixture.mode(CERT_NAME), 0o644);
        assert_eq!(fixture.file_names(), [CERT_NAME, KEY_NAME]);

        let reopened = fixture.file(Kek::default());
        assert_eq!(reopened.read().unwrap(), pair);
        assert_eq!(reopened.dek(), Some(dek));
    }

    #[test]
    fn rewriting_keeps_the_data_keys() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::default());
        write(&file, &fixture.new_cert_and_key(), None);
        let dek = file.ensure_dek().unwrap();
        let next = fixture.new_cert_and_key();
        write(&file, &next, None);
        let reopened = fixture.file(Kek::default());
        assert_eq!(reopened.read().unwrap(), next);
        assert_eq!(reopened.dek(), Some(dek));
    }

    #[test]
    fn locked_file_is_encrypted_and_opens_only_with_its_kek() {
        let fixture = Fixture::new();
        let kek = Kek::new(b"kek", 7);
        let file = fixture.file(Kek::default());
        let pair = fixture.new_cert_and_key();
        write(&file, &pair, Some(kek.clone()));
        let dek = file.ensure_dek().unwrap();
        let text = fs::read_to_string(file.key_path()).unwrap();
        assert!(text.starts_with("-----BEGIN ENCRYPTED PRIVATE KEY-----\nkek-version: 7\n"));
        // The base64 of a sealed DEK starts with "CAESM".
        assert!(text.contains("raft-dek: CAESM"));
        // OpenSSL rejects headers in a PKCS#8 file, so give it a copy without them.
        let bare = pem::first(text.as_bytes()).unwrap();
        let bare = Block::new(&bare.label, bare.der.to_vec()).encode();
        fs::write(fixture.dir.path().join("bare"), bare.as_bytes()).unwrap();
        openssl_ok(
            fixture.dir.path(),
            &["pkey", "-in", "bare", "-passin", "pass:kek", "-noout"],
        );

        let reopened = fixture.file(Kek::new(b"kek", 0));
        assert_eq!(reopened.read().unwrap(), pair);
        assert_eq!(reopened.dek(), Some(dek));
        assert_eq!(reopened.kek(), kek);
        for wrong in [Kek::default(), Kek::new(b"other", 7)] {
            let error = fixture.file(wrong).read().unwrap_err();
            assert!(matches!(error, KeyFileError::InvalidKek(_)), "{error}");
        }
        write(&reopened, &pair, Some(Kek::new(b"", 8)));
        let text = fs::read_to_string(file.key_path()).unwrap();
        assert!(text.starts_with("-----BEGIN PRIVATE KEY-----\nkek-version: 8\n"));
        assert_eq!(fixture.file(Kek::default()).read().unwrap(), pair);
    }

    // Legacy PEM encryption is unauthenticated, so a wrong KEK may appear to decrypt the key.
    #[test]
    fn sealed_dek_detects_wrong_kek() {
        let fixture = Fixture::new();
        let pair = fixture.new_cert_and_key();
        let real = Kek::new(b"real", 0);
        let file = fixture.file(real.clone());
        write(&file, &pair, None);
        file.ensure_dek().unwrap();
        // A plaintext body with a sealed DEK simulates a body that any KEK opens.
        let sealed = pem::first(&fs::read(file.key_path()).unwrap()).unwrap();
        let forged = Block {
            headers: sealed.headers,
            ..pair.key.to_block()
        };
        fs::write(file.key_path(), forged.encode().as_bytes()).unwrap();
        let error = fixture.file(Kek::new(b"false", 0)).read().unwrap_err();
        assert!(matches!(error, KeyFileError::InvalidKek(_)), "{error}");
        assert_eq!(fixture.file(real).read().unwrap(), pair);
    }

    #[test]
    fn updating_deks_preserves_key_bytes() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::new(b"kek", 3));
        write(&file, &fixture.new_cert_and_key(), None);
        let before = pem::first(&fs::read(file.key_path()).unwrap()).unwrap();
        file.update_deks(|deks| {
            deks.current = Some(Dek::from_bytes(&[1; 32]));
            deks.pending = Some(Dek::from_bytes(&[2; 32]));
            Ok(())
        })
        .unwrap();
        let after = pem::first(&fs::read(file.key_path()).unwrap()).unwrap();
        assert_eq!((before.label, before.der), (after.label, after.der));
        let reopened = fixture.file(Kek::new(b"kek", 0));
        reopened.read().unwrap();
        assert_eq!(reopened.deks(), file.deks());
        assert!(reopened.deks().rotation_due());

        let result: Result<(), _> =
            file.update_deks(|_| Err(KeyFileError::Headers(DekError::PendingWithoutCurrent)));
        assert!(result.is_err());
        assert_eq!(reopened.deks(), file.deks());
    }

    #[test]
    fn recovers_from_crash_between_key_and_certificate() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::default());
        let (old, new) = (fixture.new_cert_and_key(), fixture.new_cert_and_key());
        write(&file, &old, None);
        let next = fixture.certificates().join(PENDING_CERT_NAME);

        // Before the key is written, the temporary certificate is ignored.
        fs::write(&next, &new.certificate_pem).unwrap();
        assert_eq!(fixture.file(Kek::default()).read().unwrap(), old);

        // After the key is written, reading installs that certificate and removes temporary files.
        fs::write(file.key_path(), new.key.to_block().encode().as_bytes()).unwrap();
        fs::write(fixture.certificates().join(".tmp-swarm-node.keyX"), "half").unwrap();
        assert_eq!(fixture.file(Kek::default()).read().unwrap(), new);
        assert_eq!(fixture.file_names(), [CERT_NAME, KEY_NAME]);
        let stored = fs::read(file.certificate_path()).unwrap();
        assert_eq!(stored, new.certificate_pem);
    }

    #[test]
    fn mismatched_temporary_certificate_is_removed() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::default());
        write(&file, &fixture.new_cert_and_key(), None);
        let next = fixture.certificates().join(PENDING_CERT_NAME);

        fs::write(
            file.certificate_path(),
            fixture.new_cert_and_key().certificate_pem,
        )
        .unwrap();
        fs::write(&next, fixture.new_cert_and_key().certificate_pem).unwrap();
        let error = file.read().unwrap_err();
        assert!(matches!(error, KeyFileError::Mismatch(_)), "{error}");
        assert!(!next.exists());

        fs::remove_file(file.certificate_path()).unwrap();
        fs::write(&next, "garbage").unwrap();
        assert!(file.read().unwrap_err().is_missing());
        assert!(!next.exists());
    }

    #[test]
    fn legacy_temporary_key_is_migrated() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::default());
        let pair = fixture.new_cert_and_key();
        write(&file, &pair, None);
        let old = fixture.certificates().join(LEGACY_KEY_NAME);
        fs::write(
            &old,
            fixture
                .new_cert_and_key()
                .key
                .to_block()
                .encode()
                .as_bytes(),
        )
        .unwrap();
        file.migrate_legacy_key().unwrap();
        assert!(!old.exists());
        fs::rename(file.key_path(), &old).unwrap();
        file.migrate_legacy_key().unwrap();
        assert_eq!(file.read().unwrap(), pair);
        file.migrate_legacy_key().unwrap();
    }

    #[test]
    fn reader_never_sees_partial_file() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::default());
        let pair = fixture.new_cert_and_key();
        write(&file, &pair, None);
        let path = file.key_path();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for version in 0..30 {
                    let kek = Kek::new(if version % 2 == 0 { b"kek" } else { b"" }, version);
                    write(&file, &pair, Some(kek));
                }
            });
            while !writer.is_finished() {
                assert!(pem::first(&fs::read(&path).unwrap()).is_some());
            }
        });
    }

    #[test]
    fn parse_error_names_the_file() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::default());
        assert!(file.read().unwrap_err().is_missing());
        write(&file, &fixture.new_cert_and_key(), None);
        fs::write(file.key_path(), "garbage").unwrap();
        let error = file.read().unwrap_err().to_string();
        assert!(
            error.contains("swarm-node.key") && error.contains("invalid pem bytes"),
            "{error}"
        );
    }

    #[test]
    fn follow_kek_applies_only_newer_keys() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::default());
        let pair = fixture.new_cert_and_key();
        write(&file, &pair, None);
        let dek = file.ensure_dek().unwrap();
        let text = || fs::read(file.key_path()).unwrap();
        // Each step builds on the previous ones. An empty key turns encryption off. `None` expects
        // a version conflict.
        for (key, version, expected) in [
            ("", 3, Some(KekChange::Unchanged)),
            ("one", 5, Some(KekChange::Locked)),
            ("one", 5, Some(KekChange::Unchanged)),
            ("two", 5, None),
            ("", 5, None),
            ("two", 4, Some(KekChange::Unchanged)),
            ("one", 9, Some(KekChange::Unchanged)),
            ("two", 6, Some(KekChange::Replaced)),
            ("", 7, Some(KekChange::Unlocked)),
            ("one", 6, Some(KekChange::Unchanged)),
        ] {
            let (before, needed_rotation) = (text(), file.deks().needs_rotation);
            let change = file.follow_kek(Kek::new(key.as_bytes(), version)).ok();
            assert_eq!(change, expected, "{key:?} {version}");
            let is_unchanged = matches!(change, None | Some(KekChange::Unchanged));
            assert_eq!(text() == before, is_unchanged, "{key:?} {version}");
            // Only a DEK that was stored in plaintext needs rotation.
            let needs_rotation = needed_rotation || change == Some(KekChange::Locked);
            assert_eq!(file.deks().needs_rotation, needs_rotation);
            let reopened = fixture.file(file.kek());
            assert_eq!(reopened.read().unwrap(), pair);
            assert_eq!((reopened.kek(), reopened.deks()), (file.kek(), file.deks()));
            assert_eq!(reopened.dek().as_ref(), Some(&dek));
        }
    }

    // A certificate renewal that started before the KEK changed passes the old KEK to `write`.
    #[test]
    fn renewal_does_not_restore_old_kek() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::new(b"new", 0));
        write(
            &file,
            &fixture.new_cert_and_key(),
            Some(Kek::new(b"new", 9)),
        );
        let next = fixture.new_cert_and_key();
        write(&file, &next, Some(Kek::new(b"old", 8)));
        assert_eq!(file.kek(), Kek::new(b"new", 9));
        assert_eq!(fixture.file(Kek::new(b"new", 0)).read().unwrap(), next);
        // A rejoining manager adopts the KEK even if it is older.
        file.adopt_kek(Kek::new(b"old", 8)).unwrap();
        assert_eq!(fixture.file(Kek::new(b"old", 0)).read().unwrap(), next);
        // A demotion unlocks the file and drops the DEK.
        file.ensure_dek().unwrap();
        file.clear_manager_keys().unwrap();
        let worker_file = fixture.file(Kek::default());
        assert_eq!(worker_file.read().unwrap(), next);
        assert_eq!(
            (worker_file.dek(), worker_file.kek()),
            (None, Kek::default())
        );
    }

    #[test]
    fn unneeded_unlock_key_is_ignored() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::default());
        let pair = fixture.new_cert_and_key();
        write(&file, &pair, None);
        file.ensure_dek().unwrap();
        let with_unlock_key = fixture.file(Kek::new(b"given", 0));
        assert_eq!(with_unlock_key.read().unwrap(), pair);
        assert_eq!(with_unlock_key.kek().key(), None);
        let change = with_unlock_key.follow_kek(Kek::new(b"given", 4)).unwrap();
        assert_eq!(change, KekChange::Locked);
    }

    fn deks(current: u8, pending: Option<u8>) -> DekHeaders {
        let dek = |byte| Dek::from_bytes(&[byte; 32]);
        DekHeaders {
            current: Some(dek(current)),
            pending: pending.map(dek),
            ..DekHeaders::default()
        }
    }

    #[test]
    fn key_file_is_handed_out_only_with_the_keys_in_use() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::default());
        let (pair, other) = (fixture.new_cert_and_key(), fixture.new_cert_and_key());
        write(&file, &pair, None);
        let set_deks = |headers: &mut DekHeaders| {
            *headers = deks(1, Some(2));
            Ok(())
        };
        file.update_deks(set_deks).unwrap();
        let intact = file.with_verified_key(|key| key.key_pem.to_vec()).unwrap();
        assert_eq!(intact, fs::read(file.key_path()).unwrap());

        for (row, key, stored, expected) in [
            (
                "other key",
                &other.key,
                deks(1, Some(2)),
                "private key in use",
            ),
            (
                "damaged key",
                &damaged(&pair.key),
                deks(1, Some(2)),
                "invalid private key",
            ),
            (
                "other current DEK",
                &pair.key,
                deks(3, Some(2)),
                "data keys in use",
            ),
            (
                "lost pending DEK",
                &pair.key,
                deks(1, None),
                "data keys in use",
            ),
        ] {
            file.write_key(key.to_block(), &stored, &Kek::default())
                .unwrap();
            let error = file.with_verified_key(|_| ()).unwrap_err().to_string();
            assert!(error.contains(expected), "{row}: {error}");
        }
    }

    #[test]
    fn failed_write_keeps_the_keys_in_memory() {
        let fixture = Fixture::new();
        let kek = Kek::new(b"old", 1);
        let file = fixture.file(kek.clone());
        file.set_initial_dek(Dek::from_bytes(&[1; 32]));
        write(&file, &fixture.cluster.cert_and_sec1_key(), None);
        block_writes(&file.key_path());

        let changes: [(&str, &dyn Fn() -> bool); 3] = [
            ("new KEK", &|| file.follow_kek(Kek::new(b"new", 2)).is_ok()),
            ("new DEK", &|| file.begin().is_ok()),
            ("demotion", &|| file.clear_manager_keys().is_ok()),
        ];
        for (row, succeeds) in changes {
            assert!(!succeeds(), "{row}");
            assert_eq!(file.kek(), kek, "{row}");
            assert_eq!(file.deks(), deks(1, None), "{row}");
        }
    }

    #[test]
    fn write_applies_a_kek_of_the_same_or_no_version() {
        let fixture = Fixture::new();
        let pair = fixture.cluster.cert_and_sec1_key();
        for new in [Kek::new(b"new", 9), Kek::default()] {
            let file = fixture.file(Kek::new(b"old", 9));
            write(&file, &pair, Some(new.clone()));
            assert_eq!(file.kek(), new);
        }
    }

    #[test]
    fn only_a_dek_that_was_stored_in_plaintext_is_marked_for_rotation() {
        let fixture = Fixture::new();
        let pair = fixture.cluster.cert_and_sec1_key();
        for (row, old, new, has_dek, needs_rotation) in [
            ("locked", "", "new", true, true),
            ("locked without a DEK", "", "new", false, false),
            ("still unlocked", "", "", true, false),
            ("KEK replaced", "old", "new", true, false),
        ] {
            let file = fixture.file(Kek::new(old.as_bytes(), 1));
            if has_dek {
                file.set_initial_dek(Dek::generate().unwrap());
            }
            write(&file, &pair, Some(Kek::new(new.as_bytes(), 2)));
            assert_eq!(file.deks().needs_rotation, needs_rotation, "{row}");
        }
    }

    #[test]
    fn both_deks_are_on_disk_throughout_a_rotation() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::default());
        write(&file, &fixture.new_cert_and_key(), None);
        let old = file.ensure_dek().unwrap();
        let stored = || {
            let reopened = fixture.file(Kek::default());
            reopened.read().unwrap();
            reopened.deks()
        };

        file.request_rotation().unwrap();
        assert!(stored().needs_rotation);

        // The ring lists the key for new data first.
        let ring = file.begin().unwrap();
        let new = stored().pending.unwrap();
        assert_eq!(stored().current.as_ref(), Some(&old));
        assert_eq!(*ring.to_bytes(), [new.as_bytes(), old.as_bytes()].concat());

        file.finish().unwrap();
        assert_eq!(*stored().ring().unwrap().to_bytes(), new.as_bytes());
        assert!(!stored().rotation_due());
    }

    #[test]
    fn peek_finds_the_matching_certificate_and_changes_no_file() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::default());
        let (old, new) = (fixture.new_cert_and_key(), fixture.new_cert_and_key());
        write(&file, &old, None);

        fs::write(
            fixture.certificates().join(PENDING_CERT_NAME),
            &new.certificate_pem,
        )
        .unwrap();
        assert_eq!(file.peek().unwrap(), old);

        fs::write(file.key_path(), new.key.to_block().encode().as_bytes()).unwrap();
        assert_eq!(file.peek().unwrap(), new);
        assert_eq!(
            fixture.file_names(),
            [PENDING_CERT_NAME, CERT_NAME, KEY_NAME]
        );
    }

    #[test]
    fn damaged_dek_header_is_not_taken_for_a_lock_or_a_missing_dek() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::default());
        let pair = fixture.new_cert_and_key();
        write(&file, &pair, None);

        let mut block = pair.key.to_block();
        block.headers.push(("raft-dek".into(), "***".into()));
        fs::write(file.key_path(), block.encode().as_bytes()).unwrap();
        assert!(matches!(file.read(), Err(KeyFileError::Headers(_))));
    }

    #[test]
    fn locked_sec1_key_keeps_its_encryption_headers() {
        let fixture = Fixture::new();
        let pair = fixture.cluster.cert_and_sec1_key();
        let file = fixture.file(Kek::new(b"kek", 1));
        write(&file, &pair, None);

        file.ensure_dek().unwrap();
        assert_eq!(fixture.file(file.kek()).read().unwrap(), pair);
    }

    #[test]
    fn unlock_key_must_open_both_the_private_key_and_the_deks() {
        let key = PrivateKey::generate().unwrap().to_traditional().unwrap();
        let keys = [b"one", b"two"].map(|key| UnlockKey::from_bytes(key).unwrap());

        // The passwords of the private key and of the DEKs. An empty one means no encryption.
        for (of_key, of_deks, expected) in [
            ("", "", Ok("")),
            ("two", "two", Ok("two")),
            ("", "two", Ok("two")),
            ("two", "", Err(NoMatchingKey)),
            ("two", "other", Err(NoMatchingKey)),
            ("other", "two", Err(NoMatchingKey)),
        ] {
            let block = match of_key {
                "" => key.to_block(),
                password => key_cipher::encrypt(&key, password.as_bytes()).unwrap(),
            };
            let kek = |password: &str| Kek::new(password.as_bytes(), 5);
            let content = encode_with_headers(block, &deks(1, None), &kek(of_deks)).unwrap();

            let found = ParsedKeyFile::parse(content.as_bytes())
                .unwrap()
                .find_kek(&keys);
            assert_eq!(found, expected.map(kek), "{of_key:?}, {of_deks:?}");
        }
    }

    #[test]
    fn debug_output_hides_the_kek_and_the_deks() {
        let file = KeyFile::new(Path::new(""), Kek::new(&[201; 32], 1));
        file.set_initial_dek(Dek::from_bytes(&[202; 32]));
        let text = format!("{file:?}");
        assert!(!text.contains("201") && !text.contains("202"), "{text}");
    }

    #[test]
    fn damaged_content_of_a_pem_block_is_refused() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::default());
        write(&file, &fixture.new_cert_and_key(), None);
        let damage = |path, label| fs::write(path, Block::new(label, [0]).encode().as_bytes());

        damage(file.certificate_path(), pem::CERTIFICATE).unwrap();
        assert!(matches!(file.read(), Err(KeyFileError::Mismatch(_))));

        damage(file.key_path(), "PRIVATE KEY").unwrap();
        assert!(matches!(file.read(), Err(KeyFileError::Key { .. })));
    }

    #[test]
    fn writes_are_blocked_while_the_keys_are_lent() {
        let fixture = Fixture::new();
        let file = fixture.file(Kek::default());
        write(&file, &fixture.new_cert_and_key(), None);

        assert!(file.with_lock(|_| file.state.is_locked()));
        assert!(file.with_verified_key(|_| file.state.is_locked()).unwrap());
    }

    #[test]
    fn verified_key_says_whether_the_file_is_locked() {
        let fixture = Fixture::new();
        for (kek, is_locked) in [(Kek::default(), false), (Kek::new(b"kek", 1), true)] {
            let file = fixture.file(kek);
            write(&file, &fixture.cluster.cert_and_sec1_key(), None);
            assert_eq!(
                file.with_verified_key(|key| key.kek.key().is_some())
                    .unwrap(),
                is_locked
            );
        }
    }
}
