//! The handover of the unlock key from one `swarmd` process to the next.
//!
//! Autolock protects a stolen disk, so a mere restart of the service need not ask for the key
//! again. The key is kept in anonymous memory (a memfd). The service manager holds that descriptor
//! until the service stops, and passes it to each new process.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};
use zeroize::Zeroizing;

use super::key_file::{Kek, KekListener, KeyFile};
use super::unlock_key::UnlockKey;

/// The size of the memory: keys as text, padded with spaces. One write replaces all of it.
const MEMORY_BYTES: usize = 512;

/// A function that gives a descriptor to the service manager.
type Deposit = fn(BorrowedFd<'_>) -> io::Result<()>;

/// The memory that this process shares with its successor.
#[derive(Debug)]
pub struct KeyHandover {
    /// Absent until there has been a key to hold.
    memory: Mutex<Option<File>>,
    deposit: Deposit,
}

impl KeyHandover {
    /// Uses the memory `inherited` from the previous process. Without that, creates the memory when
    /// there is a first key to hold, and passes it to `deposit`.
    pub fn new(inherited: Option<File>, deposit: Deposit) -> KeyHandover {
        KeyHandover {
            memory: Mutex::new(inherited),
            deposit,
        }
    }

    /// Returns the keys that are held. They may be outdated, as after restoring a backup.
    pub(crate) fn keys(&self) -> Vec<UnlockKey> {
        let mut text = Zeroizing::new([0; MEMORY_BYTES]);
        let memory = self.memory.lock();
        match memory
            .as_ref()
            .map(|memory| memory.read_exact_at(&mut *text, 0))
        {
            Some(Ok(())) => {
                UnlockKey::parse_all(&String::from_utf8_lossy(&*text)).unwrap_or_default()
            }
            Some(Err(_)) | None => Vec::new(),
        }
    }

    /// Replaces the keys that are held. After a failure, the next process starts locked.
    pub(crate) fn hold(&self, keys: &[UnlockKey]) {
        if let Err(error) = self.write(keys) {
            tracing::warn!(%error, "cannot hand over the unlock key; a restart will need it");
        }
    }

    /// Holds the key of `key_file`, now and after each change.
    pub(crate) fn follow(self: &Arc<Self>, key_file: &KeyFile) {
        self.hold(unlock_key(&key_file.kek()).as_slice());
        key_file.add_kek_listener(self.clone());
    }

    fn write(&self, keys: &[UnlockKey]) -> io::Result<()> {
        let mut text = Zeroizing::new(Vec::with_capacity(MEMORY_BYTES));
        for key in keys {
            text.extend_from_slice(key.text().as_bytes());
            text.push(b' ');
        }
        text.resize(MEMORY_BYTES, b' ');

        let mut memory = self.memory.lock();
        if let Some(memory) = &*memory {
            memory.write_all_at(&text, 0)?;
        } else if !keys.is_empty() {
            let created = File::from(memfd_create("unlock-key", MemfdFlags::CLOEXEC)?);
            created.write_all_at(&text, 0)?;
            (self.deposit)(created.as_fd())?;
            *memory = Some(created);
        }
        Ok(())
    }
}

impl KekListener for KeyHandover {
    /// Holds both keys, because the process may die before the key file has the new one. A demoted
    /// manager must keep none.
    fn rewrap_all(&self, old: &Kek, new: &Kek) {
        let mut keys: Vec<UnlockKey> = unlock_key(new).into_iter().collect();
        if !keys.is_empty() {
            keys.extend(unlock_key(old));
        }
        self.hold(&keys);
    }
}

fn unlock_key(kek: &Kek) -> Option<UnlockKey> {
    UnlockKey::from_bytes(kek.key()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Clock;
    use crate::identity::testutil::TestCluster;

    #[test]
    fn rotation_holds_both_keys_and_demotion_none() {
        let handover = KeyHandover::new(None, |_| Ok(()));
        let keys = [(); 2].map(|()| UnlockKey::generate().unwrap());
        let [new, old] = keys.each_ref().map(|key| Kek::new(key.as_bytes(), 1));
        handover.rewrap_all(&old, &new);
        assert_eq!(handover.keys(), keys);
        handover.rewrap_all(&new, &Kek::default());
        assert!(handover.keys().is_empty());
    }

    #[test]
    fn successor_inherits_the_key_of_the_key_file() {
        let cluster = TestCluster::new();
        let node = cluster.node_with(&cluster.cert_and_sec1_key(), Clock::system());
        let key_file = node.security.key_file();
        let keys = [(); 2].map(|()| UnlockKey::generate().unwrap());
        let [new, old] = &keys;
        key_file.follow_kek(Kek::new(old.as_bytes(), 1)).unwrap();

        let handover = Arc::new(KeyHandover::new(None, |_| Ok(())));
        handover.follow(key_file);
        assert_eq!(handover.keys(), keys[1..]);

        key_file.follow_kek(Kek::new(new.as_bytes(), 2)).unwrap();
        let successor = KeyHandover::new(handover.memory.lock().take(), |_| Ok(()));
        assert_eq!(successor.keys(), keys);
    }

    #[test]
    fn memory_is_kept_only_once_a_key_has_been_deposited() {
        let without_key = KeyHandover::new(None, |_| Ok(()));
        without_key.hold(&[]);
        assert!(without_key.memory.lock().is_none());

        let refused = KeyHandover::new(None, |_| Err(io::ErrorKind::BrokenPipe.into()));
        refused.hold(&[UnlockKey::generate().unwrap()]);
        assert!(refused.memory.lock().is_none());
    }
}
