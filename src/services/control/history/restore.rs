//! Restoring objects from the history or from a backup.
//!
//! A stack can exceed the size of one transaction. All steps are therefore first tried in one
//! transaction that is never proposed, which finds every obstacle, and then run one by one. A step
//! whose object is already as desired changes nothing, so an interrupted restore can be repeated.

use std::sync::Arc;

use crate::api::admin::{
    HistoryRecord, RestoreHistoryRequest, RestoreHistoryResponse, RestoreStep,
};
use crate::api::ids;
use crate::api::types::privileges::credential_spec::Source;
use crate::api::types::*;
use crate::services::control::service::ports::PortClaim;
use crate::services::control::service::update::ServiceUpdate;
use crate::services::control::versions::{self, Versioned};
use crate::services::control::{
    ControlError, ControlResult, ControlService, create_named, network, service, validate,
};
use crate::services::history::{query, stack_of};
use crate::services::orchestrator::updater::records::delete_history;
use crate::storage::{AnyObject, By, StoreError, StoreObject, Tx};

/// The kinds that can be restored, in an order in which each follows those that it refers to.
const KINDS: [&str; 4] = ["network", "config", "secret", "service"];

/// The desired state of one object.
struct Step {
    record: HistoryRecord,
    /// The object's spec; `None` to remove a service.
    object: Option<AnyObject>,
    /// Whether an existing object of the same name and stack may be updated.
    may_update: bool,
    /// The ID of the service with this name, or else a new one.
    id: String,
    ports: PortClaim,
}

impl ControlService {
    pub(super) async fn restore(
        &self,
        mut request: RestoreHistoryRequest,
    ) -> ControlResult<RestoreHistoryResponse> {
        if request.object.is_empty() == request.stack.is_empty() {
            return Err(ControlError::invalid("name either an object or a stack"));
        }
        let (dry_run, prune) = (request.dry_run, request.prune);
        let read = self.list(move |view| {
            let selection = match request.from_backup.take() {
                Some(selection) => selection,
                None => query::select(view, &request)?,
            };
            let services = query::stack_objects::<Service>(view, &request.stack)?;
            let names = services.iter().filter_map(AnyObject::name);
            let mut added = Vec::from_iter(names.map(String::from));
            added.retain(|name| !selection.services.contains(name));
            Ok((selection, added))
        });
        let (mut selection, added) = read.await?.into_inner();
        let position = |kind: &str| KINDS.iter().position(|each| *each == kind);
        let records = &mut selection.records;
        records.sort_by_key(|record| (position(&record.kind), record.name.clone()));
        // Pruning goes first, because it may free ports.
        let pruned = added.iter().filter(|_| prune).map(|name| HistoryRecord {
            kind: "service".into(),
            name: name.clone(),
            ..Default::default()
        });
        let (records, mut steps) = (Vec::from_iter(pruned.chain(selection.records)), Vec::new());
        for record in records {
            steps.push(self.prepare(record, selection.may_update).await?);
        }

        let mut response = RestoreHistoryResponse {
            steps: Vec::new(),
            obstacles: selection.obstacles,
        };
        let trial = self.store.update(|tx: &mut Tx| {
            for step in &steps {
                let (kind, name) = (step.record.kind.clone(), step.record.name.clone());
                match step.run(tx) {
                    Ok(action) => response.steps.push(RestoreStep {
                        action: action.into(),
                        kind,
                        name,
                        note: step.record.summary.clone(),
                    }),
                    Err(error) => response.obstacles.push(format!("{kind} {name}: {error}")),
                }
            }
            Err::<(), _>(None::<StoreError>)
        });
        if let Err(Some(error)) = trial.await {
            return Err(error.into());
        }
        if !dry_run && response.obstacles.is_empty() {
            for (step, plan) in steps.into_iter().zip(&response.steps) {
                if plan.action != "keep" {
                    self.update(move |tx| step.run(tx)).await?;
                }
            }
        }
        let kept = added.into_iter().filter(|_| !prune);
        response.steps.extend(kept.map(|name| RestoreStep {
            action: "keep".into(),
            kind: "service".into(),
            name,
            note: "added since; --prune removes it".into(),
        }));
        Ok(response)
    }

    /// Does what must precede a step's transaction.
    async fn prepare(&self, mut record: HistoryRecord, may_update: bool) -> ControlResult<Step> {
        let object = query::object_of(&record);
        if let Some(AnyObject::Network(_)) = object {
            let host_subnets = self.members.host_subnets(&self.security).await;
            self.allocator.set_host_subnets(host_subnets);
        }
        let by_name = By::Name(record.name.clone());
        let existing = self.store.view(|view| view.find::<Service>(by_name))?.pop();
        let wanted = object.as_ref().and_then(Service::from_any);
        let spec = wanted.map(|service| service.spec());
        let had_credentials = spec.is_some_and(|it| it.task().container().pull_options.is_some());
        if had_credentials && existing.is_none() {
            record.summary = "without its registry credentials".into();
        }
        let id = existing.filter(|_| record.kind == "service");
        let id = id.map_or_else(ids::new_id, |service| service.id.clone());
        let endpoint = spec.and_then(|spec| spec.endpoint.as_ref());
        let ports = service::claim_ports(self.ports.clone(), &id, endpoint).await?;
        Ok(Step {
            record,
            object,
            may_update,
            id,
            ports,
        })
    }
}

impl Step {
    /// Brings the object into the desired state, and returns the action taken.
    fn run(&self, tx: &mut Tx) -> ControlResult<&'static str> {
        match &self.object {
            None if self.record.object_id.is_empty() => {
                delete_history(tx, &self.id)?;
                tx.delete::<Service>(&self.id)?;
                Ok("remove")
            }
            Some(AnyObject::Service(wanted)) => self.restore_service(tx, wanted.spec().clone()),
            Some(AnyObject::Network(wanted)) => self.restore_network(tx, Network::clone(wanted)),
            Some(AnyObject::Secret(wanted)) => self.restore_data(tx, Secret::clone(wanted)),
            Some(AnyObject::Config(wanted)) => self.restore_data(tx, Config::clone(wanted)),
            _ => Err(ControlError::invalid(
                "only services, secrets, configs and networks can be restored",
            )),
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

    fn restore_network(&self, tx: &mut Tx, mut wanted: Network) -> ControlResult<&'static str> {
        let existing = self.existing::<Network>(tx)?;
        if existing.is_some_and(|it| it.spec == wanted.spec && !it.pending_delete) {
            return Ok("keep");
        }
        network::validate_spec(wanted.spec())?;
        wanted.id.clone_from(&self.id);
        network::create(tx, wanted).map(|_| "create")
    }

    fn restore_data<T: Versioned>(&self, tx: &mut Tx, mut new: T) -> ControlResult<&'static str> {
        new.check()?;
        let Some(existing) = self.existing::<T>(tx)? else {
            new.id_mut().clone_from(&self.id);
            return create_named(tx, new).map(|_| "create");
        };
        existing.id().clone_into(new.id_mut());
        *new.meta_mut() = existing.meta().copied();
        if *existing == new {
            return Ok("keep");
        }
        self.check_update(&existing)?;
        *new.meta_mut() = None;
        let (index, is_rotation) = (existing.version(), true);
        versions::update(tx, new, Version { index }, is_rotation).map(|_| "update")
    }

    /// Fails with all that stands in the way.
    fn restore_service(&self, tx: &mut Tx, mut spec: ServiceSpec) -> ControlResult<&'static str> {
        let mut errors = resolve(tx, &mut spec)?;
        let existing = self.existing::<Service>(tx)?;
        // Registry credentials are not recorded. An existing service keeps its own.
        if let Some(container) = container_mut(&mut spec) {
            let current = existing.as_ref().map(|service| service.spec().task());
            container.pull_options = current.and_then(|task| task.container().pull_options.clone());
        }
        if existing.as_ref().is_some_and(|it| *it.spec() == spec) {
            return Ok("keep");
        }
        errors.extend(existing.as_ref().and_then(|it| self.check_update(it).err()));
        errors.extend(self.ports.conflicts(tx)?);
        if !errors.is_empty() {
            let texts = Vec::from_iter(errors.iter().map(ControlError::to_string));
            return Err(ControlError::precondition(texts.join("; ")));
        }
        validate::service::check(&spec)?;
        let id = self.id.clone();
        let Some(index) = existing.map(|service| service.version()) else {
            return service::create(tx, id, spec, &self.ports).map(|_| "create");
        };
        let change = ServiceUpdate {
            id,
            version: Version { index },
            spec,
            rollback: false,
        };
        service::update::update(tx, change, &self.ports).map(|_| "update")
    }
}

/// Points a spec at the networks, secrets and configs that have its names now. Returns an error for
/// each that does not exist.
fn resolve(tx: &Tx, spec: &mut ServiceSpec) -> ControlResult<Vec<ControlError>> {
    let mut missing = Vec::new();
    let task = spec.task.get_or_insert_default();
    for attachment in task.networks.iter_mut().chain(&mut spec.networks) {
        attachment.target = id_of::<Network>(tx, &attachment.target, &mut missing)?;
    }
    let Some(container) = container_mut(spec) else {
        return Ok(missing);
    };
    for secret in &mut container.secrets {
        secret.secret_id = id_of::<Secret>(tx, &secret.secret_name, &mut missing)?;
    }
    let privileges = container.privileges.as_mut();
    let credentials = privileges.and_then(|privileges| privileges.credential_spec.as_mut());
    let mut source = credentials.and_then(|credentials| credentials.source.as_mut());
    for config in &mut container.configs {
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
