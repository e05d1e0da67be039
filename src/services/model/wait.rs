//! The reason why a task is not running.
//!
//! If a rule holds a task back, [`slot::next`](super::slot::next()) returns the [`Cause`]. Otherwise
//! the task waits for the allocator, the scheduler or its node, which
//! [`finder`](super::finder) examines.
//!
//! `explain`, doctor, progress, the metrics, the status page and the task's error in the API only
//! render the resulting [`Wait`]. It is computed on request and from the store, so a manager without
//! a quorum has it too.
//!
//! A new reason to wait is a variant of [`Cause`], with its text and its [`Wait::overdue_after`].

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use strum_macros::{IntoStaticStr, VariantArray};

use super::budget::Shortage;
use super::facts::{AllocationFailure, start_delay};
use super::filters::survey::Survey;
use super::filters::{Filter, text};
use super::progress::RESPONSE_MAX;
use super::remedy::Remedy;
use super::rollout::dependencies::{Awaited, State};
use super::volumes::decision::{Decision, Home};
use super::volumes::diagnosis::Outage;
use crate::api::admin::{AwaitedVolume, ServiceMove};
use crate::api::naming::{describe_volumes, node_display_name, short_task_name};
use crate::api::task::{self, ASSIGNED, NEW, PENDING, READY, RUNNING, is_ready};
use crate::api::time;
use crate::api::types::{Node, Task, TaskState};

/// Time that a task may wait for the allocator or the scheduler.
pub(crate) const PENDING_MAX: Duration = Duration::from_secs(30);
/// Time for which a drained host may be away, for example to install updates and reboot.
pub(crate) const MAINTENANCE_MAX: Duration = Duration::from_secs(15 * 60);
/// Time allowed for one step of a start, such as the pull of the image or the move of a volume.
const STEP_MAX: Duration = Duration::from_secs(5 * 60);
/// Maximum extra time that is allowed for a health check's start period or a stop grace period.
const EXTRA_MAX: Duration = Duration::from_secs(4 * 60);
/// Maximum number of tasks that a text names.
pub(super) const NAMED_TASKS_MAX: usize = 5;

/// The stage of a task's lifecycle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum_macros::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Stage {
    /// The task waits for addresses or ports.
    Allocation,
    /// The task waits for the scheduler to choose a node.
    Scheduling,
    /// Waiting for the restart delay or for its predecessor (the task that it replaces) to stop.
    #[strum(serialize = "start delay")]
    StartDelay,
    /// The node's agent is preparing or starting the task.
    #[strum(serialize = "node")]
    Starting,
    /// The task is on a node that is not ready or was removed.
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

        if state == NEW {
            Stage::Allocation
        } else if state == PENDING {
            Stage::Scheduling
        } else if !node.is_some_and(is_ready) {
            Stage::UnreachableNode
        } else if state == RUNNING {
            Stage::Running
        } else if task.desired_state == READY {
            Stage::StartDelay
        } else {
            Stage::Starting
        }
    }
}

/// The reason why a task waits.
#[derive(Debug, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Cause {
    /// The allocator has not processed the task yet.
    Allocator,
    /// The allocation of addresses or ports has failed. Earlier versions did not record why.
    Allocation(Option<AllocationFailure>),
    /// The scheduler has not processed the task yet.
    Scheduler,
    /// The task is unschedulable. If it is bound to one node, `holders` are the first of the tasks
    /// that use the resources which it needs there.
    Node { holders: Vec<Arc<Task>> },
    /// The task will fit once the service with this name has replaced an old task.
    Room { service: String },
    /// The node with the task's data cannot run the task.
    Home(Home, HomeFault),
    /// No single node has all of the task's data.
    NoHome(Decision),
    /// A volume on a host that stands in for another is not yet known to have its data.
    AwaitedVolume(AwaitedVolume),
    /// The task's data is being copied to another node, or its node has a partial copy.
    Move(Box<ServiceMove>),
    /// The node with the task's data has not reported since a restore.
    SilentHome(Arc<Node>),
    ClusterVolume {
        volume: String,
        /// The explanation, such as "it is being attached to n1" or the driver's error.
        why: String,
        is_on_down_node: bool,
    },
    /// An earlier task must stop first.
    Predecessor { task: Arc<Task>, node: Arc<Node> },
    /// This task of another replica runs a database on the same files.
    Rival(Arc<Task>),
    RestartDelay {
        left: Duration,
        follows_failure: bool,
    },
    /// A drain waits for this other replica to start before it stops the last running one.
    OtherReplica(Arc<Task>),
    /// The disruption budget does not allow the task's predecessor to stop.
    Budget(Shortage),
    /// A service on which the task depends is not ready.
    Dependency(Awaited),
    /// This task of another release command must end first, since a stack runs one at a time.
    Turn(Arc<Task>),
    /// The task is a running release command, and its service's update waits for it to end.
    ReleaseCommand,
    /// The task is the release command of an earlier deploy, and must end before the current
    /// deploy's command can run.
    EarlierCommand,
    /// The task is a release command that no update needs any longer, and is about to be cancelled.
    Cancellation,
    /// The task is about to be replaced.
    Restart,
    /// The task is prepared, and about to be told to start.
    Start,
    /// The node has not acknowledged the assignment yet.
    Acceptance(Arc<Node>),
    /// The node is pulling the image, mounting volumes or waiting for the health check.
    Agent(Arc<Node>),
    /// The task must not run twice, and had started on this node before the node went down. It belongs
    /// to a job, or to a database on a share.
    DownNode(Arc<Node>),
    /// The task, or its predecessor, writes to a mount on this node, whose manager is locked.
    LockedHost(Arc<Node>),
    /// The task's node is unreachable or down, or was removed (`None`).
    LostNode(Option<Arc<Node>>),
}

/// The reason why a task cannot run on the node with its data.
#[derive(Debug)]
pub(crate) enum HomeFault {
    Outage(Outage),
    Constraints,
    /// The node with the data is up and meets the constraints, but fails another scheduling filter.
    /// If it lacks resources, `holders` are the tasks that use them.
    Unfit {
        holders: Vec<Arc<Task>>,
    },
}

/// The metric label of a pending task. If several apply, the first variant wins. Volumes come first
/// because they leave the task only one node. Late filters precede early ones, because a node that
/// a late filter rejects came closer to fitting.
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
    /// Whether the wait causes no outage: the task's predecessor still serves, or the service has a
    /// disruption budget that allows for the missing replica.
    pub avoids_outage: bool,
    /// Whether the operator has ordered the wait, by draining the node with the task's data.
    pub is_planned: bool,
    /// The results of the filters, if the task is pending and the nodes were examined.
    pub survey: Option<Arc<Survey>>,
}

impl Wait {
    /// Returns the time after which the wait needs an operator, or `None` if it never does.
    fn overdue_after(&self) -> Option<Duration> {
        let extra = |period: Option<prost_types::Duration>| {
            time::to_std_or_zero(period.as_ref()).min(EXTRA_MAX)
        };

        Some(match &self.cause {
            Cause::Home(_, HomeFault::Outage(outage)) if !outage.may_pass => Duration::ZERO,
            Cause::Allocation(Some(AllocationFailure::FreeAddress))
            | Cause::Home(_, HomeFault::Constraints)
            | Cause::AwaitedVolume(_)
            | Cause::SilentHome(_)
            | Cause::LockedHost(_)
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
            | Cause::Rival(_)
            | Cause::ClusterVolume { .. } => PENDING_MAX,
            Cause::Predecessor { task, .. } => {
                RESPONSE_MAX + extra(task.spec().container().stop_grace_period)
            }
            // After a clean exit, a long delay is the interval of a periodic task.
            Cause::RestartDelay {
                follows_failure, ..
            } => follows_failure.then_some(STEP_MAX)?,
            // Doctor reports the move itself, once its command is gone.
            Cause::Move(_) => return None,
            Cause::OtherReplica(_) | Cause::Cancellation | Cause::Restart | Cause::Start => {
                return None;
            }
            // A release command may take until its deadline, unless replicas are missing meanwhile.
            Cause::Turn(_) | Cause::ReleaseCommand | Cause::EarlierCommand => {
                (!self.avoids_outage).then_some(STEP_MAX)?
            }
            Cause::Acceptance(_) | Cause::DownNode(_) => RESPONSE_MAX,
            Cause::Agent(_) if self.task.status().state() == TaskState::Starting => {
                let check = self.task.spec().container().healthcheck.as_ref();
                STEP_MAX + extra(check.and_then(|check| check.start_period))
            }
            Cause::Agent(_) | Cause::LostNode(_) => STEP_MAX,
        })
    }

    /// Returns true if the wait has lasted long enough for doctor to report it.
    pub(crate) fn is_overdue(&self) -> bool {
        self.overdue_after().is_some_and(|limit| self.age >= limit)
    }

    /// Returns true if doctor should report the wait as critical.
    pub(crate) fn is_critical(&self) -> bool {
        if self.avoids_outage || self.is_planned {
            return false;
        }
        match self.cause {
            // A slow stop, a detach and an attach can take minutes together.
            Cause::ClusterVolume {
                is_on_down_node, ..
            } => is_on_down_node || self.age > STEP_MAX,
            // The home takes the task again, as when a drain has just ended. The scheduler is about
            // to notice that.
            Cause::Home(_, HomeFault::Unfit { .. }) => {
                self.survey.as_ref().is_none_or(|it| it.suitable == 0)
            }
            Cause::Allocation(lack) => lack == Some(AllocationFailure::FreeAddress),
            _ => self.is_for_data(),
        }
    }

    pub(crate) fn is_for_data(&self) -> bool {
        matches!(
            self.cause,
            Cause::Home(..)
                | Cause::NoHome(_)
                | Cause::Rival(_)
                | Cause::Move(_)
                | Cause::AwaitedVolume(_)
                | Cause::SilentHome(_)
                | Cause::ClusterVolume { .. }
        )
    }

    /// Returns the ID of the node whose data or container the task waits for.
    pub(crate) fn awaited_node_id(&self) -> Option<&str> {
        match &self.cause {
            Cause::Home(home, _) => Some(&home.node_id),
            Cause::AwaitedVolume(volume) => Some(&volume.node_id),
            Cause::SilentHome(node) | Cause::DownNode(node) | Cause::LockedHost(node) => {
                Some(&node.id)
            }
            _ => None,
        }
    }

    pub(crate) fn is_for_unready_data(&self) -> bool {
        matches!(
            self.cause,
            Cause::AwaitedVolume(_) | Cause::SilentHome(_) | Cause::Move(_)
        )
    }

    pub(crate) fn is_for_command(&self) -> bool {
        matches!(
            self.cause,
            Cause::Turn(_) | Cause::ReleaseCommand | Cause::EarlierCommand
        )
    }

    /// Returns true if the task waits for a dependency or a disruption budget, both of which are
    /// configured with service labels.
    pub(crate) fn is_for_label(&self) -> bool {
        matches!(self.cause, Cause::Dependency(_) | Cause::Budget(_))
    }

    /// Returns true if the task waits for a dependency that is missing, stopped or scaled to 0.
    pub(crate) fn lacks_dependency(&self) -> bool {
        matches!(&self.cause, Cause::Dependency(awaited) if awaited.state != State::NotReady)
    }

    /// Returns the task's error as the API shows it. For a pending task, the stored error remains
    /// the prefix, because scripts match on Docker's wording, such as "no suitable node".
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
            Cause::Move(_) => self.to_string(),
            _ if self.pending_reason().is_some() => stored.clone(),
            _ => self.to_string(),
        }
    }

    /// Classifies a pending task for metrics. Returns `None` if the task has been assigned, or does
    /// not need a node yet.
    pub(crate) fn pending_reason(&self) -> Option<PendingReason> {
        if task::observed_state(&self.task) >= ASSIGNED {
            return None;
        }
        if self.is_for_data() {
            return Some(PendingReason::Volume);
        }

        let rejections = self.survey.iter().flat_map(|survey| &survey.rejections);
        let closest = rejections
            .map(|group| PendingReason::from(group.filter))
            .min();
        Some(match self.cause {
            Cause::Dependency(_) | Cause::Budget(_) => return None,
            Cause::Allocation(Some(AllocationFailure::FreeAddress)) => PendingReason::Addresses,
            Cause::Allocation(_) => PendingReason::Allocation,
            Cause::Node { .. } => closest.unwrap_or(PendingReason::NoNode),
            _ => PendingReason::Queued,
        })
    }

    /// Returns a sentence about the task, which is one of `count` that wait for the same reason.
    pub(crate) fn describe(&self, count: u64) -> String {
        let mut subject = format!("task {}", short_task_name(&self.task));
        if count > 1 {
            subject += &format!(" (and {} more)", count - 1);
        }

        if matches!(self.cause, Cause::ReleaseCommand | Cause::EarlierCommand) {
            self.to_string()
        } else if self.is_for_data()
            || matches!(self.cause, Cause::DownNode(_) | Cause::LockedHost(_))
        {
            format!("{subject} {self}")
        } else if self.pending_reason().is_some() {
            format!("{subject} is pending: {self}")
        } else {
            format!("{subject} is not running: {self}")
        }
    }

    /// Says why the task is unschedulable, and which tasks are in its way.
    fn refusal(&self, holders: &[Arc<Task>]) -> String {
        match self.obstacles(holders) {
            Some((opening, details)) => format!("{opening}{details}"),
            None => self.task.status().err.clone(),
        }
    }

    /// Returns the prefix and the details of the message for an unschedulable task, if the
    /// placement filters were run.
    fn obstacles(&self, holders: &[Arc<Task>]) -> Option<(&'static str, String)> {
        let spec = self.task.spec();
        let survey = self.survey.as_ref().filter(|survey| survey.suitable == 0)?;

        // If the task is bound to one node, only that node's rejection is of interest.
        let has_one_node = !self.task.node_id.is_empty() || self.is_for_data();
        let rejection = survey
            .rejections
            .iter()
            .find(|group| !has_one_node || group.filter != Filter::Volume);
        let (opening, mut text) = match rejection {
            Some(only) if has_one_node => ("its node cannot take it: ", text::reason(only, spec)),
            Some(_) => (
                "no suitable node: ",
                text::reasons(&survey.rejections, spec),
            ),
            None if has_one_node => ("", "its node is gone".to_owned()),
            None => ("", "there are no nodes".to_owned()),
        };

        if !holders.is_empty() {
            let names: Vec<String> = holders
                .iter()
                .take(NAMED_TASKS_MAX)
                .map(|holder| short_task_name(holder))
                .collect();
            text += &format!("; held by {}", names.join(", "));
        }
        if holders.len() > NAMED_TASKS_MAX {
            text += " and others";
        }
        Some((opening, text))
    }
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let status = self.task.status();
        let name = node_display_name;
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
                "waits for {}, which {} on node {}",
                describe_volumes(&[&volume.name]),
                volume.condition(),
                volume.node_name
            ),
            Cause::SilentHome(node) => write!(
                f,
                "waits for its data on node {}, which has not answered since the restore",
                name(node)
            ),
            Cause::Move(stored) if stored.is_cancelled => write!(
                f,
                "waits because node {} has a partial copy of its data",
                stored.target_name
            ),
            Cause::Move(stored) => write!(
                f,
                "waits until the data of {} has moved from node {} to node {}",
                stored.name(),
                stored.source_name,
                stored.target_name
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
            Cause::Rival(task) => write!(
                f,
                "waits for task {}, which runs a database on the same files",
                short_task_name(task)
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
            Cause::DownNode(node) => write!(
                f,
                "waits for node {}, which is down and may still be running it",
                name(node)
            ),
            Cause::LockedHost(node) => write!(
                f,
                "waits for node {}, whose manager is locked; the replica's container there still \
                 writes to its mounts",
                name(node)
            ),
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
