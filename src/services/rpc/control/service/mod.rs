//! RPCs that create, read, list and remove services. [`update`] has updates and rollbacks.

pub(super) mod ports;
mod status;
pub(crate) mod twins;
pub(crate) mod update;
mod warnings;
mod writers;

use std::collections::HashSet;
use std::sync::Arc;

use tonic::{Request, Response};

use super::error::{ControlError, ControlResult};
use super::list::filter::{NameFilters, Values, first_or_all, labels_match};
use super::list::{Emit, Scan, stacks};
use super::network::{check_not_being_removed, has_ingress};
use super::validate::release::check_volumes;
use super::validate::{affinity, limits, service, variables};
use super::versions::base_name;
use super::{ControlService, fetch, required};
use crate::api::admin::{CredentialVersion, SharedDirectories, StoredUpdates};
use crate::api::naming::runtime_name;
use crate::api::network::{attachments, is_ingress, needs_ingress};
use crate::api::release::{is_owned, selects_owned};
use crate::api::types::update_service_request::Rollback;
use crate::api::types::*;
use crate::api::{defaults, ids, pair, task, time};
use crate::runtime::blocking;
use crate::services::model::registries;
use crate::services::model::release;
use crate::services::model::restore;
use crate::services::model::rollout::hold;
use crate::services::model::rollout::revoked::revoked_secret;
use crate::services::model::rollout::status::{set_hold, set_idle, set_run, show_if_stopped};
use crate::services::model::rollout::stored::show_as_docker;
use crate::services::model::volumes::{options, pin, shares};
use crate::services::model::workload::Workload;
use crate::storage::{By, ReadTx, StoreError, Tx};
use ports::{PortClaim, PortIndex};

impl ControlService {
    pub(super) async fn create_service(
        &self,
        request: CreateServiceRequest,
    ) -> ControlResult<Response<CreateServiceResponse>> {
        let spec = self.admit(request.spec).await?;
        let spec = service::checked(spec).await?;
        let id = ids::new_id();
        affinity::check(&id, &spec, None)?;
        variables::check_new_places(&spec, None)?;
        let shared_paths = shares::find(&spec, self.options.share_probe).await;

        let control = self.clone();
        let write = async move {
            let endpoint = spec.endpoint.as_ref();
            let claim = claim_ports(control.ports.clone(), &id, endpoint).await?;
            let store = |tx: &mut Tx| -> ControlResult<Arc<Service>> {
                shares::record(tx, &spec.annotations().name, &shared_paths)?;
                let service = create(tx, id, spec, &claim)?;
                // A limited client must learn nothing of another stack, whose volumes it cannot mount.
                let scope = control.actor.scope.as_ref();
                twins::check_new(tx, &service, |other| scope.is_none_or(|it| it.owns(other)))?;
                check_not_revoked(tx, service.spec(), &ServiceSpec::default())?;
                registries::record_credential(tx, &service, None)?;
                Ok(service)
            };
            control.transact(store).await
        };
        let service = self.write(write).await?;

        let message = |service| CreateServiceResponse { service };
        Ok(warnings::respond(self, service, None, Rollback::None, message).await)
    }

    pub(super) async fn get_service(
        &self,
        request: Request<GetServiceRequest>,
    ) -> ControlResult<Response<GetServiceResponse>> {
        let as_docker = request.metadata().contains_key(pair::METADATA_MERGE);
        let request = request.into_inner();
        let id = required(&request.service_id)?;

        self.read(|tx| {
            let mut service = fetch::<Service>(tx, id)?;
            if as_docker {
                show_as_docker(tx, &mut service)?;
            }
            show_if_stopped(&mut service);
            if request.insert_defaults {
                defaults::fill_service_spec(service.spec.get_or_insert_default());
            }
            Ok(GetServiceResponse {
                service: Some(service),
            })
        })
        .await
    }

    pub(super) async fn remove_service(
        &self,
        request: RemoveServiceRequest,
    ) -> ControlResult<Response<RemoveServiceResponse>> {
        self.remove_object(request.service_id, prepare_removal)
            .await?;
        self.ports.apply_events();
        Ok(Response::new(RemoveServiceResponse {}))
    }
}

/// Updates the records of a service that the transaction is about to delete, and deletes the job
/// that it owns.
pub(super) fn prepare_removal(tx: &mut Tx, service: &Service) -> ControlResult<()> {
    if let Some(owner) = release::owner_of(&*tx, service.spec().annotations())? {
        // The job would be created again, and run the command a second time.
        if release::is_awaited(service, &owner) && Workload::of(service).goal.has_tasks() {
            return Err(ControlError::precondition(format!(
                "cannot remove job {}: service {} waits for this release command; roll that \
                 service back or remove it",
                service.spec().annotations().name,
                owner.spec().annotations().name
            )));
        }
        return Ok(());
    }

    if let Some(job) = release::job_of(&*tx, service)? {
        tx.delete::<Service>(&job.id)?;
    }
    pin::record_removal(tx, service)?;
    options::record_removal(tx, service)?;
    tx.delete_record::<SharedDirectories>(&service.spec().annotations().name)?;
    tx.delete_record::<CredentialVersion>(&service.id)?;
    Ok(tx.delete_record::<StoredUpdates>(&service.id)?)
}

impl Scan for ListServicesRequest {
    fn scan(
        _: &ControlService,
        tx: &ReadTx,
        request: Request<Self>,
        emit: Emit<Service>,
    ) -> ControlResult<()> {
        let as_docker = request.metadata().contains_key(pair::METADATA_MERGE);
        let filters = request.into_inner().filters.unwrap_or_default();
        let names = NameFilters::new(&filters.names, &filters.name_prefixes, &filters.id_prefixes)?;
        let runtimes = Values::new(&filters.runtimes)?;
        let by_runtime = runtimes.selector(By::Runtime);

        // Narrow the scan with one index. All filters are then applied to each candidate.
        let by = first_or_all(names.selectors().into_iter().chain([by_runtime]));
        let by = stacks::narrow::<Service>(tx, by, &filters.labels)?;

        tx.try_each(by, |service: Arc<Service>| {
            let Annotations { name, labels, .. } = service.spec().annotations();
            let runtime = || runtime_name(service.spec().task());
            if names.all_match(&service.id, name)
                && (!is_owned(&service) || asks_for_owned(&filters, &service))
                && labels_match(&filters.labels, labels)
                && (runtimes.is_empty() || runtime().is_some_and(|name| runtimes.matches(&name)))
            {
                let mut service = Arc::unwrap_or_clone(service);
                if as_docker {
                    show_as_docker(tx, &mut service)?;
                }
                show_if_stopped(&mut service);
                emit(service)?;
            }
            Ok(())
        })
    }
}

/// Returns true if the filters ask for the job of a release command explicitly, as `docker service
/// ps` does by its full name. Other lists omit the job, or `docker stack deploy --prune` would
/// remove it.
fn asks_for_owned(filters: &list_services_request::Filters, job: &Service) -> bool {
    let name = &job.spec().annotations().name;
    let mut names = filters.names.iter().chain(&filters.name_prefixes);
    names.any(|wanted| wanted.eq_ignore_ascii_case(name))
        || filters.id_prefixes.contains(&job.id)
        || selects_owned(&filters.labels)
}

/// Adds an endpoint's published ports to the port index, which detects conflicts between services.
/// The index may first have to load all services, so this runs on the blocking pool unless the
/// endpoint specifies no published port.
pub(super) async fn claim_ports(
    ports: PortIndex,
    service_id: &str,
    endpoint: Option<&EndpointSpec>,
) -> ControlResult<PortClaim> {
    let Some(endpoint) = endpoint.filter(|e| e.ports.iter().any(|p| p.published_port != 0)) else {
        ports.apply_events();
        return ports.claim(service_id, &[]);
    };

    let service_id = service_id.to_owned();
    let endpoint = endpoint.clone();
    blocking(move || ports.claim(&service_id, &endpoint.ports)).await
}

/// Stores a new service with a valid spec.
pub(super) fn create(
    tx: &mut Tx,
    id: String,
    spec: ServiceSpec,
    ports: &PortClaim,
) -> ControlResult<Arc<Service>> {
    // Begin at the current version, so that an update is rejected as stale if its client has read
    // an earlier service of the same name.
    let index = tx.stamp().version.saturating_sub(1);
    let mut service = Service {
        id,
        spec_version: Some(Version { index }),
        spec: Some(spec),
        ..Default::default()
    };

    // A scheduled job idles until it is due, whereas any other job runs at once.
    if task::schedule(&service).is_some() {
        set_run(&mut service, 0, None);
        set_idle(&mut service, time::now());
    } else if task::is_job(&service) {
        set_run(&mut service, 0, Some(time::now()));
    }

    // A service with a release command gets no tasks until that has succeeded.
    let first_hold = hold::for_spec(tx, None, service.spec());
    set_hold(&mut service, first_hold, time::now());

    // These checks depend on other objects, so they must run in the transaction.
    check_volumes(tx, &service)?;
    check_volume_options(tx, &service, None)?;
    twins::check_named(&service)?;
    let spec = service.spec();
    limits::check(tx, spec, None)?;
    check_networks(tx, spec)?;
    check_added_networks(tx, spec, &ServiceSpec::default())?;
    ports.check(tx)?;
    check_ingress_available(tx, spec)?;
    check_secrets_and_configs(tx, spec)?;

    let name = spec.annotations().name.clone();
    pin::record(tx, &service, None)?;
    options::record_devices(tx, spec)?;
    restore::data::apply_pin(tx, &service)?;
    match tx.create(service) {
        Err(StoreError::NameConflict) => Err(ControlError::AlreadyExists(format!(
            "{}: service {name} already exists",
            StoreError::NameConflict
        ))),
        result => Ok(result?),
    }
}

/// Rejects a driver or options that the Engine with a volume's data would ignore.
fn check_volume_options(
    tx: &Tx,
    service: &Service,
    old: Option<&ServiceSpec>,
) -> ControlResult<()> {
    match options::obstacle(tx, service, old)? {
        Some(reason) => Err(ControlError::precondition(reason)),
        None => Ok(()),
    }
}

/// Rejects attachments to the ingress network and to networks that are being removed.
pub(super) fn check_networks(tx: &Tx, spec: &ServiceSpec) -> ControlResult<()> {
    for attachment in attachments(spec) {
        let Some(network) = tx.get::<Network>(&attachment.target)? else {
            continue;
        };
        check_not_being_removed(&network)?;
        if is_ingress(&network) {
            return Err(ControlError::invalid(
                "Service cannot be explicitly attached to the ingress network",
            ));
        }
    }
    Ok(())
}

/// Checks that the networks which `spec` adds to `old` exist. A network can be deleted after the
/// client has looked up its ID, for example by a `docker stack rm` just before a deploy.
fn check_added_networks(tx: &Tx, spec: &ServiceSpec, old: &ServiceSpec) -> ControlResult<()> {
    match missing_added_network(tx, spec, old)? {
        Some(id) => Err(ControlError::invalid(format!(
            "network {id} not found: it may just have been removed; create it again and retry"
        ))),
        None => Ok(()),
    }
}

/// Returns the ID of a network that `spec` adds to `old` and that does not exist.
///
/// Docker and earlier versions store services whose network is missing. They can still be scaled
/// and stopped, because the networks of `old` are not checked.
fn missing_added_network(
    tx: &Tx,
    spec: &ServiceSpec,
    old: &ServiceSpec,
) -> ControlResult<Option<String>> {
    let old_ids: HashSet<&String> = attachments(old)
        .map(|attachment| &attachment.target)
        .collect();
    for attachment in attachments(spec) {
        let id = &attachment.target;
        if !old_ids.contains(id) && tx.get::<Network>(id)?.is_none() {
            return Ok(Some(id.clone()));
        }
    }
    Ok(None)
}

/// Rejects ingress ports if there is no ingress network.
pub(super) fn check_ingress_available(tx: &Tx, spec: &ServiceSpec) -> ControlResult<()> {
    if needs_ingress(spec.endpoint.as_ref()) && !has_ingress(tx)? {
        return Err(ControlError::precondition(
            "service needs ingress network, but no ingress network is present",
        ));
    }
    Ok(())
}

/// Checks that all referenced secrets and configs exist under the given names, or had them
/// before they became old versions, and that the variables can hold the secrets that they take.
pub(super) fn check_secrets_and_configs(tx: &Tx, spec: &ServiceSpec) -> ControlResult<()> {
    let container = spec.task().container();
    let mut missing = Vec::new();
    for reference in &container.secrets {
        let secret = tx.get::<Secret>(&reference.secret_id)?;
        let secret = secret.filter(|secret| !secret.internal);
        if secret.is_none_or(|secret| base_name(&*secret) != reference.secret_name) {
            missing.push(reference.secret_name.as_str());
        }
    }
    reject_missing("secret", &missing)?;

    for reference in &container.configs {
        let config = tx.get::<Config>(&reference.config_id)?;
        if config.is_none_or(|config| base_name(&*config) != reference.config_name) {
            missing.push(reference.config_name.as_str());
        }
    }
    reject_missing("config", &missing)?;
    service::check_filled(tx, spec)
}

/// Refuses a spec that brings a removed secret back by its ID, as a client's stale copy would.
fn check_not_revoked(tx: &Tx, spec: &ServiceSpec, old: &ServiceSpec) -> ControlResult<()> {
    reject_missing("secret", revoked_secret(tx, spec.task(), old)?.as_slice())
}

fn reject_missing(kind: &str, missing: &[&str]) -> ControlResult<()> {
    if missing.is_empty() {
        return Ok(());
    }
    let plural = if missing.len() == 1 { "" } else { "s" };
    Err(ControlError::InvalidArgument(format!(
        "{kind}{plural} not found: {}",
        missing.join(", ")
    )))
}
