//! Allocation failures. Users see their texts in API errors and in `Task.status.err`.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::services::model::facts::AllocationFailure;

/// The reason why a network, service, task or node cannot be allocated. Networks and services are
/// identified by name, except in `NetworkNotFound` and `DuplicateIngress`, which hold an ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AllocError {
    #[error("{0}")]
    InvalidSpec(String),
    #[error(
        "Pool overlaps with other one on this address space: {subnet} overlaps {other} of \
         network {owner}"
    )]
    SubnetOverlap {
        subnet: IpNet,
        other: IpNet,
        owner: String,
    },
    #[error(
        "all predefined address pools have been fully subnetted: no free /{prefix_len} in \
         {pools}; remove a network or specify a subnet"
    )]
    SubnetsExhausted { prefix_len: u32, pools: String },
    #[error("VXLAN ID {id} is in use by network {owner}")]
    VxlanIdInUse { id: u32, owner: String },
    #[error("ingress network ({0}) is already present")]
    DuplicateIngress(String),
    #[error("ingress network is missing")]
    IngressMissing,
    #[error("network {0} not found")]
    NetworkNotFound(String),
    #[error("waiting for network {network}: {cause}")]
    NetworkUnallocated {
        network: String,
        cause: Box<AllocError>,
    },
    #[error("network {network}: 0 of {capacity} addresses free")]
    AddressesExhausted { network: String, capacity: u128 },
    #[error(
        "network {network}: 0 of {capacity} addresses free (and {reserved_for_nodes} reserved for \
         nodes that may attach)"
    )]
    AddressesReservedForNodes {
        network: String,
        capacity: u128,
        reserved_for_nodes: u128,
    },
    #[error("network {network}: address {address} is already in use")]
    AddressInUse { network: String, address: IpAddr },
    #[error("network {network}: address {address} is not in any of its subnets")]
    AddressOutOfRange { network: String, address: String },
    #[error("port {port}/{protocol} is in use by service {owner}")]
    PortInUse {
        port: u32,
        protocol: String,
        owner: String,
    },
    #[error("0 of {capacity} dynamic {protocol} ports free; specify a published port")]
    PortsExhausted { protocol: String, capacity: u128 },
}

impl AllocError {
    pub(super) fn metric_label(&self) -> &'static str {
        match self {
            Self::InvalidSpec(_) | Self::AddressOutOfRange { .. } => "invalid_spec",
            Self::SubnetOverlap { .. } | Self::VxlanIdInUse { .. } | Self::DuplicateIngress(_) => {
                "network_conflict"
            }
            Self::SubnetsExhausted { .. } => "subnets_exhausted",
            Self::IngressMissing | Self::NetworkNotFound(_) | Self::NetworkUnallocated { .. } => {
                "network_unavailable"
            }
            Self::AddressesExhausted { .. } | Self::AddressesReservedForNodes { .. } => {
                "addresses_exhausted"
            }
            Self::AddressInUse { .. } => "address_in_use",
            Self::PortInUse { .. } => "port_in_use",
            Self::PortsExhausted { .. } => "ports_exhausted",
        }
    }

    pub(super) fn lack(&self) -> AllocationFailure {
        match self {
            Self::AddressesExhausted { .. } | Self::AddressesReservedForNodes { .. } => {
                AllocationFailure::FreeAddress
            }
            Self::AddressInUse { .. } | Self::AddressOutOfRange { .. } => {
                AllocationFailure::RequestedAddress
            }
            Self::PortInUse { .. } | Self::PortsExhausted { .. } => AllocationFailure::Port,
            Self::IngressMissing => AllocationFailure::Ingress,
            _ => AllocationFailure::Network,
        }
    }
}
