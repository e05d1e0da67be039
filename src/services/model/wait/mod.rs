//! The reason why a task is not running.
//!
//! If a rule holds a task back, [`slot::next`](super::slot::next()) returns the [`Cause`]. Otherwise
//! the task waits for the allocator, the scheduler or its node, and [`Waits::of`] examines those.
//! `explain`, doctor, progress, the metrics, the status page and the task's error in the API only
//! render the resulting [`Wait`]. It is computed on request and from the store, so a manager without
//! a quorum has it too.
//!
//! A new reason to wait is a variant of [`Cause`], with its text and its [`Wait::patience`].

pub(crate) mod cluster_volumes;
mod finder;
mod placement;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use strum_macros::{IntoStaticStr, VariantArray};

use super::budget::Shortage;
use super::diagnosis::Outage;
use super::facts::{Lack, start_delay};
use super::filters::survey::Survey;
use super::filters::{Filter, text};
use super::progress::RESPONSE_MAX;
use super::remedy::Remedy;
use super::rollout::dependencies::{Awaited, State};
use super::volumes::decision::{Decision, Home};
use crate::api::admin::AwaitedVolume;
use crate::api::naming::{node_display_name, short_task_name};
use crate::api::task::{self, ASSIGNED, NEW, PENDING, READY, RUNNING, is_ready};
use crate::api::time;
use crate::api::types::{Node, Task, TaskState};
pub(crate) use finder::Waits;

/// A cause and its remedies.
type Found = (Cause, Vec<Remedy>);

/// Time that a task may wait for the allocator or the scheduler.
pub(crate) const PENDING_MAX: Duration = Duration::from_secs(30);
/// Time allowed for one step of a start, such as the pull of the image or the move of a volume.
const STEP_MAX: Duration = Duration::from_secs(5 * 60);
/// Upper bound of the time that a spec's start or grace period adds.
const EXTRA_MAX: Duration = Duration::from_secs(4 * 60);
/// Maximum number of tasks that a text names.
const NAMED_TASKS_MAX: usize = 5;

/// The stage of a task's lifecycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum_macros::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Stage {
    /// Waiting for addresses or ports.
    Allocation,
    /// Waiting for a node.
    Scheduling,
    /// Waiting for the restart delay or for its predecessor (the task that it replaces) to stop.
    #[strum(serialize = "start delay")]
    StartDelay,
    /// Being prepared or started by its agent.
    #[strum(serialize = "node")]
    Starting,
    /// On a node that is not ready or was removed.
    #[strum(serialize = "unreachable node")]
    UnreachableNode,
    Running,
    Stopping,
    Ended,
}

impl Stage {
    pub(crate) fn of(task: &Task, node: Option<&Node>) -> Stage {
        let state = task::observed_state(task);
        if task::is_terminal(task) {
            return Stage::Ended;
        }
        if !task::is_runnable(task) {
            return Stage::Stopping;
        }
        match state {
            NEW => Stage::Allocation,
            PENDING => Stage::Scheduling,
            _ if !node.is_some_and(is_ready) => Stage::UnreachableNode,
            RUNNING => Stage::Running,
            _ if task.desired_state == READY => Stage::StartDelay,
            _ => Stage::Starting,
        }
    }
}

/// The thing that a task waits for.
#[derive(Debug)]
pub(crate) enum Cause {
    /// Its turn at the allocator.
    Allocator,
    /// Addresses or ports. The leaders of earlier releases record no [`Lack`].
    Allocation(Option<Lack>),
    /// Its turn at the scheduler.
    Scheduler,
    /// A suitable node. If only one would do, `holders` are the tasks that take up its room.
    Node { holders: Vec<Arc<Task>> },
    /// The room that an old task of the service with this name will free once it has been replaced.
    Room { service: String },
    /// The node with its data.
    Home(Home, HomeFault),
    /// A node that has all of its data.
    NoHome(Decision),
    /// The data of a volume on a restored host.
    AwaitedVolume(AwaitedVolume),
    /// The first report after a restore from the home that it prefers.
    SilentHome(Arc<Node>),
    ClusterVolume {
        volume: String,
        /// A clause whose subject is the volume, which may be its driver's error.
        why: String,
        is_on_down_node: bool,
    },
    /// The end of an earlier task.
    Predecessor { task: Arc<Task>, node: Arc<Node> },
    RestartDelay {
        left: Duration,
        follows_failure: bool,
    },
    /// The start of another replica, before a drain stops the last one that runs.
    OtherReplica(Arc<Task>),
    /// Enough available replicas for its predecessor to stop.
    Budget(Shortage),
    /// Another service of its stack.
    Dependency(Awaited),
    /// The end of this attempt of another release command in its stack.
    Turn(Arc<Task>),
    /// The end of the task itself: it is the release command that a held service waits for.
    ReleaseCommand,
    /// Likewise, but the service needs another run afterwards.
    EarlierCommand,
    /// The cancellation of its run, since no update needs this release command any longer.
    Cancellation,
    /// Its replacement by another task.
    Restart,
    /// The order to start, for which it is prepared.
    Start,
    /// The first report of its node.
    Acceptance(Arc<Node>),
    /// The end of a step on its node: a pull, a mount or a health check.
    Agent(Arc<Node>),
    /// The return of its node, or its own replacement. `None` if the node was removed.
    LostNode(Option<Arc<Node>>),
}

/// The reason why a task cannot run on the node with its data.
#[derive(Debug)]
pub(crate) enum HomeFault {
    Outage(Outage),
    Constraints,
    /// Another filter rejects the node. If it lacks room, `holders` are the tasks that take it up.
    Unfit {
        holders: Vec<Arc<Task>>,
    },
}

/// The class of a pending task in metrics. Of several, the first applies: a node that a later
/// filter rejects came closer to fitting, and a volume leaves the task only one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum PendingReason {
    Volume,
    MaxReplicas,
    HostPort,
    Platform,
    Constraint,
    Plugin,
    Resources,
    Executor,
    NoNode,
    Addresses,
    Allocation,
    Queued,
}

impl From<Filter> for PendingReason {
    fn from(filter: Filter) -> PendingReason {
        match filter {
            Filter::Volume | Filter::ClusterVolume => PendingReason::Volume,
            Filter::Ready => PendingReason::NoNode,
            Filter::Resource => PendingReason::Resources,
            Filter::Executor => PendingReason::Executor,
            Filter::Plugin => PendingReason::Plugin,
            Filter::Constraint => PendingReason::Constraint,
            Filter::Platform => PendingReason::Platform,
            Filter::HostPort => PendingReason::HostPort,
            Filter::MaxReplicas => PendingReason::MaxReplicas,
        }
    }
}

/// The reason why one task is not running. `Display` describes it, and never quotes a node's
/// report, which may contain the task's environment.
#[derive(Debug)]
pub(crate) struct Wait {
    pub task: Arc<Task>,
    pub cause: Cause,
    pub remedies: Vec<Remedy>,
    /// The time since this wait began.
    pub age: Duration,
    /// Whether the wait is no outage: its predecessor still serves, or its service has a disruption
    /// budget that allows for the missing replica.
    pub is_covered: bool,
    /// The results of the filters, if the task is pending and the nodes were examined.
    pub survey: Option<Survey>,
}

impl Wait {
    /// Returns the time after which the wait needs an operator, or `None` if it never does.
    fn patience(&self) -> Option<Duration> {
        let extra = |period: Option<prost_types::Duration>| {
            time::to_std_or_zero(period.as_ref()).min(EXTRA_MAX)
        };
        Some(match &self.cause {
            Cause::Home(_, HomeFault::Outage(outage)) if !outage.may_pass => Duration::ZERO,
            Cause::Allocation(Some(Lack::FreeAddress))
            | Cause::Home(_, HomeFault::Constraints)
            | Cause::AwaitedVolume(_)
            | Cause::SilentHome(_)
            | Cause::ClusterVolume {
                is_on_down_node: true,
                ..
            } => Duration::ZERO,
            Cause::Budget(shortage) => STEP_MAX.saturating_add(shortage.monitor),
            Cause::Room { .. } => STEP_MAX + EXTRA_MAX,
            Cause::Dependency(_) if !self.lacks_dependency() => STEP_MAX + EXTRA_MAX,
            Cause::Dependency(_)
            | Cause::Allocator
            | Cause::Allocation(_)
            | Cause::Scheduler
            | Cause::Node { .. }
            | Cause::Home(..)
            | Cause::NoHome(_)
            | Cause::ClusterVolume { .. } => PENDING_MAX,
            Cause::Predecessor { task, .. } => {
                RESPONSE_MAX + extra(task.spec().container().stop_grace_period)
            }
            // After a clean exit, a long delay is the interval of a periodic task.
            Cause::RestartDelay {
                follows_failure, ..
            } => follows_failure.then_some(STEP_MAX)?,
            Cause::OtherReplica(_) | Cause::Cancellation | Cause::Restart | Cause::Start => {
                return None;
            }
            // A release command may take until its deadline, unless replicas are missing meanwhile.
            Cause::Turn(_) | Cause::ReleaseCommand | Cause::EarlierCommand => {
                (!self.is_covered).then_some(STEP_MAX)?
            }
            Cause::Acceptance(_) => RESPONSE_MAX,
            Cause::Agent(_) if self.task.status().state() == TaskState::Starting => {
                let check = self.task.spec().container().healthcheck.as_ref();
                STEP_MAX + extra(check.and_then(|check| check.start_period))
            }
            Cause::Agent(_) | Cause::LostNode(_) => STEP_MAX,
        })
    }

    /// Returns true if the wait is a finding.
    pub(crate) fn is_overdue(&self) -> bool {
        self.patience().is_some_and(|patience| self.age >= patience)
    }

    /// Returns true if the finding is critical.
    pub(crate) fn is_critical(&self) -> bool {
        match self.cause {
            _ if self.is_covered => false,
            // A slow stop, a detach and an attach can take minutes together.
            Cause::ClusterVolume {
                is_on_down_node, ..
            } => is_on_down_node || self.age > STEP_MAX,
            Cause::Allocation(lack) => lack == Some(Lack::FreeAddress),
            _ => self.is_for_data(),
        }
    }

    pub(crate) fn is_for_data(&self) -> bool {
        matches!(
            self.cause,
            Cause::Home(..)
                | Cause::NoHome(_)
                | Cause::AwaitedVolume(_)
                | Cause::SilentHome(_)
                | Cause::ClusterVolume { .. }
        )
    }

    pub(crate) fn is_for_awaited_volume(&self) -> bool {
        matches!(self.cause, Cause::AwaitedVolume(_) | Cause::SilentHome(_))
    }

    pub(crate) fn is_for_command(&self) -> bool {
        matches!(
            self.cause,
            Cause::Turn(_) | Cause::ReleaseCommand | Cause::EarlierCommand
        )
    }

    /// Returns true if a label makes the task wait for another service or replica.
    pub(crate) fn is_for_label(&self) -> bool {
        matches!(self.cause, Cause::Dependency(_) | Cause::Budget(_))
    }

    /// Returns true if the task waits for a dependency that is missing, stopped or scaled to 0.
    pub(crate) fn lacks_dependency(&self) -> bool {
        matches!(&self.cause, Cause::Dependency(it) if it.state != State::NotReady)
    }

    /// Returns the task's error in the API. The stored error of a pending task stays in front,
    /// because scripts look for its words, which for a lack of nodes are Docker's.
    pub(crate) fn error(&self) -> String {
        let stored = &self.task.status().err;
        match &self.cause {
            Cause::Node { holders } => match self.obstacles(holders) {
                Some((_, details)) => format!("{stored}: {details}"),
                None => stored.clone(),
            },
            Cause::Room { .. } => format!("{stored}: {self}"),
            Cause::AwaitedVolume(_) | Cause::SilentHome(_) => {
                format!("{self}; see `swarmctl doctor`")
            }
            _ if self.pending_reason().is_some() => stored.clone(),
            _ => self.to_string(),
        }
    }

    /// Returns `None` if the task has been assigned, or does not need a node yet.
    pub(crate) fn pending_reason(&self) -> Option<PendingReason> {
        let rejections = self.survey.iter().flat_map(|survey| &survey.rejections);
        let closest = rejections.map(|it| PendingReason::from(it.filter)).min();
        Some(match self.cause {
            _ if task::observed_state(&self.task) >= ASSIGNED => return None,
            Cause::Dependency(_) | Cause::Budget(_) => return None,
            Cause::Allocation(Some(Lack::FreeAddress)) => PendingReason::Addresses,
            Cause::Allocation(_) => PendingReason::Allocation,
            Cause::Node { .. } => closest.unwrap_or(PendingReason::NoNode),
            _ if self.is_for_data() => PendingReason::Volume,
            _ => PendingReason::Queued,
        })
    }

    /// Returns a sentence about the task, which is one of `count` that wait for the same reason.
    pub(crate) fn describe(&self, count: u64) -> String {
        let mut subject = format!("task {}", short_task_name(&self.task));
        if count > 1 {
            subject += &format!(" (and {} more)", count - 1);
        }
        match self.pending_reason() {
            _ if matches!(self.cause, Cause::ReleaseCommand | Cause::EarlierCommand) => {
                self.to_string()
            }
            _ if self.is_for_data() => format!("{subject} {self}"),
            Some(_) => format!("{subject} is pending: {self}"),
            None => format!("{subject} is not running: {self}"),
        }
    }

    /// Says why no node takes the task, and which tasks are in its way.
    fn refusal(&self, holders: &[Arc<Task>]) -> String {
        match self.obstacles(holders) {
            Some((opening, details)) => format!("{opening}{details}"),
            None => self.task.status().err.clone(),
        }
    }

    /// Returns the opening words and the details of a refusal, if the nodes were examined.
    fn obstacles(&self, holders: &[Arc<Task>]) -> Option<(&'static str, String)> {
        let (task, spec) = (&self.task, self.task.spec());
        let survey = self.survey.as_ref().filter(|it| it.suitable == 0)?;
        let has_one_node = !task.node_id.is_empty() || self.is_for_data();
        let mut rejections = survey.rejections.iter();
        let (opening, mut text) = match rejections
            .find(|it| !has_one_node || it.filter != Filter::Volume)
        {
            Some(only) if has_one_node => ("its node cannot take it: ", text::reason(only, spec)),
            Some(_) => (
                "no suitable node: ",
                text::reasons(&survey.rejections, spec),
            ),
            None if has_one_node => ("", "its node is gone".to_owned()),
            None => ("", "there are no nodes".to_owned()),
        };
        if !holders.is_empty() {
            let names = holders
                .iter()
                .take(NAMED_TASKS_MAX)
                .map(|it| short_task_name(it));
            text += &format!("; held by {}", Vec::from_iter(names).join(", "));
        }
        if holders.len() > NAMED_TASKS_MAX {
            text += " and others";
        }
        Some((opening, text))
    }
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (status, name) = (self.task.status(), node_display_name);
        match &self.cause {
            Cause::Allocator => write!(f, "waiting for the allocator"),
            Cause::Allocation(_) => write!(f, "allocation failed: {}", status.err),
            Cause::Scheduler => write!(f, "waiting for the scheduler"),
            Cause::Room { service } => write!(
                f,
                "waiting for room until an old task of service {service} has been replaced"
            ),
            Cause::Node { holders } => f.write_str(&self.refusal(holders)),
            Cause::Home(home, HomeFault::Outage(outage)) => {
                write!(f, "waits for {home}, which is {}", outage.state)
            }
            Cause::Home(home, HomeFault::Constraints) => {
                write!(f, "waits for {home}, which does not meet its constraints")
            }
            Cause::Home(home, HomeFault::Unfit { holders }) => {
                write!(f, "waits for {home}; {}", self.refusal(holders))
            }
            Cause::AwaitedVolume(volume) => write!(
                f,
                "waits for volume {}, which {} on the restored node {}",
                volume.name,
                volume.condition(),
                volume.node_name
            ),
            Cause::SilentHome(node) => write!(
                f,
                "waits for its data on node {}, which has not answered since the restore",
                name(node)
            ),
            Cause::NoHome(decision) => write!(f, "{decision}"),
            Cause::ClusterVolume { volume, why, .. } => {
                write!(f, "waits for volume {volume} ({why})")
            }
            Cause::Predecessor { task, node } => write!(
                f,
                "waiting for its predecessor {} to stop on {}node {}",
                task.id,
                if is_ready(node) { "" } else { "unreachable " },
                name(node)
            ),
            Cause::RestartDelay { left, .. } => write!(
                f,
                "waiting for the restart delay of {}: {} s left",
                humantime::format_duration(start_delay(&self.task)),
                left.as_secs_f64().ceil()
            ),
            Cause::OtherReplica(task) => write!(
                f,
                "prepared; its predecessor stays until another replica, such as {}, runs",
                short_task_name(task)
            ),
            Cause::Budget(shortage) => write!(f, "{shortage}"),
            Cause::Dependency(awaited) => write!(f, "{awaited}"),
            Cause::Turn(other) => write!(
                f,
                "waiting for {} to end; a stack runs one release command at a time",
                other.service_annotations().name
            ),
            Cause::ReleaseCommand => write!(
                f,
                "the release command is running; see `docker service logs {}`",
                self.task.service_annotations().name
            ),
            Cause::EarlierCommand => write!(
                f,
                "the release command of an earlier deploy must end first; see `docker service ps {}`",
                self.task.service_annotations().name
            ),
            Cause::Cancellation => write!(f, "no longer needed, and about to be cancelled"),
            Cause::Restart => write!(f, "it cannot stay on its node, and is being replaced"),
            Cause::Start => write!(f, "prepared and about to start"),
            Cause::Acceptance(node) => write!(f, "node {} has not accepted it yet", name(node)),
            Cause::Agent(node) => {
                let step = match status.state() {
                    TaskState::Preparing => " (pulling the image, or mounting volumes)",
                    TaskState::Starting => " (waiting for the container, or its health check)",
                    _ => "",
                };
                let state = status.state().as_str_name().to_lowercase();
                write!(f, "{state} on node {}{step}", name(node))
            }
            Cause::LostNode(Some(node)) => write!(
                f,
                "node {} is {}: the task's state is unknown",
                name(node),
                if task::is_down(node) {
                    "down"
                } else {
                    "unreachable"
                }
            ),
            Cause::LostNode(None) => write!(f, "its node was removed; it is being replaced"),
        }
    }
}
