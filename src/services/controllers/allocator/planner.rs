//! Selection of addresses and ports for services, tasks and nodes.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use ipnet::IpNet;

use super::error::AllocError;
use super::ipam::{Holder, Ipam, parse_address};
use super::ledger::{Claim, Ledger, Share};
use super::ports::{self, published_port};
use super::queue::Wait;
use super::update::{Attachment, AttachmentKey, ServiceInput, TaskInput, attachment_key};
use crate::api::network::{self, is_ingress_port, needs_ingress};
use crate::api::types::endpoint::VirtualIp;
use crate::api::types::endpoint_spec::ResolutionMode;
use crate::api::types::{Endpoint, Network, NetworkAttachmentConfig, PortConfig};

/// An allocation that cannot be made yet.
#[derive(Debug)]
pub(super) struct Blocked {
    /// The condition on which to try again.
    pub wait: Wait,
    /// The error to show to users. `None` if the object only waits for a network or service that
    /// is about to be allocated.
    pub error: Option<Box<AllocError>>,
}

impl Blocked {
    pub(crate) fn new(wait: Wait, error: impl Into<Option<AllocError>>) -> Blocked {
        Blocked {
            wait,
            error: error.into().map(Box::new),
        }
    }
}

/// A network that awaits allocation, with the error of the last attempt.
#[derive(Debug)]
pub(super) struct UnallocatedNetwork {
    pub network: Arc<Network>,
    pub error: Option<AllocError>,
}

/// The chooser of addresses and ports for one object. It marks its choices as used in memory, so
/// that none is chosen twice. The caller must remove those marks afterwards.
pub(super) struct Planner<'a> {
    pub ledger: &'a mut Ledger,
    pub unallocated: &'a BTreeMap<String, UnallocatedNetwork>,
    /// The number of nodes, for which addresses are held back; see [`Ipam::free_for_tasks`].
    pub node_count: usize,
    /// The number of nodes whose new network attachments are delayed by the rate limit on node
    /// writes.
    pub paused_count: usize,
    pub tentative_claims: &'a mut Vec<Claim>,
}

impl Planner<'_> {
    /// Plans the service's endpoint, keeping the current ports and VIPs that are still needed.
    pub(crate) fn endpoint(&mut self, service: &ServiceInput) -> Result<Endpoint, Blocked> {
        Ok(Endpoint {
            spec: service.spec.clone(),
            ports: self
                .ports(service)
                .map_err(|error| Blocked::new(Wait::Ports, error))?,
            virtual_ips: self.virtual_ips(service)?,
        })
    }

    /// Returns the task's attachments, ingress first. `is_takeover` means that the task replaces
    /// a task that has just ended, so it may also take an address that is held back for nodes.
    pub(crate) fn task_attachments(
        &mut self,
        task: &TaskInput,
        service: Option<&ServiceInput>,
        is_takeover: bool,
    ) -> Result<Vec<Attachment>, Blocked> {
        let ingress_id = if task.skips_ingress {
            None
        } else {
            self.ingress_for(service)?
        };
        let ingress = ingress_id.map(|target| NetworkAttachmentConfig {
            target,
            ..NetworkAttachmentConfig::default()
        });
        let configs = match service {
            Some(service) if task.networks.is_empty() => &service.legacy_networks,
            _ => &task.networks,
        };

        // Allocate one address per network, even if a network is listed twice.
        let mut attached_ids = HashSet::new();
        let mut attachments = Vec::new();
        for config in ingress
            .iter()
            .chain(configs)
            .filter(|config| attached_ids.insert(&config.target))
        {
            attachments.push(Attachment {
                addresses: self.task_addresses(task, config, is_takeover)?,
                network: self.ipam(&config.target)?.network().clone(),
                config: config.clone(),
            });
        }
        Ok(attachments)
    }

    /// Returns a new attachment for a node's load balancer.
    pub(crate) fn node_attachment(&mut self, network_id: &str) -> Result<Attachment, Blocked> {
        Ok(Attachment {
            addresses: vec![self.next_address(network_id, Holder::Node)?],
            network: self.ipam(network_id)?.network().clone(),
            config: NetworkAttachmentConfig::default(),
        })
    }

    fn ports(&mut self, service: &ServiceInput) -> Result<Vec<PortConfig>, AllocError> {
        let spec = service.spec.as_ref().map_or(&[][..], |spec| &spec.ports);
        let current = service.endpoint.as_ref().map_or(&[][..], |e| &e.ports);
        let mut owned_ports: HashSet<_> = current
            .iter()
            .filter(|port| is_ingress_port(port))
            .map(published_port)
            .collect();

        let mut ports = ports::reuse_dynamic_ports(spec, current);
        for config in ports.iter_mut().filter(|port| is_ingress_port(port)) {
            if config.published_port == 0 {
                config.published_port = self.dynamic_port(service, config)?;
            }

            let port = published_port(config);
            if !owned_ports.remove(&port) {
                self.ledger.ports.check_free(port)?;
                self.claim(Claim::Port {
                    port,
                    owner: Some(service.name.clone()),
                });
            }
        }
        Ok(ports)
    }

    /// Chooses a dynamic published port. Prefers the port that the service's tasks still publish,
    /// so that a rollback gets its old port back.
    fn dynamic_port(
        &mut self,
        service: &ServiceInput,
        config: &PortConfig,
    ) -> Result<u32, AllocError> {
        let former = self
            .ledger
            .ports_of_tasks(&service.id)
            .find(|&(port, target)| {
                (port.0, target) == (config.protocol(), config.target_port)
                    && ports::DYNAMIC_PORTS.contains(&u128::from(port.1))
                    && !self.ledger.ports.has_several_holders(port)
            });
        match former {
            Some(((_, number), _)) => Ok(number),
            None => self.ledger.ports.next_free(config.protocol()),
        }
    }

    /// Returns virtual IPs for a task of an old revision, in the networks that its service no
    /// longer uses. After a rollback the task keeps running, and the service adopts these
    /// addresses. If a subnet is full, the task runs without a virtual IP there.
    pub(crate) fn former_virtual_ips(
        &mut self,
        service: &ServiceInput,
        attachments: &[Attachment],
    ) -> Vec<VirtualIp> {
        let mut vips = Vec::new();
        for id in attachments.iter().map(|attachment| &attachment.network.id) {
            let mut current = service
                .endpoint
                .iter()
                .flat_map(|endpoint| &endpoint.virtual_ips);
            if has_virtual_ips(service)
                && current.all(|vip| vip.network_id != *id)
                && let Ok(vip) = self.virtual_ip(service, id)
            {
                vips.push(vip);
            }
        }
        vips
    }

    /// Chooses a virtual IP. Reuses the one that the service's tasks still have in the network.
    fn virtual_ip(&mut self, service: &ServiceInput, id: &str) -> Result<VirtualIp, Blocked> {
        let former = self.ledger.virtual_ip_of_tasks(&service.id, id);
        let ipam = self.ipam(id)?;
        let network_id = id.to_owned();
        if ipam.is_node_local() {
            return Ok(VirtualIp {
                network_id,
                addr: String::new(),
            });
        }

        let address = match former {
            Some(address) => address,
            None => ipam
                .next_free()
                .map_err(|error| Blocked::new(Wait::Capacity(id.to_owned()), error))?,
        };
        self.claim(Claim::Share {
            service_id: service.id.clone(),
            share: Share::VirtualIp {
                network_id: id.to_owned(),
                address,
            },
        });
        Ok(VirtualIp {
            network_id,
            addr: address.to_string(),
        })
    }

    fn virtual_ips(&mut self, service: &ServiceInput) -> Result<Vec<VirtualIp>, Blocked> {
        if !has_virtual_ips(service) {
            return Ok(Vec::new());
        }

        let ingress = self.ingress_for(Some(service))?;
        let desired = || ingress.iter().chain(&service.network_ids);
        let mut missing: HashSet<&String> = desired().collect();

        let mut vips = Vec::new();
        for vip in service.endpoint.iter().flat_map(|e| &e.virtual_ips) {
            if can_keep_address(self.ledger, &vip.network_id, &vip.addr)
                && missing.remove(&vip.network_id)
            {
                vips.push(vip.clone());
            }
        }

        for network_id in desired().filter(|id| missing.remove(id)) {
            vips.push(self.virtual_ip(service, network_id)?);
        }
        Ok(vips)
    }

    fn task_addresses(
        &mut self,
        task: &TaskInput,
        config: &NetworkAttachmentConfig,
        is_takeover: bool,
    ) -> Result<Vec<String>, Blocked> {
        let network_id = &config.target;
        if self.ipam(network_id)?.is_node_local() {
            return Ok(config.addresses.clone());
        }

        // A SwarmKit leader may have stored an address without advancing the task. Keep it.
        let is_reusable = |(id, address): &AttachmentKey| {
            id == network_id && can_keep_address(self.ledger, id, address)
        };
        if let Some((_, address)) = task.recorded.iter().map(attachment_key).find(is_reusable) {
            return Ok(vec![address]);
        }

        // Use the address that the spec requests, or else a free one. Only the replacement of a
        // task that has just ended may take an address that is held back for nodes.
        let node_count = self.node_count;
        let paused_count = self.paused_count;
        let ipam = self.ipam(network_id)?;
        let address = if let Some(requested) = config.addresses.iter().find(|text| !text.is_empty())
        {
            let address = ipam
                .check_requested(requested)
                .map_err(|error| match error {
                    AllocError::AddressInUse { address, .. } => {
                        Blocked::new(Wait::Address(address), error)
                    }
                    _ => Blocked::new(Wait::Networks, error),
                })?;
            self.claim_address(network_id, address, Holder::UnassignedTask)
        } else if (is_takeover && ipam.free() > 0)
            || ipam.free_for_tasks(node_count, paused_count) > 0
        {
            self.next_address(network_id, Holder::UnassignedTask)?
        } else {
            return Err(Blocked::new(
                Wait::TaskCapacity(network_id.clone()),
                ipam.exhausted_error(),
            ));
        };
        Ok(vec![address])
    }

    /// Returns the ID of the ingress network if the service needs it.
    fn ingress_for(&self, service: Option<&ServiceInput>) -> Result<Option<String>, Blocked> {
        if !needs_ingress(service.and_then(|service| service.spec.as_ref())) {
            return Ok(None);
        }

        // An ingress network that awaits allocation is not missing, so look for that too.
        let id = self.ledger.ingress_id().or_else(|| {
            let mut networks = self.unallocated.values().map(|entry| &entry.network);
            let ingress = networks.find(|network| network::is_ingress(network))?;
            Some(ingress.id.as_str())
        });
        match id {
            Some(id) => Ok(Some(id.to_owned())),
            None => Err(Blocked::new(Wait::Networks, AllocError::IngressMissing)),
        }
    }

    /// Returns a network's address allocator, or `Blocked` if the network is not allocated.
    fn ipam(&mut self, network_id: &str) -> Result<&mut Ipam, Blocked> {
        self.ledger.ipam_mut(network_id).ok_or_else(|| {
            let error = match self.unallocated.get(network_id) {
                None => Some(AllocError::NetworkNotFound(network_id.to_owned())),
                Some(entry) => entry
                    .error
                    .clone()
                    .map(|cause| AllocError::NetworkUnallocated {
                        network: network::name(&entry.network).to_owned(),
                        cause: Box::new(cause),
                    }),
            };
            Blocked::new(Wait::Networks, error)
        })
    }

    fn next_address(&mut self, network_id: &str, holder: Holder) -> Result<String, Blocked> {
        match self.ipam(network_id)?.next_free() {
            Ok(address) => Ok(self.claim_address(network_id, address, holder)),
            Err(error) => Err(Blocked::new(Wait::Capacity(network_id.to_owned()), error)),
        }
    }

    fn claim_address(&mut self, network_id: &str, cidr: IpNet, holder: Holder) -> String {
        self.claim(Claim::Address {
            network_id: network_id.to_owned(),
            address: cidr.addr(),
            holder,
        });
        cidr.to_string()
    }

    fn claim(&mut self, claim: Claim) {
        self.ledger.insert(&claim);
        self.tentative_claims.push(claim);
    }
}

fn has_virtual_ips(service: &ServiceInput) -> bool {
    service.spec.as_ref().map(|spec| spec.mode()) != Some(ResolutionMode::Dnsrr)
}

/// Returns whether an object can keep its stored address: the allocator counts the address as used,
/// or its network is node-local.
pub(super) fn can_keep_address(ledger: &Ledger, network_id: &str, address: &str) -> bool {
    ledger.ipam(network_id).is_some_and(|ipam| {
        ipam.is_node_local()
            || parse_address(address).is_some_and(|address| ipam.is_in_use(address))
    })
}
