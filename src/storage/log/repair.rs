//! Raft log repairs made at startup, either to match the database or for `--accept-log-loss`.

use raft_engine::LogBatch;

use super::records::{HardStateRecord, LogPosition, key};
use super::{LogError, Overlay, RaftLog, Watermark, WatermarkFile};

impl RaftLog<Overlay> {
    /// Applies, in memory only, the [`RaftLog::reset`] that the next start would perform.
    pub(in crate::storage) fn simulate_reset(&mut self, at: LogPosition) {
        self.hard_state = self.hard_state.after_reset(at);
        (self.truncated, self.last) = (at, at);
    }
}

impl RaftLog {
    /// Recreates the watermark file, which records the durable end of the log, at the current end.
    /// The old file may be missing, corrupt or ahead of the log.
    pub(in crate::storage) fn replace_watermark(&mut self) -> Result<(), LogError> {
        let watermark = Watermark {
            last: self.last,
            hard_state_term: self.hard_state.term,
        };
        self.watermark = Some(WatermarkFile::create(&self.watermark_path, watermark)?);
        Ok(())
    }

    /// Raises the commit index in memory; it is written with the next batch.
    pub(in crate::storage) fn raise_commit(&mut self, commit: u64) {
        if commit > self.hard_state.commit {
            self.hard_state.commit = commit;
            self.commit_unwritten = true;
        }
    }

    /// Durably overwrites the hard state without validation.
    pub(in crate::storage) fn force_hard_state(
        &mut self,
        term: u64,
        vote: u64,
        commit: u64,
    ) -> Result<(), LogError> {
        let hard_state = HardStateRecord { term, vote, commit };
        let mut batch = LogBatch::default();
        self.put_record(&mut batch, key::HARD_STATE, &hard_state)?;
        self.write(batch, "write the hard state of")?;
        self.hard_state = hard_state;
        self.commit_unwritten = false;
        Ok(())
    }
}
