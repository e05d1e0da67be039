//! End-to-end tests from stored objects to rendered explanations.

use super::*;
use crate::api::admin::orchestration_server::Orchestration as _;
use crate::api::admin::{ExplainServiceRequest, ExplainTaskRequest};
use crate::api::types::node_spec::Availability;
use crate::api::types::{
    JobStatus, Meta, Network, NetworkAttachment, NetworkAttachmentConfig, Node, Placement,
    ReplicatedJob, ReplicatedService, ResourceRequirements, Resources, Service, Shared, Task,
    TaskState, TaskStatus, node_status, service_spec,
};
use crate::services::controllers::scheduler::{SchedulerLoop, SchedulerView};
use crate::services::leader::reconcile::{Now, Reconciler as _};
use crate::services::model::facts::{AllocationFailure, TaskFacts};
use crate::services::model::tasks::lifecycle::{IdSource, TaskFactory};
use crate::services::rpc::explain::Explainer;
use crate::services::testutil::objects;
use crate::storage::testutil::TestStore;
use tonic::Request;

const NOW: Timestamp = Timestamp {
    seconds: 1_700_000_012,
    nanos: 0,
};

const MIB: i64 = 1 << 20;

/// Returns a ready node with `memory_mib` of memory.
fn node(id: &str, memory_mib: i64) -> Node {
    let mut node = objects::node(id);
    let description = node.description.get_or_insert_default();
    description.resources.get_or_insert_default().memory_bytes = memory_mib * MIB;
    node
}

/// Returns a replicated service whose tasks each reserve `memory_mib`.
fn service(id: &str, replicas: u64, memory_mib: i64) -> Service {
    let mut service = objects::service(id);
    let spec = service.spec.get_or_insert_default();
    spec.mode = Some(service_spec::Mode::Replicated(ReplicatedService {
        replicas,
    }));
    let task = spec.task.get_or_insert_default();
    task.resources = Some(ResourceRequirements {
        reservations: Some(Resources {
            memory_bytes: memory_mib * MIB,
            ..Resources::default()
        }),
        ..ResourceRequirements::default()
    });
    service
}

/// Returns a task that is 12 seconds old. Its ID is the service ID and the slot, such as `db1`.
fn task(service: &Service, slot: u64, state: TaskState, node_id: &str) -> Task {
    let factory = TaskFactory {
        cluster: None,
        ids: IdSource::default(),
        now: Timestamp {
            seconds: NOW.seconds - 12,
            nanos: 0,
        },
    };
    let mut task = factory.new_task(service, slot, node_id);
    task.id = format!("{}{slot}", service.id);
    task.status.get_or_insert_default().state = state as i32;
    task
}

/// A populated store and an explainer over it.
struct Fixture {
    store: TestStore,
    explainer: Explainer,
    _scheduler_loop: SchedulerLoop,
}

impl Fixture {
    async fn new(nodes: Vec<Node>, services: Vec<Service>, tasks: Vec<Task>) -> Fixture {
        let store = TestStore::new();
        let created = store.update(|tx| {
            nodes
                .into_iter()
                .try_for_each(|node| tx.create(node).map(drop))?;
            let mut services = services.into_iter();
            services.try_for_each(|service| tx.create(service).map(drop))?;
            tasks
                .into_iter()
                .try_for_each(|task| tx.create(task).map(drop))
        });
        created.await.unwrap();
        let scheduler = SchedulerView::default();
        let mut scheduler_loop = SchedulerLoop::with_view(scheduler.clone());
        let loaded = store.view(|view| scheduler_loop.load(view, Now::system()));
        loaded.unwrap();
        Fixture {
            explainer: Explainer::new(store.store(), scheduler.clone()),
            store,
            _scheduler_loop: scheduler_loop,
        }
    }

    async fn explain_task(&self, task_id: &str) -> String {
        let request = ExplainTaskRequest {
            task_id: task_id.to_owned(),
        };
        let output = self
            .explainer
            .explain_task(Request::new(request))
            .await
            .unwrap()
            .into_inner();
        super::task(&output.explanation.unwrap(), &NOW)
    }

    async fn explain_service(&self, service_id: &str) -> String {
        let request = ExplainServiceRequest {
            service_id: service_id.to_owned(),
        };
        let output = self
            .explainer
            .explain_service(Request::new(request))
            .await
            .unwrap()
            .into_inner();
        super::service(&output, &NOW)
    }
}

fn nodes_with_one_drained() -> Vec<Node> {
    let mut nodes = vec![
        node("worker-1", 1024),
        node("worker-2", 2048),
        node("worker-3", 512),
        node("worker-4", 8192),
    ];
    nodes[3].spec.get_or_insert_default().availability = Availability::Drain as i32;
    nodes
}

#[tokio::test]
async fn explains_unschedulable_task() {
    // The tasks of `old` leave no active node with the 1536 MiB that a task of `db` needs.
    let (old, db) = (service("old", 3, 512), service("db", 3, 1536));
    let tasks = vec![
        task(&old, 1, TaskState::Running, "worker-1"),
        task(&old, 2, TaskState::Running, "worker-2"),
        task(&old, 3, TaskState::Running, "worker-2"),
        task(&db, 1, TaskState::Pending, ""),
        task(&db, 2, TaskState::Pending, ""),
        task(&db, 3, TaskState::Pending, ""),
    ];
    let fixture = Fixture::new(nodes_with_one_drained(), vec![old, db], tasks).await;
    let task_text = "\
Task:    db.1 (db1)
State:   PENDING, 12 seconds ago, desired RUNNING
Node:    none yet
Stage:   scheduling
Reason:  no suitable node: 3 with less than 1.5 GiB of memory free, 1 drained

NODES  REASON                                 EXAMPLES
3      with less than 1.5 GiB of memory free  worker-2 (memory: need 1.5 GiB, free 1 GiB), worker-1 (memory: need 1.5 GiB, free 512 MiB), worker-3 (memory: need 1.5 GiB, free 512 MiB)
1      drained                                worker-4

Suggestions:
  add a node with 1.5 GiB of memory free, or lower the reservations
  run `swarmctl node activate worker-4`
";
    assert_eq!(fixture.explain_task("db1").await, task_text);
    let summary = "\
Service:  db (db)
Running:  0 of 3
Reason:   0 of 3 tasks are running; 3 tasks: no suitable node: 3 with less than 1.5 GiB of memory free, 1 drained

3 tasks are waiting for the same reason, for example:
";
    assert_eq!(
        fixture.explain_service("db").await,
        format!("{summary}{task_text}")
    );
    assert!(
        fixture
            .explain_service("old")
            .await
            .contains("all 3 tasks are running")
    );
}

#[tokio::test]
async fn node_that_never_stops_a_task_is_named_with_a_remedy() {
    let db = service("db", 1, 0);
    let mut old = task(&db, 1, TaskState::Running, "worker-4");
    (old.id, old.desired_state) = ("old".into(), TaskState::Shutdown as i32);
    let mut new = task(&db, 1, TaskState::Ready, "worker-1");
    new.desired_state = TaskState::Ready as i32;
    let fixture = Fixture::new(nodes_with_one_drained(), vec![db], vec![old, new]).await;
    let text = fixture.explain_task("db1").await;
    assert!(text.contains("swarmctl node rm --force worker-4"), "{text}");
}

#[tokio::test]
async fn failed_job_task_in_slot_zero_names_its_replacement() {
    let mut job = service("job", 1, 0);
    job.job_status = Some(JobStatus::default());
    job.spec.get_or_insert_default().mode =
        Some(service_spec::Mode::ReplicatedJob(ReplicatedJob {
            max_concurrent: 2,
            total_completions: 2,
        }));
    let mut failed = task(&job, 0, TaskState::Failed, "worker-1");
    failed.desired_state = TaskState::Shutdown as i32;
    let successor = Task {
        id: "successor".to_owned(),
        ..task(&job, 0, TaskState::Running, "worker-2")
    };
    let other_slot = task(&job, 1, TaskState::Running, "worker-1");
    let nodes = vec![node("worker-1", 0), node("worker-2", 0)];
    let fixture = Fixture::new(nodes, vec![job], vec![failed, successor, other_slot]).await;
    let output = fixture.explain_task("job0").await;
    assert!(output.contains("replaced by task successor"), "{output}");
}

/// Returns a cluster with one task in each stage of its life. A task's ID is its service and its
/// slot, such as `web5`.
async fn with_task_in_each_stage() -> Fixture {
    // `web` has a constraint that no node meets, and `net` needs an address.
    let mut web = service("web", /* replicas */ 9, /* memory_mib */ 0);
    let constraints = vec!["node.labels.zone==a".to_owned()];
    let spec = web.spec.get_or_insert_default();
    spec.task.get_or_insert_default().placement = Some(Placement {
        constraints,
        ..Placement::default()
    });
    let mut networked = service("net", /* replicas */ 1, /* memory_mib */ 0);
    let spec = networked.spec.get_or_insert_default();
    let networks = &mut spec.task.get_or_insert_default().networks;
    networks.push(NetworkAttachmentConfig::default());

    // The node `worker-2` is down.
    let mut down = node("worker-2", 0);
    down.status.get_or_insert_default().state = node_status::State::Down as i32;

    // This task has failed, and has no replacement.
    let mut failed = task(&web, 5, TaskState::Failed, "worker-1");
    failed.desired_state = TaskState::Shutdown as i32;
    failed.status = Some(TaskStatus {
        err: "task: non-zero exit (1)".to_owned(),
        ..failed.status.unwrap_or_default()
    });

    // This task has just been created, so the default restart delay has not passed.
    let mut delayed = task(&web, 6, TaskState::Ready, "worker-1");
    delayed.desired_state = TaskState::Ready as i32;
    delayed.meta = Some(Meta {
        created_at: Some(crate::api::time::now()),
        ..Meta::default()
    });

    // A task is given by its service, slot, state and node.
    let tasks = vec![
        task(&networked, 1, TaskState::New, ""),
        task(&web, 1, TaskState::Pending, ""),
        task(&web, 2, TaskState::Assigned, "worker-1"),
        task(&web, 3, TaskState::Running, "worker-2"),
        task(&web, 4, TaskState::Running, "worker-1"),
        failed,
        delayed,
    ];
    let nodes = vec![node("worker-1", 0), down];
    Fixture::new(nodes, vec![web, networked], tasks).await
}

#[tokio::test]
async fn each_stage_is_explained() {
    let fixture = with_task_in_each_stage().await;

    // Each row has a task, its stage, and a part of the reason why it is there.
    for (id, stage, reason) in [
        ("net1", "allocation", "waiting for the allocator"),
        (
            "web1",
            "scheduling",
            "1 down, 1 not satisfying node.labels.zone==a",
        ),
        (
            "web1",
            "scheduling",
            "swarmctl node update --label-add zone=a worker-1",
        ),
        ("web2", "node", "node worker-1 has not accepted it yet"),
        (
            "web3",
            "unreachable node",
            "node worker-2 is down: the task's state is unknown",
        ),
        ("web4", "running", "running"),
        ("web5", "ended", "non-zero exit (1); not replaced"),
        ("web6", "start delay", "restart delay of 5s"),
    ] {
        let output = fixture.explain_task(id).await;
        assert!(output.contains(&format!("Stage:   {stage}\n")), "{output}");
        assert!(output.contains(reason), "{reason}: {output}");
    }
}

#[tokio::test]
async fn explanation_of_a_service_sums_up_its_tasks() {
    let fixture = with_task_in_each_stage().await;
    let output = fixture.explain_service("web").await;

    // `web3` is on a down node, so only `web4` counts. Slots 5 and 7 to 9 have no active task.
    assert!(output.contains("Running:  1 of 9\n"), "{output}");
    assert!(
        output.contains("4 replicas: their tasks have ended"),
        "{output}"
    );
}

#[tokio::test]
async fn unknown_task_cannot_be_explained() {
    let fixture = with_task_in_each_stage().await;
    let missing = ExplainTaskRequest {
        task_id: "ghost".to_owned(),
    };
    let error = fixture
        .explainer
        .explain_task(Request::new(missing))
        .await
        .unwrap_err();
    assert_eq!(error.message(), "task ghost not found");
}

fn attachment(address: &str) -> NetworkAttachment {
    NetworkAttachment {
        network: Some(Shared::new(Network {
            id: "net".into(),
            ..Default::default()
        })),
        addresses: vec![address.into()],
        ..Default::default()
    }
}

#[tokio::test]
async fn down_node_that_holds_addresses_is_named() {
    let mut nodes = vec![node("alive", 1), node("dead", 1)];
    for node in &mut nodes {
        node.attachments.push(attachment("10.0.0.2/29"));
    }
    nodes[1]
        .status
        .get_or_insert_default()
        .set_state(node_status::State::Down);
    let web = service("web", 1, 0);
    let mut waiting = task(&web, 1, TaskState::New, "");
    waiting.status.get_or_insert_default().err = "network net: 0 of 5 addresses free".into();
    TaskFacts::edit(&mut waiting, |facts| {
        facts.lack = Some(AllocationFailure::FreeAddress)
    });
    waiting
        .spec
        .get_or_insert_default()
        .networks
        .push(NetworkAttachmentConfig {
            target: "net".into(),
            ..Default::default()
        });
    let fixture = Fixture::new(nodes, vec![web], vec![waiting]).await;
    let text = fixture.explain_task("web1").await;
    assert!(
        text.contains("node rm --force dead") && !text.contains("alive"),
        "{text}"
    );
}

#[tokio::test]
async fn only_running_tasks_count_as_sharing_an_address() {
    let services = ["a", "b", "c", "d"].map(|id| service(id, 1, 0));
    let tasks = services.iter().zip([
        (TaskState::Running, "10.0.0.2/24"),
        (TaskState::Running, "10.0.0.2/24"),
        (TaskState::Failed, "10.0.0.2/24"),
        (TaskState::Running, "10.0.0.3/24"),
    ]);
    let tasks = Vec::from_iter(tasks.map(|(service, (state, address))| Task {
        networks: vec![attachment(address)],
        ..task(service, 1, state, "n1")
    }));
    let fixture = Fixture::new(vec![node("n1", 1)], services.into(), tasks).await;
    let names = fixture
        .store
        .view(crate::services::controllers::allocator::services_sharing_addresses);
    assert_eq!(names.unwrap(), ["a", "b"]);
}
