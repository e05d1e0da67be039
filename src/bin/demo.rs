//! `make demo`: a cluster survives the loss of its leader and then of its quorum, and no task is
//! restarted.
//!
//! Every node is a real `swarmd` process on loopback. The workers run their tasks as child
//! processes, so this needs neither root nor Docker. Each command is printed before it runs.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde_json::Value;
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

const MANAGERS: [&str; 3] = ["m1", "m2", "m3"];
const WORKERS: [&str; 2] = ["w1", "w2"];
/// The limit of each command and each wait.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The exit code of `swarmctl` while the cluster has no leader.
const EXIT_NO_LEADER: i32 = 3;

/// Tells the story. The managers listen on `ports`. Returns the output of `swarm-db inspect`.
pub async fn story(demo: &mut Demo, ports: [u16; 3]) -> Result<String> {
    let addresses = BTreeMap::from_iter(MANAGERS.into_iter().zip(ports));
    let listen = |name: &str| {
        let port = addresses[name];
        format!("--listen-addr 127.0.0.1:{port} --listen-control-api {name}.sock")
    };

    say("Start three managers and two workers");
    demo.start("m1", &listen("m1"))?;
    demo.connect("m1");
    demo.wait_for_ready(&["m1"]).await?;
    let tokens = demo.query("cluster tokens").await?;
    let join = |role: &str| {
        let (port, token) = (addresses["m1"], tokens[role].as_str().unwrap_or_default());
        format!("--join-addr 127.0.0.1:{port} --join-token {token}")
    };
    for name in ["m2", "m3"] {
        demo.start(name, &format!("{} {}", listen(name), join("manager")))?;
    }
    for name in WORKERS {
        demo.start(name, &format!("--executor process {}", join("worker")))?;
    }
    demo.wait_for_ready(&[&MANAGERS[..], &WORKERS].concat())
        .await?;
    demo.wait_for_voters(3).await?;
    // A worker that is silent for three heartbeats loses its tasks. Allow for a busy machine.
    demo.run("swarmctl cluster update --dispatcher-heartbeat 30s")
        .await?;
    demo.run("swarmctl node ls").await?;

    say("Run a service");
    demo.run("swarmctl service create -d --name web --update-monitor 1s host sleep 86400")
        .await?;
    demo.run("swarmctl service scale web=2").await?;
    demo.run("swarmctl service ps web").await?;
    let mut tasks = BTreeMap::new();
    demo.check_tasks(&mut tasks, 2).await?;

    say("Kill the leader; another manager takes over");
    let leader = demo.wait_for_leader(&MANAGERS).await?;
    let mut others = MANAGERS.to_vec();
    others.retain(|name| *name != leader);
    let (second, survivor) = (others[0], others[1]);
    demo.kill(leader, "KILL", Signal::KILL).await?;
    demo.connect(survivor);
    demo.wait_for_leader(&others).await?;
    demo.wait_for_ready(&WORKERS).await?;
    demo.run("swarmctl service scale web=4").await?;
    demo.check_tasks(&mut tasks, 4).await?;

    say("Lose a second manager, and with it the quorum");
    demo.kill(second, "KILL", Signal::KILL).await?;
    demo.wait_for_voters(1).await?;
    let has_stepped_down = |status: Value| (status["isLeader"] != true).then_some(());
    demo.poll("cluster status", has_stepped_down).await?;
    demo.run("swarmctl cluster status").await?;

    say("Recover from the last manager");
    demo.kill(survivor, "TERM", Signal::TERM).await?;
    demo.start(
        survivor,
        &format!("{} --force-new-cluster", listen(survivor)),
    )?;
    demo.wait_for_leader(&[survivor]).await?;
    demo.wait_for_ready(&WORKERS).await?;
    demo.run("swarmctl service scale web=6").await?;
    demo.run("swarmctl service ps web").await?;
    demo.check_tasks(&mut tasks, 6).await?;

    say("Back up the running manager, and verify the backup");
    let backup = demo.run("swarmctl backup create --dir backups").await?;
    demo.run(&format!("swarmctl backup verify {}", backup.trim()))
        .await?;

    demo.check_tasks(&mut tasks, 6).await?;

    say("Stop the manager and inspect its state offline");
    demo.kill(survivor, "TERM", Signal::TERM).await?;
    let report = demo.run(&format!("swarm-db inspect {survivor}")).await?;

    say("Done: no write was lost and no task was restarted");
    Ok(report)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let this_program = std::env::current_exe()?;
    let programs = this_program.parent().context("cannot find swarmd")?;
    let mut demo = Demo::new(programs, TempDir::with_prefix("swarm-demo.")?);
    let ports = free_ports()?;
    tokio::select! {
        biased;
        _ = interrupt.recv() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
        _ = hangup.recv() => bail!("hung up"),
        result = story(&mut demo, ports) => result.map(drop),
    }
}

fn free_ports() -> Result<[u16; 3]> {
    let bind = || TcpListener::bind("127.0.0.1:0");
    let listeners = [bind()?, bind()?, bind()?];
    let port = |index: usize| listeners[index].local_addr().map(|addr| addr.port());
    Ok([port(0)?, port(1)?, port(2)?])
}

fn say(text: &str) {
    if std::io::stdout().is_terminal() {
        println!("\n\x1b[1m# {text}\x1b[0m");
    } else {
        println!("\n# {text}");
    }
}

/// An operator's shell in a temporary directory. Dropping it kills the nodes, which ends their
/// tasks, and removes the directory.
pub struct Demo {
    programs: PathBuf,
    dir: TempDir,
    nodes: BTreeMap<&'static str, Child>,
    /// The value of `SWARM_SOCKET`.
    socket: String,
}

impl Demo {
    pub fn new(programs: &Path, dir: TempDir) -> Demo {
        Demo {
            programs: programs.to_owned(),
            dir,
            nodes: BTreeMap::new(),
            socket: String::new(),
        }
    }

    /// Prepares a command line, whose words must not contain spaces.
    fn command(&self, line: &str) -> Command {
        let mut words = line.split(' ');
        let mut command = Command::new(self.programs.join(words.next().unwrap_or_default()));
        command
            .args(words)
            .current_dir(&self.dir)
            .stdin(Stdio::null());
        command.env("SWARMD_CONFIG", "/dev/null");
        command.env("SWARM_SOCKET", &self.socket);
        command
    }

    /// Starts a node in the background.
    fn start(&mut self, name: &'static str, flags: &str) -> Result<()> {
        let line = format!("swarmd -d {name} --hostname {name} {flags}");
        println!("$ {line} 2>{name}.log &");
        let log = std::fs::File::create(self.log_path(name))?;
        let child = self.command(&line).stderr(log).spawn();
        self.nodes.insert(name, child.context("cannot run swarmd")?);
        Ok(())
    }

    fn log_path(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("{name}.log"))
    }

    /// Signals a node and waits for its exit.
    async fn kill(&mut self, name: &str, signal_name: &str, signal: Signal) -> Result<()> {
        let node = self.nodes.get_mut(name).context("no such node")?;
        println!("$ kill -{signal_name} {}    # {name}", node.id());
        kill_process(Pid::from_child(node), signal)?;
        let deadline = Instant::now() + TIMEOUT;
        while node.try_wait()?.is_none() {
            ensure!(Instant::now() < deadline, "{name} did not stop");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.nodes.remove(name);
        Ok(())
    }

    /// Points `swarmctl` at a manager.
    fn connect(&mut self, name: &str) {
        self.socket = format!("{name}.sock");
        println!("$ export SWARM_SOCKET={}", self.socket);
    }

    /// Runs a command, which must succeed, and returns its output. Retries during an election.
    async fn run(&self, line: &str) -> Result<String> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            println!("$ {line}");
            let output = self.output(line, Stdio::inherit()).await?;
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            print!("{text}");
            if output.status.code() != Some(EXIT_NO_LEADER) || Instant::now() > deadline {
                ensure!(
                    output.status.success(),
                    "`{line}` failed: {}",
                    output.status
                );
                return Ok(text);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn output(&self, line: &str, stderr: Stdio) -> Result<std::process::Output> {
        let mut command = tokio::process::Command::from(self.command(line));
        command.stdout(Stdio::piped()).stderr(stderr);
        let output = command.kill_on_drop(true).spawn()?.wait_with_output();
        let output = tokio::time::timeout(TIMEOUT, output).await;
        Ok(output.with_context(|| format!("`{line}` timed out"))??)
    }

    /// Silently repeats a `swarmctl` command until `select` accepts its JSON output.
    async fn poll<T>(&mut self, args: &str, select: impl Fn(Value) -> Option<T>) -> Result<T> {
        let line = format!("swarmctl --format json {args}");
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let output = self.output(&line, Stdio::piped()).await?;
            let json = serde_json::from_slice(&output.stdout);
            if let Some(selected) = json.ok().and_then(&select) {
                return Ok(selected);
            }
            self.check_nodes()?;
            let text = [output.stdout, output.stderr].concat();
            let text = String::from_utf8_lossy(&text);
            ensure!(
                Instant::now() < deadline,
                "timed out; `{line}` printed: {text}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails with the log of a node that has exited by itself.
    fn check_nodes(&mut self) -> Result<()> {
        for (&name, node) in &mut self.nodes {
            if let Some(status) = node.try_wait()? {
                let log = std::fs::read_to_string(self.log_path(name))?;
                bail!("{name} ended ({status}):\n{log}");
            }
        }
        Ok(())
    }

    async fn query(&mut self, args: &str) -> Result<Value> {
        self.poll(args, Some).await
    }

    async fn wait_for_ready(&mut self, names: &[&str]) -> Result<()> {
        self.poll("node ls", |nodes| {
            let is_ready = |name: &&str| node(&nodes, name)["status"] == "READY";
            names.iter().all(is_ready).then_some(())
        })
        .await
    }

    /// Waits until one of these managers leads, and returns it.
    async fn wait_for_leader(&mut self, names: &[&'static str]) -> Result<&'static str> {
        self.poll("node ls", |nodes| {
            let mut names = names.iter().copied();
            names.find(|name| node(&nodes, name)["leader"] == true)
        })
        .await
    }

    /// Waits until exactly `count` voting managers are reachable.
    async fn wait_for_voters(&mut self, count: usize) -> Result<()> {
        self.poll("cluster status", |status| {
            let members = status["members"].as_array()?.iter();
            let voters = members.filter(|member| member["learner"] != true);
            let reachable = voters.filter(|member| member["reachable"] == true);
            (reachable.count() == count).then_some(())
        })
        .await
    }

    /// Checks that the service has had only `count` tasks, that their processes are alive, and that
    /// each task in `known` still has the same process. Then updates `known`.
    async fn check_tasks(&mut self, known: &mut BTreeMap<String, Pid>, count: usize) -> Result<()> {
        let mut tasks = BTreeMap::new();
        let rows = self.query("service ps web").await?;
        for row in rows.as_array().into_iter().flatten() {
            let id = row["id"].as_str().context("a task has no ID")?;
            let inspect = format!("task inspect --raw {id}");
            let pid = self.poll(&inspect, |task| {
                let pid = task["status"]["container"]["pid"].as_i64()?;
                Pid::from_raw(pid.try_into().ok()?)
            });
            let pid = pid.await?;
            test_kill_process(pid).with_context(|| format!("task {id} has no process"))?;
            tasks.insert(id.to_owned(), pid);
        }
        let is_kept = |(id, pid)| tasks.get(id) == Some(pid);
        ensure!(
            tasks.len() == count && known.iter().all(is_kept),
            "a task was restarted: {known:?} became {tasks:?}"
        );
        if !known.is_empty() {
            println!(
                "# The {} earlier tasks still have the same processes.",
                known.len()
            );
        }
        *known = tasks;
        Ok(())
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        for node in self.nodes.values_mut() {
            // An error means that the node has already exited.
            let _ = node.kill();
            let _ = node.wait();
        }
    }
}

/// Finds a row of `node ls`. Returns `null` if there is none.
fn node<'a>(nodes: &'a Value, name: &str) -> &'a Value {
    let mut rows = nodes.as_array().into_iter().flatten();
    rows.find(|row| row["name"] == name).unwrap_or(&Value::Null)
}
