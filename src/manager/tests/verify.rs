//! The occasions on which a manager verifies its files.

use std::fs::{self, OpenOptions};
use std::io::Write as _;

use tokio_util::sync::CancellationToken;

use super::{Host, in_own_process};
use crate::api::types::Node;
use crate::manager::ManagerError;
use crate::manager::recovery::Preview;
use crate::manager::verify::{prepare_abort, verifier, verify_after_abort, verify_after_start};
use crate::raft::VerifyScope;
use crate::storage::Store;
use crate::storage::dir::safety::Marker;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::testutil::TestStore;

/// Returns a store with a corrupt table file, which no read has met yet.
async fn corrupt_store() -> TestStore {
    let store = TestStore::new();
    let node = Node {
        id: "node".into(),
        ..Node::default()
    };
    store.update(|tx| tx.create(node)).await.unwrap();
    store.db().flush().unwrap();

    for table in store.db().table_files().unwrap() {
        let mut file = OpenOptions::new().write(true).open(&table.path).unwrap();
        file.write_all(b"garbage").unwrap();
    }
    store
}

#[tokio::test]
async fn corruption_is_found_after_a_start() {
    let store = corrupt_store().await;
    let stopped = CancellationToken::new();
    stopped.cancel();
    verify_after_start(store.store(), stopped).await;
    assert_eq!(store.db().corruption(), None);

    verify_after_start(store.store(), CancellationToken::new()).await;
    assert!(store.db().corruption().is_some());
}

#[tokio::test]
async fn start_after_an_abort_is_refused_until_the_database_is_intact() {
    let temp = tempfile::tempdir().unwrap();
    let dir = StateDir::open(temp.path()).unwrap();
    let corrupt = corrupt_store().await;
    verify_after_abort(&dir, &corrupt.db()).unwrap();

    prepare_abort(&dir, &corrupt);
    assert!(verify_after_abort(&dir, &corrupt.db()).is_err());
    assert!(Marker::Aborted.is_set(&dir).unwrap());

    let intact = TestStore::new();
    verify_after_abort(&dir, &intact.db()).unwrap();
    assert!(!Marker::Aborted.is_set(&dir).unwrap());
}

#[test]
fn no_other_copy_is_given_up_while_a_file_is_damaged() {
    in_own_process(async {
        let host = Host::with_cluster().await;
        let stores = host.open_stores();
        let store = Store::open(stores.db.clone()).unwrap();
        let verify = verifier(&host.config(), store.clone());
        assert_eq!(verify(VerifyScope::All), Ok(()));

        // A corrupt table file prevents both a forced recovery and the removal of another manager.
        let corrupt = corrupt_store().await;
        let refusal = Preview::new(&host.dir, &stores.log, &corrupt.store()).unwrap_err();
        assert!(matches!(refusal, ManagerError::Advised { .. }), "{refusal}");
        assert!(corrupt.db().corruption().is_some());
        let verify_corrupt = verifier(&host.config(), corrupt.store());
        assert!(verify_corrupt(VerifyScope::All).is_err());

        // Without the key file, the next start could not decrypt the data.
        fs::remove_file(host.security.key_file().key_path()).unwrap();
        assert!(verify(VerifyScope::StateMachine).is_err());
        assert!(store.db().corruption().is_some());
    });
}
