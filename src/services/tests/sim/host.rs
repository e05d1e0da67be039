//! A model of a host with a Docker Engine.
//!
//! A container needs its whole stop grace period to stop, and the start period of its health check
//! to become healthy. A job's container completes by itself. Otherwise the image decides:
//!
//! | Image | Behaviour |
//! |---|---|
//! | `missing` | cannot be pulled |
//! | `unhealthy` | starts, and fails without having been reported as running |
//! | `crashes` | fails soon after it has become healthy |
//! | `exits` | is reported as running, and at once as complete |
//! | `hangs` | never becomes healthy; a job never completes |
//! | `large…` | takes 15 s to pull |
//! | `draft…` | cannot be pulled until it has been pushed |
//! | any other | runs until it is stopped |
//!
//! A release command takes the place of the image's name, once the image is pulled. The command
//! `slow` succeeds after 25 s.
//!
//! In a story, a container can need another service; see [`needed_service`].
//!
//! In a story, a host also has the delays of Engine 28; see [`Host::has_engine_delays`].
//!
//! Docker's manager has been recorded with these hosts. After a change that could alter what they do
//! in a story, raise [`MODEL_VERSION`] and record again; see [`super::compare`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::clock::host_time;
use super::mounts::Mounts;
use super::programs::holds_database;
use super::{Trace, files};
use crate::api::time;
use crate::api::types::assignment::Item;
use crate::api::types::assignment_change::AssignmentAction;
use crate::api::types::port_config::PublishMode;
use crate::api::types::update_task_status_request::TaskStatusUpdate;
use crate::api::types::{
    AssignmentsMessage, Task, TaskSpec, TaskState, TaskStatus, assignments_message, mount,
};

/// The version of the behaviour of the hosts, their agents and the operator of a story.
pub(super) const MODEL_VERSION: u32 = 2;

pub(super) const BAD_IMAGES: [&str; 5] = ["missing", "unhealthy", "crashes", "exits", "hangs"];
/// The error in every report of [`Host::forge_report`].
pub(super) const FORGED: &str = "forged";
pub(super) const SLOT_TEMPLATE: &str = "{{.Task.Slot}}";
/// The start of the environment variable that names the service which a container needs.
pub(super) const NEEDS_PREFIX: &str = "NEEDS=";
/// The variable that the setting `variable=secret` adds.
pub(super) const FILLED_VARIABLE: &str =
    r#"FILLED={{secret "secret" | trim}} for {{.Service.Name}} in zone {{.Node.Labels.zone}}."#;

/// Time after which a container that has not reached the service which it needs is unhealthy.
const NEED_TIMEOUT: Duration = Duration::from_secs(30);
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(5);
const PULL_TIME: Duration = Duration::from_secs(2);
const LARGE_PULL_TIME: Duration = Duration::from_secs(15);
/// Longer than the deadline of a drain.
const HUGE_PULL_TIME: Duration = Duration::from_secs(240);
/// The least time that it takes to create, start or stop a container.
const STEP_TIME: Duration = Duration::from_millis(150);
/// The run time of a job, and of the image `crashes`.
const SHORT_RUN: Duration = Duration::from_secs(2);
const SLOW_RUN: Duration = Duration::from_secs(25);
/// Time for which a task waits until its node has an address in each of its networks.
const ATTACHMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which an agent leaves a task alone after a change of the task has interrupted a pull, a
/// start or the wait for its process. Source: SwarmKit's `agent/task.go`.
const INTERRUPTION_DELAY: Duration = Duration::from_secs(1);
/// Time that an Engine gives the other nodes' load balancers before it stops a task that has a
/// network, even one that has never started. Source: moby's `defaultGossipConvergeDelay`.
const GOSSIP_DELAY: Duration = Duration::from_secs(2);

/// Returns the time in which a host that lacks an image pulls it, or fails to.
pub(super) fn pull_time(image: &str) -> Duration {
    if image.starts_with("large") {
        LARGE_PULL_TIME
    } else if image == "huge" {
        HUGE_PULL_TIME
    } else {
        PULL_TIME
    }
}

/// Returns the time in which a host that has these images creates a task's container.
fn preparation_time(task: &Task, images: &BTreeSet<String>) -> Duration {
    let image = &task.spec().container().image;
    if images.contains(image) {
        STEP_TIME
    } else {
        pull_time(image)
    }
}

pub(super) fn is_in_registry(image: &str, pushed: &BTreeSet<String>) -> bool {
    image != "missing" && (!image.starts_with("draft") || pushed.contains(image))
}

/// Returns the service that a container's health check must reach, such as a web server's database.
/// Only the start waits for it. Later outages are taken to be shorter than the check's retries.
pub(super) fn needed_service(spec: &TaskSpec) -> Option<&str> {
    let mut variables = spec.container().env.iter();
    variables.find_map(|variable| variable.strip_prefix(NEEDS_PREFIX))
}

/// The data that one task has written to a volume, named by the task's ID.
pub(super) type Row = String;

/// A named local volume or a host directory, as one task mounts it.
pub(super) struct VolumeMount {
    pub name: String,
    pub is_directory: bool,
    pub is_writable: bool,
    pub is_per_slot: bool,
    /// False for a share, and for a volume without a name.
    pub is_local: bool,
    /// Whether a database server keeps its files there.
    pub is_database: bool,
}

pub(super) fn volume_mounts(spec: &TaskSpec, slot: u64) -> Vec<VolumeMount> {
    let mounts = spec.container().mounts.iter();
    mounts
        .filter(|mount| matches!(mount.r#type(), mount::Type::Volume | mount::Type::Bind))
        .filter(|mount| !mount.source.ends_with(".sock"))
        .map(|mount| VolumeMount {
            name: mount.source.replace(SLOT_TEMPLATE, &slot.to_string()),
            is_directory: mount.r#type() == mount::Type::Bind,
            is_writable: !mount.readonly,
            is_per_slot: mount.source.contains(SLOT_TEMPLATE),
            is_local: files::is_local(mount),
            is_database: holds_database(spec.container(), mount),
        })
        .collect()
}

/// Returns the mounts of a task without its host directories.
pub(super) fn named_volumes(task: &Task) -> impl Iterator<Item = VolumeMount> {
    let mounts = volume_mounts(task.spec(), task.slot).into_iter();
    mounts.filter(|mount| !mount.is_directory)
}

/// Returns true for [`FILLED_VARIABLE`], whether or not it has been filled in.
pub(super) fn is_filled_variable(entry: &str) -> bool {
    entry.starts_with("FILLED=")
}

/// Returns the environment of a spec or of a host's task, as the operator has written it.
pub(super) fn written_env(spec: &TaskSpec) -> Vec<String> {
    let mut env = spec.container().env.clone();
    for entry in env.iter_mut().filter(|entry| is_filled_variable(entry)) {
        FILLED_VARIABLE.clone_into(entry);
    }
    env
}

pub(super) fn service_name(task: &Task) -> &str {
    &task.service_annotations().name
}

/// Returns a name such as `db.1.x7k`.
pub(super) fn task_name(task: &Task) -> String {
    format!("{}.{}.{}", service_name(task), task.slot, &task.id[..3])
}

pub(super) fn host_ports(task: &Task) -> impl Iterator<Item = u32> {
    let ports = task.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    ports
        .filter(|port| port.publish_mode() == PublishMode::Host)
        .map(|port| port.published_port)
}

/// A fault of Engine 29.7 that strikes one task while it is prepared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EngineFault {
    /// The pull times out. The Engine keeps reporting that, and never pulls again.
    PullTimeout,
    /// The Engine rejects the task, because it has interrupted its own work.
    Cancellation,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Preparing,
    /// The container has no process, and waits to be started or shut down.
    Prepared,
    /// The process runs, but is not healthy yet.
    Starting,
    Running,
    /// The process has been signalled, and runs on.
    Stopping,
    Ended,
}

/// The times of a task's process, which outlive its container.
#[derive(Clone, Copy, Default)]
pub(super) struct Process {
    pub was_prepared: bool,
    pub healthy_at: Option<Instant>,
    /// `None` unless the process has ended by itself.
    pub exited_at: Option<Instant>,
    pub has_succeeded: bool,
}

/// The parts of a host on which its containers depend.
struct Surroundings<'a> {
    used_ports: BTreeSet<u32>,
    mounts: &'a Mounts,
    addresses: &'a BTreeMap<String, String>,
    files: &'a BTreeMap<String, Vec<u8>>,
    broken_revisions: &'a BTreeSet<(String, String)>,
    reachable_services: &'a BTreeSet<String>,
}

pub(super) struct Container {
    /// The task as it was last assigned.
    pub task: Arc<Task>,
    /// The environment of the first assignment. An Engine ignores later changes.
    pub env: Vec<String>,
    pub phase: Phase,
    /// The start of the phase.
    pub since: Instant,
    /// The time at which the phase ends by itself.
    until: Option<Instant>,
    /// The end of the Engine's delay before a stop. Until then the process runs on, and the agent
    /// reports nothing about it, not even its exit.
    stop_at: Option<Instant>,
    pub is_assigned: bool,
    pub status: TaskStatus,
    is_reported: bool,
    /// Whether the host lacks the image and cannot get it.
    is_pull_failing: bool,
    fault: Option<EngineFault>,
    /// Whether the container was deleted while it was prepared. The Engine notices at its start.
    is_lost: bool,
    /// Whether the host lacked one of the task's secrets at the start, which then fails at once.
    lacks_secret: bool,
}

impl Container {
    fn is_live(&self) -> bool {
        matches!(
            self.phase,
            Phase::Starting | Phase::Running | Phase::Stopping
        )
    }

    pub(super) fn must_stop(&self) -> bool {
        !self.is_assigned || self.task.desired_state >= TaskState::Shutdown as i32
    }

    fn enter(&mut self, phase: Phase, duration: Option<Duration>) {
        self.phase = phase;
        self.since = Instant::now();
        self.until = duration.map(|duration| self.since + duration);
    }

    fn report(&mut self, state: TaskState, err: &str) {
        if self.stop_at.is_some() {
            return;
        }
        self.status = TaskStatus {
            state: state as i32,
            timestamp: Some(host_time()),
            err: err.to_owned(),
            ..Default::default()
        };
        self.is_reported = false;
    }

    fn end(&mut self, state: TaskState, err: &str) {
        if self.stop_at.is_some() {
            return self.enter(Phase::Prepared, None);
        }
        self.enter(Phase::Ended, None);
        self.report(state, err);
    }

    /// Returns true if the node has an address in each of the task's networks.
    fn is_attached(&self, addresses: &BTreeMap<String, String>) -> bool {
        let mut networks = self.task.networks.iter();
        networks.all(|it| addresses.contains_key(&it.network().id))
    }

    /// Applies a new desired state to a task that is being prepared. Its pull continues, but an
    /// Engine gives up its wait for the node's addresses.
    fn interrupt_preparation(&mut self, addresses: &BTreeMap<String, String>) {
        if self.is_attached(addresses) {
            self.until = self.until.max(Some(Instant::now() + INTERRUPTION_DELAY));
        } else {
            self.end(TaskState::Rejected, "node is missing network attachments");
        }
    }

    /// Begins the Engine's delay before a stop, unless it has begun already.
    fn delay_stop(&mut self) {
        let mut stop_at = Instant::now();
        match self.phase {
            Phase::Stopping | Phase::Ended => return,
            Phase::Prepared => {}
            // The agent removes the container of an unassigned task without a pause.
            _ if !self.is_assigned => {}
            _ => stop_at += INTERRUPTION_DELAY,
        }
        if !self.task.networks.is_empty() {
            stop_at += GOSSIP_DELAY;
        }
        self.stop_at.get_or_insert(stop_at);
    }

    /// Enters the next phase, if it is time to.
    fn step(&mut self, images: &mut BTreeSet<String>, host: &Surroundings<'_>) {
        let task = self.task.clone();
        let spec = task.spec().container();
        let mut broken = host.broken_revisions.iter();
        let program =
            if broken.any(|(name, image)| name == service_name(&task) && *image == spec.image) {
                "crashes"
            } else {
                spec.args.first().unwrap_or(&spec.image).as_str()
            };

        let is_attached = self.is_attached(host.addresses);
        let lacks_service =
            needed_service(task.spec()).is_some_and(|name| !host.reachable_services.contains(name));
        let was_delayed = self.stop_at.take_if(|at| *at <= Instant::now()).is_some();
        let stops_now = self.must_stop() && self.stop_at.is_none();
        let is_due = self.until.is_some_and(|until| until <= Instant::now());
        let has_volumes = task
            .volumes
            .iter()
            .all(|it| host.mounts.published(&it.id).is_some());

        match self.phase {
            // An order to stop comes before anything else.
            Phase::Preparing | Phase::Prepared if stops_now => self.end(TaskState::Shutdown, ""),
            Phase::Prepared if self.must_stop() => {}
            Phase::Starting | Phase::Running if stops_now => {
                let exits_at = self
                    .until
                    .filter(|_| self.phase == Phase::Running || program == "unhealthy");
                let grace = time::to_std_or_zero(spec.stop_grace_period.as_ref());
                self.enter(Phase::Stopping, Some(grace.max(STEP_TIME)));
                if was_delayed && exits_at.is_some() {
                    self.until = self.until.min(exits_at);
                }
            }

            // A prepared container starts once it has its volumes and has been told to run.
            Phase::Preparing | Phase::Prepared if !has_volumes => self.until = None,
            Phase::Preparing if self.until.is_none() => {
                self.until = Some(Instant::now() + STEP_TIME)
            }
            Phase::Prepared if task.desired_state < TaskState::Running as i32 => {}
            Phase::Prepared if self.is_lost => self.end(TaskState::Failed, "No such container"),
            Phase::Prepared if host_ports(&task).any(|port| host.used_ports.contains(&port)) => {
                self.end(
                    TaskState::Failed,
                    "starting container failed: port is already allocated",
                );
            }
            Phase::Prepared => {
                let period = spec
                    .healthcheck
                    .as_ref()
                    .and_then(|check| check.start_period);
                let period = time::to_std_or_zero(period.as_ref());
                self.enter(Phase::Starting, Some(period.max(STEP_TIME)));
                self.report(TaskState::Starting, "");
                let mut secrets = spec.secrets.iter();
                self.lacks_secret = secrets.any(|it| !host.files.contains_key(&it.secret_id));
            }
            Phase::Starting if self.lacks_secret => self.end(TaskState::Failed, "secret not found"),

            // All other steps happen when the time of the phase is up.
            _ if !is_due => {}
            Phase::Preparing if !is_attached && self.since.elapsed() < ATTACHMENT_TIMEOUT => {
                self.until = Some(Instant::now() + STEP_TIME)
            }
            Phase::Preparing if !is_attached => {
                self.end(TaskState::Rejected, "node is missing network attachments")
            }
            Phase::Preparing if self.fault == Some(EngineFault::PullTimeout) => {
                // The text varies, as it does with the port of each name lookup.
                let port = 40_000 + self.since.elapsed().as_secs() / 20;
                let error = format!("failed to resolve reference: read udp :{port}: i/o timeout");
                self.report(TaskState::Preparing, &error);
                self.until = Some(Instant::now() + Duration::from_secs(1));
            }
            Phase::Preparing if self.fault == Some(EngineFault::Cancellation) => {
                self.end(TaskState::Rejected, "Canceled: context canceled")
            }
            Phase::Preparing if self.is_pull_failing => {
                self.end(TaskState::Rejected, "No such image")
            }
            Phase::Preparing => {
                images.insert(spec.image.clone());
                self.enter(Phase::Prepared, None);
                self.report(TaskState::Ready, "");
            }

            // The program decides whether the container becomes healthy, and how it ends.
            Phase::Starting if program == "unhealthy" => {
                self.end(TaskState::Failed, "unhealthy container")
            }
            Phase::Starting if program == "hangs" && task.job_iteration.is_none() => {
                self.until = None
            }
            Phase::Starting if lacks_service && self.since.elapsed() < NEED_TIMEOUT => {
                self.until = Some(Instant::now() + Duration::from_secs(1))
            }
            Phase::Starting if lacks_service => self.end(TaskState::Failed, "unhealthy container"),
            Phase::Starting => {
                let run_time = match program {
                    "slow" => Some(SLOW_RUN),
                    "exits" => Some(Duration::from_millis(20)),
                    "crashes" => Some(SHORT_RUN),
                    "hangs" => None,
                    _ => task.job_iteration.map(|_| SHORT_RUN),
                };
                self.enter(Phase::Running, run_time);
                self.report(TaskState::Running, "");
            }
            Phase::Running if program == "crashes" => {
                self.end(TaskState::Failed, "task: non-zero exit (1)")
            }
            Phase::Running => self.end(TaskState::Complete, ""),
            Phase::Stopping => self.end(TaskState::Shutdown, ""),
            Phase::Ended => {}
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Power {
    On,
    Off,
    /// Off for good, and without its disk.
    Destroyed,
}

pub(super) struct Host {
    pub id: String,
    pub hostname: String,
    pub architecture: String,
    pub power: Power,
    is_plugged_in: bool,
    /// The number of losses of link or power. A connection survives none.
    pub outages: u64,
    /// The agent's last session, which it tries to resume.
    pub session_id: String,
    /// When the agent last asked for a session, or got one.
    pub registered_at: Option<Instant>,
    /// The times of the heartbeats that a leader has answered.
    pub heartbeats: Vec<Instant>,
    /// The node's own addresses, by network ID.
    pub addresses: BTreeMap<String, String>,
    /// The data of its secrets and configs, by ID.
    pub files: BTreeMap<String, Vec<u8>>,
    /// By task ID.
    pub processes: BTreeMap<String, Process>,
    /// The size of the host. Each processor comes with a gigabyte, and the first few with a GPU.
    pub cpus: i64,
    pub volumes: BTreeMap<String, BTreeSet<Row>>,
    pub mounts: Mounts,
    /// The number of cluster volumes that its plugins can attach, where 0 means any. `None` if it
    /// has no plugins.
    pub volumes_max: Option<i64>,
    /// The names of the services of which a container has ended by itself.
    pub exited_services: BTreeSet<String>,
    /// Whether tasks wait for [`INTERRUPTION_DELAY`] and [`GOSSIP_DELAY`], and pull again after a
    /// reboot. Stories need that, because their sleeps race with the hosts: a drained web server
    /// gets its signal only after 3 s. Scripts leave it out, so that their times are the managers'.
    pub has_engine_delays: bool,
    pub reaches_registry: bool,
    /// False while the host of the only manager is off.
    pub reaches_manager: bool,
    /// The `draft…` images that the registry has.
    pub pushed_images: BTreeSet<String>,
    /// The pairs of a service's name and an image that have begun to behave like `crashes`.
    pub broken_revisions: BTreeSet<(String, String)>,
    /// The services that have a healthy container on a host that is online. Only stories set this.
    pub reachable_services: BTreeSet<String>,
    /// The ports of processes that are not tasks.
    pub foreign_ports: BTreeSet<u32>,
    /// Whether each new container takes at least as long as one of a large image.
    pub is_overloaded: bool,
    /// The faults that strike the next tasks, one each.
    pub engine_faults: Vec<EngineFault>,
    pub images: BTreeSet<String>,
    forged_reports: Vec<TaskStatusUpdate>,
    /// In the order of their assignment.
    pub containers: Vec<Container>,
    pub wake_engine: Arc<Notify>,
    pub wake_agent: Arc<Notify>,
}

impl Host {
    pub(super) const CPUS: i64 = 16;

    pub(super) fn new(id: &str, hostname: &str) -> Host {
        Host {
            id: id.to_owned(),
            hostname: hostname.to_owned(),
            architecture: "x86_64".to_owned(),
            power: Power::On,
            is_plugged_in: true,
            outages: 0,
            session_id: String::new(),
            registered_at: None,
            heartbeats: Vec::new(),
            addresses: BTreeMap::new(),
            files: BTreeMap::new(),
            processes: BTreeMap::new(),
            cpus: Host::CPUS,
            volumes: BTreeMap::new(),
            mounts: Mounts::default(),
            volumes_max: Some(0),
            exited_services: BTreeSet::new(),
            has_engine_delays: false,
            reaches_registry: true,
            reaches_manager: true,
            pushed_images: BTreeSet::new(),
            broken_revisions: BTreeSet::new(),
            reachable_services: BTreeSet::new(),
            foreign_ports: BTreeSet::new(),
            is_overloaded: false,
            engine_faults: Vec::new(),
            images: BTreeSet::new(),
            forged_reports: Vec::new(),
            containers: Vec::new(),
            wake_engine: Arc::default(),
            wake_agent: Arc::default(),
        }
    }

    pub(super) fn is_online(&self) -> bool {
        self.power == Power::On && self.is_plugged_in
    }

    pub(super) fn has_session(&self) -> bool {
        let is_recent = |at: &Instant| at.elapsed() <= HEARTBEAT_PERIOD;
        self.is_online() && self.heartbeats.last().is_some_and(is_recent)
    }

    pub(super) fn live_containers(&self) -> impl Iterator<Item = &Container> {
        self.containers
            .iter()
            .filter(|container| container.is_live())
    }

    pub(super) fn has_row(&self, volume: &str, row: &str) -> bool {
        self.volumes
            .get(volume)
            .is_some_and(|rows| rows.contains(row))
    }

    pub(super) fn unplug(&mut self) {
        self.is_plugged_in = false;
        self.break_connection();
    }

    pub(super) fn plug_in(&mut self) {
        self.is_plugged_in = true;
        self.wake_agent.notify_one();
    }

    /// Ends all processes. After the next boot, the Engine resumes its tasks without a session.
    pub(super) fn power_off(&mut self) {
        if self.power == Power::On {
            self.power = Power::Off;
            for container in self.containers.iter_mut().filter(|it| it.is_live()) {
                container.end(TaskState::Failed, "task: non-zero exit (255)");
            }
            self.prune();
            self.mounts = Mounts::default();
            self.session_id.clear();
            self.break_connection();
        }
    }

    /// Deletes the containers that have not been started.
    pub(super) fn prune(&mut self) {
        for container in &mut self.containers {
            container.is_lost |= container.phase == Phase::Prepared;
        }
    }

    /// Ends all processes. The Engine forgets its tasks, and what it has not reported.
    pub(super) fn shut_down(&mut self) {
        self.power_off();
        self.containers.clear();
    }

    pub(super) fn boot(&mut self) {
        if self.power == Power::Off {
            self.power = Power::On;
            for container in &mut self.containers {
                if self.has_engine_delays && container.phase == Phase::Preparing {
                    let duration = preparation_time(&container.task, &self.images);
                    container.enter(Phase::Preparing, Some(duration));
                }
            }
            self.wake_engine.notify_one();
            self.wake_agent.notify_one();
        }
    }

    pub(super) fn destroy(&mut self) {
        self.power_off();
        self.power = Power::Destroyed;
        self.volumes.clear();
    }

    /// Changes the number of processors, which the agent reports in a new session.
    pub(super) fn resize(&mut self, cpus: i64) {
        if self.cpus != cpus {
            self.cpus = cpus;
            self.break_connection();
        }
    }

    /// Enables or disables the plugins, which the agent reports in a new session.
    pub(super) fn set_plugins(&mut self, volumes_max: Option<i64>) {
        if self.volumes_max != volumes_max {
            self.volumes_max = volumes_max;
            self.break_connection();
        }
    }

    fn break_connection(&mut self) {
        self.mounts.reports.clear();
        self.outages += 1;
        self.wake_agent.notify_one();
    }

    /// Ends the processes of the selected tasks with `state`.
    pub(super) fn kill(&mut self, state: TaskState, selects: impl Fn(&Task) -> bool) {
        for container in &mut self.containers {
            if container.is_live() && selects(&container.task) {
                container.end(state, "");
                let process = self.processes.entry(container.task.id.clone()).or_default();
                process.exited_at = Some(container.since);
                process.has_succeeded = state == TaskState::Complete;
                self.exited_services
                    .insert(service_name(&container.task).to_owned());
                self.wake_agent.notify_one();
            }
        }
    }

    /// Queues a report of every task, which an Engine sends without waiting for its assignments.
    pub(super) fn begin_session(&mut self) {
        for container in &mut self.containers {
            container.is_reported = false;
        }
    }

    /// Applies assignments. The container of a task that is no longer assigned stops in the
    /// background, and delays no other.
    pub(super) fn assign(&mut self, message: AssignmentsMessage) {
        // A complete message withdraws everything that it does not list.
        if message.r#type == assignments_message::Type::Complete as i32 {
            self.files.clear();
            for container in &mut self.containers {
                container.is_assigned = false;
                container.is_reported = false;
            }
        }

        for change in message.changes {
            let action = change.action();
            let is_removal = action == AssignmentAction::Remove;
            let task = match change.assignment.and_then(|it| it.item) {
                Some(Item::Task(task)) => task,
                Some(Item::Volume(volume)) => {
                    self.mounts.assign(action, volume);
                    continue;
                }
                Some(Item::Secret(secret)) => {
                    self.assign_file(action, &secret.id, &secret.spec().data);
                    continue;
                }
                Some(Item::Config(config)) => {
                    self.assign_file(action, &config.id, &config.spec().data);
                    continue;
                }
                None => continue,
            };

            let task: Arc<Task> = Arc::from(task);
            match self.containers.iter_mut().find(|it| it.task.id == task.id) {
                Some(container) if is_removal => container.is_assigned = false,
                Some(container) => {
                    container.is_assigned = true;
                    let desired_state = task.desired_state.max(container.task.desired_state);
                    if self.has_engine_delays
                        && container.phase == Phase::Preparing
                        && desired_state != container.task.desired_state
                    {
                        container.interrupt_preparation(&self.addresses);
                    }
                    // A container keeps its spec if it is assigned as a placeholder.
                    if !task.service_id.is_empty() {
                        container.task = task;
                    }
                    Arc::make_mut(&mut container.task).desired_state = desired_state;
                }
                None if is_removal => {}
                None => self.accept(task),
            }
        }

        if self.has_engine_delays {
            let stopped = self.containers.iter_mut().filter(|it| it.must_stop());
            stopped.for_each(Container::delay_stop);
        }
        self.wake_engine.notify_one();
    }

    fn assign_file(&mut self, action: AssignmentAction, id: &str, data: &[u8]) {
        match action {
            AssignmentAction::Update => self.files.insert(id.to_owned(), data.to_vec()),
            AssignmentAction::Remove => self.files.remove(id),
        };
    }

    /// Continues an unknown task from the state that the managers have stored.
    fn accept(&mut self, task: Arc<Task>) {
        let image = &task.spec().container().image;
        let has_image = self.images.contains(image);
        let can_pull = self.reaches_registry && is_in_registry(image, &self.pushed_images);
        let is_pull_failing = !has_image && !can_pull;
        let mut container = Container {
            phase: Phase::Ended,
            since: Instant::now(),
            until: None,
            stop_at: None,
            is_assigned: true,
            status: task.status().clone(),
            is_reported: false,
            is_pull_failing,
            fault: None,
            is_lost: false,
            lacks_secret: false,
            env: task.spec().container().env.clone(),
            task,
        };

        match container.status.state() {
            state if state > TaskState::Running => {}
            _ if container.must_stop() && self.has_engine_delays => {
                container.enter(Phase::Prepared, None)
            }
            _ if container.must_stop() => container.end(TaskState::Shutdown, ""),
            TaskState::Starting | TaskState::Running => {
                container.end(TaskState::Failed, "No such container")
            }
            _ => {
                let mut duration = preparation_time(&container.task, &self.images);
                if self.is_overloaded {
                    duration = duration.max(LARGE_PULL_TIME);
                }
                container.fault = self.engine_faults.pop();
                container.enter(Phase::Preparing, Some(duration));
                container.report(TaskState::Preparing, "");
            }
        }
        self.containers.push(container);
    }

    /// Advances the containers until one starts its process, and returns that one's task.
    pub(super) fn step(&mut self, trace: &mut Trace) -> Option<Arc<Task>> {
        self.containers
            .retain(|it| it.is_assigned || it.phase != Phase::Ended);

        let mut used_ports = self.foreign_ports.clone();
        used_ports.extend(self.live_containers().flat_map(|it| host_ports(&it.task)));
        let surroundings = Surroundings {
            used_ports,
            mounts: &self.mounts,
            addresses: &self.addresses,
            files: &self.files,
            broken_revisions: &self.broken_revisions,
            reachable_services: &self.reachable_services,
        };

        for container in &mut self.containers {
            while container.phase != Phase::Ended {
                let before = container.phase;
                container.step(&mut self.images, &surroundings);
                if container.phase == before {
                    if container.fault.is_some() {
                        self.wake_agent.notify_one();
                    }
                    break;
                }

                self.wake_agent.notify_one();
                if container.phase == Phase::Ended && !container.must_stop() {
                    self.exited_services
                        .insert(service_name(&container.task).to_owned());
                }

                // Keep what the oracle needs to know after the container is gone.
                let process = self.processes.entry(container.task.id.clone()).or_default();
                match (before, container.phase) {
                    (_, Phase::Prepared) => process.was_prepared = true,
                    (_, Phase::Running) => process.healthy_at = Some(container.since),
                    (Phase::Starting | Phase::Running, Phase::Ended) => {
                        process.exited_at = Some(container.since);
                        process.has_succeeded = container.status.state() == TaskState::Complete;
                    }
                    _ => {}
                }

                let name = task_name(&container.task);
                trace.log(format_args!("{}: {name} {:?}", self.id, container.phase));
                if container.phase == Phase::Starting {
                    return Some(container.task.clone());
                }
            }
        }
        None
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        let of_containers = self
            .containers
            .iter()
            .flat_map(|it| [it.until, it.stop_at])
            .flatten();
        of_containers.chain(self.mounts.next_due()).min()
    }

    /// Queues a report about a running task that the managers must ignore: an earlier state if the
    /// task is on this host, and otherwise a failure.
    pub(super) fn forge_report(&mut self, task: &Task) {
        let state = if task.node_id == self.id {
            TaskState::Preparing
        } else {
            TaskState::Failed
        };
        self.forged_reports.push(TaskStatusUpdate {
            task_id: task.id.clone(),
            status: Some(TaskStatus {
                state: state as i32,
                timestamp: Some(host_time()),
                err: FORGED.to_owned(),
                ..Default::default()
            }),
        });
        self.wake_agent.notify_one();
    }

    /// Returns the newest status of each task that has changed in this session.
    pub(super) fn take_reports(&mut self) -> Vec<TaskStatusUpdate> {
        let mut updates = Vec::from_iter(self.forged_reports.pop());
        for container in &mut self.containers {
            if container.is_assigned && !container.is_reported {
                container.is_reported = true;
                updates.push(TaskStatusUpdate {
                    task_id: container.task.id.clone(),
                    status: Some(container.status.clone()),
                });
            }
        }
        updates
    }
}
