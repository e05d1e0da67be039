//! The target of a rollback, registry credentials, and the removal of what only a rollback needs.

use data_encoding::BASE64URL;
use prost::Message as _;
use update_service_request::Rollback;
use update_status::UpdateState;

use super::*;
use crate::api::admin::registries_server::Registries;
use crate::api::admin::{CreateLoginRequest, ListLoginsRequest, RemoveLoginRequest};
use crate::services::leader::reconcile::Reconciler as _;
use crate::services::model::registries::credential_for;
use crate::services::model::workload::iteration;

/// Encodes `USER:PASSWORD@HOST` as the docker CLI does.
fn credential(text: &str) -> String {
    let [username, password, host] = Vec::from_iter(text.split([':', '@']))[..] else {
        panic!("{text}");
    };
    let json =
        serde_json::json!({ "username": username, "password": password, "serveraddress": host });
    BASE64URL.encode(json.to_string().as_bytes())
}

fn password_in(credential: &str) -> String {
    let json = BASE64URL.decode(credential.as_bytes()).unwrap();
    let json: serde_json::Value = serde_json::from_slice(&json).unwrap_or_default();
    json["password"].as_str().unwrap_or_default().to_owned()
}

fn image(image: &str) -> impl FnOnce(&mut ServiceSpec) {
    move |spec| container_mut(spec).image = image.into()
}

fn auth(text: &str) -> impl FnOnce(&mut ServiceSpec) {
    let registry_auth = credential(text);
    |spec| container_mut(spec).pull_options = Some(container_spec::PullOptions { registry_auth })
}

fn private(mut spec: ServiceSpec, name: &str, text: &str) -> ServiceSpec {
    image(name)(&mut spec);
    auth(text)(&mut spec);
    spec
}

/// Returns the image and the password of a spec.
fn pulls(spec: &ServiceSpec) -> String {
    let container = spec.task().container();
    let password = password_in(&container.pull_options().registry_auth);
    format!("{} {password}", container.image)
}

impl Fixture {
    async fn send(
        &self,
        read: &Service,
        rollback: Rollback,
        edit: impl FnOnce(&mut ServiceSpec),
    ) -> Result<Service, String> {
        let mut spec = read.spec().clone();
        edit(&mut spec);
        let request = Request::new(UpdateServiceRequest {
            service_id: read.id.clone(),
            service_version: version_of(&read.meta),
            spec: Some(spec),
            rollback: rollback as i32,
        });
        let response = Control::update_service(&self.control, request).await;
        let response = response.map_err(|status| status.message().to_owned())?;
        Ok(response.into_inner().service.unwrap())
    }

    async fn edit(&self, read: &Service, edit: impl FnOnce(&mut ServiceSpec)) -> Service {
        self.send(read, Rollback::None, edit).await.unwrap()
    }

    async fn roll_back(&self, read: &Service) -> Service {
        self.send(read, Rollback::Previous, |_| {}).await.unwrap()
    }

    /// Writes an update status, as the updater does.
    async fn report(&self, read: &Service, state: UpdateState) -> Service {
        let mut service = read.clone();
        service.update_status.get_or_insert_default().state = state as i32;
        let written = self.store.update(|tx: &mut Tx| tx.update(service)).await;
        Arc::unwrap_or_clone(written.unwrap())
    }

    async fn log_in(&self, host: &str, username: &str, password: &str) -> String {
        let request = Request::new(CreateLoginRequest {
            host: host.into(),
            username: username.into(),
            password: password.into(),
        });
        status_text(&self.control.create_login(request).await)
    }

    /// Returns the password with which a task that was created from `service` is sent now.
    fn password_sent(&self, service: &Service) -> String {
        let mut task = task("t", &service.id, "n", TaskState::Assigned);
        task.spec = service.spec().task.clone();
        task.service_annotations = service.spec().annotations.clone().map(Shared::new);
        let chosen = self.store.view(|view| credential_for(view, &task)).unwrap();
        let stored = &task.spec().container().pull_options().registry_auth;
        password_in(chosen.as_ref().unwrap_or(stored))
    }
}

#[tokio::test]
async fn release_command_gets_the_newest_credential_of_its_owner() {
    let f = Fixture::new();
    let web = f
        .create(private(replicated_spec("web"), "shop", "ada:old@"))
        .await;
    let job = f.put_owned_job(&web).await;
    f.edit(&web, auth("ada:new@")).await;
    assert_eq!(f.password_sent(&job), "new");
}

#[tokio::test]
async fn only_a_change_of_settings_after_a_success_moves_the_rollback_target() {
    use UpdateState::*;
    let changes: [fn(&mut ServiceSpec); 5] = [
        |_| {},
        |spec| auth("ada:new@")(spec),
        |spec| task_mut(spec).force_update += 1,
        |spec| spec.mode = Some(service_spec::Mode::Replicated(Default::default())),
        |spec| image("v3")(spec),
    ];
    // The state of the update to v2, then the target and the state after a change that keeps the
    // settings, and after any other.
    let table = [
        (Updating, ("v1", Updating), ("v1", Updating)),
        (Paused, ("v1", Updating), ("v1", Updating)),
        (Completed, ("v1", Unknown), ("v2", Unknown)),
        (RollbackStarted, ("v1", RollbackStarted), ("v2", Unknown)),
        (RollbackPaused, ("v1", RollbackStarted), ("v2", Unknown)),
        (RollbackCompleted, ("v1", Unknown), ("v2", Unknown)),
    ];
    let f = Fixture::new();
    for (state, same_settings, other_settings) in table {
        for (number, change) in changes.into_iter().enumerate() {
            let mut spec = replicated_spec(&format!("{state:?}{number}"));
            image("v1")(&mut spec);
            let web = f.edit(&f.create(spec).await, image("v2")).await;
            let web = f.edit(&f.report(&web, state).await, change).await;
            let target = web.previous_spec().task().container().image.as_str();
            let expected = if number < 2 {
                same_settings
            } else if number == 3 && matches!(state, Paused | RollbackPaused) {
                // Scaling leaves a paused rollout paused.
                (other_settings.0, state)
            } else {
                other_settings
            };
            let actual = (target, web.update_status().state());
            assert_eq!(actual, expected, "{state:?}, change {number}");
        }
    }
}

#[tokio::test]
async fn docker_clients_see_an_identical_update_as_docker_shows_it() {
    let f = Fixture::new();
    let shown = async || {
        let request = crate::api::pair::merged(Request::new(ListServicesRequest::default()));
        let listed = ok(Control::list_services(&f.control, request).await)
            .services
            .remove(0);
        let request = crate::api::pair::merged(Request::new(GetServiceRequest {
            service_id: listed.id.clone(),
            insert_defaults: false,
        }));
        let read = ok(Control::get_service(&f.control, request).await).service;
        assert_eq!(read.as_ref(), Some(&listed));
        (listed.previous_spec, listed.update_status.is_some())
    };
    let first = f.create(replicated_spec("web")).await;
    assert_eq!(shown().await, (None, false));
    assert_eq!(f.all::<Resource>(), []);
    let web = f.edit(&first, |_| {}).await;
    assert_eq!(shown().await, (first.spec.clone(), false));

    let second = f.edit(&web, image("v2")).await;
    f.report(&second, UpdateState::Completed).await;
    assert_eq!(shown().await, (first.spec.clone(), true));
    let web = f.edit(&second, |_| {}).await;
    assert_eq!(shown().await, (second.spec.clone(), false));
    assert_eq!(f.roll_back(&web).await.spec, first.spec);
    assert_eq!(shown().await, (second.spec, true));
}

#[tokio::test]
async fn release_that_the_updater_has_not_begun_is_no_rollback_target() {
    let f = Fixture::new();
    let web = f.create(replicated_spec("web")).await;
    let mut running = task("t", &web.id, "n", TaskState::Running);
    running.spec = web.spec().task.clone();
    f.put([running]).await;
    let updated = f
        .edit(&f.edit(&web, image("bad")).await, image("worse"))
        .await;
    assert_eq!(updated.previous_spec, web.spec);
}

#[tokio::test]
async fn rollback_skips_a_renewal_and_keeps_the_newest_credential_of_its_registry() {
    let f = Fixture::new();
    let spec = private(replicated_spec("web"), "a.example/web:1", "ada:1@a.example");
    let web = f
        .edit(&f.create(spec).await, image("a.example/web:2"))
        .await;
    let web = f.edit(&web, auth("ada:2@a.example")).await;
    let web = f.roll_back(&web).await;
    assert_eq!(pulls(web.spec()), "a.example/web:1 2");

    let moved = |spec: &mut ServiceSpec| {
        *spec = private(spec.clone(), "b.example/web:3", "bob:3@b.example");
    };
    let web = f.roll_back(&f.edit(&web, moved).await).await;
    assert_eq!(pulls(web.spec()), "a.example/web:1 2");

    // A client that is not logged in sends a credential without a password.
    let anonymous = |spec: &mut ServiceSpec| {
        *spec = private(spec.clone(), "a.example/web:4", ":@a.example");
    };
    let web = f.roll_back(&f.edit(&web, anonymous).await).await;
    assert_eq!(pulls(web.spec()), "a.example/web:1 2");

    let renewed = f.send(&web, Rollback::Previous, auth("ada:5@a.example"));
    assert_eq!(pulls(renewed.await.unwrap().spec()), "a.example/web:4 5");
}

#[tokio::test]
async fn identical_update_reruns_a_job_even_if_it_brings_a_new_credential() {
    let f = Fixture::new();
    let mut dump = f.create(private(job("dump"), "dump", "ada:1@")).await;
    for (text, runs) in [("ada:2@", 1), ("ada:2@", 2), ("ada:3@", 3)] {
        dump = f.edit(&dump, auth(text)).await;
        assert_eq!(iteration(&dump).unwrap().index, runs);
    }
}

#[tokio::test]
async fn version_is_outdated_only_by_another_client_or_a_rollback() {
    let f = Fixture::new();
    f.put([default_cluster()]).await;
    let assert_refused = async |read: &Service| {
        for rollback in [Rollback::None, Rollback::Previous] {
            let result = f.send(read, rollback, |_| {}).await;
            assert_eq!(result.unwrap_err(), "update out of sequence");
        }
    };
    let created = f.create(replicated_spec("web")).await;
    f.report(&created, UpdateState::Completed).await;
    let second = f.edit(&created, image("v2")).await;
    assert_refused(&created).await;

    let paused = f.report(&second, UpdateState::Paused).await;
    let rolled_back = f.roll_back(&second).await;
    assert_refused(&paused).await;
    f.report(&rolled_back, UpdateState::RollbackCompleted).await;
    let renewed = f.edit(&rolled_back, auth("ada:1@")).await;
    assert_refused(&rolled_back).await;

    // A client that addresses a service by name may have read its predecessor.
    let other = f.create(replicated_spec("other")).await;
    let stale = Service {
        meta: renewed.meta,
        ..other
    };
    let result = f.send(&stale, Rollback::None, |_| {}).await;
    assert_eq!(result.unwrap_err(), "update out of sequence");
}

#[tokio::test]
async fn task_gets_the_login_unless_its_service_has_a_newer_or_another_users() {
    let f = Fixture::new();
    let create = async |name: &str, image: &str, text: &str| {
        f.create(private(replicated_spec(name), image, text)).await
    };
    let same = create("same", "a.example/web", "ada:own@a.example/v2/").await;
    let other_user = create("user", "a.example/web", "bob:own@a.example").await;
    let anonymous = create("anonymous", "a.example/web", ":@").await;
    let moved = create("moved", "a.example/web", "bob:own@b.example").await;
    let other_port = create("port", "a.example:5000/web", ":@").await;
    let hub = f.create(replicated_spec("hub")).await;
    let services = [&same, &other_user, &anonymous, &moved, &other_port, &hub];
    let sent = || services.map(|service| f.password_sent(service));
    assert_eq!(sent(), ["own", "own", "", "own", "", ""]);

    let before = f.all::<Service>();
    assert_eq!(f.log_in("A.example", "ada", "1").await, "OK");
    assert_eq!(sent(), ["1", "own", "1", "1", "", ""]);
    assert_eq!(f.all::<Service>(), before);

    // A deploy that repeats the old password does not make it newer.
    let current = f.edit(&same, image("a.example/web:2")).await;
    assert_eq!(f.password_sent(&same), "1");
    f.edit(&current, auth("ada:renewed@a.example")).await;
    assert_eq!(f.password_sent(&same), "renewed");
    let later = create("later", "a.example/web", "ada:own@").await;
    assert_eq!(f.password_sent(&later), "own");

    assert_eq!(f.log_in("a.example", "ada", "2").await, "OK");
    assert_eq!(f.log_in("index.docker.io", "ada", "hub").await, "OK");
    assert_eq!(sent(), ["2", "own", "2", "2", "", "hub"]);
    let host = "a.example".to_owned();
    ok(f.control
        .remove_login(Request::new(RemoveLoginRequest { host }))
        .await);
    assert_eq!(sent(), ["renewed", "own", "", "own", "", "hub"]);

    for service_id in [same.id.clone(), later.id] {
        let request = Request::new(RemoveServiceRequest { service_id });
        ok(Control::remove_service(&f.control, request).await);
    }
    assert_eq!(f.all::<Resource>(), []);
}

#[tokio::test]
async fn malformed_login_is_refused() {
    let f = Fixture::new();
    for host in [
        "",
        "ghcr",
        "https://a.example",
        "a.example/team",
        "a.example/",
        "a.example:",
        "a.example:0",
        "a.example:65536",
        "ada:needle@a.example",
        "a example.com",
        "-a.example",
    ] {
        let error = f.log_in(host, "ada", "1").await;
        assert!(error.contains("invalid registry host"), "{host}: {error}");
        assert!(!error.contains("needle"));
    }
    let long = "x".repeat(20_000);
    for (username, password) in [("", "1"), ("a:b", "1"), ("ada", ""), ("ada", &long)] {
        let error = f.log_in("a.example", username, password).await;
        assert!(
            error.starts_with("InvalidArgument: cannot log in"),
            "{error}"
        );
    }
    assert_eq!(f.all::<Secret>(), []);
    for host in [
        "localhost",
        "myhost:5000",
        "[::1]",
        "[::1]:5000",
        "docker.io",
    ] {
        assert_eq!(f.log_in(host, "ada", "1").await, "OK", "{host}");
    }
}

#[tokio::test]
async fn login_is_no_secret_that_clients_can_see_or_use() {
    let f = Fixture::new();
    assert_eq!(f.log_in("a.example", "ada", "needle").await, "OK");
    let listed = ok(f
        .control
        .list_logins(Request::new(ListLoginsRequest {}))
        .await);
    let login = &listed.logins[0];
    assert_eq!((&*login.host, &*login.username), ("a.example", "ada"));
    assert!(!String::from_utf8_lossy(&listed.encode_to_vec()).contains("needle"));

    let stored = f.all::<Secret>().remove(0);
    assert_eq!(secret_names(&f).await, [""; 0]);
    assert_is_hidden(&f, &stored.id).await;
    let mut thief = replicated_spec("thief");
    mount(&stored)(&mut thief);
    assert!(f.try_create(thief).await.contains("secret not found"));
}

fn mount(secret: &Secret) -> impl FnOnce(&mut ServiceSpec) {
    let reference = SecretReference {
        secret_id: secret.id.clone(),
        secret_name: secret.spec().annotations().name.clone(),
        target: Some(secret_reference::Target::File(FileTarget {
            name: "password".into(),
            ..Default::default()
        })),
    };
    |spec| container_mut(spec).secrets = vec![reference]
}

async fn create_secret(f: &Fixture, name: &str) -> Secret {
    let spec = Some(SecretSpec {
        annotations: named(name),
        data: name.into(),
        ..Default::default()
    });
    let response = Control::create_secret(&f.control, Request::new(CreateSecretRequest { spec }));
    ok(response.await).secret.unwrap()
}

async fn remove_secret(f: &Fixture, id: &str) -> String {
    let secret_id = id.to_owned();
    let request = Request::new(RemoveSecretRequest { secret_id });
    status_text(&Control::remove_secret(&f.control, request).await)
}

async fn secret_names(f: &Fixture) -> Vec<String> {
    let request = Request::new(ListSecretsRequest::default());
    let secrets = ok(Control::list_secrets(&f.control, request).await).secrets;
    Vec::from_iter(
        secrets
            .iter()
            .map(|it| it.spec().annotations().name.clone()),
    )
}

async fn assert_is_hidden(f: &Fixture, id: &str) {
    let secret_id = id.to_owned();
    let get = Control::get_secret(&f.control, Request::new(GetSecretRequest { secret_id }));
    assert!(status_text(&get.await).starts_with("NotFound"));
    assert!(remove_secret(f, id).await.starts_with("NotFound"));
}

#[tokio::test]
async fn removed_secret_stays_hidden_for_as_long_as_a_rollback_needs_it() {
    let f = &Fixture::new();
    let count_after_gc = async || {
        VersionGc::perform(f.store.store(), ()).await.unwrap();
        f.all::<Secret>().len()
    };
    let (old, new) = (create_secret(f, "old").await, create_secret(f, "new").await);
    let mut spec = replicated_spec("web");
    mount(&old)(&mut spec);
    let web = f.edit(&f.create(spec.clone()).await, mount(&new)).await;
    let web = f.report(&web, UpdateState::Updating).await;
    assert_eq!(remove_secret(f, &old.id).await, "OK");
    assert_eq!(secret_names(f).await, ["new"]);
    assert_is_hidden(f, &old.id).await;
    assert_eq!(count_after_gc().await, 2);
    let stale = f.send(&web, Rollback::None, mount(&old)).await;
    assert_eq!(stale.unwrap_err(), "secret not found: old");

    let web = f.roll_back(&web).await;
    assert_eq!(web.spec(), &spec);
    assert_eq!(f.get::<Secret>(&old.id).unwrap().spec().data, b"old");

    // The name is free, and its next holder has nothing to do with the hidden version.
    let namesake = create_secret(f, "old").await;
    assert_eq!(remove_secret(f, &namesake.id).await, "OK");
    let web = f.edit(&web, mount(&new)).await;
    assert_eq!(count_after_gc().await, 2);
    f.edit(&web, image("v2")).await;
    assert_eq!(count_after_gc().await, 1);
}
