//! Recent task failures per service revision and node.
//!
//! A node on which a revision keeps failing ranks last for that revision, but is never excluded.
//! Memory is bounded by a cap per node and revision, and by expiry.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

/// Period for which a failure counts.
const WINDOW: Duration = Duration::from_secs(5 * 60);

/// Number of failures within [`WINDOW`] at which a node is ranked last.
pub(crate) const THRESHOLD: usize = 5;

/// Maximum failures recorded per node and revision.
const FAILURES_MAX: usize = 100;

/// A service ID and spec version. The version is 0 for tasks without one.
pub(crate) type ServiceVersion = (Arc<str>, u64);

/// The times of recent failures, by service revision and then by node ID.
#[derive(Debug, Default, Clone)]
pub struct RecentFailures {
    versions: HashMap<ServiceVersion, HashMap<Arc<str>, VecDeque<Instant>>>,
    last_purge: Option<Instant>,
}

impl RecentFailures {
    /// Records that a task failed or was rejected on a node.
    pub fn record(&mut self, version: ServiceVersion, node_id: &Arc<str>, now: Instant) {
        self.purge(now);

        let service = Arc::clone(&version.0);
        let nodes = self.versions.entry(version).or_default();
        let failures = nodes.entry(Arc::clone(node_id)).or_default();
        drop_expired(failures, now);
        failures.push_back(now);
        if failures.len() > FAILURES_MAX {
            failures.pop_front();
        }

        if failures.len() == THRESHOLD {
            warn!(
                node = &**node_id,
                service = &*service,
                "tasks keep failing on a node; preferring other nodes"
            );
        }
    }

    /// Returns the failure count of each node that has at least [`THRESHOLD`] recent failures.
    pub(crate) fn faulty_nodes(
        &self,
        version: &ServiceVersion,
        now: Instant,
    ) -> HashMap<Arc<str>, usize> {
        let nodes = self.versions.get(version).into_iter().flatten();
        let counts = nodes.map(|(node_id, failures)| {
            let recent = failures.iter().filter(|at| is_recent(**at, now));
            (Arc::clone(node_id), recent.count())
        });
        counts.filter(|(_, count)| *count >= THRESHOLD).collect()
    }

    /// Drops expired failures, at most once per [`WINDOW`].
    fn purge(&mut self, now: Instant) {
        let last_purge = *self.last_purge.get_or_insert(now);
        if now.duration_since(last_purge) < WINDOW {
            return;
        }

        self.last_purge = Some(now);
        self.versions.retain(|_, nodes| {
            nodes.retain(|_, failures| {
                drop_expired(failures, now);
                !failures.is_empty()
            });
            !nodes.is_empty()
        });
    }
}

fn is_recent(at: Instant, now: Instant) -> bool {
    now.duration_since(at) < WINDOW
}

fn drop_expired(failures: &mut VecDeque<Instant>, now: Instant) {
    while failures.front().is_some_and(|at| !is_recent(*at, now)) {
        failures.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_failures_of_the_same_version_count() {
        let start = Instant::now();
        let node: Arc<str> = "node".into();
        let version = |number| (Arc::from("service"), number);
        let mut failures = RecentFailures::default();
        for seconds in 0..5 {
            assert!(failures.faulty_nodes(&version(1), start).is_empty());
            failures.record(version(1), &node, start + Duration::from_secs(seconds));
        }
        let now = start + Duration::from_secs(10);
        assert_eq!(failures.faulty_nodes(&version(1), now).get(&node), Some(&5));
        assert!(failures.faulty_nodes(&version(2), now).is_empty());
        // The first failure expires, which leaves the node below the threshold.
        let later = start + WINDOW;
        assert!(failures.faulty_nodes(&version(1), later).is_empty());
        // Recording purges the expired failures of version 1.
        failures.record(version(2), &node, start + 3 * WINDOW);
        assert_eq!(failures.versions.len(), 1);
    }
}
