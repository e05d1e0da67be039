//! A verifier for every block checksum in an SST file.
//!
//! Iterating through RocksDB is not enough: a corrupt block ends iteration for all overlapping
//! files, and a corrupt Bloom filter is silently ignored. In block-based tables (format versions 1
//! to 5), each block is followed by a compression byte and a checksum. A 53-byte footer points to
//! the index and to the uncompressed metaindex.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt;
use std::path::Path;

const FOOTER_BYTES: usize = 53;
const MAGIC: u64 = 0x88e2_41b7_85f4_cff7;
/// The compression byte and checksum after each block.
const TRAILER_BYTES: usize = 5;
/// Largest block that is read. Real ones are far smaller: an 8 MiB file has a 20 KiB filter.
const BLOCK_BYTES_MAX: u64 = 256 << 20;
// RocksDB's `ChecksumType`.
const CHECKSUM_NONE: u8 = 0;
const CHECKSUM_CRC32C: u8 = 1;
const CHECKSUM_XXH3: u8 = 4;

// RocksDB's `CompressionType`.
const COMPRESSION_NONE: u8 = 0;
const COMPRESSION_LZ4: u8 = 4;
const COMPRESSION_ZSTD: u8 = 7;

/// The start of a corrupt part of a file, and what is wrong there.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CorruptRegion {
    pub offset: u64,
    pub reason: String,
}

/// The result of verifying an SST file.
#[derive(Default)]
pub(crate) struct BlockReport {
    pub intact_blocks: u64,
    pub corruptions: Vec<CorruptRegion>,
}

impl BlockReport {
    /// Returns the value of a read, or records the corruption that it found and returns `None`.
    fn record<T>(&mut self, read: Result<T, ReadError>) -> io::Result<Option<T>> {
        match read {
            Ok(value) => Ok(Some(value)),
            Err(ReadError::Io(error)) => Err(error),
            Err(ReadError::Corrupt(offset, reason)) => {
                let reason = reason.to_owned();
                self.corruptions.push(CorruptRegion { offset, reason });
                Ok(None)
            }
        }
    }
}

enum ReadError {
    Io(io::Error),
    /// Corruption at an offset, with the reason.
    Corrupt(u64, &'static str),
}

/// Verifies the footer and every block of an SST file.
pub(crate) fn verify(path: &Path) -> io::Result<BlockReport> {
    let mut report = BlockReport::default();
    if let Some(table) = report.record(SstFile::open(path))?
        && let Some(mut blocks) = report.record(table.read_metaindex())?
    {
        let index = report.record(table.read_index())?;
        // Count the metaindex and index blocks themselves.
        report.intact_blocks = 1 + u64::from(index.is_some());
        blocks.extend(index.into_iter().flatten().map(|(_, handle)| handle));
        for handle in blocks {
            let block = report.record(table.read_block(handle))?;
            report.intact_blocks += u64::from(block.is_some());
        }
    }
    Ok(report)
}

/// Returns the key to seek to in order to skip the data block at `offset`: the successor of the
/// block's separator key. Returns `None` if the index is unreadable or does not list the block.
pub(crate) fn key_after_block(path: &Path, offset: u64) -> Option<Vec<u8>> {
    let entries = SstFile::open(path).ok()?.read_index().ok()?;
    let (mut key, _) = entries
        .into_iter()
        .find(|(_, handle)| handle.offset == offset)?;
    key.push(0);
    Some(key)
}

/// Decompresses a block, up to [`BLOCK_BYTES_MAX`].
fn decompress(compression: u8, block: Vec<u8>) -> Option<Vec<u8>> {
    if compression == COMPRESSION_NONE {
        return Some(block);
    }
    let mut compressed = block.as_slice();
    let bytes = usize::try_from(take_varint(&mut compressed)?.min(BLOCK_BYTES_MAX)).ok()?;
    match compression {
        COMPRESSION_LZ4 => lz4_flex::block::decompress(compressed, bytes).ok(),
        COMPRESSION_ZSTD => {
            let mut content = Vec::new();
            let decoder = ruzstd::decoding::StreamingDecoder::new(compressed).ok()?;
            decoder.take(bytes as u64).read_to_end(&mut content).ok()?;
            (content.len() == bytes).then_some(content)
        }
        _ => None,
    }
}

/// A block's location, excluding its trailer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct BlockHandle {
    offset: u64,
    bytes: u64,
}

/// The separator key and location of each data block.
type Index = Vec<(Vec<u8>, BlockHandle)>;

/// An open SST file and the contents of its footer.
struct SstFile {
    file: File,
    footer_offset: u64,
    checksum_type: u8,
    metaindex: BlockHandle,
    index: BlockHandle,
}

impl SstFile {
    fn open(path: &Path) -> Result<SstFile, ReadError> {
        let file = File::open(path).map_err(ReadError::Io)?;
        let size = file.metadata().map_err(ReadError::Io)?.len();
        let offset = size.checked_sub(FOOTER_BYTES as u64);
        let offset = offset.ok_or(ReadError::Corrupt(0, "file is too short"))?;
        let mut footer = [0; FOOTER_BYTES];
        file.read_exact_at(&mut footer, offset)
            .map_err(ReadError::Io)?;
        SstFile::from_footer(file, offset, &footer)
            .ok_or(ReadError::Corrupt(offset, "corrupt footer"))
    }

    fn from_footer(file: File, footer_offset: u64, footer: &[u8]) -> Option<SstFile> {
        let (body, magic) = footer.split_last_chunk::<8>()?;
        let (body, version) = body.split_last_chunk::<4>()?;
        let (&checksum_type, mut rest) = body.split_first()?;
        let (metaindex, index) = (take_handle(&mut rest)?, take_handle(&mut rest)?);
        let is_valid = u64::from_le_bytes(*magic) == MAGIC
            && (1..=5).contains(&u32::from_le_bytes(*version))
            && [CHECKSUM_NONE, CHECKSUM_CRC32C, CHECKSUM_XXH3].contains(&checksum_type)
            && rest.iter().all(|padding| *padding == 0);
        is_valid.then_some(SstFile {
            file,
            footer_offset,
            checksum_type,
            metaindex,
            index,
        })
    }

    fn read_metaindex(&self) -> Result<Vec<BlockHandle>, ReadError> {
        let (block, _) = self.read_block(self.metaindex)?;
        let corrupt = ReadError::Corrupt(self.metaindex.offset, "corrupt metaindex block");
        metaindex_handles(&block).ok_or(corrupt)
    }

    fn read_index(&self) -> Result<Index, ReadError> {
        let (block, compression) = self.read_block(self.index)?;
        let entries = decompress(compression, block).and_then(|block| index_entries(&block));
        entries.ok_or(ReadError::Corrupt(self.index.offset, "corrupt index block"))
    }

    /// Reads a block and its compression type, and verifies their checksum.
    fn read_block(&self, handle: BlockHandle) -> Result<(Vec<u8>, u8), ReadError> {
        let BlockHandle { offset, bytes } = handle;
        let corrupt = |reason| Err(ReadError::Corrupt(offset, reason));
        if bytes > BLOCK_BYTES_MAX
            || offset.saturating_add(bytes + TRAILER_BYTES as u64) > self.footer_offset
        {
            return corrupt("a block reaches beyond the end of the file");
        }
        let mut block = vec![0; bytes as usize + TRAILER_BYTES];
        self.file
            .read_exact_at(&mut block, offset)
            .map_err(ReadError::Io)?;
        let (body, stored) = block.split_at(bytes as usize + 1);
        let matches = match self.checksum_type {
            CHECKSUM_CRC32C => stored == mask_crc(crc32c::crc32c(body)).to_le_bytes(),
            CHECKSUM_XXH3 => stored == xxh3(body).to_le_bytes(),
            _ => true,
        };
        if !matches {
            return corrupt("a block does not match its checksum");
        }
        let trailer = block.split_off(bytes as usize);
        Ok((block, trailer[0]))
    }
}

/// Parses an uncompressed index block.
fn index_entries(block: &[u8]) -> Option<Index> {
    let mut entries = strip_restart_points(block)?;
    let mut result = Vec::new();
    while !entries.is_empty() {
        let shared_prefix_bytes = take_varint(&mut entries)?;
        let key_bytes = usize::try_from(take_varint(&mut entries)?).ok()?;
        let (key, rest) = entries.split_at_checked(key_bytes)?;
        entries = rest;
        // Every index entry is a restart point, which means that its key is stored in full.
        if shared_prefix_bytes != 0 {
            return None;
        }
        result.push((key.to_vec(), take_handle(&mut entries)?));
    }
    Some(result)
}

/// Applies RocksDB's CRC mask, which keeps checksums over embedded CRCs strong.
pub(crate) fn mask_crc(crc: u32) -> u32 {
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}

/// Computes RocksDB's XXH3 checksum of `body`, which is a block followed by its compression byte.
fn xxh3(body: &[u8]) -> u32 {
    let (compression, block) = body.split_last().unwrap_or((&0, &[]));
    let hash = twox_hash::XxHash3_64::oneshot(block) as u32;
    hash ^ u32::from(*compression).wrapping_mul(0x6b90_83d9)
}

/// Parses a metaindex block into the locations of the blocks that it lists, such as the filter.
fn metaindex_handles(block: &[u8]) -> Option<Vec<BlockHandle>> {
    let mut entries = strip_restart_points(block)?;
    let mut handles = Vec::new();
    while !entries.is_empty() {
        let _shared_prefix_bytes = take_varint(&mut entries)?;
        let key_bytes = usize::try_from(take_varint(&mut entries)?).ok()?;
        let value_bytes = usize::try_from(take_varint(&mut entries)?).ok()?;
        let (_key, rest) = entries.split_at_checked(key_bytes)?;
        let (mut value, rest) = rest.split_at_checked(value_bytes)?;
        handles.push(take_handle(&mut value)?);
        entries = rest;
    }
    Some(handles)
}

/// Returns a block's entries, without the trailing array of 4-byte restart offsets and its length.
fn strip_restart_points(block: &[u8]) -> Option<&[u8]> {
    let (body, restarts) = block.split_last_chunk::<4>()?;
    let restarts = usize::try_from(u32::from_le_bytes(*restarts)).ok()?;
    body.get(..body.len().checked_sub(restarts.checked_mul(4)?)?)
}

fn take_handle(bytes: &mut &[u8]) -> Option<BlockHandle> {
    Some(BlockHandle {
        offset: take_varint(bytes)?,
        bytes: take_varint(bytes)?,
    })
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    prost::encoding::decode_varint(bytes).ok()
}
