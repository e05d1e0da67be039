//! One `swarmd` process and the clients that connect to it.

use super::alarms::{Log, is_due_to_the_machine, is_warning};
use super::isolation::is_isolated;
use super::lan::{Host, command_on};
use super::process::Process;
use super::{TIMEOUT, bounded_command, cleanup, eventually, free_port};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use swarm_manager::api::admin::admin_client::AdminClient;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::{ListClustersRequest, UpdateClusterRequest};
use tempfile::TempDir;
use tonic::transport::Channel;

/// The log line that signals readiness.
const READY_LINE: &str = "node is ready";

/// The exit code of `swarmctl` while the cluster has no leader.
pub const EXIT_NO_LEADER: i32 = 3;

/// The variable that, if it is 1, lets a test without CAP_SYS_PTRACE read a node's files in `/proc`.
pub const DUMPABLE_VARIABLE: &str = "SWARM_TEST_DUMPABLE";

/// Returns the `swarmd` to run: the one in `SWARM_TEST_SWARMD`, or else that of this build.
pub fn program() -> PathBuf {
    let other = std::env::var_os("SWARM_TEST_SWARMD");
    other.map_or(env!("CARGO_BIN_EXE_swarmd").into(), PathBuf::from)
}

/// A restartable `swarmd` process.
pub struct Swarmd {
    /// The executable for the next start.
    pub program: PathBuf,
    /// Holds the state directory, the control socket and any files that the test adds.
    pub dir: TempDir,
    /// The TCP port on which the node listens for other nodes.
    pub port: u16,
    /// Additional command-line flags for the next start.
    pub flags: Vec<String>,
    /// Environment variables of the process.
    pub env: Vec<(String, String)>,
    child: Option<Child>,
    /// The test host that the node runs on. `None` is the test's own network namespace.
    pub host: Option<Host>,
    /// Whether the node gets no `--listen-addr`, as on a packaged host.
    pub has_default_address: bool,
    /// Whether the node ticks ten times as fast as by default, unless `flags` set a tick. That
    /// shortens tests that freeze or cut off a leader. Engine tests and benchmarks use the default.
    pub has_short_tick: bool,
    /// The log lines that have not been read yet. `None` before the first start.
    log: Option<mpsc::Receiver<String>>,
    /// The log lines that have been read since the last start.
    pub log_lines: Vec<String>,
    /// The alarming log lines of all starts.
    pub alarms: Log,
}

impl Swarmd {
    /// Prepares a node with an empty state directory, without starting it.
    pub fn prepare(flags: &[&str]) -> Swarmd {
        Swarmd {
            program: program(),
            dir: cleanup::directory(),
            port: free_port(),
            flags: flags.iter().map(|flag| flag.to_string()).collect(),
            env: Vec::new(),
            child: None,
            host: None,
            has_default_address: false,
            has_short_tick: !is_isolated(),
            log: None,
            log_lines: Vec::new(),
            alarms: Log::default(),
        }
    }

    /// Prepares a manager in a [`cleanup::bench_directory`].
    pub fn prepare_for_bench() -> Swarmd {
        let mut node = Swarmd::prepare(&[]);
        node.dir = cleanup::bench_directory();
        node.has_short_tick = false;
        node
    }

    /// Starts a node and waits until it is ready. Without join flags, it creates a cluster.
    pub fn start(flags: &[&str]) -> Swarmd {
        let mut node = Swarmd::prepare(flags);
        node.spawn();
        node.wait_ready();
        node
    }

    /// Like [`Swarmd::prepare`], in the network namespace of `host`.
    pub fn prepare_on(host: &Host, flags: &[&str]) -> Swarmd {
        let mut node = Swarmd::prepare(flags);
        node.host = Some(host.clone());
        node
    }

    /// Like [`Swarmd::start`], in the network namespace of `host`.
    pub fn start_on(host: &Host, flags: &[&str]) -> Swarmd {
        let mut node = Swarmd::prepare_on(host, flags);
        node.spawn();
        node.wait_ready();
        node
    }

    pub fn state_dir(&self) -> PathBuf {
        self.dir.path().join("state")
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.path().join("control.sock")
    }

    /// Returns the path at which the managers of a `Group` serve the Docker API.
    pub fn docker_api_socket(&self) -> PathBuf {
        self.dir.path().join("docker-api.sock")
    }

    /// Returns the address on which the node listens for other nodes.
    pub fn remote(&self) -> String {
        let ip = self
            .host
            .as_ref()
            .map_or(Ipv4Addr::LOCALHOST, |host| host.ip);
        format!("{ip}:{}", self.port)
    }

    /// Removes `--join-addr`, `--join-token` and their values, which must come first in `flags`.
    /// Later starts depend on the addresses that the node has stored.
    pub fn remove_join_flags(&mut self) {
        self.flags.drain(..4);
    }

    /// Returns the command that starts this node.
    pub fn command(&self) -> Command {
        let mut command = command_on(self.host.as_ref(), &self.program);
        if !self.has_default_address {
            command.arg("--listen-remote-api").arg(self.remote());
        }
        let sets_tick = |flag: &String| flag.starts_with("--raft-tick");
        if self.has_short_tick && !self.flags.iter().any(sets_tick) {
            command.arg("--raft-tick=100ms");
        }
        command
            .arg("--state-dir")
            .arg(self.state_dir())
            .arg("--listen-control-api")
            .arg(self.socket())
            .args(&self.flags)
            .env(DUMPABLE_VARIABLE, "1")
            .envs(self.env.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Enables [`Swarmd::set_clock`]. Needs the `failpoints` feature.
    pub fn enable_test_clock(&mut self) {
        let file = self.clock_file().to_string_lossy().into_owned();
        let name = "SWARM_TEST_CLOCK_FILE".to_string();
        self.env.push((name, file));
    }

    /// From the next start on, makes threads block at a failpoint until [`Swarmd::release`].
    pub fn hold_at(&mut self, point: &str) {
        let file = self.hold_file();
        let value = format!("{point}:{}", file.display());
        self.env.push(("SWARM_TEST_HOLD_AT".into(), value));
        self.hold();
    }

    /// Makes threads block again at the failpoint that was passed to [`Swarmd::hold_at`].
    pub fn hold(&self) {
        std::fs::write(self.hold_file(), "").expect("create the hold file");
    }

    /// Waits until a thread has blocked at the failpoint that was passed to [`Swarmd::hold_at`].
    pub fn wait_held(&self) {
        let reached = self.hold_file().with_added_extension("reached");
        super::wait_for("a thread reaches the failpoint", TIMEOUT, || {
            reached.exists().then_some(()).ok_or(String::new())
        });
    }

    /// Unblocks the failpoint that was passed to [`Swarmd::hold_at`].
    pub fn release(&self) {
        std::fs::remove_file(self.hold_file()).expect("remove the hold file");
    }

    /// Returns the file whose existence blocks the failpoint.
    fn hold_file(&self) -> PathBuf {
        self.dir.path().join("hold")
    }

    /// Sets the offset of the node's clock from the real time.
    pub fn set_clock(&self, offset_secs: i64) {
        let next = self.dir.path().join("clock.next");
        std::fs::write(&next, offset_secs.to_string()).expect("write the clock file");
        std::fs::rename(&next, self.clock_file()).expect("write the clock file");
    }

    fn clock_file(&self) -> PathBuf {
        self.dir.path().join("clock")
    }

    /// Starts the process and begins to collect its log.
    pub fn spawn(&mut self) {
        let mut child = self
            .command()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("swarmd starts");
        let stderr = child.stderr.take().expect("output is piped");
        let (sender, receiver) = mpsc::channel();
        let alarms = self.alarms.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(stderr).lines().map_while(Result::ok) {
                alarms.read_line(&line);
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        self.child = Some(child);
        self.log = Some(receiver);
        self.log_lines.clear();
    }

    /// Waits until a log line that has not been read yet contains `text`.
    pub fn wait_line(&mut self, text: &str) {
        self.wait_any_line(&[text]);
    }

    /// Like `wait_line`, but also accepts a line that has already been read since the last start.
    pub fn wait_logged(&mut self, text: &str) {
        if !self.log_lines.iter().any(|line| line.contains(text)) {
            self.wait_line(text);
        }
    }

    /// Like `wait_line`, for any of these texts.
    pub fn wait_any_line(&mut self, texts: &[&str]) {
        let deadline = std::time::Instant::now() + TIMEOUT;
        let log = self.log.as_ref().expect("the node was started");
        loop {
            let remaining = deadline.saturating_duration_since(std::time::Instant::now());
            match log.recv_timeout(remaining) {
                Ok(line) => {
                    let is_match = texts.iter().any(|text| line.contains(text));
                    self.log_lines.push(line);
                    if is_match {
                        return;
                    }
                }
                Err(error) => panic!(
                    "swarmd did not log {texts:?} ({error}); it logged:\n{}",
                    self.log_lines.join("\n")
                ),
            }
        }
    }

    /// Returns the log since the last start. It is complete only if the process has exited.
    pub fn read_log(&mut self) -> &[String] {
        let timeout = if self.is_running() {
            Duration::ZERO
        } else {
            // Read until the pipe closes.
            TIMEOUT
        };
        if let Some(log) = &self.log {
            let lines = std::iter::from_fn(|| log.recv_timeout(timeout).ok());
            self.log_lines.extend(lines);
        }
        &self.log_lines
    }

    /// Asserts that the log since the last start has no warning or error.
    #[track_caller]
    pub fn assert_no_warning(&mut self) {
        let mut lines = self.read_log().to_vec();
        lines.retain(|line| is_warning(line) && !is_due_to_the_machine(line));
        assert!(lines.is_empty(), "swarmd warned:\n{}", lines.join("\n"));
    }

    pub fn wait_ready(&mut self) {
        self.wait_line(READY_LINE);
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().expect("kill swarmd");
            child.wait().expect("wait for swarmd");
        }
    }

    /// Sends SIGTERM and returns the exit status and how long the shutdown took.
    pub fn stop(&mut self) -> (ExitStatus, Duration) {
        let started = std::time::Instant::now();
        self.signal(Signal::TERM);
        (self.wait_exit(), started.elapsed())
    }

    /// Suspends the process until [`Swarmd::thaw`].
    pub fn freeze(&self) {
        self.signal(Signal::STOP);

        // The other threads run on until the one that gets the signal is scheduled. On a busy
        // machine, that is long enough to acknowledge a write.
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(self.process_id()), options).expect("wait until swarmd has stopped");
    }

    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(self.process_id(), signal).expect("signal swarmd");
    }

    fn process_id(&self) -> Pid {
        Pid::from_child(self.child.as_ref().expect("the node is running"))
    }

    /// Starts a stopped or newly prepared node and waits until it is ready.
    pub fn start_and_wait_ready(&mut self) {
        self.spawn();
        self.wait_ready();
    }

    /// Starts a stopped manager and waits until its control socket responds. Unlike
    /// [`Swarmd::start_and_wait_ready`], this does not wait for the node's agent to register: that
    /// needs a leader, and the dispatcher limits each node to three registrations in eight seconds.
    pub fn start_and_wait_for_socket(&mut self) {
        self.spawn();
        super::wait_for("the manager answers", TIMEOUT, || {
            let output = self.ctl_output(&["cluster", "status"]);
            match (output.status.success(), self.is_running()) {
                (true, _) => Ok(()),
                (false, true) => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
                (false, false) => panic!("swarmd ended: {:#?}", self.read_log()),
            }
        });
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the node is running").id()
    }

    /// Waits until the node is ready (true) or exits (false).
    pub fn wait_ready_or_exit(&mut self) -> bool {
        let deadline = std::time::Instant::now() + TIMEOUT;
        let log = self.log.as_ref().expect("the node was started");
        loop {
            let remaining = deadline.saturating_duration_since(std::time::Instant::now());
            match log.recv_timeout(remaining) {
                Ok(line) => {
                    let ready = line.contains(READY_LINE);
                    self.log_lines.push(line);
                    if ready {
                        return true;
                    }
                }
                Err(mpsc::RecvTimeoutError::Disconnected) => return false,
                Err(mpsc::RecvTimeoutError::Timeout) => {
                    panic!("swarmd neither got ready nor ended: {:#?}", self.log_lines)
                }
            }
        }
    }

    /// Starts the node, asserts that it fails, and returns its log.
    pub fn start_expecting_failure(&mut self) -> String {
        self.spawn();
        assert!(!self.wait_ready_or_exit(), "startup should have failed");
        assert!(!self.wait_exit().success());
        self.read_log().join("\n")
    }

    /// Waits for the process to exit.
    pub fn wait_exit(&mut self) -> ExitStatus {
        let mut child = self.child.take().expect("the node is running");
        super::wait_for("swarmd ends", TIMEOUT, || {
            child
                .try_wait()
                .map_err(|error| error.to_string())?
                .ok_or_else(|| "still running".to_string())
        })
    }

    pub fn is_running(&mut self) -> bool {
        match &mut self.child {
            Some(child) => matches!(child.try_wait(), Ok(None)),
            None => false,
        }
    }

    /// Runs `swarmctl` against this node.
    pub fn ctl_output(&self, args: &[&str]) -> Output {
        swarmctl(&self.socket(), args)
    }

    /// Runs `swarmctl`, which must succeed, and returns its standard output. Retries during an
    /// election and while the control socket is unreachable.
    #[track_caller]
    pub fn ctl(&self, args: &[&str]) -> String {
        let output = super::wait_for(&format!("swarmctl {args:?}"), TIMEOUT, || {
            let output = self.ctl_output(args);
            let error = String::from_utf8_lossy(&output.stderr).into_owned();
            match output.status.code() {
                Some(EXIT_NO_LEADER) => Err(error),
                Some(1..) if error.contains("cannot reach the manager") => Err(error),
                Some(1..) if error.contains("the manager is not running") => Err(error),
                _ => Ok(output),
            }
        });
        assert!(
            output.status.success(),
            "swarmctl {args:?}: {}{}",
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs `swarmctl --format json`.
    pub fn ctl_json(&self, args: &[&str]) -> serde_json::Value {
        let mut all = vec!["--format", "json"];
        all.extend_from_slice(args);
        let text = self.ctl(&all);
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{args:?}: {error}: {text}"))
    }

    /// Starts a `swarmctl` command in the background, to read its output line by line.
    pub fn ctl_lines(&self, args: &[&str]) -> Lines {
        let mut child = Command::new(env!("CARGO_BIN_EXE_swarmctl"))
            .arg("--socket")
            .arg(self.socket())
            .args(args)
            .stdout(Stdio::piped())
            .spawn()
            .expect("swarmctl starts");
        let stdout = BufReader::new(child.stdout.take().expect("output is piped"));
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            stdout
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(line))
        });
        Lines {
            _process: Process(child),
            lines,
        }
    }

    /// Connects to the control socket, without retrying.
    pub async fn try_channel(&self) -> Result<Channel, String> {
        let channel = swarm_manager::cli::connect::control_socket(&self.socket()).await;
        channel.map_err(|error| format!("{error:#}"))
    }

    pub async fn channel(&self) -> Channel {
        eventually("connect to the control socket", || self.try_channel()).await
    }

    pub async fn control(&self) -> ControlClient<Channel> {
        ControlClient::new(self.channel().await).max_decoding_message_size(1 << 30)
    }

    pub async fn admin(&self) -> AdminClient<Channel> {
        AdminClient::new(self.channel().await)
    }

    /// Makes the cluster compact its raft log every 20 entries, keeping 5 for slow followers.
    pub async fn compact_often(&self) {
        // Retry version conflicts: a new leader also writes to the cluster object.
        eventually("update the cluster", || async {
            let mut control = self.control().await;
            let clusters = control.list_clusters(ListClustersRequest::default()).await;
            let cluster = clusters.unwrap().into_inner().clusters.remove(0);
            let mut spec = cluster.spec.unwrap();
            let raft = spec.raft.get_or_insert_default();
            (raft.snapshot_interval, raft.log_entries_for_slow_followers) = (20, 5);
            let request = UpdateClusterRequest {
                cluster_id: cluster.id,
                cluster_version: cluster.meta.and_then(|meta| meta.version),
                spec: Some(spec),
                ..Default::default()
            };
            let response = control.update_cluster(request).await;
            response.map_err(|status| status.to_string())
        })
        .await;
    }

    /// Returns the join token of a role, `worker` or `manager`.
    pub fn token(&self, role: &str) -> String {
        self.ctl_json(&["cluster", "tokens"])[role]
            .as_str()
            .expect("the role has a token")
            .to_string()
    }
}

impl Drop for Swarmd {
    fn drop(&mut self) {
        if std::thread::panicking() {
            if let Some(log) = &self.log {
                self.log_lines.extend(log.try_iter());
            }
            let tail_start = self.log_lines.len().saturating_sub(80);
            eprintln!(
                "last lines of swarmd:\n{}",
                self.log_lines[tail_start..].join("\n")
            );
            if let Some(Ok(Some(status))) = self.child.as_mut().map(Child::try_wait) {
                eprintln!("this swarmd had ended ({status})");
            }
        }
        if self.is_running() {
            self.kill();
        }
        cleanup::kill_processes_using(&self.state_dir());
    }
}

pub fn swarmctl(socket: &Path, args: &[&str]) -> Output {
    bounded_command(env!("CARGO_BIN_EXE_swarmctl"))
        .arg("--socket")
        .arg(socket)
        .env("SWARM_WAIT_TIMEOUT", "3m")
        .args(args)
        .output()
        .expect("swarmctl runs")
}

/// The standard output of a running command, which is killed on drop.
pub struct Lines {
    _process: Process,
    lines: mpsc::Receiver<String>,
}

impl Lines {
    /// Waits for the next line.
    pub fn next(&self) -> String {
        self.lines.recv_timeout(TIMEOUT).expect("a line of output")
    }
}
