//! The default timing: stalls elect no leader, and evidence of a failure elects one at once.

use std::time::Duration;

use rand::RngExt as _;

use super::cluster::{Cluster, Result, SECOND};
use super::disk::Crash;
use crate::raft::Config;
use crate::testutil::scale::seed_count;

const SEEDS: u64 = 20;
/// The tick that the manual suggests for dedicated hardware.
const SHORT_TICK: Duration = Duration::from_millis(100);
/// The steps from a campaign to an acknowledged write, as each message takes a whole step.
const ELECTION_STEPS: u64 = 12;

fn default_tick() -> Duration {
    Config::new(1, Default::default()).tick
}

/// Runs `scenario` for each seed, on three managers whose ticks are out of phase. Host 0 leads.
fn for_each_seed(tick: Duration, scenario: impl Fn(&mut Cluster) -> Result) {
    for seed in 0..seed_count(SEEDS / 4, SEEDS) {
        println!("seed {seed}");
        let mut cluster = Cluster::new(seed, None);
        for host in 0..3 {
            cluster.hosts[host].tick = Some(tick);
            cluster.start(host).unwrap();
            settle(&mut cluster).unwrap();
        }
        scenario(&mut cluster).unwrap();
    }
}

fn settle(cluster: &mut Cluster) -> Result {
    let steps = cluster.rng.random_range(3 * SECOND..4 * SECOND);
    cluster.run(steps)
}

fn term(cluster: &Cluster) -> u64 {
    let handles = (0..3).filter_map(|host| cluster.handle(host));
    handles.map(|handle| handle.status().term).max().unwrap()
}

/// Asserts that a write is acknowledged within `steps` and the messages of one election.
#[track_caller]
fn assert_writes_within(cluster: &mut Cluster, steps: u64) -> Result {
    let mut writes = Vec::new();
    for _ in 0..steps + ELECTION_STEPS {
        writes.extend((0..3).filter_map(|host| cluster.write(host)));
        cluster.run(1)?;
    }
    assert!(writes.iter().any(|write| cluster.is_acked(*write)));
    Ok(())
}

mod counted {
    use super::*;

    #[test]
    fn stalls_of_disks_and_links_fail_no_write_and_elect_no_leader() {
        for_each_seed(default_tick(), |cluster| {
            let first_term = term(cluster);
            for _ in 0..20 {
                for host in 0..3 {
                    match cluster.rng.random_range(0..3) {
                        0 => cluster.stall(host, 8 * SECOND),
                        1 => cluster.hosts[host].partition = 1 + host as u8,
                        _ => {}
                    }
                }
                let write = cluster.write(0).unwrap();
                // A link needs some time to reconnect.
                cluster.run(8 * SECOND + 3 * SECOND / 2)?;
                cluster.hosts.iter_mut().for_each(|host| host.partition = 0);
                settle(cluster)?;
                assert!(cluster.is_acked(write));
                assert_eq!(term(cluster), first_term);
            }
            Ok(())
        });
    }

    #[test]
    fn silent_leader_is_replaced_after_the_election_timeout() {
        for_each_seed(default_tick(), |cluster| {
            cluster.crash(0, Crash::PowerLoss);
            assert_writes_within(cluster, 12 * SECOND + SECOND / 2)
        });
    }

    #[test]
    fn evidence_elects_a_leader_at_once_whatever_the_tick() {
        for tick in [default_tick(), 10 * default_tick()] {
            for_each_seed(tick, |cluster| {
                cluster.crash(0, Crash::ProcessExit);
                assert_writes_within(cluster, SECOND / 4)?;

                // A restart completes the quorum.
                let leader = cluster.leader_for(0, None).unwrap();
                cluster.crash(leader, Crash::ProcessExit);
                cluster.run(30 * SECOND)?;
                cluster.start(0)?;
                assert_writes_within(cluster, SECOND)?;

                // The leader's host reboots before its silence is noticed.
                let leader = cluster.leader_for(0, None).unwrap();
                cluster.crash(leader, Crash::PowerLoss);
                cluster.hosts[leader].partition = 1;
                cluster.start(leader)?;
                cluster.hosts[leader].partition = 0;
                assert_writes_within(cluster, 2 * SECOND)
            });
        }
    }

    #[test]
    fn removed_leader_is_replaced_at_once() {
        for_each_seed(default_tick(), |cluster| {
            cluster.remove_leader(0);
            cluster.run(SECOND / 2)?;
            assert!(cluster.is_down(0));
            assert_writes_within(cluster, SECOND)
        });
    }

    #[test]
    fn leader_is_elected_although_every_vote_takes_seconds() {
        for_each_seed(default_tick(), |cluster| {
            cluster.crash(0, Crash::ProcessExit);
            let mut terms = [term(cluster); 3];
            for _ in 0..60 * SECOND {
                cluster.run(1)?;
                for host in [1, 2] {
                    let term = cluster.hosts[host].disk.lock().data.hard_state.term;
                    if std::mem::replace(&mut terms[host], term) != term {
                        cluster.stall(host, 3 * SECOND);
                    }
                }
            }
            assert_writes_within(cluster, 0)
        });
    }

    #[test]
    fn changing_the_tick_host_by_host_elects_only_when_the_leader_restarts() {
        for_each_seed(SHORT_TICK, |cluster| {
            for tick in [5 * default_tick(), SHORT_TICK, default_tick(), SHORT_TICK] {
                let first = cluster.rng.random_range(0..3);
                for host in (first..first + 3).map(|host| host % 3) {
                    let is_leader = cluster.leader_for(host, None) == Some(host);
                    let expected = term(cluster) + u64::from(is_leader);
                    cluster.crash(host, Crash::ProcessExit);
                    cluster.run(SECOND)?;
                    cluster.hosts[host].tick = Some(tick);
                    cluster.start(host)?;
                    cluster.run(SECOND)?;
                    for _ in 0..10 * SECOND {
                        cluster.run(1)?;
                        let mut handles = (0..3).filter_map(|host| cluster.handle(host));
                        assert!(handles.all(|handle| handle.status().leader.is_some()));
                    }
                    assert_eq!(term(cluster), expected);
                }
            }
            Ok(())
        });
    }
}
