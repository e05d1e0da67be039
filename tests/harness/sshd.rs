//! A real OpenSSH server on a test machine, which the other machines' `ssh` can log in to as root.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use super::machine::Machine;
use super::process::Process;
use super::{TIMEOUT, engine, wait_for};

/// Gives root a home with a key, and adds the user of `sshd`. Only this machine sees that file.
const PREPARE: &str = r#"
mkdir -p /run/sshd "$HOME/.ssh"
cd "$HOME"
if [ ! -e passwd ]; then
    for key in host .ssh/id_ed25519; do ssh-keygen -q -N '' -t ed25519 -f $key; done
    cp .ssh/id_ed25519.pub .ssh/authorized_keys
    echo "* $(cat host.pub)" >.ssh/known_hosts
    sed "s|^root:.*|root:*:0:0::$HOME:/bin/sh|; /^sshd:/d" /etc/passwd >passwd
    echo sshd:x:65533:65534::/run/sshd:/bin/false >>passwd
fi
mount --bind passwd /etc/passwd"#;

/// Returns the directory into which `scripts/deps` has unpacked the server.
fn root() -> PathBuf {
    engine::cache_dir().join("sshd")
}

/// Returns true if the server and the client are there. Otherwise reports the test as skipped.
pub fn available() -> bool {
    let has_server = root().join("usr/sbin/sshd").exists();
    super::program_available("ssh")
        && super::require("sshd; run `scripts/deps integration`", has_server)
}

/// Starts a server on a machine with [private mounts](super::lan::Lan::with_private_mounts). All machines
/// of a test pass the same `home`.
pub fn start(machine: &Machine, home: &Path) -> Process {
    machine.sh(&format!("HOME={}\n{PREPARE}", home.display()));

    let (root, home) = (root(), home.display());
    let docker = engine::program("docker");
    let mut config = format!(
        "HostKey {home}/host\nStrictModes no\nPidFile none\n\
         SetEnv DOCKER_HOST=unix://{} PATH={}:/usr/bin:/bin\n",
        machine.socket().display(),
        docker.parent().unwrap().display()
    );
    // OpenSSH 9.8 and later run these from /usr/lib/openssh.
    for helper in ["session", "auth"] {
        let path = root.join(format!("usr/lib/openssh/sshd-{helper}"));
        if path.exists() {
            config += &format!("Sshd{helper}Path {}\n", path.display());
        }
    }
    let file = format!("{home}/{}.conf", machine.host.name);
    std::fs::write(&file, config).unwrap();

    let mut command = machine.host.command(root.join("usr/sbin/sshd"));
    let libraries = root.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
    command
        .args(["-D", "-f", &file])
        .env("LD_LIBRARY_PATH", libraries);
    let server = Process::spawn(command.stdin(Stdio::null()));
    wait_for("sshd accepts a login", TIMEOUT, || {
        machine.try_sh("ssh 127.0.0.1 true")
    });
    server
}
