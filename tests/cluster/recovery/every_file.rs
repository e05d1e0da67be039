//! Every file of a state directory, a backup and an encrypted backup is deleted, truncated and
//! given a bad bit in turn. The verdict of `swarm-db` must agree with the real start or restore, no
//! other copy may be harmed, and the printed remedy must work. So is every file of a running
//! manager, whose next backup must be complete or fail.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::harness::members::read_files;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, failure_stderr, output_text, stdout, wait_for};
use crate::recovery::mistakes::{
    FORCE, back_up, create_large_config, set_flags, swarm_db, wait_config,
};
use swarm_manager::identity::ParsedKeyFile;

const PASSPHRASE: &str = "correct horse";
/// The configs that every copy holds. The restart puts them into different table files.
const CONFIGS: [&str; 2] = ["before-restart", "after-restart"];
/// The remedy if a copy has lost a key.
const USE_ANOTHER_COPY: &str = "restore an intact backup";

type Files = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Damage {
    Flip,
    Truncate,
    Delete,
    /// Zeros in place of the second half.
    Wipe,
}

impl Damage {
    const ALL: [Damage; 3] = [Damage::Flip, Damage::Truncate, Damage::Delete];

    /// Damages a file in place, so that a hard link to the file would be damaged too.
    fn apply(self, file: &Path) {
        let mut content = fs::read(file).unwrap();
        // The raft log ends in preallocated zeros.
        let middle = content.iter().rposition(|byte| *byte != 0).unwrap_or(0) / 2;
        match self {
            Damage::Flip => content[middle] ^= 1,
            Damage::Truncate => content.truncate(middle),
            Damage::Wipe => content[middle..].fill(0),
            Damage::Delete => return fs::remove_file(file).unwrap(),
        }
        fs::write(file, content).unwrap();
    }
}

/// Calls `check` with each file of `dir` damaged in each way. Asserts that `others` do not change.
fn for_each_damage(
    dir: &Path,
    others: &[&Path],
    damages: &[Damage],
    mut check: impl FnMut(&Path, Damage),
) {
    let read_others = || -> Vec<Files> { others.iter().map(|other| read_files(other)).collect() };
    let others_before = read_others();
    let intact = read_files(dir);

    // A start replaces files, so look for shared ones while all are still the originals.
    for file in intact.keys() {
        fs::write(file, "overwritten").unwrap();
    }
    assert!(read_others() == others_before, "another copy shares a file");

    for (file, content) in &intact {
        for &damage in damages {
            if content.is_empty() && damage != Damage::Delete {
                continue;
            }
            println!("{damage:?} {}", file.display());
            replace_files(dir, &intact);
            damage.apply(file);
            check(file, damage);
        }
    }
    assert!(read_others() == others_before, "another copy has changed");
}

fn replace_files(dir: &Path, files: &Files) {
    fs::remove_dir_all(dir).unwrap();
    for (file, content) in files {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, content).unwrap();
    }
}

/// [`swarm_db`] or [`with_passphrase`].
type SwarmDb = fn(&str, &[&Path]) -> Output;

fn with_passphrase(subcommand: &str, paths: &[&Path]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_swarm-db"))
        .arg(subcommand)
        .args(paths)
        .env("SWARM_BACKUP_PASSPHRASE", PASSPHRASE)
        .output()
        .unwrap()
}

/// Is [`with_passphrase`], but a salvage runs the command that it advises, which asks for the passphrase.
fn typing_passphrase(subcommand: &str, paths: &[&Path]) -> Output {
    if subcommand != "salvage" {
        return with_passphrase(subcommand, paths);
    }
    let refusal = failure_stderr(&swarm_db(subcommand, paths));
    let advised = refusal.split('`').nth(1).unwrap();

    let programs = Path::new(env!("CARGO_BIN_EXE_swarm-db")).parent().unwrap();
    let script = format!("PATH=$0:$PATH; exec <<<'{PASSPHRASE}'; {advised}");
    let mut shell = Command::new("bash");
    shell.args(["-c", &script]).arg(programs).output().unwrap()
}

/// Salvages a backup, restores the result to `target`, and returns the report of the salvage.
fn salvage_and_restore(swarm_db: SwarmDb, backup: &Path, target: &Path) -> Result<String, String> {
    let report = stdout(swarm_db("salvage", &[backup]))?;
    let (_, rest) = report.split_once("are now the backup ").unwrap();
    let salvaged = Path::new(rest.lines().next().unwrap());

    let restored = swarm_db("restore", &[salvaged, target]);
    fs::remove_dir_all(salvaged.parent().unwrap()).unwrap();
    stdout(restored).unwrap();
    Ok(report)
}

fn create_config(node: &Swarmd, name: &str) {
    node.ctl(&["config", "create", name, "/proc/version"]);
}

/// Returns a stopped manager, its backup and its encrypted backup.
fn create_copies() -> (Swarmd, PathBuf, PathBuf) {
    let mut node = Swarmd::start(&[]);
    create_config(&node, CONFIGS[0]);
    node.stop();
    node.start_and_wait_ready();
    create_config(&node, CONFIGS[1]);
    let backup = back_up(&node);
    create_config(&node, "after-the-backup");
    node.stop();

    let sealed = stdout(with_passphrase(
        "backup",
        &[&node.state_dir(), &node.dir.path().join("sealed")],
    ))
    .unwrap();
    // The ballast only reserves space, and would be slow to copy in full.
    fs::write(node.state_dir().join("raft/BALLAST"), "ballast").unwrap();
    (node, backup, sealed.trim_end().into())
}

/// Asserts that `dir` is usable, and has every config that the salvage `report` does not name.
fn assert_usable(dir: &Path, report: &str) {
    let inspection = stdout(swarm_db("inspect", &[dir])).unwrap();
    for name in CONFIGS {
        assert!(
            inspection.contains(name) || report.contains(name),
            "{report}\n{inspection}"
        );
    }
}

/// Follows the remedy that `inspect` has printed for a sole manager with a damaged `file`.
fn follow_remedy(verdict: &str, dir: &Path, file: &Path) -> Result<String, String> {
    for subcommand in ["salvage", "renew-certs"] {
        if verdict.contains(&format!("`swarm-db {subcommand} {}`", dir.display())) {
            return stdout(swarm_db(subcommand, &[dir]));
        }
    }
    if verdict.contains("it can be deleted") {
        fs::remove_file(file).unwrap();
        return Ok(String::new());
    }
    Err(verdict.to_owned())
}

#[test]
fn inspect_agrees_with_a_start() {
    let (mut node, backup, sealed) = create_copies();
    let dir = node.state_dir();

    for_each_damage(&dir, &[&backup, &sealed], &Damage::ALL, |file, damage| {
        let damaged = read_files(&dir);
        let verdict = swarm_db("inspect", &[&dir]);
        assert!(read_files(&dir) == damaged, "inspect has changed a file");

        if verdict.status.success() {
            node.start_and_wait_ready();
            create_config(&node, "new");
            let configs = node.ctl(&["config", "ls"]);
            assert!(
                CONFIGS.iter().all(|name| configs.contains(name)),
                "{configs}"
            );
            node.kill();
            return;
        }

        let verdict = output_text(&verdict);
        // A compaction does not read a table's filter, so it can remove a bad bit there unnoticed.
        let is_compacted_away =
            || damage == Damage::Flip && file.extension() == Some("sst".as_ref()) && !file.exists();
        node.spawn();
        wait_for("the manager exits or reports corruption", TIMEOUT, || {
            let is_running = node.is_running();
            let log = node.read_log().join("\n");
            if is_running && !log.contains("database is corrupt") && !is_compacted_away() {
                return Err(format!("{verdict}\n{log}"));
            }
            Ok(())
        });
        node.kill();

        if is_compacted_away() {
            return assert_usable(&dir, "");
        }
        match follow_remedy(&verdict, &dir, file) {
            // The log and the database make up for each other, so no config may be lost.
            Ok(_) => assert_usable(&dir, ""),
            Err(error) => {
                assert!(file.ends_with("swarm-node.key"), "{error}");
                assert_contains(&error, USE_ANOTHER_COPY);
            }
        }
    });
}

fn check_each_file_of_backup(
    swarm_db: SwarmDb,
    backup: &Path,
    others: &[&Path],
    damages: &[Damage],
) {
    let mut lost_with_a_table = Vec::new();
    for_each_damage(backup, others, damages, |file, damage| {
        let temp = tempfile::tempdir().unwrap();
        let target = temp.path().join("state");
        let damaged = read_files(backup);

        let verdict = swarm_db("verify", &[backup]);
        let restore = swarm_db("restore", &[backup, &target]);
        let texts = [output_text(&verdict), output_text(&restore)];
        assert_eq!(verdict.status.code(), restore.status.code(), "{texts:?}");

        if restore.status.success() {
            assert_usable(&target, "");
        } else {
            for text in texts {
                assert_contains(&text, &format!("swarm-db salvage {}`", backup.display()));
            }
            match salvage_and_restore(swarm_db, backup, &target) {
                Ok(report) => assert_usable(&target, &report),
                Err(error) => {
                    // Only the files with the salt, the data key and the root CA are indispensable.
                    assert_contains(&error, USE_ANOTHER_COPY);
                    assert!(!target.exists());
                    if file.extension() == Some("sst".as_ref()) {
                        lost_with_a_table.push(file.to_owned());
                    } else {
                        let is_salt_lost = file.ends_with("BACKUP") && damage == Damage::Delete;
                        assert!(is_salt_lost || file.ends_with("swarm-node.key"), "{error}");
                    }
                }
            }
        }
        assert!(read_files(backup) == damaged, "the backup has changed");
    });

    lost_with_a_table.dedup();
    assert!(lost_with_a_table.len() <= 1, "{lost_with_a_table:?}");
}

#[test]
fn verify_agrees_with_the_restore_of_a_backup() {
    let (node, backup, sealed) = create_copies();
    check_each_file_of_backup(
        swarm_db,
        &backup,
        &[&node.state_dir(), &sealed],
        &Damage::ALL,
    );
}

/// Each command derives the key anew, which is slow, so each kind of damage has its own test.
fn check_encrypted_backup(damage: Damage) {
    let (node, backup, sealed) = create_copies();
    check_each_file_of_backup(
        with_passphrase,
        &sealed,
        &[&node.state_dir(), &backup],
        &[damage],
    );
}

#[test]
fn verify_agrees_with_the_restore_of_an_encrypted_backup_with_a_bad_bit() {
    check_encrypted_backup(Damage::Flip);
}

#[test]
fn verify_agrees_with_the_restore_of_an_encrypted_backup_with_a_truncated_file() {
    check_encrypted_backup(Damage::Truncate);
}

#[test]
fn verify_agrees_with_the_restore_of_an_encrypted_backup_with_a_deleted_file() {
    check_encrypted_backup(Damage::Delete);
}

#[test]
fn bad_bit_in_an_encrypted_backup_costs_only_the_object_that_it_hits() {
    let mut node = Swarmd::start(&[]);
    create_config(&node, "small");
    create_large_config(&node, "large");
    node.stop();
    let sealed = stdout(with_passphrase(
        "backup",
        &[&node.state_dir(), &node.dir.path().join("sealed")],
    ))
    .unwrap();
    let backup = Path::new(sealed.trim_end());
    fs::remove_dir_all(node.state_dir()).unwrap();

    // The large config fills most of the largest file.
    let (table, _) = read_files(backup)
        .into_iter()
        .max_by_key(|(_, content)| content.len())
        .unwrap();
    Damage::Flip.apply(&table);
    fs::remove_file(backup.join("certificates/swarm-node.crt")).unwrap();

    let report = salvage_and_restore(typing_passphrase, backup, &node.state_dir()).unwrap();
    assert_contains(&report, &format!("{} is damaged", table.display()));
    assert_contains(&report, "Lost: 1 of 2 config objects");
    assert_contains(&report, ": large\n");
    // The new backup has the time of the damaged one, to the second, and is encrypted too.
    let name = backup.file_name().unwrap().to_str().unwrap();
    let (name_without_millis, _) = name.rsplit_once('-').unwrap();
    assert_contains(&report, &format!("{name_without_millis}-000\n"));
    assert!(node.state_dir().join("safety/seal-backups").exists());
    set_flags(&mut node, &[FORCE]);
    node.start_and_wait_ready();
    wait_config(&node, "small");
    create_config(&node, "large");
}

/// A part of the path of each kind of file that a running manager has.
const LIVE_FILES: [&str; 22] = [
    "state/LOCK",
    "node.json",
    "state.json",
    "swarm-node.crt",
    "swarm-node.key",
    "swarm-root-ca.crt",
    "safety/",
    "raft/FORMAT",
    "raft/MARK",
    "raft/BALLAST",
    "raft/log/",
    "db/ACTIVE",
    "1/CURRENT",
    "1/IDENTITY",
    "1/LOCK",
    "1/LOG",
    "1/MANIFEST-",
    "1/OPENED",
    "1/OPTIONS-",
    "1/SALT",
    ".log",
    ".sst",
];
/// The files that a backup takes from the manager's memory.
const CACHED_FILES: [&str; 5] = [
    "node.json",
    "state.json",
    "swarm-node.crt",
    "swarm-root-ca.crt",
    "raft/FORMAT",
];

/// Lists the files below `dir` with their sizes, except those that are removed meanwhile.
fn list_live_files(dir: &Path) -> Vec<(u64, PathBuf)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_file() => files.push((metadata.len(), entry.path())),
            _ => files.extend(list_live_files(&entry.path())),
        }
    }
    files
}

/// Damages the largest file of one of [`LIVE_FILES`], and returns its path and former content.
fn damage_live_file(node: &Swarmd, kind: &str, damage: Damage) -> (PathBuf, Vec<u8>) {
    // The ballast only reserves space, and would be slow to read in full.
    fs::write(node.state_dir().join("raft/BALLAST"), "ballast").unwrap();
    let files = list_live_files(&node.state_dir());
    let is_of = |file: &Path, kind: &str| {
        let relative = file.strip_prefix(node.dir.path()).unwrap();
        relative.to_str().unwrap().contains(kind)
    };
    for (_, file) in &files {
        assert!(
            LIVE_FILES.iter().any(|kind| is_of(file, kind)),
            "{file:?} is not tested"
        );
    }

    let (_, file) = files
        .into_iter()
        .filter(|(_, file)| is_of(file, kind))
        .max()
        .expect(kind);
    let content = fs::read(&file).unwrap();
    if !content.is_empty() || damage == Damage::Delete {
        damage.apply(&file);
    }
    (file, content)
}

fn wait_until_doctor_names(node: &Swarmd, file: &Path) {
    wait_for("doctor names the file", TIMEOUT, || {
        let report = output_text(&node.ctl_output(&["doctor"]));
        report.find(file.to_str().unwrap()).ok_or(report)
    });
}

/// Asserts that `backup` verifies, and restores every config of [`check_live_file`].
fn assert_complete(node: &Swarmd, backup: &Path) {
    node.ctl(&["backup", "verify", backup.to_str().unwrap()]);
    let target = node.dir.path().join("restored");
    stdout(swarm_db("restore", &[backup, &target])).unwrap();

    let inspection = stdout(swarm_db("inspect", &[&target])).unwrap();
    for name in ["backed-up", "before-damage", "after-damage"] {
        assert_contains(&inspection, name);
    }
}

fn check_live_file(kind: &str, damage: Damage) {
    // Make an intact backup, and write both before and after the damage.
    let mut node = Swarmd::prepare(&[]);
    let dir = node.state_dir();
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join("node.json"), r#"{"own_addrs": ["192.0.2.1"]}"#).unwrap();
    node.start_and_wait_ready();
    // A new database does not have this file yet.
    if kind == "1/OPENED" {
        node.stop();
        node.start_and_wait_ready();
    }
    create_config(&node, "backed-up");
    let intact = back_up(&node);
    let intact_files = read_files(&intact);
    create_config(&node, "before-damage");
    let (file, content) = damage_live_file(&node, kind, damage);
    create_config(&node, "after-damage");

    let directory = intact.parent().unwrap().to_str().unwrap();
    let result = stdout(node.ctl_output(&["backup", "create", "--dir", directory]));
    println!("{damage:?} {kind}: {result:?}");
    assert!(
        read_files(&intact) == intact_files,
        "the intact backup has changed"
    );

    let error = match result {
        Ok(backup) => {
            assert_complete(&node, Path::new(backup.trim_end()));
            if CACHED_FILES.contains(&kind) {
                wait_until_doctor_names(&node, &file);
                assert_eq!(fs::read(&file).unwrap(), content);
            }
            return;
        }
        Err(error) => error,
    };

    // Only the key and the database may stop a backup, and their remedies must lose no write.
    if kind == "swarm-node.key" {
        wait_until_doctor_names(&node, &file);
        assert_contains(&error, "another manager");
        let token = node.token("manager");
        let other = Swarmd::start(&["--join-addr", &node.remote(), "--join-token", &token]);
        wait_config(&other, "after-damage");
        return assert_complete(&other, &back_up(&other));
    }

    assert!(["1/MANIFEST-", ".sst"].contains(&kind), "{error}");
    wait_until_doctor_names(&node, &file);
    assert_contains(&error, &format!("`swarm-db verify {}`", dir.display()));
    node.stop();
    let verdict = output_text(&swarm_db("verify", &[&dir]));
    // RocksDB writes a missing manifest again when it closes.
    if !verdict.contains("no corruption found") && !verdict.contains("start the manager as usual") {
        follow_remedy(&verdict, &dir, &file).unwrap();
        set_flags(&mut node, &[FORCE]);
    }
    node.start_and_wait_ready();
    assert_complete(&node, &back_up(&node));
}

fn check_live_files(damage: Damage) {
    for kind in LIVE_FILES {
        check_live_file(kind, damage);
    }
}

#[test]
fn backup_is_complete_or_fails_after_a_live_file_gets_a_bad_bit() {
    check_live_files(Damage::Flip);
}

#[test]
fn backup_is_complete_or_fails_after_a_live_file_is_truncated() {
    check_live_files(Damage::Truncate);
}

#[test]
fn backup_is_complete_or_fails_after_a_live_file_is_deleted() {
    check_live_files(Damage::Delete);
}

#[test]
fn backup_is_complete_or_fails_after_a_live_file_is_wiped() {
    check_live_files(Damage::Wipe);
}

/// Such a file matches the manifest. Managers before version 0.8 made such backups too.
#[test]
fn file_that_was_damaged_before_its_backup_is_found_and_salvaged() {
    let (node, ..) = create_copies();
    let dir = node.state_dir();
    fs::write(dir.join("node.json"), "{    }").unwrap();
    let intact = read_files(&dir);

    for name in [
        "node.json",
        "state.json",
        "certificates/swarm-node.crt",
        "certificates/swarm-root-ca.crt",
    ] {
        let temp = tempfile::tempdir().unwrap();
        let target = temp.path().join("state");
        replace_files(&dir, &intact);
        Damage::Truncate.apply(&dir.join(name));

        let written = swarm_db("backup", &[&dir, temp.path()]);
        let path = String::from_utf8(written.stdout.clone()).unwrap();
        let backup = Path::new(path.trim_end());
        for refusal in [
            written,
            node.ctl_output(&["backup", "verify", path.trim_end()]),
            swarm_db("verify", &[backup]),
            swarm_db("restore", &[backup, &target]),
        ] {
            let text = output_text(&refusal);
            assert!(!refusal.status.success(), "{text}");
            assert_contains(&text, name);
            assert_contains(&text, &format!("swarm-db salvage {}`", backup.display()));
        }

        let report = salvage_and_restore(swarm_db, backup, &target).unwrap();
        assert_contains(&report, &format!("{name} is damaged"));
        assert_eq!(report.contains("Lost:"), name == "node.json", "{report}");
        assert_usable(&target, "");
    }
}

#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn killed_salvage_of_an_encrypted_backup_leaves_no_usable_key() {
    let (_node, _, sealed) = create_copies();
    let temp = tempfile::tempdir().unwrap();

    let killed = Command::new(env!("CARGO_BIN_EXE_swarm-db"))
        .arg("salvage")
        .arg(&sealed)
        .env("SWARM_BACKUP_PASSPHRASE", PASSPHRASE)
        .env("TMPDIR", temp.path())
        .env("SWARM_TEST_KILL_AT", "backup::before_rename:1")
        .output()
        .unwrap();
    assert_eq!(killed.status.code(), None, "{}", output_text(&killed));

    let left = read_files(temp.path());
    let keys = left
        .iter()
        .filter(|(file, _)| file.ends_with("swarm-node.key"));
    let locked: Vec<bool> = keys
        .filter_map(|(_, content)| Some(ParsedKeyFile::parse(content)?.is_locked()))
        .collect();
    assert_eq!(locked, [true]);
}
