//! The guard against a *twin*: a new service that runs the same program on the same data as an
//! existing one.
//!
//! If `db` is renamed to `postgres` in a stack file and deployed without `--prune`, both services
//! exist, and both would write to one volume for good. A twin that is the same in every setting is
//! therefore refused. One that differs in a variable or an option is often meant to share the files,
//! as the workers of several queues do, and only gets a warning.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::writers::{data_name, is_on_node};
use crate::api::labels::AFFINITY_LABEL;
use crate::api::naming::describe_volumes;
use crate::api::types::{Annotations, ContainerSpec, Node, Service, ServiceSpec, Task};
use crate::api::{constraint, pair, task};
use crate::services::model::volumes::servers::{image_name, keeps_data};
use crate::services::model::volumes::spec::{
    Affinity, data_mounts, is_database, is_local_volume, is_stateful, named_mounts,
};
use crate::services::model::volumes::stored;
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::storage::{By, Query, Source, StoreError};

/// Maximum number of services among which a twin is sought. No index helps with that, so in a
/// larger cluster the search would slow down every creation. Only the records of the local
/// volumes are consulted there.
const SERVICES_MAX: usize = 1000;

/// Maximum number of a service's mounts that are compared.
const MOUNTS_MAX: usize = 64;

/// A new service, and an existing one with which it would share data.
pub(crate) struct Twin {
    new_name: String,
    old: Arc<Service>,
    /// The description of the common volume or directory.
    data: String,
    is_refused: bool,
}

impl Twin {
    /// Returns the name and the labels of the existing service.
    pub(crate) fn existing(&self) -> &Annotations {
        self.old.spec().annotations()
    }

    pub(crate) fn warning(&self) -> String {
        let (new, old, data) = (&self.new_name, &self.existing().name, &self.data);
        format!(
            "service {new} can write to {data} while service {old} does, which corrupts a \
             database; if it replaces that service: docker service rm {old}"
        )
    }

    /// Fails if the new service must be refused.
    pub(crate) fn admit(&self) -> ControlResult<()> {
        if !self.is_refused {
            return Ok(());
        }
        let (new, old, data) = (&self.new_name, &self.existing().name, &self.data);
        Err(ControlError::precondition(format!(
            "cannot create service {new}: service {old} runs the same program on {data}, and a \
             second writer corrupts a database; if it replaces that service, add --prune or first \
             run `docker service rm {old}`; if both are meant to write there, add the label \
             {AFFINITY_LABEL}=none"
        )))
    }
}

/// A volume or a host path in which a service may keep data that tolerates no second writer.
struct Written {
    /// The volume's name or the path. Spellings of one path compare as equal.
    source: PathBuf,
    target: PathBuf,
    is_on_node: bool,
    /// Whether the data ties the service to a node, or is that of a database server.
    is_guarded: bool,
}

/// Returns a twin of the service that would be created with this ID and spec.
pub(crate) fn of_spec(
    source: &impl Source,
    id: String,
    spec: ServiceSpec,
) -> Result<Option<Twin>, StoreError> {
    let new = Service {
        id,
        spec: Some(spec),
        ..Service::default()
    };
    find(source, source, &new)
}

/// Returns a twin of the `new` service, preferring one that must be refused.
///
/// The specs come from `view`, and the nodes of tasks from `before`. For a single write, both are the
/// same. A plan passes the states after and before its deploy, so that the result depends neither on
/// the order in which the CLI sends the services, nor on how far the scheduler has come.
pub(crate) fn find<S: Source>(
    view: &S,
    before: &S,
    new: &Service,
) -> Result<Option<Twin>, StoreError> {
    let name = &new.spec().annotations().name;
    let written = written_by(view, new)?;
    if written.is_empty() {
        return Ok(None);
    }

    let mut others = candidates(view, &written)?;
    others.retain(|other| other.spec().annotations().name != *name && is_same_program(other, new));
    others.sort_by_cached_key(|other| other.spec().annotations().name.clone());

    let mut found = None;
    for other in others {
        // Two services that one deploy creates get one warning between them.
        let other_name = &other.spec().annotations().name;
        if other_name > name && before.get::<Service>(&other.id)?.is_none() {
            continue;
        }

        // Once there is a warning, only a twin that must be refused is still of interest. That needs
        // identical settings.
        let is_same = has_same_settings(new, &other);
        if found.is_some() && !is_same {
            continue;
        }

        let theirs = written_by(view, &other)?;
        let is_waived = Affinity::is_waived(new.spec()) || Affinity::is_waived(other.spec());
        let are_distinct = has_own_data(&written, &theirs) && has_own_data(&theirs, &written);
        let may_refuse = is_same && !is_waived && !are_distinct;
        for own in &written {
            let Some(common) = theirs.iter().find(|it| it.source == own.source) else {
                continue;
            };
            if own.is_on_node && !can_share_node(before, new, &other)? {
                continue;
            }

            let twin = Twin {
                new_name: name.clone(),
                old: Arc::clone(&other),
                data: describe_volumes(&[own.source.to_string_lossy()]),
                is_refused: may_refuse && own.is_guarded && own.target == common.target,
            };
            if twin.is_refused {
                return Ok(Some(twin));
            }
            found.get_or_insert(twin);
        }
    }
    Ok(found)
}

/// Returns true if a service has data that the `others` lack. Two Redis servers with a volume each
/// are no twins, even if both bind one `redis.conf` without `:ro`.
fn has_own_data(own: &[Written], others: &[Written]) -> bool {
    let is_common = |data: &Written| others.iter().any(|other| other.source == data.source);
    !own.iter().all(is_common)
}

/// Returns the data of a service that may tolerate no second writer. A job, a one-off command and a
/// service that is scaled to 0 have none. A stopped service has, since it starts with its stack.
fn written_by(source: &impl Source, service: &Service) -> Result<Vec<Written>, StoreError> {
    let policy = stored::policy(source, service)?;
    let has_tasks = task::replicas(service) > 0 || task::is_global(service);
    if !has_tasks || task::is_job(service) || policy.is_one_off {
        return Ok(Vec::new());
    }

    // The first replica's names stand for a template such as `data-{{.Task.Slot}}`.
    let mut written = Vec::new();
    if is_stateful(service, &policy) {
        let mut mounts = named_mounts(service);
        mounts.retain(|(_, mount)| !mount.readonly);
        written.extend(mounts.into_iter().map(|(name, mount)| Written {
            is_on_node: policy.is_local(&name),
            source: name.into(),
            target: mount.target.clone().into(),
            is_guarded: true,
        }));
    }

    // Add the other writable mounts, such as NFS volumes. Skip the local volumes: those of a stateful
    // service were added above, and several replicas share theirs on purpose.
    let is_database = is_database(service.spec());
    for mount in data_mounts(service.spec().task()).take(MOUNTS_MAX) {
        if let Some(data) = data_name(mount)
            && !(is_local_volume(mount) && policy.is_recorded())
            && written
                .iter()
                .all(|it| it.target != Path::new(&mount.target))
        {
            written.push(Written {
                source: data.into(),
                target: mount.target.clone().into(),
                is_on_node: is_on_node(mount) && policy.is_local(data),
                is_guarded: is_database,
            });
        }
    }
    Ok(written)
}

/// Returns all services or, beyond [`SERVICES_MAX`], those that have written to this data.
fn candidates(source: &impl Source, written: &[Written]) -> Result<Vec<Arc<Service>>, StoreError> {
    if source.count::<Service>(By::All)? <= SERVICES_MAX {
        return source.find::<Service>(By::All);
    }

    let mut names = BTreeSet::new();
    for data in written.iter().filter(|data| data.is_on_node) {
        let query = Query::volumes_named(&data.source.to_string_lossy());
        source.each_record(query, |volume| {
            names.extend(volume.record.copies.into_iter().map(|copy| copy.service));
        })?;
    }

    let mut services = Vec::new();
    for name in names.into_iter().take(SERVICES_MAX) {
        services.extend(source.find::<Service>(By::Name(name))?);
    }
    Ok(services)
}

/// Returns true if the `new` service may run on a node of `twin`. Two databases that are constrained
/// to different nodes may well use the same path.
fn can_share_node(view: &impl Source, new: &Service, twin: &Service) -> Result<bool, StoreError> {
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

fn container(service: &Service) -> &ContainerSpec {
    service.spec().task().container()
}

/// Returns true if two services of one program get the same command line, variables and files. The
/// image's tag may differ, since a rename and an upgrade can come in one deploy.
///
/// Two database servers can share a volume only in different directories. So of their variables
/// only paths count, such as `PGDATA`. A rename often changes another, such as `DB_HOST` in an
/// `env_file` of the whole stack.
fn has_same_settings(a: &Service, b: &Service) -> bool {
    fn inputs(container: &ContainerSpec, are_servers: bool) -> [BTreeSet<&String>; 4] {
        let variables = container.env.iter();
        let files = container.mounts.iter().filter(|mount| !keeps_data(mount));
        [
            variables
                .filter(|it| !are_servers || it.contains("=/"))
                .collect(),
            files.map(|it| &it.source).collect(),
            container.secrets.iter().map(|it| &it.secret_name).collect(),
            container.configs.iter().map(|it| &it.config_name).collect(),
        ]
    }

    let are_servers = is_database(a.spec()) && is_database(b.spec());
    let (a, b) = (container(a), container(b));
    (&a.command, &a.args, &a.dir, &a.user) == (&b.command, &b.args, &b.dir, &b.user)
        && inputs(a, are_servers) == inputs(b, are_servers)
}

/// Returns true if two services run the same program, whatever its version and settings. A web
/// server and its workers often share an image and a volume, but not their command.
fn is_same_program(a: &Service, b: &Service) -> bool {
    image_name(container(a)) == image_name(container(b)) && command_words(a).eq(command_words(b))
}

/// Returns the words of a container's command, without options and settings such as `fsync=on` or
/// `256mb`. Other words count even after an option, as in `celery -A shop worker` or `sh -c SCRIPT`.
fn command_words(service: &Service) -> impl Iterator<Item = &String> {
    let container = container(service);
    let words = container.command.iter().chain(&container.args);
    words.filter(|word| {
        let is_assignment = word.contains('=') && !word.contains(char::is_whitespace);
        !is_assignment && !word.starts_with(|first: char| first == '-' || first.is_ascii_digit())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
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
