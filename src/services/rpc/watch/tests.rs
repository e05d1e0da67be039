//! Filtering, resumption and slow clients of the Watch API.

use futures::FutureExt as _;
use tonic::Code;

use super::*;
use crate::api::types::select_by::By;
use crate::api::types::watch_request::WatchEntry;
use crate::api::types::{
    Annotations, Extension, IndexEntry, Node, Resource, SelectBy, SelectByCustom, SelectBySlot,
    Task,
};
use crate::storage::testutil::TestStore;
use crate::storage::{StoreError, StoreObject};

const CREATE: i32 = 1;
const UPDATE: i32 = 2;
const REMOVE: i32 = 4;
const MANAGER: i32 = crate::api::types::NodeRole::Manager as i32;

type Messages = BoxStream<'static, Result<WatchMessage, Status>>;

fn request(kind: &str, action: i32, filters: Vec<By>) -> WatchRequest {
    let filters = filters
        .into_iter()
        .map(|by| SelectBy { by: Some(by) })
        .collect();
    WatchRequest {
        entries: vec![WatchEntry {
            kind: kind.into(),
            action,
            filters,
        }],
        ..Default::default()
    }
}

fn resuming(index: u64, request: &WatchRequest) -> WatchRequest {
    WatchRequest {
        resume_from: Some(Version { index }),
        ..request.clone()
    }
}

/// Starts a watch and consumes the empty message that confirms it.
async fn watch(store: &Store, request: WatchRequest) -> Result<Messages, Status> {
    let service = WatchService::new(store.clone(), CancellationToken::new());
    let mut messages = service.watch(Request::new(request)).await?.into_inner();
    assert_eq!(next(&mut messages).await, WatchMessage::default());
    Ok(messages)
}

async fn next(messages: &mut Messages) -> WatchMessage {
    messages.next().await.unwrap().unwrap()
}

fn ids(message: WatchMessage) -> Vec<String> {
    let id = |event: watch_message::Event| match event.object.unwrap().object.unwrap() {
        object::Object::Node(node) => node.id,
        object::Object::Task(task) => task.id,
        object::Object::Resource(resource) => resource.id,
        other => panic!("{other:?}"),
    };
    message.events.into_iter().map(id).collect()
}

fn node(id: &str) -> Node {
    Node {
        id: id.into(),
        ..Default::default()
    }
}

fn annotations(name: &str) -> Option<Annotations> {
    let indices = vec![IndexEntry {
        key: "tag".into(),
        val: name.into(),
    }];
    Some(Annotations {
        name: name.into(),
        indices,
        ..Default::default()
    })
}

async fn create<T: StoreObject>(store: &Store, objects: impl IntoIterator<Item = T> + Send) {
    let created = store.update(|tx| {
        objects
            .into_iter()
            .try_for_each(|object| tx.create(object).map(drop))
    });
    created.await.unwrap();
}

async fn promote(store: &Store, id: &str) {
    let updated = store.update(|tx| {
        let node = tx.get::<Node>(id)?.ok_or(StoreError::NotExist)?;
        tx.update(Node {
            role: MANAGER,
            ..Node::clone(&node)
        })
    });
    updated.await.unwrap();
}

#[tokio::test]
async fn invalid_entries_are_rejected() {
    let test = TestStore::new();
    for (request, text) in [
        (request("", CREATE, vec![]), "no kind of object specified"),
        // 8 is none of the action bits.
        (request("node", 8, vec![]), "unrecognized action"),
        (
            request(
                "node",
                CREATE,
                vec![By::Id("a".into()), By::IdPrefix("a".into())],
            ),
            "conflicting filters specified",
        ),
        (
            request("task", CREATE, vec![By::Role(MANAGER)]),
            "unsupported filter for kind task",
        ),
    ] {
        let status = watch(&test.store(), request).await.err().unwrap();
        assert_eq!(
            (status.code(), status.message()),
            (Code::InvalidArgument, text)
        );
    }
}

#[tokio::test]
async fn transaction_arrives_as_one_message_of_the_selected_actions() {
    let test = TestStore::new();
    let store = test.store();
    let mut messages = watch(&store, request("node", CREATE | REMOVE, vec![]))
        .await
        .unwrap();
    create(&store, [node("a"), node("b")]).await;
    let created = next(&mut messages).await;
    assert_eq!(created.version.unwrap().index, store.applied());
    assert_eq!(ids(created), ["a", "b"]);
    promote(&store, "a").await;
    store.update(|tx| tx.delete::<Node>("b")).await.unwrap();
    assert_eq!(next(&mut messages).await.events[0].action, REMOVE);
    assert!(messages.next().now_or_never().is_none());
}

#[tokio::test]
async fn old_object_is_sent_on_request_but_not_for_replayed_events() {
    let test = TestStore::new();
    let store = test.store();
    create(&store, [node("a")]).await;
    let version = store.applied();
    let without_old = request("node", UPDATE, vec![By::Role(MANAGER)]);
    let with_old = WatchRequest {
        include_old_object: true,
        ..without_old.clone()
    };
    let (without_old, live) = (
        watch(&store, without_old).await,
        watch(&store, with_old.clone()).await,
    );
    promote(&store, "a").await;
    let replayed = watch(&store, resuming(version, &with_old)).await;
    for (messages, has_old) in [(without_old, false), (live, true), (replayed, false)] {
        assert_eq!(
            next(&mut messages.unwrap()).await.events[0]
                .old_object
                .is_some(),
            has_old
        );
    }
}

#[tokio::test]
async fn history_is_not_sent_live_or_on_resumption() {
    const KIND: &str = "swarmmanager.history";
    let test = TestStore::new();
    let store = test.store();
    let extension = Extension {
        id: "history".into(),
        annotations: annotations(KIND),
        ..Default::default()
    };
    create(&store, [extension]).await;
    let (version, request) = (store.applied(), request(KIND, CREATE, vec![]));
    let live = watch(&store, request.clone()).await;
    let row = |id: &str| Resource {
        id: id.into(),
        annotations: annotations(id),
        kind: KIND.into(),
        ..Default::default()
    };
    create(&store, ["history/d/hash/secret", "other"].map(row)).await;
    for messages in [live, watch(&store, resuming(version, &request)).await] {
        assert_eq!(ids(next(&mut messages.unwrap()).await), ["other"]);
    }
}

/// A watch reports only the objects of its kind that match all of its filters.
#[tokio::test]
async fn filters_select_objects() {
    let test = TestStore::new();
    let store = test.store();
    let version = store.applied();

    // Create the tasks `web1`, `web2` and `db2`, which have the names of their services. Each watch
    // below replays the events since `version`.
    let tasks = [("web", 1), ("web", 2), ("db", 2)].map(|(service, slot)| Task {
        id: format!("{service}{slot}"),
        annotations: annotations(service),
        service_id: service.into(),
        slot,
        ..Default::default()
    });
    create(&store, tasks).await;

    // Define two custom kinds, and create one resource of each.
    let kinds = ["mykind2", "mykind"];
    create(
        &store,
        kinds.map(|kind| Extension {
            id: kind.into(),
            annotations: annotations(kind),
            ..Default::default()
        }),
    )
    .await;
    create(
        &store,
        kinds.map(|kind| Resource {
            id: kind.into(),
            annotations: annotations(kind),
            kind: kind.into(),
            ..Default::default()
        }),
    )
    .await;

    // Watches for creations of one kind, and returns the IDs in the first message. That has all
    // matches, because each `create` above is one transaction.
    let selected = async |kind: &str, filters: Vec<By>| {
        let request = resuming(version, &request(kind, CREATE, filters));
        let mut messages = watch(&store, request).await.unwrap();
        ids(next(&mut messages).await)
    };

    // A slot is selected together with its service.
    let slot = By::Slot(SelectBySlot {
        service_id: "web".into(),
        slot: 2,
    });
    assert_eq!(selected("task", vec![slot]).await, ["web2"]);

    // An object must match all filters. `web2` matches only the first.
    let both = vec![By::NamePrefix("w".into()), By::IdPrefix("web1".into())];
    assert_eq!(selected("task", both).await, ["web1"]);

    // `annotations` also indexes an object's name under the custom key "tag", so the prefix "d"
    // finds the task that is named "db".
    let tag = By::CustomPrefix(SelectByCustom {
        index: "tag".into(),
        value: "d".into(),
        ..Default::default()
    });
    assert_eq!(selected("task", vec![tag]).await, ["db2"]);

    // A kind does not select another kind whose name begins with its own.
    assert_eq!(selected("mykind", vec![]).await, ["mykind"]);
}

#[tokio::test(start_paused = true)]
async fn versions_outside_the_log_are_rejected() {
    let test = TestStore::new();
    let store = test.store();
    create(&store, [node("a")]).await;
    test.proposer().compact(store.applied());
    for (version, code) in [(0, Code::OutOfRange), (u64::MAX, Code::InvalidArgument)] {
        let watched = watch(&store, resuming(version, &request("node", CREATE, vec![]))).await;
        assert_eq!(watched.err().unwrap().code(), code);
    }
}

#[tokio::test]
async fn slow_client_is_disconnected_and_can_resume() {
    let test = TestStore::new();
    let store = test.store();
    let (version, request) = (store.applied(), request("node", CREATE, vec![]));
    let mut messages = watch(&store, request.clone()).await.unwrap();
    // 10,200 changes overflow the subscriber's queue, which holds 10,000.
    for batch in 0..51 {
        create(&store, (0..200).map(|n| node(&format!("{batch}-{n}")))).await;
    }
    let status = messages.next().await.unwrap().unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert!(
        status
            .message()
            .ends_with(&format!("resume from version {version}"))
    );
    let mut messages = watch(&store, resuming(version, &request)).await.unwrap();
    for batch in 0..51 {
        assert_eq!(ids(next(&mut messages).await)[0], format!("{batch}-0"));
    }
}

#[test]
fn gap_of_a_snapshot_is_reported_as_not_resumable() {
    let gap = ResumeError::Live(RecvError::Lagged(Gap::Snapshot(90)));
    let status = to_status(gap, 10);
    assert_eq!(status.code(), Code::OutOfRange);
    assert!(status.message().contains("versions 10 and 90"), "{status}");
}
