//! Network and attachment RPCs.

use super::*;
use crate::api::network::PREDEFINED_LABEL;
use crate::api::types::resource_allocator_server::ResourceAllocator;
use crate::identity::Caller;
use crate::services::controllers::allocator::NetworkRemover;
use crate::services::leader::reconcile::{Now, Reconciler as _};
use crate::storage::Store;

fn spec(name: &str) -> NetworkSpec {
    NetworkSpec {
        annotations: named(name),
        ..Default::default()
    }
}

fn driver(name: &str) -> Option<Driver> {
    Some(Driver {
        name: name.into(),
        ..Default::default()
    })
}

async fn create(
    env: &Fixture,
    spec: NetworkSpec,
) -> Result<Response<CreateNetworkResponse>, Status> {
    Control::create_network(
        &env.control,
        Request::new(CreateNetworkRequest { spec: Some(spec) }),
    )
    .await
}

async fn remove(env: &Fixture, id: &str) -> String {
    let request = RemoveNetworkRequest {
        network_id: id.into(),
        ..Default::default()
    };
    status_text(&Control::remove_network(&env.control, Request::new(request)).await)
}

/// Returns a request from an authenticated worker.
pub(super) fn from_node<T>(node_id: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(Caller {
        node_id: node_id.into(),
        organization: String::new(),
        role: Some(NodeRole::Worker),
        remote_addr: None,
        forwarded_by: None,
        local: false,
    });
    request
}

#[tokio::test]
async fn create_rejects_invalid_specs() {
    let env = Fixture::new();
    env.put([ingress_network()]).await;
    type Edit = fn(&mut NetworkSpec);
    let cases: [(Edit, &str); 9] = [
        (|s| s.annotations = named("a b"), "InvalidArgument"),
        (
            |s| s.annotations = named("INGRESS"),
            "AlreadyExists: name conflicts",
        ),
        (
            |s| s.annotations = labelled("a", &[(PREDEFINED_LABEL, "")]),
            "PermissionDenied",
        ),
        (|s| s.ingress = true, "AlreadyExists: ingress"),
        (
            |s| (s.ingress, s.attachable) = (true, true),
            "InvalidArgument",
        ),
        (
            |s| (s.ingress, s.driver_config) = (true, driver("bridge")),
            "Unimplemented",
        ),
        (|s| s.driver_config = driver("invalid"), "InvalidArgument"),
        (|s| s.driver_config = driver(""), "InvalidArgument"),
        (
            |s| s.ipam.get_or_insert_default().driver = driver("dhcp"),
            "InvalidArgument",
        ),
    ];
    for (edit, expected) in cases {
        let mut spec = spec("app");
        edit(&mut spec);
        let result = status_text(&create(&env, spec).await);
        assert!(result.starts_with(expected), "{expected}: {result}");
    }
    // Only the ingress network exists.
    assert_eq!(env.all::<Network>().len(), 1);
}

#[tokio::test]
async fn create_refuses_the_names_that_engines_reserve() {
    let env = Fixture::new();
    for name in ["container", "default", "none"] {
        let result = status_text(&create(&env, spec(name)).await);
        assert!(result.contains("Engines reserve that name"), "{result}");
    }
    assert_eq!(status_text(&create(&env, spec("containers")).await), "OK");
}

#[tokio::test]
async fn create_validates_subnets() {
    let env = Fixture::new();
    for (subnet, range, gateway, expected) in [
        ("", "", "", "invalid subnet"),
        ("10.0.0.0/24", "x", "", "invalid range"),
        ("10.0.0.0/24", "10.0.0.0/16", "", "not contain range"),
        ("10.0.0.0/24", "10.0.1.0/25", "", "not contain range"),
        ("10.0.0.0/24", "", "x", "invalid gateway"),
        ("10.0.0.0/24", "", "10.0.1.1", "not contain gateway"),
        ("10.0.0.0/24", "", "10.0.0.255", "already reserved"),
        ("127.1.0.0/24", "", "", "cannot be assigned"),
        ("224.0.0.0/24", "", "", "cannot be assigned"),
        ("ff02::/64", "", "", "cannot be assigned"),
        // An all-zero IPv4 address requests any free subnet of that size.
        ("0.0.0.0/0", "", "", "ResourceExhausted"),
        ("::/0", "", "", "OK"),
        ("10.0.0.0/8", "10.0.0.0/25", "10.0.0.254", "OK"),
        // The previous case has taken the whole default pool.
        ("10.1.0.0/16", "", "", "10.1.0.0/16 overlaps 10.0.0.0/8"),
        ("0.0.0.0/24", "", "", "no free /24 in 10.0.0.0/8"),
    ] {
        let mut spec = spec(&crate::api::ids::new_id());
        spec.ipam.get_or_insert_default().configs.push(IpamConfig {
            subnet: subnet.into(),
            range: range.into(),
            gateway: gateway.into(),
            ..Default::default()
        });
        let result = status_text(&create(&env, spec).await);
        assert!(result.contains(expected), "{expected}: {result}");
    }
    assert_eq!(env.all::<Network>().len(), 2);
}

#[tokio::test]
async fn remove_rejects_predefined_networks_and_those_in_use() {
    let env = Fixture::new();
    let mut host = Network {
        id: "host".into(),
        ..Default::default()
    };
    host.spec.get_or_insert_default().annotations = labelled("host", &[(PREDEFINED_LABEL, "true")]);
    env.put([ingress_network(), host]).await;
    let id = ok(create(&env, spec("app")).await).network.unwrap().id;
    let mut web = spec_with_ports("web", &[port(80, port_config::PublishMode::Ingress)]);
    task_mut(&mut web).networks.push(NetworkAttachmentConfig {
        target: id.clone(),
        ..Default::default()
    });
    let service_id = env.create(web.clone()).await.id;
    let tasks = [
        task("live", "", "n", TaskState::Running),
        task("finished", "", "n", TaskState::Failed),
        task("replica", &service_id, "n", TaskState::Running),
    ];
    env.put(tasks.map(|task| Task {
        spec: web.task.clone(),
        ..task
    }))
    .await;
    for id in ["host", "ingressid", &id] {
        assert!(remove(&env, id).await.starts_with("FailedPrecondition"));
    }

    env.store
        .update(|tx| tx.delete::<Service>(&service_id))
        .await
        .unwrap();
    assert_eq!(remove(&env, "ingressid").await, "OK");
    // Neither the finished task nor the removed service's replica blocks the removal.
    assert!(remove(&env, &id).await.ends_with("in use by task live"));
    env.store
        .update(|tx| tx.delete::<Task>("live"))
        .await
        .unwrap();
    assert_eq!(remove(&env, &id).await, "OK");
    assert!(remove(&env, &id).await.starts_with("NotFound"));
}

#[tokio::test]
async fn removed_network_stays_while_a_node_that_is_up_has_a_task_on_it() {
    let env = Fixture::new();
    let id = ok(create(&env, spec("app")).await).network.unwrap().id;
    let mut web = replicated_spec("web");
    task_mut(&mut web).networks.push(NetworkAttachmentConfig {
        target: id.clone(),
        ..Default::default()
    });
    env.put([
        node("up", NodeRole::Worker, node_status::State::Ready),
        node("lost", NodeRole::Worker, node_status::State::Ready),
        node("down", NodeRole::Worker, node_status::State::Down),
    ])
    .await;
    env.put(["up", "lost", "down"].map(|node| Task {
        spec: web.task.clone(),
        ..task(node, "removed", node, TaskState::Running)
    }))
    .await;
    for _ in 0..2 {
        assert_eq!(remove(&env, &id).await, "OK");
    }
    let recreated = status_text(&create(&env, spec("app")).await);
    for result in [env.try_create(web).await, recreated] {
        assert!(result.contains("network app is being removed"), "{result}");
    }

    assert_eq!(run_remover(&env).await, 1);
    let stopped = env.store.update(|tx| tx.delete::<Task>("up"));
    stopped.await.unwrap();
    assert_eq!(run_remover(&env).await, 1);
    let lost = env.store.update(|tx| {
        let mut node = Node::clone(&tx.get::<Node>("lost")?.unwrap());
        node.status.get_or_insert_default().state = node_status::State::Down as i32;
        tx.update(node)
    });
    lost.await.unwrap();
    assert_eq!(run_remover(&env).await, 0);
}

/// Runs a pass of a new leader, and returns the number of networks that are left.
async fn run_remover(env: &Fixture) -> usize {
    let (mut remover, now) = (NetworkRemover::default(), Now::system());
    env.store.view(|view| remover.load(view, now)).unwrap();
    let work = remover.plan(now).unwrap();
    let store = Store::clone(&env.store);
    NetworkRemover::perform(store, work).await.unwrap();
    env.all::<Network>().len()
}

#[tokio::test]
async fn removed_ingress_network_stays_until_the_tasks_with_ports_have_stopped() {
    let env = Fixture::new();
    env.put([ingress_network()]).await;
    env.put([node("n", NodeRole::Worker, node_status::State::Ready)])
        .await;
    let mut tasks = ["published", "other"].map(|id| task(id, "removed", "n", TaskState::Running));
    tasks[0].networks.push(NetworkAttachment {
        network: Some(Shared::new(ingress_network())),
        ..Default::default()
    });
    env.put(tasks).await;
    assert_eq!(remove(&env, "ingressid").await, "OK");
    assert_eq!(run_remover(&env).await, 1);

    let successor = NetworkSpec {
        ingress: true,
        ..spec("wide")
    };
    let refusal = status_text(&create(&env, successor.clone()).await);
    assert!(refusal.contains("is being removed"), "{refusal}");
    let web = spec_with_ports("web", &[port(80, port_config::PublishMode::Ingress)]);
    assert!(env.try_create(web).await.contains("no ingress network"));

    let stopped = env.store.update(|tx| tx.delete::<Task>("published"));
    stopped.await.unwrap();
    assert_eq!(run_remover(&env).await, 0);
    ok(create(&env, successor).await);
}

#[tokio::test]
async fn attachments_belong_to_the_calling_node() {
    let env = Fixture::new();
    env.put([node("n1", NodeRole::Worker, node_status::State::Ready)])
        .await;
    // Only the network named "open" is attachable.
    ok(create(&env, spec("closed")).await);
    let open = NetworkSpec {
        attachable: true,
        ..spec("open")
    };
    let network_id = ok(create(&env, open).await).network.unwrap().id;
    env.put([task("replica", "web", "n1", TaskState::Running)])
        .await;
    let attach = |target: &str| {
        let mut request = AttachNetworkRequest::default();
        request.config.get_or_insert_default().target = target.into();
        env.control.attach_network(from_node("n1", request))
    };
    let detach = async |node: &str, id: &str| {
        let request = DetachNetworkRequest {
            attachment_id: id.into(),
        };
        status_text(&env.control.detach_network(from_node(node, request)).await)
    };

    assert!(status_text(&attach("").await).starts_with("InvalidArgument"));
    assert_eq!(
        status_text(&attach("x").await),
        "NotFound: network x not found"
    );
    assert!(status_text(&attach("closed").await).starts_with("PermissionDenied"));
    assert!(detach("n1", "").await.starts_with("InvalidArgument"));
    assert!(detach("n1", "replica").await.starts_with("NotFound"));
    for target in ["open", &network_id] {
        let id = ok(attach(target).await).attachment_id;
        let task = env.get::<Task>(&id).unwrap();
        assert_eq!(task.node_id, "n1");
        assert_eq!(task.spec.as_ref().unwrap().networks[0].target, network_id);
        assert!(detach("n2", &id).await.starts_with("PermissionDenied"));
        assert_eq!(detach("n1", &id).await, "OK");
        assert!(detach("n1", &id).await.starts_with("NotFound"));
    }

    // Tasks without a service count as attachments.
    let ids = 0..attachment::NODE_ATTACHMENTS_MAX;
    env.put(ids.map(|id| task(&id.to_string(), "", "n1", TaskState::Running)))
        .await;
    assert!(status_text(&attach("open").await).starts_with("ResourceExhausted"));
}

#[tokio::test]
async fn create_counts_subnets_of_unallocated_networks() {
    let env = Fixture::new();
    env.put([Cluster {
        default_address_pool: strings(&["10.0.0.0/24"]),
        ..default_cluster()
    }])
    .await;
    // No allocator runs, so "first" stays unallocated, but it will need the pool's only subnet.
    ok(create(&env, spec("first")).await);
    assert!(status_text(&create(&env, spec("second")).await).starts_with("ResourceExhausted"));
}
