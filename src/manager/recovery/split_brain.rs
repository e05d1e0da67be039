//! Whether a group that is to be given up, or was, lives on.
//!
//! `--force-new-cluster` is for the last manager of a cluster. If others go on without it, or are recovered in the same
//! way, there are two clusters with one identity, and nodes and tasks go back and forth between them. So the members that
//! would be struck off are asked first: nobody has to answer, but one that knows a leader is reason enough to refuse. Two
//! recoveries at the same time cannot see each other beforehand; they look for each other afterwards, and tell.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::duplicate_member;
use crate::api::types::RaftMember;
use crate::identity::SecurityConfig;
use crate::manager::{ManagerConfig, ManagerError};
use crate::raft::Handle;
use crate::storage::Store;
use crate::storage::log::{FORCED_MARKER, LogError, RESTORED_MARKER, RaftLog};

/// Between two questions before a recovery.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(200);
/// Pause after the first look for another recovery; doubles up to the second one.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The members that this start is to strike off. A restored backup leaves its old group alone.
pub(crate) fn lost(
    config: &ManagerConfig,
    log: &RaftLog,
    store: &Store,
) -> Result<Vec<RaftMember>, LogError> {
    let Some(own) = log.identity().filter(|_| config.force_new_cluster) else {
        return Ok(Vec::new());
    };
    if log.marker(FORCED_MARKER)?.is_some() || log.marker(RESTORED_MARKER)?.is_some() {
        return Ok(Vec::new());
    }
    let mut members = store.membership().members;
    members.retain(|member| member.raft_id != own.raft_id);
    Ok(members)
}

/// Fails if some of these members still have a leader. Those that have just lost theirs need two election timeouts to
/// notice.
pub(crate) async fn check(config: &ManagerConfig, lost: &[RaftMember]) -> Result<(), ManagerError> {
    let until = Instant::now() + config.raft_tick * config.election_ticks * 2;
    while let Some(addr) = led(&config.security, lost).await {
        if Instant::now() >= until {
            return Err(ManagerError::GroupLives(addr));
        }
        tokio::time::sleep(ASK_AGAIN_AFTER).await;
    }
    Ok(())
}

/// The address of one of these members that knows a leader.
async fn led(security: &SecurityConfig, members: &[RaftMember]) -> Option<String> {
    let asking = members.iter().map(|member| async move {
        let found = duplicate_member::ask(security, &member.addr).await?;
        let is_led = found.node_id == member.node_id && found.leader != 0;
        is_led.then(|| member.addr.clone())
    });
    join_all(asking).await.into_iter().flatten().next()
}

/// Looks for another cluster among the members that were struck off, until all have joined this one or `stop`.
pub(crate) async fn watch(
    security: Arc<SecurityConfig>,
    member: Handle,
    mut lost: Vec<RaftMember>,
    stop: CancellationToken,
) {
    let (mut pause, mut before) = (PAUSE_MIN / 2, None);
    loop {
        let book = member.book();
        lost.retain(|old| book.members().all(|now| now.node_id != old.node_id));
        if lost.is_empty() {
            return;
        }
        let found = led(&security, &lost).await;
        pause = match &found {
            // One that comes back with its old data learns within a moment that it was struck off.
            Some(_) if found != before => PAUSE_MIN,
            Some(addr) => {
                tracing::error!(
                    addr,
                    "a manager that --force-new-cluster has struck off leads a cluster of its own, with the identity \
                     of this one: nodes and tasks go back and forth between the two. Decide which one stays; stop the \
                     managers of the other and start them with --rejoin and the --join-addr of one that stays"
                );
                PAUSE_MAX
            }
            None => (pause * 2).min(PAUSE_MAX),
        };
        before = found;
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
        }
    }
}
