//! `swarm-db backup` and `restore` of a stopped node.

use crate::inspect::create_manager_with_unapplied_entry;
use crate::member::{read_files, service_name};
use crate::tools::{UNLOCK_KEY, assert_contains, kek, path_text};
use rustix::fs::{CWD, Mode, mkfifoat};
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;
use swarm_manager::cli::source::Source;
use swarm_manager::storage::backup::Passphrase;
use swarm_manager::storage::dir::state_dir::StateDir;

fn swarm_db(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_swarm-db"))
        .args(args)
        .env_remove("SWARM_UNLOCK_KEY")
        .env_remove("SWARM_BACKUP_PASSPHRASE")
        .output()
        .expect("swarm-db runs")
}

fn swarmctl(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_swarmctl"))
        .args(args)
        .env_remove("SWARM_BACKUP_PASSPHRASE")
        .output()
        .expect("swarmctl runs")
}

/// Runs `swarm-db` with a passphrase in its environment.
fn with_variable(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_swarm-db"))
        .args(args)
        .env("SWARM_BACKUP_PASSPHRASE", "correct horse")
        .output()
        .expect("swarm-db runs")
}

#[track_caller]
fn assert_refused(output: &Output, reason: &str) {
    assert_contains(&output_text(output), reason);
    assert_eq!(output.status.code(), Some(1), "{}", output_text(output));
}

fn output_text(output: &Output) -> String {
    let parts = [&output.stdout, &output.stderr];
    let parts = parts.map(|part| String::from_utf8_lossy(part).into_owned());
    parts.concat()
}

/// Creates a stopped manager with services 2 to 6 and an unapplied entry for service 7. Each
/// service is numbered after the raft log entry that creates it. With a `kek` (unlock key), the
/// manager is locked.
fn create_stopped_manager(dir: &Path, kek: Option<&[u8]>) {
    create_manager_with_unapplied_entry(dir, 6, kek);
}

fn only_backup_in(directory: &Path) -> PathBuf {
    let paths: Vec<PathBuf> = fs::read_dir(directory)
        .expect("list backups")
        .map(|entry| entry.expect("read directory entry").path())
        .collect();
    assert_eq!(paths.len(), 1, "{paths:?}");
    paths[0].clone()
}

#[test]
fn offline_backup_includes_unapplied_entries() {
    let temp = tempfile::tempdir().expect("create temp dir");
    let (dir, backups) = (temp.path().join("state"), temp.path().join("backups"));
    create_stopped_manager(&dir, None);
    let before = read_files(&dir);
    let output = swarm_db(&["backup", path_text(&dir), path_text(&backups)]);
    assert!(output.status.success(), "{}", output_text(&output));
    assert_contains(&output_text(&output), "applied 1 log entries");
    assert!(read_files(&dir) == before, "the directory was modified");

    let backup = only_backup_in(&backups);
    let name = service_name(7);
    let output = swarm_db(&["get", path_text(&backup), "service", &name]);
    assert!(output.status.success(), "{}", output_text(&output));
    let target = temp.path().join("restored");
    let of_parent = swarm_db(&["restore", path_text(&backups), path_text(&target)]);
    assert_contains(&output_text(&of_parent), path_text(&backup));
    let restored = swarm_db(&["restore", path_text(&backup), path_text(&target)]);
    assert!(restored.status.success(), "{}", output_text(&restored));
    let inspection = swarm_db(&["inspect", path_text(&target), "--format", "json"]);
    assert!(inspection.status.success(), "{}", output_text(&inspection));
    let inspection: serde_json::Value = serde_json::from_slice(&inspection.stdout).expect("JSON");
    assert_eq!(inspection["summary"]["database"]["read"]["applied"], 7);
    assert_eq!(inspection["summary"]["log"]["read"]["commit"], 7);
    assert_eq!(inspection["tables"]["service"]["count"], 6);
    let second_restore = swarm_db(&["restore", path_text(&backup), path_text(&target)]);
    assert_contains(&output_text(&second_restore), "is not empty");
}

#[test]
fn backup_into_state_directory_is_rejected() {
    let temp = tempfile::tempdir().expect("create temp dir");
    let dir = temp.path().join("state");
    create_stopped_manager(&dir, None);
    let before = read_files(&dir);
    let inside = dir.join("backups");
    for backups in [path_text(&inside), "backups"] {
        let rejection = Command::new(env!("CARGO_BIN_EXE_swarm-db"))
            .args(["backup", ".", backups])
            .current_dir(&dir)
            .env_remove("SWARM_BACKUP_PASSPHRASE")
            .output()
            .expect("swarm-db runs");
        assert!(!rejection.status.success(), "{backups}");
        let error = output_text(&rejection);
        assert!(error.contains("is inside the state directory"), "{error}");
        assert!(!inside.exists() && read_files(&dir) == before, "{backups}");
    }
}

#[test]
fn locked_backup_requires_unlock_key() {
    let temp = tempfile::tempdir().expect("create temp dir");
    let (dir, backups) = (temp.path().join("state"), temp.path().join("backups"));
    create_stopped_manager(&dir, Some(&kek()));
    let without_key = swarm_db(&["backup", path_text(&dir), path_text(&backups)]);
    assert_contains(&output_text(&without_key), "--unlock-key");
    assert!(!backups.exists());
    let key = ["--unlock-key", UNLOCK_KEY];
    let output = swarm_db(&[&["backup", path_text(&dir), path_text(&backups)][..], &key].concat());
    assert!(output.status.success(), "{}", output_text(&output));
    let backup = only_backup_in(&backups);
    let verified = swarmctl(&["backup", "verify", path_text(&backup)]);
    assert!(verified.status.success(), "{}", output_text(&verified));
    assert_contains(&output_text(&verified), "`swarm-db verify ");

    let target = temp.path().join("restored");
    let restore = ["restore", path_text(&backup), path_text(&target)];
    let rejection = swarm_db(&restore);
    assert_contains(&output_text(&rejection), "--unlock-key");
    assert!(!target.exists());
    let restored = swarm_db(&[&restore[..], &key].concat());
    assert!(restored.status.success(), "{}", output_text(&restored));
    assert_contains(&output_text(&restored), "unlock key that opens the backup");
}

#[test]
fn backup_of_corrupt_database_fails_with_its_path() {
    let temp = tempfile::tempdir().expect("create temp dir");
    let (dir, backups) = (temp.path().join("state"), temp.path().join("backups"));
    create_stopped_manager(&dir, None);
    let current = dir.join("raft/db/1/CURRENT");
    std::fs::remove_file(&current).expect("remove CURRENT");
    let rejection = swarm_db(&["backup", path_text(&dir), path_text(&backups)]);
    assert!(!rejection.status.success());
    assert_contains(&output_text(&rejection), "raft/db/1");
    assert!(!backups.exists() || fs::read_dir(&backups).expect("list backups").count() == 0);
}

#[test]
fn encrypted_backup_is_read_with_its_passphrase() {
    let temp = tempfile::tempdir().expect("create temp dir");
    let [dir, backups, file] = ["state", "backups", "phrase"].map(|name| temp.path().join(name));
    create_stopped_manager(&dir, None);
    fs::write(&file, "correct horse battery").expect("write the file");
    let with_passphrase =
        |args: &[&str]| swarm_db(&[args, &["--passphrase-file", path_text(&file)]].concat());
    with_passphrase(&["backup", path_text(&dir), path_text(&backups)]);
    let backup = only_backup_in(&backups);
    let before = read_files(&backup);
    let path = path_text(&backup);
    let name = service_name(7);
    for (args, status, expected) in [
        (vec!["inspect", path], 0, path),
        (vec!["ls", path, "service"], 0, name.as_str()),
        (vec!["get", path, "service", &name], 0, name.as_str()),
        (vec!["diff", path_text(&dir), path], 3, name.as_str()),
        (vec!["verify", path], 0, "no corruption"),
    ] {
        assert_contains(&output_text(&swarm_db(&args)), "--passphrase-file");
        let output = with_passphrase(&args);
        assert_contains(&output_text(&output), expected);
        assert_eq!(
            output.status.code(),
            Some(status),
            "{}",
            output_text(&output)
        );
    }
    assert!(read_files(&backup) == before, "the backup was modified");
    fs::write(backup.join("raft/db/1/CURRENT"), "").expect("truncate the file");
    assert_eq!(with_passphrase(&["verify", path]).status.code(), Some(2));
}

#[test]
fn copy_of_a_state_directory_is_restored_unless_it_lacks_a_file() {
    let temp = tempfile::tempdir().expect("create temp dir");
    let [dir, target, aside] = ["state", "restored", "aside"].map(|name| temp.path().join(name));
    create_stopped_manager(&dir, None);
    let before = read_files(&dir);
    let restore = ["restore", path_text(&dir), path_text(&target)];
    for name in [
        "raft/log",
        "raft/db/1/CURRENT",
        "certificates/swarm-node.crt",
    ] {
        fs::rename(dir.join(name), &aside).expect("move the file aside");
        assert_contains(&output_text(&swarm_db(&restore)), "cannot restore");
        assert!(!target.exists(), "{name}");
        fs::rename(&aside, dir.join(name)).expect("move the file back");
    }

    // This is all that a `swarmd` in no cluster does to its directory.
    let idle_node = StateDir::open(&target).expect("lock the target");
    assert_contains(&output_text(&swarm_db(&restore)), "is in use");
    drop(idle_node);
    assert_contains(&output_text(&swarm_db(&restore)), "as of entry 7");
    let output = swarm_db(&["get", path_text(&target), "service", &service_name(7)]);
    assert!(output.status.success(), "{}", output_text(&output));
    assert!(read_files(&dir) == before, "the directory was modified");
}

#[test]
fn passphrase_refuses_every_source_that_it_does_not_protect() {
    const OMIT: &str = "if you trust this source, omit --passphrase-file";
    const UNSET: &str = "if you trust this source, run `unset SWARM_BACKUP_PASSPHRASE`";
    let temp = tempfile::tempdir().expect("create temp dir");
    let [dir, swarm, target, file] =
        ["state", "swarm", "restored", "phrase"].map(|name| temp.path().join(name));
    create_stopped_manager(&dir, None);
    fs::write(&file, "correct horse").expect("write the file");
    let flag = format!("--passphrase-file={}", file.display());
    let mirrors = swarm.join("swarmd-backup");
    swarm_db(&["backup", path_text(&dir), path_text(&mirrors)]);
    let backup = only_backup_in(&mirrors);

    for source in [&backup, &dir, &swarm].map(|path| path_text(path)) {
        assert_refused(
            &swarm_db(&["restore", source, path_text(&target), &flag]),
            OMIT,
        );
        assert_refused(
            &with_variable(&["restore", source, path_text(&target)]),
            UNSET,
        );
        assert_refused(&swarm_db(&["verify", source, &flag]), OMIT);
        assert_refused(&swarmctl(&["backup", "verify", source, &flag]), OMIT);
        assert!(!target.exists());
    }

    // The variable does not keep an operator from checking this host's own state.
    for command in ["verify", "salvage"] {
        assert_refused(&with_variable(&[command, path_text(&backup)]), UNSET);
        let output = output_text(&with_variable(&[command, path_text(&dir)]));
        assert_contains(&output, "warning: ignoring $SWARM_BACKUP_PASSPHRASE");
        assert!(!output.contains(UNSET), "{output}");
    }

    // A forged backup does not pass for a damaged, encrypted one.
    fs::remove_file(backup.join("BACKUP")).expect("remove the manifest");
    assert_refused(&with_variable(&["salvage", path_text(&backup)]), UNSET);
}

/// A killed process leaves this copy behind.
#[test]
fn temporary_copy_of_an_encrypted_backup_has_no_key() {
    let temp = tempfile::tempdir().expect("create temp dir");
    let [dir, backups] = ["state", "backups"].map(|name| temp.path().join(name));
    create_stopped_manager(&dir, None);
    with_variable(&["backup", path_text(&dir), path_text(&backups)]);

    let passphrase = Passphrase::new(b"correct horse").expect("a valid passphrase");
    let source =
        Source::open(&only_backup_in(&backups), &[], Some(&passphrase)).expect("open the backup");

    let files = read_files(source.inspection.dir().path());
    assert!(!files.is_empty());
    for (file, content) in files {
        let text = String::from_utf8_lossy(&content);
        assert!(
            !text.contains("PRIVATE KEY") && !text.contains("needle"),
            "{file:?}"
        );
    }
}

#[test]
fn salvage_follows_no_symbolic_link() {
    let temp = tempfile::tempdir().expect("create temp dir");
    let [dir, backups, outside] =
        ["state", "backups", "outside"].map(|name| temp.path().join(name));
    create_stopped_manager(&dir, None);
    swarm_db(&["backup", path_text(&dir), path_text(&backups)]);
    let backup = only_backup_in(&backups);
    fs::create_dir(dir.join("quarantine")).expect("create the directory");

    for (archive, name) in [
        (&dir, "LOCK"),
        (&dir, "certificates"),
        (&dir, "quarantine"),
        (&dir, "raft/log"),
        (&backup, "certificates/swarm-root-ca.crt"),
        (&backup, "raft/db/1"),
    ] {
        let link = archive.join(name);
        fs::rename(&link, &outside).expect("move the file out");
        std::os::unix::fs::symlink(&outside, &link).expect("create the link");
        let before = read_files(temp.path());

        let output = swarm_db(&["salvage", path_text(archive)]);
        assert_refused(&output, &format!("{name} is a symbolic link"));
        assert!(read_files(temp.path()) == before, "{name}");

        fs::remove_file(&link).expect("remove the link");
        fs::rename(&outside, &link).expect("move the file back");
    }
}

mod integration {
    use super::*;

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn slow_restore_prints_progress_without_a_terminal() {
        let temp = tempfile::tempdir().expect("create temp dir");
        let [dir, backups, moved_file, target] =
            ["state", "backups", "aside", "restored"].map(|name| temp.path().join(name));
        create_stopped_manager(&dir, None);
        let output = swarm_db(&["backup", path_text(&dir), path_text(&backups)]);
        assert!(output.status.success(), "{}", output_text(&output));
        let backup = only_backup_in(&backups);

        // Replace one file with a FIFO, so that the first read of it takes 5 s. That is the interval
        // between progress lines.
        let slow_file = backup.join("raft/db/ACTIVE");
        let content = fs::read(&slow_file).expect("read the file");
        fs::rename(&slow_file, &moved_file).expect("move the file aside");
        mkfifoat(CWD, &slow_file, Mode::RWXU).expect("create a FIFO");
        std::thread::spawn(move || {
            // Blocks until the restore opens the other end.
            let mut fifo = File::create(&slow_file).expect("open the FIFO");
            fs::rename(&moved_file, &slow_file).expect("move the file back");
            std::thread::sleep(Duration::from_secs(5));
            fifo.write_all(&content).expect("write to the FIFO");
        });

        let restored = swarm_db(&["restore", path_text(&backup), path_text(&target)]);
        let text = output_text(&restored);
        assert!(restored.status.success(), "{text}");
        let is_progress = |line: &str| line.starts_with("writing: ") && line.contains("B of ");
        assert!(text.lines().any(is_progress), "{text}");
    }
}
