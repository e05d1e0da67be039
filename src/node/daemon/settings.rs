//! Node settings that were given through the Docker API, kept in `node.json` until the node leaves.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use crate::api::pair::ENGINE_PORT;
use crate::node::NodeConfig;
use crate::node::addresses::{self, DEFAULT_REMOTE_PORT};
use crate::storage::dir::files;
use crate::storage::dir::remedy::Remedy;
use crate::storage::dir::state_dir::{FILE_MODE, StateDir, write_atomic};

/// The contents of `node.json`.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    pub listen_addr: Option<SocketAddr>,
    pub advertise_addr: Option<String>,
    /// The port of the manager that this node joined through, or the one that the workers of a
    /// restored backup know. Used unless a port is given.
    #[serde(rename = "restored_port")]
    pub cluster_port: Option<u16>,
    /// This host's address on the route to the manager that it joined through, or the one that the
    /// workers of a restored backup know.
    pub source_addr: Option<IpAddr>,
    pub data_path_addr: Option<String>,
    /// The manager to dial until the agent has saved a list of managers.
    pub join_addr: Option<String>,
    /// The node ID of the Docker Engine that is paired with this node; see `pairing`.
    pub engine_id: Option<String>,
    /// The ID of that Engine's installation, which outlives its swarm state.
    pub engine_daemon_id: String,
    /// The data root of that Engine, for `swarm-db renew-certs`.
    pub engine_data_root: Option<PathBuf>,
    /// Set from just before the Engine joins until the pair is recorded. The Engine joins with
    /// availability `pause`; after a crash, this tells that apart from a pause by an operator.
    pub engine_joining: bool,
    /// This node's availability (the protobuf enum value) before pairing or a migration drained it.
    /// The Engine inherits it.
    pub initial_availability: Option<i32>,
}

impl Settings {
    pub(crate) fn load(dir: &StateDir) -> anyhow::Result<Settings> {
        let path = dir.node_json();
        let context = || format!("cannot read {}", path.display());
        match files::if_exists(std::fs::read(&path)).with_context(context)? {
            Some(content) => serde_json::from_slice(&content).with_context(context),
            None => Ok(Settings::default()),
        }
    }

    /// Replaces the file atomically, unless it already holds these settings.
    pub(crate) fn save(&self, dir: &StateDir) -> anyhow::Result<()> {
        if Settings::load(dir).is_ok_and(|saved| saved == *self) {
            return Ok(());
        }
        let content = serde_json::to_vec_pretty(self)?;
        Ok(write_atomic(&dir.node_json(), &content, FILE_MODE)?)
    }

    /// Returns the address to listen on.
    pub(crate) fn listen_addr(&self, config: &NodeConfig) -> SocketAddr {
        let mut listen = config.listen_remote;
        let advertise = self
            .advertise_addr
            .as_ref()
            .or(config.advertise_remote.as_ref());
        if listen.port() == DEFAULT_REMOTE_PORT
            && !advertise.is_some_and(|a| addresses::has_port(a))
        {
            listen.set_port(self.cluster_port.unwrap_or(DEFAULT_REMOTE_PORT));
        }
        self.listen_addr.unwrap_or(listen)
    }

    /// Returns the address to advertise: the one that was given or, unless the listener is bound
    /// to one, the source address of the join for as long as this host has it.
    pub(crate) fn advertise_addr(&self, config: &NodeConfig) -> Option<String> {
        let listen = self.listen_addr(config);
        let is_usable = |ip: &IpAddr| listen.ip().is_unspecified() && addresses::is_local(*ip);
        let given = self
            .advertise_addr
            .clone()
            .or(config.advertise_remote.clone());
        given.or_else(|| Some(self.source_addr.filter(is_usable)?.to_string()))
    }

    /// Overrides the listen and advertise addresses. The saved join address is only a fallback.
    pub(crate) fn apply(&self, config: &mut NodeConfig, dir: &StateDir) {
        config.listen_remote = self.listen_addr(config);
        config.advertise_remote = self.advertise_addr(config);
        if config.join_addr.is_none() && !dir.state_json().exists() {
            config.join_addr.clone_from(&self.join_addr);
        }
    }
}

/// Returns the data root of the Engine beside the stopped manager in `dir`, or else Docker's
/// default. Releases before 0.4 did not record it.
pub fn engine_data_root(dir: &Path) -> PathBuf {
    let dir = StateDir::open_existing(dir).ok();
    let recorded = dir.and_then(|dir| Settings::load(&dir).ok()?.engine_data_root);
    recorded.unwrap_or_else(|| "/var/lib/docker".into())
}

/// Makes the backup that was restored to `dir` serve at an address that its workers know, even if
/// the backed-up manager had it from a flag or this is another manager's host.
///
/// `managers` are the advertised addresses, beginning with that of the backed-up manager. Returns
/// one that this host has. Without one, only the port is adopted.
pub fn adopt_address(dir: &Path, managers: &[SocketAddr]) -> anyhow::Result<Option<SocketAddr>> {
    let dir = StateDir::open(dir)?;
    let mut settings = Settings::load(&dir)?;
    let local = managers
        .iter()
        .filter(|addr| addresses::is_local(addr.ip()));
    // During a migration a host has two managers. Workers forget the Engine's port when it ends.
    let local =
        local.min_by_key(|addr| (Some(*addr) != managers.first(), addr.port() == ENGINE_PORT));
    if local.is_some() && local != managers.first() {
        (settings.listen_addr, settings.advertise_addr) = (None, None);
        settings.data_path_addr = None;
    }
    settings.source_addr = local.map(SocketAddr::ip).filter(|ip| !ip.is_loopback());
    settings.cluster_port = local.or(managers.first()).map(SocketAddr::port);
    settings.save(&dir)?;
    Ok(local.copied())
}

/// Returns the way to start the backup that was restored to `dir`.
pub fn start_remedy(dir: &Path) -> anyhow::Result<Remedy<'static>> {
    Ok(match Settings::load(&StateDir::open(dir)?)?.engine_id {
        Some(_) => Remedy::StartRestoredPair,
        None => Remedy::StartRestored,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_manager_adopts_the_address_that_this_host_has() {
        let [own, local] = ["198.51.100.1:2400", "127.0.0.1:2378"].map(|a| a.parse().unwrap());
        let restore = |managers: &[SocketAddr]| {
            let dir = tempfile::tempdir().unwrap();
            let saved = r#"{"advertise_addr": "198.51.100.1"}"#;
            std::fs::write(dir.path().join("node.json"), saved).unwrap();
            let adopted = adopt_address(dir.path(), managers).unwrap();
            let settings = Settings::load(&StateDir::open(dir.path()).unwrap()).unwrap();
            (adopted, settings.advertise_addr, settings.cluster_port)
        };
        assert_eq!(restore(&[own, local]), (Some(local), None, Some(2378)));
        let engine = "127.0.0.1:2377".parse().unwrap();
        assert_eq!(restore(&[own, engine, local]).2, Some(2378));
        assert_eq!(restore(&[own, engine]).2, Some(2377));
        // The address may be that of a NAT gateway.
        assert_eq!(
            restore(&[own]),
            (None, Some("198.51.100.1".into()), Some(2400))
        );
    }
}
