//! `swarm-db log`, `ls`, `diff`, `stats` and `export`, and the helpers that run `swarm-db` for
//! the other tests.
//!
//! `Member::create_service` appends a raft log entry N that creates the service `needle-service-N`.
//! Entry 1 holds such a request too, but is applied as the initial membership instead: raft ID
//! 0xabc is the only member, and 0xdead is removed.

use crate::member::{Member, apply_to, create_node_key, read_files, service, service_name};
use prost::Message as _;
use raft::eraftpb::{Entry, EntryType, HardState};
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use swarm_manager::api::raftpb::{ConfChange, ConfChangeType};
use swarm_manager::api::types::service_spec::Mode;
use swarm_manager::api::types::store_action::Target;
use swarm_manager::api::types::{
    Annotations, ContainerSpec, Extension, InternalRaftRequest, Meta, Node, RaftMember,
    ReplicatedService, Resource, Secret, SecretSpec, Shared, Snapshot, StoreAction,
    StoreActionKind, Task, TaskState, task_spec,
};
use swarm_manager::storage::crypto::seal::DekRing;
use swarm_manager::storage::dir::state_dir::StateDir;

/// The exit code of `swarm-db` for corrupt data.
pub const EXIT_CORRUPT: i32 = 2;
/// The exit code of `swarm-db diff` if the directories differ.
const EXIT_DIFFERENT: i32 = 3;

/// The text form of the key that [`kek`] returns.
pub const UNLOCK_KEY: &str = "SWMKEY-1-AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8";

/// Returns the key encryption key (unlock key) of the locked test managers.
pub fn kek() -> Vec<u8> {
    (0..32).collect()
}

pub fn swarm_db(arguments: &[&str]) -> Output {
    command(arguments).output().expect("swarm-db runs")
}

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_swarm-db"));
    command.args(arguments).env_remove("SWARM_UNLOCK_KEY");
    command
}

pub fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[track_caller]
pub fn assert_contains(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected {expected:?} in: {text}");
}

/// Splits `text` into lines, and replaces the padding between table columns with one space.
pub fn single_spaced_lines(text: &str) -> Vec<String> {
    text.lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect()
}

pub fn path_text(dir: &Path) -> &str {
    dir.to_str().expect("the path is UTF-8")
}

fn json(arguments: &[&str]) -> Value {
    let output = swarm_db(&[arguments, &["--format", "json"]].concat());
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}{}", stdout(&output), stderr(&output)))
}

/// Creates a stopped manager with `applied` applied entries, followed by a committed empty entry
/// and an uncommitted membership change.
pub fn create_stopped_manager(dir: &Path, applied: u64, kek: Option<&[u8]>) {
    let dir = StateDir::open(dir).expect("open the state directory");
    let ring = create_node_key(&dir, kek);
    let mut member = Member::open(dir, &ring);
    for _ in 0..applied {
        member.create_service();
    }

    let log = &mut member.stores.log;
    let state = HardState {
        commit: applied + 1,
        ..log.hard_state()
    };
    let change = ConfChange {
        id: Some(1),
        r#type: Some(ConfChangeType::ConfChangeAddNode as i32),
        node_id: Some(0xbee),
        context: Some(
            RaftMember {
                raft_id: 0xbee,
                node_id: "node2".into(),
                addr: "10.0.0.2:2377".into(),
                ..RaftMember::default()
            }
            .encode_to_vec(),
        ),
    };

    let entry = |index, kind, data: Vec<u8>| Entry {
        index,
        term: 1,
        entry_type: kind,
        data: data.into(),
        ..Entry::default()
    };
    let entries = [
        entry(applied + 1, EntryType::EntryNormal, Vec::new()),
        entry(
            applied + 2,
            EntryType::EntryConfChange,
            change.encode_to_vec(),
        ),
    ];

    log.append(&entries, Some(&state))
        .expect("append to the log");
    log.update_watermark().expect("update the watermark");
}

#[test]
fn log_describes_each_entry() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    create_stopped_manager(temp.path(), 5, None);
    let before = read_files(temp.path());
    let dir = path_text(temp.path());

    let text = stdout(&swarm_db(&["log", dir]));
    let lines = single_spaced_lines(&text);
    // A header and seven entries. The columns are index, term, kind, bytes, committed, time and
    // changes.
    assert_eq!(lines.len(), 8, "{text}");
    let fifth_change = format!("create service {}", service_name(5));
    assert!(
        lines[5].starts_with("5 1 request") && lines[5].contains("applied"),
        "{text}"
    );
    assert!(lines[5].ends_with(&fifth_change), "{text}");
    assert_eq!(lines[6], "6 1 empty 0 yes -");
    assert!(
        lines[7].ends_with("unknown - add member bee node2 10.0.0.2:2377"),
        "{text}"
    );

    let report = json(&["log", dir, "--from", "4", "--to", "7", "--limit", "3"]);
    let entries: Vec<_> = report
        .as_array()
        .expect("the value is an array")
        .iter()
        .collect();
    assert_eq!(entries.len(), 3);
    assert_eq!(entries[0]["index"], 4);
    assert_eq!(entries[0]["actions"][0]["table"], "service");
    assert!(entries[0].get("objects").is_none());
    let report = json(&["log", dir, "--from", "4", "--limit", "1", "--objects"]);
    assert_eq!(
        report[0]["objects"][0]["spec"]["annotations"]["name"],
        service_name(4).as_str()
    );
    assert_eq!(read_files(temp.path()), before);
}

#[test]
fn usage_error_does_not_look_like_corruption() {
    assert_eq!(swarm_db(&["verify", "--bogus"]).status.code(), Some(1));
    assert_eq!(swarm_db(&["verify", "--help"]).status.code(), Some(0));
}

#[test]
fn log_reports_corrupt_entry() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    create_stopped_manager(temp.path(), 5, None);
    let log = temp.path().join("raft/log/0000000000000001.raftlog");
    let mut content = std::fs::read(&log).expect("read the raft log");
    // This offset is inside the third entry's ciphertext.
    content[700] ^= 1;
    std::fs::write(&log, content).expect("write succeeds");
    let output = swarm_db(&["log", path_text(temp.path())]);
    assert_eq!(
        output.status.code(),
        Some(EXIT_CORRUPT),
        "{}",
        stdout(&output)
    );
    assert_contains(
        &(stdout(&output) + &stderr(&output)),
        "0000000000000001.raftlog",
    );
}

#[test]
fn objects_are_found_through_indexes() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    create_stopped_manager(temp.path(), 6, None);
    let dir = path_text(temp.path());
    let all = json(&["ls", dir, "service", "--index", "name"]);
    // Every entry but the first creates a service.
    assert_eq!(all.as_array().map(Vec::len), Some(5));
    let name = service_name(3).to_uppercase();
    let report = json(&["ls", dir, "service", "--index", "name", "--value", &name]);
    assert_eq!(report.as_array().map(Vec::len), Some(1));
    assert_eq!(report[0]["id"], service(3).id.as_str());
    assert_eq!(json(&["ls", dir, "service", "--name", &name]), report);
    for (arguments, expected) in [
        (["service", "--index", "nothing"], "expected one of name"),
        (
            ["service", "--index", "taskstate"],
            "table service has no index taskstate",
        ),
    ] {
        let output = swarm_db(&[&["ls", dir], &arguments[..]].concat());
        assert_eq!(output.status.code(), Some(1));
        assert_contains(&stderr(&output), expected);
        assert_eq!(stdout(&output), "");
    }
    let output = swarm_db(&[
        "ls",
        dir,
        "task",
        "--index",
        "taskstate",
        "--value",
        "DANCING",
    ]);
    assert_contains(&stderr(&output), "such as RUNNING");
}

/// Creates a stopped manager with two hosts. `alpha` is a pair, and has run two tasks of `shop_db`.
fn create_manager_with_tasks(dir: &Path) {
    let ring = create_manager_with_secret(dir, None);
    let [mut swarmd, mut engine, worker] = [
        ("swarmd-a", "alpha"),
        ("engine-a", "alpha"),
        ("engine-b", "beta"),
    ]
    .map(|(id, name)| {
        let mut node = Node {
            id: id.into(),
            ..Node::default()
        };
        node.description.get_or_insert_default().hostname = name.into();
        node
    });
    swarm_manager::api::pair::link(&mut swarmd, &mut engine);

    let annotations = Annotations {
        name: "shop_db".into(),
        labels: [("team".to_owned(), "shop".to_owned())].into(),
        ..Annotations::default()
    };
    let mut db = service(100);
    db.id = "db-service".into();
    db.spec.get_or_insert_default().annotations = Some(annotations.clone());

    let mut targets = Vec::from([swarmd, engine, worker].map(Target::Node));
    targets.push(Target::Service(db));
    for (id, slot, node_id, created) in [
        ("task-new", 1, "engine-a", 2),
        ("task-old", 1, "engine-a", 1),
        ("task-two", 2, "engine-b", 1),
        ("task-xyz", 3, "removed-node", 1),
    ] {
        let mut meta = Meta::default();
        meta.created_at.get_or_insert_default().seconds = created;
        targets.push(Target::Task(Task {
            id: id.into(),
            meta: Some(meta),
            service_id: "db-service".into(),
            service_annotations: Some(Shared::new(annotations.clone())),
            slot,
            node_id: node_id.into(),
            ..Task::default()
        }));
    }

    let create = |target| action(StoreActionKind::StoreActionCreate, target);
    let action = targets.into_iter().map(create).collect();
    append_request(dir, &ring, InternalRaftRequest { id: 2, action });
}

#[test]
fn references_are_resolved_as_by_swarmctl() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    create_manager_with_tasks(temp.path());
    let arguments = |line: &'static str| {
        let mut words = Vec::from_iter(line.split(' '));
        words.insert(1, path_text(temp.path()));
        words
    };

    for (line, expected) in [
        ("ls task --index nodeid --value ALPHA", "task-new task-old"),
        (
            "ls task --index nodeid --value engine-a",
            "task-new task-old",
        ),
        (
            "ls task --index nodeid --value swarmd-a",
            "task-new task-old",
        ),
        ("ls task --index nodeid --value swar", "task-new task-old"),
        ("ls task --index nodeid --value beta", "task-two"),
        ("ls task --index nodeid --value removed-node", "task-xyz"),
        ("ls task --index slot --value shop_db.2", "task-two"),
        ("ls task --index slot --value db-s/2", "task-two"),
        ("ls task --name shop_db.1", "task-new task-old"),
        ("ls task --id task-t", "task-two"),
        ("ls service --index secret --value password", ""),
        ("ls service --index custom --value team=shop", "db-service"),
        ("ls service --index custom --value team=other", ""),
        ("get task shop_db.1", "task-new"),
        ("get task shop_db.1.task-o", "task-old"),
        ("get task task-t", "task-two"),
        ("get service db-s", "db-service"),
        ("get node alpha", "engine-a"),
        ("get node swarmd-a", "swarmd-a"),
        ("get pair swarmd-a", "engine-a"),
    ] {
        let objects = match json(&arguments(line)) {
            Value::Array(objects) => objects,
            object => vec![object],
        };
        let mut ids = Vec::from_iter(objects.iter().filter_map(|it| it["id"].as_str()));
        ids.sort();
        assert_eq!(ids.join(" "), expected, "{line}");
    }

    for (line, expected) in [
        (
            "ls task --index nodeid --value gamma",
            "node gamma not found",
        ),
        (
            "ls task --index nodeid --value engine",
            "use an ID: engine-a, engine-b",
        ),
        (
            "ls task --index slot --value web.1",
            "service web not found",
        ),
        (
            "ls service --index secret --value key",
            "secret key not found",
        ),
        ("get task task-", "task task- is ambiguous"),
        ("get task shop_db.9", "task shop_db.9 not found"),
        ("get service db", "service db not found"),
    ] {
        let output = swarm_db(&arguments(line));
        assert_eq!(output.status.code(), Some(1), "{line}");
        assert_contains(&stderr(&output), expected);
        assert_eq!(stdout(&output), "");
    }
}

#[test]
fn commands_print_yaml() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    create_stopped_manager(temp.path(), 3, None);
    let dir = path_text(temp.path());
    let id = service(2).id;
    let text = stdout(&swarm_db(&["get", dir, "service", &id, "--format", "yaml"]));
    assert!(text.contains(&format!("id: \"{id}\"\n")), "{text}");
    let text = stdout(&swarm_db(&["ls", dir, "service", "--format", "yaml"]));
    assert!(text.contains(&format!("- id: \"{id}\"\n")), "{text}");
    let text = stdout(&swarm_db(&["inspect", dir, "--format", "yaml"]));
    assert!(
        text.contains("\n  service:\n    objects:\n      - id:"),
        "{text}"
    );
    assert!(text.contains("\n  task:\n    objects: []\n"), "{text}");
    let text = stdout(&swarm_db(&["verify", "--index", dir, "--format", "yaml"]));
    assert!(text.contains("clean: true\n"), "{text}");
}

#[test]
fn the_unlock_key_may_come_from_a_file() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let state = temp.path().join("state");
    create_stopped_manager(&state, 3, Some(&kek()));
    let dir = path_text(&state);
    let file = temp.path().join("key");
    std::fs::write(&file, format!("{UNLOCK_KEY}\n")).expect("write succeeds");
    let locked = swarm_db(&["log", dir]);
    assert_eq!(locked.status.code(), Some(1));
    assert_contains(&stderr(&locked), "--unlock-key-file");
    let output = swarm_db(&["log", dir, "--unlock-key-file", path_text(&file)]);
    assert!(output.status.success(), "{}", stderr(&output));

    let mut child = command(&["verify", "--index", dir, "--unlock-key-file", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .expect("swarm-db runs");
    let mut stdin = child.stdin.take().expect("stdin is piped");
    stdin
        .write_all(UNLOCK_KEY.as_bytes())
        .expect("write succeeds");
    drop(stdin);
    assert!(child.wait().expect("swarm-db exits").success());

    std::fs::write(&file, "\n").expect("write succeeds");
    let output = swarm_db(&["log", dir, "--unlock-key-file", path_text(&file)]);
    assert_contains(&stderr(&output), "no unlock key");
    let missing = path_text(temp.path()).to_owned() + "/missing";
    let output = swarm_db(&["log", dir, "--unlock-key-file", &missing]);
    assert_contains(&stderr(&output), "cannot read the unlock key");
}

#[test]
fn unlock_key_flag_overrides_environment() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let (locked, unlocked) = (temp.path().join("locked"), temp.path().join("open"));
    create_stopped_manager(&locked, 3, Some(&kek()));
    create_stopped_manager(&unlocked, 3, None);
    let file = temp.path().join("key");
    std::fs::write(&file, UNLOCK_KEY).expect("write succeeds");
    let other_key = format!("SWMKEY-1-{}", data_encoding::BASE64_NOPAD.encode(&[7; 32]));
    for (key_in_env, arguments) in [
        (UNLOCK_KEY, &["verify", "--index", path_text(&locked)][..]),
        (
            other_key.as_str(),
            &[
                "verify",
                "--index",
                path_text(&locked),
                "--unlock-key-file",
                path_text(&file),
            ],
        ),
        ("", &["verify", "--index", path_text(&unlocked)]),
    ] {
        let output = command(arguments)
            .env("SWARM_UNLOCK_KEY", key_in_env)
            .output()
            .expect("swarm-db runs");
        assert!(output.status.success(), "{}", stderr(&output));
    }
}

/// Appends and applies an entry with the given request.
fn append_request(dir: &Path, ring: &DekRing, request: InternalRaftRequest) {
    let dir = StateDir::open(dir).expect("open the state directory");
    let mut member = Member::open(dir, ring);
    let data = request.encode_to_vec();
    let log = &mut member.stores.log;
    let index = crate::member::append_request(log, data.clone()).expect("append to the log");
    log.update_watermark().expect("update the watermark");
    apply_to(&member.store, index, data);
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(copied.expect("cp runs").success());
}

fn action(kind: StoreActionKind, target: Target) -> StoreAction {
    StoreAction {
        action: kind as i32,
        target: Some(target),
    }
}

fn secret(data: &str) -> Secret {
    Secret {
        id: "secret-1".into(),
        spec: Some(SecretSpec {
            annotations: Some(Annotations {
                name: "password".into(),
                ..Annotations::default()
            }),
            data: data.into(),
            ..SecretSpec::default()
        }),
        ..Secret::default()
    }
}

fn create_secret_request() -> InternalRaftRequest {
    InternalRaftRequest {
        id: 1,
        action: vec![action(
            StoreActionKind::StoreActionCreate,
            Target::Secret(secret("needle-one")),
        )],
    }
}

/// Creates a stopped manager with services 2 to 6 and a secret.
fn create_manager_with_secret(dir: &Path, kek: Option<&[u8]>) -> DekRing {
    let state_dir = StateDir::open(dir).expect("open the state directory");
    let ring = create_node_key(&state_dir, kek);
    let mut member = Member::open(state_dir, &ring);
    for _ in 0..6 {
        member.create_service();
    }
    drop(member);
    append_request(dir, &ring, create_secret_request());
    ring
}

/// `swarm-db diff` compares two state directories object by object. It hides the data of secrets
/// unless asked, and only reads the directories.
#[test]
fn diff_lists_changed_objects() {
    // The fixture is a stopped manager with five services, `needle-service-2` to
    // `needle-service-6`, and the secret `password`, which has the ID `secret-1` and the value
    // "needle-one".
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let (first, second) = (temp.path().join("first"), temp.path().join("second"));
    let ring = create_manager_with_secret(&first, None);
    copy(&first, &second);
    let (a, b) = (path_text(&first), path_text(&second));
    let before = read_files(temp.path());

    // Two copies of one directory do not differ.
    let output = swarm_db(&["diff", a, b]);
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));

    // Apply one raft entry to the second copy. It changes a service and the secret, removes a
    // service and adds another. Services 2, 5 and 6 stay the same.
    let mut changed = service(3);
    changed.spec.get_or_insert_default().mode =
        Some(Mode::Replicated(ReplicatedService { replicas: 5 }));
    let update = StoreActionKind::StoreActionUpdate;
    let remove = StoreActionKind::StoreActionRemove;
    let create = StoreActionKind::StoreActionCreate;
    let request = InternalRaftRequest {
        id: 2,
        action: vec![
            action(update, Target::Service(changed)),
            action(update, Target::Secret(secret("needle-two"))),
            action(remove, Target::Service(service(4))),
            action(create, Target::Service(service(1000))),
        ],
    };
    append_request(&second, &ring, request);

    // The text lists each difference, and then the totals.
    let output = swarm_db(&["diff", a, b]);
    assert_eq!(
        output.status.code(),
        Some(EXIT_DIFFERENT),
        "{}",
        stderr(&output)
    );
    let text = stdout(&output);
    let lines = single_spaced_lines(&text);
    for expected in [
        format!(
            "changed service {} needle-service-3 spec.replicated",
            service(3).id
        ),
        format!("removed service {} needle-service-4", service(4).id),
        format!("added service {} needle-service-1000", service(1000).id),
        "changed secret secret-1 password spec.data".to_owned(),
        // The summary rows: table, same, added, removed, changed, unreadable.
        "service 3 1 1 1 0".to_owned(),
        "secret 0 0 0 1 0".to_owned(),
    ] {
        assert!(lines.contains(&expected), "{expected} in\n{text}");
    }

    // The JSON report, here in the opposite direction, also has four differences.
    let output = swarm_db(&["diff", b, a, "--format", "json"]);
    assert_eq!(output.status.code(), Some(EXIT_DIFFERENT));
    let report: Value = serde_json::from_slice(&output.stdout).expect("the output is JSON");
    assert_eq!(report["differences"].as_array().map(Vec::len), Some(4));

    // It shows the changed values too, but hides the data of a secret, both as text and in base64.
    // `--show-secrets` reveals it in base64.
    let text = stdout(&output);
    assert!(
        !text.contains("needle-one") && text.contains("<hidden>"),
        "{text}"
    );
    let encoded = data_encoding::BASE64.encode(b"needle-one");
    assert!(!text.contains(&encoded), "{text}");
    let output = swarm_db(&["diff", b, a, "--format", "json", "--show-secrets"]);
    assert!(stdout(&output).contains(&encoded));

    // `diff` did not modify the first directory.
    let first_only = |files: &BTreeMap<PathBuf, Vec<u8>>| -> BTreeMap<PathBuf, Vec<u8>> {
        let mut files = files.clone();
        files.retain(|file, _| file.starts_with(&first));
        files
    };
    assert!(first_only(&read_files(temp.path())) == first_only(&before));
}

/// The output of `swarm-db` describes objects in an operator's terms: by hostname, image, task
/// error and time, and not only by ID.
#[test]
fn output_names_hosts_images_errors_and_times() {
    const WRITTEN: &str = "2027-01-15T08:00:00Z";
    const WRITTEN_UNIX_SECS: i64 = 1_800_000_000;

    // The fixture is a stopped manager: node `node1` of the cluster `cluster1`, and its only raft
    // member, with the ID 0xabc at 127.0.0.1:2377. Its `service(3)` is named `needle-service-3`.
    // `old` stays as it is, so that `diff` has something to compare with.
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let [old, new, backups] = ["old", "new", "backups"].map(|name| temp.path().join(name));
    let ring = create_manager_with_secret(&old, None);
    copy(&old, &new);

    // Give that service an image, a scale and the update time `WRITTEN`. Raft entries have no time
    // of their own, so `swarm-db` takes it from their objects.
    let mut web = service(3);
    let meta = web.meta.get_or_insert_with(Meta::default);
    meta.updated_at.get_or_insert_default().seconds = WRITTEN_UNIX_SECS;
    let spec = web.spec.get_or_insert_default();
    spec.mode = Some(Mode::Replicated(ReplicatedService { replicas: 2 }));
    let container = ContainerSpec {
        image: "nginx:1.27@sha256:0123".into(),
        ..Default::default()
    };
    spec.task.get_or_insert_default().runtime = Some(task_spec::Runtime::Container(container));
    let mut actions = vec![action(
        StoreActionKind::StoreActionUpdate,
        Target::Service(web),
    )];

    // In the same entry, add three nodes, each with a pending task. `node1` gives the manager
    // itself the hostname `alpha`, and the other two share a hostname.
    for (id, hostname) in [("node1", "alpha"), ("node2", "beta"), ("node3", "beta")] {
        let mut node = Node {
            id: id.into(),
            ..Default::default()
        };
        node.description.get_or_insert_default().hostname = hostname.into();
        let mut task = Task {
            id: format!("taskof{id}"),
            node_id: id.into(),
            ..Default::default()
        };
        let status = task.status.get_or_insert_default();
        status.set_state(TaskState::Pending);
        status.err = "insufficient resources".into();
        for target in [Target::Node(node), Target::Task(task)] {
            actions.push(action(StoreActionKind::StoreActionCreate, target));
        }
    }
    append_request(
        &new,
        &ring,
        InternalRaftRequest {
            id: 2,
            action: actions,
        },
    );

    // `inspect` names the host and the time of the last write. It also describes the raft member,
    // the service with its image (the trailing space shows that the digest is cut off), and the
    // task's error.
    let text = |arguments: &[&str]| single_spaced_lines(&stdout(&swarm_db(arguments))).join("\n");
    let dir = path_text(&new);
    let opening = "Cluster cluster1\nHost alpha, node node1\n";
    let report = text(&["inspect", dir]);
    assert!(
        report.starts_with(&format!("{opening}Last write {WRITTEN}\nStatus OK")),
        "{report}"
    );
    assert_contains(&report, "abc alpha 127.0.0.1:2377 voter");
    assert_contains(&report, "replicated 2, nginx:1.27 ");
    assert_contains(&report, "on alpha: insufficient resources");

    // `ls` adds a node's ID where its hostname is ambiguous.
    assert_contains(&text(&["ls", dir, "task"]), "on beta (node3):");

    // `log` gives an entry's time and the names of its objects, and `diff` the changed fields.
    assert_contains(
        &text(&["log", dir]),
        &format!("{WRITTEN} update service needle-service-3, create node alpha"),
    );
    assert_contains(
        &text(&["diff", path_text(&old), dir]),
        "spec.replicated, spec.task, meta.updatedAt",
    );

    // `backup` prints the path of the new backup. The report on it gives the time of the backup
    // instead, which is now; "20" is the start of the year. A backup has no raft log, and that must
    // not be reported as unreadable.
    let backup = text(&["backup", dir, path_text(&backups)]);
    let report = text(&["inspect", &backup]);
    assert!(
        report.starts_with(&format!("{opening}Backed up 20")),
        "{report}"
    );
    assert_contains(&report, "Status OK (a backup");
    assert!(!report.contains("unreadable"), "{report}");
}

#[test]
fn directories_with_different_unlock_keys_are_compared() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let (first, second) = (temp.path().join("first"), temp.path().join("second"));
    let other_key: Vec<u8> = (100..132).collect();
    create_stopped_manager(&first, 4, Some(&kek()));
    create_stopped_manager(&second, 4, Some(&other_key));
    let file = temp.path().join("second.key");
    let key = format!(
        "SWMKEY-1-{}",
        data_encoding::BASE64_NOPAD.encode(&other_key)
    );
    std::fs::write(&file, key).expect("write succeeds");
    let output = swarm_db(&[
        "diff",
        path_text(&first),
        path_text(&second),
        "--unlock-key",
        UNLOCK_KEY,
        "--second-unlock-key-file",
        path_text(&file),
    ]);
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
}

#[test]
fn diff_exit_status_survives_closed_pipe() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let (first, second) = (temp.path().join("first"), temp.path().join("second"));
    create_stopped_manager(&first, 2, None);
    // Enough differences to overflow the output buffer.
    create_stopped_manager(&second, 150, None);
    let mut child = command(&[
        "diff",
        path_text(&first),
        path_text(&second),
        "--format",
        "json",
    ])
    .stdout(Stdio::piped())
    .stderr(Stdio::null())
    .spawn()
    .expect("swarm-db runs");
    drop(child.stdout.take());
    assert_eq!(
        child.wait().expect("swarm-db exits").code(),
        Some(EXIT_DIFFERENT)
    );
}

#[test]
fn one_key_on_standard_input_opens_several_directories() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let (first, second) = (temp.path().join("first"), temp.path().join("second"));
    create_stopped_manager(&first, 4, Some(&kek()));
    copy(&first, &second);
    let (first, second) = (path_text(&first), path_text(&second));
    let with_key = |arguments: &[&str]| {
        let mut child = command(&[arguments, &["--unlock-key-file", "-"]].concat())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("swarm-db runs");
        let mut stdin = child.stdin.take().expect("stdin is piped");
        stdin
            .write_all(UNLOCK_KEY.as_bytes())
            .expect("write succeeds");
        drop(stdin);
        child.wait_with_output().expect("swarm-db exits")
    };
    let output = with_key(&["diff", first, second]);
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
}

#[test]
fn undecodable_records_are_shown_under_their_tables_and_reported() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let (first, second) = (temp.path().join("first"), temp.path().join("second"));
    let ring = create_manager_with_secret(&first, None);
    copy(&first, &second);
    let targets = ["drain", "later"].into_iter().flat_map(|table| {
        let kind = format!("swarmmanager.{table}");
        let annotations = Some(Annotations {
            name: kind.clone(),
            ..Default::default()
        });
        let extension = Extension {
            id: table.into(),
            annotations: annotations.clone(),
            ..Default::default()
        };
        let mut row = Resource {
            id: format!("{table}-1"),
            annotations,
            kind,
            ..Default::default()
        };
        row.payload.get_or_insert_default().value = vec![0xff];
        [Target::Extension(extension), Target::Resource(row)]
    });
    let create = |target| action(StoreActionKind::StoreActionCreate, target);
    let action = targets.map(create).collect();
    append_request(&second, &ring, InternalRaftRequest { id: 2, action });

    let (a, b) = (path_text(&first), path_text(&second));
    let text = |arguments: &[&str]| single_spaced_lines(&stdout(&swarm_db(arguments))).join("\n");
    assert_contains(&text(&["ls", b, "drain"]), "drain-1 cannot be decoded");
    assert_contains(&text(&["inspect", b]), " resource 1");
    let diff = text(&["diff", a, b]);
    assert_contains(&diff, "added drain - drain-1");
    assert_contains(&diff, "\ndrain 0 1 0 0 0");
    let output = swarm_db(&["verify", b, "--index"]);
    assert_eq!(output.status.code(), Some(EXIT_CORRUPT));
    assert_contains(&stdout(&output), "drain-1: drain record is unreadable");
    assert_contains(&stdout(&output), "has no table swarmmanager.later");
}

#[test]
fn undecodable_task_labels_are_reported() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path().join("state");
    let ring = create_manager_with_secret(&dir, None);
    let mut task = Task {
        id: "t1".into(),
        ..Default::default()
    };
    let labels = [("failures", "2"), ("lacks", "luck"), ("window", "night")];
    let labels = labels.map(|(name, value)| (format!("swarmmanager.{name}"), value.to_owned()));
    task.annotations.get_or_insert_default().labels = labels.into();
    let action = vec![action(
        StoreActionKind::StoreActionCreate,
        Target::Task(task),
    )];
    append_request(&dir, &ring, InternalRaftRequest { id: 2, action });

    let output = swarm_db(&["verify", path_text(&dir), "--index"]);
    assert_eq!(output.status.code(), Some(EXIT_CORRUPT));
    let text = stdout(&output);
    assert_contains(&text, "task t1: label swarmmanager.lacks is unreadable");
    assert_contains(&text, "task t1: label swarmmanager.window is unreadable");
    assert_contains(&text, "\n2 faults\n");
}

#[test]
fn statistics_add_up() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    create_manager_with_secret(temp.path(), None);
    // An unused database of 100 bytes, which the next start would remove.
    std::fs::create_dir(temp.path().join("raft/db/7")).expect("create the directory");
    std::fs::write(temp.path().join("raft/db/7/x.sst"), [0; 100]).expect("write succeeds");
    std::fs::write(temp.path().join("raft/BALLAST"), [0; 77]).expect("write succeeds");
    let report = json(&["stats", path_text(temp.path())]);
    let tables = report["tables"].as_array().expect("the value is an array");
    let table = |name: &str| tables.iter().find(|table| table["table"] == name);
    let services = table("service").expect("the table is listed");
    let live_bytes: usize = (2..=6)
        .map(|index| service(index).encode_to_vec().len())
        .sum();
    assert_eq!(services["rows"], 5);
    assert_eq!(services["live_bytes"], live_bytes);
    assert!(services["sealed_bytes"].as_u64() > Some(live_bytes as u64));
    assert_eq!(table("secret").expect("the table is listed")["rows"], 1);
    let largest = report["largest"].as_array().expect("the value is an array");
    assert_eq!(largest.len(), 6);
    let sizes = largest.iter().map(|object| object["bytes"].as_u64());
    assert!(sizes.is_sorted_by(|a, b| a >= b));
    // The raft log has six service creations, because it also counts the one in entry 1.
    let changes = &report["log"]["changes"];
    assert_eq!(changes[0]["table"], "secret");
    assert_eq!(
        (&changes[1]["table"], &changes[1]["changes"]),
        (&"service".into(), &6.into())
    );
    assert_eq!(report["log"]["entries"], 7);
    assert_eq!(report["reclaimable"]["leftover_bytes"], 100);
    assert_eq!(report["unreadable_rows"], 0);
    let kinds = report["files"].as_array().expect("the value is an array");
    let is_ballast = |files: &&Value| files["kind"] == "ballast (reserved for a full disk)";
    let ballast = kinds.iter().find(is_ballast).expect("the kind is listed");
    assert_eq!(ballast["bytes"], 77);
    let bytes: u64 = kinds.iter().filter_map(|kind| kind["bytes"].as_u64()).sum();
    let total_bytes: usize = read_files(temp.path()).values().map(Vec::len).sum();
    assert_eq!(bytes, total_bytes as u64);
    let text = stdout(&swarm_db(&["stats", path_text(temp.path())]));
    assert!(text.contains("100 at the next start"), "{text}");
}

/// Decodes length-prefixed entries.
fn mode_of(file: &Path) -> u32 {
    std::fs::metadata(file).expect("the file exists").mode() & 0o777
}

fn service_names(snapshot: &Snapshot) -> Vec<String> {
    let services = snapshot.store.as_ref().map(|store| &store.services);
    let specs = services
        .into_iter()
        .flatten()
        .filter_map(|s| s.spec.as_ref());
    specs
        .filter_map(|spec| Some(spec.annotations.as_ref()?.name.clone()))
        .collect()
}

#[test]
fn export_writes_swarmkit_snapshot() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let state = temp.path().join("state");
    create_manager_with_secret(&state, Some(&kek()));
    let before = read_files(&state);
    let file = temp.path().join("state.pb");
    let (dir, out) = (path_text(&state), path_text(&file));
    // Without the unlock key, the export fails and leaves no partial file.
    assert_eq!(swarm_db(&["export", dir, out]).status.code(), Some(1));
    assert_eq!(
        std::fs::read_dir(temp.path())
            .expect("list the directory")
            .count(),
        1
    );

    let output = swarm_db(&["export", dir, out, "--unlock-key", UNLOCK_KEY]);
    assert!(output.status.success(), "{}", stderr(&output));
    assert_contains(&stderr(&output), "clear text");
    assert_eq!(mode_of(&file), 0o600);
    let content = std::fs::read(&file).expect("the file exists");
    let snapshot = Snapshot::decode(content.as_slice()).expect("the snapshot decodes");
    let expected: Vec<String> = (2..=6).map(service_name).collect();
    assert_eq!(service_names(&snapshot), expected);
    let secrets = &snapshot.store.as_ref().expect("the store is set").secrets;
    assert_eq!(
        secrets[0].spec.as_ref().expect("the spec is set").data,
        b"needle-one"
    );
    let members = snapshot.membership.expect("the membership is set");
    assert_eq!(
        (members.members[0].raft_id, &members.removed[..]),
        (0xabc, &[0xdead][..])
    );

    let second_export = swarm_db(&["export", dir, out, "--unlock-key", UNLOCK_KEY]);
    assert_eq!(second_export.status.code(), Some(1));
    assert_contains(&stderr(&second_export), "already exists");
    let path_in_state_dir = path_text(&state).to_owned() + "/raft/state.pb";
    let output = swarm_db(&[
        "export",
        dir,
        &path_in_state_dir,
        "--unlock-key",
        UNLOCK_KEY,
    ]);
    assert_contains(&stderr(&output), "is inside the state directory");
    assert!(read_files(&state) == before, "the directory was modified");
}

#[test]
fn commands_accept_a_backup_as_directory() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let state = temp.path().join("state");
    let ring = create_manager_with_secret(&state, None);
    let backups = temp.path().join("backups");
    let output = swarm_db(&["backup", path_text(&state), path_text(&backups)]);
    assert!(output.status.success(), "{}", stderr(&output));
    let backup = stdout(&output).trim_end().to_owned();
    let before = read_files(&backups);
    let exit_code = |arguments: &[&str]| swarm_db(arguments).status.code();
    assert_eq!(exit_code(&["diff", path_text(&state), &backup]), Some(0));
    assert_eq!(exit_code(&["stats", &backup]), Some(0));
    assert_eq!(
        exit_code(&["export", &backup, &(backup.clone() + ".pb")]),
        Some(0)
    );
    let output = swarm_db(&["verify", &backup, "--index"]);
    assert!(output.status.success(), "{}", stdout(&output));
    assert_contains(&stdout(&output), "which has no log");
    for command in ["inspect", "verify", "stats", "history"] {
        let output = swarm_db(&[command, path_text(&backups)]);
        assert_eq!(output.status.code(), Some(1), "{command}");
        assert_contains(&stderr(&output), &format!("such as the newest: {backup}"));
    }
    let mut after = read_files(&backups);
    after.retain(|file, _| !path_text(file).ends_with(".pb"));
    assert!(after == before, "the directory was modified");

    let request = InternalRaftRequest {
        id: 3,
        action: vec![action(
            StoreActionKind::StoreActionRemove,
            Target::Service(service(4)),
        )],
    };
    append_request(&state, &ring, request);
    assert_eq!(
        exit_code(&["diff", path_text(&state), &backup]),
        Some(EXIT_DIFFERENT)
    );
}
