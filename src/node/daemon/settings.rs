//! Node settings that were given through the Docker API, kept in `node.json` until the node leaves.

use std::net::SocketAddr;

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use crate::node::NodeConfig;
use crate::storage::dir::files;
use crate::storage::dir::state_dir::{FILE_MODE, StateDir, write_atomic};

/// The contents of `node.json`.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    pub listen_addr: Option<SocketAddr>,
    pub advertise_addr: Option<String>,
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
    pub fn load(dir: &StateDir) -> anyhow::Result<Settings> {
        let path = dir.node_json();
        let context = || format!("cannot read {}", path.display());
        match files::if_exists(std::fs::read(&path)).with_context(context)? {
            Some(content) => serde_json::from_slice(&content).with_context(context),
            None => Ok(Settings::default()),
        }
    }

    /// Replaces the file atomically, unless it already holds these settings.
    pub fn save(&self, dir: &StateDir) -> anyhow::Result<()> {
        if Settings::load(dir).is_ok_and(|saved| saved == *self) {
            return Ok(());
        }
        let content = serde_json::to_vec_pretty(self)?;
        Ok(write_atomic(&dir.node_json(), &content, FILE_MODE)?)
    }

    /// Overrides the listen and advertise addresses. The saved join address is only a fallback.
    pub fn apply(&self, config: &mut NodeConfig, dir: &StateDir) {
        config.listen_remote = self.listen_addr.unwrap_or(config.listen_remote);
        if self.advertise_addr.is_some() {
            config.advertise_remote.clone_from(&self.advertise_addr);
        }
        // With `--rejoin`, the join address selects the epoch to join, which is up to the operator.
        if config.join_addr.is_none() && !config.rejoin && !dir.state_json().exists() {
            config.join_addr.clone_from(&self.join_addr);
        }
    }
}
