//! Desired, running and completed task counts per service.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use tonic::{Request, Response};

use crate::api::task::{self, READY, RUNNING};
use crate::api::types::list_service_statuses_response::ServiceStatus;
use crate::api::types::service_spec::Mode;
use crate::api::types::*;
use crate::api::warnings::{self, WARNINGS_MAX};
use crate::api::{pair, release};
use crate::services::model::facts::{Order, Succession};
use crate::services::model::progress::{Nodes, Progress, earlier_replicas};
use crate::services::model::rollout::fallback::is_fallback;
use crate::services::model::rollout::outdated::differs;
use crate::services::model::rollout::policy::{Policy, has_unfinished_update, is_start_first};
use crate::services::model::tasks::lifecycle::SlotKey;
use crate::services::rpc::control::error::ControlResult;
use crate::services::rpc::control::{ControlService, METADATA_PROGRESS};
use crate::storage::{By, ReadTx};

impl ControlService {
    /// Returns one status per requested ID, in order. An unknown service has zero desired tasks.
    pub(crate) async fn list_service_statuses(
        &self,
        request: Request<ListServiceStatusesRequest>,
    ) -> ControlResult<Response<ListServiceStatusesResponse>> {
        let wants_progress = request.metadata().contains_key(METADATA_PROGRESS);
        let as_docker = !wants_progress && request.metadata().contains_key(pair::METADATA_MERGE);
        let request = request.into_inner();

        let response = self.list(move |tx| {
            let nodes = if wants_progress {
                Nodes::read(tx)?
            } else {
                Nodes::read_unreported(tx)?
            };

            // A request may repeat an ID, so compute each status only once.
            let mut cache: HashMap<&str, ServiceStatus> = HashMap::new();
            let mut statuses = Vec::with_capacity(request.services.len());
            for id in &request.services {
                let status = match cache.entry(id) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) => {
                        let mut status = status_of(tx, id, &nodes, wants_progress)?;
                        if as_docker {
                            let superseded = count_superseded(tx, id)?;
                            status.running_tasks = status.running_tasks.saturating_sub(superseded);
                        }
                        entry.insert(status)
                    }
                };
                statuses.push(status.clone());
            }

            let texts = if wants_progress {
                describe_earlier_replicas(tx, cache.into_keys(), &nodes)?
            } else {
                Vec::new()
            };
            Ok((statuses, texts))
        });

        // The response message has no field for warnings, so they travel as metadata.
        let mut response = response.await?;
        let texts = std::mem::take(&mut response.get_mut().1);
        warnings::attach(response.metadata_mut(), &texts);
        Ok(response.map(|(statuses, _)| ListServiceStatusesResponse { statuses }))
    }
}

/// Returns the warnings about replicas that run an earlier revision, which the counts do not show.
fn describe_earlier_replicas<'a>(
    tx: &ReadTx,
    service_ids: impl Iterator<Item = &'a str>,
    nodes: &Nodes,
) -> ControlResult<Vec<String>> {
    let mut texts = Vec::new();
    for id in service_ids {
        if let Some(service) = tx.get::<Service>(id)? {
            texts.extend(
                earlier_replicas(tx, &service, nodes)?.map(|earlier| format!("still {earlier}")),
            );
        }
    }

    texts.sort();
    if texts.len() > WARNINGS_MAX {
        let others = texts.split_off(WARNINGS_MAX - 1).len();
        texts.push(format!(
            "{others} more services have such replicas; see `swarmctl doctor`"
        ));
    }
    Ok(texts)
}

/// Counts a service's tasks. Without `wants_progress`, the desired count is SwarmKit's: a global
/// service desires only the tasks that it has, and a replicated job always its concurrency limit.
fn status_of(
    tx: &ReadTx,
    id: &str,
    nodes: &Nodes,
    wants_progress: bool,
) -> ControlResult<ServiceStatus> {
    let service = tx.get::<Service>(id)?.unwrap_or_else(|| {
        Arc::new(Service {
            id: id.to_owned(),
            ..Service::default()
        })
    });

    let progress = Progress::of(tx, &service, nodes)?;
    Ok(ServiceStatus {
        service_id: id.to_owned(),
        running_tasks: progress.running,
        completed_tasks: progress.completed,
        desired_tasks: match (&service.spec().mode, wants_progress) {
            (Some(Mode::Global(_)), false) => progress
                .active
                .saturating_sub(count_prepared_successors(tx, id)?),
            (Some(Mode::GlobalJob(_)), false) => progress.active,
            (Some(Mode::ReplicatedJob(job)), false) => job.max_concurrent,
            _ => progress.desired,
        },
    })
}

/// Counts the prepared tasks of a global service whose node still has the task that they replace.
/// If they counted as desired, a service that runs on both of two nodes would show 2/3.
fn count_prepared_successors(tx: &ReadTx, id: &str) -> ControlResult<u64> {
    if tx
        .task_counts_of_service(id)
        .sum(|desired, _| desired == READY)
        == 0
    {
        return Ok(0);
    }

    let mut prepared = HashSet::<String>::new();
    let mut started = HashSet::<String>::new();
    tx.each::<Task>(By::ServiceId(id.to_owned()), |task| {
        if task.desired_state == READY {
            prepared.insert(task.node_id.clone());
        } else if task.desired_state == RUNNING {
            started.insert(task.node_id.clone());
        }
    })?;
    Ok(prepared.intersection(&started).count() as u64)
}

/// Counts the running tasks that Docker would have stopped, because a stop-first update has reached
/// their slots. Tasks on down nodes are left out, since they do not count as running anyway.
///
/// Scripts deploy, wait until `docker service ls` shows 1/1, and then run a migration with
/// `docker exec`. If the old task counted while its successor pulls the image, or while the old task
/// stops after that, the migration would run in the old revision.
///
/// An update that waits for its release command has reached no slot. Docker knows no such command,
/// and would have stopped as many tasks as the update's parallelism allows.
fn count_superseded(tx: &ReadTx, id: &str) -> ControlResult<u64> {
    let counts = tx.task_counts_of_service(id);
    let has_prepared_task = counts.sum(|desired, _| desired == READY) > 0;
    let Some(service) = tx.get::<Service>(id)? else {
        return Ok(0);
    };
    let is_unfinished = has_unfinished_update(&service);
    if !has_prepared_task && !is_unfinished {
        return Ok(0);
    }

    // Find the running tasks of old revisions, and the slots that already have a stop-first
    // replacement.
    let mut reached_slots = HashSet::new();
    let mut running = Vec::new();
    let mut has_new_task = false;
    tx.each::<Task>(By::ServiceId(id.to_owned()), |task| {
        if !differs(&service, task, /* node */ None) {
            has_new_task |= task::is_runnable(task);
        } else if task::observed_state(task) == RUNNING {
            running.push(Arc::clone(task));
        }
        // A successor that has failed for good counts too: the new revision still does not run.
        if (task.desired_state == READY || task.spec_version == service.spec_version)
            && Succession::of(task).is_some_and(|link| link.order != Order::StartFirst)
            && !is_fallback(task)
        {
            reached_slots.insert(SlotKey::of(task, &service));
        }
    })?;

    // Detect the wait for a release command by the tasks, which also covers the moment between the
    // command's success and the first new task.
    let awaits_first_slot = is_unfinished
        && release::command(service.spec()).is_some()
        && !is_start_first(&service)
        && !has_new_task
        && reached_slots.is_empty();

    // Count the old tasks in those slots. While the release command runs, any slot counts, up to
    // the parallelism.
    let mut count: usize = 0;
    for old in &running {
        if (awaits_first_slot || reached_slots.contains(&SlotKey::of(old, &service)))
            && let Some(node) = tx.get::<Node>(&old.node_id)?
            && !task::is_down(&node)
            && differs(&service, old, Some(&node))
        {
            count += 1;
        }
    }
    if awaits_first_slot {
        count = count.min(Policy::of(&service, count).parallelism);
    }
    Ok(count as u64)
}
