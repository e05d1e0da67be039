//! The health checks and their thresholds: a pure function from the cluster's state ([`Facts`]) to
//! *findings*. A finding is a problem with its severity, the object it concerns and a remedy.
//!
//! Suggested commands name nodes by ID, because a node chooses its own hostname and could inject
//! shell syntax through it.

use std::collections::BTreeMap;
use std::path::Path;

use super::drivers::{VolumeFacts, VolumeFault};
use super::facts::{Facts, Manager};
use super::kinds::Kind;
use super::workload::{REASON_ADDRESSES, ServiceFacts, Workload, age_secs};
use crate::api::admin::{
    Fault, Finding, KeepReason, MemberStatus, SplitBrainPeer, StatusResponse, Validity,
};
use crate::api::failures::{self, CRASH_LOOP_FAILURES};
use crate::api::naming::short_task_name;
use crate::api::pair::stale_mount_command;
use crate::api::task::has_failed;
use crate::api::time::rfc3339_secs;
use crate::api::types::TaskState;
use crate::api::types::node_spec::Availability;
use crate::api::types::node_status::State;
use crate::api::types::update_status::UpdateState;
use crate::raft::{QuorumStatus, Voter, check_removal};
use crate::services::model::diagnosis::Diagnosis;
use crate::services::model::remedy::{self, Remedy};
use crate::services::rpc::dispatcher::Duplicate;
use crate::storage::dir::files::parent_of;
use crate::storage::dir::remedy::{Remedy as StorageRemedy, shell_word};

pub(super) const WARNING: &str = "warning";
pub(super) const CRITICAL: &str = "critical";

const MINUTE: i64 = 60;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

/// Time without a leader that is tolerated: longer than an election takes, even with one-second
/// ticks.
const LEADERLESS_SECS_MAX: u64 = 30;
/// Time after which a demotion counts as deferred although enough managers are reachable. It
/// normally takes less than a second.
const DEMOTION_SECS_MAX: i64 = 5;
/// Number of committed log entries that a follower may lack.
const LAG_ENTRIES_MAX: u64 = 5000;
const DISK_WARNING_BYTES: u64 = 1 << 30;
/// Backups fail below this much free space. Writes fail below 96 MiB.
const DISK_CRITICAL_BYTES: u64 = 256 << 20;
/// A certificate is reported once less than this share of its lifetime is left. A healthy node
/// renews before it falls below 20%.
const CERTIFICATE_LEFT_PERCENT: i64 = 15;
/// Maximum advance notice of an expiry, which matters for long-lived certificates such as the root.
const CERTIFICATE_NOTICE_SECS_MAX: i64 = 90 * DAY;
/// Time that a task may wait for the allocator or the scheduler. Also the time after a service
/// update during which replicas may have no task.
const PENDING_SECS_MAX: i64 = 30;
/// Time allowed for an update's new task to start, including the image pull and stopping the
/// previous task.
const STARTING_SECS_MAX: i64 = 5 * MINUTE;
/// Time in which a ready node must accept a task, which it does before it pulls the image.
const UNACCEPTED_SECS_MAX: i64 = 2 * MINUTE;
/// With at least this restart delay, successful exits count as periodic runs, not a crash loop.
const PERIODIC_DELAY_SECS: i64 = MINUTE;
/// Maximum findings listed per check. The rest are counted in one additional finding.
pub(super) const FINDINGS_PER_CHECK_MAX: usize = 20;

/// The version prefixes of the releases that neither keep stateful tasks with their data nor send
/// notifications.
const OLDER_RELEASES: [&str; 2] = ["0.1.", "0.2."];

/// The subject of findings about no particular object.
const CLUSTER: &str = "cluster";

/// Returns the problems in `facts`, critical ones first.
pub(super) fn evaluate(facts: &Facts) -> Vec<Finding> {
    let mut checks = Checks::of_group(facts);
    checks.store();
    for manager in facts.managers() {
        checks.disk(manager);
        checks.host(manager);
        checks.plugins(manager);
        checks.backups(manager);
        checks.notifications(manager);
    }
    checks.certificates();
    checks.nodes();
    checks.stuck_nodes();
    checks.copied_nodes();
    checks.addresses();
    checks.older_managers();
    checks.cluster_volumes();
    let problems = data_problems(&facts.workload).into_iter();
    checks.findings.extend(problems.map(Problem::into_finding));
    for service in facts.workload.services.values() {
        checks.failures(service);
        checks.pending(service);
        checks.rollout(service);
        checks.schedule(service);
    }
    checks.finish()
}

/// A finding whose remedies are still values.
#[derive(Debug, Clone)]
pub(crate) struct Problem {
    pub finding: Finding,
    pub remedies: Vec<Remedy>,
}

impl Problem {
    fn into_finding(self) -> Finding {
        Finding {
            fix: remedy::alternatives(&self.remedies),
            ..self.finding
        }
    }
}

/// Returns the problems of the services in `view` at `now`, in Unix seconds. Only those about data
/// have remedies.
#[cfg(test)]
pub(crate) fn diagnose_store(view: &crate::storage::ReadTx, now: i64) -> Vec<Problem> {
    let facts = Facts {
        workload: Workload::read(view, now).unwrap().into(),
        ..Facts::default()
    };
    let known = data_problems(&facts.workload);
    let problems = evaluate(&facts).into_iter().map(|finding| {
        let same = known
            .iter()
            .find(|it| it.finding.message == finding.message);
        let remedies = same.map(|it| it.remedies.clone()).unwrap_or_default();
        Problem { finding, remedies }
    });
    problems.collect()
}

/// Returns the problems with the data of services.
fn data_problems(workload: &Workload) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut add = |kind: Kind, severity: &str, subject: &str, message, remedies| {
        let finding = Finding {
            check: kind.check().to_owned(),
            severity: severity.to_owned(),
            subject: subject.to_owned(),
            message,
            ..Finding::default()
        };
        problems.push(Problem { finding, remedies });
    };
    for service in workload.services.values() {
        let name = service.name();
        for wait in service.data.waits.values() {
            let diagnosis = &wait.diagnosis;
            let age_secs = workload.now.saturating_sub(wait.since);
            // A slow stop, a detach and an attach can take minutes together.
            let may_be_moving = wait.kind == Kind::ClusterVolumeUnavailable
                && diagnosis.may_pass
                && age_secs <= STARTING_SECS_MAX;
            if !diagnosis.may_pass || age_secs > PENDING_SECS_MAX {
                let message = format!("task {} {}", wait.task, diagnosis.text);
                let remedies = diagnosis.remedies.clone();
                add(
                    wait.kind,
                    critical_if(!may_be_moving),
                    name,
                    message,
                    remedies,
                );
            }
        }
        for (slot, diagnosis) in &service.data.left {
            let message = format!("task {name}.{slot} {}", diagnosis.text);
            add(
                Kind::VolumeLeftBehind,
                CRITICAL,
                name,
                message,
                diagnosis.remedies.clone(),
            );
        }
        if let Some(Diagnosis { text, remedies, .. }) = &service.data.missed {
            let message = format!("service {name} {text}");
            add(Kind::VolumeMissed, WARNING, name, message, remedies.clone());
        }
        if service.data.overlaps_in_updates {
            let message = format!(
                "service {name} updates start-first, so two tasks will share its volume, which \
                 corrupts a database"
            );
            let service = name.to_owned();
            add(
                Kind::VolumeShared,
                WARNING,
                name,
                message,
                vec![Remedy::Require { service }],
            );
        }
    }
    let services = workload.services.values();
    let names = format_names(services.filter(|service| service.data.is_unprotected));
    if !names.is_empty() {
        let message =
            format!("these services start on an empty volume if their node is down: {names}");
        add(
            Kind::VolumeUnprotected,
            WARNING,
            CLUSTER,
            message,
            vec![Remedy::RequireByDefault],
        );
    }
    problems
}

/// Returns a note, which is no problem by itself, if services mount the unrestricted Docker socket.
pub(super) fn note_socket_mounts(facts: &Facts) -> Option<Finding> {
    let services = facts.workload.services.values().filter(|facts| {
        let mut mounts = facts.service.spec().task().container().mounts.iter();
        mounts.any(|mount| mount.source.ends_with("/run/docker.sock"))
    });
    let names = format_names(services);
    (!names.is_empty()).then(|| Finding {
        check: Kind::DockerSocket.check().to_owned(),
        severity: "note".to_owned(),
        subject: CLUSTER.to_owned(),
        message: format!(
            "these services mount the Docker socket, which makes them root even with :ro: {names}"
        ),
        fix: "if one only reads from a manager, mount `/run/swarmd-view` read-only instead, and \
              point it at `/run/swarmd-view/docker.sock`"
            .to_owned(),
        ..Default::default()
    })
}

/// Returns the problems that one manager's status reveals, critical ones first.
pub fn evaluate_status(status: StatusResponse) -> Vec<Finding> {
    Checks::of_group(&status.into()).finish()
}

/// Says why a manager has no leader, and what to do next.
pub(crate) fn explain_no_leader(status: StatusResponse) -> String {
    let facts = Facts::from(status);
    let checks = Checks::of_members(&facts);
    let (mut text, fix) = checks.no_leader();
    for finding in &checks.findings {
        text += &format!("; {}", finding.message);
    }
    format!("Cause: {text}. Fix: {fix}")
}

struct Checks<'a> {
    facts: &'a Facts,
    findings: Vec<Finding>,
    /// The remedy for the first fault of a manager that is running. While there is one, a lost
    /// quorum may return, and a forced recovery could discard acknowledged writes.
    obstacle_fix: Option<String>,
}

impl Checks<'_> {
    /// Runs the checks that can explain a missing leader.
    fn of_members(facts: &Facts) -> Checks<'_> {
        let mut checks = Checks {
            facts,
            findings: Vec::new(),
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
        checks.consistency();
        for member in &facts.raft_status().members {
            checks.demotion(member);
            checks.replication(member);
        }
        for manager in facts.managers() {
            checks.manager(&manager.status);
        }
        checks
    }

    /// Adds a finding. `subject` is the affected object.
    fn add(
        &mut self,
        kind: Kind,
        severity: &str,
        subject: &str,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> &mut Finding {
        let position = self.findings.len();
        self.findings.push(Finding {
            check: kind.check().to_owned(),
            severity: severity.to_owned(),
            subject: subject.to_owned(),
            message: message.into(),
            fix: fix.into(),
            task_error: String::new(),
        });
        &mut self.findings[position]
    }

    /// Returns the positions of the findings, critical ones first. Within a check the stacks take
    /// turns, so that the findings of one stack cannot displace those of another.
    fn by_priority(&self) -> Vec<usize> {
        let services = self.facts.workload.services.values();
        let stacks = BTreeMap::from_iter(services.map(|it| (it.name(), it.stack())));
        let mut turns: BTreeMap<_, usize> = BTreeMap::new();
        let mut ranks = Vec::new();
        for (position, finding) in self.findings.iter().enumerate() {
            let stack = stacks.get(finding.subject.as_str()).copied().flatten();
            let turn = turns.entry((&finding.check, stack)).or_default();
            *turn += 1;
            ranks.push((finding.severity != CRITICAL, *turn, position));
        }
        ranks.sort_unstable();
        Vec::from_iter(ranks.into_iter().map(|(_, _, position)| position))
    }

    /// Sorts the findings and applies [`FINDINGS_PER_CHECK_MAX`].
    fn finish(mut self) -> Vec<Finding> {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        let mut listed = self.by_priority();
        listed.retain(|position| {
            let check = self.findings[*position].check.clone();
            let count = counts.entry(check).or_default();
            *count += 1;
            *count <= FINDINGS_PER_CHECK_MAX
        });
        listed.sort_by_key(|position| (self.findings[*position].severity != CRITICAL, *position));
        let listed = listed.into_iter();
        self.findings = Vec::from_iter(listed.map(|position| self.findings[position].clone()));
        for (check, count) in counts {
            if count > FINDINGS_PER_CHECK_MAX {
                let omitted = count - FINDINGS_PER_CHECK_MAX;
                self.findings.push(Finding {
                    check,
                    severity: WARNING.to_owned(),
                    subject: CLUSTER.to_owned(),
                    message: format!("{omitted} more findings of this kind"),
                    fix: "fix the others, then run `swarmctl doctor` again".to_owned(),
                    task_error: String::new(),
                });
            }
        }
        self.findings
    }

    /// Adds a finding about a running manager that cannot do its part; see `obstacle_fix`.
    fn add_obstacle(
        &mut self,
        kind: Kind,
        severity: &str,
        subject: &str,
        message: String,
        fix: String,
    ) {
        self.obstacle_fix.get_or_insert_with(|| fix.clone());
        self.add(kind, severity, subject, message, fix);
    }

    /// Spells out a remedy for this manager's host.
    fn advice(&self, remedy: StorageRemedy<'_>) -> String {
        let status = &self.facts.local.status;
        remedy.advice_for(Path::new(&status.state_dir), status.systemd_unit)
    }

    /// Returns the cause of a missing leader, and the remedy.
    fn no_leader(&self) -> (String, String) {
        let quorum = QuorumStatus::from(self.facts.raft_status());
        let (cause, fix) = if quorum.has_quorum() {
            let fix = "if that lasts, compare `swarmctl cluster status` on all managers";
            ("have not elected a leader", fix)
        } else {
            let fix = "start the missing managers; if they are lost for good, run `swarmctl \
                       cluster recover`";
            ("have no quorum", fix)
        };
        let fix = self.obstacle_fix.as_deref().unwrap_or(fix);
        (format!("the managers {cause}: {quorum}"), fix.to_owned())
    }

    fn quorum(&mut self) {
        let raft = self.facts.raft_status();
        let quorum = QuorumStatus::from(raft);
        let is_electing = quorum.has_quorum() && raft.leaderless_seconds <= LEADERLESS_SECS_MAX;
        if quorum.voters > 0 && raft.leader_raft_id == 0 && !is_electing {
            let (message, fix) = self.no_leader();
            self.add(Kind::QuorumLost, CRITICAL, CLUSTER, message, fix);
        }
    }

    fn split_brain(&mut self) {
        let facts = self.facts;
        let others = facts
            .managers()
            .flat_map(|manager| &manager.status.split_brain);
        let other = others.min_by_key(|other| other.left_behind);
        let (kind, (cause, fix)) = match other {
            _ if facts.local.status.fenced => {
                let successor = other.filter(|other| !other.left_behind);
                (Kind::Fenced, self.fenced(successor))
            }
            None => return,
            // A manager that was left behind has no part in this side's quorum.
            Some(SplitBrainPeer {
                addr,
                left_behind: true,
                ..
            }) => {
                let message =
                    format!("split brain: a forced recovery left the manager at {addr} behind");
                let fix = format!(
                    "`swarmctl cluster status` on the manager at {addr} shows how to rejoin"
                );
                self.add(Kind::PeerLeftBehind, CRITICAL, CLUSTER, message, fix);
                return;
            }
            Some(other) => (Kind::SplitBrain, self.two_sides(other)),
        };
        let message = format!("split brain: {cause}");
        self.add_obstacle(kind, CRITICAL, CLUSTER, message, fix);
    }

    /// Returns the cause of this manager's fence, and both ways out.
    fn fenced(&self, successor: Option<&SplitBrainPeer>) -> (String, String) {
        let recover = "or, to keep this data and lose the writes made there, stop the managers of \
                       that side for good and run `swarmctl cluster recover` here";
        let Some(successor) = successor else {
            return (
                "this manager is fenced, because its file safety/fence is damaged".to_owned(),
                format!("start the other managers, including any that was recovered; {recover}"),
            );
        };
        let addr = &successor.addr;
        let mut cause =
            format!("this manager is fenced, because the cluster was recovered at {addr}");
        let mut rejoin = self.advice(StorageRemedy::Rejoin(Some(addr)));
        if successor.unreachable {
            cause += ", which does not respond now";
            rejoin = format!("start that manager, and then, {rejoin}");
        }
        let writes = self.last_writes(successor);
        (
            format!("{cause} ({writes})"),
            format!("{rejoin}; {recover}"),
        )
    }

    /// Describes a split brain in which this side is not fenced, and names the side to keep.
    fn two_sides(&self, other: &SplitBrainPeer) -> (String, String) {
        let (addr, writes) = (&other.addr, self.last_writes(other));
        let cause =
            format!("a forced recovery left a separate copy of this cluster at {addr} ({writes})");
        let rejoin = self.advice(StorageRemedy::Rejoin(Some(addr)));
        let discard = format!(
            "to move the writes of this side to quarantine, on each of its managers: {rejoin}"
        );
        let reason = match other.keep_reason() {
            KeepReason::Original => "the other is a backup that was started as a copy",
            KeepReason::Leader => "only it has a leader",
            KeepReason::Recovered => "it was recovered from the other",
            KeepReason::EpochId => "both were recovered, and its epoch ID breaks the tie",
            KeepReason::Unknown => {
                let fix = format!(
                    "that side has removed this node, so see `swarmctl cluster status` there; {discard}"
                );
                return (cause, fix);
            }
        };
        let fix = if other.keep {
            format!("keep the side at {addr}, because {reason}; {discard}")
        } else {
            format!(
                "keep this side, because {reason}; `swarmctl cluster status` on the manager at \
                 {addr} shows how to rejoin"
            )
        };
        (cause, fix)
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
            Fault::None => {
                let (unit, unlock) = if member.engine {
                    ("docker", "docker swarm unlock")
                } else {
                    ("swarmd", "swarmctl unlock")
                };
                let mut fix = format!("run `systemctl start {unit}` there");
                if raft.autolock {
                    fix += &format!(", then `{unlock}`");
                }
                if raft.leader_raft_id != 0 {
                    let id = &member.host_id;
                    fix += &format!("; if it is lost for good, `swarmctl node demote {id}`");
                }
                let message = format!("{manager} is unreachable");
                self.add(Kind::ManagerUnreachable, WARNING, name, message, fix);
            }
            Fault::Locked => {
                let message = format!("{manager} is locked");
                let fix = format!("run `swarmctl unlock` on the manager at {addr}");
                self.add_obstacle(Kind::PeerLocked, WARNING, name, message, fix);
            }
            Fault::DiskFull => {
                let message = format!("{manager} is waiting for disk space");
                let fix = format!("on the manager at {addr}, {DISK_FIX}");
                self.add_obstacle(Kind::DiskFull, WARNING, name, message, fix);
            }
            Fault::Storage => {
                let message = format!("{manager}: {}", member.storage_error);
                let is_damage = |cause: &str| member.storage_error.contains(cause);
                let fix = if member.raft_id == raft.raft_id
                    && (is_damage("rolled back") || is_damage("corrupt"))
                {
                    format!(
                        "if that lasts, {}",
                        self.advice(StorageRemedy::Rejoin(None))
                    )
                } else {
                    format!(
                        "repair the manager at {addr}; `journalctl -u swarmd` there has the details"
                    )
                };
                self.add_obstacle(Kind::StorageFault, WARNING, name, message, fix);
            }
            Fault::Untrusted => self.untrusted(name, &manager, addr),
        }
    }

    fn untrusted(&mut self, subject: &str, manager: &str, addr: &str) {
        let message = format!(
            "{manager} is running, but TLS fails because a certificate has expired or predates a \
             root CA rotation"
        );
        let fix = format!("compare `swarmctl cluster status` here and on the manager at {addr}");
        self.add_obstacle(Kind::Untrusted, WARNING, subject, message, fix);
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
            Err(shortage) => (
                shortage.to_string(),
                "start or repair the others, add a manager",
            ),
            // The leader's check is stricter: it counts only the voters that have caught up.
            Ok(()) if seconds > DEMOTION_SECS_MAX => (
                "a remaining manager is still catching up, or has not verified its data".into(),
                "see the leader's log and wait",
            ),
            Ok(()) => return,
        };
        let message = format!("demotion of manager {name} is deferred: {cause}");
        let fix = format!("{action}, or cancel with `swarmctl node promote {id}`");
        self.add(Kind::DemotionDeferred, WARNING, name, message, fix);
    }

    fn replication(&mut self, member: &MemberStatus) {
        let (raft, name) = (self.facts.raft_status(), &member.name);
        let lag = self.facts.lag(member).unwrap_or(0);
        if member.reachable && !member.learner && lag > LAG_ENTRIES_MAX {
            let message = format!("manager {name} is {lag} log entries behind the leader");
            let fix = "check its disk and network; `swarmctl cluster status` shows progress";
            self.add(Kind::FollowerLag, WARNING, name, message, fix);
        }
        // A member's tick is 0 until it has been contacted.
        let tick = member.raft_tick_ms;
        if let Some(own) = raft.members.iter().find(|own| own.raft_id == raft.raft_id)
            && ![0, own.raft_tick_ms].contains(&tick)
        {
            let message = format!(
                "raft ticks differ: {tick} ms on {name}, {} ms on {}",
                own.raft_tick_ms, own.name
            );
            let fix = "start all managers with the same `--raft-tick`";
            self.add(Kind::TicksDiffer, WARNING, name, message, fix);
        }
    }

    fn consistency(&mut self) {
        let Some(report) = self.facts.failed_consistency_check() else {
            return;
        };
        let diverged = report.members.iter().filter(|member| member.differs);
        let diverged = Vec::from_iter(diverged.map(|member| self.facts.node_name(&member.node_id)));
        let (cause, fix) = if diverged.is_empty() {
            (
                "no majority agrees".to_owned(),
                "back up each manager, compare them with `swarm-db diff`, and restore the \
                 correct one"
                    .to_owned(),
            )
        } else {
            (
                format!("the majority differs from {}", diverged.join(", ")),
                format!(
                    "on one diverged manager at a time: {}",
                    self.advice(StorageRemedy::Rejoin(None))
                ),
            )
        };
        let message = format!(
            "the managers hold different data at index {}: {cause}",
            report.index
        );
        self.add(Kind::StateDiverged, CRITICAL, CLUSTER, message, fix);
    }

    fn manager(&mut self, status: &StatusResponse) {
        let name = self.facts.node_name(&status.node_id);
        if status.locked {
            let message = "this manager is locked and takes no part in the cluster";
            let fix = "`swarmctl unlock`";
            self.add(Kind::ManagerLocked, CRITICAL, name, message, fix);
        }
        for part in &status.unhealthy {
            let message = format!("manager {name}: {}: {}", part.name, part.reason);
            let fix = "read `journalctl -u swarmd` there, then `systemctl restart swarmd`";
            self.add(Kind::ComponentStalled, CRITICAL, name, message, fix);
        }
        if !status.log_repair.is_empty() {
            let repair = &status.log_repair;
            let message = format!("manager {name}: {repair}; that entry was already applied");
            let fix = "check its disk; `systemctl restart swarmd` there clears this warning";
            self.add(Kind::LogRepaired, WARNING, name, message, fix);
        }
    }

    fn store(&mut self) {
        if let Some(error) = &self.facts.store_error {
            let message = format!("cannot read this manager's store: {error}");
            let fix = "stop it and run `swarm-db verify` on its state directory";
            let id = &self.facts.local.status.host_id;
            self.add(Kind::StoreUnreadable, CRITICAL, id, message, fix);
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
            self.add(Kind::LowDisk, severity, name, message, DISK_FIX);
        }
    }

    fn host(&mut self, manager: &Manager) {
        let name = self.facts.node_name(&manager.status.node_id);
        let error = &manager.host.pairing_error;
        if !error.is_empty() {
            let message = format!("manager {name} cannot pair with its Docker Engine: {error}");
            let fix = "remove that cause there; `journalctl -u swarmd` shows each new attempt";
            self.add(Kind::PairingFailed, CRITICAL, name, message, fix);
        }
        if !manager.host.bypassed_plugins.is_empty() {
            let plugins = manager.host.bypassed_plugins.join(", ");
            let message = format!(
                "swarm commands on {name} bypass the authorization plugins of its Engine: {plugins}"
            );
            let fix = "keep restricted users from its Docker socket, and give them a \
                       `listen-docker-api` socket with a role; then remove the plugins";
            self.add(Kind::PluginBypassed, WARNING, name, message, fix);
        }
        for container in &manager.host.stale_mounts {
            let message = format!("container {container} on {name} mounts a former Docker socket");
            let fix = format!("run `{}` there", stale_mount_command(container));
            self.add(Kind::StaleSocket, WARNING, name, message, fix);
        }
    }

    fn plugins(&mut self, manager: &Manager) {
        let name = self.facts.node_name(&manager.status.node_id);
        for (driver, cause) in &manager.missing_plugins {
            let message = format!("manager {name} lacks a driver that it needs to lead: {cause}");
            let fix = format!(
                "compare `docker plugin ls` there and on the other managers, then install or \
                 enable {driver}"
            );
            self.add(Kind::PluginMissing, WARNING, name, message, fix);
        }
    }

    fn cluster_volumes(&mut self) {
        for VolumeFacts { name, fault } in &self.facts.workload.faulty_volumes {
            match fault {
                VolumeFault::Failing { error, remedy } => {
                    self.add(Kind::VolumeFailed, WARNING, name, error, remedy.to_string());
                }
                VolumeFault::InvalidMode => {
                    let message = format!(
                        "volume {name} has scope multi with sharing none, for which CSI has no \
                         access mode"
                    );
                    let fix = format!(
                        "stop its tasks, run `docker volume rm --force {}`, which keeps the disk, \
                         and create it again with `--scope single`",
                        shell_word(name)
                    );
                    self.add(Kind::VolumeInvalid, WARNING, name, message, fix);
                }
            }
        }
    }

    fn backups(&mut self, manager: &Manager) {
        let Some(backups) = &manager.status.backups else {
            return;
        };
        let name = self.facts.node_name(&manager.status.node_id);
        let fix = "check its backup directory, then run `swarmctl backup create` there";
        if !backups.error.is_empty() {
            let message = format!(
                "the last backup of manager {name} failed: {}",
                backups.error
            );
            self.add(Kind::BackupFailed, WARNING, name, message, fix);
        }
        for path in backups
            .unprotected
            .iter()
            .filter(|_| manager.status.autolock)
        {
            let message = format!(
                "backup {path} on {name} predates autolock, and gives away every secret of its time"
            );
            let directory = shell_word(&parent_of(Path::new(path)).to_string_lossy());
            let fix = format!(
                "run `swarmctl backup create --dir {directory}` there; then move the old backup to \
                 a safe place, or give it up with `rm -r {}`",
                shell_word(path)
            );
            self.add(Kind::BackupUnprotected, WARNING, name, message, fix);
        }
        if backups.outdated {
            let message = format!(
                "the last backup of manager {name} predates a rotation of the root CA or unlock key"
            );
            self.add(Kind::BackupStale, WARNING, name, message, fix);
        }
        let interval = backups.interval_seconds as i64;
        let age = manager
            .backup_age_secs()
            .unwrap_or(manager.status.uptime_seconds as i64);
        if interval > 0 && age > interval.saturating_mul(2).max(10 * MINUTE) {
            let (age, interval) = (format_duration(age), format_duration(interval));
            let message =
                format!("manager {name} has had no backup for {age} (due every {interval})");
            self.add(Kind::BackupStale, WARNING, name, message, fix);
        }
    }

    fn notifications(&mut self, manager: &Manager) {
        let name = self.facts.node_name(&manager.status.node_id);
        let (cause, action) = match &manager.notify {
            Some(notify) if !notify.errors.is_empty() => {
                (notify.errors.join("; "), "repair the receiver")
            }
            // An older release has no notify settings.
            None if self.is_older_release(&manager.status.version) => return,
            None if self.facts.managers().any(|other| other.notify.is_some()) => (
                "only other managers have a receiver".to_owned(),
                "run `chmod 600 /etc/swarmd/swarmd.toml`, copy their notify settings to that file \
                 and reload swarmd",
            ),
            _ => return,
        };
        let message = format!("manager {name} cannot send notifications: {cause}");
        let fix = format!("{action}, then run `swarmctl doctor --notify-test` there");
        self.add(Kind::NotifyFailed, WARNING, name, message, fix);
    }

    fn certificates(&mut self) {
        let facts = self.facts;
        for manager in facts.managers() {
            if let Some((severity, expiry)) = expiry(manager.node_certificate, manager.now) {
                let id = &manager.status.host_id;
                let name = facts.node_name(&manager.status.node_id);
                let message = format!("the certificate of manager {name} {expiry}");
                let fix = format!(
                    "`swarmctl node renew {id}`; without a leader, stop the manager and run \
                     `swarm-db renew-certs` on its state directory"
                );
                self.add(Kind::CertificateExpiring, severity, name, message, fix);
            }
        }
        if let Some((severity, expiry)) = expiry(facts.local.root_certificate, facts.local.now) {
            let message = format!("the root CA certificate {expiry}");
            let fix = "`swarmctl ca rotate`";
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
            let (kind, message, fix) = match member {
                Some(member) if !member.reachable => continue,
                Some(_) if node.swarmd_id.is_some() => (
                    Kind::EngineDown,
                    format!(
                        "the Docker Engine of manager {} reaches no manager",
                        node.name
                    ),
                    "run `systemctl start docker` there, or read `journalctl -u docker`".to_owned(),
                ),
                None if node.is_manager => (
                    Kind::FormerManagerDown,
                    format!("former manager {} is down or fenced", node.name),
                    format!(
                        "`swarmctl cluster status` there shows how to rejoin; if it is lost for \
                         good, `swarmctl node rm --force {id}`"
                    ),
                ),
                _ => (
                    Kind::NodeDown,
                    format!("node {} is down", node.name),
                    format!("start it, or remove it with `swarmctl node rm {id}`"),
                ),
            };
            self.add(kind, WARNING, &node.name, message, fix);
        }
    }

    /// Reports nodes that send heartbeats but take no tasks, like an Engine in an endless template.
    fn stuck_nodes(&mut self) {
        let facts = self.facts;
        if facts.raft_status().leader_raft_id == 0 {
            return;
        }
        for (id, node) in &facts.workload.nodes {
            if let Some((assigned_at, task)) = &node.unaccepted
                && node.state == State::Ready
                && facts.workload.now.saturating_sub(*assigned_at) > UNACCEPTED_SECS_MAX
            {
                let message = format!(
                    "node {} is ready, but has not accepted task {} since {}",
                    node.name,
                    short_task_name(task),
                    rfc3339_secs(*assigned_at)
                );
                let fix = format!(
                    "correct any endless template in the services of `docker node ps {id}`, then \
                     run `systemctl restart docker` there, which stops its containers"
                );
                self.add(Kind::NodeStuck, WARNING, &node.name, message, fix);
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
            let fix = format!(
                "run `docker swarm leave` on the host at {copy}, and join it as a new node; or, to \
                 go on with its volumes instead, shut both hosts down, and after a minute start \
                 only that one"
            );
            self.add(Kind::NodeCopied, WARNING, name, message, fix);
        }
    }

    fn addresses(&mut self) {
        let facts = self.facts;
        for network in facts.leader().iter().flat_map(|leader| &leader.networks) {
            let (name, free) = (&network.name, network.free);
            let size = network.used.saturating_add(free);
            if free <= size / 10 {
                let message = format!("network {name} has {free} of {size} addresses free");
                self.add(Kind::AddressesLow, WARNING, name, message, ADDRESSES_FIX);
            }
        }
        for name in facts
            .leader()
            .iter()
            .flat_map(|leader| &leader.services_sharing_addresses)
        {
            let message = format!("a task of service {name} shares its address with another task");
            let fix = format!("`swarmctl service update --force {name}`");
            self.add(Kind::AddressConflict, WARNING, name, message, fix);
        }
        let (used, size) = (facts.workload.pool_used, facts.workload.pool_size);
        if used * 10 > size * 9 {
            let message = "over 90% of the default address pool is in use";
            let fix = "remove unused networks with `swarmctl network rm`, or give new ones a \
                       `--subnet` outside the pool";
            self.add(Kind::AddressesLow, WARNING, CLUSTER, message, fix);
        }
    }

    /// Returns whether `version` is among [`OLDER_RELEASES`] and is not this manager's own.
    fn is_older_release(&self, version: &str) -> bool {
        let matches = |release: &&str| version.starts_with(*release);
        version != self.facts.local.status.version && OLDER_RELEASES.iter().any(matches)
    }

    /// Reports the managers that, as the leader, would not keep tasks with their data.
    fn older_managers(&mut self) {
        let facts = self.facts;
        let mut services = facts.workload.services.values();
        if !services.any(|service| service.data.is_stateful) {
            return;
        }
        for member in &facts.raft_status().members {
            let fix = if member.engine {
                "finish the migration with `swarmctl migrate`"
            } else if self.is_older_release(&member.version) {
                "upgrade the package `swarmd` there"
            } else {
                continue;
            };
            let name = &member.name;
            let message = format!(
                "if manager {name} leads, a task may start without its data or beside its predecessor"
            );
            self.add(Kind::OlderManager, WARNING, name, message, fix);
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
        let command = if last_state == Some(TaskState::Rejected) {
            "explain"
        } else {
            "logs"
        };
        let fix = |action: &str| {
            format!("find the cause with `swarmctl service {command} {name}`, then {action}")
        };
        let (scan, object) = (&service.scan, &service.service);
        let delay = object.spec().task().restart().delay;
        let is_periodic = delay.is_some_and(|delay| delay.seconds >= PERIODIC_DELAY_SECS)
            && !scan.last_exit.as_deref().is_some_and(has_failed);
        if let Some((task, failures)) = &scan.restarting
            && failures.count >= CRASH_LOOP_FAILURES
            && !is_periodic
        {
            let task = short_task_name(task);
            let message = format!("task {task} has failed {} times in a row", failures.count);
            let fix = fix("correct the service or roll it back");
            let finding = self.add(Kind::CrashLoop, WARNING, name, message, fix);
            finding.task_error = failures.error.clone();
        }
        let updated_at = object.meta().updated_at.unwrap_or_default().seconds;
        if let Some(task) = scan
            .abandoned
            .as_deref()
            .filter(|task| !failures::seems_finished(task))
            && self.facts.workload.now.saturating_sub(updated_at) > PENDING_SECS_MAX
        {
            let tasks = format_task_count(service.progress.unfilled());
            let message = format!("{tasks} of service {name} will not be restarted");
            let fix = fix(&format!("`swarmctl service update --force {name}`"));
            let finding = self.add(Kind::RestartsExhausted, WARNING, name, message, fix);
            finding.task_error = failures::cause(task);
        }
    }

    fn schedule(&mut self, service: &ServiceFacts) {
        let (name, state) = (service.name(), &service.schedule);
        let fix = |command: &str| {
            format!(
                "find the cause with `swarmctl service {command} {name}`, then `swarmctl service \
                 run {name}`"
            )
        };
        if !state.failure.is_empty() {
            let message = format!("the last run of job {name} failed");
            let finding = self.add(Kind::JobFailed, WARNING, name, message, fix("logs"));
            finding.task_error = state.failure.clone();
        }
        if state.missed != 0 {
            let message = format!(
                "job {name} missed its run of {}: an earlier run had not ended, or there was no \
                 leader",
                rfc3339_secs(state.missed)
            );
            self.add(Kind::JobMissed, WARNING, name, message, fix("ps"));
        }
    }

    fn pending(&mut self, service: &ServiceFacts) {
        let name = service.name();
        for (reason, pending) in service.other_pending() {
            let cause = if pending.error.is_empty() {
                *reason
            } else {
                &pending.error
            };
            let tasks = format_task_count(pending.count);
            let age = format_duration(pending.age_secs);
            let message = format!("{tasks} of service {name} pending for {age}: {cause}");
            if *reason == REASON_ADDRESSES {
                self.add(
                    Kind::SubnetExhausted,
                    CRITICAL,
                    name,
                    message,
                    ADDRESSES_FIX,
                );
            } else if pending.age_secs > PENDING_SECS_MAX {
                let fix = format!("`swarmctl service explain {name}` lists what would help");
                self.add(Kind::TasksPending, WARNING, name, message, fix);
            }
        }
    }

    fn rollout(&mut self, service: &ServiceFacts) {
        let Some(state) = service.rollout() else {
            return;
        };
        let (name, now) = (service.name(), self.facts.workload.now);
        let (kind, remedy) = match state {
            UpdateState::RollbackStarted | UpdateState::RollbackPaused => ("rollback", "update"),
            _ => ("update", "rollback"),
        };
        let starting = service.scan.starting.as_ref();
        let overdue = starting.filter(|task| match task.status().state() {
            TaskState::New | TaskState::Pending => age_secs(task, now) > PENDING_SECS_MAX,
            _ => age_secs(task, now) > STARTING_SECS_MAX,
        });
        let cause = match (state, overdue) {
            (UpdateState::Paused | UpdateState::RollbackPaused, _) => {
                "is paused after a failure".to_owned()
            }
            (_, Some(task)) => {
                let age = format_duration(age_secs(task, now));
                format!(
                    "has waited {age} for task {} to start",
                    short_task_name(task)
                )
            }
            (_, None) => return,
        };
        let message = format!("the {kind} of service {name} {cause}");
        let fix = format!(
            "remove the cause that `swarmctl service explain {name}` shows, or run \
             `swarmctl service {remedy} {name}`"
        );
        self.add(Kind::UpdateBlocked, WARNING, name, message, fix);
    }
}

const DISK_FIX: &str = "free space for its state directory, for example with `docker image prune`";
const ADDRESSES_FIX: &str = "free addresses with `swarmctl service scale`, or move services to a \
                              larger network: `swarmctl network create --subnet 0.0.0.0/20 NAME`";

fn critical_if(condition: bool) -> &'static str {
    if condition { CRITICAL } else { WARNING }
}

/// Returns the severity and a description if a certificate is overdue for renewal.
fn expiry(validity: Option<Validity>, now: i64) -> Option<(&'static str, String)> {
    let Validity {
        not_before,
        not_after,
    } = validity?;
    let lifetime = not_after.saturating_sub(not_before);
    let notice_secs = (lifetime / 100 * CERTIFICATE_LEFT_PERCENT).min(CERTIFICATE_NOTICE_SECS_MAX);
    match not_after.saturating_sub(now) {
        ..=0 => Some((CRITICAL, "has expired".to_owned())),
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
