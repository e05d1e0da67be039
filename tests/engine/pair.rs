//! `swarmd --pair-engine` with real Engines. A pair is a `swarmd` and its host's Engine, which
//! appear as one node.

use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixListener;

use crate::harness::engine::IMAGE;
use crate::harness::engine_available;
use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::pair::{api_socket, shell, spawn};

// Shell commands whose output the tests check.
const PRINT_NODE_ID: &str = "docker info -f {{.Swarm.NodeID}}";
const LIST_NODES: &str =
    "docker node ls --format {{.Hostname}}:{{.Availability}}:{{.ManagerStatus}}";
const LIST_RUNNING_SERVICES: &str =
    r#"docker ps --format '{{.Label "com.docker.swarm.service.name"}}' | sort | xargs"#;

#[test]
fn pair_appears_as_one_manager() {
    if !engine_available() {
        return;
    }
    let mut pair = Machine::start(&Lan::new(), Setup::Pair);
    pair.engine
        .docker(&["swarm", "init", "--advertise-addr", "eth0"]);
    pair.assert_fails("docker swarm init", "manages a swarm");
    pair.assert_fails("docker node ls", "Run `swarmctl migrate`");
    pair.engine.docker(&["swarm", "leave", "--force"]);

    let output = pair.sh("docker swarm init");
    let id = shell(&pair.engine.socket(), PRINT_NODE_ID).unwrap();
    assert!(output.contains(&id), "{output}");
    pair.create_service(
        "pinned",
        &format!("--constraint node.id=={id} --constraint node.role==manager"),
    );
    pair.wait_output(LIST_RUNNING_SERVICES, "pinned");
    pair.sh("docker node update --label-add a=b host1");
    let print_versions = "docker version -f '{{.Server.MinAPIVersion}} {{.Server.APIVersion}}'";
    let engine_versions = shell(&pair.engine.socket(), print_versions).unwrap();
    for (script, expected) in [
        (PRINT_NODE_ID, id.as_str()),
        (LIST_NODES, "host1:Active:Leader"),
        ("docker node ls -q --filter role=worker", ""),
        (
            "docker node inspect self -f '{{.Status.Addr}} {{.Spec.Labels}}'",
            "192.0.2.1 map[a:b]",
        ),
        (
            "docker info -f '{{.Swarm.Nodes}} {{.Swarm.Managers}} {{.ContainersRunning}}'",
            "1 1 1",
        ),
        (print_versions, engine_versions.as_str()),
        ("echo x | docker exec -i $(docker ps -q) cat", "x"),
        (
            "head -c 9000000 /dev/zero | docker exec -i $(docker ps -q) cat | wc -c",
            "9000000",
        ),
    ] {
        pair.wait_output(script, expected);
    }

    check_networks(&pair);
    check_events(&pair);

    pair.sh("docker swarm leave --force");
    assert_eq!(shell(&pair.engine.socket(), PRINT_NODE_ID).unwrap(), "");
    pair.wait_output("docker ps -q", "");
    pair.sh("docker swarm init");
    pair.wait_output(LIST_NODES, "host1:Active:Leader");

    pair.engine.stop();
    pair.sh("docker service ls; docker info");
    pair.assert_fails("docker ps", "cannot reach the Docker Engine");
}

/// Checks that the swarm's overlay networks and the Engine's local ones appear as one set.
fn check_networks(pair: &Machine) {
    pair.sh("for name in used unused; do docker network create -d overlay $name; done");
    pair.sh("docker network create plain");

    pair.create_service("attached", "--network used");
    // Unlike the CLI, API clients refer to the `host` network by the ID that the Engine gave it.
    let spec = serde_json::json!({
        "Name": "onhost",
        "TaskTemplate": {
            "ContainerSpec": { "Image": IMAGE, "Args": ["sleep", "100000"], "StopGracePeriod": 0 },
            "Networks": [{ "Target": pair.sh("docker network inspect host -f {{.Id}}") }],
        },
    });
    pair.sh(&format!(
        "curl -fsS --unix-socket {} --json '{spec}' http://docker/services/create",
        pair.socket().display()
    ));
    pair.wait_output(LIST_RUNNING_SERVICES, "attached onhost pinned");

    let list = "docker network ls --format {{.Name}} | grep -v gwbridge | xargs";
    assert_eq!(pair.sh(list), "bridge host ingress none plain unused used");
    assert!(
        pair.sh("docker network inspect used -f {{.Containers}}")
            .contains("attached.1.")
    );

    // The two kinds share their names, and are removed and pruned by the same commands.
    pair.assert_fails("docker network create unused", "already exists");
    pair.assert_fails("docker network create -d overlay plain", "already exists");
    pair.assert_fails("docker network rm used", "in use");
    pair.sh("docker network rm plain unused; docker network create unused");
    pair.sh("docker network create -d overlay plain; docker network prune -f");
    assert_eq!(pair.sh(list), "bridge host ingress none used");
}

/// Checks that the swarm's events and the Engine's are merged in time order.
fn check_events(pair: &Machine) {
    let since = pair.sh("date +%s.%N");
    pair.sh(&format!(
        "docker service update -d --label-add n=1 pinned; docker run --rm --name once {IMAGE} true
         docker node update --label-add n=1 host1"
    ));
    let events = "docker events -f event=start -f event=update --format {{.Actor.Attributes.name}}";
    let names = format!("{events} --since {since} --until $(date +%s.%N)");
    pair.wait_output(&names, "pinned\nonce\nhost1");
}

#[test]
fn role_constraints_use_the_role_of_the_paired_swarmd() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let mut first = Machine::start(&lan, Setup::Pair);
    first.sh("docker swarm init");
    first.create_service("everywhere", "--mode global");
    first.create_service("managers", "--mode global --constraint node.role==manager");
    first.create_service("workers", "--mode global --constraint node.role==worker");

    // The second Engine joins as a plain worker, and cannot be promoted until its `swarmd` joins.
    let mut second = Machine::prepare(&lan, Setup::Pair);
    let id = second.engine.join(first.swarmd());
    second.start_pair();
    second.wait_output(LIST_RUNNING_SERVICES, "everywhere workers");
    let container = second.sh("docker ps -qf name=everywhere");
    first.assert_fails("docker node promote host2", "--pair-engine");

    second.join(&first, "manager");
    second.wait_output(LIST_NODES, "host1:Active:Leader\nhost2:Active:Reachable");
    second.wait_output(LIST_RUNNING_SERVICES, "everywhere managers");
    first.sh("docker node demote host2");
    second.wait_output(LIST_RUNNING_SERVICES, "everywhere workers");
    second.wait_output("docker info -f {{.Swarm.ControlAvailable}}", "false");
    first.sh("docker node promote host2");
    second.wait_output(LIST_RUNNING_SERVICES, "everywhere managers");
    second.wait_output("docker node inspect self -f {{.ID}}", &id);

    // A command that is never restarted runs once more on every node.
    first.sh(
        "docker service create -d --no-resolve-image --name once --mode global \
             --restart-condition none $IMAGE true",
    );
    let results = "docker service ps once --format '{{.Node}} {{.CurrentState}}' | \
                   cut -d' ' -f1,2 | sort | uniq -c | xargs";
    first.wait_output(results, "1 host1 Complete 1 host2 Complete");
    first.sh("docker service update -q --force once");
    first.wait_output(
        "docker service inspect once -f {{.UpdateStatus.State}}",
        "completed",
    );
    first.wait_output(results, "2 host1 Complete 2 host2 Complete");

    // Requests that `swarmd` passes to its Engine need no quorum.
    first.swarmd().kill();
    assert_eq!(second.sh("docker ps -qf name=everywhere"), container);
}

#[cfg_attr(not(feature = "failpoints"), ignore = "needs --features failpoints")]
#[test]
fn pairing_completes_after_a_crash() {
    use crate::harness::swarmd::Swarmd;

    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let leader = Swarmd::start_on(&lan.add_host(), &[]);
    let create = ["service", "create", "--name", "workers", "-d"];
    leader.ctl(
        &[
            &create[..],
            &[
                "--mode",
                "global",
                "--constraint",
                "node.role==worker",
                IMAGE,
            ],
        ]
        .concat(),
    );
    let mut pair = Machine::prepare(&lan, Setup::Pair);
    pair.swarmd()
        .env
        // Crash the first time that this failpoint is reached.
        .push(("SWARM_TEST_KILL_AT".into(), "pair::joined:1".into()));
    pair.start_pair();
    let join = format!(
        "docker swarm join --token {} {}",
        leader.token("manager"),
        leader.remote()
    );
    pair.try_sh(&join).unwrap_err();
    pair.swarmd().wait_exit();

    spawn(pair.swarmd());
    pair.wait_output(
        &format!("{LIST_NODES} --filter role=manager | cut -d: -f1,2"),
        "host1:Active\nhost2:Active",
    );
    pair.wait_output("docker node ls -q | wc -l", "2");
    // No task of the workers-only service was created, so the Engine never counted as a worker,
    // not even between the crash and the restart.
    assert_eq!(pair.sh("docker service ps -q workers"), "");
}

/// A container that bind-mounts the Docker socket, as Traefik does, keeps the old inode if swarmd
/// binds a new socket. Its task must then be replaced, but not if the socket has survived. A
/// container outside any service cannot be replaced, and gets a warning instead.
#[test]
fn mounted_socket_works_after_a_restart() {
    if !engine_available() {
        return;
    }

    // `Machine::start` runs an Engine, swarmd, and a proxy through which the `docker` commands
    // below reach both. Kill swarmd, to start it again with a listener from this test. That
    // listener is created only now, because the proxy would otherwise inherit it too and keep it
    // open.
    let mut pair = Machine::start(&Lan::new(), Setup::Pair);
    pair.swarmd().kill();

    // Bind that listener at the path of swarmd's own Docker API socket. The containers will mount
    // this socket and not the proxy's, which a restart of swarmd does not affect.
    let socket = api_socket(pair.swarmd());
    std::fs::remove_file(&socket).unwrap();
    let listener = UnixListener::bind(&socket).unwrap();

    // Clear close-on-exec and start swarmd, which inherits the listener as with systemd's socket
    // activation.
    rustix::io::fcntl_setfd(&listener, rustix::io::FdFlags::empty()).unwrap();
    pair.swarmd().env = vec![
        ("LISTEN_FDS".into(), "1".into()),
        (
            "LISTEN_FDS_FIRST_FD".into(),
            listener.as_raw_fd().to_string(),
        ),
    ];
    spawn(pair.swarmd());

    // Of two services, only `client` mounts the socket.
    pair.sh("docker swarm init");
    pair.create_service(
        "client",
        &format!("--mount type=bind,src={},dst=/api", socket.display()),
    );
    pair.create_service("other", "");
    pair.wait_output(LIST_RUNNING_SERVICES, "client other");
    let containers = |pair: &Machine| {
        ["client", "other"].map(|name| pair.sh(&format!("docker ps -qf name={name}")))
    };
    let before = containers(&pair);

    // Restarts swarmd, and waits until the socket that `client` has mounted works, that is, lists
    // both services. The host's CLI reaches that mount through /proc. Returns the container IDs of
    // `client` and `other`.
    let restart = |pair: &mut Machine| {
        pair.swarmd().kill();
        pair.swarmd().start_and_wait_ready();
        let list = "pid=$(docker inspect -f {{.State.Pid}} $(docker ps -qf name=client))
                    docker -H unix:///proc/$pid/root/api service ls -q | wc -l";
        pair.wait_output(list, "2");
        containers(pair)
    };

    // An inherited socket keeps its inode, so no container is replaced.
    assert_eq!(restart(&mut pair), before);

    // A plain container now mounts the socket too.
    pair.sh(&format!(
        "docker run -d --name plain -v {}:/api {IMAGE} sleep 100000",
        socket.display()
    ));

    // Without the listener and its variables, swarmd binds a new socket. The task that mounts the
    // old one is replaced, and the other task is not.
    drop(listener);
    std::fs::remove_file(&socket).unwrap();
    pair.swarmd().env.clear();
    let [client_before, other_before] = before;
    let [client_after, other_after] = restart(&mut pair);
    assert_ne!(client_after, client_before);
    assert_eq!(other_after, other_before);

    // A container that belongs to no service is only named in a warning.
    let warning = "container plain mounts a former Docker socket";
    pair.wait_output(
        &format!("docker info 2>&1 | grep -om1 '{warning}'"),
        warning,
    );
}
