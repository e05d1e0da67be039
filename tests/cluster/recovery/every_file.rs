//! Every file of a state directory, a backup and an encrypted backup is deleted, truncated and
//! given a bad bit in turn. The verdict of `swarm-db` must agree with the real start or restore, no
//! other copy may be harmed, and the printed remedy must work.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::harness::members::read_files;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, output_text, stdout, wait_for};
use crate::recovery::mistakes::{FORCE, back_up, create_large_config, set_flags, wait_config};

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

fn swarm_db(subcommand: &str, paths: &[&Path]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_swarm-db"))
        .arg(subcommand)
        .args(paths)
        .env("SWARM_BACKUP_PASSPHRASE", PASSPHRASE)
        .output()
        .unwrap()
}

/// Salvages a backup, restores the result to `target`, and returns the report of the salvage.
fn salvage_and_restore(backup: &Path, target: &Path) -> Result<String, String> {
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

    let sealed = stdout(swarm_db(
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

fn check_each_file_of_backup(backup: &Path, others: &[&Path], damages: &[Damage]) {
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
            match salvage_and_restore(backup, &target) {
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
    check_each_file_of_backup(&backup, &[&node.state_dir(), &sealed], &Damage::ALL);
}

/// Each command derives the key anew, which is slow, so each kind of damage has its own test.
fn check_encrypted_backup(damage: Damage) {
    let (node, backup, sealed) = create_copies();
    check_each_file_of_backup(&sealed, &[&node.state_dir(), &backup], &[damage]);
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
    let sealed = stdout(swarm_db(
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

    let report = salvage_and_restore(backup, &node.state_dir()).unwrap();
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
