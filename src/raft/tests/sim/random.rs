//! Random fault schedules. `SWARM_SIM_SEED=N` runs only seed N, and `N..M` a range.

use std::panic::{AssertUnwindSafe, catch_unwind};

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use super::cluster::{Cluster, HOSTS, Mechanism, Result, SECOND, Violation};
use super::disk::{Crash, Fault};
use crate::testutil::scale::seed_count;

const SEEDS: u64 = 200;
const SOAK_SEEDS: u64 = 20_000;
const ACTIONS_PER_SEED: usize = 40;

#[derive(Debug, Clone, Copy)]
enum Action {
    Start,
    Kill,
    CutPower,
    Disk(Fault),
    Stall,
    Corrupt,
    Partition,
    Heal,
    DegradeNetwork,
    LoseLargeMessages,
    StoreNothing,
    MarkDiverged,
    ChangeAddress,
    Demote,
    Wipe,
    // The operator picks the host, and the side to rejoin, at random, so these are mostly mistakes.
    Force,
    Recover,
    Rejoin,
    /// Cut the power everywhere, and start all hosts with `--force-new-cluster`.
    ForceAll,
    Reboot,
    /// Keep the managers of the newest epoch down for a while, if an earlier epoch is running.
    RebootSuccessor,
    InterruptJoin,
    CheckLiveness,
}

/// Actions that every seed uses, with their weights.
const BASE_ACTIONS: [(Action, u32); 3] = [
    (Action::Start, 14),
    (Action::Heal, 3),
    (Action::CheckLiveness, 5),
];
/// Each seed uses a random subset of these, so that frequent faults do not mask rare ones.
const FAULT_ACTIONS: [(Action, u32); 19] = [
    (Action::Kill, 4),
    (Action::CutPower, 4),
    (Action::Disk(Fault::PowerLoss), 2),
    (Action::Disk(Fault::LogFull), 2),
    (Action::Disk(Fault::StoreFull), 2),
    (Action::Stall, 4),
    (Action::Corrupt, 2),
    (Action::Partition, 5),
    (Action::DegradeNetwork, 4),
    (Action::ChangeAddress, 2),
    (Action::Demote, 5),
    (Action::Wipe, 1),
    (Action::Force, 2),
    (Action::Recover, 3),
    (Action::ForceAll, 1),
    (Action::Rejoin, 2),
    (Action::Reboot, 3),
    (Action::RebootSuccessor, 3),
    (Action::InterruptJoin, 2),
];
/// Faults of hosts that still answer heartbeats. They last through the checks of liveness.
const GREY_FAILURES: [(Action, u32); 3] = [
    (Action::LoseLargeMessages, 4),
    (Action::StoreNothing, 2),
    (Action::MarkDiverged, 1),
];

fn perform(cluster: &mut Cluster, action: Action, host: usize) -> Result {
    cluster.log(host, format!("{action:?}"));
    match action {
        Action::Start if cluster.is_down(host) => cluster.start(host)?,
        Action::Start => {}
        Action::Kill => cluster.crash(host, Crash::ProcessExit),
        Action::CutPower => cluster.crash(host, Crash::PowerLoss),
        Action::Disk(fault) => cluster.hosts[host].disk.lock().fault = Some(fault),
        Action::Stall => {
            let steps = cluster.rng.random_range(0..3 * SECOND);
            cluster.stall(host, steps);
        }
        Action::Corrupt => cluster.corrupt(host),
        Action::Partition => cluster.hosts[host].partition = cluster.rng.random_range(1..3),
        Action::Heal => {
            for host in &mut cluster.hosts {
                host.partition = 0;
                host.loses_large_messages = false;
                host.is_lagging = false;
            }
        }
        Action::LoseLargeMessages => cluster.hosts[host].loses_large_messages = true,
        Action::StoreNothing => cluster.hosts[host].is_lagging = true,
        Action::MarkDiverged if cluster.handle(host).is_some() => cluster.mark_diverged(host),
        Action::MarkDiverged => {}
        Action::DegradeNetwork => {
            cluster.loss_probability = cluster.rng.random_range(0.0..0.4);
            cluster.delay_steps_max = cluster.rng.random_range(0..SECOND / 2);
        }
        Action::ChangeAddress => cluster.change_address(host)?,
        Action::Demote => cluster.demote(host),
        Action::Wipe => cluster.wipe(host)?,
        Action::Force => cluster.force(host)?,
        Action::Recover => cluster.recover(host)?,
        Action::Rejoin => {
            let via = cluster.rng.random_range(0..2 * HOSTS);
            cluster.hosts[host].join_via = Some(via).filter(|via| *via < HOSTS && *via != host);
            cluster.rejoin(host)?;
        }
        Action::ForceAll => {
            let running = Vec::from_iter((0..HOSTS).filter(|host| !cluster.is_down(*host)));
            for host in running {
                cluster.crash(host, Crash::PowerLoss);
                cluster.force(host)?;
            }
        }
        Action::Reboot => cluster.reboot(host)?,
        Action::RebootSuccessor => reboot_successor(cluster)?,
        Action::InterruptJoin => cluster.hosts[host].interrupt_join = true,
        Action::CheckLiveness => cluster.check_liveness()?,
    }
    Ok(())
}

fn reboot_successor(cluster: &mut Cluster) -> Result {
    let running = (0..HOSTS).filter(|host| cluster.handle(*host).is_some());
    let newest = running.clone().map(|host| cluster.epoch(host)).max();
    let (successors, others): (Vec<_>, Vec<_>) =
        running.partition(|host| Some(cluster.epoch(*host)) == newest);
    if others.is_empty() {
        return Ok(());
    }
    for host in &successors {
        cluster.crash(*host, Crash::PowerLoss);
    }
    let steps = cluster.rng.random_range(0..30 * SECOND);
    cluster.run(steps)?;
    successors
        .into_iter()
        .try_for_each(|host| cluster.reboot(host))
}

/// Starts a cluster, performs random actions under a write load, and then repairs it.
fn simulate(cluster: &mut Cluster, has_grey_failures: bool) -> Result {
    let host_count = cluster.rng.random_range(2..=HOSTS);
    let mut actions = BASE_ACTIONS.to_vec();
    if has_grey_failures {
        actions.extend(GREY_FAILURES);
    }
    actions.extend(
        FAULT_ACTIONS
            .iter()
            .filter(|_| cluster.rng.random_bool(0.6)),
    );

    // The other hosts join later, among the faults.
    for host in 0..cluster.rng.random_range(1..=host_count) {
        cluster.start(host)?;
        cluster.run(SECOND)?;
    }

    let mut may_need_force = false;
    for _ in 0..ACTIONS_PER_SEED {
        let (action, _) = *actions
            .choose_weighted(&mut cluster.rng, |(_, weight)| *weight)
            .unwrap();
        may_need_force |= matches!(
            action,
            Action::Wipe
                | Action::Force
                | Action::Recover
                | Action::Rejoin
                | Action::ForceAll
                | Action::MarkDiverged
        );
        let host = cluster.rng.random_range(0..host_count);
        perform(cluster, action, host)?;

        // A short gap (up to 8 steps) lets the next action interrupt this one; a long gap lets this
        // one complete.
        let gap = *[8, 2 * SECOND].choose(&mut cluster.rng).unwrap();
        for _ in 0..cluster.rng.random_range(0..gap) {
            // The range is oversized, so that at most half of the steps attempt a write.
            let host = cluster.rng.random_range(0..2 * HOSTS);
            if host < host_count {
                cluster.write(host);
            }
            cluster.run(1)?;
        }
    }

    cluster.check_liveness()?;
    repair(cluster, host_count, may_need_force)
}

/// Repairs the cluster as an operator would, until all hosts are voters of one group. Starting the
/// hosts with each other's addresses must be enough, unless `may_need_force` says that an earlier
/// action discarded raft data, marked it as diverged or started a new epoch.
fn repair(cluster: &mut Cluster, host_count: usize, may_need_force: bool) -> Result {
    perform(cluster, Action::Heal, 0)?;
    let mut leaderless_seconds = 0;
    let mut surviving_epoch = None;

    // For up to two simulated minutes. Every 5 s, hosts outside the leader's epoch are told to
    // rejoin and stopped hosts are started.
    for second in 0..120 {
        let leader = cluster.leader_for(0, surviving_epoch);
        leaderless_seconds = leader.map_or(leaderless_seconds + 1, |_| 0);
        surviving_epoch = leader.map(|leader| cluster.epoch(leader));
        for host in 0..host_count {
            cluster.hosts[host].join_via = Some(leader.unwrap_or(second % host_count));
            let is_running = cluster.handle(host).is_some();
            let is_astray = |epoch| epoch != cluster.epoch(host) || cluster.is_misdirected(host);
            if second % 5 != 0 || cluster.is_forcing(host) {
                continue;
            }
            if surviving_epoch.is_some_and(is_astray) {
                cluster.rejoin(host)?;
            } else if !is_running {
                cluster.start(host)?;
            }
        }

        // Force a recovery about every 8 s for as long as there is no leader.
        if may_need_force && leaderless_seconds % 8 == 7 {
            let has_data =
                |host: &usize| cluster.hosts[*host].disk.lock().data.hard_state.commit > 0;
            // A successor fences the earlier epochs, so the survivor is in the newest.
            let log_end = |host: &usize| {
                let last = cluster.hosts[*host].disk.lock().data.last();
                (cluster.epoch(*host), last.term, last.index)
            };
            let Some(survivor) = (0..host_count).filter(has_data).max_by_key(log_end) else {
                return Ok(());
            };
            if leaderless_seconds < 60 {
                perform(cluster, Action::Recover, survivor)?;
            } else {
                recover_without_marked_peers(cluster, survivor, host_count)?;
            }
        }

        cluster.run(SECOND)?;
        let has_converged = |host| {
            surviving_epoch == Some(cluster.epoch(host))
                && cluster
                    .handle(host)
                    .is_some_and(|handle| handle.configuration().voters().count() == host_count)
        };
        if (0..host_count).all(has_converged) {
            return cluster.check_liveness();
        }
    }
    Err(Violation::NotConverged)
}

/// Stops the other hosts that are marked as diverged, and forces a recovery on `survivor`.
///
/// If a majority is marked, its members keep electing each other. Each election adds an entry that
/// the recovering host lacks, so its recovery is refused for as long as they run.
fn recover_without_marked_peers(
    cluster: &mut Cluster,
    survivor: usize,
    host_count: usize,
) -> Result {
    for host in 0..host_count {
        if host != survivor && cluster.is_marked(host) {
            perform(cluster, Action::Kill, host)?;
        }
    }

    // The recovery must have finished before the caller starts those hosts again.
    perform(cluster, Action::Recover, survivor)?;
    cluster.run(5 * SECOND)
}

/// Runs one seed, optionally with a safety mechanism `disabled`, and returns its result and a
/// report of what happened.
fn run(seed: u64, disabled: Option<Mechanism>) -> (Result, String) {
    let mut cluster = Cluster::new(seed, disabled);
    // Grey failures often leave no healthy majority, which would mask the other faults.
    let has_grey_failures = seed % 3 == 2;
    let result = catch_unwind(AssertUnwindSafe(|| {
        simulate(&mut cluster, has_grey_failures)
    }));
    let result = result.unwrap_or_else(|_| Err(Violation::Failed("panic".into())));
    let events = cluster
        .trace
        .iter()
        .map(|(step, event)| format!("{step:>5} {event}\n"));
    (result, events.chain([cluster.status()]).collect())
}

#[test]
fn seed_replays_exactly() {
    for seed in 0..5 {
        assert_eq!(run(seed, None), run(seed, None));
    }
}

/// Acknowledges writes on a bare majority, rolls back one disk of that majority, and restarts all
/// hosts after a power cut.
fn roll_back_one_disk(seed: u64, disabled: Option<Mechanism>) -> Result {
    let mut cluster = Cluster::new(seed, disabled);
    let host_count = cluster.rng.random_range(3..=HOSTS);
    for host in 0..host_count {
        cluster.start(host)?;
        cluster.run(3 * SECOND)?;
    }

    // Copy one disk, and then write while only a bare majority runs.
    let quorum = host_count / 2 + 1;
    let victim = cluster.rng.random_range(0..quorum);
    let earlier = cluster.hosts[victim].disk.lock().data.clone();
    for host in quorum..host_count {
        perform(&mut cluster, Action::Kill, host)?;
    }
    if cluster.rng.random() {
        // Restart the leader, so that the rollback also undoes a vote.
        cluster.start(0)?;
    }
    cluster.check_liveness()?;

    // The victim and the hosts that were down are now a majority without those writes.
    for host in 0..quorum {
        perform(&mut cluster, Action::CutPower, host)?;
    }
    cluster.run(SECOND)?;
    cluster.roll_back(victim, earlier);
    for host in 0..host_count {
        cluster.start(host)?;
    }
    cluster.check_liveness()
}

#[test]
fn rolled_back_disk_loses_writes_without_the_first_election_rule() {
    let disabled = Some(Mechanism::FirstElectionRule);
    let mut results = (0..SEEDS).map(|seed| roll_back_one_disk(seed, disabled));
    assert!(results.any(|result| matches!(result, Err(Violation::LostWrite { .. }))));
}

mod counted {
    use super::*;

    #[test]
    fn rolled_back_disk_loses_no_write_while_the_other_hosts_run() {
        for seed in 0..seed_count(SEEDS, SEEDS) {
            assert_eq!(roll_back_one_disk(seed, None), Ok(()), "seed {seed}");
        }
    }

    #[test]
    fn invariants_hold_under_random_faults() {
        let seeds: std::ops::Range<u64> = match std::env::var("SWARM_SIM_SEED") {
            Ok(seeds) => match seeds.split_once("..") {
                Some((start, end)) => start.parse().unwrap()..end.parse().unwrap(),
                None => seeds.parse().map(|seed: u64| seed..seed + 1).unwrap(),
            },
            Err(_) => 0..seed_count(SEEDS, SOAK_SEEDS),
        };
        for seed in seeds {
            if let (Err(violation), report) = run(seed, None) {
                panic!("{report}\n{violation}; replay with SWARM_SIM_SEED={seed}");
            }
        }
    }
}

mod integration {
    use super::*;

    fn violations_without(mechanism: Mechanism) -> impl Iterator<Item = Violation> {
        (0..10 * SEEDS).filter_map(move |seed| run(seed, Some(mechanism)).0.err())
    }

    #[test]
    #[ignore = "searches many seeds: make test-integration"]
    fn quorum_is_lost_without_learners() {
        assert!(
            violations_without(Mechanism::Learners)
                .any(|violation| matches!(violation, Violation::NoProgress(_)))
        );
    }

    #[test]
    #[ignore = "searches many seeds: make test-integration"]
    fn majority_elects_no_leader_without_the_handshake() {
        assert!(
            violations_without(Mechanism::Handshake)
                .any(|violation| matches!(violation, Violation::NoProgress(_)))
        );
    }

    #[test]
    #[ignore = "searches many seeds: make test-integration"]
    fn former_members_form_a_second_cluster_without_the_fence() {
        assert!(
            violations_without(Mechanism::Fence)
                .any(|violation| matches!(violation, Violation::ElectedBesideSuccessor(_)))
        );
    }

    #[test]
    #[ignore = "searches many seeds: make test-integration"]
    fn former_members_form_a_second_cluster_if_the_fence_is_not_stored() {
        assert!(
            violations_without(Mechanism::StoredFence)
                .any(|violation| matches!(violation, Violation::ElectedBesideSuccessor(_)))
        );
    }

    #[test]
    #[ignore = "searches many seeds: make test-integration"]
    fn healthy_majority_commits_nothing_unless_a_stuck_leader_resigns() {
        assert!(
            violations_without(Mechanism::Resignation)
                .any(|violation| matches!(violation, Violation::NoProgress(_)))
        );
    }

    #[test]
    #[ignore = "searches many seeds: make test-integration"]
    fn flag_acts_twice_without_its_marker() {
        assert!(
            violations_without(Mechanism::FlagMarker)
                .any(|violation| matches!(violation, Violation::FlagActedTwice(_)))
        );
    }
}
