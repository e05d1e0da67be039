//! Test object builders and helpers.

use std::sync::Arc;

use prost::Message;
use tokio::task::JoinHandle;

use crate::api::types::store_action::Target;
use crate::api::types::*;
use crate::storage::testutil::TestStore;
use crate::storage::{By, CommittedEntry, Payload, Store, StoreError, StoreObject};
pub(crate) use crate::testutil::scale::scaled;

pub(crate) use StoreActionKind::StoreActionCreate as CREATE;
pub(crate) use StoreActionKind::StoreActionRemove as REMOVE;

pub(crate) fn annotations(name: &str) -> Option<Annotations> {
    Some(Annotations {
        name: name.into(),
        ..Default::default()
    })
}

pub(crate) fn service(id: &str, name: &str) -> Service {
    Service {
        id: id.into(),
        spec: Some(ServiceSpec {
            annotations: annotations(name),
            ..Default::default()
        }),
        ..Default::default()
    }
}

pub(crate) fn node(id: &str, hostname: &str) -> Node {
    Node {
        id: id.into(),
        description: Some(NodeDescription {
            hostname: hostname.into(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

pub(crate) fn task(id: &str, service_id: &str, slot: u64) -> Task {
    Task {
        id: id.into(),
        service_id: service_id.into(),
        slot,
        service_annotations: annotations(&format!("name-of-{service_id}")).map(Shared::new),
        ..Default::default()
    }
}

/// Builds a typical task of about 900 bytes.
pub(crate) fn typical_task(number: u64) -> Task {
    let mut task = task(
        &format!("{number:025}"),
        "service0000000000000000001",
        number,
    );
    task.node_id = format!("node{:021}", number % 100);
    let env = (0..16)
        .map(|i| format!("VARIABLE_{i}=some value of it {i}"))
        .collect();
    task.spec = Some(Shared::new(TaskSpec {
        runtime: Some(task_spec::Runtime::Container(ContainerSpec {
            image: "registry.example.com/team/app:1.2.3".into(),
            env,
            ..Default::default()
        })),
        ..Default::default()
    }));
    task.status = Some(TaskStatus::default());
    task
}

/// Builds a committed raft log entry as if proposed by another manager.
pub(crate) fn entry(
    index: u64,
    actions: impl IntoIterator<Item = (StoreActionKind, Target)>,
) -> CommittedEntry {
    let actions = actions.into_iter().map(|(kind, target)| StoreAction {
        action: kind as i32,
        target: Some(target),
    });
    let request = InternalRaftRequest {
        id: index,
        action: actions.collect(),
    };
    CommittedEntry {
        index,
        term: 9,
        payload: Payload::Request(request.encode_to_vec().into()),
    }
}

/// Suspends commits and starts creating a service. Returns once the transaction is proposed.
pub(crate) async fn start_uncommitted_create(
    store: &TestStore,
    new: Service,
) -> JoinHandle<Result<Arc<Service>, StoreError>> {
    store.hold();
    let shared = store.store();
    let creating =
        tokio::spawn(async move { shared.update::<_, StoreError>(|tx| tx.create(new)).await });
    while store.proposer().held_count() < 1 {
        tokio::task::yield_now().await;
    }
    creating
}

/// Returns the IDs that a selector matches, in order.
pub(crate) fn ids<T: StoreObject>(store: &Store, by: By) -> Vec<String> {
    let found = store.view(|tx| tx.find::<T>(by)).unwrap();
    found.iter().map(|object| object.id().to_owned()).collect()
}

/// Creates an object in its own transaction.
pub(crate) async fn create<T: StoreObject>(store: &Store, object: T) -> std::sync::Arc<T> {
    let created = store.update::<_, StoreError>(|tx| tx.create(object)).await;
    created.unwrap()
}
