//! What a manager's status proves about the other managers.
//!
//! A manager that has just started has reached no peer yet, so its status looks like that of the
//! last survivor of an outage. Taking it at its word would advise a forced recovery after every
//! `systemctl reload swarmd`. For the first [`START_PERIOD`], a silent peer is therefore neither
//! reachable nor unreachable. A peer that refuses connections has given an answer, and counts as
//! unreachable at once.
//!
//! The rules read only fields that every version reports, so they also hold for the status of an
//! older manager during an upgrade.

use std::time::Duration;

use crate::api::admin::{Fault, MemberStatus, StatusResponse};

/// The time for which a manager that has started waits for its peers. It allows for a network that
/// comes up late in a boot, and is shorter than a finding must last to cause a notification.
pub const START_PERIOD: Duration = Duration::from_secs(12);

/// Returns whether a voter is unreachable for no known reason.
pub fn is_silent(member: &MemberStatus) -> bool {
    !member.reachable && !member.stopped && !member.learner && member.fault() == Fault::None
}

/// Returns whether the manager is within its [`START_PERIOD`].
pub fn has_just_started(status: &StatusResponse) -> bool {
    runs_raft(status) && status.uptime_seconds < START_PERIOD.as_secs()
}

/// Returns whether the manager runs without a vote. Until it has caught up, its list of members is
/// empty or out of date. This also holds for the moment between a demotion and the manager's stop.
pub fn is_joining(status: &StatusResponse) -> bool {
    let is_own_vote = |member: &MemberStatus| member.raft_id == status.raft_id && !member.learner;
    runs_raft(status) && !status.members.iter().any(is_own_vote)
}

/// Returns whether the manager cannot tell yet if `member`, from its `status`, is reachable.
pub fn is_awaited(status: &StatusResponse, member: &MemberStatus) -> bool {
    has_just_started(status) && is_silent(member)
}

/// Returns whether the manager has just started, and has yet to hear from a peer or to join.
pub fn is_starting(status: &StatusResponse) -> bool {
    has_just_started(status) && (is_joining(status) || status.members.iter().any(is_silent))
}

/// Returns false for the status of a locked manager, and for that of a plan's copy of the cluster.
fn runs_raft(status: &StatusResponse) -> bool {
    status.raft_id != 0
}
