//! A host as an operator sees it: a shell, a Docker socket and a power switch.
//!
//! Scenarios use only shell commands, so they run alike on a pair and on a plain Engine, which is
//! the reference. A power loss kills the processes but keeps their unsynced writes. The systemd
//! units are tested by `scripts/compat/systemd`.

use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use super::engine::{self, Engine, IMAGE};
use super::lan::{Host, Lan};
use super::pair::{self, Pair};
use super::swarmd::Swarmd;
use super::{TIMEOUT, assert_contains, stdout, wait_for};

const SWARMD: &str = env!("CARGO_BIN_EXE_swarmd");

/// The software that is installed on a [`Machine`].
#[derive(Clone, Copy)]
pub enum Setup {
    /// A Docker Engine alone.
    Engine,
    /// An Engine, `swarmd` and `swarmd proxy`, as after `swarmd-pair enable`.
    Pair,
}

pub struct Machine {
    proxy: Option<Child>,
    swarmd: Option<Swarmd>,
    pub engine: Engine,
    pub host: Host,
}

impl Machine {
    /// Boots a new machine that is in no swarm.
    pub fn start(lan: &Lan, setup: Setup) -> Machine {
        let host = lan.add_host();
        let (engine, swarmd) = match setup {
            Setup::Engine => (Engine::start_on(&host), None),
            Setup::Pair => {
                let Pair { mut swarmd, engine } = Pair::prepare(&host);
                (swarmd.has_default_address, swarmd.port) = (true, 2377);
                (engine, Some(swarmd))
            }
        };
        let mut machine = Machine {
            proxy: None,
            swarmd,
            engine,
            host,
        };
        machine.start_pair();
        machine
    }

    fn start_pair(&mut self) {
        let socket = self.socket();
        let Some(swarmd) = &mut self.swarmd else {
            return;
        };
        swarmd.host = Some(self.host.clone());
        pair::spawn(swarmd);
        let mut proxy = self.host.command(SWARMD);
        proxy.args(["proxy", "--listen"]).arg(&socket);
        proxy.arg("--engine").arg(self.engine.socket());
        proxy.arg("--manager").arg(pair::api_socket(swarmd));
        self.proxy = Some(proxy.spawn().expect("the proxy starts"));
        wait_for("the proxy listens", TIMEOUT, || {
            UnixStream::connect(&socket).map_err(|error| error.to_string())
        });
    }

    fn stop_proxy(&mut self) {
        if let Some(mut proxy) = self.proxy.take() {
            let _ = proxy.kill();
            let _ = proxy.wait();
        }
    }

    pub fn power_off(&mut self) {
        self.host.power_off();
        self.stop_proxy();
        self.swarmd.iter_mut().for_each(Swarmd::kill);
    }

    /// Cuts the power, and boots again at the address `ip`.
    pub fn reboot_at(&mut self, ip: Ipv4Addr) {
        self.power_off();
        self.boot_at(ip);
    }

    /// Boots a machine that was powered off.
    pub fn boot_at(&mut self, ip: Ipv4Addr) {
        self.host = self.host.boot_at(ip);
        self.engine.boot_on(&self.host);
        self.start_pair();
    }

    pub fn swarmd(&mut self) -> &mut Swarmd {
        self.swarmd.as_mut().expect("the machine is a pair")
    }

    /// Returns the socket that Docker clients use.
    pub fn socket(&self) -> PathBuf {
        match &self.swarmd {
            Some(swarmd) => swarmd.dir.path().join("proxy.sock"),
            None => self.engine.socket(),
        }
    }

    /// Returns a command that runs a shell script on this machine. `$IMAGE` is the test image,
    /// `$ENGINE` the Engine's own socket, and `$STATE` the state directory of `swarmd`.
    pub fn command(&self, script: &str) -> Command {
        let programs = [PathBuf::from(SWARMD), engine::program("docker")];
        let dirs = programs.iter().filter_map(|program| program.parent());
        let dirs = dirs.chain(["/usr/bin", "/usr/sbin"].map(Path::new));
        let url = |socket: PathBuf| format!("unix://{}", socket.display());
        let mut command = self.host.command("timeout");
        command
            .args(["180", "sh", "-ec", script])
            .env("PATH", std::env::join_paths(dirs).expect("valid paths"))
            .env("IMAGE", IMAGE)
            .env("DOCKER_HOST", url(self.socket()))
            .env("ENGINE", url(self.engine.socket()));
        if let Some(swarmd) = &self.swarmd {
            command.env("SWARM_SOCKET", swarmd.socket());
            command.env("STATE", swarmd.state_dir());
        }
        command
    }

    /// Runs a script and returns its trimmed output, or all output if it fails.
    pub fn try_sh(&self, script: &str) -> Result<String, String> {
        stdout(self.command(script).output().expect("sh starts"))
    }

    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        self.try_sh(script).expect(script)
    }

    #[track_caller]
    pub fn assert_fails(&self, script: &str, expected: &str) {
        assert_contains(&self.try_sh(script).expect_err(script), expected);
    }

    /// Repeats a script until it prints `expected`.
    #[track_caller]
    pub fn wait_output(&self, script: &str, expected: &str) {
        wait_for(&format!("{script} prints {expected:?}"), TIMEOUT, || {
            let output = self.try_sh(script)?;
            (output == expected).then_some(()).ok_or(output)
        });
    }

    /// Joins the swarm of `manager` as a `worker` or a `manager`.
    pub fn join(&self, manager: &Machine, role: &str) {
        self.sh(&manager.sh(&format!("docker swarm join-token {role} | grep -e --token")));
    }

    /// Creates a service that sleeps, and that stops and restarts without delay.
    pub fn create_service(&self, name: &str, flags: &str) {
        self.sh(&format!(
            "docker service create -d --no-resolve-image --name {name} --stop-grace-period 0s \
             --restart-delay 0s {flags} $IMAGE sleep 100000"
        ));
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.stop_proxy();
    }
}
