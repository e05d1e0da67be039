//! Placement simulation for a service spec, using a copy of the scheduler's state.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message as _;
use tokio::time::Instant;

use super::{ExplainContext, no_scheduler_error};
use crate::api::admin::{NodeShare, SimulateServiceResponse};
use crate::api::ids::new_id;
use crate::api::naming::node_display_name;
use crate::api::task::{self, PENDING};
use crate::api::types::service_spec::Mode;
use crate::api::types::{Service, ServiceSpec, Task, Version};
use crate::services::controllers::scheduler::survey::DryRunModel;
use crate::services::model::filters::Requirements;
use crate::services::model::filters::text;
use crate::services::model::workload::Workload;
use crate::services::rpc::control::ControlResult;
use crate::storage::By;

/// Maximum number of replicas to simulate: as many as one scheduler pass places.
const TASKS_MAX: u64 = 10_000;

/// Maximum total size of the simulated tasks, each of which holds a copy of the spec.
const TASK_BYTES_MAX: usize = 64 << 20;

/// Maximum number of nodes to list.
const NODES_MAX: usize = 100;

pub(super) fn run(
    context: &ExplainContext<'_>,
    spec: ServiceSpec,
) -> ControlResult<SimulateServiceResponse> {
    let service = Service {
        id: new_id(),
        spec: Some(spec),
        spec_version: Some(Version::default()),
        ..Service::default()
    };
    let notes = notes(context, &service)?;
    let model = context.scheduler.copy_for_dry_run(&service);
    let mut model = model.ok_or_else(|| no_scheduler_error(context.view))?;
    let (desired, mut slots) = slots_to_simulate(&service, &model);
    slots.truncate(TASK_BYTES_MAX / service.encoded_len());
    let tasks = build_tasks(context, &service, &slots)?;
    let placed = model.place(&tasks, Instant::now());

    let mut tasks_per_node: BTreeMap<Arc<str>, u64> = BTreeMap::new();
    for (_, node_id) in &placed {
        *tasks_per_node.entry(Arc::clone(node_id)).or_default() += 1;
    }
    let mut response = SimulateServiceResponse {
        desired,
        tried: tasks.len() as u64,
        placed: placed.len() as u64,
        notes,
        ..SimulateServiceResponse::default()
    };
    if placed.len() < tasks.len()
        && let Some(task) = tasks.first()
    {
        // For a global service, explain only the nodes that received no task.
        let skip =
            |node_id: &str| task::is_global(&service) && tasks_per_node.contains_key(node_id);
        let survey = model.survey(&service.id, &Requirements::of(task), skip);
        response.rejections = text::rejections(&survey.rejections, task.spec());
    }
    response.nodes = node_shares(&model, &tasks_per_node);
    let omitted = tasks_per_node.len() - response.nodes.len();
    response.nodes_left_out = u32::try_from(omitted).unwrap_or(u32::MAX);
    Ok(response)
}

/// Returns the desired task count, and the slot (replica number) and node ID of each task to
/// simulate. Tasks of a global service have slot 0; all others have an empty node ID.
fn slots_to_simulate(service: &Service, model: &DryRunModel) -> (u64, Vec<(u64, String)>) {
    let desired = match Workload::of(service).mode {
        Some(Mode::ReplicatedJob(job)) => match job.max_concurrent {
            0 => job.total_completions,
            max => job.total_completions.min(max),
        },
        Some(Mode::Global(_) | Mode::GlobalJob(_)) => {
            let nodes = model.node_ids().map(|id| (0, id.to_string()));
            let nodes: Vec<_> = nodes.collect();
            return (nodes.len() as u64, nodes);
        }
        _ => task::replicas(service),
    };
    let slots = 1..=desired.min(TASKS_MAX);
    (desired, slots.map(|slot| (slot, String::new())).collect())
}

/// Builds the tasks as the scheduler would receive them from the allocator: pending and with ports.
fn build_tasks(
    context: &ExplainContext<'_>,
    service: &Service,
    slots: &[(u64, String)],
) -> ControlResult<Vec<Task>> {
    let factory = context.factory()?;
    let tasks = slots.iter().map(|(slot, node_id)| {
        let mut task = factory.new_task(service, *slot, node_id);
        task.status.get_or_insert_default().state = PENDING;
        if let Some(endpoint) = &mut task.endpoint
            && let Some(spec) = &endpoint.spec
        {
            endpoint.ports.clone_from(&spec.ports);
        }
        task
    });
    Ok(tasks.collect())
}

/// Returns the caveats that apply to the simulation of this service.
fn notes(context: &ExplainContext<'_>, service: &Service) -> ControlResult<Vec<String>> {
    let mut notes = Vec::new();
    if !service.spec().task().networks.is_empty() {
        notes.push("free network addresses are not checked (swarmctl network ls)".to_owned());
    }
    let name = service.spec().annotations().name.as_str();
    let same_name = By::Name(name.to_owned());
    if context.view.count::<Service>(same_name)? > 0 {
        notes.push(format!(
            "service {name} already exists; the simulation leaves its tasks in place"
        ));
    }
    Ok(notes)
}

/// Lists the nodes that receive tasks, those with the most first.
fn node_shares(model: &DryRunModel, tasks_per_node: &BTreeMap<Arc<str>, u64>) -> Vec<NodeShare> {
    let shares = tasks_per_node.iter().filter_map(|(id, tasks)| {
        let (node, active) = model.node(id)?;
        Some(NodeShare {
            node_id: node.id.clone(),
            name: node_display_name(node),
            tasks: *tasks,
            // The node's active tasks in the model include the simulated ones.
            present: u64::from(active).saturating_sub(*tasks),
        })
    });
    let mut shares: Vec<NodeShare> = shares.collect();
    shares.sort_by(|a, b| (Reverse(a.tasks), &a.name).cmp(&(Reverse(b.tasks), &b.name)));
    shares.truncate(NODES_MAX);
    shares
}
