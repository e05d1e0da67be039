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
const SERVICES: usize = 1000;
const DURATION: Duration = Duration::from_secs(60);
const CONNECTIONS_PER_ATTACK: usize = 2;
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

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
];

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
            Some((head, body)) => (head[9..12].parse().unwrap(), body.to_owned()),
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

    /// Opens connections that send a request and never read.
    fn stall(&self, path: &str, count: usize) -> Vec<UnixStream> {
        let open = |_| {
            let mut stream = UnixStream::connect(&self.0).unwrap();
            let head = format!("GET {path} HTTP/1.1\r\nPadding: {:015000}\r\n\r\n", 0);
            stream.write_all(head.as_bytes()).unwrap();
            stream
        };
        (0..count).map(open).collect()
    }
}

fn object(stack: &str, number: usize) -> Value {
    json!({
        "Name": format!("{stack}_{number}"),
        "Labels": { "com.docker.stack.namespace": stack },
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

fn largest_config(client: &Client, number: usize) -> u16 {
    let mut data = vec![0u8; 1_000_000];
    rand::fill(&mut data[..]);
    let mut spec = object("app", number);
    spec["Data"] = BASE64.encode(&data).into();
    client.create_and_remove("configs", &spec)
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

fn most_replicas(client: &Client, number: usize) -> u16 {
    let spec = service("app", number, 1000);
    let status = client.create("services", &spec);
    // This leaves the orchestrator time to create the tasks.
    client.filter("tasks", "app", 1);
    client.remove("services", &spec);
    status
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

/// Starts `manager`, attacks it and prints the results. Panics if a write or the restore fails.
pub fn run(mut manager: Swarmd) -> Outcome {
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

    let before_mb = memory_mb(pid, "RssAnon");
    let _stalled = ["view", "deploy"].map(|role| {
        [
            client(role).stall("/events", 100),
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
