//! Warnings about a second writer to a service's data: another replica, or another service.
//!
//! A spec does not say whether it describes a database, and web servers share their files on
//! purpose. So nothing is refused, and a warning is given only for the write that adds the writer.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use crate::api::constraint;
use crate::api::types::port_config::PublishMode;
use crate::api::types::{Mount, Node, Service, Task, mount};
use crate::api::{pair, stack, task};
use crate::services::model::volumes::spec::{
    Affinity, Replica, data_mounts, host_path, is_local_volume,
};
use crate::services::model::volumes::stored;
use crate::storage::{By, Query, ReadTx, Source as _, StoreError};

/// Maximum number of services among which a twin is sought. No index helps with that, so in a
/// larger cluster the search would slow down every creation. Only the records of the local
/// volumes are consulted there.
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

/// Warns if a `new` service can write to the data of its *twin*: a service that runs the same
/// program, as after a database was renamed in a stack file.
///
/// The specs come from `view`, and the nodes of tasks from `before`. For a single write, both are the
/// same. A plan passes the states after and before its deploy, so that the result depends neither on
/// the order in which the CLI sends the services, nor on how far the scheduler has come.
pub(crate) fn describe_twin(
    view: &ReadTx,
    before: &ReadTx,
    new: &Service,
) -> Result<Option<String>, StoreError> {
    let name = &new.spec().annotations().name;
    let mounts = exclusive_mounts(view, new)?;
    if mounts.is_empty() {
        return Ok(None);
    }

    let mut twins = possible_twins(view, &mounts)?;
    twins.retain(|other| other.id != new.id && is_same_program(other, new));
    twins.sort_by_cached_key(|twin| twin.spec().annotations().name.clone());

    for twin in twins {
        // Two services that one deploy creates get one warning between them.
        let twin_name = &twin.spec().annotations().name;
        if twin_name > name && before.get::<Service>(&twin.id)?.is_none() {
            continue;
        }

        let twin_mounts = exclusive_mounts(view, &twin)?;
        let twin_data: Vec<Data<'_>> = twin_mounts.iter().filter_map(Data::of).collect();
        for mount in &mounts {
            if let Some(data) = Data::of(mount)
                && twin_data.iter().any(|other| data.is_same(*other))
                && (!is_on_node(mount) || can_share_node(before, new, &twin)?)
            {
                return Ok(Some(format!(
                    "service {name} can write to {data} while service {twin_name} does, which \
                     corrupts a database; if it replaces that service: docker service rm \
                     {twin_name}"
                )));
            }
        }
    }
    Ok(None)
}

/// Returns the mounts in which a service may keep data that tolerates no second writer. A job, or a
/// service that is to run no task, has none.
fn exclusive_mounts(view: &ReadTx, service: &Service) -> Result<Vec<Mount>, StoreError> {
    let has_tasks = task::replicas(service) > 0 || task::is_global(service);
    if !has_tasks || task::is_job(service) || stack::is_stopped(service.spec()) {
        return Ok(Vec::new());
    }

    let policy = stored::policy(view, service)?;
    let mut mounts: Vec<Mount> = data_mounts(service.spec().task())
        .filter(|mount| !(is_local_volume(mount) && policy.is_recorded()))
        .cloned()
        .collect();

    // Of the volumes that are recorded, only those with a home count: three web servers share their
    // cache anyway. The first replica's names stand for a template such as `data-{{.Task.Slot}}`.
    if let Some(replica) = Replica::of_service(service, 1)
        && replica.is_stateful(&policy)
    {
        mounts.extend(replica.writable.into_iter().map(|source| Mount {
            r#type: mount::Type::Volume as i32,
            source,
            ..Mount::default()
        }));
    }
    Ok(mounts)
}

/// Returns all services or, beyond [`SERVICES_MAX`], those that have written to these volumes.
fn possible_twins(view: &ReadTx, mounts: &[Mount]) -> Result<Vec<Arc<Service>>, StoreError> {
    if view.count::<Service>(By::All)? <= SERVICES_MAX {
        return view.find::<Service>(By::All);
    }

    let mut names = BTreeSet::new();
    for mount in mounts.iter().filter(|mount| is_local_volume(mount)) {
        view.each_record(Query::volumes_named(&mount.source), |volume| {
            names.extend(volume.record.copies.into_iter().map(|copy| copy.service));
        })?;
    }

    let mut services = Vec::new();
    for name in names.into_iter().take(SERVICES_MAX) {
        services.extend(view.find::<Service>(By::Name(name))?);
    }
    Ok(services)
}

/// Returns true if the `new` service may run on a node of `twin`. Two databases that are constrained
/// to different nodes may well use the same path.
fn can_share_node(view: &ReadTx, new: &Service, twin: &Service) -> Result<bool, StoreError> {
    let twin_constraints = constraint::from_spec(Some(twin.spec().task()));
    let mut nodes = Vec::new();
    for task in view.find::<Task>(By::ServiceId(twin.id.clone()))? {
        if task::is_runnable(&task)
            && let Some(node) = view.get::<Node>(&task.node_id)?
            && constraint::matches_all(&twin_constraints, &node)
        {
            nodes.push(node);
        }
    }

    // A twin that has yet to be placed may get any node that its constraints allow.
    if nodes.is_empty() {
        nodes = view.find::<Node>(By::All)?;
        nodes.retain(|node| {
            pair::engine_id(node).is_none() && constraint::matches_all(&twin_constraints, node)
        });
    }

    let constraints = constraint::from_spec(Some(new.spec().task()));
    Ok(nodes
        .iter()
        .any(|node| constraint::matches_all(&constraints, node)))
}

/// Returns true if each node has its own data for this mount, unlike with NFS or a plugin.
fn is_on_node(mount: &Mount) -> bool {
    is_local_volume(mount) || host_path(mount).is_some()
}

/// Returns true if two services run the same program, whatever its version and settings. A web
/// server and its workers often share an image and a volume, but not their command.
fn is_same_program(a: &Service, b: &Service) -> bool {
    image_name(a) == image_name(b) && command_words(a).eq(command_words(b))
}

/// Returns `postgres` for a service with the image `example.com/library/postgres:17`.
fn image_name(service: &Service) -> Option<&str> {
    let name = service.spec().task().container().image.rsplit('/').next()?;
    name.split([':', '@']).next()
}

/// Returns the words of a container's command, without options and settings such as `fsync=on` or
/// `256mb`. Other words count even after an option, as in `celery -A shop worker` or `sh -c SCRIPT`.
fn command_words(service: &Service) -> impl Iterator<Item = &String> {
    let container = service.spec().task().container();
    let words = container.command.iter().chain(&container.args);
    words.filter(|word| {
        let is_assignment = word.contains('=') && !word.contains(char::is_whitespace);
        !is_assignment && !word.starts_with(|first: char| first == '-' || first.is_ascii_digit())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::ContainerSpec;
    use crate::api::types::task_spec::Runtime;

    /// Returns a service for `IMAGE,ARGUMENT,...`.
    fn service(line: &str) -> Service {
        let mut words = line.split(',').map(str::to_owned);
        let container = ContainerSpec {
            image: words.next().unwrap(),
            args: words.collect(),
            ..Default::default()
        };
        let mut service = Service::default();
        let task = service
            .spec
            .get_or_insert_default()
            .task
            .get_or_insert_default();
        task.runtime = Some(Runtime::Container(container));
        service
    }

    #[test]
    fn program_is_the_image_and_the_command_without_its_settings() {
        for (a, b) in [
            ("postgres:16", "example.com/library/postgres:17"),
            ("postgres,-c,fsync=on", "postgres"),
            ("redis,--maxmemory,1gb", "redis,--maxmemory,2gb"),
        ] {
            assert!(is_same_program(&service(a), &service(b)), "{a} and {b}");
        }

        for (a, b) in [
            ("postgres", "backup"),
            ("shop", "shop,worker"),
            ("shop,celery,-A,shop,worker", "shop,celery,-A,shop,beat"),
            ("shop,python,-m,web", "shop,python,-m,worker"),
            ("shop,sh,-c,A=1 serve", "shop,sh,-c,A=1 work"),
        ] {
            assert!(!is_same_program(&service(a), &service(b)), "{a} and {b}");
        }
    }
}
