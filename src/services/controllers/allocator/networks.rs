//! Allocation of subnets, gateways and VXLAN IDs to networks.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use ipnet::{IpNet, Ipv4Net};

use super::error::AllocError;
use super::ipam::{Subnet, bounds};
use crate::api::network::{
    self, IPAM_DRIVER, NODE_LOCAL_DRIVERS, NetworkConfig, OVERLAY_DRIVER, VXLAN_IDS_OPTION,
};
use crate::api::types::ipam_config::AddressFamily;
use crate::api::types::{Cluster, Driver, IpamConfig, IpamOptions, Network};

/// VXLAN IDs that are chosen automatically. Windows nodes do not support lower ones.
const AUTOMATIC_VXLAN_IDS: RangeInclusive<u32> = 4096..=(1 << 24) - 1;

/// Validates the subnet, range, gateway and reserved addresses of a new network.
pub(crate) fn validate_ipam_config(config: &IpamConfig) -> Result<(), AllocError> {
    let subnet = Subnet::parse(config)?.cidr();
    network::check_assignable(subnet)
        .map_err(|error| AllocError::InvalidSpec(error.to_string()))?;

    // `Subnet::parse` must accept a range wider than its subnet, as SwarmKit may have stored one.
    match config.range.parse::<IpNet>() {
        Ok(range) if !subnet.contains(&range) => Err(AllocError::InvalidSpec(format!(
            "ipam configuration: subnet {subnet} does not contain range {range}"
        ))),
        _ => Ok(()),
    }
}

/// A subnet that belongs to a network.
#[derive(Debug)]
struct Block {
    subnet: IpNet,
    /// The part of the subnet from which addresses are assigned (`--ip-range`).
    range: IpNet,
    /// The network's name.
    owner: String,
}

/// The subnets and VXLAN IDs of a set of networks.
#[derive(Debug, Default)]
struct Usage {
    blocks: Vec<Block>,
    /// Network name by VXLAN ID.
    vxlan_ids: BTreeMap<u32, String>,
}

impl Usage {
    fn insert(&mut self, network: &Network) {
        let owner = network::name(network);
        for config in ipam_configs(network) {
            if let Ok(subnet) = config.subnet.parse::<IpNet>()
                && !subnet.addr().is_unspecified()
            {
                self.blocks.push(Block {
                    subnet: subnet.trunc(),
                    range: config.range.parse().unwrap_or(subnet),
                    owner: owner.to_owned(),
                });
            }
        }

        let ids = vxlan_ids(network).unwrap_or_default().into_iter();
        self.vxlan_ids.extend(ids.map(|id| (id, owner.to_owned())));
    }
}

/// The cluster-wide space of subnets and VXLAN IDs.
#[derive(Debug)]
pub(crate) struct AddressSpace {
    config: NetworkConfig,
    taken: Usage,
    /// The subnets and VXLAN IDs of recently removed or still unallocated networks. They may be
    /// requested, but automatic allocation avoids them.
    avoided: Usage,
    /// The subnets of the managers' hosts. An Engine rejects an overlay that overlaps a local
    /// network, and containers could not reach a LAN that it overlaps.
    pub(super) host_subnets: Vec<IpNet>,
    /// ID of the ingress network.
    ingress: Option<String>,
}

impl AddressSpace {
    /// Creates an allocator of subnets from the cluster's address pools, with nothing taken yet.
    pub(crate) fn new(cluster: Option<&Cluster>) -> AddressSpace {
        let pools = cluster
            .iter()
            .flat_map(|cluster| &cluster.default_address_pool);
        let mut pools: Vec<Ipv4Net> = pools.filter_map(|pool| pool.parse().ok()).collect();
        pools.sort();

        // SwarmKit ignores a subnet size that is stored without a pool.
        let subnet_size = match cluster {
            Some(cluster) if !pools.is_empty() => cluster.subnet_size,
            _ => 0,
        };

        AddressSpace {
            config: NetworkConfig {
                subnet_size,
                default_address_pool: pools,
                ..NetworkConfig::default()
            },
            taken: Usage::default(),
            avoided: Usage::default(),
            host_subnets: Vec::new(),
            ingress: None,
        }
    }

    /// Marks the subnets and VXLAN IDs that a network has, or requests in its spec, as taken.
    pub(crate) fn insert(&mut self, network: &Network) {
        self.taken.insert(network);
        if network::is_ingress(network) {
            self.ingress = Some(network.id.clone());
        }
    }

    /// Makes automatic allocation skip a network's VXLAN IDs and, if possible, its subnets.
    pub(super) fn exclude_from_allocation(&mut self, network: &Network) {
        self.avoided.insert(network);
    }

    /// Returns the network with its subnets and VXLAN IDs chosen, without marking them as taken.
    pub(crate) fn allocate(&self, network: &Network) -> Result<Network, AllocError> {
        if let Some(existing) = &self.ingress
            && network::is_ingress(network)
        {
            return Err(AllocError::DuplicateIngress(existing.clone()));
        }

        let mut driver = Driver {
            name: network::driver(network).to_owned(),
            ..Driver::default()
        };
        let mut ipam = IpamOptions {
            driver: Some(Driver::default()),
            configs: Vec::new(),
        };

        // Only overlay networks need subnets and VXLAN IDs. Nodes allocate their local networks.
        if driver.name == OVERLAY_DRIVER {
            ipam.driver = Some(ipam_driver(network)?);
            ipam.configs = self.allocate_subnets(network)?;
            let ids = self.allocate_vxlan_ids(network, &ipam.configs)?;
            driver.options = driver_options(network).cloned().unwrap_or_default();
            driver.options.insert(VXLAN_IDS_OPTION.to_owned(), ids);
        } else if !NODE_LOCAL_DRIVERS.contains(&driver.name.as_str()) {
            return Err(AllocError::InvalidSpec(format!(
                "network driver {} not found; supported drivers: {OVERLAY_DRIVER}, {}",
                driver.name,
                NODE_LOCAL_DRIVERS.join(", ")
            )));
        }

        Ok(Network {
            driver_state: Some(driver),
            ipam: Some(ipam),
            ..network.clone()
        })
    }

    fn allocate_subnets(&self, network: &Network) -> Result<Vec<IpamConfig>, AllocError> {
        let mut configs = ipam_configs(network).to_vec();

        // The overlay driver needs at least one IPv4 subnet.
        if configs.iter().all(|config| config.subnet.contains(':')) {
            configs.push(IpamConfig {
                family: AddressFamily::Ipv4 as i32,
                ..IpamConfig::default()
            });
        }

        // Explicit subnets go first, so that automatic ones do not take their place.
        let mut ordered: Vec<_> = configs.iter_mut().collect();
        ordered.sort_by_key(|config| self.automatic_prefix_len(config).is_some());
        let mut own_blocks = Vec::new();
        for config in ordered {
            if let Some(prefix_len) = self.automatic_prefix_len(config) {
                config.subnet = self.choose_subnet(prefix_len, &own_blocks)?.to_string();
            }

            let mut subnet = Subnet::parse(config)?;
            let block = Block {
                subnet: subnet.cidr(),
                range: subnet.range(),
                owner: network::name(network).to_owned(),
            };
            check_overlap(&block, self.taken.blocks.iter().chain(&own_blocks))?;

            config.subnet = block.subnet.to_string();
            if config.gateway.is_empty() {
                let gateway = subnet.next_free().ok_or_else(|| {
                    AllocError::InvalidSpec(format!("no address for a gateway in {}", block.range))
                })?;
                config.gateway = gateway.addr().to_string();
            }
            own_blocks.push(block);
        }
        Ok(configs)
    }

    /// Returns the prefix length to choose if the config's subnet is empty or `0.0.0.0/n`.
    fn automatic_prefix_len(&self, config: &IpamConfig) -> Option<u32> {
        if config.subnet.is_empty() {
            return Some(self.config.prefix_len());
        }
        let subnet: Ipv4Net = config.subnet.parse().ok()?;
        subnet
            .addr()
            .is_unspecified()
            .then(|| subnet.prefix_len().into())
    }

    /// Picks a free subnet from the cluster's pools. `own_blocks` are the other subnets of the
    /// network being allocated.
    fn choose_subnet(&self, prefix_len: u32, own_blocks: &[Block]) -> Result<Ipv4Net, AllocError> {
        let pools = self.config.pools();
        let choose = |avoided: &[Block], host_subnets: &[IpNet]| {
            let blocks = self.taken.blocks.iter().chain(own_blocks).chain(avoided);
            let mut used: Vec<IpNet> = blocks.map(|block| block.subnet).collect();
            used.extend(host_subnets);
            used.retain(|subnet| subnet.addr().is_ipv4());
            used.sort_unstable();
            pools
                .iter()
                .find_map(|pool| lowest_free(*pool, prefix_len, &used))
        };

        // Avoid the subnets of the managers' hosts. If that leaves nothing, ignore the widest ones
        // first: a route to 10.0.0.0/8 covers the whole default pool, but the LAN within it can
        // still be avoided.
        let mut host_subnets = self.host_subnets.clone();
        while let Some(widest) = host_subnets.iter().map(IpNet::prefix_len).min() {
            if let Some(subnet) = choose(&self.avoided.blocks, &host_subnets) {
                return Ok(subnet);
            }
            host_subnets.retain(|subnet| subnet.prefix_len() > widest);
        }

        // As a last resort, also use the subnets of recently removed or unallocated networks.
        choose(&self.avoided.blocks, &[])
            .or_else(|| choose(&[], &[]))
            .ok_or_else(|| AllocError::SubnetsExhausted {
                prefix_len,
                pools: comma_separated(pools),
            })
    }

    /// Returns the comma-separated VXLAN IDs for `configs`: the requested ones, then free ones.
    fn allocate_vxlan_ids(
        &self,
        network: &Network,
        configs: &[IpamConfig],
    ) -> Result<String, AllocError> {
        // Each subnet needs one ID, unless both its `family` and its address are IPv6.
        let count = configs
            .iter()
            .filter(|config| config.family() != AddressFamily::Ipv6 || !config.subnet.contains(':'))
            .count();

        // A requested ID must neither belong to another network nor be listed twice.
        let mut requested = vxlan_ids(network)?;
        requested.truncate(count);
        for (index, &id) in requested.iter().enumerate() {
            let repeated_by = requested[..index]
                .contains(&id)
                .then(|| network::name(network));
            let taken_by = self.taken.vxlan_ids.get(&id).map(String::as_str);
            if let Some(owner) = taken_by.or(repeated_by) {
                return Err(AllocError::VxlanIdInUse {
                    id,
                    owner: owner.to_owned(),
                });
            }
        }

        let free = AUTOMATIC_VXLAN_IDS.filter(|id| {
            !self.taken.vxlan_ids.contains_key(id)
                && !self.avoided.vxlan_ids.contains_key(id)
                && !requested.contains(id)
        });
        Ok(comma_separated(
            requested.iter().copied().chain(free).take(count),
        ))
    }
}

/// Rejects overlapping subnets, unless they are identical and their ranges are disjoint.
fn check_overlap<'a>(
    block: &Block,
    others: impl Iterator<Item = &'a Block>,
) -> Result<(), AllocError> {
    let overlap = |a: IpNet, b: IpNet| a.contains(&b) || b.contains(&a);
    for other in others {
        let is_split_by_range = block.subnet == other.subnet && !overlap(block.range, other.range);
        if overlap(block.subnet, other.subnet) && !is_split_by_range {
            return Err(AllocError::SubnetOverlap {
                subnet: block.subnet,
                other: other.subnet,
                owner: other.owner.clone(),
            });
        }
    }
    Ok(())
}

/// Returns the lowest subnet of `pool` with the given prefix length that overlaps none of `used`,
/// which must be sorted.
fn lowest_free(pool: Ipv4Net, prefix_len: u32, used: &[IpNet]) -> Option<Ipv4Net> {
    let size = 1_u128 << 32_u32.checked_sub(prefix_len)?;
    let mut start = u128::from(pool.network().to_bits());
    for used in used.iter().copied().map(bounds) {
        if *used.start() >= start + size {
            break;
        }
        start = start.max((used.end() + 1).next_multiple_of(size));
    }

    let start = u32::try_from(start).ok()?;
    let subnet = Ipv4Net::new(start.into(), prefix_len.try_into().ok()?).ok()?;
    pool.contains(&subnet).then_some(subnet)
}

/// Returns the allocated subnets, or else the requested ones. Node-local networks have none.
fn ipam_configs(network: &Network) -> &[IpamConfig] {
    let requested = || network.spec.as_ref()?.ipam.as_ref();
    match network.ipam.as_ref().or_else(requested) {
        Some(ipam) if !NODE_LOCAL_DRIVERS.contains(&network::driver(network)) => &ipam.configs,
        _ => &[],
    }
}

/// Returns the allocated driver options, or else the requested ones.
fn driver_options(network: &Network) -> Option<&BTreeMap<String, String>> {
    let requested = || network.spec.as_ref()?.driver_config.as_ref();
    Some(&network.driver_state.as_ref().or_else(requested)?.options)
}

fn vxlan_ids(network: &Network) -> Result<Vec<u32>, AllocError> {
    let list = driver_options(network).and_then(|options| options.get(VXLAN_IDS_OPTION));
    let parse = |text: &str| match text.parse::<u32>() {
        Ok(id) if id <= *AUTOMATIC_VXLAN_IDS.end() => Ok(id),
        _ => Err(AllocError::InvalidSpec(format!(
            "invalid vxlan id value {text:?} passed"
        ))),
    };
    list.iter()
        .flat_map(|list| list.split(','))
        .map(parse)
        .collect()
}

fn ipam_driver(network: &Network) -> Result<Driver, AllocError> {
    let options = network.spec().ipam().driver().options.clone();
    if let Some(name) = network::ipam_plugin(network) {
        return Err(AllocError::InvalidSpec(format!(
            "IPAM driver {name} not found; only {IPAM_DRIVER} is supported"
        )));
    }

    Ok(Driver {
        name: IPAM_DRIVER.to_owned(),
        options,
    })
}

fn comma_separated(items: impl IntoIterator<Item: ToString>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Generates subnets within the last 1,024 IPv4 addresses, to provoke overlaps and overflows.
    fn subnet() -> impl Strategy<Value = Ipv4Net> {
        (0..1024_u32, 23..30_u8).prop_map(|(offset, len)| {
            Ipv4Net::new((u32::MAX - offset).into(), len)
                .unwrap()
                .trunc()
        })
    }

    #[test]
    fn automatic_subnet_avoids_the_narrow_routes_if_it_cannot_avoid_all() {
        for (routes, expected) in [
            ("10.0.0.2/32 10.0.0.0/16", "10.1.0.0/24"),
            ("0.0.0.0/1 10.0.0.0/8 10.0.0.0/20", "10.0.16.0/24"),
            ("10.0.0.0/8", "10.0.0.0/24"),
        ] {
            let mut space = AddressSpace::new(None);
            space.host_subnets = routes.split(' ').map(|it| it.parse().unwrap()).collect();
            assert_eq!(space.choose_subnet(24, &[]).unwrap().to_string(), expected);
        }
    }

    proptest! {
        #[test]
        fn lowest_free_matches_exhaustive_search(
            pool in subnet(),
            prefix_len in 23..31_u8,
            mut used in prop::collection::vec(subnet().prop_map(IpNet::V4), 0..8),
        ) {
            used.sort();
            let expected = pool.subnets(prefix_len).into_iter().flatten().find(|candidate| {
                let candidate = IpNet::V4(*candidate);
                !used.iter().any(|used| used.contains(&candidate) || candidate.contains(used))
            });
            prop_assert_eq!(lowest_free(pool, prefix_len.into(), &used), expected);
        }
    }
}
