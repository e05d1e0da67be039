//! Model-based test of concurrent transactions.
//!
//! Several writers run random transactions and batches while the fake proposer holds proposals,
//! commits them in groups or loses leadership, after which any prefix of the lost entries may still
//! commit. The raft log gives the serial order. Replaying it into a plain map must produce the
//! store's state, and each writer's results must agree with the log.

use std::collections::{BTreeMap, HashSet};

use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::support::*;
use crate::api::types::store_action::Target;
use crate::api::types::*;
use crate::storage::testutil::TestStore;
use crate::storage::{By, CommittedEntry, Interest, ProposeError, Store, StoreError};

/// A small key space, to force conflicts.
const IDS: u64 = 12;
const NAMES: u64 = 8;
const WRITERS: u64 = 4;

/// A reference store that enforces only name uniqueness and existence.
#[derive(Default, Clone)]
struct Model(BTreeMap<String, Service>);

impl Model {
    fn name(service: &Service) -> String {
        let spec = service.spec.as_ref().unwrap();
        spec.annotations.as_ref().unwrap().name.to_lowercase()
    }

    /// Applies one action. Returns false if it is invalid.
    fn apply_action(&mut self, action: StoreAction) -> bool {
        let kind = action.action();
        let Some(Target::Service(service)) = action.target else {
            panic!("the test writes only services");
        };
        let name = Model::name(&service);
        let name_taken = self
            .0
            .values()
            .any(|other| other.id != service.id && Model::name(other) == name);
        let exists = self.0.contains_key(&service.id);
        match kind {
            StoreActionKind::StoreActionCreate if exists || name_taken => return false,
            StoreActionKind::StoreActionUpdate if !exists || name_taken => return false,
            StoreActionKind::StoreActionRemove if !exists => return false,
            StoreActionKind::StoreActionRemove => drop(self.0.remove(&service.id)),
            _ => drop(self.0.insert(service.id.clone(), service)),
        }
        true
    }

    /// Applies an entry. Returns false if an action is invalid, which discards the whole entry.
    fn apply(&mut self, data: &[u8]) -> bool {
        let request = InternalRaftRequest::decode(data).unwrap();
        let mut next = self.clone();
        for action in request.action {
            if !next.apply_action(action) {
                return false;
            }
        }
        *self = next;
        true
    }
}

/// Each transaction's tag and result. `Ok(true)` means that it wrote a tagged object.
type Outcomes = Vec<(String, Result<bool, StoreError>)>;

/// Runs a random transaction that labels every written object with `tag`. Returns whether it
/// created or updated an object.
fn transaction(
    tx: &mut crate::storage::Tx,
    random: &mut StdRng,
    tag: &str,
) -> Result<bool, StoreError> {
    let mut wrote = false;
    // Each step draws an action: 0 to 5 write, 6 tries a stale update, 7 reads, 8 and 9 delete.
    for _ in 0..random.random_range(1..4) {
        let id = format!("id{}", random.random_range(0..IDS));
        let name = format!("Name{}", random.random_range(0..NAMES));
        let mut object = service(&id, &name);
        let annotations = object.spec.as_mut().unwrap().annotations.as_mut();
        let labels = [("tag".to_owned(), tag.to_owned())];
        annotations.unwrap().labels = labels.into();

        let stored = tx.get::<Service>(&id)?;
        let outcome = match (random.random_range(0..10), stored) {
            (0..6, None) => tx.create(object).map(|_| wrote = true),
            (0..6, Some(stored)) => {
                object.meta = stored.meta;
                tx.overwrite(object).map(|_| wrote = true)
            }
            (6, Some(stored)) => {
                // An update with the wrong version must fail.
                object.meta = Some(Meta {
                    version: Some(Version { index: u64::MAX }),
                    ..stored.meta.unwrap_or_default()
                });
                let result = tx.overwrite(object);
                let expected_errors = [
                    matches!(result, Err(StoreError::SequenceConflict { .. })),
                    matches!(result, Err(StoreError::NameConflict)),
                ];
                assert!(expected_errors.contains(&true));
                Ok(())
            }
            (7, _) => {
                // The transaction's indexes agree with its rows.
                let all = tx.find::<Service>(By::All)?;
                for found in &all {
                    let named = tx.find::<Service>(By::Name(Model::name(found)))?;
                    assert_eq!(named.len(), 1);
                    assert_eq!(named[0], *found);
                }
                Ok(())
            }
            (_, Some(_)) => tx.delete::<Service>(&id),
            (_, None) => Ok(()),
        };

        match outcome {
            // A rejected call has no effect and the transaction continues.
            Ok(()) | Err(StoreError::NameConflict) => {}
            Err(error) => return Err(error),
        }
    }

    match random.random_range(0..8) {
        0 => Err(StoreError::Rule("aborted")),
        _ => Ok(wrote),
    }
}

async fn writer(store: Store, seed: u64, number: u64, transactions: u64) -> Outcomes {
    let mut random = StdRng::seed_from_u64(seed ^ (number << 32));
    let mut outcomes = Outcomes::new();
    for iteration in 0..transactions {
        let tag = format!("{number}-{iteration}");
        if random.random_range(0..5) > 0 {
            let outcome = store.update(|tx| transaction(tx, &mut random, &tag)).await;
            outcomes.push((tag, outcome));
            continue;
        }
        let mut batch = store.batch();
        let mut batch_outcomes = Vec::new();
        for position in 0..random.random_range(1..4) {
            let tag = format!("{tag}-{position}");
            let outcome = batch.update(|tx| transaction(tx, &mut random, &tag)).await;
            batch_outcomes.push((tag, outcome));
        }
        let commit_result = batch.commit().await;
        for (tag, outcome) in batch_outcomes {
            outcomes.push((
                tag,
                outcome.and_then(|wrote| commit_result.clone().map(|()| wrote)),
            ));
        }
    }
    outcomes
}

/// Returns the tags written by an entry.
fn tags(data: &[u8]) -> HashSet<String> {
    let request = InternalRaftRequest::decode(data).unwrap();
    let services =
        request
            .action
            .into_iter()
            .filter_map(|action| match (action.action(), action.target) {
                (StoreActionKind::StoreActionRemove, _) => None,
                (_, Some(Target::Service(service))) => service.spec?.annotations,
                _ => None,
            });
    services
        .filter_map(|annotations| annotations.labels.get("tag").cloned())
        .collect()
}

/// Randomly holds or releases proposals, or changes the leader.
async fn inject_fault(store: &TestStore, random: &mut StdRng, term: &mut u64) {
    for _ in 0..random.random_range(0..30) {
        tokio::task::yield_now().await;
    }

    match random.random_range(0..6) {
        0..2 => store.hold(),
        2..4 => store.release(),
        _ => {
            let lost = store.lose_leadership();
            // The next leader has some prefix of what was lost, and may add an entry of its own.
            let surviving_count = random.random_range(0..=lost.len());
            let mut entries: Vec<CommittedEntry> = lost.into_iter().take(surviving_count).collect();
            let next = store
                .applied()
                .max(entries.last().map_or(0, |last| last.index))
                + 1;
            if random.random_range(0..2) == 0 {
                let id = format!("id{}", random.random_range(0..IDS));
                let name = format!("Name{}", random.random_range(0..NAMES));
                entries.push(entry(
                    next,
                    [(CREATE, Target::Service(service(&id, &name)))],
                ));
            }

            store.proposer().add_to_history(entries.clone());
            store.apply(entries).unwrap();
            *term += 1;
            store.lead(*term);
        }
    }
}

async fn run_seed(seed: u64, transactions: u64) {
    let store = TestStore::new();
    let mut events = store.watch(&[Interest::All]);
    let mut random = StdRng::seed_from_u64(seed);
    let writers: Vec<_> = (0..WRITERS)
        .map(|number| tokio::spawn(writer(store.store(), seed, number, transactions)))
        .collect();
    let mut term = 1;
    while !writers.iter().all(|writer| writer.is_finished()) {
        inject_fault(&store, &mut random, &mut term).await;
    }
    store.release();
    let mut outcomes = Outcomes::new();
    for writer in writers {
        outcomes.extend(writer.await.unwrap());
    }

    // The log is the serial order.
    let mut model = Model::default();
    let mut applied_indexes = Vec::new();
    let mut written_tags = HashSet::new();
    let mut versions: BTreeMap<String, u64> = BTreeMap::new();
    for (index, data) in store.proposer().history() {
        if model.apply(&data) {
            applied_indexes.push(index);
            written_tags.extend(tags(&data));
            for object in model.0.values() {
                let object_version = object.meta().version().index;
                assert!(
                    object_version < index,
                    "seed {seed}: version exceeds entry index"
                );
                let before = versions
                    .insert(object.id.clone(), object_version)
                    .unwrap_or(0);
                // Objects that `inject_fault` creates have version 0.
                assert!(
                    before <= object_version || object_version == 0,
                    "seed {seed}: version decreased"
                );
            }
        }
    }

    let found = store.view(|tx| tx.find::<Service>(By::All)).unwrap();
    let found: BTreeMap<_, _> = found
        .into_iter()
        .map(|service| (service.id.clone(), (*service).clone()))
        .collect();
    assert_eq!(found, model.0, "seed {seed}");
    let report = store.check().unwrap();
    assert!(report.is_clean(), "seed {seed}: {report:?}");

    // Each applied entry produced exactly one event batch, in order.
    let mut delivered = Vec::new();
    while let Some(batch) = events.try_recv().unwrap() {
        delivered.push(batch.index);
    }
    assert_eq!(delivered, applied_indexes, "seed {seed}");
    for (tag, outcome) in outcomes {
        match outcome {
            // After leadership loss the outcome is unknown; any other error must leave no trace.
            Err(StoreError::Propose(ProposeError::LostLeadership)) | Ok(false) => {}
            Ok(true) => assert!(written_tags.contains(&tag), "seed {seed}: {tag} is lost"),
            Err(_) => assert!(
                !written_tags.contains(&tag),
                "seed {seed}: {tag} failed but was written"
            ),
        }
    }
}

mod counted {
    use super::*;

    #[tokio::test]
    async fn random_transactions_agree_with_a_plain_map() {
        for seed in 0..scaled(200) as u64 {
            run_seed(seed, /* transactions per writer */ 40).await;
        }
    }
}
