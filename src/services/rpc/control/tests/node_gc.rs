//! Garbage collection of nodes.

use super::*;
use crate::api::labels::DOWN_NODE_RETENTION_LABEL;
use crate::api::time;
use crate::services::rpc::control::node::gc::sweep;

/// Returns an accepted node. Without a description, it has never registered.
fn node(id: &str, description: Option<NodeDescription>) -> Node {
    Node {
        id: id.into(),
        spec: Some(NodeSpec {
            membership: node_spec::Membership::Accepted as i32,
            ..Default::default()
        }),
        description,
        ..Default::default()
    }
}

#[tokio::test]
async fn unregistered_nodes_expire_unless_raft_members() {
    let env = Fixture::new();
    env.put([default_cluster()]).await;
    let registered = Some(NodeDescription::default());
    env.put([
        node("abandoned", None),
        node("registered", registered),
        node("member", None),
    ])
    .await;
    *env.group.members.lock() = Some(vec![member(1, "member", true)]);
    let ids = || {
        let nodes = env.all::<Node>();
        let mut ids: Vec<String> = nodes.iter().map(|node| node.id.clone()).collect();
        ids.sort();
        ids
    };
    let mut now = time::now();
    // A node has one hour to register.
    now.seconds += 3500;
    sweep(&env.store, &*env.group, now).await.unwrap();
    assert_eq!(ids(), ["abandoned", "member", "registered"]);
    // 3,700 seconds have now passed.
    now.seconds += 200;
    sweep(&env.store, &*env.group, now).await.unwrap();
    assert_eq!(ids(), ["member", "registered"]);
    let cluster = env.get::<Cluster>("cluster").unwrap();
    assert!(cluster.blacklisted_certificates.contains_key("abandoned"));
}

/// A cluster label can have down workers removed after some time. Managers are always kept, and so
/// are workers with a task that has not been told to stop.
#[tokio::test]
async fn down_workers_expire_if_retention_is_set() {
    let env = Fixture::new();
    let mut cluster = default_cluster();
    env.put([cluster.clone()]).await;

    // Of four nodes, `gone` and `with-task` are down workers. `manager` is down too. All have a
    // description, because a node that has never registered expires by another rule.
    let in_state = |id: &str, state: node_status::State| Node {
        status: Some(NodeStatus {
            state: state as i32,
            ..Default::default()
        }),
        ..node(id, Some(NodeDescription::default()))
    };
    let down = |id: &str| in_state(id, node_status::State::Down);
    let mut manager = down("manager");
    manager.role = NodeRole::Manager as i32;
    manager.spec.get_or_insert_default().desired_role = NodeRole::Manager as i32;
    let ready = in_state("ready", node_status::State::Ready);
    env.put([down("gone"), down("with-task"), manager, ready])
        .await;

    // The task on `gone` has been told to stop, and the one on `with-task` has not.
    let task = |id: &str, node_id: &str, desired_state: TaskState| Task {
        id: id.into(),
        node_id: node_id.into(),
        desired_state: desired_state as i32,
        ..Default::default()
    };
    env.put([
        task("replaced", "gone", TaskState::Shutdown),
        task("runnable", "with-task", TaskState::Running),
    ])
    .await;

    // Collects garbage as if `minutes` had passed, and returns the IDs of the remaining nodes.
    let remaining_after = async |minutes: i64| {
        let mut now = time::now();
        now.seconds += minutes * 60;
        sweep(&env.store, &*env.group, now).await.unwrap();
        let nodes = env.all::<Node>();
        let mut ids: Vec<String> = nodes.iter().map(|node| node.id.clone()).collect();
        ids.sort();
        ids
    };

    // By default, no node expires.
    let all = ["gone", "manager", "ready", "with-task"];
    assert_eq!(remaining_after(61).await, all);

    // With a retention of an hour, all nodes are still there after 59 minutes. The time counts from
    // the last write to a node, which was just now.
    let spec = cluster.spec.get_or_insert_default();
    spec.annotations = labelled("default", &[(DOWN_NODE_RETENTION_LABEL, "1h")]);
    let stored = env.get::<Cluster>("cluster").unwrap();
    cluster.meta.clone_from(&stored.meta);
    let updated: Result<_, StoreError> = env.store.update(|tx: &mut Tx| tx.update(cluster)).await;
    updated.unwrap();
    assert_eq!(remaining_after(59).await, all);

    // After 61 minutes, `gone` is removed and its certificate is revoked.
    assert_eq!(remaining_after(61).await, ["manager", "ready", "with-task"]);
    let cluster = env.get::<Cluster>("cluster").unwrap();
    assert!(cluster.blacklisted_certificates.contains_key("gone"));
}

// Joins are retried indefinitely while an external CA is down, so revoking each attempt would fill
// the revocation list.
#[tokio::test]
async fn nodes_without_a_certificate_leave_no_revocation() {
    let env = Fixture::new();
    env.put([default_cluster()]).await;
    let mut waiting = node("waiting", None);
    waiting.certificate = Some(Certificate {
        status: Some(IssuanceStatus {
            state: issuance_status::State::Pending as i32,
            ..Default::default()
        }),
        ..Default::default()
    });
    env.put([waiting]).await;
    let mut now = time::now();
    // The one-hour registration timeout passes.
    now.seconds += 3700;
    sweep(&env.store, &*env.group, now).await.unwrap();
    assert!(env.all::<Node>().is_empty());
    let cluster = env.get::<Cluster>("cluster").unwrap();
    assert!(cluster.blacklisted_certificates.is_empty());
    assert!(env.all::<Resource>().is_empty());
}
