//! Docker Engines stay up through token, key, certificate and root CA rotations.

use super::failover::{NodeMonitor, container_states, node_version, wait_ready, wait_reregistered};
use crate::harness::engine::{Engine, IMAGE};
use crate::harness::members::{leader_of, start_managers, wait_converged};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, engine_available, wait_for};
use std::time::{Duration, Instant};
use swarm_manager::identity::UnlockKey;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A node's certificate and its issuer's public key, both as JSON text.
#[derive(Debug)]
struct NodeCertificate {
    certificate: String,
    issuer: String,
}

fn certificate(manager: &Swarmd, id: &str) -> NodeCertificate {
    let node = manager.ctl_json(&["node", "inspect", "--raw", id]);
    let issuer = &node["description"]["tlsInfo"]["certIssuerPublicKey"];
    let certificate = &node["certificate"]["certificate"];
    NodeCertificate {
        certificate: certificate.to_string(),
        issuer: issuer.to_string(),
    }
}

/// Waits until all these nodes have renewed their certificates.
fn wait_renewed(manager: &Swarmd, ids: &[String], before: &[NodeCertificate], limit: Duration) {
    wait_for("the Engines renew their certificates", limit, || {
        let is_new = |(id, old): (&String, &NodeCertificate)| {
            let current = certificate(manager, id).certificate;
            // The field is empty or absent while a renewal is pending.
            current != old.certificate && current != "\"\"" && current != "null"
        };
        if ids.iter().zip(before).all(is_new) {
            Ok(())
        } else {
            Err("an Engine still has its old certificate".to_owned())
        }
    });
}

/// Joins two Engines and runs a container on each. Returns them and their node IDs.
fn two_engines(manager: &Swarmd) -> ([Engine; 2], Vec<String>) {
    let engines = [Engine::start(), Engine::start()];
    let token = manager.token("worker");
    let mut ids = Vec::new();
    for (engine, addr) in engines.iter().zip(["127.0.0.1", "127.0.0.2"]) {
        ids.push(engine.join_from(addr, &token, &manager.remote()));
    }
    let create = ["service", "create", "--name", "web", "--update-monitor=1ms"];
    let command = [
        "--mode",
        "global",
        "--stop-grace-period=1ms",
        IMAGE,
        "sleep",
        "100000",
    ];
    manager.ctl(&[&create[..], &command].concat());
    for engine in &engines {
        engine.wait_running(1, TIMEOUT);
    }
    (engines, ids)
}

/// Three managers and two Engines whose node states are polled in the background.
struct Fixture {
    managers: Vec<Swarmd>,
    engines: [Engine; 2],
    /// The Engines' node IDs.
    ids: Vec<String>,
    /// The Engines' initial containers.
    containers: [Vec<String>; 2],
    monitor: NodeMonitor,
}

impl Fixture {
    fn new() -> Fixture {
        let managers = start_managers(3);
        let (engines, ids) = two_engines(&managers[0]);
        Fixture {
            monitor: NodeMonitor::start(&managers, &ids, Duration::ZERO),
            containers: engines.each_ref().map(container_states),
            managers,
            engines,
            ids,
        }
    }

    /// Runs `operation` on a follower, kills the leader, and restarts it once both Engines have
    /// registered with the new leader. `before_restart` gets the operation's result while the old
    /// leader is down. Asserts that the Engines kept their containers and were never marked down.
    fn with_leader_crash<R>(
        &mut self,
        step: &str,
        operation: impl FnOnce(&Swarmd) -> R,
        before_restart: impl FnOnce(&mut [Swarmd], &R),
    ) -> R {
        let started_at = Instant::now();
        let leader = leader_of(&self.managers);
        let follower = (leader + 1) % self.managers.len();
        let version_of = |id: &String| {
            node_version(&self.managers[follower], id).expect("read the node version")
        };
        let versions: Vec<u64> = self.ids.iter().map(version_of).collect();
        let result = operation(&self.managers[follower]);
        self.managers[leader].kill();
        before_restart(&mut self.managers, &result);
        for (id, version) in self.ids.iter().zip(versions) {
            wait_reregistered(&self.managers[follower], id, version);
        }
        self.managers[leader].start_and_wait_ready();
        wait_converged(&self.managers);
        self.assert_undisturbed(step);
        println!("{step}: {:?}", started_at.elapsed());
        result
    }

    fn assert_undisturbed(&self, step: &str) {
        assert_eq!(
            self.engines.each_ref().map(container_states),
            self.containers,
            "{step}"
        );
        assert_never_down(&self.monitor, step);
    }

    fn certificates(&self) -> Vec<NodeCertificate> {
        let certificate_of = |id: &String| certificate(&self.managers[0], id);
        self.ids.iter().map(certificate_of).collect()
    }
}

fn assert_never_down(monitor: &NodeMonitor, step: &str) {
    let states = monitor.states();
    // A new leader marks nodes as UNKNOWN until they register again.
    let is_up = |state: &String| state == "READY" || state == "UNKNOWN";
    assert!(states.iter().all(is_up), "{step}: {states:?}");
}

/// Writes the unlock keys to a file that each manager reads at startup.
fn write_unlock_keys(managers: &mut [Swarmd], keys: &[&str]) {
    for manager in managers {
        let path = manager.dir.path().join("unlock.key");
        std::fs::write(&path, keys.join("\n")).expect("write the key file");
        let flag = format!("--unlock-key-file={}", path.display());
        if !manager.flags.contains(&flag) {
            manager.flags.push(flag);
        }
    }
}

fn unlock_key(manager: &Swarmd, args: &[&str]) -> String {
    let response = manager.ctl_json(&[&["unlock-key"], args].concat());
    let key = response["unlockKey"]
        .as_str()
        .expect("autolock is on")
        .to_owned();
    UnlockKey::parse(&key).expect("parse the unlock key");
    key
}

/// The leader is killed right after each rotation is requested.
#[test]
fn engines_stay_up_through_every_rotation() {
    if !engine_available() {
        return;
    }
    let mut fixture = Fixture::new();

    let old = fixture.managers[0].token("worker");
    let rotate = ["cluster", "update", "--rotate-join-token", "worker"];
    fixture.with_leader_crash("join token", |follower| follower.ctl(&rotate), |_, _| {});
    assert_ne!(fixture.managers[0].token("worker"), old);

    let before = fixture.certificates();
    let ids = fixture.ids.clone();
    let renew = ["node", "renew", &ids[0], &ids[1]];
    fixture.with_leader_crash("certificates", |follower| follower.ctl(&renew), |_, _| {});
    wait_renewed(&fixture.managers[0], &fixture.ids, &before, TIMEOUT);
    assert_eq!(
        fixture.certificates()[0].issuer,
        before[0].issuer,
        "the same issuer"
    );

    fixture.managers[0].ctl(&["cluster", "update", "--autolock"]);
    let first_key = unlock_key(&fixture.managers[0], &[]);
    write_unlock_keys(&mut fixture.managers, &[&first_key]);
    let rotate = |follower: &Swarmd| unlock_key(follower, &["--rotate"]);
    let second_key = fixture.with_leader_crash("unlock key", rotate, |managers, second_key| {
        write_unlock_keys(managers, &[&first_key, second_key]);
    });
    assert_ne!(first_key, second_key);

    let before = fixture.certificates();
    let rotate = ["ca", "rotate", "--detach"];
    fixture.with_leader_crash("root CA", |follower| follower.ctl(&rotate), |_, _| {});
    fixture.managers[0].ctl(&["ca", "wait", "--timeout", "120s"]);
    for (old, new) in before.iter().zip(fixture.certificates()) {
        assert!(
            old.certificate != new.certificate && old.issuer != new.issuer,
            "{old:?} {new:?}"
        );
    }

    // Force new connections that trust only the new root.
    for manager in &mut fixture.managers {
        manager.kill();
        manager.start_and_wait_ready();
    }
    for id in &fixture.ids {
        wait_ready(&fixture.managers[0], id);
    }
    fixture.assert_undisturbed("new connections");
    // The Engines still receive assignments.
    fixture.managers[0].ctl(&["service", "rm", "web"]);
    for engine in &fixture.engines {
        engine.wait_running(0, TIMEOUT);
    }
}

mod slow {
    use super::*;

    /// An Engine renews a one-hour certificate at most 36 minutes after it was issued. The
    /// manager's clock is behind while the Engines join, so that most of this time has already
    /// passed.
    #[test]
    #[ignore = "slow: make test-slow"]
    fn an_engine_renews_by_itself() {
        if !engine_available() {
            return;
        }
        let mut manager = Swarmd::prepare(&[]);
        manager.enable_test_clock();
        manager.set_clock(-35 * 60);
        manager.start_and_wait_ready();
        manager.ctl(&["ca", "set", "--cert-expiry", "1h"]);
        let (engines, ids) = two_engines(&manager);
        let before = engines.each_ref().map(container_states);
        let monitor = NodeMonitor::start(std::slice::from_ref(&manager), &ids, POLL_INTERVAL);
        let aged: Vec<_> = ids.iter().map(|id| certificate(&manager, id)).collect();
        manager.set_clock(0);
        wait_renewed(&manager, &ids, &aged, 3 * TIMEOUT);
        for id in &ids {
            wait_ready(&manager, id);
        }
        assert_eq!(engines.each_ref().map(container_states), before);
        assert_never_down(&monitor, "renewal");
    }
}
