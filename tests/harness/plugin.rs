//! Managed plugins whose server runs in the test's process.

use std::path::{Path, PathBuf};

use super::machine::Machine;

/// The directory in which every Engine puts its plugins' sockets, whatever its `--exec-root`.
pub const SOCKETS_DIR: &str = "/run/docker/plugins";

/// A plugin whose container only links the plugin's socket to that of a server.
pub struct Plugin {
    id: String,
    engine_data_dir: PathBuf,
}

impl Plugin {
    /// Runs `docker plugin create`. The server must listen at `socket` before the plugin is enabled.
    pub fn create(machine: &Machine, name: &str, types: &[&str], socket: &Path) -> Plugin {
        let script = format!(
            "ln -sf {} {SOCKETS_DIR}/plugin.sock; trap exit TERM; sleep 1d & wait",
            socket.display()
        );
        let config = serde_json::json!({
            "entrypoint": ["/bin/sh", "-c", script],
            "interface": { "socket": "plugin.sock", "types": types },
            "network": { "type": "host" },
            "propagatedMount": "/data/published",
        });
        let dir = super::cleanup::directory();
        std::fs::write(dir.path().join("config.json"), config.to_string()).expect("write config");
        let root = dir.path().join("rootfs");
        super::image::write_root(&root);
        // An Engine refuses a plugin whose files have the digest of another's.
        std::fs::write(root.join("name"), name).expect("write name");
        let id = machine.sh(&format!(
            "docker plugin create {name} {} >/dev/null
             docker plugin inspect -f {{{{.Id}}}} {name}",
            dir.path().display()
        ));
        Plugin {
            id,
            engine_data_dir: machine.sh("docker info -f {{.DockerRootDir}}").into(),
        }
    }

    /// Returns the host's directory that the plugin sees as `/data/published`.
    pub fn published_dir(&self) -> PathBuf {
        let dir = self.engine_data_dir.join("plugins").join(&self.id);
        dir.join("propagated-mount")
    }
}
