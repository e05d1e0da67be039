//! The steps from winning an election to serving, and leadership transfer.
//!
//! A new leader first applies its whole log, including the empty entry of its raft term. It then
//! *begins* the term, which makes the store accept writes. Only then does it *announce* its
//! leadership to the services. A term is begun again, without an election, after the store has had
//! to fail its transactions in flight.

use crate::raft::error::RaftError;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// How long a transfer waits for the log to commit. With fsyncs of 8 s, that takes up to 16 s.
pub(super) const COMMIT_TIMEOUT: Duration = Duration::from_secs(20);
/// The same for a leader that is stopping, or has a fault that may keep its log from being applied.
pub(super) const URGENT_COMMIT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Follower,
    /// Waiting for the entries up to `last_index` to reach the applier.
    Elected {
        term: u64,
        last_index: u64,
    },
    /// Waiting for the state machine to begin the term.
    Beginning {
        term: u64,
    },
    Announced {
        term: u64,
    },
}

/// An action that a phase change requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// Accept proposals and begin the term in the state machine.
    Begin { term: u64 },
    /// Announce leadership to the services.
    Announce { term: u64 },
    /// Reject proposals and notify the services. End the state machine's term if it `began`.
    Lose { began: bool },
}

/// This member's progress towards serving as leader.
pub(super) struct LeaderState {
    phase: Phase,
    /// The last term in which this member was elected.
    elected_term: u64,
    /// The index of that term's first entry.
    term_start: u64,
    /// How many times [`Effect::Begin`] has been returned.
    terms_started: u64,
    /// The last term with a known leader, or initially the term at startup.
    last_term_with_leader: u64,
}

impl LeaderState {
    pub(crate) fn new(term: u64) -> LeaderState {
        LeaderState {
            phase: Phase::Follower,
            elected_term: 0,
            term_start: 0,
            terms_started: 0,
            last_term_with_leader: term,
        }
    }

    /// Returns the term in which this member is leader.
    pub(crate) fn term(&self) -> Option<u64> {
        (self.phase != Phase::Follower).then_some(self.elected_term)
    }

    /// Returns the index of the first entry of this leader's term.
    pub(crate) fn term_start(&self) -> u64 {
        self.term_start
    }

    pub(crate) fn is_announced(&self) -> bool {
        matches!(self.phase, Phase::Announced { .. })
    }

    pub(crate) fn awaits_applier(&self) -> bool {
        matches!(self.phase, Phase::Beginning { .. })
    }

    /// Records that `term` has a leader. Returns true if it differs from `last_term_with_leader`.
    pub(crate) fn record_term_has_leader(&mut self, term: u64) -> bool {
        std::mem::replace(&mut self.last_term_with_leader, term) != term
    }

    /// Records the raft-rs role: `leader_term` is the current term if this member is leader.
    pub(crate) fn observe(&mut self, leader_term: Option<u64>, last_index: u64) -> Option<Effect> {
        if self.term() == leader_term {
            return None;
        }
        let effect = self.lose();
        if let Some(term) = leader_term {
            self.phase = Phase::Elected { term, last_index };
            if term != self.elected_term {
                self.elected_term = term;
                self.term_start = last_index;
            }
        }
        effect
    }

    /// Records that the entries up to `index` were sent to the applier.
    pub(crate) fn observe_dispatched(&mut self, index: u64) -> Option<Effect> {
        match self.phase {
            Phase::Elected { term, last_index } if index >= last_index => {
                self.phase = Phase::Beginning { term };
                self.terms_started += 1;
                Some(Effect::Begin { term })
            }
            _ => None,
        }
    }

    /// Records how many times the state machine has carried out [`Effect::Begin`].
    pub(crate) fn observe_terms_started(&mut self, terms_started: u64) -> Option<Effect> {
        match self.phase {
            Phase::Beginning { term } if terms_started == self.terms_started => {
                self.phase = Phase::Announced { term };
                Some(Effect::Announce { term })
            }
            _ => None,
        }
    }

    /// Ends this member's leadership, if it has any.
    pub(crate) fn lose(&mut self) -> Option<Effect> {
        match std::mem::replace(&mut self.phase, Phase::Follower) {
            Phase::Follower => None,
            Phase::Elected { .. } => Some(Effect::Lose { began: false }),
            Phase::Beginning { .. } | Phase::Announced { .. } => Some(Effect::Lose { began: true }),
        }
    }

    /// Moves a leader back to `Phase::Elected`, so that it begins the same raft term again. Returns
    /// whether the term had begun in the state machine.
    pub(crate) fn restart(&mut self, last_index: u64) -> bool {
        let term = self.term();
        let effect = self.lose();
        self.observe(term, last_index);
        effect == Some(Effect::Lose { began: true })
    }
}

pub(super) type TransferReply = oneshot::Sender<Result<(), RaftError>>;

/// A leadership transfer that waits for the transactions in flight, so that none of them fails.
#[derive(Default)]
pub(super) struct LeaderTransfer {
    /// When to start even with transactions in flight; `None` if no transfer is requested.
    deadline: Option<Instant>,
    replies: Vec<TransferReply>,
    /// The voter that has asked to lead, if any.
    requester: Option<u64>,
    /// The last transfer started with no transaction in flight.
    drained: bool,
}

impl LeaderTransfer {
    /// Requests a transfer that starts by the `deadline`, or joins the pending one.
    pub(crate) fn request(&mut self, reply: Option<TransferReply>, deadline: Instant) {
        self.deadline = Some(self.deadline.map_or(deadline, |it| it.min(deadline)));
        self.replies.extend(reply);
    }

    /// Requests a transfer to a voter that has asked for it.
    pub(crate) fn request_for(&mut self, raft_id: u64, now: Instant) {
        self.request(None, now + COMMIT_TIMEOUT);
        self.requester = Some(raft_id);
    }

    pub(crate) fn requester(&self) -> Option<u64> {
        self.requester
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.deadline.is_some()
    }

    /// Returns whether to start the transfer now. `drained` means that nothing is in flight.
    pub(crate) fn is_due(&self, drained: bool, now: Instant) -> bool {
        self.deadline
            .is_some_and(|deadline| drained || now >= deadline)
    }

    /// Reports to all callers whether raft-rs started the transfer.
    pub(crate) fn finish(&mut self, result: &Result<(), RaftError>, drained: bool) {
        self.deadline = None;
        self.requester = None;
        self.drained = drained && result.is_ok();
        for reply in self.replies.drain(..) {
            let _ = reply.send(result.clone());
        }
    }

    /// Returns whether the last transfer started with nothing in flight, and clears that flag.
    pub(crate) fn take_drained(&mut self) -> bool {
        std::mem::take(&mut self.drained)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urgent_transfer_does_not_wait_as_long_as_a_pending_one() {
        let (now, mut transfer) = (Instant::now(), LeaderTransfer::default());
        transfer.request_for(2, now);
        assert!(!transfer.is_due(false, now + URGENT_COMMIT_TIMEOUT));

        transfer.request(None, now + URGENT_COMMIT_TIMEOUT);
        transfer.request_for(2, now);
        assert!(transfer.is_due(false, now + URGENT_COMMIT_TIMEOUT));
    }

    #[test]
    fn leader_is_announced_after_applying_its_log() {
        let mut state = LeaderState::new(1);
        // Elected in raft term 2, with a log that ends at index 5.
        assert_eq!(state.observe(Some(2), 5), None);
        assert_eq!(state.observe_dispatched(4), None);
        assert_eq!(state.observe_dispatched(5), Some(Effect::Begin { term: 2 }));
        assert_eq!(state.observe_dispatched(6), None);
        assert_eq!(state.observe_terms_started(0), None);
        assert_eq!(
            state.observe_terms_started(1),
            Some(Effect::Announce { term: 2 })
        );
        assert_eq!(state.observe(Some(2), 9), None);
        assert_eq!(state.observe(None, 9), Some(Effect::Lose { began: true }));
    }

    #[test]
    fn losing_before_begin_ends_no_term() {
        let mut state = LeaderState::new(1);
        state.observe(Some(2), 5);
        assert_eq!(state.observe(None, 5), Some(Effect::Lose { began: false }));
    }

    #[test]
    fn report_for_an_earlier_term_announces_nothing() {
        let mut state = LeaderState::new(1);
        state.observe(Some(2), 5);
        state.observe_dispatched(5);
        assert_eq!(
            state.observe(Some(3), 7),
            Some(Effect::Lose { began: true })
        );
        assert_eq!(state.observe_dispatched(7), Some(Effect::Begin { term: 3 }));
        assert_eq!(state.observe_terms_started(1), None);
        assert_eq!(
            state.observe_terms_started(2),
            Some(Effect::Announce { term: 3 })
        );
    }
}
