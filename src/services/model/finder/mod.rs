//! The analysis that finds out why a task is not running, and returns a [`Wait`].

pub(crate) mod cluster_volumes;
mod placement;
mod usage;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;

use crate::api::network::{is_ingress, needs_ingress};
use crate::api::pair;
use crate::api::release::owner_name;
use crate::api::task::{self, ASSIGNED, READY, is_ready};
use crate::api::types::{Network, Node, NodeRole, Service, Task};
use crate::api::{stack, time};
use crate::services::model::budget::{self, Shortage};
use crate::services::model::facts::{AllocationFailure, TaskFacts};
use crate::services::model::filters::Requirements;
use crate::services::model::filters::nodes::Nodes;
use crate::services::model::filters::survey::{Survey, survey};
use crate::services::model::progress::{self, is_active, is_refused, is_slow};
use crate::services::model::release;
use crate::services::model::remedy::{NodeRef, Quoted, Remedy, Report, Retry, TaskRemedy};
use crate::services::model::rollout::dependencies::{Readiness, State};
use crate::services::model::slot::{self, Input, Replacement, Request, Slot, Step};
use crate::services::model::tasks::failures::{self, Failures};
use crate::services::model::tasks::lifecycle;
use crate::services::model::volumes::claims;
use crate::services::model::volumes::decision::{Decision, Home};
use crate::services::model::volumes::diagnosis::{self, Outage};
use crate::services::model::volumes::loader::Loader;
use crate::services::model::volumes::spec::Replica;
use crate::services::model::wait::{
    Cause, HomeFault, MAINTENANCE_MAX, NAMED_TASKS_MAX, Stage, Wait,
};
use crate::services::model::workload::Workload;
use crate::storage::{By, Derived as _, ReadTx, StoreError};
use usage::{EmptyNodes, Usage};

/// The reason why a task is not running, and what the operator can do about it.
type Found = (Cause, Vec<Remedy>);

/// Maximum number of nodes that are examined for all pending tasks together. The waits of further
/// tasks quote the scheduler's error.
const EXAMINED_NODES_MAX: usize = 500_000;
/// Maximum number of down nodes whose removal is suggested in order to free their addresses.
const DOWN_NODES_MAX: usize = 5;

/// A function that runs a task's placement filters on the scheduler's in-memory nodes. It returns
/// `None` while the scheduler has not loaded them.
type Surveyor<'a> = &'a dyn Fn(&Task) -> Option<Survey>;

/// An analyzer of waiting tasks in one store view. It reads only what the tasks in question need.
pub(crate) struct Waits<'a> {
    view: &'a ReadTx,
    now: Timestamp,
    scheduler: Option<Surveyor<'a>>,
    volumes: RefCell<Loader<'a>>,
    /// Whether to search for the remedies that take much work to find.
    is_thorough: bool,
    examined_nodes: Cell<usize>,
    /// The last survey of all nodes for each service ID. Replicas mostly have equal requirements.
    surveys: RefCell<HashMap<String, (Requirements, Arc<Survey>)>>,
    readiness: Readiness,
}

impl<'a> Waits<'a> {
    pub(crate) fn new(view: &'a ReadTx, now: Timestamp) -> Waits<'a> {
        Waits {
            view,
            now,
            scheduler: None,
            volumes: RefCell::new(Loader::new(view)),
            is_thorough: true,
            examined_nodes: Cell::new(0),
            surveys: RefCell::default(),
            readiness: Readiness::at(now),
        }
    }

    /// Runs placement filters on the leader's scheduler state, which saves reading all tasks.
    pub(crate) fn with_scheduler(mut self, survey: Surveyor<'a>) -> Waits<'a> {
        self.scheduler = Some(survey);
        self
    }

    /// Leaves out the remedies that take much work to find, for a caller that shows none.
    pub(crate) fn without_costly_remedies(mut self) -> Waits<'a> {
        self.is_thorough = false;
        self
    }

    /// Groups a service's active tasks that are not running, so that one [`Wait`] serves for all
    /// that look alike. Returns each group's size and the task that has been in its state longest.
    pub(crate) fn groups(
        &self,
        service: &Service,
        nodes: &progress::Nodes,
    ) -> Result<Vec<(u64, Arc<Task>)>, StoreError> {
        let order = |task: &Task| (task::status_time_key(task), task.slot);
        let mut groups = Vec::new();
        let mut positions = HashMap::new();
        self.view
            .each::<Task>(By::ServiceId(service.id.clone()), |task| {
                let stage = Stage::of(task, nodes.of_task(task));
                if stage == Stage::Running || !is_active(task, service) {
                    return;
                }

                // Tasks with the same state, errors and revision form a group. Those that their
                // node holds up are also grouped by node.
                let is_node_at_fault = is_slow(task, stage == Stage::UnreachableNode, self.now);
                let key = (
                    stage,
                    task::observed_state(task),
                    failures::cause(task),
                    Failures::of_predecessors_until_running(task).map(|earlier| earlier.error),
                    task.spec_version.map(|version| version.index),
                    is_node_at_fault.then(|| task.node_id.clone()),
                );

                let position = *positions.entry(key).or_insert(groups.len());
                if position == groups.len() {
                    groups.push((0, Arc::clone(task)));
                }
                let (size, oldest) = &mut groups[position];
                *size += 1;
                if order(task) < order(oldest) {
                    *oldest = Arc::clone(task);
                }
            })?;
        Ok(groups)
    }

    /// Returns why a task is not running, or `None` if it runs on a ready node, was told to stop,
    /// or has ended and has no restart delay left.
    pub(crate) fn of(&self, task: &Arc<Task>) -> Result<Option<Wait>, StoreError> {
        let node = self.view.get::<Node>(&task.node_id)?;
        let stage = Stage::of(task, node.as_deref());
        if stage == Stage::Running || !task::is_runnable(task) {
            return Ok(None);
        }

        // The attachment of a standalone container has no service.
        let mut service = Arc::<Service>::default();
        let mut slot_wait = None;
        let mut old = None;
        let mut slot_tasks = Vec::new();
        if let Some(slot) = Slot::of(self.view, task)? {
            // Ask what the orchestrator waits for. Before a task has a node, that matters only if
            // the orchestrator keeps the task from being scheduled.
            if task::observed_state(task) >= ASSIGNED || TaskFacts::is_deferred(task) {
                slot_wait = self.slot_wait(&slot, task)?;
            }
            old = self.serving_predecessor(&slot, task)?;
            service = slot.service;
            slot_tasks = slot.tasks;
        }

        // Remedies for a release command must edit the service that owns the command.
        let owner = release::owner_of(self.view, task.service_annotations())?;
        let editable = owner.as_ref().unwrap_or(&service);
        let mut survey = None;
        let (cause, mut remedies) = match (stage, node, slot_wait) {
            (Stage::Ended, _, Some(found @ (Cause::RestartDelay { .. }, _))) => found,
            (Stage::Running | Stage::Stopping | Stage::Ended, ..) => return Ok(None),
            (Stage::Allocation, _, Some(found)) => found,
            (Stage::Allocation, ..) => self.for_allocator(task)?,
            (Stage::Scheduling, ..) => {
                self.for_scheduler(editable, task, old.as_deref(), &mut survey)?
            }
            (_, None, _) => (Cause::LostNode(None), Vec::new()),
            (Stage::UnreachableNode, Some(node), _) => self.on_lost_node(editable, task, node)?,
            (Stage::StartDelay | Stage::Starting, Some(node), slot_wait) => {
                self.on_node(task, node, slot_wait)?
            }
        };

        // Add the general remedies. Giving up the data is suggested only if the replica is down.
        if remedies.is_empty() || matches!(cause, Cause::Node { .. }) {
            let service = task.service_annotations().name.clone();
            remedies.push(Remedy::Explain { service });
        }
        let mut is_planned = false;
        if let Cause::Home(home, _) = &cause {
            is_planned = self.is_in_maintenance(home, &slot_tasks)?;

            // While the old task still writes, no copy is current.
            if self.is_thorough && old.is_none() {
                remedies.extend(diagnosis::use_copy(self.view, editable, home)?);
            }

            let mut volumes = self.volumes.borrow_mut();
            volumes.load_host(&home.node_id, &home.hostname)?;
            let homes = volumes.homes();
            remedies.extend(diagnosis::move_away(homes, &service, task, home));
            let is_lost = old.is_none() && !is_planned;
            remedies.extend(diagnosis::leave(homes, editable, task, home, is_lost));
        }

        // A replica that waits for its data causes no outage if the disruption budget can spare it.
        let is_tolerated = matches!(cause, Cause::Home(..))
            && budget::limit(&service).is_some_and(|limit| limit < task::replicas(&service))
            && Shortage::without(self.view, &service, task, None, self.now)?.is_none();
        let since = waiting_since(task, &cause);

        Ok(Some(Wait {
            task: Arc::clone(task),
            cause,
            remedies,
            age: self.elapsed(since),
            avoids_outage: old.is_some() || is_tolerated,
            is_planned,
            survey,
        }))
    }

    /// Explains the wait of a service for its release command: the command is running, or cannot
    /// start. Returns `None` if the service awaits no command, and between the command's runs.
    pub(crate) fn of_held(&self, service: &Service) -> Result<Option<Wait>, StoreError> {
        if !Workload::of(service).awaits_command() {
            return Ok(None);
        }
        let Some(job) = release::job_of(self.view, service)? else {
            return Ok(None);
        };

        let started = release::started_attempt(self.view, &job)?;
        let mut attempts = release::attempts(self.view, &job)?.into_iter();
        let Some(task) = attempts.find(|task| is_active(task, &job)).or(started) else {
            return Ok(None);
        };

        // If the command's task cannot start, report why. Otherwise the service waits for it to
        // end.
        let cause = if release::is_awaited(&job, service) && task::is_runnable(&task) {
            Cause::ReleaseCommand
        } else {
            Cause::EarlierCommand
        };
        Ok(Some(self.of(&task)?.unwrap_or_else(|| Wait {
            age: task::time_in_state(&task, self.now),
            task: Arc::clone(&task),
            cause,
            remedies: Vec::new(),
            avoids_outage: false,
            is_planned: false,
            survey: None,
        })))
    }

    /// Returns [the wait of a held service](Waits::of_held) as it affects the service's own
    /// replicas. `lacks_replicas` means that fewer of them run than should.
    pub(crate) fn of_held_replicas(
        &self,
        service: &Service,
        lacks_replicas: bool,
    ) -> Result<Option<Wait>, StoreError> {
        let Some(command) = self.of_held(service)? else {
            return Ok(None);
        };

        // A command that merely takes long matters only while replicas are missing.
        if command.is_for_command() {
            let service = service.spec().annotations().name.clone();
            return Ok(Some(Wait {
                avoids_outage: !lacks_replicas,
                remedies: vec![Remedy::Explain { service }],
                ..command
            }));
        }
        let counts = self.view.task_counts_of_service(&service.id);
        Ok(Some(Wait {
            avoids_outage: counts.sum(|_, state| state == task::RUNNING) > 0,
            ..command
        }))
    }

    /// Returns true if a drain is the reason why a slot with these `tasks` cannot use its `home`.
    ///
    /// A drained host may also be down, since that is when it reboots. But it counts as lost once it
    /// has stayed away too long, or if it went down before its task had stopped.
    fn is_in_maintenance(&self, home: &Home, tasks: &[Arc<Task>]) -> Result<bool, StoreError> {
        let node = self.view.get::<Node>(&home.node_id)?;
        let Some(node) = node.filter(|node| task::is_drained(node)) else {
            return Ok(false);
        };

        let mut on_node = tasks.iter().filter(|task| task.node_id == node.id);
        let is_rebooting = on_node.all(|task| task::is_terminal(task))
            && self.elapsed(node.meta().updated_at) < MAINTENANCE_MAX;
        Ok(!task::is_down(&node) || is_rebooting)
    }

    fn serving_predecessor(
        &self,
        slot: &Slot,
        task: &Arc<Task>,
    ) -> Result<Option<Arc<Task>>, StoreError> {
        let Some(Replacement { old, .. }) = Replacement::of(self.view, slot, task)? else {
            return Ok(None);
        };
        let node = self.view.get::<Node>(&old.node_id)?;
        let is_serving = task::is_serving(old) && node.as_deref().is_some_and(is_ready);
        Ok(is_serving.then(|| Arc::clone(old)))
    }

    fn elapsed(&self, since: Option<Timestamp>) -> Duration {
        since.map_or(Duration::ZERO, |since| time::elapsed(since, self.now))
    }

    /// Returns the orchestrator's reason for making the task wait, if it has one, with the
    /// remedies.
    fn slot_wait(&self, slot: &Slot, task: &Task) -> Result<Option<Found>, StoreError> {
        let mut input = Input::new(self.now, Request::Continue);
        input.readiness = Some(&self.readiness);
        let Step::Wait(waits) = slot::next(self.view, slot, &input)? else {
            return Ok(None);
        };
        let waiting = waits.into_iter().find(|waiting| waiting.task_id == task.id);
        Ok(waiting.and_then(|waiting| waiting.cause).map(|cause| {
            let remedies = remedies(&cause, &slot.service, task);
            (cause, remedies)
        }))
    }

    fn for_allocator(&self, task: &Task) -> Result<Found, StoreError> {
        if !is_refused(task) {
            return Ok((Cause::Allocator, Vec::new()));
        }
        let lack = TaskFacts::lack(task);
        let remedies = match lack {
            Some(AllocationFailure::FreeAddress) => self.free_addresses(task)?,
            Some(AllocationFailure::RequestedAddress) => {
                vec![Remedy::Task(TaskRemedy::ChangeAddress)]
            }
            Some(AllocationFailure::Port) => vec![Remedy::Task(TaskRemedy::ChangePort)],
            Some(AllocationFailure::Ingress) => vec![Remedy::Task(TaskRemedy::CreateIngress)],
            Some(AllocationFailure::Network) => vec![Remedy::Task(TaskRemedy::ChangeNetwork)],
            None => Vec::new(),
        };
        Ok((Cause::Allocation(lack), remedies))
    }

    /// Returns the ways to get an address. Down nodes and their tasks keep their addresses until
    /// they are removed, because they may still be running.
    fn free_addresses(&self, task: &Task) -> Result<Vec<Remedy>, StoreError> {
        if !self.is_thorough {
            return Ok(Vec::new());
        }

        // A task that waits for the allocator has only the spec of its endpoint.
        let publishes_port = needs_ingress(task.endpoint().spec.as_ref());
        let is_wanted = |network: &Network| {
            let mut wanted = task.spec().networks.iter();
            wanted.any(|config| config.target == network.id)
                || (is_ingress(network) && publishes_port)
        };
        let mut down = Vec::new();
        for id in self.view.down_node_ids()? {
            down.extend(self.view.get::<Node>(id)?);
        }
        let holders = down.iter().filter(|node| {
            pair::engine_id(node).is_none()
                && node
                    .attachments
                    .iter()
                    .any(|attachment| is_wanted(attachment.network()))
        });

        // `swarmctl node prune` removes only workers.
        let workers = holders
            .clone()
            .filter(|node| pair::effective_role(node) == NodeRole::Worker as i32);
        let mut remedies = Remedy::for_addresses(workers.count());
        for node in holders.take(DOWN_NODES_MAX) {
            let node = NodeRef::from(&**node);
            remedies.push(Remedy::RemoveNode { node });
        }
        Ok(remedies)
    }

    /// Explains why a task has no node. If the placement filters are run, their results are stored
    /// in `results`. `old` is the serving task that `task` is to replace.
    fn for_scheduler(
        &self,
        service: &Service,
        task: &Task,
        old: Option<&Task>,
        results: &mut Option<Arc<Survey>>,
    ) -> Result<Found, StoreError> {
        let decision = self.decide(task)?;
        if let Some(found) = self.for_data(service, task, &decision) {
            return Ok(found);
        }

        // The scheduler's error says it all if a constraint names the node with another database's files.
        if let Decision::Pinned { node_id, leaves } = &decision
            && let volumes = self.volumes.borrow()
            && let Some((_, taken)) = volumes.homes().taken_nodes(&task.id)
            && taken.contains(node_id)
            && let Some(home) = leaves.first()
        {
            let homes = volumes.homes();
            let is_barred = !diagnosis::unmet_constraints(homes, service, home).is_empty();
            let remedy = is_barred.then(|| diagnosis::remove_constraints(homes, service, home));
            let holders = Vec::new();
            return Ok((Cause::Node { holders }, Vec::from_iter(remedy)));
        }

        // A start-first replacement may be waiting for another service's update to free capacity.
        if old.is_some()
            && let Some(holder_id) = TaskFacts::room_holder_id(task)
            && let Some(holder) = self.view.get::<Service>(&holder_id)?
        {
            let service = holder.spec().annotations().name.clone();
            let explain = Remedy::Explain {
                service: service.clone(),
            };
            return Ok((Cause::Room { service }, vec![explain]));
        }

        // Examine the nodes, unless earlier tasks have used up the limit on that work.
        let mut holders = Vec::new();
        let mut remedies = Vec::new();
        if self.examined_nodes.get() < EXAMINED_NODES_MAX {
            let nodes = self.view.count::<Node>(By::All)?;
            self.examined_nodes.set(self.examined_nodes.get() + nodes);
            if let Some(found) = cluster_volumes::of_pending(self.view, task, &decision)? {
                return Ok(found);
            }

            // Run the filters as the scheduler does: a replacement may use the old task's
            // resources.
            let mut needs = Requirements::of(task);
            if let Decision::Require(home) = &decision {
                needs.volume = Some((home.volumes.join(" "), Some(home.node_id.clone())));
            }
            let vacated = old.filter(|_| needs.depends_on_usage() && is_refused(task));
            let taken = match decision {
                Decision::Anywhere { .. } | Decision::Prefer(_) if task.node_id.is_empty() => {
                    self.volumes.borrow().homes().taken_nodes(&task.id)
                }
                _ => None,
            };
            let taken = taken.map(|(_, node_ids)| node_ids).unwrap_or_default();
            *results = self.survey(task, &needs, vacated, &taken)?;

            if let Some(survey) = results.as_ref().filter(|survey| survey.suitable == 0) {
                // If the task is bound to one node, name the tasks that are in its way there.
                let find = |nodes: &mut EmptyNodes| placement::only_node(&nodes.0, task, &needs);
                let only = EmptyNodes::read(self.view, find)?;
                let only = only.as_deref();
                if let Some(node) = only
                    && needs.depends_on_usage()
                {
                    Usage::examine(self.view, &needs, vacated, |usage| {
                        let all = usage.holders(self.view, task, &node.id)?;
                        let others = all
                            .iter()
                            .filter(|it| old.is_none_or(|old| old.id != it.id));
                        // One more than a text names shows that there are others.
                        holders.extend(others.clone().take(NAMED_TASKS_MAX + 1).cloned());
                        if self.is_thorough {
                            let others = Vec::from_iter(others);
                            remedies.extend(placement::make_room(
                                usage.nodes(),
                                task,
                                node,
                                &others,
                            ));
                        }
                        Ok(())
                    })?;
                }
                remedies.extend(placement::remedies(survey, task.spec(), only));
                if !taken.is_empty() {
                    let service = service.spec().annotations().name.clone();
                    remedies.push(Remedy::SeparateSlots { service });
                }
            }

            // If every node is taken, only the scheduler's own error gives the cause.
            results.take_if(|it| !taken.is_empty() && it.suitable == 0 && it.rejections.is_empty());
        }

        let may_fit = results.as_ref().is_none_or(|survey| survey.suitable > 0);
        if may_fit && !is_refused(task) {
            return Ok((Cause::Scheduler, remedies));
        }
        let cause = match decision {
            Decision::Require(home) => Cause::Home(home, HomeFault::Unfit { holders }),
            _ => Cause::Node { holders },
        };
        Ok((cause, remedies))
    }

    /// Runs the placement filters. `vacated`, if given, is the predecessor whose resources the task
    /// may use. The nodes that another database has `taken` are left out. The store is not read for a task
    /// that the scheduler has yet to try.
    fn survey(
        &self,
        task: &Task,
        needs: &Requirements,
        vacated: Option<&Task>,
        taken: &BTreeSet<String>,
    ) -> Result<Option<Arc<Survey>>, StoreError> {
        if vacated.is_none() && (taken.is_empty() || !is_refused(task)) {
            let from_scheduler = self.scheduler.and_then(|survey| survey(task));
            if from_scheduler.is_some() || !is_refused(task) {
                return Ok(from_scheduler.map(Arc::new));
            }
        }

        let is_general = vacated.is_none() && taken.is_empty() && task.node_id.is_empty();
        let mut surveys = self.surveys.borrow_mut();
        if let Some((known, found)) = surveys.get(&task.service_id)
            && is_general
            && known == needs
        {
            return Ok(Some(Arc::clone(found)));
        }

        let skip =
            |id: &str| taken.contains(id) || (!task.node_id.is_empty() && task.node_id != id);
        let run = |nodes: &Nodes| Arc::new(survey(nodes, &task.service_id, needs, skip));
        let found = if needs.depends_on_usage() {
            Usage::examine(self.view, needs, vacated, |usage| Ok(run(usage.nodes())))?
        } else {
            EmptyNodes::read(self.view, |nodes| run(&nodes.0))?
        };
        if is_general {
            surveys.insert(task.service_id.clone(), (needs.clone(), Arc::clone(&found)));
        }
        Ok(Some(found))
    }

    fn decide(&self, task: &Task) -> Result<Decision, StoreError> {
        let Some(replica) = Replica::of_task(task) else {
            return Ok(Decision::ANYWHERE);
        };
        let mut volumes = self.volumes.borrow_mut();
        volumes.load_for(&replica)?;
        Ok(volumes.homes().decide_for(&replica))
    }

    /// Explains why a task's local volumes rule out every node, whatever its capacity, if they do.
    /// `decision` is a result of [`Waits::decide`], which has loaded the nodes that it names.
    fn for_data(&self, service: &Service, task: &Task, decision: &Decision) -> Option<Found> {
        let volumes = self.volumes.borrow();
        let remedies = match decision {
            Decision::Require(home) => {
                let homes = volumes.homes();
                let (remedies, fault) = match Outage::of(homes, home) {
                    Some(outage) => (outage.remedies.clone(), HomeFault::Outage(outage)),
                    None if diagnosis::unmet_constraints(homes, service, home).is_empty() => {
                        return None;
                    }
                    None => (
                        vec![diagnosis::remove_constraints(homes, service, home)],
                        HomeFault::Constraints,
                    ),
                };
                return Some((Cause::Home(home.clone(), fault), remedies));
            }
            Decision::Conflict(homes) => {
                diagnosis::resolve_conflict(volumes.homes(), service, homes)
            }
            Decision::Outdated { home, input } => {
                diagnosis::resolve_outdated(volumes.homes(), service, task, home, input)
            }
            Decision::AwaitHome { service, .. } => vec![Remedy::Explain {
                service: service.clone(),
            }],
            Decision::Anywhere { .. } | Decision::Prefer(_) | Decision::Pinned { .. } => {
                return None;
            }
        };
        Some((Cause::NoHome(decision.clone()), remedies))
    }

    fn on_lost_node(
        &self,
        service: &Service,
        task: &Task,
        node: Arc<Node>,
    ) -> Result<Found, StoreError> {
        if lifecycle::stays_on_down_node(task, &node) {
            let cause = if pair::is_locked_out(&node) {
                Cause::LockedHost(node)
            } else {
                Cause::DownNode(node)
            };
            let remedies = remedies(&cause, service, task);
            return Ok((cause, remedies));
        }

        if task::is_down(&node)
            && let Some(found) = self.for_data(service, task, &self.decide(task)?)
        {
            return Ok(found);
        }

        if task::is_down(&node) && claims::is_kept_on_down_node(self.view, task)? {
            let cause = Cause::DownNode(node);
            let remedies = remedies(&cause, service, task);
            return Ok((cause, remedies));
        }

        let lost = NodeRef::from(&*node);
        let start = Remedy::StartNode { node: lost.clone() };
        let remedies = vec![start, Remedy::RemoveNode { node: lost }];
        Ok((Cause::LostNode(Some(node)), remedies))
    }

    /// Explains why a task on a ready node is not running yet.
    fn on_node(
        &self,
        task: &Task,
        node: Arc<Node>,
        slot_wait: Option<Found>,
    ) -> Result<Found, StoreError> {
        let state = task::observed_state(task);
        if state == ASSIGNED
            && let Some(found) = cluster_volumes::of_assigned(self.view, task)?
        {
            return Ok(found);
        }
        if let Some(found) = slot_wait {
            return Ok(found);
        }

        if state == ASSIGNED {
            let id = node.id.clone();
            return Ok((Cause::Acceptance(node), vec![Remedy::RestartEngine { id }]));
        }
        if state >= task.desired_state {
            return Ok((Cause::Start, Vec::new()));
        }

        let service = name_to_restart(task);
        let read_log = Remedy::ReadEngineLog {
            node: NodeRef::from(&*node),
        };
        Ok((
            Cause::Agent(node),
            vec![read_log, Remedy::Restart { service }],
        ))
    }
}

/// Returns the time at which a task began to wait for `cause`.
fn waiting_since(task: &Task, cause: &Cause) -> Option<Timestamp> {
    let since = match cause {
        Cause::Predecessor { task, .. } => task.meta().updated_at,
        Cause::LostNode(Some(node)) | Cause::DownNode(node) | Cause::LockedHost(node) => {
            node.meta().updated_at
        }
        // A task may have been ready long before it was told to start.
        Cause::Agent(_) if task::observed_state(task) == READY => task.meta().updated_at,
        Cause::Acceptance(_) | Cause::Agent(_) => task::status_time(task),
        _ => None,
    };
    since.or(task.meta().created_at)
}

/// Returns the remedies for a wait that the orchestrator imposes, such as for a dependency.
fn remedies(cause: &Cause, service: &Service, task: &Task) -> Vec<Remedy> {
    match cause {
        Cause::Predecessor { node, .. }
            if task::is_down(node) && node.id != task.node_id && task::is_placed(task) =>
        {
            let node = NodeRef::from(&**node);
            let start = Remedy::StartNode { node: node.clone() };
            vec![start, Remedy::GiveUpTasks { node }]
        }
        Cause::Predecessor { node, .. } => {
            let node = NodeRef::from(&**node);
            let read_log = Remedy::ReadEngineLog { node: node.clone() };
            vec![read_log, Remedy::RemoveNode { node }]
        }
        Cause::RestartDelay {
            follows_failure: true,
            ..
        } => vec![Remedy::Investigate {
            service: name_to_restart(task),
            with: Report::Ps,
            then: Retry::Restart,
        }],
        Cause::Move(stored) => Remedy::end_move(stored),
        Cause::Rival(rival) => vec![Remedy::separate(task, rival)],
        Cause::SilentHome(node) => {
            let node = NodeRef::from(&**node);
            let start = Remedy::StartNode { node: node.clone() };
            vec![start, Remedy::RemoveNode { node }]
        }
        Cause::DownNode(node) => {
            let node = NodeRef::from(&**node);
            let start = Remedy::StartNode { node: node.clone() };
            vec![start, Remedy::GiveUpTasks { node }]
        }
        Cause::LockedHost(node) => {
            let node = NodeRef::from(&**node);
            let unlock = Remedy::UnlockHost { node: node.clone() };
            vec![unlock, Remedy::GiveUpTasks { node }]
        }
        Cause::AwaitedVolume(volume) => {
            Vec::from(TaskRemedy::for_awaited_volume(volume).map(Remedy::Task))
        }
        Cause::Dependency(awaited) => {
            let dependency = awaited.name.clone();
            vec![match awaited.state {
                State::Missing => Remedy::Task(TaskRemedy::DeployDependency { dependency }),
                State::ScaledToZero => Remedy::Task(TaskRemedy::ScaleDependency { dependency }),
                State::Stopped => Remedy::Task(TaskRemedy::StartStack {
                    stack: Quoted(stack::name(service.spec()).unwrap_or_default().to_owned()),
                }),
                State::NotReady => Remedy::Explain {
                    service: dependency,
                },
            }]
        }
        _ => Vec::new(),
    }
}

/// Returns the name of the service whose forced update replaces the task.
fn name_to_restart(task: &Task) -> String {
    let name = &task.service_annotations().name;
    owner_name(name).unwrap_or(name).to_owned()
}
