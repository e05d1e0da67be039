//! Notices a leader whose raft thread hangs in a write.
//!
//! Its heartbeats stop with it, so the others elect another leader. Here nobody else could tell the services: the agents
//! that came to this manager would stay with it, while the new leader takes their nodes for down and replaces their tasks.
//!
//! Notices a state machine that takes nothing any more.
//!
//! A leader whose tables hang keeps its heartbeats up, so nobody would depose it, and every write would wait
//! for ever. Once committed entries have waited without any progress for the threshold, leadership is to go
//! to another member; not more often than the pause allows, because that one may hang as well.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::raft::handle::{Handle, Leadership, Shared};

/// Looks in a row, an election timeout apart, that may find the raft thread in the same turn. They are counted, not
/// timed: after a pause of the whole process the thread has gone on by the next one.
const SAME_TURN_MAX: u32 = 3;

/// Where the raft thread is.
#[derive(Default)]
pub(crate) struct StallDetector {
    turn: u64,
    /// The services were told in this turn that leadership is over.
    given_up: bool,
}

impl Shared {
    /// The raft thread begins a turn. True if leadership was given up for it in the one before.
    pub fn begin_turn(&self) -> bool {
        let mut pulse = self.pulse.lock();
        pulse.turn += 1;
        std::mem::take(&mut pulse.given_up)
    }

    /// Tells the services that leadership is over, if the raft thread is still in this turn and somebody else can lead.
    fn give_up(&self, turn: u64) {
        // Held to the end, so that the thread cannot begin its next turn in between.
        let mut pulse = self.pulse.lock();
        let leads = self.signalled.load(Ordering::Acquire) != 0;
        if pulse.turn != turn || !leads || self.book.load().len() < 2 {
            return;
        }
        tracing::error!(
            "the raft thread hangs, most likely in a write to the disk: this manager leads no longer"
        );
        pulse.given_up = true;
        self.signalled.store(0, Ordering::Release);
        {
            let mut status = self.status.lock();
            (status.is_leader, status.leader, status.wedged) = (false, None, true);
        }
        let follower = Leadership::Follower { leader: None };
        self.leadership.send_replace(follower);
    }
}

impl Handle {
    /// Ends leadership for the services here while the raft thread hangs. Runs for ever.
    pub async fn watch_turns(&self) {
        let (mut last, mut same) = (0, 0);
        loop {
            tokio::time::sleep(self.shared.election_timeout).await;
            let turn = self.shared.pulse.lock().turn;
            same = if turn == last { same + 1 } else { 0 };
            last = turn;
            if same >= SAME_TURN_MAX {
                self.shared.give_up(turn);
            }
        }
    }
}

/// Time without progress, with entries waiting, after which the state machine counts as wedged.
pub const WEDGED_AFTER: Duration = Duration::from_secs(30);
/// Shortest time between two hand-overs for this reason.
pub const HAND_OVER_PAUSE: Duration = Duration::from_secs(60);

/// [`WEDGED_AFTER`]; in builds for crash tests the environment may name other milliseconds.
pub fn wedged_after() -> Duration {
    #[cfg(feature = "failpoints")]
    if let Ok(text) = std::env::var("SWARM_TEST_WEDGED_AFTER_MS")
        && let Ok(ms) = text.parse()
    {
        return Duration::from_millis(ms);
    }
    WEDGED_AFTER
}

/// Watches the applier.
#[derive(Debug)]
pub struct Wedge {
    threshold: Duration,
    /// Last applied index, and when it was first seen or nothing waited.
    applied: u64,
    since: Instant,
    acted: Option<Instant>,
}

impl Wedge {
    pub fn new(threshold: Duration, applied: u64, now: Instant) -> Wedge {
        Wedge {
            threshold,
            applied,
            since: now,
            acted: None,
        }
    }

    /// Looks at how far the applier is; true if leadership should be handed over now.
    pub fn observe(&mut self, handed: u64, applied: u64, leads: bool, now: Instant) -> bool {
        if applied != self.applied || applied >= handed {
            (self.applied, self.since) = (applied, now);
            return false;
        }
        let paused = self
            .acted
            .is_some_and(|acted| now.duration_since(acted) < HAND_OVER_PAUSE);
        if !leads || paused || now.duration_since(self.since) < self.threshold {
            return false;
        }
        self.acted = Some(now);
        true
    }

    /// Whether the state machine counts as wedged, as of the last look.
    pub fn is_wedged(&self, now: Instant) -> bool {
        now.duration_since(self.since) >= self.threshold
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_standstill_with_work_waiting_counts() {
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut wedge = Wedge::new(WEDGED_AFTER, 5, begin);
        assert!(!wedge.observe(5, 5, true, at(100)), "nothing waits");
        assert!(!wedge.observe(9, 5, true, at(110)));
        assert!(!wedge.observe(9, 6, true, at(129)), "slow, but moving");
        assert!(!wedge.observe(9, 6, true, at(158)));
        assert!(!wedge.is_wedged(at(158)));
        assert!(!wedge.observe(9, 6, false, at(159)), "somebody else leads");
        assert!(wedge.is_wedged(at(159)), "whoever leads");
        assert!(wedge.observe(9, 6, true, at(160)));
        assert!(!wedge.observe(9, 6, true, at(219)), "at most once a minute");
        assert!(wedge.observe(9, 6, true, at(220)));
        assert!(!wedge.observe(9, 9, true, at(221)));
        assert!(!wedge.is_wedged(at(221)));
    }
}
