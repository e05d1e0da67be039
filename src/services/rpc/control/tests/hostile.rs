//! Operators stay in control whatever a worker stores, and malformed requests crash nothing.

use NodeRole::{Manager, Worker};
use node_spec::Availability::{Active, Drain};
use node_status::State::Ready;
use proptest::prelude::*;
use prost::Message;

use super::networks::from_node;
use super::*;
use crate::api::LISTED_REVOCATIONS_MAX;
use crate::api::types::resource_allocator_server::ResourceAllocator;
use crate::api::{pair, time};
use crate::services::model::node_limits::tests::{huge_description, huge_status, list_shapes};
use crate::services::model::node_limits::{truncate_description, truncate_status};
use crate::services::rpc::dispatcher::{NodeUpdate, Write};

fn runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().build().unwrap()
}

/// Returns a cluster whose revocation list is almost full.
fn largest_cluster() -> Cluster {
    let expiry = Some(time::now());
    let revocation = |number: usize| (format!("{number:025}"), BlacklistedCertificate { expiry });
    Cluster {
        blacklisted_certificates: (2..LISTED_REVOCATIONS_MAX).map(revocation).collect(),
        ..default_cluster()
    }
}

/// Sends the spec that a client read from `node`, changed by `edit`, with the version that it read.
async fn update(env: &Fixture, node: &Node, edit: impl FnOnce(&mut NodeSpec)) -> String {
    let mut spec = node.spec().clone();
    edit(&mut spec);
    let request = pair::merged(Request::new(UpdateNodeRequest {
        node_id: node.id.clone(),
        node_version: version_of(&node.meta),
        spec: Some(spec),
    }));
    status_text(&Control::update_node(&env.control, request).await)
}

async fn read(env: &Fixture, id: &str) -> Node {
    let request = pair::merged(Request::new(GetNodeRequest { node_id: id.into() }));
    let response = ok(Control::get_node(&env.control, request).await);
    response.node.unwrap()
}

/// Reads a node as a client does, and then raises its version by a write that is no status report.
async fn read_outdated(env: &Fixture, id: &str) -> Node {
    let read = read(env, id).await;
    let same = Node::clone(&env.get::<Node>(id).unwrap());
    env.store.update(|tx| tx.update(same)).await.unwrap();
    read
}

async fn remove(env: &Fixture, id: &str) -> String {
    let request = pair::merged(Request::new(RemoveNodeRequest {
        node_id: id.into(),
        force: true,
    }));
    status_text(&Control::remove_node(&env.control, request).await)
}

/// Drains and removes a pair of workers. Each half has the largest description and request for a
/// certificate, and `task_count` tasks with the largest status.
async fn remove_largest_pair(shape: (usize, usize), task_count: usize) {
    let env = Fixture::new();
    env.put([largest_cluster()]).await;
    // The list grows that long only while an Engine is a manager.
    env.put([engine_manager()]).await;
    let mut description = huge_description(shape);
    truncate_description(&mut description);
    let mut status = huge_status(shape);
    truncate_status(&mut status, &Task::default());

    let [mut swarmd, mut engine] = ["swarmd", "engine"].map(|id| Node {
        description: Some(description.clone()),
        certificate: Some(Certificate {
            csr: vec![0; 16 << 10],
            ..Default::default()
        }),
        ..node(id, Worker, Ready)
    });
    pair::link(&mut swarmd, &mut engine);
    env.put([swarmd, engine]).await;
    for id in ["swarmd", "engine"] {
        let mut tasks = (0..task_count).map(|number| Task {
            status: Some(status.clone()),
            ..task(&format!("{id}{number}"), "", id, TaskState::Running)
        });
        let create = |tx: &mut Tx| tasks.try_for_each(|task| tx.create(task).map(drop));
        env.store.update(create).await.unwrap();
    }

    let engine = env.get::<Node>("engine").unwrap();
    let drain = |spec: &mut NodeSpec| spec.set_availability(Drain);
    assert_eq!(update(&env, &engine, drain).await, "OK");
    assert_eq!(remove(&env, "engine").await, "OK");

    assert_eq!(env.all::<Node>().len(), 1);
    let revoked = &env.all::<Cluster>()[0].blacklisted_certificates;
    assert!(revoked.contains_key("swarmd") && revoked.contains_key("engine"));
    for task in env.all::<Task>() {
        assert_eq!(task.status().state(), TaskState::Orphaned, "{}", task.id);
    }
}

#[tokio::test]
async fn node_that_docker_stored_without_limits_is_removed() {
    let env = Fixture::new();
    env.put([largest_cluster()]).await;
    let mut worker = node("w1", Worker, Ready);
    worker.description.get_or_insert_default().hostname = "h".repeat(1_500_000);
    env.put([worker]).await;
    assert_eq!(remove(&env, "w1").await, "OK");
    assert!(env.all::<Node>().is_empty());
}

#[tokio::test]
async fn node_with_large_networks_is_drained_and_removed() {
    let env = Fixture::new();
    env.put([largest_cluster()]).await;
    let mut network = small_network();
    network.spec.get_or_insert_default().annotations =
        labelled("net", &[("a", &"x".repeat(60_000))]);
    let attachment = NetworkAttachment {
        network: Some(Shared::new(network)),
        ..Default::default()
    };
    let attached = |id| Node {
        attachments: vec![attachment.clone(); 26],
        ..node(id, Worker, Ready)
    };
    env.put(["w1", "w2"].map(attached)).await;
    let stored = env.get::<Node>("w1").unwrap();
    assert_eq!(
        update(&env, &stored, |spec| spec.set_availability(Drain)).await,
        "OK"
    );
    assert!(env.get::<Node>("w1").unwrap().encoded_len() < 4096);
    assert_eq!(remove(&env, "w2").await, "OK");
}

#[tokio::test]
async fn node_cannot_make_its_drain_or_demotion_conflict() {
    let env = Fixture::new();
    let (mut swarmd, mut engine) = (node("m2", Manager, Ready), node("e2", Worker, Ready));
    pair::link(&mut swarmd, &mut engine);
    env.put([node("m1", Manager, Ready), swarmd, engine]).await;
    *env.group.members.lock() = Some(vec![member(1, "m1", true), member(2, "m2", true)]);
    let drain = |spec: &mut NodeSpec| spec.set_availability(Drain);
    let demote = |spec: &mut NodeSpec| spec.set_desired_role(Worker);
    let conflict = "Unknown: update out of sequence";

    let active = read_outdated(&env, "e2").await;
    assert_eq!(update(&env, &active, drain).await, "OK");
    // This one would undo the drain.
    assert_eq!(update(&env, &active, demote).await, conflict);
    let drained = read_outdated(&env, "e2").await;
    assert_eq!(update(&env, &drained, demote).await, "OK");
    assert_eq!(env.get::<Node>("m2").unwrap().spec().desired_role(), Worker);
    // This one would undo the demotion.
    assert_eq!(update(&env, &drained, drain).await, conflict);

    // All other updates need the current version.
    let demoted = read_outdated(&env, "e2").await;
    assert_eq!(demoted.spec().availability(), Drain);
    let edits: [fn(&mut NodeSpec); 3] = [
        |spec| spec.set_availability(Active),
        |spec| spec.set_desired_role(Manager),
        |spec| spec.annotations = labelled("", &[("a", "b")]),
    ];
    for edit in edits {
        assert_eq!(update(&env, &demoted, edit).await, conflict);
    }
}

#[tokio::test]
async fn status_of_a_node_outdates_no_update_but_any_other_write_does() {
    let env = Fixture::new();
    let (mut swarmd, mut engine) = (node("m2", Manager, Ready), node("e2", Worker, Ready));
    pair::link(&mut swarmd, &mut engine);
    env.put([node("m1", Manager, Ready), swarmd, engine]).await;
    *env.group.members.lock() = Some(vec![member(1, "m1", true), member(2, "m2", true)]);
    let label = |spec: &mut NodeSpec| spec.annotations = labelled("", &[("a", "b")]);
    let change_leader = async || {
        for state in [node_status::State::Unknown, Ready] {
            let write = Write::Node("e2".into(), NodeUpdate::new(state, ""));
            let result = env.store.update(|tx| write.apply_without_session(tx));
            result.await.unwrap();
        }
    };

    let first = read(&env, "e2").await;
    change_leader().await;
    assert_eq!(update(&env, &first, label).await, "OK");

    // The demotion leaves the Engine's own spec as it is. The last update would undo it.
    let second = read(&env, "e2").await;
    change_leader().await;
    let demote = |spec: &mut NodeSpec| spec.set_desired_role(Worker);
    assert_eq!(update(&env, &second, demote).await, "OK");
    change_leader().await;
    for outdated in [first, second] {
        let result = update(&env, &outdated, label).await;
        assert_eq!(result, "Unknown: update out of sequence");
    }
}

/// Returns an attachable network whose automatic addresses are 10.0.0.0/28.
fn small_network() -> Network {
    Network {
        id: "net".into(),
        spec: Some(NetworkSpec {
            annotations: named("net"),
            attachable: true,
            ..Default::default()
        }),
        ipam: Some(IpamOptions {
            driver: None,
            configs: vec![IpamConfig {
                subnet: "10.0.0.0/24".into(),
                range: "10.0.0.0/28".into(),
                ..Default::default()
            }],
        }),
        ..Default::default()
    }
}

fn attach_request(addresses: &[&str]) -> AttachNetworkRequest {
    AttachNetworkRequest {
        config: Some(NetworkAttachmentConfig {
            target: "net".into(),
            addresses: strings(addresses),
            ..Default::default()
        }),
        container_id: "container".into(),
    }
}

#[tokio::test]
async fn attachment_stores_no_control_characters() {
    let env = Fixture::new();
    env.put([small_network()]).await;
    env.put([node("w1", Worker, Ready)]).await;
    let mut request = attach_request(&[]);
    request.container_id = "a\u{9b}b".into();
    request.config.as_mut().unwrap().aliases = strings(&["\u{9b}"]);
    ok(env.control.attach_network(from_node("w1", request)).await);
    let stored = format!("{:?}", env.all::<Task>());
    assert!(
        stored.contains("\"a b\"") && !stored.contains("\\u{9b}"),
        "{stored}"
    );
}

// A worker can hold back the body of an authorized call until after its removal.
#[tokio::test]
async fn removed_worker_cannot_attach() {
    let env = Fixture::new();
    env.put([small_network()]).await;
    let request = from_node("w1", attach_request(&[]));
    let result = status_text(&env.control.attach_network(request).await);
    assert_eq!(result, "NotFound: node w1 not found");
    assert!(env.all::<Task>().is_empty());
}

/// No request, however malformed, makes the Control API panic. The first byte of a fuzzed input
/// selects an RPC, and the rest is its request.
#[test]
fn fuzz_grpc_control() {
    // Store a cluster, two networks, a worker and a service, so that requests can refer to them.
    let (runtime, env) = (runtime(), Fixture::new());
    let stored = runtime.block_on(async {
        env.put([default_cluster()]).await;
        env.put([ingress_network(), small_network()]).await;
        env.put([node("w1", Worker, Ready)]).await;
        env.create(replicated_spec("db")).await
    });

    // Raft refuses every write. A request is thus validated in full, but cannot change the state
    // that the next one meets.
    env.store.proposer().refuse(Some(ProposeError::Dropped));

    // The fuzzer mutates one well-formed request for each RPC. They are in the order of the match
    // below.
    let service = spec_with_ports("web", &[port(80, port_config::PublishMode::Ingress)]);
    let secret = SecretSpec {
        annotations: named("s"),
        data: b"data".into(),
        ..Default::default()
    };
    let requests = [
        CreateServiceRequest {
            spec: Some(service),
        }
        .encode_to_vec(),
        UpdateServiceRequest {
            service_id: stored.id,
            service_version: version_of(&stored.meta),
            spec: Some(job("db")),
            ..Default::default()
        }
        .encode_to_vec(),
        CreateNetworkRequest {
            spec: Some(NetworkSpec {
                annotations: named("new"),
                ipam: small_network().ipam,
                ..Default::default()
            }),
        }
        .encode_to_vec(),
        CreateSecretRequest { spec: Some(secret) }.encode_to_vec(),
        UpdateClusterRequest {
            cluster_id: "cluster".into(),
            cluster_version: version_of(&env.all::<Cluster>()[0].meta),
            spec: default_cluster().spec,
            rotation: None,
        }
        .encode_to_vec(),
        UpdateNodeRequest {
            node_id: "w1".into(),
            node_version: version_of(&env.all::<Node>()[0].meta),
            spec: node("w1", Manager, Ready).spec,
        }
        .encode_to_vec(),
        ListTasksRequest::default().encode_to_vec(),
        attach_request(&["10.0.0.9/24"]).encode_to_vec(),
    ];

    // Put the number of its RPC before each request.
    let seeds = (0u8..)
        .zip(requests)
        .map(|(rpc, request)| [vec![rpc], request].concat());

    // Any answer will do, as long as the service does not panic. Bytes that do not decode are
    // skipped. The calls come from `w1`, because `attach_network` acts for the calling node.
    crate::testutil::fuzz::run("grpc_control", seeds.collect(), move |input| {
        let Some((rpc, bytes)) = input.split_first() else {
            return;
        };
        macro_rules! call {
            ($rpc:path) => {
                if let Ok(request) = Message::decode(bytes) {
                    let _ = runtime.block_on($rpc(&env.control, from_node("w1", request)));
                }
            };
        }
        match rpc % 8 {
            0 => call!(Control::create_service),
            1 => call!(Control::update_service),
            2 => call!(Control::create_network),
            3 => call!(Control::create_secret),
            4 => call!(Control::update_cluster),
            5 => call!(Control::update_node),
            6 => call!(Control::list_tasks),
            _ => call!(ResourceAllocator::attach_network),
        }
    });
}

mod counted {
    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(crate::testutil::scale::scaled(30) as u32))]

        #[test]
        fn node_with_the_largest_state_is_removed(shape in list_shapes(), task_count in 0..220usize) {
            runtime().block_on(remove_largest_pair(shape, task_count));
        }
    }
}
