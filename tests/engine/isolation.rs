//! The harness leaves a Docker installation on this machine alone.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::net::UnixListener;
use std::path::Path;

use crate::harness::engine::{Engine, IMAGE};
use crate::harness::engine_available;
use crate::harness::members::read_files;

/// This test's own namespaces stand in for the machine, and a second thread for an Engine test.
#[test]
fn engine_test_uses_no_socket_or_file_of_the_system() {
    if !engine_available() {
        return;
    }
    fs::create_dir("/run/containerd").unwrap();
    let sockets = [
        "/run/docker.sock",
        "/run/containerd/containerd.sock",
        "/run/docker/plugins/system.sock",
    ]
    .map(|path| UnixListener::bind(path).unwrap());
    fs::write("/etc/docker/daemon.json", "invalid").unwrap();
    let files = || ["/run", "/etc/docker"].map(|dir| read_files(Path::new(dir)));
    let before = files();

    let test = std::thread::spawn(|| {
        assert!(engine_available());
        let engine = Engine::start();
        engine.docker(&["run", "--rm", IMAGE, "true"]);
        // This makes the Engine probe every plugin that it can find.
        engine.docker(&["volume", "ls"]);
    });
    test.join().unwrap();

    for socket in sockets {
        socket.set_nonblocking(true).unwrap();
        assert_eq!(socket.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    }
    assert_eq!(files(), before);
}
