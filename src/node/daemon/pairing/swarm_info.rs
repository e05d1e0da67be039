//! The state of this host's Engine, and the facts and errors that follow from it.

use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::anyhow;
use serde::Deserialize;
use serde_json::Value;

use super::decision::{self, DataRootFacts, EngineFacts, EngineState, Fact, Refusal};
use super::error::{PairError, RESTART_ENGINE};
use crate::api::admin::{MissingDataRoot, StaleAddress};
use crate::docker_api::proxy::data_root::{DataRoot, SWARM_STATE_FILE};
use crate::node::daemon::mounts::text;
use crate::node::daemon::pair_record::{PairRecord, Paired};
use crate::node::daemon::settings::Settings;
use crate::node::{NodeConfig, addresses};
use crate::storage::dir::remedy::shell_word;

/// The `Swarm` object of the Engine's `/info`.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SwarmInfo {
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The IP address that the Engine advertises, which is fixed when it joins.
    #[serde(default)]
    pub node_addr: String,
    pub local_node_state: String,
    #[serde(default)]
    pub error: String,
    /// From the enclosing object.
    #[serde(skip)]
    pub data_root: DataRoot,
    /// From the enclosing object.
    #[serde(skip)]
    pub daemon_id: String,
    pub control_available: bool,
    pub remote_managers: Option<Vec<Value>>,
}

impl SwarmInfo {
    pub(super) fn is_inactive(&self) -> bool {
        self.local_node_state == "inactive"
    }

    /// Returns the address that the Engine advertises, if it is not the manager's.
    fn other_address(&self, manager_ip: IpAddr) -> Option<IpAddr> {
        self.node_addr.parse().ok().filter(|ip| *ip != manager_ip)
    }

    /// Returns the address that the manager or else the Engine advertises, if other nodes cannot
    /// reach this host there.
    pub(super) fn stale_address(
        &self,
        settings: &Settings,
        manager_ip: IpAddr,
    ) -> Option<StaleAddress> {
        if settings.own_addrs.contains(&manager_ip) && !addresses::is_local(manager_ip) {
            return Some(StaleAddress {
                ip: manager_ip.to_string(),
                engine_command: None,
            });
        }

        // A single server is often created with 127.0.0.1, and gets a real address before it grows.
        let ip = self.other_address(manager_ip)?;
        let is_left_on_loopback = ip.is_loopback() && !manager_ip.is_loopback();
        if addresses::is_local(ip) && !is_left_on_loopback {
            return None;
        }

        // No request changes the address of an Engine that has joined.
        let file = self.data_root.path().join(SWARM_STATE_FILE);
        let file = shell_word(&file.to_string_lossy());
        let script = replace_address_script(ip, manager_ip);
        Some(StaleAddress {
            ip: ip.to_string(),
            engine_command: Some(format!("sed -i '{script}' {file} && {RESTART_ENGINE}")),
        })
    }

    pub(super) fn swarm_dir(&self) -> PathBuf {
        self.data_root.path().join("swarm")
    }

    /// Returns the facts that `/info` gives. `manager_ip` is the address that `swarmd` advertises.
    pub(super) fn facts(&self, config: &NodeConfig, manager_ip: IpAddr) -> EngineFacts {
        let state = match self.local_node_state.as_str() {
            "inactive" => EngineState::Inactive,
            "locked" => EngineState::Locked,
            _ if self.control_available => EngineState::Manager,
            _ => EngineState::Worker {
                node_id: self.node_id.clone(),
            },
        };

        // A migrated Engine may rightly use another interface than its manager.
        let has_foreign_address = self
            .other_address(manager_ip)
            .is_some_and(|ip| !addresses::is_local(ip) || !addresses::is_local(manager_ip));

        EngineFacts {
            state,
            daemon_id: self.daemon_id.clone(),
            has_foreign_address,
            may_be_manager: config.allow_engine_managers,
            has_task_containers: Fact::Unasked,
            data_root: Fact::Unasked,
        }
    }

    pub(super) async fn read_data_root(&self, record: &PairRecord) -> DataRootFacts {
        let has_swarm_state = self.data_root.has_swarm_state().await;
        let node_id = record.node_id().unwrap_or_default();
        let has_mark = self.data_root.has_mark(node_id).await;
        DataRootFacts {
            has_swarm_state: has_swarm_state.map_err(|error| error.to_string()),
            has_mark: has_mark.map_err(|error| error.to_string()),
        }
    }

    /// Returns whether this is the Engine `paired`, on the same data root, whichever node it is now.
    pub(super) async fn has_data_of(&self, paired: &Paired) -> anyhow::Result<bool> {
        let has_mark = self.data_root.has_mark(&paired.node_id).await;
        let has_mark = has_mark.map_err(|error| error.to_string());
        match decision::check_identity(paired, &self.daemon_id, &has_mark) {
            Ok(()) => Ok(true),
            Err(Refusal::DataRootUnreadable(cause)) => Err(self.unreadable_error(&cause)),
            Err(_) => Ok(false),
        }
    }

    /// Fails if this inactive Engine was paired before, and no longer runs on the same data.
    /// `commands` are as for [`SwarmInfo::explain`].
    pub(super) async fn check_may_rejoin(
        &self,
        settings: &Settings,
        commands: Vec<String>,
    ) -> anyhow::Result<()> {
        let record = &settings.pair;
        let Some(paired) = &record.paired else {
            return Ok(());
        };

        let data_root = self.read_data_root(record).await;
        decision::check_data_root(paired, &self.daemon_id, &data_root)
            .map_err(|refusal| self.explain(refusal, record, commands))
    }

    /// Returns the error for a refusal. `commands` are the shell commands with which the operator
    /// can make the Engine a new node.
    pub(super) fn explain(
        &self,
        refusal: Refusal,
        record: &PairRecord,
        commands: Vec<String>,
    ) -> anyhow::Error {
        let current = self.data_root.path();
        match refusal {
            Refusal::DataRootLate => PairError::DataRootLate(current.to_owned()).into(),
            Refusal::DataRootMissing => {
                // The two paths differ if Docker has lost its setting `data-root`.
                let recorded = record.data_root.as_deref().unwrap_or(current);
                let missing = MissingDataRoot {
                    path: recorded.display().to_string(),
                    current_path: current.display().to_string(),
                    commands,
                };
                PairError::DataRootMissing(missing).into()
            }
            Refusal::DaemonChanged => {
                let error = PairError::DaemonChanged {
                    data_root: current.to_owned(),
                    command: commands.join(" && "),
                };
                error.into()
            }
            Refusal::DataRootUnreadable(cause) => self.unreadable_error(&cause),
            Refusal::CaKeyLocked => PairError::CaKeyLocked.into(),
            Refusal::RequestFailed(error) => anyhow::Error::msg(error),
        }
    }

    fn unreadable_error(&self, cause: &str) -> anyhow::Error {
        anyhow!("cannot read {}: {cause}", self.data_root.path().display())
    }

    pub(super) fn manager_addrs(&self) -> Vec<String> {
        let managers = self.remote_managers.iter().flatten();
        managers.map(|peer| text(&peer["Addr"]).into()).collect()
    }
}

/// Returns a script for `sed` that replaces `old` in the JSON strings `"IP"` and `"IP:PORT"`.
fn replace_address_script(old: IpAddr, new: IpAddr) -> String {
    let [old_host, new_host] = [old, new].map(|ip| match ip {
        IpAddr::V4(_) => ip.to_string(),
        IpAddr::V6(_) => format!(r"\[{ip}]"),
    });
    format!(r#"s/"{old}"/"{new}"/g; s/"{old_host}:/"{new_host}:/g"#)
}
