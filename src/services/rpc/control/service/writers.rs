//! Warnings about a second replica that writes to a service's data.
//!
//! Several replicas may share their files on purpose, as web servers do. So nothing is refused, and
//! a warning is given only for the write that adds the writer.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::api::constraint;
use crate::api::naming::{describe_volumes, is_directory};
use crate::api::types::port_config::PublishMode;
use crate::api::types::{Mount, Node, Service, mount};
use crate::api::{pair, task};
use crate::services::model::volumes::directories::host_path;
use crate::services::model::volumes::servers::keeps_data;
use crate::services::model::volumes::spec::{Affinity, data_mounts, is_local_volume};
use crate::storage::{By, ReadTx, StoreError};

/// Returns the name of the volume, or the path of the directory, in which a mount keeps user data.
///
/// Returns `None` for a cluster volume, whose writers the scheduler limits, and for a template such
/// as `data-{{.Task.Slot}}`, which exists to keep writers apart.
pub(super) fn data_name(mount: &Mount) -> Option<&str> {
    let volume = (mount.r#type() == mount::Type::Volume).then_some(mount.source.as_str());
    let name = host_path(mount).or(volume)?;
    (keeps_data(mount) && !name.contains("{{")).then_some(name)
}

/// Warns if a write makes several replicas share data, as when a database is scaled to 2.
pub(super) fn describe_replicas(
    view: &ReadTx,
    service: &Service,
    old: Option<&Service>,
) -> Result<Option<String>, StoreError> {
    let mut shared = common_data(service);
    if shared.is_empty() {
        return Ok(None);
    }

    // One host can have two node objects, of which only the Engine runs tasks.
    let mut nodes = view.find::<Node>(By::All)?;
    nodes.retain(|node| pair::engine_id(node).is_none() && !task::is_drained(node));

    let name = &service.spec().annotations().name;
    let replicas = task::replicas(service);
    if let Some(node_count) = crowded_nodes(service, &nodes) {
        if let Some(old) = old
            && crowded_nodes(old, &nodes).is_some()
        {
            shared = &shared - &common_data(old);
        }
        return Ok(shared.first().map(|data| {
            let data = describe_volumes(&[data]);
            format!(
                "service {name} runs several replicas on one node, which all write to {data}; if \
                 it is a database, that corrupts it: docker service scale {name}={node_count}"
            )
        }));
    }

    // The replicas can spread. That is no better for a database that was alone with its volume.
    if old.is_none_or(|old| task::replicas(old) != 1) {
        return Ok(None);
    }
    let volume = shared.iter().find(|data| !is_directory(data));
    Ok(volume.map(|volume| {
        format!(
            "service {name} now has {replicas} replicas, which share volume {volume} on one node \
             and have separate copies on others; if it is a database: docker service scale {name}=1"
        )
    }))
}

/// Returns the data on a node's own disk that any two replicas on that node would both write to.
fn common_data(service: &Service) -> BTreeSet<&str> {
    let spec = service.spec();
    let mut ports = spec.endpoint().ports.iter();
    let has_host_port =
        ports.any(|port| port.publish_mode() == PublishMode::Host && port.published_port != 0);
    let is_one_per_node = has_host_port || spec.task().placement().max_replicas == 1;

    if task::replicas(service) < 2 || is_one_per_node || Affinity::is_waived(spec) {
        return BTreeSet::new();
    }

    data_mounts(spec.task())
        .filter(|mount| is_on_node(mount))
        .filter_map(data_name)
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

/// Returns true if each node has its own data for this mount, unlike with NFS or a plugin.
pub(super) fn is_on_node(mount: &Mount) -> bool {
    is_local_volume(mount) || host_path(mount).is_some()
}
