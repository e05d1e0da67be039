//! Standalone containers on swarm networks, and services on node-local networks.

use crate::harness::engine::{Engine, IMAGE};
use crate::harness::lan::Lan;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, engine_available, wait_for};

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// On a Docker Engine that is a worker, a plain container can join a swarm network only if that is
/// attachable, but then even on a drained node. It holds its address and the network until it is
/// removed. Services can also use the Engine's predefined networks.
#[test]
fn worker_uses_attachable_and_predefined_networks() {
    if !engine_available() {
        return;
    }

    // A manager with an Engine as its worker has two networks, of which "open" is attachable.
    let lan = Lan::new();
    let hosts = [lan.add_host(), lan.add_host()];
    let manager = Swarmd::start_on(&hosts[0], &[]);
    let engine = Engine::start_on(&hosts[1]);
    engine.join(&manager);
    let ctl = |command: &str| manager.ctl(&words(command));
    let docker = |command: &str| engine.docker(&words(command));
    ctl("network create --attachable --subnet 10.60.0.0/24 open");
    ctl("network create closed");

    // A plain container gets the address that it asks for on an attachable network.
    docker(&format!(
        "run -d --name fixed --network open --ip 10.60.0.77 {IMAGE} sleep 1000"
    ));

    // A node's availability concerns only the tasks of services, so containers attach even while it
    // is drained.
    let node_id = docker("info -f {{.Swarm.NodeID}}");
    for availability in ["drain", "active"] {
        ctl(&format!(
            "node update --availability {availability} {node_id}"
        ));
        let ping = docker(&format!("run --rm --network open {IMAGE} ping -c 1 fixed"));
        assert!(ping.contains("from 10.60.0.77"), "{ping}");
    }

    // A network that is not attachable refuses a plain container.
    let output = engine.docker_output(&["run", "--rm", "--network", "closed", IMAGE, "true"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("not manually attachable"), "{error}");

    // The network "open" cannot be removed while the container "fixed" uses it.
    let removal = manager.ctl_output(&words("network rm open"));
    assert!(!removal.status.success());

    // The manager records each attachment as a task. Removing the container deletes that task and
    // frees its address, and the network can go.
    docker("rm -f fixed");
    wait_for("the attachments are released", TIMEOUT, || {
        let status = manager.ctl_json(&words("network inspect --raw open"))["status"].take();
        let tasks = ctl("task ls --all --quiet");
        // All of the /24 except its network, gateway and broadcast addresses.
        if status["subnets"][0]["free"] == 253 && tasks.trim().is_empty() {
            Ok(())
        } else {
            Err(format!("{status} {tasks}"))
        }
    });
    ctl("network rm open");

    // Services can use the Engine's own networks. `service create` returns once the task has run
    // for the monitor period, so the container exists by then.
    for network in ["bridge", "host"] {
        ctl(&format!(
            "service create --name on-{network} --network {network} --update-monitor=1ms \
             {IMAGE} sleep 1000"
        ));
        let filter = format!("name=on-{network}");
        assert_eq!(
            engine.docker(&["ps", "-f", &filter, "--format", "{{.Networks}}"]),
            network
        );
    }
}
