//! Volume affinity: rebalancing, the bound on records, and leader changes in an update.
//! `scripts/volumes*` cover placement, with the commands that this module implements.

use std::error::Error;
use std::time::Duration;

use goldenscript::ArgumentConsumer;
use tonic::{Request, Status};

use crate::api::admin::moved_data::OnTarget;
use crate::api::admin::nodes_server::Nodes;
use crate::api::admin::orchestration_server::Orchestration as _;
use crate::api::admin::restore_server::Restore;
use crate::api::admin::step_move_request::Step;
use crate::api::admin::{
    AcceptVolumesRequest, CheckVolumesRequest, DrainNodeRequest, ForgetVolumeRequest, LocalVolume,
    RebalanceRequest, RebalanceResponse, ReleaseVolumeRequest, TransferVolumesRequest, VolumeCheck,
    VolumeCopy, VolumePin,
};
use crate::api::admin::{MovedReplica, PlanMoveRequest, ServiceMove, StepMoveRequest};
use crate::api::roles::Role;
use crate::api::types::control_server::Control;
use crate::api::types::update_service_request::Rollback;
use crate::api::types::{
    CreateServiceRequest, RemoveServiceRequest, Resource, Service, Task, TaskState,
    UpdateServiceRequest,
};
use crate::api::{task, time, warnings};
use crate::identity::testutil::TestCluster;
use crate::services::model::downgrade;
use crate::services::model::volumes::homes::UNUSED_MAX;
use crate::services::model::volumes::{claims, moves, shares, stored};
use crate::services::monitor::diagnose_store;
use crate::services::rpc::control::{ControlOptions, ControlService};
use crate::services::rpc::explain::Explainer;
use crate::services::testutil::arguments::take_words;
use crate::services::testutil::group::FakeGroup;
use crate::services::testutil::{World, objects};
use crate::storage::{By, Record as _, Source as _, Store};

/// Prints the plan of a move, or takes a step of it as the command `owner`, which copies written data.
async fn take_step(
    control: &ControlService,
    store: &Store,
    step: &str,
    [service, node_id]: [&String; 2],
    owner: String,
) -> Result<Vec<String>, Status> {
    let stored = store.view(moves::all).unwrap().pop();
    let mut plan = stored.unwrap_or_else(|| ServiceMove {
        replicas: vec![MovedReplica {
            service: service.clone(),
            slot: 1,
        }],
        target_id: node_id.clone(),
        ..Default::default()
    });
    if let "plan" | "begin" = step {
        let request = PlanMoveRequest {
            service: service.clone(),
            slot: 0,
            node_id: node_id.clone(),
        };
        let response = Nodes::plan_move(control, Request::new(request))
            .await?
            .into_inner();
        plan = response.plan.clone().unwrap_or_default();
        if step == "plan" {
            let replicas = plan.replicas.iter().map(MovedReplica::name);
            let words = replicas.chain(plan.data.into_iter().map(|it| it.name));
            let line = format!(
                "{:?} {}",
                response.action(),
                Vec::from_iter(words).join(" ")
            );
            return Ok(vec![line.trim_end().to_owned()]);
        }
    } else {
        plan.data
            .iter_mut()
            .filter(|it| it.is_written)
            .for_each(|it| it.set_on_target(OnTarget::PartialCopy));
    }

    let request = StepMoveRequest {
        step: Step::from_str_name(&step.to_uppercase())
            .expect("a step")
            .into(),
        plan: Some(ServiceMove { owner, ..plan }),
    };
    Nodes::step_move(control, Request::new(request))
        .await
        .map(|_| Vec::new())
}

/// Runs a script command about volumes. A request prints its warnings or its error, and is followed
/// by a minute in which the cluster converges.
pub(super) fn run_command(
    world: &mut World,
    verb: &str,
    args: &mut ArgumentConsumer<'_>,
) -> Result<String, Box<dyn Error>> {
    let words = Vec::from_iter(take_words(args).into_iter().map(str::to_owned));
    let security = TestCluster::new().node("manager", Role::Manager).security;
    let control = ControlService::new(
        world.store.store(),
        security,
        FakeGroup::new(1),
        ControlOptions {
            share_probe: below_nas,
            ..ControlOptions::default()
        },
    );

    let result = match (verb, words.as_slice()) {
        ("placed", []) => return Ok(placed(world)),
        ("find-shares", []) => {
            let store = world.store.store();
            let recorded = shares::record_all(&store, below_nas);
            return Ok(world.runtime.block_on(recorded).map(|()| String::new())?);
        }
        ("find-claims", []) => {
            let store = world.store.store();
            world.runtime.block_on(claims::record_all(&store))?;
            return Ok(String::new());
        }
        ("look", [node_id, found @ ..]) => world.runtime.block_on(look(&control, node_id, found)),
        ("accept", names) => {
            let request = Request::new(AcceptVolumesRequest {
                names: names.to_vec(),
                allow_empty: false,
            });
            let response = Restore::accept_volumes(&control, request);
            world.runtime.block_on(response).map(|_| Vec::new())
        }
        ("move", [step, service, node_id, owner @ ..]) => {
            let store = world.store.store();
            let step = take_step(&control, &store, step, [service, node_id], owner.concat());
            world.runtime.block_on(step)
        }
        ("check-downgrade", []) => return Ok(world.store.view(downgrade::obstacles)?.join("\n")),
        ("explain", [name]) => {
            let by_name = By::Name(name.clone());
            let stored = world.store.view(|view| view.find::<Service>(by_name))?;
            return world.status(stored.first().ok_or("no such service")?.id.clone());
        }
        ("advice", [name]) => return Ok(advice(world, name)),
        ("old-record", [name, slot, service, node_id]) => {
            let copy = VolumeCopy {
                service: service.clone(),
                node_id: node_id.clone(),
                ..Default::default()
            };
            put_old_record(
                world,
                &LocalVolume {
                    name: name.clone(),
                    slot: slot.parse()?,
                    copies: vec![copy],
                },
            );
            return Ok(String::new());
        }
        ("deploy", [name]) => {
            let mut stored = world
                .store
                .view(|view| view.find::<Service>(By::Name(name.clone())))?;
            let old = stored.pop();
            let mut service = old
                .as_deref()
                .cloned()
                .unwrap_or_else(|| objects::service(name));
            objects::configure_service(&mut service, args)?;
            world
                .runtime
                .block_on(deploy(&control, service, old.as_deref()))
        }
        ("undeploy", [name]) => {
            let by_name = By::Name(name.clone());
            let stored = world.store.view(|view| view.find::<Service>(by_name))?;
            let service_id = stored.first().ok_or("no such service")?.id.clone();
            let request = Request::new(RemoveServiceRequest { service_id });
            world
                .runtime
                .block_on(Control::remove_service(&control, request))?;
            Ok(Vec::new())
        }
        ("redeploy", [name]) => {
            let mut stored = world
                .store
                .view(|view| view.find::<Service>(By::Name(name.clone())))?;
            let service = stored.pop().ok_or("no such service")?;
            world.remove::<Service>(&service.id);
            world.settle();
            world
                .runtime
                .block_on(deploy(&control, Service::clone(&service), None))
        }
        ("revert", [name]) => {
            let mut stored = world
                .store
                .view(|view| view.find::<Service>(By::Name(name.clone())))?;
            let service = stored.pop().ok_or("no such service")?;
            let request = Request::new(UpdateServiceRequest {
                service_id: service.id.clone(),
                service_version: service.meta().version,
                spec: service.spec.clone(),
                rollback: Rollback::Previous as i32,
            });
            let response = world
                .runtime
                .block_on(Control::update_service(&control, request));
            response.map(|response| warnings::read(response.metadata()))
        }
        ("release", [name, node @ ..]) if node.len() <= 1 => {
            let request = Request::new(ReleaseVolumeRequest {
                name: name.clone(),
                node_id: node.concat(),
            });
            let response = world
                .runtime
                .block_on(Nodes::release_volume(&control, request));
            response.map(|response| describe("released", &response.into_inner().released))
        }
        ("volume-rm", [name, node_id]) => {
            let (name, node_id) = (name.clone(), node_id.clone());
            let request = Request::new(ForgetVolumeRequest { name, node_id });
            let response = world
                .runtime
                .block_on(Nodes::forget_volume(&control, request));
            response.map(|_| Vec::new())
        }
        ("try-drain", [node_id]) => {
            let request = Request::new(DrainNodeRequest {
                node_id: node_id.clone(),
                dry_run: true,
                ..Default::default()
            });
            let response = world.runtime.block_on(Nodes::drain_node(&control, request));
            response.map(|response| {
                let response = response.into_inner();
                let warnings = response.warnings.iter().map(|text| format!("! {text}"));
                warnings.chain(response.notes).collect()
            })
        }
        ("replace", [from, to]) => {
            let request = Request::new(TransferVolumesRequest {
                from_node_id: from.clone(),
                to_node_id: to.clone(),
            });
            let response = world
                .runtime
                .block_on(Nodes::transfer_volumes(&control, request));
            response.map(|response| describe("transferred", &response.into_inner().transferred))
        }
        _ => return Err(format!("wrong arguments for {verb}").into()),
    };

    world.advance(Duration::from_secs(60));
    world.take_trace();
    let lines = result.unwrap_or_else(|status| vec![format!("error: {}", status.message())]);
    Ok(lines.join("\n"))
}

/// Answers as the host of a node would that has data in the volumes `found`. Returns what was due.
async fn look(
    control: &ControlService,
    node_id: &str,
    found: &[String],
) -> Result<Vec<String>, Status> {
    let check = async |results| {
        let node_id = node_id.to_owned();
        let request = Request::new(CheckVolumesRequest { node_id, results });
        Restore::check_volumes(control, request).await
    };
    let due = check(Vec::new()).await?.into_inner().due;
    let results = due.iter().map(|volume| VolumeCheck {
        has_data: found.contains(&volume.name),
        path: volume.name.clone(),
        volume: Some(volume.clone()),
    });
    check(results.collect()).await?;

    let mut lines = Vec::from_iter(due.iter().map(|it| format!("looked at {}", it.name)));
    lines.sort();
    Ok(lines)
}

/// Finds the shares of a manager that has mounted one at `/nas`.
fn below_nas(mut paths: Vec<String>) -> Vec<String> {
    paths.retain(|path| std::path::Path::new(path).starts_with("/nas"));
    paths
}

/// Returns doctor's findings about a service, each with its remedies.
fn advice(world: &World, service: &str) -> String {
    let now = time::now().seconds + 3600;
    let problems = world.store.view(|view| diagnose_store(view, now));
    let findings = problems.into_iter().map(|problem| problem.finding);
    let texts = findings
        .filter(|finding| finding.subject == service)
        .map(|finding| format!("{}\n{}", finding.message, finding.fix));
    let text = Vec::from_iter(texts).join("\n");

    // Some writes have the real time and others the script's, so a duration would differ in each run.
    let mut parts = Vec::from_iter(text.split(" has waited "));
    for part in parts.iter_mut().skip(1) {
        *part = part.trim_start_matches(char::is_alphanumeric);
    }
    parts.join(" has waited a while")
}

async fn deploy(
    control: &ControlService,
    service: Service,
    old: Option<&Service>,
) -> Result<Vec<String>, Status> {
    let Some(old) = old else {
        let request = Request::new(CreateServiceRequest { spec: service.spec });
        return Ok(warnings::read(
            Control::create_service(control, request).await?.metadata(),
        ));
    };
    let request = Request::new(UpdateServiceRequest {
        service_id: service.id,
        service_version: old.meta().version,
        spec: service.spec,
        ..Default::default()
    });
    Ok(warnings::read(
        Control::update_service(control, request).await?.metadata(),
    ))
}

fn describe(verb: &str, volumes: &[LocalVolume]) -> Vec<String> {
    let lines = volumes
        .iter()
        .flat_map(|LocalVolume { name, slot, copies }| {
            copies
                .iter()
                .map(move |copy| format!("{verb} {name}/{slot}: {}@{}", copy.service, copy.node_id))
        });
    lines.collect()
}

fn placed(world: &World) -> String {
    let mut lines = Vec::new();
    for task in world.tasks().iter().filter(|task| task::is_runnable(task)) {
        let name = format!("{}.{}", task.service_annotations().name, task.slot);
        let words: [&str; 4] = [
            &name,
            task.status().state().as_str_name(),
            &task.node_id,
            &task.status().err,
        ];
        lines.push(Vec::from_iter(words.into_iter().filter(|word| !word.is_empty())).join(" "));
    }
    lines.sort();
    lines.join("\n")
}

/// Stores a record without its indexes.
fn put_old_record(world: &World, volume: &LocalVolume) {
    world.update(|tx| {
        stored::put(tx, volume)?;
        let id = LocalVolume::id_of((&volume.name, volume.slot));
        let mut row = Resource::clone(&tx.get::<Resource>(&id)?.unwrap());
        row.annotations.get_or_insert_default().indices.clear();
        tx.update(row).map(drop)
    });
}

/// Runs commands of the golden scripts, and then lets a second pass.
fn run(world: &mut World, commands: &str) {
    goldenscript::generate(world, &format!("{commands}\n---\n")).unwrap();
    world.advance(Duration::from_secs(1));
}

fn dry_run(world: &World) -> RebalanceResponse {
    let explainer = Explainer::new(world.store.store(), world.scheduler.clone());
    let request = Request::new(RebalanceRequest {
        dry_run: true,
        ..Default::default()
    });
    let response = world.runtime.block_on(explainer.rebalance(request));
    response.unwrap().into_inner()
}

#[test]
fn end_of_a_drain_is_not_critical_before_the_scheduler_has_noticed_it() {
    let mut world = World::with_nodes(&["n1"], /* history_limit */ 5);
    run(&mut world, "deploy db volume=data\nnode n1 drain");
    run(&mut world, "advance 1m\nstop\nnode n1 active");

    let now = time::now().seconds + 3600;
    let mut problems = world.store.view(|view| diagnose_store(view, now));
    problems.retain(|it| it.finding.check == "volume_unavailable");
    let severities = Vec::from_iter(problems.into_iter().map(|it| it.finding.severity));
    assert_eq!(severities, ["warning"]);
}

#[test]
fn rebalance_leaves_a_database_alone_unless_it_has_no_affinity() {
    let mut world = World::with_nodes(&["n1"], /* history_limit */ 5);
    run(
        &mut world,
        "service db volume=data\nservice db2 volume=more",
    );
    run(&mut world, "node n2");
    let plan = dry_run(&world);
    assert!(plan.moves.is_empty(), "{plan:?}");
    assert_eq!(
        plan.notes[0],
        "skipping db: the data in its local volumes would stay behind"
    );
    run(&mut world, "update db affinity=none");
    assert_eq!(dry_run(&world).moves[0].name, "db.1");
}

#[test]
fn rebalance_spreads_replicas_that_share_a_volume_name() {
    let mut world = World::with_nodes(&["n1"], /* history_limit */ 5);
    run(
        &mut world,
        "default-affinity require\nservice web volume=cache replicas=3",
    );
    run(&mut world, "node n2\nnode n3");
    assert_eq!(dry_run(&world).moves.len(), 2);
}

#[test]
fn budget_evicts_unused_records_of_the_largest_stack() {
    const REPLICAS: usize = UNUSED_MAX / 4;
    let mut world = World::with_nodes(&["n1"], /* history_limit */ 5);
    run(
        &mut world,
        "service idle volume=idle stack=big\nservice gone volume=gone stack=small",
    );
    run(&mut world, "update idle replicas=0\nremove-service gone");
    for number in 0..7 {
        run(
            &mut world,
            &format!(
                "service s{number} volume=v{number} affinity=require stack=big replicas={REPLICAS}"
            ),
        );
        run(&mut world, &format!("remove-service s{number}"));
    }
    let records = world.volumes().unwrap();
    assert!(
        records.lines().count() <= UNUSED_MAX + REPLICAS + 1,
        "{records}"
    );
    for kept in ["idle/1:", "gone/1:", "v5/1:"] {
        assert!(records.contains(kept), "{kept}\n{records}");
    }
    assert!(!records.contains("v0/"), "{records}");
}

#[test]
fn every_service_that_shares_a_volume_name_has_a_home() {
    let mut world = World::with_nodes(&["n1"], /* history_limit */ 5);
    for number in 0..40 {
        run(&mut world, &format!("service s{number} volume=data"));
    }
    assert_eq!(world.volumes().unwrap().matches("@n1").count(), 40);
}

/// A launcher makes a service for each run of a pipeline, and removes it afterwards or never.
#[test]
fn record_stays_small_however_many_one_off_commands_have_run() {
    for (is_removed, copies_max) in [(true, 9), (false, 33)] {
        let mut world = World::with_nodes(&["n1", "n2"], /* history_limit */ 5);
        for number in 0..45 {
            if number == 40 {
                run(&mut world, "node n1 drain");
            }
            let name = format!("run{number}");
            run(
                &mut world,
                &format!("service {name} volume=data condition=none"),
            );

            let node_id = if number < 40 { "n1" } else { "n2" };
            let expected = format!("{name}.1 RUNNING {node_id}");
            assert!(placed(&world).contains(&expected), "{}", placed(&world));
            if is_removed {
                run(&mut world, &format!("remove-service {name}"));
            }
        }

        let volume = world.store.view(|view| stored::get(view, "data", 1));
        let copies = volume.unwrap().copies;
        assert!(copies.len() <= copies_max, "{copies:?}");
        for node_id in ["n1", "n2"] {
            assert!(copies.iter().any(|copy| copy.node_id == node_id));
        }
    }
}

#[test]
fn last_home_on_each_node_outlasts_the_copies_of_other_removed_services() {
    let mut world = World::with_nodes(&["n1", "n2"], /* history_limit */ 5);
    run(
        &mut world,
        "service old volume=data constraint=\"node.id==n2\"",
    );
    run(&mut world, "remove-service old");
    for number in 0..20 {
        let settings = "volume=data constraint=\"node.id==n1\"";
        run(&mut world, &format!("service s{number} {settings}"));
        run(&mut world, &format!("remove-service s{number}"));
    }

    let kept = (12..20).map(|number| format!(" s{number}@n1"));
    let expected = format!("data/1: old@n2{}\n", String::from_iter(kept));
    assert_eq!(world.volumes().unwrap(), expected);
}

/// Version 0.9 has recorded the volume of such a task, but not its directory.
#[test]
fn directory_gets_a_home_beside_a_volume_that_has_one() {
    let mut world = World::with_nodes(&["n1"], /* history_limit */ 5);
    run(&mut world, "service db volume=data bind=srv");
    let tasks = world.tasks();

    world.stop();
    world.update(|tx| tx.delete_record::<LocalVolume>(("/srv", 1)));
    assert_eq!(world.volumes().unwrap(), "data/1: db@n1\n");
    world.change_leader();
    world.advance(Duration::from_secs(1));

    assert_eq!(world.volumes().unwrap(), "/srv/1: db@n1\ndata/1: db@n1\n");
    assert_eq!(world.tasks(), tasks);
}

#[test]
fn doctor_notes_start_first_unless_the_task_stops_first() {
    let mut world = World::with_nodes(&["n1"], /* history_limit */ 5);
    let checks = |world: &World| {
        let problems = world.store.view(|view| diagnose_store(view, /* now */ 0));
        let checks = problems.into_iter().map(|problem| problem.finding.check);
        Vec::from_iter(checks.filter(|check| check.starts_with("volume_")))
    };
    run(
        &mut world,
        "service db volume=data update.order=start-first",
    );
    assert_eq!(checks(&world), ["volume_shared"]);
    run(&mut world, "update db affinity=require");
    assert!(checks(&world).is_empty());
}

#[test]
fn long_constraints_are_a_pin_of_bounded_size() {
    let mut world = World::with_nodes(&["n1"], /* history_limit */ 5);
    run(
        &mut world,
        "default-affinity require\ndeploy db volume=data\nnode n2",
    );
    let long = format!("node.labels.a!={}", "a".repeat(900));
    let pin = format!("deploy db constraint=\"node.id==n2\" constraint=\"{long}\"");
    run(&mut world, &pin);
    assert_eq!(world.volumes().unwrap(), "data/1: db@n2 db@n1*\n");
    let pin = world.store.view(|view| view.get_record::<VolumePin>("db"));
    let pin = pin.unwrap().unwrap();
    assert!(pin.constraints.concat().len() < 100, "{pin:?}");
}

mod integration {
    use super::*;

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn undecodable_record_holds_back_only_its_own_task() {
        let mut world = World::with_nodes(&["n1"], /* history_limit */ 5);
        run(
            &mut world,
            "default-affinity require\nservice db volume=data delay=0s",
        );
        world.stop();
        let id = LocalVolume::id_of(("data", 1));
        let mut row = world.get::<Resource>(&id).unwrap();
        row.payload.get_or_insert_default().value = vec![0xff];
        world.put(row.clone());
        world.change_leader();

        run(&mut world, "node n2\nnode n1 drain\nadvance 1s");
        let on_n1 = By::NodeId("n1".into());
        let old = world.store.view(|view| view.find::<Task>(on_n1)).unwrap();
        assert_eq!(old[0].status().state(), TaskState::Shutdown);
        run(
            &mut world,
            "update db image=v2 volume=data\nservice other volume=more",
        );
        run(&mut world, "update other image=v2\nadvance 2s");
        let on_n2 = By::NodeId("n2".into());
        let mut tasks = world.store.view(|view| view.find::<Task>(on_n2)).unwrap();
        tasks.retain(|task| task.status().state() >= TaskState::Running);
        let started = Vec::from_iter(tasks.iter().map(|task| task.service_id.as_str()));
        assert_eq!(started, ["other", "other"], "{}", world.trace);
        assert_eq!(world.get::<Resource>(&id).unwrap().payload, row.payload);
    }

    /// Without affinity, both orders would choose an empty node. In a stop-first update, the new task
    /// must also wait for the port of its predecessor.
    #[test]
    #[ignore = "heavy: make test-integration"]
    fn update_keeps_the_node_whenever_the_leader_changes() {
        for settings in [
            "update.order=start-first",
            "update.order=stop-first port=\"host:80\"",
        ] {
            for step in (0..24).step_by(3) {
                let mut world = World::with_nodes(&["n3"], /* history_limit */ 5);
                let services =
                    format!("service db volume=data version=1 {settings}\nservice other");
                run(&mut world, &services);
                run(&mut world, "node n1\nnode n2");
                world.interleave = true;
                world.update_service_spec("db", |spec| {
                    spec.task.get_or_insert_default().force_update = 1;
                });
                world.run_with_leader_changes(&[step], |_, _| {});
                let nodes =
                    Vec::from_iter(world.tasks().into_iter().map(|task| task.node_id.clone()));
                assert_eq!(nodes, ["n3"; 3], "{settings} {step}\n{}", world.trace);
                assert_eq!(world.volumes().unwrap(), "data/1: db@n3\n");
            }
        }
    }
}
