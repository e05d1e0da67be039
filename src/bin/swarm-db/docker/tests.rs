//! Property tests of the readers of an Engine's raft log (etcd WAL) and snapshots. Setting
//! `PROPTEST_CASES` randomizes the seed.

#[path = "../../../testutil/fuzz.rs"]
mod fuzz;

use std::fs;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;
use prost::Message as _;
use raft::eraftpb::Entry;

use super::digest::Digests;
use super::testutil::{Cipher, Writer, config, request};
use super::{Corruption, Mode, OnCorruption, Source, TempConversion};
use swarm_manager::api::raftpb;
use swarm_manager::api::types::store_action::Target;
use swarm_manager::api::types::{Snapshot, StoreActionKind, StoreSnapshot};

/// A corruption of a file at a random offset.
#[derive(Debug, Clone)]
enum Mutation {
    Flip(Index, u8),
    Overwrite(Index, Vec<u8>),
    ZeroSector(Index),
    Truncate(Index),
}

impl Mutation {
    fn any() -> impl Strategy<Value = Mutation> {
        let at = any::<Index>;
        prop_oneof![
            (at(), 0..8u8).prop_map(|(at, bit)| Mutation::Flip(at, bit)),
            (at(), vec(any::<u8>(), 1..16)).prop_map(|(at, new)| Mutation::Overwrite(at, new)),
            at().prop_map(Mutation::ZeroSector),
            at().prop_map(Mutation::Truncate),
        ]
    }

    /// Applies the mutation, starting at an offset below `limit`.
    fn apply(&self, mut bytes: Vec<u8>, limit: usize) -> Vec<u8> {
        let limit = limit.min(bytes.len());
        let mut write = |at: usize, new: &[u8]| {
            bytes[at..]
                .iter_mut()
                .zip(new)
                .for_each(|(old, new)| *old = *new);
        };
        match self {
            Mutation::Overwrite(at, new) => write(at.index(limit), new),
            Mutation::ZeroSector(at) => write(at.index(limit) / 512 * 512, &[0; 512]),
            Mutation::Flip(at, bit) => bytes[at.index(limit)] ^= 1 << bit,
            Mutation::Truncate(at) => bytes.truncate(at.index(limit)),
        }
        bytes
    }
}

fn open(writer: &Writer) -> anyhow::Result<Source> {
    Source::open(&writer.source(), &[], OnCorruption::Fail)
}

fn entries(source: &Source) -> anyhow::Result<Vec<Entry>> {
    source
        .scan
        .entries
        .iter()
        .map(|entry| source.wal.entry(entry))
        .collect()
}

/// Appends and commits one entry of term 2 per index.
fn append_committed(writer: &mut Writer, indexes: std::ops::Range<u64>) {
    for index in indexes {
        writer.entry(index, 2, b"data");
        writer.commit(index, 2);
    }
}

fn default_cases() -> ProptestConfig {
    cases_divided_by(1)
}

/// Returns a configuration with the default number of cases divided by `cost`.
fn cases_divided_by(cost: u32) -> ProptestConfig {
    let mut config = ProptestConfig::default();
    config.cases /= cost;
    if std::env::var_os("PROPTEST_CASES").is_none() {
        config.rng_seed = RngSeed::Fixed(1);
    }
    config
}

#[test]
fn mutation_of_synced_data_is_detected_or_harmless() {
    let mut writer = Writer::new(Cipher::Plain);
    let snapshot = writer.snapshot(5, 2, &["a"]);
    append_committed(&mut writer, 6..20);
    let first_segment = writer.start_segment(20);
    append_committed(&mut writer, 20..40);
    // Start mutations below this offset: corruption near the end of the log looks like a torn
    // write.
    let synced_bytes = writer.segment.len();
    append_committed(&mut writer, 40..60);
    let files = [snapshot, first_segment, writer.flush().to_owned()];
    let read = || {
        let source = open(&writer)?;
        let log = (entries(&source)?, source.scan.hard_state());
        anyhow::Ok((log, source.snapshot.map(|snapshot| snapshot.data)))
    };
    let expected = read().unwrap();
    proptest!(default_cases(), |(file in 0..files.len(), mutation in Mutation::any())| {
        let intact = fs::read(&files[file])?;
        fs::write(&files[file], mutation.apply(intact.clone(), synced_bytes))?;
        let result = read();
        fs::write(&files[file], intact)?;
        match result {
            Ok(actual) => prop_assert_eq!(&actual, &expected),
            Err(error) => prop_assert!(error.is::<Corruption>(), "{:#}", error),
        }
    });
}

#[test]
fn torn_write_keeps_all_earlier_entries() {
    let mut writer = Writer::new(Cipher::Plain);
    append_committed(&mut writer, 1..4);
    let synced_bytes = writer.segment.len();
    for index in 4..40 {
        writer.entry(index, 3, &vec![1; 5 * index as usize]);
    }
    writer.commit(30, 3);
    let path = writer.flush();
    let (intact, expected) = (
        fs::read(path).unwrap(),
        entries(&open(&writer).unwrap()).unwrap(),
    );
    proptest!(default_cases(), |(lost_sectors in vec(0..intact.len() / 512, 1..6))| {
        let mut torn = intact.clone();
        for sector in lost_sectors {
            torn[synced_bytes.max(sector * 512)..(sector + 1) * 512].fill(0);
        }
        fs::write(path, torn)?;
        let source = open(&writer).unwrap();
        let actual = entries(&source).unwrap();
        // The three synced entries always survive.
        prop_assert!(actual.len() >= 3 && expected.starts_with(&actual));
        prop_assert!(source.scan.hard_state().term >= source.scan.last().term);
    });
}

proptest! {
    #![proptest_config(cases_divided_by(10))]

    /// Each write replaces some entries with two of a new term, and may start a new segment.
    #[test]
    fn overwritten_entries_are_dropped(writes in vec((0..4usize, any::<bool>()), 0..20)) {
        let mut writer = Writer::new(Cipher::Plain);
        append_committed(&mut writer, 1..2);
        let mut terms = vec![2];
        for ((replaced_count, starts_segment), term) in writes.into_iter().zip(3..) {
            terms.truncate(terms.len().saturating_sub(replaced_count).max(1));
            for _ in 0..2 {
                terms.push(term);
                writer.entry(terms.len() as u64, term, b"");
            }
            if starts_segment {
                writer.start_segment(terms.len() as u64 + 1);
            }
        }
        writer.flush();
        let actual = entries(&open(&writer).unwrap()).unwrap();
        prop_assert_eq!(actual.iter().map(|entry| entry.term).collect::<Vec<_>>(), terms);
    }

    /// `record` is an extra WAL record: its type (1 to 5 are valid, 6 is not) and three integer
    /// fields. Mutations start within the first 32 bytes of a message.
    #[test]
    fn invalid_data_with_valid_checksums_never_panics(
        snapshot_mutation in prop::option::weighted(0.3, Mutation::any()),
        request_mutation in prop::option::of(Mutation::any()),
        record in prop::option::of(
            (1..7i64, vec(prop_oneof![4 => 0..9u64, 1 => Just(u64::MAX)], 3))
        ),
        takeover in any::<bool>(),
    ) {
        let mutate = |mutation: Option<Mutation>, bytes| match mutation {
            Some(mutation) => mutation.apply(bytes, 32),
            None => bytes,
        };
        let mut writer = Writer::new(Cipher::Plain);
        let store = Some(StoreSnapshot { configs: vec![config("a")], ..Default::default() });
        let snapshot = Snapshot { store, ..Default::default() }.encode_to_vec();
        writer.raw_snapshot(5, 2, mutate(snapshot_mutation, snapshot));
        writer.entry(6, 2, &mutate(request_mutation, create_config_request("b", 0)));
        writer.commit(6, 2);
        if let Some((kind, fields)) = record {
            // A hard state is three numbers, so it also decodes as most other record types.
            let [term, vote, commit] = [0, 1, 2].map(|field| Some(fields[field]));
            writer.record(kind, &raftpb::HardState { term, vote, commit });
        }
        writer.flush();
        let mode = if takeover { Mode::Takeover(None) } else { Mode::InPlace };
        let result = open(&writer).and_then(|mut source| TempConversion::create(&mut source, mode));
        if let Err(error) = result {
            prop_assert!(error.is::<Corruption>(), "{:#}", error);
        }
    }
}

/// Encodes a transaction that creates the config `id`, whose data is the single `byte`.
fn create_config_request(id: &str, byte: u8) -> Vec<u8> {
    let mut config = config(id);
    config.spec.get_or_insert_default().data = vec![byte];
    request(StoreActionKind::StoreActionCreate, [Target::Config(config)])
}

#[test]
fn verification_finds_missing_extra_and_changed_objects() {
    let [empty, one, two] = [
        Vec::new(),
        create_config_request("a", 1),
        create_config_request("a", 2),
    ]
    .map(|request| {
        let mut digests = Digests::default();
        digests.apply(request.into()).unwrap();
        digests
    });
    one.check_equal(&one).unwrap();
    for (source, target) in [(&one, &empty), (&empty, &one), (&one, &two)] {
        assert!(
            source
                .check_equal(target)
                .unwrap_err()
                .to_string()
                .contains("config a")
        );
    }
}

#[test]
fn import_names_the_services_that_share_an_address() {
    use swarm_manager::api::types::*;
    let objects = [
        ("web", "10.0.0.2"),
        ("db", "10.0.0.2"),
        ("cache", "10.0.0.3"),
    ];
    let services = objects.map(|(name, _)| Service {
        id: name.into(),
        spec: Some(ServiceSpec {
            annotations: Some(Annotations {
                name: name.into(),
                ..Default::default()
            }),
            ..Default::default()
        }),
        ..Default::default()
    });
    let tasks = objects.map(|(name, ip)| Task {
        id: format!("{name}1"),
        service_id: name.into(),
        status: Some(TaskStatus {
            state: TaskState::Running.into(),
            ..Default::default()
        }),
        networks: vec![NetworkAttachment {
            addresses: vec![format!("{ip}/24")],
            ..Default::default()
        }],
        ..Default::default()
    });
    let snapshot = Snapshot {
        store: Some(StoreSnapshot {
            services: services.into(),
            tasks: tasks.into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut writer = Writer::new(Cipher::Plain);
    writer.raw_snapshot(5, 2, snapshot.encode_to_vec());
    writer.commit(5, 2);
    writer.flush();
    let mut source = open(&writer).unwrap();
    let converted = TempConversion::create(&mut source, Mode::InPlace).unwrap();
    let warnings = converted.1.summary.warnings;
    let remedies = warnings.iter().filter_map(|text| text.split('`').nth(1));
    assert_eq!(
        Vec::from_iter(remedies),
        ["db", "web"].map(|name| format!("docker service update --force {name}"))
    );
}

/// The input follows the records of a valid log. Its first byte makes the rest raw bytes, a record
/// with a valid checksum, a committed entry, or a snapshot.
#[test]
fn fuzz_docker_log() {
    let mut writer = Writer::new(Cipher::Plain);
    writer.create_config(1, 2, "a");
    writer.commit(1, 2);
    let store = Some(StoreSnapshot {
        configs: vec![config("a")],
        ..Default::default()
    });
    let entry = raftpb::Entry {
        index: Some(2),
        term: Some(2),
        ..Default::default()
    };
    let seeds = vec![
        [vec![0], writer.segment.clone()].concat(),
        [vec![2], entry.encode_to_vec()].concat(),
        [vec![6], create_config_request("b", 0)].concat(),
        [
            vec![7],
            Snapshot {
                store,
                ..Default::default()
            }
            .encode_to_vec(),
        ]
        .concat(),
    ];
    let valid_log = (writer.segment.clone(), writer.crc);
    fuzz::run("docker_log", seeds, move |input| {
        let Some((kind, data)) = input.split_first() else {
            return;
        };
        (writer.segment, writer.crc) = valid_log.clone();
        let mut snapshot = None;
        match kind % 8 {
            0 => writer.segment.extend(data),
            6 => {
                writer.entry(2, 2, data);
                writer.commit(2, 2);
            }
            7 => snapshot = Some(writer.raw_snapshot(1, 2, data.to_vec())),
            kind => writer.raw_record(kind.into(), data.to_vec()),
        }
        writer.flush();
        // A conversion takes many milliseconds, so only what it parses is checked.
        let _ = open(&writer).and_then(|source| {
            let mut digests = Digests::default();
            if let Some(snapshot) = &source.snapshot {
                digests.add_snapshot(snapshot.data.clone())?;
            }
            let mut entries = entries(&source)?.into_iter();
            entries.try_for_each(|entry| digests.apply(entry.data.to_vec().into()))
        });
        if let Some(path) = snapshot {
            fs::remove_file(path).unwrap();
        }
    });
}
