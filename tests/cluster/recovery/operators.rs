//! Recovery by an ordinary operator, who follows the messages and makes at most one mistake.

use std::path::Path;

use crate::harness::members::{
    clone_node, config_count, config_spec, create_config, id_of, kill_together, leader_of,
    read_files, rejoin, salvage, start_managers, status, wait_acknowledged, wait_compacted,
    wait_converged,
};
use crate::harness::mounts::SmallDisk;
use crate::harness::swarmd::Swarmd;
use crate::harness::{
    TIMEOUT, assert_contains, failure_stderr, output_text, recipe, stdout, wait_for,
};
use crate::recovery::corruption::{corrupt_sst_file, overwrite};
use crate::recovery::mistakes::{
    FORCE, back_up, create_large_config, join, quarantined_copies, set_flags, swarm_db,
    wait_config, wait_status,
};
use swarm_manager::api::types::CreateConfigRequest;
use swarm_manager::identity::NodeKey;
use swarm_manager::storage::RaftStores;
use swarm_manager::storage::dir::state_dir::StateDir;

const FIRST_LOG_FILE: &str = "raft/log/0000000000000001.raftlog";

/// Runs the first quoted command in `message` that starts with `program`, exactly as printed.
fn follow(node: &Swarmd, message: &str, program: &str) -> String {
    let command = message.split('`').find(|part| part.starts_with(program));
    let command = command.unwrap_or_else(|| panic!("no `{program}` in: {message}"));
    let socket = [("SWARM_SOCKET", node.socket().display().to_string())];
    recipe::run(command, node.dir.path(), &socket)
        .output
        .clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn at_most_one_of_several_forced_managers_proceeds() {
    let mut nodes = start_managers(3);
    create_config(&nodes[0], "acknowledged").await;
    wait_acknowledged(&nodes);
    kill_together(&mut nodes);
    for node in &mut nodes {
        set_flags(node, &[FORCE]);
        node.spawn();
    }
    let mut proceeded = Vec::new();
    for node in &mut nodes {
        if node.wait_ready_or_exit() {
            proceeded.push(node);
        } else {
            assert_eq!(node.wait_exit().code(), Some(2));
            assert!(!node.state_dir().join("safety/force-new-cluster").exists());
        }
    }
    assert_eq!(proceeded.len(), 1);
    wait_config(proceeded[0], "acknowledged");
}

#[tokio::test(flavor = "multi_thread")]
async fn flag_beside_a_leader_starts_an_ordinary_member_now_and_later() {
    let mut nodes = start_managers(3);
    let epoch = status(&nodes[0])["epoch"].clone();
    nodes[2].kill();
    create_config(&nodes[0], "acknowledged").await;
    set_flags(&mut nodes[2], &[FORCE]);
    nodes[2].spawn();
    nodes[2].wait_line("the cluster has a leader");
    wait_converged(&nodes);
    let refusal = failure_stderr(&nodes[2].ctl_output(&["cluster", "recover"]));
    assert_contains(&refusal, "have a quorum");

    kill_together(&mut nodes);
    nodes[2].start_and_wait_for_socket();
    assert_eq!(status(&nodes[2])["epoch"], epoch);
}

#[tokio::test(flavor = "multi_thread")]
async fn returning_majority_is_fenced_until_it_rejoins() {
    let mut nodes = start_managers(3);
    nodes[2].kill();
    create_config(&nodes[0], "only-on-the-dark-site").await;
    kill_together(&mut nodes);
    nodes[2].start_and_wait_for_socket();
    nodes[2].ctl(&["cluster", "recover"]);
    create_config(&nodes[2], "after").await;

    nodes[..2]
        .iter_mut()
        .for_each(Swarmd::start_and_wait_for_socket);
    let term = status(&nodes[0])["term"].clone();
    let advice = [0, 1].map(|index| wait_status(&nodes[index], "swarm-db rejoin"));
    // This waits for a leader for several election timeouts.
    assert_contains(
        &failure_stderr(&nodes[0].ctl_output(&["config", "ls"])),
        "fenced",
    );
    assert_eq!(status(&nodes[0])["term"], term);
    assert!(!wait_status(&nodes[2], "split brain").contains("swarm-db rejoin"));
    assert!(quarantined_copies(&nodes[0]).is_empty());

    for (node, advice) in nodes.iter_mut().zip(advice) {
        node.stop();
        let inspection = swarm_db("inspect", &[&node.state_dir()]);
        assert_contains(&output_text(&inspection), "intact, but fenced");
        assert_eq!(inspection.status.code(), Some(2));

        follow(node, &advice, "swarm-db rejoin");
        node.start_and_wait_for_socket();
    }
    wait_converged(&nodes);
    wait_config(&nodes[0], "after");
    let copy = quarantined_copies(&nodes[0]).remove(0);
    assert_contains(
        &output_text(&swarm_db("inspect", &[&copy])),
        "only-on-the-dark-site",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_runs_rank_a_deposed_leader_below_a_shorter_log() {
    let mut nodes = start_managers(3);
    let leader = leader_of(&nodes);
    nodes.swap(0, leader);
    let control = nodes[0].control().await;
    wait_acknowledged(&nodes);
    kill_together(&mut nodes[1..]);
    let writes = (0..30).map(|number| {
        let spec = Some(config_spec(&format!("uncommitted-{number}"), vec![1]));
        let mut control = control.clone();
        async move { control.create_config(CreateConfigRequest { spec }).await }
    });
    futures::future::join_all(writes).await;
    nodes[0].kill();
    nodes[1..]
        .iter_mut()
        .for_each(Swarmd::start_and_wait_for_socket);
    create_config(&nodes[1], "acknowledged").await;
    nodes[2].kill();

    let stopped = stdout(
        nodes[0]
            .command()
            .args([FORCE, "--dry-run"])
            .output()
            .unwrap(),
    );
    let running = nodes[1].ctl(&["cluster", "recover", "--dry-run"]);
    let [deposed, follower] = [stopped.unwrap(), running].map(|text| {
        assert_contains(&text, "highest term");
        let (_, entry) = text.split_once("Last entry: term ").unwrap();
        assert_contains(entry, " ago");
        let (term, _) = entry.split_once(", index ").unwrap();
        term.parse::<u64>().unwrap()
    });
    assert!(deposed < follower);
    assert_eq!(status(&nodes[1])["members"].as_array().unwrap().len(), 3);

    // The wrong choice is refused while the right one runs.
    set_flags(&mut nodes[0], &[FORCE]);
    assert_contains(
        &nodes[0].start_expecting_failure(),
        "has entries that this one lacks",
    );
    nodes[1].kill();
    set_flags(&mut nodes[1], &[FORCE]);
    nodes[1].spawn();
    nodes[1].wait_line(&format!("Last entry: term {follower}"));
    wait_config(&nodes[1], "acknowledged");
}

#[tokio::test(flavor = "multi_thread")]
async fn advised_command_works_at_every_loss_of_quorum() {
    let mut node = Swarmd::start(&[]);
    node.kill();
    set_flags(&mut node, &[FORCE]);
    node.start_and_wait_ready();
    for round in 1..=2 {
        let mut other = join(&node, "manager");
        wait_status(&node, "2 of 2 reachable");
        other.kill();
        let advice = wait_status(&node, "swarmctl cluster recover`");
        follow(&node, &advice, "swarmctl cluster recover");
        create_config(&node, &format!("c{round}")).await;
        assert_eq!(config_count(&node).await, round);
    }
}

#[test]
fn start_drops_corrupt_applied_entries() {
    let mut node = Swarmd::start(&[]);
    for name in ["c1", "c2"] {
        create_large_config(&node, name);
    }
    node.stop();
    overwrite(&node.state_dir().join(FIRST_LOG_FILE), 200_000);
    let verify = |node: &Swarmd| stdout(swarm_db("verify", &[&node.state_dir()]));
    assert_contains(&verify(&node).unwrap_err(), "start the manager as usual");
    node.start_and_wait_ready();
    wait_config(&node, "c1");
    node.stop();
    verify(&node).unwrap();
}

#[test]
fn manager_that_restarts_on_a_full_disk_accepts_deletions() {
    let mut node = Swarmd::prepare(&[]);
    let Some(disk) = SmallDisk::mount(&node.state_dir(), "200m") else {
        return;
    };
    node.start_and_wait_ready();
    create_large_config(&node, "obsolete");
    node.kill();
    disk.fill_leaving(0);
    node.start_and_wait_for_socket();
    node.ctl(&["config", "rm", "obsolete"]);
    drop(node);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
async fn raft_data_beside_a_worker_certificate_is_salvaged() {
    let mut nodes = start_managers(2);
    create_config(&nodes[0], "acknowledged").await;
    let [manager, mut node] = [nodes.remove(0), nodes.remove(0)];
    // The demotion is interrupted between the new certificate and the erasure of the data.
    node.kill();
    node.hold_at("supervisor::demoted");
    node.start_and_wait_for_socket();
    manager.ctl(&["node", "demote", "--wait", &id_of(&node)]);
    node.wait_line("demoted to worker");
    node.kill();
    node.env.clear();
    drop(manager);

    // The first start moves the data to the quarantine directory.
    node.spawn();
    node.wait_line("state quarantined");
    node.kill();
    set_flags(&mut node, &[FORCE]);
    let refusal = node.start_expecting_failure();
    follow(&node, &refusal, "swarm-db salvage");
    node.start_and_wait_ready();
    create_config(&node, "after").await;
    assert_eq!(config_count(&node).await, 2);
    assert!(node.ctl(&["node", "ls"]).contains("Leader"));
}

#[tokio::test(flavor = "multi_thread")]
async fn salvage_does_not_prefer_an_old_copy_to_a_newer_backup() {
    let mut nodes = start_managers(3);
    create_config(&nodes[0], "early").await;
    wait_config(&nodes[2], "early");
    nodes[2].stop();
    rejoin(&nodes[2], None);
    nodes[2].start_and_wait_for_socket();
    wait_converged(&nodes);
    create_config(&nodes[0], "later").await;
    wait_config(&nodes[2], "later");
    let backup = back_up(&nodes[2]);
    kill_together(&mut nodes);

    let mut node = nodes.remove(2);
    std::fs::remove_dir_all(node.state_dir().join("raft")).unwrap();
    set_flags(&mut node, &[FORCE]);
    assert_contains(&node.start_expecting_failure(), "swarm-db salvage");
    let refuse = |node: &Swarmd| {
        let files = || {
            let mut files = read_files(&node.state_dir());
            files.remove(&node.state_dir().join("LOCK"));
            files
        };
        let before = files();
        let refusal = failure_stderr(&swarm_db("salvage", &[&node.state_dir()]));
        assert_contains(&refusal, &format!("{} is newer", backup.display()));
        assert!(files() == before, "{refusal}");
        refusal
    };

    // The operator insists on the copy.
    let mut other = clone_node(&node);
    let report = follow(&other, &refuse(&other), "swarm-db salvage");
    super::interrupted::assert_only_later_writes_are_lost(&report);
    assert_contains(
        &report,
        &format!("--state-dir {} ", other.state_dir().display()),
    );
    set_flags(&mut other, &[FORCE]);
    other.start_and_wait_for_socket();
    wait_config(&other, "early");
    assert_eq!(config_count(&other).await, 1);
    other.stop();

    // Naming a copy never replaces newer data.
    for copy in quarantined_copies(&other) {
        let refusal = failure_stderr(&swarm_db("salvage", &[&copy]));
        assert_contains(&refusal, "not the newest data");
    }

    let refusal = refuse(&node);
    follow(&node, &refusal, "mv ");
    follow(&node, &refusal, "swarm-db restore");
    node.start_and_wait_for_socket();
    wait_config(&node, "later");
}

#[tokio::test(flavor = "multi_thread")]
async fn salvage_says_what_is_lost_and_keeps_the_original() {
    let mut node = Swarmd::start(&[]);
    node.compact_often().await;
    for number in 0..5 {
        create_large_config(&node, &format!("large-{number}"));
    }
    for number in 0..30 {
        create_config(&node, &format!("small-{number}")).await;
    }
    wait_compacted(&node);
    // A restart moves the configs into a table file.
    node.stop();
    node.start_and_wait_ready();
    node.stop();
    let intact = failure_stderr(&swarm_db("salvage", &[&node.state_dir()]));
    assert_contains(&intact, "nothing to salvage");

    corrupt_sst_file(&node);
    set_flags(&mut node, &[FORCE]);
    let refusal = node.start_expecting_failure();
    let original = read_files(&node.state_dir().join("raft/db"));
    let report = follow(&node, &refusal, "swarm-db salvage");
    let (_, lost) = report.split_once("Lost: ").unwrap();
    let (lost, _) = lost.split_once(" of 35 config objects").unwrap();
    let lost: usize = lost.parse().unwrap();
    let copy = quarantined_copies(&node).remove(0);
    assert!(
        read_files(&copy.join("raft/db"))
            .values()
            .eq(original.values())
    );
    stdout(swarm_db("verify", &[&node.state_dir()])).unwrap();

    assert!(lost < 35, "{report}");
    node.start_and_wait_ready();
    assert_eq!(config_count(&node).await, 35 - lost);
    let joiner = join(&node, "manager");
    wait_converged(&[node, joiner]);
}

/// The second half of the table file holds the node's own record, but not the cluster's keys.
#[tokio::test(flavor = "multi_thread")]
async fn manager_runs_again_after_its_only_table_of_objects_is_halved() {
    let mut node = Swarmd::start(&[]);
    node.compact_often().await;
    for number in 0..5 {
        create_large_config(&node, &format!("large-{number}"));
    }
    for number in 0..30 {
        create_config(&node, &format!("small-{number}")).await;
    }
    wait_compacted(&node);
    node.stop();
    // Opening the stores moves the WAL into table files, and writes no object.
    {
        let dir = StateDir::open(node.state_dir()).unwrap();
        let ring = NodeKey::read(&dir, &[]).unwrap().ring().unwrap();
        RaftStores::open(&dir, &ring, &Default::default()).unwrap();
    }
    let files = read_files(&node.state_dir().join("raft/db/1"));
    let (table, content) = files
        .iter()
        .max_by_key(|(_, content)| content.len())
        .unwrap();
    std::fs::write(table, &content[..content.len() / 2]).unwrap();

    let refusal = node.start_expecting_failure();
    let shown = output_text(&swarm_db("inspect", &[&node.state_dir()]));
    assert_contains(&shown, &format!("{} is damaged", table.display()));
    assert_contains(&shown, "large-");
    let report = follow(&node, &refusal, "swarm-db salvage");
    assert_contains(&report, "this node's record");
    set_flags(&mut node, &[FORCE]);
    node.start_and_wait_ready();
    create_config(&node, "after").await;
    let configs = node.ctl(&["config", "ls"]);
    for name in (0..5).map(|number| format!("large-{number}")) {
        assert_ne!(configs.contains(&name), report.contains(&name), "{report}");
    }
    let joiner = join(&node, "manager");
    wait_converged(&[node, joiner]);
}

/// A log that was never compacted makes up for the database, and the database for applied entries.
#[tokio::test(flavor = "multi_thread")]
async fn salvage_loses_nothing_while_the_log_or_the_database_is_intact() {
    let faults: [fn(&Path); 2] = [
        |dir| std::fs::remove_dir_all(dir.join("raft/db")).unwrap(),
        |dir| std::fs::remove_dir_all(dir.join("raft/log")).unwrap(),
    ];
    let mut nodes = start_managers(2);
    create_config(&nodes[0], "acknowledged").await;
    wait_config(&nodes[0], "acknowledged");
    kill_together(&mut nodes);
    for fault in faults {
        let mut node = clone_node(&nodes[0]);
        fault(&node.state_dir());
        assert_contains(&node.start_expecting_failure(), "swarm-db salvage");
        salvage(&node);
        // Salvaged data may lack votes and entries, so it never resumes as a member.
        assert_contains(&node.start_expecting_failure(), FORCE);
        set_flags(&mut node, &[FORCE]);
        node.start_and_wait_ready();
        wait_config(&node, "acknowledged");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_command_on_the_wrong_node_changes_nothing() {
    let mut manager = Swarmd::start(&[]);
    create_config(&manager, "acknowledged").await;
    let mut worker = join(&manager, "worker");
    let refusal = failure_stderr(&worker.ctl_output(&["cluster", "recover"]));
    assert_contains(&refusal, "not a swarm manager");
    worker.kill();
    let empty = Swarmd::prepare(&[]);
    let refuse = |command, node: &Swarmd| {
        let files = || {
            node.state_dir().exists().then(|| {
                let mut files = read_files(&node.state_dir());
                files.remove(&node.state_dir().join("LOCK"));
                files
            })
        };
        let before = files();
        let refusal = failure_stderr(&swarm_db(command, &[&node.state_dir()]));
        assert!(files() == before, "{refusal}");
        refusal
    };
    for command in ["rejoin", "salvage"] {
        let running = failure_stderr(&swarm_db(command, &[&manager.state_dir()]));
        assert_contains(&running, "is in use");
        assert_contains(&refuse(command, &empty), "no state directory");
    }
    assert_contains(&refuse("rejoin", &worker), "is a worker");
    assert_contains(&refuse("salvage", &worker), "no complete raft data");
    manager.kill();
    assert_contains(&refuse("rejoin", &manager), "knows no other");

    // A sole manager that has given up its data creates no cluster, and can take the data back.
    // The empty logs of its failed joins do not displace the copy.
    for _ in 0..4 {
        rejoin(&manager, Some(&worker));
        manager.spawn();
        manager.wait_line("join attempt failed");
        manager.kill();
    }
    super::interrupted::assert_only_later_writes_are_lost(&salvage(&manager));
    set_flags(&mut manager, &[FORCE]);
    manager.start_and_wait_ready();
    wait_config(&manager, "acknowledged");
}

/// A unit cannot be given a flag for one start, so it waits for the command instead.
#[tokio::test(flavor = "multi_thread")]
async fn restored_manager_under_systemd_waits_for_the_recover_command() {
    let mut node =
        start_restored(|node| node.env.push(("NOTIFY_SOCKET".into(), "@unused".into()))).await;
    for command in [&["cluster", "status"][..], &["doctor"]] {
        wait_for("the next command is named", TIMEOUT, || {
            let error = failure_stderr(&node.ctl_output(command));
            error.find("swarmctl cluster recover`").ok_or(error)
        });
    }
    assert_contains(&node.ctl(&["cluster", "recover"]), "The cluster is running");
    wait_config(&node, "acknowledged");
    node.assert_no_warning();
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_manager_that_waits_for_init_also_waits_for_the_recover_command() {
    let mut node = start_restored(crate::harness::pair::configure_wait_for_init).await;
    assert_contains(&node.ctl(&["cluster", "recover"]), "The cluster is running");
    wait_config(&node, "acknowledged");
    node.assert_no_warning();
}

/// Restores a manager's backup, and starts it with the changes of `configure`.
async fn start_restored(configure: fn(&mut Swarmd)) -> Swarmd {
    let mut node = Swarmd::start(&[]);
    create_config(&node, "acknowledged").await;
    let backup = back_up(&node);
    node.kill();
    std::fs::remove_dir_all(node.state_dir()).unwrap();
    stdout(swarm_db("restore", &[&backup, &node.state_dir()])).unwrap();

    configure(&mut node);
    node.spawn();
    node.wait_line("restored state awaits recovery");
    node
}

/// The forced recovery is complete by then, so the next start is an ordinary one.
#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
#[test]
fn restored_manager_that_crashes_before_the_pause_still_pauses() {
    let mut node = Swarmd::start(&[]);
    crate::harness::members::start_joiner(&node, "worker", &[]).kill();
    let backup = back_up(&node);
    node.kill();
    std::fs::remove_dir_all(node.state_dir()).unwrap();
    stdout(swarm_db("restore", &[&backup, &node.state_dir()])).unwrap();
    set_flags(&mut node, &[FORCE]);
    super::failpoints::kill_at_failpoint(&mut node, "manager::pause", 1);
    node.spawn();
    node.wait_exit();
    node.env.clear();
    set_flags(&mut node, &[]);
    for _ in 0..2 {
        node.start_and_wait_ready();
        assert_contains(
            &stdout(node.ctl_output(&["doctor"])).unwrap_err(),
            "cluster_paused",
        );
        node.kill();
    }

    // A manager may join during the pause.
    node.start_and_wait_ready();
    crate::harness::members::start_joiner(&node, "manager", &[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_restored_on_the_host_of_another_manager_uses_its_address() {
    let mut nodes = start_managers(2);
    // No interface has this address, so it stands for another host.
    let origin = format!("127.0.0.2:{}", nodes[0].port);
    nodes[0].stop();
    let settings = serde_json::json!({"listen_addr": origin, "advertise_addr": origin});
    std::fs::write(nodes[0].state_dir().join("node.json"), settings.to_string()).unwrap();
    nodes[0].start_and_wait_for_socket();
    create_config(&nodes[0], "acknowledged").await;
    let backup = back_up(&nodes[0]);
    kill_together(&mut nodes);

    let node = &mut nodes[1];
    std::fs::remove_dir_all(node.state_dir()).unwrap();
    let report = stdout(swarm_db("restore", &[&backup, &node.state_dir()])).unwrap();
    assert_contains(
        &report,
        &format!("manager at {origin}, but stays at {}", node.remote()),
    );
    assert_contains(&report, "the other nodes reconnect only to");
    set_flags(node, &[FORCE]);
    node.start_and_wait_ready();
    wait_config(node, "acknowledged");
    let text = node.ctl(&["cluster", "status"]);
    assert!(
        text.contains(&node.remote()) && !text.contains(&origin),
        "{text}"
    );
}
