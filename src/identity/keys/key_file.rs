//! The node key file and the certificate beside it.
//!
//! One [`KeyFile`] owns the two files `swarm-node.key` and `swarm-node.crt`; all work on them goes
//! through its lock. The key's PEM headers carry the version of the key-encryption key (KEK) and the
//! raft data keys, so key, headers and KEK can never get out of step.
//!
//! The pair is replaced so that a crash at any point leaves a pair: the new certificate is put beside
//! the old one under another name, then the key is replaced, then the certificate is moved into
//! place. A reader that finds a key without its certificate looks for the other name.
//!
//! The KEK changes in one write of the key file. Which one counts is decided by the versions: an older one never
//! replaces a newer one ([`KeyFile::follow_kek`]). Another file of the node may hang on the KEK as well
//! ([`KekFollower`]); it opens with both while the KEK changes, so that a kill at any point locks nobody out.
//!
//! The content of a node key file, looked at without touching the file: is it locked, does a key fit, which data
//! keys does it carry. For whoever looks at a node that does not run, or that cannot run yet.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use zeroize::Zeroizing;

use super::dek::{Dek, DekError, DekHeaders};
use super::key_cipher;
use super::unlock_key::UnlockKey;
use crate::identity::files::{self, FileError};
use crate::identity::pki::cert::Certificate;
use crate::identity::pki::pem::{self, Block};
use crate::identity::pki::private_key::{KeyError, PrivateKey};

const KEY_NAME: &str = "swarm-node.key";
const CERT_NAME: &str = "swarm-node.crt";
/// The new certificate while a pair is being replaced.
const NEXT_CERT_NAME: &str = ".swarm-node.crt";
/// A key that very old versions may have left.
const OLD_KEY_NAME: &str = ".swarm-node.key";

pub(super) const KEK_VERSION: &str = "kek-version";

/// What can go wrong with the node key file.
#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    #[error(transparent)]
    File(#[from] FileError),
    /// The key is encrypted, and the KEK is absent or wrong.
    #[error("the node key {path} is locked: no or a wrong unlock key was given", path = .0.display())]
    InvalidKek(PathBuf),
    #[error("unable to read TLS key headers: {0}")]
    Headers(DekError),
    #[error("the node key {path} cannot be used: {error}", path = path.display())]
    Key { path: PathBuf, error: KeyError },
    #[error("the certificate {path} does not belong to the node key", path = .0.display())]
    Mismatch(PathBuf),
    #[error("two different unlock keys have the same version {0}; the node key stays as it is")]
    KekConflict(u64),
}

impl KeyFileError {
    /// Whether the key or the certificate is simply not there.
    pub fn is_missing(&self) -> bool {
        matches!(self, KeyFileError::File(error) if error.is_missing())
    }
}

/// A key-encryption key and its version. Without a key, the file is written in clear.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Kek {
    /// Empty if there is none.
    key: Zeroizing<Vec<u8>>,
    /// Index of the cluster object the key came from; 0 if never locked.
    pub version: u64,
}

impl Kek {
    /// A KEK with these bytes; empty bytes mean none.
    pub fn new(key: &[u8], version: u64) -> Kek {
        Kek {
            key: Zeroizing::new(key.to_vec()),
            version,
        }
    }

    /// The bytes, if there are any.
    pub fn key(&self) -> Option<&[u8]> {
        Some(self.key.as_slice()).filter(|key| !key.is_empty())
    }
}

impl std::fmt::Debug for Kek {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let set = self.key().is_some();
        write!(f, "Kek {{ set: {set}, version: {} }}", self.version)
    }
}

/// A file of this node whose own key is wrapped by the KEK, as the node key is.
pub trait KekFollower: Send + Sync {
    /// Makes sure, durably, that the file opens with each of these, and with nothing else.
    fn wrap_for(&self, keks: &[&Kek]) -> Result<(), FileError>;
}

/// What became of a KEK that was offered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KekChange {
    /// The file stays as it is, byte for byte.
    Kept,
    /// The file was in clear, and is locked now. The data key is to be exchanged.
    Locked,
    /// The file is under another KEK.
    Replaced,
    /// The file was locked, and is in clear now.
    Unlocked,
}

/// A node's certificate bundle and private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodePair {
    /// Leaf first, then intermediates.
    pub certificate_pem: Vec<u8>,
    pub key: PrivateKey,
}

/// Keeper of the node key file.
pub struct KeyFile {
    dir: PathBuf,
    state: Mutex<State>,
    follower: OnceLock<Arc<dyn KekFollower>>,
}

impl std::fmt::Debug for KeyFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyFile")
            .field("dir", &self.dir)
            .field("state", &*self.state.lock())
            .finish_non_exhaustive()
    }
}

/// What is known of the file: under which KEK it is, and its data keys.
#[derive(Debug, Default)]
struct State {
    kek: Kek,
    deks: DekHeaders,
}

impl KeyFile {
    /// The key file in `dir` (a state directory's `certificates/`), to be opened with this KEK if it
    /// is encrypted. Touches nothing yet.
    pub fn new(dir: &Path, kek: Kek) -> KeyFile {
        let state = State {
            kek,
            deks: DekHeaders::default(),
        };
        KeyFile {
            dir: dir.to_owned(),
            state: Mutex::new(state),
            follower: OnceLock::new(),
        }
    }

    pub fn key_path(&self) -> PathBuf {
        self.dir.join(KEY_NAME)
    }

    pub fn certificate_path(&self) -> PathBuf {
        self.dir.join(CERT_NAME)
    }

    /// Names the file that changes its KEK together with this one. Only the first is taken.
    pub fn set_follower(&self, follower: Arc<dyn KekFollower>) {
        let _ = self.follower.set(follower);
    }

    /// The KEK the file is written under.
    pub fn kek(&self) -> Kek {
        self.state.lock().kek.clone()
    }

    /// The data keys, as last read or written.
    pub fn deks(&self) -> DekHeaders {
        self.state.lock().deks.clone()
    }

    /// The data key in use, if this node has one.
    pub fn dek(&self) -> Option<Dek> {
        self.state.lock().deks.current.clone()
    }

    /// Brings a key that a very old version left behind into place, or removes it.
    pub fn migrate(&self) -> Result<(), KeyFileError> {
        let _state = self.state.lock();
        let old = self.dir.join(OLD_KEY_NAME);
        let Some(content) = files::read_if_present(&old)? else {
            return Ok(());
        };
        let certificate = files::read_if_present(&self.certificate_path())?;
        let pairs = match (PrivateKey::from_pem(&content), certificate) {
            (Ok(key), Some(certificate)) => is_pair(&certificate, &key),
            _ => false,
        };
        if pairs {
            files::rename(&old, &self.key_path())?;
        } else {
            files::remove(&old)?;
        }
        Ok(())
    }

    /// Reads the pair, decrypting the key if needed, and finishes a replacement that was interrupted.
    /// A plain key is accepted whatever the KEK. The data keys are taken into memory even if the
    /// certificate turns out to be missing, so that the next write keeps them.
    pub fn read(&self) -> Result<NodePair, KeyFileError> {
        let mut state = self.state.lock();
        let (block, key) = self.read_key(&state.kek)?;
        if !KeyText::of(&block).is_locked() {
            // Whoever gives a key need not know whether there is a lock.
            state.kek = Kek::default();
        }
        state.deks = self.read_deks(&block, &state.kek)?;
        let version = block.header(KEK_VERSION).map(str::parse);
        if let Some(Ok(version)) = version {
            state.kek.version = version;
        }
        let certificate_pem = self.read_certificate(&key)?;
        files::sweep_temporary(&self.dir);
        if files::readable_by_others(&self.key_path()) {
            let path = self.key_path();
            tracing::warn!(path = %path.display(), "the node key can be read by others; chmod 600 it");
        }
        Ok(NodePair {
            certificate_pem,
            key,
        })
    }

    /// Replaces certificate and key. A new KEK encrypts the key and its data keys (or, if it is empty,
    /// leaves them in clear); `None` keeps the present one, and so does one that is older. A worker's KEK has
    /// the version 0 and always counts.
    pub fn write(
        &self,
        certificate_pem: &[u8],
        key: &PrivateKey,
        new_kek: Option<Kek>,
    ) -> Result<(), KeyFileError> {
        let mut state = self.state.lock();
        let new_kek = new_kek.filter(|new| new.version == 0 || new.version >= state.kek.version);
        let kek = new_kek.unwrap_or_else(|| state.kek.clone());
        files::ensure_dir(&self.dir, files::PUBLIC_DIR)?;
        let next = self.dir.join(NEXT_CERT_NAME);
        let bundle = pem::normalize_bundle(certificate_pem);
        files::write_atomic(&next, &bundle, files::PUBLIC_FILE)?;
        self.write_under(&mut state, key, kek)?;
        files::rename(&next, &self.certificate_path())?;
        Ok(())
    }

    /// Goes over to the KEK that the cluster has for its managers, if it is newer than the present one and
    /// another. Nothing changes in memory if the write fails.
    pub fn follow_kek(&self, new: Kek) -> Result<KekChange, KeyFileError> {
        let mut state = self.state.lock();
        let is_same = new.key() == state.kek.key();
        if new.version == state.kek.version && !is_same {
            return Err(KeyFileError::KekConflict(new.version));
        }
        if new.version <= state.kek.version || is_same {
            return Ok(KekChange::Kept);
        }
        let change = match (state.kek.key(), new.key()) {
            (None, _) => KekChange::Locked,
            (_, None) => KekChange::Unlocked,
            _ => KekChange::Replaced,
        };
        let (_, key) = self.read_key(&state.kek)?;
        self.write_under(&mut state, &key, new)?;
        Ok(change)
    }

    /// Goes over to this KEK whatever its version: for a member that joins its group anew, which may have gone
    /// back to an earlier state.
    pub fn adopt_kek(&self, new: Kek) -> Result<(), KeyFileError> {
        let mut state = self.state.lock();
        if new == state.kek {
            return Ok(());
        }
        let (_, key) = self.read_key(&state.kek)?;
        self.write_under(&mut state, &key, new)
    }

    /// The node is no manager any more: no data keys, and nothing is locked.
    pub fn release(&self) -> Result<(), KeyFileError> {
        let mut state = self.state.lock();
        let (_, key) = self.read_key(&state.kek)?;
        let deks = std::mem::take(&mut state.deks);
        let written = self.write_under(&mut state, &key, Kek::default());
        if written.is_err() {
            state.deks = deks;
        }
        written
    }

    /// Writes the key under this KEK. What was on the disk in clear until now is not to be used for long: a data
    /// key that gets its first KEK is marked for an exchange.
    fn write_under(
        &self,
        state: &mut State,
        key: &PrivateKey,
        kek: Kek,
    ) -> Result<(), KeyFileError> {
        let changes = kek.key() != state.kek.key();
        let mut deks = state.deks.clone();
        deks.needs_rotation |= state.kek.key().is_none() && changes && deks.current.is_some();
        let mut block = self.key_block(key, &kek)?;
        block.headers.extend(headers(&deks, &kek)?);
        let follower = self.follower.get().filter(|_| changes);
        if let Some(follower) = follower {
            follower.wrap_for(&[&state.kek, &kek])?;
            fail::fail_point!("kek::before_key");
        }
        self.write_key(&block)?;
        fail::fail_point!("kek::after_key");
        (state.kek, state.deks) = (kek, deks);
        if let Some(follower) = follower
            && let Err(error) = follower.wrap_for(&[&state.kek])
        {
            tracing::warn!(%error, "a file still opens with the former unlock key too; the next start sees to it");
        }
        Ok(())
    }

    /// Changes the data keys. The key itself stays as it is, byte for byte, with its encryption; the
    /// other headers are written anew. Nothing changes in memory if the write fails.
    pub fn update_deks<R>(
        &self,
        change: impl FnOnce(&mut DekHeaders) -> Result<R, KeyFileError>,
    ) -> Result<R, KeyFileError> {
        let mut state = self.state.lock();
        let mut deks = state.deks.clone();
        let result = change(&mut deks)?;
        self.write_headers(&deks, &state.kek)?;
        state.deks = deks;
        Ok(result)
    }

    /// Writes the headers anew and leaves the key itself alone, which is under the key of this KEK.
    fn write_headers(&self, deks: &DekHeaders, kek: &Kek) -> Result<(), KeyFileError> {
        let mut block = self.block_of(&files::read(&self.key_path())?)?;
        block
            .headers
            .retain(|(name, _)| key_cipher::is_encryption_header(name));
        block.headers.extend(headers(deks, kek)?);
        self.write_key(&block)
    }

    /// Runs `f` while nobody changes the key, the certificate or the data keys. `f` is told the data keys and
    /// whether the file is encrypted; it may read the files and may not call this keeper.
    pub fn while_unchanged<R>(&self, f: impl FnOnce(&DekHeaders, bool) -> R) -> R {
        let state = self.state.lock();
        f(&state.deks, state.kek.key().is_some())
    }

    /// The data key in use; makes and writes one if there is none.
    pub fn ensure_dek(&self) -> Result<Dek, KeyFileError> {
        if let Some(present) = self.dek() {
            return Ok(present);
        }
        let fresh = Dek::generate().map_err(KeyFileError::Headers)?;
        self.update_deks(|deks| Ok(deks.current.get_or_insert(fresh).clone()))
    }

    /// Sets the data keys that the first write of a new file will carry.
    pub(crate) fn set_initial_dek(&self, dek: Dek) {
        self.state.lock().deks.current.get_or_insert(dek);
    }

    fn block_of(&self, content: &[u8]) -> Result<Block, KeyFileError> {
        pem::first(content).ok_or_else(|| self.key_error(KeyError::NotPem))
    }

    fn read_key(&self, kek: &Kek) -> Result<(Block, PrivateKey), KeyFileError> {
        let content = Zeroizing::new(files::read(&self.key_path())?);
        let block = self.block_of(&content)?;
        let key = key_cipher::decrypt(&block, kek.key()).map_err(|error| match error {
            KeyError::Encrypted | KeyError::WrongPassword => {
                KeyFileError::InvalidKek(self.key_path())
            }
            error => self.key_error(error),
        })?;
        Ok((block, key))
    }

    fn read_deks(&self, block: &Block, kek: &Kek) -> Result<DekHeaders, KeyFileError> {
        DekHeaders::from_headers(&block.headers, kek.key()).map_err(|error| match error {
            DekError::InvalidKek(_) => KeyFileError::InvalidKek(self.key_path()),
            error => KeyFileError::Headers(error),
        })
    }

    fn read_certificate(&self, key: &PrivateKey) -> Result<Vec<u8>, KeyFileError> {
        let path = self.certificate_path();
        let error = match files::read(&path) {
            Ok(certificate) if is_pair(&certificate, key) => return Ok(certificate),
            Ok(_) => KeyFileError::Mismatch(path.clone()),
            Err(error) => KeyFileError::File(error),
        };
        let next = self.dir.join(NEXT_CERT_NAME);
        match files::read_if_present(&next)? {
            Some(certificate) if is_pair(&certificate, key) => {
                files::rename(&next, &path)?;
                Ok(certificate)
            }
            Some(_) => {
                files::remove(&next)?;
                Err(error)
            }
            None => Err(error),
        }
    }

    /// Reads the pair like [`KeyFile::read`], but leaves an interrupted write unfinished.
    pub fn peek(&self) -> Result<NodePair, KeyFileError> {
        let (_, key) = self.read_key(&self.kek())?;
        let next = files::read_if_present(&self.dir.join(NEXT_CERT_NAME))?;
        let certificate_pem = match next.filter(|next| is_pair(next, &key)) {
            Some(next) => next,
            None => files::read(&self.certificate_path())?,
        };
        if !is_pair(&certificate_pem, &key) {
            return Err(KeyFileError::Mismatch(self.certificate_path()));
        }
        Ok(NodePair {
            certificate_pem,
            key,
        })
    }

    fn key_block(&self, key: &PrivateKey, kek: &Kek) -> Result<Block, KeyFileError> {
        match kek.key() {
            Some(password) => {
                key_cipher::encrypt(key, password).map_err(|error| self.key_error(error))
            }
            None => Ok(key.to_block()),
        }
    }

    fn write_key(&self, block: &Block) -> Result<(), KeyFileError> {
        let content = block.encode();
        files::write_atomic(&self.key_path(), content.as_bytes(), files::PRIVATE_FILE)?;
        Ok(())
    }

    fn key_error(&self, error: KeyError) -> KeyFileError {
        KeyFileError::Key {
            path: self.key_path(),
            error,
        }
    }
}

/// All headers of a key file but those of its encryption.
fn headers(deks: &DekHeaders, kek: &Kek) -> Result<Vec<(String, String)>, KeyFileError> {
    let mut headers = deks.to_headers(kek.key()).map_err(KeyFileError::Headers)?;
    headers.push((KEK_VERSION.to_owned(), kek.version.to_string()));
    Ok(headers)
}

/// Whether the first certificate of a bundle belongs to a key.
fn is_pair(certificate_pem: &[u8], key: &PrivateKey) -> bool {
    let Some(block) = pem::first(certificate_pem) else {
        return false;
    };
    match (Certificate::from_der(&block.der), key.public_key_info()) {
        (Ok(certificate), Ok(public)) => certificate.matches_key(&public),
        _ => false,
    }
}

/// The text of a node key file.
pub struct KeyText {
    block: Block,
}

/// The file is locked, and none of the keys that were given fits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("node is locked, and needs a valid unlock key")]
pub struct NoKeyFits;

impl KeyText {
    /// `None` if it holds no key.
    pub fn parse(content: &[u8]) -> Option<KeyText> {
        pem::first(content).map(|block| KeyText { block })
    }

    pub(crate) fn of(block: &Block) -> KeyText {
        let block = block.clone();
        KeyText { block }
    }

    /// Whether an unlock key is needed for the key or its data keys.
    pub fn is_locked(&self) -> bool {
        key_cipher::is_encrypted(&self.block)
            || matches!(self.deks(&Kek::default()), Err(DekError::InvalidKek(_)))
    }

    /// The KEK that opens the file: none if it is not locked, else the first of these that does.
    pub fn fitting(&self, keys: &[UnlockKey]) -> Result<Kek, NoKeyFits> {
        let version = self.block.header(KEK_VERSION).map(str::parse);
        let version = version.and_then(Result::ok).unwrap_or_default();
        if !self.is_locked() {
            return Ok(Kek::new(&[], version));
        }
        let keks = keys.iter().map(|key| Kek::new(key.as_bytes(), version));
        keks.into_iter()
            .find(|kek| {
                self.deks(kek).is_ok() && key_cipher::decrypt(&self.block, kek.key()).is_ok()
            })
            .ok_or(NoKeyFits)
    }

    /// The data keys.
    pub fn deks(&self, kek: &Kek) -> Result<DekHeaders, DekError> {
        DekHeaders::from_headers(&self.block.headers, kek.key())
    }
}

#[cfg(test)]
mod tests {
    //! The pair on disk: its form, its encryption, and what a crash leaves behind.

    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use tempfile::TempDir;

    use super::*;
    use crate::api::roles::Role;
    use crate::identity::testutil::{TestCluster, openssl_ok};

    struct Place {
        dir: TempDir,
        cluster: TestCluster,
    }

    impl Place {
        fn new() -> Place {
            Place {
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

        fn pair(&self) -> NodePair {
            self.cluster.pair("node", Role::Manager)
        }

        fn names(&self) -> Vec<String> {
            let entries = fs::read_dir(self.certificates()).unwrap();
            let mut names: Vec<String> = entries
                .map(|entry| entry.unwrap().file_name().into_string().unwrap())
                .collect();
            names.sort();
            names
        }

        fn mode(&self, name: &str) -> u32 {
            let found = fs::metadata(self.certificates().join(name)).unwrap();
            found.permissions().mode() & 0o7777
        }
    }

    fn write(file: &KeyFile, pair: &NodePair, kek: Option<Kek>) {
        file.write(&pair.certificate_pem, &pair.key, kek).unwrap();
    }

    #[test]
    fn the_file_of_an_unlocked_manager() {
        let place = Place::new();
        let file = place.file(Kek::default());
        let pair = place.pair();
        write(&file, &pair, None);
        let dek = file.ensure_dek().unwrap();
        assert_eq!(file.ensure_dek().unwrap(), dek);

        let text = fs::read_to_string(file.key_path()).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "-----BEGIN PRIVATE KEY-----");
        assert_eq!(lines[1], "kek-version: 0");
        assert!(lines[2].starts_with("raft-dek: Ei"), "{}", lines[2]);
        assert_eq!(lines[3], "");
        assert!(lines[4..].iter().all(|line| !line.contains(':')));
        assert_eq!(place.mode(KEY_NAME), 0o600);
        assert_eq!(place.mode(CERT_NAME), 0o644);
        assert_eq!(place.names(), [CERT_NAME, KEY_NAME]);

        let again = place.file(Kek::default());
        assert_eq!(again.read().unwrap(), pair);
        assert_eq!(again.dek(), Some(dek));
    }

    #[test]
    fn rewriting_keeps_the_data_keys() {
        let place = Place::new();
        let file = place.file(Kek::default());
        write(&file, &place.pair(), None);
        let dek = file.ensure_dek().unwrap();
        let next = place.pair();
        write(&file, &next, None);
        let again = place.file(Kek::default());
        assert_eq!(again.read().unwrap(), next);
        assert_eq!(again.dek(), Some(dek));
    }

    #[test]
    fn a_locked_file() {
        let place = Place::new();
        let kek = Kek::new(b"kek", 7);
        let file = place.file(Kek::default());
        let pair = place.pair();
        write(&file, &pair, Some(kek.clone()));
        let dek = file.ensure_dek().unwrap();
        let text = fs::read_to_string(file.key_path()).unwrap();
        assert!(text.starts_with("-----BEGIN ENCRYPTED PRIVATE KEY-----\nkek-version: 7\n"));
        assert!(text.contains("raft-dek: CAESM"));
        // OpenSSL knows no headers in a PKCS#8 file.
        let bare = pem::first(text.as_bytes()).unwrap();
        let bare = Block::new(&bare.label, bare.der.to_vec()).encode();
        fs::write(place.dir.path().join("bare"), bare.as_bytes()).unwrap();
        openssl_ok(
            place.dir.path(),
            &["pkey", "-in", "bare", "-passin", "pass:kek", "-noout"],
        );

        let again = place.file(Kek::new(b"kek", 0));
        assert_eq!(again.read().unwrap(), pair);
        assert_eq!(again.dek(), Some(dek));
        assert_eq!(again.kek(), kek);
        for wrong in [Kek::default(), Kek::new(b"other", 7)] {
            let error = place.file(wrong).read().unwrap_err();
            assert!(matches!(error, KeyFileError::InvalidKek(_)), "{error}");
        }
        write(&again, &pair, Some(Kek::new(b"", 8)));
        let text = fs::read_to_string(file.key_path()).unwrap();
        assert!(text.starts_with("-----BEGIN PRIVATE KEY-----\nkek-version: 8\n"));
        assert_eq!(place.file(Kek::default()).read().unwrap(), pair);
    }

    // A wrong key may unpad the older form by chance, and what comes out may even look like a
    // key; the sealed data key has the last word.
    #[test]
    fn a_key_that_only_seems_to_open() {
        let place = Place::new();
        let pair = place.pair();
        let real = Kek::new(b"real", 0);
        let file = place.file(real.clone());
        write(&file, &pair, None);
        file.ensure_dek().unwrap();
        // The key body in clear, beside a data key that is sealed: as if any KEK opened the body.
        let sealed = pem::first(&fs::read(file.key_path()).unwrap()).unwrap();
        let forged = Block {
            headers: sealed.headers,
            ..pair.key.to_block()
        };
        fs::write(file.key_path(), forged.encode().as_bytes()).unwrap();
        let error = place.file(Kek::new(b"false", 0)).read().unwrap_err();
        assert!(matches!(error, KeyFileError::InvalidKek(_)), "{error}");
        assert_eq!(place.file(real).read().unwrap(), pair);
    }

    #[test]
    fn changing_the_data_keys_leaves_the_key_alone() {
        let place = Place::new();
        let file = place.file(Kek::new(b"kek", 3));
        write(&file, &place.pair(), None);
        let before = pem::first(&fs::read(file.key_path()).unwrap()).unwrap();
        file.update_deks(|deks| {
            deks.current = Some(Dek::from_bytes(&[1; 32]));
            deks.pending = Some(Dek::from_bytes(&[2; 32]));
            Ok(())
        })
        .unwrap();
        let after = pem::first(&fs::read(file.key_path()).unwrap()).unwrap();
        assert_eq!((before.label, before.der), (after.label, after.der));
        let read = place.file(Kek::new(b"kek", 0));
        read.read().unwrap();
        assert_eq!(read.deks(), file.deks());
        assert!(read.deks().rotation_due());

        let refused: Result<(), _> =
            file.update_deks(|_| Err(KeyFileError::Headers(DekError::PendingWithoutCurrent)));
        assert!(refused.is_err());
        assert_eq!(read.deks(), file.deks());
    }

    #[test]
    fn a_crash_between_key_and_certificate() {
        let place = Place::new();
        let file = place.file(Kek::default());
        let (old, new) = (place.pair(), place.pair());
        write(&file, &old, None);
        let next = place.certificates().join(NEXT_CERT_NAME);

        // Before the key was written: the old pair, and a stray certificate nobody looks at.
        fs::write(&next, &new.certificate_pem).unwrap();
        assert_eq!(place.file(Kek::default()).read().unwrap(), old);

        // After the key was written.
        let block = file.key_block(&new.key, &Kek::default()).unwrap();
        file.write_key(&block).unwrap();
        fs::write(place.certificates().join(".tmp-swarm-node.keyX"), "half").unwrap();
        assert_eq!(place.file(Kek::default()).read().unwrap(), new);
        assert_eq!(place.names(), [CERT_NAME, KEY_NAME]);
        let stored = fs::read(file.certificate_path()).unwrap();
        assert_eq!(stored, new.certificate_pem);
    }

    #[test]
    fn a_foreign_temporary_certificate_is_removed() {
        let place = Place::new();
        let file = place.file(Kek::default());
        write(&file, &place.pair(), None);
        let next = place.certificates().join(NEXT_CERT_NAME);

        fs::write(file.certificate_path(), place.pair().certificate_pem).unwrap();
        fs::write(&next, place.pair().certificate_pem).unwrap();
        let error = file.read().unwrap_err();
        assert!(matches!(error, KeyFileError::Mismatch(_)), "{error}");
        assert!(!next.exists());

        fs::remove_file(file.certificate_path()).unwrap();
        fs::write(&next, "garbage").unwrap();
        assert!(file.read().unwrap_err().is_missing());
        assert!(!next.exists());
    }

    #[test]
    fn keys_of_very_old_versions() {
        let place = Place::new();
        let file = place.file(Kek::default());
        let pair = place.pair();
        write(&file, &pair, None);
        let old = place.certificates().join(OLD_KEY_NAME);
        fs::write(&old, place.pair().key.to_block().encode().as_bytes()).unwrap();
        file.migrate().unwrap();
        assert!(!old.exists());
        fs::rename(file.key_path(), &old).unwrap();
        file.migrate().unwrap();
        assert_eq!(file.read().unwrap(), pair);
        file.migrate().unwrap();
    }

    #[test]
    fn a_reader_always_finds_a_whole_file() {
        let place = Place::new();
        let file = place.file(Kek::default());
        let pair = place.pair();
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
    fn garbage_is_named() {
        let place = Place::new();
        let file = place.file(Kek::default());
        assert!(file.read().unwrap_err().is_missing());
        write(&file, &place.pair(), None);
        fs::write(file.key_path(), "garbage").unwrap();
        let error = file.read().unwrap_err().to_string();
        assert!(
            error.contains("swarm-node.key") && error.contains("invalid pem bytes"),
            "{error}"
        );
    }

    // 02-A24 03-A21
    #[test]
    fn the_unlock_key_of_the_cluster_is_followed() {
        let place = Place::new();
        let file = place.file(Kek::default());
        let pair = place.pair();
        write(&file, &pair, None);
        let dek = file.ensure_dek().unwrap();
        let text = || fs::read(file.key_path()).unwrap();
        for (key, version, expected) in [
            ("", 3, Some(KekChange::Kept)),
            ("one", 5, Some(KekChange::Locked)),
            ("one", 5, Some(KekChange::Kept)),
            ("two", 5, None),
            ("", 5, None),
            ("two", 4, Some(KekChange::Kept)),
            ("one", 9, Some(KekChange::Kept)),
            ("two", 6, Some(KekChange::Replaced)),
            ("", 7, Some(KekChange::Unlocked)),
            ("one", 6, Some(KekChange::Kept)),
        ] {
            let (before, was_due) = (text(), file.deks().needs_rotation);
            let change = file.follow_kek(Kek::new(key.as_bytes(), version)).ok();
            assert_eq!(change, expected, "{key:?} {version}");
            let stays = matches!(change, None | Some(KekChange::Kept));
            assert_eq!(text() == before, stays, "{key:?} {version}");
            // Only what was in clear is exchanged.
            let is_due = was_due || change == Some(KekChange::Locked);
            assert_eq!(file.deks().needs_rotation, is_due);
            let again = place.file(file.kek());
            assert_eq!(again.read().unwrap(), pair);
            assert_eq!((again.kek(), again.deks()), (file.kek(), file.deks()));
            assert_eq!(again.dek().as_ref(), Some(&dek));
        }
    }

    // A renewal that was begun before the unlock key changed brings the former one.
    #[test]
    fn a_renewal_does_not_bring_an_old_unlock_key_back() {
        let place = Place::new();
        let file = place.file(Kek::new(b"new", 0));
        write(&file, &place.pair(), Some(Kek::new(b"new", 9)));
        let next = place.pair();
        write(&file, &next, Some(Kek::new(b"old", 8)));
        assert_eq!(file.kek(), Kek::new(b"new", 9));
        assert_eq!(place.file(Kek::new(b"new", 0)).read().unwrap(), next);
        // Whoever joins a group that has gone back in time takes what it has now.
        file.adopt_kek(Kek::new(b"old", 8)).unwrap();
        assert_eq!(place.file(Kek::new(b"old", 0)).read().unwrap(), next);
        // A worker is not locked, whatever was before.
        file.ensure_dek().unwrap();
        file.release().unwrap();
        let released = place.file(Kek::default());
        assert_eq!(released.read().unwrap(), next);
        assert_eq!((released.dek(), released.kek()), (None, Kek::default()));
    }

    // A key that is given although the node is not locked does no harm, and locks nothing.
    #[test]
    fn an_unlock_key_that_is_not_needed() {
        let place = Place::new();
        let file = place.file(Kek::default());
        let pair = place.pair();
        write(&file, &pair, None);
        file.ensure_dek().unwrap();
        let given = place.file(Kek::new(b"given", 0));
        assert_eq!(given.read().unwrap(), pair);
        assert_eq!(given.kek().key(), None);
        let change = given.follow_kek(Kek::new(b"given", 4)).unwrap();
        assert_eq!(change, KekChange::Locked);
    }
}
