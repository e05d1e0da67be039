//! Checks of the raft group: its quorum, elections, links and members.

use super::{CLUSTER, Checks, critical_if};
use crate::api::admin::{Fault, MemberStatus, StatusResponse};
use crate::api::findings::Severity::{Critical, Warning};
use crate::raft::contact::{self, is_silent};
use crate::raft::{QuorumStatus, RECENT_MINUTES, Voter, check_removal};
use crate::services::model::remedy::{ManagerRemedy, Rejoin, Remedy};
use crate::services::monitor::facts::Manager;
use crate::services::monitor::kinds::Kind;

/// Time without a leader that is tolerated: longer than an election takes, even on slow disks.
const LEADERLESS_SECS_MAX: u64 = 30;
/// Number of recent elections that is tolerated beyond one per manager, which resetting each host
/// in turn can cause.
const EXTRA_ELECTIONS_MAX: usize = 1;
/// Time after which a demotion counts as deferred although enough managers are reachable. It
/// normally takes less than a second.
const DEMOTION_SECS_MAX: i64 = 5;
/// The same with autolock, where the host's Engine must first get a new key.
const AUTOLOCK_DEMOTION_SECS_MAX: i64 = 30;

const JOINING: &str = "this manager has no vote, because it is still joining or has been demoted";

/// Returns true if this manager's data is damaged, and the healthy managers are a quorum. After a
/// return to a VM snapshot, for example, this manager ignores the leader that the others have.
pub(super) fn is_left_out(checks: &Checks<'_>) -> bool {
    let status = &checks.facts.local.status;
    let mut voters = status.members.iter().filter(|member| !member.learner);
    let is_healthy = |voter: &MemberStatus| voter.reachable && !voter.damaged;
    QuorumStatus::of(voters.clone().map(is_healthy)).has_quorum()
        && voters.any(|voter| voter.raft_id == status.raft_id && voter.damaged)
}

/// Returns whether the reachable voters that have not diverged are a quorum.
fn has_quorum_without_diverged(checks: &Checks<'_>) -> bool {
    let members = &checks.facts.raft_status().members;
    let voters = members.iter().filter(|member| !member.learner);
    let counted = voters.map(|voter| voter.reachable && !checks.facts.is_diverged(voter.raft_id));
    QuorumStatus::of(counted).has_quorum()
}

/// Returns why this manager cannot tell yet whether the others have a leader, if that is so.
fn reason_to_wait(status: &StatusResponse) -> Option<&'static str> {
    let voters = status.members.iter().filter(|member| !member.learner);
    let may_have_quorum = QuorumStatus::of(voters.map(|voter| !voter.stopped)).has_quorum();

    if contact::is_joining(status) {
        Some(JOINING)
    } else if contact::is_starting(status) && may_have_quorum {
        Some("this manager is starting, and has not heard from all other managers yet")
    } else {
        None
    }
}

/// Reports the managers about which other checks hold back their findings. Without this finding,
/// `doctor --quiet` would pass on a cluster that it could not check.
pub(super) fn check_start(checks: &mut Checks<'_>, manager: &Manager) {
    let facts = checks.facts;
    let name = facts.node_name(&manager.status.node_id);
    let is_local = manager.status.node_id == facts.local.status.node_id;

    // Another manager that joins is a learner, on which nothing depends yet.
    let message = if is_local && contact::is_joining(&manager.status) {
        JOINING.to_owned()
    } else if facts.is_starting(manager) {
        format!("manager {name} is starting, and cannot be checked yet")
    } else {
        return;
    };
    let fix = [ManagerRemedy::AwaitStart];
    checks.add(Kind::ManagerStarting, Warning, name, message, fix);
}

/// Returns the cause of a missing leader, and the remedies.
pub(super) fn no_leader(checks: &Checks<'_>) -> (Kind, String, Vec<ManagerRemedy>) {
    use ManagerRemedy::{CheckLink, CompareStatuses, Recover, StartMissing};

    let raft = checks.facts.raft_status();
    if let Some(cause) = reason_to_wait(raft) {
        let fix = checks.obstacle_fix.clone();
        let fix = fix.unwrap_or_else(|| vec![ManagerRemedy::AwaitStart]);
        return (Kind::ManagerStarting, cause.to_owned(), fix);
    }
    if is_left_out(checks)
        && let Some(fix) = checks.obstacle_fix.clone()
    {
        let cause = "this manager follows no leader, because its data is damaged";
        return (Kind::ManagerCutOff, cause.to_owned(), fix);
    }

    // A majority may be reachable and still elect nobody, if it depends on a diverged manager.
    let quorum = QuorumStatus::from(raft);
    let mut voters = raft.members.iter().filter(|member| !member.learner);
    if quorum.has_quorum()
        && !has_quorum_without_diverged(checks)
        && let Some(diverged) = voters
            .clone()
            .find(|voter| voter.reachable && voter.diverged)
    {
        let cause = format!(
            "the managers have not elected a leader, and {}, which may have the latest writes, \
             cannot lead because its data differs: {quorum}",
            diverged.name
        );
        let addr = diverged.addr.clone();
        let fix = vec![StartMissing, ManagerRemedy::RecoverDiverged { addr }];
        return (
            Kind::QuorumLost,
            cause,
            checks.obstacle_fix.clone().unwrap_or(fix),
        );
    }

    // Managers that are only silent may have a leader of their own, beyond a broken link.
    let may_have_leader = checks.obstacle_fix.is_none()
        && QuorumStatus::of(voters.clone().map(|voter| !voter.stopped)).has_quorum();
    let (kind, cause, mut fix) = if may_have_leader && voters.any(is_silent) {
        (
            Kind::ManagerCutOff,
            "this manager reaches no leader, and may be cut off",
            vec![CheckLink],
        )
    } else if quorum.has_quorum() {
        (
            Kind::QuorumLost,
            "the managers have not elected a leader",
            vec![CompareStatuses],
        )
    } else {
        (Kind::QuorumLost, "the managers have no quorum", Vec::new())
    };

    // A known obstacle, such as a locked manager, has a remedy that replaces the general ones.
    if !quorum.has_quorum() {
        fix.extend([StartMissing, Recover]);
    }
    let fix = checks.obstacle_fix.clone().unwrap_or(fix);
    (kind, format!("{cause}: {quorum}"), fix)
}

pub(super) fn check_quorum(checks: &mut Checks<'_>) {
    let facts = checks.facts;
    let raft = facts.raft_status();
    let quorum = QuorumStatus::from(raft);
    let is_electing = quorum.has_quorum() && raft.leaderless_seconds <= LEADERLESS_SECS_MAX;
    let has_leader = facts
        .managers()
        .any(|manager| manager.status.leader_raft_id != 0);
    if quorum.voters > 0 && !has_leader && !is_electing && reason_to_wait(raft).is_none() {
        let (kind, message, fix) = no_leader(checks);
        checks.add(kind, Critical, CLUSTER, message, fix);
    }
}

/// Returns whether `member`, from the status of one manager, is silent to that manager but is
/// known to run.
fn is_beyond_broken_link(checks: &Checks<'_>, member: &MemberStatus) -> bool {
    let mut views = checks
        .facts
        .managers()
        .flat_map(|manager| &manager.status.members);
    is_silent(member) && views.any(|view| view.raft_id == member.raft_id && view.reachable)
}

pub(super) fn check_links(checks: &mut Checks<'_>, status: &StatusResponse) {
    let from = checks.facts.node_name(&status.node_id);
    for member in &status.members {
        if is_beyond_broken_link(checks, member) && !checks.facts.is_contact_pending(status, member)
        {
            let MemberStatus { name, addr, .. } = member;
            let message =
                format!("manager {from} cannot reach manager {name} at {addr}, which is running");
            let fix = [ManagerRemedy::CheckLink];
            checks.add(Kind::LinkBroken, Warning, name, message, fix);
        }
    }
}

pub(super) fn check_disk_speed(checks: &mut Checks<'_>, status: &StatusResponse) {
    if !status.slow_disk {
        return;
    }

    let facts = checks.facts;
    let name = facts.node_name(&status.node_id);
    let message = format!(
        "the disk of manager {name} is slow: each fsync takes seconds, and the slowest took {} ms",
        status.slowest_recent_fsync_ms
    );
    let fix = [ManagerRemedy::RelieveDisk];
    checks.add(Kind::SlowDisk, Warning, name, message, fix);
}

pub(super) fn check_elections(checks: &mut Checks<'_>) {
    let facts = checks.facts;
    let counts = facts
        .managers()
        .map(|manager| manager.status.recent_elections);
    let count = counts.max().unwrap_or(0) as usize;
    if count <= facts.raft_status().members.len() + EXTRA_ELECTIONS_MAX {
        return;
    }

    let fsyncs = facts.managers().map(|Manager { status, .. }| {
        let name = facts.node_name(&status.node_id);
        match status.slowest_recent_fsync_ms {
            0 => format!("unknown on {name}"),
            ms => format!("{ms} ms on {name}"),
        }
    });
    let message = format!(
        "the managers have elected {count} leaders in {RECENT_MINUTES} minutes; the slowest \
         fsync was {}",
        fsyncs.collect::<Vec<_>>().join(", ")
    );
    let fix = [
        ManagerRemedy::FindCauseOfElections,
        ManagerRemedy::LengthenTick,
    ];
    checks.add(Kind::FrequentElections, Warning, CLUSTER, message, fix);
}

pub(super) fn check_member(checks: &mut Checks<'_>, member: &MemberStatus) {
    let raft = checks.facts.raft_status();
    let MemberStatus { name, addr, .. } = member;
    let manager = format!("manager {name} at {addr}");
    let is_other_side = raft.split_brain.iter().any(|peer| peer.addr == *addr);

    // Report the member's fault. Plain unreachability is left out if a split brain, a broken link
    // or a start already explains it.
    match member.fault() {
        Fault::None if member.reachable || member.learner || is_other_side => {}
        Fault::None if is_beyond_broken_link(checks, member) => {}
        Fault::None if checks.facts.is_contact_pending(raft, member) => {}
        Fault::None => {
            let (unit, cli) = if member.engine {
                ("docker", "docker swarm")
            } else {
                ("swarmd", "swarmctl")
            };
            let mut fix = vec![Remedy::from(if raft.autolock {
                ManagerRemedy::StartAndUnlock { unit, cli }
            } else {
                ManagerRemedy::Start { unit }
            })];

            // A demotion is a write, so suggest it only if there is a leader.
            if raft.leader_raft_id != 0 {
                let id = member.host_id.clone();
                fix.push(Remedy::DemoteNode { id });
            }

            let message = format!("{manager} is unreachable");
            checks.add(Kind::ManagerUnreachable, Warning, name, message, fix);
        }
        Fault::Locked => {
            let message = format!("{manager} is locked");
            let fix = vec![ManagerRemedy::UnlockPeer { addr: addr.clone() }];
            checks.add_obstacle(Kind::PeerLocked, Warning, name, message, fix);
        }
        Fault::DiskFull => {
            let message = format!("{manager} is waiting for disk space");
            let fix = vec![ManagerRemedy::FreeSpace {
                manager: addr.clone(),
            }];
            checks.add_obstacle(Kind::DiskFull, Warning, name, message, fix);
        }
        // `check_consistency` reports this member.
        Fault::Storage if member.diverged => {}
        Fault::Storage => {
            let message = format!("{manager}: {}", member.storage_error);
            let fix = if let Some(dir) = &member.damaged_dir {
                ManagerRemedy::RejoinIfLasting {
                    addr: addr.clone(),
                    rejoin: Rejoin {
                        state_dir: dir.into(),
                        ..checks.rejoin(None)
                    },
                }
            } else {
                ManagerRemedy::Repair { addr: addr.clone() }
            };
            checks.add_obstacle(Kind::StorageFault, Warning, name, message, vec![fix]);
        }
        Fault::Untrusted => report_untrusted(checks, name, &manager, addr),
    }
}

pub(super) fn report_untrusted(checks: &mut Checks<'_>, subject: &str, manager: &str, addr: &str) {
    let message = format!(
        "{manager} is running, but TLS fails because a certificate has expired or predates a \
         root CA rotation"
    );
    let fix = vec![ManagerRemedy::CompareStatusWith { addr: addr.into() }];
    checks.add_obstacle(Kind::Untrusted, Warning, subject, message, fix);
}

/// Reports a demotion that waits because the remaining managers would have no quorum.
pub(super) fn check_demotion(checks: &mut Checks<'_>, member: &MemberStatus) {
    let Some(seconds) = member.demotion_seconds else {
        return;
    };

    // Without a leader, the lost quorum is the problem to report.
    let raft = checks.facts.raft_status();
    if raft.leader_raft_id == 0 {
        return;
    }

    let voters = raft.members.iter().filter(|member| !member.learner);
    let voters = voters.map(|voter| Voter {
        raft_id: voter.raft_id,
        reachable: voter.reachable,
        faulty: voter.fault() == Fault::Storage,
    });
    let seconds_max = if raft.autolock {
        AUTOLOCK_DEMOTION_SECS_MAX
    } else {
        DEMOTION_SECS_MAX
    };
    let (cause, action) = match check_removal(voters, member.raft_id) {
        Err(shortage) => (shortage.to_string(), ManagerRemedy::AddVoters),
        // The leader's check is stricter: it counts only the voters that have caught up.
        Ok(()) if seconds > seconds_max => (
            "a remaining manager is still catching up, or has not verified its data".into(),
            ManagerRemedy::AwaitCatchUp,
        ),
        Ok(()) => return,
    };

    let name = &member.name;
    let id = member.host_id.clone();
    let message = format!("demotion of manager {name} is deferred: {cause}");
    let fix = [action.into(), Remedy::CancelDemotion { id }];
    checks.add(Kind::DemotionDeferred, Warning, name, message, fix);
}

pub(super) fn check_replication(checks: &mut Checks<'_>, member: &MemberStatus) {
    let raft = checks.facts.raft_status();
    let name = &member.name;

    // A storage fault, such as a full disk, has a finding that gives the cause.
    let is_explained = member.fault() == Fault::Storage && !member.diverged;
    if member.reachable && !member.learner && member.stalled && !is_explained {
        let voters = raft.members.iter().filter(|member| !member.learner);
        let storing = QuorumStatus::of(voters.map(|voter| voter.reachable && !voter.stalled));
        let severity = critical_if(!storing.has_quorum());
        let message = format!("manager {name} responds, but stores no new log entries");
        let fix = [ManagerRemedy::CheckFollower];
        checks.add(Kind::FollowerLag, severity, name, message, fix);
    }

    // A member's tick is 0 until it has been contacted. Versions differ in their default tick, so
    // only managers of one version are compared.
    let tick = member.raft_tick_ms;
    if let Some(own) = raft.members.iter().find(|own| own.raft_id == raft.raft_id)
        && ![0, own.raft_tick_ms].contains(&tick)
        && member.version == own.version
    {
        let message = format!(
            "raft ticks differ: {tick} ms on {name}, {} ms on {}",
            own.raft_tick_ms, own.name
        );
        let fix = [ManagerRemedy::AlignTicks];
        checks.add(Kind::TicksDiffer, Warning, name, message, fix);
    }
}

pub(super) fn check_consistency(checks: &mut Checks<'_>) {
    let facts = checks.facts;
    if !facts.states_differ() {
        return;
    }

    let diverged: Vec<&MemberStatus> = facts
        .raft_status()
        .members
        .iter()
        .filter(|member| facts.is_diverged(member.raft_id))
        .collect();
    let Some(first) = diverged.first() else {
        let message = "the managers hold different data: no majority agrees";
        let fix = [ManagerRemedy::CompareBackups];
        checks.add(Kind::StateDiverged, Critical, CLUSTER, message, fix);
        return;
    };

    // A manager that rejoins gives up its vote, so the others must be a quorum without it.
    let mut fix = Vec::new();
    if !has_quorum_without_diverged(checks) {
        fix.push(ManagerRemedy::AddVoters);
    }

    // Each manager may have a different state directory. The leader learns a diverged manager's
    // directory only some time after marking it, so prefer that manager's own response.
    let mut rejoin = checks.rejoin(None);
    if let Some(manager) = facts.manager(&first.node_id) {
        rejoin.state_dir = manager.status.state_dir.clone().into();
        rejoin.is_systemd_unit = manager.status.systemd_unit;
    } else if let Some(dir) = &first.damaged_dir {
        rejoin.state_dir = dir.into();
    }
    fix.push(ManagerRemedy::RejoinDiverged { rejoin });

    let names: Vec<&str> = diverged.iter().map(|member| member.name.as_str()).collect();
    let message = format!(
        "the managers hold different data: the majority differs from {}",
        names.join(", ")
    );
    checks.add(Kind::StateDiverged, Critical, CLUSTER, message, fix);
}
