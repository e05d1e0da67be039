//! Node calls: member overlay, filters, demotion, removal.

use NodeRole::{Manager, Worker};
use node_status::State::{Disconnected, Down, Ready, Unknown};
use prost_types::Timestamp;
use raft_member_status::Reachability;

use super::*;
use crate::api::time;

async fn get(bed: &Bed, id: &str) -> Node {
    let request = Request::new(GetNodeRequest { node_id: id.into() });
    ok(Control::get_node(&bed.control, request).await)
        .node
        .unwrap()
}

/// Changes the spec of a node as a client would: read, change, write.
async fn change(bed: &Bed, id: &str, f: impl FnOnce(&mut NodeSpec)) -> String {
    let node = get(bed, id).await;
    let mut spec = node.spec.unwrap();
    f(&mut spec);
    let request = UpdateNodeRequest {
        node_id: id.into(),
        node_version: version_of(&node.meta),
        spec: Some(spec),
    };
    seen(&Control::update_node(&bed.control, Request::new(request)).await)
}

async fn demote(bed: &Bed, id: &str) -> String {
    change(bed, id, |spec| spec.desired_role = Worker as i32).await
}

/// A demotion that somebody insists on.
async fn insist_on_demotion(bed: &Bed, id: &str, version: Option<Version>) -> String {
    let node = get(bed, id).await;
    let mut spec = node.spec.unwrap();
    spec.desired_role = Worker as i32;
    let mut request = Request::new(UpdateNodeRequest {
        node_id: id.into(),
        node_version: version.or(version_of(&node.meta)),
        spec: Some(spec),
    });
    let yes = tonic::metadata::MetadataValue::from_static("true");
    request.metadata_mut().insert(METADATA_FORCE, yes);
    seen(&Control::update_node(&bed.control, request).await)
}

async fn remove(bed: &Bed, id: &str, force: bool) -> String {
    let request = Request::new(RemoveNodeRequest {
        node_id: id.into(),
        force,
    });
    seen(&Control::remove_node(&bed.control, request).await)
}

#[tokio::test]
async fn managers_show_their_place_in_the_group() {
    let bed = Bed::new();
    bed.put(["m1", "m2"].map(|id| node(id, Manager, Ready)))
        .await;
    bed.put([node("w1", Worker, Ready)]).await;
    for reachable in [true, false, true] {
        let members = vec![member(1, "m1", true), member(2, "m2", reachable)];
        *bed.group.members.lock() = Some(members);
        let expected = if reachable {
            Reachability::Reachable
        } else {
            Reachability::Unreachable
        };
        let status = get(&bed, "m2").await.manager_status.unwrap();
        assert_eq!(status.raft_id, 2);
        assert_eq!(status.addr, "10.0.0.2:2377");
        assert!(!status.leader);
        assert_eq!(status.reachability, expected as i32);

        let list = Request::new(ListNodesRequest::default());
        let nodes = ok(Control::list_nodes(&bed.control, list).await).nodes;
        let statuses: Vec<_> = nodes
            .iter()
            .filter_map(|n| n.manager_status.as_ref())
            .collect();
        assert_eq!(statuses.len(), 2);
        assert_eq!(statuses.iter().filter(|status| status.leader).count(), 1);
        assert_eq!(statuses[1], &status);
    }
    assert_eq!(get(&bed, "w1").await.manager_status, None);
    assert_eq!(
        bed.get::<Node>("m1").unwrap().manager_status,
        None,
        "nothing is stored"
    );
}

#[tokio::test]
async fn demotion_keeps_the_quorum() {
    let bed = Bed::new();
    bed.put(["m1", "m2", "m3"].map(|id| node(id, Manager, Ready)))
        .await;
    let group = |up: &[(u64, bool)]| {
        let members = up
            .iter()
            .map(|(id, up)| member(*id, &format!("m{id}"), *up));
        *bed.group.members.lock() = Some(members.collect());
    };
    let no_quorum = "FailedPrecondition: \
        can't remove member from the raft: this would result in a loss of quorum \
        (without it 1 managers are reachable, 2 are needed)";

    group(&[(1, true), (2, true), (3, false)]);
    assert_eq!(demote(&bed, "m1").await, no_quorum);
    assert_eq!(demote(&bed, "m2").await, no_quorum);
    assert!(bed.group.insisted.lock().is_empty());
    let old = Some(Version { index: 1 });
    let refused = insist_on_demotion(&bed, "m2", old).await;
    assert_ne!(refused, "OK", "made on an old version");
    assert_eq!(
        std::mem::take(&mut *bed.group.insisted.lock()),
        [(2, true), (2, false)]
    );
    assert_eq!(insist_on_demotion(&bed, "m2", None).await, "OK");
    assert_eq!(*bed.group.insisted.lock(), [(2, true)]);
    let stay = |spec: &mut NodeSpec| spec.desired_role = Manager as i32;
    assert_eq!(change(&bed, "m2", stay).await, "OK");
    assert_eq!(demote(&bed, "m3").await, "OK");

    // The role manager carries it out.
    group(&[(1, true), (2, true)]);
    set_role(&bed, "m3", Worker).await;
    assert_eq!(demote(&bed, "m2").await, "OK");
    group(&[(1, true)]);
    set_role(&bed, "m2", Worker).await;
    assert_eq!(
        demote(&bed, "m1").await,
        "FailedPrecondition: attempting to demote the last manager of the swarm"
    );
    let drain = |spec: &mut NodeSpec| spec.availability = node_spec::Availability::Drain as i32;
    assert_eq!(change(&bed, "m1", drain).await, "OK");
}

// All in one command: the wishes come faster than they are carried out.
#[tokio::test]
async fn one_of_all_managers_that_are_demoted_stays() {
    let bed = Bed::new();
    bed.put(["m1", "m2", "m3"].map(|id| node(id, Manager, Ready)))
        .await;
    let members = (1..=3).map(|id| member(id, &format!("m{id}"), true));
    *bed.group.members.lock() = Some(members.collect());
    assert_eq!(demote(&bed, "m1").await, "OK");
    assert_eq!(demote(&bed, "m2").await, "OK");
    assert_eq!(
        demote(&bed, "m3").await,
        "FailedPrecondition: attempting to demote the last manager of the swarm"
    );
}

async fn set_role(bed: &Bed, id: &str, role: NodeRole) {
    let set = |tx: &mut Tx| {
        let mut node = (*tx.get::<Node>(id)?.unwrap()).clone();
        node.role = role as i32;
        tx.update(node)
    };
    let result: Result<_, StoreError> = bed.store.update(set).await;
    result.unwrap();
}

#[tokio::test]
async fn demotion_of_a_node_outside_of_the_group() {
    let bed = Bed::new();
    bed.put(["m1", "m2"].map(|id| node(id, Manager, Ready)))
        .await;
    *bed.group.members.lock() = None;
    assert!(demote(&bed, "m2").await.starts_with("FailedPrecondition: "));
    *bed.group.members.lock() = Some(vec![member(1, "m1", true)]);
    assert_eq!(demote(&bed, "m2").await, "OK");
}

#[tokio::test]
async fn bad_updates_change_nothing() {
    let bed = Bed::new();
    bed.put([node("w1", Worker, Ready)]).await;
    let stored = bed.get::<Node>("w1").unwrap();
    let version = version_of(&stored.meta);
    let stale = Some(Version { index: 12_345 });
    let spec = stored.spec.clone();
    let with = |f: fn(&mut NodeSpec)| {
        let mut spec = spec.clone();
        f(spec.as_mut().unwrap());
        spec
    };
    for (node_id, node_version, spec, expected) in [
        (
            "",
            version,
            spec.clone(),
            "InvalidArgument: invalid argument",
        ),
        (
            "w1",
            None,
            spec.clone(),
            "InvalidArgument: invalid argument",
        ),
        ("w1", version, None, "InvalidArgument: invalid argument"),
        ("w9", version, spec.clone(), "NotFound: node w9 not found"),
        ("w1", stale, spec.clone(), "Unknown: update out of sequence"),
        (
            "w1",
            version,
            with(|s| s.availability = 9),
            "InvalidArgument: availability: unknown value 9",
        ),
        (
            "w1",
            version,
            with(|s| s.membership = 9),
            "InvalidArgument: membership: unknown value 9",
        ),
        (
            "w1",
            version,
            with(|s| s.desired_role = 9),
            "InvalidArgument: desired role: unknown value 9",
        ),
    ] {
        let request = UpdateNodeRequest {
            node_id: node_id.into(),
            node_version,
            spec,
        };
        let result = Control::update_node(&bed.control, Request::new(request)).await;
        assert_eq!(seen(&result), expected);
    }
    assert_eq!(bed.get::<Node>("w1").unwrap(), stored);
}

#[tokio::test]
async fn removal_guards() {
    let bed = Bed::new();
    bed.put([default_cluster()]).await;
    bed.put([
        node("ready", Worker, Ready),
        node("down", Worker, Down),
        node("unknown", Worker, Unknown),
        node("disconnected", Worker, Disconnected),
        node("manager", Manager, Down),
    ])
    .await;
    *bed.group.members.lock() = Some(vec![member(1, "manager", true)]);
    let manager = "FailedPrecondition: node manager is a cluster manager and is a member of \
                   the raft cluster. It must be demoted to worker before removal";
    for (id, force, expected) in [
        ("", true, "InvalidArgument: invalid argument"),
        ("nope", false, "NotFound: node nope not found"),
        (
            "ready",
            false,
            "FailedPrecondition: node ready is not down and can't be removed",
        ),
        ("ready", true, "OK"),
        ("ready", true, "NotFound: node ready not found"),
        ("down", false, "OK"),
        ("unknown", false, "OK"),
        ("disconnected", false, "OK"),
        ("manager", false, manager),
        ("manager", true, manager),
    ] {
        assert_eq!(remove(&bed, id, force).await, expected, "{id} {force}");
    }
    *bed.group.members.lock() = None;
    assert!(
        remove(&bed, "manager", true)
            .await
            .starts_with("FailedPrecondition: ")
    );
    *bed.group.members.lock() = Some(Vec::new());
    assert_eq!(
        remove(&bed, "manager", true).await,
        "OK",
        "no member any more"
    );
}

// Its demotion was accepted when all were there. Then another one died, and the group goes on only with both.
#[tokio::test]
async fn a_demoted_manager_stays_while_the_group_needs_it() {
    let bed = Bed::new();
    bed.put([default_cluster()]).await;
    let mut demoted = node("m3", Manager, Ready);
    demoted.spec.get_or_insert_default().desired_role = Worker as i32;
    bed.put([demoted]).await;
    let group = |is_second_up| {
        let members = [("m1", true), ("m2", is_second_up), ("m3", true)];
        let members = (1..).zip(members);
        let members = members.map(|(raft_id, (id, up))| member(raft_id, id, up));
        *bed.group.members.lock() = Some(members.collect());
    };
    group(false);
    assert_eq!(
        remove(&bed, "m3", true).await,
        "FailedPrecondition: node m3 is still a member of the raft cluster, which needs it for its \
         quorum (without it 1 managers are reachable, 2 are needed)"
    );
    assert!(bed.get::<Node>("m3").is_some());
    group(true);
    assert_eq!(remove(&bed, "m3", true).await, "OK");
}

#[tokio::test]
async fn removal_needs_the_cluster() {
    let bed = Bed::new();
    bed.put([node("w1", Worker, Down)]).await;
    assert!(remove(&bed, "w1", false).await.starts_with("Internal: "));
    assert!(bed.get::<Node>("w1").is_some());
}

fn revoked(id: &str, seconds: Option<i64>) -> (String, BlacklistedCertificate) {
    let expiry = seconds.map(|seconds| Timestamp {
        seconds: time::now().seconds + seconds,
        nanos: 0,
    });
    (id.to_owned(), BlacklistedCertificate { expiry })
}

#[tokio::test]
async fn what_becomes_of_a_removed_node() {
    const DAY: i64 = 86_400;
    let bed = Bed::new();
    let root =
        crate::identity::pki::root_ca::RootCa::generate(std::time::SystemTime::now()).unwrap();
    let mut with_certificate = node("n1", Worker, Down);
    with_certificate.certificate = Some(Certificate {
        certificate: root.roots_pem().to_vec(),
        ..Default::default()
    });
    bed.put([with_certificate, node("n2", Worker, Down)]).await;
    bed.put([Cluster {
        blacklisted_certificates: [
            revoked("future", Some(DAY)),
            revoked("recent", Some(-6 * DAY)),
            revoked("long ago", Some(-8 * DAY)),
            revoked("never", None),
        ]
        .into(),
        ..default_cluster()
    }])
    .await;
    bed.put([
        task("running", "s1", "n1", TaskState::Running),
        task("new", "s1", "n1", TaskState::New),
        task("attachment", "", "n1", TaskState::Running),
        task("complete", "s1", "n1", TaskState::Complete),
        task("failed", "s1", "n1", TaskState::Failed),
        task("elsewhere", "s1", "n2", TaskState::Running),
    ])
    .await;
    let entries = bed.store.proposer().history().len();
    assert_eq!(remove(&bed, "n1", false).await, "OK");
    assert_eq!(
        bed.store.proposer().history().len(),
        entries + 1,
        "one entry for all of it"
    );

    let states: Vec<_> = [
        "running",
        "new",
        "attachment",
        "complete",
        "failed",
        "elsewhere",
    ]
    .into_iter()
    .map(|id| bed.get::<Task>(id).unwrap().status.clone().unwrap())
    .collect();
    for orphaned in &states[..3] {
        assert_eq!(orphaned.state, TaskState::Orphaned as i32);
        assert_eq!(
            orphaned.message,
            "Task belonged to a node that has been deleted"
        );
        assert!(orphaned.timestamp.is_some());
    }
    let untouched: Vec<i32> = states[3..].iter().map(|status| status.state).collect();
    let expected = [TaskState::Complete, TaskState::Failed, TaskState::Running];
    assert_eq!(untouched, expected.map(|state| state as i32));

    let cluster = bed.get::<Cluster>("cluster").unwrap();
    let listed: Vec<&str> = cluster
        .blacklisted_certificates
        .keys()
        .map(String::as_str)
        .collect();
    assert_eq!(listed, ["future", "n1", "never", "recent"]);
    let expiry = cluster.blacklisted_certificates["n1"].expiry.unwrap();
    assert!(
        expiry.seconds > time::now().seconds + 365 * DAY,
        "that of the certificate"
    );

    assert_eq!(remove(&bed, "n2", false).await, "OK");
    let cluster = bed.get::<Cluster>("cluster").unwrap();
    for id in ["n2", "never"] {
        let expiry = cluster.blacklisted_certificates[id].expiry.unwrap();
        assert!(expiry.seconds > time::now().seconds + 89 * DAY);
    }
}

// A node is often removed when it has been down for so long that its certificate has ended.
#[tokio::test]
async fn no_record_stays_of_a_node_whose_certificate_had_ended() {
    let bed = Bed::new();
    let thirty_years = std::time::Duration::from_secs(30 * 365 * 86_400);
    let long_ago = std::time::SystemTime::now() - thirty_years;
    let root = crate::identity::pki::root_ca::RootCa::generate(long_ago).unwrap();
    let mut ended = node("ended", Worker, Down);
    ended.certificate = Some(Certificate {
        certificate: root.roots_pem().to_vec(),
        ..Default::default()
    });
    bed.put([default_cluster()]).await;
    bed.put([ended, node("other", Worker, Down)]).await;
    // With each removal goes what has ended before.
    for id in ["ended", "other"] {
        assert_eq!(remove(&bed, id, false).await, "OK");
        let cluster = bed.get::<Cluster>("cluster").unwrap();
        let listed = cluster.blacklisted_certificates.keys();
        let listed: Vec<&str> = listed.map(String::as_str).collect();
        assert_eq!(listed, [id]);
        let records = bed.all::<Resource>();
        let recorded: Vec<&str> = records.iter().map(|record| record.id.as_str()).collect();
        assert_eq!(recorded, [id]);
    }
}

#[tokio::test]
async fn a_node_with_very_many_tasks() {
    let bed = Bed::new();
    bed.put([default_cluster()]).await;
    bed.put([node("n1", Worker, Down)]).await;
    let tasks = 450;
    bed.put((0..tasks).map(|n| task(&format!("t{n}"), "s1", "n1", TaskState::Running)))
        .await;
    assert_eq!(remove(&bed, "n1", false).await, "OK");
    assert!(bed.all::<Task>().iter().all(|task| is_orphaned(task)));
    assert_eq!(bed.all::<Task>().len(), tasks);
}

// The node is gone by then: whoever repeats the call is told that there is none.
#[tokio::test(start_paused = true)]
async fn tasks_follow_their_node_when_writes_were_refused_in_between() {
    let bed = Bed::new();
    bed.put([default_cluster()]).await;
    bed.put([node("n1", Worker, Down)]).await;
    bed.put((0..450).map(|n| task(&format!("t{n}"), "s1", "n1", TaskState::Running)))
        .await;
    let proposer = bed.store.proposer();
    bed.store.hold();
    let meanwhile = async {
        while proposer.waiting() == 0 {
            tokio::task::yield_now().await;
        }
        proposer.refuse(Some(ProposeError::Busy));
        bed.store.release();
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        assert!(bed.get::<Node>("n1").is_none());
        assert!(!bed.all::<Task>().iter().any(|task| is_orphaned(task)));
        proposer.refuse(None);
    };
    let (removed, ()) = tokio::join!(remove(&bed, "n1", false), meanwhile);
    assert_eq!(removed, "OK");
    assert!(bed.all::<Task>().iter().all(|task| is_orphaned(task)));
}

fn is_orphaned(task: &Task) -> bool {
    task.status.as_ref().unwrap().state == TaskState::Orphaned as i32
}

#[tokio::test]
async fn a_new_term_finishes_what_a_dead_manager_began() {
    let bed = Bed::new();
    bed.put([node("here", Worker, Ready)]).await;
    bed.put([
        task("lost", "s1", "gone", TaskState::Running),
        task("done", "s1", "gone", TaskState::Complete),
        task("fine", "s1", "here", TaskState::Running),
        task("waiting", "s1", "", TaskState::Pending),
    ])
    .await;
    node::orphans::sweep(&bed.store).await.unwrap();
    let orphaned: Vec<String> = bed
        .all::<Task>()
        .iter()
        .filter(|task| is_orphaned(task))
        .map(|task| task.id.clone())
        .collect();
    assert_eq!(orphaned, ["lost"]);
}
