//! The encrypted, rotated log of a task's stdout and stderr.
//!
//! The log is a series of files `<n>.log`, numbered from 1. A file is a sequence of frames, each a
//! 4-byte little-endian length followed by that many sealed (encrypted and authenticated) bytes. A
//! frame holds whole entries, each with these fields and sizes in bytes:
//!
//! ```text
//! time 8 (Unix ns, LE) | stream 1 | partial 1 | length 4 (LE) | text
//! ```
//!
//! Frames are authenticated with their task, file and position, so a moved or missing frame is
//! detected, except at the end of a file. A frame truncated by a killed writer ends its file.
//!
//! If a write fails, its lines are dropped and the next frame reports how many. Logging must never
//! block the task.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use bytes::{Buf as _, BufMut as _};

use crate::agent::exec::{LogCursor, LogEntry};
use crate::api::time;
use crate::api::types::LogStream;
use crate::storage::crypto::seal::{Dek, DekRing, SealError, Sealer};
use crate::storage::dir::files;

/// Maximum text per entry. Longer lines are split, with `partial` set on all but the last piece.
const ENTRY_BYTES_MAX: usize = 16 << 10;
/// Maximum sealed frame size. A frame holds what one 64 KiB read from the task's pipe returned,
/// plus a header per line, so real frames stay well below this.
const FRAME_BYTES_MAX: u32 = 4 << 20;
/// A cursor ends a batch once it has read this many bytes.
const BATCH_BYTES: u64 = 64 << 10;

/// The location and retention of a task log.
#[derive(Debug, Clone)]
pub struct LogConfig {
    pub dir: PathBuf,
    pub task_id: String,
    /// Size at which the log rotates.
    pub file_bytes_max: u64,
    /// Number of files kept.
    pub files_max: u64,
}

/// The writer of a task log.
pub(crate) struct LogWriter {
    config: LogConfig,
    sealer: Sealer,
    file_number: u64,
    frame_index: u64,
    file_bytes: u64,
    file: File,
    /// The unterminated lines of stdout and stderr, in that order.
    partial_lines: [Vec<u8>; 2],
    /// Entries dropped since the last successful write.
    dropped_entries: u64,
}

impl LogWriter {
    /// Starts a new file after the existing ones.
    pub(crate) fn open(config: LogConfig, key: Dek) -> io::Result<LogWriter> {
        files::create_directory(&config.dir, 0o700)?;
        let file_number = file_numbers(&config.dir)?.last().copied().unwrap_or(0) + 1;
        Ok(LogWriter {
            sealer: sealer(&config.task_id, key).map_err(io::Error::other)?,
            file: create_file(&config.dir, file_number)?,
            file_number,
            frame_index: 0,
            file_bytes: 0,
            partial_lines: Default::default(),
            dropped_entries: 0,
            config,
        })
    }

    /// Appends raw output from a stream.
    pub(crate) fn write(&mut self, stream: LogStream, data: &[u8]) {
        let index = usize::from(stream == LogStream::Stderr);
        let mut line = std::mem::take(&mut self.partial_lines[index]);
        let mut frame = Frame::new(stream);
        for piece in data.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(piece);
            let line_complete = line.last() == Some(&b'\n');
            if line_complete {
                line.pop();
            }
            while line.len() > ENTRY_BYTES_MAX {
                let rest = line.split_off(ENTRY_BYTES_MAX);
                frame.push(&line, true);
                line = rest;
            }
            if line_complete {
                frame.push(&line, false);
                line.clear();
            }
        }
        self.partial_lines[index] = line;
        self.write_frame(frame);
    }

    /// Flushes the unterminated line of a stream that has closed.
    pub(crate) fn close_stream(&mut self, stream: LogStream) {
        let index = usize::from(stream == LogStream::Stderr);
        let line = std::mem::take(&mut self.partial_lines[index]);
        if !line.is_empty() {
            let mut frame = Frame::new(stream);
            frame.push(&line, false);
            self.write_frame(frame);
        }
    }

    fn write_frame(&mut self, mut frame: Frame) {
        if frame.entries == 0 {
            return;
        }
        let entries = frame.entries;
        if self.dropped_entries > 0 {
            let note = format!("({} lines could not be stored)", self.dropped_entries);
            frame.push(note.as_bytes(), false);
        }
        match self.append(&frame.bytes) {
            Ok(()) => self.dropped_entries = 0,
            Err(_) => self.dropped_entries += entries,
        }
    }

    fn append(&mut self, body: &[u8]) -> io::Result<()> {
        if self.file_bytes >= self.config.file_bytes_max {
            self.rotate()?;
        }
        let sealed = self
            .sealer
            .seal(&[&frame_aad(self.file_number, self.frame_index)], &[], body)
            .map_err(io::Error::other)?;
        let length = u32::try_from(sealed.len()).map_err(io::Error::other)?;
        let mut record = length.to_le_bytes().to_vec();
        record.extend_from_slice(&sealed);
        if let Err(error) = self.file.write_all(&record) {
            // Remove the partial frame, which would hide all later ones from readers.
            self.file.set_len(self.file_bytes)?;
            return Err(error);
        }
        self.file_bytes += record.len() as u64;
        self.frame_index += 1;
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        self.file = create_file(&self.config.dir, self.file_number + 1)?;
        self.file_number += 1;
        self.frame_index = 0;
        self.file_bytes = 0;
        for file_number in file_numbers(&self.config.dir)? {
            if file_number + self.config.files_max <= self.file_number {
                std::fs::remove_file(file_path(&self.config.dir, file_number))?;
            }
        }
        Ok(())
    }
}

/// A frame being built from one stream's entries.
struct Frame {
    time_ns: i64,
    stream: LogStream,
    entries: u64,
    bytes: Vec<u8>,
}

impl Frame {
    fn new(stream: LogStream) -> Frame {
        let now = time::timestamp_nanos(&time::now());
        Frame {
            time_ns: i64::try_from(now).unwrap_or(i64::MAX),
            stream,
            entries: 0,
            bytes: Vec::new(),
        }
    }

    fn push(&mut self, text: &[u8], partial: bool) {
        self.entries += 1;
        self.bytes.put_i64_le(self.time_ns);
        self.bytes.push(self.stream as i32 as u8);
        self.bytes.push(u8::from(partial));
        // The length is at most ENTRY_BYTES_MAX, so the cast is lossless.
        self.bytes.put_u32_le(text.len() as u32);
        self.bytes.extend_from_slice(text);
    }
}

/// A reader that runs concurrently with the writer. It skips files that were rotated away.
pub(crate) struct FileCursor {
    dir: PathBuf,
    sealer: Sealer,
    file_number: u64,
    frame_index: u64,
    offset: u64,
    last_time_ns: i64,
}

impl FileCursor {
    pub(crate) fn new(dir: PathBuf, task_id: &str, key: Dek) -> Result<FileCursor, SealError> {
        Ok(FileCursor {
            dir,
            sealer: sealer(task_id, key)?,
            file_number: 0,
            frame_index: 0,
            offset: 0,
            last_time_ns: 0,
        })
    }

    fn read_batch(&mut self) -> io::Result<Vec<LogEntry>> {
        let mut file = File::open(file_path(&self.dir, self.file_number))?;
        let end = file.seek(io::SeekFrom::Start(self.offset))? + BATCH_BYTES;
        let mut entries = Vec::new();
        while self.offset < end
            && let Some(sealed) = next_frame(&mut file)?
        {
            let aad = frame_aad(self.file_number, self.frame_index);
            let plaintext = self.sealer.open(&[&aad], 0, &sealed);
            let mut body = &plaintext.map_err(io::Error::other)?.body[..];
            while !body.is_empty() {
                entries.push(take_entry(&mut body).ok_or_else(|| corrupt("truncated entry"))?);
            }
            self.frame_index += 1;
            self.offset += (size_of::<u32>() + sealed.len()) as u64;
        }
        // The entries of a frame share one time. Make the times unique, because clients resume by
        // timestamp.
        for entry in &mut entries {
            entry.time_ns = entry.time_ns.max(self.last_time_ns.saturating_add(1));
            self.last_time_ns = entry.time_ns;
        }
        Ok(entries)
    }
}

impl LogCursor for FileCursor {
    fn read(&mut self) -> io::Result<Vec<LogEntry>> {
        // List the files before reading. The writer has finished every listed file but the last,
        // so moving from the end of one to the next skips no entries.
        let mut numbers = files::if_exists(file_numbers(&self.dir))?.unwrap_or_default();
        numbers.retain(|file_number| *file_number >= self.file_number);
        for file_number in numbers {
            if file_number > self.file_number {
                (self.file_number, self.frame_index, self.offset) = (file_number, 0, 0);
            }
            let entries = files::if_exists(self.read_batch())?.unwrap_or_default();
            if !entries.is_empty() {
                return Ok(entries);
            }
        }
        Ok(Vec::new())
    }
}

/// Like `read_frame`, but returns `None` if the file ends before or within the frame.
fn next_frame(file: &mut File) -> io::Result<Option<Vec<u8>>> {
    match read_frame(file) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        frame => frame.map(Some),
    }
}

fn read_frame(file: &mut File) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    file.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length);
    if length > FRAME_BYTES_MAX {
        return Err(corrupt("frame too long"));
    }
    let mut sealed = vec![0; length as usize];
    file.read_exact(&mut sealed)?;
    Ok(sealed)
}

/// Parses the first entry of `body` and advances past it. Returns `None` if it is truncated.
fn take_entry(body: &mut &[u8]) -> Option<LogEntry> {
    let time_ns = body.try_get_i64_le().ok()?;
    let stream = i32::from(body.try_get_u8().ok()?);
    let partial = body.try_get_u8().ok()? != 0;
    let length = body.try_get_u32_le().ok()? as usize;
    Some(LogEntry {
        time_ns,
        stream: LogStream::try_from(stream).unwrap_or(LogStream::Unknown),
        partial,
        text: body.split_off(..length)?.to_vec(),
    })
}

fn corrupt(reason: &str) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("task log is corrupt: {reason}"),
    )
}

fn sealer(task_id: &str, key: Dek) -> Result<Sealer, SealError> {
    Sealer::new(DekRing::single(key), task_id.as_bytes(), "task log")
}

/// Returns the associated data that binds a frame to its file and position.
fn frame_aad(file_number: u64, frame_index: u64) -> [u8; 16] {
    let mut aad = [0; 16];
    aad[..8].copy_from_slice(&file_number.to_be_bytes());
    aad[8..].copy_from_slice(&frame_index.to_be_bytes());
    aad
}

/// Returns the numbers of the existing files in ascending order.
fn file_numbers(dir: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name();
        let file_number = name.to_str().and_then(|name| name.strip_suffix(".log"));
        numbers.extend(file_number.and_then(|file_number| file_number.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

fn file_path(dir: &Path, file_number: u64) -> PathBuf {
    dir.join(format!("{file_number}.log"))
}

fn create_file(dir: &Path, file_number: u64) -> io::Result<File> {
    // Append mode, so that writes continue at the new end after a truncation.
    OpenOptions::new()
        .append(true)
        .create_new(true)
        .mode(0o600)
        .open(file_path(dir, file_number))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key() -> Dek {
        Dek::from_bytes(&[7; 32]).unwrap()
    }

    fn config(dir: &Path) -> LogConfig {
        LogConfig {
            dir: dir.join("log"),
            task_id: "task".to_owned(),
            file_bytes_max: 10 << 20,
            files_max: 3,
        }
    }

    /// Formats entries as `out text` or `err text`, with `+` appended to partial lines.
    fn texts(entries: &[LogEntry]) -> Vec<String> {
        entries
            .iter()
            .map(|entry| {
                let stream = if entry.stream == LogStream::Stderr {
                    "err"
                } else {
                    "out"
                };
                let rest = if entry.partial { "+" } else { "" };
                format!("{stream} {}{rest}", String::from_utf8_lossy(&entry.text))
            })
            .collect()
    }

    fn cursor(config: &LogConfig) -> FileCursor {
        FileCursor::new(config.dir.clone(), "task", key()).unwrap()
    }

    fn read_all(config: &LogConfig) -> Vec<String> {
        let mut cursor = cursor(config);
        let batches = std::iter::repeat_with(|| texts(&cursor.read().unwrap()));
        batches
            .take_while(|batch| !batch.is_empty())
            .flatten()
            .collect()
    }

    #[test]
    fn cursor_follows_the_writer_across_rotations() {
        let dir = tempfile::tempdir().unwrap();
        let config = LogConfig {
            // Small enough to rotate every few lines.
            file_bytes_max: 300,
            ..config(dir.path())
        };
        let mut cursor = cursor(&config);
        assert!(cursor.read().unwrap().is_empty());
        let mut log = LogWriter::open(config, key()).unwrap();
        for n in 0..50 {
            log.write(LogStream::Stdout, format!("{n}\n").as_bytes());
            assert_eq!(texts(&cursor.read().unwrap()), [format!("out {n}")]);
            assert!(cursor.read().unwrap().is_empty());
        }
    }

    #[test]
    fn lines_are_assembled_per_stream() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let mut log = LogWriter::open(config.clone(), key()).unwrap();
        log.write(LogStream::Stdout, b"one\ntw");
        log.write(LogStream::Stderr, b"oops\n\n");
        log.write(LogStream::Stdout, b"o\nthree");
        assert_eq!(
            read_all(&config),
            ["out one", "err oops", "err ", "out two"]
        );
        log.close_stream(LogStream::Stdout);
        log.close_stream(LogStream::Stderr);
        assert_eq!(read_all(&config)[4..], ["out three"]);
        let raw = std::fs::read(config.dir.join("1.log")).unwrap();
        assert!(!raw.windows(5).any(|window| window == b"three"));
    }

    #[test]
    fn long_lines_are_split() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let mut log = LogWriter::open(config.clone(), key()).unwrap();
        let line = vec![b'x'; ENTRY_BYTES_MAX * 2 + 5];
        log.write(LogStream::Stdout, &line);
        log.write(LogStream::Stdout, b"\n");
        let entries = cursor(&config).read().unwrap();
        let lengths: Vec<(usize, bool)> = entries
            .iter()
            .map(|entry| (entry.text.len(), entry.partial))
            .collect();
        assert_eq!(
            lengths,
            [(ENTRY_BYTES_MAX, true), (ENTRY_BYTES_MAX, true), (5, false)]
        );
    }

    #[test]
    fn rotation_bounds_file_size_and_count() {
        let dir = tempfile::tempdir().unwrap();
        let config = LogConfig {
            file_bytes_max: 2000,
            ..config(dir.path())
        };
        let mut log = LogWriter::open(config.clone(), key()).unwrap();
        for n in 0..1000 {
            log.write(LogStream::Stdout, format!("line {n}\n").as_bytes());
        }
        assert_eq!(file_numbers(&config.dir).unwrap().len(), 3);
        for file_number in file_numbers(&config.dir).unwrap() {
            let length = std::fs::metadata(file_path(&config.dir, file_number))
                .unwrap()
                .len();
            // The last frame of a file may extend past the limit.
            assert!(length < 2200, "{length}");
        }
        let lines = read_all(&config);
        assert_eq!(lines.last().unwrap(), "out line 999");
        let first: usize = lines[0].rsplit(' ').next().unwrap().parse().unwrap();
        assert_eq!(lines.len(), 1000 - first, "no gap");
    }

    #[test]
    fn partial_write_leaves_no_gap() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let mut log = LogWriter::open(config.clone(), key()).unwrap();
        log.write(LogStream::Stdout, b"one\n");
        // Simulate how `append` handles a partial write.
        log.file.write_all(b"the beginning").unwrap();
        log.file.set_len(log.file_bytes).unwrap();
        log.write(LogStream::Stdout, b"two\n");
        assert_eq!(read_all(&config), ["out one", "out two"]);
    }

    #[test]
    fn truncation_is_tolerated_and_tampering_detected() {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let mut log = LogWriter::open(config.clone(), key()).unwrap();
        log.write(LogStream::Stdout, b"one\n");
        log.write(LogStream::Stdout, b"two\n");
        drop(log);
        let path = config.dir.join("1.log");
        let intact = std::fs::read(&path).unwrap();
        std::fs::write(&path, &intact[..intact.len() - 1]).unwrap();
        assert_eq!(read_all(&config), ["out one"]);

        // A new writer starts a new file.
        let mut log = LogWriter::open(config.clone(), key()).unwrap();
        log.write(LogStream::Stdout, b"three\n");
        assert_eq!(read_all(&config), ["out one", "out three"]);

        // Dropping the first frame is detected.
        let first = 4 + u32::from_le_bytes(intact[..4].try_into().unwrap()) as usize;
        std::fs::write(&path, &intact[first..]).unwrap();
        assert!(cursor(&config).read().is_err());
    }
}
