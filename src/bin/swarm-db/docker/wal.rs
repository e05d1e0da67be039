//! A reader for a Docker Engine's raft log, which has the format of etcd's write-ahead log.
//!
//! A segment, named `SEQUENCE-INDEX.wal`, is a series of 8-byte aligned frames: a length word, a
//! `walpb.Record` and padding. One CRC-32C runs over the data of all records. The file is
//! append-only: when raft overwrites entries, the new entry replaces all earlier ones from its
//! index on. The log is therefore scanned once to locate the surviving entries, which are then read
//! one at a time.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use prost::Message as _;
use raft::eraftpb::{Entry, HardState};
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;

use super::files::{Corruption, RaftFiles, check_index_or_term, checked_size};
use swarm_manager::api::types::RaftMember;
use swarm_manager::api::{raftpb, walpb};
use swarm_manager::raft::convert::entry_from_wire;
use swarm_manager::storage::log::LogPosition;

/// Record types.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CRC: i64 = 4;
const SNAPSHOT_MARKER: i64 = 5;

const LENGTH_WORD_BYTES: usize = 8;
/// The unit in which an interrupted write reaches the disk.
const SECTOR_BYTES: usize = 512;
/// The size to which a new segment is preallocated with zeros.
const SEGMENT_BYTES: usize = 64_000_000;

/// An open log. Its read locks keep an Engine from starting on it.
pub(super) struct Wal {
    raft_files: RaftFiles,
    segments: Vec<Segment>,
}

struct Segment {
    sequence: u64,
    first_index: u64,
    path: PathBuf,
    file: File,
    bytes: usize,
}

/// The location of an entry's frame, and the entry's term.
pub(super) struct EntryLocation {
    /// An index into `Wal::segments`.
    segment: usize,
    /// The byte range within the segment.
    pub frame: Range<usize>,
    term: u64,
}

/// The intact log contents that follow a snapshot.
#[derive(Default)]
pub(super) struct Scan {
    /// The snapshot's position, or zero without a snapshot.
    pub start: LogPosition,
    /// The position of the last snapshot that the log mentions.
    pub last_snapshot: LogPosition,
    /// The member that wrote the log.
    pub owner: Option<RaftMember>,
    pub entries: Vec<EntryLocation>,
    /// The corruption at which the scan ended.
    pub corruption: Option<Corruption>,
    /// A message about a torn final write, or about a later segment that may be missing.
    pub warning: Option<String>,
    /// The last hard state record.
    state: raftpb::HardState,
    /// The checksum of all records so far.
    crc: Option<u32>,
}

impl Wal {
    /// Opens the segments. Fails if an Engine is using them.
    pub fn open(raft_files: RaftFiles) -> anyhow::Result<Wal> {
        let mut segments = Vec::new();
        for (sequence, first_index, path) in raft_files.files.iter().cloned() {
            let bytes = checked_size(&path)?;
            let file =
                File::open(&path).with_context(|| format!("cannot open {}", path.display()))?;

            // Ignore other errors: they mean that the file system does not support locks, and an
            // Engine cannot run on such a file system.
            let lock = fcntl_lock(&file, FlockOperation::NonBlockingLockShared);
            ensure!(
                !matches!(lock, Err(Errno::AGAIN | Errno::ACCESS)),
                "{} is in use by a running Docker Engine; stop the Engine, or inspect a copy of \
                 the directory",
                path.display()
            );

            segments.push(Segment {
                sequence,
                first_index,
                path,
                file,
                bytes,
            });
        }
        Ok(Wal {
            raft_files,
            segments,
        })
    }

    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Verifies the records after the snapshot at `start`, up to the first corrupt one.
    pub fn scan(&self, start: LogPosition) -> anyhow::Result<Scan> {
        let mut scan = Scan {
            start,
            ..Scan::default()
        };
        if let Err(error) = self.scan_segments(&mut scan) {
            scan.corruption = Some(error.downcast()?);
        }

        // Terms never decrease along a log. Entries of an older term than the snapshot's are thus
        // stale: a snapshot from the leader has replaced them.
        let first_entry = scan.entries.first();
        if first_entry.is_some_and(|entry| entry.term < start.term) {
            scan.entries.clear();
        }

        if scan.corruption.is_none() && scan.state.commit() > scan.last().index {
            let commit = scan.state.commit();
            let last = scan.last().index;
            let reason = format!("index {commit} is committed, but the log ends at {last}");
            scan.corruption = Some(Corruption::new(&self.raft_files.dir, reason));
        }
        Ok(scan)
    }

    fn scan_segments(&self, scan: &mut Scan) -> anyhow::Result<()> {
        // Start at the segment that holds the first entry after the snapshot.
        let next = scan.start.index + 1;
        let first = self
            .segments
            .iter()
            .rposition(|segment| segment.first_index <= next);
        let first = first.ok_or_else(|| {
            let reason = format!("no segment or snapshot holds entry {next}");
            Corruption::new(&self.raft_files.dir, reason)
        })?;

        for (number, segment) in self.segments.iter().enumerate().skip(first) {
            ensure!(
                segment.sequence - self.segments[first].sequence == (number - first) as u64,
                Corruption::new(&segment.path, "the previous segment is missing")
            );

            // Read records until one is incomplete or breaks the running checksum. `check_end` then
            // judges the rest.
            let content = segment.read(0..segment.bytes)?;
            let mut offset = 0;
            while let Some((record, end)) = record_at(&content, offset)
                && scan.advance_crc(&record)
            {
                scan.add_record(&record, number, offset..end)
                    .map_err(|error| Corruption::at(&segment.path, offset, error))?;
                offset = end;
            }

            let is_last = number + 1 == self.segments.len();
            scan.warning = segment
                .check_end(&content, offset, is_last)
                .map_err(|error| Corruption::at(&segment.path, offset, error))?;
        }
        Ok(())
    }

    /// Reads and decrypts an entry.
    pub fn entry(&self, location: &EntryLocation) -> anyhow::Result<Entry> {
        let segment = &self.segments[location.segment];
        let frame = segment.read(location.frame.clone())?;
        let decode = || -> anyhow::Result<Entry> {
            let (record, _) = record_at(&frame, 0).context("the file has changed")?;
            let mut entry = raftpb::Entry::decode(record.data())?;
            entry.data = Some(self.raft_files.decrypt(entry.data.unwrap_or_default())?);
            Ok(entry_from_wire(entry)?)
        };
        Ok(decode().map_err(|error| Corruption::at(&segment.path, location.frame.start, error))?)
    }
}

impl Segment {
    fn read(&self, range: Range<usize>) -> anyhow::Result<Vec<u8>> {
        let mut content = vec![0; range.len()];
        self.file
            .read_exact_at(&mut content, range.start as u64)
            .with_context(|| format!("cannot read {}", self.path.display()))?;
        Ok(content)
    }

    /// Checks that the bytes after the last valid record, which ends at `offset`, are unused space
    /// or a torn write. Returns a warning for a torn write, or if a later segment may be missing.
    ///
    /// etcd treats a short file or a zeroed sector as a torn write, and silently drops the rest of
    /// the log. An incomplete copy looks the same, so the rules here are stricter.
    fn check_end(
        &self,
        content: &[u8],
        offset: usize,
        is_last: bool,
    ) -> anyhow::Result<Option<String>> {
        let path = self.path.display();
        ensure!(
            offset > 0,
            "invalid header, or the previous segment is truncated"
        );

        // Only the last segment can end in a torn write.
        if !is_last {
            ensure!(is_zero(&content[offset..]), "invalid or truncated record");
            return Ok(None);
        }

        // If the next frame fits in the file, it must be unused space or have a sector that was
        // never written.
        if let Some((_, end)) = frame_at(content, offset) {
            if is_zero(&content[offset..]) {
                return Ok(None);
            }
            ensure!(
                has_unwritten_sector(content, offset..end),
                "checksum mismatch"
            );
        } else {
            // An Engine that repairs a segment truncates it and keeps the original as `.broken`.
            let is_repaired = self.path.with_extension("wal.broken").exists();
            let is_full = content.len() >= SEGMENT_BYTES;
            ensure!(is_full || is_repaired, "the file is truncated");
            if offset == content.len() {
                return Ok(
                    is_full.then(|| format!("{path} is full; a later segment may be missing"))
                );
            }
        }

        // A record that is known to have been synced cannot be torn.
        ensure!(
            !was_synced(content, offset),
            "invalid record before the end of the log"
        );
        Ok(Some(format!(
            "{path}: ignored an incomplete write at offset {offset}"
        )))
    }
}

impl Scan {
    /// Returns the position of the last entry, or else of the snapshot.
    pub fn last(&self) -> LogPosition {
        LogPosition {
            index: self.start.index + self.entries.len() as u64,
            term: self
                .entries
                .last()
                .map_or(self.start.term, |entry| entry.term),
        }
    }

    /// Returns the hard state, adjusted to match the snapshot and entries. etcd writes the hard
    /// state last, so a crash can leave the stored one outdated.
    pub fn hard_state(&self) -> HardState {
        let state = &self.state;
        let last = self.last();
        HardState {
            term: state.term().max(last.term),
            vote: if state.term() < last.term {
                0
            } else {
                state.vote()
            },
            commit: state.commit().clamp(self.start.index, last.index),
            ..HardState::default()
        }
    }

    /// Extends the running checksum, and returns whether it matches the record's.
    fn advance_crc(&mut self, record: &walpb::Record) -> bool {
        // The first record of a segment has no data and repeats the checksum so far.
        let crc = crc32c::crc32c_append(self.crc.unwrap_or(record.crc()), record.data());
        self.crc = Some(crc);
        record.crc == Some(crc)
    }

    fn add_record(
        &mut self,
        record: &walpb::Record,
        segment: usize,
        frame: Range<usize>,
    ) -> anyhow::Result<()> {
        match record.r#type() {
            METADATA => {
                let owner = RaftMember::decode(record.data())?;
                let first = self.owner.get_or_insert_with(|| owner.clone());
                ensure!(*first == owner, "the segment belongs to another manager");
            }
            ENTRY => {
                let entry = raftpb::Entry::decode(record.data())?;
                let index = entry.index();
                let term = check_index_or_term(entry.term())?;
                let last = self.last().index;
                ensure!(index <= last + 1, "entry {index} follows entry {last}");

                // An entry replaces all earlier entries from its index on.
                let preceding_entries = index.saturating_sub(self.start.index + 1);
                self.entries.truncate(usize::try_from(preceding_entries)?);
                if index > self.start.index {
                    self.entries.push(EntryLocation {
                        segment,
                        frame,
                        term,
                    });
                }
            }
            HARD_STATE => {
                let state = raftpb::HardState::decode(record.data())?;
                ensure!(
                    check_index_or_term(state.term())? >= self.state.term(),
                    "the term decreases"
                );
                self.state = state;
            }
            CRC if record.data().is_empty() => {}
            SNAPSHOT_MARKER => {
                let marker = walpb::Snapshot::decode(record.data())?;
                ensure!(
                    marker.index() != self.start.index || marker.term() == self.start.term,
                    "the snapshot belongs to another log"
                );
                self.last_snapshot = LogPosition {
                    index: marker.index(),
                    term: marker.term(),
                };
            }
            other => bail!("invalid record of type {other}"),
        }
        Ok(())
    }
}

/// Returns the encoded record at `offset` and the end of its frame, unless the frame overruns the
/// file. The low 7 bytes of the 8-byte length word hold the record's size. If the top bit of the
/// last byte is set, that byte's low 3 bits hold the size of the padding.
fn frame_at(content: &[u8], offset: usize) -> Option<(&[u8], usize)> {
    let (word, rest) = content.get(offset..)?.split_first_chunk()?;
    let length = usize::try_from(u64::from_le_bytes(*word) << 8 >> 8).ok()?;
    let record = rest.get(..length)?;

    let is_padded = word[7] & 0x80 != 0;
    let padding = if is_padded {
        usize::from(word[7] & 7)
    } else {
        0
    };
    let end = offset + LENGTH_WORD_BYTES + length + padding;
    (end <= content.len()).then_some((record, end))
}

fn record_at(content: &[u8], offset: usize) -> Option<(walpb::Record, usize)> {
    let (record, end) = frame_at(content, offset)?;
    Some((walpb::Record::decode(record).ok()?, end))
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes
        .chunks(SECTOR_BYTES)
        .all(|chunk| *chunk == [0; SECTOR_BYTES][..chunk.len()])
}

/// Splits `frame` at sector boundaries, and returns whether any piece is all zeros.
fn has_unwritten_sector(content: &[u8], frame: Range<usize>) -> bool {
    let boundary = (frame.start + 1)
        .next_multiple_of(SECTOR_BYTES)
        .min(frame.end);
    is_zero(&content[frame.start..boundary])
        || content[boundary..frame.end]
            .chunks(SECTOR_BYTES)
            .any(is_zero)
}

/// Returns whether the invalid record at `offset` had been synced, and so is not a torn write. etcd
/// writes entries, then at most one hard state, and syncs before its next write. Finding an entry,
/// a hard state and one more record after `offset` therefore proves a sync.
fn was_synced(content: &[u8], offset: usize) -> bool {
    let mut expected = [ENTRY, HARD_STATE].into_iter().peekable();
    for offset in (offset..content.len()).step_by(LENGTH_WORD_BYTES).skip(1) {
        // 0x08 and 0x10 are the protobuf tags of a record's first two fields, `type` and `crc`.
        if let Some(([0x08, kind, 0x10, ..], _)) = frame_at(content, offset) {
            if expected.peek().is_none() {
                return true;
            }
            expected.next_if_eq(&i64::from(*kind));
        }
    }
    false
}
