//! The work of requests in a small cluster and in one ten times its size, in rows read and bytes
//! written.

use std::time::Duration;

use node_status::State::{Down, Ready};
use prost_types::Timestamp;

use super::*;
use crate::api::admin::nodes_server::Nodes as _;
use crate::api::admin::{
    HistoryRecord, ListHistoryRequest, ListRemovedNodesRequest, LocalVolume, ReleaseVolumeRequest,
    VolumeCopy,
};
use crate::api::naming::STACK_LABEL;
use crate::api::time;
use crate::services::controllers::allocator::AddressSpace;
use crate::services::controllers::retention;
use crate::services::model::history::{self, query};
use crate::services::model::volumes::loader::{Loader, node_names};
use crate::services::model::volumes::stored;
use crate::services::rpc::control::node::removed::SHORT_LIST_MAX;

const SIZES: [usize; 2] = [20, 200];
const GIB: i64 = 1 << 30;

impl Fixture {
    /// Returns the number of rows that `work` reads.
    async fn reads<T>(&self, work: impl Future<Output = T>) -> u64 {
        let before = self.store.object_reads();
        work.await;
        self.store.object_reads() - before
    }

    /// Calls `write` with each number below `count`, in one transaction.
    async fn put_each(
        &self,
        count: usize,
        write: impl Fn(&mut Tx, usize) -> Result<(), StoreError> + Sync,
    ) {
        let write_all = |tx: &mut Tx| (0..count).try_for_each(|number| write(tx, number));
        self.store.update(write_all).await.unwrap();
    }

    /// Returns the errors of a service's tasks, or of all tasks.
    async fn task_errors(&self, service_id: Option<&str>) -> Vec<String> {
        let filters = Some(list_tasks_request::Filters {
            service_ids: service_id.into_iter().map(str::to_owned).collect(),
            ..Default::default()
        });
        let request = Request::new(ListTasksRequest { filters });
        let tasks = ok(Control::list_tasks(&self.control, request).await).tasks;
        tasks.iter().map(|task| task.status().err.clone()).collect()
    }

    /// Stores the records of `count` volumes whose services and node are gone.
    async fn put_old_volumes(&self, count: usize) {
        let put = |tx: &mut Tx, number| put_volume(tx, &format!("old{number}"), "gone");
        self.put_each(count, put).await;
    }
}

/// Asserts that `measure` returns the same cost for both [`SIZES`].
async fn assert_constant(measure: impl AsyncFn(&Fixture, usize) -> u64) {
    let mut costs = Vec::new();
    for size in SIZES {
        let env = Fixture::new();
        env.put([default_cluster()]).await;
        costs.push(measure(&env, size).await);
    }
    assert_eq!(costs[0], costs[1], "costs at the sizes {SIZES:?}");
}

/// Records that the service `name` has a volume of the same name on a node.
fn put_volume(tx: &mut Tx, name: &str, node_id: &str) -> Result<(), StoreError> {
    let copy = VolumeCopy {
        service: name.to_owned(),
        node_id: node_id.to_owned(),
        hostname: "host".to_owned(),
        ..Default::default()
    };
    let volume = LocalVolume {
        name: name.to_owned(),
        slot: 1,
        copies: vec![copy],
    };
    stored::put(tx, &volume)
}

fn service_of(spec: ServiceSpec) -> Service {
    Service {
        id: spec.annotations().name.clone(),
        spec: Some(spec),
        ..Default::default()
    }
}

/// Stores a service with one task. Without a node, the task has been unschedulable for a minute.
fn put_replica(tx: &mut Tx, spec: ServiceSpec, node_id: &str) -> Result<(), StoreError> {
    let name = &spec.annotations().name;
    let mut replica = Task {
        slot: 1,
        spec: spec.task.clone(),
        service_annotations: named(name).map(Shared::new),
        ..task(name, name, node_id, TaskState::Running)
    };
    if node_id.is_empty() {
        let since = Some(Timestamp {
            seconds: time::now().seconds - 60,
            nanos: 0,
        });
        replica.meta.get_or_insert_default().created_at = since;
        replica.status = Some(TaskStatus {
            state: TaskState::Pending.into(),
            err: "no suitable node (insufficient resources on 1 node)".to_owned(),
            timestamp: since,
            ..Default::default()
        });
    }
    tx.create(replica)?;
    tx.create(service_of(spec)).map(drop)
}

fn reserving(name: &str, memory_bytes: i64) -> ServiceSpec {
    let mut spec = replicated_spec(name);
    let resources = task_mut(&mut spec).resources.get_or_insert_default();
    resources.reservations.get_or_insert_default().memory_bytes = memory_bytes;
    spec
}

fn database(name: &str) -> ServiceSpec {
    let mut spec = replicated_spec(name);
    container_mut(&mut spec).mounts = vec![Mount {
        r#type: mount::Type::Volume.into(),
        source: name.to_owned(),
        target: "/data".to_owned(),
        ..Default::default()
    }];
    spec
}

fn host(memory_bytes: i64) -> Node {
    let mut host = node("n1", NodeRole::Worker, Ready);
    let description = host.description.get_or_insert_default();
    description.hostname = "host".to_owned();
    description.resources.get_or_insert_default().memory_bytes = memory_bytes;
    host
}

/// Fills one node with `count` services, and adds as many that wait for it.
async fn fill_host(env: &Fixture, count: usize) {
    env.put([host(count as i64 * GIB)]).await;
    env.put_each(count, |tx, number| {
        put_replica(tx, reserving(&format!("run{number:03}"), GIB), "n1")?;
        put_replica(tx, reserving(&format!("wait{number}"), GIB), "")
    })
    .await;
}

#[tokio::test]
async fn task_that_waits_for_a_full_host_reads_no_other_task() {
    assert_constant(async |env, size| {
        fill_host(env, size).await;
        let errors = env.task_errors(Some("wait0")).await;
        assert!(errors[0].ends_with("run004.1 and others"), "{errors:?}");
        env.reads(env.task_errors(Some("wait1"))).await
    })
    .await;
}

#[tokio::test]
async fn list_of_waiting_tasks_is_linear() {
    let mut reads = Vec::new();
    for size in SIZES {
        let env = Fixture::new();
        fill_host(&env, size).await;
        reads.push(env.reads(env.task_errors(None)).await);
    }
    assert!(reads[1] <= 10 * reads[0], "{reads:?}");
}

#[tokio::test]
async fn error_of_a_waiting_task_follows_the_tasks_on_its_node() {
    let env = Fixture::new();
    fill_host(&env, 2).await;
    let error = async || env.task_errors(Some("wait0")).await.concat();
    assert!(error().await.ends_with("held by run000.1, run001.1"));

    let replace = |tx: &mut Tx| {
        tx.delete::<Task>("run000")?;
        put_replica(tx, reserving("later", GIB), "n1")
    };
    env.store.update(replace).await.unwrap();
    assert!(error().await.ends_with("held by later.1, run001.1"));

    let remove = |tx: &mut Tx| tx.delete::<Task>("later");
    env.store.update(remove).await.unwrap();
    assert!(error().await.ends_with("resources on 1 node)"));
}

#[tokio::test]
async fn database_on_a_drained_host_reads_only_its_own_records() {
    assert_constant(async |env, size| {
        let mut drained = host(GIB);
        let spec = drained.spec.get_or_insert_default();
        spec.set_availability(node_spec::Availability::Drain);
        env.put([drained]).await;
        env.put_old_volumes(size).await;
        env.put_each(size, |tx, number| {
            put_volume(tx, &format!("db{number}"), "n1")?;
            put_replica(tx, database(&format!("db{number}")), "")
        })
        .await;

        env.task_errors(Some("db0")).await;
        env.reads(env.task_errors(Some("db1"))).await
    })
    .await;
}

#[tokio::test]
async fn reports_skip_the_volume_records_of_removed_services() {
    assert_constant(async |env, size| {
        env.put([host(GIB)]).await;
        env.put_old_volumes(size).await;
        env.put_each(1, |tx, _| {
            put_volume(tx, "db", "n1")?;
            put_replica(tx, database("db"), "n1")
        })
        .await;

        let report = async || {
            let homes = env.store.view(Loader::read_in_use).unwrap();
            assert_eq!(homes.current().count(), 1);
            // The removed node had the same hostname, so commands must use the ID.
            assert_eq!(env.store.view(node_names).unwrap().word("n1"), "n1");
        };
        report().await;
        env.reads(report()).await
    })
    .await;
}

#[tokio::test]
async fn release_of_a_volume_reads_only_its_records() {
    assert_constant(async |env, size| {
        env.put_old_volumes(size).await;
        let request = Request::new(ReleaseVolumeRequest {
            name: "old1".to_owned(),
            ..Default::default()
        });
        env.reads(async { ok(env.control.release_volume(request).await) })
            .await
    })
    .await;
}

#[tokio::test]
async fn creation_of_a_network_reads_no_other() {
    assert_constant(async |env, size| {
        let spec = |name: &str| {
            Some(NetworkSpec {
                annotations: named(name),
                ..Default::default()
            })
        };
        let mut space = AddressSpace::default();
        for id in (0..size).map(|number| format!("net{number}")) {
            let requested = Network {
                spec: spec(&id),
                id,
                ..Default::default()
            };
            let allocated = space.allocate(&requested).unwrap();
            space.insert(&allocated);
            env.put([allocated]).await;
        }

        let create = async |name: &str| {
            let request = Request::new(CreateNetworkRequest { spec: spec(name) });
            ok(Control::create_network(&env.control, request).await)
        };
        create("first").await;
        env.reads(create("second")).await
    })
    .await;
}

async fn put_services(env: &Fixture, count: usize) {
    env.put_each(count, |tx, number| {
        let name = format!("web{number:03}");
        let spec = ServiceSpec {
            annotations: labelled(&name, &[(STACK_LABEL, &name)]),
            ..replicated_spec(&name)
        };
        put_replica(tx, spec, "n1")
    })
    .await;
}

#[tokio::test]
async fn removal_of_a_config_reads_no_service() {
    assert_constant(async |env, size| {
        put_services(env, size).await;
        let remove = async |id: &str| {
            let spec = Some(ConfigSpec {
                annotations: named(id),
                ..Default::default()
            });
            let id = id.to_owned();
            env.put([Config {
                id: id.clone(),
                spec,
                ..Default::default()
            }])
            .await;
            let request = Request::new(RemoveConfigRequest { config_id: id });
            ok(Control::remove_config(&env.control, request).await)
        };
        remove("first").await;
        env.reads(remove("second")).await
    })
    .await;
}

#[tokio::test]
async fn lists_of_a_stack_read_no_other_stack() {
    assert_constant(async |env, size| {
        put_services(env, size).await;
        let list = async |stack: &str| {
            let labels = map(&[(STACK_LABEL, stack)]);
            let filters = Some(list_services_request::Filters {
                labels: labels.clone(),
                ..Default::default()
            });
            let request = Request::new(ListServicesRequest { filters });
            let services = ok(Control::list_services(&env.control, request).await).services;
            assert_eq!(Vec::from_iter(services.iter().map(|it| &it.id)), [stack]);

            let filters = Some(list_tasks_request::Filters {
                labels,
                ..Default::default()
            });
            let request = Request::new(ListTasksRequest { filters });
            ok(Control::list_tasks(&env.control, request).await)
        };
        list("web000").await;
        env.reads(list("web001")).await
    })
    .await;
}

/// Appends a history record for the service `name`, in a stack of the same name.
async fn record_change(env: &Fixture, name: &str) {
    let record = HistoryRecord {
        kind: "service".to_owned(),
        name: name.to_owned(),
        stack: name.to_owned(),
        verb: "create".to_owned(),
        ..Default::default()
    };
    let append = |tx: &mut Tx| history::append(tx, record);
    env.store.update(append).await.unwrap();
}

async fn fill_history(env: &Fixture, count: usize) {
    for number in 0..count {
        record_change(env, &format!("web{number}")).await;
    }
}

#[tokio::test]
async fn newest_history_records_are_read_alone() {
    assert_constant(async |env, size| {
        fill_history(env, size).await;
        let list = |stack: &str| {
            let request = ListHistoryRequest {
                limit: 2,
                stack: stack.to_owned(),
                ..Default::default()
            };
            let records = env.store.view(|view| query::list(view, &request)).unwrap();
            Vec::from_iter(records.into_iter().map(|record| record.name))
        };
        assert_eq!(list("web3"), ["web3"]);

        record_change(env, "new").await;
        let newest = ["new".to_owned(), format!("web{}", size - 1)];
        env.reads(async { assert_eq!(list(""), newest) }).await
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn later_sweeps_read_only_the_objects_that_have_changed() {
    assert_constant(async |env, size| {
        fill_history(env, size).await;
        let sweeper = tokio::spawn(retention::sweep_periodically(env.store.store()));
        tokio::time::sleep(Duration::from_secs(15)).await;

        record_change(env, "new").await;
        let reads = env.reads(tokio::time::sleep(Duration::from_secs(10))).await;
        sweeper.abort();
        reads
    })
    .await;
}

/// Stores and removes `count` nodes. Returns the size of the last log entry.
async fn remove_nodes(env: &Fixture, count: usize) -> u64 {
    for node_id in (0..count).map(|number| format!("{number:025}")) {
        env.put([node(&node_id, NodeRole::Worker, Down)]).await;
        let request = Request::new(RemoveNodeRequest {
            node_id,
            force: false,
        });
        ok(Control::remove_node(&env.control, request).await);
    }
    let entries = env.store.proposer().history();
    entries.last().unwrap().1.len() as u64
}

#[tokio::test]
async fn removal_of_a_node_writes_no_more_after_many_others() {
    let env = Fixture::new();
    env.put([default_cluster()]).await;
    let bytes = remove_nodes(&env, 2 * SHORT_LIST_MAX).await;
    assert!(bytes < 1024, "{bytes}");
}

#[tokio::test]
async fn engines_get_every_revocation_in_the_cluster_object() {
    let env = Fixture::new();
    env.put([Cluster {
        id: env.control.security.current().cluster_id().to_owned(),
        ..default_cluster()
    }])
    .await;
    let count = SHORT_LIST_MAX + 5;
    remove_nodes(&env, count).await;
    let listed = || env.all::<Cluster>()[0].blacklisted_certificates.len();
    assert_eq!(listed(), SHORT_LIST_MAX);

    env.store.update(list_for_engines).await.unwrap();
    assert_eq!(listed(), count);
    let request = Request::new(ListRemovedNodesRequest::default());
    let removed = ok(env.control.list_removed_nodes(request).await).nodes;
    assert_eq!(removed.len(), count);

    // While an Engine is a manager, a removal is listed at once.
    env.put([engine_manager(), node("late", NodeRole::Worker, Down)])
        .await;
    let request = Request::new(RemoveNodeRequest {
        node_id: "late".to_owned(),
        force: false,
    });
    ok(Control::remove_node(&env.control, request).await);
    assert_eq!(listed(), count + 1);
}
