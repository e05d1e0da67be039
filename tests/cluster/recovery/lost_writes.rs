//! Writes that a manager believes to be on its disk, but that are not.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;

use raft::eraftpb::{Entry, HardState};
use rustix::fs::{Advice, fadvise};
use swarm_manager::storage::crypto::seal::{Dek, DekRing};
use swarm_manager::storage::dir::state_dir::StateDir;
use swarm_manager::storage::log::Identity;
use swarm_manager::storage::{RaftStoreOptions, RaftStores};

use crate::harness::members::{config_count, create_config, status};
use crate::harness::mounts::SmallDisk;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, output_text, stdout, wait_for};
use crate::recovery::mistakes::swarm_db;

const BLOCK_BYTES: usize = 4096;

#[tokio::test(flavor = "multi_thread")]
async fn deleted_wal_costs_no_write() {
    let mut node = Swarmd::start(&[]);
    let mut find = Command::new("find");
    find.arg(node.state_dir());
    find.args(["-name", "*.log", "-print", "-delete"]);
    assert!(stdout(find.output().unwrap()).unwrap().contains(".log"));

    node.compact_often().await;
    for number in 0..40 {
        create_config(&node, &format!("c{number}")).await;
    }
    wait_for("the raft log is compacted", TIMEOUT, || {
        match status(&node)["firstIndex"].as_u64() {
            Some(2..) => Ok(()),
            first => Err(format!("it starts at {first:?}")),
        }
    });

    node.stop();
    node.start_and_wait_ready();
    assert_eq!(config_count(&node).await, 40);
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_says_that_it_lacks_the_writes_of_a_deleted_wal() {
    let mut node = Swarmd::start(&[]);
    create_config(&node, "latest").await;
    node.stop();
    let list_configs = |dir: &Path| output_text(&swarm_db("ls", &[dir, Path::new("config")]));
    assert!(!list_configs(&node.state_dir()).contains("warning"));

    let mut find = Command::new("find");
    find.arg(node.state_dir());
    find.args(["-name", "*.log", "-delete"]);
    stdout(find.output().unwrap()).unwrap();
    assert_contains(&list_configs(&node.state_dir()), "run `swarm-db backup ");

    let backups = node.dir.path().join("backups");
    let backup = stdout(swarm_db("backup", &[&node.state_dir(), &backups])).unwrap();
    assert_contains(&list_configs(Path::new(&backup)), "latest");
}

/// Appends an entry that spans several blocks.
fn append(stores: &mut RaftStores) {
    let data: Vec<u8> = rand::random_iter().take(4 * BLOCK_BYTES).collect();
    let entry = Entry {
        index: stores.log.last_index() + 1,
        term: 1,
        data: data.into(),
        ..Entry::default()
    };
    stores.log.append(&[entry], None).unwrap();
}

/// Zeroes the last full block of `file` in the disk's image, but not in the page cache. A failed
/// write leaves the same state.
fn lose_last_block(image: &File, file: &Path) {
    let content = fs::read(file).unwrap();
    let lost = content.as_chunks::<BLOCK_BYTES>().0.last().unwrap();

    let mut blocks = vec![0; image.metadata().unwrap().len() as usize];
    image.read_exact_at(&mut blocks, 0).unwrap();
    let number = blocks.chunks(BLOCK_BYTES).position(|block| block == lost);
    let offset = (number.unwrap() * BLOCK_BYTES) as u64;
    image.write_all_at(&[0; BLOCK_BYTES], offset).unwrap();
}

#[test]
fn start_does_not_append_behind_a_batch_that_is_only_in_the_page_cache() {
    let temp = tempfile::tempdir().unwrap();
    let path = temp.path().join("state");
    // The mount formats this file and then unlinks it.
    let image = File::create_new(path.with_extension("img")).unwrap();
    let Some(_disk) = SmallDisk::mount_ext4(&path, "64M") else {
        return;
    };
    let dir = StateDir::open(&path).unwrap();
    let ring = DekRing::single(Dek::from_bytes(&[7; 32]).unwrap());
    let start = || RaftStores::open(&dir, &ring, &RaftStoreOptions::default()).unwrap();
    let log_file = path.join("raft/log/0000000000000001.raftlog");

    // The write of the second entry fails, so that entry is never acknowledged.
    let identity = Identity {
        raft_id: 1,
        node_id: "node".into(),
        cluster_id: "cluster".into(),
        address: "127.0.0.1:2377".into(),
        created_unix_s: 1,
    };
    let hard_state = HardState {
        term: 1,
        ..HardState::default()
    };
    let mut stores = start();
    stores.log.claim(identity, &hard_state, &[]).unwrap();
    append(&mut stores);
    append(&mut stores);
    drop(stores);
    lose_last_block(&image, &log_file);

    let mut stores = start();
    assert_eq!(stores.log.last_index(), 1);
    for _ in 0..20 {
        append(&mut stores);
    }
    drop(stores);

    // A reboot empties the page cache.
    fadvise(File::open(&log_file).unwrap(), 0, None, Advice::DontNeed).unwrap();
    assert_eq!(start().log.last_index(), 21);
}
