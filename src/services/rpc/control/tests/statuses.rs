//! Counts of tasks per service.

use TaskState::{Complete, New, Running, Shutdown};
use service_spec::Mode;

use super::*;

fn service(id: &str, mode: Mode, iteration: Option<u64>) -> Service {
    Service {
        id: id.into(),
        spec: Some(ServiceSpec {
            annotations: named(id),
            mode: Some(mode),
            ..Default::default()
        }),
        job_status: iteration.map(|index| JobStatus {
            job_iteration: Some(Version { index }),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Creates groups of tasks, given as count, desired state, observed state and job iteration.
async fn put_tasks(
    env: &Fixture,
    service: &str,
    tasks: &[(usize, TaskState, TaskState, Option<u64>)],
) {
    for (group, (count, desired, state, iteration)) in tasks.iter().enumerate() {
        env.put((0..*count).map(|n| {
            let id = format!("{service}-{group}-{n}");
            let mut task = task(&id, service, "", *state);
            task.desired_state = *desired as i32;
            if let Some(index) = *iteration {
                // Each task of a job has a slot of its own, whether the job is global or not.
                task.job_iteration = Some(Version { index });
                task.slot = (100 * group + n) as u64;
                task.node_id = id;
            }
            task
        }))
        .await;
    }
}

/// The task counts of a service.
#[derive(Debug, Default, PartialEq)]
struct Counts {
    desired: u64,
    running: u64,
    completed: u64,
}

/// Asks for the statuses of services, and checks that the response has them in the same order.
async fn counts_of<const N: usize>(env: &Fixture, ids: [&str; N]) -> [Counts; N] {
    let request = Request::new(ListServiceStatusesRequest {
        services: strings(&ids),
    });
    let statuses = ok(Control::list_service_statuses(&env.control, request).await).statuses;
    let listed = Vec::from_iter(statuses.iter().map(|status| status.service_id.as_str()));
    assert_eq!(listed, ids);
    std::array::from_fn(|index| Counts {
        desired: statuses[index].desired_tasks,
        running: statuses[index].running_tasks,
        completed: statuses[index].completed_tasks,
    })
}

/// Returns counts without completed tasks, in the order of the "4/7" of `docker service ls`.
fn running_of(running: u64, desired: u64) -> Counts {
    Counts {
        desired,
        running,
        completed: 0,
    }
}

#[tokio::test]
async fn replicated_service_desires_its_scale_however_many_tasks_it_has() {
    let env = Fixture::new();
    let replicated = |replicas| Mode::Replicated(ReplicatedService { replicas });
    env.put([
        service("converged", replicated(3), None),
        service("scaling-up", replicated(7), None),
        service("scaling-down", replicated(2), None),
    ])
    .await;

    // Each group of tasks has a count, a desired state, an observed state and a job iteration.
    let tasks = [(3, Running, Running, None), (2, Shutdown, Complete, None)];
    put_tasks(&env, "converged", &tasks).await;
    let tasks = [(4, Running, Running, None), (3, Running, New, None)];
    put_tasks(&env, "scaling-up", &tasks).await;
    put_tasks(&env, "scaling-down", &[(4, Running, Running, None)]).await;

    let [converged, up, down] = counts_of(&env, ["converged", "scaling-up", "scaling-down"]).await;
    assert_eq!(converged, running_of(3, 3));
    assert_eq!(up, running_of(4, 7));
    assert_eq!(down, running_of(4, 2));
}

#[tokio::test]
async fn global_service_desires_the_tasks_that_are_meant_to_run() {
    let env = Fixture::new();
    let global = |id: &str| service(id, Mode::Global(GlobalService {}), None);
    env.put([global("updating"), global("starting")]).await;

    // Each group of tasks has a count, a desired state, an observed state and a job iteration.
    let tasks = [
        (2, Running, Running, None),
        // The successor of a running task is not a further desired task.
        (1, TaskState::Ready, New, None),
        (3, Shutdown, Shutdown, None),
    ];
    put_tasks(&env, "updating", &tasks).await;
    let tasks = [(4, Running, Running, None), (1, Running, New, None)];
    put_tasks(&env, "starting", &tasks).await;

    let [updating, starting] = counts_of(&env, ["updating", "starting"]).await;
    assert_eq!(updating, running_of(2, 2));
    assert_eq!(starting, running_of(4, 5));
}

#[tokio::test]
async fn job_counts_only_the_tasks_of_its_current_iteration() {
    let env = Fixture::new();
    let (first_run, second_run) = (Some(0), Some(1));
    let two_at_a_time = || {
        Mode::ReplicatedJob(ReplicatedJob {
            max_concurrent: 2,
            total_completions: 10,
        })
    };
    env.put([
        service("job", two_at_a_time(), first_run),
        service("rerun", two_at_a_time(), second_run),
        service("global", Mode::GlobalJob(GlobalJob {}), first_run),
    ])
    .await;

    // Each group of tasks has a count, a desired state, an observed state and a job iteration.
    let tasks = [
        (2, Complete, Running, first_run),
        (4, Complete, Complete, first_run),
        (1, Complete, Running, None),
    ];
    put_tasks(&env, "job", &tasks).await;
    let tasks = [
        (1, Complete, Running, second_run),
        (3, Complete, Complete, second_run),
        (2, Complete, Running, first_run),
        (5, Complete, Complete, first_run),
    ];
    put_tasks(&env, "rerun", &tasks).await;
    let tasks = [
        (5, Complete, Running, first_run),
        (3, Complete, Complete, first_run),
    ];
    put_tasks(&env, "global", &tasks).await;

    // A replicated job desires `max_concurrent` tasks, and a global job its unfinished ones.
    let [job, rerun, global] = counts_of(&env, ["job", "rerun", "global"]).await;
    let with_completed = |completed, counts: Counts| Counts {
        completed,
        ..counts
    };
    assert_eq!(job, with_completed(4, running_of(2, 2)));
    assert_eq!(rerun, with_completed(3, running_of(1, 2)));
    assert_eq!(global, with_completed(3, running_of(5, 5)));
}

#[tokio::test]
async fn each_requested_id_gets_a_status_even_without_a_service() {
    // Three running tasks and a new one have outlived their service.
    let env = Fixture::new();
    let tasks = [(3, Running, Running, None), (1, Running, New, None)];
    put_tasks(&env, "removed", &tasks).await;

    // A service that does not exist desires nothing.
    let [removed, unknown] = counts_of(&env, ["removed", "unknown"]).await;
    assert_eq!(removed, running_of(3, 0));
    assert_eq!(unknown, Counts::default());

    // A service may be requested twice.
    let web = service(
        "web",
        Mode::Replicated(ReplicatedService { replicas: 3 }),
        None,
    );
    env.put([web]).await;
    put_tasks(&env, "web", &[(3, Running, Running, None)]).await;
    let twice = counts_of(&env, ["web", "web"]).await;
    assert_eq!(twice, [running_of(3, 3), running_of(3, 3)]);

    // A request for no service returns nothing, rather than everything.
    assert!(counts_of(&env, []).await.is_empty());
}

#[tokio::test]
async fn tasks_restarting_or_on_down_nodes_are_desired_but_not_running() {
    let env = Fixture::new();
    let mut down = crate::services::testutil::objects::node("down");
    down.status
        .get_or_insert_default()
        .set_state(node_status::State::Down);
    env.put([down, crate::services::testutil::objects::node("up")])
        .await;
    for (id, mode, iteration) in [
        ("service", Mode::Global(GlobalService {}), None),
        ("job", Mode::GlobalJob(GlobalJob {}), Some(0)),
    ] {
        env.put([service(id, mode, iteration)]).await;
        put_tasks(&env, id, &[(1, TaskState::Ready, New, iteration)]).await;
        env.put(["up", "down"].map(|node| Task {
            desired_state: Running as i32,
            job_iteration: iteration.map(|index| Version { index }),
            ..task(&format!("{id}-{node}"), id, node, Running)
        }))
        .await;
        // Three tasks are desired: one runs, one waits to restart, and one is on the down node.
        let request = Request::new(ListServiceStatusesRequest {
            services: strings(&[id]),
        });
        let status = &ok(Control::list_service_statuses(&env.control, request).await).statuses[0];
        assert_eq!((status.running_tasks, status.desired_tasks), (1, 3), "{id}");
    }
}

#[tokio::test]
async fn running_count_follows_the_node_state() {
    use node_status::State::{Down, Ready};
    let env = Fixture::new();
    env.put([crate::services::testutil::objects::node("n1")])
        .await;
    env.put([task("t1", "s1", "n1", Running)]).await;
    for (state, running) in [(Ready, 1), (Down, 0), (Ready, 1)] {
        let change = env.control.update(move |tx| {
            let mut node = fetch::<Node>(tx, "n1")?;
            node.status.get_or_insert_default().set_state(state);
            Ok(tx.update(node)?)
        });
        change.await.unwrap();
        let request = Request::new(ListServiceStatusesRequest {
            services: strings(&["s1"]),
        });
        let response = ok(Control::list_service_statuses(&env.control, request).await);
        assert_eq!(response.statuses[0].running_tasks, running, "{state:?}");
    }
}

#[tokio::test]
async fn cached_count_on_down_nodes_follows_task_and_node_changes() {
    let env = Fixture::new();
    let on_down_nodes = || -> u64 {
        env.store
            .view(|tx| tx.running_on_down_nodes().unwrap().values().sum())
    };
    env.put([task("t1", "s1", "n1", TaskState::Running)]).await;
    assert_eq!(on_down_nodes(), 0);
    env.put([node("n1", NodeRole::Worker, node_status::State::Down)])
        .await;
    assert_eq!(on_down_nodes(), 1);
    let orphan = |tx: &mut Tx| {
        let mut task = Task::clone(&tx.get::<Task>("t1")?.unwrap());
        task.status
            .get_or_insert_default()
            .set_state(TaskState::Orphaned);
        tx.update(task)
    };
    env.store.update(orphan).await.unwrap();
    assert_eq!(on_down_nodes(), 0);
}
