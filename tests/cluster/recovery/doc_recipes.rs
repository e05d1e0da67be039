//! Tests that run the documentation's shell commands. A *recipe* is a block of commands in
//! a guide, named by the `<!-- recipe: NAME -->` comment before it.

use crate::harness::members::{
    config_count, create_config, id_of, kill_together, leader_of, raft_ids, start_managers, status,
    wait_applied, wait_converged,
};
use crate::harness::recipe::{self, BackgroundJobs};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_within, cleanup, free_port, wait_for};
use crate::recovery::rejoin::corrupt_log;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const GUIDES: &str = concat!(
    include_str!("../../../docs/backups.md"),
    include_str!("../../../docs/keys.md"),
    include_str!("../../../docs/maintenance.md"),
    include_str!("../../../docs/post-mortem.md"),
    include_str!("../../../docs/recovery.md"),
    include_str!("../../../docs/restore.md"),
);
const GETTING_STARTED: &str = include_str!("../../../docs/getting-started.md");

/// A stand-in for systemd. The tests stop a node themselves, and a start waits for `$READY`.
const SYSTEMCTL: &str = r#"systemctl() {
    [ "$1" = start ] || return 0
    NOTIFY_SOCKET=@unused swarmd -d "$STATE" $FLAGS &
    until swarmctl ${READY:-node ls} >/dev/null 2>&1; do sleep 0.2; done
}
"#;

/// Returns the variable for a recipe that starts a restored directory, which serves only one call.
fn ready_to_recover() -> (&'static str, String) {
    ("READY", "cluster recover --dry-run".to_owned())
}

fn recipe_commands(name: &str) -> String {
    let recipes: BTreeMap<String, String> = recipe::recipes(GUIDES).into_iter().collect();
    recipes
        .get(name)
        .cloned()
        .unwrap_or_else(|| panic!("no recipe {name}"))
}

/// Returns the recipes' `$FLAGS` for a node, except for its listen address.
fn flags_without_address(node: &Swarmd) -> String {
    format!("--listen-control-api {}", node.socket().display())
}

/// Runs a recipe with the paths and flags of `node`.
pub fn run_recipe(name: &str, node: &Swarmd, extra_variables: &[(&str, String)]) -> BackgroundJobs {
    let flags = format!(
        "{} --listen-remote-api {}",
        flags_without_address(node),
        node.remote()
    );
    let mut variables = vec![
        ("STATE", node.state_dir().display().to_string()),
        ("SWARM_SOCKET", node.socket().display().to_string()),
        ("FLAGS", flags),
    ];
    let env = node.env.iter();
    variables.extend(env.map(|(name, value)| (name.as_str(), value.clone())));
    variables.extend_from_slice(extra_variables);
    let commands = SYSTEMCTL.to_owned() + &recipe_commands(name);
    recipe::run(&commands, node.dir.path(), &variables)
}

/// Checks that a recipe has printed what its guide shows.
pub fn check_output(name: &str, printed: &str) -> Result<(), String> {
    recipe::check_output(GUIDES, name, printed)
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
    let names: Vec<String> = recipe::recipes(GUIDES)
        .into_iter()
        .map(|(name, _)| name)
        .collect();
    let blocks = GUIDES.matches("```bash").count();
    assert_eq!(names.len(), blocks, "a block of commands without a name");
    let source = [
        include_str!("doc_recipes.rs"),
        include_str!("post_mortem.rs"),
        include_str!("../security/expired.rs"),
    ]
    .concat();
    for name in names {
        assert!(source.contains(&format!("run_recipe(\"{name}\"")), "{name}");
    }

    for marked in GUIDES.split("<!-- output: ").skip(1) {
        let (name, _) = marked.split_once(" -->").expect("unterminated marker");
        let call = format!("check_output(\"{name}\"");
        assert!(source.contains(&call), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recover_from_a_lost_quorum() {
    let mut nodes = start_managers(3);
    create_config(&nodes[0], "kept").await;
    wait_applied(&nodes);
    let [mut lost, mut returning] = [nodes.remove(0), nodes.remove(0)];
    let survivor = nodes.remove(0);
    lost.kill();
    returning.kill();
    wait_for("the loss of quorum is reported", TIMEOUT, || {
        let jobs = run_recipe("look", &survivor, &[]);
        check_output("look", &jobs.output)
    });
    let jobs = run_recipe("lost-quorum", &survivor, &[]);
    assert!(
        jobs.output.contains("Managers to remove: 2"),
        "{}",
        jobs.output
    );
    check_output("lost-quorum", &jobs.output).unwrap();
    assert_eq!(config_count(&survivor).await, 1);
    create_config(&survivor, "after").await;
    assert_eq!(cluster_changes(&survivor, "forced recovery").len(), 1);

    // A new manager joins, and a former member returns.
    drop(lost);
    let new_manager = Swarmd::prepare(&[]);
    let join = [
        ("MANAGER", survivor.remote()),
        ("TOKEN", survivor.token("manager")),
    ];
    let new_manager_jobs = run_recipe("new-manager", &new_manager, &join);
    let returning_jobs = run_recipe("split-brain", &returning, &join);
    let all = [survivor, new_manager, returning];
    wait_converged(&all);
    for node in &all {
        assert_eq!(config_count(node).await, 2);
    }
    let [survivor, mut new_manager, mut returning] = all;
    // Later starts need no extra flags.
    new_manager.flags = Vec::new();
    returning.flags = new_manager.flags.clone();
    restart_in_harness(&mut new_manager, new_manager_jobs);
    restart_in_harness(&mut returning, returning_jobs);
    wait_converged(&[survivor, new_manager, returning]);
}

#[tokio::test(flavor = "multi_thread")]
async fn salvage_the_last_manager() {
    let mut node = start_managers(1).remove(0);
    for index in 0..20 {
        create_config(&node, &format!("c{index}")).await;
    }
    node.kill();
    std::fs::remove_dir_all(node.state_dir().join("raft/log")).expect("remove the log");
    let _jobs = run_recipe("salvage", &node, &[ready_to_recover()]);
    let resumed = run_recipe("resume", &node, &[]);
    assert!(resumed.output.contains("is running"), "{}", resumed.output);
    create_config(&node, "after").await;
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
    let lost_disk_jobs = run_recipe("lost-disk", &nodes[0], &[("NODE", id.clone())]);
    assert!(
        lost_disk_jobs.output.contains("2 of 2 reachable"),
        "{}",
        lost_disk_jobs.output
    );
    let new_manager = Swarmd::prepare(&[]);
    let join = [
        ("MANAGER", nodes[1].remote()),
        ("TOKEN", nodes[0].token("manager")),
    ];
    let _new_manager_jobs = run_recipe("new-manager", &new_manager, &join);
    nodes.push(new_manager);
    wait_converged(&nodes);
    assert_eq!(config_count(&nodes[2]).await, 1);
    assert!(!raft_ids(&nodes[0]).contains_key(&id));

    let raft_ids_before = raft_ids(&nodes[0]);
    let id = id_of(&nodes[1]);
    nodes[1].kill();
    corrupt_log(&nodes[1]);
    let _rejoin_jobs = run_recipe("corrupt-data", &nodes[1], &[]);
    wait_converged(&nodes);
    assert_eq!(config_count(&nodes[1]).await, 1);
    assert_ne!(raft_ids(&nodes[0])[&id], raft_ids_before[&id]);

    // Rotating the root CA also replaces the join tokens.
    let old_token = nodes[0].token("worker");
    run_recipe("new-root", &nodes[0], &[]);
    assert_ne!(nodes[1].token("worker"), old_token);
}

/// Moves managers to new addresses: first one at a time, then all at once.
#[tokio::test(flavor = "multi_thread")]
async fn change_addresses() {
    let mut nodes = start_managers(3);
    create_config(&nodes[0], "kept").await;
    let raft_ids_before = raft_ids(&nodes[0]);
    let leader = leader_of(&nodes);
    for index in [(leader + 1) % 3, leader] {
        let node = &mut nodes[index];
        node.stop();
        node.port = free_port();
        let variables = [
            ("FLAGS", flags_without_address(node)),
            ("ADDRESS", node.remote()),
        ];
        let started = std::time::Instant::now();
        let jobs = run_recipe("new-address", node, &variables);
        wait_converged(&nodes);
        wait_addresses(&nodes);
        assert_within(started.elapsed(), std::time::Duration::from_secs(30));
        assert_eq!(raft_ids(&nodes[0]), raft_ids_before, "no member rejoined");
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
    survivor.start_and_wait_for_socket();
    run_recipe("lost-quorum", &survivor, &[]);
    let manager = [("MANAGER", survivor.remote())];
    let mut rejoin_jobs = Vec::new();
    for node in &nodes {
        // This recipe makes a manager rejoin through `$MANAGER`.
        rejoin_jobs.push(run_recipe("split-brain", node, &manager));
    }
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
            if let Some(unlisted) = nodes
                .iter()
                .find(|other| !members.contains(&other.remote()))
            {
                return Err(format!("{} is not in {members}", unlisted.remote()));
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
    let restored = Swarmd::prepare(&[]);
    let backup = only_backup(&backups);
    let variables = [("BACKUP", backup.display().to_string()), ready_to_recover()];
    let _restore_jobs = run_recipe("restore", &restored, &variables);
    assert_eq!(config_count(&restored).await, 1);
    let status = status(&restored);
    assert_eq!(status["members"].as_array().map(Vec::len), Some(1));
    assert_eq!(status["members"][0]["addr"], restored.remote());
    create_config(&restored, "after").await;
    let join = ("MANAGER", restored.remote());
    let token = ("TOKEN", restored.token("manager"));
    let new_manager = Swarmd::prepare(&[]);
    let _new_manager_jobs = run_recipe("new-manager", &new_manager, &[join, token]);
    wait_converged(&[restored, new_manager]);
}

#[test]
fn change_passphrase_and_show_unlock_key() {
    let mut node = Swarmd::prepare(&[]);
    let secrets = node.dir.path().to_owned();
    for (variable, file, content) in [
        ("SWARM_ROOT_CA_PASSPHRASE_FILE", "current", ""),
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
    assert_eq!(root_key()["protection"], "plain");
    // The same steps turn the KEK on and rotate it.
    for passphrase in ["one", "two"] {
        let variables = [
            ("NEW", passphrase.to_owned()),
            ("SECRETS", secrets.display().to_string()),
        ];
        run_recipe("passphrase-files", &node, &variables);
        let output = run_recipe("passphrase", &node, &[]).output.clone();
        assert!(
            output.contains("re-encrypted") && output.contains("under the passphrase"),
            "{output}"
        );
    }
    std::fs::write(secrets.join("previous"), "").expect("write a passphrase file");
    let output = run_recipe("passphrase", &node, &[]).output.clone();
    assert!(output.contains("is unchanged"), "{output}");
    assert_eq!(root_key()["protection"], "current");

    // The history has the two rotations that changed the key, and a diff can span them.
    let rotations = cluster_changes(&node, "KEK rotation");
    assert_eq!(rotations.len(), 2);
    assert_eq!(rotations[1]["actor"]["listener"], "control");
    node.ctl(&["history", "diff", "cluster/default"]);

    node.ctl(&["cluster", "update", "--autolock"]);
    let output = run_recipe("lost-key", &node, &[]).output.clone();
    assert!(output.contains("Unlock key: SWMKEY-1-"), "{output}");
}

/// Returns the history records of the cluster that have this summary.
fn cluster_changes(node: &Swarmd, summary: &str) -> Vec<serde_json::Value> {
    let history = node.ctl_json(&["history", "cluster/default"]);
    let records = history.as_array().into_iter().flatten();
    Vec::from_iter(records.filter(|it| it["summary"] == summary).cloned())
}

pub fn only_backup(dir: &Path) -> PathBuf {
    let entries = std::fs::read_dir(dir).expect("list the backups").flatten();
    let paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    let is_backup = |path: &&PathBuf| path.join("BACKUP").exists();
    let mut backups = paths.iter().filter(is_backup);
    let backup = backups
        .next()
        .expect("the directory holds a backup")
        .clone();
    assert!(backups.next().is_none(), "{paths:?}");
    backup
}

/// Runs the tutorial's failover example, with free ports in place of the printed ones.
#[test]
fn failover_example_works() {
    let (_, section) = GETTING_STARTED
        .split_once("## Three managers on one machine")
        .expect("the page has the section");
    let mut recipe_commands = recipe::first_block(section);
    // Without its colon, a port would also match within an earlier replacement, such as 14002.
    for port in [":4001", ":4002", ":4003"] {
        assert!(recipe_commands.contains(port));
        recipe_commands = recipe_commands.replace(port, &format!(":{}", free_port()));
    }
    // Enable job control, as in an interactive shell.
    let recipe_commands = format!("set -m\n{recipe_commands}");
    let dir = cleanup::directory();
    let _cleanup = Cleanup(dir.path());
    let jobs = recipe::run(&recipe_commands, dir.path(), &[]);
    assert!(jobs.output.contains("5/5 running"), "{}", jobs.output);
    assert!(jobs.output.contains("3 of 3 reachable"), "{}", jobs.output);
}

/// A guard that kills the managers that outlive the shell.
struct Cleanup<'a>(&'a Path);

impl Drop for Cleanup<'_> {
    fn drop(&mut self) {
        cleanup::kill_processes_using(self.0);
    }
}
