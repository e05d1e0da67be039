//! The tasks that a stored [move](crate::services::model::moves) keeps from starting.
//!
//! While the data is copied, no task may change it on the source, or use the unfinished copy on the
//! target. The rule looks at mounts rather than at services, so it also holds for a scheduled dump and
//! for a service that is deployed during the copy.

use std::path::Path;

use super::class::names::{Scope, Source as Name};
use super::class::{Affinity, DataUse, Place, device_of};
use super::spec::Policy;
use super::stored;
use crate::api::admin::moved_data::OnTarget;
use crate::api::admin::{MovedData, MovedReplica, ServiceMove};
use crate::api::task;
use crate::api::types::{Node, Service, Task, TaskSpec, TaskState};
use crate::storage::{Query, Source, StoreError};

/// A volume or a host path that a replica mounts.
pub(crate) struct Mounted {
    pub name: String,
    pub is_written: bool,
    /// Whether it holds data that only its node has.
    pub is_local: bool,
    pub has_device: bool,
    /// The name of the volume with `o: bind` through which this path is mounted.
    pub volume: Option<String>,
}

impl Mounted {
    /// Returns all named mounts of a spec. Unlike a [`Replica`](super::spec::Replica), this has no limit,
    /// since a move must leave nothing behind.
    pub(crate) fn of_spec(scope: Scope<'_>, spec: &TaskSpec, policy: &Policy) -> Vec<Mounted> {
        let mut mounts = DataUse::new(scope.service, spec).mounts;
        mounts.retain(|it| !it.is_cluster_volume());
        let sources: Vec<Name<'_>> = mounts.iter().map(|it| it.source).collect();

        let named = mounts.iter().zip(scope.names(&sources));
        let mounted = named.filter_map(|(data, name)| {
            let name = name?;
            let is_written = !data.mount.readonly;
            let is_local = match data.place {
                Place::Local => !policy.is_on_share(&name),
                Place::NoData => is_written && policy.label == Some(Affinity::Require),
                Place::Shared | Place::Managed => false,
            };
            Some(Mounted {
                name,
                is_written,
                is_local,
                has_device: !device_of(data.mount).is_empty(),
                volume: data.bound_as().and_then(|it| scope.names(&[it]).pop()?),
            })
        });
        mounted.collect()
    }

    pub(crate) fn of_task(task: &Task, policy: &Policy) -> Vec<Mounted> {
        Mounted::of_spec(Scope::of_task(task), task.spec(), policy)
    }

    /// Returns true if this is `data` or a path below it, and one side writes to it.
    pub(crate) fn shares(&self, data: &MovedData) -> bool {
        self.is_local
            && Path::new(&self.name).starts_with(&data.name)
            && (self.is_written || data.is_written || data.is_partial())
    }

    /// Returns true if this mount [shares](Self::shares) `data`, or could change it or see its partial copy
    /// through a parent.
    pub(crate) fn disturbs(&self, data: &MovedData) -> bool {
        let is_parent = Path::new(&data.name).starts_with(&self.name);
        self.shares(data) || (self.is_local && is_parent && (self.is_written || data.is_partial()))
    }
}

impl MovedData {
    pub fn is_partial(&self) -> bool {
        self.on_target() == OnTarget::PartialCopy
    }
}

impl MovedReplica {
    pub(crate) fn has(&self, task: &Task) -> bool {
        self.service == task.service_annotations().name
            && self.slot == task.slot
            && task.job_iteration.is_none()
    }

    /// Returns a name such as `db.1`.
    pub fn name(&self) -> String {
        format!("{}.{}", self.service, self.slot)
    }
}

impl ServiceMove {
    /// Returns the name of the replica that the operator has asked to move, which is the record's key.
    pub fn name(&self) -> String {
        let first = self.replicas.first();
        first.map(MovedReplica::name).unwrap_or_default()
    }

    /// Returns the name of that replica's service.
    pub fn service(&self) -> &str {
        self.replicas.first().map_or("", |it| &it.service)
    }

    /// Returns true if the move concerns a task with these mounts on some node.
    fn concerns(&self, mounts: &[Mounted]) -> bool {
        let mut guarded = self.data.iter();
        guarded.any(|data| {
            (!self.is_cancelled || data.is_partial()) && mounts.iter().any(|it| it.disturbs(data))
        })
    }
}

/// Returns the stored moves. A partial copy on a node that has been removed is of no concern.
pub(crate) fn all(source: &impl Source) -> Result<Vec<ServiceMove>, StoreError> {
    let mut moves = Vec::new();
    for stored in source.find_records(Query::<ServiceMove>::all())? {
        if !stored.record.is_cancelled || source.get::<Node>(&stored.record.target_id)?.is_some() {
            moves.push(stored.record);
        }
    }
    Ok(moves)
}

/// Returns the moves whose replicas or data a task has, unless that task has started.
pub(crate) fn concerning(
    source: &impl Source,
    task: &Task,
) -> Result<Vec<ServiceMove>, StoreError> {
    if task.spec().container().mounts.is_empty()
        || !task::is_runnable(task)
        || task.status().state() >= TaskState::Starting
    {
        return Ok(Vec::new());
    }
    let mut moves = all(source)?;
    if moves.is_empty() {
        return Ok(moves);
    }

    let service = source.get::<Service>(&task.service_id)?.unwrap_or_default();
    let mounts = Mounted::of_task(task, &stored::policy(source, &service)?);
    moves.retain(|it| holds(it, task) || it.concerns(&mounts));
    Ok(moves)
}

fn holds(stored: &ServiceMove, task: &Task) -> bool {
    !stored.is_cancelled && stored.replicas.iter().any(|it| it.has(task))
}

/// Returns the move that keeps a task from starting. `may_get` says whether a task without a node could
/// be placed on the node with a given ID.
pub(crate) fn blocking(
    source: &impl Source,
    task: &Task,
    may_get: impl Fn(&str) -> Result<bool, StoreError>,
) -> Result<Option<ServiceMove>, StoreError> {
    for stored in concerning(source, task)? {
        // After a cancellation, a dump must not wait just because it could be placed on the target.
        let is_blocked = if stored.is_cancelled {
            task.node_id == stored.target_id
        } else if task.node_id.is_empty() {
            holds(&stored, task) || may_get(&stored.source_id)? || may_get(&stored.target_id)?
        } else {
            holds(&stored, task) || [&stored.source_id, &stored.target_id].contains(&&task.node_id)
        };
        if is_blocked {
            return Ok(Some(stored));
        }
    }
    Ok(None)
}
