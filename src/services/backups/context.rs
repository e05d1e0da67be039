//! The running manager, as the parts of the backup service see it.

use std::path::Path;
use std::sync::{Arc, Weak};

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{BackupOptions, BackupParts, POLL_INTERVAL, layout};
use crate::api::admin::RestorePhase;
use crate::identity::pki::cert::sha256;
use crate::raft::Handle;
use crate::services::model::history::erasure;
use crate::services::model::restore;
use crate::storage::Store;
use crate::storage::backup::{Author, BackupError, Digests};
use crate::storage::external::workers::{Job, WorkerError, Workers};

/// The dependencies that must be released when the manager stops.
pub(super) struct Live {
    pub store: Store,
    /// This manager's raft member.
    pub member: Handle,
}

/// The dependencies that all parts of the backup service share.
pub(super) struct Context {
    pub parts: BackupParts,
    pub workers: Workers,
    pub stop: CancellationToken,
    /// Weak, because a worker that hangs keeps this context after the manager has stopped.
    live: Weak<Live>,
}

impl Context {
    pub(super) fn new(parts: BackupParts, live: &Arc<Live>, stop: CancellationToken) -> Context {
        Context {
            parts,
            workers: Workers::new(),
            stop,
            live: Arc::downgrade(live),
        }
    }

    /// Returns the store and the member, unless the manager has stopped. A stop waits for the
    /// result to be dropped, so drop it before using any path outside the state directory.
    pub(super) fn live(&self) -> Result<Arc<Live>, BackupError> {
        self.live.upgrade().ok_or(BackupError::Cancelled)
    }

    pub(super) fn options(&self) -> &BackupOptions {
        &self.parts.options
    }

    pub(super) fn author(&self) -> Author {
        let parts = &self.parts;
        Author::new(&parts.node_id, parts.state_dir.path(), Some(parts.epoch))
    }

    /// Returns whether the schedule waits for the end of a restore.
    pub(super) fn is_paused(&self) -> bool {
        let Ok(live) = self.live() else {
            return false;
        };
        let phase = live.store.view(restore::phase);
        phase.is_ok_and(|phase| phase != RestorePhase::Running)
    }

    /// Waits while this manager has yet to erase a purged value, but not so long that a stuck
    /// erasure would leave it without backups.
    pub(super) async fn await_erasure(&self) {
        let is_pending = |live: Arc<Live>| {
            let keys = self.parts.security.key_file().deks();
            live.store
                .view(|view| erasure::status(view, &keys).is_pending())
        };

        let deadline = Instant::now() + erasure::WAIT_MAX;
        while self.live().is_ok_and(is_pending) {
            if Instant::now() >= deadline {
                tracing::warn!("backup may hold a purged value, because its erasure is pending");
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether this manager's state is known to differ from that of the majority.
    pub(super) fn has_diverged(&self) -> bool {
        self.live()
            .is_ok_and(|live| live.member.status().health.diverged)
    }

    pub(super) fn unlock_key_fingerprint(&self) -> Option<String> {
        self.parts.security.key_file().kek().fingerprint()
    }

    /// Returns the digests that a backup would get now. Blocks.
    pub(super) fn digests(&self) -> Result<Digests, BackupError> {
        Ok(Digests {
            keys: Some(self.keys_digest()),
            layout: Some(layout::digest(&self.live()?.store)?),
        })
    }

    /// Returns a digest of the root CA and the unlock key.
    pub(super) fn keys_digest(&self) -> String {
        let root = self.parts.security.current().root().digest_text();
        let both = root + &self.unlock_key_fingerprint().unwrap_or_default();
        data_encoding::HEXLOWER.encode(&sha256(both.as_bytes()))
    }

    /// Returns the error of the first of `jobs` that hangs for `directory`.
    pub(super) fn find_hang(&self, jobs: &[Job], directory: &Path) -> Option<WorkerError> {
        jobs.iter()
            .find_map(|job| self.workers.check(*job, directory).err())
    }
}
