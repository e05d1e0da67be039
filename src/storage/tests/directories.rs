//! The syncs and checks that make changes of a state directory safe against a power cut.

use std::fs;
use std::path::Path;

use crate::storage::dir::quarantine::{self, Scope};
use crate::storage::dir::safety::Marker;
use crate::storage::dir::staging::Staging;
use crate::storage::dir::state_dir::{self, BACKUP_FILE, RESTORE_STAGING, StateDir, StateDirError};
use crate::testutil::syncs::assert_syncs;

const FILES: [&str; 2] = ["certificates/swarm-node.key", "raft/FORMAT"];

fn write_state(root: &Path, text: &str) {
    for name in FILES {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
}

#[track_caller]
fn assert_state(root: &Path, text: &str) {
    for name in FILES {
        assert_eq!(fs::read_to_string(root.join(name)).unwrap(), text);
    }
}

#[test]
fn marker_is_set_and_cleared_durably() {
    let temp = tempfile::tempdir().unwrap();
    let dir = StateDir::open(temp.path().join("state")).unwrap();

    assert_syncs(&["state", "fence", "safety"], || {
        Marker::Fence.set(&dir, "text")
    })
    .unwrap();
    assert_syncs(&["safety"], || Marker::Fence.clear(&dir)).unwrap();
}

#[test]
fn staged_state_is_unusable_until_it_is_committed_durably() {
    let temp = tempfile::tempdir().unwrap();
    let target = temp.path().join("state");
    let staging = Staging::begin(&target, RESTORE_STAGING).unwrap();
    write_state(staging.path(), "restored");
    assert!(matches!(
        StateDir::open(&target),
        Err(StateDirError::Interrupted(_))
    ));

    // One sync follows the moves, and another the removal of the staging directory.
    assert_syncs(&["state", "state"], || staging.commit()).unwrap();
    assert_state(&target, "restored");
}

#[test]
fn staging_overwrites_only_an_interrupted_attempt() {
    let temp = tempfile::tempdir().unwrap();
    let [live, interrupted] = ["live", "interrupted"].map(|name| temp.path().join(name));

    write_state(&live, "live");
    let error = Staging::begin(&live, RESTORE_STAGING).unwrap_err();
    assert!(matches!(error, StateDirError::NotEmpty { .. }), "{error}");
    assert_state(&live, "live");

    write_state(&interrupted, "partial");
    fs::create_dir(interrupted.join(RESTORE_STAGING)).unwrap();
    let _staging = Staging::begin(&interrupted, RESTORE_STAGING).unwrap();
    assert!(!interrupted.join("raft").exists());
}

#[test]
fn quarantine_syncs_the_key_and_the_data_before_its_final_name() {
    let temp = tempfile::tempdir().unwrap();
    let dir = StateDir::open(temp.path().join("state")).unwrap();
    write_state(dir.path(), "old");

    let order = [
        "swarm-node.key",
        ".partial/certificates",
        ".partial/raft",
        "state/raft",
        "quarantine",
    ];
    let copy = assert_syncs(&order, || quarantine::create(&dir, Scope::RaftData)).unwrap();
    assert_state(&copy, "old");
}

#[test]
fn replaced_state_is_kept_even_after_the_node_leaves() {
    let temp = tempfile::tempdir().unwrap();
    let dir = StateDir::open(temp.path().join("state")).unwrap();
    let source = StateDir::open(temp.path().join("source")).unwrap();
    write_state(dir.path(), "old");
    write_state(source.path(), "new");

    // The marker keeps a node that crashes halfway from creating a cluster.
    let order = ["join-pending", "quarantine", "state/raft", "safety"];
    let copy = assert_syncs(&order, || quarantine::replace(&dir, &source)).unwrap();
    assert_state(dir.path(), "new");
    assert!(!Marker::JoinPending.is_set(&dir).unwrap());

    Marker::ForceFlagUsed.set(&dir, "").unwrap();
    assert_syncs(&["state"], || quarantine::erase_node(&dir)).unwrap();
    assert!(!dir.certificates().exists() && !dir.raft().exists());
    assert!(Marker::ForceFlagUsed.is_set(&dir).unwrap());
    assert_state(&copy.unwrap(), "old");
}

/// A manager or a repair would write to the database, which the backup's checksums then reject.
#[test]
fn backup_is_not_opened_for_writing() {
    let temp = tempfile::tempdir().unwrap();
    fs::create_dir_all(temp.path().join("raft/db")).unwrap();

    // A backup is recognized even if its manifest is lost.
    let error = StateDir::open_existing(temp.path()).unwrap_err();
    assert!(matches!(error, StateDirError::Backup(_)), "{error}");

    fs::write(temp.path().join(BACKUP_FILE), "").unwrap();
    let error = StateDir::open(temp.path()).unwrap_err();
    assert!(matches!(error, StateDirError::Backup(_)), "{error}");
    assert!(!temp.path().join("LOCK").exists());
}

#[test]
fn lack_of_space_is_reported() {
    let temp = tempfile::tempdir().unwrap();
    state_dir::require_free(temp.path(), 1).unwrap();
    let error = state_dir::require_free(temp.path(), 1 << 62).unwrap_err();
    assert!(matches!(error, StateDirError::NoSpace { .. }), "{error}");
}

#[test]
fn staging_refuses_a_file_and_spares_foreign_entries_of_an_interrupted_attempt() {
    let temp = tempfile::tempdir().unwrap();
    let notes = temp.path().join("notes");
    fs::write(&notes, "").unwrap();
    fs::create_dir(temp.path().join(RESTORE_STAGING)).unwrap();

    let error = Staging::check(&notes, RESTORE_STAGING).unwrap_err();
    assert!(matches!(error, StateDirError::Unsuitable { .. }), "{error}");
    let error = Staging::check(temp.path(), RESTORE_STAGING).unwrap_err();
    assert!(matches!(error, StateDirError::NotEmpty { .. }), "{error}");
}

#[test]
fn abandoned_staging_removes_only_what_it_has_created() {
    let temp = tempfile::tempdir().unwrap();
    let [new, empty, idle] = ["new", "empty", "idle"].map(|name| temp.path().join(name));
    fs::create_dir(&empty).unwrap();
    fs::create_dir_all(idle.join("quarantine")).unwrap();

    for (target, entries_left) in [(new, None), (empty, Some(0)), (idle, Some(1))] {
        let staging = Staging::begin(&target, RESTORE_STAGING).unwrap();
        write_state(staging.path(), "partial");
        // A commit that failed halfway has moved this file up.
        fs::write(target.join("state.json"), "").unwrap();
        drop(staging);

        let entries = fs::read_dir(&target).ok().map(Iterator::count);
        assert_eq!(entries, entries_left, "{}", target.display());
    }
}

#[test]
fn unfinished_import_is_not_opened() {
    let temp = tempfile::tempdir().unwrap();
    drop(StateDir::open(temp.path()).unwrap());
    fs::create_dir(temp.path().join(state_dir::IMPORT_STAGING)).unwrap();

    let error = StateDir::open(temp.path()).unwrap_err();
    assert!(matches!(error, StateDirError::Interrupted(_)), "{error}");
}
