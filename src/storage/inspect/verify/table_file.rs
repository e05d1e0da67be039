//! Every block of a table file against its checksum: footer, index, filter, properties, rows.
//!
//! Walking over the rows through the database does not do: a broken block ends such a walk for all files
//! that lie in the same range, and the database does without a filter that is broken and never says so.
//! Format (RocksDB's block-based tables, format version 1 to 5): blocks, each followed by a compression
//! byte and a checksum, and at the end a footer of 53 bytes that says where the list of special blocks and
//! the index lie. The list is never compressed.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt;
use std::path::Path;

const FOOTER_BYTES: usize = 53;
const HANDLES_BYTES: usize = 40;
const MAGIC: u64 = 0x88e2_41b7_85f4_cff7;
/// Compression byte and checksum behind a block.
const TRAILER_BYTES: usize = 5;
/// Largest block that is read; the filter of an 8 MiB file has some 20 KiB.
const BLOCK_BYTES_MAX: u64 = 256 << 20;
/// Kinds of checksums.
const CHECKSUM_NONE: u8 = 0;
const CHECKSUM_CRC32C: u8 = 1;
const CHECKSUM_XXH3: u8 = 4;

/// Kinds of compression.
const COMPRESSION_NONE: u8 = 0;
const COMPRESSION_LZ4: u8 = 4;
const COMPRESSION_ZSTD: u8 = 7;

/// A broken place of a file.
#[derive(Debug, PartialEq, Eq)]
pub struct Broken {
    pub offset: u64,
    pub reason: String,
}

/// Checks the blocks of a table file. Returns how many match their checksums, and the broken places.
pub fn verify(path: &Path) -> io::Result<(u64, Vec<Broken>)> {
    let file = File::open(path)?;
    let size = file.metadata()?.len();
    let mut found = (0, Vec::new());
    if let Err(broken) = walk(&file, size, &mut found)? {
        found.1.push(broken);
    }
    Ok(found)
}

/// A key behind all rows of the block at `offset` and in front of the next block's; `None` if the index of
/// the file does not tell.
pub fn end_of_block(path: &Path, offset: u64) -> Option<Vec<u8>> {
    let file = File::open(path).ok()?;
    let start = file
        .metadata()
        .ok()?
        .len()
        .checked_sub(FOOTER_BYTES as u64)?;
    let mut footer = [0; FOOTER_BYTES];
    file.read_exact_at(&mut footer, start).ok()?;
    let (checksum, _, index) = parse_footer(&footer)?;
    let entries = read_index(&file, start, index, checksum).ok()?.ok()?;
    let (mut key, _) = entries
        .into_iter()
        .find(|(_, handle)| handle.offset == offset)?;
    key.push(0);
    Some(key)
}

/// The content of a block, bounded.
fn decompress(kind: u8, block: Vec<u8>) -> Option<Vec<u8>> {
    if kind == COMPRESSION_NONE {
        return Some(block);
    }
    let mut packed = block.as_slice();
    let bytes = usize::try_from(take_number(&mut packed)?.min(BLOCK_BYTES_MAX)).ok()?;
    match kind {
        COMPRESSION_LZ4 => lz4_flex::block::decompress(packed, bytes).ok(),
        COMPRESSION_ZSTD => {
            let mut content = Vec::new();
            let decoder = ruzstd::decoding::StreamingDecoder::new(packed).ok()?;
            decoder.take(bytes as u64).read_to_end(&mut content).ok()?;
            (content.len() == bytes).then_some(content)
        }
        _ => None,
    }
}

/// Where a block lies, without its trailer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Handle {
    offset: u64,
    bytes: u64,
}

/// The outer error is the disk's, the inner one ends the walk.
fn walk(file: &File, size: u64, found: &mut (u64, Vec<Broken>)) -> io::Result<Result<(), Broken>> {
    let Some(start) = size.checked_sub(FOOTER_BYTES as u64) else {
        return Ok(broken(0, "it is too short to be a table file"));
    };
    let mut footer = [0; FOOTER_BYTES];
    file.read_exact_at(&mut footer, start)?;
    let Some((checksum, list, index)) = parse_footer(&footer) else {
        return Ok(broken(start, "its footer is broken"));
    };
    let list_bytes = match read_block(file, start, list, checksum)? {
        Ok(bytes) => bytes,
        Err(error) => return Ok(Err(error)),
    };
    found.0 += 1;
    let Some(special) = handles_in(&list_bytes) else {
        return Ok(broken(
            list.offset,
            "the list of its special blocks is broken",
        ));
    };
    let blocks = match read_index(file, start, index, checksum)? {
        Ok(entries) => entries.into_iter().map(|(_, handle)| handle).collect(),
        Err(error) => {
            found.1.push(error);
            Vec::new()
        }
    };
    found.0 += u64::from(!blocks.is_empty());
    for handle in special.into_iter().chain(blocks) {
        match read_block(file, start, handle, checksum)? {
            Ok(_) => found.0 += 1,
            Err(error) => found.1.push(error),
        }
    }
    Ok(Ok(()))
}

/// Key and place of every block of rows: the key is behind all rows of its block and not behind those of the
/// next.
type Index = Vec<(Vec<u8>, Handle)>;

fn read_index(
    file: &File,
    end: u64,
    index: Handle,
    checksum: u8,
) -> io::Result<Result<Index, Broken>> {
    let block = match read_block(file, end, index, checksum)? {
        Ok(block) => block,
        Err(error) => return Ok(Err(error)),
    };
    let mut kind = [0];
    file.read_exact_at(&mut kind, index.offset + index.bytes)?;
    let entries = decompress(kind[0], block).and_then(|block| index_entries(&block));
    Ok(entries.ok_or_else(|| Broken {
        offset: index.offset,
        reason: "its index makes no sense".to_owned(),
    }))
}

fn index_entries(block: &[u8]) -> Option<Index> {
    let mut entries = entries_in(block)?;
    let mut found = Vec::new();
    while !entries.is_empty() {
        let shared = take_number(&mut entries)?;
        let key_bytes = usize::try_from(take_number(&mut entries)?).ok()?;
        let (key, rest) = entries.split_at_checked(key_bytes)?;
        entries = rest;
        // Each key stands in full, because a search may begin at each.
        if shared != 0 {
            return None;
        }
        found.push((key.to_vec(), take_handle(&mut entries)?));
    }
    Some(found)
}

fn broken<T>(offset: u64, reason: &str) -> Result<T, Broken> {
    Err(Broken {
        offset,
        reason: reason.to_owned(),
    })
}

/// Kind of checksums, the list of special blocks, the index.
fn parse_footer(footer: &[u8; FOOTER_BYTES]) -> Option<(u8, Handle, Handle)> {
    let (body, magic) = footer.split_last_chunk::<8>()?;
    let (body, version) = body.split_last_chunk::<4>()?;
    if u64::from_le_bytes(*magic) != MAGIC || !(1..=5).contains(&u32::from_le_bytes(*version)) {
        return None;
    }
    let (checksum, mut handles) = body.split_first()?;
    debug_assert_eq!(handles.len(), HANDLES_BYTES);
    let list = take_handle(&mut handles)?;
    let index = take_handle(&mut handles)?;
    let known = matches!(*checksum, CHECKSUM_NONE | CHECKSUM_CRC32C | CHECKSUM_XXH3);
    // What is left of the space is filled with zeros.
    (known && handles.iter().all(|byte| *byte == 0)).then_some((*checksum, list, index))
}

/// Reads a block and compares it with its checksum.
fn read_block(
    file: &File,
    end: u64,
    handle: Handle,
    checksum: u8,
) -> io::Result<Result<Vec<u8>, Broken>> {
    let Handle { offset, bytes } = handle;
    let behind = offset
        .saturating_add(bytes)
        .saturating_add(TRAILER_BYTES as u64);
    if behind > end || bytes > BLOCK_BYTES_MAX {
        return Ok(broken(offset, "a block reaches beyond the end of the file"));
    }
    let mut content = vec![0; bytes as usize + TRAILER_BYTES];
    file.read_exact_at(&mut content, offset)?;
    let Some((body, stored)) = content.split_last_chunk::<4>() else {
        return Ok(broken(offset, "a block has no checksum"));
    };
    let stored = u32::from_le_bytes(*stored);
    let matches = match checksum {
        CHECKSUM_CRC32C => stored == masked(crc32c::crc32c(body)),
        CHECKSUM_XXH3 => stored == xxh3(body),
        _ => true,
    };
    if !matches {
        return Ok(broken(offset, "a block does not match its checksum"));
    }
    content.truncate(bytes as usize);
    Ok(Ok(content))
}

/// How the engine stores a CRC, so that a CRC over data with CRCs in it stays strong.
pub fn masked(crc: u32) -> u32 {
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}

/// The hash of a block, with the compression byte behind it worked in.
fn xxh3(body: &[u8]) -> u32 {
    let (compression, block) = body.split_last().unwrap_or((&0, &[]));
    let hash = twox_hash::XxHash3_64::oneshot(block) as u32;
    hash ^ u32::from(*compression).wrapping_mul(0x6b90_83d9)
}

/// The handles that a list of special blocks holds, in blocks that rows do not need. Entries have the part
/// of their key that differs from the one before, and a value.
fn handles_in(block: &[u8]) -> Option<Vec<Handle>> {
    let mut entries = entries_in(block)?;
    let mut handles = Vec::new();
    while !entries.is_empty() {
        let _shared = take_number(&mut entries)?;
        let key_bytes = usize::try_from(take_number(&mut entries)?).ok()?;
        let value_bytes = usize::try_from(take_number(&mut entries)?).ok()?;
        let (_key, rest) = entries.split_at_checked(key_bytes)?;
        let (mut value, rest) = rest.split_at_checked(value_bytes)?;
        handles.push(take_handle(&mut value)?);
        entries = rest;
    }
    Some(handles)
}

/// The entries of a block, without the list of places behind them where a search may begin.
fn entries_in(block: &[u8]) -> Option<&[u8]> {
    let (body, places) = block.split_last_chunk::<4>()?;
    let places = usize::try_from(u32::from_le_bytes(*places)).ok()?;
    body.get(..body.len().checked_sub(places.checked_mul(4)?)?)
}

fn take_handle(bytes: &mut &[u8]) -> Option<Handle> {
    Some(Handle {
        offset: take_number(bytes)?,
        bytes: take_number(bytes)?,
    })
}

/// A number in groups of 7 bits, lowest first.
fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}
