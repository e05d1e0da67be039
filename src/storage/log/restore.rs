//! The first records of a raft log, its recovery epoch, and the write that starts a new epoch. An
//! epoch identifies one raft history of a cluster; `--force-new-cluster` starts a new one.

use prost::Message as _;
use raft::eraftpb::{Entry, HardState};
use raft_engine::LogBatch;
use raft_engine::env::FileSystem;

use super::records::{self, HardStateRecord, Identity, LogPosition, key};
use super::{GROUP, LogError, RaftLog, Watermark, WatermarkFile, marker_key};
use crate::api::admin::Epoch;

/// Marks a log that was restored from a backup and not started since. Its text names the backup.
pub const RESTORED_MARKER: &str = "restored";
/// Marks a forced recovery that is not yet recorded in `safety/`. Its text is a timestamp.
pub const FORCED_MARKER: &str = "forced";
/// The key of the protobuf-encoded [`Epoch`].
const EPOCH_KEY: &[u8] = b"epoch";

impl<F: FileSystem> RaftLog<F> {
    /// Returns the recovery epoch. A log written by swarmd 0.1 has epoch 0.
    pub fn epoch(&self) -> Result<Epoch, LogError> {
        let bytes = self.engine.get(GROUP, EPOCH_KEY).unwrap_or_default();
        Epoch::decode(bytes.as_slice())
            .map_err(|error| LogError::corrupt("read the epoch of", &self.dir, error))
    }
}

impl RaftLog {
    /// Atomically initializes the log for a restored backup whose last entry is `at`. Sets the
    /// [`RESTORED_MARKER`], and the current term to at least `term`.
    pub(crate) fn claim_restored(
        &mut self,
        identity: Identity,
        at: LogPosition,
        term: u64,
        backup_name: &str,
    ) -> Result<(), LogError> {
        let hard_state = HardState {
            term: term.max(at.term),
            commit: at.index,
            ..HardState::default()
        };
        self.claim_after(identity, at, &hard_state, &[], Some(backup_name))
    }

    /// Writes the first records of a log that starts after `at`, as one durable batch.
    pub(super) fn claim_after(
        &mut self,
        identity: Identity,
        at: LogPosition,
        hard_state: &HardState,
        entries: &[Entry],
        restored_from: Option<&str>,
    ) -> Result<(), LogError> {
        if let Some(owner) = &self.identity {
            return Err(LogError::AlreadyClaimed {
                dir: self.dir.display().to_string(),
                raft_id: owner.raft_id,
            });
        }
        self.watermark = Some(WatermarkFile::create(
            &self.watermark_path,
            Watermark::default(),
        )?);
        (self.truncated, self.last) = (at, at);
        let mut batch = LogBatch::default();
        self.put(&mut batch, key::SALT, self.salt.clone())?;
        let format = records::Format {
            version: records::FORMAT_VERSION,
            created_by: env!("CARGO_PKG_VERSION").to_owned(),
        };
        self.put_record(&mut batch, key::FORMAT, &format)?;
        self.put_record(&mut batch, key::IDENTITY, &identity)?;
        self.put_record(&mut batch, key::TRUNCATED, &self.truncated)?;
        let hard_state = HardStateRecord::of(hard_state);
        self.put_record(&mut batch, key::HARD_STATE, &hard_state)?;
        if let Some(backup_name) = restored_from {
            self.put_marker(&mut batch, RESTORED_MARKER, backup_name)?;
        }
        let last = self.add_entries(&mut batch, entries)?;
        self.write(batch, "write the first records of")?;
        self.identity = Some(identity);
        self.last = last.unwrap_or(self.last);
        self.hard_state = hard_state;
        Ok(())
    }

    /// Durably sets the epoch of a log that already has an identity.
    pub(crate) fn set_epoch(&mut self, epoch: &Epoch) -> Result<(), LogError> {
        let mut batch = LogBatch::default();
        self.put(&mut batch, EPOCH_KEY, epoch.encode_to_vec())?;
        self.write(batch, "write the epoch of")
    }

    /// Starts a new epoch under a new identity, as one durable batch. `entries` overwrite the log
    /// from their first index on. `FORCED_MARKER`, with the text `time`, replaces
    /// `RESTORED_MARKER`.
    pub(crate) fn fork(
        &mut self,
        identity: Identity,
        epoch: &Epoch,
        entries: &[Entry],
        hard_state: &HardState,
        time: &str,
    ) -> Result<(), LogError> {
        let hard_state = HardStateRecord::of(hard_state);
        let mut batch = LogBatch::default();
        self.put_record(&mut batch, key::IDENTITY, &identity)?;
        let last = self.add_entries(&mut batch, entries)?;
        self.put_record(&mut batch, key::HARD_STATE, &hard_state)?;
        batch.delete(GROUP, marker_key(RESTORED_MARKER));
        self.put_marker(&mut batch, FORCED_MARKER, time)?;
        self.put(&mut batch, EPOCH_KEY, epoch.encode_to_vec())?;
        if let Some(first) = entries.first() {
            self.lower_watermark(first.index - 1)?;
        }
        self.write(batch, "start a new epoch in")?;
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
