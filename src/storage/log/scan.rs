//! A read-only parser for raft-engine files that distinguishes torn writes from corruption.
//!
//! raft-engine treats *any* error in the last file as a torn write, so one flipped byte silently
//! drops everything after it. We sync each batch before writing the next, so only the final batch
//! can be torn. An error followed by valid data, an error in an older file or a missing file
//! therefore means that durable data is corrupt. So does an error in a final batch that was written
//! in full. [`scan`] finds the first such error at startup, but checks the entries' checksum only
//! in each file's last batch. [`verify_all`] checks every checksum and lists all errors.
//!
//! In format version 2 of raft-engine, a file is a header followed by batches. Sizes are
//! in bytes, and *items* are entry locations, commands and key-value records:
//!
//! ```text
//! length 7 | compression 1 | items offset 8 | [entries, CRC-32 4] | items, CRC-32 4
//! ```
//!
//! The last checksum is XORed with the file's *signature*, the low 32 bits of its number.

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io, iter};

use prost::bytes::Buf as _;

/// The start of a file, which ends in the format version. The header has 8 more bytes.
const MAGIC: &[u8] = b"RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5\0\0\0\0\0\0\0\x02";
const FILE_HEADER_BYTES: usize = MAGIC.len() + 8;
/// The whole header of format 1. Whatever its configuration, raft-engine gives that format to a
/// last file whose header was cut short by a crash or a full disk.
const HEADER_V1: &[u8] = b"RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5\0\0\0\0\0\0\0\x01";
const SIGNATURE_V1: u32 = 0;
const BATCH_HEADER_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 4;
/// The smallest unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
/// Digits of a file's number in its name.
const NUMBER_DIGITS: usize = 16;
/// Size of an empty list of items: a one-byte count and the checksum.
const ITEMS_BYTES_MIN: usize = 1 + CHECKSUM_BYTES;

// raft-engine's type bytes for items, commands and key-value operations.
const ITEM_ENTRIES: u8 = 1;
const ITEM_COMMAND: u8 = 2;
const ITEM_KEY_VALUE: u8 = 3;
const COMMAND_CLEAN: u8 = 1;
const COMMAND_COMPACT: u8 = 2;
const OPERATION_PUT: u8 = 1;

/// One of raft-engine's two file queues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Queue {
    /// New writes.
    Append,
    /// Live data copied from purged append files.
    Rewrite,
}

impl Queue {
    fn suffix(self) -> &'static str {
        match self {
            Queue::Append => ".raftlog",
            Queue::Rewrite => ".rewrite",
        }
    }
}

/// An offset in a log file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    pub file: PathBuf,
    pub offset: u64,
}

/// Durable data that is corrupt or missing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Corruption {
    pub location: Location,
    pub reason: String,
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Location { file, offset } = &self.location;
        write!(f, "{}, offset {offset}: {}", file.display(), self.reason)
    }
}

/// The result of [`scan`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Scan {
    /// The first corruption, if any.
    pub corruption: Option<Corruption>,
    /// The start of a torn final write, if any.
    pub torn: Option<Location>,
    /// The empty batches to write before raft-engine opens the files.
    pub paddings: Vec<Padding>,
}

/// An empty batch to append to a file that ends in a batch of corrupt but applied entries.
///
/// raft-engine would drop the corrupt batch as torn, including its intact records, such as a vote.
/// With the padding after it, the batch is kept until a compaction drops its entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Padding {
    /// The end of the corrupt batch.
    pub location: Location,
    /// The file's signature.
    signature: u32,
}

impl Padding {
    /// Durably writes the empty batch to the log file at `path`, which may be a copy.
    pub(crate) fn write_to(&self, path: &Path) -> io::Result<()> {
        let length = (BATCH_HEADER_BYTES + ITEMS_BYTES_MIN) as u64;
        let item_count = [0];
        let batch = [
            // The low byte is the compression type, 0.
            &(length << 8).to_be_bytes()[..],
            &(BATCH_HEADER_BYTES as u64).to_be_bytes(),
            &item_count,
            &(crc32fast::hash(&item_count) ^ self.signature).to_le_bytes(),
        ];
        let file = fs::File::options().write(true).open(path)?;
        file.write_all_at(&batch.concat(), self.location.offset)?;
        file.sync_all()
    }
}

/// Scans all log files in `dir`. Entries up to index `applied` are in the database already, so they
/// need not be readable.
pub(crate) fn scan(dir: &Path, applied: u64) -> io::Result<Scan> {
    let mut result = Scan::default();
    for file in list_all(dir)? {
        result.corruption = result.corruption.or(file.missing_successor());
        scan_file(&file, applied, &mut result)?;
    }
    Ok(result)
}

impl Scan {
    /// Records only the first corruption, since everything after it is lost too.
    fn report(&mut self, corruption: Corruption) {
        self.corruption.get_or_insert(corruption);
    }
}

/// Finds the first unusable batch of a file, and records it as corruption or as a torn write.
fn scan_file(file: &LogFile, applied: u64, result: &mut Scan) -> io::Result<()> {
    let queue = file.queue;
    let content = fs::read(&file.path)?;

    // Read until the end or the first parse error, and remember the last batch before that.
    let mut batches = Batches::new(&content, file.number);
    let mut last_offset = batches.offset;
    let mut last_entries_corrupt = false;
    let mut last_index = 0;
    let parse_error = loop {
        let offset = batches.offset;
        match batches.next() {
            Ok(None) => break None,
            Ok(Some(batch)) => {
                last_index = batch.last_index();
                last_entries_corrupt = !batch.entries_are_intact();
                last_offset = offset;
            }
            Err(reason) => break Some((offset, reason)),
        }
    };

    // Corrupt entries that the database has applied are harmless, but their batch must be kept.
    if last_entries_corrupt && last_index <= applied && queue == Queue::Append {
        last_entries_corrupt = false;
        result.paddings.push(Padding {
            location: file.at(batches.offset),
            signature: batches.signature,
        });
    }

    // raft-engine also drops the last batch of a file if its entries do not match their checksum.
    let (offset, reason) = if last_entries_corrupt {
        (last_offset, "entries do not match their checksum".into())
    } else if let Some(parse_error) = parse_error {
        parse_error
    } else {
        return Ok(());
    };

    // A torn write can only be in a queue's last file. In the append queue, it must also be an
    // incomplete batch with nothing readable after it.
    let location = file.at(offset);
    if !file.is_last() {
        result.report(Corruption { location, reason });
    } else if queue == Queue::Append && batches.next_readable(offset + 1).is_some() {
        let reason = format!("{reason}, but readable data follows");
        result.report(Corruption { location, reason });
    } else if queue == Queue::Append && batches.is_fully_written(offset) {
        let reason = format!("{reason}, but the batch is complete");
        result.report(Corruption { location, reason });
    } else if !is_unwritten(&content, offset) {
        // A torn write. In the rewrite queue, readable data may follow, because that queue is not
        // synced per batch. Data lost there is detected later as a missing record or entry.
        result.torn = Some(location);
    }
    Ok(())
}

/// A block of preallocated space. The search for readable data skips such blocks.
const ZEROS: [u8; 4096] = [0; 4096];
/// Size of a batch's length and compression fields together, which are never all zeros.
const FIRST_WORD_BYTES: usize = 8;

/// Finds the newest batch that holds the entry `index`, for error messages.
pub(crate) fn locate(dir: &Path, index: u64) -> Option<Location> {
    let mut location = None;
    for file in list_all(dir).ok()? {
        let content = fs::read(&file.path).ok()?;
        let mut batches = Batches::new(&content, file.number);
        let mut offset = batches.offset;
        while let Ok(Some(batch)) = batches.next() {
            if batch.entries.iter().any(|run| run.contains(&index)) {
                location = Some(file.at(offset));
            }
            offset = batches.offset;
        }
    }
    location
}

/// A file of one queue. The files of a queue are numbered consecutively.
pub(crate) struct LogFile {
    pub number: u64,
    pub path: PathBuf,
    queue: Queue,
    /// The number of the next file that exists.
    next: Option<u64>,
}

impl LogFile {
    fn is_last(&self) -> bool {
        self.next.is_none()
    }

    /// Reports the file after this one if it is missing and a later one exists.
    fn missing_successor(&self) -> Option<Corruption> {
        let number = self.number + 1;
        self.next.filter(|next| *next != number)?;
        let name = format!("{number:0NUMBER_DIGITS$}{}", self.queue.suffix());
        let file = self.path.with_file_name(name);
        Some(Corruption {
            location: Location { file, offset: 0 },
            reason: "the file is missing".into(),
        })
    }

    fn at(&self, offset: usize) -> Location {
        Location {
            file: self.path.clone(),
            offset: offset as u64,
        }
    }
}

/// Lists the files of both queues. The rewrite queue comes first, because its data is older.
pub(crate) fn list_all(dir: &Path) -> io::Result<Vec<LogFile>> {
    let mut files = list(dir, Queue::Rewrite)?;
    files.extend(list(dir, Queue::Append)?);
    Ok(files)
}

/// Lists a queue's files in order.
pub(crate) fn list(dir: &Path, queue: Queue) -> io::Result<Vec<LogFile>> {
    let mut paths = BTreeMap::<u64, PathBuf>::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let number = path
            .file_name()
            .and_then(|name| name.to_str()?.strip_suffix(queue.suffix()))
            .filter(|digits| digits.len() == NUMBER_DIGITS)
            .and_then(|digits| digits.parse().ok());
        paths.extend(number.map(|number: u64| (number, path)));
    }

    let mut numbers = paths.keys().copied().skip(1);
    let files = paths.iter().map(|(number, path)| LogFile {
        number: *number,
        path: path.clone(),
        queue,
        next: numbers.next(),
    });
    Ok(files.collect())
}

/// The batches of one file, in order.
struct Batches<'a> {
    content: &'a [u8],
    /// The signature in format 2.
    own_signature: u32,
    /// The signature in the format that the file header names.
    signature: u32,
    /// Where the next batch begins, or 0 if the file header is corrupt.
    offset: usize,
}

impl<'a> Batches<'a> {
    fn new(content: &'a [u8], number: u64) -> Batches<'a> {
        let own_signature = number as u32;
        let (signature, offset) = if content.starts_with(HEADER_V1) {
            (SIGNATURE_V1, HEADER_V1.len())
        } else if content.starts_with(MAGIC) && content.len() >= FILE_HEADER_BYTES {
            (own_signature, FILE_HEADER_BYTES)
        } else {
            (own_signature, 0)
        };
        Batches {
            content,
            own_signature,
            signature,
            offset,
        }
    }

    /// Finds the first readable batch at or after `offset`. It may have either format, because the
    /// file header may be corrupt.
    fn next_readable(&self, mut offset: usize) -> Option<usize> {
        while offset < self.content.len() {
            // Skip the megabytes of preallocated zeros at the end of an active file.
            while self.content[offset..].starts_with(&ZEROS) {
                // A batch may start with up to seven zeros, so keep the block's last seven bytes.
                offset += ZEROS.len() - (FIRST_WORD_BYTES - 1);
            }
            let is_readable = |signature| Batch::parse(self.content, offset, signature).is_ok();
            if is_readable(self.own_signature) || is_readable(SIGNATURE_V1) {
                return Some(offset);
            }
            offset += 1;
        }
        None
    }

    /// Returns whether the unreadable batch at `offset` cannot be a torn write.
    fn is_fully_written(&self, offset: usize) -> bool {
        let batch = BadBatch::new(self.content, offset, self.signature);
        offset > 0 && batch.is_some_and(|batch| !batch.is_torn())
    }

    /// Parses the next batch, or returns `None` at the end of the file.
    fn next(&mut self) -> Result<Option<Batch<'a>>, String> {
        if self.offset == 0 {
            return Err("corrupt file header".into());
        }
        if self.offset >= self.content.len() {
            return Ok(None);
        }
        let batch = Batch::parse(self.content, self.offset, self.signature)?;
        self.offset += batch.bytes;
        Ok(Some(batch))
    }
}

/// One batch whose items match their checksum.
struct Batch<'a> {
    bytes: usize,
    /// The encoded entries and their checksum; empty if the batch has no entries.
    block: &'a [u8],
    is_compressed: bool,
    /// The index range of each run of consecutive entries.
    entries: Vec<RangeInclusive<u64>>,
}

impl<'a> Batch<'a> {
    fn parse(content: &'a [u8], offset: usize, signature: u32) -> Result<Batch<'a>, String> {
        let rest = content.get(offset..).unwrap_or_default();
        let header = Header::read(rest).ok_or("truncated batch")?;
        if !header.is_plausible() {
            return Err("invalid batch header".into());
        }

        let Header {
            bytes,
            items_offset,
            ..
        } = header;
        let batch = rest.get(..bytes).ok_or("truncated batch")?;
        let items =
            verify_checksum(&batch[items_offset..], signature).ok_or("batch checksum mismatch")?;
        Ok(Batch {
            bytes,
            block: &batch[BATCH_HEADER_BYTES..items_offset],
            is_compressed: header.compression != 0,
            entries: entry_runs(items).ok_or("unknown item in batch")?,
        })
    }

    fn entries_are_intact(&self) -> bool {
        // Compression is disabled, so that flag is corrupt. raft-engine would fail to decompress.
        self.block.is_empty() || (!self.is_compressed && verify_checksum(self.block, 0).is_some())
    }

    fn last_index(&self) -> u64 {
        self.entries.iter().map(|run| *run.end()).max().unwrap_or(0)
    }
}

/// A batch that cannot be read, because it is either torn or corrupt.
///
/// Log files are not recycled, so a torn write is cut short or leaves sectors of zeros, as etcd's
/// WAL also assumes. Zeros that belong in the batch's length or checksum are no sign of either.
struct BadBatch<'a> {
    /// The file from the start of the batch. A torn next batch and preallocated zeros may follow.
    content: &'a [u8],
    /// The length of `content` without its trailing zeros.
    written: usize,
    /// The number of written bytes in the batch's first sector.
    first_sector: usize,
    header: Header,
    signature: u32,
    /// The size at which the items match their checksum, if there is one.
    verified_size: Option<usize>,
}

impl<'a> BadBatch<'a> {
    /// Returns `None` if not even the header was written.
    fn new(file: &'a [u8], offset: usize, signature: u32) -> Option<BadBatch<'a>> {
        let content = file.get(offset..)?;
        let written = content.iter().rposition(|byte| *byte != 0)? + 1;
        let mut batch = BadBatch {
            content,
            written,
            first_sector: written.min(SECTOR_BYTES - offset % SECTOR_BYTES),
            header: Header::read(&content[..written])?,
            signature,
            verified_size: None,
        };

        // The header's length may be the corrupt part.
        let declared = batch.header.bytes;
        let one_bit_off = (0..usize::BITS).map(|bit| declared ^ (1 << bit));
        let mut sizes = iter::once(declared)
            .chain(one_bit_off)
            .chain(batch.sizes_to_the_end());
        batch.verified_size = sizes.find(|size| batch.items_match(*size, *size));
        Some(batch)
    }

    fn is_torn(&self) -> bool {
        self.lacks_first_sector() || self.lacks_later_sector() || self.is_cut_short()
    }

    fn size(&self) -> usize {
        self.verified_size.unwrap_or(self.header.bytes)
    }

    /// Returns the sizes of a batch whose checksum includes the last non-zero byte.
    fn sizes_to_the_end(&self) -> Range<usize> {
        self.written..self.written + CHECKSUM_BYTES
    }

    /// Returns whether, in a batch of `size`, the items match their checksum up to offset `limit`.
    fn items_match(&self, size: usize, limit: usize) -> bool {
        let checksum_at = size.saturating_sub(CHECKSUM_BYTES);
        let items = self.content.get(self.header.items_offset..checksum_at);
        let stored = self.content.get(checksum_at..limit);
        items.zip(stored).is_some_and(|(items, stored)| {
            let checksum = crc32fast::hash(items) ^ self.signature;
            !items.is_empty() && checksum.to_le_bytes().starts_with(stored)
        })
    }

    /// A first sector of zeros is intact if it holds only leading zeros of a confirmed length.
    fn lacks_first_sector(&self) -> bool {
        let sector = &self.content[..self.first_sector];
        let is_confirmed =
            self.verified_size.is_some() || self.sizes_to_the_end().contains(&self.size());
        let length_field = &(self.size() as u64).to_be_bytes()[1..];
        is_zero(sector) && !(is_confirmed && length_field.starts_with(sector))
    }

    fn lacks_later_sector(&self) -> bool {
        let size = self.size().max(BATCH_HEADER_BYTES);
        let count = size
            .saturating_sub(self.first_sector)
            .div_ceil(SECTOR_BYTES);
        let sectors = self.content[self.first_sector..self.written].chunks(SECTOR_BYTES);
        sectors.take(count).any(is_zero)
    }

    fn is_cut_short(&self) -> bool {
        if self.verified_size.is_some() || !self.header.is_plausible() {
            return false;
        }
        match self.size().saturating_sub(self.written) {
            0 => false,
            // A checksum may end in zeros. They are missing bytes only if the others match.
            1..CHECKSUM_BYTES => self.items_match(self.size(), self.written),
            _ => true,
        }
    }
}

/// The header of a batch. No checksum covers it.
struct Header {
    /// The size of the whole batch.
    bytes: usize,
    compression: u8,
    items_offset: usize,
}

impl Header {
    /// Reads the header at the start of `content`, or returns `None` if it is truncated.
    fn read(content: &[u8]) -> Option<Header> {
        let mut header = content.get(..BATCH_HEADER_BYTES)?;
        Some(Header {
            bytes: header.get_uint(7) as usize,
            compression: header.get_u8(),
            items_offset: usize::try_from(header.get_u64()).unwrap_or(usize::MAX),
        })
    }

    fn is_plausible(&self) -> bool {
        self.compression <= 1
            && self.items_offset >= BATCH_HEADER_BYTES
            && self.items_offset.saturating_add(ITEMS_BYTES_MIN) <= self.bytes
    }
}

/// Verifies and strips a trailing checksum.
fn verify_checksum(bytes: &[u8], signature: u32) -> Option<&[u8]> {
    let (body, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
    let matches = crc32fast::hash(body) == u32::from_le_bytes(*checksum) ^ signature;
    matches.then_some(body)
}

/// Parses an item list and returns the index range of each run of entries.
fn entry_runs(mut items: &[u8]) -> Option<Vec<RangeInclusive<u64>>> {
    let varint = |items: &mut &[u8]| prost::encoding::decode_varint(items).ok();
    let skip_bytes_field = |items: &mut &[u8]| {
        let length = usize::try_from(varint(items)?).ok()?;
        items.split_off(..length).map(drop)
    };

    // The list is a count followed by items, each with a raft group, a type and a body. Items have
    // no length prefix, so even those of no interest must be parsed.
    let mut runs = Vec::new();
    for _ in 0..varint(&mut items)? {
        let _raft_group = varint(&mut items)?;
        match *items.split_off_first()? {
            ITEM_ENTRIES => {
                let count = varint(&mut items)?;
                if count > 0 {
                    let first = varint(&mut items)?;
                    runs.push(first..=first.checked_add(count - 1)?);
                }
                for _ in 0..count {
                    let _end_offset = varint(&mut items)?;
                }
            }
            ITEM_COMMAND => match *items.split_off_first()? {
                COMMAND_CLEAN => {}
                COMMAND_COMPACT => {
                    let _index = varint(&mut items)?;
                }
                _ => return None,
            },
            ITEM_KEY_VALUE => {
                let has_value = *items.split_off_first()? == OPERATION_PUT;
                skip_bytes_field(&mut items)?;
                if has_value {
                    skip_bytes_field(&mut items)?;
                }
            }
            _ => return None,
        }
    }
    Some(runs)
}

/// The result of [`verify_all`].
#[derive(Debug, Default)]
pub(crate) struct VerifyReport {
    pub bytes: u64,
    /// Batches whose items match their checksum.
    pub batches: u64,
    /// Missing files, and errors that cannot be torn writes.
    pub corruptions: Vec<Corruption>,
    /// Errors in a final batch, which may be torn writes or corruption.
    pub torn_tails: Vec<Corruption>,
}

/// Maximum length of [`VerifyReport::corruptions`].
const ERRORS_MAX: usize = 1000;

impl VerifyReport {
    fn add_corruption(&mut self, corruption: Corruption) {
        if self.corruptions.len() < ERRORS_MAX {
            self.corruptions.push(corruption);
        }
    }
}

/// Verifies all log files in `dir`, one at a time. Calls `progress` with the bytes read.
pub(crate) fn verify_all(dir: &Path, mut progress: impl FnMut(u64)) -> io::Result<VerifyReport> {
    let mut result = VerifyReport::default();
    for file in list_all(dir)? {
        let content = fs::read(&file.path)?;
        verify_file(&file, &content, &mut result);
        result.bytes += content.len() as u64;
        progress(result.bytes);
        if let Some(missing) = file.missing_successor() {
            result.add_corruption(missing);
        }
    }
    Ok(result)
}

/// Checks all batches of a file, and continues past any damage.
fn verify_file(file: &LogFile, content: &[u8], result: &mut VerifyReport) {
    let mut batches = Batches::new(content, file.number);
    // The latest error. It is corruption if anything readable follows.
    let mut last_error: Option<Corruption> = None;
    loop {
        let offset = batches.offset;
        let error = |reason| Corruption {
            location: file.at(offset),
            reason,
        };
        match batches.next() {
            Ok(None) => break,
            Ok(Some(batch)) => {
                if let Some(error) = last_error.take() {
                    result.add_corruption(error);
                }
                result.batches += 1;
                if !batch.entries_are_intact() {
                    last_error = Some(error("entries do not match their checksum".into()));
                }
            }
            Err(_) if is_unwritten(content, offset) => break,
            Err(reason) => {
                // Skip to the next readable batch. If there is none, this error is judged below.
                let Some(next) = batches.next_readable(offset + 1) else {
                    if let Some(earlier) = last_error.replace(error(reason)) {
                        result.add_corruption(earlier);
                    }
                    break;
                };
                batches.offset = next;
                result.add_corruption(error(reason));
            }
        }
    }

    // Nothing readable follows the last error, so it may be a torn write.
    let Some(error) = last_error else { return };
    let offset = error.location.offset as usize;
    if !file.is_last() || batches.is_fully_written(offset) {
        result.add_corruption(error);
    } else {
        result.torn_tails.push(error);
    }
}

/// Returns true if only preallocated zeros follow.
fn is_unwritten(content: &[u8], from: usize) -> bool {
    from > 0 && content.get(from..).is_some_and(is_zero)
}

fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE_NUMBER: u64 = 1;

    /// Returns a batch with one entry of `entry_bytes`, whose checksum ends in `zeros` zero bytes.
    fn batch(entry_bytes: usize, zeros: u32) -> Vec<u8> {
        let mut block: Vec<u8> = (1..=u8::MAX).cycle().take(entry_bytes).collect();
        block.extend(crc32fast::hash(&block).to_le_bytes());
        let with_checksum = |index: u64| {
            // One item of raft group 1, with one entry.
            let mut items = vec![1, 1, ITEM_ENTRIES, 1];
            prost::encoding::encode_varint(index, &mut items);
            prost::encoding::encode_varint(entry_bytes as u64, &mut items);
            let checksum = crc32fast::hash(&items) ^ FILE_NUMBER as u32;
            items.extend(checksum.to_le_bytes());
            (checksum.leading_zeros() / 8 == zeros).then_some(items)
        };
        let items = (1..).find_map(with_checksum).unwrap();
        let items_offset = (BATCH_HEADER_BYTES + block.len()) as u64;
        let length = (items_offset + items.len() as u64) << 8;
        let header = [length.to_be_bytes(), items_offset.to_be_bytes()].concat();
        [header, block, items].concat()
    }

    /// Calls `test` with batches of several sizes, at the offsets where their header, entries or
    /// checksum cross a sector boundary.
    fn for_each_layout(test: impl Fn(&[u8], usize)) {
        for (entry_bytes, zeros) in [(40, 0), (40, 1), (40, 2), (600, 0), (600, 1)] {
            let batch = batch(entry_bytes, zeros);
            for distance in (0..=18).chain(batch.len() - 6..batch.len()) {
                test(&batch, 3 * SECTOR_BYTES - distance);
            }
        }
    }

    /// Returns whether `batch`, followed by `preallocated` zeros, is unreadable yet fully written.
    fn is_corrupt(batch: &[u8], offset: usize, preallocated: usize) -> bool {
        let mut content = MAGIC.to_vec();
        content.resize(offset, 1);
        content.extend(batch);
        content.resize(content.len() + preallocated, 0);
        let mut batches = Batches::new(&content, FILE_NUMBER);
        batches.offset = offset;
        let is_readable = matches!(batches.next(), Ok(Some(batch)) if batch.entries_are_intact());
        !is_readable && batches.is_fully_written(offset)
    }

    /// Returns the copies of `batch` that lack any of its sectors, including the intact one.
    fn with_lost_sectors(batch: &[u8], offset: usize) -> Vec<Vec<u8>> {
        let sector_of = |at: usize| (offset + at) / SECTOR_BYTES - offset / SECTOR_BYTES;
        let copy = |lost: u32| {
            let is_kept = |at| lost >> sector_of(at) & 1 == 0;
            let bytes = batch.iter().enumerate();
            let bytes = bytes.map(|(at, byte)| if is_kept(at) { *byte } else { 0 });
            bytes.collect()
        };
        (0..2 << sector_of(batch.len() - 1)).map(copy).collect()
    }

    #[test]
    fn torn_write_is_never_taken_for_corruption() {
        for_each_layout(|batch, offset| {
            for torn in with_lost_sectors(batch, offset) {
                let is_sector_end = |end: &usize| (offset + end).is_multiple_of(SECTOR_BYTES);
                // A write that also lacks sectors was cut by a power loss, so between sectors.
                let ends = (0..=torn.len())
                    .filter(|end| torn == batch || is_sector_end(end) || *end == torn.len());
                for (end, preallocated) in ends.flat_map(|end| [(end, 0), (end, 700)]) {
                    assert!(
                        !is_corrupt(&torn[..end], offset, preallocated),
                        "{:?} at offset {offset}",
                        &torn[..end]
                    );
                }
            }
        });
    }

    #[test]
    fn corrupt_batch_is_not_dropped_with_a_torn_next_one() {
        let (synced, mut next) = (batch(40, 0), batch(2000, 0));
        next[..1500].fill(0);
        // The length, the entries and the items.
        for at in [3, 20, synced.len() - 6] {
            let mut content = [&synced[..], &next].concat();
            content[at] ^= 1;
            assert!(is_corrupt(&content, SECTOR_BYTES, 700), "byte {at}");
        }
    }

    #[test]
    fn flipped_bit_is_corruption_unless_a_torn_write_has_the_same_result() {
        for_each_layout(|batch, offset| {
            let torn_writes = with_lost_sectors(batch, offset);
            let positions = (0..batch.len()).filter(|at| !(24..batch.len() - 24).contains(at));
            for (at, bit) in positions.flat_map(|at| (0..8).map(move |bit| (at, bit))) {
                let mut flipped = batch.to_vec();
                flipped[at] ^= 1 << bit;
                let is_torn = is_zero(&flipped[at..]) || torn_writes.contains(&flipped);
                assert_eq!(
                    is_corrupt(&flipped, offset, 700),
                    !is_torn,
                    "bit {bit} of byte {at} in {} bytes at offset {offset}",
                    batch.len()
                );
            }
        });
    }

    /// Returns the content of a log file with these batches.
    fn file_of(batches: &[&[u8]]) -> Vec<u8> {
        [MAGIC, &[0; 8], &batches.concat()].concat()
    }

    fn flipped(bytes: &[u8], at: usize) -> Vec<u8> {
        let mut bytes = bytes.to_vec();
        bytes[at] ^= 1;
        bytes
    }

    /// Creates a directory with the first file of a queue, and an empty file `next` if that is set.
    fn log_dir(queue: Queue, content: &[u8], next: Option<u64>) -> tempfile::TempDir {
        let temp = tempfile::tempdir().unwrap();
        let path = |number: u64| temp.path().join(format!("{number:016}{}", queue.suffix()));
        fs::write(path(FILE_NUMBER), content).unwrap();
        if let Some(next) = next {
            fs::write(path(next), file_of(&[])).unwrap();
        }
        temp
    }

    fn verdict(is_corrupt: bool, is_torn: bool) -> &'static str {
        match (is_corrupt, is_torn) {
            (true, _) => "corrupt",
            (false, true) => "torn",
            (false, false) => "intact",
        }
    }

    #[test]
    fn only_an_incomplete_last_batch_counts_as_torn() {
        use Queue::{Append, Rewrite};
        let good: &[u8] = &batch(40, 0);
        let cut = &good[..30];
        let bad_entries: &[u8] = &flipped(good, 20);
        let bad_items: &[u8] = &flipped(good, good.len() - 6);
        // Byte 7 is the compression type.
        let compressed: &[u8] = &flipped(good, 7);
        let zeros: &[u8] = &[0; 5000];

        // The verdicts are those of `scan` and of `verify_all`.
        for (name, queue, batches, next, expected) in [
            ("intact", Append, [good, good], Some(2), ["intact"; 2]),
            ("preallocated", Append, [good, zeros], None, ["intact"; 2]),
            ("cut", Append, [good, cut], None, ["torn"; 2]),
            (
                "cut in an older file",
                Append,
                [good, cut],
                Some(2),
                ["corrupt"; 2],
            ),
            (
                "missing file",
                Append,
                [good, good],
                Some(3),
                ["corrupt"; 2],
            ),
            (
                "missing rewrite",
                Rewrite,
                [good, good],
                Some(3),
                ["corrupt"; 2],
            ),
            ("hole", Append, [zeros, good], None, ["corrupt"; 2]),
            (
                "last items",
                Append,
                [good, bad_items],
                None,
                ["corrupt"; 2],
            ),
            (
                "last entries",
                Append,
                [good, bad_entries],
                None,
                ["corrupt"; 2],
            ),
            (
                "compression flag",
                Append,
                [good, compressed],
                None,
                ["corrupt"; 2],
            ),
            (
                "entries before a cut",
                Append,
                [bad_entries, cut],
                None,
                ["corrupt"; 2],
            ),
            (
                "earlier entries",
                Append,
                [bad_entries, good],
                None,
                ["intact", "corrupt"],
            ),
            (
                "unsynced hole",
                Rewrite,
                [zeros, good],
                None,
                ["torn", "corrupt"],
            ),
            (
                "unsynced items",
                Rewrite,
                [good, bad_items],
                None,
                ["torn", "corrupt"],
            ),
        ] {
            let dir = log_dir(queue, &file_of(&batches), next);
            let scan = scan(dir.path(), 0).unwrap();
            let all = verify_all(dir.path(), drop).unwrap();
            let verdicts = [
                verdict(scan.corruption.is_some(), scan.torn.is_some()),
                verdict(!all.corruptions.is_empty(), !all.torn_tails.is_empty()),
            ];
            assert_eq!(verdicts, expected, "{name}");
        }
    }

    #[test]
    fn corrupt_last_entries_are_padded_only_if_applied_and_in_the_append_queue() {
        let good = batch(40, 0);
        let index = Batch::parse(&good, 0, FILE_NUMBER as u32)
            .unwrap()
            .last_index();
        let content = file_of(&[&flipped(&good, 20)]);
        for (name, queue, applied) in [
            ("not applied", Queue::Append, index - 1),
            ("rewritten", Queue::Rewrite, index),
        ] {
            let dir = log_dir(queue, &content, None);
            assert_eq!(scan(dir.path(), applied).unwrap().paddings, [], "{name}");
        }

        let dir = log_dir(Queue::Append, &content, None);
        let found = scan(dir.path(), index).unwrap();
        assert_eq!((found.corruption, found.torn), (None, None));
        let padding = &found.paddings[0];
        let pad = || padding.write_to(&padding.location.file);
        crate::testutil::syncs::assert_syncs(&[".raftlog"], pad).unwrap();
        assert_eq!(scan(dir.path(), 0).unwrap(), Scan::default());
    }

    #[test]
    fn item_list_with_an_unknown_or_truncated_item_is_rejected() {
        // Each list has one item of raft group 1.
        let rows: [(&str, &[u8], bool); 6] = [
            ("clean", &[ITEM_COMMAND, COMMAND_CLEAN], true),
            ("no entries", &[ITEM_ENTRIES, 0], true),
            ("unknown command", &[ITEM_COMMAND, 9], false),
            ("unknown item", &[9], false),
            ("truncated entries", &[ITEM_ENTRIES, 2, 1, 40], false),
            (
                "put without a value",
                &[ITEM_KEY_VALUE, OPERATION_PUT, 0],
                false,
            ),
        ];
        for (name, item, is_valid) in rows {
            let runs = entry_runs(&[&[1, 1], item].concat());
            assert_eq!(runs, is_valid.then(Vec::new), "{name}");
        }
    }
}
