//! The member on the real log and store, including process crashes.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use futures::StreamExt;
use prost::Message as _;
use rand::RngExt;

use super::*;
use crate::api::types::{
    Annotations, Cluster, ClusterSpec, Config as ConfigObject, ConfigSpec, RaftConfig,
};
use crate::raft::apply::{StateMachine as _, StoreMachine};
use crate::raft::bootstrap;
use crate::storage::crypto::seal::{Dek, DekRing};
use crate::storage::db::meta;
use crate::storage::dir::state_dir::StateDir;
use crate::storage::log::LogPosition;
use crate::storage::store::proposal::HistoryError;
use crate::storage::testutil::TestStore;
use crate::storage::{RaftStoreOptions, RaftStores, Store, StoreError};

/// A member with its store, in a directory that outlives it.
struct Manager {
    member: Handle,
    store: Store,
    /// Holds the lock on the state directory.
    _dir: StateDir,
}

impl Manager {
    fn start(path: &Path) -> Manager {
        Manager::start_with(path, &RaftStoreOptions::default(), |_| {})
    }

    fn start_with(
        path: &Path,
        options: &RaftStoreOptions,
        configure: impl FnOnce(&mut Config),
    ) -> Manager {
        let dir = StateDir::open(path).unwrap();
        let ring = DekRing::single(Dek::from_bytes(&[7; 32]).unwrap());
        let stores = RaftStores::open(&dir, &ring, options).unwrap();
        let mut log = stores.log;
        let stored_id = log.identity().map(|identity| identity.raft_id);
        let raft_id = match stored_id {
            Some(raft_id) => raft_id,
            None => bootstrap(&mut log, "node", "cluster", "10.0.0.1:2377").unwrap(),
        };
        let store = Store::open(stores.db.clone()).unwrap();
        let mut config = Config::new(raft_id, path.to_owned());
        configure(&mut config);
        let outbox = Box::new(NoPeers);
        let member = crate::raft::start(config, log, store.clone(), outbox).unwrap();
        Manager {
            member,
            store,
            _dir: dir,
        }
    }

    /// Returns the raft term in which this member became leader.
    async fn wait_until_leader(&self) -> u64 {
        let mut leadership = self.member.leadership();
        let role = leadership.wait_for(|role| role.term().is_some()).await;
        role.unwrap().term().unwrap()
    }

    async fn create(&self, name: &str) -> Result<(), StoreError> {
        let object = ConfigObject {
            id: name.to_owned(),
            spec: Some(ConfigSpec {
                annotations: Some(Annotations {
                    name: name.to_owned(),
                    ..Default::default()
                }),
                data: vec![7; 512],
                ..Default::default()
            }),
            ..Default::default()
        };
        self.store.update(|tx| tx.create(object)).await.map(drop)
    }

    fn has(&self, name: &str) -> bool {
        let config = self.store.view(|tx| tx.get::<ConfigObject>(name));
        config.unwrap().is_some()
    }

    /// Stops the member and closes the files.
    async fn stop(self) {
        self.member.stop().await.unwrap();
        self.store.close();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_survive_an_orderly_restart() {
    let dir = tempfile::tempdir().unwrap();
    let manager = Manager::start(dir.path());
    // Bootstrap writes raft term 1, and each start holds one election.
    assert_eq!(manager.wait_until_leader().await, 2);
    manager.create("kept").await.unwrap();
    let before = manager.member.status();
    assert_eq!(before.members.len(), 1);
    assert_eq!(before.members[0].addr, "10.0.0.1:2377");
    manager.stop().await;

    let started = Instant::now();
    let manager = Manager::start(dir.path());
    let after = manager.member.status();
    assert_eq!(
        after.applied, after.commit,
        "an orderly stop leaves nothing to replay"
    );
    assert_eq!(manager.wait_until_leader().await, 3);
    assert!(manager.has("kept"));
    manager.create("new").await.unwrap();
    println!(
        "from start to first accepted write: {:?}",
        started.elapsed()
    );
    let membership = manager.store.membership();
    assert_eq!(membership.members.len(), 1);
    assert_eq!(membership.conf_state.voters, [manager.member.raft_id()]);
    manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_log_is_compacted_early_and_only_after_a_flush() {
    let dir = tempfile::tempdir().unwrap();
    let manager = Manager::start_with(dir.path(), &RaftStoreOptions::default(), |config| {
        config.log_bytes_max = 1;
    });
    manager.wait_until_leader().await;
    let count_table_files = || manager.store.db().table_files().unwrap().len();
    let count_before = count_table_files();

    // An oversized log is compacted every 100 entries, and any other every 10,000.
    let names: Vec<String> = (0..120).map(|number| format!("c{number}")).collect();
    let creates = names.iter().map(|name| manager.create(name));
    futures::future::try_join_all(creates).await.unwrap();

    let deadline = Instant::now() + TIMEOUT;
    while manager.member.status().first == 1 {
        assert!(Instant::now() < deadline, "the log was not compacted");
        tokio::time::sleep(TICK).await;
    }

    // The log can no longer make up for a WAL that is lost or was not synced.
    assert!(count_table_files() > count_before);
    manager.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_history_is_read_from_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let manager = Manager::start(dir.path());
    manager.wait_until_leader().await;
    let from = manager.store.applied();
    for number in 0..20 {
        manager.create(&format!("c{number}")).await.unwrap();
    }
    let to = manager.store.applied();
    let member = manager.member.clone();
    let changes = crate::runtime::blocking(move || member.changes_between(from, to));
    assert_eq!(changes.await.unwrap().len(), 20);
    manager.stop().await;
}

/// A record that stayed would make the next start treat the installation as interrupted.
#[test]
fn finishing_an_install_deletes_its_record() {
    let store = TestStore::new();
    let db = store.store().db();
    let snapshot = LogPosition { index: 40, term: 3 };
    let mut changes = db.changes();
    changes.put_record(meta::INSTALLING, &snapshot).unwrap();
    changes.commit_synced().unwrap();

    let mut machine = StoreMachine::new(store.store(), None);
    machine.finish_install().unwrap();
    assert_eq!(db.record::<LogPosition>(meta::INSTALLING).unwrap(), None);
}

#[cfg(feature = "failpoints")]
#[test]
fn concurrent_writers_share_fsyncs() {
    const WRITES: u64 = 256;
    if crate::testutil::child::passed_in_own_process() {
        return;
    }
    let scenario = fail::FailScenario::setup();
    let latencies = crate::raft::metrics::LOG_WRITE_LATENCY.as_ref().unwrap();
    let dir = tempfile::tempdir().unwrap();
    block_on(async {
        let manager = Manager::start(dir.path());
        manager.wait_until_leader().await;

        // A sync on a tmpfs takes no time, so no writes would queue up behind it.
        fail::cfg("log::before_append", "sleep(20)").unwrap();
        let syncs_before = latencies.get_sample_count();
        futures::stream::iter(0..WRITES)
            .for_each_concurrent(64, |number| {
                let manager = &manager;
                async move { manager.create(&format!("c{number}")).await.unwrap() }
            })
            .await;

        let syncs = latencies.get_sample_count() - syncs_before;
        assert!((1..WRITES / 2).contains(&syncs), "{syncs} syncs");
        assert_eq!(manager.store.len(crate::storage::Table::Config), WRITES);
        manager.stop().await;
    });
    scenario.teardown();
}

/// Returns the space allocated to the files under a directory.
fn bytes_on_disk(path: &Path) -> u64 {
    let entries = std::fs::read_dir(path).unwrap().flatten();
    let sizes = entries.map(|entry| match entry.metadata().unwrap() {
        metadata if metadata.is_dir() => bytes_on_disk(&entry.path()),
        metadata => metadata.blocks() * 512,
    });
    sizes.sum()
}

/// Returns each thread's name, current system call and its first argument.
fn sample_threads() -> Vec<(String, u64, u64)> {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap().flatten();
    let samples = tasks.filter_map(|task| {
        let name = std::fs::read_to_string(task.path().join("comm")).ok()?;
        let call = std::fs::read_to_string(task.path().join("syscall")).ok()?;
        let mut words = call.split_whitespace();
        let number = words.next()?.parse().ok()?;
        let argument = words.next()?.trim_start_matches("0x");
        let argument = u64::from_str_radix(argument, 16).ok()?;
        Some((name.trim().to_owned(), number, argument))
    });
    samples.collect()
}

/// The environment variable that holds the child process's state directory.
const CHILD_DIR: &str = "SWARM_TEST_RAFT_CHILD_DIR";
/// Entries that a child writes unless it is killed first.
const CHILD_ENTRIES: u32 = 10_000;

/// The child process of `acknowledged_writes_survive_sigkill`.
/// Prints `ok NAME` for each acknowledged write.
fn child_that_writes_until_it_is_killed(dir: &Path) {
    let round: u32 = std::env::var("SWARM_TEST_RAFT_CHILD_ROUND")
        .unwrap()
        .parse()
        .unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let manager = Manager::start(dir);
        manager.wait_until_leader().await;
        println!("\nready");
        let names = (0..CHILD_ENTRIES).map(|number| format!("r{round}-{number}"));
        futures::stream::iter(names)
            .map(|name| {
                let manager = &manager;
                async move {
                    manager.create(&name).await.unwrap();
                    println!("ok {name}");
                }
            })
            .buffer_unordered(32)
            .collect::<()>()
            .await;
    });
}

fn spawn_child(dir: &Path, round: usize) -> Child {
    crate::testutil::child::rerun_test()
        .env(CHILD_DIR, dir)
        .env("SWARM_TEST_RAFT_CHILD_ROUND", round.to_string())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

fn check_after_kill(dir: &Path, acknowledged: &[String]) {
    block_on(async {
        let manager = Manager::start(dir);
        manager.wait_until_leader().await;
        for name in acknowledged {
            assert!(manager.has(name), "{name} was acknowledged and is gone");
        }
        let status = manager.member.status();
        assert_eq!(status.applied, status.commit);
        manager.stop().await;
    });
}

#[cfg(feature = "failpoints")]
#[test]
fn writes_resume_after_a_full_disk() {
    if crate::testutil::child::passed_in_own_process() {
        return;
    }
    let scenario = fail::FailScenario::setup();
    let dir = tempfile::tempdir().unwrap();
    block_on(async {
        let manager = Manager::start(dir.path());
        manager.wait_until_leader().await;
        manager.create("before").await.unwrap();
        fail::cfg("log::write::no_space", "return").unwrap();
        let full = manager.create("rejected").await.unwrap_err();
        assert!(
            matches!(full, StoreError::Propose(ProposeError::DiskFull(_))),
            "{full}"
        );
        assert!(manager.has("before"));
        fail::remove("log::write::no_space");
        let deadline = Instant::now() + TIMEOUT;
        while let Err(error) = manager.create("after").await {
            assert!(Instant::now() < deadline, "{error}");
            tokio::task::yield_now().await;
        }
        manager.stop().await;
    });
    scenario.teardown();
}

mod counted {
    use super::*;

    /// History reads that race with compaction and purging return correct entries or `Compacted`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn history_reads_race_safely_with_purges() {
        // Start a manager with log files of 32 KiB, so that it purges old ones often.
        let dir = tempfile::tempdir().unwrap();
        let mut options = RaftStoreOptions::default();
        (options.log.file_bytes, options.log.purge_bytes) = (32 << 10, 64 << 10);
        let manager = Arc::new(Manager::start_with(dir.path(), &options, |_| {}));
        manager.wait_until_leader().await;

        // Compact the log every 50 entries, down to the last 100.
        let cluster = Cluster {
            id: "cluster".into(),
            spec: Some(ClusterSpec {
                annotations: Some(Annotations {
                    name: "default".into(),
                    ..Default::default()
                }),
                raft: Some(RaftConfig {
                    snapshot_interval: 50,
                    log_entries_for_slow_followers: 100,
                    ..Default::default()
                }),
                ..Default::default()
            }),
            ..Default::default()
        };
        let created = manager
            .store
            .update::<_, StoreError>(|tx| tx.create(cluster));
        created.await.unwrap();

        // One thread keeps reading recent history. Each read must have exactly the entries that it
        // asked for, those after `from` up to `to`, or report that they are gone.
        let should_stop = Arc::new(AtomicBool::new(false));
        let reader = {
            let (manager, should_stop) = (manager.clone(), should_stop.clone());
            std::thread::spawn(move || {
                let (mut successful_reads, mut compacted_reads) = (0, 0);
                while !should_stop.load(Ordering::Relaxed) {
                    let to = manager.store.applied();
                    // The log holds 100 to 150 entries, so some reads reach those being compacted.
                    let from = to.saturating_sub(rand::rng().random_range(1..160));
                    match manager.member.changes_between(from, to) {
                        Ok(changes) => {
                            successful_reads += 1;
                            let indexes = changes.iter().map(|(index, _)| *index);
                            // The first two entries, written at bootstrap and election, change no
                            // objects.
                            assert!(indexes.eq(from.max(2) + 1..=to), "{from} to {to}");
                        }
                        Err(HistoryError::Compacted) => compacted_reads += 1,
                        Err(error) => panic!("{error}"),
                    }
                }
                (successful_reads, compacted_reads)
            })
        };

        // Meanwhile four writers make the log grow, with one new object per entry. `scaled`
        // shortens the run, except in `make soak`.
        let names = (0..scaled(30_000)).map(|number| format!("c{number}"));
        futures::stream::iter(names)
            .for_each_concurrent(4, |name| {
                let manager = &manager;
                async move { manager.create(&name).await.unwrap() }
            })
            .await;
        should_stop.store(true, Ordering::Relaxed);

        // The test proves nothing unless some reads have succeeded, and the log has lost its first
        // entry to a compaction.
        let (successful_reads, compacted_reads) = reader.join().unwrap();
        println!("{successful_reads} times read, {compacted_reads} times already compacted");
        assert!(successful_reads > 0);
        let deadline = Instant::now() + TIMEOUT;
        while manager.member.status().first <= 1 {
            assert!(Instant::now() < deadline, "nothing was compacted");
            tokio::time::sleep(TICK).await;
        }
        manager.member.stop().await.unwrap();
    }

    #[cfg(all(target_arch = "x86_64", target_os = "linux"))]
    #[test]
    fn no_tokio_worker_waits_for_the_disk() {
        if crate::testutil::child::passed_in_own_process() {
            return;
        }
        const WRITES: [u64; 4] = [1, 18, 20, 296]; // write, pwrite64, writev, pwritev
        const SYNCS: [u64; 3] = [74, 75, 277]; // fsync, fdatasync, sync_file_range
        let dir = tempfile::tempdir().unwrap();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("worker")
            .enable_all()
            .build()
            .unwrap();
        let manager = Arc::new(Manager::start(dir.path()));
        runtime.block_on(manager.wait_until_leader());
        let should_stop = Arc::new(AtomicBool::new(false));
        let writers = (0..16).map(|writer| {
            let (manager, should_stop) = (manager.clone(), should_stop.clone());
            runtime.spawn(async move {
                for number in 0.. {
                    if should_stop.load(Ordering::Relaxed) {
                        break;
                    }
                    manager
                        .create(&format!("w{writer}-{number}"))
                        .await
                        .unwrap();
                }
            })
        });
        let writers: Vec<_> = writers.collect();
        let until = Instant::now() + Duration::from_secs(scaled(10) as u64);
        let (mut raft_syncs, mut worker_disk_calls) = (0, Vec::new());
        // On a busy machine, the first sample of a sync may take longer.
        let deadline = until + Duration::from_secs(60);
        while Instant::now() < if raft_syncs > 0 { until } else { deadline } {
            for (name, call, argument) in sample_threads() {
                raft_syncs += u32::from(name == "raft" && SYNCS.contains(&call));
                let target = || std::fs::read_link(format!("/proc/self/fd/{argument}"));
                let is_disk_call = SYNCS.contains(&call)
                    || (WRITES.contains(&call)
                        && target().is_ok_and(|target| target.starts_with(dir.path())));
                if name == "worker" && is_disk_call {
                    worker_disk_calls.push((name, call));
                }
            }
        }
        should_stop.store(true, Ordering::Relaxed);
        runtime.block_on(async {
            for writer in writers {
                writer.await.unwrap();
            }
        });
        assert!(raft_syncs > 0, "no raft sync was sampled");
        assert_eq!(worker_disk_calls, []);
        block_on(manager.member.stop()).unwrap();
    }

    #[test]
    fn acknowledged_writes_survive_sigkill() {
        if let Some(dir) = std::env::var_os(CHILD_DIR) {
            return child_that_writes_until_it_is_killed(Path::new(&dir));
        }
        let dir = tempfile::tempdir().unwrap();
        let mut acknowledged = Vec::new();
        for round in 0..scaled(20).max(3) {
            let mut child = spawn_child(dir.path(), round);
            let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
            // One round in three kills the child as soon as it reports that it is ready.
            let kill_after = match round % 3 {
                0 => 0,
                _ => rand::rng().random_range(1..CHILD_ENTRIES / 4),
            };
            let mut acknowledged_count = 0;
            for line in lines.by_ref() {
                let Ok(line) = line else { break };
                if let Some(name) = line.strip_prefix("ok ") {
                    acknowledged.push(name.to_owned());
                    acknowledged_count += 1;
                }
                if (line == "ready" || acknowledged_count > 0) && acknowledged_count >= kill_after {
                    break;
                }
            }
            child.kill().unwrap();
            // Include the output written just before the kill.
            let rest = lines.map_while(Result::ok);
            let names = rest.filter_map(|line| line.strip_prefix("ok ").map(str::to_owned));
            acknowledged.extend(names);
            child.wait().unwrap();
            check_after_kill(dir.path(), &acknowledged);
        }
        println!("{} acknowledged writes, all present", acknowledged.len());
    }
}

mod integration {
    use super::*;

    mod counted {
        use super::*;

        /// 1,000 objects updated a million times use at most three times their size plus 256 MiB.
        /// A scaled-down run shrinks the raft log's and RocksDB's size limits, and the 256 MiB, in
        /// proportion.
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        #[ignore = "needs 100,000 updates: make test-integration"]
        async fn the_state_directory_stays_small() {
            const OBJECTS: usize = 1000;
            const UPDATES: usize = 1_000_000;
            const ALLOWANCE_BYTES: u64 = 256 << 20;

            // Start a manager whose limits shrink with the number of updates. `scaled` reduces that
            // number, except in `make soak`.
            let scale = |full: u64| full * scaled(UPDATES) as u64 / UPDATES as u64;
            let mut options = RaftStoreOptions::default();
            options.log.file_bytes = scale(options.log.file_bytes);
            options.log.purge_bytes = scale(options.log.purge_bytes);
            options.db.write_buffer_bytes = scale(options.db.write_buffer_bytes as u64) as usize;
            options.db.wal_bytes = scale(options.db.wal_bytes);
            let dir = tempfile::tempdir().unwrap();
            let manager = Manager::start_with(dir.path(), &options, |config| {
                config.log_bytes_max = scale(config.log_bytes_max);
            });
            manager.wait_until_leader().await;

            // Each object has 600 random bytes, so that compression cannot hide growth.
            let noise: Vec<u8> = rand::random_iter().take(1 << 16).collect();
            let object = |number: usize| ConfigObject {
                id: format!("{number:025}"),
                spec: Some(ConfigSpec {
                    annotations: Some(Annotations {
                        name: format!("config-{number}"),
                        ..Default::default()
                    }),
                    data: noise[rand::random_range(0..noise.len() - 600)..][..600].to_vec(),
                    ..Default::default()
                }),
                ..Default::default()
            };

            // Create the objects. The batch groups these writes and the updates below into
            // transactions.
            let mut batch = manager.store.batch();
            for number in 0..OBJECTS {
                let new = object(number);
                let created = batch.update::<_, StoreError>(|tx| tx.create(new.clone()).map(drop));
                created.await.unwrap();
            }

            // Overwrite them in turn. An update must carry the stored version, which is in `meta`.
            let started = Instant::now();
            for number in 0..scaled(UPDATES) {
                let mut changed = object(number % OBJECTS);
                let updated = batch.update::<_, StoreError>(|tx| {
                    let stored = tx.get::<ConfigObject>(&changed.id)?;
                    changed.meta = stored.and_then(|stored| stored.meta);
                    tx.update(changed.clone()).map(drop)
                });
                updated.await.unwrap();
            }
            batch.commit().await.unwrap();
            let elapsed = started.elapsed();
            manager.stop().await;

            // The directory may hold three times the size of the live objects, plus the allowance.
            let live_bytes = OBJECTS as u64 * object(0).encoded_len() as u64;
            let allowed_bytes = 3 * live_bytes + scale(ALLOWANCE_BYTES);
            let used_bytes = bytes_on_disk(dir.path());
            let log_and_db_bytes =
                ["log", "db"].map(|name| bytes_on_disk(&dir.path().join("raft").join(name)));
            println!(
                "{used_bytes} bytes of {allowed_bytes} allowed, {live_bytes} live; \
                 updates took {elapsed:?}"
            );
            assert!(
                used_bytes <= allowed_bytes,
                "{used_bytes} bytes, {allowed_bytes} allowed: {log_and_db_bytes:?}"
            );
        }
    }
}
