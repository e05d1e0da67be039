//! Eviction order. See also the golden script `services/tests/scripts/enforcing`.

use std::sync::Arc;

use super::Enforcer;
use super::eviction::Evictor;
use crate::api::generic;
use crate::api::task::{COMPLETE, PENDING, RUNNING};
use crate::api::types::{
    GenericResource, Meta, Node, Placement, ResourceRequirements, Resources, Shared, Task,
    TaskSpec, TaskStatus,
};
use crate::services::leader::reconcile::{Now, Reconciler as _};
use crate::services::testutil::objects;
use crate::storage::testutil::TestStore;
use crate::storage::{StoreError, Tx};

/// Returns a running task on node `n1` that reserves `cpus` and holds the `assigned` resources.
fn task(id: &str, created_s: i64, cpus: i64, assigned: Vec<GenericResource>) -> Task {
    Task {
        id: id.to_owned(),
        node_id: "n1".to_owned(),
        desired_state: RUNNING,
        meta: Some(Meta {
            created_at: Some(prost_types::Timestamp {
                seconds: created_s,
                nanos: 0,
            }),
            ..Meta::default()
        }),
        spec: Some(Shared::new(TaskSpec {
            resources: Some(ResourceRequirements {
                reservations: Some(Resources {
                    nano_cpus: cpus * 1_000_000_000,
                    ..Resources::default()
                }),
                ..ResourceRequirements::default()
            }),
            ..TaskSpec::default()
        })),
        status: Some(TaskStatus {
            state: RUNNING,
            ..TaskStatus::default()
        }),
        assigned_generic_resources: assigned,
        ..Task::default()
    }
}

#[tokio::test]
async fn older_tasks_keep_resources_and_those_that_do_not_fit_are_evicted() {
    let gpu = |names: &[&str]| -> Vec<GenericResource> {
        names
            .iter()
            .map(|name| generic::named("gpu", *name))
            .collect()
    };
    let store = TestStore::new();
    let mut finished = task("finished", 0, 4, Vec::new());
    finished.status.get_or_insert_default().state = COMPLETE;
    // The node has 4 CPUs, the GPUs `a` and `c`, and 3 disks. The numbers in each task are its
    // creation time and its reserved CPUs.
    let tasks = [
        finished,
        task("old", 1, 2, gpu(&["a"])),
        // Its GPU no longer exists.
        task("missing-gpu", 2, 0, gpu(&["b"])),
        // Only 2 CPUs are left. The next task still fits and takes them.
        task("large", 3, 3, Vec::new()),
        task("young", 4, 2, gpu(&["c"])),
        task("youngest", 5, 1, Vec::new()),
        task("disks-fit", 6, 0, vec![generic::discrete("disk", 2)]),
        // Only 1 disk is left.
        task("too-few-disks", 7, 0, vec![generic::discrete("disk", 2)]),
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
    let tasks_to_evict =
        store.view(|view| Evictor::default().tasks_to_evict(view, &Arc::new(node)));
    let expected = ["missing-gpu", "large", "youngest", "too-few-disks"];
    assert_eq!(tasks_to_evict.expect("read"), expected);
}

#[tokio::test]
async fn pending_task_does_not_evict_a_running_one() {
    let store = TestStore::new();
    // The pending task is older, and the two need 5 of the node's 4 CPUs.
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
    let tasks_to_evict = store.view(|view| Evictor::default().tasks_to_evict(view, &node));
    assert_eq!(tasks_to_evict.expect("read"), ["waiting"]);
}

#[tokio::test]
async fn scan_finds_the_nodes_with_tasks_to_evict() {
    let store = TestStore::new();
    let on = |node_id: &str, id: &str, cpus: i64| Task {
        node_id: node_id.to_owned(),
        ..task(id, 0, cpus, Vec::new())
    };
    let mut finished = on("full", "finished", 4);
    finished.status.get_or_insert_default().state = COMPLETE;
    let mut misplaced = on("relabelled", "misplaced", 0);
    misplaced.spec.get_or_insert_default().placement = Some(Placement {
        constraints: vec!["node.labels.zone==a".to_owned()],
        ..Placement::default()
    });
    let tasks = [
        finished,
        misplaced,
        on("full", "a", 2),
        on("full", "b", 2),
        on("shrunk", "c", 2),
        on("shrunk", "d", 3),
        on("removed", "e", 9),
    ];
    let stored: Result<(), StoreError> = store
        .update(|tx: &mut Tx| {
            for id in ["empty", "full", "relabelled", "shrunk"] {
                let mut node: Node = objects::node(id);
                let description = node.description.get_or_insert_default();
                description.resources.get_or_insert_default().nano_cpus = 4_000_000_000;
                tx.create(node)?;
            }
            tasks
                .into_iter()
                .try_for_each(|task| tx.create(task).map(drop))
        })
        .await;
    stored.expect("create");
    let mut enforcer = Enforcer::default();
    let loaded = store.view(|view| enforcer.load(view, Now::system()));
    loaded.expect("load");
    assert_eq!(
        Vec::from_iter(enforcer.changed_nodes),
        ["relabelled", "shrunk"]
    );
}
