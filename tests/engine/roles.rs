//! Guards against accidental raft groups of Engine and `swarmd` managers.

use crate::harness::engine::Engine;
use crate::harness::lan::Lan;
use crate::harness::swarmd::Swarmd;
use crate::harness::{engine_available, stdout};

#[test]
fn engine_cannot_be_promoted() {
    if !engine_available("engine_cannot_be_promoted") {
        return;
    }
    let host = Lan::new().host();
    let (manager, engine) = (Swarmd::start_on(&host, &[]), Engine::start_on(&host));
    let id = engine.join(&manager);
    let error = stdout(manager.ctl_output(&["node", "promote", &id])).unwrap_err();
    assert!(
        error.contains("a Docker Engine cannot be a manager"),
        "{error}"
    );
}

#[test]
#[ignore = "slow; run by make test-compat"]
fn joining_engine_managers_requires_the_flag() {
    if !engine_available("joining_engine_managers_requires_the_flag") {
        return;
    }
    let lan = Lan::new();
    let host = lan.host();
    let (engine, ip) = (Engine::start_on(&host), host.ip.to_string());
    engine.docker(&["swarm", "init", "--advertise-addr", &ip]);
    let token = engine.docker(&["swarm", "join-token", "-q", "manager"]);
    let managers = || engine.docker(&["info", "--format", "{{.Swarm.Managers}}"]);
    let mut node = Swarmd::prepare_on(
        &lan.host(),
        &["--join-addr", &ip, "--join-token", &token, "--raft-tick=1s"],
    );
    node.spawn();
    node.wait_line("--allow-engine-managers");
    assert!(!node.wait_exit().success());
    assert_eq!(managers(), "1");

    node.extra.push("--allow-engine-managers".into());
    node.restart();
    assert_eq!(managers(), "2");
}
