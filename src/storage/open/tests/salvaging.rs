//! Starts and salvages after each file of a database is flipped, halved or deleted.

use std::ops::ControlFlow;

use prost::Message as _;
use prost::bytes::Bytes;

use super::*;
use crate::api::admin::Epoch;
use crate::api::types::{Annotations, Cluster, Config, ConfigSpec, Node, NodeRole};
use crate::storage::inspect::Inspection;
use crate::storage::log::RESTORED_MARKER;
use crate::storage::salvage::{self, Contents, SalvageError};
use crate::storage::store::proposal;
use crate::storage::tests::support::{annotations, node};
use crate::storage::{Action, By, CommittedEntry, Payload, Store, StoreError, Table};

const OWN_RAFT_ID: u64 = 12;
const OWN_EPOCH: u64 = 5;

/// The data of each config, by ID.
type Configs = BTreeMap<String, Vec<u8>>;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Damage {
    Flip,
    Halve,
    Delete,
}

impl Damage {
    fn apply(self, file: &Path) {
        let mut content = fs::read(file).unwrap();
        let middle = content.len() / 2;
        match self {
            Damage::Flip => content[middle] ^= 1,
            Damage::Halve => content.truncate(middle),
            Damage::Delete => return fs::remove_file(file).unwrap(),
        }
        fs::write(file, content).unwrap();
    }
}

/// A sole manager's stores.
struct Member {
    store: Store,
    log: RaftLog,
}

impl Member {
    fn start(path: &Path) -> Result<Member, Box<dyn std::error::Error>> {
        let RaftStores { db, log, .. } = open(path, &RaftStoreOptions::default())?;
        let store = Store::open(db)?;
        replay(&log, &store, log.last_index())?;
        Ok(Member { store, log })
    }

    /// Creates a manager with three entries: the cluster, its own node, and the config `a`. It has
    /// another raft ID and epoch than a salvage would assume, and its node is a worker.
    fn create(path: &Path) -> Member {
        let mut member = Member::start(path).unwrap();
        let identity = Identity {
            raft_id: OWN_RAFT_ID,
            ..identity()
        };
        let log = &mut member.log;
        log.claim(identity, &HardState::default(), &[]).unwrap();
        log.set_epoch(&Epoch::new(OWN_EPOCH)).unwrap();

        let cluster = Cluster {
            id: "cluster".into(),
            ..Default::default()
        };
        member.write(Action::Create, Table::Cluster, cluster.encode_to_vec());
        member.write(
            Action::Create,
            Table::Node,
            node("node", "host").encode_to_vec(),
        );
        member.config(Action::Create, "a");
        member
    }

    fn write(&mut self, action: Action, table: Table, object: Vec<u8>) {
        let index = self.append(action, table, object);
        replay(&self.log, &self.store, index).unwrap();
    }

    /// Commits an entry without applying it, and returns its index.
    fn append(&mut self, action: Action, table: Table, object: Vec<u8>) -> u64 {
        let index = self.log.last_index() + 1;
        let data = proposal::encode(0, 0, [(action, table, &Bytes::from(object))].into_iter());
        let entry = Entry {
            data: data.into(),
            ..entry(index)
        };
        let state = HardState {
            term: 1,
            commit: index,
            ..HardState::default()
        };
        self.log.append(&[entry], Some(&state)).unwrap();
        index
    }

    /// Commits the creation of a config without applying it.
    fn append_config(&mut self, id: &str) -> u64 {
        let config = Config {
            id: id.to_owned(),
            spec: Some(ConfigSpec {
                annotations: annotations(id),
                ..Default::default()
            }),
            ..Default::default()
        };
        self.append(Action::Create, Table::Config, config.encode_to_vec())
    }

    /// Writes a config whose name is its ID up to a dot. The data differs each time.
    fn config(&mut self, action: Action, id: &str) {
        let name = id.split('.').next().unwrap().to_owned();
        // One config spans several blocks of a WAL.
        let mut data = vec![0_u8; if id == "c0-9" { 70_000 } else { 5000 }];
        StdRng::seed_from_u64(self.log.last_index()).fill(&mut data[..]);
        let spec = ConfigSpec {
            annotations: Some(Annotations {
                name,
                ..Default::default()
            }),
            data,
            ..Default::default()
        };
        let config = Config {
            id: id.to_owned(),
            spec: Some(spec),
            ..Default::default()
        };
        self.write(action, Table::Config, config.encode_to_vec());
    }

    fn configs(&self) -> Result<Configs, StoreError> {
        let configs = self.store.view(|view| view.find::<Config>(By::All))?;
        Ok(configs
            .iter()
            .map(|config| (config.id.clone(), config.spec().data.clone()))
            .collect())
    }
}

fn replay<F: FileSystem>(log: &RaftLog<F>, store: &Store, end: u64) -> Result<u64, String> {
    for (index, entry) in log.read_each(store.applied() + 1..=end) {
        let payload = Payload::Request(entry.unwrap().data);
        let entry = CommittedEntry {
            index,
            term: 1,
            payload,
        };
        store
            .apply(vec![entry])
            .map_err(|error| error.to_string())?;
    }
    Ok(0)
}

/// Runs a manager `runs` times. Each start moves the WAL into table files. The log keeps only the
/// last two writes.
fn create_template(path: &Path, runs: u32) -> Configs {
    let mut configs = Configs::new();
    for run in 0..runs {
        let mut member = Member::start(path).unwrap();
        if run == 0 {
            member
                .log
                .claim(identity(), &HardState::default(), &[])
                .unwrap();
            let cluster = Cluster {
                id: "cluster".into(),
                ..Default::default()
            };
            member.write(Action::Create, Table::Cluster, cluster.encode_to_vec());
            let mut node = Node {
                id: "node".into(),
                ..Default::default()
            };
            node.set_role(NodeRole::Manager);
            member.write(Action::Create, Table::Node, node.encode_to_vec());
        }

        for number in 0..10 {
            member.config(Action::Create, &format!("c{run}-{number}"));
        }
        let earlier = run.saturating_sub(1);
        member.config(Action::Remove, &format!("c{earlier}-{run}"));
        member.config(Action::Update, &format!("c{earlier}-5"));
        if run == 2 {
            // This takes the name of a config that the previous run has deleted.
            member.config(Action::Create, "c0-1.again");
        }

        member.store.sync().unwrap();
        member.log.compact(member.log.last_index()).unwrap();
        member.config(Action::Update, "c0-6");
        member.config(Action::Remove, &format!("c{run}-7"));
        member.log.close().unwrap();
        configs = member.configs().unwrap();
    }
    configs
}

/// Returns the table files and WALs.
fn data_files(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = files_below(&path.join("raft/db"));
    files.retain(|file, _| {
        file.extension()
            .is_some_and(|kind| kind == "sst" || kind == "log")
    });
    files
}

/// Returns whether a manager serves from `path`, and asserts that it then has the right data.
fn serves(path: &Path, expected: &Configs, case: &str) -> bool {
    let Some(configs) = Member::start(path)
        .ok()
        .and_then(|member| member.configs().ok())
    else {
        return false;
    };
    assert!(configs == *expected, "{case}: serves {:?}", configs.keys());
    true
}

fn salvaged(path: &Path) -> Result<(Configs, String), SalvageError> {
    let (_temp, member, report) = salvage_and_start(path)?;
    Ok((member.configs().unwrap(), report))
}

/// Returns the directory of the salvaged data, the manager that starts from it, and the report.
fn salvage_and_start(path: &Path) -> Result<(TempDir, Member, String), SalvageError> {
    let temp = TempDir::new().unwrap();
    let source = StateDir::open_shared(path).unwrap();
    let target = StateDir::open(temp.path()).unwrap();
    let before = files_below(path);
    let report = salvage::salvage(
        &source,
        &target,
        &ring(),
        (identity(), Epoch::new(1)),
        replay,
    );
    assert!(files_below(path) == before, "the original has changed");
    let report = report?.to_string();
    drop(target);
    let member = Member::start(temp.path()).unwrap();
    Ok((temp, member, report))
}

fn check_each_file(runs: u32, damage: Damage) {
    let template = TempDir::new().unwrap();
    let expected = create_template(template.path(), runs);
    for (file, content) in files_below(&template.path().join("raft/db")) {
        let name = file.file_name().unwrap().to_str().unwrap();
        if content.is_empty() || name.starts_with("LOG") {
            continue;
        }

        let case = format!("{damage:?} {name}");
        let copy = TempDir::new().unwrap();
        copy_dir(template.path(), copy.path());
        damage.apply(
            &copy
                .path()
                .join(file.strip_prefix(template.path()).unwrap()),
        );
        if serves(copy.path(), &expected, &case) {
            continue;
        }

        // Only the files with rows are this large.
        let has_rows = content.len() > 50_000 && !name.starts_with("OPTIONS");
        let has_cluster = has_rows && content.windows(7).any(|bytes| bytes == b"cluster");
        let (configs, report) = match salvaged(copy.path()) {
            Err(SalvageError::Unusable(_)) if has_cluster && damage == Damage::Delete => continue,
            result => result.unwrap_or_else(|error| panic!("{case}: {error}")),
        };
        let case = format!("{case}: {:?}\n{report}", configs.keys());
        println!("{case}");

        assert!(has_rows || configs == expected, "{case}");
        assert!(
            configs["c0-6"] == expected["c0-6"],
            "the log has this config: {case}"
        );
        if configs != expected {
            assert!(report.contains("may be outdated"), "{case}");
        }

        if name.ends_with(".sst") {
            assert!(report.contains(name), "{case}");
            assert!(runs < 3 || configs.contains_key("c0-1.again"), "{case}");
            let mut differing = Vec::from_iter(configs.keys().chain(expected.keys()));
            differing.retain(|id| configs.contains_key(*id) != expected.contains_key(*id));
            assert!(differing.iter().all(|id| report.contains(*id)), "{case}");
            assert!(damage != Damage::Flip || differing.len() <= 1, "{case}");
        } else if !has_rows {
            assert!(report.contains("Nothing is known to be lost"), "{case}");
        }
    }
}

/// The result would replace the original, although no manager could start from it.
#[test]
fn salvage_fails_without_the_cluster_object() {
    let temp = TempDir::new().unwrap();
    create_template(temp.path(), 1);
    let cluster = Cluster {
        id: "cluster".into(),
        ..Default::default()
    };
    let mut member = Member::start(temp.path()).unwrap();
    member.write(Action::Remove, Table::Cluster, cluster.encode_to_vec());
    drop(member);

    let result = salvaged(temp.path()).map(|(_, report)| report);
    assert!(matches!(result, Err(SalvageError::Unusable(_))));
}

/// The watermark reveals a log that is later rolled back, so it must cover the salvaged state.
#[test]
fn salvage_writes_the_watermark() {
    let (original, result) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    create_template(original.path(), 1);
    let source = StateDir::open_shared(original.path()).unwrap();
    let target = StateDir::open(result.path()).unwrap();
    let fallback = (identity(), Epoch::new(1));
    salvage::salvage(&source, &target, &ring(), fallback, replay).unwrap();

    let watermark = read_watermark(&target).unwrap();
    drop(target);
    let member = Member::start(result.path()).unwrap();
    assert_ne!(watermark.last.index, 0);
    assert_eq!(watermark.last.index, member.log.last_index());
}

#[test]
fn log_that_was_never_compacted_replaces_a_lost_database() {
    let temp = TempDir::new().unwrap();
    let expected = Member::create(temp.path()).configs().unwrap();
    fs::remove_dir_all(temp.path().join("raft/db")).unwrap();

    let (_dir, member, report) = salvage_and_start(temp.path()).unwrap();
    assert!(member.configs().unwrap() == expected);
    assert!(report.contains("Nothing is known to be lost"), "{report}");

    // The result is the same member, but can only start a new epoch.
    assert_eq!(member.log.identity().unwrap().raft_id, OWN_RAFT_ID);
    assert_eq!(member.log.epoch().unwrap().id, OWN_EPOCH);
    assert!(member.log.marker(RESTORED_MARKER).unwrap().is_some());

    // A demotion would stop the only manager.
    let node = member.store.view(|view| view.get::<Node>("node"));
    let node = node.unwrap().unwrap();
    assert_eq!(node.role(), NodeRole::Manager);
    assert_eq!(node.spec().desired_role(), NodeRole::Manager);
}

#[test]
fn log_is_replayed_up_to_its_damage_and_the_rest_is_reported() {
    // The offsets are those of a batch's header, which hides all later batches, and of its entry.
    for offset in [3, 30] {
        let temp = TempDir::new().unwrap();
        let mut member = Member::create(temp.path());
        let [_, damaged, _] = ["b", "c", "d"].map(|id| member.append_config(id));
        member.log.close().unwrap();
        let location = scan::locate(member.log.dir(), damaged).unwrap();
        drop(member);
        flip_bits(&location.file, location.offset as usize + offset, 1);

        let (configs, report) = salvaged(temp.path()).unwrap();
        assert!(configs.keys().eq(["a", "b"]), "{offset}: {report}");
        let loss = "Lost: the writes in log entries 5 to 6";
        assert!(report.contains(loss), "{offset}: {report}");
    }
}

#[test]
fn gap_between_the_database_and_the_log_is_reported() {
    let template = TempDir::new().unwrap();
    let mut member = Member::create(template.path());
    member.store.flush().unwrap();
    for id in ["b", "c"] {
        member.append_config(id);
    }
    member.log.update_watermark().unwrap();

    // The database ends at entry 3.
    for (compacted, expected, finding) in [
        (4, &["a", "c"][..], "entries 4 to 4 may be lost"),
        (5, &["a"], "Lost: the writes in log entries 4 to 5"),
    ] {
        member.log.compact(compacted).unwrap();
        let copy = TempDir::new().unwrap();
        copy_dir(template.path(), copy.path());

        let (configs, report) = salvaged(copy.path()).unwrap();
        assert!(configs.keys().eq(expected), "{report}");
        assert!(report.contains(finding), "{report}");
    }
}

#[test]
fn entry_that_the_store_had_discarded_is_not_redone() {
    let temp = TempDir::new().unwrap();
    let mut member = Member::create(temp.path());
    member.log.compact(3).unwrap();
    member.config(Action::Create, "a.same-name");
    member.append_config("b");
    member.log.close().unwrap();
    drop(member);

    // With a damaged WAL, the salvage redoes all entries of the log.
    for (file, content) in data_files(temp.path()) {
        if file.extension() == Some("log".as_ref()) {
            fs::write(file, [&content[..], b"not a record"].concat()).unwrap();
        }
    }

    let (configs, report) = salvaged(temp.path()).unwrap();
    assert!(configs.keys().eq(["a", "b"]), "{report}");
    assert!(
        report.contains("1 config objects may be outdated"),
        "{report}"
    );
}

/// A snapshot has replaced the database, and the log's entries after it were never committed.
#[test]
fn log_of_another_history_is_not_replayed() {
    let temp = TempDir::new().unwrap();
    let mut member = Member::create(temp.path());
    member.append_config("uncommitted");
    let db = member.store.db();
    let mut changes = db.changes();
    let snapshot = LogPosition { index: 3, term: 2 };
    changes.put_record(meta::APPLIED, &snapshot).unwrap();
    changes.commit_synced().unwrap();
    drop((db, member));

    let (configs, report) = salvaged(temp.path()).unwrap();
    assert!(configs.keys().eq(["a"]), "{report}");
}

#[test]
fn salvage_of_a_backup_doubts_a_database_that_is_behind_the_manifest() {
    let temp = TempDir::new().unwrap();
    let db = Member::create(temp.path()).store.db();
    let mut expected = Contents {
        applied: db.applied().unwrap(),
        counts: db.record(meta::COUNTS).unwrap().unwrap(),
    };
    drop(db);
    expected.applied.index += 1;
    *expected.counts.of_mut(Table::Config) += 1;

    let source = StateDir::open_shared(temp.path()).unwrap();
    let behind = [
        "Lost: 1 of 2 config objects",
        "1 config objects may be outdated",
    ];
    for (manifest, findings) in [
        (None, &["Nothing is known to be lost"][..]),
        (Some(expected), &behind),
    ] {
        let result = TempDir::new().unwrap();
        let target = StateDir::open(result.path()).unwrap();
        let member = (identity(), Epoch::new(1));
        let report = salvage::salvage_backup(&source, &target, &ring(), member, manifest);
        let report = report.unwrap().to_string();
        assert!(findings.iter().all(|it| report.contains(it)), "{report}");
    }
}

#[test]
fn each_file_flipped() {
    check_each_file(3, Damage::Flip);
}

#[test]
fn each_file_flipped_before_the_first_flush() {
    check_each_file(1, Damage::Flip);
}

#[test]
fn truncated_manifest_serves_no_wrong_data_and_costs_no_file() {
    let template = TempDir::new().unwrap();
    let expected = create_template(template.path(), 3);
    let manifest =
        |path: &Path| crate::storage::db::manifest::current(&path.join("raft/db/1")).unwrap();
    let content = fs::read(manifest(template.path())).unwrap();
    for length in (0..content.len()).step_by(37) {
        let case = format!("{length} of {} bytes", content.len());
        let copy = TempDir::new().unwrap();
        copy_dir(template.path(), copy.path());
        fs::write(manifest(copy.path()), &content[..length]).unwrap();
        let before = data_files(copy.path());
        if serves(copy.path(), &expected, &case) {
            let db = open(copy.path(), &options()).unwrap().db;
            let report = crate::storage::inspect::check::check(&db.view()).unwrap();
            assert!(report.is_clean(), "{case}: {report:?}");
        } else {
            assert!(data_files(copy.path()) == before, "{case}");
        }
    }
}

#[test]
fn inspection_reads_past_damage_and_names_the_file() {
    let temp = TempDir::new().unwrap();
    let expected = create_template(temp.path(), 2);
    Damage::Flip.apply(&temp.path().join("raft/db/1/CURRENT"));
    let dir = StateDir::open_shared(temp.path()).unwrap();
    let mut inspection = Inspection::open(dir, &ring(), &options()).unwrap();
    let warnings = inspection.read_past_damage().concat();
    assert!(warnings.contains("CURRENT is damaged"), "{warnings}");
    assert!(!inspection.report().startup.usable);
    let mut ids = Vec::new();
    let scan = inspection.each_object(Table::Config, |config| {
        ids.push(config.unwrap().id().to_owned());
        ControlFlow::Continue(())
    });
    scan.unwrap();
    assert!(ids.iter().eq(expected.keys()));
}

mod integration {
    use super::*;

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn each_file_halved() {
        check_each_file(3, Damage::Halve);
    }

    #[test]
    #[ignore = "heavy: make test-integration"]
    fn each_file_deleted() {
        check_each_file(3, Damage::Delete);
    }
}
