//! `swarmctl task`: list, inspect, explain, remove, prune.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use clap::Subcommand;
use futures::TryStreamExt as _;
use tonic::Request;

use crate::context::Context;
use crate::resolve::{self, Names};
use crate::view::{self, InspectArgs, ListArgs, ListRow, capitalize};
use swarm_manager::api::naming::short_task_name;
use swarm_manager::api::task::{is_completed_job_task, is_terminal, slot_order_key};
use swarm_manager::api::time;
use swarm_manager::api::types::*;
use swarm_manager::cells;
use swarm_manager::cli::output::{Row, print_line};
use swarm_manager::cli::units::age;
use swarm_manager::services::model::tasks::failures::Failures;

#[derive(Subcommand)]
pub enum Command {
    /// List tasks that should run
    Ls {
        /// Include tasks that should no longer run
        #[arg(short, long)]
        all: bool,
        #[command(flatten)]
        args: ListArgs,
    },
    /// Show the details of tasks
    Inspect(InspectArgs),
    /// Explain what a task is waiting for and suggest fixes
    #[command(
        after_help = "Examples:\n  swarmctl task explain web.3\n  swarmctl task explain 7aujwhxx --format json"
    )]
    Explain {
        /// Task ID, ID prefix, or service and slot such as web.3
        task: String,
    },
    /// Remove a task from the store
    #[command(visible_alias = "remove")]
    Rm {
        #[arg(required = true)]
        tasks: Vec<String>,
    },
    /// Remove stopped tasks from the history, with their containers and logs
    ///
    /// Keeps the newest task of each slot, completed job tasks, and tasks that count towards
    /// --restart-max-attempts.
    Prune {
        /// Only tasks on this node
        #[arg(long)]
        node: Option<String>,
        /// Only tasks of this service
        #[arg(long)]
        service: Option<String>,
    },
}

#[derive(serde::Serialize)]
struct TaskRow<'a> {
    id: String,
    name: String,
    service: String,
    slot: u64,
    desired_state: String,
    state: String,
    /// The time of the latest status.
    since: String,
    /// Roughly when the node went down. Empty if the node is not down or the task has terminated.
    stale_since: String,
    node: String,
    node_id: String,
    image: String,
    ports: String,
    labels: BTreeMap<String, String>,
    message: String,
    error: String,
    /// `since` as a relative time, for the table.
    #[serde(skip)]
    age: String,
    /// Whether the row is indented below a newer task of its slot. Never set with `--filter`.
    #[serde(skip)]
    is_history: bool,
    #[serde(skip)]
    args: &'a ListArgs,
}

impl Row for TaskRow<'_> {
    const COLUMNS: &'static [&'static str] = &[
        "ID",
        "NAME",
        "IMAGE",
        "NODE",
        "DESIRED STATE",
        "CURRENT STATE",
        "ERROR",
        "PORTS",
    ];
    fn cells(&self) -> Vec<String> {
        let indent = if self.is_history { r" \_ " } else { "" };
        let stale = if self.stale_since.is_empty() {
            ""
        } else {
            " (node down)"
        };
        cells![
            self.args.short_id(&self.id),
            format!("{indent}{}", self.name),
            self.args.short_image(&self.image),
            self.node,
            capitalize(&self.desired_state),
            format!("{} {}{stale}", capitalize(&self.state), self.age),
            self.error,
            self.ports
        ]
    }
}

impl ListRow for TaskRow<'_> {
    const FILTERS: &'static [(&'static str, &'static str)] = &[
        ("desired-state", "desired_state"),
        ("label", "labels"),
        ("node", "node_id"),
    ];
    fn id(&self) -> &str {
        &self.id
    }
    fn extend_fields(&self, fields: &mut serde_json::Value) {
        fields["Name"] = self.name.as_str().into();
    }
}

pub async fn run(context: &mut Context, command: Command) -> anyhow::Result<()> {
    match command {
        Command::Ls { all, args } => {
            let mut filters = list_tasks_request::Filters::default();
            if !all {
                let states = [TaskState::Ready, TaskState::Running, TaskState::Complete];
                filters.desired_states = states.map(i32::from).into();
            }
            list(context, filters, args).await
        }
        Command::Inspect(args) => {
            let mut documents = Vec::new();
            for reference in &args.references {
                let task = resolve::task(context, reference).await?;
                documents.push(args.document(&task, &task)?);
            }
            args.print(context, &documents)
        }
        Command::Explain { task } => crate::explain::task(context, &task).await,
        Command::Prune { node, service } => prune(context, node, service).await,
        Command::Rm { tasks } => {
            for reference in tasks {
                let task = resolve::task(context, &reference).await?;
                let request = RemoveTaskRequest {
                    task_id: task.id.clone(),
                };
                context.control.remove_task(request).await?;
                print_line(&task.id)?;
            }
            Ok(())
        }
    }
}

/// Removes stopped tasks that have been replaced, and prints their IDs.
async fn prune(
    context: &mut Context,
    mut node: Option<String>,
    service: Option<String>,
) -> anyhow::Result<()> {
    if let Some(node) = &mut node {
        *node = resolve::node(context, node).await?.id;
    }

    // The list is not filtered by node, because a replacement can be on any node.
    let mut filters = list_tasks_request::Filters::default();
    if let Some(service) = service {
        filters.service_ids = vec![resolve::service(context, &service).await?.id];
    }

    // In one pass, collect the stopped tasks and find each slot's newest task. A global service has
    // one slot per node.
    let slot_of = |task: &Task| {
        let global_node = (task.slot == 0).then(|| task.node_id.clone());
        (task.service_id.clone(), task.slot, global_node)
    };
    let mut newest_by_slot = HashMap::new();
    let stopped_tasks = resolve::tasks_where(context, filters, |task| {
        let key = newest_by_slot.entry(slot_of(task)).or_default();
        *key = slot_order_key(task).max(*key);
        is_prunable(task) && node.as_ref().is_none_or(|node| *node == task.node_id)
    })
    .await?;

    // A task has been replaced only if its slot has a newer one.
    for task in stopped_tasks {
        if slot_order_key(&task) < newest_by_slot[&slot_of(&task)] {
            let request = RemoveTaskRequest {
                task_id: task.id.clone(),
            };
            resolve::if_found(context.control.remove_task(request).await)?;
            print_line(&task.id)?;
        }
    }
    Ok(())
}

/// Returns whether a task has stopped and is no longer needed to count a job's completions or to
/// enforce `--restart-max-attempts`.
fn is_prunable(task: &Task) -> bool {
    task.desired_state() >= TaskState::Shutdown
        && is_terminal(task)
        && !is_completed_job_task(task)
        && task.spec().restart().max_attempts == 0
}

/// Prints tasks by service and slot, the newest of a slot first.
pub async fn list(
    context: &mut Context,
    filters: list_tasks_request::Filters,
    mut args: ListArgs,
) -> anyhow::Result<()> {
    // Check the filters, and resolve node names to IDs.
    for (key, value) in &mut args.filter {
        if key == "node" {
            *value = resolve::node(context, value).await?.id;
        } else if key == "desired-state"
            && TaskState::from_str_name(&value.to_uppercase()).is_none()
        {
            anyhow::bail!(
                "invalid desired-state {value:?}: expected ready, running, complete or shutdown"
            );
        }
    }

    let names = Names::load(context).await?;
    let request = ListTasksRequest {
        filters: Some(filters),
    };
    let mut pages = context.pages(Request::new(request)).await?;
    let mut sorted = Vec::new();
    while let Some(tasks) = pages.try_next().await? {
        for task in &tasks {
            let mut row = row(&names, task, &args);
            if context.no_resolve {
                row.service.clone_from(&task.service_id);
            }
            sorted.push((row, Reverse(slot_order_key(task))));
        }
    }

    sorted.sort_by(|(a, order_a), (b, order_b)| {
        (&a.service, a.slot, &a.name, order_a).cmp(&(&b.service, b.slot, &b.name, order_b))
    });

    // Mark all but the newest task of a slot as history. A filter may hide the newest, so then none
    // is marked.
    let mut rows: Vec<TaskRow> = Vec::with_capacity(sorted.len());
    for (mut row, _) in sorted {
        row.is_history =
            args.filter.is_empty() && rows.last().is_some_and(|newer| newer.name == row.name);
        rows.push(row);
    }
    args.print(context, rows)
}

fn row<'a>(names: &Names, task: &Task, args: &'a ListArgs) -> TaskRow<'a> {
    let status = task.status();

    // A down node reports nothing, so the state of its unfinished tasks may be stale.
    let is_active = status.state() <= TaskState::Running;
    let stale_since = names.down_since(&task.node_id).filter(|_| is_active);

    TaskRow {
        id: task.id.clone(),
        name: short_task_name(task),
        service: task.service_annotations().name.clone(),
        slot: task.slot,
        desired_state: task.desired_state().as_str_name().to_string(),
        state: status.state().as_str_name().to_string(),
        since: status
            .timestamp
            .as_ref()
            .map(time::rfc3339_nano)
            .unwrap_or_default(),
        stale_since: stale_since.map(time::rfc3339_nano).unwrap_or_default(),
        node: names.node(&task.node_id),
        message: status.message.clone(),
        error: match Failures::of_predecessors_until_running(task) {
            Some(failures) if status.err.is_empty() => failures.to_string(),
            _ => status.err.clone(),
        },
        age: age(status.timestamp.as_ref(), &time::now()),
        node_id: task.node_id.clone(),
        image: task.spec().container().image.clone(),
        ports: view::ports(status.port_status.iter().flat_map(|status| &status.ports)),
        labels: task.service_annotations().labels.clone(),
        is_history: false,
        args,
    }
}
