//! Per-task orchestration cost must not depend on the number of tasks, and a crash loop must not
//! accumulate tasks.

use std::time::{Duration, Instant};

use crate::api::task::{self, COMPLETE, NEW};
use crate::api::time;
use crate::api::types::restart_policy::RestartCondition;
use crate::api::types::service_spec::Mode;
use crate::api::types::task_spec::Runtime;
use crate::api::types::{
    ContainerSpec, GlobalService, JobStatus, ReplicatedJob, RestartPolicy, Service, Task,
};
use crate::services::controllers::orchestrator::global::GlobalOrchestrator;
use crate::services::controllers::orchestrator::jobs::JobOrchestrator;
use crate::services::leader::reconcile::{Now, Reconciler};
use crate::services::testutil::objects::{node, service};
use crate::services::testutil::{NEXT_TASK_ID, ReconcilerDriver, SimulatedService, World, scaled};
use crate::storage::testutil::TestStore;
use crate::storage::{By, Interest, StoreError, StoreObject, Table, Tx};

/// One orchestrator and a store.
struct Fixture {
    store: TestStore,
    runtime: tokio::runtime::Runtime,
    orchestrator: Box<dyn SimulatedService>,
}

impl Fixture {
    fn new<R: Reconciler>(orchestrator: R) -> Fixture {
        NEXT_TASK_ID.set(0);
        let store = TestStore::new();
        Fixture {
            orchestrator: ReconcilerDriver::start(orchestrator, &store, Now::system()),
            runtime: tokio::runtime::Builder::new_current_thread()
                .build()
                .expect("the runtime starts"),
            store,
        }
    }

    fn put<T: StoreObject>(&mut self, objects: Vec<T>) {
        self.runtime.block_on(async {
            let mut batch = self.store.batch();
            for object in objects {
                let put = batch.update(|tx: &mut Tx| match tx.get::<T>(object.id())? {
                    Some(_) => tx.update(object.clone()).map(|_| ()),
                    None => tx.create(object.clone()).map(|_| ()),
                });
                put.await.expect("the object is stored");
            }
            batch.commit().await.expect("the batch commits");
        });
    }

    /// Runs the orchestrator until it is idle.
    fn settle(&mut self) {
        loop {
            let now = Now::system();
            self.orchestrator.drain_events(now);
            if self.orchestrator.due().is_none_or(|due| due > now.instant) {
                return;
            }
            self.orchestrator.run_pass(&self.store, &self.runtime, now);
        }
    }

    fn tasks(&self, by: By) -> Vec<Task> {
        let tasks = self.store.view(|view| view.find::<Task>(by));
        let tasks: Result<_, StoreError> = tasks;
        tasks
            .expect("the tasks can be read")
            .into_iter()
            .map(|task| Task::clone(&task))
            .collect()
    }
}

fn with_mode(id: String, mode: Mode) -> Service {
    let mut service = service(&id);
    service.spec.get_or_insert_default().mode = Some(mode);
    service
}

#[test]
fn long_pass_leaves_services_to_later_passes() {
    // Creating each job's first task takes one log entry, and an orchestrator pass stops after 200
    // entries, so one pass cannot reach all jobs.
    const JOBS: usize = 300;
    let mut fixture = Fixture::new(JobOrchestrator::default());
    let two_sequential_tasks = ReplicatedJob {
        max_concurrent: 1,
        total_completions: 2,
    };
    let jobs = (0..JOBS).map(|number| Service {
        job_status: Some(JobStatus::default()),
        ..with_mode(
            format!("job{number}"),
            Mode::ReplicatedJob(two_sequential_tasks),
        )
    });
    fixture.put(jobs.collect());
    let now = Now::system();
    fixture.orchestrator.drain_events(now);
    fixture
        .orchestrator
        .run_pass(&fixture.store, &fixture.runtime, now);
    assert!((1..JOBS).contains(&fixture.tasks(By::All).len()));
    fixture.settle();

    // A job that is left to a later pass must still notice that its first task has completed.
    let mut tasks = fixture.tasks(By::All);
    assert_eq!(tasks.len(), JOBS);
    for task in &mut tasks {
        task.status.get_or_insert_default().state = COMPLETE;
    }
    fixture.put(tasks);
    fixture.settle();
    assert_eq!(fixture.tasks(By::All).len(), 2 * JOBS);
}

const HISTORY_LIMIT: usize = 5;

/// Runs a task that always fails, and returns the largest number of tasks in the store.
fn peak_tasks_in_crash_loop(restart_delay: Duration, restarts: usize) -> usize {
    let mut world = World::with_nodes(&["n1"], HISTORY_LIMIT as i64);
    let mut web = service("web");
    let spec = web
        .spec
        .get_or_insert_default()
        .task
        .get_or_insert_default();
    spec.runtime = Some(Runtime::Container(ContainerSpec {
        image: "crashes".to_owned(),
        ..ContainerSpec::default()
    }));
    spec.restart = Some(RestartPolicy {
        condition: RestartCondition::Any as i32,
        delay: Some(time::from_std(restart_delay)),
        ..RestartPolicy::default()
    });
    world.put(web);
    let counts = (0..restarts).map(|_| {
        world.advance(restart_delay);
        world.tasks().len()
    });
    counts.max().unwrap()
}

mod counted {
    use super::*;

    #[test]
    fn job_cost_per_task_is_constant() {
        let total = scaled(100_000).max(1_000);
        let mut fixture = Fixture::new(JobOrchestrator::default());
        let mut job = with_mode(
            "job".to_owned(),
            Mode::ReplicatedJob(ReplicatedJob {
                max_concurrent: 100,
                total_completions: total as u64,
            }),
        );
        job.job_status = Some(JobStatus::default());
        fixture.put(vec![job]);
        // In each round, the orchestrator creates up to 100 tasks and the test completes them.
        let mut reads_per_round = Vec::new();
        loop {
            let mut events = fixture.store.watch(&[Interest::Table(Table::Task)]);
            let before = fixture.store.object_reads();
            fixture.settle();
            let mut running = Vec::new();
            while let Some(batch) = events.try_recv().unwrap() {
                let tasks = batch
                    .changes
                    .iter()
                    .filter_map(|change| change.get::<Task>());
                running.extend(tasks.map(|task| Task::clone(task)));
            }
            if running.is_empty() {
                break;
            }
            assert!(running.len() <= 100, "{} run at a time", running.len());
            for task in &mut running {
                task.status.get_or_insert_default().state = COMPLETE;
            }
            fixture.put(running);
            reads_per_round.push(fixture.store.object_reads() - before);
        }
        let complete = fixture
            .store
            .view(|view| view.task_counts_of_service("job").total());
        assert_eq!(complete, total as u64);
        assert_eq!(reads_per_round.len(), total.div_ceil(100));
        // The first round has no completions to process, so the second is the baseline.
        assert!(
            reads_per_round
                .iter()
                .all(|reads| *reads < reads_per_round[1] * 2),
            "objects read per round: {reads_per_round:?}"
        );
    }

    /// Few services on many nodes, and many services on few nodes.
    #[test]
    fn global_services_get_one_task_per_node_at_scale() {
        for (services, nodes) in [(1, scaled(1_000)), (scaled(1_000), 10)] {
            let mut fixture = Fixture::new(GlobalOrchestrator::default());
            fixture.put(
                (0..nodes)
                    .map(|number| node(&format!("n{number}")))
                    .collect(),
            );
            let started = Instant::now();
            let global = |number| with_mode(format!("s{number}"), Mode::Global(GlobalService {}));
            fixture.put((0..services).map(global).collect());
            fixture.settle();
            println!(
                "{services} services on {nodes} nodes: {:?}",
                started.elapsed()
            );
            let started = Instant::now();
            fixture.put(vec![node("additional")]);
            fixture.settle();
            println!("one additional node: {:?}", started.elapsed());
            let tasks = fixture.tasks(By::All);
            assert_eq!(tasks.len(), services * (nodes + 1));
            assert!(tasks.iter().all(|task| task::observed_state(task) == NEW));
        }
    }

    #[test]
    fn crash_loop_history_is_bounded() {
        let peak = peak_tasks_in_crash_loop(Duration::from_secs(1), scaled(3_600));
        // The margin is for tasks created since the reaper last deleted old tasks.
        assert!(peak <= HISTORY_LIMIT + 2, "{peak} tasks");
    }

    /// Several restarts happen between two passes of the reaper. The dispatcher may send every
    /// stored task to the node, so the bound on tasks also bounds the node's assignments.
    #[test]
    fn fast_crash_loop_history_is_bounded() {
        let peak = peak_tasks_in_crash_loop(Duration::from_millis(40), scaled(2_000));
        // The reaper collects changes for 250 ms, which is about six restarts; 10 leaves a margin.
        assert!(
            (HISTORY_LIMIT..=HISTORY_LIMIT + 10).contains(&peak),
            "{peak} tasks"
        );
    }
}
