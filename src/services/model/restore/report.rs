//! The differences between the restored state and the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;

use super::data;
use crate::api::admin::restore_report::{self, GoneTasks, StatefulStart};
use crate::api::admin::{Placeholder, RestorePhase, RestoreReport};
use crate::api::naming::node_display_name;
use crate::api::types::node_spec::Availability;
use crate::api::types::{Node, Service, Task};
use crate::api::{stack, task};
use crate::services::model::remedy::{NodeNames, removal_flags};
use crate::services::model::volumes::decision::Decision;
use crate::services::model::volumes::homes::Homes;
use crate::services::model::volumes::loader::node_names;
use crate::services::model::volumes::spec::Replica;
use crate::services::model::volumes::{awaited, pin};
use crate::storage::{By, ReadTx, StoreError};

/// Maximum number of nodes that are offered as the place of one service's data.
const CANDIDATES_MAX: usize = 5;

impl RestoreReport {
    /// Yields the tasks that nodes have reported but the restored backup lacks, with their IDs.
    pub fn placeholders(&self) -> impl Iterator<Item = (&String, &Placeholder)> {
        let states = self.nodes.iter().flat_map(|node| &node.state);
        states.flat_map(|state| &state.placeholders)
    }

    /// Builds the cheap part of the report on a restore: its phase and the state of the nodes.
    pub(crate) fn read_nodes(
        view: &ReadTx,
        names: &NodeNames,
    ) -> Result<RestoreReport, StoreError> {
        let mut report = RestoreReport::default();
        report.set_phase(super::phase(view)?);
        report.archive_unix_seconds = super::archive_time(view)?;

        let states = super::nodes(view)?;
        report.is_preliminary =
            report.phase() == RestorePhase::Comparing && !states.iter().any(|it| it.is_awaited());

        for state in states {
            if let Some(former_name) = &state.former_name
                && let Some(node) = view.get::<Node>(&state.node_id)?
            {
                report.new_host = Some(restore_report::NewHost {
                    name: node_display_name(&node),
                    former_name: former_name.clone(),
                    is_inactive: node.spec().availability() != Availability::Active,
                });
            }
            if report.phase().is_paused() {
                report.unknown_hosts.extend(state.unknown_host.clone());
            }

            // List the nodes that have yet to report, or that have tasks which the backup lacks.
            if let Some(node) = view.get::<Node>(&state.node_id)?
                && (!state.has_reported || !state.placeholders.is_empty())
            {
                report.is_preliminary |= !state.has_reported && !task::is_down(&node);
                report.nodes.push(restore_report::Node {
                    reference: names.word(&node.id).to_owned(),
                    name: node_display_name(&node),
                    is_down: task::is_down(&node),
                    state: Some(state),
                });
            }
        }

        report.nodes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(report)
    }

    /// Builds the full report on a restore. While the cluster is paused, that reads every service
    /// and the tasks of every node that has reported.
    pub(crate) fn read(view: &ReadTx) -> Result<RestoreReport, StoreError> {
        let mut report = RestoreReport::read_nodes(view, &node_names(view)?)?;
        report.awaited_volumes = awaited::list_with_users(view)?;
        if !report.phase().is_paused() {
            return Ok(report);
        }
        report.gone = gone_tasks(view)?;
        let homes = Homes::read(view)?;
        for service in view.find::<Service>(By::All)? {
            let replicas = data::unconfirmed(view, &service)?;
            if !replicas.is_empty() {
                let start = report.describe_start(&homes, &service, &replicas);
                report.starts.push(start);
            }
        }
        report.starts.sort_by(|a, b| a.service.cmp(&b.service));
        Ok(report)
    }

    /// Says where a stateful service would start. Agents do not report a task's service, so each
    /// other node with an unknown task may be the one to which it has moved.
    fn describe_start(&self, homes: &Homes, service: &Service, all: &[Replica]) -> StatefulStart {
        let name = &service.spec().annotations().name;
        let nodes =
            BTreeMap::from_iter(all.iter().filter_map(|replica| place(self, homes, replica)));

        // The remedy is a constraint to one node, so it is offered only for a single replica. Nodes
        // that run an unknown container are the likeliest, and come first.
        let mut candidates: Vec<_> = self.nodes.iter().flat_map(|node| &node.state).collect();
        let is_single = task::replicas(service) <= 1;
        candidates.retain(|it| is_single && it.has_reported && !nodes.contains_key(&it.node_id));
        candidates.sort_by_key(|node| node.running_count() == 0);

        let remedies = candidates.into_iter().filter_map(|candidate| {
            let node = homes.nodes().get(&candidate.node_id)?;
            let mut unmet = service.spec().task().placement().constraints.clone();
            unmet.retain(|constraint| !pin::admits(slice::from_ref(constraint), node));
            let id = &node.id;
            let host = node_display_name(node);
            let flags = removal_flags(&unmet);
            Some(format!(
                "only if it last ran on node {host}, run `docker service update -d \
                 {flags}--constraint-add node.id=={id} {name}`"
            ))
        });

        let awaits_volume = self.awaited_volumes.iter().any(|volume| {
            nodes.contains_key(&volume.node_id) && all.iter().any(|it| it.writes(&volume.name))
        });
        let awaits_node = nodes
            .keys()
            .any(|id| task::is_down_drained_or_removed(homes.nodes().get(id).map(|it| &**it)));
        StatefulStart {
            awaits_volume: awaits_volume || awaits_node,
            service: name.clone(),
            image: service.spec().task().container().image.clone(),
            is_stopped: stack::is_stopped(service.spec()) || task::replicas(service) == 0,
            remedies: remedies.take(CANDIDATES_MAX).collect(),
            nodes: nodes.into_values().collect(),
        }
    }
}

/// Returns true if the nodes have run other tasks than the restored state has, or if resuming would
/// open a volume. Call it once all nodes have reported.
///
/// A scheduled job leaves completed tasks that no backup has, so those are no difference. One that
/// the backup has without a node is, because it would run again.
pub(crate) fn differs(view: &ReadTx) -> Result<bool, StoreError> {
    let report = RestoreReport::read(view)?;
    // A new host runs nothing, so it would agree with a wrong backup that has no tasks, such as the
    // cluster's very first. That state would then be saved as the newest backup.
    if report.new_host.is_some() {
        return Ok(true);
    }
    let mut has_schedule = false;
    view.each::<Service>(By::All, |it| has_schedule |= task::schedule(it).is_some())?;
    for (id, placeholder) in report.placeholders() {
        if !(has_schedule && placeholder.has_completed) || view.get::<Task>(id)?.is_some() {
            return Ok(true);
        }
    }
    Ok(!report.gone.is_empty() || report.starts.iter().any(|it| !it.is_stopped))
}

/// Counts the backup's tasks that should run but no longer do, by service and node.
fn gone_tasks(view: &ReadTx) -> Result<Vec<GoneTasks>, StoreError> {
    let mut gone: BTreeMap<(String, String), GoneTasks> = BTreeMap::new();
    for state in super::nodes(view)?.iter().filter(|it| it.has_reported) {
        let missing = BTreeSet::from_iter(&state.missing_task_ids);
        let tasks = view.find::<Task>(By::NodeId(state.node_id.clone()))?;
        for task in tasks.iter().filter(|task| super::is_gone(task, &missing)) {
            let node = node_display_name(&view.get::<Node>(&task.node_id)?.unwrap_or_default());
            let key = (task.service_annotations().name.clone(), node);
            let entry = gone.entry(key.clone()).or_default();
            (entry.service, entry.node) = key;
            entry.count += 1;
        }
    }
    Ok(gone.into_values().collect())
}

/// Returns the ID and name of the node on which a replica would start, if that is certain.
fn place(report: &RestoreReport, homes: &Homes, replica: &Replica) -> Option<(String, String)> {
    let node = match homes.decide_for(replica) {
        Decision::Require(home) => match homes.nodes().get(&home.node_id) {
            Some(node) => node,
            None => return Some((home.node_id, home.hostname)),
        },
        Decision::Pinned { node_id, .. } => homes.nodes().get(&node_id)?,
        Decision::Prefer(list) => homes.nodes().get(&list.first()?.node_id).filter(|node| {
            let mut states = report.nodes.iter().flat_map(|it| &it.state);
            let is_silent = states.any(|it| it.node_id == node.id && !it.has_reported);
            (is_silent || !task::is_down(node))
                && !task::is_drained(node)
                && !homes.excludes(replica, &node.id)
        })?,
        _ => return None,
    };
    Some((node.id.clone(), node_display_name(node)))
}
