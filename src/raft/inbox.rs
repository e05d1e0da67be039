//! The raft loop's input queues, behind one lock and one condition variable.
//!
//! The loop takes a batch per iteration. Whatever queues up during an fsync forms the next batch,
//! which gives group commit without a timer. Every queue is bounded and pushing never blocks.
//!
//! A proposal's raft term is checked under the queue's lock, so no proposal of an old term can be
//! queued after that term's transactions have been failed.

use std::collections::VecDeque;
use std::time::Instant;

use parking_lot::{Condvar, Mutex};
use raft::eraftpb::Message;

use crate::raft::config::Retention;
use crate::raft::error::RaftError;
use crate::raft::membership::conf_change::Change;
use crate::raft::storage::{DiskError, HistoryPart};
use crate::storage::crypto::seal::DekRing;
use crate::storage::store::proposal::{HistoryError, MAX_REQUEST_BYTES};
use crate::storage::store::shortage::Shortage;
use crate::storage::{Proposal, ProposeError};

/// The most queued proposals. The store's limit on transactions in flight is lower, so writers wait
/// in the store instead of failing here.
const PROPOSALS_MAX: usize = 8192;
/// The most queued proposal bytes; likewise above the store's limit.
const PROPOSAL_BYTES_MAX: usize = 48 * 1024 * 1024;
/// Proposals per batch, limited so that ticks and heartbeats are not starved.
const BATCH_PROPOSALS_MAX: usize = 1024;
/// Proposal bytes per batch. A larger proposal is taken alone.
const BATCH_PROPOSAL_BYTES_MAX: usize = 1024 * 1024;
/// Peer messages beyond this limit are dropped; raft retransmits them.
const MESSAGES_MAX: usize = 4096;
const BATCH_MESSAGES_MAX: usize = 1024;
const REQUESTS_MAX: usize = 4096;

/// The limits on writes while disk space is short.
#[derive(Default)]
pub(crate) struct Restriction {
    /// The error of every proposal, while a write finds the disk full.
    pub error: Option<ProposeError>,
    /// Passed on to transactions, which decide what is worth the remaining space.
    pub shortage: Option<Shortage>,
}

/// An input other than a proposal or a peer message.
pub(crate) enum Request {
    /// Read a bounded prefix of the entries in `(from, to]`.
    History {
        from: u64,
        to: u64,
        reply: crossbeam_channel::Sender<Result<HistoryPart, HistoryError>>,
    },
    /// Re-encrypt the log with a new data key. May first compact it up to `durable`, the store's
    /// synced index. Replies with the entry count, or `None` if the log is too long to rewrite.
    Reseal {
        ring: DekRing,
        durable: u64,
        reply: crossbeam_channel::Sender<Result<Option<u64>, DiskError>>,
    },
    /// Get the index for a linearizable read.
    ReadIndex {
        reply: tokio::sync::oneshot::Sender<Result<u64, ProposeError>>,
    },
    /// Change the raft membership.
    Change(Change),
    /// Transfer leadership. The reply is sent when the transfer starts.
    Transfer {
        reply: tokio::sync::oneshot::Sender<Result<(), RaftError>>,
        /// Whether to wait only briefly for the writes in flight.
        is_urgent: bool,
    },
    /// Ask the leader to transfer leadership to this member.
    TakeLeadership,
    /// Compact the log up to the applied index.
    DropApplied,
    /// A message could not be delivered to a peer.
    Unreachable { raft_id: u64 },
    /// A peer has become reachable. Its next heartbeat may be overdue.
    Reconnected,
    /// A peer's process has exited: its host refuses connections.
    PeerExited { raft_id: u64 },
    /// A snapshot transfer ended. Until then raft-rs sends the peer no entries.
    SnapshotSent {
        raft_id: u64,
        status: raft::SnapshotStatus,
    },
    /// A peer has stored this many bytes of a snapshot.
    SnapshotProgress { raft_id: u64, bytes: u64 },
    /// A peer has not stored a chunk of a snapshot for seconds, and the transport keeps waiting.
    SnapshotOverdue { raft_id: u64 },
    /// Another fragment of a peer's large message has arrived.
    FragmentArrived { raft_id: u64 },
    /// This member's state differs from a majority's. The reply is sent once that is stored.
    MarkDiverged {
        reply: tokio::sync::oneshot::Sender<()>,
    },
    /// A peer lists this member as removed.
    Removed,
}

/// The applier's latest report. Counters start at 0 when the member starts.
#[derive(Debug, Clone, Default)]
pub(crate) struct ApplyProgress {
    /// The last applied index.
    pub applied: u64,
    /// The cumulative in-memory size of all entries applied so far.
    pub applied_bytes: u64,
    /// The number of times the state machine has started to accept writes as the leader.
    pub terms_started: u64,
    /// The applied index at the start of the state machine's last finished flush.
    pub flush_finished_for: u64,
    /// The index up to which the state machine no longer needs the log. It is lower than
    /// `flush_finished_for` if that flush has failed or was skipped.
    pub flushed: u64,
    /// The write error, while the disk is full.
    pub disk_full_error: Option<String>,
    /// The number of times the disk was full. Reveals an error that was cleared before the raft
    /// loop saw it in `disk_full_error`.
    pub disk_full_count: u64,
    /// The log retention as of `applied`.
    pub retention: Retention,
    /// The state machine accepts no more writes until it is reopened.
    pub needs_reopen: bool,
}

/// The input of one iteration.
#[derive(Default)]
pub(crate) struct InboxBatch {
    pub proposals: Vec<Proposal>,
    pub messages: Vec<Message>,
    pub requests: Vec<Request>,
    pub progress: ApplyProgress,
    /// A graceful stop was requested.
    pub stop: bool,
}

/// The inputs that wake the raft loop, in addition to requests and a stop.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WakeOn {
    /// Take proposals. False while too much is uncommitted or unapplied.
    pub proposals: bool,
    /// Wake on a report from the applier. Every batch includes the latest report regardless.
    pub progress: bool,
    /// Take peer messages. False while a log write or snapshot installation is pending.
    pub messages: bool,
}

#[derive(Default)]
struct State {
    /// The raft term whose proposals are accepted.
    term: Option<u64>,
    restriction: Restriction,
    proposals: VecDeque<Proposal>,
    proposal_bytes: usize,
    messages: VecDeque<Message>,
    requests: VecDeque<Request>,
    progress: ApplyProgress,
    has_new_report: bool,
    /// A stop was requested since the last batch.
    has_new_stop: bool,
    /// A stop was requested at any time.
    stopping: bool,
    closed: bool,
    /// The condition that the raft thread sleeps on; `None` while it is awake.
    sleeping_on: Option<WakeOn>,
}

/// The input queues of one member.
#[derive(Default)]
pub(crate) struct Inbox {
    state: Mutex<State>,
    wake: Condvar,
}

impl Inbox {
    pub(crate) fn new(progress: ApplyProgress) -> Inbox {
        let state = State {
            progress,
            ..State::default()
        };
        Inbox {
            state: Mutex::new(state),
            wake: Condvar::new(),
        }
    }

    /// Queues a proposal of the accepted term.
    pub(crate) fn propose(&self, proposal: Proposal) -> Result<(), ProposeError> {
        if proposal.data.len() > MAX_REQUEST_BYTES {
            return Err(ProposeError::TooLarge(proposal.data.len()));
        }

        let mut state = self.state.lock();
        if state.closed || state.stopping {
            return Err(ProposeError::Stopped);
        }
        if let Some(error) = &state.restriction.error {
            return Err(error.clone());
        }
        if state.term != Some(proposal.term) {
            return Err(ProposeError::LostLeadership);
        }
        let bytes = state.proposal_bytes + proposal.data.len();
        if state.proposals.len() >= PROPOSALS_MAX || bytes > PROPOSAL_BYTES_MAX {
            return Err(ProposeError::Busy);
        }

        state.proposal_bytes = bytes;
        state.proposals.push_back(proposal);
        self.wake_up(state);
        Ok(())
    }

    /// Queues a peer's message. Returns false if it was dropped.
    pub(crate) fn push_message(&self, message: Message) -> bool {
        let mut state = self.state.lock();
        if state.closed || state.messages.len() >= MESSAGES_MAX {
            return false;
        }
        state.messages.push_back(message);
        self.wake_up(state);
        true
    }

    /// Queues a request. If the inbox is full or closed, drops it with its reply channel and
    /// returns false.
    pub(crate) fn push_request(&self, request: Request) -> bool {
        let mut state = self.state.lock();
        if state.closed || state.requests.len() >= REQUESTS_MAX {
            return false;
        }
        state.requests.push_back(request);
        self.wake_up(state);
        true
    }

    /// Requests a graceful stop. New proposals are rejected; queued ones are still processed.
    pub(crate) fn stop(&self) {
        let mut state = self.state.lock();
        state.has_new_stop = true;
        state.stopping = true;
        self.wake_up(state);
    }

    /// Updates the applier's report.
    pub(crate) fn report(&self, change: impl FnOnce(&mut ApplyProgress)) {
        let mut state = self.state.lock();
        change(&mut state.progress);
        state.has_new_report = true;
        self.wake_up(state);
    }

    /// Accepts only proposals of `term`. `None` rejects all and drops those that are queued.
    pub(crate) fn set_accepted_term(&self, term: Option<u64>) {
        let mut state = self.state.lock();
        state.term = term;
        if term.is_none() {
            state.proposals.clear();
            state.proposal_bytes = 0;
        }
    }

    /// Sets or lifts the restriction on new proposals.
    pub(crate) fn restrict(&self, restriction: Restriction) {
        self.state.lock().restriction = restriction;
    }

    pub(crate) fn shortage(&self) -> Option<Shortage> {
        self.state.lock().restriction.shortage
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.state.lock().stopping
    }

    pub(crate) fn retention(&self) -> Retention {
        self.state.lock().progress.retention
    }

    pub(crate) fn has_proposals(&self) -> bool {
        !self.state.lock().proposals.is_empty()
    }

    /// Takes a batch as soon as `wake_on` is satisfied, or at `deadline`.
    pub(crate) fn wait(&self, wake_on: WakeOn, deadline: Instant) -> InboxBatch {
        let mut state = self.state.lock();
        while !state.satisfies(wake_on) {
            state.sleeping_on = Some(wake_on);
            let timed_out = self.wake.wait_until(&mut state, deadline).timed_out();
            state.sleeping_on = None;
            if timed_out {
                break;
            }
        }
        state.take(wake_on)
    }

    /// Takes a batch if [`Inbox::wait`] would return now.
    #[cfg(test)]
    pub(crate) fn poll(&self, wake_on: WakeOn, deadline_passed: bool) -> Option<InboxBatch> {
        let mut state = self.state.lock();
        (deadline_passed || state.satisfies(wake_on)).then(|| state.take(wake_on))
    }

    /// Drops all queued inputs and rejects new ones.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        let progress = state.progress.clone();
        *state = State {
            closed: true,
            progress,
            ..State::default()
        };
    }

    fn wake_up(&self, state: parking_lot::MutexGuard<'_, State>) {
        let should_wake = state
            .sleeping_on
            .is_some_and(|wake_on| state.satisfies(wake_on));
        drop(state);
        if should_wake {
            self.wake.notify_one();
        }
    }
}

impl State {
    fn satisfies(&self, wake_on: WakeOn) -> bool {
        if self.has_new_stop || !self.requests.is_empty() {
            return true;
        }
        (wake_on.messages && !self.messages.is_empty())
            || (wake_on.proposals && !self.proposals.is_empty())
            || (wake_on.progress && self.has_new_report)
    }

    fn take(&mut self, wake_on: WakeOn) -> InboxBatch {
        let mut batch = InboxBatch {
            requests: std::mem::take(&mut self.requests).into(),
            progress: self.progress.clone(),
            stop: std::mem::take(&mut self.has_new_stop),
            ..InboxBatch::default()
        };
        self.has_new_report = false;

        if wake_on.messages {
            let count = self.messages.len().min(BATCH_MESSAGES_MAX);
            batch.messages = self.messages.drain(..count).collect();
        }
        if wake_on.proposals {
            batch.proposals = self.take_proposals();
        }
        batch
    }

    fn take_proposals(&mut self) -> Vec<Proposal> {
        let mut count = 0;
        let mut bytes = 0;
        for proposal in self.proposals.iter().take(BATCH_PROPOSALS_MAX) {
            if count > 0 && bytes + proposal.data.len() > BATCH_PROPOSAL_BYTES_MAX {
                break;
            }
            bytes += proposal.data.len();
            count += 1;
        }

        self.proposal_bytes -= bytes;
        self.proposals.drain(..count).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVERYTHING: WakeOn = WakeOn {
        proposals: true,
        progress: true,
        messages: true,
    };

    fn proposal(term: u64, bytes: usize) -> Proposal {
        Proposal {
            request_id: 1,
            data: vec![0; bytes],
            term,
        }
    }

    fn inbox_for_term(term: u64) -> Inbox {
        let inbox = Inbox::default();
        inbox.set_accepted_term(Some(term));
        inbox
    }

    #[test]
    fn only_the_accepted_term_may_propose() {
        let inbox = Inbox::default();
        let rejected = Err(ProposeError::LostLeadership);
        assert_eq!(inbox.propose(proposal(1, 0)), rejected);
        inbox.set_accepted_term(Some(2));
        assert_eq!(inbox.propose(proposal(1, 0)), rejected);
        assert_eq!(inbox.propose(proposal(2, 0)), Ok(()));
        inbox.set_accepted_term(None);
        assert_eq!(inbox.propose(proposal(2, 0)), rejected);
        let batch = inbox.wait(EVERYTHING, Instant::now());
        assert!(batch.proposals.is_empty());
    }

    #[test]
    fn queues_are_bounded() {
        let inbox = inbox_for_term(1);
        for _ in 0..PROPOSALS_MAX {
            assert_eq!(inbox.propose(proposal(1, 1)), Ok(()));
        }
        assert_eq!(inbox.propose(proposal(1, 1)), Err(ProposeError::Busy));

        let inbox = inbox_for_term(1);
        let fitting_count = PROPOSAL_BYTES_MAX / MAX_REQUEST_BYTES;
        for _ in 0..fitting_count {
            assert_eq!(inbox.propose(proposal(1, MAX_REQUEST_BYTES)), Ok(()));
        }
        let next = inbox.propose(proposal(1, MAX_REQUEST_BYTES));
        assert_eq!(next, Err(ProposeError::Busy));

        for _ in 0..MESSAGES_MAX {
            assert!(inbox.push_message(Message::default()));
        }
        assert!(!inbox.push_message(Message::default()));
    }

    #[test]
    fn oversized_proposal_is_rejected() {
        let next = inbox_for_term(1).propose(proposal(1, MAX_REQUEST_BYTES + 1));
        assert_eq!(next, Err(ProposeError::TooLarge(MAX_REQUEST_BYTES + 1)));
    }

    #[test]
    fn batches_are_bounded_and_ordered() {
        let inbox = inbox_for_term(1);
        for id in 0..1500 {
            let mut next = proposal(1, 1);
            next.request_id = id;
            inbox.propose(next).unwrap();
        }
        let first = inbox.wait(EVERYTHING, Instant::now()).proposals;
        let second = inbox.wait(EVERYTHING, Instant::now()).proposals;
        let ids = first.iter().chain(&second).map(|next| next.request_id);
        assert_eq!(first.len(), BATCH_PROPOSALS_MAX);
        assert!(ids.eq(0..1500));

        let inbox = inbox_for_term(1);
        for _ in 0..3 {
            inbox
                .propose(proposal(1, BATCH_PROPOSAL_BYTES_MAX))
                .unwrap();
        }
        assert_eq!(inbox.wait(EVERYTHING, Instant::now()).proposals.len(), 1);
    }

    #[test]
    fn proposals_stay_queued_under_backpressure() {
        let inbox = inbox_for_term(1);
        inbox.propose(proposal(1, 1)).unwrap();
        let no_proposals = WakeOn {
            proposals: false,
            ..EVERYTHING
        };
        assert!(
            inbox
                .wait(no_proposals, Instant::now())
                .proposals
                .is_empty()
        );
        assert_eq!(inbox.wait(EVERYTHING, Instant::now()).proposals.len(), 1);
    }

    #[test]
    fn restriction_and_stop_reject_only_new_proposals() {
        let inbox = inbox_for_term(1);
        inbox.propose(proposal(1, 1)).unwrap();
        inbox.restrict(Restriction {
            error: Some(ProposeError::DiskFull("x".into())),
            shortage: None,
        });
        let full = Err(ProposeError::DiskFull("x".into()));
        assert_eq!(inbox.propose(proposal(1, 1)), full);
        inbox.restrict(Restriction::default());
        inbox.stop();
        assert_eq!(inbox.propose(proposal(1, 1)), Err(ProposeError::Stopped));
        let batch = inbox.wait(EVERYTHING, Instant::now());
        assert!(batch.stop);
        assert_eq!(batch.proposals.len(), 1);
        inbox.close();
        assert!(!inbox.push_message(Message::default()));
    }
}
