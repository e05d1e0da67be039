//! Read-only access to the key file of a stopped node or of a backup.
//!
//! The data keys (DEKs), which encrypt the raft log and the store, are kept in the file's PEM
//! headers. With autolock, the unlock key encrypts them in turn; it is then the key encryption key
//! (KEK).

use anyhow::{Context as _, anyhow, bail, ensure};
use zeroize::Zeroizing;

use super::dek::DekHeaders;
use super::key_cipher;
use super::key_file::{Kek, KeyFile, ParsedKeyFile, encode_with_headers};
use super::unlock_key::UnlockKey;
use crate::api::time;
use crate::identity::pki::private_key::PrivateKey;
use crate::storage::backup::{Backup, paths};
use crate::storage::crypto::seal::DekRing;
use crate::storage::dir::state_dir::StateDir;

/// The remedy for a key file that is lost or damaged. Without its data keys, no data is readable.
pub(crate) const LOST_KEY_ADVICE: &str = "restore an intact backup with `swarm-db restore` or, \
    if other managers are left, join them with an empty state directory";

/// An unlocked node key file.
pub struct NodeKey {
    /// Empty unless the file is locked.
    pub kek: Kek,
    pub deks: DekHeaders,
    /// `None` if it is damaged. The data is readable without it.
    pub(crate) private_key: Option<PrivateKey>,
}

impl NodeKey {
    /// Reads the key file of a state directory, trying each of the unlock `keys`.
    pub fn read(dir: &StateDir, keys: &[UnlockKey]) -> anyhow::Result<NodeKey> {
        let path = KeyFile::new(&dir.certificates(), Kek::default()).key_path();
        let name = path.display().to_string();
        ensure!(
            dir.certificates().try_exists().unwrap_or(true),
            "{} is not a state or swarm directory: there is no node key {name}",
            dir.path().display()
        );
        ensure!(
            path.try_exists().unwrap_or(true),
            "the node key {name} is missing; {LOST_KEY_ADVICE}"
        );

        let content = std::fs::read(&path).map(Zeroizing::new);
        let content = content.with_context(|| format!("cannot read the node key {name}"))?;
        NodeKey::parse(&content, &name, "when the node stopped", keys)
    }

    /// Reads the key file of a backup, trying each of the unlock `keys`.
    pub fn of_backup(backup: &Backup, keys: &[UnlockKey]) -> anyhow::Result<NodeKey> {
        let name = backup.path.join(paths::KEY).display().to_string();

        let created = time::rfc3339_secs(backup.header.created_unix_s);
        let mut valid_when = match backup.manifest.locked_unix_s.map(time::rfc3339_secs) {
            Some(locked) => format!("at {locked}, when the backup was given its key"),
            None => format!("at {created}, when the backup was made"),
        };
        if let Some(fingerprint) = &backup.manifest.unlock_key_fingerprint {
            valid_when +=
                &format!(" (fingerprint {fingerprint}, from `printf %s KEY | sha256sum`)");
        }

        NodeKey::parse(
            &backup.read_small_file(paths::KEY)?,
            &name,
            &valid_when,
            keys,
        )
    }

    /// Unlocks a key file's contents. Errors mention the file's `name`, and `valid_when`, a phrase
    /// that says when the required unlock key was valid.
    pub fn parse(
        content: &[u8],
        name: &str,
        valid_when: &str,
        keys: &[UnlockKey],
    ) -> anyhow::Result<NodeKey> {
        let Some(key_file) = ParsedKeyFile::parse(content) else {
            bail!("{name} is not a node key; {LOST_KEY_ADVICE}");
        };

        let kek = key_file.find_kek(keys).ok().with_context(|| {
            let hint = match keys {
                [] => "the node is locked, and --unlock-key-file is missing",
                _ => "the unlock key is wrong",
            };
            format!(
                "cannot open the data keys in {name}: {hint}; use the key that was valid {valid_when}"
            )
        })?;

        let deks = key_file.deks(&kek);
        let deks =
            deks.map_err(|error| anyhow!("invalid node key {name}: {error}; {LOST_KEY_ADVICE}"))?;
        let private_key = key_file.private_key(&kek).ok();
        Ok(NodeKey {
            kek,
            deks,
            private_key,
        })
    }

    /// Returns the content of a key file that has these keys under `kek`. A damaged private key is
    /// replaced, and the new key needs a new certificate.
    pub(crate) fn encode(&self, kek: &Kek) -> anyhow::Result<Zeroizing<String>> {
        let key = match &self.private_key {
            Some(key) => key.clone(),
            None => PrivateKey::generate()?,
        };
        let block = match kek.key() {
            Some(password) => key_cipher::encrypt(&key, password)?,
            None => key.to_block(),
        };
        Ok(encode_with_headers(block, &self.deks, kek)?)
    }

    /// Returns the keys of the raft data. Fails for a worker, which has none.
    pub fn ring(&self) -> anyhow::Result<DekRing> {
        ensure!(
            self.deks.current.is_some(),
            "the node key holds no data key: this node is not a manager"
        );
        Ok(self.deks.ring()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Dek;
    use crate::identity::testutil::damaged;

    fn manager_key(private_key: PrivateKey) -> NodeKey {
        NodeKey {
            kek: Kek::default(),
            deks: DekHeaders {
                current: Some(Dek::generate().unwrap()),
                ..DekHeaders::default()
            },
            private_key: Some(private_key),
        }
    }

    fn parse(content: &str, keys: &[UnlockKey]) -> anyhow::Result<NodeKey> {
        NodeKey::parse(content.as_bytes(), "file", "then", keys)
    }

    #[test]
    fn encoded_key_opens_only_with_its_unlock_key() {
        let key = manager_key(PrivateKey::generate().unwrap().to_traditional().unwrap());
        let keys = [(); 2].map(|()| UnlockKey::generate().unwrap());
        let content = key.encode(&Kek::new(keys[1].as_bytes(), 1)).unwrap();
        assert!(content.contains("Proc-Type: 4,ENCRYPTED"));

        let opened = parse(&content, &keys).unwrap();
        assert_eq!(opened.deks, key.deks);
        assert_eq!(opened.private_key, key.private_key);

        for (keys, expected) in [(&keys[..0], "is missing"), (&keys[..1], "is wrong")] {
            let error = parse(&content, keys).err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn damaged_private_key_is_replaced_and_the_data_keys_are_kept() {
        let key = manager_key(damaged(&PrivateKey::generate().unwrap()));
        let opened = parse(&key.encode(&key.kek).unwrap(), &[]).unwrap();
        assert_eq!(opened.private_key, None);

        let replaced = parse(&opened.encode(&key.kek).unwrap(), &[]).unwrap();
        assert!(replaced.private_key.is_some());
        assert_eq!(replaced.deks, key.deks);
    }

    #[test]
    fn file_without_a_readable_data_key_gives_no_ring() {
        let key = manager_key(PrivateKey::generate().unwrap());
        let intact = key.encode(&key.kek).unwrap();
        assert!(parse(&intact, &[]).unwrap().ring().is_ok());

        for (from, to, expected) in [
            ("BEGIN", "BEGAN", "is not a node key"),
            ("raft-dek: ", "raft-dek: *", "is not base64"),
            ("raft-dek: ", "other: ", "not a manager"),
        ] {
            let ring = parse(&intact.replace(from, to), &[]).and_then(|key| key.ring());
            let error = ring.err().unwrap().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
