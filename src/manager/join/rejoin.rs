//! `--rejoin`: a member whose raft data is damaged, or too old to be trusted, gets a fresh copy from its group.
//!
//! The node keeps its identity and gets another raft ID: with the old one it would break promises that its
//! votes were part of. It asks its group first; the leader strikes the old raft ID off and admits a new one.
//! Only then are the old data moved aside ([`crate::storage::state_dir`]), so that a refusal changes nothing
//! here. Killed between any two steps it can be done again: the leader replaces the raft ID that was never
//! used, and a start that finds no raft data joins by itself.
//!
//! The flag acts once. It is remembered in the new raft data, so that a flag that is left in place does not
//! throw good data away; a start without it forgets.

use std::time::SystemTime;

use super::{JoinGroupError, Joiner};
use crate::api::time;
use crate::api::types::JoinResponse;
use crate::identity::enroll::join::JoinStage;
use crate::manager::{ManagerConfig, ManagerError, StartMode, blocking, join};
use crate::raft::transport::handshake;
use crate::storage::Store;
use crate::storage::crypto::seal::DekRing;
use crate::storage::log::{LogError, RaftLog};
use crate::storage::recovery::{EngineOptions, Engines, OpenError};
use crate::storage::state_dir::{self, StateDir};

/// Says in the log that the member has joined anew.
const REJOINED_MARKER: &str = "rejoined";
/// Rounds over the known managers before it is given up.
const ROUNDS_MAX: usize = 2;

/// Why it was not done.
#[derive(Debug, thiserror::Error)]
pub enum RejoinError {
    #[error(
        "--rejoin is refused and nothing was changed: this manager is the only one of its group, so nobody \
         could give it a copy of the state; if its data is damaged, restore a backup with `swarm-db restore`; if there \
         are two clusters of its identity, name a manager of the other one with --join-addr"
    )]
    Alone,
    #[error("--rejoin was not done and the raft data is as it was: {0}")]
    Group(JoinGroupError),
}

/// What lies in the state directory.
enum Found {
    Nothing,
    /// This start follows one that has joined anew.
    Done,
    Alone,
    /// It can be opened.
    Usable,
    Damaged(OpenError),
}

/// Gets this node another raft ID and moves its raft data aside, if that is asked for and has not been done.
pub(crate) async fn rejoin(
    config: &ManagerConfig,
    ring: &DekRing,
    options: &EngineOptions,
) -> Result<Option<JoinResponse>, ManagerError> {
    if !config.rejoin {
        return Ok(None);
    }
    let (dir, ring, options) = (config.state_dir.clone(), ring.clone(), options.clone());
    match blocking(move || look(&dir, &ring, &options)).await? {
        Found::Nothing => return Ok(None),
        Found::Done => {
            tracing::warn!(
                "--rejoin was done already; this is an ordinary start. Start once without the flag \
                 before it is needed again"
            );
            return Ok(None);
        }
        Found::Alone if config.join_addr.is_none() => return Err(RejoinError::Alone.into()),
        Found::Alone => tracing::warn!("giving up this manager's cluster for that of another one"),
        Found::Usable => tracing::warn!("giving up raft data that can be read, as --rejoin says"),
        Found::Damaged(error) => tracing::warn!(%error, "giving up raft data"),
    }
    let managers = match &config.entry {
        StartMode::Join(managers) => managers.as_slice(),
        StartMode::Bootstrap => &[],
    };
    let node_id = config.security.current().node_id().to_owned();
    let newcomer = Joiner {
        allow_engine_managers: config.allow_engine_managers,
        security: &config.security,
        remote: &config.remote,
        advertise: config.advertise,
        about: handshake::own(&node_id, 0, 0, config.raft_tick),
        stop: &config.stop,
    };
    JoinStage::RaftJoin.begin();
    let joining = join::join(newcomer, managers, ROUNDS_MAX);
    let answer = joining.await.map_err(RejoinError::Group)?;
    let dir = config.state_dir.clone();
    let moved = blocking(move || {
        let now = time::to_system(&time::now()).unwrap_or_else(SystemTime::now);
        Ok(state_dir::set_aside(&dir, now).map_err(OpenError::from)?)
    });
    if let Some(path) = moved.await? {
        tracing::warn!(
            path = %path.display(),
            "the old raft data was moved aside; remove it when this manager has caught up"
        );
    }
    Ok(Some(answer))
}

/// Remembers that it was done, or forgets it when the flag is not given any more.
pub(crate) fn remember(log: &mut RaftLog, wanted: bool) -> Result<(), LogError> {
    match (wanted, log.marker(REJOINED_MARKER)?.is_some()) {
        (true, false) => log.set_marker(REJOINED_MARKER, Some("done")),
        (false, true) => log.set_marker(REJOINED_MARKER, None),
        _ => Ok(()),
    }
}

/// Opens what is there, as an ordinary start would. A disk that is too full to open anything is an error: it
/// is no damage, and a fresh copy would not fit either.
fn look(dir: &StateDir, ring: &DekRing, options: &EngineOptions) -> Result<Found, ManagerError> {
    if !dir.raft().exists() {
        return Ok(Found::Nothing);
    }
    let engines = match Engines::open(dir, ring, options) {
        Ok(engines) => engines,
        Err(error @ OpenError::NoSpace { .. }) => return Err(error.into()),
        Err(error) => return Ok(Found::Damaged(error)),
    };
    let Some(own) = engines.log.identity().map(|identity| identity.raft_id) else {
        return Ok(Found::Nothing);
    };
    if engines.log.marker(REJOINED_MARKER)?.is_some() {
        return Ok(Found::Done);
    }
    let store = Store::open(engines.db.clone())?;
    let members = store.membership().members;
    store.close();
    Ok(match members.as_slice() {
        [only] if only.raft_id == own => Found::Alone,
        _ => Found::Usable,
    })
}
