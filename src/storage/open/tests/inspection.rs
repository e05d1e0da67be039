//! The verdicts of an offline inspection, on which the advice to the operator depends.

use super::*;
use crate::storage::inspect::Inspection;

fn inspect(path: &Path, options: &RaftStoreOptions) -> Inspection {
    Inspection::open(StateDir::open_shared(path).unwrap(), &ring(), options).unwrap()
}

#[test]
fn refused_start_is_a_fault_although_all_checksums_match() {
    let temp = TempDir::new().unwrap();
    drop(create_member(temp.path(), 0));

    for (cluster_id, is_usable) in [("cluster", true), ("another", false)] {
        let options = RaftStoreOptions {
            cluster_id: Some(cluster_id.into()),
            ..options()
        };
        let inspection = inspect(temp.path(), &options);
        let verification = inspection.verify(&mut |_, _, _| {}).unwrap();
        assert_eq!(verification.is_clean(), is_usable, "{verification:?}");
        assert_eq!(inspection.is_corrupt(), !is_usable, "{cluster_id}");
    }
}

/// The remedy for corruption replaces the data.
#[test]
fn database_that_cannot_be_reached_is_not_called_corrupt() {
    let temp = TempDir::new().unwrap();
    drop(create_member(temp.path(), 0));
    let active = temp.path().join("raft/db/ACTIVE");
    let fault_count = |inspection: &Inspection| {
        let verification = inspection.verify(&mut |_, _, _| {});
        verification.unwrap().fault_count
    };

    fs::write(&active, "nonsense").unwrap();
    let inspection = inspect(temp.path(), &options());
    assert!(inspection.is_corrupt());
    assert_eq!(fault_count(&inspection), 1);

    // Unlike a lack of permission, a directory in its place also stops root from reading the file.
    fs::remove_file(&active).unwrap();
    fs::create_dir(&active).unwrap();
    let inspection = inspect(temp.path(), &options());
    assert!(!inspection.is_corrupt());
    assert_eq!(fault_count(&inspection), 1);
}

#[test]
fn unapplied_and_corrupt_applied_entries_are_warned_of() {
    let temp = TempDir::new().unwrap();
    let mut stores = create_member(temp.path(), 3);
    stores.log.close().unwrap();
    drop(stores);
    let inspection = inspect(temp.path(), &options());
    assert_eq!(inspection.describe_lag(), None);
    assert!(inspection.warnings().is_empty());
    drop(inspection);

    let mut stores = open(temp.path(), &options()).unwrap();
    append(&mut stores, 4);
    let location = scan::locate(stores.log.dir(), 2).unwrap();
    drop(stores);
    flip_bits(&location.file, location.offset as usize + 30, 1);

    let inspection = inspect(temp.path(), &options());
    let lag = inspection.describe_lag().unwrap();
    assert!(lag.contains("entry 3 and the raft log at entry 4"), "{lag}");
    let warnings = inspection.warnings().concat();
    assert!(warnings.contains("entry 2 is corrupt"), "{warnings}");
}

#[test]
fn latest_database_is_read_if_the_active_one_is_unknown() {
    let temp = TempDir::new().unwrap();
    let [older, newer, empty] = ["1", "2", "3"].map(|name| temp.path().join("raft/db").join(name));
    drop(create_member(temp.path(), 1));
    copy_dir(&older, &newer);
    fs::write(temp.path().join("raft/db/ACTIVE"), "2\n").unwrap();
    let aside = TempDir::new().unwrap();
    copy_dir(&older, aside.path());

    // A start removes the database that is not active, so put that one back afterwards.
    apply(&open(temp.path(), &options()).unwrap(), 2);
    assert!(!older.exists());
    copy_dir(aside.path(), &older);
    fs::create_dir(empty).unwrap();
    fs::write(temp.path().join("raft/db/ACTIVE"), "4\n").unwrap();

    let dir = StateDir::open_shared(temp.path()).unwrap();
    let mut faults = Vec::new();
    let (db, _) = damaged::open(&dir, &aside.path().join("copy"), &ring(), &mut faults).unwrap();
    assert_eq!(db.applied().unwrap().index, 2);
    assert!(faults.concat().ends_with("ACTIVE is damaged"), "{faults:?}");
}

#[test]
fn store_that_does_not_load_and_backup_without_a_database_are_unusable() {
    let temp = TempDir::new().unwrap();
    let stores = create_member(temp.path(), 0);
    let mut changes = stores.db.changes();
    changes.put(ColumnFamily::Meta, meta::COUNTS, b"?");
    changes.commit().unwrap();
    drop(stores);

    let mut inspection = inspect(temp.path(), &options());
    assert!(inspection.report().startup.usable);
    inspection.verify_database();
    assert!(!inspection.report().startup.usable);

    fs::write(temp.path().join(state_dir::BACKUP_FILE), "").unwrap();
    fs::remove_file(temp.path().join("raft/db/ACTIVE")).unwrap();
    let inspection = inspect(temp.path(), &options());
    assert!(inspection.is_backup() && inspection.is_corrupt());
}
