//! Service updates and rollbacks.

use update_service_request::Rollback;

use super::*;
use crate::api::time;

/// Returns a request that applies `change` to the stored spec.
fn request(env: &Fixture, id: &str, change: impl FnOnce(&mut ServiceSpec)) -> UpdateServiceRequest {
    let service = env.get::<Service>(id).unwrap();
    let mut spec = service.spec.clone().unwrap();
    change(&mut spec);
    UpdateServiceRequest {
        service_id: id.into(),
        service_version: version_of(&service.meta),
        spec: Some(spec),
        rollback: Rollback::None as i32,
    }
}

async fn update(env: &Fixture, request: UpdateServiceRequest) -> String {
    status_text(&Control::update_service(&env.control, Request::new(request)).await)
}

fn scale(replicas: u64) -> impl FnOnce(&mut ServiceSpec) {
    move |spec| {
        spec.mode = Some(service_spec::Mode::Replicated(ReplicatedService {
            replicas,
        }))
    }
}

fn rename(spec: &mut ServiceSpec) {
    spec.annotations = named("other");
}

const WRONG_VERSION: Option<Version> = Some(Version { index: 98_765 });

#[tokio::test]
async fn scaling_keeps_the_previous_spec() {
    let env = Fixture::new();
    env.put([default_cluster()]).await;
    let created = env.create(replicated_spec("web")).await;
    let request = request(&env, &created.id, scale(5));
    let response = Control::update_service(&env.control, Request::new(request.clone())).await;
    let updated = ok(response).service.unwrap();
    assert_eq!(updated.spec, request.spec);
    assert_eq!(updated.previous_spec, created.spec);
    assert_eq!(updated.spec_version, version_of(&created.meta));
    assert_eq!(updated.previous_spec_version, created.spec_version);
    assert_eq!(updated.update_status, None);
    assert_eq!(*env.get::<Service>(&created.id).unwrap(), updated);

    // The same request now has an outdated version. The error reports both versions.
    let conflict = Control::update_service(&env.control, Request::new(request.clone())).await;
    let status = conflict.unwrap_err();
    assert_eq!(status.message(), "update out of sequence");
    assert_eq!(status.code(), tonic::Code::Unknown);
    let versions = [
        error::METADATA_VERSION_GIVEN,
        error::METADATA_VERSION_STORED,
    ]
    .map(|key| {
        status
            .metadata()
            .get(key)
            .unwrap()
            .to_str()
            .unwrap()
            .to_owned()
    });
    let stored = version_of(&updated.meta).unwrap().index;
    assert_eq!(
        versions,
        [request.service_version.unwrap().index, stored].map(|v| v.to_string())
    );
}

#[tokio::test]
async fn invalid_updates_are_rejected() {
    let env = Fixture::new();
    let id = env.create(replicated_spec("web")).await.id;

    // Sends an update that would change nothing, after `change` has been applied to the request.
    let outcome_with = async |change: fn(&mut UpdateServiceRequest)| {
        let mut request = request(&env, &id, |_| {});
        change(&mut request);
        update(&env, request).await
    };

    // A request needs an ID, a version and a spec.
    let incomplete = "InvalidArgument: invalid argument";
    assert_eq!(outcome_with(|r| r.service_id.clear()).await, incomplete);
    assert_eq!(outcome_with(|r| r.service_version = None).await, incomplete);
    assert_eq!(outcome_with(|r| r.spec = None).await, incomplete);

    // The ID and the version must be those of a stored service.
    let unknown = outcome_with(|r| r.service_id = "nope".into()).await;
    assert_eq!(unknown, "NotFound: service nope not found");
    let stale = outcome_with(|r| r.service_version = WRONG_VERSION).await;
    assert_eq!(stale, "Unknown: update out of sequence");

    // The enum `Rollback` has no value 7.
    let malformed = outcome_with(|r| r.rollback = 7).await;
    assert_eq!(malformed, "InvalidArgument: rollback: unknown value 7");

    // The mode can be neither dropped nor changed.
    let without_mode = request(&env, &id, |s| s.mode = None);
    let error = "InvalidArgument: service mode must be set";
    assert_eq!(update(&env, without_mode).await, error);
    let global = service_spec::Mode::Global(GlobalService {});
    let with_other_mode = request(&env, &id, |s| s.mode = Some(global));
    let error = "Unimplemented: service mode change is not allowed";
    assert_eq!(update(&env, with_other_mode).await, error);

    // The name never changes. That is reported even if the version is stale too.
    let mut renamed = request(&env, &id, rename);
    let error = "Unimplemented: renaming services is not supported";
    assert_eq!(update(&env, renamed.clone()).await, error);
    renamed.service_version = WRONG_VERSION;
    assert_eq!(update(&env, renamed).await, error);

    // None of these requests has changed the service.
    let service = env.get::<Service>(&id).unwrap();
    assert_eq!(service.spec, Some(replicated_spec("web")));
    assert_eq!(service.previous_spec, None);
}

#[tokio::test]
async fn valid_updates_replace_the_spec() {
    let env = Fixture::new();
    let id = env.create(replicated_spec("web")).await.id;
    let changes: [fn(&mut ServiceSpec); 8] = [
        |_| {},
        |s| s.annotations = labelled("web", &[("tier", "front")]),
        |s| {
            s.update = Some(UpdateConfig {
                parallelism: 3,
                ..Default::default()
            })
        },
        |s| {
            s.rollback = Some(UpdateConfig {
                parallelism: 4,
                ..Default::default()
            })
        },
        |s| container_mut(s).image = "busybox:2".into(),
        |s| task_mut(s).force_update += 1,
        |s| *s = spec_with_ports("web", &[port(80, port_config::PublishMode::Host)]),
        |s| s.endpoint = Some(EndpointSpec::default()),
    ];
    for change in changes {
        let request = request(&env, &id, change);
        let expected = request.spec.clone();
        assert_eq!(update(&env, request).await, "OK");
        assert_eq!(env.get::<Service>(&id).unwrap().spec, expected);
    }
}

#[tokio::test]
#[allow(deprecated)]
async fn deprecated_networks_can_only_be_migrated() {
    let env = Fixture::new();
    put_network(&env, "n1").await;
    let networks = || {
        vec![NetworkAttachmentConfig {
            target: "n1".into(),
            ..Default::default()
        }]
    };
    let mut spec = replicated_spec("web");
    spec.networks = networks();
    let id = env.create(spec).await.id;
    let rejected = "Unimplemented: networks must be migrated to TaskSpec before being changed";
    let cleared = request(&env, &id, |spec| spec.networks.clear());
    assert_eq!(update(&env, cleared).await, rejected);
    let changed = request(&env, &id, |spec| spec.networks[0].target = "n2".into());
    assert_eq!(update(&env, changed).await, rejected);
    assert_eq!(update(&env, request(&env, &id, scale(2))).await, "OK");
    let moved = request(&env, &id, |spec| {
        task_mut(spec).networks = std::mem::take(&mut spec.networks);
    });
    assert_eq!(update(&env, moved).await, "OK");
}

#[tokio::test]
async fn rollback_swaps_current_and_previous_spec() {
    let env = Fixture::new();
    let id = env.create(replicated_spec("web")).await.id;
    let rollback_request = || UpdateServiceRequest {
        rollback: Rollback::Previous as i32,
        ..request(&env, &id, |_| {})
    };
    assert_eq!(
        update(&env, rollback_request()).await,
        format!("FailedPrecondition: service {id} does not have a previous spec")
    );
    assert_eq!(update(&env, request(&env, &id, scale(5))).await, "OK");
    let before = env.get::<Service>(&id).unwrap();

    let started = time::now().seconds;
    assert_eq!(update(&env, rollback_request()).await, "OK");
    let after = env.get::<Service>(&id).unwrap();
    assert_eq!(after.spec, before.previous_spec);
    assert_eq!(after.previous_spec, before.spec);
    assert_eq!(after.spec_version, version_of(&before.meta));
    assert_eq!(after.previous_spec_version, before.spec_version);
    let status = after.update_status.clone().unwrap();
    assert_eq!(
        status.state,
        update_status::UpdateState::RollbackStarted as i32
    );
    assert_eq!(status.message, "manually requested rollback");
    assert!(status.started_at.unwrap().seconds >= started);
    assert_eq!(status.completed_at, None);

    // The next ordinary update clears the status.
    assert_eq!(update(&env, request(&env, &id, scale(2))).await, "OK");
    assert_eq!(env.get::<Service>(&id).unwrap().update_status, None);
}

#[tokio::test]
async fn rollback_to_a_removed_secret_is_rejected() {
    let env = Fixture::new();
    let secret = |id: &str| Secret {
        id: id.into(),
        spec: Some(SecretSpec {
            annotations: named(id),
            ..Default::default()
        }),
        ..Default::default()
    };
    env.put([secret("old"), secret("new")]).await;
    let use_secret = |id: &str| {
        let reference = SecretReference {
            secret_id: id.into(),
            secret_name: id.into(),
            target: Some(secret_reference::Target::File(FileTarget {
                name: "password".into(),
                ..Default::default()
            })),
        };
        move |spec: &mut ServiceSpec| container_mut(spec).secrets = vec![reference]
    };
    let mut spec = replicated_spec("web");
    use_secret("old")(&mut spec);
    let id = env.create(spec).await.id;
    assert_eq!(
        update(&env, request(&env, &id, use_secret("new"))).await,
        "OK"
    );
    // As a Docker Engine or version 0.2 removes it.
    let removal = env.store.update(|tx: &mut Tx| tx.delete::<Secret>("old"));
    removal.await.unwrap();

    let before = env.get::<Service>(&id).unwrap();
    let rollback_request = UpdateServiceRequest {
        rollback: Rollback::Previous as i32,
        ..request(&env, &id, |_| {})
    };
    assert_eq!(
        update(&env, rollback_request).await,
        "InvalidArgument: secret not found: old"
    );
    assert_eq!(env.get::<Service>(&id).unwrap(), before);
}

#[tokio::test]
async fn every_update_of_a_job_is_a_new_iteration() {
    let env = Fixture::new();
    let id = env.create(job("job")).await.id;
    for iteration in [1, 2] {
        let before = time::now().seconds;
        assert_eq!(update(&env, request(&env, &id, |_| {})).await, "OK");
        let status = env.get::<Service>(&id).unwrap().job_status.unwrap();
        assert_eq!(status.job_iteration, Some(Version { index: iteration }));
        assert!(status.last_execution.unwrap().seconds >= before);
    }
    let with_config = request(&env, &id, |spec| {
        spec.update = Some(UpdateConfig::default())
    });
    assert_eq!(
        update(&env, with_config).await,
        "InvalidArgument: job-mode services may not have an update config"
    );
}

// Jobs bypass the updater, so a rollback status would never be completed.
#[tokio::test]
async fn job_rollback_starts_a_new_iteration() {
    let env = Fixture::new();
    let id = env.create(job("job")).await.id;
    let forced_update = request(&env, &id, |spec| task_mut(spec).force_update += 1);
    assert_eq!(update(&env, forced_update).await, "OK");
    let rollback_request = UpdateServiceRequest {
        rollback: Rollback::Previous as i32,
        ..request(&env, &id, |_| {})
    };
    assert_eq!(update(&env, rollback_request).await, "OK");
    let service = env.get::<Service>(&id).unwrap();
    assert_eq!(service.spec, Some(job("job")));
    assert_eq!(service.update_status, None);
    let status = service.job_status.unwrap();
    assert_eq!(status.job_iteration, Some(Version { index: 2 }));
}

async fn put_network(env: &Fixture, id: &str) {
    let mut network = Network {
        id: id.into(),
        ..Default::default()
    };
    let spec = network.spec.get_or_insert_default();
    spec.annotations.get_or_insert_default().name = id.into();
    env.put([network]).await;
}

#[tokio::test]
async fn removed_network_can_be_kept_but_not_added() {
    let env = Fixture::new();
    let mut spec = replicated_spec("web");
    task_mut(&mut spec).networks.push(NetworkAttachmentConfig {
        target: "removed".into(),
        ..Default::default()
    });
    let rejected = "InvalidArgument: network removed not found: it may just have been removed; \
                    create it again and retry";
    assert_eq!(env.try_create(spec.clone()).await, rejected);

    // An earlier version may have stored a service without its network.
    put_network(&env, "removed").await;
    let id = env.create(spec.clone()).await.id;
    let delete = |tx: &mut crate::storage::Tx| tx.delete::<Network>("removed");
    env.store.update(delete).await.unwrap();
    assert_eq!(update(&env, request(&env, &id, scale(2))).await, "OK");

    let detach = request(&env, &id, |spec| task_mut(spec).networks.clear());
    assert_eq!(update(&env, detach).await, "OK");
    let attach = request(&env, &id, |stored| *stored = spec);
    assert_eq!(update(&env, attach).await, rejected);
    let mut rollback = request(&env, &id, |_| {});
    rollback.set_rollback(Rollback::Previous);
    assert_eq!(
        update(&env, rollback).await,
        "InvalidArgument: cannot roll back: network removed no longer exists"
    );
}
