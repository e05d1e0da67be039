//! Values that are derived from whole tables.

use std::collections::BTreeSet;

use super::support::{create, service};
use crate::api::types::Service;
use crate::storage::journal::CHANGES_MAX;
use crate::storage::testutil::TestStore;
use crate::storage::{Derived as _, Keyed, Lookup, ReadTx, StoreError, Tx};

/// An index of services by the first letter of their name.
struct ByInitial;

impl Keyed for ByInitial {
    type Object = Service;

    fn keys(service: &Service) -> BTreeSet<String> {
        BTreeSet::from([service.spec().annotations().name[..1].to_owned()])
    }
}

fn starting_with_a(view: &ReadTx) -> Vec<String> {
    Lookup::<ByInitial>::read(view, |index| index.ids("a")).unwrap()
}

async fn create_many(store: &TestStore, count: usize) {
    let created = store.update::<_, StoreError>(|tx| {
        for number in 0..count {
            tx.create(service(&format!("z{number}"), &format!("z{number}")))?;
        }
        Ok(())
    });
    created.await.unwrap();
}

#[tokio::test]
async fn value_follows_each_view_forwards_and_backwards() {
    let store = TestStore::new();
    create(&store, service("1", "a1")).await;
    let old = store.view(ReadTx::clone);
    assert_eq!(starting_with_a(&old), ["1"]);

    create(&store, service("2", "a2")).await;
    store.update(|tx| tx.delete::<Service>("1")).await.unwrap();
    for _ in 0..2 {
        assert_eq!(store.view(starting_with_a), ["2"]);
        assert_eq!(starting_with_a(&old), ["1"]);
    }
}

#[tokio::test]
async fn only_changed_rows_are_read_again() {
    let store = TestStore::new();
    create_many(&store, 100).await;
    assert!(store.view(starting_with_a).is_empty());
    create(&store, service("1", "a1")).await;

    let before = store.object_reads();
    assert_eq!(store.view(starting_with_a), ["1"]);
    assert_eq!(store.view(starting_with_a), ["1"]);
    assert_eq!(store.object_reads() - before, 1);
}

#[tokio::test]
async fn changes_of_a_failed_transaction_are_forgotten() {
    let store = TestStore::new();
    create(&store, service("1", "a1")).await;

    // The first transaction loads the value, and the second finds it loaded.
    for _ in 0..2 {
        let replace = |tx: &mut Tx| {
            tx.delete::<Service>("1").unwrap();
            tx.create(service("2", "a2")).unwrap();
            Lookup::<ByInitial>::read_in(tx, |index| index.ids("a")).unwrap()
        };
        assert_eq!(store.dry_run(replace).await.unwrap(), ["2"]);
        assert_eq!(store.view(starting_with_a), ["1"]);
    }
}

#[tokio::test]
async fn value_that_is_older_than_the_journal_is_loaded_again() {
    let store = TestStore::new();
    assert!(store.view(starting_with_a).is_empty());
    create(&store, service("1", "a1")).await;
    create_many(&store, CHANGES_MAX).await;
    assert_eq!(store.view(starting_with_a), ["1"]);
}
