//! Allocation of published ports.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::ops::RangeInclusive;

use super::error::AllocError;
use super::pool::Pool;
use crate::api::network::is_ingress_port;
use crate::api::types::PortConfig;
use crate::api::types::port_config::Protocol;

/// The range from which a port is chosen if a service does not specify a published port.
pub(super) const DYNAMIC_PORTS: RangeInclusive<u128> = 30000..=32767;

/// A published port: protocol and number.
pub(super) type Port = (Protocol, u32);

pub(super) fn published_port(config: &PortConfig) -> Port {
    (config.protocol(), config.published_port)
}

/// The published ports of all services.
#[derive(Debug, PartialEq)]
pub(super) struct Ports {
    /// The dynamic ports of TCP, UDP and SCTP. A port counts as used if it is allocated, or appears
    /// in any service's spec or running task, even in host mode.
    pools: [Pool; 3],
    /// Sorted names of the services that own each ingress port; normally exactly one.
    owners: BTreeMap<Port, Vec<String>>,
}

impl Default for Ports {
    fn default() -> Ports {
        Ports {
            pools: std::array::from_fn(|_| Pool::new(DYNAMIC_PORTS)),
            owners: BTreeMap::new(),
        }
    }
}

impl Ports {
    /// Excludes a port from dynamic allocation. If the service named `owner` holds it as an ingress
    /// port, [`Ports::check_free`] also rejects explicit requests for it.
    pub(crate) fn insert(&mut self, port: Port, owner: Option<&str>) {
        self.pools[port.0 as usize].insert(port.1.into());
        if let Some(owner) = owner {
            let owners = self.owners.entry(port).or_default();
            owners.push(owner.to_owned());
            owners.sort();
        }
    }

    /// Drops one reference to a published port, and the ownership of the service `owner`, if given.
    pub(crate) fn remove(&mut self, port: Port, owner: Option<&str>) {
        self.pools[port.0 as usize].remove(port.1.into());
        if let Some(owners) = self.owners.get_mut(&port)
            && let Some(index) = owners.iter().position(|name| Some(name.as_str()) == owner)
        {
            owners.remove(index);
            if owners.is_empty() {
                self.owners.remove(&port);
            }
        }
    }

    /// Returns true if a published port has more than one reference, from specs, services or tasks.
    pub(crate) fn has_several_holders(&self, port: Port) -> bool {
        self.pools[port.0 as usize].is_duplicate(port.1.into())
    }

    /// Fails if a service owns the ingress port.
    pub(crate) fn check_free(&self, port: Port) -> Result<(), AllocError> {
        match self.owners.get(&port) {
            None => Ok(()),
            Some(owners) => Err(AllocError::PortInUse {
                port: port.1,
                protocol: port.0.as_str_name().to_lowercase(),
                owner: owners.join(", "),
            }),
        }
    }

    /// Returns the next free dynamic port without marking it as used.
    pub(crate) fn next_free(&mut self, protocol: Protocol) -> Result<u32, AllocError> {
        let pool = &mut self.pools[protocol as usize];
        let port = pool.next_free().and_then(|port| port.try_into().ok());
        port.ok_or_else(|| AllocError::PortsExhausted {
            protocol: protocol.as_str_name().to_lowercase(),
            capacity: pool.size(),
        })
    }
}

/// Returns the ports of `spec`. A dynamic ingress port keeps its number from `current`, matched by
/// name, protocol and target port, unless `spec` now requests that number explicitly.
pub(super) fn reuse_dynamic_ports(spec: &[PortConfig], current: &[PortConfig]) -> Vec<PortConfig> {
    let key = |port: &PortConfig| (port.name.clone(), port.protocol, port.target_port);
    let explicit: HashSet<Port> = spec.iter().map(published_port).collect();

    let mut reusable: HashMap<_, VecDeque<u32>> = HashMap::new();
    for port in current {
        if is_ingress_port(port) && !explicit.contains(&published_port(port)) {
            reusable
                .entry(key(port))
                .or_default()
                .push_back(port.published_port);
        }
    }

    let mut ports = spec.to_vec();
    for port in &mut ports {
        if is_ingress_port(port) && port.published_port == 0 {
            let number = reusable.get_mut(&key(port)).and_then(VecDeque::pop_front);
            port.published_port = number.unwrap_or(0);
        }
    }
    ports
}
