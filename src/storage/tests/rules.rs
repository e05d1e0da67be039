//! Name and ID uniqueness, and the name index.

use super::support::*;
use crate::api::types::*;
use crate::storage::testutil::TestStore;
use crate::storage::{By, StoreError};

type Result<T> = std::result::Result<T, StoreError>;

#[tokio::test]
async fn service_names_are_unique() {
    let store = TestStore::new();
    let create = |id, name| store.update(move |tx| tx.create(service(id, name)));
    create("1", "web").await.unwrap();
    assert!(matches!(
        create("2", "WEB").await,
        Err(StoreError::NameConflict)
    ));
    assert!(matches!(create("1", "new").await, Err(StoreError::Exist)));
    // The name is checked before the ID.
    assert!(matches!(
        create("1", "Web").await,
        Err(StoreError::NameConflict)
    ));
    assert_eq!(store.len(crate::storage::Table::Service), 1);
}

#[tokio::test]
async fn hostnames_may_collide() {
    let store = TestStore::new();
    store
        .update::<_, StoreError>(|tx| {
            tx.create(node("b", "name2"))?;
            tx.create(node("a", "name2"))?;
            tx.create(node("c", "name1"))?;
            Ok(())
        })
        .await
        .unwrap();
    assert_eq!(ids::<Node>(&store, By::Name("NAME2".into())), ["a", "b"]);
    let prefix = By::NamePrefix("NAME".into());
    assert_eq!(ids::<Node>(&store, prefix), ["c", "a", "b"]);
    assert_eq!(ids::<Node>(&store, By::All), ["a", "b", "c"]);
}

#[tokio::test]
async fn rename_updates_name_index() {
    let store = TestStore::new();
    let outcome: Result<()> = store
        .update(|tx| {
            let a = tx.create(service("a", "one"))?;
            tx.create(service("b", "two"))?;
            let mut with_taken_name = (*a).clone();
            with_taken_name.spec.as_mut().unwrap().annotations = annotations("TWO");
            assert!(matches!(
                tx.update(with_taken_name),
                Err(StoreError::NameConflict)
            ));
            let mut with_free_name = (*a).clone();
            with_free_name.spec.as_mut().unwrap().annotations = annotations("Three");
            tx.update(with_free_name)?;
            let find = |name: &str| tx.find::<Service>(By::Name(name.into())).unwrap().len();
            assert_eq!((find("one"), find("three"), find("two")), (0, 1, 1));
            Ok(())
        })
        .await;
    outcome.unwrap();
    assert_eq!(ids::<Service>(&store, By::Name("one".into())), [""; 0]);
    assert_eq!(ids::<Service>(&store, By::Name("three".into())), ["a"]);
}

#[tokio::test]
async fn duplicate_id_is_rejected_after_reopen() {
    let store = TestStore::new();
    create(&store, service("1", "web")).await;
    let store = store.reopen();
    let again: Result<_> = store.update(|tx| tx.create(service("1", "new"))).await;
    assert!(matches!(again, Err(StoreError::Exist)));
    let other: Result<_> = store.update(|tx| tx.create(service("2", "new"))).await;
    assert!(other.is_ok());
}

#[tokio::test]
async fn changing_creation_time_moves_name_record() {
    let store = TestStore::new();
    create(&store, service("1", "web")).await;
    // A name record is the on-disk entry of the name index. Its key includes the creation time.
    let changed: Result<_> = store
        .update(|tx| {
            let mut service = (*tx.get::<Service>("1")?.ok_or(StoreError::NotExist)?).clone();
            service.meta.get_or_insert_default().created_at = Some(prost_types::Timestamp {
                seconds: 5,
                nanos: 6,
            });
            tx.update(service)
        })
        .await;
    changed.unwrap();
    let report = store.check().unwrap();
    assert!(report.is_clean(), "{report:?}");
    let store = store.reopen();
    assert_eq!(ids::<Service>(&store, By::Name("web".into())), ["1"]);
}

/// A snapshot could not be installed if it had a resource without its extension.
#[tokio::test]
async fn extension_is_removed_only_after_its_resources() {
    let store = TestStore::new();
    let extension = Extension {
        id: "e".into(),
        annotations: annotations("kind"),
        ..Default::default()
    };
    let resource = Resource {
        id: "r".into(),
        annotations: annotations("name"),
        kind: "kind".into(),
        ..Default::default()
    };
    store.update(|tx| tx.create(extension)).await.unwrap();
    store.update(|tx| tx.create(resource)).await.unwrap();

    let remove_extension = || store.update(|tx| tx.delete::<Extension>("e"));
    assert!(matches!(remove_extension().await, Err(StoreError::Rule(_))));

    store.update(|tx| tx.delete::<Resource>("r")).await.unwrap();
    remove_extension().await.unwrap();
}

#[tokio::test]
async fn prefix_search_sees_the_changes_of_its_own_transaction() {
    let store = TestStore::new();
    create(&store, service("old", "name-1")).await;
    let found = store.update(|tx| {
        tx.delete::<Service>("old")?;
        tx.create(service("new", "name-2"))?;
        tx.create(task("t", "new", 1))?;
        let prefix = || By::NamePrefix("name".into());
        Ok([tx.count::<Service>(prefix())?, tx.count::<Task>(prefix())?])
    });
    let found: Result<_> = found.await;
    assert_eq!(found.unwrap(), [1, 1]);
}

#[tokio::test]
async fn tasks_are_found_by_their_secret_their_config_and_a_very_long_name() {
    let store = TestStore::new();
    let container = ContainerSpec {
        secrets: vec![SecretReference {
            secret_id: "secret".into(),
            ..Default::default()
        }],
        configs: vec![ConfigReference {
            config_id: "config".into(),
            ..Default::default()
        }],
        ..Default::default()
    };
    let user = Task {
        spec: Some(Shared::new(TaskSpec {
            runtime: Some(task_spec::Runtime::Container(container)),
            ..Default::default()
        })),
        service_annotations: annotations(&"long".repeat(1000)).map(Shared::new),
        ..task("user", "s", 1)
    };
    create(&store, user).await;
    create(&store, task("other", "s", 2)).await;

    for (by, expected) in [
        (By::ReferencedSecret("secret".into()), &["user"][..]),
        (By::ReferencedSecret("config".into()), &[]),
        (By::ReferencedConfig("config".into()), &["user"]),
        (By::ReferencedConfig("secret".into()), &[]),
        (By::NamePrefix("long".into()), &["user"]),
    ] {
        assert_eq!(ids::<Task>(&store, by.clone()), expected, "{by:?}");
    }
}
