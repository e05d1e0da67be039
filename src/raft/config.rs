//! Settings of a raft member.

use crate::api::types::RaftConfig;
use crate::storage::snapshot::Incoming;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Maximum entry bytes per append message, as in SwarmKit. A larger entry is sent alone.
const APPEND_BYTES_MAX: u64 = 65_535;
/// Maximum append messages in flight to one voter.
pub(super) const INFLIGHT_MAX: usize = 256;
/// Uncommitted bytes at which raft-rs would drop proposals. The raft loop stops taking proposals
/// far below it; a limit is set only because raft-rs does not track the uncommitted size otherwise.
const UNCOMMITTED_BYTES_LIMIT: u64 = 256 * 1024 * 1024;
/// Maximum size of the committed entries in one raft-rs `Ready`.
const COMMITTED_BYTES_PER_READY: u64 = 4 * 1024 * 1024;
/// The longest interval between polls; see [`Config::poll_interval`].
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// A callback that receives the cause of a fatal error; see [`Config::on_fatal`].
pub(crate) type OnFatal = Arc<dyn Fn(&str) + Send + Sync>;
/// A callback that describes the corruption found in the state machine so far, if any.
pub(crate) type CorruptionCheck = Arc<dyn Fn() -> Option<String> + Send + Sync>;
/// A blocking callback that checks that this member's files hold an intact copy of everything
/// applied so far. Returns the reason if they do not, or cannot be read.
pub(crate) type Verify = dyn Fn(VerifyScope) -> Result<(), String> + Send + Sync;

/// The files that [`Verify`] checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VerifyScope {
    /// The state machine alone, while the log is known to be corrupt.
    StateMachine,
    /// Everything that the member needs to start again.
    All,
}

/// Settings of one member.
#[derive(Clone)]
pub struct Config {
    /// This member's raft ID, as stored in its log.
    pub raft_id: u64,
    /// The tick interval. Members may differ in it, as during an upgrade.
    pub tick: Duration,
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// Ticks for which a heartbeat may be overdue before a follower gives up its leader.
    pub election_ticks: usize,
    /// Whether the member starts fenced, so that it cannot win an election before its first probe.
    pub is_fenced: bool,
    /// The seed for the delays of campaigns, the raft loop's only source of randomness.
    pub seed: u64,
    /// The directory whose file system is checked for free space.
    pub state_dir: PathBuf,
    /// Free bytes below which clients cannot create objects; 0 disables the check. The default fits
    /// two raft log files and one RocksDB memtable.
    pub reserve_bytes: u64,
    /// Log size in bytes above which the log is compacted early.
    pub log_bytes_max: u64,
    /// How long the applier may make no progress before a leader transfers leadership, and a voter
    /// before it is reported as stalled.
    pub wedge_timeout: Duration,
    /// The election timeouts for which a quorum may store nothing before its leader resigns.
    pub progress_timeouts: f64,
    /// How long a learner may make no progress before the leader removes it.
    pub learner_timeout: Duration,
    /// The receiver of snapshots. Only a sole member can do without one.
    pub incoming: Option<Arc<Incoming>>,
    /// Called after the raft or apply thread failed and the cause was logged. It should not return.
    pub on_fatal: OnFatal,
    /// Called before `on_fatal`, if the failed thread is the apply thread.
    pub on_apply_failure: Arc<dyn Fn() + Send + Sync>,
    /// Called at each poll. A corrupt member reports the fault and, if it leads, transfers
    /// leadership.
    pub corruption: CorruptionCheck,
    /// Called before another copy of the state is given up for this member's: before the leader
    /// removes another member, and before this member drops its corrupt log.
    pub verify: Arc<Verify>,
}

impl Config {
    /// Returns the default settings.
    pub fn new(raft_id: u64, state_dir: PathBuf) -> Config {
        Config {
            raft_id,
            tick: Duration::from_secs(1),
            heartbeat_ticks: 1,
            election_ticks: 10,
            is_fenced: false,
            seed: rand::random(),
            state_dir,
            reserve_bytes: 96 * 1024 * 1024,
            log_bytes_max: 128 * 1024 * 1024,
            wedge_timeout: wedge_timeout(),
            progress_timeouts: 1.5,
            learner_timeout: learner_timeout(),
            incoming: None,
            corruption: Arc::new(|| None),
            verify: Arc::new(|_| Ok(())),
            on_fatal: Arc::new(|_| std::process::abort()),
            on_apply_failure: Arc::new(|| {}),
        }
    }

    pub(super) fn election_timeout(&self) -> Duration {
        self.tick * u32::try_from(self.election_ticks).unwrap_or(1)
    }

    /// Returns the interval of the raft loop's periodic work, which divides a tick evenly.
    pub(super) fn poll_interval(&self) -> Duration {
        let polls = self.tick.as_nanos().div_ceil(POLL_INTERVAL_MAX.as_nanos());
        self.tick / u32::try_from(polls).unwrap_or(u32::MAX).max(1)
    }

    pub(super) fn to_raft_rs(&self, applied: u64) -> raft::Config {
        raft::Config {
            id: self.raft_id,
            // raft-rs counts from the last heartbeat, and its first tick may follow at once. Without
            // these extra ticks, a stall of 8 s could exhaust a timeout of 10 s.
            election_tick: self.election_ticks + self.heartbeat_ticks + 1,
            heartbeat_tick: self.heartbeat_ticks,
            applied,
            max_size_per_msg: APPEND_BYTES_MAX,
            max_inflight_msgs: INFLIGHT_MAX,
            check_quorum: true,
            pre_vote: true,
            max_uncommitted_size: UNCOMMITTED_BYTES_LIMIT,
            max_committed_size_per_ready: COMMITTED_BYTES_PER_READY,
            ..raft::Config::default()
        }
    }
}

/// Returns how long a component with pending work may make no progress before it counts as wedged.
pub(crate) fn wedge_timeout() -> Duration {
    #[cfg(feature = "failpoints")]
    if let Some(timeout) = test_override("SWARM_TEST_WEDGED_AFTER_MS") {
        return timeout;
    }
    Duration::from_secs(30)
}

fn learner_timeout() -> Duration {
    #[cfg(feature = "failpoints")]
    if let Some(timeout) = test_override("SWARM_TEST_LEARNER_TIMEOUT_MS") {
        return timeout;
    }
    Duration::from_secs(60)
}

/// Reads a duration in milliseconds from an environment variable.
#[cfg(feature = "failpoints")]
fn test_override(variable: &str) -> Option<Duration> {
    std::env::var(variable)
        .ok()?
        .parse()
        .ok()
        .map(Duration::from_millis)
}

/// The log retention settings from the cluster object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Retention {
    /// Applied entries between compactions. With 0, only the log's size triggers them.
    pub interval: u64,
    /// Applied entries that are kept for slow followers.
    pub slow_follower_entries: u64,
}

impl Default for Retention {
    /// Returns SwarmKit's defaults.
    fn default() -> Retention {
        Retention {
            interval: 10_000,
            slow_follower_entries: 500,
        }
    }
}

impl From<&RaftConfig> for Retention {
    fn from(config: &RaftConfig) -> Retention {
        Retention {
            interval: config.snapshot_interval,
            // A cluster update that omits this field stores 0.
            slow_follower_entries: match config.log_entries_for_slow_followers {
                0 => Retention::default().slow_follower_entries,
                entries => entries,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_setting_does_not_drop_the_entries_for_slow_followers() {
        for (configured, kept) in [(0, 500), (1, 1)] {
            let config = RaftConfig {
                log_entries_for_slow_followers: configured,
                ..RaftConfig::default()
            };
            assert_eq!(Retention::from(&config).slow_follower_entries, kept);
        }
    }
}
