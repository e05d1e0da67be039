//! The operator of a story, which behaves like a shell script that ignores errors.
//!
//! | Command | Effect |
//! |---|---|
//! | `cluster hosts=N` | begins a story with the hosts `n1`, `n2`, … |
//! | `deploy`, `update`, `force`, `rollback`, `remove`, `crash`, `wait` | as in a [script](super::super::script); `secret` takes a name, and `needs` the service that the health check must reach |
//! | `drain`, `pause`, `activate`, `remove-node`, `unplug`, `plug-in HOST...` | likewise |
//! | `power-off`, `shut-down`, `boot HOST...` | likewise. With the further word `manager`, the only manager is on that host, or else on one without tasks |
//! | `pick SERVICE` | gives the role `here` to the host of its first replica, and `there` to the emptiest other host |
//! | `await SERVICE TIME` | waits as `timeout TIME docker service update` does |
//! | `await-empty HOST TIME` | polls `docker node ps` until no task runs, for at most this time |
//! | `await-count SERVICE... TIME` | likewise polls `docker service ls`, until it shows all replicas. Without a name, of all services |
//! | `await-ready HOST TIME` | likewise polls `docker node ls`, until the host is ready |
//! | `exec SERVICE` | runs a migration with `docker exec`, if the last `await` or `await-count` has succeeded |
//! | `network NAME [prefix=24]`, `discard NAME` | creates a network; removes a network or a secret |
//! | `build IMAGE HOST`, `push IMAGE` | gives an image to one host, or to the registry |
//! | `break SERVICE` | sends every image that the service has run into a crash loop |
//!
//! A `HOST` is a name, a role, or `others` for all but `here`. Until the first `pick`, `here` is `n1`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use goldenscript::Command;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Result, Status};

use super::super::agent::Connection;
use super::super::host::service_name;
use super::super::managers::Managers;
use super::super::operator::{Operator, request};
use super::super::script::ScriptRunner;
use super::super::{Rule, SharedSite};
use super::client::{Api, Client, not_found};
use super::outcomes::service_of;
use super::story::Story;
use super::timeline::{Kind, Timeline};
use super::workers::{Change, Observer, Switch, Workers};
use crate::api::admin::nodes_server::Nodes;
use crate::api::admin::{DrainNodeRequest, GetDrainRequest, drain_status};
use crate::api::naming::short_task_name;
use crate::api::task::is_runnable;
use crate::api::types::node_spec::Availability;
use crate::api::types::update_service_request::Rollback;
use crate::api::types::update_status::UpdateState;
use crate::api::types::{NodeSpec, Task, TaskState, node_status};
use crate::services::testutil::arguments::{take_settings, take_words};
use crate::services::testutil::objects::{self, parse_duration};

/// Time after which a story is taken to hang.
pub(super) const RUN_TIMEOUT: Duration = Duration::from_secs(900);

/// The least time that a command takes, as it does with the CLI.
const COMMAND_TIME: Duration = Duration::from_millis(200);
/// Time from the boot of the manager's host until hosts and clients reach either manager.
const BOOT_TIME: Duration = Duration::from_secs(4);
/// Time for which the CLI watches a service whose tasks all run.
const VERIFY_TIME: Duration = Duration::from_secs(5);
/// The default timeout of `swarmctl node drain --wait`.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(180);
const HOST_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of attempts at a request whose object the manager changes at the same time.
const ATTEMPTS: usize = 5;

/// The commands that have events of their own, or need none.
const UNLOGGED: [&str; 7] = [
    "wait", "exec", "pick", "network", "deploy", "update", "force",
];
/// The commands that may take long even on an idle machine.
const BLOCKING: [&str; 7] = [
    "wait",
    "await",
    "await-count",
    "await-ready",
    "await-empty",
    "boot",
    "remove-node",
];

/// The commands with which the operator patches a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Commands {
    /// Those of the story, which work with either manager.
    Docker,
    /// Those of `docs/maintenance.md`: each drain is `swarmctl node drain --wait`. A sleep that follows
    /// counts from the start of that command, because it is Docker's way of waiting for the same drain.
    Guide,
}

/// The only manager of a story.
pub(super) trait Manager {
    async fn kill(&mut self);

    /// Starts the manager again, to lead shortly before `ready_at`. Returns `None` if it fails to.
    async fn boot(&mut self, ready_at: Instant) -> Option<Api>;

    /// Drains a node as `swarmctl node drain --wait` does.
    async fn drain_and_wait(&self, node_id: &str) -> Result<()>;
}

impl Manager for Managers {
    async fn drain_and_wait(&self, node_id: &str) -> Result<()> {
        let started = Instant::now();

        // Ask again for as long as the leader says that its refusal may pass.
        loop {
            let drain = request(DrainNodeRequest {
                node_id: node_id.to_owned(),
                ..Default::default()
            });
            let response = Nodes::drain_node(&self.control, drain).await?;
            let Some(refusal) = response.into_inner().refusal else {
                break;
            };
            if started.elapsed() >= Duration::from_secs(refusal.retry_seconds).min(DRAIN_TIMEOUT) {
                return Err(Status::failed_precondition(refusal.reason));
            }
            sleep(POLL_INTERVAL).await;
        }

        // Then follow the drain to its end.
        loop {
            let query = request(GetDrainRequest {
                node_id: node_id.to_owned(),
            });
            let status = Nodes::get_drain(&self.control, query).await?.into_inner();
            match status.state() {
                drain_status::State::Done => return Ok(()),
                drain_status::State::Running if started.elapsed() < DRAIN_TIMEOUT => {
                    sleep(COMMAND_TIME).await
                }
                _ => return Err(Status::aborted(status.message)),
            }
        }
    }

    async fn kill(&mut self) {
        self.kill_leader().await;
    }

    async fn boot(&mut self, ready_at: Instant) -> Option<Api> {
        self.restart((ready_at - Instant::now()) / 2).await;
        Some(Connection::Local(self.control.clone()))
    }
}

/// Plays a story on our manager, in virtual time.
pub(super) fn simulate(story: &Story, commands: Commands) -> anyhow::Result<Timeline> {
    let mut runner = ScriptRunner::new();
    let sim = &mut runner.sim;
    // The oracle's other rules do not allow for the commands that only stories have.
    sim.model.lock().trace.only_rule = Some(Rule::NoCrash);

    let observer = runner.runtime.block_on(async {
        for name in story.host_names() {
            sim.join(&name, &name).await;
            sim.model.lock().host(&name).has_engine_delays = true;
        }

        // A real manager has a node too. It runs no task, but the allocator counts it.
        sim.join("n0", "manager").await;
        let drain = |spec: &mut NodeSpec| spec.set_availability(Availability::Drain);
        Operator(sim)
            .update_node("n0", drain)
            .await
            .expect("drain the manager's node");

        let site: SharedSite = sim.model.clone();
        let api = Connection::Local(sim.managers.control.clone());
        let run = Box::pin(play(
            story,
            commands,
            &mut sim.managers,
            api,
            &site,
            Duration::MAX,
        ));
        tokio::time::timeout(RUN_TIMEOUT, run).await
    });
    sim.verdict()?;

    let observer = observer?;
    if let Some(name) = observer.dead_backend {
        anyhow::bail!("task {name} was listed as running and wanted while its node was down");
    }
    Ok(observer.timeline)
}

/// Plays a story on a cluster whose hosts have just joined. Gives up once the lag exceeds `lag_max`.
pub(super) async fn play(
    story: &Story,
    commands: Commands,
    manager: &mut impl Manager,
    api: Api,
    workers: &dyn Workers,
    lag_max: Duration,
) -> Observer {
    sleep(POLL_INTERVAL).await;
    let (client, hosts) = (Client::new(api), story.host_names());
    for host in &hosts {
        // A node has its hostname once its agent has a session.
        while client.node(host).await.is_err() {
            sleep(HOST_INTERVAL).await;
        }
    }

    let observer = RefCell::new(Observer::new());
    let mut player = Player {
        manager,
        client,
        workers,
        observer: &observer,
        hosts,
        roles: BTreeMap::new(),
        commands,
        has_wait_succeeded: false,
        drain_time: Duration::ZERO,
    };
    player.assign_roles("n1".to_owned());

    // Run the commands and sample the hosts at the same time.
    let script = async {
        for (line, command) in (1..).zip(&story.commands()).skip(1) {
            player.run(line, command).await;
        }
        observer.borrow_mut().log(Kind::End, "story");
    };
    let has_needs = story.line().contains("needs=");
    let watch = async {
        while observer.borrow().lag <= lag_max {
            let due = Instant::now() + HOST_INTERVAL;
            sleep_until(due).await;
            observer.borrow_mut().note_lag(due);
            observer.borrow_mut().see_containers(workers.containers());
            if has_needs {
                workers.update_reachable_services();
            }
        }
    };

    tokio::select! {
        biased;
        () = watch => {}
        () = script => {}
    }
    observer.replace(Observer::new())
}

struct Player<'a, M> {
    manager: &'a mut M,
    client: Client,
    workers: &'a dyn Workers,
    observer: &'a RefCell<Observer>,
    hosts: Vec<String>,
    /// The hosts that have each role.
    roles: BTreeMap<&'static str, Vec<String>>,
    commands: Commands,
    has_wait_succeeded: bool,
    /// The time that the previous command took, if it was `swarmctl node drain`.
    drain_time: Duration,
}

fn duration(text: &str) -> Duration {
    parse_duration(text).expect("a duration")
}

fn is_running(task: &Task) -> bool {
    task.status().state() == TaskState::Running
}

impl<M: Manager> Player<'_, M> {
    async fn run(&mut self, line: usize, command: &Command) {
        let done_at = Instant::now() + COMMAND_TIME;
        let (verb, mut args) = (command.name.as_str(), command.consume_args());
        let objects = Vec::from_iter(
            take_words(&mut args)
                .into_iter()
                .flat_map(|it| self.resolve(it)),
        );
        let objects = Vec::from_iter(objects.iter().map(String::as_str));

        if verb == "drain" && self.commands == Commands::Guide {
            return Box::pin(self.drain_by_guide(line, &objects)).await;
        }

        let resolve = |(key, value)| (key, self.resolve(value).concat());
        let settings = Vec::from_iter(take_settings(&mut args).into_iter().map(resolve));

        // Repeat a request that has lost a race with one of the manager's own writes.
        for attempt in 1..=ATTEMPTS {
            match Box::pin(self.execute(verb, &objects, &settings)).await {
                Err(status)
                    if attempt < ATTEMPTS && status.message().contains("out of sequence") =>
                {
                    sleep(COMMAND_TIME / 10).await;
                    continue;
                }
                Err(status) => self.log(Kind::Refused, format!("{line} {}", status.message())),
                Ok(()) if UNLOGGED.contains(&verb) => {}
                Ok(()) => self.log(Kind::Command, format!("{verb} {}", objects.join(" "))),
            }
            break;
        }

        if !BLOCKING.contains(&verb) {
            self.observer.borrow_mut().note_lag(done_at);
        }
        self.drain_time = Duration::ZERO;
        sleep_until(done_at).await;
    }

    /// Drains hosts with `swarmctl`. A failure counts as a refused request. The operator then uses
    /// Docker's command, so that the rest of the story can still be compared.
    async fn drain_by_guide(&mut self, line: usize, hosts: &[&str]) {
        let started = Instant::now();
        self.log(Kind::Command, format!("drain {}", hosts.join(" ")));
        self.log(Kind::Swarmctl, "begins".to_owned());
        for &host in hosts {
            let result = match self.client.node(host).await {
                Ok(node) => self.manager.drain_and_wait(&node.id).await,
                Err(status) => Err(status),
            };
            if let Err(status) = result {
                self.log(Kind::Refused, format!("{line} {}", status.message()));
                // This line of the story has already been logged as refused.
                let _ = self
                    .client
                    .set_availability(host, Availability::Drain)
                    .await;
            }
        }
        self.log(Kind::Swarmctl, "ends".to_owned());
        self.drain_time = started.elapsed();
        sleep(COMMAND_TIME).await;
    }

    fn log(&self, kind: Kind, text: String) {
        self.observer.borrow_mut().log(kind, text);
    }

    /// Returns the hosts that have a role, or else the word itself.
    fn resolve(&self, word: &str) -> Vec<String> {
        self.roles
            .get(word)
            .cloned()
            .unwrap_or_else(|| vec![word.to_owned()])
    }

    async fn execute(
        &mut self,
        verb: &str,
        objects: &[&str],
        settings: &[(&str, String)],
    ) -> Result<()> {
        match (verb, objects) {
            ("wait", [time]) => {
                self.wait(duration(time).saturating_sub(self.drain_time))
                    .await
            }
            ("await", [service, time]) => {
                self.has_wait_succeeded = self.await_service(service, duration(time)).await?;
            }
            ("await-count", [services @ .., time]) => {
                self.has_wait_succeeded = self.await_count(services, duration(time)).await?;
            }
            ("await-ready", [host, time]) => self.await_ready(host, duration(time)).await?,
            ("exec", [service]) => {
                if self.has_wait_succeeded {
                    self.log(Kind::Exec, service.to_string());
                }
            }
            ("await-empty", [host, time]) => self.await_empty(host, duration(time)).await?,
            ("pick", [service]) => self.pick(service),
            ("deploy" | "update" | "force" | "rollback", [service]) => {
                self.send_spec(verb, service, settings).await?
            }
            ("remove", [service]) => self.client.remove(service).await?,
            ("discard", [name]) => self.client.discard(name).await?,
            ("network", [name]) => {
                let prefix = settings.first().map_or("24", |(_, value)| value.as_str());
                let id = self.client.create_network(name, prefix).await?;
                self.observer
                    .borrow_mut()
                    .network_names
                    .insert(id, name.to_string());
            }
            ("drain", hosts) => self.set_availability(hosts, Availability::Drain).await?,
            ("pause", hosts) => self.set_availability(hosts, Availability::Pause).await?,
            ("activate", hosts) => self.set_availability(hosts, Availability::Active).await?,
            ("remove-node", [host]) => self.client.remove_node(host).await?,
            ("build", [image, host]) => self.workers.change(host, Change::Build(image)),
            ("push", [image]) => self.change_all(Change::Push(image)),
            ("crash", [service]) => self.change_all(Change::Crash(service)),
            ("break", [service]) => self.break_service(service),
            _ => {
                let switch = verb
                    .parse()
                    .unwrap_or_else(|_| panic!("unknown command: {verb} {objects:?}"));
                self.switch(switch, objects).await?;
            }
        }
        Ok(())
    }

    async fn send_spec(
        &mut self,
        verb: &str,
        name: &str,
        settings: &[(&str, String)],
    ) -> Result<()> {
        let mut service = match verb {
            "deploy" => objects::service(name),
            _ => self.client.service(name).await?,
        };
        self.client.configure(&mut service, settings).await?;
        let spec = service.spec.get_or_insert_default();
        self.workers.complete_spec(spec);
        if verb == "force" {
            spec.task.get_or_insert_default().force_update += 1;
        }
        let stored = match verb {
            "deploy" => self.client.create(service.spec).await?,
            "rollback" => self.client.update(service, Rollback::Previous).await?,
            _ => self.client.update(service, Rollback::None).await?,
        };
        self.observer.borrow_mut().see_request(&stored);
        Ok(())
    }

    async fn set_availability(&self, hosts: &[&str], availability: Availability) -> Result<()> {
        for host in hosts {
            self.client.set_availability(host, availability).await?;
        }
        Ok(())
    }

    fn change_all(&self, change: Change<'_>) {
        for host in &self.hosts {
            self.workers.change(host, change);
        }
    }

    async fn switch(&mut self, switch: Switch, hosts: &[&str]) -> Result<()> {
        if hosts.contains(&"manager") {
            self.client.api = None;
            self.change_all(Change::ManagerOff);
            self.manager.kill().await;
            if matches!(switch, Switch::Boot) {
                let ready_at = Instant::now() + BOOT_TIME;
                let api = self.manager.boot(ready_at).await;
                sleep_until(ready_at).await;
                self.observer.borrow_mut().note_lag(ready_at);
                self.client.api = Some(api.ok_or_else(|| not_found("manager"))?);
                self.change_all(Change::ManagerOn);
            }
        }
        for host in hosts.iter().filter(|it| **it != "manager") {
            self.workers.change(host, Change::Switch(switch));
        }
        Ok(())
    }

    fn break_service(&self, service: &str) {
        let observer = self.observer.borrow();
        let starts = observer
            .timeline
            .events(Kind::Start)
            .filter(|it| service_of(it) == service);
        for image in BTreeSet::from_iter(starts.filter_map(|it| it.details[1].split('+').next())) {
            self.change_all(Change::Break { service, image });
        }
        self.change_all(Change::Crash(service));
    }

    /// Assigns the roles. If the service has no container, the host of its last one is `here`.
    fn pick(&mut self, service: &str) {
        let containers = self.workers.containers().into_iter();
        let own = containers.filter(|it| service_name(&it.task) == service);
        let host = own
            .min_by_key(|it| it.task.slot)
            .map(|it| it.host)
            .or_else(|| {
                let observer = self.observer.borrow();
                let last = observer
                    .timeline
                    .events(Kind::Start)
                    .rfind(|it| service_of(it) == service);
                last.map(|it| it.details[0].clone())
            });
        if let Some(host) = host {
            self.assign_roles(host);
        }
    }

    fn assign_roles(&mut self, here: String) {
        let containers = self.workers.containers();
        let others = Vec::from_iter(self.hosts.iter().filter(|it| **it != here).cloned());
        let load = |host: &&String| containers.iter().filter(|it| it.host == **host).count();
        let there = others.iter().min_by_key(load).unwrap_or(&here).clone();
        self.roles = [
            ("here", vec![here]),
            ("there", vec![there]),
            ("others", others),
        ]
        .into();
    }

    /// Lets time pass, and notes the services' scales and updates meanwhile.
    async fn wait(&self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            let due = end.min(Instant::now() + 2 * POLL_INTERVAL);
            sleep_until(due).await;
            for service in self.client.services().await.unwrap_or_default() {
                self.observer.borrow_mut().see_service(&service);
            }
            if let Ok(Some(task)) = self.client.dead_backend().await {
                self.observer.borrow_mut().dead_backend = Some(short_task_name(&task));
            }
            self.observer.borrow_mut().note_lag(due);
        }
    }

    /// Waits until an update has ended or, without one, until all tasks have run for a while.
    /// Returns whether the CLI would report success.
    async fn await_service(&self, name: &str, timeout: Duration) -> Result<bool> {
        let (deadline, mut converged_at) = (Instant::now() + timeout, Instant::now());
        while Instant::now() < deadline && converged_at.elapsed() < VERIFY_TIME {
            self.wait(POLL_INTERVAL).await;
            let service = self.client.service(name).await?;
            let is_converged = match service.update_status().state() {
                UpdateState::Unknown => {
                    let tasks = self.client.tasks().await?;
                    tasks
                        .iter()
                        .filter(|it| it.service_id == service.id && is_runnable(it))
                        .all(is_running)
                }
                UpdateState::Updating | UpdateState::RollbackStarted => false,
                state => return Ok(state == UpdateState::Completed),
            };
            if !is_converged {
                converged_at = Instant::now();
            }
        }
        Ok(converged_at.elapsed() >= VERIFY_TIME)
    }

    /// Returns whether the services have shown all their replicas in time. No names mean all services.
    async fn await_count(&self, names: &[&str], timeout: Duration) -> Result<bool> {
        let deadline = Instant::now() + timeout;
        let mut service_ids = Vec::new();
        for service in self.client.services().await? {
            if names.is_empty() || names.contains(&service.spec().annotations().name.as_str()) {
                service_ids.push(service.id.clone());
            }
        }
        while Instant::now() < deadline {
            if self.client.shows_all_replicas(&service_ids).await? {
                return Ok(true);
            }
            self.wait(POLL_INTERVAL).await;
        }
        Ok(false)
    }

    async fn await_ready(&self, host: &str, timeout: Duration) -> Result<()> {
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline
            && self.client.node(host).await?.status().state() != node_status::State::Ready
        {
            self.wait(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn await_empty(&self, host: &str, timeout: Duration) -> Result<()> {
        let (deadline, node) = (Instant::now() + timeout, self.client.node(host).await?);
        let runs_there = |task: &Task| task.node_id == node.id && is_running(task);
        while Instant::now() < deadline && self.client.tasks().await?.iter().any(runs_there) {
            self.wait(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

#[test]
fn story_gives_the_same_timeline_twice() {
    let story = Story::parse(
        "cluster hosts=3; deploy web replicas=2 publish=80; wait 5s; pick web; drain here
        power-off here manager; wait 5s; boot here manager; force web; await web 20s",
    );
    let [first, second] = [(); 2].map(|()| simulate(&story, Commands::Docker).unwrap().to_string());
    assert_eq!(first, second);
}

/// Engine 28 took 1.1 s and 3.1 s.
#[test]
fn drained_container_is_signalled_as_late_as_by_an_engine() {
    for (setting, expected) in [("", 1.0), ("publish=80", 3.0)] {
        let text = format!("cluster hosts=1; deploy web {setting}; wait 5s; drain n1; wait 5s");
        let run = simulate(&Story::parse(&text), Commands::Docker).unwrap();
        let [drain, stop] = [Kind::Command, Kind::Stop].map(|it| run.events(it).next().unwrap().at);
        assert_eq!((stop - drain).round(), expected, "{run}");
    }
}

#[test]
fn container_is_healthy_only_once_it_reaches_the_service_that_it_needs() {
    let story = Story::parse("cluster hosts=2; deploy web needs=db; wait 9s; deploy db; wait 5s");
    let run = simulate(&story, Commands::Docker).unwrap();
    let healthy = Vec::from_iter(run.events(Kind::Up).map(service_of));
    assert_eq!(healthy, ["db", "web"], "{run}");
}
