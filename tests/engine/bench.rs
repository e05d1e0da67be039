//! A benchmark of the Docker API on a pair, beside a plain Engine. `make bench-docker-api` runs it
//! on a release build.

use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use crate::harness::lan::Lan;
use crate::harness::machine::{Machine, Setup};
use crate::harness::process::{cpu_time, wakeups};
use crate::harness::{TIMEOUT, engine_available, pair, scaled, wait_for};

/// Returns the CPU time that a process uses in the next `period`.
fn cpu_time_during(pid: u32, period: Duration) -> Duration {
    let before = cpu_time(pid);
    std::thread::sleep(period);
    cpu_time(pid) - before
}

/// Waits until a process is idle, and returns its CPU time.
fn idle_cpu_time(pid: u32) -> Duration {
    wait_for("the server is idle", TIMEOUT * 2, || {
        let used = cpu_time_during(pid, Duration::from_secs(1));
        (used <= Duration::from_millis(30))
            .then(|| cpu_time(pid))
            .ok_or(format!("{used:?}"))
    })
}

/// Returns a script that sends `count` requests on one connection, and prints the seconds of each.
/// `path` must include a query.
fn requests(path: &str, count: usize) -> String {
    format!(
        "exec curl -fsS --unix-socket ${{DOCKER_HOST#unix://}} -o /dev/null -w '%{{time_total}}\\n' \
         'localhost{path}&n=[1-{count}]'"
    )
}

fn print_latency(title: &str, machine: &Machine, requests: &str) {
    let output = machine.sh(requests);
    let seconds = output.lines().map(|line| line.parse().unwrap());
    let mut times: Vec<_> = seconds.map(Duration::from_secs_f64).collect();
    times.sort();
    let [p50, p99, max] = [50, 99, 100].map(|percent| times[(times.len() - 1) * percent / 100]);
    println!("{title}: p50 {p50:.2?}, p99 {p99:.2?}, max {max:.2?}");
}

/// A script that runs until it is dropped. It must `exec` its only command.
struct Background(Child);

impl Background {
    fn start(machine: &Machine, script: &str) -> Background {
        Background(
            machine
                .command(script)
                .stdout(Stdio::null())
                .spawn()
                .unwrap(),
        )
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        // Unlike SIGKILL, this reaches the script through the `timeout` that runs it.
        let pid = rustix::process::Pid::from_child(&self.0);
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        let _ = self.0.wait();
    }
}

/// Creates a swarm with 1,000 services of ten tasks, in stacks of ten. The node is drained, so the
/// tasks stay pending and only the manager uses CPU.
fn populate(machine: &Machine) {
    machine.sh("docker swarm init --advertise-addr eth0 --availability drain");
    for number in 0..scaled(1000).max(20) {
        let spec = serde_json::json!({
            "Name": format!("s{number}"),
            "Labels": { "com.docker.stack.namespace": format!("g{}", number / 10) },
            "Mode": { "Replicated": { "Replicas": 10 } },
            "TaskTemplate": { "ContainerSpec": { "Image": "busybox", "Env": ["A=1", "B=2"] } },
        });
        let socket = machine.socket();
        machine.sh(&format!(
            "curl -fsS --unix-socket {} --json '{spec}' localhost/services/create",
            socket.display()
        ));
    }
}

/// Prints the time and the server's CPU time that common Docker commands take on a swarm of 1,000
/// services. The only assertion is that heavy polling causes no election.
#[test]
#[ignore = "a benchmark: make bench-docker-api"]
fn commands_on_a_large_swarm() {
    if !engine_available() {
        return;
    }

    // Fill a pair (`swarmd` in front of an Engine) and a plain Engine with the same services of ten
    // tasks each. They are named s0, s1 and so on, and form stacks of ten named g0, g1 and so on.
    // `populate` drains the node, so no container runs and only the manager uses CPU.
    let lan = Lan::new();
    let [mut pair, engine] = [Setup::Pair, Setup::Engine].map(|setup| Machine::start(&lan, setup));
    let swarmd = pair.swarmd().pid();
    let dockerd = engine.pids()[0];
    let servers = [("swarmd", &pair, swarmd), ("Engine", &engine, dockerd)];
    servers.iter().for_each(|(_, machine, _)| populate(machine));

    // Measure each command on both servers, as an average over its number of runs, which `scaled`
    // reduces in a short test run. `$run` is the shell loop's counter, so each deploy creates a new
    // stack. `idle_cpu_time` waits until the process is idle, and returns its total CPU time.
    let deploy = "{ printf 'version: \"3.8\"\\nservices:\\n'
                    printf '  app%d: {image: busybox}\\n' $(seq 50)
                  } | docker stack deploy --resolve-image never -c - new$run";
    for (title, runs, command) in [
        ("service ls", 20, "docker service ls"),
        ("service ps", 300, "docker service ps s0"),
        ("stack ps", 20, "docker stack ps g0"),
        ("stack deploy, 50 services", 2, deploy),
    ] {
        let runs = scaled(runs) as u32;
        for (server, machine, pid) in servers {
            let (cpu_before, start) = (idle_cpu_time(pid), Instant::now());
            machine.sh(&format!(
                "for run in $(seq {runs}); do {command} >/dev/null; done"
            ));
            let time = start.elapsed() / runs;
            // This includes the work that a command leaves behind, such as creating tasks.
            let cpu = (idle_cpu_time(pid) - cpu_before) / runs;
            println!("{title} on {server}: {time:.1?}, server CPU {cpu:.1?}");
        }
    }

    // Measure the largest list without the time that the CLI takes: `requests` returns a script
    // that sends the request 20 times with curl.
    let list = requests("/services?status=true", 20);
    print_latency("service list with task counts", &pair, &list);

    // Measure the cost of ten clients that wait for a service to converge. They wait forever,
    // because the node is drained. The CPU time is the average over ten seconds.
    let scale =
        |number| Background::start(&pair, &format!("exec docker service scale s{number}=10"));
    let clients: Vec<_> = (0..10).map(scale).collect();
    let cpu = cpu_time_during(swarmd, Duration::from_secs(10)) / 10;
    println!("ten clients showing progress: server CPU {cpu:.0?} per second");
    drop(clients);

    // `docker stack rm --detach=false` repeats this request for the tasks of a stack until they
    // have stopped. Send it until `polling` is dropped (the count is never reached), and measure
    // how that delays other clients. An election would raise the raft term.
    let tasks = r#"/tasks?filters=%7B"label":%5B"com.docker.stack.namespace=g1"%5D%7D"#;
    let term = |pair: &mut Machine| pair.swarmd().ctl_json(&["cluster", "status"])["term"].clone();
    let term_before = term(&mut pair);
    let polling = Background::start(&pair, &requests(tasks, 10_000_000));
    let inspect = requests("/services/s0?", scaled(10_000));
    print_latency(
        "service inspect during the polling of stack rm",
        &pair,
        &inspect,
    );
    drop(polling);
    assert_eq!(
        term(&mut pair),
        term_before,
        "the polling caused an election"
    );
}

/// Goal: `view` takes at most 1.2 times as long as `admin`.
#[test]
#[ignore = "a benchmark: make bench-docker-api"]
fn service_list_by_role() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let mut machine = Machine::start(&lan, Setup::Pair);
    let swarmd = machine.swarmd();
    let sockets = [pair::api_socket(swarmd), swarmd.dir.path().join("view")];
    let view = format!("--listen-docker-api={},role=view", sockets[1].display());
    swarmd.stop();
    swarmd.flags.push(view);
    pair::spawn(swarmd);
    let pid = swarmd.pid();
    populate(&machine);
    idle_cpu_time(pid);

    // The roles take turns, so that a change in the machine's load affects both.
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..scaled(200) {
        for (socket, times) in sockets.iter().zip(&mut times) {
            let start = Instant::now();
            machine.sh(&format!("docker -H unix://{} service ls", socket.display()));
            times.push(start.elapsed());
        }
    }
    let [admin, view] = times.map(|mut times| {
        times.sort();
        times[times.len() / 2]
    });
    let ratio = view.div_duration_f64(admin);
    println!("service ls: admin {admin:.1?}, view {view:.1?}, ratio {ratio:.2}");
    for (role, socket) in ["admin", "view"].into_iter().zip(&sockets) {
        let list = requests("/services?status=true", 100);
        let list = format!("DOCKER_HOST=unix://{}; {list}", socket.display());
        print_latency(&format!("the request alone on {role}"), &machine, &list);
    }
}

/// Goals: `swarmd` and the proxy wake at most 15 times a second, and with their Engine use at most
/// 1.2 times the CPU of an Engine that is the manager.
#[test]
#[ignore = "a benchmark: make bench-docker-api"]
fn idle_host_with_five_services() {
    if !engine_available() {
        return;
    }
    let lan = Lan::new();
    let mut machines = [Setup::Pair, Setup::Engine].map(|setup| Machine::prepare(&lan, setup));
    // A packaged host has a schedule of backups.
    let swarmd = machines[0].swarmd();
    let backups = swarmd.dir.path().join("backups");
    swarmd
        .flags
        .push(format!("--backup-dir={}", backups.display()));
    for machine in &mut machines {
        machine.start_pair();
        machine.sh("docker swarm init");
        (0..5).for_each(|number| machine.create_service(&format!("s{number}"), ""));
        machine.engine.wait_running(5, TIMEOUT);
    }
    // The first backups are made, and the threads of the blocking pool end.
    std::thread::sleep(Duration::from_secs(30));
    let pids = machines.each_ref().map(Machine::pids).concat();
    let cpu_before = Vec::from_iter(pids.iter().map(|pid| cpu_time(*pid)));
    let (seconds, mut woken) = (scaled(300) as u32, 0);
    // Sampled each second, because the count of a thread disappears with it.
    let count = || wakeups(pids[1]) + wakeups(pids[2]);
    for _ in 0..seconds {
        let before = count();
        std::thread::sleep(Duration::from_secs(1));
        woken += count().saturating_sub(before);
    }
    let [engine, swarmd, proxy, docker] =
        [0, 1, 2, 3].map(|index| (cpu_time(pids[index]) - cpu_before[index]) / seconds);
    let rate = woken as f64 / f64::from(seconds);
    let ratio = (engine + swarmd + proxy).div_duration_f64(docker);
    println!("swarmd and the proxy wake {rate:.1} times a second");
    println!("CPU per second: swarmd {swarmd:.2?}, proxy {proxy:.2?}, their Engine {engine:.2?}");
    println!("CPU per second of Docker's manager: {docker:.2?}; ratio {ratio:.2}");
}
