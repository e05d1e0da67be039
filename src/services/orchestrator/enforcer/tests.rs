//! Which tasks a node may keep after it has changed. Stories are told in `services/testing/scripts/enforcing`.

use std::sync::Arc;

use super::eviction::Judge;
use crate::api::generic;
use crate::api::types::{
    GenericResource, Meta, Node, ResourceRequirements, Resources, Task, TaskSpec, TaskStatus,
};
use crate::services::orchestrator::task::{COMPLETE, PENDING, RUNNING};
use crate::services::testutil::objects;
use crate::storage::testutil::TestStore;
use crate::storage::{StoreError, Tx};

fn task(id: &str, created: i64, cpus: i64, given: Vec<GenericResource>) -> Task {
    Task {
        id: id.to_owned(),
        node_id: "n1".to_owned(),
        desired_state: RUNNING,
        meta: Some(Meta {
            created_at: Some(prost_types::Timestamp {
                seconds: created,
                nanos: 0,
            }),
            ..Meta::default()
        }),
        spec: Some(TaskSpec {
            resources: Some(ResourceRequirements {
                reservations: Some(Resources {
                    nano_cpus: cpus * 1_000_000_000,
                    ..Resources::default()
                }),
                ..ResourceRequirements::default()
            }),
            ..TaskSpec::default()
        }),
        status: Some(TaskStatus {
            state: RUNNING,
            ..TaskStatus::default()
        }),
        assigned_generic_resources: given,
        ..Task::default()
    }
}

/// The oldest tasks keep their place, and one that does not fit does not keep the rest from being looked at.
#[tokio::test]
async fn the_youngest_go_first_and_every_task_is_judged() {
    let gpu = |names: &[&str]| -> Vec<GenericResource> {
        names
            .iter()
            .map(|name| generic::named("gpu", *name))
            .collect()
    };
    let store = TestStore::new();
    let mut finished = task("finished", 0, 4, Vec::new());
    finished.status.get_or_insert_default().state = COMPLETE;
    let tasks = [
        finished,
        task("old", 1, 2, gpu(&["a"])),
        task("renamed", 2, 0, gpu(&["b"])),
        task("large", 3, 3, Vec::new()),
        task("young", 4, 2, gpu(&["c"])),
        task("youngest", 5, 1, Vec::new()),
        task("enough", 6, 0, vec![generic::discrete("disk", 2)]),
        task("reduced", 7, 0, vec![generic::discrete("disk", 2)]),
    ];
    let stored: Result<(), StoreError> = store
        .update(|tx: &mut Tx| {
            tasks
                .into_iter()
                .try_for_each(|task| tx.create(task).map(|_| ()))
        })
        .await;
    stored.expect("create");

    let mut node: Node = objects::node("n1");
    let resources = node
        .description
        .get_or_insert_default()
        .resources
        .get_or_insert_default();
    resources.nano_cpus = 4_000_000_000;
    resources.generic = gpu(&["a", "c"]);
    resources.generic.push(generic::discrete("disk", 3));
    let victims = store.view(|view| Judge::default().victims(view, &Arc::new(node)));
    let expected = ["renamed", "large", "youngest", "reduced"];
    assert_eq!(victims.expect("read"), expected);
}

/// A task that the node cannot run, for want of a port or a platform say, takes the place of none that runs there,
/// however long it has been waiting.
#[tokio::test]
async fn nobody_makes_room_for_a_task_that_waits() {
    let store = TestStore::new();
    let mut waiting = task("waiting", 1, 3, Vec::new());
    waiting.status.get_or_insert_default().state = PENDING;
    let running = task("running", 2, 2, Vec::new());
    let stored: Result<(), StoreError> = store
        .update(|tx: &mut Tx| {
            tx.create(waiting)?;
            tx.create(running).map(|_| ())
        })
        .await;
    stored.expect("create");

    let mut node: Node = objects::node("n1");
    let description = node.description.get_or_insert_default();
    description.resources.get_or_insert_default().nano_cpus = 4_000_000_000;
    let victims = store.view(|view| Judge::default().victims(view, &node));
    assert_eq!(victims.expect("read"), ["waiting"]);
}
