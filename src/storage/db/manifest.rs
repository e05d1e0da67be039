//! Checks of RocksDB's manifest, which lists the files of a database.
//!
//! RocksDB takes a truncated manifest for that of an earlier state. That is usually a consistent
//! state, from which the raft log is replayed or which that log shows to be too old. But when
//! RocksDB opens a database, it lists each family's new table file separately. A cut between those
//! records would lose the rows of some families, but not the applied index. So the file `OPENED`
//! holds the length of the manifest after each opening.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::record_file;
use crate::storage::dir::files;
use crate::storage::dir::state_dir::FILE_MODE;

const LENGTH_FILE: &str = "OPENED";

/// Returns the manifest that the file `CURRENT` of a database names.
pub(crate) fn current(database: &Path) -> io::Result<PathBuf> {
    let text = fs::read_to_string(database.join("CURRENT"))?;
    let digits = text
        .strip_prefix("MANIFEST-")
        .and_then(|rest| rest.strip_suffix('\n'));
    if digits.is_none_or(|digits| digits.parse::<u64>().is_err()) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "invalid manifest name",
        ));
    }
    Ok(database.join(text.trim_end()))
}

/// Durably records the length of the manifest of a database that was just opened.
pub(super) fn record_length(database: &Path) -> io::Result<()> {
    let manifest = current(database)?;
    let file = File::open(&manifest)?;
    let length = file.metadata()?.len();
    // A compaction may just have appended to it.
    file.sync_data()?;

    let text = length_text(&manifest, length);
    files::replace(&database.join(LENGTH_FILE), text.as_bytes(), FILE_MODE)
}

/// Returns the length with a checksum, which also binds it to this manifest.
fn length_text(manifest: &Path, length: u64) -> String {
    let name = manifest.file_name().unwrap_or_default().display();
    let checksum = crc32fast::hash(format!("{name} {length}").as_bytes());
    format!("{length} {checksum:08x}\n")
}

/// Returns the manifest if its readable part is known to have been longer.
pub(super) fn find_truncated(database: &Path) -> Option<PathBuf> {
    let manifest = current(database).ok()?;
    let text = fs::read_to_string(database.join(LENGTH_FILE)).ok()?;
    let length: u64 = text.split_once(' ')?.0.parse().ok()?;

    // RocksDB may take a corrupt record for the end too.
    let report = record_file::verify(&manifest).ok()?;
    let first_error = report.corruptions.first().copied().or(report.torn_tail);
    let is_shorter = first_error.unwrap_or(report.bytes) < length;

    (is_shorter && text == length_text(&manifest, length)).then_some(manifest)
}

/// Returns `CURRENT` or the manifest, if that is missing, corrupt or truncated.
pub(crate) fn find_damaged(database: &Path) -> Option<PathBuf> {
    let Ok(manifest) = current(database) else {
        return Some(database.join("CURRENT"));
    };
    if !record_file::verify(&manifest).is_ok_and(|report| report.is_intact()) {
        return Some(manifest);
    }
    find_truncated(database)
}

/// Returns whether a manifest consists only of intact records. That holds for a database that has
/// not crashed since it was opened, and for its checkpoints. RocksDB itself skips a zeroed record
/// without an error, together with the rest of its block.
pub(super) fn is_complete(manifest: &Path) -> io::Result<bool> {
    let report = record_file::verify(manifest)?;
    Ok(report.is_intact() && !report.has_zeroed_records)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testutil::syncs::assert_syncs;

    /// Returns a manifest of three records of 10 bytes.
    fn records() -> Vec<u8> {
        let mut content = Vec::new();
        for _ in 0..3 {
            record_file::append(&mut content, b"abc");
        }
        content
    }

    #[test]
    fn current_must_name_a_manifest() {
        let temp = tempfile::tempdir().unwrap();
        let file = temp.path().join("CURRENT");
        for text in [
            "",
            "MANIFEST-5",
            "MANIFEST-\n",
            "MANIFEST-5/../x\n",
            "OPTIONS-5\n",
        ] {
            fs::write(&file, text).unwrap();
            let error = current(temp.path()).expect_err(text);
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{text}");
            assert_eq!(find_damaged(temp.path()).as_ref(), Some(&file), "{text}");
        }
    }

    #[test]
    fn manifest_is_truncated_if_its_readable_part_was_longer() {
        let temp = tempfile::TempDir::with_suffix("-db").unwrap();
        let database = temp.path();
        let install = |name: &str, content: &[u8]| {
            fs::write(database.join("CURRENT"), format!("{name}\n")).unwrap();
            fs::write(database.join(name), content).unwrap();
        };
        let flipped = |at: usize| {
            let mut content = records();
            content[at] ^= 1;
            content
        };
        install("MANIFEST-5", &records());
        let order = ["MANIFEST-5", ".tmp-OPENED", "-db"];
        assert_syncs(&order, || record_length(database)).unwrap();

        let (cut, torn_addition) = (records()[..20].to_vec(), [records(), vec![1; 9]].concat());
        for (case, name, content, expected) in [
            ("unchanged", "MANIFEST-5", records(), "intact"),
            (
                "cut between records",
                "MANIFEST-5",
                cut.clone(),
                "truncated",
            ),
            (
                "corrupt first record",
                "MANIFEST-5",
                flipped(8),
                "truncated",
            ),
            (
                "corrupt last record",
                "MANIFEST-5",
                flipped(28),
                "truncated",
            ),
            ("torn later record", "MANIFEST-5", torn_addition, "damaged"),
            ("shorter successor", "MANIFEST-6", cut, "intact"),
        ] {
            install(name, &content);
            let found = match (find_truncated(database), find_damaged(database)) {
                (None, None) => "intact",
                (None, Some(_)) => "damaged",
                (Some(_), Some(_)) => "truncated",
                (Some(_), None) => "truncated but not damaged",
            };
            assert_eq!(found, expected, "{case}");
        }
    }

    #[test]
    fn manifest_with_a_torn_or_zeroed_record_is_incomplete() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (case, tail, expected) in [
            ("intact", &[][..], true),
            ("torn", &[1; 10], false),
            ("zeroed", &[0; 10], false),
        ] {
            fs::write(&file, [&records(), tail].concat()).unwrap();
            assert_eq!(is_complete(file.path()).unwrap(), expected, "{case}");
        }
    }
}
