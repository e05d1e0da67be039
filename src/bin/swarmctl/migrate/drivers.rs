//! The plugins that a swarm's objects need on its managers.

use swarm_manager::api::naming::node_name;
use swarm_manager::api::types::{Node, Secret, Volume};
use swarm_manager::services::model::csi::full_name;
use swarm_manager::services::plugins::{PluginType, Plugins};

use super::steps::State;

/// An object whose driver the leader calls.
pub struct DriverUse {
    /// The object's kind and name.
    pub object: String,
    pub driver: String,
    pub kind: PluginType,
}

impl DriverUse {
    /// Lists the objects that need a managed plugin. A driver that has a socket of its own on this
    /// host is assumed to have one on every manager, because Engines do not report those.
    pub fn list(volumes: &[Volume], secrets: &[Secret]) -> Vec<DriverUse> {
        let volumes = volumes.iter().map(|volume| DriverUse {
            object: format!("volume {}", volume.spec().annotations().name),
            driver: volume.spec().driver().name.clone(),
            kind: PluginType::CsiController,
        });
        let secrets = secrets.iter().map(|secret| DriverUse {
            object: format!("secret {}", secret.spec().annotations().name),
            driver: secret.spec().driver().name.clone(),
            kind: PluginType::SecretProvider,
        });
        let plugins = Plugins::default();
        let uses = volumes.chain(secrets);
        uses.filter(|each| !each.driver.is_empty())
            .filter(|each| plugins.unmanaged_socket(&each.driver).is_none())
            .collect()
    }

    /// Describes this use and the Engine managers that lack its driver, if there are any.
    pub fn missing(&self, state: &State) -> Option<String> {
        let engines = state.engine_managers().filter(|node| !self.is_on(node));
        let hosts = engines.map(node_name).collect::<Vec<_>>().join(", ");
        (!hosts.is_empty()).then(|| format!("{} ({} on {hosts})", self.object, self.driver))
    }

    fn is_on(&self, node: &Node) -> bool {
        let reported_type = match self.kind {
            PluginType::CsiController => "csicontroller",
            PluginType::SecretProvider => "secretprovider",
        };
        let mut plugins = node.description().engine().plugins.iter();
        plugins.any(|plugin| {
            plugin.r#type == reported_type && full_name(&plugin.name) == full_name(&self.driver)
        })
    }
}
