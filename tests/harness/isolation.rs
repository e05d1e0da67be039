//! Isolation of a test from other tests, and from a Docker installation on this machine.
//!
//! An Engine uses some fixed paths whatever its flags say. For example, it adopts a containerd that
//! listens in `/run/containerd`, and probes every socket in `/run/docker/plugins`.
//!
//! Namespaces belong to a thread, and are inherited by the threads and processes that it starts
//! afterwards. Tests that share a process are therefore isolated too.

use std::cell::Cell;
use std::ffi::OsStr;
use std::process::Command;

/// Covers the directories that Docker uses with empty ones.
const PRIVATE_MOUNTS: &str = r#"
    # Under systemd, new mounts would otherwise propagate back to the machine.
    mount -n --make-rprivate /

    # Without a mount here, an Engine would create the directory and leave its key on the machine.
    mkdir -p /etc/docker
    for dir in /run /etc/docker /usr/lib/docker/plugins /usr/libexec/docker/plugins; do
        if [ -d $dir ]; then mount -n -t tmpfs -o mode=755 tmpfs $dir; fi
    done
    mkdir -p /run/docker/plugins

    # With systemd-resolved or NetworkManager, this file is a link into /run.
    resolver=$(realpath -m /etc/resolv.conf)
    case $resolver in /run/*) install -D -m 644 /dev/null "$resolver" ;; esac
"#;

/// The replacement for `~/.docker`, in the test's private `/run`.
const CLI_CONFIG_DIR: &str = "/run/test-docker-cli";

thread_local! {
    static IS_ISOLATED: Cell<bool> = const { Cell::new(false) };
}

/// Gives this thread a network that has only a loopback interface, and an empty `/run`,
/// `/etc/docker` and plugin directories.
pub(super) fn isolate_thread() {
    if is_isolated() {
        return;
    }
    for path in [std::env::temp_dir(), super::swarmd::program()] {
        assert!(
            !path.starts_with("/run"),
            "a private /run would hide {path:?}"
        );
    }

    // SAFETY: These flags change neither the address space nor the descriptor table.
    let result = unsafe { libc::unshare(libc::CLONE_NEWNET | libc::CLONE_NEWNS) };
    assert_eq!(result, 0, "unshare: {}", std::io::Error::last_os_error());

    for script in [PRIVATE_MOUNTS, "ip link set lo up"] {
        let output = Command::new("sh").args(["-ec", script]).output();
        super::stdout(output.expect("sh starts")).expect("set up the namespaces");
    }
    IS_ISOLATED.set(true);
}

/// Returns true if this thread has called [`isolate_thread`].
pub fn is_isolated() -> bool {
    IS_ISOLATED.get()
}

/// Returns a command that knows neither the user's Engine nor their Docker contexts and logins.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"DOCKER_") {
            command.env_remove(name);
        }
    }
    command.env("DOCKER_CONFIG", CLI_CONFIG_DIR);
    command.env("DOCKER_HOST", "unix:///nonexistent");
    command
}
