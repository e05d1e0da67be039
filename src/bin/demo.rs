//! `make demo`: a cluster rotates the KEK of its root CA key. It then survives the loss of its
//! leader, of its quorum and of the last manager's disk, and no task is restarted.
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
/// The files with the KEK of the root CA key and, during a rotation, with the previous KEK.
const KEK_FILE: &str = "kek";
const PREVIOUS_KEK_FILE: &str = "kek.previous";
const KEK_VARIABLES: [(&str, &str); 2] = [
    ("SWARM_ROOT_CA_PASSPHRASE_FILE", KEK_FILE),
    ("SWARM_ROOT_CA_PASSPHRASE_PREV_FILE", PREVIOUS_KEK_FILE),
];

const SUMMARY: &str = "\
- The first leader created the cluster, and every later leader kept it.
- The root CA key was re-encrypted with a new KEK, and signs without the old one.
- Another manager took over the services of a killed leader.
- --force-new-cluster recovered from a lost quorum, and from a backup.
- No task was lost or restarted.
- swarm-db read the raft log and the RocksDB tables of a stopped manager.";

/// Runs the demo. The managers listen on `ports`. Returns the output of `swarm-db inspect`.
pub async fn story(demo: &mut Demo, ports: [u16; 3]) -> Result<String> {
    let started = Instant::now();
    let addresses = BTreeMap::from_iter(MANAGERS.into_iter().zip(ports));
    let listen = |name: &str| {
        let port = addresses[name];
        format!("--listen-addr 127.0.0.1:{port} --listen-control-api {name}.sock")
    };

    say("Choose the key encryption key (KEK) of the root CA key");
    demo.write(KEK_FILE, "first-passphrase")?;
    demo.write(PREVIOUS_KEK_FILE, "")?;
    for (name, file) in KEK_VARIABLES {
        println!("$ export {name}={file}");
    }

    say("Start three managers and two workers");
    demo.start("m1", &listen("m1"))?;
    demo.connect("m1");
    demo.wait_for_ready(&["m1"]).await?;
    let cluster_id = demo.cluster_id().await?;

    let tokens = demo.query("cluster tokens").await?;
    let join = |manager: &str, role: &str| {
        let port = addresses[manager];
        let token = tokens[role].as_str().unwrap_or_default();
        format!("--join-addr 127.0.0.1:{port} --join-token {token}")
    };
    for name in ["m2", "m3"] {
        demo.start(name, &format!("{} {}", listen(name), join("m1", "manager")))?;
    }
    for name in WORKERS {
        demo.start(
            name,
            &format!("--executor process {}", join("m1", "worker")),
        )?;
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

    say("Rotate the KEK, and discard the old one");
    demo.check_ca_key().await?;
    demo.write(PREVIOUS_KEK_FILE, "first-passphrase")?;
    demo.write(KEK_FILE, "second-passphrase")?;
    demo.run("swarmctl cluster rotate-kek").await?;
    for name in MANAGERS {
        demo.connect(name);
        demo.check_ca_key().await?;
    }
    demo.write(PREVIOUS_KEK_FILE, "")?;

    say("Kill the leader; another manager takes over");
    let leader = demo.wait_for_leader(&MANAGERS).await?;
    let mut others = MANAGERS.to_vec();
    others.retain(|name| *name != leader);
    let second = others[0];
    let survivor = others[1];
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
    let forced = format!("{} --force-new-cluster", listen(survivor));
    demo.start(survivor, &forced)?;
    demo.wait_for_leader(&[survivor]).await?;
    demo.wait_for_ready(&WORKERS).await?;
    for lost in [leader, second] {
        demo.run(&format!("swarmctl node rm --force {lost}"))
            .await?;
    }
    demo.run("swarmctl service scale web=6").await?;
    demo.check_tasks(&mut tasks, 6).await?;

    say("Back up the running manager, and verify the backup");
    let backup = demo.run("swarmctl backup create --dir backups").await?;
    let backup = backup.trim();
    demo.run(&format!("swarmctl backup verify {backup}"))
        .await?;

    say("Lose the last manager and its disk");
    demo.kill(survivor, "KILL", Signal::KILL).await?;
    demo.remove_dir(survivor)?;

    say("Come back from the backup");
    demo.run(&format!("swarm-db restore {backup} {survivor}"))
        .await?;
    demo.start(survivor, &forced)?;
    demo.wait_for_leader(&[survivor]).await?;
    demo.run("swarmctl cluster resume --yes").await?;
    demo.wait_for_ready(&WORKERS).await?;
    ensure!(
        demo.cluster_id().await? == cluster_id,
        "the cluster was replaced"
    );
    println!("# The cluster still has the ID {cluster_id}.");
    demo.check_ca_key().await?;

    say("Add a worker, whose certificate needs the root CA key, and scale again");
    demo.start(
        "w3",
        &format!("--executor process {}", join(survivor, "worker")),
    )?;
    demo.wait_for_ready(&["w3"]).await?;
    demo.run("swarmctl service scale web=7").await?;
    demo.run("swarmctl service ps web").await?;
    demo.check_tasks(&mut tasks, 7).await?;

    say("Stop the manager and inspect its state offline");
    demo.kill(survivor, "TERM", Signal::TERM).await?;
    let report = demo.inspect(survivor).await?;

    say("Read one of its tables");
    let rows = demo.run(&format!("swarm-db ls {survivor} task")).await?;
    for id in tasks.keys() {
        ensure!(rows.contains(id), "task {id} is not on the disk");
    }

    say(&format!("Done in {} s", started.elapsed().as_secs()));
    println!("{SUMMARY}");

    say("Next, run a stack file of your own. This command prints the steps");
    let swarmd = demo.programs.join("swarmd");
    println!("$ {} dev", shlex::try_quote(&swarmd.to_string_lossy())?);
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
        command.envs(KEK_VARIABLES);
        command
    }

    fn write(&self, file: &str, text: &str) -> Result<()> {
        println!("$ printf '{text}' >{file}");
        Ok(std::fs::write(self.dir.path().join(file), text)?)
    }

    fn remove_dir(&self, name: &str) -> Result<()> {
        println!("$ rm -r {name}");
        Ok(std::fs::remove_dir_all(self.dir.path().join(name))?)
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

    /// Runs `swarm-db inspect` and returns its report. Prints the part before the list of tasks,
    /// which fits on one screen.
    async fn inspect(&self, name: &str) -> Result<String> {
        let line = format!("swarm-db inspect {name}");
        let output = self.output(&line, Stdio::inherit()).await?;
        let report = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(output.status.success(), "`{line}` failed:\n{report}");

        let (summary, _) = report
            .split_once("\n\nTASK ")
            .context("the report has no tasks")?;
        println!("$ {line} | head -n {}\n{summary}", summary.lines().count());
        Ok(report)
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

    async fn cluster_id(&mut self) -> Result<String> {
        self.poll("cluster status", |status| {
            Some(status["clusterId"].as_str()?.to_owned())
        })
        .await
    }

    /// Checks that the stored root CA key is encrypted with the manager's current KEK.
    async fn check_ca_key(&mut self) -> Result<()> {
        let is_current =
            |status: Value| (status["rootKey"]["protection"] == "current").then_some(());
        self.poll("cluster status", is_current).await?;
        let kek = std::fs::read_to_string(self.dir.path().join(KEK_FILE))?;
        println!("# The root CA key is encrypted with '{kek}'.");
        Ok(())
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
        // Wait for each task to report its process ID, and probe that process with signal 0.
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
