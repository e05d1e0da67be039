//! The first records of a log, and the records with which a restored member becomes another one.

use raft::eraftpb::{Entry, HardState};
use raft_engine::LogBatch;

use super::records::{self, HardStateRecord, Identity, LogPosition, key};
use super::{GROUP, LogError, MarkFile, RaftLog, Watermark, marker_key};

/// The member was restored from a backup and has not been made a group of its own yet. The text says from
/// which one.
pub const RESTORED_MARKER: &str = "restored";
/// The other members were struck off at the wish of an operator. The text says when.
pub const FORCED_MARKER: &str = "forced";

impl RaftLog {
    /// Makes this the log of a member that has been restored from a backup: it begins behind `at`, the last
    /// entry that the backup holds, in `term` or a later one, and is marked so that the member starts only as
    /// a group of its own. Durably and at once.
    pub fn claim_restored(
        &mut self,
        identity: Identity,
        at: LogPosition,
        term: u64,
        origin: &str,
    ) -> Result<(), LogError> {
        let hard_state = HardState {
            term: term.max(at.term),
            commit: at.index,
            ..HardState::default()
        };
        self.claim_behind(identity, at, &hard_state, &[], Some(origin))
    }

    /// Writes everything that a new log begins with as one batch, durably.
    pub(super) fn claim_behind(
        &mut self,
        identity: Identity,
        at: LogPosition,
        hard_state: &HardState,
        entries: &[Entry],
        restored: Option<&str>,
    ) -> Result<(), LogError> {
        if let Some(owner) = &self.identity {
            return Err(LogError::Taken {
                dir: self.dir.display().to_string(),
                raft_id: owner.raft_id,
            });
        }
        self.mark = Some(MarkFile::create(&self.mark_path, Watermark::default())?);
        (self.truncated, self.last) = (at, at);
        let mut batch = LogBatch::default();
        let salt = self.salt.clone();
        self.put(&mut batch, key::SALT, salt)?;
        self.put_record(
            &mut batch,
            key::FORMAT,
            &records::Format {
                version: records::FORMAT_VERSION,
                created_by: env!("CARGO_PKG_VERSION").to_owned(),
            },
        )?;
        self.put_record(&mut batch, key::IDENTITY, &identity)?;
        self.put_record(&mut batch, key::TRUNCATED, &self.truncated)?;
        let hard_state = HardStateRecord::of(hard_state);
        self.put_record(&mut batch, key::HARD_STATE, &hard_state)?;
        if let Some(origin) = restored {
            self.put_marker(&mut batch, RESTORED_MARKER, origin)?;
        }
        let last = self.add_entries(&mut batch, entries)?;
        self.write(batch, "write the first records of")?;
        self.identity = Some(identity);
        self.last = last.unwrap_or(self.last);
        self.hard_state = hard_state;
        Ok(())
    }

    /// Writes the entries that strike the other members off, and that it was done at this time, as one batch,
    /// durably. Killed before, nothing is done; killed after, all of it.
    pub fn append_forced(
        &mut self,
        entries: &[Entry],
        hard_state: &HardState,
        at: &str,
    ) -> Result<(), LogError> {
        self.append_marked(entries, Some(hard_state), Some((FORCED_MARKER, at)))
    }

    /// Goes on as another member: its identity, the entries that put it in the place of all others, and the
    /// end of the mark that it was restored, as one batch, durably. Killed before, the member is still to be
    /// made a group of its own; killed after, it is one.
    pub fn refound(
        &mut self,
        identity: Identity,
        entries: &[Entry],
        hard_state: &HardState,
        at: &str,
    ) -> Result<(), LogError> {
        let hard_state = HardStateRecord::of(hard_state);
        let mut batch = LogBatch::default();
        self.put_record(&mut batch, key::IDENTITY, &identity)?;
        let last = self.add_entries(&mut batch, entries)?;
        self.put_record(&mut batch, key::HARD_STATE, &hard_state)?;
        batch.delete(GROUP, marker_key(RESTORED_MARKER));
        self.put_marker(&mut batch, FORCED_MARKER, at)?;
        self.write(batch, "write another identity to")?;
        self.identity = Some(identity);
        self.last = last.unwrap_or(self.last);
        self.hard_state = hard_state;
        self.commit_unwritten = false;
        Ok(())
    }

    pub(super) fn put_marker(
        &self,
        batch: &mut LogBatch,
        name: &str,
        text: &str,
    ) -> Result<(), LogError> {
        self.put_record(batch, &marker_key(name), &records::Marker(text.to_owned()))
    }
}
