//! Resolution of names, IDs and ID prefixes to objects.

use std::cmp::Reverse;
use std::collections::HashMap;

use anyhow::bail;
use futures::TryStreamExt as _;

use crate::context::Context;
use swarm_manager::api::ids::{ID_PREFIX_LEN_MIN, has_id_prefix};
use swarm_manager::api::list::ListRequest;
use swarm_manager::api::task::is_down;
use swarm_manager::api::types::*;
use swarm_manager::api::{network, pair};
use swarm_manager::storage::StoreObject;

pub use swarm_manager::api::naming::node_name;

const SUGGESTIONS_MAX: usize = 3;
/// Minimum [`similarity`] of a suggestion.
const SIMILARITY_MIN: usize = 3;

fn not_found(kind: &str, reference: &str) -> anyhow::Error {
    anyhow::anyhow!("{kind} {reference} not found")
}

fn single_match<T>(kind: &str, reference: &str, mut matches: Vec<T>) -> anyhow::Result<T> {
    match matches.len() {
        1 => Ok(matches.remove(0)),
        0 => Err(not_found(kind, reference)),
        n => bail!("{kind} {reference} is ambiguous ({n} matches found)"),
    }
}

/// Maps `NOT_FOUND` to `None`.
pub fn if_found<T>(
    response: Result<tonic::Response<T>, tonic::Status>,
) -> anyhow::Result<Option<T>> {
    match response {
        Ok(response) => Ok(Some(response.into_inner())),
        Err(status) if status.code() == tonic::Code::NotFound => Ok(None),
        Err(status) => Err(status.into()),
    }
}

/// Finds a service by ID, name or ID prefix, in that order.
pub async fn service(context: &mut Context, reference: &str) -> anyhow::Result<Service> {
    let request = GetServiceRequest {
        service_id: reference.to_string(),
        ..Default::default()
    };
    if let Some(response) = if_found(context.control.get_service(request).await)? {
        return response
            .service
            .ok_or_else(|| not_found("service", reference));
    }

    let request = ListServicesRequest::matching(vec![reference.to_owned()], Vec::new());
    let matches = context.list(request).await?;
    if !matches.is_empty() {
        return single_match("service", reference, matches);
    }

    // List all services, since those without the prefix serve as suggestions.
    let (matches, others): (Vec<_>, Vec<_>) = services(context)
        .await?
        .into_iter()
        .partition(|service| has_id_prefix(&service.id, reference));
    if !matches.is_empty() {
        return single_match("service", reference, matches);
    }

    let candidates = others.iter().map(|service| {
        let name = service_name(service).to_owned();
        ([name.to_lowercase(), service.id.clone()], name)
    });
    Err(not_found_with_suggestions("service", reference, candidates))
}

/// Finds a node by ID, hostname, name or ID prefix. `self` is the connected manager's node.
/// A pair is one node, which the ID of its `swarmd` also names.
pub async fn node(context: &mut Context, reference: &str) -> anyhow::Result<Node> {
    if reference == "self" {
        let status = context.status().await?;
        return Box::pin(node(context, &status.node_id)).await;
    }

    let request = GetNodeRequest {
        node_id: reference.to_string(),
    };
    if let Some(response) = if_found(context.control.get_node(merged(request)).await)? {
        return response.node.ok_or_else(|| not_found("node", reference));
    }
    match_node(reference, nodes(context).await?)
}

/// Returns the only node with this hostname, name or ID prefix. None of them takes precedence,
/// because a node chooses its own hostname.
fn match_node(reference: &str, all: Vec<Node>) -> anyhow::Result<Node> {
    let (matches, others): (Vec<_>, Vec<_>) = all
        .into_iter()
        .partition(|node| pair::names_host(reference, node));
    if matches.is_empty() || reference.is_empty() {
        return Err(node_not_found(reference, &others));
    }
    single_node(reference, matches)
}

/// Returns the only match. A name shared by a live node and a down one is ambiguous too: if the
/// live node were preferred, `node rm NAME` would remove it instead of the leftover.
fn single_node(reference: &str, matches: Vec<Node>) -> anyhow::Result<Node> {
    if matches.len() > 1 {
        let descriptions: Vec<_> = matches.iter().map(describe_node).collect();
        bail!(
            "node {reference} is ambiguous; use an ID: {}",
            descriptions.join(", ")
        );
    }
    single_match("node", reference, matches)
}

fn describe_node(node: &Node) -> String {
    let state = node.status().state();
    format!("{} ({}, {})", node_name(node), node.id, state.as_str_name())
}

fn node_not_found(reference: &str, all: &[Node]) -> anyhow::Error {
    let candidates = all.iter().map(|node| {
        let texts = [node_name(node).to_lowercase(), node.id.clone()];
        (texts, describe_node(node))
    });
    not_found_with_suggestions("node", reference, candidates)
}

/// Returns a "not found" error with suggestions. Each candidate consists of its lowercase name and
/// its ID, which are compared with `reference`, and the text to suggest.
fn not_found_with_suggestions(
    kind: &str,
    reference: &str,
    candidates: impl Iterator<Item = ([String; 2], String)>,
) -> anyhow::Error {
    let lower = reference.to_lowercase();
    let similar = candidates.filter_map(|(texts, label)| {
        let similarity = texts.iter().map(|text| similarity(&lower, text)).max()?;
        (similarity >= SIMILARITY_MIN).then_some((Reverse(similarity), label))
    });
    let mut similar: Vec<_> = similar.collect();
    similar.sort();

    let similar = similar.into_iter().take(SUGGESTIONS_MAX);
    let similar: Vec<String> = similar.map(|(_, label)| label).collect();
    match similar.join(" or ").as_str() {
        "" => not_found(kind, reference),
        labels => anyhow::anyhow!("{kind} {reference} not found; did you mean {labels}?"),
    }
}

/// Returns the shorter length if one string contains the other, else the common prefix length.
fn similarity(one: &str, other: &str) -> usize {
    if other.contains(one) || one.contains(other) {
        return one.chars().count().min(other.chars().count());
    }
    let pairs = one.chars().zip(other.chars());
    pairs.take_while(|(a, b)| a == b).count()
}

pub async fn nodes(context: &mut Context) -> anyhow::Result<Vec<Node>> {
    let pages = context.pages(merged(ListNodesRequest::default())).await?;
    Ok(pages.try_concat().await?)
}

/// Returns a node request in which each host is one node, as in the Docker API.
pub fn merged<T>(message: T) -> tonic::Request<T> {
    pair::merged(tonic::Request::new(message))
}

/// Returns a node as it is stored, which is one half of a pair.
pub async fn stored_node(context: &mut Context, id: &str) -> anyhow::Result<Node> {
    let request = GetNodeRequest { node_id: id.into() };
    let response = context.control.get_node(request).await?.into_inner();
    response.node.ok_or_else(|| not_found("node", id))
}

/// Returns the stored node that holds the role of the host `id`: in a pair, its `swarmd`.
pub async fn role_holder(context: &mut Context, id: &str) -> anyhow::Result<Node> {
    let node = stored_node(context, id).await?;
    match pair::hidden_swarmd_id(&node) {
        Some(swarmd_id) => stored_node(context, swarmd_id).await,
        None => Ok(node),
    }
}

pub async fn services(context: &mut Context) -> anyhow::Result<Vec<Service>> {
    Ok(context.list(ListServicesRequest::default()).await?)
}

/// Returns all networks with their allocation status.
pub async fn networks(context: &mut Context) -> anyhow::Result<Vec<Network>> {
    let request = ListNetworksRequest {
        filters: None,
        appdata: Some(network::status_request()),
    };
    Ok(context.list(request).await?)
}

/// Finds a network by name, or else by ID or ID prefix.
pub async fn network(context: &mut Context, name: &str) -> anyhow::Result<Network> {
    let mut all = networks(context).await?;
    if let Some(index) = all
        .iter()
        .position(|network| network::name(network) == name)
    {
        return Ok(all.swap_remove(index));
    }
    all.retain(|network| has_id_prefix(&network.id, name));
    single_match("network", name, all)
}

pub async fn clusters(context: &mut Context) -> anyhow::Result<Vec<Cluster>> {
    let request = ListClustersRequest::default();
    let response = context.control.list_clusters(request).await?;
    Ok(response.into_inner().clusters)
}

pub async fn cluster(context: &mut Context, reference: &str) -> anyhow::Result<Cluster> {
    let mut matches = clusters(context).await?;
    matches.retain(|cluster| cluster.id == reference || cluster_name(cluster) == reference);
    single_match("cluster", reference, matches)
}

/// Returns the cluster object. There is only one, named `default`.
pub async fn default_cluster(context: &mut Context) -> anyhow::Result<Cluster> {
    cluster(context, "default").await
}

/// Finds a task by ID, ID prefix, or slot such as `web.3` (the newest task there).
pub async fn task(context: &mut Context, reference: &str) -> anyhow::Result<Task> {
    let request = GetTaskRequest {
        task_id: reference.to_string(),
    };
    if let Some(response) = if_found(context.control.get_task(request).await)? {
        return response.task.ok_or_else(|| not_found("task", reference));
    }

    if let Some((name, slot)) = reference.rsplit_once('.')
        && let Ok(slot) = slot.parse::<u64>()
    {
        let service = service(context, name).await?;
        let filters = service_filter([service.id]);
        let tasks = tasks_where(context, filters, |task| task.slot == slot).await?;
        let created = |task: &Task| {
            let stamp = task.meta().created_at;
            stamp.map(|stamp| (stamp.seconds, stamp.nanos))
        };
        let newest = tasks.into_iter().max_by_key(created);
        return newest.ok_or_else(|| not_found("task", reference));
    }

    if reference.len() < ID_PREFIX_LEN_MIN {
        return Err(not_found("task", reference));
    }
    let request = ListTasksRequest::matching(Vec::new(), vec![reference.to_owned()]);
    single_match("task", reference, context.list(request).await?)
}

/// Returns a filter for the tasks of any of these services. Without IDs, it matches all tasks.
pub fn service_filter(ids: impl IntoIterator<Item = String>) -> list_tasks_request::Filters {
    list_tasks_request::Filters {
        service_ids: ids.into_iter().collect(),
        ..Default::default()
    }
}

/// Returns a filter for the tasks on one node.
pub fn node_filter(id: &str) -> list_tasks_request::Filters {
    list_tasks_request::Filters {
        node_ids: vec![id.to_owned()],
        ..Default::default()
    }
}

/// Returns all tasks of a service, including stopped ones.
pub async fn service_tasks(context: &mut Context, id: &str) -> anyhow::Result<Vec<Task>> {
    tasks(context, service_filter([id.to_owned()])).await
}

pub async fn tasks(
    context: &mut Context,
    filters: list_tasks_request::Filters,
) -> anyhow::Result<Vec<Task>> {
    tasks_where(context, filters, |_| true).await
}

/// Returns the tasks that match `filters` and `keep`, without holding the others in memory.
pub async fn tasks_where(
    context: &mut Context,
    filters: list_tasks_request::Filters,
    mut keep: impl FnMut(&Task) -> bool,
) -> anyhow::Result<Vec<Task>> {
    let request = ListTasksRequest {
        filters: Some(filters),
    };
    let pages = context.pages(tonic::Request::new(request)).await?;
    let pages = pages.map_ok(|page| page.into_iter().filter(&mut keep).collect::<Vec<_>>());
    Ok(pages.try_concat().await?)
}

/// Finds an object by ID, name or ID prefix, in that order.
async fn by_id_or_name<R: ListRequest<Object: StoreObject>>(
    context: &mut Context,
    reference: &str,
) -> anyhow::Result<R::Object> {
    let values = vec![reference.to_owned()];
    let mut by_id = context.list(R::matching(vec![], values.clone())).await?;
    if let Some(index) = by_id.iter().position(|object| object.id() == reference) {
        return Ok(by_id.remove(index));
    }

    if reference.len() < ID_PREFIX_LEN_MIN {
        by_id.clear();
    }
    let by_name = context.list(R::matching(values, vec![])).await?;
    let matches = if by_name.is_empty() { by_id } else { by_name };
    single_match(R::Object::TABLE.name(), reference, matches)
}

/// Finds a secret by ID, name or ID prefix, in that order.
pub async fn secret(context: &mut Context, reference: &str) -> anyhow::Result<Secret> {
    by_id_or_name::<ListSecretsRequest>(context, reference).await
}

/// Finds a config by ID, name or ID prefix, in that order.
pub async fn config(context: &mut Context, reference: &str) -> anyhow::Result<Config> {
    by_id_or_name::<ListConfigsRequest>(context, reference).await
}

/// Names of nodes and services by ID, for readable lists.
#[derive(Default)]
pub struct Names {
    nodes: HashMap<String, String>,
    /// Nodes that are down, with the time of the last change of their record.
    down_since: HashMap<String, prost_types::Timestamp>,
}

impl Names {
    /// Loads the names, or nothing with `--no-resolve`. An ID without a name is shown as is.
    pub async fn load(context: &mut Context) -> anyhow::Result<Names> {
        if context.no_resolve {
            return Ok(Names::default());
        }

        let nodes = nodes(context).await?;
        let down = nodes.iter().filter(|node| is_down(node));
        Ok(Names {
            down_since: down
                .filter_map(|node| Some((node.id.clone(), node.meta().updated_at?)))
                .collect(),
            nodes: nodes
                .iter()
                .filter_map(|node| Some((pair::swarmd_id(node)?.to_owned(), node_name(node))))
                .chain(nodes.iter().map(|node| (node.id.clone(), node_name(node))))
                .collect(),
        })
    }

    pub fn node(&self, id: &str) -> String {
        self.nodes.get(id).map_or(id, String::as_str).to_owned()
    }

    /// Returns the time of a down node's last update, which approximates when it went down.
    pub fn down_since(&self, node_id: &str) -> Option<&prost_types::Timestamp> {
        self.down_since.get(node_id)
    }
}

pub fn service_name(service: &Service) -> &str {
    service.spec().annotations().name.as_str()
}

pub fn cluster_name(cluster: &Cluster) -> &str {
    cluster.spec().annotations().name.as_str()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: &str, hostname: &str) -> Node {
        Node {
            id: id.to_string(),
            description: Some(NodeDescription {
                hostname: hostname.to_string(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn hostname_never_wins_over_an_id_or_an_assigned_name() {
        let mut named = node("cccc3", "host");
        named
            .spec
            .get_or_insert_default()
            .annotations
            .get_or_insert_default()
            .name = "db".into();
        let resolve = |reference: &str, hostname: &str| {
            let all = vec![node("aaaa1", "web"), node("bbbb2", hostname), named.clone()];
            match_node(reference, all).map_or_else(|error| error.to_string(), |node| node.id)
        };
        for (reference, hostname) in [("aaaa", "aaaa"), ("aaaa", "AAAA"), ("db", "db")] {
            let result = resolve(reference, hostname);
            assert!(result.contains("is ambiguous"), "{result}");
        }
        assert_eq!(resolve("aaaa", "other"), "aaaa1");
        assert_eq!(resolve("db", "other"), "cccc3");
        assert_eq!(resolve("bbbb", "bbbb"), "bbbb2");
        assert_eq!(resolve("a", "a"), "bbbb2");
    }

    #[test]
    fn unknown_node_error_suggests_similar_names() {
        let all = [
            node("aaaa1", "worker-1"),
            node("bbbb2", "worker-2"),
            node("cccc3", "worker-3"),
            node("dddd4", "worker-4"),
            node("eeee5", "db"),
        ];
        let text = node_not_found("Worker-2x", &all).to_string();
        assert!(
            text.contains("did you mean worker-2 (bbbb2, UNKNOWN) or "),
            "{text}"
        );
        assert_eq!(text.matches("worker-").count(), SUGGESTIONS_MAX, "{text}");
        assert_eq!(
            node_not_found("nothing", &all).to_string(),
            "node nothing not found"
        );
    }
}
