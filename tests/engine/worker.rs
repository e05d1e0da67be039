//! An unmodified Docker Engine joins, runs containers, survives a manager crash and leaves.

use crate::everyday::serve_plugin;
use crate::harness::engine::{Engine, IMAGE};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_within, engine_available, wait_for};
use std::time::{Duration, Instant};

/// Joins the Engine to the cluster and returns how long that took.
fn join_with_token(token: &str, manager: &Swarmd, engine: &Engine) -> Duration {
    let started = Instant::now();
    engine.docker(&["swarm", "join", "--token", token, &manager.remote()]);
    started.elapsed()
}

/// Returns the Engine's node as our manager lists it.
fn engine_node(manager: &Swarmd) -> Option<serde_json::Value> {
    let nodes = manager.ctl_json(&["node", "ls"]);
    nodes
        .as_array()?
        .iter()
        .find(|node| node["manager_status"] == "" && node["engine"] != "")
        .cloned()
}

fn wait_status(manager: &Swarmd, expected: &str) {
    wait_for(&format!("the Engine's node is {expected}"), TIMEOUT, || {
        let node = engine_node(manager).ok_or("no such node")?;
        if node["status"] == expected {
            Ok(())
        } else {
            Err(node.to_string())
        }
    });
}

#[test]
fn a_docker_engine_joins_runs_and_leaves() {
    if !engine_available() {
        return;
    }
    let manager = Swarmd::start(&[]);
    let engine = Engine::start();
    // A single-use token that labels the node.
    let created_token = manager.ctl_json(&["token", "create", "--label", "zone=edge"]);
    let token = created_token["text"]
        .as_str()
        .expect("the output has the token");
    let elapsed = join_with_token(token, &manager, &engine);
    assert_within(elapsed, Duration::from_secs(10));
    wait_status(&manager, "READY");
    let node = engine_node(&manager).expect("the Engine is listed");
    assert_eq!(
        node["engine"],
        engine.docker(&["version", "--format", "{{.Server.Version}}"])
    );
    let token_row = &manager.ctl_json(&["token", "ls"])[0];
    assert_eq!(
        (&token_row["state"], &token_row["joined"][0]),
        (&"used up".into(), &node["id"]),
        "{token_row}"
    );

    manager.ctl(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "3",
        "--constraint",
        "node.labels.zone==edge",
        "--update-monitor=1ms",
        "--stop-grace-period=1ms",
        IMAGE,
        "sleep",
        "100000",
    ]);
    engine.wait_running(3, TIMEOUT);
    manager.ctl(&["service", "scale", "web=5"]);
    engine.wait_running(5, TIMEOUT);
    manager.ctl(&["service", "scale", "-d", "web=1"]);
    engine.wait_running(1, TIMEOUT);
    manager.ctl(&["service", "rm", "web"]);
    engine.wait_running(0, TIMEOUT);

    engine.docker(&["swarm", "leave"]);
    wait_status(&manager, "DOWN");
}

#[test]
fn containers_survive_a_manager_crash() {
    if !engine_available() {
        return;
    }
    let mut manager = Swarmd::start(&[]);
    let engine = Engine::start();
    join_with_token(&manager.token("worker"), &manager, &engine);
    // Together, the six configs exceed gRPC's default message limit of 4 MiB. They arrive in
    // several messages at first, and in one complete assignment set after the crash.
    let data = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&data, vec![b'x'; 900_000]).unwrap();
    let mut create = vec![
        "service",
        "create",
        "--name=web",
        "--replicas=3",
        "--restart-delay=1s",
        "--update-monitor=1ms",
        "--stop-grace-period=1ms",
    ];
    for name in ["c1", "c2", "c3", "c4", "c5", "c6"] {
        manager.ctl(&["config", "create", name, data.path().to_str().unwrap()]);
        create.extend(["--config", name]);
    }
    create.extend([IMAGE, "sleep", "100000"]);
    manager.ctl(&create);
    let before = engine.wait_running(3, TIMEOUT);
    let cluster = manager.ctl_json(&["cluster", "ls"]);
    let tokens = manager.ctl_json(&["cluster", "tokens"]);
    let node = engine_node(&manager).expect("the Engine is listed");
    let services = manager.ctl(&["service", "ls", "--quiet"]);

    manager.kill();
    manager.start_and_wait_ready();
    assert_eq!(manager.ctl_json(&["cluster", "ls"]), cluster);
    assert_eq!(manager.ctl_json(&["cluster", "tokens"]), tokens);
    assert_eq!(manager.ctl(&["service", "ls", "--quiet"]), services);
    wait_status(&manager, "READY");
    assert_eq!(
        engine_node(&manager).expect("the Engine is listed")["id"],
        node["id"]
    );
    assert_eq!(
        engine.running_containers(),
        before,
        "a container was restarted"
    );

    engine.docker(&["kill", &before[0]]);
    wait_for("the killed container is replaced", TIMEOUT, || {
        let running = engine.running_containers();
        let others_still_run = before[1..].iter().all(|id| running.contains(id));
        if running.len() == 3 && !running.contains(&before[0]) && others_still_run {
            Ok(())
        } else {
            Err(format!("{running:?}"))
        }
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: make test-slow"]
    fn large_engine_stays_within_the_limits() {
        if !engine_available() {
            return;
        }
        let mut manager = Swarmd::start(&[]);
        let mut engine = Engine::start();
        let labels = (0..500).map(|number| format!("com.example.{number}={}", "v".repeat(80)));
        let gpus = (0..256).map(|number| format!("NVIDIA-GPU=GPU-{number:036}"));
        let config = serde_json::json!({
            "labels": Vec::from_iter(labels),
            "node-generic-resources": Vec::from_iter(gpus),
        });
        engine.reconfigure(&config.to_string());
        let capabilities = r#"{"Implements":["VolumeDriver"]}"#;
        let plugins = Vec::from_iter((0..50).map(|_| serve_plugin(capabilities)));
        // An Engine reports a legacy volume plugin once it has used it.
        engine.docker(&["volume", "ls"]);
        engine.join(&manager);
        wait_status(&manager, "READY");
        let node = engine_node(&manager).unwrap();
        let node = manager.ctl(&["node", "inspect", node["id"].as_str().unwrap()]);
        for (name, _) in &plugins {
            assert!(node.contains(name), "{name} is not in {node}");
        }
        // The Engine reports several states for each task and then rejects it, without the cost of
        // a container.
        manager.ctl(&[
            "service",
            "create",
            "--detach",
            "--name=many",
            "--replicas=1000",
            "--restart-condition=none",
            &format!(
                "--constraint=engine.labels.com.example.99=={}",
                "v".repeat(80)
            ),
            "--mount=type=bind,source=/nonexistent,target=/data",
            IMAGE,
            "true",
        ]);
        wait_for("all tasks are rejected", 10 * TIMEOUT, || {
            let tasks = manager.ctl_json(&["service", "ps", "many"]);
            let tasks = tasks.as_array().into_iter().flatten();
            match tasks
                .filter(|task| task.to_string().contains("does not exist"))
                .count()
            {
                1000 => Ok(()),
                count => Err(format!("{count} are")),
            }
        });
        wait_status(&manager, "READY");
        let log = manager.read_log().join("\n");
        for text in ["truncated", "rate limit", "node is down"] {
            assert!(!log.contains(text), "{log}");
        }
    }
}
