//! Node settings that were given through the Docker API, kept in `node.json` until the node leaves.

use std::net::{IpAddr, SocketAddr};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use crate::node::{NodeConfig, addresses};
use crate::storage::dir::files;
use crate::storage::dir::state_dir::{FILE_MODE, StateDir, write_atomic};

/// The contents of `node.json`.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Settings {
    pub listen_addr: Option<SocketAddr>,
    pub advertise_addr: Option<String>,
    /// This host's address on the route to the manager that it joined through.
    pub source_addr: Option<IpAddr>,
    pub data_path_addr: Option<String>,
    /// The manager to dial until the agent has saved a list of managers.
    pub join_addr: Option<String>,
    /// The node ID of the Docker Engine that is paired with this node; see `pairing`.
    pub engine_id: Option<String>,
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

    /// Returns the address to advertise: the one that was given or, unless the listener is bound
    /// to one, the source address of the join for as long as this host has it.
    pub(crate) fn advertise_addr(&self, config: &NodeConfig) -> Option<String> {
        let listen = self.listen_addr.unwrap_or(config.listen_remote);
        let is_usable = |ip: &IpAddr| listen.ip().is_unspecified() && addresses::is_local(*ip);
        let given = self
            .advertise_addr
            .clone()
            .or(config.advertise_remote.clone());
        given.or_else(|| Some(self.source_addr.filter(is_usable)?.to_string()))
    }

    /// Overrides the listen and advertise addresses. The saved join address is only a fallback.
    pub(crate) fn apply(&self, config: &mut NodeConfig, dir: &StateDir) {
        config.listen_remote = self.listen_addr.unwrap_or(config.listen_remote);
        config.advertise_remote = self.advertise_addr(config);
        if config.join_addr.is_none() && !dir.state_json().exists() {
            config.join_addr.clone_from(&self.join_addr);
        }
    }
}
