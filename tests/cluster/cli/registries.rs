//! `swarmctl registry`.

use std::net::TcpStream;
use std::process::{Command, Stdio};

use crate::harness::process::Process;
use crate::harness::swarmd::Swarmd;
use crate::harness::{
    TIMEOUT, assert_contains, bounded_command, failure_stderr, free_port, stdout, wait_for,
};

#[test]
fn login_that_cannot_be_checked_does_not_replace_another() {
    let node = Swarmd::start(&[]);
    let dir = node.dir.path();
    let openssl = |line: &str| {
        let mut command = Command::new("openssl");
        command.args(line.split(' ')).current_dir(dir);
        command
    };

    // Serve TLS with a self-signed certificate.
    let host = format!("127.0.0.1:{}", free_port());
    let request = "req -x509 -nodes -newkey ed25519 -subj /CN=registry -keyout key -out cert";
    stdout(openssl(request).output().unwrap()).unwrap();
    let mut server = openssl(&format!("s_server -www -key key -cert cert -accept {host}"));
    let _server = Process::spawn(server.stdout(Stdio::null()).stderr(Stdio::null()));
    wait_for("the registry listens", TIMEOUT, || {
        let connection = TcpStream::connect(&host);
        connection.map(drop).map_err(|error| error.to_string())
    });

    let password = dir.join("password");
    std::fs::write(&password, "secret").unwrap();
    let login = |user: &str| {
        let mut command = bounded_command(env!("CARGO_BIN_EXE_swarmctl"));
        command.args(["registry", "login", &host, "-u", user, "--password-stdin"]);
        command.env("SWARM_SOCKET", node.socket());
        command.env("DOCKER_HOST", format!("unix://{}/absent", dir.display()));
        command.stdin(std::fs::File::open(&password).unwrap());
        command.output().unwrap()
    };

    stdout(login("ada")).unwrap();
    assert_contains(&failure_stderr(&login("eve")), "swarmctl registry logout");
    let logins = node.ctl(&["registry", "ls"]);
    assert!(
        logins.contains("ada") && !logins.contains("eve"),
        "{logins}"
    );
}
