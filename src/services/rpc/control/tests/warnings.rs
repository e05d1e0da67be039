//! The warnings about a service's settings, which every client gets.

use update_service_request::Rollback;

use super::*;
use crate::api::naming::STACK_LABEL;
use crate::api::warnings;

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
