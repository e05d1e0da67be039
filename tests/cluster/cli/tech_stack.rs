//! Checks of the technology stack: no duplicate core dependencies, and no disk I/O on async
//! workers.

use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, scaled};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use swarm_manager::api::types::*;

/// The name of `swarmd`'s async worker threads.
const WORKER_THREAD: &str = "net";
/// The thread that syncs the Raft log.
const RAFT_THREAD: &str = "raft";
/// Concurrent writers.
const WRITERS: usize = 16;
/// The duration of the load in `make soak`.
const LOAD_SECONDS: usize = 10;

/// Returns each package's versions in the lock file, a superset of what is compiled.
fn locked_versions() -> BTreeMap<String, Vec<String>> {
    let text = include_str!("../../../Cargo.lock");
    let quoted = |line: &str, key: &str| {
        let value = line.strip_prefix(key)?.strip_prefix(" = \"")?;
        value.strip_suffix('"').map(str::to_owned)
    };
    let mut packages: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut name = String::new();
    for line in text.lines() {
        if let Some(package) = quoted(line, "name") {
            name = package;
        } else if let Some(version) = quoted(line, "version") {
            packages.entry(name.clone()).or_default().push(version);
        }
    }
    packages
}

#[test]
fn no_duplicate_core_crates_or_second_tls_library() {
    let packages = locked_versions();
    for unwanted in ["openssl-sys", "native-tls"] {
        assert!(!packages.contains_key(unwanted), "{unwanted}");
    }
    for core_crate in [
        "tokio",
        "tonic",
        "prost",
        "hyper",
        "h2",
        "rustls",
        "ring",
        "aws-lc-sys",
        "axum",
        "prometheus",
        "protobuf",
    ] {
        let versions = packages.get(core_crate).map_or(&[][..], Vec::as_slice);
        assert_eq!(versions.len(), 1, "{core_crate}: {versions:?}");
    }
}

/// Returns a thread's name, current syscall number and first argument, or `None` if it is running
/// or has exited.
fn sample_thread(thread_dir: &Path) -> Option<(String, i64, u64)> {
    let name = std::fs::read_to_string(thread_dir.join("comm")).ok()?;
    let call = std::fs::read_to_string(thread_dir.join("syscall")).ok()?;
    let mut words = call.split_whitespace();
    let number = words.next()?.parse().ok()?;
    let argument = words.next()?.trim_start_matches("0x");
    let argument = u64::from_str_radix(argument, 16).ok()?;
    Some((name.trim().to_owned(), number, argument))
}

/// The thread name and path of an observed sync or write.
type DiskCall = (String, PathBuf);

/// Samples the system calls of a process for `duration`, and counts all syncs and the writes under
/// `dir`. Continues, up to [`TIMEOUT`], until it has counted a call of the raft thread, which
/// proves that the sampling works.
fn disk_calls(pid: u32, dir: &Path, duration: Duration) -> BTreeMap<DiskCall, u32> {
    const SYNCS: [i64; 3] = [
        libc::SYS_fsync,
        libc::SYS_fdatasync,
        libc::SYS_sync_file_range,
    ];
    const WRITES: [i64; 4] = [
        libc::SYS_write,
        libc::SYS_pwrite64,
        libc::SYS_writev,
        libc::SYS_pwritev,
    ];

    let process = Path::new("/proc").join(pid.to_string());
    let target = |descriptor: u64| {
        let link = process.join("fd").join(descriptor.to_string());
        std::fs::read_link(link).unwrap_or_default()
    };

    let mut call_counts = BTreeMap::new();
    let (start, mut has_seen_raft) = (Instant::now(), false);
    while start.elapsed() < if has_seen_raft { duration } else { TIMEOUT } {
        let threads = std::fs::read_dir(process.join("task")).expect("list the threads");
        for thread in threads.flatten() {
            let Some((name, call, argument)) = sample_thread(&thread.path()) else {
                continue;
            };
            let is_sync = SYNCS.contains(&call);
            if !is_sync && !WRITES.contains(&call) {
                continue;
            }

            let file = target(argument);
            if is_sync || file.starts_with(dir) {
                has_seen_raft |= name == RAFT_THREAD;
                *call_counts.entry((name, file)).or_insert(0) += 1;
            }
        }
    }
    call_counts
}

fn secret(name: String) -> CreateSecretRequest {
    CreateSecretRequest {
        spec: Some(SecretSpec {
            annotations: Some(Annotations {
                name,
                ..Default::default()
            }),
            data: vec![7; 100],
            ..Default::default()
        }),
    }
}

mod counted {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_async_worker_waits_for_the_disk() {
        let mut node = Swarmd::prepare(&[]);
        node.dir = crate::harness::cleanup::directory_on_disk();
        node.start_and_wait_ready();
        if let Err(error) = std::fs::read(format!("/proc/{}/syscall", node.pid())) {
            return crate::harness::mounts::skip(&format!("needs to trace a child: {error}"));
        }
        let control = node.control().await;
        let should_stop = Arc::new(AtomicBool::new(false));
        let writers = (0..WRITERS).map(|writer| {
            let (mut control, should_stop) = (control.clone(), should_stop.clone());
            tokio::spawn(async move {
                let mut count = 0;
                while !should_stop.load(Ordering::Relaxed) {
                    let created = control.create_secret(secret(format!("s-{writer}-{count}")));
                    created.await.expect("create a secret");
                    count += 1;
                }
                count
            })
        });
        let writers: Vec<_> = writers.collect();
        let (pid, dir) = (node.pid(), node.state_dir());
        let duration = Duration::from_secs(scaled(LOAD_SECONDS).max(2) as u64);
        let sampling = tokio::task::spawn_blocking(move || disk_calls(pid, &dir, duration));
        let call_counts = sampling.await.expect("the sampler panicked");
        should_stop.store(true, Ordering::Relaxed);
        let mut count = 0;
        for writer in writers {
            count += writer.await.expect("a writer panicked");
        }
        assert!(count > WRITERS, "only {count} writes");
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("list the threads");
        let has_workers = threads.flatten().any(|thread| {
            let name = std::fs::read_to_string(thread.path().join("comm"));
            name.is_ok_and(|name| name.trim() == WORKER_THREAD)
        });
        assert!(has_workers, "no thread is named {WORKER_THREAD}");
        let did_disk_io = |thread: &str| call_counts.keys().any(|(name, _)| name == thread);
        assert!(
            did_disk_io(RAFT_THREAD),
            "no raft disk I/O was sampled: {call_counts:?} in {count} writes"
        );
        assert!(
            !did_disk_io(WORKER_THREAD),
            "{call_counts:?} in {count} writes"
        );
    }
}
