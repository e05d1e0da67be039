//! Periodic database checkpoints, which implement the `KeepOldSnapshots` raft setting.
//!
//! A checkpoint is taken on the blocking pool every `SnapshotInterval` applied entries. When disk
//! space runs low the oldest are deleted, well before the manager would have to reject writes.
//! Failures are logged and retried.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::api::types::RaftConfig;
use crate::runtime::blocking;
use crate::services::bootstrap::default_cluster;
use crate::storage::Store;
use crate::storage::backup::checkpoints::{Checkpoints, KEPT_MAX};
use crate::storage::backup::{BackupError, require_reserve};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// The checkpoint settings from the cluster spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Policy {
    /// Number of checkpoints to retain. 0 disables them.
    keep: usize,
    /// Applied entries between checkpoints. 0 disables them.
    interval: u64,
}

impl From<&RaftConfig> for Policy {
    fn from(config: &RaftConfig) -> Policy {
        Policy {
            keep: config.keep_old_snapshots.min(KEPT_MAX) as usize,
            interval: config.snapshot_interval,
        }
    }
}

/// The next action on the checkpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Nothing,
    Create,
    /// Delete the oldest checkpoints until this many remain.
    KeepNewest(usize),
}

/// Chooses the next action. `applied` is the store's applied index, `newest` that of the newest
/// checkpoint, and `count` the number of checkpoints.
fn next_step(
    policy: Policy,
    applied: u64,
    (newest, count): (Option<u64>, usize),
    has_disk_space: bool,
) -> Step {
    if count > policy.keep {
        return Step::KeepNewest(policy.keep);
    }
    if !has_disk_space {
        return count.checked_sub(1).map_or(Step::Nothing, Step::KeepNewest);
    }
    let entries_since = applied.saturating_sub(newest.unwrap_or(0));
    if policy.keep > 0 && policy.interval > 0 && entries_since >= policy.interval {
        Step::Create
    } else {
        Step::Nothing
    }
}

/// The background task that maintains a manager's checkpoints.
pub struct CheckpointKeeper {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl CheckpointKeeper {
    /// Starts the task. Free space is measured on the file system of `state_dir`.
    pub fn start(
        checkpoints: Arc<Checkpoints>,
        store: Store,
        state_dir: PathBuf,
    ) -> CheckpointKeeper {
        let stop = CancellationToken::new();
        let task = tokio::spawn(run(checkpoints, store, state_dir, stop.clone()));
        CheckpointKeeper { stop, task }
    }

    /// Stops the task and waits until it has released the store.
    pub async fn stop(self) {
        self.stop.cancel();
        if let Err(error) = self.task.await {
            tracing::error!(%error, "checkpoint task failed");
        }
    }
}

async fn run(
    checkpoints: Arc<Checkpoints>,
    store: Store,
    state_dir: PathBuf,
    stop: CancellationToken,
) {
    let mut delay = POLL_INTERVAL;
    while let Some(()) = stop.run_until_cancelled(tokio::time::sleep(delay)).await {
        delay = POLL_INTERVAL;
        let Ok(Some(cluster)) = store.view(default_cluster) else {
            continue;
        };
        let has_disk_space = require_reserve(&state_dir, 0).is_ok();
        let next = next_step(
            cluster.spec().raft().into(),
            store.applied(),
            checkpoints.newest_and_count(),
            has_disk_space,
        );
        if next == Step::Nothing {
            continue;
        }
        let (checkpoints, store) = (checkpoints.clone(), store.clone());
        if let Err(error) = blocking(move || perform(next, &checkpoints, &store)).await {
            tracing::error!(%error, "failed to update checkpoints; will retry");
            delay = RETRY_AFTER;
        }
    }
}

fn perform(step: Step, checkpoints: &Checkpoints, store: &Store) -> Result<(), BackupError> {
    match step {
        Step::Nothing => {}
        Step::Create => {
            let index = checkpoints.take(store)?;
            tracing::info!(index, "created checkpoint");
        }
        Step::KeepNewest(count) => checkpoints.keep_newest(count)?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: Policy = Policy {
        keep: 2,
        interval: 100,
    };

    #[test]
    fn takes_one_per_interval_and_prunes_oldest() {
        // Arguments: applied index, (newest checkpoint's index, checkpoint count), has disk space.
        assert_eq!(next_step(POLICY, 99, (None, 0), true), Step::Nothing);
        assert_eq!(next_step(POLICY, 100, (None, 0), true), Step::Create);
        assert_eq!(next_step(POLICY, 199, (Some(100), 1), true), Step::Nothing);
        assert_eq!(next_step(POLICY, 200, (Some(100), 1), true), Step::Create);
        assert_eq!(
            next_step(POLICY, 300, (Some(300), 3), true),
            Step::KeepNewest(2)
        );
    }

    #[test]
    fn disabled_policy_takes_none() {
        let disabled = Policy::default();
        assert_eq!(
            next_step(disabled, 1000, (Some(300), 1), true),
            Step::KeepNewest(0)
        );
        assert_eq!(next_step(disabled, 1000, (None, 0), true), Step::Nothing);
        let zero_interval = Policy {
            interval: 0,
            ..POLICY
        };
        assert_eq!(
            next_step(zero_interval, 1000, (Some(300), 1), true),
            Step::Nothing
        );
    }

    #[test]
    fn prunes_when_disk_is_low() {
        assert_eq!(
            next_step(POLICY, 900, (Some(300), 2), false),
            Step::KeepNewest(1)
        );
        assert_eq!(next_step(POLICY, 900, (None, 0), false), Step::Nothing);
    }

    #[test]
    fn count_is_capped() {
        let config = RaftConfig {
            keep_old_snapshots: u64::MAX,
            ..Default::default()
        };
        assert_eq!(Policy::from(&config).keep, KEPT_MAX as usize);
    }
}
