//! A temporary cluster of managers on this machine: `swarmd` processes or Docker Engines.
//!
//! The managers share one disk and the same CPUs, so results do not predict multi-host performance.

mod args;
mod engine;
mod manager;
pub mod usage;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use tempfile::TempDir;

use crate::requests::join_tokens;
use crate::timing::retry;
pub use args::{ClusterArgs, sibling_program};
use manager::JoinTarget;
pub use manager::{Manager, unused_loopback_addr};

/// Time allowed for all managers to join and catch up, at startup and after a restart.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(180);

/// A running cluster. Dropping it kills its processes and removes its directory.
pub struct Cluster {
    pub managers: Vec<Manager>,
    dir: TempDir,
}

impl Cluster {
    /// Starts the managers and waits until they have a leader and are caught up.
    pub async fn start(args: &ClusterArgs, manager_count: u8) -> anyhow::Result<Cluster> {
        let dir = tempfile::tempdir_in(&args.dir)
            .with_context(|| format!("cannot create a directory in {}", args.dir.display()))?;
        Cluster::start_in(dir, args, manager_count).await
    }

    /// Like [`Self::start`], in a directory that may already hold the first manager's state.
    pub async fn start_in(
        dir: TempDir,
        args: &ClusterArgs,
        manager_count: u8,
    ) -> anyhow::Result<Cluster> {
        let first = Manager::start(args, Cluster::state_dir(&dir, 0), None).await?;
        let mut cluster = Cluster {
            managers: vec![first],
            dir,
        };
        cluster.wait_healthy().await?;

        for number in 1..manager_count {
            let joiner = cluster.start_joiner(args, number).await?;
            cluster.managers.push(joiner);
        }
        cluster.wait_healthy().await?;
        Ok(cluster)
    }

    /// Returns the state directory of a manager of the cluster in `dir`.
    pub fn state_dir(dir: &TempDir, number: u8) -> PathBuf {
        dir.path().join(number.to_string())
    }

    /// Starts a manager that joins through the first one, without waiting for it to catch up.
    /// `number` names its state directory.
    pub async fn start_joiner(&self, args: &ClusterArgs, number: u8) -> anyhow::Result<Manager> {
        let first = &self.managers[0];
        let target = JoinTarget {
            addr: first.addr.to_string(),
            token: join_tokens(&first.control().await?).await?.manager,
        };
        Manager::start(args, Cluster::state_dir(&self.dir, number), Some(target)).await
    }

    /// Waits until there is a leader and all managers are caught up. Returns the leader's position
    /// in [`Self::managers`].
    pub async fn wait_healthy(&self) -> anyhow::Result<usize> {
        self.wait_leader_with_voters(self.managers.len()).await
    }

    /// Waits for a leader with at least `voters` healthy voters, itself included. Returns its
    /// position in `managers`.
    pub async fn wait_leader_with_voters(&self, voters: usize) -> anyhow::Result<usize> {
        let find_leader = async || {
            for (position, manager) in self.managers.iter().enumerate() {
                if manager.is_healthy_leader(voters).await.unwrap_or(false) {
                    return Ok(position);
                }
            }
            anyhow::bail!("no leader has {voters} healthy voters")
        };
        self.retry(STARTUP_TIMEOUT, find_leader).await
    }

    /// Like [`retry`], but fails early if a manager crashes.
    pub async fn retry<T>(
        &self,
        timeout: Duration,
        attempt: impl AsyncFnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let detect_crash = async {
            loop {
                tokio::time::sleep(Duration::from_secs(1)).await;
                self.managers
                    .iter()
                    .try_for_each(Manager::ensure_not_crashed)?;
            }
        };
        tokio::select! {
            result = retry(timeout, attempt) => result,
            result = detect_crash => result,
        }
    }
}
