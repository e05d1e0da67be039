//! The document behind the detail view of one service.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value, json};

use super::wait_style;
use crate::api::naming;
use crate::api::task::{self, RUNNING};
use crate::api::time;
use crate::api::types::{Service, Task};
use crate::services::model::finder::Waits;
use crate::services::model::history::query::{actor_text, records_of};
use crate::services::model::release;
use crate::services::model::tasks::failures;
use crate::services::model::wait::Wait;
use crate::storage::{By, ReadTx, StoreError};

/// Maximum number of current tasks that are sent, and of ended ones.
const TASKS_MAX: usize = 50;
const CHANGES_MAX: usize = 10;
const HIDDEN_ERROR: &str = "error hidden; see `docker service ps --no-trunc`";

/// Returns the content of `/services/ID`, which is `null` if there is no such service.
pub(crate) fn detail(view: &ReadTx, id: &str) -> Result<Value, StoreError> {
    let Some(service) = view.get::<Service>(id)? else {
        return Ok(Value::Null);
    };

    let waits = Waits::new(view, time::now());
    let mut tasks = Vec::new();
    let mut selected = select_tasks(view, id)?;
    let mut total = view.task_counts_of_service(id).total();
    // The tasks of a release command belong to a job of their own, but are shown with the service.
    if let Some(job) = release::job_of(view, &service)? {
        selected.extend(select_tasks(view, &job.id)?);
        total += view.task_counts_of_service(&job.id).total();
    }
    for task in selected {
        tasks.push(task_json(&task, waits.of(&task)?));
    }

    let ports = service.endpoint().ports.iter().map(|port| {
        let protocol = port.protocol().as_str_name();
        let mode = port.publish_mode().as_str_name();
        let published = port.published_port;
        let target = port.target_port;
        format!("{published} → {target}/{protocol} ({mode})").to_lowercase()
    });

    let name = &service.spec().annotations().name;
    let changes = records_of(view, "service", name, CHANGES_MAX)?;
    let changes = changes.iter().map(|change| {
        let time = change.time.unwrap_or_default();
        let actor = actor_text(change);
        json!({ "time": time.seconds, "actor": actor, "verb": change.verb, "text": change.summary })
    });

    Ok(json!({
        "name": name,
        "image": service.spec().task().container().image,
        "ports": Value::from_iter(ports),
        "total": total,
        "tasks": tasks,
        "changes": Value::from_iter(changes),
    }))
}

/// Returns the waiting tasks, the running ones and the ended ones, each newest first. Beyond
/// [`TASKS_MAX`], waiting and failed tasks are preferred.
fn select_tasks(view: &ReadTx, service_id: &str) -> Result<Vec<Arc<Task>>, StoreError> {
    let down = view.down_node_ids()?;
    let mut current = BTreeMap::new();
    let mut ended = BTreeMap::new();
    view.each::<Task>(By::ServiceId(service_id.to_owned()), |task| {
        let state = task::observed_state(task);
        let (tasks, is_notable) = if task::is_runnable(task) && state <= RUNNING {
            let is_down = down.binary_search(&task.node_id).is_ok();
            (&mut current, state < RUNNING || is_down)
        } else {
            (&mut ended, task::has_failed(task))
        };

        let key = (is_notable, task::creation_key(task), task.id.clone());
        tasks.insert(key, task.clone());
        if tasks.len() > TASKS_MAX {
            tasks.pop_first();
        }
    })?;

    let mut ended: Vec<Arc<Task>> = ended.into_values().collect();
    ended.sort_by_key(|task| Reverse(task::creation_key(task)));
    Ok(current.into_values().rev().chain(ended).collect())
}

fn task_json(task: &Task, wait: Option<Wait>) -> Value {
    let mut redacted = task.clone();
    failures::redact_error(&mut redacted, HIDDEN_ERROR);
    json!({
        "name": naming::short_task_name(task),
        "node": task.node_id,
        "state": task.status().state().as_str_name().to_lowercase(),
        "desired": task.desired_state().as_str_name().to_lowercase(),
        "time": task::status_time(task).unwrap_or_default().seconds,
        "error": failures::cause(&redacted),
        "wait": wait.map(|wait| json!({ "text": wait.to_string(), "style": wait_style(&wait) })),
    })
}
