//! Allocation of subnets, gateways and VXLAN IDs to networks.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::iter;
use std::ops::RangeInclusive;

use ipnet::{IpNet, Ipv4Net};

use super::error::AllocError;
use super::ipam::{Subnet, bounds};
use super::ranges::{Ranges, lowest_free_block};
use crate::api::network::{
    self, IPAM_DRIVER, NODE_LOCAL_DRIVERS, NetworkConfig, OVERLAY_DRIVER, VXLAN_IDS_OPTION,
};
use crate::api::types::ipam_config::AddressFamily;
use crate::api::types::{Cluster, Driver, IpamConfig, IpamOptions, Network};

/// VXLAN IDs that are chosen automatically. Windows nodes do not support lower ones.
const AUTOMATIC_VXLAN_IDS: RangeInclusive<u128> = 4096..=(1 << 24) - 1;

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

/// The subnets and VXLAN IDs of a set of networks. No operation visits all networks.
#[derive(Debug, Default)]
struct Usage {
    /// The subnets and VXLAN IDs of each network, by network ID.
    networks: HashMap<String, (Vec<IpNet>, Vec<u32>)>,
    /// The blocks in each subnet, with the IDs of their networks.
    blocks: BTreeMap<IpNet, Vec<(String, Block)>>,
    /// The names of the networks that have each VXLAN ID, by network ID.
    vxlan_owners: BTreeMap<u32, BTreeMap<String, String>>,
    /// The IPv4 addresses that `blocks` cover.
    addresses: Ranges,
    /// The keys of `vxlan_owners`.
    vxlan_ids: Ranges,
}

impl Usage {
    /// Adds a network, or replaces the one with its ID.
    fn insert(&mut self, network: &Network) {
        self.remove(&network.id);
        let owner = network::name(network);

        let mut subnets = Vec::new();
        for config in ipam_configs(network) {
            if let Ok(subnet) = config.subnet.parse::<IpNet>()
                && !subnet.addr().is_unspecified()
            {
                let block = Block {
                    subnet: subnet.trunc(),
                    range: config.range.parse().unwrap_or(subnet),
                    owner: owner.to_owned(),
                };
                subnets.push(block.subnet);
                let blocks = self.blocks.entry(block.subnet).or_default();
                blocks.push((network.id.clone(), block));
            }
        }
        for range in ipv4_ranges(subnets.iter().copied()) {
            self.addresses.insert(range);
        }

        let ids = vxlan_ids(network).unwrap_or_default();
        for &id in &ids {
            let owners = self.vxlan_owners.entry(id).or_default();
            owners.insert(network.id.clone(), owner.to_owned());
            self.vxlan_ids.insert(id.into()..=id.into());
        }
        self.networks.insert(network.id.clone(), (subnets, ids));
    }

    fn remove(&mut self, network_id: &str) {
        let (subnets, ids) = self.networks.remove(network_id).unwrap_or_default();
        for subnet in subnets {
            let mut blocks = self.blocks.remove(&subnet).unwrap_or_default();
            blocks.retain(|(id, _)| id != network_id);
            if !blocks.is_empty() {
                self.blocks.insert(subnet, blocks);
            } else if subnet.addr().is_ipv4() {
                // Docker's manager may have stored other networks that overlap this one.
                let others = self.overlapping(subnet).map(|block| bounds(block.subnet));
                let still_used = Vec::from_iter(others);
                self.addresses.remove(bounds(subnet));
                for range in still_used {
                    self.addresses.insert(range);
                }
            }
        }

        for id in ids {
            if let Some(owners) = self.vxlan_owners.get_mut(&id)
                && owners.remove(network_id).is_some()
                && owners.is_empty()
            {
                self.vxlan_owners.remove(&id);
                self.vxlan_ids.remove(id.into()..=id.into());
            }
        }
    }

    /// Iterates over the blocks whose subnet contains `subnet` or lies within it.
    fn overlapping(&self, subnet: IpNet) -> impl Iterator<Item = &Block> {
        let subnet = subnet.trunc();
        let wider = iter::successors(subnet.supernet(), IpNet::supernet);
        let wider = wider.filter_map(|supernet| self.blocks.get(&supernet));
        let from = self.blocks.range(subnet..);
        let within =
            from.map_while(move |(other, blocks)| subnet.contains(other).then_some(blocks));
        wider.chain(within).flatten().map(|(_, block)| block)
    }
}

/// The cluster-wide space of subnets and VXLAN IDs.
#[derive(Debug, Default)]
pub(crate) struct AddressSpace {
    config: NetworkConfig,
    taken: Usage,
    /// The subnets and VXLAN IDs of recently removed or still unallocated networks. They may be
    /// requested, but automatic allocation avoids them.
    avoided: Usage,
    /// The subnets of the managers' hosts. An Engine rejects an overlay that overlaps a local
    /// network, and containers could not reach a LAN that it overlaps.
    pub(super) host_subnets: Vec<IpNet>,
    /// The IDs of the ingress networks. There is normally one.
    ingress_ids: BTreeSet<String>,
}

impl AddressSpace {
    /// Makes automatic subnets come from the cluster's address pools.
    pub(crate) fn set_pools(&mut self, cluster: Option<&Cluster>) {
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

        self.config = NetworkConfig {
            subnet_size,
            default_address_pool: pools,
            ..NetworkConfig::default()
        };
    }

    /// Marks the subnets and VXLAN IDs that a network has, or requests in its spec, as taken. They
    /// replace those of an earlier version of the network.
    pub(crate) fn insert(&mut self, network: &Network) {
        self.taken.insert(network);
        if network::is_ingress(network) {
            self.ingress_ids.insert(network.id.clone());
        }
    }

    /// Frees the subnets and VXLAN IDs of a network.
    pub(crate) fn remove(&mut self, network_id: &str) {
        self.taken.remove(network_id);
        self.ingress_ids.remove(network_id);
    }

    pub(crate) fn ingress_ids(&self) -> &BTreeSet<String> {
        &self.ingress_ids
    }

    /// Makes automatic allocation skip the VXLAN IDs and, if possible, the subnets of exactly these
    /// networks.
    pub(super) fn avoid<'a>(&mut self, networks: impl Iterator<Item = &'a Network>) {
        self.avoided = Usage::default();
        networks.for_each(|network| self.avoided.insert(network));
    }

    /// Returns the network with its subnets and VXLAN IDs chosen, without marking them as taken.
    pub(crate) fn allocate(&self, network: &Network) -> Result<Network, AllocError> {
        if let Some(existing) = self.ingress_ids.last()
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
            check_overlap(
                &block,
                self.taken.overlapping(block.subnet).chain(&own_blocks),
            )?;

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
        let choose = |avoided: &Ranges, host_subnets: &[IpNet]| {
            let own_subnets = own_blocks.iter().map(|block| block.subnet);
            let others = Ranges::from_iter(ipv4_ranges(own_subnets.chain(host_subnets.to_vec())));
            let used = [&self.taken.addresses, avoided, &others];
            pools
                .iter()
                .find_map(|pool| lowest_free(*pool, prefix_len, &used))
        };

        // Avoid the subnets of the managers' hosts. If that leaves nothing, ignore the widest ones
        // first: a route to 10.0.0.0/8 covers the whole default pool, but the LAN within it can
        // still be avoided.
        let mut host_subnets = self.host_subnets.clone();
        while let Some(widest) = host_subnets.iter().map(IpNet::prefix_len).min() {
            if let Some(subnet) = choose(&self.avoided.addresses, &host_subnets) {
                return Ok(subnet);
            }
            host_subnets.retain(|subnet| subnet.prefix_len() > widest);
        }

        // As a last resort, also use the subnets of recently removed or unallocated networks.
        choose(&self.avoided.addresses, &[])
            .or_else(|| choose(&Ranges::default(), &[]))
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
            let owners = self.taken.vxlan_owners.get(&id);
            let taken_by = owners
                .and_then(|owners| owners.values().next())
                .map(String::as_str);
            if let Some(owner) = taken_by.or(repeated_by) {
                return Err(AllocError::VxlanIdInUse {
                    id,
                    owner: owner.to_owned(),
                });
            }
        }

        let mut ids: Vec<u128> = requested.into_iter().map(u128::from).collect();
        let mut own: Ranges = ids.iter().map(|&id| id..=id).collect();
        while ids.len() < count {
            let used = [&self.taken.vxlan_ids, &self.avoided.vxlan_ids, &own];
            let Some(id) = lowest_free_block(AUTOMATIC_VXLAN_IDS, 1, &used) else {
                break;
            };
            own.insert(id..=id);
            ids.push(id);
        }
        Ok(comma_separated(ids))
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

/// Returns the lowest subnet of `pool` with the given prefix length that overlaps none of `used`.
fn lowest_free(pool: Ipv4Net, prefix_len: u32, used: &[&Ranges]) -> Option<Ipv4Net> {
    let size = 1_u128 << 32_u32.checked_sub(prefix_len)?;
    let start = u32::try_from(lowest_free_block(bounds(pool.into()), size, used)?).ok()?;
    Ipv4Net::new(start.into(), prefix_len.try_into().ok()?).ok()
}

/// Iterates over the addresses of the IPv4 subnets among `subnets`.
fn ipv4_ranges(subnets: impl Iterator<Item = IpNet>) -> impl Iterator<Item = RangeInclusive<u128>> {
    subnets.filter(|subnet| subnet.addr().is_ipv4()).map(bounds)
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
        Ok(id) if u128::from(id) <= *AUTOMATIC_VXLAN_IDS.end() => Ok(id),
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
            let space = AddressSpace {
                host_subnets: routes.split(' ').map(|it| it.parse().unwrap()).collect(),
                ..AddressSpace::default()
            };
            assert_eq!(space.choose_subnet(24, &[]).unwrap().to_string(), expected);
        }
    }

    #[test]
    fn removal_frees_only_what_no_other_network_has() {
        let network = |id: &str, subnet: &str| Network {
            id: id.to_owned(),
            ipam: Some(IpamOptions {
                driver: None,
                configs: vec![IpamConfig {
                    subnet: subnet.to_owned(),
                    ..IpamConfig::default()
                }],
            }),
            ..Network::default()
        };
        let mut space = AddressSpace::default();
        space.insert(&network("wide", "10.0.0.0/22"));
        space.insert(&network("first", "10.0.0.0/24"));
        space.insert(&network("twin", "10.0.0.0/24"));

        for (removed, expected) in [
            ("none", "10.0.4.0/24"),
            ("wide", "10.0.1.0/24"),
            ("first", "10.0.1.0/24"),
            ("twin", "10.0.0.0/24"),
        ] {
            space.remove(removed);
            assert_eq!(space.choose_subnet(24, &[]).unwrap().to_string(), expected);
        }
    }

    proptest! {
        #[test]
        fn lowest_free_matches_exhaustive_search(
            pool in subnet(),
            prefix_len in 23..31_u8,
            used in prop::collection::vec(subnet().prop_map(IpNet::V4), 0..8),
        ) {
            let ranges = Ranges::from_iter(ipv4_ranges(used.iter().copied()));
            let expected = pool.subnets(prefix_len).into_iter().flatten().find(|candidate| {
                let candidate = IpNet::V4(*candidate);
                !used.iter().any(|used| used.contains(&candidate) || candidate.contains(used))
            });
            prop_assert_eq!(lowest_free(pool, prefix_len.into(), &[&ranges]), expected);
        }
    }
}
