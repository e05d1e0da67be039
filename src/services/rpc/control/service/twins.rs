//! The refusals of a service that would destroy data, or could never start.
//!
//! If `db` is renamed to `postgres` in a stack file and deployed without `--prune`, both services exist.
//! A second database would [wait](crate::services::model::volumes::claims) for the first for ever, so we
//! say that at once. Another program would write beside its *twin*, a service that is the same in
//! everything but its name and image tag. Programs that differ in any setting are often meant to share
//! their files, as the workers of several queues do.

use std::collections::BTreeSet;
use std::path::Path;

use crate::api::labels::AFFINITY_LABEL;
use crate::api::naming::describe_volumes;
use crate::api::types::{Annotations, Node, Service, ServiceSpec, Task};
use crate::api::{constraint, pair, task};
use crate::services::model::remedy::Remedy;
use crate::services::model::volumes::class::{Affinity, DataUse, image_name};
use crate::services::model::volumes::loader::ByVolume;
use crate::services::model::volumes::spec::{Policy, Replica};
use crate::services::model::volumes::stored;
use crate::services::rpc::control::error::{ControlError, ControlResult};
use crate::storage::{By, Derived as _, Lookup, StoreError, Tx};

/// Maximum number of services with the same data that a new one is compared with.
const SERVICES_MAX: usize = 1000;

/// A service that has tasks, and its first replica, whose names stand for those of the others.
struct Writer<'a> {
    service: &'a Service,
    policy: Policy,
    replica: Replica,
}

impl<'a> Writer<'a> {
    /// Returns `None` for a command, for a service that is scaled to 0, and with the label `none`. A
    /// stopped service counts, since it starts with its stack.
    fn of(tx: &Tx, service: &'a Service) -> Result<Option<Writer<'a>>, StoreError> {
        let data = DataUse::of(service.spec());
        let has_tasks = task::replicas(service) > 0 || task::is_global(service);
        let is_guarded = has_tasks && !data.is_command() && !data.is_unguarded();
        let Some(replica) = Replica::of_service(service, 1).filter(|_| is_guarded) else {
            return Ok(None);
        };
        Ok(Some(Writer {
            service,
            policy: stored::policy(tx, service)?,
            replica,
        }))
    }

    /// Returns the data that a twin would also write to. That is empty if the label allows twins.
    fn guarded(&self) -> BTreeSet<&String> {
        let local = self.replica.local_writable(&self.policy);
        local
            .filter(|_| !Affinity::is_waived(self.service.spec()))
            .collect()
    }
}

/// Refuses a new service that would be a second database on some files, or a twin. Only the services
/// for which `is_visible` holds are considered, since the error names the other service.
pub(crate) fn check_new(
    tx: &Tx,
    service: &Service,
    is_visible: impl Fn(&Annotations) -> bool,
) -> ControlResult<()> {
    let Some(new) = Writer::of(tx, service)? else {
        return Ok(());
    };
    let local_files = new.replica.local_files(&new.policy);
    let shared_files = new.replica.shared_files(&new.policy);
    let mut guarded = new.guarded();
    guarded.retain(|_| new.replica.is_stateful(&new.policy));
    let keys = [local_files, shared_files, guarded.first().copied()];
    if keys == [None; 3] {
        return Ok(());
    }
    let find = |index: &mut Lookup<ByVolume>| {
        BTreeSet::from_iter(keys.into_iter().flatten().flat_map(|key| index.ids(key)))
    };

    let name = &new.replica.service;
    for id in Lookup::read_in(tx, find)?.into_iter().take(SERVICES_MAX) {
        let other = tx.get::<Service>(&id)?.unwrap_or_default();
        let Some(old) = Writer::of(tx, &other)?.filter(|it| it.replica.service != *name) else {
            continue;
        };
        let is_on_share =
            shared_files.is_some() && shared_files == old.replica.shared_files(&old.policy);
        let is_database = is_on_share
            || (local_files.is_some() && local_files == old.replica.local_files(&old.policy));
        let is_twin = !guarded.is_empty() && guarded == old.guarded() && is_same(service, &other);
        if !(is_database || is_twin) || !is_visible(other.spec().annotations()) {
            continue;
        }
        if !is_on_share && !can_share_node(tx, service, &other)? {
            continue;
        }

        let database = old.replica.database(&old.policy).filter(|_| is_database);
        let old = &old.replica.service;
        let (fault, alternative) = match database {
            Some(database) => (
                format!(
                    "a database on {}, which a second one would corrupt",
                    describe_volumes(&[&database.volume])
                ),
                format!(
                    "otherwise give it its own volume or directory, mount the data with :ro if it is \
                     only read, or label a program that is no server {AFFINITY_LABEL}=none"
                ),
            ),
            None => (
                format!(
                    "the same program on {}",
                    describe_volumes(&Vec::from_iter(&guarded))
                ),
                format!("if both are meant to write there, add the label {AFFINITY_LABEL}=prefer"),
            ),
        };
        return Err(ControlError::precondition(format!(
            "cannot create service {name}: service {old} runs {fault}; if it replaces that service, \
             add --prune or first run `docker service rm {old}`; {alternative}"
        )));
    }
    Ok(())
}

/// Refuses a spec that keeps a database in an anonymous volume, which each new task gets empty.
pub(super) fn check_named(service: &Service) -> ControlResult<()> {
    let Some(target) = DataUse::of(service.spec()).anonymous_database() else {
        return Ok(());
    };
    Err(ControlError::precondition(format!(
        "cannot deploy service {}: its database is in a volume without a name at {target}, which \
         each deploy replaces with an empty one; {}",
        service.spec().annotations().name,
        Remedy::name_volume(service, target)
    )))
}

/// Returns true if the `new` service may run on a node of `old`. Two databases that are constrained to
/// different nodes may well use the same path.
fn can_share_node(tx: &Tx, new: &Service, old: &Service) -> Result<bool, StoreError> {
    let old_constraints = constraint::from_spec(Some(old.spec().task()));
    let mut nodes = Vec::new();
    for task in tx.find::<Task>(By::ServiceId(old.id.clone()))? {
        if task::is_runnable(&task)
            && let Some(node) = tx.get::<Node>(&task.node_id)?
            && constraint::matches_all(&old_constraints, &node)
        {
            nodes.push(node);
        }
    }

    // A service that has yet to be placed may get any node that its constraints allow.
    if nodes.is_empty() {
        nodes = tx.find::<Node>(By::All)?;
        nodes.retain(|node| {
            pair::engine_id(node).is_none() && constraint::matches_all(&old_constraints, node)
        });
    }

    let constraints = constraint::from_spec(Some(new.spec().task()));
    Ok(nodes
        .iter()
        .any(|node| constraint::matches_all(&constraints, node)))
}

/// Returns true if two services give the same program the same command line, variables and files. The
/// image's tag may differ, since a rename and an upgrade can come in one deploy.
fn is_same(a: &Service, b: &Service) -> bool {
    fn inputs(spec: &ServiceSpec) -> impl PartialEq {
        let it = spec.task().container();
        // The written data has been compared by its clean names.
        let mounts = DataUse::of(spec).mounts.into_iter().map(|data| {
            let source = (!data.is_written()).then_some(&data.mount.source);
            (
                source,
                &data.mount.volume_options().subpath,
                Path::new(&data.mount.target),
            )
        });
        let secrets = it.secrets.iter().map(|it| &it.secret_name);
        let configs = it.configs.iter().map(|it| &it.config_name);
        let sets = [
            BTreeSet::from_iter(&it.env),
            secrets.collect(),
            configs.collect(),
        ];
        let command = (&it.command, &it.args, &it.dir, &it.user, &it.hostname);
        (image_name(it), command, sets, BTreeSet::from_iter(mounts))
    }
    inputs(a.spec()) == inputs(b.spec())
}
