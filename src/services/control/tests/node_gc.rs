//! Records of joins that were given up.

use super::*;
use crate::api::time;
use crate::services::control::node::gc::{DOWN_NODE_RETENTION_LABEL, sweep};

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

// A join that is given up before the node has registered leaves no record for ever; whoever has registered, or is
// in the raft group, stays.
#[tokio::test]
async fn records_of_unfinished_joins_expire() {
    let bed = Bed::new();
    bed.put([default_cluster()]).await;
    let registered = Some(NodeDescription::default());
    bed.put([
        node("given-up", None),
        node("registered", registered),
        node("member", None),
    ])
    .await;
    *bed.group.members.lock() = Some(vec![Member {
        raft_id: 1,
        node_id: "member".into(),
        addr: "10.0.0.1:2377".into(),
        leader: true,
        learner: false,
        reachable: true,
    }]);
    let ids = || {
        let nodes = bed.all::<Node>();
        let mut ids: Vec<String> = nodes.iter().map(|node| node.id.clone()).collect();
        ids.sort();
        ids
    };
    let mut now = time::now();
    now.seconds += 3500;
    sweep(&bed.store, &*bed.group, now).await.unwrap();
    assert_eq!(ids(), ["given-up", "member", "registered"]);
    now.seconds += 200;
    sweep(&bed.store, &*bed.group, now).await.unwrap();
    assert_eq!(ids(), ["member", "registered"]);
    let cluster = bed.get::<Cluster>("cluster").unwrap();
    assert!(cluster.blacklisted_certificates.contains_key("given-up"));
}

// Where the cluster asks for it, workers go that have been down for an hour. Who has work stays, and so does every
// manager.
#[tokio::test]
async fn workers_that_stay_down_are_removed_if_that_is_wanted() {
    let bed = Bed::new();
    let mut cluster = default_cluster();
    bed.put([cluster.clone()]).await;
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
    bed.put([down("gone"), down("wanted"), manager, ready])
        .await;
    let task = |id: &str, node_id: &str, desired_state: TaskState| Task {
        id: id.into(),
        node_id: node_id.into(),
        desired_state: desired_state as i32,
        ..Default::default()
    };
    bed.put([
        task("replaced", "gone", TaskState::Shutdown),
        task("waits", "wanted", TaskState::Running),
    ])
    .await;
    let mut later = time::now();
    later.seconds += 61 * 60;
    sweep(&bed.store, &*bed.group, later).await.unwrap();
    assert_eq!(bed.all::<Node>().len(), 4, "nobody has asked for it");

    let spec = cluster.spec.get_or_insert_default();
    spec.annotations = labelled("default", &[(DOWN_NODE_RETENTION_LABEL, "1h")]);
    let stored = bed.get::<Cluster>("cluster").unwrap();
    cluster.meta.clone_from(&stored.meta);
    let labelled: Result<_, StoreError> = bed.store.update(|tx: &mut Tx| tx.update(cluster)).await;
    labelled.unwrap();
    let mut sooner = later;
    sooner.seconds -= 2 * 60;
    sweep(&bed.store, &*bed.group, sooner).await.unwrap();
    assert_eq!(bed.all::<Node>().len(), 4, "not an hour yet");
    sweep(&bed.store, &*bed.group, later).await.unwrap();
    let mut left: Vec<String> = bed
        .all::<Node>()
        .iter()
        .map(|node| node.id.clone())
        .collect();
    left.sort();
    assert_eq!(left, ["manager", "ready", "wanted"]);
    let cluster = bed.get::<Cluster>("cluster").unwrap();
    assert!(cluster.blacklisted_certificates.contains_key("gone"));
}

// While an external CA does not answer, joins are begun again and again.
#[tokio::test]
async fn joins_without_a_certificate_leave_nothing() {
    let bed = Bed::new();
    bed.put([default_cluster()]).await;
    let mut waiting = node("waiting", None);
    waiting.certificate = Some(Certificate {
        status: Some(IssuanceStatus {
            state: issuance_status::State::Pending as i32,
            ..Default::default()
        }),
        ..Default::default()
    });
    bed.put([waiting]).await;
    let mut now = time::now();
    now.seconds += 3700;
    sweep(&bed.store, &*bed.group, now).await.unwrap();
    assert!(bed.all::<Node>().is_empty());
    let cluster = bed.get::<Cluster>("cluster").unwrap();
    assert!(cluster.blacklisted_certificates.is_empty());
    assert!(bed.all::<Resource>().is_empty());
}
