//! Replay of committed entries, and transactions across leadership changes. The first transaction
//! on a `TestStore` gets log index 3.

use std::sync::Arc;

use prost::Message;

use super::support::*;
use crate::api::types::store_action::Target;
use crate::api::types::*;
use crate::storage::db::ColumnFamily;
use crate::storage::tables::{keys, rows};
use crate::storage::testutil::TestStore;
use crate::storage::{
    By, CommittedEntry, Interest, Payload, ProposeError, StoreError, StoreObject as _, Table,
};

#[tokio::test]
async fn transaction_without_writes_succeeds_on_a_follower() {
    let store = TestStore::new();
    create(&store, service("a", "web")).await;
    store.lose_leadership();
    let mut events = store.watch(&[Interest::All]);
    let proposed = store.proposer().history().len();
    let found = store
        .update::<_, StoreError>(|tx| tx.get::<Service>("a"))
        .await;
    assert!(found.unwrap().is_some());
    let written = store
        .update::<_, StoreError>(|tx| tx.create(service("b", "b")))
        .await;
    assert!(matches!(
        written,
        Err(StoreError::Propose(ProposeError::NotLeader))
    ));
    assert_eq!(store.proposer().history().len(), proposed);
    assert!(events.try_recv().unwrap().is_none());
}

#[tokio::test]
async fn objects_are_unversioned_without_a_proposer() {
    let store = TestStore::without_proposer();
    let first = create(&store, service("a", "web")).await;
    assert_eq!(first.meta, None);
    for _ in 0..2 {
        let stale = (*first).clone();
        let updated = store.update::<_, StoreError>(|tx| tx.update(stale)).await;
        assert_eq!(updated.unwrap().meta, None);
    }
}

#[tokio::test]
async fn entry_committed_after_leadership_loss_is_applied_once() {
    let store = TestStore::new();
    let pending_create = start_uncommitted_create(&store, service("a", "web")).await;
    let lost = store.lose_leadership();
    assert!(matches!(
        pending_create.await.unwrap(),
        Err(StoreError::Propose(ProposeError::LostLeadership))
    ));
    assert_eq!(store.len(Table::Service), 0);

    // The next leader commits it anyway. Applying it twice is idempotent.
    let mut events = store.watch(&[Interest::All]);
    store.apply(lost.clone()).unwrap();
    store.apply(lost).unwrap();
    assert_eq!(ids::<Service>(&store, By::Name("WEB".into())), ["a"]);
    let batch = events.try_recv().unwrap().unwrap();
    assert_eq!((batch.index, batch.changes.len()), (3, 1));
    assert!(events.try_recv().unwrap().is_none());
    assert!(store.check().unwrap().is_clean());
}

#[tokio::test]
async fn entry_of_another_leader_fails_pending_transactions() {
    let store = TestStore::new();
    let pending_create = start_uncommitted_create(&store, service("a", "web")).await;
    let foreign = Target::Service(service("b", "Web"));
    store.apply(vec![entry(3, [(CREATE, foreign)])]).unwrap();
    assert!(matches!(
        pending_create.await.unwrap(),
        Err(StoreError::Propose(ProposeError::LostLeadership))
    ));
    // The failed transaction commits after all. Its name is now taken, so it is discarded.
    let mut late = store.proposer().take_held();
    late[0].index = 4;
    store.apply(late).unwrap();
    assert_eq!(ids::<Service>(&store, By::All), ["b"]);
    assert_eq!(store.discarded_indexes().unwrap().len(), 1);
    assert_eq!(store.discarded_indexes().unwrap(), [4]);
    assert_eq!(store.applied(), 4);
}

#[tokio::test]
async fn invalid_entry_is_discarded_atomically() {
    let store = TestStore::new();
    create(&store, service("b", "taken")).await;
    let mut events = store.watch(&[Interest::All]);
    let conflicting = entry(
        4,
        [
            (CREATE, Target::Node(node("a", "host"))),
            (CREATE, Target::Service(service("c", "TAKEN"))),
        ],
    );
    let without_target = StoreAction {
        action: CREATE as i32,
        target: None,
    };
    let request = InternalRaftRequest {
        id: 5,
        action: vec![without_target],
    };
    let mut unknown = entry(5, []);
    unknown.payload = Payload::Request(request.encode_to_vec().into());
    let good = entry(6, [(CREATE, Target::Node(node("d", "host")))]);
    store.apply(vec![conflicting, unknown, good]).unwrap();
    assert_eq!(store.applied(), 6);
    assert_eq!(ids::<Node>(&store, By::All), ["d"]);
    assert_eq!(ids::<Node>(&store, By::Name("host".into())), ["d"]);
    assert_eq!(store.discarded_indexes().unwrap().len(), 2);
    let batch = events.try_recv().unwrap().unwrap();
    assert_eq!((batch.index, batch.changes.len()), (6, 1));
    assert!(events.try_recv().unwrap().is_none());
    assert!(store.check().unwrap().is_clean());
}

/// Returns a row's decrypted payload.
fn payload(store: &TestStore, table: Table, id: &str) -> Vec<u8> {
    let key = keys::row(table, id);
    let db = store.db();
    let sealed = db.get(ColumnFamily::Obj, &key).unwrap().unwrap();
    rows::open(&db, &key, &sealed).unwrap().payload
}

#[tokio::test]
async fn replicas_are_byte_identical() {
    let (leader, follower) = (TestStore::new(), TestStore::new());
    follower.lose_leadership();
    let mut labelled = service("a", "web");
    let annotations = labelled.spec.as_mut().unwrap().annotations.as_mut();
    annotations.unwrap().labels = (0..20).map(|n| (format!("l{n}"), format!("{n}"))).collect();
    let stored = create(&leader, labelled).await;
    let update = leader.update::<_, StoreError>(|tx| tx.update((*stored).clone()));
    let stored = update.await.unwrap();
    for (index, data) in leader.proposer().history() {
        let mut replicated = entry(index, []);
        replicated.payload = Payload::Request(data.into());
        follower.apply(vec![replicated]).unwrap();
    }
    let copy = follower.view(|tx| tx.get::<Service>("a")).unwrap().unwrap();
    assert_eq!(copy, stored);
    assert!(
        Arc::unwrap_or_clone(copy)
            .meta
            .unwrap()
            .created_at
            .is_some()
    );
    let bytes = payload(&leader, Table::Service, "a");
    assert_eq!(payload(&follower, Table::Service, "a"), bytes);

    // Unknown fields are preserved. The bytes are the tag of field 1007, a length and a value.
    let unknown_field = [bytes.as_slice(), &[0xfa, 0x3e, 0x02, 0x08, 0x07]].concat();
    let request_id = bytes.len() as u64;
    let unknown = raw_update_entry(9, request_id, 3, &unknown_field);
    follower.apply(vec![unknown]).unwrap();
    assert_eq!(payload(&follower, Table::Service, "a"), unknown_field);
}

/// Builds an update entry from raw object bytes. `field` is the object's field number in
/// `StoreAction`, such as 3 for a service.
fn raw_update_entry(
    index: u64,
    id: u64,
    field: u32,
    object: &[u8],
) -> crate::storage::CommittedEntry {
    use prost::encoding::{bytes, uint64};
    let mut action = Vec::new();
    // Field 1 of `StoreAction` is the kind of action, and 2 means update.
    uint64::encode(1, &2, &mut action);
    bytes::encode(field, &object.to_vec(), &mut action);
    let mut request = Vec::new();
    // Fields 1 and 2 of `InternalRaftRequest` are the ID and the actions.
    uint64::encode(1, &id, &mut request);
    bytes::encode(2, &action, &mut request);
    let mut committed_entry = entry(index, []);
    committed_entry.payload = Payload::Request(request.into());
    committed_entry
}

#[tokio::test]
async fn sync_makes_applied_entries_durable() {
    let store = TestStore::new();
    let task = Task {
        id: "task".to_owned(),
        ..Default::default()
    };
    let created: Result<_, StoreError> = store.update(|tx| tx.create(task)).await;
    created.unwrap();
    crate::testutil::syncs::assert_syncs(&[".log"], || store.sync()).unwrap();
}

#[tokio::test]
async fn undecodable_entries_are_discarded_and_remembered() {
    let store = TestStore::new();
    let mut truncated = entry(4, []);
    truncated.payload = Payload::Request(vec![0xff].into());
    let with_truncated_service = raw_update_entry(5, 5, 3, &[0xff]);

    for invalid in [truncated, with_truncated_service] {
        store.apply(vec![invalid]).unwrap();
    }
    assert_eq!(store.applied(), 5);
    assert_eq!(store.discarded_indexes().unwrap(), [4, 5]);
}

/// Every manager must accept the same entries, so replay lacks the checks that SwarmKit lacks.
#[tokio::test]
async fn proposals_are_checked_more_strictly_than_committed_entries() {
    let store = TestStore::new();
    let extension = |id: &str, name| Extension {
        id: id.into(),
        annotations: annotations(name),
        ..Default::default()
    };
    let resource = |id: &str, name, kind: &str| Resource {
        id: id.into(),
        annotations: annotations(name),
        kind: kind.into(),
        ..Default::default()
    };
    let kind = create(&store, extension("e", "kind")).await;
    create(&store, resource("a", "taken", "KIND")).await;
    create(&store, resource("b", "free", "KIND")).await;
    let namesake = resource("b", "taken", "KIND");

    let errors = store.dry_run(|tx| {
        [
            tx.create(extension("f", "Task")).map(drop),
            tx.update(namesake.clone()).map(drop),
            tx.delete::<Extension>("e"),
            tx.update((*kind).clone()).map(drop),
            tx.create(resource("c", "new", "unknown")).map(drop),
            tx.update(resource("b", "free", "unknown")).map(drop),
        ]
    });
    let errors = errors.await.unwrap().map(Result::unwrap_err);
    use StoreError::{NameConflict, NoKind, Rule};
    assert!(
        matches!(
            errors,
            [NameConflict, NameConflict, Rule(_), Rule(_), NoKind, NoKind]
        ),
        "{errors:?}"
    );

    // Only the last entry, which has the exact name of a table, is invalid.
    let update = StoreActionKind::StoreActionUpdate;
    let entries = vec![
        entry(10, [(CREATE, Target::Extension(extension("f", "Task")))]),
        entry(11, [(update, Target::Resource(namesake))]),
        entry(12, [(REMOVE, Target::Extension(extension("e", "kind")))]),
        entry(13, [(CREATE, Target::Extension(extension("g", "node")))]),
    ];
    store.apply(entries).unwrap();
    assert_eq!(store.discarded_indexes().unwrap(), [13]);
}

#[tokio::test]
async fn next_leader_knows_which_versions_of_a_node_have_its_spec() {
    let leader = TestStore::new();
    let mut stored = create(&leader, node("n", "host")).await;
    let mut versions = vec![stored.version()];
    let edits: [fn(&mut Node); 4] = [
        |node| node.status.get_or_insert_default().message = "first".into(),
        |node| node.spec.get_or_insert_default().availability = 2,
        |node| node.status.get_or_insert_default().message = "second".into(),
        |node| node.certificate.get_or_insert_default().cn = "renewed".into(),
    ];
    for edit in edits {
        let mut node = Node::clone(&stored);
        edit(&mut node);
        let updated = leader.update::<_, StoreError>(|tx| tx.update(node));
        stored = updated.await.unwrap();
        versions.push(stored.version());
    }

    let follower = TestStore::new();
    follower.lose_leadership();
    let history = leader.proposer().history().into_iter();
    let entries = history.map(|(index, data)| CommittedEntry {
        index,
        term: 2,
        payload: Payload::Request(data.into()),
    });
    follower.proposer().commit(entries.collect());

    for store in [leader, follower] {
        let known = store.update::<_, StoreError>(|tx| {
            let node = tx.get::<Node>("n")?.unwrap();
            Ok(Vec::from_iter(
                versions.iter().map(|it| tx.has_same_spec(&node, *it)),
            ))
        });
        assert_eq!(known.await.unwrap(), [false, false, true, true, true]);
    }
}
