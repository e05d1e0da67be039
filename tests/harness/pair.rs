//! A `swarmd` paired with the Docker Engine of its test host. The two appear as one node.

use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::engine::Engine;
use super::lan::Host;
use super::swarmd::Swarmd;
use super::{TIMEOUT, stdout, wait_for, which};

pub struct Pair {
    pub swarmd: Swarmd,
    pub engine: Engine,
}

impl Pair {
    /// Starts the Engine and configures `swarmd` with `--wait-for-init`, but does not start
    /// `swarmd`.
    pub fn prepare(host: &Host) -> Pair {
        let engine = Engine::start_on(host);
        let mut swarmd =
            Swarmd::prepare_on(host, &["--pair-engine", &engine.socket().to_string_lossy()]);
        configure_wait_for_init(&mut swarmd);
        Pair { swarmd, engine }
    }

    /// Starts both processes and creates a cluster.
    pub fn start(host: &Host) -> Pair {
        let mut pair = Pair::prepare(host);
        spawn(&mut pair.swarmd);
        pair.sh("docker swarm init");
        pair
    }

    /// Returns the path of the pair's Docker API socket.
    pub fn socket(&self) -> PathBuf {
        api_socket(&self.swarmd)
    }

    /// Runs a shell script in which `docker` talks to the pair. Panics if it fails.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        self.try_sh(script).expect(script)
    }

    /// Like [`Pair::sh`], but returns the output of a failed script as an error.
    pub fn try_sh(&self, script: &str) -> Result<String, String> {
        shell(&self.socket(), script)
    }

    /// Repeats a script until its trimmed output equals `expected`.
    pub fn wait_output(&self, script: &str, expected: &str) {
        wait_output(&self.swarmd, script, expected);
    }
}

/// Returns the Docker API socket of a node configured by [`configure_wait_for_init`].
pub fn api_socket(node: &Swarmd) -> PathBuf {
    node.dir.path().join("docker.sock")
}

/// Configures a node to serve the Docker API and wait for `init` or `join`.
pub fn configure_wait_for_init(node: &mut Swarmd) {
    let listen = format!("--listen-docker-api={}", api_socket(node).display());
    node.flags.extend([listen, "--wait-for-init".into()]);
}

/// Starts a node and waits for its Docker API socket.
pub fn spawn(node: &mut Swarmd) {
    node.spawn();
    wait_for("the Docker API socket", TIMEOUT, || {
        UnixStream::connect(api_socket(node)).map_err(|error| error.to_string())
    });
}

/// Runs a shell script in which `docker` talks to `socket`.
pub fn shell(socket: &Path, script: &str) -> Result<String, String> {
    let cli = which("docker").expect("the Docker CLI is installed");
    let script = format!(
        "docker() {{ timeout 120 {} \"$@\"; }}; {script}",
        cli.display()
    );
    let host = format!("unix://{}", socket.display());
    let output = Command::new("sh")
        .args(["-ec", &script])
        .env("DOCKER_HOST", host)
        .output();
    stdout(output.expect("sh starts"))
}

/// Repeats a script against a node's Docker API until it prints `expected`.
pub fn wait_output(node: &Swarmd, script: &str, expected: &str) {
    wait_for(&format!("{script} prints {expected:?}"), TIMEOUT, || {
        let output = shell(&api_socket(node), script)?;
        if output == expected {
            Ok(())
        } else {
            Err(output)
        }
    });
}
