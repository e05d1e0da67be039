//! Warnings about a second writer to a service's data: another replica, or another service.
//!
//! A spec does not say whether it describes a database, and web servers share their files on
//! purpose. So nothing is refused, and a warning is given only for the write that adds the writer.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use crate::api::constraint;
use crate::api::naming::node_display_name;
use crate::api::types::port_config::PublishMode;
use crate::api::types::{Mount, Node, Service, Task, TaskSpec, mount};
use crate::api::{pair, task};
use crate::services::model::volumes::spec::{
    Affinity, Policy, data_mounts, host_path, is_local_volume,
};
use crate::storage::{By, ReadTx, StoreError};

/// Maximum number of services among which a twin is sought. No index helps with that, so in a
/// larger cluster the search would slow down every creation.
const SERVICES_MAX: usize = 1000;

/// The data that a mount writes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum_macros::Display)]
enum Data<'a> {
    #[strum(to_string = "volume {0}")]
    Volume(&'a str),
    #[strum(to_string = "{0}")]
    HostPath(&'a str),
}

impl<'a> Data<'a> {
    /// Returns `None` for a cluster volume, whose writers the scheduler limits, and for a template
    /// such as `data-{{.Task.Slot}}`, which exists to keep writers apart.
    fn of(mount: &'a Mount) -> Option<Data<'a>> {
        let source = host_path(mount).unwrap_or(&mount.source);
        if source.contains("{{") {
            return None;
        }
        if host_path(mount).is_some() {
            return Some(Data::HostPath(source));
        }
        (mount.r#type() == mount::Type::Volume).then_some(Data::Volume(source))
    }

    fn is_same(self, other: Data<'_>) -> bool {
        match (self, other) {
            (Data::HostPath(a), Data::HostPath(b)) => Path::new(a) == Path::new(b),
            _ => self == other,
        }
    }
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
    let volume = shared.iter().find(|data| matches!(data, Data::Volume(_)));
    Ok(volume.map(|volume| {
        format!(
            "service {name} now has {replicas} replicas, which share {volume} on one node and \
             have separate copies on others; if it is a database: docker service scale {name}=1"
        )
    }))
}

/// Returns the data on a node's own disk that any two replicas on that node would both write to.
fn common_data(service: &Service) -> BTreeSet<Data<'_>> {
    let spec = service.spec();
    let mut ports = spec.endpoint().ports.iter();
    let has_host_port =
        ports.any(|port| port.publish_mode() == PublishMode::Host && port.published_port != 0);
    let is_one_per_node = has_host_port || spec.task().placement().max_replicas == 1;

    // These labels declare a proxy, a cache or shared storage.
    let is_declared_harmless = matches!(
        Affinity::labelled(spec),
        Some(Affinity::Prefer | Affinity::None)
    );
    if task::replicas(service) < 2 || is_one_per_node || is_declared_harmless {
        return BTreeSet::new();
    }

    data_mounts(spec.task())
        .filter(|mount| is_on_node(mount))
        .filter_map(Data::of)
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

/// Warns if a new service can write to the data of its *twin*: a service that runs the same
/// program, as after a database was renamed in a stack file.
///
/// This covers the data whose location is not recorded, such as that of bind mounts. For the other
/// volumes, the caller knows on which node the new service will run.
pub(super) fn describe_unrecorded_twin(
    view: &ReadTx,
    new: &Service,
    policy: &Policy,
) -> Result<Option<String>, StoreError> {
    let mounts: Vec<&Mount> = data_mounts(new.spec().task())
        .filter(|mount| !(is_local_volume(mount) && policy.is_recorded()))
        .collect();
    let has_tasks = task::replicas(new) > 0 || task::is_global(new);
    if mounts.is_empty()
        || !has_tasks
        || task::is_job(new)
        || view.count::<Service>(By::All)? > SERVICES_MAX
    {
        return Ok(None);
    }

    // A web server and its workers often share an image and a directory, but not their command.
    let mut twins = view.find::<Service>(By::All)?;
    twins.retain(|other| {
        other.id != new.id
            && image_name(other) == image_name(new)
            && program(other.spec().task()).eq(program(new.spec().task()))
    });

    for twin in twins {
        for mount in &mounts {
            let Some(data) = Data::of(mount) else {
                continue;
            };
            let mut twin_data = data_mounts(twin.spec().task()).filter_map(Data::of);
            if twin_data.any(|other| data.is_same(other))
                && let Some(node) = node_of_rival(view, new, mount, &twin)?
            {
                let name = &new.spec().annotations().name;
                let twin = &twin.spec().annotations().name;
                return Ok(Some(format!(
                    "service {name} can write to {data} while service {twin} does on node {}, \
                     which corrupts a database; if it replaces that service: docker service rm \
                     {twin}",
                    node_display_name(&node)
                )));
            }
        }
    }
    Ok(None)
}

/// Returns the node of a task of `twin` whose data the `new` service can reach through `mount`. Two
/// databases that are constrained to different nodes may well use the same path.
fn node_of_rival(
    view: &ReadTx,
    new: &Service,
    mount: &Mount,
    twin: &Service,
) -> Result<Option<Arc<Node>>, StoreError> {
    let constraints = constraint::from_spec(Some(new.spec().task()));
    for task in view.find::<Task>(By::ServiceId(twin.id.clone()))? {
        if task::is_runnable(&task)
            && !task::is_completed_job_task(&task)
            && let Some(node) = view.get::<Node>(&task.node_id)?
            && (!is_on_node(mount) || constraint::matches_all(&constraints, &node))
        {
            return Ok(Some(node));
        }
    }
    Ok(None)
}

/// Returns true if each node has its own data for this mount, unlike with NFS or a plugin.
fn is_on_node(mount: &Mount) -> bool {
    is_local_volume(mount) || host_path(mount).is_some()
}

/// Returns `postgres` for a service with the image `example.com/library/postgres:17`.
pub(super) fn image_name(service: &Service) -> Option<&str> {
    let name = service.spec().task().container().image.rsplit('/').next()?;
    name.split([':', '@']).next()
}

/// Returns the words of a container's command up to its first option.
fn program(spec: &TaskSpec) -> impl Iterator<Item = &String> {
    let container = spec.container();
    let words = container.command.iter().chain(&container.args);
    words.take_while(|word| !word.starts_with('-'))
}
