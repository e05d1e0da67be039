//! Corrupt and missing files are named in a startup error. "Log" means the raft log.
//! `create_member(dir, n)` writes and applies entries 1 to `n`.

use super::*;
use crate::testutil::scale::scaled;

/// An offset within a raft-engine batch that is past the header, in the entry data.
const INSIDE_ENTRY: usize = 30;

#[test]
fn corrupt_entry_error_names_file_and_index() {
    let temp = TempDir::new().unwrap();
    let mut stores = create_member(temp.path(), 5);
    for index in 6..=12 {
        append(&mut stores, index);
    }
    stores.log.update_watermark().unwrap();
    let location = scan::locate(stores.log.dir(), 8).unwrap();
    drop(stores);
    flip_bits(&location.file, location.offset as usize + INSIDE_ENTRY, 1);

    let error = open(temp.path(), &options()).err().unwrap().to_string();
    let name = location.file.file_name().unwrap().to_str().unwrap();
    assert!(error.contains(name), "{error}");
    assert!(error.contains("entry 8 cannot be read"), "{error}");
}

/// A clean shutdown writes a record after the last entry, so corruption of that entry is not
/// mistaken for a torn write.
#[test]
fn corrupt_unapplied_last_entry_is_rejected() {
    let temp = TempDir::new().unwrap();
    let mut stores = create_member(temp.path(), 8);
    append(&mut stores, 9);
    let committed = HardState {
        commit: 9,
        ..stores.log.hard_state()
    };
    stores.log.append(&[], Some(&committed)).unwrap();
    stores.log.close().unwrap();
    let location = scan::locate(stores.log.dir(), 9).unwrap();
    drop(stores);
    flip_bits(&location.file, location.offset as usize + INSIDE_ENTRY, 1);

    let dir = StateDir::open_shared(temp.path()).unwrap();
    let stores = ReadOnlyStores::open(&dir, &ring(), &options()).unwrap();
    let predicted = stores.status.as_ref().unwrap_err().to_string();
    assert!(predicted.contains("entry 9 cannot be read"), "{predicted}");
    drop((stores, dir));

    let error = open(temp.path(), &options()).err().unwrap().to_string();
    assert!(error.contains("entry 9 cannot be read"), "{error}");
}

/// Validation reads the term of the applied entry, 6. That entry is unreadable too, because it
/// shares a batch with the corrupt entry 7.
#[test]
fn corrupt_entries_around_applied_index_are_rejected() {
    let temp = TempDir::new().unwrap();
    let mut stores = create_member(temp.path(), 5);
    let batch = [entry(6), entry(7), entry(8)];
    stores.log.append(&batch, None).unwrap();
    apply(&stores, 6);
    append(&mut stores, 9);
    stores.log.update_watermark().unwrap();
    let location = scan::locate(stores.log.dir(), 7).unwrap();
    drop(stores);
    flip_bits(&location.file, location.offset as usize + INSIDE_ENTRY, 1);
    assert!(open(temp.path(), &options()).is_err());
}

#[test]
fn corrupt_applied_entry_at_the_watermark_is_tolerated() {
    let temp = TempDir::new().unwrap();
    let mut stores = create_member(temp.path(), 5);
    stores.log.update_watermark().unwrap();
    append(&mut stores, 6);
    apply(&stores, 6);
    let location = scan::locate(stores.log.dir(), 5).unwrap();
    drop(stores);
    flip_bits(&location.file, location.offset as usize + INSIDE_ENTRY, 1);

    let stores = open(temp.path(), &options()).unwrap();
    assert_eq!((stores.applied.index, stores.log.first_index()), (6, 7));
    let findings = scan::verify_all(stores.log.dir(), |_| {}).unwrap();
    assert_eq!(findings.corruptions, []);
}

/// The entries may be the last copy of the writes that the database has lost.
#[test]
fn corrupt_log_is_kept_if_the_database_is_corrupt_too() {
    let temp = TempDir::new().unwrap();
    let mut stores = create_member(temp.path(), 6);
    // This marker would also have the old files removed.
    stores.log.set_marker(RESEALED_MARKER, Some("")).unwrap();
    stores.db.flush().unwrap();
    let mut tables = stores.db.table_files().unwrap().into_iter();
    let rows = tables.find(|it| it.family == ColumnFamily::Obj).unwrap();
    let location = scan::locate(stores.log.dir(), 3).unwrap();
    drop(stores);
    flip_bits(&location.file, location.offset as usize + INSIDE_ENTRY, 1);
    flip_bits(&rows.path, 10, 1);

    let stores = open(temp.path(), &options()).unwrap();
    assert_eq!(stores.log.entries(1, 2, 0).unwrap(), [entry(1)]);
    assert!(stores.log.marker(RESEALED_MARKER).unwrap().is_some());
}

#[test]
fn corrupt_footer_hiding_later_entries_is_rejected() {
    let temp = TempDir::new().unwrap();
    let stores = create_member(temp.path(), 30);
    let (first, second) = (
        scan::locate(stores.log.dir(), 20).unwrap(),
        scan::locate(stores.log.dir(), 21).unwrap(),
    );
    drop(stores);
    // The last byte of a batch belongs to the checksum of its items.
    assert_eq!(first.file, second.file);
    flip_bits(&first.file, second.offset as usize - 1, 0x40);

    let error = open(temp.path(), &options()).err().unwrap();
    let OpenError::Refused {
        rejection: ValidationError::Corruption(corruption),
        ..
    } = &error
    else {
        panic!("{error}");
    };
    assert_eq!(corruption.location, first);
}

/// raft-engine alone cannot open a log with a corrupt older file.
#[test]
fn corrupt_older_file_is_rejected() {
    let temp = TempDir::new().unwrap();
    let stores = create_member(temp.path(), 200);
    let location = scan::locate(stores.log.dir(), 50).unwrap();
    drop(stores);
    assert!(location.file < *log_files(temp.path()).last().unwrap());
    // Corrupt the batch's header.
    flip_bits(&location.file, location.offset as usize + 2, 0x80);
    let error = open(temp.path(), &options()).err().unwrap().to_string();
    assert!(error.contains(location.file.to_str().unwrap()), "{error}");
    assert!(
        error.contains(&format!("offset {}", location.offset)),
        "{error}"
    );
}

#[test]
fn missing_log_file_is_rejected() {
    let temp = TempDir::new().unwrap();
    drop(create_member(temp.path(), 200));
    let files = log_files(temp.path());
    assert!(files.len() >= 4, "{}", files.len());
    for lost in [&files[0], &files[1], &files[files.len() - 1]] {
        let copy = TempDir::new().unwrap();
        copy_dir(temp.path(), copy.path());
        fs::remove_file(copy.path().join(lost.strip_prefix(temp.path()).unwrap())).unwrap();
        let error = open(copy.path(), &options()).err().unwrap().to_string();
        assert!(
            error.contains("raft/log") || error.contains("/raft "),
            "{error}"
        );
    }
    // Remove the entire log, then the entire database.
    for directory in ["log", "db"] {
        let copy = TempDir::new().unwrap();
        copy_dir(temp.path(), copy.path());
        fs::remove_dir_all(copy.path().join("raft").join(directory)).unwrap();
        let error = open(copy.path(), &options()).err().unwrap();
        assert!(
            matches!(
                &error,
                OpenError::Refused {
                    rejection: ValidationError::NoIdentity | ValidationError::NoDatabase(_),
                    ..
                }
            ),
            "{error}"
        );
    }
}

/// The corrupt entries include the one at the applied index, and the last one in each log file.
#[test]
fn corruption_in_every_applied_entry_is_tolerated() {
    const APPLIED: u64 = 100;
    for last in [APPLIED, APPLIED + 1] {
        let temp = TempDir::new().unwrap();
        let mut stores = create_member(temp.path(), APPLIED);
        if last > APPLIED {
            append(&mut stores, last);
        }
        stores.log.update_watermark().unwrap();
        drop(stores);
        assert!(log_files(temp.path()).len() > 1);
        for index in 1..=APPLIED {
            let location = scan::locate(&temp.path().join("raft/log"), index).unwrap();
            flip_bits(&location.file, location.offset as usize + INSIDE_ENTRY, 1);
        }

        let before = files_below(temp.path());
        let dir = StateDir::open_shared(temp.path()).unwrap();
        ReadOnlyStores::open(&dir, &ring(), &options())
            .unwrap()
            .status
            .unwrap();
        drop(dir);
        assert!(files_below(temp.path()) == before);

        let mut stores = open(temp.path(), &options()).unwrap();
        check_log(&stores, last);
        append(&mut stores, last + 1);
        stores.log.compact(APPLIED).unwrap();
        drop(stores);
        check_log(&open(temp.path(), &options()).unwrap(), last + 1);
    }
}

mod counted {
    use super::*;

    /// After any single bit flip, opening either recovers all acknowledged data or fails cleanly.
    #[test]
    fn random_flips_lose_nothing_silently() {
        let template = TempDir::new().unwrap();
        let last = create_crash_image(template.path());
        let root = template.path().join("raft");
        let files = files_below(&root).into_iter();
        let files = files.filter(|(_, content)| !content.is_empty());
        let (database, others): (Vec<_>, Vec<_>) = files
            .map(|(path, content)| {
                let path = path.strip_prefix(template.path()).unwrap();
                (path.to_owned(), content.len())
            })
            .partition(|(path, _)| path.starts_with("raft/db/1"));
        let mut random = StdRng::seed_from_u64(20_240_229);
        let (mut opened, mut refused) = (0, 0);
        for trial in 0..scaled(1000) {
            // Half of the flips hit the database. Within each half, every file is hit equally
            // often.
            let files = [&database, &others][trial % 2];
            let (file, bytes) = &files[trial / 2 % files.len()];
            let (offset, bit) = (random.random_range(0..*bytes), random.random_range(0..8));
            let copy = TempDir::new().unwrap();
            copy_dir(template.path(), copy.path());
            flip_bits(&copy.path().join(file), offset, 1 << bit);
            let case = format!("{} offset {offset} bit {bit}", file.display());
            let outcome = catch_unwind(AssertUnwindSafe(|| open(copy.path(), &options())))
                .unwrap_or_else(|_| panic!("opening panicked: {case}"));
            match outcome {
                Ok(stores) => {
                    opened += 1;
                    check_rows(&stores);
                    assert!(stores.log.identity() == Some(&identity()), "{case}");
                    assert!(stores.log.hard_state().term == 1, "{case}");
                    check_log(&stores, last);
                }
                Err(error) => {
                    refused += 1;
                    let text = error.to_string();
                    let is_other_version = text.contains("the version that wrote it");
                    assert!(
                        error.kind() == FailureKind::Corruption || is_other_version,
                        "{text}"
                    );
                    assert!(
                        text.contains("/raft") || text.contains("raft/"),
                        "{case}: {text}"
                    );
                }
            }
        }
        assert!(
            opened > 0 && refused > 0,
            "{opened} opened, {refused} refused"
        );
    }

    /// Damages each file of the raft directory in turn. The member must either start without
    /// silently losing data, or refuse to start with an error that names a path in that directory.
    #[test]
    fn missing_truncated_or_foreign_file_never_loses_data_silently() {
        // Prepare the directory of a crashed member, whose log has 310 entries.
        let template = TempDir::new().unwrap();
        let last_index = create_crash_image(template.path());

        // A second member, with a shorter log of 140 entries, supplies the foreign files. It has
        // the same identity. Write out its rows and its watermark, which records the log's durable
        // end.
        let foreign = TempDir::new().unwrap();
        let mut stores = create_member(foreign.path(), 140);
        stores.db.flush().unwrap();
        stores.log.update_watermark().unwrap();
        drop(stores);

        // Corrupts a copy. Returns true if the copy opens, and false if it is refused.
        let opens_after = |case: &str, corruption: &dyn Fn(&Path)| {
            let copy = TempDir::new().unwrap();
            copy_dir(template.path(), copy.path());
            corruption(copy.path());

            // Opening never panics. If it succeeds, the identity and the unapplied log entries are
            // intact. A damaged row may fail to read, but is never missing or wrong.
            let outcome = catch_unwind(AssertUnwindSafe(|| open(copy.path(), &options())))
                .unwrap_or_else(|_| panic!("opening panicked: {case}"));
            match outcome {
                Ok(stores) => {
                    check_rows(&stores);
                    assert!(stores.log.identity() == Some(&identity()), "{case}");
                    assert_eq!(stores.log.last_index(), last_index, "{case}");
                    check_log(&stores, last_index);
                    true
                }
                Err(error) => {
                    // A refusal reports corruption or an unknown format, whose error advises
                    // running "the version that wrote it". Either names a raft path.
                    let text = error.to_string();
                    let is_other_version = text.contains("the version that wrote it");
                    assert!(
                        error.kind() == FailureKind::Corruption || is_other_version,
                        "{text}"
                    );
                    assert!(
                        text.contains("/raft") || text.contains("raft/"),
                        "{case}: {text}"
                    );
                    false
                }
            }
        };

        // The seed is fixed, so that a failing cut can be repeated.
        const SEED: u64 = 20_261_201;
        let mut random = StdRng::seed_from_u64(SEED);
        let (mut opened, mut refused) = (0, 0);
        let mut count = |did_open: bool| if did_open { opened += 1 } else { refused += 1 };
        let cuts_per_file = scaled(50);

        for (path, content) in files_below(&template.path().join("raft")) {
            let file = path.strip_prefix(template.path()).unwrap();
            let name = file.display();

            // Delete the file.
            count(opens_after(&format!("{name} is missing"), &|copy| {
                fs::remove_file(copy.join(file)).unwrap();
            }));

            // Truncate the file to random lengths.
            for _ in 0..cuts_per_file.min(content.len()) {
                let keep = random.random_range(0..content.len());
                let case = format!("{name} cut to {keep} of {} (seed {SEED})", content.len());
                count(opens_after(&case, &|copy| {
                    let cut = fs::OpenOptions::new().write(true).open(copy.join(file));
                    cut.unwrap().set_len(keep as u64).unwrap();
                }));
            }

            // Replace the file with the second member's file of the same name, if there is one.
            let other = foreign.path().join(file);
            if other.is_file() {
                let case = format!("{name} of another directory");
                count(opens_after(&case, &|copy| {
                    fs::copy(&other, copy.join(file)).unwrap();
                }));
            }
        }

        // Both outcomes must occur, or the test would prove little.
        assert!(
            opened > 0 && refused > 0,
            "{opened} opened, {refused} refused"
        );
    }
}
