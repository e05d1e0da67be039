//! Tracking of low and exhausted disk space.
//!
//! With less free space than `Config::reserve_bytes`, transactions are told of a [`Shortage`].
//! If a write to the log or the store finds the disk full, all proposals are rejected and
//! the transactions in flight fail; those already in the log are still applied later. Reads continue
//! in both cases, and a leader transfers leadership. A leader that cannot write its log stops
//! sending messages instead, and is replaced after an election timeout.

use crate::raft::inbox::{ApplyProgress, Restriction};
use crate::storage::ProposeError;
use crate::storage::dir::ballast;
use crate::storage::dir::space::{Allowance, FreeSpace, Unit};
use crate::storage::store::shortage::Shortage;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The minimum interval between free space checks. Writes cannot use up the reserve this quickly.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A change in the ability to write.
pub(super) enum Event {
    /// The transactions in flight must fail with this error.
    WriteFailed(ProposeError),
    Resumed,
}

/// The current space shortages. A failed write has its error message.
pub(super) struct DiskSpace {
    dir: PathBuf,
    reserve_bytes: u64,
    next_poll: Instant,
    below_reserve: Option<Shortage>,
    /// Whether the last check found room for the ballast.
    had_room: bool,
    log_full: Option<String>,
    store_full: Option<String>,
    /// The last seen [`ApplyProgress::disk_full_count`].
    store_full_count: u64,
}

impl DiskSpace {
    pub(crate) fn new(dir: PathBuf, reserve_bytes: u64, now: Instant) -> DiskSpace {
        DiskSpace {
            dir,
            reserve_bytes,
            next_poll: now,
            below_reserve: None,
            had_room: true,
            log_full: None,
            store_full: None,
            store_full_count: 0,
        }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the restriction on new proposals.
    pub(crate) fn restriction(&self) -> Restriction {
        let full = self.log_full.as_ref().or(self.store_full.as_ref());
        Restriction {
            error: full.cloned().map(ProposeError::DiskFull),
            shortage: self.below_reserve,
        }
    }

    pub(crate) fn error(&self) -> Option<ProposeError> {
        let Restriction { error, shortage } = self.restriction();
        error.or(shortage.map(Shortage::refusal))
    }

    pub(crate) fn is_log_full(&self) -> bool {
        self.log_full.is_some()
    }

    /// Checks the free space if a check is due. Returns whether the restriction changed.
    pub(crate) fn poll(&mut self, now: Instant) -> bool {
        if self.reserve_bytes == 0 || now < self.next_poll {
            return false;
        }

        self.next_poll = now + POLL_INTERVAL;
        match FreeSpace::of(&self.dir, Allowance::Privileged) {
            Ok(free) => self.observe_free_bytes(free.usable_bytes(), free.unit()),
            Err(error) => {
                tracing::debug!(%error, "cannot determine free disk space");
                false
            }
        }
    }

    /// Restricts or resumes writes according to the free space. Returns whether the reported
    /// shortage has changed.
    fn observe_free_bytes(&mut self, free: u64, unit: Unit) -> bool {
        // A start on a full disk has used up the ballast, and the disk may well fill again.
        let has_room = free >= ballast::ROOM_BYTES;
        if has_room && !self.had_room {
            ballast::reserve(&self.dir);
        }
        self.had_room = has_room;

        // Writes resume only well above the reserve, so that the restriction does not flap.
        let stop_below = self.reserve_bytes;
        let resume_at = stop_below.saturating_add(stop_below / 4);
        let required = if self.below_reserve.is_none() {
            stop_below
        } else {
            resume_at
        };
        let shortage = (free < required).then_some(Shortage {
            free_mib: free >> 20,
            resume_mib: resume_at >> 20,
            unit,
        });

        match (&shortage, &self.below_reserve) {
            (Some(_), None) => {
                tracing::error!(free = free >> 20, %unit, dir = ?self.dir, "low disk space; rejecting new objects")
            }
            (None, Some(_)) => tracing::info!("disk space recovered; accepting all writes"),
            _ => {}
        }
        std::mem::replace(&mut self.below_reserve, shortage) != self.below_reserve
    }

    /// Records the result of a log write: `full` is its error if the disk was full.
    pub(crate) fn observe_log(&mut self, full: Option<String>) -> Option<Event> {
        if full.is_some() == self.log_full.is_some() {
            return None;
        }

        self.log_full.clone_from(&full);
        let Some(reason) = full else {
            tracing::info!("raft log writes resumed");
            return Some(Event::Resumed);
        };
        tracing::error!(%reason, "cannot write the raft log; waiting for disk space");
        Some(Event::WriteFailed(ProposeError::DiskFull(reason)))
    }

    /// Records the applier's state. After a failed write the store rejects transactions until a new
    /// leadership term begins, so the failure is reported even if writes have resumed since.
    pub(crate) fn observe_store(&mut self, progress: &ApplyProgress) -> Option<Event> {
        let failed_since_last_call = self.store_full_count != progress.disk_full_count;
        if !failed_since_last_call && self.store_full == progress.disk_full_error {
            return None;
        }

        self.store_full_count = progress.disk_full_count;
        self.store_full.clone_from(&progress.disk_full_error);
        if !failed_since_last_call {
            return Some(Event::Resumed);
        }

        let reason = progress
            .disk_full_error
            .as_deref()
            .unwrap_or("the disk was briefly full");
        Some(Event::WriteFailed(ProposeError::DiskFull(reason.into())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_resume_with_hysteresis() {
        let mut space = DiskSpace::new("/state".into(), 100 << 20, Instant::now());
        // Writes stop below the reserve of 100 MiB, and resume at a quarter above it.
        for (mib, restricted) in [(100, false), (99, true), (124, true), (125, false)] {
            space.observe_free_bytes(mib << 20, Unit::Mebibytes);
            assert_eq!(space.error().is_some(), restricted, "{mib} MiB");
        }
    }

    #[test]
    fn ballast_returns_with_the_room_for_it() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("raft")).unwrap();
        let mut space = DiskSpace::new(dir.path().into(), 96 << 20, Instant::now());
        for (mib, exists) in [(20, false), (130, false), (400, true)] {
            space.observe_free_bytes(mib << 20, Unit::Mebibytes);
            assert_eq!(
                dir.path().join("raft/BALLAST").exists(),
                exists,
                "{mib} MiB"
            );
        }
    }

    #[test]
    fn proposals_are_accepted_until_a_write_fails() {
        let mut space = DiskSpace::new("/state".into(), 100, Instant::now());
        space.observe_free_bytes(99, Unit::Mebibytes);
        assert!(space.restriction().error.is_none());
        space.observe_log(Some("full".into()));
        assert!(space.restriction().error.is_some());
    }
}
