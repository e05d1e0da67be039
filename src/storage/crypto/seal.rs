//! Encryption at rest of rows, log entries and local records. To *seal* a value is to encrypt and
//! authenticate it with AES-256-GCM, and to *open* it is the reverse.
//!
//! A [`DekRing`] holds the node's data encryption keys (DEKs): the current one, and older ones that
//! a rotation still needs. A [`Sealer`] derives keys from them for one salt and label, so a value
//! copied to another database or raft log does not open there.
//!
//! The associated data binds each value to its location (column family and key, or an entry's raft
//! group, index, term and type) and covers the header, so swapped or modified values are detected.
//! A sealed value has this layout, with sizes in bytes:
//!
//! ```text
//! format 1 | key ID 4 | generation 4 | caller's header n | nonce 12 | ciphertext | tag 16
//! ```
//!
//! Random 96-bit nonces limit how often a key may be used. Each sealer therefore derives its key
//! for a random *generation*, chosen at creation and after every 2^31 values, so no counter has to
//! be persisted. Bodies over 1 KiB are compressed before encryption if that makes them smaller.
//!
//! This module never stores or logs keys, and zeroizes DEKs on drop.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use parking_lot::{Mutex, RwLock};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use ring::{hkdf, hmac};
use zeroize::Zeroizing;

/// Size of a DEK, the same as SwarmKit's `raft-dek`.
pub(crate) const DEK_BYTES: usize = 32;
/// Bytes of the random, public salt of one database or log.
pub(crate) const SALT_BYTES: usize = 16;
/// Size of the truncated HMAC-SHA-256 in an index key.
pub(crate) const INDEX_HASH_BYTES: usize = 16;
/// Bytes that sealing adds to an uncompressed value, without the caller's header.
pub(crate) const SEAL_OVERHEAD_BYTES: usize = FIXED_HEADER_BYTES + NONCE_LEN + MAX_TAG_LEN;

const FORMAT_UNCOMPRESSED: u8 = 1;
/// The body is the uncompressed length (4 bytes, little endian), followed by an LZ4 block.
const FORMAT_LZ4: u8 = 2;
/// Format byte, key ID, generation.
const FIXED_HEADER_BYTES: usize = 1 + 4 + 4;
/// Shorter bodies are not worth compressing.
const COMPRESS_ABOVE_BYTES: usize = 1024;
/// Maximum body size. Far above any log entry; bounds allocation for a corrupt length.
const BODY_BYTES_MAX: usize = 64 << 20;
/// Values sealed per derived key. 2^31 random nonces collide with a probability below 2^-34.
const SEALS_PER_GENERATION_MAX: u64 = 1 << 31;
/// Capacity of the derived key cache, which is cleared when full. There is usually one generation
/// per process start.
const DERIVED_KEYS_MAX: usize = 1024;
/// Random nonces generated per system call.
const NONCE_BATCH: usize = 128;

/// A sealing or opening error. The caller adds which value it concerns.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    #[error(
        "sealed with data key {key_id}, which the node's key file does not hold (it holds \
         {available_ids})"
    )]
    UnknownKey {
        key_id: KeyId,
        available_ids: String,
    },
    /// The value was modified or moved from another location.
    #[error("authentication failed: the data was modified or belongs to another record")]
    Authentication,
    /// Not a sealed value of a known format.
    #[error("not a sealed record: {0}")]
    Format(String),
    /// Larger than 64 MiB.
    #[error("sealed record is too large: {bytes} bytes, limit {max}")]
    TooLarge { bytes: usize, max: usize },
    /// The system's random source or the cipher failed.
    #[error("cannot {0}: the cryptographic library failed")]
    Crypto(&'static str),
    #[error("invalid data key length {0}: expected 32 bytes")]
    KeyLength(usize),
}

/// A public identifier derived from a data key.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct KeyId(pub [u8; 4]);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", u32::from_be_bytes(self.0))
    }
}

impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A data-encryption key: 32 secret bytes, wiped when dropped, never printed.
#[derive(Clone)]
pub struct Dek(Zeroizing<[u8; DEK_BYTES]>);

impl Dek {
    /// Generates a random key.
    pub fn generate() -> Result<Dek, SealError> {
        let mut bytes = Zeroizing::new([0; DEK_BYTES]);
        fill_random(&mut bytes[..], "generate a data key")?;
        Ok(Dek(bytes))
    }

    /// Creates a key from exactly [`DEK_BYTES`] bytes.
    pub fn from_bytes(bytes: &[u8]) -> Result<Dek, SealError> {
        let wrong_length = |_| SealError::KeyLength(bytes.len());
        Ok(Dek(Zeroizing::new(bytes.try_into().map_err(wrong_length)?)))
    }

    /// Derives the key's public ID.
    pub fn id(&self) -> Result<KeyId, SealError> {
        let derived = self.derive::<4>(&[], &[b"swarm-manager key id"])?;
        Ok(KeyId(*derived))
    }

    /// Derives `N` bytes with HKDF-SHA-256.
    fn derive<const N: usize>(
        &self,
        salt: &[u8],
        info: &[&[u8]],
    ) -> Result<Zeroizing<[u8; N]>, SealError> {
        let mut derived = Zeroizing::new([0; N]);
        hkdf::Salt::new(hkdf::HKDF_SHA256, salt)
            .extract(&self.0[..])
            .expand(info, KeyLength(N))
            .and_then(|okm| okm.fill(&mut derived[..]))
            .map_err(|_| SealError::Crypto("derive a key"))?;
        Ok(derived)
    }
}

impl fmt::Debug for Dek {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.id() {
            Ok(id) => write!(f, "Dek({id})"),
            Err(_) => f.write_str("Dek"),
        }
    }
}

/// An HKDF output length in bytes.
pub(crate) struct KeyLength(pub usize);

impl hkdf::KeyType for KeyLength {
    fn len(&self) -> usize {
        self.0
    }
}

/// The data keys of this node: one to write with, and those still needed to read.
#[derive(Clone, Debug)]
pub struct DekRing {
    current: Dek,
    older: Vec<Dek>,
}

impl DekRing {
    /// Creates a ring that seals with `current` and also opens with `older`.
    pub fn new(current: Dek, older: Vec<Dek>) -> DekRing {
        DekRing { current, older }
    }

    pub fn single(current: Dek) -> DekRing {
        DekRing::new(current, Vec::new())
    }

    pub fn current(&self) -> &Dek {
        &self.current
    }

    /// Returns the keys used only for reading.
    pub(crate) fn older_keys(&self) -> &[Dek] {
        &self.older
    }

    /// Concatenates the keys, with the current one first, to pass them to a child process.
    pub(crate) fn to_bytes(&self) -> Zeroizing<Vec<u8>> {
        let keys: Vec<&[u8]> = self.all().map(|dek| &dek.0[..]).collect();
        Zeroizing::new(keys.concat())
    }

    /// Parses the result of [`DekRing::to_bytes`].
    pub(crate) fn from_bytes(bytes: &[u8]) -> Result<DekRing, SealError> {
        let mut keys = bytes.chunks(DEK_BYTES);
        let current = Dek::from_bytes(keys.next().unwrap_or_default())?;
        let older = keys.map(Dek::from_bytes).collect::<Result<_, _>>()?;
        Ok(DekRing::new(current, older))
    }

    fn all(&self) -> impl Iterator<Item = &Dek> {
        std::iter::once(&self.current).chain(&self.older)
    }

    /// Formats all key IDs for error messages.
    fn format_ids(&self) -> String {
        let ids = self.all().filter_map(|dek| dek.id().ok());
        ids.map(|id| id.to_string()).collect::<Vec<_>>().join(", ")
    }
}

/// Generates a public salt for a new database or log.
pub(crate) fn new_salt() -> Result<[u8; SALT_BYTES], SealError> {
    let mut salt = [0; SALT_BYTES];
    fill_random(&mut salt, "generate a salt")?;
    Ok(salt)
}

fn fill_random(target: &mut [u8], operation: &'static str) -> Result<(), SealError> {
    SystemRandom::new()
        .fill(target)
        .map_err(|_| SealError::Crypto(operation))
}

/// The inputs that select one of a sealer's derived keys.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct DerivedKeyId {
    dek: KeyId,
    generation: [u8; 4],
}

/// The derived key that new values are sealed with.
struct ActiveKey {
    id: DerivedKeyId,
    /// Exactly one key; a slice, so that `candidate_keys` can return it without allocating.
    key: Arc<[LessSafeKey]>,
    /// Values sealed with it so far.
    seals: AtomicU64,
}

/// A thread-safe cipher for the values of one database or log.
pub(crate) struct Sealer {
    salt: Vec<u8>,
    label: String,
    ring: ArcSwap<DekRing>,
    active: ArcSwap<ActiveKey>,
    /// Cached keys for opening values of other generations or older data keys.
    derived: RwLock<HashMap<DerivedKeyId, Arc<[LessSafeKey]>>>,
    seals_per_generation_max: u64,
    /// Random nonces that have not been used yet.
    nonces: Mutex<Vec<[u8; NONCE_LEN]>>,
}

/// An opened value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Opened<'a> {
    /// The caller's header, authenticated.
    pub header: &'a [u8],
    pub body: Vec<u8>,
}

/// The plaintext header of a sealed value. **Not authenticated** until the value is opened.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnverifiedHeader<'a> {
    pub key_id: KeyId,
    pub header: &'a [u8],
}

impl Sealer {
    /// Creates a sealer for one database or log (`salt`) and purpose (`label`, such as `rows`).
    pub(crate) fn new(ring: DekRing, salt: &[u8], label: &str) -> Result<Sealer, SealError> {
        let active = new_generation(&ring.current, salt, label)?;
        Ok(Sealer {
            salt: salt.to_vec(),
            label: label.to_owned(),
            ring: ArcSwap::from_pointee(ring),
            active: ArcSwap::from_pointee(active),
            derived: RwLock::new(HashMap::new()),
            seals_per_generation_max: SEALS_PER_GENERATION_MAX,
            nonces: Mutex::default(),
        })
    }

    /// Replaces the key ring. New values are sealed with its current key.
    pub(crate) fn set_keys(&self, ring: DekRing) -> Result<(), SealError> {
        let active = new_generation(&ring.current, &self.salt, &self.label)?;
        self.ring.store(Arc::new(ring));
        self.active.store(Arc::new(active));
        self.derived.write().clear();
        Ok(())
    }

    /// Returns the current key ring. A replacement database must be created with it.
    pub(crate) fn keys(&self) -> DekRing {
        DekRing::clone(&self.ring.load())
    }

    /// Reseals a value with the current data key. Returns `None` if it already uses that key.
    pub(crate) fn reseal(
        &self,
        context: &[&[u8]],
        header_bytes: usize,
        sealed: &[u8],
    ) -> Result<Option<Vec<u8>>, SealError> {
        if Sealer::peek(header_bytes, sealed)?.key_id == self.current_key_id() {
            return Ok(None);
        }
        let opened = self.open(context, header_bytes, sealed)?;
        self.seal(context, opened.header, &opened.body).map(Some)
    }

    /// Returns the ID of the data key that seals new values.
    pub(crate) fn current_key_id(&self) -> KeyId {
        self.active.load().id.dek
    }

    /// Seals `body`. `context` names its location and is required to open it. `header` is stored
    /// unencrypted but authenticated.
    pub(crate) fn seal(
        &self,
        context: &[&[u8]],
        header: &[u8],
        body: &[u8],
    ) -> Result<Vec<u8>, SealError> {
        if body.len() > BODY_BYTES_MAX {
            return Err(SealError::TooLarge {
                bytes: body.len(),
                max: BODY_BYTES_MAX,
            });
        }

        // Compress first, because ciphertext does not compress.
        let active = self.active_key()?;
        let compressed = compress(body);
        let (format, stored) = match &compressed {
            Some(block) => (FORMAT_LZ4, block.as_slice()),
            None => (FORMAT_UNCOMPRESSED, body),
        };
        let nonce = self.next_nonce()?;

        // Everything before the nonce stays in plaintext, and is authenticated as associated data.
        let mut sealed = Vec::with_capacity(SEAL_OVERHEAD_BYTES + header.len() + stored.len());
        sealed.push(format);
        sealed.extend_from_slice(&active.id.dek.0);
        sealed.extend_from_slice(&active.id.generation);
        sealed.extend_from_slice(header);
        let aad = associated_data(context, &sealed);

        sealed.extend_from_slice(&nonce);
        let body_start = sealed.len();
        sealed.extend_from_slice(stored);
        let tag = active.key[0]
            .seal_in_place_separate_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(aad),
                &mut sealed[body_start..],
            )
            .map_err(|_| SealError::Crypto("seal a record"))?;
        sealed.extend_from_slice(tag.as_ref());
        Ok(sealed)
    }

    /// Opens a value that was sealed under the same `context` with a header of `header_bytes`
    /// bytes.
    pub(crate) fn open<'a>(
        &self,
        context: &[&[u8]],
        header_bytes: usize,
        sealed: &'a [u8],
    ) -> Result<Opened<'a>, SealError> {
        let parts = SealedParts::split(header_bytes, sealed)?;
        let aad = associated_data(context, parts.full_header);
        let keys = self.candidate_keys(parts.id)?;

        for key in keys.iter() {
            let mut buffer = parts.ciphertext.to_vec();
            let nonce = Nonce::assume_unique_for_key(parts.nonce);
            if let Ok(body) = key.open_in_place(nonce, Aad::from(&aad), &mut buffer) {
                let body_bytes = body.len();
                buffer.truncate(body_bytes);
                let body = match parts.format {
                    FORMAT_LZ4 => decompress(&buffer)?,
                    _ => buffer,
                };
                return Ok(Opened {
                    header: parts.header,
                    body,
                });
            }
        }
        Err(SealError::Authentication)
    }

    /// Reads the header of a sealed value without authenticating it.
    pub(crate) fn peek(
        header_bytes: usize,
        sealed: &[u8],
    ) -> Result<UnverifiedHeader<'_>, SealError> {
        let parts = SealedParts::split(header_bytes, sealed)?;
        Ok(UnverifiedHeader {
            key_id: parts.id.dek,
            header: parts.header,
        })
    }

    fn next_nonce(&self) -> Result<[u8; NONCE_LEN], SealError> {
        let mut nonces = self.nonces.lock();
        if let Some(nonce) = nonces.pop() {
            return Ok(nonce);
        }

        let mut batch = [[0; NONCE_LEN]; NONCE_BATCH];
        fill_random(batch.as_flattened_mut(), "generate nonces")?;
        let [nonce, rest @ ..] = batch;
        nonces.extend(rest);
        Ok(nonce)
    }

    /// Returns the key for the next seal, starting a new generation at the usage limit.
    fn active_key(&self) -> Result<Arc<ActiveKey>, SealError> {
        let active = self.active.load_full();
        if active.seals.fetch_add(1, Ordering::Relaxed) < self.seals_per_generation_max {
            return Ok(active);
        }

        let ring = self.ring.load();
        let next = Arc::new(new_generation(&ring.current, &self.salt, &self.label)?);
        next.seals.store(1, Ordering::Relaxed);
        // Do not replace a key that another thread has installed meanwhile: `set_keys` may have
        // derived it from a newer data key.
        self.active.compare_and_swap(&active, next.clone());
        Ok(next)
    }

    /// Returns the candidate keys for a record. There are several only if data key IDs collide.
    fn candidate_keys(&self, id: DerivedKeyId) -> Result<Arc<[LessSafeKey]>, SealError> {
        let active = self.active.load();
        if active.id == id {
            return Ok(active.key.clone());
        }
        if let Some(keys) = self.derived.read().get(&id) {
            return Ok(keys.clone());
        }

        // The key is neither active nor cached, so derive it from each data key with that ID.
        let ring = self.ring.load();
        let mut keys = Vec::new();
        for dek in ring.all() {
            if dek.id()? == id.dek {
                keys.push(derive_key(dek, &self.salt, &self.label, id.generation)?);
            }
        }
        if keys.is_empty() {
            return Err(SealError::UnknownKey {
                key_id: id.dek,
                available_ids: ring.format_ids(),
            });
        }

        // Cache the result. A full cache is simply cleared, since any key can be derived again.
        let keys: Arc<[LessSafeKey]> = Arc::from(keys);
        let mut derived = self.derived.write();
        if derived.len() >= DERIVED_KEYS_MAX {
            derived.clear();
        }
        derived.insert(id, keys.clone());
        Ok(keys)
    }
}

/// The parts of a sealed value.
struct SealedParts<'a> {
    format: u8,
    id: DerivedKeyId,
    /// All bytes before the nonce.
    full_header: &'a [u8],
    header: &'a [u8],
    nonce: [u8; NONCE_LEN],
    /// Ciphertext and tag.
    ciphertext: &'a [u8],
}

impl<'a> SealedParts<'a> {
    fn split(header_bytes: usize, sealed: &'a [u8]) -> Result<SealedParts<'a>, SealError> {
        let parts = SealedParts::try_split(header_bytes, sealed).ok_or_else(|| {
            let min_len = SEAL_OVERHEAD_BYTES.saturating_add(header_bytes);
            SealError::Format(format!(
                "{} bytes, at least {min_len} expected",
                sealed.len()
            ))
        })?;
        match parts.format {
            FORMAT_UNCOMPRESSED | FORMAT_LZ4 => Ok(parts),
            format => Err(SealError::Format(format!(
                "unknown format {format}: corrupt or written by a newer version"
            ))),
        }
    }

    /// Returns `None` if `sealed` is too short.
    fn try_split(header_bytes: usize, sealed: &'a [u8]) -> Option<SealedParts<'a>> {
        let (&format, rest) = sealed.split_first()?;
        let (&key_id, rest) = rest.split_first_chunk()?;
        let (&generation, rest) = rest.split_first_chunk()?;
        let (header, rest) = rest.split_at_checked(header_bytes)?;
        let (&nonce, ciphertext) = rest.split_first_chunk()?;

        let dek = KeyId(key_id);
        let full_header = &sealed[..FIXED_HEADER_BYTES + header_bytes];
        let id = DerivedKeyId { dek, generation };
        (ciphertext.len() >= MAX_TAG_LEN).then_some(SealedParts {
            format,
            id,
            full_header,
            header,
            nonce,
            ciphertext,
        })
    }
}

/// Derives a key for a new, random generation.
fn new_generation(dek: &Dek, salt: &[u8], label: &str) -> Result<ActiveKey, SealError> {
    let mut generation = [0; 4];
    fill_random(&mut generation, "choose a key generation")?;
    Ok(ActiveKey {
        id: DerivedKeyId {
            dek: dek.id()?,
            generation,
        },
        key: Arc::from([derive_key(dek, salt, label, generation)?]),
        seals: AtomicU64::new(0),
    })
}

fn derive_key(
    dek: &Dek,
    salt: &[u8],
    label: &str,
    generation: [u8; 4],
) -> Result<LessSafeKey, SealError> {
    let info: [&[u8]; 4] = [b"swarm-manager seal ", label.as_bytes(), &[0], &generation];
    let bytes = dek.derive::<32>(salt, &info)?;
    let key = UnboundKey::new(&AES_256_GCM, &bytes[..])
        .map_err(|_| SealError::Crypto("use a derived key"))?;
    Ok(LessSafeKey::new(key))
}

/// Concatenates the context parts and the header. Length prefixes keep the parts unambiguous.
fn associated_data(context: &[&[u8]], full_header: &[u8]) -> Vec<u8> {
    let bytes: usize = context.iter().map(|part| part.len() + 4).sum();
    let mut aad = Vec::with_capacity(bytes + full_header.len());
    for part in context {
        aad.extend_from_slice(&(part.len() as u32).to_be_bytes());
        aad.extend_from_slice(part);
    }
    aad.extend_from_slice(full_header);
    aad
}

/// Compresses the body with LZ4 if it is long enough and shrinks.
fn compress(body: &[u8]) -> Option<Vec<u8>> {
    if body.len() <= COMPRESS_ABOVE_BYTES {
        return None;
    }
    let block = lz4_flex::block::compress_prepend_size(body);
    (block.len() < body.len()).then_some(block)
}

fn decompress(block: &[u8]) -> Result<Vec<u8>, SealError> {
    let corrupt = |reason: String| SealError::Format(format!("compressed body: {reason}"));
    let (body_bytes, block) =
        lz4_flex::block::uncompressed_size(block).map_err(|error| corrupt(error.to_string()))?;
    if body_bytes > BODY_BYTES_MAX {
        return Err(SealError::TooLarge {
            bytes: body_bytes,
            max: BODY_BYTES_MAX,
        });
    }
    lz4_flex::block::decompress(block, body_bytes).map_err(|error| corrupt(error.to_string()))
}

/// A keyed hash for user-supplied strings in index keys. It supports exact lookups without
/// revealing the strings or allowing comparison between databases.
pub(crate) struct IndexHasher(hmac::Key);

impl IndexHasher {
    /// Bytes of the secret key, which is kept sealed in the database.
    pub(crate) const KEY_BYTES: usize = 32;

    /// Generates a random key.
    pub(crate) fn generate_key() -> Result<Zeroizing<[u8; IndexHasher::KEY_BYTES]>, SealError> {
        let mut key = Zeroizing::new([0; IndexHasher::KEY_BYTES]);
        fill_random(&mut key[..], "generate an index key")?;
        Ok(key)
    }

    pub(crate) fn new(key: &[u8; IndexHasher::KEY_BYTES]) -> IndexHasher {
        IndexHasher(hmac::Key::new(hmac::HMAC_SHA256, key))
    }

    /// Hashes `value`. `context` is the table and index number, so that equal values in different
    /// indexes cannot be correlated.
    pub(crate) fn hash(&self, context: &[u8], value: &[u8]) -> [u8; INDEX_HASH_BYTES] {
        let mut mac = hmac::Context::with_key(&self.0);
        mac.update(&(context.len() as u32).to_be_bytes());
        mac.update(context);
        mac.update(value);
        let tag = mac.sign();
        let mut hash = [0; INDEX_HASH_BYTES];
        hash.copy_from_slice(&tag.as_ref()[..INDEX_HASH_BYTES]);
        hash
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sealer(dek: &Dek) -> Sealer {
        Sealer::new(DekRing::single(dek.clone()), b"salt", "rows").unwrap()
    }

    #[test]
    fn seal_round_trips_and_hides_plaintext() {
        let sealer = sealer(&Dek::generate().unwrap());
        for bytes in [0, 1, 1024, 1025, 100_000] {
            let body = b"secret text ".repeat(bytes / 12 + 1)[..bytes].to_vec();
            let sealed = sealer.seal(&[b"obj", b"key"], b"head", &body).unwrap();
            assert!(!sealed.windows(11).any(|window| window == b"secret text"));
            let opened = sealer.open(&[b"obj", b"key"], 4, &sealed).unwrap();
            assert_eq!(opened.header, b"head");
            assert_eq!(opened.body, body);
            if bytes > COMPRESS_ABOVE_BYTES {
                assert!(
                    sealed.len() < bytes,
                    "{bytes} repetitive bytes are compressed"
                );
            } else {
                assert_eq!(sealed.len(), bytes + 4 + SEAL_OVERHEAD_BYTES);
            }
        }
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let sealer = sealer(&Dek::generate().unwrap());
        let sealed = sealer.seal(&[b"obj", b"key"], b"head", b"body").unwrap();
        for bit in 0..sealed.len() * 8 {
            let mut changed = sealed.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert!(
                sealer.open(&[b"obj", b"key"], 4, &changed).is_err(),
                "bit {bit}"
            );
        }
    }

    #[test]
    fn value_is_bound_to_context_salt_and_label() {
        let dek = Dek::generate().unwrap();
        let rows = sealer(&dek);
        let sealed = rows.seal(&[b"obj", b"ab"], b"", b"body").unwrap();
        for context in [
            &[b"obj".as_slice(), b"ac"][..],
            &[b"task", b"ab"],
            &[b"obja", b"b"],
            &[b"objab"],
            &[],
        ] {
            assert_eq!(
                rows.open(context, 0, &sealed),
                Err(SealError::Authentication)
            );
        }
        let ring = DekRing::single(dek);
        for other in [
            Sealer::new(ring.clone(), b"other salt", "rows").unwrap(),
            Sealer::new(ring, b"salt", "log").unwrap(),
        ] {
            assert_eq!(
                other.open(&[b"obj", b"ab"], 0, &sealed),
                Err(SealError::Authentication)
            );
        }
    }

    #[test]
    fn old_values_open_until_old_key_is_removed() {
        let (old, new) = (Dek::generate().unwrap(), Dek::generate().unwrap());
        let sealer = sealer(&old);
        let before = sealer.seal(&[b"k"], b"", b"old").unwrap();

        sealer
            .set_keys(DekRing::new(new.clone(), vec![old.clone()]))
            .unwrap();
        let after = sealer.seal(&[b"k"], b"", b"new").unwrap();
        assert_eq!(sealer.open(&[b"k"], 0, &before).unwrap().body, b"old");
        assert_eq!(Sealer::peek(0, &before).unwrap().key_id, old.id().unwrap());
        assert_eq!(Sealer::peek(0, &after).unwrap().key_id, new.id().unwrap());

        sealer.set_keys(DekRing::single(new.clone())).unwrap();
        assert_eq!(sealer.open(&[b"k"], 0, &after).unwrap().body, b"new");
        assert_eq!(
            sealer.open(&[b"k"], 0, &before),
            Err(SealError::UnknownKey {
                key_id: old.id().unwrap(),
                available_ids: new.id().unwrap().to_string(),
            })
        );
    }

    #[test]
    fn generation_changes_at_usage_limit() {
        let dek = Dek::generate().unwrap();
        let mut sealer = sealer(&dek);
        sealer.seals_per_generation_max = 10;
        let sealed: Vec<Vec<u8>> = (0..25_u8)
            .map(|n| sealer.seal(&[&[n]], b"", &[n]).unwrap())
            .collect();
        // Bytes 5..9 hold the key generation. 25 values at 10 per key need three generations.
        let generations: std::collections::HashSet<&[u8]> =
            sealed.iter().map(|value| &value[5..9]).collect();
        assert_eq!(generations.len(), 3);
        // A sealer with a different generation, as after a restart, opens all of them.
        let other = self::sealer(&dek);
        for (n, value) in (0..25_u8).zip(&sealed) {
            assert_eq!(other.open(&[&[n]], 0, value).unwrap().body, [n]);
        }
    }

    #[test]
    fn keys_are_checked_and_never_printed() {
        assert!(matches!(
            Dek::from_bytes(&[1; 31]),
            Err(SealError::KeyLength(31))
        ));
        let dek = Dek::from_bytes(&[7; 32]).unwrap();
        assert_eq!(format!("{dek:?}"), format!("Dek({})", dek.id().unwrap()));
        assert_eq!(
            dek.id().unwrap(),
            Dek::from_bytes(&[7; 32]).unwrap().id().unwrap()
        );
    }

    #[test]
    fn index_hashes_depend_on_key_index_and_value() {
        let hasher = IndexHasher::new(&[1; 32]);
        // The context is `[table number, index number]`.
        let hash = hasher.hash(&[8, 1], b"web");
        assert_eq!(hash, IndexHasher::new(&[1; 32]).hash(&[8, 1], b"web"));
        assert_ne!(hash, IndexHasher::new(&[2; 32]).hash(&[8, 1], b"web"));
        assert_ne!(hash, hasher.hash(&[5, 1], b"web"));
        assert_ne!(hash, hasher.hash(&[8], b"\x01web"));
        assert_ne!(hash, hasher.hash(&[8, 1], b"webs"));
    }

    #[test]
    fn nonces_salts_and_generated_keys_do_not_repeat() {
        let sealer = sealer(&Dek::generate().unwrap());
        let count = 2 * NONCE_BATCH + 1;
        let sealed = (0..count).map(|_| sealer.seal(&[], b"", b"same").unwrap());
        assert_eq!(
            std::collections::HashSet::<_>::from_iter(sealed).len(),
            count
        );

        assert_ne!(new_salt(), new_salt());
        assert_ne!(Dek::generate().unwrap().id(), Dek::generate().unwrap().id());
        assert_ne!(IndexHasher::generate_key(), IndexHasher::generate_key());
    }

    #[test]
    fn each_generation_has_its_own_key() {
        let dek = Dek::generate().unwrap();
        let tag = |generation| {
            let key = derive_key(&dek, b"salt", "rows", generation).unwrap();
            let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
            let tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut []);
            tag.unwrap().as_ref().to_vec()
        };
        assert_ne!(tag([0; 4]), tag([1; 4]));
    }

    #[test]
    fn short_unknown_and_oversized_values_are_rejected() {
        let sealer = sealer(&Dek::generate().unwrap());
        let sealed = sealer.seal(&[], b"", b"").unwrap();
        let unknown_format = [&[FORMAT_LZ4 + 1], &sealed[1..]].concat();
        for value in [&sealed[..sealed.len() - 1], &unknown_format] {
            assert!(matches!(Sealer::peek(0, value), Err(SealError::Format(_))));
        }

        let (bytes, max) = (BODY_BYTES_MAX + 1, BODY_BYTES_MAX);
        let too_large = Err(SealError::TooLarge { bytes, max });
        assert_eq!(sealer.seal(&[], b"", &vec![0; bytes]), too_large);

        // LZ4 itself rejects a length of more than 255 times that of the block.
        let block = [&(bytes as u32).to_le_bytes()[..], &vec![0; bytes / 200]].concat();
        assert_eq!(decompress(&block), too_large);
    }

    #[test]
    fn ring_keeps_its_order_in_bytes_and_rejects_a_partial_key() {
        let ring = DekRing::new(Dek::generate().unwrap(), vec![Dek::generate().unwrap()]);
        let bytes = ring.to_bytes();
        let parsed = DekRing::from_bytes(&bytes).unwrap();
        assert_eq!(parsed.format_ids(), ring.format_ids());

        for length in [0, DEK_BYTES - 1, DEK_BYTES + 1] {
            assert!(DekRing::from_bytes(&bytes[..length]).is_err(), "{length}");
        }
    }

    proptest! {
        #[test]
        fn garbage_never_opens_or_panics(bytes in proptest::collection::vec(any::<u8>(), 0..120)) {
            let sealer = sealer(&Dek::from_bytes(&[7; 32]).unwrap());
            prop_assert!(sealer.open(&[b"k"], 12, &bytes).is_err());
        }
    }
}
