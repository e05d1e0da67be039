//! Checks of each service: its waiting and failing tasks, data, updates and schedule.

use super::{Checks, MINUTE, critical_if, format_duration};
use crate::api::admin::{RestorePhase, ServiceMove};
use crate::api::findings::Severity::{Critical, Note, Warning};
use crate::api::naming::{node_display_name, short_task_name};
use crate::api::release;
use crate::api::task::has_failed;
use crate::api::time::{self, rfc3339_secs};
use crate::api::types::TaskState;
use crate::api::types::node_status::State;
use crate::services::model::facts::AllocationFailure;
use crate::services::model::moves;
use crate::services::model::remedy::{NodeRef, Remedy, Report, Retry, TaskRemedy};
use crate::services::model::rollout::policy::Policy;
use crate::services::model::tasks::failures::{self, CRASH_LOOP_FAILURES};
use crate::services::model::volumes::diagnosis::Diagnosis;
use crate::services::model::wait::Cause;
use crate::services::model::workload::{Phase, Workload, phase_message};
use crate::services::monitor::kinds::Kind;
use crate::services::monitor::workload::ServiceFacts;

/// Time after a service update during which replicas may have no task, or their tasks no node.
const PENDING_SECS_MAX: i64 = 30;
/// Time beyond its delay for which an update may leave old replicas without making progress.
const UPDATE_IDLE_SECS_MAX: i64 = 10 * 60;
/// With at least this restart delay, successful exits count as periodic runs, not a crash loop.
const PERIODIC_DELAY_SECS: i64 = MINUTE;

/// Runs the checks of each service.
pub(super) fn check_services(checks: &mut Checks<'_>) {
    // During a restore no loop acts on the services, so the usual remedies would mislead.
    let workload = &checks.facts.workload;
    if workload.restore.phase() != RestorePhase::Running {
        return;
    }

    for service in workload.services.values() {
        check_waits(checks, service);
        check_data(checks, service);
        check_failures(checks, service);
        check_rollout(checks, service);
        check_schedule(checks, service);
        check_dependencies(checks, service);
    }
    for stored in &workload.moves {
        if moves::is_abandoned(stored, workload.now) {
            report_move(checks, stored);
        }
    }
}

fn report_move(checks: &mut Checks<'_>, stored: &ServiceMove) {
    let outcome = if stored.is_cancelled {
        "was cancelled, and has left a partial copy there"
    } else {
        "was interrupted, and keeps its replicas stopped"
    };
    let message = format!(
        "the move of {} to node {} {outcome}",
        stored.name(),
        stored.target_name
    );

    // While the target is down, a move can be cancelled, but no more than that.
    let target = checks.facts.workload.nodes.get(&stored.target_id);
    let node = NodeRef {
        id: stored.target_id.clone(),
        name: stored.target_name.clone(),
    };
    let fix = match (
        target.is_some_and(|it| it.state == State::Down),
        stored.is_cancelled,
    ) {
        (false, _) => Remedy::end_move(stored),
        (true, false) => vec![Remedy::cancel_move(stored), Remedy::StartNode { node }],
        (true, true) => vec![
            Remedy::StartNode { node: node.clone() },
            Remedy::RemoveNode { node },
        ],
    };
    let severity = critical_if(!stored.is_cancelled);
    checks.add(
        Kind::MoveUnfinished,
        severity,
        stored.service(),
        message,
        fix,
    );
}

fn check_data(checks: &mut Checks<'_>, service: &ServiceFacts) {
    let name = service.name();
    for (slot, diagnosis) in &service.data.left {
        let message = format!("task {name}.{slot} {}", diagnosis.text);
        let fix = diagnosis.remedies.clone();
        let severity = if service.is_meant_to_move() {
            Note
        } else {
            Critical
        };
        checks.add(Kind::VolumeLeftBehind, severity, name, message, fix);
    }

    if let Some(Diagnosis { text, remedies, .. }) = &service.data.missed {
        let message = format!("service {name} {text}");
        checks.add(Kind::VolumeMissed, Warning, name, message, remedies.clone());
    }

    if let [oldest, .., newest] = service.data.crowd.as_slice() {
        let [first, last] = [oldest, newest].map(|task| short_task_name(task));
        let message = format!(
            "tasks {first} and {last} run databases on the same files, which corrupts them; once one \
             has stopped, it will not start there again"
        );
        let fix = [Remedy::separate(newest, oldest)];
        checks.add(Kind::DatabaseShared, Critical, name, message, fix);
    }

    if let Some(target) = &service.data.anonymous_database {
        let message = format!(
            "service {name} has its database in a volume without a name at {target}, so each restart \
             or drain empties it, and its next deploy will be refused"
        );
        let fix = [Remedy::name_volume(&service.service, target)];
        checks.add(Kind::DatabaseAnonymous, Warning, name, message, fix);
    }

    // A service with a release command needs the order start-first, which the remedy would end.
    if let Some(overlap) = service.data.overlap
        && release::command(service.service.spec()).is_none()
    {
        let message = format!(
            "service {name} {overlap}, so two tasks will share its volume; that suits a site \
             with uploads, but corrupts a database"
        );
        let fix = [Remedy::Require {
            service: name.into(),
        }];
        checks.add(Kind::VolumeShared, Note, name, message, fix);
    }
}

fn check_failures(checks: &mut Checks<'_>, service: &ServiceFacts) {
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

    check_crash_loop(checks, service, report, was_rejected);
    check_restarts_exhausted(checks, service, report);
}

/// Reports a replica whose tasks keep failing, or keep being rejected before they start.
fn check_crash_loop(
    checks: &mut Checks<'_>,
    service: &ServiceFacts,
    report: Report,
    was_rejected: bool,
) {
    let name = service.name();
    let scan = &service.scan;

    // A task that succeeds and is restarted after a long delay is a periodic job, not a crash.
    let delay = service.service.spec().task().restart().delay;
    let is_periodic = delay.is_some_and(|delay| delay.seconds >= PERIODIC_DELAY_SECS)
        && !scan.last_exit.as_deref().is_some_and(has_failed);
    if let Some((task, failures)) = &scan.restarting
        && failures.count >= CRASH_LOOP_FAILURES
        && !is_periodic
        // A task that runs may crash again, but can no longer be rejected.
        && !(was_rejected && task.status().state() == TaskState::Running)
    {
        let is_running = task.status().state() == TaskState::Running;
        let task = short_task_name(task);
        let count = failures.count;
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
        if is_local && let Some(volume) = service.data.untied_volume.clone() {
            fix.insert(0, Remedy::Task(TaskRemedy::ReturnToVolume { volume }));
        }

        let finding = checks.add(Kind::CrashLoop, Warning, name, message, fix);
        finding.task_error = failures.error.clone();
    }
}

/// Reports replicas that the restart policy has given up, unless the service has only just changed.
fn check_restarts_exhausted(checks: &mut Checks<'_>, service: &ServiceFacts, report: Report) {
    let name = service.name();
    let object = &service.service;
    let updated_at = object.meta().updated_at.unwrap_or_default().seconds;
    let failed = service
        .scan
        .abandoned
        .as_deref()
        .filter(|task| !failures::seems_finished(task));

    if (failed.is_some() || service.has_lost_replica())
        && time::elapsed_secs(updated_at, checks.facts.workload.now) > PENDING_SECS_MAX
    {
        let tasks = format_task_count(service.progress.unfilled());
        let message = format!("{tasks} of service {name} will not be restarted");
        let fix = investigate(name, report, Retry::Restart);
        let finding = checks.add(Kind::RestartsExhausted, Warning, name, message, fix);
        finding.task_error = failed.map(failures::cause).unwrap_or_default();
    }
}

fn check_schedule(checks: &mut Checks<'_>, service: &ServiceFacts) {
    let name = service.name();
    let state = &service.schedule;
    let fix = |report| investigate(name, report, Retry::Run);
    if !state.failure.is_empty() {
        let message = format!("the last run of job {name} failed");
        let finding = checks.add(Kind::JobFailed, Warning, name, message, fix(Report::Logs));
        finding.task_error = state.failure.clone();
    }

    if state.missed != 0 {
        let message = format!(
            "job {name} missed its run of {}: an earlier run had not ended, or there was no \
             leader",
            rfc3339_secs(state.missed)
        );
        checks.add(Kind::JobMissed, Warning, name, message, fix(Report::Ps));
    }

    // No scheduled time runs twice, so a last run in the future blocks all runs before it.
    let now = time::from_unix(checks.facts.workload.now);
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
        checks.add(Kind::JobWaiting, Warning, name, message, fix);
    }
}

fn check_dependencies(checks: &mut Checks<'_>, service: &ServiceFacts) {
    let name = service.name();
    for ignored in &service.ignored_dependencies {
        let message = format!("service {name} {ignored}");
        let fix = [Remedy::Task(TaskRemedy::RemoveDependency)];
        checks.add(Kind::DependencyIgnored, Warning, name, message, fix);
    }
}

fn check_waits(checks: &mut Checks<'_>, service: &ServiceFacts) {
    for (count, wait) in service.overdue_waits() {
        // The cause determines the kind of finding. If a node does not accept its task, the finding
        // is about that node.
        let mut subject = service.name().to_owned();
        let kind = match &wait.cause {
            Cause::Home(..)
            | Cause::NoHome(_)
            | Cause::Rival(_)
            | Cause::AwaitedVolume(_)
            | Cause::SilentHome(_) => Kind::VolumeUnavailable,
            Cause::ClusterVolume { .. } => Kind::ClusterVolumeUnavailable,
            Cause::Allocation(Some(AllocationFailure::FreeAddress)) => Kind::SubnetExhausted,
            _ if wait.pending_reason().is_some() => Kind::TasksPending,
            // Without a leader, the nodes' reports are not stored.
            _ if checks.facts.raft_status().leader_raft_id == 0 => continue,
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
        let finding = checks.add(kind, severity, &subject, message, wait.remedies.clone());
        if let Some(node_id) = wait.awaited_node_id() {
            finding.cause += &format!(" {node_id}");
        }
        if kind == Kind::TaskStuck {
            finding.task_error = failures::cause(&wait.task);
        }
    }
}

/// Reports an update or rollback that is paused, is stuck, or has ended with old replicas still
/// running.
fn check_rollout(checks: &mut Checks<'_>, service: &ServiceFacts) {
    if service.rollout().is_none() && service.earlier.is_none() {
        return;
    }

    let name = service.name();
    let state = Phase::of(&service.service);
    let is_held = Workload::of(&service.service).hold.is_some();
    let has_command_failed = is_held && state.is_paused();
    let now = checks.facts.workload.now;
    let Some(cause) = describe_blockage(service, has_command_failed, now) else {
        return;
    };

    // The way out of an update is a rollback, and the way out of a rollback is a new update.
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

    let mut message = format!("the {kind} of service {name} {cause}");
    if let Some(earlier) = &service.earlier {
        message += &format!("; still {earlier}");
    }

    // Suggest how to investigate, and then the way out.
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

    // For a paused rollout, attach the error of the release command or of the last task to exit.
    let finding = checks.add(Kind::UpdateBlocked, Warning, name, message, fix);
    if has_command_failed {
        // A command that never started, as with a mistyped image, has no log.
        finding.task_error = phase_message(&service.service).to_owned();
    } else if let Some(task) = &service.scan.last_exit
        && state.is_paused()
    {
        finding.task_error = failures::cause(task);
    }
}

/// Says why a rollout does not advance. Returns `None` if the rollout is merely slow.
fn describe_blockage(service: &ServiceFacts, has_command_failed: bool, now: i64) -> Option<String> {
    if has_command_failed {
        return Some("is paused because its release command failed".to_owned());
    }
    let state = Phase::of(&service.service);
    if state.is_paused() {
        return Some("is paused after a failure".to_owned());
    }
    if matches!(
        state,
        Phase::Completed | Phase::RolledBack | Phase::Unchanged
    ) {
        return Some("has ended".to_owned());
    }

    let overdue = service
        .overdue_waits()
        .filter(|(_, wait)| !wait.is_for_command())
        .map(|(_, wait)| (&wait.task, wait.age.as_secs() as i64))
        .find(|(_, age)| *age > PENDING_SECS_MAX);
    if let Some((task, age)) = overdue {
        let age = format_duration(age);
        let task = short_task_name(task);
        return Some(format!("has waited {age} for task {task} to start"));
    }

    // After the clock was set back, the time of the last progress is in the future and hides any
    // later progress. The idle time is then negative, so the update is not reported as stuck.
    let idle_secs = service
        .earlier
        .as_ref()
        .map_or(0, |earlier| now - earlier.progressed_at);
    let delay_secs = Policy::of(&service.service, /* slots */ 1).delay.as_secs() as i64;
    if idle_secs - delay_secs >= UPDATE_IDLE_SECS_MAX {
        let idle = format_duration(idle_secs);
        return Some(format!("has made no progress for {idle}"));
    }
    None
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

fn format_task_count(count: u64) -> String {
    format!("{count} task{}", if count == 1 { "" } else { "s" })
}
