//! A simulation of a whole cluster in virtual time.
//!
//! The real Control service, dispatcher and leader loops ([`managers`]) run on one thread against
//! model hosts ([`host`], [`agent`]). The hosts hold the truth: containers that run on while they
//! are cut off and that stop slowly, volumes with rows, ports and images. The [`oracle`] judges
//! every start of a container and every commit, and [`recovery`] judges the end state. Cluster
//! volumes have a model disk service ([`disks`]) and node side ([`mounts`]). The [`programs`] of a
//! [`stack_file`] keep [`files`] in directories, behind links and on shares.
//!
//! Every run is a [`script`]. [`random`] derives one from a seed, and shrinks it if it fails.
//! [`compare`] runs the same hosts against Docker's manager, to find rules that are wrong.
//!
//! | Variable | Test | Effect |
//! |---|---|---|
//! | `SWARM_TEST_SEED=7` or `0..500` | `rules_hold` | runs these seeds |
//! | `SWARM_TEST_PRINT=1` | `rules_hold` | prints their scripts instead |
//! | `SWARM_TEST_NO_SHRINK=1` | `rules_hold` | only lists the seeds that fail |
//! | `SWARM_TEST_IGNORE=RULE,RULE` | all | runs on after a violation of these rules |
//! | `SWARM_TEST_SCRIPT=FILE` | `services::tests::sim::script` | runs a file, and prints the trace |
//!
//! Run such a test with `make unit T=TEST`.
//!
//! A new event is a command in [`script`] and an entry in the table of [`random`]. A new invariant
//! is a [`Rule`], and a check in the [`oracle`].

mod agent;
mod backups;
mod clock;
mod compare;
mod costs;
mod disks;
mod doctor;
mod drains;
mod files;
mod host;
mod managers;
mod mounts;
mod notifications;
mod operator;
mod oracle;
mod plans;
mod programs;
mod random;
mod recovery;
mod rollouts;
mod script;
mod stack;
mod stack_file;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Write as _};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::api::types::node_spec::Membership;
use crate::api::types::{Node, NodeSpec, Task};
use crate::runtime::sleep_until;
use crate::storage::testutil::TestStore;
use agent::{Agent, Route};
use disks::Disks;
use files::Files;
use host::{Container, Host, Phase, Power, Process};
use managers::Managers;
use oracle::Oracle;

/// Time within which the leader and the connected hosts have reacted to a request.
const REACTION_TIME: Duration = Duration::from_secs(10);

/// An invariant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rule {
    /// A stateful task starts with its data, unless an operator has said otherwise.
    StartsWithData,
    /// A replicated job sees the data of the service whose volume it mounts.
    JobSeesData,
    /// No process misses files that it would find on another host, unless an operator has said so.
    FindsItsFiles,
    /// No database server starts in the directory of another, unless an operator has said so.
    OneServer,
    /// The slots that ran last are those that return.
    SlotsReturn,
    /// A task starts beside its predecessor only if its spec asks for that.
    NoOverlap,
    /// A slot has one runnable task, or two while one replaces the other.
    TasksPerSlot,
    /// An assigned task has no scheduling error.
    NoStaleError,
    /// An update completes only when every slot is current and has outlasted the monitor period.
    CompletesWhenDone,
    /// Start-first stops a serving task only for one that has settled.
    SettlesFirst,
    /// A start-first update waits for room if, and only if, another replacement will free it.
    TakesTurns,
    /// An update or a drain stops a serving task only once the container of its successor exists.
    PreparesFirst,
    /// A drain stops a replica that cannot move only after those that can, and never if the operator
    /// has asked for start-first.
    KeepsWhatCannotMove,
    /// A drain is done only once its node is empty, and then awaits only successors that can start.
    ReportsDrain,
    /// No task is stopped on purpose while the other replicas have used up the disruption budget.
    KeepsQuorum,
    /// An automatic rollback never targets a revision that has failed.
    RollsBackToWhatWorked,
    /// An update ends or names what blocks it, and no update or run outlasts its deadline.
    EndsOrSaysWhy,
    /// A restore gives the specs and data that ran.
    RestoresWhatRan,
    /// A request that changes no setting restarts no task and leaves the rollback target alone.
    ChangesNothing,
    /// A job runs once for each scheduled time, and otherwise only on request.
    RunsWhenAsked,
    /// Only the program's own failures use up restart attempts.
    KeepsAttempts,
    /// A single-node cluster volume is attached to one node at a time.
    AttachedOnce,
    /// A node never reuses its mount of a single-node volume that another node has had since.
    MountsAfresh,
    /// Tasks share a cluster volume only as its access mode allows.
    SharesAsAllowed,
    /// A replica starts only on the member of a group on which it has started before.
    KeepsMember,
    /// A disk is mounted only while it is attached, and is taken from no task that runs.
    CallsInOrder,
    /// No address, disk or attachment outlasts its use, unless a volume was removed by force.
    NoLeak,
    /// An update keeps to its parallelism, delay and order.
    KeepsPace,
    /// The failure action applies exactly when the failure ratio is exceeded.
    FailsAsAsked,
    /// A service has as many slots as its mode asks for.
    KeepsScale,
    /// Restarts keep to their condition, delay and attempts.
    RestartsAsAsked,
    /// A serving task is stopped only for a request or a change of its node.
    StopsForAReason,
    /// A run completes each slot once, within the job's concurrency.
    CompletesOnce,
    /// A task gets a node if, and only if, that node meets its spec.
    PlacedAsAsked,
    /// New replicas spread evenly.
    Spreads,
    /// A container has its reservations and host ports to itself.
    FitsItsHost,
    /// A task leaves a node that can no longer run it.
    LeavesWhenDue,
    /// A node is down if, and only if, it has been silent for its grace period.
    DownWhenSilent,
    /// A connected host and the store agree about its tasks.
    MatchesHosts,
    /// A host has exactly the secrets, configs and credentials of its tasks.
    HoldsItsFiles,
    /// No address, subnet or ingress port is given twice.
    AllocatedOnce,
    /// Tasks, services and nodes get the addresses and ports that they need, and keep them.
    HasItsAddresses,
    /// No secret, config or network is removed while it is used.
    KeepsWhatIsUsed,
    /// No container starts with a removed secret, unless an operator has brought its spec back.
    RevokesSecrets,
    /// Old tasks, old versions and removed networks are deleted.
    CleansUp,
    /// An accepted update is stored. A stale or impossible request is refused.
    KeepsRequests,
    /// An old task is restarted with its spec until a later one may have run, and not afterwards.
    FallsBack,
    /// A spec starts no container and stops none until its release command has succeeded.
    MigratesFirst,
    /// A release command runs to its end, and again only after a failure or the loss of its node.
    MigratesOnce,
    /// A stack runs one release command at a time.
    MigratesAlone,
    /// A task waits until its dependencies are ready, and a restart for two minutes at most.
    StartsInOrder,
    /// A stopped service has no container and raises no alarm.
    StaysStopped,
    /// A restored cluster starts, stops and deletes no container until the operator agrees.
    RestoreAsksFirst,
    /// After a restore, no task starts beside an unknown container or a second writer, or with an
    /// older spec than was deployed during the pause. None is prepared without the volume that a
    /// replaced host had.
    RestoreKeepsData,
    /// Once faults end, every service reaches full scale, if need be through doctor's remedies.
    Recovers,
    /// A service that is below its scale for ten minutes has a finding.
    ReportsShortfall,
    /// A plan says what its action then does on healthy hosts.
    PlansAreTrue,
    /// The leader's memory and the indexes match the stored objects.
    MatchesStore,
    /// No leader service fails, and nothing panics.
    NoCrash,
}

#[derive(Debug, Clone, thiserror::Error)]
#[error("{rule:?}: {detail}")]
struct Violation {
    rule: Rule,
    detail: String,
}

/// The log of a run, up to its first violation.
struct Trace {
    started: Instant,
    text: String,
    violation: Option<Violation>,
    /// If set, violations of all other rules are ignored.
    only_rule: Option<Rule>,
    /// The rules that are no longer checked, after a step of the [`clock`].
    waived_rules: &'static [Rule],
    /// The name of every service that has existed, also in a cluster that was lost since.
    service_names: BTreeSet<String>,
    /// The reason why the current command has found nothing to act on.
    mistake: Option<String>,
}

impl Trace {
    fn new() -> Trace {
        Trace {
            started: Instant::now(),
            text: String::new(),
            violation: None,
            only_rule: None,
            waived_rules: &[],
            service_names: BTreeSet::new(),
            mistake: None,
        }
    }

    fn log(&mut self, event: fmt::Arguments<'_>) {
        if self.violation.is_none() {
            let millis = self.started.elapsed().as_millis();
            writeln!(
                self.text,
                "{:>4}.{:03} {event}",
                millis / 1000,
                millis % 1000
            )
            .unwrap();
        }
    }

    fn violate(&mut self, rule: Rule, detail: impl Display) {
        let ignored = std::env::var("SWARM_TEST_IGNORE").unwrap_or_default();
        if self.only_rule.is_some_and(|only| only != rule)
            || self.waived_rules.contains(&rule)
            || ignored.split(',').any(|name| name == format!("{rule:?}"))
        {
            return;
        }
        let detail = detail.to_string();
        self.violation.get_or_insert(Violation { rule, detail });
    }
}

/// The hosts, by node ID.
type Hosts = BTreeMap<String, Host>;

/// Yields the containers that have a process.
fn live_containers(hosts: &Hosts) -> impl Iterator<Item = &Container> {
    hosts.values().flat_map(Host::live_containers)
}

fn process_of(hosts: &Hosts, task: &Task) -> Process {
    let process = hosts
        .get(&task.node_id)
        .and_then(|host| host.processes.get(&task.id));
    process.copied().unwrap_or_default()
}

/// The owner of model hosts.
trait Site: Send {
    fn hosts(&mut self) -> &mut Hosts;

    /// Advances the containers of a host, and returns when to do so again.
    fn step_host(&mut self, id: &str) -> Option<Instant>;
}

type SharedSite = Arc<Mutex<dyn Site>>;

/// Adds a host to a site, and runs its agent and its Engine in `tasks`.
fn start_host(host: Host, site: SharedSite, route: Route, tasks: &mut JoinSet<()>) {
    let (id, wake_engine) = (host.id.clone(), host.wake_engine.clone());
    site.lock().hosts().insert(id.clone(), host);
    tasks.spawn(Agent::new(&id, site.clone(), route).run());
    tasks.spawn(async move {
        loop {
            let due = site.lock().step_host(&id);
            tokio::select! {
                biased;
                () = wake_engine.notified() => {}
                () = sleep_until(due) => {}
            }
        }
    });
}

/// Everything outside the managers.
struct Model {
    hosts: Hosts,
    disks: Disks,
    files: Files,
    oracle: Oracle,
    trace: Trace,
}

type SharedModel = Arc<Mutex<Model>>;

impl Model {
    fn host(&mut self, id: &str) -> &mut Host {
        self.hosts.get_mut(id).expect("the host exists")
    }

    fn judge_commits(&mut self) {
        self.oracle.judge_commits(&self.hosts, &mut self.trace);
    }
}

impl Site for Model {
    fn hosts(&mut self) -> &mut Hosts {
        &mut self.hosts
    }

    fn step_host(&mut self, id: &str) -> Option<Instant> {
        if self.hosts[id].power != Power::On {
            return None;
        }
        self.step_mounts(id);
        let Model {
            hosts,
            disks,
            files,
            oracle,
            trace,
        } = self;
        oracle.observe_hosts(hosts);
        oracle.judge_assignments(&hosts[id], trace);
        while let Some(started) = hosts.get_mut(id)?.step(trace) {
            files.create_volumes(&started);
            oracle.judge_files(&started, hosts, files, trace);
            oracle.judge_start(&started, hosts, trace);
            disks::judge_start(&started, disks, hosts, trace);
        }
        for container in &hosts[id].containers {
            if container.phase == Phase::Prepared {
                files.create_volumes(&container.task);
            }
        }
        hosts[id].next_due()
    }
}

/// A simulated cluster.
struct Simulation {
    model: SharedModel,
    managers: Managers,
    archive: backups::Archive,
    stack_file: stack_file::StackFile,
    /// The Engines and agents, which end only by panicking.
    host_tasks: JoinSet<()>,
}

impl Simulation {
    /// Creates a cluster with default settings, a leader and no hosts.
    async fn new() -> Simulation {
        let store = TestStore::on_tmpfs();
        let model = Arc::new(Mutex::new(Model {
            hosts: Hosts::new(),
            disks: Disks::default(),
            files: Files::default(),
            oracle: Oracle::new(&store),
            trace: Trace::new(),
        }));
        Simulation {
            managers: Managers::start(store, model.clone()).await,
            model,
            archive: Default::default(),
            stack_file: Default::default(),
            host_tasks: JoinSet::new(),
        }
    }

    /// Adds a host with an empty disk, and creates its node as the CA would.
    async fn join(&mut self, id: &str, hostname: &str) {
        let node = Node {
            id: id.to_owned(),
            spec: Some(NodeSpec {
                membership: Membership::Accepted as i32,
                ..Default::default()
            }),
            ..Default::default()
        };
        let created = self.managers.store.update(|tx| tx.create(node)).await;
        created.expect("create the node");

        let route = Route::Local(self.managers.dispatcher());
        start_host(
            Host::new(id, hostname),
            self.model.clone(),
            route,
            &mut self.host_tasks,
        );
    }

    /// Lets time pass without any request or new fault.
    async fn wait(&self, duration: Duration) {
        sleep(duration).await;
        let is_restored = self.model.lock().oracle.restored.is_some();
        if duration >= REACTION_TIME && !is_restored && self.managers.is_idle().await {
            rollouts::check(self).await;
            stack::check_alarms(self);
            let Model {
                hosts,
                oracle,
                trace,
                ..
            } = &mut *self.model.lock();
            oracle.judge_steady_state(hosts, trace);
            self.managers.check_scheduler(trace);
        }
    }

    fn log(&self, event: impl Display) {
        self.model.lock().trace.log(format_args!("> {event}"));
    }

    fn violate(&self, rule: Rule, detail: impl Display) {
        self.model.lock().trace.violate(rule, detail);
    }

    /// Notes that a command has found nothing to act on, which fails a script unless it is generated.
    fn note_mistake(&self, reason: impl Display) {
        self.model.lock().trace.mistake = Some(reason.to_string());
    }

    fn expect_host(&self, id: &str) {
        if !self.model.lock().hosts.contains_key(id) {
            self.note_mistake(format!("there is no host {id}"));
        }
    }

    /// Returns the first violation so far.
    fn verdict(&mut self) -> Result<(), Violation> {
        if let Some(Err(error)) = self.host_tasks.try_join_next() {
            self.violate(Rule::NoCrash, error);
        }
        self.model
            .lock()
            .trace
            .violation
            .clone()
            .map_or(Ok(()), Err)
    }
}
