//! The settings of this host's Engine that its API does not report.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde_json::Value;
use tokio::fs;
use tokio::net::UnixStream;

use crate::runtime::blocking;
use crate::storage::dir::files::if_exists;
use crate::storage::external::text;

/// The command line and configuration file of a running `dockerd`.
pub struct EngineConfig {
    /// The arguments, each followed by a zero byte.
    pub flags: String,
    /// The contents of `daemon.json`, or null.
    pub file: Value,
}

impl EngineConfig {
    /// Reads the settings of the process that serves `socket`. Returns `None` if that process is
    /// unknown, and fails if its `daemon.json` is invalid.
    pub async fn load(socket: &Path) -> anyhow::Result<Option<EngineConfig>> {
        let Some(flags) = EngineConfig::read_flags(socket).await else {
            return Ok(None);
        };
        let path = flag_values(&flags, "--config-file").last();
        let path = PathBuf::from(path.unwrap_or("/etc/docker/daemon.json"));
        let file = blocking(move || read_file(&path)).await?;
        Ok(Some(EngineConfig { flags, file }))
    }

    /// Like [`EngineConfig::load`], for a caller that can do without the settings. Logs a failure.
    pub(crate) async fn read(socket: &Path) -> Option<EngineConfig> {
        EngineConfig::load(socket).await.unwrap_or_else(|error| {
            tracing::warn!(
                error = format!("{error:#}"),
                "ignoring the Engine's settings"
            );
            None
        })
    }

    async fn read_flags(socket: &Path) -> Option<String> {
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

        fs::read_to_string(format!("/proc/{pid}/cmdline"))
            .await
            .ok()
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

/// Reads a `daemon.json`. As for `dockerd`, a file that is missing or blank has no settings.
fn read_file(path: &Path) -> anyhow::Result<Value> {
    let context = || format!("cannot read {}", path.display());
    match if_exists(text::read(path)).with_context(context)? {
        Some(text) if !text.trim().is_empty() => serde_json::from_str(&text).with_context(context),
        _ => Ok(Value::Null),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemon_json_is_read_as_saved_or_named_in_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("daemon.json");
        assert_eq!(read_file(&path).unwrap(), Value::Null);

        let read = |content: &[u8]| {
            std::fs::write(&path, content).unwrap();
            read_file(&path)
        };
        assert_eq!(read(b" \n").unwrap(), Value::Null);
        for content in text::testutil::as_saved("{\n\"hosts\": [\"tcp://:2376\"]\n}\n") {
            assert_eq!(read(&content).unwrap()["hosts"][0], "tcp://:2376");
        }

        let error = format!("{:#}", read(b"{\"hosts\": [],}").unwrap_err());
        assert!(error.contains("daemon.json: trailing comma"), "{error}");
    }
}
