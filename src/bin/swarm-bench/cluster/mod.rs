//! A temporary cluster of `swarmd` processes on loopback.
//!
//! The managers share one disk and the same CPUs, so results do not predict multi-host performance.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;

use swarm_manager::api::admin::admin_client::AdminClient;
use swarm_manager::api::admin::{StatusRequest, StatusResponse};
use swarm_manager::api::ids::new_id;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::{ConfigSpec, CreateConfigRequest, JoinTokens, ListClustersRequest};
use swarm_manager::cli::connect::control_socket;

/// Time allowed for all managers to join and catch up, at startup and after a restart.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The configuration of a temporary cluster.
#[derive(Clone)]
pub struct Plan {
    pub managers: usize,
    pub swarmd: PathBuf,
    /// Parent of the state directories.
    pub dir: PathBuf,
    /// Extra flags for every manager.
    pub flags: Vec<String>,
}

/// The running group; its processes are killed and its directory is removed when it is dropped.
pub struct Group {
    pub members: Vec<Member>,
    _dir: tempfile::TempDir,
}

impl Group {
    /// Starts the managers and waits until they have a leader and are caught up.
    pub async fn start(plan: &Plan) -> anyhow::Result<Group> {
        let dir = tempfile::tempdir_in(&plan.dir)
            .with_context(|| format!("cannot make a directory in {}", plan.dir.display()))?;
        let mut group = Group {
            members: vec![Member::start(plan, dir.path(), 0, None)?],
            _dir: dir,
        };
        group.wait_healthy().await?;
        for number in 1..plan.managers {
            let member = group.start_joiner(plan, number).await?;
            group.members.push(member);
        }
        group.wait_healthy().await?;
        Ok(group)
    }

    /// Starts a manager that joins through the first one, without waiting for it.
    pub async fn start_joiner(&self, plan: &Plan, number: usize) -> anyhow::Result<Member> {
        let first = &self.members[0];
        let token = join_tokens(&first.socket).await?.manager;
        Member::start(plan, self._dir.path(), number, Some((first.addr(), &token)))
    }

    /// Waits until there is a leader and all members are caught up. Returns the leader's index.
    pub async fn wait_healthy(&self) -> anyhow::Result<usize> {
        let start = Instant::now();
        loop {
            for (position, member) in self.members.iter().enumerate() {
                if member.leads_all(self.members.len()).await {
                    return Ok(position);
                }
            }
            anyhow::ensure!(
                start.elapsed() < STARTUP_TIMEOUT,
                "{} managers did not become healthy within {STARTUP_TIMEOUT:?}",
                self.members.len()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// One manager of the group; killed when dropped.
pub struct Member {
    pub number: usize,
    pub socket: PathBuf,
    command: Vec<String>,
    log: PathBuf,
    process: Child,
}

impl Drop for Member {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Member {
    fn start(
        plan: &Plan,
        dir: &Path,
        number: usize,
        join: Option<(&str, &str)>,
    ) -> anyhow::Result<Member> {
        let port = std::net::TcpListener::bind("127.0.0.1:0")?
            .local_addr()?
            .port();
        let socket = dir.join(format!("{number}.sock"));
        let mut command = vec![
            "--state-dir".to_owned(),
            dir.join(number.to_string()).display().to_string(),
            "--listen-addr".to_owned(),
            format!("127.0.0.1:{port}"),
            "--listen-control-api".to_owned(),
            socket.display().to_string(),
            "--executor".to_owned(),
            "none".to_owned(),
        ];
        if let Some((addr, token)) = join {
            command.extend(["--join-addr", addr, "--join-token", token].map(str::to_owned));
        }
        command.extend(plan.flags.iter().cloned());
        let log = dir.join(format!("{number}.log"));
        let process = spawn(&plan.swarmd, &command, &log)?;
        Ok(Member {
            number,
            socket,
            command,
            log,
            process,
        })
    }

    /// Returns the remote API address.
    pub fn addr(&self) -> &str {
        self.command.get(3).map_or("", String::as_str)
    }

    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.process.kill().context("cannot kill a manager")?;
        self.process.wait().context("cannot wait for a manager")?;
        Ok(())
    }

    /// Restarts the manager after [`Member::kill`].
    pub fn restart(&mut self, swarmd: &Path) -> anyhow::Result<()> {
        self.restart_with(swarmd, &[])
    }

    /// Restarts the manager with extra flags for this start only.
    pub fn restart_with(&mut self, swarmd: &Path, flags: &[&str]) -> anyhow::Result<()> {
        let flags = flags.iter().map(|flag| flag.to_string());
        let command: Vec<String> = self.command.iter().cloned().chain(flags).collect();
        self.process = spawn(swarmd, &command, &self.log)?;
        Ok(())
    }

    pub async fn status(&self) -> anyhow::Result<StatusResponse> {
        self.status_with_timeout(STATUS_TIMEOUT).await
    }

    /// Fetches the status with a custom timeout.
    pub async fn status_with_timeout(&self, limit: Duration) -> anyhow::Result<StatusResponse> {
        let channel = control_socket(&self.socket).await?;
        let mut request = tonic::Request::new(StatusRequest {});
        request.set_timeout(limit);
        Ok(AdminClient::new(channel)
            .status(request)
            .await?
            .into_inner())
    }

    /// Returns true if this member leads `count` members, all reachable and caught up.
    async fn leads_all(&self, count: usize) -> bool {
        self.status().await.is_ok_and(|status| {
            let last = status.last_index;
            let up = status.members.iter();
            let up = up
                .filter(|member| member.reachable && !member.learner && member.match_index == last);
            status.is_leader && up.count() == count
        })
    }
}

fn spawn(swarmd: &Path, command: &[String], log: &Path) -> anyhow::Result<Child> {
    let log = std::fs::File::options().create(true).append(true).open(log);
    Command::new(swarmd)
        .env("SWARMD_CONFIG", "/dev/null")
        .args(command)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log.context("cannot open a log file")?)
        .spawn()
        .with_context(|| format!("cannot start {}; see --swarmd", swarmd.display()))
}

/// Fetches the join tokens, waiting for a new leader to create them.
pub async fn join_tokens(socket: &Path) -> anyhow::Result<JoinTokens> {
    let mut control = ControlClient::new(control_socket(socket).await?);
    let start = Instant::now();
    loop {
        let response = control.list_clusters(ListClustersRequest::default());
        let cluster = response.await?.into_inner().clusters.into_iter().next();
        let root_ca = cluster.and_then(|cluster| cluster.root_ca);
        if let Some(tokens) = root_ca.and_then(|root_ca| root_ca.join_tokens) {
            return Ok(tokens);
        }
        anyhow::ensure!(
            start.elapsed() < STARTUP_TIMEOUT,
            "the cluster has no join tokens"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns a request for a uniquely named config.
pub fn config_request(data: Vec<u8>) -> CreateConfigRequest {
    let mut spec = ConfigSpec {
        data,
        ..Default::default()
    };
    spec.annotations.get_or_insert_default().name = format!("bench-{}", new_id());
    CreateConfigRequest { spec: Some(spec) }
}
