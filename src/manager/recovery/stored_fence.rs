//! The fence's file in the state directory.

use std::sync::Arc;

use crate::raft::membership::epoch::Epoch;
use crate::raft::membership::fence::{Fence, FenceRecord};
use crate::runtime::blocking;
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::{StateDir, StateDirError};

/// A fence, with the record that its file holds.
pub(crate) struct StoredFence {
    pub fence: Fence,
    stored: FenceRecord,
    dir: Arc<StateDir>,
}

impl StoredFence {
    pub(crate) fn load(dir: Arc<StateDir>, epoch: Epoch, raft_id: u64) -> StoredFence {
        let stored = read(&dir, raft_id);
        StoredFence {
            fence: Fence::new(epoch, stored.clone()),
            stored,
            dir,
        }
    }

    /// Stores the record if it has changed. After a failure, the next call tries again.
    pub(crate) async fn save(&mut self) {
        if *self.fence.record() == self.stored {
            return;
        }

        let dir = self.dir.clone();
        let record = self.fence.record().clone();
        let was_raised = self.stored.is_raised();
        match blocking(move || write(&dir, &record, was_raised).map(|()| record)).await {
            Ok(record) => self.stored = record,
            Err(error) => tracing::warn!(%error, "cannot store the fence"),
        }
    }
}

/// Reads the record of member `raft_id`. A file that cannot be read counts as damaged.
pub(super) fn read(dir: &StateDir, raft_id: u64) -> FenceRecord {
    let text = Marker::Fence.read(dir).unwrap_or(Some(String::new()));
    FenceRecord::decode(raft_id, text.as_deref())
}

fn write(dir: &StateDir, record: &FenceRecord, was_raised: bool) -> Result<(), StateDirError> {
    let result = Marker::Fence.set(dir, &record.encode());

    // If the disk is too full for the record, still store whether the member is fenced. An empty
    // file means that it is, and needs no data block.
    if result.is_err() && record.is_raised() != was_raised {
        if record.is_raised() {
            Marker::Fence.set(dir, "")?;
        } else {
            Marker::Fence.clear(dir)?;
        }
    }
    result
}
