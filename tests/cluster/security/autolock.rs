//! Autolock: starting locked managers, unlocking them, and rotating the unlock key.

use crate::harness::members::{
    create_config, id_of, rejoin, start_managers, status, wait_converged,
};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, failure_stderr, scaled, wait_for};
use crate::membership::leave::leave;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::Duration;
use swarm_manager::api::time::rfc3339_secs;
use swarm_manager::api::types::HealthCheckRequest;
use swarm_manager::api::types::health_check_response::ServingStatus;
use swarm_manager::api::types::health_client::HealthClient;
use swarm_manager::identity::{DekHeaders, Kek, ParsedKeyFile, UnlockKey};
use swarm_manager::storage::backup::Backup;

/// The error that a locked manager returns for requests that need its state.
const LOCKED: &str = "node is locked, and needs a valid unlock key";

fn key_file_text(node: &Swarmd) -> String {
    let path = node.state_dir().join("certificates/swarm-node.key");
    std::fs::read_to_string(path).expect("the node key")
}

fn is_key_file_encrypted(node: &Swarmd) -> bool {
    ParsedKeyFile::parse(key_file_text(node).as_bytes())
        .expect("parse the key file")
        .is_locked()
}

fn is_locked_with(node: &Swarmd, key: &UnlockKey) -> bool {
    let parsed = ParsedKeyFile::parse(key_file_text(node).as_bytes()).expect("parse the key file");
    parsed.is_locked() && parsed.find_kek(std::slice::from_ref(key)).is_ok()
}

fn data_keys(node: &Swarmd, key: Option<&UnlockKey>) -> DekHeaders {
    let kek = Kek::new(key.map_or(&[], |key| key.as_bytes()), 0);
    let parsed = ParsedKeyFile::parse(key_file_text(node).as_bytes()).expect("parse the key file");
    parsed.deks(&kek).expect("data keys")
}

/// Returns the unlock key that a manager reports.
pub fn fetch_unlock_key(node: &Swarmd, args: &[&str]) -> UnlockKey {
    let response = node.ctl_json(&[&["unlock-key"], args].concat());
    UnlockKey::parse(response["unlockKey"].as_str().expect("autolock is on"))
        .expect("parse the unlock key")
}

/// Enables autolock and waits until `nodes` have encrypted their key files.
pub fn enable_autolock(nodes: &[Swarmd]) -> UnlockKey {
    nodes[0].ctl(&["cluster", "update", "--autolock=true"]);
    let key = fetch_unlock_key(&nodes[0], &[]);
    wait_locked_with(nodes, &key);
    key
}

pub fn wait_locked_with(nodes: &[Swarmd], key: &UnlockKey) {
    wait_for("the managers adopt the unlock key", TIMEOUT, || {
        if nodes.iter().all(|node| is_locked_with(node, key)) {
            Ok(())
        } else {
            Err("not all".to_owned())
        }
    });
}

/// Writes `key` to a file and returns the flags that refer to it.
pub fn write_unlock_key(node: &Swarmd, key: &UnlockKey) -> [String; 2] {
    let path = node.dir.path().join("unlock.key");
    std::fs::write(&path, format!("{}\n", key.text().as_str())).expect("write the unlock key");
    ["--unlock-key-file".to_owned(), path.display().to_string()]
}

fn unlock(node: &Swarmd, text: &str) -> Output {
    use std::io::Write as _;
    let mut child = Command::new(env!("CARGO_BIN_EXE_swarmctl"))
        .arg("--socket")
        .arg(node.socket())
        .arg("unlock")
        .env_remove("SWARM_UNLOCK_KEY")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("swarmctl runs");
    let mut stdin = child.stdin.take().expect("piped stdin");
    stdin.write_all(text.as_bytes()).expect("write to stdin");
    drop(stdin);
    child.wait_with_output().expect("an exit status")
}

/// The byte strings that must never be logged, each with a description. [`SecretPatterns::add`]
/// lists a secret once for each encoding in which it could appear.
struct SecretPatterns(Vec<(String, Vec<u8>)>);

impl SecretPatterns {
    fn add(&mut self, name: &str, secret: &[u8]) {
        let base64 = data_encoding::BASE64_NOPAD.encode(secret);
        let hex: String = secret.iter().map(|byte| format!("{byte:02x}")).collect();
        // Debug formats: a byte list and an escaped string.
        let list = format!("{:?}", &secret[..secret.len().min(12)]);
        let list = list.trim_matches(['[', ']']).to_owned();
        let escaped: String = secret.escape_ascii().take(24).map(char::from).collect();
        for (form, text) in [
            ("base64", base64),
            ("hex", hex),
            ("list", list),
            ("text", escaped),
        ] {
            self.0
                .push((format!("{name} as {form}"), text.into_bytes()));
        }
    }

    fn find_in(&self, log: &[String]) -> Vec<String> {
        let mut leaks = Vec::new();
        for line in log {
            for (name, needle) in &self.0 {
                let mut windows = line.as_bytes().windows(needle.len());
                if windows.any(|window| window == needle.as_slice()) {
                    leaks.push(format!("{name}: {}", &line[..line.len().min(300)]));
                }
            }
        }
        leaks
    }
}

/// Takes a manager through locking, refused and successful unlocking, a change of the CA passphrase
/// and the end of autolock, with logging at trace level. No key or passphrase may appear in the
/// log.
///
/// The unlock key encrypts the node's key file, which holds the data key (DEK) that encrypts the
/// raft log and the store. The passphrase encrypts the root CA's key.
#[tokio::test(flavor = "multi_thread")]
async fn locked_manager_lifecycle_logs_no_secrets() {
    // Start a manager whose CA key has a passphrase.
    let passphrase = "needle-of-the-root";
    let mut node = Swarmd::prepare(&["--log-level", "trace"]);
    let variables = [("SWARM_ROOT_CA_PASSPHRASE", passphrase)];
    node.env = variables.map(|(k, v)| (k.to_owned(), v.to_owned())).into();
    node.spawn();
    node.wait_ready();

    // `secrets` collects every key that the manager has had. `log` collects its output, because
    // `read_log` covers only the current run. `data_keys` reads the key file, with the unlock key
    // if one is given.
    let mut secrets = SecretPatterns(Vec::new());
    secrets.add("the passphrase", passphrase.as_bytes());
    let mut log = Vec::new();
    let first_dek = data_keys(&node, None).current.expect("a data key");
    secrets.add("the first data key", first_dek.as_bytes());
    let id = id_of(&node);

    // Locking encrypts the key file and rotates the data key, which was stored in plaintext.
    // `rotation_due` is true until that rotation has finished.
    node.ctl(&["cluster", "update", "--autolock"]);
    let key = fetch_unlock_key(&node, &[]);
    secrets.add("the unlock key", key.as_bytes());
    wait_for("a locked manager with another data key", TIMEOUT, || {
        let is_done = is_locked_with(&node, &key) && {
            let deks = data_keys(&node, Some(&key));
            !deks.rotation_due() && deks.current.as_ref() != Some(&first_dek)
        };
        if is_done {
            Ok(())
        } else {
            Err(key_file_text(&node).lines().take(5).collect())
        }
    });
    let second_dek = data_keys(&node, Some(&key)).current.expect("a data key");
    secrets.add("the second data key", second_dek.as_bytes());

    // The running manager reports that its CA key has a passphrase, and needs no unlocking.
    let text = node.ctl(&["cluster", "status"]);
    assert!(text.contains("CA key:     under the passphrase"), "{text}");
    let output = unlock(&node, &key.text());
    assert!(failure_stderr(&output).contains("not locked"));

    // After a restart without the key, the process stays up and reports that it is locked.
    log.extend_from_slice(node.read_log());
    node.kill();
    node.spawn();
    node.wait_line(LOCKED);
    let locked_status = status(&node);
    assert_eq!(locked_status["locked"], true);
    assert_eq!(locked_status["nodeId"], id.as_str());
    assert!(node.ctl(&["cluster", "status"]).contains("swarmctl unlock"));
    assert!(failure_stderr(&node.ctl_output(&["node", "ls"])).contains(LOCKED));

    // It fails its health check.
    let request = HealthCheckRequest {
        service: "ControlAPI".into(),
    };
    let health = HealthClient::new(node.channel().await).check(request).await;
    assert_eq!(
        health.expect("health check").into_inner().status(),
        ServingStatus::NotServing
    );

    // It refuses to leave the swarm without `--force`.
    let error = failure_stderr(&leave(&node, &[]));
    assert!(
        error.contains("locked") && error.contains("--force"),
        "{error}"
    );

    // A malformed key is refused. So is a wrong key, with an error that says when the right one was
    // valid. The correct key unlocks the same node, which then serves requests again.
    assert!(failure_stderr(&unlock(&node, "SWMKEY")).contains("invalid key string"));
    let wrong_key = UnlockKey::generate().expect("generate a key");
    let error = failure_stderr(&unlock(&node, &wrong_key.text()));
    assert!(error.contains("the one that was valid at"), "{error}");
    let unlocked = unlock(&node, &key.text());
    assert!(unlocked.status.success(), "{unlocked:?}");
    node.wait_ready();
    assert_eq!(id_of(&node), id);
    node.ctl(&["service", "ls"]);

    // A start with a wrong key fails. `write_unlock_key` writes the key to a file, and returns
    // `--unlock-key-file` and that file's path.
    log.extend_from_slice(node.read_log());
    assert!(node.stop().0.success());
    let output = node
        .command()
        .args(write_unlock_key(&node, &wrong_key))
        .output();
    let error = failure_stderr(&output.expect("swarmd runs"));
    assert!(error.contains("the unlock key is wrong"), "{error}");
    log.extend(error.lines().map(str::to_owned));

    // The next start gets the key from a command.
    let [_, file] = write_unlock_key(&node, &key);
    let flags = ["--unlock-key-command".to_owned(), format!("cat {file}")];
    node.flags.extend(flags);

    // Also supply a new CA passphrase, with the old one as `_PREV`. The manager applies it on
    // becoming leader, and `rotate-kek` makes sure of that. The protection "current" means that the
    // CA key is now under the new passphrase.
    let new_passphrase = "needle-of-another-root";
    secrets.add("the next passphrase", new_passphrase.as_bytes());
    node.env = vec![
        ("SWARM_ROOT_CA_PASSPHRASE".into(), new_passphrase.into()),
        ("SWARM_ROOT_CA_PASSPHRASE_PREV".into(), passphrase.into()),
    ];
    node.start_and_wait_ready();
    let state = node.ctl_json(&["cluster", "rotate-kek"]);
    assert_eq!(state["protection"], "current", "{state}");

    // A new passphrase also replaces the data key, which could decrypt the CA key's earlier form.
    let third_dek = wait_for("a third data key", TIMEOUT, || {
        let deks = data_keys(&node, Some(&key));
        let is_done = !deks.rotation_due() && deks.current.as_ref() != Some(&second_dek);
        let dek = deks.current.filter(|_| is_done);
        dek.ok_or_else(|| "not rotated".to_owned())
    });
    secrets.add("the third data key", third_dek.as_bytes());

    // A worker can join, so the CA still issues certificates. Autolock does not apply to a worker's
    // key file.
    let (address, token) = (node.remote(), node.token("worker"));
    let join = ["--join-addr", &address, "--join-token", &token];
    let worker = Swarmd::start(&join);
    assert!(!is_key_file_encrypted(&worker));

    // Disabling autolock decrypts the key file, and keeps the data key.
    node.ctl(&["cluster", "update", "--autolock=false"]);
    wait_for("an unencrypted key file", TIMEOUT, || {
        if is_key_file_encrypted(&node) {
            Err("locked".to_owned())
        } else {
            Ok(())
        }
    });
    assert_eq!(data_keys(&node, None).current, Some(third_dek));

    // The manager starts although its flags still supply an unlock key.
    log.extend_from_slice(node.read_log());
    assert!(node.stop().0.success());
    node.start_and_wait_ready();

    // None of these runs has logged a key or a passphrase.
    log.extend_from_slice(node.read_log());
    let is_tracing = log.iter().any(|line| line.contains(" TRACE "));
    assert!(is_tracing, "trace logging is off");
    let leaks = secrets.find_in(&log);
    assert!(leaks.is_empty(), "{leaks:#?}");
}

/// With autolock, a manager's key file is encrypted with the last unlock key that the manager has
/// seen. Its start, a forced recovery and the restore of its backup all need that key.
///
/// The test also follows the key file through changes of membership: it is encrypted from the start
/// of a join, and decrypted by a demotion or by disabling autolock. Leaving needs no key.
#[tokio::test(flavor = "multi_thread")]
async fn locked_cluster_rotates_key_and_recovers() {
    // Lock a cluster of two managers.
    let mut nodes = start_managers(2);
    let first_key = enable_autolock(&nodes);

    // A third manager joins. Even the first key file that it writes is encrypted.
    let (address, token) = (nodes[0].remote(), nodes[0].token("manager"));
    let mut third = Swarmd::prepare(&["--join-addr", &address, "--join-token", &token]);
    third.spawn();
    let path: PathBuf = third.state_dir().join("certificates/swarm-node.key");
    let first_key_file = wait_for("a first node key", TIMEOUT, || {
        std::fs::read_to_string(&path).map_err(|error| error.to_string())
    });
    let is_encrypted = first_key_file.contains("ENCRYPTED");
    assert!(is_encrypted, "{}", &first_key_file[..40]); // Print only the PEM header.

    // Once it has joined, write a config that must survive the recoveries below.
    third.wait_ready();
    third.remove_join_flags();
    nodes.push(third);
    wait_converged(&nodes);
    create_config(&nodes[0], "kept").await;

    // Rotate the unlock key while the third manager is down. That one stays on the previous key.
    nodes[2].kill();
    let second_key = fetch_unlock_key(&nodes[0], &["--rotate"]);
    assert_ne!(first_key, second_key);
    wait_locked_with(&nodes[..2], &second_key);
    assert!(is_locked_with(&nodes[2], &first_key));

    // Discard its raft data with `swarm-db rejoin`, and start it with the previous key. It joins
    // again and adopts the current key. `write_unlock_key` returns the flags that name the key's
    // file.
    let flags = write_unlock_key(&nodes[2], &first_key);
    nodes[2].flags.extend(flags);
    rejoin(&nodes[2], None);
    nodes[2].start_and_wait_ready();
    wait_locked_with(&nodes, &second_key);
    wait_converged(&nodes);

    // A manager that is down when autolock is disabled needs its key one last time.
    nodes[2].kill();
    nodes[0].ctl(&["cluster", "update", "--autolock=false"]);
    write_unlock_key(&nodes[2], &second_key); // The node's flags already name this file.
    nodes[2].start_and_wait_ready();
    wait_for("an unencrypted key file", TIMEOUT, || {
        if is_key_file_encrypted(&nodes[2]) {
            Err("locked".to_owned())
        } else {
            Ok(())
        }
    });

    // Lock the cluster again, with a third key.
    let third_key = enable_autolock(&nodes);

    // Demotion decrypts the key file, because autolock applies only to managers.
    let id = id_of(&nodes[2]);
    nodes[0].ctl(&["node", "demote", "--wait", &id]);
    wait_for("a worker's key file", TIMEOUT, || {
        if is_key_file_encrypted(&nodes[2]) {
            Err("locked".to_owned())
        } else {
            Ok(())
        }
    });

    // Kill both remaining managers. Forcing a new cluster on one of them fails with a former key.
    nodes[1].kill();
    nodes[0].kill();
    let key_file_before = key_file_text(&nodes[0]);
    let mut survivor = nodes.remove(0);
    survivor.flags.push("--force-new-cluster".to_owned());
    let output = survivor
        .command()
        .args(write_unlock_key(&survivor, &first_key))
        .output();
    assert!(failure_stderr(&output.expect("swarmd runs")).contains("the unlock key is wrong"));

    // A dry run accepts the current key, and leaves the key file as it is.
    let mut dry_run = survivor.command();
    dry_run
        .arg("--dry-run")
        .args(write_unlock_key(&survivor, &third_key));
    let dry_run = dry_run.output().expect("swarmd runs");
    assert!(
        dry_run.status.success(),
        "{}",
        String::from_utf8_lossy(&dry_run.stderr)
    );
    assert_eq!(key_file_text(&survivor), key_file_before);

    // Started without a key, the manager logs that it is locked and waits for `swarmctl unlock`. It
    // then recovers as the only member, with the same unlock key and data.
    survivor.spawn();
    survivor.wait_line(LOCKED);
    let unlocked = unlock(&survivor, &third_key.text());
    assert!(unlocked.status.success(), "{unlocked:?}");
    survivor.wait_ready();
    let recovered = status(&survivor);
    assert_eq!(
        recovered["members"].as_array().map(Vec::len),
        Some(1),
        "{recovered}"
    );
    assert_eq!(fetch_unlock_key(&survivor, &[]), third_key);
    assert!(is_locked_with(&survivor, &third_key));
    assert!(survivor.ctl(&["config", "ls"]).contains("kept"));

    // Back up the recovered manager.
    let backups = survivor.dir.path().join("backups");
    survivor.ctl(&["backup", "create", "--dir", &backups.display().to_string()]);
    let mut backup = std::fs::read_dir(&backups).expect("list the directory");
    let backup = backup
        .next()
        .expect("a backup")
        .expect("read the entry")
        .path();

    // Restoring that backup needs the manager's unlock key.
    let mut restored = Swarmd::prepare(&[]);
    let restore = |flags: &[String]| {
        Command::new(env!("CARGO_BIN_EXE_swarm-db"))
            .arg("restore")
            .args([&backup, &restored.state_dir()])
            .args(flags)
            .env_remove("SWARM_UNLOCK_KEY")
            .output()
            .expect("swarm-db runs")
    };
    assert!(failure_stderr(&restore(&[])).contains("--unlock-key-file"));
    let flags = write_unlock_key(&restored, &third_key);
    let output = restore(&flags);
    assert!(output.status.success(), "{output:?}");

    // The restored manager starts with that key, and stays locked with it.
    survivor.kill();
    restored.flags.extend(flags);
    restored.flags.push("--force-new-cluster".to_owned());
    restored.spawn();
    restored.wait_ready();
    assert!(restored.ctl(&["config", "ls"]).contains("kept"));
    assert!(is_locked_with(&restored, &third_key));

    // Start the old manager again without a key. It can leave the cluster while locked, which moves
    // its data to one new entry in the directory `quarantine`.
    survivor.spawn();
    survivor.wait_line(LOCKED);
    let output = leave(&survivor, &["--force"]);
    assert!(output.status.success(), "{output:?}");
    assert!(survivor.wait_exit().success());
    assert!(!survivor.state_dir().join("certificates").exists());
    let quarantine =
        std::fs::read_dir(survivor.state_dir().join("quarantine")).expect("list the directory");
    assert_eq!(quarantine.count(), 1);
}

/// A manager that is configured with a wrong unlock key exits at startup, so it must be able to
/// leave while stopped.
#[test]
fn stopped_locked_manager_leaves_and_stays_decryptable() {
    let mut nodes = vec![Swarmd::start(&[])];
    let key = enable_autolock(&nodes);
    let node = &mut nodes[0];
    node.stop();
    // Leaving again succeeds too, although the node's state is already gone.
    for _ in 0..2 {
        let output = leave(node, &["--force"]);
        assert!(output.status.success(), "{output:?}");
        assert!(!node.state_dir().join("certificates").exists());
    }
    let quarantine = std::fs::read_dir(node.state_dir().join("quarantine"));
    let quarantine = quarantine
        .expect("list the directory")
        .next()
        .expect("a quarantined copy");
    let quarantine = quarantine.expect("read the entry").path();
    let text =
        std::fs::read(quarantine.join("certificates/swarm-node.key")).expect("read the node key");
    let parsed = ParsedKeyFile::parse(&text).expect("parse the key file");
    assert!(parsed.find_kek(std::slice::from_ref(&key)).is_ok());
    assert!(quarantine.join("raft/db").is_dir());
}

#[test]
fn update_prints_both_a_new_unlock_key_and_new_tokens() {
    let node = Swarmd::start(&[]);
    let update = |flag| ["cluster", "update", "--rotate-join-token=worker", flag];
    let text = node.ctl(&update("--autolock"));
    assert!(text.starts_with("Unlock key: "), "{text}");
    assert!(text.contains(&node.token("worker")), "{text}");

    let json = node.ctl_json(&update("--rotate-unlock-key"));
    assert_eq!(json["unlockKey"], *fetch_unlock_key(&node, &[]).text());
    assert_eq!(json["worker"], node.token("worker"));
}

#[test]
fn restore_with_a_rotated_key_identifies_the_key_of_the_backup() {
    let mut nodes = [Swarmd::start(&[])];
    let old_key = enable_autolock(&nodes);
    let node = &mut nodes[0];
    let backups = node.dir.path().join("backups").display().to_string();
    let info = node.ctl_json(&["backup", "create", "--dir", &backups]);
    let backup = info["path"].as_str().expect("the backup's path");
    let new_key = fetch_unlock_key(node, &["--rotate"]);
    node.kill();

    let restore = |key| {
        Command::new(env!("CARGO_BIN_EXE_swarm-db"))
            .args(["restore", backup])
            .arg(node.dir.path().join("restored"))
            .args(write_unlock_key(node, key))
            .env_remove("SWARM_UNLOCK_KEY")
            .output()
            .expect("swarm-db runs")
    };
    let opened = Backup::open(backup.as_ref(), None).expect("open the backup");
    let expected = format!(
        "valid at {}, when the backup was made (fingerprint {},",
        rfc3339_secs(opened.header.created_unix_s),
        old_key.fingerprint()
    );
    let error = failure_stderr(&restore(&new_key));
    assert!(
        error.contains("the unlock key is wrong") && error.contains(&expected),
        "{error}"
    );
    let output = restore(&old_key);
    assert!(output.status.success(), "{output:?}");
}

mod counted {
    use super::*;

    /// After a crash during rotation, exactly one of the two keys unlocks the manager, which then
    /// switches to the new key.
    #[tokio::test(flavor = "multi_thread")]
    async fn crash_during_unlock_key_rotation() {
        let mut nodes = vec![Swarmd::start(&[])];
        let mut old_key = enable_autolock(&nodes);
        let node = &mut nodes[0];
        for round in 0..scaled(100) {
            let flags = write_unlock_key(node, &old_key);
            node.flags.clear();
            node.flags.extend(flags);
            let new_key = fetch_unlock_key(node, &["--rotate"]);
            // Vary the moment of the crash between 0 and 99 ms.
            std::thread::sleep(Duration::from_millis(round as u64 * 37 % 100));
            node.kill();
            assert_ne!(
                is_locked_with(node, &old_key),
                is_locked_with(node, &new_key),
                "round {round}"
            );
            // The `--unlock-key-file` may hold both keys, so the operator need not know which one
            // applies.
            let both = format!("{}\n{}\n", old_key.text().as_str(), new_key.text().as_str());
            std::fs::write(node.dir.path().join("unlock.key"), both).expect("write the unlock key");
            node.start_and_wait_ready();
            wait_locked_with(std::slice::from_ref(node), &new_key);
            old_key = new_key;
        }
    }
}
