//! The golden scripts for release commands, which act through the Control API.
//!
//! Three seconds pass after each action. `state` prints each service with its status and its tasks
//! that are not told to stop, and the commands that have started since it was last called.
//!
//! | Command | Effect |
//! |---|---|
//! | `deploy NAME [KEY=VALUE...]` | creates or updates a service; `swarmmanager.X=-` removes a label |
//! | `rollback NAME`, `remove NAME` | rolls a service back, or removes it |
//! | `exit NAME STATE` | ends the oldest running task of a service |
//! | `drain NODE` | drains a node, which keeps its tasks until they have moved |
//! | `new-leader [always]` | changes the leader, once or from now on twice a second |
//! | `list [PREFIX]`, `up-to-date NAME` | lists services, or counts tasks, as the `docker` CLI does |
//! | `doctor`, `job NAME` | prints the findings, or the spec of an owned job |
//!
//! Other commands are those of [`super::script`].

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use goldenscript::{Argument, Command, Context, Runner};
use tonic::{Request, Status};

use crate::api::labels::PREFIX;
use crate::api::roles::Role;
use crate::api::types::control_server::Control;
use crate::api::types::update_service_request::Rollback;
use crate::api::types::*;
use crate::api::{release, task};
use crate::identity::testutil::TestCluster;
use crate::services::controllers::orchestrator::jobs::schedule::JobTimer;
use crate::services::model::drain;
use crate::services::monitor::diagnose_store;
use crate::services::rpc::control::{ControlOptions, ControlService};
use crate::services::testutil::arguments::{take_settings, take_words};
use crate::services::testutil::group::FakeGroup;
use crate::services::testutil::{ReconcilerDriver, World, format_states, objects};
use crate::storage::By;

type ScriptResult<T> = Result<T, Box<dyn Error>>;

const STEP: Duration = Duration::from_millis(500);

struct Script {
    world: World,
    control: ControlService,
    has_unstable_leader: bool,
    /// The IDs of all attempts that have been told to start.
    started: BTreeSet<String>,
    unreported_starts: String,
}

impl Script {
    fn new() -> Script {
        let world = World::with_nodes(&["n1"], /* history_limit */ 0);
        let security = TestCluster::new().node("manager", Role::Manager).security;
        let options = ControlOptions::default();
        let control =
            ControlService::new(world.store.store(), security, FakeGroup::new(1), options);

        for (name, ingress) in [("ingress", true), ("front", false), ("back", false)] {
            let mut network = Network {
                id: name.to_owned(),
                ..Network::default()
            };
            let spec = network.spec.insert(NetworkSpec {
                ingress,
                ..NetworkSpec::default()
            });
            spec.annotations.get_or_insert_default().name = name.to_owned();
            world.put(network);
        }

        let mut script = Script {
            world,
            control,
            has_unstable_leader: false,
            started: BTreeSet::new(),
            unreported_starts: String::new(),
        };
        script.change_leader();
        script
    }

    fn change_leader(&mut self) {
        let world = &mut self.world;
        world.change_leader();
        let timer = ReconcilerDriver::start(JobTimer::default(), &world.store.store(), world.now());
        world.services.push(timer);
    }

    fn advance(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            if self.has_unstable_leader {
                self.change_leader();
            }
            self.world.advance(STEP);
            for task in self.world.tasks() {
                if release::is_attempt(&task)
                    && task.desired_state == task::COMPLETE
                    && self.started.insert(task.id.clone())
                {
                    let ContainerSpec { image, args, .. } = task.spec().container();
                    self.unreported_starts += &format!("started {args:?} of {image}\n");
                }
            }
        }
        self.world.take_trace();
    }

    fn find(&self, name: &str) -> ScriptResult<Service> {
        let by = By::Name(name.to_owned());
        let mut found = self.world.store.view(|view| view.find::<Service>(by))?;
        Ok(Arc::unwrap_or_clone(found.pop().ok_or("no such service")?))
    }

    fn tasks_of(&self, service: &Service) -> ScriptResult<Vec<Arc<Task>>> {
        let by = By::ServiceId(service.id.clone());
        let mut tasks = self.world.store.view(|view| view.find::<Task>(by))?;
        tasks.sort_by_key(|task| (task.slot, task::creation_key(task), task.node_id.clone()));
        Ok(tasks)
    }

    fn call<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> ScriptResult<T> {
        let response = self.world.runtime.block_on(call);
        Ok(response
            .map_err(|status| status.message().to_owned())?
            .into_inner())
    }

    fn deploy(&self, name: &str, command: &Command, rollback: Rollback) -> ScriptResult<()> {
        let mut service = self.find(name).unwrap_or_else(|_| objects::service(name));
        let mut args = command.consume_args();
        args.next_pos();
        for (key, value) in take_settings(&mut args) {
            let spec = service.spec.get_or_insert_default();
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            match value {
                _ if !key.starts_with(PREFIX) => {
                    objects::set_service_key(&mut service, key, value)?
                }
                "-" => _ = labels.remove(key),
                _ => _ = labels.insert(key.to_owned(), value.to_owned()),
            }
        }
        args.reject_next()?;

        let spec = service.spec;
        let Some(meta) = service.meta else {
            let request = Request::new(CreateServiceRequest { spec });
            return self
                .call(Control::create_service(&self.control, request))
                .map(drop);
        };
        let request = Request::new(UpdateServiceRequest {
            service_id: service.id,
            service_version: meta.version,
            spec,
            rollback: rollback as i32,
        });
        self.call(Control::update_service(&self.control, request))
            .map(drop)
    }

    fn state(&mut self) -> ScriptResult<String> {
        let mut text = std::mem::take(&mut self.unreported_starts);
        let mut services = self
            .world
            .store
            .view(|view| view.find::<Service>(By::All))?;
        services.sort_by_key(|service| service.spec().annotations().name.clone());

        for service in services {
            text += &service.spec().annotations().name;
            if let Some(status) = service
                .update_status
                .as_ref()
                .filter(|_| !task::is_job(&service))
            {
                write!(text, " {:?}: {}", status.state(), status.message)?;
            }

            for task in self
                .tasks_of(&service)?
                .iter()
                .filter(|it| task::is_runnable(it))
            {
                let image = &task.spec().container().image;
                let line = format!("\n  {image} {} {}", format_states(task), task.node_id);
                text += line.trim_end();
                for port in &task.endpoint().ports {
                    write!(text, " :{}", port.published_port)?;
                }
            }
            text.push('\n');
        }
        Ok(text)
    }

    fn list(&self, prefix: &str) -> ScriptResult<String> {
        let filters = Some(list_services_request::Filters {
            name_prefixes: Vec::from_iter((!prefix.is_empty()).then(|| prefix.to_owned())),
            ..Default::default()
        });
        let request = Request::new(ListServicesRequest { filters });
        let services = self
            .call(Control::list_services(&self.control, request))?
            .services;
        let names = services.iter().map(|it| &it.spec().annotations().name);
        Ok(format!("{:?}", BTreeSet::from_iter(names)))
    }

    fn up_to_date(&self, name: &str) -> ScriptResult<String> {
        let filters = Some(list_tasks_request::Filters {
            service_ids: vec![self.find(name)?.id],
            up_to_date: true,
            ..Default::default()
        });
        let request = Request::new(ListTasksRequest { filters });
        let tasks = self
            .call(Control::list_tasks(&self.control, request))?
            .tasks;
        Ok(format!("{} up to date", tasks.len()))
    }

    fn doctor(&self) -> String {
        let now = self.world.now().wall.seconds;
        let problems = self.world.store.view(|view| diagnose_store(view, now));
        let findings = problems.iter().map(|problem| &problem.finding);
        let lines = findings.map(|it| format!("{}: {}\n{}", it.check, it.message, it.fix));
        Vec::from_iter(lines).join("\n")
    }
}

fn describe_job(spec: &ServiceSpec) -> String {
    let (task, container) = (spec.task(), spec.task().container());
    format!(
        "labels {:?}\nmounts {:?}\nnetworks {:?}\nports {:?}\nhealth check {:?}\nreservations {:?}",
        spec.annotations().labels.keys(),
        Vec::from_iter(container.mounts.iter().map(|it| &it.source)),
        Vec::from_iter(task.networks.iter().map(|it| &it.target)),
        spec.endpoint().ports,
        container.healthcheck.as_ref().map(|it| &it.test),
        task.resources().reservations,
    )
}

/// Rejects the arguments that one of this runner's own commands would ignore.
fn check_arguments(command: &Command) -> ScriptResult<()> {
    let word_counts = match command.name.as_str() {
        "state" | "doctor" => 0..=0,
        "list" | "new-leader" => 0..=1,
        "up-to-date" | "job" | "advance" | "rollback" | "remove" | "drain" => 1..=1,
        "exit" => 2..=2,
        _ => return Ok(()),
    };
    let mut args = command.consume_args();
    if !word_counts.contains(&take_words(&mut args).len()) {
        return Err("wrong number of arguments".into());
    }
    args.reject_next()
}

impl Runner for Script {
    type Command = Command;

    fn run(&mut self, command: &Command, context: &Context) -> ScriptResult<String> {
        check_arguments(command)?;
        let words = take_words(&mut command.consume_args());
        let word = |position: usize| words.get(position).copied().unwrap_or_default();
        let name = word(0);

        match command.name.as_str() {
            "state" => return self.state(),
            "list" => return self.list(name),
            "up-to-date" => return self.up_to_date(name),
            "doctor" => return Ok(self.doctor()),
            "job" => return Ok(describe_job(self.find(name)?.spec())),
            "volumes" => return self.world.run(command, context),
            "status" | "progress" | "target" => {
                let mut by_id = command.clone();
                by_id.args[0] = Argument::Positional(self.find(name)?.id);
                return self.world.run(&by_id, context);
            }
            "advance" => {
                self.advance(objects::parse_duration(name)?);
                return Ok(String::new());
            }

            "deploy" => self.deploy(name, command, Rollback::None)?,
            "rollback" => self.deploy(name, command, Rollback::Previous)?,
            "remove" => {
                let service_id = self.find(name)?.id;
                let request = Request::new(RemoveServiceRequest { service_id });
                self.call(Control::remove_service(&self.control, request))?;
            }
            "exit" => {
                let tasks = self.tasks_of(&self.find(name)?)?;
                let running = tasks
                    .iter()
                    .find(|it| task::observed_state(it) == task::RUNNING);
                let state = objects::parse_state(word(1))?;
                let error = if state == task::FAILED { "exit 1" } else { "" };
                self.world
                    .report(&running.ok_or("no task is running")?.id, state, error);
            }
            "drain" => {
                let mut node = self.world.get::<Node>(name).ok_or("no such node")?;
                node.spec.get_or_insert_default().availability =
                    node_spec::Availability::Drain as i32;
                self.world.update(|tx| {
                    tx.update(node)?;
                    drain::begin(
                        tx,
                        name,
                        drain::Options::default(),
                        node_spec::Availability::Active,
                    )
                });
            }
            "new-leader" => {
                self.has_unstable_leader = match name {
                    "always" => true,
                    "" => false,
                    _ => return Err(format!("invalid argument '{name}'").into()),
                };
                self.change_leader();
            }
            _ => _ = self.world.run(command, context)?,
        }

        self.advance(Duration::from_secs(3));
        Ok(String::new())
    }
}

#[test]
fn golden_scripts() {
    let directory = "src/services/tests/release_commands/scripts";
    crate::testutil::golden::for_each_script(directory, |path| {
        goldenscript::run(&mut Script::new(), path)
    });
}
