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
        env.put((0..*count).map(|n| Task {
            desired_state: *desired as i32,
            job_iteration: iteration.map(|index| Version { index }),
            ..task(&format!("{service}-{group}-{n}"), service, "", *state)
        }))
        .await;
    }
}

#[tokio::test]
async fn counts_depend_on_service_mode() {
    let env = Fixture::new();
    let replicated = |replicas| Mode::Replicated(ReplicatedService { replicas });
    let global = || Mode::Global(GlobalService {});
    let replicated_job = |max_concurrent| {
        Mode::ReplicatedJob(ReplicatedJob {
            max_concurrent,
            total_completions: 10,
        })
    };

    // The services are named after their situation. A job also has its current iteration.
    env.put([
        service("converged", replicated(3), None),
        service("scaling-up", replicated(7), None),
        service("global", global(), None),
        service("global-starting", global(), None),
        service("scaling-down", replicated(2), None),
        service("job", replicated_job(2), Some(0)),
        service("job-rerun", replicated_job(2), Some(1)),
        service("global-job", Mode::GlobalJob(GlobalJob {}), Some(0)),
    ])
    .await;

    // Each group of tasks has a count, a desired state, an observed state and a job iteration.
    put_tasks(
        &env,
        "converged",
        &[(3, Running, Running, None), (2, Shutdown, Complete, None)],
    )
    .await;
    put_tasks(
        &env,
        "scaling-up",
        &[(4, Running, Running, None), (3, Running, New, None)],
    )
    .await;
    put_tasks(
        &env,
        "global",
        &[
            (2, Running, Running, None),
            // The successor of a running task is not a further desired task.
            (1, TaskState::Ready, New, None),
            (3, Shutdown, Shutdown, None),
        ],
    )
    .await;
    put_tasks(
        &env,
        "global-starting",
        &[(4, Running, Running, None), (1, Running, New, None)],
    )
    .await;
    put_tasks(&env, "scaling-down", &[(4, Running, Running, None)]).await;

    // Jobs also have tasks of an earlier iteration, or of none.
    put_tasks(
        &env,
        "job",
        &[
            (2, Complete, Running, Some(0)),
            (4, Complete, Complete, Some(0)),
            (1, Complete, Running, None),
        ],
    )
    .await;
    put_tasks(
        &env,
        "job-rerun",
        &[
            (1, Complete, Running, Some(1)),
            (3, Complete, Complete, Some(1)),
            (2, Complete, Running, Some(0)),
            (5, Complete, Complete, Some(0)),
        ],
    )
    .await;
    put_tasks(
        &env,
        "global-job",
        &[
            (5, Complete, Running, Some(0)),
            (3, Complete, Complete, Some(0)),
        ],
    )
    .await;

    // These tasks have outlived their service.
    put_tasks(
        &env,
        "removed",
        &[(3, Running, Running, None), (1, Running, New, None)],
    )
    .await;

    // The service, then its desired, running and completed tasks.
    let expected = [
        // A replicated service desires its scale, however many tasks it has.
        ("converged", 3, 3, 0),
        ("scaling-up", 7, 4, 0),
        ("scaling-down", 2, 4, 0),
        // A global service desires the tasks that are meant to run.
        ("global", 2, 2, 0),
        ("global-starting", 5, 4, 0),
        // A job counts only its current iteration. A replicated one desires `max_concurrent` tasks.
        ("job", 2, 2, 4),
        ("job-rerun", 2, 1, 3),
        ("global-job", 5, 5, 3),
        // A service that does not exist desires nothing, and a service may be requested twice.
        ("removed", 0, 3, 0),
        ("unknown", 0, 0, 0),
        ("converged", 3, 3, 0),
    ];

    let request = ListServiceStatusesRequest {
        services: expected.iter().map(|(id, ..)| (*id).to_owned()).collect(),
    };
    let response = ok(Control::list_service_statuses(&env.control, Request::new(request)).await);
    let counts: Vec<_> = response
        .statuses
        .iter()
        .map(|s| {
            (
                s.service_id.as_str(),
                s.desired_tasks,
                s.running_tasks,
                s.completed_tasks,
            )
        })
        .collect();
    assert_eq!(counts, expected);

    // A request for no service returns nothing, rather than everything.
    let empty = Request::new(ListServiceStatusesRequest::default());
    let empty = ok(Control::list_service_statuses(&env.control, empty).await);
    assert!(empty.statuses.is_empty());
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
