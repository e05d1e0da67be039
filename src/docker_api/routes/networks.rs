//! Handlers for `/networks`. Only swarm-scoped networks exist here, so a node that is not a manager
//! has none. On such a node, the handlers get no `client`.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use futures::TryStreamExt as _;
use http::{Method, StatusCode};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::response::{array, created, json, no_content};
use crate::api::list::ListRequest as _;
use crate::api::naming::STACK_LABEL;
use crate::api::network::{attachments, is_ingress, is_mode_name, is_predefined, status_request};
use crate::api::time;
use crate::api::types::*;
use crate::docker_api::client::Client;
use crate::docker_api::error::{Error, Result};
use crate::docker_api::filters::{Filters, Patterns};
use crate::docker_api::models::{Input, NetworkResource, decode_body, network_driver, read_body};
use crate::docker_api::request::{Call, parse_unix_time};
use crate::runtime::STALL_TIMEOUT;
use crate::runtime::blocking;

/// Docker's built-in drivers whose networks do not span nodes.
const LOCAL_DRIVERS: [&str; 5] = ["bridge", "host", "null", "macvlan", "ipvlan"];

/// Maximum wait for the tasks of a removed network. The proxy gives up on a request after a minute.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(50);
/// Maximum time for one check, so that a lost quorum does not make every request wait.
const REMOVAL_CHECK_TIMEOUT: Duration = STALL_TIMEOUT;
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Delays a request that creates a network, or lists those of a stack, while one that it concerns is
/// being removed. `docker stack deploy` creates only the networks that this list lacks. The
/// request's handler reports any error.
///
/// A limited client waits only for the networks of its own stacks. It has few places for requests,
/// and another stack could otherwise keep them taken.
pub(super) async fn await_removals(client: Client, call: &Call) {
    let Some(request) = concerned_networks(call) else {
        return;
    };
    let is_awaited = |network: &Network| {
        let annotations = network.spec().annotations();
        network.pending_delete && client.scope().is_none_or(|scope| scope.owns(annotations))
    };
    let start = Instant::now();
    while start.elapsed() < REMOVAL_TIMEOUT
        && let check = client.list_networks(request.clone())
        && let Ok(Ok(networks)) = timeout(REMOVAL_CHECK_TIMEOUT, check).await
        && networks.iter().any(is_awaited)
    {
        sleep(REMOVAL_POLL_INTERVAL).await;
    }
}

fn concerned_networks(call: &Call) -> Option<ListNetworksRequest> {
    if call.method == Method::POST {
        let spec: NetworkSpec = decode_body(call).ok()?;
        if spec.ingress {
            // It replaces the old ingress network, whatever the name of that is.
            return Some(ListNetworksRequest::default());
        }
        let name = spec.annotations?.name;
        return Some(ListNetworksRequest::matching(vec![name], Vec::new()));
    }
    let labels = Filters::of(call, &["label"]).ok()?.labels();
    labels.get(STACK_LABEL).filter(|stack| !stack.is_empty())?;
    let mut request = ListNetworksRequest::default();
    request.filters.get_or_insert_default().labels = labels;
    Some(request)
}

pub(crate) async fn list(client: Option<Client>, call: &Call) -> Result<Response> {
    let filters = Filters::of(
        call,
        &["id", "name", "label", "driver", "scope", "type", "dangling"],
    )?;
    let mut types = filters.get("type").iter();
    if let Some(other) = types.find(|name| !matches!(name.as_str(), "custom" | "builtin")) {
        return Err(Error::invalid(format!("invalid filter: 'type'='{other}'")));
    }

    // A network is dangling if no service uses it and it is not the ingress network.
    let wants_dangling = filters.dangling()?;
    let Some(client) = client else {
        return Ok(json(&json!([])));
    };
    let ids = Patterns::compile(&filters, "id").await?;
    let names = Patterns::compile(&filters, "name").await?;

    let mut used_network_ids = HashSet::new();
    if wants_dangling.is_some() {
        let mut pages = client.pages(ListServicesRequest::default()).await?;
        while let Some(services) = pages.try_next().await? {
            for spec in services.iter().map(Service::spec) {
                used_network_ids.extend(attachments(spec).map(|network| network.target.clone()));
            }
        }
    }

    let pages = client.pages(ListNetworksRequest::default()).await?;
    let is_listed = Arc::new(move |network: &Network| {
        let Annotations { name, labels, .. } = network.spec().annotations();
        !is_predefined(network)
            && ids.matches(&network.id)
            && names.matches(name)
            && filters.labels_match("label", labels)
            && filters.allows("driver", &network_driver(network).name)
            && filters.allows("scope", "swarm")
            && filters.allows("type", "custom")
            && wants_dangling != Some(is_ingress(network) || used_network_ids.contains(&network.id))
    });

    // Filter each page on the blocking pool, since the client's patterns may be slow to match.
    let version = call.version;
    let pages = pages.and_then(move |page| {
        let is_listed = is_listed.clone();
        blocking(move || {
            let listed = page.into_iter().filter(|network| is_listed(network));
            let resources = listed.map(|network| NetworkResource(network, version));
            Ok(resources.collect::<Vec<_>>())
        })
    });
    array(pages).await
}

pub(crate) async fn inspect(
    client: Option<Client>,
    call: &Call,
    reference: &str,
) -> Result<Response> {
    call.strict_flag("verbose")?; // Validated, but has no effect.
    if !matches!(call.param("scope"), "" | "swarm") {
        return Err(not_found(reference));
    }

    let client = client.ok_or_else(|| not_found(reference))?;
    let mut network = client.network(reference).await?;

    if call.version.at_least(52) {
        let request = GetNetworkRequest {
            network_id: network.id,
            appdata: Some(status_request()),
            ..Default::default()
        };
        let response = client.control().get_network(request).await?;
        network = response.into_inner().network.unwrap_or_default();
    }
    Ok(json(&NetworkResource(network, call.version)))
}

pub(crate) async fn create(client: Result<Client>, call: &Call) -> Result<Response> {
    // The scope is checked while the body is at hand, but errors about the name take precedence.
    let (spec, scope_check) = read_body(call, |input| {
        let spec: NetworkSpec = input.decode()?;
        let scope_check = check_swarm_scope(&spec, input);
        Ok((spec, scope_check))
    })?;

    let name = spec.annotations().name.clone();
    if let Ok(client) = &client {
        let request = ListNetworksRequest::matching(vec![name.clone()], Vec::new());
        if let Some(existing) = client.list_networks(request).await?.pop() {
            let mut message = format!("network with name {name} already exists");
            if existing.pending_delete {
                message += ": it is being removed; retry once its tasks have stopped";
            }
            return Err(Error::new(StatusCode::CONFLICT, message));
        }
    }
    if is_mode_name(&name) {
        return Err(Error::forbidden(format!(
            "operation is not permitted on predefined {name} network "
        )));
    }
    scope_check?;

    let client = client.map_err(|error| Error::forbidden(error.message))?;
    let request = CreateNetworkRequest { spec: Some(spec) };
    let response = client.control().create_network(request).await?;
    let network = response.into_inner().network;
    Ok(created(
        &json!({ "Id": network.unwrap_or_default().id, "Warning": "" }),
    ))
}

/// Checks the fields of a create request that the manager does not see. Fails with status 501 if
/// the network would be local to the node.
fn check_swarm_scope(spec: &NetworkSpec, input: Input) -> Result<()> {
    let scope: String = input.field("Scope").decode()?;
    let config_only: bool = input.field("ConfigOnly").decode()?;
    let enable_ipv4: Option<bool> = input.field("EnableIPv4").since(48).decode()?;
    let driver = spec.driver_config().name.as_str();
    let is_local_driver = LOCAL_DRIVERS.contains(&driver);

    if driver == "overlay" && scope == "local" {
        return Err(Error::forbidden(
            "cannot downgrade network scope for overlay networks",
        ));
    }
    if is_local_driver && spec.ingress {
        return Err(Error::forbidden(
            "Ingress network can only be global scope network",
        ));
    }
    if config_only || (driver != "overlay" && scope != "swarm") {
        return Err(Error::needs_engine("creating a node-local network"));
    }
    if enable_ipv4 == Some(false) {
        return Err(Error::invalid(
            "IPv4 cannot be disabled in a Swarm scoped network",
        ));
    }
    Ok(())
}

pub(crate) async fn remove(client: Option<Client>, reference: &str) -> Result<Response> {
    let client = client.ok_or_else(|| not_found(reference))?;
    let network = client.owned(client.network(reference).await?)?;
    remove_by_id(&client, network.id).await?;
    Ok(no_content())
}

pub(crate) async fn prune(client: Option<Client>, call: &Call) -> Result<Response> {
    let filters = Filters::of(call, &["label", "label!", "until"])?;
    let until = match filters.get("until") {
        [] => i128::MAX,
        [text] => parse_until(text)
            .ok_or_else(|| Error::invalid(format!("invalid filter 'until={text}'")))?,
        _ => return Err(Error::invalid("more than one until filter specified")),
    };

    // Try to remove every matching network, and let the manager refuse those in use.
    let mut deleted = Vec::new();
    if let Some(client) = client {
        let pages = client.pages(ListNetworksRequest::default()).await?;
        for network in pages.try_concat().await? {
            let Annotations { name, labels, .. } = network.spec().annotations().clone();
            let created = network.meta().created_at.unwrap_or_default();
            let keep = is_ingress(&network)
                || is_predefined(&network)
                || network.pending_delete
                || time::timestamp_nanos(&created) > until
                || !filters.labels_match("label", &labels)
                || (!filters.get("label!").is_empty() && filters.labels_match("label!", &labels));
            if keep {
                continue;
            }

            match remove_by_id(&client, network.id).await {
                Ok(()) => deleted.push(name),
                // In use, or removed concurrently.
                Err(e) if matches!(e.code(), Code::FailedPrecondition | Code::NotFound) => {}
                Err(status) => return Err(status.into()),
            }
        }
    }

    Ok(json(
        &json!({ "NetworksDeleted": (!deleted.is_empty()).then_some(deleted) }),
    ))
}

/// Parses a Unix time, an age such as `24h` or an RFC 3339 time into nanoseconds since 1970.
fn parse_until(text: &str) -> Option<i128> {
    let ago = || time::system_now().checked_sub(humantime::parse_duration(text).ok()?);
    let until = parse_unix_time(text).or_else(|| ago().map(time::from_system));
    Some(time::timestamp_nanos(&until.or_else(|| text.parse().ok())?))
}

async fn remove_by_id(client: &Client, network_id: String) -> std::result::Result<(), Status> {
    let request = RemoveNetworkRequest {
        network_id,
        ..Default::default()
    };
    client.control().remove_network(request).await.map(drop)
}

fn not_found(reference: &str) -> Error {
    Error::not_found(format!("network {reference} not found"))
}
