//! Online backup and restore.

use crate::harness::members::config_spec;
use crate::harness::mounts::SmallDisk;
use crate::harness::swarmd::{Swarmd, swarmctl};
use crate::harness::{TIMEOUT, assert_contains, output_text, scaled, wait_for};
use crate::harness::{members, short_or_full};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::*;
use tonic::transport::Channel;

/// Concurrent writers during a backup.
const WRITERS: usize = 16;
/// The pause with which all writers together make about 100 writes per second.
const WRITER_PAUSE: Duration = Duration::from_millis(10 * WRITERS as u64);

type SharedNames = Arc<Mutex<BTreeSet<String>>>;

async fn try_create_config(
    client: &mut ControlClient<Channel>,
    name: &str,
) -> Result<(), tonic::Status> {
    let request = CreateConfigRequest {
        spec: Some(config_spec(
            name,
            (0..200).map(|_| rand::random()).collect(),
        )),
    };
    client.create_config(request).await.map(drop)
}

async fn config_names(node: &Swarmd) -> BTreeSet<String> {
    let mut client = node.control().await;
    let configs = client.list_configs(ListConfigsRequest::default()).await;
    let configs = configs.expect("list the configs").into_inner().configs;
    configs
        .into_iter()
        .filter_map(|config| Some(config.spec?.annotations?.name))
        .collect()
}

/// A write load that records attempted and acknowledged writes until stopped or disconnected.
struct Load {
    attempted: SharedNames,
    acknowledged: SharedNames,
    writers: Vec<tokio::task::JoinHandle<()>>,
}

impl Load {
    /// Starts writers that each wait for [`WRITER_PAUSE`] between two writes.
    async fn start(node: &Swarmd) -> Load {
        let (attempted, acknowledged) = (SharedNames::default(), SharedNames::default());
        let client = node.control().await;
        let writers = (0..WRITERS).map(|writer| {
            let (attempted, acknowledged) = (attempted.clone(), acknowledged.clone());
            let mut client = client.clone();
            tokio::spawn(async move {
                for number in 0.. {
                    let name = format!("c-{writer}-{number}");
                    attempted.lock().unwrap().insert(name.clone());
                    if try_create_config(&mut client, &name).await.is_err() {
                        return;
                    }
                    acknowledged.lock().unwrap().insert(name);
                    tokio::time::sleep(WRITER_PAUSE).await;
                }
            })
        });
        Load {
            writers: writers.collect(),
            attempted,
            acknowledged,
        }
    }

    fn acknowledged(&self) -> BTreeSet<String> {
        self.acknowledged.lock().unwrap().clone()
    }

    /// Waits until `count` more writes are acknowledged.
    async fn wait_for_writes(&self, count: usize) {
        let target = self.acknowledged().len() + count;
        while self.acknowledged.lock().unwrap().len() < target {
            assert!(self.writers.iter().any(|writer| !writer.is_finished()));
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    /// Stops the writers and returns the names of all attempted writes, acknowledged or not.
    async fn stop(self) -> BTreeSet<String> {
        for writer in &self.writers {
            writer.abort();
        }
        for writer in self.writers {
            let _ = writer.await;
        }
        self.attempted.lock().unwrap().clone()
    }
}

fn swarm_db(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_swarm-db"))
        .args(args)
        .output()
        .expect("swarm-db runs")
}

fn path_text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

/// Restores a backup into the state directory of a node that has never started.
fn restore(backup: &str, node: &Swarmd, flags: &[&str]) {
    let dir = node.state_dir();
    let args = [&["restore", backup, path_text(&dir)], flags].concat();
    let output = swarm_db(&args);
    assert!(output.status.success(), "{}", output_text(&output));
    assert_contains(&output_text(&output), "--force-new-cluster");
}

fn create_backup(node: &Swarmd, dir: &Path) -> serde_json::Value {
    node.ctl_json(&["backup", "create", "--dir", path_text(dir)])
}

/// Runs `work` on the blocking pool.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work)
        .await
        .expect("join the blocking task")
}

/// A backup that is taken during writes has all that was acknowledged before it. Its restored copy
/// forms a raft group of its own, and does not disturb the original cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_under_load_restores_as_separate_cluster() {
    let node = Swarmd::start(&[]);
    let backups = node.dir.path().join("backups");

    // Take a backup while clients keep creating configs. `load` records the names of the configs
    // that were attempted, and of those that were acknowledged.
    let load = Load::start(&node).await;
    load.wait_for_writes(200).await;
    let acknowledged_before_backup = load.acknowledged();
    let (socket, dir) = (node.socket(), path_text(&backups).to_owned());
    let create = move || {
        let args = ["--format", "json", "backup", "create", "--dir", &dir];
        swarmctl(&socket, &args)
    };
    let output = blocking(create).await;
    assert!(output.status.success(), "{}", output_text(&output));
    let info: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");

    // Let the writes go on for a while after the backup, and note the original's status.
    load.wait_for_writes(50).await;
    let attempted = load.stop().await;
    let backup = info["path"].as_str().expect("path is a string").to_owned();
    let status_before = node.ctl_json(&["cluster", "status"]);

    // Restore into a new node while the original cluster is still running. Restored data cannot
    // resume as a member of the old raft group, so a start without `--force-new-cluster` is
    // refused.
    let mut restored = Swarmd::prepare(&[]);
    restore(&backup, &restored, &[]);
    let output = restored.command().output().expect("swarmd runs");
    assert!(!output.status.success());
    let error = output_text(&output);
    assert!(
        error.contains("--force-new-cluster") && error.contains("restored"),
        "{error}"
    );

    // A forced start has every write from before the backup, and nothing that was never sent. The
    // backup's own count of configs agrees.
    let unforced_flags = restored.flags.clone();
    restored.flags.push("--force-new-cluster".into());
    restored.start_and_wait_ready();
    let restored_names = config_names(&restored).await;
    assert!(
        acknowledged_before_backup.is_subset(&restored_names),
        "an acknowledged write is missing"
    );
    assert!(restored_names.is_subset(&attempted));
    assert_eq!(info["objectCounts"]["config"], restored_names.len());

    // The restored manager keeps the node ID and the cluster ID. But it is the only member of a new
    // raft group, with its own address and a new raft ID.
    let restored_status = restored.ctl_json(&["cluster", "status"]);
    let members = restored_status["members"].as_array().expect("members");
    assert_eq!(members.len(), 1);
    assert_eq!(members[0]["addr"], restored.remote());
    assert_eq!(members[0]["nodeId"], status_before["nodeId"]);
    assert_eq!(restored_status["clusterId"], status_before["clusterId"]);
    assert_ne!(members[0]["raftId"], status_before["members"][0]["raftId"]);

    // The restored cluster accepts writes.
    let mut client = restored.control().await;
    try_create_config(&mut client, "afterwards")
        .await
        .expect("create a config");

    // A restart, with or without `--force-new-cluster`, keeps that write and the raft ID: the
    // recovery is not repeated.
    for flags in [restored.flags.clone(), unforced_flags] {
        restored.kill();
        restored.flags = flags;
        restored.start_and_wait_ready();
        assert!(config_names(&restored).await.contains("afterwards"));
        let status_after_restart = restored.ctl_json(&["cluster", "status"]);
        assert_eq!(
            status_after_restart["members"][0]["raftId"],
            members[0]["raftId"]
        );
    }

    // The original cluster still accepts writes, and has the same member and term as before.
    let mut original_client = node.control().await;
    try_create_config(&mut original_client, "here")
        .await
        .expect("create a config");
    let original_status = node.ctl_json(&["cluster", "status"]);
    let original_members = original_status["members"].as_array().expect("members");
    assert_eq!(original_members.len(), 1);
    for field in ["raftId", "addr"] {
        assert_eq!(
            original_members[0][field],
            status_before["members"][0][field]
        );
    }
    assert_eq!(original_status["term"], status_before["term"]);

    // The restored store passes an offline check.
    restored.stop();
    let check = swarm_db(&["verify", "--index", path_text(&restored.state_dir())]);
    assert!(check.status.success(), "{}", output_text(&check));
}

/// Asserts that every backup that was reported as created exists, that complete backups pass
/// verification, and that partial ones fail it.
fn verify_all(node: &Swarmd, backups: &Path, reported_backups: &BTreeSet<PathBuf>) {
    let listing = node.ctl_json(&["backup", "ls", "--dir", path_text(backups)]);
    let mut complete = BTreeSet::new();
    for info in listing["backups"].as_array().into_iter().flatten() {
        let path = info["path"].as_str().expect("path is a string");
        let verification = node.ctl_output(&["backup", "verify", path]);
        let is_complete = info["state"] == "complete";
        assert_eq!(
            verification.status.success(),
            is_complete,
            "{path}: {}",
            output_text(&verification)
        );
        if is_complete {
            complete.insert(PathBuf::from(path));
        }
    }
    assert!(
        complete.is_superset(reported_backups),
        "{complete:?} {reported_backups:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_backup_disk_is_reported_and_harmless() {
    let node = Swarmd::start(&[]);
    let mut client = node.control().await;
    for number in 0..300 {
        try_create_config(&mut client, &format!("c{number}"))
            .await
            .expect("create a config");
    }
    let small = node.dir.path().join("small");
    let Some(_small) = SmallDisk::mount(&small, "128k") else {
        return;
    };
    let output = node.ctl_output(&["backup", "create", "--dir", path_text(&small)]);
    assert!(!output.status.success());
    assert_contains(&output_text(&output), "not enough space for a backup");
    assert_eq!(
        std::fs::read_dir(&small)
            .expect("list the directory")
            .count(),
        0
    );
    // A backup to another file system succeeds if there is space.
    let large = node.dir.path().join("roomy");
    let _large = SmallDisk::mount(&large, "64m").expect("mount the disk");
    let info = create_backup(&node, &large);
    let verification = node.ctl_output(&[
        "backup",
        "verify",
        info["path"].as_str().expect("path is a string"),
    ]);
    assert!(
        verification.status.success(),
        "{}",
        output_text(&verification)
    );
    try_create_config(&mut client, "afterwards")
        .await
        .expect("create a config");
    let status = node.ctl_json(&["cluster", "status"]);
    assert_eq!(status["isLeader"], true);
}

/// With `--backup-dir`, a manager makes backups on a schedule that continues across restarts. It
/// deletes only its own old backups, and reports a backup that fails. Its passphrase also encrypts
/// manual backups, and is needed to restore them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedule_creates_encrypts_prunes_and_reports_failures() {
    // Back up every second into a directory that also has a file of the operator's.
    let mut node = Swarmd::prepare(&[]);
    let backups = node.dir.path().join("backups");
    let passphrase = node.dir.path().join("passphrase");
    std::fs::write(&passphrase, "correct horse battery\n").expect("write the file");
    std::fs::create_dir(&backups).expect("create the directory");
    std::fs::write(backups.join("notes.txt"), "mine").expect("write the file");
    for (flag, value) in [
        ("--backup-dir", path_text(&backups)),
        ("--backup-interval", "1s"),
        ("--backup-keep", "2"),
        ("--backup-passphrase-file", path_text(&passphrase)),
    ] {
        node.flags.extend([flag.to_owned(), value.to_owned()]);
    }
    node.start_and_wait_ready();

    // Returns the paths of the backups that are complete.
    let complete_backups = |node: &Swarmd| -> Vec<String> {
        let listing = node.ctl_json(&["backup", "ls"]);
        let all = listing["backups"].as_array().cloned().unwrap_or_default();
        all.iter()
            .filter(|info| info["state"] == "complete")
            .map(|info| info["path"].as_str().expect("path is a string").to_owned())
            .collect()
    };

    // Wait until four different backups have been seen, of which only two are kept
    // (`--backup-keep`). The operator's file stays.
    let mut all_backups = BTreeSet::new();
    wait_for("four backups", 3 * TIMEOUT, || {
        let current = complete_backups(&node);
        all_backups.extend(current.iter().cloned());
        match all_backups.len() {
            4.. if current.len() == 2 => Ok(()),
            count => Err(format!("{count} so far, {} are there", current.len())),
        }
    });
    assert!(backups.join("notes.txt").exists());

    // Restart with `--backup-interval 1h` in place of `1s`. Count the directory's entries while the
    // manager is stopped.
    node.flags.retain(|flag| flag != "1s");
    let interval = node
        .flags
        .iter()
        .position(|flag| flag == "--backup-interval");
    node.flags
        .insert(interval.expect("the flag is set") + 1, "1h".to_owned());
    node.stop();
    let count_entries = || {
        let entries = std::fs::read_dir(&backups).expect("list the directory");
        entries.count()
    };
    let entries_before = count_entries();
    node.start_and_wait_ready();

    // The next backup is due an hour after the newest existing one, so none is made at the start.
    let schedule = wait_for("the schedule", TIMEOUT, || {
        let status = node.ctl_json(&["cluster", "status"]);
        let schedule = status["backups"].clone();
        match schedule["nextUnixSeconds"].as_i64() {
            Some(_) => Ok(schedule),
            None => Err(status.to_string()),
        }
    });
    let time_of = |key: &str| schedule[key].as_i64().expect("the time is an integer");
    let seconds_between = time_of("nextUnixSeconds") - time_of("lastUnixSeconds");
    assert_eq!(seconds_between, 3600, "{schedule}");
    assert_eq!(count_entries(), entries_before);

    // A manual backup is encrypted ("sealed") with the same passphrase, even in another directory.
    let info = create_backup(&node, &node.dir.path().join("elsewhere"));
    assert_eq!(info["sealed"], true, "{info}");
    let backup = info["path"].as_str().expect("path is a string");

    // Without the passphrase, a restore fails and creates no state directory. With it, the restored
    // manager starts.
    let mut restored = Swarmd::prepare(&["--force-new-cluster"]);
    let no_passphrase = swarm_db(&["restore", backup, path_text(&restored.state_dir())]);
    assert_contains(&output_text(&no_passphrase), "passphrase");
    assert!(!restored.state_dir().exists());
    restore(
        backup,
        &restored,
        &["--passphrase-file", path_text(&passphrase)],
    );
    restored.start_and_wait_ready();
    restored.stop();

    // Make backups fail by replacing their directory with a file, and request one: without `--dir`,
    // it goes to `--backup-dir`. Both `cluster status` and the log report the failure.
    std::fs::remove_dir_all(&backups).expect("remove the backups");
    std::fs::write(&backups, "a file in its place").expect("write the file");
    let output = node.ctl_output(&["backup", "create"]);
    assert!(!output.status.success());
    let status = node.ctl(&["cluster", "status"]);
    assert!(status.contains("FAILED"), "{status}");
    node.wait_line("is not a directory");
}

#[test]
fn rotations_cause_a_backup_and_each_backup_runs_the_command() {
    let mut node = Swarmd::prepare(&["--autolock"]);
    let (backups, copies) = (
        node.dir.path().join("backups"),
        node.dir.path().join("copies"),
    );
    std::fs::create_dir(&copies).unwrap();
    node.flags.extend([
        format!("--backup-dir={}", backups.display()),
        format!("--backup-command=cp -r $BACKUP {}/", copies.display()),
    ]);
    node.start_and_wait_ready();
    let count_copies = || std::fs::read_dir(&copies).unwrap().count();
    let wait_for_copies = |count| {
        wait_for("the backup is copied", TIMEOUT, || {
            let found = count_copies();
            (found >= count).then_some(()).ok_or(found.to_string())
        })
    };
    wait_for_copies(1);
    for rotation in [["ca", "rotate"], ["unlock-key", "--rotate"]] {
        let before = count_copies();
        node.ctl(&rotation);
        wait_for_copies(before + 1);
    }

    std::fs::rename(&copies, copies.with_extension("gone")).unwrap();
    std::fs::write(&copies, "").unwrap();
    let failure = "--backup-command failed";
    assert_contains(
        &output_text(&node.ctl_output(&["backup", "create"])),
        failure,
    );
    // A restart repeats the command, so it does not hide the failure.
    let shown = node.ctl(&["unlock-key"]);
    let mut words = shown.split_whitespace();
    let key = words.find(|word| word.starts_with("SWMKEY-")).unwrap();
    node.flags.push(format!("--unlock-key={key}"));
    node.kill();
    node.start_and_wait_ready();
    wait_for_finding(&node, failure);
    node.kill();
    std::fs::remove_file(&copies).unwrap();
    std::fs::create_dir(&copies).unwrap();
    node.start_and_wait_ready();
    wait_for_copies(1);
}

/// Waits until `directory` holds at least `count` complete backups, and returns them, oldest first.
fn wait_for_backups(node: &Swarmd, directory: &Path, count: usize) -> Vec<serde_json::Value> {
    wait_for("the backups", TIMEOUT, || {
        let listing = node.ctl_json(&["backup", "ls", "--dir", path_text(directory)]);
        let mut all = listing["backups"].as_array().cloned().unwrap_or_default();
        all.retain(|info| info["state"] == "complete");
        (all.len() >= count)
            .then_some(all)
            .ok_or(listing.to_string())
    })
}

fn wait_for_finding(node: &Swarmd, text: &str) {
    wait_for("doctor reports it", TIMEOUT, || {
        let report = output_text(&node.ctl_output(&["doctor"]));
        report.contains(text).then_some(()).ok_or(report)
    });
}

#[test]
fn restored_manager_backs_up_once_it_has_resumed_and_has_its_passphrase() {
    let dir = tempfile::tempdir().unwrap();
    let passphrase = dir.path().join("passphrase");
    std::fs::write(&passphrase, "correct horse battery").unwrap();
    let directory_flag = format!("--backup-dir={}", dir.path().display());
    let passphrase_flag = format!("--backup-passphrase-file={}", passphrase.display());
    let mut original = Swarmd::start(&[&directory_flag, &passphrase_flag, "--backup-interval=0s"]);
    // This worker is lost, so the restored cluster does not resume by itself.
    let token = original.token("worker");
    Swarmd::start(&["--join-addr", &original.remote(), "--join-token", &token]).kill();
    let backup = create_backup(&original, dir.path());
    original.kill();
    let path = backup["path"].as_str().unwrap();
    let start_restored = |flags: &[&str]| {
        let common = [
            "--force-new-cluster",
            "--backup-interval=1s",
            &directory_flag,
        ];
        let mut node = Swarmd::prepare(&[&common[..], flags].concat());
        restore(path, &node, &["--passphrase-file", path_text(&passphrase)]);
        node.start_and_wait_ready();
        node
    };

    let mut paused = start_restored(&[&passphrase_flag]);
    assert_contains(
        &paused.ctl(&["backup", "ls"]),
        "none until the cluster resumes",
    );
    wait_for("three backups would have been due", TIMEOUT, || {
        let uptime = paused.ctl_json(&["cluster", "status"])["uptimeSeconds"].as_u64();
        (uptime > Some(3))
            .then_some(())
            .ok_or(format!("{uptime:?}"))
    });
    assert_eq!(wait_for_backups(&paused, dir.path(), 1).len(), 1);
    paused.kill();

    let mut node = start_restored(&[]);
    let worker = node.ctl(&["node", "ls", "--quiet", "--filter", "role=worker"]);
    node.ctl(&["node", "rm", "--force", worker.trim()]);
    node.ctl(&["cluster", "resume", "--yes"]);
    wait_for_finding(&node, "set backup-passphrase-file");
    assert!(!node.ctl_output(&["backup", "create"]).status.success());
    assert_eq!(wait_for_backups(&node, dir.path(), 1).len(), 1);

    node.stop();
    node.flags.push(passphrase_flag);
    node.start_and_wait_ready();
    let all = wait_for_backups(&node, dir.path(), 2);
    assert_eq!(all[1]["sealed"], true);
    assert_ne!(all[1]["epoch"], all[0]["epoch"]);
    let table = node.ctl(&["backup", "ls"]);
    for field in ["host", "epoch"] {
        assert_contains(&table, all[0][field].as_str().expect(field));
    }
}

#[test]
fn failed_command_is_repeated_without_a_new_backup() {
    let dir = tempfile::tempdir().unwrap();
    let copies = dir.path().join("copies");
    let node = Swarmd::start(&[
        &format!("--backup-dir={}", dir.path().display()),
        &format!("--backup-command=cp -rt {} $BACKUP", copies.display()),
        "--backup-interval=0s",
    ]);
    assert!(!node.ctl_output(&["backup", "create"]).status.success());
    wait_for_finding(&node, "--backup-command failed");
    std::fs::create_dir(&copies).unwrap();
    wait_for_backups(&node, &copies, 1);
    wait_for("the finding ends", TIMEOUT, || {
        crate::harness::stdout(node.ctl_output(&["doctor"]))
    });
}

#[test]
fn hanging_command_keeps_its_backup_and_delays_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Swarmd::start(&[
        &format!("--backup-dir={}", dir.path().display()),
        "--backup-command=sleep 300",
        "--backup-interval=1s",
        "--backup-keep=1",
    ]);
    let first = wait_for_backups(&node, dir.path(), 1).remove(0);
    let mut seen = BTreeSet::new();
    wait_for("backups are made and pruned", TIMEOUT, || {
        let all = wait_for_backups(&node, dir.path(), 1);
        assert_eq!(all[0], first);
        seen.extend(all.iter().map(|info| info["path"].to_string()));
        (seen.len() > all.len())
            .then_some(())
            .ok_or(format!("{seen:?}"))
    });
    node.stop();
}

#[test]
fn newest_backup_follows_the_nodes_and_the_homes_of_data() {
    let mut node = Swarmd::prepare(&[]);
    let backups = node.dir.path().join("backups");
    node.flags
        .push(format!("--backup-dir={}", backups.display()));
    node.start_and_wait_ready();
    let wait_for_newest = |table: &str, is_current: &dyn Fn(&str) -> bool| {
        wait_for("the newest backup is current", TIMEOUT, || {
            let listing = node.ctl_json(&["backup", "ls"]);
            let mut all = listing["backups"].as_array().into_iter().flatten();
            let newest = all
                .rfind(|info| info["state"] == "complete")
                .ok_or("no backup")?;
            let rows =
                crate::harness::stdout(swarm_db(&["ls", newest["path"].as_str().unwrap(), table]))?;
            is_current(&rows).then_some(()).ok_or(rows)
        })
    };
    wait_for_newest("node", &|_| true);
    let (address, token) = (node.remote(), node.token("worker"));
    let _worker = Swarmd::start(&[
        "--executor=sim",
        "--hostname=joiner",
        "--join-addr",
        &address,
        "--join-token",
        &token,
    ]);
    let id = node.ctl(&["node", "ls", "--quiet", "--filter", "role=worker"]);
    wait_for_newest("node", &|rows| rows.contains(id.trim()));
    node.ctl(&[
        "service",
        "create",
        "-d",
        "--name=db",
        "--mount=source=orders,target=/d",
        "db:1",
    ]);
    wait_for_newest("local-volume", &|rows| rows.contains("orders"));
}

#[test]
fn deploy_is_backed_up_after_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let backups = dir.path().join("backups");
    // The deploy's backup waits for more space, and so cannot precede the crash.
    let Some(disk) = SmallDisk::mount(&backups, "512m") else {
        return;
    };
    let mut node = Swarmd::start(&["--backup-dir", path_text(&backups)]);
    let unsaved_since = |node: &Swarmd| {
        node.ctl_json(&["backup", "ls"])["schedule"]["unsavedSinceUnixSeconds"].as_i64()
    };
    let wait_for_unsaved = |node: &Swarmd| {
        wait_for("the change is noticed", TIMEOUT, || {
            unsaved_since(node).ok_or("all is saved".to_owned())
        })
    };
    let wait_for_backup = |node: &Swarmd, text: &str| {
        wait_for("the newest backup is current", TIMEOUT, || {
            let listing = node.ctl_json(&["backup", "ls"]);
            let newest = listing["backups"].as_array().and_then(|all| all.last());
            let newest = newest.filter(|info| info["state"] == "complete");
            let path = newest.ok_or("no backup")?["path"].as_str().unwrap();
            let rows = output_text(&swarm_db(&["ls", path, "service"]));
            let is_current = rows.contains(text) && unsaved_since(node).is_none();
            is_current.then_some(()).ok_or(rows)
        })
    };
    wait_for_backup(&node, "");

    node.ctl(&["service", "create", "-d", "--name=web", "web:1"]);
    let since = wait_for_unsaved(&node);
    node.kill();
    node.start_and_wait_ready();
    assert_eq!(wait_for_unsaved(&node), since);
    disk.resize_leaving_free(2 << 30);
    wait_for_backup(&node, "web");

    node.ctl(&["service", "update", "-d", "--image=web:1", "web"]);
    assert_eq!(unsaved_since(&node), None);
}

#[test]
fn end_of_a_rollout_calls_for_another_backup() {
    let dir = tempfile::tempdir().unwrap();
    let flags = ["--backup-dir", path_text(dir.path())];
    let node = Swarmd::start(&[&flags[..], crate::harness::members::PROCESS_EXECUTOR].concat());
    let ctl = |command: &str| node.ctl(&Vec::from_iter(command.split(' ')));
    ctl("service create --name web --update-monitor 1ms host sleep 1000");
    // The rollout outlasts the backup that follows the node's first start.
    ctl("service update -d --force --update-monitor 6s web");
    ctl("backup create");
    wait_for("a backup has the end of the rollout", TIMEOUT, || {
        let listing = node.ctl_json(&["backup", "ls"]);
        let newest = listing["backups"].as_array().and_then(|all| all.last());
        let path = newest.ok_or("no backup")?["path"].as_str().unwrap();
        let service = output_text(&swarm_db(&["get", path, "service", "web"]));
        service.find("update completed").ok_or(service)
    });
}

#[test]
fn scheduled_backup_without_space_or_access_is_a_finding() {
    let dir = tempfile::tempdir().unwrap();
    let full = dir.path().join("full");
    let Some(disk) = SmallDisk::mount(&full, "1m") else {
        return;
    };
    disk.fill_leaving(0);
    for (directory, cause) in [
        (path_text(&full), "space"),
        ("/sys/backups", "/sys/backups"),
    ] {
        let node = Swarmd::start(&["--backup-dir", directory]);
        wait_for("doctor reports the failure", TIMEOUT, || {
            let report = output_text(&node.ctl_output(&["doctor"]));
            let is_finding =
                |line: &str| line.contains("WARNING backup_failed") && line.contains(cause);
            let is_reported = report.lines().any(is_finding);
            is_reported.then_some(()).ok_or(report)
        });
        node.ctl(&["network", "create", "afterwards"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_on_the_same_disk_leaves_the_disk_reserve_alone() {
    let mut node = Swarmd::prepare(&[]);
    let Some(disk) = SmallDisk::mount(node.dir.path(), "1g") else {
        return;
    };
    node.start_and_wait_ready();
    let mut client = node.control().await;
    for number in 0..16 {
        let data = (0..250_000).map(|_| rand::random()).collect();
        let spec = Some(config_spec(&format!("c{number}"), data));
        client
            .create_config(CreateConfigRequest { spec })
            .await
            .unwrap();
    }
    // The first backup flushes the database, so the second needs space only for its copy.
    let backups = node.dir.path().join("backups");
    create_backup(&node, &backups);
    disk.resize_leaving_free((256 + 2) << 20);
    let output = node.ctl_output(&["backup", "create", "--dir", path_text(&backups)]);
    assert_contains(&output_text(&output), "not enough space for a backup");
    try_create_config(&mut client, "afterwards").await.unwrap();
    node.kill();
}

#[test]
fn oldest_scheduled_backups_make_room_for_a_new_one() {
    let dir = tempfile::tempdir().unwrap();
    let backups = dir.path().join("backups");
    let Some(disk) = SmallDisk::mount(&backups, "64m") else {
        return;
    };
    // The test marks the backups as scheduled itself, so that no other backup races with it.
    let node = Swarmd::start(&["--backup-dir", path_text(&backups), "--backup-interval=0s"]);
    for name in ["c1", "c2", "c3", "c4"] {
        crate::recovery::mistakes::create_large_config(&node, name);
    }
    let mut paths = Vec::new();
    for _ in 0..5 {
        let path = PathBuf::from(create_backup(&node, &backups)["path"].as_str().unwrap());
        std::fs::write(path.join("SCHEDULED"), "").unwrap();
        paths.push(path);
    }

    disk.fill_leaving(0);
    node.ctl(&["backup", "create"]);
    assert!(!paths[0].exists() && paths[3].exists() && paths[4].exists());
    wait_for_finding(&node, "removed its oldest backups");

    disk.remove_filler();
    node.ctl(&["backup", "create"]);
    wait_for("the finding ends", TIMEOUT, || {
        let report = output_text(&node.ctl_output(&["doctor"]));
        (!report.contains("oldest backups"))
            .then_some(())
            .ok_or(report)
    });
}

/// The manager's own writes take some of the room before the new backup can use it.
#[test]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
fn backup_for_which_room_was_made_succeeds_although_the_disk_fills_further() {
    let mut node = Swarmd::prepare(&["--backup-interval=0s"]);
    let Some(disk) = SmallDisk::mount(node.dir.path(), "1g") else {
        return;
    };
    let backups = node.dir.path().join("backups");
    node.flags
        .push(format!("--backup-dir={}", backups.display()));
    node.hold_at("backup::after_checkpoint");
    node.release();
    node.start_and_wait_ready();

    // Only the oldest of these may be removed, and that frees enough.
    let paths = [(); 3].map(|()| {
        let path = PathBuf::from(create_backup(&node, &backups)["path"].as_str().unwrap());
        std::fs::write(path.join("SCHEDULED"), vec![1; 30 << 20]).unwrap();
        path
    });
    disk.resize_leaving_free(250 << 20);

    node.hold();
    std::thread::scope(|scope| {
        let socket = node.socket();
        let client = scope.spawn(move || swarmctl(&socket, &["backup", "create"]));
        wait_for("the checkpoint is taken", TIMEOUT, || {
            let is_taken = !paths[0].exists() && node.state_dir().join("raft/backup").exists();
            is_taken.then_some(()).ok_or(String::new())
        });
        disk.resize_leaving_free(251 << 20);
        node.release();
        crate::harness::stdout(client.join().unwrap()).unwrap();
    });

    assert_eq!(std::fs::read_dir(&backups).unwrap().count(), 3);
    node.kill();
}

#[test]
fn no_backup_makes_room_for_one_of_a_damaged_database() {
    let mut node = Swarmd::prepare(&["--backup-interval=0s"]);
    let Some(disk) = SmallDisk::mount(node.dir.path(), "1g") else {
        return;
    };
    let backups = node.dir.path().join("backups");
    node.flags
        .push(format!("--backup-dir={}", backups.display()));
    node.start_and_wait_ready();

    // Removing any one of these backups would free enough.
    for _ in 0..3 {
        let path = PathBuf::from(create_backup(&node, &backups)["path"].as_str().unwrap());
        std::fs::write(path.join("SCHEDULED"), vec![1; 16 << 20]).unwrap();
    }

    // With less than its reserve of 256 MiB, the manager does not even take a checkpoint.
    let database = node.state_dir().join("raft/db/1");
    let manifest = std::fs::read_to_string(database.join("CURRENT")).unwrap();
    std::fs::write(database.join(manifest.trim_end()), [0; 100]).unwrap();
    disk.resize_leaving_free(254 << 20);

    let output = node.ctl_output(&["backup", "create"]);
    assert_contains(&output_text(&output), "`swarm-db verify ");
    assert_eq!(std::fs::read_dir(&backups).unwrap().count(), 3);
    node.kill();
}

#[test]
fn damaged_key_file_is_not_backed_up() {
    let node = Swarmd::start(&[]);
    let backups = node.dir.path().join("backups");
    std::fs::write(node.state_dir().join("certificates/swarm-node.key"), "").unwrap();

    let output = node.ctl_output(&["backup", "create", "--dir", path_text(&backups)]);
    assert_contains(
        &output_text(&output),
        "cannot back up this manager's key file",
    );
    assert!(!backups.exists());
}

#[test]
fn backup_as_state_directory_names_the_restore_command() {
    let node = Swarmd::start(&[]);
    let backup = create_backup(&node, &node.dir.path().join("backups"));
    let path = backup["path"].as_str().unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_swarmd"))
        .args(["-d", path, "--force-new-cluster"])
        .output()
        .expect("swarmd runs");
    assert_contains(&output_text(&output), &format!("`swarm-db restore {path} "));
    assert!(!Path::new(path).join("LOCK").exists());
}

#[test]
fn invalid_backup_directory_is_rejected() {
    let node = Swarmd::start(&[]);
    let inside = node.state_dir().join("backups");
    let output = node.ctl_output(&["backup", "create", "--dir", path_text(&inside)]);
    assert_contains(&output_text(&output), "state directory");
    let without_dir = node.ctl_output(&["backup", "create"]);
    assert_contains(&output_text(&without_dir), "--backup-dir");
    let interval_only = Command::new(env!("CARGO_BIN_EXE_swarmd"))
        .args([
            "--backup-interval",
            "1h",
            "-d",
            path_text(&node.state_dir()),
        ])
        .output()
        .expect("swarmd runs");
    assert_contains(&output_text(&interval_only), "--backup-dir");
}

/// A follower's backup is enough to rebuild a cluster: a new manager can join the restored one, and
/// ends up with the same objects.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn managers_join_cluster_restored_from_follower_backup() {
    const LATER_CONFIGS: usize = 40;

    // Start a leader, `first`, and wait until its follower, `second`, has caught up.
    let first = Swarmd::start(&[]);
    let (address, token) = (first.remote(), first.token("manager"));
    let join = ["--join-addr", &address, "--join-token", &token];
    let second = Swarmd::start(&join);
    wait_for("two managers", TIMEOUT, || {
        let status = second.ctl_json(&["cluster", "status"]);
        match status["members"].as_array().map(Vec::len) {
            Some(2) if status["appliedIndex"] == status["commitIndex"] => Ok(()),
            _ => Err(status.to_string()),
        }
    });

    // Write a config, and back up the follower once it has that config.
    let mut client = first.control().await;
    try_create_config(&mut client, "before")
        .await
        .expect("create a config");
    let config_count = || second.ctl_json(&["cluster", "status"])["objectCounts"]["config"].clone();
    wait_for(
        "the follower has the config",
        TIMEOUT,
        || match config_count() {
            count if count == 1 => Ok(()),
            count => Err(count.to_string()),
        },
    );
    let backup = create_backup(&second, &second.dir.path().join("backups"));

    // The backup starts as a cluster of one.
    let mut restored = Swarmd::prepare(&["--force-new-cluster"]);
    restore(
        backup["path"].as_str().expect("path is a string"),
        &restored,
        &[],
    );
    restored.start_and_wait_ready();
    assert_eq!(
        config_names(&restored).await,
        BTreeSet::from(["before".to_owned()])
    );
    let status = restored.ctl_json(&["cluster", "status"]);
    assert_eq!(status["members"].as_array().expect("members").len(), 1);

    // Compact the log every 20 entries, and write more than that, so that the next manager to join
    // receives a snapshot.
    restored.compact_often().await;
    let mut client = restored.control().await;
    for number in 0..LATER_CONFIGS {
        let name = format!("after-{number}");
        try_create_config(&mut client, &name)
            .await
            .expect("create a config");
    }

    // A new manager joins the restored cluster, and receives the config from the backup.
    let (address, token) = (restored.remote(), restored.token("manager"));
    let mut third = Swarmd::start(&["--join-addr", &address, "--join-token", &token]);
    wait_for("two managers again", TIMEOUT, || {
        let status = members::status(&third);
        match status["members"].as_array().map(Vec::len) {
            Some(2) => Ok(()),
            _ => Err(status.to_string()),
        }
    });
    assert!(config_names(&third).await.contains("before"));

    // The new manager keeps all configs across repeated crashes.
    for _ in 0..2 {
        third.kill();
        third.start_and_wait_ready();
        // The extra config is `before`.
        assert_eq!(config_names(&third).await.len(), 1 + LATER_CONFIGS);
    }

    // Both managers have the same objects. Stop the follower, `third`, first: without a quorum, the
    // leader can commit nothing more before it is killed. `swarm-db diff` exits with 0 if it finds
    // no difference.
    third.stop();
    restored.kill();
    let (one, other) = (restored.state_dir(), third.state_dir());
    let diff = swarm_db(&["diff", path_text(&one), path_text(&other)]);
    assert_eq!(diff.status.code(), Some(0), "{}", output_text(&diff));
}

mod counted {
    use super::*;

    /// A backup must capture the data keys and the database at the same instant.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn backups_stay_readable_during_data_key_rotation() {
        let node = Swarmd::start(&[]);
        let backups = node.dir.path().join("backups");
        let load = Load::start(&node).await;
        load.wait_for_writes(100).await;
        for _ in 0..short_or_full(3, 50) {
            node.ctl(&["cluster", "rotate-data-key"]);
            create_backup(&node, &backups);
        }
        load.stop().await;
        let listing = node.ctl_json(&["backup", "ls", "--dir", path_text(&backups)]);
        let listing = listing["backups"].as_array().expect("backups is an array");
        assert_eq!(listing.len(), short_or_full(3, 50));
        for info in listing {
            let backup = info["path"].as_str().expect("path is a string");
            let check = swarm_db(&["verify", "--index", backup]);
            assert!(check.status.success(), "{backup}: {}", output_text(&check));
        }
        // A backup can be inspected like a state directory.
        let backup = listing[0]["path"].as_str().expect("path is a string");
        let inspection = swarm_db(&["inspect", backup, "--limit", "1"]);
        assert!(inspection.status.success(), "{}", output_text(&inspection));
        assert_contains(&output_text(&inspection), "a backup");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn crash_during_backup_keeps_complete_and_removes_partial_backups() {
        let mut node = Swarmd::start(&[]);
        let backups = node.dir.path().join("backups");
        let mut client = node.control().await;
        for number in 0..50 {
            try_create_config(&mut client, &format!("c{number}"))
                .await
                .expect("create a config");
        }
        let mut reported_backups = BTreeSet::new();
        for round in 0..scaled(20) {
            let (socket, dir) = (node.socket(), path_text(&backups).to_owned());
            let request = tokio::task::spawn_blocking(move || {
                swarmctl(
                    &socket,
                    &["--format", "json", "backup", "create", "--dir", &dir],
                )
            });
            // Vary the crash time per round. A backup of this size takes tens of milliseconds.
            tokio::time::sleep(Duration::from_millis((round as u64 * 37) % 160)).await;
            node.kill();
            let output = request.await.expect("swarmctl ends");
            if output.status.success() {
                let info: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
                reported_backups.insert(PathBuf::from(
                    info["path"].as_str().expect("path is a string"),
                ));
            }
            node.start_and_wait_ready();
            if backups.is_dir() {
                verify_all(&node, &backups, &reported_backups);
            }
        }
        let last = create_backup(&node, &backups);
        reported_backups.insert(PathBuf::from(
            last["path"].as_str().expect("path is a string"),
        ));
        verify_all(&node, &backups, &reported_backups);
        let partial: Vec<String> = std::fs::read_dir(&backups)
            .expect("list the directory")
            .map(|entry| entry.unwrap().file_name().to_string_lossy().into_owned())
            .filter(|name| name.ends_with(".partial"))
            .collect();
        assert!(partial.is_empty(), "{partial:?}");
        assert!(!node.state_dir().join("raft/backup").exists());
    }
}

mod slow {
    use super::*;

    mod counted {
        use super::*;

        /// Forcing a new cluster is atomic across a crash.
        #[test]
        #[ignore = "slow: make soak"]
        fn restored_manager_retries_force_new_cluster_after_crash() {
            let node = Swarmd::start(&[]);
            let backups = node.dir.path().join("backups");
            let backup = create_backup(&node, &backups);
            let backup = backup["path"].as_str().expect("path is a string");
            let original_raft_id = node.ctl_json(&["cluster", "status"])["raftId"].clone();
            let mut raft_ids = BTreeSet::from([original_raft_id.to_string()]);
            for round in 0..scaled(20) {
                let mut restored = Swarmd::prepare(&["--force-new-cluster"]);
                restore(backup, &restored, &[]);
                // Kill the manager at varying times within the first 200 ms of its start.
                for attempt in 0..3 {
                    restored.spawn();
                    std::thread::sleep(Duration::from_millis(
                        (attempt * 60 + round as u64 * 17) % 200,
                    ));
                    restored.kill();
                }
                // Without the flag, the manager either starts as the only member or asks for the
                // flag.
                restored.flags.retain(|flag| flag != "--force-new-cluster");
                restored.spawn();
                restored.wait_any_line(&["node is ready", "--force-new-cluster"]);
                let asked_for_flag = restored
                    .log_lines
                    .iter()
                    .any(|line| line.contains("--force-new-cluster"));
                restored.kill();
                if asked_for_flag {
                    restored.flags.push("--force-new-cluster".into());
                }
                restored.start_and_wait_ready();
                let status = restored.ctl_json(&["cluster", "status"]);
                assert_eq!(status["members"].as_array().expect("members").len(), 1);
                assert!(
                    raft_ids.insert(status["raftId"].to_string()),
                    "a raft ID was reused: {status}"
                );
                restored.stop();
                let check = swarm_db(&["verify", "--index", path_text(&restored.state_dir())]);
                assert!(check.status.success(), "{}", output_text(&check));
            }
        }
    }
}
