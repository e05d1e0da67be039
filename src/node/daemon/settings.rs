//! Node settings that were given through the Docker API, kept in `node.json` until the node leaves.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use super::pair_record::PairRecord;
use crate::node::NodeConfig;
use crate::node::addresses::{self, DEFAULT_REMOTE_PORT};
use crate::storage::dir::remedy::Remedy;
use crate::storage::dir::state_dir::{StateDir, StateDirError};

/// Maximum length of [`Settings::own_addrs`].
const OWN_ADDRS_MAX: usize = 8;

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
    /// This host's address on the route to the manager that it joined through, or the one that a
    /// restore has chosen.
    pub source_addr: Option<IpAddr>,
    /// The addresses that this node has advertised while its host had them, newest first.
    pub own_addrs: Vec<IpAddr>,
    /// The advertised address, if the host has never had it, and so must be behind NAT.
    pub nat_addr: Option<IpAddr>,
    pub data_path_addr: Option<String>,
    /// The manager to dial until the agent has saved a list of managers.
    pub join_addr: Option<String>,
    /// The Docker Engine that is paired with this node.
    #[serde(flatten)]
    pub pair: PairRecord,
    /// This node's availability (the protobuf enum value) before pairing or a migration drained it.
    /// The Engine inherits it.
    pub initial_availability: Option<i32>,
}

impl Settings {
    /// Returns the saved settings. A running node has them in memory, because it would otherwise save
    /// the damage of the file with its next change, and pass that on to every backup.
    pub(crate) fn load(dir: &StateDir) -> anyhow::Result<Settings> {
        let path = dir.node_json();
        let context = || format!("cannot read {}", path.display());
        match dir.settings().read().with_context(context)? {
            Some(content) => serde_json::from_slice(&content).with_context(|| {
                format!(
                    "{} (copy it from a backup; it can be deleted if flags give the addresses)",
                    context()
                )
            }),
            None => Ok(Settings::default()),
        }
    }

    /// Saves these settings atomically, unless they are already saved. Other keys of the file, such
    /// as that of `services::backups`, stay as they are, so no field may be skipped when it is empty.
    pub(crate) fn save(&self, dir: &StateDir) -> anyhow::Result<()> {
        if Settings::load(dir).is_ok_and(|saved| saved == *self) {
            return Ok(());
        }
        Ok(dir
            .settings()
            .merge(self)
            .map_err(|error| StateDirError::io("write", &dir.node_json(), error))?)
    }

    /// Returns the address to listen on.
    pub(crate) fn listen_addr(&self, config: &NodeConfig) -> SocketAddr {
        let mut listen = config.listen_remote;
        let advertise = self
            .advertise_addr
            .as_ref()
            .or(config.advertise_remote.as_ref());
        if listen.port() == DEFAULT_REMOTE_PORT
            && !advertise.is_some_and(|addr| addresses::has_port(addr))
        {
            listen.set_port(self.cluster_port.unwrap_or(DEFAULT_REMOTE_PORT));
        }
        self.listen_addr.unwrap_or(listen)
    }

    /// Returns the configured advertise address. Without one, a wildcard listener advertises the
    /// source address of the join, for as long as this host has that address.
    pub(crate) fn advertise_addr(&self, config: &NodeConfig) -> Option<String> {
        let listen = self.listen_addr(config);
        let is_usable = |ip: &IpAddr| listen.ip().is_unspecified() && addresses::is_local(*ip);
        let given = self
            .advertise_addr
            .clone()
            .or(config.advertise_remote.clone());
        given.or_else(|| Some(self.source_addr.filter(is_usable)?.to_string()))
    }

    /// Notes whether this host has the address that it advertises. That tells a later restore
    /// whether the address is lost with the host, or belongs to a gateway.
    pub(crate) fn record_advertised(&mut self, ip: IpAddr) {
        self.nat_addr = None;
        if self.own_addrs.contains(&ip) || ip.is_loopback() {
            return;
        }

        if addresses::is_local(ip) {
            self.own_addrs.insert(0, ip);
            self.own_addrs.truncate(OWN_ADDRS_MAX);
        } else {
            self.nat_addr = Some(ip);
        }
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

/// Fails if the node in `dir` could not read its settings at a start.
pub fn check_settings(dir: &StateDir) -> anyhow::Result<()> {
    Settings::load(dir).map(drop)
}

/// Returns the data root of the Engine beside the stopped manager in `dir`, or else Docker's
/// default. Versions before 0.4 did not record it.
pub fn engine_data_root(dir: &Path) -> PathBuf {
    let dir = StateDir::open_existing(dir).ok();
    let recorded = dir.and_then(|dir| Settings::load(&dir).ok()?.pair.data_root);
    recorded.unwrap_or_else(|| "/var/lib/docker".into())
}

/// Returns the way to start the backup that was restored to `dir`.
pub fn start_remedy(dir: &Path) -> anyhow::Result<Remedy<'static>> {
    Ok(match Settings::load(&StateDir::open(dir)?)?.pair.paired {
        Some(_) => Remedy::StartRestoredPair,
        None => Remedy::StartRestored,
    })
}
