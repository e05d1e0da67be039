//! Managers on a full disk reject writes, serve reads, and resume when space is freed.

use crate::harness::members::{
    assert_store_consistent, config_spec, kill_together, start_joiner, wait_converged,
};
use crate::harness::mounts::SmallDisk;
use crate::harness::swarmd::Swarmd;
use crate::harness::{TIMEOUT, assert_contains, output_text, wait_for};
use crate::recovery::mistakes::set_flags;
use swarm_manager::api::types::control_client::ControlClient;
use swarm_manager::api::types::*;
use tonic::Code;
use tonic::transport::Channel;

/// Large enough for a manager's files and its *reserve*: the 96 MiB of free space below which it
/// rejects new objects.
const DISK_SIZE: &str = "256m";

async fn try_create_config(
    client: &mut ControlClient<Channel>,
    name: &str,
) -> Result<(), tonic::Status> {
    // Random data does not compress.
    let spec = config_spec(name, (0..10_000).map(|_| rand::random()).collect());
    let request = CreateConfigRequest { spec: Some(spec) };
    client.create_config(request).await.map(drop)
}

async fn config_names(client: &mut ControlClient<Channel>) -> Vec<String> {
    let configs = client.list_configs(ListConfigsRequest::default()).await;
    let configs = configs.expect("reads still work").into_inner().configs;
    configs
        .into_iter()
        .filter_map(|config| Some(config.spec?.annotations?.name))
        .collect()
}

/// Creates configs until the disk is reported full, and returns their number.
async fn create_until_refused(client: &mut ControlClient<Channel>, prefix: &str) -> usize {
    for number in 0..10_000 {
        if let Err(status) = try_create_config(client, &format!("{prefix}{number}")).await {
            assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
            assert!(status.message().contains("free"), "{status:?}");
            return number;
        }
    }
    panic!("no write was refused");
}

/// Waits until writes are accepted again.
async fn wait_until_writable(client: &mut ControlClient<Channel>, prefix: &str) {
    let deadline = std::time::Instant::now() + TIMEOUT;
    for number in 0.. {
        match try_create_config(client, &format!("{prefix}{number}")).await {
            Ok(()) => return,
            Err(status) => {
                assert!(std::time::Instant::now() < deadline, "{status:?}");
                assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        }
    }
}

/// Removes the file that lets a manager start once on a full disk.
fn use_up_ballast(node: &Swarmd) {
    std::fs::remove_file(node.state_dir().join("raft/BALLAST")).unwrap();
}

fn prepare_on_small_disk() -> Option<(Swarmd, SmallDisk)> {
    let node = Swarmd::prepare(&[]);
    let disk = SmallDisk::mount(&node.state_dir(), DISK_SIZE)?;
    Some((node, disk))
}

#[tokio::test]
async fn writes_stop_at_the_reserve_and_resume() {
    let Some((mut node, disk)) = prepare_on_small_disk() else {
        return;
    };
    node.spawn();
    node.wait_ready();
    let mut client = node.control().await;
    try_create_config(&mut client, "before")
        .await
        .expect("create a config");
    try_create_config(&mut client, "obsolete")
        .await
        .expect("create a config");
    // A plan needs more space than this disk has, so that it cannot take the reserve.
    let refusal = crate::api::plans::refusal(&node).await;
    assert!(refusal.message().contains("256 MiB"), "{refusal}");
    // Below the reserve, objects can be removed but not created.
    disk.fill_leaving(90 << 20);
    create_until_refused(&mut client, "refused").await;
    node.ctl(&["config", "rm", "obsolete"]);
    assert!(
        config_names(&mut client)
            .await
            .contains(&"before".to_owned())
    );
    disk.fill_leaving(0);
    assert_eq!(create_until_refused(&mut client, "full").await, 0);
    assert!(
        config_names(&mut client)
            .await
            .contains(&"before".to_owned())
    );
    assert!(node.is_running());
    disk.remove_filler();
    wait_until_writable(&mut client, "after").await;
    assert!(node.is_running());
    let (status, _) = node.stop();
    assert!(status.success());
    drop(node);
    drop(disk);
}

#[tokio::test]
async fn kill_on_a_full_disk_loses_nothing() {
    let Some((mut node, disk)) = prepare_on_small_disk() else {
        return;
    };
    node.spawn();
    node.wait_ready();
    let mut client = node.control().await;
    // 4 MiB above the reserve, so that some writes succeed first.
    disk.fill_leaving(100 << 20);
    let written_count = create_until_refused(&mut client, "config").await;
    disk.fill_leaving(0);
    create_until_refused(&mut client, "full").await;
    node.kill();

    // Startup waits for disk space, and continues once there is some.
    use_up_ballast(&node);
    disk.fill_leaving(0);
    node.spawn();
    node.wait_line("waiting for disk space");
    disk.remove_filler();
    node.wait_ready();
    let mut client = node.control().await;
    let names = config_names(&mut client).await;
    for number in 0..written_count {
        assert!(names.contains(&format!("config{number}")), "config{number}");
    }
    wait_until_writable(&mut client, "after").await;
    drop(node);
    drop(disk);
}

#[test]
fn manager_waiting_for_disk_space_is_not_mistaken_for_lost() {
    let Some((mut full, disk)) = prepare_on_small_disk() else {
        return;
    };
    full.start_and_wait_ready();
    let other = start_joiner(&full, "manager", &[]);
    let mut nodes = [full, other];
    wait_converged(&nodes);
    kill_together(&mut nodes);
    let [full, other] = &mut nodes;
    use_up_ballast(full);
    disk.fill_leaving(0);
    full.spawn();
    full.wait_line("waiting for disk space");
    set_flags(other, &[]);
    other.start_and_wait_for_socket();

    let reason = "is waiting for disk space";
    for (node, command) in [
        (&*full, &["cluster", "status"][..]),
        (&*other, &["cluster", "status"]),
        (&*other, &["node", "ls"]),
        (&*other, &["doctor"]),
    ] {
        wait_for("the reason instead of advice to force", TIMEOUT, || {
            let text = output_text(&node.ctl_output(command));
            (text.contains(reason) && !text.contains("cluster recover"))
                .then_some(())
                .ok_or(text)
        });
    }
    other.kill();
    set_flags(other, &["--force-new-cluster"]);
    assert_contains(&other.start_expecting_failure(), reason);

    disk.remove_filler();
    set_flags(other, &[]);
    other.start_and_wait_for_socket();
    wait_converged(&nodes);
    drop(nodes);
    drop(disk);
}

#[test]
fn worker_waits_for_disk_space_at_startup() {
    let Some((mut worker, disk)) = prepare_on_small_disk() else {
        return;
    };
    let manager = Swarmd::start(&[]);
    let (addr, token) = (manager.remote(), manager.token("worker"));
    worker
        .flags
        .extend(["--join-addr", &addr, "--join-token", &token].map(str::to_owned));
    worker.start_and_wait_ready();
    worker.kill();

    disk.fill_leaving(0);
    worker.spawn();
    worker.wait_line("waiting for disk space");
    disk.remove_filler();
    worker.wait_ready();
}

mod counted {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::time::{Duration, Instant};

    use super::*;
    use crate::harness::{pace_writer, scaled};

    /// Increments a label of the cluster, and returns the new count. No shortage rules out this
    /// write, so it runs into the full disk. Panics if the count is below `acknowledged`.
    async fn increment(
        client: &mut ControlClient<Channel>,
        acknowledged: u64,
    ) -> tonic::Result<u64> {
        let response = client.list_clusters(ListClustersRequest::default()).await?;
        let cluster = response.into_inner().clusters.remove(0);
        let mut spec = cluster.spec().clone();
        let labels = &mut spec.annotations.get_or_insert_default().labels;
        let count: u64 = labels.get("count").map_or(0, |it| it.parse().unwrap());
        assert!(count >= acknowledged, "write {acknowledged} was lost");
        labels.insert("count".into(), (count + 1).to_string());
        let padding =
            (0..rand::random_range(10_000..60_000)).map(|_| rand::random_range('a'..='z'));
        labels.insert("padding".into(), padding.collect());
        let request = UpdateClusterRequest {
            cluster_version: cluster.meta().version,
            cluster_id: cluster.id,
            spec: Some(spec),
            rotation: Some(Default::default()),
        };
        client.update_cluster(request).await?;
        Ok(count + 1)
    }

    fn wait_for_increase(description: &str, counter: &AtomicU64) {
        let before = counter.load(Ordering::SeqCst);
        wait_for(description, TIMEOUT, || {
            let count = counter.load(Ordering::SeqCst);
            (count > before + 2).then_some(()).ok_or(count.to_string())
        });
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn disk_that_fills_to_the_last_byte_loses_no_write() {
        const ROOT: u32 = 0;
        let mut node = Swarmd::prepare(&[]);
        let Some(disk) = SmallDisk::mount_ext4(&node.state_dir(), "1G") else {
            return;
        };
        node.start_and_wait_ready();
        let counters = Arc::new([AtomicU64::new(0), AtomicU64::new(0)]);
        let (mut client, shared) = (node.control().await, counters.clone());
        let writer = tokio::spawn(async move {
            let [acknowledged, failures] = &*shared;
            loop {
                match increment(&mut client, acknowledged.load(Ordering::SeqCst)).await {
                    Ok(count) => acknowledged.store(count, Ordering::SeqCst),
                    Err(_) => {
                        failures.fetch_add(1, Ordering::SeqCst);
                        pace_writer().await;
                    }
                }
            }
        });
        let [acknowledged, failures] = &*counters;
        wait_for_increase("writes succeed", acknowledged);
        for _ in 0..scaled(20) {
            disk.fill_as(ROOT);
            wait_for_increase("writes fail", failures);
            disk.remove_filler();
            let freed_at = Instant::now();
            wait_for_increase("writes resume", acknowledged);
            let elapsed = freed_at.elapsed();
            println!("resumed after {elapsed:.1?}");
            assert!(elapsed < Duration::from_secs(15));
        }
        node.kill();
        assert_store_consistent(&node, "after the disk was full");
        node.start_and_wait_ready();
        wait_for_increase("writes succeed after a restart", acknowledged);
        writer.abort();
        assert!(writer.await.is_err_and(|error| error.is_cancelled()));
    }
}
