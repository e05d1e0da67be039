//! The warnings about a service's settings, which every client gets.

use update_service_request::Rollback;

use super::*;
use crate::api::labels::MAX_UNAVAILABLE_LABEL;
use crate::api::naming::STACK_LABEL;
use crate::api::{defaults, warnings};

/// Creates the only service, or else updates it. Returns the warnings, one per line.
async fn deploy(env: &Fixture, spec: &ServiceSpec, rollback: Rollback) -> String {
    let spec = Some(spec.clone());
    let Some(service) = env.all::<Service>().pop() else {
        let request = Request::new(CreateServiceRequest { spec });
        let response = Control::create_service(&env.control, request).await;
        return warnings::read(response.unwrap().metadata()).join("\n");
    };
    let request = Request::new(UpdateServiceRequest {
        service_id: service.id.clone(),
        service_version: version_of(&service.meta),
        spec,
        rollback: rollback.into(),
    });
    let response = Control::update_service(&env.control, request).await;
    warnings::read(response.unwrap().metadata()).join("\n")
}

#[tokio::test]
async fn rollback_leaves_a_service_alone_that_the_deploy_of_its_stack_did_not_change() {
    for (label, expected) in [(STACK_LABEL, "db:2"), ("team", "db:1")] {
        let env = Fixture::new();
        let mut spec = replicated_spec("db");
        spec.annotations = labelled("db", &[(label, "shop")]);
        for image in ["db:1", "db:2", "db:2"] {
            container_mut(&mut spec).image = image.into();
            assert_eq!(deploy(&env, &spec, Rollback::None).await, "");
        }
        let text = deploy(&env, &spec, Rollback::Previous).await;
        assert_eq!(
            text.contains("stays as it is"),
            label == STACK_LABEL,
            "{text}"
        );
        let service = env.all::<Service>().pop().unwrap();
        assert_eq!(service.spec().task().container().image, expected);
    }
}

#[tokio::test]
async fn monitor_period_that_is_shorter_than_the_health_check_gets_a_warning() {
    let seconds = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
    let env = Fixture::new();
    let mut spec = replicated_spec("web");
    container_mut(&mut spec).healthcheck = Some(HealthConfig {
        test: vec!["CMD-SHELL".into(), "false".into()],
        interval: seconds(15),
        start_period: seconds(600),
        ..Default::default()
    });
    let text = deploy(&env, &spec, Rollback::None).await;
    assert!(
        text.contains("for 5s") && text.ends_with("to 46s"),
        "{text}"
    );

    // Only a service that relies on an automatic rollback is warned again.
    container_mut(&mut spec).image = "web:2".into();
    assert_eq!(deploy(&env, &spec, Rollback::None).await, "");
    container_mut(&mut spec).image = "web:3".into();
    let config = spec.update.insert(defaults::update_config());
    config.set_failure_action(update_config::FailureAction::Rollback);
    assert_eq!(deploy(&env, &spec, Rollback::None).await, text);

    spec.update.get_or_insert_default().monitor = seconds(46);
    assert_eq!(deploy(&env, &spec, Rollback::None).await, "");
}

#[tokio::test]
async fn budget_that_lets_all_replicas_stop_gets_a_warning() {
    let env = Fixture::new();
    for (replicas, limit, warns) in [
        (1, "1", true),
        (3, "1", false),
        (3, "3", true),
        (0, "1", false),
    ] {
        let spec = ServiceSpec {
            annotations: labelled("etcd", &[(MAX_UNAVAILABLE_LABEL, limit)]),
            mode: Some(service_spec::Mode::Replicated(ReplicatedService {
                replicas,
            })),
            ..replicated_spec("etcd")
        };
        let text = deploy(&env, &spec, Rollback::None).await;
        assert_eq!(
            text.contains("has no effect"),
            warns,
            "{limit} of {replicas}: {text}"
        );
    }
}
