//! Autolock: rotation of the key encryption key (KEK) that encrypts this manager's key file.
//!
//! The KEK is the unlock key in the cluster object. Every manager watches it and atomically
//! re-encrypts its key file when it changes (`KeyFile::follow_kek`). A manager that was offline
//! needs its old key to start, and then catches up.
//!
//! Without autolock, the manager's keys are on disk in plaintext. They may have leaked, so when
//! autolock is enabled, each manager rotates its data encryption key and renews its certificate
//! with a new key, both in the background.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::dek_rotation::DekRotator;
use crate::api::roles::Role;
use crate::api::types::Cluster;
use crate::identity::enroll::renewal::RenewalTrigger;
use crate::identity::keys::key_file::{KekChange, KeyFileError};
use crate::identity::keys::unlock_key::{SUBSYSTEM, UnlockKeyError};
use crate::identity::{Kek, SecurityConfig, UnlockKey};
use crate::runtime::{blocking, sleep_until};
use crate::services::model::cluster::default_cluster;
use crate::storage::{Interest, RecvError, Store, StoreError, StoreObject, Table, Tx};

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The background task that keeps the key file encrypted with the cluster's unlock key.
pub(crate) struct Autolock {
    pub store: Store,
    pub security: Arc<SecurityConfig>,
    pub dek_rotator: DekRotator,
    pub renewal: RenewalTrigger,
}

impl Autolock {
    /// Runs until the store is closed.
    pub(crate) async fn run(self) {
        let cluster_id = self.security.current().cluster_id().to_owned();
        let interest = [Interest::Object(Table::Cluster, cluster_id.clone())];
        loop {
            let (cluster, mut changes) = self
                .store
                .view_and_watch(&interest, |view| view.get::<Cluster>(&cluster_id));
            let up_to_date = match cluster {
                Ok(Some(cluster)) => self.reconcile(&cluster).await,
                Ok(None) => true,
                Err(error) => {
                    tracing::warn!(%error, "failed to read the cluster's unlock key");
                    false
                }
            };
            self.dek_rotator.wake();

            let retry_at = (!up_to_date).then(|| Instant::now() + RETRY_DELAY);
            // The event's content is irrelevant: the next iteration rereads the cluster.
            tokio::select! {
                event = changes.recv() => if let Err(RecvError::Closed) = event { return },
                () = sleep_until(retry_at) => {}
            }
        }
    }

    /// Applies the cluster's unlock key to the key file. Returns false if a retry is needed.
    async fn reconcile(&self, cluster: &Cluster) -> bool {
        // A demoted manager's key file stays unencrypted.
        if self.security.current().role() != Role::Manager {
            return true;
        }

        let key = current_unlock_key(cluster);
        let kek = Kek::new(
            key.as_ref().map_or(&[], |key| key.as_bytes()),
            cluster.version(),
        );

        let keys = self.security.key_file().clone();
        match blocking(move || keys.follow_kek(kek)).await {
            Ok(KekChange::Unchanged) => {}
            Ok(KekChange::Locked) => {
                tracing::info!("autolock enabled; restarting this manager requires the unlock key");

                // The node's key has been on disk in plaintext, so replace it.
                self.renewal.request();
            }
            Ok(KekChange::Replaced) => {
                tracing::info!("unlock key rotated; restarting this manager requires the new key");
            }
            Ok(KekChange::Unlocked) => tracing::info!("autolock disabled"),
            Err(error @ KeyFileError::KekConflict(_)) => {
                tracing::error!(%error, "ignoring conflicting unlock key");
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "failed to apply the new unlock key; the previous one is still \
                     required; will retry"
                );
                return false;
            }
        }
        true
    }
}

pub(crate) fn autolock_enabled(cluster: &Cluster) -> bool {
    cluster.spec().encryption_config().auto_lock_managers
}

/// Returns the cluster's unlock key if autolock is enabled.
pub(crate) fn current_unlock_key(cluster: &Cluster) -> Option<UnlockKey> {
    if !autolock_enabled(cluster) {
        return None;
    }
    let entry = cluster
        .unlock_keys
        .iter()
        .find(|entry| entry.subsystem == SUBSYSTEM)?;
    UnlockKey::from_bytes(&entry.key)
}

/// Gives a restored cluster the unlock key that has opened its backup, or turns autolock off if the
/// backup needed none. `kek` is that of the restored key file.
///
/// The two differ if the backup has followed a later change of the key, which leaves its KEK
/// without a version. The manager would otherwise return to the key in its store, which the
/// operator may have discarded, and could not be unlocked after its next restart.
pub(crate) fn keep_key_of_backup(tx: &mut Tx, kek: &Kek) -> Result<(), StoreError> {
    let Some(cluster) = default_cluster(&*tx)? else {
        return Ok(());
    };
    let key = kek.unlock_key();
    if kek.version != 0 || current_unlock_key(&cluster) == key {
        return Ok(());
    }

    let mut cluster = Arc::unwrap_or_clone(cluster);
    let spec = cluster.spec.get_or_insert_default();
    spec.encryption_config
        .get_or_insert_default()
        .auto_lock_managers = key.is_some();

    let entries = &mut cluster.unlock_keys;
    entries.retain(|entry| entry.subsystem != SUBSYSTEM);
    entries.extend(key.map(|key| key.cluster_entry()));
    tx.update(cluster).map(drop)
}

/// Adds or removes the unlock key to match the cluster's spec. `rotate` replaces an existing key.
pub(crate) fn update_unlock_key(cluster: &mut Cluster, rotate: bool) -> Result<(), UnlockKeyError> {
    let autolock_enabled = autolock_enabled(cluster);
    let entries = &mut cluster.unlock_keys;
    let exists = entries.iter().any(|entry| entry.subsystem == SUBSYSTEM);
    if autolock_enabled && exists && !rotate {
        return Ok(());
    }

    entries.retain(|entry| entry.subsystem != SUBSYSTEM);
    if autolock_enabled {
        entries.push(UnlockKey::generate()?.cluster_entry());
    }
    Ok(())
}
