//! The unlock keys that a manager's earlier backups may still need.
//!
//! Backups are outside the state directory, on a disk that may hang or be missing, so they cannot
//! change their key together with the key file. The manager stores the key that it gives up, before
//! it does so, and forgets it once its backups have followed. A kill in between loses nothing.
//!
//! Each line of [`Marker::EarlierUnlockKeys`] is one key, sealed with the KEK, so the file is no
//! more readable than the state. All functions block.

use std::sync::Arc;

use data_encoding::BASE64;

use super::dek;
use super::key_file::{Kek, KekListener, KeyFile};
use super::unlock_key::UnlockKey;
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::StateDir;

/// The most keys that are stored. The oldest are dropped first.
const KEYS_MAX: usize = 32;

/// The stored keys of one state directory.
#[derive(Debug)]
pub(crate) struct EarlierKeys {
    dir: StateDir,
}

impl EarlierKeys {
    pub(crate) fn new(dir: &StateDir) -> EarlierKeys {
        EarlierKeys { dir: dir.view() }
    }

    /// Stores each key that `key_file` gives up from now on.
    pub(crate) fn follow(self, key_file: &KeyFile) {
        key_file.add_kek_listener(Arc::new(self));
    }

    pub(crate) fn is_empty(&self) -> bool {
        matches!(Marker::EarlierUnlockKeys.is_set(&self.dir), Ok(false))
    }

    /// Returns the keys that `kek` opens, oldest first.
    pub(crate) fn read(&self, kek: &Kek) -> Vec<UnlockKey> {
        let text = Marker::EarlierUnlockKeys.read(&self.dir).ok().flatten();
        let open = |line: &str| {
            let record = BASE64.decode(line.as_bytes()).ok()?;
            UnlockKey::from_bytes(&dek::open(&record, kek.key()).ok()?)
        };
        text.unwrap_or_default().lines().filter_map(open).collect()
    }

    /// Forgets the keys, now that the backups have `kek`. They stay if `key_file` has another KEK by
    /// now, since that change has added one.
    pub(crate) fn forget(&self, key_file: &KeyFile, kek: &Kek) {
        let result = key_file.with_kek(|current| {
            if current == kek {
                Marker::EarlierUnlockKeys.clear(&self.dir)
            } else {
                Ok(())
            }
        });
        if let Err(error) = result {
            tracing::warn!(%error, "cannot remove the earlier unlock keys");
        }
    }

    fn add(&self, old: &Kek, new: &Kek) -> anyhow::Result<()> {
        // An interrupted change has left keys under `new`.
        let mut keys = self.read(old);
        for key in self.read(new).into_iter().chain(old.unlock_key()) {
            if !keys.contains(&key) {
                keys.push(key);
            }
        }
        keys.drain(..keys.len().saturating_sub(KEYS_MAX));
        if keys.is_empty() {
            return Ok(());
        }

        // The key file changes next, so a crash may leave it with either KEK. But no key stays in
        // plaintext while autolock is turned on.
        let mut lines = Vec::new();
        for kek in old.key().map(Some).into_iter().chain([new.key()]) {
            for key in &keys {
                lines.push(BASE64.encode(&dek::seal(key.as_bytes(), kek)?));
            }
        }
        Ok(Marker::EarlierUnlockKeys.set(&self.dir, &lines.join("\n"))?)
    }
}

impl KekListener for EarlierKeys {
    /// Adds the old key. A failure is only logged, so as not to block a rotation.
    fn rewrap_all(&self, old: &Kek, new: &Kek) {
        // A demotion resets the KEK to the default, and a worker must not be able to open backups.
        if *new == Kek::default() {
            return;
        }
        if let Err(error) = self.add(old, new) {
            tracing::warn!(%error, "earlier backups keep the previous unlock key");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::roles::Role;
    use crate::identity::testutil::TestCluster;

    fn manager() -> (tempfile::TempDir, KeyFile, EarlierKeys) {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let file = KeyFile::new(&dir.certificates(), Kek::default());
        let pair = TestCluster::new().cert_and_key("node", Role::Manager);
        file.write(&pair.certificate_pem, &pair.key, None).unwrap();
        EarlierKeys::new(&dir).follow(&file);
        (temp, file, EarlierKeys::new(&dir))
    }

    /// Returns the stored keys that the key `kek` opens.
    fn opened(earlier: &EarlierKeys, kek: &str) -> String {
        let keys = earlier.read(&Kek::new(kek.as_bytes(), 0));
        let keys = keys
            .iter()
            .map(|key| str::from_utf8(key.as_bytes()).unwrap());
        Vec::from_iter(keys).join(" ")
    }

    #[test]
    fn keys_are_no_more_readable_than_the_state() {
        let (_temp, file, earlier) = manager();
        for (version, (key, expected)) in (1..).zip([
            ("one", ""),
            ("two", "one"),
            ("", "one two"),
            ("three", "one two"),
        ]) {
            file.follow_kek(Kek::new(key.as_bytes(), version)).unwrap();
            assert_eq!(opened(&earlier, key), expected);
            assert!(key.is_empty() || opened(&earlier, "").is_empty());
        }

        file.clear_manager_keys().unwrap();
        assert_eq!(opened(&earlier, ""), "");
    }

    #[test]
    fn crash_before_the_key_file_changes_loses_no_key() {
        let (_temp, file, earlier) = manager();
        file.follow_kek(Kek::new(b"one", 1)).unwrap();
        file.follow_kek(Kek::new(b"two", 2)).unwrap();

        // The key is rotated once more while the manager is down.
        earlier.rewrap_all(&file.kek(), &Kek::new(b"three", 3));
        file.follow_kek(Kek::new(b"four", 4)).unwrap();
        assert_eq!(opened(&earlier, "four"), "one two");
    }

    #[test]
    fn round_for_an_outdated_key_forgets_nothing() {
        let (_temp, file, earlier) = manager();
        file.follow_kek(Kek::new(b"one", 1)).unwrap();
        let outdated = file.kek();
        file.follow_kek(Kek::new(b"two", 2)).unwrap();

        earlier.forget(&file, &outdated);
        assert_eq!(opened(&earlier, "two"), "one");
        earlier.forget(&file, &file.kek());
        assert_eq!(opened(&earlier, "two"), "");
    }
}
