//! Warnings about a second replica that writes to a service's data.
//!
//! Several replicas may share their files on purpose, as web servers do. So nothing is refused, and
//! a warning is given only for the write that adds the writer.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::api::constraint;
use crate::api::naming::{describe_volumes, is_directory};
use crate::api::types::port_config::PublishMode;
use crate::api::types::{Node, Service};
use crate::api::{pair, task};
use crate::services::model::volumes::class::{Affinity, DataUse};
use crate::services::model::volumes::spec::{Policy, Replica};
use crate::storage::{By, ReadTx, StoreError};

/// Warns if a write makes several replicas share data, as when a database is scaled to 2.
pub(super) fn describe_replicas(
    view: &ReadTx,
    service: &Service,
    policy: &Policy,
    old: Option<&Service>,
) -> Result<Option<String>, StoreError> {
    let name = &service.spec().annotations().name;
    let replicas = task::replicas(service);
    let was_single = old.is_some_and(|old| task::replicas(old) == 1);
    let mut shared = common_data(service, policy);
    if shared.is_empty() {
        return Ok(None);
    }

    // The replicas of a database never share their files, but do share the service's clients.
    if DataUse::of(service.spec()).is_database() {
        return Ok(was_single.then(|| {
            format!(
                "service {name} now has {replicas} replicas, and each new one starts an empty database \
                 on another node; unless they form a cluster: `docker service scale {name}=1`"
            )
        }));
    }

    // One host can have two node objects, of which only the Engine runs tasks.
    let mut nodes = view.find::<Node>(By::All)?;
    nodes.retain(|node| pair::engine_id(node).is_none() && !task::is_drained(node));

    if let Some(node_count) = crowded_nodes(service, &nodes) {
        if let Some(old) = old
            && crowded_nodes(old, &nodes).is_some()
        {
            shared = &shared - &common_data(old, policy);
        }
        return Ok(shared.first().map(|data| {
            let data = describe_volumes(&[data]);
            format!(
                "service {name} runs several replicas on one node, which all write to {data}; if \
                 it is a database, that corrupts it: `docker service scale {name}={node_count}`"
            )
        }));
    }

    // The replicas can spread. That is no better for a database that was alone with its volume.
    if !was_single {
        return Ok(None);
    }
    let volume = shared.iter().find(|data| !is_directory(data));
    Ok(volume.map(|volume| {
        format!(
            "service {name} now has {replicas} replicas, which share volume {volume} on one node \
             and have separate copies on others; if it is a database: `docker service scale {name}=1`"
        )
    }))
}

/// Returns the data on a node's own disk that any two replicas on that node would both write to.
fn common_data(service: &Service, policy: &Policy) -> BTreeSet<String> {
    let spec = service.spec();
    let mut ports = spec.endpoint().ports.iter();
    let has_host_port =
        ports.any(|port| port.publish_mode() == PublishMode::Host && port.published_port != 0);
    let is_one_per_node = has_host_port || spec.task().placement().max_replicas == 1;

    if task::replicas(service) < 2 || is_one_per_node || Affinity::is_waived(spec) {
        return BTreeSet::new();
    }

    let replica = Replica::of_service(service, 1).unwrap_or_default();
    let local = replica.local_writable(policy);
    local
        .filter(|name| !replica.per_slot.contains(name))
        .cloned()
        .collect()
}

/// Returns the number of nodes that a service may use, if they are too few to keep its replicas
/// apart.
///
/// Web servers often outnumber their nodes. So several nodes count as too few only if the service's
/// label declares a database.
fn crowded_nodes(service: &Service, nodes: &[Arc<Node>]) -> Option<u64> {
    let constraints = constraint::from_spec(Some(service.spec().task()));
    let allowed = nodes
        .iter()
        .filter(|node| constraint::matches_all(&constraints, node));
    let count = allowed.count().max(1) as u64;

    let is_database = Affinity::labelled(service.spec()) == Some(Affinity::Require);
    (task::replicas(service) > count && (count == 1 || is_database)).then_some(count)
}
