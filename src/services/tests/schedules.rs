//! Scheduled jobs: outages, long runs and changes of the clock.
//!
//! The simulation starts at 22:13:20 UTC. Times in assertions are seconds since then.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::api::admin::ScheduleState;
use crate::api::labels::SCHEDULE_LABEL;
use crate::api::task::{self, COMPLETE, FAILED};
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::service_spec::Mode;
use crate::api::types::{
    ContainerSpec, GlobalJob, JobStatus, ReplicatedJob, Resource, RestartPolicy, Service,
    ServiceSpec, node_status, task_spec,
};
use crate::services::controllers::orchestrator::jobs::schedule::JobTimer;
use crate::services::model::rollout::status::set_idle;
use crate::services::testutil::objects::{node, service};
use crate::services::testutil::{ReconcilerDriver, START_UNIX_SECS, World, is_idle};
use crate::storage::{By, Source as _};

const EVERY_10_S: &str = "*/10 * * * * *";
const ONCE: Mode = Mode::ReplicatedJob(ReplicatedJob {
    max_concurrent: 1,
    total_completions: 1,
});
const GLOBAL: Mode = Mode::GlobalJob(GlobalJob {});

/// A cluster of two nodes that keeps three runs, with the scheduled job `job`.
struct Fixture(World);

impl Fixture {
    /// The image decides how tasks end; see `task_outcome`. A failed task is restarted twice.
    fn new(schedule: &str, mode: Mode, image: &str) -> Fixture {
        let mut fixture = Fixture(World::with_nodes(&["n1", "n2"], 3));
        let mut job = service("job");
        job.job_status = Some(JobStatus::default());
        job.spec_version = Some(Default::default());
        let spec = job.spec.get_or_insert_default();
        spec.mode = Some(mode);
        set_schedule(spec, schedule);
        set_image(spec, image);
        spec.task.get_or_insert_default().restart = Some(RestartPolicy {
            condition: RestartCondition::OnFailure as i32,
            delay: Some(Default::default()),
            max_attempts: 2,
            window: None,
        });
        set_idle(&mut job, fixture.0.now().wall);
        fixture.0.put(job);
        fixture.change_leader();
        fixture.0.settle();
        fixture
    }

    fn change_leader(&mut self) {
        self.0.change_leader();
        let timer = ReconcilerDriver::start(JobTimer::default(), &self.0.store, self.0.now());
        self.0.services.push(timer);
    }

    fn advance(&mut self, seconds: u64) {
        self.0.advance(Duration::from_secs(seconds));
    }

    fn outage(&mut self, seconds: u64) {
        self.0.elapsed += Duration::from_secs(seconds);
        self.change_leader();
        self.advance(2);
    }

    fn job(&self) -> Service {
        self.0.get("job").expect("the job exists")
    }

    fn deploy(&self, change: impl FnOnce(&mut ServiceSpec)) {
        let mut job = self.job();
        change(job.spec.get_or_insert_default());
        self.0.put(job);
    }

    /// Returns the number of runs so far, and the time that the last one served.
    fn runs(&self) -> (u64, i64) {
        let status = self.job().job_status.unwrap_or_default();
        let served = status.last_execution.map(|at| at.seconds - START_UNIX_SECS);
        let count = status.job_iteration.unwrap_or_default().index;
        (count, served.unwrap_or(0))
    }

    fn state(&self) -> ScheduleState {
        let state = self
            .0
            .store
            .view(|view| view.get_record::<ScheduleState>("job"));
        state.expect("read").expect("the job has a record")
    }

    fn missed(&self) -> Option<i64> {
        let missed = self.state().missed;
        (missed != 0).then_some(missed - START_UNIX_SECS)
    }

    /// Returns the run of each task, sorted.
    fn task_runs(&self) -> Vec<u64> {
        let tasks = self.0.tasks();
        let runs = tasks.iter().filter_map(|task| task.job_iteration);
        let mut runs: Vec<u64> = runs.map(|run| run.index).collect();
        runs.sort_unstable();
        runs
    }

    /// Reports `state` for every task that has not terminated.
    fn end_tasks(&self, state: i32) {
        for task in self.0.tasks() {
            if !task::is_terminal(&task) {
                self.0.report(&task.id, state, "");
            }
        }
    }
}

fn set_schedule(spec: &mut ServiceSpec, text: &str) {
    let labels = &mut spec.annotations.get_or_insert_default().labels;
    labels.insert(SCHEDULE_LABEL.to_owned(), text.to_owned());
}

fn set_image(spec: &mut ServiceSpec, image: &str) {
    let container = ContainerSpec {
        image: image.to_owned(),
        ..ContainerSpec::default()
    };
    spec.task.get_or_insert_default().runtime = Some(task_spec::Runtime::Container(container));
}

#[test]
fn runs_start_on_time_and_earlier_ones_are_kept_up_to_the_limit() {
    for (mode, expected) in [(ONCE, vec![4, 5, 6]), (GLOBAL, vec![4, 4, 5, 5, 6, 6])] {
        let mut fixture = Fixture::new(EVERY_10_S, mode, "completes");
        // A completed task of an earlier run does not count towards this limit.
        fixture.deploy(|spec| {
            let task = spec.task.get_or_insert_default();
            task.placement.get_or_insert_default().max_replicas = 1;
        });
        fixture.advance(9);
        assert_eq!((fixture.runs(), fixture.task_runs()), ((0, 0), vec![]));
        fixture.advance(1);
        assert_eq!(fixture.runs(), (1, 10));
        fixture.advance(55);
        assert_eq!((fixture.runs(), fixture.task_runs()), ((6, 60), expected));
        assert!(is_idle(&fixture.job()));
        assert_eq!((fixture.missed(), &*fixture.state().failure), (None, ""));
    }
}

#[test]
fn each_time_is_served_once_whenever_the_leader_changes() {
    for period in [3, 5, 7, 11] {
        let mut fixture = Fixture::new(EVERY_10_S, GLOBAL, "completes");
        fixture.0.interleave = true;
        let (mut served, mut tasks) = (BTreeSet::new(), BTreeSet::new());
        for step in 1.. {
            if step % (period * 4) == 0 {
                fixture.change_leader();
            }
            if !fixture.0.step_all() {
                let due = fixture.0.next_due().expect("a tick");
                fixture.0.elapsed = fixture.0.elapsed.max(due);
            }
            served.insert(fixture.runs());
            tasks.extend(fixture.0.tasks().iter().map(|task| task.id.clone()));
            if fixture.0.elapsed.as_secs() >= 55 {
                break;
            }
            assert!(step < 10_000, "the clock does not advance");
        }
        let expected = BTreeSet::from_iter((0..=5).map(|run: u64| (run, run as i64 * 10)));
        assert_eq!((served, tasks.len()), (expected, 10), "period {period}");
    }
}

#[test]
fn one_run_makes_up_for_an_outage_if_it_is_less_than_an_hour_late() {
    let mut fixture = Fixture::new(EVERY_10_S, ONCE, "completes");
    fixture.outage(2 * 3600 + 5);
    assert_eq!((fixture.runs(), fixture.missed()), ((1, 7200), None));

    // 22:14:00 is 40 seconds after the start.
    let daily = "14 22 * * *";
    let mut fixture = Fixture::new(daily, ONCE, "completes");
    fixture.outage(40 + 3599);
    assert_eq!((fixture.runs(), fixture.missed()), ((1, 40), None));

    let mut fixture = Fixture::new(daily, ONCE, "completes");
    fixture.outage(40 + 3600);
    assert_eq!((fixture.runs(), fixture.missed()), ((0, 0), Some(40)));
    fixture.outage(23 * 3600);
    assert_eq!((fixture.runs(), fixture.missed()), ((1, 86_440), None));
}

#[test]
fn long_run_delays_the_next_and_survives_a_deploy() {
    let mut fixture = Fixture::new(EVERY_10_S, ONCE, "runs");
    fixture.advance(25);
    assert_eq!((fixture.runs(), fixture.missed()), ((1, 10), None));
    fixture.deploy(|spec| set_image(spec, "completes"));
    fixture.advance(20);
    assert_eq!((fixture.task_runs(), fixture.missed()), (vec![1], Some(30)));
    assert!(task::is_runnable(&fixture.0.tasks()[0]));

    fixture.end_tasks(COMPLETE);
    fixture.advance(1);
    assert_eq!((fixture.runs(), fixture.missed()), ((2, 40), Some(30)));
    fixture.advance(2);
    assert_eq!((fixture.task_runs(), fixture.missed()), (vec![1, 2], None));
}

#[test]
fn run_lasts_until_every_completion() {
    let mode = Mode::ReplicatedJob(ReplicatedJob {
        max_concurrent: 1,
        total_completions: 2,
    });
    let mut fixture = Fixture::new(EVERY_10_S, mode, "runs");
    fixture.advance(21);
    // No orchestrator creates the second task, so the run has no active one.
    fixture.0.services.drain(..fixture.0.services.len() - 1);
    fixture.end_tasks(COMPLETE);
    fixture.advance(3);
    assert_eq!(fixture.runs(), (1, 10));
    fixture.outage(0);
    assert_eq!(fixture.task_runs(), [1, 1]);
}

#[test]
fn clock_changes_repeat_no_time() {
    let mut fixture = Fixture::new(EVERY_10_S, ONCE, "completes");
    fixture.advance(35);
    fixture.0.clock_offset_secs = -30;
    fixture.advance(34);
    assert_eq!(fixture.runs(), (3, 30));
    fixture.advance(3);
    assert_eq!(fixture.runs(), (4, 40));

    // A clock that was a year ahead does not stop the job for a year.
    let year = 365 * 86_400;
    fixture.0.clock_offset_secs += year;
    fixture.advance(3);
    assert_eq!(fixture.runs(), (5, year + 40));
    fixture.0.clock_offset_secs -= year;
    fixture.advance(7);
    assert_eq!((fixture.runs(), fixture.missed()), ((6, 50), None));
}

#[test]
fn each_run_has_its_own_attempts_and_a_success_clears_the_failure() {
    let mut fixture = Fixture::new(EVERY_10_S, ONCE, "fails");
    fixture.advance(25);
    assert_eq!(fixture.task_runs(), [1, 1, 1, 2, 2, 2]);
    assert!(fixture.state().failure.starts_with("job."));
    fixture.deploy(|spec| set_image(spec, "runs"));
    fixture.outage(5);
    fixture.end_tasks(FAILED);
    fixture.advance(2);
    fixture.end_tasks(COMPLETE);
    fixture.advance(2);
    assert_eq!((fixture.runs(), &*fixture.state().failure), ((3, 30), ""));
}

#[test]
fn idle_job_gets_no_task_from_a_new_node_or_a_new_spec() {
    let mut fixture = Fixture::new("14 22 * * *", GLOBAL, "completes");
    fixture.advance(45);
    fixture.0.put(node("n3"));
    // This time has just passed.
    fixture.deploy(|spec| set_schedule(spec, "2 14 22 * * *"));
    fixture.advance(5);
    fixture.outage(5);
    assert_eq!((fixture.runs(), fixture.task_runs()), ((1, 40), vec![1, 1]));
}

#[test]
fn global_run_waits_for_nodes_to_register_with_a_new_leader() {
    let mut fixture = Fixture::new("14 22 * * *", GLOBAL, "completes");
    let set_state = |world: &World, state| {
        let mut node: crate::api::types::Node = world.get("n2").expect("the node exists");
        node.status.get_or_insert_default().set_state(state);
        world.put(node);
    };
    set_state(&fixture.0, node_status::State::Unknown);
    fixture.outage(60);
    assert!(!is_idle(&fixture.job()));
    set_state(&fixture.0, node_status::State::Ready);
    fixture.advance(2);
    assert!(is_idle(&fixture.job()));
    assert_eq!(fixture.task_runs(), [1, 1]);
}

#[test]
fn record_is_deleted_with_the_job_even_between_leaders() {
    for changes_leader in [false, true] {
        let mut fixture = Fixture::new("@daily", ONCE, "completes");
        fixture.advance(2);
        fixture.0.remove::<Service>("job");
        if changes_leader {
            fixture.change_leader();
        }
        fixture.advance(2);
        let records = fixture.0.store.view(|view| view.count::<Resource>(By::All));
        assert_eq!((records.expect("read"), fixture.0.next_due()), (0, None));
    }
}
