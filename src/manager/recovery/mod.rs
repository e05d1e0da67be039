//! What surrounds `--force-new-cluster`: showing beforehand what it would do, and making sure afterwards that
//! it did. The step itself is one durable write (`raft/force.rs`).

pub(super) mod duplicate_member;
pub(super) mod split_brain;

use std::path::Path;
use std::time::Duration;

use zeroize::Zeroizing;

use super::{ManagerConfig, ManagerError, blocking};
use crate::api::types::{Node, RaftMember};
use crate::identity::{Kek, KeyFile, KeyText, UnlockKey};
use crate::raft::{self, ForceOptions, ForcePlan, Handle};
use crate::storage::Store;
use crate::storage::crypto::seal::DekRing;
use crate::storage::log::{FORCED_MARKER, RESTORED_MARKER, RaftLog};
use crate::storage::recovery::{EngineOptions, OpenError, ReadOnlyEngines};
use crate::storage::state_dir::StateDir;

/// Longest wait until a group of one leads itself: it applies what its log holds, and nobody else is asked.
const LEAD_TIMEOUT: Duration = Duration::from_secs(60);

/// What `--force-new-cluster` would do.
#[derive(Debug)]
pub struct Preview {
    pub plan: ForcePlan,
    /// It was done already, so that the flag would do nothing.
    pub done: bool,
    /// The members that would be struck off, with their host names as far as they are known.
    pub lost: Vec<(RaftMember, Option<String>)>,
    /// The last entry that is applied, and the last one of the log.
    pub applied: u64,
    pub last: u64,
}

/// Looks at a stopped manager's state directory and changes nothing. One of the keys has to fit if it is locked.
/// Blocks.
pub fn preview(
    dir: &Path,
    discard_uncommitted: bool,
    keys: &[UnlockKey],
) -> Result<Preview, ManagerError> {
    let dir = StateDir::open_shared(dir).map_err(OpenError::from)?;
    let ring = data_keys(&dir, keys)?;
    let engines = ReadOnlyEngines::open(&dir, &ring, &EngineOptions::default())?;
    let (log, db) = (engines.log?, engines.db?);
    let applied = engines.verdict?.index;
    let store = Store::open(db)?;
    let membership = store.membership();
    // Another address than the present one would only add an entry.
    let own = log.identity().map_or(0, |own| own.raft_id);
    let own = membership.members.iter().find(|known| known.raft_id == own);
    let options = ForceOptions {
        addr: own.map_or("", |own| own.addr.as_str()),
        discard_uncommitted,
    };
    let plan = raft::plan_force(&log, &membership, applied, options)?;
    let hostname = |member: &RaftMember| -> Option<String> {
        let node = store.view(|tx| tx.get::<Node>(&member.node_id)).ok()??;
        Some(node.description.as_ref()?.hostname.clone())
    };
    let lost = plan.forced.removed.iter().map(|raft_id| {
        let member = plan.members.get(raft_id).cloned();
        let member = member.unwrap_or_else(|| RaftMember {
            raft_id: *raft_id,
            ..Default::default()
        });
        let hostname = hostname(&member);
        (member, hostname)
    });
    Ok(Preview {
        lost: lost.collect(),
        done: log.marker(FORCED_MARKER)?.is_some(),
        applied,
        last: log.last_index(),
        plan,
    })
}

/// The data keys in the headers of the node key, without touching the file.
fn data_keys(dir: &StateDir, keys: &[UnlockKey]) -> Result<DekRing, ManagerError> {
    let (text, kek) = opened_key(dir, keys)?;
    let wrong = |reason: String| ManagerError::Key(reason);
    let deks = text.deks(&kek).map_err(|error| wrong(error.to_string()))?;
    deks.ring().map_err(|error| wrong(error.to_string()))
}

/// The node key of a stopped manager, and the one of these keys that opens it.
pub(super) fn opened_key(
    dir: &StateDir,
    keys: &[UnlockKey],
) -> Result<(KeyText, Kek), ManagerError> {
    let path = KeyFile::new(&dir.certificates(), Kek::default()).key_path();
    let wrong = |reason: String| ManagerError::Key(format!("{}: {reason}", path.display()));
    let content = std::fs::read(&path).map(Zeroizing::new);
    let content = content.map_err(|error| wrong(error.to_string()))?;
    let text = KeyText::parse(&content);
    let text = text.ok_or_else(|| wrong("it is not a node key".to_owned()))?;
    let kek = text.fitting(keys);
    let kek = kek.map_err(|error| wrong(format!("{error}; give it with --unlock-key-file")))?;
    Ok((text, kek))
}

/// Strikes the other members off, if that was asked for and has not been done. Asking is remembered, so that
/// a flag that is left in place strikes nobody off who joins later; a start without it forgets. Says whether it
/// was done just now.
pub(super) async fn force(
    config: &ManagerConfig,
    mut log: RaftLog,
    store: &Store,
    addr: &str,
) -> Result<(RaftLog, bool), ManagerError> {
    let discard_uncommitted = config.discard_uncommitted;
    let (wanted, addr) = (config.force_new_cluster, addr.to_owned());
    let (membership, applied) = (store.membership(), store.applied());
    blocking(move || {
        if log.identity().is_none() {
            return match wanted {
                true => Err(ManagerError::NothingToRecover),
                false => Ok((log, false)),
            };
        }
        match log.marker(RESTORED_MARKER)? {
            Some(origin) if !wanted => return Err(ManagerError::Restored(origin)),
            _ => {}
        }
        let done = log.marker(FORCED_MARKER)?;
        let is_due = wanted && done.is_none();
        match (wanted, done) {
            (true, Some(at)) => tracing::warn!(
                "--force-new-cluster was done already at {at}; this is an ordinary start. Start once \
                 without the flag before it is needed again"
            ),
            (true, None) => {
                let forced = raft::force_new_cluster(
                    &mut log,
                    &membership,
                    applied,
                    ForceOptions {
                        addr: &addr,
                        discard_uncommitted,
                    },
                )?;
                tracing::warn!(
                    removed = forced.removed.len(),
                    entries_of_unknown_outcome = forced.uncertain,
                    discarded = discard_uncommitted,
                    "this manager is a group of its own now"
                );
            }
            (false, Some(_)) => log.set_marker(FORCED_MARKER, None)?,
            (false, None) => {}
        }
        Ok((log, is_due))
    })
    .await
}

/// Waits until the member leads, and makes sure that it is the only one.
pub(super) async fn confirm(member: &Handle) -> Result<(), ManagerError> {
    let mut leadership = member.leadership();
    let leads = leadership.wait_for(|state| state.term().is_some());
    let ended = member.ended();
    let wrong = |reason: String| ManagerError::NotForced(reason);
    tokio::select! {
        leads = tokio::time::timeout(LEAD_TIMEOUT, leads) => match leads {
            Ok(Ok(_)) => {}
            _ => return Err(wrong(format!("it does not lead after {} s", LEAD_TIMEOUT.as_secs()))),
        },
        end = ended => {
            end?;
            return Err(wrong("its raft member ended".to_owned()));
        }
    }
    let book = member.book();
    if !book.is_sole_voter(member.raft_id()) {
        return Err(wrong(format!("the group has {} members", book.len())));
    }
    tracing::warn!(
        raft_id = format!("{:x}", member.raft_id()),
        "this manager is the only one of its cluster now: it leads and takes writes. Let others join it"
    );
    Ok(())
}
