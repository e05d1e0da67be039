//! Recovery from an archive of Docker's swarm directory.
//!
//! Docker's procedure is to unpack that archive and force a new cluster. A `swarmd` without state
//! then restores the [`mirror`] that it finds there. The restore is complete before the node starts
//! and pairs, because the Engine empties its swarm directory when it leaves or fails to join.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use futures::future::join_all;

use super::pairing::Pairing;
use super::restored_address::{Adopted, adopt_address};
use crate::api::time;
use crate::identity::NodeKey;
use crate::identity::tls::connect::claimed_subject;
use crate::runtime::blocking;
use crate::storage::backup::restore::restore_in;
use crate::storage::backup::{Backup, BackupError, mirror};
use crate::storage::dir::remedy::{Remedy, is_systemd_unit, shell_word};
use crate::storage::dir::safety::PendingPause;
use crate::storage::dir::staging::Staging;
use crate::storage::dir::state_dir::StateDir;

/// The time after which an unresponsive manager counts as lost, as in any forced recovery.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// The most addresses that are probed.
const PROBES_MAX: usize = 64;

/// A verified backup in the Engine's swarm directory. No manager of its cluster responds.
pub(super) struct Archive {
    backup: Backup,
}

impl Archive {
    /// Looks for a backup to restore into `dir`. Fails if there is one, but it is damaged or
    /// encrypted, or a manager of its cluster is running. Changes nothing.
    pub(super) async fn find(pairing: &Pairing, dir: &StateDir) -> anyhow::Result<Option<Archive>> {
        let (swarm_dir, known_managers) = pairing.swarm_dir_and_managers().await?;
        let state_dir = dir.path().to_owned();
        let Some(backup) = blocking(move || open(&swarm_dir, &state_dir)).await? else {
            return Ok(None);
        };

        // The Engine may know of managers that have joined since the backup.
        let members = backup.manifest.members.iter();
        let mut addrs = BTreeSet::from_iter(known_managers);
        addrs.extend(members.map(|member| member.address.clone()));

        let probes = addrs.iter().take(PROBES_MAX);
        let answers =
            join_all(probes.map(|addr| runs_manager(addr, &backup.header.cluster_id))).await;
        for (addr, is_running) in addrs.iter().zip(answers) {
            if is_running {
                bail!(
                    "cannot restore {}: the manager at {addr} still has the cluster's state; join \
                     it with `docker swarm join` or, if it has no quorum, first run `swarmctl \
                     cluster recover` there. Then demote any lost manager that `swarmctl doctor` \
                     names",
                    backup.path.display()
                );
            }
        }
        Ok(Some(Archive { backup }))
    }

    /// Describes the backup and the address that this host would advertise. That takes a trial
    /// restore inside `dir`, which is removed again. Blocks.
    pub(super) fn preview(&self, dir: &StateDir) -> anyhow::Result<String> {
        let (staging, adopted) = self.stage(dir)?;
        Ok(format!(
            "This manager has no state, but Docker's swarm directory holds a backup:\n  {}\nIt was \
             made {} ago. A recovery restores it, and pauses the cluster.\n{}",
            self.backup.path.display(),
            self.age(),
            adopted.advice(staging.path(), &self.backup.manifest)?
        ))
    }

    /// Restores the backup inside `dir`. The caller must commit the result. Blocks.
    pub(super) fn restore(&self, dir: &StateDir) -> anyhow::Result<Staging> {
        tracing::warn!(
            path = %self.backup.path.display(),
            age = %self.age(),
            "restoring the backup in Docker's swarm directory"
        );
        let (staging, _) = self.stage(dir)?;
        Ok(staging)
    }

    fn stage(&self, dir: &StateDir) -> anyhow::Result<(Staging, Adopted)> {
        let backup = &self.backup;
        let ring = NodeKey::of_backup(backup, &[])?.ring()?;
        let staging = restore_in(backup, dir, &ring, &mut |_| ControlFlow::Continue(()))?;
        let adopted = adopt_address(staging.path(), &backup.manifest.addresses())?;

        let pause = PendingPause {
            archive_unix_s: Some(backup.header.created_unix_s),
        };
        pause.write(&StateDir::open(staging.path())?)?;
        Ok((staging, adopted))
    }

    fn age(&self) -> humantime::FormattedDuration {
        let seconds = time::now()
            .seconds
            .saturating_sub(self.backup.header.created_unix_s);
        humantime::format_duration(Duration::from_secs(seconds.max(0).unsigned_abs()))
    }
}

/// Opens and verifies the mirror in `swarm_dir`, if there is one. Blocks.
fn open(swarm_dir: &Path, state_dir: &Path) -> anyhow::Result<Option<Backup>> {
    let Some(listed) = mirror::find(swarm_dir)? else {
        return Ok(None);
    };
    let verified = Backup::open(&listed.path, None).and_then(|backup| {
        backup.verify(&mut |_| ControlFlow::Continue(()))?;
        Ok(backup)
    });

    let damage = match verified {
        Ok(backup) if backup.manifest.locked => {
            return Err(encrypted_error(swarm_dir, state_dir, "--unlock-key-file"));
        }
        Ok(backup) => return Ok(Some(backup)),
        Err(BackupError::NeedsPassphrase { .. }) => {
            return Err(encrypted_error(swarm_dir, state_dir, "--passphrase-file"));
        }
        Err(BackupError::Corrupt { file, reason, .. }) => format!("{file}: {reason}"),
        Err(BackupError::Incomplete { reason, .. }) => reason,
        Err(error) => return Err(error).context("cannot restore Docker's swarm directory"),
    };

    bail!(
        "cannot restore {}: it is damaged or incomplete ({damage}); remove it, and unpack the \
         archive again or unpack an earlier one",
        listed.path.display()
    )
}

/// Returns the error for a mirror whose key `swarm-db restore` takes with `flag`.
fn encrypted_error(swarm_dir: &Path, state_dir: &Path, flag: &str) -> anyhow::Error {
    let source = shell_word(&swarm_dir.to_string_lossy());
    let target = shell_word(&state_dir.to_string_lossy());
    let restore = format!("swarm-db restore {flag} FILE {source} {target}");
    let first = if is_systemd_unit(state_dir) {
        format!("run `systemctl stop swarmd && {restore}`")
    } else {
        format!("with swarmd stopped, run `{restore}`")
    };
    let second = Remedy::StartRestored.advice(state_dir);
    anyhow!("cannot restore the backup in {source}: it is encrypted; {first}, then {second}")
}

/// Returns whether a manager of the cluster answers at `addr`. A manager that is locked or out of
/// space names no cluster, and counts too.
async fn runs_manager(addr: &str, cluster_id: &str) -> bool {
    match tokio::time::timeout(PROBE_TIMEOUT, claimed_subject(addr)).await {
        Ok(Ok(subject)) => subject.organization == cluster_id,
        Ok(Err(error)) => error.not_serving().is_some(),
        Err(_) => false,
    }
}
