//! Network namespaces for Docker Engine managers.
//!
//! The benchmark moves into private network and mount namespaces, with a bridge and an empty
//! `/run`. Each Engine gets its own network namespace on that bridge. The machine's Docker setup
//! is not touched, and the kernel removes everything when the processes exit.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use anyhow::Context as _;

use crate::timing::retry;

/// Set in the environment once this process runs in its private namespaces.
const ISOLATED_VARIABLE: &str = "SWARM_BENCH_ISOLATED";
/// Time allowed for `dockerd` to serve its API.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

/// Replaces this process with the same command in private namespaces, unless it is there already.
pub(super) fn enter_private_network() -> anyhow::Result<()> {
    const SETUP: &str = r#"
        mount -t tmpfs run /run
        echo {} >/run/daemon.json
        ip link set lo up
        ip link add lan address 02:00:00:00:00:01 up type bridge
        ip addr add 192.0.2.254/24 dev lan
        exec "$0" "$@""#;

    if std::env::var_os(ISOLATED_VARIABLE).is_some() {
        return Ok(());
    }
    anyhow::ensure!(rustix::process::geteuid().is_root(), "--engine needs root");
    let error = Command::new("unshare")
        .args(["--net", "--mount", "sh", "-ec", SETUP])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(ISOLATED_VARIABLE, "1")
        .exec();
    Err(error).context("cannot run unshare")
}

/// The network namespace of one Engine. It outlives the Engine, so that connections to a killed
/// Engine are refused, like those to a killed `swarmd`.
pub(super) struct EngineHost {
    /// The name of the namespace and of the Engine's directory in `/run`.
    name: String,
    ip: Ipv4Addr,
}

impl EngineHost {
    /// Creates a namespace and connects it to the bridge of [`enter_private_network`].
    pub fn create() -> anyhow::Result<EngineHost> {
        static NEXT_NUMBER: AtomicU8 = AtomicU8::new(1);
        let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("engine{number}");
        let ip = Ipv4Addr::new(192, 0, 2, number);

        let script = format!(
            "ip netns add {name}
             ip link add {name} up master lan type veth peer name eth0 netns {name}
             ip -n {name} addr add {ip}/24 dev eth0
             ip -n {name} link set eth0 up
             ip -n {name} link set lo up"
        );
        let status = Command::new("sh").args(["-ec", &script]).status()?;
        anyhow::ensure!(status.success(), "cannot create network namespace {name}");
        Ok(EngineHost { name, ip })
    }

    pub fn swarm_addr(&self) -> SocketAddr {
        (self.ip, 2377).into()
    }

    pub fn metrics_addr(&self) -> SocketAddr {
        (self.ip, 9323).into()
    }

    pub fn control_socket(&self) -> PathBuf {
        format!("/run/{}/swarm/control.sock", self.name).into()
    }

    /// Returns a command whose process becomes `dockerd`. Further arguments go to `dockerd`.
    pub fn dockerd_command(&self) -> Command {
        let name = &self.name;
        let metrics_addr = self.metrics_addr();
        // Remove the PID files that a killed Engine leaves behind. It leaves no mounts, because it
        // runs in its own mount namespace.
        let script = format!(
            "rm -rf /run/{name}
             mkdir /run/{name}
             exec nsenter --net=/run/netns/{name} unshare --mount dockerd \
                --config-file /run/daemon.json --storage-driver vfs --exec-root /run/{name} \
                --pidfile /run/{name}/pid --host unix:///run/{name}/docker.sock \
                --metrics-addr {metrics_addr} \"$@\""
        );
        let mut command = Command::new("sh");
        command.args(["-ec", &script, "sh"]);
        command
    }

    /// Waits for the Engine, then runs `docker swarm init` or `join`. The node is drained, so that
    /// it starts no containers.
    pub async fn init_or_join_swarm(&self, args: &[&str]) -> anyhow::Result<()> {
        retry(STARTUP_TIMEOUT, async || self.docker(&["version"]).await).await?;
        let ip = self.ip.to_string();
        let flags = ["--availability=drain", "--advertise-addr", &ip];
        self.docker(&[&["swarm"], args, &flags].concat()).await
    }

    async fn docker(&self, args: &[&str]) -> anyhow::Result<()> {
        let output = tokio::process::Command::new("docker")
            .arg(format!("--host=unix:///run/{}/docker.sock", self.name))
            .args(args)
            .kill_on_drop(true)
            .output()
            .await
            .context("cannot run docker")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        anyhow::ensure!(output.status.success(), "docker failed: {}", stderr.trim());
        Ok(())
    }
}
