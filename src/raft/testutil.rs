//! Test doubles for a member on real threads: an in-memory log and a recording state machine.
//!
//! Both share their state with the test, which can inspect it, inject failures, block calls, and
//! reuse the state for a restarted member.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use raft::eraftpb::{Entry, HardState};

use super::apply::{InstallOutcome, StateMachine};
use super::config::Retention;
use super::storage::{DiskError, LogStore};
use crate::storage::crypto::seal::DekRing;
use crate::storage::log::LogPosition;
use crate::storage::{CommittedEntry, Membership, Payload, ProposeError};

/// The timeout for every wait in these tests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// A shared value whose changes a test can wait for.
pub(crate) struct Watched<T> {
    value: Mutex<T>,
    changed: Condvar,
}

impl<T> Watched<T> {
    pub(crate) fn new(value: T) -> Arc<Watched<T>> {
        Arc::new(Watched {
            value: Mutex::new(value),
            changed: Condvar::new(),
        })
    }

    /// Calls `f` on the value, then wakes all waiters.
    pub(crate) fn with<R>(&self, f: impl FnOnce(&mut T) -> R) -> R {
        let result = f(&mut self.value.lock());
        self.changed.notify_all();
        result
    }

    /// Waits until `probe` returns a value. `description` is for the timeout message.
    pub(crate) fn wait<R>(
        &self,
        description: &str,
        mut probe: impl FnMut(&mut T) -> Option<R>,
    ) -> R {
        let deadline = Instant::now() + TIMEOUT;
        let mut value = self.value.lock();
        loop {
            if let Some(result) = probe(&mut value) {
                return result;
            }
            let has_timed_out = self.changed.wait_until(&mut value, deadline).timed_out();
            assert!(!has_timed_out, "timed out waiting for {description}");
        }
    }
}

/// The content of a [`MemLog`].
#[derive(Default)]
pub(crate) struct MemLogState {
    pub entries: Vec<Entry>,
    pub hard_state: HardState,
    /// The index and term of the last compacted entry.
    pub truncated: LogPosition,
    /// The number of entries in each durable write, in order.
    pub write_sizes: Vec<usize>,
    /// Appends, compactions and writes of markers fail with this error.
    pub write_error: Option<DiskError>,
    /// `entries` fails with this error.
    pub read_error: Option<String>,
    /// `append` waits while this is set.
    pub blocked: bool,
    /// True while an `append` call waits for `blocked` to be cleared.
    pub append_waiting: bool,
    pub closed: bool,
    /// The position up to which a disk rollback lost acknowledged entries.
    pub lost: LogPosition,
    pub is_marked_diverged: bool,
    /// The argument of the last call of `reseal`.
    pub reseal_targets: Vec<u64>,
}

/// A log in memory.
#[derive(Clone)]
pub(crate) struct MemLog(pub Arc<Watched<MemLogState>>);

impl MemLog {
    pub(crate) fn new(hard_state: HardState, entries: Vec<Entry>) -> MemLog {
        MemLog(Watched::new(MemLogState {
            entries,
            hard_state,
            ..MemLogState::default()
        }))
    }

    /// Returns a log of empty entries with these terms.
    pub(crate) fn with_terms(terms: &[u64]) -> MemLog {
        let entries = terms.iter().zip(1..).map(|(&term, index)| Entry {
            term,
            index,
            ..Entry::default()
        });
        MemLog::new(HardState::default(), entries.collect())
    }

    fn check_writable(&self) -> Result<(), DiskError> {
        self.0
            .with(|log| log.write_error.clone().map_or(Ok(()), Err))
    }
}

impl LogStore for MemLog {
    fn first_index(&self) -> u64 {
        self.0.with(|log| log.truncated.index + 1)
    }

    fn last_index(&self) -> u64 {
        self.0
            .with(|log| log.entries.last().map_or(log.truncated.index, |e| e.index))
    }

    fn term(&self, index: u64) -> Result<u64, DiskError> {
        self.0.with(|log| {
            if index == log.truncated.index {
                return Ok(log.truncated.term);
            }
            let entry = log.entries.iter().find(|entry| entry.index == index);
            entry
                .map(|entry| entry.term)
                .ok_or_else(|| DiskError::Broken(format!("no entry {index}")))
        })
    }

    fn entries(&self, low: u64, high: u64, bytes_max: u64) -> Result<Vec<Entry>, DiskError> {
        self.0.with(|log| {
            if let Some(reason) = &log.read_error {
                return Err(DiskError::Broken(reason.clone()));
            }
            let mut bytes = 0;
            let from_low = log.entries.iter().filter(|entry| entry.index >= low);
            let within_limits = from_low.take_while(|entry| {
                // The first entry is returned whatever its size.
                let is_first = bytes == 0;
                bytes += 1 + entry.data.len() as u64;
                entry.index < high && (is_first || bytes <= bytes_max)
            });
            Ok(within_limits.cloned().collect())
        })
    }

    fn hard_state(&self) -> HardState {
        self.0.with(|log| log.hard_state.clone())
    }

    fn append(&mut self, entries: &[Entry], hard_state: &HardState) -> Result<(), DiskError> {
        self.0.with(|log| log.append_waiting = true);
        self.0.wait("the log to be unblocked", |log| {
            (!log.blocked).then_some(())
        });
        self.0.with(|log| {
            log.append_waiting = false;
            if let Some(error) = &log.write_error {
                return Err(error.clone());
            }
            let stored_vote = (log.hard_state.term, log.hard_state.vote);
            if !entries.is_empty() || stored_vote != (hard_state.term, hard_state.vote) {
                log.write_sizes.push(entries.len());
            }
            if let Some(first) = entries.first() {
                log.entries.retain(|entry| entry.index < first.index);
                let last = log.entries.last().map_or(log.truncated.index, |e| e.index);
                assert_eq!(last + 1, first.index, "a gap in the log");
            }
            log.entries.extend_from_slice(entries);
            log.hard_state = hard_state.clone();
            Ok(())
        })
    }

    fn sync_commit(&mut self) -> Result<(), DiskError> {
        Ok(())
    }

    fn compact(&mut self, index: u64) -> Result<(), DiskError> {
        self.check_writable()?;
        let term = self.term(index)?;
        self.0.with(|log| {
            log.entries.retain(|entry| entry.index > index);
            log.truncated = LogPosition { index, term };
            Ok(())
        })
    }

    fn reset(&mut self, index: u64, term: u64) -> Result<(), DiskError> {
        self.0.with(|log| {
            log.entries.clear();
            log.truncated = LogPosition { index, term };
            log.hard_state.commit = index;
            Ok(())
        })
    }

    fn reseal(&mut self, _: &DekRing, targets: &[u64]) -> Result<Option<u64>, DiskError> {
        self.0.with(|log| log.reseal_targets = targets.to_vec());
        self.check_writable().map(|()| Some(0))
    }

    fn lost_position(&self) -> Result<LogPosition, DiskError> {
        Ok(self.0.with(|log| log.lost))
    }

    fn set_lost_position(&mut self, lost: LogPosition) -> Result<(), DiskError> {
        self.check_writable()?;
        self.0.with(|log| log.lost = lost);
        Ok(())
    }

    fn is_marked_diverged(&self) -> Result<bool, DiskError> {
        Ok(self.0.with(|log| log.is_marked_diverged))
    }

    fn mark_diverged(&mut self) -> Result<(), DiskError> {
        self.check_writable()?;
        self.0.with(|log| log.is_marked_diverged = true);
        Ok(())
    }

    fn size_bytes(&self) -> u64 {
        0
    }

    fn close(&mut self) -> Result<(), DiskError> {
        self.0.with(|log| log.closed = true);
        Ok(())
    }
}

/// A call recorded by a [`RecordingMachine`]. The first three variants are applied entries, each
/// with its log index.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Call {
    Empty(u64),
    Request(u64, Vec<u8>),
    Membership(u64, Membership),
    /// The member leads in this raft term, and the store may accept transactions.
    BeginTerm(u64),
    /// The store must fail its pending transactions with this error, and accept no more.
    EndTerm(ProposeError),
    Sync,
}

/// The state of a [`RecordingMachine`].
#[derive(Default)]
pub(crate) struct Recording {
    pub calls: Vec<Call>,
    /// Entries per call of `apply`.
    pub batch_sizes: Vec<usize>,
    /// The index of the last applied entry.
    pub applied: u64,
    pub membership: Membership,
    pub retention: Retention,
    /// Applying waits while this is set.
    pub blocked: bool,
    /// Applying fails with this.
    pub write_error: Option<DiskError>,
    /// Applying a request with this data panics.
    pub poison: Option<Vec<u8>>,
}

/// A state machine that records its calls.
#[derive(Clone)]
pub(crate) struct RecordingMachine(pub Arc<Watched<Recording>>);

impl Default for RecordingMachine {
    fn default() -> RecordingMachine {
        RecordingMachine(Watched::new(Recording::default()))
    }
}

impl RecordingMachine {
    /// Waits until a request with this data is applied, and returns its index.
    pub(crate) fn wait_for(&self, data: &[u8]) -> u64 {
        self.0.wait("an applied request", |recording| {
            recording.calls.iter().find_map(|call| match call {
                Call::Request(index, request) if request == data => Some(*index),
                _ => None,
            })
        })
    }

    /// Waits until this call is recorded.
    pub(crate) fn wait_for_call(&self, expected: &Call) {
        self.0.wait(&format!("{expected:?}"), |recording| {
            recording.calls.contains(expected).then_some(())
        });
    }

    pub(crate) fn calls(&self) -> Vec<Call> {
        self.0.with(|recording| recording.calls.clone())
    }
}

impl StateMachine for RecordingMachine {
    fn apply(&mut self, entries: Vec<CommittedEntry>) -> Result<(), DiskError> {
        self.0.wait("the machine to be unblocked", |recording| {
            (!recording.blocked).then_some(())
        });
        self.0.with(|recording| {
            if let Some(error) = &recording.write_error {
                return Err(error.clone());
            }

            recording.batch_sizes.push(entries.len());
            for entry in entries {
                assert_eq!(entry.index, recording.applied + 1, "entries out of order");
                let call = match entry.payload {
                    Payload::Empty => Call::Empty(entry.index),
                    Payload::Request(data) => {
                        assert_ne!(
                            recording.poison.as_ref(),
                            Some(&data.to_vec()),
                            "poisoned entry"
                        );
                        Call::Request(entry.index, data.to_vec())
                    }
                    Payload::Membership(membership) => {
                        recording.membership = membership.clone();
                        Call::Membership(entry.index, membership)
                    }
                };
                recording.calls.push(call);
                recording.applied = entry.index;
            }
            Ok(())
        })
    }

    fn install(&mut self, _: u64, _: u64) -> Result<InstallOutcome, DiskError> {
        Ok(InstallOutcome::Unusable)
    }

    fn finish_install(&mut self) -> Result<(), DiskError> {
        Ok(())
    }

    fn begin_term(&mut self, term: u64) {
        self.0
            .with(|recording| recording.calls.push(Call::BeginTerm(term)));
    }

    fn end_term(&mut self, reason: ProposeError) {
        self.0
            .with(|recording| recording.calls.push(Call::EndTerm(reason)));
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        self.0.with(|recording| recording.calls.push(Call::Sync));
        Ok(())
    }

    fn retention(&mut self) -> Retention {
        self.0.with(|recording| recording.retention)
    }
}
