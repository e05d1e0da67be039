//! A host as an operator sees it: a shell, a Docker socket and a power switch.
//!
//! Scenarios use only shell commands, so they run alike on a pair and on a plain Engine, which is
//! the reference. A power loss kills the processes but keeps their unsynced writes. The systemd
//! units are tested by `scripts/compat/systemd`.

use std::io::{BufRead as _, BufReader};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::engine::{self, Engine, IMAGE};
use super::lan::{Host, Lan};
use super::pair;
use super::process::Process;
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
    proxy: Option<Process>,
    swarmd: Option<Swarmd>,
    pub engine: Engine,
    pub host: Host,
}

impl Machine {
    /// Boots a new machine that is in no swarm.
    pub fn start(lan: &Lan, setup: Setup) -> Machine {
        let mut machine = Machine::prepare(lan, setup);
        machine.start_pair();
        machine
    }

    /// Like [`Machine::start`], but starts only the Engine.
    pub fn prepare(lan: &Lan, setup: Setup) -> Machine {
        let host = lan.add_host();
        let mut machine = Machine {
            proxy: None,
            swarmd: None,
            engine: Engine::start_on(&host),
            host,
        };
        if let Setup::Pair = setup {
            let swarmd = machine.install_swarmd(&[]);
            (swarmd.has_default_address, swarmd.port) = (true, 2377);
        }
        machine
    }

    /// Configures a `swarmd` that pairs with the Engine, without starting it.
    pub fn install_swarmd(&mut self, flags: &[&str]) -> &mut Swarmd {
        let engine = self.engine.socket().display().to_string();
        let mut swarmd = Swarmd::prepare_on(&self.host, flags);
        swarmd.flags.extend(["--pair-engine".to_owned(), engine]);
        pair::configure_wait_for_init(&mut swarmd);
        self.swarmd.insert(swarmd)
    }

    /// Starts `swarmd` and the proxy, if they are installed.
    pub fn start_pair(&mut self) {
        let socket = self.socket();
        let Some(swarmd) = &mut self.swarmd else {
            return;
        };
        swarmd.host = Some(self.host.clone());
        pair::spawn(swarmd);
        let (engine, manager) = (self.engine.socket(), pair::api_socket(swarmd));
        let mut command = self.host.command(SWARMD);
        command.stderr(Stdio::piped());
        let mut proxy = pair::start_proxy(command, &socket, &engine, &manager);

        let log = BufReader::new(proxy.0.stderr.take().expect("output is piped"));
        let alarms = swarmd.alarms.clone();
        std::thread::spawn(move || {
            for line in log.lines().map_while(Result::ok) {
                eprintln!("{line}");
                alarms.read_line(&line);
            }
        });
        self.proxy = Some(proxy);
    }

    pub fn power_off(&mut self) {
        self.host.power_off();
        self.proxy = None;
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

    /// Returns the process IDs of `dockerd` and then, on a pair, of `swarmd` and the proxy.
    pub fn pids(&self) -> Vec<u32> {
        let engine = std::fs::read_to_string(self.engine.socket().with_file_name("pid"));
        let mut pids = vec![engine.expect("dockerd runs").parse().expect("a number")];
        pids.extend(self.swarmd.as_ref().map(Swarmd::pid));
        pids.extend(self.proxy.as_ref().map(|proxy| proxy.0.id()));
        pids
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

    /// Returns a part of the error of a task whose tag the registry lacks. From version 29.7 on, an
    /// Engine passes on the registry's answer.
    pub fn unknown_tag_error(&self) -> &'static str {
        let version = self.sh("docker version --format '{{.Server.Version}}'");
        let mut numbers = version.split('.').map(|part| part.parse().unwrap_or(0));
        if (numbers.next(), numbers.next()) >= (Some(29), Some(7)) {
            "not found"
        } else {
            "No such image"
        }
    }

    /// Repeats a script until it prints `expected`.
    #[track_caller]
    pub fn wait_output(&self, script: &str, expected: &str) {
        wait_for(&format!("{script} prints {expected:?}"), TIMEOUT, || {
            let output = self.try_sh(script)?;
            (output == expected).then_some(()).ok_or(output)
        });
    }

    /// Repeats a script until its output contains `expected`, and returns that output.
    #[track_caller]
    pub fn wait_contains(&self, script: &str, expected: &str) -> String {
        wait_for(&format!("{script} shows {expected:?}"), TIMEOUT, || {
            let output = self.try_sh(script)?;
            if output.contains(expected) {
                Ok(output)
            } else {
                Err(output)
            }
        })
    }

    /// Joins the swarm of `manager` as a `worker` or a `manager`.
    pub fn join(&self, manager: &Machine, role: &str) {
        let join = manager.sh(&format!("docker swarm join-token {role} | grep -e --token"));
        if let Err(error) = self.try_sh(&join) {
            // The command waits for only 20 s, which a loaded machine can exceed.
            assert_contains(&error, "will continue in the background");
            self.wait_output(
                "docker -H $ENGINE info -f {{.Swarm.LocalNodeState}}",
                "active",
            );
            self.wait_output("docker info -f {{.Swarm.LocalNodeState}}", "active");
        }
    }

    /// Creates a service that sleeps, and that stops and restarts without delay.
    pub fn create_service(&self, name: &str, flags: &str) {
        self.sh(&format!(
            "docker service create -d --no-resolve-image --name {name} --stop-grace-period 0s \
             --restart-delay 0s {flags} $IMAGE sleep 100000"
        ));
    }
}
