//! Slot accounting of replicated jobs.

use std::sync::Arc;

use super::{JobProgress, SlotState, slot_state};
use crate::api::task::{COMPLETE, FAILED, NEW, READY, REJECTED, RUNNING, SHUTDOWN};
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::service_spec::Mode;
use crate::api::types::{
    JobStatus, Meta, ReplicatedJob, RestartPolicy, Shared, Task, TaskSpec, TaskStatus, Version,
};
use crate::services::model::tasks::history::RestartHistory;

fn job(max_concurrent: u64, total_completions: u64) -> ReplicatedJob {
    ReplicatedJob {
        max_concurrent,
        total_completions,
    }
}

/// Builds the progress from (slot, desired state, observed state) triples. A job task that should
/// run has the desired state `COMPLETE`.
fn progress(tasks: impl IntoIterator<Item = (u64, i32, i32)>) -> JobProgress {
    let mut progress = JobProgress::new(0);
    for (slot, desired, observed) in tasks {
        progress.record_task(slot, desired, observed);
    }
    progress
}

/// Returns the slots in which a task should be created now.
fn slots_to_fill(progress: &mut JobProgress, job: &ReplicatedJob) -> Vec<u64> {
    let count = progress.tasks_to_create(job).expect("no excess slots");
    progress.lowest_free_slots(count)
}

#[test]
fn lowest_free_slots_are_filled_up_to_the_job_limits() {
    // 30 completions, 10 at a time.
    let job = job(10, 30);
    let slots = |from: u64, to: u64| -> Vec<u64> { (from..to).collect() };
    assert_eq!(slots_to_fill(&mut progress([]), &job), slots(0, 10));

    let every_other = (0..6).map(|number| (number * 2, COMPLETE, RUNNING));
    assert_eq!(
        slots_to_fill(&mut progress(every_other), &job),
        [1, 3, 5, 7]
    );

    // Tasks that were told to stop do not occupy their slots.
    let stopped = (0..10).map(|slot| (slot, SHUTDOWN, NEW));
    assert_eq!(slots_to_fill(&mut progress(stopped), &job), slots(0, 10));

    // The 5 failed tasks are about to be replaced and count as running, so only 5 more may start.
    let complete = (0..10).map(|slot| (slot, COMPLETE, COMPLETE));
    let failed = (10..15).map(|slot| (slot, COMPLETE, FAILED));
    assert_eq!(
        slots_to_fill(&mut progress(complete.chain(failed)), &job),
        slots(15, 20)
    );

    let complete = (0..20).map(|slot| (slot, COMPLETE, COMPLETE));
    assert_eq!(slots_to_fill(&mut progress(complete), &job), slots(20, 30));
    let complete = (0..25).map(|slot| (slot, COMPLETE, COMPLETE));
    assert_eq!(slots_to_fill(&mut progress(complete), &job), slots(25, 30));
}

#[test]
fn excess_slots_are_an_error_but_excess_concurrency_is_not() {
    let five_running = || (0..5).map(|slot| (slot, COMPLETE, RUNNING));
    let failure = progress(five_running())
        .tasks_to_create(&job(10, 4))
        .expect_err("more slots than completions");
    assert!(failure.to_string().contains("needs only 4"), "{failure}");
    assert_eq!(progress(five_running()).tasks_to_create(&job(2, 10)), Ok(0));
    assert_eq!(progress([]).tasks_to_create(&job(0, 10)), Ok(0));
}

#[test]
fn progress_tracks_slot_changes() {
    let mut progress = progress((0..4).map(|slot| (slot, COMPLETE, RUNNING)));
    assert_eq!(progress.lowest_free_slots(2), [4, 5]);
    progress.set(1, Some(SlotState::Complete));
    progress.set(2, None);
    progress.set(3, Some(SlotState::Failed));
    // Only slot 0 is active, so a job that runs 3 tasks at a time can create 2 more.
    assert_eq!(progress.tasks_to_create(&job(3, 6)), Ok(2));
    assert_eq!(progress.lowest_free_slots(3), [2, 4, 5]);
    // Setting the same state twice counts once.
    progress.set(2, Some(SlotState::Active));
    progress.set(2, Some(SlotState::Active));
    assert_eq!(progress.tasks_to_create(&job(3, 6)), Ok(1));
}

fn task(id: &str, desired: i32, observed: i32, restart: RestartCondition) -> Arc<Task> {
    Arc::new(Task {
        id: id.to_owned(),
        service_id: "job".to_owned(),
        desired_state: desired,
        job_iteration: Some(Version { index: 1 }),
        meta: Some(Meta::default()),
        spec: Some(Shared::new(TaskSpec {
            restart: Some(RestartPolicy {
                condition: restart as i32,
                ..RestartPolicy::default()
            }),
            ..TaskSpec::default()
        })),
        status: Some(TaskStatus {
            state: observed,
            ..TaskStatus::default()
        }),
        ..Task::default()
    })
}

#[test]
fn slot_state_is_derived_from_tasks() {
    use RestartCondition::{Any, None as Never};
    let mut service = crate::services::testutil::objects::service("job");
    service.spec.get_or_insert_default().mode = Some(Mode::ReplicatedJob(job(1, 1)));
    service.job_status = Some(JobStatus {
        job_iteration: Some(Version { index: 1 }),
        ..JobStatus::default()
    });
    let classify = |tasks: &[Arc<Task>]| slot_state(tasks, &service, &RestartHistory::default());
    assert_eq!(classify(&[]), None);
    // A failure leaves the slot free (`None`), unless the restart policy forbids another attempt.
    let failed = || task("a", SHUTDOWN, FAILED, Any);
    assert_eq!(classify(&[failed()]), None);
    assert_eq!(
        classify(&[task("a", SHUTDOWN, REJECTED, Never)]),
        Some(SlotState::Failed)
    );
    assert_eq!(
        classify(&[failed(), task("b", READY, NEW, Any)]),
        Some(SlotState::Active)
    );
    assert_eq!(
        classify(&[task("b", COMPLETE, COMPLETE, Any), failed()]),
        Some(SlotState::Complete)
    );
    // A task that was told to stop has not failed by itself.
    assert_eq!(classify(&[task("a", SHUTDOWN, RUNNING, Never)]), None);
    assert_eq!(classify(&[task("a", SHUTDOWN, SHUTDOWN, Never)]), None);
    // A task of an earlier job iteration does not occupy its slot.
    let mut old = Task::clone(&task("a", COMPLETE, COMPLETE, Any));
    old.job_iteration = Some(Version { index: 0 });
    assert_eq!(classify(&[Arc::new(old)]), None);
}
