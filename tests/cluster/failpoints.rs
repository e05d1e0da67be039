//! Crashes at each durable step of append, apply, compaction, data key rotation, backup and
//! snapshot installation. The state must stay consistent and keep every acknowledged write.

use crate::harness::members::status;
use crate::harness::swarmd::Swarmd;
use crate::harness::{SOON, pace_writer, scaled, short_or_full, wait_for};
use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt as _;
use std::sync::{Arc, Mutex};
use swarm_manager::api::admin::RotateDataKeyRequest;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::*;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

/// Rounds at full scale.
const ROUNDS: usize = 200;
/// Callers that create configs until the manager dies.
const CALLERS: usize = 8;
/// Per-caller limit, far more than any failpoint needs.
const CREATES_MAX: usize = 5_000;
/// A failpoint, its maximum hit count (1 if it is hit once per round), and its trigger.
type Point = (&'static str, usize, Trigger);
const WRITE_POINTS: [Point; 6] = [
    ("log::before_append", 150, Trigger::Nothing),
    ("log::after_append", 150, Trigger::Nothing),
    ("db::before_write", 150, Trigger::Nothing),
    ("db::after_write", 150, Trigger::Nothing),
    ("log::before_compact", 3, Trigger::Nothing),
    ("log::after_compact", 3, Trigger::Nothing),
];
const ROTATION_POINTS: [Point; 6] = [
    ("rotation::pending", 1, Trigger::Rotate),
    ("rotation::switched", 1, Trigger::Rotate),
    ("rotation::rows", 1, Trigger::Rotate),
    ("rotation::merging", 1, Trigger::Rotate),
    ("rotation::finishing", 1, Trigger::Rotate),
    ("rotation::done", 1, Trigger::Rotate),
];
const BACKUP_POINTS: [Point; 5] = [
    ("backup::after_checkpoint", 1, Trigger::BackUp),
    ("backup::after_file", 3, Trigger::BackUp),
    ("backup::before_manifest", 1, Trigger::BackUp),
    ("backup::after_manifest", 1, Trigger::BackUp),
    ("backup::before_rename", 1, Trigger::BackUp),
];
/// Failpoints in snapshot installation on a joining manager.
const INSTALL_POINTS: [&str; 5] = [
    "snapshot::after_active",
    "snapshot::after_accept",
    "snapshot::before_build",
    "snapshot::before_active",
    "snapshot::before_accept",
];

/// The action that triggers a failpoint, in addition to the write load.
#[derive(Debug, Clone, Copy)]
enum Trigger {
    Nothing,
    Rotate,
    BackUp,
}

pub fn arm(node: &mut Swarmd, point: &str, pass: usize) {
    let value = format!("{point}:{pass}");
    node.variables.push(("SWARM_TEST_KILL_AT".into(), value));
}

async fn create_until_error(
    mut client: ControlClient<Channel>,
    creates: usize,
    prefix: String,
    acknowledged: Arc<Mutex<BTreeSet<String>>>,
) {
    for number in 0..creates {
        let name = format!("{prefix}-{number}");
        let spec = ConfigSpec {
            annotations: Some(Annotations {
                name: name.clone(),
                ..Default::default()
            }),
            data: vec![7; 200],
            ..Default::default()
        };
        let request = CreateConfigRequest { spec: Some(spec) };
        match client.create_config(request).await {
            Ok(_) => acknowledged.lock().unwrap().insert(name),
            Err(_) => return,
        };
        pace_writer(1).await;
    }
}

async fn names(node: &Swarmd) -> BTreeSet<String> {
    let configs = node
        .control()
        .await
        .list_configs(ListConfigsRequest::default())
        .await
        .expect("a list")
        .into_inner()
        .configs;
    let name = |config: Config| config.spec.unwrap().annotations.unwrap().name;
    configs.into_iter().map(name).collect()
}

pub fn check(node: &Swarmd, when: &str) {
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_swarm-db"))
        .arg("check")
        .arg(node.state_dir())
        .output()
        .expect("swarm-db runs");
    assert!(
        output.status.success(),
        "{when}: {}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_during_write_keeps_acknowledged_writes() {
    kill_at_each(&WRITE_POINTS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_during_rotation_keeps_acknowledged_writes() {
    kill_at_each(&ROTATION_POINTS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_during_backup_keeps_acknowledged_writes() {
    kill_at_each(&BACKUP_POINTS).await;
}

/// Runs a proportional share of the rounds, with a new manager for each pass over `points`.
async fn kill_at_each(points: &[Point]) {
    let all = WRITE_POINTS.len() + ROTATION_POINTS.len() + BACKUP_POINTS.len();
    let rounds = (short_or_full(all, ROUNDS) * points.len()).div_ceil(all);
    for first in (0..rounds).step_by(points.len()) {
        let mut target = CrashTarget::begin().await;
        for (turn, point) in points.iter().enumerate() {
            target.round(first + turn, point).await;
        }
    }
}

/// A repeatedly killed manager and its acknowledged writes.
struct CrashTarget {
    node: Swarmd,
    acknowledged: Arc<Mutex<BTreeSet<String>>>,
}

impl CrashTarget {
    async fn begin() -> CrashTarget {
        let node = Swarmd::start(&["--executor", "none"]);
        node.compact_often().await;
        let acknowledged = Arc::default();
        CrashTarget { node, acknowledged }
    }

    async fn round(&mut self, round: usize, (point, passes, trigger): &Point) {
        let pass = 1 + round * 37 % passes;
        let when = format!("round {round}, {point} at pass {pass}");
        self.node.kill();
        arm(&mut self.node, point, pass);
        self.node.spawn();
        // The failpoint may fire during startup, or just after it.
        if self.node.wait_ready_or_exit()
            && let Ok(channel) = self.node.try_channel().await
        {
            let load = self.load(round, ControlClient::new(channel));
            self.trigger(*trigger).await;
            for caller in load {
                caller.await.unwrap();
            }
        }
        let status = self.node.wait_exit();
        assert_eq!(status.signal(), Some(9), "{when}: {:#?}", self.node.drain());
        check(&self.node, &when);
        self.node.variables.clear();
        self.node.restart();
        let there = names(&self.node).await;
        let acknowledged = self.acknowledged.lock().unwrap();
        let lost = acknowledged.difference(&there).next();
        assert!(lost.is_none(), "{when}: {lost:?} is lost");
    }

    fn load(&self, round: usize, client: ControlClient<Channel>) -> Vec<JoinHandle<()>> {
        let callers = (0..CALLERS).map(|caller| {
            tokio::spawn(create_until_error(
                client.clone(),
                CREATES_MAX,
                format!("{round}-{caller}"),
                self.acknowledged.clone(),
            ))
        });
        callers.collect()
    }

    /// Triggers the failpoint. The crash may drop the response.
    async fn trigger(&self, trigger: Trigger) {
        match trigger {
            Trigger::Nothing => {}
            Trigger::Rotate => {
                let request = RotateDataKeyRequest {};
                let _ = self.node.admin().await.rotate_data_key(request).await;
            }
            Trigger::BackUp => {
                let dir = self.node.dir.path().join("backups");
                let dir = dir.to_string_lossy().into_owned();
                let _ = self.node.ctl_output(&["backup", "create", "--dir", &dir]);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_during_snapshot_install_recovers() {
    for round in 0..scaled(20).min(2 * INSTALL_POINTS.len()) {
        let point = INSTALL_POINTS[round % INSTALL_POINTS.len()];
        let first = Swarmd::start(&["--executor", "none"]);
        first.compact_often().await;
        let acknowledged: Arc<Mutex<BTreeSet<String>>> = Arc::default();
        let load = create_until_error(first.control().await, 200, "c".into(), acknowledged.clone());
        load.await;
        wait_compacted(&first, point);
        let (remote, token) = (first.remote(), first.token("manager"));
        let flags = [
            "--executor",
            "none",
            "--join-addr",
            &remote,
            "--join-token",
            &token,
        ];
        let mut joiner = Swarmd::prepare(&flags);
        arm(&mut joiner, point, 1);
        joiner.spawn();
        let status = joiner.wait_exit();
        assert_eq!(status.signal(), Some(9), "{point}: {:#?}", joiner.drain());
        joiner.variables.clear();
        joiner.restart();
        wait_compacted(&joiner, point);
        let expected = acknowledged.lock().unwrap().clone();
        assert_eq!(names(&joiner).await, expected, "{point}");
        joiner.kill();
        check(&joiner, point);
    }
}

/// Waits until the node has compacted its log.
fn wait_compacted(node: &Swarmd, when: &str) {
    wait_for("a compacted log", SOON, || {
        // Status is unavailable while the manager restarts.
        match status(node)["firstIndex"].as_u64() {
            Some(index) if index > 1 => Ok(()),
            index => Err(format!("{when}: first index {index:?}")),
        }
    });
}
