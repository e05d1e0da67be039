//! The parts of a pair: a `swarmd` that serves the Docker API, and the proxy in front of it.
//! `Machine` puts them on a host with an Engine.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::process::Process;
use super::swarmd::Swarmd;
use super::{TIMEOUT, isolation, stdout, wait_for, which};

/// Returns the Docker API socket of a node configured by [`configure_wait_for_init`].
pub fn api_socket(node: &Swarmd) -> PathBuf {
    node.dir.path().join("docker.sock")
}

/// Opens HTTP/2 on a Unix socket, and returns the first twelve bytes of the answer. For an HTTP/1.1
/// response, those are the version and the status code.
pub fn answer_to_http2(socket: &Path) -> String {
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        .unwrap();

    let mut answer = [0; 12];
    stream.read_exact(&mut answer).unwrap();
    answer.escape_ascii().to_string()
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

/// Runs `swarmd`, a command without arguments, as the proxy. Waits until it listens on `socket`.
pub fn start_proxy(mut swarmd: Command, socket: &Path, engine: &Path, manager: &Path) -> Process {
    swarmd.args(["proxy", "--listen"]).arg(socket);
    swarmd.arg("--engine").arg(engine);
    swarmd.arg("--manager").arg(manager);
    let proxy = Process::spawn(&mut swarmd);
    wait_for("the proxy listens", TIMEOUT, || {
        UnixStream::connect(socket).map_err(|error| error.to_string())
    });
    proxy
}

/// Runs a shell script in which `docker` talks to `socket`.
pub fn shell(socket: &Path, script: &str) -> Result<String, String> {
    let cli = which("docker").expect("the Docker CLI is installed");
    let script = format!(
        "docker() {{ timeout 120 {} \"$@\"; }}; {script}",
        cli.display()
    );
    let host = format!("unix://{}", socket.display());
    let output = isolation::command("sh")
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
