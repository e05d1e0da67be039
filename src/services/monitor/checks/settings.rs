//! Checks for settings of services that are risky, or that some manager would ignore.

use super::{CLUSTER, Checks, FINDINGS_PER_CHECK_MAX};
use crate::api::findings::Severity::{Note, Warning};
use crate::api::labels::MAX_UNAVAILABLE_LABEL;
use crate::api::task::replicas;
use crate::api::{release, stack};
use crate::services::model::budget;
use crate::services::model::remedy::{ManagerRemedy, Remedy, TaskRemedy};
use crate::services::monitor::kinds::Kind;
use crate::services::monitor::workload::ServiceFacts;

/// Reports the managers that, as the leader, would not keep tasks with their data.
pub(super) fn check_engine_managers(checks: &mut Checks<'_>) {
    let facts = checks.facts;
    let mut services = facts.workload.services.values();
    if !services.any(|service| service.data.is_stateful) {
        return;
    }

    for member in facts
        .raft_status()
        .members
        .iter()
        .filter(|member| member.engine)
    {
        let fix = [ManagerRemedy::FinishMigration];
        let name = &member.name;
        let message = format!(
            "if manager {name} leads, a task may start without its data or beside its predecessor"
        );
        checks.add(Kind::EngineManager, Warning, name, message, fix);
    }
}

/// Reports the Engine managers that would ignore labels in use. Such labels are refused while an
/// Engine is a manager, but an Engine can become one after the labels were set.
pub(super) fn check_ignored_labels(checks: &mut Checks<'_>) {
    let facts = checks.facts;
    let names = format_names(facts.workload.services.values().filter(|service| {
        let spec = service.service.spec();
        stack::is_stopped(spec)
            || stack::has_dependencies(spec)
            || budget::limit(&service.service).is_some()
            || release::command(spec).is_some()
    }));
    if names.is_empty() {
        return;
    }

    for member in facts
        .raft_status()
        .members
        .iter()
        .filter(|member| member.engine)
    {
        let fix = [ManagerRemedy::FinishMigration];
        let name = &member.name;
        let message = format!(
            "if manager {name} leads, it ignores the release command, start order, stop or \
             disruption budget of these services: {names}"
        );
        checks.add(Kind::LabelsIgnored, Warning, name, message, fix);
    }
}

/// Reports the stateful services that have no affinity label, and so follow the cluster's default.
pub(super) fn check_defaults(checks: &mut Checks<'_>) {
    let services = checks.facts.workload.services.values();
    let names = format_names(services.filter(|service| service.data.waits_by_default));
    if !names.is_empty() {
        let message =
            format!("these services stay down while the node with their volume is: {names}");
        let fix = [Remedy::ChooseAffinity];
        checks.add(Kind::VolumeUnlabelled, Note, CLUSTER, message, fix);
    }
}

/// Reports the services that lack a disruption budget, or whose budget has no effect.
pub(super) fn check_budgets(checks: &mut Checks<'_>) {
    let services = checks.facts.workload.services.values();
    let names = format_names(services.filter(|service| service.has_ineffective_budget));
    if !names.is_empty() {
        let message = format!(
            "the label {MAX_UNAVAILABLE_LABEL} counts no other service, and allows all \
             replicas to stop at once of: {names}"
        );
        let fix = [Remedy::Task(TaskRemedy::MergeMembers)];
        checks.add(Kind::BudgetIneffective, Note, CLUSTER, message, fix);
    }

    let names = format_names(checks.facts.workload.services.values().filter(|service| {
        service.data.is_stateful
            && replicas(&service.service) > 1
            && budget::limit(&service.service).is_none()
    }));
    if !names.is_empty() {
        let message = format!("a deploy or drain may stop several replicas at once of: {names}");
        let fix = [Remedy::Task(TaskRemedy::SetBudget)];
        checks.add(Kind::BudgetMissing, Note, CLUSTER, message, fix);
    }
}

pub(super) fn check_socket_mounts(checks: &mut Checks<'_>) {
    let services = checks.facts.workload.services.values().filter(|facts| {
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
        checks.add(Kind::DockerSocket, Note, CLUSTER, message, fix);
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
