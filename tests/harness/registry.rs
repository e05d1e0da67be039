//! An image registry on a host of its own, whose link can be made slow.

use std::process::Stdio;

use tempfile::TempDir;

use super::lan::{Host, Lan};
use super::machine::{Machine, Setup};
use super::process::Process;
use super::{TIMEOUT, stdout, wait_for, which};

const BYTES_PER_SECOND: u64 = 1_000_000;

pub struct Registry {
    _process: Process,
    _dir: TempDir,
    host: Host,
    pull_seconds: u64,
}

impl Registry {
    /// Returns true if the registry is installed. Otherwise reports the test as skipped.
    pub fn available() -> bool {
        super::program_available("docker-registry")
    }

    /// Starts a registry from which each [published](Registry::publish) image takes this long to pull.
    pub fn start(lan: &Lan, pull_seconds: u64) -> Registry {
        let (host, dir) = (lan.add_host(), TempDir::new().expect("create a directory"));
        let config = dir.path().join("registry.yml");
        let storage = format!(
            "{{filesystem: {{rootdirectory: {}}}}}",
            dir.path().display()
        );
        let text = format!("version: 0.1\nstorage: {storage}\nhttp: {{addr: ':5000'}}\n");
        std::fs::write(&config, text).expect("write the configuration");

        let program = which("docker-registry");
        let mut command = host
            .command(program.expect("docker-registry is missing; run `scripts/deps integration`"));
        command.arg("serve").arg(config);
        let process = Process::spawn(command.stdout(Stdio::null()).stderr(Stdio::null()));
        wait_for("the registry answers", TIMEOUT, || {
            host.get("http://127.0.0.1:5000/v2/")
        });

        if pull_seconds > 0 {
            let limit = format!(
                "qdisc add dev eth0 root tbf rate {BYTES_PER_SECOND}bps burst 64k latency 100ms"
            );
            let output = host.command("tc").args(limit.split(' ')).output();
            stdout(output.expect("tc starts")).expect("limit the rate of the link");
        }

        Registry {
            _process: process,
            _dir: dir,
            host,
            pull_seconds,
        }
    }

    /// Boots a machine whose Engine may use the registry without TLS.
    pub fn start_client(&self, lan: &Lan, setup: Setup) -> Machine {
        let mut machine = Machine::prepare(lan, setup);
        let config = format!(r#"{{"insecure-registries": ["{}:5000"]}}"#, self.host.ip);
        machine.engine.reconfigure(&config);
        machine.start_pair();
        machine
    }

    pub fn image(&self, tag: &str) -> String {
        format!("{}:5000/app:{tag}", self.host.ip)
    }

    /// Pushes the machine's image `base` with a further layer, which no machine has. Returns its name.
    ///
    /// Only this machine pulls it in `pull_seconds`. The others also download `base`, even if they
    /// have imported it, because an Engine learns a layer's digest only by pushing or pulling it.
    pub fn publish(&self, machine: &Machine, base: &str, tag: &str) -> String {
        let (image, bytes) = (self.image(tag), self.pull_seconds * BYTES_PER_SECOND + 16);
        machine.sh(&format!(
            "docker run --name layer --network none {base} sh -c 'head -c {bytes} /dev/urandom >/layer'
             docker commit layer {image}; docker push {image}; docker rm layer; docker rmi {image}"
        ));
        image
    }
}
