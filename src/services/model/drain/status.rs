//! The status of a drain, which `swarmctl node drain --wait` prints.
//!
//! The status lists the replicas that the node had, each with its *fate*. A drain is done once the
//! node is empty and no replica is still moving. A replica has moved as soon as another node has
//! started its successor. We do not wait for the successor's health: a web server may become healthy
//! only once it reaches its database, which returns only after the operator has patched the host.
//!
//! A rejected successor, as for an image that only the drained host has, fails only a start-first
//! drain. Otherwise a script would end with everything stopped, and never activate the node again.
//!
//! A finished status no longer changes. It stays until the node's availability is changed or the
//! node is removed, and so also tells a drain for maintenance from one through the Docker API.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;

use super::Outcome;
use crate::api::admin::drain_status::State;
use crate::api::admin::drained_replica::Fate;
use crate::api::admin::{DrainStatus, DrainedReplica, NodeDrain};
use crate::api::naming::{node_display_name, short_task_name};
use crate::api::task::{self, READY, REJECTED, REMOVE, RUNNING};
use crate::api::time;
use crate::api::types::{Node, Task, TaskState};
use crate::services::model::csi::{claims, state};
use crate::services::model::facts::TaskFacts;
use crate::services::model::filters::rejection::Reason;
use crate::services::model::finder::Waits;
use crate::services::model::node_limits::truncate_text;
use crate::services::model::progress::is_unplaceable;
use crate::services::model::tasks::draining;
use crate::services::model::tasks::failures::CRASH_LOOP_FAILURES;
use crate::services::model::tasks::history::is_own_failure;
use crate::services::model::wait::Cause;
use crate::storage::{By, Query, ReadTx, Source, StoreError, Tx};

/// Maximum number of replicas that a status lists, so that it fits into a log entry. Of any further
/// replicas, the drain only awaits the stop.
pub(crate) const REPLICAS_MAX: usize = 1_000;
const CAUSE_BYTES_MAX: usize = 400;
/// The time for which a drain waits for a replacement task to pull its image, once the old task has
/// stopped. The wait only serves to report a failed pull, and the node's database is down
/// meanwhile.
const PULL_WAIT_MAX: Duration = Duration::from_secs(60);

/// The reason that a drain reports for a replica which gets no replacement task.
pub(crate) const NO_SUCCESSOR: &str =
    "its restart policy or an unfinished rollout allows no replacement";

/// Returns the oldest live task of each replica on a node, ordered by service name and slot. Global
/// tasks and the tasks of jobs are no replicas.
pub(crate) fn replicas_on(
    source: &impl Source,
    node_id: &str,
) -> Result<Vec<Arc<Task>>, StoreError> {
    let mut tasks = source.find::<Task>(By::NodeId(node_id.to_owned()))?;
    tasks.retain(|task| {
        task.slot != 0
            && task.job_iteration.is_none()
            && task::is_runnable(task)
            && !task::is_terminal(task)
    });
    tasks.sort_by_cached_key(|task| {
        let service = task.service_annotations().name.clone();
        (service, task.slot, task::creation_key(task))
    });
    tasks.dedup_by(|a, b| a.service_id == b.service_id && a.slot == b.slot);
    Ok(tasks)
}

/// Returns the status of a drain that begins now. `staying` has the cause of each replica that is
/// expected to find no other node, by task ID.
pub(crate) fn initial(
    source: &impl Source,
    node_id: &str,
    staying: &BTreeMap<String, String>,
    now: Timestamp,
) -> Result<DrainStatus, StoreError> {
    let mut tasks = replicas_on(source, node_id)?;
    tasks.retain(|task| staying.contains_key(&task.id) || !is_broken(task));
    // List the replicas that cannot move first, so that they remain if the list is truncated.
    tasks.sort_by_key(|task| !staying.contains_key(&task.id));

    let mut replicas = Vec::new();
    for task in tasks.iter().take(REPLICAS_MAX) {
        let mut replica = DrainedReplica {
            service_id: task.service_id.clone(),
            slot: task.slot,
            name: short_task_name(task),
            ..DrainedReplica::default()
        };
        if let Some(cause) = staying.get(&task.id) {
            set_fate(&mut replica, Fate::Staying, cause.clone());
        }
        replicas.push(replica);
    }

    Ok(DrainStatus {
        node_id: node_id.to_owned(),
        started_unix_seconds: now.seconds,
        replicas,
        ..DrainStatus::default()
    })
}

/// Returns true if a replica keeps failing and has no container, as with an image that was deleted
/// from its registry. A drain costs such a replica nothing, and must not fail because of it.
fn is_broken(task: &Task) -> bool {
    task::observed_state(task) < READY
        && TaskFacts::failures(task).unwrap_or(0) >= CRASH_LOOP_FAILURES
}

fn set_fate(replica: &mut DrainedReplica, fate: Fate, cause: String) {
    replica.set_fate(fate);
    replica.cause = cause;
    truncate_text(&mut replica.cause, CAUSE_BYTES_MAX);
}

/// Returns the status of a node's drain, unless it is obsolete. A Docker Engine that leads activates
/// and removes nodes without deleting their status.
pub(crate) fn get(source: &impl Source, node_id: &str) -> Result<Option<DrainStatus>, StoreError> {
    let Some(node) = source.get::<Node>(node_id)? else {
        return Ok(None);
    };
    let status = source.get_record::<DrainStatus>(node_id)?;
    Ok(status.filter(|status| task::is_drained(&node) != status.is_undone))
}

/// Returns the IDs of the nodes that `swarmctl node drain` has drained, and that still are.
pub(crate) fn drained_node_ids(source: &impl Source) -> Result<BTreeSet<String>, StoreError> {
    let mut ids = BTreeSet::new();
    for stored in source.find_records(Query::<DrainStatus>::all())? {
        let node = source.get::<Node>(&stored.record.node_id)?;
        if !stored.record.is_undone && node.is_some_and(|node| task::is_drained(&node)) {
            ids.insert(stored.record.node_id);
        }
    }
    Ok(ids)
}

/// The writes that are due for one node's drain.
#[derive(Debug)]
pub(crate) struct Review {
    node_id: String,
    /// The drain's records as they were read. Nothing is written if a client has changed them
    /// since.
    read: (Option<NodeDrain>, Option<DrainStatus>),
    /// The drain status to store, or `None` to delete the stored one.
    status: Option<DrainStatus>,
    /// The reason to undo the drain before its deadline, if there is one.
    failure: Option<String>,
}

/// The node ID, which identifies a failed write in the log.
impl AsRef<str> for Review {
    fn as_ref(&self) -> &str {
        &self.node_id
    }
}

impl Review {
    /// Examines a node's drain. Returns `None` if nothing has to be written.
    pub(crate) fn of(
        view: &ReadTx,
        node_id: &str,
        now: Timestamp,
    ) -> Result<Option<Review>, StoreError> {
        let drain = view.get_record::<NodeDrain>(node_id)?;
        let stored = view.get_record::<DrainStatus>(node_id)?;

        // Refresh a running drain's status. If all replicas must move, a rejected replacement fails
        // the drain.
        let mut status = get(view, node_id)?;
        let mut failure = None;
        if let Some(status) = &mut status
            && status.state() == State::Running
        {
            refresh(view, status, now)?;
            if draining::must_move(view, node_id)? {
                failure = rejection(status);
            }
        }

        let is_ending = match &drain {
            Some(drain) => failure.is_some() || super::outcome(view, drain, now)?.is_some(),
            None => false,
        };
        if !is_ending && status == stored {
            return Ok(None);
        }

        Ok(Some(Review {
            node_id: node_id.to_owned(),
            read: (drain, stored),
            status,
            failure,
        }))
    }

    /// Stores the status, and ends or undoes the drain if that is due.
    pub(crate) fn apply(&self, tx: &mut Tx, now: Timestamp) -> Result<(), StoreError> {
        let node_id = self.node_id.as_str();
        let (drain, stored) = &self.read;
        // A client may have changed the drain since it was examined. The next check starts over.
        if tx.get_record::<NodeDrain>(node_id)? != *drain
            || tx.get_record::<DrainStatus>(node_id)? != *stored
        {
            return Ok(());
        }

        let mut status = self.status.clone();
        if let Some(drain) = drain {
            let outcome = match &self.failure {
                Some(reason) => Some(Outcome::Failed(reason.clone())),
                None => super::outcome(&*tx, drain, now)?,
            };
            match outcome {
                None => {}
                Some(Outcome::Done) => super::cut_short(tx, node_id)?,
                Some(Outcome::Failed(reason)) => {
                    super::undo(tx, drain)?;
                    if let Some(status) = &mut status {
                        status.set_state(State::Failed);
                        status.message = reason;
                        status.is_undone = true;
                    }
                }
            }
        }

        match status {
            Some(status) => tx.put_record(&status, node_id),
            None => tx.delete_record::<DrainStatus>(node_id),
        }
    }
}

/// Brings the status of a running drain up to date.
fn refresh(view: &ReadTx, status: &mut DrainStatus, now: Timestamp) -> Result<(), StoreError> {
    let node = view.get::<Node>(&status.node_id)?.unwrap_or_default();
    let mut remaining = view.find::<Task>(By::NodeId(node.id.clone()))?;
    remaining.retain(|task| !task.service_id.is_empty() && !task::has_stopped(task));

    let mut fates = Fates {
        view,
        waits: Waits::new(view, now),
        node_id: &node.id,
        surveys_nodes: false,
        started: time::from_unix(status.started_unix_seconds),
        now,
    };
    fates.update(status)?;

    // Checking every node for the unschedulable replacements may read all tasks, so that is done
    // only once nothing else keeps the drain running.
    if remaining.is_empty() && status.replicas.iter().all(|it| it.fate() != Fate::Moving) {
        fates.surveys_nodes = true;
        fates.update(status)?;
    }

    // The drain runs until the node is empty and no replica is still moving.
    let remaining_name = remaining.iter().map(|task| short_task_name(task)).min();
    let moving = status.replicas.iter().find(|it| it.fate() == Fate::Moving);
    let (state, message) = if let Some(name) = &remaining_name
        && task::is_down(&node)
    {
        let message = format!(
            "the node went down before it was empty, so {name} may still be running there; start \
             the node, or remove it with `{}`",
            super::removal_command(view, &node)?
        );
        (State::Failed, message)
    } else if let Some(DrainedReplica { name, cause, .. }) = moving {
        (State::Running, format!("{name}: {cause}"))
    } else if let Some(name) = remaining_name {
        (State::Running, format!("{name}: still on the node"))
    } else if status.start_first
        && let Some(reason) = rejection(status)
    {
        (State::Failed, reason)
    } else {
        (State::Done, String::new())
    };

    status.set_state(state);
    status.message = message;
    Ok(())
}

/// Describes the first replica whose successor was rejected.
fn rejection(status: &DrainStatus) -> Option<String> {
    let mut replicas = status.replicas.iter();
    let replica = replicas.find(|it| it.fate() == Fate::Rejected)?;
    Some(format!("{} cannot move: {}", replica.name, replica.cause))
}

/// A reader that determines from one store snapshot whether each replica of a drained node has
/// moved, is moving, or cannot move.
struct Fates<'a> {
    view: &'a ReadTx,
    waits: Waits<'a>,
    node_id: &'a str,
    /// Whether to run the filters for a pending successor, instead of trusting its stored error.
    surveys_nodes: bool,
    started: Timestamp,
    now: Timestamp,
}

impl Fates<'_> {
    fn update(&self, status: &mut DrainStatus) -> Result<(), StoreError> {
        for mut replica in std::mem::take(&mut status.replicas) {
            if let Some((fate, cause)) = self.of(&replica)? {
                set_fate(&mut replica, fate, cause);
                status.replicas.push(replica);
            }
        }
        Ok(())
    }

    /// Returns how far a replica has got in moving off the drained node and, unless it runs
    /// elsewhere, the reason. Returns `None` if the replica was scaled away or its service was
    /// removed.
    fn of(&self, replica: &DrainedReplica) -> Result<Option<(Fate, String)>, StoreError> {
        let mut tasks = self.view.find::<Task>(By::Slot {
            service_id: replica.service_id.clone(),
            slot: replica.slot,
        })?;
        tasks.retain(|task| task.desired_state < REMOVE);
        if tasks.is_empty() {
            return Ok(None);
        }

        let (on_node, elsewhere): (Vec<_>, Vec<_>) = tasks
            .into_iter()
            .partition(|task| task.node_id == self.node_id);
        let old = on_node.iter().find(|task| task::is_runnable(task));
        // During an update, a slot can have a replacement of each revision. The one that is closest
        // to running decides the fate.
        let successor = elsewhere
            .iter()
            .filter(|task| task::is_runnable(task))
            .max_by_key(|task| {
                (
                    !task::is_terminal(task),
                    !is_unplaceable(task),
                    task::observed_state(task),
                )
            });

        // A node's rejection counts only until a later replacement is ready to start.
        let is_prepared = successor.is_some_and(|task| {
            task::observed_state(task) >= READY && task::observed_state(task) != REJECTED
        });
        // The rejection of a mistyped update says nothing about the image that the replica runs.
        let image = old.or(successor).map(|task| &task.spec().container().image);
        let has_image = |task: &Task| image.is_none_or(|it| *it == task.spec().container().image);
        let rejected = elsewhere
            .iter()
            .find(|task| self.is_rejected(task) && has_image(task));
        if !is_prepared && let Some(rejected) = rejected {
            return Ok(Some((Fate::Rejected, self.describe_rejection(rejected)?)));
        }

        Ok(Some(match (successor, old) {
            (Some(task), _) if is_unplaceable(task) => self.without_node(task)?,
            (Some(task), None) => self.under_way(task)?,
            (Some(task), Some(_)) if task::is_serving(task) => (
                Fate::Moving,
                "its replacement is about to take over".to_owned(),
            ),
            (Some(task), Some(_)) => {
                let (_, cause) = self.under_way(task)?;
                (Fate::Moving, cause)
            }
            (None, Some(_)) => (Fate::Moving, "waiting for a replacement".to_owned()),
            (None, None) => (Fate::Staying, NO_SUCCESSOR.to_owned()),
        }))
    }

    /// Returns true if a node has rejected the task, and no other node is about to be tried. A task
    /// that was rejected and replaced before this drain does not count.
    fn is_rejected(&self, task: &Task) -> bool {
        let reported = task::status_time(task).unwrap_or_default();
        task::observed_state(task) == REJECTED
            && is_own_failure(task)
            && (task::is_runnable(task) || !time::precedes(reported, self.started, self.now))
    }

    /// Builds a message that tells the operator where to read why a node rejected the task. The
    /// error itself is not quoted, because it may contain the task's environment.
    fn describe_rejection(&self, task: &Task) -> Result<String, StoreError> {
        let node = self.view.get::<Node>(&task.node_id)?;
        Ok(format!(
            "node {} rejected its replacement; see `docker service ps --no-trunc {}`",
            node.map_or(task.node_id.clone(), |node| node_display_name(&node)),
            task.service_annotations().name
        ))
    }

    /// Decides whether a drain counts a replica as moved, given a replacement task that has a node
    /// or may still get one.
    fn under_way(&self, successor: &Arc<Task>) -> Result<(Fate, String), StoreError> {
        if task::is_serving(successor) {
            return Ok((Fate::Moved, String::new()));
        }
        let Some(wait) = self.waits.of(successor)? else {
            return Ok((Fate::Moving, "its replacement has ended".to_owned()));
        };

        let age = time::elapsed(task::creation_time(successor), self.now);
        let starts_after_pull = successor.desired_state == RUNNING
            && successor.status().state() == TaskState::Preparing;
        if starts_after_pull && age >= PULL_WAIT_MAX {
            return Ok((Fate::Moved, wait.to_string()));
        }

        let fate = match wait.cause {
            // Count the replica as moved if it waits for a dependency, a restart delay or a health
            // check. Each may need a service that returns only with the drained node.
            Cause::Dependency(_) => Fate::Moved,
            Cause::RestartDelay { .. } if task::observed_state(successor) >= READY => Fate::Moved,
            Cause::Agent(_) if task::observed_state(successor) > READY => Fate::Moved,
            Cause::AwaitedVolume(_) | Cause::SilentHome(_) | Cause::Rival(_) | Cause::Move(_) => {
                Fate::Staying
            }
            _ => Fate::Moving,
        };
        Ok((fate, wait.to_string()))
    }

    /// Decides whether a drain should keep waiting for a replica whose replacement is
    /// unschedulable, or has got no IP address.
    fn without_node(&self, successor: &Arc<Task>) -> Result<(Fate, String), StoreError> {
        let error = successor.status().err.clone();
        for claim in claims::of_task(successor) {
            for volume in claims::candidates(self.view, &claim)? {
                // The successor can get this cluster volume once it is detached.
                if state::status(&volume, self.node_id).is_some() {
                    return Ok((Fate::Moving, error));
                }
            }
        }

        if !self.surveys_nodes {
            return Ok((Fate::Staying, error));
        }
        let Some(wait) = self.waits.of(successor)? else {
            return Ok((Fate::Staying, error));
        };

        // Keep waiting if a node fits now, since the task's scheduling error may be stale, or if a
        // node may have yet to register with a new leader.
        let may_get_node = wait.survey.as_ref().is_some_and(|survey| {
            let mut rejections = survey.rejections.iter();
            survey.suitable > 0 || rejections.any(|group| group.reason == Reason::Unreachable)
        });
        let fate = if may_get_node {
            Fate::Moving
        } else {
            Fate::Staying
        };
        Ok((fate, wait.to_string()))
    }
}
