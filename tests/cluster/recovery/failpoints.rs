//! Crashes at each durable step of append, apply, compaction, data key rotation, backup and
//! snapshot installation. The state must stay consistent and keep every acknowledged write.

use crate::harness::members::{assert_store_consistent, config_spec, wait_compacted};
use crate::harness::swarmd::Swarmd;
use crate::harness::{pace_writer, scaled, short_or_full};
use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt as _;
use std::sync::{Arc, Mutex};
use swarm_manager::api::admin::RotateDataKeyRequest;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::*;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

/// Total crashes in `make soak`, divided evenly among the write, rotation and backup failpoints.
const ROUNDS: usize = 200;
/// Callers that create configs until the manager dies.
const CALLERS: usize = 8;
/// The most configs that one caller creates, far more than any failpoint needs.
const CREATES_MAX: usize = 5_000;
/// A failpoint as `(name, max_hits, trigger)`. A *hit* is one time that the manager reaches the
/// failpoint. Each round of a test picks an N in `1..=max_hits` and crashes the manager at hit N.
type Failpoint = (&'static str, usize, Trigger);
const WRITE_POINTS: [Failpoint; 6] = [
    ("log::before_append", 150, Trigger::WritesOnly),
    ("log::after_append", 150, Trigger::WritesOnly),
    ("db::before_write", 150, Trigger::WritesOnly),
    ("db::after_write", 150, Trigger::WritesOnly),
    ("log::before_compact", 3, Trigger::WritesOnly),
    ("log::after_compact", 3, Trigger::WritesOnly),
];
const ROTATION_POINTS: [Failpoint; 6] = [
    ("rotation::pending", 1, Trigger::Rotate),
    ("rotation::switched", 1, Trigger::Rotate),
    ("rotation::rows", 1, Trigger::Rotate),
    ("rotation::merging", 1, Trigger::Rotate),
    ("rotation::finishing", 1, Trigger::Rotate),
    ("rotation::done", 1, Trigger::Rotate),
];
const BACKUP_POINTS: [Failpoint; 5] = [
    ("backup::after_checkpoint", 1, Trigger::BackUp),
    ("backup::after_file", 3, Trigger::BackUp),
    ("backup::before_manifest", 1, Trigger::BackUp),
    ("backup::after_manifest", 1, Trigger::BackUp),
    ("backup::before_rename", 1, Trigger::BackUp),
];
/// Failpoints in snapshot installation on a joining manager. Only `make soak` uses all of them.
const INSTALL_POINTS: [&str; 7] = [
    "snapshot::after_active",
    "snapshot::after_move",
    "snapshot::before_flush",
    "snapshot::after_chunk",
    "snapshot::before_build",
    "snapshot::before_active",
    "snapshot::before_move",
];

/// The action that triggers a failpoint, in addition to the write load.
#[derive(Debug, Clone, Copy)]
enum Trigger {
    WritesOnly,
    Rotate,
    BackUp,
}

/// Makes the node kill itself when it reaches the failpoint for the `hit`-th time.
pub fn kill_at_failpoint(node: &mut Swarmd, point: &str, hit: usize) {
    let value = format!("{point}:{hit}");
    node.env.push(("SWARM_TEST_KILL_AT".into(), value));
}

async fn create_until_error(
    mut client: ControlClient<Channel>,
    create_count: usize,
    prefix: String,
    acknowledged: Arc<Mutex<BTreeSet<String>>>,
) {
    for number in 0..create_count {
        let name = format!("{prefix}-{number}");
        let spec = config_spec(&name, vec![7; 200]);
        let request = CreateConfigRequest { spec: Some(spec) };
        match client.create_config(request).await {
            Ok(_) => acknowledged.lock().unwrap().insert(name),
            Err(_) => return,
        };
        pace_writer().await;
    }
}

async fn config_names(node: &Swarmd) -> BTreeSet<String> {
    let configs = node
        .control()
        .await
        .list_configs(ListConfigsRequest::default())
        .await
        .expect("list configs")
        .into_inner()
        .configs;
    let name = |config: Config| config.spec.unwrap().annotations.unwrap().name;
    configs.into_iter().map(name).collect()
}

/// Crashes at each of `points` in turn. `make soak` repeats this, each time with a new manager.
async fn kill_at_each(points: &[Failpoint]) {
    let total_points = WRITE_POINTS.len() + ROTATION_POINTS.len() + BACKUP_POINTS.len();
    let rounds = (short_or_full(total_points, ROUNDS) * points.len()).div_ceil(total_points);
    for first_round in (0..rounds).step_by(points.len()) {
        let mut target = CrashTarget::start().await;
        for (offset, point) in points.iter().enumerate() {
            target.crash_and_check(first_round + offset, point).await;
        }
    }
}

/// A repeatedly killed manager and its acknowledged writes.
struct CrashTarget {
    node: Swarmd,
    acknowledged: Arc<Mutex<BTreeSet<String>>>,
}

impl CrashTarget {
    async fn start() -> CrashTarget {
        let node = Swarmd::start(&[]);
        node.compact_often().await;
        let acknowledged = Arc::default();
        CrashTarget { node, acknowledged }
    }

    async fn crash_and_check(&mut self, round: usize, (point, max_hits, trigger): &Failpoint) {
        // The arbitrary prime 37 makes consecutive rounds pick hits that are far apart.
        let hit = 1 + round * 37 % max_hits;
        let context = format!("round {round}, {point} at hit {hit}");
        self.node.kill();
        kill_at_failpoint(&mut self.node, point, hit);
        self.node.spawn();

        // The failpoint may fire during startup, or just after it.
        if self.node.wait_ready_or_exit()
            && let Ok(channel) = self.node.try_channel().await
        {
            let callers = self.spawn_callers(round, ControlClient::new(channel));
            self.trigger(*trigger).await;
            for caller in callers {
                caller.await.unwrap();
            }
        }

        let status = self.node.wait_exit();
        assert_eq!(
            status.signal(),
            Some(libc::SIGKILL),
            "{context}: {:#?}",
            self.node.read_log()
        );
        assert_store_consistent(&self.node, &context);

        // After a restart without the failpoint, every acknowledged write is there.
        self.node.env.clear();
        self.node.start_and_wait_ready();
        let stored_names = config_names(&self.node).await;
        let acknowledged = self.acknowledged.lock().unwrap();
        let lost = acknowledged.difference(&stored_names).next();
        assert!(lost.is_none(), "{context}: {lost:?} is lost");
    }

    fn spawn_callers(&self, round: usize, client: ControlClient<Channel>) -> Vec<JoinHandle<()>> {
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
            Trigger::WritesOnly => {}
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

mod counted {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
    async fn crash_during_write_keeps_acknowledged_writes() {
        kill_at_each(&WRITE_POINTS).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
    async fn crash_during_rotation_keeps_acknowledged_writes() {
        kill_at_each(&ROTATION_POINTS).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
    async fn crash_during_backup_keeps_acknowledged_writes() {
        kill_at_each(&BACKUP_POINTS).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
    async fn crash_during_snapshot_install_recovers() {
        for round in 0..scaled(40).min(2 * INSTALL_POINTS.len()) {
            let point = INSTALL_POINTS[round % INSTALL_POINTS.len()];
            let first = Swarmd::start(&[]);
            first.compact_often().await;
            let acknowledged: Arc<Mutex<BTreeSet<String>>> = Arc::default();
            let load =
                create_until_error(first.control().await, 200, "c".into(), acknowledged.clone());
            load.await;
            wait_compacted(&first);
            let (remote, token) = (first.remote(), first.token("manager"));
            let flags = ["--join-addr", &remote, "--join-token", &token];
            let mut joiner = Swarmd::prepare(&flags);
            kill_at_failpoint(&mut joiner, point, 1);
            joiner.spawn();
            let status = joiner.wait_exit();
            assert_eq!(
                status.signal(),
                Some(libc::SIGKILL),
                "{point}: {:#?}",
                joiner.read_log()
            );
            joiner.env.clear();
            joiner.start_and_wait_ready();
            wait_compacted(&joiner);
            let expected = acknowledged.lock().unwrap().clone();
            assert_eq!(config_names(&joiner).await, expected, "{point}");
            joiner.kill();
            assert_store_consistent(&joiner, point);
        }
    }
}
