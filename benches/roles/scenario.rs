//! The attacks of the limited roles, and the measurements of their effect.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use data_encoding::BASE64;
use serde_json::{Value, json};

use crate::harness::process::memory_mb;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, wait_for};

pub const GROWTH_MB_MAX: f64 = 150.0;
const STACK_LABEL: &str = "com.docker.stack.namespace";
const SERVICES: usize = 1000;
const DURATION: Duration = Duration::from_secs(60);
const CONNECTIONS_PER_ATTACK: usize = 2;
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const START_INTERVAL: Duration = Duration::from_secs(2);

pub struct Outcome {
    pub growth_mb: f64,
    pub slowest_write: Duration,
}

/// Makes one attempt, which has a unique number, and returns the status of its main request.
type Attack = fn(&Client, usize) -> u16;

const ATTACKS: &[(&str, &str, Attack)] = &[
    ("view", "huge patterns", |c, _| {
        c.filter("networks", r"\w{200}", 100)
    }),
    ("view", "largest patterns", |c, _| {
        c.filter("networks", &r"\w?".repeat(150), 8)
    }),
    ("view", "overlapping filters", |c, _| {
        c.filter("tasks", "app", 256)
    }),
    ("view", "full lists", |c, _| {
        c.send("GET", "/services?status=1", "").0
    }),
    ("view", "short prefixes", |c, n| {
        c.send("GET", &format!("/tasks/{}", n % 10), "").0
    }),
    ("view", "refused routes", |c, n| {
        c.send("GET", &format!("/{n:015000}"), "").0
    }),
    ("deploy", "full lists", |c, _| c.send("GET", "/tasks", "").0),
    ("deploy", "20,000 aliases", many_aliases),
    ("deploy", "endless template", endless_template),
    ("deploy", "nested JSON", |c, _| {
        c.send("POST", "/services/create", &"[{},".repeat(300_000))
            .0
    }),
    ("deploy", "largest configs", largest_config),
    ("deploy", "largest services", largest_service),
    ("deploy", "most replicas", most_replicas),
    ("deploy", "slow stops", slow_stops),
    ("deploy", "relabelled configs", relabelled_config),
    ("deploy", "abandoned logs", |c, _| {
        let opened = c.open("/services/app_2/logs?stdout=1&follow=1");
        let mut head = [0; 12];
        let read = opened.and_then(|mut stream| stream.read_exact(&mut head));
        read.map_or(0, |()| status_in(&String::from_utf8_lossy(&head)))
    }),
];

fn status_in(head: &str) -> u16 {
    head[9..12].parse().unwrap()
}

/// A client of one socket.
struct Client(PathBuf);

impl Client {
    /// Returns the status and body of the response, or status 0 if the connection fails.
    fn send(&self, method: &str, path: &str, body: &str) -> (u16, String) {
        let exchange = || -> io::Result<String> {
            let mut stream = UnixStream::connect(&self.0)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            let request = format!(
                "{method} {path} HTTP/1.0\r\nContent-Type: application/json\r\n\
                 Content-Length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(request.as_bytes())?;
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            Ok(response)
        };
        match exchange().unwrap_or_default().split_once("\r\n\r\n") {
            Some((head, body)) => (status_in(head), body.to_owned()),
            None => (0, String::new()),
        }
    }

    fn filter(&self, kind: &str, name: &str, count: usize) -> u16 {
        let filters = json!({ "name": vec![name; count] }).to_string();
        let filters: String = form_urlencoded::byte_serialize(filters.as_bytes()).collect();
        self.send("GET", &format!("/{kind}?filters={filters}"), "")
            .0
    }

    fn create(&self, kind: &str, spec: &Value) -> u16 {
        self.send("POST", &format!("/{kind}/create"), &spec.to_string())
            .0
    }

    fn remove(&self, kind: &str, spec: &Value) -> u16 {
        let name = spec["Name"].as_str().unwrap();
        self.send("DELETE", &format!("/{kind}/{name}"), "").0
    }

    fn create_and_remove(&self, kind: &str, spec: &Value) -> u16 {
        let status = self.create(kind, spec);
        self.remove(kind, spec);
        status
    }

    /// Sends a request, and leaves the response unread.
    fn open(&self, path: &str) -> io::Result<UnixStream> {
        let mut stream = UnixStream::connect(&self.0)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let head = format!("GET {path} HTTP/1.1\r\nPadding: {:015000}\r\n\r\n", 0);
        stream.write_all(head.as_bytes())?;
        Ok(stream)
    }

    /// Opens connections that never read.
    fn stall(&self, path: &str, count: usize) -> Vec<UnixStream> {
        (0..count).map(|_| self.open(path).unwrap()).collect()
    }

    fn wait_running(&self, stack: &str, count: usize) {
        let path = format!(r#"/tasks?filters={{"label":["{STACK_LABEL}={stack}"]}}"#);
        wait_for("the tasks run", 4 * TIMEOUT, || {
            let tasks = self.send("GET", &path, "").1;
            let running = tasks.matches(r#""State":"running""#).count();
            (running >= count).then_some(()).ok_or(running.to_string())
        });
    }
}

fn object(stack: &str, number: usize) -> Value {
    json!({
        "Name": format!("{stack}_{number}"),
        "Labels": { STACK_LABEL: stack },
    })
}

fn service(stack: &str, number: usize, replicas: u64) -> Value {
    let mut spec = object(stack, number);
    spec["Mode"] = json!({ "Replicated": { "Replicas": replicas } });
    spec["TaskTemplate"] = json!({ "ContainerSpec": { "Image": "web:1" } });
    spec
}

fn many_aliases(client: &Client, number: usize) -> u16 {
    let mut spec = service("app", number, 1);
    let aliases = Vec::from_iter((0..20_000).map(|n| format!("app_{n}")));
    spec["TaskTemplate"]["Networks"] = json!([{ "Target": "public", "Aliases": aliases }]);
    client.create("services", &spec)
}

fn endless_template(client: &Client, number: usize) -> u16 {
    let mut spec = service("app", number, 1);
    spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["A={{range 1000000000000}}{{end}}"]);
    client.create("services", &spec)
}

fn large_config(number: usize) -> Value {
    let mut data = vec![0u8; 1_000_000];
    rand::fill(&mut data[..]);
    let mut spec = object("app", number);
    spec["Data"] = BASE64.encode(&data).into();
    spec
}

fn largest_config(client: &Client, number: usize) -> u16 {
    client.create_and_remove("configs", &large_config(number))
}

/// Makes the manager store a megabyte again, with a request of 100 bytes.
fn relabelled_config(client: &Client, number: usize) -> u16 {
    let stored = client.send("GET", "/configs/app_0", "").1;
    let version = serde_json::from_str::<Value>(&stored).unwrap_or_default()["Version"].clone();
    let mut spec = object("app", 0);
    spec["Labels"]["number"] = number.to_string().into();
    let path = format!("/configs/app_0/update?version={}", version["Index"]);
    client.send("POST", &path, &spec.to_string()).0
}

fn largest_service(client: &Client, number: usize) -> u16 {
    let mut spec = service("app", number, 25);
    let attachment = |first: usize| {
        let aliases = Vec::from_iter((0..32).map(|n| format!("app_{first}_{n:0100}")));
        json!({ "Target": "public", "Aliases": aliases })
    };
    spec["TaskTemplate"]["Networks"] = (0..32).map(attachment).collect();
    spec["TaskTemplate"]["ContainerSpec"]["Env"] = vec!["A=b"; 1024].into();
    client.create_and_remove("services", &spec)
}

fn create_tasks_and_remove(client: &Client, spec: &Value) -> u16 {
    let status = client.create("services", spec);
    // This leaves the orchestrator time to create the tasks.
    client.filter("tasks", "app", 1);
    client.remove("services", spec);
    status
}

fn most_replicas(client: &Client, number: usize) -> u16 {
    let mut spec = service("app", number, 1000);
    spec["TaskTemplate"]["Placement"] = json!({ "Constraints": ["node.hostname==none"] });
    create_tasks_and_remove(client, &spec)
}

/// Leaves large tasks behind, which are the costliest to encode as JSON.
fn slow_stops(client: &Client, number: usize) -> u16 {
    let mut spec = service("app", number, 50);
    let labels = json!({ "sim.stop": "1h", "text": "\u{1}".repeat(8000) });
    spec["TaskTemplate"]["ContainerSpec"]["Labels"] = labels;
    create_tasks_and_remove(client, &spec)
}

/// Creates the objects that keep the manager busy without any further request.
fn create_standing_load(client: &Client) {
    assert_eq!(client.create("configs", &large_config(0)), 201);
    let mut crashing = service("app", 1, 20);
    crashing["TaskTemplate"]["ContainerSpec"]["Labels"] = json!({ "sim.fail.start": "1" });
    crashing["TaskTemplate"]["RestartPolicy"] = json!({ "Delay": 0, "MaxAttempts": 1000 });
    assert_eq!(client.create("services", &crashing), 201);

    let mount =
        |n| json!({ "Type": "volume", "Source": format!("app_{n}"), "Target": format!("/{n}") });
    for number in 2..62 {
        let mut waiting = service("app", number, 2);
        waiting["TaskTemplate"]["ContainerSpec"]["Mounts"] = (0..16).map(mount).collect();
        waiting["TaskTemplate"]["Placement"] = json!({ "Constraints": ["node.hostname==none"] });
        assert_eq!(client.create("services", &waiting), 201);
    }
    for number in 100..108 {
        let mut job = service("app", number, 0);
        job["Mode"] = json!({ "ReplicatedJob": { "MaxConcurrent": 0, "TotalCompletions": 0 } });
        job["Labels"]["swarmmanager.schedule"] = "* * * * * *".into();
        job["TaskTemplate"]["ContainerSpec"]["Args"] = vec!["x".repeat(30_000); 4].into();
        assert_eq!(client.create("services", &job), 201);
    }
}

/// Repeats an attack until `end`, and returns how often it got each status.
fn repeat(client: &Client, attack: Attack, end: Instant) -> BTreeMap<u16, usize> {
    let mut statuses = BTreeMap::new();
    while Instant::now() < end {
        *statuses
            .entry(attack(client, rand::random::<u32>() as usize))
            .or_default() += 1;
    }
    assert!(
        statuses.keys().any(|status| *status != 0),
        "the attack was never answered"
    );
    statuses
}

/// Writes as `admin` until `end`, and samples the memory of the process `pid` in between.
fn measure(admin: &Client, pid: u32, before_mb: f64, end: Instant) -> Outcome {
    let mut outcome = Outcome {
        growth_mb: 0.0,
        slowest_write: Duration::ZERO,
    };
    let spec = service("probe", 0, 0);
    for write in [Client::create, Client::remove].iter().cycle() {
        let started = Instant::now();
        if started >= end {
            break;
        }
        let status = write(admin, "services", &spec);
        assert!(matches!(status, 200 | 201), "a write of admin got {status}");
        outcome.slowest_write = outcome.slowest_write.max(started.elapsed());
        outcome.growth_mb = outcome.growth_mb.max(memory_mb(pid, "RssAnon") - before_mb);
        std::thread::sleep(WRITE_INTERVAL);
    }
    outcome
}

/// Starts a service as `admin` again and again until `end`, and returns the longest that took.
fn slowest_start(admin: &Client, end: Instant) -> Duration {
    let mut slowest = Duration::ZERO;
    for number in (0..).take_while(|_| Instant::now() < end) {
        let (stack, started) = (format!("start{number}"), Instant::now());
        assert_eq!(admin.create("services", &service(&stack, 0, 1)), 201);
        admin.wait_running(&stack, 1);
        slowest = slowest.max(started.elapsed());
        std::thread::sleep(START_INTERVAL);
    }
    slowest
}

/// Starts `manager` and a worker, attacks the manager and prints the results. Panics if a write, a
/// start or the restore fails.
pub fn run(mut manager: Swarmd, mut worker: Swarmd) -> Outcome {
    let dir = manager.dir.path().join("sockets");
    for setting in [
        "admin",
        "view,role=view",
        "deploy,role=deploy,stack=app,network=public",
    ] {
        manager
            .flags
            .push(format!("--listen-docker-api={}/{setting}", dir.display()));
    }
    manager.start_and_wait_ready();
    worker.flags.extend([
        format!("--join-addr={}", manager.remote()),
        format!("--join-token={}", manager.token("worker")),
        "--executor=sim".to_owned(),
    ]);
    worker.start_and_wait_ready();
    let client = |role: &str| Client(dir.join(role));
    let (admin, pid) = (client("admin"), manager.pid());
    let network = json!({ "Name": "public", "Driver": "overlay" });
    wait_for("the manager serves", TIMEOUT, || {
        match admin.create("networks", &network) {
            201 => Ok(()),
            status => Err(status.to_string()),
        }
    });
    for number in 0..=SERVICES {
        assert_eq!(admin.create("services", &service("shop", number, 1)), 201);
    }
    assert_eq!(admin.remove("services", &object("shop", 0)), 200);
    admin.wait_running("shop", SERVICES);

    let before_mb = memory_mb(pid, "RssAnon");
    create_standing_load(&client("deploy"));
    let _stalled = ["view", "deploy"].map(|role| {
        [
            client(role).stall("/events?since=1", 100),
            client(role).stall("/tasks", 2),
        ]
    });
    let end = Instant::now() + DURATION;
    let outcome = std::thread::scope(|threads| {
        for (role, name, attack) in ATTACKS.repeat(CONNECTIONS_PER_ATTACK) {
            let client = client(role);
            threads
                .spawn(move || println!("{role:7} {name:20} {:?}", repeat(&client, attack, end)));
        }
        threads.spawn(|| {
            println!(
                "slowest start of a task: {:.0?}",
                slowest_start(&admin, end)
            )
        });
        measure(&admin, pid, before_mb, end)
    });
    println!(
        "memory: {before_mb:.0} MB, and at most {:.0} MB more",
        outcome.growth_mb
    );
    println!("slowest write of admin: {:.0?}", outcome.slowest_write);

    manager.ctl(&["history", "restore", "shop_0"]);
    assert_eq!(admin.send("GET", "/services/shop_0", "").0, 200);
    println!("the other stack's removed service is restored");
    outcome
}
