//! Members that answer heartbeats but do no work, with the default timing.

use std::time::Duration;

use super::cluster::{Cluster, Mechanism, Result, SECOND, Violation};
use super::disk::{Crash, Fault};
use crate::raft::Status;

/// Starts `count` managers, of which host 0 leads.
fn start(count: usize, disabled: Option<Mechanism>) -> Result<Cluster> {
    let mut cluster = Cluster::new(0, disabled);
    for host in 0..count {
        cluster.hosts[host].tick = Some(Duration::from_secs(1));
        cluster.start(host)?;
        cluster.run(3 * SECOND)?;
    }
    Ok(cluster)
}

fn status(cluster: &Cluster, host: usize) -> Status {
    cluster.handle(host).unwrap().status()
}

/// Writes once a second, and returns whether a write was acknowledged within `seconds`.
fn commits_within(cluster: &mut Cluster, seconds: u64) -> Result<bool> {
    for _ in 0..seconds {
        let write = cluster
            .leader_for(0, None)
            .and_then(|leader| cluster.write(leader));
        cluster.run(SECOND)?;
        if write.is_some_and(|write| cluster.is_acked(write)) {
            return Ok(true);
        }
    }
    Ok(false)
}

#[test]
fn voter_that_lacks_one_entry_is_reported_until_it_stores_it() -> Result {
    let mut cluster = start(3, None)?;
    let term = status(&cluster, 0).term;
    cluster.hosts[2].is_lagging = true;
    assert!(commits_within(&mut cluster, 1)?);
    cluster.run(28 * SECOND)?;
    assert!(status(&cluster, 0).health.stalled_voters.is_empty());

    cluster.run(7 * SECOND)?;
    let lagging = status(&cluster, 2).raft_id;
    assert_eq!(status(&cluster, 0).health.stalled_voters, [lagging]);

    cluster.hosts[2].is_lagging = false;
    cluster.run(2 * SECOND)?;
    assert!(status(&cluster, 0).health.stalled_voters.is_empty());
    assert_eq!(status(&cluster, 0).term, term);
    Ok(())
}

#[test]
fn leader_that_loses_large_messages_is_replaced_and_reports_its_link() -> Result {
    let mut cluster = start(3, None)?;
    cluster.hosts[0].loses_large_messages = true;
    assert!(!commits_within(&mut cluster, 14)?);
    assert!(status(&cluster, 0).is_leader);
    assert!(commits_within(&mut cluster, 4)?);

    cluster.run(60 * SECOND)?;
    assert!(status(&cluster, 0).health.lossy_link);

    cluster.hosts[0].loses_large_messages = false;
    cluster.run(6 * SECOND)?;
    assert!(!status(&cluster, 0).health.lossy_link);
    Ok(())
}

#[test]
fn liveness_check_fails_if_that_leader_stays() -> Result {
    let mut cluster = start(3, Some(Mechanism::Resignation))?;
    cluster.hosts[0].loses_large_messages = true;
    assert_eq!(
        cluster.check_liveness(),
        Err(Violation::NoProgress("m2".into()))
    );
    Ok(())
}

#[test]
fn two_managers_with_bad_links_do_not_take_turns_as_leader() -> Result {
    let mut cluster = start(5, None)?;
    cluster.hosts[0].loses_large_messages = true;
    cluster.hosts[1].loses_large_messages = true;
    assert!(commits_within(&mut cluster, 36)?);
    Ok(())
}

#[test]
fn leader_of_two_does_not_resign() -> Result {
    let mut cluster = start(2, None)?;
    cluster.hosts[0].loses_large_messages = true;
    assert!(!commits_within(&mut cluster, 60)?);
    assert!(status(&cluster, 0).is_leader);
    Ok(())
}

#[test]
fn leader_stays_if_one_follower_is_dead_and_the_other_has_a_bad_link() -> Result {
    let mut cluster = start(3, None)?;
    let term = status(&cluster, 0).term;
    cluster.crash(1, Crash::PowerLoss);
    cluster.hosts[2].loses_large_messages = true;
    assert!(!commits_within(&mut cluster, 60)?);

    let leader = status(&cluster, 0);
    assert!(leader.is_leader && leader.term == term && !leader.health.lossy_link);
    let follower = status(&cluster, 2).raft_id;
    assert!(leader.health.stalled_voters.contains(&follower));
    Ok(())
}

#[test]
fn leader_resigns_if_another_voter_reaches_the_silent_one() -> Result {
    let mut cluster = start(3, None)?;
    cluster.hosts[0].cut_off_from = Some(2);
    cluster.hosts[0].loses_large_messages = true;
    cluster.check_liveness()
}

#[test]
fn manager_that_starts_on_a_bad_link_reports_it_without_having_led() -> Result {
    let mut cluster = start(3, None)?;
    cluster.hosts[2].loses_large_messages = true;
    cluster.start(1)?;
    cluster.start(2)?;
    cluster.run(14 * SECOND)?;
    assert!(!status(&cluster, 2).health.lossy_link);

    cluster.run(3 * SECOND)?;
    let reports = [0, 1, 2].map(|host| status(&cluster, host).health.lossy_link);
    assert_eq!(reports, [false, false, true]);

    cluster.hosts[2].loses_large_messages = false;
    cluster.run(6 * SECOND)?;
    assert!(!status(&cluster, 2).health.lossy_link);
    Ok(())
}

#[test]
fn slow_forwarded_call_exposes_the_manager_with_the_bad_link() -> Result {
    for bad_host in [0, 1] {
        let mut cluster = start(3, None)?;
        cluster.run(20 * SECOND)?;
        cluster.hosts[bad_host].loses_large_messages = true;

        // The write never reaches the leader, so every voter has the whole log.
        cluster.handle(1).unwrap().report_slow_call();
        cluster.run(18 * SECOND)?;
        for host in 0..3 {
            assert_eq!(status(&cluster, host).health.lossy_link, host == bad_host);
        }
        assert_eq!(status(&cluster, 0).is_leader, bad_host != 0);
        assert!(commits_within(&mut cluster, 2)?);
    }
    Ok(())
}

#[test]
fn probes_that_wait_behind_a_large_entry_do_not_depose_the_leader() -> Result {
    let mut cluster = start(3, None)?;
    cluster.run(20 * SECOND)?;
    let term = status(&cluster, 0).term;

    cluster.set_uplink_busy(0, true);
    cluster.handle(1).unwrap().report_slow_call();
    cluster.run(40 * SECOND)?;
    assert!(!status(&cluster, 0).health.lossy_link);

    cluster.set_uplink_busy(0, false);
    cluster.run(10 * SECOND)?;
    assert_eq!(status(&cluster, 0).term, term);
    Ok(())
}

#[test]
fn only_possible_leader_returns_and_resigns_less_often() -> Result {
    let mut cluster = start(3, None)?;
    cluster.mark_diverged(1);
    cluster.mark_diverged(2);
    cluster.hosts[0].loses_large_messages = true;
    cluster.write(0).unwrap();

    // It leads for 15, 30 and 60 s, with pauses of 20 s.
    let mut now = 0;
    for (second, leads) in [
        (14, true),
        (17, false),
        (38, true),
        (63, true),
        (70, false),
        (90, true),
        (140, true),
    ] {
        cluster.run((second - now) * SECOND)?;
        now = second;
        assert_eq!(status(&cluster, 0).leader.is_some(), leads, "{second} s");
    }

    cluster.hosts[0].loses_large_messages = false;
    assert!(commits_within(&mut cluster, 3)?);
    Ok(())
}

#[test]
fn former_leader_is_not_blamed_for_the_link_of_a_follower() -> Result {
    let mut cluster = start(3, None)?;
    cluster.hosts[1].loses_large_messages = true;
    cluster.hosts[2].loses_large_messages = true;
    assert!(!commits_within(&mut cluster, 18)?);
    assert!(!status(&cluster, 0).is_leader);

    cluster.hosts[1].loses_large_messages = false;
    cluster.run(6 * SECOND)?;
    assert!(!status(&cluster, 0).health.lossy_link);
    Ok(())
}

#[test]
fn follower_with_a_full_store_reports_its_stall_at_once() -> Result {
    let mut cluster = start(3, None)?;
    cluster.hosts[2].disk.lock().fault = Some(Fault::StoreFull);
    assert!(commits_within(&mut cluster, 1)?);
    cluster.run(SECOND)?;
    assert!(status(&cluster, 2).health.stalled);
    Ok(())
}
