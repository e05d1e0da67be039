//! Get RPCs and read consistency.

use super::*;
use crate::api::admin::RestorePhase;
use crate::api::pair;
use crate::services::model::facts::TaskFacts;
use crate::services::model::restore;
use crate::services::testutil::objects;

/// Calls every Get RPC with `id` and returns the status texts.
#[allow(clippy::field_reassign_with_default)] // Some of the requests have more fields.
async fn call_every_get(env: &Fixture, id: &str) -> Vec<(&'static str, String)> {
    let control = &env.control;
    macro_rules! get {
        ($method:ident, $request:ident, $field:ident) => {{
            let mut request = $request::default();
            request.$field = id.into();
            let result = Control::$method(control, Request::new(request)).await;
            (stringify!($method), status_text(&result))
        }};
    }
    vec![
        get!(get_node, GetNodeRequest, node_id),
        get!(get_task, GetTaskRequest, task_id),
        get!(get_service, GetServiceRequest, service_id),
        get!(get_network, GetNetworkRequest, network_id),
        get!(get_cluster, GetClusterRequest, cluster_id),
        get!(get_secret, GetSecretRequest, secret_id),
        get!(get_config, GetConfigRequest, config_id),
        get!(get_extension, GetExtensionRequest, extension_id),
        get!(get_resource, GetResourceRequest, resource_id),
        get!(get_volume, GetVolumeRequest, volume_id),
    ]
}

#[tokio::test]
async fn get_rejects_empty_and_unknown_ids() {
    let env = Fixture::new();
    for (method, outcome) in call_every_get(&env, "").await {
        assert_eq!(outcome, "InvalidArgument: invalid argument", "{method}");
    }
    for (method, outcome) in call_every_get(&env, "nope").await {
        let kind = method.trim_start_matches("get_");
        assert_eq!(
            outcome,
            format!("NotFound: {kind} nope not found"),
            "{method}"
        );
    }
}

#[tokio::test]
async fn existing_objects_are_found() {
    let env = Fixture::new();
    let id = || "known".to_owned();

    // Store an object of every kind under the same ID, with only the fields that it must have.
    macro_rules! put {
        ($kind:ident $(, $field:ident: $value:expr)?) => {
            env.put([$kind { id: id(), $($field: $value,)? ..Default::default() }]).await
        };
    }
    put!(Node);
    put!(Task);
    put!(Service);
    put!(Network);
    put!(Cluster);
    put!(Secret);
    put!(Config);
    put!(Extension, annotations: named("kind"));
    put!(Resource, kind: "kind".into());
    let driver = Some(Driver::default());
    let spec = VolumeSpec {
        driver,
        ..Default::default()
    };
    put!(Volume, spec: Some(spec));

    // Every `Get` method finds its own.
    for (method, outcome) in call_every_get(&env, "known").await {
        assert_eq!(outcome, "OK", "{method}");
    }
}

#[tokio::test]
async fn reads_report_applied_index_and_consistency() {
    let env = Fixture::new();
    env.put([Task {
        id: "t1".into(),
        ..Default::default()
    }])
    .await;
    for (read_from, expected_header) in [(ReadFrom::Leader, "leader"), (ReadFrom::Local, "local")] {
        *env.group.read_from.lock() = Ok(read_from);
        let get = Request::new(GetTaskRequest {
            task_id: "t1".into(),
        });
        let get = Control::get_task(&env.control, get).await.unwrap();
        let list = Request::new(ListTasksRequest::default());
        let list = Control::list_tasks(&env.control, list).await.unwrap();
        for metadata in [get.metadata(), list.metadata()] {
            let value = |key| metadata.get(key).and_then(|value| value.to_str().ok());
            let applied = env.store.applied().to_string();
            assert_eq!(value(METADATA_APPLIED_INDEX), Some(applied.as_str()));
            assert_eq!(value(METADATA_READ), Some(expected_header));
        }
    }
}

#[tokio::test]
async fn deposed_leader_fails_reads() {
    let env = Fixture::new();
    env.put([Task {
        id: "t1".into(),
        ..Default::default()
    }])
    .await;
    *env.group.read_from.lock() = Err(ProposeError::LostLeadership);
    let get = Request::new(GetTaskRequest {
        task_id: "t1".into(),
    });
    let list = Request::new(ListTasksRequest::default());
    let lost = "Unknown: raft: failed to process the request: node lost leader status";
    assert_eq!(
        status_text(&Control::get_task(&env.control, get).await),
        lost
    );
    assert_eq!(
        status_text(&Control::list_tasks(&env.control, list).await),
        lost
    );
}

#[tokio::test]
async fn writes_without_leadership_change_nothing() {
    let env = Fixture::new();
    env.store.lose_leadership();
    assert_eq!(
        env.try_create(replicated_spec("web")).await,
        "Unknown: raft: failed to process the request: node lost leader status"
    );
    assert!(env.all::<Service>().is_empty());
}

/// An error such as NotFound reveals the store's state, so it must be linearizable like a read.
#[tokio::test]
async fn deposed_leader_returns_no_state_dependent_errors() {
    let env = Fixture::new();
    let remove = || {
        Request::new(RemoveTaskRequest {
            task_id: "unknown".into(),
        })
    };
    let rejected = Control::remove_task(&env.control, remove()).await;
    assert_eq!(rejected.unwrap_err().code(), tonic::Code::NotFound);
    // The manager can no longer confirm that it is the leader.
    *env.group.read_from.lock() = Ok(ReadFrom::Local);
    let rejected = Control::remove_task(&env.control, remove()).await;
    let rejected = rejected.unwrap_err();
    assert!(rejected.message().ends_with("node lost leader status"));
    assert!(
        rejected
            .metadata()
            .contains_key(crate::services::members::METADATA_RETRY_SAFE)
    );
}

#[tokio::test]
async fn error_of_a_local_read_is_marked_as_local() {
    let env = Fixture::new();
    *env.group.read_from.lock() = Ok(ReadFrom::Local);
    let get = Request::new(GetConfigRequest {
        config_id: "new".into(),
    });
    let result = Control::get_config(&env.control, get).await;
    assert_eq!(status_text(&result), "NotFound: config new not found");
    let status = result.unwrap_err();
    assert_eq!(status.metadata().get(METADATA_READ).unwrap(), "local");
}

/// "There is nothing to do" is a statement about the store, too.
#[tokio::test]
async fn deposed_leader_acknowledges_no_write_that_changes_nothing() {
    use crate::api::admin::restore_server::Restore;

    let env = Fixture::new();
    let lost = "Unknown: raft: failed to process the request: node lost leader status";
    for (read_from, expected) in [(ReadFrom::Leader, "OK"), (ReadFrom::Local, lost)] {
        *env.group.read_from.lock() = Ok(read_from);
        let resumed = Restore::resume_cluster(&env.control, Request::new(Default::default()));
        assert_eq!(status_text(&resumed.await), expected);
        let removed = Restore::remove_placeholders(&env.control, Request::new(Default::default()));
        assert_eq!(status_text(&removed.await), expected);
    }
}

/// Returns the IDs of the tasks that the Docker API lists with this desired state, and checks that it
/// shows the same state when they are inspected.
async fn docker_tasks(env: &Fixture, desired: TaskState) -> Vec<String> {
    let filters = Some(list_tasks_request::Filters {
        desired_states: vec![desired.into()],
        ..Default::default()
    });
    let list = pair::merged(Request::new(ListTasksRequest { filters }));

    let mut ids = Vec::new();
    for listed in ok(Control::list_tasks(&env.control, list).await).tasks {
        let task_id = listed.id.clone();
        let get = pair::merged(Request::new(GetTaskRequest { task_id }));
        let inspected = ok(Control::get_task(&env.control, get).await).task.unwrap();
        assert_eq!(listed.desired_state(), desired);
        assert_eq!(inspected.desired_state(), desired);
        ids.push(listed.id);
    }
    ids.sort();
    ids
}

#[tokio::test]
async fn docker_api_shows_a_task_on_a_down_node_as_shut_down() {
    use TaskState::{Running, Shutdown};
    use node_status::State::{Down, Ready};
    let env = Fixture::new();
    env.put([
        node("n1", NodeRole::Worker, Down),
        node("n2", NodeRole::Worker, Ready),
    ])
    .await;
    env.put([
        task("t1", "db", "n1", Running),
        task("t2", "db", "n2", Running),
    ])
    .await;
    assert_eq!(docker_tasks(&env, Running).await, ["t2"]);
    assert_eq!(docker_tasks(&env, Shutdown).await, ["t1"]);

    // Other clients see the stored state.
    let list = Request::new(ListTasksRequest::default());
    let tasks = ok(Control::list_tasks(&env.control, list).await).tasks;
    assert!(tasks.iter().all(|task| task.desired_state() == Running));

    // So does the Docker API during the pause after a restore, and once the node is back.
    for (phase, state) in [
        (RestorePhase::Differs, Down),
        (RestorePhase::Running, Ready),
    ] {
        let mut host = Node::clone(&env.get::<Node>("n1").unwrap());
        host.status.get_or_insert_default().set_state(state);
        env.store
            .update(|tx: &mut Tx| {
                tx.update(host)?;
                restore::set_phase(tx, phase)
            })
            .await
            .unwrap();
        assert_eq!(docker_tasks(&env, Running).await, ["t1", "t2"]);
        assert!(docker_tasks(&env, Shutdown).await.is_empty());
    }
}

#[tokio::test]
async fn docker_api_shows_a_task_that_waits_only_for_a_down_node_as_started() {
    use TaskState::{Pending, Ready, Running, Shutdown};
    let env = Fixture::new();
    env.put([
        node("down", NodeRole::Worker, node_status::State::Down),
        node("up", NodeRole::Worker, node_status::State::Ready),
    ])
    .await;

    // Each service has tasks that are stopping on some nodes, and a replacement without a node.
    for (name, node_ids, delay_secs) in [
        ("pinned", &["down"][..], 0),
        ("delayed", &["down"], 3600),
        ("stopping", &["down", "up"], 0),
    ] {
        env.put([objects::service(name)]).await;
        env.put(node_ids.iter().map(|node_id| Task {
            slot: 1,
            desired_state: Shutdown.into(),
            ..task(&format!("{name}-{node_id}"), name, node_id, Running)
        }))
        .await;

        let mut replacement = Task {
            slot: 1,
            desired_state: Ready.into(),
            ..task(name, name, "", Pending)
        };
        let delay = std::time::Duration::from_secs(delay_secs);
        TaskFacts::edit(&mut replacement, |facts| facts.own_delay = Some(delay));
        env.put([replacement]).await;
    }

    assert_eq!(docker_tasks(&env, Running).await, ["pinned"]);
    assert_eq!(docker_tasks(&env, Ready).await, ["delayed", "stopping"]);

    // Other clients see the stored state.
    let list = Request::new(ListTasksRequest::default());
    let tasks = ok(Control::list_tasks(&env.control, list).await).tasks;
    assert!(tasks.iter().all(|task| task.desired_state() != Running));
}
