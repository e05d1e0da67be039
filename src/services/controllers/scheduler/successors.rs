//! The placement of successors: tasks that [replace](crate::services::model::slot) a running task,
//! their predecessor.
//!
//! A successor is placed like a new task, with its predecessor not counted. Operators rely on that:
//! after adding a node, they spread their services with `docker service update --force`. The old
//! node wins only a complete tie, since it probably has most of the image.
//!
//! A stop-first successor never runs beside its predecessor, so it can be placed *in place*: on the
//! same node, with the ports, resources and cluster volumes that the predecessor still holds.
//!
//! # Breaking deadlocks
//!
//! An old task normally runs until its successor is ready, which can deadlock. For example, two
//! services with the same host port may swap their nodes. So at the end of a pass, the predecessors
//! of unschedulable successors are stopped early if that makes one of those successors schedulable.
//! A task is not stopped for this if its own successor could never be scheduled, as with a mistyped
//! constraint, because that replica would stay down.
//!
//! # Taking turns
//!
//! Suppose that a stack has three start-first services, and its node has room for a fourth task. A
//! deploy creates three successors, and only the first gets a node. The other two could stop their
//! predecessors, but need not: once the first has taken over, its predecessor frees the room again.
//! So a start-first successor waits if the replacements that are already scheduled will free enough
//! resources for it.
//!
//! Two updates never wait for each other in this way. The successor that has a node needs no more
//! room. It may depend on the waiting service, but any running task satisfies a dependency, and a
//! successor waits only while its own predecessor runs.

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use tokio::time::Instant;

use super::commit::{DecisionKind, Placement};
use super::load::Load;
use super::pass::{PassState, try_node};
use super::placement::SortKeyInputs;
use super::queue::{ArrivalNumber, Group};
use super::state::State;
use super::volumes::{Target, is_reconnecting, target};
use crate::api::task;
use crate::api::types::node_status;
use crate::services::model::facts::{Order, Succession, Trigger};
use crate::services::model::filters::Requirements;
use crate::services::model::filters::nodes::{NodeIndex, NodeInfo};

/// An unscheduled replacement whose old task has not been told to stop.
struct Waiting {
    id: Arc<str>,
    service: Arc<str>,
    requirements: Arc<Requirements>,
    succession: Succession<'static>,
    /// The node of the task that is being replaced.
    from: NodeIndex,
    scope: Scope,
}

impl Waiting {
    /// Returns a key that is equal for tasks which fit on the same nodes, so that they can share
    /// the result of one search. The tasks of a queue group point to the same requirements.
    fn search_key(&self) -> (*const Requirements, Scope) {
        (Arc::as_ptr(&self.requirements), self.scope.clone())
    }
}

/// The nodes that a task may use. A local volume or a global service restricts it to one node.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Scope {
    /// The task may use any node. The listed nodes have one of its volumes, and win a tie.
    Any(Vec<NodeIndex>),
    /// The task may use any node but these, on which another database has its files.
    Except(Vec<NodeIndex>),
    /// The task may use only this node or, with `None`, no node at all.
    Only(Option<NodeIndex>),
}

impl Scope {
    fn allows(&self, index: NodeIndex) -> bool {
        match self {
            Scope::Any(_) => true,
            Scope::Except(taken) => !taken.contains(&index),
            Scope::Only(only) => *only == Some(index),
        }
    }
}

/// The cached results of ranking the nodes, shared by a group of interchangeable tasks.
struct Ranking {
    /// The nodes that the filters have rejected.
    unfit: HashSet<NodeIndex>,
    /// The service's task counts, in which a moving replica counts only on its new node.
    load: Load,
    /// A lower bound on the number of the service's tasks on any node that no filter has rejected.
    fewest_tasks: i64,
}

/// A node's sort key for one replacement. Lower is better, and earlier fields take precedence.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    /// The node has rejected an earlier replacement, or a rebalance is moving the task off this
    /// node.
    is_avoided: bool,
    /// An earlier replacement was rejected, and this is not the node where the old task still
    /// works.
    is_untested_node: bool,
    failures: Option<usize>,
    /// The task has preferred nodes, and this is not one of them.
    is_second_choice: bool,
    /// The service's task count in each of the node's topology domains, and on the node itself.
    spread: (Vec<i64>, i64),
    lacks_volume: bool,
    load: u32,
}

/// The unscheduled replacements whose old tasks may be stopped early, by the old task's node.
type Holders<'a> = BTreeMap<NodeIndex, Vec<&'a Waiting>>;

impl State {
    /// Places the replacement tasks in a group. Removes and returns those that must wait for their
    /// old task's node. Any that remain in the group are then scheduled like ordinary tasks.
    pub(super) fn place_successors(
        &mut self,
        group: &mut Group,
        pass: &mut PassState,
    ) -> BTreeMap<ArrivalNumber, Arc<str>> {
        let mut held = BTreeMap::new();
        if self.successors().next().is_none() {
            return held;
        }

        let inputs = self.sort_key_inputs(&group.key.0, group.key.1.unwrap_or(0), pass.now);
        let requirements = &group.requirements;
        let mut ranking = None;
        group.tasks.retain(|arrival, id| {
            if pass.is_exhausted() {
                return true;
            }
            let Some(task) = self.queued_successor(id, requirements, &inputs) else {
                return true;
            };

            // A task with a single-host volume waits briefly for its old node, rather than move.
            if task.succession.order == Order::Exclusive && self.has_place_soon(&task) {
                held.insert(*arrival, task.id);
                return false;
            }

            let chosen = self.choose(&task, requirements, &inputs, &mut ranking);
            let Some((index, placement)) = chosen else {
                return true;
            };
            self.assign(task.id, &task.service, index, placement, pass);
            false
        });
        held
    }

    fn queued_successor(
        &self,
        id: &Arc<str>,
        requirements: &Arc<Requirements>,
        inputs: &SortKeyInputs,
    ) -> Option<Waiting> {
        let (succession, from) = self.partner_of(id)?;
        let decision = self.volumes.decide_tracked(id)?;
        let scope = match target(self, id, &decision, requirements, inputs) {
            Target::Any(ties) => {
                Scope::Any(ties.iter().filter_map(|id| self.nodes.find(id)).collect())
            }
            Target::Home(home) => Scope::Only(self.nodes.find(&home.node_id)),
            Target::Pin(node_id) => Scope::Only(self.nodes.find(node_id)),
            Target::Without { node_ids, .. } => Scope::Except(
                node_ids
                    .iter()
                    .filter_map(|id| self.nodes.find(id))
                    .collect(),
            ),
            Target::None { .. } => Scope::Only(None),
        };

        Some(Waiting {
            id: Arc::clone(id),
            service: Arc::clone(&inputs.service),
            requirements: Arc::clone(requirements),
            succession,
            from,
            scope,
        })
    }

    /// Chooses a replacement's node. The group's `ranking` is built only if a task needs it.
    fn choose(
        &self,
        task: &Waiting,
        requirements: &Arc<Requirements>,
        inputs: &SortKeyInputs,
        ranking: &mut Option<Ranking>,
    ) -> Option<(NodeIndex, Placement)> {
        let may_stay = task.succession.order != Order::StartFirst && task.scope.allows(task.from);
        let in_place = if may_stay {
            self.try_in_place(&task.id, &task.service, requirements)
        } else {
            None
        };

        // A task with an exclusive volume stays on its node if it can. To move, the old task would
        // have to stop and release the volume before the new node could even pull the image.
        let Succession { trigger, order, .. } = task.succession;
        let has_own_volume = order == Order::Exclusive && trigger != Trigger::Rebalance;
        if matches!(task.scope, Scope::Only(_)) || (has_own_volume && in_place.is_some()) {
            return Some((task.from, in_place?));
        }

        // Rank the nodes as if the old task were gone, then count the replica on the chosen node.
        let ranking = ranking.get_or_insert_with(|| self.rank(&task.service, requirements));
        ranking.load.add(task.from, -1);
        let chosen = self.best_ranked(task, in_place, inputs, ranking);
        let to = chosen.as_ref().map_or(task.from, |(index, _)| *index);
        ranking.load.add(to, 1);
        ranking.fewest_tasks = ranking.fewest_tasks.min(ranking.load.on_node(task.from));
        chosen
    }

    /// Returns the node with the lowest [`Cost`]. Starts with the old task's node, and tries the
    /// others in order of load until no remaining node can be better. In a balanced cluster, that
    /// ends the search at once.
    fn best_ranked(
        &self,
        task: &Waiting,
        in_place: Option<Placement>,
        inputs: &SortKeyInputs,
        ranking: &mut Ranking,
    ) -> Option<(NodeIndex, Placement)> {
        let fit = |index| try_node(&self.nodes, index, &task.service, &task.requirements).ok();
        let own_cost = self.cost(task, task.from, inputs, &ranking.load);
        let own_place = in_place
            .or_else(|| fit(task.from))
            .filter(|_| task.scope.allows(task.from));
        let mut best = own_cost.zip(own_place.map(|placement| (task.from, placement)));

        let mut fewest_tasks = i64::MAX;
        for rank in self.nodes.ranked_after(None) {
            // Stop once no remaining node can beat the best so far. Nodes come in order of load, so
            // this is a lower bound on the cost of all that remain.
            let cost_lower_bound = Cost {
                is_untested_node: task.succession.is_retry(),
                spread: (Vec::new(), ranking.fewest_tasks),
                load: rank.load,
                ..Cost::default()
            };
            if best
                .as_ref()
                .is_some_and(|(best, _)| *best <= cost_lower_bound)
            {
                return best.map(|(_, place)| place);
            }

            let index = rank.index;
            if index == task.from || ranking.unfit.contains(&index) || !task.scope.allows(index) {
                continue;
            }
            let cost = self.cost(task, index, inputs, &ranking.load)?;
            if best.as_ref().is_none_or(|(best, _)| cost < *best) {
                let Some(placement) = fit(index) else {
                    ranking.unfit.insert(index);
                    continue;
                };
                best = Some((cost, (index, placement)));
            }
            fewest_tasks = fewest_tasks.min(ranking.load.on_node(index));
        }

        ranking.fewest_tasks = fewest_tasks;
        best.map(|(_, place)| place)
    }

    /// Returns a node's sort key for a replacement, or `None` if the node was removed.
    fn cost(
        &self,
        task: &Waiting,
        index: NodeIndex,
        inputs: &SortKeyInputs,
        load: &Load,
    ) -> Option<Cost> {
        let id = &*self.nodes.info(index)?.id;
        let rank = self.nodes.rank_of(index)?;
        let link = &task.succession;
        let is_own = index == task.from;
        let preferred = &task.requirements.preferred_nodes;

        Some(Cost {
            is_avoided: link
                .rejected_on
                .iter()
                .any(|node_id| node_id.as_deref() == Some(id))
                || (is_own && link.trigger == Trigger::Rebalance),
            is_untested_node: link.is_retry() && !is_own,
            failures: inputs.faulty.get(&index).copied(),
            is_second_choice: !preferred.is_empty()
                && preferred.iter().all(|node_id| node_id != id),
            spread: load.score(index),
            lacks_volume: match &task.scope {
                Scope::Any(ties) => !ties.is_empty() && !ties.contains(&index),
                Scope::Except(_) | Scope::Only(_) => false,
            },
            load: rank.load.saturating_sub(u32::from(is_own)),
        })
    }

    fn rank(&self, service: &Arc<str>, requirements: &Requirements) -> Ranking {
        let mut load = Load::of(&self.nodes, service, &requirements.spread);
        for from in self.vacated_by(service) {
            load.add(from, -1);
        }
        Ranking {
            unfit: HashSet::new(),
            load,
            fewest_tasks: 0,
        }
    }

    /// Tries to place a replacement on its old task's node, reusing that task's ports and
    /// resources.
    pub(super) fn try_in_place(
        &self,
        id: &str,
        service: &str,
        requirements: &Arc<Requirements>,
    ) -> Option<Placement> {
        let (succession, index) = self.partner_of(id)?;
        let old_id = &*succession.predecessor_id;
        let info = self.room_without(index, service, requirements, [old_id])?;
        let (node, _) = self.nodes.node_and_info(index)?;

        let reservations = &self.nodes.reservations;
        Some(Placement {
            node_id: Arc::clone(&info.id),
            requirements: Arc::clone(requirements),
            generic: info.select_generic(&requirements.generic)?,
            volumes: reservations
                .choose_in_place_of(Some(old_id), &requirements.claims, node)
                .ok()?,
            volume_note: None,
            in_place_of: Some(old_id.to_owned()),
        })
    }

    /// Returns a node's usage as if the tasks in `task_ids` had ended, or `None` if a task with
    /// these requirements would still not fit. Cluster volumes are not checked.
    pub(super) fn room_without<'a>(
        &self,
        index: NodeIndex,
        service: &str,
        requirements: &Requirements,
        task_ids: impl IntoIterator<Item = &'a str>,
    ) -> Option<NodeInfo> {
        let (node, info) = self.nodes.node_and_info(index)?;
        if requirements.static_rejection(node).is_some() {
            return None;
        }

        let mut info = info.clone();
        let mut replicas = self.nodes.service_tasks(service, index);
        for id in task_ids {
            let (_, usage) = self.placed(id).filter(|(at, _)| *at == index)?;
            info.release(id, usage);
            replicas = replicas.saturating_sub((usage.active && *usage.service == *service).into());
        }

        let fits = requirements.rejected_by(node, &info, replicas).is_none();
        fits.then_some(info)
    }

    /// Returns true if `task` fits on a node once the tasks that are stopping there have ended, and
    /// so have the old tasks that `others` replace.
    fn fits_after(&self, task: &Waiting, index: NodeIndex, others: &[&Waiting]) -> bool {
        let holders = others.iter().map(|other| &*other.succession.predecessor_id);
        let gone = holders.chain(self.stopping_on(index));
        task.scope.allows(index)
            && self
                .room_without(index, &task.service, &task.requirements, gone)
                .is_some()
    }

    /// Returns true if a replacement is kept from its old task's node only temporarily: the node is
    /// reconnecting, or the missing resources are held by tasks that are already stopping.
    fn has_place_soon(&self, task: &Waiting) -> bool {
        let node = self.nodes.node_and_info(task.from);
        if node.is_some_and(|(node, _)| is_reconnecting(node)) {
            return task.scope.allows(task.from);
        }

        self.stopping_on(task.from).next().is_some()
            && self
                .try_in_place(&task.id, &task.service, &task.requirements)
                .is_none()
            && self.fits_after(task, task.from, &[task])
    }

    /// Returns true if the task may soon be schedulable without stopping anything else: some node
    /// has yet to register with a new leader, or will have room once its stopping tasks have ended.
    fn has_room_soon(&self, task: &Waiting) -> bool {
        self.nodes_in(&task.scope).into_iter().any(|index| {
            let Some((node, _)) = self.nodes.node_and_info(index) else {
                return false;
            };
            if node.status().state() == node_status::State::Unknown {
                return is_reconnecting(node) && node.description.is_some();
            }

            self.stopping_on(index).next().is_some()
                && self.fits_after(task, index, &[])
                && self
                    .nodes
                    .reservations
                    .choose(&task.requirements.claims, node)
                    .is_ok()
        })
    }

    /// Returns false if the task would be unschedulable even if all other tasks stopped.
    fn may_fit(&self, task: &Waiting) -> bool {
        self.nodes_in(&task.scope)
            .into_iter()
            .filter_map(|index| self.nodes.node_and_info(index))
            .any(|(node, _)| task.requirements.may_fit_on(node))
    }

    fn nodes_in(&self, scope: &Scope) -> Vec<NodeIndex> {
        match scope {
            Scope::Any(_) => self.nodes.ranking().collect(),
            Scope::Except(_) => self
                .nodes
                .ranking()
                .filter(|it| scope.allows(*it))
                .collect(),
            Scope::Only(index) => index.iter().copied().collect(),
        }
    }

    /// Unblocks the replacements that are unschedulable only because old tasks are still running.
    /// Runs at the end of a pass, and tries the least disruptive remedy first.
    pub(super) fn unblock_successors(&mut self, pass: &mut PassState) {
        if self.successors().next().is_none() {
            return;
        }
        if pass.is_exhausted() {
            return pass.request_pass_at(pass.now);
        }

        let mut waiting: Vec<Waiting> = self
            .successors()
            .filter_map(|id| self.waiting(id, pass.now))
            .collect();

        // Stop nothing for a rebalance, which is optional, or for a wait that will end by itself.
        let mut has_room_soon = HashMap::new();
        waiting.retain(|task| {
            task.succession.trigger != Trigger::Rebalance
                && !self.has_place_soon(task)
                && !*has_room_soon
                    .entry(task.search_key())
                    .or_insert_with(|| self.has_room_soon(task))
        });
        self.await_turns(&mut waiting, pass);

        // Fall back from start-first to stop-first where that is enough.
        waiting.retain(|task| !self.give_up_start_first(task, pass));

        self.stop_blocking_tasks(&waiting, pass);
    }

    /// Stops old tasks early, so that the unschedulable replacements in `waiting` can get a node.
    fn stop_blocking_tasks(&self, waiting: &[Waiting], pass: &mut PassState) {
        // An old task may make way only if its own replacement can be scheduled eventually.
        let mut holders = Holders::new();
        let mut may_fit = HashMap::new();
        for task in waiting {
            let entry = may_fit.entry(task.search_key());
            if *entry.or_insert_with(|| self.may_fit(task)) {
                holders.entry(task.from).or_default().push(task);
            }
        }

        // A task on a drained node must stop in any case. For the others, choose the node on which
        // the fewest old tasks have to stop.
        let mut searched = HashSet::new();
        let mut yielding = BTreeMap::new();
        for task in waiting {
            let node = self.nodes.node_and_info(task.from);
            if let Some((node, _)) = node.filter(|(node, _)| task::is_drained(node)) {
                yielding.insert(Arc::clone(&task.id), Some(node.id.clone()));
            } else if searched.insert(task.search_key()) {
                let nodes = self.nodes_in(&task.scope).into_iter();
                let options = nodes.filter_map(|index| self.obstacles_on(index, task, &holders));
                let fewest = options.min_by_key(Vec::len).unwrap_or_default();
                yielding.extend(fewest.iter().map(|holder| (Arc::clone(&holder.id), None)));
            }
        }

        for (id, drained_id) in yielding {
            pass.decide(id, DecisionKind::StopPredecessor { drained_id });
        }
    }

    fn waiting(&self, id: &Arc<str>, now: Instant) -> Option<Waiting> {
        if let Some(group) = self.group_of(id) {
            let inputs = self.sort_key_inputs(&group.key.0, group.key.1.unwrap_or(0), now);
            return self.queued_successor(id, &group.requirements, &inputs);
        }

        let preassigned = self.unconfirmed.get(id)?;
        let (succession, from) = self.predecessor_of(id)?;
        Some(Waiting {
            id: Arc::clone(id),
            service: Arc::clone(&preassigned.service),
            requirements: Arc::clone(&preassigned.requirements),
            succession: succession.clone(),
            from,
            scope: Scope::Only(Some(from)),
        })
    }

    /// Removes from `waiting` the start-first replacements for which another update will free
    /// resources. Records on each task which service it waits for, or that it no longer waits.
    fn await_turns(&self, waiting: &mut Vec<Waiting>, pass: &mut PassState) {
        let leaving = LazyCell::new(|| self.leaving_by_node());
        let mut by_kind = HashMap::new();
        waiting.retain(|task| {
            let mut service_id = None;
            if self.may_await_turn(task) {
                let entry = by_kind.entry(task.search_key());
                service_id = *entry.or_insert_with(|| self.service_freeing_room(task, &leaving));
            }

            if service_id != self.awaited_service(&task.id) {
                let service_id = service_id.map(str::to_owned);
                pass.decide(Arc::clone(&task.id), DecisionKind::AwaitRoom { service_id });
            }
            service_id.is_none()
        });
    }

    /// Returns true if a replacement can wait without downtime: it belongs to a start-first update,
    /// and its old task is running on a node that is not drained.
    fn may_await_turn(&self, task: &Waiting) -> bool {
        let node = self.nodes.node_and_info(task.from);
        task.succession.order == Order::StartFirst
            && task.succession.trigger == Trigger::Update
            && self.is_running(&task.succession.predecessor_id)
            && node.is_some_and(|(node, _)| !task::is_drained(node))
    }

    /// Returns the ID of a service whose update will free the resources that `task` needs.
    /// `leaving` lists, by node, the old tasks whose replacements are already scheduled.
    fn service_freeing_room(
        &self,
        task: &Waiting,
        leaving: &BTreeMap<NodeIndex, Vec<&str>>,
    ) -> Option<&str> {
        self.nodes_in(&task.scope).into_iter().find_map(|index| {
            let ids = leaving.get(&index)?;
            let (node, _) = self.nodes.node_and_info(index)?;
            self.nodes
                .reservations
                .choose(&task.requirements.claims, node)
                .ok()?;

            let fits_without = |ids: &[&str]| {
                let gone = ids.iter().copied().chain(self.stopping_on(index));
                self.room_without(index, &task.service, &task.requirements, gone)
                    .is_some()
            };
            if !fits_without(ids) {
                return None;
            }

            let last_needed = (0..ids.len()).find(|last| fits_without(&ids[..=*last]))?;
            self.placed(ids[last_needed])
                .map(|(_, usage)| &*usage.service)
        })
    }

    /// Switches an unschedulable start-first replacement to stop-first, and places it on its old
    /// task's node. Returns false if it does not fit there even with that task's resources.
    fn give_up_start_first(&mut self, task: &Waiting, pass: &mut PassState) -> bool {
        if !task.scope.allows(task.from) {
            return false;
        }
        let Some(placement) = self.try_in_place(&task.id, &task.service, &task.requirements) else {
            return false;
        };

        if pass.is_exhausted() {
            pass.request_pass_at(pass.now);
        } else if self.unconfirmed.get(&task.id).is_some() {
            let usage = task.requirements.usage(&task.service);
            self.place_tentatively(&task.id, task.from, usage, &placement);
            pass.decide(Arc::clone(&task.id), DecisionKind::Confirm(placement));
        } else {
            self.dequeue(&task.id);
            self.assign(
                Arc::clone(&task.id),
                &task.service,
                task.from,
                placement,
                pass,
            );
        }
        true
    }

    /// Returns the replacements whose old tasks must stop so that `task` fits on a node, or `None`
    /// if stopping them would not be enough. An old task of a start-first update is never stopped
    /// for the sake of another replica.
    fn obstacles_on<'a>(
        &self,
        index: NodeIndex,
        task: &Waiting,
        holders: &Holders<'a>,
    ) -> Option<Vec<&'a Waiting>> {
        let may_yield =
            |other: &&Waiting| other.id == task.id || other.succession.order != Order::StartFirst;
        let mut needed = holders.get(&index).cloned().unwrap_or_default();
        needed.retain(may_yield);
        if !self.fits_after(task, index, &needed) {
            return None;
        }

        // Minimize the set: spare each old task without whose resources `task` still fits.
        for position in (0..needed.len()).rev() {
            let holder = needed.remove(position);
            if holder.id == task.id || !self.fits_after(task, index, &needed) {
                needed.push(holder);
            }
        }

        // Tasks that hold a cluster volume which `task` needs must stop too, on whichever node.
        let (node, _) = self.nodes.node_and_info(index)?;
        for claim in &task.requirements.claims {
            for user_id in self.nodes.reservations.rivals(claim, node)? {
                let (at, _) = self.placed(user_id)?;
                let mut on_node = holders.get(&at)?.iter().copied().filter(may_yield);
                needed.push(on_node.find(|holder| holder.succession.predecessor_id == user_id)?);
            }
        }

        // On its own node, `task` can share its old task's resources, so that task need not stop
        // yet.
        needed.retain(|holder| holder.id != task.id || index != task.from);
        Some(needed)
    }
}
