//! Whether a node is a place for a service's task, and creating tasks where that is so.

use std::collections::BTreeSet;
use std::sync::Arc;

use prost::Message as _;
use tracing::info;

use super::PerNode;
use crate::api::constraint::{self, Constraint};
use crate::api::types::node_spec::Availability;
use crate::api::types::{Node, Service, Task, node_status};
use crate::services::leader::reconcile::item;
use crate::services::orchestrator::mode::ServiceMode as _;
use crate::services::orchestrator::task::{self, TaskMaker};
use crate::services::scheduler::requirements::{has_executor, is_process};
use crate::storage::{By, Store, StoreError, Tx};

/// What a node is to a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// It runs a task.
    Open,
    /// A paused node: a task that runs there stays, and is not replaced when it ends.
    Closed,
    /// Tasks have no business there.
    Unfit,
}

/// What a service asks of the nodes on which it has tasks.
#[derive(Debug)]
pub struct Wants {
    constraints: Vec<Constraint>,
    is_process: bool,
    is_job: bool,
}

impl Wants {
    pub fn of(service: &Service) -> Wants {
        let spec = service.spec.as_ref().and_then(|spec| spec.task.as_ref());
        Wants {
            constraints: constraint::of_spec(spec),
            is_process: spec.is_some_and(is_process),
            is_job: task::is_job(service),
        }
    }

    /// What this node is to the service. Nodes that do not answer for the moment stay what they were.
    pub fn place(&self, node: &Node) -> Place {
        let suits =
            constraint::matches_all(&self.constraints, node) && has_executor(node, self.is_process);
        if task::is_invalid_node(Some(node)) || !suits {
            return Place::Unfit;
        }
        let availability = node.spec.as_ref().map_or(0, |spec| spec.availability);
        if availability == Availability::Active as i32 {
            Place::Open
        } else {
            Place::Closed
        }
    }

    /// Whether a first task may be created there now. A job waits for nodes to answer: one that never does
    /// would keep it from ever being complete.
    pub fn opens_on(&self, node: &Node) -> bool {
        let state = node.status.as_ref().map(|status| status.state);
        let answers = state == Some(node_status::State::Ready as i32);
        self.place(node) == Place::Open && (answers || !self.is_job)
    }
}

/// Most tasks that are created in one transaction, and most bytes of them: an entry may have 1.5 MiB.
const TOGETHER_TASKS_MAX: usize = 200;
const TOGETHER_BYTES_MAX: usize = 256 * 1024;

/// Creates a task of each service on the node beside it, unless there is one by now or the node has changed its
/// mind. `near` finds the tasks that may be there already.
pub async fn create_where_free(
    store: &Store,
    maker: &TaskMaker,
    near: By,
    openings: Vec<(Arc<Service>, String)>,
) -> Result<(), StoreError> {
    if openings.is_empty() {
        return Ok(());
    }
    info!(
        count = openings.len(),
        ?near,
        "creating tasks on nodes that have none"
    );
    let mut batch = store.batch();
    let mut openings = openings.into_iter().peekable();
    while openings.peek().is_some() {
        let mut together = Vec::new();
        let mut bytes = 0;
        while let Some((service, node_id)) = openings.next_if(|(service, _)| {
            let fits = bytes + service.encoded_len() <= TOGETHER_BYTES_MAX;
            together.is_empty() || (fits && together.len() < TOGETHER_TASKS_MAX)
        }) {
            bytes += service.encoded_len();
            together.push((service.id.clone(), node_id));
        }
        item(&mut batch, "create tasks on nodes", &together[0].0, |tx| {
            create_together(tx, maker, near.clone(), &together)
        })
        .await?;
    }
    batch.commit().await
}

fn create_together(
    tx: &mut Tx,
    maker: &TaskMaker,
    near: By,
    openings: &[(String, String)],
) -> Result<(), StoreError> {
    let mut there = BTreeSet::new();
    for task in tx.find::<Task>(near)? {
        if task::is_runnable(&task) {
            let iteration = task.job_iteration.map(|version| version.index);
            there.insert((task.service_id.clone(), task.node_id.clone(), iteration));
        }
    }
    for (service_id, node_id) in openings {
        let service = tx.get::<Service>(service_id)?;
        let node = tx.get::<Node>(node_id)?;
        let (Some(service), Some(node)) = (service, node) else {
            continue;
        };
        let iteration = task::iteration(&service).map(|version| version.index);
        let is_there = there.contains(&(service_id.clone(), node_id.clone(), iteration));
        if !is_there && PerNode::owns(&service) && Wants::of(&service).opens_on(&node) {
            tx.create(maker.make(&service, 0, node_id))?;
        }
    }
    Ok(())
}
