//! The plan of a move, with the checks that need no Engine.
//!
//! The same plan is made before the operator is asked, and again in the transactions that begin and
//! commit the move. So no deploy in between can leave a volume behind.

use std::collections::BTreeSet;
use std::sync::Arc;

use prost_types::Timestamp;

use super::group::{Group, Member, find_replica, records_within};
use super::refusal::{MoveError, Refusal};
use crate::api::admin::moved_data::OnTarget;
use crate::api::admin::plan_move_response::Action;
use crate::api::admin::{MovedData, MovedReplica, PlanMoveRequest, PlanMoveResponse, ServiceMove};
use crate::api::constraint::Constraint;
use crate::api::naming::{describe_volumes, is_directory, node_display_name};
use crate::api::task::{self, ASSIGNED, RUNNING};
use crate::api::types::{Node, Service, Task};
use crate::services::model::budget::{self, Shortage};
use crate::services::model::filters::nodes::{Nodes, TaskUsage, host_ports};
use crate::services::model::filters::survey::survey;
use crate::services::model::filters::{Requirements, text};
use crate::services::model::remedy::{NodeRef, Remedy};
use crate::services::model::restore;
use crate::services::model::volumes::class::names::depends_on_node;
use crate::services::model::volumes::{awaited, moves};
use crate::storage::dir::remedy::shell_word;
use crate::storage::{By, Source};

/// Answers a client that wants a replica on a node. If that node is the source of the replica's stored
/// move, the client wants to cancel it.
pub(crate) fn answer(
    source: &impl Source,
    request: &PlanMoveRequest,
    now: Timestamp,
) -> Result<PlanMoveResponse, MoveError> {
    let is_meant =
        |it: &MovedReplica| it.service == request.service && [0, it.slot].contains(&request.slot);
    let stored = moves::all(source)?.into_iter().find(|it| {
        it.replicas.iter().any(is_meant)
            && [&it.source_id, &it.target_id].contains(&&request.node_id)
    });
    let only = |action: Action, plan| PlanMoveResponse {
        action: action.into(),
        plan,
        ..Default::default()
    };

    let is_under_way = stored.as_ref().is_some_and(|it| !it.is_cancelled);
    let plan = match stored {
        Some(stored) if stored.source_id == request.node_id => {
            return Ok(only(Action::Cancel, Some(stored)));
        }
        Some(stored) => Plan::again(source, &stored)?,
        None => {
            let first = find_replica(source, &request.service, request.slot)?;
            if first.homes(source)?.keys().eq([&request.node_id]) {
                return Ok(only(Action::Stay, None));
            }
            Plan::new(source, first, &request.node_id)?
        }
    };
    plan.check_budgets(source, now)?;

    let images = plan.group.members.iter();
    let images = images.map(|it| it.service.spec().task().container().image.clone());
    let paths = plan
        .group
        .mounts()
        .filter(|it| !it.is_local)
        .map(|it| it.name.clone());
    let paths = paths.filter(|name| is_directory(name) && !depends_on_node(name));
    let bound = plan.group.mounts().filter(|it| it.is_local);
    Ok(PlanMoveResponse {
        action: Action::Move.into(),
        images: Vec::from_iter(BTreeSet::from_iter(images)),
        host_paths: Vec::from_iter(BTreeSet::from_iter(paths)),
        bound_volumes: bound
            .filter_map(|it| Some((it.volume.clone()?, it.name.clone())))
            .collect(),
        is_under_way,
        plan: Some(plan.record),
    })
}

/// Returns true if a move has been committed.
pub(super) fn has_home_on(source: &impl Source, plan: &ServiceMove) -> Result<bool, MoveError> {
    Ok(first_of(source, plan)?.home(source)?.id == plan.target_id)
}

fn first_of(source: &impl Source, plan: &ServiceMove) -> Result<Member, MoveError> {
    let first = plan.replicas.first().ok_or(Refusal::Changed)?;
    find_replica(source, &first.service, first.slot)
}

/// Returns the node from which a move copies, unless that cannot report the end of a task.
pub(super) fn source_node(
    source: &impl Source,
    plan: &ServiceMove,
) -> Result<Arc<Node>, MoveError> {
    let node = NodeRef {
        id: plan.source_id.clone(),
        name: plan.source_name.clone(),
    };
    let (state, remedy) = match source.get::<Node>(&node.id)? {
        Some(stored) if !task::is_down(&stored) => return Ok(stored),
        Some(_) => ("down", Remedy::StartNode { node: node.clone() }),
        None => ("removed", Remedy::RestoreNode { node: node.clone() }),
    };
    Err(Refusal::SourceLost {
        node,
        state,
        remedy,
    }
    .into())
}

pub(super) struct Plan {
    pub record: ServiceMove,
    pub group: Group,
}

impl Plan {
    /// Plans a move once more, from the present state.
    pub(super) fn again(source: &impl Source, earlier: &ServiceMove) -> Result<Plan, MoveError> {
        Plan::new(source, first_of(source, earlier)?, &earlier.target_id)
    }

    fn new(source: &impl Source, first: Member, target_id: &str) -> Result<Plan, MoveError> {
        if restore::is_paused(source) {
            return Err(Refusal::Paused.into());
        }
        let home = first.home(source)?;
        if home.id == target_id {
            return Err(Refusal::Changed.into());
        }
        let target = open_target(source, target_id)?;

        let mut plan = Plan {
            record: ServiceMove {
                source_id: home.id,
                source_name: home.name,
                target_id: target.id.clone(),
                target_name: node_display_name(&target),
                ..Default::default()
            },
            group: Group::default(),
        };
        plan.record.source_name = node_display_name(&*source_node(source, &plan.record)?);
        let stored = moves::all(source)?;
        let own = stored.iter().find(|it| it.name() == first.replica.name());

        let stopped = own
            .filter(|it| !it.is_cancelled)
            .map(|it| it.replicas.as_slice());
        plan.group = Group::of(
            source,
            first,
            &plan.record.source_id,
            stopped.unwrap_or_default(),
        )?;
        plan.record.replicas = plan
            .group
            .members
            .iter()
            .map(|it| it.replica.clone())
            .collect();
        plan.record.data.clone_from(&plan.group.data);

        plan.check_other_moves(&stored)?;
        plan.examine_records(source, own)?;
        plan.check_target(source, &target)?;
        Ok(plan)
    }

    /// Refuses a second move of the same replica or data, and a change of an unfinished one.
    fn check_other_moves(&self, stored: &[ServiceMove]) -> Result<(), MoveError> {
        let plan = &self.record;
        let conflicts = |other: &&ServiceMove| {
            let is_listed = |data: &MovedData| plan.data.iter().any(|it| it.name == data.name);
            if other.name() == plan.name() {
                let mut partial = other.data.iter().filter(|it| it.is_partial());
                return (&other.source_id, &other.target_id) != (&plan.source_id, &plan.target_id)
                    || !partial.all(is_listed);
            }

            let nodes = [&plan.source_id, &plan.target_id];
            let has_node = nodes.contains(&&other.target_id)
                || (!other.is_cancelled && nodes.contains(&&other.source_id));
            let mut mounts = self.group.members.iter().flat_map(|it| &it.mounts);
            has_node && mounts.any(|it| other.data.iter().any(|data| it.disturbs(data)))
        };
        match stored.iter().find(conflicts) {
            Some(other) => Err(Refusal::OtherMove {
                name: other.name(),
                target: other.target_name.clone(),
                remedy: Remedy::cancel_move(other),
            }
            .into()),
            None => Ok(()),
        }
    }

    /// Notes what the records know of the target, and refuses data there that is still in use.
    fn examine_records(
        &mut self,
        source: &impl Source,
        own: Option<&ServiceMove>,
    ) -> Result<(), MoveError> {
        let ServiceMove {
            data,
            source_id,
            target_id,
            target_name,
            ..
        } = &mut self.record;
        let awaited = awaited::names_on(source, source_id)?;
        for data in data {
            if awaited.contains(&data.name) {
                return Err(Refusal::Awaited(describe_volumes(&[&data.name])).into());
            }

            let records = records_within(source, &data.name)?;
            let mut is_in_use = false;
            for volume in &records {
                for copy in volume.copies.iter().filter(|it| it.node_id == *target_id) {
                    if !copy.is_home() {
                        // Only a move has taken its data along. After a pin or a failover, the copy that
                        // was left may be the only one with the rows.
                        if copy.left_behind && !copy.left_by_move {
                            data.set_on_target(OnTarget::LeftBehind);
                        } else if copy.left_by_move && data.on_target() == OnTarget::Nothing {
                            data.set_on_target(OnTarget::OldCopy);
                        }
                    } else if data.is_written {
                        let node = NodeRef {
                            id: target_id.clone(),
                            name: target_name.clone(),
                        };
                        let remedy = Remedy::ReleaseVolumes {
                            volumes: vec![volume.name.clone()],
                            node: node.clone(),
                        };
                        return Err(Refusal::Occupied {
                            replica: format!("{}.{}", copy.service, volume.slot),
                            data: describe_volumes(&[&volume.name]),
                            node,
                            remedy,
                        }
                        .into());
                    } else {
                        is_in_use = true;
                    }
                }
            }

            let mut earlier = own.iter().flat_map(|it| &it.data);
            if is_in_use {
                data.set_on_target(OnTarget::Nothing);
            } else if earlier.any(|it| it.name == data.name && it.is_partial()) {
                data.set_on_target(OnTarget::PartialCopy);
            }
        }
        Ok(())
    }

    /// Checks that the scheduler would accept all replicas on the target together.
    fn check_target(&self, source: &impl Source, target: &Arc<Node>) -> Result<(), MoveError> {
        let mut nodes = Nodes::default();
        let index = nodes.set_node(target);
        for task in source.find::<Task>(By::NodeId(target.id.clone()))? {
            if (ASSIGNED..=RUNNING).contains(&task::observed_state(&task)) {
                let usage = TaskUsage::of(task.service_id.as_str().into(), &task);
                let generic = &task.assigned_generic_resources;
                nodes.add_task(index, &task.id.as_str().into(), &usage, generic);
            }
        }

        for Member {
            replica,
            service,
            tasks,
            ..
        } in &self.group.members
        {
            self.check_constraints(service, target)?;

            // The scheduler attaches a cluster volume wherever its task goes.
            let spec = service.spec().task();
            let mut needs = Requirements::of_spec(spec);
            needs.claims.clear();
            needs.host_ports = tasks.first().map(|it| host_ports(it)).unwrap_or_default();
            if let Some(rejection) = survey(&nodes, &service.id, &needs, |_| false)
                .rejections
                .first()
            {
                return Err(Refusal::Unfit {
                    replica: replica.name(),
                    node: self.record.target_name.clone(),
                    reason: text::reason(rejection, spec),
                }
                .into());
            }
            let usage = needs.usage(&service.id.as_str().into());
            nodes.add_task(index, &replica.name().into(), &usage, &[]);
        }
        Ok(())
    }

    fn check_constraints(&self, service: &Service, target: &Node) -> Result<(), MoveError> {
        let mut constraints = service.spec().task().placement().constraints.clone();
        constraints.retain(|text| Constraint::parse(text).is_ok_and(|it| !it.matches(target)));
        let service = service.spec().annotations().name.clone();

        // Moving the label instead would stop the service, since its home would no longer qualify.
        if let Some(label) = constraints.iter().find_map(|it| text::required_label(it)) {
            return Err(Refusal::LacksLabel {
                service,
                label: shell_word(&label),
                node: target.into(),
                from: self.record.source_name.clone(),
            }
            .into());
        }
        if constraints.is_empty() {
            return Ok(());
        }
        Err(Refusal::Excluded {
            service: service.clone(),
            node: self.record.target_name.clone(),
            remedy: Remedy::RemoveConstraints {
                service,
                constraints,
            },
        }
        .into())
    }

    /// Checks that each service can do without its replicas that serve.
    pub(super) fn check_budgets(
        &self,
        source: &impl Source,
        now: Timestamp,
    ) -> Result<(), MoveError> {
        let stops = |task: &Task| self.record.replicas.iter().any(|it| it.has(task));
        for Member {
            replica,
            service,
            tasks,
            ..
        } in &self.group.members
        {
            let serving = tasks.iter().find(|it| task::is_serving(it));
            let Some((task, limit)) = serving.zip(budget::limit(service)) else {
                continue;
            };

            let replicas = self.record.replicas.iter();
            let count = replicas.filter(|it| it.service == replica.service).count();
            if count as u64 > limit {
                return Err(Refusal::BeyondBudget(count, replica.service.clone()).into());
            }
            if let Some(shortage) = Shortage::without_all(source, service, task, stops, now)? {
                return Err(Refusal::Budget(shortage).into());
            }
        }
        Ok(())
    }
}

/// Returns the node to which a move goes, if that accepts tasks.
fn open_target(source: &impl Source, id: &str) -> Result<Arc<Node>, MoveError> {
    let target = source.get::<Node>(id)?;
    let target = target.ok_or_else(|| Refusal::NoNode(id.to_owned()))?;
    let node = NodeRef::from(&*target);
    let (state, remedy) = if task::is_down(&target) {
        ("down", Remedy::StartNode { node: node.clone() })
    } else if task::is_drained(&target) {
        ("drained", Remedy::ActivateNode { node: node.clone() })
    } else if task::is_paused(&target) {
        ("paused", Remedy::ActivateNode { node: node.clone() })
    } else if !task::is_ready(&target) {
        return Err(Refusal::NotConnected(node.name).into());
    } else {
        return Ok(target);
    };
    Err(Refusal::TargetClosed {
        node,
        state,
        remedy,
    }
    .into())
}
