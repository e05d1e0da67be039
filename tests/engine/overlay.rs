//! Overlay networks between Engines on separate hosts. Engines find each other through the
//! manager's gossip listener, called the rendezvous.
//!
//! Load balancing and encryption need IPVS and ESP; `scripts/compat/routing-mesh` covers them.

use crate::harness::engine::{Engine, IMAGE};
use crate::harness::lan::{Host, Lan};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, engine_available, stdout, wait_for};

/// Starts and joins an Engine on each host, and creates the attachable overlay `app`.
fn start_engines(manager: &Swarmd, hosts: &[Host; 2]) -> [Engine; 2] {
    let engines = hosts.each_ref().map(Engine::start_on);
    for engine in &engines {
        engine.join(manager);
    }
    manager.ctl(&[
        "network",
        "create",
        "--attachable",
        "--subnet=10.9.0.0/24",
        "app",
    ]);
    engines
}

/// Creates a service on `host` that responds with `name` and has the alias `<name>-alias`.
fn create_web_service(manager: &Swarmd, name: &str, host: &Host, endpoint_mode: &str) {
    let flags = format!(
        "service create --name={name} --update-monitor=1ms --stop-grace-period=1ms \
         --network=name=app,alias={name}-alias --endpoint-mode={endpoint_mode} \
         --constraint=node.hostname=={} {IMAGE} sh -c",
        host.name
    );
    let script = format!("echo {name} >/index.html; exec httpd -f -h /");
    manager.ctl(
        &flags
            .split(' ')
            .chain([script.as_str()])
            .collect::<Vec<_>>(),
    );
}

/// Starts the standalone container `client` on the overlay, with a fixed address.
fn start_client(engine: &Engine) {
    // An Engine allows itself 20 s for an attachment, in which it would first finish its ingress.
    wait_for("the ingress network is set up", TIMEOUT, || {
        let network = stdout(engine.docker_output(&["network", "inspect", "ingress"]))?;
        let is_set_up = network.contains("ingress-sbox");
        is_set_up.then_some(()).ok_or(network)
    });
    engine.docker(&[
        "run",
        "-d",
        "--name=client",
        "--network=app",
        "--ip=10.9.0.200",
        IMAGE,
        "sleep",
        "100000",
    ]);
}

fn exec_in_client(engine: &Engine, script: &str) -> Result<String, String> {
    stdout(engine.docker_output(&["exec", "client", "sh", "-c", script]))
}

/// Waits until a name resolves in the client container, and returns its address.
fn resolve(engine: &Engine, name: &str) -> String {
    let script = format!("nslookup -type=a {name}. | grep -o '10\\.9\\.0\\.[0-9]*'");
    wait_for(&format!("{name} resolves"), TIMEOUT, || {
        exec_in_client(engine, &script)
    })
}

fn http_get(engine: &Engine, address: &str) -> Result<String, String> {
    exec_in_client(engine, &format!("timeout 10 wget -qO- http://{address}/"))
}

fn assert_serves(engine: &Engine, name: &str, body: &str) {
    let address = resolve(engine, name);
    assert_eq!(
        wait_for(&format!("{name} responds"), TIMEOUT, || http_get(
            engine, &address
        )),
        body
    );
}

#[test]
fn rendezvous_connects_engines() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let (manager_host, hosts) = (lan.add_host(), [lan.add_host(), lan.add_host()]);
    let mut manager = Swarmd::start_on(
        &manager_host,
        &["--listen-metrics=127.0.0.1:9323", "--gossip=off"],
    );
    let [client_engine, _server_engine] = start_engines(&manager, &hosts);
    start_client(&client_engine);
    create_web_service(&manager, "web", &hosts[1], "vip");
    // Without the rendezvous, the client's Engine sees only itself.
    assert_eq!(
        client_engine.docker(&["network", "inspect", "--format={{len .Peers}}", "app"]),
        "1"
    );

    // Restart without `--gossip=off`.
    manager.kill();
    manager.flags.pop();
    manager.start_and_wait_ready();
    assert_serves(&client_engine, "tasks.web", "web");
    let vip = resolve(&client_engine, "web");
    assert_ne!(vip, resolve(&client_engine, "tasks.web"));
    assert_eq!(vip, resolve(&client_engine, "web-alias"));
    create_web_service(&manager, "db", &hosts[1], "dnsrr");
    assert_serves(&client_engine, "db", "db");
    assert_eq!(resolve(&client_engine, "client"), "10.9.0.200");

    // Traffic that is not encrypted with the gossip key is dropped and counted.
    assert!(
        hosts[0]
            .get(&format!("http://{}:7946/", manager_host.ip))
            .is_err()
    );
    wait_for("the drop is counted", TIMEOUT, || {
        let metrics = manager_host.get("http://127.0.0.1:9323/metrics")?;
        let counters: Vec<_> = metrics
            .lines()
            .filter(|line| line.starts_with("swarm_gossip_dropped"))
            .collect();
        match counters[..] {
            [r#"swarm_gossip_dropped_total{reason="unauthenticated"} 1"#] => Ok(()),
            _ => Err(format!("{counters:?}")),
        }
    });
}

mod slow {
    use super::*;

    /// The manager's rendezvous and an Engine both use port 7946. The manager must give it up.
    #[test]
    #[ignore = "slow: make test-slow"]
    fn engine_on_the_managers_host_gets_the_gossip_port() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let manager_host = lan.add_host();
        let mut manager = Swarmd::start_on(&manager_host, &[]);
        let [remote_engine, local_engine] = [&lan.add_host(), &manager_host].map(Engine::start_on);
        remote_engine.join(&manager);
        manager.wait_line("gossip rendezvous started");
        local_engine.join(&manager);
        wait_for("the Engine listens for gossip", TIMEOUT, || {
            let owner = stdout(
                manager_host
                    .command("ss")
                    .args(["-Hlnpu", "sport = 7946"])
                    .output()
                    .unwrap(),
            )?;
            owner.contains("dockerd").then_some(()).ok_or(owner)
        });
    }

    /// Restores a backup after which the keys were rotated `missed` times. One Engine connects only
    /// after the cluster has resumed and rotated its keys again, and one joins afterwards.
    fn restore_after_rotations(missed: i64) {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let manager_host = lan.add_host();
        let mut manager = Swarmd::prepare_on(&manager_host, &[]);
        manager.enable_test_clock();
        manager.start_and_wait_ready();
        let hosts = [lan.add_host(), lan.add_host()];
        let [early, late] = start_engines(&manager, &hosts);
        start_client(&early);
        let sh = |host: &Host, script: String| {
            stdout(host.command("sh").args(["-ec", &script]).output().unwrap()).unwrap()
        };
        // The keys rotate every 12 hours. A restart saves the minute between two rotations.
        let rotate = |manager: &mut Swarmd, number: i64| {
            manager.stop();
            manager.start_and_wait_ready();
            create_web_service(manager, &format!("before{number}"), &hosts[0], "dnsrr");
            manager.set_clock(number * 13 * 3600);
            manager.wait_line("rotated network keys");
        };
        let state = manager.state_dir().display().to_string();
        manager.ctl(&["backup", "create", "--dir", &format!("{state}-saved")]);
        (1..=missed).for_each(|number| rotate(&mut manager, number));

        manager.stop();
        sh(
            &hosts[1],
            format!("ip route add prohibit {}", manager_host.ip),
        );
        let swarm_db = env!("CARGO_BIN_EXE_swarm-db");
        sh(
            &manager_host,
            format!("rm -r {state}; {swarm_db} restore {state}-saved/* {state}"),
        );
        manager.flags.push("--force-new-cluster".to_owned());
        manager.set_clock((missed + 1) * 13 * 3600);
        manager.start_and_wait_ready();
        manager.ctl(&["cluster", "resume", "--yes"]);
        manager.wait_line("rotated network keys");

        sh(
            &hosts[1],
            format!("ip route del prohibit {}", manager_host.ip),
        );
        let new_host = lan.add_host();
        let new = Engine::start_on(&new_host);
        // The Engine would refuse a certificate from the future.
        manager.set_clock(0);
        new.join(&manager);
        let check = |manager: &Swarmd, round: &str| {
            for host in [&hosts[1], &new_host] {
                let name = format!("{round}-{}", host.name);
                create_web_service(manager, &name, host, "dnsrr");
                assert_serves(&early, &name, &name);
            }
        };
        check(&manager, "resumed");
        rotate(&mut manager, missed + 2);
        check(&manager, "rotated");
        for engine in [early, late] {
            assert!(!engine.log().contains("datapath keys"), "{}", engine.log());
        }
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn overlay_survives_a_restore_that_missed_up_to_one_rotation() {
        (0..=1).for_each(restore_after_rotations);
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn overlay_survives_a_restore_that_missed_several_rotations() {
        (2..=3).for_each(restore_after_rotations);
    }

    /// The leader rotates the keys with which the Engines encrypt their gossip. Overlay traffic and
    /// service discovery must keep working through two rotations under different leaders.
    #[test]
    #[ignore = "slow: make test-slow"]
    fn traffic_survives_leader_kill_and_key_rotations() {
        use crate::harness::members::wait_converged;

        if !engine_available() {
            return;
        }

        // Start three managers whose clocks the test can move.
        let lan = Lan::new();
        let mut managers: Vec<Swarmd> = Vec::new();
        for _ in 0..3 {
            let mut node = Swarmd::prepare_on(&lan.add_host(), &[]);
            node.enable_test_clock();
            if let Some(first) = managers.first() {
                node.flags.push(format!("--join-addr={}", first.remote()));
                node.flags
                    .push(format!("--join-token={}", first.token("manager")));
            }
            node.start_and_wait_ready();
            managers.push(node);
        }
        wait_converged(&managers);

        // A client container on one Engine reaches the service `web` on another. Each such service
        // responds with its own name, and `assert_serves` takes the DNS name and the expected
        // response.
        let hosts = [lan.add_host(), lan.add_host()];
        let [client_engine, server_engine] = start_engines(&managers[0], &hosts);
        start_client(&client_engine);
        create_web_service(&managers[0], "web", &hosts[1], "vip");
        assert_serves(&client_engine, "tasks.web", "web");

        // Note the task's address (`tasks.web`), the service's virtual IP (`web`) and its
        // container.
        let addresses = || ["tasks.web", "web"].map(|name| resolve(&client_engine, name));
        let addresses_before = addresses();
        let [task_address, _] = &addresses_before;
        let containers = server_engine.running_containers();

        // Sets the managers' clocks `hours` ahead of the real time, and sends HTTP requests, all of
        // which must succeed, until the network keys rotate. Returns the index in `managers` of the
        // leader, which alone logs the rotation.
        let rotate = |managers: &mut [Swarmd], hours: i64| {
            managers
                .iter()
                .for_each(|node| node.set_clock(hours * 3600));
            wait_for("a key rotation", TIMEOUT, || {
                assert_eq!(http_get(&client_engine, task_address).unwrap(), "web");
                let has_rotated = |node: &mut Swarmd| {
                    node.read_log()
                        .iter()
                        .any(|line| line.contains("rotated network keys"))
                };
                managers
                    .iter_mut()
                    .position(has_rotated)
                    .ok_or_else(String::new)
            })
        };

        // The keys rotate every 12 hours, so 13 and 26 hours each pass one rotation. Only gossip
        // tells the client of a new service, so reaching one shows that gossip still works.
        let leader = rotate(&mut managers, 13);
        create_web_service(&managers[0], "first", &hosts[1], "dnsrr");
        assert_serves(&client_engine, "first", "first");

        // Kill the leader, and remove it from `managers` so that `rotate` does not find its old log
        // line. After a second rotation, gossip is encrypted with a key that did not exist at the
        // start.
        managers.remove(leader).kill();
        rotate(&mut managers, 26);
        create_web_service(&managers[0], "second", &hosts[1], "dnsrr");
        assert_serves(&client_engine, "second", "second");

        // The service `web` has kept its addresses and its container throughout.
        assert_eq!(addresses(), addresses_before);
        assert!(server_engine.running_containers().contains(&containers[0]));
    }
}
