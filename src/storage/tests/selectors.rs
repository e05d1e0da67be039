//! The results of `By` selectors, and which tables support which selector.

use super::support::*;
use crate::api::types::task_spec::Runtime;
use crate::api::types::*;
use crate::storage::testutil::TestStore;
use crate::storage::{By, Store, StoreError, StoreObject};

fn name(name: &str) -> By {
    By::Name(name.into())
}

fn attachments(network: &str) -> Vec<NetworkAttachmentConfig> {
    vec![NetworkAttachmentConfig {
        target: network.into(),
        ..Default::default()
    }]
}

fn assert_unsupported<T: StoreObject>(store: &Store, by: By) {
    for by in [by.clone(), By::Or(vec![name("a"), by])] {
        let found = store.view(|tx| tx.find::<T>(by.clone()));
        assert!(matches!(found, Err(StoreError::InvalidFindBy)), "{by:?}");
        let counted = store.view(|tx| tx.count::<T>(by.clone()));
        assert!(matches!(counted, Err(StoreError::InvalidFindBy)), "{by:?}");
    }
}

#[tokio::test]
async fn or_finds_each_object_once() {
    let store = TestStore::new();
    create(&store, service("id-a", "a")).await;
    create(&store, service("id-b", "b")).await;
    let or = |members: Vec<By>| ids::<Service>(&store, By::Or(members));
    assert_eq!(or(vec![]), [""; 0]);
    assert_eq!(or(vec![name("a"), name("A")]), ["id-a"]);
    let prefix = || By::IdPrefix("id-a".into());
    assert_eq!(or(vec![name("a"), prefix()]), ["id-a"]);
    assert_eq!(or(vec![name("b"), prefix(), By::All]), ["id-b", "id-a"]);
}

#[tokio::test]
async fn selectors_of_other_tables_are_rejected() {
    let store = TestStore::new();
    assert_unsupported::<Task>(&store, By::Role(NodeRole::Manager));
    assert_unsupported::<Extension>(&store, By::NamePrefix("a".into()));
    assert_unsupported::<Service>(&store, By::NodeId("n".into()));
    assert_unsupported::<Node>(&store, By::Kind("k".into()));
    assert_unsupported::<Network>(&store, By::Runtime("container".into()));
    assert_unsupported::<Secret>(&store, By::ReferencedSecret("s".into()));
    assert_unsupported::<Task>(&store, By::VolumeGroup("g".into()));
}

#[tokio::test]
async fn service_networks_are_indexed_only_without_task_networks() {
    let store = TestStore::new();
    let mut web = service("s", "web");
    web.spec.as_mut().unwrap().networks = attachments("N");
    let stored = create(&store, web).await;
    let by_network = |network: &str| ids::<Service>(&store, By::ReferencedNetwork(network.into()));
    assert_eq!(by_network("N"), ["s"]);
    let mut moved = (*stored).clone();
    moved.spec.as_mut().unwrap().task = Some(Shared::new(TaskSpec {
        networks: attachments("M"),
        ..Default::default()
    }));
    let moved = store.update::<_, StoreError>(|tx| tx.update(moved)).await;
    moved.unwrap();
    assert_eq!(by_network("N"), [""; 0]);
    assert_eq!(by_network("M"), ["s"]);
}

#[tokio::test]
async fn tasks_are_found_by_derived_name() {
    let store = TestStore::new();
    let global = Task {
        node_id: "n".into(),
        service_annotations: annotations("s").map(Shared::new),
        ..task("t", "svc", 0)
    };
    create(&store, global).await;
    let slotted = Task {
        service_annotations: annotations("theservice").map(Shared::new),
        ..task("taskID", "svc", 10)
    };
    create(&store, slotted).await;
    let named = Task {
        annotations: annotations("Own.Name"),
        ..task("u", "svc", 3)
    };
    create(&store, named).await;
    // Derived names are `service.node.task` or `service.slot.task`, and lookups ignore case.
    assert_eq!(ids::<Task>(&store, name("S.N.T")), ["t"]);
    assert_eq!(
        ids::<Task>(&store, name("theservice.10.taskid")),
        ["taskID"]
    );
    assert_eq!(ids::<Task>(&store, name("own.name")), ["u"]);
    assert_eq!(ids::<Task>(&store, By::NamePrefix("S.".into())), ["t"]);
}

#[tokio::test]
async fn slot_and_service_selectors_match_exactly() {
    let store = TestStore::new();
    for (id, service, slot) in [
        ("1", "svc", 1),
        ("2", "svc", 10),
        ("3", "svc", 0),
        ("4", "a", 1),
        ("5", "ab", 1),
    ] {
        create(&store, task(id, service, slot)).await;
    }
    let slot = |service: &str, slot: u64| {
        let service_id = service.to_owned();
        ids::<Task>(&store, By::Slot { service_id, slot })
    };
    let by_service = |service: &str| ids::<Task>(&store, By::ServiceId(service.into()));
    assert_eq!(slot("svc", 1), ["1"]);
    assert_eq!(slot("svc", 10), ["2"]);
    assert_eq!(slot("svc", 0), ["3"]);
    assert_eq!(by_service("a"), ["4"]);
    assert_eq!(by_service("ab"), ["5"]);
    assert_eq!(by_service("svc"), ["1", "2", "3"]);
    assert_eq!(ids::<Task>(&store, By::NodeId(String::new())).len(), 5);
}

#[tokio::test]
async fn custom_index_entries_are_found_by_value_and_by_prefix() {
    let store = TestStore::new();
    let entry = |key: &str, val: &str| IndexEntry {
        key: key.into(),
        val: val.into(),
    };
    let mut indexed = node("n", "host");
    indexed.spec = Some(NodeSpec {
        annotations: Some(Annotations {
            indices: vec![entry("k", "v1"), entry("k", "v2"), entry("k2", "v")],
            ..Default::default()
        }),
        ..Default::default()
    });
    create(&store, indexed).await;
    create(&store, node("other", "host")).await;
    let exact = |index: &str, value: &str| {
        let (index, value) = (index.to_owned(), value.to_owned());
        ids::<Node>(&store, By::Custom { index, value })
    };
    let prefix = |index: &str, value: &str| {
        let (index, value) = (index.to_owned(), value.to_owned());
        ids::<Node>(&store, By::CustomPrefix { index, value })
    };
    assert_eq!(exact("k", "v1"), ["n"]);
    assert_eq!(exact("k", "v2"), ["n"]);
    assert_eq!(exact("k", "v"), [""; 0]);
    assert_eq!(exact("k", "V1"), [""; 0]);
    assert_eq!(prefix("k", "v"), ["n"]);
    assert_eq!(prefix("k", ""), ["n"]);
    assert_eq!(prefix("k", "w"), [""; 0]);
    assert_eq!(prefix("k2", "v"), ["n"]);
}

#[tokio::test]
async fn runtime_selector_ignores_case() {
    let store = TestStore::new();
    let mut plugin = service("s", "web");
    plugin.spec.as_mut().unwrap().task = Some(Shared::new(TaskSpec {
        runtime: Some(Runtime::Generic(GenericRuntimeSpec {
            kind: "Plug-In".into(),
            ..Default::default()
        })),
        ..Default::default()
    }));
    create(&store, plugin).await;
    create(&store, service("t", "none")).await;
    for kind in ["plug-in", "Plug-In", "PLUG-IN"] {
        assert_eq!(ids::<Service>(&store, By::Runtime(kind.into())), ["s"]);
    }
    assert_eq!(ids::<Service>(&store, By::Runtime(String::new())), [""; 0]);
}

mod counted {
    use super::*;

    /// The selectors find exactly the matching tasks, also after a restart and an update.
    #[tokio::test]
    async fn selectors_are_correct_with_many_tasks() {
        const PER_NODE: u64 = 100;
        const SERVICES: u64 = 7;

        // `scaled` shrinks the count in quick runs. The minimum ensures that "node3" exists.
        let nodes = scaled(50_000).max(1000) as u64 / PER_NODE;
        let total = nodes * PER_NODE;

        // A task's number is its ID and slot, and decides its node, service and state. Every fifth
        // task has failed.
        let id = |number: u64| format!("{number:06}");
        let node = |number: u64| format!("node{}", number / PER_NODE);
        let service = |number: u64| format!("svc{}", number % SERVICES);
        let state = |number: u64| match number % 5 {
            0 => TaskState::Failed,
            _ => TaskState::Running,
        };

        // Create the tasks, and restart the store.
        let store = TestStore::new();
        let mut batch = store.batch();
        for number in 0..total {
            let object = Task {
                node_id: node(number),
                status: Some(TaskStatus {
                    state: state(number) as i32,
                    ..Default::default()
                }),
                desired_state: TaskState::Running as i32,
                ..task(&id(number), &service(number), number)
            };
            let created = batch
                .update::<_, StoreError>(|tx| tx.create(object.clone()))
                .await;
            created.unwrap();
        }
        batch.commit().await.unwrap();
        let store = store.reopen();

        // The selectors by node, service and state agree with a filter over all task numbers.
        let find = |by: By| ids::<Task>(&store, by);
        let matching = |predicate: &dyn Fn(u64) -> bool| -> Vec<String> {
            (0..total).filter(|n| predicate(*n)).map(id).collect()
        };
        let on_node = find(By::NodeId("node3".into()));
        assert_eq!(on_node, matching(&|n| node(n) == "node3"));
        let of_service = find(By::ServiceId("svc5".into()));
        assert_eq!(of_service, matching(&|n| service(n) == "svc5"));
        let failed = find(By::TaskState(TaskState::Failed));
        assert_eq!(failed, matching(&|n| state(n) == TaskState::Failed));

        // All tasks have the same desired state. A slot, here an arbitrary one, has a single task.
        let desired = By::DesiredState(TaskState::Running);
        let count = store.view(|tx| tx.count::<Task>(desired)).unwrap();
        assert_eq!(count as u64, total);
        let slot = By::Slot {
            service_id: service(11),
            slot: 11,
        };
        assert_eq!(find(slot), [id(11)]);

        // When a task of "node3" moves to another node, its entry in the index moves with it.
        let moved_id = on_node[0].as_str();
        let moved = store.update::<_, StoreError>(|tx| {
            let old = tx.get::<Task>(moved_id)?.ok_or(StoreError::NotExist)?;
            let node_id = "elsewhere".to_owned();
            tx.update(Task {
                node_id,
                ..(*old).clone()
            })
        });
        moved.await.unwrap();
        assert_eq!(find(By::NodeId("node3".into())), on_node[1..]);
        assert_eq!(find(By::NodeId("elsewhere".into())), [moved_id]);

        // The store's own consistency check finds no fault either.
        assert!(store.check().unwrap().is_clean());
    }
}
