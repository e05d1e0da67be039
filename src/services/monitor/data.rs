//! The tasks that run on another node than their volumes, and the settings that put data at risk.

use std::sync::Arc;

use crate::api::naming::is_directory;
use crate::api::types::{Service, Task};
use crate::services::model::volumes::class::{DataUse, Overlap};
use crate::services::model::volumes::diagnosis::Diagnosis;
use crate::services::model::volumes::homes::{Homes, LeftData};
use crate::services::model::volumes::spec::{self, Replica};

/// Maximum number of diagnoses of one kind that are kept for a service.
const DIAGNOSES_MAX: usize = 5;

/// The state of one service's data.
#[derive(Default)]
pub(super) struct DataFacts {
    /// The slots that have left data behind although no operator asked for it.
    pub left: Vec<(u64, Diagnosis)>,
    /// The data of another service that a scheduled job or a running reader does not see.
    pub missed: Option<Diagnosis>,
    pub is_stateful: bool,
    /// A volume to which several replicas write, each on whichever node it gets.
    pub untied_volume: Option<String>,
    /// The rollout that runs two stateful tasks on one volume.
    pub overlap: Option<Overlap>,
    /// Whether a stateful task would wait for its node only because of the cluster's default.
    pub waits_by_default: bool,
    /// The target of the anonymous volume that holds the service's database.
    pub anonymous_database: Option<String>,
    /// The running tasks that have a database on the same files, oldest first. The last is this service's.
    pub crowd: Vec<Arc<Task>>,
}

impl DataFacts {
    pub(super) fn of(homes: &Homes, service: &Service) -> DataFacts {
        let anonymous_database = DataUse::of(service.spec())
            .anonymous_database()
            .map(str::to_owned);
        let Some(replica) = Replica::of_service(service, 1) else {
            return DataFacts {
                anonymous_database,
                ..DataFacts::default()
            };
        };

        let policy = homes.policy(service);
        let is_stateful = replica.is_stateful(&policy);
        let mut untied_volume = None;
        let mut overlap = None;
        if is_stateful {
            overlap = Overlap::of(service.spec());
        } else if spec::has_affinity(service, &policy) {
            untied_volume = replica
                .writable
                .into_iter()
                .find(|name| !is_directory(name));
        }

        DataFacts {
            untied_volume,
            anonymous_database,
            missed: Diagnosis::of_missed_data(homes, service),
            is_stateful,
            overlap,
            waits_by_default: homes.nodes().len() > 1 && spec::waits_by_default(service, &policy),
            ..DataFacts::default()
        }
    }

    pub(super) fn add_left(&mut self, homes: &Homes, service: &Service, left: &LeftData) {
        if !left.by_pin && self.left.len() < DIAGNOSES_MAX {
            self.left
                .push((left.slot, Diagnosis::of_left_data(homes, service, left)));
        }
    }
}
