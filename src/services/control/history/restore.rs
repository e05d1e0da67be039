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
use crate::storage::{AnyObject, By, ReadTx, StoreError, StoreObject, Tx};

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
            let mut added = names_in_stack(view, &request.stack)?;
            added.retain(|name| !selection.services.contains(name));
            Ok((selection, added, request.stack))
        });
        let (mut selection, added, stack) = read.await?.into_inner();
        let position = |kind: &str| KINDS.iter().position(|each| *each == kind);
        let records = &mut selection.records;
        records.sort_by_key(|record| (position(&record.kind), record.name.clone()));
        // Pruning goes first, because it may free ports.
        let pruned = added.iter().filter(|_| prune).map(|name| HistoryRecord {
            kind: "service".into(),
            name: name.clone(),
            stack: stack.clone(),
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
                step.attempt(tx, &mut response);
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
    async fn prepare(&self, record: HistoryRecord, may_update: bool) -> ControlResult<Step> {
        let object = query::object_of(&record);
        let by_name = By::Name(record.name.clone());
        let existing = self.store.view(|view| view.find::<Service>(by_name))?.pop();
        let id = existing.filter(|_| record.kind == "service");
        let id = id.map_or_else(ids::new_id, |service| service.id.clone());
        if let Some(AnyObject::Network(_)) = object {
            let host_subnets = self.members.host_subnets(&self.security).await;
            self.allocator.set_host_subnets(host_subnets);
        }
        let wanted = object.as_ref().and_then(Service::from_any);
        let endpoint = wanted.and_then(|service| service.spec().endpoint.as_ref());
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

fn names_in_stack(view: &ReadTx, stack: &str) -> Result<Vec<String>, StoreError> {
    let services = query::stack_objects::<Service>(view, stack)?;
    let names = services.iter().filter_map(AnyObject::name);
    Ok(names.map(String::from).collect())
}

impl Step {
    /// Runs the step, and adds it or all that stands in its way to `response`.
    fn attempt(&self, tx: &mut Tx, response: &mut RestoreHistoryResponse) {
        let HistoryRecord { kind, name, .. } = &self.record;
        let mut errors = Vec::new();
        let mut note = self.record.summary.as_str();
        if let Some(AnyObject::Service(wanted)) = &self.object {
            let mut spec = wanted.spec().clone();
            let conflicts = self.ports.conflicts(tx);
            for found in [resolve(tx, &mut spec), conflicts] {
                errors.extend(found.unwrap_or_else(|error| vec![error]));
            }
            let is_new = tx.get::<Service>(&self.id).is_ok_and(|old| old.is_none());
            if is_new && spec.task().container().pull_options.is_some() {
                note = "without its registry credentials";
            }
        }
        match self.run(tx) {
            Ok(action) => response.steps.push(RestoreStep {
                action: action.into(),
                kind: kind.clone(),
                name: name.clone(),
                note: note.into(),
            }),
            Err(error) => errors.push(error),
        }
        for error in errors {
            let obstacle = format!("{kind} {name}: {error}");
            if !response.obstacles.contains(&obstacle) {
                response.obstacles.push(obstacle);
            }
        }
    }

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
            Some(AnyObject::Secret(wanted)) => {
                self.restore_data(tx, Secret::clone(wanted), |a, b| a.spec == b.spec)
            }
            Some(AnyObject::Config(wanted)) => {
                self.restore_data(tx, Config::clone(wanted), |a, b| a.spec == b.spec)
            }
            _ => Err(ControlError::invalid(
                "only services, secrets, configs and networks can be restored",
            )),
        }
    }

    fn existing<T: StoreObject>(&self, tx: &Tx) -> Result<Option<Arc<T>>, StoreError> {
        Ok(tx.find::<T>(By::Name(self.record.name.clone()))?.pop())
    }

    /// Fails unless the existing object may be updated, and returns its version.
    fn check_update<T: StoreObject>(&self, existing: &Arc<T>) -> ControlResult<Version> {
        if stack_of(&T::into_any(existing.clone())) != self.record.stack {
            return Err(ControlError::precondition(
                "the name is taken outside its stack",
            ));
        }
        if !self.may_update {
            return Err(ControlError::precondition(
                "the name is taken; remove that object, or replace its spec with --at",
            ));
        }
        Ok(Version {
            index: existing.version(),
        })
    }

    fn restore_network(&self, tx: &mut Tx, mut wanted: Network) -> ControlResult<&'static str> {
        match self.existing::<Network>(tx)? {
            Some(existing) if existing.spec == wanted.spec && !existing.pending_delete => {
                Ok("keep")
            }
            _ => {
                network::validate_spec(wanted.spec())?;
                wanted.id.clone_from(&self.id);
                network::create(tx, wanted).map(|_| "create")
            }
        }
    }

    fn restore_data<T: Versioned>(
        &self,
        tx: &mut Tx,
        mut wanted: T,
        is_equal: impl Fn(&T, &T) -> bool,
    ) -> ControlResult<&'static str> {
        wanted.check()?;
        let Some(existing) = self.existing::<T>(tx)? else {
            wanted.id_mut().clone_from(&self.id);
            return create_named(tx, wanted).map(|_| "create");
        };
        if is_equal(&existing, &wanted) {
            return Ok("keep");
        }
        let version = self.check_update(&existing)?;
        existing.id().clone_into(wanted.id_mut());
        let is_rotation = true;
        versions::update(tx, wanted, version, is_rotation).map(|_| "update")
    }

    fn restore_service(&self, tx: &mut Tx, mut spec: ServiceSpec) -> ControlResult<&'static str> {
        let missing = resolve(tx, &mut spec)?;
        let existing = self.existing::<Service>(tx)?;
        // Registry credentials are not recorded. An existing service keeps its own.
        if let Some(container) = container_mut(&mut spec) {
            let current = existing.as_ref().map(|service| service.spec().task());
            container.pull_options = current.and_then(|task| task.container().pull_options.clone());
        }
        let version = match &existing {
            Some(existing) if *existing.spec() == spec => return Ok("keep"),
            Some(existing) => Some(self.check_update(existing)?),
            None => None,
        };
        missing.into_iter().try_for_each(Err::<(), _>)?;
        validate::service::check(&spec)?;
        let id = self.id.clone();
        let Some(version) = version else {
            return service::create(tx, id, spec, &self.ports).map(|_| "create");
        };
        let change = ServiceUpdate {
            id,
            version,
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
