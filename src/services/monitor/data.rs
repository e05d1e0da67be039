//! The tasks that are apart from their data, and the settings that put data at risk.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::kinds::Kind;
use crate::api::naming::short_task_name;
use crate::api::task::{self, ASSIGNED};
use crate::api::types::{Cluster, Service, Task};
use crate::services::model::csi;
use crate::services::model::csi::claims::claims;
use crate::services::model::diagnosis::Diagnosis;
use crate::services::model::progress::{Progress, is_active};
use crate::services::model::volumes::homes::{Homes, LeftData};
use crate::services::model::volumes::spec::{self, Affinity, Replica};
use crate::storage::{By, ReadTx, StoreError};

/// Maximum number of diagnoses of one kind that are kept for a service.
const DIAGNOSES_MAX: usize = 5;

/// The state of one service's data.
#[derive(Default)]
pub(super) struct DataFacts {
    /// The tasks that wait for their data, by the text of their diagnosis.
    pub waits: BTreeMap<String, Wait>,
    /// The slots that have left data behind although no operator asked for it.
    pub left: Vec<(u64, Diagnosis)>,
    /// The data of another service that a scheduled job or a running reader does not see.
    pub missed: Option<Diagnosis>,
    pub is_stateful: bool,
    /// Whether an update runs two stateful tasks on one volume.
    pub overlaps_in_updates: bool,
    /// Whether a stateful task may leave its data only because the cluster has no default affinity.
    pub is_unprotected: bool,
    /// Whether a stateful task would wait for its node only because of the cluster's default.
    pub waits_by_default: bool,
}

/// The tasks that wait for the same reason.
pub(super) struct Wait {
    pub kind: Kind,
    pub diagnosis: Diagnosis,
    pub count: u64,
    /// The name of one task, and its creation time in Unix seconds.
    pub task: String,
    pub since: i64,
}

impl DataFacts {
    pub(super) fn read(
        view: &ReadTx,
        homes: &Homes,
        cluster: &Cluster,
        service: &Service,
        progress: Progress,
    ) -> Result<DataFacts, StoreError> {
        let mut facts = DataFacts::default();
        if progress.running < progress.active && !claims(service.spec().task()).is_empty() {
            facts.read_cluster_waits(view, homes, service)?;
        }
        if Replica::of_service(service, 1).is_none() {
            return Ok(facts);
        }
        let is_stateful = spec::is_stateful(service, cluster);
        let mut facts = DataFacts {
            missed: Diagnosis::of_missed_data(homes, service),
            is_stateful,
            overlaps_in_updates: is_stateful && spec::updates_start_first(service.spec()),
            is_unprotected: homes.nodes().len() > 1 && spec::lacks_setting(service, cluster),
            waits_by_default: homes.nodes().len() > 1
                && Affinity::of_cluster(cluster) == Some(Affinity::Require)
                && spec::follows_default(service, cluster),
            ..facts
        };
        if progress.running < progress.active {
            let has_cluster_wait = !facts.waits.is_empty();
            view.each::<Task>(By::ServiceId(service.id.clone()), |task| {
                if is_active(task, service)
                    && let Some(diagnosis) = Diagnosis::of_wait_for_data(homes, service, task)
                    && !(has_cluster_wait && diagnosis.is_vague())
                {
                    facts.add_wait(Kind::VolumeUnavailable, task, diagnosis, 1);
                }
            })?;
        }
        Ok(facts)
    }

    /// Adds the waits for cluster volumes. A diagnosis examines every node, so only the oldest of
    /// the tasks with the same state and error gets one.
    fn read_cluster_waits(
        &mut self,
        view: &ReadTx,
        homes: &Homes,
        service: &Service,
    ) -> Result<(), StoreError> {
        let mut groups: BTreeMap<_, (u64, Arc<Task>)> = BTreeMap::new();
        view.each::<Task>(By::ServiceId(service.id.clone()), |task| {
            let state = task::observed_state(task);
            if is_active(task, service) && state <= ASSIGNED {
                let key = (Reverse(state), task.status().err.clone());
                let (count, oldest) = groups.entry(key).or_insert_with(|| (0, task.clone()));
                *count += 1;
                if task::creation_key(task) < task::creation_key(oldest) {
                    *oldest = task.clone();
                }
            }
        })?;
        for (count, task) in groups.into_values().take(DIAGNOSES_MAX) {
            let decision = homes.decide(&task);
            if let Some(diagnosis) = csi::diagnosis::of_wait(view, service, &task, &decision)? {
                self.add_wait(Kind::ClusterVolumeUnavailable, &task, diagnosis, count);
            }
        }
        Ok(())
    }

    /// Adds `count` tasks, of which `task` is one.
    fn add_wait(&mut self, kind: Kind, task: &Task, diagnosis: Diagnosis, count: u64) {
        let wait = self
            .waits
            .entry(diagnosis.text.clone())
            .or_insert_with(|| Wait {
                kind,
                diagnosis,
                count: 0,
                task: short_task_name(task),
                since: task.meta().created_at.unwrap_or_default().seconds,
            });
        wait.count += count;
        if self.waits.len() > DIAGNOSES_MAX {
            self.waits.pop_last();
        }
    }

    pub(super) fn add_left(&mut self, homes: &Homes, service: &Service, left: &LeftData) {
        if !left.by_pin && self.left.len() < DIAGNOSES_MAX {
            self.left
                .push((left.slot, Diagnosis::of_left_data(homes, service, left)));
        }
    }
}
