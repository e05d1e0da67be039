//! IP address management (IPAM) within one network.
//!
//! An address is *automatic* if the allocator chooses it, and *requested* if a spec names it.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use tracing::warn;

use super::error::AllocError;
use super::pool::Pool;
use crate::api::admin::SubnetStatus;
use crate::api::network::{self, NODE_LOCAL_DRIVERS};
use crate::api::types::{IpamConfig, Network, Shared};

/// Address usage, in percent, at which a warning is logged.
const USAGE_WARNING_PERCENT: u128 = 80;

/// Parses an address with or without a prefix length.
pub(crate) fn parse_address(text: &str) -> Option<IpAddr> {
    let cidr = text.parse::<IpNet>().map(|cidr| cidr.addr());
    cidr.ok().or_else(|| text.parse().ok())
}

fn to_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Returns the first to last address of a CIDR block as integers.
pub(super) fn bounds(block: IpNet) -> RangeInclusive<u128> {
    to_bits(block.network())..=to_bits(block.broadcast())
}

/// A subnet and its used addresses.
#[derive(Debug, PartialEq)]
pub(super) struct Subnet {
    cidr: IpNet,
    /// The part of `cidr` from which automatic addresses are chosen (`--ip-range`).
    range: IpNet,
    pool: Pool,
}

impl Subnet {
    /// Parses a config and reserves its network, broadcast, gateway and auxiliary addresses.
    pub(crate) fn parse(config: &IpamConfig) -> Result<Subnet, AllocError> {
        let invalid =
            |problem: String| AllocError::InvalidSpec(format!("ipam configuration: {problem}"));
        let parse_cidr = |field: &str, text: &str| match text.parse::<IpNet>() {
            Ok(block) => Ok(block.trunc()),
            Err(_) => Err(invalid(format!("invalid {field} {text}"))),
        };

        let cidr = parse_cidr("subnet", &config.subnet)?;
        let range = match config.range.as_str() {
            "" => cidr,
            text => parse_cidr("range", text)?,
        };
        // A range that is wider than the subnet is narrowed to it.
        let range = if range.contains(&cidr) { cidr } else { range };
        if !cidr.contains(&range) {
            return Err(invalid(format!(
                "subnet {cidr} does not contain range {range}"
            )));
        }

        let mut pool = Pool::new(bounds(range));
        match cidr {
            // A /31 or /32 has no network or broadcast address.
            IpNet::V4(_) if cidr.prefix_len() >= 31 => {}
            IpNet::V4(_) => {
                pool.insert(to_bits(cidr.network()));
                pool.insert(to_bits(cidr.broadcast()));
            }
            IpNet::V6(_) => pool.insert(to_bits(cidr.network())),
        }

        // Keep the gateway and the auxiliary addresses from being allocated.
        let reserved = config
            .reserved
            .values()
            .map(|text| ("reserved address", text))
            .chain([("gateway", &config.gateway)]);
        for (field, text) in reserved.filter(|(_, text)| !text.is_empty()) {
            let address: IpAddr = text
                .parse()
                .map_err(|_| invalid(format!("invalid {field} {text}")))?;
            if !cidr.contains(&address) {
                return Err(invalid(format!(
                    "subnet {cidr} does not contain {field} {text}"
                )));
            }
            if pool.contains(to_bits(address)) {
                return Err(invalid(format!("{field} {text} is already reserved")));
            }
            pool.insert(to_bits(address));
        }

        Ok(Subnet { cidr, range, pool })
    }

    pub(crate) fn cidr(&self) -> IpNet {
        self.cidr
    }

    pub(crate) fn range(&self) -> IpNet {
        self.range
    }

    /// Returns the next free address with the subnet's prefix length, without marking it as used.
    pub(crate) fn next_free(&mut self) -> Option<IpNet> {
        let bits = self.pool.next_free()?;
        let address = match self.cidr {
            IpNet::V4(_) => IpAddr::V4(u32::try_from(bits).ok()?.into()),
            IpNet::V6(_) => IpAddr::V6(bits.into()),
        };
        IpNet::new(address, self.cidr.prefix_len()).ok()
    }

    fn is_ipv4(&self) -> bool {
        matches!(self.cidr, IpNet::V4(_))
    }
}

/// The kind of object that holds an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Holder {
    Node,
    Service,
    /// A task that the scheduler has not assigned to a node yet.
    UnassignedTask,
    AssignedTask,
}

/// The addresses of an allocated network. Automatic addresses come from IPv4 subnets only, since
/// the overlay driver requires an IPv4 address on every endpoint.
#[derive(Debug)]
pub(super) struct Ipam {
    network: Shared<Network>,
    subnets: Vec<Subnet>,
    /// Number of addresses available for automatic allocation when nothing is allocated.
    capacity: u128,
    /// The number of addresses in use by nodes, services, unscheduled tasks and scheduled tasks.
    addresses_by_holder: [u128; 4],
    /// Whether the warning that the network is running out of addresses has been logged.
    usage_warned: bool,
}

impl PartialEq for Ipam {
    fn eq(&self, other: &Ipam) -> bool {
        self.subnets == other.subnets && self.addresses_by_holder == other.addresses_by_holder
    }
}

impl Ipam {
    /// Creates empty pools for the network's recorded subnets. Logs and skips invalid ones.
    pub(crate) fn new(network: Shared<Network>) -> Ipam {
        let subnets = network.ipam().configs.iter().filter_map(|config| {
            Subnet::parse(config)
                .inspect_err(|error| warn!(network = network.id, %error, "ignoring invalid subnet"))
                .ok()
        });

        let mut ipam = Ipam {
            subnets: subnets.collect(),
            network,
            capacity: 0,
            addresses_by_holder: [0; 4],
            usage_warned: false,
        };
        ipam.capacity = ipam.free();
        ipam
    }

    pub(crate) fn network(&self) -> &Shared<Network> {
        &self.network
    }

    /// Returns whether nodes allocate this network's addresses themselves.
    pub(crate) fn is_node_local(&self) -> bool {
        NODE_LOCAL_DRIVERS.contains(&network::driver(&self.network))
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.addresses_by_holder == [0; 4]
    }

    /// Returns the number of free addresses from which the allocator can choose.
    pub(crate) fn free(&self) -> u128 {
        let subnets = self.subnets.iter().filter(|subnet| subnet.is_ipv4());
        subnets.map(|subnet| subnet.pool.free()).sum()
    }

    /// Returns the number of free addresses that tasks may take in a cluster of `node_count` nodes.
    ///
    /// A task starts only if its node has an address in the network too. If tasks could take every
    /// address, none would start. So one address is held back per unassigned task, up to the number
    /// of nodes that have no address in the network yet. One more is held back for each of the
    /// `paused_count` nodes whose next write is delayed, because their tasks are already assigned.
    ///
    /// Once some node is attached, the task that is being allocated needs nothing held back for
    /// itself. It can take the very last address, and run on that node.
    pub(crate) fn free_for_tasks(&self, node_count: usize, paused_count: usize) -> u128 {
        let needs_node = self.addresses_by_holder[Holder::Node as usize] == 0;
        let held_back = self.held_back(node_count, paused_count + usize::from(needs_node));
        self.free().saturating_sub(held_back)
    }

    /// Returns true if the network would run out of addresses if every unscheduled task landed on a
    /// node that is not attached to it yet.
    pub(crate) fn is_short_for_nodes(&self, node_count: usize, paused_count: usize) -> bool {
        !self.is_node_local() && self.free() < self.held_back(node_count, paused_count)
    }

    fn held_back(&self, node_count: usize, further_tasks: usize) -> u128 {
        let unattached_nodes =
            (node_count as u128).saturating_sub(self.addresses_by_holder[Holder::Node as usize]);
        let unassigned_tasks = self.addresses_by_holder[Holder::UnassignedTask as usize];
        unattached_nodes.min(unassigned_tasks + further_tasks as u128)
    }

    pub(crate) fn has_several_holders(&self, address: IpAddr) -> bool {
        let index = self.subnet_index(address);
        index.is_some_and(|index| self.subnets[index].pool.is_duplicate(to_bits(address)))
    }

    pub(crate) fn is_in_use(&self, address: IpAddr) -> bool {
        let index = self.subnet_index(address);
        index.is_some_and(|index| self.subnets[index].pool.contains(to_bits(address)))
    }

    pub(crate) fn insert(&mut self, address: IpAddr, holder: Holder) {
        if let Some(index) = self.subnet_index(address) {
            self.subnets[index].pool.insert(to_bits(address));
            self.addresses_by_holder[holder as usize] += 1;
        }
    }

    pub(crate) fn remove(&mut self, address: IpAddr, holder: Holder) {
        if let Some(index) = self.subnet_index(address) {
            self.subnets[index].pool.remove(to_bits(address));
            let count = &mut self.addresses_by_holder[holder as usize];
            *count = count.saturating_sub(1);
        }
    }

    /// Returns the next free address without marking it as used.
    pub(crate) fn next_free(&mut self) -> Result<IpNet, AllocError> {
        let capacity = self.capacity;
        let used = capacity.saturating_sub(self.free());
        if !self.usage_warned && used * 100 >= capacity * USAGE_WARNING_PERCENT {
            self.usage_warned = true;
            warn!(
                network = self.name(),
                used, capacity, "network is running out of addresses"
            );
        }

        let mut subnets = self.subnets.iter_mut().filter(|subnet| subnet.is_ipv4());
        subnets
            .find_map(Subnet::next_free)
            .ok_or_else(|| self.exhausted_error())
    }

    /// Checks that a requested address is free and returns it with its subnet's prefix length.
    pub(crate) fn check_requested(&self, text: &str) -> Result<IpNet, AllocError> {
        let cidr = parse_address(text).and_then(|address| {
            let subnet = &self.subnets[self.subnet_index(address)?];
            IpNet::new(address, subnet.cidr.prefix_len()).ok()
        });

        let network = self.name();
        match cidr {
            None => Err(AllocError::AddressOutOfRange {
                network,
                address: text.to_owned(),
            }),
            Some(cidr) if self.is_in_use(cidr.addr()) => Err(AllocError::AddressInUse {
                network,
                address: cidr.addr(),
            }),
            Some(cidr) => Ok(cidr),
        }
    }

    /// Returns the error for a request that found no usable address.
    pub(crate) fn exhausted_error(&self) -> AllocError {
        let network = self.name();
        let capacity = self.capacity;
        match self.free() {
            0 => AllocError::AddressesExhausted { network, capacity },
            reserved_for_nodes => AllocError::AddressesReservedForNodes {
                network,
                capacity,
                reserved_for_nodes,
            },
        }
    }

    pub(crate) fn status(&self) -> Vec<SubnetStatus> {
        self.subnets
            .iter()
            .map(|subnet| SubnetStatus {
                subnet: subnet.cidr.to_string(),
                in_use: subnet.pool.used().try_into().unwrap_or(u64::MAX),
                available: subnet.pool.free().try_into().unwrap_or(u64::MAX),
            })
            .collect()
    }

    fn name(&self) -> String {
        network::name(&self.network).to_owned()
    }

    /// Finds an address's subnet. Prefers a match on `range`, since several subnets may have the
    /// same `cidr` with disjoint ranges.
    fn subnet_index(&self, address: IpAddr) -> Option<usize> {
        let subnets = || self.subnets.iter();
        subnets()
            .position(|subnet| subnet.range.contains(&address))
            .or_else(|| subnets().position(|subnet| subnet.cidr.contains(&address)))
    }
}
