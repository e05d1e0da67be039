//! Restart counts per slot, which enforce `max_attempts` of the restart policy.
//!
//! A slot is one replica of a service; see [`SlotKey`]. The counts are kept in memory, and a new
//! leader rebuilds them from the stopped tasks that are still stored. Only slots whose policy
//! limits restarts have an entry.

use std::collections::{HashMap, VecDeque};

use prost_types::Timestamp;

use super::failures::has_succeeded;
use super::lifecycle::SlotKey;
use crate::api::task;
use crate::api::time::{duration_nanos, timestamp_nanos};
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::{Task, Version};
use crate::services::model::facts::{TaskFacts, has_retry_left, was_evicted, was_interrupted};

/// Maximum number of restart times kept per slot. A policy that allows more restarts than this
/// within its window is effectively unlimited.
const RESTART_TIMES_MAX: usize = 10_000;

/// The restarts by service ID and slot.
#[derive(Debug, Default)]
pub(crate) struct RestartHistory {
    services: HashMap<String, HashMap<SlotKey, SlotRestarts>>,
}

#[derive(Debug, Default)]
struct SlotRestarts {
    /// The number of restarts within the current spec version or, for a job, the current run.
    total: u64,
    generation: Option<Version>,
    /// Unix times at which the replacements were created. Only kept for policies with a window.
    restart_times_ns: VecDeque<i128>,
    /// The creation-order sort key of the task that the last restart created.
    last_restart: Option<i128>,
}

/// The fields of a task that are needed to rebuild its slot's history.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RestartRecord {
    pub created: Timestamp,
    /// The key that sorts a replica's tasks by creation, even if the clock was set back.
    pub order: Option<i128>,
    pub generation: Version,
    /// The time window within which the restart policy counts restarts, if it has one.
    pub window_ns: Option<i128>,
    /// Whether the task failed by its own fault. Only then does the next task count as a restart.
    pub is_own_failure: bool,
}

impl RestartRecord {
    /// Extracts what is needed to count a task's restarts. Returns `None` if they are unlimited, or
    /// if the task has neither a spec version nor a job iteration.
    pub(crate) fn of(task: &Task) -> Option<RestartRecord> {
        if task.spec().restart().max_attempts == 0 {
            return None;
        }
        Some(RestartRecord {
            created: task::creation_time(task),
            order: task::creation_key(task),
            generation: generation(task)?,
            window_ns: window_ns(task),
            is_own_failure: is_own_failure(task),
        })
    }
}

/// Returns true if the task exited or failed, as opposed to being stopped, evicted or orphaned.
pub(crate) fn has_exited(task: &Task) -> bool {
    (task::observed_state(task) == task::COMPLETE || task::has_failed(task)) && !was_evicted(task)
}

/// Returns true if the task failed by its own fault: it [`has_exited`], but has not succeeded, was
/// not interrupted by a restart of its Engine, and has no [immediate retry](has_retry_left) left.
/// Only such a task consumes a restart attempt, and counts towards a crash loop or a failed update.
pub(crate) fn is_own_failure(task: &Task) -> bool {
    has_exited(task) && !was_interrupted(task) && !has_succeeded(task) && !has_retry_left(task)
}

impl RestartHistory {
    /// Returns true if the restart policy allows replacing the task. A task that the constraint
    /// enforcer evicted is always replaced, as is an unfinished one whose service was stopped.
    /// `max_attempts` applies only to the program's own failures, and not, for example, to a task
    /// whose node is down or drained.
    pub(crate) fn should_restart(&self, task: &Task, key: &SlotKey) -> bool {
        if was_evicted(task) || (TaskFacts::is_suspended(task) && !has_succeeded(task)) {
            return true;
        }

        let condition_allows = match task::restart_condition(task) {
            RestartCondition::None => false,
            RestartCondition::OnFailure => {
                task::observed_state(task) != task::COMPLETE || was_interrupted(task)
            }
            RestartCondition::Any => !task::is_completed_job_task(task),
        };
        condition_allows && (!is_own_failure(task) || self.has_attempts_left(task, key))
    }

    /// Returns true if a replica without a live task should get a new one: the restart policy
    /// allows restarting its `last` task, or already did and an operator has removed the
    /// replacement.
    pub(crate) fn should_refill(&self, last: &Task, key: &SlotKey) -> bool {
        let entry = self
            .services
            .get(&key.service_id)
            .and_then(|slots| slots.get(key));
        let was_replaced = entry.is_some_and(|entry| entry.last_restart > task::creation_key(last));
        was_replaced || self.should_restart(last, key)
    }

    fn has_attempts_left(&self, task: &Task, key: &SlotKey) -> bool {
        let attempts_max = task.spec().restart().max_attempts;
        if attempts_max == 0 {
            return true;
        }

        let slots = self.services.get(&key.service_id);
        let Some(entry) = slots.and_then(|slots| slots.get(key)) else {
            return true;
        };
        // A new revision, or a new run of a job, resets the count.
        if generation(task).is_some() && generation(task) != entry.generation {
            return true;
        }

        let (Some(window_ns), Some(exited_at)) = (window_ns(task), task::status_time(task)) else {
            return entry.total < attempts_max;
        };
        let exited_at_ns = timestamp_nanos(&exited_at);
        let cutoff_ns = exited_at_ns - window_ns;
        let times = &entry.restart_times_ns;
        // If the clock was set back, timestamps may be unordered or in the future.
        let in_window = times
            .iter()
            .filter(|created| **created > cutoff_ns && **created < exited_at_ns);
        (in_window.count() as u64) < attempts_max
    }

    /// Records a restart, unless the policy allows unlimited ones.
    pub(crate) fn record(&mut self, replacement: &Task, key: SlotKey, now: Timestamp) {
        if replacement.spec().restart().max_attempts > 0 {
            let order = task::creation_key(replacement);
            self.add_restart(
                key,
                generation(replacement),
                order,
                now,
                window_ns(replacement),
            );
        }
    }

    /// Rebuilds a replica's restart count from its stored tasks of the newest spec version or job
    /// run.
    pub(crate) fn rebuild(&mut self, key: &SlotKey, mut tasks: Vec<RestartRecord>) {
        let Some(newest) = tasks.iter().map(|record| record.generation.index).max() else {
            return;
        };
        tasks.retain(|record| record.generation.index == newest);
        tasks.sort_by_key(|record| record.order);

        for (previous, record) in tasks.iter().zip(tasks.iter().skip(1)) {
            if previous.is_own_failure {
                let version = Some(record.generation);
                self.add_restart(
                    key.clone(),
                    version,
                    record.order,
                    record.created,
                    record.window_ns,
                );
            }
        }
    }

    pub(crate) fn forget(&mut self, service_id: &str) {
        self.services.remove(service_id);
    }

    /// Counts a restart of a replica. `creation_key` is the sort key of the new task, and
    /// `generation` is its spec version or job run. A change of `generation` resets the count.
    fn add_restart(
        &mut self,
        key: SlotKey,
        generation: Option<Version>,
        creation_key: Option<i128>,
        time: Timestamp,
        window_ns: Option<i128>,
    ) {
        let slots = self.services.entry(key.service_id.clone()).or_default();
        let entry = slots.entry(key).or_default();
        if generation.is_some() && generation != entry.generation {
            *entry = SlotRestarts {
                generation,
                ..SlotRestarts::default()
            };
        }

        entry.total += 1;
        entry.last_restart = creation_key;

        // Keep only the restart times that still lie within the policy's window.
        let times = &mut entry.restart_times_ns;
        if window_ns.is_some() {
            times.push_back(timestamp_nanos(&time));
        }
        let cutoff_ns = timestamp_nanos(&time) - window_ns.unwrap_or_default();
        while times.len() > RESTART_TIMES_MAX
            || times.front().is_some_and(|oldest| *oldest <= cutoff_ns)
        {
            times.pop_front();
        }
    }
}

/// Returns the version within which restarts are counted: a job's iteration, or else the spec's.
pub(crate) fn generation(task: &Task) -> Option<Version> {
    task.job_iteration.or(task.spec_version)
}

/// Returns the restart policy's window in nanoseconds, or `None` if it is unbounded.
fn window_ns(task: &Task) -> Option<i128> {
    let window = duration_nanos(task.spec().restart().window.as_ref()?);
    (window > 0).then_some(window)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::types::{Meta, RestartPolicy, Shared, TaskSpec, TaskStatus};
    use crate::services::model::facts::EVICTED_MESSAGE;

    const SECOND: i128 = 1_000_000_000;

    fn at(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    /// Returns a restart policy. An `attempts_max` or `window_s` of 0 means unlimited.
    fn policy(condition: RestartCondition, attempts_max: u64, window_s: i64) -> RestartPolicy {
        RestartPolicy {
            condition: condition as i32,
            max_attempts: attempts_max,
            window: (window_s > 0).then_some(prost_types::Duration {
                seconds: window_s,
                nanos: 0,
            }),
            ..RestartPolicy::default()
        }
    }

    /// Returns a failed task of the spec `version` that was created and ended at the given seconds.
    fn task(version: u64, created_s: i64, ended_s: i64, policy: RestartPolicy) -> Task {
        Task {
            service_id: "web".to_owned(),
            slot: 1,
            meta: Some(Meta {
                created_at: Some(at(created_s)),
                ..Meta::default()
            }),
            spec_version: Some(Version { index: version }),
            spec: Some(Shared::new(TaskSpec {
                restart: Some(policy),
                ..TaskSpec::default()
            })),
            status: Some(TaskStatus {
                state: task::FAILED,
                timestamp: Some(at(ended_s)),
                ..TaskStatus::default()
            }),
            ..Task::default()
        }
    }

    fn key() -> SlotKey {
        SlotKey {
            service_id: "web".to_owned(),
            slot: 1,
            node_id: String::new(),
        }
    }

    #[test]
    fn restart_condition_decides_by_final_state() {
        let history = RestartHistory::default();
        // Condition, final state, whether the service is a job, whether the task is restarted.
        let cases = [
            (RestartCondition::None, task::FAILED, false, false),
            (RestartCondition::OnFailure, task::FAILED, false, true),
            (RestartCondition::OnFailure, task::COMPLETE, false, false),
            (RestartCondition::Any, task::COMPLETE, false, true),
            (RestartCondition::Any, task::COMPLETE, true, false),
            (RestartCondition::Any, task::REJECTED, true, true),
        ];
        for (condition, state, is_job, expected) in cases {
            let mut task = task(1, 0, 0, policy(condition, 0, 0));
            task.status.get_or_insert_default().state = state;
            task.job_iteration = is_job.then(Version::default);
            let actual = history.should_restart(&task, &key());
            assert_eq!(actual, expected, "{condition:?} {state} {is_job}");
        }
        let mut without_spec = task(1, 0, 0, policy(RestartCondition::None, 0, 0));
        without_spec.spec = None;
        assert!(history.should_restart(&without_spec, &key()));
    }

    #[test]
    fn attempts_are_counted_per_version() {
        let any = |attempts| policy(RestartCondition::Any, attempts, 0);
        let mut history = RestartHistory::default();
        for restart in 0..3 {
            let failed = task(1, restart, restart, any(3));
            assert!(history.should_restart(&failed, &key()));
            history.record(&failed, key(), at(restart));
        }
        assert!(!history.should_restart(&task(1, 9, 9, any(3)), &key()));
        assert!(history.should_restart(&task(2, 9, 9, any(3)), &key()));
        history.record(&task(2, 9, 9, any(1)), key(), at(9));
        assert!(!history.should_restart(&task(2, 9, 9, any(1)), &key()));
        history.forget("web");
        assert!(history.should_restart(&task(2, 9, 9, any(1)), &key()));
    }

    #[test]
    fn window_excludes_both_ends() {
        let windowed = || policy(RestartCondition::Any, 1, 10);
        let mut history = RestartHistory::default();
        // One restart at 100 s. It counts against exits after 100 s and before 110 s.
        history.record(&task(1, 100, 0, windowed()), key(), at(100));
        assert!(history.should_restart(&task(1, 0, 100, windowed()), &key()));
        assert!(!history.should_restart(&task(1, 0, 101, windowed()), &key()));
        assert!(!history.should_restart(&task(1, 0, 109, windowed()), &key()));
        assert!(history.should_restart(&task(1, 0, 110, windowed()), &key()));
        history.record(&task(1, 110, 0, windowed()), key(), at(110));
        let entry = &history.services["web"][&key()];
        assert_eq!(entry.restart_times_ns, [110 * SECOND]);
        assert_eq!(window_ns(&task(1, 0, 0, windowed())), Some(10 * SECOND));
    }

    #[test]
    fn restarts_dated_in_the_future_do_not_count() {
        let windowed = || policy(RestartCondition::Any, 2, 10);
        let mut history = RestartHistory::default();
        // The clock is set back by about two hours before the third restart.
        for created_s in [7_200, 7_205, 100] {
            let restarted = task(1, created_s, 0, windowed());
            history.record(&restarted, key(), at(created_s));
        }
        assert!(history.should_restart(&task(1, 100, 105, windowed()), &key()));
        history.record(&task(1, 105, 0, windowed()), key(), at(105));
        assert!(!history.should_restart(&task(1, 105, 106, windowed()), &key()));
    }

    /// The policy allows three restarts in ten minutes. Only the last two tasks count as restarts:
    /// the others have an old spec or are outside the window.
    #[test]
    fn history_is_rebuilt_from_tasks() {
        let windowed = || policy(RestartCondition::Any, 3, 600);
        let now = 10_000;
        // The spec version and creation time of each task.
        let tasks = [
            (1, now - 30),
            (2, now - 1_500),
            (2, now - 900),
            (2, now - 20),
            (2, now - 10),
        ];
        let tasks = tasks.map(|(version, created_s)| task(version, created_s, 0, windowed()));
        let mut history = RestartHistory::default();
        let records = tasks.iter().filter_map(RestartRecord::of).collect();
        history.rebuild(&key(), records);
        assert!(history.should_restart(&task(2, 0, now, windowed()), &key()));
        history.record(&task(2, now, 0, windowed()), key(), at(now));
        assert!(!history.should_restart(&task(2, 0, now + 1, windowed()), &key()));
    }

    #[test]
    fn eviction_does_not_count_as_a_restart() {
        let once = || policy(RestartCondition::Any, 1, 0);
        let mut evicted = task(1, 0, 0, once());
        let status = evicted.status.get_or_insert_default();
        status.state = task::REJECTED;
        status.message = EVICTED_MESSAGE.to_owned();
        let mut history = RestartHistory::default();
        let tasks = [evicted.clone(), task(1, 10, 0, once())];
        history.rebuild(&key(), tasks.iter().filter_map(RestartRecord::of).collect());
        assert!(history.should_restart(&tasks[1], &key()));
        history.record(&task(1, 20, 0, once()), key(), at(20));
        assert!(!history.should_restart(&task(1, 20, 30, once()), &key()));
        assert!(history.should_restart(&evicted, &key()));
    }
}
