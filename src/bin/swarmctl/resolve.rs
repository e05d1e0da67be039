//! From what a person typed, a name or an ID, to the one object that is meant.

use std::collections::HashMap;

use anyhow::bail;

use crate::Context;
use swarm_manager::api::network;
use swarm_manager::api::types;
use swarm_manager::api::types::*;

pub use swarm_manager::api::naming::node_name;

/// Why a look-up did not end in one object.
fn none(kind: &str, wanted: &str) -> anyhow::Error {
    anyhow::anyhow!("{kind} {wanted} not found")
}

fn one<T>(kind: &str, wanted: &str, mut found: Vec<T>) -> anyhow::Result<T> {
    match found.len() {
        1 => Ok(found.remove(0)),
        0 => Err(none(kind, wanted)),
        n => bail!("{kind} {wanted} is ambiguous ({n} matches found)"),
    }
}

/// Turns "no such ID" into `None` and passes every other failure on.
fn absent<T>(answer: Result<tonic::Response<T>, tonic::Status>) -> anyhow::Result<Option<T>> {
    match answer {
        Ok(response) => Ok(Some(response.into_inner())),
        Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
        Err(status) => Err(status.into()),
    }
}

pub async fn service(context: &mut Context, wanted: &str) -> anyhow::Result<Service> {
    let request = GetServiceRequest {
        service_id: wanted.to_string(),
        ..Default::default()
    };
    if let Some(found) = absent(context.control.get_service(request).await)? {
        return found.service.ok_or_else(|| none("service", wanted));
    }
    let request = ListServicesRequest {
        filters: Some(list_services_request::Filters {
            names: vec![wanted.to_string()],
            ..Default::default()
        }),
    };
    let found = context.control.list_services(request).await?;
    let found = found.into_inner().services;
    if !found.is_empty() {
        return one("service", wanted, found);
    }
    let all = context
        .control
        .list_services(ListServicesRequest::default())
        .await?
        .into_inner()
        .services;
    let candidates = all.iter().map(|service| {
        let name = service_name(service).to_string();
        (vec![name.to_lowercase(), service.id.clone()], name)
    });
    Err(no_such("service", wanted, candidates))
}

pub async fn node(context: &mut Context, wanted: &str) -> anyhow::Result<Node> {
    if wanted == "self" {
        let status = context
            .admin
            .status(swarm_manager::api::admin::StatusRequest::default())
            .await?
            .into_inner();
        return Box::pin(node(context, &status.node_id)).await;
    }
    let request = GetNodeRequest {
        node_id: wanted.to_string(),
    };
    if let Some(found) = absent(context.control.get_node(request).await)? {
        return found.node.ok_or_else(|| none("node", wanted));
    }
    let request = ListNodesRequest {
        filters: Some(list_nodes_request::Filters {
            names: vec![wanted.to_string()],
            ..Default::default()
        }),
    };
    let found = context
        .control
        .list_nodes(request)
        .await?
        .into_inner()
        .nodes;
    if !found.is_empty() {
        return one("node", wanted, found);
    }
    let all = context.control.list_nodes(ListNodesRequest::default());
    let mut all = all.await?.into_inner().nodes;
    // Names that were given to nodes; the managers look for host names only.
    let called = all.iter().filter(|node| node_name(node) == wanted);
    let called: Vec<Node> = called.cloned().collect();
    if !called.is_empty() {
        return one("node", wanted, called);
    }
    let begun = all.iter().filter(|node| node.id.starts_with(wanted));
    match begun.count() {
        1 if wanted.len() >= PREFIX_MIN => {
            all.retain(|node| node.id.starts_with(wanted));
            one("node", wanted, all)
        }
        count if count > 1 && wanted.len() >= PREFIX_MIN => {
            bail!("node {wanted} is ambiguous ({count} matches found)")
        }
        _ => Err(no_node(wanted, &all)),
    }
}

/// Shortest beginning of an ID that may stand for it.
const PREFIX_MIN: usize = 4;
/// Objects that are proposed when none is found.
const PROPOSED_MAX: usize = 3;
/// Letters that two names must begin with alike to be proposed for each other.
const ALIKE_MIN: usize = 3;

/// Says that there is no such node, and which ones may have been meant.
fn no_node(wanted: &str, all: &[Node]) -> anyhow::Error {
    let candidates = all.iter().map(|node| {
        let name = node_name(node);
        let status = node.status.clone().unwrap_or_default();
        let state = status.state().as_str_name();
        let shown = format!("{name} ({}, {state})", node.id);
        (vec![name.to_lowercase(), node.id.clone()], shown)
    });
    no_such("node", wanted, candidates)
}

/// Says that there is no such object, and which ones may have been meant: of each, what it is called in
/// lower case, and how it is shown.
fn no_such(
    kind: &str,
    wanted: &str,
    candidates: impl Iterator<Item = (Vec<String>, String)>,
) -> anyhow::Error {
    let lower = wanted.to_lowercase();
    let near = candidates.filter_map(|(texts, shown)| {
        let likeness = texts.iter().map(|text| likeness(&lower, text)).max()?;
        (likeness >= ALIKE_MIN).then_some((likeness, shown))
    });
    let mut near: Vec<(usize, String)> = near.collect();
    near.sort_by(|(a, name_a), (b, name_b)| (b, name_a).cmp(&(a, name_b)));
    let near = near.into_iter().take(PROPOSED_MAX);
    let near: Vec<String> = near.map(|(_, shown)| shown).collect();
    match near.is_empty() {
        true => none(kind, wanted),
        false => anyhow::anyhow!(
            "{kind} {wanted} not found; did you mean {}?",
            near.join(" or ")
        ),
    }
}

/// Letters with which both begin, or all of the shorter one when the longer one contains it.
fn likeness(one: &str, other: &str) -> usize {
    if other.contains(one) || one.contains(other) {
        return one.chars().count().min(other.chars().count());
    }
    let pairs = one.chars().zip(other.chars());
    pairs.take_while(|(a, b)| a == b).count()
}

/// Returns all networks with their allocation status.
pub async fn networks(context: &mut Context) -> anyhow::Result<Vec<Network>> {
    let request = ListNetworksRequest {
        filters: None,
        appdata: Some(network::status_request()),
    };
    let response = context.control.list_networks(request).await?;
    Ok(response.into_inner().networks)
}

/// Finds a network by name, or else by ID or ID prefix.
pub async fn network(context: &mut Context, name: &str) -> anyhow::Result<Network> {
    let mut all = networks(context).await?;
    if let Some(index) = all.iter().position(|found| network::name(found) == name) {
        return Ok(all.swap_remove(index));
    }
    all.retain(|found| name.len() >= PREFIX_MIN && found.id.starts_with(name));
    one("network", name, all)
}

pub async fn cluster(context: &mut Context, wanted: &str) -> anyhow::Result<Cluster> {
    let request = ListClustersRequest::default();
    let found = context
        .control
        .list_clusters(request)
        .await?
        .into_inner()
        .clusters;
    let matching = found
        .into_iter()
        .filter(|cluster| cluster.id == wanted || cluster_name(cluster) == wanted)
        .collect();
    one("cluster", wanted, matching)
}

/// By ID or its beginning, or by service and slot, such as `web.3`: then the newest task there.
pub async fn task(context: &mut Context, wanted: &str) -> anyhow::Result<Task> {
    let request = GetTaskRequest {
        task_id: wanted.to_string(),
    };
    if let Some(found) = absent(context.control.get_task(request).await)? {
        return found.task.ok_or_else(|| none("task", wanted));
    }
    if let Some((name, slot)) = wanted.rsplit_once('.')
        && let Ok(slot) = slot.parse::<u64>()
    {
        let service = service(context, name).await?;
        let filters = list_tasks_request::Filters {
            service_ids: vec![service.id],
            ..Default::default()
        };
        let mut tasks = tasks(context, filters).await?;
        tasks.retain(|task| task.slot == slot);
        let created = |task: &Task| {
            let stamp = task.meta.as_ref().and_then(|meta| meta.created_at);
            stamp.map(|stamp| (stamp.seconds, stamp.nanos))
        };
        let newest = tasks.into_iter().max_by_key(created);
        return newest.ok_or_else(|| none("task", wanted));
    }
    if wanted.len() < PREFIX_MIN {
        return Err(none("task", wanted));
    }
    let filters = list_tasks_request::Filters {
        id_prefixes: vec![wanted.to_string()],
        ..Default::default()
    };
    one("task", wanted, tasks(context, filters).await?)
}

pub async fn tasks(
    context: &mut Context,
    filters: list_tasks_request::Filters,
) -> anyhow::Result<Vec<Task>> {
    let request = ListTasksRequest {
        filters: Some(filters),
    };
    let found = context.control.list_tasks(request).await?;
    Ok(found.into_inner().tasks)
}

/// By name or ID prefix; an exact ID wins over an exact name, that over a prefix.
pub async fn secret(context: &mut Context, wanted: &str) -> anyhow::Result<Secret> {
    let filters = |names: Vec<String>, id_prefixes: Vec<String>| ListSecretsRequest {
        filters: Some(list_secrets_request::Filters {
            names,
            id_prefixes,
            ..Default::default()
        }),
    };
    let mut found = context
        .control
        .list_secrets(filters(vec![], vec![wanted.to_string()]))
        .await?
        .into_inner()
        .secrets;
    if let Some(at) = found.iter().position(|secret| secret.id == wanted) {
        return Ok(found.remove(at));
    }
    let named = context
        .control
        .list_secrets(filters(vec![wanted.to_string()], vec![]))
        .await?
        .into_inner()
        .secrets;
    one(
        "secret",
        wanted,
        if named.is_empty() { found } else { named },
    )
}

/// As [`secret`].
pub async fn config(context: &mut Context, wanted: &str) -> anyhow::Result<Config> {
    let filters = |names: Vec<String>, id_prefixes: Vec<String>| ListConfigsRequest {
        filters: Some(list_configs_request::Filters {
            names,
            id_prefixes,
            ..Default::default()
        }),
    };
    let mut found = context
        .control
        .list_configs(filters(vec![], vec![wanted.to_string()]))
        .await?
        .into_inner()
        .configs;
    if let Some(at) = found.iter().position(|config| config.id == wanted) {
        return Ok(found.remove(at));
    }
    let named = context
        .control
        .list_configs(filters(vec![wanted.to_string()], vec![]))
        .await?
        .into_inner()
        .configs;
    one(
        "config",
        wanted,
        if named.is_empty() { found } else { named },
    )
}

/// Names of nodes and services by ID, for readable lists.
#[derive(Default)]
pub struct Names {
    nodes: HashMap<String, String>,
    /// Nodes that are down, with the time of the last change of their record.
    down: HashMap<String, prost_types::Timestamp>,
    services: HashMap<String, String>,
}

impl Names {
    /// Loads the names, or nothing when the user asked for IDs.
    pub async fn load(context: &mut Context) -> anyhow::Result<Names> {
        if context.no_resolve {
            return Ok(Names::default());
        }
        let nodes = context
            .control
            .list_nodes(ListNodesRequest::default())
            .await?
            .into_inner()
            .nodes;
        let services = context
            .control
            .list_services(ListServicesRequest::default())
            .await?
            .into_inner()
            .services;
        let down = nodes.iter().filter(|node| {
            let status = node.status.as_ref();
            status.is_some_and(|status| status.state() == node_status::State::Down)
        });
        Ok(Names {
            down: down
                .filter_map(|node| Some((node.id.clone(), node.meta.as_ref()?.updated_at?)))
                .collect(),
            nodes: nodes
                .iter()
                .map(|node| (node.id.clone(), node_name(node)))
                .collect(),
            services: services
                .iter()
                .map(|service| (service.id.clone(), service_name(service).to_string()))
                .collect(),
        })
    }

    pub fn node(&self, id: &str) -> String {
        self.nodes
            .get(id)
            .cloned()
            .unwrap_or_else(|| id.to_string())
    }

    /// Since when at the latest nothing is heard from a node, if it is down.
    pub fn down_since(&self, node_id: &str) -> Option<&prost_types::Timestamp> {
        self.down.get(node_id)
    }

    pub fn service(&self, id: &str) -> String {
        self.services
            .get(id)
            .cloned()
            .unwrap_or_else(|| id.to_string())
    }
}

pub fn service_name(service: &Service) -> &str {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.annotations.as_ref())
        .map_or("", |annotations| &annotations.name)
}

pub fn cluster_name(cluster: &Cluster) -> &str {
    cluster
        .spec
        .as_ref()
        .and_then(|spec| spec.annotations.as_ref())
        .map_or("", |annotations| &annotations.name)
}

/// The stamp to send along with an update of an object that was just read.
pub fn version(meta: &Option<types::Meta>) -> Option<Version> {
    meta.as_ref().and_then(|meta| meta.version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_node_is_answered_with_near_ones() {
        let node = |id: &str, hostname: &str| Node {
            id: id.to_string(),
            description: Some(NodeDescription {
                hostname: hostname.to_string(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let all = [
            node("aaaa1", "worker-1"),
            node("bbbb2", "worker-2"),
            node("cccc3", "worker-3"),
            node("dddd4", "worker-4"),
            node("eeee5", "db"),
        ];
        let text = no_node("Worker-2x", &all).to_string();
        assert!(
            text.contains("did you mean worker-2 (bbbb2, UNKNOWN) or "),
            "{text}"
        );
        assert_eq!(text.matches("worker-").count(), PROPOSED_MAX, "{text}");
        assert_eq!(
            no_node("nothing", &all).to_string(),
            "node nothing not found"
        );
    }
}
