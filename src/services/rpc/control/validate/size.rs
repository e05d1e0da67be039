//! Limits on the size of what clients store.
//!
//! A log entry holds each changed object whole, and the managers add to an object after they have
//! accepted it: ports and networks to a service and its tasks, revocations to the cluster, a
//! description to a node. These limits leave room for that, so that an accepted object can always
//! be allocated, updated and removed.

use prost::Message as _;

use crate::api::network::{self, is_ingress_port};
use crate::api::types::{Network, PortConfig, Service, ServiceSpec};
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::storage::store::proposal::MAX_REQUEST_BYTES;
use crate::storage::{By, StoreError, Tx};

/// Maximum encoded size of a service's spec with its allocations. One log entry must hold two copies
/// plus overhead: a service with its previous spec, or a task with its replacement.
pub(crate) const SERVICE_BYTES_MAX: usize = MAX_REQUEST_BYTES / 2 - (64 << 10);

/// Maximum encoded size of a node's name and labels. The removal of a host writes up to five copies.
pub(crate) const NODE_LABELS_BYTES_MAX: usize = 64 << 10;

/// Maximum encoded size of the spec of the cluster or a cluster volume, and of the name and labels
/// of a secret or config.
pub(crate) const SPEC_BYTES_MAX: usize = 256 << 10;

/// An upper bound on what an attachment takes besides its network and its config: the addresses, and
/// the subnet of a network that is not allocated yet.
const ATTACHMENT_BYTES: usize = 256;

/// The tag and length that precede a port in a list.
const PORT_HEAD_BYTES: usize = 2;

/// Rejects `what`, such as "the cluster spec", if it has more than `limit` bytes. Something that
/// was stored with more, `stored_bytes`, can be updated as long as it does not grow.
pub(crate) fn check(
    what: &str,
    bytes: usize,
    stored_bytes: usize,
    limit: usize,
) -> ControlResult<()> {
    if bytes > limit.max(stored_bytes) {
        return Err(ControlError::invalid(format!(
            "{what} would take {bytes} bytes, but the limit is {limit}; remove or shorten some \
             labels"
        )));
    }
    Ok(())
}

/// Rejects a service whose tasks would be too large once they have their ports and networks.
/// `spec_bytes` is the size of the spec with its variables filled in.
pub(crate) fn check_allocated(tx: &Tx, spec: &ServiceSpec, spec_bytes: usize) -> ControlResult<()> {
    let ports = &spec.endpoint().ports;
    let bytes = spec_bytes + allocation_bytes(tx, spec)?;
    if bytes > SERVICE_BYTES_MAX && !was_too_large(tx, spec)? {
        return Err(ControlError::invalid(format!(
            "with its {} ports and {} networks, the service would take {bytes} bytes, but the \
             limit is {SERVICE_BYTES_MAX}; publish fewer ports, use the host's network, or attach \
             fewer networks",
            ports.len(),
            network::attachments(spec).count()
        )));
    }
    Ok(())
}

/// Returns true if the service was stored beyond the limit, with ports and networks that take at
/// least as much room. It can then still be updated, scaled and rolled back.
fn was_too_large(tx: &Tx, spec: &ServiceSpec) -> Result<bool, StoreError> {
    let name = spec.annotations().name.clone();
    let Some(stored) = tx.find::<Service>(By::Name(name))?.pop() else {
        return Ok(false);
    };
    let allocated = allocation_bytes(tx, stored.spec())?;
    Ok(stored.spec().encoded_len() + allocated > SERVICE_BYTES_MAX
        && allocation_bytes(tx, spec)? <= allocated)
}

/// Returns the size of what the managers add to a spec for its ports and networks.
fn allocation_bytes(tx: &Tx, spec: &ServiceSpec) -> Result<usize, StoreError> {
    let ports = spec.endpoint().ports.iter();
    Ok(ports.map(port_bytes).sum::<usize>() + network_bytes(tx, spec)?)
}

/// Returns the size of the copies of a port that a task has besides the one in the spec: the
/// allocated port and, in host mode, its node's reports for IPv4 and IPv6.
fn port_bytes(port: &PortConfig) -> usize {
    let allocated = PortConfig {
        published_port: u16::MAX.into(),
        ..port.clone()
    };
    let copies = if is_ingress_port(port) { 1 } else { 3 };
    copies * (PORT_HEAD_BYTES + allocated.encoded_len())
}

/// Returns the size of a task's attachments, each of which holds a copy of its network.
fn network_bytes(tx: &Tx, spec: &ServiceSpec) -> Result<usize, StoreError> {
    let mut bytes = 0;
    for config in network::attachments(spec) {
        let network = tx.get::<Network>(&config.target)?;
        bytes += network.map_or(0, |network| network.encoded_len());
        bytes += config.encoded_len() + ATTACHMENT_BYTES;
    }
    Ok(bytes)
}
