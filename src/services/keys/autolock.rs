//! Keeps this manager's own keys under the unlock key of the cluster.
//!
//! Every manager, leader or not, follows the cluster object: when the managers are to be locked, or get another
//! unlock key, the node key file is written anew in one step ([`KeyFile::follow_kek`]). Level-triggered: it looks
//! once at the start, after each change, and again after a failure. A manager that was down catches up when it is
//! back, and until then opens with the key it had.
//!
//! When a manager gets locked, its keys have lain on the disk in clear before. So the data key is exchanged, and
//! the node gets a new certificate with a new key; both go on in the background.
//!
//! The unlock key of managers inside the cluster object.
//!
//! One entry of the object's list belongs to the managers; entries of other subsystems are never touched.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::rekey::Rekey;
use crate::api::roles::Role;
use crate::api::types::{Cluster, EncryptionKey};
use crate::identity::enroll::renewal::RenewNow;
use crate::identity::keys::key_file::{KekChange, KeyFileError};
use crate::identity::keys::unlock_key::UnlockKeyError;
use crate::identity::{Kek, KeyFile, SecurityConfig, UnlockKey};
use crate::storage::{Interest, RecvError, Store, StoreObject, Table};

/// Pause before a key file is tried again that could not be written.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// What it works with.
pub struct Autolock {
    pub store: Store,
    pub security: Arc<SecurityConfig>,
    pub rekey: Rekey,
    pub renew: RenewNow,
}

impl Autolock {
    /// Follows the cluster object until `stop` fires.
    pub async fn run(self, stop: CancellationToken) {
        stop.run_until_cancelled(self.follow()).await;
    }

    async fn follow(&self) {
        let cluster_id = self.security.current().cluster_id().to_owned();
        let interest = [Interest::Object(Table::Cluster, cluster_id.clone())];
        loop {
            let (cluster, mut changes) = self
                .store
                .view_and_watch(&interest, |view| view.get::<Cluster>(&cluster_id));
            let settled = match cluster {
                Ok(Some(cluster)) => self.settle(&cluster).await,
                Ok(None) => true,
                Err(error) => {
                    tracing::warn!(%error, "cannot look up the unlock key of the cluster");
                    false
                }
            };
            let retry_after = match settled {
                true => Duration::MAX,
                false => RETRY_AFTER,
            };
            // Whatever comes, or was missed, is read with the next view.
            if let Ok(Err(RecvError::Closed)) =
                tokio::time::timeout(retry_after, changes.recv()).await
            {
                return;
            }
        }
    }

    /// Brings the key file in line; false if that is to be tried again.
    async fn settle(&self, cluster: &Cluster) -> bool {
        // A demoted manager's key file is in clear, and stays so.
        if self.security.current().role() != Role::Manager {
            return true;
        }
        let key = current(cluster);
        let kek = Kek::new(
            key.as_ref().map_or(&[], |key| key.as_bytes()),
            cluster.version(),
        );
        let keys = self.security.key_file().clone();
        match follow(keys, kek).await {
            Ok(KekChange::Kept) => {}
            Ok(KekChange::Locked) => {
                tracing::info!(
                    "this manager is locked from now on: its next start needs the unlock key"
                );
                self.rekey.wake();
                self.renew.request();
            }
            Ok(KekChange::Replaced) => {
                tracing::info!("the next start of this manager needs the new unlock key");
            }
            Ok(KekChange::Unlocked) => tracing::info!("this manager is not locked any more"),
            Err(error @ KeyFileError::KekConflict(_)) => {
                tracing::error!(%error, "the unlock key of the cluster is not taken over");
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "this manager still opens with its former unlock key; trying again"
                );
                return false;
            }
        }
        true
    }
}

/// Writing a file blocks.
async fn follow(keys: Arc<KeyFile>, kek: Kek) -> Result<KekChange, KeyFileError> {
    match tokio::task::spawn_blocking(move || keys.follow_kek(kek)).await {
        Ok(result) => result,
        // The process is ending; the next start looks again.
        Err(_) => Ok(KekChange::Kept),
    }
}

/// Whose entry it is.
const SUBSYSTEM: &str = "swarm-manager";

/// The entry that holds a key.
pub fn entry(key: &UnlockKey) -> EncryptionKey {
    EncryptionKey {
        subsystem: SUBSYSTEM.to_owned(),
        key: key.as_bytes().to_vec(),
        ..Default::default()
    }
}

/// Whether the managers of a cluster are to be locked.
pub fn is_locked(cluster: &Cluster) -> bool {
    let spec = cluster.spec.as_ref();
    let config = spec.and_then(|spec| spec.encryption_config.as_ref());
    config.is_some_and(|config| config.auto_lock_managers)
}

/// The key that opens the managers of a cluster; none if they are not locked.
pub fn current(cluster: &Cluster) -> Option<UnlockKey> {
    let mut entries = cluster.unlock_keys.iter();
    let entry = entries.find(|entry| entry.subsystem == SUBSYSTEM)?;
    UnlockKey::from_bytes(&entry.key).filter(|_| is_locked(cluster))
}

/// Brings the entry in line with the cluster's spec: a key when managers are to be locked, another one if it is
/// to be replaced, none when they are not.
pub fn update(cluster: &mut Cluster, replace: bool) -> Result<(), UnlockKeyError> {
    let is_locked = is_locked(cluster);
    let entries = &mut cluster.unlock_keys;
    let is_there = entries.iter().any(|entry| entry.subsystem == SUBSYSTEM);
    if is_locked && is_there && !replace {
        return Ok(());
    }
    entries.retain(|entry| entry.subsystem != SUBSYSTEM);
    if is_locked {
        entries.push(entry(&UnlockKey::generate()?));
    }
    Ok(())
}
