//! Node RPCs.

use NodeRole::{Manager, Worker};
use node_status::State::{Disconnected, Down, Ready, Unknown};
use prost_types::Timestamp;
use raft_member_status::Reachability;

use super::*;
use crate::api::LISTED_REVOCATIONS_MAX;
use crate::api::admin::nodes_server::Nodes as _;
use crate::api::admin::{ListRemovedNodesRequest, RestoreNodeRequest};
use crate::api::{pair, time};
use crate::raft::transport::admission;
use crate::services::controllers::orphans;
use crate::services::rpc::control::node::gc::sweep;
use crate::services::testutil::scaled;

const DAY: i64 = 86_400;

async fn get(env: &Fixture, id: &str) -> Node {
    let request = Request::new(GetNodeRequest { node_id: id.into() });
    ok(Control::get_node(&env.control, request).await)
        .node
        .unwrap()
}

/// Changes the spec of a node as a client would: read, change, write.
async fn update_spec(env: &Fixture, id: &str, f: impl FnOnce(&mut NodeSpec)) -> String {
    let node = get(env, id).await;
    let mut spec = node.spec.unwrap();
    f(&mut spec);
    let request = UpdateNodeRequest {
        node_id: id.into(),
        node_version: version_of(&node.meta),
        spec: Some(spec),
    };
    status_text(&Control::update_node(&env.control, Request::new(request)).await)
}

async fn demote(env: &Fixture, id: &str) -> String {
    update_spec(env, id, |spec| spec.desired_role = Worker as i32).await
}

/// Demotes and pauses a node with the force header set. `version` defaults to the node's current
/// one.
async fn force_demotion(env: &Fixture, id: &str, version: Option<Version>) -> String {
    let node = get(env, id).await;
    let mut spec = node.spec.unwrap();
    spec.desired_role = Worker as i32;
    spec.set_availability(node_spec::Availability::Pause);
    let mut request = Request::new(UpdateNodeRequest {
        node_id: id.into(),
        node_version: version.or(version_of(&node.meta)),
        spec: Some(spec),
    });
    let flag = tonic::metadata::MetadataValue::from_static("true");
    request.metadata_mut().insert(METADATA_FORCE, flag);
    status_text(&Control::update_node(&env.control, request).await)
}

async fn remove(env: &Fixture, id: &str, force: bool) -> String {
    let request = Request::new(RemoveNodeRequest {
        node_id: id.into(),
        force,
    });
    status_text(&Control::remove_node(&env.control, request).await)
}

#[tokio::test]
async fn managers_report_raft_status() {
    let env = Fixture::new();
    env.put(["m1", "m2"].map(|id| node(id, Manager, Ready)))
        .await;
    env.put([node("w1", Worker, Ready)]).await;
    for reachable in [true, false, true] {
        let members = vec![member(1, "m1", true), member(2, "m2", reachable)];
        *env.group.members.lock() = Some(members);
        let expected = if reachable {
            Reachability::Reachable
        } else {
            Reachability::Unreachable
        };
        let status = get(&env, "m2").await.manager_status.unwrap();
        assert_eq!(status.raft_id, 2);
        assert_eq!(status.addr, "10.0.0.2:2377");
        assert!(!status.leader);
        assert_eq!(status.reachability, expected as i32);

        let list = Request::new(ListNodesRequest::default());
        let nodes = ok(Control::list_nodes(&env.control, list).await).nodes;
        let statuses: Vec<_> = nodes
            .iter()
            .filter_map(|n| n.manager_status.as_ref())
            .collect();
        assert_eq!(statuses.len(), 2);
        assert_eq!(statuses.iter().filter(|status| status.leader).count(), 1);
        assert_eq!(statuses[1], &status);
    }
    assert_eq!(get(&env, "w1").await.manager_status, None);
    assert_eq!(
        env.get::<Node>("m1").unwrap().manager_status,
        None,
        "nothing is stored"
    );
}

#[tokio::test]
async fn demotion_keeps_the_quorum() {
    let env = Fixture::new();
    env.put(["m1", "m2", "m3"].map(|id| node(id, Manager, Ready)))
        .await;
    // Sets the raft members from (raft ID, is reachable).
    let set_members = |reachable: &[(u64, bool)]| {
        let members = reachable
            .iter()
            .map(|(id, reachable)| member(*id, &format!("m{id}"), *reachable));
        *env.group.members.lock() = Some(members.collect());
    };
    let no_quorum = "FailedPrecondition: \
        can't remove member from the raft: this would result in a loss of quorum \
        (without it 1 managers are reachable, 2 are needed)";

    // With m3 unreachable, the quorum needs both others.
    set_members(&[(1, true), (2, true), (3, false)]);
    assert_eq!(demote(&env, "m1").await, no_quorum);
    assert_eq!(demote(&env, "m2").await, no_quorum);
    assert!(env.group.force_demotion_calls.lock().is_empty());
    // Force skips the check and marks the demotion as forced. A failed update clears the mark.
    let stale_version = Some(Version { index: 1 });
    let rejected = force_demotion(&env, "m2", stale_version).await;
    assert_ne!(rejected, "OK", "the version is stale");
    assert_eq!(
        std::mem::take(&mut *env.group.force_demotion_calls.lock()),
        [("m2".into(), true), ("m2".into(), false)]
    );
    assert_eq!(force_demotion(&env, "m2", None).await, "OK");
    assert_eq!(
        *env.group.force_demotion_calls.lock(),
        [("m2".into(), true)]
    );
    let promote = |spec: &mut NodeSpec| spec.desired_role = Manager as i32;
    assert_eq!(update_spec(&env, "m2", promote).await, "OK");
    let last_call = env.group.force_demotion_calls.lock().pop();
    assert_eq!(last_call, Some(("m2".into(), false)));
    assert_eq!(demote(&env, "m3").await, "OK");

    // Simulate the role manager, which removes a demoted node from raft and then sets its role.
    set_members(&[(1, true), (2, true)]);
    set_role(&env, "m3", Worker).await;
    assert_eq!(demote(&env, "m2").await, "OK");
    set_members(&[(1, true)]);
    set_role(&env, "m2", Worker).await;
    assert_eq!(
        demote(&env, "m1").await,
        "FailedPrecondition: attempting to demote the last manager of the swarm"
    );
    let drain = |spec: &mut NodeSpec| spec.availability = node_spec::Availability::Drain as i32;
    assert_eq!(update_spec(&env, "m1", drain).await, "OK");
}

// Demotions can arrive faster than the role manager applies them.
#[tokio::test]
async fn last_manager_check_counts_pending_demotions() {
    let env = Fixture::new();
    env.put(["m1", "m2", "m3"].map(|id| node(id, Manager, Ready)))
        .await;
    let members = (1..=3).map(|id| member(id, &format!("m{id}"), true));
    *env.group.members.lock() = Some(members.collect());
    assert_eq!(demote(&env, "m1").await, "OK");
    assert_eq!(demote(&env, "m2").await, "OK");
    assert_eq!(
        demote(&env, "m3").await,
        "FailedPrecondition: attempting to demote the last manager of the swarm"
    );
}

/// Sets a node's observed role, as the role manager would.
async fn set_role(env: &Fixture, id: &str, role: NodeRole) {
    let set = |tx: &mut Tx| {
        let mut node = (*tx.get::<Node>(id)?.unwrap()).clone();
        node.role = role as i32;
        tx.update(node)
    };
    let result: Result<_, StoreError> = env.store.update(set).await;
    result.unwrap();
}

#[tokio::test]
async fn non_member_can_be_demoted_once_membership_is_known() {
    let env = Fixture::new();
    env.put(["m1", "m2"].map(|id| node(id, Manager, Ready)))
        .await;
    *env.group.members.lock() = None;
    assert!(demote(&env, "m2").await.starts_with("FailedPrecondition: "));
    *env.group.members.lock() = Some(vec![member(1, "m1", true)]);
    assert_eq!(demote(&env, "m2").await, "OK");
}

#[tokio::test]
async fn bad_updates_change_nothing() {
    let env = Fixture::new();
    env.put([node("w1", Worker, Ready)]).await;
    let stored = env.get::<Node>("w1").unwrap();
    let version = version_of(&stored.meta);
    let stale = Some(Version { index: 12_345 });
    let spec = stored.spec.clone();
    let spec_with = |f: fn(&mut NodeSpec)| {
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
            spec_with(|s| s.availability = 9),
            "InvalidArgument: availability: unknown value 9",
        ),
        (
            "w1",
            version,
            spec_with(|s| s.membership = 9),
            "InvalidArgument: membership: unknown value 9",
        ),
        (
            "w1",
            version,
            spec_with(|s| s.desired_role = 9),
            "InvalidArgument: desired role: unknown value 9",
        ),
    ] {
        let request = UpdateNodeRequest {
            node_id: node_id.into(),
            node_version,
            spec,
        };
        let result = Control::update_node(&env.control, Request::new(request)).await;
        assert_eq!(status_text(&result), expected);
    }
    assert_eq!(env.get::<Node>("w1").unwrap(), stored);
}

#[tokio::test]
async fn ready_node_needs_force_and_manager_needs_demotion_before_removal() {
    let env = Fixture::new();
    env.put([default_cluster()]).await;
    env.put([
        node("ready", Worker, Ready),
        node("down", Worker, Down),
        node("unknown", Worker, Unknown),
        node("disconnected", Worker, Disconnected),
        node("manager", Manager, Down),
    ])
    .await;
    *env.group.members.lock() = Some(vec![member(1, "manager", true)]);
    let still_member = "FailedPrecondition: node manager is a cluster manager and is a member of \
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
        ("manager", false, still_member),
        ("manager", true, still_member),
    ] {
        assert_eq!(remove(&env, id, force).await, expected, "{id} {force}");
    }
    *env.group.members.lock() = None;
    assert!(
        remove(&env, "manager", true)
            .await
            .starts_with("FailedPrecondition: ")
    );
    *env.group.members.lock() = Some(Vec::new());
    assert_eq!(
        remove(&env, "manager", true).await,
        "OK",
        "it is no longer a raft member"
    );
}

#[tokio::test(start_paused = true)]
async fn demoted_node_is_removed_only_after_it_has_left_the_raft_group() {
    let env = Fixture::new();
    env.put([default_cluster()]).await;
    let mut demoted = node("m3", Manager, Ready);
    demoted.spec.get_or_insert_default().desired_role = Worker as i32;
    env.put([demoted]).await;
    *env.group.members.lock() = Some(vec![member(1, "m1", true), member(3, "m3", true)]);
    assert_eq!(
        remove(&env, "m3", true).await,
        "FailedPrecondition: node m3 is still a member of the raft cluster, because its demotion \
         is deferred; see `swarmctl cluster status`"
    );
    assert!(env.get::<Node>("m3").is_some());

    let finish_demotion = async {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        *env.group.members.lock() = Some(vec![member(1, "m1", true)]);
    };
    let (result, ()) = tokio::join!(remove(&env, "m3", true), finish_demotion);
    assert_eq!(result, "OK");
}

#[tokio::test]
async fn removal_fails_without_the_cluster_object() {
    let env = Fixture::new();
    env.put([node("w1", Worker, Down)]).await;
    assert!(remove(&env, "w1", false).await.starts_with("Internal: "));
    assert!(env.get::<Node>("w1").is_some());
}

/// Returns a revocation that expires `seconds` from now, or has no expiry.
fn revocation(id: &str, seconds: Option<i64>) -> (String, BlacklistedCertificate) {
    let expiry = seconds.map(|seconds| Timestamp {
        seconds: time::now().seconds + seconds,
        nanos: 0,
    });
    (id.to_owned(), BlacklistedCertificate { expiry })
}

#[tokio::test]
async fn removal_revokes_certificate_and_orphans_tasks_in_one_write() {
    // The node `n1` has both live and ended tasks. The columns are ID, service, node and state.
    let env = Fixture::new();
    env.put([default_cluster()]).await;
    env.put([node("n1", Worker, Down), node("n2", Worker, Down)])
        .await;
    env.put([
        task("running", "s1", "n1", TaskState::Running),
        task("new", "s1", "n1", TaskState::New),
        task("attachment", "", "n1", TaskState::Running),
        task("complete", "s1", "n1", TaskState::Complete),
        task("failed", "s1", "n1", TaskState::Failed),
        task("elsewhere", "s1", "n2", TaskState::Running),
    ])
    .await;

    // The removal is one log entry, which also revokes the node's certificate.
    let entries_before = env.store.proposer().history().len();
    assert_eq!(remove(&env, "n1", /* force */ false).await, "OK");
    assert_eq!(
        env.store.proposer().history().len(),
        entries_before + 1,
        "the removal is atomic"
    );
    let cluster = env.get::<Cluster>("cluster").unwrap();
    assert!(cluster.blacklisted_certificates.contains_key("n1"));

    // Only the live tasks of the removed node are orphaned.
    let status_of = |id: &str| env.get::<Task>(id).unwrap().status.clone().unwrap();
    for id in ["running", "new", "attachment"] {
        let status = status_of(id);
        assert_eq!(status.state(), TaskState::Orphaned, "{id}");
        assert_eq!(
            status.message,
            "Task belonged to a node that has been deleted"
        );
        assert!(status.timestamp.is_some());
    }
    assert_eq!(status_of("complete").state(), TaskState::Complete);
    assert_eq!(status_of("failed").state(), TaskState::Failed);
    assert_eq!(status_of("elsewhere").state(), TaskState::Running);
}

#[tokio::test]
async fn removal_revokes_a_certificate_until_it_expires() {
    // `n1` has a stored certificate, and `n2` has none. A root certificate, which is valid for 20
    // years, stands in for the node's.
    let env = Fixture::new();
    let root =
        crate::identity::pki::root_ca::RootCa::generate(std::time::SystemTime::now()).unwrap();
    let mut with_certificate = node("n1", Worker, Down);
    with_certificate.certificate = Some(Certificate {
        certificate: root.roots_pem().to_vec(),
        ..Default::default()
    });
    env.put([with_certificate, node("n2", Worker, Down)]).await;

    // The cluster has earlier revocations, named after their expiry.
    env.put([Cluster {
        blacklisted_certificates: [
            revocation("future", Some(DAY)),
            revocation("recent", Some(-6 * DAY)),
            revocation("long ago", Some(-8 * DAY)),
            revocation("never", None),
        ]
        .into(),
        ..default_cluster()
    }])
    .await;

    // The removal adds `n1`, and purges the revocation that expired more than a week ago.
    assert_eq!(remove(&env, "n1", /* force */ false).await, "OK");
    let cluster = env.get::<Cluster>("cluster").unwrap();
    let listed: Vec<&str> = cluster
        .blacklisted_certificates
        .keys()
        .map(String::as_str)
        .collect();
    assert_eq!(listed, ["future", "n1", "never", "recent"]);

    // The new revocation lasts for years, like the certificate.
    let expiry = cluster.blacklisted_certificates["n1"].expiry.unwrap();
    assert!(
        expiry.seconds > time::now().seconds + 365 * DAY,
        "the expiry comes from the certificate"
    );

    // An unknown expiry defaults to the certificate lifetime of 90 days.
    assert_eq!(remove(&env, "n2", /* force */ false).await, "OK");
    let cluster = env.get::<Cluster>("cluster").unwrap();
    for id in ["n2", "never"] {
        let expiry = cluster.blacklisted_certificates[id].expiry.unwrap();
        assert!(expiry.seconds > time::now().seconds + 89 * DAY);
    }
}

#[tokio::test]
async fn removal_record_is_purged_with_its_revocation() {
    let env = Fixture::new();
    // A root certificate is valid for 20 years, so this one has long expired.
    let thirty_years = std::time::Duration::from_secs(30 * 365 * 86_400);
    let long_ago = std::time::SystemTime::now() - thirty_years;
    let root = crate::identity::pki::root_ca::RootCa::generate(long_ago).unwrap();
    let mut expired = node("expired", Worker, Down);
    expired.certificate = Some(Certificate {
        certificate: root.roots_pem().to_vec(),
        ..Default::default()
    });
    env.put([default_cluster()]).await;
    env.put([expired, node("other", Worker, Down)]).await;
    // Each removal purges earlier expired revocations.
    for id in ["expired", "other"] {
        assert_eq!(remove(&env, id, false).await, "OK");
        let cluster = env.get::<Cluster>("cluster").unwrap();
        let listed = cluster.blacklisted_certificates.keys();
        let listed: Vec<&str> = listed.map(String::as_str).collect();
        assert_eq!(listed, [id]);
        let mut records = env.all::<Resource>();
        assert!(
            records
                .iter()
                .any(|record| record.id == "network-key-rotation")
        );
        records.retain(|record| record.kind == "swarmmanager.removed-node");
        let recorded: Vec<&str> = records.iter().map(|record| record.id.as_str()).collect();
        assert_eq!(recorded, [id]);
    }
}

#[tokio::test]
async fn excess_revocations_are_stored_outside_the_cluster_object() {
    let env = Fixture::new();
    let full_list = (0..LISTED_REVOCATIONS_MAX).map(|n| revocation(&format!("old{n}"), Some(DAY)));
    env.put([Cluster {
        blacklisted_certificates: full_list.collect(),
        ..default_cluster()
    }])
    .await;
    let predicate = removed_node_predicate(&env.store);
    let is_revoked = |id| predicate(id).unwrap();
    assert!(is_revoked("old0"));
    for id in ["n1", "n2"] {
        env.put([node(id, Worker, Down)]).await;
        assert!(!is_revoked(id));
        assert_eq!(remove(&env, id, false).await, "OK");
        assert!(is_revoked(id));
    }
    let cluster = env.get::<Cluster>("cluster").unwrap();
    assert_eq!(
        cluster.blacklisted_certificates.len(),
        LISTED_REVOCATIONS_MAX
    );

    // The excess revocations are `Resource` objects, which clients cannot remove.
    let request = Request::new(RemoveResourceRequest {
        resource_id: "n1".into(),
    });
    Control::remove_resource(&env.control, request)
        .await
        .unwrap_err();

    // The nodes are listed and restored like any others.
    let request = Request::new(ListRemovedNodesRequest::default());
    let removed = ok(env.control.list_removed_nodes(request).await).nodes;
    let n1 = removed.iter().find(|node| node.node_id == "n1").unwrap();
    let request = Request::new(RestoreNodeRequest {
        node_id: "n2".into(),
    });
    ok(env.control.restore_node(request).await);
    assert!(!is_revoked("n2"));

    // A revocation outlasts the certificate by a week.
    for (days_after_expiry, expected) in [(6, true), (8, false)] {
        let now = Timestamp {
            seconds: n1.certificate_expires_unix_seconds + days_after_expiry * DAY,
            nanos: 0,
        };
        sweep(&env.store, &*env.group, now).await.unwrap();
        assert_eq!(is_revoked("n1"), expected);
    }
}

// The client cannot retry, because the node is already removed.
#[tokio::test(start_paused = true)]
async fn orphaning_is_retried_after_transient_errors() {
    let env = Fixture::new();
    env.put([default_cluster()]).await;
    env.put([node("n1", Worker, Down)]).await;
    // Too many tasks to orphan in the transaction that removes the node.
    env.put((0..450).map(|n| task(&format!("t{n}"), "s1", "n1", TaskState::Running)))
        .await;
    let proposer = env.store.proposer();
    // Hold the removal uncommitted, so that only the proposals after it are refused.
    env.store.hold();
    let reject_first_batch = async {
        while proposer.held_count() == 0 {
            tokio::task::yield_now().await;
        }
        proposer.refuse(Some(ProposeError::Busy));
        env.store.release();
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        assert!(env.get::<Node>("n1").is_none());
        assert!(!env.all::<Task>().iter().any(|task| is_orphaned(task)));
        proposer.refuse(None);
    };
    let (removed, ()) = tokio::join!(remove(&env, "n1", false), reject_first_batch);
    assert_eq!(removed, "OK");
    assert!(env.all::<Task>().iter().all(|task| is_orphaned(task)));
}

fn is_orphaned(task: &Task) -> bool {
    task.status.as_ref().unwrap().state == TaskState::Orphaned as i32
}

#[tokio::test]
async fn sweep_orphans_tasks_of_missing_nodes() {
    let env = Fixture::new();
    env.put([node("here", Worker, Ready)]).await;
    env.put([
        task("lost", "s1", "gone", TaskState::Running),
        task("done", "s1", "gone", TaskState::Complete),
        task("fine", "s1", "here", TaskState::Running),
        task("waiting", "s1", "", TaskState::Pending),
    ])
    .await;
    orphans::sweep(&env.store).await.unwrap();
    let orphaned: Vec<String> = env
        .all::<Task>()
        .iter()
        .filter(|task| is_orphaned(task))
        .map(|task| task.id.clone())
        .collect();
    assert_eq!(orphaned, ["lost"]);
}

mod counted {
    use super::*;

    /// Together, the tasks are several times the size limit of a raft entry.
    #[tokio::test]
    async fn removal_orphans_many_tasks_in_batches() {
        let env = Fixture::new();
        env.put([default_cluster()]).await;
        env.put([node("n1", Worker, Down)]).await;
        let tasks = scaled(20_000).max(1_000);
        env.put((0..tasks).map(|n| {
            let mut task = task(&format!("t{n}"), "s1", "n1", TaskState::Running);
            task.annotations
                .get_or_insert_default()
                .labels
                .insert("padding".into(), "x".repeat(5_000));
            task
        }))
        .await;
        assert_eq!(remove(&env, "n1", false).await, "OK");
        assert!(env.all::<Task>().iter().all(|task| is_orphaned(task)));
        assert_eq!(env.all::<Task>().len(), tasks);
    }
}

#[tokio::test]
async fn engine_can_become_a_manager_only_during_a_migration() {
    fn engine(id: &str, role: NodeRole) -> Node {
        let mut engine = node(id, role, Ready);
        let description = engine.description.get_or_insert_default();
        description.engine.get_or_insert_default().engine_version = "28.5.2".into();
        engine
    }

    for (case, role, is_paired, is_member, is_allowed) in [
        ("migrating", Manager, false, true, true),
        ("migrated", Worker, true, false, false),
        ("joining with the token", Manager, false, false, false),
        ("reverting", Manager, true, false, true),
    ] {
        let env = Fixture::with_options(ControlOptions {
            allow_engine_managers: true,
            ..Default::default()
        });
        let mut swarmd = node("m1", Manager, Ready);
        let mut other = engine("e1", role);
        if is_paired {
            pair::link(&mut swarmd, &mut other);
        }
        let mut members = vec![member(1, "m1", true)];
        if is_member {
            members.push(member(2, "e1", true));
        }
        *env.group.members.lock() = Some(members);
        env.put([default_cluster()]).await;
        env.put([swarmd, other, engine("e2", Worker)]).await;

        assert_eq!(
            admission::Nodes::is_migrating(&env.control),
            is_allowed,
            "{case}"
        );
        let status = update_spec(&env, "e2", |spec| spec.set_desired_role(Manager)).await;
        let expected = if is_allowed { "OK" } else { "swarmd-pair" };
        assert!(status.contains(expected), "{case}: {status}");
    }
}
