//! The commands of the simulation, and the runner of the golden scripts in `scripts/`.
//!
//! | Command | Effect |
//! |---|---|
//! | `cluster [hosts=3] [history=N] [commit=TIME] [drain=TIME]` | adds the hosts `n1`, `n2`, … |
//! | `wait TIME` | lets time pass |
//! | `watch SERVICE TIME` | lets time pass, and prints for how long no container was healthy |
//! | `fewest SERVICE TIME` | lets time pass, and prints the lowest number of healthy containers |
//! | `ls SERVICE TIME` | lets time pass, and prints each count of replicas that clients see |
//! | `nodes` | prints the availability of each node |
//! | `show [SERVICE]` | prints the processes on the hosts, and the tasks that wait |
//! | `count [SERVICE]` | prints the number of processes on each host |
//! | `env SERVICE` | prints the environment of each of its processes |
//! | `starts SERVICE` | prints how many of its containers have ever become healthy, for each image |
//! | `status SERVICE` | prints its progress, update status and findings |
//! | `explain SERVICE` | prints the summary of `swarmctl service explain` |
//! | `why SERVICE` | prints its findings, and its waits as the API and the page show them |
//! | `neglect` | waits ten minutes, in which a service below its scale must get a finding |
//! | `doctor SERVICE` | follows doctor's advice |
//! | `check` | ends all faults and checks the end state; see [`super::recovery`] |
//! | `deploy SERVICE [KEY=VALUE...]` | creates or updates a service; see [`configure`] |
//! | `update SERVICE [KEY=VALUE...]` | updates a service |
//! | `force`, `rollback`, `remove SERVICE` | as in `docker service` |
//! | `auto-update SERVICE [image=IMAGE]` | updates it with a version that is some seconds old |
//! | `overwrite SERVICE` | forces an update, and then sends the spec and version from before it |
//! | `misuse SERVICE` | sends other requests that must be refused |
//! | `forge NODE SERVICE` | makes the node send a false report about a running task |
//! | `renew SERVICE` | gives it a new registry credential |
//! | `network NAME [subnet=N]` | creates a network, with the 13 addresses of 172.30.N.0/28 |
//! | `discard NAME` | removes a network, the secret `password` or a config `SERVICE_config` |
//! | `remove-stack STACK` | removes the services of a stack |
//! | `stop-stack`, `start-stack STACK` | as in `swarmctl stack`, but a start does not wait |
//! | `restore SERVICE`, `restore-stack STACK` `[ago=TIME] [prune] [dry-run]` | undoes a removal, or recent changes |
//! | `crash`, `exit`, `remove-task SERVICE [slot=N]` | ends processes, or deletes their tasks |
//! | `drain`, `pause`, `activate NODE...`, `remove-node`, `restore-node NODE` | as in `swarmctl node` |
//! | `docker-drain NODE...` | as `docker node update --availability drain` |
//! | `force-drain`, `start-first-drain NODE...` | as `swarmctl node drain` with that flag |
//! | `await-drain NODE` | waits as `swarmctl node drain --wait` does, and prints the status |
//! | `rebalance` | begins the first moves of `swarmctl service rebalance` |
//! | `zone NODE ZONE` | sets the node's label `zone` |
//! | `role NODE ROLE` | gives the node a role, which only constraints see |
//! | `replace-node OLD NEW`, `release VOLUME [node=NODE]` | gives up data |
//! | `join NODE [hostname=NAME] [arch=MACHINE]` | adds a host |
//! | `unplug`, `plug-in`, `power-off`, `shut-down`, `boot`, `destroy NODE...` | changes hosts |
//! | `prune`, `no-registry`, `registry NODE...` | deletes prepared containers; makes pulls fail, or work |
//! | `pull-timeout`, `cancel-creation NODE...` | makes a fault of Engine 29.7 strike the node's next task |
//! | `break SERVICE IMAGE` | makes new containers of that revision crash |
//! | `take-port NODE PORT`, `resize NODE CPUS` | takes a port or processors from tasks |
//! | `plugins NODE [LIMIT]`, `no-plugins NODE` | enables its CSI plugins, or disables them |
//! | `volume ...` | acts on cluster volumes; see [`volumes`] |
//! | `file ...` | edits and deploys a stack file; see [`stack_file`] |
//! | `plan ...` | plans an action, does it, and prints the plan; see [`plans`] |
//! | `backup ...` | takes or restores a backup; see [`backups`] |
//! | `clock [ahead=TIME] [behind=TIME]` | makes the leader's clock wrong, or else right |
//! | `fail-over TIME` | kills the leader; the election takes this long |
//! | `interrupt N [REQUEST]` | kills the leader during its next proposals, of which N still commit |
//! | `power-cut TIME` | turns everything off; only the managers return, after this time |
//!
//! A refused request is output, not an error, so that any part of a script is a script too. But a
//! command fails if it has an unknown argument, or finds no host, service or process to act on. Only
//! [generated scripts](ScriptRunner::tolerant) may name what is not there.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, UNIX_EPOCH};

use goldenscript::{ArgumentConsumer, Command, Context, Runner};
use tokio::runtime::{Builder, Runtime};
use tonic::Status;

use super::host::{
    EngineFault, FILLED_VARIABLE, Host, Phase, SLOT_TEMPLATE, is_filled_variable, service_name,
    volume_mounts,
};
use super::operator::{Operator, container_mut};
use super::oracle::{AFFINITY, is_wanted};
use super::{
    Rule, Simulation, Violation, backups, clock, doctor, drains, live_containers, plans,
    process_of, recovery, rollouts, stack_file, volumes,
};
use crate::api::admin::{DrainNodeRequest, RestoreHistoryRequest};
use crate::api::labels::{DRAIN_DEADLINE_LABEL, PREFIX, SCHEDULE_LABEL};
use crate::api::naming::STACK_LABEL;
use crate::api::time;
use crate::api::types::node_spec::Availability;
use crate::api::types::{
    ClusterSpec, Mount, Network, NetworkAttachmentConfig, NodeRole, NodeSpec, Platform, PortConfig,
    Service, ServiceSpec, Task, TaskState, mount,
};
use crate::services::testutil::START_UNIX_SECS;
use crate::services::testutil::arguments::{take_parsed, take_settings, take_words};
use crate::services::testutil::objects::{self, parse_duration, set_service_key};
use crate::testutil::determinism::Determinism;

pub(super) type ScriptResult<T> = Result<T, Box<dyn Error>>;

/// Virtual time after which a command is taken to hang.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3 * 3600);

/// A simulation with its runtime.
pub(super) struct ScriptRunner {
    pub sim: Simulation,
    pub runtime: Runtime,
    is_tolerant: bool,
    _determinism: Determinism,
}

impl ScriptRunner {
    pub(super) fn new() -> ScriptRunner {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("build the runtime");
        let origin = UNIX_EPOCH + Duration::from_secs(START_UNIX_SECS as u64);
        let determinism = runtime.block_on(async { Determinism::enable(origin) });
        ScriptRunner {
            sim: runtime.block_on(Simulation::new()),
            runtime,
            is_tolerant: false,
            _determinism: determinism,
        }
    }

    /// Creates a runner that skips what a command cannot find. A random script cannot know which
    /// processes run, and shrinking removes the commands that create hosts and services.
    pub(super) fn tolerant() -> ScriptRunner {
        let mut runner = ScriptRunner::new();
        runner.is_tolerant = true;
        runner
    }

    /// Runs commands, one per line, up to the first violation.
    pub(super) fn execute(&mut self, commands: &str) -> Result<(), Violation> {
        let script = format!("{}\n---\n", commands.trim());
        match catch_unwind(AssertUnwindSafe(|| goldenscript::generate(self, &script))) {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => self.sim.violate(Rule::NoCrash, error),
            Err(_) => self.sim.violate(Rule::NoCrash, "panicked"),
        }
        self.sim.verdict()
    }

    pub(super) fn trace(&self) -> String {
        self.sim.model.lock().trace.text.clone()
    }

    pub(super) fn now(&self) -> tokio::time::Instant {
        self.runtime.block_on(async { tokio::time::Instant::now() })
    }
}

impl Runner for ScriptRunner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> ScriptResult<String> {
        let sim = &mut self.sim;
        self.runtime.block_on(async {
            sim.log(command.to_string());

            let mut args = command.consume_args();
            let running = Box::pin(run_command(sim, &command.name, &mut args));
            let output = match tokio::time::timeout(COMMAND_TIMEOUT, running).await? {
                Ok(output) => output,
                Err(error) => format!("refused: {}", error.downcast::<Status>()?.message()),
            };
            output.lines().for_each(|line| sim.log(line));

            args.reject_next()?;
            let mistake = sim.model.lock().trace.mistake.take();
            if let Some(mistake) = mistake
                && !self.is_tolerant
            {
                return Err(mistake.into());
            }
            sim.verdict()?;
            Ok(output)
        })
    }
}

pub(super) fn word<'a>(args: &mut ArgumentConsumer<'a>) -> ScriptResult<&'a str> {
    Ok(args.next_pos().ok_or("argument missing")?)
}

/// Takes the name of a service, which must have existed at some time. A mistyped name would look
/// like a service in which nothing runs.
fn known_service<'a>(sim: &Simulation, args: &mut ArgumentConsumer<'a>) -> ScriptResult<&'a str> {
    let name = word(args)?;
    if !sim.model.lock().trace.service_names.contains(name) {
        sim.note_mistake(format!("there is no service {name}"));
    }
    Ok(name)
}

/// Runs a command, and consumes the arguments that it understands, even if a request is refused.
async fn run_command(
    sim: &mut Simulation,
    verb: &str,
    args: &mut ArgumentConsumer<'_>,
) -> ScriptResult<String> {
    match verb {
        // Commands that look at the cluster.
        "show" => return Ok(show(sim, known_service(sim, args).ok())),
        "watch" => {
            return Ok(watch(sim, known_service(sim, args)?, parse_duration(word(args)?)?).await);
        }
        "fewest" => {
            return Ok(fewest(sim, known_service(sim, args)?, parse_duration(word(args)?)?).await);
        }
        "nodes" => {
            let nodes = sim.model.lock().oracle.facts.nodes.clone();
            let texts = nodes
                .iter()
                .map(|(id, it)| format!("{id}={:?}", it.spec().availability()));
            return Ok(Vec::from_iter(texts).join(" "));
        }
        "ls" => {
            let name = word(args)?;
            let duration = parse_duration(word(args)?)?;
            return Ok(rollouts::follow_counts(sim, name, duration).await?);
        }
        "count" => return Ok(count(sim, known_service(sim, args).ok())),
        "env" => return Ok(environments(sim, known_service(sim, args)?)),
        "starts" => return Ok(starts(sim, word(args)?)?),
        "status" => return Ok(rollouts::status(sim, word(args)?).await?),
        "explain" => return Ok(rollouts::explain(sim, word(args)?).await?),
        "why" => return Ok(doctor::why(sim, known_service(sim, args)?).await?),
        "await-drain" => return Ok(drains::wait(sim, word(args)?).await?),

        // Checks, and the commands of other modules.
        "neglect" => recovery::neglect(sim).await,
        "doctor" => {
            let mut output = String::new();
            for problem in doctor::consult(sim, known_service(sim, args)?) {
                output += &doctor::follow(sim, &problem).await?;
            }
            return Ok(output);
        }
        "check" => {
            backups::finish(sim).await?;
            return Ok(recovery::check(sim).await);
        }
        "backup" => return backups::run_command(sim, args).await,
        "file" => return stack_file::run_command(sim, args).await,
        "plan" => return plans::run_command(sim, args).await,
        "volume" => return volumes::run_command(sim, args).await,

        // Time, new hosts and the managers.
        "wait" => sim.wait(parse_duration(word(args)?)?).await,
        "cluster" => set_up(sim, args).await?,
        "join" => {
            let id = word(args)?;
            sim.join(id, args.take_key("hostname").unwrap_or(id)).await;
            if let Some(architecture) = args.take_key("arch") {
                change_host(sim, id, |host| host.architecture = architecture.to_owned());
            }
        }
        "clock" => clock::set(sim, args.take_key("ahead"), args.take_key("behind"))?,
        "rebalance" => Operator(sim).rebalance().await?,
        "fail-over" => sim.managers.fail_over(parse_duration(word(args)?)?).await,
        "interrupt" => {
            let survivors = word(args)?.parse()?;
            let request = async {
                match word(args) {
                    Ok(verb) => send_request(Operator(sim), verb, args).await,
                    Err(_) => Ok(()),
                }
            };
            let (answer, ()) = tokio::join!(request, sim.managers.depose(survivors));
            sim.managers.fail_over(Duration::from_secs(1)).await;
            answer?;
        }
        "power-cut" => {
            sim.model
                .lock()
                .hosts
                .values_mut()
                .for_each(Host::power_off);
            sim.managers.restart(parse_duration(word(args)?)?).await;
        }

        // Events on the hosts.
        "unplug" => change_hosts(sim, args, Host::unplug),
        "plug-in" => change_hosts(sim, args, Host::plug_in),
        "power-off" => change_hosts(sim, args, Host::power_off),
        "shut-down" => change_hosts(sim, args, Host::shut_down),
        "prune" => change_hosts(sim, args, Host::prune),
        "no-registry" => change_hosts(sim, args, |host| host.reaches_registry = false),
        "registry" => change_hosts(sim, args, |host| host.reaches_registry = true),
        "pull-timeout" => change_hosts(sim, args, |host| {
            host.engine_faults.push(EngineFault::PullTimeout)
        }),
        "cancel-creation" => change_hosts(sim, args, |host| {
            host.engine_faults.push(EngineFault::Cancellation)
        }),
        "boot" => change_hosts(sim, args, Host::boot),
        "destroy" => change_hosts(sim, args, Host::destroy),
        "forge" => {
            let (id, service) = (word(args)?, word(args)?);
            let tasks = sim.model.lock().oracle.facts.tasks.clone();
            let mut running = tasks
                .values()
                .filter(|it| it.status().state() == TaskState::Running);
            if let Some(task) = running.find(|it| service_name(it) == service) {
                change_host(sim, id, |host| host.forge_report(task));
            } else {
                sim.note_mistake(format!("{service} has no running task"));
            }
        }
        "break" => {
            let release = (known_service(sim, args)?.to_owned(), word(args)?.to_owned());
            for host in sim.model.lock().hosts.values_mut() {
                host.broken_revisions.insert(release.clone());
            }
        }
        "take-port" => {
            let (id, port) = (word(args)?, word(args)?.parse::<u32>()?);
            change_host(sim, id, |host| host.foreign_ports.extend([port]));
        }
        "plugins" => {
            let (id, limit) = (word(args)?, word(args).unwrap_or("0").parse::<i64>()?);
            change_host(sim, id, |host| host.set_plugins(Some(limit)));
        }
        "no-plugins" => change_hosts(sim, args, |host| host.set_plugins(None)),
        "resize" => {
            let (id, cpus) = (word(args)?, word(args)?.parse::<i64>()?);
            change_host(sim, id, |host| host.resize(cpus));
        }
        "crash" | "exit" => {
            let state = if verb == "crash" {
                TaskState::Failed
            } else {
                TaskState::Complete
            };
            let task_ids = live_task_ids(sim, word(args)?, take_parsed(args, "slot")?);
            for host in sim.model.lock().hosts.values_mut() {
                host.kill(state, |task| task_ids.contains(&task.id));
            }
        }

        _ => send_request(Operator(sim), verb, args).await?,
    }
    Ok(String::new())
}

async fn set_up(sim: &mut Simulation, args: &mut ArgumentConsumer<'_>) -> ScriptResult<()> {
    if let Some(limit) = take_parsed::<i64>(args, "history")? {
        let set_limit = |spec: &mut ClusterSpec| {
            spec.orchestration
                .get_or_insert_default()
                .task_history_retention_limit = limit
        };
        Operator(sim).configure_cluster(set_limit).await;
    }
    if let Some(deadline) = args.take_key("drain") {
        let set_deadline = |spec: &mut ClusterSpec| {
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert(DRAIN_DEADLINE_LABEL.to_owned(), deadline.to_owned());
        };
        Operator(sim).configure_cluster(set_deadline).await;
    }

    for number in 1..=take_parsed::<u32>(args, "hosts")?.unwrap_or(3) {
        let id = format!("n{number}");
        sim.join(&id, &id).await;
    }
    sim.wait(Duration::from_secs(1)).await;
    if let Some(text) = args.take_key("commit") {
        sim.managers.commit_time.send_replace(parse_duration(text)?);
    }
    Ok(())
}

fn change_host(sim: &Simulation, id: &str, change: impl FnOnce(&mut Host)) {
    sim.expect_host(id);
    if let Some(host) = sim.model.lock().hosts.get_mut(id) {
        change(host);
    }
}

fn change_hosts(sim: &Simulation, args: &mut ArgumentConsumer<'_>, change: fn(&mut Host)) {
    let ids = take_words(args);
    if ids.is_empty() {
        sim.note_mistake("no host is named");
    }
    for id in ids {
        change_host(sim, id, change);
    }
}

fn starts(sim: &Simulation, service: &str) -> Result<String, Status> {
    let service = Operator(sim).service(service)?;
    let model = sim.model.lock();
    let mut counts = BTreeMap::<&str, usize>::new();
    for task in model.oracle.facts.all_tasks_of(&service.id) {
        if process_of(&model.hosts, task).healthy_at.is_some() {
            *counts.entry(&task.spec().container().image).or_default() += 1;
        }
    }
    let texts = counts
        .iter()
        .map(|(image, count)| format!("{image}={count}"));
    Ok(Vec::from_iter(texts).join(" "))
}

fn live_task_ids(sim: &Simulation, service: &str, slot: Option<u64>) -> Vec<String> {
    let ids: Vec<String> = live_containers(&sim.model.lock().hosts)
        .map(|container| &container.task)
        .filter(|task| service_name(task) == service && slot.is_none_or(|slot| slot == task.slot))
        .map(|task| task.id.clone())
        .collect();
    if ids.is_empty() {
        sim.note_mistake(format!("{service} has no such process"));
    }
    ids
}

async fn send_request(
    operator: Operator<'_>,
    verb: &str,
    args: &mut ArgumentConsumer<'_>,
) -> ScriptResult<()> {
    let name = word(args)?;
    if matches!(verb, "remove-stack" | "stop-stack" | "start-stack")
        && operator.stack(name).is_empty()
    {
        operator.0.note_mistake(format!("there is no stack {name}"));
    }

    match verb {
        // Services, and what they refer to.
        "deploy" if operator.service(name).is_err() => {
            let mut service = objects::service(name);
            for (key, value) in take_settings(args) {
                configure(operator, &mut service, key, value).await?;
            }
            operator.create(service.spec.unwrap_or_default()).await?;
        }
        "deploy" | "update" => {
            let settings = take_settings(args);
            let mut service = Service::clone(&*operator.service(name)?);
            for (key, value) in settings {
                configure(operator, &mut service, key, value).await?;
            }
            operator
                .update(name, |spec| spec.clone_from(service.spec()))
                .await?;
        }
        "force" => operator.force_update(name).await?,
        "auto-update" => operator.auto_update(name, args.take_key("image")).await?,
        "renew" => operator.renew_credential(name).await?,
        "misuse" => operator.misuse(name).await?,
        "overwrite" => operator.overwrite(name).await?,
        "network" => {
            let subnet = args
                .take_key("subnet")
                .map(|number| format!("172.30.{number}.0/28"));
            operator.create_network(name, subnet.as_deref()).await?;
        }
        "discard" => operator.discard(name).await?,
        "rollback" => operator.roll_back(name).await?,
        "remove" => operator.remove(name).await?,

        // Stacks, the history and tasks.
        "remove-stack" => {
            for service in operator.stack(name) {
                operator.remove(&service.spec().annotations().name).await?;
            }
        }
        "stop-stack" => operator.stop_stack(name).await?,
        "start-stack" => operator.start_stack(name).await?,
        "restore" | "restore-stack" => {
            let mut request = RestoreHistoryRequest::default();
            if verb == "restore" {
                request.object = name.to_owned();
            } else {
                request.stack = name.to_owned();
            }
            for flag in take_words(args) {
                match flag {
                    "prune" => request.prune = true,
                    "dry-run" => request.dry_run = true,
                    other => return Err(format!("invalid argument '{other}'").into()),
                }
            }
            let ago = args.take_key("ago").map(parse_duration).transpose()?;
            operator.restore(request, ago).await?;
        }
        "remove-task" => {
            for task_id in live_task_ids(operator.0, name, take_parsed(args, "slot")?) {
                operator.remove_task(task_id).await?;
            }
        }

        // Nodes and their volumes.
        "drain" | "force-drain" | "start-first-drain" => {
            let others = take_words(args);
            let mut result = Ok(());
            for id in [name].into_iter().chain(others) {
                let request = DrainNodeRequest {
                    node_id: id.to_owned(),
                    start_first: verb == "start-first-drain",
                    force: verb == "force-drain",
                    dry_run: false,
                };
                result = result.and(drains::begin(operator.0, request).await);
            }
            result?;
        }
        "docker-drain" | "pause" | "activate" => {
            let others = take_words(args);
            for id in [name].into_iter().chain(others) {
                let set = |to| operator.update_node(id, move |spec| spec.set_availability(to));
                match verb {
                    "docker-drain" => set(Availability::Drain).await?,
                    "pause" => set(Availability::Pause).await?,
                    _ => set(Availability::Active).await?,
                }
            }
        }
        "zone" => {
            let zone = word(args)?;
            let set_zone = |spec: &mut NodeSpec| {
                let labels = &mut spec.annotations.get_or_insert_default().labels;
                labels.insert("zone".to_owned(), zone.to_owned());
            };
            operator.update_node(name, set_zone).await?;
        }
        "role" => {
            let role = NodeRole::from_str_name(&word(args)?.to_uppercase());
            let role = role.ok_or_else(|| Status::invalid_argument("unknown role"))?;
            operator.set_role(name, role).await?;
        }
        "remove-node" => operator.remove_node(name).await?,
        "restore-node" => operator.restore_node(name).await?,
        "replace-node" => operator.replace_node(name, word(args)?).await?,
        "release" => operator.release(name, args.take_key("node")).await?,
        _ => return Err(format!("unknown command: {verb}").into()),
    }
    Ok(())
}

/// Applies one setting to a service. The keys of [`objects`] are valid too.
///
/// | Key | Sets |
/// |---|---|
/// | `volume`, `read`, `bind`, `unmount` | a mount, as `NAME[:TARGET]`; `@` in a name stands for the slot |
/// | `disk`, `read-disk` | a mount of a cluster volume; `G@` stands for the group G |
/// | `on`, `not-on`, `zone` | the only constraint; `on=any` removes it |
/// | `start`, `stop` | the time that a container takes to become healthy, and to stop |
/// | `order`, `failure`, `parallelism`, `monitor` | that setting of both updates and rollbacks |
/// | `every` | a job's schedule, in seconds, or `never`; `every=none` removes it |
/// | `arch` | the only architecture of the image, or `any` |
/// | `run-deadline`, `update-deadline`, `max-unavailable`, `pull-first` | that label |
/// | `after`, `release-command`, `stopped` | that label; `none` and `stopped=false` remove it |
/// | `config`, `secret` | its config, or the common secret, with this data; or `none` |
/// | `variable` | with `secret`, a variable that takes the secret and the zone; or `none` |
/// | `network` | a further network, or `none` |
/// | `publish` | a further ingress port; with 0, the managers choose one |
/// | `gigabytes`, `gpus` | that reservation |
/// | `image`, `env`, `host-port`, `stack`, `container-affinity` | what their names say |
async fn configure(
    operator: Operator<'_>,
    service: &mut Service,
    key: &str,
    value: &str,
) -> ScriptResult<()> {
    let spec = service.spec.get_or_insert_default();
    match key {
        "config" if value != "none" => operator.deploy_config(spec, value).await?,
        "secret" if value != "none" => operator.deploy_secret(spec, value).await?,
        "network" if value != "none" => attach(spec, &operator.find::<Network>(value)?.id),
        _ => edit_spec(service, key, value)?,
    }
    Ok(())
}

/// Adds a network to a spec, unless the spec has it.
pub(super) fn attach(spec: &mut ServiceSpec, network_id: &str) {
    let networks = &mut spec.task.get_or_insert_default().networks;
    if networks.iter().all(|it| it.target != network_id) {
        networks.push(NetworkAttachmentConfig {
            target: network_id.to_owned(),
            ..Default::default()
        });
    }
}

/// Applies a setting of [`configure`] that refers to no other object.
pub(super) fn edit_spec(service: &mut Service, key: &str, value: &str) -> ScriptResult<()> {
    let spec = service.spec.get_or_insert_default();

    match key {
        "image" => container_mut(spec).image = value.to_owned(),
        "env" => {
            let env = &mut container_mut(spec).env;
            env.retain(|entry| is_filled_variable(entry));
            env.insert(0, format!("SETTING={value}"));
        }
        "variable" => {
            let env = &mut container_mut(spec).env;
            env.retain(|entry| !is_filled_variable(entry));
            if value != "none" {
                env.push(FILLED_VARIABLE.to_owned());
            }
        }
        "config" if value == "none" => container_mut(spec).configs.clear(),
        "secret" if value == "none" => {
            let container = container_mut(spec);
            container.secrets.clear();
            container.env.retain(|entry| !is_filled_variable(entry));
        }
        "network" if value == "none" => spec.task.get_or_insert_default().networks.clear(),
        "publish" => {
            let published_port: u32 = value.parse()?;
            let port = PortConfig {
                published_port,
                target_port: 8000 + published_port,
                ..Default::default()
            };
            let ports = &mut spec.endpoint.get_or_insert_default().ports;
            if !ports.contains(&port) {
                ports.push(port);
            }
        }
        "gigabytes" => set_service_key(service, "memory", &format!("{value}000000000"))?,
        "gpus" => set_service_key(service, "generic", &format!("gpu={value}"))?,
        "volume" | "read" | "bind" | "disk" | "read-disk" | "unmount" => {
            let (value, target) = match value.split_once(':') {
                Some((name, target)) => (name, target.to_owned()),
                None => (value, format!("/{value}")),
            };
            let mounts = &mut container_mut(spec).mounts;
            mounts.retain(|mount| mount.target != target);
            let (kind, source) = match key {
                "unmount" => return Ok(()),
                "bind" => (mount::Type::Bind, target.clone()),
                "disk" | "read-disk" => match value.strip_suffix('@') {
                    Some(group) => (mount::Type::Cluster, format!("group:{group}")),
                    None => (mount::Type::Cluster, value.to_owned()),
                },
                _ => (mount::Type::Volume, value.replace('@', SLOT_TEMPLATE)),
            };
            mounts.push(Mount {
                r#type: kind as i32,
                source,
                target,
                readonly: matches!(key, "read" | "read-disk"),
                ..Default::default()
            });
            // As `docker service update` does.
            mounts.sort_by(|a, b| a.source.cmp(&b.source));
        }
        "on" | "not-on" | "zone" | "role" => {
            let placement = spec
                .task
                .get_or_insert_default()
                .placement
                .get_or_insert_default();
            placement.constraints = match (key, value) {
                ("on", "any") => Vec::new(),
                ("on", _) => vec![format!("node.hostname=={value}")],
                ("not-on", _) => vec![format!("node.hostname!={value}")],
                ("role", _) => vec![format!("node.role=={value}")],
                _ => vec![format!("node.labels.zone=={value}")],
            };
        }
        "start" => {
            let check = container_mut(spec).healthcheck.get_or_insert_default();
            check.start_period = Some(time::from_std(parse_duration(value)?));
        }
        "stop" => {
            container_mut(spec).stop_grace_period = Some(time::from_std(parse_duration(value)?))
        }
        "order" | "failure" | "parallelism" | "monitor" => {
            set_service_key(service, &format!("update.{key}"), value)?;
            if value != "rollback" {
                set_service_key(service, &format!("rollback.{key}"), value)?;
            }
        }
        "host-port" => {
            spec.endpoint = None;
            set_service_key(service, "port", &format!("host:{value}"))?;
        }
        "every" => {
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            match value {
                "none" => labels.remove(SCHEDULE_LABEL),
                "never" => labels.insert(SCHEDULE_LABEL.to_owned(), value.to_owned()),
                _ => labels.insert(SCHEDULE_LABEL.to_owned(), format!("*/{value} * * * * *")),
            };
        }
        "after" | "release-command" if value == "none" => {
            spec.annotations
                .get_or_insert_default()
                .labels
                .remove(&format!("{PREFIX}{key}"));
        }
        "stopped" => crate::api::stack::set_stopped(spec, value.parse::<bool>()?),
        "after" | "release-command" | "run-deadline" | "update-deadline" | "max-unavailable"
        | "pull-first" => {
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert(format!("{PREFIX}{key}"), value.to_owned());
        }
        "arch" => {
            let platform = (value != "any").then(|| Platform {
                os: "linux".to_owned(),
                architecture: value.to_owned(),
            });
            let task = spec.task.get_or_insert_default();
            task.placement.get_or_insert_default().platforms = Vec::from_iter(platform);
        }
        "stack" => {
            let labels = &mut spec.annotations.get_or_insert_default().labels;
            labels.insert(STACK_LABEL.to_owned(), value.to_owned());
        }
        "container-affinity" => {
            container_mut(spec)
                .labels
                .insert(AFFINITY.to_owned(), value.to_owned());
        }
        _ => set_service_key(service, key, value)?,
    }
    Ok(())
}

/// Lists each process with the number of tasks that have written to its volumes, and each task that
/// has no node or waits for an attach, with the reason.
fn show(sim: &Simulation, service: Option<&str>) -> String {
    let model = sim.model.lock();
    let replica = |task: &Task| format!("{}.{}", service_name(task), task.slot);
    let mut lines = Vec::new();
    for container in live_containers(&model.hosts) {
        let task = &container.task;
        let mut line = format!(
            "{} {:?} on {}",
            replica(task),
            container.phase,
            task.node_id
        );
        for mount in volume_mounts(task.spec(), task.slot) {
            let rows = model.hosts[&task.node_id].volumes.get(&mount.name);
            write!(
                line,
                " {}={}",
                mount.name,
                rows.map_or(0, |rows| rows.len())
            )
            .unwrap();
        }
        lines.push(line);
    }

    for task in model.oracle.facts.tasks.values() {
        let is_held = task.status().state() == TaskState::Assigned && !task.volumes.is_empty();
        if is_wanted(task) && (task.status().state() < TaskState::Assigned || is_held) {
            lines.push(format!("{} waits: {}", replica(task), task.status().err));
        }
    }

    lines.retain(|line| service.is_none() || line.split('.').next() == service);
    if lines.is_empty() {
        return "nothing runs".to_owned();
    }
    lines.sort();
    lines.join("\n")
}

async fn watch(sim: &Simulation, service: &str, duration: Duration) -> String {
    const INTERVAL: Duration = Duration::from_millis(20);
    let mut outage = Duration::ZERO;
    for _ in 0..duration.as_millis() / INTERVAL.as_millis() {
        sim.wait(INTERVAL).await;
        let is_up = live_containers(&sim.model.lock().hosts)
            .any(|it| service_name(&it.task) == service && it.phase == Phase::Running);
        if !is_up {
            outage += INTERVAL;
        }
    }
    if outage.is_zero() {
        return format!("{service} stayed up");
    }
    format!(
        "{service} was down for less than {} s",
        outage.as_secs() + 1
    )
}

async fn fewest(sim: &Simulation, service: &str, duration: Duration) -> String {
    const INTERVAL: Duration = Duration::from_millis(100);
    let mut fewest = usize::MAX;
    for _ in 0..duration.as_millis() / INTERVAL.as_millis() {
        sim.wait(INTERVAL).await;
        let healthy = live_containers(&sim.model.lock().hosts)
            .filter(|it| service_name(&it.task) == service && it.phase == Phase::Running)
            .count();
        fewest = fewest.min(healthy);
    }
    format!("{service} kept {fewest}")
}

fn count(sim: &Simulation, service: Option<&str>) -> String {
    let mut counts = Vec::new();
    for (id, host) in &sim.model.lock().hosts {
        let names = host
            .live_containers()
            .map(|container| service_name(&container.task));
        let count = names
            .filter(|name| service.is_none_or(|service| service == *name))
            .count();
        counts.push(format!("{id}={count}"));
    }
    counts.join(" ")
}

fn environments(sim: &Simulation, service: &str) -> String {
    let mut lines = Vec::new();
    for container in live_containers(&sim.model.lock().hosts) {
        if service_name(&container.task) == service {
            lines.push(format!(
                "{}: {}",
                container.task.node_id,
                container.env.join(" ")
            ));
        }
    }
    lines.join("\n")
}

#[test]
fn mistake_fails_a_script() {
    let mut runner = ScriptRunner::new();
    runner
        .execute("cluster hosts=1\ndeploy web\nwait 5s")
        .unwrap();

    for (command, expected) in [
        ("unplug n11", "no host n11"),
        ("unplug", "no host is named"),
        ("show wbe", "no service wbe"),
        ("crash web slot=2", "no such process"),
        ("stop-stack shop", "no stack shop"),
        ("status web now", "unexpected argument"),
        ("backup create now", "unexpected argument"),
        ("rollback missing now", "unexpected argument"),
        ("restore web purne", "invalid argument"),
        ("update web order=start-frist", "unknown order"),
    ] {
        let result = goldenscript::generate(&mut runner, &format!("{command}\n---\n"));
        let error = result.expect_err(command).to_string();
        assert!(error.contains(expected), "{command}: {error}");
    }
}

mod integration {
    use super::*;

    /// Runs every file in `scripts`. Set `UPDATE_GOLDENFILES=1` to regenerate the expected output.
    #[test]
    #[ignore = "heavy: make test-integration"]
    fn golden_scripts() {
        if let Some(path) = std::env::var_os("SWARM_TEST_SCRIPT") {
            let mut runner = ScriptRunner::tolerant();
            let verdict = runner.execute(&std::fs::read_to_string(path).expect("read the script"));
            println!("{}", runner.trace());
            return verdict.unwrap();
        }
        crate::testutil::golden::for_each_script("src/services/tests/sim/scripts", |path| {
            let mut runner = ScriptRunner::new();
            goldenscript::run(&mut runner, path)
                .map_err(|error| format!("\n{}{error}", runner.trace()))
        });
    }
}
