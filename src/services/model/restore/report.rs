//! The differences between the restored state and the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;

use crate::api::admin::restore_report::{self, GoneTasks, StatefulStart};
use crate::api::admin::{Placeholder, RestorePhase, RestoreReport};
use crate::api::naming::node_display_name;
use crate::api::types::{Node, Service, Task};
use crate::api::{stack, task};
use crate::services::model::cluster::default_cluster;
use crate::services::model::remedy::removal_flags;
use crate::services::model::volumes::homes::Homes;
use crate::services::model::volumes::{pin, spec};
use crate::storage::{By, ReadTx, StoreError};

/// Maximum number of nodes that are offered as the place of one service's data.
const CANDIDATES_MAX: usize = 5;

impl RestoreReport {
    /// Yields the placeholders of all nodes, with their task IDs.
    pub fn placeholders(&self) -> impl Iterator<Item = (&String, &Placeholder)> {
        let states = self.nodes.iter().flat_map(|node| &node.state);
        states.flat_map(|state| &state.placeholders)
    }

    /// Reads the phase and the nodes, but not the tasks.
    pub(crate) fn read_nodes(view: &ReadTx, homes: &Homes) -> Result<RestoreReport, StoreError> {
        let mut report = RestoreReport::default();
        report.set_phase(super::phase(view)?);
        let names = homes.node_names();
        let states = super::nodes(view)?;
        report.is_preliminary =
            report.phase() == RestorePhase::Comparing && !states.iter().any(|it| it.is_awaited());
        for state in states {
            if report.phase().is_paused() {
                report.unknown_hosts.extend(state.unknown_host.clone());
            }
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

    /// Reads the whole report. During the pause, that takes a scan of the tasks.
    pub(crate) fn read(view: &ReadTx) -> Result<RestoreReport, StoreError> {
        let homes = Homes::read(view)?;
        let mut report = RestoreReport::read_nodes(view, &homes)?;
        if !report.phase().is_paused() {
            return Ok(report);
        }
        let running = report.compare_tasks(view)?;
        let cluster = default_cluster(view)?.unwrap_or_default();
        for service in view.find::<Service>(By::All)? {
            if spec::is_stateful(&service, &cluster)
                && !stack::is_stopped(service.spec())
                && running.get(&service.id).copied().unwrap_or(0) < task::replicas(&service)
            {
                let start = report.describe_start(view, &homes, &service)?;
                report.starts.push(start);
            }
        }
        report.starts.sort_by(|a, b| a.service.cmp(&b.service));
        Ok(report)
    }

    /// Returns true if the nodes have run other tasks than the restored state has, or if resuming
    /// would open a volume.
    pub(crate) fn differs(&self) -> bool {
        !(self.nodes.is_empty() && self.gone.is_empty() && self.starts.is_empty())
    }

    /// Adds the tasks that are gone, and counts by service ID those that a node says are running.
    fn compare_tasks(&mut self, view: &ReadTx) -> Result<BTreeMap<String, u64>, StoreError> {
        let mut running: BTreeMap<String, u64> = BTreeMap::new();
        let mut gone: BTreeMap<(String, String), u64> = BTreeMap::new();
        for state in super::nodes(view)?.iter().filter(|it| it.has_reported) {
            let Some(node) = view.get::<Node>(&state.node_id)? else {
                continue;
            };
            let missing = BTreeSet::from_iter(&state.missing_task_ids);
            for task in view.find::<Task>(By::NodeId(node.id.clone()))? {
                let is_wanted = task::is_runnable(&task) && !task::is_completed_job_task(&task);
                if !is_wanted || task.service_id.is_empty() {
                    continue;
                }
                if missing.contains(&task.id) || task::is_terminal(&task) {
                    let service = task.service_annotations().name.clone();
                    *gone.entry((service, node_display_name(&node))).or_default() += 1;
                } else if !super::may_start(&task) {
                    *running.entry(task.service_id.clone()).or_default() += 1;
                }
            }
        }
        for ((service, node), count) in gone {
            self.gone.push(GoneTasks {
                service,
                node,
                count,
            });
        }
        Ok(running)
    }

    /// Says where a stateful service would start. Agents do not report a task's service, so each
    /// other node with an unknown task, or without a report, may be the one to which it has moved.
    fn describe_start(
        &self,
        view: &ReadTx,
        homes: &Homes,
        service: &Service,
    ) -> Result<StatefulStart, StoreError> {
        let name = &service.spec().annotations().name;
        let constraints = &service.spec().task().placement().constraints;
        let own_homes = homes.current().filter(|(home, affinity)| {
            let node = homes.nodes().get(&home.node_id).map(|node| &**node);
            let leaves =
                *affinity != spec::Affinity::Require && task::is_down_drained_or_removed(node);
            home.service == *name && !leaves
        });
        let mut nodes: BTreeMap<String, String> = own_homes
            .map(|(home, _)| (home.node_id.clone(), home.hostname.clone()))
            .collect();
        if !constraints.is_empty()
            && let Some(id) = pin::sole_node(view, constraints)?
            && let Some(node) = homes.nodes().get(&id)
        {
            nodes = [(id, node_display_name(node))].into();
        }
        let listed = self.nodes.iter().filter_map(|node| node.state.as_ref());
        let mut candidates = Vec::from_iter(listed.filter(|it| !nodes.contains_key(&it.node_id)));
        // A task that the backup has without a node shows best where the service has run.
        let tasks = view.find::<Task>(By::ServiceId(service.id.clone()))?;
        candidates.sort_by_key(|node| {
            let has_own_task = tasks
                .iter()
                .any(|it| node.placeholders.contains_key(&it.id));
            (!has_own_task, node.running_count() == 0)
        });
        // A constraint would bring all replicas to one node.
        candidates.truncate(if task::replicas(service) == 1 {
            CANDIDATES_MAX
        } else {
            0
        });
        let remedies = candidates.into_iter().filter_map(|candidate| {
            let node = homes.nodes().get(&candidate.node_id)?;
            let mut unmet = constraints.clone();
            unmet.retain(|constraint| !pin::admits(slice::from_ref(constraint), node));
            Some(format!(
                "to use the data on node {}, run `docker service update -d {}--constraint-add \
                 node.id=={} {name}`",
                node_display_name(node),
                removal_flags(&unmet),
                node.id
            ))
        });
        Ok(StatefulStart {
            service: name.clone(),
            image: service.spec().task().container().image.clone(),
            remedies: remedies.collect(),
            nodes: nodes.into_values().collect(),
        })
    }
}
