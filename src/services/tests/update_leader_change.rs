//! Leader changes at every step of an update and a rollback. The new leader resumes from the stored
//! state and stays within the update policy's limits on missing and extra tasks.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::api::admin::StoredUpdates;
use crate::api::admin::stored_rollout::RevisionState;
use crate::api::defaults::update_config;
use crate::api::task::{self, RUNNING};
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::service_spec::Mode;
use crate::api::types::task_spec::Runtime;
use crate::api::types::update_config::{FailureAction, UpdateOrder};
use crate::api::types::update_status::UpdateState;
use crate::api::types::{
    ContainerSpec, ReplicatedService, Resource, RestartPolicy, Service, Shared, TaskSpec,
    UpdateConfig, Version,
};
use crate::services::model::workload::Phase;
use crate::services::testutil::objects::service;
use crate::services::testutil::{World, image};

const REPLICAS: usize = 3;

/// The limits that must hold throughout.
#[derive(Debug, Clone, Copy)]
struct Limits {
    /// Maximum replicas (slots) without a running task.
    down: usize,
    /// Maximum running tasks beyond the replica count.
    extra: usize,
}

/// An update from image `v1` to `image`. A simulated task fails if its image is named `fails`.
struct Scenario {
    order: UpdateOrder,
    image: &'static str,
    limits: Limits,
    final_state: UpdateState,
    final_image: &'static str,
}

impl Scenario {
    fn start_update(&self) -> World {
        let mut world = World::with_nodes(&["n1", "n2"], /* history_limit */ 5);
        world.put(self.service("v1"));
        world.advance(Duration::from_secs(1));
        world.update_service_spec("web", |spec| {
            *spec = self.service(self.image).spec.unwrap_or_default();
        });
        world
    }

    fn service(&self, image: &str) -> Service {
        let config = UpdateConfig {
            failure_action: FailureAction::Rollback as i32,
            order: self.order as i32,
            ..update_config()
        };

        let mut service = service("web");
        service.spec_version = Some(Version::default());
        let spec = service.spec.get_or_insert_default();
        spec.mode = Some(Mode::Replicated(ReplicatedService {
            replicas: REPLICAS as u64,
        }));
        spec.update = Some(config);
        spec.rollback = Some(UpdateConfig {
            failure_action: FailureAction::Pause as i32,
            ..config
        });

        spec.task = Some(Shared::new(TaskSpec {
            runtime: Some(Runtime::Container(ContainerSpec {
                image: image.to_owned(),
                ..ContainerSpec::default()
            })),
            restart: Some(RestartPolicy {
                condition: RestartCondition::Any as i32,
                ..RestartPolicy::default()
            }),
            ..TaskSpec::default()
        }));
        service
    }

    /// Runs the scenario, changing leaders at the given steps. Returns the number of steps.
    fn run(&self, leader_changes: &[usize]) -> usize {
        let mut world = self.start_update();
        let steps = world.run_with_leader_changes(leader_changes, |world, step| {
            self.check_limits(world, leader_changes, step);
        });
        self.check_final_state(&world, leader_changes);
        steps
    }

    fn check_limits(&self, world: &World, leader_changes: &[usize], step: usize) {
        let tasks = world.tasks();
        let running = tasks
            .iter()
            .filter(|task| task::observed_state(task) == RUNNING);
        let slots: BTreeSet<u64> = running.clone().map(|task| task.slot).collect();
        let (slots_up, tasks_running) = (slots.len(), running.count());
        let Limits { down, extra } = self.limits;
        assert!(
            slots_up + down >= REPLICAS && tasks_running <= REPLICAS + extra,
            "{} {leader_changes:?}, step {step}: {slots_up} slots up, {tasks_running} running\n{}",
            self.image,
            world.trace
        );
    }

    fn check_final_state(&self, world: &World, leader_changes: &[usize]) {
        let service = world.get::<Service>("web").expect("the service exists");
        let state = service.update_status.as_ref().map(|status| status.state());
        assert_eq!(
            state,
            Some(self.final_state),
            "{leader_changes:?}\n{}",
            world.trace
        );
        let tasks = world.tasks();
        let live = tasks.iter().filter(|task| task::is_runnable(task));
        let images: Vec<Option<&str>> = live.map(|task| image(task)).collect();
        assert_eq!(
            images,
            [Some(self.final_image); REPLICAS],
            "{leader_changes:?}\n{}",
            world.trace
        );
    }

    fn run_with_leader_change_at_every_step(&self) {
        let steps = self.run(&[]);
        // Guards against a scenario that ends early and so tests nothing.
        assert!(steps > 10, "{steps}");
        for first in 0..steps {
            self.run(&[first]);
            // Also change leaders again at the next step, and once more after some progress.
            self.run(&[first, first + 1, first + 7]);
        }
    }
}

/// Changes the leader, and leaves the record of the rollout as another version or a fault might.
fn change_leader_with_record(world: &mut World, fault: &str) {
    world.stop();
    let mut row = world.get::<Resource>("web").expect("the record exists");
    let payload = &mut row.payload.get_or_insert_default().value;
    let mut stored: StoredUpdates =
        prost::Message::decode(&payload[..]).expect("the record is readable");
    if fault == "stale" {
        let rollout = stored.rollout.get_or_insert_default();
        rollout.spec_version -= 1;
        rollout.set_proof(RevisionState::Good);
    } else {
        // Version 0.3 drops the field when it appends to the update history.
        stored.rollout = None;
    }
    *payload = prost::Message::encode_to_vec(&stored);
    if fault == "unreadable" {
        *payload = vec![0xff; 3];
    }
    world.put(row);
    if fault == "missing" {
        world.remove::<Resource>("web");
    }
    world.change_leader();
}

/// The task history limit is zero, but the reaper must keep the completed task. Otherwise a new
/// leader would see an empty slot and fill it.
#[test]
fn new_leader_does_not_rerun_completed_task() {
    let mut world = World::with_nodes(&["n1"], /* history_limit */ 0);
    let mut once = service("once");
    once.spec.get_or_insert_default().task = Some(Shared::new(TaskSpec {
        runtime: Some(Runtime::Container(ContainerSpec {
            image: "completes".to_owned(),
            ..ContainerSpec::default()
        })),
        restart: Some(RestartPolicy {
            condition: RestartCondition::None as i32,
            ..RestartPolicy::default()
        }),
        ..TaskSpec::default()
    }));
    world.put(once);
    for _ in 0..3 {
        world.advance(Duration::from_secs(10));
        let tasks = world.tasks();
        let ids: Vec<&str> = tasks.iter().map(|task| task.id.as_str()).collect();
        assert_eq!(ids, ["task000000"]);
        world.change_leader();
    }
}

mod integration {
    use super::*;

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn start_first_update_stays_within_limits() {
        Scenario {
            order: UpdateOrder::StartFirst,
            image: "v2",
            limits: Limits { down: 0, extra: 1 },
            final_state: UpdateState::Completed,
            final_image: "v2",
        }
        .run_with_leader_change_at_every_step();
    }

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn stop_first_rollback_stays_within_limits() {
        Scenario {
            order: UpdateOrder::StopFirst,
            image: "fails",
            limits: Limits { down: 1, extra: 0 },
            final_state: UpdateState::RollbackCompleted,
            final_image: "v1",
        }
        .run_with_leader_change_at_every_step();
    }

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn stop_first_update_stays_within_limits() {
        Scenario {
            order: UpdateOrder::StopFirst,
            image: "v2",
            limits: Limits { down: 1, extra: 0 },
            final_state: UpdateState::Completed,
            final_image: "v2",
        }
        .run_with_leader_change_at_every_step();
    }

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn start_first_rollback_stays_within_limits() {
        Scenario {
            order: UpdateOrder::StartFirst,
            image: "fails",
            limits: Limits { down: 0, extra: 1 },
            final_state: UpdateState::RollbackCompleted,
            final_image: "v1",
        }
        .run_with_leader_change_at_every_step();
    }

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn rollout_is_rebuilt_without_restarting_a_task() {
        let deploy = |world: &World, image: &str| {
            world.update_service_spec("web", |spec| {
                let task = spec.task.get_or_insert_default();
                task.runtime = Some(Runtime::Container(ContainerSpec {
                    image: image.to_owned(),
                    ..ContainerSpec::default()
                }));
                task.restart = Some(RestartPolicy::default());
            });
            world.get::<Service>("web").expect("the service exists")
        };
        // The revision, the phase in which it ends, the tasks that it creates, and the last good image.
        let revisions = [
            ("v2", Phase::Completed, REPLICAS, "v2"),
            ("fails", Phase::Paused, 1, "image"),
        ];
        for (revision, phase, created, last_good) in revisions {
            for fault in ["dropped", "missing", "stale", "unreadable"] {
                for delay_ms in [0, 700, 60_000] {
                    let mut world = World::with_nodes(&["n1"], /* history_limit */ 5);
                    let mut web = service("web");
                    let replicas = REPLICAS as u64;
                    web.spec.get_or_insert_default().mode =
                        Some(Mode::Replicated(ReplicatedService { replicas }));
                    world.put(web);
                    world.advance(Duration::from_secs(10));
                    deploy(&world, revision);
                    if delay_ms > 0 {
                        world.advance(Duration::from_millis(delay_ms));
                    }
                    change_leader_with_record(&mut world, fault);
                    world.advance(Duration::from_secs(60));

                    let case = format!("{revision}, {fault} after {delay_ms} ms\n{}", world.trace);
                    let web = world.get::<Service>("web").expect("the service exists");
                    assert_eq!(Phase::of(&web), phase, "{case}");
                    assert_eq!(world.names.len(), REPLICAS + created, "{case}");
                    let web = deploy(&world, "v3");
                    assert_eq!(
                        web.previous_spec().task().container().image,
                        last_good,
                        "{case}"
                    );
                }
            }
        }
    }
}
