//! Versions of secrets and configs, updates of scheduled jobs, and `swarmmanager.*` labels.

use update_service_request::Rollback;

use super::*;
use crate::api::labels::{
    AFTER_LABEL, IMMUTABLE_STACK_DATA_LABEL, MAX_UNAVAILABLE_LABEL, PULL_FIRST_LABEL,
    RELEASE_COMMAND_LABEL, SCHEDULE_LABEL, STOPPED_LABEL,
};
use crate::api::naming::STACK_LABEL;
use crate::services::leader::reconcile::Reconciler as _;
use crate::services::model::workload::iteration;
use crate::services::testutil::is_idle;

const SHOP: &[(&str, &str)] = &[(STACK_LABEL, "shop")];

fn config_spec(name: &str, labels: &[(&str, &str)], data: &str) -> Option<ConfigSpec> {
    Some(ConfigSpec {
        annotations: labelled(name, labels),
        data: data.into(),
        templating: None,
    })
}

async fn create_config(env: &Fixture, spec: Option<ConfigSpec>) -> Config {
    let request = Request::new(CreateConfigRequest { spec });
    let response = Control::create_config(&env.control, request).await;
    ok(response).config.unwrap()
}

/// Returns the config that has the name afterwards, or the status text.
async fn update_config(
    env: &Fixture,
    config: &Config,
    spec: Option<ConfigSpec>,
) -> Result<Config, String> {
    let request = Request::new(UpdateConfigRequest {
        config_id: config.id.clone(),
        config_version: version_of(&config.meta),
        spec,
    });
    let result = Control::update_config(&env.control, request).await;
    let text = status_text(&result);
    let response = result.map_err(|_| text)?;
    Ok(response.into_inner().config.unwrap())
}

async fn deploy(env: &Fixture, config: &Config, data: &str) -> Config {
    let spec = config_spec(&config.spec().annotations().name, SHOP, data);
    update_config(env, config, spec).await.unwrap()
}

async fn remove_config(env: &Fixture, config: &Config) -> String {
    let config_id = config.id.clone();
    let request = Request::new(RemoveConfigRequest { config_id });
    status_text(&Control::remove_config(&env.control, request).await)
}

async fn update_service(
    env: &Fixture,
    read: &Service,
    spec: ServiceSpec,
    rollback: Rollback,
) -> Result<Service, String> {
    let request = Request::new(UpdateServiceRequest {
        service_id: read.id.clone(),
        service_version: version_of(&read.meta),
        spec: Some(spec),
        rollback: rollback as i32,
    });
    let result = Control::update_service(&env.control, request).await;
    let text = status_text(&result);
    let response = result.map_err(|_| text)?;
    Ok(response.into_inner().service.unwrap())
}

fn user_of(config: &Config) -> ServiceSpec {
    let mut spec = replicated_spec("web");
    container_mut(&mut spec).configs = vec![ConfigReference {
        config_id: config.id.clone(),
        config_name: config.spec().annotations().name.clone(),
        target: Some(config_reference::Target::File(FileTarget {
            name: "file".into(),
            ..Default::default()
        })),
    }];
    spec
}

/// Deletes the unused versions, and returns the data of the others, sorted.
async fn collect(env: &Fixture) -> String {
    VersionGc::perform(env.store.store(), ()).await.unwrap();
    let configs = env.all::<Config>();
    let mut data: Vec<u8> = configs.iter().map(|c| c.spec().data[0]).collect();
    data.sort_unstable();
    String::from_utf8(data).unwrap()
}

#[tokio::test]
async fn old_version_stays_while_a_spec_or_a_live_task_uses_it() {
    let env = &Fixture::new();
    let name = "n".repeat(64);
    let a = create_config(env, config_spec(&name, SHOP, "a")).await;
    let web = env.create(user_of(&a)).await;
    assert_eq!(deploy(env, &a, "a").await.id, a.id);
    let a = Config::clone(&env.get::<Config>(&a.id).unwrap());
    let b = deploy(env, &a, "b").await;
    let old = env.get::<Config>(&a.id).unwrap();
    let old = old.spec().annotations();
    assert_eq!(old.name, format!("{}.{}", &name[..51], &a.id[..12]));
    assert_eq!(old.labels["swarmmanager.version-of"], name);
    assert_eq!(collect(env).await, "ab");

    // References to the old version stay valid, for an update and for a rollback.
    let update = async |web: &Service, config: &Config, rollback: Rollback| {
        let result = update_service(env, web, user_of(config), rollback).await;
        result.unwrap()
    };
    let web = update(&web, &a, Rollback::None).await;
    let web = update(&web, &b, Rollback::None).await;
    assert_eq!(collect(env).await, "ab");
    let web = update(&web, &b, Rollback::Previous).await;
    let web = update(&web, &b, Rollback::None).await;

    let c = deploy(env, &b, "c").await;
    update(&web, &c, Rollback::None).await;
    for (id, state) in [("live", TaskState::Running), ("dead", TaskState::Shutdown)] {
        let mut task = task(id, &web.id, "node", state);
        task.spec = user_of(&a).task;
        env.put([task]).await;
    }
    assert_eq!(collect(env).await, "abc");
    let deleted = env.store.update(|tx: &mut Tx| tx.delete::<Task>("live"));
    deleted.await.unwrap();
    assert_eq!(collect(env).await, "bc");
}

#[tokio::test]
async fn removal_takes_all_versions_unless_one_is_in_use() {
    let env = &Fixture::new();
    let a = create_config(env, config_spec("site", SHOP, "a")).await;
    let service_id = env.create(user_of(&a)).await.id;
    let b = deploy(env, &a, "b").await;
    let list = async |labels: &[(&str, &str)]| {
        let mut request = ListConfigsRequest::default();
        request.filters.get_or_insert_default().labels = map(labels);
        let response = Control::list_configs(&env.control, Request::new(request)).await;
        Vec::from_iter(ok(response).configs.into_iter().map(|config| config.id))
    };
    assert_eq!(list(SHOP).await, [b.id.as_str()]);
    let old_ones = [SHOP[0], ("swarmmanager.version-of", "")];
    assert_eq!(list(&old_ones).await, [a.id.as_str()]);

    assert_eq!(
        remove_config(env, &b).await,
        "InvalidArgument: config 'site' is in use by the following service: web"
    );
    assert_eq!(list(&[]).await.len(), 2);
    let request = Request::new(RemoveServiceRequest { service_id });
    ok(Control::remove_service(&env.control, request).await);
    assert_eq!(remove_config(env, &b).await, "OK");
    assert!(list(&[]).await.is_empty());
}

#[tokio::test]
async fn refused_change_of_data_changes_nothing() {
    let env = &Fixture::new();
    let plain = create_config(env, config_spec("plain", &[], "a")).await;
    let large = "a".repeat(800_000);
    let first = create_config(env, config_spec("site", SHOP, "a")).await;
    let site = deploy(env, &first, &large).await;
    let old = Config::clone(&env.get::<Config>(&first.id).unwrap());
    let stale = Config {
        meta: first.meta,
        ..site.clone()
    };
    let before = env.all::<Config>();
    let other_stack: &[(&str, &str)] = &[(STACK_LABEL, "other")];
    let forged: &[(&str, &str)] = &[SHOP[0], ("swarmmanager.version-of", "plain")];
    let docker_error = "only updates to Labels are allowed: the data differs";
    for (config, name, labels, data, expected) in [
        (&plain, "plain", SHOP, "b", docker_error),
        (&site, "site", other_stack, "b", docker_error),
        (&site, "site", forged, "b", "unknown label"),
        (&site, "other", SHOP, "b", "the name differs"),
        (&site, "site", SHOP, &large[1..], "another name"),
        (&stale, "site", SHOP, "b", "update out of sequence"),
        (&old, "site", SHOP, "", "an old version"),
    ] {
        let result = update_config(env, config, config_spec(name, labels, data)).await;
        let error = result.map(drop).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    let mut cluster = default_cluster();
    cluster.spec.get_or_insert_default().annotations =
        labelled("default", &[(IMMUTABLE_STACK_DATA_LABEL, "true")]);
    env.put([cluster]).await;
    let result = update_config(env, &site, config_spec("site", SHOP, "b")).await;
    assert!(result.map(drop).unwrap_err().contains(docker_error));
    assert!(env.all::<Config>() == before);
}

fn scheduled_job(force_update: u64) -> ServiceSpec {
    let mut spec = job("backup");
    spec.annotations = labelled("backup", &[(SCHEDULE_LABEL, "@daily")]);
    task_mut(&mut spec).force_update = force_update;
    spec
}

#[tokio::test]
async fn only_a_forced_update_runs_a_scheduled_job() {
    let env = &Fixture::new();
    let status = |job: &Service| (iteration(job).unwrap().index, is_idle(job));
    let update = async |job: &Service, force_update: u64, rollback: Rollback| {
        update_service(env, job, scheduled_job(force_update), rollback).await
    };
    let mut backup = env.create(scheduled_job(1)).await;
    assert_eq!(status(&backup), (0, true));
    for rollback in [Rollback::None, Rollback::Previous] {
        backup = update(&backup, 0, rollback).await.unwrap();
        assert_eq!(status(&backup), (0, true));
    }
    backup = update(&backup, 2, Rollback::None).await.unwrap();
    assert_eq!(status(&backup), (1, false));
    let error = update(&backup, 3, Rollback::None).await.unwrap_err();
    assert!(error.contains("its last run has not ended"), "{error}");
    backup = update(&backup, 2, Rollback::None).await.unwrap();
    assert_eq!(status(&backup), (1, false));
    // The removal of the schedule starts no run. After it, the job is an ordinary one.
    for runs in [1, 2] {
        let ordinary = update_service(env, &backup, job("backup"), Rollback::None).await;
        backup = ordinary.unwrap();
        assert_eq!(status(&backup), (runs, false));
    }
}

#[tokio::test]
async fn deploy_conflicts_with_another_client_but_not_with_a_run() {
    let env = &Fixture::new();
    env.put([default_cluster()]).await;
    let mut first = scheduled_job(0);
    container_mut(&mut first).image = "first".into();
    let mut read = env.create(first).await;
    for rollback in [Rollback::None, Rollback::Previous] {
        let mut after_run = read.clone();
        after_run.update_status = None;
        let written = env.store.update(|tx: &mut Tx| tx.update(after_run));
        written.await.unwrap();
        let updated = update_service(env, &read, scheduled_job(0), rollback).await;
        let stale = update_service(env, &read, scheduled_job(0), Rollback::None).await;
        assert_eq!(stale.unwrap_err(), "Unknown: update out of sequence");
        read = updated.unwrap();
    }
}

#[tokio::test]
async fn update_warns_of_a_new_secret_value_and_names_the_undo() {
    let env = &Fixture::new();
    let spec = |data: &str| SecretSpec {
        annotations: labelled("key", SHOP),
        data: data.into(),
        ..Default::default()
    };
    let user = |secret: &Secret| {
        let mut spec = replicated_spec("web");
        container_mut(&mut spec).secrets = vec![SecretReference {
            secret_id: secret.id.clone(),
            secret_name: "key".into(),
            target: Some(secret_reference::Target::File(FileTarget {
                name: "key".into(),
                ..Default::default()
            })),
        }];
        spec
    };
    let request = Request::new(CreateSecretRequest {
        spec: Some(spec("real")),
    });
    let old = ok(Control::create_secret(&env.control, request).await)
        .secret
        .unwrap();
    let mut web = env.create(user(&old)).await;
    let request = Request::new(UpdateSecretRequest {
        secret_id: old.id.clone(),
        secret_version: version_of(&old.meta),
        spec: Some(spec("placeholder")),
    });
    let new = ok(Control::update_secret(&env.control, request).await)
        .secret
        .unwrap();

    let warning =
        "service web gets a new value of secret key; to undo that: docker service rollback web";
    for (rollback, expected) in [(Rollback::None, warning), (Rollback::Previous, "")] {
        let request = Request::new(UpdateServiceRequest {
            service_id: web.id.clone(),
            service_version: version_of(&web.meta),
            spec: Some(user(&new)),
            rollback: rollback as i32,
        });
        let response = Control::update_service(&env.control, request)
            .await
            .unwrap();
        assert_eq!(
            crate::api::warnings::read(response.metadata()).concat(),
            expected
        );
        web = response.into_inner().service.unwrap();
    }
    assert_eq!(web.spec(), &user(&old));
}

#[tokio::test]
async fn misspelled_settings_are_refused_with_the_nearest_valid_form() {
    let env = &Fixture::new();
    let affinity = "swarmmanager.volume-affinity";
    for (key, value, expected) in [
        ("swarmmanager.shedule", "@daily", "swarmmanager.schedule?"),
        ("swarm-manager.schedule", "@daily", "swarmmanager.schedule?"),
        ("SwarManager.schedule", "@daily", "swarmmanager.schedule?"),
        (affinity, "required", "did you mean require?"),
        (SCHEDULE_LABEL, "@daily", "replicated-job or global-job"),
        (SCHEDULE_LABEL, "0 3", r#""0 3 * * *" for 03:00 each day"#),
        ("swarmmanager.restart-delay-max", "5", "such as 10m"),
        ("swarmmanager.update-deadline", "-5m", "such as 10m"),
        ("swarmmanager.run-deadline", "soon", "such as 10m"),
        (
            "swarmmanager.run-deadline",
            "5m",
            "replicated-job or global-job",
        ),
        (affinity, "none", "OK"),
    ] {
        let mut spec = replicated_spec("web");
        spec.annotations = labelled("web", &[(key, value)]);
        let text = env.try_create(spec).await;
        assert!(text.ends_with(expected), "{text}");
    }
    let mut spec = replicated_spec("other");
    spec.annotations = labelled("other", &[("swarm.cronjob.schedule", "@daily")]);
    assert_eq!(env.try_create(spec).await, "OK");
    let mut spec = job("backup");
    container_mut(&mut spec).labels = map(&[(SCHEDULE_LABEL, "@daily")]);
    assert!(env.try_create(spec).await.contains("deploy.labels"));
    let mut spec = job("backup");
    spec.annotations = labelled("backup", &[("swarmmanager.update-deadline", "5m")]);
    assert!(
        env.try_create(spec)
            .await
            .ends_with("use swarmmanager.run-deadline")
    );
}

fn shop_service(name: &str, label: &str, value: &str) -> ServiceSpec {
    ServiceSpec {
        annotations: labelled(name, &[SHOP[0], (label, value)]),
        ..replicated_spec(name)
    }
}

#[tokio::test]
async fn invalid_dependencies_and_stops_are_refused() {
    let env = Fixture::new();
    let too_many = ["db"; 17].join(",");
    for (label, value, expected) in [
        (AFTER_LABEL, "", "is not the name of a service"),
        (AFTER_LABEL, "db,", "is not the name of a service"),
        (AFTER_LABEL, "db cache", "is not the name of a service"),
        (AFTER_LABEL, too_many.as_str(), "more than 16"),
        (STOPPED_LABEL, "yes", "is not one of true, false"),
    ] {
        let status = env.try_create(shop_service("web", label, value)).await;
        assert!(status.contains(expected), "{value}: {status}");
    }
    let mut outside = replicated_spec("web");
    outside.annotations = labelled("web", &[(AFTER_LABEL, "db")]);
    assert!(env.try_create(outside).await.contains("needs a stack"));
    assert!(env.all::<Service>().is_empty());
}

#[tokio::test]
async fn budget_is_refused_where_it_cannot_work() {
    let env = Fixture::new();
    let spec = |value: &str| shop_service("etcd", MAX_UNAVAILABLE_LABEL, value);
    for value in ["", "0", "-1", "1.5", "50%"] {
        let status = env.try_create(spec(value)).await;
        assert!(status.contains("a positive integer"), "{value}: {status}");
    }
    let job = service_spec::Mode::GlobalJob(Default::default());
    let large = service_spec::Mode::Replicated(ReplicatedService { replicas: 101 });
    for (mode, expected) in [(Some(job), "on a job"), (Some(large), "at most 100")] {
        let status = env.try_create(ServiceSpec { mode, ..spec("1") }).await;
        assert!(status.contains(expected), "{status}");
    }
    assert_eq!(env.try_create(spec("1")).await, "OK");
}

#[tokio::test]
async fn pull_first_is_refused_where_it_cannot_work() {
    let env = Fixture::new();
    let spec = |value: &str| shop_service("web", PULL_FIRST_LABEL, value);
    assert!(env.try_create(spec("no")).await.contains("true, false"));
    let mode = Some(service_spec::Mode::GlobalJob(Default::default()));
    let status = env
        .try_create(ServiceSpec {
            mode,
            ..spec("false")
        })
        .await;
    assert!(status.contains("on a job"), "{status}");
    assert_eq!(env.try_create(spec("false")).await, "OK");
}

#[tokio::test]
async fn dependency_in_a_cycle_gets_a_warning() {
    let env = Fixture::new();
    env.create(shop_service("shop_a", AFTER_LABEL, "b")).await;
    let spec = Some(shop_service("shop_b", AFTER_LABEL, "later, a"));
    let request = Request::new(CreateServiceRequest { spec });
    let response = Control::create_service(&env.control, request)
        .await
        .unwrap();
    assert_eq!(
        crate::api::warnings::read(response.metadata()),
        ["service shop_b does not wait for shop_a, because the dependencies form a cycle"]
    );
}

#[tokio::test]
async fn labels_are_refused_while_a_manager_would_ignore_them() {
    for (label, value) in [
        (AFTER_LABEL, "db"),
        (RELEASE_COMMAND_LABEL, "migrate"),
        (STOPPED_LABEL, "true"),
        (MAX_UNAVAILABLE_LABEL, "1"),
        (PULL_FIRST_LABEL, "false"),
    ] {
        for (version, expected) in [("28.5.2", "is a Docker Engine"), ("swarmd/0.9.0", "OK")] {
            let env = Fixture::new();
            let mut peer = node("n2", NodeRole::Manager, node_status::State::Ready);
            let engine = peer
                .description
                .get_or_insert_default()
                .engine
                .get_or_insert_default();
            engine.engine_version = version.to_owned();
            env.put([peer]).await;
            let peer = member(2, "n2", false);
            *env.group.members.lock() = Some(vec![member(1, "n1", true), peer]);
            let status = env.try_create(shop_service("web", label, value)).await;
            assert!(status.contains(expected), "{label}, {version}: {status}");
            assert_eq!(env.all::<Service>().is_empty(), expected != "OK");
            assert_eq!(env.try_create(replicated_spec("plain")).await, "OK");
        }
    }
}
