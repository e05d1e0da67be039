//! `swarm-db recover`.

use crate::member::{Member, create_node_key, read_files};
use crate::tools::{assert_contains, path_text, stderr, stdout, swarm_db};
use std::path::Path;
use swarm_manager::api::raftpb::ConfState;
use swarm_manager::api::types::RaftMember;
use swarm_manager::storage::dir::state_dir::StateDir;
use swarm_manager::storage::log::Identity;
use swarm_manager::storage::{CommittedEntry, Membership, Payload};

/// Creates a stopped member of a five-member group, whose log ends at `last_index`.
fn create_survivor(dir: &Path, raft_id: u64, last_index: u64, cluster: &str) {
    let dir = StateDir::open(dir).expect("open the state directory");
    let ring = create_node_key(&dir, None);
    let mut member = Member::open(dir, &ring);
    member.create_service();
    let identity = Identity {
        raft_id,
        node_id: format!("node{raft_id}"),
        cluster_id: cluster.to_owned(),
        address: format!("10.0.0.{raft_id}:2377"),
        created_unix_s: 1_700_000_000,
    };
    let log = &mut member.stores.log;
    log.set_identity(identity).expect("set the identity");
    let group = Membership {
        conf_state: ConfState {
            voters: (1..=5).collect(),
            ..ConfState::default()
        },
        members: (1..=5)
            .map(|raft_id| RaftMember {
                raft_id,
                node_id: format!("node{raft_id}"),
                ..RaftMember::default()
            })
            .collect(),
        removed: Vec::new(),
    };
    let index = member.append();
    let entry = CommittedEntry {
        index,
        term: 1,
        payload: Payload::Membership(group),
    };
    member
        .store
        .apply(vec![entry])
        .expect("apply the membership");
    // `create_service` appends one entry and returns its index.
    while member.create_service() < last_index {}
    member
        .stores
        .log
        .update_watermark()
        .expect("update the watermark");
    member.stores.db.flush().expect("flush the database");
}

#[test]
fn plan_recommends_longest_log_and_rejects_mismatched_directories() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = |name: &str| temp.path().join(name);
    let path_of = |name: &str| path_text(&dir(name)).to_owned();
    for (name, raft_id, last_index, cluster) in [
        ("short", 1, 12, "one"),
        ("long", 2, 52, "one"),
        ("third", 3, 30, "one"),
        ("foreign", 4, 80, "other"),
        ("duplicate", 2, 60, "one"),
    ] {
        create_survivor(&dir(name), raft_id, last_index, cluster);
    }
    let before = read_files(temp.path());
    let recover = |names: &[&str]| {
        let names: Vec<String> = names.iter().map(|name| path_of(name)).collect();
        let mut arguments = vec!["recover", "--plan"];
        arguments.extend(names.iter().map(String::as_str));
        swarm_db(&arguments)
    };

    let plan = recover(&["short", "long"]);
    let text = stdout(&plan);
    assert!(plan.status.success(), "{}", stderr(&plan));
    assert!(
        text.contains("2 of 5 managers are available and quorum is 3"),
        "{text}"
    );
    let start_command = format!("swarmd --state-dir {} --force-new-cluster", path_of("long"));
    assert!(text.contains(&start_command), "{text}");
    let warning = format!(
        "Choosing {} instead would lose 40 entries.",
        path_of("short")
    );
    assert!(text.contains(&warning), "{text}");

    // With a majority there is nothing to recover.
    let text = stdout(&recover(&["short", "long", "third"]));
    assert!(text.contains("no recovery is needed"), "{text}");
    assert!(!text.contains("--force-new-cluster"), "{text}");

    for (names, reason) in [
        (&["long", "foreign"][..], "belongs to cluster other"),
        (&["long", "duplicate"], "copies of one member, 2"),
        (&["long", "missing"], "missing"),
        (&[], "--plan"),
    ] {
        let output = recover(names);
        assert!(!output.status.success(), "{names:?}");
        assert!(stderr(&output).contains(reason), "{}", stderr(&output));
    }
    assert!(read_files(temp.path()) == before, "--plan modified a file");
}

#[test]
fn plan_prefers_a_survivor_with_an_intact_database() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let (intact, corrupt) = (temp.path().join("intact"), temp.path().join("corrupt"));
    create_survivor(&intact, 1, 12, "one");
    create_survivor(&corrupt, 2, 52, "one");
    let tables = read_files(&corrupt).into_iter();
    let tables = tables.filter(|(path, _)| path_text(path).ends_with(".sst"));
    let largest = tables.max_by_key(|(_, content)| content.len());
    let (path, mut content) = largest.expect("find a table file");
    content[10] ^= 1;
    std::fs::write(corrupt.join(path), content).expect("write the table file");
    let (intact, corrupt) = (path_text(&intact), path_text(&corrupt));

    let text = stdout(&swarm_db(&["recover", "--plan", corrupt, intact]));
    assert_contains(&text, &format!("start from {intact}:"));
    assert_contains(&text, "is corrupt at offset");
    assert_contains(&text, "This loses 40 entries");
    let text = stdout(&swarm_db(&["recover", "--plan", corrupt]));
    assert_contains(&text, "--force-new-cluster --accept-corruption");

    // A directory that cannot start at all is skipped only if it has no later entries.
    std::fs::remove_file(Path::new(corrupt).join("raft/db/1/CURRENT")).expect("remove CURRENT");
    let text = stderr(&swarm_db(&["recover", "--plan", corrupt, intact]));
    assert_contains(&text, "is unusable, but may hold later entries");
    assert_contains(&text, &format!("plan again with only {intact}"));
    let later = temp.path().join("later");
    create_survivor(&later, 3, 60, "one");
    let later = path_text(&later);
    let text = stdout(&swarm_db(&["recover", "--plan", corrupt, later]));
    assert_contains(&text, &format!("Warning: cannot recover from {corrupt}"));
    assert_contains(&text, &format!("start from {later}:"));
    assert!(!swarm_db(&["recover", "--plan", corrupt]).status.success());
}
