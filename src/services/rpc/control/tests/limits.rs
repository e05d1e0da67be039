//! Bounds on the numbers in a service spec, and on the size of objects.

use prost::Message as _;
use service_spec::Mode;

use super::*;
use crate::api::labels::{DELAY_MAX_LABEL, MAX_REPLICAS_LABEL};
use crate::services::rpc::control::validate::size;

fn replicated(replicas: u64) -> ServiceSpec {
    ServiceSpec {
        mode: Some(Mode::Replicated(ReplicatedService { replicas })),
        ..replicated_spec("web")
    }
}

#[tokio::test]
async fn excessive_numbers_are_rejected() {
    let job = |max_concurrent, total_completions| ServiceSpec {
        mode: Some(Mode::ReplicatedJob(ReplicatedJob {
            max_concurrent,
            total_completions,
        })),
        ..replicated_spec("web")
    };
    // 100,000 replicas with a 20 kB spec would take 2 GB.
    let mut large_total_size = replicated(100_000);
    container_mut(&mut large_total_size).env = vec!["x".repeat(20_000)];
    let mut long_grace_period = replicated_spec("web");
    container_mut(&mut long_grace_period).stop_grace_period = Some(prost_types::Duration {
        seconds: i64::MAX,
        nanos: 0,
    });
    let mut long_restart_delay = replicated_spec("web");
    long_restart_delay.annotations = labelled("web", &[(DELAY_MAX_LABEL, "500000000000y")]);

    let env = Fixture::new();
    for (spec, expected) in [
        (
            replicated(100_001),
            "limit of 100000 per service; raise it with",
        ),
        (job(100_001, 100_001), "100001 replicas exceed"),
        (job(1, 1_000_001), "1000001 completions exceed"),
        (large_total_size, "bytes of task specs exceed"),
        (long_grace_period, "StopGracePeriod"),
        (long_restart_delay, "is not a duration"),
        (replicated(100_000), "OK"),
    ] {
        let status = env.try_create(spec).await;
        assert!(status.contains(expected), "{expected}: {status}");
    }
}

#[tokio::test]
async fn cluster_label_raises_the_replica_limit() {
    let env = Fixture::new();
    let mut cluster = default_cluster();
    cluster.spec.get_or_insert_default().annotations =
        labelled("default", &[(MAX_REPLICAS_LABEL, "200000")]);
    env.put([cluster]).await;
    assert!(
        env.try_create(replicated(200_001))
            .await
            .contains("limit of 200000")
    );
    assert_eq!(env.try_create(replicated(200_000)).await, "OK");
}

/// Returns a service that publishes `count` ports through the routing mesh.
fn with_ports(count: u32) -> ServiceSpec {
    let ports = (0..count).map(|number| PortConfig {
        target_port: 17_000 + number,
        ..port(17_000 + number, port_config::PublishMode::Ingress)
    });
    spec_with_ports("web", &Vec::from_iter(ports))
}

#[tokio::test]
async fn service_is_accepted_only_if_its_ports_fit_once_they_are_allocated() {
    let env = Fixture::new();
    env.put([ingress_network()]).await;
    let status = env.try_create(with_ports(40_000)).await;
    assert!(
        status.contains("with its 40000 ports and 0 networks"),
        "{status}"
    );

    // The largest service fits into a log entry with its previous spec and its endpoint.
    let mut service = env.create(with_ports(36_000)).await;
    service.previous_spec = service.spec.clone();
    let endpoint = service.spec().endpoint().clone();
    service.endpoint = Some(Endpoint {
        ports: endpoint.ports.clone(),
        spec: Some(endpoint),
        ..Default::default()
    });
    env.store.update(|tx| tx.update(service)).await.unwrap();
}

#[tokio::test]
async fn service_that_was_stored_with_too_many_ports_can_be_updated_without_more() {
    let env = Fixture::new();
    env.put([Service {
        id: "web".into(),
        spec: Some(with_ports(38_000)),
        ..Default::default()
    }])
    .await;

    for (ports, is_accepted) in [(38_000, true), (38_001, false)] {
        let spec = with_ports(ports);
        let check = |tx: &mut Tx| size::check_allocated(tx, &spec, spec.encoded_len());
        assert_eq!(env.store.update(check).await.is_ok(), is_accepted);
    }
}

#[tokio::test]
async fn service_is_accepted_only_if_its_tasks_can_hold_its_networks() {
    let env = Fixture::new();
    let mut spec = replicated_spec("web");
    for id in (0..12).map(|number| format!("net{number}")) {
        task_mut(&mut spec).networks.push(NetworkAttachmentConfig {
            target: id.clone(),
            ..Default::default()
        });
        let spec = Some(NetworkSpec {
            annotations: large_labels(&id, 64_000),
            ..Default::default()
        });
        env.put([Network {
            id,
            spec,
            ..Default::default()
        }])
        .await;
    }
    let status = env.try_create(spec.clone()).await;
    assert!(
        status.contains("with its 0 ports and 12 networks"),
        "{status}"
    );

    task_mut(&mut spec).networks.pop();
    assert_eq!(env.try_create(spec).await, "OK");
}

fn large_labels(name: &str, bytes: usize) -> Option<Annotations> {
    labelled(name, &[("a", &"x".repeat(bytes))])
}

#[tokio::test]
async fn large_labels_of_a_node_are_refused_unless_they_were_stored() {
    let env = Fixture::new();
    let mut stored = node("n1", NodeRole::Worker, node_status::State::Ready);
    stored.spec.get_or_insert_default().annotations = large_labels("", 100_000);
    env.put([stored]).await;

    for (bytes, expected) in [
        (100_001, "but the limit is 65536"),
        (100_000, "OK"),
        (65_000, "OK"),
        (66_000, "but the limit is 65536"),
    ] {
        let node = env.get::<Node>("n1").unwrap();
        let request = Request::new(UpdateNodeRequest {
            node_id: node.id.clone(),
            node_version: version_of(&node.meta),
            spec: Some(NodeSpec {
                annotations: large_labels("", bytes),
                ..node.spec().clone()
            }),
        });
        let status = status_text(&Control::update_node(&env.control, request).await);
        assert!(status.contains(expected), "{bytes}: {status}");
    }
}

#[tokio::test]
async fn large_labels_of_the_cluster_a_config_or_a_volume_are_refused() {
    let env = Fixture::new();
    env.put([default_cluster()]).await;
    let annotations = large_labels("default", 300_000);

    let cluster = Request::new(UpdateClusterRequest {
        cluster_id: "cluster".into(),
        cluster_version: version_of(&env.all::<Cluster>()[0].meta),
        spec: Some(ClusterSpec {
            annotations: annotations.clone(),
            ..Default::default()
        }),
        ..Default::default()
    });
    let config = Request::new(CreateConfigRequest {
        spec: Some(ConfigSpec {
            annotations: annotations.clone(),
            data: vec![1],
            ..Default::default()
        }),
    });
    let volume = Request::new(CreateVolumeRequest {
        spec: Some(VolumeSpec {
            annotations,
            ..Default::default()
        }),
    });
    for status in [
        status_text(&Control::update_cluster(&env.control, cluster).await),
        status_text(&Control::create_config(&env.control, config).await),
        status_text(&Control::create_volume(&env.control, volume).await),
    ] {
        assert!(status.contains("but the limit is 262144"), "{status}");
    }
}

#[tokio::test]
async fn node_is_removed_from_a_cluster_that_was_stored_with_large_labels() {
    let env = Fixture::new();
    let mut cluster = default_cluster();
    cluster.spec.get_or_insert_default().annotations = large_labels("default", 1_572_500);
    env.put([cluster]).await;
    env.put([node("n1", NodeRole::Worker, node_status::State::Down)])
        .await;

    let request = Request::new(RemoveNodeRequest {
        node_id: "n1".into(),
        force: false,
    });
    ok(Control::remove_node(&env.control, request).await);
    assert!(removed_node_predicate(&env.store)("n1").unwrap());
}
