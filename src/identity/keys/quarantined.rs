//! Rotation of the key encryption key (KEK) for the node keys in quarantined copies.
//!
//! A quarantined copy is state that the node has moved aside instead of deleting it. It holds the
//! cluster's secrets and the keys that open them. Unless re-encrypted, it would defeat a later
//! autolock or unlock key rotation.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::key_file::{Kek, KekListener, KeyFile, KeyFileError};
use crate::storage::dir::quarantine;
use crate::storage::dir::state_dir::StateDir;

/// The key files under a quarantine directory.
#[derive(Debug)]
pub(crate) struct QuarantinedKeys {
    root: PathBuf,
}

impl QuarantinedKeys {
    /// Encrypts the plaintext quarantined keys in `dir` with the KEK of `key_file`, and registers a
    /// listener that re-encrypts the quarantined keys whenever that KEK changes.
    pub(crate) fn keep_encrypted(dir: &StateDir, key_file: &KeyFile) {
        let keys = QuarantinedKeys {
            root: dir.quarantine(),
        };
        keys.rewrap_all(&Kek::default(), &key_file.kek());
        key_file.add_kek_listener(Arc::new(keys));
    }
}

impl KekListener for QuarantinedKeys {
    /// Re-encrypts each copy's key file. Failures are only logged, so as not to block a rotation.
    fn rewrap_all(&self, old: &Kek, new: &Kek) {
        // A demotion resets the KEK to the default: empty, with version 0. The copies must then
        // stay locked, because a worker must not be able to read them. Disabling autolock also
        // sets an empty KEK, but with a nonzero version, and so does unlock them.
        if *new == Kek::default() {
            return;
        }

        for copy in quarantine::list(&self.root).unwrap_or_default() {
            if let Err(error) = rewrap(&copy.join("certificates"), old, new) {
                tracing::warn!(%error, "failed to re-encrypt quarantined node key");
            }
        }
    }
}

/// Switches the key file in the directory `certificates` to `new`. It may already use that KEK.
fn rewrap(certificates: &Path, old: &Kek, new: &Kek) -> Result<(), KeyFileError> {
    let open = |kek: &Kek| {
        let file = KeyFile::new(certificates, kek.clone());
        file.read().map(|_| file)
    };
    open(old).or_else(|_| open(new))?.adopt_kek(new.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::roles::Role;
    use crate::identity::testutil::TestCluster;

    #[test]
    fn later_autolock_covers_the_copy_from_a_forced_leave() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let live = KeyFile::new(&dir.certificates(), Kek::default());
        let key_pair = TestCluster::new().cert_and_key("node", Role::Manager);
        live.write(&key_pair.certificate_pem, &key_pair.key, None)
            .unwrap();
        let copy = quarantine::create(&dir, quarantine::Scope::Node).unwrap();
        let opens = |kek| KeyFile::new(&copy.join("certificates"), kek).read().is_ok();

        let kek = Kek::new(b"one", 1);
        QuarantinedKeys::keep_encrypted(&dir, &KeyFile::new(&dir.certificates(), kek.clone()));
        assert!(!opens(Kek::default()) && opens(kek));
    }

    #[test]
    fn copy_follows_the_unlock_key_and_stays_locked_on_a_worker() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let live = KeyFile::new(&dir.certificates(), Kek::default());
        let key_pair = TestCluster::new().cert_and_key("node", Role::Manager);
        live.write(&key_pair.certificate_pem, &key_pair.key, None)
            .unwrap();
        let dek = live.ensure_dek().unwrap();
        let copy = quarantine::create(&dir, quarantine::Scope::RaftData).unwrap();
        let opens = |key: &str| {
            let file = KeyFile::new(&copy.join("certificates"), Kek::new(key.as_bytes(), 0));
            file.read().is_ok() && file.dek().as_ref() == Some(&dek)
        };

        live.follow_kek(Kek::new(b"one", 1)).unwrap();
        QuarantinedKeys::keep_encrypted(&dir, &live);
        assert!(opens("one") && !opens(""));
        live.follow_kek(Kek::new(b"two", 2)).unwrap();
        assert!(opens("two") && !opens("one"));
        // An empty key disables autolock.
        live.follow_kek(Kek::new(b"", 3)).unwrap();
        assert!(opens(""));
        live.follow_kek(Kek::new(b"three", 4)).unwrap();
        // The node is demoted.
        live.clear_manager_keys().unwrap();
        assert!(opens("three") && !opens(""));
    }

    #[test]
    fn unreadable_copy_does_not_stop_the_rotation_of_the_others() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let pair = TestCluster::new().cert_and_sec1_key();
        let kek = |key: &str| Kek::new(key.as_bytes(), 1);

        // Columns: the KEK of a copy before and after the rotation from "old" to "new".
        let rows = [("old", "new"), ("other", "other"), ("old", "new")];
        let copies = rows.map(|(before, after)| {
            let live = KeyFile::new(&dir.certificates(), kek(before));
            live.write(&pair.certificate_pem, &pair.key, None).unwrap();
            let copy = quarantine::create(&dir, quarantine::Scope::Node).unwrap();
            KeyFile::new(&copy.join("certificates"), kek(after))
        });

        let root = dir.quarantine();
        QuarantinedKeys { root }.rewrap_all(&kek("old"), &kek("new"));
        for copy in copies {
            assert_eq!(copy.read().unwrap(), pair);
        }
    }
}
