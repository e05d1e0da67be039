//! The document behind the detail view of one service.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use serde_json::{Value, json};

use crate::api::task::{self, RUNNING};
use crate::api::types::{Service, Task};
use crate::api::{failures, naming};
use crate::services::history::query::{actor_text, records_of};
use crate::storage::{By, ReadTx, StoreError};

/// Maximum number of current tasks that are sent, and of ended ones.
const TASKS_MAX: usize = 50;
const CHANGES_MAX: usize = 10;

/// Returns the content of `/services/ID`, which is `null` if there is no such service.
pub(crate) fn detail(view: &ReadTx, id: &str) -> Result<Value, StoreError> {
    let Some(service) = view.get::<Service>(id)? else {
        return Ok(Value::Null);
    };
    let tasks = select_tasks(view, id)?;
    let ports = service.endpoint().ports.iter().map(|port| {
        let (protocol, mode) = (
            port.protocol().as_str_name(),
            port.publish_mode().as_str_name(),
        );
        let (published, target) = (port.published_port, port.target_port);
        format!("{published} → {target}/{protocol} ({mode})").to_lowercase()
    });
    let name = &service.spec().annotations().name;
    let changes = records_of(view, "service", name, CHANGES_MAX)?;
    let changes = changes.iter().map(|change| {
        let (time, actor) = (change.time.unwrap_or_default(), actor_text(change));
        json!({ "time": time.seconds, "actor": actor, "verb": change.verb, "text": change.summary })
    });
    Ok(json!({
        "name": name,
        "image": service.spec().task().container().image,
        "ports": Value::from_iter(ports),
        "total": view.task_counts_of_service(id).total(),
        "tasks": Value::from_iter(tasks.iter().map(|task| task_json(task))),
        "changes": Value::from_iter(changes),
    }))
}

/// Returns the waiting tasks, the running ones and the ended ones, each newest first. Beyond
/// [`TASKS_MAX`], waiting and failed tasks are preferred.
fn select_tasks(view: &ReadTx, service_id: &str) -> Result<Vec<Arc<Task>>, StoreError> {
    let (mut current, mut ended) = (BTreeMap::new(), BTreeMap::new());
    view.each::<Task>(By::ServiceId(service_id.to_owned()), |task| {
        let state = task::observed_state(task);
        let (tasks, is_notable) = if task::is_runnable(task) && state <= RUNNING {
            (&mut current, state < RUNNING)
        } else {
            (&mut ended, task::has_failed(task))
        };
        let key = (is_notable, task::creation_key(task), task.id.clone());
        tasks.insert(key, task.clone());
        if tasks.len() > TASKS_MAX {
            tasks.pop_first();
        }
    })?;
    let mut ended = Vec::from_iter(ended.into_values());
    ended.sort_by_key(|task| Reverse(task::creation_key(task)));
    Ok(current.into_values().rev().chain(ended).collect())
}

fn task_json(task: &Task) -> Value {
    json!({
        "name": naming::short_task_name(task),
        "node": task.node_id,
        "state": task.status().state().as_str_name().to_lowercase(),
        "desired": task.desired_state().as_str_name().to_lowercase(),
        "time": task::status_time(task).unwrap_or_default().seconds,
        "error": mask(&failures::cause(task), &task.spec().container().env),
    })
}

/// Hides each word of `error` that occurs in a value of `env`, whose entries are `NAME=VALUE`. Words
/// are compared instead of whole values, because an Engine may quote a part or escape characters.
fn mask(error: &str, env: &[String]) -> String {
    /// The letters and digits that an escape adds to the next word: none, `\n`, `\x00` or `\u0000`.
    const ESCAPE_LENGTHS: [usize; 4] = [0, 1, 3, 5];
    let is_separator = |c: char| !c.is_alphanumeric();
    let values = env
        .iter()
        .filter_map(|entry| Some(entry.split_once('=')?.1));
    let mut hidden: HashSet<&str> = values.flat_map(|value| value.split(is_separator)).collect();
    hidden.remove("");
    let pieces = error.split_inclusive(is_separator).map(|piece| {
        let word = piece.trim_end_matches(is_separator);
        let mut forms = ESCAPE_LENGTHS
            .iter()
            .filter_map(|length| word.get(*length..));
        if forms.any(|form| hidden.contains(form)) {
            piece.replacen(word, "•••", 1)
        } else {
            piece.to_owned()
        }
    });
    pieces.collect()
}

#[cfg(test)]
mod tests {
    use super::mask;

    #[test]
    fn environment_values_are_masked_also_in_part_or_escaped() {
        let env = [
            "URL=pg://app:hunter2@db",
            "KEY=first\nsecond\0third",
            "EMPTY=",
            "UNSET",
        ];
        let env = env.map(String::from);
        for (error, expected) in [
            ("task: non-zero exit (1)", "task: non-zero exit (1)"),
            ("bad URL=pg://app:hunter2@db", "bad URL=•••://•••:•••@•••"),
            ("password \"hunter2\" is wrong", "password \"•••\" is wrong"),
            (
                r"invalid KEY=first\nsecond\x00third",
                r"invalid KEY=•••\•••\•••",
            ),
            ("überlänge → é", "überlänge → é"),
        ] {
            assert_eq!(mask(error, &env), expected);
        }
    }
}
