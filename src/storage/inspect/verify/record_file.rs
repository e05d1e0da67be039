//! A verifier for RocksDB's log format, used by WALs and the manifest.
//!
//! RocksDB treats a corrupt record as the end of the file; this parser searches past it. A file
//! consists of 32 KiB blocks, and a record never spans two. With sizes in bytes, a record is
//! `CRC-32C 4 | length 2 | type 1 | [log number 4] | data`.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use crate::storage::db::table_file::{CorruptRegion, mask_crc};

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
const LOG_NUMBER_BYTES: usize = 4;
/// Record types: a whole write, and the first, middle and last fragment of one that spans blocks.
const REGULAR_TYPES: std::ops::RangeInclusive<u8> = 1..=4;
/// The same types in reused WAL files, whose records also have a log number.
const RECYCLED_TYPES: std::ops::RangeInclusive<u8> = 5..=8;
/// The record type that sets the compression of later records.
const SET_COMPRESSION_TYPE: u8 = 9;
/// Maximum number of corrupt regions recorded per file.
const CORRUPTIONS_MAX: usize = 100;

/// The result of verifying a file.
#[derive(Debug, Default)]
pub(crate) struct RecordReport {
    pub bytes: u64,
    /// Records whose checksums match.
    pub records: u64,
    /// Unreadable regions followed by readable records.
    pub corruptions: Vec<CorruptRegion>,
    /// An unreadable region with nothing readable after it.
    pub torn_tail: Option<CorruptRegion>,
}

/// Verifies a file one block at a time.
pub(crate) fn verify(path: &Path) -> io::Result<RecordReport> {
    let mut file = File::open(path)?;
    let mut result = RecordReport::default();
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    loop {
        block.clear();
        (&mut file)
            .take(BLOCK_BYTES as u64)
            .read_to_end(&mut block)?;
        if block.is_empty() {
            return Ok(result);
        }
        result.verify_block(&block);
        result.bytes += block.len() as u64;
    }
}

impl RecordReport {
    fn verify_block(&mut self, block: &[u8]) {
        let mut offset = 0;
        while offset + HEADER_BYTES <= block.len() {
            let rest = &block[offset..];
            if let Some(bytes) = intact_record_len(rest) {
                // A readable record follows the previous error, so that was not a torn tail.
                if let Some(region) = self.torn_tail.take()
                    && self.corruptions.len() < CORRUPTIONS_MAX
                {
                    self.corruptions.push(region);
                }
                self.records += 1;
                offset += bytes;
                continue;
            }
            // Preallocated space or block padding.
            if rest.iter().all(|byte| *byte == 0) {
                return;
            }
            self.torn_tail.get_or_insert(CorruptRegion {
                offset: self.bytes + offset as u64,
                reason: "a record does not match its checksum".into(),
            });
            let next =
                (offset + 1..block.len()).find(|next| intact_record_len(&block[*next..]).is_some());
            offset = next.unwrap_or(block.len());
        }
    }
}

/// Returns the length of the leading record if it is intact.
fn intact_record_len(bytes: &[u8]) -> Option<usize> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let [c0, c1, c2, c3, low, high, kind] = *header;
    let log_number_bytes = match kind {
        kind if REGULAR_TYPES.contains(&kind) || kind == SET_COMPRESSION_TYPE => 0,
        kind if RECYCLED_TYPES.contains(&kind) => LOG_NUMBER_BYTES,
        _ => return None,
    };
    let length = usize::from(u16::from_le_bytes([low, high])) + log_number_bytes;
    let data = rest.get(..length)?;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&[kind]), data);
    (u32::from_le_bytes([c0, c1, c2, c3]) == mask_crc(crc)).then_some(HEADER_BYTES + length)
}
