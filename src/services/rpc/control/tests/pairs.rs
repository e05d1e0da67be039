//! Pairing of a `swarmd` with an Engine, and the node RPCs that show the two as one merged node.

use super::*;
use crate::api::admin::nodes_server::Nodes;
use crate::api::admin::{PairEngineRequest, WithdrawNodeRequest};
use crate::api::pair;
use crate::identity::Caller;
use NodeRole::{Manager, Worker};
use node_status::State::Ready;

/// Creates `swarmd` managers `m1` and `m2` and Engine workers `e1` and `e2`, and pairs `m1` with
/// `e1`.
async fn paired_cluster() -> Fixture {
    let env = Fixture::new();
    env.put([default_cluster()]).await;
    env.put(["m1", "m2"].map(|id| node(id, Manager, Ready)))
        .await;
    env.put(["e1", "e2"].map(|id| node(id, Worker, Ready)))
        .await;
    *env.group.members.lock() = Some(vec![member(1, "m1", true), member(2, "m2", true)]);
    assert_eq!(pair_engine(&env, "m1", "e1").await, "OK");
    env
}

/// Pairs the `swarmd` node `caller` with `engine` and returns the status text.
async fn pair_engine(env: &Fixture, caller: &str, engine: &str) -> String {
    pair_with_join_addr(env, caller, engine, "").await
}

async fn pair_with_join_addr(env: &Fixture, caller: &str, engine: &str, addr: &str) -> String {
    let request = PairEngineRequest {
        engine_id: engine.into(),
        join_addr: addr.into(),
        ..Default::default()
    };
    send_pair_request(env, caller, request).await
}

async fn send_pair_request(env: &Fixture, caller: &str, request: PairEngineRequest) -> String {
    let mut request = Request::new(request);
    request.extensions_mut().insert(Caller {
        node_id: caller.into(),
        organization: "cluster".into(),
        role: Some(Manager),
        remote_addr: None,
        forwarded_by: None,
        local: true,
    });
    status_text(&Nodes::pair_engine(&env.control, request).await)
}

/// Returns a request that asks for each pair to be treated as one node.
fn merged_request<T>(message: T) -> Request<T> {
    pair::merged(Request::new(message))
}

/// Lists the nodes with `role`. A pair appears under its Engine's ID, with its `swarmd`'s role.
async fn merged_node_ids(env: &Fixture, role: NodeRole) -> Vec<String> {
    let filters = Some(list_nodes_request::Filters {
        roles: vec![role as i32],
        ..Default::default()
    });
    let response =
        Control::list_nodes(&env.control, merged_request(ListNodesRequest { filters })).await;
    ok(response).nodes.into_iter().map(|node| node.id).collect()
}

fn stored_spec(env: &Fixture, id: &str) -> NodeSpec {
    env.get::<Node>(id).unwrap().spec.clone().unwrap()
}

fn update_request(env: &Fixture, id: &str, spec: NodeSpec) -> UpdateNodeRequest {
    let node_version = version_of(&env.get::<Node>(id).unwrap().meta);
    UpdateNodeRequest {
        node_id: id.into(),
        node_version,
        spec: Some(spec),
    }
}

#[tokio::test]
async fn pairs_are_one_to_one() {
    let env = paired_cluster().await;
    assert_eq!(merged_node_ids(&env, Manager).await, ["e1", "m2"]);
    assert_eq!(merged_node_ids(&env, Worker).await, ["e2"]);
    // A new pairing dissolves the earlier pair of either node.
    assert_eq!(pair_engine(&env, "m1", "e2").await, "OK");
    assert_eq!(merged_node_ids(&env, Manager).await, ["e2", "m2"]);
    assert_eq!(pair_engine(&env, "m2", "e2").await, "OK");
    assert_eq!(merged_node_ids(&env, Manager).await, ["e2", "m1"]);
    for (caller, engine) in [("m1", "m1"), ("m1", "m2"), ("e1", "e2")] {
        assert!(
            pair_engine(&env, caller, engine)
                .await
                .starts_with("FailedPrecondition")
        );
    }
}

#[tokio::test]
async fn new_engine_inherits_a_drain_only_from_an_engine() {
    use node_spec::Availability::{Drain, Pause};
    // The new Engine `e2` inherits the drain of `e1`, the previous Engine of `m1`. `m2` has no
    // previous Engine, so `e2` gets the request's initial availability even though `m2` is drained.
    for (drained, swarmd, expected) in [("e1", "m1", Drain), ("m2", "m2", Pause)] {
        let env = paired_cluster().await;
        let mut spec = stored_spec(&env, drained);
        spec.set_availability(Drain);
        let drain = Request::new(update_request(&env, drained, spec));
        ok(Control::update_node(&env.control, drain).await);
        let request = PairEngineRequest {
            engine_id: "e2".into(),
            activate: true,
            initial_availability: Pause.into(),
            ..Default::default()
        };
        assert_eq!(send_pair_request(&env, swarmd, request).await, "OK");
        assert_eq!(stored_spec(&env, "e2").availability(), expected);
    }
}

#[tokio::test]
async fn engine_manager_pairs_without_losing_its_role() {
    let env = paired_cluster().await;
    let mut engine = node("e3", Manager, Ready);
    // The version marks the node as a Docker Engine.
    let description = engine.description.get_or_insert_default();
    description.engine.get_or_insert_default().engine_version = "26.1.5".into();
    env.put([engine]).await;
    assert_eq!(pair_engine(&env, "m2", "e3").await, "OK");
    let unchanged = update_request(&env, "e3", stored_spec(&env, "e3"));
    ok(Control::update_node(&env.control, merged_request(unchanged)).await);
    assert_eq!(stored_spec(&env, "e3").desired_role(), Manager);
    // The pair is not merged while its Engine is a manager too.
    assert_eq!(merged_node_ids(&env, Manager).await, ["e1", "e3", "m2"]);
}

#[tokio::test]
async fn node_update_cannot_forge_or_drop_a_pair() {
    let env = paired_cluster().await;
    // Copy the spec of the paired `e1` to `e2`, and clear that of `e1`.
    let forged = update_request(&env, "e2", stored_spec(&env, "e1"));
    for request in [forged, update_request(&env, "e1", NodeSpec::default())] {
        ok(Control::update_node(&env.control, Request::new(request)).await);
    }
    let roles = ["e1", "e2"].map(|id| pair::effective_role(&env.get::<Node>(id).unwrap()));
    assert_eq!(roles, [Manager as i32, Worker as i32]);
}

#[tokio::test]
async fn merged_update_sends_the_role_to_swarmd_atomically() {
    let env = paired_cluster().await;
    let roles = || ["m1", "e1"].map(|id| stored_spec(&env, id).desired_role());
    let mut paused = NodeSpec::default();
    paused.set_availability(node_spec::Availability::Pause);
    let stale_demotion = update_request(&env, "e1", paused);
    for role in [Manager, Worker, Manager] {
        let spec = NodeSpec {
            desired_role: role as i32,
            ..Default::default()
        };
        ok(Control::update_node(
            &env.control,
            merged_request(update_request(&env, "e1", spec)),
        )
        .await);
        assert_eq!(roles(), [role, Worker]);
    }
    // An update with an outdated version of `e1` fails, and must not demote `m1` either.
    assert!(
        Control::update_node(&env.control, merged_request(stale_demotion))
            .await
            .is_err()
    );
    assert_eq!(roles(), [Manager, Worker]);
}

#[tokio::test]
async fn merged_removal_revokes_both_nodes() {
    let env = paired_cluster().await;
    let request = || {
        merged_request(RemoveNodeRequest {
            node_id: "e1".into(),
            force: true,
        })
    };
    let rejected = status_text(&Control::remove_node(&env.control, request()).await);
    assert!(
        rejected.contains("node e1 is a cluster manager"),
        "{rejected}"
    );
    *env.group.members.lock() = Some(vec![member(2, "m2", true)]);
    ok(Control::remove_node(&env.control, request()).await);
    let cluster = env.get::<Cluster>("cluster").unwrap();
    assert_eq!(
        Vec::from_iter(cluster.blacklisted_certificates.keys()),
        ["e1", "m1"]
    );
    assert_eq!(env.all::<Node>().len(), 2);
}

#[tokio::test]
async fn unknown_join_address_does_not_replace_a_known_one() {
    let env = paired_cluster().await;
    let (known, unknown) = ("10.0.0.1:2377", pair::JOIN_ADDR_UNKNOWN);
    // Successive requests: the address that is sent, and the one that is stored afterwards.
    for (sent, stored) in [
        (unknown, Some(unknown)),
        (known, Some(known)),
        (unknown, Some(known)),
        ("", None),
    ] {
        assert_eq!(pair_with_join_addr(&env, "m1", "e1", sent).await, "OK");
        assert_eq!(pair::join_addr(&env.get::<Node>("e1").unwrap()), stored);
    }
}

#[tokio::test]
async fn either_id_names_the_host() {
    let env = paired_cluster().await;
    for id in ["m1", "e1"] {
        let request = merged_request(GetNodeRequest { node_id: id.into() });
        let node = ok(Control::get_node(&env.control, request).await)
            .node
            .unwrap();
        assert_eq!((node.id.as_str(), node.role()), ("e1", Manager));
        assert!(node.manager_status.is_some());
    }
}

#[tokio::test]
async fn node_withdraws_only_itself_and_never_as_a_member() {
    let env = paired_cluster().await;
    let withdraw = async |caller: &str| {
        let mut request = merged_request(WithdrawNodeRequest {});
        request.extensions_mut().insert(Caller {
            node_id: caller.into(),
            organization: "cluster".into(),
            role: Some(Worker),
            remote_addr: None,
            forwarded_by: None,
            local: false,
        });
        status_text(&Nodes::withdraw_node(&env.control, request).await)
    };
    assert!(withdraw("m2").await.starts_with("FailedPrecondition"));
    assert_eq!(withdraw("e1").await, "OK");
    assert_eq!(merged_node_ids(&env, Manager).await, ["m1", "m2"]);
    assert_eq!(merged_node_ids(&env, Worker).await, ["e2"]);
}
