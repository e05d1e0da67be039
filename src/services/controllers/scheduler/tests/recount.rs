//! Property tests: the scheduler's incremental resource accounting equals a recount from scratch,
//! for any sequence of changes and any delay in their delivery.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use proptest::prelude::*;
use tokio::time::Instant;

use super::{node, task};
use crate::api::generic;
use crate::api::task::{
    self as tasks, ASSIGNED, COMPLETE, FAILED, PENDING, REMOVE, RUNNING, SHUTDOWN,
};
use crate::api::types::port_config::PublishMode;
use crate::api::types::{Endpoint, Node, PortConfig, Task, node_status};
use crate::services::controllers::scheduler::commit::{Decision, DecisionKind};
use crate::services::controllers::scheduler::state::State;
use crate::services::testutil::objects;
use crate::storage::{Action, Change, StoreObject};

/// A store change or scheduler action. Steps on existing tasks select one with `pick_task`.
#[derive(Debug, Clone)]
enum Step {
    PutNode {
        number: u8,
        cpus: u8,
        ready: bool,
    },
    RemoveNode(u8),
    CreateTask {
        service: u8,
        cpus: u8,
        /// Whether the task publishes host port 80.
        port: bool,
        /// Units of a generic resource to reserve.
        generic: u8,
        /// The number of the node that the task is preassigned to.
        on_node: Option<u8>,
    },
    ReportState {
        task: u8,
        reported: i32,
    },
    SetDesired {
        task: u8,
        desired: i32,
    },
    UnassignTask(u8),
    DeleteTask(u8),
    /// Delivers this many store changes to the scheduler.
    Deliver(u8),
    /// Runs a scheduling pass and commits its decisions.
    Pass,
}

fn step() -> impl Strategy<Value = Step> {
    let states = prop::sample::select(vec![RUNNING, COMPLETE, FAILED, SHUTDOWN]);
    let desired_states = prop::sample::select(vec![SHUTDOWN, REMOVE]);
    // There are up to 4 nodes and 3 services. The number before `=>` is the step's weight.
    prop_oneof![
        2 => (0u8..4, 0u8..8, prop::bool::weighted(0.8))
            .prop_map(|(number, cpus, ready)| Step::PutNode { number, cpus, ready }),
        1 => (0u8..4).prop_map(Step::RemoveNode),
        6 => (0u8..3, 0u8..3, any::<bool>(), 0u8..2, prop::option::weighted(0.2, 0u8..4))
            .prop_map(|(service, cpus, port, generic, on_node)| {
                Step::CreateTask { service, cpus, port, generic, on_node }
            }),
        4 => (any::<u8>(), states)
            .prop_map(|(task, reported)| Step::ReportState { task, reported }),
        2 => (any::<u8>(), desired_states)
            .prop_map(|(task, desired)| Step::SetDesired { task, desired }),
        1 => any::<u8>().prop_map(Step::UnassignTask),
        1 => any::<u8>().prop_map(Step::DeleteTask),
        6 => (1u8..6).prop_map(Step::Deliver),
        4 => Just(Step::Pass),
    ]
}

/// A fake store, with the changes not yet delivered to the scheduler.
#[derive(Default)]
struct FakeStore {
    nodes: BTreeMap<String, Arc<Node>>,
    tasks: BTreeMap<String, Arc<Task>>,
    tasks_created: usize,
    undelivered: VecDeque<Change>,
}

impl FakeStore {
    fn record<T: StoreObject>(&mut self, action: Action, object: &Arc<T>) {
        self.undelivered.push_back(Change {
            action,
            object: T::into_any(Arc::clone(object)),
            old: None,
        });
    }

    fn put_task(&mut self, task: Task) {
        let task = Arc::new(task);
        self.tasks.insert(task.id.clone(), Arc::clone(&task));
        self.record(Action::Update, &task);
    }

    fn pick_task(&self, number: u8) -> Option<Task> {
        let count = self.tasks.len().max(1);
        let task = self.tasks.values().nth(usize::from(number) % count);
        task.map(|task| Task::clone(task))
    }

    fn apply(&mut self, step: &Step, state: &mut State, now: Instant) {
        match step {
            Step::PutNode {
                number,
                cpus,
                ready,
            } => {
                let mut node = node(&format!("n{number}"), i64::from(*cpus), &[]);
                let resources = node
                    .description
                    .as_mut()
                    .unwrap()
                    .resources
                    .as_mut()
                    .unwrap();
                resources.generic = vec![generic::discrete("disk", i64::from(*cpus))];
                if !ready {
                    node.status.as_mut().unwrap().state = node_status::State::Down as i32;
                }
                let node = Arc::new(node);
                self.nodes.insert(node.id.clone(), Arc::clone(&node));
                self.record(Action::Update, &node);
            }
            Step::RemoveNode(number) => {
                if let Some(node) = self.nodes.remove(&format!("n{number}")) {
                    self.record(Action::Remove, &node);
                }
            }
            Step::CreateTask {
                service,
                cpus,
                port,
                generic,
                on_node,
            } => {
                self.tasks_created += 1;
                let id = format!("t{:04}", self.tasks_created);
                let mut task = task(&id, &format!("s{service}"), i64::from(*cpus), &[]);
                let resources = task.spec.as_mut().unwrap().resources.as_mut().unwrap();
                resources.reservations.as_mut().unwrap().generic =
                    vec![generic::discrete("disk", i64::from(*generic))];
                if *port {
                    task.endpoint = Some(host_port());
                }
                if let Some(number) = on_node {
                    task.node_id = format!("n{number}");
                }
                self.put_task(task);
            }
            Step::ReportState { task, reported } => {
                if let Some(mut task) = self.pick_task(*task)
                    && tasks::observed_state(&task) >= ASSIGNED
                    && tasks::observed_state(&task) <= *reported
                {
                    task.status.as_mut().unwrap().state = *reported;
                    self.put_task(task);
                }
            }
            Step::SetDesired { task, desired } => {
                if let Some(mut task) = self.pick_task(*task)
                    && task.desired_state < *desired
                {
                    task.desired_state = *desired;
                    self.put_task(task);
                }
            }
            Step::UnassignTask(task) => {
                if let Some(mut task) = self.pick_task(*task)
                    && tasks::observed_state(&task) == ASSIGNED
                {
                    task.node_id.clear();
                    task.assigned_generic_resources.clear();
                    task.status.as_mut().unwrap().state = PENDING;
                    self.put_task(task);
                }
            }
            Step::DeleteTask(task) => {
                if let Some(task) = self.pick_task(*task) {
                    let task = self.tasks.remove(&task.id).unwrap();
                    self.record(Action::Remove, &task);
                }
            }
            Step::Deliver(count) => self.deliver(usize::from(*count), state, now),
            Step::Pass => {
                for decision in state.pass(now).0 {
                    self.commit(&decision, state, now);
                }
            }
        }
    }

    fn deliver(&mut self, count: usize, state: &mut State, now: Instant) {
        let count = count.min(self.undelivered.len());
        for change in self.undelivered.drain(..count) {
            state.observe(&change, now);
        }
    }

    /// Applies a decision, or rejects it under the same conditions as the real transaction.
    fn commit(&mut self, decision: &Decision, state: &mut State, now: Instant) {
        let id = decision.task_id.to_string();
        let (placement, expected_node_id) = match &decision.kind {
            DecisionKind::Assign(placement) => (placement, ""),
            DecisionKind::Confirm(placement) => (placement, &*placement.node_id),
            _ => return,
        };
        let node = self.nodes.get(&*placement.node_id);
        let eligible =
            node.is_some_and(|node| placement.requirements.static_rejection(node).is_none());
        let stored = self.tasks.get(&id).cloned();
        let pending = stored.as_ref().is_some_and(|task| {
            tasks::observed_state(task) == PENDING
                && task.node_id == expected_node_id
                && task.desired_state <= COMPLETE
        });
        if !eligible || !pending {
            state.undo_decision(&id, stored.as_deref(), now);
            return;
        }
        let mut task = Task::clone(&stored.unwrap());
        task.node_id = placement.node_id.to_string();
        task.assigned_generic_resources
            .clone_from(&placement.generic);
        task.status.as_mut().unwrap().state = ASSIGNED;
        self.put_task(task);
    }

    /// Drops terminal tasks to keep long histories fast.
    fn drop_terminal_tasks(&mut self) {
        self.tasks
            .retain(|_, task| tasks::observed_state(task) <= RUNNING);
    }

    /// Returns the state of a newly started scheduler.
    fn fresh_state(&self, now: Instant) -> State {
        let mut state = State::default();
        observe_services(&mut state);
        for task in self.tasks.values() {
            state.observe_task(task, now);
        }
        for node in self.nodes.values() {
            state.observe_node(node);
        }
        state
    }
}

fn host_port() -> Endpoint {
    Endpoint {
        ports: vec![PortConfig {
            published_port: 80,
            publish_mode: PublishMode::Host as i32,
            ..PortConfig::default()
        }],
        ..Endpoint::default()
    }
}

fn observe_services(state: &mut State) {
    for id in ["s0", "s1", "s2"] {
        state.observe_service(&objects::service(id));
    }
}

/// Lists host ports that are assigned more than once on a node.
fn port_conflicts(store: &FakeStore) -> Vec<String> {
    let mut ports: BTreeMap<&str, usize> = BTreeMap::new();
    for task in store.tasks.values() {
        let state = tasks::observed_state(task);
        if (ASSIGNED..=RUNNING).contains(&state) && task.endpoint.is_some() {
            *ports.entry(&task.node_id).or_default() += 1;
        }
    }
    let conflicts = ports.into_iter().filter(|(_, count)| *count > 1);
    conflicts
        .map(|(node, count)| format!("port 80 {count} times on {node}"))
        .collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn accounting_equals_recount(steps in prop::collection::vec(step(), 0..120)) {
        let now = Instant::now();
        let mut store = FakeStore::default();
        let mut state = State::default();
        observe_services(&mut state);
        for step in &steps {
            store.apply(step, &mut state, now);
            prop_assert_eq!(port_conflicts(&store), Vec::<String>::new());
        }
        // Deliver and schedule until nothing changes.
        for _ in 0..100 {
            store.deliver(usize::MAX, &mut state, now);
            let before = store.undelivered.len();
            store.apply(&Step::Pass, &mut state, now);
            if store.undelivered.len() == before {
                break;
            }
        }
        store.deliver(usize::MAX, &mut state, now);
        let mut fresh = store.fresh_state(now);
        prop_assert_eq!(state.nodes.counts(), fresh.nodes.counts());
        prop_assert_eq!(state.queue.is_empty(), fresh.queue.is_empty());
        // A new scheduler must find nothing left to place.
        let decisions = fresh.pass(now).0;
        let placed = decisions.iter().filter(|decision| {
            !matches!(decision.kind, DecisionKind::KeepPending { .. })
        });
        prop_assert_eq!(placed.count(), 0);
    }
}

/// Returns the reserved and the total nano-CPUs of each node, by node ID.
fn reserved_and_total_cpu(store: &FakeStore) -> BTreeMap<String, (i64, i64)> {
    let cpus = |resources: Option<&crate::api::types::Resources>| {
        resources.map_or(0, |resources| resources.nano_cpus)
    };
    let mut nodes: BTreeMap<String, (i64, i64)> = BTreeMap::new();
    for (id, node) in &store.nodes {
        let capacity = cpus(node.description().resources.as_ref());
        nodes.insert(id.clone(), (0, capacity));
    }
    for task in store.tasks.values() {
        if (ASSIGNED..=RUNNING).contains(&tasks::observed_state(task))
            && let Some((reserved, _)) = nodes.get_mut(&task.node_id)
        {
            *reserved += cpus(task.spec().resources().reservations.as_ref());
        }
    }
    nodes
}

mod counted {
    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { max_shrink_iters: 100, ..ProptestConfig::with_cases(1) })]

        /// Nodes are resized during a long history. Free CPU must equal capacity minus
        /// reservations, and a node without enough of it must receive no further reservations.
        #[test]
        fn nodes_are_never_overcommitted(
            steps in prop::collection::vec(step(), crate::testutil::scale::scaled(10_000))
        ) {
            let now = Instant::now();
            let mut store = FakeStore::default();
            let mut state = State::default();
            observe_services(&mut state);
            for (number, step) in steps.iter().enumerate() {
                store.apply(step, &mut state, now);
                // Check after every tenth step, so that undelivered changes accumulate in between.
                if number % 10 != 9 {
                    continue;
                }
                store.deliver(usize::MAX, &mut state, now);
                let before = reserved_and_total_cpu(&store);
                store.apply(&Step::Pass, &mut state, now);
                store.deliver(usize::MAX, &mut state, now);
                for (id, (reserved, capacity)) in reserved_and_total_cpu(&store) {
                    let index = state.nodes.find(&id).expect("the scheduler knows the node");
                    let free = state.nodes.info(index).map(|info| info.nano_cpus_left());
                    prop_assert_eq!(free, Some(i128::from(capacity) - i128::from(reserved)));
                    let reservations_grew =
                        before.get(&id).is_some_and(|(before, _)| *before < reserved);
                    prop_assert!(
                        !reservations_grew || reserved <= capacity,
                        "{} has {} but reserves {}", id, capacity, reserved
                    );
                }
                store.drop_terminal_tasks();
            }
        }
    }
}
