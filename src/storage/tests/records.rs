//! The tables of records: their stored form, their events, and records of other versions.

use std::collections::BTreeSet;

use prost::Message;

use crate::api::admin::*;
use crate::api::types::{Extension, Resource};
use crate::identity::NodeKey;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::inspect::Inspection;
use crate::storage::records::encoding;
use crate::storage::testutil::TestStore;
use crate::storage::{
    By, Interest, Query, RaftStoreOptions, ReadTx, Record, RecordTable, Source as _, StoreError, Tx,
};

/// Field 99 with the value 7.
const UNKNOWN: &[u8] = &[0x98, 0x06, 7];

/// Asserts that this version would write the rows of a table, and its declaration, byte for byte as
/// `view` has them. `id_of` derives an ID from a record and the object ID at the end of its row's
/// ID. Returns the table once for each row.
fn assert_same_bytes<R: Record>(
    view: &ReadTx,
    id_of: impl Fn(&R, &str) -> String,
) -> Vec<RecordTable> {
    let found = view.find_records(Query::<R>::all()).unwrap();
    for stored in &found {
        let old = view.get::<Resource>(&stored.id).unwrap().unwrap();
        let id = id_of(&stored.record, stored.id.rsplit('-').next().unwrap());
        let mut new = encoding::row(&stored.record, id, None).unwrap();
        new.meta = old.meta;
        assert_eq!(new, *old);

        let old = view
            .find::<Extension>(By::Name(new.kind))
            .unwrap()
            .remove(0);
        let new = encoding::extension(R::TABLE);
        assert_eq!(new.description, old.description);
        assert!(
            new.annotations()
                .labels
                .keys()
                .eq(old.annotations().labels.keys())
        );
    }
    vec![R::TABLE; found.len()]
}

#[test]
fn records_of_earlier_releases_are_encoded_as_they_were() {
    let mut covered = BTreeSet::new();
    for version in [
        "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0",
    ] {
        let temp = tempfile::tempdir().unwrap();
        let archive = format!("tests/data/release-{version}/manager.tar.gz");
        let mut tar = assert_cmd::Command::new("tar");
        tar.args(["--no-same-owner", "-xzf", &archive, "-C"]);
        tar.arg(temp.path()).arg("state").assert().success();
        let path = temp.path().join("state");
        let dir = StateDir::open_shared(&path).unwrap();
        let ring = NodeKey::read(&dir, &[]).unwrap().ring().unwrap();
        let inspection = Inspection::open(dir, &ring, &RaftStoreOptions::default()).unwrap();
        let store = inspection.store().unwrap();
        let view = store.view(ReadTx::clone);

        macro_rules! check {
            ($($record:ident: |$it:pat_param, $id:pat_param| $key:expr;)+) => {
                [$(assert_same_bytes::<$record>(&view, |$it, $id| $record::id_of($key))),+].concat()
            };
        }
        let rows = check! {
            AwaitedVolume: |it, _| (&it.node_id, &it.name);
            CaHistory: |_, _| ();
            ClusterVersions: |_, _| ();
            ClusterVolumeState: |_, id| id;
            CredentialVersion: |_, id| id;
            DatabaseClaim: |it, _| (&it.files, &it.node_id);
            NodeDrain: |it, _| &it.node_id;
            DrainStatus: |it, _| &it.node_id;
            HistoryRecord: |_, id| id;
            StoredJoinToken: |_, id| id;
            LocalVolume: |it, _| (&it.name, it.slot);
            ServiceMove: |it, _| &it.name();
            NetworkKeyRotation: |_, _| ();
            OpenFindings: |_, _| ();
            StoredRemovedNode: |_, id| id;
            ReplacedKeys: |it, _| &it.node_id;
            StoredRestore: |_, _| ();
            RestoredNode: |it, _| &it.node_id;
            RootKeyReencryption: |_, _| ();
            ScheduleState: |_, id| id;
            SharedDirectories: |it, _| &it.service;
            StoredUpdates: |_, id| id;
            VolumeDevice: |it, _| &it.name;
            VolumePin: |it, _| &it.service;
            VolumesWithOptions: |_, id| id;
        };
        assert_eq!(rows.len() as u64, view.record_count(), "{version}");
        assert!(!view.history_salt().unwrap().is_empty());
        covered.extend(rows);
    }
    assert_eq!(covered.len(), 24, "{covered:?}");
}

#[test]
fn tables_without_frozen_records_keep_their_names_and_type_urls() {
    #[track_caller]
    fn check<R: Record>(record: R, key: R::Key<'_>, name: &str, message: &str) {
        let row = encoding::row(&record, R::id_of(key), None).unwrap();
        assert_eq!(row.annotations().name, format!("swarmmanager.{name}"));
        let type_url = row.payload.unwrap().type_url;
        assert_eq!(type_url, format!("type.googleapis.com/{message}"));
    }
    check(
        CredentialVersion::default(),
        "s",
        "credential-version.credential-s",
        "swarmmanager.v1.CredentialVersion",
    );
    check(
        EngineHost::default(),
        "n",
        "engine-host.engine-host-n",
        "swarmmanager.v1.EngineHost",
    );
}

#[test]
fn every_table_is_documented() {
    let design = std::fs::read_to_string("docs/design/storage.md").unwrap();
    let reference = std::fs::read_to_string("docs/reference/swarm-db.md").unwrap();
    for name in RecordTable::ALL.iter().map(|table| table.name()) {
        assert!(design.contains(&format!("| `{name}` |")), "{name}");
        assert!(reference.contains(&format!(", {name}")), "{name}");
    }
}

/// Stores `payload` as a record of the table of `R`.
fn put_payload<R: Record>(tx: &mut Tx, key: R::Key<'_>, payload: &[u8]) {
    let mut row = encoding::row(&R::default(), R::id_of(key), None).unwrap();
    row.payload.get_or_insert_default().value = payload.to_vec();
    tx.ensure_table(R::TABLE).unwrap();
    tx.create(row).unwrap();
}

fn payload<R: Record>(tx: &Tx, key: R::Key<'_>) -> Vec<u8> {
    let row = tx.get::<Resource>(&R::id_of(key)).unwrap().unwrap();
    row.payload.clone().unwrap().value
}

/// Encodes a field that holds `message` followed by `extra`.
fn field(number: u32, message: &impl Message, extra: &[u8]) -> Vec<u8> {
    let (value, mut bytes) = ([&message.encode_to_vec()[..], extra].concat(), Vec::new());
    prost::encoding::bytes::encode(number, &value, &mut bytes);
    bytes
}

async fn in_transaction(test: impl FnOnce(&mut Tx) -> Result<(), StoreError> + Send) {
    TestStore::new().update(test).await.unwrap();
}

#[tokio::test]
async fn unknown_fields_survive_at_every_depth() {
    let update = |outcome: &str| UpdateRecord {
        outcome: outcome.into(),
        ..Default::default()
    };
    let rollout = |spec_version| StoredRollout {
        spec_version,
        ..Default::default()
    };
    in_transaction(|tx| {
        let old = [
            field(1, &update("dropped"), &[0x98, 0x06, 1]),
            field(1, &update("kept"), UNKNOWN),
            field(2, &rollout(1), UNKNOWN),
            UNKNOWN.to_vec(),
        ];
        put_payload::<StoredUpdates>(tx, "web", &old.concat());
        let mut record = tx.record_or_default::<StoredUpdates>("web")?;
        record.updates.remove(0);
        record.updates.push(update("new"));
        record.rollout = Some(rollout(2));
        let new = [
            field(1, &update("kept"), UNKNOWN),
            field(1, &update("new"), &[]),
            field(2, &rollout(2), UNKNOWN),
            UNKNOWN.to_vec(),
        ];
        for _ in 0..2 {
            tx.put_record(&record, "web")?;
            assert_eq!(payload::<StoredUpdates>(tx, "web"), new.concat());
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn edited_copy_of_a_volume_keeps_its_unknown_fields() {
    let copy = |node_id: &str, left_behind| VolumeCopy {
        service: "db".into(),
        node_id: node_id.into(),
        left_behind,
        ..Default::default()
    };
    in_transaction(|tx| {
        put_payload::<LocalVolume>(tx, ("", 0), &field(3, &copy("a", false), UNKNOWN));
        let copies = vec![copy("b", false), copy("a", true)];
        let new = [field(3, &copies[0], &[]), field(3, &copies[1], UNKNOWN)];
        let moved = LocalVolume {
            copies,
            ..Default::default()
        };
        tx.put_record(&moved, ("", 0))?;
        assert_eq!(payload::<LocalVolume>(tx, ("", 0)), new.concat());
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn undecodable_record_is_skipped_and_kept_if_irreplaceable() {
    in_transaction(|tx| {
        put_payload::<VolumePin>(tx, "db", &[0xff]);
        tx.put_record(&VolumePin::default(), "other")?;
        assert_eq!(tx.get_record::<VolumePin>("db")?, None);
        assert_eq!(tx.find_records(Query::<VolumePin>::all())?.len(), 1);
        assert!(tx.require_decodable(Query::<VolumePin>::all()).is_err());
        let refusal = tx.put_record(&VolumePin::default(), "db");
        assert!(matches!(refusal, Err(StoreError::Undecodable(_))));
        assert_eq!(payload::<VolumePin>(tx, "db"), [0xff]);

        put_payload::<CaHistory>(tx, (), &[0xff]);
        tx.put_record(&CaHistory::default(), ())
    })
    .await;
}

#[tokio::test]
async fn tables_do_not_touch_each_other_under_the_same_id() {
    in_transaction(|tx| {
        tx.put_record(&StoredUpdates::default(), "id")?;
        assert_eq!(tx.get_record::<StoredJoinToken>("id")?, None);
        assert!(tx.put_record(&StoredJoinToken::default(), "id").is_err());
        tx.delete_record::<StoredJoinToken>("id")?;
        assert!(tx.get_record::<StoredUpdates>("id")?.is_some());
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn subscriber_gets_the_changes_of_one_table() {
    let store = TestStore::new();
    let interests = [Interest::Records(RecordTable::Schedule)];
    let ((), mut events) = store.view_and_watch(&interests, |_| ());
    for served in [Some(1), Some(2), None] {
        let write = |tx: &mut Tx| {
            tx.put_record(&NodeDrain::default(), "node")?;
            let Some(served) = served else {
                return tx.delete_record::<ScheduleState>("job");
            };
            let state = ScheduleState {
                served,
                ..Default::default()
            };
            tx.put_record(&state, "job")
        };
        store.update(write).await.unwrap();
    }
    for expected in [[None, Some(1)], [Some(1), Some(2)], [Some(2), None]] {
        let changes = events.recv().await.unwrap().changes;
        assert_eq!(changes.len(), 1);
        let (old, new) = changes[0].records::<ScheduleState>();
        assert_eq!([old, new].map(|it| Some(it?.record.served)), expected);
    }
}
