//! Managers that respond but do little or no work: frozen and slow disks, a host that thrashes,
//! and links that drop large packets.

use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;
use swarm_manager::api::types::{CreateConfigRequest, GetConfigRequest};

use crate::harness::group::Group;
use crate::harness::lan::Lan;
use crate::harness::members::{
    config_spec, create_config, id_of, leader_of, reachable_voters, start_joiner, status,
    wait_compacted, wait_converged,
};
use crate::harness::network::Link;
use crate::harness::process::Process;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_within, isolation_available, program_available, wait_for};

/// Waits until the output of a `swarmctl` command contains `text`.
fn wait_output(node: &Swarmd, args: &[&str], text: &str) {
    wait_for(text, TIMEOUT, || {
        let output = node.ctl_output(args);
        let is_found = String::from_utf8_lossy(&output.stdout).contains(text);
        is_found.then_some(()).ok_or(format!("{output:?}"))
    });
}

/// Waits until every manager's status says `tolerance` about further failures.
fn wait_tolerance(group: &Group, tolerance: &str) {
    let text = format!("3 of 3 reachable, 2 needed; {tolerance}");
    for node in &group.nodes {
        wait_output(node, &["cluster", "status"], &text);
    }
}

/// Returns the name by which findings refer to a manager.
async fn name_of(group: &Group, index: usize) -> String {
    let status = group.wait_status(index).await;
    let own = status
        .members
        .iter()
        .find(|member| member.raft_id == status.raft_id);
    own.expect("manager is a member").name.clone()
}

/// Creates a config of 4 kB, and returns whether that succeeded promptly.
async fn try_large_write(node: &Swarmd, name: &str) -> bool {
    let spec = Some(config_spec(name, vec![1; 4096]));
    let mut request = tonic::Request::new(CreateConfigRequest { spec });
    request.set_timeout(Duration::from_secs(3));
    node.control().await.create_config(request).await.is_ok()
}

/// Asserts that a large write through `node` succeeds within 30 s.
async fn assert_large_writes_resume(node: &Swarmd) {
    let broken_at = Instant::now();
    let mut attempt = 0;
    while !try_large_write(node, &format!("large{attempt}")).await {
        assert!(broken_at.elapsed() < TIMEOUT, "writes have not resumed");
        attempt += 1;
    }
    println!("writes resumed after {:?}", broken_at.elapsed());
    assert_within(broken_at.elapsed(), Duration::from_secs(30));
}

/// Writes through `node` for `duration`, and asserts that writes never pause for 30 s.
async fn assert_writes_go_on(node: &Swarmd, duration: Duration) {
    const PAUSE_MAX: Duration = Duration::from_secs(30);
    let mut control = node.control().await;
    let started = Instant::now();
    while started.elapsed() < duration {
        let write = async {
            loop {
                tokio::time::sleep(Duration::from_millis(200)).await;
                let name = format!("at{}", started.elapsed().as_millis());
                let spec = Some(config_spec(&name, vec![1]));
                match control.create_config(CreateConfigRequest { spec }).await {
                    Ok(_) => return println!("written after {:?}", started.elapsed()),
                    Err(status) => println!("write failed: {}", status.message()),
                }
            }
        };
        let written = tokio::time::timeout(PAUSE_MAX, write).await;
        written.expect("writes resume within 30 s");
    }
}

/// Starts the managers `a`, `b` and `c`, of which the first leads.
fn start_with_default_tick() -> [Swarmd; 3] {
    let a = Swarmd::start(&["--raft-tick=1s", "--hostname=a"]);
    let b = start_joiner(&a, "manager", &["--raft-tick=1s", "--hostname=b"]);
    let c = start_joiner(&a, "manager", &["--raft-tick=1s", "--hostname=c"]);
    let nodes = [a, b, c];
    wait_converged(&nodes);
    nodes
}

/// Makes each fsync of a node take 8 s, until the returned process is dropped.
fn delay_syncs(node: &Swarmd) -> Process {
    let mut strace = Command::new("strace");
    strace.args(["-fqq", "-o/dev/null", "--trace=fsync,fdatasync"]);
    strace.arg("--inject=fsync,fdatasync:delay_exit=8s");
    let tracer = Process::spawn(strace.arg(format!("-p{}", node.pid())));

    wait_for("strace is attached", TIMEOUT, || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
        let is_traced = !status.contains("TracerPid:\t0\n");
        is_traced.then_some(()).ok_or(status)
    });
    tracer
}

/// Starts a node on a new host whose MTU exceeds that of the network. With `join`, it joins that
/// manager's cluster in that role.
fn start_behind_wrong_mtu(lan: &Lan, join: Option<(&Swarmd, &str)>) -> Swarmd {
    let host = lan.add_host();
    host.set_mtu(9000, 8950);
    let Some((manager, role)) = join else {
        return Swarmd::start_on(&host, &[]);
    };
    let flags = [
        "--join-addr",
        &manager.remote(),
        "--join-token",
        &manager.token(role),
    ];
    Swarmd::start_on(&host, &flags)
}

mod integration {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs root: make test-integration"]
    async fn large_writes_reads_and_snapshots_pass_a_wrong_mtu() {
        if !isolation_available() {
            return;
        }
        let lan = Lan::new();
        let mut nodes = vec![start_behind_wrong_mtu(&lan, None)];

        // The other managers join from a snapshot that fills many packets.
        nodes[0].compact_often().await;
        let mut control = nodes[0].control().await;
        for number in 0..50 {
            let spec = Some(config_spec(&format!("early{number}"), vec![1; 4096]));
            control
                .create_config(CreateConfigRequest { spec })
                .await
                .unwrap();
        }
        wait_compacted(&nodes[0]);
        for _ in 0..2 {
            let joiner = start_behind_wrong_mtu(&lan, Some((&nodes[0], "manager")));
            nodes.push(joiner);
        }
        wait_converged(&nodes);
        let term = status(&nodes[0])["term"].clone();

        // On the narrowest network, a follower forwards a large request and a large response.
        for node in &nodes {
            node.host.as_ref().unwrap().set_mtu(9000, 1280);
        }
        let mut control = nodes[1].control().await;
        let round_trip = async {
            let spec = Some(config_spec("large", vec![1; 100_000]));
            let created = control.create_config(CreateConfigRequest { spec }).await;
            let config_id = created.unwrap().into_inner().config.unwrap().id.clone();
            control
                .get_config(GetConfigRequest { config_id })
                .await
                .unwrap();
        };
        tokio::time::timeout(TIMEOUT, round_trip).await.unwrap();
        assert_eq!(status(&nodes[0])["term"], term);
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn managers_that_start_with_a_wrong_mtu_keep_their_leader() {
        if !isolation_available() {
            return;
        }
        let lan = Lan::new();
        let mut nodes = vec![start_behind_wrong_mtu(&lan, None)];
        let term = status(&nodes[0])["term"].clone();
        for _ in 0..2 {
            let joiner = start_behind_wrong_mtu(&lan, Some((&nodes[0], "manager")));
            nodes.push(joiner);
        }
        wait_converged(&nodes);

        // Each election would restart the wait for the dead worker.
        start_behind_wrong_mtu(&lan, Some((&nodes[0], "worker"))).kill();
        assert_writes_go_on(&nodes[1], Duration::from_secs(45)).await;
        assert_eq!(status(&nodes[0])["term"], term);
        wait_output(&nodes[1], &["--format", "json", "node", "ls"], "DOWN");
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn large_entry_leaves_through_a_thin_uplink_without_an_election() {
        if !isolation_available() {
            return;
        }
        let lan = Lan::new();
        let host = lan.add_host();
        let leader = Swarmd::start_on(&host, &[]);
        let flags = [
            "--join-addr",
            &leader.remote(),
            "--join-token",
            &leader.token("manager"),
        ];
        let mut nodes = vec![leader];
        for _ in 0..2 {
            nodes.push(Swarmd::start_on(&lan.add_host(), &flags));
        }
        wait_converged(&nodes);
        let term = status(&nodes[0])["term"].clone();

        // The two copies of the entry take 20 s, so the client may time out.
        host.limit_uplink("400kbit");
        let spec = Some(config_spec(
            "large",
            rand::random_iter().take(490_000).collect(),
        ));
        let mut control = nodes[0].control().await;
        let _ = control.create_config(CreateConfigRequest { spec }).await;
        wait_output(&nodes[0], &["config", "ls"], "large");
        assert_eq!(status(&nodes[0])["term"], term);
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn leader_that_hardly_runs_stops_no_writes_and_marks_no_healthy_node_down() {
        let mut nodes = start_with_default_tick();
        let worker = start_joiner(&nodes[1], "worker", &[]);
        let healthy_ids = [&nodes[1], &nodes[2], &worker].map(id_of);

        // The first pause makes the followers open new connections to the leader.
        let thrash = async {
            let mut pause = Duration::from_secs(4);
            loop {
                nodes[0].freeze();
                tokio::time::sleep(pause).await;
                nodes[0].thaw();
                tokio::time::sleep(Duration::from_millis(20)).await;
                pause = Duration::from_millis(980);
            }
        };
        tokio::select! {
            () = thrash => {}
            () = assert_writes_go_on(&nodes[1], Duration::from_secs(60)) => {}
        }
        nodes[0].thaw();
        assert_ne!(leader_of(&nodes), 0);

        for node in &mut nodes {
            for line in node.read_log() {
                let is_about_healthy_node = healthy_ids.iter().any(|id| line.contains(id));
                assert!(
                    !(is_about_healthy_node && line.contains("node is down")),
                    "{line}"
                );
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn followers_with_slow_disks_keep_their_leader_and_are_named() {
        if !isolation_available() || !program_available("strace") {
            return;
        }
        let nodes = start_with_default_tick();
        let term = status(&nodes[0])["term"].clone();

        let _tracers = [1, 2].map(|follower| delay_syncs(&nodes[follower]));
        assert_writes_go_on(&nodes[0], Duration::from_secs(60)).await;
        assert_eq!(status(&nodes[0])["term"], term);

        for name in ["b", "c"] {
            let finding = format!("the disk of manager {name} is slow");
            wait_output(&nodes[0], &["doctor", "--quiet"], &finding);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn managers_with_slow_disks_catch_up_from_a_snapshot() {
        const CONFIGS: usize = 60;
        if !isolation_available() || !program_available("strace") {
            return;
        }
        let [mut a, _b, mut lagging] = start_with_default_tick();
        a.compact_often().await;
        lagging.kill();
        for number in 0..CONFIGS {
            let spec = Some(config_spec(&format!("c{number}"), vec![1; 50_000]));
            let request = CreateConfigRequest { spec };
            a.control().await.create_config(request).await.unwrap();
        }
        wait_compacted(&a);

        // Both managers get their slow disks just before they create the snapshot's database. The
        // joiner's disk is already slow when it stores its admission.
        lagging.hold_at("snapshot::before_create");
        lagging.spawn();
        let (address, token) = (a.remote(), a.token("manager"));
        let mut joiner = Swarmd::prepare(&["--join-addr", &address, "--join-token", &token]);
        joiner.hold_at("join::responded");
        joiner.spawn();
        let _tracers = [&lagging, &joiner].map(|node| {
            node.wait_held();
            let tracer = delay_syncs(node);
            node.release();
            tracer
        });

        wait_for("both have caught up", Duration::from_secs(540), || {
            let statuses = [&lagging, &joiner].map(status);
            let has_configs = |status: &Value| status["objectCounts"]["config"] == CONFIGS;
            let is_done = statuses.iter().all(has_configs) && reachable_voters(&status(&a)) == 4;
            is_done.then_some(()).ok_or(format!("{statuses:?}"))
        });
        let log = a.read_log().join("\n");
        assert!(!log.contains("removing stalled learner"), "{log}");
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn follower_with_a_frozen_disk_is_named_on_every_manager() {
        let mut group = Group::start_with_slow_elections(3).await;
        let leader = group.wait_leader().await;
        let frozen = (leader + 1) % 3;
        let other = (leader + 2) % 3;
        group.nodes[frozen].hold_at("log::before_append");
        group.nodes[frozen].release();
        group.kill_and_restart(frozen).await;
        wait_tolerance(&group, "1 may fail");
        let name = name_of(&group, frozen).await;

        group.nodes[frozen].hold();
        let frozen_at = Instant::now();
        create_config(&group.nodes[leader], "one").await;
        let finding = format!("manager {name} responds, but stores no new log entries");
        for node in &group.nodes {
            wait_output(node, &["doctor", "--quiet"], &finding);
        }
        wait_tolerance(&group, "no further manager may fail");
        assert_within(frozen_at.elapsed(), Duration::from_secs(60));
        let check = group.nodes[other].ctl_output(&["cluster", "check-stop"]);
        assert!(!check.status.success(), "{check:?}");

        group.nodes[frozen].release();
        wait_tolerance(&group, "1 may fail");
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow: make test-slow"]
    async fn leader_whose_link_drops_large_packets_is_replaced() {
        let group = Group::start_with_slow_elections(3).await;
        let leader = group.wait_leader().await;
        let others = [(leader + 1) % 3, (leader + 2) % 3];

        for other in others {
            group.network().set(leader, other, Link::SmallPacketsOnly);
        }
        assert_large_writes_resume(&group.nodes[others[0]]).await;
    }
}
