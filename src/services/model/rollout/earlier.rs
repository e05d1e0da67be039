//! The replicas that still run an earlier revision of their service.
//!
//! An old task keeps serving if its successor cannot start, so a service can show 3/3 although a
//! security patch has not reached one node. Every report about a service names such replicas.

use std::collections::BTreeSet;
use std::fmt;

use super::outdated::differs;
use crate::api::naming::short_task_name;
use crate::api::task;
use crate::api::types::{Node, Service, Task};
use crate::storage::{By, Source, StoreError};

const NAMED_REPLICAS_MAX: usize = 3;

/// A non-empty list of the replicas that run an earlier revision. `Display` gives, for example,
/// "on an earlier revision: web.2 (shop:1)".
#[derive(Default)]
pub(crate) struct EarlierReplicas {
    count: usize,
    names: BTreeSet<String>,
    /// The last time at which the service changed or an up-to-date task started, in Unix seconds.
    pub progressed_at: i64,
}

impl EarlierReplicas {
    /// Reads all tasks of a service. Returns `None` for a job, or if no serving task has an earlier
    /// spec.
    pub(crate) fn read(
        source: &impl Source,
        service: &Service,
    ) -> Result<Option<Self>, StoreError> {
        if task::is_job(service) {
            return Ok(None);
        }

        let mut found = EarlierReplicas {
            progressed_at: service.meta().updated_at.unwrap_or_default().seconds,
            ..EarlierReplicas::default()
        };
        source.any::<Task>(By::ServiceId(service.id.clone()), |task| {
            if task::is_serving(&task) {
                // The node matters only for a task that looks outdated: it may meet new
                // constraints.
                let node = if differs(service, &task, None) {
                    source.get::<Node>(&task.node_id)?
                } else {
                    None
                };
                found.add(service, &task, node.as_deref());
            }
            Ok(false)
        })?;
        Ok((found.count > 0).then_some(found))
    }

    fn add(&mut self, service: &Service, task: &Task, node: Option<&Node>) {
        if !differs(service, task, node) {
            let started_at = task::status_time(task).unwrap_or_default().seconds;
            self.progressed_at = self.progressed_at.max(started_at);
        } else if !node.is_some_and(task::is_down) {
            let name = short_task_name(task);
            let image = &task.spec().container().image;
            self.count += 1;
            self.names.insert(format!("{name} ({image:.200})"));
            if self.names.len() > NAMED_REPLICAS_MAX {
                self.names.pop_last();
            }
        }
    }
}

impl fmt::Display for EarlierReplicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<&str> = self.names.iter().map(String::as_str).collect();
        write!(f, "on an earlier revision: {}", names.join(", "))?;
        match self.count - names.len() {
            0 => Ok(()),
            others => write!(f, " and {others} more"),
        }
    }
}
