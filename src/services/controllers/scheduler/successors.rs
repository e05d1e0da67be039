//! The placement of tasks that [replace](crate::services::model::slot) a running one.
//!
//! A successor is placed like a new task, with its predecessor not counted. Operators rely on that:
//! after adding a node, they spread their services with `docker service update --force`. The old
//! node wins only a complete tie, since it probably has most of the image.
//!
//! A stop-first successor never runs beside its predecessor, so it can be placed *in place*: on the
//! same node, with the ports, resources and cluster volumes that the predecessor still holds.
//!
//! Keeping old tasks running must not block an update that stopping them would let through. For
//! example, two services with the same host port may swap their nodes. So at the end of a pass, the
//! old tasks of waiting successors, called *holders*, are stopped if that makes room for one of
//! them. A task whose successor suits no node, as with a mistyped constraint, is no holder: it would
//! stay down.
//!
//! # Taking turns
//!
//! Suppose that a stack has three start-first services, and its node has room for a fourth task. A
//! deploy creates three successors, and only the first gets a node. The other two could stop their
//! predecessors, but need not: once the first has taken over, its predecessor frees the room again.
//! So a start-first successor waits as long as some *leaving* tasks will free enough room. A task is
//! leaving if its successor has a node.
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

/// A successor without a node, whose predecessor has not been told to stop.
struct Waiting {
    id: Arc<str>,
    service: Arc<str>,
    requirements: Arc<Requirements>,
    succession: Succession<'static>,
    /// The predecessor's node.
    from: NodeIndex,
    scope: Scope,
}

/// The nodes that a task's local volumes, or its global service, leave it.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Scope {
    /// All nodes. These have a volume of the task, and win a tie.
    Any(Vec<NodeIndex>),
    Only(Option<NodeIndex>),
}

impl Scope {
    fn allows(&self, index: NodeIndex) -> bool {
        matches!(self, Scope::Any(_)) || *self == Scope::Only(Some(index))
    }
}

/// The results of comparing nodes that the tasks of one group share.
struct Ranking {
    /// The nodes that the filters have rejected.
    unfit: HashSet<NodeIndex>,
    /// Counts a replica that is moving only on its new node.
    load: Load,
    /// A lower bound on the service's tasks on any node that is not `unfit`.
    fewest_tasks: i64,
}

/// A node's sort key for one successor. Lower is better, and earlier fields weigh more.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Cost {
    /// The node has rejected an earlier successor, or a rebalance is to relieve it.
    is_avoided: bool,
    /// After a rejection, the node on which the service is known to work comes first.
    is_unproven: bool,
    failures: Option<usize>,
    is_second_choice: bool,
    /// See [`Load::score`].
    spread: (Vec<i64>, i64),
    lacks_volume: bool,
    load: u32,
}

/// The waiting successors, by the node of their predecessor.
type Holders<'a> = BTreeMap<NodeIndex, Vec<&'a Waiting>>;

impl State {
    /// Places the successors in a group. Takes out and returns those that must wait for the node of
    /// their predecessor; any others that remain are scheduled like ordinary tasks.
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

    /// Chooses a successor's node. The group's `ranking` is built only if a task needs it.
    fn choose(
        &self,
        task: &Waiting,
        requirements: &Arc<Requirements>,
        inputs: &SortKeyInputs,
        ranking: &mut Option<Ranking>,
    ) -> Option<(NodeIndex, Placement)> {
        let may_stay = task.succession.order != Order::StartFirst && task.scope.allows(task.from);
        let in_place = self.try_in_place(&task.id, &task.service, requirements);
        let in_place = in_place.filter(|_| may_stay);
        // For any other node, a task with a volume of its own would have to stop before the pull.
        let Succession { trigger, order, .. } = task.succession;
        let has_own_volume = order == Order::Exclusive && trigger != Trigger::Rebalance;
        if matches!(task.scope, Scope::Only(_)) || (has_own_volume && in_place.is_some()) {
            return Some((task.from, in_place?));
        }

        let ranking = ranking.get_or_insert_with(|| self.rank(&task.service, requirements));
        ranking.load.add(task.from, -1);
        let chosen = self.best_ranked(task, in_place, inputs, ranking);
        let to = chosen.as_ref().map_or(task.from, |(index, _)| *index);
        ranking.load.add(to, 1);
        ranking.fewest_tasks = ranking.fewest_tasks.min(ranking.load.on_node(task.from));
        chosen
    }

    /// Returns the node with the least [`Cost`]. It begins with the predecessor's, and tries the
    /// others in the order of their load until none of the rest can be better. In a balanced
    /// cluster, that ends the search at once.
    fn best_ranked(
        &self,
        task: &Waiting,
        in_place: Option<Placement>,
        inputs: &SortKeyInputs,
        ranking: &mut Ranking,
    ) -> Option<(NodeIndex, Placement)> {
        let fit = |index| try_node(&self.nodes, index, &task.service, &task.requirements).ok();
        let own_cost = self.cost(task, task.from, inputs, &ranking.load);
        let own_place = in_place.or_else(|| fit(task.from));
        let mut best = own_cost.zip(own_place.map(|placement| (task.from, placement)));
        let mut fewest_tasks = i64::MAX;
        for rank in self.nodes.ranked_after(None) {
            let least = Cost {
                is_unproven: task.succession.is_retry(),
                spread: (Vec::new(), ranking.fewest_tasks),
                load: rank.load,
                ..Cost::default()
            };
            if best.as_ref().is_some_and(|(best, _)| *best <= least) {
                return best.map(|(_, place)| place);
            }
            let index = rank.index;
            if index == task.from || ranking.unfit.contains(&index) {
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

    /// Returns `None` if the node was removed.
    fn cost(
        &self,
        task: &Waiting,
        index: NodeIndex,
        inputs: &SortKeyInputs,
        load: &Load,
    ) -> Option<Cost> {
        let (id, rank) = (&*self.nodes.info(index)?.id, self.nodes.rank_of(index)?);
        let (link, is_own) = (&task.succession, index == task.from);
        let preferred = &task.requirements.preferred_nodes;
        Some(Cost {
            is_avoided: link.rejected_on.iter().any(|it| it.as_deref() == Some(id))
                || (is_own && link.trigger == Trigger::Rebalance),
            is_unproven: link.is_retry() && !is_own,
            failures: inputs.faulty.get(&index).copied(),
            is_second_choice: !preferred.is_empty() && preferred.iter().all(|it| it != id),
            spread: load.score(index),
            lacks_volume: match &task.scope {
                Scope::Any(ties) => !ties.is_empty() && !ties.contains(&index),
                Scope::Only(_) => false,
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

    /// Returns the placement of a successor in its predecessor's place, if it fits there.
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

    /// Returns a node's usage without the tasks in `task_ids`, if the node then passes all filters
    /// but that for cluster volumes.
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

    /// Returns true if a node has room for `task` once the tasks that are stopping there have ended,
    /// and the predecessors of `others` too.
    fn fits_after(&self, task: &Waiting, index: NodeIndex, others: &[&Waiting]) -> bool {
        let holders = others.iter().map(|it| &*it.succession.predecessor_id);
        let gone = holders.chain(self.stopping_on(index));
        task.scope.allows(index)
            && self
                .room_without(index, &task.service, &task.requirements, gone)
                .is_some()
    }

    /// Returns true if only something that is about to end keeps a task from its predecessor's place.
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

    /// Returns true if a node may soon take the task although no further task is stopped: one has
    /// yet to register with a new leader, or has room once its stopping tasks have ended.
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

    /// Returns false if the task would get no node however many others stopped.
    fn may_fit(&self, task: &Waiting) -> bool {
        let indexes = self.nodes_in(&task.scope).into_iter();
        let mut nodes = indexes.filter_map(|index| self.nodes.node_and_info(index));
        nodes.any(|(node, _)| task.requirements.may_fit_on(node))
    }

    fn nodes_in(&self, scope: &Scope) -> Vec<NodeIndex> {
        match scope {
            Scope::Any(_) => self.nodes.ranking().collect(),
            Scope::Only(index) => Vec::from_iter(*index),
        }
    }

    /// Ends the waits that only old tasks cause, after a pass has tried to place every task.
    pub(super) fn unblock_successors(&mut self, pass: &mut PassState) {
        if self.successors().next().is_none() {
            return;
        }
        if pass.is_exhausted() {
            return pass.request_pass_at(pass.now);
        }
        let waiting = self
            .successors()
            .filter_map(|id| self.waiting(id, pass.now));
        let mut waiting = Vec::from_iter(waiting);
        // The tasks of a group share their requirements, so the nodes are searched once for all.
        let kind = |task: &Waiting| (Arc::as_ptr(&task.requirements), task.scope.clone());
        let mut has_room_soon = HashMap::new();
        waiting.retain(|task| {
            task.succession.trigger != Trigger::Rebalance
                && !self.has_place_soon(task)
                && !*has_room_soon
                    .entry(kind(task))
                    .or_insert_with(|| self.has_room_soon(task))
        });
        self.await_turns(&mut waiting, pass);
        waiting.retain(|task| !self.give_up_start_first(task, pass));

        let mut holders = Holders::new();
        let mut may_fit = HashMap::new();
        for task in &waiting {
            let entry = may_fit.entry(kind(task));
            if *entry.or_insert_with(|| self.may_fit(task)) {
                holders.entry(task.from).or_default().push(task);
            }
        }
        let mut searched = HashSet::new();
        let mut yielding = BTreeMap::new();
        for task in &waiting {
            let node = self.nodes.node_and_info(task.from);
            if let Some((node, _)) = node.filter(|(node, _)| task::is_drained(node)) {
                yielding.insert(Arc::clone(&task.id), Some(node.id.clone()));
            } else if searched.insert(kind(task)) {
                let nodes = self.nodes_in(&task.scope).into_iter();
                let options = nodes.filter_map(|index| self.obstacles_on(index, task, &holders));
                let fewest = options.min_by_key(Vec::len).unwrap_or_default();
                yielding.extend(fewest.iter().map(|it| (Arc::clone(&it.id), None)));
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

    /// Takes the start-first successors for which another replacement will free room out of
    /// `waiting`. Records the service for which each one waits, or that it no longer does.
    fn await_turns(&self, waiting: &mut Vec<Waiting>, pass: &mut PassState) {
        let leaving = LazyCell::new(|| self.leaving_by_node());
        let mut by_kind = HashMap::new();
        waiting.retain(|task| {
            let mut service_id = None;
            if self.may_await_turn(task) {
                let kind = (Arc::as_ptr(&task.requirements), task.scope.clone());
                let entry = by_kind.entry(kind);
                service_id = *entry.or_insert_with(|| self.service_freeing_room(task, &leaving));
            }
            if service_id != self.awaited_service(&task.id) {
                let service_id = service_id.map(str::to_owned);
                pass.decide(Arc::clone(&task.id), DecisionKind::AwaitRoom { service_id });
            }
            service_id.is_none()
        });
    }

    /// Returns true for the successor in a start-first update whose old task runs and may stay.
    fn may_await_turn(&self, task: &Waiting) -> bool {
        let node = self.nodes.node_and_info(task.from);
        task.succession.order == Order::StartFirst
            && task.succession.trigger == Trigger::Update
            && self.is_running(&task.succession.predecessor_id)
            && node.is_some_and(|(node, _)| !task::is_drained(node))
    }

    /// Returns the ID of a service whose leaving task keeps `task` from a node, if only leaving and
    /// stopping tasks do.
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

    /// Gives a start-first task that fits nowhere else its predecessor's place, where it must stop
    /// first. Returns false if it does not fit there either.
    fn give_up_start_first(&mut self, task: &Waiting, pass: &mut PassState) -> bool {
        let placement = self.try_in_place(&task.id, &task.service, &task.requirements);
        let Some(placement) = placement.filter(|_| task.scope.allows(task.from)) else {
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

    /// Returns the successors whose predecessors keep `task` from a node, or `None` if something
    /// else does too. A start-first service gives up no running task for another replica.
    fn obstacles_on<'a>(
        &self,
        index: NodeIndex,
        task: &Waiting,
        holders: &Holders<'a>,
    ) -> Option<Vec<&'a Waiting>> {
        let may_yield =
            |it: &&Waiting| it.id == task.id || it.succession.order != Order::StartFirst;
        let mut needed = holders.get(&index).cloned().unwrap_or_default();
        needed.retain(may_yield);
        if !self.fits_after(task, index, &needed) {
            return None;
        }
        for position in (0..needed.len()).rev() {
            let holder = needed.remove(position);
            if holder.id == task.id || !self.fits_after(task, index, &needed) {
                needed.push(holder);
            }
        }
        let (node, _) = self.nodes.node_and_info(index)?;
        for claim in &task.requirements.claims {
            for user_id in self.nodes.reservations.rivals(claim, node)? {
                let (at, _) = self.placed(user_id)?;
                let mut on_node = holders.get(&at)?.iter().copied().filter(may_yield);
                needed.push(on_node.find(|it| it.succession.predecessor_id == user_id)?);
            }
        }
        needed.retain(|it| it.id != task.id || index != task.from);
        Some(needed)
    }
}
