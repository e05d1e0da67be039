//! The command `plan`, which plans an action, then does it, and checks that the plan was true.
//!
//! | Command | Action |
//! |---|---|
//! | `plan deploy [SERVICE [KEY=VALUE...]]...` | creates or updates each service, or removes it with `prune=true` |
//! | `plan drain`, `force-drain`, `start-first-drain NODE` | as `swarmctl node drain` |
//! | `plan lose NODE... [managers=N]` | turns hosts off; the first N hosts count as managers |
//!
//! `values=true` shows the values of variables. With `do=false`, the action is only planned.
//! `unknown-image=IMAGE` names an image that the registry and the manager's Engine lack.
//!
//! The truth comes from the containers on the hosts. A plan may differ from it in choices between
//! equals, such as which of two tasks gets the last free processor. Those follow the random IDs of
//! tasks, so a plan that differs is made again with other IDs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use goldenscript::{Argument, ArgumentConsumer};
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep};
use tonic::{Result, Status};

use super::host::{Phase, service_name, volume_mounts};
use super::managers::MANAGER_ID;
use super::operator::{container_mut, request};
use super::oracle::is_wanted;
use super::script::{ScriptResult, attach, edit_spec, word};
use super::{Rule, Simulation, drains, live_containers};
use crate::api::admin::drain_status::State;
use crate::api::admin::plan_action::Kind;
use crate::api::admin::{
    DrainNodeRequest, PlanAction, PlanDeploy, PlanLoss, PlanReport, ServicePlan,
};
use crate::api::image_ref::ImageRef;
use crate::api::roles::Role;
use crate::api::types::control_server::Control;
use crate::api::types::{
    CreateServiceRequest, Network, RemoveServiceRequest, Secret, SecretSpec, Service, Task,
    UpdateSecretRequest, UpdateServiceRequest,
};
use crate::api::{release, stack, task, time};
use crate::identity::testutil::TestCluster;
use crate::plan::runner::{ClusterCopy, PlanRunner};
use crate::raft::MemberView;
use crate::services::model::drain::status;
use crate::services::rpc::control::ControlService;
use crate::services::testutil::arguments::{take_parsed, take_words};
use crate::services::testutil::{group, objects};
use crate::storage::testutil::TestStore;
use crate::storage::{By, CommittedEntry, Payload, Store, StoreObject};
use crate::testutil::determinism::Determinism;

/// Shorter than the fastest restart of a container.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);
/// Time without a commit after which the hosts have done the action. It exceeds a drain's deadline.
const QUIET_TIME: Duration = Duration::from_secs(130);
/// Number of plans, each with other IDs, of which one must be true.
const ATTEMPTS: u64 = 8;

/// An action, and the cluster in which it is planned.
struct Case {
    action: PlanAction,
    /// The name and the settings of each service of a deploy.
    services: Vec<(String, Vec<(String, String)>)>,
    members: Vec<MemberView>,
    missing_images: Vec<ImageRef>,
    /// The log of the cluster before the action.
    entries: Vec<(u64, Vec<u8>)>,
    now: SystemTime,
}

pub(super) async fn run_command(
    sim: &Simulation,
    args: &mut ArgumentConsumer<'_>,
) -> ScriptResult<String> {
    let is_done = take_parsed(args, "do")?.unwrap_or(true);
    let case = Case::parse(sim, args)?;
    let mut report = case.plan(1)?;
    if !is_done {
        return Ok(render(&report));
    }
    let truth = case.carry_out(sim).await;
    let mut seed = 1;
    while let Some(difference) = truth.difference(&report) {
        if seed == ATTEMPTS {
            sim.violate(
                Rule::PlansAreTrue,
                format!("{difference}\n{}", render(&report)),
            );
            break;
        }
        sim.log(format!("planning again: {difference}"));
        seed += 1;
        report = case.plan(seed)?;
    }
    Ok(render(&report))
}

impl Case {
    fn parse(sim: &Simulation, args: &mut ArgumentConsumer<'_>) -> ScriptResult<Case> {
        let show_values = take_parsed(args, "values")?.unwrap_or(false);
        let mut missing_images = Vec::new();
        if let Some(image) = take_parsed::<String>(args, "unknown-image")? {
            missing_images.push(ImageRef::parse(&image)?);
        }
        let members = match take_parsed::<usize>(args, "managers")? {
            Some(count) => group::members(&vec![true; count]),
            None => vec![group::member(1, MANAGER_ID, true)],
        };

        let mut services: Vec<(String, Vec<(String, String)>)> = Vec::new();
        let kind = match word(args)? {
            "deploy" => {
                for argument in args.by_ref() {
                    if let Argument::Positional(name) = argument {
                        services.push((name.clone(), Vec::new()));
                    } else if let Argument::KeyValue(key, value) = argument {
                        let (_, settings) = services.last_mut().ok_or("service missing")?;
                        settings.push((key.clone(), value.clone()));
                    }
                }
                Kind::Deploy(PlanDeploy {})
            }
            "lose" => Kind::Lose(PlanLoss {
                node_ids: take_words(args).into_iter().map(str::to_owned).collect(),
            }),
            verb @ ("drain" | "force-drain" | "start-first-drain") => {
                Kind::Drain(DrainNodeRequest {
                    node_id: word(args)?.to_owned(),
                    start_first: verb == "start-first-drain",
                    force: verb == "force-drain",
                    dry_run: false,
                })
            }
            other => return Err(format!("unknown action: {other}").into()),
        };
        args.reject_next()?;

        Ok(Case {
            action: PlanAction {
                kind: Some(kind),
                show_values,
            },
            services,
            members,
            missing_images,
            entries: sim.managers.store.proposer().history(),
            now: time::system_now(),
        })
    }

    /// Makes a plan on a thread with its own clocks. The simulation stands still meanwhile.
    fn plan(&self, seed: u64) -> Result<PlanReport> {
        let run = || {
            let copy = TestStore::without_proposer();
            let entries = self.entries.iter().map(|(index, data)| CommittedEntry {
                index: *index,
                term: 1,
                payload: Payload::Request(data.clone().into()),
            });
            copy.apply(entries.collect()).expect("copy the cluster");
            let runtime = Builder::new_current_thread()
                .enable_time()
                .start_paused(true)
                .build();
            runtime
                .expect("build the runtime")
                .block_on(Box::pin(self.run_on_copy(copy.store(), seed)))
        };
        std::thread::scope(|scope| scope.spawn(run).join().expect("make a plan"))
    }

    async fn run_on_copy(&self, store: Store, seed: u64) -> Result<PlanReport> {
        let _determinism = Determinism::with_seed(self.now, seed);
        let copy = ClusterCopy {
            store: store.clone(),
            security: TestCluster::new().node(MANAGER_ID, Role::Manager).security,
            members: self.members.clone(),
            host_subnets: Vec::new(),
        };
        let runner = PlanRunner::start(copy).await?;
        let deployed = self.deploy(&runner.control(), &store).await;
        let missing_images = runner.new_images(&self.missing_images)?;
        let mut report = runner.finish(&self.action, &missing_images).await?;
        if let Err(status) = deployed {
            report.refusal = status.message().to_owned();
        }
        Ok(report)
    }

    /// Sends the requests of a deploy, up to the first that is refused.
    async fn deploy(&self, control: &ControlService, store: &Store) -> Result<()> {
        for (name, settings) in &self.services {
            deploy_service(control, store, name, settings).await?;
        }
        Ok(())
    }

    /// Does the action to the simulated cluster, and watches its hosts.
    async fn carry_out(&self, sim: &Simulation) -> Truth {
        let store = sim.managers.store.store();
        let before = census(sim);

        let result = match self.action.kind.as_ref().expect("an action") {
            Kind::Deploy(_) => self.deploy(&sim.managers.control, &store).await,
            Kind::Drain(drain) => drains::begin(sim, drain.clone()).await,
            Kind::Lose(loss) => {
                for id in &loss.node_ids {
                    sim.model.lock().host(id).power_off();
                }
                Ok(())
            }
        };

        // Sample the hosts until the store has stopped changing.
        let mut fewest = BTreeMap::from_iter(
            before
                .iter()
                .map(|(name, old)| (name.clone(), old.serving.len())),
        );
        let mut applied = store.applied();
        let mut changed_at = Instant::now();
        while changed_at.elapsed() < QUIET_TIME {
            for (name, count) in &mut fewest {
                *count = serving(sim, name).len().min(*count);
            }
            sleep(SAMPLE_INTERVAL).await;
            if store.applied() != applied {
                applied = store.applied();
                changed_at = Instant::now();
            }
        }

        // A drain that began and did not finish counts as refused.
        let mut is_refused = result.is_err();
        if let Some(Kind::Drain(drain)) = &self.action.kind {
            let status = store
                .view(|view| status::get(view, &drain.node_id))
                .expect("read the drain");
            is_refused |= status.is_some_and(|status| status.state() != State::Done);
        }

        Truth {
            before,
            after: census(sim),
            fewest,
            is_refused,
        }
    }
}

fn find<T: StoreObject>(store: &Store, name: &str) -> Option<Arc<T>> {
    let found = store.view(|view| view.find::<T>(By::Name(name.to_owned())));
    found.expect("find the object").pop()
}

async fn deploy_service(
    control: &ControlService,
    store: &Store,
    name: &str,
    settings: &[(String, String)],
) -> Result<()> {
    let stored = find::<Service>(store, name);
    let mut service = stored.as_deref().cloned().unwrap_or(objects::service(name));
    for (key, value) in settings {
        match key.as_str() {
            "prune" => {
                let removal = RemoveServiceRequest {
                    service_id: service.id,
                };
                return Control::remove_service(control, request(removal))
                    .await
                    .map(drop);
            }
            "network" => {
                let network = find::<Network>(store, value).expect("the network exists");
                attach(service.spec.get_or_insert_default(), &network.id);
            }
            "secret" => {
                for reference in &mut container_mut(service.spec.get_or_insert_default()).secrets {
                    reference.secret_id =
                        change_secret(control, store, &reference.secret_name, value).await?;
                }
            }
            _ => edit_spec(&mut service, key, value).expect("a valid setting"),
        }
    }

    if stored.is_none() {
        let creation = CreateServiceRequest { spec: service.spec };
        return Control::create_service(control, request(creation))
            .await
            .map(drop);
    }

    let update = UpdateServiceRequest {
        service_version: service.meta().version,
        service_id: service.id,
        spec: service.spec,
        rollback: 0,
    };
    Control::update_service(control, request(update))
        .await
        .map(drop)
}

/// Gives a secret new data, and returns the ID of that version.
async fn change_secret(
    control: &ControlService,
    store: &Store,
    name: &str,
    data: &str,
) -> Result<String> {
    let current = || find::<Secret>(store, name).ok_or_else(|| Status::not_found(name));
    let old = current()?;
    let update = UpdateSecretRequest {
        secret_id: old.id.clone(),
        secret_version: old.meta.unwrap_or_default().version,
        spec: Some(SecretSpec {
            data: data.into(),
            ..old.spec().clone()
        }),
    };
    Control::update_secret(control, request(update)).await?;
    Ok(current()?.id.clone())
}

/// The replicas of one service at one moment.
#[derive(Default)]
struct Replicas {
    /// The tasks with a healthy container, by slot or, for a global service, by node.
    serving: BTreeMap<String, Arc<Task>>,
    /// The slots of the tasks that should run and do not, by task ID.
    waiting: BTreeMap<String, String>,
    /// The number of replicas without any task.
    unfilled: usize,
}

fn slot_of(task: &Task) -> String {
    match task.slot {
        0 => task.node_id.clone(),
        slot => slot.to_string(),
    }
}

fn serving(sim: &Simulation, service: &str) -> BTreeMap<String, Arc<Task>> {
    let model = sim.model.lock();
    live_containers(&model.hosts)
        .filter(|container| {
            container.phase == Phase::Running && service_name(&container.task) == service
        })
        .map(|container| (slot_of(&container.task), container.task.clone()))
        .collect()
}

/// Returns the replicas of each service, by its name.
fn census(sim: &Simulation) -> BTreeMap<String, Replicas> {
    let services = sim.model.lock().oracle.facts.services.clone();
    let tasks = sim.model.lock().oracle.facts.tasks.clone();
    let mut census = BTreeMap::new();
    for (name, service) in services {
        if release::is_owned(&service) {
            continue;
        }
        let mut replicas = Replicas {
            serving: serving(sim, &name),
            ..Replicas::default()
        };
        let mut filled_slots = BTreeSet::new();
        for task in tasks.values() {
            if task.service_id == service.id && is_wanted(task) && !task::is_terminal(task) {
                filled_slots.insert(task.slot);
                if replicas.serving.values().all(|other| other.id != task.id) {
                    replicas.waiting.insert(task.id.clone(), slot_of(task));
                }
            }
        }
        if !stack::is_stopped(service.spec()) {
            replicas.unfilled =
                (task::replicas(&service) as usize).saturating_sub(filled_slots.len());
        }
        census.insert(name, replicas);
    }
    census
}

/// Returns the name and the host of each volume that a task writes to.
fn volumes_of(task: &Arc<Task>) -> Vec<(String, String)> {
    let mounts = volume_mounts(task.spec(), task.slot).into_iter();
    mounts
        .filter(|mount| mount.is_writable)
        .map(|mount| (mount.name, task.node_id.clone()))
        .collect()
}

/// The course of an action on the hosts. The maps have the names of services as keys.
struct Truth {
    before: BTreeMap<String, Replicas>,
    after: BTreeMap<String, Replicas>,
    fewest: BTreeMap<String, usize>,
    is_refused: bool,
}

impl Truth {
    /// Describes the first point in which a plan is not true.
    fn difference(&self, report: &PlanReport) -> Option<String> {
        if self.is_refused == report.refusal.is_empty() {
            return Some(format!("refused: {}", self.is_refused));
        }
        for name in BTreeSet::from_iter(self.before.keys().chain(self.after.keys())) {
            let plan = report.services.iter().find(|plan| plan.name == *name);
            if let Some(difference) = self.difference_in(name, plan) {
                return Some(format!("{name}: {difference}"));
            }
        }
        None
    }

    fn difference_in(&self, name: &str, plan: Option<&ServicePlan>) -> Option<String> {
        let none = Replicas::default();
        let before = self.before.get(name).unwrap_or(&none);
        let after = self.after.get(name).unwrap_or(&none);
        // A plan promises that the services which it leaves out are not disturbed.
        let count = before.serving.len() as u64;
        let undisturbed = ServicePlan {
            serving_before: count,
            fewest_serving: count,
            serving_after: count,
            ..ServicePlan::default()
        };
        let plan = plan.unwrap_or(&undisturbed);

        let replaced =
            after
                .serving
                .iter()
                .filter(|(slot, task)| match before.serving.get(*slot) {
                    Some(old) => old.id != task.id,
                    None => {
                        !before.waiting.contains_key(&task.id)
                            && before.waiting.values().any(|other| other == *slot)
                    }
                });
        let waiting = after
            .waiting
            .keys()
            .filter(|id| !before.waiting.contains_key(*id));
        let unplaced = waiting.count() + after.unfilled.saturating_sub(before.unfilled);
        let planned_unplaced: u64 = plan.unplaced.iter().map(|group| group.replicas).sum();
        for (what, planned, actual) in [
            ("serving before", plan.serving_before, before.serving.len()),
            ("serving after", plan.serving_after, after.serving.len()),
            ("replaced", plan.replaced, replaced.count()),
            ("without a place", planned_unplaced, unplaced),
        ] {
            if planned != actual as u64 {
                return Some(format!("{what}: planned {planned}, actual {actual}"));
            }
        }

        // The plan gives the worst case. Hosts differ in speed, so that one replica may have started
        // by the time another stops. With a single start and stop, there is no such luck.
        let fewest = self.fewest.get(name).map_or(0, |count| *count as u64);
        let may_be_lucky = plan.fewest_serving + 1 < plan.serving_before.max(plan.serving_after);
        if fewest < plan.fewest_serving || (fewest > plan.fewest_serving && !may_be_lucky) {
            return Some(format!(
                "fewest: planned {}, actual {fewest}",
                plan.fewest_serving
            ));
        }

        let used = BTreeSet::from_iter(after.serving.values().flat_map(volumes_of));
        let planned = BTreeSet::from_iter(
            plan.data_left
                .iter()
                .map(|left| (left.volume.clone(), left.node.clone())),
        );
        if let Some(volume) = planned.intersection(&used).next() {
            return Some(format!("{volume:?} is not left behind"));
        }
        for (slot, task) in &before.serving {
            // A replica that waits, or was scaled away, may yet return to its data.
            if after.serving.contains_key(slot) || !self.after.contains_key(name) {
                let mut volumes = volumes_of(task).into_iter();
                if let Some(left) =
                    volumes.find(|volume| !used.contains(volume) && !planned.contains(volume))
                {
                    return Some(format!("{left:?} is left behind"));
                }
            }
        }
        None
    }
}

fn render(report: &PlanReport) -> String {
    let mut lines = Vec::new();
    for plan in &report.services {
        let mut line = format!("{:?} {}", plan.verb(), plan.name);
        if !plan.changes.is_empty() {
            write!(line, ": {}", plan.changes.join("; ")).unwrap();
        }
        lines.push(line);
        if !plan.effects.is_empty() {
            lines.push(format!("    {}", plan.effects.join("; ")));
        }
        lines.extend(plan.warnings.iter().map(|text| format!("  ! {text}")));
    }

    for object in &report.objects {
        lines.push(format!(
            "{:?} {} {}",
            object.verb(),
            object.kind,
            object.name
        ));
    }

    lines.extend(report.warnings.iter().map(|text| format!("! {text}")));
    if !report.refusal.is_empty() {
        lines.push(format!("refused: {}", report.refusal));
    }
    if let Some(quorum) = report.quorum.filter(|quorum| quorum.managers > 1) {
        lines.push(format!("{quorum:?}"));
    }
    lines.extend(
        report
            .existing_problems
            .iter()
            .map(|text| format!("before: {text}")),
    );

    lines.push(format!(
        "unchanged={} fails={}",
        report.unchanged_services, report.fails
    ));
    lines.join("\n")
}

mod counted {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom as _;
    use rand::{RngExt as _, SeedableRng as _};

    use super::super::random::{choose, selected_seeds};
    use super::super::script::ScriptRunner;
    use crate::testutil::scale::seed_count;

    /// The name of each service, the settings with which it is created, and its possible changes.
    const SERVICES: &[(&str, &str, &str)] = &[
        (
            "web",
            "replicas={2|3|4} {|cpus=1} {||max-replicas=1} {||network=small} {|||volume=cache}",
            "{|image=v2|env=2|secret=b|cpus=20|not-on=n1} {||replicas=1|replicas=5}",
        ),
        (
            "db",
            "volume=data {||affinity=prefer} {|stop=4s}",
            "{|image=v2|unmount=data volume=other|on=n2|stopped=true|gigabytes=20}",
        ),
        (
            "etcd",
            "replicas=3 volume=member@ {|max-unavailable=1}",
            "{image=v2|replicas=2|replicas=4|unmount=member@ volume=peer@}",
        ),
        (
            "api",
            "replicas={1|2} release-command=migrate {||after=db}",
            "{|image=v2|image=v2 on=nowhere|replicas=3}",
        ),
        (
            "proxy",
            "{mode=global|replicas=2|replicas=3} host-port=80",
            "{image=v2|host-port=81|not-on=n2}",
        ),
        (
            "search",
            "replicas={1|2|3} cpus=9 {||update-deadline=40s failure=rollback}",
            "{image=v2|replicas=4|cpus=20|cpus=2}",
        ),
        ("files", "disk=one", "{image=v2|not-on=n1}"),
        (
            "worker",
            "replicas=2 {condition=none|delay=20s}",
            "{image=v2|replicas=0}",
        ),
        ("setup", "mode={1/2|global-job}", "{|image=v2|cpus=20}"),
    ];

    const ROLLOUT: &str = "monitor=5s parallelism={1|1|2|0} {||order=start-first} {|||start=3s} \
        {|||update.delay=20s} {|||||pull-first=false}";

    /// Returns a script that builds a cluster, which may have a node that is away, and plans once.
    fn generate(seed: u64) -> String {
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut script =
            "cluster hosts={3|3|4}\nnetwork small subnet=1\nvolume create one\n".to_owned();
        let mut deploy = "deploy".to_owned();

        // Most services exist before the plan, which changes or prunes them. It creates the others.
        let count = rng.random_range(1..=4);
        for (name, settings, changes) in SERVICES.sample(rng, count) {
            let rollout = if *name == "setup" { "" } else { ROLLOUT };
            let creation = format!("{name} stack=app {rollout} {settings}");
            if rng.random_bool(0.15) {
                deploy += &format!(" {creation}");
                continue;
            }
            script += &format!("deploy {creation} secret=a\n");
            let changes = if rng.random_bool(0.1) {
                "prune=true"
            } else {
                *changes
            };
            deploy += &format!(" {name} {changes}");
        }

        script += "wait 30s\n{|||||pause n3\n|force-drain n3\nwait 150s\n|power-off n3\nwait 150s\n}plan ";
        script += match rng.random_range(0..4) {
            0 => "{drain|drain|force-drain|start-first-drain} {n1|n2}",
            1 => "lose {n1|n2|n1 n2}",
            _ => deploy.as_str(),
        };

        let script = choose(script, rng);
        let lines = script
            .lines()
            .map(|line| Vec::from_iter(line.split_whitespace()).join(" "));
        Vec::from_iter(lines).join("\n")
    }

    #[test]
    fn plans_are_true() {
        let mut failures = String::new();
        let mut repeated = 0;
        let seeds = selected_seeds().unwrap_or(0..seed_count(30, 1_000));
        for seed in seeds.clone() {
            let script = generate(seed);
            let mut runner = ScriptRunner::new();
            if let Err(violation) = runner.execute(&script) {
                failures += &format!("# Seed {seed}\n{script}\n{violation}\n\n");
            }
            let trace = runner.trace();
            assert!(
                !trace.contains("cannot make a plan"),
                "seed {seed}:\n{trace}"
            );
            if let Some(line) = trace.lines().find(|line| line.contains("planning again")) {
                println!("seed {seed}: {line}");
                repeated += 1;
            }
        }
        assert!(
            failures.is_empty(),
            "replay with SWARM_TEST_SCRIPT=FILE:\n\n{failures}"
        );
        // Further attempts must not hide a plan that is merely right by chance.
        assert!(
            repeated <= 1 + seeds.count() / 20,
            "{repeated} plans were repeated"
        );
    }
}
