//! Everyday use through the `docker` CLI: rollouts, redeployed stacks, logs and hand-written
//! requests. With `SWARM_TEST_REFERENCE=1` the tests run against a plain Engine manager instead;
//! `docs/testing.md` lists those that it fails.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, engine_available, pair, short_or_full, wait_for};

const CREATE: &str = "docker service create -d --no-resolve-image";
/// A command that exits with code 0 when it is told to stop.
const POLITE: &str = r#"$IMAGE sh -c 'trap "exit 0" TERM; sleep 100000 & wait'"#;

fn is_reference() -> bool {
    std::env::var_os("SWARM_TEST_REFERENCE").is_some()
}

fn start_machine(lan: &Lan) -> Machine {
    let setup = if is_reference() {
        Setup::Engine
    } else {
        Setup::Pair
    };
    Machine::start(lan, setup)
}

/// Returns the only manager of a new swarm, or `None` if Engines cannot run here.
fn manager() -> Option<Machine> {
    let machine = engine_available().then(|| start_machine(&Lan::new()))?;
    machine.sh("docker swarm init");
    Some(machine)
}

fn wait_replicas(machine: &Machine, service: &str, count: usize) {
    let list = format!("docker service ls -f name={service} --format {{{{.Replicas}}}}");
    machine.wait_output(&list, &format!("{count}/{count}"));
}

fn wait_update(machine: &Machine, service: &str, state: &str) {
    let inspect = format!("docker service inspect -f {{{{.UpdateStatus.State}}}} {service}");
    machine.wait_output(&inspect, state);
}

/// Sends `METHOD TARGET` as it is, and returns the whole response.
fn request(socket: &Path, line: &str, headers: &str, body: &str) -> String {
    let mut stream = UnixStream::connect(socket).unwrap();
    let request = format!(
        "{line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{headers}\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn restarted_manager_completes_a_good_release() {
    let Some(mut machine) = manager() else { return };
    // The monitor period is raised to 3 s. The second slot is held up by a task that does not stop.
    machine.sh(&format!(
        "{CREATE} --name web --replicas 2 --restart-delay 0s --update-monitor 1s --update-delay 2s \
         --update-failure-action rollback --stop-grace-period 1h $IMAGE sleep 100000"
    ));
    wait_replicas(&machine, "web", 2);
    let container = |slot| format!("docker ps -q -f name=^web.{slot}");
    let (first, second) = (machine.sh(&container(1)), machine.sh(&container(2)));
    machine.sh("docker service update -d --no-resolve-image --stop-grace-period 0s web");
    let stopping = "docker service ps -f desired-state=shutdown --format {{.Name}} web";
    machine.wait_output(&format!("{stopping} | wc -l"), "1");
    // Docker updates the slots in any order.
    let (slot, first, second) = match machine.sh(stopping).as_str() {
        "web.1" => (1, first, second),
        _ => (2, second, first),
    };
    machine.sh(&format!("docker kill {first}"));
    machine.wait_output(&format!("{stopping} | wc -l"), "2");
    machine.sh(&format!("sleep 2; docker kill $({})", container(slot)));
    machine.wait_output(&format!("{stopping} | wc -l"), "3");
    if is_reference() {
        machine.sh(&format!("docker kill {second}"));
        machine.engine.restart();
    } else {
        machine.swarmd().kill();
        pair::spawn(machine.swarmd());
        wait_update(&machine, "web", "updating");
        machine.sh(&format!("docker kill {second}"));
    }
    wait_update(&machine, "web", "completed");
}

#[test]
fn stack_is_deployed_again_right_after_its_removal() {
    let Some(machine) = manager() else { return };
    // The first automatic subnet is taken by a local network.
    machine.sh("docker network create --subnet 10.0.1.0/24 local");
    let deploy = r#"docker stack deploy --resolve-image never -c - app <<END
version: "3.8"
services:
  db:
    image: $IMAGE
    command: sleep 100000
    stop_grace_period: 2s
    deploy: {restart_policy: {condition: none}}
END"#;
    if is_reference() {
        machine.sh("docker network rm local");
    }
    machine.sh(deploy);
    wait_replicas(&machine, "app_db", 1);

    let old = machine.sh("docker ps -q");
    machine.sh("docker stack rm app");
    let networks = "docker network ls -q -f label=com.docker.stack.namespace=app";
    if is_reference() {
        machine.wait_output(networks, "");
    }
    machine.sh(deploy);
    assert_eq!(machine.sh(&format!("docker ps -q -f id={old}")), "");
    wait_replicas(&machine, "app_db", 1);
    assert_eq!(machine.sh("docker ps -q | wc -l"), "1");
}

/// Checks the status of a request, and a part of its response.
#[track_caller]
fn check(machine: &Machine, line: &str, body: &str, status: u16, text: &str) {
    let response = request(&machine.socket(), line, "", body);
    assert_contains(&response, &format!("HTTP/1.1 {status} "));
    assert_contains(&response, text);
}

/// Answers every request at `socket` with the JSON `body`, as a server of API 1.99.
pub(crate) fn serve_constant(socket: &Path, body: &'static str) -> tokio::runtime::Runtime {
    let listener = UnixListener::bind(socket).unwrap();
    listener.set_nonblocking(true).unwrap();
    let answer = move || async move { ([("api-version", "1.99")], body) };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.spawn(async move {
        let listener = tokio::net::UnixListener::from_std(listener).unwrap();
        axum::serve(listener, axum::Router::new().fallback(answer)).await
    });
    runtime
}

/// Serves a legacy plugin that answers every request with `body`. Returns its name, and a guard
/// that removes it.
pub(crate) fn serve_plugin(body: &'static str) -> (String, impl Sized) {
    let dir = tempfile::TempDir::with_prefix_in("test", "/run/docker/plugins").unwrap();
    let name = dir.path().file_name().unwrap().display().to_string();
    let server = serve_constant(&dir.path().join(format!("{name}.sock")), body);
    (name, (dir, server))
}

/// No Engine with a newer API than ours exists, so this one is a stand-in.
#[test]
fn pair_announces_the_version_of_its_engine() {
    let dir = tempfile::tempdir().unwrap();
    let engine_socket = dir.path().join("engine.sock");
    let engine = serve_constant(&engine_socket, r#"{"ApiVersion":"1.99"}"#);
    let mut swarmd = Swarmd::prepare(&["--pair-engine", &engine_socket.to_string_lossy()]);
    pair::configure_wait_for_init(&mut swarmd);
    pair::spawn(&mut swarmd);
    let send = |line| request(&pair::api_socket(&swarmd), line, "", "");
    assert_contains(&send("GET /_ping"), "Api-Version: 1.99");
    for line in [
        "GET /version",
        "GET /v1.99/info",
        "POST /v1.99/containers/a/update",
    ] {
        assert_contains(&send(line), r#""ApiVersion":"1.99""#);
    }
    assert_contains(&send("GET /v1.99/services"), "not a swarm manager");
    drop(engine);
    assert_contains(&send("GET /_ping"), "Api-Version: 1.99");
}

mod counted {
    use super::*;

    #[test]
    fn unhealthy_release_takes_no_healthy_task_with_it() {
        let Some(machine) = manager() else { return };
        // Stop-first inevitably loses the first replica.
        let services = [("start-first", 1, "1"), ("stop-first", 2, "1")];
        let mut losses = Vec::new();
        for release in 0..short_or_full(1, 20) {
            for (order, replicas, _) in services {
                machine.sh(&format!(
                    "{CREATE} --name {order} --update-order {order} --replicas {replicas} \
                     --restart-condition none --health-cmd true --health-interval 500ms \
                     --health-retries 1 {POLITE}"
                ));
            }
            let old_tasks = services.map(|(order, replicas, _)| {
                wait_replicas(&machine, order, replicas);
                let ids = machine.sh(&format!("docker service ps -q {order}"));
                machine.sh(&format!(
                    "docker service update -d --no-resolve-image --health-cmd false {order}"
                ));
                ids
            });
            for ((order, _, expected), ids) in services.iter().zip(old_tasks) {
                wait_update(&machine, order, "paused");
                let survivors = machine.sh(&format!(
                    "docker service ps -q -f desired-state=running {order} | grep -cF '{ids}' || true"
                ));
                if survivors != *expected {
                    losses.push((order.to_owned(), release));
                }
                machine.sh(&format!("docker service rm {order}"));
            }
        }
        assert!(losses.is_empty(), "{losses:?}");
    }

    #[test]
    fn hand_written_requests_are_answered_as_by_docker() {
        let Some(machine) = manager() else { return };
        for route in ["containers/json", "services", "networks"] {
            let line = format!(r#"GET /{route}?filters={{"name":["web"]}}"#);
            check(&machine, &line, "", 200, "[]");
        }
        let ingress = r#"{"Name":"second","Driver":"overlay","Ingress":true}"#;
        let text = "AlreadyExists desc = ingress network (";
        check(&machine, "POST /networks/create", ingress, 409, text);

        // The update follows so soon that the first tasks may not exist yet.
        for n in 0..short_or_full(5, 60) {
            let spec = |image| {
                format!(
                    r#"{{"Name":"s{n}","TaskTemplate":{{"ContainerSpec":{{"Image":"{image}"}},
                        "Placement":{{"Constraints":["node.id==none"]}}}}}}"#
                )
            };
            check(&machine, "POST /services/create", &spec("a"), 201, "");
            wait_for("the update", TIMEOUT, || {
                let service = request(&machine.socket(), &format!("GET /services/s{n}"), "", "");
                let (_, version) = service.split_once(r#""Index":"#).unwrap();
                let (version, _) = version.split_once('}').unwrap();
                // dockerode repeats the spec in the query.
                let query = format!("TaskTemplate={}&version={version}", "x".repeat(70_000));
                let update = format!("POST /services/s{n}/update?{query}");
                let response = request(&machine.socket(), &update, "", &spec("b"));
                response.contains(" 200 ").then_some(()).ok_or(response)
            });
            wait_update(&machine, &format!("s{n}"), "updating");
        }

        // The rest needs Engine 29, or a pair.
        let until = machine.sh("date +%s.%N");
        let events = format!("GET /events?since=1&until={until}");
        let response = request(
            &machine.socket(),
            &events,
            "Accept: application/json-seq\r\n",
            "",
        );
        assert_contains(&response, "Content-Type: application/json-seq");
        assert_contains(&response, "\x1e{");
        let dns =
            r#"{"TaskTemplate":{"ContainerSpec":{"Image":"a","DNSConfig":{"Nameservers":["x"]}}}}"#;
        let text = r#""invalid JSON: ParseAddr(\"x\")"#;
        check(&machine, "POST /services/create", dns, 400, text);
        check(&machine, "GET /networks/ingress", "", 200, r#""IPsInUse":"#);
    }
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow: make test-slow"]
    fn overlay_avoids_the_subnets_of_every_manager_and_explains_a_workers() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let [leader, follower, worker] = [1, 2, 3].map(|_| start_machine(&lan));
        leader.sh("docker swarm init");
        follower.join(&leader, "manager");
        worker.join(&leader, "worker");
        for (machine, n) in [(&leader, 1), (&follower, 2), (&worker, 3)] {
            machine.sh(&format!(
                "docker network create --subnet 10.0.{n}.0/24 local"
            ));
        }
        leader.sh("docker network create -d overlay app");
        leader.create_service(
            "web",
            "--network app --mode global --restart-condition none",
        );
        let subnet = "docker network inspect -f '{{(index .IPAM.Config 0).Subnet}}' app";
        leader.wait_output(subnet, "10.0.3.0/24");
        leader.wait_output("docker service ps web | grep -c 'Running .* ago'", "2");
        leader.wait_output(
            "swarmctl service explain web | grep -o 'another --subnet' | uniq",
            "another --subnet",
        );
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn name_resolves_after_a_change_of_endpoint_mode() {
        let Some(machine) = manager() else { return };
        machine.sh("docker network create -d overlay --attachable app");
        let flags = "--network app --replicas 2 --endpoint-mode dnsrr --update-monitor 1s";
        machine.create_service("web", flags);
        wait_replicas(&machine, "web", 2);
        machine.sh("docker run -d --name client --network app $IMAGE sleep 100000");
        let addresses =
            "docker exec client nslookup -type=a web. | grep -c '^Address.* 10\\.' || true";
        for (mode, count) in [("vip", "1"), ("dnsrr", "2")] {
            machine.sh(&format!(
                "docker service update -d --no-resolve-image --endpoint-mode {mode} web"
            ));
            wait_update(&machine, "web", "completed");
            machine.wait_output(addresses, count);
        }

        // The first new task fails while the second one runs with a virtual IP.
        machine.sh(
            "docker service update -d --no-resolve-image --endpoint-mode vip --update-monitor 1h \
             --update-failure-action rollback --rollback-monitor 1s web",
        );
        machine.wait_output(addresses, "1");
        machine.wait_output("docker service ps web | grep -c 'Running .* Running'", "2");
        machine.sh("docker kill $(docker ps -q -f name=^web.1)");
        wait_update(&machine, "web", "rollback_completed");
        machine.wait_output(addresses, "2");
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn paused_log_reader_gets_every_line() {
        const LINES: usize = 100_000;
        let Some(machine) = manager() else { return };
        machine.sh(&format!(
            "{CREATE} --name web --stop-grace-period 0s $IMAGE sh -c 'seq {LINES}; exec sleep 100000'"
        ));
        let last_line = "docker service logs --raw --tail 1 web";
        machine.wait_output(last_line, &LINES.to_string());
        let mut reader = machine.command("docker service logs --raw web");
        let mut reader = reader.stdout(Stdio::piped()).spawn().unwrap();
        // Longer than any timeout of the log broker.
        std::thread::sleep(Duration::from_secs(70));
        assert_eq!(machine.sh(last_line), LINES.to_string());
        let lines = BufReader::new(reader.stdout.take().unwrap()).lines();
        assert!(
            lines
                .map(Result::unwrap)
                .eq((1..=LINES).map(|n| n.to_string()))
        );
        assert!(reader.wait().unwrap().success());
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn membership_errors_begin_with_the_words_of_docker() {
        if !engine_available() {
            return;
        }
        let lan = Lan::new();
        let [first, mut second] = [1, 2].map(|_| start_machine(&lan));
        first.sh("docker swarm init");
        let token = first.sh("docker swarm join-token -q worker");
        let wrong_token = format!("{}-{:025}", token.rsplit_once('-').unwrap().0, 0);
        let needs_token =
            r#":"rpc error: code = InvalidArgument desc = A valid join token is necessary"#;
        for (address, token, text) in [
            ("", "", r#":"invalid remoteAddr"#),
            ("192.0.2.1:2377", "", needs_token),
            ("192.0.2.1:2377", &wrong_token, needs_token),
        ] {
            let body = format!(
                r#"{{"ListenAddr":"0.0.0.0:2377","RemoteAddrs":["{address}"],"JoinToken":"{token}"}}"#
            );
            check(&second, "POST /swarm/join", &body, 400, text);
        }
        second.sh("docker run -d --network host $IMAGE httpd -f -p 192.0.2.2:2400");
        second.wait_output("busybox netstat -ltn | grep -c :2400", "1");
        second.assert_fails(
            "docker swarm init --listen-addr 192.0.2.2:2400",
            "daemon: manager stopped: failed to listen on remote API address: listen tcp \
             192.0.2.2:2400: bind: address already in use",
        );

        second.join(&first, "manager");
        first.wait_output("docker node ls | grep -c Reachable", "1");
        second.power_off();
        first.wait_output(
            "docker node ls 2>&1 | grep -c \"desc = The swarm does not have a leader. It's possible that \
             too few managers are online. Make sure more than half of the managers are online.\"",
            "1",
        );
    }

    #[test]
    #[ignore = "slow: make test-slow"]
    fn network_of_a_global_plugin_is_refused_with_the_reason() {
        let Some(machine) = manager() else { return };
        let (name, _plugin) = serve_plugin(r#"{"Implements":["NetworkDriver"],"Scope":"global"}"#);
        let create = format!("docker network create -d {name} app");
        let text = format!("desc = legacy plugin {name} of type NetworkDriver is not supported");
        machine.assert_fails(&create, &text);
    }
}
