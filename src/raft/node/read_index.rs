//! Linearizable reads with raft's ReadIndex protocol. Readers that arrive in the same iteration of
//! the raft loop share one round of heartbeats.

use crate::storage::ProposeError;
use raft::ReadState;
use std::collections::VecDeque;
use tokio::sync::oneshot;

/// The most rounds that may wait for a quorum. Further readers are rejected.
const ROUNDS_MAX: usize = 1024;

type Reader = oneshot::Sender<Result<u64, ProposeError>>;

/// The waiting readers.
#[derive(Default)]
pub(super) struct ReadIndex {
    last_round: u64,
    /// Readers that wait for a quorum, by round number.
    rounds: VecDeque<(u64, Vec<Reader>)>,
    /// Readers that wait for the applier, by read index.
    confirmed: Vec<(u64, Vec<Reader>)>,
}

impl ReadIndex {
    /// Starts a round of heartbeats for `readers`, and returns the context that identifies it to
    /// raft-rs. Returns `None` if there are no readers, or if they were rejected with an error.
    pub(crate) fn begin_round(&mut self, readers: Vec<Reader>, is_leader: bool) -> Option<Vec<u8>> {
        if readers.is_empty() || !is_leader {
            respond(readers, &Err(ProposeError::LostLeadership));
            return None;
        }
        if self.rounds.len() >= ROUNDS_MAX {
            respond(readers, &Err(ProposeError::Busy));
            return None;
        }

        self.last_round += 1;
        self.rounds.push_back((self.last_round, readers));
        Some(self.last_round.to_be_bytes().to_vec())
    }

    /// Records the rounds that a quorum confirmed. Each also confirms all earlier rounds.
    pub(crate) fn confirm(&mut self, states: Vec<ReadState>, applied: u64) {
        for state in states {
            let Ok(number) = state.request_ctx.try_into().map(u64::from_be_bytes) else {
                continue;
            };
            let count = self.rounds.partition_point(|(round, _)| *round <= number);
            let rounds = self.rounds.drain(..count);
            self.confirmed
                .extend(rounds.map(|(_, readers)| (state.index, readers)));
        }

        self.observe_applied(applied);
    }

    /// Responds to the readers whose index is applied.
    pub(crate) fn observe_applied(&mut self, applied: u64) {
        for (index, readers) in self
            .confirmed
            .extract_if(.., |(index, _)| *index <= applied)
        {
            respond(readers, &Ok(index));
        }
    }

    /// Fails all readers.
    pub(crate) fn fail(&mut self, error: &ProposeError) {
        for (_, readers) in self.rounds.drain(..).chain(self.confirmed.drain(..)) {
            respond(readers, &Err(error.clone()));
        }
    }

    pub(crate) fn awaits_applier(&self) -> bool {
        !self.confirmed.is_empty()
    }
}

fn respond(readers: Vec<Reader>, result: &Result<u64, ProposeError>) {
    for reader in readers {
        let _ = reader.send(result.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Begins a round for one reader. Returns its context, and the receiver of its result.
    fn begin(reads: &mut ReadIndex) -> (Vec<u8>, oneshot::Receiver<Result<u64, ProposeError>>) {
        let (reader, result) = oneshot::channel();
        let context = reads.begin_round(vec![reader], /* is_leader */ true);
        (context.unwrap(), result)
    }

    #[test]
    fn reader_waits_for_its_own_round_and_then_for_the_applier() {
        let mut reads = ReadIndex::default();
        let (request_ctx, mut first) = begin(&mut reads);
        let (_, mut second) = begin(&mut reads);

        // Entry 10 may have been acknowledged, so the state at entry 9 is stale.
        let state = ReadState {
            index: 10,
            request_ctx,
        };
        reads.confirm(vec![state], /* applied */ 9);
        assert!(first.try_recv().is_err());
        assert!(reads.awaits_applier());

        reads.observe_applied(10);
        assert_eq!(first.try_recv(), Ok(Ok(10)));

        // The quorum may have answered before the second read began.
        assert!(second.try_recv().is_err());
        reads.fail(&ProposeError::LostLeadership);
        assert_eq!(second.try_recv(), Ok(Err(ProposeError::LostLeadership)));
    }

    #[test]
    fn reader_is_rejected_on_a_follower_and_behind_too_many_rounds() {
        for (is_leader, rounds, error) in [
            (false, 0, ProposeError::LostLeadership),
            (true, ROUNDS_MAX, ProposeError::Busy),
        ] {
            let mut reads = ReadIndex::default();
            for _ in 0..rounds {
                begin(&mut reads);
            }

            let (reader, mut result) = oneshot::channel();
            assert_eq!(reads.begin_round(vec![reader], is_leader), None);
            assert_eq!(result.try_recv(), Ok(Err(error)));
        }
    }

    #[test]
    fn foreign_context_confirms_no_round() {
        let mut reads = ReadIndex::default();
        let (_, mut result) = begin(&mut reads);
        let state = ReadState {
            index: 10,
            request_ctx: vec![0xff],
        };
        reads.confirm(vec![state], /* applied */ 10);
        assert!(result.try_recv().is_err());
    }
}
