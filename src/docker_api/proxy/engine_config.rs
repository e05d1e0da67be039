//! The settings of this host's Engine that its API does not report.

use std::path::Path;

use serde_json::Value;
use tokio::fs;
use tokio::net::UnixStream;

/// The command line and configuration file of a running `dockerd`.
pub struct EngineConfig {
    /// The arguments, each followed by a zero byte.
    pub flags: String,
    /// The contents of `daemon.json`, or null.
    pub file: Value,
}

impl EngineConfig {
    /// Reads the settings of the process that serves `socket`.
    pub async fn read(socket: &Path) -> Option<EngineConfig> {
        let socket = UnixStream::connect(socket).await.ok()?;
        let pid = match socket.peer_cred().ok()?.pid()? {
            // Probably systemd, which has passed the socket on.
            1 => fs::read_to_string("/run/docker.pid")
                .await
                .ok()?
                .trim()
                .parse()
                .ok()?,
            pid => pid,
        };

        let flags = fs::read_to_string(format!("/proc/{pid}/cmdline"))
            .await
            .ok()?;
        let path = flag_values(&flags, "--config-file").last();
        let file = fs::read(path.unwrap_or("/etc/docker/daemon.json")).await;
        let file = serde_json::from_slice(&file.unwrap_or_default()).unwrap_or_default();
        Some(EngineConfig { flags, file })
    }

    /// Returns the address or interface to advertise if `init` or `join` names none.
    pub(crate) fn default_advertise_addr(&self) -> Option<String> {
        self.setting("swarm-default-advertise-addr")
            .map(str::to_owned)
    }

    /// Returns the directory of the Engine's images, containers and volumes.
    pub(super) fn data_root(&self) -> &str {
        self.setting("data-root").unwrap_or("/var/lib/docker")
    }

    fn setting(&self, name: &str) -> Option<&str> {
        let flag = flag_values(&self.flags, &format!("--{name}")).last();
        let value = flag.or(self.file[name].as_str());
        value.filter(|value| !value.is_empty())
    }
}

/// Returns the values of a flag in a command line whose arguments end with NUL.
pub fn flag_values<'a>(flags: &'a str, name: &str) -> impl Iterator<Item = &'a str> {
    let words = flags.split(['\0', '=']);
    let pairs = words.clone().zip(words.skip(1));
    pairs.filter_map(move |(flag, next)| match flag.strip_prefix(name)? {
        "" => Some(next),
        attached => (name == "-H").then_some(attached),
    })
}
