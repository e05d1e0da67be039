//! Integration with systemd: readiness notifications, socket activation and exit codes.
//! `scripts/compat/systemd` runs the units under systemd itself.

use std::io::{IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

use crate::harness::members::{kill_together, start_managers, status};
use crate::harness::pair::{api_socket, configure_wait_for_init};
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains};

/// Starts a node and returns the text after `READY=1` in its first readiness notification.
fn start_and_wait_notified(node: &mut Swarmd) -> String {
    let path = node.dir.path().join("notify.sock");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    node.env
        .push(("NOTIFY_SOCKET".into(), path.display().to_string()));
    node.spawn();
    loop {
        let mut buffer = [0; 4096];
        let length = socket.recv(&mut buffer).expect("receive a notification");
        if let Some(status) = buffer[..length].strip_prefix(b"READY=1\n") {
            return String::from_utf8_lossy(status).into_owned();
        }
    }
}

#[test]
fn manager_without_a_quorum_reports_readiness() {
    let mut nodes = start_managers(2);
    kill_together(&mut nodes);
    assert_eq!(
        start_and_wait_notified(&mut nodes[0]),
        "STATUS=Running as a manager"
    );
    assert!(status(&nodes[0])["members"].is_array());
}

#[test]
fn locked_manager_reports_readiness() {
    let mut node = Swarmd::start(&[]);
    crate::security::autolock::enable_autolock(std::slice::from_ref(&node));
    node.kill();
    assert!(start_and_wait_notified(&mut node).contains("swarmctl unlock"));
    assert_eq!(status(&node)["locked"], true);
}

#[test]
fn stored_descriptor_unlocks_the_next_process() {
    let mut node = Swarmd::prepare(&[]);
    let path = node.dir.path().join("notify.sock");
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    node.env
        .push(("NOTIFY_SOCKET".into(), path.display().to_string()));
    node.start_and_wait_ready();
    crate::security::autolock::enable_autolock(std::slice::from_ref(&node));
    let memory = loop {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let mut text = [0; 4096];
        let data = &mut [IoSliceMut::new(&mut text)];
        recvmsg(&socket, data, &mut ancillary, RecvFlags::empty()).unwrap();
        if let Some(RecvAncillaryMessage::ScmRights(mut fds)) = ancillary.drain().next() {
            break fds.next().unwrap();
        }
    };
    drop(socket);
    node.env.extend([
        ("LISTEN_FDS".into(), "1".into()),
        ("LISTEN_FDNAMES".into(), "unlock-key".into()),
        ("LISTEN_FDS_FIRST_FD".into(), memory.as_raw_fd().to_string()),
    ]);
    for _ in 0..2 {
        node.ctl(&["unlock-key", "--rotate"]);
        node.kill();
        node.start_and_wait_ready();
    }

    // A key that does not fit is no error.
    node.kill();
    rustix::io::pwrite(&memory, format!("{:512}", "SWMKEY-1-AAAA").as_bytes(), 0).unwrap();
    node.spawn();
    node.wait_line("node is locked");
}

#[test]
fn locked_manager_answers_for_an_engine_that_waits_for_it() {
    let mut node = Swarmd::start(&[]);
    crate::security::autolock::enable_autolock(std::slice::from_ref(&node));
    node.kill();
    let engine = node.dir.path().join("engine.sock");
    let _silent_engine = UnixListener::bind(&engine).unwrap();
    configure_wait_for_init(&mut node);
    node.flags
        .push(format!("--pair-engine={}", engine.display()));
    node.spawn();
    node.wait_line("node is locked");
    for (path, expected) in [
        ("_ping", "Swarm: locked"),
        ("info", "it may be waiting for"),
    ] {
        let mut client = UnixStream::connect(api_socket(&node)).unwrap();
        write!(client, "GET /{path} HTTP/1.0\r\n\r\n").unwrap();
        let response = std::io::read_to_string(client).unwrap();
        for part in [
            expected,
            "Api-Version: 1.",
            "Server: Docker/",
            "Ostype: linux",
        ] {
            assert_contains(&response, part);
        }
    }
}

#[test]
fn inherited_socket_serves_requests_sent_before_the_start() {
    let mut node = Swarmd::prepare(&[]);
    configure_wait_for_init(&mut node);
    let listener = UnixListener::bind(api_socket(&node)).unwrap();
    // Clear close-on-exec, so that `swarmd` inherits the socket.
    rustix::io::fcntl_setfd(&listener, rustix::io::FdFlags::empty()).unwrap();
    // systemd passes descriptor 3. The `listenfd` crate accepts another in `LISTEN_FDS_FIRST_FD`.
    node.env.extend([
        ("LISTEN_FDS".into(), "1".into()),
        (
            "LISTEN_FDS_FIRST_FD".into(),
            listener.as_raw_fd().to_string(),
        ),
    ]);
    // The second round checks that the socket survives a shutdown.
    for _ in 0..2 {
        let mut client = UnixStream::connect(api_socket(&node)).unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        client.write_all(b"GET /_ping HTTP/1.0\r\n\r\n").unwrap();
        node.spawn();
        let mut response = String::new();
        client.read_to_string(&mut response).unwrap();
        assert!(response.contains(" 200 OK"), "{response}");
        assert!(node.stop().0.success());
    }
}

#[test]
fn terminated_proxy_lets_an_exec_finish() {
    let dir = tempfile::tempdir().unwrap();
    let [public, engine] =
        ["public", "engine"].map(|name| UnixListener::bind(dir.path().join(name)).unwrap());
    rustix::io::fcntl_setfd(&public, rustix::io::FdFlags::empty()).unwrap();
    let mut proxy = std::process::Command::new(crate::harness::swarmd::program())
        .args([
            "proxy",
            "--listen=public",
            "--engine=engine",
            "--manager=none",
        ])
        .current_dir(dir.path())
        .env("LISTEN_FDS", "1")
        .env("LISTEN_FDS_FIRST_FD", public.as_raw_fd().to_string())
        .spawn()
        .unwrap();
    let [mut idle, mut client] =
        [(); 2].map(|()| UnixStream::connect(dir.path().join("public")).unwrap());
    let upgrade = "Connection: Upgrade\r\nUpgrade: tcp\r\n\r\n";
    write!(client, "POST /exec/1/start HTTP/1.1\r\n{upgrade}").unwrap();
    let (mut exec, _) = engine.accept().unwrap();
    assert!(exec.read(&mut [0; 4096]).unwrap() > 0);
    write!(exec, "HTTP/1.1 101 UPGRADED\r\n{upgrade}first").unwrap();
    client.read_exact(&mut [0; 12]).unwrap();

    let pid = rustix::process::Pid::from_child(&proxy);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert_eq!(idle.read(&mut [0]).unwrap(), 0);
    write!(exec, " last").unwrap();
    drop(exec);
    assert_contains(&std::io::read_to_string(client).unwrap(), "first last");
    assert!(proxy.wait().unwrap().success());
}

#[test]
fn check_config_changes_nothing() {
    let mut node = Swarmd::prepare(&["--check-config"]);
    assert!(node.command().status().unwrap().success());
    assert!(!node.state_dir().exists());
    node.flags.push("--advertise-addr=nowhere0".into());
    assert_eq!(node.command().output().unwrap().status.code(), Some(2));
}

#[test]
fn failed_first_start_leaves_no_cluster_behind() {
    let manager = Swarmd::start(&[]);
    let mut node = Swarmd::prepare(&[]);
    let taken = std::net::TcpListener::bind(node.remote()).unwrap();
    let error = crate::harness::failure_stderr(&node.command().output().unwrap());
    for part in ["address already in use", "`swarmctl migrate`"] {
        assert!(error.contains(part), "{error}");
    }
    assert!(!node.state_dir().join("certificates").exists());

    drop(taken);
    crate::recovery::mistakes::set_join_flags(&mut node, &manager, "manager");
    node.start_and_wait_ready();
    let cluster_id = |node: &Swarmd| node.ctl_json(&["cluster", "status"])["clusterId"].clone();
    assert_eq!(cluster_id(&node), cluster_id(&manager));
}

#[test]
fn check_config_and_a_start_agree_on_the_join_token() {
    let manager = Swarmd::start(&[]);
    let (addr, token) = (manager.remote(), manager.token("worker"));
    let check = |token: &str| {
        let flags = [
            "--check-config",
            "--join-addr",
            &addr,
            "--join-token",
            token,
        ];
        Swarmd::prepare(&flags)
            .command()
            .output()
            .unwrap()
            .status
            .code()
    };
    assert_eq!(check(&token[..token.len() - 1]), Some(2));

    let pasted = format!(" {token}\r");
    assert_eq!(check(&pasted), Some(0));
    let _worker = Swarmd::start(&["--join-addr", &addr, "--join-token", &pasted]);
    assert_eq!(
        manager.ctl_json(&["node", "ls"]).as_array().unwrap().len(),
        2
    );
}

#[test]
fn check_config_refuses_a_missing_backup_passphrase() {
    let node = Swarmd::prepare(&[
        "--check-config",
        "--backup-dir=/backups",
        "--backup-passphrase-file=/missing",
    ]);
    assert_eq!(node.command().output().unwrap().status.code(), Some(2));
}

#[test]
fn failures_that_must_not_be_retried_exit_with_2() {
    for (setting, error) in [
        ("colour = true", "swarmd.toml:1: unknown key"),
        ("heartbeat-tick = 0", "must be at least 1"),
        ("force-new-cluster = true", "can only be given as a flag"),
    ] {
        let mut node = Swarmd::prepare(&[]);
        let path = node.dir.path().join("swarmd.toml");
        std::fs::write(&path, setting).unwrap();
        node.flags.push(format!("--config={}", path.display()));
        node.spawn();
        node.wait_line(error);
        assert_eq!(node.wait_exit().code(), Some(2));
    }
}

#[test]
fn package_lets_only_root_read_the_settings() {
    if !crate::harness::program_available("dpkg-deb") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let script = r#"
        mkdir -p prefix/share/swarmd prefix/share/zsh/site-functions
        cp "$0/swarmd.toml" prefix/share/swarmd
        "$0/build-deb" prefix 1.0 x86_64 .
        dpkg-deb --contents *.deb | grep etc/swarmd/swarmd.toml"#;
    let mut command = std::process::Command::new("sh");
    command.args(["-ec", script, &crate::harness::repository_path("packaging")]);
    let output = command.current_dir(&dir).output().unwrap();
    let entry = crate::harness::stdout(output).unwrap();
    assert_contains(&entry, "-rw------- root/root");
}
