//! Network defaults, and helpers that interpret network objects.

use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};
use prost::Message as _;
use prost_types::Any;

use super::admin::NetworkStatus;
use super::types::port_config::PublishMode;
use super::types::{
    Annotations, EndpointSpec, Meta, Network, NetworkAttachmentConfig, NetworkSpec, Node,
    PortConfig, Service, ServiceSpec,
};
use super::validate::Invalid;

/// Name of the ingress network of a new cluster.
pub(crate) const INGRESS_NAME: &str = "ingress";
/// The default network driver, and the only one whose addresses the manager allocates.
pub const OVERLAY_DRIVER: &str = "overlay";
/// Drivers whose addresses each node allocates itself.
pub(crate) const NODE_LOCAL_DRIVERS: [&str; 4] = ["bridge", "host", "ipvlan", "macvlan"];
/// The only supported IPAM driver.
pub(crate) const IPAM_DRIVER: &str = "default";
/// Label of the `bridge` and `host` networks that every cluster has.
pub(crate) const PREDEFINED_LABEL: &str = "com.docker.swarm.predefined";
/// Overlay driver option: comma-separated VXLAN IDs, one per subnet.
pub(crate) const VXLAN_IDS_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";
/// Address pool of a cluster that configures none.
pub(crate) const DEFAULT_ADDRESS_POOL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8);
/// Default prefix length of automatically chosen subnets.
pub(crate) const DEFAULT_SUBNET_SIZE: u32 = 24;
/// Default UDP port for VXLAN traffic.
pub(crate) const DEFAULT_VXLAN_PORT: u32 = 4789;
/// Type URL of [`NetworkStatusRequest`](super::admin::NetworkStatusRequest).
pub(crate) const STATUS_REQUEST_TYPE: &str =
    "type.googleapis.com/swarmmanager.v1.NetworkStatusRequest";
/// Type URL of [`NetworkStatus`].
pub(crate) const STATUS_TYPE: &str = "type.googleapis.com/swarmmanager.v1.NetworkStatus";

/// Label that marked the ingress network before `NetworkSpec.ingress` existed.
const LEGACY_INGRESS_LABEL: &str = "com.docker.swarm.internal";
/// The longest prefix that has addresses for a gateway, a node, a VIP and a task.
const PREFIX_LEN_MAX: u32 = 29;

/// Network settings that are fixed when a cluster is created.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkConfig {
    /// Pools to take subnets from; empty selects [`DEFAULT_ADDRESS_POOL`].
    pub default_address_pool: Vec<Ipv4Net>,
    /// Prefix length of those subnets; 0 selects [`DEFAULT_SUBNET_SIZE`].
    pub subnet_size: u32,
    /// UDP port for VXLAN traffic; 0 selects [`DEFAULT_VXLAN_PORT`].
    pub data_path_port: u32,
    /// Subnet of the ingress network; `None` takes one from the pools.
    pub ingress_subnet: Option<Ipv4Net>,
}

impl NetworkConfig {
    /// Returns the pools, with the default applied.
    pub(crate) fn pools(&self) -> &[Ipv4Net] {
        if self.default_address_pool.is_empty() {
            &[DEFAULT_ADDRESS_POOL]
        } else {
            &self.default_address_pool
        }
    }

    /// Returns the prefix length of automatically chosen subnets, with the default applied.
    pub(crate) fn prefix_len(&self) -> u32 {
        match self.subnet_size {
            0 => DEFAULT_SUBNET_SIZE,
            size => size,
        }
    }

    /// Checks that the pools and the ingress subnet are usable and that the port is in Docker's
    /// range.
    pub fn validate(&self) -> Result<(), Invalid> {
        for block in self.pools().iter().chain(&self.ingress_subnet) {
            check_assignable((*block).into())?;
        }

        let size = self.prefix_len();
        for pool in self.pools() {
            if !(u32::from(pool.prefix_len())..=PREFIX_LEN_MAX).contains(&size) {
                return Err(Invalid(format!(
                    "invalid subnet size /{size}: must fit into address pool {pool} and be \
                     /{PREFIX_LEN_MAX} or larger"
                )));
            }
        }

        if let Some(subnet) = self.ingress_subnet
            && u32::from(subnet.prefix_len()) > PREFIX_LEN_MAX
        {
            return Err(Invalid(format!(
                "invalid ingress subnet {subnet}: must be /{PREFIX_LEN_MAX} or larger"
            )));
        }

        match self.data_path_port {
            0 | 1024..=49151 => Ok(()),
            port => Err(Invalid(format!(
                "invalid data path port {port}: must be between 1024 and 49151"
            ))),
        }
    }
}

/// Rejects a block of loopback or multicast addresses, which containers cannot use.
pub(crate) fn check_assignable(block: IpNet) -> Result<(), Invalid> {
    if block.network().is_loopback() || block.network().is_multicast() {
        return Err(Invalid(format!(
            "invalid subnet {block}: loopback and multicast addresses cannot be assigned"
        )));
    }
    Ok(())
}

fn label<'a>(network: &'a Network, key: &str) -> Option<&'a str> {
    let labels = &network.spec().annotations().labels;
    labels.get(key).map(String::as_str)
}

pub fn name(network: &Network) -> &str {
    &network.spec().annotations().name
}

/// Returns the name of the network's driver, which defaults to `overlay`.
pub fn driver(network: &Network) -> &str {
    match network.spec().driver_config.as_ref() {
        Some(driver) if !driver.name.is_empty() => &driver.name,
        _ => OVERLAY_DRIVER,
    }
}

/// Returns the network or IPAM plugin that a manager would have to call for this network, if any.
pub fn plugin_driver(network: &Network) -> Option<&str> {
    match driver(network) {
        OVERLAY_DRIVER => ipam_plugin(network),
        name if NODE_LOCAL_DRIVERS.contains(&name) => None,
        name => Some(name),
    }
}

/// Returns the network's IPAM driver, unless it is the built-in one.
pub(crate) fn ipam_plugin(network: &Network) -> Option<&str> {
    let name = network.spec().ipam().driver().name.as_str();
    (!name.is_empty() && !name.eq_ignore_ascii_case(IPAM_DRIVER)).then_some(name)
}

/// Returns whether the network carries the routing mesh.
pub(crate) fn is_ingress(network: &Network) -> bool {
    network.spec().ingress
        || (name(network) == INGRESS_NAME && label(network, LEGACY_INGRESS_LABEL).is_some())
}

/// Returns whether Engines take `name` for a network mode, and so refuse a network with it.
pub(crate) fn is_mode_name(name: &str) -> bool {
    matches!(name, "none" | "default" | "container")
}

/// Returns whether the network is the predefined `bridge` or `host` network.
pub(crate) fn is_predefined(network: &Network) -> bool {
    label(network, PREDEFINED_LABEL) == Some("true")
}

/// Returns whether the allocator has filled in the network's driver state and IPAM driver. Both are
/// required, because Engines crash on an attachment whose network lacks either.
pub fn is_allocated(network: &Network) -> bool {
    network.driver_state.is_some() && network.ipam().driver.is_some()
}

/// Reduces the networks in a node's attachments to their ID, name and drivers, and returns whether
/// that has changed any. Full copies could make the node too large to update. An Engine creates only
/// the ingress network from its node, and all others from their tasks.
pub(crate) fn trim_attachments(node: &mut Node) -> bool {
    // Only a trimmed network has version 0. Trimming it again would copy it, since it is shared.
    let trimmed_meta = Some(Meta {
        version: Some(Default::default()),
        ..Default::default()
    });

    let mut is_changed = false;
    let networks = node.attachments.iter_mut().flat_map(|a| &mut a.network);
    for network in networks.filter(|network| network.meta != trimmed_meta && !is_ingress(network)) {
        is_changed = true;
        let network = &mut **network;
        let annotations = Some(Annotations {
            name: name(network).to_owned(),
            ..Default::default()
        });
        network.meta = trimmed_meta;
        network.spec = Some(NetworkSpec {
            annotations,
            ..Default::default()
        });

        let ipam = network.ipam.get_or_insert_default();
        ipam.configs.clear();
        for driver in network.driver_state.iter_mut().chain(&mut ipam.driver) {
            driver.options.clear();
        }
    }
    is_changed
}

/// Returns the networks in a service's task spec, and those in the deprecated field.
pub(crate) fn attachments(spec: &ServiceSpec) -> impl Iterator<Item = &NetworkAttachmentConfig> {
    spec.task().networks.iter().chain(&spec.networks)
}

/// Returns whether the port is published through the routing mesh.
pub fn is_ingress_port(port: &PortConfig) -> bool {
    port.publish_mode == PublishMode::Ingress as i32
}

/// Returns the ports in a service's spec and then its allocated ports, except those that have no
/// published port number. A port may appear twice.
pub(crate) fn published_ports(service: &Service) -> impl Iterator<Item = &PortConfig> {
    let requested = service.spec().endpoint().ports.iter();
    requested
        .chain(&service.endpoint().ports)
        .filter(|port| port.published_port != 0)
}

/// Returns a port of `service` that conflicts with one of `ports`. Two host-mode ports do not
/// conflict, because the scheduler keeps their tasks on different nodes.
pub(crate) fn find_port_conflict<'a>(
    ports: &[PortConfig],
    service: &'a Service,
) -> Option<&'a PortConfig> {
    ports.iter().find_map(|port| {
        published_ports(service).find(|other| {
            (port.protocol, port.published_port) == (other.protocol, other.published_port)
                && (is_ingress_port(port) || is_ingress_port(other))
        })
    })
}

/// Returns whether the endpoint publishes a port through the routing mesh.
pub(crate) fn needs_ingress(endpoint: Option<&EndpointSpec>) -> bool {
    endpoint.is_some_and(|endpoint| endpoint.ports.iter().any(is_ingress_port))
}

/// Returns the value for the `appdata` field of `GetNetwork` and `ListNetworks` that makes them
/// report each network's [`status`].
pub fn status_request() -> Any {
    Any {
        type_url: STATUS_REQUEST_TYPE.to_owned(),
        value: Vec::new(),
    }
}

/// Returns the allocation status, if the network was read from the leader with [`status_request`].
pub fn status(network: &Network) -> Option<NetworkStatus> {
    let extra = network.extra.as_ref();
    let extra = extra.filter(|extra| extra.type_url == STATUS_TYPE)?;
    NetworkStatus::decode(extra.value.as_slice()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::{Annotations, NetworkSpec};

    #[test]
    fn ingress_is_identified_by_flag_or_legacy_label() {
        let network = |name: &str, label: &str, ingress| Network {
            spec: Some(NetworkSpec {
                annotations: Some(Annotations {
                    name: name.into(),
                    labels: [(label.to_owned(), String::new())].into(),
                    ..Default::default()
                }),
                ingress,
                ..Default::default()
            }),
            ..Default::default()
        };
        assert!(is_ingress(&network("any", "", true)));
        assert!(is_ingress(&network("ingress", LEGACY_INGRESS_LABEL, false)));
        assert!(!is_ingress(&network("other", LEGACY_INGRESS_LABEL, false)));
        assert!(!is_ingress(&network("ingress", "", false)));
        assert!(!is_ingress(&Network::default()));
    }

    #[test]
    fn validate_enforces_subnet_and_port_limits() {
        // An empty string or 0 selects the default.
        for (pool, subnet_size, data_path_port, ingress, valid) in [
            ("", 0, 0, "", true),
            ("10.1.0.0/16", 16, 1024, "10.2.0.0/29", true),
            ("10.1.0.0/16", 29, 49151, "", true),
            ("10.1.0.0/16", 15, 0, "", false),
            ("10.1.0.0/25", 0, 0, "", false),
            ("", 30, 0, "", false),
            ("", 0, 1023, "", false),
            ("", 0, 49152, "", false),
            ("", 0, 0, "10.2.0.0/30", false),
        ] {
            let config = NetworkConfig {
                default_address_pool: pool.parse().into_iter().collect(),
                subnet_size,
                data_path_port,
                ingress_subnet: ingress.parse().ok(),
            };
            assert_eq!(config.validate().is_ok(), valid, "{config:?}");
        }
    }
}
