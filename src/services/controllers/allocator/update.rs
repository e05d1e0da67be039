//! The inputs of allocation decisions, and the store writes that result from them.

use std::sync::Arc;

use prost_types::Timestamp;

use crate::api::network::needs_ingress;
use crate::api::network::trim_attachments;
use crate::api::task::{self, COMPLETE, NEW, PENDING};
use crate::api::types::endpoint::VirtualIp;
use crate::api::types::{
    Endpoint, EndpointSpec, Network, NetworkAttachment, NetworkAttachmentConfig, Node, PortConfig,
    Service, Shared, Task, TaskStatus,
};
use crate::services::model::facts::{AllocationFailure, Succession, TaskFacts};
use crate::services::model::rollout::fallback;
use crate::services::model::slot::{self, Input, Request};
use crate::services::model::tasks::lifecycle;
use crate::services::model::workload::Workload;
use crate::storage::tables::Schema as _;
use crate::storage::{StoreError, Tx};

/// The fields of a service that determine its allocation.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ServiceInput {
    pub id: String,
    pub name: String,
    /// The networks of the task template, or else those of the deprecated `ServiceSpec.networks`.
    pub network_ids: Vec<String>,
    /// The deprecated `ServiceSpec.networks`.
    pub legacy_networks: Vec<NetworkAttachmentConfig>,
    /// The requested ports and resolution mode.
    pub spec: Option<EndpointSpec>,
    /// The ports and virtual IPs that are currently allocated to the service.
    pub endpoint: Option<Endpoint>,
}

impl ServiceInput {
    pub(crate) fn of(service: &Service) -> ServiceInput {
        let legacy_networks = service.spec().networks.clone();
        let networks = match service.spec().task().networks.as_slice() {
            [] => &legacy_networks,
            networks => networks,
        };
        let mut input = ServiceInput {
            id: service.id.clone(),
            name: service.name().unwrap_or_default().into_owned(),
            network_ids: networks
                .iter()
                .map(|config| config.target.clone())
                .collect(),
            legacy_networks,
            spec: service.spec().endpoint.clone(),
            endpoint: service.endpoint.clone(),
        };

        // While a new revision waits for its release command, the old tasks keep serving, so the
        // service keeps its current ports and virtual IPs.
        if let Some(allocated) = &service.endpoint
            && Workload::of(service).hold.is_some()
        {
            let vips = allocated.virtual_ips.iter();
            input.network_ids = vips.map(|vip| vip.network_id.clone()).collect();
            input.spec.clone_from(&allocated.spec);
        }
        input
    }
}

/// The fields of a new task that determine its allocation.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct TaskInput {
    pub service_id: String,
    pub networks: Vec<NetworkAttachmentConfig>,
    /// Attachments that a SwarmKit leader stored without moving the task to `PENDING`.
    pub recorded: Vec<NetworkAttachment>,
    /// Whether the task gets none of its service's ingress ports; see [`fallback::endpoint_of`].
    pub skips_ingress: bool,
    /// Whether the task is to replace a running one.
    pub is_successor: bool,
    pub is_fallback: bool,
}

impl TaskInput {
    /// Extracts the fields that determine a task's addresses, or `None` if it needs no allocation.
    pub(crate) fn of(task: &Task) -> Option<TaskInput> {
        needs_allocation(task).then(|| TaskInput {
            service_id: task.service_id.clone(),
            networks: task.spec().networks.clone(),
            recorded: task.networks.clone(),
            skips_ingress: fallback::is_fallback(task)
                && !needs_ingress(task.endpoint().spec.as_ref()),
            is_successor: Succession::of(task).is_some(),
            is_fallback: fallback::is_fallback(task),
        })
    }
}

fn needs_allocation(task: &Task) -> bool {
    task::observed_state(task) == NEW
        && task.desired_state <= COMPLETE
        && !TaskFacts::is_deferred(task)
}

/// The network ID and first address of an attachment; empty where missing.
pub(super) type AttachmentKey = (String, String);

pub(super) fn attachment_key(attachment: &NetworkAttachment) -> AttachmentKey {
    let address = attachment.addresses.first().cloned();
    (attachment.network().id.clone(), address.unwrap_or_default())
}

/// A network attachment whose addresses have been chosen, but not stored yet.
#[derive(Debug)]
pub(super) struct Attachment {
    pub network: Shared<Network>,
    pub addresses: Vec<String>,
    pub config: NetworkAttachmentConfig,
}

impl Attachment {
    fn to_proto(&self) -> NetworkAttachment {
        NetworkAttachment {
            network: Some(self.network.clone()),
            addresses: self.addresses.clone(),
            aliases: self.config.aliases.clone(),
            driver_attachment_opts: self.config.driver_attachment_opts.clone(),
        }
    }
}

/// A write to the allocator-owned fields of one object.
#[derive(Debug)]
pub(super) enum Update {
    Network(Box<Network>),
    /// Drops the node's attachments other than `keep`, and adds `add`.
    Node {
        id: String,
        keep: Vec<AttachmentKey>,
        add: Vec<Attachment>,
    },
    /// Sets the service's endpoint, if the service still matches `input`.
    Service {
        id: String,
        input: Arc<ServiceInput>,
        endpoint: Endpoint,
    },
    /// Sets the task's attachments, copies its service's endpoint and moves it to `PENDING`.
    Task {
        id: String,
        networks: Vec<Attachment>,
        service: Option<Arc<ServiceInput>>,
        /// For a task of an old revision, the virtual IPs in networks that the service has left.
        former_vips: Vec<VirtualIp>,
        /// The IDs of the nodes to prefer, if a subnet has no address left to attach other nodes.
        node_ids: Vec<String>,
    },
    /// Stops the task that `id` replaces if another service needs its port; see [`Request::Ports`].
    FreePorts {
        id: String,
        claims: Vec<(String, PortConfig)>,
    },
    /// Records in the task's status why it cannot be allocated.
    TaskError {
        id: String,
        error: String,
        lack: AllocationFailure,
        /// The networks that have no address left, if that is the reason.
        full_network_ids: Vec<String>,
    },
    /// Sets the desired state of a standalone container's task to `RUNNING`.
    StartTask {
        id: String,
    },
}

/// The result of applying an [`Update`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ApplyOutcome {
    Done,
    /// The object was removed or its input changed after the update was planned. Updates that
    /// allocate nothing return `Done` even then.
    Stale,
}

/// The ID of the updated object.
impl AsRef<str> for Update {
    fn as_ref(&self) -> &str {
        match self {
            Update::Network(network) => &network.id,
            Update::Node { id, .. }
            | Update::Service { id, .. }
            | Update::Task { id, .. }
            | Update::TaskError { id, .. }
            | Update::FreePorts { id, .. }
            | Update::StartTask { id } => id,
        }
    }
}

impl Update {
    /// Returns the number of node attachments that the update writes again without a change.
    pub(crate) fn kept_attachments(&self) -> u32 {
        match self {
            Update::Node { keep, .. } => keep.len() as u32,
            _ => 0,
        }
    }

    /// Applies the update to the current version of its object.
    pub(crate) fn apply(&self, tx: &mut Tx, now: Timestamp) -> Result<ApplyOutcome, StoreError> {
        match self {
            Update::Network(allocated) => {
                let Some(stored) = tx.get::<Network>(&allocated.id)? else {
                    return Ok(ApplyOutcome::Stale);
                };
                tx.update(Network {
                    driver_state: allocated.driver_state.clone(),
                    ipam: allocated.ipam.clone(),
                    ..Network::clone(&stored)
                })?;
            }

            Update::Node { id, keep, add } => {
                let Some(stored) = tx.get::<Node>(id)? else {
                    return Ok(ApplyOutcome::Stale);
                };
                let mut node = Node::clone(&stored);
                node.attachments
                    .retain(|attachment| keep.contains(&attachment_key(attachment)));
                node.attachments
                    .extend(add.iter().map(Attachment::to_proto));
                trim_attachments(&mut node);
                tx.update(node)?;
            }

            Update::Service {
                id,
                input,
                endpoint,
            } => {
                let stored = tx.get::<Service>(id)?;
                let Some(stored) = stored.filter(|stored| ServiceInput::of(stored) == **input)
                else {
                    return Ok(ApplyOutcome::Stale);
                };
                tx.update(Service {
                    endpoint: Some(endpoint.clone()),
                    ..Service::clone(&stored)
                })?;
            }

            Update::Task {
                id,
                networks,
                service,
                former_vips,
                node_ids,
            } => {
                let Some(stored) = tx.get::<Task>(id)?.filter(|task| needs_allocation(task)) else {
                    return Ok(ApplyOutcome::Stale);
                };

                let mut task = Task::clone(&stored);
                task.networks = networks.iter().map(Attachment::to_proto).collect();
                copy_endpoint(&mut task, service.as_deref(), former_vips);
                mark_pending(&mut task, node_ids, now);
                tx.update(task)?;
            }

            Update::FreePorts { id, claims } => {
                slot::advance_task(tx, id, &Input::new(now, Request::Ports { id, claims }))?;
            }
            Update::StartTask { id } => slot::start_attachment(tx, id)?,

            Update::TaskError {
                id,
                error,
                lack,
                full_network_ids: network_ids,
            } => {
                lifecycle::edit(tx, id, |task| set_error(task, error, *lack, now))?;

                // If this task replaces another, stopping that one early may free an address.
                if !network_ids.is_empty() {
                    let request = Request::Address { id, network_ids };
                    slot::advance_task(tx, id, &Input::new(now, request))?;
                }
            }
        }
        Ok(ApplyOutcome::Done)
    }
}

/// Copies the service's ports and virtual IPs to a task, and adds `former_vips`.
fn copy_endpoint(task: &mut Task, service: Option<&ServiceInput>, former_vips: &[VirtualIp]) {
    if let Some(endpoint) = service.and_then(|service| service.endpoint.clone()) {
        task.endpoint = Some(fallback::endpoint_of(task, endpoint));
    }
    if let Some(endpoint) = &mut task.endpoint {
        endpoint.virtual_ips.extend_from_slice(former_vips);
    }
}

/// Hands an allocated task over to the scheduler, with the nodes that it should prefer.
fn mark_pending(task: &mut Task, preferred_node_ids: &[String], now: Timestamp) {
    let is_preassigned = !task.node_id.is_empty();
    TaskFacts::edit(task, |facts| {
        facts.lack = None;
        if !is_preassigned && !preferred_node_ids.is_empty() {
            facts.preferred_nodes = Some(preferred_node_ids.join(" ").into());
        }
    });

    task.status = Some(TaskStatus {
        state: PENDING,
        timestamp: Some(now),
        message: "pending task scheduling".to_owned(),
        ..TaskStatus::default()
    });
}

/// Records why a task cannot be allocated. Returns false, so that nothing is written, if the error
/// is already stored or the task no longer needs an allocation.
fn set_error(task: &mut Task, error: &str, lack: AllocationFailure, now: Timestamp) -> bool {
    let status = task.status.get_or_insert_default();
    let previous = std::mem::replace(&mut status.err, error.to_owned());
    status.timestamp = Some(now);

    let old_lack = TaskFacts::lack(task);
    TaskFacts::edit(task, |facts| facts.lack = Some(lack));
    (previous != error || old_lack.is_none()) && needs_allocation(task)
}
