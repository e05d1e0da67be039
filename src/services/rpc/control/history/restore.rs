//! Restoring objects from the history or from a backup.
//!
//! A stack can exceed the size of one transaction. All steps are therefore first tried in one
//! transaction that is never proposed, which finds every obstacle, and then run one by one. A step
//! whose object is already as desired changes nothing, so an interrupted restore can be repeated.

use std::sync::Arc;
use std::time::Duration;

use crate::api::admin::{
    HistoryRecord, HistorySelection, RestoreHistoryRequest, RestoreHistoryResponse, RestoreStep,
};
use crate::api::change::{ChangeKind, set_pull_options};
use crate::api::ids;
use crate::api::stack;
use crate::api::task::data_references;
use crate::api::types::privileges::credential_spec::Source;
use crate::api::types::*;
use crate::services::model::history::{query, stack_of};
use crate::services::model::registries::{find_login, registry_of};
use crate::services::model::rollout::policy::carry_over_budget;
use crate::services::model::volumes::diagnosis;
use crate::services::model::volumes::homes::Homes;
use crate::services::model::volumes::spec::Replica;
use crate::services::model::volumes::{decision, pin, shares, tasks};
use crate::services::rpc::control::service::ports::PortClaim;
use crate::services::rpc::control::service::update::ServiceUpdate;
use crate::services::rpc::control::versions::{self, Versioned};
use crate::services::rpc::control::{
    ControlError, ControlResult, ControlService, create_named, fetch, network, service, validate,
};
use crate::storage::{AnyObject, By, ReadTx, StoreError, StoreObject, Tx};

/// The kinds that can be restored, in an order in which each follows those that it refers to.
const KINDS: [&str; 4] = ["network", "config", "secret", "service"];
const NOT_RESTORABLE: &str = "only services, secrets, configs and networks can be restored";

/// Maximum wait for the tasks of a removed network to stop.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(300);
const NETWORK_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A change to one object.
enum Step {
    /// Removes a service that was added after the selected point.
    Prune(AddedService),
    Restore(Box<Target>),
}

/// The effect of a step.
#[derive(Clone, Copy, PartialEq, strum_macros::Display)]
#[strum(serialize_all = "lowercase")]
enum Action {
    Create,
    Update,
    Remove,
    Keep,
}

/// A service of the stack that did not exist at the selected point.
struct AddedService {
    id: String,
    name: String,
}

/// The desired state of one object.
struct Target {
    record: HistoryRecord,
    /// The object's spec.
    object: AnyObject,
    /// Whether an existing object of the same name and stack may be updated.
    may_update: bool,
    /// The ID of the service with this name, or else a new one.
    id: String,
    ports: PortClaim,
    /// The service's directories that this host has on network storage.
    shared_paths: Vec<String>,
    /// The old versions of secrets and configs that the service used.
    versions: Vec<AnyObject>,
}

impl ControlService {
    /// Restores an object or a stack from the history. Returns the plan and its obstacles, and
    /// changes nothing if there are any or this is a dry run.
    pub(super) async fn restore(
        &self,
        request: RestoreHistoryRequest,
    ) -> ControlResult<RestoreHistoryResponse> {
        if request.object.is_empty() == request.stack.is_empty() {
            return Err(ControlError::invalid("name either an object or a stack"));
        }

        // Select the records to restore, and the services that have been added since.
        let RestoreHistoryRequest { dry_run, prune, .. } = request;
        let (mut selection, mut added) = self
            .list_for_write(move |view| select(view, request))
            .await?;
        let mut obstacles = selection.obstacles;
        let versions: Vec<AnyObject> = selection
            .versions
            .iter()
            .filter_map(query::object_of)
            .collect();

        // A removed network keeps its name until its tasks have stopped.
        let records = &mut selection.records;
        let old_networks = self.store.view(|view| note_old_networks(view, records))?;
        if !dry_run && obstacles.is_empty() {
            self.await_deletion(&old_networks).await?;
        }

        let mut steps = Vec::new();
        // Pruning goes first, because it may free ports.
        if prune {
            steps.extend(added.drain(..).map(Step::Prune));
        }
        for record in selection.records {
            let Some(object) = query::object_of(&record) else {
                obstacles.push(format!("{} {}: {NOT_RESTORABLE}", record.kind, record.name));
                continue;
            };
            let target = self
                .prepare(record, object, selection.may_update, &versions)
                .await?;
            steps.push(Step::Restore(Box::new(target)));
        }

        // Try all steps without committing, so that any obstacle prevents the whole restore.
        let try_all = |tx: &mut Tx| {
            // A dry run has not waited for the removed networks, so pretend that they are gone.
            // The deletion fails harmlessly if a network has gone meanwhile.
            if dry_run {
                for id in &old_networks {
                    let _ = tx.delete::<Network>(id);
                }
            }
            steps.iter().map(|step| step.run(tx)).collect::<Vec<_>>()
        };
        let outcomes = self.store.dry_run(try_all).await?;
        let (mut plan, changes) = sort_outcomes(steps, outcomes, &mut obstacles);

        // Commit the steps, each in its own transaction.
        if !dry_run && obstacles.is_empty() {
            for step in changes {
                self.update(move |tx| step.run(tx)).await?;
            }
        }

        // Without `prune`, the added services are listed as kept.
        for service in added {
            plan.push(Step::Prune(service).describe(Action::Keep));
        }
        Ok(RestoreHistoryResponse {
            steps: plan,
            obstacles,
        })
    }

    /// Waits until the networks are deleted, for [`NETWORK_TIMEOUT`] at most. A network that
    /// remains is reported as an obstacle later.
    async fn await_deletion(&self, network_ids: &[String]) -> Result<(), StoreError> {
        let start = tokio::time::Instant::now();
        for id in network_ids {
            while self.store.view(|view| view.get::<Network>(id))?.is_some()
                && start.elapsed() < NETWORK_TIMEOUT
            {
                tokio::time::sleep(NETWORK_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Does the work that cannot run inside the transaction that restores an object, such as
    /// claiming a service's ports and asking the managers for their hosts' subnets.
    async fn prepare(
        &self,
        mut record: HistoryRecord,
        object: AnyObject,
        may_update: bool,
        all_versions: &[AnyObject],
    ) -> ControlResult<Target> {
        let mut id = ids::new_id();
        let mut versions = Vec::new();
        let mut endpoint = None;
        let mut shared_paths = Vec::new();
        match &object {
            AnyObject::Network(_) => {
                let host_subnets = self.members.host_subnets(&self.security).await;
                self.allocator.set_host_subnets(host_subnets);
            }
            AnyObject::Service(wanted) => {
                endpoint = wanted.spec().endpoint.as_ref();
                shared_paths = shares::find(wanted.spec(), self.options.share_probe).await;
                let task = wanted.spec().task();
                let is_used = |old: &&AnyObject| data_references(task).any(|id| id == old.id());
                versions.extend(all_versions.iter().filter(is_used).cloned());

                // A service that still exists is updated under its ID. Note what the restore cannot
                // bring back.
                let by_name = By::Name(record.name.clone());
                if let Some(existing) = self.store.view(|view| view.find::<Service>(by_name))?.pop()
                {
                    id.clone_from(&existing.id);
                } else if self.store.view(|view| has_lost_credential(view, task))? {
                    add_note(&mut record, "without its registry credentials");
                }
                self.store
                    .view(|view| note_left_data(view, &id, wanted.spec(), &mut record))?;
            }
            _ => {}
        }

        let ports = service::claim_ports(self.ports.clone(), &id, endpoint).await?;
        Ok(Target {
            record,
            object,
            may_update,
            id,
            ports,
            shared_paths,
            versions,
        })
    }
}

/// Returns the plan, which lists the steps that succeeded in a trial, and those of its steps that
/// change something. Steps that failed are added to `obstacles`.
fn sort_outcomes(
    steps: Vec<Step>,
    outcomes: Vec<ControlResult<Action>>,
    obstacles: &mut Vec<String>,
) -> (Vec<RestoreStep>, Vec<Step>) {
    let mut plan = Vec::new();
    let mut changes = Vec::new();

    for (step, outcome) in steps.into_iter().zip(outcomes) {
        match outcome {
            Ok(action) => {
                plan.push(step.describe(action));
                if action != Action::Keep {
                    changes.push(step);
                }
            }
            Err(error) => {
                let (kind, name) = step.subject();
                obstacles.push(format!("{kind} {name}: {error}"));
            }
        }
    }
    (plan, changes)
}

/// Appends to the note that the plan shows for a record.
fn add_note(record: &mut HistoryRecord, note: &str) {
    if !record.summary.is_empty() {
        record.summary.push_str(", ");
    }
    record.summary.push_str(note);
}

/// Notes in the record which local data the service with this ID would leave unused with `spec`.
fn note_left_data(
    view: &ReadTx,
    id: &str,
    spec: &ServiceSpec,
    record: &mut HistoryRecord,
) -> Result<(), StoreError> {
    let existing = view.get::<Service>(id)?;
    let left = pin::left_by_restore(view, id, spec, existing.as_deref().map(Service::spec))?;
    let note = if !left.is_empty() {
        let left = decision::list(&left);
        Some(format!("returns to older data, and leaves {left} behind"))
    } else if let Some(existing) = existing {
        describe_lasting_move(view, &existing, spec)?
    } else {
        None
    };
    if let Some(note) = note {
        add_note(record, &note);
    }
    Ok(())
}

/// Describes a completed move that a return to `spec` does not undo.
fn describe_lasting_move(
    view: &ReadTx,
    existing: &Service,
    spec: &ServiceSpec,
) -> Result<Option<String>, StoreError> {
    if !pin::changes_constraints(existing.spec(), spec) || tasks::may_undo_move(existing) {
        return Ok(None);
    }

    let restored = Service {
        spec: Some(spec.clone()),
        ..existing.clone()
    };
    let Some(replica) = Replica::of_service(&restored, 1) else {
        return Ok(None);
    };
    let homes = Homes::read_for(view, &restored, std::slice::from_ref(&replica))?;
    Ok(diagnosis::describe_lasting_move(
        &homes, &restored, &replica,
    ))
}

/// Returns the IDs of the removed networks that still hold a record's name, and notes the wait.
fn note_old_networks(view: &ReadTx, records: &mut [HistoryRecord]) -> ControlResult<Vec<String>> {
    let mut ids = Vec::new();
    for record in records {
        if record.kind == Network::TABLE.name()
            && let Some(old) = view.find::<Network>(By::Name(record.name.clone()))?.pop()
            && old.pending_delete
        {
            record.summary = "once the tasks of the removed network have stopped".into();
            ids.push(old.id.clone());
        }
    }
    Ok(ids)
}

/// Returns true if a spec had a credential that is no longer kept, and no login stands in for it.
fn has_lost_credential(view: &ReadTx, spec: &TaskSpec) -> Result<bool, StoreError> {
    let options = spec.container().pull_options.as_ref();
    let registry = registry_of(spec).unwrap_or_default();
    Ok(
        options.is_some_and(|options| options.registry_auth.is_empty())
            && find_login(view, &registry)?.is_none(),
    )
}

/// Returns the objects to restore, in order, and the services that the stack has gained since.
fn select(
    view: &ReadTx,
    mut request: RestoreHistoryRequest,
) -> ControlResult<(HistorySelection, Vec<AddedService>)> {
    let mut selection = match request.from_backup.take() {
        Some(selection) => selection,
        None => query::select(view, &request)?,
    };
    selection.records.sort_by_key(|record| {
        let position = KINDS.iter().position(|kind| *kind == record.kind);
        (position, record.name.clone())
    });

    let mut added = Vec::new();
    for service in query::stack_objects::<Service>(view, &request.stack)? {
        let name = service.name().unwrap_or_default().into_owned();
        if !selection.services.contains(&name) {
            let id = service.id().to_owned();
            added.push(AddedService { id, name });
        }
    }
    Ok((selection, added))
}

impl Step {
    /// Brings the object into the desired state.
    fn run(&self, tx: &mut Tx) -> ControlResult<Action> {
        match self {
            Step::Prune(added) => {
                let stored = fetch::<Service>(tx, &added.id)?;
                service::prepare_removal(tx, &stored)?;
                tx.delete::<Service>(&added.id)?;
                Ok(Action::Remove)
            }
            Step::Restore(target) => target.restore(tx),
        }
    }

    /// Returns the kind and name of the object.
    fn subject(&self) -> (&str, &str) {
        match self {
            Step::Prune(service) => (Service::TABLE.name(), &service.name),
            Step::Restore(target) => (&target.record.kind, &target.record.name),
        }
    }

    /// Returns the step's line in the plan.
    fn describe(&self, action: Action) -> RestoreStep {
        let (kind, name) = self.subject();
        let note = match self {
            Step::Prune(_) if action == Action::Keep => "added since; --prune removes it",
            Step::Prune(_) => "",
            Step::Restore(target) => &target.record.summary,
        };
        RestoreStep {
            action: action.to_string(),
            kind: kind.into(),
            name: name.into(),
            note: note.into(),
        }
    }
}

impl Target {
    fn restore(&self, tx: &mut Tx) -> ControlResult<Action> {
        match &self.object {
            AnyObject::Service(wanted) => self.restore_service(tx, wanted.spec().clone()),
            AnyObject::Network(wanted) => self.restore_network(tx, Network::clone(wanted)),
            AnyObject::Secret(wanted) => self.restore_data(tx, Secret::clone(wanted)),
            AnyObject::Config(wanted) => self.restore_data(tx, Config::clone(wanted)),
            _ => Err(ControlError::invalid(NOT_RESTORABLE)),
        }
    }

    fn existing<T: StoreObject>(&self, tx: &Tx) -> Result<Option<Arc<T>>, StoreError> {
        Ok(tx.find::<T>(By::Name(self.record.name.clone()))?.pop())
    }

    /// Fails unless the existing object may be updated.
    fn check_update<T: StoreObject>(&self, existing: &Arc<T>) -> ControlResult<()> {
        let reason = if stack_of(&T::into_any(existing.clone())) != self.record.stack {
            "the name is taken outside its stack"
        } else if !self.may_update {
            "the name is taken; remove that object, or replace its spec with --at"
        } else {
            return Ok(());
        };
        Err(ControlError::precondition(reason))
    }

    fn restore_network(&self, tx: &mut Tx, mut wanted: Network) -> ControlResult<Action> {
        let existing = self.existing::<Network>(tx)?;
        if existing.is_some_and(|stored| stored.spec == wanted.spec && !stored.pending_delete) {
            return Ok(Action::Keep);
        }
        network::validate_spec(wanted.spec())?;
        wanted.id.clone_from(&self.id);
        network::create(tx, wanted).map(|_| Action::Create)
    }

    fn restore_data<T: Versioned>(&self, tx: &mut Tx, mut new: T) -> ControlResult<Action> {
        new.check()?;
        let Some(existing) = self.existing::<T>(tx)? else {
            new.id_mut().clone_from(&self.id);
            return create_named(tx, new).map(|_| Action::Create);
        };

        existing.id().clone_into(new.id_mut());
        *new.meta_mut() = existing.meta().copied();
        if *existing == new {
            return Ok(Action::Keep);
        }

        self.check_update(&existing)?;
        *new.meta_mut() = None;
        let index = existing.version();
        let is_rotation = true;
        versions::update(tx, new, Version { index }, is_rotation).map(|_| Action::Update)
    }

    /// Creates or updates the service. An error lists all missing objects and conflicts at once.
    fn restore_service(&self, tx: &mut Tx, mut spec: ServiceSpec) -> ControlResult<Action> {
        // Restore old secret and config versions in the service's own transaction, because an
        // unused version would soon be garbage-collected.
        for version in &self.versions {
            match version {
                AnyObject::Secret(secret) => restore_version(tx, Secret::clone(secret))?,
                AnyObject::Config(config) => restore_version(tx, Config::clone(config))?,
                _ => return Err(ControlError::invalid(NOT_RESTORABLE)),
            }
        }
        let mut errors = resolve(tx, &mut spec, &self.versions)?;

        let existing = self.existing::<Service>(tx)?;
        if let Some(existing) = &existing {
            carry_over_budget(&mut spec, existing.spec());
            // The stopped state, the force counter and the registry credentials are not restored.
            stack::set_stopped(&mut spec, stack::is_stopped(existing.spec()));
            let task = spec.task.get_or_insert_default();
            let current = existing.spec().task();
            task.force_update = current.force_update;
            if registry_of(task) == registry_of(current) {
                set_pull_options(task, current.container().pull_options.clone());
            }
            if ChangeKind::of(existing.spec(), &spec).keeps_settings() {
                return Ok(Action::Keep);
            }
        }

        // Add the conflicts to the missing objects, so that the operator can fix them all in one
        // go.
        errors.extend(
            existing
                .as_ref()
                .and_then(|stored| self.check_update(stored).err()),
        );
        errors.extend(self.ports.conflicts(tx)?);
        if !errors.is_empty() {
            let texts: Vec<String> = errors.iter().map(ControlError::to_string).collect();
            return Err(ControlError::precondition(texts.join("; ")));
        }
        validate::service::check(&spec)?;

        // Write through the ordinary create and update paths, so that all their rules apply.
        let id = self.id.clone();
        shares::record(tx, &spec.annotations().name, &self.shared_paths)?;
        let Some(index) = existing.map(|service| service.version()) else {
            let created = service::create(tx, id, spec, &self.ports)?;
            service::twins::check_new(tx, &created, |_| true)?;
            pin::check_return(tx, &created)?;
            return Ok(Action::Create);
        };

        let change = ServiceUpdate {
            id,
            version: Version { index },
            spec,
            rollback: false,
        };
        let updated = service::update::update(tx, change, &self.ports)?;
        pin::check_return(tx, &updated)?;
        Ok(Action::Update)
    }
}

/// Creates an old version under the ID that it had, unless it exists.
fn restore_version<T: Versioned>(tx: &mut Tx, mut version: T) -> Result<(), StoreError> {
    if tx.get::<T>(version.id())?.is_none() {
        *version.meta_mut() = None;
        tx.create(version)?;
    }
    Ok(())
}

/// Resolves the names of a spec's networks, secrets and configs to their current IDs, except for
/// references to one of the old `versions`. Returns an error for each object that does not exist.
fn resolve(
    tx: &Tx,
    spec: &mut ServiceSpec,
    versions: &[AnyObject],
) -> ControlResult<Vec<ControlError>> {
    let is_by_name = |id: &str| versions.iter().all(|version| version.id() != id);
    let mut missing = Vec::new();
    let task = spec.task.get_or_insert_default();
    for attachment in task.networks.iter_mut().chain(&mut spec.networks) {
        attachment.target = id_of::<Network>(tx, &attachment.target, &mut missing)?;
    }

    let Some(container) = container_mut(spec) else {
        return Ok(missing);
    };
    for secret in container
        .secrets
        .iter_mut()
        .filter(|secret| is_by_name(&secret.secret_id))
    {
        secret.secret_id = id_of::<Secret>(tx, &secret.secret_name, &mut missing)?;
    }

    // A credential spec refers to its config by ID, so it must follow the config's new ID.
    let privileges = container.privileges.as_mut();
    let credentials = privileges.and_then(|privileges| privileges.credential_spec.as_mut());
    let mut source = credentials.and_then(|credentials| credentials.source.as_mut());
    for config in container
        .configs
        .iter_mut()
        .filter(|config| is_by_name(&config.config_id))
    {
        let id = id_of::<Config>(tx, &config.config_name, &mut missing)?;
        if let Some(Source::Config(source)) = &mut source
            && *source == config.config_id
        {
            source.clone_from(&id);
        }
        config.config_id = id;
    }
    Ok(missing)
}

fn id_of<T: StoreObject>(
    tx: &Tx,
    name: &str,
    missing: &mut Vec<ControlError>,
) -> Result<String, StoreError> {
    let object = tx.find::<T>(By::Name(name.to_owned()))?.pop();
    if object.is_none() {
        missing.push(ControlError::not_found(T::TABLE.name(), name));
    }
    Ok(object.map_or_else(String::new, |object| object.id().to_owned()))
}

fn container_mut(spec: &mut ServiceSpec) -> Option<&mut ContainerSpec> {
    match spec.task.as_mut()?.runtime.as_mut()? {
        task_spec::Runtime::Container(container) => Some(container),
        _ => None,
    }
}
