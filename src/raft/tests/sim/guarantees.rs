//! The promises of `docs/reference/guarantees.md` about reads and durability.

use futures::FutureExt as _;

use super::cluster::{Cluster, Result, SECOND};
use super::disk::{Crash, Fault};
use crate::services::members::{Group as _, ReadFrom};

/// Starts three managers, of which host 0 leads.
fn start() -> Result<Cluster> {
    let mut cluster = Cluster::new(0, None);
    for host in 0..3 {
        cluster.start(host)?;
        cluster.run(2 * SECOND)?;
    }
    Ok(cluster)
}

/// Begins a read on `host` as the services do, and returns its source once that is decided.
fn read(cluster: &mut Cluster, host: usize) -> Result<ReadFrom> {
    let handle = cluster.handle(host).unwrap().clone();
    let mut read = handle.prepare_read();
    for _ in 0..10 * SECOND {
        if let Some(source) = read.as_mut().now_or_never() {
            return Ok(source.unwrap());
        }
        cluster.run(1)?;
    }
    panic!("the read hangs");
}

#[test]
fn replaced_leader_confirms_no_read_before_it_notices() -> Result {
    let mut cluster = start()?;
    assert_eq!(read(&mut cluster, 0)?, ReadFrom::Leader);
    assert_eq!(read(&mut cluster, 1)?, ReadFrom::Local);

    // The leader is frozen and cut off, while its successor acknowledges a write.
    cluster.hosts[0].partition = 1;
    cluster.stall(0, 60 * SECOND);
    cluster.run(5 * SECOND)?;
    let successor = cluster.leader_for(1, None).unwrap();
    let write = cluster.write(successor).unwrap();
    cluster.run(SECOND)?;
    assert!(cluster.is_acked(write));

    cluster.stall(0, 0);
    assert!(cluster.handle(0).unwrap().status().is_leader);
    assert_eq!(read(&mut cluster, 0)?, ReadFrom::Local);
    Ok(())
}

#[test]
fn write_waits_until_a_majority_has_stored_it() -> Result {
    let mut cluster = start()?;
    for follower in [1, 2] {
        cluster.hosts[follower].disk.lock().fault = Some(Fault::LogFull);
    }
    let write = cluster.write(0).unwrap();
    cluster.run(SECOND / 2)?;
    assert!(!cluster.is_acked(write));

    cluster.hosts[1].disk.lock().fault = None;
    cluster.run(SECOND)?;
    assert!(cluster.is_acked(write));
    Ok(())
}

#[test]
fn power_cut_on_all_managers_loses_no_acknowledged_write() -> Result {
    // The cuts fall before and after a compaction of the log, always with writes in flight.
    for write_count in [8, 17, 21, 45] {
        for late_host in 0..3 {
            let mut cluster = start()?;
            let mut writes = Vec::new();
            for _ in 0..write_count {
                writes.push(cluster.write(0).unwrap());
                cluster.run(1)?;
            }
            for host in 0..3 {
                cluster.crash(host, Crash::PowerLoss);
            }
            writes.retain(|write| cluster.is_acked(*write));
            assert!(!writes.is_empty());

            // The messages in flight are lost. Any two managers then have every write.
            cluster.run(SECOND)?;
            for host in (0..3).filter(|host| *host != late_host) {
                cluster.start(host)?;
            }
            cluster.run(5 * SECOND)?;
            assert!(cluster.leader_for(0, None).is_some());

            cluster.start(late_host)?;
            cluster.run(2 * SECOND)?;
            for host in &cluster.hosts[..3] {
                let applied = host.disk.lock().data.state.writes.clone();
                assert!(
                    applied.starts_with(&writes),
                    "{applied:?} lacks some of {writes:?}"
                );
            }
        }
    }
    Ok(())
}

/// A sole voter would win at once, and each campaign would raise its term.
#[test]
fn diverged_manager_without_a_successor_does_not_campaign() -> Result {
    let mut cluster = Cluster::new(0, None);
    cluster.start(0)?;
    cluster.run(2 * SECOND)?;
    let term = cluster.handle(0).unwrap().status().term;

    cluster.mark_diverged(0);
    cluster.run(10 * SECOND)?;
    let status = cluster.handle(0).unwrap().status();
    assert_eq!((status.is_leader, status.term), (false, term));
    Ok(())
}
