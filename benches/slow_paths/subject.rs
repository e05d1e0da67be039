//! The manager under test, its interfaces, and the cost of work that it does.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tokio::net::{TcpStream, UnixStream};
use tokio::process::Command;
use tonic::transport::Channel;

use crate::cluster::{Cluster, ClusterArgs, Manager, unused_loopback_addr, usage};
use crate::requests::{Control, http_request, join_tokens};
use swarm_manager::cli::connect::control_socket;
use swarm_manager::node::simulated::{Fleet, FleetConfig};

/// A short request is repeated for this long.
const REPETITION_TIME: Duration = Duration::from_secs(2);
/// The time that a manager gets before and after a measurement, for the work that it has put off.
const SETTLING_TIME: Duration = Duration::from_millis(500);

/// The manager's cost of some work.
pub struct Cost {
    pub work: String,
    pub cpu: Duration,
    pub written_bytes: u64,
    pub peak_rss_mb: u64,
}

/// A cluster of one manager.
pub struct Subject {
    cluster: Cluster,
    args: ClusterArgs,
    pub control: Control,
    docker_socket: PathBuf,
    page_addr: SocketAddr,
    _sockets: tempfile::TempDir,
}

impl Subject {
    pub fn cluster_args(is_engine: bool) -> ClusterArgs {
        let swarmd = std::env::var_os("SWARM_TEST_SWARMD");
        ClusterArgs {
            swarmd: Some(swarmd.map_or(env!("CARGO_BIN_EXE_swarmd").into(), PathBuf::from)),
            engine: is_engine,
            dir: env!("CARGO_TARGET_TMPDIR").into(),
            flags: Vec::new(),
        }
    }

    pub async fn start(is_engine: bool) -> Result<Subject> {
        let sockets = tempfile::tempdir()?;
        let mut docker_socket = sockets.path().join("docker.sock");
        let page_addr = unused_loopback_addr()?;
        let mut args = Subject::cluster_args(is_engine);
        if !is_engine {
            args.flags = vec![
                format!("--listen-docker-api={}", docker_socket.display()),
                format!("--listen-ui={page_addr}"),
            ];
        }

        let cluster = Cluster::start(&args, 1).await?;
        let manager = &cluster.managers[0];
        if is_engine {
            docker_socket = manager.control_socket.with_file_name("../docker.sock");
        }
        Ok(Subject {
            control: manager.control().await?,
            cluster,
            args,
            docker_socket,
            page_addr,
            _sockets: sockets,
        })
    }

    pub fn manager(&self) -> &Manager {
        &self.cluster.managers[0]
    }

    /// Connects to the services that only `swarmd` has.
    pub async fn channel(&self) -> Result<Channel> {
        control_socket(&self.manager().control_socket).await
    }

    pub async fn add_nodes(&self, count: usize) -> Result<Fleet> {
        let config = FleetConfig {
            count,
            name: "sim".to_owned(),
            join_addr: self.manager().addr.to_string(),
            join_token: join_tokens(&self.control).await?.worker,
        };
        Fleet::start(config, |_| {}).await
    }

    /// Returns the response of the Docker API to a GET request.
    pub async fn get(&self, path: &str) -> Result<String> {
        let stream = UnixStream::connect(&self.docker_socket).await?;
        http_request(stream, "GET", path, "").await
    }

    pub async fn get_status_page(&self) -> Result<String> {
        http_request(
            TcpStream::connect(self.page_addr).await?,
            "GET",
            "/status.json",
            "",
        )
        .await
    }

    /// Runs the manager's own command-line client: `swarmctl` or `docker`.
    pub async fn run_client(&self, args: &[&str]) -> Result<()> {
        if self.manager().is_engine() {
            self.run_docker(args).await
        } else {
            self.run(self.args.program("swarmctl")?, args).await
        }
    }

    pub async fn run_docker(&self, args: &[&str]) -> Result<()> {
        self.run("docker".into(), args).await
    }

    async fn run(&self, program: PathBuf, args: &[&str]) -> Result<()> {
        let host = format!("unix://{}", self.docker_socket.display());
        let output = Command::new(&program)
            .args(args)
            .env("DOCKER_HOST", host)
            .env("SWARM_SOCKET", &self.manager().control_socket)
            .output()
            .await
            .with_context(|| format!("cannot run {}", program.display()))?;

        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{args:?} failed: {stderr}");
        Ok(())
    }

    /// Returns the cost of `run`, with the work that follows it in the background.
    pub async fn cost(&self, work: String, run: impl Future<Output = Result<()>>) -> Result<Cost> {
        let pid = self.manager().pid()?;
        tokio::time::sleep(SETTLING_TIME).await;
        usage::reset_peak_rss(pid)?;
        let (cpu_before, written_before) = (cpu_time(pid)?, usage::written_bytes(pid)?);

        run.await?;
        tokio::time::sleep(SETTLING_TIME).await;

        Ok(Cost {
            work,
            cpu: cpu_time(pid)? - cpu_before,
            written_bytes: usage::written_bytes(pid)? - written_before,
            peak_rss_mb: self.manager().usage()?.peak_rss_mb,
        })
    }

    /// Returns the average cost of a short request, including that of its first call.
    pub async fn average_cost<T>(
        &self,
        work: String,
        mut request: impl AsyncFnMut() -> Result<T>,
    ) -> Result<Cost> {
        let mut calls = 0;
        let repeat = async {
            let start = Instant::now();
            while start.elapsed() < REPETITION_TIME {
                request().await?;
                calls += 1;
            }
            Ok(())
        };
        let total = self.cost(work, repeat).await?;
        Ok(total.divided_by(calls))
    }
}

impl Cost {
    pub fn divided_by(self, calls: u32) -> Cost {
        Cost {
            cpu: self.cpu / calls,
            written_bytes: self.written_bytes / u64::from(calls),
            ..self
        }
    }
}

/// Returns the CPU time of a process. `/proc` has it only in steps of 10 ms.
fn cpu_time(pid: u32) -> Result<Duration> {
    let mut clock = 0;
    let mut time = libc::timespec::default();
    // SAFETY: each call writes only to the variable that it is given.
    let is_read = unsafe {
        libc::clock_getcpuclockid(pid.cast_signed(), &mut clock) == 0
            && libc::clock_gettime(clock, &mut time) == 0
    };
    ensure!(is_read, "cannot read the CPU time of process {pid}");
    Ok(Duration::new(
        time.tv_sec.try_into()?,
        time.tv_nsec.try_into()?,
    ))
}
