//! One manager process of a temporary cluster.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::args::{ClusterArgs, sibling_program};
use super::engine::EngineHost;
use super::usage::Usage;
use crate::requests::{Control, http_request, manager_statuses};
use crate::timing::retry;
use swarm_manager::api::admin::admin_client::AdminClient;
use swarm_manager::api::admin::{StatusRequest, StatusResponse};
use swarm_manager::api::types::raft_member_status::Reachability;
use swarm_manager::cli::connect::{control_socket, engine_control_socket};

/// Timeout for status and metrics requests. Long, because the manager may be under heavy load.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The manager through which another one joins.
pub(super) struct JoinTarget {
    pub addr: String,
    pub token: String,
}

/// The implementation of a manager.
enum Program {
    Swarmd(PathBuf),
    Engine(EngineHost),
}

/// A manager that runs no tasks itself. It is killed when dropped.
pub struct Manager {
    /// The TCP address at which other nodes reach this manager.
    pub addr: SocketAddr,
    pub control_socket: PathBuf,
    metrics_addr: SocketAddr,
    state_dir: PathBuf,
    program: Program,
    flags: Vec<String>,
    /// `None` after [`Self::kill`].
    process: Option<Child>,
}

impl Manager {
    /// Starts a manager that joins a cluster, or creates one if `join` is `None`.
    pub(super) async fn start(
        args: &ClusterArgs,
        state_dir: PathBuf,
        join: Option<JoinTarget>,
    ) -> anyhow::Result<Manager> {
        let mut manager = if args.engine {
            Manager::engine(state_dir)?
        } else {
            Manager::swarmd(args.swarmd.as_deref(), state_dir, join.as_ref())?
        };
        manager.flags.extend_from_slice(&args.flags);
        manager.spawn()?;

        if let Program::Engine(host) = &manager.program {
            let result = match join {
                Some(join) => {
                    host.init_or_join_swarm(&["join", "--token", &join.token, &join.addr])
                        .await
                }
                None => host.init_or_join_swarm(&["init"]).await,
            };
            manager.ensure_not_crashed().and(result)?;
        }
        Ok(manager)
    }

    fn swarmd(
        path: Option<&Path>,
        state_dir: PathBuf,
        join: Option<&JoinTarget>,
    ) -> anyhow::Result<Manager> {
        let path = match path {
            Some(path) => path.to_owned(),
            None => sibling_program("swarmd")?,
        };
        let addr = unused_loopback_addr()?;
        let metrics_addr = unused_loopback_addr()?;
        let control_socket = state_dir.with_extension("sock");

        let mut flags = vec![
            format!("--state-dir={}", state_dir.display()),
            format!("--listen-addr={addr}"),
            format!("--listen-metrics={metrics_addr}"),
            format!("--listen-control-api={}", control_socket.display()),
        ];
        if let Some(JoinTarget { addr, token }) = join {
            flags.extend([
                format!("--join-addr={addr}"),
                format!("--join-token={token}"),
            ]);
        }

        Ok(Manager {
            addr,
            control_socket,
            metrics_addr,
            state_dir,
            program: Program::Swarmd(path),
            flags,
            process: None,
        })
    }

    fn engine(state_dir: PathBuf) -> anyhow::Result<Manager> {
        let host = EngineHost::create()?;
        Ok(Manager {
            addr: host.swarm_addr(),
            control_socket: host.control_socket(),
            metrics_addr: host.metrics_addr(),
            flags: vec![format!("--data-root={}", state_dir.display())],
            state_dir,
            program: Program::Engine(host),
            process: None,
        })
    }

    /// Starts the process. The manager must not be running.
    pub fn spawn(&mut self) -> anyhow::Result<()> {
        let mut command = match &self.program {
            Program::Swarmd(path) => Command::new(path),
            Program::Engine(host) => host.dockerd_command(),
        };
        let log = fs::File::options()
            .create(true)
            .append(true)
            .open(self.log_path());

        let process = command
            .env("SWARMD_CONFIG", "/dev/null")
            .args(&self.flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.context("cannot open the manager's log")?)
            .spawn()
            .with_context(|| format!("cannot start {}", command.get_program().display()))?;
        self.process = Some(process);
        Ok(())
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            // An error means that the process has already exited.
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Sends SIGTERM. The process stays a child until [`Self::kill`].
    pub fn terminate(&self) -> anyhow::Result<()> {
        let process = self.process.as_ref().context("the manager was killed")?;
        Ok(kill_process(Pid::from_child(process), Signal::TERM)?)
    }

    /// Sends SIGTERM, and waits until the process has exited successfully.
    pub async fn stop(&mut self, timeout: Duration) -> anyhow::Result<()> {
        self.terminate()?;
        let process = self.process.as_mut().context("the manager was killed")?;
        let exited = async || process.try_wait()?.context("the manager still runs");
        let status = retry(timeout, exited).await?;

        self.process = None;
        anyhow::ensure!(
            status.success(),
            "manager {} ended with {status}",
            self.addr
        );
        Ok(())
    }

    pub fn pid(&self) -> anyhow::Result<u32> {
        let process = self.process.as_ref().context("the manager was killed")?;
        Ok(process.id())
    }

    pub fn is_engine(&self) -> bool {
        matches!(self.program, Program::Engine(_))
    }

    fn log_path(&self) -> PathBuf {
        self.state_dir.with_extension("log")
    }

    /// Fails with the end of the manager's log if the process has exited without [`Self::kill`].
    pub(super) fn ensure_not_crashed(&self) -> anyhow::Result<()> {
        // `/proc` reports no memory use for a process that has exited.
        if self.process.is_none() || self.usage().is_ok() {
            return Ok(());
        }

        let log = fs::read_to_string(self.log_path())?;
        let lines: Vec<_> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(5)..].join("\n");
        anyhow::bail!("manager {} exited; its log ends with:\n{tail}", self.addr)
    }

    pub fn usage(&self) -> anyhow::Result<Usage> {
        Usage::of_process(self.pid()?)
    }

    /// Opens a new connection to the control API.
    pub async fn control(&self) -> anyhow::Result<Control> {
        let channel = match self.program {
            Program::Swarmd(_) => control_socket(&self.control_socket).await?,
            Program::Engine(_) => engine_control_socket(&self.control_socket).await?,
        };
        Ok(Control::new(channel).max_decoding_message_size(usize::MAX))
    }

    /// Fetches the raft and store status, which only `swarmd` serves.
    pub async fn status(&self) -> anyhow::Result<StatusResponse> {
        let mut admin = AdminClient::new(control_socket(&self.control_socket).await?);
        let response = timeout(QUERY_TIMEOUT, admin.status(StatusRequest::default())).await;
        Ok(response.context("status request timed out")??.into_inner())
    }

    /// Returns the number of objects in one table of a `swarmd`'s store, such as `task`.
    pub async fn object_count(&self, table: &str) -> anyhow::Result<u64> {
        let counts = self.status().await?.object_counts;
        Ok(counts.get(table).copied().unwrap_or(0))
    }

    /// Sums the Prometheus series whose names start with `prefix`. Returns `None` if none does.
    pub async fn metric(&self, prefix: &str) -> anyhow::Result<Option<u64>> {
        let stream = TcpStream::connect(self.metrics_addr);
        let scrape = async { http_request(stream.await?, "GET", "/metrics", "").await };
        let response = timeout(QUERY_TIMEOUT, scrape)
            .await?
            .context("cannot read the manager's metrics")?;

        Ok(response
            .lines()
            .filter(|line| line.starts_with(prefix))
            .filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok())
            .reduce(|sum, value| sum + value)
            .map(|sum| sum as u64))
    }

    /// Returns whether this manager is the leader and has at least `voters` healthy voters. Healthy
    /// means reachable and, for `swarmd`, caught up. Engines do not report replication progress.
    pub(super) async fn is_healthy_leader(&self, voters: usize) -> anyhow::Result<bool> {
        if self.is_engine() {
            let mut members = manager_statuses(self.control().await?).await?;
            members.retain(|member| member.reachability() == Reachability::Reachable);
            let own_addr = self.addr.to_string();
            let is_leader = members
                .iter()
                .any(|member| member.leader && member.addr == own_addr);
            return Ok(is_leader && members.len() >= voters);
        }

        let status = self.status().await?;
        let healthy = status.members.iter().filter(|member| {
            member.reachable && !member.learner && member.match_index >= status.commit_index
        });
        Ok(status.is_leader && healthy.count() >= voters)
    }
}

impl Drop for Manager {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns a free port on a random loopback address. On 127.0.0.1 itself, any outgoing connection
/// could be given that port as its source port while the manager restarts.
pub fn unused_loopback_addr() -> std::io::Result<SocketAddr> {
    let octet = || rand::random_range(1..255);
    TcpListener::bind((Ipv4Addr::new(127, octet(), octet(), octet()), 0))?.local_addr()
}
