//! The pause of a cluster that has started from a backup, salvaged data or Docker's directory.
//!
//! Such state is older than the hosts. An Engine removes every container that its assignments lack,
//! with its anonymous volumes, and starts whatever they contain. After a day's deploys, that would
//! destroy the new containers, and start yesterday's database on files that today's has converted.
//!
//! So the cluster begins paused: no node gets assignments, and no loop changes tasks. Each node
//! lists its tasks, and those that the state lacks are stored as *placeholders*. Unless nothing
//! differs, an operator reads the [`report`], deploys the current files, and resumes the cluster.
//! The nodes then stop their placeholders before any task starts.
//!
//! A placeholder is part of its node's record and no stored task, so no other rule needs to know
//! about it. `docs/design/restore.md` has the reasons.

pub(crate) mod data;
pub(crate) mod host;
pub(crate) mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::api::admin::{Placeholder, RestorePhase, RestoredNode, StoredRestore};
use crate::api::task::{self, RUNNING, SHUTDOWN};
use crate::api::time;
use crate::api::types::task_spec::Runtime;
use crate::api::types::{ContainerSpec, Node, Task, TaskState};
use crate::services::model::tasks::failures::has_succeeded;
use crate::storage::{By, Query, Source, StoreError, Tx};

/// Maximum number of tasks that a node's restore record lists as unknown to the backup, and also as
/// missing from the node. It keeps the record below 600 KiB.
pub(crate) const TASKS_PER_NODE_MAX: usize = 4096;

/// The warning for a client whose change has to wait.
pub(crate) const PAUSED: &str = "the cluster is paused after a restore, so no container starts or \
    stops until `swarmctl cluster resume`";

impl RestorePhase {
    /// Returns true if no node gets assignments.
    pub fn is_paused(self) -> bool {
        matches!(self, RestorePhase::Comparing | RestorePhase::Differs)
    }
}

impl RestoredNode {
    /// Counts the node's tasks that the restored backup lacks, and that have not ended.
    pub fn running_count(&self) -> usize {
        let placeholders = self.placeholders.values();
        placeholders.filter(|it| !it.has_ended).count()
    }

    /// Returns true if the node may run a task that the cluster does not know.
    pub fn may_run_unknown_task(&self) -> bool {
        !self.has_reported || self.running_count() > 0
    }

    /// Returns true if the cluster must not resume by itself, because the node has not reported.
    pub(crate) fn is_awaited(&self) -> bool {
        !self.has_reported && !self.was_removed
    }

    /// Returns true if the node is known to run, but cannot report until its host's manager rejoins.
    pub fn awaits_its_manager(&self) -> bool {
        self.was_turned_away && !self.has_reported
    }

    /// Builds a stub task for each of the node's containers that the restored backup lacks. The
    /// stub makes the node stop the container without deleting it.
    pub(crate) fn placeholder_tasks(&self) -> impl Iterator<Item = Task> {
        self.placeholders.iter().map(|(id, it)| {
            let mut task = Task {
                id: id.clone(),
                node_id: self.node_id.clone(),
                desired_state: SHUTDOWN,
                ..Task::default()
            };

            // An Engine that has restarted finds the container by this name, which may be an ID.
            task.annotations.get_or_insert_default().name = it.container_id.clone();
            // An Engine requires an image, but pulls none for a task that it is told to stop.
            task.spec.get_or_insert_default().runtime = Some(Runtime::Container(ContainerSpec {
                image: "placeholder".to_owned(),
                ..ContainerSpec::default()
            }));

            let state = if it.has_ended { SHUTDOWN } else { RUNNING };
            task.status.get_or_insert_default().state = state;
            task
        })
    }
}

pub(crate) fn phase(source: &impl Source) -> Result<RestorePhase, StoreError> {
    Ok(source.record_or_default::<StoredRestore>(())?.phase())
}

/// Returns true if the cluster is known to be paused. Only for messages, since it ignores errors.
pub(crate) fn is_paused(source: &impl Source) -> bool {
    phase(source).is_ok_and(RestorePhase::is_paused)
}

pub(crate) fn set_phase(tx: &mut Tx, phase: RestorePhase) -> Result<(), StoreError> {
    if phase == RestorePhase::Running {
        return tx.delete_record::<StoredRestore>(());
    }
    let restore = StoredRestore {
        phase: phase.into(),
        since_unix_seconds: time::now().seconds,
        archive_unix_seconds: None,
    };
    tx.put_record(&restore, ())
}

/// Keeps a cluster that was just paused from resuming by itself, because the manager has taken its
/// backup from Docker's swarm directory. The operator has not chosen that backup, and may have a
/// newer one, or may only have forgotten to mount the state directory.
pub(crate) fn hold(tx: &mut Tx, backup_unix_seconds: i64) -> Result<(), StoreError> {
    let mut restore = tx.record_or_default::<StoredRestore>(())?;
    restore.set_phase(RestorePhase::Differs);
    restore.archive_unix_seconds = Some(backup_unix_seconds);
    tx.put_record(&restore, ())
}

/// Returns the time of the restored backup, if the manager took it from Docker's swarm directory by
/// itself.
fn archive_time(source: &impl Source) -> Result<Option<i64>, StoreError> {
    Ok(source
        .record_or_default::<StoredRestore>(())?
        .archive_unix_seconds)
}

/// Returns true if an unfinished restore may restrict or add to the tasks that are sent to this
/// node. Once false, the result stays false.
pub(crate) fn concerns(source: &impl Source, node_id: &str) -> Result<bool, StoreError> {
    let node = source.get_record::<RestoredNode>(node_id)?;
    Ok(node.is_some() || phase(source)? != RestorePhase::Running)
}

/// Returns each node's restore record. That of a removed node stays, since a removal can be undone.
pub(crate) fn nodes(source: &impl Source) -> Result<Vec<RestoredNode>, StoreError> {
    let stored = source.find_records(Query::<RestoredNode>::all())?;
    Ok(stored.into_iter().map(|it| it.record).collect())
}

/// Records a caller that has a certificate of this cluster, but joined it after the backup. Resuming
/// cuts its containers off from the overlay networks, so that is left to the operator.
pub(crate) fn record_unknown_node(
    tx: &mut Tx,
    node_id: &str,
    ip: Option<IpAddr>,
) -> Result<(), StoreError> {
    if !phase(&*tx)?.is_paused() || tx.record_exists::<RestoredNode>(node_id)? {
        return Ok(());
    }
    let node = RestoredNode {
        node_id: node_id.to_owned(),
        unknown_host: Some(ip.map_or(node_id.to_owned(), |ip| ip.to_string())),
        ..RestoredNode::default()
    };
    tx.put_record(&node, node_id)
}

/// Changes a node's restore record, if it has one. Deletes the record once the cluster has resumed
/// and the node has caught up.
pub(crate) fn edit_node(
    tx: &mut Tx,
    node_id: &str,
    change: impl FnOnce(&mut RestoredNode),
) -> Result<(), StoreError> {
    let Some(old) = tx.get_record::<RestoredNode>(node_id)? else {
        return Ok(());
    };
    let mut node = old.clone();
    change(&mut node);
    let is_done = node.has_reported && node.has_keys && node.placeholders.is_empty();
    if is_done && !phase(&*tx)?.is_paused() {
        tx.delete_record::<RestoredNode>(node_id)
    } else if node == old {
        Ok(())
    } else {
        tx.put_record(&node, node_id)
    }
}

/// The restriction on which tasks are sent to a node after the restore of a backup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Gate {
    /// The node is sent no task list at all, since an empty one would delete its containers.
    Closed,
    /// The node is sent only tasks that start no container, because a container that the backup
    /// lacks may still be using the same volume or address.
    StopsOnly,
    #[default]
    Open,
}

impl Gate {
    /// Decides which tasks a node may be sent in this phase of a restore. `node` is the node's
    /// restore record, if it has one.
    pub(crate) fn of(phase: RestorePhase, node: Option<&RestoredNode>) -> Gate {
        if phase.is_paused() || node.is_some_and(|node| !node.has_reported) {
            Gate::Closed
        } else if phase == RestorePhase::Stopping || node.is_some_and(|it| it.running_count() > 0) {
            Gate::StopsOnly
        } else {
            Gate::Open
        }
    }
}

/// Returns true if a node that is assigned this task may yet start its container.
pub(crate) fn may_start(task: &Task) -> bool {
    task::is_runnable(task) && task::observed_state(task) < TaskState::Starting as i32
}

/// Returns true if a service's task should run, but has ended or is among those that the nodes
/// have not listed.
pub(crate) fn is_gone(task: &Task, missing_ids: &BTreeSet<&String>) -> bool {
    let is_wanted = task::is_runnable(task) && !task.service_id.is_empty() && !has_succeeded(task);
    is_wanted && (task::is_terminal(task) || missing_ids.contains(&task.id))
}

/// Returns the IDs of the tasks that their nodes have not listed, until the restore has ended.
///
/// Clients must not see these as running. The tasks of a node that has yet to report are not among
/// them, because a proxy would drop its routes to containers that probably still serve.
pub(crate) fn unreported_task_ids(source: &impl Source) -> Result<BTreeSet<String>, StoreError> {
    if phase(source)? == RestorePhase::Running {
        return Ok(BTreeSet::new());
    }
    let nodes = nodes(source)?.into_iter();
    Ok(nodes.flat_map(|node| node.missing_task_ids).collect())
}

/// Returns true if a node that is not down may run a task that the cluster does not know.
pub(crate) fn awaits_a_node(source: &impl Source) -> Result<bool, StoreError> {
    for restored in nodes(source)? {
        let node = source.get::<Node>(&restored.node_id)?;
        if restored.may_run_unknown_task() && node.is_some_and(|node| !task::is_down(&node)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The tasks that a node has listed in one session.
#[derive(Debug, Clone, Default)]
pub(crate) struct Inventory {
    /// The IDs of the reported tasks that the store also has on this node.
    pub known: BTreeSet<String>,
    /// The reported tasks that the store does not have on this node, by ID.
    pub unknown: BTreeMap<String, Placeholder>,
    pub is_truncated: bool,
    /// Whether the node has received the network keys.
    pub has_keys: bool,
}

impl Inventory {
    /// Saves in the node's restore record how its complete list of tasks differs from the store.
    pub(crate) fn store(&self, tx: &mut Tx, node_id: &str) -> Result<(), StoreError> {
        let phase = phase(&*tx)?;
        let mut missing = tx.find::<Task>(By::NodeId(node_id.to_owned()))?;
        missing.retain(|task| !task::has_stopped(task) && !self.known.contains(&task.id));
        missing.truncate(TASKS_PER_NODE_MAX);

        edit_node(tx, node_id, |node| {
            // Once a node has had assignments, an unknown task is one that was removed on purpose.
            let accepts_new = Gate::of(phase, Some(&*node)) == Gate::Closed;
            for (id, reported) in &self.unknown {
                if let Some(stored) = node.placeholders.get_mut(id) {
                    stored.has_ended |= reported.has_ended;
                    stored.has_completed |= reported.has_completed;
                } else if accepts_new && node.placeholders.len() < TASKS_PER_NODE_MAX {
                    node.placeholders.insert(id.clone(), reported.clone());
                }
            }

            if !node.has_reported {
                node.missing_task_ids = missing.iter().map(|task| task.id.clone()).collect();
            }
            node.has_reported = true;
            node.is_truncated |= self.is_truncated;
            node.has_keys |= self.has_keys;
        })
    }
}
