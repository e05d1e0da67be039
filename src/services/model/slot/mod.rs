//! The rules that decide what happens next to one replica.
//!
//! A *slot* is the place of one replica: a number or, for a global service, a node. A *task* is one
//! attempt to run a container there. A task never changes its spec or its node, so to restart,
//! update or move a replica is to create a *successor* in its slot, and to stop the *predecessor*.
//!
//! [`next()`] only reads, and returns a slot's next [`Step`]: either changes to make now, or what each
//! task waits for. [`advance`] calls it and makes the changes in the same transaction. The store
//! lets no other code change the desired state of a task. `explain` and doctor call [`next()`] too, so
//! they give the reason that the leader really has.
//!
//! The controllers decide *when* to look at a slot, and tell us in a [`Request`] what the slot cannot
//! show. For example, only the updater knows that the parallelism allows another slot to begin.
//! Everything else is stored, so a leader can fail between any two steps.
//!
//! # The states of a slot
//!
//! ```text
//!                fill              start              node reports
//!   ┌────────┐ ───────▶ ┌──────────┐ ───▶ ┌──────────┐ ──────────▶ ┌─────────┐
//!   │ vacant │          │ prepared │      │ starting │             │ serving │ ◀───────────┐
//!   └────────┘   ┌────▶ └──────────┘ ◀─────────────────────────────└─────────┘ ◀───┐       │
//!        ▲       │                      restart: the task ended        │           │       │
//!        │       │                      or lost its node               │ update,   │       │
//!   stack start  │                                                     │ drain,  called    │
//!        │       │                                                     ▼ rebalance off     │
//!  ┌───────────┐ │  stop-first: the successor is ready,       ┌────────────────────┴┐      │
//!  │ suspended │ └────────────────────────────────────────────│ serving + prepared  │      │
//!  └───────────┘    so stop the predecessor                   └─────────────────────┘      │
//!        ▲                                                             │ start-first       │
//!   stack stop,                                               ┌────────▼────────────┐      │
//!   from any state                                            │ serving + starting  │──────┘
//!                                                             └─────────────────────┘
//!                                         the successor has settled, so stop the predecessor
//! ```
//!
//! The words in the boxes are the [`State`]s of the tasks that have not been told to stop.
//!
//! # The rules
//!
//! The first rule that calls for a change decides the step. Two rules concern the slot as a whole:
//!
//! 1. **A stopped service keeps its slots.** Its tasks are suspended instead of removed. After
//!    `swarmctl stack start`, replicas 1 and 3 thus return as 1 and 3, and find their volumes.
//! 2. **The caller's request is granted if the slot still allows it.** The caller planned with an
//!    older view. For example, a slot is not filled twice if a write whose outcome was unknown has
//!    succeeded after all. [`Request`] describes each one.
//!
//! The others are tried for each task that has not been told to stop:
//!
//! 3. **A task waits for its restart delay,** even if it has failed meanwhile. Otherwise a missing
//!    image would be pulled in a tight loop. Only the loss of its node ends the delay early, or the
//!    [removal of its secret](super::rollout::revoked), after which it must not start at all.
//! 4. **A task that has ended or must leave its node is restarted,** if the restart policy allows.
//!    [`restart`] explains the five parts of this rule, each with an example: *restart by policy*,
//!    *move before stopping*, *give up a failed move*, *keep the last good spec* and *return after
//!    a rejection*.
//! 5. **A successor that is no longer needed is withdrawn.** If an operator rolls back while the new
//!    image is being pulled, the old container never stops. Likewise, a down node may return with
//!    the news that a job's task has completed. If that task's replacement has not started, it is
//!    withdrawn at once, even within its restart delay.
//! 6. **A task waits for its service's dependencies.** This comes before the predecessor is stopped,
//!    so the old web server keeps serving while the database is down. A drain waits only for a
//!    dependency that is about to run, and not for a database that needs the drained node.
//! 7. **With stop-first, the predecessor stops once the successor is ready,** which means that its
//!    node has created the container. A slow pull or a mistyped image then costs no availability. A
//!    drain moves all replicas at once, so the last one that serves also waits for another to run.
//!    Only a predecessor that loses a writable mount waits for nothing: as on Docker, a script may
//!    take a volume from one service, sleep, and give it to another. With the label
//!    `swarmmanager.pull-first=false`, an update does not wait for the container either, but all
//!    other rules hold.
//! 8. **With start-first, the predecessor stops once the successor has settled:** it has stayed
//!    running for [`SETTLING_TIME`](super::tasks::lifecycle::SETTLING_TIME) on a node where it can
//!    stay. An Engine briefly reports even an unhealthy container as running. A predecessor with the
//!    last good spec is [kept](Change::Keep) even if it has yet to start.
//! 9. **A task starts once its [`predecessors`] have stopped,** so that a database never runs beside
//!    another one that is still writing. A release command also waits for the other commands of
//!    its stack, because two migrations usually change the same database.
//!
//! **A service's [disruption budget](super::budget) limits all these rules.** While other replicas
//! have used it up, no update, drain or rebalance stops the slot's serving task, and a new successor
//! is deferred. A successor that fails during a drain is restarted, and its predecessor serves on.
//! Any other successor waits too, but is withdrawn in two cases:
//!
//! - It needs its predecessor to stop early. It could otherwise mount a disk that is still in use.
//!   The update or drain then creates a deferred one, for which the allocator and the scheduler ask
//!   anew once it is admitted.
//! - Its update has paused. A retry must begin with the replica that has failed.
//!
//! **A task that mounts an [awaited volume](super::volumes::awaited) is deferred,** and the rules from
//! 6 on wait for that volume. After a restore on a new host, a database thus gets no container until
//! its files have been copied, and does not move to another node either. The same holds
//! while its data is [being copied](super::volumes::moves) to another node.
//!
//! **A task whose preparation has met an error goes no further than rule 5.** If the error lasts, the
//! task is [abandoned](super::tasks::preparation), and rule 4 applies once its node has reported.
//!
//! **No task starts on a node without its data.** [`advance`] applies this rule, and not
//! [`next()`], because the same check records the node as the home of the task's volumes. Suppose
//! that `db.1` was prepared on node b, and its data has since been recorded on node a. The executor
//! drops any start of that task and leaves it unchanged; rule 4 replaces it. The executor also
//! drops the start of a task whose volumes have been released.
//!
//! The orchestrators decide which slots a service has, and when the run of a job is over. They
//! call [`stop_task`] for the tasks that are left without a purpose.

mod executor;
mod log;
mod next;
mod predecessors;
mod replace;
mod restart;
mod start;
#[cfg(test)]
mod tests;
pub(crate) mod update;

use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;
use strum_macros::IntoStaticStr;

use super::facts::{StopReason, Succession, TaskFacts};
use super::rollout::dependencies::Readiness;
use super::tasks::history::RestartHistory;
use super::tasks::lifecycle::{SlotKey, TaskFactory};
use super::wait::Cause;
use super::workload::is_stale_iteration;
use crate::api::task::{self, READY};
use crate::api::types::{PortConfig, Service, Task};
use crate::storage::{Source, StoreError};
pub(crate) use executor::{StopCause, advance, advance_task, start_attachment, stop_task};
pub(crate) use log::WaitLog;
pub(crate) use next::{next, waits_only_for_down_nodes};
pub(crate) use replace::{Replacement, is_outdated};

/// One replica as it is stored: its service and all its tasks.
pub(crate) struct Slot {
    pub service: Arc<Service>,
    pub key: SlotKey,
    /// All tasks of the slot, including those that have stopped.
    pub tasks: Vec<Arc<Task>>,
}

impl Slot {
    pub(crate) fn read(
        source: &impl Source,
        service: &Arc<Service>,
        key: SlotKey,
    ) -> Result<Slot, StoreError> {
        Ok(Slot {
            service: Arc::clone(service),
            tasks: key.tasks(source)?,
            key,
        })
    }

    /// Reads the slot of a task. Returns `None` if the task has no service.
    pub(crate) fn of(source: &impl Source, task: &Task) -> Result<Option<Slot>, StoreError> {
        let Some(service) = source.get::<Service>(&task.service_id)? else {
            return Ok(None);
        };
        let key = SlotKey::of(task, &service);
        Ok(Some(Slot::read(source, &service, key)?))
    }

    /// Iterates over the tasks that have not been told to stop.
    pub(crate) fn runnable(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks.iter().filter(|task| task::is_runnable(task))
    }

    /// Returns true if the slot needs no new task: it [is completed](Self::is_completed), or has a
    /// runnable task other than one of a job's earlier runs.
    pub(crate) fn is_occupied(&self) -> bool {
        let is_current = |task: &Arc<Task>| !is_stale_iteration(task, &self.service);
        self.runnable().any(is_current) || self.is_completed()
    }

    /// Returns true if a task of the job's current run has completed. That includes a task which
    /// was told to stop: its node was cut off, and has reported the result late.
    fn is_completed(&self) -> bool {
        self.tasks.iter().any(|task| {
            task::is_completed_job_task(task) && !is_stale_iteration(task, &self.service)
        })
    }
}

/// The lifecycle state of a task, derived from its desired state, observed state and labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// A successor that gets no address and no node while it waits for dependencies or the budget,
    /// because it may get those only at the expense of its predecessor. Also any task that waits
    /// for a volume of a host that stands in for another.
    Deferred,
    /// The desired state is READY: its node creates the container, but does not start it.
    Prepared,
    /// The task was told to start, and is not running yet.
    Starting,
    /// The task is running, and was not told to stop.
    Serving,
    /// The task has exited, failed or been rejected, and was not told to stop.
    Ended,
    /// The task was told to stop. It may run on until its node reports the end.
    Stopped,
    /// The task was stopped together with its service. It is kept whatever the history limit, so
    /// that the same replica number returns when the service is started.
    Suspended,
}

impl State {
    fn of(task: &Task) -> State {
        if TaskFacts::is_suspended(task) {
            return State::Suspended;
        }
        if !task::is_runnable(task) {
            return State::Stopped;
        }
        if task.desired_state <= READY {
            if TaskFacts::is_deferred(task) {
                return State::Deferred;
            }
            return State::Prepared;
        }
        if task::is_terminal(task) {
            return State::Ended;
        }
        if task::is_serving(task) {
            return State::Serving;
        }
        State::Starting
    }
}

/// The inputs for reconciling a replica that do not come from the store.
#[derive(Clone, Copy)]
pub(crate) struct Input<'a> {
    pub now: Timestamp,
    pub request: Request<'a>,
    /// The ID of a new task that the caller has seen running for long enough to replace an old one.
    pub settled_id: Option<&'a str>,
    /// The readiness of other services. If this is `None`, no task that has dependencies starts.
    pub readiness: Option<&'a Readiness>,
}

impl<'a> Input<'a> {
    pub(crate) fn new(now: Timestamp, request: Request<'a>) -> Input<'a> {
        Input {
            now,
            request,
            settled_id: None,
            readiness: None,
        }
    }
}

/// The action that a controller requests or permits for a slot. A `&str` is the ID of a task in the
/// slot. Only a request with a factory can lead to a new task.
#[derive(Clone, Copy)]
pub(crate) enum Request<'a> {
    /// Only continue the starts and replacements that are in progress.
    Continue,
    /// The slot counts as a replica, and should have a task.
    Fill(&'a TaskFactory),
    /// Tasks may be restarted. The orchestrator permits this after the updater has seen their
    /// failures, so that a restart gets the spec which an automatic rollback has restored.
    Restart(&'a TaskFactory, &'a RestartHistory),
    /// The update's parallelism allows this slot to get the service's spec.
    Update(&'a TaskFactory),
    /// The task should move to a node with less load.
    Rebalance(&'a TaskFactory, &'a str),
    /// The node of this global task is no longer eligible.
    Vacate(&'a str),
    /// Stop this task's predecessor early: it holds resources that the scheduler needs, for this
    /// task or for another successor.
    Room(&'a str),
    /// This successor is unschedulable, and the drain of its predecessor's node has already stopped
    /// every replica that can move.
    Stranded(&'a TaskFactory, &'a str),
    /// The allocator has no address left for the task in these networks.
    Address {
        id: &'a str,
        network_ids: &'a [String],
    },
    /// The task's service has given up these published ports, and another service has claimed them.
    Ports {
        id: &'a str,
        /// The ID of each claiming service, and the port as that service publishes it.
        claims: &'a [(String, PortConfig)],
    },
    /// The scheduler has just given the task a node. `is_in_place` means that the task was given
    /// what its predecessor holds, such as a host port, and so cannot run beside it.
    Assigned { id: &'a str, is_in_place: bool },
}

impl Request<'_> {
    /// Returns true if the scheduler or the allocator asks on behalf of a successor that it is
    /// placing. Such a successor cannot wait for the budget, and is withdrawn instead.
    fn is_for_placement(self) -> bool {
        matches!(
            self,
            Request::Room(_)
                | Request::Stranded(..)
                | Request::Address { .. }
                | Request::Assigned { .. }
        )
    }
}

/// The decision of one reconciliation of a replica: changes to make, or reasons to wait.
#[derive(Debug)]
pub(crate) enum Step {
    /// Make these changes, in this order and in one transaction.
    Change(Vec<Change>),
    /// Nothing can be done until these waits end. The list is empty if no task of the replica
    /// waits.
    Wait(Vec<Waiting>),
}

impl Step {
    const REST: Step = Step::Wait(Vec::new());

    fn wait(task: &Task, cause: Option<Cause>, wake: Wake) -> Step {
        let task_id = task.id.clone();
        Step::Wait(vec![Waiting {
            task_id,
            cause,
            wake,
        }])
    }
}

/// One write to a task or its service that reconciling a replica calls for.
#[derive(Debug, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Change {
    Create(Box<Task>),
    /// Let a task that was kept from allocation and scheduling get an address and a node.
    Admit(Arc<Task>),
    /// Mark an old task as having the last spec known to work, so that the update keeps the task
    /// although it is not running yet.
    Keep(Arc<Task>),
    /// Replace the link from a successor to its predecessor.
    Link(Arc<Task>, Box<Succession<'static>>),
    Start(Arc<Task>),
    /// Have the node give up a task that it keeps failing to prepare, which then counts as rejected.
    Abandon(Arc<Task>),
    Stop(Arc<Task>, StopReason, Disruption),
    /// Stop a task that has exited for good, and order it after the newer tasks of its slot.
    StopAsLast(Arc<Task>, StopReason),
    /// Stop the task, and keep it out of the slot's history.
    Remove(Arc<Task>, StopReason),
    Suspend(Arc<Task>),
    /// Count the new task towards `max_attempts` of the restart policy.
    UseAttempt,
    /// Set the service's status, because the new task is the first use of its spec.
    BeginUpdate,
    /// Say in the update's message that a task had to stop before its successor could take over.
    NoteEarlyStop,
}

/// The kind of a stop, which decides whether the disruption budget may hold it back. Kubernetes
/// makes the same distinction between voluntary and involuntary disruptions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disruption {
    /// The task could run on, but an update, a rollback, a rebalance or `swarmctl node drain` wants
    /// it gone. Only such a stop waits for the budget.
    Voluntary,
    /// The task has ended or cannot stay, as on a node that is down.
    Involuntary,
    /// The task is up to date, but its slot keeps another task instead.
    Surplus,
}

/// A task whose next change must wait.
#[derive(Debug)]
pub(crate) struct Waiting {
    pub task_id: String,
    /// The reason for the wait, or `None` if the task only waits for the allocator, the scheduler
    /// or its node to make progress.
    pub cause: Option<Cause>,
    pub wake: Wake,
}

/// The trigger for reconciling the slot of a waiting task again.
#[derive(Debug, Clone)]
pub(crate) enum Wake {
    After(Duration),
    /// Reconcile again once the new task has stayed running for long enough to replace the old one,
    /// and pass its ID as [`Input::settled_id`].
    Settled,
    /// Reconcile again when a task, node or service with one of these IDs or names changes, or
    /// after the timeout.
    OnChange(Vec<String>, Option<Duration>),
}

impl Wake {
    /// Wakes on a change to one of the tasks, their nodes or their services.
    fn on<'a>(tasks: impl IntoIterator<Item = &'a Task>) -> Wake {
        let ids = |task: &Task| [&task.id, &task.node_id, &task.service_id].map(String::clone);
        Wake::OnChange(tasks.into_iter().flat_map(ids).collect(), None)
    }
}

/// The writes that one reconciliation rule calls for. There are none if the rule does not apply.
type Changes = Result<Vec<Change>, StoreError>;
