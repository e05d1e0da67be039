//! Global services and jobs on two Docker Engines.

use crate::harness::engine::{Engine, IMAGE};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, engine_available, wait_for};

/// Takes about half a minute, most of it for starting and stopping containers.
#[test]
fn global_service_runs_on_every_engine_and_job_completes() {
    if !engine_available() {
        return;
    }
    // The manager's node cannot run containers, so it gets no task.
    let manager = Swarmd::start(&[]);
    let engines = [Engine::start(), Engine::start()];
    let token = manager.token("worker");
    for (engine, addr) in engines.iter().zip(["127.0.0.1", "127.0.0.2"]) {
        engine.join_from(addr, &token, &manager.remote());
    }
    wait_for("both Engines are ready", TIMEOUT, || {
        let nodes = manager.ctl_json(&["node", "ls"]);
        let mut rows = nodes.as_array().into_iter().flatten();
        if rows.all(|node| node["status"] == "READY") {
            Ok(())
        } else {
            Err(nodes.to_string())
        }
    });
    let create = |name: &str, flags: &[&str]| {
        let mut args = vec!["service", "create", "--name", name];
        args.extend_from_slice(flags);
        manager.ctl(&args);
    };

    let sleep = ["--stop-grace-period=1ms", IMAGE, "sleep", "100000"];
    create(
        "agent",
        &[&["--mode=global", "--update-monitor=1ms"], &sleep[..]].concat(),
    );
    let global_containers = engines
        .each_ref()
        .map(|engine| engine.wait_running(1, TIMEOUT));

    let job = ["--mode", "replicated-job", "--replicas", "4"];
    let work = ["--max-concurrent", "2", IMAGE, "sleep", "1"];
    create("import", &[&job[..], &work].concat());
    let services = manager.ctl_json(&["service", "ls"]);
    let mut services = services.as_array().into_iter().flatten();
    let import = services.find(|service| service["name"] == "import");
    assert_eq!(import.expect("the job is listed")["completed"], 4);

    // Draining stops only that Engine's task, and reactivating creates a new one.
    let id = engines[0].docker(&["info", "--format", "{{.Swarm.NodeID}}"]);
    manager.ctl(&["node", "drain", &id]);
    engines[0].wait_running(0, TIMEOUT);
    assert_eq!(engines[1].running_containers(), global_containers[1]);
    manager.ctl(&["node", "activate", &id]);
    engines[0].wait_running(1, TIMEOUT);
}
