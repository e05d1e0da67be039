//! The choice of the outages of peers that deserve a warning in the log.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Longer than a reboot. A manager that is demoted, upgraded or patched is unreachable for a while
/// too, and that needs no action.
const WARN_AFTER: Duration = Duration::from_secs(300);

/// The start of each outage that has had no warning yet, by raft ID.
#[derive(Default)]
pub(super) struct Outages(BTreeMap<u64, Instant>);

impl Outages {
    pub(super) fn begin(&mut self, raft_id: u64, now: Instant) {
        self.0.insert(raft_id, now);
    }

    pub(super) fn end(&mut self, raft_id: u64) {
        self.0.remove(&raft_id);
    }

    /// Returns true if the peer's outage needs a warning now, which happens once per outage.
    pub(super) fn take_due(&mut self, raft_id: u64, now: Instant) -> bool {
        let start = self.0.get(&raft_id);
        let is_due = start.is_some_and(|start| now.duration_since(*start) >= WARN_AFTER);
        if is_due {
            self.end(raft_id);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_outage_gets_a_warning_and_only_one() {
        let start = Instant::now();
        let mut outages = Outages::default();
        outages.begin(1, start);
        outages.begin(2, start);
        assert!(!outages.take_due(1, start + WARN_AFTER / 2));

        outages.end(2);
        assert!(!outages.take_due(2, start + WARN_AFTER));
        assert!(outages.take_due(1, start + WARN_AFTER));
        assert!(!outages.take_due(1, start + WARN_AFTER * 2));
    }
}
