//! Docker Engines whose cluster gets other tokens, keys, certificates and roots: they follow, and are never called
//! down.

use super::failover::{Watch, containers, leader_of, version, wait_ready, wait_ready_anew};
use crate::harness::engine::{Engine, IMAGE};
use crate::harness::members::{IDLE, group, wait_whole};
use crate::harness::swarmd::Swarmd;
use crate::harness::{SOON, engine_available, scale as counts, wait_for};
use std::time::{Duration, Instant};
use swarm_manager::identity::UnlockKey;

/// With a certificate for one hour the first renewal comes within 36 minutes.
const FIRST_RENEWAL_WITHIN: Duration = Duration::from_secs(40 * 60);
/// Between two looks at the Engines during these minutes.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// What the cluster knows of a node's certificate, and of who issued it.
fn certificate(manager: &Swarmd, id: &str) -> (String, String) {
    let node = manager.ctl_json(&["node", "inspect", id]);
    let issuer = &node["description"]["tlsInfo"]["certIssuerPublicKey"];
    let certificate = &node["certificate"]["certificate"];
    (certificate.to_string(), issuer.to_string())
}

/// Waits until every one of these nodes has another certificate than before.
fn wait_renewed(manager: &Swarmd, ids: &[String], before: &[(String, String)], limit: Duration) {
    wait_for("the Engines renew their certificates", limit, || {
        let is_new = |(id, (old, _)): (&String, &(String, String))| {
            let (now, _) = certificate(manager, id);
            now != *old && now != "\"\"" && now != "null"
        };
        match ids.iter().zip(before).all(is_new) {
            true => Ok(()),
            false => Err("one has its first certificate".to_owned()),
        }
    });
}

/// Two Engines in one cluster, with a container each.
fn two_engines(manager: &Swarmd) -> ([Engine; 2], Vec<String>) {
    let engines = [Engine::start(), Engine::start()];
    let token = manager.token("worker");
    let mut ids = Vec::new();
    for (engine, own) in engines.iter().zip(["127.0.0.1", "127.0.0.2"]) {
        ids.push(engine.join_from(own, &token, &manager.remote()));
    }
    let create = ["service", "create", "--name", "web", "--image", IMAGE];
    let command = ["--mode", "global", "--command", "sleep", "--args", "100000"];
    manager.ctl(&[&create[..], &command, &["--wait"]].concat());
    for engine in &engines {
        engine.wait_running(1, SOON);
    }
    (engines, ids)
}

/// What is changed while Engines look on.
struct Stage {
    managers: Vec<Swarmd>,
    engines: [Engine; 2],
    ids: Vec<String>,
    /// Their containers at the beginning.
    containers: [Vec<String>; 2],
    watch: Watch,
}

impl Stage {
    fn new() -> Stage {
        let managers = group(3);
        let (engines, ids) = two_engines(&managers[0]);
        Stage {
            watch: Watch::start(&managers, &ids, Duration::ZERO),
            containers: engines.each_ref().map(containers),
            managers,
            engines,
            ids,
        }
    }

    /// A manager that does not lead begins something, and the leader dies at that moment; `prepare` is what its next
    /// start needs. Ends when both Engines have registered with the next leader.
    fn disturb<R>(
        &mut self,
        what: &str,
        begin: impl FnOnce(&Swarmd) -> R,
        prepare: impl FnOnce(&mut [Swarmd], &R),
    ) -> R {
        let time = Instant::now();
        let leader = leader_of(&self.managers);
        let other = (leader + 1) % self.managers.len();
        let known = |id: &String| version(&self.managers[other], id).expect("a version");
        let known: Vec<u64> = self.ids.iter().map(known).collect();
        let begun = begin(&self.managers[other]);
        self.managers[leader].kill();
        prepare(&mut self.managers, &begun);
        for (id, known) in self.ids.iter().zip(known) {
            wait_ready_anew(&self.managers[other], id, known);
        }
        self.managers[leader].restart();
        wait_whole(&self.managers);
        self.check(what);
        println!("{what}: {:?}", time.elapsed());
        begun
    }

    fn check(&self, what: &str) {
        assert_eq!(
            self.engines.each_ref().map(containers),
            self.containers,
            "{what}"
        );
        assert_never_down(&self.watch, what);
    }

    fn certificates(&self) -> Vec<(String, String)> {
        let of = |id: &String| certificate(&self.managers[0], id);
        self.ids.iter().map(of).collect()
    }
}

fn assert_never_down(watch: &Watch, what: &str) {
    let states = watch.states();
    let good = |state: &String| state == "READY" || state == "UNKNOWN";
    assert!(states.iter().all(good), "{what}: {states:?}");
}

/// All unlock keys that a manager may need, in a file that its next start reads.
fn give_keys(managers: &mut [Swarmd], keys: &[&str]) {
    for manager in managers {
        let path = manager.dir.path().join("unlock.key");
        std::fs::write(&path, keys.join("\n")).expect("a file");
        let flag = format!("--unlock-key-file={}", path.display());
        if !manager.extra.contains(&flag) {
            manager.extra.push(flag);
        }
    }
}

fn unlock_key(manager: &Swarmd, args: &[&str]) -> String {
    let shown = manager.ctl_json(&[&["unlock-key"], args].concat());
    let key = shown["unlockKey"].as_str().expect("a key").to_owned();
    UnlockKey::parse(&key).expect("a key");
    key
}

// Tokens, the unlock key, certificates and the root, each with the death of the leader in the
// middle.
#[test]
fn engines_go_through_every_rotation() {
    if !engine_available("engines_go_through_every_rotation") {
        return;
    }
    let mut stage = Stage::new();

    let old = stage.managers[0].token("worker");
    let rotate = ["cluster", "update", "--rotate-join-token", "worker"];
    stage.disturb("join token", |other| other.ctl(&rotate), |_, _| {});
    assert_ne!(stage.managers[0].token("worker"), old);

    let before = stage.certificates();
    let ids = stage.ids.clone();
    let renew = ["node", "renew", &ids[0], &ids[1]];
    stage.disturb("certificates", |other| other.ctl(&renew), |_, _| {});
    wait_renewed(&stage.managers[0], &stage.ids, &before, SOON);
    assert_eq!(stage.certificates()[0].1, before[0].1, "the same issuer");

    stage.managers[0].ctl(&["cluster", "update", "--autolock"]);
    let first = unlock_key(&stage.managers[0], &[]);
    give_keys(&mut stage.managers, &[&first]);
    let rotate = |other: &Swarmd| unlock_key(other, &["--rotate"]);
    let second = stage.disturb("unlock key", rotate, |managers, second| {
        give_keys(managers, &[&first, second]);
    });
    assert_ne!(first, second);

    let before = stage.certificates();
    let rotate = ["ca", "rotate", "--detach"];
    stage.disturb("root CA", |other| other.ctl(&rotate), |_, _| {});
    stage.managers[0].ctl(&["ca", "wait", "--timeout", "120s"]);
    for (old, new) in before.iter().zip(stage.certificates()) {
        assert!(old.0 != new.0 && old.1 != new.1, "{old:?} {new:?}");
    }

    // New connections, on both sides, under the new root alone.
    for manager in &mut stage.managers {
        manager.kill();
        manager.restart();
    }
    for id in &stage.ids {
        wait_ready(&stage.managers[0], id);
    }
    stage.check("new connections");
    // The Engines hear from the managers that they have now.
    stage.managers[0].ctl(&["service", "rm", "web"]);
    for engine in &stage.engines {
        engine.wait_running(0, SOON);
    }
}

// I7, 02-A33, 02-A37: the Engines' own timers. Too long for every day.
#[test]
fn an_engine_renews_by_itself() {
    if counts() < 1.0 || !engine_available("an_engine_renews_by_itself") {
        return;
    }
    let managers = [Swarmd::start(IDLE)];
    managers[0].ctl(&["ca", "set", "--cert-expiry", "1h"]);
    let (engines, ids) = two_engines(&managers[0]);
    let before = engines.each_ref().map(containers);
    let watch = Watch::start(&managers, &ids, LOOK_EVERY);
    let first: Vec<_> = ids.iter().map(|id| certificate(&managers[0], id)).collect();
    let begin = Instant::now();
    wait_renewed(&managers[0], &ids, &first, FIRST_RENEWAL_WITHIN);
    println!("both have renewed after {:?}", begin.elapsed());
    // Nor does anything happen in the rest of the time.
    std::thread::sleep(FIRST_RENEWAL_WITHIN.saturating_sub(begin.elapsed()));
    for id in &ids {
        wait_ready(&managers[0], id);
    }
    assert_eq!(engines.each_ref().map(containers), before);
    assert_never_down(&watch, "40 minutes");
}
