//! Creating, reading and removing services.

use port_config::PublishMode::Ingress;

use super::*;
use crate::api::time;

#[tokio::test]
async fn names_are_unique_ignoring_case() {
    let env = Fixture::new();
    env.create(replicated_spec("web")).await;
    for name in ["web", "WEB"] {
        assert_eq!(
            env.try_create(replicated_spec(name)).await,
            format!(
                "AlreadyExists: name conflicts with an existing object: service {name} already exists"
            )
        );
    }
    assert_eq!(env.try_create(replicated_spec("web2")).await, "OK");
}

#[tokio::test]
async fn create_initializes_service() {
    let env = Fixture::new();
    let service = env.create(replicated_spec("web")).await;
    assert!(crate::api::ids::is_valid_id(&service.id));
    assert_eq!(service.spec, Some(replicated_spec("web")));
    assert!(service.spec_version.is_some());
    assert_eq!(service.job_status, None);
    assert!(service.meta.unwrap().created_at.is_some());
    assert_eq!(*env.get::<Service>(&service.id).unwrap(), service);
}

#[tokio::test]
async fn create_initializes_job_status() {
    let env = Fixture::new();
    let before = time::now().seconds;
    let status = env.create(job("job")).await.job_status.unwrap();
    assert_eq!(status.job_iteration, Some(Version { index: 0 }));
    let executed = status.last_execution.unwrap().seconds;
    assert!((before..=time::now().seconds).contains(&executed));
}

#[tokio::test]
async fn explicit_ingress_attachment_is_rejected() {
    let env = Fixture::new();
    env.put([ingress_network()]).await;
    let attached_to = |target: &str| {
        let mut spec = replicated_spec("web");
        let network = NetworkAttachmentConfig {
            target: target.into(),
            ..Default::default()
        };
        task_mut(&mut spec).networks = vec![network];
        spec
    };
    let rejected = "InvalidArgument: Service cannot be explicitly attached to the ingress network";
    assert_eq!(env.try_create(attached_to("ingressid")).await, rejected);

    // Updates are checked too.
    let service = env.create(replicated_spec("web")).await;
    let request = UpdateServiceRequest {
        service_id: service.id.clone(),
        service_version: version_of(&service.meta),
        spec: Some(attached_to("ingressid")),
        ..Default::default()
    };
    let update = Control::update_service(&env.control, Request::new(request)).await;
    assert_eq!(status_text(&update), rejected);
}

#[tokio::test]
async fn ingress_ports_need_the_network() {
    let env = Fixture::new();
    let spec = spec_with_ports("web", &[port(8080, Ingress)]);
    assert_eq!(
        env.try_create(spec.clone()).await,
        "FailedPrecondition: service needs ingress network, but no ingress network is present"
    );
    // Old clusters mark the ingress network by name and label instead of the `ingress` flag.
    let legacy = Network {
        id: "n1".into(),
        spec: Some(NetworkSpec {
            annotations: labelled("ingress", &[("com.docker.swarm.internal", "true")]),
            ..Default::default()
        }),
        ..Default::default()
    };
    env.put([legacy]).await;
    assert_eq!(env.try_create(spec).await, "OK");
}

#[tokio::test]
async fn ingress_network_may_have_any_name() {
    let env = Fixture::new();
    let mut network = ingress_network();
    network.spec.as_mut().unwrap().annotations = named("my-ingress");
    env.put([network]).await;
    assert_eq!(
        env.try_create(spec_with_ports("web", &[port(8080, Ingress)]))
            .await,
        "OK"
    );
}

#[tokio::test]
async fn defaults_are_shown_on_request_only() {
    let env = Fixture::new();
    let id = env.create(replicated_spec("web")).await.id;
    let get = async |insert_defaults| {
        let request = GetServiceRequest {
            service_id: id.clone(),
            insert_defaults,
        };
        let response = ok(Control::get_service(&env.control, Request::new(request)).await);
        response.service.unwrap().spec.unwrap()
    };
    let mut with_defaults = replicated_spec("web");
    crate::api::defaults::fill_service_spec(&mut with_defaults);
    assert_ne!(with_defaults, replicated_spec("web"));
    assert_eq!(get(true).await, with_defaults);
    assert_eq!(
        get(false).await,
        replicated_spec("web"),
        "the stored spec is untouched"
    );
}

#[tokio::test]
async fn service_removal_leaves_tasks() {
    let env = Fixture::new();
    let id = env.create(replicated_spec("web")).await.id;
    env.put([task("t1", &id, "", TaskState::Running)]).await;
    let remove = async |service_id: &str| {
        let request = Request::new(RemoveServiceRequest {
            service_id: service_id.into(),
        });
        status_text(&Control::remove_service(&env.control, request).await)
    };
    assert_eq!(remove("").await, "InvalidArgument: invalid argument");
    assert_eq!(remove(&id).await, "OK");
    assert_eq!(
        remove(&id).await,
        format!("NotFound: service {id} not found")
    );
    assert!(
        env.get::<Task>("t1").is_some(),
        "tasks are removed by the orchestrators"
    );
}

#[tokio::test]
async fn tasks_with_or_without_a_service_can_be_removed() {
    let env = Fixture::new();
    let id = env.create(replicated_spec("web")).await.id;
    env.put([
        task("t1", &id, "", TaskState::Running),
        task("t2", "", "", TaskState::New),
    ])
    .await;
    let remove = async |task_id: &str| {
        let request = Request::new(RemoveTaskRequest {
            task_id: task_id.into(),
        });
        status_text(&Control::remove_task(&env.control, request).await)
    };
    assert_eq!(remove("").await, "InvalidArgument: invalid argument");
    assert_eq!(remove("t1").await, "OK");
    assert_eq!(remove("t2").await, "OK");
    assert_eq!(remove("t2").await, "NotFound: task t2 not found");
    assert!(env.all::<Task>().is_empty());

    // A task that writes to a mount stays until its agent has reported its end.
    let mut writer = task("t3", &id, "n1", TaskState::Running);
    writer.spec.get_or_insert_default().runtime =
        Some(task_spec::Runtime::Container(ContainerSpec {
            mounts: vec![Mount {
                source: "/srv/data".into(),
                ..Default::default()
            }],
            ..Default::default()
        }));
    env.put([writer]).await;
    assert_eq!(remove("t3").await, "OK");
    assert_eq!(env.all::<Task>()[0].desired_state(), TaskState::Remove);
}

#[tokio::test]
async fn write_completes_after_caller_is_cancelled() {
    let env = Fixture::new();
    // Keep the proposal uncommitted until the caller is gone.
    env.store.hold();
    let control = env.control.clone();
    let create = tokio::spawn(async move {
        let request = Request::new(CreateServiceRequest {
            spec: Some(replicated_spec("web")),
        });
        Control::create_service(&control, request).await
    });
    while env.store.proposer().held_count() == 0 {
        tokio::task::yield_now().await;
    }
    create.abort();
    assert!(create.await.unwrap_err().is_cancelled());
    env.store.release();
    assert_eq!(env.all::<Service>().len(), 1);
}
