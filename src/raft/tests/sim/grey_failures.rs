//! Members that answer heartbeats but do no work, with the default timing.

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};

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
fn leader_that_loses_large_messages_is_replaced() -> Result {
    let mut cluster = start(3, None)?;
    cluster.hosts[0].loses_large_messages = true;
    assert!(!commits_within(&mut cluster, 14)?);
    assert!(status(&cluster, 0).is_leader);
    assert!(commits_within(&mut cluster, 4)?);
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
    assert!(leader.is_leader && leader.term == term);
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
fn leader_stays_while_it_commits_with_a_voter_that_has_stopped_storing() -> Result {
    let mut cluster = start(5, None)?;
    let term = status(&cluster, 0).term;

    // Only host 1 stores the first write, and no follower stores the second.
    for host in &mut cluster.hosts[2..5] {
        host.is_lagging = true;
    }
    let first = cluster.write(0).unwrap();
    cluster.run(SECOND)?;
    cluster.hosts[1].is_lagging = true;
    cluster.write(0).unwrap();
    cluster.run(10 * SECOND)?;

    // Host 2 completes the quorum for the first write, while three voters stay stuck.
    cluster.hosts[2].is_lagging = false;
    cluster.run(10 * SECOND)?;
    assert!(cluster.is_acked(first));
    assert_eq!(status(&cluster, 0).term, term);
    Ok(())
}

#[test]
fn rebooted_leader_helps_to_replace_a_successor_that_cannot_commit() -> Result {
    let mut cluster = start(3, None)?;
    cluster.crash(0, Crash::ProcessExit);
    cluster.run(SECOND)?;
    let successor = cluster.leader_for(0, None).unwrap();
    cluster.hosts[successor].loses_large_messages = true;
    assert!(!commits_within(&mut cluster, 1)?);

    // Host 0 never catches up, so its first election is the one after the resignation.
    cluster.start(0)?;
    assert!(commits_within(&mut cluster, 18)?);
    Ok(())
}

#[test]
fn starved_leader_does_not_win_again_if_its_handover_is_lost() -> Result {
    let mut cluster = start(3, None)?;

    // The followers get neither the last entry nor the request to take over.
    cluster.hosts[0].partition = 1;
    cluster.write(0).unwrap();
    for _ in 0..5 {
        cluster.starve(0)?;
    }
    assert!(!status(&cluster, 0).is_leader);

    // Host 0 has the longest log, and now gets enough time for an election.
    cluster.hosts[0].partition = 0;
    assert!(commits_within(&mut cluster, 3)?);
    assert!(!status(&cluster, 0).is_leader);
    Ok(())
}

/// Returns three managers, of which host 0 has stopped, host 1 has just started and lacks
/// `missed_writes`, and host 2 has those writes but is marked as diverged.
fn start_with_writes_on_a_marked_member(missed_writes: usize) -> Result<Cluster> {
    let mut cluster = start(3, None)?;
    cluster.mark_diverged(2);
    cluster.crash(1, Crash::ProcessExit);
    for _ in 0..missed_writes {
        assert!(commits_within(&mut cluster, 1)?);
    }

    cluster.crash(0, Crash::ProcessExit);
    cluster.start(1)?;
    Ok(cluster)
}

#[test]
fn marked_member_passes_its_log_to_a_voter_that_can_serve() -> Result {
    let mut cluster = start_with_writes_on_a_marked_member(3)?;
    assert!(commits_within(&mut cluster, 14)?);
    assert!(status(&cluster, 1).is_leader);
    assert_eq!(cluster.hosts[1].disk.lock().data.state.writes.len(), 4);
    Ok(())
}

#[test]
fn marked_member_with_a_compacted_log_never_counts_as_leader() -> Result {
    let mut cluster = start_with_writes_on_a_marked_member(30)?;
    let term = status(&cluster, 2).term;

    // Doctor and the forced recovery rely on this status, also while the marked member is elected.
    for _ in 0..45 {
        cluster.run(SECOND)?;
        assert_eq!([1, 2].map(|host| status(&cluster, host).leader), [None; 2]);
    }
    assert_eq!(
        status(&cluster, 2).term,
        term + 2,
        "elected after 10 and 40 s"
    );

    cluster.start(0)?;
    assert!(commits_within(&mut cluster, 5)?);
    Ok(())
}

#[test]
fn marked_member_leaves_the_election_to_the_others() -> Result {
    let mut cluster = start(3, None)?;
    let term = status(&cluster, 0).term;

    // Host 1 has the lower raft ID, and so would campaign first.
    cluster.mark_diverged(1);
    cluster.crash(0, Crash::ProcessExit);
    assert!(commits_within(&mut cluster, 2)?);
    assert_eq!(status(&cluster, 2).term, term + 1);
    Ok(())
}

#[test]
fn marked_member_ignores_a_transfer() -> Result {
    let mut cluster = start(3, None)?;
    let leader = status(&cluster, 0);
    cluster.mark_diverged(1);
    cluster.run(SECOND)?;

    // A Docker Engine knows of no marks when it chooses its successor.
    cluster.handle(1).unwrap().step(Message {
        msg_type: MessageType::MsgTimeoutNow,
        from: leader.raft_id,
        term: leader.term,
        ..Message::default()
    });
    cluster.run(SECOND)?;
    assert_eq!(status(&cluster, 0).term, leader.term);
    Ok(())
}

#[test]
fn entry_that_takes_a_minute_to_arrive_causes_no_election() -> Result {
    let mut cluster = start(3, None)?;
    let term = status(&cluster, 0).term;
    cluster.write(0).unwrap();
    cluster.send_fragments(0, 60)?;

    assert!(commits_within(&mut cluster, 3)?);
    assert_eq!(status(&cluster, 0).term, term);
    Ok(())
}

#[test]
fn first_election_does_not_wait_forever_for_the_latest_log() -> Result {
    let mut cluster = start(3, None)?;
    cluster.crash(1, Crash::ProcessExit);
    cluster.crash(2, Crash::ProcessExit);
    cluster.write(0).unwrap();
    cluster.run(SECOND)?;

    // The only host with that entry accepts connections, but its raft thread hangs.
    cluster.stall(0, 100 * SECOND);
    cluster.start(1)?;
    cluster.start(2)?;
    cluster.run(55 * SECOND)?;
    assert!(commits_within(&mut cluster, 2)?);
    Ok(())
}

#[test]
fn follower_that_was_cut_off_does_not_depose_the_leader() -> Result {
    let mut cluster = start(3, None)?;
    let term = status(&cluster, 0).term;
    cluster.hosts[2].partition = 1;
    cluster.run(20 * SECOND)?;

    cluster.hosts[2].partition = 0;
    cluster.run(3 * SECOND)?;
    assert_eq!(status(&cluster, 0).term, term);
    Ok(())
}

#[test]
fn leader_that_is_cut_off_steps_down() -> Result {
    let mut cluster = start(3, None)?;
    cluster.hosts[0].partition = 1;
    cluster.run(25 * SECOND)?;
    assert!(!status(&cluster, 0).is_leader);
    Ok(())
}

#[test]
fn only_possible_leader_returns_and_resigns_less_often() -> Result {
    let mut cluster = start(3, None)?;
    cluster.hosts[1].cut_off_from = Some(2);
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
fn follower_with_a_full_store_reports_its_stall_at_once() -> Result {
    let mut cluster = start(3, None)?;
    cluster.hosts[2].disk.lock().fault = Some(Fault::StoreFull);
    assert!(commits_within(&mut cluster, 1)?);
    cluster.run(SECOND)?;
    assert!(status(&cluster, 2).health.stalled);
    Ok(())
}
