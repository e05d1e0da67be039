//! Starts and salvages after each file of a database is flipped, halved or deleted.

use std::ops::ControlFlow;

use prost::Message as _;
use prost::bytes::Bytes;

use super::*;
use crate::api::admin::Epoch;
use crate::api::types::{Annotations, Cluster, Config, ConfigSpec, Node, NodeRole};
use crate::storage::inspect::Inspection;
use crate::storage::recovery::salvage::SalvageError;
use crate::storage::store::proposal;
use crate::storage::{Action, By, CommittedEntry, Payload, Store, Table};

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

    fn write(&mut self, action: Action, table: Table, object: Vec<u8>) {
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
        replay(&self.log, &self.store, index).unwrap();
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
    Ok((
        Member::start(temp.path()).unwrap().configs().unwrap(),
        report,
    ))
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
