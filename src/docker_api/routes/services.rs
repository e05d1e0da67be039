//! Handlers for `/services`.

use axum::response::Response;
use futures::TryStreamExt as _;
use http::StatusCode;
use serde_json::json;

use super::response::{array, created, empty, json, retain};
use crate::api::change::sort_mounts;
use crate::api::network::attachments;
use crate::api::types::container_spec::PullOptions;
use crate::api::types::update_service_request::Rollback;
use crate::api::types::*;
use crate::api::{defaults, ids, warnings};
use crate::docker_api::client::Client;
use crate::docker_api::error::{Error, Result};
use crate::docker_api::filters::Filters;
use crate::docker_api::models::{
    ServiceView, ToJson, decode_body, keep_inexpressible_fields, mode_name, runtime_name,
};
use crate::docker_api::outages::Outages;
use crate::docker_api::registry;
use crate::docker_api::request::Call;

pub(crate) async fn list(client: Client, call: &Call) -> Result<Response> {
    let filters = Filters::of(call, &["id", "name", "label", "mode", "runtime"])?;
    let with_status = call.version.at_least(41) && call.strict_flag("status")?;

    // The manager filters by ID, name and label. Mode and runtime are filtered here.
    let request = list_services_request::Filters {
        id_prefixes: filters.get("id").to_vec(),
        name_prefixes: filters.get("name").to_vec(),
        labels: filters.labels(),
        ..Default::default()
    };
    let request = ListServicesRequest {
        filters: Some(request),
    };
    let services = retain(client.pages(request).await?, move |service| {
        service.spec.as_ref().is_some_and(|spec| {
            filters.allows("mode", mode_name(spec))
                && filters.allows_runtime(runtime_name(spec.task.as_deref()))
        })
    });

    // Fetch the task counts with one call per page.
    let version = call.version;
    let views = services.and_then(move |page| {
        let mut control = client.control();
        async move {
            let mut statuses = Vec::new();
            if with_status && !page.is_empty() {
                let services = page.iter().map(|service| service.id.clone()).collect();
                let response =
                    control.list_service_statuses(ListServiceStatusesRequest { services });
                statuses = response.await?.into_inner().statuses;
            }

            // The manager returns one status per ID, in request order.
            let mut statuses = statuses.into_iter();
            let view = |service| ServiceView::new(service, statuses.next(), version);
            Ok(page.into_iter().map(view).collect())
        }
    });
    array(views).await
}

pub(crate) async fn inspect(client: Client, call: &Call, reference: &str) -> Result<Response> {
    let insert_defaults = call.strict_flag("insertDefaults")?;
    let mut service = client.service(reference).await?;
    if insert_defaults {
        defaults::fill_service_spec(service.spec.get_or_insert_default());
    }
    Ok(json(&ServiceView::new(service, None, call.version)))
}

pub(crate) async fn create(client: Client, outages: &Outages, call: &Call) -> Result<Response> {
    let mut spec = read_spec(&client, call).await?;
    set_name_if_empty(&mut spec, format!("service_{:.8}", ids::new_id()));
    let dropped = drop_shared_alias(&client, &mut spec, &ServiceSpec::default()).await?;
    let auth = call.header("x-registry-auth");
    let warning = pin_image(&client, outages, &mut spec, call, auth)
        .await
        .or(dropped);
    set_credential(&mut spec, auth);
    let request = CreateServiceRequest { spec: Some(spec) };
    let response = client.control().create_service(request).await?;
    let warnings = all_warnings(warning, &response);
    let id = response.into_inner().service.unwrap_or_default().id;
    Ok(created(&json!({ "ID": id, "Warnings": warnings })))
}

pub(crate) async fn update(
    client: Client,
    outages: &Outages,
    call: &Call,
    reference: &str,
) -> Result<Response> {
    let version = call.object_version("service")?;
    let rollback = match call.param("rollback") {
        "" | "none" => Rollback::None,
        "previous" => Rollback::Previous,
        other => {
            return Err(Error::internal(format!(
                "unrecognized rollback option {other}"
            )));
        }
    };

    // An update replaces the whole spec, so keep the stored fields that the client's API version
    // cannot express.
    let mut spec = read_spec(&client, call).await?;
    let service = client.owned(client.service(reference).await?)?;
    let auth = registry_auth(call, &service)?;
    let current = service.spec.unwrap_or_default();
    keep_inexpressible_fields(&mut spec, &current, call.version);
    let dropped = drop_shared_alias(&client, &mut spec, &current).await?;
    set_name_if_empty(&mut spec, current.annotations().name.clone());

    let unpinned = pin_image(&client, outages, &mut spec, call, &auth).await;
    let warning = outages
        .keep_digest(&mut spec, &current)
        .or(unpinned)
        .or(dropped);

    // The JSON form loses some protobuf details, such as whether an empty message is present. If
    // the client sent the spec or its task template back unchanged, keep the stored one. Otherwise
    // merely scaling a service that swarmctl or an Engine created would restart every task.
    let sent = comparable(&spec);
    let stored = comparable(&current);
    if sent.to_json() == stored.to_json() {
        spec = current;
    } else if sent.task.to_json() == stored.task.to_json() {
        spec.task = current.task;
    }

    set_credential(&mut spec, &auth);
    let request = UpdateServiceRequest {
        service_id: service.id,
        service_version: Some(version),
        spec: Some(spec),
        rollback: rollback.into(),
    };
    let response = client.control().update_service(request).await?;
    Ok(json(
        &json!({ "Warnings": all_warnings(warning, &response) }),
    ))
}

/// Joins a warning of this API with those of the manager. Docker sends `null` if there are none.
fn all_warnings<T>(own: Option<String>, response: &tonic::Response<T>) -> Option<Vec<String>> {
    let from_leader = warnings::read(response.metadata());
    let all: Vec<String> = own.into_iter().chain(from_leader).collect();
    (!all.is_empty()).then_some(all)
}

pub(crate) async fn remove(client: Client, reference: &str) -> Result<Response> {
    let service_id = client.owned(client.service(reference).await?)?.id;
    client
        .control()
        .remove_service(RemoveServiceRequest { service_id })
        .await?;
    Ok(empty())
}

/// Decodes the request's spec and replaces network names with IDs.
async fn read_spec(client: &Client, call: &Call) -> Result<ServiceSpec> {
    let mut spec: ServiceSpec = decode_body(call)?;
    // The leader checks this too, but only after the lookups below.
    if let Some(scope) = client.scope() {
        let checked = scope.check_bounds(&spec);
        checked.map_err(|error| Error::forbidden(error.to_string()))?;
    }
    let task_networks = &mut spec.task.get_or_insert_default().networks;
    for attachment in task_networks.iter_mut().chain(&mut spec.networks) {
        attachment.target = match client.network(&attachment.target).await {
            Ok(network) => network.id,
            // Clients would take status 404 to mean that the service does not exist.
            Err(e) if e.status == StatusCode::NOT_FOUND => return Err(Error::internal(e.message)),
            Err(error) => return Err(error),
        };
    }
    Ok(spec)
}

/// Removes the alias `web`, which `docker stack deploy` gives `STACK_web` on all its networks, from
/// those outside the client's stacks, unless the `stored` spec has it. The manager would refuse it
/// there, because it could answer for the `web` of another stack. Returns a warning if it did so.
async fn drop_shared_alias(
    client: &Client,
    spec: &mut ServiceSpec,
    stored: &ServiceSpec,
) -> Result<Option<String>> {
    if client.scope().is_none() {
        return Ok(None);
    }

    let name = spec.annotations().name.clone();
    let mut warning = None;
    let task_networks = &mut spec.task.get_or_insert_default().networks;
    for attachment in task_networks.iter_mut().chain(&mut spec.networks) {
        let is_new = |alias: &String| {
            !attachments(stored).any(|a| a.target == attachment.target && a.aliases.contains(alias))
        };
        let is_short_name = |alias: &String| name.ends_with(&format!("_{alias}"));
        let mut aliases = attachment.aliases.iter();
        let Some(index) = aliases.rposition(|a| is_short_name(a) && is_new(a)) else {
            continue;
        };

        let network = client.network(&attachment.target).await?;
        let network = network.spec().annotations();
        if client.check_owner("network", network).is_err() {
            let alias = attachment.aliases.remove(index);
            let network = &network.name;
            warning = Some(format!(
                "{name} is not known as {alias} on the shared network {network}; use its full name"
            ));
        }
    }
    Ok(warning)
}

/// Returns a copy whose JSON form does not depend on the order of the mounts.
fn comparable(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    if let Some(task) = &mut spec.task {
        sort_mounts(task);
    }
    spec
}

fn set_name_if_empty(spec: &mut ServiceSpec, name: String) {
    let annotations = spec.annotations.get_or_insert_default();
    if annotations.name.is_empty() {
        annotations.name = name;
    }
}

/// Returns the registry credentials for an update: those of the request, or else stored ones.
fn registry_auth(call: &Call, service: &Service) -> Result<String> {
    let spec = match (
        call.header("x-registry-auth"),
        call.param("registryAuthFrom"),
    ) {
        ("", "" | "spec") => &service.spec,
        ("", "previous-spec") => &service.previous_spec,
        ("", other) => {
            return Err(Error::invalid(format!(
                "invalid registryAuthFrom '{other}'"
            )));
        }
        (header, _) => return Ok(header.into()),
    };
    let spec = spec
        .as_ref()
        .ok_or_else(|| Error::internal("service does not have a previous spec"))?;
    Ok(spec.task().container().pull_options().registry_auth.clone())
}

/// Stores the registry credentials in the spec.
fn set_credential(spec: &mut ServiceSpec, auth: &str) {
    if let Some(task) = &mut spec.task
        && let Some(task_spec::Runtime::Container(container)) = &mut task.runtime
        && (!auth.is_empty() || container.pull_options.is_some())
    {
        container.pull_options = Some(PullOptions {
            registry_auth: auth.into(),
        });
    }
}

/// Appends the digest to the image name for clients older than API 1.30, which do not pin images.
/// Returns a warning if the lookup fails.
async fn pin_image(
    client: &Client,
    outages: &Outages,
    spec: &mut ServiceSpec,
    call: &Call,
    auth: &str,
) -> Option<String> {
    let Some(task_spec::Runtime::Container(container)) = &mut spec.task.as_mut()?.runtime else {
        return None;
    };
    let image = &container.image;
    if call.version.at_least(30) || image.contains('@') {
        return None;
    }

    let auth = client.lookup_credential(image, auth).unwrap_or_default();
    let manifest = registry::inspect(image, &auth).await;
    let manifest = manifest.unwrap_or_default();
    let Some(digest) = manifest["Descriptor"]["digest"].as_str() else {
        outages.record_failure(image);
        return Some(format!(
            "image {image} could not be accessed on a registry to record\nits digest. Each node \
             will access {image} independently,\npossibly leading to different nodes running \
             different\nversions of the image.\n"
        ));
    };
    container.image = format!("{image}@{digest}");
    None
}
