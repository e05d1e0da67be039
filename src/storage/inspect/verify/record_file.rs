//! Files of records: the database's write-ahead logs and its manifest.
//!
//! When the database opens, it takes a broken record for the end of the file. Here every record is compared
//! with its checksum, and a broken place is looked behind. Format (RocksDB's log files): blocks of 32 KiB;
//! a record is `CRC-32C 4 | length 2 | type 1 | [number of the log 4] | data` and never crosses a block.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use super::table_file::{Broken, masked};

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
const LOG_NUMBER_BYTES: usize = 4;
/// Whole, first, middle and last part of a record.
const PLAIN: std::ops::RangeInclusive<u8> = 1..=4;
/// The same in files that are used again.
const RECYCLED: std::ops::RangeInclusive<u8> = 5..=8;
/// Says how the records behind it are compressed.
const COMPRESSION: u8 = 9;
/// Broken places that are kept per file.
const PLACES_MAX: usize = 100;

/// What was found in a file.
#[derive(Debug, Default)]
pub struct Walk {
    pub bytes: u64,
    /// Records whose checksums match.
    pub records: u64,
    /// Broken places in front of readable records.
    pub damages: Vec<Broken>,
    /// A broken place with nothing readable behind it.
    pub end: Option<Broken>,
}

/// Walks a file. Holds one block in memory.
pub fn walk(path: &Path) -> io::Result<Walk> {
    let mut file = File::open(path)?;
    let mut found = Walk::default();
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    loop {
        block.clear();
        (&mut file)
            .take(BLOCK_BYTES as u64)
            .read_to_end(&mut block)?;
        if block.is_empty() {
            return Ok(found);
        }
        found.block(&block);
        found.bytes += block.len() as u64;
    }
}

impl Walk {
    fn block(&mut self, block: &[u8]) {
        let mut at = 0;
        while let Some(rest) = block.get(at..).filter(|rest| rest.len() >= HEADER_BYTES) {
            if let Some(bytes) = record_bytes(rest) {
                // What was broken before is not the end.
                if let Some(broken) = self.end.take() {
                    self.damage(broken);
                }
                self.records += 1;
                at += bytes;
                continue;
            }
            // Space that was reserved, or is too short for a record.
            if rest.iter().all(|byte| *byte == 0) {
                return;
            }
            let broken = Broken {
                offset: self.bytes + at as u64,
                reason: "a record does not match its checksum".into(),
            };
            if self.end.is_none() {
                self.end = Some(broken);
            }
            let next = (at + 1..block.len()).find(|next| record_bytes(&block[*next..]).is_some());
            match next {
                Some(next) => at = next,
                None => return,
            }
        }
    }

    fn damage(&mut self, broken: Broken) {
        if self.damages.len() < PLACES_MAX {
            self.damages.push(broken);
        }
    }
}

/// Bytes of the record in front, if it is whole.
fn record_bytes(bytes: &[u8]) -> Option<usize> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let [c0, c1, c2, c3, low, high, kind] = *header;
    let number_bytes = match kind {
        kind if PLAIN.contains(&kind) || kind == COMPRESSION => 0,
        kind if RECYCLED.contains(&kind) => LOG_NUMBER_BYTES,
        _ => return None,
    };
    let length = usize::from(u16::from_le_bytes([low, high])) + number_bytes;
    let data = rest.get(..length)?;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&[kind]), data);
    (u32::from_le_bytes([c0, c1, c2, c3]) == masked(crc)).then_some(HEADER_BYTES + length)
}
