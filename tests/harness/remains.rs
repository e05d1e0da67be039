//! A search of a state directory or a backup for a value, with the keys that lie beside it.
//!
//! Our tools show only live rows and entries. This reads the raw bytes of every file instead, and
//! decrypts whatever looks like a sealed record, so it also finds deleted and overwritten ones. It
//! shares no code with the storage layer, and does not authenticate.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf;

use super::members::read_files;
use swarm_manager::identity::{NodeKey, UnlockKey};

/// The labels of the keys, each with the length of a header that is used with it.
const LAYOUTS: [(&str, usize); 3] = [("rows", 12), ("rows", 0), ("log", 0)];
const SALT_BYTES: usize = 16;
const NONCE_BYTES: usize = 12;

/// Returns the files below `dir` from which `value` can be recovered. Large records are compressed,
/// so `value` must not repeat other text. No process may be changing `dir`.
pub fn files_yielding(dir: &Path, value: &str, unlock_keys: &[UnlockKey]) -> Vec<PathBuf> {
    let files = read_files(dir);
    let (mut keys, mut salts) = (BTreeSet::new(), BTreeSet::new());
    for (path, content) in &files {
        if path.ends_with("swarm-node.key") {
            let deks = NodeKey::parse(content, "key", "now", unlock_keys)
                .unwrap()
                .deks;
            let deks = deks.current.into_iter().chain(deks.pending);
            keys.extend(deks.map(|dek| dek.as_bytes().to_vec()));
        } else if path.ends_with("SALT") {
            salts.insert(&content[..]);
        } else if path
            .extension()
            .is_some_and(|it| it == "raftlog" || it == "rewrite")
        {
            // The log stores its salt behind that word and its length.
            let starts = positions(content, b"salt\x10").map(|start| start + 5);
            salts.extend(starts.filter_map(|start| content.get(start..start + SALT_BYTES)));
        }
    }
    assert!(!keys.is_empty() && !salts.is_empty(), "{dir:?}");

    let has_value = |bytes: &[u8]| positions(bytes, value.as_bytes()).next().is_some();
    let yields = |content: &[u8]| {
        let mut records = keys
            .iter()
            .flat_map(|key| decrypt_all(content, key, &salts));
        has_value(content) || records.any(|record| has_value(&record))
    };
    let found = files.iter().filter(|(_, content)| yields(content));
    found.map(|(path, _)| path.clone()).collect()
}

/// Decrypts each record that names `key`, in every way in which it could have been sealed.
fn decrypt_all(content: &[u8], key: &[u8], salts: &BTreeSet<&[u8]>) -> Vec<Vec<u8>> {
    let key_id = derive(key, &[], &[b"swarm-manager key id"]);
    let starts = Vec::from_iter(positions(content, &key_id[..4]));
    let ends = starts.iter().copied().skip(1).chain([content.len()]);

    let mut records = Vec::new();
    for (start, end) in starts.iter().zip(ends) {
        // Files end with much unused space.
        let record = &content[*start..end.min(start + (32 << 10))];
        for (label, header_bytes) in LAYOUTS {
            let Some(rest) = record.get(8 + header_bytes..) else {
                continue;
            };
            let Some((nonce, ciphertext)) = rest.split_first_chunk::<NONCE_BYTES>() else {
                continue;
            };

            // GCM is a stream cipher, so encrypting again with the same nonce decrypts.
            let info: [&[u8]; 4] = [
                b"swarm-manager seal ",
                label.as_bytes(),
                &[0],
                &record[4..8],
            ];
            for salt in salts {
                let cipher = UnboundKey::new(&AES_256_GCM, &derive(key, salt, &info)).unwrap();
                let (nonce, mut text) = (Nonce::assume_unique_for_key(*nonce), ciphertext.to_vec());
                let cipher = LessSafeKey::new(cipher);
                let tag = cipher.seal_in_place_separate_tag(nonce, Aad::empty(), &mut text);
                assert!(tag.is_ok());
                records.push(text);
            }
        }
    }
    records
}

fn derive(key: &[u8], salt: &[u8], info: &[&[u8]]) -> [u8; 32] {
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(key);
    let mut derived = [0; 32];
    let output = secret.expand(info, hkdf::HKDF_SHA256).unwrap();
    output.fill(&mut derived).unwrap();
    derived
}

/// Finds `needle` with the C library, because a loop in a debug build takes seconds for each log.
fn positions<'a>(bytes: &'a [u8], needle: &'a [u8]) -> impl Iterator<Item = usize> + 'a {
    let mut from = 0;
    std::iter::from_fn(move || {
        let rest = &bytes[from..];
        // SAFETY: Both pointers are valid for the given lengths.
        let found = unsafe {
            libc::memmem(
                rest.as_ptr().cast(),
                rest.len(),
                needle.as_ptr().cast(),
                needle.len(),
            )
        };
        let position = (!found.is_null()).then(|| found.addr() - bytes.as_ptr().addr())?;
        from = position + 1;
        Some(position)
    })
}
