//! The guard against a prune that would delete the data of a service.
//!
//! To an Engine, a volume is unused once no container mounts it. That is also true of a database's
//! volume while its node is drained, or its stack is stopped. `docker volume rm` names its victim, and
//! is not checked.

use std::collections::{BTreeMap, BTreeSet};

use axum::extract::Request;
use axum::response::Response;
use http::StatusCode;
use serde_json::Value;

use super::backends::{Backends, array_elements};
use super::upstream::Upstream;
use crate::api::admin::ListLocalVolumesRequest;
use crate::api::admin::nodes_client::NodesClient;
use crate::api::naming::describe_volumes;
use crate::api::task;
use crate::api::types::ListServicesRequest;
use crate::docker_api::filters::Filters;
use crate::docker_api::request::Call;
use crate::docker_api::{Error, NodeState, Result};
use crate::runtime::STALL_TIMEOUT;
use crate::services::model::volumes::class::Affinity;
use crate::services::model::volumes::spec::Replica;

/// The Engine's list of the volumes that no container mounts.
const DANGLING_URI: &str = "/volumes?filters=%7B%22dangling%22:%5B%22true%22%5D%7D";

/// The label of an anonymous volume.
const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";

/// The minor version of the API from which a prune spares named volumes, unless it has `all`.
const ALL_FILTER_VERSION: u32 = 42;

/// Maximum number of volumes that the error names.
const NAMED_MAX: usize = 5;

/// Serves `POST /volumes/prune` on a host whose `swarmd` runs.
pub(super) async fn route(backends: &Backends, request: Request) -> Result<Response> {
    // Only a manager can ask for the homes.
    if matches!(
        backends.api.state(),
        NodeState::Inactive | NodeState::Worker
    ) {
        return backends.engine.forward(request).await;
    }
    let find = async |node_id: &str| {
        let homes = tokio::time::timeout(STALL_TIMEOUT, homes_on(backends, node_id)).await;
        homes.map_err(|_| Error::unavailable("the cluster does not respond"))?
    };
    guard(&backends.engine, request, find).await
}

/// Forwards a prune, unless it would delete one of the homes that `find` returns for the Engine's node.
/// If those cannot be found, any named volume may be one.
pub(super) async fn guard(
    engine: &Upstream,
    request: Request,
    find: impl AsyncFnOnce(&str) -> Result<BTreeMap<String, String>>,
) -> Result<Response> {
    let (head, body) = request.into_parts();
    let call = Call::read(Request::from_parts(head.clone(), body)).await?;
    let victims = named_victims(engine, &call).await?;
    let request = Request::from_parts(head, call.into_body().into());
    if victims.is_empty() {
        return engine.forward(request).await;
    }

    let info = engine.get("/info").await?;
    let mut homes = match info["Swarm"]["NodeID"].as_str().unwrap_or_default() {
        "" => BTreeMap::new(),
        node_id => find(node_id).await.map_err(|cause| {
            Error::unavailable(format!(
                "cannot prune named volumes: the data of services may be among them, and the \
                 managers cannot be asked: {cause}; remove volumes by name with `docker volume rm`"
            ))
        })?,
    };
    homes.retain(|name, _| victims.contains(name));
    if homes.is_empty() {
        return engine.forward(request).await;
    }

    let (names, services): (Vec<_>, BTreeSet<_>) = homes.into_iter().take(NAMED_MAX).unzip();
    let message = format!(
        "cannot prune volumes: that would delete {} with the data of {}; remove other volumes \
         by name, with `docker volume rm`",
        describe_volumes(&names),
        Vec::from_iter(services.iter().map(|name| format!("service {name}"))).join(" and ")
    );
    Err(Error::new(StatusCode::CONFLICT, message))
}

/// Returns the named volumes that a prune would delete.
async fn named_victims(engine: &Upstream, call: &Call) -> Result<BTreeSet<String>> {
    let filters = Filters::parse(call.param("filters"))?;
    let is_all = filters
        .get("all")
        .iter()
        .any(|it| !matches!(it.as_str(), "false" | "0"));
    if !is_all && call.version.at_least(ALL_FILTER_VERSION) {
        return Ok(BTreeSet::new());
    }

    let list = engine.get(DANGLING_URI).await?;
    let volumes = array_elements(&list["Volumes"]).filter(|volume| is_pruned(volume, &filters));
    let names = volumes.filter_map(|volume| Some(volume["Name"].as_str()?.to_owned()));
    Ok(names.collect())
}

/// Returns true if a prune with these filters deletes an unused volume, and that has a name. An Engine
/// spares a volume with options.
fn is_pruned(volume: &Value, filters: &Filters) -> bool {
    let labels: BTreeMap<String, String> =
        serde_json::from_value(volume["Labels"].clone()).unwrap_or_default();
    let is_spared = !filters.get("label!").is_empty() && filters.labels_match("label!", &labels);
    volume["Driver"] == "local"
        && volume["Options"].as_object().is_none_or(|it| it.is_empty())
        && !labels.contains_key(ANONYMOUS_LABEL)
        && filters.labels_match("label", &labels)
        && !is_spared
}

/// Returns the volumes in which existing services require their data on a node, each with one service.
async fn homes_on(backends: &Backends, node_id: &str) -> Result<BTreeMap<String, String>> {
    let client = backends.api.context.client()?;
    let mut control = client.control();
    let services = control
        .list_services(ListServicesRequest::default())
        .await?;
    let mut guarded = BTreeSet::new();
    let mut homes = BTreeMap::new();
    for service in services.into_inner().services {
        if Affinity::is_waived(service.spec()) {
            continue;
        }
        // A global service has no records, and its data on each node.
        let global = Replica::of_service(&service, 1).filter(|_| task::is_global(&service));
        let name = &service.spec().annotations().name;
        homes.extend(
            global
                .into_iter()
                .flat_map(|it| it.writable)
                .map(|it| (it, name.clone())),
        );
        guarded.insert(name.clone());
    }

    let mut nodes = NodesClient::new(client.channel()).max_decoding_message_size(usize::MAX);
    let volumes = match nodes
        .list_local_volumes(ListLocalVolumesRequest::default())
        .await
    {
        // The leader is a Docker Engine, which records no homes.
        Err(status) if status.code() == tonic::Code::Unimplemented => Vec::new(),
        response => response?.into_inner().volumes,
    };

    for volume in volumes {
        let mut copies = volume.copies.into_iter();
        let home = copies
            .find(|it| it.node_id == node_id && it.is_home() && guarded.contains(&it.service));
        homes.extend(home.map(|home| (volume.name, home.service)));
    }
    Ok(homes)
}
