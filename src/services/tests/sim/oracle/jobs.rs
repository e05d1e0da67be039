//! The rules of jobs: concurrency, completions, and one run for each scheduled time.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::super::host::task_name;
use super::super::{Hosts, Rule, Trace, live_containers};
use super::backlog::{Backlog, PROMPTLY};
use super::facts::{
    COMMIT_TIME_MAX, Facts, Revision, has_ended, has_platform, is_active, is_open, is_wanted,
    meets_constraints,
};
use super::slots::is_served;
use crate::api::labels::{self, RUN_DEADLINE_LABEL, SCHEDULE_LABEL};
use crate::api::release::is_owned;
use crate::api::task::is_job;
use crate::api::time;
use crate::api::types::node_spec::Availability;
use crate::api::types::node_status::State;
use crate::api::types::service_spec::Mode;
use crate::api::types::{Service, Task, TaskState};
use crate::services::model::facts::{reason_of, was_interrupted};
use crate::services::testutil::is_stopped;

/// Returns the seconds between two scheduled times. In scripts, they divide a minute.
fn period(job: &Service) -> Option<i64> {
    let schedule = job.spec().annotations().labels.get(SCHEDULE_LABEL)?;
    schedule.strip_prefix("*/")?.split(' ').next()?.parse().ok()
}

/// Returns the Unix time for which the last run was scheduled or requested.
fn served(job: &Service) -> i64 {
    job.job_status().last_execution.unwrap_or_default().seconds
}

fn is_in_progress(task: &Task) -> bool {
    is_wanted(task) && !has_ended(task)
}

/// Returns true if a task has succeeded. After a restart of its Engine or host, the exit code 0
/// does not show that the work was done.
fn has_completed(task: &Task) -> bool {
    task.status().state() == TaskState::Complete && !was_interrupted(task)
}

/// Checks that a run which no client has asked for serves the latest scheduled time, and is the
/// first to do so.
pub(super) fn judge_run(old: &Service, job: &Service, facts: &Facts, trace: &mut Trace) {
    let Some(period) = period(job).filter(|_| old.spec == job.spec) else {
        return;
    };

    let name = &job.spec().annotations().name;
    let is_latest = (0..=period).contains(&(time::now().seconds - served(job)));
    let is_repeated = job.job_status().last_execution == old.job_status().last_execution;
    if served(job) % period != 0 || !is_latest || is_repeated {
        trace.violate(
            Rule::RunsWhenAsked,
            format!("{name} runs for the time {}", served(job)),
        );
    }

    // The next run gives up the tasks of down nodes.
    if facts
        .tasks_of(job)
        .any(|it| is_in_progress(it) && !facts.was_lost(&it.node_id, facts.created(it)))
    {
        trace.violate(
            Rule::RunsWhenAsked,
            format!("{name} runs again during a run"),
        );
    }
}

/// Checks that a run has one task for each completion, and no more at once than the job allows.
pub(super) fn judge_creation(task: &Task, facts: &Facts, trace: &mut Trace) {
    let Some(job) = facts.service_of(task) else {
        return;
    };
    let mut violate =
        |what| trace.violate(Rule::CompletesOnce, format!("{} {what}", task_name(task)));

    // The managers know nothing of a task that an operator has deleted, so they repeat it.
    let is_peer = |other: &Task| {
        other.id != task.id
            && other.job_iteration == task.job_iteration
            && !facts.deleted_tasks.contains(&other.id)
    };

    // An unfinished task counts only while it is stored: the managers delete a scheduled job's
    // outdated task that has no node, without telling it to stop.
    let mut earlier = facts.slot_of(task).iter().filter(|it| is_peer(it));
    if earlier
        .any(|it| has_completed(it) || (is_in_progress(it) && facts.tasks.contains_key(&it.id)))
    {
        violate("repeats another task");
    }

    if let Some(Mode::ReplicatedJob(mode)) = &job.spec().mode {
        let peers = facts
            .tasks_of(job)
            .filter(|it| is_peer(it) && is_in_progress(it));
        if peers.count() as u64 >= mode.max_concurrent || task.slot >= mode.total_completions {
            violate("is one too many");
        }
    }
}

/// Returns true if a task was told to start, and its node has reported that it has the task.
pub(super) fn has_started(task: &Task) -> bool {
    task.desired_state() == TaskState::Complete && task.status().state() > TaskState::Assigned
}

/// Returns true if the task's node is drained or removed, or has only just changed.
fn may_be_drained(task: &Task, facts: &Facts) -> bool {
    facts.nodes.get(&task.node_id).is_none_or(|node| {
        node.spec().availability() == Availability::Drain
            || (node.status().state() != State::Down
                && facts.node_changed_at[&node.id].elapsed() < COMMIT_TIME_MAX)
    })
}

/// Checks that a task is told to stop neither after its success, nor before the run's deadline, nor
/// merely because its node is down.
pub(super) fn judge_stop(old: &Task, task: &Task, facts: &Facts, trace: &mut Trace) {
    let Some(job) = facts.service_of(task) else {
        return;
    };
    let deadline = labels::deadline(job.spec().annotations(), RUN_DEADLINE_LABEL);
    let age = time::now().seconds - served(job);
    let is_wrong = match reason_of(task) {
        Some(("deadline", _)) => deadline.is_none_or(|it| age < it.as_secs() as i64),
        Some(("ended", _)) => has_completed(task),
        Some(("next-iteration", _)) => true,
        Some(("node-down", _)) => has_started(old) && !may_be_drained(task, facts),
        _ => false,
    };

    // The tasks of an earlier run may be removed at any time.
    if is_wrong && task.job_iteration == job.job_status().job_iteration {
        trace.violate(
            Rule::CompletesOnce,
            format!("{}: {:?}", task_name(task), reason_of(task)),
        );
    }
}

/// Checks that the runs of a scheduled job do not overlap.
pub(super) fn judge_start(task: &Task, facts: &Facts, hosts: &Hosts, trace: &mut Trace) {
    // As on Docker, the runs of a job without a schedule may overlap.
    let is_scheduled = |it: &Revision| period(&it.service).is_some();

    // No end is reported for a deleted task or from a lost node, so the next run cannot wait for
    // it. A container that is newer than `task` is no fault either: the managers had moved on to
    // the next run, and the host of `task` starts it late.
    for other in live_containers(hosts).map(|it| &*it.task) {
        if other.service_id == task.service_id
            && other.job_iteration != task.job_iteration
            && facts.created(other) < facts.created(task)
            && !facts.deleted_tasks.contains(&other.id)
            && !facts.was_lost(&other.node_id, facts.created(other))
            && facts.revisions_of(other).iter().all(is_scheduled)
        {
            let detail = format!("{} started beside {}", task_name(task), task_name(other));
            trace.violate(Rule::NoOverlap, detail);
        }
    }
}

/// Returns true if a task has yet to start, although another has completed its slot in that run.
fn is_needless(task: &Task, facts: &Facts) -> bool {
    let is_result = |it: &Arc<Task>| {
        it.job_iteration == task.job_iteration
            && has_completed(it)
            && facts.tasks.contains_key(&it.id)
    };
    is_wanted(task)
        && task.status().state() <= TaskState::Ready
        && facts.slot_of(task).iter().any(is_result)
}

/// Lists the tasks of earlier runs, the needless tasks, and the idle jobs that should be running.
pub(super) fn survey(facts: &Facts, backlog: &mut Backlog) {
    // Release commands are left to `commands::survey`. A stopped job is not meant to run, and
    // `Order::survey` checks that its tasks stop.
    for (name, job) in facts
        .services
        .iter()
        .filter(|(_, it)| is_job(it) && !is_owned(it) && !is_stopped(it))
    {
        let run = job.job_status().job_iteration;
        for task in facts
            .tasks_of(job)
            .filter(|it| it.job_iteration != run && is_in_progress(it))
        {
            backlog.add(
                Rule::CompletesOnce,
                PROMPTLY,
                format!("{} outlives its run", task_name(task)),
            );
        }

        for task in facts.tasks_of(job).filter(|it| is_needless(it, facts)) {
            let text = format!("{} waits to repeat a completed task", task_name(task));
            backlog.add(Rule::CompletesOnce, PROMPTLY, text);
        }

        // The checks below are for idle jobs. A job is busy while a node has one of its tasks, or
        // while a wanted task has not completed. That includes a failed task: one that fails during
        // its restart delay is replaced only afterwards.
        let is_unfinished = |it: &Task| is_wanted(it) && it.status().state() != TaskState::Complete;

        // A global job can also be in the middle of a run without any task. It needs a result from
        // each node that is about to register or reconnect, but creates tasks only on ready nodes,
        // and its next scheduled run waits meanwhile. For simplicity, no job is judged while there
        // is such a node.
        let is_known = |state| matches!(state, State::Ready | State::Down);
        if facts
            .tasks_of(job)
            .any(|task| is_unfinished(task) || is_active(task))
            || !facts
                .nodes
                .values()
                .all(|node| is_known(node.status().state()))
        {
            continue;
        }

        if has_missed_its_time(name, job, facts) {
            let text = format!("{name} has not run since {}", served(job));
            backlog.add(Rule::RunsWhenAsked, PROMPTLY, text);
        }
        if lacks_completion(job, facts) {
            backlog.add(
                Rule::CompletesOnce,
                PROMPTLY,
                format!("{name} is incomplete in {run:?}"),
            );
        }
    }
}

/// Returns true if a job has not run for its latest scheduled time, although it had to.
fn has_missed_its_time(name: &str, job: &Service, facts: &Facts) -> bool {
    let Some(period) = period(job) else {
        return false;
    };
    let now = time::now().seconds;
    let latest = now - now % period;

    // Returns true if an event of this age came more than 2 s before `latest`. The leader notes a
    // new schedule only on its next tick, up to a second later, and serves no time up to then. The
    // margin allows for that second, and for another that a commit may take.
    let is_before_latest = |age: Duration| age.as_secs() as i64 > now - latest + 2;

    // A leader that fails just after a deploy may not have noted the schedule. That excuse ends
    // once the job has a task of the current spec, since a leader has then acted on that spec.
    let spec_age = facts.revisions(name, facts.now)[0].time.elapsed();
    let is_covered = is_before_latest(spec_age.min(facts.term_length()))
        || facts
            .tasks_of(job)
            .any(|task| task.spec_version == job.spec_version);

    // A time that passed before the schedule was set or resumed is not served.
    let is_new = facts.revisions[name].windows(2).any(|it| {
        let was_off = self::period(&it[0].service) != Some(period) || is_stopped(&it[0].service);
        was_off && !is_before_latest(it[1].time.elapsed())
    });

    // Nor is a time that the clock had passed before it was set back.
    let is_repeated = latest <= facts.clock_reached;

    is_covered && !is_new && !is_repeated && served(job) < latest
}

/// Returns true if a slot of the job's last run has neither succeeded nor failed for good.
fn lacks_completion(job: &Service, facts: &Facts) -> bool {
    let mut done = BTreeSet::new();
    for (slot, tasks) in facts.slots_of(&job.id) {
        let run = tasks
            .iter()
            .filter(|it| it.job_iteration == job.job_status().job_iteration);
        let run: Vec<Arc<Task>> = run.cloned().collect();
        if is_served(&run, facts)
            || run
                .iter()
                .any(|it| it.status().state() == TaskState::Complete)
        {
            done.insert(slot);
        }
    }

    // A job has a status between its runs, and after a run has been given up.
    let is_running = job.update_status.is_none();
    if let Some(Mode::ReplicatedJob(mode)) = &job.spec().mode {
        let has_deadline = job
            .spec()
            .annotations()
            .labels
            .contains_key(RUN_DEADLINE_LABEL);
        // Only its deadline ends a run halfway. With no slot done, the job may not have run yet.
        let must_finish = is_running || !(has_deadline || done.is_empty());
        return must_finish && (done.len() as u64) < mode.total_completions;
    }

    // A global job needs one completion on each node that can run it.
    is_running
        && facts.nodes.values().any(|node| {
            !done.iter().any(|slot| slot.node_id == node.id)
                && is_open(node)
                && meets_constraints(node, job)
                && has_platform(node, job)
        })
}
