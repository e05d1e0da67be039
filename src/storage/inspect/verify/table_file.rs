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
const FOOTER_HANDLES_BYTES: usize = 40;
const MAGIC: u64 = 0x88e2_41b7_85f4_cff7;
/// The compression byte and checksum after each block.
const TRAILER_BYTES: usize = 5;
/// Largest block that is read; the filter of an 8 MiB file takes about 20 KiB.
const BLOCK_BYTES_MAX: u64 = 256 << 20;
// RocksDB's `ChecksumType`.
const CHECKSUM_NONE: u8 = 0;
const CHECKSUM_CRC32C: u8 = 1;
const CHECKSUM_XXH3: u8 = 4;

// RocksDB's `CompressionType`.
const COMPRESSION_NONE: u8 = 0;
const COMPRESSION_LZ4: u8 = 4;
const COMPRESSION_ZSTD: u8 = 7;

#[derive(Debug, PartialEq, Eq)]
pub struct CorruptRegion {
    pub offset: u64,
    pub reason: String,
}

/// The result of verifying an SST file.
#[derive(Default)]
pub struct BlockReport {
    pub intact_blocks: u64,
    pub corruptions: Vec<CorruptRegion>,
}

pub fn verify(path: &Path) -> io::Result<BlockReport> {
    let file = File::open(path)?;
    let size = file.metadata()?.len();
    let mut result = BlockReport::default();
    if let Err(corrupt) = verify_blocks(&file, size, &mut result)? {
        result.corruptions.push(corrupt);
    }
    Ok(result)
}

/// Returns a key that separates the block at `offset` from the next, if the index is readable.
pub fn key_after_block(path: &Path, offset: u64) -> Option<Vec<u8>> {
    let file = File::open(path).ok()?;
    let footer_offset = file
        .metadata()
        .ok()?
        .len()
        .checked_sub(FOOTER_BYTES as u64)?;
    let mut footer = [0; FOOTER_BYTES];
    file.read_exact_at(&mut footer, footer_offset).ok()?;
    let (checksum_type, _, index) = parse_footer(&footer)?;
    let entries = read_index(&file, footer_offset, index, checksum_type)
        .ok()?
        .ok()?;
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

/// Verifies all blocks. The inner error is corruption that prevents further parsing.
fn verify_blocks(
    file: &File,
    size: u64,
    result: &mut BlockReport,
) -> io::Result<Result<(), CorruptRegion>> {
    let Some(footer_offset) = size.checked_sub(FOOTER_BYTES as u64) else {
        return Ok(corrupt(0, "file is too short"));
    };
    let mut footer = [0; FOOTER_BYTES];
    file.read_exact_at(&mut footer, footer_offset)?;
    let Some((checksum_type, metaindex, index)) = parse_footer(&footer) else {
        return Ok(corrupt(footer_offset, "corrupt footer"));
    };
    let metaindex_bytes = match read_block(file, footer_offset, metaindex, checksum_type)? {
        Ok(bytes) => bytes,
        Err(error) => return Ok(Err(error)),
    };
    result.intact_blocks += 1;
    let Some(meta_blocks) = metaindex_handles(&metaindex_bytes) else {
        return Ok(corrupt(metaindex.offset, "corrupt metaindex block"));
    };
    let blocks = match read_index(file, footer_offset, index, checksum_type)? {
        Ok(entries) => entries.into_iter().map(|(_, handle)| handle).collect(),
        Err(error) => {
            result.corruptions.push(error);
            Vec::new()
        }
    };
    // Count the index block itself, if it was readable.
    result.intact_blocks += u64::from(!blocks.is_empty());
    for handle in meta_blocks.into_iter().chain(blocks) {
        match read_block(file, footer_offset, handle, checksum_type)? {
            Ok(_) => result.intact_blocks += 1,
            Err(error) => result.corruptions.push(error),
        }
    }
    Ok(Ok(()))
}

/// The separator key and location of each data block.
type Index = Vec<(Vec<u8>, BlockHandle)>;

fn read_index(
    file: &File,
    footer_offset: u64,
    index: BlockHandle,
    checksum_type: u8,
) -> io::Result<Result<Index, CorruptRegion>> {
    let block = match read_block(file, footer_offset, index, checksum_type)? {
        Ok(block) => block,
        Err(error) => return Ok(Err(error)),
    };
    let mut compression = [0];
    file.read_exact_at(&mut compression, index.offset + index.bytes)?;
    let entries = decompress(compression[0], block).and_then(|block| index_entries(&block));
    Ok(entries.ok_or_else(|| CorruptRegion {
        offset: index.offset,
        reason: "corrupt index block".to_owned(),
    }))
}

fn index_entries(block: &[u8]) -> Option<Index> {
    let mut entries = strip_restart_points(block)?;
    let mut result = Vec::new();
    while !entries.is_empty() {
        let shared = take_varint(&mut entries)?;
        let key_bytes = usize::try_from(take_varint(&mut entries)?).ok()?;
        let (key, rest) = entries.split_at_checked(key_bytes)?;
        entries = rest;
        // Every index entry is a restart point, so keys share no prefix.
        if shared != 0 {
            return None;
        }
        result.push((key.to_vec(), take_handle(&mut entries)?));
    }
    Some(result)
}

fn corrupt<T>(offset: u64, reason: &str) -> Result<T, CorruptRegion> {
    Err(CorruptRegion {
        offset,
        reason: reason.to_owned(),
    })
}

/// Returns the checksum type and the metaindex and index handles.
fn parse_footer(footer: &[u8; FOOTER_BYTES]) -> Option<(u8, BlockHandle, BlockHandle)> {
    let (body, magic) = footer.split_last_chunk::<8>()?;
    let (body, version) = body.split_last_chunk::<4>()?;
    if u64::from_le_bytes(*magic) != MAGIC || !(1..=5).contains(&u32::from_le_bytes(*version)) {
        return None;
    }
    let (checksum_type, mut handles) = body.split_first()?;
    debug_assert_eq!(handles.len(), FOOTER_HANDLES_BYTES);
    let metaindex = take_handle(&mut handles)?;
    let index = take_handle(&mut handles)?;
    let is_supported = matches!(
        *checksum_type,
        CHECKSUM_NONE | CHECKSUM_CRC32C | CHECKSUM_XXH3
    );
    // The remainder must be zero padding.
    (is_supported && handles.iter().all(|byte| *byte == 0)).then_some((
        *checksum_type,
        metaindex,
        index,
    ))
}

/// Reads a block and verifies its checksum.
fn read_block(
    file: &File,
    footer_offset: u64,
    handle: BlockHandle,
    checksum_type: u8,
) -> io::Result<Result<Vec<u8>, CorruptRegion>> {
    let BlockHandle { offset, bytes } = handle;
    let block_end = offset
        .saturating_add(bytes)
        .saturating_add(TRAILER_BYTES as u64);
    if block_end > footer_offset || bytes > BLOCK_BYTES_MAX {
        return Ok(corrupt(
            offset,
            "a block reaches beyond the end of the file",
        ));
    }
    let mut content = vec![0; bytes as usize + TRAILER_BYTES];
    file.read_exact_at(&mut content, offset)?;
    let Some((body, stored)) = content.split_last_chunk::<4>() else {
        return Ok(corrupt(offset, "a block has no checksum"));
    };
    let stored = u32::from_le_bytes(*stored);
    let matches = match checksum_type {
        CHECKSUM_CRC32C => stored == mask_crc(crc32c::crc32c(body)),
        CHECKSUM_XXH3 => stored == xxh3(body),
        _ => true,
    };
    if !matches {
        return Ok(corrupt(offset, "a block does not match its checksum"));
    }
    content.truncate(bytes as usize);
    Ok(Ok(content))
}

/// Applies RocksDB's CRC mask, which keeps checksums over embedded CRCs strong.
pub fn mask_crc(crc: u32) -> u32 {
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}

/// Computes RocksDB's XXH3 block checksum, which mixes in the compression byte.
fn xxh3(body: &[u8]) -> u32 {
    let (compression, block) = body.split_last().unwrap_or((&0, &[]));
    let hash = twox_hash::XxHash3_64::oneshot(block) as u32;
    hash ^ u32::from(*compression).wrapping_mul(0x6b90_83d9)
}

fn metaindex_handles(block: &[u8]) -> Option<Vec<BlockHandle>> {
    let mut entries = strip_restart_points(block)?;
    let mut handles = Vec::new();
    while !entries.is_empty() {
        let _shared = take_varint(&mut entries)?;
        let key_bytes = usize::try_from(take_varint(&mut entries)?).ok()?;
        let value_bytes = usize::try_from(take_varint(&mut entries)?).ok()?;
        let (_key, rest) = entries.split_at_checked(key_bytes)?;
        let (mut value, rest) = rest.split_at_checked(value_bytes)?;
        handles.push(take_handle(&mut value)?);
        entries = rest;
    }
    Some(handles)
}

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
