//! Runs recipes: the shell command blocks of `docs/operations.md` and `README.md`.

use crate::harness::members::{
    config_count, create_config, id_of, kill_together, leader_of, raft_ids, start_managers, status,
    wait_applied, wait_converged,
};
use crate::harness::recipe::{self, BackgroundJobs};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_within, cleanup, free_port, wait_for};
use crate::rejoin::corrupt_log;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const HANDBOOK: &str = include_str!("../../docs/operations.md");
const README: &str = include_str!("../../README.md");

fn commands(name: &str) -> String {
    let found: BTreeMap<String, String> = recipe::recipes(HANDBOOK).into_iter().collect();
    found
        .get(name)
        .cloned()
        .unwrap_or_else(|| panic!("no recipe {name}"))
}

/// Returns the recipes' `$FLAGS` for a node, with its listen address if `with_address` is true. The
/// state directory is passed as `$STATE`.
fn flags(node: &Swarmd, with_address: bool) -> String {
    let socket = node.socket();
    let mut flags = vec![
        "--listen-control-api".to_owned(),
        socket.display().to_string(),
        "--executor none".to_owned(),
        "--task-tmpfs /dev/shm".to_owned(),
    ];
    if with_address {
        flags.push(format!("--listen-remote-api {}", node.remote()));
    }
    flags.join(" ")
}

/// Runs a recipe with the paths and flags of `node`.
pub fn run_recipe(name: &str, node: &Swarmd, extra_variables: &[(&str, String)]) -> BackgroundJobs {
    let mut variables = vec![
        ("STATE", node.state_dir().display().to_string()),
        ("SWARM_SOCKET", node.socket().display().to_string()),
        ("FLAGS", flags(node, true)),
    ];
    let env = node.env.iter();
    variables.extend(env.map(|(name, value)| (name.as_str(), value.clone())));
    variables.extend_from_slice(extra_variables);
    recipe::run(&commands(name), node.dir.path(), &variables)
}

/// Kills the process that a recipe started, and restarts the node in the harness.
fn restart_in_harness(node: &mut Swarmd, jobs: BackgroundJobs) {
    drop(jobs);
    wait_for("the state directory is unlocked", TIMEOUT, || {
        node.spawn();
        if node.wait_ready_or_exit() {
            Ok(())
        } else {
            Err(format!("{}", node.wait_exit()))
        }
    });
}

#[test]
fn every_recipe_is_tested() {
    let names: Vec<String> = recipe::recipes(HANDBOOK)
        .into_iter()
        .map(|(name, _)| name)
        .collect();
    let blocks = HANDBOOK.matches("```bash").count();
    assert_eq!(names.len(), blocks, "a block of commands without a name");
    let source = [include_str!("doc_recipes.rs"), include_str!("expired.rs")].concat();
    for name in names {
        assert!(source.contains(&format!("run_recipe(\"{name}\"")), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recover_from_a_lost_majority() {
    let mut nodes = start_managers(3);
    create_config(&nodes[0], "kept").await;
    wait_applied(&nodes);
    let [mut lost, mut returning] = [nodes.remove(0), nodes.remove(0)];
    let mut survivor = nodes.remove(0);
    lost.kill();
    returning.kill();
    wait_for("the loss of quorum is reported", TIMEOUT, || {
        let jobs = run_recipe("look", &survivor, &[]);
        if jobs.output.contains("have no quorum") {
            Ok(())
        } else {
            Err(jobs.output.clone())
        }
    });
    survivor.stop();
    let jobs = run_recipe("lost-majority", &survivor, &[]);
    assert!(
        jobs.output.contains("Managers to remove: 2"),
        "{}",
        jobs.output
    );
    assert_eq!(config_count(&survivor).await, 1);
    create_config(&survivor, "after").await;

    // A new manager joins, and a former member returns.
    drop(lost);
    let new = Swarmd::prepare(&[]);
    let join = [
        ("MANAGER", survivor.remote()),
        ("TOKEN", survivor.token("manager")),
    ];
    let joined = run_recipe("new-manager", &new, &join);
    returning.spawn();
    let all = [survivor, new, returning];
    wait_converged(&all);
    for node in &all {
        assert_eq!(config_count(node).await, 2);
    }
    let [mut survivor, mut new, returning] = all;
    // Later starts need no extra flags.
    survivor.flags = vec!["--executor".to_owned(), "none".to_owned()];
    new.flags = survivor.flags.clone();
    restart_in_harness(&mut survivor, jobs);
    restart_in_harness(&mut new, joined);
    wait_converged(&[survivor, new, returning]);
}

#[tokio::test(flavor = "multi_thread")]
async fn replace_lost_and_corrupt_disks() {
    let mut nodes = start_managers(3);
    // Make `nodes[0]` the leader, because it sees membership changes first.
    let leader = leader_of(&nodes);
    nodes.swap(0, leader);
    create_config(&nodes[0], "kept").await;
    let mut lost = nodes.pop().expect("there are three managers");
    lost.kill();
    let id = id_of(&lost);
    drop(lost);
    let after = run_recipe("lost-disk", &nodes[0], &[("NODE", id.clone())]);
    assert!(
        after.output.contains("2 of 2 reachable"),
        "{}",
        after.output
    );
    let new = Swarmd::prepare(&[]);
    let join = [
        ("MANAGER", nodes[1].remote()),
        ("TOKEN", nodes[0].token("manager")),
    ];
    let _joined = run_recipe("new-manager", &new, &join);
    nodes.push(new);
    wait_converged(&nodes);
    assert_eq!(config_count(&nodes[2]).await, 1);
    assert!(!raft_ids(&nodes[0]).contains_key(&id));

    let before = raft_ids(&nodes[0]);
    let id = id_of(&nodes[1]);
    nodes[1].kill();
    corrupt_log(&nodes[1]);
    let _rejoined = run_recipe("corrupt-data", &nodes[1], &[]);
    wait_converged(&nodes);
    assert_eq!(config_count(&nodes[1]).await, 1);
    assert_ne!(raft_ids(&nodes[0])[&id], before[&id]);

    // Rotating the root CA also replaces the join tokens.
    let old = nodes[0].token("worker");
    run_recipe("new-root", &nodes[0], &[]);
    assert_ne!(nodes[1].token("worker"), old);
}

// Moves one manager at a time, then all at once.
#[tokio::test(flavor = "multi_thread")]
async fn change_addresses() {
    let mut nodes = start_managers(3);
    create_config(&nodes[0], "kept").await;
    let before = raft_ids(&nodes[0]);
    let leader = leader_of(&nodes);
    for index in [(leader + 1) % 3, leader] {
        let node = &mut nodes[index];
        node.stop();
        node.port = free_port();
        let variables = [("FLAGS", flags(node, false)), ("ADDRESS", node.remote())];
        let started = std::time::Instant::now();
        let jobs = run_recipe("new-address", node, &variables);
        wait_converged(&nodes);
        wait_addresses(&nodes);
        assert_within(started.elapsed(), std::time::Duration::from_secs(30));
        assert_eq!(raft_ids(&nodes[0]), before, "no member rejoined");
        restart_in_harness(&mut nodes[index], jobs);
        wait_converged(&nodes);
    }
    create_config(&nodes[leader], "moved").await;
    wait_applied(&nodes);

    kill_together(&mut nodes);
    for node in &mut nodes {
        node.port = free_port();
    }
    let mut survivor = nodes.remove(0);
    let jobs = run_recipe("lost-majority", &survivor, &[]);
    let manager = [("MANAGER", survivor.remote())];
    let mut rejoined = Vec::new();
    for node in &nodes {
        // This recipe makes a manager rejoin through `$MANAGER`.
        rejoined.push(run_recipe("split-brain", node, &manager));
    }
    restart_in_harness(&mut survivor, jobs);
    nodes.push(survivor);
    wait_converged(&nodes);
    wait_addresses(&nodes);
    for node in &nodes {
        assert_eq!(config_count(node).await, 2);
    }
}

/// Waits until every node lists the current address of every other.
fn wait_addresses(nodes: &[Swarmd]) {
    wait_for("the addresses are known", TIMEOUT, || {
        for node in nodes {
            let members = status(node)["members"].to_string();
            if let Some(unknown) = nodes
                .iter()
                .find(|other| !members.contains(&other.remote()))
            {
                return Err(format!("{} is not in {members}", unknown.remote()));
            }
        }
        Ok(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_a_backup_at_a_new_address() {
    let mut nodes = start_managers(3);
    create_config(&nodes[0], "kept").await;
    wait_applied(&nodes);
    let backups = nodes[1].dir.path().join("backups");
    let dir = ("BACKUPS", backups.display().to_string());
    run_recipe("prepare", &nodes[1], std::slice::from_ref(&dir));
    create_config(&nodes[0], "later").await;
    kill_together(&mut nodes);
    let machine = Swarmd::prepare(&[]);
    let backup = only_backup(&backups);
    let variables = [("BACKUP", backup.display().to_string())];
    let _running = run_recipe("restore", &machine, &variables);
    assert_eq!(config_count(&machine).await, 1);
    let status = status(&machine);
    assert_eq!(status["members"].as_array().map(Vec::len), Some(1));
    assert_eq!(status["members"][0]["addr"], machine.remote());
    create_config(&machine, "after").await;
    let join = ("MANAGER", machine.remote());
    let token = ("TOKEN", machine.token("manager"));
    let new = Swarmd::prepare(&[]);
    let _joined = run_recipe("new-manager", &new, &[join, token]);
    wait_converged(&[machine, new]);
}

#[test]
fn change_passphrase_and_show_unlock_key() {
    let mut node = Swarmd::prepare(&["--executor", "none"]);
    let secrets = node.dir.path().to_owned();
    for (variable, file, content) in [
        ("SWARM_ROOT_CA_PASSPHRASE_FILE", "current", "one\n"),
        ("SWARM_ROOT_CA_PASSPHRASE_PREV_FILE", "previous", ""),
    ] {
        let path = secrets.join(file);
        std::fs::write(&path, content).expect("write a passphrase file");
        let entry = (variable.to_owned(), path.display().to_string());
        node.env.push(entry);
    }
    node.spawn();
    node.wait_ready();
    let root_key = || node.ctl_json(&["cluster", "status"])["rootKey"].clone();
    assert_eq!(root_key()["protection"], "current");
    let new = [
        ("NEW", "two".to_owned()),
        ("SECRETS", secrets.display().to_string()),
    ];
    run_recipe("passphrase-files", &node, &new);
    let output = run_recipe("passphrase", &node, &[]).output.clone();
    assert!(
        output.contains("re-encrypted") && output.contains("under the passphrase"),
        "{output}"
    );
    std::fs::write(secrets.join("previous"), "").expect("write a passphrase file");
    let output = run_recipe("passphrase", &node, &[]).output.clone();
    assert!(output.contains("is unchanged"), "{output}");
    assert_eq!(root_key()["protection"], "current");

    node.ctl(&["cluster", "update", "--autolock"]);
    let output = run_recipe("lost-key", &node, &[]).output.clone();
    assert!(output.contains("Unlock key: SWMKEY-1-"), "{output}");
}

fn only_backup(dir: &Path) -> PathBuf {
    let entries = std::fs::read_dir(dir).expect("list the backups").flatten();
    let found: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    let is_backup = |path: &&PathBuf| path.join("BACKUP").exists();
    let mut backups = found.iter().filter(is_backup);
    let backup = backups
        .next()
        .expect("the directory holds a backup")
        .clone();
    assert!(backups.next().is_none(), "{found:?}");
    backup
}

/// Runs the README's failover example, with free ports in place of the printed ones.
#[test]
fn readme_failover_example_works() {
    let (_, section) = README
        .split_once("## Three managers on one machine")
        .expect("the README has the section");
    let mut commands = recipe::first_block(section);
    for port in ["4001", "4002", "4003"] {
        assert!(commands.contains(port));
        commands = commands.replace(port, &free_port().to_string());
    }
    // Enable job control, as in an interactive shell.
    let commands = format!("set -m\n{commands}");
    let dir = cleanup::directory();
    let _cleanup = Cleanup(dir.path());
    let jobs = recipe::run(&commands, dir.path(), &[]);
    assert!(jobs.output.contains("5/5 running"), "{}", jobs.output);
    assert!(jobs.output.contains("3 of 3 reachable"), "{}", jobs.output);
}

/// A guard that kills the managers and tasks that outlive the shell.
struct Cleanup<'a>(&'a Path);

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        cleanup::kill_processes_using(self.0);
    }
}
