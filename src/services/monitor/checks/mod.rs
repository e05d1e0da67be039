//! The health checks and their thresholds: a pure function from the cluster's state ([`Facts`]) to
//! *findings*. A finding is a problem with its severity, the object it concerns and a remedy.

mod backups;
mod group;
mod hosts;
mod resources;
mod services;
mod settings;
mod split_brain;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::facts::Facts;
use super::kinds::Kind;
use super::workload::WorkloadFacts;
use crate::api::admin::{Finding, StatusResponse};
use crate::api::findings::Severity::{self, Critical, Note, Warning};
use crate::api::time;
use crate::services::model::remedy::{ManagerRemedy, Rejoin, Remedy};
use crate::services::server::proxy::NO_LEADER;
use crate::storage::{ReadTx, StoreError};

const MINUTE: i64 = 60;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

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

    hosts::check_store(&mut checks);
    for manager in facts.managers() {
        hosts::check_disk(&mut checks, manager);
        hosts::check_host(&mut checks, manager);
        hosts::check_stale_address(&mut checks, manager);
        hosts::check_plugins(&mut checks, manager);
        hosts::check_root_passphrase(&mut checks, manager);
        hosts::check_root_key(&mut checks, manager);
        hosts::check_erasure(&mut checks, manager);
        backups::check_backups(&mut checks, manager);
        backups::check_backups_are_even(&mut checks, manager);
        hosts::check_monitoring_ports(&mut checks, manager);
        hosts::check_notifications(&mut checks, manager);
    }
    hosts::check_certificates(&mut checks);

    resources::check_nodes(&mut checks);
    resources::check_copied_nodes(&mut checks);
    backups::check_old_hosts(&mut checks);
    resources::check_addresses(&mut checks);

    settings::check_engine_managers(&mut checks);
    settings::check_ignored_labels(&mut checks);
    resources::check_cluster_volumes(&mut checks);
    settings::check_defaults(&mut checks);
    settings::check_budgets(&mut checks);
    settings::check_socket_mounts(&mut checks);

    backups::check_backup_settings(&mut checks);
    backups::check_restore(&mut checks);

    services::check_services(&mut checks);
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
    resources::check_nodes(&mut checks);
    resources::check_copied_nodes(&mut checks);
    resources::check_cluster_volumes(&mut checks);
    services::check_services(&mut checks);

    let findings = checks.problems.into_iter().map(|problem| problem.finding);
    Ok(findings
        .filter(|finding| finding.severity() > Note)
        .collect())
}

/// Returns the error of a manager that has no leader, with the cause and what to do next.
pub(crate) fn explain_no_leader(status: StatusResponse) -> String {
    let facts = Facts::from(status);
    let checks = Checks::of_members(&facts);

    let (_, mut text, fix) = group::no_leader(&checks);
    for Problem { finding, .. } in &checks.problems {
        text += &format!("; {}", finding.message);
    }
    let remedies: Vec<String> = fix.iter().map(ManagerRemedy::to_string).collect();
    let fix = remedies.join("; ");

    let summary = if group::is_left_out(&checks) {
        "This manager cannot serve the swarm. Use another manager until it is repaired."
    } else {
        NO_LEADER
    };
    format!("{summary} Cause: {text}. Fix: {fix}")
}

/// The facts being checked, and the problems that the checks have found so far.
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

        split_brain::check_split_brain(&mut checks);
        for member in &facts.raft_status().members {
            group::check_member(&mut checks, member);
        }
        for addr in &facts.local.status.untrusted_addrs {
            let manager = format!("the manager at {addr}");
            group::report_untrusted(&mut checks, CLUSTER, &manager, addr);
        }
        checks
    }

    /// Runs the checks that need only the managers' statuses.
    fn of_group(facts: &Facts) -> Checks<'_> {
        let mut checks = Checks::of_members(facts);
        group::check_quorum(&mut checks);
        group::check_elections(&mut checks);
        group::check_consistency(&mut checks);

        for member in &facts.raft_status().members {
            group::check_demotion(&mut checks, member);
            group::check_replication(&mut checks, member);
        }
        for manager in facts.managers() {
            group::check_start(&mut checks, manager);
            hosts::check_manager(&mut checks, &manager.status);
            group::check_links(&mut checks, &manager.status);
            group::check_disk_speed(&mut checks, &manager.status);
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
        let lines: Vec<String> = remedies.iter().map(|remedy| remedy.text(names)).collect();
        let finding = Finding {
            check: kind.check().to_owned(),
            severity: severity.to_string(),
            subject: subject.to_owned(),
            message: message.into(),
            fix: lines.join("\n"),
            cause: format!("{kind:?}"),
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
        let stacks: BTreeMap<_, _> = services
            .map(|service| (service.name(), service.stack()))
            .collect();

        let mut turns: BTreeMap<_, usize> = BTreeMap::new();
        let mut ranks = Vec::new();
        for (position, Problem { finding, .. }) in self.problems.iter().enumerate() {
            let stack = stacks.get(finding.subject.as_str()).copied().flatten();
            let turn = turns.entry((&finding.check, stack)).or_default();
            *turn += 1;
            ranks.push((Reverse(finding.severity()), *turn, position));
        }

        ranks.sort_unstable();
        ranks.into_iter().map(|(_, _, position)| position).collect()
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

        // Priority decides which findings are listed, but they keep the order of the checks.
        let listed = by_check
            .values()
            .flat_map(|all| all.iter().take(FINDINGS_PER_CHECK_MAX));
        let mut listed: Vec<usize> = listed.copied().collect();
        listed.sort_unstable();
        let mut findings: Vec<Finding> = listed.into_iter().map(finding).cloned().collect();

        // Summarize the rest of each check's findings in one.
        for (check, all) in by_check {
            if let Some(omitted @ [first, ..]) = all.get(FINDINGS_PER_CHECK_MAX..) {
                findings.push(Finding {
                    check: check.to_owned(),
                    severity: finding(*first).severity().min(Warning).to_string(),
                    subject: CLUSTER.to_owned(),
                    message: format!("{} more findings of this kind", omitted.len()),
                    fix: ManagerRemedy::FixOthers.to_string(),
                    ..Finding::default()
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
}

fn critical_if(condition: bool) -> Severity {
    if condition { Critical } else { Warning }
}

/// Formats seconds in the largest unit that gives a value of at least 2, such as `36h` or `3d`.
pub(super) fn format_duration(seconds: i64) -> String {
    let mut units = [(DAY, 'd'), (HOUR, 'h'), (MINUTE, 'm')].into_iter();
    let (size, unit) = units
        .find(|(size, _)| seconds >= 2 * size)
        .unwrap_or((1, 's'));
    format!("{}{unit}", seconds.max(0) / size)
}
