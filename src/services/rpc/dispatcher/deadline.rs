//! The time at which a node that sends no heartbeats is marked down. `docs/design/failover.md`
//! gives the reason for each wait.
//!
//! A *cold start* is a start at which a manager finds no leader, as after a power cut. Nodes then
//! get longer to return, because their hosts may still be booting.

use std::time::Duration;

use tokio::time::Instant;

use super::settings::{AGENT_TIMEOUT, GRACE_PERIODS, RECONNECT_TIME};
use crate::services::model::cluster::GRACE_PERIODS_MIN;

/// Replaces [`GRACE_PERIODS`] for a node that has not registered since leadership changed.
const GRACE_PERIODS_AFTER_ELECTION: u32 = 6;

/// Extra time for an Engine that is refused a session, so that an operator can unlock the manager
/// on its host.
const UNLOCK_GRACE: Duration = Duration::from_secs(120);

/// Time after its last call for which an Engine that is refused a session is taken to be running.
/// It calls within 8 s, but may first lose several attempts to its own manager and to an election.
pub(super) const LOCKOUT_GRACE: Duration = Duration::from_secs(60);

/// Time from the first election after a cold start in which the other hosts may still be booting.
const COLD_START_GRACE: Duration = Duration::from_secs(120);

/// The event from which a node's silence is counted.
#[derive(Debug, Clone, Copy)]
pub(super) enum Since {
    Heartbeat(Instant),
    /// All nodes lost their sessions, and the leader has been able to serve them from this time.
    NewLeader(Instant),
    /// The ordinary wait after one of the above ended at this time, so only extensions remain.
    Overdue(Instant),
}

/// The inputs of [`deadline`].
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeFacts {
    pub since: Since,
    pub period: Duration,
    /// Whether the follower that forwards the node's calls has failed.
    pub has_lost_forwarder: bool,
    /// Whether the node is the Docker Engine on a manager's host, and a probe shows that host dead.
    pub is_host_dead: bool,
    /// Whether the node was refused a session, because its host's manager is locked or because its
    /// earlier session has yet to end.
    pub was_turned_away: bool,
    /// The value of the node's `heartbeat-grace` label.
    pub labelled_grace: Duration,
    /// The end of the grace period in which nodes reconnect during a migration from or to Docker.
    pub migration_until: Option<Instant>,
    /// The first election after a cold start, if the node has not registered since.
    pub cold_start_at: Option<Instant>,
}

impl NodeFacts {
    /// Returns the facts of a node to which no extension applies.
    pub(super) fn ordinary(since: Since, period: Duration) -> NodeFacts {
        NodeFacts {
            since,
            period,
            has_lost_forwarder: false,
            is_host_dead: false,
            was_turned_away: false,
            labelled_grace: Duration::ZERO,
            migration_until: None,
            cold_start_at: None,
        }
    }
}

/// The rule that sets a deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    MissedHeartbeats,
    NewLeader,
    DeadHost,
    LostForwarder,
    Unlock,
    Label,
    Migration,
    ColdStart,
}

/// Returns when a node is marked down unless it calls, and why. Of several extensions, only the
/// longest counts. For a dead host, this is the time from which a probe may confirm its death.
pub(super) fn deadline(facts: &NodeFacts) -> (Instant, Reason) {
    let period = facts.period;
    let (ordinary, reason) = match facts.since {
        Since::Heartbeat(at) => (at + period * GRACE_PERIODS, Reason::MissedHeartbeats),
        Since::NewLeader(at) => {
            let wait = (period * GRACE_PERIODS_AFTER_ELECTION).max(period + RECONNECT_TIME);
            (at + wait, Reason::NewLeader)
        }
        Since::Overdue(at) => (at, Reason::MissedHeartbeats),
    };

    // A dead host shortens the wait after an election. A node whose forwarding manager is gone
    // needs extra time to find another.
    let mut latest = if facts.is_host_dead {
        match facts.since {
            // Wait until a live Engine would have given up its heartbeat to the previous leader.
            Since::NewLeader(at) => {
                let wait = (period * GRACE_PERIODS_MIN).max(period + AGENT_TIMEOUT);
                (at + wait, Reason::DeadHost)
            }
            Since::Heartbeat(_) | Since::Overdue(_) => (ordinary, Reason::DeadHost),
        }
    } else if facts.has_lost_forwarder {
        (ordinary + RECONNECT_TIME, Reason::LostForwarder)
    } else {
        (ordinary, reason)
    };

    // These extensions apply even to a dead host.
    let mut extend = |until: Instant, reason: Reason| {
        if until > latest.0 {
            latest = (until, reason);
        }
    };
    if facts.was_turned_away {
        extend(ordinary + UNLOCK_GRACE, Reason::Unlock);
    }
    if !facts.labelled_grace.is_zero() {
        extend(ordinary + facts.labelled_grace, Reason::Label);
    }
    if let Some(until) = facts.migration_until {
        extend(until, Reason::Migration);
    }
    if let Some(at) = facts.cold_start_at {
        extend(at + COLD_START_GRACE, Reason::ColdStart);
    }
    latest
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Follows the table in `docs/design/failover.md`, without the 3 s that a probe takes.
    #[test]
    fn waits_are_as_documented() {
        type Fact<'a> = &'a dyn Fn(&mut NodeFacts);
        let start = Instant::now();
        let seconds = Duration::from_secs;
        let new_leader: Fact = &|facts| facts.since = Since::NewLeader(start);
        let overdue: Fact = &|facts| facts.since = Since::Overdue(start + seconds(200));
        let short_period: Fact = &|facts| facts.period = seconds(1);
        let forwarder: Fact = &|facts| facts.has_lost_forwarder = true;
        let dead: Fact = &|facts| facts.is_host_dead = true;
        let locked: Fact = &|facts| facts.was_turned_away = true;
        let label: Fact = &|facts| facts.labelled_grace = seconds(60);
        let migration: Fact = &|facts| facts.migration_until = Some(start + seconds(40));
        let cold: Fact = &|facts| facts.cold_start_at = Some(start);
        let table: [(&[Fact], u64, Reason); 15] = [
            (&[], 15, Reason::MissedHeartbeats),
            (&[forwarder], 35, Reason::LostForwarder),
            (&[new_leader], 30, Reason::NewLeader),
            (&[new_leader, short_period], 21, Reason::NewLeader),
            (&[dead, forwarder], 15, Reason::DeadHost),
            (&[dead, new_leader], 10, Reason::DeadHost),
            (&[dead, new_leader, short_period], 6, Reason::DeadHost),
            (&[locked], 135, Reason::Unlock),
            (&[label], 75, Reason::Label),
            (&[label, dead, new_leader], 90, Reason::Label),
            (&[label, locked, forwarder], 135, Reason::Unlock),
            (&[migration], 40, Reason::Migration),
            (&[cold, new_leader], 120, Reason::ColdStart),
            (&[cold, new_leader, dead], 120, Reason::ColdStart),
            (&[cold, overdue], 200, Reason::MissedHeartbeats),
        ];
        for (changes, wait, reason) in table {
            let mut facts = NodeFacts::ordinary(Since::Heartbeat(start), seconds(5));
            changes.iter().for_each(|change| change(&mut facts));
            assert_eq!(
                deadline(&facts),
                (start + seconds(wait), reason),
                "{facts:?}"
            );
        }
    }
}
