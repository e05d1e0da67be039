//! The handler for `/tasks`.

use axum::response::Response;

use super::response::{array, retain};
use crate::api::release::{is_attempt, selects_owned};
use crate::api::types::*;
use crate::docker_api::client::Client;
use crate::docker_api::error::Result;
use crate::docker_api::filters::Filters;
use crate::docker_api::models::runtime_name;
use crate::docker_api::request::Call;

const FILTERS: &[&str] = &[
    "id",
    "name",
    "label",
    "service",
    "node",
    "desired-state",
    "_up-to-date",
    "runtime",
];

pub(crate) async fn list(client: Client, call: &Call) -> Result<Response> {
    let filters = Filters::of(call, FILTERS)?;
    let state = |name: &str| TaskState::from_str_name(&name.to_uppercase()).map(i32::from);
    let mut rpc_filters = list_tasks_request::Filters {
        id_prefixes: filters.get("id").to_vec(),
        name_prefixes: filters.get("name").to_vec(),
        labels: filters.labels(),
        desired_states: filters.enum_numbers("desired-state", state)?,
        up_to_date: !filters.get("_up-to-date").is_empty(),
        ..Default::default()
    };

    // Clients may give names, but the manager filters by ID.
    for reference in filters.get("service") {
        rpc_filters
            .service_ids
            .push(client.service(reference).await?.id);
    }
    for reference in filters.get("node") {
        rpc_filters.node_ids.push(client.node(reference).await?.id);
    }

    // The tasks of a release command are listed only on request, like its job. Clients such as
    // Prometheus look up each task's service in the list of services.
    let lists_attempts = !rpc_filters.service_ids.is_empty()
        || !rpc_filters.id_prefixes.is_empty()
        || selects_owned(&rpc_filters.labels);

    let request = ListTasksRequest {
        filters: Some(rpc_filters),
    };
    let matches = move |task: &Task| {
        let names_job = |name: &String| name.starts_with(&task.service_annotations().name);
        filters.allows_runtime(runtime_name(task.spec.as_deref()))
            && (lists_attempts || !is_attempt(task) || filters.get("name").iter().any(names_job))
    };
    array(retain(client.pages(request).await?, matches)).await
}
