//! A throw-away group of `swarmd` processes on this machine's loopback address.
//!
//! All managers share one disk and one set of cores, so figures taken from it are for this machine, not for
//! a cluster.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;

use swarm_manager::api::admin::admin_client::AdminClient;
use swarm_manager::api::admin::{StatusRequest, StatusResponse};
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::{JoinTokens, ListClustersRequest};
use swarm_manager::cli::connect::control_socket;

/// How long the group may take to be complete, at the beginning and after each restart.
const COMPLETE_WITHIN: Duration = Duration::from_secs(60);
/// How long a manager may take to tell its status.
const STATUS_WITHIN: Duration = Duration::from_millis(500);
/// Pause between two looks at the group.
const PAUSE: Duration = Duration::from_millis(50);

/// What is started.
#[derive(Clone)]
pub struct Plan {
    pub managers: usize,
    pub swarmd: PathBuf,
    /// Parent of the state directories.
    pub dir: PathBuf,
    /// Passed on to every manager.
    pub flags: Vec<String>,
}

/// The running group; its processes are killed and its directory is removed when it is dropped.
pub struct Group {
    pub members: Vec<Member>,
    _dir: tempfile::TempDir,
}

impl Group {
    /// Starts the managers and waits until one of them leads them all.
    pub async fn start(plan: &Plan) -> anyhow::Result<Group> {
        let dir = tempfile::tempdir_in(&plan.dir)
            .with_context(|| format!("cannot make a directory in {}", plan.dir.display()))?;
        let mut group = Group {
            members: vec![Member::start(plan, dir.path(), 0, None)?],
            _dir: dir,
        };
        group.wait_complete().await?;
        for number in 1..plan.managers {
            let member = group.start_joiner(plan, number).await?;
            group.members.push(member);
        }
        group.wait_complete().await?;
        Ok(group)
    }

    /// Starts a manager that joins through the first one, without waiting for it.
    pub async fn start_joiner(&self, plan: &Plan, number: usize) -> anyhow::Result<Member> {
        let first = &self.members[0];
        let token = join_tokens(&first.socket).await?.manager;
        Member::start(plan, self._dir.path(), number, Some((first.addr(), &token)))
    }

    /// Waits until one member leads all of them, and returns its position.
    pub async fn wait_complete(&self) -> anyhow::Result<usize> {
        let begin = Instant::now();
        loop {
            for (position, member) in self.members.iter().enumerate() {
                if member.leads_all(self.members.len()).await {
                    return Ok(position);
                }
            }
            anyhow::ensure!(
                begin.elapsed() < COMPLETE_WITHIN,
                "the group of {} managers was not complete within {COMPLETE_WITHIN:?}",
                self.members.len()
            );
            tokio::time::sleep(PAUSE).await;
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
        // Errors mean that it has ended already.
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
            "--listen-remote-api".to_owned(),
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

    /// Address for the nodes of the cluster.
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

    /// Starts it again after [`Member::kill`].
    pub fn start_again(&mut self, swarmd: &Path) -> anyhow::Result<()> {
        self.start_again_with(swarmd, &[])
    }

    /// The same with further flags, for this start only.
    pub fn start_again_with(&mut self, swarmd: &Path, flags: &[&str]) -> anyhow::Result<()> {
        let flags = flags.iter().map(|flag| flag.to_string());
        let command: Vec<String> = self.command.iter().cloned().chain(flags).collect();
        self.process = spawn(swarmd, &command, &self.log)?;
        Ok(())
    }

    pub async fn status(&self) -> anyhow::Result<StatusResponse> {
        self.status_within(STATUS_WITHIN).await
    }

    /// The same for managers that are busy.
    pub async fn status_within(&self, limit: Duration) -> anyhow::Result<StatusResponse> {
        let channel = control_socket(&self.socket).await?;
        let mut request = tonic::Request::new(StatusRequest {});
        request.set_timeout(limit);
        Ok(AdminClient::new(channel)
            .status(request)
            .await?
            .into_inner())
    }

    /// Whether it leads a group of `count` members that it all reaches and that have its whole log.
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
        .args(command)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log.context("cannot open a log file")?)
        .spawn()
        .with_context(|| format!("cannot start {}; see --swarmd", swarmd.display()))
}

/// The tokens with which nodes join the cluster of a manager. A new leader makes them a moment after it leads.
pub async fn join_tokens(socket: &Path) -> anyhow::Result<JoinTokens> {
    let mut control = ControlClient::new(control_socket(socket).await?);
    let begin = Instant::now();
    loop {
        let answer = control.list_clusters(ListClustersRequest::default());
        let cluster = answer.await?.into_inner().clusters.into_iter().next();
        let root_ca = cluster.and_then(|cluster| cluster.root_ca);
        if let Some(tokens) = root_ca.and_then(|root_ca| root_ca.join_tokens) {
            return Ok(tokens);
        }
        anyhow::ensure!(
            begin.elapsed() < COMPLETE_WITHIN,
            "the cluster has no join tokens"
        );
        tokio::time::sleep(PAUSE).await;
    }
}
