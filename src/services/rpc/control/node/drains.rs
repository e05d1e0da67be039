//! `DrainNode`, which decides whether a [`drain`] may begin.
//!
//! The scheduler first tries the drain on a [`Forecast`]. A replica that finds no other node *stays*:
//! it will be down until its node is active again. That is normal for a database with a local volume.
//! But unless the request is forced, three cases refuse the drain before it has stopped anything:
//!
//! 1. **The stops would exceed a disruption budget.** For example, another etcd member is down, or
//!    two members have their data on this node.
//! 2. **A replica stays only because another node is away.** That node is down, or an earlier drain
//!    was not followed by an activation. A script that patches hosts in turn must stop there, or it
//!    would take down one replica after the other. A node that was drained or paused through the
//!    Docker API does not count, since managers are often drained for good. The replica may also
//!    be one that an earlier drain is still moving to this node.
//! 3. **A replica stays although the client asked for start-first,** and thus for no outage.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost_types::Timestamp;

use crate::api::admin::drain_status::State;
use crate::api::admin::{DrainNodeRequest, DrainNodeResponse, DrainRefusal, DrainStatus};
use crate::api::labels::MAX_UNAVAILABLE_LABEL;
use crate::api::naming::{describe_volumes, is_directory, node_display_name, short_task_name};
use crate::api::network::trim_attachments;
use crate::api::task::{self, PENDING};
use crate::api::types::node_spec::Availability;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::{Node, Service, Task};
use crate::services::controllers::scheduler::forecast::Forecast;
use crate::services::leader::reconcile::Now;
use crate::services::model::budget::{self, Shortage};
use crate::services::model::cluster::default_cluster;
use crate::services::model::drain::{self, Options, status};
use crate::services::model::rollout::target::{self, NewTaskReason};
use crate::services::model::slot::Slot;
use crate::services::model::tasks::lifecycle::{IdSource, TaskFactory};
use crate::services::model::volumes::class::Affinity;
use crate::services::model::volumes::spec::local_volumes;
use crate::services::model::volumes::stored;
use crate::services::rpc::control::error::ControlResult;
use crate::services::rpc::control::{ControlService, fetch, required};
use crate::storage::{By, ReadTx, Source, StoreError, Tx};

/// Begins a drain, unless it is refused or the request is a dry run.
pub(super) async fn drain_node(
    control: &ControlService,
    request: DrainNodeRequest,
) -> ControlResult<DrainNodeResponse> {
    let node_id = required(&request.node_id)?.to_owned();
    let options = Options {
        start_first: request.start_first,
        force: request.force,
        must_move: request.start_first && !request.force,
    };

    // The forecast may read all tasks, so it runs on a view, outside the transaction.
    let plan = control
        .list_for_write(move |view| {
            let node = fetch::<Node>(view, &node_id)?;
            Ok(DrainCourse::new(view, &node, options, Now::system().wall)?)
        })
        .await?;
    if request.dry_run || plan.response.refusal.is_some() {
        return Ok(plan.response);
    }

    control
        .update(move |tx: &mut Tx| begin(tx, &request.node_id, options, plan))
        .await
}

/// Drains the node, unless the plan is out of date.
fn begin(
    tx: &mut Tx,
    node_id: &str,
    options: Options,
    plan: DrainCourse,
) -> ControlResult<DrainNodeResponse> {
    let now = tx.stamp().now;
    let mut response = plan.response;
    let mut node = fetch::<Node>(tx, node_id)?;
    let earlier = node.spec().availability();

    // The plan was made outside this transaction, so repeat the checks that a concurrent change
    // could invalidate.
    if earlier != Availability::Drain && !options.force {
        // Two drains at once would each count on the node of the other.
        let refusal = if status::drained_node_ids(&*tx)? == plan.drained_ids {
            drain::obstacle(&*tx, &node, now)?.map(Refusal::Budget)
        } else {
            Some(Refusal::OtherDrain)
        };
        if let Some(refusal) = refusal {
            response.refusal = Some(refusal.describe(&*tx, &node)?);
            return Ok(response);
        }
    }

    let mut next = match status::get(&*tx, node_id)? {
        // A repeated request has the same replicas examined again.
        Some(stored) if !stored.is_undone => DrainStatus {
            state: State::Running as i32,
            message: String::new(),
            // The client that asked for start-first may still be waiting for the result.
            start_first: stored.start_first && stored.state() == State::Running,
            ..stored
        },
        _ => status::initial(&*tx, node_id, &plan.staying, now)?,
    };
    next.start_first |= options.start_first;

    // Even a drained node is written, so that the controllers look at its tasks again.
    let spec = node.spec.get_or_insert_default();
    spec.set_availability(Availability::Drain);
    trim_attachments(&mut node);
    tx.update(node)?;

    // A repeated request does not restart the drain, but may force it.
    if earlier != Availability::Drain {
        drain::begin(tx, node_id, options, earlier)?;
    } else if options.force {
        drain::force(tx, node_id)?;
    }
    tx.put_record(&next, node_id)?;
    response.status = Some(next);
    Ok(response)
}

/// The expected course of a drain.
struct DrainCourse {
    response: DrainNodeResponse,
    /// The cause of each replica that stays, by task ID.
    staying: BTreeMap<String, String>,
    /// The nodes that earlier drains kept empty when the plan was made.
    drained_ids: BTreeSet<String>,
}

impl DrainCourse {
    fn new(
        view: &ReadTx,
        node: &Node,
        options: Options,
        now: Timestamp,
    ) -> Result<DrainCourse, StoreError> {
        let mut plan = DrainCourse {
            response: DrainNodeResponse::default(),
            staying: BTreeMap::new(),
            drained_ids: status::drained_node_ids(view)?,
        };
        plan.response.may_be_undone =
            options.must_move || (!options.force && has_budgeted_task(view, node)?);

        // A node that is already down or drained loses its tasks anyway, so a refusal saves none.
        if !task::is_down_drained_or_removed(Some(node))
            && let Some(refusal) = plan.examine(view, node, options, now)?
        {
            plan.response.refusal = Some(refusal.describe(view, node)?);
        }

        plan.response.status = Some(status::initial(view, &node.id, &plan.staying, now)?);
        Ok(plan)
    }

    /// Finds the replicas that stay, and returns the reason to refuse the drain, if there is one.
    fn examine(
        &mut self,
        view: &ReadTx,
        node: &Node,
        options: Options,
        now: Timestamp,
    ) -> Result<Option<Refusal>, StoreError> {
        // The budgets come first, because that check is cheap and a client may retry for minutes.
        if !options.force
            && let Some(shortage) = drain::obstacle(view, node, now)?
        {
            return Ok(Some(Refusal::Budget(shortage)));
        }

        // Simulate the moves even for a forced drain, which also reports what stays behind.
        let mut replicas = status::replicas_on(view, &node.id)?;
        let missed_node = self.try_moves(view, node, &replicas, now)?;
        self.warn_about_volumes(view, node, &replicas)?;
        if options.force {
            return Ok(None);
        }

        // Refuse if this drain depends on an absent node, or an earlier drain depends on this one.
        if missed_node.is_some() {
            return Ok(missed_node);
        }
        if let Some(refusal) = self.check_earlier_drains(view, node, now)? {
            return Ok(Some(refusal));
        }

        // The replicas that cannot move will be unavailable, which their budgets must allow.
        replicas.retain(|task| self.staying.contains_key(&task.id));
        if options.must_move
            && let Some(task) = replicas.first()
        {
            return Ok(Some(Refusal::CannotMove {
                replica: short_task_name(task),
                cause: self.staying.get(&task.id).cloned().unwrap_or_default(),
            }));
        }
        exceeded_budget(view, &replicas, now)
    }

    /// Records the `replicas` that no other node can take. Returns a refusal if one of them would
    /// fit on a node that is down, not connected, or still drained by this command.
    fn try_moves(
        &mut self,
        view: &ReadTx,
        node: &Node,
        replicas: &[Arc<Task>],
        now: Timestamp,
    ) -> Result<Option<Refusal>, StoreError> {
        // Build the task that would replace each replica, without storing it.
        let factory = task_factory(view, now)?;
        let mut successors = Vec::new();
        let mut predecessors = BTreeMap::new();
        for old in replicas {
            let Some(slot) = Slot::of(view, old)? else {
                continue;
            };
            // An update or a rebalance may have found the replica another node already.
            if has_place_elsewhere(view, &slot, node)? {
                continue;
            }
            if let Some(new) = pending_successor(view, &slot, old, &factory)? {
                predecessors.insert(new.id.clone(), old);
                successors.push(new);
            } else {
                self.staying
                    .insert(old.id.clone(), status::NO_SUCCESSOR.to_owned());
            }
        }

        // Simulate scheduling those tasks on the other nodes.
        let mut forecast = Forecast::new(view, node, &successors)?;
        for (id, cause) in forecast.unplaced() {
            if let Some(old) = predecessors.get(id) {
                self.staying.insert(old.id.clone(), cause.clone());
            }
        }

        // Find the nodes that are drained, down or reconnecting, and might take the rest if they
        // returned.
        let mut reconnecting = Vec::new();
        let mut away = Vec::new();
        for other in view.find::<Node>(By::All)? {
            let is_active = !task::is_drained(&other) && !task::is_paused(&other);
            if self.drained_ids.contains(&other.id) || (is_active && task::is_down(&other)) {
                away.push(other);
            } else if is_active && !task::is_ready(&other) && other.id != node.id {
                reconnecting.push(other);
            }
        }

        // After an election, the nodes that are about to register may be enough.
        for nodes in [reconnecting, away] {
            if let Some((task_id, node_id)) = forecast.bring_back(&nodes).first()
                && let Some(old) = predecessors.get(task_id)
                && let Some(other) = view.get::<Node>(node_id)?
            {
                let replica = short_task_name(old);
                return Ok(Some(Refusal::NeedsNode { replica, other }));
            }
        }
        Ok(None)
    }

    /// Returns a refusal if a replica has yet to leave another drained node, and only `node` can take
    /// it. Its successor may not exist yet, so the tasks on `node` do not show this.
    fn check_earlier_drains(
        &self,
        view: &ReadTx,
        node: &Node,
        now: Timestamp,
    ) -> Result<Option<Refusal>, StoreError> {
        // Build the tasks that would replace the replicas which are still on drained nodes.
        let factory = task_factory(view, now)?;
        let mut successors = Vec::new();
        let mut predecessors = BTreeMap::new();
        for drained_id in &self.drained_ids {
            for old in status::replicas_on(view, drained_id)? {
                if let Some(slot) = Slot::of(view, &old)?
                    && !has_place_elsewhere(view, &slot, node)?
                    && let Some(new) = pending_successor(view, &slot, &old, &factory)?
                {
                    predecessors.insert(new.id.clone(), old);
                    successors.push(new);
                }
            }
        }
        if successors.is_empty() || task::is_paused(node) {
            return Ok(None);
        }

        // A replica that could not run on `node` either, such as a database, is no reason to refuse.
        let mut forecast = Forecast::new(view, node, &successors)?;
        if let Some((task_id, _)) = forecast.bring_back(&[Arc::new(node.clone())]).first()
            && let Some(old) = predecessors.get(task_id)
            && let Some(other) = view.get::<Node>(&old.node_id)?
        {
            let replica = short_task_name(old);
            return Ok(Some(Refusal::NeedsNode { replica, other }));
        }
        Ok(None)
    }

    /// Names each replica that leaves its data behind. That is only a note if its service has asked
    /// for it with a label, as a proxy or a cache does.
    fn warn_about_volumes(
        &mut self,
        view: &ReadTx,
        node: &Node,
        replicas: &[Arc<Task>],
    ) -> Result<(), StoreError> {
        for task in replicas {
            if self.staying.contains_key(&task.id) {
                continue;
            }

            let service = view.get::<Service>(&task.service_id)?.unwrap_or_default();
            let policy = stored::policy(view, &service)?;
            for volume in local_volumes(task).iter().filter(|it| policy.is_local(it)) {
                // A service with several replicas expects its directories on every node.
                let is_expected = Affinity::is_waived(service.spec())
                    || (is_directory(volume) && task::replicas(&service) > 1);
                self.name_left_data(task, node, &describe_volumes(&[volume]), is_expected);
            }
        }

        self.response.notes.truncate(status::REPLICAS_MAX);
        self.response.warnings.truncate(status::REPLICAS_MAX);
        Ok(())
    }

    fn name_left_data(&mut self, task: &Task, node: &Node, data: &str, is_expected: bool) {
        let text = format!(
            "{} uses {data} on node {}. It moves without that data.",
            short_task_name(task),
            node_display_name(node)
        );
        if is_expected {
            self.response.notes.push(text);
        } else {
            self.response.warnings.push(text);
        }
    }
}

/// Returns true if a replica has a live task that will outlast the drain of `node`. A task on another
/// drained node does not count: it serves only until its successor, perhaps on `node`, is ready.
fn has_place_elsewhere(view: &ReadTx, slot: &Slot, node: &Node) -> Result<bool, StoreError> {
    for task in slot.runnable() {
        if task.node_id == node.id || task::has_stopped(task) {
            continue;
        }
        let other = view.get::<Node>(&task.node_id)?;
        if !task::is_down_drained_or_removed(other.as_deref()) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn task_factory(view: &ReadTx, now: Timestamp) -> Result<TaskFactory, StoreError> {
    Ok(TaskFactory {
        cluster: default_cluster(view)?,
        ids: IdSource::default(),
        now,
    })
}

/// Builds the task that would follow `old`, as the scheduler would get it from the allocator. It has
/// the spec of a restart, on which a drain falls back if the spec of an update fits nowhere.
fn pending_successor(
    view: &ReadTx,
    slot: &Slot,
    old: &Task,
    factory: &TaskFactory,
) -> Result<Option<Task>, StoreError> {
    if task::restart_condition(old) == RestartCondition::None {
        return Ok(None);
    }
    let target = target::of(
        view,
        &slot.service,
        NewTaskReason::Restart(old, &slot.tasks),
    )?;
    let Some(mut new) = target.successor(&slot.service, old, factory) else {
        return Ok(None);
    };
    new.status.get_or_insert_default().state = PENDING;
    new.networks.clone_from(&old.networks);
    let endpoint = new.endpoint.get_or_insert_default();
    endpoint.ports = endpoint.spec().ports.clone();
    Ok(Some(new))
}

fn has_budgeted_task(view: &ReadTx, node: &Node) -> Result<bool, StoreError> {
    Source::any::<Task>(view, By::NodeId(node.id.clone()), |task| {
        let service = view.get::<Service>(&task.service_id)?;
        Ok(task::is_runnable(&task) && service.is_some_and(|it| budget::limit(&it).is_some()))
    })
}

/// Checks that each service can do without all of its `staying` replicas, which are ordered by
/// service. Replicas that move take turns, so they need no such check.
fn exceeded_budget(
    view: &ReadTx,
    staying: &[Arc<Task>],
    now: Timestamp,
) -> Result<Option<Refusal>, StoreError> {
    for members in staying.chunk_by(|a, b| a.service_id == b.service_id) {
        if let Some(first) = members.first()
            && let Some(service) = view.get::<Service>(&first.service_id)?
            && let Some(limit) = budget::limit(&service)
        {
            if members.len() as u64 > limit {
                let replicas = members.iter().map(|task| short_task_name(task)).collect();
                return Ok(Some(Refusal::TooManyStay { replicas, limit }));
            }

            let stays = |task: &Task| members.iter().any(|member| member.id == task.id);
            if let Some(shortage) = Shortage::without_all(view, &service, first, stays, now)? {
                return Ok(Some(Refusal::Budget(shortage)));
            }
        }
    }
    Ok(None)
}

/// The reason why a drain does not begin.
enum Refusal {
    Budget(Shortage),
    /// More replicas of one service stay than its budget ever allows.
    TooManyStay {
        replicas: Vec<String>,
        limit: u64,
    },
    /// The replica fits only on a node that is drained, down or not connected.
    NeedsNode {
        replica: String,
        other: Arc<Node>,
    },
    CannotMove {
        replica: String,
        cause: String,
    },
    /// Another node was drained or activated while this drain was being planned.
    OtherDrain,
}

impl Refusal {
    /// Returns true if the refusal often ends without an operator.
    fn may_pass(&self) -> bool {
        match self {
            Refusal::Budget(_) | Refusal::OtherDrain => true,
            Refusal::NeedsNode { other, .. } => !task::is_down(other) && !task::is_drained(other),
            Refusal::TooManyStay { .. } | Refusal::CannotMove { .. } => false,
        }
    }

    fn describe(&self, source: &impl Source, node: &Node) -> Result<DrainRefusal, StoreError> {
        let (cause, remedy) = match self {
            Refusal::Budget(shortage) => {
                (shortage.to_string(), "bring that replica back".to_owned())
            }
            Refusal::TooManyStay { replicas, limit } => (
                format!(
                    "{} cannot move, but {MAX_UNAVAILABLE_LABEL} is {limit}",
                    replicas.join(", ")
                ),
                "spread these replicas over more nodes".to_owned(),
            ),
            Refusal::NeedsNode { replica, other } => {
                let id = &other.id;
                let activate = format!("activate it with `swarmctl node activate {id}`");
                let remove = format!(
                    "remove it with `{}`",
                    drain::removal_command(source, other)?
                );
                let (state, remedy) = match (task::is_down(other), task::is_drained(other)) {
                    (true, true) => (
                        "down and drained",
                        format!("start it and {activate}, or {remove}"),
                    ),
                    (true, false) => ("down", format!("start it, or {remove}")),
                    (false, true) => ("still drained", activate),
                    (false, false) => ("not connected", "wait until it is ready".to_owned()),
                };
                let name = node_display_name(other);
                (
                    format!("{replica} needs node {name}, which is {state}"),
                    remedy,
                )
            }
            Refusal::CannotMove { replica, cause } => (
                format!("{replica} cannot start elsewhere first: {cause}"),
                "give it a place on another node".to_owned(),
            ),
            Refusal::OtherDrain => (
                "another node has just been drained or activated".to_owned(),
                "repeat the command".to_owned(),
            ),
        };

        let name = node_display_name(node);
        let mut refusal = DrainRefusal {
            reason: format!("cannot drain node {name}: {cause}"),
            remedy: format!("{remedy}, or add --force to accept the outage"),
            retry_seconds: 0,
        };

        // If the obstacle can clear by itself, tell the client for how long to retry.
        if self.may_pass() {
            refusal.reason = format!("cannot drain node {name} yet: {cause}");
            refusal.retry_seconds = drain::deadline(source)?.as_secs();
        }
        Ok(refusal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::node_status;
    use crate::storage::testutil::TestStore;

    #[tokio::test]
    async fn only_one_of_two_drains_that_were_planned_together_begins() {
        let store = TestStore::new();
        let options = Options::default();
        let mut plans = Vec::new();
        for id in ["first", "second"] {
            let mut node = Node {
                id: id.into(),
                ..Node::default()
            };
            node.status.get_or_insert_default().state = node_status::State::Ready as i32;
            let node = store.update(|tx| tx.create(node)).await.unwrap();
            let plan =
                store.view(|view| DrainCourse::new(view, &node, options, Now::system().wall));
            plans.push((id, plan.unwrap()));
        }

        let mut refusals = Vec::new();
        for (id, plan) in plans {
            let response = store.update(move |tx: &mut Tx| begin(tx, id, options, plan));
            refusals.push(response.await.unwrap().refusal);
        }

        assert_eq!(refusals[0], None);
        let refusal = refusals[1].as_ref().expect("the second drain is refused");
        assert!(
            refusal
                .reason
                .contains("another node has just been drained")
        );
        assert!(refusal.retry_seconds > 0);
        let second = store.view(|view| view.get::<Node>("second"));
        assert!(!task::is_drained(&second.unwrap().unwrap()));
    }
}
