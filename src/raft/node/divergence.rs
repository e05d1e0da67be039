//! The durable mark of a member whose state differs from that of a majority.
//!
//! The log of such a member is intact, so it still votes and stores entries. But as the leader it
//! would act on its wrong state, for example by undoing a deploy, and replicate the result. It
//! therefore never serves. It campaigns late, and if it wins, it only passes its log on to a voter
//! that can serve. The mark belongs to the raft ID, so a rejoin or a forced recovery ends it.

use tokio::sync::oneshot;

use crate::raft::storage::{DiskError, LogStore};

/// The mark, and the progress of storing it.
pub(super) enum DivergenceMark {
    Unset,
    /// The mark is in force, but not durable yet. The sender is notified once it is.
    Unstored(oneshot::Sender<()>),
    Stored,
}

impl DivergenceMark {
    pub(crate) fn load(log: &impl LogStore) -> Result<DivergenceMark, DiskError> {
        if log.is_marked_diverged()? {
            Ok(DivergenceMark::Stored)
        } else {
            Ok(DivergenceMark::Unset)
        }
    }

    pub(crate) fn is_set(&self) -> bool {
        !matches!(self, DivergenceMark::Unset)
    }

    /// Writes a new mark to the log. A full disk is not an error: the next call retries.
    pub(crate) fn persist(&mut self, log: &mut impl LogStore) -> Result<(), DiskError> {
        if !matches!(self, DivergenceMark::Unstored(_)) {
            return Ok(());
        }
        match log.mark_diverged() {
            Err(DiskError::Full(_)) => return Ok(()),
            result => result?,
        }

        if let DivergenceMark::Unstored(reply) = std::mem::replace(self, DivergenceMark::Stored) {
            let _ = reply.send(());
        }
        Ok(())
    }

    /// Describes the fault, if the mark is set.
    pub(crate) fn error(&self) -> Option<String> {
        self.is_set()
            .then(|| "its data differs from that of the majority".to_owned())
    }
}
