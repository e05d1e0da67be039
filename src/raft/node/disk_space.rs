//! Disk space: refusing writes in time, and living through a disk that is full nevertheless.
//!
//! Three things can be in the way of a write: less free space than the reserve, a log that could not be
//! written, an object store that could not be written. While one of them is, proposals are refused with
//! the reason; reads go on. In the last two cases the transactions under way fail as well, because nobody
//! knows when they can be finished; if they are in the log they are applied later all the same.
//!
//! A leader that refuses writes hands leadership over: the disks of the others may have room.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use raft::StateRole;

use super::Node;
use super::inbox::Progress;
use super::watchdog::HAND_OVER_PAUSE;
use crate::raft::error::Fatal;
use crate::raft::storage::LogStore;
use crate::storage::{ProposeError, files};

/// Time between two looks while there are writes. In that time nobody should be able to fill the reserve:
/// the object store survives a full disk only if it never has to write to one.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// What is in the way of writes.
pub(crate) struct Space {
    /// Where to look for free space.
    dir: PathBuf,
    /// Free bytes below which writes are refused.
    reserve_bytes: u64,
    next_look: Instant,
    /// Too little space is free.
    low: Option<String>,
    /// The log could not be written.
    log: Option<String>,
    /// The object store could not be written.
    tables: Option<String>,
    /// How often the applier had found the disk full at the last look.
    shortages: u64,
    /// Not before then is leadership handed over for want of space again: the others may be as badly off.
    next_hand_over: Instant,
}

impl Space {
    pub fn new(dir: PathBuf, reserve_bytes: u64) -> Space {
        Space {
            dir,
            reserve_bytes,
            next_look: Instant::now(),
            low: None,
            log: None,
            tables: None,
            shortages: 0,
            next_hand_over: Instant::now(),
        }
    }

    /// Why writes are refused at present.
    pub fn refusal(&self) -> Option<ProposeError> {
        let reason = self.log.as_ref().or(self.tables.as_ref());
        reason
            .or(self.low.as_ref())
            .cloned()
            .map(ProposeError::DiskFull)
    }

    /// Free space against the reserve; a quarter more must be free before writes are accepted again.
    fn judge(&self, free: u64) -> Option<String> {
        let (stop, resume) = (self.reserve_bytes, self.resume_bytes());
        let wanted = if self.low.is_none() { stop } else { resume };
        (free < wanted).then(|| {
            format!(
                "{} MiB free at {}; writes stop below {} MiB and come back at {} MiB: free some space",
                free >> 20,
                self.dir.display(),
                stop >> 20,
                resume >> 20
            )
        })
    }

    fn resume_bytes(&self) -> u64 {
        self.reserve_bytes.saturating_add(self.reserve_bytes / 4)
    }
}

impl<L: LogStore> Node<L> {
    /// Refuses writes while the disk is nearly full. A look that fails decides nothing. To be called
    /// before proposals are taken, and once per tick.
    pub(super) fn look_at_space(&mut self, now: Instant) {
        if now < self.space.next_look {
            return;
        }
        self.space.next_look = now + LOOK_EVERY;
        let free = match files::free_bytes(&self.space.dir) {
            Ok(free) => free,
            Err(error) => {
                tracing::debug!(%error, "cannot determine the free disk space");
                return;
            }
        };
        let low = self.space.judge(free);
        match (&low, &self.space.low) {
            (Some(reason), None) => tracing::error!("refusing writes: {reason}"),
            (None, Some(_)) => {
                tracing::info!("there is enough disk space again: accepting writes");
            }
            _ => {}
        }
        if low != self.space.low {
            self.space.low = low;
            self.refuse_while_full();
        }
    }

    /// The log cannot be written for this reason, or can again.
    pub(super) fn log_is_full(&mut self, reason: Option<String>) -> Result<(), Fatal> {
        self.space.log.clone_from(&reason);
        self.fail_while_full(reason)
    }

    /// Follows whether the applier can write the object store. Each time it could not it has ended the term,
    /// which then has to begin again, even if there is space by now.
    pub(super) fn tables_are_full(&mut self, progress: &Progress) -> Result<(), Fatal> {
        let is_new = self.space.shortages != progress.shortages;
        if !is_new && self.space.tables == progress.full {
            return Ok(());
        }
        self.space.shortages = progress.shortages;
        self.space.tables.clone_from(&progress.full);
        let over = || is_new.then(|| "there was no space for a moment".to_owned());
        self.fail_while_full(progress.full.clone().or_else(over))
    }

    fn fail_while_full(&mut self, reason: Option<String>) -> Result<(), Fatal> {
        self.refuse_while_full();
        let Some(reason) = reason else {
            return Ok(());
        };
        let why = ProposeError::DiskFull(reason);
        if self.book.is_alone(self.raw.raft.id) {
            return self.interrupt(why);
        }
        // A leader that cannot write is none; the others choose a new one when they miss its heartbeats.
        match self.phase.lose() {
            Some(effect) => self.take_effect(effect, why),
            None => Ok(()),
        }
    }

    /// Hands leadership over if this leader refuses writes.
    pub(super) fn make_way_while_full(&mut self, now: Instant) {
        let leads = self.raw.raft.state == StateRole::Leader && self.book.len() > 1;
        let waits = self.handing.is_some() || now < self.space.next_hand_over;
        if !leads || waits || self.space.refusal().is_none() {
            return;
        }
        self.space.next_hand_over = now + HAND_OVER_PAUSE;
        tracing::warn!("this leader has no room for writes: leadership goes to another manager");
        let (reply, _) = tokio::sync::oneshot::channel();
        self.transfer(reply);
    }

    fn refuse_while_full(&self) {
        let refusal = self.space.refusal();
        self.shared.status.lock().refusal = refusal.as_ref().map(ToString::to_string);
        self.shared.inbox.refuse(refusal);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_come_back_with_a_margin() {
        let mut space = Space::new("/state".into(), 100 << 20);
        assert_eq!(space.judge(100 << 20), None);
        let low = space.judge((100 << 20) - 1);
        assert_eq!(
            low.as_deref(),
            Some(
                "99 MiB free at /state; writes stop below 100 MiB and come back at 125 MiB: free some \
                 space"
            )
        );
        space.low = low;
        assert!(space.judge((125 << 20) - 1).is_some());
        assert_eq!(space.judge(125 << 20), None);
    }
}
