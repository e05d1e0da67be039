//! Conflicts between published ports.

use port_config::Protocol;
use port_config::PublishMode::{self, Host, Ingress};
use update_service_request::Rollback;

use super::*;
use crate::storage::testutil::TestStore;

async fn setup() -> Fixture {
    let env = Fixture::new();
    env.put([ingress_network()]).await;
    env
}

#[tokio::test]
async fn conflicts_depend_on_publish_mode() {
    for (existing, new, conflict) in [
        (Ingress, Ingress, Some("an ingress")),
        (Ingress, Host, Some("an ingress")),
        (Host, Ingress, Some("a host-published")),
        (Host, Host, None),
    ] {
        let env = setup().await;
        let first = env
            .create(spec_with_ports("first", &[port(8080, existing)]))
            .await;
        let expected = match conflict {
            None => "OK".to_owned(),
            Some(mode) => format!(
                "InvalidArgument: port '8080' is already in use by service 'first' ({}) as {mode} port",
                first.id
            ),
        };
        let second = spec_with_ports("second", &[port(8080, new)]);
        assert_eq!(
            env.try_create(second).await,
            expected,
            "{existing:?} {new:?}"
        );
    }
}

#[tokio::test]
async fn distinct_and_dynamic_ports_do_not_conflict() {
    let env = setup().await;
    env.create(spec_with_ports(
        "first",
        &[port(8080, Ingress), port(0, Ingress)],
    ))
    .await;
    let udp = PortConfig {
        protocol: Protocol::Udp as i32,
        ..port(8080, Ingress)
    };
    for (name, ports) in [
        ("other-protocol", vec![udp]),
        ("dynamic", vec![port(0, Ingress)]),
        ("dynamic-host", vec![port(0, Host)]),
        ("other-port", vec![port(8081, Ingress)]),
        ("none", vec![]),
    ] {
        assert_eq!(
            env.try_create(spec_with_ports(name, &ports)).await,
            "OK",
            "{name}"
        );
    }
}

#[tokio::test]
async fn update_detects_conflicts() {
    let env = setup().await;
    let first = env
        .create(spec_with_ports("first", &[port(8080, Ingress)]))
        .await;
    let second = env
        .create(spec_with_ports("second", &[port(8081, Host)]))
        .await;
    let update = async |service: &Service, ports: &[PortConfig], replicas| {
        let mut spec = service.spec.clone().unwrap();
        spec.endpoint = Some(EndpointSpec {
            ports: ports.to_vec(),
            ..Default::default()
        });
        spec.mode = Some(service_spec::Mode::Replicated(ReplicatedService {
            replicas,
        }));
        let request = UpdateServiceRequest {
            service_id: service.id.clone(),
            service_version: version_of(&env.get::<Service>(&service.id).unwrap().meta),
            spec: Some(spec),
            ..Default::default()
        };
        status_text(&Control::update_service(&env.control, Request::new(request)).await)
    };
    // A service does not conflict with itself.
    assert_eq!(update(&first, &[port(8080, Ingress)], 3).await, "OK");
    for mode in [Host, Ingress] {
        let conflict = update(&second, &[port(8080, mode)], 1).await;
        assert!(
            conflict.starts_with("InvalidArgument: port '8080' is already in use"),
            "{conflict}"
        );
    }
    assert_eq!(update(&second, &[port(9000, Ingress)], 1).await, "OK");
    let conflict = update(&first, &[port(9000, Ingress)], 1).await;
    assert!(conflict.starts_with("InvalidArgument: port '9000' is already in use"));
}

#[tokio::test]
async fn rollback_checks_the_ports_of_the_restored_spec() {
    let env = setup().await;
    let web = env
        .create(spec_with_ports("web", &[port(8080, Ingress)]))
        .await;
    let update = async |rollback: Rollback| {
        let request = UpdateServiceRequest {
            service_id: web.id.clone(),
            service_version: version_of(&env.get::<Service>(&web.id).unwrap().meta),
            spec: Some(replicated_spec("web")),
            rollback: rollback.into(),
        };
        status_text(&Control::update_service(&env.control, Request::new(request)).await)
    };
    assert_eq!(update(Rollback::None).await, "OK");
    env.create(spec_with_ports("other", &[port(8080, Ingress)]))
        .await;
    let conflict = update(Rollback::Previous).await;
    assert!(conflict.contains("in use by service 'other'"), "{conflict}");
}

#[tokio::test]
async fn removal_frees_ports_and_allocated_ports_conflict() {
    let env = setup().await;
    let first = env
        .create(spec_with_ports("first", &[port(8080, Ingress)]))
        .await;
    let request = Request::new(RemoveServiceRequest {
        service_id: first.id,
    });
    ok(Control::remove_service(&env.control, request).await);
    assert_eq!(
        env.try_create(spec_with_ports("second", &[port(8080, Ingress)]))
            .await,
        "OK"
    );

    // Dynamically allocated ports conflict too. Simulate the allocator assigning port 30000.
    let mut allocated = env
        .create(spec_with_ports("third", &[port(0, Ingress)]))
        .await;
    allocated.endpoint = Some(Endpoint {
        ports: vec![port(30_000, Ingress)],
        ..Default::default()
    });
    let written: Result<_, StoreError> = env.store.update(|tx: &mut Tx| tx.update(allocated)).await;
    written.unwrap();
    let conflict = env
        .try_create(spec_with_ports(
            "fourth",
            &[port(30_000, PublishMode::Ingress)],
        ))
        .await;
    assert!(
        conflict.starts_with("InvalidArgument: port '30000' is already in use"),
        "{conflict}"
    );
}

/// A transaction must see the ports of earlier, uncommitted transactions.
#[tokio::test]
async fn only_one_concurrent_create_gets_the_port() {
    let env = setup().await;
    // The first use loads the index of published ports. Do that before proposals are held.
    env.try_create(spec_with_ports("warm-up", &[port(1, Ingress)]))
        .await;
    env.store.hold();
    let creates: Vec<_> = (0..4)
        .map(|n| {
            let control = env.control.clone();
            let spec = spec_with_ports(&format!("web{n}"), &[port(8080, Ingress)]);
            tokio::spawn(async move {
                let request = Request::new(CreateServiceRequest { spec: Some(spec) });
                status_text(&Control::create_service(&control, request).await)
            })
        })
        .collect();
    wait_until_blocked(&env.store, creates.len()).await;
    env.store.release();
    let mut outcomes = Vec::new();
    for create in creates {
        outcomes.push(create.await.unwrap());
    }
    assert_eq!(
        outcomes.iter().filter(|outcome| *outcome == "OK").count(),
        1,
        "{outcomes:?}"
    );
    // "warm-up" and the one successful create.
    assert_eq!(env.all::<Service>().len(), 2);
}

/// Waits until all creates are blocked on the first one's commit.
async fn wait_until_blocked(store: &TestStore, creates: usize) {
    while store.proposer().held_count() + store.dependent_tx_count() < creates {
        tokio::task::yield_now().await;
    }
}

mod integration {
    use super::*;

    #[tokio::test]
    #[ignore = "heavy: make test-integration"]
    async fn port_index_reloads_after_missed_events() {
        let env = setup().await;
        env.create(spec_with_ports("first", &[port(8080, Ingress)]))
            .await;
        let second = env
            .create(spec_with_ports("second", &[port(8081, Ingress)]))
            .await;
        // Write more events than the port index's subscription can queue (10,000).
        let mut service = (*env.get::<Service>(&second.id).unwrap()).clone();
        for _ in 0..10_100 {
            let written: Result<_, StoreError> = env
                .store
                .update(|tx: &mut Tx| tx.update(service.clone()))
                .await;
            service = (*written.unwrap()).clone();
        }
        for number in [8080, 8081] {
            let conflict = env
                .try_create(spec_with_ports("late", &[port(number, Host)]))
                .await;
            assert!(conflict.starts_with("InvalidArgument: port"), "{conflict}");
        }
        assert_eq!(
            env.try_create(spec_with_ports("late", &[port(8082, Host)]))
                .await,
            "OK"
        );
    }
}
