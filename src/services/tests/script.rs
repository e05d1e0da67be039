//! The golden script runner for `scripts/`.
//!
//! Each output line is `time mark task observed/desired`. The mark is `+` for the first change in a
//! raft entry, `|` for further ones and `*` for a change in a service's update status. Tasks are
//! named `service.slot` or `service.node`, plus a letter: `web.1a` is the first task in its slot,
//! `web.1b` the second.
//!
//! | Command | Effect |
//! |---|---|
//! | `start [NAME...]` | starts a leadership term with these leader services, or all |
//! | `stop` | ends the leadership term |
//! | `agents normal` | makes agents start and stop tasks immediately |
//! | `agents never-stop` | makes agents start tasks but never stop them |
//! | `agents silent` | makes agents report nothing |
//! | `cluster history=N` | sets the cluster's task history limit |
//! | `node ID [STATE] [AVAILABILITY] [KEY=VALUE...]` | creates or updates a node |
//! | `service ID [KEY=VALUE...]` | creates or changes a service directly in the store |
//! | `update ID [KEY=VALUE...]` | updates a service as the Control API does |
//! | `rollback ID` | rolls a service back to its previous spec |
//! | `task SERVICE.SLOT OBSERVED/DESIRED [age=DURATION] [node=ID] [version=N]` | writes a task |
//! | `pair SWARMD ENGINE` | pairs two nodes |
//! | `remove-node ID`, `remove-service ID`, `remove-task TASK` | deletes the object |
//! | `report TASK STATE [ERROR]` | reports a task's status as its agent would |
//! | `status ID` | prints the update status and the explanation of a service |
//! | `target ID` | prints the image to which a rollback would return |
//! | `progress ID` | prints the progress that a waiting client sees |
//! | `default-affinity VALUE` | sets the cluster's volume affinity |
//! | `volumes` | lists the records of local volumes; `*` marks data left behind, `?` a hint |
//! | `deploy NAME [KEY=VALUE...]` | creates or updates a service through the Control API |
//! | `undeploy NAME` | removes a service that `deploy` has created |
//! | `redeploy NAME` | removes a service and creates it again |
//! | `revert NAME` | rolls a service back through the Control API |
//! | `release VOLUME [NODE]`, `replace OLD NEW` | releases a volume, or replaces a node |
//! | `volume-rm VOLUME NODE` | reports that a volume was removed from a node |
//! | `old-record VOLUME SLOT SERVICE NODE` | writes a volume's record as version 0.2 did |
//! | `try-drain NODE` | prints the warnings and notes with which a drain would begin |
//! | `find-shares` | records the directories below `/nas` as shared, as a new leader does. So does `deploy` |
//! | `find-claims` | records the claims of running databases, as a new leader does |
//! | `look NODE [VOLUME...]` | answers for a manager's host, on which only these volumes have data |
//! | `accept VOLUME...` | has that host look again |
//! | `explain NAME` | is `status` for a service that `deploy` has created |
//! | `advice NAME` | prints doctor's findings about a service |
//! | `check-downgrade` | prints the obstacles to a downgrade |
//! | `placed` | lists the nodes of the runnable tasks, or why they have none |
//! | `docker-ps` | lists the tasks that the Docker API shows with each desired state below `shutdown` |
//! | `advance DURATION` | advances the clock |
//! | `show` | lists all tasks |
//!
//! The keys are defined in [`crate::services::testutil::objects`]. Among them, `mode=2/3` makes a
//! job of 3 completions that runs 2 at a time, and `condition`, `delay`, `attempts` and `window`
//! set the restart policy. The images `fails`, `crashes`, `completes` and `odd` make tasks exit;
//! see [`crate::services::testutil::task_outcome`]. A command in parentheses prints nothing.

use std::error::Error;
use std::fmt::Write as _;
use std::time::Duration;

use goldenscript::{ArgumentConsumer, Command, Context, Runner};

use crate::api::admin::orchestration_server::Orchestration as _;
use crate::api::admin::{ExplainServiceRequest, GetProgressRequest};
use crate::api::labels::AFFINITY_LABEL;
use crate::api::roles::Role;
use crate::api::task::{COMPLETE, READY, RUNNING};
use crate::api::types::control_server::Control;
use crate::api::types::{
    Annotations, Cluster, ClusterSpec, ListTasksRequest, Node, OrchestrationConfig, Service,
    ServiceSpec, Task, TaskState, TaskStatus, Version, list_tasks_request,
};
use crate::api::{generic, pair, time};
use crate::identity::testutil::TestCluster;
use crate::services::model::cluster::DEFAULT_CLUSTER;
use crate::services::model::rollout::replace_spec;
use crate::services::model::tasks::lifecycle::{IdSource, TaskFactory};
use crate::services::model::volumes::stored;
use crate::services::rpc::control::service::update::roll_back;
use crate::services::rpc::control::{ControlOptions, ControlService};
use crate::services::rpc::explain::Explainer;
use crate::services::testutil::arguments::{take_parsed, take_words};
use crate::services::testutil::group::FakeGroup;
use crate::services::testutil::objects::{
    configure_node, configure_service, node, parse_duration, parse_state, service,
};
use crate::services::testutil::{Agents, World, format_states, next_id};
use crate::storage::StoreObject;

type ScriptResult<T> = Result<T, Box<dyn Error>>;

pub(crate) const ALL_LEADER_SERVICES: [&str; 7] = [
    "allocator",
    "scheduler",
    "enforcer",
    "reaper",
    "replicated",
    "jobs",
    "global",
];

impl Runner for World {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> ScriptResult<String> {
        let mut args = command.consume_args();
        let output = self.run_command(&command.name, &mut args)?;
        args.reject_next()?;
        Ok(output)
    }
}

impl World {
    /// Runs a command, and consumes the arguments that it understands.
    fn run_command(&mut self, verb: &str, args: &mut ArgumentConsumer<'_>) -> ScriptResult<String> {
        let mut next_arg =
            || -> ScriptResult<String> { Ok(args.next_pos().ok_or("name missing")?.to_owned()) };
        match verb {
            "start" => {
                let names = take_words(args);
                self.start(if names.is_empty() {
                    &ALL_LEADER_SERVICES
                } else {
                    &names
                });
            }
            "stop" => self.stop(),
            "agents" => {
                self.agents = match next_arg()?.as_str() {
                    "normal" => Agents::Normal,
                    "never-stop" => Agents::NeverStop,
                    "silent" => Agents::Silent,
                    other => return Err(format!("unknown agent behaviour: {other}").into()),
                }
            }
            "cluster" => self.put_cluster(take_parsed(args, "history")?.unwrap_or(5)),

            "node" => {
                let id = next_arg()?;
                let mut object = self.get::<Node>(&id).unwrap_or_else(|| node(&id));
                configure_node(&mut object, args)?;
                self.put(object);
            }
            "pair" => {
                let mut get =
                    || -> ScriptResult<Node> { Ok(self.get(&next_arg()?).ok_or("no such node")?) };
                let (mut swarmd, mut engine) = (get()?, get()?);
                pair::link(&mut swarmd, &mut engine);
                self.put(swarmd);
                self.put(engine);
            }
            "service" => {
                let id = next_arg()?;
                let mut object = self.get::<Service>(&id).unwrap_or_else(|| service(&id));
                configure_service(&mut object, args)?;
                self.put(object);
            }
            "update" => {
                let id = next_arg()?;
                let mut wanted = self.get::<Service>(&id).ok_or("no such service")?;
                configure_service(&mut wanted, args)?;
                self.update_service_spec(&id, |spec| *spec = wanted.spec.unwrap_or_default());
            }
            "rollback" => self.modify_service(&next_arg()?, |service| Ok(roll_back(service)?))?,
            "task" => self.put_task(args)?,
            "remove-node" => self.remove::<Node>(&next_arg()?),
            "remove-service" => self.remove::<Service>(&next_arg()?),
            "remove-task" => {
                let id = self.task_id(&next_arg()?).ok_or("no such task")?;
                self.remove::<Task>(&id);
            }
            "report" => {
                let task_id = self.task_id(&next_arg()?).ok_or("no such task")?;
                self.report(
                    &task_id,
                    parse_state(&next_arg()?)?,
                    &next_arg().unwrap_or_default(),
                );
            }

            "default-affinity" => {
                let mut cluster = self.get::<Cluster>("cluster").ok_or("no cluster")?;
                let spec = cluster.spec.get_or_insert_default();
                let labels = &mut spec.annotations.get_or_insert_default().labels;
                labels.insert(AFFINITY_LABEL.to_owned(), next_arg()?);
                self.put(cluster);
            }
            "volumes" => return self.volumes(),
            "docker-ps" => return self.docker_ps(),
            "deploy" | "redeploy" | "revert" | "release" | "replace" | "old-record" | "placed"
            | "undeploy" | "volume-rm" | "try-drain" | "find-shares" | "find-claims" | "look"
            | "move" | "accept" | "explain" | "advice" | "check-downgrade" => {
                return super::volumes::run_command(self, verb, args);
            }

            "advance" => self.advance(parse_duration(&next_arg()?)?),
            "status" => return self.status(next_arg()?),
            "target" => {
                let service = self.get::<Service>(&next_arg()?).ok_or("no such service")?;
                return Ok(service.previous_spec().task().container().image.clone());
            }
            "progress" => return self.progress(next_arg()?),
            "show" => {
                self.settle();
                return Ok(self.take_trace() + &self.show());
            }
            other => return Err(format!("unknown command: {other}").into()),
        }

        self.settle();
        Ok(self.take_trace())
    }

    pub(crate) fn get<T: StoreObject>(&self, id: &str) -> Option<T> {
        let object = self.store.view(|view| view.get::<T>(id)).expect("read");
        object.map(|object| T::clone(&object))
    }

    pub(crate) fn put<T: StoreObject>(&self, object: T) {
        self.update(|tx| {
            if tx.get::<T>(object.id())?.is_some() {
                tx.overwrite(object).map(|_| ())
            } else {
                tx.create(object).map(|_| ())
            }
        });
    }

    /// Updates a service's spec as a user would.
    pub(super) fn update_service_spec(&self, id: &str, change: impl FnOnce(&mut ServiceSpec)) {
        let mut service = self.get::<Service>(id).expect("service");
        let mut spec = service.spec.clone().unwrap_or_default();
        change(&mut spec);
        let now = self.now().wall;
        self.update(|tx| {
            replace_spec(tx, &mut service, spec, now)?;
            tx.update(service).map(drop)
        });
    }

    pub(super) fn remove<T: StoreObject>(&self, id: &str) {
        self.update(|tx| tx.delete::<T>(id));
    }

    /// Applies `f` to a stored service and writes it back.
    fn modify_service(
        &self,
        id: &str,
        f: impl FnOnce(&mut Service) -> ScriptResult<()>,
    ) -> ScriptResult<()> {
        let mut service = self.get::<Service>(id).ok_or("no such service")?;
        f(&mut service)?;
        self.put(service);
        Ok(())
    }

    pub(crate) fn put_cluster(&self, history_limit: i64) {
        let id = "cluster";
        let mut cluster = self.get::<Cluster>(id).unwrap_or_default();
        cluster.id = id.to_owned();
        cluster.spec = Some(ClusterSpec {
            annotations: Some(Annotations {
                name: DEFAULT_CLUSTER.to_owned(),
                ..Annotations::default()
            }),
            orchestration: Some(OrchestrationConfig {
                task_history_retention_limit: history_limit,
            }),
            ..ClusterSpec::default()
        });
        self.put(cluster);
    }

    /// Lists the tasks that the Docker API returns for a filter on each desired state of a live task.
    fn docker_ps(&mut self) -> ScriptResult<String> {
        let security = TestCluster::new().node("manager", Role::Manager).security;
        let options = ControlOptions::default();
        let control = ControlService::new(self.store.store(), security, FakeGroup::new(1), options);

        let mut lines = Vec::new();
        for state in [READY, RUNNING, COMPLETE] {
            let filters = Some(list_tasks_request::Filters {
                desired_states: vec![state],
                ..Default::default()
            });
            let request = pair::merged(tonic::Request::new(ListTasksRequest { filters }));
            let response = self
                .runtime
                .block_on(Control::list_tasks(&control, request))?;
            for task in response.into_inner().tasks {
                // A task that waits on its node has been pending since that went down.
                if task.status().state() == TaskState::Pending
                    && let Some(node) = self.get::<Node>(&task.node_id)
                {
                    assert_eq!(task.status().timestamp, node.meta().updated_at);
                }
                lines.push(format!("{} {}", self.name(&task), format_states(&task)));
            }
        }
        lines.sort();
        Ok(lines.join("\n"))
    }

    /// Runs a command such as `task web.1 running/running age=5s node=n1 version=3`.
    fn put_task(&mut self, args: &mut ArgumentConsumer<'_>) -> ScriptResult<()> {
        let name = args.next_pos().ok_or("SERVICE.SLOT missing")?;
        let (service_id, slot) = name.rsplit_once('.').ok_or("SERVICE.SLOT")?;
        let states = args.next_pos().ok_or("OBSERVED/DESIRED missing")?;
        let (observed, desired) = states.split_once('/').ok_or("OBSERVED/DESIRED")?;
        let age = args.take_key("age").map(parse_duration).transpose()?;
        let node_id = args.take_key("node").unwrap_or_default();
        let version: Option<u64> = take_parsed(args, "version")?;

        let age = time::from_std(age.unwrap_or(Duration::ZERO));
        let created_at = time::add(
            &self.now().wall,
            &prost_types::Duration {
                seconds: -age.seconds,
                nanos: -age.nanos,
            },
        );
        let owner = self
            .get::<Service>(service_id)
            .unwrap_or_else(|| service(service_id));
        let factory = TaskFactory {
            cluster: None,
            ids: IdSource(next_id),
            now: created_at,
        };

        // A non-numeric slot is the node ID of a global task.
        let mut task = match slot.parse() {
            Ok(slot) => factory.new_task(&owner, slot, node_id),
            Err(_) => factory.new_task(&owner, 0, slot),
        };
        task.spec_version = version
            .map(|index| Version { index })
            .or(owner.spec_version);
        task.desired_state = parse_state(desired)?;
        task.status = Some(TaskStatus {
            state: parse_state(observed)?,
            timestamp: Some(created_at),
            ..TaskStatus::default()
        });
        self.put(task);
        Ok(())
    }

    pub(super) fn volumes(&self) -> ScriptResult<String> {
        let mut text = String::new();
        for volume in self
            .store
            .view(|view| stored::list(view, crate::storage::Query::all(), |_| true))?
        {
            write!(text, "{}/{}:", volume.name, volume.slot)?;
            for copy in volume.copies {
                let mark = if copy.left_behind {
                    "*"
                } else if copy.is_hint {
                    "?"
                } else {
                    ""
                };
                write!(text, " {}@{}{mark}", copy.service, copy.node_id)?;
            }
            text.push('\n');
        }
        Ok(text)
    }

    fn progress(&self, service_id: String) -> ScriptResult<String> {
        let explainer = Explainer::new(self.store.store(), self.scheduler.clone());
        let request = tonic::Request::new(GetProgressRequest { service_id });
        let response = self.runtime.block_on(explainer.get_progress(request))?;
        let progress = response.into_inner();
        Ok(format!(
            "{:?} {}/{} failures={} {:?} skipped={:?}\n",
            progress.phase(),
            progress.done,
            progress.total,
            progress.failures,
            progress.obstacle,
            progress.skipped_nodes
        ))
    }

    /// Formats the service's explanation, with display names in place of task IDs.
    pub(super) fn status(&self, service_id: String) -> ScriptResult<String> {
        let explainer = Explainer::new(self.store.store(), self.scheduler.clone());
        let request = tonic::Request::new(ExplainServiceRequest { service_id });
        let response = self.runtime.block_on(explainer.explain_service(request))?;
        let response = response.into_inner();
        let mut text = format!("{}\n", response.summary);
        if !response.update_state.is_empty() {
            writeln!(
                text,
                "{}: {}",
                response.update_state, response.update_message
            )?;
        }
        for example in response.waiting.iter().flat_map(|group| &group.example) {
            for help in &example.help {
                writeln!(text, "help: {help}")?;
            }
        }
        Ok(self
            .names
            .iter()
            .fold(text, |text, (id, name)| text.replace(id, name)))
    }

    /// Formats all tasks, one per line, sorted by display name.
    fn show(&mut self) -> String {
        let mut lines = Vec::new();
        for task in self.tasks() {
            let mut line = format!("{} {}", self.name(&task), format_states(&task));
            if !task.node_id.is_empty() {
                let _ = write!(line, " on {}", task.node_id);
            }
            // Show the assigned generic resources as variables, such as `GIVEN_GPU=a`.
            for variable in generic::environment(&task.assigned_generic_resources, "given") {
                let _ = write!(line, " {variable}");
            }
            let status = task.status.as_ref();
            if let Some(err) = status
                .map(|status| &status.err)
                .filter(|err| !err.is_empty())
            {
                let _ = write!(line, " {err:?}");
            }
            lines.push(line);
        }
        if lines.is_empty() {
            lines.push("no tasks".to_owned());
        }
        lines.sort();
        lines.join("\n") + "\n"
    }
}

/// Runs every file in `scripts`. Set `UPDATE_GOLDENFILES=1` to regenerate the expected output.
#[test]
fn golden_scripts() {
    crate::testutil::golden::for_each_script("src/services/tests/scripts", |path| {
        goldenscript::run(&mut World::new(), path)
    });
}
