//! This host: its Docker Engine, the systemd units of the package, and the `swarmd` that they run.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use swarm_manager::docker_api::Upstream;
use swarm_manager::identity::enroll::start::read_subject;
use swarm_manager::node::daemon::stale_containers;
use swarm_manager::note;
use swarm_manager::storage::dir::files;
use swarm_manager::storage::dir::state_dir::FILE_MODE;
use tokio::net::TcpStream;
use tokio::process::Command;

use super::plan::{HostState, Membership};
use super::poll;
use super::steps::RiskPolicy;

const PUBLIC_SOCKET: &str = "/run/docker.sock";
/// The sockets of a pair, as `swarmd-pair` sets them up.
const ENGINE_SOCKET: &str = "/run/docker-engine.sock";
const SWARMD_SOCKET: &str = "/run/swarmd-docker.sock";
/// An environment file of `swarmd.service`. It outlasts the migration, so that going back needs no
/// second command on this host.
const SETTING_FILE: &str = "/etc/swarmd/migration.env";
const SETTING: &str = "\
# Written by `swarmctl migrate`. Once you are sure to stay with swarmd, delete this file and run
# `systemctl reload swarmd`.
SWARMD_ALLOW_ENGINE_MANAGERS=true
";
pub const STATE_DIR: &str = "/var/lib/swarmd";
const LOCK_FILE: &str = "/run/swarmctl-migrate.lock";
/// Names the address that was added to the loopback interface. A reboot removes both.
const ALIAS_FILE: &str = "/run/swarmctl-migrate.address";
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The exclusive right to change this host.
pub struct Host {
    /// Child processes inherit the lock, because they outlive a command that is killed.
    lock: File,
    timeout: Duration,
}

impl Host {
    pub async fn lock(timeout: Duration) -> anyhow::Result<Host> {
        ensure!(
            rustix::process::geteuid().is_root(),
            "cannot migrate: this needs root; use sudo"
        );
        ensure!(
            has_systemd(),
            "cannot migrate: this host does not run systemd; see \"Without systemd\" in \
             docs/migration.md"
        );
        let lock = File::create(LOCK_FILE).with_context(|| format!("cannot create {LOCK_FILE}"))?;
        poll(timeout, async || {
            let locked = lock.try_lock();
            locked.context("another `swarmctl migrate` is running on this host")
        })
        .await?;
        Ok(Host { lock, timeout })
    }

    pub async fn state(&self) -> anyhow::Result<HostState> {
        let engine = engine();
        let info = engine.get("/info").await?;
        Ok(HostState {
            engine_id: text(&info["Swarm"]["NodeID"]),
            is_engine_manager: info["Swarm"]["ControlAvailable"] == true,
            is_paired: self.is_paired().await?,
            has_setting: Path::new(SETTING_FILE).exists(),
            swarmd: self.membership().await.ok(),
            swarmd_id: read_subject(Path::new(STATE_DIR)).map(|subject| subject.node_id),
            stale_containers: stale_containers(&engine).await?,
        })
    }

    pub async fn is_paired(&self) -> anyhow::Result<bool> {
        Ok(self.status_of("swarmd-pair", &["status"]).await?.success())
    }

    /// Asks this host's `swarmd` whether it is in a swarm.
    pub async fn membership(&self) -> anyhow::Result<Membership> {
        let info = swarmd().get("/info").await?;
        let swarm = &info["Swarm"];
        Ok(match text(&swarm["LocalNodeState"]).as_str() {
            "inactive" => Membership::Inactive,
            "active" => Membership::Active,
            "error" => Membership::Failed(text(&swarm["Error"])),
            state => Membership::NotReady(state.to_owned()),
        })
    }

    /// Starts `swarmd` on the Docker socket, ready to join Engine managers.
    pub async fn pair(&self, risks: RiskPolicy) -> anyhow::Result<()> {
        write_setting()?;
        // One that was started by hand lacks the setting.
        if matches!(self.membership().await, Ok(Membership::Inactive)) {
            self.run("systemctl", &["stop", "swarmd.service"]).await?;
        }
        match risks {
            RiskPolicy::Accept => self.run("swarmd-pair", &["enable", "--force"]).await,
            RiskPolicy::Reject => self.run("swarmd-pair", &["enable"]).await,
        }
    }

    /// Stops `swarmd` and returns the Docker socket to the Engine, unless that would cost the quorum.
    pub async fn unpair(&self) -> anyhow::Result<()> {
        self.run("swarmd-pair", &["disable"]).await?;
        // An interrupted `swarmd-pair disable` may have stopped just short of these steps.
        self.run("systemctl", &["daemon-reload"]).await?;
        remove_file(ENGINE_SOCKET)?;
        remove_file(SETTING_FILE)
    }

    /// Begins to restart `swarmd` with `--allow-engine-managers`. If it rejects that, nothing changes.
    pub async fn allow_engines(&self) -> anyhow::Result<()> {
        write_setting()?;
        let reloaded = self.run("systemctl", &["reload", "swarmd.service"]).await;
        if reloaded.is_err() {
            remove_file(SETTING_FILE)?;
        }
        reloaded.context("swarmd cannot allow Engine managers; `systemctl status swarmd` says why")
    }

    /// Asks `swarmd` to join as a manager. If that takes long, this fails and the join continues.
    pub async fn join(
        &self,
        addresses: &Addresses,
        managers: &[SocketAddr],
        token: &str,
    ) -> anyhow::Result<()> {
        let request = json!({
            "ListenAddr": addresses.listen,
            "AdvertiseAddr": addresses.advertise,
            "DataPathAddr": addresses.data_path,
            "RemoteAddrs": managers,
            "JoinToken": token,
        });
        swarmd().post("/swarm/join", Some(request)).await?;
        Ok(())
    }

    /// Has `swarmd` erase its state. An Engine that is a manager stays in the swarm.
    pub async fn leave(&self) -> anyhow::Result<()> {
        let uri = match self.membership().await? {
            Membership::Inactive => return Ok(()),
            Membership::Active => "/swarm/leave",
            Membership::NotReady(_) | Membership::Failed(_) => "/swarm/leave?force=true",
        };
        swarmd().post(uri, None).await?;
        Ok(())
    }

    /// Adds a [`nat_address`] to the loopback interface. While both are managers, the Engine and
    /// `swarmd` dial each other at the address that they advertise.
    pub async fn add_alias(&self, ip: IpAddr) -> anyhow::Result<()> {
        let ip = ip.to_string();
        fs::write(ALIAS_FILE, &ip).with_context(|| format!("cannot write {ALIAS_FILE}"))?;
        // With this scope, the address is not chosen as the source of packets to other hosts.
        self.run(
            "ip",
            &["address", "replace", &ip, "dev", "lo", "scope", "host"],
        )
        .await
    }

    /// Undoes [`Host::add_alias`], also that of an earlier run, unless the host still has two managers.
    pub async fn release_alias(&self) -> anyhow::Result<()> {
        if let Ok(ip) = fs::read_to_string(ALIAS_FILE)
            && ip.parse::<IpAddr>().is_ok()
        {
            let host = self.state().await?;
            if host.is_paired && host.is_engine_manager {
                note!(
                    "Note: {ip} stays on the loopback interface until this command completes here."
                );
                return Ok(());
            }
            self.run("ip", &["address", "flush", "dev", "lo", "to", &ip])
                .await?;
        }
        remove_file(ALIAS_FILE)
    }

    async fn run(&self, program: &str, args: &[&str]) -> anyhow::Result<()> {
        let status = self.status_of(program, args).await?;
        ensure!(status.success(), "`{program} {}` failed", args.join(" "));
        Ok(())
    }

    /// Runs a program. Only its errors are shown: its advice is for those who migrate by hand.
    async fn status_of(&self, program: &str, args: &[&str]) -> anyhow::Result<ExitStatus> {
        let mut command = Command::new(program);
        command.args(args).stdout(Stdio::null());
        command.stdin(self.lock.try_clone()?);
        let status = tokio::time::timeout(self.timeout, command.status()).await;
        let status = status.with_context(|| format!("{program} has not finished"))?;
        status.with_context(|| format!("cannot run {program}"))
    }
}

/// The addresses with which this host's `swarmd` joins.
pub struct Addresses {
    pub listen: SocketAddr,
    advertise: SocketAddr,
    data_path: String,
}

impl Addresses {
    /// Returns the addresses of the Engine, which advertises `ip`, but with another port. If the
    /// Engine listens on one interface only, so does `swarmd`.
    pub async fn beside_engine(ip: IpAddr, port: u16) -> anyhow::Result<Addresses> {
        let saved = engine_settings().await?;
        let listen_ip = match text(&saved["ListenAddr"]).parse::<SocketAddr>() {
            Ok(addr) if !addr.ip().is_unspecified() => addr.ip(),
            _ if ip.is_ipv4() => Ipv4Addr::UNSPECIFIED.into(),
            _ => Ipv6Addr::UNSPECIFIED.into(),
        };
        Ok(Addresses {
            listen: SocketAddr::new(listen_ip, port),
            advertise: SocketAddr::new(ip, port),
            data_path: text(&saved["DataPathAddr"]),
        })
    }
}

/// Returns the addresses with which the Engine joined its swarm, which its API does not report.
async fn engine_settings() -> anyhow::Result<Value> {
    let info = engine().get("/info").await?;
    let path = Path::new(&text(&info["DockerRootDir"])).join("swarm/docker-state.json");
    let saved = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
    Ok(serde_json::from_slice(&saved).unwrap_or_default())
}

/// Returns the address that the Engine advertises, if this host neither has nor reaches it, as behind
/// a router that forwards only the packets from outside. Returns `None` if the Engine listens on one
/// address, because it would then not answer on an alias.
pub async fn nat_address() -> Option<IpAddr> {
    let saved = engine_settings().await.ok()?;
    let address = |key: &str| text(&saved[key]).parse::<SocketAddr>().ok();
    let listen = address("ListenAddr")?;
    let advertise = address("AdvertiseAddr")?;
    let interfaces = if_addrs::get_if_addrs().ok()?;
    let is_local = interfaces.iter().any(|it| it.ip() == advertise.ip());
    let needs_alias =
        listen.ip().is_unspecified() && !is_local && connect(advertise).await.is_err();
    needs_alias.then_some(advertise.ip())
}

/// Returns the reason for which `swarmd-pair enable` would refuse this host, with its remedy.
/// Returns `None` on a host without systemd or the package, which is paired by hand.
pub async fn pairing_obstacle() -> Option<String> {
    if !has_systemd() || !rustix::process::geteuid().is_root() {
        return None;
    }

    let mut command = Command::new("swarmd-pair");
    command.arg("check").stdin(Stdio::null()).kill_on_drop(true);
    match tokio::time::timeout(CHECK_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if output.status.success() => None,
        Ok(Ok(output)) => {
            let error = String::from_utf8_lossy(&output.stderr);
            Some(error.trim().trim_start_matches("Error: ").to_owned())
        }
        Ok(Err(error)) if error.kind() == ErrorKind::NotFound => None,
        Ok(Err(error)) => Some(format!("cannot run swarmd-pair: {error}")),
        Err(_) => Some("swarmd-pair has not finished its checks".to_owned()),
    }
}

fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Checks that this host can open a TCP connection to `addr`.
pub async fn connect(addr: SocketAddr) -> std::io::Result<()> {
    tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await??;
    Ok(())
}

/// Returns a client of the Engine, whose socket has moved if the host is at least partly paired.
fn engine() -> Upstream {
    let has_moved = Path::new(ENGINE_SOCKET).exists();
    let socket = if has_moved {
        ENGINE_SOCKET
    } else {
        PUBLIC_SOCKET
    };
    Upstream::engine(socket.into())
}

fn swarmd() -> Upstream {
    Upstream::manager(SWARMD_SOCKET.into())
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Writes the setting durably: a manager that boots without it is cut off from the Engines.
fn write_setting() -> anyhow::Result<()> {
    let write = || {
        let path = Path::new(SETTING_FILE);
        fs::create_dir_all(files::parent_of(path))?;
        files::replace(path, SETTING.as_bytes(), FILE_MODE)
    };
    write().with_context(|| format!("cannot write {SETTING_FILE}"))
}

fn remove_file(path: &str) -> anyhow::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("cannot remove {path}")),
    }
}
