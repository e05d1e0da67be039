//! RocksDB's repair, run on a copy of a damaged database.
//!
//! The repair writes a new manifest for the table files and WALs that it finds. Left to itself, it
//! would lose readable data in two ways, for which the copy is prepared:
//!
//! * It learns the column families from table files, and drops the writes to any other. So the copy
//!   gets a small table file for each family.
//! * It drops a whole table file for one bad block. So such a file is replaced by a WAL with the
//!   entries that can be found in it. They keep their sequence numbers, so later writes and
//!   deletions still override them.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use prost::encoding::{decode_varint, encode_varint};
use rocksdb::{Cache, DB};

use super::error::{DbError, rocksdb_error};
use super::options::{DbOptions, database_options, family_descriptors};
use super::{ColumnFamily, SALT_FILE, record_file, table_file};
use crate::storage::dir::files::children;
use crate::storage::dir::state_dir::{StateDirError, create_dir};
use crate::storage::failure::FailureKind;

/// The longest key that is looked for in a damaged table file.
const KEY_BYTES_MAX: usize = 1024;
/// No database reaches this sequence number, so an entry with a higher one is noise.
const SEQUENCE_MAX: u64 = 1 << 44;
/// RocksDB's entry types in table files, and in write batches that name a column family.
const TABLE_DELETE: u8 = 0;
const TABLE_PUT: u8 = 1;
const BATCH_DELETE: u8 = 4;
const BATCH_PUT: u8 = 5;

/// A function that returns the family of a key that is worth keeping from a damaged table file.
/// Such a value has passed no checksum, so its reader must authenticate it.
pub(crate) type FamilyOfKey = fn(&[u8]) -> Option<ColumnFamily>;

/// Builds a repaired copy of the database `source` in the new directory `copy`, and returns the
/// corrupt table files and WALs. The copy links to the intact table files.
pub(crate) fn repair_copy(
    source: &Path,
    copy: &Path,
    family_of: FamilyOfKey,
) -> Result<Vec<PathBuf>, DbError> {
    let copy_error = |error| StateDirError::io("copy the database to", copy, error);
    create_dir(copy)?;

    // Link the intact tables. The readable part of a corrupt table is rewritten as a WAL, from
    // which RocksDB's repair builds a new table.
    let mut damaged = Vec::new();
    let files = children(source).map_err(|error| StateDirError::read(source, error))?;
    for file in &files {
        let target = copy.join(file.file_name().unwrap_or_default());
        if has_extension(file, "sst") {
            match table_file::verify(file) {
                Ok(()) => symlink(file, &target).map_err(copy_error)?,
                Err(DbError::CorruptTable { .. }) => {
                    let wal = table_to_wal(&read_until_damage(file)?, family_of);
                    fs::write(target.with_extension("log"), wal).map_err(copy_error)?;
                    damaged.push(file.clone());
                }
                Err(error) => return Err(error),
            }
        } else if has_extension(file, "log") {
            fs::write(&target, read_until_damage(file)?).map_err(copy_error)?;
            if !record_file::verify(file).is_ok_and(|report| report.is_intact()) {
                damaged.push(file.clone());
            }
        } else if file.ends_with(SALT_FILE) {
            fs::write(&target, read_until_damage(file)?).map_err(copy_error)?;
        }
    }

    // The added tables need file numbers that the database does not use.
    let number = |file: &PathBuf| file.file_stem()?.to_str()?.parse::<u32>().ok();
    let last_number = files.iter().filter_map(number).max().unwrap_or(0);
    add_family_tables(copy, u64::from(last_number) + 1)?;

    DB::repair(&database_options(&DbOptions::default()), copy)
        .map_err(|error| rocksdb_error("repair", copy, error))?;
    Ok(damaged)
}

fn has_extension(file: &Path, extension: &str) -> bool {
    file.extension().is_some_and(|own| own == extension)
}

/// Reads a file up to its end or its first bad sector.
fn read_until_damage(path: &Path) -> Result<Vec<u8>, StateDirError> {
    let mut content = Vec::new();
    match File::open(path).and_then(|mut file| file.read_to_end(&mut content)) {
        Err(error) if FailureKind::of_io(&error) != FailureKind::Corruption => {
            Err(StateDirError::read(path, error))
        }
        _ => Ok(content),
    }
}

/// Adds a table file without values for each column family, numbered from `first_number`.
fn add_family_tables(copy: &Path, first_number: u64) -> Result<(), DbError> {
    const UNUSED_KEY: [u8; 1] = [0xff];
    let path = copy.join("families");

    // Have a scratch database write the files: flushing one deletion yields a table without values.
    let write = || -> Result<(), rocksdb::Error> {
        let mut options = database_options(&DbOptions::default());
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        let families =
            family_descriptors(&DbOptions::default(), &Cache::new_lru_cache(1 << 20), false);
        let db = DB::open_cf_descriptors(&options, &path, families)?;
        for family in ColumnFamily::ALL {
            if let Some(handle) = db.cf_handle(family.name()) {
                db.delete_cf(handle, UNUSED_KEY)?;
                db.flush_cf(handle)?;
            }
        }
        Ok(())
    };
    write().map_err(|error| rocksdb_error("create", &path, error))?;

    // Move those tables into the copy, and discard the rest of the scratch database.
    let move_tables = || -> io::Result<()> {
        let tables = children(&path)?
            .into_iter()
            .filter(|file| has_extension(file, "sst"));
        for (table, number) in tables.zip(first_number..) {
            fs::rename(table, copy.join(format!("{number:06}.sst")))?;
        }
        fs::remove_dir_all(&path)
    };
    Ok(move_tables().map_err(|error| StateDirError::io("move files from", &path, error))?)
}

/// Searches the uncompressed blocks of a table file for entries, and returns them as a WAL. Needs
/// neither the index nor the footer, which are at the file's end.
fn table_to_wal(mut table: &[u8], family_of: FamilyOfKey) -> Vec<u8> {
    let mut wal = Vec::new();
    let mut previous_key = Vec::new();
    while !table.is_empty() {
        if let Some((entry, rest)) = TableEntry::parse(table, &previous_key)
            && let Some(batch) = entry.to_batch(family_of)
        {
            record_file::append(&mut wal, &batch);
            previous_key = entry.key;
            table = rest;
        } else {
            // Look for an entry that shares nothing with its predecessor, as a block's first does.
            previous_key.clear();
            table = &table[1..];
        }
    }
    wal
}

/// An entry of a data block: three varints, the end of the key, and the value. The varints are the
/// lengths of the prefix that the key shares with the previous one, of its end, and of the value.
struct TableEntry<'a> {
    /// The user's key, one byte for the type, and seven for the sequence number.
    key: Vec<u8>,
    value: &'a [u8],
}

impl<'a> TableEntry<'a> {
    /// Returns the entry at the start of `bytes`, and the bytes after it.
    fn parse(mut bytes: &'a [u8], previous_key: &[u8]) -> Option<(TableEntry<'a>, &'a [u8])> {
        let mut length = || usize::try_from(decode_varint(&mut bytes).ok()?).ok();
        let prefix = previous_key.get(..length()?)?;
        let end_bytes = length().filter(|length| *length <= KEY_BYTES_MAX)?;
        let value_bytes = length()?;
        let (end, rest) = bytes.split_at_checked(end_bytes)?;
        let (value, rest) = rest.split_at_checked(value_bytes)?;
        let key = [prefix, end].concat();
        Some((TableEntry { key, value }, rest))
    }

    /// Encodes a plausible entry as a write batch.
    fn to_batch(&self, family_of: FamilyOfKey) -> Option<Vec<u8>> {
        let (key, trailer) = self.key.split_last_chunk::<8>()?;
        let sequence = u64::from_le_bytes(*trailer) >> 8;
        let family = family_of(key)?;
        if sequence >= SEQUENCE_MAX {
            return None;
        }
        let (kind, fields) = match (trailer[0], self.value.is_empty()) {
            (TABLE_DELETE, true) => (BATCH_DELETE, vec![key]),
            (TABLE_PUT, false) => (BATCH_PUT, vec![key, self.value]),
            _ => return None,
        };

        // The oldest entries have the number 0, with which a memtable would count as empty.
        let mut batch = sequence.max(1).to_le_bytes().to_vec();
        let entry_count = 1_u32;
        batch.extend(entry_count.to_le_bytes());
        // Families are numbered in the order of their creation, after RocksDB's default one.
        batch.extend([kind, family as u8 + 1]);
        for field in fields {
            encode_varint(field.len() as u64, &mut batch);
            batch.extend(field);
        }
        Some(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A lost deletion would bring its object back, and an invented one would remove it.
    #[test]
    fn only_plausible_entries_of_a_damaged_table_are_kept() {
        let family_of: FamilyOfKey = |key| (key == b"row").then_some(ColumnFamily::Obj);
        for (case, key, sequence, kind, value, expected) in [
            ("put", "row", 7, TABLE_PUT, "value", Some((7, BATCH_PUT))),
            (
                "deletion",
                "row",
                7,
                TABLE_DELETE,
                "",
                Some((7, BATCH_DELETE)),
            ),
            (
                "oldest put",
                "row",
                0,
                TABLE_PUT,
                "value",
                Some((1, BATCH_PUT)),
            ),
            ("unknown key", "other", 7, TABLE_PUT, "value", None),
            (
                "huge sequence",
                "row",
                SEQUENCE_MAX,
                TABLE_PUT,
                "value",
                None,
            ),
            ("empty put", "row", 7, TABLE_PUT, "", None),
            (
                "deletion with a value",
                "row",
                7,
                TABLE_DELETE,
                "value",
                None,
            ),
            ("unknown type", "row", 7, 9, "value", None),
        ] {
            let trailer = (sequence << 8 | u64::from(kind)).to_le_bytes();
            let entry = TableEntry {
                key: [key.as_bytes(), &trailer].concat(),
                value: value.as_bytes(),
            };

            // A batch starts with its sequence number, a count of 4 bytes and the entry's type.
            let found = entry.to_batch(family_of).map(|batch| (batch[0], batch[12]));
            assert_eq!(found, expected, "{case}");
        }
    }

    #[test]
    fn bad_sector_ends_a_file_without_failing_the_repair() {
        // No memory is mapped at address 0, so the read fails with EIO, as on a bad sector.
        let content = read_until_damage(Path::new("/proc/self/mem")).unwrap();
        assert!(content.is_empty());
    }

    /// A salvage would otherwise drop the rows of a file that is merely inaccessible.
    #[test]
    fn repair_fails_on_a_file_that_it_cannot_access() {
        for name in ["000009.sst", "000009.log"] {
            let temp = tempfile::tempdir().unwrap();
            let [source, copy] = ["source", "copy"].map(|name| temp.path().join(name));
            create_dir(&source).unwrap();
            symlink(name, source.join(name)).unwrap();

            let error = repair_copy(&source, &copy, |_| None).expect_err(name);
            assert_eq!(error.kind(), FailureKind::Inaccessible, "{error}");
        }
    }
}
