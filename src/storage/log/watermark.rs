//! The watermark file, a lower bound on the durable end of the raft log.
//!
//! raft-engine can silently lose the log's tail to one corrupt byte; comparing with the watermark
//! at startup detects that. The watermark is synced after the log, at most once a second and at
//! shutdown, and is lowered before the log is truncated, so it never exceeds the log.
//!
//! The file has two *slots*, each with a watermark, a sequence number and a checksum. Writes
//! alternate between them, so a torn write leaves the previous value.
//!
//! The file's modification time tells operators when the log's last entry was written. A write that
//! reports no new entry, such as one for a new term, therefore keeps that time.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::SystemTime;

use super::metadata::LogPosition;
use crate::storage::dir::state_dir::{self, FILE_MODE, StateDirError};

/// Bytes of one slot. A slot never crosses a disk sector.
const SLOT_BYTES: usize = 64;
const MAGIC: &[u8; 8] = b"SWARMRK1";

/// The log state that is known to be durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Watermark {
    /// The last durable entry.
    pub last: LogPosition,
    /// The term of the durable hard state.
    pub hard_state_term: u64,
}

#[derive(Debug)]
pub(crate) struct WatermarkFile {
    path: PathBuf,
    file: File,
    /// The sequence number of the last write, which went to slot `sequence % 2`.
    sequence: u64,
    /// The highest watermark that the file may hold.
    watermark: Watermark,
    /// The index of the newest entry that is known, and the time at which it was written.
    newest_entry: (u64, SystemTime),
    /// The thread that writes the slot after `sequence`.
    background_write: Option<JoinHandle<io::Result<()>>>,
}

impl WatermarkFile {
    /// Creates the file, or replaces it, durably.
    pub(crate) fn create(
        path: &Path,
        watermark: Watermark,
    ) -> Result<WatermarkFile, StateDirError> {
        let content = [encode(0, watermark), encode(1, watermark)].concat();
        state_dir::write_atomic(path, &content, FILE_MODE)?;
        WatermarkFile::open_writable(path)
    }

    /// Opens an existing file for reading and writing.
    pub(crate) fn open_writable(path: &Path) -> Result<WatermarkFile, StateDirError> {
        WatermarkFile::open(path, OpenOptions::new().read(true).write(true))
    }

    /// Reads the watermark from an existing file, which may be read-only.
    pub(crate) fn read(path: &Path) -> Result<Watermark, StateDirError> {
        Ok(WatermarkFile::open(path, OpenOptions::new().read(true))?.watermark)
    }

    /// Opens the file and reads the newest valid slot.
    fn open(path: &Path, options: &OpenOptions) -> Result<WatermarkFile, StateDirError> {
        let read_error = |error| StateDirError::read(path, error);
        let file = options.open(path).map_err(read_error)?;
        let slots = read_intact_slots(&file).map_err(read_error)?;
        let newest = slots.into_iter().max_by_key(|(sequence, _)| *sequence);
        let corrupt = || io::Error::new(io::ErrorKind::InvalidData, "both slots are corrupt");
        let (sequence, watermark) = newest.ok_or_else(corrupt).map_err(read_error)?;
        let modified = file.metadata().and_then(|metadata| metadata.modified());
        Ok(WatermarkFile {
            newest_entry: (watermark.last.index, modified.map_err(read_error)?),
            path: path.to_owned(),
            file,
            sequence,
            watermark,
            background_write: None,
        })
    }

    /// Counts the slots that fail their checksum. One is expected after a torn write.
    pub(crate) fn corrupt_slots(path: &Path) -> io::Result<usize> {
        Ok(2 - read_intact_slots(&File::open(path)?)?.len())
    }

    pub(crate) fn watermark(&self) -> Watermark {
        self.watermark
    }

    /// Dates the entries up to `index` that a crash has kept the watermark from reporting.
    pub(super) fn date_entries(&mut self, index: u64, written_at: SystemTime) {
        let (known_index, known_time) = self.newest_entry;
        if index > known_index {
            self.newest_entry = (index, written_at.max(known_time));
            set_time(&self.file, Some(self.newest_entry.1));
        }
    }

    /// Notes a write of `watermark`. Returns the time that the file must keep, unless that write
    /// reports a new entry.
    fn time_to_keep(&mut self, watermark: Watermark) -> Option<SystemTime> {
        let (known_index, known_time) = self.newest_entry;
        let kept = (watermark.last.index <= known_index).then_some(known_time);
        self.newest_entry = (watermark.last.index, kept.unwrap_or_else(SystemTime::now));
        kept
    }

    /// Durably writes a watermark, unless the file has it already.
    pub(crate) fn write(&mut self, watermark: Watermark) -> Result<(), StateDirError> {
        // This write takes the place of one that has failed in the background.
        if self.finish_background_write().is_ok() && watermark == self.watermark {
            return Ok(());
        }

        let time = self.time_to_keep(watermark);
        write_slot(&self.file, self.sequence + 1, watermark, time)
            .map_err(|error| StateDirError::io("write", &self.path, error))?;
        self.sequence += 1;
        self.watermark = watermark;
        Ok(())
    }

    /// Begins to write a higher watermark on another thread, unless the previous write is still
    /// running. Returns the error of that previous write.
    ///
    /// The raft thread must not wait for this sync as well as for the log's. If each took 8 s, it
    /// would be silent for longer than an election timeout.
    pub(crate) fn advance(&mut self, watermark: Watermark) -> Result<(), StateDirError> {
        let thread = self.background_write.as_ref();
        if thread.is_some_and(|thread| !thread.is_finished()) {
            return Ok(());
        }

        let mut result = self.finish_background_write();
        if result.is_err() || watermark != self.watermark {
            result = result.and(self.begin_background_write(watermark));
        }
        result.map_err(|error| StateDirError::io("write", &self.path, error))
    }

    fn begin_background_write(&mut self, watermark: Watermark) -> io::Result<()> {
        let file = self.file.try_clone()?;
        let sequence = self.sequence + 1;
        let thread = thread::Builder::new().name("raft-watermark".into());
        let time = self.time_to_keep(watermark);
        let write = move || write_slot(&file, sequence, watermark, time);
        self.background_write = Some(thread.spawn(write)?);
        self.watermark = watermark;
        Ok(())
    }

    /// Waits for the background write, if any. After a failure, the next write uses the same slot,
    /// so that the other one stays intact.
    fn finish_background_write(&mut self) -> io::Result<()> {
        if let Some(thread) = self.background_write.take() {
            thread
                .join()
                .map_err(|_| io::Error::other("the thread panicked"))??;
            self.sequence += 1;
        }
        Ok(())
    }
}

impl Drop for WatermarkFile {
    fn drop(&mut self) {
        // A late write could undo one by the next owner of the file.
        let _ = self.finish_background_write();
    }
}

fn write_slot(
    file: &File,
    sequence: u64,
    watermark: Watermark,
    time: Option<SystemTime>,
) -> io::Result<()> {
    let offset = (sequence % 2) * SLOT_BYTES as u64;
    file.write_all_at(&encode(sequence, watermark), offset)?;
    set_time(file, time);
    file.sync_data()
}

/// Sets the modification time, if one is given. It only informs, so a failure is ignored.
fn set_time(file: &File, time: Option<SystemTime>) {
    if let Some(time) = time {
        let _ = file.set_modified(time);
    }
}

/// Returns the sequence number and value of each slot that is complete and matches its checksum.
fn read_intact_slots(file: &File) -> io::Result<Vec<(u64, Watermark)>> {
    let mut content = Vec::new();
    file.take(2 * SLOT_BYTES as u64).read_to_end(&mut content)?;
    Ok(content.as_chunks().0.iter().filter_map(decode).collect())
}

/// Encodes a slot: `MAGIC`, four big-endian `u64`s, zero padding and a CRC-32 in the last 4 bytes.
fn encode(sequence: u64, watermark: Watermark) -> [u8; SLOT_BYTES] {
    let LogPosition { index, term } = watermark.last;
    let numbers = [sequence, index, term, watermark.hard_state_term].map(u64::to_be_bytes);
    let fields = [MAGIC, numbers.as_flattened()].concat();
    let mut slot = [0; SLOT_BYTES];
    slot[..fields.len()].copy_from_slice(&fields);
    let checksum = crc32fast::hash(&slot[..SLOT_BYTES - 4]);
    slot[SLOT_BYTES - 4..].copy_from_slice(&checksum.to_be_bytes());
    slot
}

fn decode(slot: &[u8; SLOT_BYTES]) -> Option<(u64, Watermark)> {
    let (body, checksum) = slot.split_last_chunk::<4>()?;
    if crc32fast::hash(body) != u32::from_be_bytes(*checksum) {
        return None;
    }
    let numbers: &[[u8; 8]; 4] = body.strip_prefix(MAGIC)?.as_chunks().0.first_chunk()?;
    let [sequence, index, term, hard_state_term] = numbers.map(u64::from_be_bytes);
    let last = LogPosition { index, term };
    let watermark = Watermark {
        last,
        hard_state_term,
    };
    Some((sequence, watermark))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::failure::FailureKind;

    fn watermark(index: u64) -> Watermark {
        Watermark {
            last: LogPosition { index, term: 2 },
            hard_state_term: 3,
        }
    }

    #[test]
    fn torn_write_leaves_previous_watermark() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("MARK");
        let mut file = WatermarkFile::create(&path, watermark(0)).unwrap();
        for index in 1..6 {
            file.write(watermark(index)).unwrap();
            assert_eq!(WatermarkFile::read(&path).unwrap(), watermark(index));
        }
        let intact = std::fs::read(&path).unwrap();
        assert_eq!(intact.len(), 128);
        // The fifth write has sequence 6 and is in slot 0, so corrupting that slot leaves index 4.
        for at in 0..SLOT_BYTES {
            let mut torn = intact.clone();
            torn[at] ^= 0x10;
            std::fs::write(&path, &torn).unwrap();
            assert_eq!(WatermarkFile::read(&path).unwrap(), watermark(4));
        }
    }

    #[test]
    fn background_write_neither_blocks_nor_overtakes_a_later_write() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("MARK");
        let mut file = WatermarkFile::create(&path, watermark(0)).unwrap();

        // While one write hangs, the next is skipped.
        let (release, released) = std::sync::mpsc::channel::<()>();
        file.background_write = Some(thread::spawn(move || {
            released.recv().map_err(io::Error::other)
        }));
        file.advance(watermark(5)).unwrap();
        assert_eq!(file.watermark(), watermark(0));
        release.send(()).unwrap();
        file.write(watermark(1)).unwrap();

        // The log is truncated right after an advance.
        file.advance(watermark(9)).unwrap();
        file.write(watermark(3)).unwrap();
        assert_eq!(WatermarkFile::read(&path).unwrap(), watermark(3));

        file.advance(watermark(4)).unwrap();
        drop(file);
        assert_eq!(WatermarkFile::read(&path).unwrap(), watermark(4));
    }

    #[test]
    fn missing_and_invalid_files_count_as_corruption() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("MARK");
        let failure = || WatermarkFile::read(&path).unwrap_err().kind();
        assert_eq!(failure(), FailureKind::Corruption);
        for content in [vec![], vec![0; 128], vec![7; 100]] {
            std::fs::write(&path, content).unwrap();
            assert_eq!(failure(), FailureKind::Corruption);
        }
    }

    #[test]
    fn failed_background_write_is_reported_and_repeated_in_the_same_slot() {
        type Write = fn(&mut WatermarkFile, Watermark) -> Result<(), StateDirError>;
        let rows: [(&str, Write, bool); 2] = [
            ("write", WatermarkFile::write, false),
            ("advance", WatermarkFile::advance, true),
        ];
        for (name, write, reports_failure) in rows {
            let temp = tempfile::tempdir().unwrap();
            let path = temp.path().join("MARK");
            let mut file = WatermarkFile::create(&path, watermark(0)).unwrap();

            // A write through a read-only handle fails.
            let writable = std::mem::replace(&mut file.file, File::open(&path).unwrap());
            file.advance(watermark(5)).unwrap();
            while !file.background_write.as_ref().unwrap().is_finished() {
                thread::yield_now();
            }
            file.file = writable;

            let result = write(&mut file, watermark(5));
            assert_eq!(result.is_err(), reports_failure, "{name}");
            drop(file);
            let slots = read_intact_slots(&File::open(&path).unwrap()).unwrap();
            assert_eq!(slots, [(2, watermark(5)), (1, watermark(0))], "{name}");
        }
    }

    #[test]
    fn background_writes_alternate_between_the_slots() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("MARK");
        let mut file = WatermarkFile::create(&path, watermark(0)).unwrap();
        file.advance(watermark(1)).unwrap();
        file.write(watermark(2)).unwrap();

        let slots = read_intact_slots(&File::open(&path).unwrap()).unwrap();
        assert_eq!(slots, [(2, watermark(1)), (3, watermark(2))]);
    }
}
