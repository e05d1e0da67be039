//! Keeps earlier states of the tables, as the cluster's raft settings ask (`KeepOldSnapshots`).
//!
//! Level-triggered: once a second the wish is compared with what is there. A checkpoint is due when as many
//! entries were applied since the last one as lie between two snapshots of the peer. They are made on a
//! thread that may block, beside the manager's work. When the disk runs low the oldest go first, long before
//! the manager would have to refuse writes. A failure is logged and tried again later.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::api::types::RaftConfig;
use crate::services::leader::bootstrap::default_cluster;
use crate::storage::Store;
use crate::storage::backup::checkpoints::{Checkpoints, KEPT_MAX};
use crate::storage::backup::{BackupError, require_reserve};

/// Time between two looks.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Time until something that failed is tried again.
const RETRY_AFTER: Duration = Duration::from_secs(60);

/// What the cluster asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Wish {
    keep: usize,
    /// Applied entries between two checkpoints; 0 makes none.
    interval: u64,
}

impl From<&RaftConfig> for Wish {
    fn from(config: &RaftConfig) -> Wish {
        Wish {
            keep: config.keep_old_snapshots.min(KEPT_MAX) as usize,
            interval: config.snapshot_interval,
        }
    }
}

/// What is to be done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    Nothing,
    /// Keep the present state as well.
    Take,
    /// So many are to be left.
    KeepNewest(usize),
}

/// The next step, given the newest checkpoint, their number, and whether the disk has room.
fn step(wish: Wish, applied: u64, (newest, count): (Option<u64>, usize), has_room: bool) -> Step {
    if count > wish.keep {
        return Step::KeepNewest(wish.keep);
    }
    if !has_room {
        return match count {
            0 => Step::Nothing,
            _ => Step::KeepNewest(count - 1),
        };
    }
    let since = applied.saturating_sub(newest.unwrap_or(0));
    match wish.keep > 0 && wish.interval > 0 && since >= wish.interval {
        true => Step::Take,
        false => Step::Nothing,
    }
}

/// Looks after the checkpoints of one manager.
pub struct CheckpointKeeper {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl CheckpointKeeper {
    /// `state_dir` tells how much room there is.
    pub fn start(
        checkpoints: Arc<Checkpoints>,
        store: Store,
        state_dir: PathBuf,
    ) -> CheckpointKeeper {
        let stop = CancellationToken::new();
        let task = tokio::spawn(keep(checkpoints, store, state_dir, stop.clone()));
        CheckpointKeeper { stop, task }
    }

    /// Waits for what is under way. Nothing holds on to the store afterwards.
    pub async fn stop(self) {
        self.stop.cancel();
        if let Err(error) = self.task.await {
            tracing::error!(%error, "the keeper of checkpoints ended badly");
        }
    }
}

async fn keep(
    checkpoints: Arc<Checkpoints>,
    store: Store,
    state_dir: PathBuf,
    stop: CancellationToken,
) {
    let mut pause = LOOK_EVERY;
    while stop
        .run_until_cancelled(tokio::time::sleep(pause))
        .await
        .is_some()
    {
        pause = LOOK_EVERY;
        let has_room = require_reserve(&state_dir, 0).is_ok();
        let next = step(
            wish(&store),
            store.applied(),
            checkpoints.newest(),
            has_room,
        );
        if next == Step::Nothing {
            continue;
        }
        let (checkpoints, store) = (checkpoints.clone(), store.clone());
        let work = tokio::task::spawn_blocking(move || take_step(next, &checkpoints, &store));
        if let Err(error) = work.await.unwrap_or(Err(BackupError::Cancelled)) {
            tracing::error!(%error, "cannot keep earlier states as the cluster asks; trying again in a minute");
            pause = RETRY_AFTER;
        }
    }
}

fn take_step(step: Step, checkpoints: &Checkpoints, store: &Store) -> Result<(), BackupError> {
    match step {
        Step::Nothing => {}
        Step::Take => {
            let index = checkpoints.take(store)?;
            tracing::info!(index, "the present state is kept as a checkpoint");
        }
        Step::KeepNewest(count) => checkpoints.keep_newest(count)?,
    }
    Ok(())
}

/// Until there is exactly one cluster object, nothing is kept.
fn wish(store: &Store) -> Wish {
    let Ok(Some(cluster)) = store.view(default_cluster) else {
        return Wish::default();
    };
    let raft = cluster.spec.as_ref().and_then(|spec| spec.raft.as_ref());
    raft.map(Wish::from).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const WISH: Wish = Wish {
        keep: 2,
        interval: 100,
    };

    #[test]
    fn one_is_made_per_interval_and_the_oldest_goes() {
        assert_eq!(step(WISH, 99, (None, 0), true), Step::Nothing);
        assert_eq!(step(WISH, 100, (None, 0), true), Step::Take);
        assert_eq!(step(WISH, 199, (Some(100), 1), true), Step::Nothing);
        assert_eq!(step(WISH, 200, (Some(100), 1), true), Step::Take);
        assert_eq!(step(WISH, 300, (Some(300), 3), true), Step::KeepNewest(2));
    }

    #[test]
    fn without_a_wish_none_are_left() {
        let none = Wish::default();
        assert_eq!(step(none, 1000, (Some(300), 1), true), Step::KeepNewest(0));
        assert_eq!(step(none, 1000, (None, 0), true), Step::Nothing);
        let never = Wish {
            interval: 0,
            ..WISH
        };
        assert_eq!(step(never, 1000, (Some(300), 1), true), Step::Nothing);
    }

    #[test]
    fn they_make_room_before_the_disk_is_full() {
        assert_eq!(step(WISH, 900, (Some(300), 2), false), Step::KeepNewest(1));
        assert_eq!(step(WISH, 900, (None, 0), false), Step::Nothing);
    }

    #[test]
    fn their_number_has_a_bound() {
        let config = RaftConfig {
            keep_old_snapshots: u64::MAX,
            ..Default::default()
        };
        assert_eq!(Wish::from(&config).keep, KEPT_MAX as usize);
    }
}
