//! A verifier and a writer for RocksDB's log format, used by WALs and the manifest.
//!
//! RocksDB has no call to verify these files, and treats a corrupt record as their end; this parser
//! searches past it. A file consists of 32 KiB blocks, and a record never spans two. With sizes in
//! bytes, a record is `CRC-32C 4 | length 2 | type 1 | data`.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
/// Record types: a whole write, and the first, middle and last fragment of one that spans blocks.
/// The other types belong to options that are not used, such as reusing or compressing WAL files.
const TYPES: std::ops::RangeInclusive<u8> = 1..=4;
/// Maximum number of corrupt regions recorded per file.
const CORRUPTIONS_MAX: usize = 100;

/// The result of verifying a file.
#[derive(Debug, Default)]
pub(crate) struct RecordReport {
    pub bytes: u64,
    /// Records whose checksums match.
    pub records: u64,
    /// The offsets of unreadable regions followed by readable records.
    pub corruptions: Vec<u64>,
    /// The offset of an unreadable region with nothing readable after it.
    pub torn_tail: Option<u64>,
    /// Whether a block ends in zeros where a record would fit. After a crash that can be
    /// preallocated space, but otherwise records have been wiped.
    pub has_zeroed_records: bool,
}

/// Appends one write to the content of a file.
pub(super) fn append(file: &mut Vec<u8>, mut write: &[u8]) {
    let mut is_first = true;
    while !write.is_empty() {
        let Some(room) = (BLOCK_BYTES - file.len() % BLOCK_BYTES).checked_sub(HEADER_BYTES) else {
            file.resize(file.len().next_multiple_of(BLOCK_BYTES), 0);
            continue;
        };

        let (data, rest) = write.split_at(room.min(write.len()));
        let kind = match (is_first, rest.is_empty()) {
            (true, true) => 1,
            (true, false) => 2,
            (false, false) => 3,
            (false, true) => 4,
        };

        file.extend(checksum(kind, data).to_le_bytes());
        file.extend((data.len() as u16).to_le_bytes());
        file.push(kind);
        file.extend(data);

        write = rest;
        is_first = false;
    }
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
    pub(super) fn is_intact(&self) -> bool {
        self.corruptions.is_empty() && self.torn_tail.is_none()
    }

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

            if rest.iter().all(|byte| *byte == 0) {
                self.has_zeroed_records = true;
                return;
            }

            // The record's length cannot be trusted, so search for the next record byte by byte.
            self.torn_tail.get_or_insert(self.bytes + offset as u64);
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
    let length = usize::from(u16::from_le_bytes([low, high]));
    if !TYPES.contains(&kind) {
        return None;
    }
    let data = rest.get(..length)?;
    (u32::from_le_bytes([c0, c1, c2, c3]) == checksum(kind, data)).then_some(HEADER_BYTES + length)
}

fn checksum(kind: u8, data: &[u8]) -> u32 {
    let crc = crc32c::crc32c_append(crc32c::crc32c(&[kind]), data);
    // RocksDB masks the CRC, which keeps checksums over embedded CRCs strong.
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report_of(content: &[u8]) -> RecordReport {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, content).unwrap();
        verify(file.path()).unwrap()
    }

    #[test]
    fn writes_are_split_at_the_ends_of_blocks() {
        // The first write leaves no room for a header, and the second takes three blocks.
        let mut content = Vec::new();
        append(&mut content, &[1; BLOCK_BYTES - HEADER_BYTES - 3]);
        append(&mut content, &vec![1; 2 * BLOCK_BYTES]);

        let kind_of_first = |block: &[u8]| block[HEADER_BYTES - 1];
        let kinds = Vec::from_iter(content.chunks(BLOCK_BYTES).map(kind_of_first));
        assert_eq!(kinds, Vec::from_iter(TYPES));
        let report = report_of(&content);
        assert!(report.is_intact() && report.records == 4, "{report:?}");
    }

    #[test]
    fn unreadable_record_is_torn_only_if_none_follows() {
        // Two records of 10 bytes each.
        let mut intact = Vec::new();
        append(&mut intact, b"one");
        append(&mut intact, b"two");

        for (at, corruptions, torn_tail) in [(8, vec![0], None), (18, vec![], Some(10))] {
            let mut content = intact.clone();
            content[at] ^= 1;
            let report = report_of(&content);
            assert!(!report.is_intact(), "byte {at}");
            assert_eq!(
                (report.corruptions, report.torn_tail),
                (corruptions, torn_tail)
            );
        }
    }
}
