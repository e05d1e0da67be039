//! The check for managers of this cluster that run in another recovery epoch.

use super::{CLUSTER, Checks};
use crate::api::admin::{KeepReason, SplitBrainPeer};
use crate::api::findings::Severity::Critical;
use crate::api::time::rfc3339_secs;
use crate::services::model::remedy::ManagerRemedy;
use crate::services::monitor::facts::Manager;
use crate::services::monitor::kinds::Kind;

pub(super) fn check_split_brain(checks: &mut Checks<'_>) {
    // Report the most serious peer: one with the same node ID first, and one that was merely left
    // behind last.
    let facts = checks.facts;
    let others = facts
        .managers()
        .flat_map(|manager| &manager.status.split_brain);
    let other = others.min_by_key(|other| (!other.is_same_node, other.left_behind));

    let (kind, cause, mut fix) = if facts.local.status.fenced {
        let mut others = facts
            .managers()
            .flat_map(|manager| &manager.status.split_brain);
        let (cause, fix) = fenced(checks, others.find(|other| !other.left_behind));
        (Kind::Fenced, cause, fix)
    } else if let Some(other) = other {
        unfenced(checks, other)
    } else {
        return;
    };

    // The first remedy is a rejoin, which is refused to a host whose node ID is in use.
    if let Some(turn_off) = same_node_remedy(checks)
        && let Some(rejoin) = fix.first_mut()
    {
        *rejoin = turn_off;
    }

    let message = format!("split brain: {cause}");
    if kind == Kind::PeerLeftBehind {
        // A manager that was left behind has no part in this side's quorum.
        checks.add(kind, Critical, CLUSTER, message, fix);
    } else {
        checks.add_obstacle(kind, Critical, CLUSTER, message, fix);
    }
}

/// Names the host to turn off if one node runs on both sides of a split brain, as when a server
/// comes back after its backup was restored elsewhere.
fn same_node_remedy(checks: &Checks<'_>) -> Option<ManagerRemedy> {
    let local = &checks.facts.local.status;
    let (status, other) = checks.facts.managers().find_map(|Manager { status, .. }| {
        let other = status.split_brain.iter().find(|peer| peer.is_same_node)?;
        Some((status, other))
    })?;

    // A fenced manager needs its own way out, unless it is the host that was replaced.
    let is_local = status.node_id == local.node_id;
    if local.fenced && (!is_local || other.left_behind) {
        return None;
    }

    // Turn off the host on the side that is not kept.
    let reason = describe_keep_reason(other.keep_reason())?;
    if !other.keep {
        return Some(ManagerRemedy::TurnOffSameNode {
            side: "this side".to_owned(),
            reason,
            host: format!("the host at {}", other.addr),
        });
    }

    let host = if is_local {
        "this host".to_owned()
    } else {
        format!("host {}", checks.facts.node_name(&status.node_id))
    };
    let side = format!("the side at {}", other.addr);
    Some(ManagerRemedy::TurnOffSameNode { side, reason, host })
}

/// Returns the cause of this manager's fence, and both ways out.
fn fenced(checks: &Checks<'_>, successor: Option<&SplitBrainPeer>) -> (String, Vec<ManagerRemedy>) {
    let Some(successor) = successor else {
        return (
            "this manager is fenced, because its file safety/fence is damaged".to_owned(),
            vec![ManagerRemedy::StartRecovered, ManagerRemedy::RecoverFenced],
        );
    };

    let addr = &successor.addr;
    let mut cause = format!("this manager is fenced, because the cluster was recovered at {addr}");
    let rejoin = checks.rejoin(Some(addr));
    let rejoin = if successor.unreachable {
        cause += ", which does not respond now";
        ManagerRemedy::RejoinOnceStarted { rejoin }
    } else {
        ManagerRemedy::Rejoin { rejoin }
    };

    let writes = last_writes(checks, successor);
    (
        format!("{cause} ({writes})"),
        vec![rejoin, ManagerRemedy::RecoverFenced],
    )
}

/// Describes a split brain in which this side is not fenced, and names the side to keep.
fn unfenced(checks: &Checks<'_>, other: &SplitBrainPeer) -> (Kind, String, Vec<ManagerRemedy>) {
    let addr = other.addr.clone();
    if other.left_behind {
        let cause = format!("a forced recovery left the manager at {addr} behind");
        let fix = ManagerRemedy::RejoinPeer { addr };
        return (Kind::PeerLeftBehind, cause, vec![fix]);
    }

    let writes = last_writes(checks, other);
    let cause =
        format!("a forced recovery left a separate copy of this cluster at {addr} ({writes})");
    let rejoin = checks.rejoin(Some(&addr));
    let Some(reason) = describe_keep_reason(other.keep_reason()) else {
        let fix = ManagerRemedy::AskOtherSide { rejoin };
        return (Kind::SplitBrain, cause, vec![fix]);
    };

    let fix = if other.keep {
        ManagerRemedy::KeepOtherSide {
            addr,
            reason,
            rejoin,
        }
    } else {
        ManagerRemedy::KeepThisSide { addr, reason }
    };
    (Kind::SplitBrain, cause, vec![fix])
}

fn last_writes(checks: &Checks<'_>, other: &SplitBrainPeer) -> String {
    let [here, there] = [
        checks.facts.local.status.last_write_unix_s,
        other.last_write_unix_s,
    ]
    .map(|time| time.map_or_else(|| "unknown".to_owned(), rfc3339_secs));
    format!("last write here: {here}, there: {there}")
}

/// Says why one side of a split brain should be kept, unless the sides cannot be compared.
fn describe_keep_reason(reason: KeepReason) -> Option<&'static str> {
    match reason {
        KeepReason::Original => Some("the other is a backup that was started as a copy"),
        KeepReason::Leader => Some("only it has a leader"),
        KeepReason::Recovered => Some("it was recovered from the other"),
        KeepReason::EpochId => Some("both were recovered, and its epoch ID breaks the tie"),
        KeepReason::Unknown => None,
    }
}
