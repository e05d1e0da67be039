//! Purges, compactions, snapshots, kills, backups and changes of autolock, in random order.
//!
//! Each seed takes every kind of step. `SWARM_TEST_SEED` repeats the steps of a failure, but not
//! their timing.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::autolock::{fetch_unlock_key, write_unlock_key};
use super::purge::{VALUE, interrupt_purge, leak_secret, spawn_purge, wait_erased};
use super::remains::{children, is_scheduled, needs, swarm_db, wait_followed};
use crate::harness::members::{
    create_config, kill_together, leader_of, start_joiner, status, wait_applied, wait_converged,
};
use crate::harness::remains::files_yielding;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, short_or_full, stdout, wait_for};
use swarm_manager::identity::UnlockKey;

const MANAGERS: usize = 3;
/// The changes of autolock, in their order. A seed ends after the third or the fourth.
const KEY_CHANGES: [&str; 4] = [
    "--autolock=true",
    "--rotate-unlock-key",
    "--autolock=false",
    "--autolock=true",
];

#[derive(Debug, Clone, Copy)]
enum Step {
    Purge,
    InterruptPurge,
    /// Kills the leader at some point of a purge, and repeats the purge.
    KillDuringPurge,
    /// Writes until the logs are compacted, so that the manager that is down needs a snapshot.
    Compact,
    BackUp,
    /// Makes the next of the [`KEY_CHANGES`].
    ChangeKey,
}

struct Cluster {
    nodes: Vec<Swarmd>,
    backup_dirs: Vec<PathBuf>,
    /// The file from which all managers take their unlock keys.
    keys_file: PathBuf,
    rng: StdRng,
    key_changes: usize,
    /// All unlock keys so far.
    keys: Vec<UnlockKey>,
    current_key: Option<UnlockKey>,
    /// The backups that were begun while every removed secret had been purged.
    later_backups: Vec<PathBuf>,
}

fn list_scheduled(directory: &Path) -> Vec<PathBuf> {
    let mut backups = children(directory);
    backups.retain(|path| is_scheduled(path));
    backups
}

impl Cluster {
    async fn start(seed: u64) -> Cluster {
        let mut first = Swarmd::prepare(&[]);
        let root = first.dir.path().to_owned();
        let backup_dirs = Vec::from_iter((0..MANAGERS).map(|it| root.join(format!("backups{it}"))));
        let keys_file = root.join("unlock.keys");
        std::fs::write(&keys_file, "").unwrap();
        let flags = |directory: &Path| {
            [
                format!("--backup-dir={}", directory.display()),
                format!("--unlock-key-file={}", keys_file.display()),
            ]
        };

        first.flags.extend(flags(&backup_dirs[0]));
        first.start_and_wait_ready();
        first.compact_often().await;
        let mut nodes = vec![first];
        for directory in &backup_dirs[1..] {
            let [backups, keys] = flags(directory);
            let mut node = start_joiner(&nodes[0], "manager", &[&backups, &keys]);
            node.remove_join_flags();
            nodes.push(node);
        }

        Cluster {
            nodes,
            backup_dirs,
            keys_file,
            rng: StdRng::seed_from_u64(seed),
            key_changes: 0,
            keys: Vec::new(),
            current_key: None,
            later_backups: Vec::new(),
        }
    }

    /// Takes a step, during which a manager may be down, and starts that manager again.
    async fn take_step(&mut self, step: Step, name: &str) {
        let is_one_down = match step {
            Step::KillDuringPurge | Step::BackUp => false,
            Step::Compact => true,
            Step::Purge | Step::InterruptPurge | Step::ChangeKey => self.rng.random(),
        };
        let victim = is_one_down.then(|| self.rng.random_range(0..MANAGERS));
        let started = Instant::now();

        wait_converged(&self.nodes);
        if let Some(victim) = victim {
            self.nodes[victim].kill();
        }
        self.act(step, name).await;

        // The next step needs no agent, whose sessions the dispatcher limits.
        for node in &mut self.nodes {
            if !node.is_running() {
                node.start_and_wait_for_socket();
            }
        }
        if let (Step::Compact, Some(victim)) = (step, victim) {
            self.nodes[victim].wait_logged("installed snapshot");
        }
        println!("{step:?} without {victim:?}: {:?}", started.elapsed());
    }

    async fn act(&mut self, step: Step, name: &str) {
        let position = leader_of(&self.nodes);
        let leader = &self.nodes[position];
        match step {
            Step::Purge => {
                leak_secret(leader, name, VALUE);
                leader.ctl(&["history", "purge", name]);
            }
            Step::InterruptPurge => {
                leak_secret(leader, name, VALUE);
                interrupt_purge(leader, name);
            }
            Step::KillDuringPurge => {
                leak_secret(leader, name, VALUE);
                let _purge = spawn_purge(leader, name);
                // The delay chooses the point of the kill.
                tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..400))).await;
                self.nodes[position].kill();
                self.nodes[leader_of(&self.nodes)].ctl(&["history", "purge", name]);
            }
            Step::Compact => self.compact(leader, name).await,
            Step::BackUp => {
                wait_applied(&self.nodes);
                let node = &self.nodes[self.rng.random_range(0..MANAGERS)];
                let info = node.ctl_json(&["backup", "create"]);
                let path = info["path"].as_str().unwrap();
                self.later_backups.push(path.into());
            }
            Step::ChangeKey => {
                let change = KEY_CHANGES[self.key_changes];
                self.key_changes += 1;
                leader.ctl(&["cluster", "update", change]);

                let is_locked = change != "--autolock=false";
                self.current_key = is_locked.then(|| fetch_unlock_key(leader, &[]));
                self.keys.extend(self.current_key.clone());
                let lines = Vec::from_iter(self.keys.iter().map(|key| key.text().to_string()));
                std::fs::write(&self.keys_file, lines.join("\n")).unwrap();
            }
        }
    }

    /// Writes until no running manager has the entry that follows the present ones.
    async fn compact(&self, leader: &Swarmd, name: &str) {
        let next = status(leader)["lastIndex"].as_u64().unwrap() + 1;
        let has_next = |node| {
            status(node)["firstIndex"]
                .as_u64()
                .is_some_and(|it| it <= next)
        };
        for round in 0..100 {
            for number in 0..15 {
                create_config(leader, &format!("{name}-{round}-{number}")).await;
            }
            if !self.nodes.iter().any(has_next) {
                return;
            }
        }
        panic!("the logs were not compacted");
    }

    /// Has each manager make another scheduled backup.
    fn schedule_backups(&mut self) {
        let earlier = Vec::from_iter(self.backup_dirs.iter().flat_map(|dir| children(dir)));
        let is_new = |path: &PathBuf| {
            !earlier.contains(path) && !earlier.contains(&path.with_extension("partial"))
        };

        self.nodes[0].ctl(&["cluster", "update", "--rotate-join-token=worker"]);
        for directory in &self.backup_dirs {
            let backup = wait_for("a new backup is made", TIMEOUT, || {
                let newest = list_scheduled(directory).into_iter().max();
                newest.filter(is_new).ok_or_else(String::new)
            });
            self.later_backups.push(backup);
        }
    }

    fn check(mut self) {
        wait_converged(&self.nodes);
        wait_applied(&self.nodes);
        self.nodes.iter().for_each(wait_erased);
        self.schedule_backups();
        let key = self.current_key.as_ref();
        for (node, directory) in self.nodes.iter().zip(&self.backup_dirs) {
            wait_followed(node, directory, key);
        }
        kill_together(&mut self.nodes);

        let states = Vec::from_iter(self.nodes.iter().map(Swarmd::state_dir));
        for dir in states.iter().chain(&self.later_backups) {
            assert_eq!(files_yielding(dir, VALUE, &self.keys), [] as [PathBuf; 0]);
        }

        let flags = key.map(|key| write_unlock_key(&self.nodes[0], key));
        let flags = Vec::from_iter(flags.into_iter().flatten());
        for backup in self.backup_dirs.iter().flat_map(|dir| list_scheduled(dir)) {
            assert!(needs(&backup, key), "{backup:?}");
            stdout(swarm_db("verify", &backup, &flags)).unwrap();
        }
    }
}

mod counted {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn no_order_of_steps_leaves_a_purged_value_or_a_backup_with_another_key() {
        let seeds = match std::env::var("SWARM_TEST_SEED") {
            Ok(seed) => vec![seed.parse().unwrap()],
            Err(_) => Vec::from_iter(0..short_or_full(2, 20)),
        };
        for seed in seeds {
            println!("SWARM_TEST_SEED={seed}");
            let mut cluster = Cluster::start(seed).await;

            // Every other seed ends with autolock.
            let mut steps = vec![Step::ChangeKey; if seed % 2 == 0 { 4 } else { 3 }];
            steps.extend([Step::Purge, Step::InterruptPurge, Step::KillDuringPurge]);
            steps.extend([Step::Compact, Step::BackUp]);
            steps.shuffle(&mut cluster.rng);

            for (number, step) in steps.into_iter().enumerate() {
                cluster.take_step(step, &format!("n{number}")).await;
            }
            cluster.check();
        }
    }
}
