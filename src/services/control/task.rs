//! Task RPCs. Clients can read and delete tasks but not create them.

use std::collections::HashMap;
use std::sync::Arc;

use tonic::{Request, Response};

use super::error::ControlResult;
use super::list::filter::{NameFilters, Values, enum_matches, first_or_all, labels_match};
use super::list::{Emit, Scan};
use super::{ControlService, fetch, fetch_for_update, required};
use crate::api::naming::{runtime_name, task_name};
use crate::api::types::*;
use crate::services::orchestrator::updater::is_dirty;
use crate::storage::{By, ReadTx, Tx};

/// The service label by which the Docker CLI groups a stack.
const STACK_LABEL: &str = "com.docker.stack.namespace";

impl ControlService {
    pub(super) async fn get_task(
        &self,
        request: GetTaskRequest,
    ) -> ControlResult<Response<GetTaskResponse>> {
        let id = required(&request.task_id)?;
        self.read(|tx| {
            let task = Some(fetch::<Task>(tx, "task", id)?);
            Ok(GetTaskResponse { task })
        })
        .await
    }

    pub(super) async fn remove_task(
        &self,
        request: RemoveTaskRequest,
    ) -> ControlResult<Response<RemoveTaskResponse>> {
        required(&request.task_id)?;
        let store = self.store.clone();
        self.write(async move {
            let id = request.task_id.as_str();
            let remove = |tx: &mut Tx| -> ControlResult<(Task, bool)> {
                let task = fetch_for_update::<Task>(tx, "task", id)?;
                let has_service = tx.get::<Service>(&task.service_id)?.is_some();
                tx.delete::<Task>(id)?;
                Ok((task, has_service))
            };
            let (task, has_service) = store.update(remove).await?;
            if has_service {
                let service = task.service_id.as_str();
                tracing::warn!(
                    target: "audit",
                    task = id,
                    service,
                    "removed task of a live service on request"
                );
            }
            Ok(())
        })
        .await?;
        Ok(Response::new(RemoveTaskResponse {}))
    }
}

impl Scan for ListTasksRequest {
    fn scan(
        _: &ControlService,
        tx: &ReadTx,
        request: Request<Self>,
        emit: Emit<Task>,
    ) -> ControlResult<()> {
        let filters = request.into_inner().filters.unwrap_or_default();
        let filter = TaskFilter::new(&filters)?;
        let mut services = HashMap::new();
        let by = match (filter.selector(), filters.labels.get(STACK_LABEL)) {
            (By::All, Some(stack)) if !stack.is_empty() => by_stack(tx, stack)?,
            // A lookup by state may scan all tasks, so for several states, scan once and filter.
            (By::All, _) if filters.desired_states.len() == 1 => filters
                .desired_states()
                .next()
                .map_or(By::All, By::DesiredState),
            (by, _) => by,
        };
        tx.try_each(by, |task: Arc<Task>| {
            if filter.matches(&task)
                && (!filters.up_to_date || is_up_to_date(tx, &mut services, &task)?)
            {
                emit(Arc::unwrap_or_clone(task))?;
            }
            Ok(())
        })
    }
}

/// Selects the tasks of a stack's services. Also selects the tasks of all removed services, since
/// any of them may have belonged to the stack. `docker stack rm` lists them in a tight loop, so
/// this must not read every task.
fn by_stack(tx: &ReadTx, stack: &str) -> ControlResult<By> {
    let in_stack = |service: Arc<Service>| {
        service
            .spec()
            .annotations()
            .labels
            .get(STACK_LABEL)
            .is_some_and(|name| name == stack)
    };
    let mut selectors = Vec::new();
    for id in tx.task_service_ids() {
        if tx.get::<Service>(id)?.is_none_or(in_stack) {
            selectors.push(By::ServiceId(id.into()));
        }
    }
    Ok(By::Or(selectors))
}

struct TaskFilter<'a> {
    filters: &'a list_tasks_request::Filters,
    names: NameFilters<'a>,
    services: Values<'a>,
    runtimes: Values<'a>,
    nodes: Values<'a>,
}

impl<'a> TaskFilter<'a> {
    fn new(filters: &'a list_tasks_request::Filters) -> ControlResult<TaskFilter<'a>> {
        Ok(TaskFilter {
            filters,
            names: NameFilters::new(&filters.names, &filters.name_prefixes, &filters.id_prefixes)?,
            services: Values::new(&filters.service_ids)?,
            runtimes: Values::new(&filters.runtimes)?,
            nodes: Values::new(&filters.node_ids)?,
        })
    }

    fn selector(&self) -> By {
        let [by_name, by_name_prefix, by_id_prefix] = self.names.selectors();
        first_or_all([
            by_name,
            by_name_prefix,
            by_id_prefix,
            self.services.selector(By::ServiceId),
            self.nodes.selector(By::NodeId),
        ])
    }

    fn matches(&self, task: &Task) -> bool {
        let labels = task.service_annotations.as_ref().map(|a| &a.labels);
        let filters_by_name = !(self.names.names.is_empty() && self.names.name_prefixes.is_empty());
        let name = if filters_by_name {
            task_name(task)
        } else {
            String::new()
        };
        let runtime_matches = self.runtimes.is_empty()
            || runtime_name(task.spec()).is_some_and(|name| self.runtimes.matches(&name));
        self.names.all_match(&task.id, &name)
            && self.services.matches(&task.service_id)
            && runtime_matches
            && self.nodes.matches(&task.node_id)
            && enum_matches(&self.filters.desired_states, task.desired_state)
            && labels_match(&self.filters.labels, labels)
    }
}

/// Returns whether the task's service exists and the task needs no update. `services` is a cache.
fn is_up_to_date(
    tx: &ReadTx,
    services: &mut HashMap<String, Option<Arc<Service>>>,
    task: &Task,
) -> ControlResult<bool> {
    let service = match services.get(&task.service_id) {
        Some(cached) => cached.clone(),
        None => {
            let service = tx.get::<Service>(&task.service_id)?;
            services.insert(task.service_id.clone(), service.clone());
            service
        }
    };
    let Some(service) = service else {
        return Ok(false);
    };
    let node = match task.node_id.as_str() {
        "" => None,
        id => tx.get::<Node>(id)?,
    };
    Ok(!is_dirty(&service, task, node.as_deref()))
}
