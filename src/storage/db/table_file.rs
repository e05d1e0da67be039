//! Verification of one SST file, whether or not its database opens.
//!
//! Iterating over the rows is not enough: it skips cached blocks and ignores a corrupt Bloom filter.

use std::ffi::{CStr, CString, c_char};
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use prost::encoding::{decode_varint, encode_varint};

use super::DbError;
use super::options::{TABLE_CHECKSUM, TABLE_FORMAT_VERSION};
use crate::storage::failure::FailureKind;

/// Size of a footer. In bytes: `checksum type 1 | block handles 40 | format version 4 | magic 8`.
const FOOTER_BYTES: usize = 53;

unsafe extern "C" {
    /// Defined in `build/verify_table.cc`.
    fn swarm_verify_table(path: *const c_char, status: *mut c_char, capacity: usize);
}

/// Checks the footer and every block checksum of an SST file, up to the first error.
pub(crate) fn verify(path: &Path) -> Result<(), DbError> {
    let (kind, reason) = match read_status(path) {
        Ok(status) if status == "OK" => return Ok(()),
        Ok(status) => (FailureKind::of_rocksdb(&status), status),
        Err(error) => (FailureKind::of_io(&error), error.to_string()),
    };

    let path = path.display().to_string();
    Err(match kind {
        FailureKind::Corruption => DbError::CorruptTable { path, reason },
        _ => DbError::Files(format!("cannot read {path}: {reason}")),
    })
}

/// Returns the text of the status that RocksDB's verification gives.
fn read_status(path: &Path) -> io::Result<String> {
    check_footer(&File::open(path)?)?;
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut status = [0_u8; 1024];
    // SAFETY: `path` is a C string, and the function writes at most `status.len()` bytes.
    unsafe { swarm_verify_table(path.as_ptr(), status.as_mut_ptr().cast(), status.len()) };
    let status = CStr::from_bytes_until_nul(&status).unwrap_or_default();
    Ok(status.to_string_lossy().into_owned())
}

/// Checks the footer, which has no checksum. One flipped bit in it can make RocksDB skip all
/// checksums, or allocate gigabytes for a block.
fn check_footer(file: &File) -> io::Result<()> {
    let offset = file.metadata()?.len().saturating_sub(FOOTER_BYTES as u64);
    let mut footer = [0; FOOTER_BYTES];
    file.read_exact_at(&mut footer, offset)?;

    // The offsets and sizes of the metaindex and the index, as varints, are padded with zeros.
    let mut handles = &footer[1..41];
    let mut expected = Vec::<u8>::new();
    for _ in 0..4 {
        let number = decode_varint(&mut handles).unwrap_or_default();
        encode_varint(number.min(offset), &mut expected);
    }
    expected.resize(40, 0);

    let is_valid = footer[1..41] == expected[..]
        && footer[0] == TABLE_CHECKSUM as u8
        && footer[41..45] == TABLE_FORMAT_VERSION.to_le_bytes();
    let invalid = || io::Error::new(io::ErrorKind::InvalidData, "invalid footer");
    is_valid.then_some(()).ok_or_else(invalid)
}
