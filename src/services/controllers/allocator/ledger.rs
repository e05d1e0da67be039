//! The ledger: reference counts of the addresses, ports and node attachments that stored objects
//! hold. Each such reference is a [`Claim`].
//!
//! [`claims`] is the only definition of what an object holds. Restoring, allocating and freeing all
//! go through it: a change adds the claims of the new version and removes those of the old one.
//!
//! A task keeps the virtual IPs and ports that its service had when the task was allocated. These
//! *shares* stay in use until the task ends, even if an update has taken them from the service. An
//! old task that outlives a failed update would otherwise answer at another service's address.
//!
//! A removed network is *retired*: it is remembered for as long as nodes may still have it, so that
//! new networks avoid its subnets and VXLAN IDs.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use tokio::time::Instant;

use super::ipam::{Holder, Ipam, parse_address};
use super::ports::{Port, Ports, published_port};
use crate::api::network::{self, OVERLAY_DRIVER, is_ingress_port};
use crate::api::task::{self, ASSIGNED, COMPLETE};
use crate::api::types::{Network, NetworkAttachment, Service, Shared, Task};
use crate::storage::AnyObject;
use crate::storage::tables::Schema as _;

/// Minimum time for which the subnets and VXLAN IDs of a removed network are avoided, because nodes
/// tear a network down asynchronously.
const REUSE_DELAY: Duration = Duration::from_secs(60);

/// An address, port or node attachment that an object holds.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Claim {
    Address {
        network_id: String,
        address: IpAddr,
        holder: Holder,
    },
    /// An ingress port allocated to the service named `owner`. Without an owner, a port of either
    /// mode that a service's spec lists; such a claim only keeps it from being chosen dynamically.
    Port { port: Port, owner: Option<String> },
    /// A task's need for its node to be attached to a network.
    NodeAttachment { node_id: String, network_id: String },
    /// A virtual IP or port that a task copied from its service, and keeps in use until it ends.
    Share { service_id: String, share: Share },
}

/// A virtual IP or a published port that the tasks of a service have in common.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Share {
    VirtualIp { network_id: String, address: IpNet },
    Port { port: Port, target: u32 },
}

impl Share {
    /// Returns the address or port claim that is counted once for all the tasks that share it.
    fn claim(&self) -> Claim {
        match self {
            Share::VirtualIp {
                network_id,
                address,
            } => Claim::Address {
                network_id: network_id.clone(),
                address: address.addr(),
                holder: Holder::Service,
            },
            Share::Port { port, .. } => Claim::Port {
                port: *port,
                owner: None,
            },
        }
    }
}

/// Returns the addresses, ports and node attachments that an object uses. Terminated tasks use
/// none.
pub(super) fn claims(object: &AnyObject) -> Vec<Claim> {
    match object {
        AnyObject::Node(node) => address_claims(&node.attachments, Holder::Node),
        AnyObject::Service(service) => service_claims(service),
        AnyObject::Task(task) => task_claims(task),
        _ => Vec::new(),
    }
}

fn address_claim(network_id: &str, address: &str, holder: Holder) -> Option<Claim> {
    Some(Claim::Address {
        address: parse_address(address)?,
        network_id: network_id.to_owned(),
        holder,
    })
}

fn address_claims(attachments: &[NetworkAttachment], holder: Holder) -> Vec<Claim> {
    let claims = attachments.iter().flat_map(|attachment| {
        attachment.addresses.iter().filter_map(move |address| {
            address_claim(&attachment.network.as_ref()?.id, address, holder)
        })
    });
    claims.collect()
}

fn networks_of(attachments: &[NetworkAttachment]) -> impl Iterator<Item = &Shared<Network>> {
    attachments
        .iter()
        .flat_map(|attachment| &attachment.network)
}

fn service_claims(service: &Service) -> Vec<Claim> {
    let mut claims = Vec::new();
    let requested = service.spec().endpoint().ports.iter().map(published_port);
    claims.extend(requested.map(|port| Claim::Port { port, owner: None }));

    let endpoint = service.endpoint();
    for port in endpoint.ports.iter().filter(|port| is_ingress_port(port)) {
        claims.push(Claim::Port {
            port: published_port(port),
            owner: service.name().map(String::from),
        });
    }

    for vip in &endpoint.virtual_ips {
        claims.extend(address_claim(&vip.network_id, &vip.addr, Holder::Service));
    }
    claims
}

fn task_claims(task: &Task) -> Vec<Claim> {
    let is_assigned = task::observed_state(task) >= ASSIGNED;
    // A task stopped before its assignment may never become terminal, so free its addresses now.
    if task::is_terminal(task) || (!is_assigned && task.desired_state > COMPLETE) {
        return Vec::new();
    }

    let holder = if is_assigned {
        Holder::AssignedTask
    } else {
        Holder::UnassignedTask
    };
    let mut claims = address_claims(&task.networks, holder);

    // The task's node needs an address of its own in each of the task's overlay networks.
    for network in networks_of(&task.networks) {
        if !task.node_id.is_empty() && network::driver(network) == OVERLAY_DRIVER {
            claims.push(Claim::NodeAttachment {
                node_id: task.node_id.clone(),
                network_id: network.id.clone(),
            });
        }
    }

    claims.extend(shares(task).map(|share| Claim::Share {
        service_id: task.service_id.clone(),
        share,
    }));
    claims
}

fn shares(task: &Task) -> impl Iterator<Item = Share> {
    let vips = task.endpoint().virtual_ips.iter().filter_map(|vip| {
        let network = networks_of(&task.networks).find(|network| network.id == vip.network_id)?;
        Some(Share::VirtualIp {
            network_id: network.id.clone(),
            address: vip.addr.parse().ok()?,
        })
    });

    let ports = task
        .endpoint()
        .ports
        .iter()
        .filter(|config| config.published_port != 0);
    vips.chain(ports.map(|config| Share::Port {
        port: published_port(config),
        target: config.target_port,
    }))
}

/// An in-memory index of the allocated networks, and of the addresses and ports in use.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// Allocated networks by ID.
    networks: BTreeMap<String, Ipam>,
    /// Recently removed networks by ID, each with the time at which this leader learned of its
    /// removal.
    retired: HashMap<String, (Ipam, Instant)>,
    ingress_id: Option<String>,
    pub ports: Ports,
    /// Number of tasks by node ID and overlay network ID.
    node_networks: TaskCounts<String>,
    /// Number of tasks that use each virtual IP and published port, by service ID.
    shares: TaskCounts<Share>,
}

/// Reference counts of tasks, by an object's ID and a second key. Zero counts are removed.
type TaskCounts<K> = HashMap<String, BTreeMap<K, usize>>;

/// Increments a resource's count of tasks, and returns true if it was zero.
fn count_up<K: Ord + Clone>(all: &mut TaskCounts<K>, id: &str, key: &K) -> bool {
    let counts = all.entry(id.to_owned()).or_default();
    let count = counts.entry(key.clone()).or_default();
    *count += 1;
    *count == 1
}

/// Decrements a resource's count of tasks, and returns true if it has dropped to zero.
fn count_down<K: Ord>(all: &mut TaskCounts<K>, id: &str, key: &K) -> bool {
    let Some(counts) = all.get_mut(id) else {
        return false;
    };
    if let Some(count) = counts.get_mut(key).filter(|count| **count > 1) {
        *count -= 1;
        return false;
    }

    let was_last = counts.remove(key).is_some();
    if counts.is_empty() {
        all.remove(id);
    }
    was_last
}

/// Compares the allocations, except those in removed networks, which cannot be fully rebuilt from
/// the store.
impl PartialEq for Ledger {
    fn eq(&self, other: &Ledger) -> bool {
        self.networks == other.networks
            && self.ports == other.ports
            && self.node_networks == other.node_networks
            && self.shares == other.shares
    }
}

impl Ledger {
    pub(crate) fn ipam(&self, network_id: &str) -> Option<&Ipam> {
        self.networks.get(network_id)
    }

    pub(crate) fn ipam_mut(&mut self, network_id: &str) -> Option<&mut Ipam> {
        self.networks.get_mut(network_id)
    }

    pub(crate) fn ingress_id(&self) -> Option<&str> {
        self.ingress_id.as_deref()
    }

    /// Forgets the removed networks that have no address in use and whose [`REUSE_DELAY`] is over.
    /// Returns the other removed networks, whose subnets should not be reused yet.
    pub(crate) fn prune_retired(&mut self, now: Instant) -> impl Iterator<Item = &Shared<Network>> {
        self.retired
            .retain(|_, (ipam, since)| !ipam.is_unused() || now < *since + REUSE_DELAY);
        self.retired.values().map(|(ipam, _)| ipam.network())
    }

    /// Returns the IDs of the networks that a node must be attached to, ingress first.
    pub(crate) fn networks_of_node(&self, node_id: &str) -> Vec<String> {
        let task_counts = self.node_networks.get(node_id).into_iter();
        let task_networks = task_counts
            .flat_map(BTreeMap::keys)
            .filter(|&id| self.networks.contains_key(id) && self.ingress_id.as_ref() != Some(id));
        let ids = self.ingress_id.iter().chain(task_networks);
        ids.cloned().collect()
    }

    fn shares_of(&self, service_id: &str) -> impl Iterator<Item = &Share> {
        self.shares
            .get(service_id)
            .into_iter()
            .flat_map(BTreeMap::keys)
    }

    /// Returns the virtual IP that a service's tasks have in a network, unless something else holds
    /// it too. Docker's manager, or ours in version 0.4, may have reassigned the address.
    pub(crate) fn virtual_ip_of_tasks(&self, service_id: &str, id: &str) -> Option<IpNet> {
        let ipam = self.ipam(id)?;
        self.shares_of(service_id).find_map(|share| match share {
            Share::VirtualIp {
                network_id,
                address,
            } if network_id == id => {
                (!ipam.has_several_holders(address.addr())).then_some(*address)
            }
            _ => None,
        })
    }

    /// Iterates over the ports that a service's tasks publish, each with its target port.
    pub(crate) fn ports_of_tasks(&self, service_id: &str) -> impl Iterator<Item = (Port, u32)> {
        self.shares_of(service_id).filter_map(|share| match share {
            Share::Port { port, target } => Some((*port, *target)),
            Share::VirtualIp { .. } => None,
        })
    }

    /// Adds an allocated network, unless it is already present: an allocation never changes.
    pub(crate) fn insert_network(&mut self, network: &Network) {
        let entry = self.networks.entry(network.id.clone());
        entry.or_insert_with(|| Ipam::new(Shared::new(network.clone())));
        if network::is_ingress(network) {
            self.ingress_id.get_or_insert_with(|| network.id.clone());
        }
    }

    pub(crate) fn remove_network(&mut self, id: &str, now: Instant) {
        self.ingress_id.take_if(|ingress_id| ingress_id == id);
        if let Some((id, ipam)) = self.networks.remove_entry(id) {
            self.retired.insert(id, (ipam, now));
        }
    }

    /// Adds networks that were removed in an earlier leadership term to `retired`, using the copy
    /// of the network that each attachment holds.
    pub(crate) fn restore_retired(&mut self, attachments: &[NetworkAttachment], now: Instant) {
        for network in networks_of(attachments) {
            if !self.networks.contains_key(&network.id) {
                let entry = self.retired.entry(network.id.clone());
                entry.or_insert_with(|| (Ipam::new(network.clone()), now));
            }
        }
    }

    /// Returns whether at least one object uses this address, port or attachment. Always false for
    /// a port that a spec merely lists, and for an address in a removed network.
    pub(crate) fn is_held(&self, claim: &Claim) -> bool {
        match claim {
            Claim::Address {
                network_id,
                address,
                ..
            } => self
                .ipam(network_id)
                .is_some_and(|ipam| ipam.is_in_use(*address)),
            Claim::Port { port, owner } => owner.is_some() && self.ports.check_free(*port).is_err(),
            Claim::NodeAttachment {
                node_id,
                network_id,
            } => {
                let counts = self.node_networks.get(node_id);
                counts.is_some_and(|counts| counts.contains_key(network_id))
            }
            Claim::Share { service_id, share } => {
                let counts = self.shares.get(service_id);
                counts.is_some_and(|counts| counts.contains_key(share))
            }
        }
    }

    pub(crate) fn insert(&mut self, claim: &Claim) {
        match claim {
            Claim::Address {
                network_id,
                address,
                holder,
            } => {
                if let Some(ipam) = self.live_or_retired(network_id) {
                    ipam.insert(*address, *holder);
                }
            }
            Claim::Port { port, owner } => self.ports.insert(*port, owner.as_deref()),
            Claim::NodeAttachment {
                node_id,
                network_id,
            } => {
                count_up(&mut self.node_networks, node_id, network_id);
            }
            Claim::Share { service_id, share } => {
                if count_up(&mut self.shares, service_id, share) {
                    self.insert(&share.claim());
                }
            }
        }
    }

    pub(crate) fn remove(&mut self, claim: &Claim) {
        match claim {
            Claim::Address {
                network_id,
                address,
                holder,
            } => {
                if let Some(ipam) = self.live_or_retired(network_id) {
                    ipam.remove(*address, *holder);
                }
            }
            Claim::Port { port, owner } => self.ports.remove(*port, owner.as_deref()),
            Claim::NodeAttachment {
                node_id,
                network_id,
            } => {
                count_down(&mut self.node_networks, node_id, network_id);
            }
            Claim::Share { service_id, share } => {
                if count_down(&mut self.shares, service_id, share) {
                    self.remove(&share.claim());
                }
            }
        }
    }

    fn live_or_retired(&mut self, network_id: &str) -> Option<&mut Ipam> {
        let retired = self.retired.get_mut(network_id).map(|(ipam, _)| ipam);
        self.networks.get_mut(network_id).or(retired)
    }
}
