//! The health checks and their thresholds: a pure function from the cluster's state ([`Facts`]) to
//! *findings*. A finding is a problem with its severity, the object it concerns and a remedy.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;

use super::drivers::{VolumeFacts, VolumeFault};
use super::facts::{Facts, Manager};
use super::kinds::Kind;
use super::workload::{ServiceFacts, WorkloadFacts};
use crate::api::admin::{
    Fault, Finding, KeepReason, MemberStatus, RestorePhase, SplitBrainPeer, StatusResponse,
    Validity,
};
use crate::api::findings::Severity::{self, Critical, Note, Warning};
use crate::api::labels::{MAX_UNAVAILABLE_LABEL, PULL_FIRST_LABEL};
use crate::api::naming::{node_display_name, short_task_name};
use crate::api::task::{has_failed, replicas};
use crate::api::time::{self, rfc3339_secs};
use crate::api::types::TaskState;
use crate::api::types::node_spec::Availability;
use crate::api::types::node_status::State;
use crate::api::{release, stack};
use crate::raft::transport::handshake::{FEATURE_LEVEL_BUDGET, FEATURE_LEVEL_PULL_FIRST};
use crate::raft::{QuorumStatus, RECENT_MINUTES, Voter, check_removal};
use crate::services::model::budget;
use crate::services::model::diagnosis::Diagnosis;
use crate::services::model::facts::Lack;
use crate::services::model::remedy::{
    ManagerRemedy, NodeRef, Quoted, Rejoin, Remedy, Report, Retry, TaskRemedy,
};
use crate::services::model::restore::PAUSED;
use crate::services::model::rollout::policy::Policy;
use crate::services::model::tasks::failures::{self, CRASH_LOOP_FAILURES};
use crate::services::model::variables;
use crate::services::model::wait::Cause;
use crate::services::model::workload::{Phase, Workload, phase_message};
use crate::services::rpc::dispatcher::Duplicate;
use crate::services::server::proxy::NO_LEADER;
use crate::storage::dir::files::parent_of;
use crate::storage::{ReadTx, StoreError};

const MINUTE: i64 = 60;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

/// Time without a leader that is tolerated: longer than an election takes, even on slow disks.
const LEADERLESS_SECS_MAX: u64 = 30;
/// Number of recent elections that is tolerated beyond one per manager, which a rolling restart can
/// cause.
const EXTRA_ELECTIONS_MAX: usize = 1;
/// Time after which a demotion counts as deferred although enough managers are reachable. It
/// normally takes less than a second.
const DEMOTION_SECS_MAX: i64 = 5;
/// Twice the time for which constant deploys can delay a backup.
const UNSAVED_SECS_MAX: i64 = 30 * MINUTE;
const DISK_WARNING_BYTES: u64 = 1 << 30;
/// Backups fail below this much free space. New objects are refused below 96 MiB.
const DISK_CRITICAL_BYTES: u64 = 256 << 20;
/// A certificate is reported once less than this share of its lifetime is left. A healthy node
/// renews before it falls below 20%.
const CERTIFICATE_LEFT_PERCENT: i64 = 15;
/// Maximum advance notice of an expiry, which matters for long-lived certificates such as the root.
const CERTIFICATE_NOTICE_SECS_MAX: i64 = 90 * DAY;
/// Time after a service update during which replicas may have no task, or their tasks no node.
const PENDING_SECS_MAX: i64 = 30;
/// Time beyond its delay for which an update may leave old replicas without making progress.
const UPDATE_IDLE_SECS_MAX: i64 = 10 * 60;
/// With at least this restart delay, successful exits count as periodic runs, not a crash loop.
const PERIODIC_DELAY_SECS: i64 = MINUTE;
/// Maximum findings listed per check. The rest are counted in one additional finding.
pub(super) const FINDINGS_PER_CHECK_MAX: usize = 20;

/// The subject of findings about no particular object.
const CLUSTER: &str = "cluster";

/// Returns the problems in `facts`, critical ones first.
pub(super) fn evaluate(facts: &Facts) -> Vec<Finding> {
    let mut findings = diagnose(facts);
    findings.retain(|finding| finding.severity() > Note);
    findings
}

/// Returns the problems in `facts`, followed by the notes.
pub(super) fn diagnose(facts: &Facts) -> Vec<Finding> {
    run_all(facts).finish()
}

fn run_all(facts: &Facts) -> Checks<'_> {
    let mut checks = Checks::of_group(facts);
    checks.store();
    for manager in facts.managers() {
        checks.disk(manager);
        checks.host(manager);
        checks.stale_address(manager);
        checks.plugins(manager);
        checks.root_passphrase(manager);
        checks.backups(manager);
        checks.notifications(manager);
    }
    checks.certificates();
    checks.nodes();
    checks.copied_nodes();
    checks.old_hosts();
    checks.addresses();
    checks.engine_managers();
    checks.ignored_labels();
    checks.cluster_volumes();
    checks.defaults();
    checks.new_labels();
    checks.budgets();
    checks.socket_mounts();
    checks.backup_settings();
    checks.restore();
    checks.services();
    checks
}

/// A finding, with its remedies as values for the tests that run them.
#[derive(Debug, Clone)]
pub(crate) struct Problem {
    pub finding: Finding,
    #[cfg(test)]
    pub remedies: Vec<Remedy>,
}

/// Returns the problems of the services in `view` at `now`, in Unix seconds.
#[cfg(test)]
pub(crate) fn diagnose_store(view: &ReadTx, now: i64) -> Vec<Problem> {
    let mut facts = Facts {
        workload: WorkloadFacts::read(view, now).unwrap().into(),
        ..Facts::default()
    };
    facts.local.status.leader_raft_id = 1;
    let mut problems = run_all(&facts).problems;
    problems.sort_by_key(|problem| Reverse(problem.finding.severity()));
    problems
}

/// Returns the problems that one manager's status reveals, critical ones first.
pub fn evaluate_status(status: StatusResponse) -> Vec<Finding> {
    Checks::of_group(&status.into()).finish()
}

/// Returns all problems of the nodes, volumes and services in `view`, and the unreachable managers in
/// `status`. Notes and advice on the cluster's settings are left out.
pub(crate) fn evaluate_workload(
    view: &ReadTx,
    status: StatusResponse,
) -> Result<Vec<Finding>, StoreError> {
    let mut facts = Facts::from(status);
    facts.workload = WorkloadFacts::read(view, time::now().seconds)?.into();

    let mut checks = Checks::of_members(&facts);
    checks.nodes();
    checks.copied_nodes();
    checks.cluster_volumes();
    checks.services();

    let findings = checks.problems.into_iter().map(|problem| problem.finding);
    Ok(findings
        .filter(|finding| finding.severity() > Note)
        .collect())
}

/// Returns the error of a manager that has no leader, with the cause and what to do next.
pub(crate) fn explain_no_leader(status: StatusResponse) -> String {
    let facts = Facts::from(status);
    let checks = Checks::of_members(&facts);
    let (_, mut text, fix) = checks.no_leader();
    for Problem { finding, .. } in &checks.problems {
        text += &format!("; {}", finding.message);
    }
    let fix = Vec::from_iter(fix.iter().map(ManagerRemedy::to_string)).join("; ");
    let summary = if checks.is_left_out() {
        "This manager cannot serve the swarm. Use another manager until it is repaired."
    } else {
        NO_LEADER
    };
    format!("{summary} Cause: {text}. Fix: {fix}")
}

struct Checks<'a> {
    facts: &'a Facts,
    problems: Vec<Problem>,
    /// The remedy for the first fault of a manager that is running. While there is one, a lost
    /// quorum may return, and a forced recovery could discard acknowledged writes.
    obstacle_fix: Option<Vec<ManagerRemedy>>,
}

impl Checks<'_> {
    /// Runs the checks that can explain a missing leader.
    fn of_members(facts: &Facts) -> Checks<'_> {
        let mut checks = Checks {
            facts,
            problems: Vec::new(),
            obstacle_fix: None,
        };
        checks.split_brain();
        for member in &facts.raft_status().members {
            checks.member(member);
        }
        for addr in &facts.local.status.untrusted_addrs {
            checks.untrusted(CLUSTER, &format!("the manager at {addr}"), addr);
        }
        checks
    }

    /// Runs the checks that need only the managers' statuses.
    fn of_group(facts: &Facts) -> Checks<'_> {
        let mut checks = Checks::of_members(facts);
        checks.quorum();
        checks.elections();
        checks.consistency();
        for member in &facts.raft_status().members {
            checks.demotion(member);
            checks.replication(member);
        }
        for manager in facts.managers() {
            checks.manager(&manager.status);
            checks.links(&manager.status);
        }
        checks
    }

    /// Adds a finding. `subject` is the affected object.
    fn add(
        &mut self,
        kind: Kind,
        severity: Severity,
        subject: &str,
        message: impl Into<String>,
        fix: impl IntoIterator<Item = impl Into<Remedy>>,
    ) -> &mut Finding {
        let remedies: Vec<Remedy> = fix.into_iter().map(Into::into).collect();
        let names = &self.facts.workload.node_names;
        let finding = Finding {
            check: kind.check().to_owned(),
            severity: severity.to_string(),
            subject: subject.to_owned(),
            message: message.into(),
            fix: Vec::from_iter(remedies.iter().map(|remedy| remedy.text(names))).join("\n"),
            task_error: String::new(),
        };
        let position = self.problems.len();
        self.problems.push(Problem {
            finding,
            #[cfg(test)]
            remedies,
        });
        &mut self.problems[position].finding
    }

    /// Returns the positions of the findings, critical ones first. Within a check the stacks take
    /// turns, so that the findings of one stack cannot displace those of another.
    fn by_priority(&self) -> Vec<usize> {
        let services = self.facts.workload.services.values();
        let stacks = BTreeMap::from_iter(services.map(|it| (it.name(), it.stack())));
        let mut turns: BTreeMap<_, usize> = BTreeMap::new();
        let mut ranks = Vec::new();
        for (position, Problem { finding, .. }) in self.problems.iter().enumerate() {
            let stack = stacks.get(finding.subject.as_str()).copied().flatten();
            let turn = turns.entry((&finding.check, stack)).or_default();
            *turn += 1;
            ranks.push((Reverse(finding.severity()), *turn, position));
        }
        ranks.sort_unstable();
        Vec::from_iter(ranks.into_iter().map(|(_, _, position)| position))
    }

    /// Sorts the findings and applies [`FINDINGS_PER_CHECK_MAX`].
    fn finish(self) -> Vec<Finding> {
        let finding = |position: usize| &self.problems[position].finding;
        let mut by_check: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for position in self.by_priority() {
            by_check
                .entry(&finding(position).check)
                .or_default()
                .push(position);
        }
        let listed = by_check
            .values()
            .flat_map(|all| all.iter().take(FINDINGS_PER_CHECK_MAX));
        let mut listed = Vec::from_iter(listed.copied());
        listed.sort_unstable();
        let mut findings = Vec::from_iter(listed.into_iter().map(finding).cloned());
        for (check, all) in by_check {
            if let Some(omitted @ [first, ..]) = all.get(FINDINGS_PER_CHECK_MAX..) {
                findings.push(Finding {
                    check: check.to_owned(),
                    severity: finding(*first).severity().min(Warning).to_string(),
                    subject: CLUSTER.to_owned(),
                    message: format!("{} more findings of this kind", omitted.len()),
                    fix: ManagerRemedy::FixOthers.to_string(),
                    task_error: String::new(),
                });
            }
        }
        findings.sort_by_key(|finding| Reverse(finding.severity()));
        findings
    }

    /// Adds a finding about a running manager that cannot do its part; see `obstacle_fix`.
    fn add_obstacle(
        &mut self,
        kind: Kind,
        severity: Severity,
        subject: &str,
        message: String,
        fix: Vec<ManagerRemedy>,
    ) {
        self.obstacle_fix.get_or_insert_with(|| fix.clone());
        self.add(kind, severity, subject, message, fix);
    }

    /// Returns the steps by which this manager joins again, through `addr` if that is given.
    fn rejoin(&self, addr: Option<&String>) -> Rejoin {
        let status = &self.facts.local.status;
        Rejoin {
            state_dir: status.state_dir.clone().into(),
            is_systemd_unit: status.systemd_unit,
            addr: addr.cloned(),
        }
    }

    /// Returns true if this manager's data is damaged, and the healthy others are a quorum. After a
    /// return to a VM snapshot, for example, it ignores the leader that they have.
    fn is_left_out(&self) -> bool {
        let status = &self.facts.local.status;
        let mut voters = status.members.iter().filter(|member| !member.learner);
        let is_healthy = |voter: &MemberStatus| voter.reachable && !voter.damaged;
        QuorumStatus::of(voters.clone().map(is_healthy)).has_quorum()
            && voters.any(|voter| voter.raft_id == status.raft_id && voter.damaged)
    }

    /// Returns whether the reachable voters that have not diverged are a quorum.
    fn has_quorum_without_diverged(&self) -> bool {
        let members = &self.facts.raft_status().members;
        let voters = members.iter().filter(|member| !member.learner);
        let counted = voters.map(|voter| voter.reachable && !self.facts.is_diverged(voter.raft_id));
        QuorumStatus::of(counted).has_quorum()
    }

    /// Returns the cause of a missing leader, and the remedies.
    fn no_leader(&self) -> (Kind, String, Vec<ManagerRemedy>) {
        use ManagerRemedy::{CheckLink, CompareStatuses, Recover, StartMissing};
        let raft = self.facts.raft_status();
        if let Some(fix) = self.obstacle_fix.clone().filter(|_| self.is_left_out()) {
            let cause = "this manager follows no leader, because its data is damaged";
            return (Kind::ManagerCutOff, cause.to_owned(), fix);
        }
        let quorum = QuorumStatus::from(raft);
        let mut voters = raft.members.iter().filter(|member| !member.learner);
        if quorum.has_quorum()
            && !self.has_quorum_without_diverged()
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
                self.obstacle_fix.clone().unwrap_or(fix),
            );
        }

        // Managers that are only silent may have a leader of their own, beyond a broken link.
        let may_have_leader = self.obstacle_fix.is_none()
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
        if !quorum.has_quorum() {
            fix.extend([StartMissing, Recover]);
        }
        let fix = self.obstacle_fix.clone().unwrap_or(fix);
        (kind, format!("{cause}: {quorum}"), fix)
    }

    fn quorum(&mut self) {
        let facts = self.facts;
        let raft = facts.raft_status();
        let quorum = QuorumStatus::from(raft);
        let is_electing = quorum.has_quorum() && raft.leaderless_seconds <= LEADERLESS_SECS_MAX;
        let has_leader = facts.managers().any(|it| it.status.leader_raft_id != 0);
        if quorum.voters > 0 && !has_leader && !is_electing {
            let (kind, message, fix) = self.no_leader();
            self.add(kind, Critical, CLUSTER, message, fix);
        }
    }

    /// Returns whether `member`, from the status of one manager, is silent to that manager but is
    /// known to run.
    fn is_beyond_broken_link(&self, member: &MemberStatus) -> bool {
        let mut views = self.facts.managers().flat_map(|it| &it.status.members);
        is_silent(member) && views.any(|view| view.raft_id == member.raft_id && view.reachable)
    }

    fn links(&mut self, status: &StatusResponse) {
        let from = self.facts.node_name(&status.node_id);
        for member in &status.members {
            if self.is_beyond_broken_link(member) {
                let (name, addr) = (&member.name, &member.addr);
                let message = format!(
                    "manager {from} cannot reach manager {name} at {addr}, which is running"
                );
                self.add(
                    Kind::LinkBroken,
                    Warning,
                    name,
                    message,
                    [ManagerRemedy::CheckLink],
                );
            }
        }
    }

    fn elections(&mut self) {
        let facts = self.facts;
        let counts = facts.managers().map(|it| it.status.recent_elections);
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
            Vec::from_iter(fsyncs).join(", ")
        );
        let fix = [
            ManagerRemedy::FindCauseOfElections,
            ManagerRemedy::LengthenTick,
        ];
        self.add(Kind::FrequentElections, Warning, CLUSTER, message, fix);
    }

    fn split_brain(&mut self) {
        let facts = self.facts;
        let others = facts
            .managers()
            .flat_map(|manager| &manager.status.split_brain);
        let other = others.min_by_key(|other| (!other.is_same_node, other.left_behind));

        let (kind, cause, mut fix) = if facts.local.status.fenced {
            let mut others = facts
                .managers()
                .flat_map(|manager| &manager.status.split_brain);
            let (cause, fix) = self.fenced(others.find(|other| !other.left_behind));
            (Kind::Fenced, cause, fix)
        } else if let Some(other) = other {
            self.unfenced(other)
        } else {
            return;
        };

        // The first remedy is a rejoin, which is refused to a host whose node ID is in use.
        if let Some(turn_off) = self.same_node_remedy()
            && let Some(rejoin) = fix.first_mut()
        {
            *rejoin = turn_off;
        }

        let message = format!("split brain: {cause}");
        if kind == Kind::PeerLeftBehind {
            // A manager that was left behind has no part in this side's quorum.
            self.add(kind, Critical, CLUSTER, message, fix);
        } else {
            self.add_obstacle(kind, Critical, CLUSTER, message, fix);
        }
    }

    /// Names the host to turn off if one node runs on both sides of a split brain, as when a server
    /// comes back after its backup was restored elsewhere.
    fn same_node_remedy(&self) -> Option<ManagerRemedy> {
        let local = &self.facts.local.status;
        let (status, other) = self.facts.managers().find_map(|Manager { status, .. }| {
            let other = status.split_brain.iter().find(|peer| peer.is_same_node)?;
            Some((status, other))
        })?;

        // A fenced manager needs its own way out, unless it is the host that was replaced.
        let is_local = status.node_id == local.node_id;
        if local.fenced && (!is_local || other.left_behind) {
            return None;
        }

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
            format!("host {}", self.facts.node_name(&status.node_id))
        };
        let side = format!("the side at {}", other.addr);
        Some(ManagerRemedy::TurnOffSameNode { side, reason, host })
    }

    /// Returns the cause of this manager's fence, and both ways out.
    fn fenced(&self, successor: Option<&SplitBrainPeer>) -> (String, Vec<ManagerRemedy>) {
        let Some(successor) = successor else {
            return (
                "this manager is fenced, because its file safety/fence is damaged".to_owned(),
                vec![ManagerRemedy::StartRecovered, ManagerRemedy::RecoverFenced],
            );
        };
        let addr = &successor.addr;
        let mut cause =
            format!("this manager is fenced, because the cluster was recovered at {addr}");
        let rejoin = self.rejoin(Some(addr));
        let rejoin = if successor.unreachable {
            cause += ", which does not respond now";
            ManagerRemedy::RejoinOnceStarted { rejoin }
        } else {
            ManagerRemedy::Rejoin { rejoin }
        };
        let writes = self.last_writes(successor);
        (
            format!("{cause} ({writes})"),
            vec![rejoin, ManagerRemedy::RecoverFenced],
        )
    }

    /// Describes a split brain in which this side is not fenced, and names the side to keep.
    fn unfenced(&self, other: &SplitBrainPeer) -> (Kind, String, Vec<ManagerRemedy>) {
        let addr = other.addr.clone();
        if other.left_behind {
            let cause = format!("a forced recovery left the manager at {addr} behind");
            let fix = ManagerRemedy::RejoinPeer { addr };
            return (Kind::PeerLeftBehind, cause, vec![fix]);
        }

        let writes = self.last_writes(other);
        let cause =
            format!("a forced recovery left a separate copy of this cluster at {addr} ({writes})");
        let rejoin = self.rejoin(Some(&addr));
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

    fn last_writes(&self, other: &SplitBrainPeer) -> String {
        let [here, there] = [
            self.facts.local.status.last_write_unix_s,
            other.last_write_unix_s,
        ]
        .map(|time| time.map_or_else(|| "unknown".to_owned(), rfc3339_secs));
        format!("last write here: {here}, there: {there}")
    }

    fn member(&mut self, member: &MemberStatus) {
        let (raft, name, addr) = (self.facts.raft_status(), &member.name, &member.addr);
        let manager = format!("manager {name} at {addr}");
        let is_other_side = raft.split_brain.iter().any(|peer| peer.addr == *addr);
        match member.fault() {
            Fault::None if member.reachable || member.learner || is_other_side => {}
            Fault::None if self.is_beyond_broken_link(member) => {}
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
                if raft.leader_raft_id != 0 {
                    let id = member.host_id.clone();
                    fix.push(Remedy::DemoteNode { id });
                }
                let message = format!("{manager} is unreachable");
                self.add(Kind::ManagerUnreachable, Warning, name, message, fix);
            }
            Fault::Locked => {
                let message = format!("{manager} is locked");
                let fix = vec![ManagerRemedy::UnlockPeer { addr: addr.clone() }];
                self.add_obstacle(Kind::PeerLocked, Warning, name, message, fix);
            }
            Fault::DiskFull => {
                let message = format!("{manager} is waiting for disk space");
                let fix = vec![ManagerRemedy::FreeSpace {
                    manager: addr.clone(),
                }];
                self.add_obstacle(Kind::DiskFull, Warning, name, message, fix);
            }
            // `consistency` reports this member.
            Fault::Storage if member.diverged => {}
            Fault::Storage => {
                let message = format!("{manager}: {}", member.storage_error);
                let fix = if let Some(dir) = &member.damaged_dir {
                    ManagerRemedy::RejoinIfLasting {
                        addr: addr.clone(),
                        rejoin: Rejoin {
                            state_dir: dir.into(),
                            ..self.rejoin(None)
                        },
                    }
                } else {
                    ManagerRemedy::Repair { addr: addr.clone() }
                };
                self.add_obstacle(Kind::StorageFault, Warning, name, message, vec![fix]);
            }
            Fault::Untrusted => self.untrusted(name, &manager, addr),
        }
    }

    fn untrusted(&mut self, subject: &str, manager: &str, addr: &str) {
        let message = format!(
            "{manager} is running, but TLS fails because a certificate has expired or predates a \
             root CA rotation"
        );
        let fix = vec![ManagerRemedy::CompareStatusWith { addr: addr.into() }];
        self.add_obstacle(Kind::Untrusted, Warning, subject, message, fix);
    }

    /// Reports a demotion that waits because the remaining managers would have no quorum.
    fn demotion(&mut self, member: &MemberStatus) {
        let (raft, name, id) = (self.facts.raft_status(), &member.name, &member.host_id);
        // Without a leader, the lost quorum is the problem to report.
        let Some(seconds) = member.demotion_seconds.filter(|_| raft.leader_raft_id != 0) else {
            return;
        };
        let voters = raft.members.iter().filter(|member| !member.learner);
        let voters = voters.map(|voter| Voter {
            raft_id: voter.raft_id,
            reachable: voter.reachable,
            faulty: voter.fault() == Fault::Storage,
        });
        let (cause, action) = match check_removal(voters, member.raft_id) {
            Err(shortage) => (shortage.to_string(), ManagerRemedy::AddVoters),
            // The leader's check is stricter: it counts only the voters that have caught up.
            Ok(()) if seconds > DEMOTION_SECS_MAX => (
                "a remaining manager is still catching up, or has not verified its data".into(),
                ManagerRemedy::AwaitCatchUp,
            ),
            Ok(()) => return,
        };
        let message = format!("demotion of manager {name} is deferred: {cause}");
        let fix = [action.into(), Remedy::CancelDemotion { id: id.clone() }];
        self.add(Kind::DemotionDeferred, Warning, name, message, fix);
    }

    fn replication(&mut self, member: &MemberStatus) {
        let (raft, name) = (self.facts.raft_status(), &member.name);
        if member.reachable && !member.learner && member.stalled {
            let voters = raft.members.iter().filter(|member| !member.learner);
            let storing = QuorumStatus::of(voters.map(|voter| voter.reachable && !voter.stalled));
            let severity = critical_if(!storing.has_quorum());
            let message = format!("manager {name} responds, but stores no new log entries");
            let fix = [ManagerRemedy::CheckFollower];
            self.add(Kind::FollowerLag, severity, name, message, fix);
        }
        if member.reachable && member.lossy_link {
            let message = format!(
                "manager {name} stepped down as leader, because its large messages do not reach \
                 the other managers"
            );
            let fix = [ManagerRemedy::CheckMtu];
            self.add(Kind::LossyLink, Warning, name, message, fix);
        }

        // A member's tick is 0 until it has been contacted. Releases differ in their default.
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
            self.add(Kind::TicksDiffer, Warning, name, message, fix);
        }
    }

    fn consistency(&mut self) {
        let facts = self.facts;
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
            self.add(Kind::StateDiverged, Critical, CLUSTER, message, fix);
            return;
        };

        // A manager that rejoins gives up its vote, so the others must be a quorum without it.
        let mut fix = Vec::new();
        if !self.has_quorum_without_diverged() {
            fix.push(ManagerRemedy::AddVoters);
        }
        let mut rejoin = self.rejoin(None);
        if let Some(dir) = &first.damaged_dir {
            rejoin.state_dir = dir.into();
        }
        fix.push(ManagerRemedy::RejoinDiverged { rejoin });

        let names: Vec<&str> = diverged.iter().map(|member| member.name.as_str()).collect();
        let message = format!(
            "the managers hold different data: the majority differs from {}",
            names.join(", ")
        );
        self.add(Kind::StateDiverged, Critical, CLUSTER, message, fix);
    }

    fn manager(&mut self, status: &StatusResponse) {
        let name = self.facts.node_name(&status.node_id);
        if status.locked {
            let message = "this manager is locked and takes no part in the cluster";
            let fix = [ManagerRemedy::Unlock];
            self.add(Kind::ManagerLocked, Critical, name, message, fix);
        }
        for part in &status.unhealthy {
            let message = format!("manager {name}: {}: {}", part.name, part.reason);
            let fix = [ManagerRemedy::Restart];
            self.add(Kind::ComponentStalled, Critical, name, message, fix);
        }
        if !status.log_repair.is_empty() {
            let repair = &status.log_repair;
            let message = format!("manager {name}: {repair}; that entry was already applied");
            let fix = [ManagerRemedy::CheckDisk];
            self.add(Kind::LogRepaired, Warning, name, message, fix);
        }
    }

    fn store(&mut self) {
        if let Some(error) = &self.facts.store_error {
            let message = format!("cannot read this manager's store: {error}");
            let fix = [ManagerRemedy::Verify];
            let id = &self.facts.local.status.host_id;
            self.add(Kind::StoreUnreadable, Critical, id, message, fix);
        }
    }

    fn disk(&mut self, manager: &Manager) {
        let name = self.facts.node_name(&manager.status.node_id);
        if let Some(free) = manager
            .disk_free_bytes
            .filter(|free| *free < DISK_WARNING_BYTES)
        {
            let message = format!("manager {name} has {} MiB of disk space left", free >> 20);
            let severity = critical_if(free < DISK_CRITICAL_BYTES);
            let fix = [ManagerRemedy::FreeSpace {
                manager: name.into(),
            }];
            self.add(Kind::LowDisk, severity, name, message, fix);
        }
    }

    fn host(&mut self, manager: &Manager) {
        let name = self.facts.node_name(&manager.status.node_id);
        let error = &manager.host.pairing_error;
        if !error.is_empty() {
            let message = format!("manager {name} cannot pair with its Docker Engine: {error}");
            let fix = match manager.host.pairing_command.clone() {
                Some(command) => [ManagerRemedy::RepairEngine { command }],
                None => [ManagerRemedy::RepairPairing],
            };
            self.add(Kind::PairingFailed, Critical, name, message, fix);
        }
        if !manager.host.bypassed_plugins.is_empty() {
            let plugins = manager.host.bypassed_plugins.join(", ");
            let message = format!(
                "swarm commands on {name} bypass the authorization plugins of its Engine: {plugins}"
            );
            let fix = [ManagerRemedy::UseRoles];
            self.add(Kind::PluginBypassed, Warning, name, message, fix);
        }
        for container in &manager.host.stale_mounts {
            let message = format!("container {container} on {name} mounts a former Docker socket");
            let fix = [Remedy::RemountSocket {
                container: container.clone(),
            }];
            self.add(Kind::StaleSocket, Warning, name, message, fix);
        }
    }

    fn plugins(&mut self, manager: &Manager) {
        let name = self.facts.node_name(&manager.status.node_id);
        for (driver, cause) in &manager.missing_plugins {
            let message = format!("manager {name} lacks a driver that it needs to lead: {cause}");
            let fix = [ManagerRemedy::InstallPlugin {
                driver: driver.clone(),
            }];
            self.add(Kind::PluginMissing, Warning, name, message, fix);
        }
    }

    fn cluster_volumes(&mut self) {
        for VolumeFacts { name, fault } in &self.facts.workload.faulty_volumes {
            match fault {
                VolumeFault::Failing { error, remedies } => {
                    self.add(Kind::VolumeFailed, Warning, name, error, remedies.clone());
                }
                VolumeFault::InvalidMode => {
                    let message = format!(
                        "volume {name} has scope multi with sharing none, for which CSI has no \
                         access mode"
                    );
                    let fix = [Remedy::RecreateVolume {
                        volume: name.clone(),
                    }];
                    self.add(Kind::VolumeInvalid, Warning, name, message, fix);
                }
            }
        }
    }

    fn backups(&mut self, manager: &Manager) {
        let Some(backups) = &manager.status.backups else {
            return;
        };
        let name = self.facts.node_name(&manager.status.node_id);
        let fix = [ManagerRemedy::BackUp];
        if !backups.error.is_empty() {
            let message = format!(
                "the last backup of manager {name} failed: {}",
                backups.error
            );
            self.add(Kind::BackupFailed, Warning, name, message, fix.clone());
        }
        if backups.pruned_for_space {
            let message = format!(
                "manager {name} removed its oldest backups early to make room for a new one"
            );
            let fix = [ManagerRemedy::FreeBackupSpace];
            self.add(Kind::LowDisk, Warning, name, message, fix);
        }
        if !backups.mirror_error.is_empty() {
            let message = format!(
                "Docker's swarm directory on {name} lacks the newest backup: {}",
                backups.mirror_error
            );
            let fix = [ManagerRemedy::RepairMirror];
            self.add(Kind::BackupNotMirrored, Warning, name, message, fix);
        }
        if manager.status.autolock
            && let Some(path) = backups.unprotected.last()
        {
            let message = format!(
                "backups on {name} predate autolock, and give away every secret of their time"
            );
            let paths = backups.unprotected.iter().cloned().map(Quoted);
            let fix = [ManagerRemedy::ReplaceBackups {
                directory: Quoted(parent_of(Path::new(path)).display().to_string()),
                paths: Vec::from_iter(paths.map(|path| path.to_string())).join(" "),
            }];
            self.add(Kind::BackupUnprotected, Warning, name, message, fix);
        }
        // The remedy for a stale backup would save a state that the operator has not accepted yet,
        // or that is wrong.
        if backups.paused || self.facts.is_diverged(manager.status.raft_id) {
            return;
        }
        if backups.outdated {
            let message = format!(
                "the last backup of manager {name} predates a rotation of the root CA or unlock key"
            );
            self.add(Kind::BackupStale, Warning, name, message, fix.clone());
        }
        let interval = backups.interval_seconds as i64;
        let age = manager
            .backup_age_secs()
            .unwrap_or(manager.status.uptime_seconds as i64);
        if interval > 0 && age > interval.saturating_mul(2).max(10 * MINUTE) {
            let (age, interval) = (format_duration(age), format_duration(interval));
            let message =
                format!("manager {name} has had no backup for {age} (due every {interval})");
            self.add(Kind::BackupStale, Warning, name, message, fix);
        } else if let Some(age @ UNSAVED_SECS_MAX..) = manager.unsaved_age_secs()
            && !backups.outdated
        {
            let age = format_duration(age);
            let message = format!("manager {name} has no backup of the changes of the last {age}");
            self.add(Kind::BackupStale, Warning, name, message, fix);
        }
    }

    /// Notes that the cluster would not outlive the hosts of its managers. One manager's backups
    /// are enough for that.
    fn backup_settings(&mut self) {
        let facts = self.facts;
        // A locked manager does not report its settings.
        if facts.local.status.backups.is_none() {
            return;
        }
        let all = facts.managers().flat_map(|manager| &manager.status.backups);
        let scheduled = Vec::from_iter(all.filter(|backups| backups.interval_seconds > 0));
        if scheduled.is_empty() {
            let message = "scheduled backups are off";
            self.add(
                Kind::BackupOff,
                Note,
                CLUSTER,
                message,
                [ManagerRemedy::ScheduleBackups],
            );
        } else if scheduled.iter().all(|backups| backups.stays_on_host) {
            let message = "backups stay on the managers' hosts, and would be lost with them";
            self.add(
                Kind::BackupLocal,
                Note,
                CLUSTER,
                message,
                [ManagerRemedy::CopyBackups],
            );
        }
    }

    fn notifications(&mut self, manager: &Manager) {
        let name = self.facts.node_name(&manager.status.node_id);
        let (cause, action) = match &manager.notify {
            Some(notify) if !notify.errors.is_empty() => {
                (notify.errors.join("; "), ManagerRemedy::RepairReceiver)
            }
            None if self.facts.managers().any(|other| other.notify.is_some()) => (
                "only other managers have a receiver".to_owned(),
                ManagerRemedy::AddReceiver,
            ),
            _ => return,
        };
        let message = format!("manager {name} cannot send notifications: {cause}");
        self.add(Kind::NotifyFailed, Warning, name, message, [action]);
    }

    fn root_passphrase(&mut self, manager: &Manager) {
        if !manager.lacks_root_passphrase {
            return;
        }

        let name = self.facts.node_name(&manager.status.node_id);
        let message = format!(
            "manager {name} lacks the passphrase (KEK) of the root CA key; while it leads, no node \
             can join or renew its certificate"
        );
        let severity = critical_if(manager.status.is_leader);
        let fix = [ManagerRemedy::SetRootPassphrase];
        self.add(Kind::RootPassphraseMissing, severity, name, message, fix);
    }

    fn certificates(&mut self) {
        let facts = self.facts;
        for manager in facts.managers() {
            if let Some((severity, expiry)) = expiry(manager.node_certificate, manager.now) {
                let id = &manager.status.host_id;
                let name = facts.node_name(&manager.status.node_id);
                let message = format!("the certificate of manager {name} {expiry}");
                let fix = [
                    Remedy::RenewCertificate { id: id.clone() },
                    ManagerRemedy::RenewOffline.into(),
                ];
                self.add(Kind::CertificateExpiring, severity, name, message, fix);
            }
        }
        if let Some((severity, expiry)) = expiry(facts.local.root_certificate, facts.local.now) {
            let message = format!("the root CA certificate {expiry}");
            let fix = [ManagerRemedy::RotateRoot];
            self.add(Kind::RootExpiring, severity, CLUSTER, message, fix);
        }
    }

    /// Reports down nodes. Skips drained ones, and unreachable managers, which `member` reports.
    fn nodes(&mut self) {
        // Without a leader, the nodes' states are out of date and none can be removed.
        if self.facts.raft_status().leader_raft_id == 0 {
            return;
        }
        let members = &self.facts.raft_status().members;
        for (id, node) in &self.facts.workload.nodes {
            let member_id = node.swarmd_id.as_ref().unwrap_or(id);
            let member = members.iter().find(|member| member.node_id == *member_id);
            if node.state != State::Down || node.availability == Availability::Drain {
                continue;
            }
            let down = NodeRef {
                id: id.clone(),
                name: node.name.clone(),
            };
            let remove = Remedy::RemoveNode { node: down.clone() };
            let (kind, message, fix) = match member {
                Some(member) if !member.reachable => continue,
                Some(_) if node.swarmd_id.is_some() => (
                    Kind::EngineDown,
                    format!(
                        "the Docker Engine of manager {} reaches no manager",
                        node.name
                    ),
                    vec![Remedy::from(ManagerRemedy::StartEngine)],
                ),
                None if node.is_manager => (
                    Kind::FormerManagerDown,
                    format!("former manager {} is down or fenced", node.name),
                    vec![ManagerRemedy::RejoinFormer.into(), remove],
                ),
                _ => (
                    Kind::NodeDown,
                    format!("node {} is down", node.name),
                    vec![Remedy::StartNode { node: down }, remove],
                ),
            };
            self.add(kind, Warning, &node.name, message, fix);
        }
    }

    fn restore(&mut self) {
        let report = &self.facts.workload.restore;
        if report.phase().is_paused() {
            let fix = [Remedy::Resume];
            self.add(Kind::ClusterPaused, Critical, CLUSTER, PAUSED, fix);
            return;
        }
        for node in report.nodes.iter().filter(|node| !node.is_down) {
            let Some(state) = &node.state else { continue };
            let name = &node.name;
            if state.may_run_unknown_task() {
                let message = format!(
                    "node {name} starts no task until it has listed and stopped the containers \
                     that the restored backup lacks"
                );
                let node = NodeRef {
                    id: state.node_id.clone(),
                    name: name.clone(),
                };
                let fix = [Remedy::ReadEngineLog { node }];
                self.add(Kind::PlaceholdersRunning, Warning, name, message, fix);
            } else {
                let message =
                    format!("node {name} keeps stopped containers that the restored backup lacked");
                let fix = [Remedy::RemovePlaceholders];
                self.add(Kind::Placeholders, Note, name, message, fix);
            }
        }
    }

    fn copied_nodes(&mut self) {
        for node in self.facts.workload.nodes.values() {
            let Some(Duplicate { original, copy }) = &node.duplicate else {
                continue;
            };
            let name = &node.name;
            let message = format!(
                "node {name} has run at {original} and at {copy}, so its disk was copied; only \
                 {original} gets tasks"
            );

            // The copy of a manager has no running `swarmd` that could serve `docker swarm leave`.
            let addr = copy.clone();
            let fix = if node.is_manager {
                vec![Remedy::from(ManagerRemedy::TurnOffCopy { addr })]
            } else {
                vec![Remedy::RejoinCopy { addr }, Remedy::KeepCopy]
            };
            self.add(Kind::NodeCopied, Warning, name, message, fix);
        }
    }

    fn old_hosts(&mut self) {
        let facts = self.facts;
        let callers = BTreeMap::from_iter(facts.managers().flat_map(|manager| &manager.old_hosts));
        for (node_id, addr) in callers {
            let node = facts.workload.nodes.get(node_id);
            let name = node.map_or(node_id, |node| &node.name);
            let message = format!(
                "the host that was node {name} before the restore still runs at {addr}; its key is \
                 refused, but its containers may run on"
            );
            let fix = [Remedy::StopOldHost { addr: addr.clone() }];
            self.add(Kind::OldHostRunning, Critical, name, message, fix);
        }
    }

    fn stale_address(&mut self, manager: &Manager) {
        let Some(stale) = &manager.host.stale_address else {
            return;
        };
        let name = self.facts.node_name(&manager.status.node_id);
        let message = format!(
            "host {name} advertises {}, which it no longer has, so overlay traffic from other \
             nodes does not reach it",
            stale.ip
        );
        let fix = match stale.engine_command.clone() {
            Some(command) => [ManagerRemedy::RepairEngine { command }],
            None => [ManagerRemedy::ChangeAddress],
        };
        let is_alone = self.facts.workload.nodes.len() <= 1;
        let severity = if is_alone { Note } else { Warning };
        self.add(Kind::AddressStale, severity, name, message, fix);
    }

    fn addresses(&mut self) {
        let facts = self.facts;
        for network in facts.leader().iter().flat_map(|leader| &leader.networks) {
            let (name, free) = (&network.name, network.free);
            let size = network.used.saturating_add(free);
            if free <= size / 10 {
                let message = format!("network {name} has {free} of {size} addresses free");
                let down_workers = facts.workload.down_workers.get(name).copied();
                let fix = Remedy::for_addresses(down_workers.unwrap_or(0));
                self.add(Kind::AddressesLow, Warning, name, message, fix);
            }
        }
        for name in facts
            .leader()
            .iter()
            .flat_map(|leader| &leader.services_sharing_addresses)
        {
            let message = format!("a task of service {name} shares its address with another task");
            let fix = [Remedy::Restart {
                service: name.clone(),
            }];
            self.add(Kind::AddressConflict, Warning, name, message, fix);
        }
        let (used, size) = (facts.workload.pool_used, facts.workload.pool_size);
        if used * 10 > size * 9 {
            let message = "over 90% of the default address pool is in use";
            let fix = [Remedy::FreeSubnets];
            self.add(Kind::AddressesLow, Warning, CLUSTER, message, fix);
        }
    }

    /// Reports the managers that, as the leader, would not keep tasks with their data.
    fn engine_managers(&mut self) {
        let facts = self.facts;
        let mut services = facts.workload.services.values();
        if !services.any(|service| service.data.is_stateful) {
            return;
        }
        for member in facts.raft_status().members.iter().filter(|it| it.engine) {
            let fix = [ManagerRemedy::FinishMigration];
            let name = &member.name;
            let message = format!(
                "if manager {name} leads, a task may start without its data or beside its predecessor"
            );
            self.add(Kind::EngineManager, Warning, name, message, fix);
        }
    }

    /// Reports the managers that would ignore labels in use. Those are refused while there is such
    /// a manager, but it can join later.
    fn ignored_labels(&mut self) {
        let facts = self.facts;
        let names = format_names(facts.workload.services.values().filter(|it| {
            let spec = it.service.spec();
            stack::is_stopped(spec)
                || stack::has_dependencies(spec)
                || budget::limit(&it.service).is_some()
                || release::command(spec).is_some()
        }));
        if names.is_empty() {
            return;
        }
        for member in facts.raft_status().members.iter().filter(|it| it.engine) {
            let fix = [ManagerRemedy::FinishMigration];
            let name = &member.name;
            let message = format!(
                "if manager {name} leads, it ignores the release command, start order, stop or \
                 disruption budget of these services: {names}"
            );
            self.add(Kind::LabelsIgnored, Warning, name, message, fix);
        }
    }

    /// Reports the stateful services that leave it to the cluster whether they wait for their data.
    fn defaults(&mut self) {
        let services = self.facts.workload.services.values();
        let names = format_names(services.clone().filter(|it| it.data.is_unprotected));
        if !names.is_empty() {
            let message =
                format!("these services start on an empty volume if their node is down: {names}");
            let fix = [Remedy::RequireByDefault];
            self.add(Kind::VolumeUnprotected, Warning, CLUSTER, message, fix);
        }
        let names = format_names(services.filter(|it| it.data.waits_by_default));
        if !names.is_empty() {
            let message =
                format!("these services stay down while the node with their volume is: {names}");
            let fix = [Remedy::ChooseAffinity];
            self.add(Kind::VolumeUnlabelled, Note, CLUSTER, message, fix);
        }
    }

    /// Reports each manager that is too old for the variables of a service, or else for a label in
    /// use, with the oldest such label.
    fn new_labels(&mut self) {
        let facts = self.facts;
        let labels = [
            (MAX_UNAVAILABLE_LABEL, FEATURE_LEVEL_BUDGET),
            (PULL_FIRST_LABEL, FEATURE_LEVEL_PULL_FIRST),
        ];
        for member in &facts.raft_status().members {
            if member.feature_level != 0
                && let Some(syntax) = variables::Syntax::unknown_at(member.feature_level)
            {
                let services = facts.workload.services.values();
                let names = format_names(services.filter(|it| syntax.is_used_by(&it.service)));
                if !names.is_empty() {
                    let name = &member.name;
                    let message = format!(
                        "if manager {name} leads, no task starts that has {syntax} in a variable, \
                         as in: {names}"
                    );
                    let fix = [ManagerRemedy::Upgrade];
                    self.add(Kind::LabelsIgnored, Warning, name, message, fix);
                    continue;
                }
            }
            for (label, level) in labels {
                // The level is 0 until a manager has been reached.
                if !(1..level).contains(&member.feature_level) {
                    continue;
                }
                let names =
                    format_names(
                        facts.workload.services.values().filter(|it| {
                            it.service.spec().annotations().labels.contains_key(label)
                        }),
                    );
                if !names.is_empty() {
                    let name = &member.name;
                    let message = format!(
                        "if manager {name} leads, it ignores the label {label} of: {names}"
                    );
                    let fix = [ManagerRemedy::Upgrade];
                    self.add(Kind::LabelsIgnored, Warning, name, message, fix);
                    break;
                }
            }
        }
    }

    /// Reports the services that lack a disruption budget, or whose budget has no effect.
    fn budgets(&mut self) {
        let services = self.facts.workload.services.values();
        let names = format_names(services.filter(|it| it.has_ineffective_budget));
        if !names.is_empty() {
            let message = format!(
                "the label {MAX_UNAVAILABLE_LABEL} counts no other service, and allows all \
                 replicas to stop at once of: {names}"
            );
            let fix = [Remedy::Task(TaskRemedy::MergeMembers)];
            self.add(Kind::BudgetIneffective, Note, CLUSTER, message, fix);
        }
        let names = format_names(self.facts.workload.services.values().filter(|it| {
            it.data.is_stateful && replicas(&it.service) > 1 && budget::limit(&it.service).is_none()
        }));
        if !names.is_empty() {
            let message =
                format!("a deploy or drain may stop several replicas at once of: {names}");
            let fix = [Remedy::Task(TaskRemedy::SetBudget)];
            self.add(Kind::BudgetMissing, Note, CLUSTER, message, fix);
        }
    }

    fn socket_mounts(&mut self) {
        let services = self.facts.workload.services.values().filter(|facts| {
            let mut mounts = facts.service.spec().task().container().mounts.iter();
            mounts.any(|mount| mount.source.ends_with("/run/docker.sock"))
        });
        let names = format_names(services);
        if !names.is_empty() {
            let message = format!(
                "these services mount the Docker socket, which makes them root even with :ro: \
                 {names}"
            );
            let fix = [ManagerRemedy::UseViewSocket];
            self.add(Kind::DockerSocket, Note, CLUSTER, message, fix);
        }
    }

    /// Runs the checks of each service.
    fn services(&mut self) {
        // During a restore no loop acts on the services, so the usual remedies would mislead.
        let workload = &self.facts.workload;
        if workload.restore.phase() != RestorePhase::Running {
            return;
        }

        for service in workload.services.values() {
            self.waits(service);
            self.data(service);
            self.failures(service);
            self.rollout(service);
            self.schedule(service);
            self.dependencies(service);
        }
    }

    fn data(&mut self, service: &ServiceFacts) {
        let name = service.name();
        for (slot, diagnosis) in &service.data.left {
            let message = format!("task {name}.{slot} {}", diagnosis.text);
            let fix = diagnosis.remedies.clone();
            let severity = if service.is_meant_to_move() {
                Note
            } else {
                Critical
            };
            self.add(Kind::VolumeLeftBehind, severity, name, message, fix);
        }
        if let Some(Diagnosis { text, remedies, .. }) = &service.data.missed {
            let message = format!("service {name} {text}");
            self.add(Kind::VolumeMissed, Warning, name, message, remedies.clone());
        }
        // A release command needs that order, and rules out the remedy.
        if let Some(overlap) = service.data.overlap
            && release::command(service.service.spec()).is_none()
        {
            let message = format!(
                "service {name} {overlap}, so two tasks will share its volume, which \
                 corrupts a database"
            );
            let fix = [Remedy::Require {
                service: name.into(),
            }];
            self.add(Kind::VolumeShared, Warning, name, message, fix);
        }
    }

    fn failures(&mut self, service: &ServiceFacts) {
        let name = service.name();
        // A task that was rejected, as for a missing image, never ran and has no logs.
        let last_state = service
            .scan
            .last_exit
            .as_ref()
            .map(|task| task.status().state());
        let was_rejected = last_state == Some(TaskState::Rejected);
        let report = if was_rejected {
            Report::Explain
        } else {
            Report::Logs
        };
        let (scan, object) = (&service.scan, &service.service);
        let delay = object.spec().task().restart().delay;
        let is_periodic = delay.is_some_and(|delay| delay.seconds >= PERIODIC_DELAY_SECS)
            && !scan.last_exit.as_deref().is_some_and(has_failed);
        if let Some((task, failures)) = &scan.restarting
            && failures.count >= CRASH_LOOP_FAILURES
            && !is_periodic
            // A task that runs may crash again, but can no longer be rejected.
            && !(was_rejected && task.status().state() == TaskState::Running)
        {
            let is_running = task.status().state() == TaskState::Running;
            let (task, count) = (short_task_name(task), failures.count);
            let message = if was_rejected {
                format!("a new task for {task} has failed to start {count} times in a row")
            } else {
                format!("task {task} has failed {count} times in a row")
            };
            let mut fix = Vec::from(investigate(name, report, Retry::Correct));
            // Outside an update, and while other replicas run, the spec is unlikely to be at fault.
            let is_local = !was_rejected
                && service.rollout().is_none()
                && service.progress.running > u64::from(is_running);
            if let Some(volume) = service.data.untied_volume.clone().filter(|_| is_local) {
                fix.insert(0, Remedy::Task(TaskRemedy::ReturnToVolume { volume }));
            }
            let finding = self.add(Kind::CrashLoop, Warning, name, message, fix);
            finding.task_error = failures.error.clone();
        }
        let updated_at = object.meta().updated_at.unwrap_or_default().seconds;
        let failed = scan
            .abandoned
            .as_deref()
            .filter(|task| !failures::seems_finished(task));
        if (failed.is_some() || service.has_lost_replica())
            && time::elapsed_secs(updated_at, self.facts.workload.now) > PENDING_SECS_MAX
        {
            let tasks = format_task_count(service.progress.unfilled());
            let message = format!("{tasks} of service {name} will not be restarted");
            let fix = investigate(name, report, Retry::Restart);
            let finding = self.add(Kind::RestartsExhausted, Warning, name, message, fix);
            finding.task_error = failed.map(failures::cause).unwrap_or_default();
        }
    }

    fn schedule(&mut self, service: &ServiceFacts) {
        let (name, state) = (service.name(), &service.schedule);
        let fix = |report| investigate(name, report, Retry::Run);
        if !state.failure.is_empty() {
            let message = format!("the last run of job {name} failed");
            let finding = self.add(Kind::JobFailed, Warning, name, message, fix(Report::Logs));
            finding.task_error = state.failure.clone();
        }
        if state.missed != 0 {
            let message = format!(
                "job {name} missed its run of {}: an earlier run had not ended, or there was no \
                 leader",
                rfc3339_secs(state.missed)
            );
            self.add(Kind::JobMissed, Warning, name, message, fix(Report::Ps));
        }
        let now = time::from_unix(self.facts.workload.now);
        if time::is_future(time::from_unix(state.served), now)
            && service.next_run.is_some_and(|next| next <= state.served)
        {
            let message = format!(
                "job {name} skips its scheduled runs up to {}: the clock had reached that time, \
                 and was then set back",
                rfc3339_secs(state.served)
            );
            let fix = [Remedy::ResumeSchedule {
                service: name.into(),
            }];
            self.add(Kind::JobWaiting, Warning, name, message, fix);
        }
    }

    fn dependencies(&mut self, service: &ServiceFacts) {
        let name = service.name();
        for ignored in &service.ignored_dependencies {
            let message = format!("service {name} {ignored}");
            let fix = [Remedy::Task(TaskRemedy::RemoveDependency)];
            self.add(Kind::DependencyIgnored, Warning, name, message, fix);
        }
    }

    fn waits(&mut self, service: &ServiceFacts) {
        for (count, wait) in service.overdue_waits() {
            let mut subject = service.name().to_owned();
            let kind = match &wait.cause {
                Cause::Home(..)
                | Cause::NoHome(_)
                | Cause::AwaitedVolume(_)
                | Cause::SilentHome(_) => Kind::VolumeUnavailable,
                Cause::ClusterVolume { .. } => Kind::ClusterVolumeUnavailable,
                Cause::Allocation(Some(Lack::FreeAddress)) => Kind::SubnetExhausted,
                _ if wait.pending_reason().is_some() => Kind::TasksPending,
                // Without a leader, the nodes' reports are not stored.
                _ if self.facts.raft_status().leader_raft_id == 0 => continue,
                Cause::Dependency(_) => Kind::DependencyAwaited,
                Cause::Acceptance(node) => {
                    subject = node_display_name(node);
                    Kind::NodeStuck
                }
                _ => Kind::TaskStuck,
            };
            let mut message = wait.describe(*count);
            if !wait.is_for_data() {
                message += &format!(
                    "; it has waited {}",
                    format_duration(wait.age.as_secs() as i64)
                );
            }
            let severity = critical_if(wait.is_critical());
            let finding = self.add(kind, severity, &subject, message, wait.remedies.clone());
            if kind == Kind::TaskStuck {
                finding.task_error = failures::cause(&wait.task);
            }
        }
    }

    fn rollout(&mut self, service: &ServiceFacts) {
        if service.rollout().is_none() && service.earlier.is_none() {
            return;
        }
        let (name, state) = (service.name(), Phase::of(&service.service));
        // A time in the future hides all progress since, so it must not count as old.
        let idle_secs = service
            .earlier
            .as_ref()
            .map_or(0, |it| self.facts.workload.now - it.progressed_at);
        let delay_secs = Policy::of(&service.service, /* slots */ 1).delay.as_secs() as i64;
        let is_held = Workload::of(&service.service).hold.is_some();
        let (kind, remedy) = match state {
            Phase::RollingBack | Phase::RollbackPaused | Phase::RolledBack => (
                "rollback",
                Remedy::Update {
                    service: name.into(),
                },
            ),
            _ => (
                "update",
                Remedy::RollBack {
                    service: name.into(),
                },
            ),
        };
        let overdue = service
            .overdue_waits()
            .filter(|(_, wait)| !wait.is_for_command())
            .map(|(_, wait)| (&wait.task, wait.age.as_secs() as i64))
            .find(|(_, age)| *age > PENDING_SECS_MAX);
        let has_command_failed = is_held && state.is_paused();
        let cause = match (state, overdue) {
            _ if has_command_failed => "is paused because its release command failed".to_owned(),
            (Phase::Paused | Phase::RollbackPaused, _) => "is paused after a failure".to_owned(),
            (Phase::Completed | Phase::RolledBack | Phase::Unchanged, _) => "has ended".to_owned(),
            (_, Some((task, age))) => {
                let age = format_duration(age);
                format!(
                    "has waited {age} for task {} to start",
                    short_task_name(task)
                )
            }
            (_, None) if idle_secs - delay_secs >= UPDATE_IDLE_SECS_MAX => {
                format!("has made no progress for {}", format_duration(idle_secs))
            }
            (_, None) => return,
        };
        let mut message = format!("the {kind} of service {name} {cause}");
        message.extend(service.earlier.iter().map(|it| format!("; still {it}")));
        let mut fix = if has_command_failed {
            let job = release::job_name(name);
            Vec::from(investigate(&job, Report::Logs, Retry::Deploy))
        } else if has_given_up(service) {
            Vec::from(investigate(name, Report::Ps, Retry::Restart))
        } else {
            vec![Remedy::Explain {
                service: name.into(),
            }]
        };
        if let (Remedy::RollBack { .. }, Some(secret)) = (&remedy, &service.revoked_secret) {
            message += &format!("; a rollback would bring back the removed secret {secret}");
            fix.push(Remedy::Update {
                service: name.into(),
            });
        } else if !is_held || service.service.previous_spec.is_some() {
            // A new service can be held, and has nothing to roll back to.
            fix.push(remedy);
        }
        let finding = self.add(Kind::UpdateBlocked, Warning, name, message, fix);
        if has_command_failed {
            // A command that never started, as with a mistyped image, has no log.
            finding.task_error = phase_message(&service.service).to_owned();
        } else if let Some(task) = &service.scan.last_exit
            && state.is_paused()
        {
            finding.task_error = failures::cause(task);
        }
    }
}

/// Returns true if an update has ended after a failure, and nothing tries to finish it.
///
/// After an update has tolerated a failure, only the restart policy tries again. Once that has given
/// up, removing the cause is not enough. A paused node, in contrast, only has to be activated.
fn has_given_up(service: &ServiceFacts) -> bool {
    let scan = &service.scan;
    let phase = Phase::of(&service.service);
    let has_ended = matches!(phase, Phase::Completed | Phase::RolledBack);
    let is_still_trying = scan.is_advancing || scan.blocked.is_some();
    has_ended && scan.last_exit.is_some() && !is_still_trying && scan.paused_nodes.is_empty()
}

fn investigate(service: &str, with: Report, then: Retry) -> [Remedy; 1] {
    let service = service.to_owned();
    [Remedy::Investigate {
        service,
        with,
        then,
    }]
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

fn critical_if(condition: bool) -> Severity {
    if condition { Critical } else { Warning }
}

/// Returns whether a voter is unreachable for no known reason.
fn is_silent(member: &MemberStatus) -> bool {
    !member.reachable && !member.stopped && !member.learner && member.fault() == Fault::None
}

/// Returns the severity and a description if a certificate is overdue for renewal.
fn expiry(validity: Option<Validity>, now: i64) -> Option<(Severity, String)> {
    let Validity {
        not_before,
        not_after,
    } = validity?;
    let lifetime = not_after.saturating_sub(not_before);
    let notice_secs = (lifetime / 100 * CERTIFICATE_LEFT_PERCENT).min(CERTIFICATE_NOTICE_SECS_MAX);
    match not_after.saturating_sub(now) {
        ..=0 => Some((Critical, "has expired".to_owned())),
        secs_left if secs_left < notice_secs => Some((
            // The last fifth of the notice period is critical.
            critical_if(secs_left < notice_secs / 5),
            format!("expires in {}", format_duration(secs_left)),
        )),
        _ => None,
    }
}

/// Lists the names of services, up to a limit.
fn format_names<'a>(services: impl Iterator<Item = &'a ServiceFacts>) -> String {
    let mut names: Vec<&str> = services.map(ServiceFacts::name).collect();
    names.sort_unstable();
    if names.len() > FINDINGS_PER_CHECK_MAX {
        names.splice(FINDINGS_PER_CHECK_MAX.., ["and others"]);
    }
    names.join(", ")
}

fn format_task_count(count: u64) -> String {
    format!("{count} task{}", if count == 1 { "" } else { "s" })
}

/// Formats seconds in the largest unit that gives a value of at least 2, such as `36h` or `3d`.
pub(super) fn format_duration(seconds: i64) -> String {
    let mut units = [(DAY, 'd'), (HOUR, 'h'), (MINUTE, 'm')].into_iter();
    let (size, unit) = units
        .find(|(size, _)| seconds >= 2 * size)
        .unwrap_or((1, 's'));
    format!("{}{unit}", seconds.max(0) / size)
}
